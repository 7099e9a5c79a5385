//! Test steps that stop, crash and upgrade nodes.

use std::path::PathBuf;

use crate::production::{
    deployment::{Deployment, Role, wait_until},
    machine::{Machine, State},
    oracle,
    shell::sh,
    site,
};

pub(super) async fn stop(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Leader).await;
    deployment.nodes[index].stop().await;
    oracle::check(deployment).await;
    deployment.start_node(index, State::Up).await;
}

/// Restarts one node after another, and waits for no load balancer in between.
pub(super) async fn restart_all(deployment: &mut Deployment) {
    let first = deployment.choose(Role::Leader).await;
    for index in (0..3).map(|offset| (first + offset) % 3) {
        deployment.nodes[index].stop().await;
        deployment.start_node(index, State::Up).await;
    }
}

pub(super) async fn kill(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Leader).await;
    deployment.kill(&[index]).await;
    oracle::check(deployment).await;
    deployment.start_node(index, State::Up).await;
}

/// Blocks the cluster port between all nodes, which stay reachable for clients, and restarts one node.
/// HAProxy is reloaded meanwhile.
pub(super) async fn without_quorum(deployment: &mut Deployment) {
    let index = deployment.choose(Role::Leader).await;
    let partition = "table ip partition { chain input { type filter hook input priority 0; \
                     ip saddr 10.0.0.11-10.0.0.14 iif eth0 tcp dport 7400 reject with tcp reset; }; }";
    sh(&format!("for node in n1 n2 n3; do echo '{partition}' | ip netns exec $node nft -f -; done")).await;
    deployment.expected.has_quorum = false;
    deployment.nodes[index].stop().await;
    deployment.start_node(index, State::Up).await;
    oracle::check(deployment).await;
    super::balancers::reload(deployment).await;
    sh("for node in n1 n2 n3; do ip netns exec $node nft delete table ip partition; done").await;
    deployment.expected.has_quorum = true;
}

/// Test step: upgrades each node in place. Each node was started through a symlink; the step points that symlink at
/// another release, and then reloads the node as the systemd unit does.
pub(super) async fn upgrade(deployment: &mut Deployment) {
    let first = deployment.choose(Role::Follower).await;
    for index in (0..3).map(|offset| (first + offset) % 3) {
        let node = &mut deployment.nodes[index];
        node.install(if node.release == "a" { "b" } else { "a" }).await;
        sh(&node.command("node upgrade -f /etc/flotilla/node.toml")).await;
    }
    wait_for_old_processes(&deployment.nodes[..3]).await;
}

pub(super) async fn wait_for_old_processes(nodes: &[Machine]) {
    for node in nodes {
        let expected = [PathBuf::from(site::binary(node.release))];
        wait_until(&format!("{} runs only {expected:?}", node.name), async || {
            let running = node.running_binaries().await;
            (running == expected).then_some(()).ok_or(format!("{running:?}"))
        })
        .await;
    }
}
