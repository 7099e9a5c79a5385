//! Checks that the clients of an app arrive with their own addresses behind a load balancer that proxies. Performs no I/O.

use std::net::SocketAddr;

use flotilla_raft_store::{Balancer, BalancerKind, ExportedFile, Fleet};
use flotilla_spec::{Access, AppSpec, Listen, Protocol, ProxyMode, RateKey};

use super::{groups::Selection, hosts::spec_of};

/// What a load balancer forwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transports {
    Tcp,
    TcpAndUdp,
}

/// Fails if an export would hide the clients of one of its apps from a rule about addresses.
pub fn check_export(fleet: &Fleet, selection: Selection<'_>, transports: Transports) -> Result<(), String> {
    let mut specs = selected(fleet, selection);
    specs.find_map(|spec| hidden_clients(&fleet.effective_spec(spec), transports)).map_or(Ok(()), Err)
}

/// Fails if a registered load balancer cannot pass the clients of one of its apps as that needs it.
pub(super) fn check_balancer(fleet: &Fleet, balancer: &Balancer) -> Result<(), String> {
    let mut specs = selected(fleet, Selection::of(balancer));
    specs.find_map(|spec| fault(balancer, &fleet.effective_spec(spec))).map_or(Ok(()), Err)
}

/// Fails if an app would get such a fault with the effective spec `new`. One that it has in `fleet` blocks no change.
pub fn check_change(fleet: &Fleet, new: &AppSpec) -> Result<(), String> {
    for (name, balancer) in fleet.balancers.iter().filter(|(_, one)| Selection::of(one).has_app(&new.name)) {
        let before = || fault(balancer, &fleet.effective_spec(spec_of(fleet, &new.name)?));
        if let Some(fault) = fault(balancer, new).filter(|fault| before().as_ref() != Some(fault)) {
            return Err(format!("balancer {name}: {fault}"));
        }
    }
    Ok(())
}

/// Describes the file that an export has now.
pub(super) fn exported_file(fleet: &Fleet, selection: Selection<'_>) -> ExportedFile {
    let members = fleet.current_members().filter(|(_, member)| selection.has_labels(member));
    let listeners = selected(fleet, selection)
        .flat_map(|spec| reachable(spec).map(|listen| fleet.effective_listener(&spec.name, listen)));
    let plain =
        listeners.filter(|listen| listen.has_fixed_tcp_port() && listen.proxy_protocol == ProxyMode::Off);
    ExportedFile {
        nodes: members.map(|(_, member)| member.name.clone()).collect(),
        plain_ports: plain.map(|listen| listen.port).collect(),
    }
}

fn selected<'a>(fleet: &'a Fleet, selection: Selection<'a>) -> impl Iterator<Item = &'a AppSpec> {
    let specs =
        fleet.apps.keys().filter(move |app| selection.has_app(app)).filter_map(|app| spec_of(fleet, app));
    specs.filter(move |spec| {
        fleet
            .current_members()
            .any(|(_, member)| selection.has_labels(member) && member.matches(&spec.placement))
    })
}

fn fault(balancer: &Balancer, spec: &AppSpec) -> Option<String> {
    let (transports, address) = match &balancer.kind {
        BalancerKind::Haproxy(haproxy) => (Transports::Tcp, haproxy.address.parse::<SocketAddr>().ok()),
        BalancerKind::AgentCheck { .. } | BalancerKind::Exported { forwards_udp: false, .. } => {
            (Transports::Tcp, None)
        }
        BalancerKind::Envoy { .. }
        | BalancerKind::Nginx { .. }
        | BalancerKind::Exported { forwards_udp: true, .. } => (Transports::TcpAndUdp, None),
        // Many load balancers with such checks forward packets, which keep their addresses.
        BalancerKind::TcpCheck { .. } => return None,
    };
    // The fleet makes HAProxy send a header to every port that accepts one, and one from an unlisted sender closes the connection.
    let unlisted = address.map(|address| address.ip()).filter(|ip| !ip.is_loopback()).and_then(|ip| {
        let rejects = |listen: &&Listen| {
            listen.proxy_protocol != ProxyMode::Off
                && !listen.trusted_proxies.iter().any(|one| one.contains(&ip))
        };
        let port = reachable(spec).find(rejects)?.port;
        Some(format!(
            "port {port} of app `{}` would reject its PROXY headers: add {ip} to `trusted_proxies`",
            spec.name
        ))
    });
    let hidden = || hidden_clients(spec, transports).or_else(|| outdated(balancer.kind.file()?, spec));
    unlisted.or_else(|| hidden().filter(|_| !balancer.hides_clients))
}

fn outdated(file: &ExportedFile, spec: &AppSpec) -> Option<String> {
    let is_plain = |listen: &&Listen| listen.has_fixed_tcp_port() && file.plain_ports.contains(&listen.port);
    let (rule, port) = (address_rule(spec)?, reachable(spec).find(is_plain)?.port);
    Some(format!(
        "`{rule}` of app `{}` would see the load balancer's address, because its file sends no PROXY header to port \
         {port}: first apply the port's settings alone, and export the file again, with `--register`",
        spec.name
    ))
}

