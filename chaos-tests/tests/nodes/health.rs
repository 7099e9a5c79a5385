//! Tests that the CLI, the HTTP API and the metrics agree on the fleet's health while nodes and targets fail.

use flotilla_chaos_tests::{
    client::get,
    network,
    origin::Echo,
    peers,
    poll::eventually,
    process::{Output, SOON, TestFleet},
    spec,
};
use serde_json::{Value, json};

use crate::PROGRAM;

const FAST_CHECK: &str = r#"check = { interval = "200ms" }"#;

async fn run(fleet: &TestFleet, node: usize, command: &str) -> Output {
    fleet.cli_at(node, command.split(' ')).await
}

/// Waits until `flotilla status`, run against `node`, shows the expected fleet state and kinds of health problems.
/// Returns its JSON output.
async fn wait_for_status(fleet: &TestFleet, node: usize, state: &str, kinds: &[&str]) -> Value {
    eventually(&format!("the fleet is {state} with {kinds:?}"), SOON, async || {
        let output = run(fleet, node, "status -o json").await;
        let status: Value = serde_json::from_str(&output.stdout).map_err(|_| output.to_string())?;
        let found = status["problems"].as_array().into_iter().flatten().map(|problem| &problem["kind"]);
        if status["state"] == state && found.eq(kinds) { Ok(status) } else { Err(status.to_string()) }
    })
    .await
}

async fn http_get(fleet: &TestFleet, node: usize, path: &str) -> String {
    let url = format!("http://{}{path}", fleet.node(node).admin_address());
    let token = fleet.node(node).api_token().await;
    let output = tokio::process::Command::new("curl")
        .args(["--silent", "--fail", "--oauth2-bearer", &token, &url])
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{url}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Finds the table row that starts with `name` in a CLI command's output, and splits it at whitespace.
fn row(output: &Output, name: &str) -> Vec<String> {
    let line = output.stdout.lines().find(|line| line.starts_with(&format!("{name} ")));
    line.unwrap_or_else(|| panic!("no row {name}: {output}")).split_whitespace().map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = "long scenario"]
async fn all_views_agree_as_a_node_a_shared_target_and_then_the_quorum_fail() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (shared, own) = (Echo::start("shared"), Echo::start("own"));
    let apps = [("a", "8080", &shared), ("b", "8081", &shared), ("c", "8082", &own)];
    let specs = apps.map(|(name, port, origin)| spec::app(name, port, &[origin.address()], FAST_CHECK));
    fleet.apply(&specs.concat()).await.assert_exit(0);
    let leader = fleet.leader().await;
    let (follower, dead) = ((leader + 1) % 3, (leader + 2) % 3);
    let name = fleet.node(dead).name().to_owned();
    fleet.cli(["node", "cordon", &name]).await.assert_exit(0);
    wait_for_status(&fleet, follower, "healthy", &[]).await;

    fleet.node_mut(dead).kill();
    let status = wait_for_status(&fleet, follower, "degraded", &["node_down"]).await;
    assert_eq!(
        (&status["problems"][0]["subject"], &status["problems"][0]["apps"]),
        (&json!(name), &json!(["a", "b", "c"]))
    );
    let message = status["problems"][0]["message"].as_str().unwrap();
    for command in ["status", "cluster status", "check", &format!("node describe {name}")] {
        let output = run(&fleet, follower, command).await;
        assert_eq!(output.stdout.matches(message).count(), 1, "{command}: {output}");
    }
    assert_eq!(row(&run(&fleet, follower, "app list").await, "a")[2..4], ["serving", "2/3"]);
    let listed = &run(&fleet, follower, "app list -o json").await.json()["items"][0];
    assert_eq!((&listed["state"], &listed["health"]["state"]), (&json!("degraded"), &json!("healthy")));
    let described = row(&run(&fleet, follower, "app describe a").await, &name);
    assert_eq!(described[3..], ["unknown", "-", "8080", "-", "-", "-"]);
    run(&fleet, follower, "target list a").await.assert_contains("2/3 reach it, 1 unknown");
    run(&fleet, follower, "rollout status a").await.assert_contains("unknown: no current report");
    let rollout = run(&fleet, follower, "rollout status a -o json").await.json();
    assert_eq!(rollout["items"][0]["steps"][dead]["readiness"], "unknown", "{rollout}");

    let address = shared.address().to_string();
    drop(shared);
    let status = wait_for_status(&fleet, follower, "critical", &["target_down", "node_down"]).await;
    assert_eq!(
        (&status["problems"][0]["subject"], &status["problems"][0]["apps"]),
        (&json!(address), &json!(["a", "b"]))
    );
    assert!(status["problems"][0]["since"].is_string(), "{status}");
    run(&fleet, follower, "cluster status").await.assert_contains("critical");
    run(&fleet, follower, "check").await.assert_exit(1).assert_contains("no healthy target is left");
    eventually("both nodes serve the same document", SOON, async || {
        let (one, other) =
            (http_get(&fleet, leader, "/v1/health").await, http_get(&fleet, follower, "/v1/health").await);
        if one == other && one.contains("critical") { Ok(()) } else { Err(one + &other) }
    })
    .await;
    let only_c: Value = serde_json::from_str(&http_get(&fleet, follower, "/v1/health?app=c").await).unwrap();
    assert_eq!(
        (&only_c["state"], only_c["apps"][0]["nodes"].as_array().unwrap().len()),
        (&json!("degraded"), 3)
    );
    let metrics = async |node| get(fleet.node(node).admin_address(), "/metrics").await.unwrap().1;
    let exported = metrics(leader).await;
    for series in ["flotilla_fleet_health{state=\"critical\"} 1", "flotilla_fleet_nodes{state=\"down\"} 1"] {
        assert!(exported.contains(series), "{series}: {exported}");
    }
    assert!(!metrics(follower).await.contains("flotilla_fleet_health{"));

    // The former leader still has the last reports of both other nodes.
    fleet.node_mut(follower).kill();
    let status = wait_for_status(&fleet, leader, "unknown", &["no_leader"]).await;
    assert!(status["apps"].as_array().unwrap().iter().all(|app| app["state"] == "unknown"), "{status}");
    run(&fleet, leader, "status").await.assert_exit(4).assert_contains("Apps: 3 unknown");
    assert_eq!(row(&run(&fleet, leader, "app list").await, "c")[2], "unknown");
    assert_eq!(row(&run(&fleet, leader, "target list c").await, "c")[4], "unknown");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_leader_has_no_quorum_with_a_voter_that_was_down_before_its_election() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let first = fleet.leader().await;
    fleet.node_mut(first).kill();
    wait_for_status(&fleet, (first + 1) % 3, "degraded", &["node_down"]).await;
    let leader = fleet.leader().await;
    fleet.node_mut(3 - first - leader).kill();
    wait_for_status(&fleet, leader, "unknown", &["no_leader"]).await;
    let headline = format!("{} has no quorum", fleet.node(leader).name());
    run(&fleet, leader, "status").await.assert_exit(4).assert_contains(&headline);
    let output = run(&fleet, leader, "cluster status").await.assert_exit(4).assert_contains(&headline);
    assert!(!output.stdout.contains("tolerates"), "{output}");
}

