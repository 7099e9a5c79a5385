//! Tests in which nodes crash and restart, some with a lost disk, a new address or foreign data in their data
//! directory. The control plane may fail, but traffic must not.

use std::{net::SocketAddr, time::Duration};

use flotilla_chaos_tests::{
    client::whoami,
    load::Load,
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use tokio::time::sleep;

use crate::PROGRAM;

async fn wait_for_origin(address: SocketAddr, name: &str) {
    eventually(&format!("{name} responds at {address}"), SOON, async || match whoami(address).await {
        Ok(response) if response == name => Ok(()),
        Ok(response) => Err(response),
        Err(err) => Err(err.to_string()),
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_rollout_survives_a_leader_crash_without_client_errors_on_other_nodes() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let origins = [
        origin::Echo::start("v0"),
        origin::Echo::start("v1"),
        origin::Echo::start("v2"),
        origin::Echo::start("v3"),
    ];
    // With three nodes in sequence a rollout takes six seconds, so the kills hit different steps.
    let slow = |version: usize| {
        spec::app("web", "9000", &[origins[version].address()], "")
            .replace("min_healthy = \"100ms\"", "min_healthy = \"2s\"")
    };
    fleet.apply(&slow(0)).await.assert_exit(0);
    let mut served = 0;
    for (version, after_ms) in [(1, 0), (2, 700), (3, 1_800)] {
        let leader = fleet.leader().await;
        let others: Vec<_> = (0..3).filter(|&node| node != leader).collect();
        let load = Load::tcp(others.iter().map(|&node| fleet.node(node).port(9000))).per_second(500).start();

        let file = fleet.file("next.toml", &slow(version));
        fleet.cli_at(others[0], ["app", "apply", "-f", &file, "--no-wait"]).await.assert_exit(0);
        // The sleep is deliberate: the test varies the moment of the crash.
        sleep(Duration::from_millis(after_ms)).await;
        let status = fleet.cli_at(others[0], ["rollout", "status", "web", "-o", "json"]).await.assert_exit(0);
        assert!(status.stdout.contains("\"progressing\""), "the rollout is in progress: {status}");
        fleet.node_mut(leader).kill();

        // The rollout is rolled back only if the leader died while activating the new generation, and stays down.
        let completed = eventually("the rollout ends on the surviving nodes", SOON * 2, async || {
            let output = fleet.cli(["rollout", "status", "web", "-o", "json"]).await;
            let is = |state: &str| output.stdout.contains(&format!("\"state\": \"{state}\""));
            let rollback_reason = "went down in its bake, and did not return";
            match (is("completed"), is("rolled back") && output.stdout.contains(rollback_reason)) {
                (true, _) => Ok(true),
                (_, true) => Ok(false),
                (false, false) => Err(output),
            }
        })
        .await;
        served = if completed { version } else { served };
        for &node in &others {
            wait_for_origin(fleet.node(node).port(9000), &format!("v{served}")).await;
        }
        let report = load.stop().await;
        eprintln!("killed {after_ms} ms after the apply: serves v{served}; {report}");
        report.assert_clean();

        fleet.node_mut(leader).start().await;
        wait_for_origin(fleet.node(leader).port(9000), &format!("v{served}")).await;
        fleet.wait_until_settled().await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn without_a_quorum_traffic_continues_and_writes_are_rejected() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (old, new) = (origin::Echo::start("old"), origin::Echo::start("new"));
    fleet.apply(&spec::app("web", "9000", &[old.address()], "")).await.assert_exit(0);
    let address = fleet.node(2).port(9000);
    let load = Load::tcp([address]).per_second(200).start();
    fleet.node_mut(0).kill();
    fleet.node_mut(1).kill();

    let file = fleet.file("new.toml", &spec::app("web", "9000", &[new.address()], ""));
    fleet.cli(["app", "apply", "-f", &file, "--timeout", "5s"]).await.assert_exit(4).assert_contains("E0401");
    fleet.cli(["app", "delete", "web", "--yes", "--timeout", "2s"]).await.assert_exit(4);
    fleet.cli(["cluster", "status"]).await.assert_exit(4);
    // Reads still work.
    let list = fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(list["items"][0]["version"], 1, "{list}");
    assert_eq!(whoami(address).await.unwrap(), "old");

    fleet.node_mut(0).start().await;
    fleet.leader().await;
    load.stop().await.assert_clean();
    let list = fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(list["items"][0]["version"], 1, "a rejected write was applied later: {list}");
    fleet.cli(["app", "apply", "-f", &file]).await.assert_exit(0);
    for address in fleet.port(9000) {
        assert_eq!(whoami(address).await.unwrap(), "new");
    }
    // The node that missed the change catches up.
    fleet.node_mut(1).start().await;
    wait_for_origin(fleet.node(1).port(9000), "new").await;
}

#[tokio::test]
async fn a_restarted_node_serves_its_last_state_before_it_reaches_any_peer() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (one, two) = (origin::Echo::start("one"), origin::Echo::start("two"));
    fleet.apply(&spec::app("web", "9000", &[one.address()], "")).await.assert_exit(0);
    fleet.apply(&spec::app("web", "9000, 9001", &[two.address()], "")).await.assert_exit(0);
    // Kill all nodes at once, as in a power failure.
    (0..3).for_each(|node| fleet.node_mut(node).kill());

    fleet.node_mut(1).start().await;
    for port in [9000, 9001] {
        wait_for_origin(fleet.node(1).port(port), "two").await;
    }
    eventually("the node reports no leader", SOON, async || match fleet.node(1).status().await {
        Ok(status) if status.leader == 0 => Ok(()),
        Ok(status) => Err(status.leader_name),
        Err(err) => Err(err.to_string()),
    })
    .await;
    wait_for_origin(fleet.node(1).port(9000), "two").await;

    fleet.node_mut(0).start().await;
    fleet.node_mut(2).start().await;
    for address in fleet.port(9000) {
        wait_for_origin(address, "two").await;
    }
    fleet.wait_until_settled().await;
    fleet.apply(&spec::app("web", "9000", &[one.address()], "")).await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_lost_its_disk_cannot_join_under_its_old_name() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    let member = fleet.node(0).cluster_address().to_string();
    let node = fleet.node_mut(2);
    node.kill();
    node.wipe();
    node.start().await;
    // The node has voted before, and has lost the record of its vote.
    let refused = fleet.cli_at(2, ["cluster", "join", &member]).await;
    assert_ne!(refused.code, Some(0), "{refused}");
    refused.assert_contains("a node named `n3` is already a member");
    assert!(whoami(fleet.node(2).port(9000)).await.is_err(), "the wiped node has no apps");

    let node = fleet.node_mut(2);
    node.kill();
    node.wipe();
    node.rename("n4");
    node.start().await;
    fleet.join(2, 0).await;
    wait_for_origin(fleet.node(2).port(9000), "echo").await;
    let status = fleet.cli_at(0, ["cluster", "status", "-o", "json"]).await.json();
    let ids: Vec<_> =
        status["nodes"].as_array().unwrap().iter().map(|node| node["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), 4, "{status}");
    let id =
        status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "n4").unwrap()["id"].as_u64();
    assert!(ids.iter().all(|other| Some(*other) <= id), "ids are not reused: {status}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_restarts_with_a_new_address_is_reachable_again() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    // First a follower, then the leader.
    for node in [(fleet.leader().await + 1) % 3, fleet.leader().await] {
        fleet.node_mut(node).stop().await;
        let spare = fleet.spare_address(node);
        fleet.node_mut(node).move_to(spare);
        fleet.node_mut(node).start().await;
        wait_for_origin(fleet.node(node).port(9000), "echo").await;
        let address = fleet.node(node).cluster_address().to_string();
        eventually("the fleet knows the new address", SOON, async || {
            let status = fleet.cli(["cluster", "status", "-o", "json"]).await.json();
            let nodes = status["nodes"].as_array().unwrap();
            let known =
                nodes.iter().any(|node| node["clusterAddress"] == *address && node["state"] == "ready");
            known.then_some(()).ok_or(status.to_string())
        })
        .await;
    }
    fleet.wait_until_settled().await;
    fleet.apply(&spec::app("other", "9001", &[echo.address()], "")).await.assert_exit(0);
    for address in fleet.port(9001) {
        assert_eq!(whoami(address).await.unwrap(), "echo");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_with_the_data_of_another_cluster_is_rejected() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let mut other = TestFleet::start(PROGRAM, 1).await;
    let (ours, theirs) = (origin::Echo::start("ours"), origin::Echo::start("theirs"));
    fleet.apply(&spec::app("web", "9000", &[ours.address()], "")).await.assert_exit(0);
    other.apply(&spec::app("web", "9000", &[theirs.address()], "")).await.assert_exit(0);
    other.node_mut(0).stop().await;
    fleet.node_mut(2).stop().await;

    fleet.node_mut(2).wipe();
    copy_dir(&other.node(0).data_dir(), &fleet.node(2).data_dir());
    fleet.node_mut(2).rename("n1");
    fleet.node_mut(2).start().await;
    eventually("the member with foreign data is unreachable", SOON, async || {
        let status = fleet.cli_at(0, ["cluster", "status", "-o", "json"]).await.json();
        let state = &status["nodes"][2]["state"];
        if state == "unreachable" { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
    // Each cluster keeps its own state.
    fleet
        .cli_at(
            0,
            ["app", "apply", "-f", &fleet.file("b.toml", &spec::app("b", "9001", &[ours.address()], ""))],
        )
        .await
        .assert_exit(0);
    let ids = [fleet.node(0).status().await.unwrap().id, fleet.node(2).status().await.unwrap().id];
    assert_ne!(ids[0], ids[1]);
    let list = fleet.cli_at(2, ["app", "list", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(list["items"].as_array().unwrap().len(), 1, "{list}");
    assert_eq!(whoami(fleet.node(0).port(9000)).await.unwrap(), "ours");
}

fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            copy_dir(&entry.path(), &to);
        } else if kind.is_file() {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_paused_leader_is_replaced_and_becomes_a_follower_when_resumed() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (old, new) = (origin::Echo::start("old"), origin::Echo::start("new"));
    fleet.apply(&spec::app("web", "9000", &[old.address()], "")).await.assert_exit(0);
    let paused = fleet.leader().await;
    fleet.node(paused).pause();
    let others: Vec<_> = (0..3).filter(|&node| node != paused).collect();
    let file = fleet.file("new.toml", &spec::app("web", "9000", &[new.address()], ""));
    let addresses = others
        .iter()
        .map(|&node| fleet.node(node).cluster_address().to_string())
        .collect::<Vec<_>>()
        .join(",");
    fleet.cli(["--addr", &addresses, "app", "apply", "-f", &file]).await.assert_exit(0);
    for &node in &others {
        assert_eq!(whoami(fleet.node(node).port(9000)).await.unwrap(), "new");
    }
    fleet.node(paused).resume();
    wait_for_origin(fleet.node(paused).port(9000), "new").await;
    fleet.wait_until_settled().await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_was_down_for_many_changes_serves_the_last_one() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let origins: Vec<_> = (0..2).map(|number| origin::Echo::start(&format!("o{number}"))).collect();
    let change = |round: usize| {
        spec::app("web", "9000", &[origins[round % 2].address()], &format!("description = \"{round}\""))
    };
    fleet.apply(&change(0)).await.assert_exit(0);
    let down = (fleet.leader().await + 1) % 3;
    fleet.node_mut(down).kill();
    for round in 1..=5 {
        fleet.apply(&change(round)).await.assert_exit(0);
    }
    fleet.node_mut(down).start().await;
    wait_for_origin(fleet.node(down).port(9000), "o1").await;
    let described = fleet.cli(["app", "describe", "web", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(described["app"]["version"], 6);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_whose_port_is_already_in_use_does_not_count_as_serving() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "9000", &[echo.address()], "")).await.assert_exit(0);
    let node = (fleet.leader().await + 1) % 3;
    fleet.node_mut(node).stop().await;
    let foreign = std::net::TcpListener::bind(fleet.node(node).port(9000)).unwrap();
    fleet.node_mut(node).start().await;
    let wait_for_state = async |state: &str, nodes: u64, reason: &str| {
        eventually(&format!("{state} on {nodes}"), SOON, async || {
            let output = fleet.cli(["app", "list", "-o", "json"]).await;
            let app = &output.json()["items"][0];
            let is_match = app["state"] == state && app["nodesServing"] == nodes;
            if is_match && app["troubles"].to_string().contains(reason) { Ok(()) } else { Err(output) }
        })
        .await;
    };
    wait_for_state("degraded", 2, "in use").await;
    fleet.wait_until_settled().await;
    fleet
        .cli(["cluster", "status"])
        .await
        .assert_exit(0)
        .assert_contains("degraded   3/3 voters")
        .assert_contains("! app web on node ");
    drop(foreign);
    wait_for_state("serving", 3, "").await;
    eventually("no node lags in an idle fleet", SOON, async || {
        let status = fleet.cli(["cluster", "status", "-o", "json"]).await.json();
        let behind = |node: &serde_json::Value| node["applied"].as_u64() < status["commit"].as_u64();
        match status["nodes"].as_array().into_iter().flatten().any(behind) {
            true => Err(status.to_string()),
            false => Ok(()),
        }
    })
    .await;
}
