//! A worker: a traffic thread with one single-threaded runtime and everything it needs for itself.
//!
//! Data that several workers use is in [`Shared`], and is touched per connection or per tick, never per request.
//! [`Command`]s tell the worker what to listen on; it decides nothing itself.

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
    accept::{admission::Admission, listener::Listeners, quic},
    config::{Http2Limits, PoolConfig, ProxyConfig},
    control::Running,
    http::{date::Date, filter::LocalFilter, forward::Parts, head::Head, mirror::Copies, parking::Parking},
    log::{self, Log},
    metrics::{AppCells, FilterCells, LimitCells, Registry, TargetCells},
    port::{LocalPort, Met, Slot, Tenant},
    proof,
    secret::Secret,
    serving::{
        filters::{Filter, Filters},
        generation::{Generation, LocalGeneration},
    },
    socket::PortSockets,
    tcp::pipe::Pipes,
    tls::upstream::Transport,
    tls::{client::TlsClient, failure::FailureLog},
    upstream::{
        Endpoint,
        balance::Strategies,
        pool::{Endpoints, LocalEndpoint, Settings},
        warm::Warmth,
    },
    worker::{
        buffers::{Buffers, Queues, Spares},
        clock::{Clock, TICK, millis},
        overload::Overload,
        rounds::Rounds,
    },
};

pub(crate) mod buffers;
pub(crate) mod clock;
pub(crate) mod file;
pub(crate) mod overload;
pub(crate) mod rounds;
pub(crate) mod slice;
pub(crate) mod watchdog;
pub(crate) mod watched;
pub(crate) mod window_budget;

/// Largest number of commands that may wait for one worker: several for each of the 65,536 possible ports. A full queue
/// means that the thread has not run for long, which the watchdog has reported by then.
const COMMANDS_MAX: usize = 1 << 18;
/// Pause between two lines of the log about requests that go in circles: there may be thousands of them in a second.
const CIRCLES_PAUSE: Duration = Duration::from_secs(1);
/// Pause between two rounds of upkeep: metrics, idle connections, leftovers.
const UPKEEP: Duration = Duration::from_millis(500);
/// How long a connection that was asked to close may be idle before it is closed. A client that is in the middle of a
/// page can thus be told by a response instead.
const IDLE_WHILE_LEAVING: Duration = Duration::from_secs(5);

/// A command from the control side to a worker.
pub(crate) enum Command {
    /// Accept connections on a port from now on.
    Listen { slot: Arc<Slot>, sockets: Arc<PortSockets> },
    /// Accept what is left in the backlog, release the socket, and then answer.
    Close { slot: u64, done: oneshot::Sender<()> },
    /// Start the filters of an app that serves a port.
    StartFilters { slot: u64, tenant: Arc<Tenant> },
    /// End the sessions of a closing UDP port.
    Hurry { slot: u64 },
    /// End everything that still uses a generation.
    Cut { generation: u64 },
    /// Ask clients to close their connections, spread over this time; `None` = stop asking.
    Leave { over: Option<Duration> },
    /// The node is stopping: wake every waiting task, so that it takes that into account.
    Stop,
    /// End all connections.
    CutAll,
    /// End the thread.
    Exit,
    /// Open connections of a pool in advance, for as long as the pool runs.
    Warm { pool: sync::Weak<Running> },
    /// Return the slots that this worker accepts connections for.
    Audit { answer: oneshot::Sender<Vec<u64>> },
    /// Block the thread; for tests of the watchdog.
    Stall { time: Duration },
    /// Make the accept task of a port panic; for tests of its restart.
    Fail { slot: u64 },
}

