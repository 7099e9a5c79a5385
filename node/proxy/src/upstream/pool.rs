//! One worker's view of an endpoint: the number of requests in progress there, and its idle connections.
//!
//! The view is kept by address and settings and not by generation, so that counts and warm connections survive a shift.
//! Nothing here is shared between workers.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::HashMap,
    rc::Rc,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use crate::{
    accept::address::Address,
    config::{CheckKind, PoolConfig, TcpKeepalive, UpstreamProtocol},
    http::{h2::link::Carrier, link::Link},
    metrics::{AppCells, AskedCells, TargetCells},
    tcp::stream::Stream,
    tls::upstream::Transport,
    upstream::{ewma::Latency, room::Berth},
    worker::{Worker, clock::millis},
};

mod shared;

pub(crate) use shared::{Opening, Shared};

/// The endpoints of one app. There may be several with the same address while settings change.
#[derive(Default)]
pub(crate) struct Endpoints(HashMap<Address, Vec<Rc<LocalEndpoint>>>);

/// Number of sweeps for which an endpoint is kept that no generation uses. A shift releases the old generation before
/// it takes up the new one, and connections should outlive that.
const UNUSED_SWEEPS_MAX: u32 = 10;

impl Endpoints {
    pub(crate) fn find(&self, address: &Address, settings: &Settings) -> Option<Rc<LocalEndpoint>> {
        self.0.get(address)?.iter().find(|known| known.settings == *settings).cloned()
    }

    pub(crate) fn add(&mut self, endpoint: &Rc<LocalEndpoint>) {
        self.0.entry(endpoint.address.clone()).or_default().push(Rc::clone(endpoint));
    }

    /// Closes connections that have been idle for too long, and forgets endpoints that nothing uses.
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

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// How long before their idle timeout connections that are opened in advance are replaced, in milliseconds: two rounds
/// of upkeep, or a quarter of the timeout if that is shorter.
const RENEWAL_MILLIS: u64 = 1_000;
/// How long no connections are opened in advance after one has failed, in milliseconds. Requests still try the
/// endpoint.
const COLD_MILLIS: u64 = 2_000;
/// How long an endpoint that did not understand one version of HTTP is asked in the other one, in milliseconds.
const PLAIN_MILLIS: u64 = 60_000;

/// The settings by which two endpoints with the same address differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) max_idle: usize,
    /// Number of idle connections to open in advance; 0 = none.
    pub(crate) warm: usize,
    pub(crate) idle_timeout: Duration,
    pub(crate) keepalive: TcpKeepalive,
    pub(crate) transport: Option<Arc<Transport>>,
    /// Version of HTTP as configured.
    pub(crate) protocol: UpstreamProtocol,
    /// Whether health checks are gRPC calls, which means that the endpoint speaks HTTP/2.
    pub(crate) is_grpc: bool,
}

impl Settings {
    pub(crate) fn of(config: &PoolConfig, transport: Option<&Arc<Transport>>) -> Settings {
        Settings {
            transport: transport.cloned(),
            max_idle: config.max_idle,
            warm: config.warm.min(config.max_idle),
            idle_timeout: config.idle_timeout,
            keepalive: config.tcp_keepalive.clone(),
            protocol: config.protocol,
            is_grpc: matches!(config.check.kind, CheckKind::Grpc { .. }),
        }
    }

    fn is_secure(&self) -> bool {
        self.transport.as_ref().is_some_and(|transport| transport.is_secure())
    }

    /// Returns the version of HTTP for a request that needs `wanted`. The configured version comes first, then what is
    /// negotiated inside TLS (`Auto`). Without TLS nothing is negotiated, and only gRPC cannot do without HTTP/2.
    /// Protocol upgrades exist only in HTTP/1.1, which can be asked for inside TLS.
    fn protocol(&self, wanted: UpstreamProtocol) -> UpstreamProtocol {
        match (self.protocol, wanted) {
            (UpstreamProtocol::Auto, UpstreamProtocol::Http1) => UpstreamProtocol::Http1,
            (UpstreamProtocol::Http2, UpstreamProtocol::Http1) if self.is_secure() => UpstreamProtocol::Http1,
            (UpstreamProtocol::Auto, _) if self.is_secure() => UpstreamProtocol::Auto,
            (UpstreamProtocol::Auto, UpstreamProtocol::Http2) => UpstreamProtocol::Http2,
            (UpstreamProtocol::Auto, UpstreamProtocol::Auto) => UpstreamProtocol::Http1,
            (set @ (UpstreamProtocol::Http1 | UpstreamProtocol::Http2), _) => set,
        }
    }

