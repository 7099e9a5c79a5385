//! Checks that the clients of an app arrive with their own addresses behind a load balancer that proxies. Performs no I/O.

use std::{collections::BTreeSet, net::SocketAddr};

use flotilla_raft_store::{Balancer, BalancerKind, Exported, ExportedFile, Fleet, PortId};
use flotilla_spec::{Access, AppSpec, Listen, Protocol, ProxyMode, RateKey};

use super::{groups::Selection, hosts::spec_of, readiness::fixed_ports};

/// What a load balancer forwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transports {
    Tcp,
    TcpAndUdp,
}

/// The ports of a load balancer. It forwards the clients of all their apps, also of those that it is not for.
struct Ports<'a> {
    fleet: &'a Fleet,
    selection: Selection<'a>,
    of_named_apps: BTreeSet<PortId>,
}

/// A port on which the clients have the load balancer's address.
struct Hidden {
    port: PortId,
    remedy: String,
}

/// Fails if an export would hide the clients of one of its ports from a rule about addresses.
pub fn check_export(fleet: &Fleet, selection: Selection<'_>, transports: Transports) -> Result<(), String> {
    let ports = Ports::new(fleet, selection);
    let fault =
        |spec: &AppSpec| blind_rule(spec, ports.listeners(spec).find_map(|one| hidden(one, transports))?);
    ports.apps().find_map(|spec| fault(&fleet.effective_spec(spec))).map_or(Ok(()), Err)
}

/// Fails if a registered load balancer cannot pass the clients of one of its ports as an app needs it.
pub(super) fn check_balancer(fleet: &Fleet, balancer: &Balancer) -> Result<(), String> {
    let ports = Ports::new(fleet, Selection::of(balancer));
    ports.apps().find_map(|spec| ports.fault(balancer, &fleet.effective_spec(spec))).map_or(Ok(()), Err)
}

/// Fails if an app would get such a fault with the effective spec `new`. One that it has in `fleet` blocks no change.
pub fn check_change(fleet: &Fleet, new: &AppSpec) -> Result<(), String> {
    for (name, balancer) in &fleet.balancers {
        let ports = Ports::new(fleet, Selection::of(balancer));
        let old = || spec_of(fleet, &new.name).map(|spec| fleet.effective_spec(spec));
        let is_new =
            |fault: &String| old().and_then(|old| ports.fault(balancer, &old)).as_ref() != Some(fault);
        if let Some(fault) = ports.fault(balancer, new).filter(is_new) {
            return Err(format!("balancer {name}: {fault}"));
        }
    }
    Ok(())
}

/// Says where a ban from `app`, or from all apps, misses the clients.
pub fn ban_warning(fleet: &Fleet, app: Option<&str>) -> Option<String> {
    fleet.balancers.iter().find_map(|(name, balancer)| {
        let ports = Ports::new(fleet, Selection::of(balancer));
        let mut specs = ports.apps().filter(|spec| app.is_none_or(|app| spec.name.as_str() == app));
        let Hidden { port, remedy } = specs.find_map(|spec| {
            ports.listeners(&fleet.effective_spec(spec)).find_map(|one| hidden_by(&balancer.kind, one))
        })?;
        Some(format!(
            "bans miss the clients of balancer {name} on port {port}, who have its address: {remedy}"
        ))
    })
}

/// Describes the file that an export has now.
pub(super) fn exported_file(fleet: &Fleet, selection: Selection<'_>) -> ExportedFile {
    let members = fleet.current_members().filter(|(_, member)| selection.has_labels(member));
    let ports = Ports::new(fleet, selection);
    let listeners = ports
        .apps()
        .flat_map(|spec| ports.listeners(spec).map(|listen| fleet.effective_listener(&spec.name, listen)))
        .filter(|listen| listen.has_fixed_tcp_port());
    ExportedFile {
        nodes: members.map(|(_, member)| member.name.clone()).collect(),
        ports: listeners.map(|listen| (listen.port, listen.proxy_protocol != ProxyMode::Off)).collect(),
    }
}

