//! Decides the frontends and backends of a complete configuration, whatever the program. Performs no I/O.
//!
//! Each port has one frontend and one backend. Only an app that need not run on all nodes gets a backend of its own,
//! to which the frontend sends the clients of its hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use flotilla_raft_store::{Fleet, GenerationId, PortId};
use flotilla_spec::{AppSpec, Protocol};

use super::routing::{self, Routing};
use crate::balancer::{
    desired::{self, Endpoint, EndpointState, Node, Service},
    hosts, readiness,
};

pub(super) struct Layout<'a> {
    pub frontends: Vec<Frontend<'a>>,
    pub backends: Vec<Backend<'a>>,
    /// Why the backends cannot check `/readyz`, if they cannot.
    pub unchecked: Option<String>,
    /// How long a TCP connection may be idle.
    pub idle_hours: u64,
}

pub(super) struct Frontend<'a> {
    pub port: &'a Service,
    /// Whether clients name their host in a TLS handshake, and not in a `Host` header.
    pub has_sni: bool,
    /// The backend of each host, most specific first. A wildcard begins with `*.`.
    pub routes: Vec<(String, &'a Service)>,
    pub default: &'a Service,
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

impl<'a> Layout<'a> {
    /// For a program that checks `/readyz`.
    pub(super) fn with_checks(fleet: &Fleet, services: &'a [Service]) -> Self {
        let (nodes, _) = desired::nodes(fleet);
        match nodes.iter().map(|node| Ok((node, Some(admin_address(node)?)))).collect::<Result<Vec<_>, _>>() {
            Ok(admins) => {
                Self::new(fleet, services, Frontend::new, |service| Backend::checked(service, &admins))
            }
            Err(reason) => Self {
                unchecked: Some(reason),
                ..Self::new(fleet, services, Frontend::unchecked, Backend::current)
            },
        }
    }

    /// For a program that tries another node when one refuses a connection.
    pub(super) fn without_checks(fleet: &Fleet, services: &'a [Service]) -> Self {
        let (nodes, _) = desired::nodes(fleet);
        let nodes: Vec<_> = nodes.iter().map(|node| (node, None)).collect();
        // A node without an app still accepts on a port that the app shares, and no node refuses a datagram.
        Self::new(fleet, services, Frontend::unchecked, |service| {
            match service.app.is_none() && !service.is_udp() {
                true => Backend::listed(service, &nodes),
                false => Backend::current(service),
            }
        })
    }

    fn new(
        fleet: &Fleet,
        services: &'a [Service],
        frontend: impl Fn(&Fleet, &'a Service, &[&'a Service]) -> Frontend<'a>,
        backend: impl Fn(&'a Service) -> Backend<'a>,
    ) -> Self {
        let services = with_apps(services);
        let mut apps = BTreeMap::<PortId, Vec<&Service>>::new();
        for service in services.iter().filter(|one| !one.is_primary()) {
            apps.entry(service.port_id()).or_default().push(service);
        }
        let ports = services.iter().filter(|service| service.app.is_none());
        let frontends: Vec<_> = ports.map(|port| frontend(fleet, port, &apps[&port.port_id()])).collect();
        let routed =
            frontends.iter().flat_map(|one| one.routes.iter().map(|(_, to)| *to).chain([one.default]));
        let routed: BTreeSet<&String> = routed.map(|service| &service.name).collect();
        let backends =
            services.iter().filter(|service| service.is_primary() || routed.contains(&service.name));
        let idle_hours =
            services.iter().filter_map(|one| Some(routing::idle_hours(fleet, one.app.as_ref()?)));
        let idle_hours = idle_hours.fold(routing::IDLE_HOURS_MIN, u64::max);
        Self { backends: backends.copied().map(backend).collect(), frontends, unchecked: None, idle_hours }
    }
}

impl<'a> Frontend<'a> {
    /// `apps` has the service of each app on the port.
    fn new(fleet: &Fleet, port: &'a Service, apps: &[&'a Service]) -> Self {
        let newest = apps.iter().filter_map(|service| hosts::spec_of(fleet, service.app.as_ref()?));
        let specs: Vec<_> = newest.chain(apps.iter().filter_map(|service| spec_of(fleet, service))).collect();
        let by_app: BTreeMap<_, _> = apps.iter().map(|service| (service.app.as_ref(), *service)).collect();
        let backend = |app| by_app.get(&app).copied().unwrap_or(port);
        let Routing { routes, default } = Routing::new(fleet, port.port_id(), &specs);
        let mut listeners = specs.iter().flat_map(|spec| routing::listeners_on(spec, port.port_id()));
        Self {
            port,
            has_sni: listeners.all(|listen| listen.tls.is_some() || listen.protocol == Protocol::Tcp),
            routes: routes.into_iter().map(|(host, app)| (host, backend(app))).collect(),
            default: backend(default),
        }
    }

    /// Without checks, the backend of an app cannot follow it. The nodes that lack the only app of a port refuse
    /// connections, so that of the port does.
    fn unchecked(fleet: &Fleet, port: &'a Service, apps: &[&'a Service]) -> Self {
        let is_shared = apps.len() > 1 || routing::specs_on(fleet, port.port_id()).len() > 1;
        Self::new(fleet, port, if is_shared { apps } else { &[] })
    }

    /// Returns the frontend for a program that cannot read a `Host` header, and a note if that loses routes.
    pub(super) fn without_host_header(&self, program: &str) -> (Self, Option<String>) {
        let Self { port, has_sni, .. } = *self;
        if has_sni || self.routes.is_empty() {
            return (Self { routes: self.routes.clone(), ..*self }, None);
        }
        let note = format!(
            "Not all apps on port {} run on the same nodes, and {program} cannot tell their clients apart without TLS, \
             so some reach a node without their app. Place those apps on all nodes, or give them ports of their own.",
            port.port
        );
        (Self { port, has_sni, routes: Vec::new(), default: port }, Some(note))
    }
}

