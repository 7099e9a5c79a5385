//! Records the events of a cluster simulation run and checks its safety invariants. The first violation is kept and
//! ends the run.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flotilla_raft_store::{
    AppliedState, Fleet, NodeId, RolloutState,
    types::{ApplyResults, Entry, LogId},
};
use tokio::time::Instant;

/// Statistics of a successful simulation run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunSummary {
    /// Number of simulation steps. The invariants were checked after each step.
    pub steps: u64,
    /// Number of writes that the cluster acknowledged during the simulation run.
    pub writes: u64,
    /// A checksum of all events logged in the simulation. Runs with the same seed produce the same checksum.
    pub trace: u32,
    /// How often the run has reached each of [`RarePath::ALL`].
    pub reached: [u64; RarePath::ALL.len()],
}

/// Situations that a search must reach to be worth its time.
#[derive(Clone, Copy, Debug)]
pub enum RarePath {
    SnapshotInstall,
    Rejoin,
    /// A new leader took control while a rollout was rolling back.
    RollbackDuringElection,
    UnreachablePeer,
    ReportOfDeafMember,
    HangingSync,
    /// A rollback did not begin, because it would have stopped its app.
    HeldRollback,
    /// Both sides of a recovery had writes, and the operator discarded one with `cluster rejoin`.
    ManualRejoin,
}

impl RarePath {
    pub const ALL: [Self; 8] = [
        Self::SnapshotInstall,
        Self::Rejoin,
        Self::RollbackDuringElection,
        Self::UnreachablePeer,
        Self::ReportOfDeafMember,
        Self::HangingSync,
        Self::HeldRollback,
        Self::ManualRejoin,
    ];
}

/// The record of events in a simulation run, used to check invariants. Clones share their state.
#[derive(Clone, Debug)]
pub struct History(Arc<Mutex<HistoryState>>);

#[derive(Debug)]
struct HistoryState {
    started_at: Instant,
    verbose: bool,
    /// Whether the simulation may make Raft logs diverge, in which case Raft's guarantees do not hold. It does so by
    /// restoring nodes' disks to an earlier state, and skipping the startup check that compares a node's Raft store
    /// with those of its peers.
    may_fork: bool,
    /// What all replicas share in a large simulation; `None` if each has its own.
    shared: Option<SharedLog>,
    /// For each Raft log index, the log id and checksum of the entry at that index, as recorded by the first simulated
    /// node that applied it.
    entries: BTreeMap<u64, (LogId, u32)>,
    /// The simulated node that acted as the Raft leader in each term.
    leaders: BTreeMap<u64, NodeId>,
    /// For each simulated client, the sequence number of its last acknowledged write, and a Raft log index at which the
    /// fleet state contains that write.
    acknowledged: BTreeMap<String, (u64, u64)>,
    writes: u64,
    steps: u64,
    /// The Raft log index up to which the simulation has checked the invariants of the cluster state.
    checked_index: u64,
    /// The term of the leader that was in control at `checked_index`.
    checked_term: u64,
    reached: [u64; RarePath::ALL.len()],
    /// A running checksum of all events logged in the simulation run.
    trace: crc32fast::Hasher,
    violation: Option<String>,
}

#[derive(Debug, Default)]
struct SharedLog {
    entries: BTreeMap<LogId, Arc<Entry>>,
    applied: BTreeMap<LogId, (AppliedState, ApplyResults)>,
}

impl History {
    /// Creates an empty event history for a simulation run. With `verbose`, events are printed to stderr as they
    /// happen.
    pub fn new(verbose: bool) -> Self {
        Self(Arc::new(Mutex::new(HistoryState {
            started_at: Instant::now(),
            verbose,
            may_fork: false,
            shared: None,
            entries: BTreeMap::new(),
            leaders: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            writes: 0,
            steps: 0,
            checked_index: 0,
            checked_term: 0,
            reached: Default::default(),
            trace: crc32fast::Hasher::new(),
            violation: None,
        })))
    }

    /// Creates the event recorder and invariant checker for a simulation run in which the nodes' Raft logs are allowed
    /// to diverge. It checks each node's cluster state on its own, and skips the invariants that compare nodes.
    pub fn forking(verbose: bool) -> Self {
        let history = Self::new(verbose);
        history.lock().may_fork = true;
        history
    }

    /// Creates a history through which all replicas share their entries and states. It checks no invariants.
    pub fn sharing_state() -> Self {
        let history = Self::new(false);
        history.lock().shared = Some(SharedLog::default());
        history
    }

