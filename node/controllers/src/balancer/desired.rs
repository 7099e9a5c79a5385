//! Computes where external load balancers should send traffic, from the cluster state and the nodes' status reports.
//! Performs no I/O.
//!
//! The result has one service for each listener of an app (an entry of `listen`). A service has an endpoint on each
//! node that can receive the app's traffic now, or could until recently. An endpoint appears when its node reports that
//! it is serving the app, not when the app is assigned to the node.
//!
//! There is one exception, for an app that no node serves yet because it is waiting for an ACME certificate. Its
//! challenge port gets endpoints anyway, because the CA could not reach the nodes to validate the order otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use flotilla_raft_store::{Assignment, Availability, Desired, Fleet, GenerationId, Member, NodeId};
use flotilla_spec::{AppName, Listen, Protocol, ProxyMode};

use crate::{
    certificates::challenge,
    cluster::observed::{ObservedNode, ObservedState, Readiness},
};

/// Maximum endpoint weight that is sent to external load balancers. It is the highest that HAProxy accepts.
const WEIGHT_MAX: u32 = 256;

/// The desired state of all external load balancers: for each app listener, the nodes that should receive its traffic.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Services {
    /// Raft log index of the cluster state from which the load balancer services were computed; 0 before the first
    /// computation.
    pub index: u64,
    /// The services that external load balancers should have, one per app listener, sorted by name.
    pub services: Vec<Service>,
    /// Reasons why some cluster nodes cannot be added as backends of an external load balancer.
    pub problems: Vec<String>,
    /// When the leader last detected a change in where external load balancers should send traffic; used to measure how
    /// long the change takes to reach them.
    pub(crate) changed_at: Option<tokio::time::Instant>,
}

/// A load balancer service: one listener of an app, with the nodes that serve it.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// Name of the load balancer service: `app` (the app's name) for the app's first listener, `app-PORT` or
    /// `app-udp-PORT` for the others.
    pub name: String,
    pub app: AppName,
    /// The port of the app's listener as given in the app spec; 0 if the cluster allocates a port on each node.
    pub port: u16,
    pub protocol: Protocol,
    /// The strictest PROXY protocol mode that this listener of the app supports on all nodes behind the external load
    /// balancer.
    pub proxy_protocol: ProxyMode,
    /// The load balancer service's endpoints, at most one per node, sorted by node id.
    pub endpoints: Vec<Endpoint>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Endpoint {
    pub node: NodeId,
    pub node_name: String,
    pub address: SocketAddr,
    /// The endpoint's weight in an external load balancer, from 1 to 256. A node with the default weight gets 100, so
    /// that any whole percentage of the default is also a whole number.
    pub weight: u32,
    pub state: EndpointState,
    pub generation: GenerationId,
}

/// Whether an external load balancer should send clients to an endpoint, which is an app's port on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointState {
    /// The external load balancer may send new sessions to this endpoint (an app's port on one node).
    Ready,
    /// The external load balancer should keep the endpoint's existing sessions but send it no new ones.
    Drain,
    /// The external load balancer must not use this endpoint (an app's port on one node): the node has stopped sending
    /// status reports to the leader, or none of the app's upstream targets is available from it.
    Down,
    /// The endpoint's state is unknown because its node has not yet sent its status to the newly elected leader, so the
    /// external load balancer keeps the endpoint's current state.
    Unknown,
}

impl Service {
    pub(crate) fn is_udp(&self) -> bool {
        self.protocol == Protocol::Udp
    }

    /// Whether an external load balancer should send PROXY protocol headers, which carry the client address, to this
    /// listener of an app.
    pub(crate) fn accepts_proxy_protocol(&self) -> bool {
        match self.proxy_protocol {
            ProxyMode::Accept | ProxyMode::Require => true,
            ProxyMode::Off => false,
        }
    }
}

impl Services {
    /// Returns the external load balancer's services (one per app listener) for the given apps, or for all apps if
    /// `apps` is empty.
    pub fn for_apps(&self, apps: &BTreeSet<AppName>) -> Vec<Service> {
        let is_included = |service: &&Service| apps.is_empty() || apps.contains(&service.app);
        self.services.iter().filter(is_included).cloned().collect()
    }
}

