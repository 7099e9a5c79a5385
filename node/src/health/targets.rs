//! Reports health problems of upstream targets: one problem per target address, however many apps use it.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::{
    health::{ProblemKind, Severity, list_names},
    v1::HealthProblem,
};

use super::{
    app::AppAssessment,
    instance::{DEFAULT_POOL, Instance, TargetFault, TargetState},
    to_names,
};
use crate::cluster::observed::Resolution;

/// Minimum number of upstream targets that must fail on only one node to be reported together as a connectivity problem
/// of that node.
const CONNECTIVITY_TARGETS_MIN: usize = 3;
/// The prefixes of targets whose endpoints come from a discovery source other than DNS.
const DISCOVERY_SOURCES: [&str; 3] = ["docker", "k8s", "consul"];

/// The apps and nodes that are affected by one failing upstream target or discovery source.
#[derive(Default)]
struct Impact<'a> {
    apps: BTreeSet<&'a str>,
    nodes: BTreeSet<&'a str>,
    /// The error of the failing target or discovery source, as reported by the first affected node.
    detail: &'a str,
    /// Whether at least one node has no usable endpoint of the upstream target.
    is_down: bool,
    /// Whether the failing upstream target still works on some node of an affected app.
    works_elsewhere: bool,
    /// The apps in which a pool has no healthy target on at least one node.
    without_target: BTreeSet<&'a str>,
    /// The names of the pools that have no healthy target.
    empty_pools: BTreeSet<&'a str>,
    /// Whether an upstream pool is without a healthy target on every node.
    is_outage: bool,
    /// The earliest time at which a node observed the target's failure, in milliseconds since the Unix epoch; `None` if
    /// no node reports one.
    since_ms: Option<u64>,
}

pub(super) fn problems(apps: &[AppAssessment<'_>]) -> Vec<HealthProblem> {
    let (mut targets, mut sources) =
        (BTreeMap::<&str, Impact<'_>>::new(), BTreeMap::<&str, Impact<'_>>::new());
    for app in apps.iter().filter(|app| app.is_in_service()) {
        for instance in app.reported() {
            for fault in &instance.faults {
                let target = fault.report.target.as_str();
                if fault.state != TargetState::Up {
                    targets.entry(target).or_default().add(app, instance, fault);
                } else if fault.report.resolution == Resolution::Failed {
                    let source = target.split_once(':').map_or(target, |(prefix, _)| prefix);
                    sources.entry(source).or_default().add(app, instance, fault);
                }
            }
        }
    }
    let mut by_node = BTreeMap::<&str, Vec<(&str, Impact<'_>)>>::new();
    let mut problems: Vec<_> =
        sources.iter().map(|(source, impact)| discovery_problem(source, impact)).collect();
    for (target, impact) in targets {
        match impact.nodes.first() {
            Some(&node) if impact.nodes.len() == 1 && impact.works_elsewhere && !impact.is_outage => {
                by_node.entry(node).or_default().push((target, impact));
            }
            Some(_) | None => problems.push(target_problem(target, &impact)),
        }
    }
    for (node, targets) in by_node {
        match targets.len() >= CONNECTIVITY_TARGETS_MIN {
            true => problems.push(connectivity_problem(node, &targets)),
            false => problems.extend(targets.iter().map(|(target, impact)| target_problem(target, impact))),
        }
    }
    problems
}

impl<'a> Impact<'a> {
    fn add(&mut self, app: &'a AppAssessment<'_>, instance: &'a Instance<'_>, fault: &'a TargetFault<'_>) {
        if self.detail.is_empty() {
            self.detail = fault.detail();
        }
        self.nodes.insert(instance.node);
        let since_ms = Some(fault.report.failing_since_ms).filter(|since_ms| *since_ms > 0);
        self.since_ms = self.since_ms.into_iter().chain(since_ms).min();
        self.is_down |= fault.state == TargetState::Down;
        if let Some(pool) = fault.empty_pool {
            self.empty_pools.insert(pool);
            self.without_target.insert(app.name);
        }
        if self.apps.insert(app.name) {
            let faults = || {
                let is_same = |other: &&TargetFault<'_>| other.report.target == fault.report.target;
                app.reported().map(move |instance| instance.faults.iter().find(is_same))
            };
            self.works_elsewhere |= faults().any(|fault| fault.is_none());
            self.is_outage |=
                faults().all(|fault| fault.is_some_and(|fault| fault.empty_pool.is_some())) || app.is_down();
        }
    }

    fn location(&self) -> String {
        match self.works_elsewhere {
            true => format!(" on {}", list_names("node", &to_names(&self.nodes))),
            false => String::new(),
        }
    }

    fn problem(
        &self,
        kind: ProblemKind,
        severity: Severity,
        subject: &str,
        message: String,
    ) -> HealthProblem {
        let first_app = self.apps.first().copied().unwrap_or_default();
        HealthProblem {
            hint: format!("flotilla target list {first_app}"),
            apps: to_names(&self.apps),
            nodes: to_names(&self.nodes),
            since_ms: self.since_ms.unwrap_or(0),
            ..HealthProblem::new(kind, severity, subject, message)
        }
    }
}

fn target_problem(target: &str, impact: &Impact<'_>) -> HealthProblem {
    let (apps, location) = (list_names("app", &to_names(&impact.apps)), impact.location());
    let state = if impact.is_down { "is down" } else { "is partly down" };
    let pools = match impact.empty_pools.iter().all(|pool| *pool == DEFAULT_POOL) {
        true => String::new(),
        false => format!(" in {}", list_names("pool", &to_names(&impact.empty_pools))),
    };
    let consequence = match impact.without_target.len() {
        0 => String::new(),
        count if count == impact.apps.len() => format!("; no healthy target is left{pools}"),
        _ => format!(
            "; no healthy target is left{pools} for {}",
            list_names("app", &to_names(&impact.without_target))
        ),
    };
    let message = format!("target {target} of {apps} {state}{location}: {}{consequence}", impact.detail);
    let severity = if impact.is_outage { Severity::Critical } else { Severity::Warning };
    impact.problem(ProblemKind::TargetDown, severity, target, message)
}

/// Describes a failing DNS or service discovery lookup whose last known endpoints are still in use. `source` is the
/// discovery source or the host name.
fn discovery_problem(source: &str, impact: &Impact<'_>) -> HealthProblem {
    let action = if DISCOVERY_SOURCES.contains(&source) { "discover targets in" } else { "resolve" };
    let (location, detail) =
        (impact.location(), impact.detail.trim_end_matches(" (using the last known endpoints)"));
    let message =
        format!("failed to {action} {source}{location}: {detail}; the last known endpoints stay in use");
    impact.problem(ProblemKind::DiscoveryError, Severity::Warning, source, message)
}

fn connectivity_problem(node: &str, targets: &[(&str, Impact<'_>)]) -> HealthProblem {
    let apps = targets.iter().flat_map(|(_, impact)| impact.apps.iter().copied()).collect();
    let example = targets.first().map(|(target, impact)| format!("{target}: {}", impact.detail));
    let (count, example) = (targets.len(), example.unwrap_or_default());
    let message =
        format!("node {node} fails to reach {count} targets that other nodes reach, such as {example}");
    let since_ms = targets.iter().filter_map(|(_, impact)| impact.since_ms).min();
    let impact = Impact { apps, nodes: [node].into(), since_ms, ..Impact::default() };
    impact.problem(ProblemKind::NodeConnectivity, Severity::Warning, node, message)
}
