//! A cache of the newest log entries. openraft reads every entry once to apply it, and on the leader once more for each
//! other member. Without the cache, each of these reads would take a blocking thread, and parse the entry again.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use crate::{codec, types::Entry};

/// Maximum number of cached Raft log entries. Older ones are read from disk.
const ENTRIES_MAX: usize = 128;
/// Maximum encoded size of all cached Raft log entries, in bytes. Older ones are read from disk.
const BYTES_MAX: usize = 1 << 20;
/// Maximum number of earlier reads that are kept for reuse. Those of the oldest entries are dropped first.
const SPARES_MAX: usize = 8;

/// Consecutive entries at the end of the Raft log, each with its encoded size in bytes.
#[derive(Debug, Default)]
pub(super) struct LogTail {
    entries: VecDeque<(Arc<Entry>, usize)>,
    bytes: usize,
    /// The results of earlier reads, by their first and last index. They are kept until the log changes.
    spares: BTreeMap<(u64, u64), Vec<Entry>>,
}

impl LogTail {
    /// Caches a Raft log entry. It is decoded from its stored form, so that the leader applies exactly what the other
    /// members do.
    pub(super) fn push(&mut self, encoded: &[u8]) {
        let Some(Ok(entry)) = (encoded.len() <= BYTES_MAX).then(|| codec::raft::decode_entry(encoded)) else {
            return self.clear();
        };
        if self.indexes().end != entry.log_id.index {
            self.clear();
        }
        self.spares.clear();
        self.bytes += encoded.len();
        self.entries.push_back((Arc::new(entry), encoded.len()));
        while (self.bytes > BYTES_MAX || self.entries.len() > ENTRIES_MAX)
            && let Some((_, bytes)) = self.entries.pop_front()
        {
            self.bytes -= bytes;
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn put_spare(&mut self, entries: Vec<Entry>) {
        let Some((first, last)) = entries.first().zip(entries.last()) else { return };
        self.spares.insert((first.log_id.index, last.log_id.index), entries);
        if self.spares.len() > SPARES_MAX {
            self.spares.pop_first();
        }
    }

    /// Takes the longest spare that is a prefix of `indexes`.
    pub(super) fn take_spare(&mut self, Range { start, end }: Range<u64>) -> Option<Vec<Entry>> {
        let longest = *self.spares.range((start, 0)..(start, end)).next_back()?.0;
        self.spares.remove(&longest)
    }

    /// Returns the Raft log entries with the given indexes; `None` unless all of them are cached, and their encoded size
    /// is at most `bytes_max`.
    pub(super) fn get(&self, indexes: &Range<u64>, bytes_max: usize) -> Option<Vec<Arc<Entry>>> {
        let cached = self.indexes();
        let wanted = self.entries.iter().filter(|(entry, _)| indexes.contains(&entry.log_id.index));
        let bytes: usize = wanted.clone().map(|(_, bytes)| bytes).sum();
        (bytes <= bytes_max && cached.start <= indexes.start && indexes.end <= cached.end)
            .then(|| wanted.map(|(entry, _)| Arc::clone(entry)).collect())
    }

    fn indexes(&self) -> Range<u64> {
        let first = self.entries.front().map_or(0, |(entry, _)| entry.log_id.index);
        first..first + self.entries.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, EntryPayload};

    use super::*;
    use crate::{NodeId, types::LogId};

    fn push(tail: &mut LogTail, indexes: Range<u64>) {
        for index in indexes {
            let log_id = LogId::new(CommittedLeaderId::new(1, NodeId(1)), index);
            tail.push(&codec::raft::encode_entry(&Entry { log_id, payload: EntryPayload::Blank }));
        }
    }

    #[test]
    fn a_range_is_returned_completely_or_not_at_all() {
        let mut tail = LogTail::default();
        push(&mut tail, 0..200);
        let first_and_count = |indexes, bytes_max| {
            tail.get(&indexes, bytes_max).map(|entries| (entries[0].log_id.index, entries.len()))
        };
        assert_eq!(first_and_count(72..200, usize::MAX), Some((72, ENTRIES_MAX)));
        assert_eq!(first_and_count(100..102, usize::MAX), Some((100, 2)));
        assert_eq!(first_and_count(100..102, 1), None);
        assert_eq!(first_and_count(71..80, usize::MAX), None);
        assert_eq!(first_and_count(199..201, usize::MAX), None);
    }

    #[test]
    fn a_gap_an_overwrite_or_an_oversized_entry_drops_the_earlier_entries() {
        let mut tail = LogTail::default();
        for indexes in [1..5, 10..15, 12..13] {
            push(&mut tail, indexes.clone());
            assert_eq!(tail.indexes(), indexes);
        }
        tail.push(&vec![0; BYTES_MAX + 1]);
        assert!(tail.indexes().is_empty());
    }
}
