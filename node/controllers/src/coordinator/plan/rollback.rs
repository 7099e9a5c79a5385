//! Decides whether a rollout may be rolled back, and when its rollback has finished.

use flotilla_raft_store::{App, Desired, Fleet, GenerationId, NodeId, Rollout, Transition};
use flotilla_spec::{AppName, AppSpec, Match, PoolSettings};

use super::{AppView, NodeLiveness, Plan, WaitReason};
use crate::cluster::observed::{GenerationReport, ObservedState, Readiness, TargetReport};

/// Says why the unfinished rollout of `app` must not be rolled back: a new generation serves, and the stable one is down
/// on all nodes. `None` if it may.
pub fn rollback_obstacle(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Option<String> {
    let (record, (_, rollout)) = (fleet.apps.get(app)?, fleet.newest_rollout(app)?);
    let stable = rollout.from.filter(|_| !rollout.state.is_finished())?;
    let (mut is_served, mut cause) = (false, "all nodes of the stable version are down");
    for &node in fleet.assignments.keys() {
        let Some(status) = observed.live(node).filter(|status| !status.stopping) else { continue };
        for (generation, assignment) in fleet.assignments_of(node, app) {
            let report = status.generations.get(&(app.clone(), generation));
            let Some(report) = report.filter(|_| assignment.desired == Desired::Serve) else { continue };
            let is_up = is_up(record, &fleet.generation(app, generation).ok()?.spec, report);
            match (generation == stable, is_up) {
                (true, true) => return None,
                (true, false) => cause = "the targets of the stable version are down or drained",
                (false, _) => is_served |= is_up && report.readiness == Readiness::Serving,
            }
        }
    }
    is_served.then(|| {
        format!("a rollback would stop the app, because {cause}; `flotilla app rollback {app}` waits until it is ready")
    })
}

/// Whether a generation has a usable target in one of its main pools. Nodes report no traffic per pool, so a rule about
/// the others would be a guess, and could keep a broken version in service.
fn is_up(app: &App, spec: &AppSpec, report: &GenerationReport) -> bool {
    let is_usable = |pool: &PoolSettings<'_>, target: &TargetReport| {
        let fails_open = pool.balance.effective_panic_threshold() > 0;
        let weight = app.targets.get(&target.target).and_then(|setting| setting.weight_override());
        // Version 0.2 does not name the pool.
        (target.pool == pool.name || target.pool.is_empty())
            && (if fails_open { target.endpoints } else { target.available }) > target.failing
            && weight != Some(0)
    };
    let pools = main_pools(spec);
    match report.targets.is_empty() {
        true => report.can_respond,
        false => {
            pools.is_empty()
                || pools.iter().any(|pool| report.targets.iter().any(|target| is_usable(pool, target)))
        }
    }
}

/// Returns the pools for the traffic that no route singles out, or if there are none, all pools with traffic.
fn main_pools(spec: &AppSpec) -> Vec<PoolSettings<'_>> {
    let with_traffic = |of: &AppSpec| -> Vec<_> {
        let names = of.pools_with_traffic();
        spec.pools().filter(|pool| names.contains(pool.name)).collect()
    };
    let mut unrouted = spec.clone();
    unrouted.route.retain_mut(|route| {
        route.matches.path_prefix.take_if(|prefix| prefix == "/");
        route.matches == Match::default()
    });
    Some(with_traffic(&unrouted)).filter(|pools| !pools.is_empty()).unwrap_or_else(|| with_traffic(spec))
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

    /// Whether a rollback is held. Each version has its settings and the state of its targets.
    fn is_held(stable: (&str, &str), new: (&str, &str)) -> bool {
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
        rollback_obstacle(&scenario.log.fleet, &scenario.observed, &web).is_some()
    }

    #[test]
    fn a_rollback_is_held_only_if_it_would_stop_the_main_traffic() {
        let routed = r#","route":[{"match":{"path_prefix":"/static"},"pool":"other"}]"#;
        let moved = r#","route":[{"pool":"other"}]"#;
        let moved_by_prefix = r#","route":[{"match":{"path_prefix":"/"},"pool":"other"}]"#;
        let split = r#","route":[{"split":{"default":50,"other":50}}]"#;
        let fails_open = r#","balance":{"panic_threshold":50}"#;
        let (up, main_down, other_down) =
            ("default:up other:up", "default:down other:up", "default:up other:down");
        for (stable, new, expected) in [
            ((routed, main_down), (routed, up), true),
            ((routed, "default:drained other:up"), (routed, up), true),
            ((routed, "default:failing other:up"), (routed, up), true),
            (("", main_down), (moved, main_down), true),
            ((moved_by_prefix, other_down), ("", up), true),
            ((moved_by_prefix, main_down), ("", up), false),
            ((routed, other_down), ("", up), false),
            ((split, main_down), ("", up), false),
            ((fails_open, main_down), ("", up), false),
            (("", main_down), ("", "default:failing other:up"), false),
        ] {
            assert_eq!(is_held(stable, new), expected, "{stable:?} {new:?}");
        }
    }
}
