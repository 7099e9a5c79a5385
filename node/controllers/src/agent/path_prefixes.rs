//! Finds the hosts and URL path prefixes that a node must reserve for the apps that own them, even if it does not run
//! those apps. Performs no I/O.
//!
//! An app can be absent from a node because of its placement rules, or a failure to start. Without the reservation, its
//! requests would go to an app with a less specific claim. That app may have the same upstream targets but different
//! access rules.

use std::{collections::BTreeSet, net::SocketAddr};

use flotilla_raft_store::{App, Fleet, NodeId};
use flotilla_spec::{ANY_HOST, AppSpec, Protocol, Replicas, split_claim};

use super::translate::{NodeSettings, listen_address};

/// A set of claims such as `shop.example` or `shop.example/api`, each with the listen address on which it is served.
pub(super) type Prefixes = BTreeSet<(SocketAddr, String)>;

/// Whether any app whose claims are reserved has changed between two cluster states. The cost depends
/// only on the number of changed apps.
pub(super) fn may_differ(fleet: &Fleet, node: NodeId, before: &Fleet) -> bool {
    let has_prefix = |name| {
        [fleet, before]
            .iter()
            .any(|fleet| fleet.apps.get(&name).is_some_and(|app| needs_reservation(fleet, app, node)))
    };
    fleet.apps_changed_on(node, before).into_iter().any(has_prefix)
}

/// Returns the URL path prefixes, such as `shop.example/api`, that `node` reserves for the apps that own them, so that
/// their requests are never routed to another app on the same host.
///
/// `previous` is the result of the last call. A prefix in it stays reserved while it moves from one app to another,
/// because the rollout that removes it from the first app may complete before the rollout that adds it to the second.
pub(super) fn reserved(
    fleet: &Fleet,
    node: NodeId,
    settings: &NodeSettings,
    previous: &Prefixes,
) -> Prefixes {
    let mut reserved = Prefixes::new();
    for app in fleet.apps.values().filter(|app| !app.deleted && needs_reservation(fleet, app, node)) {
        reserved.extend(reserved_by(fleet, app, node, settings));
        if !fleet.has_failed_apply(app) {
            reserved.extend(
                prefixes(fleet, &app.spec, node, settings)
                    .into_iter()
                    .filter(|prefix| previous.contains(prefix)),
            );
        }
    }
    reserved
}

fn needs_reservation(fleet: &Fleet, app: &App, node: NodeId) -> bool {
    fleet.specs_in_use(app).any(|spec| spec.has_path_prefix() || runs_on_some_nodes(fleet, spec, node))
}

/// Whether an app runs in the region of `node`, but not on all nodes there. Another region has its own load balancer,
/// and may serve the same hosts with other apps.
fn runs_on_some_nodes(fleet: &Fleet, spec: &AppSpec, node: NodeId) -> bool {
    let (regions, member) = (&spec.placement.regions, fleet.members.get(&node));
    (fleet.replicas(spec) != Replicas::All || !spec.placement.require.is_empty())
        && (regions.is_empty() || member.is_some_and(|member| regions.contains(&member.region)))
}

/// Returns the URL path prefixes that `node` reserves for `app`, so that requests for them are not routed to another
/// app on the same host name. These are the prefixes of the app's last fully rolled out version.
///
/// If the node already serves a newer version, prefixes that the newer version no longer has are left out. Another app
/// can then take them over without a failed request.
fn reserved_by(fleet: &Fleet, app: &App, node: NodeId, settings: &NodeSettings) -> Prefixes {
    let name = &app.spec.name;
    let prefixes_of = |id| {
        fleet.generation(name, id).ok().map(|generation| prefixes(fleet, &generation.spec, node, settings))
    };
    let serving = app.serving.and_then(prefixes_of).unwrap_or_default();
    let newer = fleet.newest_serving_generation(node, name).filter(|id| Some(*id) > app.serving);
    match newer.and_then(prefixes_of) {
        Some(newer) => &serving & &newer,
        None => serving,
    }
}

/// Returns the hosts and prefixes of an app on the HTTP ports that it can share.
pub(super) fn claims(spec: &AppSpec, settings: &NodeSettings) -> impl Iterator<Item = (SocketAddr, String)> {
    let shared = spec.listen.iter().filter(|listen| listen.port != 0 && listen.protocol == Protocol::Http);
    shared.flat_map(|listen| {
        let address = SocketAddr::new(listen_address(listen, settings), listen.port);
        flotilla_spec::claims(spec, listen).into_iter().map(move |claim| (address, claim))
    })
}

fn prefixes(fleet: &Fleet, spec: &AppSpec, node: NodeId, settings: &NodeSettings) -> Prefixes {
    let claims = claims(spec, settings);
    let has_hosts = runs_on_some_nodes(fleet, spec, node);
    claims.filter(|(_, claim)| !split_claim(claim).1.is_empty() || has_hosts && claim != ANY_HOST).collect()
}
