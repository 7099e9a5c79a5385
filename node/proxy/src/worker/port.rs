//! A worker's view of a port and of the apps on it, cached so that a request takes no lock.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    rc::{Rc, Weak},
    sync::{
        Arc,
        atomic::Ordering::{Acquire, Relaxed},
    },
    time::Duration,
};

use arc_swap::Cache;
use flotilla_http::head::Head;
use flotilla_net::runtime::{client::Client, sweep::SweepList};
use flotilla_rules::{
    connection_info::{ConnectionInfo, TlsSession},
    domains::{Demand, Domains},
    headers::ClientInfo,
    split::{self, SplitKey},
    virtual_hosts::PathError,
};
use flotilla_spec::{Limits, Timeouts};

use crate::{
    generation::state::ActiveConfig,
    limit::{admission::ConnectionLimit, lock},
    port::{
        ActiveConfigCell, BindingsCell, ListenerState, PortBinding, PortBindings, PortLimits, ServerName,
    },
    worker::{Worker, generation::WorkerConfig, shared_connection::SharedConnection, tls_client::TlsClient},
};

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
    /// The limits of the port, and the [`super::WorkerShared::config_version`] at which they were computed.
    limits: Cell<Option<(u64, PortLimits)>>,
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
    /// `None` if the only app of the port has admitted the connection at accept.
    pub(crate) shared: Option<Rc<SharedConnection>>,
}

impl ListenerRef {
    /// Returns the client identity under which an HTTP connection is checked against the ban list; `None` if the
    /// connection is exempt, such as one from a trusted proxy. A ban from one app applies only if no other has admitted
    /// the connection.
    pub(crate) fn client(&self, client_info: &ClientInfo) -> Option<Client> {
        let is_probe = || {
            self.binding.active.borrow_mut().load().as_ref().is_some_and(|active| active.is_probe_listener)
        };
        let ip = client_info.client_address().filter(|_| !client_info.is_peer_trusted() && !is_probe())?;
        let app = self.port.exclusive().or_else(|| self.shared.as_ref()?.only_app().cloned());
        Some(Client { ip, app: app.map(|binding| binding.shared.app_id) })
    }

    /// Returns the connection properties that WebAssembly filters can read, for the client at `peer`.
    pub(crate) fn connection_info(&self, peer: SocketAddr, active: &ActiveConfig) -> Arc<ConnectionInfo> {
        let info = self
            .info
            .clone()
            .unwrap_or_else(|| Arc::new(super::connection_info::fallback(&self.port.listener, peer)));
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
            limits: Cell::default(),
            single_request_connections: Cell::new(0),
            #[cfg(feature = "test-hooks")]
            inject_panic: Cell::new(false),
        }
    }

    #[inline]
    pub(crate) fn limits(&self, worker: &Worker) -> PortLimits {
        let version = worker.shared.config_version.load(Acquire);
        match self.limits.get() {
            Some((known, limits)) if known == version => limits,
            Some(_) | None => {
                let limits = self
                    .listener
                    .limits()
                    .unwrap_or_else(|| PortLimits::of(&Timeouts::default(), &Limits::default()));
                self.limits.set(Some((version, limits)));
                limits
            }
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
        host: &str,
        path: &str,
    ) -> Result<Option<Rc<LocalBinding>>, PathError> {
        let mut cache = self.bindings.borrow_mut();
        let Some(bindings) = cache.load() else { return Ok(None) };
        let binding = bindings.exclusive.as_ref().or(bindings.hosts.find_for_request(host, path)?);
        Ok(binding.map(|binding| self.local_binding(binding)))
    }

    /// Returns the share in which a connection for a server name waits for its first request; `None` if all its requests go
    /// to the app of the handshake.
    pub(crate) fn unassigned_share(&self, name: ServerName<'_>) -> Option<Arc<ConnectionLimit>> {
        let name = match (self.bindings.borrow_mut().load().as_ref(), name) {
            (Some(bindings), ServerName::Sent(name)) => bindings.hosts.split_host(name)?,
            (Some(bindings), ServerName::Absent(_)) if bindings.has_sole_app => return None,
            _ => String::new(),
        };
        let mut shares = lock(&self.listener.unassigned_by_name);
        shares.get(&name).and_then(std::sync::Weak::upgrade).or_else(|| {
            let share = Arc::default();
            shares.retain(|_, share| share.strong_count() > 0);
            shares.insert(name, Arc::downgrade(&share));
            Some(share)
        })
    }

    /// See [`crate::port::HostRouter::demand`].
    pub(crate) fn demand(&self, name: &str, client: IpAddr) -> Option<(Domains, Demand, Duration)> {
        self.bindings.borrow_mut().load().as_ref()?.hosts.demand(name, client)
    }

    /// See [`PortBindings::has_sole_app`].
    pub(crate) fn has_sole_app(&self) -> bool {
        self.bindings.borrow_mut().load().as_ref().is_some_and(|bindings| bindings.has_sole_app)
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
        Some(self.local_binding(&bindings.first))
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
    pub(crate) fn release_stale_binding(&self, binding: u64) -> bool {
        let mut known = self.known.borrow_mut();
        let Some(local) = known.get(&binding) else { return false };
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
        self.choose_for_host(worker, split_key, None)
    }

    pub(crate) fn choose_for_host(
        &self,
        worker: &Worker,
        split_key: SplitKey,
        host: Option<&str>,
    ) -> Rc<WorkerConfig> {
        self.apply_split(worker, self.current_config(worker), split_key, host, None)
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
        let (host, path) = (flotilla_rules::headers::host_of(request), request.path());
        let chosen = self.apply_split(worker, first, client_info.split_key(), Some(host), Some(path));
        // Each generation has its own list of trusted proxies, so the headers are parsed again for the chosen one.
        chosen.shared.read_forwarded(client_info, request);
        chosen
    }

    fn apply_split(
        &self,
        worker: &Worker,
        first: Rc<WorkerConfig>,
        split_key: SplitKey,
        host: Option<&str>,
        path: Option<&str>,
    ) -> Rc<WorkerConfig> {
        let (Some((_, rest)), Some(split)) = (&first.split, &first.shared.split) else { return first };
        let newer = first.shared.generation.config.generation;
        let heavy_hitters = self.shared.heavy_hitters.get_or_init(Box::default);
        match split::selects_newer(
            newer,
            split.percent_of(host, path),
            split_key,
            heavy_hitters,
            worker.random(),
        ) {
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
                let fresh = Rc::new(WorkerConfig::new(worker, self.listener.port, active));
                *current = Some(Rc::clone(&fresh));
                fresh
            }
        }
    }
}
