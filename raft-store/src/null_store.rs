//! Raft storage that stores nothing, for a cluster member whose real store cannot be opened.
//!
//! It keeps the node in contact with its cluster while the disk is unavailable: the node learns who the leader is, but
//! does not take part in consensus. The caller must not let the node vote or receive log entries, because the node
//! would acknowledge state that is never persisted.

use std::{fmt, io, ops::RangeBounds, sync::Arc};

use openraft::{
    ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder,
    storage::{LogFlushed, RaftLogStorage, RaftStateMachine},
};
use tokio::sync::watch;

use crate::{
    Fleet,
    log::storage_error,
    types::{
        ApplyResults, Entry, LogId, Snapshot, SnapshotMeta, StorageError, StoredMembership, TypeConfig, Vote,
    },
};

/// A Raft log store that holds no entries and keeps the vote only in memory.
#[derive(Clone, Debug, Default)]
pub struct NullLogStore {
    vote: Option<Vote>,
}

/// A Raft state machine that applies nothing and always publishes the same cluster state.
#[derive(Debug)]
pub struct NullStateMachine {
    _fleet: watch::Sender<Arc<Fleet>>,
}

impl NullStateMachine {
    pub fn new(fleet: Arc<Fleet>) -> (Self, watch::Receiver<Arc<Fleet>>) {
        let (sender, receiver) = watch::channel(fleet);
        (Self { _fleet: sender }, receiver)
    }
}

impl RaftLogReader<TypeConfig> for NullLogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend>(
        &mut self,
        _range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        Ok(Vec::new())
    }
}

impl RaftLogStorage<TypeConfig> for NullLogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        Ok(LogState::default())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.vote)
    }

    async fn append<I>(&mut self, _entries: I, _callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        Err(not_open_error(ErrorSubject::Logs))
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        Err(not_open_error(ErrorSubject::Log(log_id)))
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        Err(not_open_error(ErrorSubject::Log(log_id)))
    }
}

impl RaftStateMachine<TypeConfig> for NullStateMachine {
    type SnapshotBuilder = NoSnapshot;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((None, StoredMembership::default()))
    }

    async fn apply<I>(&mut self, _entries: I) -> Result<Vec<ApplyResults>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        Err(not_open_error(ErrorSubject::StateMachine))
    }

    async fn get_snapshot_builder(&mut self) -> NoSnapshot {
        NoSnapshot
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<tokio::fs::File>, StorageError> {
        Err(not_open_error(ErrorSubject::Snapshot(None)))
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        _snapshot: Box<tokio::fs::File>,
    ) -> Result<(), StorageError> {
        Err(not_open_error(ErrorSubject::Snapshot(None)))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        Ok(None)
    }
}

#[derive(Debug)]
pub struct NoSnapshot;

impl RaftSnapshotBuilder<TypeConfig> for NoSnapshot {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        Err(not_open_error(ErrorSubject::Snapshot(None)))
    }
}

fn not_open_error(subject: ErrorSubject<crate::NodeId>) -> StorageError {
    storage_error(subject, ErrorVerb::Write, io::Error::other("the store is not open"))
}
