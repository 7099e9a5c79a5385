//! The composition root: builds every component, owns every task, and orders startup and shutdown.
//!
//! Traffic starts first and stops last. At startup (see `start`) the agent restores the last known good state before
//! the store is opened. At shutdown the proxy drains while the node is still a Raft member. A failed store is closed
//! and reopened while traffic continues. The control plane has its own runtime and threads, so neither a slow disk nor
//! an election delays traffic.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, bail};
use flotilla_proxy::{Proxy, ProxyConfig, config::NamesPolicy};
use flotilla_raft_store::{
    Balancer, BalancerKind, ClusterId, Fleet, Identity, LastKnownGood, LastKnownGoodFile, OpenedStore,
    ProposerTask, Store,
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, oneshot, watch},
    task::{JoinError, JoinSet},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::{
    agent::{
        self, Agent, CrashJournal, extensions,
        last_known_good::{self, ServingState},
        wasm_modules,
    },
    balancer::{
        self, addresses,
        app_health::{AppHealthMap, evaluate_app_health},
    },
    certificates,
    cluster::{bootstrap::BootstrapElection, join, member_update, rejoin::Rejoin},
    config::Config,
    coordinator,
    error::ApiError,
    host::{allocator, fd_limit},
    raft::{
        consistency::{self, Destination},
        disk, elections, leader_status, membership,
        replica::{self, FIRST_NODE, Replica},
    },
    security::{self, BootstrapAdmin, BootstrapResult},
    telemetry::{
        logging,
        metrics::{self, Exporter},
        traffic_history::TrafficHistory,
    },
};

mod restart;
mod start;
mod systemd;
pub(crate) mod upgrade;

use restart::StoreOpenResult;
use upgrade::{UpgradeState, new_process::OldProcess, supervisor};

/// Number of control plane threads. The control plane mostly waits for disks and peers, so few are enough.
const CONTROL_THREADS: usize = 2;
/// File descriptors that clients cannot use up, reserved for the store, peers, health checks and the CLI.
const RESERVED_FDS: u64 = 256;
/// How long `cluster init` waits for the cluster to elect its only member.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection that a balancer opened before its update may take to arrive: a lost SYN is retransmitted after
/// one second (RFC 6298 §2).
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(1_200);
/// How long to wait for the cluster to record that this node is stopping, which takes a report and a log entry. Without
/// a quorum it never does.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long control plane tasks and their connections may take to stop before they are aborted.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node until SIGTERM or SIGINT. A second signal aborts the drain.
pub fn run(config: Config) -> anyhow::Result<()> {
    logging::init(&config)?;
    run_node(config, None)
}

/// Runs a node like `run`, as the new process of a binary upgrade that a running node has started.
pub fn take_over(config: Config) -> anyhow::Result<()> {
    logging::init(&config)?;
    let old_process = OldProcess::handshake()?;
    run_node(Config { workers: old_process.workers(), ..config }, Some(old_process))
}

fn run_node(config: Config, old_process: Option<OldProcess>) -> anyhow::Result<()> {
    let config = apply_fd_limit(config);
    let exporter = metrics::install(config.series_max)?;
    let settings = ProxyConfig {
        workers: config.workers,
        close_horizon: None,
        max_connections: config.max_connections,
        max_connections_per_source: config.max_connections_per_source,
        source_bound_from: config.source_bound_from,
        memory_budget: config.memory_budget,
        proxy_header_timeout: config.proxy_header_timeout,
        hello_timeout: config.hello_timeout,
        http2: config.http2,
        zone: Some(config.zone.clone()),
        name_server: None,
        give_back: allocator::release_memory,
        // The control plane has already validated host name ownership, and numbers generations by log index.
        names: NamesPolicy::NewestGeneration,
    };
    let proxy = Proxy::start_with(settings, extensions::registered())
        .context("failed to start the traffic workers")?;
    let control = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name(security::CONTROL_THREAD)
        .enable_all()
        .build()
        .context("failed to start the control plane runtime")?;
    let supervisor_signals =
        control.block_on(async { Node::start(config, proxy, exporter, old_process).await?.run().await })?;
    match supervisor_signals {
        Some(signals) => supervisor::exec_supervisor(control, signals),
        None => Ok(()),
    }
}

