//! The median of noisy measurements, with a confidence interval.

use std::fmt;

/// The probability that the true median lies beyond one bound of its confidence interval.
const TAIL_PROBABILITY: f64 = 0.025;

/// The median of some measurements, and its 95 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

impl Estimate {
    /// Estimates the median and its 95 % confidence interval. The bounds come from the sign test, which assumes nothing
    /// about the distribution. Fewer than six samples cannot reach 95 % confidence, so their bounds are the minimum and
    /// maximum. Panics if there are no samples.
    pub fn from_samples(mut samples: Vec<f64>) -> Self {
        samples.sort_by(f64::total_cmp);
        let count = samples.len();
        let outside = samples_per_tail(u32::try_from(count).expect("the sample count fits in u32"));
        Self { median: samples[count / 2], low: samples[outside], high: samples[count - 1 - outside] }
    }

    /// Whether the lower confidence bound of this estimated median exceeds `factor` times the upper confidence bound of
    /// the estimate `other`.
    pub fn exceeds(self, other: Self, factor: f64) -> bool {
        self.low > other.high * factor
    }
}

impl fmt::Display for Estimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} ({:.2}–{:.2})", self.median, self.low, self.high)
    }
}

/// Returns how many of `count` samples lie beyond each bound of the median's confidence interval. The number follows
/// from the binomial distribution, because each sample is below the true median with probability 1/2.
fn samples_per_tail(count: u32) -> usize {
    // The probability of exactly `heads` heads, as a logarithm: in a long series, that of zero heads underflows a float.
    let (mut exactly, mut at_most) = (-f64::from(count), 0.0);
    let unlikely = (0..count).take_while(|heads| {
        at_most += exactly.exp2();
        exactly += (f64::from(count - heads) / f64::from(heads + 1)).log2();
        at_most <= TAIL_PROBABILITY
    });
    unlikely.count().saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_have_the_ranks_of_the_sign_test() {
        for (count, low, high) in
            [(1, 1, 1), (5, 1, 5), (9, 2, 8), (20, 6, 15), (100, 40, 61), (2_000, 956, 1_045)]
        {
            let estimate = Estimate::from_samples((1..=count).rev().map(f64::from).collect());
            assert_eq!((estimate.low, estimate.high), (f64::from(low), f64::from(high)), "{count}");
        }
    }

    #[test]
    fn a_ten_percent_increase_is_significant_only_in_a_low_noise_series() {
        let series = |around: f64, step: f64| {
            Estimate::from_samples((-10..10).map(|n| around + f64::from(n) * step).collect())
        };
        assert!(series(1.1, 0.002).exceeds(series(1.0, 0.002), 1.05));
        assert!(!series(1.04, 0.002).exceeds(series(1.0, 0.002), 1.05));
        assert!(!series(1.1, 0.03).exceeds(series(1.0, 0.002), 1.05));
    }
}
