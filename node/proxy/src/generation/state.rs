//! A generation: one immutable, compiled app, and what each worker derives from it.
//!
//! [`Generation`] is shared and never changes. [`LocalGeneration`] is built once per worker, when the first connection
//! or request there needs it, and holds only `Rc`s and cells. Sessions hold neither of them, only a
//! [`GenerationGuard`], which is two words and a count.

use std::{
    cell::{OnceCell, RefCell},
    net::IpAddr,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use metrics::Counter;

use crate::{
    accept::listener_filters::{AccessRules, ListenerFilters},
    access_log,
    config::{AppConfig, CheckKind, HashOn, MetricsDetail, PoolConfig, PortConfig, Protocol},
    control::Compiled,
    generation::{
        filters::Filter,
        layers::Next,
        stats::{LocalStats, SharedStats},
    },
    group::Membership,
    http::{
        auth::{Auth, AuthPools},
        direct_response::Redirect,
        filter::LocalFilter,
        head::Head,
        headers::{self, ClientInfo},
        route::Router,
    },
    limit::{admission::ConnectionLimit, rate_limit::RateLimiter},
    metrics::{AppMetrics, AuthMetrics, PortMetrics, TlsMetrics, UdpMetrics},
    port::{HostClaims, ListenerState},
    tls::{Tls, upstream::UpstreamTransport},
    upstream::{
        self, EndpointSet, Upstream,
        balance::{Balance, Candidates},
        concurrency_limit::{ConcurrencyLimits, Permit, PoolLimits, Semaphore, WaitQueue, pick_spillover},
        conn_pool::LocalEndpoint,
        retry,
    },
    worker::Worker,
};

/// One compiled app. Immutable.
pub(crate) struct Generation {
    /// Process-wide unique id, which differs even between generations with the same app and generation number.
    pub(crate) uid: u64,
    /// The configuration without its routes and pools, which are in `router` and `pools`. This saves memory: an empty
    /// `BTreeMap` allocates nothing, while one entry costs as much as eleven.
    pub(crate) config: AppConfig,
    pub(crate) router: Arc<Router>,
    /// Digest of the whole configuration.
    pub(crate) digest: [u8; 32],
    /// The pools in the order of their names; the router refers to them by index.
    pub(crate) pools: Vec<Pool>,
    /// Index of the pool for TCP sessions.
    pub(crate) default_pool: Option<usize>,
    pub(crate) users: Arc<UserCount>,
    pub(crate) stats: Arc<SharedStats>,
    /// Open connections of the app, over all its generations.
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    pub(crate) membership: Arc<Membership>,
    /// Access rules for client addresses; `None` = all clients may connect.
    pub(crate) access_rules: Option<Arc<AccessRules>>,
    /// Limits on concurrent requests and sessions, if any are configured.
    pub(crate) concurrency_limits: Option<Arc<ConcurrencyLimits>>,
    /// Authentication that requests must pass in addition to the address rules; `None` = none.
    pub(crate) auth: Option<Arc<Auth>>,
    pub(crate) auth_pools: AuthPools,
    /// Whether any port has a CA for client certificates.
    pub(crate) verifies_client_certificates: bool,
    /// Rate limits of clients, if there are any.
    pub(crate) rate_limits: Option<Arc<RateLimiter>>,
    /// The listener filters of each port (PROXY header, TLS), in the order of `config.ports`.
    pub(crate) listener_filters: Vec<Option<Arc<ListenerFilters>>>,
    /// The host names that the app claims on each port, in the order of `config.ports`.
    pub(crate) host_claims: Arc<[HostClaims]>,
    pub(crate) filters: Arc<[Arc<Filter>]>,
}

pub(crate) struct Pool {
    pub(crate) name: Box<str>,
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) config: Arc<PoolConfig>,
    pub(crate) transport: Option<Arc<UpstreamTransport>>,
}

