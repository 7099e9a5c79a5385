//! A config generation: one immutable, compiled version of an app's configuration, which all workers share.

use std::{
    net::IpAddr,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use flotilla_http::head::Head;
use flotilla_net::port_key::PortKey;
use flotilla_rules::{
    direct_response::HttpsRedirect,
    headers::ClientInfo,
    model::{AppSettings, PortSettings, Protocol},
    route::{DEFAULT_POOL, Router},
    virtual_hosts::HostClaims,
};
use flotilla_spec::ProxyMode;

use super::listener_filters::ListenerFilters;
use crate::{
    app_group::Membership,
    file_server::{RootWatch, Sites},
    generation::{filters::Filter, stats::SharedStats},
    limit::admission::ConnectionLimit,
    phases::Rules,
    policy::{Policies, access::AccessRules},
    tls::Tls,
    upstream::{concurrency_limit::ConcurrencyLimits, pool::Pool},
};

/// The immutable, compiled configuration of one generation of an app.
pub(crate) struct Generation {
    /// An id of this compiled version (generation) of an app's configuration, unique within the process. Two instances
    /// differ in this id even if they have the same app name and generation number.
    pub(crate) uid: u64,
    /// The ids that it had before amendments, under which workers may still have sessions.
    pub(crate) earlier_uids: Box<[u64]>,
    /// The app's settings without its pools, which are stored separately in compiled form. Removing
    /// them saves memory, because an empty `BTreeMap` allocates nothing, while one with a single entry allocates space
    /// for eleven.
    pub(crate) config: AppSettings,
    pub(crate) router: Arc<Router>,
    pub(crate) sites: Arc<Sites>,
    /// The app's upstream pools, sorted by name; the router refers to them by index.
    pub(crate) pools: Vec<Pool>,
    pub(crate) users: Arc<UserCount>,
    pub(crate) stats: Arc<SharedStats>,
    /// Counts and limits the open connections of the app, across all its config generations.
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    pub(crate) membership: Arc<Membership>,
    /// Access rules for client addresses; `None` = all clients may connect.
    pub(crate) access_rules: Option<Arc<AccessRules>>,
    /// Limits on concurrent requests and sessions, if any are configured.
    pub(crate) concurrency_limits: Option<Arc<ConcurrencyLimits>>,
    pub(crate) policies: Policies,
    /// Whether any of the app's ports is configured with a CA to verify client certificates.
    pub(crate) verifies_client_certificates: bool,
    /// The listener filters of each port (PROXY header, TLS), in the order of `config.ports`.
    pub(crate) listener_filters: Vec<Option<Arc<ListenerFilters>>>,
    /// The host names that the app is configured to serve on each of its ports, in the order of `config.ports`.
    pub(crate) host_claims: Arc<[HostClaims]>,
    pub(crate) filters: Arc<[Arc<Filter>]>,
    pub(crate) roots: Box<[Arc<RootWatch>]>,
    /// The app's other generations with a login that this one lacks. In a rollout, their callbacks arrive here too.
    pub(crate) other_logins: OnceLock<ArcSwap<Vec<Weak<Generation>>>>,
}

impl Generation {
    pub(crate) fn uids(&self) -> impl Iterator<Item = u64> {
        self.earlier_uids.iter().copied().chain([self.uid])
    }

    /// Lets this generation finish those logins of the app's `loaded` generations that it lacks, and no others.
    pub(crate) fn share_logins_of<'a>(&self, loaded: impl Iterator<Item = &'a Arc<Generation>>) {
        let is_own = |path: &str| {
            self.config
                .access_configs()
                .filter_map(|it| it.oidc.as_ref())
                .any(|it| it.client.spec.path == path)
        };
        let others = loaded.filter(|other| {
            other.policies.logins.iter().flat_map(|it| &it.clients).any(|it| !is_own(&it.settings().path))
        });
        let others = Vec::from_iter(others.map(Arc::downgrade));
        if !others.is_empty() || self.other_logins.get().is_some() {
            self.other_logins.get_or_init(ArcSwap::default).store(Arc::new(others));
        }
    }

    /// Returns the index of the upstream pool to which a listening port forwards its TCP or UDP sessions.
    pub(crate) fn session_pool(&self, port: &PortSettings) -> Option<usize> {
        self.pools.iter().position(|pool| *pool.name == *port.listen.pool.as_deref().unwrap_or(DEFAULT_POOL))
    }

    /// Whether this generation can take the sessions of a port of `last`, and would send them to a failover pool.
    fn fails_over_for(&self, port: &PortSettings, last: &Generation) -> bool {
        let is_failover = |pool: &Pool| pool.config.balance.is_failover();
        let routes_by_sni = |one: &Generation| {
            one.config.ports.iter().all(|port| port.protocol == Protocol::Tcp) && !one.router.is_empty()
        };
        self.config.ports.iter().any(|own| own.protocol == port.protocol)
            && match [self, last].map(routes_by_sni) {
                [false, false] => self.session_pool(port).is_some_and(|at| is_failover(&self.pools[at])),
                [true, true] => self.pools.iter().any(is_failover),
                [true, false] | [false, true] => false,
            }
    }
}

