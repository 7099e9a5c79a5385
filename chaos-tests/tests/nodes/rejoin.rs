//! Tests that a restarted node rejoins its cluster after the node's stored state or the cluster's state has changed.

use std::{fs, path::Path};

use flotilla_chaos_tests::{
    client::get,
    client::whoami,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (path, to) = {
            let entry = entry.unwrap();
            (entry.path(), to.join(entry.file_name()))
        };
        if path.is_dir() {
            copy_dir(&path, &to);
        } else if path.is_file() {
            fs::copy(&path, &to).unwrap();
        }
    }
}

/// Waits until every node lists `count` apps. A node that is about to rejoin fails, or responds from its old state.
async fn wait_for_apps(fleet: &TestFleet, count: usize) {
    for index in 0..fleet.nodes().len() {
        eventually(&format!("node {index} lists {count} apps"), SOON, async || {
            let listed = fleet.cli_at(index, ["--no-headers", "app", "list"]).await;
            (listed.code == Some(0) && listed.stdout.lines().count() == count).then_some(()).ok_or(listed)
        })
        .await;
    }
}

/// Tests that restoring an old copy of a node's data directory loses no acknowledged write. The copy is restored on the
/// former leader, which is the worst node to lose log entries on.
#[tokio::test]
#[ignore = "long scenario"]
async fn restoring_an_old_copy_of_a_data_directory_loses_no_acknowledged_write() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    let app = |number: usize| {
        spec::app(&format!("a{number}"), &format!("{}", 9000 + number), &[echo.address()], "")
    };
    fleet.apply(&app(0)).await.assert_exit(0);
    let leader = fleet.leader().await;
    let (data, backup) = (fleet.node(leader).data_dir(), fleet.directory().join("backup"));
    fleet.node_mut(leader).kill();
    copy_dir(&data, &backup);
    fleet.node_mut(leader).start().await;
    fleet.wait_until_settled().await;
    for number in 1..5 {
        fleet.apply(&app(number)).await.assert_exit(0);
    }

    fleet.node_mut(leader).kill();
    fs::remove_dir_all(&data).unwrap();
    copy_dir(&backup, &data);
    fleet.node_mut(leader).start().await;
    fleet.wait_until_settled().await;
    wait_for_apps(&fleet, 5).await;
    eventually("the node serves the apps that its backup lacked", SOON, async || {
        whoami(fleet.node(leader).port(9004)).await.map(drop)
    })
    .await;
    // Writes still succeed, and no log has diverged.
    fleet.apply(&app(5)).await.assert_exit(0);
    wait_for_apps(&fleet, 6).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_was_removed_while_it_was_down_exits_when_it_restarts() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let removed = (0..3).find(|&index| index != 0).unwrap();
    fleet.node_mut(removed).kill();
    let name = fleet.node(removed).name().to_owned();
    fleet.cli(["node", "remove", &name, "--force", "--yes"]).await.assert_exit(0);
    let status = fleet.node_mut(removed).start_and_fail().await;
    assert!(status.success(), "{}", fleet.node(removed).log());
    fleet.node(removed).wait_for_log("removed from the cluster").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_with_a_duplicate_name_does_not_flood_the_raft_log() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let duplicate = fleet.node(1).name().to_owned();
    let node = fleet.node_mut(2);
    node.kill();
    node.rename(&duplicate);
    node.start().await;
    fleet.wait_until_settled().await;
    let commit = async || fleet.node(0).status().await.unwrap().commit;
    let before = commit().await;
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let grown = commit().await - before;
    assert!(grown < 10, "{grown} log entries in two seconds without any change");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_second_node_with_the_same_identity_exits() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (data, clone) = (fleet.node(2).data_dir(), fleet.directory().join("clone"));
    fleet.node_mut(2).kill();
    copy_dir(&data, &clone);
    fleet.node_mut(2).start().await;
    fleet.wait_until_settled().await;
    let join = vec![fleet.node(0).cluster_address()];
    let second = fleet.prepare(NodeSettings { data_dir: Some(clone), join, ..NodeSettings::default() });
    let status = fleet.node_mut(second).start_and_fail().await;
    let log = fleet.node(second).log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("another process is already running as node"), "{log}");
    fleet.wait_until_settled().await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_leader_that_has_lost_its_quorum_reports_it() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let leader = fleet.leader().await;
    for index in (0..3).filter(|&index| index != leader) {
        fleet.node_mut(index).kill();
    }
    eventually("the node reports that there is no quorum", SOON, async || {
        let status = fleet.cli_at(leader, ["cluster", "status"]).await;
        (status.code == Some(4)).then_some(()).ok_or(status.stdout)
    })
    .await;
    fleet.cli_at(leader, ["cluster", "status"]).await.assert_contains("has had no quorum for");
    let page = async |path| get(fleet.node(leader).admin_address(), path).await.unwrap().1;
    let (ready, metrics) = (page("/readyz?verbose").await, page("/metrics").await);
    assert!(ready.starts_with("ready\ncluster: no leader for"), "{ready}");
    for gauge in ["\nflotilla_raft_has_leader 0", "\nflotilla_raft_is_leader 0"] {
        assert!(metrics.contains(gauge), "{metrics}");
    }
    fleet.node(leader).wait_for_log("this node has no leader").await;

    fleet.node_mut((leader + 1) % 3).start().await;
    eventually("the node has a leader again", SOON, async || {
        let (_, ready) = get(fleet.node(leader).admin_address(), "/readyz?verbose").await?;
        ready.contains("cluster: led by n").then_some(()).ok_or(ready)
    })
    .await;
}
