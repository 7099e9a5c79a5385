//! What is large or lasts long gets from one member to another, and does not make either look dead.

use std::process::Command;

use flotilla_api::v1::{RemoveBalancerRequest, WatchEventsRequest};
use flotilla_chaos_tests::{
    client::whoami,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use crate::{
    PROGRAM,
    machines::{HERE, add, machines, members, members_at, nodes},
};

/// Limits what reaches a machine, from whomever.
fn throttle(node: usize, rate: &str) {
    let words = format!("qdisc replace dev port{} root tbf rate {rate} burst 16k latency 30ms", node + 1);
    assert!(Command::new("tc").args(words.split(' ')).status().unwrap().success());
}

async fn three_voters() -> TestFleet {
    let fleet = nodes(3).await;
    fleet.init(0).await;
    eventually("all three vote", SOON, async || {
        let said = fleet.cli(["cluster", "status", "-o", "json"]).await;
        if said.code == Some(0) && said.json()["votersLive"] == 3 { Ok(()) } else { Err(said) }
    })
    .await;
    fleet
}

async fn joins(fleet: &mut TestFleet, machine: u8) {
    let node = add(fleet, machine, NodeSettings { heartbeat_ms: 400, ..NodeSettings::default() }).await;
    fleet.join(node, 0).await;
}

async fn term(fleet: &TestFleet) -> u64 {
    fleet.cli(["cluster", "status", "-o", "json"]).await.json()["term"].as_u64().unwrap()
}

async fn serves(fleet: &TestFleet, node: usize) {
    eventually("the node serves the app", 2 * SOON, async || whoami(fleet.node(node).port(9000)).await).await;
}

/// An app of 900 kB.
fn large_app(echo: &origin::Echo) -> String {
    spec::app("web", "9000", &[echo.address()], &format!("description = \"{}\"", "x".repeat(900_000)))
}

#[tokio::test]
async fn a_change_that_is_on_its_way_for_many_heartbeats_arrives_and_costs_no_election() {
    if !machines() {
        return;
    }
    let mut fleet = three_voters().await;
    let (echo, before) = (origin::Echo::start_at("echo", (HERE, 0).into()).unwrap(), term(&fleet).await);
    (1..4).for_each(|node| throttle(node, "2mbit"));
    fleet.apply(&large_app(&echo)).await.exits(0);
    // A new node gets the change together with the first entry of the log.
    joins(&mut fleet, 4).await;
    for node in 0..4 {
        serves(&fleet, node).await;
    }
    assert_eq!(term(&fleet).await, before);
}

#[tokio::test]
async fn a_new_leader_behind_a_slow_link_hears_of_thousands_of_targets() {
    if !machines() {
        return;
    }
    let mut fleet = three_voters().await;
    let targets: Vec<String> = (10_000..10_200).map(|port| format!("{HERE}:{port}")).collect();
    let app = |number| spec::app(&format!("app-{number}"), "0", &targets, "check = \"none\"");
    fleet.apply(&(0..30).map(app).collect::<String>()).await.exits(0);
    (1..3).for_each(|node| throttle(node, "600kbit"));
    assert!(fleet.node_mut(0).stop().await.success());
    // A rollout goes on only with reports that follow the first one.
    let echo = origin::Echo::start_at("echo", (HERE, 0).into()).unwrap();
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.exits(0);
    members_at(&fleet, 1, 2).await;
    serves(&fleet, 1).await;
    serves(&fleet, 2).await;
}

#[tokio::test]
async fn a_snapshot_may_take_as_long_as_its_size_needs() {
    if !machines() {
        return;
    }
    let mut fleet = nodes(1).await;
    fleet.cli(["cluster", "init", "--open"]).await.exits(0);
    let echo = origin::Echo::start_at("echo", (HERE, 0).into()).unwrap();
    fleet.apply(&large_app(&echo)).await.exits(0);
    // A snapshot replaces the log after 4,096 entries, and a change that is refused is one.
    let mut client = fleet.node(0).client().await.unwrap();
    for _ in 0..4_200 {
        let request = RemoveBalancerRequest { name: "none".to_owned(), ..RemoveBalancerRequest::default() };
        client.remove_balancer(request).await.unwrap_err();
    }
    throttle(1, "600kbit");
    joins(&mut fleet, 2).await;
    serves(&fleet, 1).await;
    assert!(fleet.node(1).log().contains("snapshot received"));
}

#[tokio::test]
async fn hundreds_of_watches_through_a_follower_hold_up_neither_its_reports_nor_other_calls() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let follower = (fleet.leader().await + 1) % 3;
    let mut watches = Vec::new();
    for _ in 0..200 {
        let mut client = fleet.node(follower).client().await.unwrap();
        let watch = client.watch_events(WatchEventsRequest { follow: true, ..WatchEventsRequest::default() });
        watches.push(tokio::time::timeout(SOON, watch).await.expect("the watch begins").unwrap());
    }
    let echo = origin::Echo::start("echo");
    let file = fleet.file("web.toml", &spec::app("web", "9000", &[echo.address()], ""));
    fleet.cli_at(follower, ["app", "apply", "-f", &file]).await.exits(0);
    members(&fleet, 3).await;
}
