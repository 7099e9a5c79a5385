//! Derives the health of a fleet from the replies of a node of version 0.2 or older, which has no `GetHealth`.
//! Performs no I/O. Those replies have less detail, so certificates, stuck rollouts and pools are not covered.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    health::{ProblemKind, Severity, list_names},
    v1::{
        App, AppHealth, BalancerStatus, ClusterStatusReply, HealthProblem, HealthReply, Node, NodeHealth,
        Target,
    },
};

/// Builds the cluster health reply for a leader that runs an older version, from its replies to `ClusterStatus`,
/// `ListApps`, `ListTargets` and `ListBalancers`.
pub fn from_older_leader(
    status: &ClusterStatusReply,
    apps: &[App],
    targets: &[Target],
    balancers: &[BalancerStatus],
) -> HealthReply {
    let has_leader = !matches!(status.health.as_str(), "no quorum" | "unknown");
    let nodes: Vec<NodeHealth> = status.nodes.iter().map(|node| node_health(node, has_leader)).collect();
    let mut problems: Vec<HealthProblem> = nodes.iter().filter_map(node_problem).collect();
    let down: Vec<&str> =
        status.nodes.iter().filter(|node| node.state == "unreachable").map(|node| &*node.name).collect();
    let failing: Vec<&Target> =
        targets.iter().filter(|target| matches!(target.state.as_str(), "down" | "partly up")).collect();
    let with_failing_target: BTreeSet<&str> = failing.iter().map(|target| target.app.as_str()).collect();
    let mut healths = Vec::new();
    for app in apps {
        let has_failing_target = with_failing_target.contains(app.name.as_str());
        let health = app_health(app, &down, has_failing_target);
        problems.extend(app_problem(app, &health).filter(|_| !has_failing_target && has_leader));
        healths.push(health);
    }
    problems.extend(target_problems(&failing, &healths));
    problems.extend(balancers.iter().filter_map(balancer_problem));
    let cluster_problem = |kind, message| HealthProblem::new(kind, Severity::Critical, "", message);
    problems
        .extend(status.alarms.iter().map(|alarm| cluster_problem(ProblemKind::Alarm, alarm.message.clone())));
    if !has_leader {
        let message = format!("node {} has no leader", status.answered_by);
        problems.push(cluster_problem(ProblemKind::NoLeader, message));
    }
    let source = if has_leader { "leader" } else { "local" }.to_owned();
    let answered_by = status.answered_by.clone();
    HealthReply { source, answered_by, problems, nodes, apps: healths, ..HealthReply::default() }.summarized()
}

fn node_health(node: &Node, has_leader: bool) -> NodeHealth {
    let (state, reason) = match node.state.as_str() {
        _ if !has_leader => ("unknown", "there is no leader"),
        "draining" | "unreachable" if node.drain.as_ref().is_some_and(|drain| drain.over) => ("drained", ""),
        "unreachable" => ("down", "it does not report to the leader"),
        _ if !node.disk_trouble.is_empty() => ("degraded", node.disk_trouble.as_str()),
        "overloaded" => ("degraded", ""),
        "ready" => ("healthy", ""),
        other => (other, ""),
    };
    NodeHealth {
        name: node.name.clone(),
        state: state.to_owned(),
        reason: reason.to_owned(),
        ..NodeHealth::default()
    }
}

fn node_problem(NodeHealth { name, state, reason, .. }: &NodeHealth) -> Option<HealthProblem> {
    let (kind, message) = match state.as_str() {
        "down" => (ProblemKind::NodeDown, format!("node {name} is down: {reason}")),
        "degraded" if reason.is_empty() => {
            (ProblemKind::NodeOverloaded, format!("node {name} is overloaded"))
        }
        "degraded" => (ProblemKind::NodeDisk, format!("node {name}: {reason}")),
        _ => return None,
    };
    Some(HealthProblem {
        nodes: vec![name.clone()],
        ..HealthProblem::new(kind, Severity::Warning, name, message)
    })
}

/// Derives an app's health from its status, ignoring the errors reported for the nodes in `down`. An error is matched
/// to a node by its prefix: each entry of `App.troubles` starts with a node name.
fn app_health(app: &App, down: &[&str], has_failing_target: bool) -> AppHealth {
    let by_node = app.troubles.iter().filter_map(|trouble| Some((trouble.split_once(": ")?.0, trouble)));
    let (silent, own): (Vec<_>, Vec<_>) = by_node.partition(|(node, _)| down.contains(node));
    let reason = own.first().map(|(_, trouble)| (*trouble).clone()).unwrap_or_default();
    let state = match app.state.as_str() {
        "deleting" => "deleting",
        _ if app.unreported => "unknown",
        "rolling out" if app.serving == 0 && app.nodes_serving == 0 => "pending",
        _ if app.nodes_serving == 0 => "down",
        _ if has_failing_target || !own.is_empty() => "degraded",
        _ => "healthy",
    };
    let (nodes_serving, nodes_unknown) = match app.unreported {
        true => (0, app.nodes_placed),
        false => (app.nodes_serving, u32::try_from(silent.len()).unwrap_or(u32::MAX)),
    };
    let reason = match state {
        "degraded" | "down" if reason.is_empty() && has_failing_target => {
            "a target fails its health check".to_owned()
        }
        _ => reason,
    };
    let (name, state, nodes_desired) = (app.name.clone(), state.to_owned(), app.nodes_placed);
    AppHealth { name, state, reason, nodes_serving, nodes_unknown, nodes_desired, nodes: Vec::new() }
}

