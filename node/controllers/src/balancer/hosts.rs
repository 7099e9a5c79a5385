//! Compares the hosts of apps across nodes. Performs no I/O.
//!
//! The state machine keeps the claims of each node apart, but a load balancer has one frontend for a port of all nodes.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{Fleet, PortId, Rejection};
use flotilla_spec::{ANY_HOST, AppName, AppSpec};

use super::readiness::is_restricted;

type Claim = (PortId, String);

/// Two apps with the same host on a port, of which at least one need not run on all nodes.
struct Conflict<'a> {
    apps: [&'a AppSpec; 2],
    claim: Claim,
}

/// Rejects new specs that take a host of another app, if any node could run both. Stored conflicts do not block a change.
pub fn check<'a>(fleet: &'a Fleet, changes: impl IntoIterator<Item = &'a AppSpec>) -> Result<(), Rejection> {
    let common_node = |apps: [&AppSpec; 2]| {
        fleet.members.values().find(|member| apps.iter().all(|spec| member.matches(&spec.placement)))
    };
    for Conflict { apps, claim } in conflicts(fleet, changes) {
        let [one, other] =
            apps.map(|spec| spec_of(fleet, &spec.name).filter(|old| claims(old).contains(&claim)));
        let is_stored = one.zip(other).is_some_and(|old| common_node(old.into()).is_some());
        let Some(member) = common_node(apps).filter(|_| !is_stored) else { continue };
        let ([app, owner], (port, host)) = (apps.map(|spec| spec.name.clone()), claim);
        let (port, node) = (port.number, member.name.clone());
        let why = format!(
            "that app already has the host `{host}`: remove it from that app first, or in the same apply"
        );
        return Err(match host.as_str() {
            ANY_HOST => Rejection::PortTaken { port, node, owner },
            _ => Rejection::CannotShare { port, node, app, owner, why },
        });
    }
    Ok(())
}

/// Returns the conflicts of `specs`, which replace the stored ones, with each other and with the other apps.
fn conflicts<'a>(fleet: &'a Fleet, specs: impl IntoIterator<Item = &'a AppSpec>) -> Vec<Conflict<'a>> {
    let specs = BTreeMap::from_iter(specs.into_iter().map(|spec| (&spec.name, spec)));
    let (mut earlier, mut conflicts) = (BTreeMap::<Claim, Vec<&AppSpec>>::new(), Vec::new());
    for &spec in specs.values() {
        for claim in claims(spec) {
            let owners = fleet
                .members
                .keys()
                .filter_map(|node| fleet.ports.get(&(*node, claim.0))?.hosts.get(&claim.1));
            let owners = BTreeSet::from_iter(owners.filter(|owner| !specs.contains_key(owner)));
            let stored = owners.into_iter().filter_map(|owner| spec_of(fleet, owner));
            let earlier = earlier.entry(claim.clone()).or_default();
            let others = stored.filter(|other| claims(other).contains(&claim)).chain(earlier.iter().copied());
            let others = others.filter(|other| is_restricted(fleet, spec) || is_restricted(fleet, other));
            conflicts.extend(others.map(|other| Conflict { apps: [spec, other], claim: claim.clone() }));
            earlier.push(spec);
        }
    }
    conflicts
}

fn claims(spec: &AppSpec) -> BTreeSet<Claim> {
    let fixed = spec.listen.iter().filter(|listen| listen.port != 0);
    fixed
        .flat_map(|listen| {
            flotilla_spec::claims(spec, listen)
                .into_iter()
                .map(move |host| (PortId::of(listen, listen.port), host))
        })
        .collect()
}

pub(super) fn spec_of<'a>(fleet: &'a Fleet, app: &AppName) -> Option<&'a AppSpec> {
    Some(fleet.current_spec(fleet.apps.get(app).filter(|app| !app.deleted)?))
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change};

    use super::*;
    use crate::{
        balancer::testing::{NODES, Scenario, shared},
        testing::spec,
    };

    const ONE: &str = r#","placement":{"replicas":1}"#;

    #[test]
    fn whether_two_apps_conflict_does_not_depend_on_the_nodes_that_they_get() {
        let listeners =
            [r#""http:80""#.to_owned(), shared(80, "a.test"), shared(80, "*.test"), shared(81, "a.test")];
        for (first, second) in
            listeners.iter().flat_map(|one| listeners.iter().map(move |other| (one, other)))
        {
            let (mut scenario, [old, new]) =
                (Scenario::default(), [spec("a", first, ONE), spec("b", second, ONE)]);
            let together = check(&scenario.log.fleet, [&old, &new]).is_ok();
            scenario.apply("a", first, ONE, &NODES[..1]);
            let fleet = scenario.log.fleet.clone();
            let apps = vec![ApplyApp { spec: new.clone(), if_version: None, placed: vec![NODES[0]] }];
            let on_one_node = scenario.log.apply(Change::ApplyApps { apps }).is_ok();
            assert_eq!([together, check(&fleet, [&new]).is_ok()], [on_one_node; 2], "{first} {second}");
            assert!(check(&fleet, [&spec("a", "90", ONE), &new]).is_ok(), "the host moves");
        }
    }

    #[test]
    fn apps_for_different_nodes_may_have_the_same_port() {
        let (mut scenario, elsewhere) = (Scenario::default(), r#","placement":{"require":{"a":"b"}}"#);
        scenario.apply("a", "80", ONE, &NODES[..1]);
        assert!(check(&scenario.log.fleet, [&spec("b", "80", elsewhere)]).is_ok());
    }
}
