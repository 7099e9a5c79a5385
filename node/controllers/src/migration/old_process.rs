//! Decides for a replaced process of version 0.5, which cannot read a finalized fleet.

use flotilla_raft_store::{Fleet, NodeId};
use flotilla_spec::AppName;

/// Returns the apps that a process of `node` serves wrongly if it has followed the fleet only up to `before`.
pub fn outdated_apps(before: &Fleet, fleet: &Fleet, node: NodeId) -> Vec<AppName> {
    let served = |fleet: &Fleet, app: &AppName| {
        fleet.assignments_of(node, app).next().and(fleet.live_app(app).ok()).map(|app| app.version)
    };
    let changed = fleet.apps_changed_on(node, before).into_iter();
    changed.filter(|app| served(before, app) != served(fleet, app)).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Change;

    use super::*;
    use crate::{balancer::testing::Scenario, testing::app};

    #[test]
    fn a_change_outdates_only_its_own_app() {
        let (mut scenario, node) = (Scenario::default(), NodeId(1));
        for (name, port) in [("web", "80"), ("db", "81")] {
            scenario.apply(name, port, "", &[node]);
        }
        let before = scenario.log.fleet.clone();
        scenario.roll_out("web");
        scenario.roll_out("db");
        assert!(outdated_apps(&before, &scenario.log.fleet, node).is_empty());

        scenario.apply("web", "80", r#","description":"new""#, &[node]);
        assert_eq!(outdated_apps(&before, &scenario.log.fleet, node), [app("web")]);
        scenario.log.apply(Change::DeleteApp { app: app("db"), if_version: None }).unwrap();
        assert_eq!(outdated_apps(&before, &scenario.log.fleet, node), [app("db"), app("web")]);
    }
}
