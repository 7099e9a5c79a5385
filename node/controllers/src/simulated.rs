//! A cluster member with injected storage, network and clock, for the simulation in `chaos-tests`.
//!
//! The rollout coordinator, elections, membership worker, proposer and the agent's planner are the production code.
//! Raft uses the simulation's storage and network, each member has its own wall clock, and `FakeProxy` replaces the
//! data plane.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_api::v1::{CanvassReply, ListCertificatesReply, Reached, RecallReply, RecallRequest, Rejoining};
use flotilla_raft_store::{
    ApplyApp, ApplyResult, Change, ClusterId, Fleet, Identity, LogEnd, NodeId, RequestId, StoreOptions,
    StoreStatus, Timestamp,
    types::{LogId, Raft, Snapshot, TypeConfig, Vote},
};
use flotilla_spec::{AppName, AppSpec};
use openraft::{
    error::RaftError,
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};
use tokio::{sync::watch, task::JoinSet, time::Instant};

use crate::{
    cluster::{
        admission,
        observed::Rotation,
        reports::{GenerationReports, Report, Reports},
    },
    config::{Config, ConfigFile},
    coordinator::{self, CoordinatorContext, placement},
    health::{self, HealthInput},
    host::clock::FleetClock,
    raft::{
        consistency::{self, Action, log_check::SentAppend, poll},
        disk::DiskStatus,
        elections, membership,
        peer::{Connector, Peers, PendingAppends},
        replica::{Replica, StoreParts},
        watchdog,
    },
};

#[cfg(feature = "simulation")]
pub mod bans;
pub(crate) mod convergence;
pub(crate) mod fake_proxy;
mod ideal_agent;

use fake_proxy::FakeProxy;
pub use ideal_agent::IdealAgent;

/// Exposes the protocol by which nodes share fleet-wide rate and concurrency limits. A simulation only has to supply
/// its transport.
pub mod limits {
    pub use crate::limits::{membership::Membership, message::*, participant::Participant};
}

pub struct Member {
    replica: Arc<Replica>,
    reports: Arc<Reports>,
    lost_after: Duration,
    proxy: Mutex<FakeProxy>,
    /// Sequence number of the last status report that this member sent to the leader.
    sequence: AtomicU64,
    tasks: JoinSet<anyhow::Result<()>>,
    verdict: watch::Sender<Option<Verdict>>,
}

/// Why a simulated node stops being a member of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The node must move its local Raft store aside as a backup, and rejoin `cluster` under a new node id.
    Rejoin {
        cluster: ClusterId,
        has_diverged: bool,
    },
    Removed,
    Duplicate,
}

/// The seed addresses and RPC transport with which a simulated member polls the others to check that their Raft
/// replicas are consistent.
#[derive(Clone)]
pub struct Poller<R> {
    pub seeds: Vec<String>,
    /// Sends the `Recall` RPC to the peer at the given address. The peer responds with what it has recorded about this
    /// simulated node's Raft state.
    pub recall: R,
}

impl<F, R> poll::Transport for Poller<R>
where
    F: Future<Output = Option<RecallReply>> + Send,
    R: Fn(String, RecallRequest) -> F + Sync,
{
    fn seeds(&self) -> &[String] {
        &self.seeds
    }

    fn recall(
        &self,
        target: &poll::PollTarget,
        request: RecallRequest,
    ) -> impl Future<Output = Option<poll::RecallOutcome>> + Send {
        let reply = (self.recall)(target.address.clone(), request);
        async move { Some(poll::RecallOutcome::Reply(Box::new(reply.await?))) }
    }
}

impl Verdict {
    fn of(action: Action) -> Option<Self> {
        match action {
            Action::Rejoin(to) => {
                Some(Self::Rejoin { cluster: to.cluster.id, has_diverged: to.has_diverged })
            }
            Action::Removed => Some(Self::Removed),
            Action::Duplicate => Some(Self::Duplicate),
            Action::None | Action::Resume { .. } | Action::StepDown { .. } => None,
        }
    }
}

