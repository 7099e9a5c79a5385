//! Converts load balancers and their backend services from and to API messages.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use flotilla_api::{state, v1};
use flotilla_raft_store::{
    Balancer, BalancerKind, DeferredBalancer, Exported, Fleet, GenerationId, Haproxy, NodeId,
};
use flotilla_spec::{AppName, Protocol, ProxyMode};
use tokio::time::Instant;

use crate::{
    balancer::{
        clients::exported_file,
        desired::{Endpoint, EndpointState, Service},
        groups::Selection,
        status::{Client, Health, Server, Status, SyncOutcome},
    },
    error::{MalformedMessage, required},
};

fn balancer_to_pb(name: &str, balancer: &Balancer, node: impl Fn(NodeId) -> String) -> v1::Balancer {
    use v1::balancer::Kind;
    let kind = match &balancer.kind {
        BalancerKind::Haproxy(haproxy) => Kind::Haproxy(v1::balancer::Haproxy {
            address: haproxy.address.clone(),
            node: haproxy.node.map(&node).unwrap_or_default(),
            backend: haproxy.backend.clone(),
            prefix: haproxy.prefix.clone(),
            options: haproxy.options.clone(),
        }),
        BalancerKind::AgentCheck { port } => {
            Kind::AgentCheck(v1::balancer::AgentCheck { port: (*port).into() })
        }
        BalancerKind::TcpCheck { port, closes_on_drain } => {
            Kind::TcpCheck(v1::balancer::TcpCheck { port: (*port).into(), closes_on_drain: *closes_on_drain })
        }
        BalancerKind::Envoy { port, admin } => {
            Kind::Envoy(v1::balancer::Envoy { port: (*port).into(), admin: admin.clone() })
        }
        BalancerKind::Nginx { node: at } => Kind::Nginx(v1::balancer::Nginx { node: node(*at) }),
        BalancerKind::Exported(exported) => Kind::Exported(v1::balancer::Exported {
            udp: exported.forwards_udp,
            watched: exported.file.is_none(),
            own_headers: exported.has_own_headers,
        }),
    };
    v1::Balancer {
        name: name.to_owned(),
        apps: balancer.apps.iter().map(ToString::to_string).collect(),
        min_interval_ms: u64::try_from(balancer.min_interval.as_millis()).unwrap_or(u64::MAX),
        kind: Some(kind),
        labels: balancer.labels.clone().into_iter().collect(),
        hide_clients: balancer.hides_clients,
    }
}

/// Parses the settings of a load balancer from a protobuf message. The message refers to nodes by name; their ids are
/// looked up in the cluster state.
pub fn balancer(fleet: &Fleet, balancer: v1::Balancer) -> Result<(String, Balancer), MalformedMessage> {
    use v1::balancer::Kind;
    let node = |name: &str| {
        let present =
            fleet.members.keys().find(|id| fleet.member(**id).is_ok_and(|member| member.name == name));
        present.copied().ok_or_else(|| MalformedMessage(format!("there is no node `{name}`")))
    };
    let apps = balancer.apps.iter().map(|app| app_name(app)).collect::<Result<BTreeSet<_>, _>>()?;
    let (labels, hides_clients) = (balancer.labels.into_iter().collect(), balancer.hide_clients);
    let kind = match required(balancer.kind, "the kind of the balancer")? {
        Kind::Haproxy(haproxy) => BalancerKind::Haproxy(Haproxy {
            address: haproxy.address,
            node: (!haproxy.node.is_empty()).then(|| node(&haproxy.node)).transpose()?,
            backend: non_empty_or(haproxy.backend, "{app}"),
            prefix: non_empty_or(haproxy.prefix, "flotilla"),
            options: haproxy.options,
        }),
        Kind::AgentCheck(check) => BalancerKind::AgentCheck { port: port(check.port)? },
        Kind::TcpCheck(check) => {
            BalancerKind::TcpCheck { port: port(check.port)?, closes_on_drain: check.closes_on_drain }
        }
        Kind::Envoy(envoy) => BalancerKind::Envoy { port: port(envoy.port)?, admin: envoy.admin },
        Kind::Nginx(nginx) => BalancerKind::Nginx { node: node(&nginx.node)? },
        Kind::Exported(v1::balancer::Exported { udp, watched, own_headers }) => {
            let file = (!watched).then(|| exported_file(fleet, Selection { apps: &apps, labels: &labels }));
            BalancerKind::Exported(Exported { forwards_udp: udp, has_own_headers: own_headers, file })
        }
    };
    let min_interval = Duration::from_millis(balancer.min_interval_ms);
    Ok((balancer.name, Balancer { apps, labels, hides_clients, min_interval, kind }))
}

