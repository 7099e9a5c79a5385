//! Tests cluster formation and the selection of Raft voters.

use std::{collections::BTreeMap, time::Duration};

use flotilla_chaos_tests::{
    client::propose_rejected_change,
    origin::Http,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use serde_json::Value;

use crate::PROGRAM;

fn zone(number: usize) -> NodeSettings {
    NodeSettings { zone: format!("z{number}"), ..NodeSettings::default() }
}

/// Waits until `cluster status` succeeds and satisfies `condition`, and returns it. A single call is not enough: on a
/// busy machine, three late heartbeats make a voter count as down for a moment, or start an election.
async fn wait_for_status(fleet: &TestFleet, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually(what, SOON, async || {
        let output = fleet.cli(["cluster", "status", "-o", "json"]).await;
        let status = (output.code == Some(0)).then(|| output.json());
        status.filter(&condition).ok_or(output)
    })
    .await
}

/// Returns the role of each node in the output of `cluster status`.
fn roles(status: &Value) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| (text(&node["name"]), text(&node["role"])))
        .collect()
}

fn count(roles: &BTreeMap<String, String>, role: &str) -> usize {
    roles.values().filter(|&actual| actual == role).count()
}

#[tokio::test]
async fn three_nodes_form_a_cluster_that_tolerates_one_failure() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let status =
        wait_for_status(&fleet, "the cluster is healthy", |status| status["health"] == "healthy").await;
    assert_eq!(status["name"], "test");
    assert_eq!(
        (&status["voters"], &status["votersLive"], &status["tolerates"]),
        (&3.into(), &3.into(), &1.into())
    );
    let roles = roles(&status);
    assert_eq!((count(&roles, "leader"), count(&roles, "follower")), (1, 2), "{roles:?}");
    fleet
        .cli(["node", "list"])
        .await
        .assert_exit(0)
        .assert_contains("n1")
        .assert_contains("n2")
        .assert_contains("n3");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_that_bootstrap_a_cluster_log_a_few_short_lines_and_no_error() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = Http::start("origin");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    for node in fleet.nodes() {
        let log = node.log();
        let lines: Vec<_> = log.lines().collect();
        assert!((4..30).contains(&lines.len()), "{} lines of {}:\n{log}", lines.len(), node.name());
        for line in &lines {
            assert!(line.len() < 400, "{} bytes: {line}", line.len());
            assert_ne!(line.split_whitespace().nth(1), Some("ERROR"), "{line}");
        }
        let count = |text| lines.iter().filter(|line| line.contains(text)).count();
        assert_eq!(count("waiting for a cluster: run `flotilla cluster init`"), 1, "{log}");
        assert_eq!((count("member started"), count("openraft")), (1, 0), "{log}");
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn learners_are_promoted_in_pairs_until_five_nodes_vote_in_all_zones() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let mut grow = async |number: usize, voters: usize| {
        let node = fleet.add(zone(number % 3 + 1)).await;
        fleet.join(node, number % 3).await;
        wait_for_status(&fleet, &format!("{voters} of {} nodes vote", number + 1), |status| {
            let roles = roles(status);
            roles.len() == number + 1 && count(&roles, "learner") == roles.len() - voters
        })
        .await;
    };
    // An even number of voters would tolerate no more failures than the odd one below.
    grow(3, 3).await;
    grow(4, 5).await;
    grow(5, 5).await;
    grow(6, 5).await;
    let status = wait_for_status(&fleet, "all voters are live", |status| status["health"] == "healthy").await;
    assert_eq!((&status["voters"], &status["tolerates"]), (&5.into(), &2.into()));
    let voting = status["nodes"].as_array().unwrap().iter().filter(|node| node["role"] != "learner");
    let zones: std::collections::BTreeSet<_> = voting.map(|node| node["zone"].as_str().unwrap()).collect();
    assert_eq!(zones.len(), 3);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn operators_can_change_the_voters_and_transfer_leadership() {
    let fleet = TestFleet::start(PROGRAM, 4).await;
    let wait_for_voters = async |expected: [&str; 3]| {
        eventually(&format!("{expected:?} vote"), SOON, async || {
            let status = fleet.node(0).status().await.map_err(|err| err.message().to_owned())?;
            let voters = status.nodes.into_iter().filter(|node| node.role != "learner");
            let voters: Vec<_> = voters.map(|node| node.name).collect();
            if voters == expected { Ok(()) } else { Err(voters.join(" ")) }
        })
        .await;
    };
    wait_for_voters(["n1", "n2", "n3"]).await;
    fleet
        .cli(["cluster", "transfer-leader", "n2"])
        .await
        .assert_exit(0)
        .assert_contains("n2 is now the leader");
    assert_eq!(fleet.leader().await, 1);
    fleet
        .cli(["cluster", "transfer-leader", "n4"])
        .await
        .assert_exit(1)
        .assert_contains("node n4 is not a voter");
    fleet.cli(["cluster", "demote", "n2"]).await.assert_exit(0);
    wait_for_voters(["n1", "n3", "n4"]).await;
    let successor = eventually("a voter leads", SOON, async || match fleet.leader().await {
        1 => Err("n2 leads".to_owned()),
        leader => Ok(leader),
    })
    .await;
    fleet.cli(["cluster", "promote", "n2"]).await.assert_exit(0);
    // The newest voter that does not lead is replaced.
    wait_for_voters(["n1", "n2", if successor == 3 { "n4" } else { "n3" }]).await;
    fleet.cli(["cluster", "transfer-leader"]).await.assert_exit(0);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn leadership_is_not_transferred_to_a_voter_that_is_down() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let follower = (fleet.leader().await + 1) % 3;
    let name = fleet.node(follower).name().to_owned();
    fleet.node_mut(follower).kill();
    eventually("the transfer is refused without an attempt", SOON, async || {
        let output = fleet.cli_at((follower + 1) % 3, ["cluster", "transfer-leader", &name]).await;
        let output = output.assert_exit(1).assert_contains(&format!("node {name} "));
        if output.stderr.contains("is down") { Ok(()) } else { Err(output.stderr) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn leadership_is_transferred_while_changes_are_in_progress() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let write = async |node: usize| {
        let mut client = fleet.node(node).client().await.unwrap();
        loop {
            propose_rejected_change(&mut client).await;
        }
    };
    let transfer = async {
        for node in ["n2", "n3", "n1"].into_iter().cycle().take(12) {
            fleet.cli(["cluster", "transfer-leader", node]).await.assert_exit(0);
        }
    };
    tokio::select! {
        _never = futures_util::future::join_all((0..3).map(write)) => {}
        () = transfer => {}
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_with_join_addresses_join_automatically() {
    let mut fleet = TestFleet::empty(PROGRAM);
    let first = fleet.prepare(zone(1));
    let seed = fleet.node(first).cluster_address();
    for number in 2..=3 {
        let other = fleet.add(NodeSettings { join: vec![seed], ..zone(number) }).await;
        let address = fleet.node(other).cluster_address();
        fleet.node_mut(first).settings_mut().join.push(address);
    }
    fleet.node_mut(first).start().await;
    // The other nodes wait for the cluster to exist, and do not create their own.
    fleet.init(first).await;
    fleet.wait_until_settled().await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_member_rejects_init_and_joining_another_cluster() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    fleet.cli_at(0, ["cluster", "init"]).await.assert_exit(1).assert_contains("E0501");
    let other_cluster = fleet.add(zone(1)).await;
    fleet.init(other_cluster).await;
    let member = fleet.node(0).cluster_address().to_string();
    fleet.cli_at(other_cluster, ["cluster", "join", &member]).await.assert_exit(1).assert_contains("E0501");
    let seeds = vec![fleet.node(0).cluster_address()];
    let third = fleet.add(NodeSettings { join: seeds, ..zone(1) }).await;
    // Sharing the machine and the user of a member is no invitation.
    fleet.node(third).wait_for_log("has no invitation").await;
    fleet.join(third, 0).await;
    fleet.cli_at(third, ["cluster", "init"]).await.assert_exit(1).assert_contains("E0501");
    // Joining the cluster that it already belongs to succeeds.
    fleet.cli_at(third, ["cluster", "join", &member]).await.assert_exit(0).assert_contains("joined cluster");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_without_a_cluster_reports_it_and_is_not_ready() {
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(zone(1)).await;
    fleet
        .cli(["app", "list"])
        .await
        .assert_exit(1)
        .assert_contains("E0502")
        .assert_contains("flotilla cluster init");
    let (status, body) =
        flotilla_chaos_tests::client::get(fleet.node(0).admin_address(), "/readyz").await.unwrap();
    assert_eq!(status, 503, "{body}");
    let (status, _) =
        flotilla_chaos_tests::client::get(fleet.node(0).admin_address(), "/livez").await.unwrap();
    assert_eq!(status, 200);
}

#[tokio::test]
async fn a_new_leader_is_elected_after_the_leader_is_killed() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let old = fleet.leader().await;
    fleet.node_mut(old).kill();
    let new = eventually("another node is the leader", Duration::from_secs(10), async || {
        let new = fleet.leader().await;
        (new != old).then_some(new).ok_or("the killed node is still reported as the leader")
    })
    .await;
    fleet.node_mut(old).start().await;
    fleet.wait_until_settled().await;
    assert_eq!(fleet.leader().await, new, "the old leader returns as a follower");
}

/// Tests that running `cluster init` on three nodes at once, as an automation playbook would, creates a single cluster.
/// A fourth node starts later.
#[tokio::test]
#[ignore = "long scenario"]
async fn concurrent_inits_create_a_single_cluster() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 1..=4 {
        fleet.prepare(zone(number));
    }
    let all: Vec<_> = fleet.nodes().iter().map(|node| node.cluster_address()).collect();
    for node in 0..4 {
        fleet.node_mut(node).settings_mut().join.clone_from(&all);
    }
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    let init = ["cluster", "init", "--name", "test", "-o", "json"];
    let (first, second, third) =
        tokio::join!(fleet.cli_at(0, init), fleet.cli_at(1, init), fleet.cli_at(2, init));
    let replies = [first, second, third].map(|reply| reply.assert_exit(0).json());
    let ids: std::collections::BTreeSet<_> =
        replies.iter().map(|reply| reply["clusterId"].as_str().unwrap()).collect();
    assert_eq!(ids.len(), 1, "{replies:?}");
    let creators: Vec<_> = replies.iter().filter(|reply| reply["kind"] == "ClusterMade").collect();
    assert_eq!(creators.len(), 1, "{replies:?}");
    assert_eq!(creators[0]["silent"], serde_json::json!([all[3].to_string()]));
    fleet.wait_until_settled().await;

    fleet.node_mut(3).start().await;
    fleet.wait_until_settled().await;
}
