//! The writer thread, which persists the log, the vote and the high-water mark in submission order.
//!
//! It drains its bounded queue, batches all pending appends, syncs once, and only then acknowledges them (group
//! commit). The first error poisons the store. Nothing is retried, because a second fsync may succeed without writing
//! the data that the first one failed on.
//!
//! # The high-water mark
//!
//! sled can reopen empty or truncated without reporting an error. The mark, stored outside sled, records the last index
//! that the log reached. Syncing it with every append would double the cost of a write, so it is
//! - *written* to the page cache before each acknowledgement, which makes it exact after a process crash;
//! - *synced* before a vote is saved, when a snapshot is installed, after `MARK_ENTRIES_MAX` entries or `MARK_AGE_MAX`,
//!   and once the queue has been idle for `MARK_IDLE`. After a power failure it lags by at most these bounds.
//!
//! A log that ends before the mark is rejected on open, so its node never votes. The only undetected loss is a power
//! failure on a disk that falsely reported the tail of a burst as synced, within the bounds above. An emptied log is
//! always detected, because its owner record is missing. Truncation durably lowers the mark *before* deleting entries;
//! a purge does not change it (purged entries count as present).

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::Instant,
};

use super::{
    DirLock, FsyncObserver, StoreStatus,
    ab_file::{AbFile, SlotError},
    engine::{EngineError, EngineWriter},
    record::{MarkRecord, NodeRecord},
};
use crate::types::{LogId, Vote};

/// Maximum number of operations queued for the Raft log's writer thread. Further callers wait for a permit.
const QUEUE_MAX: usize = 64;
const MARK_ENTRIES_MAX: u64 = 256;
const MARK_AGE_MAX: Duration = Duration::from_millis(200);
const MARK_IDLE: Duration = Duration::from_millis(5);

/// The Raft store rejects all operations because of an earlier failure, whose message this error holds. Raft stops, and
/// the store must be reopened.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the store failed and rejects all further operations: {0}")]
pub(crate) struct PoisonedError(pub(crate) Arc<str>);

/// Handle that submits operations to the Raft log's writer thread. The thread exits when the last handle is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Writer {
    ops: SyncSender<QueueItem>,
    permits: Arc<Semaphore>,
    state: Arc<WriterState>,
}

/// State shared between the Raft log's writer thread and its handles.
#[derive(Debug)]
pub(crate) struct WriterState {
    view: Mutex<LogView>,
    /// Raft log entries below this index may be deleted: durable snapshots cover them, including the older snapshot
    /// that is kept as a fallback.
    purge_limit: watch::Sender<u64>,
    wake_queued: AtomicBool,
    pub(crate) status: StoreStatus,
}

/// The state of the on-disk Raft log as reported to openraft. Every field reflects data that has been fsynced, except
/// possibly the purged and committed log ids.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogView {
    /// The id of the last Raft log entry that openraft has purged. Entries up to it are hidden from readers, but are
    /// deleted only once a snapshot on disk covers them (`purge_limit`).
    ///
    /// Deletion is delayed because openraft purges entries while the incoming snapshot that replaces them is still
    /// being written. A crash at that moment would otherwise lose both the entries and the snapshot.
    pub(crate) purged: Option<LogId>,
    /// Raft log entries up to this log id have been deleted from disk.
    pub(crate) deleted: Option<LogId>,
    /// The id of the last Raft log entry on disk, even if Raft has purged it and it is hidden from readers.
    pub(crate) last: Option<LogId>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
}

impl LogView {
    /// The id of the last log entry, including purged entries.
    pub(crate) fn end(&self) -> Option<LogId> {
        let Self { purged, last, .. } = *self;
        last.filter(|last| purged.is_none_or(|purged| purged.index < last.index)).or(purged)
    }
}

#[derive(Debug)]
pub(crate) enum WriteOp {
    Append {
        entries: Vec<(u64, Vec<u8>)>,
        last: LogId,
    },
    /// Deletes all Raft log entries from index `since` on.
    Truncate {
        since: u64,
    },
    Vote(Vote),
    /// A Raft snapshot up to this log index was installed on this node, and is about to be acknowledged to the leader.
    SnapshotInstalled {
        index: u64,
    },
}

#[derive(Debug)]
enum QueueItem {
    Op {
        op: WriteOp,
        done: oneshot::Sender<Result<(), PoisonedError>>,
        _permit: OwnedSemaphorePermit,
    },
    /// Wakes the Raft log's writer thread because the purged log id, the commit index, or the index below which entries
    /// may be deleted has changed.
    Wake,
}

