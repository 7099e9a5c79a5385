//! Per-generation stats, which a rollout uses to compare two generations.
//!
//! These are separate from the metrics, which count per app regardless of the generation. Each worker has its own
//! single-writer counters, so counting is a load and a store. Nothing is buffered: a request is visible to readers as
//! soon as it has ended.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_net::metrics::LATENCY_BUCKETS;
use tokio::time::Instant;

use super::outcome::{Refusal, RequestOutcome};
use crate::cache::CacheResult;

const BUCKETS: usize = LATENCY_BUCKETS.len() + 1;
/// A client that disconnects after waiting this long for a response head is assumed to have timed out.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// For how many seconds waiting requests are counted by their start; more than `UNANSWERED_AFTER`.
const RECENT_SECONDS: usize = 8;

/// Cumulative traffic counters of an app's config generation since it was loaded on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GenerationStats {
    /// Number of completed HTTP requests, TCP sessions that have connected to a target or found none, and connections
    /// that the spec or an operator has refused.
    pub requests: u64,
    /// Number of requests that a target, an auth service, a file or a filter has failed. A 5xx response that the spec
    /// orders is not among them.
    pub errors: u64,
    /// Number of TCP sessions for which no upstream target could be reached.
    pub unreached: u64,
    /// Number of TCP sessions that the upstream target reset, plus truncated responses, for one config generation.
    pub resets: u64,
    /// Number of requests whose client left after a second or more without a response head.
    pub abandoned: u64,
    /// Number of open requests that have had no response head for [`Self::UNANSWERED_AFTER`]. Unlike the others, it also
    /// decreases.
    pub unanswered: u64,
    /// Number of connections that have begun their first request or their session.
    pub accepted: u64,
    /// Number of connections whose first bytes were not the listener's protocol, or for which it had no acceptable
    /// certificate.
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

impl GenerationStats {
    /// How long a request waits for a response head before it counts as unanswered.
    pub const UNANSWERED_AFTER: Duration = Duration::from_secs(5);

    /// Returns the index of the first latency bucket that begins at or above `limit`, or else of the last one.
    pub fn first_bucket_above(limit: Duration) -> usize {
        (bucket_of(limit) + 1).min(BUCKETS - 1)
    }
}

/// The traffic statistics of one config generation, with one set of counters per worker.
#[derive(Debug)]
pub(crate) struct SharedStats {
    forwarded: Box<[Counters]>,
    /// The counters for the requests that were served from the HTTP cache; empty if the config generation does not use
    /// the cache.
    cached: Box<[Counters]>,
    created: Instant,
    /// The latency limit of the app's rollouts; 0 if there is none.
    limit_micros: AtomicU64,
    /// For each latency bucket, the requests that belong in its neighbour when the bound between them is the limit.
    across_limit: [AtomicU64; BUCKETS],
}

#[repr(align(128))]
#[derive(Debug, Default)]
struct Counters {
    requests: AtomicU64,
    errors: AtomicU64,
    no_target: AtomicU64,
    resets: AtomicU64,
    abandoned: AtomicU64,
    rejected: AtomicU64,
    /// Connections that have begun their first request or their session.
    accepted: AtomicU64,
    cache_lookups: AtomicU64,
    latency: [AtomicU64; BUCKETS],
    /// Number of requests without a response head so far.
    waiting: AtomicU32,
    /// A ring of recent seconds, each with the number of waiting requests that began in it.
    waiting_since: [(AtomicU32, AtomicU32); RECENT_SECONDS],
}

impl SharedStats {
    pub(crate) fn new(workers: usize, has_cache: bool) -> SharedStats {
        let counters = |count: usize| (0..count).map(|_| Counters::default()).collect();
        SharedStats {
            forwarded: counters(workers),
            cached: counters(if has_cache { workers } else { 0 }),
            created: Instant::now(),
            limit_micros: AtomicU64::new(0),
            across_limit: Default::default(),
        }
    }