pub(crate) fn balance_to_pb(
    fleet: &Fleet,
    envelope: Option<v1::Envelope>,
    term: u64,
    name: &str,
    balancer: &Balancer,
    services: &[Service],
) -> v1::BalanceRequest {
    v1::BalanceRequest {
        envelope,
        term,
        balancer: Some(balancer_to_pb(name, balancer, |node| fleet.node_name(node))),
        services: services.iter().map(service_to_pb).collect(),
    }
}

pub fn services(services: Vec<v1::Service>) -> Result<Vec<Service>, MalformedMessage> {
    services.into_iter().map(service).collect()
}

pub fn outcome_to_pb(outcome: &SyncOutcome) -> v1::BalanceReply {
    v1::BalanceReply {
        changes: outcome.changes,
        problems: outcome.problems.clone(),
        servers: outcome.servers.iter().map(server_to_pb).collect(),
    }
}

pub fn outcome(reply: v1::BalanceReply) -> Result<SyncOutcome, MalformedMessage> {
    let servers = reply.servers.into_iter().map(server).collect::<Result<_, _>>()?;
    Ok(SyncOutcome { changes: reply.changes, problems: reply.problems, servers })
}

pub fn balancer_status_to_pb(
    fleet: &Fleet,
    name: &str,
    settings: &Balancer,
    status: &Status,
) -> v1::BalancerStatus {
    let age = |at: Instant| u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
    let mut servers: Vec<_> = status.servers.iter().map(server_to_pb).collect();
    servers.sort_by(|one, other| (&one.service, &one.node).cmp(&(&other.service, &other.node)));
    v1::BalancerStatus {
        balancer: Some(balancer_to_pb(name, settings, |node| fleet.node_name(node))),
        state: balancer_state(status.health).into(),
        problems: status.problems.clone(),
        pushes: status.pushes,
        pushed_age_ms: status.pushed_at.map(age),
        observed_age_ms: status.observed_at.map(age),
        servers,
        clients: status.clients.iter().map(client_to_pb).collect(),
        by: settings.bound_node().map(|node| fleet.node_name(node)).unwrap_or_default(),
    }
}

pub fn inactive_status_to_pb(name: &str, inactive: &DeferredBalancer) -> v1::BalancerStatus {
    let node = inactive.node_name().unwrap_or_default();
    v1::BalancerStatus {
        balancer: Some(balancer_to_pb(name, &inactive.balancer, |_| node.to_owned())),
        state: state::BalancerState::Inactive.into(),
        problems: vec![format!(
            "restored from another cluster: run `flotilla balancer activate {name}` to use it"
        )],
        by: node.to_owned(),
        ..v1::BalancerStatus::default()
    }
}

fn service_to_pb(service: &Service) -> v1::Service {
    let endpoints = service.endpoints.iter().map(|endpoint| v1::service::Endpoint {
        node_id: endpoint.node.0,
        node: endpoint.node_name.clone(),
        address: endpoint.address.ip().to_string(),
        port: endpoint.address.port().into(),
        weight: endpoint.weight,
        state: state_to_pb(endpoint.state).into(),
        generation: endpoint.generation.0,
    });
    v1::Service {
        name: service.name.clone(),
        app: service.app.as_ref().map(ToString::to_string).unwrap_or_default(),
        port: service.port.into(),
        protocol: protocol_to_text(service.protocol).to_owned(),
        endpoints: endpoints.collect(),
        proxy_protocol: match service.proxy_protocol {
            ProxyMode::Off => "",
            ProxyMode::Accept => "accept",
            ProxyMode::Require => "require",
        }
        .to_owned(),
    }
}

fn service(service: v1::Service) -> Result<Service, MalformedMessage> {
    let endpoints = service.endpoints.into_iter().map(|endpoint| {
        let ip = endpoint.address.parse();
        let ip = ip.map_err(|_| MalformedMessage(format!("{} is not an address", endpoint.address)))?;
        Ok(Endpoint {
            node: NodeId(endpoint.node_id),
            node_name: endpoint.node,
            address: SocketAddr::new(ip, port(endpoint.port)?),
            weight: endpoint.weight,
            state: state(endpoint.state)?,
            generation: GenerationId(endpoint.generation),
        })
    });
    let protocol = match service.protocol.as_str() {
        "tcp" => Protocol::Tcp,
        "http" => Protocol::Http,
        "udp" => Protocol::Udp,
        other => return Err(MalformedMessage(format!("unknown protocol {other}"))),
    };
    let proxy_protocol = match service.proxy_protocol.as_str() {
        "" => ProxyMode::Off,
        "accept" => ProxyMode::Accept,
        "require" => ProxyMode::Require,
        other => return Err(MalformedMessage(format!("unknown proxy_protocol {other}"))),
    };
    Ok(Service {
        endpoints: endpoints.collect::<Result<_, MalformedMessage>>()?,
        app: optional_app_name(&service.app)?,
        name: service.name,
        port: port(service.port)?,
        protocol,
        proxy_protocol,
    })
}

