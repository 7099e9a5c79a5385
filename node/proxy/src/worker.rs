//! A worker: a traffic thread with its own single-threaded runtime and thread-local state.
//!
//! Data that several workers use is in [`WorkerShared`], and is accessed per connection or per tick, never per request.
//! The control plane drives the worker with [`WorkerCommand`]s; the worker makes no decisions itself.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    io,
    pin::pin,
    rc::{Rc, Weak},
    sync::{
        self, Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use metrics::Counter;
use tokio::{
    runtime::{Builder, LocalOptions, RuntimeMetrics},
    sync::{mpsc, oneshot},
    task::yield_now,
    time::{Instant, MissedTickBehavior},
};

use crate::{
    Layers,
    accept::{listener::Listeners, quic},
    access_log::{self, AccessLog},
    acme_challenge,
    config::{Http2Limits, PoolConfig, ProxyConfig},
    control::RunningPool,
    generation::{
        filters::{Filter, Filters},
        state::{Generation, LocalGeneration},
    },
    http::{
        date::CachedDate, filter::LocalFilter, forward::RequestBuffers, head::Head, mirror::MirrorLimiter,
        parking::ParkedConnections,
    },
    limit::admission::Admission,
    metrics::{AppMetrics, FilterMetrics, LimitMetrics, Registry, TargetMetrics},
    net::socket::PortSockets,
    port::{KnownBindings, ListenerState, LocalPort, PortBinding},
    runtime::{
        buffers::{ObjectPool, ReadBufferPool, WriteBufferPool},
        clock::{Clock, TICK, millis},
        pipe::PipePool,
        sweep::SweepList,
        time_slice,
    },
    secret::Secret,
    tls::{client::TlsClient, failure::FailureLog, upstream::UpstreamTransport},
    upstream::{
        Endpoint,
        balance::Strategies,
        conn_pool::{EndpointSettings, LocalEndpoint, LocalEndpoints},
        preconnect::Preconnector,
    },
    worker::overload::Overload,
};

pub(crate) mod overload;
pub(crate) mod watchdog;

/// Capacity of a worker's command queue: several commands for each of the 65,536 possible ports. A full queue means
/// that the thread has been stalled for a long time, which the watchdog has reported by then.
const COMMANDS_MAX: usize = 1 << 18;
/// Minimum interval between log lines about forwarding loops, of which there may be thousands per second.
const LOOP_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between maintenance passes, which flush metrics, close idle connections and free unused state.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);
/// Idle timeout of a connection that is being drained. A client in the middle of a page load thus receives the close
/// signal with a response instead.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A command from the control plane to a worker.
pub(crate) enum WorkerCommand {
    /// Accept connections on a port from now on.
    Listen { listener: Arc<ListenerState>, sockets: Arc<PortSockets> },
    /// Accept what is left in the backlog, release the socket, and then signal `done`.
    Close { listener_id: u64, done: oneshot::Sender<()> },
    /// Start the filters of an app that serves a port.
    StartFilters { listener_id: u64, binding: Arc<PortBinding> },
    /// Abort the sessions of a closing UDP port.
    AbortUdpSessions { listener_id: u64 },
    /// Abort all connections and requests that still use a generation.
    AbortGeneration { generation: u64 },
    /// Drain client connections gracefully, spread over this period; `None` = stop draining.
    Drain { period: Option<Duration> },
    /// The node is shutting down: wake every waiting task, so that it rechecks its state.
    Stop,
    /// Abort all connections.
    AbortAll,
    /// Exit the thread.
    Exit,
    /// Preconnect to the endpoints of a pool, for as long as the pool runs.
    Preconnect { pool: sync::Weak<RunningPool> },
    /// Reply with the ids of the listeners on which this worker accepts connections.
    ListListeners { reply: oneshot::Sender<Vec<u64>> },
    /// Block the thread; for tests of the watchdog.
    Stall { time: Duration },
    /// Make the accept task of a port panic; for tests of its restart.
    InjectAcceptPanic { listener_id: u64 },
}

