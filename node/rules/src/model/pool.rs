//! The pools of an app, with what each inherits filled in.

use std::{mem::take, path::PathBuf};

use flotilla_net::certificate::select::Request;
use flotilla_spec::{
    self as spec, AppSpec, Balance, Breaker, Check, CheckKind, HashOn, LimitScope, Limits, Outlier, Override,
    PoolLimits, Resolve, SendProxy, Target, UpstreamHost, UpstreamOptions, UpstreamProtocol,
};

use super::{AuthService, CertificateSource, DEFAULT_POOL, NodeSettings, ProxyVersion, StickyCookieConfig};

/// A group of targets, and how traffic is balanced across them.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct PoolSettings {
    pub targets: Vec<Target>,
    pub resolve: Resolve,
    pub balance: Balance,
    pub sticky_cookie: Option<StickyCookieConfig>,
    pub outlier: Outlier,
    pub breaker: Option<Breaker>,
    /// The `kind` `Auto` means TCP here.
    pub check: Check,
    pub check_headers: Vec<(String, String)>,
    /// Resolves `check.tls`, if that is a table.
    pub own_check_tls: Option<UpstreamTlsSettings>,
    /// Its `host` is `Target` only if that differs between the targets.
    pub upstream: UpstreamOptions,
    pub tls: Option<UpstreamTlsSettings>,
    pub limits: PoolLimits,
    /// Set if the targets are those of an access rule, and get no clients.
    pub auth_service: Option<AuthService>,
}

/// TLS between the proxy and its targets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct UpstreamTlsSettings {
    pub spec: spec::UpstreamTls,
    /// Empty for the system's trust store.
    pub ca: PathBuf,
    /// The client certificate.
    pub identity: Option<CertificateSource>,
}

impl Default for PoolSettings {
    fn default() -> Self {
        Self {
            targets: Vec::new(),
            resolve: Resolve::default(),
            balance: Balance::default(),
            sticky_cookie: None,
            outlier: Outlier::default(),
            breaker: None,
            check: Check { kind: CheckKind::Tcp, ..Check::default() },
            check_headers: Vec::new(),
            own_check_tls: None,
            upstream: UpstreamOptions::default(),
            tls: None,
            limits: PoolLimits::default(),
            auth_service: None,
        }
    }
}

impl PoolSettings {
    /// Returns a pool of `targets`, each `host:port`, with equal weights and a TCP health check.
    pub fn new<T: Into<String>>(targets: impl IntoIterator<Item = T>) -> Self {
        let targets = targets.into_iter().map(|address| Target::new(address, Target::default_weight()));
        Self { targets: targets.collect(), ..Self::default() }
    }

    pub(super) fn of_app(app: &AppSpec, pool: &spec::PoolSettings<'_>, node: &NodeSettings) -> Self {
        let (mut check, mut upstream) = (pool.check.clone(), pool.upstream.clone());
        let host = pool.host_header().map(str::to_owned);
        match check.kind {
            CheckKind::Auto if app.is_udp_pool(pool.name) => check.kind = CheckKind::Udp,
            CheckKind::Auto => check.kind = CheckKind::Tcp,
            CheckKind::Http => check.host = check.host.or_else(|| host.clone()),
            CheckKind::Tcp
            | CheckKind::Udp
            | CheckKind::Grpc
            | CheckKind::None
            | CheckKind::Postgres
            | CheckKind::Mysql
            | CheckKind::Redis
            | CheckKind::Smtp => {}
        }
        let mut check_headers = Vec::from_iter(take(&mut check.headers));
        check_headers.iter_mut().for_each(|(_, value)| node.resolve_secret(value));
        let sent = check.steps.iter_mut().flat_map(|step| &mut step.send);
        check.password.iter_mut().chain(sent).for_each(|value| node.resolve_secret(value));
        let own_check_tls =
            check.tls.resolve(None).and_then(|tls| UpstreamTlsSettings::new(app, tls.clone(), node));
        let mut outlier = pool.outlier.clone();
        if pool.balance.is_failover() {
            outlier.consecutive_failures = 0;
        }
        if !pool.has_host_per_target() {
            upstream.host = host.map_or(UpstreamHost::Client, UpstreamHost::Literal);
        }
        let tls = upstream.tls.take().and_then(|tls| UpstreamTlsSettings::new(app, tls, node));
        let mut balance = Balance {
            panic_threshold: pool.balance.panic_threshold.filter(|percent| *percent > 0),
            sticky_cookie: None,
            ..pool.balance.clone()
        };
        normalize_hash_key(&mut balance.hash_on);
        Self {
            targets: pool.targets.to_vec(),
            resolve: pool.resolve.clone(),
            balance,
            sticky_cookie: sticky_cookie(app, pool, node),
            outlier,
            breaker: pool.breaker.cloned(),
            check,
            check_headers,
            own_check_tls,
            upstream,
            tls,
            limits: pool.limits.clone(),
            auth_service: None,
        }
    }