fn hidden_clients(spec: &AppSpec, transports: Transports) -> Option<String> {
    let rule = address_rule(spec)?;
    let (port, remedy) = reachable(spec).find_map(|listen| {
        let (number, has_udp) = (listen.port, transports == Transports::TcpAndUdp);
        match listen.protocol {
            Protocol::Udp => has_udp.then(|| (format!("udp:{number}"), "UDP cannot pass it on".to_owned())),
            Protocol::Tcp | Protocol::Http if listen.proxy_protocol == ProxyMode::Off => {
                let place = if number == 0 {
                    "its listener".to_owned()
                } else {
                    format!("a `[[port]]` table with `port = {number}`")
                };
                let add = "`proxy_protocol = \"accept\"` and the load balancers as `trusted_proxies`";
                Some((number.to_string(), format!("write {add} in {place}")))
            }
            Protocol::Tcp | Protocol::Http => (has_udp && listen.has_http3())
                .then(|| (format!("udp:{number}"), "turn `http3` off".to_owned())),
        }
    })?;
    Some(format!(
        "`{rule}` of app `{}` would see the load balancer's address on port {port}, and not the client's: {remedy}, or \
         accept that with `--hide-clients`",
        spec.name
    ))
}

fn reachable(spec: &AppSpec) -> impl Iterator<Item = &Listen> {
    spec.listen.iter().filter(|listen| !listen.address.is_loopback())
}

/// Names a setting that admits, rejects or limits clients by their address.
fn address_rule(spec: &AppSpec) -> Option<&'static str> {
    let access = || spec.route.iter().map(|route| &route.access).chain([&spec.access]);
    let mut rates = spec.route.iter().flat_map(|route| &route.limits.rate).chain(&spec.limits.rate);
    let rules = [
        ("access.allow", access().any(|Access { allow, .. }| !allow.is_empty())),
        ("access.deny", access().any(|Access { deny, .. }| !deny.is_empty())),
        ("match.expr", spec.route.iter().any(|route| route.matches.reads_address())),
        ("limits.rate", rates.any(|rate| rate.key == RateKey::ClientIp)),
        ("limits.max_connections_per_ip", spec.limits.max_connections_per_ip > 0),
    ];
    rules.into_iter().find(|(_, is_written)| *is_written).map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Change, Haproxy};

    use super::{Transports::*, *};
    use crate::{balancer::testing::Scenario, testing::spec};

    const ALLOW: &str = r#","access":{"allow":["10.0.0.0/8"]}"#;
    const PROXIED: &str =
        r#"{"port":443,"protocol":"http","proxy_protocol":"accept","trusted_proxies":["10.0.0.9"]}"#;

    #[test]
    fn a_written_rule_about_addresses_needs_the_address_on_each_port_that_is_forwarded() {
        let http3 = PROXIED.replace('}', r#","tls":{"http3":true}}"#);
        for (listen, tables, transports, expected) in [
            ("80", "", TcpAndUdp, ""),
            (
                "80",
                ALLOW,
                Tcp,
                "`access.allow` of app `web` would see the load balancer's address on port 80",
            ),
            (r#""http:80""#, r#","route":[{"access":{"deny":["10.0.0.1"]}}]"#, Tcp, "`access.deny`"),
            ("80", r#","limits":{"max_connections_per_ip":9}"#, Tcp, "`limits.max_connections_per_ip`"),
            (r#""tcp:127.0.0.1:80""#, ALLOW, Tcp, ""),
            (PROXIED, ALLOW, TcpAndUdp, ""),
            (&http3, ALLOW, Tcp, ""),
            (&http3, ALLOW, TcpAndUdp, "turn `http3` off"),
            (r#""udp:53""#, ALLOW, Tcp, ""),
            (r#""udp:53""#, ALLOW, TcpAndUdp, "port udp:53"),
        ] {
            let found = hidden_clients(&spec("web", listen, tables), transports).unwrap_or_default();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{listen}{tables}: {found}"
            );
        }
    }

    #[test]
    fn behind_an_exported_file_a_rule_about_addresses_waits_until_the_file_sends_headers() {
        let mut scenario = Scenario::default();
        let register = |scenario: &mut Scenario| {
            let file = Some(exported_file(&scenario.log.fleet, Selection::ALL));
            let balancer = Balancer::new(BalancerKind::Exported { forwards_udp: false, file });
            scenario
                .log
                .apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: true })
                .unwrap();
        };
        let add_rule =
            |scenario: &Scenario, listen| check_change(&scenario.log.fleet, &spec("web", listen, ALLOW));
        scenario.deploy("web", r#""http:443""#, "");
        register(&mut scenario);
        assert!(add_rule(&scenario, r#""http:443""#).unwrap_err().contains("`[[port]]` table"));
        scenario.deploy("web", PROXIED, "");
        assert!(add_rule(&scenario, PROXIED).unwrap_err().contains("sends no PROXY header to port 443"));
        register(&mut scenario);
        assert_eq!(add_rule(&scenario, PROXIED), Ok(()));
    }

    #[test]
    fn a_change_must_not_add_a_fault_behind_a_registered_balancer() {
        for (address, hides_clients, old, listen, expected) in [
            ("10.0.0.9:1", false, "", "443", "would see"),
            ("10.0.0.9:1", true, "", "443", ""),
            ("10.0.0.9:1", false, ALLOW, "443", ""),
            ("10.0.0.9:1", false, "", PROXIED, ""),
            ("10.0.0.8:1", true, "", PROXIED, "add 10.0.0.8 to `trusted_proxies`"),
        ] {
            let mut scenario = Scenario::default();
            scenario.deploy("web", "443", old);
            let [address, backend, prefix, options] = [address, "{app}", "f", ""].map(str::to_owned);
            let kind = BalancerKind::Haproxy(Haproxy { address, node: None, backend, prefix, options });
            let balancer = Balancer { hides_clients, ..Balancer::new(kind) };
            scenario
                .log
                .apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false })
                .unwrap();
            let found =
                check_change(&scenario.log.fleet, &spec("web", listen, ALLOW)).err().unwrap_or_default();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{listen}: {found}");
        }
    }
}