impl Generation {
    /// Returns the generation as it was before it was prepared, so that it can be prepared again.
    pub(crate) fn compiled(&self) -> Compiled {
        let pools = self.pools.iter().map(|pool| (pool.name.to_string(), PoolConfig::clone(&pool.config)));
        let config = AppConfig { pools: pools.collect(), ..self.config.clone() };
        let (router, claims) = (Arc::clone(&self.router), Arc::clone(&self.host_claims));
        Compiled { config, router, claims, filters: Arc::clone(&self.filters), digest: self.digest }
    }
}

/// Number of sessions, requests and tunnels that use a generation: one counter per worker, each with a single writer.
#[derive(Debug)]
pub(crate) struct UserCount(Box<[PaddedCount]>);

/// A counter on its own cache line, to avoid false sharing between workers.
#[repr(align(128))]
#[derive(Debug, Default)]
struct PaddedCount(AtomicU64);

impl UserCount {
    pub(crate) fn new(workers: usize) -> UserCount {
        UserCount((0..workers).map(|_| PaddedCount::default()).collect())
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|cell| cell.0.load(Relaxed)).sum()
    }
}

/// One worker's counter in a [`UserCount`].
pub(crate) struct LocalUserCount {
    shared: Arc<UserCount>,
    worker: usize,
    pub(crate) generation: u64,
}

impl LocalUserCount {
    pub(crate) fn new(generation: &Generation, worker: usize) -> LocalUserCount {
        LocalUserCount { shared: Arc::clone(&generation.users), worker, generation: generation.uid }
    }

    pub(crate) fn acquire(self: &Rc<Self>) -> GenerationGuard {
        self.adjust(1);
        GenerationGuard(Rc::clone(self))
    }

    /// Changes the count by a load and a store, not by an atomic addition: this worker is the only writer.
    fn adjust(&self, by: i64) {
        let cell = &self.shared.0[self.worker].0;
        cell.store(cell.load(Relaxed).wrapping_add_signed(by), Relaxed);
    }
}

/// Marks a generation as in use by one TCP session, request or tunnel, until it is dropped.
pub(crate) struct GenerationGuard(Rc<LocalUserCount>);

impl GenerationGuard {
    /// Returns the generation id to pass to [`crate::runtime::clock::Clock::abort_generation`] to abort the holder of this guard.
    pub(crate) fn generation(&self) -> u64 {
        self.0.generation
    }
}

impl Drop for GenerationGuard {
    fn drop(&mut self) {
        self.0.adjust(-1);
    }
}

/// One worker's view of a generation.
pub(crate) struct LocalGeneration {
    pub(crate) generation: Arc<Generation>,
    pub(crate) pools: Vec<LocalPool>,
    pub(crate) metrics: Rc<AppMetrics>,
    pub(crate) auth_metrics: Option<Rc<AuthMetrics>>,
    pub(crate) users: Rc<LocalUserCount>,
    pub(crate) retries: retry::RetryBudget,
    /// Layers of the embedding program that requests pass through; `None` = none.
    pub(crate) layers: Option<Next>,
    /// Filters that requests pass through before the layers.
    pub(crate) filters: Vec<Rc<LocalFilter>>,
    /// The app's fields in access log records; created with the first record.
    log: OnceCell<Arc<access_log::LogSource>>,
}

impl LocalGeneration {
    pub(crate) fn log_source(&self) -> &Arc<access_log::LogSource> {
        self.log.get_or_init(|| Arc::new(access_log::LogSource::new(&self.generation)))
    }

    pub(crate) fn new(worker: &Worker, generation: &Arc<Generation>) -> LocalGeneration {
        let pools = generation.pools.iter().map(|pool| LocalPool::new(worker, generation, pool)).collect();
        LocalGeneration {
            generation: Arc::clone(generation),
            pools,
            metrics: worker.app_metrics(&generation.config.app),
            auth_metrics: generation
                .auth
                .as_ref()
                .map(|_| worker.registry.add(AuthMetrics::new(&generation.config.app))),
            users: Rc::new(LocalUserCount::new(generation, worker.index)),
            retries: retry::RetryBudget::default(),
            layers: Some(&generation.config.layers).filter(|layers| !layers.is_empty()).map(|layers| {
                let stack = worker.shared.layers.stack(layers);
                stack.expect("the layers were looked up when the generation was compiled")
            }),
            filters: worker.filters(generation),
            log: OnceCell::new(),
        }
    }
}