    /// Sets the latency limit for later requests.
    pub(crate) fn set_limit(&self, limit: Duration) {
        self.limit_micros.store(u64::try_from(limit.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the stats with one bucket bound moved to the latency limit.
    pub(crate) fn sum_with_limit(&self) -> GenerationStats {
        let mut sum = GenerationStats { unanswered: self.unanswered(Instant::now()), ..self.sum() };
        for (bucket, count) in self.across_limit.iter().enumerate() {
            let count = count.load(Relaxed).min(sum.latency[bucket]);
            sum.latency[bucket] -= count;
            sum.latency[if bucket + 1 < BUCKETS { bucket + 1 } else { bucket - 1 }] += count;
        }
        sum
    }

    pub(crate) fn unanswered(&self, now: Instant) -> u64 {
        let oldest = u64::from(self.second(now)).saturating_sub(GenerationStats::UNANSWERED_AFTER.as_secs());
        let of_worker = |counters: &Counters| {
            let before = counters.waiting.load(Relaxed);
            let recent =
                counters.waiting_since.iter().filter(|(second, _)| u64::from(second.load(Relaxed)) >= oldest);
            let recent: u32 = recent.map(|(_, count)| count.load(Relaxed)).sum();
            // Requests begin and end while the ring is read.
            u64::from(before.min(counters.waiting.load(Relaxed)).saturating_sub(recent))
        };
        self.forwarded.iter().map(of_worker).sum()
    }

    fn second(&self, at: Instant) -> u32 {
        u32::try_from(at.duration_since(self.created).as_secs()).unwrap_or(u32::MAX)
    }

    pub(crate) fn sum(&self) -> GenerationStats {
        let cache_hits = self.cached.iter().map(|counters| counters.requests.load(Relaxed)).sum();
        GenerationStats { cache_hits, ..Self::sum_of(self.forwarded.iter().chain(&self.cached)) }
    }

    fn sum_of<'a>(all: impl Iterator<Item = &'a Counters>) -> GenerationStats {
        let mut sum = GenerationStats::default();
        for counters in all {
            sum.cache_lookups += counters.cache_lookups.load(Relaxed);
            sum.requests += counters.requests.load(Relaxed);
            sum.errors += counters.errors.load(Relaxed);
            sum.unreached += counters.no_target.load(Relaxed);
            sum.resets += counters.resets.load(Relaxed);
            sum.abandoned += counters.abandoned.load(Relaxed);
            sum.accepted += counters.accepted.load(Relaxed);
            sum.rejected += counters.rejected.load(Relaxed);
            for (sum, bucket) in sum.latency.iter_mut().zip(&counters.latency) {
                *sum += bucket.load(Relaxed);
            }
        }
        sum
    }
}

/// The second in which a request began to wait for its response head.
#[derive(Clone, Copy)]
pub(crate) struct Waiting(u32);

/// One worker's traffic counters for a config generation; part of [`SharedStats`].
pub(crate) struct LocalStats {
    shared: Arc<SharedStats>,
    worker: usize,
}

impl LocalStats {
    pub(crate) fn new(shared: &Arc<SharedStats>, worker: usize) -> LocalStats {
        LocalStats { shared: Arc::clone(shared), worker }
    }

    pub(crate) fn record_request(
        &self,
        outcome: RequestOutcome,
        elapsed: Duration,
        cache: Option<CacheResult>,
    ) {
        let cached = cache.filter(|result| result.is_hit()).and_then(|_| self.shared.cached.get(self.worker));
        let counters = cached.unwrap_or_else(|| self.counters());
        if cache.is_some_and(|result| result != CacheResult::Bypass) {
            increment(&counters.cache_lookups);
        }
        match outcome {
            RequestOutcome::Failed => increment(&counters.errors),
            RequestOutcome::Abandoned if elapsed >= CLIENT_TIMEOUT_MIN => increment(&counters.abandoned),
            RequestOutcome::Abandoned | RequestOutcome::Handled => {}
        }
        self.record_latency(counters, elapsed);
    }

    /// Counts a request that began at `start` as waiting for its response head.
    pub(crate) fn start_waiting(&self, start: Instant) -> Waiting {
        let waiting = Waiting(self.shared.second(start));
        self.add_waiting(waiting, 1);
        waiting
    }

    pub(crate) fn end_waiting(&self, waiting: Waiting) {
        self.add_waiting(waiting, -1);
    }

    #[inline]
    fn add_waiting(&self, Waiting(since): Waiting, change: i32) {
        let add = |count: &AtomicU32| count.store(count.load(Relaxed).wrapping_add_signed(change), Relaxed);
        let (second, count) = &self.counters().waiting_since[since as usize % RECENT_SECONDS];
        if second.load(Relaxed) < since {
            count.store(0, Relaxed);
            second.store(since, Relaxed);
        }
        if second.load(Relaxed) == since {
            add(count);
        }
        add(&self.counters().waiting);
    }

    /// Counts a TCP session. `elapsed` is the time until it was connected to its target.
    pub(crate) fn record_session(&self, elapsed: Duration) {
        self.record_accepted();
        self.record_latency(self.counters(), elapsed);
    }

    pub(crate) fn record_accepted(&self) {
        increment(&self.counters().accepted);
    }

    pub(crate) fn record_no_target(&self) {
        increment(&self.counters().requests);
        increment(&self.counters().no_target);
    }

    pub(crate) fn record_reset(&self) {
        increment(&self.counters().resets);
    }

    /// An ordered refusal counts as a success, so that both versions of a rollout count the same clients.
    pub(crate) fn record_refusal(&self, refusal: Refusal) {
        match refusal {
            Refusal::Ordered => self.record_session(Duration::ZERO),
            Refusal::Mismatch => increment(&self.counters().rejected),
            Refusal::Unrelated => {}
        }
    }

    fn record_latency(&self, counters: &Counters, elapsed: Duration) {
        let bucket = bucket_of(elapsed);
        increment(&counters.requests);
        increment(&counters.latency[bucket]);
        let limit = Duration::from_micros(self.shared.limit_micros.load(Relaxed));
        if !limit.is_zero() && (elapsed > limit) != (bucket >= GenerationStats::first_bucket_above(limit)) {
            self.shared.across_limit[bucket].fetch_add(1, Relaxed);
        }
    }

    fn counters(&self) -> &Counters {
        &self.shared.forwarded[self.worker]
    }
}

fn bucket_of(elapsed: Duration) -> usize {
    let seconds = elapsed.as_secs_f64();
    LATENCY_BUCKETS.partition_point(|bound| *bound < seconds)
}

/// Increments a counter without an atomic addition, which is safe because this worker is its only writer.
fn increment(counter: &AtomicU64) {
    counter.store(counter.load(Relaxed).wrapping_add(1), Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats() -> LocalStats {
        LocalStats::new(&Arc::new(SharedStats::new(1, false)), 0)
    }

    #[test]
    fn any_latency_limit_is_exact() {
        let times = [1, 2, 250, 299, 300, 301, 500, 1_200, 7_000, 10_000, 10_001, 60_000, 60_001]
            .map(Duration::from_millis);
        for (index, limit) in times.into_iter().enumerate() {
            let stats = stats();
            stats.shared.set_limit(limit);
            times.iter().for_each(|time| stats.record_request(RequestOutcome::Handled, *time, None));
            let latency = stats.shared.sum_with_limit().latency;
            let fast: u64 = latency[..GenerationStats::first_bucket_above(limit)].iter().sum();
            assert_eq!((fast, latency.iter().sum::<u64>()), (index as u64 + 1, 13), "{limit:?}");
        }
    }

    #[test]
    fn a_request_is_unanswered_from_five_seconds_until_it_ends() {
        let stats = stats();
        let at = |second| stats.shared.created + Duration::from_secs(second);
        let mut waiting = Vec::new();
        for second in 0..30 {
            waiting.push(stats.start_waiting(at(second)));
            stats.end_waiting(stats.start_waiting(at(second)));
            assert_eq!(stats.shared.unanswered(at(second)), second.saturating_sub(5));
        }
        waiting.drain(..20).for_each(|waiting| stats.end_waiting(waiting));
        assert_eq!([29, 99].map(|second| stats.shared.unanswered(at(second))), [4, 10]);
    }

    #[test]
    fn a_client_that_disconnects_counts_only_after_a_wait() {
        let stats = stats();
        for (millis, abandoned) in [(999, 0), (1_000, 1)] {
            stats.record_request(RequestOutcome::Abandoned, Duration::from_millis(millis), None);
            assert_eq!(stats.shared.sum().abandoned, abandoned);
        }
    }
}
