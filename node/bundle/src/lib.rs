//! Bundles: the static files of a site as one immutable file, named by its digest.
//!
//! The CLI makes a [`Pack`] of a directory, each node keeps its copies in a [`Store`], and the proxy reads a [`Bundle`].
//! Every function that returns an `io::Result` may block, and reports damage as `InvalidData`.
//!
//! This crate is internal to Flotilla, and its API may change in any version.

use std::{
    io,
    sync::{Mutex, MutexGuard, PoisonError},
};

mod bundle;
mod index;
mod pack;
mod residency;
mod store;
#[cfg(test)]
mod tests;
mod verifier;

pub use bundle::Bundle;
pub use index::{Entry, Index};
pub use pack::Pack;
pub use residency::WINDOW_BYTES;
pub use store::{Slot, Store};
pub use verifier::Verifier;

/// A larger directory is refused. A node needs about 100 bytes of memory for each file that it serves.
pub const FILES_MAX: usize = 250_000;

/// Whether a file or directory of this name is served.
pub fn is_visible(name: &[u8]) -> bool {
    name.first().is_some_and(|first| *first != b'.') || name == b".well-known"
}

fn damaged(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
