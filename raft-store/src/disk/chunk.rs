//! Stores each Raft log entry in the sled database as chunks of at most 4 KiB, each with a format byte and a CRC.
//!
//! Larger values would not be durable: sled moves values of 16 KiB or more, and the leaf pages that hold them, into
//! separate blob files that it never syncs. With 4 KiB values, no blob file has been observed.

use std::ops::Range;

pub(super) const CHUNK_BYTES_MAX: usize = 4_096;

/// First byte of the key of every Raft log entry. No other key in the sled tree starts with it.
const ENTRY_PREFIX: u8 = b'e';
const FORMAT: u8 = 1;
/// Size in bytes of the header of each chunk in which a Raft log entry is stored: format byte, CRC, and the entry's
/// number of chunks.
const HEADER_BYTES: usize = 1 + 4 + 2;
const KEY_BYTES: usize = 1 + 8 + 2;

type Key = [u8; KEY_BYTES];

/// Why a stored chunk of a Raft log entry, or an entry reassembled from chunks, is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChunkError {
    #[error("the key of a log chunk is malformed")]
    MalformedKey,
    #[error("log entry {index} part {part} is shorter than its header")]
    Truncated { index: u64, part: u16 },
    #[error("log entry {index} part {part} has unknown format {format}")]
    UnknownFormat { index: u64, part: u16, format: u8 },
    #[error("checksum mismatch in log entry {index} part {part}")]
    ChecksumMismatch { index: u64, part: u16 },
    #[error("log entry {index} is missing a part")]
    MissingPart { index: u64 },
}

/// The database key of one chunk of a Raft log entry. The log index and chunk number are big-endian, so that sled's
/// byte order matches log order.
pub(super) fn key(index: u64, part: u16) -> Key {
    let mut key = [ENTRY_PREFIX; KEY_BYTES];
    key[1..9].copy_from_slice(&index.to_be_bytes());
    key[9..].copy_from_slice(&part.to_be_bytes());
    key
}

/// The database key range that covers all chunks of the Raft log entries in `indexes`.
pub(super) fn keys(indexes: Range<u64>) -> Range<Key> {
    key(indexes.start, 0)..key(indexes.end, 0)
}

pub(super) fn parse_key(key: &[u8]) -> Result<(u64, u16), ChunkError> {
    match key {
        &[ENTRY_PREFIX, a, b, c, d, e, f, g, h, x, y] => {
            Ok((u64::from_be_bytes([a, b, c, d, e, f, g, h]), u16::from_be_bytes([x, y])))
        }
        _ => Err(ChunkError::MalformedKey),
    }
}

/// Splits a Raft log entry into chunks, and returns the database key and value of each. An empty entry still has one
/// chunk.
///
/// Panics above 256 MiB, about a hundred times the maximum entry size.
pub(super) fn split(index: u64, entry: &[u8]) -> impl Iterator<Item = (Key, Vec<u8>)> {
    let parts = entry.len().div_ceil(CHUNK_BYTES_MAX).max(1);
    let parts = u16::try_from(parts).expect("an entry is far smaller than 65,535 chunks");
    (0..parts).map(move |part| {
        let from = usize::from(part) * CHUNK_BYTES_MAX;
        let bytes = &entry[from..entry.len().min(from + CHUNK_BYTES_MAX)];
        let key = key(index, part);
        let mut value = Vec::with_capacity(HEADER_BYTES + bytes.len());
        value.push(FORMAT);
        value.extend(checksum(FORMAT, &key, parts, bytes).to_be_bytes());
        value.extend(parts.to_be_bytes());
        value.extend(bytes);
        (key, value)
    })
}

/// Reassembles log entries from their chunks, which must be fed in key order.
#[derive(Debug, Default)]
pub(super) struct Reassembler {
    partial: Option<PartialEntry>,
}

#[derive(Debug)]
struct PartialEntry {
    index: u64,
    parts: u16,
    parts_seen: u16,
    bytes: Vec<u8>,
}

impl Reassembler {
    /// Adds the next chunk of a Raft log entry. Returns the entry's index and bytes if the chunk completes it.
    pub(super) fn feed(&mut self, key: &[u8], value: &[u8]) -> Result<Option<(u64, Vec<u8>)>, ChunkError> {
        let (index, part) = parse_key(key)?;
        let (parts, bytes) = decode_chunk(index, part, key, value)?;
        let mut partial = match self.partial.take() {
            None if part == 0 => PartialEntry { index, parts, parts_seen: 0, bytes: Vec::new() },
            Some(partial) if (partial.index, partial.parts_seen, partial.parts) == (index, part, parts) => {
                partial
            }
            Some(PartialEntry { index, .. }) => return Err(ChunkError::MissingPart { index }),
            None => return Err(ChunkError::MissingPart { index }),
        };
        partial.bytes.extend_from_slice(bytes);
        partial.parts_seen += 1;
        if partial.parts_seen == partial.parts {
            return Ok(Some((index, partial.bytes)));
        }
        self.partial = Some(partial);
        Ok(None)
    }

    /// Checks that no Raft log entry is left partly reassembled after the last chunk has been read.
    pub(super) fn finish(self) -> Result<(), ChunkError> {
        match self.partial {
            None => Ok(()),
            Some(PartialEntry { index, .. }) => Err(ChunkError::MissingPart { index }),
        }
    }
}

fn decode_chunk<'a>(
    index: u64,
    part: u16,
    key: &[u8],
    value: &'a [u8],
) -> Result<(u16, &'a [u8]), ChunkError> {
    let [format, a, b, c, d, x, y, bytes @ ..] = value else {
        return Err(ChunkError::Truncated { index, part });
    };
    let parts = u16::from_be_bytes([*x, *y]);
    if u32::from_be_bytes([*a, *b, *c, *d]) != checksum(*format, key, parts, bytes) {
        return Err(ChunkError::ChecksumMismatch { index, part });
    }
    if *format != FORMAT {
        return Err(ChunkError::UnknownFormat { index, part, format: *format });
    }
    Ok((parts, bytes))
}

/// Computes the CRC of one chunk of a Raft log entry and its database key, so that a chunk stored under the wrong key
/// is detected. It also covers any format number but the first, so that a damaged one is not taken for a newer format.
fn checksum(format: u8, key: &[u8], parts: u16, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    if format != 1 {
        hasher.update(&[format]);
    }
    hasher.update(key);
    hasher.update(&parts.to_be_bytes());
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests;
