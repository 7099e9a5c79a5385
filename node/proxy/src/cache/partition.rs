//! The stored responses of one group of apps, and the requests to targets that may add to them.
//!
//! A lookup takes only a read lock of the eviction library. Every change holds the lock of the fetches, which orders it
//! with purges: a response that was requested before a purge is not stored after it.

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
    memory::Budget,
    purge::{Purge, has_tag},
    response::CachedResponse,
};

/// Maximum number of responses that are stored for one URL. A further one replaces the oldest.
const VARIANTS_MAX: usize = 32;
/// The share of a partition's memory, as a divisor, that is left for responses that are being received, and for evicted
/// ones that are still being sent. It is also the limit for one response.
const HEADROOM_DIVISOR: u64 = 8;
/// The memory for which a partition gets another shard, each with its own lock. One URL must fit into a shard.
const SHARD_BYTES: u64 = 64 << 20;
/// The response size that is assumed in order to size the history of evicted keys.
const TYPICAL_RESPONSE_BYTES: u64 = 8 << 10;
/// The share of the memory that is kept for responses that have been requested more than once. A scan evicts only the
/// rest.
const HOT_SHARE: f64 = 0.9;
/// An estimate of the memory that a URL takes besides its key and its responses.
const RESOURCE_OVERHEAD_BYTES: u64 = 256;

pub(super) type Key = Arc<[u8]>;
/// The requests to targets that are in progress, by the key of their URL.
pub(super) type Fetches = HashMap<Key, Vec<Registration>>;

pub(crate) struct Partition {
    resources: Cache<Key, Arc<Resource>, ByMemory, RandomState>,
    pub(super) budget: Arc<Budget>,
    fetches: Mutex<Fetches>,
}

/// What the cache knows about one URL.
#[derive(Clone, Default)]
pub(crate) struct Resource {
    /// The stored responses, oldest first.
    pub(super) variants: Vec<Arc<CachedResponse>>,
    /// Until when responses are expected to be uncacheable, for each kind of [`Credentials`]. Such requests do not wait
    /// for each other.
    pub(super) uncacheable_until: [u64; 3],
}

#[derive(Clone)]
struct ByMemory;

impl Weighter<Key, Arc<Resource>> for ByMemory {
    fn weight(&self, key: &Key, resource: &Arc<Resource>) -> u64 {
        RESOURCE_OVERHEAD_BYTES + key.len() as u64 + resource.memory()
    }
}

impl Resource {
    /// Returns the most recent stored response for a request, whether or not it is fresh.
    pub(crate) fn select(
        &self,
        selector: &[u8],
        request: &Head,
        credentials: Credentials,
    ) -> Option<&Arc<CachedResponse>> {
        self.variants.iter().rev().find(|response| response.is_for(selector, request, credentials))
    }

    /// Returns the most recent stored response with this selector, whatever the request headers that it varies by.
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
        self.variants.iter().map(|response| response.overhead() + response.length().unwrap_or(0)).sum()
    }
}

impl Partition {
    pub(super) fn new(capacity: u64) -> Partition {
        let count = |bytes_each: u64| usize::try_from(capacity / bytes_each).unwrap_or(usize::MAX).max(1);
        let options = OptionsBuilder::new()
            .shards(1 << count(SHARD_BYTES).ilog2())
            .estimated_items_capacity(count(TYPICAL_RESPONSE_BYTES))
            .weight_capacity(capacity.max(1))
            .hot_allocation(HOT_SHARE)
            .build()
            .expect("all required options are set");
        let resources =
            Cache::with_options(options, ByMemory, RandomState::new(), DefaultLifecycle::default());
        Partition { resources, budget: Arc::default(), fetches: Mutex::default() }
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

    /// The size of the largest body that the partition stores, in bytes.
    pub(super) fn body_bytes_max(&self) -> u64 {
        (self.budget.limit() / HEADROOM_DIVISOR).min(self.resources.shard_capacity() / 2)
    }

    /// Looks up a URL, which counts as a use of it.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Arc<Resource>> {
        self.resources.get(key)
    }

    pub(super) fn peek(&self, key: &[u8]) -> Option<Arc<Resource>> {
        self.resources.peek(key)
    }

    /// Removes all responses for a URL, including those that are being fetched (RFC 9111 §4.4).
    pub(crate) fn invalidate(&self, key: &[u8]) {
        let mut fetches = self.fetches();
        fetches.get_mut(key).into_iter().flatten().for_each(Registration::cancel);
        self.resources.remove(key);
    }

    pub(super) fn clear(&self) {
        self.fetches().values_mut().flatten().for_each(Registration::cancel);
        self.resources.clear();
    }

    pub(super) fn purge(&self, app: u64, purge: &Purge, now: u64) {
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

    /// Removes the responses that retired config generations have stored.
    pub(super) fn remove_retired(&self) {
        let is_retired = |response: &Arc<CachedResponse>| response.metadata.policy.strong_count() == 0;
        for (key, _) in self.resources.iter().filter(|(_, resource)| resource.variants.iter().any(is_retired))
        {
            self.update(&self.fetches(), &key, |resource| resource.variants.retain(|one| !is_retired(one)));
        }
    }

    /// Changes what is stored for a URL. The caller holds the lock of the fetches.
    pub(super) fn update(&self, _lock: &Fetches, key: &Key, change: impl FnOnce(&mut Resource)) {
        let mut resource = self.peek(key).map(Arc::unwrap_or_clone).unwrap_or_default();
        change(&mut resource);
        let bytes_max = self.resources.shard_capacity() / 4 * 3;
        while resource.variants.len() > VARIANTS_MAX || resource.memory() > bytes_max {
            resource.variants.remove(0);
        }
        if resource.variants.is_empty() && resource.uncacheable_until == [0; 3] {
            self.resources.remove(key);
        } else {
            self.resources.insert(Arc::clone(key), Arc::new(resource));
        }
    }

    pub(super) fn fetches(&self) -> MutexGuard<'_, Fetches> {
        self.fetches.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
