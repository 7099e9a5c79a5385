//! Checks ports, and the settings that apply before their protocol begins.

use std::{collections::HashSet, time::Duration};

use super::{
    Findings,
    address::{host_hint, is_host_pattern},
    validate_keepalive,
};
use crate::{
    Certificate, ClientAuth, HTTP3_TAKES_UDP, Listen, Protocol, ProxyMode, RedirectHttps, SocketOptions, Tls,
    diagnostic::{CONTRADICTION, DUPLICATE, MISSING, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    units::format_size,
};

const MAX_LISTENERS: usize = 1_000;
/// Largest number of host names of one port.
const MAX_HOSTS: usize = 25_000;
/// Largest backlog, which is more than any kernel keeps.
const MAX_BACKLOG: u32 = 1 << 20;
const MAX_USER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const BUFFER_BYTES: (u64, u64) = (4 << 10, 64 << 20);
const MAX_CERTIFICATES: usize = 1_000;
/// Length of the name of a protocol, in bytes (RFC 7301 §3.1).
const ALPN_BYTES: std::ops::RangeInclusive<usize> = 1..=255;

pub(super) fn validate(listen: &[Listen], findings: &mut Findings) {
    if listen.is_empty() {
        let help = "name at least one port: `listen = [\"http:8080\"]`";
        findings.add("listen", MISSING, "the app listens nowhere").help(help);
    }
    if listen.len() > MAX_LISTENERS {
        let message = format!("{} ports; an app listens on at most {MAX_LISTENERS}", listen.len());
        findings.add("listen", TOO_LARGE, message);
    }
    let mut seen = HashSet::new();
    for (index, listener) in listen.iter().enumerate() {
        let Listen {
            port,
            address,
            protocol,
            tls,
            proxy_protocol,
            trusted_proxies,
            hosts,
            max_connections: _,
            // UDP has rules of its own, see `udp`.
            answers: _,
            socket,
            redirect_https,
        } = listener;
        let path = format!("listen[{index}]");
        for (index, host) in hosts.iter().enumerate() {
            if !is_host_pattern(host) {
                findings
                    .add(
                        &format!("{path}.hosts[{index}]"),
                        WRONG_VALUE,
                        format!("`{host}` is not a host name"),
                    )
                    .help(&host_hint(host));
            }
        }
        if hosts.len() > MAX_HOSTS {
            let message = format!("{} hosts; a port has at most {MAX_HOSTS}", hosts.len());
            findings.add(&format!("{path}.hosts"), TOO_LARGE, message);
        }
        // Port 0 stands for a new port each time.
        if *port != 0 && !seen.insert((address, port, *protocol == Protocol::Udp)) {
            let message = format!("port {port} is listed twice for the same address");
            findings.add(&format!("{path}.port"), DUPLICATE, message);
        }
        match (proxy_protocol, trusted_proxies.is_empty()) {
            // With `off`, trusted proxies may still name their clients in `X-Forwarded-…`.
            (ProxyMode::Off, _) | (ProxyMode::Accept | ProxyMode::Require, false) => {}
            (ProxyMode::Accept | ProxyMode::Require, true) => findings
                .add(&format!("{path}.proxy_protocol"), MISSING, "nobody is trusted to send PROXY headers")
                .help("name the balancers: `trusted_proxies = [\"10.0.0.0/8\"]`"),
        }
        let is_same_on_udp = |other: &Listen| {
            other.protocol == Protocol::Udp && (other.port, other.address) == (*port, *address)
        };
        if *port != 0 && listener.has_http3() && listen.iter().any(is_same_on_udp) {
            let message = format!("UDP port {port} is listed too, and {HTTP3_TAKES_UDP}");
            findings.add(&format!("{path}.tls.http3"), DUPLICATE, message);
        }
        if *proxy_protocol == ProxyMode::Require && listener.has_http3() {
            let message = "HTTP/3 comes without PROXY headers, and this port requires them";
            findings.add(&format!("{path}.tls.http3"), CONTRADICTION, message);
        }
        validate_socket(&format!("{path}.socket"), socket, findings);
        if *redirect_https != RedirectHttps::Off {
            let path = format!("{path}.redirect_https");
            if *protocol != Protocol::Http || tls.is_some() {
                let message = "only a port of HTTP without TLS sends its clients to https";
                findings.add(&path, CONTRADICTION, message);
            }
            let is_https = |listen: &Listen| listen.protocol == Protocol::Http && listen.tls.is_some();
            if *redirect_https == RedirectHttps::On && !listen.iter().any(is_https) {
                findings
                    .add(&path, MISSING, "no port of this app ends TLS, so nobody knows where https is")
                    .help("listen on \"https:443\" too, or name the port: `redirect_https = 443`");
            }
        }
        if let Some(tls) = tls {
            validate_tls(&format!("{path}.tls"), tls, *protocol, findings);
            if tls.acme && hosts.is_empty() {
                findings
                    .add(
                        &format!("{path}.tls"),
                        MISSING,
                        "certificates are made for names, and there is none",
                    )
                    .help("name the hosts: `hosts = [\"shop.example\"]`");
            }
        }
    }
}

fn validate_socket(path: &str, socket: &SocketOptions, findings: &mut Findings) {
    let SocketOptions { backlog, nodelay: _, keepalive, user_timeout, receive_buffer, send_buffer } = socket;
    findings.check_range(&format!("{path}.backlog"), *backlog, 1..=MAX_BACKLOG);
    findings.check_duration_or_off(&format!("{path}.user_timeout"), *user_timeout, MAX_USER_TIMEOUT);
    if let Some(keepalive) = keepalive {
        validate_keepalive(&format!("{path}.keepalive"), keepalive, findings);
    }
    for (name, bytes) in [("receive_buffer", receive_buffer), ("send_buffer", send_buffer)] {
        let (min, max) = BUFFER_BYTES;
        if *bytes != 0 && !(min..=max).contains(bytes) {
            let message = format!("`{name}` must be 0 or from {} to {}", format_size(min), format_size(max));
            findings.add(&format!("{path}.{name}"), OUT_OF_RANGE, message);
        }
    }
}

fn validate_tls(path: &str, tls: &Tls, protocol: Protocol, findings: &mut Findings) {
    let Tls { certificate, min_version: _, alpn, client_ca, client_auth, client_crl, http3, acme, internal } =
        tls;
    if *http3 && protocol != Protocol::Http {
        findings
            .add(&format!("{path}.http3"), CONTRADICTION, "HTTP/3 is for ports of HTTP")
            .help("write `\"https:443\"`, or leave `http3` out");
    }
    if [!certificate.is_empty(), *acme, *internal].into_iter().filter(|is| *is).count() > 1 {
        findings
            .add(
                path,
                CONTRADICTION,
                "certificates are named, ordered or signed by the fleet, and not two of these",
            )
            .help("leave one of `certificate`, `acme` and `internal`");
    }
    if certificate.len() > MAX_CERTIFICATES {
        let message = format!("{} certificates; at most {MAX_CERTIFICATES} are named", certificate.len());
        findings.add(&format!("{path}.certificate"), TOO_LARGE, message);
    }
    for entry in certificate {
        match entry {
            Certificate::Named(name) if !is_file_name(name.strip_prefix("secret:").unwrap_or(name)) => findings
                .add(&format!("{path}.certificate"), WRONG_VALUE, format!("`{name}` is not a certificate's name"))
                .help("write the name of a file in the node's directory without `.pem`, `secret:NAME`, or `{ cert = \"/…\", key = \"/…\" }`"),
            Certificate::Named(_) => {}
            Certificate::Files(files) if files.cert.is_empty() || files.key.is_empty() => findings
                .add(&format!("{path}.certificate"), WRONG_VALUE, "a certificate is in a file, and so is its key")
                .help("write `{ cert = \"/etc/tls/web.pem\", key = \"/etc/tls/web.key\" }`"),
            Certificate::Files(_) => {}
        }
    }
    if client_ca.as_ref().is_some_and(String::is_empty) {
        findings.add(&format!("{path}.client_ca"), WRONG_VALUE, "authorities are in a file, or have a name");
    }
    if client_crl.as_ref().is_some_and(String::is_empty) {
        findings.add(
            &format!("{path}.client_crl"),
            WRONG_VALUE,
            "revocation lists are in a file, or have a name",
        );
    }
    let needs_ca =
        [("client_auth", *client_auth != ClientAuth::Require), ("client_crl", client_crl.is_some())];
    for (field, _) in needs_ca.into_iter().filter(|(_, is_set)| *is_set && client_ca.is_none()) {
        findings
            .add(&format!("{path}.{field}"), MISSING, format!("`{field}` has no effect without `client_ca`"))
            .help("name the CA of the clients: `client_ca = \"secret:staff-ca\"`");
    }
    for name in alpn {
        if !ALPN_BYTES.contains(&name.len()) {
            let message = format!("`{name}` is not the name of a protocol: 1 to 255 bytes");
            findings.add(&format!("{path}.alpn"), WRONG_VALUE, message);
        }
        if protocol == Protocol::Http && !["h2", "http/1.1"].contains(&name.as_str()) {
            findings
                .add(&format!("{path}.alpn"), WRONG_VALUE, format!("`{name}` is not spoken on an HTTP port"))
                .help("HTTP has \"h2\" and \"http/1.1\", and `http3 = true` switches HTTP/3 on");
        }
    }
}

/// Whether the text is a single part of a path, and not one that leads elsewhere.
fn is_file_name(name: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_.*".contains(&b);
    (1..=200).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}
