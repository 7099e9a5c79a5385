//! Renders a `haproxy.cfg`.

use std::fmt::Write as _;

use super::{
    Export, client_address_comment,
    layout::{Backend, Layout, Server},
};
use crate::balancer::desired::{Endpoint, EndpointState, Service};

const HEAD: &str = "\
# Written by `flotilla balancer export haproxy`. Export it again when a node or a port is added.
# Check it with: haproxy -c -f FILE
global
    log stdout format raw local0
    # After a reload every server counts as up until its first check.
    max-spread-checks 1ms

defaults
    mode tcp
    log global
    option tcplog
    option dontlognull
    timeout connect 2s
    timeout check 2s
    # A connection that one node refuses goes to another, before the client sees anything.
    retries 3
    option redispatch 1
";

pub(super) fn complete(layout: &Layout<'_>) -> Export {
    let mut text = format!("{HEAD}    timeout client {0}h\n    timeout server {0}h\n", layout.idle_hours);
    text.extend(layout.frontends().filter(|port| !port.is_udp()).map(frontend));
    text.extend(layout.backends.iter().map(backend));
    Export { text, notes: Vec::from_iter(layout.unchecked.clone()) }
}

pub(super) fn backends<'a>(services: impl Iterator<Item = &'a Service>) -> String {
    services.map(|service| backend(&Backend::current(service))).collect()
}

fn frontend(Service { name, port, .. }: &Service) -> String {
    // From version 3.3 on, HAProxy rejects a frontend with the name of a backend.
    format!("\nfrontend {name}_in\n    bind :{port}\n    default_backend {name}\n")
}

fn backend(Backend { service, check, servers }: &Backend<'_>) -> String {
    let name = &service.name;
    if service.is_udp() {
        return format!(
            "\n# `{name}` is left out: it is UDP, which HAProxy does not balance. nginx and Envoy do.\n"
        );
    }
    let mut text = format!("\nbackend {name}\n    balance leastconn\n");
    let admin_ports = || servers.iter().filter_map(|server| server.admin).map(|admin| admin.port());
    let common_port = admin_ports().next().filter(|first| admin_ports().all(|port| port == *first));
    if let Some(path) = check {
        let _infallible = writeln!(text, "    option httpchk GET {path}");
        // Unlike `port` on a server line, this also applies to servers that the fleet adds at run time.
        text.extend(common_port.map(|port| format!("    http-check connect port {port}\n")));
    }
    // A node is up sooner than another is down, so an app that moves always has one.
    text += "    default-server check inter 1s fall 2 rise 1\n";
    if check.is_some() {
        // Until its first check a server counts as up, and `leastconn` prefers the ones that refuse.
        let _infallible = writeln!(
            text,
            "    default-server observe layer4 error-limit 1 on-error fail-check\n    retries {}",
            servers.len().max(3)
        );
    }
    text += &client_address_comment(service, "    ");
    // The names are those of servers that are added through the runtime API.
    let [suffix, header] =
        if service.accepts_proxy_protocol() { [".proxy", " send-proxy-v2"] } else { ["", ""] };
    for Server { endpoint: Endpoint { node_name, address, weight, state, .. }, admin } in servers {
        // A server with weight 0 keeps its sessions and gets no new ones.
        let mut options = match state {
            EndpointState::Ready | EndpointState::Unknown => format!("weight {weight}"),
            EndpointState::Drain => "weight 0".to_owned(),
            EndpointState::Down | EndpointState::Silent => format!("weight {weight} disabled"),
        };
        if let Some(admin) = admin.filter(|admin| admin.ip() != address.ip() || common_port.is_none()) {
            let _infallible = write!(options, " addr {} port {}", admin.ip(), admin.port());
        }
        let _infallible =
            writeln!(text, "    server flotilla-{node_name}{suffix} {address} {options}{header}");
    }
    text
}
