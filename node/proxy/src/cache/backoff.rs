//! The backoff between failed background refreshes of one stored response. Pure; times are in milliseconds.
//!
//! Each config generation has its own, because generations can share a response: the failures of a canary must neither
//! delay the refreshes of the stable generation nor count against it.

/// The delay after the first failure. Each further one doubles it, up to `DELAY_MAX`.
const DELAY_MIN: u64 = 1_000;
const DELAY_MAX: u64 = 10_000;
/// Two generations serve during a rollout. A third replaces the one whose last failure is the oldest.
const GENERATIONS_MAX: usize = 2;

#[derive(Default)]
pub(crate) struct Backoff(Vec<Failure>);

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
        self.0.retain(|failure| failure.generation != generation);
        self.0.insert(0, Failure { generation, status, at: now, delay });
        self.0.truncate(GENERATIONS_MAX);
    }

    pub(crate) fn allows_refresh(&self, generation: u64, now: u64) -> bool {
        self.last(generation).is_none_or(|last| now >= last.at + last.delay)
    }

    /// Whether the stale response is served in place of a server error. That takes a second failure, or a single one
    /// for a popular URL would count often enough to fail a rollout.
    pub(crate) fn hides_failure(&self, generation: u64) -> bool {
        self.last(generation).is_some_and(|last| last.status >= 500 && last.delay > DELAY_MIN)
    }

    fn last(&self, generation: u64) -> Option<&Failure> {
        self.0.iter().find(|failure| failure.generation == generation)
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
            assert!(backoff.allows_refresh(3, now) && !backoff.hides_failure(3));
            now += delay;
            assert!(!backoff.allows_refresh(1, now - 1) && backoff.allows_refresh(1, now), "{delay}");
            assert_eq!(backoff.hides_failure(1), hides_failure, "{delay}");
        }
    }
}
