//! Validates the settings of an external load balancer before they are proposed to Raft. Performs no I/O.
//!
//! The Raft state machine does not do this validation. It must keep accepting every command that it once accepted, so
//! its rules could never be made stricter.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use flotilla_raft_store::{Balancer, BalancerKind, Fleet, Haproxy, Member};

use super::groups::Selection;

pub(super) const NO_NGINX: &str =
    "the fleet does not update nginx: run `flotilla balancer export nginx --watch --exec` beside it instead";

/// Checks what changes of the apps or the nodes can break later.
pub fn check_fit(fleet: &Fleet, balancer: &Balancer) -> Result<(), String> {
    Selection::of(balancer).check(fleet)?;
    super::clients::check_balancer(fleet, balancer)?;
    let Some(file) = balancer.kind.file() else { return Ok(()) };
    let now = super::clients::exported_file(fleet, Selection::of(balancer));
    let node = now.nodes.difference(&file.nodes).next().map(|name| format!("node {name}"));
    let port = now.ports.iter().find(|(port, has_header)| file.ports.get(port) != Some(has_header));
    node.or_else(|| port.map(|(port, _)| format!("port {port}"))).map_or(Ok(()), |what| {
        Err(format!("its file is outdated for {what}: export it again, with `--register`"))
    })
}

pub fn check(fleet: &Fleet, balancer: &Balancer) -> Result<(), String> {
    check_fit(fleet, balancer)?;
    if let Some(port) = balancer.kind.port() {
        let taken = |member: &Arc<Member>| {
            let setting = conflicting_setting(member, &balancer.kind, port)?;
            Some(format!(
                "port {port} is already used by node {} (`{setting}`): choose another port",
                member.name
            ))
        };
        if let Some(reason) = fleet.members.values().find_map(taken) {
            return Err(reason);
        }
    }
    match &balancer.kind {
        BalancerKind::Haproxy(haproxy) => check_haproxy(fleet, haproxy),
        BalancerKind::Envoy { admin, .. } => {
            admin.iter().try_for_each(|address| check_address(address, "10.0.0.9:9901").map(drop))
        }
        BalancerKind::Nginx { .. } => Err(NO_NGINX.to_owned()),
        BalancerKind::AgentCheck { .. } | BalancerKind::TcpCheck { .. } | BalancerKind::Exported(_) => Ok(()),
    }
}

/// Checks whether `port`, which the node would open for this kind of external load balancer, conflicts with one of the
/// node's own listen addresses. Returns the name of the conflicting setting, such as `[admin] listen`.
fn conflicting_setting(member: &Member, kind: &BalancerKind, port: u16) -> Option<&'static str> {
    let cluster = host_of(&member.cluster_address);
    let bind_host = match kind {
        BalancerKind::Envoy { .. } => cluster,
        BalancerKind::AgentCheck { .. }
        | BalancerKind::Exported(_)
        | BalancerKind::TcpCheck { .. }
        | BalancerKind::Haproxy(_)
        | BalancerKind::Nginx { .. } => &member.traffic_address,
    };
    let conflicts = |address: &str| {
        let host = host_of(address);
        let is_wildcard = ip_of(host).is_some_and(|ip| ip.is_unspecified());
        let is_port = address.rsplit_once(':').is_some_and(|(_, text)| text.parse() == Ok(port));
        is_port && (is_wildcard || strip_brackets(host) == strip_brackets(bind_host))
    };
    match () {
        () if conflicts(&member.cluster_address) => Some("[cluster] listen"),
        () if conflicts(&member.admin_address) => Some("[admin] listen"),
        () => None,
    }
}

fn check_haproxy(fleet: &Fleet, Haproxy { address, node, .. }: &Haproxy) -> Result<(), String> {
    if address.starts_with('/') {
        return Ok(());
    }
    let host = check_address(address, "10.0.0.9:9999")?;
    let is_single_host = fleet.members.len() == 1
        || fleet.members.values().all(|member| is_loopback(host_of(&member.cluster_address)));
    if node.is_none() && is_loopback(host) && !is_single_host {
        return Err(format!(
            "{address} is a different host on each node: use `--node` to name the node on HAProxy's host"
        ));
    }
    Ok(())
}

