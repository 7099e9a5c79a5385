//! Judges the stable version to which a rollout would return, and decides when a rollback has finished.

use flotilla_raft_store::{Desired, Fleet, GenerationId, NodeId, Rollout, Transition};
use flotilla_spec::AppName;

use super::{AppView, NodeLiveness, Plan, WaitReason};
use crate::{
    cluster::observed::{GenerationKey, GenerationReport, ObservedState, Readiness},
    withdrawal::{Coverage, coverage, is_starting, targets},
};

/// Whether the stable version has a usable target on no node. `None` while that is not known.
pub(super) fn is_stable_dead(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Option<bool> {
    let stable = fleet.apps.get(app)?.serving?;
    let mut is_known = observed.grace_period_elapsed();
    for (key, report) in serving_reports(fleet, observed, app).filter(|(key, _)| key.1 == stable) {
        match report {
            Some(report) if coverage(fleet, &key, report) > Coverage::Nothing => return Some(false),
            Some(report) => is_known &= !is_starting(fleet, &key, report),
            None => is_known = false,
        }
    }
    is_known.then_some(true)
}

/// Says why `rollout abort` needs `--force`: on all nodes the stable version lacks something, and the candidate works.
pub fn abort_obstacle(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Option<String> {
    let stable = fleet.candidate(app)?.1.from?;
    let fault = |(key, report): &(GenerationKey, &GenerationReport)| {
        let targets = targets(fleet, key, report)?;
        let of_pool =
            targets.failing().map(|pool| format!("pool `{pool}` of the stable version has no usable target"));
        of_pool.or_else(|| {
            Some(format!("the stable version lacks the files of {}", targets.missing_files().next()?))
        })
    };
    let reports = serving_reports(fleet, observed, app).filter_map(|(key, report)| Some((key, report?)));
    let (old, new): (Vec<_>, Vec<_>) = reports.partition(|(key, _)| key.1 == stable);
    let cause =
        old.iter().map(fault).min().unwrap_or(Some("all nodes of the stable version are down".to_owned()))?;
    let works = new.iter().any(|one| one.1.readiness == Readiness::Serving && fault(one).is_none());
    works.then(|| format!("{cause}; `flotilla rollout abort {app} --force` accepts that"))
}

/// Returns the generations that live nodes are assigned to serve, each with its report.
fn serving_reports<'a>(
    fleet: &'a Fleet,
    observed: &'a ObservedState,
    app: &'a AppName,
) -> impl Iterator<Item = (GenerationKey, Option<&'a GenerationReport>)> {
    let live = fleet
        .assignments
        .keys()
        .filter_map(|node| Some((*node, observed.live(*node).filter(|it| !it.stopping)?)));
    live.flat_map(move |(node, status)| {
        let serving =
            fleet.assignments_of(node, app).filter(|(_, assignment)| assignment.desired == Desired::Serve);
        serving.map(move |(generation, _)| {
            let key = (app.clone(), generation);
            let report = status.generations.get(&key).map(AsRef::as_ref);
            (key, report)
        })
    })
}

/// Plans the next step of a rollback. It waits until each node serves the previous config generation again, for at most
/// the rollout's `healthy_deadline` per node. Unlike a rollout, a rollback has no monitoring period after a node has
/// switched, and is never reversed.
pub(super) fn progress(view: &AppView<'_>, generation: GenerationId, rollout: &Rollout, plan: &mut Plan) {
    let from = rollout.from.unwrap_or_default();
    let record = view.fleet.generation(view.name, generation);
    let deadline = record.map(|record| record.spec.rollout.deadline()).unwrap_or_default();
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
                    let detail = report.map_or(String::new(), |report| report.detail());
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
    use crate::{
        balancer::testing::Scenario,
        testing::app,
        withdrawal::tests::{DRAINED, targets},
    };

    const NODE: NodeId = NodeId(1);

    /// Whether the stable version is dead, and whether an abort is refused. Each version has its settings and the state of its targets.
    fn judge(stable: (&str, &str), new: (&str, &str)) -> [bool; 2] {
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
            (report.targets, report.obstacle) = (targets(states), crate::testing::obstacle("a probe fails"));
        }
        let (fleet, observed) = (&scenario.log.fleet, &scenario.observed);
        [is_stable_dead(fleet, observed, &web) == Some(true), abort_obstacle(fleet, observed, &web).is_some()]
    }

    #[test]
    fn a_version_is_dead_without_any_usable_target_and_an_abort_is_refused_for_a_single_pool() {
        let routed = r#","route":[{"match":{"path_prefix":"/static"},"pool":"other"}]"#;
        let moved = r#","route":[{"pool":"other"}]"#;
        let moved_by_prefix = r#","route":[{"match":{"path_prefix":"/"},"pool":"other"}]"#;
        let split = r#","route":[{"split":{"default":50,"other":50}}]"#;
        let fails_open = r#","balance":{"panic_threshold":50}"#;
        let (up, main_down, other_down) =
            ("default:up other:up", "default:down other:up", "default:up other:down");
        for (stable, new, expected) in [
            ((routed, "default:down other:down"), (routed, up), [true; 2]),
            ((routed, main_down), (routed, up), [false, true]),
            (("", "default:drained other:up"), (routed, up), [true; 2]),
            (("", "default:failing other:up"), (routed, up), [true; 2]),
            (("", main_down), (moved, main_down), [true; 2]),
            ((moved_by_prefix, other_down), ("", up), [true; 2]),
            ((moved_by_prefix, main_down), ("", up), [false; 2]),
            ((routed, other_down), ("", up), [false, true]),
            ((routed, other_down), (routed, other_down), [false; 2]),
            ((routed, other_down), ("", "default:failing other:up"), [false; 2]),
            (("", other_down), ("", up), [false; 2]),
            ((split, main_down), ("", up), [false, true]),
            ((fails_open, main_down), ("", up), [false; 2]),
            ((fails_open, main_down), (fails_open, main_down), [false; 2]),
            (("", main_down), ("", "default:failing other:up"), [true, false]),
            (("", "default:unchecked other:up"), ("", up), [false, true]),
        ] {
            assert_eq!(judge(stable, new), expected, "{stable:?} {new:?}");
        }
    }
}
