//! Disk access to the files that configurations refer to. Only regular files are read, with a size limit and a timeout.
//!
//! A system call on a hung mount cannot be cancelled, so each call runs on another thread and the caller stops waiting
//! after `TIMEOUT`. Further operations on that path fail immediately until the call has returned.

use std::{
    cell::{Cell, RefCell},
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError, mpsc},
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

/// Timeout for one file system operation on a file that the proxy's configuration refers to.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of file system operations that may hang at once, each blocking a thread. Beyond that, every operation
/// fails.
const HUNG_MAX: usize = 256;

/// The file system operations in progress, at most one for each thread.
static PENDING: Mutex<Vec<Pending>> = Mutex::new(Vec::new());

type Job = Box<dyn FnOnce() + Send>;

thread_local! {
    /// The sending end of the channel to the helper thread that runs this thread's file operations. The helper exits
    /// when this sender is dropped.
    static HELPER: RefCell<Option<mpsc::SyncSender<Job>>> = const { RefCell::new(None) };
    /// Whether this thread is running a [`batch`] of file system operations.
    static IS_BATCH: Cell<bool> = const { Cell::new(false) };
}

struct Pending {
    thread: ThreadId,
    path: PathBuf,
    started: Instant,
}

/// A guard that removes this thread's entry from [`PENDING`], the list of file system operations in progress, when
/// dropped.
struct PendingGuard;

impl Pending {
    fn is_hung(&self) -> bool {
        self.started.elapsed() >= TIMEOUT
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        let thread = thread::current().id();
        pending().retain(|operation| operation.thread != thread);
    }
}

/// Reads a file from disk.
///
/// # Errors
///
/// Fails if it is not a regular file, has more than `bytes_max` bytes, or cannot be read within a few seconds.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    with_timeout(path, move |path| {
        let mut bytes = Vec::new();
        // The length in the metadata is no bound: a file may grow, and those in /proc report 0.
        let file = open_regular(path, OpenOptions::new().read(true))?;
        if file.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("larger than {bytes_max} bytes"),
            ));
        }
        Ok(bytes)
    })
}

pub(crate) fn metadata(path: &Path) -> io::Result<fs::Metadata> {
    with_timeout(path, |path| fs::metadata(path))
}

/// Returns the paths of a directory's entries, in no particular order.
pub fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    with_timeout(directory, |directory| fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect())
}

/// Opens a file, unless it is a pipe, a device, a socket or a directory. Call it within [`tracked`], which keeps track
/// of file operations that hang.
pub fn open_regular(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let not_regular = || io::Error::new(io::ErrorKind::InvalidInput, "not a regular file");
    // Merely opening a device can have an effect.
    if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(not_regular());
    }
    // The path may have been replaced since. `O_NONBLOCK` also keeps a lease or /proc/kmsg from blocking.
    let file = options.custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(not_regular()) }
}

/// Runs a file system operation on the calling thread, but fails immediately if an earlier operation on the same path
/// is still hanging. It has no timeout of its own, so the caller must be able to block and must enforce one itself.
pub fn tracked<T>(path: &Path, operation: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    {
        let mut pending = pending();
        let hung = || pending.iter().filter(|operation| operation.is_hung());
        if hung().any(|operation| operation.path == path) || hung().count() >= HUNG_MAX {
            return Err(timed_out());
        }
        #[allow(clippy::disallowed_methods, reason = "system calls take real time")]
        let started = Instant::now();
        pending.push(Pending { thread: thread::current().id(), path: path.to_owned(), started });
    }
    let _guard = PendingGuard;
    operation(path)
}

/// Runs `work`, a closure that performs many file operations, on a dedicated thread. This avoids a thread switch for
/// each operation. Returns when `work` has finished, or when one of its operations hangs. The next call then skips the
/// file on which the operation hung.
pub async fn batch(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let (running, mut finished) = tokio::sync::oneshot::channel::<()>();
    let run = move || {
        let _running = running;
        IS_BATCH.set(true);
        work();
    };
    let thread = thread::Builder::new().name("proxy-files".into()).spawn(run)?.thread().id();
    while tokio::time::timeout(TIMEOUT / 4, &mut finished).await.is_err() {
        if is_hung(thread) {
            return Err(timed_out());
        }
    }
    Ok(())
}

