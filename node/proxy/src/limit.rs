//! Limits on open connections, concurrent requests and request rates.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) mod admission;
mod buckets;
pub(crate) mod memory;
pub(crate) mod rate_limit;
pub(crate) mod semaphore;
pub mod shared;
pub(crate) mod slots;
pub(crate) mod top_keys;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
