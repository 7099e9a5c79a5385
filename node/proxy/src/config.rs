//! Settings of the proxy and its apps: plain data with every default filled in.
//!
//! [`AppConfig`] and its parts have the settings of version 0.4, and never gain a field or a variant. For later settings,
//! use [`App::from_spec`](crate::App::from_spec). Header names in [`HashOn`] and [`RateKey`] must be in lower case here.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

mod access;
mod compression;
mod error_page;
mod filter;
mod limits;
mod log;
mod pool;
mod port;
mod retry;
mod route;

pub use access::{
    AccessConfig, ApiKeyConfig, BasicConfig, ForwardAuthConfig, GrpcAuthConfig, JwtAlgorithm, JwtConfig,
    OidcClientConfig, OidcConfig,
};
pub use compression::{CompressionConfig, ContentCoding};
pub use error_page::ErrorPageConfig;
pub use filter::FilterConfig;
pub use flotilla_spec::{
    Cache as CacheConfig, Cors as CorsConfig, FilterFailure, MetricsDetail, Override, Trace as TraceConfig,
};
pub use limits::{LimitScope, Limits, RateConfig, RateKey, Timeouts};
pub use log::{LogConfig, LogField, LogFormat};
pub use pool::{
    BalanceConfig, BreakerConfig, CheckConfig, CheckKind, Family, HashOn, OutlierConfig, PoolConfig,
    ResolveConfig, ResolveMode, TargetConfig, UpstreamProtocol, UpstreamTls,
};
pub use port::{ClientAuth, PortConfig, ProxyProtocol, SocketOptions, TcpKeepalive, TlsConfig, TlsVersion};
pub use retry::{HedgeConfig, RetryConfig, RetryMethods, RetryOn};
pub use route::{MirrorConfig, RewriteConfig, RouteConfig, RoutePolicy, RouteTo, StringMatch};

pub use crate::model::{
    CertificateSource, EditConfig, FieldMatch as ValueMatch, FilterModule, Http2Limits, LogTo, NamesPolicy,
    PathMatch, Protocol, ProxyConfig, ProxyVersion, RedirectConfig, RespondConfig, SplitConfig,
    StickyCookieConfig, StickyKey, TransportProtocol,
};

/// The proxy configuration of one generation (version) of an app.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct AppConfig {
    pub app: Arc<str>,
    /// Number of this config generation (one version of the app's configuration), chosen by the caller and never reused
    /// for the same app.
    pub generation: u64,
    /// The user-visible app version of this configuration, if any, for access logs and traces.
    pub version: Option<u64>,
    pub ports: Vec<PortConfig>,
    /// The app's upstream pools (groups of targets), by name. TCP sessions, and requests that match no route, go to the
    /// pool `default`.
    pub pools: BTreeMap<String, PoolConfig>,
    /// Routes for HTTP requests, in order; the first match wins.
    pub routes: Vec<RouteConfig>,
    /// Whether request paths are matched, rewritten and forwarded exactly as the client sent them. If false, all
    /// decisions use the normalised path, and a request is rejected with 400 if an upstream server could interpret its
    /// path as one that belongs to another route.
    pub raw_paths: bool,
    pub timeouts: Timeouts,
    pub limits: Limits,
    pub retry: RetryConfig,
    pub access: AccessConfig,
    /// CORS policy; `None` = off.
    pub cors: Option<CorsConfig>,
    /// The app's HTTP cache settings; `None` disables caching.
    pub cache: Option<CacheConfig>,
    /// Compression of responses; `None` = off.
    pub compression: Option<CompressionConfig>,
    /// The app's custom error pages, which replace the proxy's default error bodies.
    pub error_pages: Vec<ErrorPageConfig>,
    /// The app's access log settings; `None` = off.
    pub log: Option<Arc<LogConfig>>,
    /// Request tracing; `None` = off.
    pub trace: Option<TraceConfig>,
    pub metrics: MetricsDetail,
    /// WebAssembly filters that requests pass through, in order, before the middleware layers.
    pub filters: Vec<FilterConfig>,
    /// The names of the WebAssembly filters for requests whose route does not list its own; `None` = all of the app's
    /// filters.
    pub default_filters: Option<Vec<String>>,
    /// Names of the middleware [`crate::generation::layers::Layers`] that requests pass through, the outermost first.
    pub layers: Vec<String>,
}

impl AppConfig {
    /// Returns the configuration, as generation 1, of an app that listens for HTTP at one address and balances the
    /// requests across `targets` (`host:port` each). All other settings have their defaults; override them with struct
    /// update syntax: `..AppConfig::http(…)`.
    pub fn http<T: Into<String>>(
        app: &str,
        listen: SocketAddr,
        targets: impl IntoIterator<Item = T>,
    ) -> Self {
        Self::new(app, PortConfig::new(listen, Protocol::Http), PoolConfig::new(targets))
    }

    /// Returns the first config generation (number 1) of an app that serves TCP at one address and balances the
    /// sessions across `targets` (`host:port` each). All other settings have their defaults; override them with
    /// `..AppConfig::tcp(…)`.
    pub fn tcp<T: Into<String>>(app: &str, listen: SocketAddr, targets: impl IntoIterator<Item = T>) -> Self {
        Self::new(app, PortConfig::new(listen, Protocol::Tcp), PoolConfig::new(targets))
    }

    /// Returns the configuration, as generation 1, of an app that listens for UDP at one address and balances the
    /// sessions across `targets` (`host:port` each). All other settings have their defaults; override them with struct
    /// update syntax: `..AppConfig::udp(…)`.
    pub fn udp<T: Into<String>>(app: &str, listen: SocketAddr, targets: impl IntoIterator<Item = T>) -> Self {
        let mut pool = PoolConfig::new(targets);
        pool.check.kind = CheckKind::Udp { send: String::new(), expect: String::new() };
        Self::new(app, PortConfig::new(listen, Protocol::Udp), pool)
    }

    fn new(app: &str, port: PortConfig, pool: PoolConfig) -> Self {
        Self {
            app: app.into(),
            generation: 1,
            version: None,
            ports: vec![port],
            pools: BTreeMap::from([("default".to_owned(), pool)]),
            routes: Vec::new(),
            raw_paths: false,
            timeouts: Timeouts::default(),
            limits: Limits::default(),
            retry: RetryConfig::default(),
            access: AccessConfig::default(),
            cors: None,
            cache: None,
            compression: None,
            error_pages: Vec::new(),
            filters: Vec::new(),
            default_filters: None,
            log: None,
            trace: None,
            metrics: MetricsDetail::App,
            layers: Vec::new(),
        }
    }
}
