//! Upstream connections that are dedicated to one client connection, because they have carried NTLM or Negotiate
//! authentication (RFC 4559 §6).
//!
//! Such a connection never returns to the pool of its endpoint. The client connection owns it, so it closes with the
//! client, stays on the client's worker thread, and survives a switch of config generations if the new one still has
//! its endpoint. If a request without a client connection, such as a mirrored one, authenticates an upstream
//! connection, that connection is closed after the response.

use std::{
    cell::{Cell, OnceCell, RefCell},
    net::IpAddr,
    rc::Rc,
    sync::Arc,
    task::Context,
    time::Duration,
};

use flotilla_http::head::Head;
use flotilla_net::runtime::clock::{Expiry, millis};
use flotilla_rules::{
    connection_auth::{self, Credentials},
    error::ProxyError,
};
use flotilla_spec::UpstreamProtocol;
use tokio::{sync::Notify, time::timeout};

use super::{UpstreamRequest, version};
use crate::{
    generation::state::Generation,
    http::deadline::{Deadline, TimeoutKind},
    upstream::{
        conn::UpstreamConn,
        conn_pool::{Holder, LocalEndpoint},
        h2::ClientConn,
    },
    worker::{Worker, generation::WorkerConfig},
};

mod select_connection;

use select_connection::{AuthStatus, Choice, Usage};

/// Maximum number of idle upstream connections that one client connection may keep for NTLM or Negotiate
/// authentication. Beyond that, the oldest one is closed.
const IDLE_MAX: usize = 32;
/// How long a client's other requests wait for one request that occupies the client's dedicated NTLM or Negotiate
/// upstream connection, counted from when that request took the connection. A request that runs longer may be a long
/// poll, so waiting for it is pointless.
const BUSY_MAX: Duration = Duration::from_secs(1);
/// How long a request waits for the busy upstream connection on which its client has authenticated with NTLM or
/// Negotiate. It then uses another connection, on which the client has to authenticate again.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The upstream connections dedicated to one client connection for NTLM or Negotiate authentication. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct PrivateConnections(OnceCell<Rc<Table>>);

/// The client on whose behalf a request is sent. It owns any upstream connection that the request authenticates with
/// NTLM or Negotiate.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionOwner<'a> {
    pub(crate) connections: &'a PrivateConnections,
    /// The client's IP address, which distinguishes the clients that a trusted proxy multiplexes over one connection.
    pub(crate) address: &'a IpAddr,
}

/// A guard that gives one request exclusive use of an upstream connection that is dedicated to its client for NTLM or
/// Negotiate authentication. Dropping the guard closes the connection.
pub(super) struct Lease {
    table: Rc<Table>,
    id: u64,
    credentials: Option<Credentials>,
    /// The existing upstream connection that is dedicated to this client because of NTLM or Negotiate authentication.
    /// It is held here until the request's first attempt takes it.
    existing: Option<IdleConnection>,
    /// Whether the current upstream attempt reuses the connection that is already dedicated to this client for NTLM or
    /// Negotiate authentication.
    is_reused: bool,
    /// The upstream HTTP/2 connection used by the request's current attempt, if any.
    http2: Option<ClientConn>,
}

#[derive(Default)]
struct Table {
    /// Whether the client connection is multiplexed, so that it can carry several requests at once.
    is_multiplexed: bool,
    /// The upstream connections that are dedicated to one client for NTLM or Negotiate authentication, ordered by the
    /// time of their most recent response, oldest first.
    entries: RefCell<Vec<Entry>>,
    last_id: Cell<u64>,
    released: Notify,
}

struct Entry {
    id: u64,
    scope: Scope,
    status: AuthStatus,
    /// The upstream connection dedicated to this client for NTLM or Negotiate authentication, while it is idle; `None`
    /// while a request is using it.
    idle: Option<IdleConnection>,
    /// When a request last took this upstream connection, in milliseconds of the worker's clock.
    leased_at: u64,
}

/// Identifies which requests may use an upstream connection that is dedicated to one client after an NTLM or Negotiate
/// login. It refers to the app and pool by name instead of by index, so it stays valid across config changes.
#[derive(Clone, PartialEq, Eq)]
struct Scope {
    app: Arc<str>,
    pool: Box<str>,
    client: IpAddr,
    is_grpc: bool,
}

struct IdleConnection {
    endpoint: Rc<LocalEndpoint>,
    connection: Transport,
}

enum Transport {
    Http1(Box<UpstreamConn>),
    /// An upstream HTTP/2 connection dedicated to one client, used for gRPC and for endpoints without HTTP/1.1.
    Http2(ClientConn),
}

