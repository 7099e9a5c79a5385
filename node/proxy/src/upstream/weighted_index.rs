//! Cumulative weights of a set of endpoints, for weighted random sampling: each point in `0..total_weight` maps to one
//! endpoint.
//!
//! The index is built once when a set is published; workers only read it. An entry is a position in
//! `EndpointSet::available`, not an index of an endpoint.

pub(crate) use flotilla_rules::hash_key::scale;

/// An index for weighted random selection. It divides `0..total_weight` into one range per entry, whose length is the
/// entry's weight.
#[derive(Debug, Default)]
pub(super) struct WeightedIndex {
    /// Cumulative load balancing weights of the endpoints, ascending. The last one is the total weight.
    cumulative_weights: Vec<u64>,
    is_uniform: bool,
}

impl WeightedIndex {
    /// Builds the cumulative weight index for weighted random selection. All weights must be at least 1.
    pub(super) fn new(weights: impl Iterator<Item = u32>) -> Self {
        let mut end = 0;
        let accumulate = |weight| {
            end += u64::from(weight);
            end
        };
        let cumulative_weights: Vec<u64> = weights.map(accumulate).collect();
        let first = cumulative_weights.first().copied().unwrap_or(0);
        let is_uniform = cumulative_weights.windows(2).all(|pair| pair[1] - pair[0] == first);
        Self { cumulative_weights, is_uniform }
    }

    /// Returns the sum of all weights in the index for weighted random selection; 0 if it has no entries.
    pub(super) fn total_weight(&self) -> u64 {
        self.cumulative_weights.last().copied().unwrap_or(0)
    }

    /// For weighted random sampling, returns the index of the endpoint whose cumulative weight range contains `point`,
    /// which must be less than `total_weight()`.
    pub(super) fn entry_at(&self, point: u64) -> usize {
        match self.cumulative_weights.first() {
            Some(weight) if self.is_uniform => usize::try_from(point / weight).unwrap_or(usize::MAX),
            Some(_) | None => self.cumulative_weights.partition_point(|&end| end <= point),
        }
    }

    /// Returns the start and the length of an endpoint's cumulative weight range, for weighted random sampling. The
    /// length is the endpoint's weight.
    pub(super) fn span(&self, entry: usize) -> (u64, u64) {
        let start = if entry == 0 { 0 } else { self.cumulative_weights[entry - 1] };
        (start, self.cumulative_weights[entry] - start)
    }

    /// Whether all entries in the index for weighted random selection have the same weight.
    pub(super) fn is_uniform(&self) -> bool {
        self.is_uniform
    }
}

/// Maps 64 random bits evenly to the indexes of a slice of length `bound`.
pub(crate) fn scale_to(random: u64, bound: usize) -> usize {
    usize::try_from(scale(random, bound as u64)).expect("an index fits in usize")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_cover_the_total_weight_without_gaps() {
        let index = WeightedIndex::new([3, 1, 2].into_iter());
        assert_eq!([0, 1, 2].map(|entry| index.span(entry)), [(0, 3), (3, 1), (4, 2)]);
        assert_eq!((0..6).map(|point| index.entry_at(point)).collect::<Vec<_>>(), [0, 0, 0, 1, 2, 2]);
    }

    #[test]
    fn the_largest_weights_do_not_overflow() {
        let index = WeightedIndex::new((0..10_000).map(|entry| u32::MAX - entry % 2));
        assert_eq!(index.entry_at(index.total_weight() - 1), 9_999);
        assert_eq!(index.entry_at(scale(u64::MAX, index.total_weight())), 9_999);
    }

    #[test]
    fn random_bits_are_spread_evenly() {
        assert_eq!([0, u64::MAX / 2, u64::MAX].map(|random| scale(random, 10)), [0, 4, 9]);
        assert_eq!(scale(u64::MAX, 1), 0);
    }
}
