//! Decides whether a rollout may be rolled back, and when its rollback has finished.

use std::sync::Arc;

use flotilla_raft_store::{App, Desired, Fleet, GenerationId, NodeId, Rollout, Transition};
use flotilla_spec::AppName;

use super::{AppView, NodeLiveness, Plan, WaitReason};
use crate::cluster::observed::{GenerationReport, ObservedState, Readiness, TargetReport};

/// Says why the unfinished rollout of `app` must not be rolled back: the traffic of a pool is being served, and no node
/// could serve it with the stable generation. `None` if it may.
pub fn rollback_obstacle(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Option<String> {
    let (_, rollout) = fleet.newest_rollout(app)?;
    let from = rollout.from.filter(|_| !rollout.state.is_finished())?;
    let (record, spec) = (fleet.apps.get(app)?, &fleet.generation(app, from).ok()?.spec);
    let (mut stable, mut new) = (Vec::new(), Vec::new());
    for &node in fleet.assignments.keys() {
        let Some(status) = observed.live(node).filter(|status| !status.stopping) else { continue };
        for (generation, assignment) in fleet.assignments_of(node, app) {
            let report = status.generations.get(&(app.clone(), generation));
            let Some(report) = report.filter(|_| assignment.desired == Desired::Serve) else { continue };
            if generation == from {
                stable.push(report);
            } else if report.readiness == Readiness::Serving {
                new.push(report);
            }
        }
    }
    let cause = if stable.is_empty() {
        new.iter().find(|report| report.can_respond)?;
        format!("all nodes of the stable version are down; `flotilla app rollback {app}` uses other nodes")
    } else {
        let lost = spec.pools_with_traffic().into_iter().find(|pool| {
            let serves = |report: &&Arc<GenerationReport>| can_serve(record, report, pool);
            new.iter().any(serves) && !stable.iter().any(serves)
        })?;
        format!("the stable version's targets in pool `{lost}` are all down or drained")
    };
    Some(format!("a rollback would stop the app, because {cause}"))
}

/// Whether a generation has a usable target for the traffic of `pool`. One without that pool may send it to any other.
fn can_serve(app: &App, report: &GenerationReport, pool: &str) -> bool {
    let has_pool = report.targets.iter().any(|target| target.pool == pool);
    let is_usable = |target: &TargetReport| {
        let weight = app.targets.get(&target.target).and_then(|setting| setting.weight_override());
        target.available > target.failing && weight != Some(0)
    };
    let mut targets = report.targets.iter().filter(|target| target.pool == pool || !has_pool);
    report.can_respond && (report.targets.is_empty() || targets.any(is_usable))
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

    #[test]
    fn a_rollback_never_leaves_a_served_pool_without_targets() {
        let pools = r#","pool":{"static":{"targets":["10.0.0.3:80"]},"spare":{"targets":["10.0.0.4:80"]}},
            "route":[{"match":{"path_prefix":"/static"},"pool":"static"}]"#;
        let (mut scenario, listen) = (Scenario::default(), r#""http:80""#);
        scenario.apply("web", listen, pools, &[NODE]);
        scenario.roll_out("web");
        let from = scenario.log.fleet.apps[&app("web")].wanted;
        let to = scenario.apply("web", listen, "", &[NODE]);
        scenario.shift("web", to, &[NODE]);
        scenario.report_assignments();
        let drain =
            Change::SetTarget { app: app("web"), target: DRAINED.to_owned(), order: TargetOverride::Drain };
        scenario.log.apply(drain).unwrap();
        for (stable, new, lost) in [
            ("default:up static:up spare:down", "default:up static:up spare:up", None),
            ("default:down static:up", "default:up static:up", Some("default")),
            ("default:drained static:up", "default:up static:up", Some("default")),
            ("default:failing static:up", "default:up static:up", Some("default")),
            ("default:up static:down", "default:up", Some("static")),
            ("default:up static:down", "default:up static:down", None),
            ("default:down static:down", "default:failing", None),
        ] {
            for (generation, states) in [(from, stable), (to, new)] {
                let report = &mut scenario.report(NODE).generations[&(app("web"), generation)];
                // A generation that fails its rollout may still serve.
                (Arc::make_mut(report).targets, Arc::make_mut(report).detail) =
                    (targets(states), "a probe fails".to_owned());
            }
            let obstacle = rollback_obstacle(&scenario.log.fleet, &scenario.observed, &app("web"));
            assert_eq!(obstacle.as_ref().and_then(|why| why.split('`').nth(1)), lost, "{stable} / {new}");
        }
    }
}