/// One worker's view of a pool: the published endpoints with the worker's own counters and load balancer.
pub(crate) struct LocalPool {
    upstream: Arc<Upstream>,
    pub(crate) app: Arc<str>,
    pub(crate) config: Arc<PoolConfig>,
    transport: Option<Arc<UpstreamTransport>>,
    balance: Box<dyn Balance>,
    /// Whether the strategy needs the response times of endpoints.
    pub(crate) tracks_latency: bool,
    /// Whether the app records request outcomes per target.
    pub(crate) has_target_metrics: bool,
    wants_key: bool,
    limits: Option<EndpointLimits>,
    view: RefCell<Rc<EndpointView>>,
}

/// Limits on concurrent requests and sessions per endpoint of a pool; 0 = no limit.
struct EndpointLimits {
    pool: Arc<PoolLimits>,
    /// Concurrency at or above which other endpoints are preferred.
    soft: usize,
    hard: usize,
}

/// The reason why no endpoint was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PickError {
    NoEndpoint,
    /// Every endpoint is at its concurrency limit.
    AtCapacity,
}

/// A published set of endpoints, with this worker's state for each at the same index.
pub(crate) struct EndpointView {
    pub(crate) set: Arc<EndpointSet>,
    pub(crate) endpoints: Vec<Rc<LocalEndpoint>>,
    /// Requests and sessions in progress at each endpoint, across all workers; empty if they are not limited.
    semaphores: Vec<Arc<Semaphore>>,
}

impl LocalPool {
    fn new(worker: &Worker, generation: &Generation, pool: &Pool) -> LocalPool {
        let balance = worker.shared.strategies.get(&pool.config.balance.strategy);
        let balance = balance.expect("the strategy was looked up when the generation was compiled");
        let limits = &generation.config.limits;
        let bounds = generation
            .concurrency_limits
            .as_ref()
            .filter(|_| limits.target_soft > 0 || limits.target_hard > 0);
        LocalPool {
            limits: bounds.map(|concurrency_limits| EndpointLimits {
                pool: concurrency_limits.pool(&pool.name),
                soft: limits.target_soft,
                hard: limits.target_hard,
            }),
            upstream: Arc::clone(&pool.upstream),
            app: Arc::clone(&generation.config.app),
            config: Arc::clone(&pool.config),
            tracks_latency: balance.wants_latency(),
            has_target_metrics: generation.config.metrics >= MetricsDetail::Target,
            wants_key: balance.wants_key(),
            balance,
            transport: pool.transport.clone(),
            view: RefCell::new(Rc::new(EndpointView {
                set: Arc::default(),
                endpoints: Vec::new(),
                semaphores: Vec::new(),
            })),
        }
    }

    /// Returns the current endpoints. A session keeps one view over all its attempts, so that its indexes stay valid.
    pub(crate) fn view(&self, worker: &Worker) -> Rc<EndpointView> {
        let set = self.upstream.set().load();
        let mut view = self.view.borrow_mut();
        if !Arc::ptr_eq(&view.set, &set) {
            let local =
                |endpoint| worker.endpoint(&self.app, endpoint, &self.config, self.transport.as_ref());
            let endpoints = set.endpoints.iter().map(local).collect();
            let semaphores = match &self.limits {
                None => Vec::new(),
                Some(bounds) => set.endpoints.iter().map(|one| bounds.pool.semaphore(&one.address)).collect(),
            };
            *view = Rc::new(EndpointView { set: Arc::clone(&set), endpoints, semaphores });
        }
        Rc::clone(&view)
    }

