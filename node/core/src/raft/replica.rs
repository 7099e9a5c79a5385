//! This node's Raft replica: its store, its participation in consensus, and its connections to the other cluster
//! members.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, bail};
use flotilla_raft_store::{
    Admission, ApplyResult, Change, Command, Fleet, Identity, LastKnownGood, LogEnd, Member, NodeId,
    NullLogStore, NullStateMachine, OpenedStore, ProposeOptions, Proposer, ProposerTask, RequestId,
    StoreStatus, Timestamp, WallClockOffset, types::TypeConfig,
};
use openraft::{BasicNode, Raft, RaftMetrics, ServerState};
use tokio::{sync::watch, time::Instant};
use tracing::{info, warn};

use crate::{
    config::Config,
    error::ApiError,
    host::clock::{self, FleetClock},
    raft::{
        consistency::{
            Consistency,
            progress::{self, Progress},
        },
        disk::{self, DiskStatus},
        elections::LeadershipState,
        leader_status::LeaderStatus,
        liveness::Liveness,
        peer::{Connector, Peers, network::Network},
        watchdog::{QUORUM_TIMEOUT_HEARTBEATS, Watchdog},
    },
    security::{Credentials, caller::Clocks},
    telemetry::metrics,
};

/// How often a node checks whether its Raft log has grown enough to need a snapshot.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the Raft store may take to flush and close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's Raft replica: the handle with which control plane tasks read the replicated state and propose changes.
/// Each task owns any other state that it needs.
pub struct Replica {
    pub identity: Identity,
    pub raft: Raft<TypeConfig>,
    /// The replicated cluster state, published after every applied log entry.
    pub fleet: watch::Receiver<Arc<Fleet>>,
    /// The cluster-wide monotonic clock, which times rollouts, drains and other deadlines. Every node tracks it, so
    /// that a new leader continues from the previous leader's time.
    pub clock: FleetClock,
    pub proposer: Proposer,
    pub peers: Arc<Peers>,
    pub credentials: Arc<Credentials>,
    pub liveness: Arc<Liveness>,
    /// A random id that changes with every start of the process.
    pub incarnation: u64,
    /// The highest committed log index that each voter is known to have stored. After a restart, a voter compares its
    /// store with this index to detect lost entries.
    pub progress: Progress,
    /// The results of checking this node's Raft state for consistency with that of the other nodes, which detects lost
    /// or diverged logs.
    pub consistency: Consistency,
    /// When the leader last acknowledged one of this node's periodic status reports. This is used to detect a failed
    /// leader: a Raft learner starts no elections, so its Raft state keeps naming the failed node as leader.
    last_report_ack: Mutex<Option<Instant>>,
    /// The most recently computed leader status: this node's current leader, if any, and when that last changed.
    pub leader_status: Mutex<LeaderStatus>,
    /// Whether this node was the leader when its Raft store was last written.
    pub was_leader: bool,
    /// Tracks the end of the Raft log; `None` if the node's Raft store is not open.
    pub log_end: Option<LogEnd>,
    pub leadership: LeadershipState,
    pub(super) watchdog: Watchdog,
    pub store: StoreStatus,
    /// Whether the files of the open store have been deleted or replaced.
    pub(super) is_store_deleted: AtomicBool,
    /// Why the node's Raft store could not be opened. If set, the node keeps serving traffic and sending status
    /// reports, but does not take part in Raft.
    pub store_error: Option<String>,
    /// The details of this node that should be stored in the cluster's member list.
    pub member: Member,
    pub heartbeat: Duration,
}