/// Raises the file descriptor limit to its maximum, and caps `max_connections` so that some descriptors stay reserved.
/// A node without free descriptors could not respond to health checks or commands.
fn apply_fd_limit(mut config: Config) -> Config {
    let Some(allowed) = fd_limit::raise_nofile() else { return config };
    // Each client connection also needs an upstream connection.
    let clients = usize::try_from(allowed.saturating_sub(RESERVED_FDS) / 2).unwrap_or(usize::MAX).max(1);
    if config.max_connections == 0 || config.max_connections > clients {
        info!(
            descriptors = allowed,
            connections = clients,
            "concurrent connections are capped by the open file limit; raise it with LimitNOFILE or `ulimit -n`"
        );
        config.max_connections = clients;
    }
    config
}

/// The node state that is shared with the gRPC and HTTP services.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub(crate) config: Arc<Config>,
    pub(crate) proxy: Proxy,
    /// `None` until the node belongs to a cluster.
    pub(crate) replica: watch::Receiver<Option<Arc<Replica>>>,
    pub(crate) requests: mpsc::Sender<MembershipRequest>,
    /// The desired and the running state of this node; `None` until the agent has started.
    pub(crate) serving: watch::Receiver<Option<ServingState>>,
    /// Cancelled when shutdown begins. From then on the node is not ready.
    pub(crate) stopping: CancellationToken,
    /// The election that decides which node creates the cluster, while there is none.
    pub(crate) bootstrap: Arc<BootstrapElection>,
    /// Whether the node was a cluster member before it started. If so, it counts as starting until it has a replica.
    pub(crate) was_member: Arc<AtomicBool>,
    /// Each app's traffic on this node in the last few minutes.
    pub(crate) traffic: Arc<TrafficHistory>,
    pub(crate) exporter: Exporter,
}

impl NodeContext {
    pub(crate) fn replica(&self) -> Result<Arc<Replica>, ApiError> {
        let absent =
            || if self.was_member.load(Ordering::Relaxed) { ApiError::Starting } else { ApiError::NoCluster };
        self.replica.borrow().clone().ok_or_else(absent)
    }

    /// The newest fleet state on this node. While the log is being replayed, that is the last known good state.
    pub(crate) fn fleet(&self) -> Option<Arc<Fleet>> {
        let applied = self.replica.borrow().as_ref().map(|replica| replica.fleet());
        let served = self.serving.borrow().as_ref().map(|serving| serving.desired.borrow().fleet.clone());
        let is_behind = |applied: &Fleet, served: &Fleet| {
            let is_other_cluster =
                !applied.cluster.id.0.is_empty() && applied.cluster.id != served.cluster.id;
            applied.index < served.index && !is_other_cluster
        };
        match (applied, served) {
            (Some(applied), Some(served)) if is_behind(&applied, &served) => Some(served),
            (applied, served) => applied.or(served),
        }
    }

    /// The applied fleet state if the node has rejoined but still serves the state of its former id, whose history may
    /// differ.
    pub(crate) fn fleet_after_rejoin(&self) -> Option<Arc<Fleet>> {
        let replica = self.replica.borrow().clone()?;
        let served = self.serving.borrow().as_ref()?.desired.borrow().identity.clone();
        (served != replica.identity).then(|| replica.fleet())
    }

    /// Returns the current health of each app on this node.
    pub(crate) fn app_health(&self, serving: &ServingState) -> AppHealthMap {
        let LastKnownGood { identity, fleet } = serving.desired.borrow().clone();
        evaluate_app_health(&fleet, identity.node, &self.proxy.status(), self.stopping.is_cancelled())
    }
}