    /// Returns the `Host` for a request without one: the host of the HTTP health check, or else the first target as
    /// configured.
    pub(crate) fn default_host(&self) -> &str {
        let checked = match &self.config.check.kind {
            CheckKind::Http { host, .. } => host.as_deref(),
            CheckKind::None | CheckKind::Tcp | CheckKind::Udp { .. } | CheckKind::Grpc { .. } => None,
        };
        let target = || self.config.targets.first().map(|target| target.address.as_str());
        let host = checked.or_else(target).unwrap_or_default();
        // The port is a part of the host unless it is the default port of the scheme (RFC 9110 §7.2).
        let host = host.strip_suffix(":80").unwrap_or(host);
        // A Unix socket path or a service name is not a valid host.
        if headers::is_host(host.as_bytes()) { host } else { "localhost" }
    }

    /// Returns the property to hash, if the strategy hashes.
    pub(crate) fn hash_on(&self) -> Option<&HashOn> {
        self.wants_key.then_some(&self.config.balance.hash_on)
    }

    /// Returns the queue of requests and sessions that wait for capacity in this pool.
    pub(crate) fn wait_queue(&self) -> Option<&Arc<WaitQueue>> {
        self.limits.as_ref().map(|bounds| &bounds.pool.queue)
    }

    /// Picks an endpoint that was not tried yet, and acquires a permit for it if concurrency is limited.
    pub(crate) fn pick(
        &self,
        worker: &Worker,
        view: &EndpointView,
        key: Option<u64>,
        tried: &[u32],
    ) -> Result<(u32, Option<Permit>), PickError> {
        let random = worker.random();
        let chosen = self.strategy_pick(worker, view, key, tried, random).ok_or(PickError::NoEndpoint)?;
        let Some(&EndpointLimits { soft, hard, .. }) = self.limits.as_ref() else {
            return Ok((chosen, None));
        };
        let take = |endpoint: u32, max| {
            let permit = view.semaphores[endpoint as usize].try_acquire(max)?;
            Some((endpoint, Some(permit)))
        };
        let in_use = |endpoint: u32| view.semaphores[endpoint as usize].in_use();
        let preferred_max = if soft == 0 || hard != 0 && soft > hard { hard } else { soft };
        for max in [preferred_max, hard] {
            if let Some(taken) = take(chosen, max) {
                return Ok(taken);
            }
            let start = key.unwrap_or(random);
            while let Some(other) = pick_spillover(&view.set.available, in_use, max, tried, start) {
                // Another worker may have taken the last permit in the meantime.
                if let Some(taken) = take(other, max) {
                    return Ok(taken);
                }
            }
        }
        let reserve = view.set.reserve.iter().filter(|endpoint| !tried.contains(endpoint));
        reserve.copied().find_map(|endpoint| take(endpoint, hard)).ok_or(PickError::AtCapacity)
    }

    /// Acquires a permit for this endpoint, if concurrency is limited.
    pub(crate) fn acquire_permit(
        &self,
        view: &EndpointView,
        endpoint: u32,
    ) -> Result<Option<Permit>, PickError> {
        let Some(bounds) = &self.limits else { return Ok(None) };
        view.semaphores[endpoint as usize].try_acquire(bounds.hard).map(Some).ok_or(PickError::AtCapacity)
    }

    fn strategy_pick(
        &self,
        worker: &Worker,
        view: &EndpointView,
        key: Option<u64>,
        tried: &[u32],
        random: u64,
    ) -> Option<u32> {
        let now = worker.clock.now();
        let pending = |endpoint: usize| view.endpoints[endpoint].pending();
        let latency = |endpoint: usize| view.endpoints[endpoint].latency(now);
        let set = &*view.set;
        let candidates = Candidates { set, pending: &pending, latency: &latency, key, tried, random };
        self.balance.pick(&candidates).or_else(|| pick_reserve(set, tried, random))
    }
}

/// Picks an untried reserve endpoint (a backup, or one in another zone). Used when no other endpoint is left.
fn pick_reserve(set: &EndpointSet, tried: &[u32], random: u64) -> Option<u32> {
    let (before, from) = set.reserve.split_at(upstream::scale_to(random, set.reserve.len()));
    from.iter().chain(before).copied().find(|endpoint| !tried.contains(endpoint))
}