/// The data that the simulation supplies in place of a member's Raft store: the cluster state, the end of the log, and
/// the log progress of the other members.
pub struct Store {
    pub fleet: watch::Receiver<Arc<Fleet>>,
    pub log_end: LogEnd,
    /// The highest Raft log index that this simulated member knows each other member to have stored, as persisted on
    /// its disk.
    pub progress: Vec<Reached>,
}

/// A status report that a simulated cluster member sends to the leader.
#[derive(Clone)]
pub struct NodeReport(Report);

/// Builds the configuration of a simulated node with the given name and zone.
fn config(name: &str, zone: &str) -> Config {
    let text = format!(
        "name = \"{name}\"\nregion = \"sim\"\nzone = \"{zone}\"\ndata_dir = \"/nowhere\"\n\
         [cluster]\nlisten = \"127.0.0.1:7400\"\nadvertise = \"{name}:7400\"\nlost_after = \"30s\"\n\
         [traffic]\naddress = \"127.0.0.1\"\n"
    );
    let file: ConfigFile = toml::from_str(&text).expect("the generated config is valid");
    file.resolve().expect("the generated config is valid")
}

/// Returns the delays with which a node with this heartbeat interval retries an unreachable peer.
pub fn backoff(heartbeat: Duration) -> openraft::network::Backoff {
    crate::raft::peer::backoff(heartbeat / 4)
}

/// Returns the cluster member record that a simulated node with the given name and zone sends when it joins.
pub fn profile(name: &str, zone: &str) -> flotilla_raft_store::Member {
    config(name, zone).member()
}

