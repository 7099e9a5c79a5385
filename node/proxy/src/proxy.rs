//! The public handle of the proxy. It starts the proxy's threads, executes the effects that the `control` module
//! decides on, and shuts the proxy down.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{
            AtomicU64,
            Ordering::{Relaxed, Release},
        },
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use flotilla_net::{
    certificate::store,
    metrics,
    port_key::PortKey,
    secret::Secret,
    socket::{default_close_horizon, owner},
};
use flotilla_oidc::SessionStore;
use flotilla_rules::model::{App, NamesPolicy, Protocol, ProxyConfig, TransportProtocol};
use tokio::{
    runtime::{Handle, RuntimeMetrics},
    sync::{Notify, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access_log::{self, AccessLog, Traces, Watch},
    acme_challenge::{self, AcmeChallenges},
    app_group::GroupConfig,
    auth::Signers,
    bans::Bans,
    cache::{Caches, Purge},
    control::{
        self, Compiled, Compiler, ControlState, Drift, Effect, GenerationStatus, PROBE_WORKER, PrepareError,
        ProbeListenerError, ProbeSocket, TrafficShares, UnknownGeneration,
    },
    event_loop::{self, WorkerCommand},
    generation::{filters::Filters, layers::Layers, stats::GenerationStats},
    limit::admission::Admission,
    port::ownership::{Claim, Claimant},
    tls::tickets::{TicketKeyStore, TicketKeys},
    upstream::{
        PoolServices, Resolver, TargetOverrides, Weights, balance::Strategies, discovery::Sources,
        pool::RunningPool,
    },
    worker::{HandshakeLimits, WorkerShared, overload::Overload, watchdog::Watchdog},
};

mod amendment;
mod reload;
mod restrictions;
mod targets;

pub use targets::TargetUsage;
#[cfg(feature = "test-hooks")]
mod test_hooks;

/// How often the watchdog checks that the workers make progress.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);
/// How long a shutdown waits for sessions to end after it has force-closed them.
const CUT_GRACE: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the worker threads to exit.
const EXIT_GRACE: Duration = Duration::from_secs(5);
/// How long a closing port still accepts clients that are in the middle of their TCP handshake. It is longer than a
/// round trip to a nearby data centre.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(250);
/// How long to search for the process that already uses a port that failed to bind; after that, the bind error does not
/// name the process.
const OWNER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the check for configuration drift waits for each worker to report which ports it accepts connections on.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often certificate and password files are checked for changes.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a shutdown checks whether the last session has ended.
const SHUTDOWN_POLL: Duration = Duration::from_millis(20);

/// The current load of one app on this proxy: its open connections, and its total number of requests and sessions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppLoad {
    pub app: Arc<str>,
    /// Number of the app's client connections that are currently open.
    pub connections: u64,
    /// Number of HTTP requests, and of TCP sessions on which the client sent something, since the app was added. A
    /// health check that connects and closes counts as neither.
    pub begun: u64,
}

/// A handle to a running proxy. Clones share the proxy, which stops on [`Proxy::shutdown`] or when the last clone is
/// dropped.
#[derive(Clone)]
pub struct Proxy(InnerRef);

/// Hides the type of [`Inner`]. The compiler takes seconds to prove that it is `Send`, and would repeat that for each
/// async function of another crate that holds a [`Proxy`].
type ErasedInner = dyn std::borrow::Borrow<Arc<Inner>> + Send + Sync;

#[derive(Clone)]
struct InnerRef(Arc<ErasedInner>);

impl std::ops::Deref for InnerRef {
    type Target = Arc<Inner>;

    fn deref(&self) -> &Arc<Inner> {
        (*self.0).borrow()
    }
}

type ChangedApps = Mutex<BTreeSet<Arc<str>>>;

/// A subscription to app status changes. It collects the names of the changed apps until the subscriber takes them.
pub struct Changes {
    version: watch::Receiver<u64>,
    apps: Arc<ChangedApps>,
}

impl Changes {
    /// Waits until an app's status changes after the last [`Changes::take`]. Cancel-safe.
    pub async fn changed(&mut self) {
        if self.version.changed().await.is_err() {
            // The proxy has ended, and nothing will change any more.
            std::future::pending().await
        }
    }

