//! Reads the files that configurations refer to (certificates, CAs, password files, JWKS), from disk or from memory.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    sync::{
        OnceLock, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use crate::secret::Secret;

pub mod disk;
pub(crate) mod secret_value;
pub mod trust;
pub mod watch;

pub use secret_value::SecretValue;

/// This process's in-memory directories, which hold files such as private keys that must not be written to disk, by
/// path. Like the file system, they are shared by all proxy instances in the process.
static DIRECTORIES: RwLock<BTreeMap<PathBuf, Directory>> = RwLock::new(BTreeMap::new());
/// Version counter for in-memory files. No version is used twice, so a file that is removed and written again counts as
/// changed.
static VERSIONS: AtomicU64 = AtomicU64::new(0);

/// A flat directory that exists only in the memory of this process, for keys that must not be written to a disk.
///
/// Configurations refer to its files by path like any others, and the proxy reloads them when they change. The
/// directory shadows a real one of the same path. Dropping the value removes it.
#[derive(Debug)]
pub struct MemoryDirectory {
    path: PathBuf,
}

struct Directory {
    /// The version of an in-memory directory, which changes whenever one of its files is written or removed.
    version: u64,
    files: BTreeMap<OsString, File>,
}

struct File {
    version: u64,
    content: Secret<Vec<u8>>,
    /// The content of an in-memory file, such as a decrypted secret, as an HTTP header value. It is initialized when a
    /// route first uses the file in a header. If the file is replaced, the new file takes over this handle, so that the
    /// route gets the new content.
    header_value: OnceLock<SecretValue>,
}

/// The result of looking up a path in the in-memory directories that provide certificates and other files to the proxy:
/// a directory, a file, or nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Entry {
    Directory { version: u64 },
    File { version: u64 },
    Missing,
}

impl MemoryDirectory {
    /// Creates an empty in-memory directory. Returns `None` if the process already has one with this path.
    pub fn create(path: impl Into<PathBuf>) -> Option<Self> {
        let path = path.into();
        let mut directories = DIRECTORIES.write().unwrap_or_else(PoisonError::into_inner);
        if directories.contains_key(&path) {
            return None;
        }
        directories.insert(path.clone(), Directory { version: next_version(), files: BTreeMap::new() });
        Some(Self { path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Adds a file to the in-memory directory, or replaces it atomically. Returns its path.
    pub fn write(&self, name: &str, content: Vec<u8>) -> PathBuf {
        self.change(|files| {
            let header_value = files.remove(OsStr::new(name)).map(|old| old.header_value).unwrap_or_default();
            if let Some(value) = header_value.get() {
                value.update(&content);
            }
            let file = File { version: next_version(), content: Secret::new(content), header_value };
            files.insert(name.into(), file);
        });
        self.path.join(name)
    }

    /// Returns the content of a file in the in-memory directory; `None` if there is no such file.
    pub fn read(&self, name: &str) -> Option<Vec<u8>> {
        content(&self.path.join(name))
    }

    pub fn remove(&self, name: &str) {
        self.change(|files| drop(files.remove(OsStr::new(name))));
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<OsString, File>)) {
        let mut directories = DIRECTORIES.write().unwrap_or_else(PoisonError::into_inner);
        let directory = directories.get_mut(&self.path).expect("a directory exists until it is dropped");
        change(&mut directory.files);
        directory.version = next_version();
    }
}

impl Drop for MemoryDirectory {
    fn drop(&mut self) {
        DIRECTORIES.write().unwrap_or_else(PoisonError::into_inner).remove(&self.path);
    }
}

pub(crate) fn next_version() -> u64 {
    VERSIONS.fetch_add(1, Relaxed)
}

/// Looks up a path in the in-memory directories that provide files such as certificates. Returns `None` if the path
/// belongs to the real file system.
pub fn entry(path: &Path) -> Option<Entry> {
    let directories = DIRECTORIES.read().unwrap_or_else(PoisonError::into_inner);
    if let Some(directory) = directories.get(path) {
        return Some(Entry::Directory { version: directory.version });
    }
    let file = directories.get(path.parent()?)?.files.get(path.file_name()?);
    Some(file.map_or(Entry::Missing, |file| Entry::File { version: file.version }))
}

/// Returns the content of a file, such as a certificate, that is provided to the proxy from memory instead of from
/// disk; `None` if there is no such file.
pub(crate) fn content(path: &Path) -> Option<Vec<u8>> {
    let directories = DIRECTORIES.read().unwrap_or_else(PoisonError::into_inner);
    Some(directories.get(path.parent()?)?.files.get(path.file_name()?)?.content.reveal().clone())
}

/// Returns the content of an in-memory file as an HTTP header value; `None` if there is no such file.
fn header_value(path: &Path) -> Option<Result<SecretValue, String>> {
    let directories = DIRECTORIES.read().unwrap_or_else(PoisonError::into_inner);
    let file = directories.get(path.parent()?)?.files.get(path.file_name()?)?;
    Some(SecretValue::new(file.content.reveal()).map(|value| file.header_value.get_or_init(|| value).clone()))
}

/// The paths of the files in an in-memory directory; `None` if there is no such directory.
pub fn list(path: &Path) -> Option<Vec<PathBuf>> {
    let directories = DIRECTORIES.read().unwrap_or_else(PoisonError::into_inner);
    Some(directories.get(path)?.files.keys().map(|name| path.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::watch::{self, FileStamp};
    use super::*;

    #[test]
    fn a_memory_directory_hides_the_disk_and_every_change_is_detected() {
        let disk = tempfile::tempdir().unwrap();
        let path = disk.path().join("users");
        std::fs::write(&path, "on disk").unwrap();
        let read = || watch::read(&path).map(|content| content.reveal().clone());
        let stamps = || [disk.path(), &path].map(|path| FileStamp::from_path(path.to_owned()));

        let directory = MemoryDirectory::create(disk.path()).unwrap();
        assert!(MemoryDirectory::create(disk.path()).is_none());
        assert!(read().is_err() && !watch::exists(&path));
        let mut before = stamps();
        for content in ["one", "two", "two"] {
            assert_eq!(directory.write("users", content.into()), path);
            assert_eq!(read().unwrap(), content.as_bytes());
            let after = stamps();
            assert!(before[0] != after[0] && before[1] != after[1]);
            assert_eq!(after, stamps());
            before = after;
        }
        assert_eq!(watch::list(disk.path()).unwrap(), std::slice::from_ref(&path));
        directory.remove("users");
        assert!(!watch::is_file(&path) && watch::exists(disk.path()));
        drop(directory);
        assert_eq!(read().unwrap(), b"on disk");
    }
}
