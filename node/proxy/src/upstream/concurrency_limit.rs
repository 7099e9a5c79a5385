//! Concurrency limits for the requests and sessions of an app and of each upstream address, with their wait queues.
//!
//! Each limit has one atomic counter per node, shared by all worker threads and config generations of the app, and
//! updated when a request starts and ends. Limits are not divided among the workers, because admission under a small
//! limit would then depend on which worker a client reaches. Under a fleet-wide limit, a node is also restricted to the
//! permits currently allocated to it. An app without concurrency limits has none of this state.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_spec::Limits;
use tokio::time::Instant;

pub(crate) use crate::limit::semaphore::{Permit, Semaphore, WaitQueue, wait};
use flotilla_net::address::Address;
use flotilla_rules::model::AppSettings;
use flotilla_spec::LimitScope;

use crate::limit::{
    lock,
    shared::{SharedLimits, lease::Resource},
};

/// How long the wait queue of an app's concurrency limit keeps a larger capacity and a longer timeout after the app
/// resumes from a pause. This makes room for the requests and sessions that were held during the pause.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The concurrency limit state of one app: its in-flight and pending requests and sessions, across all config
/// generations.
#[derive(Default)]
pub(crate) struct ConcurrencyLimits {
    shared: Arc<SharedLimits>,
    /// Limits the number of HTTP requests in flight; each holds one permit.
    pub(crate) requests: Arc<Semaphore>,
    /// Counts all of an app's queued requests and sessions, whichever concurrency limit they are waiting on.
    pending: Arc<Semaphore>,
    /// The largest of the app's fleet-wide concurrency limits. The app's request queue may exceed its configured size
    /// (`max_pending`) by this many requests. The extra room is needed because even a request that is within a
    /// fleet-wide limit waits in the queue while this node obtains a permit from the node that coordinates the limit.
    fleet_limit_max: AtomicUsize,
    pools: Mutex<BTreeMap<String, Arc<PoolLimits>>>,
    backlog: Mutex<Option<Backlog>>,
}

/// The number of requests and sessions that were queued while an app was paused. They all continue at once when the app
/// resumes, so the wait queue of its concurrency limit is temporarily enlarged for them.
#[derive(Clone, Copy)]
struct Backlog {
    count: usize,
    /// The end of the period in which the wait queue of a concurrency limit has a larger capacity and a longer timeout.
    /// The period starts when a paused app resumes, because all requests and sessions queued during the pause are then
    /// released at once.
    until: Instant,
}

/// The in-flight requests and sessions at each address of a pool. The addresses share one wait queue, because a waiting
/// request takes the first address that has capacity.
#[derive(Default)]
pub(crate) struct PoolLimits {
    pub(crate) queue: Arc<WaitQueue>,
    addresses: Mutex<HashMap<Address, Weak<Semaphore>>>,
}

impl ConcurrencyLimits {
    /// Returns the state of the app's concurrency limits for a new version of its configuration; `None` if that version
    /// has no such limit. All versions share one state, which is stored in `existing` and created on first use.
    pub(crate) fn compile(
        config: &AppSettings,
        existing: &mut Option<Arc<Self>>,
        shared: &Arc<SharedLimits>,
    ) -> Option<Arc<Self>> {
        if !Self::is_configured(config) {
            return None;
        }
        let limits =
            existing.get_or_insert_with(|| Arc::new(Self { shared: Arc::clone(shared), ..Self::default() }));
        let mut fleet_limit_max = 0;
        if config.limits.scope == LimitScope::Fleet && config.limits.max_in_flight > 0 {
            fleet_limit_max = config.limits.max_in_flight as usize;
            shared.register(&config.app, Resource::InFlight, fleet_limit_max, &limits.requests);
        }
        // Sessions that were opened under a limit per node count too, even if this node gets no new ones.
        for (name, pool) in &config.pools {
            let (_, hard @ 1..) = pool.target_limits(&config.limits) else { continue };
            if pool.target_limit_scope(&config.limits) == LimitScope::Fleet {
                fleet_limit_max = fleet_limit_max.max(hard);
                for (address, semaphore) in lock(&limits.pool(name).addresses).iter() {
                    let resource = Resource::Target { pool: name.clone(), address: address.to_string() };
                    semaphore
                        .upgrade()
                        .inspect(|semaphore| shared.register(&config.app, resource, hard, semaphore));
                }
            }
        }
        limits.fleet_limit_max.store(if shared.is_enabled() { fleet_limit_max } else { 0 }, Relaxed);
        Some(Arc::clone(limits))
    }

