//! Tests that a node detects a data directory that is corrupt or in use, and never silently serves from it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use flotilla_chaos_tests::{
    client::whoami,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

fn truncate(file: &Path) {
    let length = fs::metadata(file).unwrap().len();
    fs::OpenOptions::new().write(true).open(file).unwrap().set_len(length / 2).unwrap();
}

fn snapshots(data_dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(data_dir.join("snapshots")) else { return Vec::new() };
    let mut found: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    found.retain(|path| path.extension().is_some_and(|extension| extension == "snap"));
    found.sort();
    found
}

#[tokio::test]
async fn a_node_with_a_truncated_log_keeps_serving_and_rejoins_as_a_new_member() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    let id = async |fleet: &TestFleet| {
        let status = fleet.node(0).status().await.unwrap();
        status.nodes.into_iter().find(|node| node.name == "n3").map(|node| node.id)
    };
    let before = id(&fleet).await;
    let node = fleet.node_mut(2);
    assert!(node.stop().await.success());
    truncate(&node.data_dir().join("log/db"));
    node.start().await;
    let serves = async |fleet: &TestFleet| whoami(fleet.node(2).port(9000)).await.map(drop);
    eventually("the node serves its last known state", SOON, async || serves(&fleet).await).await;
    eventually("the node has a new member id", SOON, async || match id(&fleet).await {
        None => Err("not a member".to_owned()),
        same if same == before => Err(format!("{same:?}")),
        Some(_) => Ok(()),
    })
    .await;
    fleet.wait_until_settled().await;
    fleet.node(2).wait_for_log("the store is lost").await;
    eventually("the new member serves", SOON, async || serves(&fleet).await).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_data_directory_belongs_to_one_process() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let data_dir = Some(fleet.node(0).data_dir());
    let second = fleet.prepare(NodeSettings { data_dir, ..NodeSettings::default() });
    let pid = fleet.node(0).pid();
    let node = fleet.node_mut(second);
    let status = node.start_and_fail().await;
    assert_eq!(status.code(), Some(1), "{}", node.log());
    assert!(node.log().contains(&format!("in use by process {pid}")), "{}", node.log());
    fleet.cli_at(0, ["cluster", "status"]).await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_truncated_snapshot_is_detected_and_no_state_is_lost() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    // A snapshot is taken after 32 MiB of log. Rejected changes fill it without starting rollouts, which would time out on a
    // busy machine.
    let padding = format!("description = \"{}\"", "x".repeat(900_000));
    let file = fleet.file("large.toml", &spec::app("web", "9000", &[echo.address()], &padding));
    for _ in 0..40 {
        // Entries of this size can briefly leave a debug build without a leader.
        eventually("the change is rejected by the leader", 2 * SOON, async || {
            let output = fleet.cli(["app", "apply", "-f", &file, "--if-version", "99"]).await;
            if output.stderr.contains("E0302") { Ok(()) } else { Err(output.to_string()) }
        })
        .await;
    }
    for node in fleet.nodes() {
        let data_dir = node.data_dir();
        eventually("a snapshot is taken", SOON, async || snapshots(&data_dir).pop().ok_or("no snapshot"))
            .await;
    }
    let before = version_and_digest(&fleet, 0).await;

    let data_dir = fleet.node(2).data_dir();
    fleet.node_mut(2).kill();
    truncate(&snapshots(&data_dir).pop().unwrap());
    fleet.node_mut(2).start().await;
    fleet.node(2).wait_for_log("snapshot damaged").await;
    fleet.wait_until_settled().await;
    assert_eq!(version_and_digest(&fleet, 2).await, before);
}

/// Returns the version and digest of the app `web`, as reported by one node.
async fn version_and_digest(fleet: &TestFleet, node: usize) -> (serde_json::Value, serde_json::Value) {
    let described = fleet.cli_at(node, ["app", "describe", "web", "-o", "json"]).await.assert_exit(0).json();
    (described["app"]["version"].clone(), described["digest"].clone())
}