impl<'a> Ports<'a> {
    fn new(fleet: &'a Fleet, selection: Selection<'a>) -> Self {
        let named = selection.apps.iter().filter_map(|app| spec_of(fleet, app));
        Self { fleet, selection, of_named_apps: named.flat_map(fixed_ports).collect() }
    }

    /// Returns the apps that may run on its nodes.
    fn apps(&self) -> impl Iterator<Item = &'a AppSpec> {
        let members = || self.fleet.current_members().filter(|(_, member)| self.selection.has_labels(member));
        let specs = self.fleet.apps.keys().filter_map(|app| spec_of(self.fleet, app));
        specs.filter(move |spec| members().any(|(_, member)| member.matches(&spec.placement)))
    }

    fn listeners<'s>(&self, spec: &'s AppSpec) -> impl Iterator<Item = &'s Listen> {
        let is_forwarded = |listen: &&Listen| {
            self.selection.has_app(&spec.name)
                || self.of_named_apps.contains(&PortId::of(listen, listen.port))
        };
        spec.listen.iter().filter(|listen| !listen.address.is_loopback()).filter(is_forwarded)
    }

    fn fault(&self, balancer: &Balancer, spec: &AppSpec) -> Option<String> {
        let rejection = self.listeners(spec).find_map(|listen| {
            Some(format!(
                "port {} of app `{}` {}",
                listen.port,
                spec.name,
                rejection(&balancer.kind, listen)?
            ))
        });
        let hidden = || self.listeners(spec).find_map(|listen| hidden_by(&balancer.kind, listen));
        rejection.or_else(|| blind_rule(spec, hidden().filter(|_| !balancer.hides_clients)?))
    }
}

/// Says why a port would close the connections of a load balancer.
fn rejection(kind: &BalancerKind, listen: &Listen) -> Option<String> {
    if listen.proxy_protocol == ProxyMode::Require && lacks_header(kind, listen) {
        return Some("would reject it, because its file sends no PROXY header: write \"accept\", and export it again first".to_owned());
    }
    // The fleet makes HAProxy send a header to every port that accepts one.
    let BalancerKind::Haproxy(haproxy) = kind else { return None };
    let ip = haproxy.address.parse::<SocketAddr>().ok()?.ip();
    let is_listed = ip.is_loopback() || listen.trusted_proxies.iter().any(|one| one.contains(&ip));
    (listen.proxy_protocol != ProxyMode::Off && !is_listed)
        .then(|| format!("would reject its PROXY headers: add {ip} to `trusted_proxies`"))
}

fn lacks_header(kind: &BalancerKind, listen: &Listen) -> bool {
    listen.has_fixed_tcp_port()
        && kind.file().is_some_and(|file| file.ports.get(&listen.port) == Some(&false))
}

fn hidden_by(kind: &BalancerKind, listen: &Listen) -> Option<Hidden> {
    let (forwards_udp, has_own_headers) = match *kind {
        BalancerKind::Haproxy(_) | BalancerKind::AgentCheck { .. } => (false, false),
        BalancerKind::Envoy { .. } | BalancerKind::Nginx { .. } => (true, false),
        BalancerKind::Exported(Exported { forwards_udp, has_own_headers, .. }) => {
            (forwards_udp, has_own_headers)
        }
        // Many load balancers with such checks forward packets, which keep their addresses.
        BalancerKind::TcpCheck { .. } => return None,
    };
    hidden(listen, if forwards_udp { Transports::TcpAndUdp } else { Transports::Tcp }).or_else(|| {
        let remedy = match listen.proxy_protocol {
            ProxyMode::Accept if lacks_header(kind, listen) => {
                "first apply the port's settings alone, and export the file again, with `--register`"
            }
            // Only a port that requires the header proves that it is sent.
            ProxyMode::Accept if has_own_headers => {
                "make your own configuration send the PROXY header, and write `proxy_protocol = \"require\"`"
            }
            ProxyMode::Off | ProxyMode::Accept | ProxyMode::Require => return None,
        };
        Some(Hidden { port: PortId::tcp(listen.port), remedy: remedy.to_owned() })
    })
}

