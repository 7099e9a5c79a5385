//! Stores a small record outside sled, in a pair of files (slots) named `name.a` and `name.b`.
//!
//! A slot is a one-block file that is overwritten in place. Its size never changes, so `fdatasync` writes one block and
//! no metadata. Each record has a sequence number and a CRC, and the valid record with the highest number wins. There
//! are two write modes:
//!
//! - `save_both` (identity and vote) writes and syncs one slot, then the other. If any *single* slot is corrupted
//!   later, the other still holds the last acknowledged record. One bad slot therefore never restores an older vote, as
//!   it would with simple alternation.
//! - `put` + `sync` (the log's high-water mark) writes to one slot any number of times without syncing, and switches
//!   slots only once that slot is durable. The last synced record is never overwritten.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read},
    marker::PhantomData,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use prost::Message;

const SLOT_BYTES: usize = 4_096;
const MAGIC: &[u8; 4] = b"flot";
/// Header size in bytes of a Raft metadata file: magic, format, CRC, length, sequence number.
const HEADER_BYTES: usize = 4 + 1 + 4 + 4 + 8;

#[derive(Debug)]
pub(super) struct AbFile<R> {
    files: [File; 2],
    sequence: u64,
    /// Index of the file that the next write (`put`) goes to, in the pair of redundant files that store one record,
    /// such as the Raft vote.
    write_slot: usize,
    format: u8,
    record: PhantomData<R>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum SlotError {
    /// Neither of the two redundant files that store a record, such as the Raft vote, exists.
    #[error("neither {0} nor its second copy exists")]
    Absent(PathBuf),
    #[error("neither {0} nor its second copy contains a valid record")]
    Damaged(PathBuf),
    #[error("{path} has unknown format {format}")]
    Newer { path: PathBuf, format: u8 },
    #[error("record of {bytes} bytes does not fit into a slot")]
    TooLarge { bytes: usize },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl<R: Message + Default> AbFile<R> {
    /// Creates the two redundant files that store a Raft metadata record, and syncs them to disk. The caller must sync
    /// the directory.
    pub(super) fn create(dir: &Path, name: &str, format: u8, record: &R) -> Result<Self, SlotError> {
        let create_file =
            |path: PathBuf| OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path);
        let files = paths(dir, name).map(create_file);
        let [a, b] = files;
        let mut slots = Self { files: [a?, b?], sequence: 0, write_slot: 0, format, record: PhantomData };
        slots.save_both(record)?;
        for file in &slots.files {
            file.sync_all()?;
        }
        Ok(slots)
    }

    /// Reads a record that is stored redundantly in two files, and returns the newest valid copy. Writes nothing, so it
    /// needs no lock.
    pub(super) fn read(dir: &Path, name: &str, format: u8) -> Result<R, SlotError> {
        let (_, _, record) = read_newest(&paths(dir, name), format)?;
        Ok(record)
    }

    /// Opens for writing the two files that hold redundant copies of a small persistent record, and repairs a damaged
    /// or missing one.
    pub(super) fn open(dir: &Path, name: &str, format: u8) -> Result<(Self, R), SlotError> {
        let paths = paths(dir, name);
        let (slot, sequence, record) = read_newest(&paths, format)?;
        let open = |path: &PathBuf| {
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
        };
        let files = [open(&paths[0])?, open(&paths[1])?];
        // The record just read may exist only in the page cache. Once it is durable in the other slot, this slot can
        // safely be overwritten.
        let slots = Self { files, sequence, write_slot: slot, format, record: PhantomData };
        slots.write(1 - slot, &record)?;
        slots.files[1 - slot].sync_all()?;
        Ok((slots, record))
    }

    /// Writes a Raft metadata record to both of its redundant files, one after the other; it is durable in both when
    /// the function returns.
    pub(super) fn save_both(&mut self, record: &R) -> Result<(), SlotError> {
        self.sequence += 1;
        for slot in [self.write_slot, 1 - self.write_slot] {
            self.write(slot, record)?;
            self.files[slot].sync_data()?;
        }
        Ok(())
    }

