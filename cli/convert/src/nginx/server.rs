//! A `server` block's names and listeners, and what the servers on one port must have in common.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use flotilla_spec::Listen;

use super::{
    access::network, condition::is_host_name, notes::Notes, router::Converted, scope::Scope,
    syntax::Directive,
};

pub(super) struct Server<'a> {
    pub(super) scope: Scope<'a>,
    /// In lower case, with the directive of each.
    pub(super) names: Vec<(String, &'a Directive)>,
    pub(super) listeners: Vec<Listener<'a>>,
}

#[derive(Clone)]
pub(super) struct Listener<'a> {
    pub(super) origin: &'a Directive,
    /// `None` for all addresses.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
    pub(super) is_udp: bool,
    pub(super) has_tls: bool,
    pub(super) has_quic: bool,
    pub(super) has_proxy_protocol: bool,
    /// The server gets the names that no other one has.
    pub(super) is_default: bool,
    pub(super) trusted_proxies: Vec<String>,
    /// What the server is to the clients of IPv4 and of IPv6.
    roles: [Role; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Absent,
    Named,
    /// `default_server`
    Default,
}

/// Whether the input has all servers, so that the first one on a port is known to be its default.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Extent {
    Complete,
    Fragment,
}

impl<'a> Server<'a> {
    pub(super) fn new(scope: Scope<'a>, notes: &Notes) -> Self {
        let lower =
            |name: &String| if name.starts_with('~') { name.clone() } else { name.to_ascii_lowercase() };
        let names = scope
            .own("server_name")
            .flat_map(|directive| directive.args.iter().map(move |name| (lower(name), directive)));
        let trusted = scope.all(&["set_real_ip_from"]).into_iter().filter_map(|from| {
            let network = network(from.arg(0)).map(|_| from.arg(0).to_owned());
            if network.is_none() {
                notes.unsupported(from, "`trusted_proxies` takes only addresses and networks");
            }
            network
        });
        let implicit = Listener {
            origin: scope.block(),
            address: None,
            port: 80,
            is_udp: false,
            has_tls: scope.enabled("ssl").is_some(),
            has_quic: false,
            has_proxy_protocol: false,
            is_default: false,
            trusted_proxies: trusted.collect(),
            roles: [Role::Named, Role::Absent],
        };
        let mut listeners: Vec<Listener<'a>> = Vec::new();
        for listener in scope.own("listen").filter_map(|listen| implicit.parse(listen, notes)) {
            // IPv4, IPv6 and QUIC are one listener here.
            match listeners
                .iter_mut()
                .find(|known| (known.address, known.socket()) == (listener.address, listener.socket()))
            {
                Some(known) => known.merge(&listener),
                None => listeners.push(listener),
            }
        }
        for listener in listeners.iter().filter(|listener| listener.address.is_none()) {
            let (ipv6, ipv4): (Vec<_>, Vec<_>) =
                scope.own("listen").partition(|listen| listen.arg(0).starts_with("[::]"));
            if ipv6.is_empty() || (ipv4.is_empty() && !listener.origin.has("ipv6only=off")) {
                notes.difference(listener.origin, "the port is open on both IPv4 and IPv6");
            }
        }
        listeners.extend(scope.own("listen").next().is_none().then_some(implicit));
        Self { names: names.collect(), listeners, scope }
    }

    /// `$server_name`
    pub(super) fn first_name(&self) -> &str {
        self.names.first().map_or("", |(name, _)| name.trim_start_matches('.'))
    }

    /// Returns the names that an app's `hosts` can have.
    pub(super) fn hosts(&self) -> Vec<String> {
        let spelled_out = self.names.iter().flat_map(|(name, _)| match name.strip_prefix('.') {
            Some(domain) => vec![domain.to_owned(), format!("*{name}")],
            None => vec![name.clone()],
        });
        let mut seen = BTreeSet::new();
        spelled_out.filter(|name| is_host(name) && seen.insert(name.clone())).collect()
    }

