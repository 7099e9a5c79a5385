//! A port: the apps that share it, and how a connection or request finds its app.
//!
//! Most ports belong to one app, which receives all their traffic. Several apps can share a port by host name: the
//! `Host` header and path prefix of a request, or the SNI of a TLS ClientHello. [`PortBindings`] is replaced when an app is added or
//! removed, or changes its host names. Switching an app to another generation only swaps the config in its own
//! [`PortBinding`] and does not affect the other apps.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    rc::{Rc, Weak},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::{ArcSwapOption, Cache};
use flotilla_http::head::Head;

use crate::{
    config::TransportProtocol,
    generation::{
        heavy_hitters::HeavyHitters,
        split::{self, SplitKey},
        state::{ActiveConfig, TrafficSplit, WorkerConfig},
    },
    http::{
        filter,
        headers::{self, ClientInfo},
        ip_host,
    },
    limit::admission::ConnectionLimit,
    net::port_key::PortKey,
    port::{
        connection_info::{ConnectionInfo, TlsSession},
        tls_client::TlsClient,
    },
    quic::socket::DatagramRouter,
    runtime::{
        client::{AppId, Client},
        sweep::SweepList,
    },
    worker::Worker,
};

pub(crate) mod admit;
pub(crate) mod connection_info;
mod host_table;
pub(crate) mod listener_filters;
pub(crate) mod tls_client;
mod virtual_hosts;

pub(crate) use host_table::{HostTable, PathError};
pub(crate) use virtual_hosts::{HostClaim, HostClaims, SharedSettings};

/// The config generation that an app serves on a port; `None` until the app serves the port for the first time.
type ActiveConfigCell = ArcSwapOption<ActiveConfig>;
/// The table of apps that are served on a listening port; `None` until the first app serves it.
type BindingsCell = ArcSwapOption<PortBindings>;

/// The state of a listening port that all workers share.
pub(crate) struct ListenerState {
    pub(crate) id: u64,
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    pub(crate) transport: TransportProtocol,
    pub(crate) bindings: Arc<BindingsCell>,
    /// Routes QUIC datagrams between the workers, on a port with HTTP/3.
    pub(crate) datagram_router: OnceLock<Arc<DatagramRouter>>,
    /// If this is an HTTP/3 (UDP) port: the apps that listen on the TCP port with the same number, including apps that
    /// do not enable HTTP/3.
    pub(crate) tcp_bindings: ArcSwapOption<BindingsCell>,
}

impl ListenerState {
    /// Returns the name of the app that serves an HTTP/3 request's host and path over TCP on the same port number, if
    /// that app has HTTP/3 disabled. Without this check, the request could be routed to the wrong app: one that has
    /// HTTP/3 enabled and matches more broadly, such as the whole host.
    pub(crate) fn app_without_http3(&self, request: &Head) -> Result<Option<Arc<str>>, PathError> {
        let Some(bindings) = self.tcp_bindings.load().as_ref().map(|cell| cell.load()) else {
            return Ok(None);
        };
        let Some(bindings) = bindings.as_ref() else { return Ok(None) };
        let binding = bindings.hosts.find_for_request(headers::host_of(request), request.path())?;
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
        let Some(TrafficSplit { percent, older }) = &first.split else { return Some(first) };
        let newer = first.generation.config.generation;
        let heavy_hitters = binding.heavy_hitters.get_or_init(Box::default);
        if split::selects_newer(newer, *percent, split_key, heavy_hitters, random) {
            Some(first)
        } else {
            Some(Arc::clone(older))
        }
    }
}

/// The binding of one app to one listening port, and the only link from the port to the config generation that serves
/// the app. Switching generations is one atomic pointer swap.
pub(crate) struct PortBinding {
    id: u64,
    pub(crate) app: Arc<str>,
    app_id: AppId,
    pub(crate) active: Arc<ActiveConfigCell>,
    /// Counts and limits the app's open connections on this port.
    pub(crate) connection_limit: Arc<ConnectionLimit>,
    /// Detects client addresses and connections that carry a very large share of the app's traffic, such as load
    /// balancers. A canary traffic split normally sends all traffic of one client to the same config generation, so
    /// such a client would distort the split's percentages. Initialized when the app's traffic is first split.
    heavy_hitters: OnceLock<Box<HeavyHitters>>,
    /// Whether the app was removed from the port, so that no new client is routed to it.
    pub(crate) is_removed: AtomicBool,
}