impl PrivateConnections {
    /// Creates an empty set for the upstream connections that NTLM or Negotiate authentication dedicates to one HTTP/2
    /// or HTTP/3 client connection. Each stream of that client connection gets a clone that shares the set.
    pub(crate) fn multiplexed() -> Self {
        Self(OnceCell::from(Rc::new(Table { is_multiplexed: true, ..Table::default() })))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.get().is_none_or(|table| table.entries.borrow().is_empty())
    }
}

impl ConnectionOwner<'_> {
    pub(super) fn holder(self) -> Holder {
        let client = |table: &Rc<Table>| Holder::Client {
            connection: Rc::as_ptr(table).addr(),
            address: *self.address,
        };
        self.connections.0.get().map_or(Holder::Request, client)
    }

    /// Whether the client has a dedicated (NTLM or Negotiate) upstream connection to this pool.
    pub(crate) fn has_connection(self, generation: &Generation, pool: usize) -> bool {
        let is_for_pool = |Entry { scope, .. }: &Entry| {
            scope.client == *self.address
                && scope.app == generation.config.app
                && scope.pool == generation.pools[pool].name
        };
        self.connections.0.get().is_some_and(|table| table.entries.borrow().iter().any(is_for_pool))
    }
}

impl UpstreamRequest<'_> {
    /// Whether the request needs an upstream connection that is dedicated to its client: it carries NTLM or Negotiate
    /// credentials, or the client already has such a connection to the request's pool.
    #[inline(always)]
    pub(in crate::http) fn is_private(&self, worker_config: &WorkerConfig) -> bool {
        let has_connection = |owner: ConnectionOwner<'_>| {
            !owner.connections.is_empty() && owner.has_connection(&worker_config.local.generation, self.pool)
        };
        self.owner.is_some_and(has_connection) || connection_auth::credentials(self.request).is_some()
    }
}

impl Lease {
    /// Acquires an existing or new upstream connection that is dedicated to one client, as NTLM and Negotiate
    /// authentication require. Returns `None` if the request uses a shared, pooled connection.
    pub(super) async fn acquire(
        worker: &Worker,
        worker_config: &WorkerConfig,
        deadline: &mut Deadline,
        req: &UpstreamRequest<'_>,
    ) -> Result<Option<Box<Lease>>, ProxyError> {
        let generation = &worker_config.local.generation;
        let (table, client) = match req.owner {
            Some(owner) => (Rc::clone(owner.connections.0.get_or_init(Rc::default)), *owner.address),
            // Nothing but the lease holds this table, so the connection closes with the request.
            None => (Rc::default(), IpAddr::from([0; 4])),
        };
        let scope = Scope {
            app: Arc::clone(&generation.config.app),
            pool: generation.pools[req.pool].name.clone(),
            client,
            is_grpc: version::required_protocol(req.request, req.has_body) == UpstreamProtocol::Http2,
        };
        let credentials = connection_auth::credentials(req.request);
        let wait_until = worker.clock.after(WAIT_MAX);
        let mut may_wait = true;
        let id = loop {
            let now = worker.clock.now();
            match table.choose(&scope, credentials, now, may_wait && now < wait_until) {
                Choice::Existing(id) => break id,
                Choice::New => break table.add(scope),
                Choice::Pooled => return Ok(None),
                Choice::Wait => {}
            }
            deadline.start(&worker.clock, TimeoutKind::Upstream, Duration::ZERO);
            let (timer, released) = (&deadline.timer, timeout(BUSY_MAX, table.released.notified()));
            may_wait = match worker.clock.timeout_at(timer, timer.deadline(), released).await {
                Ok(released) => released.is_ok(),
                Err(Expiry::Deadline) => return Err(ProxyError::ResponseTimeout),
                Err(Expiry::Aborted) => return Err(ProxyError::Aborted),
            };
        };
        let existing = table.update(id, |entry| {
            entry.leased_at = worker.clock.now();
            entry.idle.take()
        });
        Ok(Some(Box::new(Lease { table, id, credentials, existing, is_reused: false, http2: None })))
    }

    /// The endpoint of the upstream connection that is dedicated to this client for NTLM or Negotiate authentication,
    /// if there is one.
    pub(super) fn endpoint(&self) -> Option<&LocalEndpoint> {
        self.existing.as_ref().map(|idle| &*idle.endpoint)
    }

    /// Whether the current attempt reuses the client's existing dedicated upstream connection.
    pub(super) fn is_reused(&self) -> bool {
        self.is_reused
    }

