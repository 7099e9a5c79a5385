//! Expected response time of an endpoint: a moving average that jumps to each peak and decays slowly. Pure.
//!
//! This is Finagle's "Peak EWMA" with a penalty for failures, so that an endpoint that fails fast does not look fast.

/// Decay time of the peak EWMA of response times, in milliseconds: a latency peak has lost 63 % of its weight after
/// this time, unless there is a new one (Finagle's default).
const DECAY_MILLIS: f64 = 10_000.0;
/// Minimum response time, in microseconds, that is recorded for a failed request in an endpoint's moving average for
/// load balancing. If twice the endpoint's expected response time is longer, that is recorded instead, so that failures
/// also penalize a slow endpoint.
const FAILURE_MICROS: f64 = 1e6;
/// Upper bound on the response time that is recorded for a failed request, in microseconds. Each failure is recorded as
/// twice the endpoint's current response time estimate, so repeated failures make the estimate grow exponentially.
/// Without this bound, the endpoint could need minutes to receive traffic again.
const FAILURE_MICROS_MAX: f64 = 60e6;

/// The average response time of one endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Latency {
    /// Moving average of the response time in microseconds; 0 before the first sample.
    micros: f64,
    updated_at_millis: u64,
}

impl Latency {
    /// Adds the duration of a response or a failed request to the endpoint's moving average of response times.
    pub(crate) fn observe(&mut self, now_millis: u64, elapsed_micros: f64, is_failure: bool) {
        let expected = self.micros * self.decay_factor(now_millis);
        let sample = match is_failure {
            true => elapsed_micros.max((2.0 * expected).clamp(FAILURE_MICROS, FAILURE_MICROS_MAX)),
            false => elapsed_micros,
        };
        self.micros = if sample >= expected {
            sample
        } else {
            let decay = self.decay_factor(now_millis);
            self.micros * decay + sample * (1.0 - decay)
        };
        // The average must not become 0 again, which would mean "not known".
        self.micros = self.micros.max(1.0);
        self.updated_at_millis = now_millis;
    }

    /// Returns the endpoint's expected response time (peak EWMA). The value decays over time even without new requests,
    /// so that an endpoint that was slow once is eventually picked again.
    pub(crate) fn expected_micros(&self, now_millis: u64) -> Option<f64> {
        (self.micros > 0.0).then(|| self.micros * self.decay_factor(now_millis))
    }

    /// Returns the decay factor of the response time EWMA: the weight, from 0 to 1, that the stored average still has
    /// at the given time.
    fn decay_factor(&self, now_millis: u64) -> f64 {
        #[expect(clippy::cast_precision_loss, reason = "an age is far below 2^52 ms")]
        let age = now_millis.saturating_sub(self.updated_at_millis) as f64;
        if age == 0.0 { 1.0 } else { (-age / DECAY_MILLIS).exp() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds samples of (time in milliseconds, response time in microseconds, failed) to a peak EWMA, and checks its
    /// response time estimate at the last sample.
    #[track_caller]
    fn check(observations: &[(u64, f64, bool)], expected: f64) {
        let mut latency = Latency::default();
        for &(at, took, is_failure) in observations {
            latency.observe(at, took, is_failure);
        }
        let now = observations.last().map_or(0, |last| last.0);
        let got = latency.expected_micros(now).unwrap();
        assert!((got / expected - 1.0).abs() < 0.01, "{observations:?}: {got}, not {expected}");
    }

    #[test]
    fn a_peak_applies_immediately_and_decays_slowly() {
        check(&[(0, 500.0, false)], 500.0);
        check(&[(0, 500.0, false), (1, 90_000.0, false)], 90_000.0);
        check(&[(0, 100_000.0, false), (0, 500.0, false)], 100_000.0);
        // After one decay time, the peak has lost 63 % to the new sample.
        check(&[(0, 100_000.0, false), (10_000, 1_000.0, false)], 37_420.0);
    }

    #[test]
    fn a_fast_failure_counts_as_a_slow_response() {
        check(&[(0, 100.0, true)], 1e6);
        check(&[(0, 100.0, false), (1, 100.0, true)], 1e6);
        // With responses of three seconds, a failure counts as six.
        check(&[(0, 3e6, false), (0, 100.0, true)], 6e6);
        check(&[(0, 100.0, true), (0, 100.0, true), (0, 100.0, true)], 4e6);
        check(&[(0, 100.0, true); 20], 60e6);
        // A failure that took longer than the penalty counts with its actual duration.
        check(&[(0, 90e6, true)], 90e6);
    }

    #[test]
    fn a_peak_decays_without_new_requests() {
        let mut latency = Latency::default();
        assert_eq!(latency.expected_micros(5), None);
        latency.observe(0, 100_000.0, false);
        assert!(latency.expected_micros(10_000).unwrap() < 37_000.0);
        assert!(latency.expected_micros(100_000).unwrap() < 10.0);
    }
}
