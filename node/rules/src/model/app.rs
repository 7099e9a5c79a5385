//! One generation of an app, and how it follows from a spec.

use std::{collections::BTreeMap, mem::take, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_spec::{
    self as spec, AppSpec, Cache, CheckKind, Compression, Cors, ErrorPage, Limits, LogOutput, MetricsDetail,
    ModuleDigest, Rate, RateKey, Retry, Timeouts, Trace, Wasm,
};

use super::{
    AccessSettings, DEFAULT_POOL, FilterModule, NodeSettings, PoolSettings, PortSettings, Protocol,
    RouteSettings, app_headers,
};

/// One generation of an app, as plain data for `Proxy::prepare`.
///
/// It is made from a parsed spec, or by a constructor such as [`App::http`].
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct App {
    /// The app's name.
    pub app: Arc<str>,
    /// Chosen by the caller, and never reused for the same app.
    pub generation: u64,
    /// The version that access logs and traces show.
    pub version: Option<u64>,
    pub ports: Vec<PortSettings>,
    /// Sessions, and requests that match no route, go to the pool `default`.
    pub pools: BTreeMap<String, PoolSettings>,
    /// The first match wins.
    pub routes: Vec<RouteSettings>,
    pub access: AccessSettings,
    pub filters: Vec<FilterSettings>,
    pub log: Option<Arc<LogSettings>>,
    /// Added to the responses that the proxy generates, unless those have them already.
    pub host_headers: Vec<(String, String)>,
    /// How long sessions may outlast a port that is removed; `None` = for ever.
    pub drain: Option<Duration>,
    pub raw_paths: bool,
    pub cancel_on_half_close: bool,
    pub timeouts: Timeouts,
    pub limits: Limits,
    pub retry: Retry,
    pub cors: Option<Cors>,
    pub cache: Option<Cache>,
    pub compression: Option<Compression>,
    pub error_pages: Vec<ErrorPage>,
    pub trace: Option<Trace>,
    pub metrics: MetricsDetail,
    /// The names of `Layers`, the outermost first.
    pub layers: Vec<String>,
}

/// A WebAssembly filter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FilterSettings {
    pub spec: spec::Filter,
    pub module: FilterModule,
    /// The plugin's configuration.
    pub settings: Bytes,
}

/// The access log of an app.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct LogSettings {
    /// With header names in lower case.
    pub spec: spec::Log,
    pub to: LogTo,
    pub node: Arc<str>,
}

/// Destination of the lines of an access log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LogTo {
    /// Access log lines are not written to any destination. The most recent ones can be read with
    /// `Proxy::watch_log`.
    Nowhere,
    #[default]
    Stdout,
    /// A file to which access log lines are appended. It is reopened when it has been rotated or removed.
    File(PathBuf),
    /// Sends access log lines to the systemd journal.
    Journal,
    /// A syslog server (RFC 5424) over UDP: `host:port`.
    SyslogUdp(String),
    /// A syslog server over TCP, with octet-counting framing (RFC 6587 §3.4.1): `host:port`.
    SyslogTcp(String),
    /// A local syslog daemon on a Unix datagram socket, such as `/dev/log`.
    SyslogUnix(PathBuf),
}

impl App {
    /// Returns generation 1 of an app that balances HTTP requests across `targets`, each `host:port`.
    pub fn http<T: Into<String>>(
        name: &str,
        listen: SocketAddr,
        targets: impl IntoIterator<Item = T>,
    ) -> Self {
        Self::new(name, PortSettings::new(listen, Protocol::Http), PoolSettings::new(targets))
    }

    /// Like [`App::http`], for TCP sessions.
    pub fn tcp<T: Into<String>>(
        name: &str,
        listen: SocketAddr,
        targets: impl IntoIterator<Item = T>,
    ) -> Self {
        Self::new(name, PortSettings::new(listen, Protocol::Tcp), PoolSettings::new(targets))
    }

    /// Like [`App::http`], for UDP sessions.
    pub fn udp<T: Into<String>>(
        name: &str,
        listen: SocketAddr,
        targets: impl IntoIterator<Item = T>,
    ) -> Self {
        let mut pool = PoolSettings::new(targets);
        pool.check.kind = CheckKind::Udp;
        Self::new(name, PortSettings::new(listen, Protocol::Udp), pool)
    }

    fn new(name: &str, port: PortSettings, pool: PoolSettings) -> Self {
        let pools = [(DEFAULT_POOL.to_owned(), pool)].into();
        Self { app: name.into(), generation: 1, ports: vec![port], pools, ..Self::default() }
    }

