//! Derives who owns which hosts and path prefixes from the grants of teams and the specs of all apps. Performs no I/O.
//!
//! An app can be absent from a port or a node, and a team may have no app for a host. Their requests would then go to an app
//! with a wider claim, which may belong to another team, or have the same targets but other access rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv6Addr, SocketAddr},
};

use flotilla_proxy::{Claim, Claimant};
use flotilla_raft_store::{App, Fleet, Grant, NodeId, Team};
use flotilla_spec::{ANY_HOST, AppSpec, Protocol, split_claim};

use super::translate::{NodeSettings, listen_address};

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
    for name in fleet.apps_changed_on(node, before) {
        let mut own = BTreeSet::new();
        if let Some(app) = fleet.apps.get(&name).filter(|app| !app.deleted) {
            own = of_app(fleet, app, node, settings);
            if !fleet.has_failed_apply(app) {
                own.extend(of_spec(fleet, &app.spec, node, settings).into_iter().filter(&is_claimed));
            }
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
    let claim = |grant: &Grant| {
        let Grant::Host(pattern) = grant else { return None };
        let (host, prefix) = split_claim(pattern);
        match host.parse::<Ipv6Addr>() {
            Ok(address) => Some(Claim::new(&format!("[{address}]{prefix}"))),
            Err(_) => (host != ANY_HOST).then(|| Claim::new(pattern)),
        }
    };
    team.grants.iter().filter_map(claim).collect()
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
    // Another region has its own load balancer, and may serve the same hosts with other apps.
    let (regions, member) = (&spec.placement.regions, fleet.members.get(&node));
    let is_in_region = regions.is_empty() || member.is_some_and(|member| regions.contains(&member.region));
    let mut claims = BTreeSet::new();
    for listen in &spec.listen {
        let address = SocketAddr::new(listen_address(listen, settings), listen.port);
        let is_shareable = listen.port != 0 && listen.protocol == Protocol::Http;
        for host in flotilla_spec::claims(spec, listen).iter().filter(|host| *host != ANY_HOST) {
            let is_reserved = is_shareable && (is_in_region || !split_claim(host).1.is_empty());
            claims.insert(if is_reserved { Claim::new(host).reserved_on(address) } else { Claim::new(host) });
        }
    }
    claims
}