/// Data that all workers and the control plane share.
pub(crate) struct WorkerShared {
    pub(crate) strategies: Strategies,
    pub(crate) layers: Layers,
    pub(crate) filters: Filters,
    pub(crate) admission: Arc<Admission>,
    pub(crate) overload: Overload,
    pub(crate) handshake_limits: HandshakeLimits,
    /// How long an idle connection may stay open while the node stops, in milliseconds; 0 = the node is not stopping.
    pub(crate) shutdown_idle_millis: AtomicU64,
    /// Time of the last tick of each worker, in milliseconds of its clock.
    pub(crate) heartbeats: Vec<AtomicU64>,
    pub(crate) listener_restarts: AtomicU64,
    pub(crate) request_counts: RequestCounts,
    pub(crate) acme_challenges: acme_challenge::ChallengeStore,
    /// QUIC state common to all ports, created for the first port with HTTP/3.
    pub(crate) quic: OnceLock<quic::QuicShared>,
    /// See [`crate::Proxy::set_reset_secret`].
    pub(crate) reset_secret: OnceLock<Secret<[u8; 32]>>,
    pub(crate) log: Arc<AccessLog>,
    pub(crate) release_memory: fn(),
}

impl WorkerShared {
    pub(crate) fn quic(&self) -> &quic::QuicShared {
        self.quic.get_or_init(|| quic::QuicShared::new(&self.handshake_limits.http2))
    }
}

/// Limits for a connection whose app is not known yet; see [`ProxyConfig`].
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

/// Number of requests and sessions that have begun for each app, over all workers.
#[derive(Default)]
pub(crate) struct RequestCounts(Mutex<HashMap<Arc<str>, Arc<AtomicU64>>>);

impl RequestCounts {
    fn counter(&self, app: &Arc<str>) -> Arc<AtomicU64> {
        Arc::clone(self.apps().entry(Arc::clone(app)).or_default())
    }

    /// Returns the counts of all apps that have had a client on this node, and removes those of deleted apps.
    pub(crate) fn counts(&self, app_exists: impl Fn(&str) -> bool) -> Vec<(Arc<str>, u64)> {
        let mut apps = self.apps();
        apps.retain(|app, count| Arc::strong_count(count) > 1 || app_exists(app));
        apps.iter().map(|(app, count)| (Arc::clone(app), count.load(Relaxed))).collect()
    }

