//! The memory budget of requests. A request reserves what it may come to hold before it begins.
//!
//! An app may hold a multiple of what is still free (dynamic thresholds, Choudhury and Hahne 1998). So the app that uses
//! the most is refused first, and leaves room for the others, without a table of shares.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// How many times the free amount of a resource one app may hold on one worker.
pub(crate) const SHARE_FACTOR: u64 = 4;
/// What an app may hold on each worker however little is free: a few small requests.
const GUARANTEED_BYTES: u64 = 512 << 10;
/// Workers publish their reservations in steps of this size, so that most requests write no shared counter.
const STEP_BYTES: u64 = 256 << 10;

/// What happens to a request that does not get the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// It is refused.
    Required,
    /// It does without, for example uncompressed. Such memory is denied first.
    Optional,
    /// It has begun, and is reset because its peer does not read. Such memory is denied last.
    Backlog,
}

pub(crate) struct MemoryBudget {
    /// What the rest of the process leaves for requests and the cache.
    available: AtomicU64,
    /// The same for [`Need::Backlog`], which may also use most of the safety margin.
    ceiling: AtomicU64,
    reserved: AtomicU64,
}

/// One worker's part of the [`MemoryBudget`].
pub(crate) struct WorkerBudget {
    shared: Arc<MemoryBudget>,
    reserved: Cell<u64>,
    published: Cell<u64>,
}

/// What one app holds on one worker.
pub(crate) struct Account {
    budget: Rc<WorkerBudget>,
    reserved: Cell<u64>,
}

/// Memory that counts as used until this is dropped.
pub(crate) struct Reservation {
    account: Rc<Account>,
    bytes: u64,
}

/// Like [`Reservation`], for bytes that belong to no worker.
pub(crate) struct SharedReservation<'a>(&'a MemoryBudget, u64);

/// The memory of a connection that holds data only while its peer does not read.
#[derive(Default)]
pub(crate) struct Backlog(Option<Reservation>);

impl Backlog {
    /// See [`Reservation::hold`]. `account` is called when the first bytes are held.
    #[inline]
    pub(crate) fn hold(&mut self, bytes: u64, account: impl FnOnce() -> Rc<Account>) -> bool {
        bytes == 0 && self.0.is_none() || self.0.get_or_insert_with(|| account().reservation()).hold(bytes)
    }
}

impl MemoryBudget {
    pub(crate) fn unlimited() -> Self {
        let [available, ceiling, reserved] = [u64::MAX / 2, u64::MAX / 2, 0].map(AtomicU64::new);
        Self { available, ceiling, reserved }
    }

    /// Whether an app may hold `held` bytes, of which `more` are new.
    #[inline]
    fn admits(&self, need: Need, held: u64, more: u64) -> bool {
        let (limit, factor, guaranteed) = match need {
            Need::Optional => (&self.available, 1, 0),
            Need::Required => (&self.available, SHARE_FACTOR, GUARANTEED_BYTES),
            Need::Backlog => (&self.ceiling, SHARE_FACTOR * SHARE_FACTOR, GUARANTEED_BYTES),
        };
        let free = limit.load(Relaxed).saturating_sub(self.reserved()).saturating_sub(more);
        held <= free.saturating_mul(factor).max(guaranteed)
    }

    pub(crate) fn reserved(&self) -> u64 {
        self.reserved.load(Relaxed)
    }

    /// Reserves memory for work outside of requests; `None` if less is free.
    pub(crate) fn reserve(&self, bytes: u64) -> Option<SharedReservation<'_>> {
        let add = |reserved: u64| Some(reserved + bytes).filter(|sum| *sum <= self.available.load(Relaxed));
        self.reserved.try_update(Relaxed, Relaxed, add).ok()?;
        Some(SharedReservation(self, bytes))
    }

    pub(crate) fn set_available(&self, bytes: u64) {
        self.available.store(bytes, Relaxed);
    }

    pub(crate) fn set_ceiling(&self, bytes: u64) {
        self.ceiling.store(bytes, Relaxed);
    }

    pub(crate) fn free(&self) -> u64 {
        self.available.load(Relaxed).saturating_sub(self.reserved())
    }
}

