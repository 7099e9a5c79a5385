//! A worker: a data plane thread with its own single-threaded runtime and thread-local state.
//!
//! Data that several workers use is in [`WorkerShared`], and is accessed per connection or per clock tick, never per
//! request.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    net::IpAddr,
    ops::Deref,
    rc::{Rc, Weak},
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed},
        },
    },
    time::Duration,
};

use flotilla_net::{
    metrics::FilterMetrics,
    runtime::{clock::millis, date::CachedDate, sweep::SweepList, task::EssentialTasks},
    secret::Secret,
};
use flotilla_rules::model::{Http2Limits, ProxyConfig};
use tokio::{sync::mpsc, time::Instant};

use self::{
    filter::LocalFilter,
    generation::LocalGeneration,
    port::{KnownBindings, LocalPort},
    tls_client::TlsClient,
};
use crate::{
    access_log::{self, AccessLog},
    acme_challenge,
    bans::{Bans, LocalBans},
    generation::{
        filters::{Filter, Filters},
        layers::Layers,
        state::Generation,
    },
    limit::admission::Admission,
    port::ListenerState,
    quic::endpoint::QuicShared,
    suspension::{LocalSuspensions, Suspensions},
    tls::failure::FailureLog,
    upstream::{
        balance::Strategies,
        worker_apps::{LocalApps, RequestCounts},
    },
    worker::{overload::Overload, preconnect::Preconnector},
    worker_services::Services,
};

pub(crate) mod admit;
pub(crate) mod connection_info;
pub(crate) mod filter;
pub(crate) mod generation;
pub(crate) mod handoff;
mod log;
pub(crate) mod overload;
pub(crate) mod port;
pub(crate) mod preconnect;
mod rate_limit;
mod restrictions;
pub(crate) mod session;
pub(crate) mod shared_connection;
pub(crate) mod tls_client;
pub(crate) mod watchdog;

/// Minimum interval between log lines about events of which there may be thousands per second.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between maintenance passes, which flush metrics, close idle connections and free unused state.
pub(crate) const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);
/// How often a worker without connections visits its apps during maintenance, if it has served many. With a thousand
/// apps, visiting them in every pass takes half a percent of a core.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Number of served apps from which an idle worker visits them only every [`IDLE_SWEEP_INTERVAL`].
const IDLE_SWEEP_APPS_MIN: usize = 64;
/// Idle timeout of a client connection that is being drained. The connection is not closed at once, so that a client in
/// the middle of a page load can send its next request and get a response that announces the close.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// State that all worker threads of the proxy share with its control thread.
pub(crate) struct WorkerShared {
    pub(crate) strategies: Strategies,
    pub(crate) layers: Layers,
    pub(crate) filters: Filters,
    pub(crate) admission: Arc<Admission>,
    pub(crate) bans: Arc<Bans>,
    pub(crate) suspensions: Suspensions,
    pub(crate) lenders: arc_swap::ArcSwap<crate::file_server::lending::Lenders>,
    pub(crate) overload: Overload,
    pub(crate) handshake_limits: HandshakeLimits,
    /// How long an idle connection may stay open while the node stops, in milliseconds; 0 = the node is not stopping.
    pub(crate) shutdown_idle_millis: AtomicU64,
    /// Time of each worker thread's last heartbeat, in milliseconds of that worker's clock.
    pub(crate) heartbeats: Vec<AtomicU64>,
    /// The queue of connections that each worker receives from the others.
    pub(crate) handoffs: Vec<mpsc::Sender<handoff::Handoff>>,
    pub(crate) listener_restarts: AtomicU64,
    /// Incremented after every change to the proxy's apps or ports.
    pub(crate) config_version: AtomicU64,
    pub(crate) request_counts: Arc<RequestCounts>,
    pub(crate) acme_challenges: acme_challenge::ChallengeStore,
    /// QUIC state common to all ports, created for the first port with HTTP/3.
    pub(crate) quic: OnceLock<QuicShared>,
    /// The secret from which QUIC stateless reset tokens are derived; see [`crate::proxy::Proxy::set_reset_secret`].
    pub(crate) reset_secret: OnceLock<Secret<[u8; 32]>>,
    pub(crate) log: Arc<AccessLog>,
    pub(crate) release_memory: fn(),
}

impl WorkerShared {
    pub(crate) fn quic(&self) -> &QuicShared {
        self.quic.get_or_init(|| QuicShared::new(&self.handshake_limits.http2))
    }
}

/// Timeouts and HTTP/2 limits for a client connection that has not been matched to an app yet; see [`ProxyConfig`].
pub(crate) struct HandshakeLimits {
    pub(crate) proxy_header_timeout: Duration,
    pub(crate) hello_timeout: Duration,
    pub(crate) http2: Http2Limits,
}

impl From<&ProxyConfig> for HandshakeLimits {
    fn from(config: &ProxyConfig) -> HandshakeLimits {
        let ProxyConfig { proxy_header_timeout, hello_timeout, http2, .. } = *config;
        HandshakeLimits { proxy_header_timeout, hello_timeout, http2 }
    }
}

