//! One generation of an app, and how it follows from a spec.

use std::{collections::BTreeMap, mem::take, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_spec::{
    self as spec, AppSpec, Cache, Compression, Cors, ErrorPage, Limits, LogOutput, MetricsDetail,
    ModuleDigest, Rate, RateKey, Retry, Timeouts, Trace, Wasm,
};

use super::{
    AccessSettings, FilterModule, NodeSettings, PoolSettings, PortSettings, RouteSettings, app_headers,
    digest::digest, summary::Summary,
};

/// One generation of an app, ready for [`Proxy::compile_app`](crate::Proxy::compile_app).
///
/// It is made from a parsed spec, which offers every setting, or from an [`AppConfig`](crate::AppConfig).
#[derive(Clone, Debug, PartialEq)]
pub struct App {
    pub(crate) settings: AppSettings,
    pub(crate) routes: Vec<RouteSettings>,
    pub(crate) digest: [u8; 32],
    /// The length of what `digest` covers.
    pub(crate) bytes: usize,
}

/// What the proxy keeps of an app once its routes, which can be most of its memory, are compiled.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub(crate) struct AppSettings {
    pub(crate) app: Arc<str>,
    pub(crate) generation: u64,
    pub(crate) version: Option<u64>,
    pub(crate) ports: Vec<PortSettings>,
    pub(crate) pools: BTreeMap<String, PoolSettings>,
    pub(crate) access: Arc<AccessSettings>,
    pub(crate) filters: Vec<FilterSettings>,
    pub(crate) log: Option<Arc<LogSettings>>,
    /// Added to the responses that the proxy generates, unless those have them already.
    pub(crate) host_headers: Vec<(String, String)>,
    /// How long sessions may outlast a port that is removed; `None` = for ever.
    pub(crate) drain: Option<Duration>,
    pub(crate) raw_paths: bool,
    pub(crate) cancel_on_half_close: bool,
    pub(crate) timeouts: Timeouts,
    pub(crate) limits: Limits,
    pub(crate) retry: Retry,
    pub(crate) cors: Option<Cors>,
    pub(crate) cache: Option<Cache>,
    pub(crate) cache_rules: spec::CacheRules,
    pub(crate) compression: Option<Compression>,
    pub(crate) error_pages: Vec<ErrorPage>,
    pub(crate) trace: Option<Trace>,
    pub(crate) metrics: MetricsDetail,
    pub(crate) layers: Vec<String>,
    pub(crate) summary: Summary,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FilterSettings {
    pub(crate) spec: spec::Filter,
    pub(crate) module: FilterModule,
    /// The plugin's configuration.
    pub(crate) settings: Bytes,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct LogSettings {
    /// With header names in lower case.
    pub(crate) spec: spec::Log,
    pub(crate) to: LogTo,
    pub(crate) node: Arc<str>,
}

/// Destination of the lines of an access log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LogTo {
    /// Access log lines are not written to any destination. The most recent ones can be read with
    /// [`crate::proxy::Proxy::watch_log`].
    Nowhere,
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
        let pools = spec.pools().map(|pool| (pool.name.to_owned(), PoolSettings::new(spec, &pool, node)));
        let mut pools = pools.collect();
        let access = Arc::new(AccessSettings::new(spec, None, node, &mut pools));
        let routes = RouteSettings::of_app(spec, node, &mut pools);
        let mut limits = spec.limits.clone();
        limits.rate.iter_mut().chain(&mut limits.other_rates).for_each(normalize_rate);
        let settings = AppSettings {
            app: spec.name.as_str().into(),
            generation,
            version: None,
            ports: PortSettings::of_app(spec, ports, node),
            pools,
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
            cache_rules: spec.cache_rules.clone(),
            compression: spec.compression.clone(),
            error_pages: spec.error_page.clone(),
            trace: spec.trace.clone(),
            metrics: spec.metrics.detail,
            layers: spec.layers.clone(),
            summary: Summary::default(),
        };
        Self::new(settings, routes)
    }

    /// Computes the digest and the summary. The version is left out of both: it only labels logs, and the caller may no
    /// longer know it when it computes the digest again.
    pub(super) fn new(mut settings: AppSettings, routes: Vec<RouteSettings>) -> Self {
        let version = settings.version.take();
        settings.summary = Summary::default();
        let (digest, bytes) = digest(&(&settings, &routes));
        settings.summary = Summary::of(&settings, &routes);
        Self { settings, routes, digest, bytes }.with_version(version)
    }

    /// Sets the version that access logs and traces show.
    #[must_use]
    pub fn with_version(mut self, version: Option<u64>) -> Self {
        self.settings.version = version;
        self
    }

    /// Gives the app a name that need not be valid in a spec, and so cannot collide with one.
    #[must_use]
    pub fn with_name(self, name: &str) -> Self {
        Self::new(AppSettings { app: name.into(), ..self.settings }, self.routes)
    }
}

impl AppSettings {
    /// Returns the routes that override settings of the app.
    pub(crate) fn policies(&self) -> impl Iterator<Item = &RouteSettings> {
        self.summary.route_policies.iter().filter_map(Option::as_deref)
    }

    /// Returns the access rules of the app, and those of its routes.
    pub(crate) fn access_configs(&self) -> impl Iterator<Item = &AccessSettings> {
        std::iter::once(&*self.access).chain(self.policies().filter_map(|route| route.access.as_deref()))
    }

    /// Returns the access rules that apply on a route, in order.
    pub(crate) fn access_on<'a>(
        &'a self,
        route: Option<&'a RouteSettings>,
    ) -> impl Iterator<Item = &'a AccessSettings> {
        let inherited = route.is_none_or(|route| !route.skips_app_access()).then_some(&*self.access);
        inherited.into_iter().chain(route.and_then(|route| route.access.as_deref()))
    }

    /// Whether any port of the app has a CA for client certificates.
    pub(crate) fn verifies_client_certificates(&self) -> bool {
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
    if rate.burst == 0 {
        rate.burst = rate.per_second;
    }
}
