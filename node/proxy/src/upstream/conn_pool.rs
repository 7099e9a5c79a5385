//! The per-worker state of an endpoint: its in-flight request count and its connection pool.
//!
//! The state is keyed by address and settings rather than by generation, so that counts and pooled connections survive
//! a traffic shift to a new generation. Only one counter is shared between workers.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::HashMap,
    ops::Deref,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    task::{Context, Waker},
    time::Duration,
};

use flotilla_http::head::{Head, KnownHeader};
use flotilla_net::{
    address::Address,
    metrics::{AppMetrics, TargetDetailMetrics, TargetMetrics},
    runtime::clock::{TICK, millis},
    socket::socket_keepalive,
    stream::Stream,
};
use flotilla_rules::model::PoolSettings;
use flotilla_spec::{CheckKind, TcpKeepalive, UpstreamProtocol};

use crate::{
    tls::upstream::UpstreamTransport,
    upstream::{concurrency_limit::Permit, conn::UpstreamConn, ewma::Latency, h2::ClientConn},
    worker_services::Services,
};

mod multiplexed;

pub(crate) use multiplexed::{Checkout, Holder, MultiplexedPool, PendingConnect};

/// One worker's connection pools and other state for the upstream endpoints of one app. An address has an entry for each
/// name under which it is a target, and for each version of its settings.
#[derive(Default)]
pub(crate) struct LocalEndpoints(HashMap<Address, Vec<Rc<LocalEndpoint>>>);

/// All that a connection is opened from. Dialing gets nothing else, so connections with equal keys are interchangeable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DialKey {
    pub(crate) address: Address,
    /// The target that the address was resolved from, as written in the configuration. It gives the server name.
    pub(crate) target: Arc<str>,
    pub(crate) settings: EndpointSettings,
}

/// Number of periodic connection pool cleanups for which an upstream endpoint and its pooled connections are kept after
/// no config generation uses the endpoint. When traffic moves to a new generation, the old generation is dropped before
/// the new one first uses the endpoint. The delay lets the new generation reuse the connections.
const UNUSED_SWEEPS_MAX: u32 = 10;

impl LocalEndpoints {
    pub(crate) fn find(&self, key: &DialKey) -> Option<Rc<LocalEndpoint>> {
        self.0.get(&key.address)?.iter().find(|existing| existing.key == *key).cloned()
    }

    pub(crate) fn add(&mut self, endpoint: &Rc<LocalEndpoint>) {
        self.0.entry(endpoint.address.clone()).or_default().push(Rc::clone(endpoint));
    }

    /// Closes pooled upstream connections that have been idle for too long, and removes this worker's state for
    /// endpoints that are no longer used.
    pub(crate) fn sweep(&mut self, now: u64) {
        self.0.retain(|_, endpoints| {
            endpoints.retain(|endpoint| {
                endpoint.sweep(now);
                let unused =
                    if Rc::strong_count(endpoint) > 1 { 0 } else { endpoint.unused_sweeps.get() + 1 };
                endpoint.unused_sweeps.set(unused);
                unused < UNUSED_SWEEPS_MAX
            });
            !endpoints.is_empty()
        });
    }

    /// Whether the connection pool of any of these upstream endpoints holds a connection.
    pub(crate) fn has_connections(&self) -> bool {
        self.0
            .values()
            .flatten()
            .any(|endpoint| !endpoint.idle.borrow().is_empty() || !endpoint.multiplexed.is_empty())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn in_flight(&self, is_selected: impl Fn(&DialKey) -> bool) -> u64 {
        let selected = self.0.values().flatten().filter(|endpoint| is_selected(&endpoint.key));
        selected.map(|endpoint| u64::from(endpoint.pending.get())).sum()
    }
}

/// How long before its idle timeout an unused, pre-opened upstream connection is replaced, in milliseconds. The value
/// is twice the interval of the worker's periodic cleanup. A quarter of the idle timeout is used instead if that is
/// shorter.
const RENEWAL_MILLIS: u64 = 1_000;
/// How long preconnecting is suspended after a failed preconnect, in milliseconds. Requests still try the endpoint.
const PRECONNECT_BACKOFF_MILLIS: u64 = 2_000;
/// How long to fall back to the other HTTP version (HTTP/1.1 or HTTP/2) after an endpoint has rejected one of the two,
/// in milliseconds.
const PROTOCOL_FALLBACK_MILLIS: u64 = 60_000;

/// The connection settings of an upstream endpoint. Endpoints with the same address but different settings are kept
/// separate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndpointSettings {
    pub(crate) max_idle: usize,
    /// Number of idle connections to open in advance; 0 = none.
    pub(crate) preconnect: usize,
    pub(crate) idle_timeout: Duration,
    pub(crate) keepalive: TcpKeepalive,
    pub(crate) transport: Option<Arc<UpstreamTransport>>,
    /// The HTTP version that the pool is configured to use for this endpoint.
    pub(crate) protocol: UpstreamProtocol,
    /// Whether health checks are gRPC calls, which implies that the endpoint supports HTTP/2.
    pub(crate) is_grpc: bool,
}

