//! An open cluster is closed while it serves.

use flotilla_api::v1::ListAppsRequest;
use flotilla_chaos_tests::{
    poll::eventually,
    process::{SOON, TestFleet},
};
use tonic::Code;

use crate::machines::{changed, machines, members, nodes, traffic};

/// What `cluster status` says, whether or not a leader is there at this moment.
async fn says(fleet: &TestFleet, text: &str) {
    eventually(&format!("the status says `{text}`"), SOON, async || {
        let status = fleet.cli(["cluster", "status"]).await;
        if status.stdout.contains(text) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test]
async fn an_open_cluster_is_closed_under_load_and_nothing_is_lost() {
    if !machines() {
        return;
    }
    let mut fleet = nodes(3).await;
    fleet.cli_at(0, ["cluster", "init", "--name", "fra", "--open"]).await.exits(0);
    members(&fleet, 3).await;
    // A node that is away has no key to be known by, so closing does not begin.
    fleet.node_mut(2).kill();
    fleet.cli(["cluster", "secure"]).await.exits(1).says("node n3 does not say its key");
    fleet.node_mut(2).start().await;
    members(&fleet, 3).await;

    let (_web, requests) = traffic(&fleet).await;
    let mut anyone = fleet.node(1).client().await.unwrap();

    // Called off before the last step, and nobody has noticed.
    let called_off = async {
        fleet.cli(["cluster", "secure", "--prepare"]).await.exits(0);
        says(&fleet, "still open").await;
        anyone.list_apps(ListAppsRequest {}).await.unwrap();
        fleet.cli(["cluster", "secure", "--undo"]).await.exits(0);
    };
    changed(&fleet, "undone", called_off).await;
    says(&fleet, "this cluster is open").await;

    let secured = async { fleet.cli(["cluster", "secure"]).await.exits(0).says("the cluster is closed") };
    changed(&fleet, "secured", secured).await;
    let refused = anyone.list_apps(ListAppsRequest {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    fleet.cli(["cluster", "secure", "--undo"]).await.exits(1).says("the cluster is closed, and stays so");
    let report = requests.stop().await;
    eprintln!("requests meanwhile: {report}");
    report.assert_clean();

    // And it is so after a start.
    for node in 0..3 {
        fleet.node_mut(node).kill();
    }
    for node in 0..3 {
        fleet.node_mut(node).start().await;
    }
    members(&fleet, 3).await;
    assert_eq!(fleet.cli(["cluster", "status", "-o", "json"]).await.exits(0).json()["trust"], "closed");
}