    /// Returns the version of HTTP for connections that are opened in advance.
    fn protocol_ahead(&self) -> UpstreamProtocol {
        self.protocol(if self.is_grpc { UpstreamProtocol::Http2 } else { UpstreamProtocol::Auto })
    }
}

/// One worker's view of an endpoint.
pub(crate) struct LocalEndpoint {
    pub(crate) address: Address,
    pub(crate) settings: Settings,
    pub(crate) cells: Rc<AppCells>,
    load: Rc<TargetCells>,
    /// What became of requests, once an app wants to know it.
    asked: OnceCell<Rc<AskedCells>>,
    pending: Cell<u32>,
    /// Expected response time, while a strategy needs it.
    latency: Cell<Latency>,
    /// Number of sweeps in a row that found this endpoint unused.
    unused_sweeps: Cell<u32>,
    /// Idle connections. The last one in is the first one out, so that few connections stay busy and the rest can time
    /// out.
    idle: RefCell<Vec<Idle>>,
    /// Smallest number of idle connections since the last sweep: so many were not needed.
    spare: Cell<usize>,
    /// The target as the user wrote it.
    pub(crate) target: Arc<str>,
    pub(crate) shared: Shared,
    /// Whether the latest connection that could have been shared uses HTTP/2.
    is_http2: Cell<bool>,
    /// Time until which gRPC uses HTTP/1.1, because the endpoint did not understand HTTP/2.
    plain_until: Cell<u64>,
    /// Time until which changes of protocol go in HTTP/2 as well, because the endpoint knows nothing else.
    framed_until: Cell<u64>,
    /// Time until which requests use HTTP/1.1 if they can, because the endpoint has sent HTTP_1_1_REQUIRED.
    http1_required_until: Cell<u64>,
    /// Time until which another address of the same host is preferred, because it was faster.
    slow_until: Cell<u64>,
    /// Number of connections that are being opened in advance.
    opening: Cell<usize>,
    /// Time until which no connections are opened in advance, because the last one failed.
    cold_until: Cell<u64>,
}

struct Idle {
    link: Link,
    since: u64,
}

impl LocalEndpoint {
    pub(crate) fn new(
        address: Address,
        settings: Settings,
        cells: Rc<AppCells>,
        load: Rc<TargetCells>,
        target: Arc<str>,
    ) -> LocalEndpoint {
        LocalEndpoint {
            address,
            settings,
            cells,
            load,
            asked: OnceCell::new(),
            pending: Cell::new(0),
            latency: Cell::default(),
            unused_sweeps: Cell::new(0),
            idle: RefCell::default(),
            spare: Cell::new(0),
            target,
            shared: Shared::default(),
            is_http2: Cell::new(false),
            plain_until: Cell::new(0),
            framed_until: Cell::new(0),
            http1_required_until: Cell::new(0),
            slow_until: Cell::new(0),
            opening: Cell::new(0),
            cold_until: Cell::new(0),
        }
    }

    /// Returns the keepalive settings for its sockets; `None` = off, or there is no network in between.
    pub(crate) fn keepalive(&self) -> Option<socket2::TcpKeepalive> {
        match self.address {
            Address::Inet(_) => self.settings.keepalive.of_socket(),
            Address::Unix(_) => None,
        }
    }

    pub(crate) fn asked(&self, worker: &Worker, app: &Arc<str>) -> &AskedCells {
        self.asked.get_or_init(|| worker.registry.add(AskedCells::new(app, &self.target)))
    }

    pub(crate) fn pending(&self) -> u32 {
        self.pending.get()
    }

    /// Whether another address of the same host was recently reached sooner.
    pub(crate) fn is_slow(&self, now: u64) -> bool {
        now < self.slow_until.get()
    }

    pub(crate) fn overtaken_until(&self, until: u64) {
        self.slow_until.set(until);
    }

    /// Returns the expected response time in microseconds.
    pub(crate) fn latency(&self, now: u64) -> Option<f64> {
        self.latency.get().expected_micros(now)
    }

    pub(crate) fn observe(&self, now: u64, took: Duration, is_failure: bool) {
        let mut latency = self.latency.get();
        latency.observe(now, took.as_secs_f64() * 1e6, is_failure);
        self.latency.set(latency);
    }