impl EndpointSettings {
    pub(crate) fn new(config: &PoolSettings, transport: Option<&Arc<UpstreamTransport>>) -> EndpointSettings {
        EndpointSettings {
            transport: transport.cloned(),
            max_idle: config.upstream.max_idle as usize,
            preconnect: config.upstream.warm.min(config.upstream.max_idle) as usize,
            idle_timeout: config.upstream.idle_timeout,
            keepalive: config.upstream.tcp_keepalive.clone(),
            protocol: config.upstream.protocol,
            is_grpc: config.check.kind == CheckKind::Grpc,
        }
    }

    fn uses_tls(&self) -> bool {
        self.transport.as_ref().is_some_and(|transport| transport.is_secure())
    }

    /// Returns the upstream HTTP version for a request that requires the version `wanted`.
    ///
    /// The pool's configured version takes precedence, except that an HTTP/2 pool with TLS uses HTTP/1.1 for a request
    /// that requires it, such as a protocol upgrade. If the pool's version is `Auto`, a request that requires HTTP/1.1
    /// gets it, and other requests negotiate by ALPN. Without TLS nothing is negotiated, so `Auto` means HTTP/1.1
    /// unless the request requires HTTP/2, as gRPC does.
    fn protocol(&self, wanted: UpstreamProtocol) -> UpstreamProtocol {
        match (self.protocol, wanted) {
            (UpstreamProtocol::Auto, UpstreamProtocol::Http1) => UpstreamProtocol::Http1,
            (UpstreamProtocol::Http2, UpstreamProtocol::Http1) if self.uses_tls() => UpstreamProtocol::Http1,
            (UpstreamProtocol::Auto, _) if self.uses_tls() => UpstreamProtocol::Auto,
            (UpstreamProtocol::Auto, UpstreamProtocol::Http2) => UpstreamProtocol::Http2,
            (UpstreamProtocol::Auto, UpstreamProtocol::Auto) => UpstreamProtocol::Http1,
            (configured @ (UpstreamProtocol::Http1 | UpstreamProtocol::Http2), _) => configured,
        }
    }

    /// Returns the HTTP version for upstream connections that are opened before any request needs them (preconnecting).
    fn preconnect_protocol(&self) -> UpstreamProtocol {
        self.protocol(if self.is_grpc { UpstreamProtocol::Http2 } else { UpstreamProtocol::Auto })
    }
}

/// The per-worker state of an endpoint: its load, latency and pooled connections.
pub(crate) struct LocalEndpoint {
    key: DialKey,
    pub(crate) app_metrics: Rc<AppMetrics>,
    target_metrics: Rc<TargetMetrics>,
    /// Per-target request metrics, registered on first use if the app enables them.
    request_metrics: OnceCell<Rc<TargetDetailMetrics>>,
    pending: Cell<u32>,
    /// The requests and sessions that all workers have at this address for the app.
    pub(super) node_pending: Arc<AtomicU32>,
    /// The endpoint's expected response time, tracked only while the load balancing strategy needs it.
    latency: Cell<Latency>,
    /// Number of consecutive connection pool cleanups that found this endpoint unused.
    unused_sweeps: Cell<u32>,
    /// Idle HTTP/1.1 connections, reused in LIFO order so that few connections stay busy and the rest can time out.
    idle: RefCell<Vec<IdleConn>>,
    /// Lowest number of idle connections since the last connection pool cleanup. That many connections went unused for
    /// the whole period.
    min_idle_since_sweep: Cell<usize>,
    /// The idle timeout that follows from the endpoint's last `Keep-Alive` header, in milliseconds.
    announced_idle_millis: Cell<Option<u64>>,
    pub(crate) multiplexed: MultiplexedPool,
    /// Whether the endpoint used HTTP/2 on the most recent connection where HTTP/2 was possible.
    is_http2: Cell<bool>,
    /// Time until which gRPC requests use HTTP/1.1, because the endpoint does not support HTTP/2.
    force_h1_until: Cell<u64>,
    /// Time until which all requests to the endpoint use HTTP/2, including protocol upgrades such as WebSocket, because
    /// it has rejected HTTP/1.1 in ALPN.
    force_h2_until: Cell<u64>,
    /// Time until which requests to this endpoint use HTTP/1.1 where possible, because the endpoint has sent the HTTP/2
    /// error code HTTP_1_1_REQUIRED.
    http1_required_until: Cell<u64>,
    /// Time until which this address is avoided, because another address of the same host won a Happy Eyeballs race
    /// against it.
    slow_until: Cell<u64>,
    /// Number of upstream connections that are being opened before any request needs them (preconnects).
    pending_preconnects: Cell<usize>,
    /// Time until which preconnecting is suspended, because the last preconnect failed.
    preconnect_backoff_until: Cell<u64>,
}

