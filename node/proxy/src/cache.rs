//! The in-memory HTTP cache (RFC 9111), which all workers share. Performs no network I/O: `http::forward::cache` is the
//! phase of request processing that uses the cache.
//!
//! Each group of apps has its own [`Partition`] of the cache memory, and all apps without a group share one partition,
//! so that no group can evict another's responses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use flotilla_net::runtime::clock::millis;
use flotilla_rules::model::CacheScope;
use flotilla_spec::{Cache, template::Placeholder};
use tokio::{sync::Notify, time::Instant};

use crate::{app_group::GroupConfig, limit::semaphore::Semaphore};

pub(crate) mod backoff;
pub(crate) mod complete_body;
pub(crate) mod conditional;
pub(crate) mod directives;
pub(crate) mod fetch;
pub(crate) mod fill;
pub(crate) mod freshness;
pub(crate) mod key;
mod memory;
pub(crate) mod partition;
mod purge;
pub(crate) mod response;
pub(crate) mod vary;

use partition::Partition;
pub use purge::{Purge, UrlPattern};

/// Maximum time for which a cached response is served without revalidation while the proxy may be missing cache purges,
/// for example because it is disconnected from the cluster.
///
/// The time counts from the proxy's last confirmation that it had applied all purges ([`Caches::set_synced`]), or from
/// when the response was fetched, whichever is later.
pub const PURGE_LEASE: Duration = Duration::from_secs(5);
/// The default total memory of all HTTP caches, in bytes. If an eighth of the proxy's memory budget is less, that is
/// the default instead.
const DEFAULT_CAPACITY: u64 = 256 << 20;
/// Interval at which the caches' memory metrics are updated.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// How the cache handled a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CacheResult {
    /// A cache hit: the request was served a fresh response from the HTTP cache.
    Hit,
    /// The HTTP cache served a stale response, either while it is being revalidated or because the upstream targets are
    /// failing.
    Stale,
    /// The request was collapsed: it was served the response that the cache fetched for another, concurrent request.
    Collapsed,
    /// A cached response was served after an upstream target had revalidated it with a 304.
    Revalidated,
    Miss,
    /// The request cannot be served from a cache, for example because of its method.
    Bypass,
}

impl CacheResult {
    /// Returns the name of this cache result in metrics and in the access log, such as `hit`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Stale => "stale",
            Self::Collapsed => "collapsed",
            Self::Revalidated => "revalidated",
            Self::Miss => "miss",
            Self::Bypass => "bypass",
        }
    }

    pub(crate) fn count(self, metrics: &flotilla_net::metrics::CacheMetrics) {
        match self {
            Self::Hit => metrics.hit.inc(),
            Self::Stale => metrics.stale.inc(),
            Self::Collapsed => metrics.collapsed.inc(),
            Self::Revalidated => metrics.revalidated.inc(),
            Self::Miss => metrics.miss.inc(),
            Self::Bypass => metrics.bypass.inc(),
        }
    }

    /// Whether the request counts as a cache hit: it was served a fresh or stale cached response, or the response to a
    /// concurrent request.
    pub(crate) fn is_hit(self) -> bool {
        matches!(self, Self::Hit | Self::Stale | Self::Collapsed)
    }
}

/// The HTTP caches of all apps of a proxy.
pub struct Caches {
    shared: Arc<Shared>,
    /// The memory of the caches of all apps, in bytes, while requests leave that much.
    configured: u64,
    capacity: AtomicU64,
    state: Mutex<State>,
}

/// The state that the HTTP caches of all apps share. Workers read it without a lock.
struct Shared {
    /// The instant from which all times in the cache are measured, in milliseconds.
    epoch: Instant,
    /// The time until which this proxy assumes that it has applied all of the cluster's cache purges, in milliseconds
    /// since the cache's zero point (`epoch`). Until then it may serve any cached response. Afterwards it must allow
    /// for having missed a purge.
    synced_until: AtomicU64,
    /// Signals that a [`CachePolicy`] was dropped, so that the responses cached under that policy can be removed.
    has_retired: Notify,
    has_apps: Notify,
    last_id: AtomicU64,
}