impl Replica {
    /// Starts Raft on an open store. The node cannot become the leader before `elections::run` requests votes. The
    /// stored cluster state is published before this returns, so the node can serve it even without a leader.
    pub async fn start(
        opened: OpenedStore,
        connector: Connector,
        config: &Config,
    ) -> anyhow::Result<(Arc<Self>, ProposerTask)> {
        let OpenedStore { identity, log, state_machine, fleet, status, reached: _, has_led: was_leader } =
            opened;
        let peers = Peers::new(identity.cluster.clone(), identity.node, fleet.clone(), connector);
        let network =
            Network { peers: peers.clone(), retry: config.raft.heartbeat / 4, log: Some(log.clone()) };
        let log_end = Some(log.end());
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
            store_error: None,
        };
        let (replica, proposer) = Self::new(raft, parts, config);
        progress::load(&replica, &config.data_dir);
        Ok((replica, proposer))
    }

    /// Starts a cluster member whose Raft store cannot be opened. It takes no part in Raft, but everything else runs on
    /// the last known good cluster state.
    pub async fn without_store(
        served: LastKnownGood,
        reason: String,
        connector: Connector,
        config: &Config,
    ) -> anyhow::Result<(Arc<Self>, ProposerTask)> {
        let LastKnownGood { identity, fleet } = served;
        let (state_machine, fleet) = NullStateMachine::new(fleet);
        let peers = Peers::new(identity.cluster.clone(), identity.node, fleet.clone(), connector);
        let network = Network { peers: peers.clone(), retry: config.raft.heartbeat, log: None };
        let raft =
            Raft::new(identity.node, raft_config(config)?, network, NullLogStore::default(), state_machine)
                .await?;
        let status = StoreStatus::absent(&config.data_dir, &disk::store_options(config));
        let store_error = Some(reason);
        let parts = StoreParts {
            identity,
            fleet,
            peers,
            status,
            was_leader: false,
            log_end: None,
            clock: FleetClock::new(clock::now),
            store_error,
        };
        Ok(Self::new(raft, parts, config))
    }

    /// Creates this node's handle to the replicated cluster state from a running Raft instance. Also returns the task
    /// that proposes commands.
    pub fn new(raft: Raft<TypeConfig>, parts: StoreParts, config: &Config) -> (Arc<Self>, ProposerTask) {
        let StoreParts { identity, fleet, peers, status, was_leader, log_end, clock, store_error } = parts;
        let (proposer, proposer_task) = Proposer::new(raft.clone(), ProposeOptions::default());
        let replica = Arc::new(Self {
            proposer,
            raft,
            fleet,
            clock,
            credentials: peers.connector.credentials.clone(),
            peers,
            liveness: Arc::new(Liveness::new(config.raft.heartbeat)),
            incarnation: rand::random(),
            progress: Progress::default(),
            consistency: Consistency::default(),
            last_report_ack: Mutex::default(),
            is_store_deleted: AtomicBool::new(false),
            leader_status: Mutex::new(LeaderStatus::new(None)),
            was_leader,
            log_end,
            leadership: LeadershipState::new(config.raft),
            watchdog: Watchdog::default(),
            store: status,
            store_error,
            member: config.member(),
            heartbeat: config.raft.heartbeat,
            identity,
        });
        (replica, proposer_task)
    }

    /// Stops Raft, and returns when the Raft store is closed. The handle for proposing commands must have been dropped
    /// first.
    pub async fn close(self: Arc<Self>) -> anyhow::Result<()> {
        self.store.close();
        self.stop_raft().await?;
        let store = self.store.clone();
        drop(self);
        tokio::time::timeout(CLOSE_TIMEOUT, store.closed()).await.context("failed to close the store")
    }

    pub async fn stop_raft(&self) -> anyhow::Result<()> {
        let stopped = tokio::time::timeout(STOP_TIMEOUT, self.raft.shutdown()).await;
        stopped.context("failed to stop Raft: it is blocked on the disk")?.context("failed to stop Raft")
    }

    /// Returns the status of the disk that holds the Raft store.
    pub fn disk(&self) -> DiskStatus {
        match &self.store_error {
            Some(reason) => DiskStatus::failed(reason),
            None if self.is_hung() => DiskStatus::hung(),
            None if self.is_store_deleted.load(Ordering::Relaxed) => DiskStatus::deleted(&self.store),
            None => DiskStatus::from_store(&self.store),
        }
    }

    pub fn me(&self) -> NodeId {
        self.identity.node
    }

    pub fn fleet(&self) -> Arc<Fleet> {
        self.fleet.borrow().clone()
    }

    /// The current time on the cluster's monotonic clock, which is used instead of the wall clock to measure durations.
    pub fn now(&self) -> Timestamp {
        self.clock.advance_to(self.fleet.borrow().time);
        self.clock.now()
    }

    /// Returns the current time on the wall clock and on the cluster's monotonic clock, for checking whether
    /// certificates and invitations to join the cluster have expired.
    pub(crate) fn clocks(&self) -> Clocks {
        Clocks { wall: clock::now(), fleet: self.now() }
    }

    /// Returns the error message with which this process exits if another process already uses its node id.
    pub fn duplicate_identity_error(&self) -> String {
        format!(
            "another process is already running as node {} ({}) of this cluster: this data directory was copied from its \
         host. Start this node with an empty data directory and a unique name, then join the cluster",
            self.identity.node_name,
            self.me()
        )
    }

    /// Returns the offset from the cluster's monotonic clock to this machine's wall clock.
    pub fn day_offset(&self) -> WallClockOffset {
        self.clock.advance_to(self.fleet.borrow().time);
        self.clock.day_offset()
    }

    /// Returns the Raft leader, if that is this node or a node that has recently been in contact. The check for contact
    /// is needed because openraft keeps reporting a failed leader until another one is elected.
    pub fn leader(&self) -> Option<NodeId> {
        if self.is_hung() {
            return self.leadership.recent_leader();
        }
        let metrics = self.raft.metrics();
        let (leader, is_leader) = {
            let metrics = metrics.borrow();
            (metrics.current_leader, metrics.state == ServerState::Leader)
        };
        leader.filter(|leader| {
            if *leader == self.me() { is_leader } else { self.leadership.has_recent_leader_contact() }
        })
    }

    /// A late response shows only that there was a leader at some time after `sent_at`.
    pub fn record_report_ack(&self, sent_at: Instant) {
        *self.last_report_ack.lock().unwrap_or_else(PoisonError::into_inner) = Some(sent_at);
    }

    /// Whether there is a leader that acknowledges this node's periodic status reports, or this node is the leader and
    /// has a quorum.
    pub(crate) fn has_live_leader(&self) -> bool {
        let timeout = self.heartbeat * QUORUM_TIMEOUT_HEARTBEATS;
        let last_ack = *self.last_report_ack.lock().unwrap_or_else(PoisonError::into_inner);
        match self.leader() {
            Some(leader) if leader == self.me() => self.has_quorum(),
            Some(_) => last_ack.is_some_and(|last_ack| last_ack.elapsed() <= timeout),
            None => false,
        }
    }

    /// Returns the index of the last Raft log entry that this node has, committed or not.
    pub fn last_index(&self) -> u64 {
        self.raft.metrics().borrow().last_log_index.unwrap_or(0)
    }

    /// Returns the current term if this node is the leader.
    pub fn leader_term(&self) -> Option<u64> {
        leader_term(&self.raft.metrics().borrow())
    }
}