/// Number of sessions, requests and tunnels that use one config generation (version of an app's configuration). Each
/// worker thread has its own counter, which only it writes.
#[derive(Debug)]
pub(crate) struct UserCount(Box<[PaddedCount]>);

/// A counter on its own cache line, to avoid false sharing between workers.
#[repr(align(128))]
#[derive(Debug, Default)]
struct PaddedCount(AtomicU64);

impl UserCount {
    pub(crate) fn new(workers: usize) -> UserCount {
        UserCount((0..workers).map(|_| PaddedCount::default()).collect())
    }

    /// Uses an atomic load and store instead of an atomic addition, because `worker` is the only writer.
    pub(crate) fn adjust(&self, worker: usize, by: i64) {
        let cell = &self.0[worker].0;
        cell.store(cell.load(Relaxed).wrapping_add_signed(by), Relaxed);
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|cell| cell.0.load(Relaxed)).sum()
    }
}

/// The config generation that currently serves a listening port, with its settings for that port.
#[derive(Clone)]
pub(crate) struct ActiveConfig {
    pub(crate) generation: Arc<Generation>,
    pub(crate) protocol: Protocol,
    pub(crate) max_connections: usize,
    /// The steps that a new connection goes through before the application protocol, such as the PROXY header and TLS;
    /// `None` if the port has none, as most do.
    pub(crate) listener_filters: Option<Arc<ListenerFilters>>,
    /// Access rules for client addresses; `None` = all clients may connect.
    pub(crate) access_rules: Option<Arc<AccessRules>>,
    /// The HTTPS redirect that all requests on the port receive instead of being served, if one is configured.
    pub(crate) redirect: Option<Arc<HttpsRedirect>>,
    /// Whether the port is closing. It still accepts all traffic, but signals HTTP clients to reconnect elsewhere.
    pub(crate) closing: bool,
    /// Set if the app has removed this listener from its configuration but the port is still open. Until the port
    /// closes, its traffic is handled under the policies of a newer config generation.
    pub(crate) removed: Option<RemovedListener>,
    /// How clients are split between this config generation and an older one; `None` = this generation gets every
    /// client.
    pub(crate) split: Option<TrafficSplit>,
    /// Whether the app serves HTTP/3 on the UDP port of the same number, which is then advertised to clients.
    pub(crate) has_http3: bool,
    /// Whether this is the HTTP/3 port of a listener that takes PROXY headers. Its trusted proxies work at layer 4, so they
    /// neither name the client of a datagram nor vouch for its headers.
    pub(crate) lacks_proxy_header: bool,
    /// Whether this is a private loopback listener, used only by this node to probe a config generation.
    pub(crate) is_probe_listener: bool,
    /// Number of response datagrams expected for each client datagram; 0 = unknown.
    pub(crate) udp_responses: u32,
    /// Whether each datagram is balanced separately, so that a client has a session with each endpoint.
    pub(crate) balances_datagrams: bool,
    /// Index of the upstream pool that TCP or UDP sessions on this port are forwarded to.
    pub(crate) session_pool: Option<usize>,
}

/// A listener that a config update has removed from its app, but whose port is still open. Until the port closes, it
/// keeps the port settings of the last config generation that had the listener, and handles requests according to the
/// generation that removed it.
#[derive(Clone)]
pub(crate) struct RemovedListener {
    /// The last version of the app's configuration that included the removed listener. Its port settings stay in effect
    /// until the port closes.
    last: Arc<Generation>,
    /// The id of the config generation that removed this listener from the app. Until the port closes, the listener
    /// still handles requests, and applies that newer generation's request policy to them.
    successor: u64,
}

/// The split of clients between an app's old and new config generation while traffic moves from one to the other.
#[derive(Clone)]
pub(crate) struct TrafficSplit {
    /// Percentage of the clients that are sent to the newer of the two config generations between which a rollout
    /// splits traffic. This struct is part of the newer generation's configuration for the port.
    pub(crate) percent: u8,
    /// The older of the two config generations between which a rollout splits traffic. It serves all clients that are
    /// not sent to the newer one. It never has a traffic split of its own.
    pub(crate) older: Arc<ActiveConfig>,
    /// The hosts of the newer and of the older generation, if they differ.
    pub(crate) hosts: Option<Arc<[HostClaims; 2]>>,
}

