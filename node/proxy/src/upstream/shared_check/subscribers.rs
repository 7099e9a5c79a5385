//! Tracks which pools follow the schedule of a shared health check, and which have suspended their own checks.
//!
//! Another pass changes nothing for a pool whose endpoint is already up. All such pools but one therefore suspend their
//! checks, so that a thousand apps with the same target do not wake a thousand tasks per interval.

use metrics::Counter;
use slab::Slab;
use tokio::{sync::oneshot, time::Instant};

use crate::upstream::health::CheckResult;

/// The pools that use one shared health check. At least one of them is always active, that is, not suspended.
#[derive(Default)]
pub(super) struct Subscribers {
    /// One slot per pool that uses the health check; `None` while the pool is active.
    pools: Slab<Option<Suspension>>,
    active: usize,
    /// When the next scheduled health check is due; `None` before the first one has finished.
    due_at: Option<Instant>,
}

struct Suspension {
    /// The metric of passed health checks of the pool's app, which keeps counting while the pool is suspended.
    passes: Counter,
    resume: oneshot::Sender<Instant>,
}

impl Subscribers {
    /// Adds a pool that runs the health check on schedule, and returns its key.
    pub(super) fn add(&mut self) -> usize {
        self.active += 1;
        self.pools.insert(None)
    }

    /// Removes a pool. If it was the last one that ran the health check, a suspended pool takes over.
    pub(super) fn remove(&mut self, key: usize) {
        self.active -= usize::from(self.pools.remove(key).is_none());
        if self.active == 0 {
            self.resume(1);
        }
    }

    /// Suspends the health checks of a pool whose next one is due at `due_at`. The returned channel yields the due time
    /// of the check with which the pool must resume. Returns `None` if no other pool would run the checks, or if this
    /// pool has not processed the latest result.
    pub(super) fn suspend(
        &mut self,
        key: usize,
        due_at: Instant,
        passes: Counter,
    ) -> Option<oneshot::Receiver<Instant>> {
        if self.active == 1 || self.due_at != Some(due_at) || self.pools[key].is_some() {
            return None;
        }
        let (resume, resumed) = oneshot::channel();
        self.pools[key] = Some(Suspension { passes, resume });
        self.active -= 1;
        Some(resumed)
    }

    /// Records the result of a scheduled health check. A failure resumes all suspended pools.
    pub(super) fn record(&mut self, result: &CheckResult, next_at: Instant) {
        match result {
            Ok(_) => self.pools.iter().flat_map(|(_, pool)| pool).for_each(|pool| pool.passes.increment(1)),
            Err(_) => self.resume(usize::MAX),
        }
        self.due_at = Some(next_at);
    }

    fn resume(&mut self, count: usize) {
        let Some(due_at) = self.due_at else { return };
        for suspension in self.pools.iter_mut().filter_map(|(_, pool)| pool.take()).take(count) {
            // A pool that has stopped is about to be removed, which resumes the next one.
            let _stopped = suspension.resume.send(due_at);
            self.active += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicU64, Ordering::Relaxed},
        },
        time::Duration,
    };

    use super::*;

    fn three_pools() -> (Subscribers, [usize; 3], [Instant; 3]) {
        let mut subscribers = Subscribers::default();
        let keys = [(); 3].map(|()| subscribers.add());
        let times = [1, 2, 3].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        subscribers.record(&Ok(None), times[0]);
        (subscribers, keys, times)
    }

    #[test]
    fn a_suspended_pool_counts_passes_and_resumes_with_the_first_failed_check() {
        let ((mut subscribers, [a, b, _], times), passes) = (three_pools(), Arc::<AtomicU64>::default());
        let mut resumed = subscribers.suspend(a, times[0], Counter::from_arc(passes.clone())).unwrap();
        subscribers.record(&Ok(None), times[1]);
        assert!(resumed.try_recv().is_err());
        subscribers.record(&Err("refused".to_owned().into()), times[2]);
        assert_eq!((resumed.try_recv(), passes.load(Relaxed)), (Ok(times[1]), 1));
        assert!(subscribers.suspend(b, times[1], Counter::noop()).is_none(), "it would miss the failure");
    }

    #[test]
    fn one_pool_stays_active_when_several_stop_at_once() {
        let (mut subscribers, keys, [due_at, ..]) = three_pools();
        let [stopped, resumed, last] = keys.map(|key| subscribers.suspend(key, due_at, Counter::noop()));
        assert!(stopped.is_some() && last.is_none());
        drop(stopped);
        subscribers.remove(keys[2]);
        subscribers.remove(keys[0]);
        assert_eq!(resumed.unwrap().try_recv(), Ok(due_at));
    }
}
