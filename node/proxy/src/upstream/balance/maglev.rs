//! Maglev hashing (Eisenbud et al., NSDI 2016): a lookup table in which each endpoint owns a share of the slots
//! proportional to its weight.
//!
//! This is the most evenly balanced hash strategy, and a pick is one array access. When an endpoint is removed, its
//! slots are reassigned to the others, and few other slots change.

use super::{Balance, Candidates, hash_weights, mix, sample_by_key};
use crate::upstream::EndpointSet;

pub(super) struct Maglev;

/// The Maglev lookup table: the endpoint index for each slot.
pub(super) struct Table(Vec<u32>);

/// Maglev table sizes, by number of endpoints. They are primes, so that every skip value visits all slots. About a
/// hundred slots per endpoint keep the traffic shares accurate to a percent or two (§3.4 of the Maglev paper), and a
/// small pool gets a small table.
const SIZES: [(usize, usize); 4] = [(20, 2_039), (160, 16_381), (655, 65_537), (usize::MAX, 655_373)];

/// Maximum number of Maglev table slots to probe when looking for an endpoint that was not tried yet.
const PROBES_MAX: u64 = 8;

impl Balance for Maglev {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        let Some(Table(slots)) = candidates.set.layout() else { return sample_by_key(candidates) };
        if slots.is_empty() {
            return None;
        }
        let mut key = candidates.key.unwrap_or(candidates.random);
        for _ in 0..PROBES_MAX {
            let endpoint = slots[super::weighted_index::scale_to(key, slots.len())];
            if !candidates.tried.contains(&endpoint) {
                return Some(endpoint);
            }
            key = mix(key);
        }
        sample_by_key(candidates)
    }

    fn wants_key(&self) -> bool {
        true
    }
}

/// One endpoint's permutation of the Maglev table slots, and its current position in that permutation.
struct Permutation {
    endpoint: u32,
    next: usize,
    skip: usize,
    /// The endpoint's weight divided by the highest weight in the pool. It is the average number of slots that the
    /// endpoint takes in each round of filling the Maglev lookup table; `credit` carries the fractional remainder
    /// between rounds.
    share: f64,
    credit: f64,
}

impl Table {
    /// Populates the lookup table as in §3.4 of the Maglev paper, extended with weights: in each round, the endpoint
    /// with the highest weight takes the next free slot of its permutation, and each other endpoint does so once its
    /// accumulated fractional share reaches one.
    pub(super) fn new(set: &EndpointSet) -> Self {
        // The size depends on all endpoints and not only on the available ones, so that it stays the same when one
        // fails.
        let (_, size) = SIZES
            .into_iter()
            .find(|(endpoints, _)| set.endpoints.len() <= *endpoints)
            .expect("the last table size has no endpoint limit");
        let max_weight = hash_weights(set).map(|(_, weight)| weight).max().unwrap_or(1);
        let mut permutations: Vec<Permutation> = hash_weights(set)
            .map(|(endpoint, weight)| {
                let identity = set.endpoints[endpoint as usize].identity();
                Permutation {
                    endpoint,
                    next: super::weighted_index::scale_to(identity, size),
                    skip: 1 + super::weighted_index::scale_to(mix(identity), size - 1),
                    share: f64::from(weight) / f64::from(max_weight),
                    credit: 0.0,
                }
            })
            .collect();
        // A contested slot goes to the earlier endpoint, so the order must not depend on how the targets are listed.
        permutations.sort_by_key(|permutation| set.endpoints[permutation.endpoint as usize].identity());
        if permutations.is_empty() {
            return Self(Vec::new());
        }
        const FREE: u32 = u32::MAX;
        let mut slots = vec![FREE; size];
        let mut filled = 0;
        'all: loop {
            for permutation in &mut permutations {
                permutation.credit += permutation.share;
                if permutation.credit < 1.0 {
                    continue;
                }
                permutation.credit -= 1.0;
                while slots[permutation.next] != FREE {
                    permutation.next = (permutation.next + permutation.skip) % size;
                }
                slots[permutation.next] = permutation.endpoint;
                filled += 1;
                if filled == size {
                    break 'all;
                }
            }
        }
        Self(slots)
    }
}