/// Data that all workers and the control side share.
pub(crate) struct Shared {
    pub(crate) strategies: Strategies,
    pub(crate) layers: Layers,
    pub(crate) filters: Filters,
    pub(crate) admission: Arc<Admission>,
    pub(crate) overload: Overload,
    pub(crate) early: Early,
    /// How long an idle connection may stay open while the node stops, in milliseconds; 0 = the node is not stopping.
    pub(crate) stopping: AtomicU64,
    /// Time of the last tick of each worker, in milliseconds of its clock.
    pub(crate) heartbeats: Vec<AtomicU64>,
    pub(crate) listener_restarts: AtomicU64,
    pub(crate) begun: Begun,
    pub(crate) proofs: proof::Ready,
    /// Made for the first port with HTTP/3.
    pub(crate) quic: OnceLock<quic::Common>,
    /// See [`crate::Proxy::set_reset_secret`].
    pub(crate) reset_secret: OnceLock<Secret<[u8; 32]>>,
    pub(crate) log: Arc<Log>,
    pub(crate) give_back: fn(),
}

impl Shared {
    pub(crate) fn quic(&self) -> &quic::Common {
        self.quic.get_or_init(|| quic::Common::new(&self.early.http2))
    }
}

/// Limits for a connection whose app is not known yet; see [`ProxyConfig`].
pub(crate) struct Early {
    pub(crate) proxy_header_timeout: Duration,
    pub(crate) hello_timeout: Duration,
    pub(crate) http2: Http2Limits,
}

impl From<&ProxyConfig> for Early {
    fn from(config: &ProxyConfig) -> Early {
        let ProxyConfig { proxy_header_timeout, hello_timeout, http2, .. } = *config;
        Early { proxy_header_timeout, hello_timeout, http2 }
    }
}

/// Number of requests and sessions that have begun for each app, over all workers.
#[derive(Default)]
pub(crate) struct Begun(Mutex<HashMap<Arc<str>, Arc<AtomicU64>>>);

impl Begun {
    fn of(&self, app: &Arc<str>) -> Arc<AtomicU64> {
        Arc::clone(self.apps().entry(Arc::clone(app)).or_default())
    }

    /// Returns the numbers of all apps that had a client here. Apps that are gone are forgotten.
    pub(crate) fn counts(&self, is_there: impl Fn(&str) -> bool) -> Vec<(Arc<str>, u64)> {
        let mut apps = self.apps();
        apps.retain(|app, count| Arc::strong_count(count) > 1 || is_there(app));
        apps.iter().map(|(app, count)| (Arc::clone(app), count.load(Relaxed))).collect()
    }

