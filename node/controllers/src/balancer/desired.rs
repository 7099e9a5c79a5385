//! Computes where external load balancers should send traffic, from the fleet and the nodes' reports. Performs no I/O.
//!
//! The result has a service for each name of a port (see `names`). Services come from the generations that nodes serve,
//! so a version that is not ready changes none. An endpoint appears when its node reports that it serves, and not when
//! the app is assigned to the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use flotilla_raft_store::{Availability, Fleet, GenerationId, Member, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Listen, Protocol, ProxyMode};

use super::{
    advice::advise,
    groups::{Selection, by_port},
    local::Subject,
    names,
    readiness::{Health, Listener, NodeReadiness, NodeStatus, observed_status, ports_of},
};
use crate::cluster::observed::{ObservedState, Replaced};

/// Maximum endpoint weight that is sent to external load balancers. It is the highest that HAProxy accepts.
const WEIGHT_MAX: u32 = 256;

/// The desired state of all external load balancers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Services {
    /// Raft log index of the fleet from which the services were computed; 0 before the first computation.
    pub index: u64,
    /// Sorted by name.
    pub services: Vec<Service>,
    /// Reasons why some cluster nodes cannot be added as backends of an external load balancer.
    pub problems: Vec<String>,
    /// When the leader last detected a change in where external load balancers should send traffic; used to measure how
    /// long the change takes to reach them.
    pub(crate) changed_at: Option<tokio::time::Instant>,
}

/// A port under one of its names, with the nodes that serve it.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    pub name: String,
    /// `None` if the service stands for all apps on the port.
    pub app: Option<AppName>,
    /// The port as given in the spec; 0 if the cluster allocates a port on each node.
    pub port: u16,
    pub protocol: Protocol,
    /// The strictest PROXY protocol mode that all endpoints support.
    pub proxy_protocol: ProxyMode,
    /// At most one per node, sorted by node id.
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
    /// 0 in a service for all apps on a port.
    pub generation: GenerationId,
}

/// Whether an external load balancer should send clients to an endpoint, which is a port on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointState {
    Ready,
    /// The balancer should keep the endpoint's sessions, but send it no new ones.
    Drain,
    /// The node reports that clients would get errors.
    Down,
    /// The node has stopped reporting. It is shown as down, but may only be cut off from the leader.
    Silent,
    /// The node has not yet reported to a new leader, so the balancer keeps the endpoint as it is.
    Unknown,
}

/// A member, with what all of its endpoints share.
pub(super) struct Node<'a> {
    pub id: NodeId,
    pub member: &'a Member,
    pub address: IpAddr,
    pub weight: u32,
}

impl<'a> Node<'a> {
    fn new(id: NodeId, member: &'a Member) -> Option<Self> {
        let address = member.traffic_address.parse().ok()?;
        Some(Self { id, member, address, weight: member.weight.clamp(1, WEIGHT_MAX) })
    }
}

impl Service {
    pub(crate) fn is_udp(&self) -> bool {
        self.protocol == Protocol::Udp
    }

    /// Whether this is the service that a new configuration has for its port.
    pub(super) fn is_primary(&self) -> bool {
        self.app.is_none() || self.port == 0
    }

    pub(super) fn port_id(&self) -> PortId {
        PortId { is_udp: self.is_udp(), number: self.port }
    }

    /// Whether an external load balancer should send PROXY protocol headers, which carry the client address.
    pub(crate) fn accepts_proxy_protocol(&self) -> bool {
        match self.proxy_protocol {
            ProxyMode::Accept | ProxyMode::Require => true,
            ProxyMode::Off => false,
        }
    }

    fn new(name: &str, app: Option<&AppName>, listen: &Listen, port: PortId) -> Self {
        Self {
            name: name.to_owned(),
            app: app.cloned(),
            port: listen.port,
            protocol: if port.is_udp { Protocol::Udp } else { listen.protocol },
            proxy_protocol: proxy_mode(listen, port),
            endpoints: Vec::new(),
        }
    }

    /// A node with the PROXY protocol off would treat the header as client data, so balancers send none until all nodes
    /// accept it.
    fn add(&mut self, endpoint: Endpoint, mode: ProxyMode) {
        self.proxy_protocol = if self.endpoints.is_empty() { mode } else { self.proxy_protocol.min(mode) };
        if let Err(at) = self.endpoints.binary_search_by_key(&endpoint.node, |other| other.node) {
            self.endpoints.insert(at, endpoint);
        }
    }

    /// A balancer knows an endpoint by its address, so a failed node must not hide a replacement that has the same.
    fn drop_replaced(&mut self) {
        let is_silent = |endpoint: &Endpoint| endpoint.state == EndpointState::Silent;
        let taken =
            Vec::from_iter(self.endpoints.iter().filter(|one| !is_silent(one)).map(|one| one.address));
        self.endpoints.retain(|one| !is_silent(one) || !taken.contains(&one.address));
    }

