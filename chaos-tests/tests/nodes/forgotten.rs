//! What is gone leaves `/metrics`.

use std::time::Duration;

use flotilla_chaos_tests::{
    client::get,
    network, origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

/// Series with this label.
async fn series(fleet: &TestFleet, node: usize, label: &str) -> Vec<String> {
    let (_, metrics) = get(fleet.node(node).admin_address(), "/metrics").await.unwrap();
    metrics.lines().filter(|line| line.contains(label)).map(str::to_owned).collect()
}

async fn has(fleet: &TestFleet, node: usize, label: &str, expected: bool) {
    let patience = SOON + Duration::from_secs(5);
    eventually(&format!("series with {label}: {expected}"), patience, async || {
        let series = series(fleet, node, label).await;
        if series.is_empty() == expected { Err(series.join("\n")) } else { Ok(()) }
    })
    .await;
}

#[tokio::test]
async fn apps_targets_routes_and_balancers_that_are_gone_leave_the_metrics() {
    // Ports close sooner where no connection can be on its way for long.
    let commands = "ip link set lo up; echo 0 > /proc/sys/net/ipv4/tcp_synack_retries";
    if !network::is_own(commands) {
        return;
    }
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let [old, new] = ["old", "new"].map(origin::Http::start);
    let routes = "[[app.route]]\nname = \"NAME\"\nmatch = { path_prefix = \"/\" }\npool = \"default\"";
    let apply = async |route: &str, target| {
        let routes = routes.replace("NAME", route);
        fleet.apply(&spec::app("guest", "\"http:8080\"", &[target], &routes)).await.exits(0);
        assert_eq!(get(fleet.node(0).port(8080), "/").await.unwrap().0, 200);
    };
    let [old_target, new_target] = [&old, &new].map(|origin| format!("target=\"{}\"", origin.address()));
    apply("first", old.address()).await;
    fleet.cli(["balancer", "add", "agent-check", "agents", "--port", "7402"]).await.exits(0);
    for label in [&old_target, "route=\"first\"", "balancer=\"agents\""] {
        has(&fleet, 0, label, true).await;
    }

    apply("second", new.address()).await;
    fleet.cli(["balancer", "remove", "agents"]).await.exits(0);
    for (label, expected) in [
        (&*new_target, true),
        ("route=\"second\"", true),
        (&old_target, false),
        ("route=\"first\"", false),
        ("balancer=\"agents\"", false),
    ] {
        has(&fleet, 0, label, expected).await;
    }

    fleet.cli(["app", "delete", "guest", "--yes", "--wait=closed"]).await.exits(0);
    has(&fleet, 0, "app=\"guest\"", false).await;
    // It begins anew.
    apply("second", new.address()).await;
    has(&fleet, 0, "code_class=\"2xx\",route=\"second\"} 1", true).await;
}

#[tokio::test]
async fn a_leader_of_before_says_nothing_of_balancers_and_peers() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    fleet.cli(["balancer", "add", "agent-check", "agents", "--port", "7402"]).await.exits(0);
    let old = fleet.leader().await;
    for label in ["balancer=", "peer="] {
        has(&fleet, old, label, true).await;
        has(&fleet, (old + 1) % 3, label, false).await;
    }
    fleet.node(old).pause();
    let next = (old + 1) % 3;
    eventually("another node leads", SOON, async || {
        let status = fleet.node(next).status().await.map_err(|err| err.message().to_owned())?;
        let other = !status.leader_name.is_empty() && status.leader_name != fleet.node(old).name();
        if other { Ok(()) } else { Err(status.leader_name) }
    })
    .await;
    fleet.node(old).resume();
    fleet.settled().await;
    if fleet.leader().await != old {
        has(&fleet, old, "balancer=", false).await;
        has(&fleet, old, "peer=", false).await;
    }
}
