//! Tests that stale metric series are removed from `/metrics`.

use std::time::Duration;

use flotilla_chaos_tests::{
    client::get,
    network, origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

/// Returns the node's Prometheus series that contain `label`.
async fn series(fleet: &TestFleet, node: usize, label: &str) -> Vec<String> {
    let (_, metrics) = get(fleet.node(node).admin_address(), "/metrics").await.unwrap();
    metrics.lines().filter(|line| line.contains(label)).map(str::to_owned).collect()
}

async fn wait_for_series(fleet: &TestFleet, node: usize, label: &str, expected: bool) {
    let timeout = SOON + Duration::from_secs(5);
    eventually(&format!("series with {label}: {expected}"), timeout, async || {
        let series = series(fleet, node, label).await;
        if series.is_empty() == expected { Err(series.join("\n")) } else { Ok(()) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn series_of_deleted_apps_targets_routes_and_balancers_are_removed() {
    // Without SYN-ACK retries, half-open connections expire quickly, so ports close sooner.
    let commands = "ip link set lo up; echo 0 > /proc/sys/net/ipv4/tcp_synack_retries";
    if !network::enter_namespace(commands) {
        return;
    }
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let [old, new] = ["old", "new"].map(origin::Http::start);
    let routes = "[[app.route]]\nname = \"NAME\"\nmatch = { path_prefix = \"/\" }\npool = \"default\"";
    let apply = async |route: &str, target| {
        let routes = routes.replace("NAME", route);
        fleet.apply(&spec::app("guest", "\"http:8080\"", &[target], &routes)).await.assert_exit(0);
        assert_eq!(get(fleet.node(0).port(8080), "/").await.unwrap().0, 200);
    };
    let [old_target, new_target] = [&old, &new].map(|origin| format!("target=\"{}\"", origin.address()));
    apply("first", old.address()).await;
    fleet.cli(["balancer", "add", "agent-check", "agents", "--port", "7402"]).await.assert_exit(0);
    for label in [&old_target, "route=\"first\"", "balancer=\"agents\""] {
        wait_for_series(&fleet, 0, label, true).await;
    }

    apply("second", new.address()).await;
    fleet.cli(["balancer", "remove", "agents"]).await.assert_exit(0);
    for (label, expected) in [
        (&*new_target, true),
        ("route=\"second\"", true),
        (&old_target, false),
        ("route=\"first\"", false),
        ("balancer=\"agents\"", false),
    ] {
        wait_for_series(&fleet, 0, label, expected).await;
    }

    fleet.cli(["app", "delete", "guest", "--yes", "--wait=closed"]).await.assert_exit(0);
    wait_for_series(&fleet, 0, "app=\"guest\"", false).await;
    // The counters of a recreated app start from zero.
    apply("second", new.address()).await;
    wait_for_series(&fleet, 0, "code_class=\"2xx\",route=\"second\"} 1", true).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_former_leader_exports_no_balancer_or_peer_series() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    fleet.cli(["balancer", "add", "agent-check", "agents", "--port", "7402"]).await.assert_exit(0);
    let old = fleet.leader().await;
    for label in ["balancer=", "peer="] {
        wait_for_series(&fleet, old, label, true).await;
        wait_for_series(&fleet, (old + 1) % 3, label, false).await;
    }
    fleet.node(old).pause();
    let next = (old + 1) % 3;
    eventually("another node is the leader", SOON, async || {
        let status = fleet.node(next).status().await.map_err(|err| err.message().to_owned())?;
        let other = !status.leader_name.is_empty() && status.leader_name != fleet.node(old).name();
        if other { Ok(()) } else { Err(status.leader_name) }
    })
    .await;
    fleet.node(old).resume();
    fleet.wait_until_settled().await;
    if fleet.leader().await != old {
        wait_for_series(&fleet, old, "balancer=", false).await;
        wait_for_series(&fleet, old, "peer=", false).await;
    }
}