    /// With an empty server list, a balancer would fail all traffic. Its own health checks still detect which endpoints
    /// are really down.
    fn fail_open(&mut self) {
        use EndpointState::{Down, Ready, Silent, Unknown};
        if !self.endpoints.iter().any(|endpoint| matches!(endpoint.state, Ready | Unknown)) {
            let down = self.endpoints.iter_mut().filter(|endpoint| matches!(endpoint.state, Down | Silent));
            down.for_each(|endpoint| endpoint.state = Ready);
        }
    }
}

impl Services {
    /// Returns the services of a balancer, with its nodes. Those of whole ports are always included, so that they outlive
    /// the app for which the balancer was added.
    pub fn select(&self, fleet: &Fleet, selection: Selection<'_>) -> Vec<Service> {
        let apps = selection.apps.iter().filter_map(|app| fleet.live_app(app).ok());
        let specs = by_port(apps.flat_map(|app| fleet.specs_in_use(app)).map(AsRef::as_ref));
        let is_included = |service: &&Service| service.app.as_ref().is_none_or(|app| selection.has_app(app));
        let mut services = Vec::from_iter(self.services.iter().filter(is_included).cloned());
        for service in &mut services {
            let specs = specs.get(&service.port_id()).map_or(&[][..], Vec::as_slice);
            let is_selected =
                |node| fleet.members.get(&node).is_none_or(|one| selection.has_node(one, specs));
            service.endpoints.retain(|endpoint| is_selected(endpoint.node));
            service.fail_open();
        }
        services
    }
}

/// Computes the services from the reports that the leader has.
pub fn desired(fleet: &Fleet, observed: &ObservedState) -> Services {
    let unreported =
        if observed.grace_period_elapsed() { EndpointState::Silent } else { EndpointState::Unknown };
    // A node whose store is not writable still serves traffic, so its report counts.
    let status_of = |node| observed_status(fleet, observed, node);
    compute(fleet, status_of, |node| advise(fleet, observed, node).replaced, unreported)
}

/// Computes the services. `unreported` is the state of the endpoints of nodes without a status.
pub(super) fn compute<'a>(
    fleet: &'a Fleet,
    status_of: impl Fn(NodeId) -> Option<NodeStatus<'a>>,
    replaced_on: impl Fn(NodeId) -> Option<Replaced>,
    unreported: EndpointState,
) -> Services {
    let (nodes, problems) = nodes(fleet);
    let readiness = |node: &Node<'_>| NodeReadiness { fleet, node: node.id, status: status_of(node.id) };
    let nodes: Vec<_> = nodes.iter().map(|node| (node, readiness(node))).collect();
    let expected = fleet.recovery.expected.iter();
    let expected: Vec<_> =
        expected.filter_map(|(id, one)| Some((Node::new(*id, fleet.members.get(id)?)?, &one.apps))).collect();
    let replaced = nodes.iter().filter_map(|(node, _)| Some((node.id, replaced_on(node.id)?))).collect();
    let mut builder =
        Builder { fleet, unreported, replaced, services: BTreeMap::new(), ports: BTreeMap::new() };
    for (name, app) in &fleet.apps {
        // The names exist even while no node serves them, because configurations refer to them.
        let spec = fleet.serving_spec(app).unwrap_or_else(|| fleet.current_spec(app));
        (0..spec.listen.len()).for_each(|entry| builder.add_listener(spec, entry, &[]));
        let mut listeners = BTreeMap::<_, Vec<_>>::new();
        for (node, readiness) in &nodes {
            for listener in readiness.listeners(name) {
                let key = (listener.generation, listener.entry);
                listeners.entry(key).or_default().push(OnNode { node, readiness: *readiness, listener });
            }
        }
        // Until a member serves the app, it stays with the nodes that a recovery has removed, which may still run.
        if let Some(generation) = app.serving.filter(|_| listeners.is_empty() && !app.deleted) {
            for (node, _) in expected.iter().filter(|(_, apps)| apps.contains(name)) {
                let reserved =
                    fleet.port_reservations.get(name).and_then(|all| all.ports.get(&node.member.name));
                for (entry, listen) in spec.listen.iter().enumerate() {
                    let ports = [Some(&listen.port), reserved.and_then(|ports| ports.get(entry))];
                    let Some(&port) = ports.into_iter().flatten().find(|port| **port != 0) else { continue };
                    let listener = Listener { generation, spec, entry, port, health: Health::Ready };
                    builder.add_listener(
                        spec,
                        entry,
                        &[OnNode { node, readiness: readiness(node), listener }],
                    );
                }
            }
        }
        for on_nodes in listeners.values() {
            builder.add_listener(on_nodes[0].listener.spec, on_nodes[0].listener.entry, on_nodes);
        }
    }
    let mut services = builder.finish();
    let plain: BTreeSet<String> =
        fleet.apps.keys().flat_map(|app| plain_during_rollout(fleet, app)).collect();
    for service in &mut services {
        if service.proxy_protocol == ProxyMode::Accept && plain.contains(&service.name) {
            service.proxy_protocol = ProxyMode::Off;
        }
    }
    Services { index: fleet.index, services, problems, changed_at: None }
}

