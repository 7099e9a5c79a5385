//! Counters of the successful and failed requests to one upstream endpoint, for outlier detection and the circuit
//! breaker.
//!
//! Each worker thread writes to its own counters, and to a shared count of consecutive failures. The pool's background
//! task sums the counters, and decides whether to eject the endpoint or open its circuit. The load balancer reads this
//! state only while a circuit is half-open.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_net::metrics::Outcome;
use flotilla_rules::model::PoolSettings;
use tokio::{sync::Notify, time::Instant};

/// How long after its last failed request an upstream endpoint still counts as failing. The state expires because an
/// endpoint that gets no more requests cannot show that it has recovered.
const FAILURE_VALIDITY: Duration = Duration::from_secs(30);

/// Counts of successful and failed requests to one upstream endpoint. They exist only if the pool uses outlier
/// detection or a circuit breaker.
#[derive(Debug)]
pub(crate) struct EndpointStats {
    /// Number of consecutive failures at which the pool's background task is woken to eject the endpoint; 0 = off.
    failures_max: u32,
    consecutive_failures: AtomicU32,
    created_at: Instant,
    /// When a request to the endpoint last failed, in seconds since these counters were created.
    last_failure_seconds: AtomicU64,
    /// Request and error counts of the endpoint, one entry per worker; empty without a circuit breaker.
    counts: Box<[WorkerCounts]>,
    /// Number of trial requests that the endpoint's half-open circuit breaker still allows.
    trial_permits: AtomicU32,
    /// Wakes the pool's background task, which runs outlier detection and updates the circuit breakers.
    notify: Arc<Notify>,
}

/// The request and error counts of one worker, aligned to a cache line to avoid false sharing.
#[repr(align(128))]
#[derive(Debug, Default)]
struct WorkerCounts {
    total: AtomicU64,
    errors: AtomicU64,
}

impl EndpointStats {
    /// Creates an endpoint's request outcome counters; `None` if the pool uses neither outlier detection nor a circuit
    /// breaker.
    pub(super) fn for_pool(
        pool: &PoolSettings,
        workers: usize,
        notify: &Arc<Notify>,
    ) -> Option<Arc<EndpointStats>> {
        let failures_max = pool.outlier.consecutive_failures;
        let counts = if pool.breaker.is_some() { workers } else { 0 };
        (failures_max > 0 || counts > 0).then(|| {
            Arc::new(EndpointStats {
                failures_max,
                consecutive_failures: AtomicU32::new(0),
                created_at: Instant::now(),
                last_failure_seconds: AtomicU64::new(0),
                counts: (0..counts).map(|_| WorkerCounts::default()).collect(),
                trial_permits: AtomicU32::new(0),
                notify: Arc::clone(notify),
            })
        })
    }

    /// Records the success or failure of a request. `is_trial` means that the circuit breaker was half-open, so the
    /// pool's background task is waiting for this result. Returns the number of consecutive failures that it has ended.
    pub(crate) fn report(&self, worker: usize, outcome: Outcome, is_trial: bool) -> u32 {
        if let Some(counts) = self.counts.get(worker) {
            increment(&counts.total);
        }
        self.record(worker, outcome, 1, is_trial)
    }

    /// Turns a reported success into a failure, and restores the consecutive failures that it had ended.
    pub(super) fn retract(&self, worker: usize, ended: u32, is_trial: bool) {
        self.record(worker, Outcome::Failed, ended.saturating_add(1), is_trial);
    }

    fn record(&self, worker: usize, outcome: Outcome, failures: u32, is_trial: bool) -> u32 {
        if let Some(counts) = self.counts.get(worker).filter(|_| outcome != Outcome::Success) {
            increment(&counts.errors);
        }
        if is_trial {
            self.notify.notify_one();
        }
        match outcome {
            Outcome::Success | Outcome::Error if self.consecutive_failures.load(Relaxed) != 0 => {
                return self.consecutive_failures.swap(0, Relaxed);
            }
            Outcome::Failed if self.failures_max > 0 => {
                self.last_failure_seconds.store(self.created_at.elapsed().as_secs(), Relaxed);
                // The pool task is notified again after the same number of further failures, in case the endpoint could
                // not be ejected the first time.
                let before = self.consecutive_failures.fetch_add(failures, Relaxed);
                if failures >= self.failures_max - before % self.failures_max {
                    self.notify.notify_one();
                }
            }
            Outcome::Success | Outcome::Error | Outcome::Failed => {}
        }
        0
    }

    pub(super) fn has_reached_failure_limit(&self) -> bool {
        self.failures_max > 0 && self.consecutive_failures.load(Relaxed) >= self.failures_max
    }

    /// Whether the endpoint has recently failed enough requests in a row to be ejected.
    pub(super) fn is_failing(&self) -> bool {
        let last_failure = Duration::from_secs(self.last_failure_seconds.load(Relaxed));
        self.has_reached_failure_limit() && self.created_at.elapsed() < last_failure + FAILURE_VALIDITY
    }

