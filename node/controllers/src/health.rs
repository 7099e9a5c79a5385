//! Computes the health of the fleet from the replicated cluster state and the nodes' status reports. Performs no I/O.
//!
//! The CLI, the dashboard, the API and the metrics all show this one result. The state of a node without a recent
//! status report counts as unknown. A fault is reported as one problem, however many apps it affects.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::{
    health::{ProblemKind, Severity},
    state::HealthSource,
    v1::{self, HealthProblem},
};
use flotilla_raft_store::{Fleet, NodeId, Timestamp};

use crate::{
    certificates::domains::{
        Progress,
        status::{Survey, ask_problems},
    },
    cluster::observed::ObservedState,
    coordinator::plan::WaitStatus,
};

mod app;
mod app_problems;
mod certificates;
mod failover;
mod instance;
mod node;
mod ports;
mod targets;
#[cfg(test)]
mod tests;

pub use app::app_health;
pub use certificates::ExpiredCertificates;
use certificates::certificate_problems;
pub use instance::TargetState;
pub use node::node_health;

/// The message that explains why the state of nodes, apps and rollouts is unknown when this node has no Raft leader, or
/// is a leader that has lost its quorum.
pub const NO_LEADER: &str = "there is no leader with a quorum";

/// The inputs from which the health of the fleet is computed.
pub struct HealthInput<'a> {
    pub fleet: &'a Fleet,
    /// The status reports that the nodes have sent to the leader; `None` unless this node is the leader and has a
    /// quorum.
    pub observed: Option<&'a ObservedState>,
    /// The id of the local node, which computes the fleet's health.
    pub me: NodeId,
    /// How long the node that computes the health has been without a Raft leader; zero while it has one.
    pub without_leader_for: Duration,
    /// Why the node that computes the health has no quorum, if it is the leader or has stepped down.
    pub quorum_fault: Option<&'a str>,
    /// What is wrong with the disk or the store of this node; empty if nothing is.
    pub own_disk_problem: &'a str,
    /// Whether this node does not enforce the fleet-wide limits exactly.
    pub has_inexact_limits: bool,
    /// Whether the caller may see the nodes' files, and the certificates that they read from files and secrets.
    pub shows_files: bool,
    pub voters: &'a BTreeSet<NodeId>,
    /// The current time on the fleet's monotonic clock, which the timestamps of rollouts use.
    pub now: Timestamp,
    /// The reasons why rollouts in progress are waiting, sorted by app.
    pub waiting: &'a [WaitStatus],
    pub alarms: &'a [v1::Alarm],
    /// The external load balancers whose backend lists could not be synchronized with the cluster's nodes.
    pub balancers: &'a [BalancerError],
    pub certificates: &'a v1::ListCertificatesReply,
    pub domains: &'a Progress,
    /// Returns whether an app is paused or in maintenance mode, with the details of each.
    pub suspension: &'a dyn Fn(&str) -> Option<v1::Suspension>,
    /// Returns whether to include an app in the health reply. Excluded apps are neither named nor counted.
    pub includes_app: &'a dyn Fn(&str) -> bool,
}

/// An external load balancer whose backend list could not be synchronized with the cluster's nodes, with the reason.
pub struct BalancerError {
    pub name: String,
    pub reason: String,
}

/// Returns the health of the fleet, with the state of each app on all of its nodes.
pub fn evaluate(input: &HealthInput<'_>) -> v1::HealthReply {
    let HealthInput { fleet, observed, .. } = *input;
    let included = fleet.apps.iter().filter(|(name, _)| (input.includes_app)(name.as_str()));
    let apps: Vec<_> = included
        .map(|(name, app)| app::assess(fleet, observed, app, (input.suspension)(name.as_str())))
        .collect();
    let mut problems = match observed {
        Some(observed) => node::problems(input, observed, &apps),
        None => vec![no_leader(input)],
    };
    problems.extend(node::panic_problems(fleet, observed));
    problems.extend(node::stuck_drains(input));
    problems.extend(node::inexact_limits(input));
    problems.extend(
        observed.filter(|_| input.shows_files).into_iter().flat_map(|all| node::fault_problems(fleet, all)),
    );
    problems.extend(targets::problems(&apps));
    problems.extend(app_problems::problems(input, &apps));
    problems.extend(observed.into_iter().flat_map(|observed| {
        apps.iter().flat_map(move |app| failover::problems(fleet, observed, &app.app.spec))
    }));
    problems.extend(certificate_problems(input.certificates, fleet.wall_time(input.now)));
    problems.extend(certificates::file_problems(input).into_iter().filter(|_| input.shows_files));
    let domains = Survey::new(fleet, input.domains, input.now, input.includes_app);
    problems.extend(domains.problems());
    problems.extend(domains.authority_problem().filter(|_| input.shows_files));
    problems.extend(ask_problems(input.domains.ask_faults()).filter(|it| (input.includes_app)(&it.subject)));
    problems.extend(input.alarms.iter().map(alarm_problem));
    problems.extend(input.balancers.iter().map(|balancer| balancer_problem(input, balancer)));
    let expired = ExpiredCertificates::new(input.certificates, fleet.wall_time(input.now));
    v1::HealthReply {
        source: if observed.is_some() { HealthSource::Leader } else { HealthSource::Local }.into(),
        answered_by: fleet.node_name(input.me),
        problems,
        nodes: fleet.current_members().map(|(node, _)| node_health(fleet, observed, node)).collect(),
        apps: apps.iter().map(|app| app.to_pb(&expired)).collect(),
        ..v1::HealthReply::default()
    }
    .summarized()
}

fn no_leader(input: &HealthInput<'_>) -> HealthProblem {
    let name = input.fleet.node_name(input.me);
    let elapsed = humantime::format_duration(Duration::from_secs(input.without_leader_for.as_secs()));
    let missing = if input.quorum_fault.is_some() { "quorum" } else { "leader" };
    let mut message = format!(
        "node {name} has had no {missing} for {elapsed}: traffic continues, but changes are blocked and health is unknown"
    );
    message.extend(input.quorum_fault.filter(|fault| !fault.is_empty()).map(|fault| format!("; {fault}")));
    let (message, hint) = match input.own_disk_problem {
        "" => (message, "start the nodes that are down, or check the network between the nodes"),
        problem => (format!("{message}; {problem}"), "flotilla check"),
    };
    HealthProblem {
        hint: hint.to_owned(),
        nodes: vec![name],
        ..HealthProblem::new(ProblemKind::NoLeader, Severity::Critical, "", message)
    }
}

fn alarm_problem(alarm: &v1::Alarm) -> HealthProblem {
    HealthProblem {
        hint: "flotilla cluster alarm list".to_owned(),
        since_ms: alarm.time_ms,
        ..HealthProblem::new(ProblemKind::Alarm, Severity::Critical, "", alarm.message.clone())
    }
}

fn balancer_problem(
    input: &HealthInput<'_>,
    BalancerError { name, reason }: &BalancerError,
) -> HealthProblem {
    let selected = input.fleet.balancers.get(name).map(|balancer| &balancer.apps);
    let apps = input.fleet.apps.keys().filter(|app| {
        (input.includes_app)(app.as_str())
            && selected.is_some_and(|apps| apps.is_empty() || apps.contains(*app))
    });
    let message = format!("balancer {name} is not in sync: {reason}");
    HealthProblem {
        hint: format!("flotilla balancer describe {name}"),
        apps: apps.map(ToString::to_string).collect(),
        ..HealthProblem::new(ProblemKind::BalancerError, Severity::Warning, name, message)
    }
}

fn to_names(names: &BTreeSet<&str>) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}
