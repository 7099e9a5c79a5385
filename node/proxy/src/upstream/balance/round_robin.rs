//! Round robin: the endpoints take turns, each as often as its weight says, with its turns spread out.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    collections::BinaryHeap,
};

use super::{Balance, Candidates, mix, sample};
use crate::upstream::EndpointSet;

/// With equal weights, the endpoints take strict turns. Otherwise, the next turn of an endpoint with weight n is due
/// one n-th of a round after its last one, and the endpoint that is due first is next. So in any series of turns as
/// long as the sum of the weights, each endpoint has had exactly as many as its weight (stride scheduling, Waldspurger
/// 1995; the result is that of nginx's smooth weighted round robin, without looking at every endpoint each time).
///
/// It starts at a random turn, so that the workers of all nodes do not send their requests to the same endpoint in
/// step.
#[derive(Default)]
pub(super) struct RoundRobin {
    /// Number of the next turn; `None` before the first one.
    counter: Cell<Option<u64>>,
    schedule: RefCell<Schedule>,
}

/// The order of the next turns, for one set of endpoints.
#[derive(Default)]
struct Schedule {
    version: u64,
    /// Positions in `available`, ordered by the time at which their next turn is due. A round takes [`ROUND`].
    due: BinaryHeap<Reverse<(u128, usize)>>,
}

/// Length of one round in units of time: fine enough that one turn of the smallest share is a whole number of them.
const ROUND: u128 = 1 << 64;

impl Balance for RoundRobin {
    fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
        let EndpointSet { available, .. } = candidates.set;
        if available.is_empty() {
            return None;
        }
        // One turn is enough unless this is a retry. A heavy endpoint that was tried already has many turns, so a
        // limited number of them may not reach another one; the draw then finds an endpoint that is left.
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
    /// Takes the next turn, and returns its position in `available`.
    fn next_entry(&self, Candidates { set, random, .. }: &Candidates<'_>) -> usize {
        if set.weighted_index.is_uniform() {
            let counter = self.counter.get().unwrap_or(*random);
            self.counter.set(Some(counter.wrapping_add(1)));
            return usize::try_from(counter % set.available.len() as u64).expect("less than a length");
        }
        let mut schedule = self.schedule.borrow_mut();
        if schedule.version != set.version() {
            schedule.reset(set, *random);
        }
        schedule.advance(set)
    }
}

impl Schedule {
    /// Starts the schedule: the first turn of each endpoint is due at a random time within its first stride.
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
        let mut first = self.due.peek_mut().expect("nobody asks for a turn of an empty set");
        let Reverse((at, entry)) = *first;
        *first = Reverse((at + stride(set, entry), entry));
        entry
    }
}

/// Returns the time from one turn of an entry to its next. Even after 2^64 rounds the times do not overflow.
fn stride(set: &EndpointSet, entry: usize) -> u128 {
    ROUND / u128::from(set.weighted_index.span(entry).1)
}
