//! Derives who owns which hosts and path prefixes from the grants of teams and the specs of all apps. Performs no I/O.
//!
//! An app can be absent from a port or a node, and a team may have no app for a host. Their requests would then go to an app
//! with a wider claim, which may belong to another team, or have the same targets but other access rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use flotilla_proxy::NodeSettings;
use flotilla_proxy::{Claim, Claimant};
use flotilla_raft_store::{App, Fleet, ListenerHost, NodeId, Team};
use flotilla_spec::{ANY_HOST, AppSpec, split_claim};

use crate::security::teams::{default_app_hosts, held_patterns};

pub(super) type Claims = BTreeMap<Claimant, BTreeSet<Claim>>;

/// Returns the claims that may differ from those in `before`. The cost depends only on the number of changed apps.
///
/// `is_claimed` says whether an app has a claim so far. That stays while it moves to another app, because the rollout that
/// removes it from the first may complete before the one that adds it to the second.
pub(super) fn changed(
    fleet: &Fleet,
    before: &Fleet,
    node: NodeId,
    settings: &NodeSettings,
    is_claimed: impl Fn(&Claim) -> bool,
) -> Claims {
    let mut claims = Claims::new();
    let mut names = fleet.apps_changed_on(node, before);
    names.extend(fleet.port_reservations.changed_since(&before.port_reservations).cloned());
    if fleet.teams != before.teams {
        names.extend(
            fleet
                .apps
                .keys()
                .filter(|app| fleet.teams.team_of_app(app) != before.teams.team_of_app(app))
                .cloned(),
        );
    }
    for name in names {
        let mut own = BTreeSet::new();
        if let Some(app) = fleet.apps.get(&name).filter(|app| !app.deleted) {
            own = of_app(fleet, app, node, settings);
            if !fleet.has_failed_apply(app) {
                own.extend(of_spec(fleet, &app.spec, node, settings).into_iter().filter(&is_claimed));
            }
        }
        // An app of a backup has its hosts and domains before it serves again, and even before it can be created.
        if let Some(reserved) = fleet.port_reservations.get(&name)
            && fleet.apps.get(&name).is_none_or(|app| !app.deleted && app.serving.is_none())
        {
            let hosts = || reserved.hosts.iter().cloned();
            own.extend(hosts().map(|host| of_host(fleet, host, node, settings)));
            own.extend(
                hosts().map(|host| reserve(Claim::domains_of(name.as_str()), fleet, host, node, settings)),
            );
        }
        claims.insert(Claimant::App(name.as_str().into()), own);
    }
    if fleet.teams != before.teams {
        for (name, _) in before.teams.iter().chain(fleet.teams.iter()) {
            claims
                .insert(Claimant::Group(name.into()), fleet.teams.get(name).map(of_team).unwrap_or_default());
        }
    }
    claims
}

fn of_team(team: &Team) -> BTreeSet<Claim> {
    let claim = |pattern: &str| {
        let (host, prefix) = split_claim(pattern);
        match host.parse::<Ipv6Addr>() {
            Ok(address) => Some(Claim::new(&format!("[{address}]{prefix}"))),
            Err(_) => (host != ANY_HOST).then(|| Claim::new(pattern)),
        }
    };
    held_patterns(team).filter_map(claim).collect()
}

/// Returns the claims of the app's last fully rolled out version.
///
/// If the node already serves a newer version, those that it no longer has are left out. Another app can then take them
/// over without a failed request.
fn of_app(fleet: &Fleet, app: &App, node: NodeId, settings: &NodeSettings) -> BTreeSet<Claim> {
    let name = &app.spec.name;
    let claims_of = |id| {
        fleet.generation(name, id).ok().map(|generation| of_spec(fleet, &generation.spec, node, settings))
    };
    let serving = app.serving.and_then(claims_of).unwrap_or_default();
    let newer = fleet.newest_serving_generation(node, name).filter(|id| Some(*id) > app.serving);
    match newer.and_then(claims_of) {
        Some(newer) => &serving & &newer,
        None => serving,
    }
}

fn of_spec(fleet: &Fleet, spec: &AppSpec, node: NodeId, settings: &NodeSettings) -> BTreeSet<Claim> {
    // The default app of a port names its hosts only in routes. Those of a team need no grant, and so claim nothing.
    let routed = default_app_hosts(spec).filter(|_| fleet.teams.team_of_app(&spec.name).is_none());
    let listed = ListenerHost::all_of(spec).map(|host| of_host(fleet, host, node, settings));
    let with_domains = ListenerHost::all_of(spec).take_while(|_| spec.domains.is_some());
    let domains =
        with_domains.map(|host| reserve(Claim::domains_of(spec.name.as_str()), fleet, host, node, settings));
    listed.chain(domains).chain(routed.map(|host| Claim::new(&host))).collect()
}

fn of_host(fleet: &Fleet, host: ListenerHost, node: NodeId, settings: &NodeSettings) -> Claim {
    reserve(Claim::new(&host.host), fleet, host, node, settings)
}

/// Reserves a claim on the port on which `host` is reserved, if it is.
fn reserve(claim: Claim, fleet: &Fleet, host: ListenerHost, node: NodeId, settings: &NodeSettings) -> Claim {
    let ListenerHost { host, mut address, is_shareable, regions, team: _ } = host;
    address.set_ip(settings.listen_address(address.ip()));
    // Another region has its own load balancer, and may serve the same hosts with other apps.
    let member = fleet.members.get(&node);
    let is_in_region = regions.is_empty() || member.is_some_and(|member| regions.contains(&member.region));
    let is_reserved = is_shareable && (is_in_region || !split_claim(&host).1.is_empty());
    if is_reserved { claim.reserved_on(address) } else { claim }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::security::teams::fixture::{TestFleet, route, spec};

    #[test]
    fn a_grant_of_domains_is_a_claim_unless_it_is_for_all() {
        let mut fixture = TestFleet::without_teams();
        fixture.grant("saas", "domain=* domain=*.cust.test");
        assert_eq!(of_team(fixture.0.fleet.teams.get("saas").unwrap()), [Claim::new("*.cust.test")].into());
    }

    #[test]
    fn a_default_route_does_not_release_the_hosts_of_the_other_routes() {
        let app = spec("pay", route(json!({ "match": { "host": ["pay.shop.test"] } })));
        for team in [None, Some("shop")] {
            let mut fixture = TestFleet::with_teams();
            fixture.deploy(team, app.clone());
            let claims = of_spec(&fixture.0.fleet, &app, NodeId(1), &NodeSettings::default());
            assert_eq!(claims.contains(&Claim::new("pay.shop.test")), team.is_none());
        }
    }
}
