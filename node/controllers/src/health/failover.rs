//! Reports a failover pool whose nodes send new sessions to different targets, which may give a database two writers.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::{
    health::{ProblemKind, Severity, list_names},
    v1::HealthProblem,
};
use flotilla_proxy::failover::{Server, Status};
use flotilla_raft_store::Fleet;
use flotilla_spec::{AppName, AppSpec};

use super::to_names;
use crate::cluster::observed::{ObservedState, Readiness, app_range};

struct Usage<'a> {
    node: &'a str,
    status: &'a Status,
    active: &'a Server,
}

pub(super) fn problems(fleet: &Fleet, observed: &ObservedState, spec: &AppSpec) -> Vec<HealthProblem> {
    if !spec.pools().any(|pool| pool.balance.is_failover()) {
        return Vec::new();
    }
    let app = &spec.name;
    let mut pools = BTreeMap::<&str, Vec<Usage<'_>>>::new();
    for (node, member) in fleet.current_members() {
        let Some(report) = observed.recent_report(node).filter(|report| !report.stopping) else { continue };
        let generations = report.generations.range(app_range(app)).map(|(_, generation)| generation);
        let serving = generations.filter(|generation| generation.readiness == Readiness::Serving);
        for status in serving.flat_map(|generation| &generation.failover) {
            let usage = status.active.as_ref().map(|active| Usage { node: &member.name, status, active });
            pools.entry(&status.pool).or_default().extend(usage);
        }
    }
    pools.retain(|_, all| all.iter().any(|one| all.iter().any(|other| differ(one, other))));
    pools.iter().map(|(pool, all)| to_problem(app, pool, all)).collect()
}

/// Two addresses of one target are two servers only if both nodes have both, since a name may resolve differently.
fn differ(one: &Usage<'_>, other: &Usage<'_>) -> bool {
    one.active.address != other.active.address
        && (one.active.target != other.active.target
            || one.status.lists(other.active) && other.status.lists(one.active))
}

fn to_problem(app: &AppName, pool: &str, all: &[Usage<'_>]) -> HealthProblem {
    let mut by_address = BTreeMap::<&str, BTreeSet<&str>>::new();
    for usage in all {
        by_address.entry(&usage.active.address).or_default().insert(usage.node);
    }
    let describe = |(address, nodes)| format!("{address} on {}", list_names("node", &to_names(nodes)));
    let uses = Vec::from_iter(by_address.iter().map(describe)).join("; ");
    let message = format!("app {app}: pool `{pool}` uses different targets: {uses}");
    HealthProblem {
        hint: format!("flotilla target list {app}"),
        apps: vec![app.to_string()],
        nodes: to_names(&all.iter().map(|usage| usage.node).collect()),
        ..HealthProblem::new(ProblemKind::FailoverSplit, Severity::Critical, app.as_str(), message)
    }
}
