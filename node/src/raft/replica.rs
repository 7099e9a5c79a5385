//! A node's Raft member: the store, consensus, and the leader's in-memory state.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, bail};
use flotilla_raft_store::{
    ApplyResult, Change, Command, Fleet, Identity, LastKnownGood, LogEnd, Member, NodeId, NullLogStore,
    NullStateMachine, OpenedStore, ProposeOptions, Proposer, ProposerTask, RequestId, StoreStatus, Timestamp,
    Trust, WallClockOffset, types::TypeConfig,
};
use flotilla_spec::AppName;
use openraft::{BasicNode, Raft, RaftMetrics, ServerState};
use tokio::{sync::watch, time::Instant};
use tracing::{info, warn};

use crate::{
    balancer::{
        app_health::AppHealthMap, checks::AgentCheckClients, desired::Services, envoy::XdsSubscribers,
        status::BalancerStatuses, sync::LocalSyncer,
    },
    cluster::{duplicate_identity::DuplicateDetector, reports::Reports},
    config::Config,
    coordinator::{
        observed::{self, BalancerDrainStatus, ObservedBalancer},
        plan::WaitStatus,
    },
    error::ApiError,
    host::clock::{self, FleetClock},
    raft::{
        consistency::{
            Consistency,
            progress::{self, Progress},
        },
        disk::DiskStatus,
        elections::LeadershipState,
        leader_status::LeaderStatus,
        peer::{Peers, network::Network},
    },
    security,
    telemetry::metrics,
};

/// How often to check whether the log needs a snapshot.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of heartbeat intervals without contact after which a voter no longer counts toward the quorum.
const QUORUM_TIMEOUT_HEARTBEATS: u32 = 10;
/// How long the store may take to flush and close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a node that belongs to a cluster, shared by all control plane tasks.
pub(crate) struct Replica {
    pub(crate) identity: Identity,
    pub(crate) raft: Raft<TypeConfig>,
    /// The applied state, published after every log entry.
    pub(crate) fleet: watch::Receiver<Arc<Fleet>>,
    /// The cluster clock. Every node tracks it, so that a new leader continues from the previous leader's time.
    pub(crate) clock: FleetClock,
    pub(crate) proposer: Proposer,
    pub(crate) peers: Arc<Peers>,
    pub(crate) reports: Reports,
    /// A random id that changes with every start of the process.
    pub(crate) incarnation: u64,
    /// Detects two processes that report to this leader under the same node id.
    pub(crate) duplicates: DuplicateDetector,
    /// The highest progress observed for each voter, which it checks its store against after a restart.
    pub(crate) progress: Progress,
    /// The results of the consistency checks between this replica and the others.
    pub(crate) consistency: Consistency,
    /// When the leader last acknowledged a report from this node. Needed because Raft on a learner keeps reporting a
    /// leader that is down.
    last_report_ack: Mutex<Option<Instant>>,
    /// The most recently computed leader status.
    pub(crate) leader_status: Mutex<LeaderStatus>,
    /// Whether this node was the leader when its store was last written.
    pub(crate) was_leader: bool,
    /// Tracks the end of the Raft log; `None` without a store.
    pub(crate) log_end: Option<LogEnd>,
    pub(crate) leadership: LeadershipState,
    /// What the rollout coordinator is waiting for; empty unless this node is the leader.
    pub(crate) waiting: watch::Sender<Arc<Vec<WaitStatus>>>,
    /// What each draining node is waiting for; empty unless this node is the leader.
    pub(crate) drains: watch::Sender<Arc<BTreeMap<NodeId, Vec<String>>>>,
    /// The observed state of the external balancers; empty unless this node is the leader.
    pub(crate) balancers: watch::Sender<Arc<Vec<ObservedBalancer>>>,
    /// The status of each external balancer, as shown to users.
    pub(crate) balancer_statuses: BalancerStatuses,
    /// The desired state of the balancers. Computed only on the leader, and only on demand.
    pub(crate) services: watch::Sender<Arc<Services>>,
    /// Syncs the balancers that are reached from this node.
    pub(crate) local_syncer: LocalSyncer,
    /// The xDS streams that this leader serves.
    pub(crate) xds_subscribers: XdsSubscribers,
    /// The health of each app on this node, for balancers' health checks.
    pub(crate) app_health: watch::Sender<Arc<AppHealthMap>>,
    /// The balancers that poll this node's agent-check port.
    pub(crate) agent_check_clients: AgentCheckClients,
    /// The apps for which this node exports rollout metrics.
    pub(crate) tracked_rollouts: metrics::TrackedRollouts,
    /// True once this node is stopping and the leader has confirmed that no balancer sends it new sessions.
    pub(crate) drained_by_balancers: watch::Sender<bool>,
    pub(crate) store: StoreStatus,
    /// The initial CA, keys and users of a cluster with mTLS. Set only on the node that creates the cluster.
    pub(crate) bootstrap_trust: Option<Trust>,
    /// Why the store is not open. If set, this node keeps serving and reporting, but does not take part in Raft.
    pub(crate) store_error: Option<String>,
    /// The member record that this node wants the cluster to store for it.
    pub(crate) member: Member,
    pub(crate) heartbeat: Duration,
    /// How long a node may go without reporting before it counts as lost.
    pub(crate) lost_after: Duration,
}

