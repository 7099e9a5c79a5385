//! What happened in a run, and what must never have happened. The first fault is kept, and ends the run.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use flotilla_raft_store::{Fleet, NodeId, types::LogId};
use tokio::time::Instant;

/// The counts of a run in which nothing went wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// After each of them everything was checked.
    pub steps: u64,
    /// Writes that were acknowledged.
    pub writes: u64,
    /// A checksum of all that was told: the same for every run of a seed.
    pub trace: u32,
}

/// Clones are the same history.
#[derive(Clone, Debug)]
pub struct History(Arc<Mutex<Record>>);

#[derive(Debug)]
struct Record {
    began: Instant,
    told: bool,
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
    checked: u64,
    /// A checksum of all that was told.
    trace: crc32fast::Hasher,
    fault: Option<String>,
}

impl History {
    /// `told`: to stdout, as it happens.
    pub fn new(told: bool) -> Self {
        Self(Arc::new(Mutex::new(Record {
            began: Instant::now(),
            told,
            may_fork: false,
            entries: BTreeMap::new(),
            leaders: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            writes: 0,
            steps: 0,
            checked: 0,
            trace: crc32fast::Hasher::new(),
            fault: None,
        })))
    }

    /// The history of a run in which logs may fork. It only checks that each fleet is sound in itself.
    pub fn forking(told: bool) -> Self {
        let history = Self::new(told);
        history.record().may_fork = true;
        history
    }

    pub fn tell(&self, what: &str) {
        self.record().tell(what);
    }

    pub fn fault(&self) -> Option<String> {
        self.record().fault.clone()
    }

    /// Everybody has acted once more.
    pub fn step(&self) {
        self.record().steps += 1;
    }

    pub fn outcome(&self) -> Outcome {
        let record = self.record();
        Outcome { steps: record.steps, writes: record.writes, trace: record.trace.clone().finalize() }
    }

    /// A node takes itself for the leader of a term.
    pub fn leads(&self, term: u64, node: NodeId) {
        self.record().leads(term, node);
    }

    /// A client was told that its write has happened. `index`: that a fleet with it has reached.
    pub fn acknowledge(&self, client: &str, sequence: u64, index: u64) {
        let mut record = self.record();
        record.writes += 1;
        record.acknowledged.insert(client.to_owned(), (sequence, index));
    }

    /// No two machines apply different entries at the same place.
    pub(super) fn applies(&self, log_id: LogId, bytes: impl FnOnce() -> Vec<u8>) {
        let mut record = self.record();
        let entry = (log_id, crc32fast::hash(&bytes()));
        let first = *record.entries.entry(log_id.index).or_insert(entry);
        if first != entry && !record.may_fork {
            record.fail(format!("entry {} was {} and is {log_id} elsewhere", log_id.index, first.0));
        }
    }

    pub(super) fn applied(&self, fleet: &Fleet) {
        let mut record = self.record();
        // All apply the same, so the first one stands for them.
        if fleet.index > record.checked || record.may_fork {
            record.checked = fleet.index;
            if let Err(broken) = fleet.check() {
                record.fail(format!("at {}: {broken}", fleet.index));
            }
        }
        if record.may_fork {
            return;
        }
        let controller = fleet.cluster.controller;
        record.leads(controller.term, controller.node);
        let lost = record.acknowledged.iter().find(|(client, (sequence, index))| {
            let known = fleet.requests.get(*client).map_or(0, |last| last.sequence);
            fleet.index >= *index && known < *sequence
        });
        let lost =
            lost.map(|(client, (sequence, _))| format!("{client} was told that write {sequence} is done"));
        if let Some(lost) = lost {
            record.fail(format!("{lost}, and the fleet of {} does not know it", fleet.index));
        }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Record {
    fn tell(&mut self, what: &str) {
        let line = format!("{:>8.3} {what}", self.began.elapsed().as_secs_f64());
        self.trace.update(line.as_bytes());
        if self.told {
            eprintln!("{line}");
        }
    }

    fn leads(&mut self, term: u64, node: NodeId) {
        let leader = *self.leaders.entry(term).or_insert(node);
        if leader != node {
            self.fail(format!("{leader} and {node} both lead in term {term}"));
        }
    }

    fn fail(&mut self, what: String) {
        self.tell(&what);
        self.fault.get_or_insert(what);
    }
}