#[derive(Default)]
struct State {
    apps: BTreeMap<Arc<str>, Weak<AppCache>>,
    /// Maps each app that belongs to a group to the group's name. The apps of a group share one cache partition and its
    /// memory quota.
    groups: BTreeMap<Arc<str>, Arc<str>>,
    /// The HTTP cache memory quota of each app group (apps that share limits) that has one, in bytes, by group name.
    quotas: BTreeMap<Arc<str>, u64>,
    /// The partitions of the HTTP cache that are in use, one per app group (apps that share limits), keyed by the
    /// group's name. The key `None` is for apps that belong to no group.
    partitions: BTreeMap<Option<Arc<str>>, Arc<Partition>>,
}

/// The HTTP cache of one app, shared by all its config generations.
pub(crate) struct AppCache {
    /// The id that prefixes this app's cache keys, to separate them from those of other apps in the same cache
    /// partition.
    pub(crate) id: u64,
    pub(crate) partition: ArcSwap<Partition>,
    /// Counts the fetches that have no client.
    pub(crate) background: Arc<Semaphore>,
    policies: Mutex<Vec<Weak<CachePolicy>>>,
    shared: Arc<Shared>,
}

/// The HTTP cache settings of an app or a route. A cached response is served only under the same `CachePolicy` that
/// stored it. Config generations share one only if their [`CacheScope`] is equal, so a canary's responses never reach the
/// clients of another version.
pub(crate) struct CachePolicy {
    pub(crate) id: u64,
    pub(crate) scope: CacheScope,
    pub(crate) config: Cache,
    /// The headers, cookies and other placeholders of `cache.key`.
    pub(crate) key_parts: Vec<Placeholder>,
    pub(crate) credential_headers: Arc<vary::CredentialHeaders>,
    pub(crate) app: Arc<AppCache>,
}

impl Caches {
    /// Creates the caches. `capacity` is their memory in bytes; `None` derives it from `memory_budget`, if there is one.
    pub(crate) fn new(capacity: Option<u64>, memory_budget: Option<u64>) -> Self {
        let shared = Shared {
            epoch: Instant::now(),
            synced_until: AtomicU64::new(u64::MAX),
            has_retired: Notify::new(),
            has_apps: Notify::new(),
            last_id: AtomicU64::new(0),
        };
        let default = memory_budget.map_or(DEFAULT_CAPACITY, |budget| DEFAULT_CAPACITY.min(budget / 8));
        let configured = capacity.unwrap_or(default);
        Self { shared: Arc::new(shared), configured, capacity: configured.into(), state: Mutex::default() }
    }

    fn capacity(&self) -> u64 {
        self.capacity.load(Relaxed)
    }

    /// Evicts responses until they take at most `bytes`, or lets the caches grow again up to their configured size.
    pub(crate) fn limit_capacity(&self, bytes: u64) {
        let capacity = bytes.min(self.configured);
        if self.capacity.swap(capacity, Relaxed) != capacity {
            self.state().resize(capacity);
        }
    }

    /// What is above the capacity is held by slow clients.
    pub(crate) fn evictable_bytes(&self) -> u64 {
        self.used_bytes().min(self.capacity())
    }

    /// Records that this proxy has applied every cache purge that was issued before `at`; `None` means that it may have
    /// missed any purge.
    ///
    /// Once this method has been called, a cached response may be served without revalidation only for [`PURGE_LEASE`].
    /// That period starts at `at`, or when the response was requested from upstream if that is later. It limits how
    /// long a proxy that is disconnected from the cluster can serve a purged response.
    pub fn set_synced(&self, at: Option<Instant>) {
        let until = at.map_or(0, |at| self.shared.millis_at(at) + millis(PURGE_LEASE));
        self.shared.synced_until.store(until, SeqCst);
    }

    /// Whether any app has an HTTP cache.
    pub fn is_in_use(&self) -> bool {
        self.state().apps.values().any(|app| app.strong_count() > 0)
    }

