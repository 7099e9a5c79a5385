//! The Raft member of a node: store, consensus, and what the leader keeps beside them.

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
    clock::{self, FleetClock},
    config::Config,
    consistency::{
        Consistency,
        progress::{self, Progress},
    },
    disk::DiskStatus,
    duplicate_identity::DuplicateDetector,
    elections::LeadershipState,
    leader_status::LeaderStatus,
    metrics,
    peer::{Peers, network::Network},
    reports::Reports,
    rollout::{
        observed::{self, BalancerDrainStatus, ObservedBalancer},
        plan::WaitStatus,
    },
    security,
    server::error::ApiError,
};

/// How often the log is asked whether it wants a snapshot.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A voter that was silent for so long is not counted on for a decision.
const QUORUM_TIMEOUT_HEARTBEATS: u32 = 10;
/// How long the store may take to write out what it has.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything a node has once it belongs to a cluster. Shared by the tasks that work on it.
pub(crate) struct Replica {
    pub(crate) identity: Identity,
    pub(crate) raft: Raft<TypeConfig>,
    /// The applied state, published after every log entry.
    pub(crate) fleet: watch::Receiver<Arc<Fleet>>,
    /// Follows the fleet on every node, so that a new leader has the time of the last one.
    pub(crate) clock: FleetClock,
    pub(crate) proposer: Proposer,
    pub(crate) peers: Arc<Peers>,
    pub(crate) reports: Reports,
    /// Random per start of the process.
    pub(crate) incarnation: u64,
    /// The processes that report to this leader, by the identity that each one claims.
    pub(crate) duplicates: DuplicateDetector,
    /// How far the voters were seen to be, to tell them when they start again.
    pub(crate) progress: Progress,
    /// What comparing this replica with the others has found.
    pub(crate) consistency: Consistency,
    /// When the leader last took a report of this node. A learner goes on naming one that is gone.
    last_report_ack: Mutex<Option<Instant>>,
    /// The last answer to whether this node is led.
    pub(crate) leader_status: Mutex<LeaderStatus>,
    /// Whether this node led when its store was last written.
    pub(crate) was_leader: bool,
    /// `None` without a store.
    pub(crate) log_end: Option<LogEnd>,
    pub(crate) leadership: LeadershipState,
    /// Why the coordinator does nothing now; empty on a node that does not lead.
    pub(crate) waiting: watch::Sender<Arc<Vec<WaitStatus>>>,
    /// What nodes that give their traffic up wait for; empty on a node that does not lead.
    pub(crate) drains: watch::Sender<Arc<BTreeMap<NodeId, Vec<String>>>>,
    /// The balancers outside as this leader sees them; empty on a node that does not lead.
    pub(crate) balancers: watch::Sender<Arc<Vec<ObservedBalancer>>>,
    /// The same for people.
    pub(crate) balancer_statuses: BalancerStatuses,
    /// Where balancers shall send what, on a node that leads and is asked for it.
    pub(crate) services: watch::Sender<Arc<Services>>,
    /// Rounds with balancers that this node reaches.
    pub(crate) local_syncer: LocalSyncer,
    /// xDS streams that this leader answers.
    pub(crate) xds_subscribers: XdsSubscribers,
    /// How apps are on this node, for balancers that ask.
    pub(crate) app_health: watch::Sender<Arc<AppHealthMap>>,
    /// The agents that ask.
    pub(crate) agent_check_clients: AgentCheckClients,
    /// What this node's metrics show of rollouts.
    pub(crate) tracked_rollouts: metrics::TrackedRollouts,
    /// This node stops, and the leader has seen that no balancer sends it anything new.
    pub(crate) drained_by_balancers: watch::Sender<bool>,
    pub(crate) store: StoreStatus,
    /// What a closed cluster begins with, on the node that makes it.
    pub(crate) bootstrap_trust: Option<Trust>,
    /// Why the store is not open. Then this node serves on, reports, and takes no part in Raft.
    pub(crate) store_error: Option<String>,
    /// What this node would like the fleet to know of it.
    pub(crate) member: Member,
    pub(crate) heartbeat: Duration,
    /// A node that is silent for this long is given up.
    pub(crate) lost_after: Duration,
}

