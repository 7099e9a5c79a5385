//! The Raft state machine: applies log entries to the `Fleet` (decode, `Fleet::apply`, publish) and stores snapshots as
//! files.
//!
//! The fleet lives only in memory, and is rebuilt from the newest snapshot and the log entries after it. A published
//! fleet is immutable: the next entry is applied to a copy that shares all unchanged data.
//!
//! A snapshot is transferred as the bytes of its file. The sender's `RaftNetwork::full_snapshot` gets the file opened
//! at offset 0. The receiver writes the bytes, in chunks of any size, to the file from
//! `Raft::begin_receiving_snapshot`, and passes that file to `Raft::install_full_snapshot`. The digest is part of the
//! file, so it also detects corruption in transit, and it is verified before anything is replaced.

use std::{fs::File, io, sync::Arc, time::Duration};

use openraft::{
    EntryPayload, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder, storage::RaftStateMachine,
};
use tokio::sync::watch;

use crate::{
    Batch, Change, Command, Fleet,
    codec::{self, DecodeError},
    disk::{
        DirLock,
        snapshot::{self, SnapshotContents, SnapshotError, Snapshots},
        writer::{LogView, PoisonedError, WriteOp, Writer},
    },
    log::storage_error,
    types::{ApplyResults, Entry, LogId, Snapshot, SnapshotMeta, StorageError, StoredMembership, TypeConfig},
};

/// How often to check the free disk space while a snapshot is waiting for it.
const FREE_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// An amount of free disk space that is enough for any snapshot.
const AMPLE_FREE_SPACE_BYTES: u64 = 512 << 20;
/// Maximum number of commands and app placements that the state machine applies on an async thread at once. More take
/// milliseconds to seconds, and are applied on a blocking thread so that they do not delay Raft heartbeats.
const INLINE_WORK_MAX: usize = 256;

#[derive(Debug)]
pub struct StateMachine {
    state: State,
    publish: watch::Sender<Arc<Fleet>>,
    disk: Disk,
}

/// Writes a snapshot of the state at the time the builder was created, while the state machine keeps applying entries.
#[derive(Debug)]
pub struct SnapshotBuilder {
    state: State,
    disk: Disk,
}

/// The state of the Raft state machine after the log entries applied so far, which is also what a snapshot restores.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub fleet: Arc<Fleet>,
    /// The id of the last Raft log entry that was applied to the state machine.
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
}

#[derive(Clone, Debug)]
struct Disk {
    snapshots: Arc<Snapshots>,
    writer: Writer,
    /// The lock on the data directory. It is the last field, so that the directory is unlocked only after everything
    /// else is dropped.
    _lock: Arc<DirLock>,
}

#[derive(Debug, thiserror::Error)]
enum StateError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("failed to decode the fleet in the snapshot: {0}")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Poisoned(#[from] PoisonedError),
}

impl StateMachine {
    pub(crate) fn new(
        state: State,
        snapshots: Snapshots,
        writer: Writer,
        lock: Arc<DirLock>,
    ) -> (Self, watch::Receiver<Arc<Fleet>>) {
        let (publish, fleet) = watch::channel(state.fleet.clone());
        let disk = Disk { snapshots: Arc::new(snapshots), writer, _lock: lock };
        (Self { state, publish, disk }, fleet)
    }
}

impl State {
    pub(crate) fn restore(contents: Option<SnapshotContents>) -> Result<Self, DecodeError> {
        contents
            .map_or_else(|| Ok(Self::default()), |SnapshotContents { meta, body }| Self::read(&meta, &body))
    }

