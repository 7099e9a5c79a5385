//! A port: the apps that share it, and how a connection or request finds its app.
//!
//! Most ports belong to one app, which receives all their traffic. Several apps can share a port by host name: the
//! `Host` header and path prefix of a request, or the SNI of a TLS ClientHello. [`PortBindings`] is replaced when an app is added or
//! removed, or changes its host names. Switching an app to another generation only swaps the config in its own
//! [`PortBinding`] and does not affect the other apps.

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use flotilla_http::head::Head;
use flotilla_net::{port_key::PortKey, runtime::client::AppId};
use flotilla_rules::{
    headers,
    heavy_hitters::HeavyHitters,
    ip_host,
    model::TransportProtocol,
    split::{self, SplitKey},
    virtual_hosts::PathError,
};
use flotilla_spec::{Limits, Timeouts};

use crate::{
    generation::state::{ActiveConfig, TrafficSplit},
    limit::{admission::ConnectionLimit, lock},
    quic::socket::DatagramRouter,
};

mod host_router;
mod host_table;
pub(crate) mod ownership;

pub(crate) use host_router::HostRouter;

/// How long a client may take to send a request head, unless the app sets `request_header`. Measured from accept for
/// the first request, and from the first byte for later ones.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The config generation that an app serves on a port; `None` until the app serves the port for the first time.
pub(crate) type ActiveConfigCell = ArcSwapOption<ActiveConfig>;
/// The table of apps that are served on a listening port; `None` until the first app serves it.
pub(crate) type BindingsCell = ArcSwapOption<PortBindings>;

/// The state of a listening port that all workers share.
pub(crate) struct ListenerState {
    pub(crate) id: u64,
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) transport: TransportProtocol,
    pub(crate) bindings: Arc<BindingsCell>,
    /// The apps that use the port or have used it.
    pub(crate) apps: Mutex<Vec<Weak<PortBinding>>>,
    /// Routes QUIC datagrams between the workers, on a port with HTTP/3.
    pub(crate) datagram_router: OnceLock<Arc<DatagramRouter>>,
    /// If this is an HTTP/3 (UDP) port: the apps that listen on the TCP port with the same number, including apps that
    /// do not enable HTTP/3.
    pub(crate) tcp_bindings: ArcSwapOption<BindingsCell>,
    /// How many connections were assigned to the workers in turn; see [`crate::worker::handoff`].
    pub(crate) turns: std::sync::atomic::AtomicU64,
    /// The connections whose app is not known yet.
    pub(crate) unassigned: Arc<ConnectionLimit>,
    /// By server name: the connections whose handshake is done, and whose first request decides the app.
    pub(crate) unassigned_by_name: Mutex<HashMap<String, Weak<ConnectionLimit>>>,
}

/// The limits that apply to a client before its app is known: for each, the most generous one of the port's apps.
#[derive(Clone, Copy)]
pub(crate) struct PortLimits {
    pub(crate) head_bytes_max: usize,
    pub(crate) head_timeout: Duration,
    pub(crate) handshake_timeout: Duration,
}

impl PortLimits {
    pub(crate) fn of(timeouts: &Timeouts, limits: &Limits) -> Self {
        Self {
            head_bytes_max: headers::max_head_bytes(limits),
            head_timeout: if timeouts.request_header.is_zero() {
                HEAD_TIMEOUT
            } else {
                timeouts.request_header
            },
            handshake_timeout: if timeouts.tls_handshake.is_zero() {
                Duration::MAX
            } else {
                timeouts.tls_handshake
            },
        }
    }

    fn max(self, other: Self) -> Self {
        Self {
            head_bytes_max: self.head_bytes_max.max(other.head_bytes_max),
            head_timeout: self.head_timeout.max(other.head_timeout),
            handshake_timeout: self.handshake_timeout.max(other.handshake_timeout),
        }
    }
}

