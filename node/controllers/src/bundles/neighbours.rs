//! Decides which versions of an app lend each other their hashed assets. Performs no I/O.
//!
//! That depends only on the replicated state, so a node that has never run a version serves its assets too.

use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{Fleet, GenerationId, GenerationState, RolloutState, Step, Timestamp};
use flotilla_spec::{AppName, AppSpec};

/// The age of a version whose assets do not outlive it. It exceeds every `keep_hashed`.
const NEVER_KEPT: Duration = Duration::MAX;

pub(super) struct Version<'a> {
    pub(super) generation: GenerationId,
    pub(super) spec: &'a Arc<AppSpec>,
    /// [`NEVER_KEPT`] if it only borrows.
    pub(super) ended_ago: Option<Duration>,
}

/// Returns the versions with bundles that a node may run or borrow from, the newest first; none if there is only one.
pub(super) fn of<'a>(fleet: &'a Fleet, app: &'a AppName, now: Timestamp) -> Vec<Version<'a>> {
    let all = || fleet.generations_of(app).filter(|(_, it)| it.spec.bundles().next().is_some());
    let is_on_nodes = |id, state| {
        matches!(state, GenerationState::Staged | GenerationState::Serving | GenerationState::Draining)
            || fleet.rollouts.get(&(app.clone(), id)).is_some_and(|rollout| !rollout.state.is_finished())
    };
    let routes = all().filter(|(id, it)| is_on_nodes(*id, it.state)).flat_map(|(_, it)| &it.spec.route);
    let with_assets = routes.flat_map(|route| &route.files).filter(|files| !files.hashed.is_empty());
    let Some(keep) = with_assets.map(|files| files.keep_hashed).max() else { return Vec::new() };
    let mut versions = Vec::from_iter(all().filter_map(|(generation, it)| {
        let ended_ago = ended_ago(fleet, app, generation, now);
        let is_needed = is_on_nodes(generation, it.state) || ended_ago.is_none_or(|ago| ago < keep);
        is_needed.then_some(Version { generation, spec: &it.spec, ended_ago })
    }));
    versions.reverse();
    if versions.len() > 1 { versions } else { Vec::new() }
}

/// Returns `None` while a node may serve the generation, or is about to.
fn ended_ago(fleet: &Fleet, app: &AppName, id: GenerationId, now: Timestamp) -> Option<Duration> {
    let rollout = fleet.rollouts.get(&(app.clone(), id))?;
    let later = fleet.generations_of(app).filter(|(other, _)| *other > id);
    let mut later = later.filter_map(|(other, _)| fleet.rollouts.get(&(app.clone(), other)));
    let has_served =
        |step: &Step| matches!(step, Step::Shifting { .. } | Step::Monitoring { .. } | Step::Done);
    match rollout.state {
        RolloutState::RollingBack | RolloutState::RolledBack | RolloutState::Failed => Some(NEVER_KEPT),
        // A rollback may be paused too.
        RolloutState::Progressing | RolloutState::Paused => {
            (fleet.generation(app, id).ok()?.state == GenerationState::Failed).then_some(NEVER_KEPT)
        }
        RolloutState::Completed => {
            Some(now.since(later.find(|it| it.state == RolloutState::Completed)?.progressed))
        }
        // It had been stopped, or no page of it is open.
        RolloutState::Superseded if rollout.reason.is_some() || !rollout.steps.values().any(has_served) => {
            Some(NEVER_KEPT)
        }
        RolloutState::Superseded => Some(now.since(later.find(|it| it.state.is_finished())?.progressed)),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Change, RolloutAction};
    use flotilla_spec::BundleId;

    use super::*;
    use crate::{
        balancer::testing::{NODES, Scenario, shared},
        testing::app,
    };

    const HOUR: Duration = Duration::from_secs(3600);

    fn apply(scenario: &mut Scenario, size: u64) -> GenerationId {
        let route = format!(
            r#","route":[{{"files":{{"upload":"{}","hashed":"/a/"}}}}]"#,
            BundleId { digest: [0; 32], size }
        );
        scenario.apply("web", &shared(80, "web.example"), &route, &NODES)
    }

    fn ended_ago(scenario: &Scenario) -> Vec<Option<Duration>> {
        let [all, stored] =
            [&scenario.log.fleet, &scenario.log.fleet.node_view(flotilla_raft_store::NodeId(9))].map(
                |fleet| {
                    Vec::from_iter(of(fleet, &app("web"), scenario.log.now).iter().map(|it| it.ended_ago))
                },
            );
        assert_eq!(all, stored, "the view of a node that has never run them");
        all
    }

    #[test]
    fn a_version_ends_when_a_later_one_has_taken_over() {
        let mut scenario = Scenario::default();
        apply(&mut scenario, 1);
        scenario.roll_out("web");
        assert_eq!(ended_ago(&scenario), []);
        let second = apply(&mut scenario, 2);
        scenario.shift("web", second, &NODES[..1]);
        scenario.log.advance_time(9 * HOUR);
        apply(&mut scenario, 3);
        assert_eq!(ended_ago(&scenario), [None; 3]);
        scenario.roll_out("web");
        scenario.log.advance_time(HOUR / 2);
        apply(&mut scenario, 4);
        assert_eq!(ended_ago(&scenario), [None, None, Some(HOUR / 2), Some(HOUR / 2)]);
    }

    #[test]
    fn a_version_that_was_aborted_or_has_never_served_lends_nothing() {
        for is_aborted in [true, false] {
            let mut scenario = Scenario::default();
            apply(&mut scenario, 1);
            scenario.roll_out("web");
            let second = apply(&mut scenario, 2);
            if is_aborted {
                scenario.shift("web", second, &NODES[..1]);
                let abort = Change::Steer { app: app("web"), if_version: None, steer: RolloutAction::Abort };
                scenario.log.apply(abort).unwrap();
                assert_eq!(ended_ago(&scenario), [Some(NEVER_KEPT), None], "it still borrows");
            }
            apply(&mut scenario, 3);
            for is_complete in [false, true] {
                if is_complete {
                    scenario.roll_out("web");
                }
                let name = app("web");
                let versions = of(&scenario.log.fleet, &name, scenario.log.now);
                let lenders = versions.iter().filter(|it| it.ended_ago != Some(NEVER_KEPT));
                let sizes = lenders.flat_map(|it| it.spec.bundles()).map(|bundle| bundle.size);
                assert_eq!(Vec::from_iter(sizes), [3, 1], "aborted: {is_aborted}, complete: {is_complete}");
            }
        }
    }
}