    /// Whether TCP sessions end when their target is marked down, or a failover leaves it.
    pub fn closes_sessions(&self) -> bool {
        self.check.close_sessions.unwrap_or(self.balance.is_failover())
    }

    /// The name of the pool's entry in `Strategies`. Failover leaves it one target to pick.
    pub fn strategy(&self) -> &str {
        if self.balance.is_failover() { "p2c" } else { self.balance.policy.name() }
    }

    /// The `Host` header for all targets, unless the client's is forwarded.
    #[inline]
    pub fn host(&self) -> Option<&str> {
        match &self.upstream.host {
            UpstreamHost::Literal(host) => Some(host),
            UpstreamHost::Client | UpstreamHost::Target => None,
        }
    }

    #[inline]
    pub fn sends_target_host(&self) -> bool {
        matches!(self.upstream.host, UpstreamHost::Target)
    }

    #[inline]
    pub fn send_proxy(&self) -> Option<ProxyVersion> {
        proxy_version(self.upstream.send_proxy)
    }

    pub fn check_send_proxy(&self) -> Option<ProxyVersion> {
        proxy_version(self.check.send_proxy.unwrap_or(self.upstream.send_proxy))
    }

    pub fn check_tls(&self) -> Option<&UpstreamTlsSettings> {
        if self.check.tls == Override::Inherit { self.tls.as_ref() } else { self.own_check_tls.as_ref() }
    }

    /// Returns the TLS settings of the traffic and of the health check.
    pub fn tls_settings(&self) -> impl Iterator<Item = &UpstreamTlsSettings> {
        self.tls.iter().chain(&self.own_check_tls)
    }

    /// Whether requests other than gRPC calls may be sent in HTTP/2.
    pub fn may_use_http2(&self) -> bool {
        match self.upstream.protocol {
            UpstreamProtocol::Auto => self.tls.is_some(),
            UpstreamProtocol::Http1 => false,
            UpstreamProtocol::Http2 => true,
        }
    }

    /// Returns the soft and the hard concurrency limit per endpoint; 0 = no limit.
    pub fn target_limits(&self, app: &Limits) -> (usize, usize) {
        let PoolLimits { target_soft, target_hard, .. } = self.limits;
        (target_soft.unwrap_or(app.target_soft) as usize, target_hard.unwrap_or(app.target_hard) as usize)
    }

    pub fn target_limit_scope(&self, app: &Limits) -> LimitScope {
        self.limits.scope.unwrap_or(app.scope)
    }
}

impl UpstreamTlsSettings {
    pub(super) fn new(app: &AppSpec, mut tls: spec::UpstreamTls, node: &NodeSettings) -> Option<Self> {
        let internal = take(&mut tls.internal).then(|| CertificateSource::ByHost {
            store: node.store.clone(),
            request: Request::Internal,
            hosts: [app.name.client_identity()].into(),
        });
        let identity = tls.certificate.take().map(|it| node.certificate(&it)).or(internal);
        let ca = tls.ca.take().map(|ca| node.pem_file(&ca)).unwrap_or_default();
        tls.enabled.then_some(Self { spec: tls, ca, identity })
    }
}

fn proxy_version(setting: SendProxy) -> Option<ProxyVersion> {
    match setting {
        SendProxy::Off => None,
        SendProxy::V1 => Some(ProxyVersion::V1),
        SendProxy::V2 => Some(ProxyVersion::V2),
    }
}

pub(super) fn normalize_hash_key(key: &mut HashOn) {
    if let HashOn::Header(name) = key {
        name.make_ascii_lowercase();
    }
}

/// The cookie's name gets suffixes so that it overwrites no other: the pool's name if another pool has the same cookie,
/// and the app's if it shares a host with other apps.
fn sticky_cookie(
    app: &AppSpec,
    pool: &spec::PoolSettings<'_>,
    node: &NodeSettings,
) -> Option<StickyCookieConfig> {
    let mut cookie = pool.balance.sticky_cookie.clone()?;
    let balances = app.pool.values().filter_map(|pool| pool.balance.as_ref()).chain([&app.balance]);
    let same_name = balances
        .filter_map(|balance| balance.sticky_cookie.as_ref())
        .filter(|other| other.name == cookie.name);
    let is_shared = same_name.count() > 1 || app.pool.get(pool.name).is_some_and(|own| own.balance.is_none());
    if pool.name != DEFAULT_POOL && is_shared {
        cookie.name = format!("{}-{}", cookie.name, pool.name);
    }
    if app.has_path_prefix() {
        cookie.name = format!("{}.{}", cookie.name, app.name);
    }
    Some(StickyCookieConfig { cookie, key: node.sticky_key.clone() })
}
