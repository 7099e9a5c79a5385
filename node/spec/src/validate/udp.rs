//! Validates apps with UDP ports, which do not support many connection-oriented settings.

use super::Findings;
use crate::{
    AppSpec, Listen, Protocol, ProxyMode, SendProxy, SocketOptions, UpstreamOptions,
    diagnostic::{CONTRADICTION, NOT_SUPPORTED, TOO_LARGE},
};

/// Maximum number of response datagrams that a UDP listener may be configured to expect for each client datagram.
const MAX_ANSWERS: u32 = 1_000;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let mut has_udp = false;
    for (index, listen) in spec.listen.iter().enumerate() {
        let path = format!("listen[{index}]");
        match listen.protocol {
            Protocol::Udp => {
                has_udp = true;
                validate_listener(&path, listen, findings);
            }
            Protocol::Tcp | Protocol::Http if listen.answers > 0 => {
                let message = "`responses` applies only to UDP ports";
                findings
                    .add(&format!("{path}.answers"), CONTRADICTION, message)
                    .help("add `protocol = \"udp\"`");
            }
            Protocol::Tcp | Protocol::Http => {}
        }
    }
    if !has_udp {
        return;
    }
    let pools = spec.pool.iter().map(|(name, pool)| (format!("pool.{name}.targets"), &pool.targets));
    for (path, targets) in pools.chain([("targets".to_owned(), &spec.targets)]) {
        for (index, target) in targets.iter().enumerate() {
            if target.address.starts_with("unix:") {
                let message = "this app has a UDP port, which cannot forward to Unix sockets";
                findings.add(&format!("{path}[{index}].address"), NOT_SUPPORTED, message);
            }
        }
    }
    for pool in spec.pools().filter(|pool| pool.balance.per_datagram) {
        let soft = pool.limits.target_soft.unwrap_or(spec.limits.target_soft);
        if soft > 0 || pool.limits.target_hard.unwrap_or(spec.limits.target_hard) > 0 {
            let message = format!(
                "pool `{}` limits the sessions of a target, but with `per_datagram` each client has one with every target",
                pool.name
            );
            findings.add("balance", CONTRADICTION, message).help("remove `target_soft` and `target_hard`");
        }
        let targets = pool.targets.len();
        if (1..targets).contains(&(spec.limits.max_connections_per_ip as usize)) {
            let message =
                format!("with `per_datagram`, one client needs a session with each of {targets} targets");
            findings.add("limits.max_connections_per_ip", CONTRADICTION, message).help("raise the limit");
        }
    }
    let has_http = spec.listen.iter().any(|listen| listen.protocol == Protocol::Http);
    if !spec.route.is_empty() && !has_http {
        let message =
            "this app has a UDP port, and datagrams have no host name to route by: they all go to `targets`";
        findings
            .add("route", CONTRADICTION, message)
            .help("split it into two apps: one for the UDP port, and one with the routes");
    }
}

pub(super) fn validate_upstream(listen: &[Listen], upstream: &UpstreamOptions, findings: &mut Findings) {
    if !listen.iter().any(|listen| listen.protocol == Protocol::Udp) {
        return;
    }
    if upstream.tls.as_ref().is_some_and(|tls| tls.enabled) {
        let message = "this app has a UDP port, which does not support TLS to targets";
        findings
            .add("upstream.tls", NOT_SUPPORTED, message)
            .help("split it into two apps: one for the UDP port, and one for the others");
    }
    if upstream.send_proxy != SendProxy::Off {
        let message = "this app has a UDP port, which does not support sending PROXY headers";
        findings.add("upstream.send_proxy", NOT_SUPPORTED, message);
    }
}

fn validate_listener(path: &str, listen: &Listen, findings: &mut Findings) {
    let Listen { tls, proxy_protocol, trusted_proxies, hosts, answers, socket, .. } = listen;
    let mut reject = |name: &str, is_set: bool, reason: &str| {
        if is_set {
            findings.add(
                &format!("{path}.{name}"),
                CONTRADICTION,
                format!("not applicable to a UDP port: {reason}"),
            );
        }
    };
    reject("tls", tls.is_some(), "datagrams are forwarded unchanged, encrypted or not");
    reject("proxy_protocol", *proxy_protocol != ProxyMode::Off, "PROXY headers are read on connections only");
    reject("trusted_proxies", !trusted_proxies.is_empty(), "datagrams carry no forwarded client address");
    reject("forwarding_proxies", !listen.forwarding_proxies.is_empty(), "datagrams have no headers");
    reject("hosts", !hosts.is_empty(), "datagrams have no host name, so apps cannot share the port");
    let default = SocketOptions::default();
    let SocketOptions { backlog, nodelay, keepalive, user_timeout, .. } = socket;
    reject("socket.backlog", *backlog != default.backlog, "there is no accept queue");
    reject("socket.nodelay", *nodelay != default.nodelay, "every datagram is sent at once");
    reject("socket.keepalive", keepalive.is_some(), "there is no connection to keep alive");
    reject("socket.user_timeout", *user_timeout != default.user_timeout, "datagrams are not acknowledged");
    if *answers > MAX_ANSWERS {
        let message = format!("`responses` is {answers}; the limit is {MAX_ANSWERS}");
        findings.add(&format!("{path}.answers"), TOO_LARGE, message);
    }
}

#[cfg(test)]
mod tests {
    use crate::{Format, parse};

    #[test]
    fn per_datagram_needs_a_session_with_every_target() {
        for (limit, is_valid) in [(0, true), (2, false), (3, true)] {
            let text = format!(
                "[[app]]\nname = 'log'\nlisten = ['udp:514']\ntargets = ['a:1', 'b:1', 'c:1']\n\
                 balance = {{ policy = 'random', per_datagram = true }}\nlimits.max_connections_per_ip = {limit}"
            );
            assert_eq!(parse(&text, Format::Toml).is_ok(), is_valid, "{limit}");
        }
    }
}
