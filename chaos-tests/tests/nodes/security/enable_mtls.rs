//! Tests enabling mTLS in an insecure cluster while it serves traffic.

use flotilla_api::v1::ListAppsRequest;
use flotilla_chaos_tests::{
    poll::eventually,
    process::{SOON, TestFleet},
};
use tonic::Code;

use crate::machines::{setup_machines, start_nodes, start_traffic, wait_for_members, with_concurrent_writes};

/// Waits until the output of `cluster status` contains `text`, whether or not there is currently a leader.
async fn wait_for_status(fleet: &TestFleet, text: &str) {
    eventually(&format!("the status contains `{text}`"), SOON, async || {
        let status = fleet.cli(["cluster", "status"]).await;
        if status.stdout.contains(text) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn mtls_is_enabled_under_load_without_failed_requests() {
    if !setup_machines() {
        return;
    }
    let mut fleet = start_nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra", "--insecure"]).await.assert_exit(0);
    wait_for_members(&fleet, 3).await;
    // A node that is down cannot report its public key, so the change does not start.
    fleet.node_mut(2).kill();
    fleet
        .cli(["cluster", "secure"])
        .await
        .assert_exit(1)
        .assert_contains("failed to get the public key of node n3");
    fleet.node_mut(2).start().await;
    wait_for_members(&fleet, 3).await;

    let (_web, requests) = start_traffic(&fleet).await;
    let mut anonymous = fleet.node(1).client().await.unwrap();

    // Cancelling before the last step does not affect clients.
    let cancelled = async {
        fleet.cli(["cluster", "secure", "--prepare"]).await.assert_exit(0);
        wait_for_status(&fleet, "still insecure").await;
        anonymous.list_apps(ListAppsRequest {}).await.unwrap();
        fleet.cli(["cluster", "secure", "--undo"]).await.assert_exit(0);
    };
    with_concurrent_writes(&fleet, "undone", cancelled).await;
    wait_for_status(&fleet, "this cluster is insecure").await;

    let secured = async {
        fleet.cli(["cluster", "secure"]).await.assert_exit(0).assert_contains("the cluster is secured")
    };
    with_concurrent_writes(&fleet, "secured", secured).await;
    let refused = anonymous.list_apps(ListAppsRequest {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    fleet
        .cli(["cluster", "secure", "--undo"])
        .await
        .assert_exit(1)
        .assert_contains("already secured, and mTLS cannot be disabled");
    let report = requests.stop().await;
    eprintln!("requests during the change: {report}");
    report.assert_clean();

    // mTLS stays enabled after a restart.
    for node in 0..3 {
        fleet.node_mut(node).kill();
    }
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    wait_for_members(&fleet, 3).await;
    assert_eq!(fleet.cli(["cluster", "status", "-o", "json"]).await.assert_exit(0).json()["trust"], "closed");
}
