//! Divides the permits of a fleet-wide concurrency limit among the nodes, by max-min fairness.

use std::{cmp::Reverse, time::Duration};

/// If a fleet-wide concurrency limit has fewer permits than there are nodes that need one, the permits rotate among
/// these nodes. This is how long a node keeps a permit.
const TURN: Duration = Duration::from_millis(50);

/// How many permits of a fleet-wide concurrency limit one node needs, and how many it has currently been granted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) demand: u32,
    pub(super) granted: u32,
    /// When the node was last granted more permits of the fleet-wide concurrency limit.
    pub(super) raised_at: Duration,
}

/// Divides the `capacity` permits of a cluster-wide concurrency limit among the nodes. Each node first gets the permits
/// that it needs. If `hand_out_spare` is set, each node then gets some headroom, and any permits still left go to the
/// nodes with the fewest. The allocations then stay unchanged while demand is low.
pub(super) fn allocate(capacity: u32, claims: &[Claim], hand_out_spare: bool, now: Duration) -> Vec<u32> {
    let mut permits = vec![0; claims.len()];
    let mut order: Vec<usize> = (0..claims.len()).collect();
    let needy = claims.iter().filter(|claim| claim.demand > 0).count();
    if needy > capacity as usize {
        // First the nodes whose turn is not over, then those without a permit, starting with the one that waited longest.
        order.sort_by_key(|&index| {
            let Claim { granted, raised_at, .. } = claims[index];
            (granted == 0 || now >= raised_at + TURN, granted > 0, raised_at)
        });
    } else {
        order.sort_by_key(|&index| Reverse(claims[index].granted));
    }
    fill(&mut permits, capacity, &order, |index| claims[index].demand);
    if hand_out_spare {
        let with_headroom = |index: usize| claims[index].demand.saturating_add(claims[index].demand / 4 + 1);
        fill(&mut permits, capacity, &order, with_headroom);
        fill(&mut permits, capacity, &order, |_| capacity);
    }
    permits
}

/// Distributes concurrency permits among nodes by max-min fairness: raises the smallest counts in `permits` to a common
/// level, each at most to its `ceiling`, until they add up to `capacity`. Any remainder goes to the first nodes in
/// `order`.
fn fill(permits: &mut [u32], capacity: u32, order: &[usize], ceiling: impl Fn(usize) -> u32) {
    let at_level = |permits: &[u32], index: usize, level: u32| permits[index].max(level.min(ceiling(index)));
    let total =
        |level| (0..permits.len()).map(|index| u64::from(at_level(permits, index, level))).sum::<u64>();
    let (mut level, mut too_high) = (0_u32, u64::from(capacity) + 1);
    while let Ok(middle) = u32::try_from(u64::from(level).midpoint(too_high))
        && middle > level
    {
        if total(middle) <= u64::from(capacity) { level = middle } else { too_high = middle.into() }
    }
    let mut left = u64::from(capacity) - total(level);
    for &index in order {
        let [even, higher] = [level, level.saturating_add(1)].map(|level| at_level(permits, index, level));
        let gets_more = higher > even && left > 0;
        left -= u64::from(gets_more);
        permits[index] = if gets_more { higher } else { even };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(capacity: u32, demands: &[u32], expected: &[u32]) {
        let claims = demands.iter().map(|&demand| Claim { demand, granted: 0, raised_at: Duration::ZERO });
        assert_eq!(allocate(capacity, &claims.collect::<Vec<_>>(), true, TURN), expected);
    }

    #[test]
    fn demand_is_met_fairly_and_spare_permits_even_out_the_leases() {
        check(100, &[0, 0, 0], &[34, 33, 33]);
        check(100, &[5, 20, 0], &[34, 33, 33]);
        check(100, &[60, 0, 0], &[76, 12, 12]);
        check(100, &[95, 0, 0], &[98, 1, 1]);
        check(100, &[500, 0, 0], &[100, 0, 0]);
        check(100, &[500, 10, 500], &[45, 10, 45]);
        check(2, &[0, 0, 1], &[1, 0, 1]);
        check(u32::MAX, &[u32::MAX], &[u32::MAX]);
    }

    #[test]
    fn scarce_permits_rotate_to_the_node_that_has_waited_longest() {
        let claim =
            |granted, raised_at| Claim { demand: 5, granted, raised_at: Duration::from_millis(raised_at) };
        let claims = [claim(1, 1000), claim(0, 900), claim(0, 800)];
        assert_eq!(allocate(1, &claims, true, Duration::from_millis(1010)), [1, 0, 0]);
        assert_eq!(allocate(1, &claims, true, Duration::from_millis(1050)), [0, 0, 1]);
    }
}