impl Member {
    /// Creates a simulated cluster member that does not take part in Raft until [`Self::run`] is called. `wall` is its
    /// wall clock, which may jump.
    pub fn new(
        identity: Identity,
        zone: &str,
        raft: Raft,
        store: Store,
        wall: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Self {
        let config = config(&identity.node_name, zone);
        let Store { fleet, log_end, progress } = store;
        let options = StoreOptions { free_space_min_bytes: 0, ..StoreOptions::default() };
        let store_parts = StoreParts {
            peers: Peers::new(identity.cluster.clone(), identity.node, fleet.clone(), Connector::default()),
            identity,
            fleet,
            status: StoreStatus::absent(&std::env::temp_dir(), &options),
            was_leader: false,
            log_end: Some(log_end),
            clock: FleetClock::new(wall),
            store_error: None,
        };
        let (replica, proposer) = Replica::new(raft, store_parts, &config);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            proposer.run().await;
            Ok(())
        });
        replica.progress.merge(progress);
        let verdict = watch::Sender::default();
        Self {
            reports: Arc::new(
                Reports::new(replica.liveness.clone()).watching(replica.peers.pending_appends.clone()),
            ),
            lost_after: config.lost_after,
            replica,
            proxy: Mutex::default(),
            sequence: AtomicU64::new(0),
            tasks,
            verdict,
        }
    }

    /// Compares the simulated node's Raft state with its peers to detect lost or divergent data, as a real node does
    /// after opening its store.
    pub async fn check_at_start<F, R>(&self, poller: &Poller<R>) -> Option<Verdict>
    where
        F: Future<Output = Option<RecallReply>> + Send,
        R: Fn(String, RecallRequest) -> F + Sync,
    {
        Verdict::of(consistency::check_at_start(&self.replica, poller).await)
    }

    /// Decides what `cluster rejoin` does on this node; `None` if there is no cluster that it can join.
    pub async fn rejoin<F, R>(&self, poller: &Poller<R>) -> Option<Verdict>
    where
        F: Future<Output = Option<RecallReply>> + Send,
        R: Fn(String, RecallRequest) -> F + Sync,
    {
        let view =
            poll::collect_view(&self.replica, poller, poll::Phase::Running, poll::Leadership::Confirmed)
                .await;
        Verdict::of(Action::Rejoin(view.manual_destination()?))
    }

    /// Starts the background tasks of a simulated cluster member. The callback `pre_vote` sends a Raft pre-vote request
    /// with the given last log id to a peer.
    pub fn run<C, F, R>(
        &mut self,
        pre_vote: impl Fn(NodeId, Option<LogId>) -> C + Send + Sync + 'static,
        poller: Poller<R>,
    ) where
        C: Future<Output = Option<CanvassReply>> + Send + 'static,
        F: Future<Output = Option<RecallReply>> + Send + 'static,
        R: Fn(String, RecallRequest) -> F + Send + Sync + 'static,
    {
        let (replica, verdict) = (self.replica.clone(), self.verdict.clone());
        self.tasks.spawn(elections::run(replica.clone(), pre_vote));
        self.tasks.spawn(watchdog::run(replica.clone()));
        let balancers = watch::Sender::default();
        let context = CoordinatorContext {
            election_max: Duration::from_secs(3),
            replica: replica.clone(),
            reports: self.reports.clone(),
            balancers: balancers.subscribe(),
            status: Arc::default(),
            lost_after: self.lost_after,
            rebalances: true,
            bootstrap_trust: None,
        };
        self.tasks.spawn(async move {
            // The coordinator stops when its channel is closed.
            let _balancers = balancers;
            coordinator::run(context).await
        });
        self.tasks.spawn(membership::run(replica.clone(), self.lost_after));
        self.tasks.spawn(async move {
            verdict.send_replace(Verdict::of(consistency::watch(&replica, &poller).await));
            Ok(())
        });
    }

    /// Why this simulated node must stop acting as a cluster member, according to the periodic comparison of its Raft
    /// state with that of its peers; `None` if the comparison has found no reason.
    pub fn verdict(&self) -> Option<Verdict> {
        self.verdict.borrow().clone()
    }

    pub fn alarms(&self) -> Vec<flotilla_api::v1::Alarm> {
        self.replica.alarms()
    }

    pub fn identity(&self) -> &Identity {
        &self.replica.identity
    }

    /// Builds the Raft command that adds `member` to the cluster that this simulated node belongs to.
    pub fn admit(&self, member: flotilla_raft_store::Member, rejoining: Option<Rejoining>) -> Change {
        admission::insecure_admission(&self.fleet(), member, rejoining)
    }

    /// Whether the node that was admitted as `node` must repeat its request.
    pub fn is_provisional(&self, node: NodeId, rejoining: &Rejoining) -> bool {
        admission::is_provisional(&self.fleet(), node, rejoining)
    }

    pub fn fleet(&self) -> Arc<Fleet> {
        self.replica.fleet()
    }

    pub fn me(&self) -> NodeId {
        self.replica.me()
    }

    /// The current term, if this member is the leader.
    pub fn leader_term(&self) -> Option<u64> {
        self.replica.leader_term()
    }

    /// Whether `flotilla status` would list no problem of a node or of the cluster, if this member answered it.
    pub fn reports_health(&self) -> bool {
        let (replica, observed) = (&self.replica, self.reports.observed_if_leader());
        let voters = replica.raft.metrics().borrow().membership_config.membership().voter_ids().collect();
        let input = HealthInput {
            domains: &Default::default(),
            fleet: &self.fleet(),
            observed: observed.as_ref().filter(|_| replica.is_leading()),
            me: replica.me(),
            without_leader_for: Duration::ZERO,
            quorum_fault: None,
            own_disk_problem: "",
            has_inexact_limits: false,
            shows_files: true,
            voters: &voters,
            now: replica.now(),
            waiting: &[],
            alarms: &[],
            balancers: &[],
            certificates: &ListCertificatesReply::default(),
            suspension: &|_| None,
            includes_app: &|_| false,
        };
        health::evaluate(&input).problems.is_empty()
    }

    pub fn pending_appends(&self) -> &PendingAppends {
        &self.replica.peers.pending_appends
    }

    /// Proposes a Raft command through this simulated cluster member. Returns `None` if it is unknown whether the
    /// command was applied.
    pub async fn propose(&self, request: RequestId, change: Change) -> Option<ApplyResult> {
        self.replica.propose(Some(request), change).await.ok()
    }

    /// Says why this leader would refuse `rollout abort`, as the API does before it proposes the change.
    pub fn rollback_obstacle(&self, app: &AppName) -> Option<String> {
        coordinator::plan::abort_obstacle(&self.fleet(), &self.reports.observed_if_leader()?, app)
    }

    /// Builds the cluster state change that `app apply` would propose for an app spec if it ran on this simulated node.
    pub fn place(&self, spec: AppSpec) -> Change {
        let fleet = self.fleet();
        let is_assigned = |node: &NodeId| fleet.assignments_of(*node, &spec.name).next().is_some();
        let current = fleet.members.keys().copied().filter(is_assigned).collect();
        let live =
            fleet.members.keys().copied().filter(|node| self.replica.liveness.is_live(*node)).collect();
        let placed = placement::place(&fleet, &spec, &current, &live);
        Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed }] }
    }

    /// Reconciles the simulated member's fake proxy with the applied cluster state. Returns the leader's id and the
    /// status report to send to the leader. `pins` is the number of sessions that stay open on a draining config
    /// generation; `requests` is the number of client requests since the last call.
    pub fn reconcile(&self, pins: u64, requests: u64) -> Option<(NodeId, NodeReport)> {
        let fleet = self.fleet();
        let mut proxy = self.proxy.lock().unwrap_or_else(PoisonError::into_inner);
        proxy.reconcile(&fleet, self.replica.me(), pins);
        proxy.serve_clients(requests);
        let report = Report {
            connections: proxy.sessions(),
            stats: proxy.stats.clone(),
            ..self.next_report(fleet.index, GenerationReports::Full(proxy.reports(&fleet)))
        };
        Some((self.replica.leader().filter(|_| !self.replica.consistency.is_stale())?, NodeReport(report)))
    }

    fn next_report(&self, applied: u64, generations: GenerationReports) -> Report {
        Report {
            sequence: self.sequence.fetch_add(1, Ordering::Relaxed) + 1,
            incarnation: self.replica.incarnation,
            applied,
            connections: 0,
            store_bytes: 0,
            load: Arc::default(),
            stopping: false,
            disk: if self.replica.is_hung() { DiskStatus::hung() } else { DiskStatus::default() },
            rotation: Rotation {
                may_be_up: self.fleet().members.get(&self.replica.me()).is_some_and(|me| me.wants_traffic()),
                ..Rotation::default()
            },
            extensions: Arc::default(),
            stats: Default::default(),
            generations,
        }
    }

    /// Stops this member from hashing its state.
    pub fn skip_digests(&self) {
        self.replica.consistency.skip_digests();
    }

    /// Returns the size in which this member would send `request` to the member `to`, in bytes.
    pub fn encoded_len(&self, to: NodeId, request: &AppendEntriesRequest<TypeConfig>) -> usize {
        prost::Message::encoded_len(&self.replica.peers.append_request(to, request))
    }

    /// Handles a status report from another simulated member. Returns `None` unless this member is the leader and has a
    /// quorum.
    ///
    /// Otherwise returns the highest Raft log index that each voter is known to have stored. The sender of the report
    /// saves these indexes, so that it can later detect a voter that has lost log entries.
    pub fn handle_report(&self, from: NodeId, report: NodeReport) -> Option<Vec<Reached>> {
        self.reports.insert(from, report.0, Instant::now());
        self.replica.is_leading().then(|| self.replica.share_progress())
    }

    /// Handles the leader's response to this simulated member's status report.
    pub fn handle_report_ack(&self, progress: Vec<Reached>) {
        self.replica.record_report_ack(Instant::now());
        self.replica.progress.merge(progress);
    }

    /// The highest committed Raft log index that this cluster member knows `node` to have stored.
    pub fn progress_of(&self, node: NodeId) -> u64 {
        self.replica.progress_of(node)
    }

    /// Returns the highest Raft log index that each other member is known to have stored, according to this simulated
    /// member.
    pub fn progress(&self) -> Vec<Reached> {
        self.replica.progress.all()
    }

    /// Whether this simulated cluster member serves the app, and the app's upstream targets are healthy.
    pub fn serves(&self, app: &AppName) -> bool {
        let proxy = self.proxy.lock().unwrap_or_else(PoisonError::into_inner);
        proxy.targets_healthy && proxy.serving_generation(app).is_some()
    }

    /// Injects faults into a simulated node's fake proxy: sets whether its upstream targets pass their health checks,
    /// and whether binding ports fails.
    pub fn set_faults(&self, targets_healthy: bool, bind_fails: bool) {
        let mut proxy = self.proxy.lock().unwrap_or_else(PoisonError::into_inner);
        (proxy.targets_healthy, proxy.bind_fails) = (targets_healthy, bind_fails);
    }
}