    /// Returns the scheme if all listeners have the same.
    pub(super) fn scheme(&self) -> Option<&'static str> {
        let has_tls = self.listeners.first()?.has_tls;
        self.listeners.iter().all(|listener| listener.has_tls == has_tls).then_some(if has_tls {
            "https"
        } else {
            "http"
        })
    }

    pub(super) fn is_behind_proxy(&self) -> bool {
        !self.trusts_only_proxy_header()
            && self.listeners.iter().any(|listener| !listener.trusted_proxies.is_empty())
    }

    fn trusts_only_proxy_header(&self) -> bool {
        client_ip_header(&self.scope).as_deref() == Some(Listen::PROXY_HEADER)
    }

    /// Fails if the listeners do not find the client's address as nginx does in this scope.
    pub(super) fn check_client_address(&self, scope: &Scope<'a>) -> Converted<'a, ()> {
        let sources = scope.all(&["set_real_ip_from"]);
        let wanted =
            BTreeSet::from_iter(sources.iter().map(|from| from.arg(0)).filter(|from| *from != "unix:"));
        let Some(from) = sources.first() else { return Ok(()) };
        let header = client_ip_header(scope);
        let is_same = |listener: &Listener<'_>| {
            (self.trusts_only_proxy_header() && !listener.has_proxy_protocol)
                || wanted == listener.trusted_proxies.iter().map(String::as_str).collect()
        };
        let is_chain = header.as_ref().is_some_and(|name| name.contains("forwarded"));
        let reason = if !self.listeners.iter().all(is_same) || header != client_ip_header(&self.scope) {
            "the apps on a port share `trusted_proxies`. Give all its servers the same addresses and header, outside their locations"
        } else if self.is_behind_proxy() && self.listeners.iter().any(|listener| listener.has_proxy_protocol)
        {
            "nginx ignores the address in the PROXY header here. Use `real_ip_header proxy_protocol`, or write the listener by hand"
        } else if is_chain && scope.enabled("real_ip_recursive").is_some() {
            "trusted addresses are skipped only in `X-Forwarded-For`. Let the proxy in front send that"
        } else {
            return Ok(());
        };
        Err(from
            .unconvertible(format!("access rules would see another address than in nginx, because {reason}")))
    }

    /// Whether clients send no port in `Host`, so that `{host}` equals `$host`.
    pub(super) fn has_default_ports(&self) -> bool {
        self.listeners.iter().all(|listener| listener.port == if listener.has_tls { 443 } else { 80 })
    }
}

impl<'a> Listener<'a> {
    pub(super) fn socket(&self) -> (u16, bool) {
        (self.port, self.is_udp)
    }

    fn parse(&self, listen: &'a Directive, notes: &Notes) -> Option<Self> {
        let (address, port) = address_and_port(listen);
        let (Some(address), Ok(port @ 1..)) = (address, port.parse::<u16>()) else {
            notes.fails_closed(
                listen,
                "a listener has one port, and optionally an IP address. This one is left out",
            );
            return None;
        };
        let is_default = listen.has("default_server") || listen.has("default");
        let role = if is_default { Role::Default } else { Role::Named };
        Some(Self {
            origin: listen,
            address: (!address.is_unspecified()).then_some(address),
            port,
            is_udp: listen.has("udp"),
            has_tls: self.has_tls || listen.has("ssl") || listen.has("quic"),
            has_quic: listen.has("quic"),
            has_proxy_protocol: listen.has("proxy_protocol"),
            is_default,
            trusted_proxies: self.trusted_proxies.clone(),
            roles: [address.is_ipv4() || listen.has("ipv6only=off"), address.is_ipv6()]
                .map(|is_open| if is_open { role } else { Role::Absent }),
        })
    }

    fn merge(&mut self, other: &Self) {
        self.has_tls |= other.has_tls;
        self.has_quic |= other.has_quic;
        self.has_proxy_protocol |= other.has_proxy_protocol;
        self.is_default |= other.is_default;
        self.roles = [0, 1].map(|family| self.roles[family].max(other.roles[family]));
    }
}

/// Whether `hosts` can have the name.
pub(super) fn is_host(name: &str) -> bool {
    let address = name.strip_circumfix('[', ']');
    is_host_name(name.strip_prefix("*.").unwrap_or(name))
        || address.is_some_and(|it| it.parse::<Ipv6Addr>().is_ok())
}

/// Returns the `client_ip_header` that finds the client as nginx does, or `None` for the chain in `X-Forwarded-For`.
pub(super) fn client_ip_header(scope: &Scope<'_>) -> Option<String> {
    let is_stream = scope.own("proxy_pass").next().is_some() && scope.block().name == "server";
    let default = if is_stream { Listen::PROXY_HEADER } else { "x-real-ip" };
    let name = scope.get("real_ip_header").map_or(default, |header| header.arg(0)).to_ascii_lowercase();
    (name != "x-forwarded-for" || scope.enabled("real_ip_recursive").is_none()).then_some(name)
}

/// The address is `None` for a host name or a Unix socket.
fn address_and_port(listen: &Directive) -> (Option<IpAddr>, &str) {
    let text = listen.arg(0);
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some(parts) => parts,
        None if text.parse::<u16>().is_ok() => ("*", text),
        None => (text, "80"),
    };
    let address = match host {
        "*" => Some(IpAddr::from(Ipv4Addr::UNSPECIFIED)),
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        _ => host.trim_matches(['[', ']']).parse().ok(),
    };
    (address, port)
}