pub fn desired(fleet: &Fleet, observed: &ObservedState) -> Services {
    let mut wanted = Services { index: fleet.index, ..Services::default() };
    let nodes: Vec<Node<'_>> = current_members(fleet, &mut wanted.problems);
    let mut for_challenges = challenge_endpoints(fleet, observed, &nodes);
    for (name, app) in &fleet.apps {
        let on_nodes: Vec<AppOnNode<'_>> =
            nodes.iter().filter_map(|node| app_on_node(fleet, observed, node, name)).collect();
        let spec = fleet.current_spec(app);
        let entries = spec.listen.len();
        for (entry, listen) in spec.listen.iter().enumerate() {
            let endpoints = on_nodes.iter().filter_map(|on_node| on_node.endpoint(fleet, name, entry));
            let mut endpoints: Vec<Endpoint> = endpoints.collect();
            if endpoints.is_empty() {
                endpoints = for_challenges.remove(&(name, entry)).unwrap_or_default();
            }
            let modes = on_nodes.iter().filter_map(|on_node| on_node.listen(fleet, name, entry));
            fail_open(&mut endpoints);
            wanted.services.push(Service {
                name: service_name(name, entry, listen, entries),
                app: name.clone(),
                port: listen.port,
                protocol: listen.protocol,
                proxy_protocol: common_proxy_mode(modes.map(|(listen, _)| listen.proxy_protocol))
                    .unwrap_or(listen.proxy_protocol),
                endpoints,
            });
        }
    }
    wanted.services.sort_by(|a, b| a.name.cmp(&b.name));
    wanted
}

/// Returns the node addresses to which load balancers should send ACME challenges for apps that are waiting for a
/// certificate, keyed by app and by the listener's position in the app's spec.
fn challenge_endpoints<'a>(
    fleet: &'a Fleet,
    observed: &ObservedState,
    nodes: &[Node<'_>],
) -> BTreeMap<(&'a AppName, usize), Vec<Endpoint>> {
    let mut endpoints: BTreeMap<_, Vec<Endpoint>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.member.availability != Availability::Draining) {
        for waiting in challenge::waiting_listeners(fleet, node.id) {
            let state = match observed.live(node.id) {
                // A node opens its challenge ports before it reports that it has applied an assignment.
                Some(report) if !report.stopping && report.applied_index >= waiting.assignment.index => {
                    EndpointState::Ready
                }
                None if !observed.grace_period_elapsed() => EndpointState::Unknown,
                Some(_) | None => continue,
            };
            let endpoint = node.endpoint(waiting.listen, waiting.listen.port, state, waiting.generation);
            endpoints.entry((waiting.app, waiting.entry)).or_default().push(endpoint);
        }
    }
    endpoints
}

/// Returns the name that external load balancers use for one of an app's listeners. The first listener always has the
/// app's name, so its name does not change when listeners are added. The others get a suffix: their port or, if they
/// have no fixed port, their position in the spec.
fn service_name(app: &AppName, entry: usize, listen: &Listen, entries: usize) -> String {
    debug_assert!(entry < entries);
    match (entry, listen.port) {
        (0, _) => app.to_string(),
        (entry, 0) => format!("{app}-{}", entry + 1),
        // The app may have the same port over TCP.
        (_, port) if listen.protocol == Protocol::Udp => format!("{app}-udp-{port}"),
        (_, port) => format!("{app}-{port}"),
    }
}

/// A cluster node, with the properties that all of its load balancer endpoints share.
struct Node<'a> {
    id: NodeId,
    member: &'a Member,
    address: IpAddr,
    weight: u32,
}

impl Node<'_> {
    fn endpoint(
        &self,
        listen: &Listen,
        port: u16,
        state: EndpointState,
        generation: GenerationId,
    ) -> Endpoint {
        let address = if listen.address.is_unspecified() { self.address } else { listen.address };
        Endpoint {
            node: self.id,
            node_name: self.member.name.clone(),
            address: (address, port).into(),
            weight: self.weight,
            state,
            generation,
        }
    }
}

fn current_members<'a>(fleet: &'a Fleet, problems: &mut Vec<String>) -> Vec<Node<'a>> {
    let mut nodes = Vec::new();
    for (&id, member) in &fleet.members {
        if member.availability == Availability::Left {
            continue;
        }
        let Ok(address) = member.traffic_address.parse() else {
            problems.push(format!(
                "node {} has no IP address for traffic (\"{}\"): set [traffic] advertise there",
                member.name, member.traffic_address
            ));
            continue;
        };
        nodes.push(Node { id, member, address, weight: member.weight.clamp(1, WEIGHT_MAX) });
    }
    nodes
}

/// One app on one node, with the properties that are the same for all of its ports when they are published to external
/// load balancers.
struct AppOnNode<'a> {
    node: &'a Node<'a>,
    /// The app's config generation to which the external load balancer sends traffic on this node.
    generation: GenerationId,
    assignment: &'a Assignment,
    state: EndpointState,
}

