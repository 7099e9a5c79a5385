//! The composition root: builds every part, owns every task, orders start and shutdown.
//!
//! Traffic comes first and goes last. At start (see `start`) the agent brings back what the node served last, before the store is
//! opened. At the end the proxy drains while Raft still votes. A store that fails is closed and opened anew while
//! traffic goes on. The control plane has its own runtime and threads, so neither a slow disk nor an election delays a
//! byte.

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
    agent::{self, Agent, CrashJournal},
    allocator,
    balancer::{
        self,
        app_health::{AppHealthMap, evaluate_app_health},
    },
    balancer_addresses,
    bootstrap::BootstrapElection,
    certificates,
    config::Config,
    consistency::{self, Destination},
    disk, elections, extensions, fd_limit, join,
    last_known_good::{self, ServingState},
    leader_status, logging, member_update, membership,
    metrics::{self, Exporter},
    rejoin::Rejoin,
    replica::{self, FIRST_NODE, Replica},
    rollout,
    security::{self, BootstrapAdmin, BootstrapResult},
    server::error::ApiError,
    traffic_history::TrafficHistory,
    wasm_modules,
};

mod restart;
mod start;
mod systemd;
pub(crate) mod upgrade;

use restart::StoreOpenResult;
use upgrade::{UpgradeState, new_process::OldProcess, supervisor};

/// Threads of the control plane. It waits for disks and peers; it does not compute.
const CONTROL_THREADS: usize = 2;
/// Descriptors that clients cannot use up: the store, peers, health checks, the command line.
const RESERVED_FDS: u64 = 256;
/// How long `cluster init` waits for the cluster to elect its only member.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);
/// A session that a balancer began before it was told may take this long to arrive: a lost SYN comes again
/// after a second (RFC 6298 §2).
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(1_200);
/// How long the fleet may take to learn that this node stops: a report and a log entry. Without a quorum it never does.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an ended connection of the control plane may take to go away.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node until SIGTERM or SIGINT. A second signal cuts the drain short.
pub fn run(config: Config) -> anyhow::Result<()> {
    logging::init(&config)?;
    run_node(config, None)
}

/// The same for a process that a running node has started to take over from it.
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
        // The fleet has judged who may claim what, and numbers generations by the log.
        names: NamesPolicy::NewestGeneration,
    };
    let proxy = Proxy::start_with(settings, extensions::registered()).context("start the traffic workers")?;
    let control = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name(security::CONTROL_THREAD)
        .enable_all()
        .build()
        .context("start the control runtime")?;
    let supervisor_signals =
        control.block_on(async { Node::start(config, proxy, exporter, old_process).await?.run().await })?;
    match supervisor_signals {
        Some(signals) => supervisor::exec_supervisor(control, signals),
        None => Ok(()),
    }
}

/// Takes as many descriptors as the process may have, and keeps some of them from the clients: a node that has none left
/// answers no health check and no command either.
fn apply_fd_limit(mut config: Config) -> Config {
    let Some(allowed) = fd_limit::raise_nofile() else { return config };
    // A client that is served has a connection to a target as well.
    let clients = usize::try_from(allowed.saturating_sub(RESERVED_FDS) / 2).unwrap_or(usize::MAX).max(1);
    if config.max_connections == 0 || config.max_connections > clients {
        info!(
            descriptors = allowed,
            connections = clients,
            "the open files that the process may have are enough for so many connections at once; LimitNOFILE or `ulimit -n` raises it"
        );
        config.max_connections = clients;
    }
    config
}

/// What the gRPC and HTTP services see of the node.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub(crate) config: Arc<Config>,
    pub(crate) proxy: Proxy,
    /// `None` until the node belongs to a cluster.
    pub(crate) replica: watch::Receiver<Option<Arc<Replica>>>,
    pub(crate) requests: mpsc::Sender<MembershipRequest>,
    /// What the node is asked to serve and what runs; `None` until there is something that it may have to serve.
    pub(crate) serving: watch::Receiver<Option<ServingState>>,
    /// Set once the node has been asked to stop: it is no longer ready.
    pub(crate) stopping: CancellationToken,
    /// The lots that decide which node makes the cluster, while there is none.
    pub(crate) bootstrap: Arc<BootstrapElection>,
    /// Whether the node belonged to a cluster before it started. Until it has its replica, it is on its way back there.
    pub(crate) was_member: Arc<AtomicBool>,
    /// What the apps had to do here in the last minutes.
    pub(crate) traffic: Arc<TrafficHistory>,
    pub(crate) exporter: Exporter,
}