fn server_to_pb(server: &Server) -> v1::BalancerServer {
    v1::BalancerServer {
        service: server.service.clone(),
        app: server.app.as_ref().map(ToString::to_string).unwrap_or_default(),
        node: server.node_name.clone(),
        node_id: server.node.0,
        address: server.address.to_string(),
        wanted: desired_state(server.desired).into(),
        seen: server.observed.into(),
    }
}

fn server(server: v1::BalancerServer) -> Result<Server, MalformedMessage> {
    let address = server.address.parse();
    let unknown = |state: &str| MalformedMessage(format!("unknown state {state}"));
    Ok(Server {
        address: address.map_err(|_| MalformedMessage(format!("{} is not an address", server.address)))?,
        app: optional_app_name(&server.app)?,
        node: NodeId(server.node_id),
        desired: match server.wanted().ok_or_else(|| unknown(&server.wanted))? {
            state::DesiredServerState::Ready => EndpointState::Ready,
            state::DesiredServerState::Drain => EndpointState::Drain,
            state::DesiredServerState::Down => EndpointState::Down,
            state::DesiredServerState::Unknown => EndpointState::Unknown,
        },
        observed: server.seen().ok_or_else(|| unknown(&server.seen))?,
        node_name: server.node,
        service: server.service,
    })
}

fn client_to_pb(client: &Client) -> v1::BalancerClient {
    v1::BalancerClient {
        id: client.id.clone(),
        by: client.connected_via.clone(),
        r#type: client.kind.clone(),
        sent: client.sent.clone(),
        acknowledged: client.acknowledged.clone(),
        error: client.error.clone(),
    }
}

fn state_to_pb(state: EndpointState) -> v1::service::State {
    match state {
        EndpointState::Ready => v1::service::State::Ready,
        EndpointState::Drain => v1::service::State::Drain,
        EndpointState::Down | EndpointState::Silent => v1::service::State::Down,
        EndpointState::Unknown => v1::service::State::Unknown,
    }
}

fn state(number: i32) -> Result<EndpointState, MalformedMessage> {
    match v1::service::State::try_from(number) {
        Ok(v1::service::State::Ready) => Ok(EndpointState::Ready),
        Ok(v1::service::State::Drain) => Ok(EndpointState::Drain),
        Ok(v1::service::State::Down) => Ok(EndpointState::Down),
        Ok(v1::service::State::Unknown) => Ok(EndpointState::Unknown),
        Ok(v1::service::State::Unspecified) | Err(_) => {
            Err(MalformedMessage(format!("unknown state {number}")))
        }
    }
}

pub(super) fn desired_state(state: EndpointState) -> state::DesiredServerState {
    match state {
        EndpointState::Ready => state::DesiredServerState::Ready,
        EndpointState::Drain => state::DesiredServerState::Drain,
        EndpointState::Down | EndpointState::Silent => state::DesiredServerState::Down,
        EndpointState::Unknown => state::DesiredServerState::Unknown,
    }
}

fn balancer_state(health: Health) -> state::BalancerState {
    match health {
        Health::Unknown => state::BalancerState::Unknown,
        Health::InSync => state::BalancerState::InSync,
        Health::Drifting => state::BalancerState::Drifting,
        Health::Failing => state::BalancerState::Failing,
        Health::Waiting => state::BalancerState::Waiting,
        Health::Polling => state::BalancerState::Polling,
    }
}

fn non_empty_or(text: String, default: &str) -> String {
    if text.is_empty() { default.to_owned() } else { text }
}

fn port(number: u32) -> Result<u16, MalformedMessage> {
    u16::try_from(number).map_err(|_| MalformedMessage(format!("{number} is not a port")))
}

fn app_name(name: &str) -> Result<AppName, MalformedMessage> {
    AppName::parse(name).map_err(|err| MalformedMessage(err.to_string()))
}

fn optional_app_name(name: &str) -> Result<Option<AppName>, MalformedMessage> {
    (!name.is_empty()).then(|| app_name(name)).transpose()
}

pub fn protocol_to_text(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Http => "http",
        Protocol::Udp => "udp",
    }
}
