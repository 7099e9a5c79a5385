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
    agent::{self, Agent, Trials},
    announce,
    balancer::{
        self,
        standing::{Standings, standings},
    },
    certificates,
    config::Config,
    consistency::{self, Destination},
    descriptors, disk, elections, extensions, fronts, join, lead, logging,
    lots::Lots,
    membership, memory,
    metrics::{self, Exporter},
    modules,
    rejoin::Rejoin,
    replica::{self, FIRST_NODE, Replica},
    rollout,
    server::error::Refusal,
    serving::{self, Serving},
    traffic::Traffic,
    trust::{self, Founded, Founder},
};

mod notify;
mod returning;
mod start;
pub(crate) mod upgrade;

use returning::StoreFound;
use upgrade::{Upgrades, keep, successor::Predecessor};

/// Threads of the control plane. It waits for disks and peers; it does not compute.
const CONTROL_THREADS: usize = 2;
/// Descriptors that clients cannot use up: the store, peers, health checks, the command line.
const OWN_DESCRIPTORS: u64 = 256;
/// How long `cluster init` waits for the cluster to elect its only member.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);
/// A session that a balancer began before it was told may take this long to arrive: a lost SYN comes again
/// after a second (RFC 6298 §2).
const UNDER_WAY: Duration = Duration::from_millis(1_200);
/// How long the fleet may take to learn that this node stops: a report and a log entry. Without a quorum it never does.
const KNOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an ended connection of the control plane may take to go away.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node until SIGTERM or SIGINT. A second signal cuts the drain short.
pub fn run(config: Config) -> anyhow::Result<()> {
    logging::init(&config)?;
    run_after(config, None)
}

/// The same for a process that a running node has started to take over from it.
pub fn take_over(config: Config) -> anyhow::Result<()> {
    logging::init(&config)?;
    let predecessor = Predecessor::greet()?;
    run_after(Config { workers: predecessor.workers(), ..config }, Some(predecessor))
}

fn run_after(config: Config, predecessor: Option<Predecessor>) -> anyhow::Result<()> {
    let config = with_descriptors(config);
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
        give_back: memory::give_back,
        // The fleet has judged who may claim what, and numbers generations by the log.
        names: NamesPolicy::NewestGeneration,
    };
    let proxy = Proxy::start_with(settings, extensions::own()).context("start the traffic workers")?;
    let control = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name(trust::CONTROL_THREAD)
        .enable_all()
        .build()
        .context("start the control runtime")?;
    let stays =
        control.block_on(async { Node::start(config, proxy, exporter, predecessor).await?.run().await })?;
    match stays {
        Some(signals) => keep::become_keeper(control, signals),
        None => Ok(()),
    }
}

/// Takes as many descriptors as the process may have, and keeps some of them from the clients: a node that has none left
/// answers no health check and no command either.
fn with_descriptors(mut config: Config) -> Config {
    let Some(allowed) = descriptors::raise_limit() else { return config };
    // A client that is served has a connection to a target as well.
    let clients = usize::try_from(allowed.saturating_sub(OWN_DESCRIPTORS) / 2).unwrap_or(usize::MAX).max(1);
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
pub(crate) struct Shared {
    pub(crate) config: Arc<Config>,
    pub(crate) proxy: Proxy,
    /// `None` until the node belongs to a cluster.
    pub(crate) replica: watch::Receiver<Option<Arc<Replica>>>,
    pub(crate) requests: mpsc::Sender<Enter>,
    /// What the node is asked to serve and what runs; `None` until there is something that it may have to serve.
    pub(crate) serving: watch::Receiver<Option<Serving>>,
    /// Set once the node has been asked to stop: it is no longer ready.
    pub(crate) stopping: CancellationToken,
    /// The lots that decide which node makes the cluster, while there is none.
    pub(crate) lots: Arc<Lots>,
    /// Whether the node belonged to a cluster before it started. Until it has its replica, it is on its way back there.
    pub(crate) returns: Arc<AtomicBool>,
    /// What the apps had to do here in the last minutes.
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) exporter: Exporter,
}

