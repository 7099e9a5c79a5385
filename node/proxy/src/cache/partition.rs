//! A cache partition: the cached responses of one group of apps, and the in-progress upstream fetches that may add to
//! them.
//!
//! A lookup takes only a read lock, inside the library that implements eviction. Storing and purging responses both
//! hold the lock on the list of in-progress fetches. This orders the two, so that a response that was requested before
//! a purge is not stored after it.

use std::{
    collections::HashMap,
    hash::RandomState,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flotilla_http::head::Head;
use quick_cache::{
    OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle},
};

use super::{
    fetch::Registration,
    freshness::Credentials,
    key::{split_key, write_key},
    memory::{Budget, Reservation},
    purge::{Purge, has_tag},
    response::CachedResponse,
};

/// Maximum number of variants (cached responses) that are stored for one URL. Storing another one evicts the oldest.
const VARIANTS_MAX: usize = 32;
/// `1 / HEADROOM_DIVISOR` of a cache partition's memory is reserved for responses that are still being received, and
/// for evicted ones that are still being sent. No single response may exceed that amount.
const HEADROOM_DIVISOR: u64 = 8;
/// Cache memory per shard, in bytes, which determines how many shards a partition of the HTTP cache gets. Each shard
/// has its own lock. All responses for one URL must fit into a single shard.
const SHARD_BYTES: u64 = 64 << 20;
/// Maximum number of shards in one partition of the HTTP cache. It is small because a cached response may fill at most
/// half a shard: with more shards, the largest cacheable response would be less than a tenth of the partition's size.
const SHARDS_MAX: usize = 4;
/// Maximum number of attempts to evict responses for one memory reservation. Each attempt evicts from one shard. If the
/// memory is still short afterwards, the new response is not stored.
const EVICTION_ATTEMPTS_MAX: u8 = 8;
/// Extra bytes that cache eviction frees when it makes room for a chunk of a response body, to cover the chunk's
/// metadata.
const EVICTION_SLACK_BYTES: u64 = 1024;
/// The typical size of a cached response, in bytes. It is used to size the cache's history of evicted keys.
const TYPICAL_RESPONSE_BYTES: u64 = 8 << 10;
/// The fraction of the cache's memory that is reserved for responses requested more than once. A scan of URLs that are
/// each requested once can evict only the remainder.
const HOT_SHARE: f64 = 0.9;
/// Estimated memory overhead of one URL in the HTTP cache, in bytes, in addition to its key and its responses.
const RESOURCE_OVERHEAD_BYTES: u64 = 256;

pub(super) type Key = Arc<[u8]>;
/// The in-flight upstream requests for cache misses, by the cache key of their URL.
pub(super) type Fetches = HashMap<Key, Vec<Registration>>;

pub(crate) struct Partition {
    resources: Cache<Key, Arc<Resource>, ByMemory, RandomState>,
    pub(super) budget: Arc<Budget>,
    fetches: Mutex<Fetches>,
    /// The cache purges that are currently scanning this cache partition for responses to delete, each with the id of
    /// its app. Soft purges, which only mark responses as stale, are not included.
    running_purges: Mutex<Vec<(u64, Purge)>>,
}

/// The cache's state for one URL: its stored response variants, and whether responses have recently been uncacheable.
#[derive(Clone, Default)]
pub(crate) struct Resource {
    /// The cached responses (variants) for this URL, oldest first.
    pub(super) variants: Vec<Arc<CachedResponse>>,
    /// Until when responses for this URL are expected to be uncacheable, separately for each kind of [`Credentials`]
    /// that a request may carry. Until that time, concurrent requests are sent upstream individually instead of waiting
    /// for one shared response.
    pub(super) uncacheable_until: [u64; Credentials::COUNT],
    /// The cache memory reserved for this URL's entry and its cache key; `None` until the entry is inserted into the
    /// cache.
    reservation: Option<Arc<Reservation>>,
    /// Size in bytes of a placeholder cache entry, which [`Partition::make_room`] inserts to force the eviction of
    /// other entries. Zero for an ordinary entry, which holds the responses for a URL.
    placeholder_bytes: u64,
}