    /// Decodes the state machine's state from the body of a Raft snapshot.
    pub fn read(meta: &SnapshotMeta, body: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self {
            fleet: Arc::new(codec::decode_fleet(body)?),
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
        })
    }

    /// Applies the next Raft log entry to the state machine.
    pub fn apply(&mut self, entry: Entry) -> ApplyResults {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => ApplyResults::default(),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                ApplyResults::default()
            }
            EntryPayload::Normal(Batch(commands)) => {
                let fleet = Arc::make_mut(&mut self.fleet);
                ApplyResults(
                    commands.iter().map(|command| fleet.apply(entry.log_id.index, command)).collect(),
                )
            }
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.state.applied, self.state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResults>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        let is_large = entries.iter().map(work_in).sum::<usize>() > INLINE_WORK_MAX;
        let finalizes =
            entries.iter().flat_map(commands_in).any(|command| *command.change.inner() == Change::Finalize);
        let mut state = std::mem::take(&mut self.state);
        let apply = move || (entries.into_iter().map(|entry| state.apply(entry)).collect(), state);
        let results;
        (results, self.state) = match is_large {
            true => tokio::task::spawn_blocking(apply)
                .await
                .map_err(|panic| storage_error(ErrorSubject::StateMachine, ErrorVerb::Write, panic))?,
            false => apply(),
        };
        if finalizes {
            // From that snapshot on, no entry of an earlier release is replayed again.
            self.disk.writer.state().status.request_snapshot();
        }
        self.publish.send_replace(self.state.fleet.clone());
        Ok(results)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.disk.writer.state().status.clear_snapshot_request();
        SnapshotBuilder { state: self.state.clone(), disk: self.disk.clone() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<tokio::fs::File>, StorageError> {
        let file =
            self.disk.blocking(ErrorVerb::Write, |disk| Ok(disk.snapshots.create_receive_file()?)).await?;
        Ok(Box::new(tokio::fs::File::from_std(file)))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<tokio::fs::File>,
    ) -> Result<(), StorageError> {
        let (meta, file) = (meta.clone(), snapshot.into_std().await);
        let last = meta.last_log_id;
        self.state =
            self.disk.blocking(ErrorVerb::Write, move |disk| install(&disk.snapshots, &meta, file)).await?;
        if let Some(last) = last {
            let raised = self.disk.writer.write(WriteOp::SnapshotInstalled { index: last.index }).await;
            raised.map_err(|err| self.disk.fail(ErrorVerb::Write, err.into()))?;
            self.disk.writer.raise_purge_limit(last.index + 1);
        }
        self.publish.send_replace(self.state.fleet.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let Some(current) = self.disk.snapshots.current() else { return Ok(None) };
        let file = self.disk.blocking(ErrorVerb::Read, move |_| Ok(File::open(current.path)?)).await?;
        Ok(Some(Snapshot { meta: current.meta, snapshot: Box::new(tokio::fs::File::from_std(file)) }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        self.wait_for_free_space().await?;
        let state = self.state.clone();
        let (meta, file) = self.disk.blocking(ErrorVerb::Write, move |disk| build(disk, &state)).await?;
        Ok(Snapshot { meta, snapshot: Box::new(tokio::fs::File::from_std(file)) })
    }
}

impl SnapshotBuilder {
    /// Waits until the disk has space for a Raft snapshot. Waiting is better than trying anyway, because openraft shuts
    /// down if building a snapshot fails, but tolerates any delay.
    #[expect(clippy::result_large_err, reason = "openraft's errors")]
    async fn wait_for_free_space(&self) -> Result<(), StorageError> {
        let store = self.disk.writer.state();
        if store.status.has_space_for(AMPLE_FREE_SPACE_BYTES) {
            return Ok(());
        }
        let bytes = codec::encode_fleet(&self.state.fleet).len() as u64;
        while !store.status.has_space_for(bytes) {
            if store.status.is_closing() {
                let closed = io::Error::other(
                    "the store is closing, and there is not enough disk space for a snapshot",
                );
                return Err(storage_error(ErrorSubject::Snapshot(None), ErrorVerb::Write, closed));
            }
            store
                .check()
                .map_err(|err| storage_error(ErrorSubject::Snapshot(None), ErrorVerb::Write, err))?;
            tokio::time::sleep(FREE_SPACE_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

fn build(disk: &Disk, state: &State) -> Result<(SnapshotMeta, File), StateError> {
    let covered = disk.writer.state().status.log_bytes();
    let body = codec::encode_fleet(&state.fleet);
    let mut meta = SnapshotMeta {
        last_log_id: state.applied,
        last_membership: state.membership.clone(),
        snapshot_id: String::new(),
    };
    meta.snapshot_id = snapshot::id(&meta, &body);
    let file = disk.snapshots.write(&meta, &body)?;
    disk.snapshots.prune_old()?;
    let LogView { deleted, last, .. } = disk.writer.state().view().clone();
    disk.writer.raise_purge_limit(disk.snapshots.purge_limit(deleted.as_ref(), last.as_ref()));
    disk.writer.state().status.subtract_log_bytes(covered);
    Ok((meta, file))
}

/// Estimates the work of applying a Raft log entry, as its number of commands and app placements.
fn work_in(entry: &Entry) -> usize {
    commands_in(entry).iter().map(|command| 1 + placements_in(&command.change)).sum()
}

fn commands_in(entry: &Entry) -> &[Command] {
    let EntryPayload::Normal(Batch(commands)) = &entry.payload else { return &[] };
    commands
}

fn placements_in(change: &Change) -> usize {
    match change.inner() {
        Change::ApplyApps { apps } | Change::SyncApps { apps } => {
            apps.iter().map(|app| app.placed.len()).sum()
        }
        Change::RestoreApps { apps } => apps.iter().map(|app| app.apply.placed.len()).sum(),
        // It visits every app.
        Change::Finalize => INLINE_WORK_MAX,
        _ => 0,
    }
}

/// Installs a received snapshot. Everything is checked before anything is replaced.
fn install(snapshots: &Snapshots, expected_meta: &SnapshotMeta, file: File) -> Result<State, StateError> {
    let SnapshotContents { meta, body } = snapshot::read(file)?;
    if meta != *expected_meta {
        return Err(
            SnapshotError::Mismatch { expected: expected_meta.to_string(), found: meta.to_string() }.into()
        );
    }
    let state = State::restore(Some(SnapshotContents { meta: meta.clone(), body: body.clone() }))?;
    snapshots.write(&meta, &body)?;
    snapshots.prune_all_but_current()?;
    Ok(state)
}

impl Disk {
    /// Runs a disk operation on a blocking thread. Any failure stops Raft, so it also marks the whole store as failed.
    #[expect(clippy::result_large_err, reason = "openraft's errors")]
    async fn blocking<T: Send + 'static>(
        &self,
        verb: ErrorVerb,
        work: impl FnOnce(&Self) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let disk = self.clone();
        let result = tokio::task::spawn_blocking(move || work(&disk)).await;
        let result = result.unwrap_or_else(|panic| Err(io::Error::other(panic).into()));
        result.map_err(|err| self.fail(verb, err))
    }

    fn fail(&self, verb: ErrorVerb, err: StateError) -> StorageError {
        self.writer.state().poison(&err);
        storage_error(ErrorSubject::Snapshot(None), verb, err)
    }
}
