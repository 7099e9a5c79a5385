//! Validates listeners: their ports, hosts, and PROXY protocol, socket and TLS settings.

use std::collections::HashSet;

use super::{
    Findings, Violation,
    address::{host_hint, is_host_pattern},
};
use crate::{
    Certificate, ClientAuth, HTTP3_TAKES_UDP, Listen, Protocol, ProxyMode, RedirectHttps, SocketOptions, Tls,
    diagnostic::{CONTRADICTION, DUPLICATE, MISSING, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    is_claim_prefix, split_claim,
    table::Table as _,
    units::format_size,
};

const MAX_LISTENERS: usize = 1_000;
/// Maximum number of host names that an app spec may list for one listening port.
const MAX_HOSTS: usize = 25_000;
const BUFFER_BYTES: (u64, u64) = (4 << 10, 64 << 20);
const MAX_CERTIFICATES: usize = 1_000;
/// Allowed length of an ALPN protocol name, in bytes (RFC 7301 §3.1).
const ALPN_BYTES: std::ops::RangeInclusive<usize> = 1..=255;

pub(super) fn validate(listen: &[Listen], findings: &mut Findings) {
    if listen.is_empty() {
        let help = "add at least one port: `listen = [\"http:8080\"]`";
        findings.add("listen", MISSING, "the app has no listeners").help(help);
    }
    if listen.len() > MAX_LISTENERS {
        let message = format!("too many ports: {}; the limit is {MAX_LISTENERS}", listen.len());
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
            socket,
            redirect_https,
            ..
        } = listener;
        let path = format!("listen[{index}]");
        for (index, host) in hosts.iter().enumerate() {
            validate_claim(&format!("{path}.hosts[{index}]"), host, *protocol, findings);
        }
        if hosts.len() > MAX_HOSTS {
            let message = format!("too many hosts: {}; the limit is {MAX_HOSTS} per port", hosts.len());
            findings.add(&format!("{path}.hosts"), TOO_LARGE, message);
        }
        if address.to_canonical() != *address {
            let message =
                format!("an IPv4-mapped address cannot be bound: write `{}`", address.to_canonical());
            findings.add(&format!("{path}.address"), WRONG_VALUE, message);
        }
        // Each listener with port 0 is assigned a different port.
        if *port != 0 && !seen.insert((address, port, *protocol == Protocol::Udp)) {
            let message = format!("port {port} is listed twice for the same address");
            findings.add(&format!("{path}.port"), DUPLICATE, message);
        }
        match (proxy_protocol, trusted_proxies.is_empty()) {
            // With `off`, trusted proxies may still report the client address in `X-Forwarded-…`.
            (ProxyMode::Off, _) | (ProxyMode::Accept | ProxyMode::Require, false) => {}
            (ProxyMode::Accept | ProxyMode::Require, true) => findings
                .add(
                    &format!("{path}.proxy_protocol"),
                    MISSING,
                    "`proxy_protocol` requires `trusted_proxies`",
                )
                .help("list the load balancers: `trusted_proxies = [\"10.0.0.0/8\"]`"),
        }
        validate_client_ip_header(&format!("{path}.client_ip_header"), listener, findings);
        let is_same_on_udp = |other: &Listen| {
            other.protocol == Protocol::Udp && (other.port, other.address) == (*port, *address)
        };
        if *port != 0 && listener.has_http3() && listen.iter().any(is_same_on_udp) {
            let message = format!("UDP port {port} is listed too, and {HTTP3_TAKES_UDP}");
            findings.add(&format!("{path}.tls.http3"), DUPLICATE, message);
        }
        if !listener.takes_port_settings() {
            validate_trust(&path, listener, findings);
        }
        if *protocol == Protocol::Tcp && !listener.forwarding_proxies.is_empty() {
            findings.add(
                &format!("{path}.forwarding_proxies"),
                CONTRADICTION,
                "`forwarding_proxies` applies only to HTTP ports",
            );
        }
        validate_socket(&format!("{path}.socket"), socket, findings);
        if *redirect_https != RedirectHttps::Off {
            let path = format!("{path}.redirect_https");
            if *protocol != Protocol::Http || tls.is_some() {
                let message = "`redirect_https` applies only to HTTP ports without TLS";
                findings.add(&path, CONTRADICTION, message);
            }
            let is_https = |listen: &Listen| listen.protocol == Protocol::Http && listen.tls.is_some();
            if *redirect_https == RedirectHttps::On && !listen.iter().any(is_https) {
                findings
                    .add(&path, MISSING, "this app has no HTTPS port to redirect to")
                    .help("listen on \"https:443\" too, or specify the port: `redirect_https = 443`");
            }
        }
        if let Some(tls) = tls {
            validate_tls(&format!("{path}.tls"), tls, *protocol, findings);
            if tls.acme && hosts.is_empty() {
                findings
                    .add(&format!("{path}.tls"), MISSING, "`acme` requires at least one host name")
                    .help("add the hosts: `hosts = [\"shop.example\"]`");
            }
        }
    }
}

