//! Tests how nodes join and leave a cluster.

use std::{path::Path, process::Command};

use flotilla_api::v1::{ClusterStatusRequest, ListAppsRequest, fleet_client::FleetClient};
use flotilla_chaos_tests::{
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use tonic::Code;

use crate::{
    PROGRAM,
    machines::{
        add_node, address, on_machine, setup_machines, start_nodes, wait_for_members, wait_for_members_at,
        with_concurrent_writes,
    },
};

#[tokio::test]
#[ignore = "long scenario"]
async fn one_command_creates_a_secured_cluster_of_three_machines() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(3).await;
    fleet
        .cli_at(0, ["cluster", "init", "--name", "fra"])
        .await
        .assert_exit(0)
        .assert_contains("saved as context fra");
    // A playbook runs the same command on the other nodes immediately.
    for node in 1..3 {
        fleet
            .cli_at(node, ["cluster", "init", "--name", "fra"])
            .await
            .assert_exit(0)
            .assert_contains("has joined it");
    }
    wait_for_members(&fleet, 3).await;
    for node in 0..3 {
        fleet.cli_at(node, ["app", "list"]).await.assert_exit(0);
    }
    let status = fleet.cli(["cluster", "status", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(status["trust"], "closed");
    fleet
        .cli(["events"])
        .await
        .assert_exit(0)
        .assert_contains("admitted from 198.18.0.2:7400, invited by `cluster init`");

    // A remote client without a certificate gets an error that says what is missing and who can issue it.
    let endpoint = tonic::transport::Endpoint::from_static("http://198.18.0.2:7400");
    let mut old = FleetClient::new(endpoint.connect().await.unwrap());
    let refused = old.list_apps(ListAppsRequest {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    let expected = "cluster fra requires authentication: this call needs a client certificate, which a cluster admin \
         can issue";
    assert_eq!(refused.message(), expected);

    // On a node's host, the user who runs the node needs no certificate, but other users do.
    assert_eq!(on_machine(2, "0", "app list").0, Some(0));
    let (code, output) = on_machine(2, "65534", "app list");
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("this call needs a client certificate"), "{output}");

    // The fourth node is not invited, and is rejected until an authorized user joins it.
    let settings = NodeSettings { join: vec![(address(2), 7400).into()], ..NodeSettings::default() };
    let fourth = add_node(&mut fleet, 4, settings).await;
    fleet.node(fourth).wait_for_log("node n4 at 198.18.0.4 has no invitation").await;
    fleet.cli_at(fourth, ["cluster", "join", "198.18.0.1"]).await.assert_exit(0);
    wait_for_members(&fleet, 4).await;

    // All nodes restart and reconnect to each other.
    for node in 0..4 {
        fleet.node_mut(node).kill();
    }
    for node in 0..4 {
        fleet.node_mut(node).start().await;
    }
    wait_for_members(&fleet, 4).await;

    // The leader transfers leadership when it stops.
    let status = fleet.cli(["cluster", "status", "-o", "json"]).await.assert_exit(0).json();
    let leader = fleet.nodes().iter().position(|node| status["leader"] == node.name()).unwrap();
    assert!(fleet.node_mut(leader).stop().await.success());
    fleet.node(leader).wait_for_log("leadership transferred").await;
    fleet.node_mut(leader).start().await;
    wait_for_members(&fleet, 4).await;

    // A removed node exits and cannot rejoin.
    eventually("the fourth node exits", SOON, async || {
        let removed = fleet.cli_at(0, ["node", "remove", "n4", "--force", "--yes"]).await;
        fleet.node_mut(fourth).has_exited().then_some(()).ok_or(removed.to_string())
    })
    .await;
    let before = fleet.node(fourth).log().len();
    let exit_status = fleet.node_mut(fourth).start_and_fail().await;
    let log = fleet.node(fourth).log();
    assert!(!log[before..].contains("serving the last known good state"), "{log}");
    assert!(exit_status.success(), "{log}");
    assert_eq!(log.matches("to join as a new node it needs an empty data directory").count(), 2, "{log}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_insecure_cluster_requires_no_credentials_and_reports_it() {
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--insecure"]).await.assert_exit(0);
    wait_for_members(&fleet, 2).await;
    fleet.cli(["cluster", "status"]).await.assert_exit(0).assert_contains("this cluster is insecure");
    let mut anonymous = fleet.node(1).client().await.unwrap();
    let status = anonymous.cluster_status(ClusterStatusRequest::default()).await.unwrap().into_inner();
    assert_eq!(status.trust, "open");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_node_joins_uninvited_after_the_join_window() {
    if !setup_machines() {
        return;
    }
    let fleet = start_nodes(2).await;
    fleet.cli_at(0, ["cluster", "init", "--join-window", "0s"]).await.assert_exit(0);
    fleet.node(1).wait_for_log("and node n2 at").await;
    fleet.cli_at(1, ["cluster", "join", "198.18.0.1"]).await.assert_exit(0);
    wait_for_members(&fleet, 2).await;
}

#[tokio::test]
async fn a_join_token_has_a_use_limit_and_is_sent_only_to_its_own_cluster() {
    if !setup_machines() {
        return;
    }
    let mut fleet = TestFleet::empty(PROGRAM);
    add_node(&mut fleet, 1, NodeSettings::default()).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    let other_cluster = add_node(&mut fleet, 4, NodeSettings::default()).await;
    fleet.cli_at(other_cluster, ["cluster", "init", "--name", "other"]).await.assert_exit(0);
    let token = fleet.cli_at(0, ["cluster", "token", "create"]).await.assert_exit(0).stdout;
    fleet
        .cli_at(0, ["cluster", "token", "list"])
        .await
        .assert_exit(0)
        .assert_contains("nodes with the token");
    let settings = |members: &[u8]| NodeSettings {
        join: members.iter().map(|machine| (address(*machine), 7400).into()).collect(),
        token_file: Some(fleet.file("join.token", &token).into()),
        ..NodeSettings::default()
    };
    let (second, third) = (settings(&[4, 1]), settings(&[1]));
    let second = add_node(&mut fleet, 2, second).await;
    wait_for_members_at(&fleet, 0, 2).await;
    assert!(!fleet.node(second).log().contains("joined cluster other"));
    let third = add_node(&mut fleet, 3, third).await;
    fleet.node(third).wait_for_log("the token has expired, was used or was revoked").await;

    // A revoked token is rejected, even if it has never been used.
    let token = fleet.cli_at(0, ["cluster", "token", "create", "--uses", "5"]).await.assert_exit(0).stdout;
    let listed = fleet.cli_at(0, ["cluster", "token", "list", "-o", "json"]).await.assert_exit(0).json();
    let id = listed["items"][0]["id"].as_str().unwrap();
    fleet.cli_at(0, ["cluster", "token", "revoke", id]).await.assert_exit(0);
    fleet
        .cli_at(0, ["cluster", "token", "revoke", id])
        .await
        .assert_exit(1)
        .assert_contains("there is no invitation");
    let settings = fleet.node_mut(third).settings_mut();
    std::fs::write(settings.token_file.as_ref().unwrap(), token).unwrap();
    let count_rejections =
        |log: String| log.matches("the token has expired, was used or was revoked").count();
    let before = count_rejections(fleet.node(third).log());
    // A node logs a repeated rejection only once until it restarts.
    fleet.node_mut(third).kill();
    fleet.node_mut(third).start().await;
    eventually("the new token is refused, too", SOON, async || {
        let now = count_rejections(fleet.node(third).log());
        (now > before).then_some(()).ok_or(now)
    })
    .await;
    wait_for_members_at(&fleet, 0, 2).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_rejoin_by_their_keys_with_an_old_disk_and_after_a_recovery() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 3).await;

    // The third node's disk is restored to its state of a few changes ago.
    let copy = |from: &Path, to: &Path| {
        assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
    };
    let (data, old) = (fleet.node(2).data_dir(), fleet.directory().join("old"));
    fleet.node_mut(2).kill();
    copy(&data, &old);
    fleet.node_mut(2).start().await;
    wait_for_members(&fleet, 3).await;
    with_concurrent_writes(&fleet, "later", async { wait_for_members(&fleet, 3).await }).await;
    let tokens = fleet.cli(["cluster", "token", "list", "-o", "json"]).await.assert_exit(0).json();
    assert_eq!(tokens["items"], serde_json::json!([]), "the node can only rejoin by its key");
    fleet.node_mut(2).kill();
    std::fs::remove_dir_all(&data).unwrap();
    copy(&old, &data);
    fleet.node_mut(2).start().await;
    fleet.node(2).wait_for_log("rejoined as a new member").await;
    // A node can only recover the cluster from a state that has reached it.
    eventually("the third node votes, and has the whole state", SOON, async || {
        let output = fleet.cli_at(2, ["cluster", "status", "-o", "json"]).await;
        let status = serde_json::from_str::<serde_json::Value>(&output.stdout).unwrap_or_default();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let is_settled = status["votersLive"] == 3 && nodes.all(|node| node["applied"] == status["commit"]);
        if is_settled { Ok(()) } else { Err(output) }
    })
    .await;

    // A majority of the voters is lost, and returns after the third node has recovered the cluster.
    fleet.node_mut(0).kill();
    fleet.node_mut(1).kill();
    eventually("the third node detects the loss of quorum and recovers", SOON, async || {
        let recovered = fleet.cli_at(2, ["cluster", "recover", "--yes"]).await;
        if recovered.code == Some(0) { Ok(()) } else { Err(recovered) }
    })
    .await;
    fleet.node_mut(0).start().await;
    fleet.node_mut(1).start().await;
    wait_for_members_at(&fleet, 2, 3).await;
    assert_eq!(
        fleet.cli_at(2, ["cluster", "status", "-o", "json"]).await.assert_exit(0).json()["trust"],
        "closed"
    );
}
