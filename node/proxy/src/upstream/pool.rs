//! A pool of upstream endpoints, and the per-worker load balancing that selects among them.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, Weak},
};

use flotilla_http::head::Head;
use flotilla_rules::model::{AppSettings, PoolSettings};
use flotilla_spec::{CheckKind, HashOn, LimitScope, MetricsDetail};
use tokio_util::sync::DropGuard;

use crate::{
    limit::shared::{SharedLimits, lease::Resource},
    tls::upstream::UpstreamTransport,
    upstream::{
        self, Endpoint, EndpointSet, Upstream,
        balance::{Balance, Candidates, Strategies},
        concurrency_limit::{ConcurrencyLimits, Permit, PoolLimits, Semaphore, WaitQueue, pick_spillover},
        conn_pool::LocalEndpoint,
        sticky::StickySessions,
        worker_apps::LocalApps,
    },
    worker_services::Services,
};

pub(crate) struct Pool {
    pub(crate) name: Box<str>,
    pub(crate) upstream: Arc<Upstream>,
    pub(crate) config: Arc<PoolSettings>,
    pub(crate) transport: Option<Arc<UpstreamTransport>>,
    /// See [`RunningPool::task`].
    pub(crate) task: Weak<DropGuard>,
}

/// One worker's view of a pool: the published endpoints with the worker's own counters and load balancer.
pub(crate) struct LocalPool {
    pub(crate) upstream: Arc<Upstream>,
    pub(super) apps: Rc<LocalApps>,
    pub(crate) app: Arc<str>,
    name: Box<str>,
    pub(crate) config: Arc<PoolSettings>,
    transport: Option<Arc<UpstreamTransport>>,
    balance: Box<dyn Balance>,
    /// Whether the pool's load balancing strategy needs the response times of endpoints.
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
    /// Soft limit: the number of concurrent requests and sessions at an endpoint at or above which other endpoints are
    /// preferred.
    soft: usize,
    hard: usize,
    /// The cluster-wide limit state from which this node obtains its permits for the hard concurrency limit per
    /// endpoint; `None` if that limit applies to each node separately.
    shared: Option<Arc<SharedLimits>>,
}

impl EndpointLimits {
    /// Acquires a concurrency permit for an upstream endpoint if fewer than `max` are in use and, under a fleet-wide
    /// limit, the permits allocated to this node are not used up.
    fn try_acquire(&self, semaphore: &Arc<Semaphore>, max: usize) -> Option<Permit> {
        match self.shared {
            None => semaphore.try_acquire(max),
            Some(_) => semaphore.try_acquire_leased(max, self.hard),
        }
    }
}

/// The reason why the load balancer could not pick an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PickError {
    NoEndpoint,
    /// No upstream endpoint could be picked because all are at their concurrency limit.
    AtCapacity,
}

/// One worker's view of an upstream pool: the set of endpoints shared by all workers, and this worker's state for each
/// endpoint at the same index.
pub(crate) struct EndpointView {
    pub(crate) set: Arc<EndpointSet>,
    pub(crate) endpoints: Vec<Rc<LocalEndpoint>>,
    /// One semaphore per endpoint, which limits its concurrent requests and sessions across all workers; empty if there
    /// is no limit.
    semaphores: Vec<Arc<Semaphore>>,
    /// The sticky session cookie value of each endpoint; `None` unless the pool has sticky sessions.
    pub(crate) sticky: Option<Box<StickySessions>>,
}

impl LocalPool {
    pub(crate) fn new(
        pool: &Pool,
        config: &AppSettings,
        concurrency_limits: Option<&ConcurrencyLimits>,
        strategies: &Strategies,
        apps: Rc<LocalApps>,
    ) -> LocalPool {
        let balance = strategies.get(pool.config.strategy());
        let balance = balance.expect("the strategy was looked up when the generation was compiled");
        let (soft, hard) = pool.config.target_limits(&config.limits);
        let bounds = concurrency_limits.filter(|_| soft > 0 || hard > 0);
        let limits = bounds.map(|concurrency_limits| EndpointLimits {
            pool: concurrency_limits.pool(&pool.name),
            soft,
            hard,
            shared: (hard > 0 && pool.config.target_limit_scope(&config.limits) == LimitScope::Fleet)
                .then(|| Arc::clone(concurrency_limits.shared())),
        });
        if let Some(limits) = &limits {
            pool.upstream.wake_on_change(&limits.pool.queue);
        }
        LocalPool {
            limits,
            upstream: Arc::clone(&pool.upstream),
            apps,
            app: Arc::clone(&config.app),
            name: pool.name.clone(),
            config: Arc::clone(&pool.config),
            tracks_latency: balance.wants_latency(),
            has_target_metrics: config.metrics >= MetricsDetail::Target,
            wants_key: balance.wants_key(),
            balance,
            transport: pool.transport.clone(),
            view: RefCell::new(Rc::new(EndpointView {
                set: Arc::default(),
                endpoints: Vec::new(),
                semaphores: Vec::new(),
                sticky: None,
            })),
        }
    }

