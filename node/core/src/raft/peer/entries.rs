//! The form in which log entries are sent to members. Each is encoded and compressed once for all of them.
//!
//! An entry that changes an app has a part for each of its nodes, and is sent to each node. Those parts are nearly equal,
//! so compression keeps the traffic from growing with the square of the cluster's size.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use flotilla_raft_store::{
    codec::raft::encode_entry,
    types::{Entry, LogId},
};
use zstd::zstd_safe;

use super::MESSAGE_BYTES_MAX;
use crate::error::MalformedMessage;

/// Maximum number of encoded Raft log entries that are cached. The oldest are dropped first.
const ENTRIES_MAX: usize = 64;
/// Maximum size of all cached encodings of Raft log entries, in bytes. The oldest are dropped first.
const BYTES_MAX: usize = 4 << 20;
/// A smaller entry is never compressed, because that saves too little.
const COMPRESSED_BYTES_MIN: usize = 256;

/// Replaces each compressed entry by its content. A zstd frame cannot begin with an entry's format byte.
pub fn decompress(entries: &mut [Vec<u8>]) -> Result<(), MalformedMessage> {
    let mut bytes_left = MESSAGE_BYTES_MAX;
    for entry in entries {
        let Some(length) = content_length(entry) else { continue };
        let malformed =
            |why: &dyn std::fmt::Display| MalformedMessage(format!("compressed log entry: {why}"));
        bytes_left = bytes_left.checked_sub(length).ok_or_else(|| malformed(&"it is too large"))?;
        *entry = zstd::bulk::decompress(entry, length).map_err(|error| malformed(&error))?;
    }
    Ok(())
}

/// Returns the size of these entries after [`decompress`].
pub(super) fn plain_bytes(entries: &[Vec<u8>]) -> usize {
    entries.iter().map(|entry| content_length(entry).unwrap_or(entry.len())).sum()
}

fn content_length(entry: &[u8]) -> Option<usize> {
    zstd_safe::get_frame_content_size(entry).ok()??.try_into().ok()
}

/// A cache of the encodings of the newest Raft log entries. It needs no invalidation, because entries with the same log
/// id have the same content (Raft §5.3).
#[derive(Default)]
pub(crate) struct EntryEncoder(Mutex<BTreeMap<LogId, Vec<u8>>>);

impl EntryEncoder {
    pub(crate) fn encode(&self, entry: &Entry) -> Vec<u8> {
        let encode = || {
            let plain = encode_entry(entry);
            if plain.len() < COMPRESSED_BYTES_MIN {
                return plain;
            }
            zstd::bulk::compress(&plain, 1)
                .ok()
                .filter(|compressed| compressed.len() < plain.len())
                .unwrap_or(plain)
        };
        let mut cache = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let encoded = cache.entry(entry.log_id).or_insert_with(encode).clone();
        while cache.len() > ENTRIES_MAX || cache.values().map(Vec::len).sum::<usize>() > BYTES_MAX {
            cache.pop_first();
        }
        encoded
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Batch, Change, Command, GenerationId, NodeId, Timestamp, Transition};
    use flotilla_spec::AppName;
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

    #[test]
    fn similar_parts_are_compressed_and_plain_entries_are_read_too() {
        let forget = |node| {
            let (app, generation) = (AppName::parse("shop").unwrap(), GenerationId(4711));
            let transition = Transition::Forget { node: NodeId(node), app, generation };
            Command {
                request: None,
                time: Timestamp(1 << 40),
                change: Change::Coordinate { term: 3, transition },
            }
        };
        let payload = EntryPayload::Normal(Batch((1..=100).map(forget).collect()));
        let (entry, encoder) = (Entry { log_id: LogId::default(), payload }, EntryEncoder::default());
        let plain = encode_entry(&entry);
        let mut entries = [encoder.encode(&entry), plain.clone()];
        assert!(entries[0].len() * 10 < plain.len(), "{} of {} bytes", entries[0].len(), plain.len());
        assert_eq!(plain_bytes(&entries), 2 * plain.len());
        decompress(&mut entries).unwrap();
        assert_eq!(entries, [plain.clone(), plain]);
    }

    #[test]
    fn truncated_and_oversized_entries_are_rejected() {
        let half = zstd::bulk::compress(&vec![1; MESSAGE_BYTES_MAX / 2 + 1], 1).unwrap();
        assert!(decompress(&mut [half[..half.len() - 1].to_vec()]).is_err());
        assert!(decompress(&mut [half.clone(), half]).unwrap_err().0.contains("too large"));
    }
}