impl Replica {
    /// Starts Raft on an open store. The node cannot become the leader before `elections::run` requests votes. The
    /// stored fleet state is published before this returns, so the node can serve it even without a leader.
    pub(crate) async fn start(
        opened: OpenedStore,
        config: &Config,
    ) -> anyhow::Result<(Arc<Self>, ProposerTask)> {
        let OpenedStore { identity, log, state_machine, fleet, status, reached: _, has_led: was_leader } =
            opened;
        let peers = Peers::new(identity.cluster.clone(), identity.node, fleet.clone());
        let network = Network { peers: peers.clone(), retry: config.raft.heartbeat / 4 };
        let (log_end, bootstrap_trust) = (Some(log.end()), security::read_bootstrap_trust(config)?);
        let raft = Raft::new(identity.node, raft_config(config)?, network, log, state_machine)
            .await
            .context("failed to start Raft")?;

        // Only the node that created the cluster initializes Raft. A store that has lost its log fails to open, so an
        // empty log here has never had entries.
        if identity.node == FIRST_NODE && !raft.is_initialized().await? {
            let first = BasicNode::new(&config.cluster_advertise);
            raft.initialize(std::collections::BTreeMap::from([(FIRST_NODE, first)])).await?;
        }
        info!(cluster = %identity.cluster, node = %identity.node, name = %identity.node_name, "member started");
        let parts = StoreParts {
            identity,
            fleet,
            peers,
            status,
            was_leader,
            log_end,
            clock: FleetClock::new(clock::now),
            bootstrap_trust,
            store_error: None,
        };
        let (replica, proposer) = Self::new(raft, parts, config);
        progress::load(&replica, &config.data_dir);
        Ok((replica, proposer))
    }

    /// Starts a replica for a node whose store cannot be opened. Everything except Raft runs on the last known good state.
    pub(crate) async fn without_store(
        served: LastKnownGood,
        reason: String,
        config: &Config,
    ) -> anyhow::Result<(Arc<Self>, ProposerTask)> {
        let LastKnownGood { identity, fleet } = served;
        let (state_machine, fleet) = NullStateMachine::new(fleet);
        let peers = Peers::new(identity.cluster.clone(), identity.node, fleet.clone());
        let network = Network { peers: peers.clone(), retry: config.raft.heartbeat };
        let raft =
            Raft::new(identity.node, raft_config(config)?, network, NullLogStore::default(), state_machine)
                .await?;
        let status = StoreStatus::absent(&config.data_dir, &config.store_options());
        let store_error = Some(reason);
        let parts = StoreParts {
            identity,
            fleet,
            peers,
            status,
            was_leader: false,
            log_end: None,
            clock: FleetClock::new(clock::now),
            bootstrap_trust: None,
            store_error,
        };
        Ok(Self::new(raft, parts, config))
    }

