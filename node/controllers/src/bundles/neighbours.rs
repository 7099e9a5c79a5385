//! Decides in which other bundles a route looks for a hashed asset. Performs no I/O.
//!
//! It depends only on the replicated state, so a node that has never run a version serves its assets too.

use std::{collections::BTreeMap, time::Duration};

use flotilla_bundle::RouteKey;
use flotilla_raft_store::{Fleet, GenerationId, GenerationState, RolloutState, Timestamp};
use flotilla_spec::{AppName, AppSpec, BundleId, Route};

pub(super) fn of(fleet: &Fleet, now: Timestamp) -> BTreeMap<RouteKey, Vec<BundleId>> {
    let mut neighbours = BTreeMap::<_, Vec<_>>::new();
    for name in fleet.apps.keys() {
        let with_bundles = fleet.generations_of(name).filter(|(_, it)| it.spec.bundles().next().is_some());
        let versions = Vec::from_iter(with_bundles.map(|(id, it)| (it, ended_ago(fleet, name, id, now))));
        for (own, _) in versions.iter().filter(|(it, _)| it.state != GenerationState::Retired) {
            for (index, route, id) in sites(&own.spec) {
                let keep = route.files.as_ref().map(|files| files.keep_hashed).unwrap_or_default();
                let found =
                    neighbours.entry((name.to_string(), route.label(index).into_owned(), id)).or_default();
                for (other, _) in
                    versions.iter().rev().filter(|(_, ended)| ended.is_none_or(|ago| ago < keep))
                {
                    for (_, other_route, other_id) in sites(&other.spec) {
                        let is_same = is_same_route((&own.spec, route), (&other.spec, other_route));
                        if is_same && other_id != id && !found.contains(&other_id) {
                            found.push(other_id);
                        }
                    }
                }
            }
        }
    }
    neighbours
}

fn sites(spec: &AppSpec) -> impl Iterator<Item = (usize, &Route, BundleId)> {
    spec.route
        .iter()
        .enumerate()
        .filter_map(|(index, route)| Some((index, route, route.files.as_ref()?.bundle()?)))
}

/// A route's position and name prove nothing, and the files of a guarded route must not reach an open one.
fn is_same_route((spec, route): (&AppSpec, &Route), (other_spec, other): (&AppSpec, &Route)) -> bool {
    let is_internal = |route: &Route| route.files.as_ref().is_some_and(|files| files.internal);
    (&route.matches, &route.access, &route.filter, is_internal(route), &spec.access)
        == (&other.matches, &other.access, &other.filter, is_internal(other), &other_spec.access)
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
    use super::*;
    use crate::balancer::testing::{NODES, Scenario};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Applies a version whose routes have these prefixes, and bundles of these sizes.
    fn apply(scenario: &mut Scenario, routes: &[(&str, u64)], more: &str) {
        let route = |&(prefix, size): &(&str, u64)| {
            let id = BundleId { digest: [0; 32], size };
            format!(r#"{{"match":{{"path_prefix":"{prefix}"}},"files":{{"upload":"{id}"}}}}"#)
        };
        let routes = Vec::from_iter(routes.iter().map(route)).join(",");
        scenario.apply("web", r#""http:80""#, &format!(r#","route":[{routes}]{more}"#), &NODES);
    }

    fn sizes(scenario: &Scenario, size: u64) -> Vec<u64> {
        let all = of(&scenario.log.fleet, scenario.log.now).into_iter();
        all.filter(|(route, _)| route.2.size == size).flat_map(|(_, ids)| ids).map(|id| id.size).collect()
    }

    #[test]
    fn a_version_is_a_neighbour_from_its_apply_until_an_hour_after_its_end() {
        let mut scenario = Scenario::default();
        apply(&mut scenario, &[("/a", 1)], "");
        scenario.roll_out("web");
        apply(&mut scenario, &[("/a", 2)], "");
        scenario.log.advance_time(9 * HOUR);
        assert_eq!((sizes(&scenario, 1), sizes(&scenario, 2)), (vec![2], vec![1]));
        apply(&mut scenario, &[("/a", 3)], "");
        scenario.roll_out("web");
        scenario.log.advance_time(HOUR / 2);
        assert_eq!(sizes(&scenario, 3), [2, 1]);
        scenario.log.advance_time(HOUR / 2);
        apply(&mut scenario, &[("/a", 4)], "");
        assert_eq!(sizes(&scenario, 4), [3]);
    }

    #[test]
    fn files_stay_with_their_route_and_its_guards() {
        let mut scenario = Scenario::default();
        apply(&mut scenario, &[("/admin", 1), ("/a", 2)], "");
        scenario.roll_out("web");
        apply(&mut scenario, &[("/a", 3)], r#","access":{"allow":["10.0.0.0/8"]}"#);
        apply(&mut scenario, &[("/a", 4)], "");
        assert_eq!(sizes(&scenario, 4), [2]);
    }
}