impl TrafficSplit {
    pub(crate) fn new(newer: &ActiveConfig, percent: u8, older: ActiveConfig, key: PortKey) -> Self {
        let [new, old] = [newer, &older].map(|active| {
            let mut ports = active.generation.config.ports.iter().zip(&*active.generation.host_claims);
            ports.find(|(port, _)| port.key() == key).map(|(_, hosts)| hosts)
        });
        let hosts = new.zip(old).filter(|(new, old)| new.names != old.names);
        let hosts = hosts.map(|(new, old)| Arc::new([new.clone(), old.clone()]));
        Self { percent, older: Arc::new(older), hosts }
    }

    /// Returns the newer generation's share of a host and a path. What only one generation lists is not split, because the
    /// other lacks its routes and access rules.
    pub(crate) fn percent_of(&self, host: Option<&str>, path: Option<&str>) -> u8 {
        let hosts = self.hosts.as_deref().zip(host);
        match hosts.map(|(hosts, host)| hosts.each_ref().map(|hosts| hosts.matches(host, path))) {
            Some([true, false]) => 100,
            Some([false, true]) => 0,
            _ => self.percent,
        }
    }
}

impl ActiveConfig {
    /// Returns a copy of the port's active configuration that marks the port as closing or not closing.
    pub(crate) fn with_closing(&self, closing: bool) -> ActiveConfig {
        let split = self.split.as_ref().map(|split| TrafficSplit {
            older: Arc::new(split.older.with_closing(closing)),
            ..split.clone()
        });
        ActiveConfig { closing, split, ..self.clone() }
    }

    /// Returns the version (generation) of the app's configuration that supplies this port's settings, such as its TLS
    /// and socket options. If the port was removed from the app, this is the last version that had the port.
    pub(crate) fn port_generation(&self) -> &Arc<Generation> {
        self.removed.as_ref().map_or(&self.generation, |removed| &removed.last)
    }

    /// Whether the config generation `successor` removed this listener from the app. Until its port closes, such a
    /// listener keeps serving with the request policies of `successor`.
    pub(crate) fn follows(&self, successor: &Generation) -> bool {
        self.removed.as_ref().is_some_and(|removed| removed.successor == successor.uid)
    }

    /// Returns the configuration for the listener `key`, which is still open although the app has switched to
    /// `successor`, a config generation without this listener.
    ///
    /// HTTP requests are served by `successor`. TCP and UDP sessions keep their upstream targets, but use the IP allow
    /// and deny lists of `successor`. With `failover` they use its targets too, or a database could get two writers.
    /// If `successor` requires credentials that this listener cannot check, all clients
    /// are rejected. So they are if it has changed the guards of the listener, because its own were not written for this port.
    pub(crate) fn following(&self, successor: &Arc<Generation>, key: PortKey) -> ActiveConfig {
        let (last, ports) = (self.port_generation(), &successor.config.ports);
        let takes_requests = self.protocol.is_http() && ports.iter().any(|port| port.protocol.is_http());
        let port = last.config.ports.iter().find(|port| port.key() == key);
        let takes_sessions = port.is_some_and(|port| successor.fails_over_for(port, last));
        let generation = if takes_requests || takes_sessions { successor } else { last };
        let own = port.and_then(PortSettings::required_client_ca);
        let is_as_open = |port: &PortSettings| {
            port.redirect_https().is_none() && port.required_client_ca().is_none_or(|ca| Some(ca) == own)
        };
        let is_enforceable = self.redirect.is_some()
            || (!successor.verifies_client_certificates || ports.iter().any(is_as_open))
                && (takes_requests || !successor.policies.has_auth())
                && (last.config.summary.guards.is_none()
                    || last.config.summary.guards == successor.config.summary.guards);
        ActiveConfig {
            generation: Arc::clone(generation),
            session_pool: port.and_then(|port| generation.session_pool(port)),
            access_rules: match is_enforceable {
                true => successor.access_rules.clone(),
                false => Some(Arc::new(AccessRules::deny_all())),
            },
            removed: Some(RemovedListener { last: Arc::clone(last), successor: successor.uid }),
            split: None,
            ..self.clone()
        }
    }

