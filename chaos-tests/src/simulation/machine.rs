//! One machine: its disk, its wall clock, and the process that may run there.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use flotilla_node::simulated::{Member, Store};
use flotilla_raft_store::{
    ClusterId, Identity, NodeId, Timestamp,
    types::{Raft, Timings, recommended_config},
};
use openraft::{BasicNode, SnapshotPolicy};
use tokio::time::Instant;

use super::{
    disk::{Disk, Kept},
    history::History,
    network::Network,
    random::Random,
};

/// The time of day when a run begins.
const EPOCH_MS: u64 = 1_800_000_000_000;
pub(super) const FIRST: NodeId = NodeId(1);

/// What all machines have in common.
#[derive(Clone)]
pub(super) struct Ground {
    pub(super) random: Random,
    pub(super) history: History,
    pub(super) network: Network,
    pub(super) began: Instant,
}

pub(super) struct Machine {
    /// The name of the node: one that lost its disk comes back under another.
    pub(super) name: String,
    pub(super) zone: String,
    pub(super) node: NodeId,
    pub(super) disk: Disk,
    /// What a restored backup would bring back.
    pub(super) backup: Option<Kept>,
    /// How far its wall clock is ahead, in milliseconds.
    pub(super) ahead: Arc<AtomicI64>,
    pub(super) process: Option<Process>,
}

pub(super) struct Process {
    pub(super) member: Arc<Member>,
    raft: Raft,
}

impl Machine {
    pub(super) fn new(ground: &Ground, name: String, zone: u64, node: NodeId) -> Self {
        Self {
            name,
            zone: format!("z{zone}"),
            node,
            disk: Disk::new(ground.random.clone()),
            backup: None,
            ahead: Arc::default(),
            process: None,
        }
    }

    pub(super) async fn start(&mut self, ground: &Ground) {
        ground.history.tell(&format!("{} starts as node {}", self.name, self.node));
        let reached = self.disk.copy().reached();
        let (log, machine, fleet) = self.disk.open(&ground.history);
        let store = Store { fleet, reached, log_end: log.end() };
        let wire = ground.network.wire(self.node);
        let config = openraft::Config {
            enable_elect: false,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(60),
            max_in_snapshot_log_to_keep: 10,
            replication_lag_threshold: 120,
            ..recommended_config(Timings::PRODUCTION)
        };
        let config = Arc::new(config.validate().unwrap());
        let raft = Raft::new(self.node, config, wire.clone(), log, machine).await.unwrap();
        if self.node == FIRST && !raft.is_initialized().await.unwrap() {
            let first = BasicNode::new(format!("{}:7400", self.name));
            raft.initialize([(FIRST, first)].into_iter().collect::<std::collections::BTreeMap<_, _>>())
                .await
                .unwrap();
        }
        let identity = Identity {
            cluster: ClusterId("c1".to_owned()),
            cluster_name: "sim".to_owned(),
            node: self.node,
            node_name: self.name.clone(),
        };
        let (began, ahead) = (ground.began, self.ahead.clone());
        let wall = move || {
            let passed = u64::try_from(began.elapsed().as_millis()).unwrap();
            Timestamp((EPOCH_MS + passed).saturating_add_signed(ahead.load(Ordering::Relaxed)))
        };
        let voter = wire.clone();
        let ask = move |node, last| voter.clone().canvass(node, last);
        let member = Arc::new(Member::start(identity, &self.zone, raft.clone(), store, wall, ask));
        ground.network.attach(&wire, member.clone());
        self.process = Some(Process { member, raft });
    }

    /// The power goes.
    pub(super) async fn crash(&mut self, ground: &Ground) {
        let Some(Process { member, raft }) = self.process.take() else { return };
        ground.history.tell(&format!("{} dies", self.name));
        ground.network.detach(self.node);
        self.disk.cut();
        drop(member);
        // What is left of it reaches neither the disk nor the network.
        drop(tokio::time::timeout(Duration::from_secs(5), raft.shutdown()).await);
    }

    pub(super) fn member(&self) -> Option<&Arc<Member>> {
        self.process.as_ref().map(|process| &process.member)
    }
}
