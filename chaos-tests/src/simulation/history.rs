//! What happened in a run, and what must never have happened. The first fault is kept, and ends the run.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flotilla_raft_store::{Fleet, NodeId, types::LogId};
use tokio::time::Instant;

/// The counts of a run in which nothing went wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunSummary {
    /// After each of them everything was checked.
    pub steps: u64,
    /// Writes that were acknowledged.
    pub writes: u64,
    /// A checksum of all that was told: the same for every run of a seed.
    pub trace: u32,
}

/// Clones are the same history.
#[derive(Clone, Debug)]
pub struct History(Arc<Mutex<HistoryState>>);

#[derive(Debug)]
struct HistoryState {
    started_at: Instant,
    verbose: bool,
    /// Whether disks may go back in time unchecked, so that there can be several logs and Raft promises nothing.
    may_fork: bool,
    /// What was applied at each log index, wherever it was first.
    entries: BTreeMap<u64, (LogId, u32)>,
    /// The node that acted as the leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// The last write of each client that was answered, and an index that a fleet with it has reached.
    acknowledged: BTreeMap<String, (u64, u64)>,
    writes: u64,
    steps: u64,
    /// The log index up to which the fleet was sound.
    checked_index: u64,
    /// A checksum of all that was told.
    trace: crc32fast::Hasher,
    violation: Option<String>,
}

impl History {
    /// `told`: to stdout, as it happens.
    pub fn new(verbose: bool) -> Self {
        Self(Arc::new(Mutex::new(HistoryState {
            started_at: Instant::now(),
            verbose,
            may_fork: false,
            entries: BTreeMap::new(),
            leaders: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            writes: 0,
            steps: 0,
            checked_index: 0,
            trace: crc32fast::Hasher::new(),
            violation: None,
        })))
    }

    /// The history of a run in which logs may fork. It only checks that each fleet is sound in itself.
    pub fn forking(verbose: bool) -> Self {
        let history = Self::new(verbose);
        history.lock().may_fork = true;
        history
    }

    pub fn log(&self, message: &str) {
        self.lock().log(message);
    }

    pub fn violation(&self) -> Option<String> {
        self.lock().violation.clone()
    }

    /// Everybody has acted once more.
    pub fn step(&self) {
        self.lock().steps += 1;
    }

    pub fn summary(&self) -> RunSummary {
        let state = self.lock();
        RunSummary { steps: state.steps, writes: state.writes, trace: state.trace.clone().finalize() }
    }

    /// A node takes itself for the leader of a term.
    pub fn record_leader(&self, term: u64, node: NodeId) {
        self.lock().record_leader(term, node);
    }

    /// A client was told that its write has happened. `index`: that a fleet with it has reached.
    pub fn acknowledge(&self, client: &str, sequence: u64, index: u64) {
        let mut state = self.lock();
        state.writes += 1;
        state.acknowledged.insert(client.to_owned(), (sequence, index));
    }

    /// No two machines apply different entries at the same place.
    pub(super) fn check_entry(&self, log_id: LogId, bytes: impl FnOnce() -> Vec<u8>) {
        let mut state = self.lock();
        let entry = (log_id, crc32fast::hash(&bytes()));
        let first = *state.entries.entry(log_id.index).or_insert(entry);
        if first != entry && !state.may_fork {
            state.fail(format!("entry {} was {} and is {log_id} elsewhere", log_id.index, first.0));
        }
    }

    pub(super) fn check_state(&self, fleet: &Fleet) {
        let mut state = self.lock();
        // All apply the same, so the first one stands for them.
        if fleet.index > state.checked_index || state.may_fork {
            state.checked_index = fleet.index;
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
            lost.map(|(client, (sequence, _))| format!("{client} was told that write {sequence} is done"));
        if let Some(lost) = lost {
            state.fail(format!("{lost}, and the fleet of {} does not know it", fleet.index));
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
        let leader = *self.leaders.entry(term).or_insert(node);
        if leader != node {
            self.fail(format!("{leader} and {node} both lead in term {term}"));
        }
    }

    fn fail(&mut self, message: String) {
        self.log(&message);
        self.violation.get_or_insert(message);
    }
}