/// The files and on-disk records that the Raft log's writer thread owns.
pub(super) struct WriterResources {
    pub(super) engine: EngineWriter,
    pub(super) node: AbFile<NodeRecord>,
    pub(super) node_record: NodeRecord,
    pub(super) mark: AbFile<MarkRecord>,
    pub(super) mark_record: MarkRecord,
    pub(super) on_fsync: Option<FsyncObserver>,
    /// The lock on the data directory. Declared last, so that the directory is unlocked only after all other fields are
    /// dropped.
    pub(super) _lock: Arc<DirLock>,
}

struct WriterThread {
    resources: WriterResources,
    state: Arc<WriterState>,
    entries_since_mark_sync: u64,
    /// When the on-disk record of the highest acknowledged Raft log index first changed after its last fsync; `None` if
    /// it has no unsynced changes.
    mark_dirty_since: Option<Instant>,
}

/// Pending Raft log appends that are written and synced together.
#[derive(Default)]
struct AppendBatch {
    entries: Vec<(u64, Vec<u8>)>,
    last: Option<LogId>,
    acks: Vec<AckSender>,
}

#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error("failed to write the log: {0}")]
    Log(#[from] EngineError),
    #[error("failed to write the vote or the high-water mark: {0}")]
    Slot(#[from] SlotError),
}

type AckSender = oneshot::Sender<Result<(), PoisonedError>>;

impl Writer {
    pub(super) fn spawn(
        resources: WriterResources,
        view: LogView,
        limit: u64,
        status: StoreStatus,
    ) -> std::io::Result<Self> {
        // The channel has one more slot than there are permits, for the single `Wake` that may be queued.
        let (ops, queue) = sync_channel(QUEUE_MAX + 1);
        let state = Arc::new(WriterState {
            view: Mutex::new(view),
            purge_limit: watch::Sender::new(limit),
            wake_queued: AtomicBool::new(false),
            status,
        });
        let thread = WriterThread {
            resources,
            state: state.clone(),
            entries_since_mark_sync: 0,
            mark_dirty_since: None,
        };
        std::thread::Builder::new().name("flotilla-store".to_owned()).spawn(move || thread.run(&queue))?;
        Ok(Self { ops, permits: Arc::new(Semaphore::new(QUEUE_MAX)), state })
    }

    pub(crate) fn state(&self) -> &WriterState {
        &self.state
    }

    pub(crate) fn state_arc(&self) -> Arc<WriterState> {
        self.state.clone()
    }

    /// Submits a write operation to the Raft log's writer thread, and waits until it is durable.
    pub(crate) async fn write(&self, op: WriteOp) -> Result<(), PoisonedError> {
        let permit = self.permits.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (done, result) = oneshot::channel();
        match self.ops.try_send(QueueItem::Op { op, done, _permit: permit }) {
            Ok(()) => result.await.unwrap_or_else(|_| Err(self.state.writer_died())),
            Err(TrySendError::Full(_)) => unreachable!("the channel has a slot for every permit"),
            Err(TrySendError::Disconnected(_)) => Err(self.state.writer_died()),
        }
    }

    /// Hides the Raft log entries up to `upto` from readers immediately, and deletes them once a durable snapshot
    /// covers them.
    pub(crate) fn purge(&self, upto: LogId) {
        self.state.view().purged = Some(upto);
        self.wake();
    }

    /// Saves the Raft commit index without a separate fsync. After a power failure, an older value may be read back.
    /// That is harmless: the node replays fewer log entries at startup, and applies the rest once it has found a
    /// leader.
    pub(crate) fn save_committed(&self, committed: Option<LogId>) {
        self.state.view().committed = committed;
        self.state.status.set_committed_index(committed.map_or(0, |last| last.index));
        self.wake();
    }

    pub(crate) fn raise_purge_limit(&self, limit: u64) {
        self.state.purge_limit.send_if_modified(|current| {
            let raise = *current < limit;
            *current = limit.max(*current);
            raise
        });
        self.wake();
    }

    /// Waits until a snapshot that includes the Raft log entry `purged` is durable on disk, so that the log entries up
    /// to it can be deleted safely.
    pub(crate) async fn wait_until_purgeable(&self, purged: &LogId) -> Result<(), PoisonedError> {
        let mut limit = self.state.purge_limit.subscribe();
        let mut poisoned = self.state.status.poisoned();
        // Cancel-safe: both arms only wait on watch channels.
        tokio::select! {
            _ = limit.wait_for(|limit| *limit > purged.index) => Ok(()),
            _ = poisoned.wait_for(Option::is_some) => self.state.check(),
        }
    }

    fn wake(&self) {
        if !self.state.wake_queued.swap(true, Ordering::AcqRel) {
            // If the thread has exited, there is nothing to wake.
            let _closed = self.ops.try_send(QueueItem::Wake);
        }
    }
}

impl WriterState {
    /// Locks the in-memory view of the Raft log's state. The guard must not be held across an await or a blocking call.
    pub(crate) fn view(&self) -> MutexGuard<'_, LogView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn check(&self) -> Result<(), PoisonedError> {
        self.status.poison_reason().map_or(Ok(()), |reason| Err(PoisonedError(reason)))
    }

    pub(crate) fn poison(&self, reason: &dyn std::fmt::Display) -> PoisonedError {
        PoisonedError(self.status.poison(reason))
    }

    fn writer_died(&self) -> PoisonedError {
        self.poison(&"the log writer thread exited unexpectedly")
    }
}