struct IdleConn {
    conn: Box<UpstreamConn>,
    since: u64,
}

impl DialKey {
    /// Returns the TCP keepalive settings for the endpoint's sockets; `None` if disabled or for a Unix socket.
    pub(crate) fn keepalive(&self) -> Option<socket2::TcpKeepalive> {
        match self.address {
            Address::Inet(_) => socket_keepalive(&self.settings.keepalive),
            Address::Unix(_) => None,
        }
    }
}

impl Deref for LocalEndpoint {
    type Target = DialKey;

    fn deref(&self) -> &DialKey {
        &self.key
    }
}

impl LocalEndpoint {
    /// Returns the endpoint's configured target address, formatted as the value of a `Host` header.
    pub(crate) fn authority(&self) -> &str {
        flotilla_spec::authority(&self.target, self.settings.uses_tls())
    }

    pub(crate) fn new(
        key: DialKey,
        app_metrics: Rc<AppMetrics>,
        target_metrics: Rc<TargetMetrics>,
    ) -> LocalEndpoint {
        LocalEndpoint {
            key,
            app_metrics,
            target_metrics,
            request_metrics: OnceCell::new(),
            pending: Cell::new(0),
            node_pending: Arc::default(),
            latency: Cell::default(),
            unused_sweeps: Cell::new(0),
            idle: RefCell::default(),
            min_idle_since_sweep: Cell::new(0),
            announced_idle_millis: Cell::new(None),
            multiplexed: MultiplexedPool::default(),
            is_http2: Cell::new(false),
            force_h1_until: Cell::new(0),
            force_h2_until: Cell::new(0),
            http1_required_until: Cell::new(0),
            slow_until: Cell::new(0),
            pending_preconnects: Cell::new(0),
            preconnect_backoff_until: Cell::new(0),
        }
    }

    pub(crate) fn request_metrics(&self, services: &Services, app: &Arc<str>) -> &TargetDetailMetrics {
        self.request_metrics
            .get_or_init(|| services.registry.add(TargetDetailMetrics::new(app, &self.target)))
    }

    pub(crate) fn pending(&self) -> u32 {
        self.pending.get()
    }

    /// Returns the number of requests and sessions in progress on the node, for load balancing.
    pub(crate) fn load(&self) -> u32 {
        self.node_pending.load(Relaxed)
    }

    /// Whether this address recently lost a Happy Eyeballs race to another address of the same host.
    pub(crate) fn is_slow(&self, now: u64) -> bool {
        now < self.slow_until.get()
    }

    pub(crate) fn mark_slow_until(&self, until: u64) {
        self.slow_until.set(until);
    }

    /// Returns the endpoint's expected response time in microseconds.
    pub(crate) fn latency(&self, now: u64) -> Option<f64> {
        self.latency.get().expected_micros(now)
    }

    pub(crate) fn observe(&self, now: u64, elapsed: Duration, is_failure: bool) {
        let mut latency = self.latency.get();
        latency.observe(now, elapsed.as_secs_f64() * 1e6, is_failure);
        self.latency.set(latency);
    }

