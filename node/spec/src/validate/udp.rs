//! Checks what an app with UDP ports asks for: much of what connections have is not there.

use super::Findings;
use crate::{
    AppSpec, Listen, Protocol, ProxyMode, SendProxy, SocketOptions,
    diagnostic::{CONTRADICTION, NOT_SUPPORTED, TOO_LARGE},
};

/// Largest number of datagrams that answer one of a client.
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
                let message = "`answers` counts datagrams, and this port is not UDP";
                findings
                    .add(&format!("{path}.answers"), CONTRADICTION, message)
                    .help("write `protocol = \"udp\"` beside it");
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
                let message = "a port of this app is UDP, which does not reach socket files";
                findings.add(&format!("{path}[{index}].address"), NOT_SUPPORTED, message);
            }
        }
    }
    if spec.upstream.tls.as_ref().is_some_and(|tls| tls.enabled) {
        let message = "a port of this app is UDP, and datagrams are sent to targets as they are";
        findings
            .add("upstream.tls", NOT_SUPPORTED, message)
            .help("make two apps: one for the UDP port, and one for the others");
    }
    if spec.upstream.send_proxy != SendProxy::Off {
        let message = "a port of this app is UDP, where no PROXY header is sent";
        findings.add("upstream.send_proxy", NOT_SUPPORTED, message);
    }
    let has_http = spec.listen.iter().any(|listen| listen.protocol == Protocol::Http);
    if !spec.route.is_empty() && !has_http {
        let message = "a port of this app is UDP, and datagrams name no host: they all go to `targets`";
        findings
            .add("route", CONTRADICTION, message)
            .help("make two apps: one for the UDP port, and one with the routes");
    }
}

fn validate_listener(path: &str, listen: &Listen, findings: &mut Findings) {
    let Listen { tls, proxy_protocol, trusted_proxies, hosts, answers, socket, .. } = listen;
    let mut reject = |name: &str, is_set: bool, reason: &str| {
        if is_set {
            findings.add(&format!("{path}.{name}"), CONTRADICTION, format!("this port is UDP, and {reason}"));
        }
    };
    reject("tls", tls.is_some(), "its datagrams are passed on as they are, encrypted or not");
    reject("proxy_protocol", *proxy_protocol != ProxyMode::Off, "PROXY headers are read on connections only");
    reject("trusted_proxies", !trusted_proxies.is_empty(), "nobody names its clients");
    reject("hosts", !hosts.is_empty(), "datagrams name no host, so no other app can share it");
    let default = SocketOptions::default();
    let SocketOptions { backlog, nodelay, keepalive, user_timeout, receive_buffer: _, send_buffer: _ } =
        socket;
    reject("socket.backlog", *backlog != default.backlog, "nobody waits to be accepted there");
    reject("socket.nodelay", *nodelay != default.nodelay, "every datagram is sent at once");
    reject("socket.keepalive", keepalive.is_some(), "there is no connection to keep");
    reject("socket.user_timeout", *user_timeout != default.user_timeout, "nothing is acknowledged there");
    if *answers > MAX_ANSWERS {
        let message = format!("{answers} answers; at most {MAX_ANSWERS} are waited for");
        findings.add(&format!("{path}.answers"), TOO_LARGE, message);
    }
}
