//! Decides how fast a rollout proceeds: how many nodes it updates at once, and whether it skips canary steps,
//! observation periods (bake times) and manual promotion. Performs no I/O.

use flotilla_raft_store::{
    AppChanged, Cause, Change, Fleet, GenerationId, Promotion, RolloutAction, RolloutState,
};
use flotilla_spec::{AppName, MaxParallel};

/// Percentage of a rollout's nodes that are updated in each batch after the first, for `max_parallel = "auto"`.
const AUTO_PERCENT: u8 = 25;

/// Returns how many nodes may shift traffic to a new config generation at the same time; at least one. `nodes` is the
/// number of nodes in the rollout, and `done` is the number that have finished.
pub fn wave_size(parallelism: MaxParallel, nodes: usize, done: usize) -> usize {
    let size = match parallelism {
        MaxParallel::Auto if done == 0 => 1,
        MaxParallel::Auto => nodes * usize::from(AUTO_PERCENT) / 100,
        MaxParallel::Percent(percent) => nodes * usize::from(percent) / 100,
        MaxParallel::Nodes(count) => usize::try_from(count).unwrap_or(usize::MAX),
    };
    size.max(1)
}

/// Whether the rollout to `generation` returns to an earlier version: a user has requested a rollback, or applied the
/// spec of the stable version again.
pub fn is_rollback(fleet: &Fleet, app: &AppName, generation: GenerationId) -> bool {
    let digest = |generation| fleet.generation(app, generation).ok().map(|record| record.digest);
    let from = fleet.rollouts.get(&(app.clone(), generation)).and_then(|rollout| rollout.from);
    is_requested_rollback(fleet, app, generation)
        || from.is_some_and(|from| digest(from) == digest(generation))
}

pub(crate) fn is_requested_rollback(fleet: &Fleet, app: &AppName, generation: GenerationId) -> bool {
    let mut history = fleet.apps.get(app).into_iter().flat_map(|app| app.history.iter().rev());
    history.find(|entry| entry.generation == generation).is_some_and(|entry| match entry.cause {
        Cause::Applied => false,
        Cause::RolledBackTo { .. } => true,
    })
}

/// Whether the rollout to `generation` waits for nothing but readiness: it has no turn, no waves, no bake and needs no
/// promotion. That is a rollback, or a full promotion, as by `--now`.
pub fn is_expedited(fleet: &Fleet, app: &AppName, generation: GenerationId) -> bool {
    let rollout = fleet.rollouts.get(&(app.clone(), generation));
    rollout.is_some_and(|rollout| rollout.promotion == Promotion::Full) || is_rollback(fleet, app, generation)
}

/// Whether the rollout to `generation` changes the targets of a failover pool. All nodes use one of those, so they shift
/// together, and the gate watches them all.
pub(crate) fn changes_failover(fleet: &Fleet, app: &AppName, generation: GenerationId) -> bool {
    let from = fleet.rollouts.get(&(app.clone(), generation)).and_then(|rollout| rollout.from);
    let spec = |generation| fleet.generation(app, generation).ok().map(|record| &record.spec);
    from.and_then(spec).zip(spec(generation)).is_some_and(|(stable, candidate)| {
        let mut pools = candidate.pools().filter(|new| new.balance.is_failover());
        pools.any(|new| stable.pools().any(|old| old.name == new.name && old.targets != new.targets))
    })
}

/// Returns the settings of a rollout that has a stable version to protect, and is not expedited.
fn careful_policy<'a>(
    fleet: &'a Fleet,
    app: &AppName,
    generation: GenerationId,
) -> Option<&'a flotilla_spec::Rollout> {
    fleet.rollouts.get(&(app.clone(), generation))?.from.filter(|_| !is_expedited(fleet, app, generation))?;
    Some(&fleet.generation(app, generation).ok()?.spec.rollout)
}

pub(crate) fn is_gated(fleet: &Fleet, app: &AppName, generation: GenerationId) -> bool {
    careful_policy(fleet, app, generation).is_some_and(|policy| !policy.bake().is_zero())
}

pub(crate) fn needs_promotion(fleet: &Fleet, app: &AppName, generation: GenerationId) -> bool {
    careful_policy(fleet, app, generation).is_some_and(|policy| !policy.auto_promote)
        && fleet.rollouts.get(&(app.clone(), generation)).is_some_and(|it| it.promotion < Promotion::Promoted)
}

/// Returns the stable generation and the candidate, while the gate compares them.
pub(crate) fn gated_generations(fleet: &Fleet, app: &AppName) -> Option<[GenerationId; 2]> {
    let (candidate, rollout) = fleet.candidate(app)?;
    let is_running = rollout.state == RolloutState::Progressing && is_gated(fleet, app, candidate);
    Some([rollout.from.filter(|_| is_running)?, candidate])
}

/// Returns the Raft command that makes the rollout of an app's new version skip its canary steps and observation
/// periods. Returns `None` if the rollout already skips them or has finished, or if the app has no previous version to
/// compare the new one with.
pub fn expedite(fleet: &Fleet, changed: &AppChanged) -> Option<Change> {
    let AppChanged { app, version, generation, outcome: _ } = changed;
    let rollout = fleet.rollouts.get(&(app.clone(), *generation))?;
    let is_gated =
        rollout.from.is_some() && !rollout.state.is_finished() && !is_expedited(fleet, app, *generation);
    let action = RolloutAction::Promote { full: true };
    is_gated.then(|| Change::Steer { app: app.clone(), if_version: Some(*version), steer: action })
}

/// Like [`expedite`], but `None` if the spec requires a manual promotion. For a paused app, which has no
/// requests to measure.
pub fn expedite_unless_manual(fleet: &Fleet, changed: &AppChanged) -> Option<Change> {
    let generation = fleet.generation(&changed.app, changed.generation).ok()?;
    expedite(fleet, changed).filter(|_| generation.spec.rollout.auto_promote)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wave_is_rounded_down_and_never_empty() {
        for (parallelism, nodes, done, size) in [
            (MaxParallel::Auto, 3, 0, 1),
            (MaxParallel::Auto, 3, 1, 1),
            (MaxParallel::Auto, 45, 0, 1),
            (MaxParallel::Auto, 45, 1, 11),
            (MaxParallel::Nodes(1), 45, 1, 1),
            (MaxParallel::Nodes(5), 45, 0, 5),
            (MaxParallel::Percent(1), 45, 0, 1),
            (MaxParallel::Percent(50), 45, 0, 22),
            (MaxParallel::Percent(100), 45, 0, 45),
        ] {
            assert_eq!(wave_size(parallelism, nodes, done), size, "{parallelism:?}, {done} of {nodes} done");
        }
    }
}
