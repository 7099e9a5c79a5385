//! A simulated disk. A power failure loses some or all unsynced writes, and the disk can be restored to an earlier state.
//!
//! It holds what `raft-store` keeps in files, in the same encodings, and applies entries with the same code. The
//! durability of the real files is tested in that crate, with kills and torn writes.

use std::{
    collections::BTreeMap,
    fmt,
    io::{Read as _, Seek as _, SeekFrom, Write as _},
    ops::{Bound, RangeBounds},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1::Reached;
use flotilla_raft_store::{
    AppliedState, Fleet, Identity, LogEnd, RECOVERY_INDEX_GAP, Timestamp,
    codec::{self, raft::encode_entry},
    types::{
        ApplyResults, Entry, LogId, Membership, Snapshot, SnapshotMeta, StorageError, StoredMembership,
        TypeConfig, Vote,
    },
};
use openraft::{
    BasicNode, CommittedLeaderId, LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder,
    storage::{LogFlushed, RaftLogStorage, RaftStateMachine},
};
use tokio::{sync::watch, time::Instant};

use super::{
    history::{History, RarePath},
    random::Random,
};

/// The simulated disk of one machine. Clones share their state.
#[derive(Clone, Debug)]
pub struct Disk {
    random: Random,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Debug, Default)]
struct State {
    /// A counter that is incremented whenever the simulated disk is opened or loses power. Writes through a handle
    /// created at an earlier count are ignored.
    epoch: u64,
    durable: DurableState,
    /// Raft log entries that are written to the simulated disk but not yet synced.
    pending: Vec<Arc<Entry>>,
    /// No sync returns before this time.
    hangs_until: Option<Instant>,
    /// What each sync takes in addition.
    latency: Duration,
}

impl State {
    fn log_end(&self) -> Option<LogId> {
        let last = self.durable.log.values().next_back().into_iter().chain(&self.pending);
        last.map(|entry| entry.log_id).max().or(self.durable.purged)
    }
}

/// The Raft state on a simulated disk that survives a power failure.
#[derive(Clone, Debug, Default)]
pub struct DurableState {
    vote: Option<Vote>,
    log: BTreeMap<u64, Arc<Entry>>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    snapshot: Option<(SnapshotMeta, Vec<u8>)>,
    /// The highest Raft log position that each other cluster member has reached, as recorded by this node.
    pub progress: Vec<Reached>,
}

impl DurableState {
    /// Returns the highest Raft log index on the simulated disk, in either the log or the snapshot.
    pub fn last_index(&self) -> u64 {
        let covered = self.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
        let known = [self.purged, covered].into_iter().flatten().map(|id| id.index);
        known.chain(self.log.keys().next_back().copied()).max().unwrap_or(0)
    }

    /// Returns the fleet state that results from applying the Raft log entries that this store knows to be committed.
    pub fn committed_fleet(&self) -> Arc<Fleet> {
        self.replay(self.committed.map_or(0, |committed| committed.index)).fleet
    }

    /// Returns the fleet state that results from applying the whole Raft log, including uncommitted entries.
    pub fn latest_fleet(&self) -> Arc<Fleet> {
        self.replay(u64::MAX).fleet
    }

    /// Returns the Raft store that disaster recovery (`cluster recover`) would create from this simulated store.
    pub fn recovered(&self, identity: &Identity, time: Timestamp) -> Self {
        let index = self.last_index() + 1 + RECOVERY_INDEX_GAP;
        let fleet = self.latest_fleet().recovered(index, time, identity);
        let term = self.vote.map_or(0, |vote| vote.leader_id.term).max(fleet.cluster.controller.term) + 1;
        let last = Some(LogId::new(CommittedLeaderId::new(term, identity.node), index));
        let nodes = BTreeMap::from([(identity.node, BasicNode::new(format!("{}:7400", identity.node_name)))]);
        let membership = StoredMembership::new(last, Membership::new(vec![[identity.node].into()], nodes));
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: membership,
            snapshot_id: "recovered".to_owned(),
        };
        let snapshot = Some((meta, codec::encode_fleet(&fleet)));
        Self { vote: Some(Vote::new(term, identity.node)), purged: last, snapshot, ..Self::default() }
    }

    /// Corrupts the Raft state machine on a simulated disk by changing it without a log entry, as faulty memory or a
    /// bug would.
    pub fn corrupt(&mut self) {
        let AppliedState { mut fleet, applied, membership } =
            self.replay(self.committed.map_or(0, |id| id.index));
        Arc::make_mut(&mut fleet).cluster.name.push('!');
        let meta = SnapshotMeta {
            last_log_id: applied,
            last_membership: membership,
            snapshot_id: "corrupt".to_owned(),
        };
        self.snapshot = Some((meta, codec::encode_fleet(&fleet)));
    }

    /// Marks a former leader's own vote on the simulated disk as uncommitted, so that it must win an election again.
    /// The real Raft store does the same when it is opened.
    pub fn resign(&mut self, node: flotilla_raft_store::NodeId) {
        if let Some(vote) = self.vote.as_mut().filter(|vote| vote.leader_id.node_id == node) {
            vote.committed = false;
        }
    }

    fn replay(&self, up_to: u64) -> AppliedState {
        let snapshot = self.snapshot.as_ref().map(|(meta, body)| AppliedState::read(meta, body).unwrap());
        let mut state = snapshot.unwrap_or_default();
        let next = state.applied.map_or(0, |applied| applied.index + 1);
        for entry in
            self.log.range(next..).map(|(_, entry)| entry).take_while(|entry| entry.log_id.index <= up_to)
        {
            state.apply(Entry::clone(entry));
        }
        state
    }

    pub fn is_empty(&self) -> bool {
        self.log.is_empty() && self.snapshot.is_none() && self.vote.is_none()
    }
}