    /// Writes a Raft metadata record to its file without fsync: until `sync` is called, the record survives a crash of
    /// the process but not of the machine.
    pub(super) fn put(&mut self, record: &R) -> Result<(), SlotError> {
        self.sequence += 1;
        self.write(self.write_slot, record)
    }

    /// Fsyncs the file that holds the most recently written Raft metadata record, which makes that record durable.
    pub(super) fn sync(&mut self) -> Result<(), SlotError> {
        self.files[self.write_slot].sync_data()?;
        self.write_slot = 1 - self.write_slot;
        Ok(())
    }

    fn write(&self, slot: usize, record: &R) -> Result<(), SlotError> {
        let bytes = encode(self.format, self.sequence, &record.encode_to_vec())?;
        self.files[slot].write_all_at(&bytes, 0)?;
        Ok(())
    }
}

fn paths(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["a", "b"].map(|slot| dir.join(format!("{name}.{slot}")))
}

fn read_newest<R: Message + Default>(paths: &[PathBuf; 2], format: u8) -> Result<(usize, u64, R), SlotError> {
    let mut best: Option<(usize, u64, R)> = None;
    let mut present = false;
    for (slot, path) in paths.iter().enumerate() {
        let mut bytes = Vec::new();
        match File::open(path) {
            Ok(file) => file.take(SLOT_BYTES as u64).read_to_end(&mut bytes)?,
            Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
            Err(err) => return Err(err.into()),
        };
        present = true;
        let Some((found, sequence, body)) = decode(&bytes) else { continue };
        if found > format {
            return Err(SlotError::Newer { path: path.clone(), format: found });
        }
        let Ok(record) = R::decode(body) else { continue };
        if best.as_ref().is_none_or(|(_, newest, _)| *newest < sequence) {
            best = Some((slot, sequence, record));
        }
    }
    best.ok_or_else(|| match present {
        true => SlotError::Damaged(paths[0].clone()),
        false => SlotError::Absent(paths[0].clone()),
    })
}

fn encode(format: u8, sequence: u64, body: &[u8]) -> Result<Vec<u8>, SlotError> {
    let too_large = || SlotError::TooLarge { bytes: body.len() };
    let len = u32::try_from(body.len()).map_err(|_| too_large())?;
    if body.len() > SLOT_BYTES - HEADER_BYTES {
        return Err(too_large());
    }
    let mut bytes = Vec::with_capacity(SLOT_BYTES);
    bytes.extend(MAGIC);
    bytes.push(format);
    bytes.extend([0; 4]);
    bytes.extend(len.to_be_bytes());
    bytes.extend(sequence.to_be_bytes());
    bytes.extend(body);
    bytes.resize(SLOT_BYTES, 0);
    let checksum = checksum(&bytes);
    bytes[5..9].copy_from_slice(&checksum.to_be_bytes());
    Ok(bytes)
}

/// Decodes the format version, sequence number and body of one of the Raft store's record files; `None` if it is
/// corrupt. The framing is the same in all versions, so an older binary can distinguish a newer format from corruption.
fn decode(bytes: &[u8]) -> Option<(u8, u64, &[u8])> {
    if bytes.len() != SLOT_BYTES || &bytes[..4] != MAGIC {
        return None;
    }
    let stored = u32::from_be_bytes(bytes[5..9].try_into().ok()?);
    let len = usize::try_from(u32::from_be_bytes(bytes[9..13].try_into().ok()?)).ok()?;
    let sequence = u64::from_be_bytes(bytes[13..21].try_into().ok()?);
    let body = bytes.get(HEADER_BYTES..HEADER_BYTES.checked_add(len)?)?;
    (stored == checksum(bytes)).then_some((bytes[4], sequence, body))
}

/// Computes the CRC-32 of a file that holds a Raft metadata record, excluding the checksum field itself.
fn checksum(slot: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&slot[..5]);
    hasher.update(&slot[9..]);
    hasher.finalize()
}

#[cfg(test)]
mod tests;
