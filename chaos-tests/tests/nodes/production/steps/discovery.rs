//! Test steps for upstream targets that are discovered through Consul and Kubernetes.

use std::collections::BTreeSet;

use crate::{
    discovery::api_server::{pod, with_conditions},
    production::{
        deployment::{Deployment, Role, flotilla, wait_until},
        machine::State,
        targets::{HELP_HOSTS, HELP_PODS, help_instance},
    },
};

/// Test step: replaces the Consul service instance and the Kubernetes pod of the test app `help`, and then restarts a
/// node while both discovery sources are down.
pub(super) async fn update_and_outage(deployment: &mut Deployment) {
    let (consul, kubernetes) = (&deployment.targets.consul, &deployment.targets.kubernetes);
    for (old, new) in [(0, 1), (1, 0)] {
        let [old_pod, new_pod] = [old, new].map(|index| pod(HELP_PODS[index], "fra-1"));
        consul.register(help_instance(HELP_HOSTS[new])).await;
        kubernetes.put_slice("help", "help", &[with_conditions(old_pod, false, true), new_pod.clone()]).await;
        wait_for_endpoints(&[HELP_HOSTS, HELP_PODS].concat(), Some(HELP_PODS[old])).await;
        consul.deregister(&HELP_HOSTS[old].to_string()).await;
        kubernetes.put_slice("help", "help", &[new_pod]).await;
        wait_for_endpoints(&[HELP_HOSTS[new], HELP_PODS[new]], None).await;
    }

    deployment.targets.consul.kill().await;
    deployment.targets.kubernetes.kill().await;
    let index = deployment.choose(Role::Follower).await;
    deployment.nodes[index].stop().await;
    deployment.start_node(index, State::Up).await;
    wait_for_targets("using the last known endpoints").await;
    wait_for_endpoints(&[HELP_HOSTS[0], HELP_PODS[0]], None).await;
    tokio::join!(deployment.targets.consul.restart(), deployment.targets.kubernetes.restart());
    wait_for_targets("\"resolution\":\"resolved\"").await;
}

/// Waits until three nodes report exactly these upstream endpoints for the test app `help`, and can reach them. `hosts`
/// holds the last octet of each endpoint's IP address, and `terminating` that of the pod that is shutting down.
async fn wait_for_endpoints(hosts: &[u8], terminating: Option<u8>) {
    let state = |host: u8| if terminating == Some(host) { "terminating" } else { "up" };
    let expected: BTreeSet<_> =
        hosts.iter().map(|&host| format!("\"10.0.1.{host}:3000\" \"{}\" 3", state(host))).collect();
    wait_until(&format!("the endpoints of `help` are {expected:?}"), async || {
        let listed = flotilla("target list help --endpoints -o json").await.json();
        let describe = |item: &serde_json::Value| {
            format!("{} {} {}", item["address"], item["state"], item["nodes"].as_array().unwrap().len())
        };
        let found: BTreeSet<_> = listed["items"].as_array().unwrap().iter().map(describe).collect();
        (found == expected).then_some(()).ok_or(listed)
    })
    .await;
}

/// Waits until the JSON status of both upstream targets of the test app `help` contains `text` on three nodes.
async fn wait_for_targets(text: &str) {
    wait_until(&format!("the targets of `help` have {text}"), async || {
        let nodes = flotilla("app describe help -o json").await.json()["nodes"].take();
        let has_text =
            |node: &&serde_json::Value| (0..2).all(|at| node["targets"][at].to_string().contains(text));
        (nodes.as_array().unwrap().iter().filter(has_text).count() == 3).then_some(()).ok_or(nodes)
    })
    .await;
}
