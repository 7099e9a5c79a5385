//! Finds the URL path prefixes that a node must reserve for the apps that own them, on host names that several apps
//! share. A prefix is reserved even if the node does not run its app. Performs no I/O.
//!
//! An app can be absent from a node because of its placement rules, a cordon, or a failure to start. Without the
//! reservation, requests for its paths would go to the app that serves the whole host. That app may have the same
//! upstream targets but different access rules.

use std::{collections::BTreeSet, net::SocketAddr};

use flotilla_raft_store::{App, Fleet, NodeId};
use flotilla_spec::{AppSpec, split_claim};

use super::translate::{NodeSettings, listen_address};

/// A set of hosts with a URL path prefix, such as `shop.example/api`, each with the listen address on which it is
/// served.
pub(super) type Prefixes = BTreeSet<(SocketAddr, String)>;

/// Whether any app that serves a URL path prefix of a host has changed between two cluster states. The cost depends
/// only on the number of changed apps.
pub(super) fn may_differ(fleet: &Fleet, node: NodeId, before: &Fleet) -> bool {
    let has_prefix = |name| {
        [fleet, before]
            .iter()
            .any(|fleet| fleet.apps.get(&name).is_some_and(|app| has_path_prefix(fleet, app)))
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
    for app in fleet.apps.values().filter(|app| !app.deleted && has_path_prefix(fleet, app)) {
        reserved.extend(reserved_by(fleet, app, node, settings));
        if !fleet.has_failed_apply(app) {
            reserved
                .extend(prefixes(&app.spec, settings).into_iter().filter(|prefix| previous.contains(prefix)));
        }
    }
    reserved
}

/// Whether the latest or the currently serving version of an app serves a URL path prefix of a host, such as
/// `shop.example/api`.
fn has_path_prefix(fleet: &Fleet, app: &App) -> bool {
    fleet.specs_in_use(app).any(|spec| spec.has_path_prefix())
}

/// Returns the URL path prefixes that `node` reserves for `app`, so that requests for them are not routed to another
/// app on the same host name. These are the prefixes of the app's last fully rolled out version.
///
/// If the node already serves a newer version, prefixes that the newer version no longer has are left out. Another app
/// can then take them over without a failed request.
fn reserved_by(fleet: &Fleet, app: &App, node: NodeId, settings: &NodeSettings) -> Prefixes {
    let name = &app.spec.name;
    let prefixes_of =
        |id| fleet.generation(name, id).ok().map(|generation| prefixes(&generation.spec, settings));
    let serving = app.serving.and_then(prefixes_of).unwrap_or_default();
    let newer = fleet.newest_serving_generation(node, name).filter(|id| Some(*id) > app.serving);
    match newer.and_then(prefixes_of) {
        Some(newer) => &serving & &newer,
        None => serving,
    }
}

fn prefixes(spec: &AppSpec, settings: &NodeSettings) -> Prefixes {
    let claims = spec.listen.iter().flat_map(|listen| {
        let address = SocketAddr::new(listen_address(listen, settings), listen.port);
        listen.hosts.iter().map(move |claim| (address, claim.clone()))
    });
    claims.filter(|(_, claim)| !split_claim(claim).1.is_empty()).collect()
}
