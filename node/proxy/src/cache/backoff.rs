//! When one stored response may be refreshed in the background, and for how long. Pure; times are in milliseconds.
//!
//! Each config generation has its own backoff, because generations can share a response: the failures of a canary must neither
//! delay the refreshes of the stable generation nor count against it.

use std::sync::Weak;

use crate::limit::semaphore::Permit;

/// The time after which a refresh is given up. It grows with the delay, so that a slower response still arrives.
const TIMEOUT_MIN: u64 = 60_000;
/// The delay after the first failure. Each further one doubles it, up to `DELAY_MAX`.
const DELAY_MIN: u64 = 1_000;
const DELAY_MAX: u64 = 10_000;
/// Two generations serve during a rollout. A third replaces the one whose last failure is the oldest.
const GENERATIONS_MAX: usize = 2;

#[derive(Default)]
pub(crate) struct Backoff {
    failures: Vec<Failure>,
    /// The slot of the refresh in progress.
    pub(crate) running: Weak<Permit>,
}

#[derive(Clone, Copy)]
struct Failure {
    generation: u64,
    status: u16,
    at: u64,
    delay: u64,
}

impl Backoff {
    pub(crate) fn record_failure(&mut self, generation: u64, status: u16, now: u64) {
        let delay = self.last(generation).map_or(DELAY_MIN, |last| DELAY_MAX.min(last.delay * 2));
        self.failures.retain(|failure| failure.generation != generation);
        self.failures.insert(0, Failure { generation, status, at: now, delay });
        self.failures.truncate(GENERATIONS_MAX);
    }

    /// Returns the timeout of a refresh that starts now; `None` while another runs, or too soon after a failure.
    pub(crate) fn next_timeout(&self, generation: u64, now: u64) -> Option<u64> {
        let (at, delay) = self.last(generation).map_or((0, 0), |last| (last.at, last.delay));
        (self.running.strong_count() == 0 && now >= at + delay)
            .then_some(TIMEOUT_MIN * (1 + delay / DELAY_MIN))
    }

    /// Whether the stale response is served in place of a server error. That takes a second failure, or a single one
    /// for a popular URL would count often enough to fail a rollout.
    pub(crate) fn hides_failure(&self, generation: u64) -> bool {
        self.last(generation).is_some_and(|last| last.status >= 500 && last.delay > DELAY_MIN)
    }

    fn last(&self, generation: u64) -> Option<&Failure> {
        self.failures.iter().find(|failure| failure.generation == generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit_for_the_generation_that_fails() {
        let (mut backoff, mut now) = (Backoff::default(), 0);
        for (status, delay, hides_failure) in [
            (503, 1_000, false),
            (503, 2_000, true),
            (429, 4_000, false),
            (504, 8_000, true),
            (504, 10_000, true),
        ] {
            backoff.record_failure(1, status, now);
            backoff.record_failure(2, status, now);
            assert!(backoff.next_timeout(3, now) == Some(60_000) && !backoff.hides_failure(3));
            now += delay;
            assert_eq!(
                [now - 1, now].map(|at| backoff.next_timeout(1, at)),
                [None, Some(60_000 + 60 * delay)]
            );
            assert_eq!(backoff.hides_failure(1), hides_failure, "{delay}");
        }
    }
}
