//! The leader of three machines meets one fault after the other, with the timings of production. Writes and requests are
//! counted; times are printed and not judged.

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
    machines::{HERE, add, address, machines, members},
};

/// Writes that must be acknowledged before, during and after each fault.
const WRITES: usize = 10;
/// Requests below which a run says nothing.
const REQUESTS_MIN: u64 = 300;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Stopped,
    Killed,
    /// The process stands still, and its kernel goes on acknowledging.
    Frozen,
    /// No packet passes between the leader and the other nodes. Clients reach all of them.
    CutOff,
    /// The leader hears the others, and they do not hear it.
    Mute,
    /// A fifth of the packets between the leader and the others is lost, both ways.
    Lossy,
}

impl Fault {
    /// The percentage of packets that is dropped on their way in and out; `None`: the network is well.
    fn drops(self) -> Option<[u8; 2]> {
        match self {
            Self::Stopped | Self::Killed | Self::Frozen => None,
            Self::CutOff => Some([100, 100]),
            Self::Mute => Some([0, 100]),
            Self::Lossy => Some([20, 20]),
        }
    }

    async fn begin(self, fleet: &mut TestFleet, node: usize) {
        match self {
            Self::Stopped => assert!(fleet.node_mut(node).stop().await.success()),
            Self::Killed => fleet.node_mut(node).kill(),
            Self::Frozen => fleet.node(node).pause(),
            Self::CutOff | Self::Mute | Self::Lossy => {}
        }
        let ways =
            [("input", "saddr"), ("output", "daddr")].into_iter().zip(self.drops().unwrap_or_default());
        for ((hook, end), percent) in ways.filter(|(_, percent)| *percent > 0) {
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

    async fn end(self, fleet: &mut TestFleet, node: usize) {
        match self {
            Self::Stopped | Self::Killed => fleet.node_mut(node).start().await,
            Self::Frozen => fleet.node(node).resume(),
            Self::CutOff | Self::Mute | Self::Lossy => nft(node, "delete table ip fault"),
        }
    }
}

pub(crate) fn nft(node: usize, rules: &str) {
    let machine = format!("m{}", node + 1);
    assert!(Command::new("ip").args(["netns", "exec", &machine, "nft", rules]).status().unwrap().success());
}

/// The writes around one fault. Each adds an app with a name of its own.
#[derive(Default)]
struct Writes {
    acknowledged: RefCell<Vec<(String, Instant)>>,
    /// Writes whose command has failed, so that they may or may not have happened.
    unknown: Cell<usize>,
    is_over: Cell<bool>,
}

impl Writes {
    async fn make(&self, cli: Cli, prefix: String) {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("app.toml");
        let mut pace = tokio::time::interval(Duration::from_millis(200));
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for number in (0..).take_while(|_| !self.is_over.get()) {
            let name = format!("{prefix}-{number}");
            std::fs::write(&file, spec::app(&name, "0", &["127.0.0.1:9"], "check = \"none\"")).unwrap();
            match cli.run(["app", "apply", "--no-wait", "-f", file.to_str().unwrap()]).await.code {
                Some(0) => self.acknowledged.borrow_mut().push((name, Instant::now())),
                _ => self.unknown.update(|unknown| unknown + 1),
            }
            pace.tick().await;
        }
    }

    async fn go_on(&self) {
        let count = || self.acknowledged.borrow().len();
        let wanted = count() + WRITES;
        eventually("writes are acknowledged", 2 * SOON, async || {
            (count() >= wanted).then_some(()).ok_or(count())
        })
        .await;
    }
}

#[tokio::test]
async fn whatever_befalls_the_leader_no_acknowledged_write_is_lost_and_no_request_fails() {
    if peers::program("nft").is_none() || !machines() {
        return;
    }
    let mut fleet = TestFleet::empty(PROGRAM);
    for machine in 1..=3 {
        let join = (1..=3).map(|machine| (address(machine), 7400).into()).collect();
        add(&mut fleet, machine, NodeSettings { join, heartbeat_ms: 500, ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    members(&fleet, 3).await;
    let web = origin::Http::start_at("web", (HERE, 0).into()).unwrap();
    fleet.apply(&spec::app("web", "\"http:8080\"", &[web.address()], "")).await.exits(0);
    for fault in [Fault::Stopped, Fault::Killed, Fault::Frozen, Fault::CutOff, Fault::Mute, Fault::Lossy] {
        survive(&mut fleet, fault).await;
    }
}

async fn survive(fleet: &mut TestFleet, fault: Fault) {
    let leader = healthy(fleet).await;
    let serving = (0..3).filter(|node| *node != leader || fault.drops().is_some());
    let load =
        Load::http(serving.map(|node| fleet.node(node).port(8080)), "/").per_second(200).clients(16).start();
    let writes = Writes::default();
    let writer = |node| {
        writes.make(fleet.cli_of(PROGRAM.as_ref(), &[node]), format!("{fault:?}-{node}").to_lowercase())
    };
    let writers = join_all([0, 1, 2].map(writer));
    let story = async {
        writes.go_on().await;
        fault.begin(fleet, leader).await;
        writes.go_on().await;
        fault.end(fleet, leader).await;
        healthy(fleet).await;
        writes.go_on().await;
        eventually("there was enough traffic", SOON, async || {
            (load.finished() >= REQUESTS_MIN).then_some(()).ok_or(load.finished())
        })
        .await;
        writes.is_over.set(true);
    };
    tokio::join!(writers, story);
    let (requests, acknowledged) = (load.stop().await, writes.acknowledged.take());
    let listed = fleet.cli(["app", "list", "-o", "json"]).await.exits(0).stdout;
    let lost: Vec<_> =
        acknowledged.iter().filter(|(name, _)| !listed.contains(&format!("\"{name}\""))).collect();
    let longest = acknowledged.windows(2).map(|pair| pair[1].1 - pair[0].1).max().unwrap();
    eprintln!(
        "{fault:?}: {} writes acknowledged, {} lost, {} unknown, none for {longest:.1?}; {} requests, {} failed",
        acknowledged.len(),
        lost.len(),
        writes.unknown.get(),
        requests.total(),
        requests.failed()
    );
    assert!(lost.is_empty(), "{lost:?}");
    requests.assert_clean();
}

/// Waits until all nodes say that three voters follow one leader, and returns its index.
async fn healthy(fleet: &TestFleet) -> usize {
    eventually("the fleet is healthy", 2 * SOON, async || {
        let mut leaders = Vec::new();
        for node in 0..3 {
            let said = fleet.cli_at(node, ["cluster", "status", "-o", "json"]).await;
            if said.code != Some(0) || said.json()["votersLive"] != 3 {
                return Err(said.to_string());
            }
            leaders.push(said.json()["leader"].take());
        }
        let leads = |node: &usize| leaders.iter().all(|leader| leader == fleet.node(*node).name());
        (0..3).find(leads).ok_or(format!("{leaders:?}"))
    })
    .await
}
