//! A directory that files are served from.
//!
//! Nothing stays open or cached between requests, so a replaced file, directory or link takes effect at once.

use std::{
    fs::{File, Metadata},
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwapOption;
use tokio::runtime::Handle;

use super::{disk::Access, sys};

/// Closing the last descriptor of a deleted file frees its blocks, so a file that was open for long closes on a thread.
const CLOSE_INLINE_BYTES_MAX: u64 = 1 << 20;

pub(super) struct Root {
    path: PathBuf,
    /// The directory of the node's settings that contains `path`.
    allowed_by: Option<PathBuf>,
    /// The directory that `path` was last verified to lead to, if it is on a local file system.
    verified: ArcSwapOption<Identity>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) device: (u32, u32),
    pub(super) inode: u64,
    /// Inode numbers are reused.
    pub(super) created: (i64, u32),
}

pub(super) struct OpenRoot {
    directory: OwnedFd,
    access: Access,
}

pub(super) struct OpenFile {
    /// `None` only while it is dropped.
    file: Option<File>,
    pub(super) metadata: Metadata,
    pub(super) is_local: bool,
}

impl Root {
    pub(super) fn new(path: &str, allowed_by: Option<PathBuf>) -> Root {
        Root { path: path.into(), allowed_by, verified: None.into() }
    }

    /// Succeeds if the path still leads to the directory that [`Self::open`] has verified.
    pub(super) fn open_cached(&self) -> Option<OpenRoot> {
        let verified = self.verified.load();
        let verified = verified.as_deref()?;
        let directory = sys::open_root(&self.path, Access::Cached).ok()?;
        (sys::identity(&directory).ok()? == *verified)
            .then_some(OpenRoot { directory, access: Access::Cached })
    }

    /// Blocks.
    pub(super) fn open(&self) -> io::Result<OpenRoot> {
        let opened = self.resolve().and_then(|real| sys::open_root(&real, Access::Blocking));
        let local = opened.as_ref().ok().filter(|directory| sys::is_local(directory));
        self.verified.store(local.and_then(|directory| sys::identity(directory).ok()).map(Arc::new));
        // No other kind, which would be taken for an error of the requested file.
        let directory = opened.map_err(|error| match error.kind() {
            io::ErrorKind::Unsupported => io::Error::other(
                "`openat2` is unavailable: it needs Linux 5.6, and a systemd unit without `RestrictSUIDSGID`",
            ),
            _ => io::Error::other(error),
        })?;
        Ok(OpenRoot { directory, access: Access::Blocking })
    }

    /// Returns the path without symbolic links. A link such as `current` must stay inside the directory that holds it, so
    /// that whoever can write to one directory cannot publish another.
    fn resolve(&self) -> io::Result<PathBuf> {
        let not_allowed = || io::Error::other("it is not below the `[files] roots` of the node's settings");
        let allowed_by = self.allowed_by.as_ref().ok_or_else(not_allowed)?;
        let mut real = allowed_by.canonicalize()?;
        for name in self.path.strip_prefix(allowed_by).map_err(|_| not_allowed())? {
            let link = real.join(name);
            let next = link.canonicalize()?;
            if !next.starts_with(&real) {
                return Err(io::Error::other(format!("{} leads out of {}", link.display(), real.display())));
            }
            real = next;
        }
        Ok(real)
    }
}

impl OpenRoot {
    /// Returns `None` if there is nothing at `path`, or a link leads out of the root.
    pub(super) fn open(&self, path: &Path) -> io::Result<Option<OpenFile>> {
        let is_cached = self.access == Access::Cached;
        let mut opened = sys::open_beneath(&self.directory, path, self.access);
        // A rename anywhere fails the lookup of a link with `..`.
        for _ in 0..8 {
            if !is_cached && opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                opened = sys::open_beneath(&self.directory, path, self.access);
            }
        }
        let file = match opened {
            Ok(file) => file,
            Err(error) => {
                return match error.raw_os_error() {
                    Some(libc::ENOENT | libc::ENOTDIR | libc::ENAMETOOLONG) => Ok(None),
                    Some(libc::EXDEV | libc::ELOOP | libc::ENXIO) if !is_cached => Ok(None),
                    _ => Err(error),
                };
            }
        };
        let (metadata, is_local) = (file.metadata()?, is_cached || sys::is_local(&file));
        Ok(Some(OpenFile { file: Some(file), metadata, is_local }))
    }
}

impl OpenFile {
    pub(super) fn file(&self) -> &File {
        self.file.as_ref().expect("it is open until it is dropped")
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let may_block = !self.is_local || self.metadata.len() > CLOSE_INLINE_BYTES_MAX;
        if may_block && let Ok(runtime) = Handle::try_current() {
            let file = self.file.take();
            runtime.spawn_blocking(move || drop(file));
        }
    }
}
