//! A `server` block's names and listeners, and what the servers on one port must have in common.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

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
        spelled_out
            .filter(|name| is_host_name(name.strip_prefix("*.").unwrap_or(name)) && seen.insert(name.clone()))
            .collect()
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
        self.listeners.iter().any(|listener| !listener.trusted_proxies.is_empty())
    }

    /// Fails if the listeners do not find the client's address as nginx does in this scope.
    pub(super) fn check_client_address(&self, scope: &Scope<'a>) -> Converted<'a, ()> {
        let sources = scope.all(&["set_real_ip_from"]);
        let wanted =
            BTreeSet::from_iter(sources.iter().map(|from| from.arg(0)).filter(|from| *from != "unix:"));
        let header =
            |scope: &Scope<'_>| scope.get("real_ip_header").map(|header| header.arg(0).to_ascii_lowercase());
        let is_same =
            |listener: &Listener<'_>| wanted == listener.trusted_proxies.iter().map(String::as_str).collect();
        match sources.first() {
            Some(from) if !self.listeners.iter().all(is_same) || header(scope) != header(&self.scope) => {
                Err(from.unconvertible("access rules would see another address than in nginx, because the apps on a port share `trusted_proxies`. Give all its servers the same addresses and header, outside their locations"))
            }
            _ => Ok(()),
        }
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
        Some(Self {
            origin: listen,
            address: (!address.is_unspecified()).then_some(address),
            port,
            is_udp: listen.has("udp"),
            has_tls: self.has_tls || listen.has("ssl") || listen.has("quic"),
            has_quic: listen.has("quic"),
            has_proxy_protocol: listen.has("proxy_protocol"),
            is_default: listen.has("default_server") || listen.has("default"),
            trusted_proxies: self.trusted_proxies.clone(),
        })
    }

    fn merge(&mut self, other: &Self) {
        self.has_tls |= other.has_tls;
        self.has_quic |= other.has_quic;
        self.has_proxy_protocol |= other.has_proxy_protocol;
        self.is_default |= other.is_default;
    }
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
        let on_port = |listener: &&Listener<'_>| listener.socket() == socket;
        let all: Vec<_> =
            servers.iter().flat_map(|server| &server.listeners).filter(on_port).cloned().collect();
        let position = |is_wanted: &dyn Fn(&Server<'_>, &Listener<'_>) -> bool| {
            servers.iter().position(|server| {
                server.listeners.iter().filter(on_port).any(|listener| is_wanted(server, listener))
            })
        };
        let default = position(&|_, listener| listener.is_default)
            .or_else(|| position(&|server, _| extent == Extent::Complete || server.hosts().is_empty()));
        for (index, server) in servers.iter_mut().enumerate() {
            for listener in server.listeners.iter_mut().filter(|listener| listener.socket() == socket) {
                // In nginx, these are options of the socket, which any one server can turn on.
                listener.has_tls = all.iter().any(|other| other.has_tls);
                listener.has_proxy_protocol = all.iter().any(|other| other.has_proxy_protocol);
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

/// The apps on a port must have the same addresses, so only addresses with the same servers are kept.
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
    let first = groups.iter().filter(|(address, _)| address.is_some()).map(|(_, group)| group).min();
    for server in servers {
        server.listeners.retain(|listener| match listener.address {
            _ if listener.socket() != socket => true,
            address if is_uniform => address.is_none(),
            address if address.is_some() && groups.get(&address) == first => true,
            _ => {
                notes.fails_closed(listener.origin, "another address of this port has other servers, but the apps on a port must have the same addresses, so this listener is left out. Give one of them another port");
                false
            }
        });
    }
}