impl NodeContext {
    pub(crate) fn replica(&self) -> Result<Arc<Replica>, ApiError> {
        let absent =
            || if self.was_member.load(Ordering::Relaxed) { ApiError::Starting } else { ApiError::NoCluster };
        self.replica.borrow().clone().ok_or_else(absent)
    }

    /// The newest fleet that this node knows; while its log comes back that is the one that it served last.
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

    /// The fleet of a node that has rejoined and still serves the state of its former id, which may be another history.
    pub(crate) fn fleet_after_rejoin(&self) -> Option<Arc<Fleet>> {
        let replica = self.replica.borrow().clone()?;
        let served = self.serving.borrow().as_ref()?.desired.borrow().identity.clone();
        (served != replica.identity).then(|| replica.fleet())
    }

    /// State of each app on this node now.
    pub(crate) fn app_health(&self, serving: &ServingState) -> AppHealthMap {
        let LastKnownGood { identity, fleet } = serving.desired.borrow().clone();
        evaluate_app_health(&fleet, identity.node, &self.proxy.status(), self.stopping.is_cancelled())
    }
}

/// A request to bring this node into a cluster, served one at a time by the node itself.
pub(crate) enum MembershipRequest {
    /// `founder`: `None` makes an open cluster.
    Init {
        name: String,
        admin: Option<BootstrapAdmin>,
        reply: oneshot::Sender<Result<(Identity, BootstrapResult), ApiError>>,
    },
    Join {
        addresses: Vec<String>,
        reply: oneshot::Sender<Result<Identity, ApiError>>,
    },
    /// Found the cluster anew, with this node as its only member.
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
    /// Tasks that run as long as the node. One that ends by itself ends the node.
    tasks: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
    /// Those that work on the replica, and end with it; `None` without a cluster.
    member_tasks: Option<MemberTasks>,
    serving: watch::Sender<Option<ServingState>>,
    /// Where it is remembered what this node serves, until a task has it.
    last_known_good_file: Option<LastKnownGoodFile>,
    /// The store, while it is being opened.
    opening: JoinSet<StoreOpenResult>,
    /// An interrupted rejoin, while it waits for a disk that can take a new store.
    postponed_rejoin: JoinSet<Rejoin>,
    /// Set when the ports are being closed: the agent acts no more.
    closing: CancellationToken,
    /// The cluster has removed this node.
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