    /// Returns the HTTP version to use with this endpoint for a request that requires the version `wanted`; `Auto` =
    /// whichever version the connection has negotiated.
    pub(crate) fn protocol(&self, wanted: UpstreamProtocol, now: u64) -> UpstreamProtocol {
        if wanted == UpstreamProtocol::Http1 && self.is_h2_forced(now) {
            return UpstreamProtocol::Http2;
        }
        match self.settings.protocol(wanted) {
            UpstreamProtocol::Http2 if now < self.force_h1_until.get() => UpstreamProtocol::Http1,
            UpstreamProtocol::Auto if self.alpn_protocol(wanted, now) == UpstreamProtocol::Http1 => {
                UpstreamProtocol::Http1
            }
            protocol => protocol,
        }
    }

    /// Returns the HTTP version to offer to the endpoint by ALPN, for a request that requires the version `wanted`.
    pub(crate) fn alpn_protocol(&self, wanted: UpstreamProtocol, now: u64) -> UpstreamProtocol {
        let has_choice = wanted == UpstreamProtocol::Auto && self.settings.protocol == UpstreamProtocol::Auto;
        let is_required = now < self.http1_required_until.get() && !self.is_h2_forced(now);
        if has_choice && is_required { UpstreamProtocol::Http1 } else { wanted }
    }

    /// Records that the upstream endpoint has rejected an HTTP/2 request with HTTP_1_1_REQUIRED. The next requests use
    /// HTTP/1.1 from the start, because a request with a large body could not be retried after such a rejection.
    pub(crate) fn mark_http1_required(&self, now: u64) {
        self.http1_required_until.set(now + PROTOCOL_FALLBACK_MILLIS);
    }

    /// Records that the endpoint has not started HTTP/2, and has then responded to the request in HTTP/1.
    pub(crate) fn mark_http1_only(&self, now: u64) {
        if self.settings.protocol == UpstreamProtocol::Auto {
            self.force_h1_until.set(now + PROTOCOL_FALLBACK_MILLIS);
        }
    }

    /// After a failure, the next server at this address may be another one.
    pub(crate) fn forget_protocol(&self) {
        for until in [&self.force_h1_until, &self.force_h2_until, &self.http1_required_until] {
            until.set(0);
        }
    }

    /// Whether HTTP/2 must be used because the endpoint recently rejected HTTP/1.1 in ALPN.
    pub(crate) fn is_h2_forced(&self, now: u64) -> bool {
        now < self.force_h2_until.get()
    }

    /// Switches to HTTP/2 after the endpoint rejected HTTP/1.1 in ALPN. Returns false if the pool allows only HTTP/1.1.
    pub(crate) fn try_force_h2(&self, now: u64) -> bool {
        let has_choice = self.settings.protocol != UpstreamProtocol::Http1;
        if has_choice {
            self.force_h2_until.set(now + PROTOCOL_FALLBACK_MILLIS);
        }
        has_choice
    }

    /// Takes an open HTTP/1.1 connection from the pool. Closed connections are discarded.
    pub(crate) fn checkout(
        &self,
        cx: &mut Context<'_>,
        protocol: UpstreamProtocol,
    ) -> Option<Box<UpstreamConn>> {
        if protocol == UpstreamProtocol::Http2 {
            return None;
        }
        loop {
            let IdleConn { mut conn, since: _ } = {
                let mut idle = self.idle.borrow_mut();
                let fits =
                    |idle: &IdleConn| protocol == UpstreamProtocol::Http1 || !idle.conn.is_http1_forced;
                let taken = match idle.last() {
                    Some(last) if fits(last) => idle.pop(),
                    Some(_) | None => idle.iter().rposition(fits).map(|index| idle.remove(index)),
                };
                self.min_idle_since_sweep.set(self.min_idle_since_sweep.get().min(idle.len()));
                taken?
            };
            if conn.is_open(cx) {
                return Some(conn);
            }
        }
    }

    /// Whether connections are opened in advance, so that no request should wait for a handshake.
    pub(crate) fn is_warm(&self) -> bool {
        self.settings.preconnect > 0
    }

    /// Returns how many more connections to this endpoint should be opened in advance.
    pub(crate) fn preconnects_needed(&self, now: u64) -> usize {
        let preconnect = self.settings.preconnect;
        if preconnect == 0 || now < self.preconnect_backoff_until.get() {
            return 0;
        }
        let timeout = self.idle_millis();
        let renewal = RENEWAL_MILLIS.min(timeout / 4);
        let is_fresh = |idle: &&IdleConn| timeout == 0 || now.saturating_sub(idle.since) + renewal < timeout;
        let idle = self.idle.borrow().iter().filter(is_fresh).count();
        preconnect.saturating_sub(idle + self.multiplexed.idle_count() + self.pending_preconnects.get())
    }

