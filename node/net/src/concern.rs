//! Faults of this process that last until a person repairs them, such as a file that fails to reload. A node reports them
//! to its leader, for `flotilla status`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Bounds a report, which is sent with every heartbeat.
const LISTED_MAX: usize = 8;
const CHARS_MAX: usize = 400;

static RAISED: Mutex<BTreeMap<u64, String>> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// One thing that can be at fault. The fault ends when its owner is dropped.
#[derive(Debug)]
pub struct Concern(u64);

impl Concern {
    /// Logs the message, unless the concern was already raised.
    pub fn raise(&self, message: &str) {
        let before = raised().insert(self.0, message.chars().take(CHARS_MAX).collect());
        if before.is_none() {
            tracing::warn!("{message}");
        }
    }

    /// Returns whether the concern was raised.
    pub fn clear(&self) -> bool {
        raised().remove(&self.0).is_some()
    }

    /// Raises the concern if there is a fault, and clears it otherwise.
    pub fn set(&self, fault: Option<impl AsRef<str>>) {
        match fault {
            Some(message) => self.raise(message.as_ref()),
            None => drop(self.clear()),
        }
    }

    /// Returns the messages of all concerns that are raised. Apps that share a file have the same one.
    pub fn all() -> Vec<String> {
        BTreeSet::from_iter(raised().values()).into_iter().take(LISTED_MAX).cloned().collect()
    }
}

impl Default for Concern {
    fn default() -> Self {
        Self(NEXT_ID.fetch_add(1, Relaxed))
    }
}

impl Drop for Concern {
    fn drop(&mut self) {
        self.clear();
    }
}

fn raised() -> MutexGuard<'static, BTreeMap<u64, String>> {
    RAISED.lock().unwrap_or_else(PoisonError::into_inner)
}
