//! Reports health problems of upstream targets: one problem per target address or discovered service, however many
//! apps use it.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use flotilla_api::{
    health::{ProblemKind, Severity, list_names},
    v1::HealthProblem,
};
use flotilla_proxy::Dependency;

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
    /// A root or a bundle is reported like a target.
    noun: &'static str,
    /// Whether at least one node has no usable endpoint of the upstream target.
    is_down: bool,
    /// Whether the failing upstream target still works on some node of an affected app.
    works_elsewhere: bool,
    /// The apps in which a pool has no healthy target on at least one node.
    without_target: BTreeSet<&'a str>,
    /// The names of the pools that have no healthy target.
    empty_pools: BTreeSet<&'a Dependency>,
    /// Whether no node has a healthy target in an upstream pool.
    is_outage: bool,
    /// The earliest time at which a node observed the target's failure, in milliseconds since the Unix epoch; `None` if
    /// no node reports one.
    since_ms: Option<u64>,
    /// The apps whose rollout waits for the failing DNS or service discovery lookup.
    waiting: BTreeSet<&'a str>,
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
                    sources.entry(source_of(target)).or_default().add(app, instance, fault);
                }
            }
        }
    }
    let mut by_node = BTreeMap::<&str, Vec<(&str, Impact<'_>)>>::new();
    let mut problems = discovery_problems(sources, apps);
    for (target, impact) in group_by_service(targets) {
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

/// Returns a health problem for each failing DNS or service discovery lookup. This covers the lookups whose last known
/// endpoints are still in use (`stale`, keyed by source), and those that block a rollout of one of `apps`.
fn discovery_problems<'a>(
    stale: BTreeMap<&'a str, Impact<'a>>,
    apps: &[AppAssessment<'a>],
) -> Vec<HealthProblem> {
    let mut lookups =
        BTreeMap::from_iter(stale.into_iter().map(|(source, impact)| ((source, impact.detail), impact)));
    for app in apps.iter().filter(|app| !app.app.deleted) {
        for &(node, report) in &app.unresolved {
            let impact = lookups.entry((source_of(&report.target), report.detail())).or_default();
            impact.waiting.insert(app.name);
            impact.nodes.insert(node);
            impact.add_failure_time(report.failing_since_ms);
        }
    }
    lookups.iter().map(|((source, error), impact)| discovery_problem(source, error, impact)).collect()
}

/// Merges the failing targets that select from the same Kubernetes or Consul service and have the same error. A merged
/// entry is named after the service.
fn group_by_service<'a>(targets: BTreeMap<&'a str, Impact<'a>>) -> Vec<(&'a str, Impact<'a>)> {
    let mut groups = BTreeMap::<(&str, &str), (&str, Impact<'_>)>::new();
    for (target, impact) in targets {
        let service = service_of(target);
        match groups.entry((service, impact.detail)) {
            Entry::Vacant(entry) => {
                entry.insert((target, impact));
            }
            Entry::Occupied(entry) => {
                let (name, group) = entry.into_mut();
                *name = service;
                group.merge(impact);
            }
        }
    }
    groups.into_values().collect()
}

/// Returns the service discovery source of a target, such as `k8s`, or its DNS name.
fn source_of(target: &str) -> &str {
    match target.split_once(':') {
        Some(("srv", name)) if name.parse::<u16>().is_err() => name,
        parts => parts.map_or(target, |(prefix, _)| prefix),
    }
}

/// Returns a `k8s:` target without its port, a `consul:` target without its options, and any other target unchanged.
fn service_of(target: &str) -> &str {
    let service = match source_of(target) {
        "k8s" => target.rsplit_once(':').filter(|(service, _)| service.contains('/')),
        "consul" => target.split_once('?'),
        _ => None,
    };
    service.map_or(target, |(service, _)| service)
}

impl<'a> Impact<'a> {
    fn add(&mut self, app: &'a AppAssessment<'_>, instance: &'a Instance<'_>, fault: &'a TargetFault<'_>) {
        if self.detail.is_empty() {
            (self.noun, self.detail) = (fault.noun(), fault.detail());
        }
        self.nodes.insert(instance.node);
        self.add_failure_time(fault.report.failing_since_ms);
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

    /// Records when an upstream target began to fail, unless an earlier time is already recorded. `since_ms` is in
    /// milliseconds since the Unix epoch; 0 = unknown.
    fn add_failure_time(&mut self, since_ms: u64) {
        self.since_ms = self.since_ms.into_iter().chain((since_ms > 0).then_some(since_ms)).min();
    }

    fn merge(&mut self, other: Self) {
        self.apps.extend(other.apps);
        self.nodes.extend(other.nodes);
        self.is_down |= other.is_down;
        self.works_elsewhere |= other.works_elsewhere;
        self.without_target.extend(other.without_target);
        self.empty_pools.extend(other.empty_pools);
        self.is_outage |= other.is_outage;
        self.add_failure_time(other.since_ms.unwrap_or(0));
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
            hint: match self.waiting.first() {
                Some(app) => format!("flotilla rollout status {app}"),
                None => format!("flotilla target list {first_app}"),
            },
            apps: to_names(&(&self.apps | &self.waiting)),
            nodes: to_names(&self.nodes),
            since_ms: self.since_ms.unwrap_or(0),
            ..HealthProblem::new(kind, severity, subject, message)
        }
    }
}

fn target_problem(target: &str, impact: &Impact<'_>) -> HealthProblem {
    let (apps, location) = (list_names("app", &to_names(&impact.apps)), impact.location());
    let state = if impact.is_down { "is down" } else { "is partly down" };
    let pools = match impact.empty_pools.iter().all(|pool| pool.pool() == Some(DEFAULT_POOL)) {
        true => String::new(),
        false => format!(
            " in {}",
            list_names("pool", &Vec::from_iter(impact.empty_pools.iter().map(ToString::to_string)))
        ),
    };
    let consequence = match impact.without_target.len() {
        0 => String::new(),
        count if count == impact.apps.len() => format!("; no healthy target is left{pools}"),
        _ => format!(
            "; no healthy target is left{pools} for {}",
            list_names("app", &to_names(&impact.without_target))
        ),
    };
    let message =
        format!("{} {target} of {apps} {state}{location}: {}{consequence}", impact.noun, impact.detail);
    let severity = if impact.is_outage { Severity::Critical } else { Severity::Warning };
    impact.problem(ProblemKind::TargetDown, severity, target, message)
}

/// Describes a failing DNS or service discovery lookup that blocks rollouts, or whose last known endpoints are still in
/// use. `source` is the discovery source or the host name.
fn discovery_problem(source: &str, error: &str, impact: &Impact<'_>) -> HealthProblem {
    let action = if DISCOVERY_SOURCES.contains(&source) { "discover targets in" } else { "resolve" };
    let mut message = format!("failed to {action} {source}{}: {error}", impact.location());
    if !impact.apps.is_empty() {
        message += "; the last known endpoints stay in use";
    }
    if !impact.waiting.is_empty() {
        message += &format!("; this blocks the rollout of {}", list_names("app", &to_names(&impact.waiting)));
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_dns_name_is_a_source_of_its_own() {
        let targets = ["srv:_http._tcp.a", "srv:_http._tcp.b", "srv:80", "db:5432", "k8s:shop/web:80"];
        assert_eq!(targets.map(source_of), ["_http._tcp.a", "_http._tcp.b", "srv", "db", "k8s"]);
    }
}