    /// Creates a replica around a running Raft instance.
    pub(crate) fn new(
        raft: Raft<TypeConfig>,
        parts: StoreParts,
        config: &Config,
    ) -> (Arc<Self>, ProposerTask) {
        let StoreParts {
            identity,
            fleet,
            peers,
            status,
            was_leader,
            log_end,
            clock,
            bootstrap_trust,
            store_error,
        } = parts;
        let (proposer, proposer_task) = Proposer::new(raft.clone(), ProposeOptions::default());
        let replica = Arc::new(Self {
            proposer,
            raft,
            fleet,
            clock,
            peers,
            reports: Reports::new(config.raft.heartbeat),
            incarnation: rand::random(),
            duplicates: DuplicateDetector::new(config.raft.heartbeat * 6),
            progress: Progress::default(),
            consistency: Consistency::default(),
            last_report_ack: Mutex::default(),
            leader_status: Mutex::new(LeaderStatus::new(None)),
            was_leader,
            log_end,
            leadership: LeadershipState::new(config.raft),
            waiting: watch::Sender::default(),
            drains: watch::Sender::default(),
            balancers: watch::Sender::default(),
            balancer_statuses: BalancerStatuses::default(),
            services: watch::Sender::default(),
            local_syncer: LocalSyncer::new(config.nginx.clone()),
            xds_subscribers: XdsSubscribers::default(),
            app_health: watch::Sender::default(),
            agent_check_clients: AgentCheckClients::default(),
            tracked_rollouts: metrics::TrackedRollouts::default(),
            drained_by_balancers: watch::Sender::default(),
            store: status,
            bootstrap_trust,
            store_error,
            member: config.member(),
            heartbeat: config.raft.heartbeat,
            lost_after: config.lost_after,
            identity,
        });
        (replica, proposer_task)
    }

    /// Stops Raft, and returns when the store is closed. The proposer must have been dropped.
    pub(crate) async fn close(self: Arc<Self>) -> anyhow::Result<()> {
        self.store.close();
        self.raft.shutdown().await.context("failed to stop Raft")?;
        let store = self.store.clone();
        drop(self);
        tokio::time::timeout(CLOSE_TIMEOUT, store.closed()).await.context("failed to close the store")
    }

    /// Whether all balancers have stopped sending new sessions to the stopping `node`, for every app that it serves.
    /// Always false on a follower. Balancers whose state cannot be observed are ignored.
    pub(crate) fn is_drained_by_balancers(&self, node: NodeId) -> bool {
        let balancers = self.balancer_statuses.observed(&self.fleet());
        let is_drained = |app: &AppName| match observed::drain_status(&balancers, node, app) {
            BalancerDrainStatus::NoneConfigured | BalancerDrainStatus::Confirmed => true,
            BalancerDrainStatus::Unknown | BalancerDrainStatus::StillRouting => false,
        };
        self.leader_term().is_some() && self.reports.serving(node).iter().all(is_drained)
    }

    /// Returns the status of the store's disk.
    pub(crate) fn disk(&self) -> DiskStatus {
        self.store_error.as_deref().map_or_else(|| DiskStatus::from_store(&self.store), DiskStatus::failed)
    }

    pub(crate) fn me(&self) -> NodeId {
        self.identity.node
    }

    pub(crate) fn fleet(&self) -> Arc<Fleet> {
        self.fleet.borrow().clone()
    }

    /// The current time on the fleet's clock, with which every duration is measured.
    pub(crate) fn now(&self) -> Timestamp {
        self.clock.advance_to(self.fleet.borrow().time);
        self.clock.now()
    }

    /// The offset from the cluster clock to this machine's wall clock.
    pub(crate) fn day_offset(&self) -> WallClockOffset {
        self.clock.advance_to(self.fleet.borrow().time);
        self.clock.day_offset()
    }

    /// Returns the leader, if it is this node or has been in contact recently. openraft alone keeps reporting a failed
    /// leader until another one is elected.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let metrics = self.raft.metrics();
        let (leader, is_leader) = {
            let metrics = metrics.borrow();
            (metrics.current_leader, metrics.state == ServerState::Leader)
        };
        leader.filter(|leader| {
            if *leader == self.me() { is_leader } else { self.leadership.has_recent_leader_contact() }
        })
    }

    pub(crate) fn record_report_ack(&self) {
        *self.last_report_ack.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Whether there is a leader that acknowledges this node's reports, or this node is the leader and has a quorum.
    pub(crate) fn has_live_leader(&self) -> bool {
        let timeout = self.heartbeat * QUORUM_TIMEOUT_HEARTBEATS;
        let last_ack = *self.last_report_ack.lock().unwrap_or_else(PoisonError::into_inner);
        match self.leader() {
            Some(leader) if leader == self.me() => self.has_quorum(),
            Some(_) => last_ack.is_some_and(|last_ack| last_ack.elapsed() <= timeout),
            None => false,
        }
    }

    /// Returns the index of the last entry that this node has, committed or not.
    pub(crate) fn last_index(&self) -> u64 {
        self.raft.metrics().borrow().last_log_index.unwrap_or(0)
    }

    /// On the leader, whether a majority of the voters is available. If not, nothing can be committed.
    pub(crate) fn has_quorum(&self) -> bool {
        let voters = self.raft.metrics().borrow().membership_config.clone();
        let voters: Vec<NodeId> = voters.membership().voter_ids().collect();
        // A voter that has not reported to a new leader yet may be up, and a busy one may miss a few heartbeats.
        let timeout = self.heartbeat * QUORUM_TIMEOUT_HEARTBEATS;
        let is_unavailable = |node: &&NodeId| {
            let timed_out =
                self.reports.since_last_report(**node).is_some_and(|timed_out| timed_out > timeout);
            **node != self.me() && (timed_out || self.reports.is_disk_unwritable(**node))
        };
        voters.iter().filter(is_unavailable).count() * 2 < voters.len()
    }

    /// Returns the current term if this node is the leader.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        leader_term(&self.raft.metrics().borrow())
    }
}

