//! Tests `consul:` targets against a real Consul agent.

use std::{fs, net::Ipv4Addr};

use flotilla_chaos_tests::{
    client::get,
    load::Load,
    network, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use serde_json::{Value, json};

use super::{
    NETWORK, TARGET_PORT, app, assert_token_is_not_exposed,
    consul_agent::{ConsulAgent, READ_TOKEN},
    start_target, wait_for_stale_targets, wait_for_status, wait_for_targets,
};
use crate::PROGRAM;

/// Returns the Consul registration of the target 10.0.1.`number` as an instance of the service `web`.
fn instance(number: u8, tags: &[&str]) -> Value {
    json!({
        "Name": "web", "ID": number.to_string(), "Address": format!("10.0.1.{number}"), "Port": TARGET_PORT,
        "Tags": tags, "Weights": { "Passing": 3, "Warning": 1 }, "Check": { "TTL": "1h", "Status": "passing" },
    })
}

#[tokio::test]
async fn consul_instances_are_targets_through_updates_an_outage_and_a_restart() {
    let hosts = "echo '10.0.1.3 three.test' > /run/hosts; mount --bind /run/hosts /etc/hosts";
    if ["consul", "curl", "tar"].map(peers::program).contains(&None)
        || !network::enter_namespace(&format!("{NETWORK}; {hosts}"))
    {
        return;
    }
    let mut consul = ConsulAgent::start(Ipv4Addr::new(10, 0, 1, 1)).await;
    let mut targets: Vec<_> = (1..=3).map(start_target).collect();
    // The first instance has the address of the Consul node, and the third has a host name.
    let mut instances = [instance(1, &["v1"]), instance(2, &["v1", "eu west"]), instance(3, &["eu west"])];
    (instances[0]["Address"], instances[2]["Address"]) = ("".into(), "three.test".into());
    for instance in instances {
        consul.register(instance).await;
    }

    let mut fleet = TestFleet::empty(PROGRAM);
    let token_file = fleet.file("consul.token", &format!("{READ_TOKEN}\n"));
    let extra_config = format!("[consul]\naddress = \"http://10.0.1.1:8500\"\ntoken_file = {token_file:?}");
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let round_robin = "balance = \"round_robin\"\ncheck = \"/healthz\"";
    let apps = [
        app("web", 8080, "consul:web", round_robin),
        app("tagged", 8081, "consul:web?tag=v1&tag=eu west&dc=fra", round_robin),
        app("passing", 8082, "consul:web?health=passing", round_robin),
    ];
    fleet.apply(&apps.concat()).await.assert_exit(0);
    let [web, tagged, passing] = [8080, 8081, 8082].map(|port| fleet.node(0).port(port));
    wait_for_targets(web, &[1, 2, 3]).await;
    wait_for_targets(tagged, &[2]).await;

    consul.put("agent/check/warn/service:2", &json!({})).await;
    consul.put("agent/service/maintenance/3?enable=true", &json!({})).await;
    wait_for_targets(passing, &[1]).await;
    wait_for_targets(web, &[1, 2]).await;
    let report = Load::http([web], "/").clients(1).operations(400).run().await;
    assert!((90..=110).contains(&report.responses_by_origin()["2"]), "the weights are 3 and 1: {report}");

    // A rolling update, in which each instance is deregistered immediately after its successor has been registered.
    let load = Load::http_keep_alive([web], "/").clients(4).per_second(400).start();
    consul.deregister("1").await;
    for (old, new) in [(2, 4), (4, 5), (5, 6)] {
        targets.push(start_target(new));
        consul.register(instance(new, &[])).await;
        consul.deregister(&old.to_string()).await;
        wait_for_targets(web, &[new]).await;
    }
    wait_for_status(&fleet, "tagged", "no matching instance").await;

    let wrong_token = "11111111-2222-4333-8444-555555555555";
    fs::write(&token_file, wrong_token).unwrap();
    consul.deregister("3").await;
    wait_for_status(&fleet, "web", "403 Forbidden: ACL not found (using the last known endpoints)").await;
    assert_token_is_not_exposed(&fleet, wrong_token).await;
    fs::write(&token_file, READ_TOKEN).unwrap();
    wait_for_stale_targets(&fleet, "consul", 0).await;

    consul.kill().await;
    wait_for_stale_targets(&fleet, "consul", 3).await;
    wait_for_targets(web, &[6]).await;
    load.stop().await.assert_clean();
    fleet.node_mut(0).kill();
    fleet.node_mut(0).start().await;
    wait_for_targets(web, &[6]).await;
    wait_for_status(&fleet, "web", "failed to query Consul at http://10.0.1.1:8500").await;

    consul.restart().await;
    // Consul restores a TTL check as critical, until the instance reports again.
    consul.put("agent/check/pass/service:6", &json!({})).await;
    consul.register(instance(1, &[])).await;
    wait_for_targets(web, &[1, 6]).await;
    wait_for_stale_targets(&fleet, "consul", 0).await;
    fleet.node(0).wait_for_log("discovery source is available again").await;
    assert_token_is_not_exposed(&fleet, READ_TOKEN).await;
}

#[tokio::test]
async fn a_node_that_starts_without_consul_prefers_the_endpoints_of_a_peer_to_its_stored_ones() {
    if ["consul", "curl"].map(peers::program).contains(&None) || !network::enter_namespace(NETWORK) {
        return;
    }
    let consul = ConsulAgent::start(Ipv4Addr::new(10, 0, 1, 1)).await;
    let _targets = [2, 3].map(start_target);
    consul.register(instance(2, &[])).await;
    let mut fleet = start_fleet().await;
    let token_file = fleet.file("second.token", READ_TOKEN);
    let extra_config = format!("[consul]\naddress = \"http://10.0.1.1:8500\"\ntoken_file = {token_file:?}");
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.join(1, 0).await;
    fleet.apply(&app("web", 8080, "consul:web", "")).await.assert_exit(0);
    let [first, second] = [0, 1].map(|node| fleet.node(node).port(8080));
    wait_for_targets(second, &[2]).await;

    fleet.node_mut(1).stop().await;
    fs::remove_file(token_file).unwrap();
    consul.register(instance(3, &[])).await;
    consul.deregister("2").await;
    wait_for_targets(first, &[3]).await;
    fleet.node_mut(1).start().await;
    let body = eventually("the node serves", SOON, async || match get(second, "/").await? {
        (status, body) if status == 200 => Ok(body),
        (_, body) => Err(body),
    })
    .await;
    assert_eq!(body.trim(), "3");
}

/// Starts a cluster of one node that uses the Consul agent at 10.0.1.1.
async fn start_fleet() -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    let token_file = fleet.file("consul.token", READ_TOKEN);
    let extra_config = format!("[consul]\naddress = \"http://10.0.1.1:8500\"\ntoken_file = {token_file:?}");
    fleet.add(NodeSettings { extra_config, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_request_fails_while_the_agent_of_all_instances_restarts() {
    if ["consul", "curl"].map(peers::program).contains(&None) || !network::enter_namespace(NETWORK) {
        return;
    }
    let mut consul = ConsulAgent::start(Ipv4Addr::new(10, 0, 1, 1)).await;
    let _targets = [2, 3].map(start_target);
    // The check of the instance is not due before the test ends.
    let mut checked = instance(2, &[]);
    checked["Check"] =
        json!({ "TCP": format!("10.0.1.2:{TARGET_PORT}"), "Interval": "1000h", "Status": "passing" });
    checked["TaggedAddresses"] = json!({ "wan": { "Address": "10.0.1.3", "Port": TARGET_PORT } });
    consul.register(checked).await;
    consul.register(json!({ "Name": "web", "ID": "no-port", "Tags": ["other"] })).await;
    let fleet = start_fleet().await;
    let apps = [app("web", 8080, "consul:web", ""), app("wan", 8081, "consul:web?address=wan", "")];
    fleet.apply(&apps.concat()).await.assert_exit(0);
    let [web, wan] = [8080, 8081].map(|port| fleet.node(0).port(port));
    wait_for_targets(web, &[2]).await;
    wait_for_targets(wan, &[3]).await;
    fleet.node(0).wait_for_log("is registered without a port").await;
    consul.deregister("no-port").await;

    let load = Load::http_keep_alive([web], "/").clients(2).per_second(100).start();
    consul.kill().await;
    // This check has never had an output, so only a failed query tells a restart from a failure of the instance.
    wait_for_stale_targets(&fleet, "consul", 2).await;
    consul.restart().await;
    fleet.node(0).wait_for_log("the health of all Consul instances is unknown").await;
    wait_for_targets(web, &[2]).await;
    load.stop().await.assert_clean();

    // Maintenance mode, a failed TTL check and a deregistration remove even the last instance.
    consul.put("agent/service/maintenance/2?enable=true", &json!({})).await;
    wait_for_status(&fleet, "web", "is healthy").await;
    consul.deregister("2").await;
    consul.register(instance(3, &["ttl"])).await;
    fleet.apply(&app("ttl", 8082, "consul:web?tag=ttl", "")).await.assert_exit(0);
    consul.put("agent/check/fail/service:3", &json!({})).await;
    wait_for_status(&fleet, "ttl", "is healthy").await;
    consul.put("agent/check/pass/service:3", &json!({})).await;
    wait_for_targets(fleet.node(0).port(8082), &[3]).await;
    consul.deregister("3").await;
    wait_for_status(&fleet, "ttl", "no matching instance").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn more_targets_than_the_agent_accepts_connections_follow_their_services() {
    const APPS: u16 = 210;
    if ["consul", "curl"].map(peers::program).contains(&None) || !network::enter_namespace(NETWORK) {
        return;
    }
    let consul = ConsulAgent::start(Ipv4Addr::new(10, 0, 1, 1)).await;
    let _targets = [2, 3].map(start_target);
    // Each tag is a separate query, like a separate service.
    let tags: Vec<_> = (0..APPS).map(|number| format!("t{number}")).collect();
    let tags: Vec<_> = tags.iter().map(String::as_str).collect();
    consul.register(instance(2, &tags)).await;
    let fleet = start_fleet().await;
    let apps = (8000..).zip(&tags).map(|(port, tag)| app(tag, port, &format!("consul:web?tag={tag}"), ""));
    let apps = apps.collect::<String>().replace("\"10s\"", "\"60s\"").replace("\"20s\"", "\"60s\"");
    fleet.apply(&apps).await.assert_exit(0);
    // The apps switch one after another, as fast as the machine allows. A missed change shows as a pause until the
    // targets query Consul again after 30 s.
    let wait_for_all = async |expected: &str| {
        let mut waiting = Vec::from_iter(8000..8000 + APPS);
        while !waiting.is_empty() {
            waiting = eventually("another app uses the new instance", SOON / 2, async || {
                let mut left = Vec::new();
                for port in &waiting {
                    let (_, body) = get(fleet.node(0).port(*port), "/").await?;
                    left.extend((body.trim() != expected).then_some(*port));
                }
                if left.len() < waiting.len() { Ok(left) } else { Err(format!("no change at {left:?}")) }
            })
            .await;
        }
    };
    // The instances are never healthy together, so one response shows that an app has both changes.
    let mut unchecked = instance(3, &tags);
    unchecked["Check"] = Value::Null;
    consul.put("agent/check/fail/service:2", &json!({})).await;
    consul.register(unchecked).await;
    wait_for_all("3").await;
    consul.deregister("3").await;
    consul.put("agent/check/pass/service:2", &json!({})).await;
    wait_for_all("2").await;
    let log = fleet.node(0).log();
    assert!(!log.contains("discovery source is unavailable"), "{log}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_invalid_target_or_a_node_without_settings_for_its_source_is_a_clear_error() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let unset = ["KUBECONFIG", "KUBERNETES_SERVICE_HOST", "CONSUL_HTTP_ADDR"];
    let environment = unset.map(|name| (name.to_owned(), String::new())).into();
    fleet.add(NodeSettings { environment, ..NodeSettings::default() }).await;
    fleet.init(0).await;
    for (target, error) in [
        ("k8s:web:80", "it has no namespace"),
        ("consul:web:80", "a Consul service takes no port"),
        ("k8s:shop/web:80", "set `[kubernetes] kubeconfig` in node.toml"),
        ("consul:web", "set `[consul] address` in node.toml"),
    ] {
        let spec =
            app("web", 8080, target, "").replace("healthy_deadline = \"10s\"", "healthy_deadline = \"2s\"");
        let output = fleet.apply(&spec).await.assert_contains(error);
        assert_ne!(output.code, Some(0), "{output}");
    }
}
