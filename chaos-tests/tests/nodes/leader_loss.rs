//! Tests that kill the leader in each phase of a rollout. Every rollout must finish, one batch of nodes at a time,
//! without client errors on the other nodes. If the leader's node dies while it activates the new config generation and
//! stays down, the update of that node counts as failed, and the rollout must be rolled back.

use std::{net::SocketAddr, time::Duration};

use flotilla_api::v1::{DescribeAppRequest, ListRolloutsRequest, Rollout};
use flotilla_chaos_tests::{
    client::whoami,
    load::Load,
    origin::Echo,
    poll::eventually,
    process::{NodeSettings, SOON, SkewedClock, TestFleet},
    spec,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::Instant,
};

use crate::PROGRAM;

/// How long the test waits for a rollout to finish: the app's own rollout timeout (`progress_deadline`), plus two
/// leader elections and a margin for a slow machine.
const DEADLINE: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Proposed,
    Preparing,
    Ready,
    MidShift,
    Monitoring,
    Draining,
}

const PHASES: [Phase; 6] =
    [Phase::Proposed, Phase::Preparing, Phase::Ready, Phase::MidShift, Phase::Monitoring, Phase::Draining];

impl Phase {
    fn is_current(self, rollout: &Rollout) -> bool {
        let any = |step: &str| rollout.steps.iter().any(|known| known.step == step);
        match self {
            Self::Proposed => true,
            Self::Preparing => any("preparing"),
            Self::Ready => any("ready"),
            // Some nodes have shifted, others have not.
            Self::MidShift => any("shifting") || (any("ready") && (any("monitoring") || any("done"))),
            Self::Monitoring => any("monitoring"),
            Self::Draining => rollout.finished,
        }
    }
}

#[derive(Debug, Default)]
struct Totals {
    completed: u32,
    rolled_back: u32,
    operations: u64,
}