    pub(crate) fn eject_at_next_failure(&self) {
        self.consecutive_failures.store(self.failures_max.saturating_sub(1), Relaxed);
    }

    pub(super) fn reset_failures(&self) {
        self.consecutive_failures.store(0, Relaxed);
    }

    /// Returns the total number of sessions and requests recorded for the endpoint, and how many of them failed.
    pub(super) fn totals(&self) -> (u64, u64) {
        let sum = |counter: fn(&WorkerCounts) -> &AtomicU64| {
            self.counts.iter().fold(0_u64, |sum, counts| sum.wrapping_add(counter(counts).load(Relaxed)))
        };
        (sum(|counts| &counts.total), sum(|counts| &counts.errors))
    }

    /// Sets how many trial requests the endpoint's half-open circuit breaker allows.
    pub(super) fn allow_trials(&self, trials: u32) {
        self.trial_permits.store(trials, Relaxed);
    }

    /// Takes a permit for a trial request through the endpoint's half-open circuit breaker. Returns false if none is
    /// left.
    pub(crate) fn try_acquire_trial(&self) -> bool {
        self.trial_permits.try_update(Relaxed, Relaxed, |trials| trials.checked_sub(1)).is_ok()
    }
}

/// Adds one by a load and a store, not by an atomic addition: the calling worker is the only writer.
fn increment(count: &AtomicU64) {
    count.store(count.load(Relaxed).wrapping_add(1), Relaxed);
}

#[cfg(test)]
mod tests {
    use flotilla_spec::Breaker;

    use super::*;

    fn stats(change: impl FnOnce(&mut PoolSettings)) -> (Arc<EndpointStats>, Arc<Notify>) {
        let mut pool = PoolSettings::default();
        change(&mut pool);
        let notify = Arc::default();
        (EndpointStats::for_pool(&pool, 2, &notify).unwrap(), notify)
    }

    fn is_notified(notify: &Notify) -> bool {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        std::pin::pin!(notify.notified()).poll(&mut context).is_ready()
    }

    #[test]
    fn consecutive_failures_across_workers_notify_the_pool_task() {
        let (record, notify) = stats(|pool| pool.outlier.consecutive_failures = 3);
        for (worker, outcome, expect_notified) in [
            (0, Outcome::Failed, false),
            (1, Outcome::Failed, false),
            (0, Outcome::Success, false),
            (0, Outcome::Failed, false),
            (1, Outcome::Failed, false),
            // An endpoint that responds with an error is alive, and not an outlier.
            (1, Outcome::Error, false),
            (0, Outcome::Failed, false),
            (1, Outcome::Failed, false),
            (0, Outcome::Failed, true),
            (0, Outcome::Failed, false),
            (0, Outcome::Failed, false),
            (0, Outcome::Failed, true),
        ] {
            record.report(worker, outcome, false);
            assert_eq!(is_notified(&notify), expect_notified, "{outcome:?}");
        }
        assert!(record.has_reached_failure_limit());
        record.reset_failures();
        assert!(!record.has_reached_failure_limit());
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_is_failing_until_a_request_succeeds_or_the_failures_are_old() {
        let (record, _notify) = stats(|pool| pool.outlier.consecutive_failures = 2);
        for (outcome, wait, is_failing) in [
            (Outcome::Failed, 0, false),
            (Outcome::Failed, 29, true),
            (Outcome::Failed, 30, false),
            (Outcome::Failed, 0, true),
            (Outcome::Success, 0, false),
        ] {
            record.report(0, outcome, false);
            tokio::time::advance(Duration::from_secs(wait)).await;
            assert_eq!(record.is_failing(), is_failing, "{outcome:?}, {wait} s ago");
        }
    }

    #[test]
    fn a_breaker_counts_over_all_workers() {
        let (record, notify) = stats(|pool| pool.breaker = Some(Breaker::default()));
        for (worker, outcome) in [(0, Outcome::Success), (1, Outcome::Error), (1, Outcome::Failed)] {
            record.report(worker, outcome, false);
        }
        assert_eq!(record.totals(), (3, 2));
        assert!(!is_notified(&notify));
        record.report(0, Outcome::Success, true);
        assert!(is_notified(&notify), "a trial request notifies the pool task");
        record.allow_trials(2);
        assert_eq!([0; 3].map(|_| record.try_acquire_trial()), [true, true, false]);
    }

    #[test]
    fn a_pool_without_outlier_detection_or_breaker_has_no_stats() {
        let mut pool = PoolSettings::default();
        assert!(
            EndpointStats::for_pool(&pool, 2, &Arc::default()).is_some(),
            "outlier detection is on by default"
        );
        pool.outlier.consecutive_failures = 0;
        assert!(EndpointStats::for_pool(&pool, 2, &Arc::default()).is_none());
    }
}