/// Makes the servers of each port agree, and marks its default server.
pub(super) fn share_ports(servers: &mut [Server<'_>], extent: Extent, notes: &Notes) {
    let sockets: BTreeSet<_> =
        servers.iter().flat_map(|server| &server.listeners).map(Listener::socket).collect();
    for socket in sockets {
        keep_common_address(servers, socket, notes);
        let default = choose_default(servers, socket, extent, notes);
        let on_port = |listener: &&Listener<'_>| listener.socket() == socket;
        let has_proxy_protocol = servers
            .iter()
            .flat_map(|server| &server.listeners)
            .filter(on_port)
            .any(|it| it.has_proxy_protocol);
        for server in
            servers.iter_mut().filter(|server| server.trusts_only_proxy_header() && !has_proxy_protocol)
        {
            let plain = server.listeners.iter_mut().filter(|listener| listener.socket() == socket);
            plain.for_each(|listener| listener.trusted_proxies.clear());
        }
        let all: Vec<_> =
            servers.iter().flat_map(|server| &server.listeners).filter(on_port).cloned().collect();
        for (index, server) in servers.iter_mut().enumerate() {
            for listener in server.listeners.iter_mut().filter(|listener| listener.socket() == socket) {
                // In nginx, these are options of the socket, which any one server can turn on.
                listener.has_tls = all.iter().any(|other| other.has_tls);
                listener.has_proxy_protocol = has_proxy_protocol;
                listener.is_default = default == Some(index);
                let count = listener.trusted_proxies.len();
                listener
                    .trusted_proxies
                    .retain(|proxy| all.iter().all(|other| other.trusted_proxies.contains(proxy)));
                listener.trusted_proxies.sort();
                if listener.trusted_proxies.len() < count {
                    let message = "the apps on a port share `trusted_proxies`, so only the `set_real_ip_from` that all its servers have are converted";
                    notes.difference(listener.origin, message);
                }
            }
        }
    }
}

/// Returns the index of a port's default server. nginx has one for IPv4 and one for IPv6, but here a port has only one.
fn choose_default(
    servers: &mut [Server<'_>],
    socket: (u16, bool),
    extent: Extent,
    notes: &Notes,
) -> Option<usize> {
    let [ipv4, ipv6] = [0, 1].map(|family| {
        let listeners = servers.iter().enumerate().filter_map(|(index, server)| {
            let listener = server.listeners.iter().find(|listener| listener.socket() == socket)?;
            let is_deliberate = listener.roles[family] == Role::Default || server.hosts().is_empty();
            let is_candidate =
                listener.roles[family] != Role::Absent && (is_deliberate || extent == Extent::Complete);
            is_candidate.then_some((listener.roles[family], index, listener.origin, is_deliberate))
        });
        listeners.min_by_key(|(role, index, ..)| (Reverse(*role), *index))
    });
    let (Some((_, default, ..)), Some((_, other, origin, is_deliberate))) = (ipv4, ipv6) else {
        return ipv4.or(ipv6).map(|(_, index, ..)| index);
    };
    if default != other && is_deliberate {
        notes.fails_closed(origin, "IPv4 has another default server on this port, but a port has only one, so it is closed for IPv6. Give both the same `default_server`");
        for server in servers {
            server
                .listeners
                .retain(|listener| listener.socket() != socket || listener.roles[0] != Role::Absent);
            for listener in server.listeners.iter_mut().filter(|listener| listener.socket() == socket) {
                listener.address.get_or_insert(Ipv4Addr::UNSPECIFIED.into());
            }
        }
    } else if default != other {
        notes.difference(origin, "unknown names go to the default server of IPv4, also over IPv6");
    }
    Some(default)
}

/// A port has one address, or all of them.
///
/// A wildcard listener would also accept the connections to another address, and bypass the servers that nginx has
/// there. Single addresses therefore win over it.
fn keep_common_address(servers: &mut [Server<'_>], socket: (u16, bool), notes: &Notes) {
    let mut groups: BTreeMap<Option<IpAddr>, Vec<(usize, &Listener<'_>)>> = BTreeMap::new();
    for (index, server) in servers.iter().enumerate() {
        for listener in server.listeners.iter().filter(|listener| listener.socket() == socket) {
            groups.entry(listener.address).or_default().push((index, listener));
        }
    }
    let behaviour = |group: &[(usize, &Listener<'_>)]| {
        let default = group.iter().position(|(_, listener)| listener.is_default).unwrap_or(0);
        let has_tls = group.iter().any(|(_, listener)| listener.has_tls);
        let has_proxy_protocol = group.iter().any(|(_, listener)| listener.has_proxy_protocol);
        (Vec::from_iter(group.iter().map(|(index, _)| *index)), default, has_tls, has_proxy_protocol)
    };
    let groups = BTreeMap::from_iter(groups.iter().map(|(address, group)| (*address, behaviour(group))));
    let has_unknown_address = servers.iter().flat_map(|server| server.scope.own("listen")).any(|listen| {
        matches!(address_and_port(listen), (None, port) if (port.parse(), listen.has("udp")) == (Ok(socket.0), socket.1))
    });
    let is_uniform = !has_unknown_address
        && groups.get(&None).is_some_and(|wildcard| groups.values().all(|group| group == wildcard));
    let first = groups.iter().filter_map(|(address, group)| Some((group, (*address)?))).min();
    for server in servers {
        server.listeners.retain(|listener| match listener.address {
            _ if listener.socket() != socket => true,
            address if is_uniform => address.is_none(),
            Some(address) if first.is_some_and(|(_, first)| first == address) => true,
            _ => {
                notes.fails_closed(listener.origin, "this port also has another address, but the apps on a port have one address or all, so this listener is left out. Listen on all addresses, or give one of them another port");
                false
            }
        });
    }
}
