//! Decides whether a rollout may be rolled back, and when its rollback has finished.

use flotilla_raft_store::{Desired, Fleet, GenerationId, NodeId, Rollout, Transition};
use flotilla_spec::AppName;

use super::{AppView, NodeLiveness, Plan, WaitReason};
use crate::cluster::observed::{GenerationReport, ObservedState, Readiness};

/// Says why the unfinished rollout of `app` must not be rolled back: that would withdraw a healthy generation, while no
/// node can respond with the stable one. `None` if it may.
pub fn rollback_obstacle(fleet: &Fleet, observed: &ObservedState, app: &AppName) -> Option<String> {
    let (_, rollout) = fleet.newest_rollout(app)?;
    let stable = rollout.from.filter(|_| !rollout.state.is_finished())?;
    let mut has_healthy_replica = false;
    for &node in fleet.assignments.keys() {
        let Some(status) = observed.live(node).filter(|status| !status.stopping) else { continue };
        for (generation, assignment) in fleet.assignments_of(node, app) {
            let report = status.generations.get(&(app.clone(), generation));
            let Some(report) = report.filter(|_| assignment.desired == Desired::Serve) else { continue };
            if generation != stable {
                has_healthy_replica |= report.readiness == Readiness::Serving && report.is_healthy();
            } else if report.can_respond {
                return None;
            }
        }
    }
    has_healthy_replica.then(|| {
        format!(
            "a rollback would stop the app, because the nodes or the targets of generation {stable} are all down"
        )
    })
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
