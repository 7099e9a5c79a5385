//! Rotation of the cluster CA under traffic.

use flotilla_chaos_tests::process::NodeSettings;

use crate::machines::{
    add_node, as_user, assert_output, setup_machines, start_nodes, start_traffic, wait_for_members,
    with_concurrent_writes,
};

#[tokio::test]
#[ignore = "long scenario"]
async fn the_ca_is_rotated_under_load_without_failed_requests() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra"]).await.assert_exit(0);
    wait_for_members(&fleet, 3).await;
    let token = fleet.cli(["cluster", "user", "add", "ann", "--role", "viewer"]).await.assert_exit(0).stdout;
    let file = fleet.file("ann.token", &token);
    assert_output(as_user(&fleet, "ann", &format!("context add fra --token-file {file}")), 0, "you are ann");
    let token = fleet
        .cli(["cluster", "user", "add", "ci", "--role", "viewer", "--uses", "9"])
        .await
        .assert_exit(0)
        .stdout;
    let enrol = format!("context add fra --token-file {}", fleet.file("ci.token", &token));
    let (_web, requests) = start_traffic(&fleet).await;

    let rotation = async {
        fleet.cli(["cluster", "ca", "rotate"]).await.assert_exit(0);
        // Overlapping rotations would leave some clients trusting none of the current CAs.
        fleet.cli(["cluster", "ca", "rotate"]).await.assert_exit(1).assert_contains("still trusted");
        fleet.cli(["cluster", "ca", "rotate", "--finish"]).await.assert_exit(0);
    };
    with_concurrent_writes(&fleet, "replaced", rotation).await;
    let report = requests.stop().await;
    eprintln!("requests during the rotation: {report}");
    report.assert_clean();
    for node in 0..3 {
        fleet.cli_at(node, ["app", "list"]).await.assert_exit(0);
    }
    // Ann was offline during the rotation, and verifies the new CA through the old one.
    assert_output(as_user(&fleet, "ann", "cluster status"), 0, "healthy");
    assert_output(as_user(&fleet, "ci-1", &enrol), 0, "you are ci");

    // A node that was down during the whole rotation is authenticated by its key; a new node uses the new CA.
    fleet.node_mut(2).kill();
    fleet.cli(["cluster", "ca", "rotate"]).await.assert_exit(0);
    fleet.cli(["cluster", "ca", "rotate", "--finish"]).await.assert_exit(0);
    assert_output(as_user(&fleet, "ann", "cluster status"), 0, "fra");
    fleet.node_mut(2).start().await;
    let fourth = add_node(&mut fleet, 4, NodeSettings::default()).await;
    fleet.cli_at(fourth, ["cluster", "join", "198.18.0.1"]).await.assert_exit(0);
    wait_for_members(&fleet, 4).await;

    // A token stays valid for two rotations, and is listed as invalid after the third.
    assert_output(as_user(&fleet, "ci-2", &enrol), 0, "you are ci");
    assert!(!fleet.cli(["cluster", "token", "list"]).await.assert_exit(0).stdout.contains("ended"));
    fleet.cli(["cluster", "ca", "rotate"]).await.assert_exit(0);
    fleet.cli(["cluster", "ca", "rotate", "--finish"]).await.assert_exit(0);
    fleet.cli(["cluster", "token", "list"]).await.assert_exit(0).assert_contains("ended by a CA rotation");
}
