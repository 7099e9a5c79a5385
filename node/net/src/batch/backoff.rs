//! Suspends io_uring batching under light load, where a batch holds too few operations to repay the extra task wake-up.

use std::cell::Cell;

/// The fewest socket operations for which an io_uring batch is cheaper than ordinary system calls.
const WORTHWHILE_OPERATIONS_MIN: usize = 4;
/// Number of consecutive small io_uring batches after which batching is suspended.
const SMALL_BATCHES_MAX: u32 = 256;
/// Number of small batches after which batching is suspended again, if none has been worthwhile since it resumed.
const TRIAL_BATCHES: u32 = 32;
/// Number of socket operations for which io_uring batching stays suspended after a series of small batches; about 20 ms
/// at full load.
const SUSPENDED_OPERATIONS: u32 = 4096;

/// Decides whether a worker thread batches its next socket operation, from the sizes of its recent batches.
#[derive(Default)]
pub(super) struct Backoff {
    small_batches: Cell<u32>,
    suspended_operations: Cell<u32>,
}

impl Backoff {
    /// Counts a socket operation, and returns whether to submit it in an io_uring batch; false while batching is
    /// suspended.
    #[inline]
    pub(super) fn should_batch(&self) -> bool {
        self.suspended_operations.replace(self.suspended_operations.get().saturating_sub(1)) == 0
    }

    pub(super) fn record_batch(&self, operations: usize) {
        let small_batches =
            if operations < WORTHWHILE_OPERATIONS_MIN { self.small_batches.get() + 1 } else { 0 };
        self.small_batches.set(small_batches);
        if small_batches == SMALL_BATCHES_MAX {
            self.suspended_operations.set(SUSPENDED_OPERATIONS);
            self.small_batches.set(SMALL_BATCHES_MAX - TRIAL_BATCHES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the percentage of socket operations that the backoff allows to be batched, if they arrive in bursts of
    /// the sizes in `rounds`.
    fn batched_percent(backoff: &Backoff, rounds: &[usize]) -> usize {
        let (mut batched, mut total) = (0, 0);
        for &size in rounds.iter().cycle().take(100_000) {
            let batch = (0..size).filter(|_| backoff.should_batch()).count();
            if batch > 0 {
                backoff.record_batch(batch);
            }
            (batched, total) = (batched + batch, total + size);
        }
        batched * 100 / total
    }

    #[test]
    fn batching_follows_the_load() {
        let backoff = Backoff::default();
        assert_eq!(batched_percent(&backoff, &[1, 1, 30]), 100);
        assert_eq!(batched_percent(&backoff, &[1]), 1);
        assert_eq!(batched_percent(&backoff, &[30]), 99);
    }
}
