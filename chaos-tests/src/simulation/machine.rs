//! A simulated machine: its disk, its wall clock, and its node process if one is running.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use flotilla_api::v1::{RecallReply, RecallRequest};
use flotilla_node::simulated::{Member, Poller, Store, Verdict};
use flotilla_raft_store::{
    ClusterId, Identity, NodeId, Timestamp,
    types::{Raft, Timings, recommended_config},
};
use futures_util::{FutureExt as _, future::BoxFuture};
use openraft::{BasicNode, SnapshotPolicy};
use tokio::time::Instant;

use super::{
    disk::{Disk, DurableState},
    history::{History, RarePath},
    network::{Host, Network, Transport},
    random::Random,
};

/// The simulated wall-clock time at the start of a simulation run, in Unix milliseconds.
const EPOCH_MS: u64 = 1_800_000_000_000;
pub(super) const FIRST_NODE: NodeId = NodeId(1);

/// The state that all machines of a simulated cluster share: the random number generator, the history, the network and
/// the start time.
#[derive(Clone)]
pub(super) struct Environment {
    pub(super) random: Random,
    pub(super) history: History,
    pub(super) network: Network,
    pub(super) started_at: Instant,
    /// How many log entries lie between two snapshots. With few, a node that is briefly away needs a snapshot.
    snapshot_entries: u64,
}

pub(super) struct Machine {
    /// The node name. A node that has lost its disk rejoins under a new name.
    pub(super) name: String,
    pub(super) zone: String,
    pub(super) host: Host,
    pub(super) cluster: ClusterId,
    pub(super) node: NodeId,
    pub(super) disk: Disk,
    /// A backup of the simulated machine's disk, which a test scenario can restore.
    pub(super) backup: Option<DurableState>,
    /// How far the simulated machine's wall clock is ahead of the true time, in milliseconds.
    pub(super) clock_offset_ms: Arc<AtomicI64>,
    pub(super) process: Option<Process>,
}

/// Whether a simulated node compares its Raft store with those of its peers at startup, as a real node does.
pub(super) enum StartMode {
    Unchecked,
    /// At startup, the simulated node checks its Raft store for consistency with those of its peers and of the nodes at
    /// these seed addresses.
    Checked(Vec<String>),
}

pub(super) struct Process {
    pub(super) member: Arc<Member>,
    pub(super) transport: Transport,
    raft: Raft,
}

impl Environment {
    pub(super) fn new(seed: u64, history: History) -> Self {
        let random = Random::new(seed);
        let snapshot_entries = random.pick(&[12, 60]);
        Self {
            network: Network::new(random.clone(), history.clone()),
            random,
            history,
            started_at: Instant::now(),
            snapshot_entries,
        }
    }

    pub(super) fn without_snapshots(seed: u64, history: History) -> Self {
        Self { snapshot_entries: u64::from(u32::MAX), ..Self::new(seed, history) }
    }

    /// Returns the simulation's true wall-clock time, without the clock offset of any simulated machine.
    pub(super) fn now(&self) -> Timestamp {
        Timestamp(EPOCH_MS + u64::try_from(self.started_at.elapsed().as_millis()).unwrap())
    }

    /// Runs one step of every simulated cluster member. Each member sends its status report to the node that it
    /// considers the leader, and persists the highest Raft log index that each peer is known to have stored.
    pub(super) fn exchange_reports(&self, machines: &[Machine]) {
        let Self { random, network, .. } = self;
        for machine in machines {
            let Some(member) = machine.member() else { continue };
            machine.disk.update(|stored| stored.progress = member.progress());
            let Some((leader, report)) = member.reconcile(random.below(3), random.below(400)) else {
                continue;
            };
            let is_leader = |other: &&Machine| other.node == leader && other.cluster == machine.cluster;
            let Some(other) = machines.iter().find(is_leader) else { continue };
            if other.host != machine.host && network.is_deaf(other.host) {
                continue;
            }
            if other.host != machine.host && network.connects(machine.host, other.host) {
                let from = machine.node;
                let receive = move |member: Arc<Member>, report| async move {
                    drop(member.handle_report(from, report))
                };
                network.duplicate(other.host, &report, receive);
            }
            let delivers = |from, to| from == to || network.delivers(from, to);
            if let Some(leader_member) = other.member().filter(|_| delivers(machine.host, other.host))
                && let Some(high_water_marks) = leader_member.handle_report(machine.node, report)
                && delivers(other.host, machine.host)
            {
                member.handle_report_ack(high_water_marks);
                if other.host != machine.host && network.is_deaf(machine.host) {
                    self.history.reach(RarePath::ReportOfDeafMember);
                }
            }
        }
    }
}