/// The parts of a Raft replica that are loaded from its on-disk store, or fallback values if the store cannot be
/// opened.
pub struct StoreParts {
    pub identity: Identity,
    pub fleet: watch::Receiver<Arc<Fleet>>,
    pub peers: Arc<Peers>,
    pub status: StoreStatus,
    pub was_leader: bool,
    pub log_end: Option<LogEnd>,
    pub clock: FleetClock,
    pub store_error: Option<String>,
}

fn raft_config(config: &Config) -> anyhow::Result<Arc<openraft::Config>> {
    let recommended = flotilla_raft_store::types::recommended_config(config.raft).validate();
    let recommended = recommended.context("invalid Raft timings")?;
    let config = openraft::Config {
        enable_elect: false,
        // Without its election timer, openraft uses these only as the timeout of a vote request, which takes four syncs,
        // and as the lease, which `elections` ends by itself.
        election_timeout_min: recommended.election_timeout_max.saturating_mul(2) - 1,
        election_timeout_max: recommended.election_timeout_max.saturating_mul(2),
        ..recommended
    };
    Ok(Arc::new(config))
}

pub fn leader_term(metrics: &RaftMetrics<NodeId, BasicNode>) -> Option<u64> {
    (metrics.state == ServerState::Leader).then_some(metrics.current_term)
}

pub const FIRST_NODE: NodeId = NodeId(1);

impl Replica {
    /// Proposes a change on the leader. The outer error means that no result was obtained; the inner one is a rejection
    /// by the state machine.
    pub async fn propose(&self, request: Option<RequestId>, change: Change) -> Result<ApplyResult, ApiError> {
        if !self.store.has_free_space() {
            return Err(ApiError::DiskFull { free_bytes: self.store.free_bytes().unwrap_or(0) });
        }
        let _guard = self.leadership.defer_transfer().await;
        let (fleet, time) = (self.fleet(), self.now());
        let mut command = Command { request, time, change };
        self.consistency.check_writable(&command.change)?;
        match fleet.admit(&command)? {
            Admission::Propose => {}
            Admission::ProposeAs(change) => command.change = *change,
            Admission::ProposeAfter(first) => {
                let result = self.proposer.propose(Command { request: None, time, change: *first }).await?;
                if result.is_err() {
                    return Ok(result);
                }
            }
            Admission::Reply(result) => return Ok(result),
        }
        let superseded = metrics::RolloutOutcome::superseded(&fleet, &command.change, time);
        let started = Instant::now();
        let outcome = self.proposer.propose(command).await;
        metrics::record_proposal(&outcome, started.elapsed());
        if let Ok(Ok(_)) = outcome {
            // The result arrives only after the entry has been applied on this node.
            superseded.into_iter().for_each(|superseded| superseded.record_if_superseded(&self.fleet()));
        }
        Ok(outcome?)
    }
}

/// Which node is the Raft leader, according to this node's Raft metrics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    /// The Raft term in which this node is the leader; `None` if it is not the leader.
    pub own_term: Option<u64>,
}

impl Leadership {
    pub fn of(metrics: &RaftMetrics<NodeId, BasicNode>) -> Self {
        Self { leader: metrics.current_leader, own_term: leader_term(metrics) }
    }
}

/// Waits until the Raft leader, or the term in which this node leads, differs from `known`. Fails if Raft has stopped.
/// Cancel-safe.
pub async fn leadership_changed(
    metrics: &mut watch::Receiver<RaftMetrics<NodeId, BasicNode>>,
    known: Leadership,
) -> Result<(), watch::error::RecvError> {
    metrics.wait_for(|metrics| Leadership::of(metrics) != known).await.map(drop)
}

/// Monitors the store and Raft, and triggers snapshots. A failed store never recovers, so it is closed and reopened. If
/// the Raft core fails for another reason, the process exits.
pub async fn monitor(replica: Arc<Replica>) -> anyhow::Result<()> {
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