    /// Returns the version of HTTP for a request that needs `wanted`; `Auto` = whatever the connection has negotiated.
    pub(crate) fn protocol(&self, wanted: UpstreamProtocol, now: u64) -> UpstreamProtocol {
        if wanted == UpstreamProtocol::Http1 && self.is_framed(now) {
            return UpstreamProtocol::Http2;
        }
        match self.settings.protocol(wanted) {
            UpstreamProtocol::Http2 if now < self.plain_until.get() => UpstreamProtocol::Http1,
            UpstreamProtocol::Auto if self.negotiates(wanted, now) == UpstreamProtocol::Http1 => {
                UpstreamProtocol::Http1
            }
            protocol => protocol,
        }
    }

    /// Returns the version to negotiate in TLS for a request that needs `wanted`.
    pub(crate) fn negotiates(&self, wanted: UpstreamProtocol, now: u64) -> UpstreamProtocol {
        let has_choice = wanted == UpstreamProtocol::Auto && self.settings.protocol == UpstreamProtocol::Auto;
        let is_required = now < self.http1_required_until.get() && !self.is_framed(now);
        if has_choice && is_required { UpstreamProtocol::Http1 } else { wanted }
    }

    /// Records that the endpoint has rejected a request with HTTP_1_1_REQUIRED. The next requests start in HTTP/1.1,
    /// because one with a large body cannot be sent twice.
    pub(crate) fn requires_http1(&self, now: u64) {
        self.http1_required_until.set(now + PLAIN_MILLIS);
    }

    /// Whether the endpoint has refused HTTP/1.1 inside TLS a moment ago.
    pub(crate) fn is_framed(&self, now: u64) -> bool {
        now < self.framed_until.get()
    }

    /// Notes that the endpoint refuses HTTP/1.1 inside TLS. False: no other version may be used.
    pub(crate) fn refuses_http1(&self, now: u64) -> bool {
        let has_choice = self.settings.protocol != UpstreamProtocol::Http1;
        if has_choice {
            self.framed_until.set(now + PLAIN_MILLIS);
        }
        has_choice
    }

    /// Takes a connection that was still open a moment ago. Closed ones are dropped.
    pub(crate) fn take(&self, cx: &mut Context<'_>, protocol: UpstreamProtocol) -> Option<Link> {
        if protocol != UpstreamProtocol::Http1
            && let Some(link) = self.shared.take()
        {
            return Some(Link::shared(link));
        }
        if protocol == UpstreamProtocol::Http2 {
            return None;
        }
        loop {
            let Idle { mut link, since: _ } = {
                let mut idle = self.idle.borrow_mut();
                let taken = idle.pop();
                self.spare.set(self.spare.get().min(idle.len()));
                taken?
            };
            if link.is_open(cx) {
                return Some(link);
            }
        }
    }

    /// Returns how many connections to open in advance.
    pub(crate) fn missing(&self, now: u64) -> usize {
        let Settings { warm, idle_timeout, .. } = self.settings;
        // A shared connection carries all requests, so no further one is needed.
        if warm == 0 || now < self.cold_until.get() || !self.shared.is_empty() {
            return 0;
        }
        let timeout = millis(idle_timeout);
        let renewal = RENEWAL_MILLIS.min(timeout / 4);
        let lasts = |idle: &&Idle| timeout == 0 || now.saturating_sub(idle.since) + renewal < timeout;
        let idle = self.idle.borrow().iter().filter(lasts).count();
        // The first connection shows whether connections to this endpoint can be shared.
        let wanted = if idle == 0 && self.protocol_ahead() != UpstreamProtocol::Http1 { 1 } else { warm };
        wanted.saturating_sub(idle + self.opening.get())
    }

    /// Records that a connection is being opened in advance.
    pub(crate) fn opens(&self) {
        self.opening.set(self.opening.get() + 1);
    }

    /// Records that a connection was opened in advance, or that this has failed.
    pub(crate) fn opened(&self, is_open: bool, now: u64) {
        self.opening.set(self.opening.get() - 1);
        self.cold_until.set(if is_open { 0 } else { now + COLD_MILLIS });
    }

    /// Returns the version of HTTP for connections that are opened in advance.
    pub(crate) fn protocol_ahead(&self) -> UpstreamProtocol {
        self.settings.protocol_ahead()
    }

    /// Marks a new connection as one that other requests can wait for, if it is expected to be shared.
    pub(crate) fn opens_for_all(self: &Rc<Self>, protocol: UpstreamProtocol) -> Option<Opening> {
        let is_shared =
            protocol == UpstreamProtocol::Http2 || protocol == UpstreamProtocol::Auto && self.is_http2.get();
        is_shared.then(|| Opening::new(self))
    }