    /// Returns the apps for which [`Proxy::status`] may have changed since the last call.
    pub fn take(&mut self) -> BTreeSet<Arc<str>> {
        self.version.mark_unchanged();
        std::mem::take(&mut *self.apps.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A private loopback listener through which readiness and liveness probes reach one config generation of an app.
/// Closed when dropped.
pub struct ProbeListener {
    inner: Weak<ErasedInner>,
    listener_id: u64,
    address: SocketAddr,
}

impl ProbeListener {
    /// Returns the loopback address of the private listener through which this node sends its own health probes to an
    /// app.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for ProbeListener {
    fn drop(&mut self) {
        if let Some(inner) = self.inner.upgrade().map(InnerRef) {
            let (done, _receiver) = oneshot::channel();
            inner.command(PROBE_WORKER, WorkerCommand::Close { listener_id: self.listener_id, done });
        }
    }
}

struct Inner {
    caches: Arc<Caches>,
    oidc_sessions: Arc<SessionStore>,
    shared: Arc<WorkerShared>,
    signers: Signers,
    ticket_keys: Arc<TicketKeyStore>,
    zone: Option<String>,
    names_policy: NamesPolicy,
    pool_services: PoolServices,
    close_horizon: Duration,
    state: Mutex<ControlState>,
    commands: Vec<mpsc::Sender<WorkerCommand>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    runtimes: Vec<RuntimeMetrics>,
    control: Handle,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// Wakes the proxy's control loop, so that it rechecks which ports and sessions are due to be closed.
    control_wakeup: Notify,
    /// Held while files are reloaded, so that older content cannot replace newer.
    reloading: Arc<tokio::sync::Mutex<()>>,
    changed: watch::Sender<u64>,
    /// For each live [`Changes`] subscription, the apps whose status has changed since the subscriber last read them.
    /// [`Inner::notify_changed`] adds apps to these sets.
    subscribers: Mutex<Vec<Weak<ChangedApps>>>,
    /// Duration of the longest ongoing worker stall at the last watchdog check, in milliseconds.
    stalled_millis: AtomicU64,
}

/// Extensions supplied by the embedding program, which a configuration can refer to by name.
#[derive(Clone, Default)]
pub struct Extensions {
    pub strategies: Strategies,
    pub layers: Layers,
    pub signers: Signers,
    pub sources: Sources,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Proxy {
    /// Starts the workers and a small control thread (health checks, DNS resolution, closing ports). Needs no tokio
    /// runtime.
    pub fn start(config: ProxyConfig) -> io::Result<Proxy> {
        Proxy::start_with(config, Extensions::default())
    }

    /// Starts the proxy like [`Proxy::start`], with extensions of the embedding program.
    pub fn start_with(config: ProxyConfig, extensions: Extensions) -> io::Result<Proxy> {
        let Extensions { strategies, layers, signers, sources } = extensions;
        #[cfg(target_os = "linux")]
        if let Err(error) = flotilla_net::socket::fd_table::reserve() {
            tracing::debug!(%error, "failed to grow the file descriptor table");
        }
        let workers = config.workers.max(1);
        let (log, records) = AccessLog::new(workers);
        let log = Arc::new(log);
        access_log::writer::start(&log, records)?;
        let admission = Arc::new(Admission::new(
            config.max_connections,
            config.max_connections_per_source,
            config.source_bound_from,
        ));
        let mut overload = Overload::new(config.memory_budget);
        overload.admission = Arc::downgrade(&admission);
        let caches = Arc::new(Caches::new(config.cache_bytes, overload.budget));
        let (handoffs, handoff_receivers) = crate::worker::handoff::queues(workers);
        let shared = Arc::new(WorkerShared {
            strategies,
            layers,
            filters: Filters::new(Arc::clone(&overload.requests)),
            overload,
            bans: Arc::new(Bans::new(Arc::clone(&admission))),
            suspensions: Default::default(),
            lenders: Default::default(),
            admission,
            handshake_limits: HandshakeLimits::from(&config),
            shutdown_idle_millis: AtomicU64::new(0),
            heartbeats: (0..workers).map(|_| AtomicU64::new(0)).collect(),
            handoffs,
            listener_restarts: AtomicU64::new(0),
            config_version: AtomicU64::new(0),
            request_counts: Arc::default(),
            acme_challenges: acme_challenge::ChallengeStore::default(),
            quic: OnceLock::new(),
            reset_secret: OnceLock::new(),
            log,
            release_memory: config.give_back,
        });
        // Take the first memory sample here, so that the limit applies from the first connection.
        shared.overload.sample(&caches);
        let mut commands = Vec::new();
        let mut threads = Vec::new();
        let mut runtimes = Vec::new();
        for (index, handoffs) in handoff_receivers.into_iter().enumerate() {
            let worker = event_loop::start(index, &config, Arc::clone(&shared), handoffs)?;
            commands.push(worker.commands);
            threads.push(worker.thread);
            runtimes.push(worker.runtime);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let pool_services = {
            let _guard = runtime.enter();
            PoolServices::new(Resolver::with_config(config.name_server, sources))
        };
        let inner = Arc::new(Inner {
            shared,
            caches,
            oidc_sessions: Arc::default(),
            zone: config.zone,
            names_policy: config.names,
            pool_services,
            signers,
            ticket_keys: Arc::default(),
            close_horizon: config.close_horizon.unwrap_or_else(default_close_horizon),
            state: Mutex::default(),
            commands,
            threads: Mutex::new(threads),
            runtimes,
            control: runtime.handle().clone(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            control_wakeup: Notify::new(),
            reloading: Arc::default(),
            changed: watch::Sender::new(0),
            subscribers: Mutex::default(),
            stalled_millis: AtomicU64::new(0),
        });
        let (weak, stop) = (Arc::downgrade(&inner), inner.stop.clone());
        runtime.spawn(stop.clone().run_until_cancelled_owned(watch_files(weak.clone())));
        runtime.spawn(stop.clone().run_until_cancelled_owned(watch_memory(weak.clone())));
        runtime.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&inner.shared.bans).run()));
        runtime.spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&inner.caches).run()));
        let thread = thread::Builder::new()
            .name("proxy-control".into())
            .spawn(move || runtime.block_on(stop.run_until_cancelled(control_loop(weak))))?;
        // A shutdown does not join this thread, because the shutdown runs on it.
        drop(thread);
        Ok(Proxy(InnerRef(Arc::new(inner))))
    }

    /// Sets the addresses of the load balancers in front of this proxy. Each carries many clients, so the per-address
    /// connection limit does not apply to it, and its PROXY header is skipped on a port that accepts one only from
    /// other addresses. Replaces the addresses of the previous call.
    pub fn set_balancer_addresses(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.0.shared.admission.set_balancers(addresses);
    }

    /// Returns the rate limits and concurrency limits of all serving apps, with their current use on this proxy.
    pub fn limit_usage(&self) -> Vec<control::LimitUsage> {
        self.state().limit_usage()
    }

