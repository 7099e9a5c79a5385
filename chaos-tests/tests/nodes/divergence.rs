//! Tests two ways in which the Raft logs of nodes can diverge: data directories that are restored from old copies, and
//! disaster recovery that is run while the cluster still has a quorum. The simulation tests cover many more orderings
//! of the same events.

use std::{fs, process::Command, time::Duration};

use flotilla_chaos_tests::{
    client::{get, whoami},
    load::Load,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use serde_json::Value;

use crate::{
    PROGRAM,
    machines::{TEST_HOST, address, setup_machines, start_nodes, wait_for_members, wait_for_members_at},
    partitions::nft,
    recovery::wait_until_served,
};

/// Copies the data directory of a node that is stopped or paused.
fn snapshot(fleet: &TestFleet, node: usize) {
    let copy = fleet.directory().join(format!("snapshot-{node}"));
    assert!(
        Command::new("cp").arg("-aT").args([fleet.node(node).data_dir(), copy]).status().unwrap().success()
    );
}

fn live_snapshot(fleet: &TestFleet, node: usize) {
    fleet.node(node).pause();
    snapshot(fleet, node);
    fleet.node(node).resume();
}

fn restore(fleet: &mut TestFleet, node: usize) {
    fleet.node_mut(node).kill();
    let (copy, data) = (fleet.directory().join(format!("snapshot-{node}")), fleet.node(node).data_dir());
    fs::remove_dir_all(&data).unwrap();
    assert!(Command::new("cp").arg("-aT").args([copy, data]).status().unwrap().success());
}

fn app(name: &str, port: u16, origin: &origin::Echo) -> String {
    spec::app(name, &port.to_string(), &[origin.address()], "")
}

/// Waits until the cluster status reported by `node` meets a condition.
async fn wait_for_status(
    fleet: &TestFleet,
    node: usize,
    what: &str,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    eventually(what, SOON, async || {
        let output = fleet.cli_at(node, ["cluster", "status", "-o", "json"]).await;
        serde_json::from_str(&output.stdout).ok().filter(&condition).ok_or(output)
    })
    .await
}

/// Waits until the test node `node` has recorded on disk that the member called `name` has replicated the Raft log up
/// to the current commit index. Nodes keep this record in `progress.json`.
async fn wait_for_persisted_progress(fleet: &TestFleet, node: usize, name: &str) {
    let status = wait_for_status(fleet, 0, "three voters", |status| status["voters"] == 3).await;
    let (id, file) =
        (member(&status, name)["id"].to_string(), fleet.node(node).data_dir().join("progress.json"));
    eventually(&format!("the progress of {name} is on disk"), SOON, async || {
        let known: Value = serde_json::from_slice(&fs::read(&file).unwrap_or_default()).unwrap_or_default();
        (known["indexes"][id.trim_matches('"')].as_u64() >= status["commit"].as_u64())
            .then_some(())
            .ok_or(known)
    })
    .await;
}

fn member<'a>(status: &'a Value, name: &str) -> &'a Value {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.into_iter().find(|node| node["name"] == name).unwrap_or(&Value::Null)
}