/// A request to make this node a cluster member. The node's main loop handles one at a time.
pub(crate) enum MembershipRequest {
    /// Create a cluster. Without an `admin`, the cluster does not use mTLS.
    Init {
        name: String,
        admin: Option<BootstrapAdmin>,
        reply: oneshot::Sender<Result<(Identity, BootstrapResult), ApiError>>,
    },
    Join {
        addresses: Vec<String>,
        reply: oneshot::Sender<Result<Identity, ApiError>>,
    },
    /// Force a new cluster from this node's state, with this node as its only member.
    Recover {
        reply: oneshot::Sender<Result<Identity, ApiError>>,
    },
    /// Set the store aside, and join under a new id.
    Rejoin {
        destination: Destination,
    },
}

struct MemberTasks {
    tasks: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
}

struct Node {
    shared: NodeContext,
    replica: watch::Sender<Option<Arc<Replica>>>,
    requests: mpsc::Receiver<MembershipRequest>,
    /// Tasks that run as long as the node. If one fails, the node stops.
    tasks: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
    /// The tasks that use the replica and stop with it; `None` without a cluster.
    member_tasks: Option<MemberTasks>,
    serving: watch::Sender<Option<ServingState>>,
    /// The file for the last known good state, until the task that writes it takes ownership.
    last_known_good_file: Option<LastKnownGoodFile>,
    /// The task that opens the store, while it is running.
    opening: JoinSet<StoreOpenResult>,
    /// An interrupted rejoin, while it waits for the disk to allow creating a new store.
    postponed_rejoin: JoinSet<Rejoin>,
    /// Cancelled when the listeners are about to close, which stops the agent.
    closing: CancellationToken,
    /// Cancelled when the cluster has removed this node.
    removed: CancellationToken,
    exporter: Exporter,
    upgrades: UpgradeState,
}

impl Node {
    fn new(config: Config, proxy: Proxy, exporter: Exporter, upgrades: UpgradeState) -> Self {
        let (replica, replica_watch) = watch::channel(None);
        let (requests_in, requests) = mpsc::channel(1);
        let (serving, serving_watch) = watch::channel(None);
        let shared = NodeContext {
            config: Arc::new(config),
            proxy,
            replica: replica_watch,
            requests: requests_in,
            serving: serving_watch,
            stopping: CancellationToken::new(),
            bootstrap: Arc::default(),
            was_member: Arc::default(),
            traffic: Arc::default(),
            exporter: exporter.clone(),
        };
        Self {
            shared,
            replica,
            requests,
            tasks: JoinSet::new(),
            stop: CancellationToken::new(),
            member_tasks: None,
            serving,
            last_known_good_file: None,
            opening: JoinSet::new(),
            postponed_rejoin: JoinSet::new(),
            closing: CancellationToken::new(),
            removed: CancellationToken::new(),
            exporter,
            upgrades,
        }
    }

