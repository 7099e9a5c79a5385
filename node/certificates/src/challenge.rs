//! Decides how ACME challenges reach the nodes: which ports a node opens for them, and which apps receive challenge
//! traffic from load balancers before they start serving. Performs no I/O.
//!
//! An app does not serve until it has its certificates. But the challenges for those certificates arrive through load
//! balancers, which send nothing to an app that does not serve. To break this cycle, nodes open the challenge ports of
//! a waiting app early, with the app's own listener settings. The ports are announced to the load balancers for as long
//! as the app waits.

use std::borrow::Cow;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_node_core::security::app_certificates;
use flotilla_raft_store::{Assignment, Challenge, Desired, Fleet, GenerationId, NodeId, Origin, Timestamp};
use flotilla_spec::{Acme, AppName, AppSpec, ChallengeKind, Listen, Protocol, ProxyMode};

use crate::desired;

/// How long an ACME challenge port is open before validation is requested, so that load balancer health checks can mark
/// the nodes up. HAProxy's defaults (`inter 2s rise 2`) take four seconds. With slower health checks, this ACME order
/// may fail, but the nodes are marked up in time for the next one.
const HEALTH_CHECK_DELAY: Duration = Duration::from_secs(5);
/// How long an ACME order waits for load balancers to forward the challenge port. Validation is then requested anyway,
/// since the CA may not connect through them.
pub(crate) const BALANCER_TIMEOUT: Duration = Duration::from_secs(20);

/// An app's listener, on one node, for a port on which ACME challenges are validated. The app's configuration on that
/// node is still waiting for its TLS certificate.
pub struct WaitingListener<'a> {
    pub generation: GenerationId,
    pub assignment: &'a Assignment,
    pub spec: &'a AppSpec,
    /// Position of the listener in the app spec's list of listeners (`listen`).
    pub entry: usize,
    pub listen: &'a Listen,
    kind: ChallengeKind,
}

/// Returns the listeners on ACME challenge ports that belong to apps which cannot serve on `node` until their
/// certificate is issued.
fn waiting_listeners(fleet: &Fleet, node: NodeId) -> Vec<WaitingListener<'_>> {
    let assignments = fleet.assignments.get(&node).into_iter().flatten();
    let preparing = assignments.filter(|(_, assignment)| assignment.desired == Desired::Prepare);
    let apps: BTreeSet<&AppName> = preparing.map(|((app, _), _)| app).collect();
    apps.into_iter().flat_map(|app| waiting_listeners_of(fleet, node, app)).collect()
}

/// Returns those of `waiting_listeners` that belong to one app.
pub fn waiting_listeners_of<'a>(fleet: &'a Fleet, node: NodeId, app: &AppName) -> Vec<WaitingListener<'a>> {
    let Some(issuer) = &fleet.issuer else { return Vec::new() };
    let assignments = fleet.assignments_of(node, app);
    let mut listeners = Vec::new();
    for (generation, assignment) in
        assignments.filter(|(_, assignment)| assignment.desired == Desired::Prepare)
    {
        let Ok(record) = fleet.generation(app, generation) else { continue };
        let is_wanted = fleet.apps.get(app).is_some_and(|app| app.wanted == generation && !app.deleted);
        if !is_wanted || !awaits_challenge(fleet, &record.spec) {
            continue;
        }
        for (entry, listen) in record.spec.listen.iter().enumerate() {
            let settings = &issuer.settings;
            let uses_this_port = |kind: &&ChallengeKind| {
                port_of(settings, **kind).is_some_and(|port| listens_on_tcp_port(listen, port))
            };
            if let Some(&kind) = settings.challenges.iter().find(uses_this_port) {
                listeners.push(WaitingListener {
                    generation,
                    assignment,
                    spec: &record.spec,
                    entry,
                    listen,
                    kind,
                });
            }
        }
    }
    listeners
}

/// Returns the challenges of all open orders, each with its host.
pub fn pending(fleet: &Fleet) -> impl Iterator<Item = (&str, &Challenge)> {
    let of_hosts =
        fleet.orders.iter().filter_map(|(host, order)| Some((&**host, order.open.as_ref()?.proof.as_ref()?)));
    of_hosts.chain(fleet.domains.challenges().iter().map(|(host, challenge)| (&**host, challenge)))
}

