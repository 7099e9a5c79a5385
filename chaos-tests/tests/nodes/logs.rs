//! Tests `flotilla logs`, which merges the access logs of all nodes in time order.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use flotilla_chaos_tests::{
    client::get,
    network,
    origin::Http,
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use serde_json::Value;
use tokio::time::timeout;

use crate::PROGRAM;

/// Runs `flotilla logs` with these arguments against one node, and returns the records.
async fn fetch_logs(fleet: &TestFleet, node: usize, arguments: &[&str]) -> Vec<Value> {
    let command = ["logs", "-o", "json"].into_iter().chain(arguments.iter().copied());
    let output = fleet.cli_at(node, command).await.assert_exit(0);
    output.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn is_accepted(record: &Value) -> bool {
    record["event"].as_str().is_some_and(|event| event.starts_with("version 1 accepted"))
}

fn paths(records: &[Value]) -> Vec<&str> {
    records.iter().filter_map(|record| record["path"].as_str()).collect()
}

#[tokio::test]
async fn every_node_lists_the_requests_of_all_nodes_in_order_with_the_apps_events() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = Http::start("origin");
    let file = "log = { output = \"file:web.log\" }";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], file)).await.assert_exit(0);
    for (node, path) in [(2, "/a"), (0, "/b/1"), (1, "/c")] {
        assert_eq!(get(fleet.node(node).port(8080), path).await.unwrap().0, 200);
    }
    for node in 0..3 {
        eventually("the node lists all requests", SOON, async || {
            let records = fetch_logs(&fleet, node, &["web"]).await;
            let times: Vec<_> = records.iter().map(|record| record["time"].as_str().unwrap()).collect();
            assert!(times.is_sorted(), "{records:#?}");
            let has_events = records.iter().any(is_accepted);
            if paths(&records) == ["/a", "/b/1", "/c"] && has_events {
                Ok(())
            } else {
                Err(format!("{records:#?}"))
            }
        })
        .await;
    }
    assert_eq!(paths(&fetch_logs(&fleet, 0, &["web", "--path", "/b"]).await), ["/b/1"]);
    assert_eq!(
        paths(&fetch_logs(&fleet, 0, &["--node", fleet.node(1).name(), "--status", "2xx"]).await),
        ["/c"]
    );
    assert_eq!(paths(&fetch_logs(&fleet, 0, &["web", "--status", "5xx"]).await), [""; 0]);
    let file = fleet.node(1).data_dir().join("logs/web.log");
    eventually("the line is in the node's file", SOON, async || {
        let text = fs::read_to_string(&file).unwrap_or_default();
        if text.lines().count() == 1 && text.contains("\"path\":\"/c\"") { Ok(()) } else { Err(text) }
    })
    .await;
    fleet.cli(["logs", "wbe"]).await.assert_exit(6).assert_contains("did you mean `web`?");
}

/// Mounts a private `/run`, so that a second journald can run beside the host's.
const PRIVATE_RUN_SCRIPT: &str = "
    ip link set lo up
    mount -t tmpfs none /run
    mkdir -p /run/systemd/journal /run/log/journal";

#[tokio::test]
#[ignore = "long scenario"]
async fn each_request_is_logged_to_the_journal_once_journald_is_running() {
    if !network::enter_namespace(PRIVATE_RUN_SCRIPT) {
        return;
    }
    let Some(journalctl) = peers::program("journalctl") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let origin = Http::start("origin");
    let journal = "log = { output = \"journal\" }";
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], journal)).await.assert_exit(0);
    let node = fleet.node(0);
    assert_eq!(get(node.port(8080), "/before").await.unwrap().0, 200);
    eventually("the lack of journald is reported", SOON, async || {
        let status = fleet.cli(["status", "-o", "json"]).await.stdout;
        if status.contains("failed to write the access log") { Ok(()) } else { Err(status) }
    })
    .await;
    let mut journald = Command::new("/lib/systemd/systemd-journald")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lines = || {
        let selected = ["-t", "flotilla", "FLOTILLA_APP=web", "-o", "cat", "--no-pager"];
        let output = Command::new(&journalctl).args(selected).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect::<Vec<Value>>()
    };
    eventually("lines go to the journal again", SOON, async || {
        assert_eq!(get(node.port(8080), "/again").await.unwrap().0, 200);
        if lines().is_empty() { Err("none") } else { Ok(()) }
    })
    .await;
    for path in ["/a?b=1", "/c"] {
        assert_eq!(get(node.port(8080), path).await.unwrap().0, 200);
    }
    eventually("each request has its line", SOON, async || {
        let lines = lines();
        let has = |path: &str| lines.iter().any(|line| line["path"] == path && line["status"] == 200);
        if has("/a?b=1") && has("/c") && has("/before") { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await;
    // If the test fails before this point, journald is killed with the namespaces.
    journald.kill().unwrap();
    journald.wait().unwrap();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_app_without_an_access_log_is_recorded_while_its_logs_are_followed() {
    let mut fleet = TestFleet::start(PROGRAM, 2).await;
    let origin = Http::start("origin");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    let cli = fleet.cli_with_program(Path::new(PROGRAM), &[0]);
    let (_process, mut lines) = cli.spawn(&["logs", "web", "-f", "-o", "json"]);
    // The initial events arrive only after all nodes have started recording.
    let mut records = Vec::new();
    for wanted in ["", "/0", "/1"] {
        if let Some(node) = wanted.strip_prefix('/') {
            let node = fleet.node(node.parse().unwrap());
            assert_eq!(get(node.port(8080), wanted).await.unwrap().0, 200);
        }
        loop {
            let line = timeout(SOON, lines.next_line())
                .await
                .unwrap_or_else(|_| panic!("no {wanted}: {records:#?}"));
            let record: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
            let is_match = record["path"] == wanted || wanted.is_empty() && is_accepted(&record);
            records.push(record);
            if is_match {
                break;
            }
        }
    }
    fleet.node_mut(1).kill();
    fleet.node_mut(1).start().await;
    let is_listed = std::cell::Cell::new(false);
    let read = async {
        while !lines.next_line().await.unwrap().unwrap().contains("/again") {}
        is_listed.set(true);
    };
    let request = eventually("the restarted node is followed again", SOON, async || {
        let response = get(fleet.node(1).port(8080), "/again").await;
        if is_listed.get() { Ok(()) } else { Err(format!("{response:?}")) }
    });
    tokio::join!(read, request);
}