#[derive(Clone)]
struct ByMemory;

impl Weighter<Key, Arc<Resource>> for ByMemory {
    fn weight(&self, key: &Key, resource: &Arc<Resource>) -> u64 {
        RESOURCE_OVERHEAD_BYTES + key.len() as u64 + resource.memory() + resource.placeholder_bytes
    }
}

impl Resource {
    /// Returns the most recently cached response that matches a request, whether or not it is fresh.
    pub(crate) fn select(
        &self,
        selector: &[u8],
        request: &Head,
        credentials: Credentials,
    ) -> Option<&Arc<CachedResponse>> {
        self.variants.iter().rev().find(|response| response.is_for(selector, request, credentials))
    }

    /// Returns the most recently cached response for this URL whose secondary cache key is `selector`, ignoring `Vary`.
    /// The secondary key covers the cache policy, the route, the upstream pool and the exact URL sent upstream.
    pub(crate) fn any_variant(&self, selector: &[u8]) -> Option<&Arc<CachedResponse>> {
        self.variants.iter().rev().find(|response| *response.metadata.selector == *selector)
    }

    pub(crate) fn contains(&self, response: &Arc<CachedResponse>) -> bool {
        self.variants.iter().any(|stored| Arc::ptr_eq(stored, response))
    }

    pub(crate) fn is_uncacheable(&self, credentials: Credentials, now: u64) -> bool {
        now < self.uncacheable_until[credentials as usize]
    }

    fn memory(&self) -> u64 {
        self.variants.iter().map(|response| response.total_memory()).sum()
    }
}

impl Partition {
    pub(super) fn new(capacity: u64) -> Partition {
        let count = |bytes_each: u64| usize::try_from(capacity / bytes_each).unwrap_or(usize::MAX).max(1);
        let options = OptionsBuilder::new()
            .shards(1 << count(SHARD_BYTES).min(SHARDS_MAX).ilog2())
            .estimated_items_capacity(count(TYPICAL_RESPONSE_BYTES))
            .weight_capacity(capacity.max(1))
            .hot_allocation(HOT_SHARE)
            .build()
            .expect("all required options are set");
        let resources =
            Cache::with_options(options, ByMemory, RandomState::new(), DefaultLifecycle::default());
        Partition {
            resources,
            budget: Arc::default(),
            fetches: Mutex::default(),
            running_purges: Mutex::default(),
        }
    }

    pub(super) fn set_capacity(&self, bytes: u64) {
        if self.budget.limit() != bytes {
            self.budget.set_limit(bytes);
            self.resources.set_capacity((bytes - bytes / HEADROOM_DIVISOR).max(1));
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.budget.used()
    }

    /// The size of the largest response body that this cache partition stores, in bytes.
    pub(super) fn body_bytes_max(&self) -> u64 {
        (self.budget.limit() / HEADROOM_DIVISOR).min(self.resources.shard_capacity() / 2)
    }

    /// Evicts cached responses until another `bytes` bytes fit into the cache's memory budget. The budget also covers
    /// bodies that are still being received from upstream or sent to clients, and eviction cannot free those. An
    /// eviction attempt removes at most half of a cache shard, so that slow clients that hold such bodies cannot cause
    /// the whole cache to be evicted.
    pub(super) fn make_room(&self, bytes: u64) {
        for attempt in 0..EVICTION_ATTEMPTS_MAX {
            let shortfall = self.budget.shortfall(bytes + EVICTION_SLACK_BYTES);
            if shortfall == 0 {
                return;
            }
            // `quick_cache` has no call that evicts, and each change of its capacity shortens its history of evicted
            // keys. A placeholder makes it evict by its usual policy. The key of a URL is longer than one byte.
            let (_lock, key) = (self.fetches(), Key::from([attempt]));
            let unused = self.resources.capacity().saturating_sub(self.resources.weight());
            let placeholder_bytes = (unused / self.resources.num_shards() as u64 + shortfall)
                .min(self.resources.shard_capacity() / 2);
            self.resources
                .insert(Arc::clone(&key), Arc::new(Resource { placeholder_bytes, ..Resource::default() }));
            self.resources.remove(&key);
        }
    }

    /// Looks up the cached responses of a URL, and records the access for the eviction policy.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Arc<Resource>> {
        self.resources.get(key)
    }