    /// Records that an upstream connection is being opened in advance, before a request needs it.
    pub(crate) fn begin_preconnect(&self) {
        self.pending_preconnects.set(self.pending_preconnects.get() + 1);
    }

    /// Records that a preconnect has finished. A failure suspends preconnecting for a while.
    pub(crate) fn finish_preconnect(&self, is_open: bool, now: u64) {
        self.pending_preconnects.set(self.pending_preconnects.get() - 1);
        self.preconnect_backoff_until.set(if is_open { 0 } else { now + PRECONNECT_BACKOFF_MILLIS });
    }

    /// Returns the HTTP version for upstream connections that are opened before any request needs them (preconnecting).
    pub(crate) fn preconnect_protocol(&self) -> UpstreamProtocol {
        self.settings.preconnect_protocol()
    }

    /// Registers an upstream connection attempt so that the client's other requests can wait for it, if it
    /// is expected to use HTTP/2.
    pub(crate) fn begin_h2_connect(
        self: &Rc<Self>,
        protocol: UpstreamProtocol,
        holder: Holder,
    ) -> Option<PendingConnect> {
        let is_multiplexed =
            protocol == UpstreamProtocol::Http2 || protocol == UpstreamProtocol::Auto && self.is_http2.get();
        (is_multiplexed && holder != Holder::Request).then(|| PendingConnect::new(self, holder))
    }

    /// Returns whether a new upstream connection uses HTTP/2, and records the result as the expected protocol of later
    /// connections to that endpoint.
    pub(crate) fn detect_http2(&self, stream: &Stream, protocol: UpstreamProtocol) -> bool {
        let uses_http2 = protocol == UpstreamProtocol::Http2 || stream.is_http2();
        if protocol != UpstreamProtocol::Http1 {
            self.is_http2.set(uses_http2);
        }
        uses_http2
    }

    /// Checks that a new upstream connection really uses HTTP/2. Returns false if HTTP/2 was assumed rather than
    /// negotiated, and the endpoint responded in HTTP/1 or closed the connection.
    pub(crate) async fn confirm_http2(&self, client_conn: &ClientConn) -> bool {
        let EndpointSettings { protocol, is_grpc, .. } = self.settings;
        let is_guess = protocol == UpstreamProtocol::Auto && !is_grpc && !self.settings.uses_tls();
        !(is_guess && self.multiplexed.is_empty() && client_conn.peer_is_http1().await)
    }

    /// Whether connections to `other` and to this endpoint are interchangeable: they differ at most in how they are pooled.
    pub(crate) fn is_same_peer(&self, other: &LocalEndpoint) -> bool {
        self.address == other.address
            && self.target == other.target
            && self.settings.transport == other.settings.transport
    }

    /// Returns an idle upstream connection to the pool. The pool may then hold more than `max_idle` connections until
    /// the next periodic cleanup. This is deliberate: connections opened for a burst are often needed again right away,
    /// and their number never exceeds the peak number of concurrent requests.
    pub(crate) fn checkin(&self, conn: Box<UpstreamConn>, now: u64) {
        if self.settings.max_idle > 0 && !conn.is_http2() && !conn.must_close {
            // Unused connections are taken oldest first, the order in which a server's blocking workers wait on them.
            let mut idle = self.idle.borrow_mut();
            let index = if conn.has_received { idle.len() } else { 0 };
            idle.insert(index, IdleConn { conn, since: now });
        } else {
            conn.close();
        }
    }

    /// Records the `timeout` of a response's `Keep-Alive` header (RFC 2068 §19.7.1.1). Connections are closed a second
    /// earlier, which covers the interval of sweeps and the way to the endpoint.
    pub(crate) fn record_keep_alive(&self, response: &Head) {
        let seconds = response.tokens(KnownHeader::KeepAlive).find_map(|parameter| {
            let (name, value) = std::str::from_utf8(parameter).ok()?.split_once('=')?;
            value.trim().parse::<u32>().ok().filter(|_| name.trim().eq_ignore_ascii_case("timeout"))
        });
        self.announced_idle_millis
            .set(seconds.map(|seconds| (u64::from(seconds.saturating_sub(1)) * 1000).max(1)));
    }