fn validate_claim(path: &str, claim: &str, protocol: Protocol, findings: &mut Findings) {
    let (host, prefix) = split_claim(claim);
    if !is_host_pattern(host) {
        findings.add(path, WRONG_VALUE, format!("`{claim}` is not a host name")).help(&host_hint(claim));
    } else if !is_claim_prefix(prefix) {
        findings
            .add(path, WRONG_VALUE, format!("`{prefix}` is not a valid path prefix for a host"))
            .help("write whole segments of letters, digits and `-._~`, such as \"shop.example/api\"; all paths below it match");
    } else if !prefix.is_empty() && (protocol != Protocol::Http || host.starts_with('*')) {
        findings
            .add(
                path,
                CONTRADICTION,
                format!(
                    "`{claim}` has a path prefix, which requires an HTTP port and a host without a wildcard"
                ),
            )
            .help("leave the path out, and match it in a route");
    }
}

fn validate_socket(path: &str, socket: &SocketOptions, findings: &mut Findings) {
    let SocketOptions { keepalive, receive_buffer, send_buffer, .. } = socket;
    socket.check_ranges(path, findings);
    if let Some(keepalive) = keepalive {
        keepalive.check_ranges(&format!("{path}.keepalive"), findings);
    }
    for (name, bytes) in [("receive_buffer", receive_buffer), ("send_buffer", send_buffer)] {
        let (min, max) = BUFFER_BYTES;
        if *bytes != 0 && !(min..=max).contains(bytes) {
            let message = format!("`{name}` must be 0 or from {} to {}", format_size(min), format_size(max));
            findings.add(&format!("{path}.{name}"), OUT_OF_RANGE, message);
        }
    }
}

pub(crate) fn missing_client_ca(table: &str, field: &str) -> Violation {
    let message = format!("`{field}` has no effect without `client_ca`");
    let help = "set the CA for client certificates: `client_ca = \"secret:staff-ca\"`".to_owned();
    Violation { path: format!("{table}.{field}"), code: MISSING, message, help: Some(help) }
}

fn validate_client_ip_header(path: &str, listen: &Listen, findings: &mut Findings) {
    let Some(name) = &listen.client_ip_header else { return };
    super::route::validate_header(path, name, "", findings);
    if name.eq_ignore_ascii_case("forwarded") {
        findings
            .add(path, CONTRADICTION, format!("`{name}` is read by default"))
            .help("remove `client_ip_header`");
    } else if listen.protocol != Protocol::Http && !name.eq_ignore_ascii_case(Listen::PROXY_HEADER) {
        findings
            .add(path, CONTRADICTION, "`client_ip_header` applies only to HTTP ports")
            .help("write `protocol = \"http\"`, or use `proxy_protocol`");
    }
}

/// Checks what depends on the settings of the port, which `listen` must have.
pub(super) fn validate_trust(path: &str, listen: &Listen, findings: &mut Findings) {
    let header = format!("{path}.client_ip_header");
    match listen.client_ip_header.as_ref().map(|name| name.eq_ignore_ascii_case(Listen::PROXY_HEADER)) {
        Some(true) if listen.proxy_protocol == ProxyMode::Off => findings
            .add(&header, MISSING, "the port accepts no PROXY header")
            .help("write `proxy_protocol = \"require\"`"),
        Some(false) if listen.protocol == Protocol::Http && listen.forwarders().is_empty() => findings
            .add(&header, MISSING, "`client_ip_header` requires `trusted_proxies`")
            .help("list the proxies that set it: `trusted_proxies = [\"10.0.0.0/8\"]`"),
        Some(_) | None => {}
    }
    if listen.proxy_protocol == ProxyMode::Require && listen.has_http3() {
        let message = "HTTP/3 does not support PROXY headers, but this port requires them";
        findings.add(&format!("{path}.tls.http3"), CONTRADICTION, message);
    }
}

fn validate_algorithms(path: &str, tls: &Tls, findings: &mut Findings) {
    use crate::tls_algorithms::{GROUPS, TLS_1_2_SUITES, TLS_1_3_SUITES, is_listed};
    let Tls { ciphers, groups, min_version, http3, .. } = tls;
    let has_1_2 = *min_version == crate::TlsVersion::V12;
    let suites = [&TLS_1_3_SUITES[..], if has_1_2 { &TLS_1_2_SUITES } else { &[] }].concat();
    for (field, names, known) in [("ciphers", ciphers, &suites[..]), ("groups", groups, &GROUPS)] {
        for (index, name) in names.iter().enumerate() {
            if !known.iter().any(|one| is_listed(one, std::slice::from_ref(name))) {
                let needs_1_2 = TLS_1_2_SUITES.iter().any(|one| is_listed(one, std::slice::from_ref(name)));
                let all = Vec::from_iter(known.iter().map(|(_, names)| *names.get(1).unwrap_or(&names[0])));
                findings
                    .add(
                        &format!("{path}.{field}[{index}]"),
                        if needs_1_2 { CONTRADICTION } else { WRONG_VALUE },
                        format!("`{name}` is not among the {field} of this listener"),
                    )
                    .help(&format!(
                        "list only some of these, each as a string of its own: {}",
                        all.join(", ")
                    ));
            }
        }
    }
    // RFC 9001 §5.2.
    if *http3
        && TLS_1_3_SUITES.iter().any(|one| is_listed(one, ciphers))
        && !is_listed(&TLS_1_3_SUITES[0], ciphers)
    {
        findings
            .add(&format!("{path}.ciphers"), MISSING, "HTTP/3 needs TLS_AES_128_GCM_SHA256")
            .help("add it, or remove `http3`");
    }
    if has_1_2 && is_listed(&GROUPS[0], groups) && !GROUPS[1..].iter().any(|one| is_listed(one, groups)) {
        findings
            .add(&format!("{path}.groups"), MISSING, "TLS 1.2 cannot use X25519MLKEM768")
            .help("add \"x25519\", or write `min_version = \"1.3\"`");
    }
}

