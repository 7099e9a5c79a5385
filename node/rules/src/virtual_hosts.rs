//! The host names that an app is configured to serve on a listening port, and the port settings that apps must have in
//! common to share that port.

use std::{collections::BTreeSet, fmt};

use flotilla_spec::{Listen, ProxyMode, SocketOptions};
use ipnet::IpNet;

use crate::{
    domains::AppDomains,
    headers::without_port,
    ip_host,
    model::{App, PortSettings, Protocol},
    path,
    route::{HOST_BYTES_MAX, normalize_host},
};

/// A host name or wildcard that only one app can own on a port, in lower case and without a trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostClaim {
    /// The catch-all host: matches all host names that no other app on the port serves.
    Any,
    Exact(Box<str>),
    /// A host name with a leading wildcard, such as `*.example.com`, stored as `example.com`.
    Suffix(Box<str>),
    /// A host name with a trailing wildcard, such as `api.*`, stored as `api`.
    Prefix(Box<str>),
    /// A host name with a path prefix, which matches the requests below that prefix. Stored as written:
    /// `example.com/api`.
    Path(Box<str>),
    /// The customer domains of the app with this name.
    Domains(Box<str>),
}

impl HostClaim {
    pub fn parse(claim: &str) -> HostClaim {
        let (name, path) = flotilla_spec::split_claim(claim);
        let name = ip_host::normalize(name);
        let name = name.strip_suffix('.').unwrap_or(&name);
        match (name.strip_prefix("*."), name.strip_suffix(".*")) {
            _ if !path.is_empty() => HostClaim::Path([name, path].concat().into()),
            (Some(suffix), _) => HostClaim::Suffix(suffix.into()),
            (None, Some(prefix)) => HostClaim::Prefix(prefix.into()),
            (None, None) => HostClaim::Exact(name.into()),
        }
    }
}

impl fmt::Display for HostClaim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostClaim::Any => write!(f, "any host"),
            HostClaim::Exact(name) | HostClaim::Path(name) => write!(f, "host `{name}`"),
            HostClaim::Suffix(name) => write!(f, "host `*.{name}`"),
            HostClaim::Prefix(name) => write!(f, "host `{name}.*`"),
            HostClaim::Domains(app) => write!(f, "the domains of `{app}`"),
        }
    }
}

/// The host names that an app serves on one of its ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostClaims {
    pub names: BTreeSet<HostClaim>,
    /// Whether the app serves any host name, not just those in `names`, while it is the only app on the port.
    pub is_catch_all_if_exclusive: bool,
    domains: Option<AppDomains>,
}

impl HostClaims {
    /// Returns the host names that an app serves on a port: those configured on the port; if there are none, the hosts
    /// of its routes, provided that every request must match one of them; and otherwise the catch-all host.
    pub fn of(app @ App { routes, .. }: &App, port: &PortSettings) -> HostClaims {
        if !port.listen.hosts.is_empty() {
            let domains = port.domains.iter().map(|domains| HostClaim::Domains(domains.app.as_str().into()));
            let names = port.listen.hosts.iter().map(|host| HostClaim::parse(host)).chain(domains).collect();
            return HostClaims { names, is_catch_all_if_exclusive: false, domains: port.domains.clone() };
        }
        // If the app has HTTP ports as well, its routes are for requests and not for TCP sessions.
        let is_routed =
            port.protocol.is_http() || app.ports.iter().all(|port| port.protocol == Protocol::Tcp);
        let matches_any_host = routes.is_empty()
            || routes.iter().any(|route| route.spec.matches.host.is_empty())
            || app.pools.contains_key(super::route::DEFAULT_POOL);
        let hosts = routes.iter().flat_map(|route| &route.spec.matches.host);
        let names = if is_routed && !matches_any_host {
            hosts.map(|host| HostClaim::parse(host)).collect()
        } else {
            BTreeSet::from([HostClaim::Any])
        };
        HostClaims { names, is_catch_all_if_exclusive: true, domains: None }
    }

