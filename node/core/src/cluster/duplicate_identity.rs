//! Detects two processes that run under the same node id, as happens when a machine is cloned with its data directory.
//!
//! Each process has its own id (its incarnation), which it includes in its status reports to the leader. After a normal
//! restart, the old incarnation never reports again. If two incarnations keep reporting, two processes are running, and
//! the leader notifies the one that started reporting later.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use flotilla_raft_store::NodeId;
use tokio::time::{Duration, Instant};

/// Tracks the processes that send status reports to the leader under each node id, in the order of their first report,
/// to detect two processes that use the same id.
pub struct DuplicateDetector {
    /// How long a node's process may go without reporting to the leader before it counts as terminated.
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
    pub fn new(report_timeout: Duration) -> Self {
        Self { report_timeout, processes: Mutex::default() }
    }

    /// Whether the node id `node` is in use by a process other than the one identified by `incarnation`, such as a
    /// process on a cloned machine. The id belongs to the process that first sent status reports to the leader, for as
    /// long as its reports are recent.
    pub fn is_taken(&self, node: NodeId, incarnation: u64, now: Instant) -> bool {
        let tracked = self.processes.lock().unwrap_or_else(PoisonError::into_inner);
        let first = tracked.get(&node).into_iter().flatten().find(|tracked| self.is_fresh(tracked, now));
        first.is_some_and(|first| first.incarnation != incarnation)
    }

    /// Records on the leader that a process has sent a status report under the id `node`. `incarnation` identifies the
    /// process.
    ///
    /// Returns whether the process duplicates an older one with the same node id. That is the case if the older process
    /// still reports `report_timeout` after this process's first report. Until then, its reports may only be late.
    pub fn is_duplicate(&self, node: NodeId, incarnation: u64, now: Instant) -> bool {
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
        tracked[..index].iter().any(|earlier| earlier.last_report > first_report + self.report_timeout)
    }

    fn is_fresh(&self, tracked: &ProcessRecord, now: Instant) -> bool {
        now.duration_since(tracked.last_report) <= self.report_timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests the detection of processes that share a node id. Each letter of `reports` is a report from the process
    /// with that letter, one millisecond after the previous one; `-` is a short pause and `.` a long one. `expected` lists the reports that
    /// are flagged as duplicates.
    #[track_caller]
    fn check(reports: &str, expected: &str) {
        let detector = DuplicateDetector::new(Duration::from_millis(100));
        let mut now = Instant::now();
        let mut duplicates = String::new();
        for report in reports.chars() {
            now += Duration::from_millis(match report {
                '.' => 200,
                '-' => 60,
                _ => 1,
            });
            if report.is_alphabetic() && detector.is_duplicate(NodeId(2), u64::from(report), now) {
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
        // The last reports of a process that has been killed arrive late.
        check("AB-AAB-B-B", "");
        check("AB-AB-AB", "B");
        check("AB-AB-AB-AB", "BB");
        // The duplicate restarts.
        check("AB-AB-ABC-AC-AC", "BC");
        // A process that has just restarted is not mistaken for the duplicate.
        check("A-B-B-BC-BC-BC", "C");
    }
}
