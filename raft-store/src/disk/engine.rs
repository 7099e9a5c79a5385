//! Wraps sled with the workarounds that make it crash-safe. No other file uses sled.
//!
//! sled 0.34.7 treats data as durable after `sync_file_range`, which does not commit a file's size or extents: in
//! simulated power failures, 15 of 20 stores failed to reopen. With an extra `fdatasync` after each flush, 0 of 77
//! failed. `sync` does both, and nothing is durable until it returns.
//!
//! `writer` decides when these functions are called, and `log` interprets the entries.

use std::{
    fs::{DirEntry, File},
    io,
    ops::Range,
    path::Path,
};

#[cfg(target_os = "linux")]
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use super::{
    OpenError,
    chunk::{self, ChunkError, Reassembler},
    open::decode_error,
    sync_dir,
};
use crate::{codec, types::LogId};

/// Size of sled's page cache. It is small because the newest log entries have their own cache, and older ones are
/// rarely read.
const CACHE_BYTES: u64 = 4 << 20;
const PURGED_KEY: &[u8] = b"purged";
/// The database key under which the Raft log stores the identity of the node that it belongs to. A wrong or missing
/// value reveals that the log was swapped for another, or that sled has lost all data.
const OWNER_KEY: &[u8] = b"owner";
/// Approximate number of keys deleted per batch in the sled database of the Raft log. A batch may differ from it by the
/// keys of one log entry.
const DELETE_BATCH: usize = 1_024;

#[derive(Clone, Debug)]
pub(crate) struct Engine {
    db: sled::Db,
}

/// The only handle that writes to the Raft log's database.
#[derive(Debug)]
pub(crate) struct EngineWriter {
    engine: Engine,
    /// A separate handle to sled's data file, for `fdatasync`.
    file: File,
}

/// The result of a successful scan of the whole Raft log on disk: all checksums matched and no index was missing.
#[derive(Debug, Default)]
pub(crate) struct LogScan {
    pub(crate) owner: Option<Vec<u8>>,
    pub(crate) purged: Option<LogId>,
    pub(crate) first: Option<u64>,
    pub(crate) last: Option<LogId>,
    pub(crate) bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    #[error(transparent)]
    Sled(#[from] sled::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Chunk(#[from] ChunkError),
    #[error("failed to decode log entry {index}: {source}")]
    Decode { index: u64, source: codec::DecodeError },
    #[error("the log has a gap between entries {from} and {to}")]
    Gap { from: u64, to: u64 },
    #[error("found blob file {0}, which sled never syncs to disk")]
    Blob(String),
}

impl EngineWriter {
    /// Opens the Raft log's sled database. On a corrupt file this may panic or hang, so the caller runs it on a
    /// dedicated thread.
    pub(crate) fn open(dir: &Path) -> Result<Self, EngineError> {
        remove_damaged_snapshots(dir)?;
        sync_and_drop_page_cache(dir)?;
        let db = sled::Config::new()
            .path(dir)
            .mode(sled::Mode::LowSpace)
            .cache_capacity(CACHE_BYTES)
            // Disable background flushes, whose errors would go unreported.
            .flush_every_ms(None)
            .open()?;
        let file = File::open(dir.join("db"))?;
        ensure_no_blobs(dir)?;
        Ok(Self { engine: Engine { db }, file })
    }

    pub(crate) fn reader(&self) -> Engine {
        self.engine.clone()
    }

    /// Stores in a new Raft log database which node owns it, and syncs the files that the storage engine (sled) has
    /// created, so that they survive a power failure.
    pub(crate) fn sync_creation(&self, dir: &Path, owner: &[u8]) -> Result<(), EngineError> {
        self.engine.db.insert(OWNER_KEY, owner)?;
        self.sync()?;
        for name in ["db", "conf"] {
            File::open(dir.join(name))?.sync_all()?;
        }
        sync_dir(&dir.join("blobs"))?;
        sync_dir(dir)?;
        Ok(())
    }

    pub(crate) fn append(&self, entries: &[(u64, Vec<u8>)]) -> Result<(), EngineError> {
        let mut batch = sled::Batch::default();
        for (key, value) in entries.iter().flat_map(|(index, entry)| chunk::split(*index, entry)) {
            batch.insert(&key, value);
        }
        Ok(self.engine.db.apply_batch(batch)?)
    }

    pub(crate) fn sync(&self) -> Result<(), EngineError> {
        self.engine.db.flush()?;
        Ok(self.file.sync_data()?)
    }

    /// Deletes the Raft log entries from index `since` on, last first, so that a crash leaves a shorter log but no gap.
    pub(crate) fn truncate(&self, since: u64) -> Result<(), EngineError> {
        let db = &self.engine.db;
        let keys = db.range(chunk::keys(since..u64::MAX)).keys().rev();
        delete(db, keys)?;
        self.sync()
    }

    /// Durably records that all Raft log entries up to `upto` are purged, then deletes them.
    pub(crate) fn purge(&self, upto: &LogId) -> Result<(), EngineError> {
        self.engine.db.insert(PURGED_KEY, codec::raft::encode_log_id(upto))?;
        self.sync()?;
        self.delete_purged(upto)
    }

    /// Deletes the Raft log entries up to `upto` without an fsync. Any that reappear after a crash are deleted again
    /// when the log is opened.
    fn delete_purged(&self, upto: &LogId) -> Result<(), EngineError> {
        let db = &self.engine.db;
        delete(db, db.range(chunk::keys(0..upto.index + 1)).keys())
    }