    fn apps(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<AtomicU64>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A period in which clients are asked to close: its start by the worker's clock, and its length, both in milliseconds.
#[derive(Clone, Copy)]
struct Leaving {
    since: u64,
    over: u64,
}

/// The state of one traffic thread, which lives on that thread only.
pub(crate) struct Worker {
    pub(crate) index: usize,
    pub(crate) shared: Arc<Shared>,
    pub(crate) clock: Clock,
    pub(crate) buffers: Rc<Buffers>,
    pub(crate) queues: Rc<Queues>,
    pub(crate) pipes: Pipes,
    /// Room for the datagrams of all UDP ports; made when the first one arrives.
    #[cfg(target_os = "linux")]
    pub(crate) datagrams: Cell<Option<Box<crate::udp::Batch>>>,
    pub(crate) exchanges: Spares<Parts>,
    /// Heads for responses in HTTP/2, which are read before their requests ask for them.
    pub(crate) heads: Rc<Spares<Head>>,
    pub(crate) date: Date,
    pub(crate) copies: Copies,
    pub(crate) parking: Parking,
    pub(crate) warmth: Warmth,
    pub(crate) log: Rc<log::Local>,
    pub(crate) limits: Rc<LimitCells>,
    /// Number of sessions and requests that wait for a target which refuses connections.
    pub(crate) patient: Cell<usize>,
    /// When the log may next say that requests go in circles, by the worker's clock.
    circles_told: Cell<u64>,
    pub(crate) registry: Registry,
    leaving: Cell<Option<Leaving>>,
    random: Cell<u64>,
    apps: RefCell<HashMap<Arc<str>, LocalApp>>,
    generations: RefCell<HashMap<u64, Weak<LocalGeneration>>>,
    /// The filters that this worker has an instance of.
    filters: RefCell<Vec<Weak<LocalFilter>>>,
    pub(crate) upkeep: Upkeep,
    pub(crate) handshake_failures: FailureLog,
}

/// The data that this worker keeps for an app across generations.
#[derive(Default)]
struct LocalApp {
    cells: Weak<AppCells>,
    endpoints: Endpoints,
}

/// Lists of all apps, generations, ports and tenants that this worker has served, for regular upkeep.
#[derive(Default)]
pub(crate) struct Upkeep {
    apps: Rounds<Arc<str>>,
    generations: Rounds<u64>,
    ports: Rounds<Weak<LocalPort>>,
    tenants: Rc<Met>,
    pub(crate) tls_clients: Rounds<Weak<TlsClient>>,
}

/// The control side's handle of a worker.
pub(crate) struct WorkerHandle {
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) thread: thread::JoinHandle<()>,
    pub(crate) runtime: RuntimeMetrics,
}

/// Starts the thread of one worker. It ends when told to, or when its handle is gone.
pub(crate) fn start(index: usize, shared: Arc<Shared>) -> io::Result<WorkerHandle> {
    let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
    let (started, starting) = std::sync::mpsc::sync_channel(1);
    let thread = thread::Builder::new().name(format!("proxy-{index}")).spawn(move || {
        slice::shorten();
        // The runtime cannot leave the thread that it was made on.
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

async fn run(worker: Rc<Worker>, mut inbox: mpsc::Receiver<Command>) {
    let mut listeners = Listeners::new(Rc::clone(&worker));
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut upkeep = pin!(upkeep(&worker));
    loop {
        // `recv`, `tick` and `ended` are cancel-safe: each returns what it has or nothing. `upkeep` goes on where it
        // was.
        tokio::select! {
            command = inbox.recv() => match command {
                Some(Command::Listen { slot, sockets }) => {
                    listeners.listen(slot, sockets);
                    // This takes some tens of microseconds, and a thousand such commands may come in a row.
                    yield_now().await;
                }
                Some(Command::Close { slot, done }) => listeners.close(slot, done),
                Some(Command::StartFilters { slot, tenant }) => listeners.start_filters(slot, &tenant),
                Some(Command::Hurry { slot }) => listeners.hurry(slot),
                Some(Command::Cut { generation }) => worker.clock.cut(generation),
                Some(Command::Leave { over }) => {
                    worker.leave(over);
                    worker.parking.look_around(&worker);
                }
                Some(Command::Warm { pool }) => {
                    worker.warmth.add(pool);
                    worker.warmth.top_up(&worker);
                }
                Some(Command::Stop) => {
                    worker.clock.wake_all();
                    worker.parking.look_around(&worker);
                }
                Some(Command::CutAll) => {
                    worker.parking.wake_all(&worker);
                    worker.clock.cut_all();
                }
                Some(Command::Fail { slot }) => listeners.fail(slot),
                // The answer is not needed any more if the audit has given up.
                Some(Command::Audit { answer }) => drop(answer.send(listeners.accepting())),
                Some(Command::Stall { time }) => stall(time),
                Some(Command::Exit) | None => break,
            },
            now = tick.tick() => worker.tick(now),
            () = listeners.ended() => {}
            () = &mut upkeep => {}
        }
    }
    worker.registry.flush_now();
    worker.log.flush();
}

/// Runs the regular upkeep, in rounds, for as long as the worker lives; see [`Rounds`].
async fn upkeep(worker: &Rc<Worker>) {
    let mut interval = tokio::time::interval(UPKEEP);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        worker.look_around().await;
        worker.parking.look_around(worker);
        worker.warmth.top_up(worker);
        (worker.shared.give_back)();
    }
}

impl Worker {
    /// Writes to the log that requests of an app come back to it.
    pub(crate) fn warn_of_circle(&self, app: &str) {
        if self.clock.now() >= self.circles_told.get() {
            self.circles_told.set(self.clock.after(CIRCLES_PAUSE));
            tracing::warn!(app, "requests go in circles: a target of the app leads back to it");
        }
    }

    pub(crate) fn new(index: usize, shared: Arc<Shared>) -> Worker {
        let registry = Registry::default();
        Worker {
            patient: Cell::new(0),
            circles_told: Cell::new(0),
            index,
            log: Rc::new(log::Local::new(&shared.log)),
            shared,
            clock: Clock::new(),
            buffers: Rc::default(),
            queues: Rc::default(),
            pipes: Pipes::default(),
            #[cfg(target_os = "linux")]
            datagrams: Cell::default(),
            exchanges: Spares::default(),
            heads: Rc::default(),
            date: Date::default(),
            copies: Copies::default(),
            parking: Parking::default(),
            warmth: Warmth::default(),
            limits: registry.add(LimitCells::new()),
            registry,
            leaving: Cell::new(None),
            random: Cell::new(seed_of(index)),
            apps: RefCell::default(),
            generations: RefCell::default(),
            filters: RefCell::default(),
            upkeep: Upkeep::default(),
            handshake_failures: FailureLog::default(),
        }
    }

    /// Returns 64 random bits for choices such as that of an endpoint. They are not fit for secrets (xorshift64*,
    /// Marsaglia 2003).
    pub(crate) fn random(&self) -> u64 {
        let mut x = self.random.get();
        x ^= x >> 12;
        x ^= x << 25;
        x ^= x >> 27;
        self.random.set(x);
        x.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Whether a connection should be asked to close by now. `lot` is its random place in the order, 0 to 65535.
    pub(crate) fn asks_to_go(&self, lot: u16) -> bool {
        let due = |leaving: Leaving| {
            let after = leaving.over.saturating_mul(u64::from(lot)) >> 16;
            self.clock.now() >= leaving.since.saturating_add(after)
        };
        self.is_stopping() || self.leaving.get().is_some_and(due)
    }

    /// Returns how long a connection that is asked to close may be idle.
    pub(crate) fn idle_while_going(&self) -> Duration {
        self.idle_while_stopping().unwrap_or(IDLE_WHILE_LEAVING)
    }

    fn leave(&self, over: Option<Duration>) {
        let since = self.clock.now();
        self.leaving.set(over.map(|over| Leaving { since, over: millis(over) }));
        self.clock.wake_all();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.shared.stopping.load(Relaxed) != 0
    }

    pub(crate) fn idle_while_stopping(&self) -> Option<Duration> {
        match self.shared.stopping.load(Relaxed) {
            0 => None,
            millis => Some(Duration::from_millis(millis)),
        }
    }

    pub(crate) fn app_cells(&self, app: &Arc<str>) -> Rc<AppCells> {
        let mut apps = self.apps.borrow_mut();
        let known = self.app(&mut apps, app);
        if let Some(cells) = known.cells.upgrade() {
            return cells;
        }
        let begun = Counter::from_arc(self.shared.begun.of(app));
        let cells = self.registry.add(AppCells::new(app, begun));
        known.cells = Rc::downgrade(&cells);
        cells
    }

    fn app<'a>(&self, apps: &'a mut HashMap<Arc<str>, LocalApp>, app: &Arc<str>) -> &'a mut LocalApp {
        apps.entry(Arc::clone(app)).or_insert_with_key(|app| {
            self.upkeep.apps.add(Arc::clone(app));
            LocalApp::default()
        })
    }

    /// Makes the local view of a port, and registers it for upkeep, so that an unused port keeps no old generation
    /// alive.
    pub(crate) fn port(&self, slot: Arc<Slot>) -> Rc<LocalPort> {
        let port = Rc::new(LocalPort::new(slot, Rc::clone(&self.upkeep.tenants)));
        self.upkeep.ports.add(Rc::downgrade(&port));
        port
    }

    pub(crate) fn generation(&self, generation: &Arc<Generation>) -> Rc<LocalGeneration> {
        if let Some(known) = self.generations.borrow().get(&generation.uid).and_then(Weak::upgrade) {
            return known;
        }
        let local = Rc::new(LocalGeneration::new(self, generation));
        let before = self.generations.borrow_mut().insert(generation.uid, Rc::downgrade(&local));
        if before.is_none() {
            self.upkeep.generations.add(generation.uid);
        }
        local
    }

    /// Returns this worker's instance of a filter. Generations that have the filter in common share it.
    fn filter(&self, app: &Arc<str>, filter: &Arc<Filter>) -> Rc<LocalFilter> {
        let mut filters = self.filters.borrow_mut();
        filters.retain(|known| known.strong_count() > 0);
        let known = filters.iter().filter_map(Weak::upgrade).find(|known| known.is_of(filter));
        known.unwrap_or_else(|| {
            let cells = self.registry.add(FilterCells::new(app, &filter.config.name));
            let local = Rc::new(LocalFilter::new(filter, cells));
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
        transport: Option<&Arc<Transport>>,
    ) -> Rc<LocalEndpoint> {
        let settings = Settings::of(config, transport);
        let cells = self.app_cells(app);
        let mut apps = self.apps.borrow_mut();
        let endpoints = &mut self.app(&mut apps, app).endpoints;
        if let Some(known) = endpoints.find(&endpoint.address, &settings) {
            return known;
        }
        let load = self.registry.add(TargetCells::new(app, &endpoint.target));
        let fresh = Rc::new(LocalEndpoint::new(
            endpoint.address.clone(),
            settings,
            cells,
            load,
            Arc::clone(&endpoint.target),
        ));
        endpoints.add(&fresh);
        fresh
    }

    fn tick(&self, now: Instant) {
        self.clock.tick(now);
        self.log.flush();
        self.shared.heartbeats[self.index].store(self.clock.now(), Relaxed);
    }

    async fn look_around(self: &Rc<Self>) {
        // Idle connections are woken, because the turn of some to close has come since the last round.
        if let Some(Leaving { since, over }) = self.leaving.get()
            && self.clock.now() <= since.saturating_add(over).saturating_add(millis(UPKEEP * 2))
        {
            self.clock.wake_all();
        }
        self.pipes.try_again();
        self.buffers.shrink();
        self.queues.shrink();
        self.exchanges.shrink();
        self.heads.shrink();
        self.log.shrink();
        self.registry.flush().await;
        self.upkeep.ports.go(|port| port.upgrade().inspect(|port| port.forget_old()).is_some()).await;
        let forget_old = |(port, tenant): &(Weak<LocalPort>, u64)| {
            port.upgrade().is_some_and(|port| port.forget_old_of(self, *tenant))
        };
        self.upkeep.tenants.go(forget_old).await;
        self.upkeep.tls_clients.go(|client| client.upgrade().is_some_and(|client| client.review())).await;
        self.upkeep.generations.go(|uid| self.has_generation(*uid)).await;
        self.upkeep.apps.go(|app| self.sweep(app)).await;
    }

    /// Returns false, and forgets the generation, if nothing uses it any more.
    fn has_generation(&self, uid: u64) -> bool {
        let mut generations = self.generations.borrow_mut();
        let is_used = generations.get(&uid).is_some_and(|local| local.strong_count() > 0);
        if !is_used {
            generations.remove(&uid);
        }
        is_used
    }

    /// Closes connections that have been idle for too long. Returns false, and forgets the app, if nothing uses it any
    /// more.
    fn sweep(&self, app: &Arc<str>) -> bool {
        let mut apps = self.apps.borrow_mut();
        let Some(known) = apps.get_mut(app) else { return false };
        known.endpoints.sweep(self.clock.now());
        let is_used = known.cells.strong_count() > 0 || !known.endpoints.is_empty();
        if !is_used {
            apps.remove(app);
        }
        is_used
    }
}

#[allow(clippy::disallowed_methods, reason = "it is asked to be the thread that does what none may do")]
fn stall(time: Duration) {
    thread::sleep(time);
}

/// Returns a seed that differs between workers and between starts. It is never 0, as the generator would stay there.
fn seed_of(index: usize) -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(index) | 1
}
