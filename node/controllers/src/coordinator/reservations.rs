//! Reserves the ports that `port = 0` had on a node that an app leaves. A balancer may still list them, so no other app
//! may get them, and the app gets them back if it returns. Performs no I/O.

use std::collections::BTreeMap;

use flotilla_raft_store::{Availability, Change, Desired, Fleet, Reservation, RestoreChange};
use flotilla_spec::AppName;

/// Bounds the size of a log entry.
const APPS_PER_CHANGE: usize = 64;

pub(super) fn changes<'a>(fleet: &Fleet, names: impl IntoIterator<Item = &'a AppName>) -> Vec<Change> {
    let apps =
        Vec::from_iter(names.into_iter().filter_map(|name| Some((name.clone(), updated(fleet, name)?))));
    let batches = apps.chunks(APPS_PER_CHANGE).map(|apps| BTreeMap::from_iter(apps.to_vec()));
    batches.map(|apps| Change::Restore(RestoreChange::ReservePorts { apps })).collect()
}

fn updated(fleet: &Fleet, name: &AppName) -> Option<Reservation> {
    fleet
        .apps
        .get(name)
        .filter(|app| !app.deleted && app.spec.listen.iter().any(|listen| listen.port == 0))?;
    let reserved = fleet.port_reservations.get(name).map(|reserved| &reserved.ports);
    let leaving = fleet.current_members().filter_map(|(node, member)| {
        let (_, newest) = fleet.assignments_of(node, name).next_back()?;
        let leaves = fleet.assignments_of(node, name).all(|(_, it)| it.desired > Desired::Serve);
        let is_new = reserved.and_then(|all| all.get(&member.name)) != Some(&newest.ports);
        (leaves && is_new && fleet.apps[name].serving.is_some())
            .then(|| (member.name.clone(), newest.ports.clone()))
    });
    let leaving = Some(Vec::from_iter(leaving)).filter(|all| !all.is_empty())?;
    let mut ports = reserved.cloned().unwrap_or_default();
    for (node, member) in fleet.members.iter().filter(|(_, it)| it.availability == Availability::Left) {
        if !fleet.recovery.expected.contains_key(node) && fleet.member_named(&member.name).is_none() {
            ports.remove(&member.name);
        }
    }
    ports.extend(leaving);
    // The app serves, so it needs no hosts reserved.
    Some(Reservation { ports, ..Reservation::default() })
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::Transition;

    use super::*;
    use crate::{
        balancer::testing::{NODES, Scenario},
        testing::app,
    };

    #[test]
    fn apps_that_return_to_a_node_in_another_order_get_their_own_ports() {
        let (mut scenario, node) = (Scenario::default(), NODES[2]);
        let ports = |it: &Scenario| {
            ["shop", "admin"]
                .map(|name| it.log.fleet.assignments_of(node, &app(name)).next().unwrap().1.ports.clone())
        };
        ["shop", "admin"].into_iter().for_each(|name| scenario.deploy(name, "0", ""));
        let before = ports(&scenario);
        for name in ["shop", "admin"] {
            let generation = scenario.log.fleet.apps[&app(name)].wanted;
            scenario.apply(name, "0", r#","placement":{"replicas":2}"#, &NODES[..2]);
            scenario.roll_out(name);
            let [change] = changes(&scenario.log.fleet, [&app(name)]).try_into().unwrap();
            scenario.log.apply(change).unwrap();
            assert!(changes(&scenario.log.fleet, [&app(name)]).is_empty());
            scenario.coordinate(Transition::Assign {
                app: app(name),
                generation,
                node,
                desired: Desired::Remove,
            });
            scenario.coordinate(Transition::Forget { app: app(name), generation, node });
        }
        ["admin", "shop"].into_iter().for_each(|name| scenario.deploy(name, "0", ""));
        assert_eq!(ports(&scenario), before);
    }
}
