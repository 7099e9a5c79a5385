//! Tests that a config generation that crashes or stalls the node activating it takes down only one node, and only
//! once.

use std::time::Duration;

use flotilla_chaos_tests::{
    client::whoami,
    load::Load,
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};

use tokio::time::Instant;

use crate::{PROGRAM, machines::wait_for_members};

/// How soon the test's simulated process supervisor restarts a node that has crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Supervisor {
    Prompt,
    /// The simulated process supervisor restarts the crashed node slowly: the delay is several times as long as the
    /// period for which a rollout monitors a new config generation.
    Slow,
    /// The simulated process supervisor restarts the crashed node only after the rollout that caused the crash has been
    /// rolled back.
    Absent,
}

/// Applies an app spec with an injected fault that crashes a node, and checks that no other node is affected.
/// `supervisor` determines when the crashed node is restarted.
async fn check_only_one_node_crashes(fault: &str, bake_seconds: u64, supervisor: Supervisor) {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let (good, bad) = (origin::Echo::start("good"), origin::Echo::start("bad"));
    fleet.apply(&spec::app("web", "9000", &[good.address()], "")).await.assert_exit(0);
    let poison = spec::app("web", "9000", &[bad.address()], &format!("labels = {{ fault = \"{fault}\" }}"))
        .replace("min_healthy = \"100ms\"", &format!("min_healthy = \"{bake_seconds}s\""))
        .replace("progress_deadline = \"20s\"", "progress_deadline = \"60s\"");
    let file = fleet.file("poison.toml", &poison);
    fleet.cli(["app", "apply", "-f", &file, "--wait=committed"]).await.assert_exit(0);

    let victim = eventually("one node crashes", SOON, async || {
        (0..3).find(|&node| fleet.node_mut(node).has_exited()).ok_or("all nodes are running")
    })
    .await;
    let others: Vec<_> = (0..3).filter(|&node| node != victim).collect();
    let load = Load::tcp(others.iter().map(|&node| fleet.node(node).port(9000))).per_second(100).start();
    let name = fleet.node(victim).name().to_owned();
    let wait_for_rollback = async |fleet: &TestFleet| {
        eventually("the rollout is rolled back", SOON * 2, async || {
            let output = fleet.cli(["rollout", "status", "web", "-o", "json"]).await;
            if output.stdout.contains("\"rolled back\"") { Ok(output) } else { Err(output) }
        })
        .await
    };
    match supervisor {
        Supervisor::Prompt => {}
        Supervisor::Slow => assert_rollout_waits(&fleet, &name, Duration::from_secs(3 * bake_seconds)).await,
        Supervisor::Absent => drop(wait_for_rollback(&fleet).await),
    }
    fleet.node_mut(victim).start().await;
    let address = fleet.node(victim).port(9000);
    eventually("the node serves the last good generation", SOON, async || match whoami(address).await {
        Ok(name) if name == "good" => Ok(()),
        Ok(name) => Err(name),
        Err(err) => Err(err.to_string()),
    })
    .await;
    let reason = match supervisor {
        Supervisor::Prompt | Supervisor::Slow => "crash: the node went down once",
        Supervisor::Absent => "went down in its bake, and did not return within 15 s",
    };
    let output = wait_for_rollback(&fleet).await;
    assert!(output.stdout.contains(&format!("node {name}: {reason}")), "{output}");
    load.stop().await.assert_clean();
    for node in 0..3 {
        assert!(!fleet.node_mut(node).has_exited(), "node {node} died, too");
        assert_eq!(whoami(fleet.node(node).port(9000)).await.unwrap(), "good");
    }
    // A good generation still rolls out normally. `apply` waits only for the nodes that the leader knows to be up.
    wait_for_members(&fleet, 3).await;
    let next = origin::Echo::start("next");
    fleet.apply(&spec::app("web", "9000", &[next.address()], "")).await.assert_exit(0);
    assert_eq!(whoami(address).await.unwrap(), "next");
}

/// Checks that, for the duration `time`, no other node activates the config generation that crashed the node `victim`,
/// and that the rollout status explains why.
async fn assert_rollout_waits(fleet: &TestFleet, victim: &str, time: Duration) {
    let until = Instant::now() + time;
    while Instant::now() < until {
        // The command may fail during an election.
        let status = fleet.cli(["rollout", "status", "web", "-o", "json"]).await;
        if status.code == Some(0) {
            let rollout = status.json();
            let steps = rollout["items"][0]["steps"].as_array().unwrap_or_else(|| panic!("{status}"));
            let has_activated = |step: &&serde_json::Value| {
                ["shifting", "monitoring", "done"].contains(&step["step"].as_str().unwrap())
            };
            // The victim may have been the leader, so a follower may not know yet that it activated the generation.
            let others = steps.iter().filter(has_activated).any(|step| step["node"] != victim);
            assert!(!others, "{status}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let reason = format!("node {victim}: went down while shifting to version");
    eventually("the wait is explained", SOON, async || {
        let status = fleet.cli(["rollout", "status", "web", "-o", "json"]).await;
        if status.stdout.contains(&reason) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_crashing_generation_takes_down_only_one_node_once() {
    check_only_one_node_crashes("abort", 5, Supervisor::Prompt).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_rollout_waits_for_a_crashed_node_that_is_restarted_late() {
    check_only_one_node_crashes("abort", 1, Supervisor::Slow).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_crashed_node_that_stays_down_fails_the_rollout() {
    check_only_one_node_crashes("abort", 1, Supervisor::Absent).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_stalling_generation_takes_down_only_one_node_once() {
    check_only_one_node_crashes("stall", 20, Supervisor::Prompt).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_generation_whose_compilation_panics_or_times_out_is_rejected_with_the_reason() {
    flotilla_panics::allow("asked to");
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let good = origin::Echo::start("good");
    fleet.apply(&spec::app("web", "9000", &[good.address()], "")).await.assert_exit(0);
    for (fault, reason) in
        [("panic", "compilation panicked: asked to"), ("slow", "compilation timed out after 5s")]
    {
        let labels = format!("labels = {{ fault = \"{fault}\" }}");
        let refused = fleet.apply(&spec::app("web", "9000", &[good.address()], &labels)).await.assert_exit(1);
        assert!(refused.stderr.contains(reason), "{refused}");
        assert_eq!(whoami(fleet.node(0).port(9000)).await.unwrap(), "good");
    }
    assert!(!fleet.node_mut(0).has_exited());
}
