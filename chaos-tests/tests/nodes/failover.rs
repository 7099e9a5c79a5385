//! Tests `balance = "failover"` across restarts, upgrades and moves.

use std::{net::SocketAddr, time::Duration};

use flotilla_chaos_tests::{
    client::get_with_host,
    origin::{self, Echo},
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::PROGRAM;

const DRAIN: Duration = Duration::from_secs(1);

async fn ping(session: &mut TcpStream) {
    session.write_all(b"ping\n").await.unwrap();
    timeout(SOON, session.read_exact(&mut [0; 5])).await.unwrap().unwrap();
}

#[tokio::test]
async fn sessions_in_a_replaced_process_follow_later_applies_and_drains() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings { drain: format!("{}s", DRAIN.as_secs()), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    let (one, other) = (Echo::start("one"), Echo::start("other"));
    let app = |name, port, targets: [SocketAddr; 2]| spec::app(name, port, &targets, "balance = 'failover'");
    let targets = [one.address(), other.address()];
    fleet.apply(&(app("changed", "9000", targets) + &app("drained", "9001", targets))).await.assert_exit(0);
    let weighed = fleet.cli(["target", "weight", "changed", &targets[1].to_string(), "200"]).await;
    assert!(weighed.stderr.contains("has no weights"), "{}", weighed.stderr);
    let mut sessions = Vec::new();
    for port in [9000, 9001] {
        sessions.push(TcpStream::connect(fleet.node(0).port(port)).await.unwrap());
        ping(sessions.last_mut().unwrap()).await;
    }
    let file = fleet.directory().join(fleet.node(0).name()).join("node.toml");
    fleet.cli(["node", "upgrade", "-f", file.to_str().unwrap()]).await.assert_exit(0);
    // By then the old process has unloaded what it does not need.
    sleep(2 * DRAIN).await;
    for session in &mut sessions {
        ping(session).await;
    }

    fleet.apply(&app("changed", "9000", [targets[1], targets[0]])).await.assert_exit(0);
    fleet.cli(["target", "drain", "drained", &targets[0].to_string()]).await.assert_exit(0);
    for session in &mut sessions {
        let _closed =
            timeout(SOON, session.read_to_end(&mut Vec::new())).await.expect("the session is closed");
    }
}

async fn wait_for_target(fleet: &TestFleet, node: usize, expected: &str) {
    eventually("the node uses the target", SOON, async || {
        let (_, name) = get_with_host(fleet.node(node).port(9000), "db", "/").await?;
        (name.trim() == expected).then_some(()).ok_or(name)
    })
    .await;
}

#[tokio::test]
async fn the_choice_outlasts_restarts_and_a_node_without_a_leader_fails_over_by_itself() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let targets = ["one", "other"].map(origin::Http::start);
    let settings =
        "balance = { policy = 'failover', failback = false }\ncheck = { path = '/', interval = '100ms' }";
    fleet
        .apply(&spec::app("db", "'http:9000'", &targets.each_ref().map(origin::Http::address), settings))
        .await
        .assert_exit(0);
    targets[0].fail_with(503.try_into().unwrap());
    for node in 0..3 {
        wait_for_target(&fleet, node, "other").await;
    }
    targets[0].recover();
    fleet.cli(["events", "db"]).await.assert_contains(&targets[1].address().to_string());

    for node in 0..3 {
        fleet.node_mut(node).stop().await;
    }
    fleet.node_mut(0).start().await;
    wait_for_target(&fleet, 0, "other").await;
    targets[1].fail_with(503.try_into().unwrap());
    wait_for_target(&fleet, 0, "one").await;
    targets[1].recover();
    wait_for_target(&fleet, 0, "other").await;

    for node in 1..3 {
        fleet.node_mut(node).start().await;
        wait_for_target(&fleet, node, "other").await;
    }
}

#[tokio::test]
async fn a_node_that_is_given_an_app_stays_on_the_target_that_the_others_use() {
    let fleet = TestFleet::start(PROGRAM, 2).await;
    let targets = ["one", "other"].map(origin::Http::start);
    let settings = "balance = { policy = 'failover', failback = false }\nplacement.replicas = 1";
    fleet
        .apply(&spec::app("db", "'http:9000'", &targets.each_ref().map(origin::Http::address), settings))
        .await
        .assert_exit(0);
    let first = targets[0].address().to_string();
    for command in ["drain", "undrain"] {
        fleet.cli(["target", command, "db", &first, "--wait"]).await.assert_exit(0);
    }
    fleet.cli(["app", "scale", "db", "2"]).await.assert_exit(0);
    for node in 0..2 {
        let address = fleet.node(node).port(9000);
        let (_, name) =
            eventually("the node serves", SOON, async || get_with_host(address, "db", "/").await).await;
        assert_eq!(name.trim(), "other");
    }
}
