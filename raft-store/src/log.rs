//! openraft's log storage for entries and the vote, implemented on the writer thread and sled.
//!
//! Writes return once they are durable. The newest entries are cached. Other reads run on blocking threads, because
//! sled may have to read from disk. Every error is fatal, because openraft shuts down on a `StorageError`.

use std::{
    fmt,
    ops::{Bound, Range, RangeBounds},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use openraft::{
    AnyError, ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader, StorageIOError,
    storage::{LogFlushed, RaftLogStorage},
};

use self::tail::LogTail;
use crate::{
    NodeId, codec,
    disk::{
        DirLock,
        engine::{Engine, EngineError},
        writer::{LogView, PoisonedError, WriteOp, Writer},
    },
    types::{Entry, LogId, StorageError, TypeConfig, Vote},
};

mod tail;

/// Maximum number of bytes that one read for replication returns, except for a single larger entry. Otherwise 64 large
/// entries could exceed the 4 MiB gRPC message limit, and that append would fail forever.
const READ_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug)]
pub struct LogStore {
    engine: Engine,
    writer: Writer,
    tail: Arc<Mutex<LogTail>>,
    /// Held while entries are read from disk for replication. After an election, all members need the same ones, and
    /// those that wait can reuse the first one's.
    disk_turn: Arc<tokio::sync::Mutex<()>>,
    /// The lock on the data directory. It is the last field, so that the directory is unlocked only after the sled
    /// database is dropped.
    _lock: Arc<DirLock>,
}

impl LogStore {
    pub(crate) fn new(engine: Engine, writer: Writer, lock: Arc<DirLock>) -> Self {
        Self { engine, writer, tail: Arc::default(), disk_turn: Arc::default(), _lock: lock }
    }

    /// Returns a handle for reading the id of the last Raft log entry. The handle may outlive the Raft store.
    pub fn end(&self) -> LogEnd {
        let state = self.writer.state_arc();
        LogEnd::new(move || state.view().end())
    }

    /// Takes back the result of a read for replication by the leader with this `vote`, for the next such read to reuse.
    ///
    /// openraft reads the entries again for every member, and for every retry to a slow one. Copying an apply of a
    /// thousand apps each time would leave the leader no time for heartbeats.
    pub fn recycle(&self, vote: &Vote, entries: Vec<Entry>) {
        let mut tail = self.tail();
        // Another leader may have replaced the entries.
        if self.view().vote.is_some_and(|current| current.leader_id == vote.leader_id) {
            tail.put_spare(entries);
        }
    }

    #[expect(clippy::result_large_err, reason = "openraft's errors")]
    async fn read(&self, indexes: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        let first_retained = self.view().purged.map_or(0, |purged| purged.index + 1);
        let indexes = indexes.start.max(first_retained)..indexes.end;
        if indexes.is_empty() {
            return Ok(Vec::new());
        }
        let is_durable = self.view().last.is_some_and(|last| indexes.end <= last.index + 1);
        let cached = self.tail().get(&indexes, bytes_max).filter(|_| is_durable);
        if let Some(entries) = cached {
            return Ok(entries.into_iter().map(Arc::unwrap_or_clone).collect());
        }
        let (start, subject) = (indexes.start, ErrorSubject::LogIndex(indexes.start));
        let engine = self.engine.clone();
        match tokio::task::spawn_blocking(move || read(&engine, indexes, bytes_max)).await {
            Ok(Ok(entries)) => Ok(entries),
            Ok(Err(err)) => {
                let poisoned =
                    self.writer.state().poison(&format!("failed to read log entry {start}: {err}"));
                Err(storage_error(subject, ErrorVerb::Read, poisoned))
            }
            Err(panic) => {
                let poisoned =
                    self.writer.state().poison(&format!("failed to read log entry {start}: {panic}"));
                Err(storage_error(subject, ErrorVerb::Read, poisoned))
            }
        }
    }

