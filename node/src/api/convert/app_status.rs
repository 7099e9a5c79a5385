//! Computes the API fields that describe how many of an app's nodes serve it: `App.state`, `App.troubles` and the node
//! counts. Performs no I/O. Whether an app is healthy is decided separately, in [`crate::health`].
//!
//! A node does not count as serving just because the app is assigned to it. The node may be down, may have rejected the
//! app's configuration, or may have no available upstream target.

use std::{ops::RangeInclusive, time::Duration};

use flotilla_raft_store::{App, Desired, Fleet, GenerationId, NodeId};
use flotilla_spec::{AppName, Replicas};

use crate::{
    cluster::observed::{GenerationReport, ObservedNode, ObservedState, Readiness, TargetReport},
    coordinator::placement,
};

/// Maximum number of nodes whose problems are listed for one app; the rest are only counted.
const NODES_LISTED_MAX: usize = 3;
/// Maximum number of apps whose problems are listed in the cluster summary; the rest are only counted.
const APPS_LISTED_MAX: usize = 10;

/// The status of an app across all of its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AppStatus {
    /// Number of nodes that are serving the app's traffic.
    pub(super) serving: usize,
    /// Number of nodes that have any config generation of the app, including one that is being removed.
    pub(super) placed: usize,
    /// Whether fewer nodes are serving the app than required.
    pub(super) is_degraded: bool,
    pub(super) problems: Vec<String>,
}

/// The status of an app on one of the nodes that run it.
enum NodeStatus {
    Serving,
    /// The node serves the app in a degraded state; the string describes the problem.
    Degraded(String),
    Failing(String),
    /// The app's status on the node is unknown: the leader has received no status report from that node yet, for
    /// example because the leader was just elected.
    Unknown,
}

/// Computes the status of an app from the nodes' status reports in `observed`. Only the leader has those; with `None`,
/// every node assigned to run the app counts as serving.
pub(super) fn evaluate(
    fleet: &Fleet,
    observed: Option<&ObservedState>,
    name: &AppName,
    app: &App,
) -> AppStatus {
    let mut status = AppStatus::default();
    let mut problems = Vec::new();
    for &node in fleet.assignments.keys() {
        let mut assigned = fleet.assignments_of(node, name).peekable();
        if assigned.peek().is_none() {
            continue;
        }
        status.placed += 1;
        let generations: Vec<GenerationId> = assigned
            .filter(|(_, assignment)| assignment.desired == Desired::Serve)
            .map(|(generation, _)| generation)
            .collect();
        if generations.is_empty() {
            continue;
        }
        let problem = match observed
            .map_or(NodeStatus::Unknown, |observed| node_status(observed, node, (name, app), &generations))
        {
            NodeStatus::Serving | NodeStatus::Unknown => {
                status.serving += 1;
                continue;
            }
            NodeStatus::Degraded(reason) => {
                status.serving += 1;
                reason
            }
            NodeStatus::Failing(reason) => reason,
        };
        problems.push(format!("{}: {problem}", fleet.node_name(node)));
    }
    // With a fixed replica count, a lost node has been replaced, so its problem does not degrade the app.
    let is_enough = match fleet.replicas(fleet.current_spec(app)) {
        Replicas::Count(count) => status.serving >= usize::try_from(count).unwrap_or(usize::MAX),
        Replicas::All => false,
    };
    status.is_degraded = status.serving == 0 || (!problems.is_empty() && !is_enough);
    status.problems = truncate_list(problems, NODES_LISTED_MAX, "node");
    status
}

/// Returns the number of nodes on which the app may be placed.
pub(super) fn count_eligible_nodes(fleet: &Fleet, name: &AppName, app: &App) -> usize {
    let is_eligible = |node: &&NodeId| {
        let is_assigned = fleet.assignments_of(**node, name).next().is_some();
        placement::may_run(fleet, fleet.current_spec(app), **node, is_assigned)
    };
    fleet.members.keys().filter(is_eligible).count()
}

