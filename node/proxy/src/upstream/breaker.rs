//! A circuit breaker: closed while an endpoint's error rate is low, open after it exceeds the threshold, and half-open
//! to test for recovery. Performs no I/O.
//!
//! Errors are counted in a sliding window of ten buckets, which advances one bucket at a time.

use std::time::Duration;

use flotilla_spec::Breaker;
use tokio::time::Instant;

const BUCKETS: u32 = 10;
/// Number of trial requests that a half-open circuit breaker lets through. All of them must succeed for the circuit to
/// close.
pub(super) const TRIAL_REQUESTS: u32 = 3;

/// The state of an endpoint's circuit breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum CircuitState {
    #[default]
    Closed,
    Open {
        until: Instant,
    },
    /// The circuit breaker has been half-open since `since`: a few trial requests may be sent to the endpoint. In case
    /// their outcome is never reported, new trial requests are allowed after the breaker's configured `open_for`
    /// duration.
    HalfOpen {
        since: Instant,
    },
}

impl CircuitState {
    pub(super) fn is_open(self) -> bool {
        matches!(self, CircuitState::Open { .. })
    }

    pub(super) fn is_half_open(self) -> bool {
        matches!(self, CircuitState::HalfOpen { .. })
    }

    /// Returns the value of the circuit state metric: 0 = closed, 1 = half-open, 2 = open.
    pub(super) fn metric_value(self) -> u8 {
        match self {
            CircuitState::Closed => 0,
            CircuitState::HalfOpen { .. } => 1,
            CircuitState::Open { .. } => 2,
        }
    }
}

/// The circuit breaker of one endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Circuit {
    pub(super) state: CircuitState,
    /// Cumulative (requests, errors) at the start of each bucket of the circuit breaker's sliding window, oldest first.
    /// The totals only increase.
    bucket_totals: Vec<(u64, u64)>,
    /// When the next bucket of the circuit breaker's sliding window begins.
    next_bucket_at: Option<Instant>,
}

/// A state transition of a circuit breaker, which the caller must act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    None,
    Opened,
    /// The circuit breaker has become half-open, and lets [`TRIAL_REQUESTS`] trial requests through.
    HalfOpened,
    Closed,
}

impl Circuit {
    /// Returns when the circuit breaker next needs a timer update: the end of its open period, or else the start of the
    /// next time bucket in which it counts requests.
    pub(super) fn next_update_at(&self) -> Option<Instant> {
        match self.state {
            CircuitState::Open { until } => Some(until),
            CircuitState::Closed | CircuitState::HalfOpen { .. } => self.next_bucket_at,
        }
    }

    /// Updates the circuit breaker's state from the endpoint's cumulative (requests, errors) totals.
    pub(super) fn update(&mut self, totals: (u64, u64), config: &Breaker, now: Instant) -> Transition {
        match self.state {
            CircuitState::Closed => self.update_window(totals, config, now),
            CircuitState::Open { until } if until <= now => self.half_open(totals, config, now),
            CircuitState::Open { .. } => Transition::None,
            CircuitState::HalfOpen { since } => match self.window_counts(totals) {
                (_, 1..) => self.open(config, now),
                (all, 0) if all >= u64::from(TRIAL_REQUESTS) => {
                    *self = Self::default();
                    self.start_bucket(totals, config, now);
                    Transition::Closed
                }
                // The successes so far still count, or the circuit of a quiet endpoint would never close.
                (_, 0) if since + config.open_for <= now => {
                    self.half_open(self.bucket_totals[0], config, now)
                }
                (_, 0) => {
                    self.next_bucket_at = Some(since + config.open_for);
                    Transition::None
                }
            },
        }
    }

    fn update_window(&mut self, totals: (u64, u64), config: &Breaker, now: Instant) -> Transition {
        if self.bucket_totals.is_empty() {
            self.start_bucket(totals, config, now);
            return Transition::None;
        }
        let (all, errors) = self.window_counts(totals);
        if all >= u64::from(config.min_requests.max(1))
            && errors * 100 >= all * u64::from(config.error_percent)
        {
            return self.open(config, now);
        }
        if self.next_bucket_at.is_none_or(|next| next <= now) {
            self.start_bucket(totals, config, now);
        }
        Transition::None
    }

    fn open(&mut self, config: &Breaker, now: Instant) -> Transition {
        *self = Self { state: CircuitState::Open { until: now + config.open_for }, ..Self::default() };
        Transition::Opened
    }

    fn half_open(&mut self, totals: (u64, u64), config: &Breaker, now: Instant) -> Transition {
        *self = Self {
            state: CircuitState::HalfOpen { since: now },
            bucket_totals: vec![totals],
            next_bucket_at: Some(now + config.open_for),
        };
        Transition::HalfOpened
    }

    /// Starts a new bucket in the circuit breaker's sliding window, and drops the bucket that falls out of the window.
    fn start_bucket(&mut self, totals: (u64, u64), config: &Breaker, now: Instant) {
        if self.bucket_totals.len() >= BUCKETS as usize {
            self.bucket_totals.remove(0);
        }
        self.bucket_totals.push(totals);
        self.next_bucket_at = Some(now + (config.window / BUCKETS).max(Duration::from_millis(1)));
    }