    /// Returns the handle through which the limits with fleet scope are shared with other proxies.
    pub fn shared_limits(&self) -> Arc<crate::shared_limits::SharedLimits> {
        Arc::clone(&self.state().shared_limits)
    }

    /// Returns the store that records the logouts and token refreshes of all OpenID Connect sessions. A cluster shares
    /// these records between its nodes.
    pub fn oidc_sessions(&self) -> Arc<SessionStore> {
        Arc::clone(&self.0.oidc_sessions)
    }

    /// Loads a credential of the embedding program from a file, and reloads it like those of apps. Returns a function
    /// that gives the last valid value. `what` names the credential in messages. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or parsed now. The error does not name the path.
    pub fn watch_credential(
        &self,
        what: &'static str,
        path: &std::path::Path,
        parse: fn(&[u8]) -> Result<String, String>,
    ) -> Result<Box<dyn Fn() -> String + Send + Sync>, String> {
        let auth = Arc::clone(&self.state().auth);
        let file = auth.watch_own(what, path, move |path| {
            let content = flotilla_net::config_files::watch::read_raw(path);
            parse(&content.map_err(|error| format!("failed to read its file: {error}"))?)
        })?;
        Ok(Box::new(move || String::clone(&file.value.load())))
    }

    /// Reloads the certificates, CAs and credentials whose files have changed, ahead of the next periodic check.
    pub fn reload_files(&self) -> std::pin::Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(reload_files(Arc::clone(&*self.0)))
    }

    /// Returns the HTTP caches of all apps.
    pub fn caches(&self) -> Arc<Caches> {
        Arc::clone(&self.0.caches)
    }

    /// Purges cached responses of an app, and prevents matching responses that are still being fetched from being
    /// cached. Blocks while it scans the cache.
    pub fn purge_cache(&self, app: &str, mut purge: Purge) {
        for url in purge.urls.iter_mut().chain(&mut purge.prefixes) {
            let [path, query] = url.path_and_query();
            url.path = crate::cache::key::canonical([&flotilla_rules::path::normalize(path), query]).concat();
        }
        self.0.caches.purge(app, purge);
    }

    /// Sets the ACME challenge responses that are served on all ports, replacing the previous ones.
    pub fn set_acme_challenges(&self, challenges: AcmeChallenges) -> Result<(), rustls::Error> {
        self.0.shared.acme_challenges.set(challenges)
    }

    /// Sets the secret from which QUIC stateless reset tokens are derived. Only the first call takes effect, and only
    /// for ports opened after it.
    ///
    /// A stateless reset lets a restarted proxy notify HTTP/3 clients at once that their connection to the previous
    /// process is lost. This works only if both processes have the same secret; otherwise clients wait for their own
    /// timeout. Without a call, the port's TLS private key serves as the secret, so resets do not work after that key
    /// has changed.
    pub fn set_reset_secret(&self, secret: [u8; 32]) {
        let _is_set = self.0.shared.reset_secret.set(Secret::new(secret));
    }

    /// Replaces the keys for TLS session tickets on all ports; the caller is then responsible for rotating them. Until
    /// the first call, each port uses its own random keys, which rotate every six hours.
    ///
    /// Proxies with the same keys can resume each other's sessions, provided that the app's name, client CAs, CRLs and
    /// client authentication mode are the same on both.
    pub fn set_ticket_keys(&self, keys: TicketKeys) {
        self.0.ticket_keys.store(Some(Arc::new(keys)));
    }

    /// Returns the state that a hot restart passes on, by name.
    pub(crate) fn retained(&self) -> Vec<crate::auth::state::Named> {
        let auth = Arc::clone(&self.state().auth);
        let sessions: crate::auth::state::Named = ("oidc refreshes".to_owned(), self.oidc_sessions());
        auth.by_name().into_iter().chain([sessions]).collect()
    }

    /// Returns the shared data of all filters, for a hot restart.
    pub fn filter_stores(&self) -> &flotilla_filter::Stores {
        &self.0.shared.filters.stores
    }

    /// Validates an app and compiles it for serving. This has no side effects, so it can run on any thread and its result
    /// can be discarded.
    pub fn compile_app(&self, app: App) -> Result<Compiled, PrepareError> {
        let shared = &self.0.shared;
        control::check(app, &shared.strategies, &shared.layers, &shared.filters, shared.heartbeats.len())
    }

    /// Compiles an app's config generation, binds its ports, and starts to resolve and health-check its targets. It
    /// serves no traffic yet. Preparing the same generation again changes nothing.
    pub async fn prepare(&self, app: App) -> Result<(), PrepareError> {
        self.prepare_compiled(self.compile_app(app)?).await
    }

    /// Prepares a config generation like [`Proxy::prepare`], from the result of [`Proxy::compile_app`].
    pub async fn prepare_compiled(&self, app: Compiled) -> Result<(), PrepareError> {
        let mut changed = self.changed();
        let result = loop {
            {
                let mut state = self.0.state();
                changed.mark_unchanged();
                if !state.is_any_port_releasing(&app.config) {
                    let result = state.prepare(&app, &self.0.compiler());
                    self.0.reconcile(state);
                    break result;
                }
                let effects = state.abort_blocking_udp_sessions(&app.config);
                self.0.apply_effects(effects);
            }
            // The old sockets of a port are about to close. The sender lives as long as `self`, so this cannot fail.
            let _closed = changed.changed().await;
        };
        match result {
            Err(PrepareError::Bind { address, port, carrier, source, .. })
                if source.kind() == io::ErrorKind::AddrInUse =>
            {
                let owner = self.owner_of((address, port).into(), carrier).await;
                Err(PrepareError::Bind { address, port, carrier, source, owner })
            }
            result => result,
        }
    }

    /// Finds the process that is bound to a port, for the error message of a failed bind. The search runs on a separate
    /// thread, because it can take seconds on a machine with many connections and processes.
    async fn owner_of(&self, address: std::net::SocketAddr, transport: TransportProtocol) -> Option<String> {
        let search = async move {
            let search = tokio::task::spawn_blocking(move || owner::of_address(address, transport));
            tokio::time::timeout(OWNER_TIMEOUT, search).await.ok()?.ok()?
        };
        self.0.tasks.spawn_on(search, &self.0.control).await.ok()?
    }

    /// Replaces the versions in whose bundles an app looks for a hashed asset that it lacks.
    pub fn set_lenders(&self, lenders: crate::file_server::lending::Lenders) {
        self.0.shared.lenders.store(Arc::new(lenders));
    }

    /// Replaces the groups of apps that share a connection limit and allowed upstream networks, keyed by group name. An
    /// app is in at most one group.
    pub fn set_groups(&self, groups: BTreeMap<String, GroupConfig>) {
        self.0.state().set_groups(groups, &self.0.compiler());
    }

    /// Drains targets and overrides their weights in all generations of an app, until the next call. Sessions and
    /// requests in progress stay on their endpoints. The config digest does not change.
    pub fn set_target_overrides(&self, app: &str, overrides: &TargetOverrides) {
        self.0.state().set_overrides(app, overrides, &self.0.compiler());
    }

    /// Like [`Proxy::set_target_overrides`], without drains.
    pub fn set_weights(&self, app: &str, weights: &Weights) {
        self.set_target_overrides(app, &TargetOverrides { weights: weights.clone(), ..Default::default() });
    }

    /// Routes all new sessions and requests on an app's ports to one of its prepared config generations, atomically per
    /// port. Ports that only the previous generation used begin to close.
    pub fn serve(&self, app: &str, generation: u64) -> Result<(), UnknownGeneration> {
        let mut state = self.0.state();
        let effects = state.serve(app, generation, &self.0.compiler())?;
        self.0.apply_effects(effects);
        self.0.reconcile(state);
        Ok(())
    }

    /// Keeps the given ports from starting to listen, until this method is called again without them. The caller can
    /// thus prepare all apps that share a port before the port accepts its first client. Ports that are already
    /// listening are not affected.
    pub fn defer_listening(&self, ports: BTreeSet<u16>) {
        let mut state = self.0.state();
        let effects = state.defer_listening(ports);
        if !effects.is_empty() {
            self.0.apply_effects(effects);
            self.0.reconcile(state);
        }
    }

    /// Replaces the claims of the given claimants, and leaves those of all others.
    pub fn set_claims(&self, claims: BTreeMap<Claimant, BTreeSet<Claim>>) {
        self.0.state().set_claims(claims);
    }

    pub fn domains(&self) -> flotilla_rules::domains::Domains {
        self.0.state().claims.published.load().domains.clone()
    }

    pub fn claimants(&self) -> Vec<Claimant> {
        self.0.state().claims.claimants().cloned().collect()
    }

    pub fn is_claimed_by_app(&self, claim: &Claim) -> bool {
        self.0.state().claims.is_held_by_app(claim)
    }

    /// Makes the generations that are prepared from now on those of a new app: they inherit no rate limit buckets, cached
    /// responses, filter state or results of authentication from earlier ones with this name.
    pub fn forget_app(&self, app: &str) {
        self.0.state().forget_policy_state(app);
        self.0.shared.filters.forget(app);
        self.0.caches.forget(app);
    }

    /// Allows apps that share a listening port to have different socket options, PROXY protocol modes and trusted
    /// proxies, so that these settings can be changed one app at a time. While the settings differ, a new connection
    /// may get those of any of the apps, so the caller must make sure that they end up equal.
    ///
    /// This call is not needed if the proxy assigns host names to apps by the policy [`NamesPolicy::NewestGeneration`],
    /// which always allows such differences.
    pub fn allow_mixed_port_settings(&self) {
        self.0.state().allows_mixed_port_settings = true;
    }

    /// Splits the traffic of an app between two prepared generations: `newer` gets `percent` of the clients (1 to 99),
    /// and `older` the rest.
    ///
    /// Clients are identified by IP address. A client stays on its generation while the percentage is unchanged, and
    /// only moves to `newer` as it grows. An address with very many connections is treated as a load balancer: its
    /// traffic is split per connection, or per request if one connection carries most of the requests. A port that only
    /// one of the two generations has is served by that one.
    pub fn share(&self, app: &str, newer: u64, percent: u8, older: u64) -> Result<(), UnknownGeneration> {
        let mut state = self.0.state();
        let shares = TrafficShares { newer, percent: percent.clamp(1, 99), older };
        let effects = state.split_traffic(app, shares, &self.0.compiler())?;
        self.0.apply_effects(effects);
        self.0.reconcile(state);
        Ok(())
    }

    /// Takes a config generation out of service. Its listening ports begin to close unless another generation uses
    /// them.
    pub fn drain(&self, app: &str, generation: u64) -> Result<(), UnknownGeneration> {
        let mut state = self.0.state();
        state.drain(app, generation)?;
        self.0.reconcile(state);
        Ok(())
    }

    /// Removes a config generation as soon as its ports are closed. Sessions that still use it continue; if `cut_after`
    /// is given, they are force-closed after that duration.
    pub fn remove(
        &self,
        app: &str,
        generation: u64,
        cut_after: Option<Duration>,
    ) -> Result<(), UnknownGeneration> {
        let mut state = self.0.state();
        state.remove(app, generation, cut_after.map(|after| Instant::now() + after))?;
        self.0.reconcile(state);
        Ok(())
    }

    /// Marks `app` as evicted, which shortens the grace period before its ports close from
    /// [`ProxyConfig::close_horizon`] to at most a second. The period starts when all versions of the app's
    /// configuration are drained or removed.
    ///
    /// Use this when an app must stop being served promptly, even though connections that are still being established
    /// may then fail. Preparing a new version of the app's configuration cancels the eviction.
    pub fn evict(&self, app: &str) {
        self.0.state().evict(app);
    }

    /// Opens a private loopback listener through which health probes can reach a prepared config generation of an app.
    /// It stays open until the returned handle is dropped, and no client uses it. `port` and `protocol` select among
    /// the generation's ports; the first match is used.
    pub fn open_probe_listener(
        &self,
        app: &str,
        generation: u64,
        port: Option<u16>,
        protocol: Option<Protocol>,
    ) -> Result<ProbeListener, ProbeListenerError> {
        let ProbeSocket { listener, sockets, address } =
            self.0.state().open_probe_listener(app, generation, port, protocol)?;
        let door = ProbeListener { inner: Arc::downgrade(&self.0.0), listener_id: listener.id, address };
        self.0.command(PROBE_WORKER, WorkerCommand::Listen { listener, sockets });
        Ok(door)
    }

    /// Returns the status of every config generation that has not been removed.
    pub fn status(&self) -> Vec<GenerationStatus> {
        self.0.state().status(Instant::now())
    }

    /// Streams the access log of one app, or of all apps if `app` is empty: first the most recent records, then new
    /// ones. If an app has no access log configured, its traffic is recorded for as long as it has a reader.
    pub fn watch_log(&self, app: &str) -> Watch {
        Watch::new(&self.0.shared.log, app)
    }

    /// Subscribes to the request traces of all apps, replacing the previous subscriber. Without a subscriber no request
    /// is traced.
    pub fn traces(&self) -> Traces {
        Traces::new(&self.0.shared.log)
    }

    /// Compares the listeners that the worker threads actually serve with the proxy's desired state, corrects any
    /// drift, and returns the differences.
    pub async fn audit(&self) -> Vec<Drift> {
        let expected = self.0.state().expected_listeners();
        let mut replies = Vec::new();
        self.0.command_all(|| {
            let (reply, receiver) = oneshot::channel();
            replies.push(receiver);
            WorkerCommand::ListListeners { reply }
        });
        let mut accepting: Vec<Option<BTreeSet<u64>>> = Vec::new();
        for reply in replies {
            // An unresponsive worker is left to the watchdog.
            let slots = tokio::time::timeout(AUDIT_TIMEOUT, reply).await.ok().and_then(Result::ok);
            accepting.push(slots.map(BTreeSet::from_iter));
        }
        let (drifts, effects) = self.0.state().repair_drift(&expected, &accepting);
        let drifted = drifts.iter().map(|drift| Arc::clone(&drift.app)).collect();
        for (worker, effect) in effects {
            match effect {
                Effect::Listen { listener, sockets } => {
                    self.0.command(worker, WorkerCommand::Listen { listener, sockets });
                }
                Effect::Close { .. }
                | Effect::ForceClose { .. }
                | Effect::AbortBinding { .. }
                | Effect::AbortUdpSessions { .. } => {}
            }
        }
        if !drifts.is_empty() {
            self.0.notify_changed(&drifted);
        }
        drifts
    }

    /// Returns the status of the config generations of the given apps.
    pub fn status_of<'a>(&self, apps: impl IntoIterator<Item = &'a str>) -> Vec<GenerationStatus> {
        self.0.state().status_of(apps, Instant::now())
    }

    /// Returns a port that gets optional PROXY headers, which this generation would read as the clients' data.
    pub fn port_with_proxy_headers(&self, app: &str, generation: u64) -> Option<u16> {
        self.0.state().port_with_proxy_headers(app, generation)
    }

    /// Whether the proxy accepts TCP connections on this port number, for any app and at any address.
    pub fn is_listening(&self, port: u16) -> bool {
        self.0.state().is_listening(port)
    }

    /// Returns the certificates currently served to clients. Of several with the same name, returns the one that
    /// expires first.
    pub fn certificates(&self) -> Vec<Arc<store::Entry>> {
        let with_files = self.0.state().reloadables();
        with_files.certificates()
    }

    /// Returns the hosts and wildcards of the certificates that a catch-all app names, or reads from a directory.
    pub fn catch_all_certificate_hosts(&self, app: &str) -> Vec<String> {
        let ports = self.0.state().catch_all_tls(app);
        ports.iter().flat_map(|tls| tls.listed_hosts()).collect()
    }

    /// Returns the names of all apps.
    pub fn apps(&self) -> Vec<Arc<str>> {
        self.0.state().apps().cloned().collect()
    }

    /// Whether new connections are rejected because of memory pressure.
    pub fn is_overloaded(&self) -> bool {
        self.0.shared.overload.is_shedding()
    }

    /// Sets the ids of other processes whose memory counts against this one's budget, such as those of a hot restart.
    pub fn set_sibling_processes(&self, ids: Vec<u32>) {
        self.0.shared.overload.set_siblings(ids, &self.0.caches);
    }

    /// Returns the bytes that this process has outside its requests and cache, and those of its siblings.
    pub fn memory_footprint(&self) -> (u64, u64) {
        self.0.shared.overload.footprint()
    }

    /// Whether this proxy fits into its memory budget beside the one that it replaces, which has `predecessor` bytes outside
    /// its requests and cache, and the processes `older`; or those hold too little to make a difference.
    pub fn has_room_beside(&self, predecessor: u64, older: &[u32]) -> bool {
        self.0.shared.overload.has_room_beside(predecessor, older)
    }

    /// Whether the memory budget leaves anything for requests beside what this process uses now.
    pub fn has_room_for_requests(&self) -> bool {
        self.0.shared.overload.has_room_for_requests()
    }

    /// Brings this process's claim on the memory budget, and its view of the others', up to date.
    pub(crate) fn sample_memory(&self) {
        self.0.shared.overload.sample(&self.0.caches);
    }

    /// Returns the duration of the longest ongoing worker stall, with a resolution of one second.
    pub fn stalled_for(&self) -> Duration {
        Duration::from_millis(self.0.stalled_millis.load(Relaxed))
    }

    /// Returns the stats of one config generation; `None` if it is not running.
    pub fn generation_stats(&self, app: &str, generation: u64) -> Option<GenerationStats> {
        Some(self.0.state().stats(app, generation)?.sum())
    }

    /// Like [`Proxy::generation_stats`], but for requests that end after this call, the histogram's bucket
    /// [`GenerationStats::first_bucket_above`] begins exactly at `latency_limit`. Zero means no limit.
    pub fn rollout_stats(
        &self,
        app: &str,
        generation: u64,
        latency_limit: Duration,
    ) -> Option<GenerationStats> {
        self.0
            .state()
            .stats(app, generation)
            .inspect(|stats| stats.set_limit(latency_limit))
            .map(|stats| stats.sum_with_limit())
    }

    /// Returns how many open requests have had no response head for [`GenerationStats::UNANSWERED_AFTER`].
    pub fn unanswered_requests(&self, app: &str, generation: u64) -> u64 {
        self.0.state().stats(app, generation).map_or(0, |stats| stats.unanswered(tokio::time::Instant::now()))
    }

    /// Returns the traffic counters of all running config generations, each with its app name and generation number.
    pub fn all_generation_stats(&self) -> Vec<(Arc<str>, u64, GenerationStats)> {
        self.0.state().all_stats()
    }

    /// Returns a watch receiver for a version number that grows whenever the generation phases, targets or ports
    /// reported by [`Proxy::status`] may have changed.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.changed.subscribe()
    }

    /// Returns a subscription that signals status changes and collects the names of the apps whose status may have
    /// changed.
    pub fn changes(&self) -> Changes {
        let apps = Arc::default();
        let version = self.0.changed.subscribe();
        self.0.subscribers.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(&apps));
        Changes { version, apps }
    }

    /// Returns the number of client connections that are currently open on this proxy.
    pub fn connections(&self) -> u64 {
        self.0.shared.admission.open_connections() as u64
    }

    /// Returns the number of requests and sessions that have started, over all apps. It is much cheaper than
    /// [`Proxy::loads`], and may still include apps that were removed.
    pub fn requests_started(&self) -> u64 {
        self.0.shared.request_counts.total()
    }

    /// Returns the number of connections and UDP sessions on which a client has sent something, over all apps. Further
    /// requests on a connection do not count, nor do health checks that only connect.
    pub fn sessions_started(&self) -> u64 {
        self.0.shared.request_counts.sessions()
    }

    /// Returns the current load (open connections and request count) of each app that has had at least one client.
    pub fn loads(&self) -> Vec<AppLoad> {
        let state = self.0.state();
        let counts = self.0.shared.request_counts.counts(|app| state.connections(app).is_some());
        let load = |(app, begun): (Arc<str>, u64)| {
            let connections = state.connections(&app)? as u64;
            Some(AppLoad { app, connections, begun })
        };
        counts.into_iter().filter_map(load).collect()
    }

    /// Returns the number of worker threads, which is also the number of sockets per port.
    pub fn workers(&self) -> usize {
        self.0.commands.len()
    }

    /// Returns the tokio runtime metrics of each worker thread.
    pub fn runtimes(&self) -> &[RuntimeMetrics] {
        &self.0.runtimes
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ControlState> {
        self.0.state()
    }

    /// Spawns a task on the proxy's control runtime, which is separate from the worker threads. The task runs until the
    /// proxy stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.tasks.spawn_on(task, &self.0.control);
    }

    /// Drains HTTP connections: signals each client, with its next response, to close the connection, and closes
    /// connections that stay idle. Different connections get the signal at different times within `period`. A `period`
    /// of `None` stops the draining. Ports stay open, and all incoming traffic is served.
    pub fn drain_connections(&self, period: Option<Duration>) {
        self.0.command_all(|| WorkerCommand::Drain { period });
    }

    /// Signals each HTTP client on the current ports of `apps`, with its next response, to close the connection, so that
    /// a load balancer can move it. This lasts until the method is called again without the app.
    pub fn drain_connections_of(&self, apps: &BTreeSet<&str>) {
        self.0.state().drain_connections_of(apps);
    }

    /// Force-closes every open connection. Ports stay open.
    pub fn cut(&self) {
        self.0.command_all(|| WorkerCommand::AbortAll);
    }

    /// Shuts down gracefully: accepts the queued connections, closes the ports, and signals HTTP clients to close after
    /// their next response. Waits for sessions until `deadline` has passed, then force-closes the rest.
    pub async fn shutdown(self, deadline: Duration) {
        self.stop(deadline, deadline / 2, Duration::ZERO).await;
    }

    /// Like [`Proxy::shutdown`], but closes HTTP connections that have been idle for `idle`, not for half of `deadline`.
    /// It suits a process that has been replaced, whose end nothing waits for: access log lines also wait up to a
    /// minute for a destination that is unavailable.
    pub async fn shutdown_with_idle_timeout(self, deadline: Duration, idle: Duration) {
        self.stop(deadline, idle, deadline).await;
    }

    async fn stop(self, deadline: Duration, idle: Duration, log_deadline: Duration) {
        let inner = Arc::clone(&self.0);
        // The work runs on the control runtime, so that the caller needs no runtime of its own.
        let stopped = self
            .0
            .tasks
            .spawn_on(async move { inner.shutdown(deadline, idle, log_deadline).await }, &self.0.control);
        // This fails only if the control thread has ended, and then everything else has ended too.
        let _closed = stopped.await;
    }

    /// For tests: returns how many accept tasks died and were started again.
    pub fn listener_restarts(&self) -> u64 {
        self.0.shared.listener_restarts.load(Relaxed)
    }
}