/// A simulated cluster member's handlers for node-to-node RPCs, equivalent to the real gRPC handlers in
/// `api::grpc::peers`.
impl Member {
    /// Handles a Raft AppendEntries request on a simulated cluster member. Returns `None` if the request was rejected
    /// or Raft has stopped.
    pub async fn append_entries(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendEntriesResponse<NodeId>> {
        self.replica.check_append(&request).ok()?;
        self.replica.record_leader_contact(&request.vote);
        self.replica.raft.append_entries(request).await.ok()
    }

    /// Whether this simulated leader passes a follower's AppendEntries response on to Raft. It does not if the response
    /// contradicts what the follower has acknowledged before, which shows that the follower has lost log entries.
    pub fn accepts(
        &self,
        follower: NodeId,
        request: &AppendEntriesRequest<TypeConfig>,
        response: &AppendEntriesResponse<NodeId>,
    ) -> bool {
        self.replica.peers.acknowledged.check(follower, SentAppend::from_request(request), response).is_ok()
    }

    pub fn record_caller(&self, request: &RecallRequest, address: &str) {
        if let Some(envelope) =
            request.envelope.as_ref().filter(|it| it.cluster_id == self.identity().cluster.0)
        {
            self.replica.record_caller(NodeId(envelope.from), address);
        }
    }

    pub async fn recall(&self, request: RecallRequest) -> Option<RecallReply> {
        self.replica.handle_recall(request).await
    }

    /// Handles a Raft RequestVote on a simulated node. Returns `None` if the candidate has left the cluster; a real
    /// node responds with an error in that case.
    pub async fn vote(
        &self,
        candidate: NodeId,
        request: VoteRequest<NodeId>,
    ) -> Option<Result<VoteResponse<NodeId>, RaftError<NodeId>>> {
        match self.replica.has_left(candidate) {
            true => None,
            false => Some(self.replica.vote(candidate, request, 0).await),
        }
    }

    pub fn handle_pre_vote(&self, candidate: NodeId, last: Option<LogId>) -> CanvassReply {
        self.replica.handle_pre_vote(candidate, last)
    }

    pub async fn install_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Option<SnapshotResponse<NodeId>> {
        self.replica.check_snapshot(&vote, snapshot.meta.last_log_id).ok()?;
        self.replica.record_leader_contact(&vote);
        self.replica.raft.install_full_snapshot(vote, snapshot).await.ok()
    }
}

/// Describes what has not converged in the simulated cluster after all injected faults have ended, based on the applied
/// state of the first member.
pub fn convergence_error(members: &[Arc<Member>]) -> Option<String> {
    let fleet = members.first()?.fleet();
    let proxies: Vec<_> = members
        .iter()
        .map(|member| (member.replica.me(), member.proxy.lock().unwrap_or_else(PoisonError::into_inner)))
        .collect();
    convergence::convergence_error(&fleet, proxies.iter().map(|(node, proxies)| (*node, &**proxies)))
}
