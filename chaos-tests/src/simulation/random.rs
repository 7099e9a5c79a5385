//! The seeded random number generator from which a cluster simulation draws all its randomness.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

/// A SplitMix64 pseudo-random number generator. Its output is the same on every platform, so a seed always reproduces
/// its simulation run. Clones share their state.
#[derive(Clone, Debug)]
pub struct Random(Arc<Mutex<u64>>);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(seed)))
    }

    pub fn next(&self) -> u64 {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = *state;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub fn below(&self, limit: u64) -> u64 {
        self.next() % limit
    }

    pub fn chance(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns a random duration of 1 to `millis` milliseconds.
    pub fn duration_up_to(&self, millis: u64) -> Duration {
        Duration::from_millis(1 + self.below(millis))
    }

    pub fn pick<T: Clone>(&self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).unwrap()].clone()
    }
}