/// Lists the disk problems of nodes and the problems of degraded apps, for the cluster summary.
pub(super) fn fleet_problems(fleet: &Fleet, observed: &ObservedState) -> Vec<String> {
    let active = fleet.apps.iter().filter(|(_, app)| !app.deleted && app.serving.is_some());
    let degraded = active.filter_map(|(name, app)| {
        let status = evaluate(fleet, Some(observed), name, app);
        status.is_degraded.then(|| {
            let AppStatus { serving, placed, problems, .. } = status;
            let reason = if problems.is_empty() {
                "no node is eligible for it".to_owned()
            } else {
                problems.join("; ")
            };
            format!("app {name}: {serving} of {placed} nodes serve it: {reason}")
        })
    });
    let disks = fleet.members.iter().filter_map(|(node, member)| {
        let disk = &observed.recent_report(*node)?.disk;
        disk.is_degraded.then(|| format!("node {}: {}", member.name, disk.problem))
    });
    disks.chain(truncate_list(degraded.collect(), APPS_LISTED_MAX, "app")).collect()
}

fn node_status(
    observed: &ObservedState,
    node: NodeId,
    (name, app): (&AppName, &App),
    assigned: &[GenerationId],
) -> NodeStatus {
    let Some(report) = observed.recent_report(node) else {
        return match observed.reports.get(&node) {
            _ if !observed.grace_period_elapsed() => NodeStatus::Unknown,
            Some(ObservedNode { stopping: true, .. }) => {
                NodeStatus::Failing("the node has stopped".to_owned())
            }
            Some(ObservedNode { age, .. }) => {
                NodeStatus::Failing(format!("it has not reported for {}", seconds(*age)))
            }
            None => NodeStatus::Failing("it has not reported".to_owned()),
        };
    };
    let reported = report.generations.range(generation_range(name)).map(|(_, reported)| reported.as_ref());
    let has_no_target = |reported: &GenerationReport| {
        let is_unusable = |target: &TargetReport| target.available == 0 || app.is_drained(&target.target);
        !reported.targets.is_empty() && reported.targets.iter().all(is_unusable)
    };
    let is_serving = |reported: &GenerationReport| {
        reported.readiness == Readiness::Serving
            && !has_no_target(reported)
            && reported.liveness_failure().is_none()
    };
    // Clients should reach the newest assigned generation, but an older one may keep serving if the newest cannot run.
    let newest = assigned.last().and_then(|newest| report.generations.get(&(name.clone(), *newest)));
    let Some(newest) = newest else {
        let serves = reported.into_iter().any(is_serving);
        return match report.disk.is_unwritable {
            true if serves => {
                NodeStatus::Degraded("it serves an older version because its disk is not writable".to_owned())
            }
            true => NodeStatus::Failing("its disk is not writable".to_owned()),
            false => NodeStatus::Unknown,
        };
    };
    let reason = match newest.readiness {
        _ if let Some(obstacle) = &newest.obstacle => Some(obstacle.to_string()),
        Readiness::Serving
            if newest.targets.iter().any(|target| target.available > 0) && has_no_target(newest) =>
        {
            Some("all of its reachable targets are drained".to_owned())
        }
        Readiness::Serving if has_no_target(newest) => Some("none of its targets is available".to_owned()),
        // The generation's traffic share has just changed to 0 or 100 %, and the updated report has not arrived yet.
        Readiness::Serving | Readiness::Ready => None,
        Readiness::Preparing | Readiness::Draining | Readiness::Removed | Readiness::Rejected => {
            Some("it is not serving yet".to_owned())
        }
    };
    match reported.into_iter().any(is_serving) {
        true => reason.map_or(NodeStatus::Serving, NodeStatus::Degraded),
        false => NodeStatus::Failing(reason.unwrap_or_else(|| "it is not serving yet".to_owned())),
    }
}

fn generation_range(app: &AppName) -> RangeInclusive<(AppName, GenerationId)> {
    (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX))
}

fn seconds(age: Duration) -> String {
    format!("{} s", age.as_secs())
}