impl Inner {
    fn state(&self) -> MutexGuard<'_, ControlState> {
        // If a panic poisoned the lock, the next `reconcile` repairs the state.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn compiler(self: &Arc<Self>) -> Compiler<'_> {
        let (weak, workers) = (Arc::downgrade(self), Arc::downgrade(self));
        Compiler {
            caches: &self.caches,
            workers: self.commands.len(),
            strategies: &self.shared.strategies,
            signers: &self.signers,
            sessions: &self.oidc_sessions,
            ticket_keys: Arc::clone(&self.ticket_keys),
            names: self.names_policy,
            zone: self.zone.as_deref(),
            pool_services: self.pool_services.clone(),
            tasks: &self.tasks,
            runtime: &self.control,
            on_change: Arc::new(move |app, messages| {
                if let Some(inner) = weak.upgrade() {
                    messages.iter().for_each(|text| inner.shared.log.add_note(app, text));
                    inner.notify_changed(&BTreeSet::from([Arc::clone(app)]));
                }
            }),
            preconnect: Arc::new(move |pool: Weak<RunningPool>| {
                if let Some(inner) = workers.upgrade() {
                    inner.command_all(|| WorkerCommand::Preconnect { pool: Weak::clone(&pool) });
                }
            }),
        }
    }

    fn reconcile(self: &Arc<Self>, mut state: MutexGuard<'_, ControlState>) {
        let effects = state.reconcile(Instant::now(), self.close_horizon);
        let changed = state.take_changed();
        for app in &changed {
            if self.shared.filters.set_running(app, state.running_filters(app)) {
                self.command_all(|| WorkerCommand::RunFilters { app: Arc::clone(app) });
            }
        }
        self.shared.admission.set_contended(state.has_several_apps());
        drop(state);
        self.apply_effects(effects);
        self.notify_changed(&changed);
        self.control_wakeup.notify_one();
    }

    fn notify_changed(&self, apps: &BTreeSet<Arc<str>>) {
        self.subscribers.lock().unwrap_or_else(PoisonError::into_inner).retain(|subscriber| {
            let Some(names) = subscriber.upgrade() else { return false };
            names.lock().unwrap_or_else(PoisonError::into_inner).extend(apps.iter().cloned());
            true
        });
        self.shared.config_version.fetch_add(1, Release);
        self.changed.send_modify(|version| *version += 1);
    }

    fn apply_effects(self: &Arc<Self>, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Listen { listener, sockets } => self.command_all(|| WorkerCommand::Listen {
                    listener: Arc::clone(&listener),
                    sockets: Arc::clone(&sockets),
                }),
                Effect::ForceClose { generation } => {
                    self.command_all(|| WorkerCommand::AbortGeneration { generation })
                }
                Effect::AbortBinding { binding } => {
                    self.command_all(|| WorkerCommand::AbortBinding { binding })
                }
                Effect::AbortUdpSessions { listener_id: listener } => {
                    self.command_all(|| WorkerCommand::AbortUdpSessions { listener_id: listener })
                }
                Effect::Close { key, listener_id: listener } => {
                    let inner = Arc::clone(self);
                    self.tasks.spawn_on(
                        async move {
                            inner.reject_new_handshakes(key).await;
                            tokio::time::sleep(HANDSHAKE_GRACE).await;
                            inner.close(listener).await;
                            let mut state = inner.state();
                            state.remove_closed_port(key, Instant::now());
                            inner.reconcile(state);
                        },
                        &self.control,
                    );
                }
            }
        }
    }

    /// Makes a listening port drop new SYNs, after all connections delayed by `TCP_DEFER_ACCEPT` have reached the
    /// accept queue. This is the last step before the port closes.
    async fn reject_new_handshakes(&self, key: PortKey) {
        let Some(sockets) = self.state().own_sockets(key) else { return };
        if let Some(settled_at) = sockets.disable_defer_accept() {
            tokio::time::sleep_until(settled_at).await;
        }
        sockets.reject_new_handshakes();
    }

    /// Commands every worker to close a listener, and waits until all have done so.
    async fn close(&self, listener_id: u64) {
        let mut replies = Vec::new();
        self.command_all(|| {
            let (done, reply) = oneshot::channel();
            replies.push(reply);
            WorkerCommand::Close { listener_id, done }
        });
        for reply in replies {
            // A worker that does not reply has exited, which closed its sockets.
            let _closed = reply.await;
        }
    }

    fn command_all(&self, mut command: impl FnMut() -> WorkerCommand) {
        for worker in 0..self.commands.len() {
            self.command(worker, command());
        }
    }

    fn command(&self, worker: usize, command: WorkerCommand) {
        let Err(error) = self.commands[worker].try_send(command) else { return };
        // Handles such as probe listeners outlive a shutdown, and the workers have already closed their sockets.
        let has_shut_down =
            self.commands[worker].is_closed() && self.shared.shutdown_idle_millis.load(Relaxed) != 0;
        if !has_shut_down {
            tracing::error!(worker, %error, "failed to send a command to a worker");
        }
    }

    async fn shutdown(self: Arc<Self>, deadline: Duration, idle: Duration, log_deadline: Duration) {
        let start = Instant::now();
        let end = start + deadline;
        let idle = u64::try_from(idle.as_millis()).unwrap_or(u64::MAX).max(1);
        self.shared.shutdown_idle_millis.store(idle, Relaxed);
        self.shared.overload.is_stopping.store(true, Relaxed);
        self.caches.limit_capacity(0);
        self.close_all_ports();
        self.command_all(|| WorkerCommand::Stop);
        self.wait_until_empty(end).await;
        self.command_all(|| WorkerCommand::AbortAll);
        self.wait_until_empty(Instant::now() + CUT_GRACE).await;
        self.command_all(|| WorkerCommand::Exit);
        let mut threads = std::mem::take(&mut *self.threads.lock().unwrap_or_else(PoisonError::into_inner));
        // A worker that has stalled must not keep the process, and its ports, for ever.
        let end = Instant::now() + EXIT_GRACE;
        while Instant::now() < end && threads.iter().any(|thread| !thread.is_finished()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        threads.retain(std::thread::JoinHandle::is_finished);
        // The result is not needed: a worker that panicked has ended as well.
        let _panicked =
            tokio::task::spawn_blocking(|| threads.into_iter().for_each(|thread| drop(thread.join()))).await;
        self.shared.log.flush(log_deadline.saturating_sub(start.elapsed())).await;
    }

    async fn wait_until_empty(self: &Arc<Self>, end: Instant) {
        let start = Instant::now();
        while Instant::now() < end
            && (self.shared.admission.open_connections() > 0 || self.state().has_ports())
        {
            // A replaced process may wait for days.
            let pause = (start.elapsed() / 1_000).clamp(SHUTDOWN_POLL, Duration::from_secs(1));
            tokio::time::sleep(pause).await;
            // A concurrent call on another thread may have opened a port after the others were closed.
            self.close_all_ports();
        }
    }

    fn close_all_ports(self: &Arc<Self>) {
        let closes = self.state().close_all(Instant::now());
        self.apply_effects(closes);
    }
}

