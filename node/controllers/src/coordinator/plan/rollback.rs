//! Decides whether a rollout may be rolled back, and when its rollback has finished.

use std::cell::LazyCell;

use flotilla_raft_store::{Desired, Fleet, GenerationId, NodeId, Rollout, Transition};
use flotilla_spec::AppName;

use super::{AppView, DesiredState, NodeLiveness, Plan, WaitReason};
use crate::{
    cluster::observed::{GenerationKey, GenerationReport, ObservedState, Readiness},
    coordinator::pace,
    withdrawal::{Coverage, coverage, targets},
};

/// Says why the unfinished rollout of `app` must not be rolled back: a new generation serves, and can answer more than
/// the stable one can on any node. `None` if it may.
pub(super) fn rollback_obstacle(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Option<String> {
    let best = |reports: Vec<(_, &GenerationReport)>| {
        reports.iter().map(|(key, report)| coverage(fleet, key, report)).max()
    };
    let [of_stable, of_new] = stable_and_new(fleet, observed, app)?.map(best);
    let cause = match of_stable {
        Some(_) => "the targets of the stable version are down or drained, or its files are missing",
        None => "all nodes of the stable version are down",
    };
    (Some(of_stable.unwrap_or(Coverage::Nothing)) < of_new).then(|| {
        format!("a rollback would stop the app, because {cause}; `flotilla app rollback {app}` waits until it is ready")
    })
}

/// The same for `rollout abort`. Unlike the gate, it has no evidence against the new generation, so unless it is forced,
/// it does not give up a single route either.
pub fn abort_obstacle(
    fleet: &Fleet,
    observed: &ObservedState,
    app: &AppName,
    is_forced: bool,
) -> Option<String> {
    rollback_obstacle(fleet, observed, app).or_else(|| {
        let failing = |(key, report): &(_, &GenerationReport)| {
            let targets = targets(fleet, key, report)?;
            match targets.failing() {
                Some(pool) => Some(format!("pool `{pool}` of the stable version has no usable target")),
                None => {
                    Some(format!("the stable version lacks the files of {}", targets.missing_files().next()?))
                }
            }
        };
        let [stable, new] = stable_and_new(fleet, observed, app).filter(|_| !is_forced)?;
        let fault = stable.iter().map(failing).min()??;
        new.iter()
            .any(|one| failing(one).is_none())
            .then(|| format!("{fault}; `flotilla rollout abort {app} --force` accepts that"))
    })
}

/// Returns the reports of an unfinished rollout's stable generation, and those of newer ones that serve.
fn stable_and_new<'a>(
    fleet: &Fleet,
    observed: &'a ObservedState,
    app: &AppName,
) -> Option<[Vec<(GenerationKey, &'a GenerationReport)>; 2]> {
    let (_, rollout) = fleet.newest_rollout(app)?;
    let from = rollout.from.filter(|_| !rollout.state.is_finished())?;
    let (mut stable, mut new) = (Vec::new(), Vec::new());
    for &node in fleet.assignments.keys() {
        let Some(status) = observed.live(node).filter(|status| !status.stopping) else { continue };
        for (generation, assignment) in fleet.assignments_of(node, app) {
            let key = (app.clone(), generation);
            let report = status.generations.get(&key);
            let Some(report) = report.filter(|_| assignment.desired == Desired::Serve) else { continue };
            if generation == from {
                stable.push((key, &**report));
            } else if report.readiness == Readiness::Serving {
                new.push((key, &**report));
            }
        }
    }
    Some([stable, new])
}

/// Takes the traffic from superseded generations, which no gate watches any more, wherever a failed gate would have
/// taken it. The status names those that are left with traffic.
pub(super) fn withdraw_superseded(view: &AppView<'_>, plan: &mut Plan) {
    let AppView { fleet, observed, name, app, .. } = *view;
    let Some(stable) = app.serving else { return };
    let is_superseded =
        |entry: &&DesiredState<'_>| stable < entry.generation && entry.generation < app.wanted;
    let is_safe = LazyCell::new(|| {
        observed.grace_period_elapsed() && rollback_obstacle(fleet, observed, name).is_none()
    });
    for &DesiredState { node, generation, .. } in view.with_desired(Desired::Serve).filter(is_superseded) {
        let was_gated = !pace::is_expedited(fleet, name, generation)
            && fleet.generation(name, generation).is_ok_and(|record| {
                record.spec.rollout.auto_rollback && !record.spec.rollout.min_healthy.is_zero()
            });
        let covered = |id| Some(coverage(fleet, &(name.clone(), id), view.report(node, id)?));
        let has = |id| fleet.assignment(node, name, id).is_some_and(|one| one.desired == Desired::Serve);
        // Without either generation, the newest one would get more than its share.
        let can_return = if has(stable) { covered(stable) >= covered(generation) } else { !has(app.wanted) };
        if was_gated && can_return && observed.live(node).is_some() && !view.is_leaving(node) && *is_safe {
            plan.commands.push(Transition::Assign {
                node,
                app: name.clone(),
                generation,
                desired: Desired::Drain,
            });
        } else if fleet.traffic(node, name).is_some_and(|traffic| traffic.share_of(generation) > 0) {
            plan.waiting.push(view.wait_status(generation, node, WaitReason::Superseded));
        }
    }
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
        coordinator::plan::plan,
        testing::app,
        withdrawal::tests::{DRAINED, targets},
    };

    const NODE: NodeId = NodeId(1);

    /// Whether a rollback is held, and whether an abort is. Each version has its settings and the state of its targets.
    fn is_held(stable: (&str, &str), new: (&str, &str)) -> [bool; 2] {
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
        let obstacle = rollback_obstacle(fleet, observed, &web);
        assert_eq!(abort_obstacle(fleet, observed, &web, true), obstacle);
        [obstacle.is_some(), abort_obstacle(fleet, observed, &web, false).is_some()]
    }

    #[test]
    fn a_superseded_version_loses_its_traffic_unless_it_had_no_gate_or_the_stable_one_cannot_answer() {
        let (gated, added) = (r#""min_healthy":"20s""#, NodeId(2));
        for (policy, node, stable, is_withdrawn) in [
            (gated, NODE, "default:up", true),
            (gated, added, "default:up", true),
            (gated, NODE, "default:down", false),
            (gated, added, "default:down", false),
            (r#""min_healthy":"0s""#, NODE, "default:up", false),
            (r#""min_healthy":"20s","auto_rollback":false"#, NODE, "default:up", false),
        ] {
            let (mut scenario, listen, web) = (Scenario::default(), r#""http:80""#, app("web"));
            let from = scenario.apply("web", listen, "", &[NODE]);
            scenario.roll_out("web");
            let generation = scenario.apply("web", listen, &format!(r#","rollout":{{{policy}}}"#), &[node]);
            scenario.shift("web", generation, &[node]);
            scenario.apply("web", listen, r#","description":"third""#, &[node]);
            scenario.report_assignments();
            for (node, id, states) in [(NODE, from, stable), (node, generation, "default:up")] {
                Arc::make_mut(&mut scenario.report(node).generations[&(web.clone(), id)]).targets =
                    targets(states);
            }
            let plan = plan(&scenario.log.fleet, &scenario.observed, scenario.log.now);
            let drain = Transition::Assign { node, app: web, generation, desired: Desired::Drain };
            let is_named = plan.waiting.iter().any(|wait| wait.reason == WaitReason::Superseded);
            let actual = (plan.commands.contains(&drain), is_named);
            assert_eq!(actual, (is_withdrawn, !is_withdrawn), "{policy}, {node}, {stable}");
        }
    }

    #[test]
    fn a_rollback_is_held_for_the_main_traffic_and_an_abort_for_any_route() {
        let routed = r#","route":[{"match":{"path_prefix":"/static"},"pool":"other"}]"#;
        let moved = r#","route":[{"pool":"other"}]"#;
        let moved_by_prefix = r#","route":[{"match":{"path_prefix":"/"},"pool":"other"}]"#;
        let split = r#","route":[{"split":{"default":50,"other":50}}]"#;
        let fails_open = r#","balance":{"panic_threshold":50}"#;
        let (up, main_down, other_down) =
            ("default:up other:up", "default:down other:up", "default:up other:down");
        for (stable, new, expected) in [
            ((routed, main_down), (routed, up), [true; 2]),
            ((routed, "default:drained other:up"), (routed, up), [true; 2]),
            ((routed, "default:failing other:up"), (routed, up), [true; 2]),
            (("", main_down), (moved, main_down), [true; 2]),
            ((moved_by_prefix, other_down), ("", up), [true; 2]),
            ((moved_by_prefix, main_down), ("", up), [false; 2]),
            ((routed, other_down), ("", up), [false, true]),
            ((routed, other_down), (routed, other_down), [false; 2]),
            ((routed, other_down), ("", "default:failing other:up"), [false; 2]),
            (("", other_down), ("", up), [false; 2]),
            ((split, main_down), ("", up), [false, true]),
            ((fails_open, main_down), ("", up), [true; 2]),
            ((fails_open, main_down), (fails_open, main_down), [false; 2]),
            (("", main_down), ("", "default:failing other:up"), [false; 2]),
        ] {
            assert_eq!(is_held(stable, new), expected, "{stable:?} {new:?}");
        }
    }
}