    /// Returns the memory that cached responses currently use, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.partitions().iter().map(|partition| partition.used_bytes()).sum()
    }

    /// Whether the app has a stored response that may be served now if no target responds. Scans the cache until it
    /// finds one.
    pub fn has_fallback(&self, app: &str) -> bool {
        let app = self.state().apps.get(app).and_then(Weak::upgrade);
        app.is_some_and(|app| app.partition.load().has_fallback(app.id, app.millis_at(Instant::now())))
    }

    /// Removes all responses from the cache. Blocks the calling thread while it frees them.
    pub fn clear(&self) {
        self.partitions().iter().for_each(|partition| partition.clear());
    }

    /// Applies a purge to the HTTP cache of `app`. The purge's paths must already be normalised. Blocks while it scans
    /// the cached responses.
    pub(crate) fn purge(&self, app: &str, mut purge: Purge) {
        let app = self.state().apps.get(app).and_then(Weak::upgrade);
        let Some(app) = app else { return };
        for url in purge.urls.clone() {
            let Some((path, query)) = url.path.split_once('?') else { continue };
            let keyed = |kept: String| UrlPattern { path: [path, &kept].concat(), ..url.clone() };
            purge.urls.extend(app.keyed_queries(query).into_iter().map(keyed));
        }
        // The app may have been in another group, and may return to it.
        for partition in self.partitions() {
            partition.purge(app.id, &purge, app.millis_at(Instant::now()));
        }
    }

    /// Returns the cache of an app, and creates it if the app has none.
    pub(crate) fn of_app(&self, name: &Arc<str>) -> Arc<AppCache> {
        let mut state = self.state();
        if let Some(app) = state.apps.get(name).and_then(Weak::upgrade) {
            return app;
        }
        let partition = ArcSwap::new(state.partition_of(name, self.capacity()));
        let shared = Arc::clone(&self.shared);
        let (background, policies) = Default::default();
        let app = Arc::new(AppCache { id: shared.next_id(), partition, background, policies, shared });
        state.apps.insert(Arc::clone(name), Arc::downgrade(&app));
        state.resize(self.capacity());
        self.shared.has_apps.notify_one();
        app
    }

    /// The responses stay until the generations that stored them end.
    pub(crate) fn forget(&self, app: &str) {
        self.state().apps.remove(app);
    }

    pub(crate) fn set_groups(&self, groups: &BTreeMap<String, GroupConfig>) {
        let mut state = self.state();
        (state.groups, state.quotas) = Default::default();
        for (name, group) in groups {
            let name: Arc<str> = name.as_str().into();
            state.groups.extend(group.apps.iter().map(|app| (Arc::clone(app), Arc::clone(&name))));
            state.quotas.extend((group.max_cache_bytes > 0).then_some((name, group.max_cache_bytes)));
        }
        state.reassign(self.capacity());
    }

    /// Runs the HTTP cache's background maintenance until the future is dropped: evicts responses that were cached by
    /// config generations no longer in use, and updates the cache metrics.
    pub(crate) async fn run(self: Arc<Self>) {
        self.shared.has_apps.notified().await;
        loop {
            if tokio::time::timeout(METRICS_INTERVAL, self.shared.has_retired.notified()).await.is_ok() {
                let this = Arc::clone(&self);
                drop(tokio::task::spawn_blocking(move || this.remove_retired()).await);
                // Many generations may retire in a row, and each scan visits every response.
                tokio::time::sleep(METRICS_INTERVAL).await;
            }
            flotilla_net::metrics::set_cache_memory(self.used_bytes(), self.capacity());
            if self.partitions().is_empty() {
                self.shared.has_apps.notified().await;
            }
        }
    }

    fn remove_retired(&self) {
        self.state().reassign(self.capacity());
        self.partitions().iter().for_each(|partition| partition.remove_retired());
    }

    fn partitions(&self) -> Vec<Arc<Partition>> {
        self.state().partitions.values().cloned().collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn partition_of(&mut self, app: &str, capacity: u64) -> Arc<Partition> {
        let group = self.groups.get(app).cloned();
        let quota = group.as_ref().and_then(|group| self.quotas.get(group)).copied();
        let create = || Arc::new(Partition::new(capacity.min(quota.unwrap_or(u64::MAX))));
        Arc::clone(self.partitions.entry(group).or_insert_with(create))
    }

    /// Assigns each app to the HTTP cache partition of its app group, and drops the partitions that no app uses.
    fn reassign(&mut self, capacity: u64) {
        self.apps.retain(|_, app| app.strong_count() > 0);
        let apps: Vec<_> =
            self.apps.iter().filter_map(|(name, app)| Some((Arc::clone(name), app.upgrade()?))).collect();
        for (name, app) in &apps {
            app.partition.store(self.partition_of(name, capacity));
        }
        let groups = &self.groups;
        self.partitions.retain(|group, _| apps.iter().any(|(name, _)| groups.get(name) == group.as_ref()));
        self.resize(capacity);
    }

    fn resize(&self, capacity: u64) {
        let quota = |group: &Option<Arc<str>>| self.quotas.get(group.as_ref()?).copied();
        let quotas: Vec<u64> = self.partitions.keys().map(|group| quota(group).unwrap_or(u64::MAX)).collect();
        for (partition, share) in self.partitions.values().zip(memory::divide(capacity, &quotas)) {
            partition.set_capacity(share);
        }
    }
}

