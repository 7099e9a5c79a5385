//! Creates or reopens a Raft store, and checks that it is safe for the node to participate in Raft with it.
//!
//! The checks are in one pure function, `validate_log`. The store is opened on a separate thread that can be abandoned,
//! because the sled database may panic or hang on a corrupt file.

use std::{
    any::Any,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::{
    DirLock, FsyncObserver, Identity, OpenedStore, StoreStatus,
    ab_file::{AbFile, SlotError},
    engine::{EngineError, EngineWriter, LogScan},
    lock,
    record::{MARK, MARK_FORMAT, MarkRecord, NODE, NODE_FORMAT, NodeRecord},
    snapshot::{DamagedSnapshot, SnapshotError, Snapshots},
    status, sync_dir,
    writer::{LogView, Writer, WriterResources},
};
use crate::{
    ClusterId, NodeId,
    codec::DecodeError,
    log::LogStore,
    state_machine::{State, StateMachine},
    types::{LogId, Vote},
};

/// Minimum free space for opening a store. sled writes while it opens, and later reports the partial writes that it
/// left on a full disk as corruption.
const OPEN_SPACE_MIN_BYTES: u64 = 4 << 20;
/// How long to wait for sled to release its own file lock after this process has closed the store.
const SLED_LOCK_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// If set, the id of the cluster that the data directory must belong to for the Raft store to open.
    pub cluster: Option<ClusterId>,
    /// How long opening or creating the Raft store may take before it is treated as corrupt and fails with
    /// `OpenError::Lost`.
    pub open_deadline: Duration,
    /// Free disk space, in bytes, below which no new changes are proposed (`StoreStatus::has_free_space` is false).
    pub free_space_min_bytes: u64,
    /// Growth of the Raft log since the last snapshot, in bytes, at which a new snapshot is due
    /// (`StoreStatus::wants_snapshot` becomes true).
    pub snapshot_every_bytes: u64,
    pub on_fsync: Option<FsyncObserver>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            cluster: None,
            open_deadline: Duration::from_secs(30),
            free_space_min_bytes: 64 << 20,
            snapshot_every_bytes: 32 << 20,
            on_fsync: None,
        }
    }
}

/// Why the Raft store could not be opened or created. Each error message includes a remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "the data directory {} is in use by {}: stop it, or choose another directory",
        dir.display(),
        pid.map_or("another process".to_owned(), |pid| format!("process {pid}"))
    )]
    Locked { dir: PathBuf, pid: Option<u32> },
    #[error("there is no store in {}: create or join a cluster first", dir.display())]
    Absent { dir: PathBuf },
    #[error("{} already holds node {} of cluster {}: choose another directory", dir.display(), identity.node, identity.cluster)]
    Exists { dir: PathBuf, identity: Box<Identity> },
    /// The Raft store is corrupt or incomplete. The node may have lost data that it acknowledged, so it must never vote
    /// under its old id again.
    #[error(
        "the store is lost: {why}. The node rejoins automatically if its cluster has a leader; otherwise move the \
         data directory away, join again, and remove the old node id"
    )]
    Lost { why: String },
    #[error("the data directory belongs to cluster {found}, not to {expected}: choose another directory")]
    OtherCluster { found: ClusterId, expected: ClusterId },
    #[error("the store was written by a newer version ({what}): start that version again")]
    Newer { what: String },
    #[error("{} has {free} bytes free and opening the store needs {needed}: free some space", dir.display())]
    NoSpace { dir: PathBuf, free: u64, needed: u64 },
    #[error("disk I/O failed: {0}. No data is known to be lost; repair the disk")]
    Io(#[from] io::Error),
}

/// Namespace for the functions that create, open and recover a Raft store.
#[derive(Debug)]
pub enum Store {}

impl Store {
    /// Reads the identity of the node in `dir` without opening or locking the store. Returns `None` if there is no store.
    pub fn read_identity(dir: &Path) -> Result<Option<Identity>, OpenError> {
        match AbFile::<NodeRecord>::read(dir, NODE, NODE_FORMAT) {
            Ok(record) => Ok(Some(record.identity())),
            Err(SlotError::Absent(_)) => {
                ensure_no_orphaned_log(dir)?;
                Ok(None)
            }
            Err(err) => Err(err.into()),
        }
    }

