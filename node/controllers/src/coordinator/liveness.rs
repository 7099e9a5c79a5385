//! Detects nodes that went down or came back up, for the event log. Performs no I/O.
//!
//! A node is down once it has not reported for `report_timeout`, and up again once it has reported without interruption
//! for the same time. This limits the number of events from a flapping node.

use std::time::Duration;

use flotilla_raft_store::{Availability, Fleet, Member, NodeId, Presence, Transition};

use crate::cluster::observed::ObservedState;

/// Returns the Raft commands that record which nodes went down or came back up. `since` is the Raft log index at which
/// this node became the leader. A member added after that index counts as still starting, not as down, until it sends
/// its first status report.
pub(crate) fn transitions(fleet: &Fleet, observed: &ObservedState, since: u64) -> Vec<Transition> {
    if !observed.grace_period_elapsed() {
        return Vec::new();
    }
    let present = fleet.members.iter().filter(|(_, member)| member.availability != Availability::Left);
    let changes = present.filter_map(|(&node, member)| {
        let (presence, reason) = detect_change(fleet, observed, since, (node, member))?;
        Some(Transition::RecordPresence { node, presence, why: reason })
    });
    changes.collect()
}

fn detect_change(
    fleet: &Fleet,
    observed: &ObservedState,
    since: u64,
    (node, member): (NodeId, &Member),
) -> Option<(Presence, String)> {
    let absence = fleet.absences.get(&node);
    let is_stopping = observed.reports.get(&node).is_some_and(|report| report.stopping);
    match (observed.recent_report(node), absence) {
        (Some(_), None) if is_stopping => Some((Presence::Stopped, String::new())),
        (Some(_), None) => None,
        (Some(_), Some(absence)) if is_stopping && absence.planned => None,
        (Some(report), Some(_)) => {
            (report.live_for >= observed.report_timeout).then(|| (Presence::Up, String::new()))
        }
        (None, Some(_)) => None,
        (None, None) if is_stopping || member.is_releasing_apps() => Some((Presence::Stopped, String::new())),
        (None, None) => {
            let last_report = observed.reports.get(&node);
            let reason = match last_report {
                Some(report) => format!("it has not reported for {} s", seconds_to_tenths(report.age)),
                None if node.0 > since => return None,
                None => {
                    let leader = fleet.node_name(fleet.cluster.controller.node);
                    format!("it has not reported since node {leader} became the leader")
                }
            };
            Some((Presence::Down, reason))
        }
    }
}

fn seconds_to_tenths(age: Duration) -> f64 {
    (age.as_secs_f64() * 10.0).floor() / 10.0
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Change, DRAIN_QUIET};

    use super::*;
    use crate::{
        cluster::observed::ObservedNode,
        testing::{TestLog, member},
    };

    const REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);
    /// The id of test node n2. A member's id is the index of the Raft log entry that added it.
    const N2: NodeId = NodeId(2);
    const SINCE: u64 = 3;

    #[derive(Clone, Copy)]
    struct TestReport {
        age: u64,
        live_for: u64,
        stopping: bool,
    }

    const HEALTHY: TestReport = TestReport { age: 100, live_for: 9_000, stopping: false };

    fn observed(last_report: Option<TestReport>) -> ObservedState {
        let report = |last_report: TestReport| ObservedNode {
            age: Duration::from_millis(last_report.age),
            live_for: Duration::from_millis(last_report.live_for),
            stopping: last_report.stopping,
            ..ObservedNode::default()
        };
        ObservedState {
            reports: [(NodeId(1), Some(HEALTHY)), (N2, last_report)]
                .into_iter()
                .filter_map(|(node, last_report)| Some((node, report(last_report?))))
                .collect(),
            leader_for: REPORT_TIMEOUT,
            report_timeout: REPORT_TIMEOUT,
            ..ObservedState::default()
        }
    }

    fn fleet() -> TestLog {
        let mut log = TestLog::new();
        log.apply(Change::AddMember { member: member("n2") }).unwrap();
        log.take_control(NodeId(1));
        log
    }

    /// Checks whether the leader plans to record test node n2 as down or up, given the node's last status report, and
    /// that it plans this only once.
    #[track_caller]
    fn check(log: &mut TestLog, last_report: Option<TestReport>, expected: Option<(Presence, &str)>) {
        let actual = transitions(&log.fleet, &observed(last_report), SINCE);
        let transition = expected.map(|(presence, reason)| Transition::RecordPresence {
            node: N2,
            presence,
            why: reason.to_owned(),
        });
        assert_eq!(actual, transition.into_iter().collect::<Vec<_>>());
        let term = log.fleet.cluster.controller.term;
        for transition in actual {
            log.apply(Change::Coordinate { term, transition }).unwrap();
            let again = transitions(&log.fleet, &observed(last_report), SINCE);
            assert_eq!(again, [], "the transition was emitted twice");
        }
    }

    #[test]
    fn node_is_down_after_missing_reports_and_up_after_reporting_steadily() {
        let mut log = fleet();
        check(&mut log, Some(HEALTHY), None);
        let silent = TestReport { age: 1_690, ..HEALTHY };
        check(&mut log, Some(silent), Some((Presence::Down, "it has not reported for 1.6 s")));
        check(&mut log, Some(TestReport { live_for: 1_400, ..HEALTHY }), None);
        check(&mut log, Some(HEALTHY), Some((Presence::Up, "")));
    }

    #[test]
    fn stopped_or_drained_node_causes_no_event() {
        let mut log = fleet();
        let events = log.fleet.events.len();
        let stopping = TestReport { stopping: true, ..HEALTHY };
        check(&mut log, Some(stopping), Some((Presence::Stopped, "")));
        check(&mut log, Some(TestReport { age: 60_000, ..stopping }), None);
        // A new leader has no report from the node.
        check(&mut log, None, None);
        check(&mut log, Some(HEALTHY), Some((Presence::Up, "")));
        assert_eq!(log.fleet.events.len(), events);

        let (deadline, quiet) = (Duration::ZERO, DRAIN_QUIET);
        log.apply(Change::DrainNode { node: N2, deadline, quiet, leaves: false, cut: true }).unwrap();
        let events = log.fleet.events.len();
        check(&mut log, Some(TestReport { age: 60_000, ..HEALTHY }), Some((Presence::Stopped, "")));
        assert_eq!(log.fleet.events.len(), events);
    }

    #[test]
    fn no_node_is_marked_down_during_the_grace_period_or_while_joining() {
        let mut log = fleet();
        let early = ObservedState { leader_for: REPORT_TIMEOUT / 2, ..observed(None) };
        assert_eq!(transitions(&log.fleet, &early, SINCE), []);
        assert_eq!(transitions(&log.fleet, &observed(None), N2.0 - 1), []);
        check(&mut log, None, Some((Presence::Down, "it has not reported since node n1 became the leader")));
    }

    #[test]
    fn a_new_member_is_not_lost_before_it_could_report() {
        let (node, minute) = (NodeId(2), Duration::from_secs(60));
        let mut observed =
            ObservedState { leader_for: 9 * minute, lost_after: Some(minute), ..observed(None) };
        assert!(observed.is_lost(node));
        observed.newcomers.insert(node);
        assert!(!observed.is_lost(node));
    }
}