/// Waits until all three voters are live and the cluster reports `count` alarms about diverged Raft stores, each with
/// an id.
async fn wait_for_alarms(fleet: &TestFleet, count: usize) -> Vec<Value> {
    let has_alarms =
        |alarms: &Vec<Value>| alarms.len() == count && alarms.iter().all(|alarm| alarm["id"].is_u64());
    let is_expected =
        |status: &Value| status["votersLive"] == 3 && status["alarms"].as_array().is_some_and(has_alarms);
    let status = wait_for_status(fleet, 0, &format!("three voters and {count} alarms"), is_expected).await;
    assert_eq!(status["health"], if count == 0 { "healthy" } else { "degraded" });
    status["alarms"].as_array().unwrap().clone()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_quorum_of_restored_disks_wins_and_lost_changes_can_be_reapplied() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let [old, lost, new] = ["old", "lost", "new"].map(origin::Echo::start);
    fleet.apply(&app("web", 9000, &old)).await.assert_exit(0);
    (0..3).for_each(|node| fleet.node_mut(node).kill());
    (1..3).for_each(|node| snapshot(&fleet, node));
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    fleet.wait_until_settled().await;
    fleet.apply(&app("web", 9000, &lost)).await.assert_exit(0);
    fleet.apply(&app("mail", 9001, &lost)).await.assert_exit(0);

    fleet.node_mut(0).kill();
    (1..3).for_each(|node| restore(&mut fleet, node));
    for node in 1..3 {
        fleet.node_mut(node).start().await;
    }
    fleet.leader().await;
    fleet.apply(&app("web", 9000, &new)).await.assert_exit(0);
    fleet.node_mut(0).start().await;
    let raised = wait_for_alarms(&fleet, 1).await;
    wait_until_served(&fleet, 9000, "new").await;
    eventually("the app of the lost history is no longer served", SOON, async || {
        whoami(fleet.node(0).port(9001)).await.map_or(Ok(()), Err)
    })
    .await;
    fleet
        .cli(["cluster", "status"])
        .await
        .assert_contains("ALARM")
        .assert_contains("flotilla node diff n1 --store lost-1");
    fleet.cli(["check"]).await.assert_contains("W0724");
    eventually("n2 counts the alarm", SOON, async || {
        let (_, metrics) = get(fleet.node(1).admin_address(), "/metrics").await?;
        metrics.contains("\nflotilla_cluster_alarms 1").then_some(()).ok_or(metrics)
    })
    .await;
    fleet.node(0).wait_for_log("the store has diverged").await;

    // The alarm survives a restart, and any node forwards the request to the node that has the old store.
    fleet.node_mut(0).kill();
    fleet.node_mut(0).start().await;
    assert_eq!(wait_for_alarms(&fleet, 1).await, raised);
    fleet.cli_at(2, ["node", "diff", "n1", "--store", "../n2"]).await.assert_contains("E0526");
    let diff = fleet.cli_at(2, ["node", "diff", "n1"]).await.assert_exit(0).assert_contains("has 2 apps");
    fleet.apply(&diff.stdout).await.assert_exit(0);
    wait_until_served(&fleet, 9000, "lost").await;
    wait_until_served(&fleet, 9001, "lost").await;
    fleet.cli(["node", "diff", "n1"]).await.assert_exit(0).assert_contains("has 0 apps");
    fleet.cli(["cluster", "alarm", "clear", &raised[0]["id"].to_string()]).await.assert_exit(0);
    wait_for_alarms(&fleet, 0).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_restored_to_when_it_was_alone_rejoins_the_members_that_it_does_not_know() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = origin::Echo::start("echo");
    live_snapshot(&fleet, 0);
    for _ in 0..2 {
        let node = fleet.add(NodeSettings::default()).await;
        fleet.join(node, 0).await;
    }
    fleet.wait_until_settled().await;
    fleet.apply(&app("web", 9000, &echo)).await.assert_exit(0);

    (1..3).for_each(|node| fleet.node_mut(node).kill());
    restore(&mut fleet, 0);
    fleet.node_mut(0).start().await;
    fleet.apply(&app("alone", 9001, &echo)).await.assert_exit(0);
    fleet.node_mut(1).start().await;
    wait_for_status(&fleet, 0, "n1 has stepped down", |status| status["health"] == "no quorum").await;
    fleet.node_mut(2).start().await;
    wait_for_alarms(&fleet, 1).await;
    wait_until_served(&fleet, 9000, "echo").await;
    fleet.cli(["node", "diff", "n1"]).await.assert_contains("alone");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn status_names_a_store_that_is_deleted_also_after_a_restart_without_a_leader() {
    let mut fleet = TestFleet::start(PROGRAM, 2).await;
    let reports = async |fleet: &TestFleet, text: &str| {
        eventually(text, SOON, async || {
            let output = fleet.cli_at(0, ["status"]).await.to_string();
            if output.contains(text) { Ok(()) } else { Err(output) }
        })
        .await;
    };
    fs::remove_file(fleet.node(0).data_dir().join("log/db")).unwrap();
    reports(&fleet, "was deleted or replaced").await;
    fleet.node_mut(0).kill();
    fleet.node_mut(0).start().await;
    reports(&fleet, "the store is closed").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_with_outdated_disks_wait_for_the_newest_and_lose_nothing() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    live_snapshot(&fleet, 2);
    fleet.apply(&app("first", 9000, &echo)).await.assert_exit(0);
    wait_for_persisted_progress(&fleet, 1, "n3").await;
    live_snapshot(&fleet, 1);
    fleet.apply(&app("second", 9001, &echo)).await.assert_exit(0);

    fleet.node_mut(0).kill();
    (1..3).for_each(|node| restore(&mut fleet, node));
    fleet.node_mut(1).start().await;
    wait_for_status(&fleet, 1, "n2 has opened its store", |status| status["health"] == "no quorum").await;
    fleet.node_mut(2).start().await;
    let waits = |status: &Value| status["alarms"].to_string().contains("n3 has an outdated data directory");
    assert_eq!(wait_for_status(&fleet, 1, "n2 reports n3 as outdated", waits).await["health"], "no quorum");
    fleet.cli_at(2, ["cluster", "rejoin", "--yes"]).await.assert_exit(1).assert_contains("E0525");
    fleet.node_mut(0).start().await;
    wait_for_alarms(&fleet, 0).await;
    wait_until_served(&fleet, 9001, "echo").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_keeps_its_settings_and_its_clients_however_its_store_is_lost() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&app("web", 9000, &echo)).await.assert_exit(0);
    fleet.cli(["node", "cordon", "n3"]).await.assert_exit(0);
    fleet.cli(["cluster", "demote", "n3"]).await.assert_exit(0);
    let mut id =
        member(&wait_for_status(&fleet, 0, "two voters", |status| status["voters"] == 2).await, "n3")["id"]
            .clone();
    fleet.cli(["status"]).await.assert_contains("only 2 of 3 nodes vote");
    let mut has_rejoined = async |fleet: &TestFleet, state: &str| {
        let is_back = |status: &Value| {
            let n3 = member(status, "n3");
            n3["id"] != id && n3["state"] == state && n3["applied"] == status["commit"]
        };
        let status = wait_for_status(fleet, 0, &format!("n3 has rejoined and is {state}"), is_back).await;
        assert_eq!((&status["voters"], &status["alarms"]), (&2.into(), &Value::Array(Vec::new())));
        id = member(&status, "n3")["id"].clone();
    };
    live_snapshot(&fleet, 2);
    fleet.apply(&app("later", 9001, &echo)).await.assert_exit(0);
    for _ in 0..2 {
        restore(&mut fleet, 2);
        fleet.node_mut(2).start().await;
        has_rejoined(&fleet, "cordoned").await;
    }

    wait_until_served(&fleet, 9000, "echo").await;
    let load = Load::tcp([fleet.node(2).port(9000)]).per_second(100).start();
    fleet.cli_at(2, ["cluster", "rejoin", "--yes"]).await.assert_exit(0);
    has_rejoined(&fleet, "cordoned").await;
    load.stop().await.assert_clean();

    fleet.cli(["node", "drain", "n3", "--quiet-for", "100ms", "--deadline", "5s"]).await.assert_exit(0);
    assert!(fleet.node_mut(2).stop().await.success());
    for file in ["node.a", "node.b"] {
        fs::write(fleet.node(2).data_dir().join(file), "").unwrap();
    }
    fleet.node_mut(2).start().await;
    has_rejoined(&fleet, "draining").await;
}