/// The generation that a port serves at the moment, with the settings of the port.
#[derive(Clone)]
pub(crate) struct ActiveConfig {
    pub(crate) generation: Arc<Generation>,
    pub(crate) protocol: Protocol,
    pub(crate) max_connections: usize,
    /// Steps that run before the application protocol (PROXY header, TLS); `None` for most ports.
    pub(crate) listener_filters: Option<Arc<ListenerFilters>>,
    /// Access rules for client addresses; `None` = all clients may connect.
    pub(crate) access_rules: Option<Arc<AccessRules>>,
    /// Redirect that all requests get instead of being served.
    pub(crate) redirect: Option<Arc<Redirect>>,
    /// Whether the port is closing. It still accepts all traffic, but signals HTTP clients to reconnect elsewhere.
    pub(crate) closing: bool,
    /// The traffic split with an older generation; `None` = this generation gets every client.
    pub(crate) split: Option<TrafficSplit>,
    /// Whether the app serves HTTP/3 on the UDP port of the same number, which is then advertised to clients.
    pub(crate) has_http3: bool,
    /// Whether this is a private listener that only this node's probes use.
    pub(crate) is_probe_listener: bool,
    /// Number of response datagrams expected for each client datagram; 0 = unknown.
    pub(crate) udp_responses: u32,
}

/// The split of clients between two generations while traffic moves from one to the other.
#[derive(Clone)]
pub(crate) struct TrafficSplit {
    /// Percentage of the clients that go to the newer generation, whose config contains this split.
    pub(crate) percent: u8,
    /// The older generation, which takes all other clients. It is not split itself.
    pub(crate) older: Arc<ActiveConfig>,
}

impl ActiveConfig {
    /// Returns a copy with `closing` changed.
    pub(crate) fn with_closing(&self, closing: bool) -> ActiveConfig {
        let split = self.split.as_ref().map(|TrafficSplit { percent, older }| TrafficSplit {
            percent: *percent,
            older: Arc::new(older.with_closing(closing)),
        });
        ActiveConfig { closing, split, ..self.clone() }
    }

    /// Returns the TLS settings, if the port terminates TLS.
    pub(crate) fn tls(&self) -> Option<&Tls> {
        self.listener_filters.as_ref()?.tls.as_deref()
    }

    /// Whether some clients are refused before their first request, by their address or their certificate.
    pub(crate) fn is_restricted(&self) -> bool {
        self.access_rules.is_some() || self.verifies_clients()
    }

    /// Whether the app verifies client certificates on this port.
    pub(crate) fn verifies_clients(&self) -> bool {
        self.tls().is_some_and(|tls| tls.config.client_ca.is_some())
    }

    /// Whether a connection from `peer` is accepted. On HTTP ports a trusted proxy is always accepted, because the
    /// access rules are applied to the forwarded client address of each request instead.
    pub(crate) fn admits(&self, peer: IpAddr) -> bool {
        let is_trusted_proxy = || self.protocol.is_http() && self.trusts(peer);
        self.access_rules.as_ref().is_none_or(|access_rules| access_rules.allows(peer) || is_trusted_proxy())
    }

    /// Updates the client info from the forwarding headers of a request, if the peer is a trusted proxy.
    pub(crate) fn read_forwarded(&self, client_info: &mut ClientInfo, request: &Head) {
        let trusted = self
            .listener_filters
            .as_ref()
            .map(|filters| &filters.trusted_proxies)
            .filter(|trusted| !trusted.is_empty());
        if trusted.is_some() || client_info.is_peer_trusted() {
            client_info.apply_forwarded_headers(request, trusted);
        }
    }

    /// Whether `peer` is a trusted proxy.
    pub(crate) fn trusts(&self, peer: IpAddr) -> bool {
        self.listener_filters.as_ref().is_some_and(|filters| filters.trusted_proxies.contains(peer))
    }

