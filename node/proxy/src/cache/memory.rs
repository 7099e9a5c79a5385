//! Accounts for the memory of cached responses, including those that are still being received, and those that were
//! evicted but are still being sent to a slow client.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// The memory budget of one cache partition: the bytes in use and their limit.
#[derive(Debug, Default)]
pub(super) struct Budget {
    used: AtomicU64,
    limit: AtomicU64,
}

/// A reservation of HTTP cache memory, which counts as used in a [`Budget`] until this value is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Budget {
    pub(super) fn used(&self) -> u64 {
        self.used.load(Relaxed)
    }

    pub(super) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// Returns by how many bytes reserving another `bytes` would exceed the cache's memory budget; zero if it fits.
    pub(super) fn shortfall(&self, bytes: u64) -> u64 {
        (self.used() + bytes).saturating_sub(self.limit())
    }

    pub(super) fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Relaxed);
    }

    /// Reserves `bytes` of the cache's memory budget, even if that exceeds the budget.
    pub(super) fn reserve(self: &Arc<Self>, bytes: u64) -> Reservation {
        self.used.fetch_add(bytes, Relaxed);
        Reservation { budget: Arc::clone(self), bytes }
    }
}

impl Reservation {
    /// Grows this cache memory reservation to at least `bytes`. Returns false, and changes nothing, if that would
    /// exceed the limit of the memory budget.
    pub(super) fn grow_to(&mut self, bytes: u64) -> bool {
        let (more, limit) = (bytes.saturating_sub(self.bytes), self.budget.limit());
        let add = |used: u64| Some(used + more).filter(|used| more == 0 || *used <= limit);
        let has_grown = self.budget.used.try_update(Relaxed, Relaxed, add).is_ok();
        self.bytes += if has_grown { more } else { 0 };
        has_grown
    }

    /// Sets the size of this reservation of cache memory, in bytes, even if that exceeds the memory budget.
    pub(super) fn resize(&mut self, bytes: u64) {
        *self = self.budget.reserve(bytes);
    }

    /// Moves all cache memory held by this reservation into a new one, and leaves this one empty.
    pub(super) fn take(&mut self) -> Reservation {
        Reservation { budget: Arc::clone(&self.budget), bytes: std::mem::take(&mut self.bytes) }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Relaxed);
    }
}

/// Divides the HTTP cache's memory, `capacity`, into equal shares, one per entry in `quotas`, but caps each share at
/// its quota. The capacity that a capped share leaves unused goes to the other shares.
pub(super) fn divide(capacity: u64, quotas: &[u64]) -> Vec<u64> {
    let mut order: Vec<usize> = (0..quotas.len()).collect();
    order.sort_by_key(|index| quotas[*index]);
    let (mut shares, mut left) = (vec![0; quotas.len()], capacity);
    for (position, index) in order.into_iter().enumerate() {
        shares[index] = quotas[index].min(left / (quotas.len() - position) as u64);
        left -= shares[index];
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_divided_equally_up_to_each_quota() {
        const NONE: u64 = u64::MAX;
        assert_eq!(divide(90, &[NONE, NONE, NONE]), [30, 30, 30]);
        assert_eq!(divide(90, &[NONE, 10, 50]), [40, 10, 40]);
        assert_eq!(divide(90, &[20, 10]), [20, 10]);
        assert_eq!(divide(90, &[]), [0; 0]);
    }
}