    /// Returns how long a connection may be idle; 0 = no limit.
    fn idle_millis(&self) -> u64 {
        let configured = match self.settings.idle_timeout {
            Duration::ZERO => 0,
            // The time of the last use may be a tick too early.
            timeout => millis(timeout.saturating_add(TICK)),
        };
        self.announced_idle_millis
            .get()
            .filter(|announced| configured == 0 || *announced < configured)
            .unwrap_or(configured)
    }

    /// Closes idle upstream connections that have timed out or were closed by the peer. Also closes, oldest first,
    /// those in excess of `max_idle` that were not needed since the previous sweep.
    fn sweep(&self, now: u64) {
        let timeout = self.idle_millis();
        let mut cx = Context::from_waker(Waker::noop());
        self.multiplexed.sweep(now, timeout, self.settings.preconnect, self.settings.max_idle);
        let mut idle = self.idle.borrow_mut();
        let unneeded = self.min_idle_since_sweep.get().saturating_sub(self.settings.max_idle).min(idle.len());
        idle.drain(..unneeded);
        idle.retain_mut(|idle| {
            let is_old = timeout != 0 && now.saturating_sub(idle.since) >= timeout;
            !is_old && idle.conn.is_open(&mut cx)
        });
        self.min_idle_since_sweep.set(idle.len());
    }
}

/// Counts one in-flight request or session at an endpoint, and holds its concurrency permit if there is a limit.
pub(crate) struct InFlight(pub(crate) Rc<LocalEndpoint>, Option<Permit>);

impl InFlight {
    pub(crate) fn new(endpoint: &Rc<LocalEndpoint>, permit: Option<Permit>) -> InFlight {
        endpoint.pending.set(endpoint.pending.get() + 1);
        endpoint.node_pending.fetch_add(1, Relaxed);
        endpoint.target_metrics.load.inc();
        InFlight(Rc::clone(endpoint), permit)
    }

    pub(super) fn release_permit(&mut self) -> Option<Permit> {
        self.1.take()
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.pending.set(self.0.pending.get() - 1);
        self.0.target_metrics.load.dec();
        self.0.node_pending.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, sync::Arc};

    use flotilla_net::metrics::Registry;
    use flotilla_rules::model::{PoolSettings, UpstreamTlsSettings};
    use flotilla_spec::{UpstreamOptions, UpstreamProtocol};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn preconnects_account_for_idle_pending_and_expiring_connections() {
        let (registry, app) = (Registry::default(), Arc::from("app"));
        let app_metrics = registry.add(AppMetrics::new(&app, metrics::Counter::noop()));
        let target_metrics = registry.add(TargetMetrics::new(&app, &Arc::from("a")));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let idle_timeout = Duration::from_secs(30);
        let pool = PoolSettings {
            upstream: UpstreamOptions { warm: 3, idle_timeout, ..UpstreamOptions::default() },
            ..PoolSettings::default()
        };
        let endpoint = LocalEndpoint::new(
            DialKey {
                address: address.into(),
                target: "a:1".into(),
                settings: EndpointSettings::new(&pool, None),
            },
            Rc::clone(&app_metrics),
            target_metrics,
        );
        assert_eq!(endpoint.preconnects_needed(0), 3);
        endpoint.begin_preconnect();
        assert_eq!(endpoint.preconnects_needed(0), 2, "one preconnect is pending");
        endpoint.finish_preconnect(false, 0);
        assert_eq!(endpoint.preconnects_needed(PRECONNECT_BACKOFF_MILLIS - 1), 0, "backoff after a failure");
        assert_eq!(endpoint.preconnects_needed(PRECONNECT_BACKOFF_MILLIS), 3);
        let mut peers = Vec::new();
        for at in [5_000, 6_000, 7_000, 8_000] {
            endpoint.checkin(
                UpstreamConn::new(TcpStream::connect(address).await.unwrap().into(), &app_metrics),
                at,
            );
            peers.push(listener.accept().await.unwrap());
        }
        assert_eq!(endpoint.idle.borrow().last().unwrap().since, 5_000, "the oldest unused one is next");
        assert_eq!(endpoint.preconnects_needed(9_000), 0);
        assert_eq!(endpoint.preconnects_needed(5_000 + 29_000), 0, "only the surplus connection is expiring");
        assert_eq!(endpoint.preconnects_needed(7_100 + 29_000), 2, "expiring connections are replaced early");
        endpoint.sweep(6_000 + 30_000);
        assert_eq!(
            endpoint.idle.borrow().len(),
            3,
            "the second may have been used just before the next tick"
        );
        endpoint.sweep(6_100 + 30_000);
        assert_eq!(endpoint.idle.borrow().len(), 2, "expired connections are closed");
        let mut response = Head::default();
        response.add("Keep-Alive", &[b"max=9, timeout=30"]);
        endpoint.record_keep_alive(&response);
        endpoint.sweep(7_000 + 29_000);
        assert_eq!(endpoint.idle.borrow().len(), 1, "the endpoint is about to close the older one");
    }

