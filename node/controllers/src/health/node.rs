//! The health of each node, and the problems of nodes and of the quorum.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::{
    health::{ProblemKind, Severity, list_names},
    state::NodeHealthState,
    v1::{self, HealthProblem},
};
use flotilla_raft_store::{Availability, Fleet, Member, NodeId, VoterPreference};

use super::{HealthInput, NO_LEADER, app::AppAssessment, app_problems::STUCK_AFTER, ports};
use crate::{
    cluster::observed::{ObservedNode, ObservedState},
    coordinator::plan::drain_obstacles,
};

const DOWN_REASON: &str = "it does not report to the leader";
const STOPPED_REASON: &str = "it was shut down without a drain";
pub(super) const STALLED_REASON: &str = "a worker thread has stalled, and its clients get no response";
const UNREACHABLE_REASON: &str = "it does not respond to the leader, and so gets no changes; check its disk, and that its cluster port is open";
const UNREADY_REASON: &str = "a port is out of the load balancers";
const OVERLOADED_REASON: &str = "it is low on memory and rejects new connections";

/// Whether a node is up, judged by the status reports that it sends to the leader.
#[derive(Clone, Copy, Debug)]
pub(super) enum NodeStatus<'a> {
    Reporting(&'a ObservedNode),
    /// The leader has no recent status report from the node, but the node may be up. Holds the reason why its state is
    /// unknown.
    Unknown(&'static str),
    Down,
    /// The node has announced to the leader that it is shutting down.
    Stopped,
}

pub(super) fn status<'a>(fleet: &Fleet, observed: Option<&'a ObservedState>, node: NodeId) -> NodeStatus<'a> {
    let Some(observed) = observed else { return NodeStatus::Unknown(NO_LEADER) };
    if let Some(report) = observed.recent_report(node) {
        return if report.stopping { NodeStatus::Stopped } else { NodeStatus::Reporting(report) };
    }
    // An absence is replicated, so a new leader does not have to wait for it again.
    match fleet.absences.get(&node) {
        Some(absence) if absence.planned => NodeStatus::Stopped,
        Some(_) => NodeStatus::Down,
        None if !observed.grace_period_elapsed() => NodeStatus::Unknown("the leader has just been elected"),
        None if observed.reports.get(&node).is_some_and(|report| report.stopping) => NodeStatus::Stopped,
        None => NodeStatus::Down,
    }
}

/// Returns the health of one cluster member. `observed` holds the nodes' status reports; `None` if there is no leader.
pub fn node_health(fleet: &Fleet, observed: Option<&ObservedState>, node: NodeId) -> v1::NodeHealth {
    let member = fleet.members.get(&node);
    let is_drained = member.is_some_and(|member| member.is_releasing_apps());
    let (ports, is_out) =
        observed.map(|observed| ports::readiness(fleet, observed, node)).unwrap_or_default();
    let (state, reason) = match status(fleet, observed, node) {
        NodeStatus::Unknown(reason) => (NodeHealthState::Unknown, reason),
        NodeStatus::Down | NodeStatus::Stopped if is_drained => {
            (NodeHealthState::Drained, "it is not running")
        }
        NodeStatus::Down => (NodeHealthState::Down, DOWN_REASON),
        NodeStatus::Stopped => (NodeHealthState::Stopped, STOPPED_REASON),
        NodeStatus::Reporting(report) if report.disk.is_degraded => {
            (NodeHealthState::Degraded, &*report.disk.problem)
        }
        NodeStatus::Reporting(report) if report.is_unreachable => {
            (NodeHealthState::Degraded, UNREACHABLE_REASON)
        }
        NodeStatus::Reporting(report) if report.load.is_stalled => {
            (NodeHealthState::Degraded, STALLED_REASON)
        }
        NodeStatus::Reporting(report) if report.load.overloaded => {
            (NodeHealthState::Degraded, OVERLOADED_REASON)
        }
        NodeStatus::Reporting(_) if is_out => (NodeHealthState::Degraded, UNREADY_REASON),
        NodeStatus::Reporting(_) => match member.map(|member| member.availability) {
            Some(Availability::Active) => (NodeHealthState::Healthy, ""),
            Some(Availability::Cordoned) => (NodeHealthState::Cordoned, ""),
            Some(Availability::Draining) if !is_drained => (NodeHealthState::Draining, ""),
            Some(Availability::Draining | Availability::Left) | None => (NodeHealthState::Drained, ""),
        },
    };
    let report = observed.and_then(|observed| observed.recent_report(node));
    v1::NodeHealth {
        name: fleet.node_name(node),
        state: state.into(),
        is_unreachable: report.is_some_and(|report| report.is_unreachable),
        reason: reason.to_owned(),
        ports,
        old_processes: report.map(|report| report.load.old_processes.clone()).unwrap_or_default(),
    }
}