#[tokio::test]
async fn a_target_without_checks_is_down_while_its_connections_fail() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = Echo::start("origin");
    fleet.apply(&spec::app("web", "8080", &[origin.address()], "check = \"none\"")).await.assert_exit(0);
    wait_for_status(&fleet, 0, "healthy", &[]).await;
    drop(origin);
    for _ in 0..5 {
        get(fleet.node(0).port(8080), "/").await.unwrap_err();
    }
    let status = wait_for_status(&fleet, 0, "critical", &["target_down"]).await;
    assert_eq!(status["apps"][0]["state"], "down", "{status}");
    run(&fleet, 0, "target list web").await.assert_contains("0/1 reach it");
    run(&fleet, 0, "app describe web").await.assert_contains("0/1 up");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_that_reports_to_the_leader_but_blocks_its_cluster_port_is_a_problem_and_blocks_nothing() {
    if peers::program("nft").is_none() || !network::enter_namespace("ip link set lo up") {
        return;
    }
    let nft = async |rules: &str| {
        assert!(tokio::process::Command::new("nft").arg(rules).status().await.unwrap().success(), "{rules}");
    };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let leader = fleet.leader().await;
    let blocked = fleet.node((leader + 1) % 3);
    let (ip, port) = (blocked.cluster_address().ip(), blocked.cluster_address().port());
    let rule = format!("ip daddr {ip} tcp dport {port} drop");
    nft(&format!("table ip block {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")).await;
    let status = wait_for_status(&fleet, leader, "degraded", &["node_unreachable"]).await;
    assert_eq!(status["problems"][0]["subject"], blocked.name());
    run(&fleet, leader, "cluster status").await.assert_contains("2/3 voters");
    // Neither a rollout nor a rollback waits for it.
    let [old, new] = ["old", "new"].map(flotilla_chaos_tests::origin::Http::start);
    let cli = fleet.cli_with_program(PROGRAM.as_ref(), &[leader]);
    for origin in [&old, &new] {
        let file = fleet.file("web.toml", &spec::app("web", r#""http:8080""#, &[origin.address()], ""));
        cli.run(["app", "apply", "-f", &file]).await.assert_exit(0);
    }
    cli.run(["app", "rollback", "web"]).await.assert_exit(0);
    assert_eq!(get(fleet.node(leader).port(8080), "/").await.unwrap().1.trim(), "old");
    // It also reports to a leader from which it has never heard.
    let leader = (leader + 2) % 3;
    cli.run(["cluster", "transfer-leader", fleet.node(leader).name()]).await.assert_exit(0);
    eventually("the new leader has its reports", SOON, async || {
        let status = run(&fleet, leader, "status -o json").await.stdout;
        status.contains("node_unreachable").then_some(()).ok_or(status)
    })
    .await;
    nft("delete table ip block").await;
    eventually("the node catches up", SOON, async || get(blocked.port(8080), "/").await).await;
    wait_for_status(&fleet, leader, "healthy", &[]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_is_down_while_the_circuit_of_its_only_target_is_open() {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    // Another test could get the port of a server that has stopped.
    let dead = format!("{}:1", fleet.spare_address(8));
    let settings = r#"
check = "none"
outlier.consecutive_failures = 0
breaker = { error_percent = 50, min_requests = 5, open_for = "60s" }"#;
    fleet.apply(&spec::app("web", r#""http:8080""#, &[dead], settings)).await.assert_exit(0);
    for _ in 0..5 {
        assert!(get(fleet.node(0).port(8080), "/").await.unwrap().0.is_server_error());
    }
    let status = wait_for_status(&fleet, 0, "critical", &["target_down"]).await;
    assert!(status["problems"][0]["message"].to_string().contains("its circuit breaker is open"), "{status}");
}