impl<'a> Backend<'a> {
    /// Lists the endpoints of a service in their current state.
    pub(super) fn current(service: &'a Service) -> Self {
        let servers =
            service.endpoints.iter().map(|endpoint| Server { endpoint: endpoint.clone(), admin: None });
        Self { service, check: None, servers: servers.collect() }
    }

    fn checked(service: &'a Service, admins: &[(&Node<'_>, Option<SocketAddr>)]) -> Self {
        let port = (service.port != 0).then(|| format!("port={}", service.port_id()));
        let query: Vec<_> =
            port.into_iter().chain(service.app.iter().map(|app| format!("app={app}"))).collect();
        Self { check: Some(format!("/readyz?{}", query.join("&"))), ..Self::listed(service, admins) }
    }

    /// Lists every node that may come to serve the service, whatever its state.
    fn listed(service: &'a Service, admins: &[(&Node<'_>, Option<SocketAddr>)]) -> Self {
        let endpoint_of =
            |node: &Node<'_>| service.endpoints.iter().find(|endpoint| endpoint.node == node.id);
        let has_own_address = admins
            .iter()
            .any(|(node, _)| endpoint_of(node).is_some_and(|one| one.address.ip() != node.address));
        let is_uniform = service.port != 0 && !has_own_address;
        let server = |&(node, admin): &(&Node<'_>, Option<SocketAddr>)| {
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
    spec_of(fleet, service).is_some_and(|spec| readiness::is_restricted(fleet, spec))
}

fn spec_of<'a>(fleet: &'a Fleet, service: &Service) -> Option<&'a AppSpec> {
    let app = fleet.apps.get(service.app.as_ref()?)?;
    Some(fleet.serving_spec(app).unwrap_or_else(|| fleet.current_spec(app)))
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
