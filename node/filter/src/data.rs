//! A bounded map for the shared data of filters.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use crate::abi::Status;

/// Maximum size of the shared data of an app's filters, and also of their queues, in bytes.
pub(crate) const BYTES_MAX: usize = 64 << 20;
/// The memory of an entry or a queue item besides its content, in bytes.
pub(crate) const OVERHEAD_BYTES: usize = 96;

#[derive(Default)]
pub(crate) struct Data {
    pub(crate) entries: BTreeMap<Arc<[u8]>, Entry>,
    /// The version of the latest write.
    clock: u64,
    /// During a hot restart, the keys that must be sent to the new process again.
    pub(crate) changed: Weak<Mutex<BTreeSet<Vec<u8>>>>,
    /// The keys with an empty value, which is how SDKs remove one. Others use it as a value, so it stays while there is room.
    empty: BTreeSet<Arc<[u8]>>,
    bytes: usize,
}

pub(crate) struct Entry {
    pub(crate) value: Box<[u8]>,
    pub(crate) version: u64,
    /// Whether a filter of this process has written it.
    pub(crate) is_local: bool,
}

impl Data {
    pub(crate) fn new_entry(&mut self, value: &[u8]) -> Entry {
        self.clock += 1;
        Entry { value: value.into(), version: self.clock, is_local: true }
    }

    pub(crate) fn insert(&mut self, key: &[u8], entry: Entry) -> Result<(), Status> {
        let size = |entry: &Entry| OVERHEAD_BYTES + key.len() + entry.value.len();
        while self.bytes - self.entries.get(key).map_or(0, size) + size(&entry) > BYTES_MAX {
            let evicted = self.empty.pop_first().ok_or(Status::InternalFailure)?;
            self.remove(&evicted);
        }
        // A published private write keeps the version, and the new process has its own.
        if let Some(changed) = self.changed.upgrade()
            && entry.version > self.entries.get(key).map_or(0, |old| old.version)
        {
            lock(&changed).insert(key.to_vec());
        }
        let key = self.remove(key).unwrap_or_else(|| key.into());
        self.bytes += size(&entry);
        self.empty.extend(entry.value.is_empty().then(|| Arc::clone(&key)));
        self.entries.insert(key, entry);
        Ok(())
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Arc<[u8]>> {
        let (key, entry) = self.entries.remove_entry(key)?;
        self.bytes -= OVERHEAD_BYTES + key.len() + entry.value.len();
        self.empty.remove(&key);
        Some(key)
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