/// Returns the extra listeners that `node` must open for ACME challenges of the type `kind`. None is needed if an app
/// already serves the challenge port, because the proxy responds to challenges on every app's ports.
pub fn ports(fleet: &Fleet, node: NodeId, kind: ChallengeKind) -> Vec<Listen> {
    let Some(port) = fleet.issuer.as_ref().and_then(|issuer| port_of(&issuer.settings, kind)) else {
        return Vec::new();
    };
    let waiting = waiting_listeners(fleet, node).into_iter().filter(|waiting| waiting.kind == kind);
    // Apps that share a port have the same settings there.
    let mut by_address: BTreeMap<_, _> = waiting
        .map(|waiting| (waiting.listen.address, fleet.effective_listener(&waiting.spec.name, waiting.listen)))
        .collect();
    let is_needed = !by_address.is_empty() || pending(fleet).any(|(_, challenge)| challenge.kind == kind);
    if !is_needed {
        return Vec::new();
    }
    for (desired, listen) in bound_listeners(fleet, node, port) {
        // A prepared app has bound the port, but accepts no connections until it is ready.
        let can_share =
            listen.protocol == Protocol::Http && listen.tls.is_some() == (kind == ChallengeKind::Tls);
        if desired == Desired::Serve || !can_share {
            return Vec::new();
        }
        by_address.insert(listen.address, listen);
    }
    if by_address.is_empty() {
        return vec![default_listener(fleet, port)];
    }
    let settings = |listen: Cow<'_, Listen>| Listen {
        port,
        address: listen.address,
        protocol: Protocol::Http,
        proxy_protocol: listen.proxy_protocol,
        trusted_proxies: listen.trusted_proxies.clone(),
        forwarding_proxies: listen.forwarding_proxies.clone(),
        socket: listen.socket.clone(),
        ..Listen::default()
    };
    by_address.into_values().map(settings).collect()
}

/// Returns the listener settings for an ACME challenge port that no app listens on.
///
/// Load balancers that send PROXY protocol headers to an app's HTTPS port may also send them to the challenge port. The
/// listener therefore accepts these headers from the same load balancers, but does not require them.
fn default_listener(fleet: &Fleet, port: u16) -> Listen {
    let behind_balancers =
        listeners(fleet).filter(|listen| uses_acme(listen) && listen.proxy_protocol != ProxyMode::Off);
    let trusted: BTreeSet<_> = behind_balancers.flat_map(|listen| listen.trusted_proxies.clone()).collect();
    let mut listen = Listen {
        port,
        protocol: Protocol::Http,
        proxy_protocol: if trusted.is_empty() { ProxyMode::Off } else { ProxyMode::Accept },
        trusted_proxies: trusted.into_iter().collect(),
        ..Listen::default()
    };
    fleet.port_tables.get(&port).into_iter().for_each(|table| listen.set_trust(table.trust.clone()));
    listen
}

/// Returns the listeners of the prepared and serving apps on this TCP port of `node`. An app that is waiting for a
/// certificate has not bound its ports yet.
fn bound_listeners(
    fleet: &Fleet,
    node: NodeId,
    port: u16,
) -> impl Iterator<Item = (Desired, Cow<'_, Listen>)> {
    let assignments = fleet.assignments.get(&node).into_iter().flatten();
    let bound = assignments.filter(move |(key, assignment)| {
        matches!(assignment.desired, Desired::Prepare | Desired::Serve)
            && assignment.ports.contains(&port)
            && desired::blocking_host(fleet, node, key).is_none()
    });
    bound.flat_map(move |(key, assignment)| {
        let all = fleet.generations.get(key).into_iter().flat_map(|generation| &generation.spec.listen);
        all.zip(&assignment.ports)
            .filter(move |(listen, assigned)| **assigned == port && listen.protocol != Protocol::Udp)
            .map(move |(listen, _)| (assignment.desired, fleet.effective_listener(&key.0, listen)))
    })
}

