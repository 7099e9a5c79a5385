//! Status of the Raft store and its disk, which can be queried at any time from any thread.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use nix::sys::statvfs::statvfs;
use tokio::sync::watch;

use super::StoreOptions;

/// Minimum free disk space, in bytes, for a node to accept Raft log entries and write snapshots. Below it, writes are
/// postponed, which is harmless. A write that ran out of space halfway would make the Raft store reject all further
/// writes.
const WRITE_SPACE_MIN_BYTES: u64 = 8 << 20;

/// Callback that the writer thread invokes with the duration of each log sync. It must not block.
#[derive(Clone)]
pub struct FsyncObserver(pub Arc<dyn Fn(Duration) + Send + Sync>);

/// The disk status of a Raft store. Cheap to clone, and does not keep the store open.
#[derive(Clone, Debug)]
pub struct StoreStatus {
    shared: Arc<Shared>,
    closed: watch::Receiver<()>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    free_space_min_bytes: u64,
    snapshot_every_bytes: u64,
    /// Bytes appended to the Raft log since the last snapshot.
    log_bytes: AtomicU64,
    is_snapshot_requested: AtomicBool,
    /// Raft commit index, as last reported to this store.
    committed: AtomicU64,
    poisoned: watch::Sender<Option<Arc<str>>>,
    /// Set when the store is closing, to abort any wait for free disk space.
    closing: AtomicBool,
}

impl StoreStatus {
    pub(super) fn new(dir: &Path, options: &StoreOptions, closed: watch::Receiver<()>) -> Self {
        let shared = Shared {
            dir: dir.to_owned(),
            free_space_min_bytes: options.free_space_min_bytes,
            snapshot_every_bytes: options.snapshot_every_bytes,
            log_bytes: AtomicU64::new(0),
            is_snapshot_requested: AtomicBool::new(false),
            committed: AtomicU64::new(0),
            poisoned: watch::Sender::new(None),
            closing: AtomicBool::new(false),
        };
        Self { shared: Arc::new(shared), closed }
    }

    /// Returns the disk status of a Raft store that is not open.
    pub fn absent(dir: &Path, options: &StoreOptions) -> Self {
        let (_, closed) = watch::channel(());
        Self::new(dir, options, closed)
    }

    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Total size of the data directory, including the log and the snapshots, in bytes.
    pub fn size_bytes(&self) -> io::Result<u64> {
        dir_size(&self.shared.dir)
    }

    /// Returns the free space, in bytes, that an unprivileged process may use on the Raft store's filesystem.
    pub fn free_bytes(&self) -> io::Result<u64> {
        free_bytes(&self.shared.dir)
    }

    /// Whether there is enough free disk space to propose new changes. `false` below
    /// `StoreOptions::free_space_min_bytes`, or if the free space is unknown: the remaining space is reserved for
    /// replicated entries and Raft's own writes.
    pub fn has_free_space(&self) -> bool {
        self.free_bytes().is_ok_and(|free| free >= self.shared.free_space_min_bytes)
    }

    /// Whether the disk can take `bytes` of replicated entries or snapshot data and still keep the minimum free space
    /// reserved for the Raft log. `true` if the free space is unknown, since the write itself will then report any
    /// error.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        let needed = WRITE_SPACE_MIN_BYTES.min(self.shared.free_space_min_bytes).saturating_add(bytes);
        self.free_bytes().map_or(true, |free| free >= needed)
    }

    /// Marks the Raft store as closing. Call it before dropping the store; otherwise a snapshot that is waiting for
    /// disk space keeps the store open.
    pub fn close(&self) {
        self.shared.closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.shared.closing.load(Ordering::Relaxed)
    }

    /// Whether an upgrade was finalized, or the log has grown by `StoreOptions::snapshot_every_bytes`, so that
    /// `raft.trigger().snapshot()` is due. openraft's own policy only counts entries.
    pub fn wants_snapshot(&self) -> bool {
        self.shared.log_bytes.load(Ordering::Relaxed) >= self.shared.snapshot_every_bytes
            || self.shared.is_snapshot_requested.load(Ordering::Relaxed)
    }

    pub(crate) fn request_snapshot(&self) {
        self.shared.is_snapshot_requested.store(true, Ordering::Relaxed);
    }

    pub(crate) fn clear_snapshot_request(&self) {
        self.shared.is_snapshot_requested.store(false, Ordering::Relaxed);
    }

    /// Returns a watch receiver for a failure of the Raft store. Its value becomes `Some(reason)` at the first failed
    /// read, write or sync. From then on every operation fails and the store must be reopened, because the page cache
    /// is unreliable after a failed fsync.
    pub fn poisoned(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.shared.poisoned.subscribe()
    }

    /// Waits until the Raft store's directory is unlocked, which happens after all parts of the store have been flushed
    /// and dropped.
    pub async fn closed(&self) {
        let mut closed = self.closed.clone();
        while closed.changed().await.is_ok() {}
    }

    pub(crate) fn poison(&self, reason: &dyn fmt::Display) -> Arc<str> {
        let mut first = None;
        self.shared.poisoned.send_if_modified(|poisoned| {
            let is_first = poisoned.is_none();
            first = Some(poisoned.get_or_insert_with(|| reason.to_string().into()).clone());
            is_first
        });
        first.expect("set by the closure")
    }

    /// Why the Raft store has failed; `None` if it has not.
    pub fn poison_reason(&self) -> Option<Arc<str>> {
        self.shared.poisoned.borrow().clone()
    }

    /// Raft commit index, as last reported to this store; 0 until the first report.
    pub fn committed_index(&self) -> u64 {
        self.shared.committed.load(Ordering::Relaxed)
    }

    pub(super) fn set_committed_index(&self, index: u64) {
        self.shared.committed.store(index, Ordering::Relaxed);
    }

    pub(super) fn add_log_bytes(&self, bytes: u64) {
        self.shared.log_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.shared.log_bytes.load(Ordering::Relaxed)
    }

    /// Reduces the count of bytes appended to the Raft log since the last snapshot by `bytes`, the amount that a new
    /// snapshot has covered.
    pub(crate) fn subtract_log_bytes(&self, bytes: u64) {
        self.shared.log_bytes.fetch_sub(bytes.min(self.log_bytes()), Ordering::Relaxed);
    }
}

pub(super) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stat = statvfs(dir)?;
    Ok(stat.blocks_available() * stat.fragment_size())
}

fn dir_size(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in dir.read_dir()? {
        let entry = entry?;
        bytes += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => dir_size(&entry.path())?,
            Ok(metadata) => metadata.len(),
            // A snapshot may be deleted between listing and reading its size.
            Err(err) if err.kind() == io::ErrorKind::NotFound => 0,
            Err(err) => return Err(err),
        };
    }
    Ok(bytes)
}

impl fmt::Debug for FsyncObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FsyncObserver")
    }
}