    /// Whether a name matches a host and every interpretation of a path, as a client sent them. Without a path, as in a
    /// handshake, any prefix of the host does.
    pub fn matches(&self, host: &str, path: Option<&str>) -> bool {
        let (has, mut lower) = (|claim: HostClaim| self.names.contains(&claim), [0; HOST_BYTES_MAX]);
        let host = normalize_host(without_port(host), &mut lower).unwrap_or_default();
        let has_wildcard = |(dot, _): (usize, &str)| {
            dot > 0
                && (has(HostClaim::Suffix(host[dot + 1..].into()))
                    || has(HostClaim::Prefix(host[..dot].into())))
        };
        if has(HostClaim::Any)
            || has(HostClaim::Exact(host.into()))
            || host.match_indices('.').any(has_wildcard)
            || self.domains.as_ref().is_some_and(|domains| domains.contains(host))
        {
            return true;
        }
        let mut prefixes =
            self.names.range(HostClaim::Path(format!("{host}/").into())..).map_while(|claim| {
                let HostClaim::Path(claim) = claim else { return None };
                claim.strip_prefix(host).filter(|prefix| prefix.starts_with('/'))
            });
        let Some(path) = path else { return prefixes.next().is_some() };
        let is_below = |path: &str| {
            prefixes
                .clone()
                .filter_map(|prefix| path.strip_prefix(prefix))
                .any(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        is_below(&path::normalize(path))
            && (path::is_plain(path)
                || path::interpretations(path).is_some_and(|mut all| all.all(|one| is_below(&one))))
    }
}

/// Port settings that apply before the app of a connection is known, and so must be equal for all apps on the port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedSettings<'a> {
    protocol: Protocol,
    /// Whether the port terminates TLS. Apps that share a port need not agree on other TLS settings: each has its own,
    /// selected by SNI.
    has_tls: bool,
    proxy_protocol: ProxyMode,
    trusted_proxies: &'a [IpNet],
    forwarding_proxies: &'a [IpNet],
    socket: &'a SocketOptions,
}

impl SharedSettings<'_> {
    pub fn of(port: &PortSettings) -> SharedSettings<'_> {
        let Listen {
            address: _,
            port: _,
            protocol: _,
            max_connections: _,
            tls: _,
            proxy_protocol,
            trusted_proxies,
            forwarding_proxies,
            hosts: _,
            pool: _,
            answers: _,
            socket,
            // These may differ between apps, because the request's host already identifies the app.
            redirect_https: _,
            client_ip_header: _,
            public: _,
        } = &port.listen;
        SharedSettings {
            protocol: port.protocol,
            has_tls: port.tls.is_some(),
            proxy_protocol: *proxy_protocol,
            trusted_proxies,
            forwarding_proxies,
            socket,
        }
    }

    /// Returns the reason why two apps cannot share a port even temporarily, because their protocol or use of TLS
    /// differs; `None` if they can.
    pub fn conflict(&self, other: &SharedSettings<'_>) -> Option<&'static str> {
        if self.protocol != other.protocol {
            return Some("one uses HTTP and the other TCP");
        }
        (self.has_tls != other.has_tls).then_some("one terminates TLS there and the other does not")
    }

    /// Returns the reason why two apps cannot share a port; `None` if they can.
    pub fn mismatch(&self, other: &SharedSettings<'_>) -> Option<&'static str> {
        if let Some(reason) = self.conflict(other) {
            return Some(reason);
        }
        if self.socket != other.socket {
            return Some("their `socket` options differ");
        }
        let is_same = self.proxy_protocol == other.proxy_protocol
            && self.trusted_proxies == other.trusted_proxies
            && self.forwarding_proxies == other.forwarding_proxies;
        (!is_same).then_some(flotilla_spec::TRUST_MISMATCH)
    }
}

/// Why a request's path cannot be routed to any of the apps that share a listening port.
#[derive(Debug, PartialEq, Eq)]
pub enum PathError {
    /// The request path could be routed to different apps on the shared port, depending on how an upstream server
    /// interprets it.
    Ambiguous,
    /// The host or path prefix of the request is reserved for an app that is not serving it on this port.
    Reserved,
}
