//! The names under which load balancers know the ports of the fleet. Performs no I/O.
//!
//! | Name | Nodes |
//! |---|---|
//! | `tcp_443`, `udp_53` | those that serve the port, for whichever apps |
//! | `tcp_443.shop` | the same, under the name of one of its apps |
//! | `tcp_auto.shop`, `tcp_auto2.shop` | those that serve the app, at its first or second port that the fleet allocates |
//!
//! App names contain neither `_` nor `.`, so the names are unique.

use flotilla_raft_store::PortId;
use flotilla_spec::{AppName, AppSpec, Protocol, ProxyMode};

use super::local::{Subject, parse_port};

/// Returns the name of a port with all its apps.
pub(super) fn of_port(port: PortId) -> String {
    format!("{}_{}", transport(port), port.number)
}

/// Returns the name of one app on a port of the listener `spec.listen[entry]`.
pub(super) fn of_app_port(spec: &AppSpec, entry: usize, port: PortId) -> String {
    let listen = &spec.listen[entry];
    if listen.port != 0 {
        return format!("{}.{}", of_port(port), spec.name);
    }
    let has_transport = |other| super::readiness::ports_of(other, 0).any(|other| other.is_udp == port.is_udp);
    match spec.listen[..entry].iter().filter(|other| other.port == 0 && has_transport(other)).count() {
        0 => format!("{}_auto.{}", transport(port), spec.name),
        earlier => format!("{}_auto{}.{}", transport(port), earlier + 1, spec.name),
    }
}

/// Returns all names of the listener `spec.listen[entry]`.
pub(super) fn of_listener(spec: &AppSpec, entry: usize) -> [String; 2] {
    let port = PortId::of(&spec.listen[entry], spec.listen[entry].port);
    [of_port(port), of_app_port(spec, entry, port)]
}

/// Returns all names of the TCP ports of an app that take no PROXY header.
pub(crate) fn without_proxy_header(spec: &AppSpec) -> Vec<String> {
    let plain = spec.listen.iter().enumerate().filter(|(_, listen)| listen.proxy_protocol == ProxyMode::Off);
    let tcp = plain.filter(|(_, listen)| listen.protocol != Protocol::Udp);
    tcp.flat_map(|(entry, _)| of_listener(spec, entry)).collect()
}

/// Returns what the name of a backend or of an app stands for. It need not be served.
pub(super) fn parse(name: &str) -> Option<Subject> {
    let Some((transport, rest)) = name.split_once('_') else {
        return AppName::parse(name).ok().map(Subject::App);
    };
    let (number, app) = rest.split_once('.').map_or((rest, None), |(number, app)| (number, Some(app)));
    let port = parse_port(&format!("{transport}:{number}"))?;
    Some(Subject::new(app.map(AppName::parse).transpose().ok()?, Some(port)))
}

fn transport(port: PortId) -> &'static str {
    if port.is_udp { "udp" } else { "tcp" }
}