fn with_timeout<T: Send + 'static>(
    path: &Path,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    debug_assert!(
        thread::current()
            .name()
            .and_then(|name| name.strip_prefix("proxy-")?.parse::<usize>().ok())
            .is_none(),
        "a worker must not wait for a file"
    );
    if IS_BATCH.get() {
        return tracked(path, operation);
    }
    let helper = HELPER.take().map_or_else(start_helper, Ok)?;
    let (path, (done, result)) = (path.to_owned(), mpsc::sync_channel(2));
    let job = move || {
        // The caller may have stopped waiting.
        let _ignored = done.send(None);
        let _ignored = done.send(Some(tracked(&path, operation)));
    };
    helper.send(Box::new(job)).map_err(|_| io::Error::other("the thread for file access has exited"))?;
    // The timeout starts with the operation: a busy machine may take long to schedule the helper.
    let _started = result.recv();
    let result = result.recv_timeout(TIMEOUT).ok().flatten().ok_or_else(timed_out)?;
    HELPER.set(Some(helper));
    result
}

fn start_helper() -> io::Result<mpsc::SyncSender<Job>> {
    let (sender, jobs) = mpsc::sync_channel::<Job>(1);
    thread::Builder::new()
        .name("proxy-files".into())
        .spawn(move || jobs.into_iter().for_each(|job| job()))?;
    Ok(sender)
}

fn is_hung(thread: ThreadId) -> bool {
    pending().iter().any(|operation| operation.thread == thread && operation.is_hung())
}

fn pending() -> MutexGuard<'static, Vec<Pending>> {
    PENDING.lock().unwrap_or_else(PoisonError::into_inner)
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("the file system did not respond within {TIMEOUT:?}"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_regular_files_of_bounded_size_are_opened() {
        let directory = tempfile::tempdir().unwrap();
        let [file, link, pipe] = ["file", "link", "pipe"].map(|name| directory.path().join(name));
        fs::write(&file, "four").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        assert_eq!(read(&link, 4).unwrap(), b"four");
        assert_eq!(read(&file, 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        for other in [&pipe, directory.path(), Path::new("/dev/zero")] {
            assert_eq!(read(other, 4).unwrap_err().to_string(), "not a regular file");
            let appended = open_regular(other, OpenOptions::new().append(true).create(true));
            assert_eq!(appended.unwrap_err().to_string(), "not a regular file");
        }
    }

    #[tokio::test]
    async fn a_hung_operation_times_out_and_fails_only_its_own_path() {
        let directory = tempfile::tempdir().unwrap();
        let [single, batched, healthy] = ["single", "batched", "healthy"].map(|name| {
            let path = directory.path().join(name);
            fs::write(&path, name).unwrap();
            path
        });
        let hang = |path: &Path| {
            let (path, (release, released)) = (path.to_owned(), mpsc::channel::<()>());
            (release, move || with_timeout(&path, move |_| released.recv().map_err(io::Error::other)))
        };
        let ((release_single, hang_single), (release_batched, hang_batched)) =
            (hang(&single), hang(&batched));
        let waiting = tokio::task::spawn_blocking(hang_single);
        let abandoned = batch(move || drop(hang_batched())).await;
        for result in [abandoned, waiting.await.unwrap()] {
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
        let times_out =
            |path: &Path| read(path, 64).is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
        while !times_out(&single) {
            tokio::task::yield_now().await;
        }
        assert!(times_out(&batched));
        assert_eq!(read(&healthy, 64).unwrap(), b"healthy");
        drop((release_single, release_batched));
        while times_out(&single) || times_out(&batched) {
            tokio::task::yield_now().await;
        }
    }
}