    /// Returns a snapshot of the pool's current endpoints. A session keeps one snapshot for all its connection
    /// attempts, so that its endpoint indexes stay valid.
    pub(crate) fn view(&self, services: &Services) -> Rc<EndpointView> {
        let set = self.upstream.set().load();
        let mut view = self.view.borrow_mut();
        let has_old_key = |sticky: &StickySessions| {
            self.config.sticky_cookie.as_ref().is_some_and(|config| !sticky.is_current(config))
        };
        if !Arc::ptr_eq(&view.set, &set) || view.sticky.as_deref().is_some_and(has_old_key) {
            let local = |endpoint| {
                self.apps.endpoint(services, &self.app, endpoint, &self.config, self.transport.as_ref())
            };
            let endpoints = set.endpoints.iter().map(local).collect();
            let semaphores = match &self.limits {
                None => Vec::new(),
                Some(bounds) => set.endpoints.iter().map(|one| self.semaphore(bounds, one)).collect(),
            };
            let sticky = self
                .config
                .sticky_cookie
                .as_ref()
                .map(|config| Box::new(StickySessions::new(config, &self.app, &self.name, &set)));
            *view = Rc::new(EndpointView { set: Arc::clone(&set), endpoints, semaphores, sticky });
        }
        Rc::clone(&view)
    }

    fn semaphore(&self, bounds: &EndpointLimits, endpoint: &Endpoint) -> Arc<Semaphore> {
        let semaphore = bounds.pool.semaphore(&endpoint.address);
        if let Some(shared) = &bounds.shared {
            let resource =
                Resource::Target { pool: self.name.to_string(), address: endpoint.address.to_string() };
            shared.register(&self.app, resource, bounds.hard, &semaphore);
        }
        semaphore
    }

    /// Returns the `Host` header for a request that has none: the host of the pool's HTTP health check, or else the
    /// pool's first target as configured.
    pub(crate) fn default_host(&self) -> &str {
        let checked = self.config.check.host.as_deref().filter(|_| self.config.check.kind == CheckKind::Http);
        let target = || self.config.targets.first().map(|target| target.address.as_str());
        let host = checked.or_else(target).unwrap_or_default();
        // The port is a part of the host unless it is the default port of the scheme (RFC 9110 §7.2).
        let host = flotilla_spec::authority(host, self.config.tls.is_some());
        // A Unix socket path or a service name is not a valid host.
        if flotilla_http::head::is_host(host.as_bytes()) { host } else { "localhost" }
    }

    /// Returns the request attribute to hash, if the load balancing strategy is hash-based.
    pub(crate) fn hash_on(&self) -> Option<&HashOn> {
        self.wants_key.then_some(&self.config.balance.hash_on)
    }

    pub(crate) fn is_sticky(&self) -> bool {
        self.config.sticky_cookie.is_some()
    }

    /// Returns the load balancing key that pins the request to the endpoint in its sticky session cookie; `None` if it
    /// has no sticky session in this pool.
    #[inline]
    pub(crate) fn sticky_session(&self, services: &Services, request: &Head) -> Option<u64> {
        self.config.sticky_cookie.as_ref()?;
        self.view(services).sticky.as_ref()?.session_of(request)
    }

    /// Returns the queue of requests and sessions that wait for capacity in this pool.
    pub(crate) fn wait_queue(&self) -> Option<&Arc<WaitQueue>> {
        self.limits.as_ref().map(|bounds| &bounds.pool.queue)
    }