/// The parts of a replica that come from its store, or their substitutes if there is no store.
pub(crate) struct StoreParts {
    pub(crate) identity: Identity,
    pub(crate) fleet: watch::Receiver<Arc<Fleet>>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) status: StoreStatus,
    pub(crate) was_leader: bool,
    pub(crate) log_end: Option<LogEnd>,
    pub(crate) clock: FleetClock,
    pub(crate) bootstrap_trust: Option<Trust>,
    pub(crate) store_error: Option<String>,
}

fn raft_config(config: &Config) -> anyhow::Result<Arc<openraft::Config>> {
    let config = openraft::Config {
        enable_elect: false,
        ..flotilla_raft_store::types::recommended_config(config.raft)
    };
    Ok(Arc::new(config.validate().context("invalid Raft timings")?))
}

pub(crate) fn leader_term(metrics: &RaftMetrics<NodeId, BasicNode>) -> Option<u64> {
    (metrics.state == ServerState::Leader).then_some(metrics.current_term)
}

pub(crate) const FIRST_NODE: NodeId = NodeId(1);

impl Replica {
    /// Proposes a change on the leader. The outer error means that no result was obtained; the inner one is a rejection
    /// by the state machine.
    pub(crate) async fn propose(
        &self,
        request: Option<RequestId>,
        change: Change,
    ) -> Result<ApplyResult, ApiError> {
        if !self.store.has_free_space() {
            return Err(ApiError::DiskFull { free_bytes: self.store.free_bytes().unwrap_or(0) });
        }
        self.leadership.wait_for_transfer().await;
        let (fleet, time) = (self.fleet(), self.now());
        fleet.check_supported(&change)?;
        self.consistency.check_writable(&change)?;
        let superseded = metrics::RolloutOutcome::superseded(&fleet, &change, time);
        let started = Instant::now();
        let outcome = self.proposer.propose(Command { request, time, change }).await;
        let result = match &outcome {
            Ok(Ok(_)) => "applied",
            Ok(Err(_)) => "refused",
            Err(_) => "failed",
        };
        metrics::record_proposal(result, started.elapsed());
        if let Ok(Ok(_)) = outcome {
            // The result arrives only after the entry has been applied on this node.
            superseded.into_iter().for_each(|superseded| superseded.record_if_superseded(&self.fleet()));
        }
        Ok(outcome?)
    }
}

/// Monitors the store and Raft, and triggers snapshots. A failed store never recovers, so it is closed and reopened. If
/// the Raft core fails for another reason, the process exits.
pub(crate) async fn monitor(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut metrics = replica.raft.metrics();
    let mut poisoned = replica.store.poisoned();
    let mut ticker = tokio::time::interval(SNAPSHOT_CHECK_INTERVAL);
    loop {
        if let Some(reason) = &*poisoned.borrow_and_update() {
            bail!("the store failed: {reason}");
        }
        if let Err(fatal) = &metrics.borrow_and_update().running_state {
            bail!("Raft stopped: {fatal}");
        }
        // Cancel-safe: watch channels and intervals keep their state.
        tokio::select! {
            changed = metrics.changed() => changed?,
            changed = poisoned.changed() => changed?,
            _ = ticker.tick() => {
                if replica.store.wants_snapshot() {
                    match replica.raft.trigger().snapshot().await {
                        Ok(()) => crate::telemetry::metrics::record_snapshot("made"),
                        Err(err) => warn!(error = %err, "failed to trigger a snapshot"),
                    }
                }
            }
        }
    }
}