/// Returns the names of the ports that take no PROXY header in one of the two versions of a running rollout. Any node
/// may switch to that version before a balancer could follow.
fn plain_during_rollout(fleet: &Fleet, app: &AppName) -> Vec<String> {
    let running = fleet.unfinished_rollouts(app);
    let generations = running.flat_map(|(to, rollout)| rollout.from.into_iter().chain([to]));
    let records = generations.filter_map(|generation| fleet.generation(app, generation).ok());
    records.flat_map(|record| names::without_proxy_header(&fleet.effective_spec(&record.spec))).collect()
}

/// Returns the members that can be endpoints, and why the others cannot.
pub(super) fn nodes(fleet: &Fleet) -> (Vec<Node<'_>>, Vec<String>) {
    let (mut nodes, mut problems) = (Vec::new(), Vec::new());
    for (&id, member) in fleet.members.iter().filter(|(_, member)| member.availability != Availability::Left)
    {
        match Node::new(id, member) {
            Some(node) => nodes.push(node),
            None => problems.push(format!(
                "node {} has no IP address for traffic (\"{}\"): set [traffic] advertise there",
                member.name, member.traffic_address
            )),
        }
    }
    (nodes, problems)
}

#[derive(Clone, Copy)]
struct OnNode<'a> {
    node: &'a Node<'a>,
    readiness: NodeReadiness<'a>,
    listener: Listener<'a>,
}

struct Builder<'a> {
    fleet: &'a Fleet,
    unreported: EndpointState,
    replaced: BTreeMap<NodeId, Replaced>,
    services: BTreeMap<String, Service>,
    /// What load balancers are told about each port of each node.
    ports: BTreeMap<(NodeId, PortId), Option<Health>>,
}

impl Builder<'_> {
    /// Adds `spec.listen[entry]` under all its names, with the nodes that have it.
    fn add_listener(&mut self, spec: &AppSpec, entry: usize, on_nodes: &[OnNode<'_>]) {
        let listen = &*self.fleet.effective_listener(&spec.name, &spec.listen[entry]);
        let headers_since = self.fleet.port_tables.get(&listen.port).map_or(0, |table| table.headers_since);
        for port in ports_of(listen, listen.port) {
            let of_port = (port.number != 0).then(|| (names::of_port(port), None));
            for (name, app) in
                of_port.into_iter().chain([(names::of_app_port(spec, entry, port), Some(&spec.name))])
            {
                let new = |name: &String| Service::new(name, app, listen, port);
                let service = self.services.entry(name).or_insert_with_key(new);
                for on @ OnNode { node, readiness, listener } in on_nodes {
                    let port = PortId { number: listener.port, ..port };
                    let evaluate =
                        || Some(readiness.evaluate(&Subject::Port(port), self.replaced.get(&node.id))?.0);
                    let health = match *self.ports.entry((node.id, port)).or_insert_with(evaluate) {
                        // An app may leave a port that stays.
                        Some(health) if app.is_none() || listener.health < Health::Starting => health,
                        Some(_) | None => listener.health,
                    };
                    let generation = app.map_or(GenerationId(0), |_| listener.generation);
                    if let Some(endpoint) = on.endpoint(health, self.unreported) {
                        let is_early = readiness.status.is_some_and(|status| status.applied < headers_since);
                        let mode = if is_early && endpoint.state == EndpointState::Ready {
                            ProxyMode::Off
                        } else {
                            proxy_mode(listen, port)
                        };
                        service.add(Endpoint { generation, ..endpoint }, mode);
                    }
                }
            }
        }
    }

    fn finish(mut self) -> Vec<Service> {
        self.services.values_mut().for_each(Service::drop_replaced);
        self.services.values_mut().for_each(Service::fail_open);
        self.services.into_values().collect()
    }
}

impl OnNode<'_> {
    fn endpoint(&self, health: Health, unreported: EndpointState) -> Option<Endpoint> {
        let state = match (health, self.readiness.status) {
            (Health::Drain | Health::Closing, _) => EndpointState::Drain,
            (Health::Outdated | Health::Down | Health::Starting, _) => EndpointState::Down,
            (Health::Ready | Health::Challenge, Some(_)) => EndpointState::Ready,
            (Health::Ready, None) => unreported,
            (Health::Challenge, None) => Some(unreported).filter(|state| *state == EndpointState::Unknown)?,
        };
        let own_address = Some(self.listener.listen().address).filter(|address| !address.is_unspecified());
        Some(Endpoint {
            node: self.node.id,
            node_name: self.node.member.name.clone(),
            address: (own_address.unwrap_or(self.node.address), self.listener.port).into(),
            weight: self.node.weight,
            state,
            generation: self.listener.generation,
        })
    }
}

/// UDP has no PROXY header, also where it belongs to the HTTP/3 of a listener that takes one.
fn proxy_mode(listen: &Listen, port: PortId) -> ProxyMode {
    if port.is_udp { ProxyMode::Off } else { listen.proxy_protocol }
}

#[cfg(test)]
mod tests;
