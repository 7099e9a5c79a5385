//! Fuzz target for corrupted records read from disk or received from peers.

use openraft::EntryPayload;

use super::{
    chunk::{ChunkError, Reassembler, split},
    snapshot,
};
use crate::{
    codec::{self, raft},
    fuzz::{EVERY_COMMAND, FLEET},
    types::{Entry, SnapshotMeta},
};

/// Fuzz target that decodes a corrupted Raft store record. The first byte of `data` selects the record type. The rest
/// is either a list of mutations, each a two-byte offset and a mask of bits to flip, or the raw bytes of a record from
/// an untrusted peer.
pub fn stored_records(data: &[u8]) {
    let Some((kind, rest)) = data.split_first() else { return };
    match kind % 4 {
        0 => check_round_trip(rest),
        1 => check_log_entry(rest),
        2 => check_snapshot_file(rest),
        _ => check_round_trip(&flip_bits(&raft::encode_entry(&sample_entry()), rest)),
    }
}

fn sample_entry() -> Entry {
    let batch = codec::decode_batch(&EVERY_COMMAND).expect("the sample batch is valid");
    Entry { log_id: Default::default(), payload: EntryPayload::Normal(batch) }
}

fn flip_bits(bytes: &[u8], mutations: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for &[high, low, bits] in mutations.as_chunks().0 {
        let offset = usize::from(u16::from_be_bytes([high, low])) % bytes.len();
        bytes[offset] ^= bits;
    }
    bytes
}

/// Checks that any Raft store record that decodes also survives an encode/decode round trip unchanged.
fn check_round_trip(bytes: &[u8]) {
    if let Ok(entry) = raft::decode_entry(bytes) {
        assert_eq!(raft::decode_entry(&raft::encode_entry(&entry)), Ok(entry));
    }
    if let Ok(meta) = raft::decode_snapshot_meta(bytes) {
        assert_eq!(raft::decode_snapshot_meta(&raft::encode_snapshot_meta(&meta)), Ok(meta));
    }
    if let Ok(membership) = raft::decode_membership(bytes) {
        assert_eq!(raft::decode_membership(&raft::encode_membership(&membership)), Ok(membership));
    }
    if let Ok(vote) = raft::decode_vote(bytes) {
        assert_eq!(raft::decode_vote(&raft::encode_vote(&vote)), Ok(vote));
    }
    if let Ok(fleet) = codec::decode_fleet(bytes) {
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(&fleet)), Ok(fleet));
    }
    if let Ok(results) = codec::decode_results(bytes) {
        assert_eq!(codec::decode_results(&codec::encode_results(&results)), Ok(results));
    }
}

/// Corrupts a log entry as stored in sled, keys included, and checks that it is either rejected or read back unchanged.
fn check_log_entry(mutations: &[u8]) {
    let (index, entry) = (7, raft::encode_entry(&sample_entry()));
    let chunks: Vec<_> = split(index, &entry).collect();
    let written: Vec<u8> = chunks.iter().flat_map(|(key, value)| [&key[..], value].concat()).collect();
    let read = flip_bits(&written, mutations);
    let mut rest = &read[..];
    let mut reassembler = Reassembler::default();
    let mut entries = Vec::new();
    let result: Result<(), ChunkError> = chunks.iter().try_for_each(|(key, value)| {
        let (key, tail) = rest.split_at(key.len());
        let (value, tail) = tail.split_at(value.len());
        rest = tail;
        entries.extend(reassembler.feed(key, value)?);
        Ok(())
    });
    if result.is_ok() && reassembler.finish().is_ok() {
        assert_eq!(entries, [(index, entry)]);
    }
}

fn check_snapshot_file(mutations: &[u8]) {
    let mut meta = SnapshotMeta::default();
    meta.snapshot_id = snapshot::id(&meta, &FLEET);
    let written = snapshot::encode(&meta, &FLEET);
    let read = flip_bits(&written, mutations);
    if let Ok(contents) = snapshot::decode(&read) {
        assert_eq!((contents.meta, &contents.body), (meta, &*FLEET));
        assert_eq!(read, written);
    }
}