impl Shared {
    pub(crate) fn replica(&self) -> Result<Arc<Replica>, Refusal> {
        let absent =
            || if self.returns.load(Ordering::Relaxed) { Refusal::Starting } else { Refusal::NoCluster };
        self.replica.borrow().clone().ok_or_else(absent)
    }

    /// The newest fleet that this node knows; while its log comes back that is the one that it served last.
    pub(crate) fn fleet(&self) -> Option<Arc<Fleet>> {
        let applied = self.replica.borrow().as_ref().map(|replica| replica.fleet());
        let served = self.serving.borrow().as_ref().map(|serving| serving.asked.borrow().fleet.clone());
        let is_behind = |applied: &Fleet, served: &Fleet| {
            let of_another = !applied.cluster.id.0.is_empty() && applied.cluster.id != served.cluster.id;
            applied.index < served.index && !of_another
        };
        match (applied, served) {
            (Some(applied), Some(served)) if is_behind(&applied, &served) => Some(served),
            (applied, served) => applied.or(served),
        }
    }

    /// The fleet of a node that has rejoined and still serves the state of its former id, which may be another history.
    pub(crate) fn fleet_of_new_id(&self) -> Option<Arc<Fleet>> {
        let replica = self.replica.borrow().clone()?;
        let served = self.serving.borrow().as_ref()?.asked.borrow().identity.clone();
        (served != replica.identity).then(|| replica.fleet())
    }

    /// State of each app on this node now.
    pub(crate) fn standings_of(&self, serving: &Serving) -> Standings {
        let LastKnownGood { identity, fleet } = serving.asked.borrow().clone();
        standings(&fleet, identity.node, &self.proxy.status(), self.stopping.is_cancelled())
    }
}

/// A request to bring this node into a cluster, served one at a time by the node itself.
pub(crate) enum Enter {
    /// `founder`: `None` makes an open cluster.
    Init {
        name: String,
        founder: Option<Founder>,
        reply: oneshot::Sender<Result<(Identity, Founded), Refusal>>,
    },
    Join {
        addresses: Vec<String>,
        reply: oneshot::Sender<Result<Identity, Refusal>>,
    },
    /// Found the cluster anew, with this node as its only member.
    Recover {
        reply: oneshot::Sender<Result<Identity, Refusal>>,
    },
    /// Set the store aside, and join under a new id.
    Rejoin {
        destination: Destination,
    },
}

struct Membership {
    tasks: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
}

struct Node {
    shared: Shared,
    replica: watch::Sender<Option<Arc<Replica>>>,
    requests: mpsc::Receiver<Enter>,
    /// Tasks that run as long as the node. One that ends by itself ends the node.
    tasks: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
    /// Those that work on the replica, and end with it; `None` without a cluster.
    membership: Option<Membership>,
    serving: watch::Sender<Option<Serving>>,
    /// Where it is remembered what this node serves, until a task has it.
    served_file: Option<LastKnownGoodFile>,
    /// The store, while it is being opened.
    opening: JoinSet<StoreFound>,
    /// An interrupted rejoin, while it waits for a disk that can take a new store.
    postponed_rejoin: JoinSet<Rejoin>,
    /// Set when the ports are being closed: the agent acts no more.
    closing: CancellationToken,
    /// The cluster has removed this node.
    dismissed: CancellationToken,
    exporter: Exporter,
    upgrades: Upgrades,
}