impl ListenerState {
    /// Creates the binding of one more app to this port.
    pub(crate) fn new_binding(&self, app: &Arc<str>) -> Arc<PortBinding> {
        let (binding, mut apps) = (Arc::new(PortBinding::new(app)), lock(&self.apps));
        if apps.len() == apps.capacity() {
            apps.retain(|app| app.strong_count() > 0);
        }
        apps.push(Arc::downgrade(&binding));
        binding
    }

    pub(crate) fn drain_connections_of(&self, apps: &BTreeSet<&str>) {
        for binding in lock(&self.apps).iter().filter_map(Weak::upgrade) {
            binding.is_draining.store(apps.contains(&*binding.app), Relaxed);
        }
    }

    /// Visits every app of the port; `None` if none serves it.
    pub(crate) fn limits(&self) -> Option<PortLimits> {
        let of = |active: &ActiveConfig| {
            PortLimits::of(&active.generation.config.timeouts, &active.generation.config.limits)
        };
        let apps: Vec<_> = lock(&self.apps).iter().filter_map(Weak::upgrade).collect();
        let serving =
            apps.iter().filter(|app| !app.is_removed.load(Relaxed)).filter_map(|app| app.active.load_full());
        let limits = serving
            .flat_map(|active| [Some(of(&active)), active.split.as_ref().map(|split| of(&split.older))]);
        limits.flatten().reduce(PortLimits::max)
    }

    /// Returns the name of the app that serves an HTTP/3 request's host and path over TCP on the same port number, if
    /// that app has HTTP/3 disabled. Without this check, the request could be routed to the wrong app: one that has
    /// HTTP/3 enabled and matches more broadly, such as the whole host.
    pub(crate) fn app_without_http3(&self, request: &Head) -> Result<Option<Arc<str>>, PathError> {
        let Some(bindings) = self.tcp_bindings.load().as_ref().map(|cell| cell.load()) else {
            return Ok(None);
        };
        let Some(bindings) = bindings.as_ref() else { return Ok(None) };
        let binding = match bindings.hosts.find_for_request(headers::host_of(request), request.path()) {
            Err(PathError::Reserved) => None,
            found => {
                found?.filter(|app| bindings.hosts.catch_all.as_ref().is_none_or(|other| other.id != app.id))
            }
        };
        let lacks_http3 = |binding: &&Arc<PortBinding>| {
            binding.active.load().as_ref().is_some_and(|active| !active.has_http3)
        };
        Ok(binding.filter(lacks_http3).map(|binding| Arc::clone(&binding.app)))
    }

    pub(crate) fn key(&self) -> PortKey {
        PortKey { address: self.address, port: self.port, transport: self.transport }
    }

    /// Selects the app and the config generation for a client with this server name (SNI), for callers outside a worker
    /// thread. `random` is a random number for use in a traffic split between two generations. Returns `None` if no app
    /// matches.
    pub(crate) fn select_config(
        &self,
        name: ServerName<'_>,
        split_key: SplitKey,
        random: u64,
    ) -> Option<Arc<ActiveConfig>> {
        let bindings = self.bindings.load();
        let bindings = bindings.as_ref()?;
        let binding = bindings.exclusive.as_ref().or_else(|| bindings.for_handshake(name))?;
        let first = binding.active.load_full()?;
        let Some(split @ TrafficSplit { older, .. }) = &first.split else { return Some(first) };
        let host = if let ServerName::Sent(host) = name { Some(host) } else { None };
        let newer = first.generation.config.generation;
        let heavy_hitters = binding.heavy_hitters.get_or_init(Box::default);
        if split::selects_newer(newer, split.percent_of(host, None), split_key, heavy_hitters, random) {
            Some(first)
        } else {
            Some(Arc::clone(older))
        }
    }
}

