//! Tests the cluster's event log, including across leader changes.

use std::path::Path;

use flotilla_chaos_tests::{
    origin::Echo,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use serde_json::Value;
use tokio::{
    io::{BufReader, Lines},
    process::{Child, ChildStdout},
    time::timeout,
};

use crate::PROGRAM;

/// A running `flotilla events -f` process, which streams cluster events to a test from some of the nodes.
struct EventStream {
    _process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl EventStream {
    fn start(fleet: &TestFleet, nodes: &[usize]) -> Self {
        let cli = fleet.cli_with_program(Path::new(PROGRAM), nodes);
        let (_process, lines) = cli.spawn(&["events", "-f", "-o", "json"]);
        Self { _process, lines }
    }

    /// Returns the next event whose message matches `predicate`.
    async fn wait_for(&mut self, what: &str, predicate: impl Fn(&str) -> bool) -> Value {
        let mut skipped = Vec::new();
        loop {
            let Ok(line) = timeout(SOON * 2, self.lines.next_line()).await else {
                panic!("timed out waiting for the event that {what}: {skipped:#?}");
            };
            let event: Value = serde_json::from_str(&line.unwrap().expect("the stream is open")).unwrap();
            if predicate(event["message"].as_str().unwrap()) {
                return event;
            }
            skipped.push(event["message"].clone());
        }
    }
}

/// Runs a command that lists events against one node, and returns the event messages.
async fn list_events(fleet: &TestFleet, node: usize, command: &[&str]) -> Result<Vec<String>, String> {
    let output = fleet.cli_at(node, command.iter().copied().chain(["-o", "json"])).await;
    if output.code != Some(0) {
        return Err(output.to_string());
    }
    let document = output.json();
    let items = document["items"].as_array().unwrap();
    Ok(items.iter().map(|event| event["message"].as_str().unwrap().to_owned()).collect())
}

/// Waits until a node lists an event whose message starts with `prefix`.
async fn wait_for_event(fleet: &TestFleet, node: usize, prefix: &str) {
    eventually(&format!("the event `{prefix}…` is listed"), SOON, async || {
        let messages = list_events(fleet, node, &["events"]).await?;
        match messages.iter().any(|message| message.starts_with(prefix)) {
            true => Ok(()),
            false => Err(format!("{messages:#?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn every_node_lists_events_and_the_stream_continues_after_the_leader_dies() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (old, new) = (Echo::start("old"), Echo::start("new"));
    fleet.apply(&spec::app("web", "9000", &[old.address()], "")).await.assert_exit(0);
    let leader = fleet.leader().await;
    let others: Vec<usize> = (0..3).filter(|&node| node != leader).collect();
    let mut stream = EventStream::start(&fleet, &[leader, others[0]]);
    let serves = stream.wait_for("the app serves", |message| message.ends_with(" is serving")).await;
    assert_eq!((serves["kind"].as_str(), serves["app"].as_str()), (Some("Event"), Some("web")));

    fleet.node_mut(leader).kill();
    let same = format!("node {} became the leader", fleet.node(leader).name());
    let leads = |message: &str| message.contains(" became the leader (term ") && !message.starts_with(&same);
    stream.wait_for("another node is the leader", leads).await;

    fleet.apply(&spec::app("web", "9000", &[new.address()], "")).await.assert_exit(0);
    let wave = |message: &str| message.contains(" receives 100 % of the traffic on ");
    stream.wait_for("the new generation takes traffic", wave).await;
    stream.wait_for("the app serves", |message| message.ends_with(" is serving")).await;

    let name = fleet.node(leader).name().to_owned();
    wait_for_event(&fleet, others[0], &format!("node {name} is down: ")).await;
    fleet.node_mut(leader).start().await;
    wait_for_event(&fleet, others[0], &format!("node {name} is up again after ")).await;
    for node in 0..3 {
        eventually(&format!("node {node} lists both rollouts"), SOON, async || {
            let messages = list_events(&fleet, node, &["events", "web"]).await?;
            let has = |what: &str| messages.iter().any(|message| message.contains(what));
            let all = ["version 1 accepted", "version 2 accepted", " receives 100 % of the traffic on "]
                .into_iter()
                .all(has);
            // The gate's observation: there was no traffic.
            let all = all && has("no requests received");
            if all && messages.iter().filter(|message| message.ends_with(" is serving")).count() == 2 {
                Ok(())
            } else {
                Err(format!("{messages:#?}"))
            }
        })
        .await;
    }
    fleet.cli(["events", "wbe"]).await.assert_exit(6).assert_contains("did you mean `web`?");
}