impl Node {
    fn new(config: Config, proxy: Proxy, exporter: Exporter, upgrades: Upgrades) -> Self {
        let (replica, replica_watch) = watch::channel(None);
        let (requests_in, requests) = mpsc::channel(1);
        let (serving, serving_watch) = watch::channel(None);
        let shared = Shared {
            config: Arc::new(config),
            proxy,
            replica: replica_watch,
            requests: requests_in,
            serving: serving_watch,
            stopping: CancellationToken::new(),
            lots: Arc::default(),
            returns: Arc::default(),
            traffic: Arc::default(),
            exporter: exporter.clone(),
        };
        Self {
            shared,
            replica,
            requests,
            tasks: JoinSet::new(),
            stop: CancellationToken::new(),
            membership: None,
            serving,
            served_file: None,
            opening: JoinSet::new(),
            postponed_rejoin: JoinSet::new(),
            closing: CancellationToken::new(),
            dismissed: CancellationToken::new(),
            exporter,
            upgrades,
        }
    }

    /// Returns the signals it listened to if the process has to stay for others, see `keep`.
    async fn run(mut self) -> anyhow::Result<Option<keep::Heard>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let outcome = loop {
            // Cancel-safe: signals, channels and JoinSets lose nothing.
            let handled = tokio::select! {
                _ = terminate.recv() => break Ok(None),
                () = self.dismissed.cancelled() => {
                    warn!("this node has been removed from the cluster; to come back as a new one it needs an empty data directory");
                    break Ok(None);
                }
                _ = interrupt.recv() => break Ok(None),
                Some(request) = self.requests.recv() => self.serve(request).await,
                Some(found) = self.opening.join_next() => self.come_back(found).await,
                Some(Ok(rejoin)) = self.postponed_rejoin.join_next() => self.come_back_as_another(rejoin).await,
                event = self.upgrades.next() => match self.upgrade(event).await {
                    Ok(None) => Ok(()),
                    ended => break ended,
                },
                Some(ended) = self.tasks.join_next() => outcome(ended),
                Some(ended) = next(&mut self.membership) => self.go_on_without(outcome(ended)).await,
            };
            if let Err(err) = handled {
                break Err(err);
            }
        };
        if let Ok(Some(_)) = &outcome {
            return self.outlive(keep::Heard { terminate, interrupt }).await;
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
        let begun = Instant::now();
        self.shared.stopping.cancel();
        self.give_office_away().await;
        self.be_let_go().await;
        let left = self.shared.config.drain.saturating_sub(begun.elapsed());
        self.closing.cancel();
        tokio::join!(self.shared.proxy.clone().shutdown(left), self.be_known_to_stop());
        self.stop.cancel();
        let ended = async {
            while next(&mut self.membership).await.is_some() {}
            while self.tasks.join_next().await.is_some() {}
        };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            self.membership = None;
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
    async fn give_office_away(&self) {
        let Some(replica) = self.replica.borrow().clone().filter(|replica| replica.leads().is_some()) else {
            return;
        };
        let Some(to) = elections::successor(&replica) else { return };
        if let Err(err) = elections::hand_over(&replica, to).await {
            warn!(%to, error = format!("{err:#}"), "leadership not handed over");
        }
    }

    /// While a balancer that the fleet tells may send sessions here the ports stay open, for half of the time
    /// there is, as in a drain. One that is not told finds out by its own checks.
    async fn be_let_go(&self) {
        let Some(replica) = self.replica.borrow().clone() else { return };
        let is_told = |balancer: &Arc<Balancer>| !matches!(balancer.kind, BalancerKind::TcpCheck { .. });
        if !replica.fleet().balancers.values().any(is_told) {
            return;
        }
        let half = self.shared.config.drain / 2;
        let mut let_go = replica.let_go.subscribe();
        let confirmed = tokio::time::timeout(half, let_go.wait_for(|let_go| *let_go)).await.is_ok();
        if confirmed {
            info!("no balancer sends anything new");
            tokio::time::sleep(UNDER_WAY.min(half)).await;
        } else {
            warn!(?half, "the balancers have not confirmed that they send nothing new");
        }
    }

    /// Else the fleet would call it down when it is gone, above all when the one that knows is this one.
    async fn be_known_to_stop(&self) {
        let Some(replica) = self.replica.borrow().clone() else { return };
        let me = replica.me();
        if replica.leader().is_some() {
            let mut fleet = replica.fleet.clone();
            let known = fleet.wait_for(|fleet| fleet.absences.contains_key(&me));
            drop(tokio::time::timeout(KNOWN_TIMEOUT, known).await);
        }
    }

    /// An error here is the end of the node; a refusal is only an answer.
    async fn serve(&mut self, request: Enter) -> anyhow::Result<()> {
        // The client may have gone; the cluster is there all the same.
        match request {
            Enter::Init { name, founder, reply } => drop(reply.send(self.init(name, founder).await?)),
            Enter::Join { addresses, reply } => drop(reply.send(self.join(&addresses).await?)),
            Enter::Recover { reply } => drop(reply.send(self.recover().await?)),
            Enter::Rejoin { destination } => self.rejoin(destination).await?,
        }
        Ok(())
    }

    /// Starts the agent on `served`, unless it runs already. From here on it serves, whatever becomes of the store.
    fn serve_on(&mut self, served: LastKnownGood) -> Serving {
        if let Some(serving) = self.serving.borrow().clone() {
            return serving;
        }
        let config = &self.shared.config;
        let (asked, what) = watch::channel(served);
        let (agent, running) =
            Agent::of_node(what, self.shared.proxy.clone(), config, Trials::open(&config.data_dir));
        self.spawn("fronts", fronts::run(self.shared.clone(), asked.subscribe()));
        self.spawn("agent", agent.run(self.closing.clone()));
        if let Some(file) = self.served_file.take() {
            self.tasks.spawn(serving::remember(file, asked.subscribe(), self.stop.clone()));
        }
        let serving = Serving { asked, running };
        self.serving.send_replace(Some(serving.clone()));
        serving
    }

    async fn init(
        &mut self,
        name: String,
        founder: Option<Founder>,
    ) -> anyhow::Result<Result<(Identity, Founded), Refusal>> {
        if let Some(refusal) = self.has_cluster() {
            return Ok(Err(refusal));
        }
        if let Some(Rejoin { cluster: id, cluster_name: name, .. }) =
            Rejoin::read(&self.shared.config.data_dir)?
        {
            return Ok(Err(Refusal::HasCluster { id, name }));
        }
        let identity = Identity {
            cluster: ClusterId(format!("{:032x}", rand::random::<u128>())),
            cluster_name: name,
            node: FIRST_NODE,
            node_name: self.shared.config.name.clone(),
        };
        let founded = match &founder {
            Some(founder) => trust::found(&self.shared.config, &identity.cluster, founder)?,
            None => Founded::default(),
        };
        self.create(&identity).await?;
        let replica = self.replica.borrow().clone().context("a created node has a replica")?;
        let mut fleet = replica.fleet.clone();
        let initialised = fleet.wait_for(|fleet| fleet.cluster.id == identity.cluster);
        match tokio::time::timeout(INIT_TIMEOUT, initialised).await {
            Ok(Ok(_)) => Ok(Ok((identity, founded))),
            Ok(Err(_)) => bail!("the store stopped"),
            Err(_) => Ok(Err(Refusal::NoLeader)),
        }
    }

    async fn join(&mut self, addresses: &[String]) -> anyhow::Result<Result<Identity, Refusal>> {
        if let Some(refusal) = self.has_cluster() {
            return Ok(Err(refusal));
        }
        match join::admit(&self.shared.config, addresses).await {
            Ok(identity) => {
                self.create(&identity).await?;
                Ok(Ok(identity))
            }
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    async fn create(&mut self, identity: &Identity) -> anyhow::Result<()> {
        let config = &self.shared.config;
        let opened =
            Store::create(&config.data_dir, identity, config.store()).await.context("create the store")?;
        self.enter(opened).await
    }

    async fn enter(&mut self, opened: OpenedStore) -> anyhow::Result<()> {
        let (replica, proposer) = Replica::start(opened, &self.shared.config).await?;
        self.take_part(replica, proposer).await
    }

    /// Starts every task that works on the replica, in place of those that worked on another one.
    async fn take_part(&mut self, replica: Arc<Replica>, proposer: ProposerTask) -> anyhow::Result<()> {
        trust::follow(&replica, &self.shared.config);
        self.let_go_of_replica().await;
        let serving =
            self.serve_on(LastKnownGood { identity: replica.identity.clone(), fleet: replica.fleet() });
        replica.standings.send_replace(Arc::new(self.shared.standings_of(&serving)));
        let mut tasks = Membership { tasks: JoinSet::new(), stop: self.stop.child_token() };
        let (proxy, running) = (self.shared.proxy.clone(), serving.running.clone());
        tasks.spawn("proposer", async move {
            proposer.run().await;
            Ok(())
        });
        tasks.spawn("serving", serving.follow(replica.clone()));
        tasks.spawn("store", replica::watch_over(replica.clone()));
        tasks.spawn("disk", disk::watch(replica.clone()));
        let voter = replica.clone();
        let ask = move |node, last| elections::ask(voter.clone(), node, last);
        tasks.spawn("elections", elections::run(replica.clone(), ask));
        tasks.spawn(
            "progress",
            consistency::progress::persist(replica.clone(), self.shared.config.data_dir.clone()),
        );
        tasks.spawn("lead", lead::watch(replica.clone()));
        tasks.spawn("fitness", elections::leave_to_the_fit(replica.clone()));
        tasks.spawn("report", agent::report(replica.clone(), running, proxy, self.shared.stopping.clone()));
        tasks.spawn("announce", announce::run(replica.clone(), self.shared.config.join.clone()));
        tasks.spawn("membership", membership::run(replica.clone()));
        tasks.spawn("certificate", trust::keep_fresh(replica.clone(), self.shared.config.clone()));
        tasks.spawn("rollout", rollout::run(replica.clone()));
        tasks.spawn("modules", modules::run(replica.clone()));
        tasks.spawn("certificates", certificates::run(replica.clone(), self.shared.config.clone()));
        tasks.spawn("balancer", balancer::run(replica.clone()));
        tasks.spawn(
            "consistency",
            consistency::run(
                replica.clone(),
                self.shared.config.join.clone(),
                self.dismissed.clone(),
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
        self.membership = Some(tasks);
        self.replica.send_replace(Some(replica));
        Ok(())
    }

    /// Spawns a task that runs as long as the node. The task may be dropped wherever it waits.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(until(self.stop.clone(), name, task));
    }

    /// Why this node can enter no cluster: it is in one, or is on its way back there while its store is being opened.
    fn has_cluster(&self) -> Option<Refusal> {
        let identity = match &self.membership {
            Some(_) => self.replica.borrow().as_ref().map(|replica| replica.identity.clone()),
            None if self.opening.is_empty() => None,
            None => {
                Store::read_identity(&self.shared.config.data_dir).ok().flatten().or_else(|| self.identity())
            }
        };
        let Identity { cluster, cluster_name, .. } = identity?;
        Some(Refusal::HasCluster { id: cluster.to_string(), name: cluster_name })
    }
}

impl Membership {
    /// Spawns a task that runs as long as the membership. It may be dropped wherever it waits: its work is in the log.
    fn spawn(&mut self, name: &'static str, task: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
        self.tasks.spawn(until(self.stop.clone(), name, task));
    }
}

async fn until(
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

fn outcome(ended: Result<anyhow::Result<()>, JoinError>) -> anyhow::Result<()> {
    ended?
}

/// `None`: there is no membership, or all of it has ended.
async fn next(membership: &mut Option<Membership>) -> Option<Result<anyhow::Result<()>, JoinError>> {
    membership.as_mut()?.tasks.join_next().await
}
