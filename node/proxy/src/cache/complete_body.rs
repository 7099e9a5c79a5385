//! The storage of a response body that has been received completely.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_net::runtime::mapping::Mapping;

use super::memory::Reservation;

/// Minimum size of a cached body that gets a memory mapping of its own, from which it can be sent without a copy. For a
/// smaller body, creating the mapping and rounding it up to whole pages cost too much.
const MAPPED_BYTES_MIN: u64 = 64 * 1024;

/// A fully received response body in the HTTP cache. Its size counts toward the cache's memory use until the last
/// reference to its bytes is dropped.
#[derive(Clone)]
pub(crate) struct CompleteBody {
    pub(super) bytes: Bytes,
    /// The memory mapping that holds the cached response body; `None` if the body is on the heap.
    pub(super) mapping: Option<Arc<Mapping>>,
}

/// Holds the bytes of a fully cached response body ([`CompleteBody`]), together with their reservation in the cache's
/// memory budget.
struct Owner {
    storage: Storage,
    _memory: Reservation,
}

enum Storage {
    Heap(Vec<u8>),
    Mapped(Arc<Mapping>),
}

impl CompleteBody {
    /// Joins `parts` into the complete body of a cached response. `memory` is a reservation of cache memory of at least
    /// their total length; the body takes ownership of it and resizes it as needed. A large body is stored in a memory
    /// mapping, or on the heap if mapping fails.
    pub(super) fn new<'a>(parts: impl Iterator<Item = &'a [u8]> + Clone, mut memory: Reservation) -> Self {
        let length: u64 = parts.clone().map(|part| part.len() as u64).sum();
        let may_map = cfg!(target_os = "linux")
            && length >= MAPPED_BYTES_MIN
            && memory.grow_to(Mapping::memory_for(length));
        let mapping = may_map.then(|| Mapping::new(parts.clone())).flatten().map(Arc::new);
        let (storage, bytes) = match &mapping {
            Some(mapping) => (Storage::Mapped(Arc::clone(mapping)), Mapping::memory_for(length)),
            None => (Storage::Heap(parts.collect::<Vec<_>>().concat()), length),
        };
        memory.resize(bytes);
        Self { bytes: Bytes::from_owner(Owner { storage, _memory: memory }), mapping }
    }

    /// The length of the body in bytes.
    pub(super) fn length(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// The memory used by the cached response body, in bytes.
    pub(super) fn memory(&self) -> u64 {
        if self.mapping.is_some() { Mapping::memory_for(self.length()) } else { self.length() }
    }
}

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        match &self.storage {
            Storage::Heap(bytes) => bytes,
            Storage::Mapped(mapping) => mapping.bytes(),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::cache::memory::Budget;

    #[test]
    fn a_large_body_is_mapped_if_the_budget_has_room_for_its_last_page() {
        let (large, pages) = (MAPPED_BYTES_MIN + 1, Mapping::memory_for(MAPPED_BYTES_MIN + 1));
        for (length, limit, is_mapped, used) in
            [(100, pages, false, 100), (large, pages, true, pages), (large, pages - 1, false, large)]
        {
            let (budget, bytes) = (Arc::<Budget>::default(), vec![7; usize::try_from(length).unwrap()]);
            budget.set_limit(limit);
            let body = CompleteBody::new(bytes.chunks(60), budget.reserve(length));
            assert_eq!(body.bytes, bytes);
            assert_eq!((body.mapping.is_some(), body.memory(), budget.used()), (is_mapped, used, used));
            drop(body);
            assert_eq!(budget.used(), 0);
        }
    }
}