fn truncate_list(mut all: Vec<String>, max: usize, noun: &str) -> Vec<String> {
    let more = all.len().saturating_sub(max);
    all.truncate(max);
    match more {
        0 => {}
        1 => all.push(format!("1 more {noun}")),
        more => all.push(format!("{more} more {noun}s")),
    }
    all
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change, Step, Transition};

    use super::*;
    use crate::{
        cluster::observed::Resolution,
        testing::{TestLog, app, member, report, spec},
    };

    const SILENCE_MAX: Duration = Duration::from_secs(1);
    /// The ids of the two test nodes. A member's id is the index of the Raft log entry that added it.
    const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

    /// Builds a cluster state in which both test nodes are assigned to serve the app `web`.
    fn fleet() -> Fleet {
        let mut log = TestLog::new();
        log.apply(Change::AddMember { member: member("n2") }).unwrap();
        log.take_control(NODES[0]);
        let apps = vec![ApplyApp { spec: spec("web", "80", ""), if_version: None, placed: NODES.to_vec() }];
        log.apply(Change::ApplyApps { apps }).unwrap();
        let (app, generation) = (app("web"), log.fleet.apps[&app("web")].wanted);
        let steps = NODES.map(|node| (node, Step::Shifting { since: log.now, percent: 100 })).to_vec();
        let transition = Transition::Advance { app, generation, steps, why: String::new() };
        log.apply(Change::Coordinate { term: log.fleet.cluster.controller.term, transition }).unwrap();
        log.fleet
    }

    #[test]
    fn an_app_is_serving_on_nodes_that_report_it_with_an_available_target() {
        let (fleet, web) = (fleet(), app("web"));
        let key = (web.clone(), fleet.apps[&web].wanted);
        let reported = |readiness, detail: &str, available: u32| {
            let target = TargetReport {
                target: "10.0.0.1:80".to_owned(),
                dependency: flotilla_proxy::Dependency::Pool("default".into()),
                resolution: Resolution::Resolved,
                endpoints: 1,
                available,
                ejected: 0,
                failing: 0,
                terminating: 0,
                addresses: Vec::new(),
                failing_since_ms: 0,
                failure: None,
            };
            let obstacle = crate::testing::obstacle(detail);
            GenerationReport { obstacle, targets: vec![target], ..report(&fleet, &key, readiness) }
        };
        let healthy = || reported(Readiness::Serving, "", 1);
        let now = Duration::ZERO;
        let check = |second: (GenerationReport, Duration), leader_for, serving, problem: &str| {
            let observed_node = |(reported, age): (GenerationReport, Duration)| ObservedNode {
                age,
                generations: [(key.clone(), std::sync::Arc::new(reported))].into_iter().collect(),
                ..ObservedNode::default()
            };
            let reports =
                NODES.into_iter().zip([observed_node((healthy(), now)), observed_node(second)]).collect();
            let observed = ObservedState {
                reports,
                leader_for,
                report_timeout: SILENCE_MAX,
                ..ObservedState::default()
            };
            let status = evaluate(&fleet, Some(&observed), &web, &fleet.apps[&web]);
            let problems = if problem.is_empty() { Vec::new() } else { vec![format!("n2: {problem}")] };
            let is_degraded = !problems.is_empty();
            assert_eq!(status, AppStatus { serving, placed: 2, is_degraded, problems });
        };
        let (settled, silent) = (SILENCE_MAX * 9, SILENCE_MAX * 5);
        check((healthy(), now), settled, 2, "");
        let taken = "port 80 is in use";
        check((reported(Readiness::Rejected, taken, 0), now), settled, 1, taken);
        check((reported(Readiness::Serving, "", 0), now), settled, 1, "none of its targets is available");
        check(
            (reported(Readiness::Serving, "1 of 2 targets are healthy", 1), now),
            settled,
            2,
            "1 of 2 targets are healthy",
        );
        check((healthy(), silent), settled, 1, "it has not reported for 5 s");
        // A new leader has not received reports from all nodes yet.
        check((healthy(), silent), now, 2, "");
        assert_eq!(evaluate(&fleet, None, &web, &fleet.apps[&web]).serving, 2);
        assert_eq!(count_eligible_nodes(&fleet, &web, &fleet.apps[&web]), 2);
    }
}
