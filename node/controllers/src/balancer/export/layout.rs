//! Decides the frontends and backends of a complete configuration, whatever the program. Performs no I/O.
//!
//! Each fixed port has one frontend and one backend. A port that the fleet allocates has only a backend.

use std::{collections::BTreeSet, net::SocketAddr};

use flotilla_raft_store::{Fleet, GenerationId, PortId};
use flotilla_spec::AppName;

use crate::balancer::{
    desired::{self, Endpoint, EndpointState, Node, Service},
    groups::{Selection, specs_on},
    hosts::spec_of,
    readiness,
};

/// The bounds of a load balancer's idle timeout. HAProxy accepts less than 25 days.
const IDLE_HOURS_MIN: u64 = 2;
const IDLE_HOURS_MAX: u64 = 24 * 24;

pub(super) struct Layout<'a> {
    pub backends: Vec<Backend<'a>>,
    /// Why the backends cannot check `/readyz`, if they cannot.
    pub unchecked: Option<String>,
    /// How long a TCP connection may be idle.
    pub idle_hours: u64,
}

pub(super) struct Backend<'a> {
    pub service: &'a Service,
    /// The path that each server is checked at; `None` if there is no such check.
    pub check: Option<String>,
    pub servers: Vec<Server>,
}

pub(super) struct Server {
    pub endpoint: Endpoint,
    /// The node's admin port, if it is checked.
    pub admin: Option<SocketAddr>,
}

/// A node, with its admin port if that is checked.
type Listed<'a> = (&'a Node<'a>, Option<SocketAddr>);

impl<'a> Layout<'a> {
    /// For a program that checks `/readyz`.
    pub(super) fn with_checks(fleet: &Fleet, selection: Selection<'_>, services: &'a [Service]) -> Self {
        let (nodes, _) = desired::nodes(fleet);
        let nodes = nodes.iter().filter(|node| selection.has_labels(node.member));
        match nodes.map(|node| Ok((node, Some(admin_address(node)?)))).collect::<Result<Vec<_>, _>>() {
            Ok(nodes) => {
                Self::new(fleet, services, |one| Backend::checked(one, &group(fleet, selection, one, &nodes)))
            }
            Err(reason) => Self { unchecked: Some(reason), ..Self::new(fleet, services, Backend::current) },
        }
    }

    /// For a program that tries another node when one refuses a connection.
    pub(super) fn without_checks(fleet: &Fleet, selection: Selection<'_>, services: &'a [Service]) -> Self {
        let (nodes, _) = desired::nodes(fleet);
        let nodes: Vec<_> = nodes.iter().map(|node| (node, None)).collect();
        // No node refuses a datagram.
        Self::new(fleet, services, |one| match one.app.is_none() && !one.is_udp() {
            true => Backend::listed(one, &group(fleet, selection, one, &nodes)),
            false => Backend::current(one),
        })
    }

    fn new(fleet: &Fleet, services: &'a [Service], backend: impl Fn(&'a Service) -> Backend<'a>) -> Self {
        let services = with_apps(services);
        let idle_hours = services.iter().filter_map(|one| Some(idle_hours(fleet, one.app.as_ref()?)));
        let idle_hours = idle_hours.fold(IDLE_HOURS_MIN, u64::max);
        let backends = services.into_iter().filter(|service| service.is_primary()).map(backend).collect();
        Self { backends, unchecked: None, idle_hours }
    }

    pub(super) fn frontends(&self) -> impl Iterator<Item = &'a Service> {
        self.backends.iter().map(|backend| backend.service).filter(|service| service.app.is_none())
    }
}

/// Returns those of `nodes` that may come to serve a service for this load balancer.
fn group<'a>(
    fleet: &Fleet,
    selection: Selection<'_>,
    service: &Service,
    nodes: &[Listed<'a>],
) -> Vec<Listed<'a>> {
    let specs = specs_on(fleet, service.port_id());
    let is_listed = |(node, _): &Listed<'_>| {
        // An app may move to a node that has none of the port's apps, and until then that node fails its checks.
        let is_free = selection.has_labels(node.member)
            && !specs.iter().any(|spec| node.member.matches(&spec.placement));
        is_free
            || selection.has_node(node.member, &specs)
            || service.endpoints.iter().any(|one| one.node == node.id)
    };
    nodes.iter().copied().filter(is_listed).collect()
}

