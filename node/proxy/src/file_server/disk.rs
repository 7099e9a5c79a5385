//! The threads that wait for the disk of a directory.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{sync::Semaphore, task::spawn_blocking, time::timeout};

use crate::limit::lock;

/// How many threads may wait for one disk. Further operations queue.
const THREADS_MAX: usize = 16;
/// For one operation, with its time in the queue.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Shared by all routes and generations, so that rollouts add no threads to a hung mount.
static DISKS: Mutex<BTreeMap<PathBuf, Weak<Disk>>> = Mutex::new(BTreeMap::new());

pub(super) struct Disk {
    threads: Arc<Semaphore>,
    /// Whether no operation has finished since one timed out.
    pub(super) is_hung: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Fails instead of waiting for a disk.
    Cached,
    Blocking,
}

impl Disk {
    pub(super) fn of(directory: &Path) -> Arc<Disk> {
        let mut disks = lock(&DISKS);
        if let Some(disk) = disks.get(directory).and_then(Weak::upgrade) {
            return disk;
        }
        let disk = Arc::new(Disk { threads: Arc::new(Semaphore::new(THREADS_MAX)), is_hung: false.into() });
        disks.retain(|_, other| other.strong_count() > 0);
        disks.insert(directory.into(), Arc::downgrade(&disk));
        disk
    }

    /// Runs blocking `work` on another thread. A system call on a hung mount cannot be cancelled, and keeps that thread.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "the disk does not respond");
        if self.is_hung.load(Relaxed) && self.threads.available_permits() == 0 {
            return Err(timed_out());
        }
        let queued = async {
            let permit = Arc::clone(&self.threads).acquire_owned().await.map_err(io::Error::other)?;
            let disk = Arc::clone(self);
            let work = move || {
                let (result, _permit) = (work(), permit);
                disk.is_hung.store(false, Relaxed);
                result
            };
            spawn_blocking(work).await?
        };
        timeout(TIMEOUT, queued).await.unwrap_or_else(|_elapsed| {
            self.is_hung.store(true, Relaxed);
            Err(timed_out())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::{task::JoinSet, time::Instant};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hung_disk_holds_few_threads_fails_at_once_and_spares_the_others() {
        let (mut waiting, mut releases) = (JoinSet::new(), Vec::new());
        let hung = Disk::of("/hung".as_ref());
        for _ in 0..2 * THREADS_MAX {
            let ((release, released), disk) = (mpsc::channel::<()>(), Disk::of("/hung".as_ref()));
            releases.push(release);
            waiting.spawn(async move { disk.run(move || Ok(released.recv().is_ok())).await });
        }
        while hung.threads.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        tokio::time::advance(2 * TIMEOUT).await;
        while !hung.is_hung.load(Relaxed) {
            tokio::task::yield_now().await;
        }
        let before = Instant::now();
        assert_eq!(hung.run(|| Ok(())).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(before.elapsed(), Duration::ZERO);
        Disk::of("/other".as_ref()).run(|| Ok(())).await.unwrap();

        drop((waiting, releases));
        drop(hung.threads.acquire().await);
        hung.run(|| Ok(())).await.unwrap();
    }
}