    fn apps(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<AtomicU64>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The period over which client connections are drained: its start by the worker's clock, and its length, both in
/// milliseconds.
#[derive(Clone, Copy)]
struct DrainWindow {
    since: u64,
    period: u64,
}

/// The state of one traffic thread, which lives on that thread only.
pub(crate) struct Worker {
    pub(crate) index: usize,
    pub(crate) shared: Arc<WorkerShared>,
    pub(crate) clock: Clock,
    pub(crate) buffers: Rc<ReadBufferPool>,
    pub(crate) write_buffers: Rc<WriteBufferPool>,
    pub(crate) pipes: PipePool,
    /// Receive buffers for the datagrams of all UDP ports; allocated when the first datagram arrives.
    #[cfg(target_os = "linux")]
    pub(crate) datagrams: Cell<Option<Box<crate::udp::Batch>>>,
    pub(crate) request_buffers: ObjectPool<RequestBuffers>,
    /// Pooled heads for HTTP/2 responses, which are decoded before their requests poll for them.
    pub(crate) heads: Rc<ObjectPool<Head>>,
    pub(crate) date: CachedDate,
    pub(crate) mirrors: MirrorLimiter,
    pub(crate) parking: ParkedConnections,
    pub(crate) preconnector: Preconnector,
    pub(crate) log: Rc<access_log::WorkerLog>,
    pub(crate) limit_metrics: Rc<LimitMetrics>,
    /// Number of sessions and requests that are backing off because every endpoint refuses connections.
    pub(crate) connect_retries_waiting: Cell<usize>,
    /// Earliest time at which the next forwarding loop warning may be logged, by the worker's clock.
    loop_log_at: Cell<u64>,
    pub(crate) registry: Registry,
    drain_window: Cell<Option<DrainWindow>>,
    random: Cell<u64>,
    apps: RefCell<HashMap<Arc<str>, LocalApp>>,
    generations: RefCell<HashMap<u64, Weak<LocalGeneration>>>,
    /// The filters that this worker has an instance of.
    filters: RefCell<Vec<Weak<LocalFilter>>>,
    pub(crate) sweep_lists: SweepLists,
    pub(crate) handshake_failures: FailureLog,
}

/// The data that this worker keeps for an app across generations.
#[derive(Default)]
struct LocalApp {
    metrics: Weak<AppMetrics>,
    endpoints: LocalEndpoints,
}

/// The apps, generations, ports, port bindings and TLS clients that this worker has served, for periodic maintenance.
#[derive(Default)]
pub(crate) struct SweepLists {
    apps: SweepList<Arc<str>>,
    generations: SweepList<u64>,
    ports: SweepList<Weak<LocalPort>>,
    bindings: Rc<KnownBindings>,
    pub(crate) tls_clients: SweepList<Weak<TlsClient>>,
}

/// The control plane's handle to a worker.
pub(crate) struct WorkerHandle {
    pub(crate) commands: mpsc::Sender<WorkerCommand>,
    pub(crate) thread: thread::JoinHandle<()>,
    pub(crate) runtime: RuntimeMetrics,
}

/// Spawns the thread of one worker. It exits on `WorkerCommand::Exit`, or when its handle is dropped.
pub(crate) fn start(index: usize, shared: Arc<WorkerShared>) -> io::Result<WorkerHandle> {
    let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
    let (started, starting) = std::sync::mpsc::sync_channel(1);
    let thread = thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
        time_slice::shorten();
        // A local runtime must stay on the thread that created it.
        let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
        let runtime = match runtime {
            Ok(runtime) => runtime,
            Err(error) => return drop(started.send(Err(error))),
        };
        if started.send(Ok(runtime.metrics())).is_err() {
            return;
        }
        runtime.block_on(async {
            let worker = Rc::new(Worker::new(index, shared));
            run(worker, inbox).await;
        });
    })?;
    let runtime = starting.recv().map_err(io::Error::other)??;
    Ok(WorkerHandle { commands, thread, runtime })
}

async fn run(worker: Rc<Worker>, mut inbox: mpsc::Receiver<WorkerCommand>) {
    let mut listeners = Listeners::new(Rc::clone(&worker));
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut maintenance = pin!(run_maintenance(&worker));
    loop {
        // `recv`, `tick` and `ended` are cancel-safe. `maintenance` is pinned outside the loop and resumes where it was.
        tokio::select! {
            command = inbox.recv() => match command {
                Some(WorkerCommand::Listen { listener, sockets }) => {
                    listeners.listen(listener, sockets);
                    // This takes some tens of microseconds, and a thousand such commands may come in a row.
                    yield_now().await;
                }
                Some(WorkerCommand::Close { listener_id: listener, done }) => listeners.close(listener, done),
                Some(WorkerCommand::StartFilters { listener_id: listener, binding }) => listeners.start_filters(listener, &binding),
                Some(WorkerCommand::AbortUdpSessions { listener_id: listener }) => listeners.abort_sessions(listener),
                Some(WorkerCommand::AbortGeneration { generation }) => worker.clock.abort_generation(generation),
                Some(WorkerCommand::Drain { period }) => {
                    worker.set_drain(period);
                    worker.parking.wake_due(&worker);
                }
                Some(WorkerCommand::Preconnect { pool }) => {
                    worker.preconnector.add(pool);
                    worker.preconnector.replenish(&worker);
                }
                Some(WorkerCommand::Stop) => {
                    worker.clock.wake_all();
                    worker.parking.wake_due(&worker);
                }
                Some(WorkerCommand::AbortAll) => {
                    worker.parking.wake_all(&worker);
                    worker.clock.abort_all();
                }
                Some(WorkerCommand::InjectAcceptPanic { listener_id: listener }) => listeners.inject_failure(listener),
                // The receiver is gone if the caller has timed out.
                Some(WorkerCommand::ListListeners { reply }) => drop(reply.send(listeners.listener_ids())),
                Some(WorkerCommand::Stall { time }) => stall(time),
                Some(WorkerCommand::Exit) | None => break,
            },
            now = tick.tick() => worker.tick(now),
            () = listeners.supervise() => {}
            () = &mut maintenance => {}
        }
    }
    worker.registry.flush_now();
    worker.log.flush();
}