/// Applies an app through `node`, retrying until the node accepts writes.
async fn apply_at(fleet: &TestFleet, node: usize, name: &str, port: &str, origin: &origin::Http) {
    let file = fleet.file("app.toml", &spec::app(name, port, &[origin.address()], ""));
    eventually(&format!("{name} is applied"), SOON, async || {
        let output = fleet.cli_at(node, ["app", "apply", "--no-wait", "-f", &file]).await;
        if output.code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Partitions the test network by dropping all packets between `node` and the cluster's first two nodes.
fn partition(node: usize) {
    let others = format!("{}-{}", address(1), address(2));
    for (hook, end) in [("input", "saddr"), ("output", "daddr")] {
        let chain = format!("type filter hook {hook} priority 0; ip {end} {others} drop;");
        nft(node, &format!("table ip cut {{ chain {hook} {{ {chain} }}; }}"));
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_quorum_that_made_no_change_joins_the_recovered_node_without_an_alarm() {
    if peers::program("nft").is_none() || !setup_machines() {
        return;
    }
    let fleet = start_nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    let origin = origin::Http::start_at("web", (TEST_HOST, 0).into()).unwrap();
    wait_for_alarms(&fleet, 0).await;
    partition(2);
    recover(&fleet, 2).await;
    apply_at(&fleet, 2, "alone", "9001", &origin).await;
    nft(2, "delete table ip cut");

    wait_for_members_at(&fleet, 2, 3).await;
    wait_for_alarms(&fleet, 0).await;
    fleet.cli_at(0, ["app", "list"]).await.assert_exit(0).assert_contains("alone");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_of_the_discarded_side_of_a_split_brain_rejoin_the_other_side() {
    if peers::program("nft").is_none() || !setup_machines() {
        return;
    }
    let fleet = start_nodes(4).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    let origin = origin::Http::start_at("web", (TEST_HOST, 0).into()).unwrap();
    wait_for_members(&fleet, 4).await;
    fleet.cli(["cluster", "demote", "n4"]).await.assert_exit(0);
    // The nodes join in any order, so n4 may vote until the demotion takes effect.
    let has_all = |status: &Value, name: &str| {
        status["votersLive"] == 3 && member(status, name)["applied"] == status["commit"]
    };
    let is_demoted = |status: &Value| member(status, "n4")["role"] == "learner" && has_all(status, "n4");
    wait_for_status(&fleet, 0, "n4 is a learner", is_demoted).await;
    wait_for_alarms(&fleet, 0).await;
    // n3 refuses to recover if n4 has a newer log.
    partition(3);
    wait_for_status(&fleet, 0, "n3 has caught up", |status| has_all(status, "n3")).await;
    partition(2);
    recover(&fleet, 2).await;
    wait_for_members_at(&fleet, 2, 2).await;
    apply_at(&fleet, 2, "minority", "9001", &origin).await;
    apply_at(&fleet, 0, "quorum", "9002", &origin).await;
    for node in 2..4 {
        nft(node, "delete table ip cut");
    }

    for node in [3, 2] {
        eventually("the node has found the other side", SOON, async || {
            let output = fleet.cli_at(node, ["cluster", "rejoin", "--dry-run", "-o", "json"]).await;
            (output.code == Some(0) && output.json()["otherCluster"] == true).then_some(()).ok_or(output)
        })
        .await;
        fleet.cli_at(node, ["cluster", "rejoin", "--yes"]).await.assert_exit(0);
        eventually("the node has the apps of the other side", SOON, async || {
            let output = fleet.cli_at(node, ["app", "list"]).await;
            (output.stdout.contains("quorum") && !output.stdout.contains("minority"))
                .then_some(())
                .ok_or(output)
        })
        .await;
    }
    wait_for_members(&fleet, 4).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_was_recovered_during_a_partition_yields_to_the_quorum() {
    if peers::program("nft").is_none() || !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    let origin = origin::Http::start_at("web", (TEST_HOST, 0).into()).unwrap();
    wait_for_alarms(&fleet, 0).await;
    partition(2);
    recover(&fleet, 2).await;
    apply_at(&fleet, 2, "alone", "9001", &origin).await;
    apply_at(&fleet, 0, "quorum", "9002", &origin).await;
    // A crash during the rollout would count against the app, and roll it back.
    fleet.cli_at(0, ["rollout", "status", "quorum", "--watch"]).await.assert_exit(0);
    // A restart does not make the quorum forget that it has acknowledged a write.
    fleet.node_mut(1).kill();
    fleet.node_mut(1).start().await;
    nft(2, "delete table ip cut");

    wait_for_alarms(&fleet, 1).await;
    let listed = eventually("the node has caught up", SOON, async || {
        let output = fleet.cli_at(2, ["app", "list"]).await;
        if output.code == Some(0) { Ok(output.stdout) } else { Err(output) }
    })
    .await;
    assert!(listed.contains("quorum") && !listed.contains("alone"), "{listed}");
    let diff = fleet.cli_at(0, ["node", "diff", "n3"]).await.assert_exit(0).stdout;
    assert!(diff.contains("\"alone\"") && !diff.contains("\"quorum\""), "{diff}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn after_a_recovery_nodes_join_with_empty_and_older_disks_and_keep_their_settings() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 3).await;
    live_snapshot(&fleet, 1);
    fleet.cli(["node", "cordon", "n1"]).await.assert_exit(0);
    let commit = fleet.cli(["cluster", "status", "-o", "json"]).await.json()["commit"].as_u64();
    let has_all =
        |status: &Value| member(status, "n3")["applied"].as_u64() >= commit && status["voters"] == 3;
    wait_for_status(&fleet, 0, "n3 has applied the cordon", has_all).await;
    wait_for_persisted_progress(&fleet, 2, "n2").await;
    fleet.node_mut(0).kill();
    fleet.node_mut(0).wipe();
    restore(&mut fleet, 1);
    // n2 and n3 would form a majority if n2 were not known to be outdated.
    fleet.node_mut(1).start().await;
    recover(&fleet, 2).await;
    wait_for_members_at(&fleet, 2, 2).await;
    fleet.node_mut(0).start().await;
    let is_back = |status: &Value| member(status, "n1")["state"] == "cordoned" && status["votersLive"] == 3;
    assert_eq!(wait_for_status(&fleet, 2, "n1 rejoins as cordoned", is_back).await["health"], "healthy");
    let tokens = fleet.cli_at(2, ["cluster", "token", "list", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(tokens["items"], Value::Array(Vec::new()), "a join token is removed when its node rejoins");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn recovery_is_rejected_for_a_newer_survivor_that_joined_while_the_node_was_down() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    fleet.node_mut(2).kill();
    let newer = fleet.add(NodeSettings::default()).await;
    fleet.join(newer, 0).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    wait_until_served(&fleet, 9000, "echo").await;
    fleet.node_mut(0).kill();
    fleet.node_mut(1).kill();
    fleet.node_mut(2).start().await;
    eventually("n3 names the survivor that its state lacks", SOON + Duration::from_secs(10), async || {
        let output = fleet.cli_at(2, ["cluster", "recover", "--dry-run"]).await;
        if output.stderr.contains("recover on n4") { Ok(()) } else { Err(output) }
    })
    .await;
}

async fn recover(fleet: &TestFleet, node: usize) {
    eventually("the node detects that it has no quorum", SOON + Duration::from_secs(10), async || {
        let output = fleet.cli_at(node, ["cluster", "recover", "--yes"]).await;
        if output.code == Some(0) { Ok(()) } else { Err(output) }
    })
    .await;
}
