//! Tests that large or long-running transfers between cluster members complete, and do not make either member appear
//! dead.

use std::process::Command;

use flotilla_api::v1::WatchEventsRequest;
use flotilla_chaos_tests::{
    client::{propose_rejected_change, whoami},
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    simulation::random::Random,
    spec,
};

use crate::{
    PROGRAM,
    machines::{TEST_HOST, add_node, setup_machines, start_nodes, wait_for_members, wait_for_members_at},
};

/// Limits the inbound bandwidth of a node's machine.
fn throttle(node: usize, rate: &str) {
    shape(node, &format!("rate {rate} burst 16k latency 30ms"));
}

fn shape(node: usize, token_bucket: &str) {
    let args = format!("qdisc replace dev port{} root tbf {token_bucket}", node + 1);
    assert!(Command::new("tc").args(args.split(' ')).status().unwrap().success());
}

/// Returns how many bytes a node's machine has received since it was throttled.
fn received_bytes(node: usize) -> u64 {
    let args = format!("-s -j qdisc show dev port{}", node + 1);
    let output = Command::new("tc").args(args.split(' ')).output().unwrap();
    serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()[0]["bytes"].as_u64().unwrap()
}

/// Makes the log of an insecure cluster longer.
async fn append_entries(fleet: &TestFleet, count: usize) {
    let mut client = fleet.node(0).client().await.unwrap();
    for _ in 0..count {
        assert_eq!(propose_rejected_change(&mut client).await, tonic::Code::NotFound);
    }
}

async fn three_voters() -> TestFleet {
    let fleet = start_nodes(3).await;
    fleet.init(0).await;
    wait_for_three_voters(&fleet).await;
    fleet
}

async fn wait_for_three_voters(fleet: &TestFleet) {
    eventually("all three voters are live", SOON, async || {
        let output = fleet.cli(["cluster", "status", "-o", "json"]).await;
        if output.code == Some(0) && output.json()["votersLive"] == 3 { Ok(()) } else { Err(output) }
    })
    .await;
}

async fn add_member(fleet: &mut TestFleet, machine: u8) {
    let node = add_node(fleet, machine, NodeSettings { heartbeat_ms: 400, ..NodeSettings::default() }).await;
    fleet.join(node, 0).await;
}

async fn term(fleet: &TestFleet) -> u64 {
    fleet.cli(["cluster", "status", "-o", "json"]).await.json()["term"].as_u64().unwrap()
}

async fn wait_until_serving(fleet: &TestFleet, node: usize) {
    eventually("the node serves the app", 2 * SOON, async || whoami(fleet.node(node).port(9000)).await).await;
}

/// Returns an app spec with a description of `bytes` random letters and digits, which compression shrinks by a quarter.
fn app_of_size(echo: &origin::Echo, bytes: usize) -> String {
    let (random, symbols) = (Random::new(1), Vec::from_iter(('a'..='z').chain('A'..='Z').chain('0'..='9')));
    let description: String = (0..bytes).map(|_| random.pick(&symbols)).collect();
    spec::app("web", "9000", &[echo.address()], &format!("description = \"{description}\""))
}

