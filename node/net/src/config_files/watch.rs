//! Reads the files that a configuration refers to, from disk or from a [`config_files::MemoryDirectory`], and detects when
//! they change.

use std::{
    fmt, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use super::{Entry, disk};
use crate::{config_files, secret::Secret};

/// Maximum size of a file that a configuration refers to, in bytes. A certificate chain has a few kilobytes; a CA
/// bundle or ten thousand passwords take less than a megabyte.
const BYTES_MAX: u64 = 4 << 20;

/// The metadata that identifies one version of a file, used to detect changes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FileStamp {
    path: PathBuf,
    state: StampKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum StampKind {
    /// The metadata used to detect changes to a file on disk: device, inode, length, mode, and the time of the
    /// last change, which includes one of its owner; `None` if the file does not exist.
    Disk(Option<(u64, u64, u64, u32, [i64; 4])>),
    /// The file system does not respond, so nothing is known about the file.
    Hung,
    Memory(Entry),
    /// The version number of a certificate that is held in a certificate store instead of a file.
    Stored(u64),
}

impl FileStamp {
    pub fn from_store(name: &str, version: u64) -> FileStamp {
        FileStamp { path: name.into(), state: StampKind::Stored(version) }
    }

    /// Whether this is an empty file on disk.
    fn is_empty(&self) -> bool {
        matches!(self.state, StampKind::Disk(Some((_, _, 0, _, _))))
    }

    pub fn from_path(path: PathBuf) -> FileStamp {
        if let Some(entry) = config_files::entry(&path) {
            return FileStamp { path, state: StampKind::Memory(entry) };
        }
        let state = match disk::metadata(&path) {
            Ok(it) => {
                let changed = [it.mtime(), it.mtime_nsec(), it.ctime(), it.ctime_nsec()];
                StampKind::Disk(Some((it.dev(), it.ino(), it.len(), it.mode(), changed)))
            }
            Err(error) if error.kind() == io::ErrorKind::TimedOut => StampKind::Hung,
            Err(_) => StampKind::Disk(None),
        };
        FileStamp { path, state }
    }
}

/// Decides when a set of files is loaded again. Take their stamps before reading them, so that the next check detects
/// a change in between.
pub struct ChangeDetector {
    last: Mutex<LastCheck>,
    /// Cleared whenever [`Self::reload`] returns a result.
    pub concern: crate::concern::Concern,
}

#[derive(Clone, PartialEq)]
enum LastCheck {
    Loaded(Vec<FileStamp>),
    Unsettled,
    Failed(String),
}

impl ChangeDetector {
    pub fn new(stamps: Vec<FileStamp>) -> ChangeDetector {
        ChangeDetector {
            last: Mutex::new(LastCheck::Loaded(stamps)),
            concern: crate::concern::Concern::default(),
        }
    }

    /// Returns the result of `load` if that may have changed. A file is empty, partial or missing for a moment while it
    /// is rewritten, so that counts only at the second check. A failure is retried at every check, because its cause
    /// may lie outside the files.
    pub fn reload<T>(
        &self,
        stamps: Vec<FileStamp>,
        load: impl FnOnce() -> Result<T, String>,
    ) -> Option<Result<T, String>> {
        // No lock is held during a read, which may hang.
        let last = || self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let before = last().clone();
        if matches!(&before, LastCheck::Loaded(loaded) if *loaded == stamps) {
            return None;
        }
        let was_loaded = matches!(before, LastCheck::Loaded(_));
        if let Some(FileStamp { path, .. }) = stamps.iter().find(|stamp| stamp.state == StampKind::Hung) {
            if was_loaded {
                *last() = LastCheck::Unsettled;
                let path = DisplayPath(path);
                self.concern.raise(&format!("failed to check {path} for changes: the file system hangs"));
            }
            return None;
        }
        let result = load();
        if was_loaded && (result.is_err() || stamps.iter().any(FileStamp::is_empty)) {
            *last() = LastCheck::Unsettled;
            return None;
        }
        let now = result.as_ref().err().cloned().map_or(LastCheck::Loaded(stamps), LastCheck::Failed);
        if now == before {
            return None;
        }
        *last() = now;
        self.concern.clear();
        Some(result)
    }
}

/// Formats a path for a message. If the value looks like file content pasted in place of a path, it is redacted.
pub struct DisplayPath<'a>(pub &'a Path);

impl fmt::Display for DisplayPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0.as_os_str().as_encoded_bytes();
        let is_path = !bytes.contains(&b'\n') && memchr::memmem::find(bytes, b"-----BEGIN").is_none();
        if is_path { write!(f, "{}", self.0.display()) } else { f.write_str("[redacted: not a path]") }
    }
}

/// Reads a text file and removes any byte-order mark with [`strip_bom`]. The error includes the path.
pub fn read(path: &Path) -> Result<Secret<Vec<u8>>, String> {
    read_raw(path)
        .map(|bytes| Secret::new(strip_bom(bytes)))
        .map_err(|error| format!("{}: {error}", DisplayPath(path)))
}

/// Reads a file's raw bytes, without any text conversion.
pub fn read_raw(path: &Path) -> io::Result<Vec<u8>> {
    if config_files::entry(path).is_some() {
        return config_files::content(path).ok_or_else(|| io::ErrorKind::NotFound.into());
    }
    disk::read(path, BYTES_MAX)
}

pub fn exists(path: &Path) -> bool {
    config_files::entry(path).map_or_else(|| exists_on_disk(path, |_| true), |entry| entry != Entry::Missing)
}

pub fn is_file(path: &Path) -> bool {
    config_files::entry(path).map_or_else(
        || exists_on_disk(path, std::fs::Metadata::is_file),
        |entry| matches!(entry, Entry::File { .. }),
    )
}

/// Whether a path exists on disk and its metadata satisfies `predicate`. Returns true if `stat` times out. The caller
/// then fails to read the path and reports an error, instead of treating the path's certificates as deleted.
fn exists_on_disk(path: &Path, predicate: fn(&std::fs::Metadata) -> bool) -> bool {
    disk::metadata(path)
        .map_or_else(|error| error.kind() == io::ErrorKind::TimedOut, |found| predicate(&found))
}

/// The paths of the entries of a directory, in no particular order.
pub fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match config_files::list(directory) {
        Some(paths) => Ok(paths),
        None => disk::list(directory),
    }
}

/// Converts text with a byte-order mark, which some editors write, to UTF-8 without one. Other text is returned
/// unchanged.
pub fn strip_bom(mut bytes: Vec<u8>) -> Vec<u8> {
    match bytes[..] {
        [0xef, 0xbb, 0xbf, ..] => {
            bytes.drain(..3);
            bytes
        }
        [0xff, 0xfe, ..] => String::from_utf16le_lossy(&bytes[2..]).into_bytes(),
        [0xfe, 0xff, ..] => String::from_utf16be_lossy(&bytes[2..]).into_bytes(),
        _ => bytes,
    }
}
