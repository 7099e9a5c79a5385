//! Ends the drain and the manual weight of a container or pod that is gone, because the next one gets its address. An
//! address from DNS or Consul keeps them: that is often a machine, which leaves its source during maintenance.
//! Performs no I/O.

use std::{collections::BTreeSet, net::SocketAddr};

use flotilla_raft_store::{App, Change, Fleet, TargetOverride, targets_of};
use flotilla_spec::{AppName, Target};

use crate::cluster::observed::{ObservedState, Resolution, app_range};

/// The overridden addresses that this leader has seen listed. Any other may be that of a container that is starting.
#[derive(Default)]
pub(super) struct ContainerOverrides(BTreeSet<(AppName, String)>);

impl ContainerOverrides {
    /// Returns the changes that end overrides of the apps `names`.
    pub(super) fn expire<'a>(
        &mut self,
        fleet: &Fleet,
        observed: &ObservedState,
        names: impl IntoIterator<Item = &'a AppName>,
    ) -> Vec<Change> {
        self.0.retain(|(name, target)| {
            fleet.apps.get(name).is_some_and(|app| app.targets.contains_key(target))
        });
        let mut changes = Vec::new();
        for app in names.into_iter().filter_map(|name| fleet.apps.get(name)).filter(|app| !app.deleted) {
            for target in app.targets.keys() {
                let key = (app.spec.name.clone(), target.clone());
                let reset =
                    |order| Change::SetTarget { app: app.spec.name.clone(), target: target.clone(), order };
                match may_be_listed(fleet, observed, app, target) {
                    Some(true) => _ = self.0.insert(key),
                    Some(false) if self.0.contains(&key) => {
                        changes.extend([TargetOverride::Weigh(None), TargetOverride::Undrain].map(reset));
                    }
                    Some(false) | None => {}
                }
            }
        }
        changes
    }
}

/// Whether a node may list a container at `address`; `None` if that is unknown, or it may be another kind of server.
fn may_be_listed(fleet: &Fleet, observed: &ObservedState, app: &App, address: &str) -> Option<bool> {
    address.parse::<SocketAddr>().ok()?;
    let is_elsewhere = |one: &Target| one.address != address && one.address.parse::<SocketAddr>().is_ok();
    let targets = fleet.specs_in_use(app).flat_map(|spec| targets_of(spec)).map(|(_, one)| one);
    let sources = Vec::from_iter(targets.filter(|one| !is_elsewhere(one)));
    if sources.is_empty() || !sources.iter().all(|one| matches!(one.source(), Some("docker" | "k8s"))) {
        return None;
    }
    let (name, mut is_known) = (&app.spec.name, true);
    let nodes = fleet.assignments.keys().filter(|node| fleet.assignments_of(**node, name).next().is_some());
    for node in nodes.filter(|node| !observed.is_lost(**node)) {
        let generations =
            observed.live(*node).into_iter().flat_map(|node| node.generations.range(app_range(name)));
        let reports = generations.flat_map(|(_, generation)| &generation.targets);
        let reports = Vec::from_iter(reports.filter(|it| sources.iter().any(|one| one.address == it.target)));
        // A report names only some addresses.
        if reports.iter().any(|it| {
            it.addresses.len() < it.endpoints as usize || it.addresses.iter().any(|one| one == address)
        }) {
            return Some(true);
        }
        is_known &= !reports.is_empty() && reports.iter().all(|it| it.resolution == Resolution::Resolved);
    }
    is_known.then_some(false)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        balancer::testing::{NODES, Scenario},
        testing::app,
        withdrawal::tests::targets,
    };

    #[test]
    fn an_override_ends_only_when_a_listed_container_is_known_to_be_gone() {
        const ADDRESS: &str = "172.17.0.2:80";
        let states = ["listed", "down", "gone", "unresolved", "unreported"];
        for (source, is_container) in
            [("docker:app=web", true), ("k8s:shop/web", true), ("consul:web", false), ("web:80", false)]
        {
            for history in states.into_iter().flat_map(|first| states.map(|second| [first, second])) {
                let (mut scenario, mut overrides, web) =
                    (Scenario::default(), ContainerOverrides::default(), app("web"));
                let tables = r#","pool":{"api":{"targets":["SOURCE"]}},"route":[{"match":{"path":"/api"},"pool":"api"}]"#;
                let id = scenario.apply("web", r#""http:80""#, &tables.replace("SOURCE", source), &NODES);
                scenario.roll_out("web");
                for order in [TargetOverride::Drain, TargetOverride::Weigh(Some(5))] {
                    scenario
                        .log
                        .apply(Change::SetTarget { app: web.clone(), target: ADDRESS.to_owned(), order })
                        .unwrap();
                }
                for state in history {
                    for (node, state) in NODES.into_iter().zip(["gone", state, "gone"]) {
                        let mut reports = targets("api:up");
                        reports[0].target = source.to_owned();
                        match state {
                            "listed" => reports[0].addresses.push(ADDRESS.to_owned()),
                            "down" => reports[0].available = 0,
                            "gone" => reports[0].addresses.push("172.17.0.3:80".to_owned()),
                            "unresolved" => {
                                (reports[0].endpoints, reports[0].resolution) = (0, Resolution::Failed)
                            }
                            _ => reports.clear(),
                        }
                        Arc::make_mut(&mut scenario.report(node).generations[&(web.clone(), id)]).targets =
                            reports;
                    }
                    for change in overrides.expire(&scenario.log.fleet, &scenario.observed, [&web]) {
                        scenario.log.apply(change).unwrap();
                    }
                }
                let has_ended = is_container && matches!(history, ["listed" | "down", "gone"]);
                assert_eq!(
                    scenario.log.fleet.apps[&web].targets.is_empty(),
                    has_ended,
                    "{source} {history:?}"
                );
            }
        }
    }
}
