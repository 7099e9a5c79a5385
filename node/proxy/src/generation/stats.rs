//! Per-generation stats, which a rollout uses to compare two generations.
//!
//! These are separate from the metrics, which count per app regardless of the generation. Each worker has its own
//! single-writer counters, so counting is a load and a store. Nothing is buffered: a request is visible to readers as
//! soon as it has ended.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{cache::CacheResult, metrics::LATENCY_BUCKETS};

const BUCKETS: usize = LATENCY_BUCKETS.len() + 1;

/// Cumulative traffic counters of an app's config generation since it was loaded on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GenerationStats {
    /// Number of completed HTTP requests, plus TCP sessions that either connected to an upstream target or failed to
    /// find one.
    pub requests: u64,
    /// Number of requests with a 5xx response, from the target or from the proxy.
    pub errors: u64,
    /// Number of TCP sessions for which no upstream target could be reached.
    pub unreached: u64,
    /// Number of TCP sessions that the upstream target reset, plus truncated responses, for one config generation.
    /// Resets by a client are not counted, because the configuration does not cause them.
    pub resets: u64,
    /// Number of connections rejected before a request or session began: by the app's access lists or limits, for lack
    /// of a PROXY header, or because the client's first bytes were malformed.
    pub rejected: u64,
    /// Latency histogram of requests and sessions: one bucket for each of [`LATENCY_BUCKETS`], and a last one for
    /// everything slower. A request is timed from its head to the end of its response, a TCP session from accept until
    /// it is connected to its target.
    pub latency: [u64; BUCKETS],
    /// Number of requests that were looked up in the HTTP cache.
    pub cache_lookups: u64,
    /// Number of cache hits: requests that were served without their own request to an upstream target.
    pub cache_hits: u64,
}

/// The traffic statistics of one config generation, with one set of counters per worker.
#[derive(Debug)]
pub(crate) struct SharedStats {
    forwarded: Box<[Counters]>,
    /// The counters for the requests that were served from the HTTP cache; empty if the config generation does not use
    /// the cache.
    cached: Box<[Counters]>,
}

#[repr(align(128))]
#[derive(Debug, Default)]
struct Counters {
    requests: AtomicU64,
    errors: AtomicU64,
    no_target: AtomicU64,
    resets: AtomicU64,
    rejected: AtomicU64,
    cache_lookups: AtomicU64,
    latency: [AtomicU64; BUCKETS],
}

impl SharedStats {
    pub(crate) fn new(workers: usize, has_cache: bool) -> SharedStats {
        let counters = |count: usize| (0..count).map(|_| Counters::default()).collect();
        SharedStats { forwarded: counters(workers), cached: counters(if has_cache { workers } else { 0 }) }
    }

    pub(crate) fn sum(&self) -> GenerationStats {
        let cache_hits = self.cached.iter().map(|counters| counters.requests.load(Relaxed)).sum();
        GenerationStats { cache_hits, ..Self::sum_of(self.forwarded.iter().chain(&self.cached)) }
    }

    pub(crate) fn sum_forwarded(&self) -> GenerationStats {
        Self::sum_of(self.forwarded.iter())
    }

    fn sum_of<'a>(all: impl Iterator<Item = &'a Counters>) -> GenerationStats {
        let mut sum = GenerationStats::default();
        for counters in all {
            sum.cache_lookups += counters.cache_lookups.load(Relaxed);
            sum.requests += counters.requests.load(Relaxed);
            sum.errors += counters.errors.load(Relaxed);
            sum.unreached += counters.no_target.load(Relaxed);
            sum.resets += counters.resets.load(Relaxed);
            sum.rejected += counters.rejected.load(Relaxed);
            for (sum, bucket) in sum.latency.iter_mut().zip(&counters.latency) {
                *sum += bucket.load(Relaxed);
            }
        }
        sum
    }
}

/// One worker's traffic counters for a config generation; part of [`SharedStats`].
pub(crate) struct LocalStats {
    shared: Arc<SharedStats>,
    worker: usize,
}

impl LocalStats {
    pub(crate) fn new(shared: &Arc<SharedStats>, worker: usize) -> LocalStats {
        LocalStats { shared: Arc::clone(shared), worker }
    }

    pub(crate) fn record_request(&self, status: u16, elapsed: Duration, cache: Option<CacheResult>) {
        let cached = cache.filter(|result| result.is_hit()).and_then(|_| self.shared.cached.get(self.worker));
        let counters = cached.unwrap_or_else(|| self.counters());
        if cache.is_some_and(|result| result != CacheResult::Bypass) {
            increment(&counters.cache_lookups);
        }
        if status >= 500 {
            increment(&counters.errors);
        }
        counters.record_latency(elapsed);
    }

    /// Counts a TCP session. `elapsed` is the time until it was connected to its target.
    pub(crate) fn record_session(&self, elapsed: Duration) {
        self.counters().record_latency(elapsed);
    }

    pub(crate) fn record_no_target(&self) {
        increment(&self.counters().requests);
        increment(&self.counters().no_target);
    }

    pub(crate) fn record_reset(&self) {
        increment(&self.counters().resets);
    }

    pub(crate) fn record_rejected(&self) {
        increment(&self.counters().rejected);
    }

    fn counters(&self) -> &Counters {
        &self.shared.forwarded[self.worker]
    }
}

impl Counters {
    fn record_latency(&self, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        increment(&self.requests);
        increment(&self.latency[LATENCY_BUCKETS.partition_point(|bound| *bound < seconds)]);
    }
}

/// Increments a counter without an atomic addition, which is safe because this worker is its only writer.
fn increment(counter: &AtomicU64) {
    counter.store(counter.load(Relaxed).wrapping_add(1), Relaxed);
}