fn validate_tls(path: &str, tls: &Tls, protocol: Protocol, findings: &mut Findings) {
    validate_algorithms(path, tls, findings);
    let Tls { certificate, alpn, client_ca, client_auth, client_crl, http3, acme, internal, .. } = tls;
    if *http3 && protocol != Protocol::Http {
        findings
            .add(&format!("{path}.http3"), CONTRADICTION, "`http3` applies only to HTTP ports")
            .help("write `\"https:443\"`, or leave `http3` out");
    }
    if [!certificate.is_empty(), *acme, *internal].into_iter().filter(|is| *is).count() > 1 {
        findings
            .add(path, CONTRADICTION, "`certificate`, `acme` and `internal` are mutually exclusive")
            .help("keep only one of `certificate`, `acme` and `internal`");
    }
    if certificate.len() > MAX_CERTIFICATES {
        let message =
            format!("too many certificates: {}; the limit is {MAX_CERTIFICATES}", certificate.len());
        findings.add(&format!("{path}.certificate"), TOO_LARGE, message);
    }
    for entry in certificate {
        match entry {
            Certificate::Named(name) if !is_file_name(name.strip_prefix("secret:").unwrap_or(name)) => findings
                .add(&format!("{path}.certificate"), WRONG_VALUE, format!("`{name}` is not a valid certificate name"))
                .help("write the name of a file in the node's directory without `.pem`, `secret:NAME`, or `{ cert = \"/…\", key = \"/…\" }`"),
            Certificate::Named(_) => {}
            Certificate::Files(files) if files.cert.is_empty() || files.key.is_empty() => findings
                .add(&format!("{path}.certificate"), WRONG_VALUE, "`cert` and `key` must not be empty")
                .help("write `{ cert = \"/etc/tls/web.pem\", key = \"/etc/tls/web.key\" }`"),
            Certificate::Files(_) => {}
        }
    }
    if client_ca.as_ref().is_some_and(String::is_empty) {
        findings.add(&format!("{path}.client_ca"), WRONG_VALUE, "`client_ca` must be a file path or a name");
    }
    if client_crl.as_ref().is_some_and(String::is_empty) {
        findings.add(
            &format!("{path}.client_crl"),
            WRONG_VALUE,
            "`client_crl` must be a file path or a name",
        );
    }
    let needs_ca =
        [("client_auth", *client_auth != ClientAuth::Require), ("client_crl", client_crl.is_some())];
    for (field, _) in needs_ca.into_iter().filter(|(_, is_set)| *is_set && client_ca.is_none()) {
        findings.push(missing_client_ca(path, field));
    }
    for name in alpn {
        if !ALPN_BYTES.contains(&name.len()) {
            let message = format!("`{name}` is not a valid ALPN protocol name: expected 1 to 255 bytes");
            findings.add(&format!("{path}.alpn"), WRONG_VALUE, message);
        }
        if protocol == Protocol::Http && !["h2", "http/1.1"].contains(&name.as_str()) {
            findings
                .add(
                    &format!("{path}.alpn"),
                    WRONG_VALUE,
                    format!("`{name}` is not supported on an HTTP port"),
                )
                .help("HTTP ports support \"h2\" and \"http/1.1\"; `http3 = true` enables HTTP/3");
        }
    }
}

/// Whether the text is a single path component that cannot escape its directory.
fn is_file_name(name: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-_.*".contains(&b);
    (1..=200).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use crate::{Format, parse};

    #[test]
    fn an_ipv4_mapped_address_is_rejected() {
        for (address, is_valid) in [("10.0.0.1", true), ("::1", true), ("::ffff:10.0.0.1", false)] {
            let text = format!(
                "[[app]]\nname = 'a'\nlisten = [{{ port = 80, address = '{address}' }}]\ntargets = ['a:1']"
            );
            assert_eq!(parse(&text, Format::Toml).is_ok(), is_valid, "{address}");
        }
    }
}
