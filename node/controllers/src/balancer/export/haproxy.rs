//! Renders a `haproxy.cfg`.

use std::fmt::Write as _;

use super::{
    Export, client_address_comment,
    layout::{Backend, Frontend, Layout, Server},
};
use crate::balancer::desired::{Endpoint, EndpointState, Service};

const HEAD: &str = "\
# Written by `flotilla balancer export haproxy`. Export it again when a node or a port is added.
# Check it with: haproxy -c -f FILE
global
    log stdout format raw local0
    # After a reload every server counts as up until its first check.
    max-spread-checks 1ms
    set-var proc.started_ms date(0,ms)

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

/// A node without an app accepts on a port that the app shares, so no retry covers the time until its first check.
const AWAIT_CHECKS: &str = "    # In the second after a reload, clients wait for the first checks.
    tcp-request inspect-delay 500ms
    tcp-request content accept if { date(0,ms),sub(proc.started_ms) -m int lt 0 gt 1000 } || WAIT_END
";

const AWAIT_SNI: &str = "    tcp-request inspect-delay 5s
    tcp-request content accept if { req.ssl_hello_type 1 }
";

/// Browsers open spare connections. One that went to the default backend unread could reach a node without its app.
const AWAIT_HEAD: &str = "    tcp-request inspect-delay 60s
    tcp-request content accept if HTTP
    tcp-request content reject if { req.len eq 0 }
";

pub(super) fn complete(layout: &Layout<'_>) -> Export {
    let mut text = format!("{HEAD}    timeout client {0}h\n    timeout server {0}h\n", layout.idle_hours);
    text.extend(layout.frontends.iter().filter(|frontend| !frontend.port.is_udp()).map(frontend));
    for one in &layout.backends {
        text += &backend(one);
        let is_shared =
            |of: &Frontend<'_>| of.port.port_id() == one.service.port_id() && !of.routes.is_empty();
        if one.check.is_some() && one.service.app.is_some() && layout.frontends.iter().any(is_shared) {
            text += AWAIT_CHECKS;
        }
    }
    let notes = layout.frontends.iter().filter(|one| !one.has_sni && !one.routes.is_empty()).map(|one| {
        format!(
            "Not all apps on port {} run on the same nodes, and without TLS HAProxy reads the host only from HTTP/1 heads \
             below 16 KiB. Give a placed app with gRPC or other HTTP/2 clients TLS, or a port of its own.",
            one.port.port
        )
    });
    Export { text, notes: notes.chain(layout.unchecked.clone()).collect() }
}

pub(super) fn backends<'a>(services: impl Iterator<Item = &'a Service>) -> String {
    services.map(|service| backend(&Backend::current(service))).collect()
}

fn frontend(Frontend { port, has_sni, routes, default }: &Frontend<'_>) -> String {
    // From version 3.3 on, HAProxy rejects a frontend with the name of a backend.
    let mut text = format!(
        "\nfrontend {}_in\n    bind :{}\n    default_backend {}\n",
        port.name, port.port, default.name
    );
    let (await_host, host) =
        if *has_sni { (AWAIT_SNI, "req.ssl_sni") } else { (AWAIT_HEAD, "req.hdr(host),field(1,:),rtrim(.)") };
    if !routes.is_empty() {
        text += "    # Not all apps of this port run on the same nodes.\n";
        text += await_host;
    }
    for (name, backend) in routes {
        let pattern =
            name.strip_prefix('*').map_or_else(|| name.clone(), |suffix| format!("-m end {suffix}"));
        let to = &backend.name;
        // The app may have been deleted, and its host given to another.
        let is_up = if backend.app.is_some() { format!(" {{ nbsrv({to}) gt 0 }}") } else { String::new() };
        let _infallible = writeln!(text, "    use_backend {to} if {{ {host} -i {pattern} }}{is_up}");
    }
    text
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
