//! Tests who may change a managed load balancer: one cluster at a time, and without a leader each node for itself.

use flotilla_chaos_tests::{
    client::whoami,
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
};

use super::{
    haproxy::{self, ALL_READY},
    support::{fleet_with_web, status, wait_for_balancer, wait_until_forwarding},
};
use crate::PROGRAM;

#[tokio::test]
#[ignore = "long scenario"]
async fn a_restored_balancer_is_inactive_and_two_owners_are_a_problem() {
    if peers::program("haproxy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let haproxy = haproxy::start(&fleet, 4).unwrap();
    haproxy::add(&fleet, &haproxy).await;
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    let backup = fleet.directory().join("backup").display().to_string();
    fleet.cli(["cluster", "backup", &backup]).await.assert_exit(0);
    let own = fleet.cli(["cluster", "restore", &backup, "--trial", "--yes"]).await;
    assert_ne!(own.code, Some(0), "a trial would change the apps of the original: {own}");

    let spare = TestFleet::start(PROGRAM, 1).await;
    let restored = spare.cli(["cluster", "restore", &backup, "--yes"]).await;
    restored.assert_exit(0).assert_contains("flotilla balancer activate edge");
    wait_until_forwarding(spare.node(0).port(8080)).await;
    assert_eq!(status(&spare, "edge").await["state"], "inactive");
    let servers = haproxy.runtime_command("show servers state").await.unwrap();
    assert!(!servers.contains(&format!(" {} ", spare.node(0).port(8080).ip())), "{servers}");

    spare.cli(["balancer", "activate", "edge"]).await.assert_exit(0);
    eventually("the original reports the other writer", SOON, async || {
        let output = fleet.cli(["status"]).await;
        if output.stdout.contains("another writer keeps undoing") { Ok(()) } else { Err(output) }
    })
    .await;

    fleet.cli(["balancer", "remove", "edge"]).await.assert_exit(0);
    drop(fleet);
    wait_until_forwarding(haproxy.frontend).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_was_taken_out_returns_to_haproxy_without_a_leader() {
    if peers::program("haproxy").is_none() {
        return;
    }
    let (mut fleet, _echo) = fleet_with_web().await;
    let haproxy = haproxy::start(&fleet, 4).unwrap();
    haproxy::add(&fleet, &haproxy).await;
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    fleet.node_mut(0).stop().await;
    fleet.node_mut(1).kill();
    fleet.node_mut(2).kill();
    assert!(whoami(haproxy.frontend).await.is_err());
    fleet.node_mut(0).start().await;
    wait_until_forwarding(haproxy.frontend).await;
}