/// Returns one health problem for each faulty node, and one for the Raft quorum if no single faulty node explains the
/// quorum's state.
pub(super) fn problems(
    input: &HealthInput<'_>,
    observed: &ObservedState,
    apps: &[AppAssessment<'_>],
) -> Vec<HealthProblem> {
    let fleet = input.fleet;
    let members = fleet.current_members();
    let mut problems: Vec<_> =
        members.filter_map(|(node, member)| problem(fleet, observed, (node, member), apps)).collect();
    let lost = lost_voters(input, observed);
    let (voters, left) = (input.voters.len(), input.voters.len() - lost.len());
    let demoted =
        fleet.current_members().find(|(node, _)| fleet.ballots.get(node) == Some(&VoterPreference::Never));
    let members = fleet.current_members().count();
    if let Some((_, demoted)) = demoted.filter(|_| lost.is_empty() && voters < 3 && members >= 3) {
        let risk =
            format!("only {voters} of {members} nodes vote, so the failure of one voter blocks all changes");
        problems.push(HealthProblem {
            hint: format!("add a node, or run `flotilla cluster promote {}`", demoted.name),
            ..HealthProblem::new(ProblemKind::QuorumAtRisk, Severity::Warning, "", risk)
        });
    }
    if lost.is_empty() || left > voters / 2 + 1 {
        return problems;
    }
    // The leader counts a voter toward its quorum for longer than its report is current.
    let (severity, risk) = match left > voters / 2 {
        true => (
            Severity::Warning,
            format!("only {left} of {voters} voters are left, so one more failure blocks all changes"),
        ),
        false => (
            Severity::Critical,
            format!("only {left} of {voters} voters can accept changes, so all changes are blocked"),
        ),
    };
    match problems.iter_mut().find(|problem| lost == problem.nodes && severity == Severity::Warning) {
        Some(cause) => cause.message += &format!("; {risk}"),
        None => problems.push(HealthProblem {
            hint: format!("start or replace {}", list_names("node", &lost)),
            nodes: lost,
            ..HealthProblem::new(ProblemKind::QuorumAtRisk, severity, "", risk)
        }),
    }
    problems
}

/// Returns a problem for each node whose process has had a panic. It lasts until the process is replaced, because the
/// panic may have left its state inconsistent.
pub(super) fn panic_problems(fleet: &Fleet, observed: Option<&ObservedState>) -> Vec<HealthProblem> {
    let problem = |(node, Member { name, .. }): (NodeId, &Member)| {
        let panics = match observed?.recent_report(node)?.load.panics {
            0 => return None,
            1 => "a panic".to_owned(),
            count => format!("{count} panics"),
        };
        let message = format!("node {name} has logged {panics} since it started, which is a bug in Flotilla");
        Some(HealthProblem {
            hint: format!("run `flotilla debug dump` for a bug report, then reload or restart node {name}"),
            nodes: vec![name.clone()],
            ..HealthProblem::new(ProblemKind::NodePanicked, Severity::Warning, name, message)
        })
    };
    fleet.current_members().filter_map(problem).collect()
}

/// Returns a problem for each drain that has spent a minute, or half of its time, without a successor for an app.
pub(super) fn stuck_drains(input: &HealthInput<'_>) -> Vec<HealthProblem> {
    let problem = |(node, Member { name, drain, .. }): (NodeId, &Member)| {
        let (drain, observed) = drain.zip(input.observed.filter(|all| all.grace_period_elapsed()))?;
        let is_late =
            input.now.since(drain.started) >= STUCK_AFTER.min(drain.deadline.since(drain.started) / 2);
        let reason = drain_obstacles(input.fleet, observed, node).into_iter().next().filter(|_| is_late)?;
        // The reason names an app, which a member of a team may not be allowed to see.
        let reason = if input.shows_files { &reason } else { "an app has no successor" };
        let message = format!("the drain of node {name} is stuck: {reason}");
        Some(HealthProblem {
            hint: format!("flotilla node describe {name}"),
            nodes: vec![name.clone()],
            since_ms: input.fleet.wall_time(drain.started).0,
            ..HealthProblem::new(ProblemKind::DrainStuck, Severity::Warning, name, message)
        })
    };
    input.fleet.current_members().filter_map(problem).collect()
}

/// Returns a problem for each message that nodes report. A disk's problem explains those of its node.
pub(super) fn fault_problems(fleet: &Fleet, observed: &ObservedState) -> Vec<HealthProblem> {
    let mut nodes_by_message = BTreeMap::<&str, Vec<String>>::new();
    for (node, member) in fleet.current_members() {
        let report = observed.recent_report(node).filter(|report| !report.disk.is_degraded);
        for message in report.into_iter().flat_map(|report| &report.load.concerns) {
            nodes_by_message.entry(message).or_default().push(member.name.clone());
        }
    }
    let problem = |(message, nodes): (&str, Vec<String>)| {
        let message = format!("{}: {message}", list_names("node", &nodes));
        let problem = HealthProblem::new(ProblemKind::NodeFault, Severity::Warning, &nodes[0], message);
        HealthProblem {
            hint: "repair the cause on the node; the problem then ends by itself".to_owned(),
            nodes,
            ..problem
        }
    };
    nodes_by_message.into_iter().map(problem).collect()
}

pub(super) fn inexact_limits(input: &HealthInput<'_>) -> Option<HealthProblem> {
    let is_inexact = |node| match input.observed {
        Some(observed) => observed.recent_report(node).is_some_and(|report| report.load.has_inexact_limits),
        None => node == input.me && input.has_inexact_limits,
    };
    let members = input.fleet.current_members().filter(|(node, _)| is_inexact(*node));
    let nodes: Vec<String> = members.map(|(_, member)| member.name.clone()).collect();
    let message = format!(
        "fleet-wide limits are not enforced exactly on {}: their aggregator replies late, or some node does not reach it",
        list_names("node", &nodes)
    );
    (!nodes.is_empty()).then(|| HealthProblem {
        hint: "check the network between the nodes; if it is only slow, raise `aggregator_timeout`"
            .to_owned(),
        nodes,
        ..HealthProblem::new(ProblemKind::LimitsInexact, Severity::Info, "", message)
    })
}

/// Returns the names of the voters that are known to be unable to acknowledge a change, sorted.
fn lost_voters(input: &HealthInput<'_>, observed: &ObservedState) -> Vec<String> {
    let is_lost = |node: &&NodeId| match status(input.fleet, Some(observed), **node) {
        NodeStatus::Reporting(report) => report.disk.is_unwritable || report.is_unreachable,
        NodeStatus::Unknown(_) => false,
        NodeStatus::Down | NodeStatus::Stopped => true,
    };
    let names: BTreeSet<_> =
        input.voters.iter().filter(is_lost).map(|node| input.fleet.node_name(*node)).collect();
    names.into_iter().collect()
}

fn problem(
    fleet: &Fleet,
    observed: &ObservedState,
    (node, member): (NodeId, &Member),
    apps: &[AppAssessment<'_>],
) -> Option<HealthProblem> {
    let name = &member.name;
    let (kind, mut message) = match status(fleet, Some(observed), node) {
        NodeStatus::Down | NodeStatus::Stopped if member.is_releasing_apps() => return None,
        NodeStatus::Down => (ProblemKind::NodeDown, format!("node {name} is down: {DOWN_REASON}")),
        NodeStatus::Stopped => {
            (ProblemKind::NodeStopped, format!("node {name} is stopped: {STOPPED_REASON}"))
        }
        NodeStatus::Reporting(report) if report.disk.is_degraded => {
            (ProblemKind::NodeDisk, format!("node {name}: {}", report.disk.problem))
        }
        NodeStatus::Reporting(report) if report.is_unreachable => {
            (ProblemKind::NodeUnreachable, format!("node {name} is running, but {UNREACHABLE_REASON}"))
        }
        NodeStatus::Reporting(report) if report.load.is_stalled => {
            (ProblemKind::NodeFault, format!("node {name}: {STALLED_REASON}"))
        }
        NodeStatus::Reporting(report) if report.load.overloaded => {
            (ProblemKind::NodeOverloaded, format!("node {name} is overloaded: {OVERLOADED_REASON}"))
        }
        NodeStatus::Reporting(_) | NodeStatus::Unknown(_) => return None,
    };
    let affected = || apps.iter().filter(|app| app.instances.iter().any(|instance| instance.node == name));
    let lost: Vec<String> =
        affected().filter(|app| app.is_down_with_its_nodes()).map(|app| app.name.to_owned()).collect();
    let mut severity = Severity::Warning;
    if !lost.is_empty() {
        severity = Severity::Critical;
        message += &format!("; no other node serves {}", list_names("app", &lost));
    }
    Some(HealthProblem {
        hint: format!("flotilla node describe {name}"),
        apps: affected().map(|app| app.name.to_owned()).collect(),
        nodes: vec![name.clone()],
        since_ms: fleet.absences.get(&node).map_or(0, |absence| fleet.wall_time(absence.since).0),
        ..HealthProblem::new(kind, severity, name, message)
    })
}