    #[inline(always)]
    pub(crate) fn rules(&self) -> Rules<'_> {
        let generation = &*self.generation;
        Rules {
            config: &generation.config,
            router: &generation.router,
            policies: &generation.policies,
            access_rules: self.access_rules.as_deref(),
            redirect: self.redirect.as_deref(),
            client_ip_header: self.client_ip_header(),
            skips_route_address_rules: self.is_probe_listener,
            has_other_login: generation.other_logins.get().is_some_and(|it| !it.load().is_empty()),
        }
    }

    #[inline(always)]
    fn client_ip_header(&self) -> Option<&str> {
        self.listener_filters.as_ref()?.client_ip_header.as_deref()
    }

    /// Returns the TLS settings, if the port terminates TLS.
    pub(crate) fn tls(&self) -> Option<&Tls> {
        self.listener_filters.as_ref()?.tls.as_deref()
    }

    /// Whether the app can reject a client on this port before its first request, based on the client's IP address or
    /// TLS certificate.
    pub(crate) fn is_restricted(&self) -> bool {
        self.access_rules.is_some() || self.verifies_clients()
    }

    /// Whether the app verifies client certificates on this port.
    pub(crate) fn verifies_clients(&self) -> bool {
        self.tls().is_some_and(|tls| tls.config.client_ca.is_some())
    }

    /// Whether a connection from `peer` is accepted. On HTTP ports a trusted proxy is always accepted, because the
    /// access rules are applied to the forwarded client address of each request instead.
    pub(crate) fn admits(&self, peer: IpAddr) -> bool {
        let is_trusted_proxy = || self.protocol.is_http() && self.trusts(peer);
        self.access_rules.as_ref().is_none_or(|access_rules| access_rules.allows(peer) || is_trusted_proxy())
    }

    /// Updates the client info from the forwarding headers of a request, if the peer is a trusted proxy.
    pub(crate) fn read_forwarded(&self, client_info: &mut ClientInfo, request: &Head) {
        let trusted = self
            .listener_filters
            .as_ref()
            .map(|filters| &filters.trusted_proxies)
            .filter(|trusted| !trusted.is_empty() && !self.lacks_proxy_header);
        if trusted.is_some() || client_info.is_peer_trusted() {
            client_info.apply_forwarded_headers(request, trusted, self.client_ip_header());
        }
    }

    /// Whether the address rules of either generation would be applied to a load balancer at `peer`, in place of its client.
    pub(crate) fn lacks_client_address(&self, peer: IpAddr) -> bool {
        self.lacks_proxy_header
            && self.generation.config.summary.has_address_rules
            && self.trusts_proxy_header(peer)
            || self.split.as_ref().is_some_and(|split| split.older.lacks_client_address(peer))
    }

    /// Whether `peer` may send a PROXY header.
    pub(crate) fn trusts_proxy_header(&self, peer: IpAddr) -> bool {
        self.listener_filters.as_ref().is_some_and(|filters| filters.proxy_header_senders.contains(peer))
    }

    /// Whether `peer` is a trusted proxy, or a load balancer that cannot name its client because UDP has no PROXY header.
    pub(crate) fn trusts(&self, peer: IpAddr) -> bool {
        self.listener_filters.as_ref().is_some_and(|filters| filters.trusted_proxies.contains(peer))
            || self.lacks_proxy_header && self.trusts_proxy_header(peer)
    }

    /// Whether filters or a log template of either generation read the details of a connection.
    pub(crate) fn needs_connection_info(&self) -> bool {
        !self.generation.filters.is_empty()
            || self.generation.config.log.as_ref().is_some_and(|log| log.spec.template.is_some())
            || self.split.as_ref().is_some_and(|split| split.older.needs_connection_info())
    }

    /// Whether the port routes any of its clients to the given config generation.
    pub(crate) fn routes_to(&self, generation: &Generation) -> bool {
        let older = self.split.as_ref().map(|split| split.older.generation.uid);
        self.port_generation().uid == generation.uid || older == Some(generation.uid)
    }
}

impl ActiveConfig {
    /// Builds the active configuration for one port of a config generation. `index` is the port's position in the app's
    /// list of ports.
    pub(crate) fn new(generation: &Arc<Generation>, index: usize) -> ActiveConfig {
        let port = &generation.config.ports[index];
        let session_pool = generation.session_pool(port);
        let same_number = || generation.config.ports.iter().filter(|other| other.address() == port.address());
        ActiveConfig {
            generation: Arc::clone(generation),
            protocol: port.protocol,
            max_connections: port.listen.max_connections as usize,
            listener_filters: generation.listener_filters[index].clone(),
            access_rules: generation.access_rules.clone(),
            redirect: HttpsRedirect::of(port, &generation.config).map(Arc::new),
            closing: false,
            removed: None,
            split: None,
            has_http3: port.tls.is_some()
                && port.protocol.is_http()
                && same_number().any(|other| other.protocol == Protocol::Http3),
            lacks_proxy_header: port.protocol == Protocol::Http3
                && same_number().any(|other| other.listen.proxy_protocol != ProxyMode::Off),
            is_probe_listener: false,
            udp_responses: port.listen.answers,
            balances_datagrams: port.listen.answers > 0
                || session_pool.is_some_and(|pool| generation.pools[pool].config.balance.per_datagram),
            session_pool,
        }
    }
}
