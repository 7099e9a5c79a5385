//! Settings of a pool: its targets, DNS resolution, health checks and load balancing.

use std::{path::PathBuf, time::Duration};

use super::{CertificateSource, ProxyVersion, StickyCookieConfig, TcpKeepalive};

pub use flotilla_spec::{
    Breaker as BreakerConfig, Family, HashOn, Outlier as OutlierConfig, Resolve as ResolveConfig,
    ResolveMode, Target as TargetConfig, UpstreamProtocol,
};

/// An upstream pool: a group of targets, and how traffic is balanced across them.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct PoolConfig {
    pub targets: Vec<TargetConfig>,
    pub resolve: ResolveConfig,
    pub balance: BalanceConfig,
    pub outlier: OutlierConfig,
    /// Circuit breaker for endpoints; `None` = off.
    pub breaker: Option<BreakerConfig>,
    pub check: CheckConfig,
    /// Maximum number of idle connections to keep open, per worker and endpoint.
    pub max_idle: usize,
    /// Number of upstream connections to open in advance, TLS handshake included, per worker and endpoint; 0 = none.
    /// They are replaced as they are used or closed, count towards the idle connection limit `max_idle`, and are only
    /// opened for HTTP ports. With HTTP/2, a single connection is opened, which all requests share.
    pub warm: usize,
    /// How long an upstream connection may sit idle before it is closed.
    pub idle_timeout: Duration,
    pub tcp_keepalive: TcpKeepalive,
    /// Version of the PROXY header that is sent at the start of each upstream connection; `None` = no header.
    pub send_proxy: Option<ProxyVersion>,
    /// Version of HTTP for requests to endpoints.
    pub protocol: UpstreamProtocol,
    /// TLS for upstream connections; `None` = unencrypted.
    pub tls: Option<UpstreamTls>,
    /// Whether upstream TLS skips certificate verification. Connections are then encrypted, but the upstream is not
    /// authenticated.
    pub accepts_any_certificate: bool,
    /// Whether TCP sessions are closed when health checks mark their endpoint down.
    pub closes_sessions: bool,
    /// The `Host` header of requests to the upstream pool; `None` = the client's `Host` header is forwarded.
    pub host: Option<String>,
    /// Whether the `Host` header of each request is the address of the target that receives it. Overrides `host`.
    pub sends_target_host: bool,
    /// Sticky sessions by cookie; `None` = off.
    pub sticky_cookie: Option<StickyCookieConfig>,
    /// The pool's override of the soft concurrency limit per endpoint, [`super::Limits::target_soft`]; `None` = the
    /// app's limit applies.
    pub target_soft: Option<usize>,
    /// The pool's override of the hard concurrency limit per endpoint, [`super::Limits::target_hard`]; `None` = the
    /// app's limit applies.
    pub target_hard: Option<usize>,
    /// Whether the pool's hard concurrency limit per endpoint applies per node or to the whole fleet; `None` = as set for
    /// the app in [`super::Limits::scope`].
    pub limit_scope: Option<super::LimitScope>,
}

impl PoolConfig {
    /// Returns a pool of these targets, all with the same weight.
    pub fn new<T: Into<String>>(targets: impl IntoIterator<Item = T>) -> Self {
        let targets = targets.into_iter().map(|address| TargetConfig::new(address, 100));
        Self { targets: targets.collect(), ..Self::default() }
    }
}

impl Default for PoolConfig {
    fn default() -> Self {
        Self {
            targets: Vec::new(),
            resolve: ResolveConfig::default(),
            balance: BalanceConfig::default(),
            outlier: OutlierConfig::default(),
            breaker: None,
            check: CheckConfig::default(),
            max_idle: 64,
            warm: 0,
            idle_timeout: Duration::from_secs(30),
            tcp_keepalive: TcpKeepalive::default(),
            send_proxy: None,
            protocol: UpstreamProtocol::Auto,
            tls: None,
            accepts_any_certificate: false,
            closes_sessions: false,
            host: None,
            sends_target_host: false,
            sticky_cookie: None,
            target_soft: None,
            target_hard: None,
            limit_scope: None,
        }
    }
}