fn large_app(echo: &origin::Echo) -> String {
    app_of_size(echo, 900_000)
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_small_entry_commits_although_it_takes_longer_than_a_heartbeat_interval() {
    if !setup_machines() {
        return;
    }
    let fleet = three_voters().await;
    let (echo, before) = (origin::Echo::start_at("echo", (TEST_HOST, 0).into()).unwrap(), term(&fleet).await);
    (1..3).for_each(|node| shape(node, "rate 128kbit burst 2k latency 2s"));
    fleet.apply(&app_of_size(&echo, 14_000)).await.assert_exit(0);
    assert_eq!(term(&fleet).await, before);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_entry_that_takes_many_heartbeats_to_transfer_arrives_without_an_election() {
    if !setup_machines() {
        return;
    }
    let mut fleet = three_voters().await;
    let (echo, before) = (origin::Echo::start_at("echo", (TEST_HOST, 0).into()).unwrap(), term(&fleet).await);
    (1..4).for_each(|node| throttle(node, "2mbit"));
    fleet.apply(&large_app(&echo)).await.assert_exit(0);
    // A new node gets the change together with the first entry of the log.
    add_member(&mut fleet, 4).await;
    for node in 0..4 {
        wait_until_serving(&fleet, node).await;
    }
    assert_eq!(term(&fleet).await, before);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_new_leader_behind_a_slow_link_receives_reports_on_thousands_of_targets() {
    if !setup_machines() {
        return;
    }
    let mut fleet = three_voters().await;
    let targets: Vec<String> = (10_000..10_200).map(|port| format!("{TEST_HOST}:{port}")).collect();
    let app = |number| spec::app(&format!("app-{number}"), "0", &targets, "check = \"none\"");
    fleet.apply(&(0..30).map(app).collect::<String>()).await.assert_exit(0);
    (1..3).for_each(|node| throttle(node, "600kbit"));
    assert!(fleet.node_mut(0).stop().await.success());
    // A rollout needs further reports after the large first one to make progress.
    let echo = origin::Echo::start_at("echo", (TEST_HOST, 0).into()).unwrap();
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    wait_for_members_at(&fleet, 1, 2).await;
    wait_until_serving(&fleet, 1).await;
    wait_until_serving(&fleet, 2).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_new_leader_does_not_resend_a_large_entry_that_the_members_have() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--insecure"]).await.assert_exit(0);
    wait_for_three_voters(&fleet).await;
    let echo = origin::Echo::start_at("echo", (TEST_HOST, 0).into()).unwrap();
    // openraft replicates from the middle of the log, 300 entries at a time. The large entry is in the first batch.
    append_entries(&fleet, 400).await;
    fleet.apply(&large_app(&echo)).await.assert_exit(0);
    append_entries(&fleet, 300).await;
    assert!(fleet.node_mut(0).stop().await.success());
    let small_app = |port| spec::app("small", port, &[echo.address()], "");
    fleet.apply(&small_app("9001")).await.assert_exit(0);

    // One member has all entries of earlier terms, and the other returns without the last ones.
    let leader = fleet.leader().await;
    let next = 3 - leader;
    (0..3).for_each(|node| throttle(node, "100mbit"));
    fleet.cli(["cluster", "transfer-leader", fleet.node(next).name()]).await.assert_exit(0);
    fleet.node_mut(0).start().await;
    fleet.apply(&small_app("9002")).await.assert_exit(0);
    eventually("n1 catches up", SOON, async || whoami(fleet.node(0).port(9002)).await).await;
    for node in [0, leader] {
        let bytes = received_bytes(node);
        assert!(bytes < 500_000, "{} received {bytes} bytes", fleet.node(node).name());
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_large_snapshot_does_not_time_out_on_a_slow_link() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(1).await;
    fleet.cli(["cluster", "init", "--insecure"]).await.assert_exit(0);
    let echo = origin::Echo::start_at("echo", (TEST_HOST, 0).into()).unwrap();
    fleet.apply(&large_app(&echo)).await.assert_exit(0);
    // The log is compacted into a snapshot after 4,096 entries.
    append_entries(&fleet, 4_200).await;
    throttle(1, "600kbit");
    add_member(&mut fleet, 2).await;
    // The node does not pass off its empty state as the cluster's.
    for (command, expected) in [("app list", "9000"), ("app ports", "9000"), ("node list", "n1")] {
        let output = fleet.cli_at(1, command.split(' ')).await;
        assert!(output.stdout.contains(expected) || output.stderr.contains("E0507"), "{output}");
    }
    // The command can be repeated although the node does not have the list of members yet.
    let member = fleet.node(0).cluster_address().to_string();
    fleet.cli_at(1, ["cluster", "join", &member]).await.assert_exit(0);
    wait_until_serving(&fleet, 1).await;
    fleet.node(1).wait_for_log("snapshot received").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn hundreds_of_watches_through_a_follower_block_neither_its_reports_nor_other_calls() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let follower = (fleet.leader().await + 1) % 3;
    let mut watches = Vec::new();
    for _ in 0..200 {
        let mut client = fleet.node(follower).client().await.unwrap();
        let watch = client.watch_events(WatchEventsRequest { follow: true, ..WatchEventsRequest::default() });
        watches.push(tokio::time::timeout(SOON, watch).await.expect("the watch starts in time").unwrap());
    }
    let echo = origin::Echo::start("echo");
    let file = fleet.file("web.toml", &spec::app("web", "9000", &[echo.address()], ""));
    fleet.cli_at(follower, ["app", "apply", "-f", &file]).await.assert_exit(0);
    wait_for_members(&fleet, 3).await;
}
