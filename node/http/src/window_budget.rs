//! The memory budget for flow-control windows that grow beyond their initial size.
//!
//! A window allows a peer to send data that may have to be buffered, so growth is reserved here before it is announced.
//! All workers share one budget. It is accessed only when a window is resized, which small bodies never cause.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// Limits the growth of flow-control windows: together they may grow by at most the process's memory budget divided by
/// this number.
const MEMORY_DIVISOR: u64 = 8;
/// The budget for flow-control window growth if the process's memory is unlimited or unknown, in bytes.
const DEFAULT_BYTES: u64 = 1 << 30;

/// The memory budget for flow-control windows: the total number of bytes by which all windows in the process may grow.
pub struct WindowBudget {
    total: u64,
    free: AtomicU64,
}

impl WindowBudget {
    /// Creates the memory budget for the growth of flow-control windows. `memory` is the memory budget of the whole
    /// process in bytes, if it has one.
    #[inline]
    pub fn new(memory: Option<u64>) -> Arc<WindowBudget> {
        let total = memory.map_or(DEFAULT_BYTES, |memory| memory / MEMORY_DIVISOR);
        Arc::new(WindowBudget { total, free: AtomicU64::new(total) })
    }

    /// Whether more than half of the memory budget for flow-control windows is free.
    #[inline]
    pub fn has_headroom(&self) -> bool {
        self.free() > self.total / 2
    }

    /// Returns the number of unreserved bytes in the memory budget for flow-control windows.
    #[inline]
    pub fn free(&self) -> u64 {
        self.free.load(Relaxed)
    }

    /// Returns an empty reservation of flow-control window memory that can grow to `max` bytes.
    #[inline]
    pub fn reservation(self: &Arc<Self>, max: u64) -> Reservation {
        Reservation { budget: Some(Arc::clone(self)), bytes: 0, max }
    }
}

/// One connection's share of the memory budget for growing flow-control windows, released on drop. The `Default` value
/// has no budget and cannot grow.
#[derive(Default)]
pub struct Reservation {
    budget: Option<Arc<WindowBudget>>,
    bytes: u64,
    max: u64,
}

impl Reservation {
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Resizes this reservation of flow-control window memory to `wanted` bytes, or to as many as are available.
    /// Returns its new size.
    #[inline]
    pub fn resize(&mut self, wanted: u64) -> u64 {
        let wanted = wanted.min(self.max);
        if let Some(budget) = self.budget.as_ref().filter(|_| wanted != self.bytes) {
            let held = self.bytes;
            let update = |free: u64| (free + held).saturating_sub(wanted);
            let free = budget.free.update(Relaxed, Relaxed, update);
            self.bytes = wanted.min(free + held);
        }
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_share_the_budget_and_return_it() {
        let budget = WindowBudget::new(Some(100 * MEMORY_DIVISOR));
        let (mut first, mut second) = (budget.reservation(70), budget.reservation(70));
        assert_eq!(first.resize(40), 40);
        assert!(budget.has_headroom());
        assert_eq!(first.resize(90), 70, "limited by its own maximum");
        assert_eq!(second.resize(50), 30, "limited by the budget");
        assert!(!budget.has_headroom());
        assert_eq!(first.resize(60), 60);
        assert_eq!(second.resize(50), 40);
        drop((first, second));
        assert_eq!(budget.reservation(u64::MAX).resize(u64::MAX), 100);
        assert_eq!(Reservation::default().resize(1), 0);
    }
}