/// Runs one rollout and kills the leader when the rollout reaches the given phase. `round` is a counter that makes the
/// app's spec differ from that of the previous rollout.
async fn kill_leader_in_phase(fleet: &mut TestFleet, phase: Phase, round: usize, totals: &mut Totals) {
    let (old, new) = (Echo::start("old"), Echo::start(&format!("new-{round}")));
    fleet.wait_until_settled().await;
    fleet.apply(&app(&old, "100ms", round)).await.assert_exit(0);
    let leader = fleet.leader().await;
    let others: Vec<_> = (0..3).filter(|&node| node != leader).collect();
    let addresses: Vec<SocketAddr> = others.iter().map(|&node| fleet.node(node).port(9000)).collect();
    // A session that the old generation has to drain.
    let mut session = TcpStream::connect(addresses[0]).await.unwrap();
    session.write_all(b"hello").await.unwrap();
    session.read_exact(&mut [0; 5]).await.unwrap();

    let before = newest_rollout(fleet, leader).await.unwrap().to;
    let load = Load::tcp(addresses.iter().copied()).per_second(200).start();
    let file = fleet.file("next.toml", &app(&new, "800ms", round));
    fleet.cli_at(others[0], ["app", "apply", "-f", &file, "--wait=committed"]).await.assert_exit(0);
    // The rollout is proposed as soon as the change is committed, so that phase needs no polling.
    if phase != Phase::Proposed {
        wait_for_phase(fleet, leader, phase).await;
    }
    fleet.node_mut(leader).kill();
    let died = Instant::now();

    let rollout = loop {
        let rollout = newest_rollout(fleet, others[0]).await;
        if let Ok(rollout) = &rollout {
            let is_active = |step: &&str| matches!(*step, "shifting" | "monitoring");
            let waves = rollout.steps.iter().map(|step| step.step.as_str()).filter(is_active).count();
            assert!(waves <= 1, "two waves at once after {phase:?}: {rollout:?}");
            // The leader may die before this node learns that the newest rollout is committed.
            let is_ours = rollout.to > before;
            if is_ours
                && rollout.finished
                && fleet.node(others[0]).status().await.is_ok_and(|status| status.leader != 0)
            {
                break rollout.clone();
            }
        }
        assert!(died.elapsed() < DEADLINE, "the rollout did not finish after {phase:?}: {rollout:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let expected_origin = match rollout.state.as_str() {
        "completed" => {
            totals.completed += 1;
            format!("new-{round}")
        }
        "rolled back" => {
            totals.rolled_back += 1;
            "old".to_owned()
        }
        other => panic!("{other} after {phase:?}: {rollout:?}"),
    };
    for &address in &addresses {
        wait_for_origin(address, &expected_origin).await;
    }
    let report = load.stop().await;
    let (state, reason) = (&rollout.state, &rollout.reason);
    eprintln!("{phase:?}: {state} {} ms after the kill: {reason}; {report}", died.elapsed().as_millis());
    totals.operations += report.total();
    report.assert_clean();

    fleet.node_mut(leader).start().await;
    wait_for_origin(fleet.node(leader).port(9000), &expected_origin).await;
    // The other generation is removed from all nodes, at its drain deadline at the latest.
    let kept = eventually("one generation is left", DEADLINE, async || {
        let mut client = fleet.node(others[0]).client().await.map_err(|err| err.to_string())?;
        let request = DescribeAppRequest { app: "web".to_owned() };
        let app = client.describe_app(request).await.map_err(|err| err.to_string())?.into_inner();
        let mut generations: Vec<_> = app.nodes.iter().map(|node| node.generation).collect();
        generations.dedup();
        if generations.len() == 1 && app.nodes.len() == 3 {
            Ok(generations[0])
        } else {
            Err(format!("{:?}", app.nodes))
        }
    })
    .await;
    let expected = if rollout.state == "completed" { rollout.to } else { rollout.from };
    assert_eq!(kept, expected, "{rollout:?}");
}

/// Polls the leader until the newest rollout has reached the given phase.
async fn wait_for_phase(fleet: &TestFleet, leader: usize, phase: Phase) {
    let started = Instant::now();
    loop {
        let rollout = newest_rollout(fleet, leader).await;
        if let Ok(rollout) = &rollout {
            if phase.is_current(rollout) {
                return;
            }
            assert!(!rollout.finished, "the rollout finished before {phase:?} was observed: {rollout:?}");
        }
        assert!(started.elapsed() < DEADLINE, "timed out waiting for {phase:?}: {rollout:?}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Returns the test app's spec. Its readiness probe prolongs the rollout's prepare phase, so that the test can kill the
/// leader during that phase.
fn app(origin: &Echo, bake: &str, round: usize) -> String {
    let probe = r#"
[[app.probe]]
name = "greets"
type = "tcp"
send = "whoami\n"
rise = 4
interval = "250ms"
"#;
    // The targets differ from round to round, so no two specs are alike.
    spec::app("web", "9000", &[origin.address()], &format!("description = \"{round} {bake}\"\n{probe}"))
        .replace("min_healthy = \"100ms\"", &format!("min_healthy = \"{bake}\""))
}

async fn newest_rollout(fleet: &TestFleet, node: usize) -> Result<Rollout, String> {
    let mut client = fleet.node(node).client().await.map_err(|err| err.to_string())?;
    let request = ListRolloutsRequest { app: "web".to_owned() };
    let rollouts = client.list_rollouts(request).await.map_err(|err| err.to_string())?.into_inner().rollouts;
    rollouts.into_iter().max_by_key(|rollout| rollout.to).ok_or_else(|| "there is no rollout".to_owned())
}

async fn wait_for_origin(address: SocketAddr, name: &str) {
    eventually(&format!("{name} responds at {address}"), SOON, async || match whoami(address).await {
        Ok(response) if response == name => Ok(()),
        Ok(response) => Err(response),
        Err(err) => Err(err.to_string()),
    })
    .await;
}

async fn kill_leader_in_each_phase(times: usize) {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let mut totals = Totals::default();
    for round in 0..times {
        for (number, phase) in PHASES.into_iter().enumerate() {
            kill_leader_in_phase(&mut fleet, phase, round * PHASES.len() + number, &mut totals).await;
        }
    }
    eprintln!("{} leaders lost: {totals:?}", times * PHASES.len());
    assert_eq!((totals.completed + totals.rolled_back) as usize, times * PHASES.len());
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_rollout_ends_whatever_phase_its_leader_dies_in() {
    kill_leader_in_each_phase(1).await;
}

/// Kills the leader ten times in each rollout phase. Run it with `cargo test --workspace --test nodes -- leader_loss::
/// --ignored --nocapture`.
#[tokio::test]
#[ignore = "minutes"]
async fn manual_ten_leaders_lost_at_each_phase() {
    kill_leader_in_each_phase(10).await;
}

/// Tests that the timers of rollouts and node drains are unaffected by leader changes and clock errors. The nodes'
/// clocks are at least an hour apart, and the leader's clock jumps.
#[tokio::test]
#[ignore = "long scenario"]
async fn bake_and_drain_timers_are_unaffected_by_leader_changes_and_clock_jumps() {
    const HOUR: i64 = 3_600;
    let mut fleet = TestFleet::empty(PROGRAM);
    let clocks: Vec<_> = [-2 * HOUR, 0, 3 * HOUR]
        .into_iter()
        .zip(1..)
        .map(|(seconds, number)| SkewedClock::new(fleet.directory(), &format!("clock-{number}"), seconds))
        .collect();
    for clock in &clocks {
        fleet.add(NodeSettings { clock: Some(clock.clone()), ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    for node in [1, 2] {
        fleet.join(node, 0).await;
    }
    fleet.wait_until_settled().await;
    let leader = fleet.leader().await;
    let origins = [Echo::start("old"), Echo::start("new")];
    fleet.apply(&app(&origins[0], "100ms", 0)).await.assert_exit(0);
    let long_bake = app(&origins[1], "10m", 0).replace("_deadline = \"", "_deadline = \"10");
    let file = fleet.file("next.toml", &long_bake);
    fleet.cli(["app", "apply", "-f", &file, "--wait=committed"]).await.assert_exit(0);
    wait_for_phase(&fleet, leader, Phase::Monitoring).await;
    let drained = fleet.node((leader + 1) % 3).name().to_owned();
    let options = ["--deadline", "20m", "--quiet-for", "9m", "--no-wait"];
    fleet.cli(["node", "drain", &drained].into_iter().chain(options)).await.assert_exit(0);
    assert_still_in_progress(&fleet, &drained).await;

    // Force the election of another leader, whose clock differs by hours.
    fleet.node(leader).pause();
    let next = eventually("another node is the leader", SOON, async || {
        let other = fleet.node((leader + 1) % 3).status().await.map_err(|err| err.to_string())?;
        let next = fleet.nodes().iter().position(|node| node.name() == other.leader_name);
        next.filter(|next| *next != leader).ok_or(other.leader_name)
    })
    .await;
    fleet.node(leader).resume();
    assert_still_in_progress(&fleet, &drained).await;

    // The new leader's clock jumps forwards, then backwards.
    for seconds in [24 * HOUR, -24 * HOUR] {
        clocks[next].set(seconds);
        assert_still_in_progress(&fleet, &drained).await;
    }
}

/// Checks that the rollout under test is still in its observation period, and that the node `drained` is still
/// draining. First applies an unrelated app, so that the leader runs another round of rollout planning.
async fn assert_still_in_progress(fleet: &TestFleet, drained: &str) {
    let origin = Echo::start("other");
    let other = spec::app("other", "9001", &[origin.address()], "");
    fleet.apply(&other).await.assert_exit(0);
    let rollout = newest_rollout(fleet, fleet.leader().await).await.unwrap();
    assert_eq!(rollout.state, "progressing", "{rollout:?}");
    assert!(rollout.steps.iter().all(|step| step.step != "done"), "{rollout:?}");
    let status = fleet.node(fleet.leader().await).status().await.unwrap();
    let node = status.nodes.iter().find(|node| node.name == drained).unwrap();
    let drain = node.drain.as_ref().unwrap();
    assert!(matches!(drain.phase.as_str(), "lame duck" | "quiet"), "{drain:?}");
    let (left, lasted) = (drain.deadline_ms - status.now_ms, status.now_ms - drain.started_ms);
    assert!((600_000..=1_200_000).contains(&left) && lasted < 600_000, "{left} ms are left: {drain:?}");
}