    /// Fails if another process has the Raft store in `dir` open. Call it first at startup, so that a node is not
    /// started twice.
    pub fn ensure_unlocked(dir: &Path) -> Result<(), OpenError> {
        lock::ensure_unlocked(dir)
    }

    /// Creates a new Raft store, removing the leftovers of any earlier creation that did not finish.
    pub async fn create(
        dir: &Path,
        identity: &Identity,
        options: StoreOptions,
    ) -> Result<OpenedStore, OpenError> {
        let (dir, identity) = (dir.to_owned(), identity.clone());
        run_on_thread(options.open_deadline, move || create(&dir, &identity, options)).await
    }

    /// Whether a running node has locked this Raft store directory.
    pub fn is_open(dir: &Path) -> bool {
        Self::ensure_unlocked(dir).is_err()
    }

    pub async fn open(dir: &Path, options: StoreOptions) -> Result<OpenedStore, OpenError> {
        let dir = dir.to_owned();
        run_on_thread(options.open_deadline, move || open(&dir, options)).await
    }
}

/// Runs `work` on a dedicated thread. If it panics or exceeds `deadline`, returns `OpenError::Lost`; a hung thread is
/// abandoned.
async fn run_on_thread(
    deadline: Duration,
    work: impl FnOnce() -> Result<OpenedStore, OpenError> + Send + 'static,
) -> Result<OpenedStore, OpenError> {
    let (sender, opened) = oneshot::channel();
    std::thread::Builder::new().name("flotilla-open".to_owned()).spawn(move || {
        let opened = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            Err(OpenError::Lost { why: format!("opening it panicked: {}", panic_message(&*panic)) })
        });
        // If the deadline has passed, the store is dropped here, which closes it.
        let _late = sender.send(opened);
    })?;
    match tokio::time::timeout(deadline, opened).await {
        Ok(opened) => opened.expect("the thread always sends a result"),
        Err(_) => {
            Err(OpenError::Lost { why: format!("it did not open within {} s", deadline.as_secs_f32()) })
        }
    }
}

fn create(dir: &Path, identity: &Identity, options: StoreOptions) -> Result<OpenedStore, OpenError> {
    std::fs::create_dir_all(dir)?;
    if let Some(parent) = dir.parent().filter(|parent| parent.is_dir()) {
        sync_dir(parent)?;
    }
    let (lock, closed) = DirLock::acquire(dir)?;
    if let Some(identity) = Store::read_identity(dir)? {
        return Err(OpenError::Exists { dir: dir.to_owned(), identity: Box::new(identity) });
    }
    require_space(dir)?;
    for child in [log_dir(dir), snapshot_dir(dir)] {
        match std::fs::remove_dir_all(&child) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err.into()),
            Ok(()) | Err(_) => std::fs::create_dir(&child)?,
        }
    }
    let engine = EngineWriter::open(&log_dir(dir)).map_err(EngineError::into_open_error)?;
    engine.sync_creation(&log_dir(dir), &identity.owner()).map_err(EngineError::into_open_error)?;
    AbFile::create(dir, MARK, MARK_FORMAT, &MarkRecord::default())?;
    sync_dir(dir)?;
    // Write the identity last: without it the directory counts as empty, whatever else it contains.
    AbFile::create(dir, NODE, NODE_FORMAT, &NodeRecord::new(identity))?;
    sync_dir(dir)?;
    assemble(dir, options, engine, lock, closed)
}

fn open(dir: &Path, options: StoreOptions) -> Result<OpenedStore, OpenError> {
    let Some(identity) = Store::read_identity(dir)? else {
        return Err(OpenError::Absent { dir: dir.to_owned() });
    };
    if let Some(expected) = options.cluster.clone().filter(|expected| *expected != identity.cluster) {
        return Err(OpenError::OtherCluster { found: identity.cluster, expected });
    }
    let (lock, closed) = DirLock::acquire(dir)?;
    require_space(dir)?;
    if !log_dir(dir).join("db").is_file() {
        return Err(lost("its log is missing"));
    }
    let engine = open_engine(&log_dir(dir))?;
    assemble(dir, options, engine, lock, closed)
}