impl Replica {
    /// Starts Raft over an open store; it does not lead before `elections::run` asks for votes. The fleet that the store
    /// remembers is published before this returns, so a node can serve it whether or not there is a leader.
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
            .context("start Raft")?;

        // Only the node that made the cluster ever does this, and a store that lost its log does not
        // open: an empty log here is one that never held anything.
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

    /// Starts a replica for a node whose store cannot be opened: everything but Raft works on what it served last.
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

    /// Over a Raft that runs.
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

    /// Ends Raft, and returns when the store is closed. The proposer must have been dropped.
    pub(crate) async fn close(self: Arc<Self>) -> anyhow::Result<()> {
        self.store.close();
        self.raft.shutdown().await.context("stop Raft")?;
        let store = self.store.clone();
        drop(self);
        tokio::time::timeout(CLOSE_TIMEOUT, store.closed()).await.context("close the store")
    }

    /// Whether no balancer sends `node`, which is stopping, new sessions of what it serves. Only a leader knows, and no
    /// balancer that cannot be seen is counted.
    pub(crate) fn is_drained_by_balancers(&self, node: NodeId) -> bool {
        let balancers = self.balancer_statuses.observed(&self.fleet());
        let is_drained = |app: &AppName| match observed::drain_status(&balancers, node, app) {
            BalancerDrainStatus::NoneConfigured | BalancerDrainStatus::Confirmed => true,
            BalancerDrainStatus::Unknown | BalancerDrainStatus::StillRouting => false,
        };
        self.leader_term().is_some() && self.reports.serving(node).iter().all(is_drained)
    }

    /// How the disk under the store does.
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

    /// What makes the time of day of the fleet's clock, by the clock of this machine.
    pub(crate) fn day_offset(&self) -> WallClockOffset {
        self.clock.advance_to(self.fleet.borrow().time);
        self.clock.day_offset()
    }

    /// The leader that this node hears, or is. openraft goes on naming one that is gone until there is another.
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

    /// There is a leader, and it answers.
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

    /// False: this node leads by name, and so many voters have gone silent that nothing can be decided.
    pub(crate) fn has_quorum(&self) -> bool {
        let voters = self.raft.metrics().borrow().membership_config.clone();
        let voters: Vec<NodeId> = voters.membership().voter_ids().collect();
        // One that a new leader has not heard of yet may be there. A busy one may miss a few heartbeats.
        let timeout = self.heartbeat * QUORUM_TIMEOUT_HEARTBEATS;
        let is_unavailable = |node: &&NodeId| {
            let timed_out =
                self.reports.since_last_report(**node).is_some_and(|timed_out| timed_out > timeout);
            **node != self.me() && (timed_out || self.reports.is_disk_unwritable(**node))
        };
        voters.iter().filter(is_unavailable).count() * 2 < voters.len()
    }

    /// The term this node leads, if it does.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        leader_term(&self.raft.metrics().borrow())
    }
}

/// What a replica gets from its store, or in place of it.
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
    Ok(Arc::new(config.validate().context("check the Raft timings")?))
}

pub(crate) fn leader_term(metrics: &RaftMetrics<NodeId, BasicNode>) -> Option<u64> {
    (metrics.state == ServerState::Leader).then_some(metrics.current_term)
}

pub(crate) const FIRST_NODE: NodeId = NodeId(1);

impl Replica {
    /// Proposes a change here, on the leader. The outer error says that there is no answer; the inner
    /// one is the fleet's refusal.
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
            // An answer comes when its entry is applied here.
            superseded.into_iter().for_each(|superseded| superseded.record_if_superseded(&self.fleet()));
        }
        Ok(outcome?)
    }
}

/// Keeps an eye on the store and on Raft. A store that failed once does not come back: it is closed and opened anew. A
/// core that died for another reason ends the process.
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
        // Cancel-safe: watch channels and intervals remember.
        tokio::select! {
            changed = metrics.changed() => changed?,
            changed = poisoned.changed() => changed?,
            _ = ticker.tick() => {
                if replica.store.wants_snapshot() {
                    match replica.raft.trigger().snapshot().await {
                        Ok(()) => crate::metrics::record_snapshot("made"),
                        Err(err) => warn!(error = %err, "snapshot not taken"),
                    }
                }
            }
        }
    }
}