fn app_problem(app: &App, health: &AppHealth) -> Option<HealthProblem> {
    let severity = if health.state == "down" { Severity::Critical } else { Severity::Warning };
    let (kind, state) = match (app.state.as_str(), health.state.as_str()) {
        ("failed" | "rolled back", _) => (ProblemKind::RolloutFailed, "failed to roll out"),
        (_, "down") => (ProblemKind::AppDown, "is down"),
        (_, "degraded") => (ProblemKind::AppDegraded, "is degraded"),
        _ => return None,
    };
    let separator = if health.reason.is_empty() { "" } else { ": " };
    let message = format!("app {} {state}{separator}{}", app.name, health.reason);
    Some(HealthProblem {
        apps: vec![app.name.clone()],
        ..HealthProblem::new(kind, severity, &app.name, message)
    })
}

fn target_problems(failing: &[&Target], apps: &[AppHealth]) -> Vec<HealthProblem> {
    let down: BTreeSet<&str> = apps.iter().filter(|app| app.state == "down").map(|app| &*app.name).collect();
    let mut by_address = BTreeMap::<&str, Vec<&Target>>::new();
    for target in failing {
        by_address.entry(&target.target).or_default().push(target);
    }
    let problem = |(address, uses): (&str, Vec<&Target>)| {
        let reports = uses.iter().flat_map(|target| &target.nodes);
        let reports = reports.filter(|node| node.available < node.endpoints.max(1));
        let nodes = Vec::from_iter(reports.clone().map(|node| node.node.clone()).collect::<BTreeSet<_>>());
        let detail = reports.map(|node| node.detail.as_str()).find(|detail| !detail.is_empty());
        let apps: Vec<String> = uses.iter().map(|target| target.app.clone()).collect();
        let is_outage = apps.iter().any(|app| down.contains(app.as_str()));
        let severity = if is_outage { Severity::Critical } else { Severity::Warning };
        let (of, on) = (list_names("app", &apps), list_names("node", &nodes));
        let message =
            format!("target {address} of {of} fails on {on}: {}", detail.unwrap_or("it has no address"));
        HealthProblem {
            apps,
            nodes,
            ..HealthProblem::new(ProblemKind::TargetDown, severity, address, message)
        }
    };
    by_address.into_iter().map(problem).collect()
}

fn balancer_problem(status: &BalancerStatus) -> Option<HealthProblem> {
    let (name, reason) = (&status.balancer.as_ref()?.name, status.problems.first()?);
    let message = format!("balancer {name} is not in sync: {reason}");
    Some(HealthProblem::new(ProblemKind::BalancerError, Severity::Warning, name, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::TargetOnNode;

    #[test]
    fn a_dead_node_and_a_shared_target_are_one_problem_each() {
        let node =
            |name: &str, state: &str| Node { name: name.into(), state: state.into(), ..Node::default() };
        let nodes = vec![node("n2", "unreachable"), node("n1", "ready")];
        let status = ClusterStatusReply { health: "degraded".into(), nodes, ..ClusterStatusReply::default() };
        let app = |name: &str, nodes_serving| App {
            name: name.into(),
            state: "degraded".into(),
            nodes_serving,
            nodes_placed: 2,
            troubles: vec!["n2: it has not reported for 9 s".into()],
            ..App::default()
        };
        let target = |app: &str| Target {
            app: app.into(),
            target: "db:1".into(),
            state: "down".into(),
            nodes: vec![TargetOnNode { node: "n1".into(), detail: "refused".into(), ..Default::default() }],
            ..Target::default()
        };
        let apps = [app("a", 0), app("b", 0), app("c", 1)];
        let health = from_older_leader(&status, &apps, &[target("a"), target("b")], &[]);
        assert_eq!(health.summary, "target db:1 of apps a, b fails on node n1: refused (and 1 more problem)");
        assert_eq!((&*health.state, &*health.problems[1].kind), ("critical", "node_down"));
        assert!(health.apps.iter().map(|app| &app.state).eq(["down", "down", "healthy"]));

        let status = ClusterStatusReply { health: "no quorum".into(), ..status };
        let health = from_older_leader(&status, &[App { unreported: true, ..app("a", 2) }], &[], &[]);
        assert_eq!(
            (&*health.state, &*health.apps[0].state, health.problems.len()),
            ("unknown", "unknown", 1)
        );
    }
}