    /// Returns the (requests, errors) counted in the circuit breaker's sliding window, since the start of its oldest
    /// bucket.
    fn window_counts(&self, (all, errors): (u64, u64)) -> (u64, u64) {
        let (all_before, errors_before) = self.bucket_totals.first().copied().unwrap_or((all, errors));
        (all.wrapping_sub(all_before), errors.wrapping_sub(errors_before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A circuit breaker test fixture that is updated every second. It opens for 5 s when 50 % of at least 20 requests
    /// in 10 s fail.
    struct Fixture {
        circuit: Circuit,
        now: Instant,
        totals: (u64, u64),
    }

    impl Fixture {
        fn new() -> Self {
            let mut fixture = Self { circuit: Circuit::default(), now: Instant::now(), totals: (100, 90) };
            fixture.check(0, 0, Transition::None);
            fixture
        }

        /// Simulates one second in which `good` requests succeed and `bad` ones fail, and checks the circuit breaker's
        /// state transition.
        #[track_caller]
        fn check(&mut self, good: u64, bad: u64, expected: Transition) {
            let config = Breaker {
                error_percent: 50,
                window: Duration::from_secs(10),
                min_requests: 20,
                open_for: Duration::from_secs(5),
            };
            self.now += Duration::from_secs(1);
            self.totals = (self.totals.0 + good + bad, self.totals.1 + bad);
            assert_eq!(self.circuit.update(self.totals, &config, self.now), expected, "{:?}", self.circuit);
        }
    }

    #[test]
    fn the_circuit_opens_at_the_error_rate_but_not_before_min_requests() {
        let mut fixture = Fixture::new();
        fixture.check(0, 19, Transition::None);
        fixture.check(0, 1, Transition::Opened);
        let mut fixture = Fixture::new();
        fixture.check(51, 49, Transition::None);
        fixture.check(0, 2, Transition::Opened);
    }

    #[test]
    fn errors_expire_with_their_bucket() {
        let mut fixture = Fixture::new();
        fixture.check(0, 15, Transition::None);
        for _ in 0..9 {
            fixture.check(0, 0, Transition::None);
        }
        fixture.check(0, 15, Transition::None);
        fixture.check(0, 5, Transition::Opened);
    }

    #[test]
    fn the_circuit_half_opens_and_closes_when_all_trial_requests_succeed() {
        let mut fixture = Fixture::new();
        fixture.check(0, 20, Transition::Opened);
        for _ in 0..4 {
            // Requests that were already in progress do not change an open circuit.
            fixture.check(0, 1, Transition::None);
        }
        fixture.check(0, 0, Transition::HalfOpened);
        fixture.check(1, 0, Transition::None);
        fixture.check(1, 0, Transition::None);
        fixture.check(1, 0, Transition::Closed);
        // A closed circuit starts with empty counts.
        fixture.check(0, 19, Transition::None);
        fixture.check(0, 1, Transition::Opened);
    }

    #[test]
    fn one_failed_trial_request_reopens_the_circuit() {
        let mut fixture = Fixture::new();
        fixture.check(0, 20, Transition::Opened);
        for _ in 0..4 {
            fixture.check(0, 0, Transition::None);
        }
        fixture.check(0, 0, Transition::HalfOpened);
        fixture.check(2, 1, Transition::Opened);
        assert!(matches!(fixture.circuit.state, CircuitState::Open { .. }));
    }

    #[test]
    fn unfinished_trial_requests_do_not_block_new_ones() {
        let mut fixture = Fixture::new();
        fixture.check(0, 20, Transition::Opened);
        for _ in 0..4 {
            fixture.check(0, 0, Transition::None);
        }
        fixture.check(0, 0, Transition::HalfOpened);
        for _ in 0..4 {
            fixture.check(0, 0, Transition::None);
        }
        fixture.check(0, 0, Transition::HalfOpened);
    }

    #[test]
    fn successes_close_the_circuit_however_rare_they_are() {
        for seconds in [5, 6, 60, 3_600] {
            let mut fixture = Fixture::new();
            fixture.check(0, 20, Transition::Opened);
            for (good, expected) in [
                (0, Transition::HalfOpened),
                (1, Transition::HalfOpened),
                (1, Transition::HalfOpened),
                (1, Transition::Closed),
            ] {
                fixture.now += Duration::from_secs(seconds);
                fixture.check(good, 0, expected);
            }
        }
    }

    #[test]
    fn the_circuit_half_opens_on_time() {
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let config = Breaker { error_percent: 50, window: setting, min_requests: 2, open_for: setting };
            let (mut circuit, start) = (Circuit::default(), Instant::now());
            circuit.open(&config, start);
            assert_eq!(circuit.next_update_at(), Some(start + setting));
            let transitions = [setting - Duration::from_nanos(1), setting]
                .map(|age| circuit.update((0, 0), &config, start + age));
            assert_eq!(transitions, [Transition::None, Transition::HalfOpened], "{setting:?}");
        }
    }

    #[test]
    fn an_error_expires_in_the_last_tenth_of_the_window() {
        for setting in [1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let config = Breaker { error_percent: 50, window: setting, min_requests: 2, open_for: setting };
            for phase in [0, 1, 50, 99] {
                let (mut circuit, start) = (Circuit::default(), Instant::now());
                circuit.update((0, 0), &config, start);
                let failed_at = start + setting * phase / 1000;
                circuit.update((1, 1), &config, failed_at);
                let age = (0..2 * BUCKETS).find_map(|_| {
                    let now = circuit.next_update_at().unwrap();
                    circuit.update((1, 1), &config, now);
                    (circuit.window_counts((1, 1)) == (0, 0)).then_some(now - failed_at)
                });
                assert!((setting * 9 / 10..=setting).contains(&age.unwrap()), "{setting:?}: {age:?}");
            }
        }
    }
}