    /// Resolves a spec from `flotilla_spec::parse`. The caller chooses `generation`, and never reuses it for that app.
    pub fn from_spec(spec: &AppSpec, generation: u64, node: &NodeSettings) -> Self {
        let ports = Vec::from_iter(spec.listen.iter().map(|listen| listen.port));
        Self::from_spec_with(spec, generation, node, &ports, &BTreeMap::new())
    }

    /// Like [`App::from_spec`], with the port to bind for each entry of `listen`, and the modules of the filters. An app
    /// whose module is missing does not compile.
    pub fn from_spec_with(
        spec: &AppSpec,
        generation: u64,
        node: &NodeSettings,
        ports: &[u16],
        modules: &BTreeMap<ModuleDigest, FilterModule>,
    ) -> Self {
        let pools = spec.pools().map(|pool| (pool.name.to_owned(), PoolSettings::of_app(spec, &pool, node)));
        let mut pools = pools.collect();
        let access = AccessSettings::new(spec, None, node, &mut pools);
        let routes = RouteSettings::of_app(spec, node, &mut pools);
        let mut limits = spec.limits.clone();
        limits.rate.iter_mut().for_each(normalize_rate);
        Self {
            app: spec.name.as_str().into(),
            generation,
            version: None,
            ports: PortSettings::of_app(spec, ports, node),
            pools,
            routes,
            access,
            filters: spec.filter.iter().map(|filter| FilterSettings::new(filter.clone(), modules)).collect(),
            log: spec.log.clone().map(|log| Arc::new(LogSettings::new(log, node))),
            host_headers: app_headers::host_headers(spec),
            drain: Some(spec.rollout.drain),
            raw_paths: spec.raw_paths,
            cancel_on_half_close: spec.cancel_on_half_close,
            timeouts: spec.timeouts.clone(),
            limits,
            retry: spec.retry.clone(),
            cors: spec.cors.clone(),
            cache: spec.cache.clone(),
            compression: spec.compression.clone(),
            error_pages: spec.error_page.clone(),
            trace: spec.trace.clone(),
            metrics: spec.metrics.detail,
            layers: spec.layers.clone(),
        }
    }

    /// Sets the version that access logs and traces show.
    #[must_use]
    pub fn with_version(mut self, version: Option<u64>) -> Self {
        self.version = version;
        self
    }

    /// Gives the app a name that need not be valid in a spec, and so cannot collide with one.
    #[must_use]
    pub fn with_name(self, name: &str) -> Self {
        Self { app: name.into(), ..self }
    }

    /// Returns the access rules that apply on a route, in order.
    pub fn access_on<'a>(
        &'a self,
        route: Option<&'a RouteSettings>,
    ) -> impl Iterator<Item = &'a AccessSettings> {
        let inherited = route.is_none_or(|route| !route.skips_app_access()).then_some(&self.access);
        inherited.into_iter().chain(route.and_then(|route| route.access.as_deref()))
    }

    /// Whether any port of the app has a CA for client certificates.
    pub fn verifies_client_certificates(&self) -> bool {
        self.ports.iter().any(|port| port.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()))
    }
}

impl FilterSettings {
    /// A missing module becomes an empty one, which the proxy rejects, so an app never runs without its filters.
    fn new(mut filter: spec::Filter, modules: &BTreeMap<ModuleDigest, FilterModule>) -> Self {
        let module = filter.module().and_then(|digest| modules.get(&digest)).cloned();
        let module = module
            .unwrap_or_else(|| FilterModule::new(Vec::new()))
            .with_root_id(take(&mut filter.root_id))
            .with_vm_config(take(&mut filter.vm_config));
        let settings = take(&mut filter.config).into();
        Self { spec: spec::Filter { wasm: Wasm::File(String::new()), ..filter }, module, settings }
    }
}

impl LogSettings {
    fn new(mut log: spec::Log, node: &NodeSettings) -> Self {
        log.headers.iter_mut().for_each(|name| name.make_ascii_lowercase());
        let to = match take(&mut log.output) {
            LogOutput::Stdout => LogTo::Stdout,
            LogOutput::Journal => LogTo::Journal,
            LogOutput::Nowhere => LogTo::Nowhere,
            LogOutput::File(name) => LogTo::File(node.logs.join(name)),
            LogOutput::SyslogUdp(address) => LogTo::SyslogUdp(address),
            LogOutput::SyslogTcp(address) => LogTo::SyslogTcp(address),
            LogOutput::SyslogUnix(path) => LogTo::SyslogUnix(path.into()),
        };
        Self { spec: log, to, node: Arc::clone(&node.node) }
    }
}

pub(super) fn normalize_rate(rate: &mut Rate) {
    if let RateKey::Header(name) = &mut rate.key {
        name.make_ascii_lowercase();
    }
}
