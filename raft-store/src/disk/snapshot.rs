//! Snapshot files. Each is written to a temporary file, synced and renamed, and then the directory is synced.
//!
//! ```text
//! "flotsnap" | format u8 | meta length u32 | body length u64 | meta | body | SHA-256 of the preceding bytes
//! ```
//! Every format must end with that digest, without which a format number is not trusted.
//! The same bytes are sent to other nodes, so the digest also covers the transfer. The two newest snapshots are
//! retained, along with the log since the older one: if the newest is corrupt, the older one plus the log yields the
//! same state. This module does not interpret the body.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Seek, Write},
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use sha2::{Digest, Sha256};

use super::sync_dir;
use crate::{
    codec,
    types::{LogId, SnapshotMeta},
};

const MAGIC: &[u8; 8] = b"flotsnap";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 8 + 1 + 4 + 8;
const DIGEST_BYTES: usize = 32;
const RETAINED_MAX: usize = 2;

/// The Raft snapshot files in a node's data directory, oldest first.
#[derive(Debug)]
pub(crate) struct Snapshots {
    dir: PathBuf,
    retained: Mutex<Vec<SnapshotFile>>,
    next_temporary_id: AtomicU64,
}

#[derive(Clone, Debug)]
pub(crate) struct SnapshotFile {
    pub(crate) meta: SnapshotMeta,
    pub(crate) path: PathBuf,
}

