//! The lock that lets only one process at a time use a data directory.
//!
//! It is an advisory lock that the kernel drops with the process, so a crash leaves nothing to clean up.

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
    /// Stands before `_released`, because fields are dropped in order and the signal must come after the unlocking.
    _file: Flock<File>,
    _released: watch::Sender<()>,
}

impl DirLock {
    /// Locks the directory. The receiver's channel closes when the lock has been let go.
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
        // The process id is there only for the message of a second process that finds the directory locked.
        file.set_len(0)?;
        file.write_all(std::process::id().to_string().as_bytes())?;
        let (released, closed) = watch::channel(());
        Ok((Self { _file: file, _released: released }, closed))
    }
}

/// Whether another process has the store open. Writes nothing, so that it can be asked on any disk.
pub(super) fn ensure_unlocked(dir: &Path) -> Result<(), OpenError> {
    // Without the file, or when it cannot be read, nobody is known to have it.
    let Ok(file) = File::open(dir.join("lock")) else { return Ok(()) };
    // Shared, so that two who ask at the same time do not take each other for a node.
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((file, nix::errno::Errno::EWOULDBLOCK)) => {
            Err(OpenError::Locked { dir: dir.to_owned(), pid: holder_pid(file) })
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Id of the process that holds the lock; `None` in the instant between its taking the lock and writing the number.
fn holder_pid(mut file: File) -> Option<u32> {
    let mut text = String::new();
    file.read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}
