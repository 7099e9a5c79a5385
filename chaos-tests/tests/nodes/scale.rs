//! Tests the autoscaling of apps, on real clusters under load.

use std::{net::SocketAddr, time::Duration};

use flotilla_chaos_tests::{
    client::{get, whoami},
    load::Load,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::PROGRAM;

fn app(listen: &str, target: SocketAddr, autoscale: &str) -> String {
    let rules = format!("min = 1, max = 3, cooldown = \"2s\", {autoscale}");
    spec::app("web", listen, &[target], &format!("[app.placement]\nautoscale = {{ {rules} }}"))
}

/// Returns the indexes of the nodes that serve the app, in ascending order.
async fn serving_nodes(fleet: &TestFleet) -> Result<Vec<usize>, String> {
    let output = fleet.cli(["app", "ports", "web", "-o", "json"]).await;
    if output.code != Some(0) {
        return Err(output.to_string());
    }
    let ports = output.json();
    let served = |node: &usize| {
        let mut items = ports["items"].as_array().into_iter().flatten();
        items.any(|port| port["node"] == fleet.node(*node).name() && port["desired"] == "serve")
    };
    Ok((0..fleet.nodes().len()).filter(served).collect())
}

async fn wait_for_replicas(fleet: &TestFleet, replicas: std::ops::RangeInclusive<usize>) -> Vec<usize> {
    eventually(&format!("the app is served on {replicas:?} nodes"), SOON * 2, async || {
        let nodes = serving_nodes(fleet).await?;
        if replicas.contains(&nodes.len()) { Ok(nodes) } else { Err(format!("{nodes:?}")) }
    })
    .await
}

/// Whether any node has logged a scaling decision that contains `what`.
fn logged_decision(fleet: &TestFleet, what: &str) -> bool {
    let has_logged = |node: &flotilla_chaos_tests::process::Node| {
        node.log().lines().any(|line| line.contains("autoscaler decision") && line.contains(what))
    };
    fleet.nodes().iter().any(has_logged)
}

async fn wait_for_metric(fleet: &TestFleet, line: &str) {
    eventually(&format!("the metrics have `{line}`"), SOON, async || {
        let (_, text) = get(fleet.node(0).admin_address(), "/metrics").await?;
        let name = line.split([' ', '{']).next().unwrap();
        let shown = || text.lines().filter(|shown| shown.starts_with(name)).collect::<Vec<_>>().join("\n");
        if text.lines().any(|shown| shown == line) { Ok(()) } else { Err(shown()) }
    })
    .await;
}

/// Opens `count` TCP connections to the proxy and keeps them open.
async fn open_sessions(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    let mut sessions = Vec::new();
    for _ in 0..count {
        let mut session = TcpStream::connect(address).await.unwrap();
        session.write_all(b"hold\n").await.unwrap();
        session.read_exact(&mut [0; 5]).await.unwrap();
        sessions.push(session);
    }
    sessions
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_scales_up_with_connections_recommends_a_node_and_scales_down_when_they_close() {
    let mut fleet = TestFleet::start(PROGRAM, 2).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&app("9000", echo.address(), "target_connections = 10")).await.assert_exit(0);
    let first = wait_for_replicas(&fleet, 1..=1).await[0];
    let sessions = open_sessions(fleet.node(first).port(9000), 25).await;
    wait_for_replicas(&fleet, 2..=2).await;
    for address in fleet.port(9000) {
        eventually("the second node responds too", SOON, async || whoami(address).await.map(drop)).await;
    }
    let shortage = "no capacity for 1 of 3 replicas: add nodes to the fleet";
    eventually("the leader logs that a node is missing", SOON, async || {
        logged_decision(&fleet, shortage).then_some(()).ok_or("")
    })
    .await;
    wait_for_metric(&fleet, "flotilla_fleet_nodes_recommended 1").await;
    wait_for_metric(&fleet, "flotilla_app_replicas_wanted{app=\"web\"} 3").await;
    assert!(logged_decision(&fleet, " connections, with a target of 10 per replica"));
    eventually("both decisions are recorded as events", SOON, async || {
        let output = fleet.cli(["events", "web"]).await;
        let has_event = |what: &str| output.stdout.contains(what);
        if has_event(shortage) && has_event("scales from ") { Ok(()) } else { Err(output) }
    })
    .await;

    let third = fleet.add(NodeSettings { zone: "z3".to_owned(), ..NodeSettings::default() }).await;
    fleet.join(third, 0).await;
    wait_for_replicas(&fleet, 3..=3).await;
    wait_for_metric(&fleet, "flotilla_fleet_nodes_recommended 0").await;
    assert!(logged_decision(&fleet, "there is capacity for all replicas again"));

    drop(sessions);
    let last = wait_for_replicas(&fleet, 1..=1).await[0];
    assert!(logged_decision(&fleet, " to 1: "), "the reason is logged");
    wait_for_metric(&fleet, "flotilla_app_replicas_wanted{app=\"web\"} 1").await;
    assert_eq!(whoami(fleet.node(last).port(9000)).await.unwrap(), "echo");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_scales_up_and_down_with_its_request_rate() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = origin::Http::start("origin");
    let rules = "target_requests_per_second = 20";
    fleet.apply(&app("\"http:8080\"", origin.address(), rules)).await.assert_exit(0);
    let first = wait_for_replicas(&fleet, 1..=1).await[0];
    let load = Load::http_keep_alive([fleet.node(first).port(8080)], "/").per_second(100).start();
    wait_for_replicas(&fleet, 3..=3).await;
    assert!(logged_decision(&fleet, " requests per second, with a target of 20 per replica"));
    load.stop().await.assert_clean();
    wait_for_replicas(&fleet, 1..=1).await;
    assert!(logged_decision(&fleet, " to 1: peak of "));
}

#[tokio::test]
async fn manual_scaling_overrides_autoscaling() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&app("9000", echo.address(), "target_connections = 10")).await.assert_exit(0);
    wait_for_replicas(&fleet, 1..=1).await;
    fleet.cli(["app", "scale", "web", "2"]).await.assert_exit(0);
    wait_for_replicas(&fleet, 2..=2).await;
    fleet.cli(["app", "scale", "web", "all"]).await.assert_exit(0);
    wait_for_replicas(&fleet, 3..=3).await;
    let scaled_at = tokio::time::Instant::now();
    // Twice the cooldown: autoscaling would have scaled the app down by then.
    while scaled_at.elapsed() < Duration::from_secs(4) {
        assert_eq!(wait_for_replicas(&fleet, 3..=3).await.len(), 3);
    }
    fleet.cli(["app", "scale", "web", "--auto"]).await.assert_exit(0);
    wait_for_replicas(&fleet, 1..=1).await;
    // The other nodes have not closed their ports yet, and serve the app again before they do.
    fleet.cli(["app", "scale", "web", "9"]).await.assert_exit(0).assert_contains("but only 3 are eligible");
    wait_for_replicas(&fleet, 3..=3).await;
    fleet.cli(["app", "list"]).await.assert_exit(0).assert_contains("scaled to 9");
    eventually("all nodes report that they serve it", SOON, async || {
        let output = fleet.cli(["app", "describe", "web", "-o", "json"]).await;
        if output.code != Some(0) {
            return Err(output);
        }
        let nodes = output.json()["nodes"].as_array().cloned().unwrap_or_default();
        let serve = nodes.iter().filter(|node| node["readiness"] == "serving").count();
        if serve == 3 { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_scales_up_with_the_cpu_usage_of_its_nodes() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let origin = origin::Http::start("origin");
    fleet.apply(&app("\"http:8080\"", origin.address(), "target_cpu_percent = 1")).await.assert_exit(0);
    // Raft alone may exceed the CPU target on a small machine.
    let first = wait_for_replicas(&fleet, 1..=2).await[0];
    let load = Load::http([fleet.node(first).port(8080)], "/").start();
    wait_for_replicas(&fleet, 2..=2).await;
    assert!(logged_decision(&fleet, " percent CPU, with a target of 1 per replica"));
    load.stop().await.assert_clean();
}
