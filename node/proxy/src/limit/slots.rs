//! Limits on optional work. They are per app and worker, so that one app's failing targets cost no other app anything.

use std::{cell::Cell, rc::Rc};

#[derive(Default)]
pub(crate) struct AppSlots {
    pub(crate) mirrors: Slots,
    /// For requests and sessions that back off because every endpoint refuses connections.
    pub(crate) connect_retries: Slots,
}

#[derive(Default)]
pub(crate) struct Slots(Rc<Cell<usize>>);

/// Released on drop.
pub(crate) struct Slot(Rc<Cell<usize>>);

impl Slots {
    pub(crate) fn try_acquire(&self, max: usize) -> Option<Slot> {
        (self.0.get() < max).then(|| {
            self.0.update(|used| used + 1);
            Slot(Rc::clone(&self.0))
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.update(|used| used - 1);
    }
}
