//! Tests that a panic in a node is logged, counted and reported as a problem.

use flotilla_chaos_tests::{
    client::get,
    origin,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use serde_json::{Value, json};

use crate::PROGRAM;

#[tokio::test]
async fn a_panic_is_logged_counted_and_shown_by_status_until_the_node_restarts() {
    flotilla_panics::allow("asked to");
    let mut fleet = TestFleet::empty(PROGRAM);
    fleet.add(NodeSettings::default()).await;
    fleet.add(NodeSettings { log_format: "json", ..NodeSettings::default() }).await;
    fleet.add(NodeSettings { log_level: "off".to_owned(), ..NodeSettings::default() }).await;
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    assert_eq!(counted(&fleet, 1).await, "0");
    wait_for_problems(&fleet, &[]).await;

    let origin = origin::Echo::start("web");
    let app = spec::app("web", "9000", &[origin.address()], "labels = { fault = \"background-panic\" }");
    fleet.apply(&app).await.assert_exit(0);
    wait_for_problems(&fleet, &[0, 1, 2]).await;
    let name = fleet.node(1).name();
    fleet
        .cli(["status"])
        .await
        .assert_contains(&format!("node {name} has logged a panic"))
        .assert_contains(&format!("then reload or restart node {name}"));
    fleet.cli(["check"]).await.assert_contains("W0726");
    assert_eq!(counted(&fleet, 1).await, "1");

    fleet.node(0).wait_for_log("thread panicked error=\"asked to\" location=").await;
    fleet.node(1).wait_for_log("thread panicked").await;
    // A log filter does not hide a panic.
    fleet.node(2).wait_for_log(" panicked at ").await;
    let log = fleet.node(1).log();
    let entries = log.lines().map(|line| serde_json::from_str::<Value>(line).expect(line));
    let panics: Vec<_> = entries.filter(|entry| entry["message"] == "thread panicked").collect();
    let [entry] = &panics[..] else { panic!("{log}") };
    assert_eq!((&entry["level"], &entry["error"]), (&json!("ERROR"), &json!("asked to")));
    assert!(entry["location"].as_str().unwrap().contains("flotilla-under-test.rs:"), "{entry}");
    assert_eq!(entry["thread"], "faulty");

    fleet.cli(["app", "delete", "web", "--yes"]).await.assert_exit(0);
    fleet.node_mut(1).stop().await;
    fleet.node_mut(1).start().await;
    fleet.wait_until_settled().await;
    wait_for_problems(&fleet, &[0, 2]).await;
}

/// Returns the value of `flotilla_panics_total` on a node.
async fn counted(fleet: &TestFleet, node: usize) -> String {
    let (_, metrics) = get(fleet.node(node).admin_address(), "/metrics").await.unwrap();
    metrics.lines().find_map(|line| line.strip_prefix("flotilla_panics_total ")).expect(&metrics).to_owned()
}

/// Waits until `flotilla status` reports a panic for exactly the given nodes.
async fn wait_for_problems(fleet: &TestFleet, nodes: &[usize]) {
    eventually("status lists the nodes with a panic", SOON, async || {
        let status = fleet.cli(["status", "-o", "json"]).await.json();
        let problems = status["problems"].as_array().into_iter().flatten();
        let found = problems.filter(|one| one["kind"] == "node_panicked").map(|one| &one["subject"]);
        let expected = nodes.iter().map(|node| fleet.node(*node).name());
        if found.eq(expected) { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}