    /// Returns the copy of `entry` that a disk is to hold.
    pub(super) fn store(&self, entry: Entry) -> Arc<Entry> {
        match &mut self.lock().shared {
            Some(shared) => shared.entries.entry(entry.log_id).or_insert_with(|| Arc::new(entry)).clone(),
            None => Arc::new(entry),
        }
    }

    /// Advances `state` by `entry`, which is applied only for the first replica; `None` if replicas share nothing.
    pub(super) fn apply_shared(&self, state: &mut AppliedState, entry: &Entry) -> Option<ApplyResults> {
        let mut history = self.lock();
        let (after, results) = history.shared.as_mut()?.applied.entry(entry.log_id).or_insert_with(|| {
            let results = state.apply(entry.clone());
            (state.clone(), results)
        });
        state.clone_from(after);
        Some(results.clone())
    }

    pub fn log(&self, message: &str) {
        self.lock().log(message);
    }

    pub fn reach(&self, path: RarePath) {
        self.lock().reached[path as usize] += 1;
    }

    pub fn violation(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    /// Counts one simulation step, in which every node has acted once.
    pub fn step(&self) {
        self.lock().steps += 1;
    }

    pub fn summary(&self) -> RunSummary {
        let state = self.lock();
        RunSummary {
            steps: state.steps,
            writes: state.writes,
            trace: state.trace.clone().finalize(),
            reached: state.reached,
        }
    }

    /// Records that a node considers itself the leader of a term. Two leaders in one term are a violation.
    pub fn record_leader(&self, term: u64, node: NodeId) {
        self.lock().record_leader(term, node);
    }

    /// Records that a simulated client's write was acknowledged. Every cluster state from Raft log index `index` on
    /// must contain the write.
    pub fn acknowledge(&self, client: &str, sequence: u64, index: u64) {
        let mut state = self.lock();
        state.writes += 1;
        state.acknowledged.insert(client.to_owned(), (sequence, index));
    }

    /// Checks that no two nodes apply different entries at the same index (Raft's State Machine Safety).
    pub(super) fn check_entry(&self, log_id: LogId, bytes: impl FnOnce() -> Vec<u8>) {
        let mut state = self.lock();
        let entry = (log_id, crc32fast::hash(&bytes()));
        let first = *state.entries.entry(log_id.index).or_insert(entry);
        if first != entry && !state.may_fork {
            state.fail(format!("entry {} is {} on one node and {log_id} on another", log_id.index, first.0));
        }
    }

    pub(super) fn check_state(&self, fleet: &Fleet) {
        let mut state = self.lock();
        // All nodes apply the same entries, so checking the first to reach an index is enough.
        if fleet.index > state.checked_index || state.may_fork {
            state.checked_index = fleet.index;
            if fleet.cluster.controller.term > state.checked_term {
                state.checked_term = fleet.cluster.controller.term;
                let is_rolling_back =
                    fleet.rollouts.values().any(|rollout| rollout.state == RolloutState::RollingBack);
                state.reached[RarePath::RollbackDuringElection as usize] += u64::from(is_rolling_back);
            }
            if let Err(violation) = fleet.check() {
                state.fail(format!("at {}: {violation}", fleet.index));
            }
        }
        if state.may_fork {
            return;
        }
        let controller = fleet.cluster.controller;
        state.record_leader(controller.term, controller.node);
        let lost = state.acknowledged.iter().find(|(client, (sequence, index))| {
            let known = fleet.requests.get(*client).map_or(0, |last| last.sequence);
            fleet.index >= *index && known < *sequence
        });
        let lost =
            lost.map(|(client, (sequence, _))| format!("write {sequence} of {client} was acknowledged"));
        if let Some(lost) = lost {
            state.fail(format!("{lost}, but is missing from the fleet at index {}", fleet.index));
        }
    }

    fn lock(&self) -> MutexGuard<'_, HistoryState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HistoryState {
    fn log(&mut self, message: &str) {
        let line = format!("{:>8.3} {message}", self.started_at.elapsed().as_secs_f64());
        self.trace.update(line.as_bytes());
        if self.verbose {
            eprintln!("{line}");
        }
    }

    fn record_leader(&mut self, term: u64, node: NodeId) {
        if !self.leaders.contains_key(&term) {
            self.log(&format!("node {node} leads in term {term}"));
        }
        let leader = *self.leaders.entry(term).or_insert(node);
        if leader != node {
            self.fail(format!("{leader} and {node} are both leaders in term {term}"));
        }
    }

    fn fail(&mut self, message: String) {
        self.log(&message);
        self.violation.get_or_insert(message);
    }
}