impl WorkerBudget {
    pub(crate) fn new(shared: Arc<MemoryBudget>) -> Self {
        Self { shared, reserved: Cell::new(0), published: Cell::new(0) }
    }

    #[inline]
    fn set_reserved(&self, bytes: u64) {
        self.reserved.set(bytes);
        if self.published.get().wrapping_sub(bytes) > 2 * STEP_BYTES {
            let before = self.published.replace(bytes + STEP_BYTES);
            self.shared.reserved.fetch_add(self.published.get().wrapping_sub(before), Relaxed);
        }
    }
}

impl Account {
    pub(crate) fn new(budget: &Rc<WorkerBudget>) -> Rc<Self> {
        Rc::new(Self { budget: Rc::clone(budget), reserved: Cell::new(0) })
    }

    /// Returns an empty reservation.
    #[inline]
    pub(crate) fn reservation(self: &Rc<Self>) -> Reservation {
        Reservation { account: Rc::clone(self), bytes: 0 }
    }
}

impl Reservation {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reserves `more` bytes. Returns false, and changes nothing, if the app may not have them.
    #[inline]
    #[must_use]
    pub(crate) fn grow(&mut self, more: u64, need: Need) -> bool {
        let Account { budget, reserved } = &*self.account;
        let is_admitted = budget.shared.admits(need, reserved.get().saturating_add(more), more);
        if is_admitted {
            self.resize(self.bytes + more);
        }
        is_admitted
    }

    /// Changes the size to what a stream holds for its peer. Returns false if the stream must be reset instead.
    #[inline]
    #[must_use]
    pub(crate) fn hold(&mut self, bytes: u64) -> bool {
        if bytes > self.bytes {
            return self.grow(bytes - self.bytes, Need::Backlog);
        }
        self.resize(bytes);
        true
    }

    /// Changes the size whatever is free, for a request that has begun.
    #[inline]
    pub(crate) fn resize(&mut self, bytes: u64) {
        let (Account { budget, reserved }, before) =
            (&*self.account, std::mem::replace(&mut self.bytes, bytes));
        reserved.set(reserved.get() - before + bytes);
        budget.set_reserved(budget.reserved.get() - before + bytes);
    }
}

impl Drop for SharedReservation<'_> {
    fn drop(&mut self) {
        self.0.reserved.fetch_sub(self.1, Relaxed);
    }
}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn fill(account: &Rc<Account>, need: Need) -> Reservation {
        let mut all = account.reservation();
        while all.grow(MIB, need) {}
        all
    }

    #[test]
    fn the_app_that_holds_the_most_is_refused_first() {
        let shared = Arc::new(MemoryBudget::unlimited());
        shared.set_available(101 * MIB);
        let worker = Rc::new(WorkerBudget::new(Arc::clone(&shared)));
        let [first, second, quiet] = [(); 3].map(|()| Account::new(&worker));
        assert_eq!(fill(&first, Need::Optional).bytes, 50 * MIB);
        let held = [fill(&first, Need::Required), fill(&second, Need::Required)];
        assert_eq!(held.each_ref().map(|all| all.bytes / MIB), [80, 16]);
        assert!(quiet.reservation().grow(3 * MIB, Need::Required));
        assert!(!quiet.reservation().grow(u64::MAX, Need::Required));
        shared.set_ceiling(113 * MIB);
        assert_eq!(fill(&first, Need::Backlog).bytes, 11 * MIB, "streams that have begun are denied last");
        shared.set_available(0);
        assert!(quiet.reservation().grow(GUARANTEED_BYTES, Need::Required));
        assert!(!quiet.reservation().grow(1, Need::Optional));
        drop(held);
        assert!(shared.reserved() <= 2 * STEP_BYTES);
    }
}