/// Runs periodic maintenance for the lifetime of the worker; see [`SweepList`].
async fn run_maintenance(worker: &Rc<Worker>) {
    let mut interval = tokio::time::interval(MAINTENANCE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        worker.maintain().await;
        worker.parking.wake_due(worker);
        worker.preconnector.replenish(worker);
        (worker.shared.release_memory)();
    }
}

impl Worker {
    /// Logs a rate-limited warning that an app's requests are in a forwarding loop.
    pub(crate) fn warn_of_loop(&self, app: &str) {
        if self.clock.now() >= self.loop_log_at.get() {
            self.loop_log_at.set(self.clock.after(LOOP_LOG_INTERVAL));
            tracing::warn!(app, "forwarding loop detected: a target of the app points back to the app");
        }
    }

    pub(crate) fn new(index: usize, shared: Arc<WorkerShared>) -> Worker {
        let registry = Registry::default();
        Worker {
            connect_retries_waiting: Cell::new(0),
            loop_log_at: Cell::new(0),
            index,
            log: Rc::new(access_log::WorkerLog::new(&shared.log)),
            shared,
            clock: Clock::new(),
            buffers: Rc::default(),
            write_buffers: Rc::default(),
            pipes: PipePool::default(),
            #[cfg(target_os = "linux")]
            datagrams: Cell::default(),
            request_buffers: ObjectPool::default(),
            heads: Rc::default(),
            date: CachedDate::default(),
            mirrors: MirrorLimiter::default(),
            parking: ParkedConnections::default(),
            preconnector: Preconnector::default(),
            limit_metrics: registry.add(LimitMetrics::new()),
            registry,
            drain_window: Cell::new(None),
            random: Cell::new(random_seed(index)),
            apps: RefCell::default(),
            generations: RefCell::default(),
            filters: RefCell::default(),
            sweep_lists: SweepLists::default(),
            handshake_failures: FailureLog::default(),
        }
    }

    /// Returns 64 random bits for decisions such as picking an endpoint. They are not cryptographically secure
    /// (xorshift64*, Marsaglia 2003).
    pub(crate) fn random(&self) -> u64 {
        let mut x = self.random.get();
        x ^= x >> 12;
        x ^= x << 25;
        x ^= x >> 27;
        self.random.set(x);
        x.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Whether a connection should be drained by now. `drain_order` is its random position in the drain period, 0 to 65535.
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

    fn set_drain(&self, period: Option<Duration>) {
        let since = self.clock.now();
        self.drain_window.set(period.map(|period| DrainWindow { since, period: millis(period) }));
        self.clock.wake_all();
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

    pub(crate) fn app_metrics(&self, app: &Arc<str>) -> Rc<AppMetrics> {
        let mut apps = self.apps.borrow_mut();
        let existing = self.app(&mut apps, app);
        if let Some(metrics) = existing.metrics.upgrade() {
            return metrics;
        }
        let request_count = Counter::from_arc(self.shared.request_counts.counter(app));
        let metrics = self.registry.add(AppMetrics::new(app, request_count));
        existing.metrics = Rc::downgrade(&metrics);
        metrics
    }

    fn app<'a>(&self, apps: &'a mut HashMap<Arc<str>, LocalApp>, app: &Arc<str>) -> &'a mut LocalApp {
        apps.entry(Arc::clone(app)).or_insert_with_key(|app| {
            self.sweep_lists.apps.push(Arc::clone(app));
            LocalApp::default()
        })
    }

    /// Creates the worker-local state of a port, and registers it for maintenance, so that an unused port does not keep
    /// an old generation alive.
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

    /// Returns this worker's instance of a filter. Generations that have the filter in common share it.
    fn filter(&self, app: &Arc<str>, filter: &Arc<Filter>) -> Rc<LocalFilter> {
        let mut filters = self.filters.borrow_mut();
        filters.retain(|existing| existing.strong_count() > 0);
        let existing = filters.iter().filter_map(Weak::upgrade).find(|existing| existing.is_for(filter));
        existing.unwrap_or_else(|| {
            let metrics = self.registry.add(FilterMetrics::new(app, &filter.config.name));
            let local = Rc::new(LocalFilter::new(filter, metrics));
            filters.push(Rc::downgrade(&local));
            local
        })
    }

