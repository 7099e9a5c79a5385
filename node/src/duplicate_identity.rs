//! Finds one identity on two machines, as a clone of a machine with its data directory has it.
//!
//! A process that starts again has a new incarnation, and the old one is never heard of again. Where both go on
//! reporting, there are two processes. The leader tells the one that came later.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use flotilla_raft_store::NodeId;
use tokio::time::{Duration, Instant};

/// Processes that the leader hears under each identity, in the order in which they came.
pub(crate) struct DuplicateDetector {
    /// How long an incarnation may be silent before it counts as ended.
    report_timeout: Duration,
    processes: Mutex<BTreeMap<NodeId, Vec<ProcessRecord>>>,
}

#[derive(Clone, Copy)]
struct ProcessRecord {
    incarnation: u64,
    first_report: Instant,
    last_report: Instant,
}

impl DuplicateDetector {
    pub(crate) fn new(report_timeout: Duration) -> Self {
        Self { report_timeout, processes: Mutex::default() }
    }

    /// Whether another process came first under this identity and may still be there.
    pub(crate) fn is_taken(&self, node: NodeId, incarnation: u64, now: Instant) -> bool {
        let tracked = self.processes.lock().unwrap_or_else(PoisonError::into_inner);
        let first = tracked.get(&node).into_iter().flatten().find(|tracked| self.is_fresh(tracked, now));
        first.is_some_and(|first| first.incarnation != incarnation)
    }

    /// Whether the process that reports now is the second under its identity: an earlier one was heard after it came.
    pub(crate) fn is_duplicate(&self, node: NodeId, incarnation: u64, now: Instant) -> bool {
        let mut tracked = self.processes.lock().unwrap_or_else(PoisonError::into_inner);
        let tracked = tracked.entry(node).or_default();
        tracked.retain(|tracked| tracked.incarnation == incarnation || self.is_fresh(tracked, now));
        let index =
            tracked.iter().position(|tracked| tracked.incarnation == incarnation).unwrap_or_else(|| {
                tracked.push(ProcessRecord { incarnation, first_report: now, last_report: now });
                tracked.len() - 1
            });
        tracked[index].last_report = now;
        let first_report = tracked[index].first_report;
        tracked[..index].iter().any(|earlier| earlier.last_report > first_report)
    }

    fn is_fresh(&self, tracked: &ProcessRecord, now: Instant) -> bool {
        now.duration_since(tracked.last_report) <= self.report_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter of `reports` is a process that reports, a millisecond after the one before; `.` is a long pause.
    /// `told` lists the processes that are told that they are doubles.
    #[track_caller]
    fn check(reports: &str, expected: &str) {
        let detector = DuplicateDetector::new(Duration::from_millis(100));
        let mut now = Instant::now();
        let mut duplicates = String::new();
        for report in reports.chars() {
            now += Duration::from_millis(if report == '.' { 200 } else { 1 });
            if report != '.' && detector.is_duplicate(NodeId(2), u64::from(report), now) {
                duplicates.push(report);
            }
        }
        assert_eq!(duplicates, expected, "{reports}");
    }

    #[test]
    fn concurrent_processes_are_duplicates_but_a_restart_is_not() {
        check("AAA", "");
        check("AABBB", "");
        check("AAB.BAB", "");
        check("AABAB", "B");
        check("AABABAB", "BB");
        // The process that was told starts again.
        check("AABABACAC", "BC");
        // A process that has just started again is not taken for the second.
        check("AABCBC.BCBC", "CC");
    }
}