/// The apps that share one listening port.
#[derive(Clone)]
pub(crate) struct PortBindings {
    /// The only app on the port, which receives all traffic; `None` if several apps share the port.
    pub(crate) exclusive: Option<Arc<PortBinding>>,
    /// Any one of the apps that share the port, used to read the settings that all of them have in common.
    pub(crate) first: Arc<PortBinding>,
    pub(crate) hosts: HostTable,
    /// The catch-all app of a shared port, which receives the traffic for all host names that no other app on the port
    /// serves.
    pub(crate) catch_all: Option<Arc<PortBinding>>,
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
        }
    }
}

impl PortBindings {
    /// Builds the table of apps for a listening port that is served by only one app.
    pub(crate) fn exclusive(binding: &Arc<PortBinding>) -> PortBindings {
        let (exclusive, first) = (Some(Arc::clone(binding)), Arc::clone(binding));
        PortBindings { exclusive, first, hosts: HostTable::default(), catch_all: None, no_sni_default: None }
    }

    /// Finds the app for a host name as sent by the client (not yet normalized).
    fn for_host(&self, name: Option<&str>) -> Option<&Arc<PortBinding>> {
        name.map_or(Ok(None), |name| self.hosts.find_for_handshake(name)).ok()?.or(self.catch_all.as_ref())
    }

    fn for_handshake(&self, name: ServerName<'_>) -> Option<&Arc<PortBinding>> {
        match name {
            ServerName::Sent(name) => self.for_host(Some(name)),
            ServerName::Absent(address) => {
                self.for_host(address.map(ip_host::from_ip).as_deref()).or(self.no_sni_default.as_ref())
            }
        }
    }
}

/// One worker thread's local state for a listening port, whose shared state is a [`ListenerState`].
pub(crate) struct LocalPort {
    pub(crate) listener: Arc<ListenerState>,
    bindings: RefCell<Cache<Arc<BindingsCell>, Option<Arc<PortBindings>>>>,
    /// If only one app uses the port: this worker thread's cached state for that app, and the version of the port's app
    /// table from which the state was derived. Unused if several apps share the port.
    exclusive: RefCell<Option<(Arc<PortBindings>, Rc<LocalBinding>)>>,
    /// This worker thread's state for each app that it has served on the port, keyed by the id of the app's binding to
    /// that port.
    known: RefCell<HashMap<u64, Rc<LocalBinding>>>,
    all_known: Rc<KnownBindings>,
    /// Number of client connections on this port that closed after a single request, since the accept loop last reset
    /// this counter.
    pub(crate) single_request_connections: Cell<u16>,
    /// A test hook that makes the task that accepts this port's connections panic.
    #[cfg(feature = "test-hooks")]
    pub(crate) inject_panic: Cell<bool>,
}

/// The apps that a worker thread has served on any port. Each entry holds a port and the id that identifies one app on
/// that port.
pub(crate) type KnownBindings = SweepList<(Weak<LocalPort>, u64)>;

/// One worker thread's local state for one app on one port, whose shared state is a [`PortBinding`].
pub(crate) struct LocalBinding {
    pub(crate) shared: Arc<PortBinding>,
    listener: Arc<ListenerState>,
    active: RefCell<Cache<Arc<ActiveConfigCell>, Option<Arc<ActiveConfig>>>>,
    current: RefCell<Option<Rc<WorkerConfig>>>,
}

/// The listening port that an HTTP connection arrived on, and the app that serves the connection or served its last
/// request.
#[derive(Clone)]
pub(crate) struct ListenerRef {
    pub(crate) port: Rc<LocalPort>,
    pub(crate) binding: Rc<LocalBinding>,
    /// The client's TLS state, if this proxy terminates TLS.
    pub(crate) tls: Option<Rc<TlsClient>>,
    /// The connection properties that WebAssembly filters can read. `None` for a connection without TLS to an app that
    /// had no filters when the connection was accepted.
    pub(crate) info: Option<Arc<ConnectionInfo>>,
}

impl ListenerRef {
    /// Returns the client identity under which an HTTP connection is checked against the ban list; `None` if the
    /// connection is exempt, such as one from a trusted proxy. On a port that several apps share, only bans that cover
    /// all apps apply.
    pub(crate) fn client(&self, client_info: &ClientInfo) -> Option<Client> {
        let is_probe = || {
            self.binding.active.borrow_mut().load().as_ref().is_some_and(|active| active.is_probe_listener)
        };
        let ip = client_info.client_address().filter(|_| !client_info.is_peer_trusted() && !is_probe())?;
        Some(Client { ip, app: self.port.exclusive().map(|binding| binding.shared.app_id) })
    }

