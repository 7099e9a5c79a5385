//! The node's entry point: builds every component, owns every task, and orders startup and shutdown.
//!
//! Traffic starts first and stops last. At startup (see `start`) the agent, which applies the cluster state to the
//! proxy, restores the last known good state before the Raft store is opened. At shutdown the proxy drains while the
//! node is still a Raft member. A failed store is closed and reopened while traffic continues. The control plane has
//! its own runtime and threads, so neither a slow disk nor an election delays traffic.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use flotilla_proxy::{Proxy, ProxyConfig, model::NamesPolicy};
use flotilla_raft_store::{
    ClusterId, Identity, LastKnownGood, LastKnownGoodFile, OpenedStore, ProposerTask, Store,
};
use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::{
    sync::{mpsc, watch},
    task::{JoinError, JoinSet},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::{
    agent::{
        self, Agent, CrashJournal, extensions,
        last_known_good::{self, ServingState},
        paused_apps::PausedAppUpdater,
        wasm_modules,
    },
    api::context::{Components, ControlPlane, NodeContext},
    balancer::{
        self, addresses,
        local::{LocalReadiness, Start},
    },
    certificates::{self, RoutesTo},
    cluster::{
        handle::{MembershipHandle, MembershipRequest},
        join, member_update,
        rejoin::{self, Rejoin},
        ticket_keys::SharedTicketKeys,
        traffic_address,
    },
    config::Config,
    coordinator::{self, CoordinatorContext},
    discovery::{self, EndpointExchange},
    error::ApiError,
    host::{allocator, fd_limit},
    limits::FleetLimits,
    oidc_sessions::OidcSessions,
    raft::{
        consistency, disk, elections, leader_status, link_probe, membership,
        peer::Connector,
        replica::{self, FIRST_NODE, Replica},
        watchdog,
    },
    restrictions::{self, Restrictions},
    security::{self, BootstrapAdmin, BootstrapResult, Credentials, DecryptedSecrets},
    telemetry::{
        log_queue::FlushOnDrop,
        logging,
        metrics::{self, Exporter},
    },
};

mod leave;
mod restart;
mod self_check;
mod start;
mod systemd;
pub(crate) mod upgrade;

use restart::StoreOpenResult;
use upgrade::{UpgradeState, new_process::OldProcess, supervisor};

/// Number of control plane threads. Most of them sleep, except on the leader of a large cluster during a large change.
/// With fewer, its heartbeats would then queue for seconds behind reports, watches and its own agent.
const CONTROL_THREADS: usize = 8;
/// Number of file descriptors that client connections cannot use up, reserved for the Raft store, connections to other
/// nodes, health checks and the CLI.
const RESERVED_FDS: u64 = 256;
/// How long `cluster init` waits for the cluster to elect its only member.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the cluster to record that this node is stopping, which takes a report to the leader and a Raft
/// log entry. Without a quorum it is never recorded.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long control plane tasks and their connections may take to stop before they are aborted.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node until SIGTERM or SIGINT. A further SIGINT aborts the drain.
pub fn run(config: Config) -> anyhow::Result<()> {
    let _log = init_logging(&config)?;
    run_node(config, None)
}

/// Runs a node like `run`, as the new process of a binary upgrade that a running node has started.
pub fn take_over(config: Config) -> anyhow::Result<()> {
    let _log = init_logging(&config)?;
    let old_process = OldProcess::handshake(&config)?;
    let workers = flotilla_proxy::Concern::default();
    if config.workers != old_process.workers() {
        workers.raise(upgrade::NEEDS_RESTART);
    }
    run_node(Config { workers: old_process.workers(), ..config }, Some(old_process))
}

fn init_logging(config: &Config) -> anyhow::Result<FlushOnDrop> {
    logging::init(config)?;
    crate::telemetry::panics::install_hook();
    #[cfg(feature = "test-hooks")]
    crate::failpoints::wrap_panic_hook();
    Ok(FlushOnDrop)
}

fn run_node(config: Config, old_process: Option<OldProcess>) -> anyhow::Result<()> {
    allocator::disable_huge_pages();
    let config = apply_fd_limit(config);
    let exporter = metrics::install(config.series_max)?;
    let settings = ProxyConfig {
        workers: config.workers,
        io_uring: config.io_uring,
        // A port that is removed fails its checks from then on.
        close_horizon: Some(flotilla_proxy::default_close_horizon().max(config.balancer_delay)),
        max_connections: config.max_connections,
        max_connections_per_source: config.max_connections_per_source,
        source_bound_from: config.source_bound_from,
        memory_budget: config.memory_budget,
        cache_bytes: config.cache_bytes,
        proxy_header_timeout: config.proxy_header_timeout,
        hello_timeout: config.hello_timeout,
        http2: config.http2,
        zone: Some(config.zone.clone()),
        name_server: None,
        give_back: allocator::release_memory,
        // The control plane has already validated host name ownership, and numbers generations by log index.
        names: NamesPolicy::NewestGeneration,
    };
    let mut extensions = extensions::registered();
    let endpoints = discovery::register(&mut extensions.sources, Some(&config));
    let proxy = Proxy::start_with(settings, extensions).context("failed to start the traffic workers")?;
    // The node serves its saved state before it can learn of cache purges.
    proxy.caches().set_synced(None);
    let control = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name("flotilla-control")
        .enable_all()
        .build()
        .context("failed to start the control plane runtime")?;
    let run =
        async { Box::pin(Node::start(config, proxy, endpoints, exporter, old_process)).await?.run().await };
    match control.block_on(run) {
        Ok(Some(signals)) => supervisor::exec_supervisor(control, signals),
        ended => {
            // A write to a hung disk never returns.
            control.shutdown_timeout(STOP_TIMEOUT);
            ended.map(drop)
        }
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

struct MemberTasks {
    tasks: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
}

struct Node {
    shared: NodeContext,
    /// Watch channel that publishes the node's Raft replica to other tasks; `None` while the node has no replica. It is
    /// always updated together with `control_plane`.
    replica: watch::Sender<Option<Arc<Replica>>>,
    control_plane: watch::Sender<Option<Arc<ControlPlane>>>,
    requests: mpsc::Receiver<MembershipRequest>,
    /// Tasks that run as long as the node. If one fails, the node stops.
    tasks: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
    /// The tasks that use the node's Raft replica and stop with it; `None` while the node belongs to no cluster.
    member_tasks: Option<MemberTasks>,
    serving: watch::Sender<Option<ServingState>>,
    /// See [`LocalReadiness::with_peer_index`].
    peer_index: u64,
    /// The file that stores the cluster state that this node last served (its last known good state). It is held here
    /// until the task that writes it takes ownership.
    last_known_good_file: Option<LastKnownGoodFile>,
    /// The background task that opens the node's Raft store; empty when no such task is running.
    opening: JoinSet<StoreOpenResult>,
    /// The task that waits until the disk allows creating a new Raft store, so that the node's interrupted attempt to
    /// rejoin the cluster can resume.
    postponed_rejoin: JoinSet<Rejoin>,
    /// Cancelled when the node's listeners are about to close, which stops the agent that reconciles the proxy with the
    /// cluster state.
    closing: CancellationToken,
    upgrades: UpgradeState,
    /// The tasks that coordinate fleet-wide limits and OpenID Connect sessions with other nodes. They are stopped after
    /// all other tasks, because the requests that this process serves while it drains its connections still need them.
    draining_tasks: JoinSet<()>,
    /// Tasks that run as long as the process, whether it is a member or drains.
    process_tasks: JoinSet<()>,
    trace_export: start::TraceExport,
}

impl Node {
    fn new(
        config: Config,
        proxy: Proxy,
        endpoints: Arc<EndpointExchange>,
        exporter: Exporter,
        upgrades: UpgradeState,
    ) -> Self {
        let (replica, replica_watch) = watch::channel(None);
        let (requests_in, requests) = mpsc::channel(1);
        let (serving, serving_watch) = watch::channel(None);
        let (control_plane, control_plane_watch) = watch::channel(None);
        let (config, credentials) = (Arc::new(config), Arc::<Credentials>::default());
        let membership = MembershipHandle {
            config: config.clone(),
            connector: Connector::new(&config, credentials.clone()),
            replica: replica_watch,
            requests: requests_in,
            bootstrap: Arc::default(),
            was_member: Arc::default(),
        };
        let shared_limits = proxy.shared_limits();
        shared_limits.enable(config.aggregator_timeout);
        let secrets = Arc::new(DecryptedSecrets::new(credentials.clone(), security::PREFIX.into()));
        // The proxy polls the secrets' files until the process ends, and would report them as deleted.
        std::mem::forget(Arc::clone(&secrets));
        let restrictions = Arc::new(Restrictions::new(proxy.clone()));
        let components = Components {
            limits: Arc::new(FleetLimits::new(shared_limits)),
            oidc_sessions: Arc::new(OidcSessions::new(&proxy.oidc_sessions(), restrictions.clone())),
            restrictions,
            applied_purges: watch::Sender::default(),
            bundles: Arc::new(crate::bundles::Bundles::new(&config)),
            audit_queue: Arc::default(),
            dashboard_tokens: Arc::default(),
            config,
            ticket_keys: Arc::new(SharedTicketKeys::new(proxy.clone())),
            proxy,
            endpoints,
            secrets,
            credentials,
            membership,
            control_plane: control_plane_watch,
            serving: serving_watch,
            stopping: CancellationToken::new(),
            removed: CancellationToken::new(),
            traffic: Arc::default(),
            exporter,
        };
        let (shared, mut process_tasks) = (NodeContext::new(components), JoinSet::new());
        process_tasks.spawn(supervisor::share_memory_budget(upgrades.supervisor, shared.proxy.clone()));
        process_tasks.spawn(self_check::run(shared.clone()));
        Self {
            shared,
            replica,
            control_plane,
            requests,
            tasks: JoinSet::new(),
            stop: CancellationToken::new(),
            member_tasks: None,
            serving,
            peer_index: 0,
            last_known_good_file: None,
            opening: JoinSet::new(),
            postponed_rejoin: JoinSet::new(),
            closing: CancellationToken::new(),
            upgrades,
            draining_tasks: JoinSet::new(),
            process_tasks,
            trace_export: start::TraceExport::default(),
        }
    }

    /// Runs the node's main loop. Returns the SIGTERM and SIGINT streams if, after a binary upgrade, this process must
    /// keep running to supervise the new one.
    async fn run(mut self) -> anyhow::Result<Option<supervisor::StopSignals>> {
        let mut signals = supervisor::StopSignals::listen()?;
        let outcome = loop {
            // Cancel-safe: signals, channels and JoinSets lose nothing.
            let handled = tokio::select! {
                _ = signals.recv() => break Ok(None),
                () = self.shared.removed.cancelled() => {
                    warn!("this node has been removed from the cluster; to join as a new node it needs an empty data directory");
                    // An exit before that counts as a failure, and systemd would restart the node for ever.
                    systemd::report_ready();
                    break Ok(None);
                }
                Some(request) = self.requests.recv() => self.handle_request(request).await,
                Some(result) = self.opening.join_next() => self.resume_membership(result).await,
                Some(Ok(rejoin)) = self.postponed_rejoin.join_next() => self.rejoin_with_new_id(rejoin).await,
                event = self.upgrades.next_event() => match self.upgrade(event).await {
                    Ok(None) => Ok(()),
                    ended => break ended,
                },
                Some(ended) = self.tasks.join_next() => task_result(ended),
                Some(ended) = self.draining_tasks.join_next() => ended.context("fleet-wide limits or OIDC sessions"),
                Some(ended) = self.process_tasks.join_next() => ended.context("a check of the process"),
                Some(ended) = next_member_task(&mut self.member_tasks) => self.handle_member_task_exit(task_result(ended)).await,
            };
            if let Err(err) = handled {
                break Err(err);
            }
        };
        if let Ok(Some(new_process)) = &outcome {
            return self.drain_after_upgrade(new_process, signals).await;
        }
        if let Err(err) = &outcome {
            error!(error = format!("{err:#}"), "stopping the node because a task failed");
        }
        // A node that has failed or was removed is of no use to its clients any more.
        let can_serve = outcome.is_ok() && !self.shared.removed.is_cancelled();
        let stop = async {
            let started = Instant::now();
            systemd::extend_timeout(leave::time_limit(&self.shared.config));
            self.upgrades.abort().await;
            if can_serve {
                leave::wait_for_replacements(&self.shared).await;
            }
            self.shutdown(started).await;
        };
        // Cancel-safe: a second signal only shortens the wait.
        tokio::select! {
            () = stop => {}
            _ = signals.interrupt.recv() => warn!("received a second signal; aborting open sessions"),
        }
        outcome.map(|_| None)
    }

    /// Shuts down in order: drains sessions while the node is still a Raft member, then stops the tasks, then Raft.
    /// The drain timeout counts from `started`.
    async fn shutdown(&mut self, started: Instant) {
        info!(sessions = self.shared.proxy.connections(), "stopping");
        self.shared.stopping.cancel();
        let left_at = Instant::now();
        self.shared.limits.resign();
        self.transfer_leadership().await;
        // A node that learns of its removal at its start has outdated credentials, and no balancer expects it.
        let is_removed = self.shared.removed.is_cancelled();
        if !is_removed || self.member_tasks.is_some() {
            leave::wait_for_balancers(&self.shared, started, left_at).await;
        }
        let remaining = leave::drain_left(&self.shared.config, started);
        self.closing.cancel();
        let drained =
            async { tokio::join!(self.shared.proxy.clone().shutdown(remaining), self.announce_shutdown()) };
        // Cancel-safe: once the proxy has stopped, no request is held any more.
        tokio::select! {
            biased;
            ((), ()) = drained => {}
            never = self.update_apps_while_stopping() => match never {},
        }
        self.stop.cancel();
        let ended = async {
            self.trace_export.finish().await;
            while next_member_task(&mut self.member_tasks).await.is_some() {}
            while self.tasks.join_next().await.is_some() {}
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            self.member_tasks = None;
            self.tasks.shutdown().await;
        }
        if let Some(replica) = self.replica.borrow().clone()
            && let Err(error) = replica.stop_raft().await
        {
            warn!("{error:#}");
        }
        if is_removed && let Err(error) = LastKnownGoodFile::clear(&self.shared.config.data_dir) {
            warn!(%error, "failed to clear the last known good state");
        }
        info!("stopped");
    }

    /// Keeps the apps of a stopping node current, for held requests and the next request on an idle connection.
    async fn update_apps_while_stopping(&self) -> ! {
        let Some(mut served) = self.serving.borrow().as_ref().map(|serving| serving.desired.subscribe())
        else {
            std::future::pending::<!>().await
        };
        let (mut updater, mut suspended) =
            (self.paused_app_updater(), self.shared.restrictions.suspended.subscribe());
        let mut before = served.borrow().clone();
        loop {
            let now = served.borrow_and_update().clone();
            updater.follow(&before, &now).await;
            updater.update(&now.fleet, now.identity.node, &self.shared.restrictions.paused_apps()).await;
            self.shared.restrictions.set_applied(now.fleet.clone());
            before = now;
            // Cancel-safe: watch channels lose nothing. Their senders are owned by `self`.
            tokio::select! {
                _ = served.changed() => {}
                _ = suspended.changed() => {}
            }
        }
    }

    fn paused_app_updater(&self) -> PausedAppUpdater {
        PausedAppUpdater::new(self.shared.proxy.clone(), &self.shared.config, self.shared.secrets.clone())
    }

    /// If this node is the Raft leader, transfers leadership to another voter, so that the cluster can still commit
    /// changes while this node drains its connections.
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

    /// Waits until the cluster state records that this node is shutting down on purpose. Without that record, the node
    /// would be reported as having failed. This matters most on the leader, because no other node would know that its
    /// shutdown was planned.
    async fn announce_shutdown(&self) {
        let Some(replica) = self.replica.borrow().clone() else { return };
        let me = replica.me();
        if replica.leader().is_some() {
            let mut fleet = replica.fleet.clone();
            let recorded = fleet.wait_for(|fleet| fleet.absences.contains_key(&me));
            drop(tokio::time::timeout(ANNOUNCE_TIMEOUT, recorded).await);
        }
    }

    /// Handles a request to create, join, recover or rejoin a cluster. If the request is rejected, the rejection is
    /// sent to the client and this function returns `Ok`. An `Err` is fatal and stops the node.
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

    /// Starts the agent, the task that applies the cluster state to the local proxy, unless it is already running. The
    /// agent begins with `served`, the last known good cluster state. From then on the node serves traffic even if the
    /// Raft store fails.
    fn start_agent(&mut self, served: LastKnownGood, start: Start) -> ServingState {
        if let Some(serving) = self.serving.borrow().clone() {
            return serving;
        }
        let config = &self.shared.config;
        let (desired, receiver) = watch::channel(served);
        let (agent, running) = Agent::new(
            receiver,
            self.shared.proxy.clone(),
            config,
            self.shared.secrets.clone(),
            CrashJournal::open(&config.data_dir),
        );
        let readiness = Arc::new(
            LocalReadiness::new(
                desired.subscribe(),
                running.clone(),
                self.shared.stopping.clone(),
                config.balancer_delay,
                start,
            )
            .with_peer_index(self.peer_index)
            .with_workers(self.shared.proxy.clone()),
        );
        let agent = agent.with_readiness(readiness.clone());
        self.spawn("balancer addresses", addresses::run(self.shared.proxy.clone(), readiness.clone()));
        self.spawn(
            "ticket keys",
            self.shared.ticket_keys.clone().run(desired.subscribe(), self.replica.subscribe()),
        );
        self.draining_tasks = JoinSet::new();
        let connector = self.shared.membership.connector.clone();
        self.shared.endpoints.connect(desired.subscribe(), connector.clone());
        let (sessions, replica) = (self.shared.oidc_sessions.clone(), self.replica.subscribe());
        self.draining_tasks.spawn(sessions.run(connector.clone(), desired.subscribe(), replica).boxed());
        self.draining_tasks.spawn(self.shared.limits.clone().run(connector, desired.subscribe()).boxed());
        self.spawn(
            "served state",
            upgrade::state_sync::publish(self.shared.config.data_dir.clone(), desired.subscribe()),
        );
        self.shared.restrictions.set_applied(desired.borrow().fleet.clone());
        self.spawn(
            "resume barriers",
            self.shared.restrictions.clone().follow_agent(desired.subscribe(), running.clone()),
        );
        self.spawn("agent", agent.run(self.closing.clone()));
        if let Some(file) = self.last_known_good_file.take() {
            self.tasks.spawn(last_known_good::persist(file, desired.subscribe(), self.stop.clone()).boxed());
        }
        let serving = ServingState { desired, running, readiness };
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
            Some(admin) => security::bootstrap_cluster(
                &self.shared.config,
                &self.shared.credentials,
                (&identity.cluster, identity.node),
                admin,
            )?,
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
        match join::request_admission(&self.shared.membership, addresses).await {
            Ok(identity) => {
                // A node that rejoins may have been refused these at its start, and its ports open once it has caught up.
                if self.identity().is_some() {
                    let connector = &self.shared.membership.connector;
                    self.shared
                        .restrictions
                        .fetch(&identity, &flotilla_raft_store::Fleet::default(), addresses, connector)
                        .await;
                }
                self.create_store(&identity).await?;
                Ok(Ok(identity))
            }
            Err(error) => Ok(Err(error)),
        }
    }

    async fn create_store(&mut self, identity: &Identity) -> anyhow::Result<()> {
        let config = &self.shared.config;
        let opened = Store::create(&config.data_dir, identity, disk::store_options(config))
            .await
            .context("failed to create the store")?;
        self.start_replica(opened).await
    }

    async fn start_replica(&mut self, opened: OpenedStore) -> anyhow::Result<()> {
        let (replica, proposer) =
            Replica::start(opened, self.shared.membership.connector.clone(), &self.shared.config).await?;
        self.start_member_tasks(replica, proposer).await
    }

    /// Starts all tasks that use this node's Raft replica, after stopping those of the previous replica.
    async fn start_member_tasks(
        &mut self,
        replica: Arc<Replica>,
        proposer: ProposerTask,
    ) -> anyhow::Result<()> {
        let Components { config, proxy, credentials, stopping, membership, .. } =
            Components::clone(&self.shared);
        // The file has served its purpose once the cluster exists, and damage to it must not stop the node.
        let is_founded = self.shared.fleet().is_some_and(|fleet| fleet.trust.is_some());
        let bootstrap_trust = match replica.store_error {
            None => security::read_bootstrap_trust(&config)
                .or_else(|err| if is_founded { Ok(None) } else { Err(err) })?,
            Some(_) => None,
        };
        credentials.track_fleet(replica.me(), &replica.fleet, &config);
        self.stop_replica().await;
        let serving = self.start_agent(
            LastKnownGood { identity: replica.identity.clone(), fleet: replica.fleet() },
            Start::Cold,
        );
        let control =
            Arc::new(ControlPlane::new(replica.clone(), &serving, self.shared.proxy.clone(), &config));
        let ControlPlane { reports, balancers, .. } = &*control;
        let mut tasks = MemberTasks { tasks: JoinSet::new(), stop: self.stop.child_token() };

        tasks.spawn("proposer", async move {
            proposer.run().await;
            Ok(())
        });
        tasks.spawn("store", replica::monitor(replica.clone()));
        tasks.spawn("disk", disk::watch(replica.clone()));
        let voter = replica.clone();
        let send_pre_vote = move |node, last| elections::send_pre_vote(voter.clone(), node, last);
        tasks.spawn("elections", elections::run(replica.clone(), send_pre_vote));
        tasks.spawn("progress", consistency::progress::persist(replica.clone(), config.data_dir.clone()));
        tasks.spawn("link probes", link_probe::run(replica.clone()));
        tasks.spawn("watchdog", watchdog::run(replica.clone()));
        tasks.spawn("leader status", leader_status::watch(replica.clone()));
        tasks.spawn("leadership transfer", elections::transfer_when_ineligible(replica.clone()));
        tasks.spawn("membership", membership::run(replica.clone(), config.lost_after));
        tasks.spawn(
            "consistency",
            rejoin::watch_consistency(replica.clone(), membership, self.shared.removed.clone()),
        );
        let (address_sender, address) = watch::channel(config.traffic_advertise.clone());
        tasks.spawn("traffic address", traffic_address::run(config.clone(), address_sender));
        tasks.spawn("announce", member_update::run(replica.clone(), config.join.clone(), address));
        tasks.spawn("certificate", credentials.renewal_loop(replica.fleet.clone(), config.clone()));

        let running = serving.running.clone();
        tasks.spawn("bundles", self.shared.bundles.clone().run(replica.clone(), serving.desired.subscribe()));
        let (listed, old_processes) = watch::channel((!self.upgrades.is_successor()).then(Vec::new));
        if self.upgrades.is_successor() {
            let (data_dir, served) = (config.data_dir.clone(), serving.desired.subscribe());
            tasks.spawn("old processes", upgrade::old_processes::watch(data_dir, served, listed));
        }
        tasks.spawn("serving", serving.publish_applied(replica.clone()));
        tasks.spawn(
            "report",
            agent::report(
                replica.clone(),
                reports.clone(),
                balancers.clone(),
                running,
                proxy.clone(),
                old_processes,
                stopping,
            ),
        );
        tasks.spawn("modules", wasm_modules::run(replica.clone()));
        let applied_purges = self.shared.applied_purges.clone();
        tasks.spawn("cache purges", crate::cache_purges::run(replica.clone(), proxy.clone(), applied_purges));
        let restricted = &self.shared.restrictions;
        tasks.spawn("restrictions", restrictions::upkeep::run(restricted.clone(), replica.clone()));
        tasks.spawn("restriction peers", restrictions::replication::run(restricted.clone(), replica.clone()));
        tasks.spawn("audit", self.shared.audit_queue.clone().run(replica.clone()));
        tasks.spawn("audit log", crate::api::auth::copy_to_log(replica.clone()));
        let coordinator = CoordinatorContext {
            replica: replica.clone(),
            reports: reports.clone(),
            balancers: balancers.observed.subscribe(),
            status: control.coordinator.clone(),
            lost_after: config.lost_after,
            election_max: config.raft.election_max,
            rebalances: config.rebalances,
            bootstrap_trust,
        };
        tasks.spawn("rollout", coordinator::run(coordinator));
        let observer = balancers.clone();
        let routes_to: RoutesTo =
            Arc::new(move |balancer, app, port| observer.routes_to(balancer, app, port));
        tasks.spawn(
            "certificates",
            certificates::run(
                replica,
                config.clone(),
                routes_to,
                control.claim_changes.clone(),
                control.domains.clone(),
            ),
        );
        tasks.spawn("domains on demand", control.on_demand.clone().run(proxy.clone()));
        tasks.spawn("balancer", balancer::run(balancers.clone()));
        tasks.spawn("balancer without a leader", balancer::leaderless::run(balancers.clone()));
        tasks.spawn("checks", balancer::checks::run(balancers.clone(), config));
        self.member_tasks = Some(tasks);
        self.publish(Some(control));
        Ok(())
    }

    /// Replaces the control plane that the APIs and the node's other tasks use, and returns the Raft replica of the
    /// previous control plane.
    fn publish(&self, control: Option<Arc<ControlPlane>>) -> Option<Arc<Replica>> {
        self.control_plane.send_replace(control.clone());
        self.replica.send_replace(control.map(|control| control.replica.clone()))
    }

    /// Spawns a task that runs as long as the node. The task may be dropped at any await point.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(run_until_cancelled(self.stop.clone(), name, task.boxed()));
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
    /// Spawns a task that runs as long as this node's Raft replica. The task may be dropped at any await point, because
    /// its progress is in the Raft log.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(run_until_cancelled(self.stop.clone(), name, task.boxed()));
    }
}

/// Takes a boxed future, because tokio compiles its task machinery again for each type that is spawned.
async fn run_until_cancelled(
    stop: CancellationToken,
    name: &'static str,
    task: BoxFuture<'static, anyhow::Result<()>>,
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

/// Waits for the next of the tasks that use the Raft replica to finish; `None` if there are none.
async fn next_member_task(
    member_tasks: &mut Option<MemberTasks>,
) -> Option<Result<anyhow::Result<()>, JoinError>> {
    member_tasks.as_mut()?.tasks.join_next().await
}
