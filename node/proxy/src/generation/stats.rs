//! Totals of one generation, by which a rollout compares it with another one.
//!
//! These are separate from the metrics, which count per app whichever generation serves. Each worker has its own cells
//! with a single writer, so counting is a load and a store. Nothing is buffered: a reader sees every request as soon as
//! it has ended.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::metrics::LATENCY_BUCKETS;

const BUCKETS: usize = LATENCY_BUCKETS.len() + 1;

/// Totals of a generation since it was prepared on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GenerationStats {
    /// Number of HTTP requests that ended, and of TCP sessions that reached a target or found none.
    pub requests: u64,
    /// Number of requests answered with 5xx, by the target or by the proxy.
    pub errors: u64,
    /// Number of TCP sessions that found no target.
    pub unreached: u64,
    /// Number of TCP sessions that the target reset, and of responses that broke off. Resets by a client are not
    /// counted, because the generation does not cause them.
    pub resets: u64,
    /// Number of connections refused before a request or session began: by the app's access lists or limits, for lack
    /// of a PROXY header, or because the first bytes of the client made no sense.
    pub rejected: u64,
    /// Number of requests and sessions by duration: one bucket for each of [`LATENCY_BUCKETS`], and a last one for
    /// everything slower. A request counts from its head to the end of its response, a TCP session from accept until it
    /// reaches its target.
    pub latency: [u64; BUCKETS],
}

/// The totals of one generation, in cells for each worker.
#[derive(Debug)]
pub(crate) struct SharedStats(Box<[Counters]>);

#[repr(align(128))]
#[derive(Debug, Default)]
struct Counters {
    requests: AtomicU64,
    errors: AtomicU64,
    no_target: AtomicU64,
    resets: AtomicU64,
    rejected: AtomicU64,
    latency: [AtomicU64; BUCKETS],
}

impl SharedStats {
    pub(crate) fn new(workers: usize) -> SharedStats {
        SharedStats((0..workers).map(|_| Counters::default()).collect())
    }

    pub(crate) fn sum(&self) -> GenerationStats {
        let mut sum = GenerationStats::default();
        for counters in &self.0 {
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

/// One worker's cells of [`SharedStats`].
pub(crate) struct LocalStats {
    shared: Arc<SharedStats>,
    worker: usize,
}

impl LocalStats {
    pub(crate) fn new(shared: &Arc<SharedStats>, worker: usize) -> LocalStats {
        LocalStats { shared: Arc::clone(shared), worker }
    }

    pub(crate) fn record_request(&self, status: u16, elapsed: Duration) {
        if status >= 500 {
            increment(&self.counters().errors);
        }
        self.record_latency(elapsed);
    }

    /// Counts a TCP session. `took` is the time until it reached its target.
    pub(crate) fn record_session(&self, elapsed: Duration) {
        self.record_latency(elapsed);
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

    fn record_latency(&self, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        increment(&self.counters().requests);
        increment(&self.counters().latency[LATENCY_BUCKETS.partition_point(|bound| *bound < seconds)]);
    }

    fn counters(&self) -> &Counters {
        &self.shared.0[self.worker]
    }
}

/// Adds one without an atomic addition: this worker is the only writer.
fn increment(counter: &AtomicU64) {
    counter.store(counter.load(Relaxed).wrapping_add(1), Relaxed);
}
