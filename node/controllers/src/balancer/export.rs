//! Generates configuration for an external load balancer from the apps' listeners (services) and the nodes that serve
//! them. Performs no I/O.
//!
//! By default the output is a complete file, meant as a starting point. With `servers_only`, it has only the parts that
//! depend on the nodes, to be included in or loaded alongside a file that the user maintains.
//!
//! The PROXY protocol, which passes on the client address, is enabled only for listeners that accept it. Other
//! listeners would treat its header as client data.

use std::fmt::Write as _;

use flotilla_spec::ProxyMode;
use serde_json::{Value, json};

use super::{
    convert::protocol_to_text,
    desired::{Endpoint, EndpointState, Service},
};

mod prometheus;

pub use prometheus::prometheus_sd;

/// A configuration exported for an external system such as a load balancer, with notes for the user.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Export {
    pub text: String,
    pub notes: Vec<String>,
}

/// Returns a note for each app listener that cannot see client addresses behind an external load balancer. Used when
/// the load balancer's configuration is exported in a format that does not support comments.
pub fn client_address_notes(services: &[Service]) -> Vec<String> {
    let hidden = services.iter().filter(|service| !service.accepts_proxy_protocol());
    hidden.map(|service| client_address_note(service).join(" ")).collect()
}

/// Returns a note to include in an exported load balancer configuration. The note warns that the app sees the
/// balancer's address instead of the client's, and lists the steps to enable the PROXY protocol. These steps drop no
/// connections, because the app first switches to the mode `accept`, which allows connections both with and without a
/// PROXY header.
fn client_address_note(service: &Service) -> Vec<String> {
    if service.is_udp() {
        return vec![format!("`{}` is UDP: it sees the balancer's address, not the client's.", service.name)];
    }
    vec![
        format!(
            "`{}` takes no PROXY headers: it sees the balancer's address, not the client's.",
            service.name
        ),
        "To pass the client's: `proxy_protocol = \"accept\"` and `trusted_proxies` in its `listen`,"
            .to_owned(),
        "then this export again, then `proxy_protocol = \"require\"`.".to_owned(),
    ]
}

/// If a service does not accept PROXY protocol headers, writes a comment into the exported configuration that says that
/// its app does not see client addresses.
fn write_client_address_comment(service: &Service, indent: &str, text: &mut String) {
    if !service.accepts_proxy_protocol() {
        for line in client_address_note(service) {
            let _infallible = writeln!(text, "{indent}# {line}");
        }
    }
}

pub fn haproxy(services: &[Service], servers_only: bool) -> String {
    let mut text = String::new();
    if !servers_only {
        text += "\
# Written by `flotilla balancer export haproxy`: where the apps served when it was written.
# Check it with: haproxy -c -f FILE
global
    log stdout format raw local0

defaults
    mode tcp
    log global
    option tcplog
    option dontlognull
    timeout connect 2s
    timeout client 15m
    timeout server 15m
    # A connection that one node refuses goes to another, before the client sees anything.
    retries 2
    option redispatch 1
";
    }
    for service in services {
        let Service { name, port, endpoints, .. } = service;
        if service.is_udp() {
            let _infallible = writeln!(
                text,
                "\n# `{name}` is left out: it is UDP, which HAProxy does not balance. nginx and Envoy do."
            );
            continue;
        }
        if !servers_only && *port != 0 {
            let _infallible =
                write!(text, "\nfrontend {name}\n    bind :{port}\n    default_backend {name}\n");
        }
        let _infallible = write!(
            text,
            "\nbackend {name}\n    balance leastconn\n    default-server check inter 1s fall 2 rise 2\n"
        );
        write_client_address_comment(service, "    ", &mut text);
        // Use the same server names as when servers are added through the runtime API.
        let [suffix, header] =
            if service.accepts_proxy_protocol() { [".proxy", " send-proxy-v2"] } else { ["", ""] };
        for endpoint in endpoints {
            let Endpoint { node_name, address, weight, state, .. } = endpoint;
            // A server with weight 0 keeps its sessions and gets no new ones.
            let server_options = match state {
                EndpointState::Ready | EndpointState::Unknown => format!("weight {weight}"),
                EndpointState::Drain => "weight 0".to_owned(),
                EndpointState::Down => format!("weight {weight} disabled"),
            };
            let _infallible =
                writeln!(text, "    server flotilla-{node_name}{suffix} {address} {server_options}{header}");
        }
    }
    text
}

