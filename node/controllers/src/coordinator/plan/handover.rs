//! Finds the apps that take over requests from an app. Its rollout waits for theirs, and fails with them.

use std::collections::BTreeSet;

use flotilla_raft_store::{App, Fleet, PortId, RolloutState};
use flotilla_spec::{AppName, AppSpec, handed_over, port_claims};

pub(crate) struct NextOwner {
    pub(crate) app: AppName,
    pub(super) host: String,
    /// Otherwise its rollout is still running.
    pub(crate) has_failed: bool,
}

/// Returns the receivers that do not serve their part yet.
pub(crate) fn next_owners(fleet: &Fleet, name: &AppName) -> Vec<NextOwner> {
    let by_name = fleet.next_host_owners(name).into_iter().filter_map(|(app, host)| {
        let is_newer = fleet.apps.get(&app)?.wanted >= fleet.apps.get(name)?.wanted;
        let has_failed = has_failed(fleet, &app).filter(|has_failed| is_newer || !has_failed)?;
        Some(NextOwner { app, host, has_failed })
    });
    // Waiting for an app that waits itself could form a cycle.
    let is_last =
        |app: &AppName| fleet.next_host_owners(app).is_empty() && of_same_apply(fleet, app).is_empty();
    by_name
        .chain(of_same_apply(fleet, name).into_iter().filter(|it| it.has_failed || is_last(&it.app)))
        .collect()
}

/// `None` if the app's newest rollout has completed.
fn has_failed(fleet: &Fleet, app: &AppName) -> Option<bool> {
    match fleet.newest_rollout(app)?.1.state {
        RolloutState::Progressing | RolloutState::Paused => Some(false),
        RolloutState::RollingBack | RolloutState::RolledBack | RolloutState::Failed => Some(true),
        RolloutState::Completed | RolloutState::Superseded => None,
    }
}

/// Compares the app with those that changed with it, in its last apply or in one that this has superseded.
fn of_same_apply(fleet: &Fleet, name: &AppName) -> Vec<NextOwner> {
    let Some((giver, old)) = fleet.apps.get(name).and_then(|app| Some((app, fleet.serving_spec(app)?)))
    else {
        return Vec::new();
    };
    let unserved = giver
        .history
        .iter()
        .rev()
        .take_while(|it| matches!(it.outcome, None | Some(RolloutState::Superseded)));
    let applies = Vec::from_iter(unserved.map(|entry| entry.generation));
    let as_receiver = |other: &App| {
        let mut history = other.history.iter().rev();
        let applied = history.find(|entry| applies.contains(&entry.generation))?;
        let before = history.find(|entry| entry.outcome == Some(RolloutState::Completed));
        let claim =
            handed_over((old, &giver.spec), (before.map(|entry| &*entry.spec), &applied.spec)).pop()?;
        let (app, is_withdrawn) =
            (other.spec.name.clone(), other.deleted || !port_claims(&other.spec).contains(&claim));
        let has_failed = if is_withdrawn {
            other.wanted >= giver.wanted || other.deleted
        } else {
            has_failed(fleet, &app)?
        };
        (has_failed || !is_withdrawn).then_some(NextOwner { app, host: claim.1, has_failed })
    };
    let others = overlapping(fleet, old).into_iter().filter(|other| *other != name);
    others.filter_map(|other| as_receiver(fleet.apps.get(other)?)).collect()
}

/// Returns at least the apps whose hosts overlap with those of `spec`, without visiting all apps of a shared port.
fn overlapping<'a>(fleet: &'a Fleet, spec: &AppSpec) -> BTreeSet<&'a AppName> {
    let mut apps = BTreeSet::new();
    for (port, claim) in port_claims(spec) {
        let host = flotilla_spec::split_claim(&claim).0;
        for owners in fleet.members.keys().filter_map(|node| fleet.ports.get(&(*node, PortId::tcp(port)))) {
            let wider = host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..]));
            apps.extend(wider.chain(["*".to_owned()]).filter_map(|wider| owners.hosts.get(&wider)));
            apps.extend(owners.moving.get(&claim).into_iter().flatten());
            let start = if host.contains('*') { "" } else { host };
            let narrower =
                owners.hosts.range(start.to_owned()..).take_while(|(other, _)| other.starts_with(start));
            apps.extend(narrower.filter(|(other, _)| flotilla_spec::covers(host, other)).map(|(_, app)| app));
        }
    }
    apps
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change, Transition};

    use super::*;
    use crate::{
        balancer::testing::{NODES, Scenario, shared},
        testing::{app, spec},
    };

    #[test]
    fn an_app_keeps_what_it_hands_over_until_the_receiver_serves_it() {
        let guard = r#","route":[{"match":{"path_prefix":"/admin"},"respond":{"status":403}}]"#;
        for (had, rules, keeps, taken, is_linked) in [
            ("m.test", "", "a.test", "m.test", true),
            ("*.test", "", "a.test", "m.test", true),
            ("m.x.test", "", "a.test", "*.x.test", true),
            ("m.test", "", "m.test/a", "m.test/b", true),
            ("m.test", guard, "m.test", "m.test/admin", true),
            ("*.test", "", "*.test", "m.test", false),
            ("m.test", guard, "a.test", "b.test", false),
        ] {
            for (end, is_edited) in ["serves", "fails", "leaves", "is deleted"]
                .into_iter()
                .flat_map(|end| [(end, false), (end, true)])
            {
                let (mut scenario, case) = (Scenario::default(), format!("{had} to {taken}, which {end}"));
                scenario.deploy("old", &shared(80, had), rules);
                let apps = [("old", keeps), ("new", taken)].map(|(name, host)| {
                    let spec = spec(name, &shared(80, host), r#","description":"a""#);
                    ApplyApp { spec, if_version: None, placed: NODES.to_vec() }
                });
                scenario.log.apply(Change::ApplyApps { apps: apps.into() }).unwrap();
                if is_edited {
                    scenario.apply("old", &shared(80, keeps), r#","description":"b""#, &NODES);
                }
                let has_failed = |it: &Scenario| {
                    next_owners(&it.log.fleet, &app("old")).iter().map(|it| it.has_failed).max()
                };
                assert_eq!(has_failed(&scenario), is_linked.then_some(false), "{case}");
                let (app, generation) = (app("new"), scenario.log.fleet.apps[&app("new")].wanted);
                match end {
                    "serves" => scenario.roll_out("new"),
                    "fails" => {
                        scenario.coordinate(Transition::RollBack { app, generation, reason: String::new() })
                    }
                    "leaves" => _ = scenario.apply("new", &shared(80, "other.example"), "", &NODES),
                    _ => drop(scenario.log.apply(Change::DeleteApp { app, if_version: None }).unwrap()),
                }
                assert_eq!(has_failed(&scenario), (is_linked && end != "serves").then_some(true), "{case}");
            }
        }
    }
}