/// Settings for TLS between the proxy and endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UpstreamTls {
    /// Server name to send (SNI) and to verify in the endpoint's certificate. `None`: the target's configured host.
    pub server_name: Option<String>,
    /// PEM file of the CAs that are trusted for upstream certificates; empty = the system's trust store.
    pub ca: PathBuf,
    /// Client certificate for endpoints that request one (mTLS).
    pub identity: Option<CertificateSource>,
}

/// How sessions and requests are balanced across the endpoints of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BalanceConfig {
    /// Name of the load balancing strategy: one of [`crate::Strategies`], including those that the embedding program
    /// registered.
    pub strategy: String,
    /// The hash key for hash-based load balancing strategies.
    pub hash_on: HashOn,
    /// Slow start period: how long a new upstream endpoint, or one that is available again, takes to reach its full
    /// share of the traffic; zero = at once.
    pub slow_start: Duration,
    /// Whether targets in the zone of this proxy are preferred as long as they can carry the traffic.
    pub zone_aware: bool,
    /// Minimum percentage of the targets, by weight, that must be available. Below it, and if there are no backup
    /// targets, traffic goes to all endpoints, available or not (Envoy's panic mode). With 0, the default, an endpoint
    /// that fails its health check never gets traffic.
    pub panic_threshold: u32,
}

impl Default for BalanceConfig {
    fn default() -> Self {
        Self {
            strategy: "p2c".to_owned(),
            hash_on: HashOn::ClientIp,
            slow_start: Duration::ZERO,
            zone_aware: false,
            panic_threshold: 0,
        }
    }
}

/// Settings of the health checks of a pool's upstream endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckConfig {
    pub kind: CheckKind,
    /// Port that health checks connect to; `None` = the target's own port.
    pub port: Option<u16>,
    /// Time between two health checks of an endpoint, with ±10 % jitter.
    pub interval: Duration,
    /// How long one health check may take.
    pub timeout: Duration,
    /// Number of consecutive health checks that must pass before an endpoint is marked healthy again. An endpoint's
    /// initial state is determined by its first check alone.
    pub rise: u32,
    /// Number of consecutive health checks that must fail before an endpoint is marked down.
    pub fall: u32,
    /// Additional request headers of an HTTP check, as name and value.
    pub headers: Vec<(String, String)>,
    /// Text that must appear in the first 64 KiB of the response body for an HTTP health check to pass; empty = the
    /// body is not read.
    pub body: String,
}

/// The default health check opens a TCP connection every 5 s.
impl Default for CheckConfig {
    fn default() -> Self {
        Self {
            kind: CheckKind::Tcp,
            port: None,
            interval: Duration::from_secs(5),
            timeout: Duration::from_secs(2),
            rise: 2,
            fall: 3,
            headers: Vec::new(),
            body: String::new(),
        }
    }
}

/// Kind of a health check.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CheckKind {
    /// No health checks; the endpoint is always available.
    None,
    /// A health check that opens a TCP connection.
    Tcp,
    /// A health check that sends a UDP datagram.
    Udp {
        /// Payload of the datagram that a UDP health check sends.
        send: String,
        /// Text that the response to a UDP health check must contain. If empty, the check passes with or without a
        /// response, unless the port is reported unreachable.
        expect: String,
    },
    /// A health check that sends an HTTP GET request.
    Http {
        path: String,
        /// The `Host` header of an HTTP health check; `None` = the target's host as configured.
        host: Option<String>,
        /// HTTP status codes that pass the health check, as inclusive ranges.
        expect: Vec<(u16, u16)>,
    },
    /// Calls the endpoint's `grpc.health.v1` service over HTTP/2.
    Grpc {
        /// Name of the service in a gRPC health check; empty = the server as a whole.
        service: String,
    },
}