impl WriterThread {
    fn run(mut self, queue: &Receiver<QueueItem>) {
        loop {
            let first = match self.mark_dirty_since {
                None => queue.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(_) => queue.recv_timeout(MARK_IDLE),
            };
            match first {
                Ok(first) => {
                    self.process_batch(std::iter::once(first).chain(queue.try_iter().take(QUEUE_MAX)))
                }
                Err(RecvTimeoutError::Timeout) => self.run_or_poison(Self::sync_mark).unwrap_or_default(),
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        // On a clean shutdown, bring both slots of the mark up to date.
        self.run_or_poison(|thread| Ok(thread.resources.mark.save_both(&thread.resources.mark_record)?))
            .unwrap_or_default();
    }

    fn process_batch(&mut self, queued: impl Iterator<Item = QueueItem>) {
        let mut staged = AppendBatch::default();
        let mut permits = Vec::new();
        for queued in queued {
            let QueueItem::Op { op, done, _permit: permit } = queued else {
                // Reset the flag before reading the state, so that any later change queues another `Wake`.
                self.state.wake_queued.store(false, Ordering::Release);
                self.append(std::mem::take(&mut staged));
                // Purge in queue order: the next append may start right after the purged range.
                self.run_or_poison(Self::purge).unwrap_or_default();
                continue;
            };
            permits.push(permit);
            if let WriteOp::Append { entries, last } = op {
                staged.entries.extend(entries);
                staged.last = Some(last);
                staged.acks.push(done);
                continue;
            }
            self.append(std::mem::take(&mut staged));
            let result = self.run_or_poison(|thread| match op {
                WriteOp::Append { .. } => unreachable!("staged above"),
                WriteOp::Truncate { since } => thread.truncate(since),
                WriteOp::Vote(vote) => thread.save_vote(&vote),
                WriteOp::SnapshotInstalled { index } => thread.record_installed_snapshot(index),
            });
            acknowledge([done], &result);
        }
        self.append(staged);
        self.run_or_poison(Self::update_mark).unwrap_or_default();
    }

    /// Runs `write` unless an earlier write has failed. If `write` fails, marks the store as failed, so that later
    /// writes are rejected.
    fn run_or_poison(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), WriteError>,
    ) -> Result<(), PoisonedError> {
        self.state.check()?;
        write(self).map_err(|err| {
            tracing::error!(error = %err, "store failed");
            self.state.poison(&err)
        })
    }

    /// Writes all pending appends with one sled batch and one sync, and sends each caller the same result.
    fn append(&mut self, AppendBatch { entries, last, acks }: AppendBatch) {
        let Some(last) = last else { return };
        let result = self.run_or_poison(|thread| {
            thread.resources.engine.append(&entries)?;
            thread.sync_log()?;
            thread.resources.mark_record.last = thread.resources.mark_record.last.max(Some(last.index));
            thread.entries_since_mark_sync += entries.len() as u64;
            thread.put_mark()?;
            thread.state.status.add_log_bytes(entries.iter().map(|(_, entry)| entry.len() as u64).sum());
            thread.state.view().last = Some(last);
            Ok(())
        });
        acknowledge(acks, &result);
    }

    fn truncate(&mut self, since: u64) -> Result<(), WriteError> {
        let mark = &mut self.resources.mark_record;
        mark.last = mark.last.and_then(|last| Some(last.min(since.checked_sub(1)?)));
        // Lower the mark in both slots: the older slot would still require the entries that are about to be deleted.
        self.resources.mark.save_both(&self.resources.mark_record)?;
        self.clear_mark_dirty();
        self.resources.engine.truncate(since)?;
        let last = match since.checked_sub(1) {
            Some(index) => self.resources.engine.reader().log_id(index)?,
            None => None,
        };
        self.state.view().last = last;
        Ok(())
    }

    /// Saves the Raft vote. The last acknowledged log index is synced to disk first, so that a node never votes without
    /// a durable record of what it has acknowledged.
    fn save_vote(&mut self, vote: &Vote) -> Result<(), WriteError> {
        if self.mark_dirty_since.is_some() {
            self.sync_mark()?;
        }
        self.resources.node_record.set_vote(vote);
        self.resources.node.save_both(&self.resources.node_record)?;
        self.state.view().vote = Some(*vote);
        Ok(())
    }

    fn record_installed_snapshot(&mut self, index: u64) -> Result<(), WriteError> {
        self.resources.mark_record.last = self.resources.mark_record.last.max(Some(index));
        self.put_mark()?;
        self.sync_mark()
    }

    /// Deletes from disk the log entries that Raft has purged, as far as durable snapshots cover them (`purge_limit`).
    fn purge(&mut self) -> Result<(), WriteError> {
        let LogView { purged, deleted, .. } = self.state.view().clone();
        let Some(requested) = purged else { return Ok(()) };
        let Some(allowed) = self.state.purge_limit.borrow().checked_sub(1) else { return Ok(()) };
        if deleted.is_some_and(|deleted| deleted.index >= requested.index.min(allowed)) {
            return Ok(());
        }
        let upto = match requested.index <= allowed {
            true => Some(requested),
            false => self.resources.engine.reader().log_id(allowed)?,
        };
        // If the log starts above the purge limit, there is nothing to delete.
        let Some(upto) = upto else { return Ok(()) };
        self.resources.engine.purge(&upto)?;
        let mut view = self.state.view();
        view.deleted = Some(upto);
        view.last = view.last.filter(|last| last.index > upto.index);
        Ok(())
    }

    /// Updates the on-disk record of the highest acknowledged Raft log index, and fsyncs it when due. Runs after
    /// appends are acknowledged, so it does not delay them.
    fn update_mark(&mut self) -> Result<(), WriteError> {
        let committed = self.state.view().committed;
        let before = self.resources.mark_record.committed.clone();
        self.resources.mark_record.set_committed(committed.as_ref());
        if before != self.resources.mark_record.committed {
            self.resources.mark.put(&self.resources.mark_record)?;
        }
        let is_overdue = self.mark_dirty_since.is_some_and(|since| since.elapsed() >= MARK_AGE_MAX);
        if is_overdue || self.entries_since_mark_sync >= MARK_ENTRIES_MAX {
            self.sync_mark()?;
        }
        Ok(())
    }

    fn put_mark(&mut self) -> Result<(), WriteError> {
        self.resources.mark.put(&self.resources.mark_record)?;
        self.mark_dirty_since.get_or_insert_with(Instant::now);
        Ok(())
    }

    fn sync_mark(&mut self) -> Result<(), WriteError> {
        self.resources.mark.sync()?;
        self.clear_mark_dirty();
        Ok(())
    }

    fn clear_mark_dirty(&mut self) {
        self.entries_since_mark_sync = 0;
        self.mark_dirty_since = None;
    }

    fn sync_log(&self) -> Result<(), WriteError> {
        let started = Instant::now();
        self.resources.engine.sync()?;
        if let Some(FsyncObserver(observe)) = &self.resources.on_fsync {
            observe(started.elapsed());
        }
        Ok(())
    }
}

impl Drop for WriterThread {
    /// Marks the Raft store as failed if its writer thread panics (in sled, for example), so that no caller waits for
    /// the thread forever.
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.state.poison(&"the log writer thread panicked");
        }
    }
}

fn acknowledge(acks: impl IntoIterator<Item = AckSender>, result: &Result<(), PoisonedError>) {
    for ack in acks {
        // The caller may have stopped waiting, which does not affect the write.
        let _closed = ack.send(result.clone());
    }
}
