//! Weighted round robin: each endpoint is picked in proportion to its weight, with its picks evenly interleaved.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    collections::BinaryHeap,
};

use super::{Balance, Candidates, mix, sample};
use crate::upstream::EndpointSet;

/// Weighted round robin by stride scheduling (Waldspurger 1995). The result matches nginx's smooth weighted round
/// robin, without scanning every endpoint on each pick.
///
/// With equal weights, endpoints are picked in strict rotation. Otherwise, each pick takes the endpoint that is due
/// first, and an endpoint with weight n is due again 1/n of a round later. A round has as many picks as the sum of the
/// weights, and includes each endpoint exactly as often as its weight.
///
/// The rotation starts at a random position, so that the workers of all nodes do not send to the same endpoint in
/// lockstep.
#[derive(Default)]
pub(super) struct RoundRobin {
    /// Sequence number of the next round robin pick when all endpoint weights are equal; `None` before the first pick.
    counter: Cell<Option<u64>>,
    schedule: RefCell<Schedule>,
}

/// The weighted round robin schedule (stride scheduling) for one set of endpoints with unequal weights.
#[derive(Default)]
struct Schedule {
    version: u64,
    /// Min-heap of positions in the list of available endpoints, ordered by the virtual time of each endpoint's next
    /// weighted round robin pick. One full round takes [`ROUND`] units of virtual time.
    due: BinaryHeap<Reverse<(u128, usize)>>,
}

/// Length of one weighted round robin cycle in virtual time units: large enough that rounding the interval between an
/// endpoint's picks to whole units does not matter.
const ROUND: u128 = 1 << 64;

impl Balance for RoundRobin {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        let EndpointSet { available, .. } = candidates.set;
        if available.is_empty() {
            return None;
        }
        // One step is enough unless this is a retry. An already tried endpoint with a high weight comes up often, so a
        // limited number of steps may not reach another one; random sampling then finds an untried endpoint.
        for _ in 0..=2 * candidates.tried.len() {
            let endpoint = available[self.next_entry(candidates)];
            if !candidates.tried.contains(&endpoint) {
                return Some(endpoint);
            }
        }
        sample(candidates, None, candidates.random).map(|entry| available[entry])
    }
}

impl RoundRobin {
    /// Advances the round robin rotation, and returns the next endpoint's position in the list of available endpoints.
    fn next_entry(&self, Candidates { set, random, .. }: &Candidates<'_>) -> usize {
        if set.weighted_index.is_uniform() {
            let counter = self.counter.get().unwrap_or(*random);
            self.counter.set(Some(counter.wrapping_add(1)));
            return usize::try_from(counter % set.available.len() as u64).expect("an index fits in usize");
        }
        let mut schedule = self.schedule.borrow_mut();
        if schedule.version != set.version() {
            schedule.reset(set, *random);
        }
        schedule.advance(set)
    }
}

impl Schedule {
    /// Restarts the weighted round robin schedule: each endpoint's first pick is set to a random virtual time within
    /// its stride (the interval between its picks).
    fn reset(&mut self, set: &EndpointSet, random: u64) {
        self.version = set.version();
        self.due.clear();
        let mut bits = random;
        self.due.extend((0..set.available.len()).map(|entry| {
            bits = mix(bits);
            Reverse(((stride(set, entry) * u128::from(bits >> 32)) >> 32, entry))
        }));
    }

    fn advance(&mut self, set: &EndpointSet) -> usize {
        let mut first = self.due.peek_mut().expect("the schedule is only used for a non-empty set");
        let Reverse((at, entry)) = *first;
        *first = Reverse((at + stride(set, entry), entry));
        entry
    }
}

/// Returns an endpoint's stride in weighted round robin: the length of a round divided by the endpoint's weight. Each
/// pick advances the endpoint's virtual time by this amount. Virtual times do not overflow even after 2^64 rounds.
fn stride(set: &EndpointSet, entry: usize) -> u128 {
    ROUND / u128::from(set.weighted_index.span(entry).1)
}
