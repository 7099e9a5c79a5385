//! Renders Envoy's configuration as JSON. That has no comments, so what the user should know is in the notes.

use flotilla_spec::Protocol;
use serde_json::{Value, json};

use super::{
    Export, client_address_note,
    layout::{Backend, Layout, Server},
    pretty,
};
use crate::balancer::desired::{EndpointState, Service};

const TYPES: &str = "type.googleapis.com/envoy";

/// Renders a static bootstrap.
pub(super) fn complete(layout: &Layout<'_>) -> Export {
    let document = json!({
        "static_resources": {
            "listeners": layout.frontends().map(|one| listener(one, layout.idle_hours)).collect::<Vec<_>>(),
            "clusters": layout.backends.iter().map(|one| cluster(one, layout)).collect::<Vec<_>>(),
        }
    });
    let notes = layout.backends.iter().filter_map(|backend| note(backend.service));
    let notes = notes.chain(layout.unchecked.clone());
    Export { text: pretty(&document), notes: notes.collect() }
}

/// Renders a file that Envoy loads through `path_config_source`.
pub(super) fn load_assignments<'a>(services: impl Iterator<Item = &'a Service>) -> Export {
    let (mut resources, mut notes) = (Vec::new(), Vec::new());
    for service in services {
        let mut assignment = load_assignment(&Backend::current(service));
        assignment["@type"] = json!(format!("{TYPES}.config.endpoint.v3.ClusterLoadAssignment"));
        resources.push(assignment);
        notes.extend(note(service));
    }
    Export { text: pretty(&json!({ "resources": resources })), notes }
}

fn note(service: &Service) -> Option<String> {
    Some(client_address_note(service).join(" ")).filter(|note| !note.is_empty())
}

fn listener(port: &Service, idle_hours: u64) -> Value {
    if port.is_udp() {
        return udp_listener(port);
    }
    let filter = json!({
        "name": "envoy.filters.network.tcp_proxy",
        "typed_config": {
            "@type": format!("{TYPES}.extensions.filters.network.tcp_proxy.v3.TcpProxy"),
            "stat_prefix": port.name,
            "cluster": port.name,
            "idle_timeout": format!("{}s", idle_hours * 3600),
            "max_connect_attempts": 3,
        },
    });
    json!({
        "name": port.name,
        "address": { "socket_address": { "address": "0.0.0.0", "port_value": port.port } },
        "filter_chains": [{ "filters": [filter] }],
    })
}

fn udp_listener(service: &Service) -> Value {
    let type_url = |kind: &str| format!("{TYPES}.extensions.filters.udp.udp_proxy.v3.{kind}");
    let route = json!({ "@type": type_url("Route"), "cluster": service.name });
    json!({
        "name": service.name,
        "address": { "socket_address": {
            "protocol": "UDP", "address": "0.0.0.0", "port_value": service.port,
        } },
        "listener_filters": [{
            "name": "envoy.filters.udp_listener.udp_proxy",
            "typed_config": {
                "@type": type_url("UdpProxyConfig"),
                "stat_prefix": service.name,
                "matcher": { "on_no_match": { "action": { "name": "route", "typed_config": route } } },
                "idle_timeout": "60s",
            },
        }],
    })
}

fn cluster(backend: &Backend<'_>, layout: &Layout<'_>) -> Value {
    let mut cluster = json!({
        "name": backend.service.name,
        "type": "STATIC",
        "lb_policy": "LEAST_REQUEST",
        "connect_timeout": "2s",
        // Both are 1,024 by default, for all nodes together. The nodes have limits of their own.
        "circuit_breakers": { "thresholds": [{ "max_connections": 1_000_000_000, "max_pending_requests": 1_000_000_000 }] },
        // Otherwise Envoy sends to nodes that drain or are down as soon as fewer than half of them are healthy.
        "common_lb_config": { "healthy_panic_threshold": { "value": 0.0 } },
        "load_assignment": load_assignment(backend),
    });
    let plain = json!({
        "name": "envoy.transport_sockets.raw_buffer",
        "typed_config": { "@type": format!("{TYPES}.extensions.transport_sockets.raw_buffer.v3.RawBuffer") },
    });
    if let Some(mut path) = backend.check.clone() {
        let Service { port, app, .. } = backend.service;
        let is_http = |one: &Service| (one.protocol, &one.port, &one.app) == (Protocol::Http, port, app);
        // Envoy moves the flows of an unhealthy node, which breaks QUIC connections. A degraded node keeps them, and
        // with this factor gets no new ones while 1 % of the nodes are healthy.
        if backend.service.is_udp() && layout.backends.iter().any(|other| is_http(other.service)) {
            path += "&draining=degraded";
            cluster["load_assignment"]["policy"] = json!({ "overprovisioning_factor": 10_000 });
        }
        cluster["health_checks"] = json!([{
            // Otherwise one 503 marks a node down, which is before its replacement is up if an app moves.
            "http_health_check": { "path": path, "retriable_statuses": [{ "start": 503, "end": 504 }] },
            "timeout": "2s",
            "interval": "1s",
            // Otherwise Envoy checks only once a minute until the first client arrives.
            "no_traffic_interval": "1s",
            "unhealthy_threshold": 2,
            "healthy_threshold": 1,
            "transport_socket_match_criteria": { "check": true },
        }]);
        // The admin port takes no PROXY header.
        cluster["transport_socket_matches"] =
            json!([{ "name": "check", "match": { "check": true }, "transport_socket": plain }]);
    }
    if backend.service.accepts_proxy_protocol() {
        cluster["transport_socket"] = json!({
            "name": "envoy.transport_sockets.upstream_proxy_protocol",
            "typed_config": {
                "@type": format!("{TYPES}.extensions.transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport"),
                "config": { "version": "V2" },
                "transport_socket": plain,
            },
        });
    }
    cluster
}

fn load_assignment(Backend { service, servers, .. }: &Backend<'_>) -> Value {
    let socket = |address: std::net::SocketAddr| json!({ "socket_address": { "address": address.ip().to_string(), "port_value": address.port() } });
    let host = |Server { endpoint, admin }: &Server| {
        let status = match endpoint.state {
            EndpointState::Ready | EndpointState::Unknown => "HEALTHY",
            EndpointState::Drain => "DRAINING",
            EndpointState::Down | EndpointState::Silent => "UNHEALTHY",
        };
        let mut host = json!({
            "endpoint": { "address": socket(endpoint.address) },
            "health_status": status,
            "load_balancing_weight": endpoint.weight,
        });
        if let Some(admin) = admin {
            host["endpoint"]["health_check_config"] =
                json!({ "address": socket(*admin), "port_value": admin.port() });
        }
        host
    };
    let hosts: Vec<Value> = servers.iter().map(host).collect();
    let groups = if hosts.is_empty() { json!([]) } else { json!([{ "lb_endpoints": hosts }]) };
    json!({ "cluster_name": service.name, "endpoints": groups })
}
