//! What a series of noisy measurements says, and how surely.

use std::fmt;

/// The chance that the true median lies beyond one of the bounds.
const TAIL_PROBABILITY: f64 = 0.025;

/// The median of measurements, and bounds between which the true one lies with a confidence of 95 %.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

impl Estimate {
    /// The bounds are those of the sign test, which assumes nothing about the distribution. Fewer than six measurements
    /// cannot give that confidence, and their bounds are the extremes. Panics without any.
    pub fn from_samples(mut samples: Vec<f64>) -> Self {
        samples.sort_by(f64::total_cmp);
        let count = samples.len();
        let outside = samples_per_tail(u32::try_from(count).expect("a series is not that long"));
        Self { median: samples[count / 2], low: samples[outside], high: samples[count - 1 - outside] }
    }

    /// Whether this is more than `factor` times `other`, even at the bounds that are closest.
    pub fn exceeds(self, other: Self, factor: f64) -> bool {
        self.low > other.high * factor
    }
}

impl fmt::Display for Estimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} ({:.2}–{:.2})", self.median, self.low, self.high)
    }
}

/// How many of `count` measurements lie beyond each bound. Each falls below the true median as a coin falls on its head.
fn samples_per_tail(count: u32) -> usize {
    // The chance of exactly so many heads, as a logarithm: that of none is too small for a float in a long series.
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