    /// Waits until a Raft log entry may be appended at index `first`. If the entries directly before that index have
    /// been purged, waits until a snapshot on disk covers the purged entries. Fails if appending would leave a gap in
    /// the log.
    #[expect(clippy::result_large_err, reason = "openraft's errors")]
    async fn wait_until_appendable(&self, first: u64) -> Result<(), StorageError> {
        let LogView { purged, last, .. } = self.view();
        if last.is_some_and(|last| last.index + 1 == first) || (last, purged) == (None, None) {
            return Ok(());
        }
        match purged.map(|purged| (purged, purged.index + 1)) {
            // These entries are already purged, so they are never read.
            Some((_, first_retained)) if first < first_retained && last.is_none() => Ok(()),
            Some((purged, first_retained)) if first == first_retained => self
                .writer
                .wait_until_purgeable(&purged)
                .await
                .map_err(|err| write_error(ErrorSubject::Logs, err)),
            Some(_) | None => {
                let reason = format!("entry {first} does not follow {last:?}, purged {purged:?}");
                let poisoned = self.writer.state().poison(&reason);
                Err(write_error(ErrorSubject::LogIndex(first), poisoned))
            }
        }
    }

    fn tail(&self) -> MutexGuard<'_, LogTail> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn view(&self) -> LogView {
        self.writer.state().view().clone()
    }
}

/// A handle for reading the id of the last entry in this node's Raft log. Leader elections need that id, and openraft
/// does not expose it.
#[derive(Clone)]
pub struct LogEnd(Arc<dyn Fn() -> Option<LogId> + Send + Sync>);

impl LogEnd {
    /// Creates a handle for reading the id of the last Raft log entry, from a function that returns that id.
    pub fn new(last: impl Fn() -> Option<LogId> + Send + Sync + 'static) -> Self {
        Self(Arc::new(last))
    }

    /// The id of the last log entry; `None` if the log has never held an entry.
    pub fn last(&self) -> Option<LogId> {
        (self.0)()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.read(half_open(&range), usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        let is_cached = self.tail().get(&(start..end), READ_BYTES_MAX).is_some();
        let _turn = if is_cached { None } else { Some(self.disk_turn.lock().await) };
        if let Some(entries) = self.tail().take_spare(start..end) {
            return Ok(entries);
        }
        self.read(start..end, READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let view = self.view();
        Ok(LogState { last_purged_log_id: view.purged, last_log_id: view.end() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let saved = self.writer.write(WriteOp::Vote(*vote)).await;
        saved.map_err(|err| write_error(ErrorSubject::Vote, err))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.view().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.writer.save_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.view().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Vec::new();
        let mut last = None;
        for entry in entries {
            encoded.push((entry.log_id.index, codec::raft::encode_entry(&entry)));
            last = Some(entry.log_id);
        }
        let Some(last) = last else {
            callback.log_io_completed(Ok(()));
            return Ok(());
        };
        self.wait_until_appendable(encoded[0].0).await?;
        encoded.iter().for_each(|(_, entry)| self.tail().push(entry));
        // openraft 0.9 awaits the callback before it does anything else, so waiting here costs nothing.
        let written = self.writer.write(WriteOp::Append { entries: encoded, last }).await;
        callback.log_io_completed(written.map_err(std::io::Error::other));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.tail().clear();
        let truncated = self.writer.write(WriteOp::Truncate { since: log_id.index }).await;
        truncated.map_err(|err| write_error(ErrorSubject::Log(log_id), err))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.writer.purge(log_id);
        Ok(())
    }
}

fn read(engine: &Engine, indexes: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, EngineError> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    engine.for_each_entry(indexes, |index, entry| {
        bytes += entry.len();
        // Always return the first entry: after an empty result, openraft would request the same range forever.
        if !entries.is_empty() && bytes > bytes_max {
            return Ok(false);
        }
        let entry =
            codec::raft::decode_entry(&entry).map_err(|source| EngineError::Decode { index, source })?;
        entries.push(entry);
        Ok(true)
    })?;
    Ok(entries)
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

fn write_error(subject: ErrorSubject<NodeId>, err: PoisonedError) -> StorageError {
    storage_error(subject, ErrorVerb::Write, err)
}

pub(crate) fn storage_error(
    subject: ErrorSubject<NodeId>,
    verb: ErrorVerb,
    err: impl std::error::Error + 'static,
) -> StorageError {
    StorageIOError::new(subject, verb, AnyError::new(&err)).into()
}