    /// Picks an endpoint that was not tried yet, and acquires a permit for it if concurrency is limited. `key`
    /// identifies the request's sticky session, or else is its hash for hash-based load balancing.
    pub(crate) fn pick(
        &self,
        services: &Services,
        view: &EndpointView,
        key: Option<u64>,
        tried: &[u32],
    ) -> Result<(u32, Option<Permit>), PickError> {
        let pinned = view.sticky.as_ref().and_then(|sticky| sticky.endpoint(key?));
        if let Some(endpoint) = pinned.filter(|endpoint| !tried.contains(endpoint)) {
            // A session waits for its own endpoint, because no other has its state.
            return Ok((endpoint, self.acquire_permit(view, endpoint)?));
        }
        let random = services.random();
        let Some(chosen) = self.strategy_pick(services, view, key, tried, random) else {
            self.upstream.failures.record(None);
            return Err(PickError::NoEndpoint);
        };
        let Some(bounds @ &EndpointLimits { soft, hard, .. }) = self.limits.as_ref() else {
            return Ok((chosen, None));
        };
        let take = |endpoint: u32, max| {
            let permit = bounds.try_acquire(&view.semaphores[endpoint as usize], max)?;
            Some((endpoint, Some(permit)))
        };
        let in_use = |endpoint: u32| {
            let semaphore = &view.semaphores[endpoint as usize];
            if bounds.shared.is_none() || semaphore.check_lease(hard) { semaphore.in_use() } else { hard }
        };
        let preferred_max = if soft == 0 || hard != 0 && soft > hard { hard } else { soft };
        for max in [preferred_max, hard] {
            if let Some(taken) = take(chosen, max) {
                return Ok(taken);
            }
            // Only the limit itself may send a key to another endpoint, and not a lease that has yet to grow.
            let semaphore = &view.semaphores[chosen as usize];
            if key.is_some()
                && bounds.shared.is_some()
                && semaphore.in_use() < max
                && semaphore.expects_permits()
            {
                return Err(PickError::AtCapacity);
            }
            let start = key.unwrap_or(random);
            while let Some(other) = pick_spillover(&view.set.available, in_use, max, tried, start) {
                // Another worker may have taken the last permit in the meantime.
                if let Some(taken) = take(other, max) {
                    return Ok(taken);
                }
            }
        }
        let rank = |endpoint: u32| view.set.endpoints[endpoint as usize].rank;
        let reserve =
            view.set.reserve.iter().filter(|one| !tried.contains(one) && rank(**one) <= rank(chosen));
        reserve.copied().find_map(|endpoint| take(endpoint, hard)).ok_or(PickError::AtCapacity)
    }

    /// Acquires a permit for one more request or session to this upstream endpoint, if it has a concurrency limit.
    pub(crate) fn acquire_permit(
        &self,
        view: &EndpointView,
        endpoint: u32,
    ) -> Result<Option<Permit>, PickError> {
        let Some(bounds) = &self.limits else { return Ok(None) };
        bounds
            .try_acquire(&view.semaphores[endpoint as usize], bounds.hard)
            .map(Some)
            .ok_or(PickError::AtCapacity)
    }

    fn strategy_pick(
        &self,
        services: &Services,
        view: &EndpointView,
        key: Option<u64>,
        tried: &[u32],
        random: u64,
    ) -> Option<u32> {
        let now = services.clock.now();
        let pending = |endpoint: usize| view.endpoints[endpoint].load();
        let latency = |endpoint: usize| view.endpoints[endpoint].latency(now);
        let set = &*view.set;
        let candidates = Candidates { set, pending: &pending, latency: &latency, key, tried, random };
        self.balance.pick(&candidates).or_else(|| pick_reserve(set, tried, random))
    }
}

/// Picks an untried reserve endpoint of the lowest rank. Used when no other endpoint is left.
fn pick_reserve(set: &EndpointSet, tried: &[u32], random: u64) -> Option<u32> {
    let (before, from) = set.reserve.split_at(upstream::scale_to(random, set.reserve.len()));
    let untried = from.iter().chain(before).copied().filter(|endpoint| !tried.contains(endpoint));
    untried.min_by_key(|&endpoint| set.endpoints[endpoint as usize].rank)
}

/// A running upstream pool, whose targets are being resolved and health-checked. Config generations of an app share it
/// if their pool settings are the same.
pub(crate) struct RunningPool {
    pub(crate) app: Arc<str>,
    pub(crate) name: String,
    pub(crate) config: Arc<PoolSettings>,
    pub(crate) transport: Option<Arc<UpstreamTransport>>,
    pub(crate) upstream: Arc<Upstream>,
    /// Stops the DNS lookups and health checks when dropped. Sessions that a failed check must close hold it too,
    /// because they may outlive their config generation.
    pub(crate) task: Arc<DropGuard>,
}

impl RunningPool {
    /// Returns a worker thread's local state for one endpoint of an upstream pool.
    pub(crate) fn endpoint(
        &self,
        services: &Services,
        apps: &LocalApps,
        endpoint: &Endpoint,
    ) -> Rc<LocalEndpoint> {
        apps.endpoint(services, &self.app, endpoint, &self.config, self.transport.as_ref())
    }
}