pub fn nginx(services: &[Service], servers_only: bool) -> String {
    let mut text = String::new();
    let mut indent = "";
    if !servers_only {
        indent = "    ";
        text += "\
# Written by `flotilla balancer export nginx`: where the apps served when it was written.
# Check it with: nginx -t -c FILE. Debian has the stream module apart: put
# `load_module /usr/lib/nginx/modules/ngx_stream_module.so;` first.
worker_processes auto;
worker_rlimit_nofile 100000;

events {
    worker_connections 50000;
}

stream {
";
    }
    for service in services {
        let Service { name, port, endpoints, .. } = service;
        match (service.accepts_proxy_protocol(), servers_only) {
            (true, true) => {
                let _infallible = writeln!(
                    text,
                    "# `{name}` takes PROXY headers: `proxy_protocol on;` in the server with `proxy_pass {name};`."
                );
            }
            (true, false) => {}
            (false, _) => write_client_address_comment(service, indent, &mut text),
        }
        let _infallible = write!(text, "{indent}upstream {name} {{\n{indent}    least_conn;\n");
        // nginx rejects an upstream without servers, so add a placeholder that is marked down.
        if endpoints.is_empty() {
            let _infallible = writeln!(text, "{indent}    server 127.0.0.1:1 down;");
        }
        for Endpoint { address, weight, state, .. } in endpoints {
            let down = match state {
                EndpointState::Ready | EndpointState::Unknown => "",
                EndpointState::Drain | EndpointState::Down => " down",
            };
            let _infallible = writeln!(
                text,
                "{indent}    server {address} weight={weight} max_fails=1 fail_timeout=5s{down};"
            );
        }
        let _infallible = writeln!(text, "{indent}}}");
        if !servers_only && *port != 0 && service.is_udp() {
            let _infallible = write!(
                text,
                "    server {{
        # With `proxy_responses 1;` each datagram with one answer goes its own way, as DNS wants it.
        listen {port} udp reuseport;
        proxy_pass {name};
        proxy_timeout 1m;
    }}
"
            );
        } else if !servers_only && *port != 0 {
            let header = if service.accepts_proxy_protocol() { "        proxy_protocol on;\n" } else { "" };
            let _infallible = write!(
                text,
                "    server {{
        listen {port} backlog=4096;
        proxy_pass {name};
{header}        proxy_connect_timeout 2s;
        proxy_next_upstream on;
        proxy_timeout 15m;
    }}
"
            );
        }
    }
    if !servers_only {
        text += "}\n";
    }
    text
}

/// Renders Envoy configuration for load balancing across the fleet: a static bootstrap or, if `servers_only` is set,
/// only the endpoints, as a file that Envoy loads through `path_config_source`.
pub fn envoy(services: &[Service], servers_only: bool) -> String {
    let document = match servers_only {
        true => {
            let resources = services.iter().map(|service| {
                let mut assignment = load_assignment(service);
                assignment["@type"] =
                    json!("type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment");
                assignment
            });
            json!({ "resources": resources.collect::<Vec<_>>() })
        }
        false => json!({
            "static_resources": {
                "listeners": services.iter().filter(|service| service.port != 0).map(listener).collect::<Vec<_>>(),
                "clusters": services.iter().map(cluster).collect::<Vec<_>>(),
            }
        }),
    };
    pretty(&document)
}