impl Disk {
    pub fn new(random: Random) -> Self {
        Self { random, state: Arc::default() }
    }

    /// Opens the simulated disk for a starting node process, and invalidates the handles of earlier processes.
    pub fn open(&self, history: &History) -> (LogStore, StateMachine, watch::Receiver<Arc<Fleet>>) {
        let mut state = self.state();
        state.epoch += 1;
        state.hangs_until = None;
        let log = LogStore { disk: self.clone(), epoch: state.epoch, history: history.clone() };
        let mut machine = StateMachine {
            log: log.clone(),
            state: AppliedState::default(),
            publish: watch::Sender::default(),
        };
        if let Some((meta, body)) = state.durable.snapshot.clone() {
            machine.restore(&meta, &body);
        }
        let fleet = machine.publish.subscribe();
        (log, machine, fleet)
    }

    /// Simulates a power failure: only a random prefix of the unsynced Raft log entries is persisted.
    pub fn lose_power(&self) {
        let mut state = self.state();
        state.epoch += 1;
        state.hangs_until = None;
        let pending = std::mem::take(&mut state.pending);
        let persisted = usize::try_from(self.random.below(pending.len() as u64 + 1)).unwrap();
        for entry in pending.into_iter().take(persisted) {
            state.durable.log.insert(entry.log_id.index, entry);
        }
    }

    pub fn set_latency(&self, latency: Duration) {
        self.state().latency = latency;
    }

    pub fn hang(&self, duration: Duration) {
        self.state().hangs_until = Some(Instant::now() + duration);
    }

    pub fn hangs(&self) -> bool {
        self.state().hangs_until.is_some_and(|until| Instant::now() < until)
    }

    pub fn copy(&self) -> DurableState {
        self.state().durable.clone()
    }

    pub fn update(&self, change: impl FnOnce(&mut DurableState)) {
        change(&mut self.state().durable);
    }

