//! Decides whether a rollout may be rolled back, and when its rollback has finished.

use std::collections::BTreeSet;

use flotilla_raft_store::{App, Desired, Fleet, GenerationId, NodeId, Rollout, Transition};
use flotilla_spec::{AppName, AppSpec, Match};

use super::{AppView, NodeLiveness, Plan, WaitReason};
use crate::cluster::observed::{GenerationReport, ObservedState, Readiness, TargetReport};

/// The share of the requests that a pool counts for if only some routes use it. Nodes report no traffic per pool.
const SIDE_POOL_PERCENT: u64 = 25;

/// Says why the unfinished rollout of `app` must not be rolled back: for lack of nodes or targets, the stable generation
/// would fail more requests than the new one does. `None` if it may.
pub fn rollback_obstacle(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Option<String> {
    let (record, (to, rollout)) = (fleet.apps.get(app)?, fleet.newest_rollout(app)?);
    let from = rollout.from.filter(|_| !rollout.state.is_finished())?;
    let (mut stable, mut new, mut requests, mut failures) = (Vec::new(), Vec::new(), 0, 0);
    for &node in fleet.assignments.keys() {
        let Some(status) = observed.live(node).filter(|status| !status.stopping) else { continue };
        for (generation, assignment) in fleet.assignments_of(node, app) {
            let report = status.generations.get(&(app.clone(), generation));
            let Some(report) = report.filter(|_| assignment.desired == Desired::Serve) else { continue };
            let replica = (&*fleet.generation(app, generation).ok()?.spec, &**report);
            if generation == from {
                stable.push(replica);
            } else if report.readiness == Readiness::Serving {
                new.push(replica);
            }
        }
        if let Some(stats) = status.stats.get(&(app.clone(), to)) {
            requests += stats.requests;
            failures += stats.errors + stats.unreached;
        }
    }
    let least_outage = |replicas: &[(&AppSpec, &GenerationReport)]| {
        let outages = replicas.iter().map(|(spec, report)| outage_percent(record, spec, report));
        outages.min().unwrap_or(100)
    };
    let outage = least_outage(&stable);
    let cause = match (stable.is_empty(), outage) {
        (true, _) => "the app, because all nodes of the stable version are down",
        (false, 100) => "the app, because the targets of the stable version are down or drained",
        (false, _) => {
            "a part of the app, because the targets of a pool of the stable version are down or drained"
        }
    };
    (outage > least_outage(&new) && outage * requests >= failures.min(requests) * 100).then(|| {
        format!("a rollback would stop {cause}; `flotilla app rollback {app}` waits until it is ready")
    })
}

/// Estimates the share of the requests for which a generation has no usable target on a node.
fn outage_percent(app: &App, spec: &AppSpec, report: &GenerationReport) -> u64 {
    if report.targets.is_empty() {
        return if report.can_respond { 0 } else { 100 };
    }
    let is_down = |pool: &str| {
        let fails_open =
            spec.pools().any(|one| one.name == pool && one.balance.effective_panic_threshold() > 0);
        let is_usable = |target: &TargetReport| {
            let weight = app.targets.get(&target.target).and_then(|setting| setting.weight_override());
            (if fails_open { target.endpoints } else { target.available }) > target.failing
                && weight != Some(0)
        };
        // Version 0.2 does not name the pool.
        !report.targets.iter().filter(|target| target.pool == pool || target.pool.is_empty()).any(is_usable)
    };
    let mut pools = spec.pools_with_traffic();
    pools.retain(|pool| spec.pools().any(|one| one.name == *pool && !one.targets.is_empty()));
    let down: BTreeSet<&str> = pools.iter().copied().filter(|pool| is_down(pool)).collect();
    if down.is_empty() {
        return 0;
    }
    // Without the routes that select some requests, only the pools of all other traffic are left.
    let mut main = spec.clone();
    main.route.retain(|route| route.matches == Match::default());
    for route in &mut main.route {
        let heaviest = route.split.values().copied().max();
        route.split.retain(|_, weight| Some(*weight) == heaviest);
    }
    if down == pools || !down.is_disjoint(&main.pools_with_traffic()) { 100 } else { SIDE_POOL_PERCENT }
}

/// Plans the next step of a rollback. It waits until each node serves the previous config generation again, for at most
/// the rollout's `healthy_deadline` per node. Unlike a rollout, a rollback has no monitoring period after a node has
/// switched, and is never reversed.
pub(super) fn progress(view: &AppView<'_>, generation: GenerationId, rollout: &Rollout, plan: &mut Plan) {
    let from = rollout.from.unwrap_or_default();
    let record = view.fleet.generation(view.name, generation);
    let deadline = record.map(|record| record.spec.rollout.healthy_deadline).unwrap_or_default();
    let mut waits = Vec::new();
    let mut missing = Vec::new();
    for entry in view.with_desired(Desired::Serve).filter(|entry| entry.generation == from) {
        let node = entry.node;
        let applied_all = view.on_node(node).all(|other| view.has_applied(node, other.assignment));
        let report = view.report(node, from);
        let left = |report: &GenerationReport| report.readiness != Readiness::Serving;
        let has_left = view.report(node, generation).is_none_or(left);
        let reason = match view.liveness(node) {
            NodeLiveness::Down => {
                plan.waiting.push(view.wait_status(from, node, WaitReason::Down));
                continue;
            }
            NodeLiveness::Unknown => WaitReason::NoReportYet,
            NodeLiveness::Live(node_report) => match report {
                Some(report) if report.readiness == Readiness::Serving && applied_all && has_left => continue,
                _ => {
                    let detail = report.map_or(String::new(), |report| report.detail.clone());
                    if view.elapsed_while_live(rollout.progressed, node_report) >= deadline
                        && view.observed.grace_period_elapsed()
                    {
                        missing.push(describe_rollback_failure(view, node, &detail));
                        continue;
                    }
                    WaitReason::RollingBack { detail }
                }
            },
        };
        waits.push(view.wait_status(from, node, reason));
    }
    if waits.is_empty() {
        let (app, missing) = (view.name.clone(), missing.join("; "));
        plan.commands.push(Transition::RolledBack { app, generation, missing });
    }
    plan.waiting.extend(waits);
}

fn describe_rollback_failure(view: &AppView<'_>, node: NodeId, detail: &str) -> String {
    let suffix = if detail.is_empty() { String::new() } else { format!(": {detail}") };
    format!("node {} failed to roll back{suffix}", view.fleet.node_name(node))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_raft_store::{Change, TargetOverride};

    use super::*;
    use crate::{balancer::testing::Scenario, cluster::observed::Resolution, testing::app};

    const NODE: NodeId = NodeId(1);
    const DRAINED: &str = "10.0.0.1:80";

    /// Parses one target per pool, such as `default:up static:down`.
    fn targets(states: &str) -> Vec<TargetReport> {
        let target = |(pool, state): (&str, &str)| TargetReport {
            target: if state == "drained" { DRAINED } else { "10.0.0.2:80" }.to_owned(),
            pool: pool.to_owned(),
            resolution: Resolution::Resolved,
            endpoints: 1,
            available: u32::from(state != "down"),
            ejected: 0,
            failing: u32::from(state == "failing"),
            terminating: 0,
            failing_since_ms: 0,
            detail: String::new(),
        };
        states.split(' ').map(|entry| target(entry.split_once(':').unwrap())).collect()
    }

    /// Returns what a rollback would stop. Each version has its settings and the state of its targets.
    fn stopped(stable: (&str, &str), new: (&str, &str), errors: u64) -> Option<String> {
        let tables = |more: &str| format!(r#","pool":{{"other":{{"targets":["10.0.0.3:80"]}}}}{more}"#);
        let (mut scenario, listen, web) = (Scenario::default(), r#""http:80""#, app("web"));
        let from = scenario.apply("web", listen, &tables(stable.0), &[NODE]);
        scenario.roll_out("web");
        let to = scenario.apply("web", listen, &(tables(new.0) + r#","description":"new""#), &[NODE]);
        scenario.shift("web", to, &[NODE]);
        scenario.report_assignments();
        let drain =
            Change::SetTarget { app: web.clone(), target: DRAINED.to_owned(), order: TargetOverride::Drain };
        scenario.log.apply(drain).unwrap();
        for (generation, states) in [(from, stable.1), (to, new.1)] {
            let report = Arc::make_mut(&mut scenario.report(NODE).generations[&(web.clone(), generation)]);
            // A generation that fails its rollout may still serve.
            (report.targets, report.detail) = (targets(states), "a probe fails".to_owned());
        }
        let stats = scenario.report(NODE).stats.entry((web.clone(), to)).or_default();
        (stats.requests, stats.errors) = (100, errors);
        let obstacle = rollback_obstacle(&scenario.log.fleet, &scenario.observed, &web)?;
        Some(obstacle.strip_prefix("a rollback would stop ")?.split_once(',')?.0.to_owned())
    }

    #[test]
    fn a_rollback_is_held_only_if_the_stable_version_would_do_worse() {
        let routed = r#","route":[{"match":{"path_prefix":"/static"},"pool":"other"}]"#;
        let moved = r#","route":[{"pool":"other"}]"#;
        let split = r#","route":[{"split":{"default":95,"other":5}}]"#;
        let fails_open = r#","balance":{"panic_threshold":50}"#;
        let (up, main_down, other_down) =
            ("default:up other:up", "default:down other:up", "default:up other:down");
        let (all, part) = (Some("the app"), Some("a part of the app"));
        for (stable, new, errors, expected) in [
            (("", other_down), ("", up), 0, None),
            ((routed, main_down), (routed, up), 50, all),
            ((routed, "default:drained other:up"), (routed, up), 0, all),
            ((routed, "default:failing other:up"), (routed, up), 0, all),
            (("", main_down), (moved, main_down), 14, all),
            ((routed, other_down), (routed, up), 14, part),
            ((routed, other_down), ("", other_down), 50, None),
            ((routed, other_down), (routed, other_down), 0, None),
            ((split, other_down), ("", up), 100, None),
            ((split, main_down), ("", up), 50, all),
            ((fails_open, main_down), ("", up), 0, None),
            (("", main_down), ("", "default:failing other:up"), 100, None),
        ] {
            assert_eq!(stopped(stable, new, errors).as_deref(), expected, "{stable:?} {new:?} {errors}");
        }
    }
}