/// The binding of one app to one listening port, and the only link from the port to the config generation that serves
/// the app. Switching generations is one atomic pointer swap.
pub(crate) struct PortBinding {
    pub(crate) id: u64,
    pub(crate) app: Arc<str>,
    pub(crate) app_id: AppId,
    pub(crate) active: Arc<ActiveConfigCell>,
    /// Counts and limits the app's open connections on this port.
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    /// Detects client addresses and connections that carry a very large share of the app's traffic, such as load
    /// balancers. A canary traffic split normally sends all traffic of one client to the same config generation, so
    /// such a client would distort the split's percentages. Initialized when the app's traffic is first split.
    pub(crate) heavy_hitters: OnceLock<Box<HeavyHitters>>,
    /// Whether the app was removed from the port, so that no new client is routed to it.
    pub(crate) is_removed: AtomicBool,
    /// Whether HTTP clients are signalled to reconnect; see [`crate::proxy::Proxy::drain_connections_of`].
    pub(crate) is_draining: AtomicBool,
    /// Whether open connections get no further request; see [`crate::proxy::Proxy::retire_apps`].
    pub(crate) is_retired: AtomicBool,
}

/// The apps that share one listening port.
#[derive(Clone)]
pub(crate) struct PortBindings {
    /// The only app on the port, which receives all traffic; `None` if several apps share the port.
    pub(crate) exclusive: Option<Arc<PortBinding>>,
    /// An app that has the current settings of the port, which apply until a client has named a host.
    pub(crate) first: Arc<PortBinding>,
    pub(crate) hosts: HostRouter,
    /// Whether what happens before a client has named a host is counted and logged for `first`, rather than for the port.
    pub(crate) has_sole_app: bool,
    /// The app that handles the TLS handshake of clients without SNI, if the port has no catch-all app for unclaimed
    /// host names.
    pub(crate) no_sni_default: Option<Arc<PortBinding>>,
}

/// The server name (SNI) in a TLS ClientHello.
#[derive(Clone, Copy)]
pub(crate) enum ServerName<'a> {
    Sent(&'a str),
    /// The TLS client sent no SNI. Holds the local IP address that it connected to, which is used in place of the
    /// server name.
    Absent(Option<IpAddr>),
}

impl<'a> ServerName<'a> {
    pub(crate) fn new(sent: Option<&'a str>, local: impl FnOnce() -> Option<IpAddr>) -> Self {
        sent.map_or_else(
            || ServerName::Absent(local().map(|address| address.to_canonical())),
            ServerName::Sent,
        )
    }

    /// Returns the local IP address that a TLS client without SNI connected to, which stands in for the server name;
    /// `None` if the client sent SNI.
    pub(crate) fn address(self) -> Option<IpAddr> {
        match self {
            ServerName::Sent(_) => None,
            ServerName::Absent(address) => address,
        }
    }
}

impl PortBinding {
    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Relaxed)
    }

    pub(crate) fn new(app: &Arc<str>) -> PortBinding {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        PortBinding {
            id: NEXT_ID.fetch_add(1, Relaxed),
            app: Arc::clone(app),
            app_id: AppId::of(app),
            active: Arc::default(),
            connection_limit: Arc::default(),
            heavy_hitters: OnceLock::new(),
            is_removed: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
        }
    }
}

impl PortBindings {
    /// Builds the table of apps for a listening port that is served by only one app.
    pub(crate) fn exclusive(binding: &Arc<PortBinding>) -> PortBindings {
        let (exclusive, first) = (Some(Arc::clone(binding)), Arc::clone(binding));
        let hosts = HostRouter::new((Ipv4Addr::UNSPECIFIED, 0).into(), Arc::default());
        PortBindings { exclusive, first, hosts, has_sole_app: true, no_sni_default: None }
    }

    /// Finds the app for a host name as sent by the client (not yet normalized).
    pub(crate) fn for_host(&self, name: Option<&str>) -> Option<&Arc<PortBinding>> {
        name.map_or(self.hosts.catch_all.as_ref(), |name| self.hosts.find_for_handshake(name).ok()?)
    }

    pub(crate) fn for_handshake(&self, name: ServerName<'_>) -> Option<&Arc<PortBinding>> {
        match name {
            ServerName::Sent(name) => self.for_host(Some(name)),
            ServerName::Absent(address) => {
                self.for_host(address.map(ip_host::from_ip).as_deref()).or(self.no_sni_default.as_ref())
            }
        }
    }
}