/// Returns the allowed ACME challenge types in the order in which they are tried. An external load balancer forwards
/// only ports on which an app listens, so a challenge to any other port may not reach the nodes. Behind a load
/// balancer, types that use such a port are therefore tried last.
pub(crate) fn by_preference(fleet: &Fleet, settings: &Acme) -> Vec<ChallengeKind> {
    let mut kinds = settings.challenges.clone();
    let trusts_balancer = |listen: Cow<'_, Listen>| uses_acme(&listen) && !listen.trusted_proxies.is_empty();
    if !fleet.balancers.is_empty() || listeners(fleet).any(trusts_balancer) {
        let is_forwarded = |port| listeners(fleet).any(|listen| listens_on_tcp_port(&listen, port));
        kinds.sort_by_cached_key(|kind| port_of(settings, *kind).is_some_and(|port| !is_forwarded(port)));
    }
    kinds
}

/// Returns the apps that are waiting for the ACME certificate of `host` and do not serve the challenge port `port` yet.
/// External load balancers must forward that port to them before the CA can validate the challenge.
pub(crate) fn apps_to_route(fleet: &Fleet, host: &str, port: u16) -> Vec<AppName> {
    let has_port = |spec: &AppSpec| spec.listen.iter().any(|listen| listens_on_tcp_port(listen, port));
    let waiting = fleet.apps.iter().filter(|(name, app)| {
        let serving = || fleet.generations.get(&((*name).clone(), app.serving?));
        !app.deleted
            && has_port(&app.spec)
            && app_certificates::required_hosts(&app.spec).any(|(needed, _)| needed == host)
            && desired::certificate(fleet, name, host, Origin::Ordered).is_none()
            && !serving().is_some_and(|serving| has_port(&serving.spec))
    });
    waiting.map(|(name, _)| name.clone()).collect()
}

/// Whether external load balancers can be expected to forward ACME challenges to the nodes of `app`, which is waiting
/// for a certificate. `is_ready_at` takes a load balancer's name, and returns whether that load balancer has a healthy
/// backend for the challenge port.
pub(crate) fn is_routed(
    fleet: &Fleet,
    app: &AppName,
    now: Timestamp,
    is_ready_at: impl Fn(&str) -> bool,
) -> bool {
    let Some(wanted) = fleet.apps.get(app).map(|app| app.wanted) else { return true };
    let assignments = fleet.assignments.keys().filter_map(|node| fleet.assignment(*node, app, wanted));
    let Some(open_for) = assignments.map(|assignment| now.since(assignment.since)).max() else {
        return false;
    };
    let mut managed = fleet.balancers.iter().filter(|(_, balancer)| {
        balancer.kind.is_managed() && (balancer.apps.is_empty() || balancer.apps.contains(app))
    });
    open_for >= BALANCER_TIMEOUT
        || open_for >= HEALTH_CHECK_DELAY && managed.all(|(name, _)| is_ready_at(name))
}

/// Returns the port on which nodes receive challenges of this type, or `None` for `dns-01`.
pub(crate) fn port_of(settings: &Acme, kind: ChallengeKind) -> Option<u16> {
    match kind {
        ChallengeKind::Http => Some(settings.http_port),
        ChallengeKind::Tls => Some(settings.tls_port),
        ChallengeKind::Dns => None,
    }
}

/// Whether the app still needs an ACME certificate whose challenge the CA validates by connecting to a node. Wildcard
/// hosts do not count, because they require `dns-01`.
fn awaits_challenge(fleet: &Fleet, spec: &AppSpec) -> bool {
    let mut hosts = desired::without_certificate(fleet, spec);
    hosts.any(|(host, origin)| origin == Origin::Ordered && !host.starts_with("*."))
        && desired::first_missing(fleet, spec).is_some()
}

fn listeners(fleet: &Fleet) -> impl Iterator<Item = Cow<'_, Listen>> {
    let specs = fleet.apps.values().filter(|app| !app.deleted).map(|app| &app.spec);
    specs.flat_map(|spec| spec.listen.iter().map(|listen| fleet.effective_listener(&spec.name, listen)))
}

fn uses_acme(listen: &Listen) -> bool {
    listen.tls.as_ref().is_some_and(|tls| tls.acme)
}

fn listens_on_tcp_port(listen: &Listen, port: u16) -> bool {
    listen.port == port && listen.protocol != Protocol::Udp
}

#[cfg(test)]
mod tests;