    pub(super) fn peek(&self, key: &[u8]) -> Option<Arc<Resource>> {
        self.resources.peek(key)
    }

    pub(super) fn has_fallback(&self, app: u64, now: u64) -> bool {
        let is_usable = |response: &Arc<CachedResponse>| {
            let window = response.metadata.freshness.if_unreachable;
            response.metadata.policy.strong_count() > 0
                && response.staleness(now).is_none_or(|staleness| staleness < window)
        };
        let mut resources = self.resources.iter().filter(|(key, _)| split_key(key, app).is_some());
        resources.any(|(_, resource)| resource.variants.iter().any(is_usable))
    }

    /// Removes all cached responses for a URL, including those that are still being fetched from upstream (RFC 9111
    /// §4.4).
    pub(crate) fn invalidate(&self, key: &[u8]) {
        let mut fetches = self.fetches();
        fetches.get_mut(key).into_iter().flatten().for_each(Registration::cancel);
        self.resources.remove(key);
    }

    /// Removes one of the cached responses for a URL.
    pub(crate) fn remove(&self, key: &[u8], response: &Arc<CachedResponse>) {
        self.update(&self.fetches(), &key.into(), |resource| {
            resource.variants.retain(|stored| !Arc::ptr_eq(response, stored));
        });
    }

    pub(super) fn clear(&self) {
        self.fetches().values_mut().flatten().for_each(Registration::cancel);
        self.resources.clear();
    }

    pub(super) fn purge(&self, app: u64, purge: &Purge, now: u64) {
        self.running_purges().extend((!purge.is_soft).then(|| (app, purge.clone())));
        self.apply_purge(app, purge, now);
        // A fetch reads a response and the running purges under this lock, so the purge must not end in between.
        let _lock = self.fetches();
        let mut running = self.running_purges();
        if let Some(index) = running.iter().position(|(id, other)| *id == app && other == purge) {
            running.swap_remove(index);
        }
    }

    /// Whether a cache purge that is still in progress will remove the `response` cached under `key`. Soft purges,
    /// which only mark responses as stale, do not count.
    pub(super) fn is_being_purged(&self, key: &[u8], response: &CachedResponse) -> bool {
        self.running_purges().iter().any(|(app, purge)| {
            split_key(key, *app)
                .is_some_and(|url| purge.matches_url(url) || has_tag(&response.head, &purge.tags))
        })
    }

    fn apply_purge(&self, app: u64, purge: &Purge, now: u64) {
        for (key, registrations) in self.fetches().iter_mut() {
            match split_key(key, app).map(|url| purge.matches_url(url)) {
                Some(true) => registrations.iter_mut().for_each(Registration::cancel),
                Some(false) => registrations.iter_mut().for_each(|one| one.purge_tags(&purge.tags)),
                None => {}
            }
        }
        let apply = |(key, resource): (Key, Arc<Resource>)| {
            let Some(matches_url) = split_key(&key, app).map(|url| purge.matches_url(url)) else { return };
            let is_purged = |response: &CachedResponse| matches_url || has_tag(&response.head, &purge.tags);
            let mut purged = resource.variants.iter().filter(|response| is_purged(response));
            if purge.is_soft {
                purged.for_each(|response| response.expire(now));
            } else if purged.next().is_some() {
                self.update(&self.fetches(), &key, |resource| {
                    resource.variants.retain(|one| !is_purged(one))
                });
            }
        };
        if !purge.has_only_keys() {
            return self.resources.iter().for_each(apply);
        }
        for url in &purge.urls {
            let mut key = Vec::new();
            write_key(app, url.host.as_deref().unwrap_or_default(), url.path_and_query(), &mut key);
            self.peek(&key).into_iter().for_each(|resource| apply((key[..].into(), resource)));
        }
    }

