//! Tests leader elections, leadership transfer, and how long the cluster is without a leader.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_api::v1::{SetNodeRequest, fleet_client::FleetClient, set_node_request::Action};
use flotilla_chaos_tests::{
    poll::eventually,
    process::{SOON, TestFleet},
};
use tokio::{task::JoinSet, time::Instant};

use crate::PROGRAM;

/// A test client that continuously writes to the cluster through each node in turn, and records the longest gap between
/// successful writes.
struct Writer {
    stop: Arc<AtomicBool>,
    longest_gap: Arc<Mutex<Duration>>,
    written: Arc<AtomicU64>,
    task: JoinSet<()>,
}

impl Writer {
    fn start(fleet: &TestFleet) -> Self {
        let addresses: Vec<_> = fleet.nodes().iter().map(|node| node.cluster_address()).collect();
        let (stop, longest_gap) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Duration::ZERO)));
        let written = Arc::new(AtomicU64::new(0));
        let (stopped, max_gap, count) = (stop.clone(), longest_gap.clone(), written.clone());
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut last = Instant::now();
            for address in addresses.iter().cycle() {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let action =
                    if count.load(Ordering::Relaxed) % 2 == 0 { Action::Cordon } else { Action::Uncordon };
                if write(*address, action).await {
                    count.fetch_add(1, Ordering::Relaxed);
                    let mut longest_gap = max_gap.lock().unwrap();
                    *longest_gap = last.elapsed().max(*longest_gap);
                    last = Instant::now();
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Self { stop, longest_gap, written, task }
    }

    /// Waits until several more of the test client's writes to the cluster have succeeded.
    async fn wait_for_progress(&self) {
        let before = self.written.load(Ordering::Relaxed);
        eventually("writes succeed", SOON, async || match self.written.load(Ordering::Relaxed) {
            written if written > before + 5 => Ok(()),
            written => Err(written - before),
        })
        .await;
    }

    /// Stops the test client's writes to the cluster, and returns the number of successful writes and the longest gap
    /// between them.
    async fn finish(mut self) -> (u64, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.join_next().await.unwrap().unwrap();
        (self.written.load(Ordering::Relaxed), *self.longest_gap.lock().unwrap())
    }
}

async fn write(address: std::net::SocketAddr, action: Action) -> bool {
    let attempt = async {
        let mut client = FleetClient::new(flotilla_chaos_tests::process::admin_channel(address).await.ok()?);
        let request =
            SetNodeRequest { node: "n1".to_owned(), action: action.into(), ..SetNodeRequest::default() };
        client.set_node(request).await.ok()
    };
    tokio::time::timeout(Duration::from_secs(1), attempt).await.is_ok_and(|response| response.is_some())
}

/// Tests that the leader is not disrupted when followers are in turn stopped, killed, or paused for longer than the
/// election timeout.
#[tokio::test]
#[ignore = "long scenario"]
async fn twenty_follower_restarts_and_pauses_do_not_disrupt_the_leader() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let leader = fleet.leader().await;
    let followers: Vec<usize> = (0..3).filter(|&index| index != leader).collect();
    let before = fleet.node(leader).status().await.unwrap().term;
    for round in 0..20 {
        let node = followers[round % 2];
        match round % 3 {
            0 => assert!(fleet.node_mut(node).stop().await.success()),
            1 => fleet.node_mut(node).kill(),
            _ => {
                fleet.node(node).pause();
                tokio::time::sleep(Duration::from_secs(1)).await;
                fleet.node(node).resume();
            }
        }
        if !fleet.node(node).is_running() {
            fleet.node_mut(node).start().await;
        }
        fleet.wait_until_settled().await;
    }
    let after = fleet.node(leader).status().await.unwrap();
    eprintln!("20 restarts and pauses, {} elections", after.term - before);
    assert_eq!((fleet.leader().await, after.term), (leader, before));
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_stopped_leader_transfers_leadership_and_a_killed_one_is_replaced() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    for how in ["stopped", "killed"] {
        let leader = fleet.leader().await;
        let before = fleet.node(leader).status().await.unwrap().term;
        let writer = Writer::start(&fleet);
        writer.wait_for_progress().await;
        match how {
            "stopped" => assert!(fleet.node_mut(leader).stop().await.success()),
            _ => fleet.node_mut(leader).kill(),
        }
        let next = fleet.leader().await;
        assert_ne!(next, leader);
        writer.wait_for_progress().await;
        let (written, longest) = writer.finish().await;
        let term = fleet.node(next).status().await.unwrap().term;
        eprintln!(
            "leader {how}: {written} changes, the longest wait {longest:?}, {} elections",
            term - before
        );
        assert!(written > 0 && longest < Duration::from_secs(10), "{written} {longest:?}");
        if how == "stopped" {
            assert!(
                fleet.node(leader).log().contains("leadership transferred"),
                "{}",
                fleet.node(leader).log()
            );
        }
        fleet.node_mut(leader).start().await;
        fleet.wait_until_settled().await;
    }
}

/// Tests that a leader that is low on disk space transfers leadership to a healthy node. Such a node still replicates
/// the log, but would reject new writes as the leader.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_leader_low_on_disk_space_transfers_leadership_to_a_healthy_node() {
    let mut fleet = TestFleet::start(PROGRAM, 3).await;
    let leader = fleet.leader().await;
    // This limit has the same effect as a full disk.
    let full = "[limits]\nfree_space_min_bytes = 9000000000000000000";
    for index in (0..3).filter(|&index| index != leader) {
        assert!(fleet.node_mut(index).stop().await.success());
        full.clone_into(&mut fleet.node_mut(index).settings_mut().extra_config);
        fleet.node_mut(index).start().await;
        fleet.wait_until_settled().await;
    }
    // No healthy node is left, so one that is low on disk space has to become leader.
    fleet.node_mut(leader).kill();
    assert_ne!(fleet.leader().await, leader);
    fleet.node_mut(leader).start().await;
    eventually("the node with free space is the leader", SOON, async || {
        let status = fleet.node(leader).status().await.map_err(|err| err.message().to_owned())?;
        (status.leader_name == fleet.node(leader).name()).then_some(()).ok_or(status.leader_name)
    })
    .await;
    for node in 0..3 {
        fleet.cli_at(node, ["node", "cordon", "n1"]).await.assert_exit(0);
    }
}
