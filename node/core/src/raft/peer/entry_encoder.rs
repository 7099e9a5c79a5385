//! Encodes each log entry once for all members to which the leader sends it.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use flotilla_raft_store::{
    codec::raft::encode_entry,
    types::{Entry, LogId},
};

/// Maximum number of encoded Raft log entries that are cached. The oldest are dropped first.
const ENTRIES_MAX: usize = 64;
/// Maximum size of all cached encodings of Raft log entries, in bytes. The oldest are dropped first.
const BYTES_MAX: usize = 4 << 20;

/// A cache of the encodings of the newest Raft log entries. It needs no invalidation, because entries with the same log
/// id have the same content (Raft §5.3).
#[derive(Default)]
pub(super) struct EntryEncoder(Mutex<BTreeMap<LogId, Vec<u8>>>);

impl EntryEncoder {
    pub(super) fn encode(&self, entry: &Entry) -> Vec<u8> {
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let encoded = cache.entry(entry.log_id).or_insert_with(|| encode_entry(entry)).clone();
        while cache.len() > ENTRIES_MAX || cache.values().map(Vec::len).sum::<usize>() > BYTES_MAX {
            cache.pop_first();
        }
        encoded
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::NodeId;
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;

    #[test]
    fn the_cache_is_bounded_and_distinguishes_terms() {
        let encoder = EntryEncoder::default();
        for (term, index) in (0..100).map(|index| (1, index)).chain([(1, 99), (2, 99), (1, 0)]) {
            let log_id = LogId::new(CommittedLeaderId::new(term, NodeId(1)), index);
            let entry = Entry { log_id, payload: EntryPayload::Blank };
            assert_eq!(encoder.encode(&entry), encode_entry(&entry));
        }
        assert_eq!(encoder.0.lock().unwrap().len(), ENTRIES_MAX);
    }
}
