//! Injects one fault after another into the leader of three nodes, with production timeouts. Lost writes and failed
//! requests fail the test; durations are only printed.

use std::{
    cell::{Cell, RefCell},
    process::Command,
    time::Duration,
};

use flotilla_chaos_tests::{
    load::Load,
    origin, peers,
    poll::eventually,
    process::{Cli, NodeSettings, SOON, TestFleet},
    spec,
};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    PROGRAM,
    machines::{TEST_HOST, add_node, address, setup_machines, wait_for_members},
};

/// The number of writes that the cluster must acknowledge before, during and after each injected fault.
const WRITES: usize = 10;
/// The minimum number of client requests that a fault injection test must send for its result to be meaningful.
const REQUESTS_MIN: u64 = 300;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Stopped,
    Killed,
    /// A fault in which the leader's process is paused, while its kernel still acknowledges TCP segments.
    Frozen,
    /// A network partition that drops all packets between the leader and the other nodes. Clients can still reach every
    /// node.
    Partitioned,
    /// An asymmetric partition: the leader receives packets from its peers, but its own packets to them are dropped.
    OutboundDropped,
    /// A test fault that drops 20% of the packets between the Raft leader and its peers, in both directions.
    Lossy,
}

impl Fault {
    /// Returns the percentages of inbound and outbound packets that this fault drops, or `None` if it does not affect
    /// the network.
    fn drop_percentages(self) -> Option<[u8; 2]> {
        match self {
            Self::Stopped | Self::Killed | Self::Frozen => None,
            Self::Partitioned => Some([100, 100]),
            Self::OutboundDropped => Some([0, 100]),
            Self::Lossy => Some([20, 20]),
        }
    }

    async fn inject(self, fleet: &mut TestFleet, node: usize) {
        match self {
            Self::Stopped => assert!(fleet.node_mut(node).stop().await.success()),
            Self::Killed => fleet.node_mut(node).kill(),
            Self::Frozen => fleet.node(node).pause(),
            Self::Partitioned | Self::OutboundDropped | Self::Lossy => {}
        }
        let directions = [("input", "saddr"), ("output", "daddr")]
            .into_iter()
            .zip(self.drop_percentages().unwrap_or_default());
        for ((hook, end), percent) in directions.filter(|(_, percent)| *percent > 0) {
            let rule = format!(
                "ip {end} {}-{} numgen random mod 100 <= {} drop",
                address(1),
                address(3),
                percent - 1
            );
            nft(
                node,
                &format!(
                    "table ip fault {{ chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}; }}"
                ),
            );
        }
    }

    async fn heal(self, fleet: &mut TestFleet, node: usize) {
        match self {
            Self::Stopped | Self::Killed => fleet.node_mut(node).start().await,
            Self::Frozen => fleet.node(node).resume(),
            Self::Partitioned | Self::OutboundDropped | Self::Lossy => nft(node, "delete table ip fault"),
        }
    }
}

pub(crate) fn nft(node: usize, rules: &str) {
    let machine = format!("m{}", node + 1);
    assert!(Command::new("ip").args(["netns", "exec", &machine, "nft", rules]).status().unwrap().success());
}

/// The record of a test's writes to the cluster before, during and after one injected fault. Each write adds an app
/// with a unique name.
#[derive(Default)]
struct Writes {
    acknowledged: RefCell<Vec<(String, Instant)>>,
    /// The number of writes whose command failed, so that they may or may not have been committed.
    unknown: Cell<usize>,
    is_stopped: Cell<bool>,
}

impl Writes {
    async fn run(&self, cli: Cli, prefix: String) {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("app.toml");
        let mut interval = tokio::time::interval(Duration::from_millis(200));
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for number in (0..).take_while(|_| !self.is_stopped.get()) {
            let name = format!("{prefix}-{number}");
            std::fs::write(&file, spec::app(&name, "0", &["127.0.0.1:9"], "check = \"none\"")).unwrap();
            match cli.run(["app", "apply", "--no-wait", "-f", file.to_str().unwrap()]).await.code {
                Some(0) => self.acknowledged.borrow_mut().push((name, Instant::now())),
                _ => self.unknown.update(|unknown| unknown + 1),
            }
            interval.tick().await;
        }
    }