    /// Whether an app or one of its pools has a concurrency limit.
    fn is_configured(config: &AppSettings) -> bool {
        config.limits.max_in_flight > 0
            || config.pools.values().any(|pool| pool.target_limits(&config.limits) != (0, 0))
    }

    pub(crate) fn pool(&self, name: &str) -> Arc<PoolLimits> {
        let mut pools = lock(&self.pools);
        if let Some(existing) = pools.get(name) {
            return Arc::clone(existing);
        }
        // Sessions that outlive their config generation still hold permits, and with them the pool's queue.
        pools.retain(|_, pool| Arc::strong_count(pool) > 1 || Arc::strong_count(&pool.queue) > 1);
        Arc::clone(pools.entry(name.to_owned()).or_default())
    }

    pub(crate) fn shared(&self) -> &Arc<SharedLimits> {
        &self.shared
    }

    /// Acquires a place in the queue of requests and sessions that wait because a concurrency limit is reached; `None`
    /// if the queue is full or queueing is disabled.
    pub(crate) fn try_acquire_pending(&self, limits: &Limits) -> Option<Permit> {
        let backlog = self.backlog().map_or(0, |backlog| backlog.count);
        match (limits.pending_timeout.is_zero(), limits.max_pending as usize) {
            (true, _) if backlog == 0 => None,
            (true, _) => self.pending.try_acquire(backlog),
            (false, 0) => self.pending.try_acquire(0),
            (false, max) => {
                self.pending.try_acquire(max.saturating_add(backlog + self.fleet_limit_max.load(Relaxed)))
            }
        }
    }

    /// Returns the timeout for a request or session that enters a concurrency limit's wait queue now.
    pub(crate) fn pending_timeout(&self, limits: &Limits) -> Duration {
        let left = self.backlog().map(|backlog| backlog.until.saturating_duration_since(Instant::now()));
        // A timeout of zero would mean none.
        limits.pending_timeout.max(left.unwrap_or_default()).max(Duration::from_millis(1))
    }

    /// Makes room in a concurrency limit's wait queue for one request or session that was held while its app was
    /// paused. Temporarily raises the queue's capacity by one and extends its timeout. The configured queue limits are
    /// meant for steady traffic, and would reject part of the burst that follows a pause.
    pub(crate) fn add_to_backlog(&self) {
        let (mut backlog, now) = (lock(&self.backlog), Instant::now());
        let count = backlog.filter(|backlog| now < backlog.until).map_or(0, |backlog| backlog.count);
        *backlog = Some(Backlog { count: count + 1, until: now + BACKLOG_TIMEOUT });
    }

    fn backlog(&self) -> Option<Backlog> {
        lock(&self.backlog).filter(|backlog| Instant::now() < backlog.until)
    }
}

impl PoolLimits {
    /// Returns the semaphore that limits concurrent requests and sessions to an upstream address; `None` if no worker
    /// has used the address yet.
    pub(crate) fn existing_semaphore(&self, address: &Address) -> Option<Arc<Semaphore>> {
        lock(&self.addresses).get(address)?.upgrade()
    }

    pub(crate) fn semaphore(&self, address: &Address) -> Arc<Semaphore> {
        let mut addresses = lock(&self.addresses);
        if let Some(existing) = addresses.get(address).and_then(Weak::upgrade) {
            return existing;
        }
        addresses.retain(|_, semaphore| semaphore.strong_count() > 0);
        let created = Arc::new(Semaphore::with_queue(Arc::clone(&self.queue)));
        addresses.insert(address.clone(), Arc::downgrade(&created));
        created
    }
}

/// Picks another upstream endpoint when the one that the load balancer chose is at its concurrency limit. Returns the
/// endpoint with the fewest in-flight requests, provided that it has fewer than `max`. Ties go to the first candidate
/// at or after position `start`, so that requests with the same hash key still get the same endpoint.
pub(crate) fn pick_spillover(
    available: &[u32],
    in_use: impl Fn(u32) -> usize,
    max: usize,
    tried: &[u32],
    start: u64,
) -> Option<u32> {
    let (before, from) = available.split_at(crate::upstream::scale_to(start, available.len()));
    let mut best = None;
    for &endpoint in from.iter().chain(before) {
        let in_use = in_use(endpoint);
        let is_free = (max == 0 || in_use < max) && !tried.contains(&endpoint);
        if is_free && best.is_none_or(|(least, _)| in_use < least) {
            best = Some((in_use, endpoint));
        }
    }
    best.map(|(_, endpoint)| endpoint)
}

#[cfg(test)]
mod tests;
