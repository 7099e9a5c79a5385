//! A compact latency histogram. Its resolution is one microsecond, or 0.1 % above one millisecond.

use std::time::Duration;

use hdrhistogram::Histogram as Counts;

#[derive(Clone, Debug)]
pub(super) struct Histogram(Counts<u64>);

impl Default for Histogram {
    fn default() -> Self {
        Self(Counts::new(3).expect("three significant digits are supported"))
    }
}

impl Histogram {
    pub(super) fn record(&mut self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.0.record(micros).expect("the histogram resizes automatically");
    }

    pub(super) fn count(&self) -> u64 {
        self.0.len()
    }

    pub(super) fn min(&self) -> Duration {
        Duration::from_micros(self.0.min())
    }

    pub(super) fn max(&self) -> Duration {
        Duration::from_micros(self.0.max())
    }

    /// Returns the latency that `percent` percent of the samples do not exceed.
    pub(super) fn percentile(&self, percent: u32) -> Duration {
        Duration::from_micros(self.0.value_at_percentile(percent.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_of_a_hundred_samples_match_the_samples() {
        let mut histogram = Histogram::default();
        (1..=100).for_each(|millis| histogram.record(Duration::from_millis(millis)));
        assert_eq!((histogram.count(), histogram.min()), (100, Duration::from_millis(1)));
        for percent in [50, 90, 99, 100] {
            let exact = Duration::from_millis(percent.into());
            let reported = histogram.percentile(percent);
            assert!(reported >= exact && reported <= exact.mul_f64(1.001), "p{percent}: {reported:?}");
        }
        assert_eq!(Histogram::default().percentile(50), Duration::ZERO);
    }
}