fn assemble(
    dir: &Path,
    options: StoreOptions,
    engine: EngineWriter,
    lock: DirLock,
    closed: watch::Receiver<()>,
) -> Result<OpenedStore, OpenError> {
    let (node, node_record) = AbFile::<NodeRecord>::open(dir, NODE, NODE_FORMAT)?;
    let (mark, mark_record) = AbFile::<MarkRecord>::open(dir, MARK, MARK_FORMAT)?;
    let identity = node_record.identity();
    let scan = engine.scan().map_err(EngineError::into_open_error)?;
    let (snapshots, state, damaged) = Snapshots::load(&snapshot_dir(dir))?;
    for DamagedSnapshot { error, .. } in &damaged {
        if let SnapshotError::Format(_) = error {
            return Err(OpenError::Newer { what: error.to_string() });
        }
    }
    let state_index = state.as_ref().and_then(|state| state.meta.last_log_id).map(|last| last.index);
    let vote = node_record.decode_vote().map_err(|err| decode_error("the vote", err))?;
    let has_led = vote.is_some_and(|vote| vote.committed && vote.leader_id.node_id == identity.node);
    let vote = vote.map(|vote| uncommit_own_vote(vote, identity.node));
    let committed = mark_record.decode_committed().map_err(|err| decode_error("the commit index", err))?;
    validate_log(&identity, &mark_record, committed.as_ref(), &scan, state_index).map_err(|error| {
        let snapshots =
            damaged.iter().map(|DamagedSnapshot { path, error }| format!("; {}: {error}", path.display()));
        lost(format!("{error}{}", snapshots.collect::<String>()))
    })?;
    for DamagedSnapshot { path, error } in &damaged {
        tracing::warn!(path = %path.display(), error = %error, "snapshot damaged; replaying the log instead");
    }
    let last_index = [scan.last.map(|last| last.index), scan.purged.map(|purged| purged.index), state_index];
    let last_index = last_index.into_iter().flatten().max().unwrap_or(0);
    let state = State::restore(state).map_err(|err| decode_error("the snapshot", err))?;

    let status = StoreStatus::new(dir, &options, closed);
    status.add_log_bytes(scan.bytes);
    let purge_limit = snapshots.purge_limit(scan.purged.as_ref(), scan.last.as_ref());
    let view = LogView { purged: scan.purged, deleted: scan.purged, last: scan.last, vote, committed };
    let lock = Arc::new(lock);
    let reader = engine.reader();
    let resources = WriterResources {
        engine,
        node,
        node_record,
        mark,
        mark_record,
        on_fsync: options.on_fsync,
        _lock: lock.clone(),
    };
    let writer = Writer::spawn(resources, view, purge_limit, status.clone())?;
    let log = LogStore::new(reader, writer.clone(), lock.clone());
    let (state_machine, fleet) = StateMachine::new(state, snapshots, writer, lock);
    Ok(OpenedStore { identity, log, state_machine, fleet, status, reached: last_index, has_led })
}

/// If the stored Raft vote is for this node itself, marks it as uncommitted, so that a former leader must win a new
/// election after a restart. A vote for another node is returned unchanged.
///
/// With a committed vote, openraft would resume as leader immediately. If the data directory was restored from an old
/// copy, the node would then write log entries that conflict with those of its followers.
fn uncommit_own_vote(vote: Vote, node: NodeId) -> Vote {
    match vote.leader_id.node_id == node {
        true => Vote { committed: false, ..vote },
        false => vote,
    }
}