    /// Whether requests on a new connection use HTTP/2.
    pub(crate) fn speaks_http2(&self, stream: &Stream, protocol: UpstreamProtocol) -> bool {
        let speaks = protocol == UpstreamProtocol::Http2 || stream.is_http2();
        if protocol != UpstreamProtocol::Http1 {
            self.is_http2.set(speaks);
        }
        speaks
    }

    /// Shares a connection with other requests, and begins one request on it. `None`: HTTP/2 was a guess, and the
    /// endpoint has answered in HTTP/1.
    pub(crate) async fn share(&self, mut carrier: Carrier, now: u64) -> Option<Link> {
        if !self.confirm_http2(&carrier, now).await {
            return None;
        }
        let link = carrier.request();
        self.shared.add(carrier);
        Some(Link::shared(link))
    }

    /// Returns false if HTTP/2 on this new connection was a guess, and the endpoint has responded in HTTP/1.
    pub(crate) async fn confirm_http2(&self, carrier: &Carrier, now: u64) -> bool {
        let Settings { protocol, is_grpc, .. } = self.settings;
        let is_guess = protocol == UpstreamProtocol::Auto && !is_grpc && !self.settings.is_secure();
        let is_wrong = is_guess && self.shared.is_empty() && carrier.is_misunderstood().await;
        if is_wrong {
            self.plain_until.set(now + PLAIN_MILLIS);
        }
        !is_wrong
    }

    /// Whether a connection to `other` is as good as one to this endpoint: same address, same TLS settings.
    pub(crate) fn is_same_peer(&self, other: &LocalEndpoint) -> bool {
        self.address == other.address && self.settings.transport == other.settings.transport
    }

    /// Keeps an idle connection, even beyond `max_idle` until the next sweep. Connections that come and go with the
    /// load of a moment are needed again in the next, and there are never more than there were requests at once.
    pub(crate) fn put(&self, link: Link, now: u64) {
        if self.settings.max_idle > 0 && !link.is_shared() {
            self.idle.borrow_mut().push(Idle { link, since: now });
        }
    }

    /// Closes connections that are old or closed at the other end, and those that were beyond `max_idle` all the time
    /// since the last sweep, the oldest first.
    fn sweep(&self, now: u64) {
        let timeout = millis(self.settings.idle_timeout);
        let mut cx = Context::from_waker(Waker::noop());
        self.shared.sweep(now, timeout, usize::from(self.settings.warm > 0));
        let mut idle = self.idle.borrow_mut();
        let unneeded = self.spare.get().saturating_sub(self.settings.max_idle).min(idle.len());
        idle.drain(..unneeded);
        idle.retain_mut(|idle| {
            let is_old = timeout != 0 && now.saturating_sub(idle.since) >= timeout;
            !is_old && idle.link.is_open(&mut cx)
        });
        self.spare.set(idle.len());
    }
}

/// One request or session in progress at an endpoint, with its berth there if berths are counted.
pub(crate) struct InFlight(
    pub(crate) Rc<LocalEndpoint>,
    #[expect(dead_code, reason = "it is given back when this is dropped")] Option<Berth>,
);