impl<'a> Backend<'a> {
    /// Lists the endpoints of a service in their current state.
    pub(super) fn current(service: &'a Service) -> Self {
        let servers =
            service.endpoints.iter().map(|endpoint| Server { endpoint: endpoint.clone(), admin: None });
        Self { service, check: None, servers: servers.collect() }
    }

    fn checked(service: &'a Service, admins: &[Listed<'_>]) -> Self {
        let port = (service.port != 0).then(|| format!("port={}", service.port_id()));
        let query: Vec<_> =
            port.into_iter().chain(service.app.iter().map(|app| format!("app={app}"))).collect();
        Self { check: Some(format!("/readyz?{}", query.join("&"))), ..Self::listed(service, admins) }
    }

    /// Lists every node that may come to serve the service, whatever its state.
    fn listed(service: &'a Service, admins: &[Listed<'_>]) -> Self {
        let endpoint_of =
            |node: &Node<'_>| service.endpoints.iter().find(|endpoint| endpoint.node == node.id);
        let has_own_address = admins
            .iter()
            .any(|(node, _)| endpoint_of(node).is_some_and(|one| one.address.ip() != node.address));
        let is_uniform = service.port != 0 && !has_own_address;
        let server = |&(node, admin): &Listed<'_>| {
            let usual = is_uniform.then(|| SocketAddr::new(node.address, service.port));
            let endpoint = Endpoint {
                node: node.id,
                node_name: node.member.name.clone(),
                address: endpoint_of(node).map(|endpoint| endpoint.address).or(usual)?,
                weight: node.weight,
                state: EndpointState::Ready,
                generation: GenerationId(0),
            };
            Some(Server { endpoint, admin })
        };
        Self { service, check: None, servers: admins.iter().filter_map(server).collect() }
    }
}

/// Leaves out the ports that none of the listed apps has.
pub(super) fn with_apps(services: &[Service]) -> Vec<&Service> {
    let of_apps = services.iter().filter(|service| service.app.is_some());
    let ports: BTreeSet<PortId> = of_apps.map(Service::port_id).collect();
    services.iter().filter(|service| service.app.is_some() || ports.contains(&service.port_id())).collect()
}

/// Whether the app of a service need not run on all nodes.
pub(super) fn is_restricted(fleet: &Fleet, service: &Service) -> bool {
    let spec = service.app.as_ref().and_then(|app| spec_of(fleet, app));
    spec.is_some_and(|spec| readiness::is_restricted(fleet, spec))
}

/// Returns an idle timeout for the load balancer that outlasts those of an app, so that the app's own ones apply.
pub(super) fn idle_hours(fleet: &Fleet, app: &AppName) -> u64 {
    let Some(spec) = spec_of(fleet, app) else { return IDLE_HOURS_MIN };
    let routes: Vec<_> = spec.route.iter().map(|route| route.timeouts.resolve(&spec.timeouts)).collect();
    let all = routes.iter().chain([&spec.timeouts]);
    all.flat_map(|one| [one.effective_response_header(), one.idle, one.stream_idle, one.tcp_idle, one.tunnel])
        .map(|limit| if limit.is_zero() { IDLE_HOURS_MAX } else { limit.as_secs() / 3600 + 1 })
        .fold(IDLE_HOURS_MIN, u64::max)
        .min(IDLE_HOURS_MAX)
}

/// Returns the address at which a balancer reaches `/readyz` of a node, or why there is none.
fn admin_address(node: &Node<'_>) -> Result<SocketAddr, String> {
    let admin = node.member.admin_address.parse::<SocketAddr>().ok();
    let is_local =
        |admin: &SocketAddr| admin.ip().to_canonical().is_loopback() && !node.address.is_loopback();
    match admin.filter(|admin| !is_local(admin)) {
        Some(admin) if admin.ip().is_unspecified() => Ok(SocketAddr::new(node.address, admin.port())),
        Some(admin) => Ok(admin),
        None => Err(format!(
            "The servers are in their current state, because a balancer cannot reach /readyz of node {}. Set `[admin] \
             listen = \"{}\"` in its node.toml, and export again.",
            node.member.name,
            SocketAddr::new(node.address, admin.map_or(7401, |admin| admin.port()))
        )),
    }
}