fn udp_listener(service: &Service) -> Value {
    let type_url =
        |kind: &str| format!("type.googleapis.com/envoy.extensions.filters.udp.udp_proxy.v3.{kind}");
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

fn listener(service: &Service) -> Value {
    if service.is_udp() {
        return udp_listener(service);
    }
    json!({
        "name": service.name,
        "address": { "socket_address": { "address": "0.0.0.0", "port_value": service.port } },
        "filter_chains": [{
            "filters": [{
                "name": "envoy.filters.network.tcp_proxy",
                "typed_config": {
                    "@type": "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy",
                    "stat_prefix": service.name,
                    "cluster": service.name,
                    "idle_timeout": "900s",
                    "max_connect_attempts": 3,
                },
            }],
        }],
    })
}

fn cluster(service: &Service) -> Value {
    let mut cluster = json!({
        "name": service.name,
        "type": "STATIC",
        "lb_policy": "LEAST_REQUEST",
        "connect_timeout": "2s",
        // Otherwise Envoy sends to nodes that drain or are down as soon as fewer than half of them are healthy.
        "common_lb_config": { "healthy_panic_threshold": { "value": 0.0 } },
        "load_assignment": load_assignment(service),
    });
    if service.accepts_proxy_protocol() {
        cluster["transport_socket"] = json!({
            "name": "envoy.transport_sockets.upstream_proxy_protocol",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport",
                "config": { "version": "V2" },
                "transport_socket": {
                    "name": "envoy.transport_sockets.raw_buffer",
                    "typed_config": {
                        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer",
                    },
                },
            },
        });
    }
    cluster
}

fn load_assignment(service: &Service) -> Value {
    let endpoints: Vec<Value> = service
        .endpoints
        .iter()
        .map(|endpoint| {
            let status = match endpoint.state {
                EndpointState::Ready | EndpointState::Unknown => "HEALTHY",
                EndpointState::Drain => "DRAINING",
                EndpointState::Down => "UNHEALTHY",
            };
            json!({
                "endpoint": { "address": { "socket_address": {
                    "address": endpoint.address.ip().to_string(),
                    "port_value": endpoint.address.port(),
                } } },
                "health_status": status,
                "load_balancing_weight": endpoint.weight,
            })
        })
        .collect();
    let groups = if endpoints.is_empty() { json!([]) } else { json!([{ "lb_endpoints": endpoints }]) };
    json!({ "cluster_name": service.name, "endpoints": groups })
}

pub fn service_list(services: &[Service], index: u64) -> String {
    let services: Vec<Value> = services
        .iter()
        .map(|service| {
            let endpoints: Vec<Value> = service
                .endpoints
                .iter()
                .map(|endpoint| {
                    json!({
                        "node": endpoint.node_name,
                        "address": endpoint.address.ip().to_string(),
                        "port": endpoint.address.port(),
                        "weight": endpoint.weight,
                        "state": match endpoint.state {
                            EndpointState::Ready => "ready",
                            EndpointState::Drain => "drain",
                            EndpointState::Down => "down",
                            EndpointState::Unknown => "unknown",
                        },
                        "generation": endpoint.generation.0,
                    })
                })
                .collect();
            json!({
                "name": service.name,
                "app": service.app.as_str(),
                "port": service.port,
                "protocol": protocol_to_text(service.protocol),
                "proxyProtocol": match service.proxy_protocol {
                    ProxyMode::Off => "off",
                    ProxyMode::Accept => "accept",
                    ProxyMode::Require => "require",
                },
                "endpoints": endpoints,
            })
        })
        .collect();
    pretty(&json!({ "apiVersion": "flotilla/v1", "kind": "ServiceList", "index": index, "items": services }))
}

