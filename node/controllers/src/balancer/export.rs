//! Generates configuration for an external load balancer. Performs no I/O.
//!
//! By default the output is a complete file that lists the nodes and checks each of them, so it stays right as apps and
//! nodes come and go. With `servers_only`, it has only the servers of each service in their current state, to be
//! included in a file that the user maintains, and written again after each change.
//!
//! The PROXY protocol, which passes on the client address, is enabled only for ports that accept it. Others would treat
//! its header as client data.

use std::net::IpAddr;

use flotilla_raft_store::Fleet;
use flotilla_spec::ProxyMode;
use serde_json::{Value, json};

use super::{
    convert::{desired_state, protocol_to_text},
    desired::{Endpoint, Service},
    groups::Selection,
};

mod envoy;
mod haproxy;
mod layout;
mod nginx;
mod prometheus;
mod warnings;

use layout::Layout;
pub use prometheus::prometheus_sd;
pub use warnings::export_warnings;

/// A configuration exported for an external system such as a load balancer, with notes for the user.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Export {
    pub text: String,
    pub notes: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
pub enum Program {
    Haproxy,
    Nginx,
    Envoy,
}

/// Renders a complete configuration file. `services` are those of `selection`.
pub fn complete(program: Program, fleet: &Fleet, selection: Selection<'_>, services: &[Service]) -> Export {
    // On another machine such a server is the load balancer itself, which would connect to its own frontend without end.
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    let is_local = |endpoint: &Endpoint| {
        let node = fleet.members.get(&endpoint.node).and_then(|member| member.traffic_address.parse().ok());
        is_loopback(endpoint.address.ip()) && !node.is_some_and(is_loopback)
    };
    let (local, services): (Vec<_>, Vec<_>) =
        services.iter().cloned().partition(|service| service.endpoints.iter().any(is_local));
    let mut export = match program {
        Program::Haproxy => haproxy::complete(&Layout::with_checks(fleet, selection, &services)),
        Program::Nginx => nginx::complete(&Layout::without_checks(fleet, selection, &services), |port| {
            services.iter().any(|one| one.port_id() == port.port_id() && layout::is_restricted(fleet, one))
        }),
        Program::Envoy => envoy::complete(&Layout::with_checks(fleet, selection, &services)),
    };
    let names = local.iter().filter(|service| service.is_primary()).map(|service| &service.name);
    export.notes.extend(names.map(|name| format!("`{name}` is left out: it listens on a loopback address.")));
    export
}

/// Renders the servers of each port.
pub fn servers_only(program: Program, services: &[Service]) -> Export {
    let services = layout::with_apps(services).into_iter().filter(|service| service.is_primary());
    match program {
        Program::Haproxy => Export { text: haproxy::backends(services), notes: Vec::new() },
        Program::Nginx => Export { text: nginx::upstreams(services), notes: Vec::new() },
        Program::Envoy => envoy::load_assignments(services),
    }
}

/// Renders the services as JSON: those of single apps in `items`, and all of them in `ports`.
pub fn service_list(services: &[Service], index: u64) -> String {
    let services = layout::with_apps(services);
    let items = Vec::from_iter(services.iter().copied().filter(|one| one.app.is_some()).map(service_to_json));
    let ports = Vec::from_iter(services.into_iter().map(service_to_json));
    pretty(
        &json!({ "apiVersion": "flotilla/v1", "kind": "ServiceList", "index": index, "items": items, "ports": ports }),
    )
}

fn service_to_json(service: &Service) -> Value {
    let endpoints = service.endpoints.iter().map(|endpoint| {
        json!({
            "node": endpoint.node_name,
            "address": endpoint.address.ip().to_string(),
            "port": endpoint.address.port(),
            "weight": endpoint.weight,
            "state": desired_state(endpoint.state).name(),
            "generation": endpoint.generation.0,
        })
    });
    json!({
        "name": service.name,
        "app": service.app.as_ref().map(|app| app.as_str()),
        "port": service.port,
        "protocol": protocol_to_text(service.protocol),
        "proxyProtocol": match service.proxy_protocol {
            ProxyMode::Off => "off",
            ProxyMode::Accept => "accept",
            ProxyMode::Require => "require",
        },
        "endpoints": endpoints.collect::<Vec<_>>(),
    })
}

/// Returns the lines of a note for a service whose apps see the balancer's address instead of the client's. Its steps
/// drop no connections, because the mode `accept` allows connections both with and without a PROXY header.
fn client_address_note(service: &Service) -> Vec<String> {
    let name = &service.name;
    match (service.accepts_proxy_protocol(), service.is_udp()) {
        (true, _) => Vec::new(),
        (false, true) => vec![format!("`{name}` is UDP: it sees the balancer's address, not the client's.")],
        (false, false) => vec![
            format!("`{name}` takes no PROXY headers: it sees the balancer's address, not the client's."),
            "To pass the client's: `proxy_protocol = \"accept\"` and `trusted_proxies` in a `[[port]]` table,"
                .to_owned(),
            "then this export again, then `proxy_protocol = \"require\"`.".to_owned(),
        ],
    }
}

fn client_address_comment(service: &Service, indent: &str) -> String {
    client_address_note(service).iter().flat_map(|line| [indent, "# ", line, "\n"]).collect()
}

fn pretty(document: &Value) -> String {
    let mut text = serde_json::to_string_pretty(document).expect("a Value has string keys");
    text.push('\n');
    text
}

#[cfg(test)]
mod tests;
