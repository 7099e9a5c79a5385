//! Checks the protocol and the TLS settings for connections to targets.

use super::{
    Findings,
    address::{is_authority, is_host_name},
};
use crate::{
    CheckKind, Listen, PoolSettings, Protocol, SendProxy, Target, UpstreamHost, UpstreamProtocol,
    UpstreamTls,
    diagnostic::{CONTRADICTION, MISSING, NOT_SUPPORTED, WRONG_VALUE},
};

pub(super) fn validate(listen: &[Listen], pool: &PoolSettings<'_>, findings: &mut Findings) {
    let PoolSettings { upstream, check, .. } = pool;
    let has = |protocol: Protocol| listen.iter().any(|listen| listen.protocol == protocol);
    if check.port.is_some() && pool.targets.iter().any(is_unix_socket) {
        findings
            .add("check.port", CONTRADICTION, "a target is a Unix socket, which has no port to check")
            .help("leave `port` out: the socket itself is checked");
    }
    if check.close_sessions == Some(true) && !listen.is_empty() && !has(Protocol::Tcp) {
        findings
            .add(
                "check.close_sessions",
                CONTRADICTION,
                "`close_sessions` applies to TCP ports, but this app has none",
            )
            .help("leave it out: a request whose target fails can be retried, see `retry`");
    }
    upstream.tls.iter().for_each(|tls| validate_tls("upstream.tls", tls, pool.targets, findings));
    validate_host("upstream.host", &pool.upstream.host, pool.targets, findings);
    let tls = upstream.tls.as_ref().filter(|tls| tls.enabled);
    if upstream.send_proxy != SendProxy::Off {
        if has(Protocol::Http) {
            let message =
                "PROXY headers are sent for TCP ports only: requests of many clients share a connection";
            findings
                .add("upstream.send_proxy", NOT_SUPPORTED, message)
                .help("HTTP targets receive the client address in `X-Forwarded-For`");
        }
        if tls.is_some() {
            let message = "PROXY headers are not supported with TLS to targets";
            findings.add("upstream.send_proxy", NOT_SUPPORTED, message);
        }
    }
    if upstream.protocol == UpstreamProtocol::Http2 {
        if has(Protocol::Http) && (has(Protocol::Tcp) || has(Protocol::Udp)) {
            findings.add(
                "upstream.protocol",
                CONTRADICTION,
                "HTTP/2 applies only to HTTP ports, but this app has a TCP or UDP port",
            );
        }
        if check.kind == CheckKind::Http {
            findings
                .add("upstream.protocol", CONTRADICTION, "HTTP health checks use HTTP/1.1, not HTTP/2")
                .help("write `check = \"tcp\"`, or `protocol = \"auto\"` with TLS if the targets also support HTTP/1.1");
        }
    }
}

pub(super) fn validate_tls(path: &str, tls: &UpstreamTls, targets: &[Target], findings: &mut Findings) {
    validate_verification(path, Some(tls), findings);
    if !tls.enabled {
        return;
    }
    let is_discovered = |target: &Target| target.address.starts_with("srv:") || target.source().is_some();
    if tls.server_name.is_none() && targets.iter().any(is_discovered) {
        findings
            .add(
                path,
                MISSING,
                "targets from service discovery have no server name to verify certificates against",
            )
            .help("add `server_name`, which the certificates of those targets must match");
    }
    if tls.server_name.is_none() && targets.iter().any(is_unix_socket) {
        findings
            .add(path, MISSING, "a Unix socket has no server name to verify the certificate against")
            .help("add `server_name`, which the certificate of that target must match");
    }
    let is_name = |name: &String| is_host_name(name) || name.parse::<std::net::IpAddr>().is_ok();
    if let Some(name) = tls.server_name.as_ref().filter(|name| !is_name(name)) {
        findings.add(
            &format!("{path}.server_name"),
            WRONG_VALUE,
            format!("`{name}` is not a valid server name"),
        );
    }
}

fn is_unix_socket(target: &Target) -> bool {
    target.address.starts_with("unix:")
}

pub(super) fn validate_verification(path: &str, tls: Option<&UpstreamTls>, findings: &mut Findings) {
    if tls.is_some_and(|tls| tls.insecure_accept_any_certificate && tls.ca.is_some()) {
        findings
            .add(
                &format!("{path}.ca"),
                CONTRADICTION,
                "`ca` has no effect while certificate verification is disabled",
            )
            .help("remove `insecure_accept_any_certificate`: with `ca`, certificates can be verified");
    }
}

pub(super) fn validate_host(
    path: &str,
    host: &UpstreamHost,
    targets: &[crate::Target],
    findings: &mut Findings,
) {
    match host {
        UpstreamHost::Literal(host) if !is_authority(host) => findings
            .add(path, WRONG_VALUE, format!("`{host}` is not a host with an optional port"))
            .help("write \"client\", \"target\", or a value such as \"shop.internal:8080\""),
        UpstreamHost::Target => {
            if let Some(target) =
                targets.iter().map(|target| &target.address).find(|host| !is_authority(host))
            {
                findings
                    .add(path, CONTRADICTION, format!("the target `{target}` has no host name"))
                    .help("write the value of the header instead, such as `host = \"shop.internal\"`");
            }
        }
        UpstreamHost::Client | UpstreamHost::Literal(_) => {}
    }
}