#[derive(Debug)]
pub(crate) struct SnapshotContents {
    pub(crate) meta: SnapshotMeta,
    pub(crate) body: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("invalid snapshot magic number")]
    Magic,
    #[error("the snapshot has unknown format {0}: it was written by a newer version")]
    Format(u8),
    #[error("the snapshot has {found} bytes instead of {expected}")]
    Length { expected: u64, found: u64 },
    #[error("snapshot digest mismatch")]
    Digest,
    #[error("failed to decode the snapshot metadata: {0}")]
    Meta(codec::DecodeError),
    #[error("snapshot metadata mismatch: expected {expected}, found {found}")]
    Mismatch { expected: String, found: String },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Snapshots {
    /// Reads all snapshots in `dir`, and returns the contents of the newest valid one. Corrupt snapshots are reported,
    /// and stay on disk until newer ones replace them.
    pub(super) fn load(dir: &Path) -> io::Result<(Self, Option<SnapshotContents>, Vec<DamagedSnapshot>)> {
        let mut paths = Vec::new();
        for entry in dir.read_dir()? {
            let path = entry?.path();
            match path.extension().and_then(|extension| extension.to_str()) {
                Some("snap") => paths.push(path),
                Some("tmp") => std::fs::remove_file(path)?,
                _ => {}
            }
        }
        paths.sort();
        let (mut retained, mut newest, mut damaged) = (Vec::new(), None, Vec::new());
        for path in paths {
            match File::open(&path).map_err(SnapshotError::Io).and_then(read) {
                Ok(contents) => {
                    retained.push(SnapshotFile { meta: contents.meta.clone(), path });
                    newest = Some(contents);
                }
                Err(SnapshotError::Io(err)) => return Err(err),
                Err(error) => damaged.push(DamagedSnapshot { path, error }),
            }
        }
        let snapshots = Self {
            dir: dir.to_owned(),
            retained: Mutex::new(retained),
            next_temporary_id: AtomicU64::new(0),
        };
        Ok((snapshots, newest, damaged))
    }

    pub(crate) fn current(&self) -> Option<SnapshotFile> {
        self.retained().last().cloned()
    }

    /// Writes a Raft snapshot to disk and syncs it before returning. A snapshot that is older than the current one is
    /// not retained.
    pub(crate) fn write(&self, meta: &SnapshotMeta, body: &[u8]) -> io::Result<File> {
        let name = format!("{:020}-{}.snap", next_index(meta), meta.snapshot_id);
        let temporary = self.temporary_path();
        let mut file = OpenOptions::new().read(true).write(true).create_new(true).open(&temporary)?;
        file.write_all(&encode(meta, body))?;
        file.sync_all()?;
        let mut retained = self.retained();
        if retained.last().is_some_and(|current| next_index(&current.meta) > next_index(meta)) {
            std::fs::remove_file(temporary)?;
            return Ok(file);
        }
        let path = self.dir.join(name);
        std::fs::rename(temporary, &path)?;
        sync_dir(&self.dir)?;
        retained.retain(|other| other.path != path);
        retained.push(SnapshotFile { meta: meta.clone(), path });
        Ok(file)
    }

    /// Deletes old Raft snapshot files, keeping the newest `RETAINED_MAX`.
    pub(crate) fn prune_old(&self) -> io::Result<()> {
        self.prune_all_but(RETAINED_MAX)
    }

    /// Deletes all Raft snapshots but the current one. Required after installing a snapshot from the leader. Older
    /// snapshots are then unusable, because the log lacks the entries between them and the installed one.
    pub(crate) fn prune_all_but_current(&self) -> io::Result<()> {
        self.prune_all_but(1)
    }

    /// Returns the index below which Raft log entries may be deleted. Normally this is the first index after the older
    /// of the two retained snapshots, so that the state can be rebuilt from that snapshot and the log if the newer one
    /// is corrupt. If the log no longer has all entries between the two snapshots, it is the first index after the
    /// newer one.
    pub(crate) fn purge_limit(&self, deleted: Option<&LogId>, last: Option<&LogId>) -> u64 {
        let next_indexes: Vec<u64> =
            self.retained().iter().map(|retained| next_index(&retained.meta)).collect();
        purge_limit(&next_indexes, deleted.map(|deleted| deleted.index), last.map(|last| last.index))
    }

    /// Creates an unlinked temporary file for an incoming snapshot, so that a failed transfer or a crash leaves nothing
    /// behind.
    pub(crate) fn create_receive_file(&self) -> io::Result<File> {
        let path = self.temporary_path();
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        std::fs::remove_file(path)?;
        Ok(file)
    }

    fn prune_all_but(&self, count: usize) -> io::Result<()> {
        let mut retained = self.retained();
        let surplus = retained.len().saturating_sub(count);
        retained.drain(..surplus);
        self.remove_others(&retained)
    }

    fn remove_others(&self, retained: &[SnapshotFile]) -> io::Result<()> {
        for entry in self.dir.read_dir()? {
            let path = entry?.path();
            let is_snapshot = path.extension().is_some_and(|extension| extension == "snap");
            if is_snapshot && retained.iter().all(|retained| retained.path != path) {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn temporary_path(&self) -> PathBuf {
        self.dir.join(format!("{}.tmp", self.next_temporary_id.fetch_add(1, Ordering::Relaxed)))
    }

    fn retained(&self) -> MutexGuard<'_, Vec<SnapshotFile>> {
        self.retained.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the index below which Raft log entries may be deleted. `next_indexes` has, for each snapshot, the first log
/// index that it does not contain, oldest snapshot first.
fn purge_limit(next_indexes: &[u64], deleted: Option<u64>, last: Option<u64>) -> u64 {
    let begin = deleted.map_or(0, |deleted| deleted + 1);
    let end = last.map_or(begin, |last| last + 1);
    let (older, newest) = match *next_indexes {
        [] => return 0,
        // With only one snapshot, a complete log serves as the fallback instead of an older snapshot.
        [newest] => (0, newest),
        [.., older, newest] => (older, newest),
    };
    if begin <= older && newest <= end { older } else { newest }
}

/// A snapshot file that failed validation.
#[derive(Debug)]
pub(super) struct DamagedSnapshot {
    pub(super) path: PathBuf,
    pub(super) error: SnapshotError,
}

/// Returns the index of the first Raft log entry that the snapshot does not cover.
pub(crate) fn next_index(meta: &SnapshotMeta) -> u64 {
    meta.last_log_id.map_or(0, |last| last.index + 1)
}

/// Reads and verifies a whole snapshot file, starting from its beginning.
pub(crate) fn read(mut file: File) -> Result<SnapshotContents, SnapshotError> {
    file.rewind()?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    decode(&bytes)
}

/// Derives a snapshot id from the content. Snapshots with the same id are byte-identical, so a transfer started by one
/// leader can be resumed by another.
pub(crate) fn id(meta: &SnapshotMeta, body: &[u8]) -> String {
    let mut hasher = Sha256::new();
    hasher.update(codec::raft::encode_snapshot_meta(&SnapshotMeta {
        snapshot_id: String::new(),
        ..meta.clone()
    }));
    hasher.update(body);
    let digest = hasher.finalize();
    digest[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) fn encode(meta: &SnapshotMeta, body: &[u8]) -> Vec<u8> {
    let meta = codec::raft::encode_snapshot_meta(meta);
    let meta_len = u32::try_from(meta.len()).expect("a membership is far smaller than 4 GiB");
    let mut bytes = Vec::with_capacity(HEADER_BYTES + meta.len() + body.len() + DIGEST_BYTES);
    bytes.extend(MAGIC);
    bytes.push(FORMAT);
    bytes.extend(meta_len.to_be_bytes());
    bytes.extend((body.len() as u64).to_be_bytes());
    bytes.extend(meta);
    bytes.extend(body);
    let digest = Sha256::digest(&bytes);
    bytes.extend(digest);
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Result<SnapshotContents, SnapshotError> {
    let found = bytes.len() as u64;
    let Some((header, rest)) = bytes.split_at_checked(HEADER_BYTES) else {
        return Err(SnapshotError::Length { expected: HEADER_BYTES as u64, found });
    };
    if &header[..8] != MAGIC {
        return Err(SnapshotError::Magic);
    }
    let (content, digest) = bytes.split_at(bytes.len().saturating_sub(DIGEST_BYTES));
    let is_intact = Sha256::digest(content).as_slice() == digest;
    if is_intact && header[8] != FORMAT {
        return Err(SnapshotError::Format(header[8]));
    }
    let meta_len = u64::from(u32::from_be_bytes(header[9..13].try_into().expect("four bytes")));
    let body_len = u64::from_be_bytes(header[13..21].try_into().expect("eight bytes"));
    let expected = body_len.saturating_add(meta_len + (HEADER_BYTES + DIGEST_BYTES) as u64);
    if expected != found {
        return Err(SnapshotError::Length { expected, found });
    }
    if !is_intact {
        return Err(SnapshotError::Digest);
    }
    let meta_len = usize::try_from(meta_len).expect("bounded by the length of the input");
    let (meta, body) = rest[..rest.len() - DIGEST_BYTES].split_at(meta_len);
    let meta = codec::raft::decode_snapshot_meta(meta).map_err(SnapshotError::Meta)?;
    Ok(SnapshotContents { meta, body: body.to_vec() })
}

#[cfg(test)]
mod tests;