    async fn wait_for_progress(&self) {
        let count = || self.acknowledged.borrow().len();
        let wanted = count() + WRITES;
        eventually("writes are acknowledged", 2 * SOON, async || {
            (count() >= wanted).then_some(()).ok_or(count())
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn no_leader_fault_loses_an_acknowledged_write_or_fails_a_request() {
    if peers::program("nft").is_none() || !setup_machines() {
        return;
    }
    let mut fleet = TestFleet::empty(PROGRAM);
    for machine in 1..=3 {
        let join = (1..=3).map(|machine| (address(machine), 7400).into()).collect();
        add_node(&mut fleet, machine, NodeSettings { join, heartbeat_ms: 500, ..NodeSettings::default() })
            .await;
    }
    fleet.init(0).await;
    wait_for_members(&fleet, 3).await;
    let web = origin::Http::start_at("web", (TEST_HOST, 0).into()).unwrap();
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.assert_exit(0);
    for fault in [
        Fault::Stopped,
        Fault::Killed,
        Fault::Frozen,
        Fault::Partitioned,
        Fault::OutboundDropped,
        Fault::Lossy,
    ] {
        run_with_fault(&mut fleet, fault).await;
    }
}

async fn run_with_fault(fleet: &mut TestFleet, fault: Fault) {
    let leader = wait_until_healthy(fleet).await;
    let serving = (0..3).filter(|node| *node != leader || fault.drop_percentages().is_some());
    let load =
        Load::http(serving.map(|node| fleet.node(node).port(8080)), "/").per_second(200).clients(16).start();
    let writes = Writes::default();
    let writer = |node| {
        writes.run(
            fleet.cli_with_program(PROGRAM.as_ref(), &[node]),
            format!("{fault:?}-{node}").to_lowercase(),
        )
    };
    let writers = join_all([0, 1, 2].map(writer));
    let scenario = async {
        writes.wait_for_progress().await;
        fault.inject(fleet, leader).await;
        writes.wait_for_progress().await;
        fault.heal(fleet, leader).await;
        wait_until_healthy(fleet).await;
        writes.wait_for_progress().await;
        eventually("enough requests have finished", SOON, async || {
            (load.finished() >= REQUESTS_MIN).then_some(()).ok_or(load.finished())
        })
        .await;
        writes.is_stopped.set(true);
    };
    tokio::join!(writers, scenario);
    let (requests, acknowledged) = (load.stop().await, writes.acknowledged.take());
    let listed = fleet.cli(["app", "list", "-o", "json"]).await.assert_exit(0).stdout;
    let lost: Vec<_> =
        acknowledged.iter().filter(|(name, _)| !listed.contains(&format!("\"{name}\""))).collect();
    let longest = acknowledged.windows(2).map(|pair| pair[1].1 - pair[0].1).max().unwrap();
    eprintln!(
        "{fault:?}: {} writes acknowledged, {} lost, {} unknown, longest gap {longest:.1?}; {} requests, {} failed",
        acknowledged.len(),
        lost.len(),
        writes.unknown.get(),
        requests.total(),
        requests.failed()
    );
    assert!(lost.is_empty(), "{lost:?}");
    requests.assert_clean();
}

/// Waits until all nodes report three live voters and the same leader, and returns the leader's index.
async fn wait_until_healthy(fleet: &TestFleet) -> usize {
    eventually("the fleet is healthy", 2 * SOON, async || {
        let mut leaders = Vec::new();
        for node in 0..3 {
            let output = fleet.cli_at(node, ["cluster", "status", "-o", "json"]).await;
            if output.code != Some(0) || output.json()["votersLive"] != 3 {
                return Err(output.to_string());
            }
            leaders.push(output.json()["leader"].take());
        }
        let is_leader = |node: &usize| leaders.iter().all(|leader| leader == fleet.node(*node).name());
        (0..3).find(is_leader).ok_or(format!("{leaders:?}"))
    })
    .await
}