    pub fn restore(&self, older: DurableState) {
        self.state().durable = older;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The Raft log store of one simulated node process.
#[derive(Clone, Debug)]
pub struct LogStore {
    disk: Disk,
    history: History,
    epoch: u64,
}

impl LogStore {
    /// Applies a change to the simulated disk, unless the disk has been reopened or has lost power since this log store
    /// handle was created.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.disk.state();
        if state.epoch == self.epoch {
            change(&mut state);
        }
    }

    pub fn end(&self) -> LogEnd {
        let disk = self.disk.clone();
        LogEnd::new(move || disk.state().log_end())
    }

    async fn sync(&self) {
        if self.disk.hangs() {
            self.history.reach(RarePath::HangingSync);
        }
        while self.disk.hangs() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        // Occasionally a sync is slow.
        let max_ms = if self.disk.random.chance(2) { 400 } else { 8 };
        let latency = self.disk.state().latency;
        tokio::time::sleep(latency + self.disk.random.duration_up_to(max_ms)).await;
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let state = self.disk.state();
        let in_range = |entry: &&Arc<Entry>| range.contains(&entry.log_id.index);
        let start = match range.start_bound() {
            Bound::Included(start) | Bound::Excluded(start) => *start,
            Bound::Unbounded => 0,
        };
        let durable = state.durable.log.range(start..).map(|(_, entry)| entry);
        Ok(durable.chain(&state.pending).filter(in_range).map(|entry| Entry::clone(entry)).collect())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let state = self.disk.state();
        Ok(LogState { last_purged_log_id: state.durable.purged, last_log_id: state.log_end() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.sync().await;
        self.update(|state| state.durable.vote = Some(*vote));
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.disk.state().durable.vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.update(|state| state.durable.committed = committed);
        Ok(())
    }

    /// Reads the committed index from the simulated Raft log store. As in the real store, the index may lag, and is
    /// never beyond the end of the log.
    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let state = self.disk.state();
        let last_index = state.durable.last_index();
        Ok(state.durable.committed.filter(|committed| committed.index <= last_index))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(|entry| self.history.store(entry)).collect();
        self.update(|state| state.pending.extend(entries));
        self.sync().await;
        self.update(|state| {
            let synced = std::mem::take(&mut state.pending);
            state.durable.log.extend(synced.into_iter().map(|entry| (entry.log_id.index, entry)));
        });
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.sync().await;
        self.update(|state| drop(state.durable.log.split_off(&log_id.index)));
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.update(|state| {
            state.durable.log = state.durable.log.split_off(&(log_id.index + 1));
            state.durable.purged = Some(log_id);
        });
        Ok(())
    }
}

/// The Raft state machine of one simulated node process, which applies log entries to the cluster state.
#[derive(Debug)]
pub struct StateMachine {
    log: LogStore,
    state: AppliedState,
    publish: watch::Sender<Arc<Fleet>>,
}

impl StateMachine {
    fn restore(&mut self, meta: &SnapshotMeta, body: &[u8]) {
        self.state = AppliedState::read(meta, body).unwrap();
        self.publish.send_replace(self.state.fleet.clone());
    }

    fn apply_one(&mut self, entry: Entry) -> ApplyResults {
        if let Some(results) = self.log.history.apply_shared(&mut self.state, &entry) {
            return results;
        }
        // A crashed process runs on for a moment. Its writes are dropped, so it may read entries that it has replaced.
        if self.log.disk.state().epoch != self.log.epoch {
            return self.state.apply(entry);
        }
        self.log.history.check_entry(entry.log_id, || encode_entry(&entry));
        let results = self.state.apply(entry);
        self.log.history.check_state(&self.state.fleet);
        results
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = FleetSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok((self.state.applied, self.state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResults>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let results = entries.into_iter().map(|entry| self.apply_one(entry)).collect();
        self.publish.send_replace(self.state.fleet.clone());
        Ok(results)
    }

    async fn get_snapshot_builder(&mut self) -> FleetSnapshotBuilder {
        let AppliedState { fleet, applied, membership } = self.state.clone();
        let meta = SnapshotMeta {
            last_log_id: applied,
            last_membership: membership,
            snapshot_id: applied.map_or(String::new(), |applied| applied.to_string()),
        };
        FleetSnapshotBuilder { log: self.log.clone(), meta, fleet }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<tokio::fs::File>, StorageError> {
        Ok(snapshot_file(&[]))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<tokio::fs::File>,
    ) -> Result<(), StorageError> {
        let body = read_snapshot(snapshot).await;
        self.log.sync().await;
        self.log.update(|state| state.durable.snapshot = Some((meta.clone(), body.clone())));
        self.restore(meta, &body);
        self.log.history.reach(RarePath::SnapshotInstall);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let snapshot = self.log.disk.state().durable.snapshot.clone();
        Ok(snapshot.map(|(meta, body)| Snapshot { meta, snapshot: snapshot_file(&body) }))
    }
}

#[derive(Debug)]
pub struct FleetSnapshotBuilder {
    log: LogStore,
    meta: SnapshotMeta,
    fleet: Arc<Fleet>,
}

impl RaftSnapshotBuilder<TypeConfig> for FleetSnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let body = codec::encode_fleet(&self.fleet);
        self.log.sync().await;
        let meta = self.meta.clone();
        self.log.update(|state| {
            // A snapshot installed in the meantime may be newer.
            let known = state.durable.snapshot.as_ref().and_then(|(known, _)| known.last_log_id);
            if known <= meta.last_log_id {
                state.durable.snapshot = Some((meta.clone(), body.clone()));
            }
        });
        Ok(Snapshot { meta, snapshot: snapshot_file(&body) })
    }
}

/// Writes `body` to a temporary file with blocking I/O, because I/O on another thread would not be deterministic.
pub(super) fn snapshot_file(body: &[u8]) -> Box<tokio::fs::File> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(body).unwrap();
    file.rewind().unwrap();
    Box::new(tokio::fs::File::from_std(file))
}

pub(super) async fn read_snapshot(file: Box<tokio::fs::File>) -> Vec<u8> {
    let mut file = file.into_std().await;
    let mut body = Vec::new();
    file.seek(SeekFrom::Start(0)).unwrap();
    file.read_to_end(&mut body).unwrap();
    body
}