/// The period over which client connections are drained: its start by the worker's clock, and its length, both in
/// milliseconds.
#[derive(Clone, Copy)]
struct DrainWindow {
    since: u64,
    period: u64,
}

/// The state of one worker thread that proxies traffic. Only that thread accesses it.
pub(crate) struct Worker {
    services: Services,
    pub(crate) shared: Arc<WorkerShared>,
    /// Receive buffers for the datagrams of all UDP ports; allocated when the first datagram arrives.
    #[cfg(target_os = "linux")]
    pub(crate) datagrams: Cell<Option<Box<flotilla_net::datagrams::Batch>>>,
    pub(crate) bans: Rc<LocalBans>,
    pub(crate) suspensions: Rc<LocalSuspensions>,
    pub(crate) date: CachedDate,
    pub(crate) handoff_budget: handoff::Budget,
    pub(crate) essential_tasks: EssentialTasks,
    pub(crate) preconnector: Preconnector,
    pub(crate) log: Rc<access_log::WorkerLog>,
    /// Earliest time at which the next forwarding loop warning may be logged, by the worker's clock.
    loop_log_at: Cell<u64>,
    /// Likewise for a request without an app.
    request_log_at: Cell<u64>,
    drain_window: Cell<Option<DrainWindow>>,
    pub(crate) apps: Rc<LocalApps>,
    generations: RefCell<HashMap<u64, Weak<LocalGeneration>>>,
    /// Weak references to this worker's instances of WebAssembly filters.
    filters: RefCell<Vec<Weak<LocalFilter>>>,
    pub(crate) sweep_lists: SweepLists,
    pub(crate) handshake_failures: FailureLog,
}

/// The lists that a worker thread visits in its periodic maintenance: the config generations, ports, apps on those
/// ports, and TLS clients that it has served.
#[derive(Default)]
pub(crate) struct SweepLists {
    generations: SweepList<u64>,
    ports: SweepList<Weak<LocalPort>>,
    /// The value of [`WorkerShared::config_version`] when the worker last visited its ports. They can hold no outdated
    /// state until it changes.
    ports_version: Cell<u64>,
    /// When the worker must next visit its apps even if it is idle, in milliseconds of its clock.
    apps_due_at: Cell<u64>,
    bindings: Rc<KnownBindings>,
    pub(crate) tls_clients: SweepList<Weak<TlsClient>>,
}

impl Deref for Worker {
    type Target = Services;

    fn deref(&self) -> &Services {
        &self.services
    }
}

impl Worker {
    /// Logs a rate-limited warning that an app's requests are in a forwarding loop.
    pub(crate) fn warn_of_loop(&self, app: &str) {
        if self.clock.now() >= self.loop_log_at.get() {
            self.loop_log_at.set(self.clock.after(LOG_INTERVAL));
            tracing::warn!(app, "forwarding loop detected: a target of the app points back to the app");
        }
    }

    pub(crate) fn log_request_without_app(&self, port: u16, client: IpAddr, status: u16) {
        if self.clock.now() >= self.request_log_at.get() {
            self.request_log_at.set(self.clock.after(LOG_INTERVAL));
            tracing::info!(port, %client, status, "request rejected before its app was known");
        }
    }

    pub(crate) fn new(index: usize, shared: Arc<WorkerShared>) -> Worker {
        let Overload { windows, requests, descriptors, .. } = &shared.overload;
        Worker {
            services: Services::new(index, Arc::clone(windows), Arc::clone(requests), *descriptors),
            log: Rc::new(access_log::WorkerLog::new(&shared.log)),
            apps: Rc::new(LocalApps::new(Arc::clone(&shared.request_counts))),
            bans: Rc::new(LocalBans::new(&shared.bans)),
            suspensions: Rc::new(LocalSuspensions::new(&shared.suspensions)),
            shared,
            #[cfg(target_os = "linux")]
            datagrams: Cell::default(),
            date: CachedDate::default(),
            handoff_budget: handoff::Budget::default(),
            essential_tasks: EssentialTasks::default(),
            preconnector: Preconnector::default(),
            loop_log_at: Cell::new(0),
            request_log_at: Cell::new(0),
            drain_window: Cell::new(None),
            generations: RefCell::default(),
            filters: RefCell::default(),
            sweep_lists: SweepLists::default(),
            handshake_failures: FailureLog::default(),
        }
    }

    /// Whether it is time to close a client connection gracefully during a drain, which spreads the closes over a
    /// period. `drain_order` is the connection's random position in that period, 0 to 65535.
    pub(crate) fn should_drain(&self, drain_order: u16) -> bool {
        let due = |window: DrainWindow| {
            let after = window.period.saturating_mul(u64::from(drain_order)) >> 16;
            self.clock.now() >= window.since.saturating_add(after)
        };
        self.is_stopping() || self.drain_window.get().is_some_and(due)
    }

    /// Returns the idle timeout of a connection that is being drained.
    pub(crate) fn drain_idle_timeout(&self) -> Duration {
        self.shutdown_idle_timeout().unwrap_or(DRAIN_IDLE_TIMEOUT)
    }