impl InFlight {
    pub(crate) fn new(endpoint: &Rc<LocalEndpoint>, berth: Option<Berth>) -> InFlight {
        endpoint.pending.set(endpoint.pending.get() + 1);
        endpoint.load.load.up();
        InFlight(Rc::clone(endpoint), berth)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.pending.set(self.0.pending.get() - 1);
        self.0.load.load.down();
    }
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, sync::Arc};

    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::{config::UpstreamTls, metrics::Registry};

    #[tokio::test]
    async fn what_is_missing_is_what_is_not_there_on_its_way_or_about_to_be_too_old() {
        let (registry, app) = (Registry::default(), Arc::from("app"));
        let cells = registry.add(AppCells::new(&app, metrics::Counter::noop()));
        let load = registry.add(TargetCells::new(&app, &Arc::from("a")));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let idle_timeout = Duration::from_secs(30);
        let pool = PoolConfig { warm: 3, idle_timeout, ..PoolConfig::default() };
        let endpoint = LocalEndpoint::new(
            address.into(),
            Settings::of(&pool, None),
            Rc::clone(&cells),
            load,
            "a:1".into(),
        );
        assert_eq!(endpoint.missing(0), 3);
        endpoint.opens();
        assert_eq!(endpoint.missing(0), 2, "one is on its way");
        endpoint.opened(false, 0);
        assert_eq!(endpoint.missing(COLD_MILLIS - 1), 0, "it failed");
        assert_eq!(endpoint.missing(COLD_MILLIS), 3);
        let mut peers = Vec::new();
        for at in [5_000, 6_000, 7_000, 8_000] {
            endpoint.put(Link::new(TcpStream::connect(address).await.unwrap().into(), &cells), at);
            peers.push(listener.accept().await.unwrap());
        }
        assert_eq!(endpoint.missing(9_000), 0);
        assert_eq!(endpoint.missing(5_000 + 29_000), 0, "one is too many");
        assert_eq!(endpoint.missing(7_000 + 29_000), 2, "before they are closed");
        endpoint.sweep(7_000 + 29_000);
        assert_eq!(endpoint.idle.borrow().len(), 2, "and the old ones are, when it is time");
    }

    #[test]
    fn of_those_that_may_be_shared_one_is_opened_however_long_that_takes() {
        let (registry, app) = (Registry::default(), Arc::from("app"));
        let cells = registry.add(AppCells::new(&app, metrics::Counter::noop()));
        let load = registry.add(TargetCells::new(&app, &Arc::from("a")));
        let pool = PoolConfig { warm: 3, protocol: UpstreamProtocol::Http2, ..PoolConfig::default() };
        let transport = Transport::compile(&pool, true).unwrap();
        let address = Address::Inet((Ipv4Addr::LOCALHOST, 1).into());
        let endpoint =
            LocalEndpoint::new(address, Settings::of(&pool, transport.as_ref()), cells, load, "a:1".into());
        assert_eq!(endpoint.missing(0), 1);
        endpoint.opens();
        assert_eq!(endpoint.missing(0), 0, "it is on its way");
    }

    #[test]
    fn in_what_requests_go_is_as_set_as_agreed_on_or_as_they_need() {
        use UpstreamProtocol::{Auto, Http1, Http2};
        let root = root_file();
        for (set, is_secure, [any, upgrade, grpc]) in [
            (Auto, false, [Http1, Http1, Http2]),
            (Auto, true, [Auto, Http1, Auto]),
            (Http1, false, [Http1, Http1, Http1]),
            (Http1, true, [Http1, Http1, Http1]),
            (Http2, false, [Http2, Http2, Http2]),
            (Http2, true, [Http2, Http1, Http2]),
        ] {
            let tls = UpstreamTls { server_name: None, ca: root.path().to_owned(), identity: None };
            let pool = PoolConfig { protocol: set, tls: is_secure.then_some(tls), ..PoolConfig::default() };
            let settings = Settings::of(&pool, Transport::compile(&pool, true).unwrap().as_ref());
            let got = [Auto, Http1, Http2].map(|wanted| settings.protocol(wanted));
            assert_eq!(got, [any, upgrade, grpc], "{set:?}, secure: {is_secure}");
        }
    }

    /// Writes the certificate of an authority to a file.
    fn root_file() -> tempfile::NamedTempFile {
        let made = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), made.cert.pem()).unwrap();
        file
    }

    #[tokio::test]
    async fn connections_beyond_the_bound_live_while_they_are_needed_and_go_when_they_are_not() {
        let (registry, app) = (Registry::default(), Arc::from("app"));
        let cells = registry.add(AppCells::new(&app, metrics::Counter::noop()));
        let load = registry.add(TargetCells::new(&app, &Arc::from("a")));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let settings = Settings::of(&PoolConfig { max_idle: 2, ..PoolConfig::default() }, None);
        let endpoint = LocalEndpoint::new(address.into(), settings, Rc::clone(&cells), load, "a:1".into());
        let mut peers = Vec::new();
        for _ in 0..5 {
            endpoint.put(Link::new(TcpStream::connect(address).await.unwrap().into(), &cells), 0);
            peers.push(listener.accept().await.unwrap());
        }
        let idle = || endpoint.idle.borrow().len();
        let mut cx = Context::from_waker(Waker::noop());
        endpoint.sweep(0);
        for _ in 0..3 {
            let busy: Vec<Link> =
                (0..4).map(|_| endpoint.take(&mut cx, UpstreamProtocol::Http1).unwrap()).collect();
            busy.into_iter().for_each(|link| endpoint.put(link, 0));
            endpoint.sweep(0);
            assert_eq!(idle(), 5, "four of them were needed");
        }
        endpoint.sweep(0);
        assert_eq!(idle(), 2, "nobody needed any");
    }
}