    /// Whether this generation, or the other one of a split, has filters.
    pub(crate) fn has_filters(&self) -> bool {
        !self.generation.filters.is_empty()
            || self.split.as_ref().is_some_and(|split| split.older.has_filters())
    }

    /// Whether some clients go to this generation.
    pub(crate) fn routes_to(&self, generation: &Generation) -> bool {
        let older = self.split.as_ref().map(|split| split.older.generation.uid);
        self.generation.uid == generation.uid || older == Some(generation.uid)
    }
}

impl ActiveConfig {
    /// Returns the config for the port at `index` in the generation's `config.ports`.
    pub(crate) fn new(generation: &Arc<Generation>, index: usize) -> ActiveConfig {
        let port = &generation.config.ports[index];
        let is_matching_http3 = |other: &PortConfig| {
            other.protocol == Protocol::Http3 && (other.address, other.port) == (port.address, port.port)
        };
        ActiveConfig {
            generation: Arc::clone(generation),
            protocol: port.protocol,
            max_connections: port.max_connections,
            listener_filters: generation.listener_filters[index].clone(),
            access_rules: generation.access_rules.clone(),
            redirect: port.redirect_https.map(|port| Arc::new(Redirect::to_https(port))),
            closing: false,
            split: None,
            has_http3: port.tls.is_some()
                && port.protocol.is_http()
                && generation.config.ports.iter().any(is_matching_http3),
            is_probe_listener: false,
            udp_responses: port.answers,
        }
    }
}

/// One worker's view of an [`ActiveConfig`], for new connections and requests.
pub(crate) struct WorkerConfig {
    pub(crate) shared: Arc<ActiveConfig>,
    pub(crate) local: Rc<LocalGeneration>,
    /// Metrics of the app. Connections through a probe listener have separate metrics.
    pub(crate) app_metrics: Rc<AppMetrics>,
    /// Stats by which a rollout compares generations; `None` for a probe listener, whose traffic is excluded.
    pub(crate) stats: Option<Rc<LocalStats>>,
    pub(crate) port_metrics: Rc<PortMetrics>,
    /// TLS metrics, if this port terminates TLS.
    pub(crate) tls: Option<Rc<TlsMetrics>>,
    /// Datagram metrics, if this is a UDP port.
    pub(crate) udp: Option<Rc<UdpMetrics>>,
    /// During a traffic split: the percentage of clients for this generation, and the config that serves the others.
    pub(crate) split: Option<(u8, Rc<WorkerConfig>)>,
}

impl WorkerConfig {
    pub(crate) fn new(worker: &Worker, listener: &ListenerState, active: &Arc<ActiveConfig>) -> WorkerConfig {
        let config = &active.generation.config;
        let routes = active.generation.router.names().map(str::to_owned).collect();
        let rest = active
            .split
            .as_ref()
            .map(|split| (split.percent, Rc::new(WorkerConfig::new(worker, listener, &split.older))));
        let terminates_tls = active.listener_filters.as_ref().is_some_and(|filters| filters.tls.is_some());
        let local = worker.generation(&active.generation);
        let (app_metrics, stats) = match active.is_probe_listener {
            true => (worker.registry.add(AppMetrics::new(&config.app, Counter::noop())), None),
            false => {
                let stats = LocalStats::new(&active.generation.stats, worker.index);
                (Rc::clone(&local.metrics), Some(Rc::new(stats)))
            }
        };
        WorkerConfig {
            tls: terminates_tls.then(|| worker.registry.add(TlsMetrics::new(&config.app))),
            udp: (active.protocol == Protocol::Udp)
                .then(|| worker.registry.add(UdpMetrics::new(&config.app))),
            split: rest,
            shared: Arc::clone(active),
            local,
            app_metrics,
            stats,
            port_metrics: worker.registry.add(PortMetrics::new(
                &config.app,
                listener.port,
                active.protocol,
                routes,
                config.metrics,
            )),
        }
    }
}