/// Checks that an address is `host:port`, and returns its host.
fn check_address<'a>(address: &'a str, example: &str) -> Result<&'a str, String> {
    let invalid = |reason: &str| Err(format!("`{address}` {reason}: write `{example}`"));
    if let Some((_, plain)) = address.split_once('@') {
        return Err(format!("`{address}` uses HAProxy configuration syntax: write `{plain}`"));
    }
    if address.contains("://") {
        return invalid("is a URL, not an address");
    }
    if address.contains('/') {
        return invalid("is neither an address nor a path that begins with `/`");
    }
    if strip_brackets(address).parse::<Ipv6Addr>().is_ok() {
        return Err(format!("`{address}` has no port: write `[{}]:PORT`", strip_brackets(address)));
    }
    let Some((host, port)) = address.rsplit_once(':') else { return invalid("has no port") };
    if port.parse::<u16>().unwrap_or(0) == 0 {
        return invalid("has no port from 1 to 65535");
    }
    let is_bracketed = host.starts_with('[') && address.parse::<SocketAddr>().is_ok();
    if !is_bracketed && (host.is_empty() || host.contains([':', '[', ']'])) {
        return invalid("has no valid host");
    }
    if host == "*" || ip_of(host).is_some_and(|ip| ip.is_unspecified()) {
        return invalid("is a wildcard address, which nodes cannot connect to");
    }
    Ok(host)
}

/// The host in `host:port`; empty if there is no port.
fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host)
}

/// Returns a host without the brackets of an IPv6 address.
fn strip_brackets(host: &str) -> &str {
    host.trim_matches(['[', ']'])
}

fn ip_of(host: &str) -> Option<IpAddr> {
    strip_brackets(host).parse().ok()
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || ip_of(host).is_some_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Change, NodeId};

    use super::*;
    use crate::testing::{TestLog, member};

    #[test]
    fn an_address_needs_a_host_and_a_port_and_the_error_names_the_problem() {
        for right in ["10.0.0.9:9999", "lb.example:9999", "[fd00::9]:9999", "lb_1:1"] {
            check_address(right, "").unwrap();
        }
        for (wrong, reason) in [
            ("10.0.0.9", "has no port: write `10.0.0.9:9999`"),
            ("lb.example", "has no port"),
            ("fd00::9", "has no port: write `[fd00::9]:PORT`"),
            ("[fd00::9]", "has no port: write `[fd00::9]:PORT`"),
            ("[fd00::9", "has no port"),
            ("10.0.0.9:", "has no port from 1"),
            ("10.0.0.9:0", "has no port from 1"),
            ("10.0.0.9:99999", "has no port from 1"),
            ("10.0.0.9:http", "has no port from 1"),
            (":9999", "has no valid host"),
            ("*:9999", "is a wildcard address"),
            ("0.0.0.0:9999", "is a wildcard address"),
            ("[::]:9999", "is a wildcard address"),
            ("ipv4@10.0.0.9:9999", "write `10.0.0.9:9999`"),
            ("unix@/run/haproxy.sock", "write `/run/haproxy.sock`"),
            ("http://10.0.0.9:9999", "is a URL"),
            ("run/haproxy.sock", "nor a path that begins with `/`"),
        ] {
            let error = check_address(wrong, "10.0.0.9:9999").expect_err(wrong);
            assert!(error.contains(reason), "{wrong}: {error}");
        }
    }

    #[test]
    fn a_port_that_a_node_uses_on_the_same_address_is_rejected() {
        let node = Member {
            cluster_address: "10.0.0.1:7400".to_owned(),
            admin_address: "127.0.0.1:7401".to_owned(),
            traffic_address: "10.0.0.1".to_owned(),
            ..member("n1")
        };
        for (port, setting) in [(7400, Some("[cluster] listen")), (7401, None), (7403, None)] {
            for kind in [BalancerKind::Envoy { port, admin: Vec::new() }, BalancerKind::AgentCheck { port }] {
                assert_eq!(conflicting_setting(&node, &kind, port), setting, "{kind:?}");
            }
        }
        let wildcard = Member { admin_address: "0.0.0.0:7401".to_owned(), ..node };
        let taken = conflicting_setting(&wildcard, &BalancerKind::AgentCheck { port: 7401 }, 7401);
        assert_eq!(taken, Some("[admin] listen"));
    }

    #[test]
    fn a_loopback_haproxy_address_needs_a_node_name_unless_all_nodes_share_a_host() {
        let haproxy = |node| Haproxy {
            address: "127.0.0.1:9999".to_owned(),
            node,
            backend: "{app}".to_owned(),
            prefix: "flotilla".to_owned(),
            options: String::new(),
        };
        for (hosts, needs) in [(&["127.0.0.1", "127.0.0.2"], false), (&["10.0.0.1", "10.0.0.2"], true)] {
            let mut log = TestLog::new();
            let at = |name: &str, host| Member { cluster_address: format!("{host}:7400"), ..member(name) };
            log.apply(Change::UpdateMember { node: NodeId(1), member: at("n1", hosts[0]) }).unwrap();
            check_haproxy(&log.fleet, &haproxy(None)).unwrap();
            log.apply(Change::AddMember { member: at("n2", hosts[1]) }).unwrap();
            assert_eq!(check_haproxy(&log.fleet, &haproxy(None)).is_err(), needs, "{hosts:?}");
            check_haproxy(&log.fleet, &haproxy(Some(NodeId(1)))).unwrap();
        }
    }
}