    /// Runs the main loop. Returns the stop signal streams if the process must stay as the supervisor after an upgrade.
    async fn run(mut self) -> anyhow::Result<Option<supervisor::StopSignals>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let outcome = loop {
            // Cancel-safe: signals, channels and JoinSets lose nothing.
            let handled = tokio::select! {
                _ = terminate.recv() => break Ok(None),
                () = self.removed.cancelled() => {
                    warn!("this node has been removed from the cluster; to join as a new node it needs an empty data directory");
                    break Ok(None);
                }
                _ = interrupt.recv() => break Ok(None),
                Some(request) = self.requests.recv() => self.handle_request(request).await,
                Some(result) = self.opening.join_next() => self.resume_membership(result).await,
                Some(Ok(rejoin)) = self.postponed_rejoin.join_next() => self.rejoin_with_new_id(rejoin).await,
                event = self.upgrades.next_event() => match self.upgrade(event).await {
                    Ok(None) => Ok(()),
                    ended => break ended,
                },
                Some(ended) = self.tasks.join_next() => task_result(ended),
                Some(ended) = next_member_task(&mut self.member_tasks) => self.handle_member_task_exit(task_result(ended)).await,
            };
            if let Err(err) = handled {
                break Err(err);
            }
        };
        if let Ok(Some(_)) = &outcome {
            return self.drain_after_upgrade(supervisor::StopSignals { terminate, interrupt }).await;
        }
        if let Err(err) = &outcome {
            error!(error = format!("{err:#}"), "stopping the node because a task failed");
        }
        // Cancel-safe: a second signal only shortens the wait.
        tokio::select! {
            () = self.shutdown() => {}
            _ = terminate.recv() => warn!("received a second signal; aborting open sessions"),
            _ = interrupt.recv() => warn!("received a second signal; aborting open sessions"),
        }
        outcome.map(|_| None)
    }

    /// Shuts down in order: drains sessions while the node is still a Raft member, then stops the tasks, then Raft.
    async fn shutdown(&mut self) {
        info!(sessions = self.shared.proxy.connections(), "stopping");
        let started = Instant::now();
        self.shared.stopping.cancel();
        self.transfer_leadership().await;
        self.wait_for_balancers().await;
        let remaining = self.shared.config.drain.saturating_sub(started.elapsed());
        self.closing.cancel();
        tokio::join!(self.shared.proxy.clone().shutdown(remaining), self.announce_shutdown());
        self.stop.cancel();
        let ended = async {
            while next_member_task(&mut self.member_tasks).await.is_some() {}
            while self.tasks.join_next().await.is_some() {}
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            self.member_tasks = None;
            self.tasks.shutdown().await;
        }
        if let Some(replica) = self.replica.borrow().clone()
            && let Err(err) = replica.raft.shutdown().await
        {
            warn!(error = %err, "Raft did not stop cleanly");
        }
        info!("stopped");
    }

    /// If this node is the leader, transfers leadership to another voter, so that changes continue during the drain.
    async fn transfer_leadership(&self) {
        let Some(replica) = self.replica.borrow().clone().filter(|replica| replica.leader_term().is_some())
        else {
            return;
        };
        let Some(to) = elections::pick_transferee(&replica) else { return };
        if let Err(err) = elections::transfer_leadership(&replica, to).await {
            warn!(%to, error = format!("{err:#}"), "failed to transfer leadership");
        }
    }

    /// Keeps the listeners open until all managed balancers have stopped sending new sessions, for at most half of the
    /// drain timeout. Unmanaged balancers notice the shutdown through their own health checks.
    async fn wait_for_balancers(&self) {
        let Some(replica) = self.replica.borrow().clone() else { return };
        let is_managed = |balancer: &Arc<Balancer>| !matches!(balancer.kind, BalancerKind::TcpCheck { .. });
        if !replica.fleet().balancers.values().any(is_managed) {
            return;
        }
        let half = self.shared.config.drain / 2;
        let mut drained = replica.drained_by_balancers.subscribe();
        let confirmed = tokio::time::timeout(half, drained.wait_for(|drained| *drained)).await.is_ok();
        if confirmed {
            info!("all balancers have stopped sending new sessions");
            tokio::time::sleep(IN_FLIGHT_GRACE.min(half)).await;
        } else {
            warn!(?half, "timed out waiting for the balancers to stop sending new sessions");
        }
    }

    /// Waits until the cluster has recorded this node's shutdown. Otherwise the node would be reported as down,
    /// especially if it is the leader and so the only one that knows.
    async fn announce_shutdown(&self) {
        let Some(replica) = self.replica.borrow().clone() else { return };
        let me = replica.me();
        if replica.leader().is_some() {
            let mut fleet = replica.fleet.clone();
            let recorded = fleet.wait_for(|fleet| fleet.absences.contains_key(&me));
            drop(tokio::time::timeout(ANNOUNCE_TIMEOUT, recorded).await);
        }
    }

    /// Handles a membership request. A returned error stops the node; a rejection is only sent to the client.
    async fn handle_request(&mut self, request: MembershipRequest) -> anyhow::Result<()> {
        // The client may have disconnected; the request takes effect anyway.
        match request {
            MembershipRequest::Init { name, admin, reply } => drop(reply.send(self.init(name, admin).await?)),
            MembershipRequest::Join { addresses, reply } => drop(reply.send(self.join(&addresses).await?)),
            MembershipRequest::Recover { reply } => drop(reply.send(self.recover().await?)),
            MembershipRequest::Rejoin { destination } => self.rejoin(destination).await?,
        }
        Ok(())
    }

    /// Starts the agent with the state `served`, unless it is already running. From then on the node serves traffic
    /// even if the store fails.
    fn start_agent(&mut self, served: LastKnownGood) -> ServingState {
        if let Some(serving) = self.serving.borrow().clone() {
            return serving;
        }
        let config = &self.shared.config;
        let (desired, receiver) = watch::channel(served);
        let (agent, running) = Agent::from_config(
            receiver,
            self.shared.proxy.clone(),
            config,
            CrashJournal::open(&config.data_dir),
        );
        self.spawn("balancer addresses", addresses::run(self.shared.clone(), desired.subscribe()));
        self.spawn("agent", agent.run(self.closing.clone()));
        if let Some(file) = self.last_known_good_file.take() {
            self.tasks.spawn(last_known_good::persist(file, desired.subscribe(), self.stop.clone()));
        }
        let serving = ServingState { desired, running };
        self.serving.send_replace(Some(serving.clone()));
        serving
    }

    async fn init(
        &mut self,
        name: String,
        admin: Option<BootstrapAdmin>,
    ) -> anyhow::Result<Result<(Identity, BootstrapResult), ApiError>> {
        if let Some(error) = self.existing_cluster_error() {
            return Ok(Err(error));
        }
        if let Some(Rejoin { cluster: id, cluster_name: name, .. }) =
            Rejoin::read(&self.shared.config.data_dir)?
        {
            return Ok(Err(ApiError::AlreadyInCluster { id, name }));
        }
        let identity = Identity {
            cluster: ClusterId(format!("{:032x}", rand::random::<u128>())),
            cluster_name: name,
            node: FIRST_NODE,
            node_name: self.shared.config.name.clone(),
        };
        let credentials = match &admin {
            Some(admin) => security::bootstrap_cluster(&self.shared.config, &identity.cluster, admin)?,
            None => BootstrapResult::default(),
        };
        self.create_store(&identity).await?;
        let replica = self.replica.borrow().clone().context("no replica after creating the store")?;
        let mut fleet = replica.fleet.clone();
        let initialised = fleet.wait_for(|fleet| fleet.cluster.id == identity.cluster);
        match tokio::time::timeout(INIT_TIMEOUT, initialised).await {
            Ok(Ok(_)) => Ok(Ok((identity, credentials))),
            Ok(Err(_)) => bail!("the store stopped"),
            Err(_) => Ok(Err(ApiError::NoLeader)),
        }
    }

    async fn join(&mut self, addresses: &[String]) -> anyhow::Result<Result<Identity, ApiError>> {
        if let Some(error) = self.existing_cluster_error() {
            return Ok(Err(error));
        }
        match join::request_admission(&self.shared.config, addresses).await {
            Ok(identity) => {
                self.create_store(&identity).await?;
                Ok(Ok(identity))
            }
            Err(error) => Ok(Err(error)),
        }
    }

    async fn create_store(&mut self, identity: &Identity) -> anyhow::Result<()> {
        let config = &self.shared.config;
        let opened = Store::create(&config.data_dir, identity, config.store_options())
            .await
            .context("failed to create the store")?;
        self.start_replica(opened).await
    }

    async fn start_replica(&mut self, opened: OpenedStore) -> anyhow::Result<()> {
        let (replica, proposer) = Replica::start(opened, &self.shared.config).await?;
        self.start_member_tasks(replica, proposer).await
    }

    /// Starts all tasks that use the replica, after stopping those of the previous replica.
    async fn start_member_tasks(
        &mut self,
        replica: Arc<Replica>,
        proposer: ProposerTask,
    ) -> anyhow::Result<()> {
        security::track_fleet(&replica, &self.shared.config);
        self.stop_replica().await;
        let serving =
            self.start_agent(LastKnownGood { identity: replica.identity.clone(), fleet: replica.fleet() });
        replica.app_health.send_replace(Arc::new(self.shared.app_health(&serving)));
        let mut tasks = MemberTasks { tasks: JoinSet::new(), stop: self.stop.child_token() };
        let (proxy, running) = (self.shared.proxy.clone(), serving.running.clone());
        tasks.spawn("proposer", async move {
            proposer.run().await;
            Ok(())
        });
        tasks.spawn("serving", serving.publish_applied(replica.clone()));
        tasks.spawn("store", replica::monitor(replica.clone()));
        tasks.spawn("disk", disk::watch(replica.clone()));
        let voter = replica.clone();
        let send_pre_vote = move |node, last| elections::send_pre_vote(voter.clone(), node, last);
        tasks.spawn("elections", elections::run(replica.clone(), send_pre_vote));
        tasks.spawn(
            "progress",
            consistency::progress::persist(replica.clone(), self.shared.config.data_dir.clone()),
        );
        tasks.spawn("leader status", leader_status::watch(replica.clone()));
        tasks.spawn("leadership transfer", elections::transfer_when_ineligible(replica.clone()));
        tasks.spawn("report", agent::report(replica.clone(), running, proxy, self.shared.stopping.clone()));
        tasks.spawn("announce", member_update::run(replica.clone(), self.shared.config.join.clone()));
        tasks.spawn("membership", membership::run(replica.clone()));
        tasks.spawn("certificate", security::renewal_loop(replica.clone(), self.shared.config.clone()));
        tasks.spawn("rollout", coordinator::run(replica.clone()));
        tasks.spawn("modules", wasm_modules::run(replica.clone()));
        tasks.spawn("certificates", certificates::run(replica.clone(), self.shared.config.clone()));
        tasks.spawn("balancer", balancer::run(replica.clone()));
        tasks.spawn(
            "consistency",
            consistency::run(
                replica.clone(),
                self.shared.config.join.clone(),
                self.removed.clone(),
                self.shared.requests.clone(),
            ),
        );
        tasks.spawn(
            "checks",
            balancer::checks::run(
                replica.clone(),
                self.shared.proxy.clone(),
                self.shared.config.clone(),
                self.shared.stopping.clone(),
            ),
        );
        self.member_tasks = Some(tasks);
        self.replica.send_replace(Some(replica));
        Ok(())
    }

    /// Spawns a task that runs as long as the node. The task may be dropped at any await point.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(run_until_cancelled(self.stop.clone(), name, task));
    }

    /// Returns an error for init and join requests if this node already belongs to a cluster, or is still opening its
    /// store.
    fn existing_cluster_error(&self) -> Option<ApiError> {
        let identity = match &self.member_tasks {
            Some(_) => self.replica.borrow().as_ref().map(|replica| replica.identity.clone()),
            None if self.opening.is_empty() => None,
            None => {
                Store::read_identity(&self.shared.config.data_dir).ok().flatten().or_else(|| self.identity())
            }
        };
        let Identity { cluster, cluster_name, .. } = identity?;
        Some(ApiError::AlreadyInCluster { id: cluster.to_string(), name: cluster_name })
    }
}

impl MemberTasks {
    /// Spawns a task that runs as long as the replica. It may be dropped at any await point, because its progress is in
    /// the Raft log.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(run_until_cancelled(self.stop.clone(), name, task));
    }
}

async fn run_until_cancelled(
    stop: CancellationToken,
    name: &'static str,
    task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> anyhow::Result<()> {
    // Cancel-safe: these tasks may be dropped at any await point.
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        ended = task => ended.context(name),
    }
}

fn task_result(ended: Result<anyhow::Result<()>, JoinError>) -> anyhow::Result<()> {
    ended?
}

/// Waits for the next member task to finish; `None` if there are none.
async fn next_member_task(
    member_tasks: &mut Option<MemberTasks>,
) -> Option<Result<anyhow::Result<()>, JoinError>> {
    member_tasks.as_mut()?.tasks.join_next().await
}