    #[test]
    fn the_http_version_follows_the_config_then_alpn_then_the_request() {
        use UpstreamProtocol::{Auto, Http1, Http2};
        let root = ca_file();
        for (configured, is_secure, [any, upgrade, grpc]) in [
            (Auto, false, [Http1, Http1, Http2]),
            (Auto, true, [Auto, Http1, Auto]),
            (Http1, false, [Http1, Http1, Http1]),
            (Http1, true, [Http1, Http1, Http1]),
            (Http2, false, [Http2, Http2, Http2]),
            (Http2, true, [Http2, Http1, Http2]),
        ] {
            let tls = UpstreamTlsSettings { ca: root.path().to_owned(), ..UpstreamTlsSettings::default() };
            let pool = PoolSettings {
                upstream: UpstreamOptions { protocol: configured, ..UpstreamOptions::default() },
                tls: is_secure.then_some(tls),
                ..PoolSettings::default()
            };
            let settings =
                EndpointSettings::new(&pool, UpstreamTransport::compile(&pool, true).unwrap().as_ref());
            let got = [Auto, Http1, Http2].map(|wanted| settings.protocol(wanted));
            assert_eq!(got, [any, upgrade, grpc], "{configured:?}, secure: {is_secure}");
        }
    }

    /// Writes a CA certificate to a temporary file.
    fn ca_file() -> tempfile::NamedTempFile {
        let generated = flotilla_test_tls::Cert::self_signed(&["a.test"]);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), generated.pem()).unwrap();
        file
    }

    #[tokio::test]
    async fn connections_above_max_idle_are_kept_while_used_and_closed_when_unused() {
        let (registry, app) = (Registry::default(), Arc::from("app"));
        let app_metrics = registry.add(AppMetrics::new(&app, metrics::Counter::noop()));
        let target_metrics = registry.add(TargetMetrics::new(&app, &Arc::from("a")));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let settings = EndpointSettings::new(
            &PoolSettings {
                upstream: UpstreamOptions { max_idle: 2, ..UpstreamOptions::default() },
                ..PoolSettings::default()
            },
            None,
        );
        let endpoint = LocalEndpoint::new(
            DialKey { address: address.into(), target: "a:1".into(), settings },
            Rc::clone(&app_metrics),
            target_metrics,
        );
        let mut peers = Vec::new();
        for _ in 0..5 {
            endpoint.checkin(
                UpstreamConn::new(TcpStream::connect(address).await.unwrap().into(), &app_metrics),
                0,
            );
            peers.push(listener.accept().await.unwrap());
        }
        let idle = || endpoint.idle.borrow().len();
        let mut cx = Context::from_waker(Waker::noop());
        endpoint.sweep(0);
        for _ in 0..3 {
            let busy: Vec<Box<UpstreamConn>> =
                (0..4).map(|_| endpoint.checkout(&mut cx, UpstreamProtocol::Http1).unwrap()).collect();
            busy.into_iter().for_each(|conn| endpoint.checkin(conn, 0));
            endpoint.sweep(0);
            assert_eq!(idle(), 5, "four of them were needed");
        }
        endpoint.sweep(0);
        assert_eq!(idle(), 2, "none were needed");
        let mut forced = endpoint.checkout(&mut cx, UpstreamProtocol::Http1).unwrap();
        forced.is_http1_forced = true;
        endpoint.checkin(forced, 0);
        // A request that may use HTTP/2 passes over a connection on which that was not offered.
        let taken = [UpstreamProtocol::Auto, UpstreamProtocol::Auto, UpstreamProtocol::Http1]
            .map(|protocol| endpoint.checkout(&mut cx, protocol).map(|conn| conn.is_http1_forced));
        assert_eq!(taken, [Some(false), None, Some(true)]);
    }
}