    /// Returns the connection properties that WebAssembly filters can read, for the client at `peer`.
    pub(crate) fn connection_info(&self, peer: SocketAddr, active: &ActiveConfig) -> Arc<ConnectionInfo> {
        let info = self
            .info
            .clone()
            .unwrap_or_else(|| Arc::new(ConnectionInfo::fallback(&self.port.listener, peer)));
        match &info.tls {
            // Another app of the port has verified the certificate, with a CA that this one does not trust.
            Some(tls) if tls.peer_certificate.is_some() && !active.verifies_clients() => {
                let tls = Some(TlsSession { peer_certificate: None, ..tls.clone() });
                Arc::new(ConnectionInfo { tls, ..*info })
            }
            Some(_) | None => info,
        }
    }
}

impl LocalPort {
    pub(crate) fn new(listener: Arc<ListenerState>, all_known: Rc<KnownBindings>) -> LocalPort {
        let bindings = RefCell::new(Cache::new(Arc::clone(&listener.bindings)));
        LocalPort {
            listener,
            bindings,
            exclusive: RefCell::default(),
            known: RefCell::default(),
            all_known,
            single_request_connections: Cell::new(0),
            #[cfg(feature = "test-hooks")]
            inject_panic: Cell::new(false),
        }
    }

    /// Returns the only app on the port; `None` if several share it, or if none serves it yet.
    pub(crate) fn exclusive(self: &Rc<Self>) -> Option<Rc<LocalBinding>> {
        let mut cache = self.bindings.borrow_mut();
        let bindings = cache.load().as_ref()?;
        let binding = bindings.exclusive.as_ref()?;
        let mut exclusive = self.exclusive.borrow_mut();
        match &*exclusive {
            Some((known, local)) if Arc::ptr_eq(known, bindings) => Some(Rc::clone(local)),
            Some(_) | None => {
                let local = self.local_binding(binding);
                *exclusive = Some((Arc::clone(bindings), Rc::clone(&local)));
                Some(local)
            }
        }
    }

    /// Finds the app for a connection with the host name `name`; `None` if there is none.
    pub(crate) fn for_host(self: &Rc<Self>, name: Option<&str>) -> Option<Rc<LocalBinding>> {
        if let Some(exclusive) = self.exclusive() {
            return Some(exclusive);
        }
        let mut cache = self.bindings.borrow_mut();
        Some(self.local_binding(cache.load().as_ref()?.for_host(name)?))
    }

    /// Finds the app for a request on a shared port, by its host and path; `None` if there is none.
    pub(crate) fn for_request(
        self: &Rc<Self>,
        request: &Head,
    ) -> Result<Option<Rc<LocalBinding>>, PathError> {
        let mut cache = self.bindings.borrow_mut();
        let Some(bindings) = cache.load() else { return Ok(None) };
        let binding = bindings.hosts.find_for_request(headers::host_of(request), request.path())?;
        let binding = bindings.exclusive.as_ref().or(binding).or(bindings.catch_all.as_ref());
        Ok(binding.map(|binding| self.local_binding(binding)))
    }

    /// Finds the app that handles a TLS handshake; `None` if there is none.
    pub(crate) fn for_handshake(self: &Rc<Self>, name: ServerName<'_>) -> Option<Rc<LocalBinding>> {
        if let Some(exclusive) = self.exclusive() {
            return Some(exclusive);
        }
        let mut cache = self.bindings.borrow_mut();
        Some(self.local_binding(cache.load().as_ref()?.for_handshake(name)?))
    }

    /// Returns one of the apps that share this listening port, to handle a client connection until it is known which
    /// app it is for.
    pub(crate) fn first(self: &Rc<Self>) -> Option<Rc<LocalBinding>> {
        if let Some(exclusive) = self.exclusive() {
            return Some(exclusive);
        }
        let mut cache = self.bindings.borrow_mut();
        let bindings = cache.load().as_ref()?;
        Some(self.local_binding(bindings.catch_all.as_ref().unwrap_or(&bindings.first)))
    }

    /// Starts this worker's instances of an app's WebAssembly filters. Periodic maintenance keeps them running
    /// afterwards.
    pub(crate) fn start_filters(self: &Rc<Self>, worker: &Rc<Worker>, binding: &Arc<PortBinding>) {
        self.local_binding(binding).start_filters(worker);
    }

    fn local_binding(self: &Rc<Self>, binding: &Arc<PortBinding>) -> Rc<LocalBinding> {
        let mut known = self.known.borrow_mut();
        let fresh = || {
            self.all_known.push((Rc::downgrade(self), binding.id));
            Rc::new(LocalBinding::new(Arc::clone(binding), Arc::clone(&self.listener)))
        };
        Rc::clone(known.entry(binding.id).or_insert_with(fresh))
    }