    /// Removes the cached responses that were stored by config generations that are no longer in use.
    pub(super) fn remove_retired(&self) {
        let is_retired = |response: &Arc<CachedResponse>| response.metadata.policy.strong_count() == 0;
        for (key, _) in self.resources.iter().filter(|(_, resource)| resource.variants.iter().any(is_retired))
        {
            self.update(&self.fetches(), &key, |resource| resource.variants.retain(|one| !is_retired(one)));
        }
    }

    /// Modifies the cached responses of one URL. The unused argument `_lock` proves that the caller has locked the
    /// table of upstream fetches that are in progress.
    pub(super) fn update(&self, _lock: &Fetches, key: &Key, change: impl FnOnce(&mut Resource)) {
        let mut resource = self.peek(key).map(Arc::unwrap_or_clone).unwrap_or_default();
        change(&mut resource);
        let bytes_max = self.resources.shard_capacity() / 4 * 3;
        while resource.variants.len() > VARIANTS_MAX || resource.memory() > bytes_max {
            resource.variants.remove(0);
        }
        if resource.variants.is_empty() && resource.uncacheable_until == [0; Credentials::COUNT] {
            self.resources.remove(key);
            return;
        }
        if resource.reservation.is_none() {
            let bytes = RESOURCE_OVERHEAD_BYTES + key.len() as u64;
            if resource.variants.is_empty() && self.budget.shortfall(bytes) > 0 {
                return;
            }
            resource.reservation = Some(Arc::new(self.budget.reserve(bytes)));
        }
        self.resources.insert(Arc::clone(key), Arc::new(resource));
    }

    pub(super) fn fetches(&self) -> MutexGuard<'_, Fetches> {
        self.fetches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn running_purges(&self) -> MutexGuard<'_, Vec<(u64, Purge)>> {
        self.running_purges.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::{
        Caches,
        fetch::{Collapse, Lookup, Start},
        freshness::Freshness,
    };

    #[test]
    fn a_response_is_not_revalidated_while_a_hard_purge_scans_for_it() {
        let app = Caches::new(None, None).of_app(&"web".into());
        let (policy, request, mut key) = (
            app.policy(Default::default(), &flotilla_spec::Cache::default(), Arc::default()),
            Head::default(),
            Vec::new(),
        );
        write_key(app.id, "web.test", ["/", ""], &mut key);
        let credentials = Credentials::None;
        let lookup = Lookup {
            policy: &policy,
            key: &key,
            selector: b"",
            request: &request,
            sent_request: None,
            credentials,
            shares_cache: false,
            now: 0,
        };
        let Start::Fetch(fetch) = lookup.start(Collapse::Never, &mut None) else {
            panic!("the cache is not empty")
        };
        let (writer, body) = fetch.start_body(Some(0)).unwrap();
        let mut head = Head::default();
        head.set_status(200);
        let stale = fetch.response((&request, &head), body, Freshness::default(), 0);
        fetch.store(&stale, writer.join(b"").unwrap());
        for (purged_app, is_revalidated) in [(app.id + 1, true), (app.id, false)] {
            app.partition.load().running_purges().push((purged_app, Purge::default()));
            let mut known = None;
            lookup.start(Collapse::Never, &mut known);
            assert_eq!(known.is_some(), is_revalidated);
        }
    }

    #[test]
    fn a_response_may_take_a_tenth_of_a_share_of_a_large_cache() {
        let partition = Partition::new(1 << 30);
        partition.set_capacity(100 << 20);
        assert!(partition.body_bytes_max() >= 10 << 20);
    }
}