fn hidden(listen: &Listen, transports: Transports) -> Option<Hidden> {
    let (number, has_udp) = (listen.port, transports == Transports::TcpAndUdp);
    let on_udp = |remedy: &str| Hidden { port: PortId::udp(number), remedy: remedy.to_owned() };
    match listen.protocol {
        Protocol::Udp => has_udp.then(|| on_udp("UDP cannot pass it on")),
        Protocol::Tcp | Protocol::Http if listen.proxy_protocol == ProxyMode::Off => {
            let place = if number == 0 {
                "its listener".to_owned()
            } else {
                format!("a `[[port]]` table with `port = {number}`")
            };
            let add = "`proxy_protocol = \"accept\"` and the load balancers as `trusted_proxies`";
            Some(Hidden { port: PortId::tcp(number), remedy: format!("write {add} in {place}") })
        }
        Protocol::Tcp | Protocol::Http => (has_udp && listen.has_http3()).then(|| on_udp("turn `http3` off")),
    }
}

fn blind_rule(spec: &AppSpec, Hidden { port, remedy }: Hidden) -> Option<String> {
    Some(format!(
        "`{}` of app `{}` would see the load balancer's address on port {port}, and not the client's: {remedy}, or \
         accept that with `--hide-clients`",
        address_rule(spec)?,
        spec.name
    ))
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
    use crate::{
        balancer::testing::Scenario,
        testing::{app, spec},
    };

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
            let spec = spec("web", listen, tables);
            let fleet = Fleet::default();
            let hidden =
                Ports::new(&fleet, Selection::ALL).listeners(&spec).find_map(|one| hidden(one, transports));
            let found = hidden.and_then(|hidden| blind_rule(&spec, hidden)).unwrap_or_default();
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
            let balancer = Balancer::new(BalancerKind::Exported(Exported { file, ..Exported::default() }));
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
        let required = PROXIED.replace("accept", "require");
        assert!(
            check_change(&scenario.log.fleet, &spec("web", &required, ""))
                .unwrap_err()
                .contains("would reject it")
        );
        scenario.deploy("web", PROXIED, "");
        let fit = |fleet: &Fleet| crate::balancer::validate::check_fit(fleet, &fleet.balancers["edge"]);
        assert!(fit(&scenario.log.fleet).unwrap_err().contains("port 443"));
        assert!(add_rule(&scenario, PROXIED).unwrap_err().contains("export the file again"));
        register(&mut scenario);
        assert_eq!((add_rule(&scenario, PROXIED), fit(&scenario.log.fleet)), (Ok(()), Ok(())));
    }

    #[test]
    fn a_balancer_for_one_app_hides_the_clients_of_all_apps_on_its_ports() {
        let required = PROXIED.replace("accept", "require");
        for (has_own_headers, listen, is_hidden) in [
            (false, r#""http:443""#, true),
            (false, r#""http:444""#, false),
            (false, PROXIED, false),
            (true, PROXIED, true),
            (true, &required, false),
        ] {
            let mut scenario = Scenario::default();
            scenario.deploy("web", r#""http:443""#, "");
            let kind = BalancerKind::Exported(Exported { has_own_headers, ..Exported::default() });
            let balancer = Balancer { apps: [app("web")].into(), ..Balancer::new(kind) };
            scenario
                .log
                .apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false })
                .unwrap();
            let fleet = &scenario.log.fleet;
            assert_eq!(check_change(fleet, &spec("admin", listen, ALLOW)).is_err(), is_hidden, "{listen}");
            assert_eq!([None, Some("other")].map(|app| ban_warning(fleet, app).is_some()), [true, false]);
        }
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