#[cfg(feature = "test-hooks")]
fn tcp_port_key(address: IpAddr, port: u16) -> PortKey {
    PortKey { address, port, transport: TransportProtocol::Tcp }
}

/// Samples the memory usage until the proxy stops. Returns immediately if there is no memory limit.
async fn watch_memory(inner: Weak<Inner>) {
    loop {
        let interval = match inner.upgrade() {
            Some(inner) if inner.shared.overload.budget.is_some() => {
                inner.shared.overload.sample(&inner.caches)
            }
            Some(_) | None => return,
        };
        tokio::time::sleep(interval).await;
    }
}

/// Runs on the control thread: closes ports and sessions when their deadlines pass, and runs the worker watchdog.
async fn control_loop(inner: Weak<Inner>) {
    let mut watchdog = Watchdog::default();
    let mut watch = tokio::time::interval(WATCHDOG_INTERVAL);
    watch.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let Some(strong) = inner.upgrade() else { return };
        let due = strong.state().next_due();
        let sleep = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        // All arms are cancel-safe: a missed notification is stored, and the timers keep running.
        tokio::select! {
            () = strong.control_wakeup.notified() => continue,
            now = watch.tick() => {
                let heartbeats = strong.shared.heartbeats.iter().map(|heartbeat| heartbeat.load(Relaxed));
                for worker in watchdog.check(heartbeats, now) {
                    metrics::worker_stalled();
                    tracing::warn!(worker, "worker is stalled");
                }
                let stalled = WATCHDOG_INTERVAL.saturating_mul(watchdog.max_missed_checks()).as_millis();
                strong.stalled_millis.store(u64::try_from(stalled).unwrap_or(u64::MAX), Relaxed);
            }
            () = sleep => {}
        }
        if due.is_some_and(|due| due <= Instant::now()) {
            strong.reconcile(strong.state());
        }
    }
}

/// Reloads certificates, CAs and passwords when their files change.
async fn watch_files(inner: Weak<Inner>) {
    loop {
        tokio::time::sleep(FILE_POLL_INTERVAL).await;
        let Some(strong) = inner.upgrade() else { return };
        reload_files(strong).await;
    }
}

async fn reload_files(inner: Arc<Inner>) {
    let (with_files, reloading) = (inner.state().reloadables(), Arc::clone(&inner.reloading));
    drop(inner);
    let _turn = reloading.lock().await;
    // Disks can be slow, and health checks run on this thread.
    if !with_files.is_empty()
        && let Err(error) = flotilla_net::config_files::disk::batch(move || with_files.refresh()).await
    {
        tracing::warn!(%error, "failed to check files for changes");
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn starting_a_proxy_grows_the_fd_table() {
        let _proxy = Proxy::start(ProxyConfig::default()).unwrap();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let fd_size = status.lines().find_map(|line| line.strip_prefix("FDSize:")).unwrap();
        assert!(
            fd_size.trim().parse::<i32>().unwrap() >= flotilla_net::socket::fd_table::target_size(),
            "{fd_size}"
        );
    }
}