    /// Drops this worker's cached table of the apps on a listening port if it is outdated, so that an idle port does
    /// not keep an old config generation in memory. The current table is loaded when the next client connects.
    pub(crate) fn release_stale(&self) {
        let mut cache = self.bindings.borrow_mut();
        let latest = cache.load();
        let mut exclusive = self.exclusive.borrow_mut();
        let is_current =
            |known: &Arc<PortBindings>| latest.as_ref().is_some_and(|latest| Arc::ptr_eq(known, latest));
        if exclusive.as_ref().is_some_and(|(known, _)| !is_current(known)) {
            *exclusive = None;
        }
    }

    /// Drops this worker's references to old versions of an app's configuration on this port. If the app was removed
    /// from the port and nothing uses it any more, also drops the worker's state for the app. Returns whether the
    /// worker still has that state.
    pub(crate) fn release_stale_binding(&self, worker: &Rc<Worker>, binding: u64) -> bool {
        let mut known = self.known.borrow_mut();
        let Some(local) = known.get(&binding) else { return false };
        // Start the filters first, so that their instances are handed over from the old generation to the new one.
        local.start_filters(worker);
        local.release_stale();
        let is_used = !local.shared.is_removed.load(Relaxed) || Rc::strong_count(local) > 1;
        if !is_used {
            known.remove(&binding);
        }
        is_used
    }
}

impl LocalBinding {
    fn new(shared: Arc<PortBinding>, listener: Arc<ListenerState>) -> LocalBinding {
        let active = RefCell::new(Cache::new(Arc::clone(&shared.active)));
        LocalBinding { shared, listener, active, current: RefCell::default() }
    }

    /// Whether this app is the only one on its port.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.listener.bindings.load().as_ref().is_some_and(|bindings| bindings.exclusive.is_some())
    }

    fn start_filters(&self, worker: &Rc<Worker>) {
        let has_filters = self.active.borrow_mut().load().as_ref().is_some_and(|active| active.has_filters());
        if has_filters && !self.shared.is_removed.load(Relaxed) {
            filter::start_all(worker, &self.current_config(worker));
        }
    }

    fn release_stale(&self) {
        let mut cache = self.active.borrow_mut();
        let active = cache.load();
        let mut current = self.current.borrow_mut();
        let is_removed = self.shared.is_removed.load(Relaxed);
        let is_stale = |local: &Rc<WorkerConfig>| {
            is_removed || !active.as_ref().is_some_and(|active| Arc::ptr_eq(&local.shared, active))
        };
        if current.as_ref().is_some_and(is_stale) {
            *current = None;
        }
    }

    /// Chooses the config generation that serves a client. While a rollout splits traffic between two generations, the
    /// choice depends on `split_key`, which identifies the client. As long as the configuration is unchanged, a call
    /// costs one atomic load and a comparison.
    pub(crate) fn choose(&self, worker: &Worker, split_key: SplitKey) -> Rc<WorkerConfig> {
        self.apply_split(worker, self.current_config(worker), split_key)
    }

    /// Chooses the config generation that serves a request. In a traffic split the choice can depend on the client
    /// address, which a trusted proxy may have supplied in forwarding headers.
    pub(crate) fn choose_for_request(
        &self,
        worker: &Worker,
        client_info: &mut ClientInfo,
        request: &Head,
    ) -> Rc<WorkerConfig> {
        let first = self.current_config(worker);
        first.shared.read_forwarded(client_info, request);
        if first.split.is_none() {
            return first;
        }
        let chosen = self.apply_split(worker, first, client_info.split_key());
        // Each generation has its own list of trusted proxies, so the headers are parsed again for the chosen one.
        chosen.shared.read_forwarded(client_info, request);
        chosen
    }

    fn apply_split(&self, worker: &Worker, first: Rc<WorkerConfig>, split_key: SplitKey) -> Rc<WorkerConfig> {
        let Some((percent, rest)) = &first.split else { return first };
        let newer = first.shared.generation.config.generation;
        let heavy_hitters = self.shared.heavy_hitters.get_or_init(Box::default);
        match split::selects_newer(newer, *percent, split_key, heavy_hitters, worker.random()) {
            true => first,
            false => Rc::clone(rest),
        }
    }

    /// Returns the config that the app currently serves on this port.
    pub(crate) fn current_config(&self, worker: &Worker) -> Rc<WorkerConfig> {
        let mut cache = self.active.borrow_mut();
        let active =
            cache.load().as_ref().expect("a binding has an active config from the time it is published");
        let mut current = self.current.borrow_mut();
        match &*current {
            Some(local) if Arc::ptr_eq(&local.shared, active) => Rc::clone(local),
            Some(_) | None => {
                let fresh = Rc::new(WorkerConfig::new(worker, &self.listener, active));
                *current = Some(Rc::clone(&fresh));
                fresh
            }
        }
    }
}