    /// Reads the whole Raft log from disk, and verifies every checksum and that the indexes are contiguous.
    pub(crate) fn scan(&self) -> Result<LogScan, EngineError> {
        let db = &self.engine.db;
        let mut scan =
            LogScan { owner: db.get(OWNER_KEY)?.map(|owner| owner.to_vec()), ..LogScan::default() };
        if let Some(bytes) = db.get(PURGED_KEY)? {
            let upto = codec::raft::decode_log_id(&bytes)
                .map_err(|source| EngineError::Decode { index: 0, source })?;
            self.delete_purged(&upto)?;
            scan.purged = Some(upto);
        }
        let mut last = None;
        self.engine.for_each_entry(0..u64::MAX, |index, entry| {
            if let Some((from, _)) = last.replace((index, entry)).filter(|(from, _)| from + 1 != index) {
                return Err(EngineError::Gap { from, to: index });
            }
            scan.first.get_or_insert(index);
            scan.bytes += last.as_ref().map_or(0, |(_, entry)| entry.len() as u64);
            Ok(true)
        })?;
        if let Some((index, entry)) = last {
            let entry =
                codec::raft::decode_entry(&entry).map_err(|source| EngineError::Decode { index, source })?;
            scan.last = Some(entry.log_id);
        }
        Ok(scan)
    }
}

impl Engine {
    /// Calls `visit` with each stored Raft log entry in the range `indexes`, until `visit` returns `false`.
    pub(crate) fn for_each_entry(
        &self,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, Vec<u8>) -> Result<bool, EngineError>,
    ) -> Result<(), EngineError> {
        let mut reassembler = Reassembler::default();
        for pair in self.db.range(chunk::keys(indexes)) {
            let (key, value) = pair?;
            if let Some((index, entry)) = reassembler.feed(&key, &value)?
                && !visit(index, entry)?
            {
                return Ok(());
            }
        }
        Ok(reassembler.finish()?)
    }

    pub(crate) fn log_id(&self, index: u64) -> Result<Option<LogId>, EngineError> {
        let mut found = None;
        self.for_each_entry(index..index + 1, |index, entry| {
            let entry =
                codec::raft::decode_entry(&entry).map_err(|source| EngineError::Decode { index, source })?;
            found = Some(entry.log_id);
            Ok(false)
        })?;
        Ok(found)
    }
}

impl EngineError {
    /// Converts this log database error to an `OpenError`, distinguishing I/O failures from corrupt data.
    pub(crate) fn into_open_error(self) -> OpenError {
        match self {
            // sled returns this error for a truncated file.
            Self::Sled(sled::Error::Io(err)) if err.kind() == io::ErrorKind::UnexpectedEof => {
                OpenError::Lost { why: format!("its log is truncated: {err}") }
            }
            Self::Io(err) | Self::Sled(sled::Error::Io(err)) => OpenError::Io(err),
            Self::Decode { index, source } => decode_error(&format!("log entry {index}"), source),
            Self::Chunk(damage @ ChunkError::UnknownFormat { .. }) => {
                OpenError::Newer { what: damage.to_string() }
            }
            err => OpenError::Lost { why: err.to_string() },
        }
    }
}

fn delete(db: &sled::Tree, keys: impl Iterator<Item = sled::Result<sled::IVec>>) -> Result<(), EngineError> {
    let mut batch = sled::Batch::default();
    let mut batched = 0;
    for key in keys {
        let key = key?;
        let (_, part) = chunk::parse_key(&key)?;
        batch.remove(key);
        batched += 1;
        // Part 0 comes last in reverse order, so a truncation batch never leaves a partial entry behind.
        if batched >= DELETE_BATCH && part == 0 {
            db.apply_batch(std::mem::take(&mut batch))?;
            batched = 0;
        }
    }
    Ok(db.apply_batch(batch)?)
}

/// Lists a directory, treating a missing one as empty.
fn dir_entries(dir: &Path) -> io::Result<impl Iterator<Item = io::Result<DirEntry>> + use<>> {
    match dir.read_dir() {
        Ok(entries) => Ok(Some(entries).into_iter().flatten()),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None.into_iter().flatten()),
        Err(err) => Err(err),
    }
}

/// Removes those of sled's own snapshots that it would report as corruption. They are only an index, which it rebuilds
/// from its log. A crash while sled writes `snap.<lsn>.generating` leaves an empty file, which it takes for the newest.
fn remove_damaged_snapshots(dir: &Path) -> io::Result<()> {
    // The content is followed by eight bytes for its length, and its CRC.
    let is_intact = |bytes: Vec<u8>| {
        let parts =
            bytes.split_last_chunk().and_then(|(rest, crc)| Some((rest.split_last_chunk::<8>()?.0, crc)));
        parts.is_some_and(|(content, crc)| {
            !content.is_empty() && crc32fast::hash(content) == u32::from_le_bytes(*crc)
        })
    };
    for entry in dir_entries(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("snap.") && (name.ends_with(".generating") || !is_intact(std::fs::read(&path)?)) {
            std::fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// Syncs the files in `dir` and drops them from the page cache, so that the next reads come from disk. After a failed
/// sync the kernel may keep returning the unwritten data, even to another process. That data would be treated as part
/// of the log, acknowledged, and then lost in a power failure.
fn sync_and_drop_page_cache(dir: &Path) -> io::Result<()> {
    for entry in dir_entries(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            let file = File::open(entry.path())?;
            file.sync_all()?;
            #[cfg(target_os = "linux")]
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        }
    }
    Ok(())
}

/// Fails if the sled database has created a blob file, in which it stores a large value separately. sled does not fsync
/// those files, so the part of the Raft log in one would not be durable.
fn ensure_no_blobs(dir: &Path) -> Result<(), EngineError> {
    match dir.join("blobs").read_dir()?.next() {
        Some(blob) => Err(EngineError::Blob(blob?.path().display().to_string())),
        None => Ok(()),
    }
}
