//! Long computations and disk access on a control thread.

use std::{fs, io, path::Path, time::Duration};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    time::Instant,
};

/// Work that takes less needs no pause.
const SLOW: Duration = Duration::from_millis(1);
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Runs `work`, which may take long and borrows its inputs. Another thread takes over the other tasks meanwhile, which
/// include Raft's heartbeats: a second runtime thread is not enough, because it may sleep without polling the sockets.
/// A simulation has only one thread, and runs `work` directly.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Runs `work` on a thread of its own, and stops waiting for it after `limit`.
pub fn with_deadline<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (done, result) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().name("disk".to_owned()).spawn(move || drop(done.send(work()))).ok()?;
    in_place(|| result.recv_timeout(limit).ok())
}

pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    in_place(|| fs::read(path))
}

/// Succeeds if there is no such file.
pub fn remove_file(path: &Path) -> anyhow::Result<()> {
    match in_place(|| fs::remove_file(path)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(anyhow::Error::from(error).context(format!("failed to remove {}", path.display())))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns when a loop may repeat the work that it began at `started` and has just finished; `None` if at once. In a large
/// cluster, changes arrive faster than the work is done, and the pause lets one pass handle many of them.
pub fn pause_after(started: Instant) -> Option<Instant> {
    let took = started.elapsed();
    (took >= SLOW).then(|| Instant::now() + PAUSE_MAX.min(took * PAUSE_FACTOR))
}