    pub(crate) fn set_drain(&self, period: Option<Duration>) {
        let since = self.clock.now();
        self.drain_window.set(period.map(|period| DrainWindow { since, period: millis(period) }));
        self.clock.wake_all();
    }

    /// Returns the rest of the drain period; `None` if the worker is not draining.
    pub(crate) fn drain_time_left(&self) -> Option<Duration> {
        let DrainWindow { since, period } = self.drain_window.get()?;
        Some(Duration::from_millis(since.saturating_add(period).saturating_sub(self.clock.now())))
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.shared.shutdown_idle_millis.load(Relaxed) != 0
    }

    pub(crate) fn shutdown_idle_timeout(&self) -> Option<Duration> {
        match self.shared.shutdown_idle_millis.load(Relaxed) {
            0 => None,
            millis => Some(Duration::from_millis(millis)),
        }
    }

    /// Creates a worker thread's local state for a port, and registers it for periodic cleanup. The cleanup is needed
    /// because a port without traffic would otherwise keep its reference to an old config generation.
    pub(crate) fn port(&self, listener: Arc<ListenerState>) -> Rc<LocalPort> {
        let port = Rc::new(LocalPort::new(listener, Rc::clone(&self.sweep_lists.bindings)));
        self.sweep_lists.ports.push(Rc::downgrade(&port));
        port
    }

    pub(crate) fn generation(&self, generation: &Arc<Generation>) -> Rc<LocalGeneration> {
        if let Some(existing) = self.generations.borrow().get(&generation.uid).and_then(Weak::upgrade) {
            return existing;
        }
        let local = Rc::new(LocalGeneration::new(self, generation));
        let before = self.generations.borrow_mut().insert(generation.uid, Rc::downgrade(&local));
        if before.is_none() {
            self.sweep_lists.generations.push(generation.uid);
        }
        local
    }

    /// Returns this worker's instance of a WebAssembly filter. Config generations that use the same filter share the
    /// instance.
    fn filter(&self, app: &Arc<str>, filter: &Arc<Filter>) -> Rc<LocalFilter> {
        let mut filters = self.filters.borrow_mut();
        filters.retain(|existing| existing.strong_count() > 0);
        let existing = filters.iter().filter_map(Weak::upgrade).find(|existing| existing.is_for(filter));
        existing.unwrap_or_else(|| {
            let metrics = self.registry.add(FilterMetrics::new(app, &filter.setup.filter));
            let local = Rc::new(LocalFilter::new(filter, metrics));
            filters.push(Rc::downgrade(&local));
            local
        })
    }

    /// Returns this worker's instances of the WebAssembly filters of a config generation.
    pub(crate) fn filters(&self, generation: &Generation) -> Vec<Rc<LocalFilter>> {
        let filters = generation.filters.iter();
        filters.map(|filter| self.filter(&generation.config.app, filter)).collect()
    }

    pub(crate) fn tick(&self, now: Instant) {
        self.clock.tick(now);
        self.log.flush();
        self.shared.heartbeats[self.index].store(self.clock.now(), Relaxed);
    }

    pub(crate) async fn maintain(&self) {
        // Wake idle connections, because some have become due for draining since the last pass.
        if let Some(DrainWindow { since, period }) = self.drain_window.get()
            && self.clock.now()
                <= since.saturating_add(period).saturating_add(millis(MAINTENANCE_INTERVAL * 2))
        {
            self.clock.wake_all();
        }
        self.services.shrink();
        self.log.shrink();
        let version = self.shared.config_version.load(Acquire);
        if self.sweep_lists.ports_version.replace(version) != version {
            self.clock.mark_active();
            self.sweep_lists
                .ports
                .sweep(|port| port.upgrade().inspect(|port| port.release_stale()).is_some())
                .await;
        }
        let may_skip = self.clock.is_idle() && self.apps.count() >= IDLE_SWEEP_APPS_MIN;
        if !may_skip || self.clock.now() >= self.sweep_lists.apps_due_at.get() {
            self.sweep_lists.apps_due_at.set(self.clock.after(IDLE_SWEEP_INTERVAL));
            self.sweep_apps().await;
        }
    }

    /// Flushes the metrics of all apps that this worker has served, and frees the state that they no longer use.
    async fn sweep_apps(&self) {
        self.registry.flush().await;
        let forget_old = |(port, binding_id): &(Weak<LocalPort>, u64)| {
            port.upgrade().is_some_and(|port| port.release_stale_binding(*binding_id))
        };
        self.sweep_lists.bindings.sweep(forget_old).await;
        TlsClient::revalidate_all(self).await;
        self.sweep_lists.generations.sweep(|uid| self.sweep_generation(*uid)).await;
        self.apps.sweep(self).await;
    }

    /// Removes a config generation from the worker's local state if nothing uses it any more. Returns whether it is
    /// still in use.
    fn sweep_generation(&self, uid: u64) -> bool {
        let mut generations = self.generations.borrow_mut();
        let is_used = generations.get(&uid).is_some_and(|local| local.strong_count() > 0);
        if !is_used {
            generations.remove(&uid);
        }
        is_used
    }
}