impl Machine {
    pub(super) fn new(env: &Environment, name: String, zone: u64, node: NodeId) -> Self {
        Self {
            name,
            zone: format!("z{zone}"),
            host: Host(node.0),
            cluster: ClusterId("c1".to_owned()),
            node,
            disk: Disk::new(env.random.clone()),
            backup: None,
            clock_offset_ms: Arc::default(),
            process: None,
        }
    }

    pub(super) fn identity(&self) -> Identity {
        Identity {
            cluster: self.cluster.clone(),
            cluster_name: "sim".to_owned(),
            node: self.node,
            node_name: self.name.clone(),
        }
    }

    /// Starts the simulated node, which first compares its Raft store with those of its peers to detect lost or
    /// divergent data. Returns the outcome of that comparison if it prevents the start.
    pub(super) async fn start(&mut self, env: &Environment, start: StartMode) -> Option<Verdict> {
        env.history.log(&format!("{} starts as node {} of {}", self.name, self.node, self.cluster));
        self.disk.update(|stored| stored.resign(self.node));
        let (log, machine, fleet) = self.disk.open(&env.history);
        let store = Store { fleet, log_end: log.end(), progress: self.disk.copy().progress };
        let transport = env.network.transport(self.host, self.identity());
        let config = openraft::Config {
            enable_elect: false,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(env.snapshot_entries),
            max_in_snapshot_log_to_keep: env.snapshot_entries / 6,
            replication_lag_threshold: 2 * env.snapshot_entries,
            ..recommended_config(Timings::PRODUCTION)
        };
        let config = Arc::new(config.validate().unwrap());
        let raft = Raft::new(self.node, config, transport.clone(), log, machine).await.unwrap();
        if self.node == FIRST_NODE && !raft.is_initialized().await.unwrap() {
            let first = BasicNode::new(format!("{}:7400", self.name));
            raft.initialize([(FIRST_NODE, first)].into_iter().collect::<std::collections::BTreeMap<_, _>>())
                .await
                .unwrap();
        }
        let (clock, offset_ms) = (env.clone(), self.clock_offset_ms.clone());
        let wall_clock =
            move || Timestamp(clock.now().0.saturating_add_signed(offset_ms.load(Ordering::Relaxed)));
        let mut member = Member::new(self.identity(), &self.zone, raft.clone(), store, wall_clock);
        let mut poller = poller(&transport, Vec::new());
        if let StartMode::Checked(seeds) = start {
            poller.seeds = seeds;
            if let Some(verdict) = member.check_at_start(&poller).await {
                self.process = Some(Process { member: Arc::new(member), transport, raft });
                self.crash(env).await;
                return Some(verdict);
            }
        }
        let voter = transport.clone();
        member.run(move |node, last| voter.clone().pre_vote(node, last), poller);
        let member = Arc::new(member);
        env.network.attach(&transport, member.clone());
        self.process = Some(Process { member, transport, raft });
        None
    }

    /// Simulates a power failure of the machine, which stops its node.
    pub(super) async fn crash(&mut self, env: &Environment) {
        let Some(Process { member, raft, .. }) = self.process.take() else { return };
        env.history.log(&format!("{} crashes", self.name));
        env.network.detach(self.host);
        self.disk.lose_power();
        drop(member);
        // Raft tasks that are still running can no longer reach the disk or the network.
        drop(tokio::time::timeout(Duration::from_secs(5), raft.shutdown()).await);
    }

    pub(super) fn member(&self) -> Option<&Arc<Member>> {
        self.process.as_ref().map(|process| &process.member)
    }
}

pub(super) fn poller(
    transport: &Transport,
    seeds: Vec<String>,
) -> Poller<impl Fn(String, RecallRequest) -> BoxFuture<'static, Option<RecallReply>> + Send + Sync + use<>> {
    let transport = transport.clone();
    let recall = move |address, request| transport.clone().query_high_water_mark(address, request).boxed();
    Poller { seeds, recall }
}