    /// Returns the signals it listened to if the process has to stay for others, see `keep`.
    async fn run(mut self) -> anyhow::Result<Option<supervisor::StopSignals>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let outcome = loop {
            // Cancel-safe: signals, channels and JoinSets lose nothing.
            let handled = tokio::select! {
                _ = terminate.recv() => break Ok(None),
                () = self.removed.cancelled() => {
                    warn!("this node has been removed from the cluster; to come back as a new one it needs an empty data directory");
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
            error!(error = format!("{err:#}"), "node stops: a part of it ended");
        }
        // Cancel-safe: a second signal only shortens the wait.
        tokio::select! {
            () = self.shutdown() => {}
            _ = terminate.recv() => warn!("second signal: sessions are cut"),
            _ = interrupt.recv() => warn!("second signal: sessions are cut"),
        }
        outcome.map(|_| None)
    }

    /// Sessions first, while Raft still counts this node; then the tasks; then Raft itself.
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

    /// Lets another voter lead, if this node does: changes go on while it waits for its sessions.
    async fn transfer_leadership(&self) {
        let Some(replica) = self.replica.borrow().clone().filter(|replica| replica.leader_term().is_some())
        else {
            return;
        };
        let Some(to) = elections::pick_transferee(&replica) else { return };
        if let Err(err) = elections::transfer_leadership(&replica, to).await {
            warn!(%to, error = format!("{err:#}"), "leadership not handed over");
        }
    }

    /// While a balancer that the fleet tells may send sessions here the ports stay open, for half of the time
    /// there is, as in a drain. One that is not told finds out by its own checks.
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
            info!("no balancer sends anything new");
            tokio::time::sleep(IN_FLIGHT_GRACE.min(half)).await;
        } else {
            warn!(?half, "the balancers have not confirmed that they send nothing new");
        }
    }

    /// Else the fleet would call it down when it is gone, above all when the one that knows is this one.
    async fn announce_shutdown(&self) {
        let Some(replica) = self.replica.borrow().clone() else { return };
        let me = replica.me();
        if replica.leader().is_some() {
            let mut fleet = replica.fleet.clone();
            let recorded = fleet.wait_for(|fleet| fleet.absences.contains_key(&me));
            drop(tokio::time::timeout(ANNOUNCE_TIMEOUT, recorded).await);
        }
    }

    /// An error here is the end of the node; a refusal is only an answer.
    async fn handle_request(&mut self, request: MembershipRequest) -> anyhow::Result<()> {
        // The client may have gone; the cluster is there all the same.
        match request {
            MembershipRequest::Init { name, admin, reply } => drop(reply.send(self.init(name, admin).await?)),
            MembershipRequest::Join { addresses, reply } => drop(reply.send(self.join(&addresses).await?)),
            MembershipRequest::Recover { reply } => drop(reply.send(self.recover().await?)),
            MembershipRequest::Rejoin { destination } => self.rejoin(destination).await?,
        }
        Ok(())
    }

    /// Starts the agent on `served`, unless it runs already. From here on it serves, whatever becomes of the store.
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
        self.spawn("fronts", balancer_addresses::run(self.shared.clone(), desired.subscribe()));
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
        let replica = self.replica.borrow().clone().context("a created node has a replica")?;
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
            .context("create the store")?;
        self.start_replica(opened).await
    }

    async fn start_replica(&mut self, opened: OpenedStore) -> anyhow::Result<()> {
        let (replica, proposer) = Replica::start(opened, &self.shared.config).await?;
        self.start_member_tasks(replica, proposer).await
    }

    /// Starts every task that works on the replica, in place of those that worked on another one.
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
        tasks.spawn("lead", leader_status::watch(replica.clone()));
        tasks.spawn("fitness", elections::transfer_when_ineligible(replica.clone()));
        tasks.spawn("report", agent::report(replica.clone(), running, proxy, self.shared.stopping.clone()));
        tasks.spawn("announce", member_update::run(replica.clone(), self.shared.config.join.clone()));
        tasks.spawn("membership", membership::run(replica.clone()));
        tasks.spawn("certificate", security::renewal_loop(replica.clone(), self.shared.config.clone()));
        tasks.spawn("rollout", rollout::run(replica.clone()));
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

    /// Spawns a task that runs as long as the node. The task may be dropped wherever it waits.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(run_until_cancelled(self.stop.clone(), name, task));
    }

    /// Why this node can enter no cluster: it is in one, or is on its way back there while its store is being opened.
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
    /// Spawns a task that runs as long as the membership. It may be dropped wherever it waits: its work is in the log.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(run_until_cancelled(self.stop.clone(), name, task));
    }
}

async fn run_until_cancelled(
    stop: CancellationToken,
    name: &'static str,
    task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
) -> anyhow::Result<()> {
    // Cancel-safe: such tasks may be dropped wherever they wait.
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        ended = task => ended.context(name),
    }
}

fn task_result(ended: Result<anyhow::Result<()>, JoinError>) -> anyhow::Result<()> {
    ended?
}

/// `None`: there is no membership, or all of it has ended.
async fn next_member_task(
    member_tasks: &mut Option<MemberTasks>,
) -> Option<Result<anyhow::Result<()>, JoinError>> {
    member_tasks.as_mut()?.tasks.join_next().await
}