    /// Returns this worker's instances of the filters of a generation.
    pub(crate) fn filters(&self, generation: &Generation) -> Vec<Rc<LocalFilter>> {
        let filters = generation.filters.iter();
        filters.map(|filter| self.filter(&generation.config.app, filter)).collect()
    }

    pub(crate) fn endpoint(
        &self,
        app: &Arc<str>,
        endpoint: &Endpoint,
        config: &PoolConfig,
        transport: Option<&Arc<UpstreamTransport>>,
    ) -> Rc<LocalEndpoint> {
        let settings = EndpointSettings::new(config, transport);
        let metrics = self.app_metrics(app);
        let mut apps = self.apps.borrow_mut();
        let endpoints = &mut self.app(&mut apps, app).endpoints;
        if let Some(existing) = endpoints.find(&endpoint.address, &settings) {
            return existing;
        }
        let target_metrics = self.registry.add(TargetMetrics::new(app, &endpoint.target));
        let local = Rc::new(LocalEndpoint::new(
            endpoint.address.clone(),
            settings,
            metrics,
            target_metrics,
            Arc::clone(&endpoint.target),
        ));
        endpoints.add(&local);
        local
    }

    fn tick(&self, now: Instant) {
        self.clock.tick(now);
        self.log.flush();
        self.shared.heartbeats[self.index].store(self.clock.now(), Relaxed);
    }

    async fn maintain(self: &Rc<Self>) {
        // Wake idle connections, because some have become due for draining since the last pass.
        if let Some(DrainWindow { since, period }) = self.drain_window.get()
            && self.clock.now()
                <= since.saturating_add(period).saturating_add(millis(MAINTENANCE_INTERVAL * 2))
        {
            self.clock.wake_all();
        }
        self.pipes.reset_open_failure();
        self.buffers.shrink();
        self.write_buffers.shrink();
        self.request_buffers.shrink();
        self.heads.shrink();
        self.log.shrink();
        self.registry.flush().await;
        self.sweep_lists
            .ports
            .sweep(|port| port.upgrade().inspect(|port| port.release_stale()).is_some())
            .await;
        let forget_old = |(port, binding_id): &(Weak<LocalPort>, u64)| {
            port.upgrade().is_some_and(|port| port.release_stale_binding(self, *binding_id))
        };
        self.sweep_lists.bindings.sweep(forget_old).await;
        self.sweep_lists
            .tls_clients
            .sweep(|client| client.upgrade().is_some_and(|client| client.revalidate()))
            .await;
        self.sweep_lists.generations.sweep(|uid| self.sweep_generation(*uid)).await;
        self.sweep_lists.apps.sweep(|app| self.sweep_app(app)).await;
    }

    /// Removes the generation if it is no longer used. Returns whether it is still in use.
    fn sweep_generation(&self, uid: u64) -> bool {
        let mut generations = self.generations.borrow_mut();
        let is_used = generations.get(&uid).is_some_and(|local| local.strong_count() > 0);
        if !is_used {
            generations.remove(&uid);
        }
        is_used
    }

    /// Closes the app's upstream connections that have been idle for too long, and removes the app if it is no longer
    /// used. Returns whether it is still in use.
    fn sweep_app(&self, app: &Arc<str>) -> bool {
        let mut apps = self.apps.borrow_mut();
        let Some(existing) = apps.get_mut(app) else { return false };
        existing.endpoints.sweep(self.clock.now());
        let is_used = existing.metrics.strong_count() > 0 || !existing.endpoints.is_empty();
        if !is_used {
            apps.remove(app);
        }
        is_used
    }
}

#[allow(clippy::disallowed_methods, reason = "this test hook blocks the worker thread on purpose")]
fn stall(time: Duration) {
    thread::sleep(time);
}

/// Returns a seed that differs between workers and between starts. It is never 0, which is a fixed point of xorshift.
fn random_seed(index: usize) -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(index) | 1
}
