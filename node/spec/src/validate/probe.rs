//! Validates probes: their names, the fields that each type allows, and the port that they connect to.

use std::collections::BTreeSet;

use super::{Findings, check::validate_http, route::is_route_name};
use crate::{
    AppSpec, Listen, Probe, ProbeType, Protocol,
    diagnostic::{CONTRADICTION, DUPLICATE, MISSING, TOO_LARGE, UNKNOWN_NAME, WRONG_VALUE},
    table::Table as _,
};

/// Maximum number of readiness and liveness probes per app. Every node runs each of them for as long as it runs the
/// app.
const MAX_PROBES: usize = 16;
/// Maximum size of the text that a health probe sends or expects in the response, in bytes. Every config generation
/// keeps it in memory.
const MAX_TEXT_BYTES: usize = 4_096;
const MAX_ARGUMENTS: usize = 64;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    if spec.probe.len() > MAX_PROBES {
        let message = format!("too many probes: {}; the limit is {MAX_PROBES}", spec.probe.len());
        findings.add("probe", TOO_LARGE, message);
    }
    let mut names = BTreeSet::new();
    for (index, probe) in spec.probe.iter().enumerate() {
        let at = format!("probe[{index}]");
        let name = &probe.name;
        if name.is_empty() {
            findings.add(&at, MISSING, "the probe has no name").help("write `name = \"smoke\"`");
        } else if !is_route_name(name) {
            let message = format!("`{name}` is not a probe name: 1 to 63 of a-z, 0-9, `-` and `_`");
            findings.add(&format!("{at}.name"), WRONG_VALUE, message);
        } else if !names.insert(name) {
            findings.add(&format!("{at}.name"), DUPLICATE, format!("another probe is named `{name}` too"));
        }
        validate_probe(&at, probe, &spec.listen, findings);
    }
}

fn validate_probe(at: &str, probe: &Probe, listen: &[Listen], findings: &mut Findings) {
    let field = |name: &str| format!("{at}.{name}");
    probe.check_ranges(at, findings);
    for (name, text) in [("send", &probe.send), ("body", &probe.body), ("service", &probe.service)] {
        if text.len() > MAX_TEXT_BYTES {
            let message =
                format!("the probe's `{name}` is {} bytes long; the limit is {MAX_TEXT_BYTES}", text.len());
            findings.add(&field(name), TOO_LARGE, message);
        }
    }
    match probe.ask {
        ProbeType::Http => validate_http(at, &probe.path, probe.host.as_deref(), &probe.expect, findings),
        ProbeType::Command => validate_command(&field("command"), &probe.command, findings),
        ProbeType::Tcp | ProbeType::Grpc => {}
    }
    reject_inapplicable_fields(at, probe, findings);
    validate_port(at, probe, listen, findings);
}

/// Rejects fields of a health probe that apply only to another probe type (HTTP, TCP, gRPC or command), because they
/// would be silently ignored.
fn reject_inapplicable_fields(at: &str, probe: &Probe, findings: &mut Findings) {
    use ProbeType::{Command, Grpc, Http, Tcp};
    let default = Probe::default();
    for (name, is_set, types) in [
        ("path", probe.path != default.path, &[Http][..]),
        ("host", probe.host.is_some(), &[Http]),
        ("expect", probe.expect != default.expect, &[Http]),
        ("body", !probe.body.is_empty(), &[Http, Tcp, Command]),
        ("send", !probe.send.is_empty(), &[Tcp]),
        ("service", !probe.service.is_empty(), &[Grpc]),
        ("command", !probe.command.is_empty(), &[Command]),
    ] {
        if is_set && !types.contains(&probe.ask) {
            let message = format!("`{name}` does not apply to a probe of type `{}`", type_name(probe.ask));
            let hints: Vec<_> =
                types.iter().map(|probe_type| format!("`type = \"{}\"`", type_name(*probe_type))).collect();
            findings
                .add(&format!("{at}.{name}"), CONTRADICTION, message)
                .help(&format!("it applies to {}", hints.join(", ")));
        }
    }
}

/// Validates the port that an app's readiness or liveness probe connects to.
fn validate_port(at: &str, probe: &Probe, listen: &[Listen], findings: &mut Findings) {
    let needs_http = probe.ask == ProbeType::Http;
    let is_compatible = |listen: &&Listen| match listen.protocol {
        Protocol::Http => true,
        Protocol::Tcp => !needs_http,
        // Probes need a connection, but a `command` probe can send UDP itself.
        Protocol::Udp => probe.ask == ProbeType::Command,
    };
    match probe.port {
        None if listen.iter().any(|listen| is_compatible(&listen)) || listen.is_empty() => {}
        None if listen.iter().all(|listen| listen.protocol == Protocol::Udp) => {
            let message = "this probe type needs a TCP connection, but every port of this app is UDP";
            findings
                .add(&format!("{at}.type"), CONTRADICTION, message)
                .help("write `type = \"command\"`, with a program that probes over UDP");
        }
        None => {
            let message = "an HTTP probe needs an HTTP port, but this app has none";
            findings.add(&format!("{at}.type"), CONTRADICTION, message).help("write `type = \"tcp\"`");
        }
        Some(port)
            if listen.iter().any(|listen| listen.port == port && port != 0 && is_compatible(&listen)) => {}
        Some(port) => match listen.iter().find(|listen| listen.port == port && port != 0) {
            Some(listen) if listen.protocol == Protocol::Udp => {
                let message = format!("port {port} is UDP, but this probe type needs a TCP connection");
                findings.add(&format!("{at}.port"), CONTRADICTION, message);
            }
            Some(_) => {
                let message = format!("port {port} is plain TCP, but this is an HTTP probe");
                findings.add(&format!("{at}.port"), CONTRADICTION, message);
            }
            None => {
                let message = format!("the app does not listen on port {port}");
                findings
                    .add(&format!("{at}.port"), UNKNOWN_NAME, message)
                    .help("use a port from `listen`, or leave `port` out");
            }
        },
    }
}

fn validate_command(at: &str, command: &[String], findings: &mut Findings) {
    let Some(program) = command.first() else {
        findings
            .add(at, MISSING, "the probe has no command")
            .help("write `command = [\"smoke\"]`, a file in the node's `[probes] commands` folder");
        return;
    };
    // A spec may run only programs from the node's probe directory.
    let plain = program.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    if program.is_empty() || program.starts_with('.') || !plain {
        let message = format!("`{program}` is not the name of a file in the node's probe folder");
        findings.add(at, WRONG_VALUE, message);
    }
    let bytes: usize = command.iter().map(String::len).sum();
    if command.len() > MAX_ARGUMENTS || bytes > MAX_TEXT_BYTES {
        let message = format!(
            "the command is limited to {MAX_ARGUMENTS} arguments and {MAX_TEXT_BYTES} bytes in total"
        );
        findings.add(at, TOO_LARGE, message);
    }
    if command.iter().any(|argument| argument.contains('\0')) {
        findings.add(at, WRONG_VALUE, "an argument contains a NUL byte");
    }
}

pub(crate) fn type_name(probe_type: ProbeType) -> &'static str {
    match probe_type {
        ProbeType::Http => "http",
        ProbeType::Tcp => "tcp",
        ProbeType::Grpc => "grpc",
        ProbeType::Command => "command",
    }
}