fn pretty(document: &Value) -> String {
    let mut text = serde_json::to_string_pretty(document).expect("a Value has string keys");
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{GenerationId, NodeId};
    use flotilla_spec::{AppName, Protocol, ProxyMode};

    use super::*;

    fn service() -> Service {
        let endpoint = |node: u8, state| Endpoint {
            node: NodeId(node.into()),
            node_name: format!("n{node}"),
            address: ([10, 0, 0, node], 8080).into(),
            weight: 100,
            state,
            generation: GenerationId(7),
        };
        Service {
            name: "web".to_owned(),
            app: AppName::parse("web").unwrap(),
            port: 8080,
            protocol: Protocol::Tcp,
            proxy_protocol: ProxyMode::Off,
            endpoints: vec![
                endpoint(1, EndpointState::Ready),
                endpoint(2, EndpointState::Drain),
                endpoint(3, EndpointState::Down),
            ],
        }
    }

    #[test]
    fn every_format_includes_the_state_of_each_endpoint() {
        let with_proxy_protocol = Service { proxy_protocol: ProxyMode::Require, ..service() };
        assert_eq!(
            haproxy(std::slice::from_ref(&with_proxy_protocol), true),
            "
backend web
    balance leastconn
    default-server check inter 1s fall 2 rise 2
    server flotilla-n1.proxy 10.0.0.1:8080 weight 100 send-proxy-v2
    server flotilla-n2.proxy 10.0.0.2:8080 weight 0 send-proxy-v2
    server flotilla-n3.proxy 10.0.0.3:8080 weight 100 disabled send-proxy-v2
"
        );
        assert_eq!(
            nginx(std::slice::from_ref(&with_proxy_protocol), true),
            "# `web` takes PROXY headers: `proxy_protocol on;` in the server with `proxy_pass web;`.
upstream web {
    least_conn;
    server 10.0.0.1:8080 weight=100 max_fails=1 fail_timeout=5s;
    server 10.0.0.2:8080 weight=100 max_fails=1 fail_timeout=5s down;
    server 10.0.0.3:8080 weight=100 max_fails=1 fail_timeout=5s down;
}
"
        );
        let envoy: Value = serde_json::from_str(&envoy(&[with_proxy_protocol], true)).unwrap();
        let hosts = &envoy["resources"][0]["endpoints"][0]["lb_endpoints"];
        let statuses: Vec<&Value> = (0..3).map(|host| &hosts[host]["health_status"]).collect();
        assert_eq!(statuses, ["HEALTHY", "DRAINING", "UNHEALTHY"]);
    }

    #[test]
    fn udp_services_are_exported_only_for_nginx_and_envoy() {
        let dns = Service { name: "dns".to_owned(), protocol: Protocol::Udp, port: 53, ..service() };
        let services = [dns, service()];
        let text = haproxy(&services, false);
        assert!(text.contains("# `dns` is left out: it is UDP") && !text.contains("backend dns"), "{text}");
        let text = nginx(&services, false);
        assert!(text.contains("listen 53 udp reuseport;") && text.contains("upstream dns {"), "{text}");
        let text = envoy(&services, false);
        assert!(text.contains("udp_proxy.v3.Route") && text.contains("tcp_proxy.v3.TcpProxy"), "{text}");
    }

    #[test]
    fn proxy_headers_are_sent_if_accepted_and_otherwise_a_note_explains_how_to_enable_them() {
        let with_mode = |mode| Service { proxy_protocol: mode, ..service() };
        for (mode, sends) in [(ProxyMode::Off, false), (ProxyMode::Accept, true), (ProxyMode::Require, true)]
        {
            let services = [with_mode(mode)];
            let whole = [haproxy(&services, false), nginx(&services, false), envoy(&services, false)];
            for (text, header) in
                whole.iter().zip([" send-proxy-v2\n", "proxy_protocol on;", "upstream_proxy_protocol"])
            {
                assert_eq!(text.contains(header), sends, "{mode:?}: {text}");
            }
            for text in &whole[..2] {
                let advice = text.contains("# To pass the client's: `proxy_protocol = \"accept\"`");
                assert_eq!(advice, !sends, "{mode:?}: {text}");
            }
            assert_eq!(client_address_notes(&services).is_empty(), sends);
            // Panic mode is off, so draining or down nodes get no traffic, however many there are.
            assert!(whole[2].contains("healthy_panic_threshold"));
        }
    }
}