/// Checks that the Raft log and the snapshot are consistent with the separately stored last acknowledged log index, so
/// that no acknowledged entry is missing.
///
/// `snapshot_index` is the last log index in the newest valid snapshot.
fn validate_log(
    identity: &Identity,
    mark: &MarkRecord,
    committed: Option<&LogId>,
    scan: &LogScan,
    snapshot_index: Option<u64>,
) -> Result<(), String> {
    match scan.owner.as_deref().map(String::from_utf8_lossy) {
        None => return Err("its log is empty".to_owned()),
        Some(owner) if owner.as_bytes() != identity.owner() => {
            return Err(format!("its log belongs to {owner}"));
        }
        Some(_) => {}
    }
    let purged = scan.purged.map(|purged| purged.index);
    let begin = purged.map_or(0, |purged| purged + 1);
    if let Some(first) = scan.first.filter(|first| *first != begin) {
        return Err(format!("its log starts at entry {first} instead of {begin}"));
    }
    // Purged entries count as present, and entries in an installed snapshot need never have been in the log.
    let last_index = scan.last.map(|last| last.index).max(purged).max(snapshot_index);
    if let Some(mark) = mark.last.filter(|mark| last_index.is_none_or(|last_index| last_index < *mark)) {
        return Err(match last_index {
            None => format!("its log is empty though it had reached entry {mark}"),
            Some(last_index) => format!("its log ends at entry {last_index} though it had reached {mark}"),
        });
    }
    if let Some(committed) =
        committed.filter(|committed| last_index.is_none_or(|last_index| last_index < committed.index))
    {
        return Err(format!("its log is missing committed entry {}", committed.index));
    }
    if snapshot_index < purged {
        return Err(format!(
            "entries up to {begin} were purged and no good snapshot has them",
            begin = begin - 1
        ));
    }
    Ok(())
}

fn open_engine(dir: &Path) -> Result<EngineWriter, OpenError> {
    let started = Instant::now();
    loop {
        match EngineWriter::open(dir).map_err(EngineError::into_open_error) {
            // We hold the directory lock, so no other process has sled's lock; sled's threads just release it late.
            Err(OpenError::Io(err)) if is_sled_lock(&err) && started.elapsed() < SLED_LOCK_WAIT => {
                std::thread::park_timeout(Duration::from_millis(10));
            }
            opened => return opened,
        }
    }
}

fn is_sled_lock(err: &io::Error) -> bool {
    err.to_string().contains("could not acquire lock")
}

fn require_space(dir: &Path) -> Result<(), OpenError> {
    let free = status::free_bytes(dir)?;
    if free < OPEN_SPACE_MIN_BYTES {
        return Err(OpenError::NoSpace { dir: dir.to_owned(), free, needed: OPEN_SPACE_MIN_BYTES });
    }
    Ok(())
}

/// Fails if the Raft log has had entries but the node's identity is missing, which means that the identity files were
/// deleted.
fn ensure_no_orphaned_log(dir: &Path) -> Result<(), OpenError> {
    match AbFile::<MarkRecord>::read(dir, MARK, MARK_FORMAT) {
        Err(SlotError::Absent(_)) => Ok(()),
        // Left over from a creation that did not finish.
        Ok(MarkRecord { last: None, committed: None }) => Ok(()),
        Ok(MarkRecord { .. }) => Err(lost("its identity and vote are missing")),
        Err(SlotError::Damaged(_)) => Ok(()),
        Err(err) => Err(err.into()),
    }
}

fn log_dir(dir: &Path) -> PathBuf {
    dir.join("log")
}

fn snapshot_dir(dir: &Path) -> PathBuf {
    dir.join("snapshots")
}

fn lost(reason: impl Into<String>) -> OpenError {
    OpenError::Lost { why: reason.into() }
}

pub(super) fn decode_error(what: &str, err: DecodeError) -> OpenError {
    match err {
        DecodeError::Newer { what: newer } => OpenError::Newer { what: format!("{what}: {newer}") },
        DecodeError::Corrupt { why } => lost(format!("failed to decode {what}: {why}")),
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

impl From<SlotError> for OpenError {
    fn from(err: SlotError) -> Self {
        match err {
            SlotError::Io(err) => Self::Io(err),
            SlotError::Newer { .. } => Self::Newer { what: err.to_string() },
            SlotError::TooLarge { .. } => {
                Self::Io(io::Error::new(io::ErrorKind::InvalidInput, err.to_string()))
            }
            SlotError::Absent(_) | SlotError::Damaged(_) => lost(err.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
