//! The invariants that a simulation checks once all injected faults have ended and the cluster has converged.

use flotilla_raft_store::{Fleet, GenerationState, NodeId, RolloutState};
use flotilla_spec::AppName;

use super::fake_proxy::FakeProxy;
use crate::pace;

/// Whether a rollout is blocked until a user promotes or resumes it, or waits for another app's rollout that is blocked
/// in this way.
fn waits_for_a_user(fleet: &Fleet, name: &AppName) -> bool {
    let Some((generation, rollout)) = fleet.newest_rollout(name) else { return false };
    let is_blocked = match rollout.state {
        RolloutState::Progressing => pace::needs_promotion(fleet, name, generation),
        RolloutState::Paused => true,
        RolloutState::RollingBack
        | RolloutState::RolledBack
        | RolloutState::Completed
        | RolloutState::Failed
        | RolloutState::Superseded => false,
    };
    let has_started = rollout.steps.values().any(|step| step.share().is_some());
    is_blocked
        || (!has_started
            && crate::coordinator::plan::handover::next_owners(fleet, name)
                .iter()
                .any(|owner| !owner.has_failed && waits_for_a_user(fleet, &owner.app)))
}

/// Describes the first part of the simulated cluster that has not converged to its desired state; `None` if everything
/// has.
pub(crate) fn convergence_error<'a>(
    fleet: &Fleet,
    nodes: impl Iterator<Item = (NodeId, &'a FakeProxy)> + Clone,
) -> Option<String> {
    for (name, app) in &fleet.apps {
        let (generation, rollout) = fleet.newest_rollout(name)?;
        if rollout.state == RolloutState::Progressing && waits_for_a_user(fleet, name) {
            continue;
        }
        let is_settled = rollout.state.is_finished() || rollout.state == RolloutState::Paused;
        if app.deleted || !is_settled {
            return Some(format!("{name}: deleted {}, {generation} is {:?}", app.deleted, rollout.state));
        }
        for (id, proxy) in nodes.clone() {
            let serving = proxy.serving_generation(name);
            if serving != fleet.newest_serving_generation(id, name) {
                return Some(format!("{name}: node {id} serves {serving:?}"));
            }
            // A paused rollout may be split across two generations, and a failed first rollout may leave behind the
            // generation that it superseded.
            if app.serving.is_none() || rollout.state == RolloutState::Paused {
                continue;
            }
            let assigned: Vec<_> = fleet.assignments_of(id, name).map(|(generation, _)| generation).collect();
            if assigned.iter().any(|generation| Some(*generation) != app.serving) {
                return Some(format!("{name}: node {id} is assigned {assigned:?}"));
            }
        }
        for (generation, record) in fleet.generations_of(name) {
            if record.state == GenerationState::Draining {
                return Some(format!("{name}: {generation} is draining"));
            }
        }
    }
    None
}
