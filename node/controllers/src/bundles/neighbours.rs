//! Decides which versions of an app lend each other their hashed assets. Performs no I/O.
//!
//! That depends only on the replicated state, so a node that has never run a version serves its assets too.

use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{Fleet, GenerationId, GenerationState, RolloutState, Timestamp};
use flotilla_spec::{AppName, AppSpec};

pub(super) struct Version<'a> {
    pub(super) generation: GenerationId,
    pub(super) spec: &'a Arc<AppSpec>,
    pub(super) ended_ago: Option<Duration>,
}

/// Returns the versions with bundles that a node may run or borrow from, the newest first; none if there is only one.
pub(super) fn of<'a>(fleet: &'a Fleet, app: &'a AppName, now: Timestamp) -> Vec<Version<'a>> {
    let all = || fleet.generations_of(app).filter(|(_, it)| it.spec.bundles().next().is_some());
    let is_on_nodes = |state| {
        matches!(state, GenerationState::Staged | GenerationState::Serving | GenerationState::Draining)
    };
    let routes = all().filter(|(_, it)| is_on_nodes(it.state)).flat_map(|(_, it)| &it.spec.route);
    let keep = routes.flat_map(|route| &route.files).map(|files| files.keep_hashed).max().unwrap_or_default();
    let mut versions = Vec::from_iter(all().filter_map(|(generation, it)| {
        let ended_ago = ended_ago(fleet, app, generation, now);
        let is_needed = is_on_nodes(it.state) || ended_ago.is_none_or(|ago| ago < keep);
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
    match rollout.state {
        RolloutState::Progressing | RolloutState::Paused | RolloutState::RollingBack => None,
        RolloutState::Completed => {
            Some(now.since(later.find(|it| it.state == RolloutState::Completed)?.progressed))
        }
        RolloutState::Superseded => Some(now.since(later.find(|it| it.state.is_finished())?.progressed)),
        // The state has no time for the end of a rollback, which is at most a deadline after the last progress.
        RolloutState::RolledBack | RolloutState::Failed => {
            let deadline = fleet.generation(app, id).ok()?.spec.rollout.progress_deadline;
            Some(now.since(rollout.progressed).saturating_sub(deadline))
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_spec::BundleId;

    use super::*;
    use crate::{
        balancer::testing::{NODES, Scenario, shared},
        testing::app,
    };

    const HOUR: Duration = Duration::from_secs(3600);

    fn apply(scenario: &mut Scenario, size: u64) {
        let route =
            format!(r#","route":[{{"files":{{"upload":"{}"}}}}]"#, BundleId { digest: [0; 32], size });
        scenario.apply("web", &shared(80, "web.example"), &route, &NODES);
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
        apply(&mut scenario, 2);
        scenario.log.advance_time(9 * HOUR);
        apply(&mut scenario, 3);
        assert_eq!(ended_ago(&scenario), [None; 3]);
        scenario.roll_out("web");
        scenario.log.advance_time(HOUR / 2);
        apply(&mut scenario, 4);
        assert_eq!(ended_ago(&scenario), [None, None, Some(HOUR / 2), Some(HOUR / 2)]);
    }
}