/// Returns the state that external load balancers should see for an app on a node; `None` if the app is not assigned to
/// the node or has not started serving there.
fn app_on_node<'a>(
    fleet: &'a Fleet,
    observed: &ObservedState,
    node: &'a Node<'a>,
    app: &AppName,
) -> Option<AppOnNode<'a>> {
    let newest_assignment = |wanted: &dyn Fn(Desired) -> bool| {
        fleet.assignments_of(node.id, app).rev().find(|(_, assigned)| wanted(assigned.desired))
    };
    let serves = newest_assignment(&|desired| desired == Desired::Serve);
    let leaves = newest_assignment(&|desired| matches!(desired, Desired::Drain | Desired::Remove));
    // A node whose store is not writable still serves traffic, so its report counts.
    let report = observed.recent_report(node.id);
    let (generation, assignment, state) = match (serves, report) {
        (Some((generation, assignment)), None) => {
            let state =
                if observed.grace_period_elapsed() { EndpointState::Down } else { EndpointState::Unknown };
            (generation, assignment, state)
        }
        (Some(_), Some(report)) => {
            let assigned: Vec<_> = fleet.assignments_of(node.id, app).collect();
            let serving = |(generation, assigned): &(GenerationId, _)| {
                let assigned: &&std::sync::Arc<Assignment> = assigned;
                assigned.desired != Desired::Prepare && reports_serving(report, app, *generation)
            };
            // A generation with only a share of the traffic does not own its ports yet, so prefer one with all of it.
            let has_full_share = |assigned: &(GenerationId, _)| {
                let (_, assignment): &(_, &std::sync::Arc<Assignment>) = assigned;
                serving(assigned) && assignment.percent == 100
            };
            let newest = assigned.iter().rev();
            let found =
                newest.clone().copied().find(has_full_share).or_else(|| newest.copied().find(serving));
            match (found, serves) {
                (Some((generation, assignment)), _) => {
                    (generation, assignment, state_from_report(report, app, generation))
                }
                // A stopping node is closing its ports already.
                (None, Some((generation, assignment))) if report.stopping => {
                    (generation, assignment, EndpointState::Drain)
                }
                (None, _) => return None,
            }
        }
        // The app is moving off the node or was deleted: the endpoint drains until the assignment is removed.
        (None, _) => {
            let (generation, assignment) = leaves?;
            (generation, assignment, EndpointState::Drain)
        }
    };
    let leaving = match node.member.availability {
        Availability::Active | Availability::Cordoned => report.is_some_and(|report| report.stopping),
        Availability::Draining | Availability::Left => true,
    };
    let state = if leaving && state == EndpointState::Ready { EndpointState::Drain } else { state };
    Some(AppOnNode { node, generation, assignment, state })
}

fn reports_serving(report: &ObservedNode, app: &AppName, generation: GenerationId) -> bool {
    let generation_report = report.generations.get(&(app.clone(), generation));
    generation_report.is_some_and(|generation_report| generation_report.readiness == Readiness::Serving)
}

fn state_from_report(report: &ObservedNode, app: &AppName, generation: GenerationId) -> EndpointState {
    let generation_report = report.generations.get(&(app.clone(), generation));
    match generation_report.is_some_and(|generation_report| generation_report.has_no_target()) {
        true => EndpointState::Down,
        false => EndpointState::Ready,
    }
}

/// Fails open: if an external load balancer would be left without a usable endpoint, marks the endpoints that are down
/// as ready. With an empty server list, the load balancer would fail all traffic. Its own health checks still detect
/// which endpoints are really down.
fn fail_open(endpoints: &mut [Endpoint]) {
    if endpoints
        .iter()
        .any(|endpoint| matches!(endpoint.state, EndpointState::Ready | EndpointState::Unknown))
    {
        return;
    }
    for endpoint in endpoints {
        if endpoint.state == EndpointState::Down {
            endpoint.state = EndpointState::Ready;
        }
    }
}

/// Returns the PROXY protocol mode that an external load balancer can use with all nodes. A node with PROXY protocol
/// off would treat the header as client data, so the load balancer sends none until all nodes accept it.
fn common_proxy_mode(modes: impl Iterator<Item = ProxyMode>) -> Option<ProxyMode> {
    modes.reduce(|one, other| match (one, other) {
        (ProxyMode::Off, _) | (_, ProxyMode::Off) => ProxyMode::Off,
        (ProxyMode::Accept, _) | (_, ProxyMode::Accept) => ProxyMode::Accept,
        (ProxyMode::Require, ProxyMode::Require) => ProxyMode::Require,
    })
}

impl AppOnNode<'_> {
    /// Returns the listener at position `entry` in an app's list of listeners, and its port on the node. The position
    /// refers to the app's newest spec, so an older config generation may not have that listener.
    fn listen<'a>(&self, fleet: &'a Fleet, app: &AppName, entry: usize) -> Option<(&'a Listen, u16)> {
        let spec = &fleet.generations.get(&(app.clone(), self.generation))?.spec;
        spec.listen.iter().zip(self.assignment.ports.iter().copied()).nth(entry)
    }

    fn endpoint(&self, fleet: &Fleet, app: &AppName, entry: usize) -> Option<Endpoint> {
        let (listen, port) = self.listen(fleet, app, entry)?;
        Some(self.node.endpoint(listen, port, self.state, self.generation))
    }
}

#[cfg(test)]
mod tests;
