//! The lock that lets only one process at a time use a data directory.
//!
//! It is an advisory lock that the kernel releases when the process exits, so a crash leaves nothing to clean up.

use std::{
    fs::{File, OpenOptions},
    io::{Read, Write},
    path::Path,
};

use nix::fcntl::{Flock, FlockArg};
use tokio::sync::watch;

use super::OpenError;

#[derive(Debug)]
pub(crate) struct DirLock {
    /// The data directory's lock file. It is declared before the `_released` channel because fields are dropped in
    /// order, and waiters must be notified only after the unlock.
    _file: Flock<File>,
    _released: watch::Sender<()>,
}

impl DirLock {
    /// Locks the data directory. The returned channel closes when the lock is released.
    pub(super) fn acquire(dir: &Path) -> Result<(Self, watch::Receiver<()>), OpenError> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join("lock"))?;
        let mut file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(file) => file,
            Err((file, nix::errno::Errno::EWOULDBLOCK)) => {
                return Err(OpenError::Locked { dir: dir.to_owned(), pid: holder_pid(file) });
            }
            Err((_, errno)) => return Err(OpenError::Io(errno.into())),
        };
        // The PID is only used in the error message of another process that finds the directory locked.
        file.set_len(0)?;
        file.write_all(std::process::id().to_string().as_bytes())?;
        let (released, closed) = watch::channel(());
        Ok((Self { _file: file, _released: released }, closed))
    }
}

/// Fails if another process has the Raft store open. Writes nothing, so it also works on a full or read-only disk.
pub(super) fn ensure_unlocked(dir: &Path) -> Result<(), OpenError> {
    // A missing or unreadable lock file counts as unlocked.
    let Ok(file) = File::open(dir.join("lock")) else { return Ok(()) };
    // Take a shared lock, so that two concurrent checks do not mistake each other for a running node.
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((file, nix::errno::Errno::EWOULDBLOCK)) => {
            Err(OpenError::Locked { dir: dir.to_owned(), pid: holder_pid(file) })
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// PID of the process that holds the data directory's lock; `None` if it has taken the lock but not yet written its
/// PID.
fn holder_pid(mut file: File) -> Option<u32> {
    let mut text = String::new();
    file.read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}