impl Shared {
    fn millis_at(&self, instant: Instant) -> u64 {
        millis(instant.saturating_duration_since(self.epoch))
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Relaxed) + 1
    }
}

impl AppCache {
    /// Converts an instant to the cache's time scale: milliseconds since the cache's zero point.
    pub(crate) fn millis_at(&self, instant: Instant) -> u64 {
        self.shared.millis_at(instant)
    }

    /// Whether a cached response may be served at `now` without the risk that this proxy has missed a purge of it.
    ///
    /// This holds while the proxy has confirmation that it has received every cache purge. Without that confirmation, a
    /// response is served only until `PURGE_LEASE` after `requested_at`, when it was requested from the upstream.
    pub(crate) fn is_within_lease(&self, requested_at: u64, now: u64) -> bool {
        now < self.shared.synced_until.load(SeqCst).max(requested_at + millis(PURGE_LEASE))
    }

    /// Creates a buffer for a body that one client reads, and that is not stored.
    pub(crate) fn unstored_body(&self, range: std::ops::Range<u64>) -> (fill::FillWriter, fill::BodyCursor) {
        fill::FillWriter::unstored(self.partition.load().budget.reserve(0), range)
    }

    pub(crate) fn policy(
        self: &Arc<Self>,
        scope: CacheScope,
        config: &Cache,
        credential_headers: Arc<vary::CredentialHeaders>,
    ) -> Arc<CachePolicy> {
        let mut policies = self.policies.lock().unwrap_or_else(PoisonError::into_inner);
        policies.retain(|policy| policy.strong_count() > 0);
        let same =
            policies.iter().filter_map(Weak::upgrade).find(|it| it.scope == scope && it.config == *config);
        same.unwrap_or_else(|| {
            let (id, config, app) = (self.shared.next_id(), config.clone(), Arc::clone(self));
            let key_parts = config.key.parts();
            let policy = Arc::new(CachePolicy { id, scope, config, key_parts, credential_headers, app });
            policies.push(Arc::downgrade(&policy));
            policy
        })
    }

    /// Removes the responses for a key with a whole query, and for what each `cache.key` leaves of that query.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        let partition = self.partition.load();
        partition.invalidate(key);
        let url = key::split_key(key, self.id).and_then(|(_, url)| std::str::from_utf8(url).ok());
        let Some((_, query)) = url.and_then(|url| url.split_once('?')) else { return };
        for kept in self.keyed_queries(query) {
            partition.invalidate(&[&key[..key.len() - query.len() - 1], kept.as_bytes()].concat());
        }
    }

    /// Returns what each `cache.key` of the app that drops parameters leaves of `query`, with its `?`.
    fn keyed_queries(&self, query: &str) -> BTreeSet<String> {
        let policies = Vec::from_iter(
            self.policies.lock().unwrap_or_else(PoisonError::into_inner).iter().filter_map(Weak::upgrade),
        );
        let keys = policies.iter().map(|policy| &policy.config.key).filter(|key| key::filters_query(key));
        keys.map(|key| key::filter_query(query, key, &[])).collect()
    }
}

impl Drop for CachePolicy {
    fn drop(&mut self) {
        self.app.shared.has_retired.notify_one();
    }
}
