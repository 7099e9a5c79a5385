//! Renders the configuration of nginx's stream module, which has no active health checks.

use std::fmt::Write as _;

use super::{
    Export, client_address_comment,
    layout::{Backend, Layout},
};
use crate::balancer::desired::{Endpoint, EndpointState, Service};

const HEAD: &str = "\
# Written by `flotilla balancer export nginx`. Export it again when a node or a port is added.
# Check it with: nginx -t -c FILE. Debian has the stream module apart: put
# `load_module /usr/lib/nginx/modules/ngx_stream_module.so;` first.
worker_processes auto;
worker_rlimit_nofile 100000;

events {
    worker_connections 50000;
}

stream {
";

/// `is_placed` says whether a port has an app that need not run on all nodes.
pub(super) fn complete(layout: &Layout<'_>, is_placed: impl Fn(&Service) -> bool) -> Export {
    let mut body = String::new();
    for backend in &layout.backends {
        body += &client_address_comment(backend.service, "");
        // nginx finds a node that is down by itself, and the file must not keep it out after its return.
        let state_of = |endpoint: &Endpoint| match endpoint.state {
            EndpointState::Silent => EndpointState::Ready,
            state @ (EndpointState::Ready
            | EndpointState::Drain
            | EndpointState::Down
            | EndpointState::Unknown) => state,
        };
        body += &upstream(backend, state_of);
    }
    body.extend(layout.frontends().map(|port| server(port, layout.idle_hours)));
    let body: String = body.lines().flat_map(|line| ["    ", line, "\n"]).collect();
    let pinned = layout
        .backends
        .iter()
        .filter(|Backend { service, .. }| service.app.is_some() || service.is_udp() && is_placed(service));
    let pinned = pinned.map(|Backend { service, .. }| {
        format!(
            "`{}` lists the nodes that its app runs on now, and nginx cannot follow when the app moves. Keep the file \
             current with --watch and --exec.",
            service.name
        )
    });
    Export { text: format!("{HEAD}{body}}}\n"), notes: pinned.collect() }
}

pub(super) fn upstreams<'a>(services: impl Iterator<Item = &'a Service>) -> String {
    let render = |service: &Service| {
        let name = &service.name;
        let comment = match service.accepts_proxy_protocol() {
            true => format!(
                "# `{name}` takes PROXY headers: `proxy_protocol on;` in the server with `proxy_pass {name};`.\n"
            ),
            false => client_address_comment(service, ""),
        };
        comment + &upstream(&Backend::current(service), |endpoint| endpoint.state)
    };
    services.map(render).collect()
}

fn upstream(backend: &Backend<'_>, state_of: impl Fn(&Endpoint) -> EndpointState) -> String {
    let service = backend.service;
    if backend.servers.is_empty() {
        // nginx rejects an upstream without servers.
        return format!("upstream {} {{\n    least_conn;\n    server 127.0.0.1:1 down;\n}}\n", service.name);
    }
    let (mut servers, mut backups) = (String::new(), String::new());
    for endpoint @ Endpoint { address, weight, .. } in backend.servers.iter().map(|server| &server.endpoint) {
        let down = match state_of(endpoint) {
            EndpointState::Ready | EndpointState::Unknown => "",
            EndpointState::Drain | EndpointState::Down | EndpointState::Silent => " down",
        };
        let _infallible =
            writeln!(servers, "    server {address} weight={weight} max_fails=1 fail_timeout=5s{down};");
        // nginx skips a restarted node until `fail_timeout` has passed, even if the others have stopped meanwhile.
        // A silent node may return while there is no leader to update the file.
        if down.is_empty() || endpoint.state == EndpointState::Silent && !service.is_udp() {
            let _infallible = writeln!(backups, "    server {address} max_fails=0 backup;");
        }
    }
    format!("upstream {} {{\n    least_conn;\n{servers}{backups}}}\n", service.name)
}

fn server(service: &Service, idle_hours: u64) -> String {
    let (name, port) = (&service.name, service.port);
    if service.is_udp() {
        return format!(
            "server {{
    # nginx has no checks and does not resend, so some datagrams are lost while a node restarts.
    # With `proxy_responses 1;` each datagram with one answer goes its own way, as DNS wants it.
    listen {port} udp reuseport;
    proxy_pass {name};
    proxy_timeout 1m;
}}
"
        );
    }
    let header = if service.accepts_proxy_protocol() { "    proxy_protocol on;\n" } else { "" };
    format!(
        "server {{
    listen {port} backlog=4096;
    proxy_pass {name};
{header}    proxy_connect_timeout 2s;
    proxy_next_upstream on;
    proxy_timeout {idle_hours}h;
    # Needs nginx 1.21.4.
    proxy_half_close on;
}}
"
    )
}