    /// Returns an open connection to `endpoint` for a client that uses NTLM or Negotiate authentication: the one
    /// already reserved for that client, or an idle HTTP/1.1 connection that is permanently removed from the pool.
    pub(super) fn checkout(
        &mut self,
        cx: &mut Context<'_>,
        endpoint: &LocalEndpoint,
        protocol: UpstreamProtocol,
    ) -> Option<Box<UpstreamConn>> {
        let own = self.take_existing(cx, endpoint);
        self.is_reused = own.is_some();
        if own.is_none() && protocol == UpstreamProtocol::Http1 {
            endpoint.checkout(cx, protocol)
        } else {
            own
        }
    }

    fn take_existing(&mut self, cx: &mut Context<'_>, endpoint: &LocalEndpoint) -> Option<Box<UpstreamConn>> {
        match self.existing.take().filter(|idle| idle.endpoint.is_same_peer(endpoint))?.connection {
            Transport::Http1(mut conn) => conn.is_open(cx).then_some(conn),
            Transport::Http2(connection) => connection.is_open().then(|| self.open_stream(connection)),
        }
    }

    /// Dedicates an upstream HTTP/2 connection to one client, for NTLM or Negotiate authentication, and opens a stream
    /// on it.
    pub(super) fn open_stream(&mut self, connection: ClientConn) -> Box<UpstreamConn> {
        UpstreamConn::http2(self.http2.insert(connection).new_stream(None))
    }

    /// Updates the NTLM or Negotiate authentication status of the upstream connection from this response.
    pub(super) fn record(&self, response: &Head) {
        let is_denied = matches!(response.status(), 401 | 407);
        let is_challenge = connection_auth::is_challenge(response);
        let mut entries = self.table.entries.borrow_mut();
        let Some(index) = entries.iter().position(|entry| entry.id == self.id) else { return };
        let mut entry = entries.remove(index);
        entry.status = match self.credentials {
            _ if is_challenge => AuthStatus::Challenged,
            Some(Credentials::Continuation) if !is_denied => AuthStatus::LoggedIn,
            None if !is_denied && self.is_reused => entry.status,
            Some(Credentials::Initial | Credentials::Continuation) | None => AuthStatus::Unknown,
        };
        if is_denied && !is_challenge && self.credentials == Some(Credentials::Continuation) {
            // A login that the client has abandoned would pair every later reply with the wrong challenge.
            entries.retain(|other| {
                other.scope != entry.scope || other.status != AuthStatus::Challenged || other.idle.is_none()
            });
        }
        entries.push(entry);
    }

    /// Stores an upstream connection that is dedicated to one client (for NTLM or Negotiate authentication) until that
    /// client's next request. The caller passes `None` as `conn` if the connection is HTTP/1.1 and cannot be reused.
    pub(super) fn release(&mut self, endpoint: &Rc<LocalEndpoint>, conn: Option<Box<UpstreamConn>>) {
        let connection = match conn {
            Some(conn) if conn.is_http2() => self.http2.take().map(Transport::Http2),
            conn => conn.map(Transport::Http1),
        };
        let idle = connection.map(|connection| IdleConnection { endpoint: Rc::clone(endpoint), connection });
        self.table.update(self.id, |entry| entry.idle = idle);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut entries = self.table.entries.borrow_mut();
        entries.retain(|entry| entry.id != self.id || entry.idle.is_some());
        if entries.iter().filter(|entry| entry.idle.is_some()).count() > IDLE_MAX
            && let Some(oldest) = entries.iter().position(|entry| entry.idle.is_some())
        {
            entries.remove(oldest);
        }
        self.table.released.notify_waiters();
    }
}

impl Table {
    fn choose(&self, scope: &Scope, credentials: Option<Credentials>, now: u64, may_wait: bool) -> Choice {
        let usage = |entry: &Entry| match entry.idle {
            Some(_) => Some(Usage::Idle),
            None => (may_wait && now < entry.leased_at + millis(BUSY_MAX)).then_some(Usage::Busy),
        };
        let entries = self.entries.borrow();
        let in_scope = entries.iter().filter(|entry| entry.scope == *scope);
        let candidates: Vec<_> =
            in_scope.filter_map(|entry| Some((entry.id, entry.status, usage(entry)?))).collect();
        match self.is_multiplexed {
            true => select_connection::for_stream(&candidates, credentials),
            false => select_connection::for_http1(&candidates, credentials),
        }
    }

    fn add(&self, scope: Scope) -> u64 {
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        self.entries.borrow_mut().push(Entry {
            id,
            scope,
            status: AuthStatus::Unknown,
            idle: None,
            leased_at: 0,
        });
        id
    }

    fn update<T>(&self, id: u64, change: impl FnOnce(&mut Entry) -> T) -> T {
        let mut entries = self.entries.borrow_mut();
        change(entries.iter_mut().find(|entry| entry.id == id).expect("only idle entries are evicted"))
    }
}
