//! Translates an app spec into proxy configuration. Performs no I/O.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_proxy::{
    certificate::{select::Request, store::Store},
    config as proxy,
};
use flotilla_raft_store::{Fleet, GenerationId};
use flotilla_spec as spec;

use crate::{
    agent::wasm_modules::FilterModules,
    certificates,
    config::Config,
    security::{DecryptedSecrets, PREFIX, app_certificates},
};

mod access;
mod log;
mod route;

/// Name of the pool built from the spec's `targets`. It receives all traffic that matches no route.
const DEFAULT_POOL: &str = "default";

/// The node-specific settings used to translate an app spec into the proxy's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSettings {
    /// Bind address that replaces the wildcard address of listeners; `None` keeps the wildcard.
    pub traffic_address: Option<IpAddr>,
    /// Directory of the certificates that specs refer to by name. A certificate of the same name stored in the cluster
    /// takes precedence.
    pub certificates: PathBuf,
    /// The TLS certificates stored in the cluster.
    pub store: Store,
    pub sticky_key: proxy::StickyKey,
    /// Local directory from which the cluster's secrets can be read as files.
    pub secrets: PathBuf,
    /// Directory for the access log files that specs name.
    pub logs: PathBuf,
    /// Node name that is written to access logs.
    pub node: Arc<str>,
}

impl NodeSettings {
    pub fn new(config: &Config, secrets: &DecryptedSecrets) -> Self {
        Self {
            traffic_address: config.traffic_address,
            certificates: config.certificates.clone(),
            store: secrets.certificates().clone(),
            sticky_key: secrets.sticky_key().clone(),
            secrets: secrets.directory(),
            logs: config.log_directory.clone(),
            node: config.name.as_str().into(),
        }
    }

    /// Returns placeholder node settings for a proxy configuration that is only inspected and never served. `secrets`
    /// is the directory that holds the secret files.
    pub fn offline(secrets: &Path) -> Self {
        Self {
            traffic_address: None,
            certificates: "certificates".into(),
            store: Store::default(),
            sticky_key: proxy::StickyKey::default(),
            secrets: secrets.to_owned(),
            logs: "logs".into(),
            node: "".into(),
        }
    }
}

/// Translates an app spec into the proxy's configuration. `ports` has the allocated port of each entry of
/// `spec.listen`, in order; `code` has the WebAssembly modules of the app's filters.
pub fn translate(
    app: &spec::AppSpec,
    generation: GenerationId,
    ports: &[u16],
    code: &FilterModules,
    settings: &NodeSettings,
) -> proxy::AppConfig {
    let mut pools: BTreeMap<String, proxy::PoolConfig> =
        app.pools().map(|own| (own.name.to_owned(), pool(app, &own, settings))).collect();
    pools.extend(access::pools(app, settings));
    proxy::AppConfig {
        app: Arc::from(app.name.as_str()),
        generation: generation.0,
        version: None,
        ports: app
            .listen
            .iter()
            .zip(ports)
            .flat_map(|(listen, &bound_port)| {
                let mut port = port(listen, bound_port, https_port(app, ports), settings);
                port.tls = listen.tls.as_ref().map(|tls| self::tls(app, tls, listen, settings));
                let http3 = listen.tls.as_ref().is_some_and(|tls| tls.http3).then(|| port.http3());
                [Some(port), http3]
            })
            .flatten()
            .collect(),
        pools,
        routes: route::routes(app, settings),
        timeouts: timeouts(&app.timeouts),
        retry: retry(&app.retry),
        limits: proxy::Limits {
            scope: app.limits.scope,
            max_connections: size(app.limits.max_connections.into()),
            max_connections_per_source: size(app.limits.max_connections_per_ip.into()),
            max_header_bytes: size(app.limits.max_header_size),
            max_request_line_bytes: u16::try_from(app.limits.max_request_line).unwrap_or(u16::MAX),
            max_header_fields: u8::try_from(app.limits.max_header_fields).unwrap_or(u8::MAX),
            max_requests_per_connection: app.limits.max_requests_per_connection,
            max_body_bytes: app.limits.max_body_size,
            buffers_requests: app.limits.buffer_requests,
            max_in_flight: size(app.limits.max_in_flight.into()),
            target_soft: size(app.limits.target_soft.into()),
            target_hard: size(app.limits.target_hard.into()),
            max_pending: size(app.limits.max_pending.into()),
            pending_timeout: app.limits.pending_timeout,
            rate: app.limits.rate.as_ref().map(rate),
            other_rates: app.limits.other_rates.iter().map(rate).collect(),
        },
        raw_paths: app.raw_paths,
        layers: app.layers.clone(),
        cors: app.cors.clone(),
        cache: app.cache.clone(),
        compression: app.compression.as_ref().map(compression),
        error_pages: app.error_page.iter().map(error_page).collect(),
        filters: app.filter.iter().map(|filter| self::filter(filter, code)).collect(),
        default_filters: app.filter.iter().any(|filter| !filter.enabled).then(|| {
            app.filter.iter().filter(|filter| filter.enabled).map(|filter| filter.name.clone()).collect()
        }),
        log: app.log.as_ref().map(|log| log::translate(log, settings)),
        trace: app.trace.clone(),
        metrics: app.metrics.detail,
        access: access::access(app, &app.access, settings, None),
    }
}

/// Sets the user-visible app version in a proxy configuration, by looking up its config generation in the app's version
/// history.
pub(crate) fn with_version(config: proxy::AppConfig, fleet: &Fleet, app: &spec::AppName) -> proxy::AppConfig {
    let mut history = fleet.apps.get(app).into_iter().flat_map(|app| &app.history);
    let version = history.find(|entry| entry.generation.0 == config.generation).map(|entry| entry.version);
    proxy::AppConfig { version, ..config }
}

fn compression(compression: &spec::Compression) -> proxy::CompressionConfig {
    let spec::Compression { level, codings, min_size, types } = compression;
    proxy::CompressionConfig {
        level: *level,
        codings: codings.clone(),
        bytes_min: *min_size,
        types: types.clone(),
    }
}

fn error_page(page: &spec::ErrorPage) -> proxy::ErrorPageConfig {
    proxy::ErrorPageConfig {
        statuses: page.status.clone(),
        content_type: page.media_type.clone(),
        body: page.body.as_str().into(),
        of_endpoints: page.targets,
    }
}

/// Translates a WebAssembly filter into the proxy's configuration. A missing module becomes an empty one, which the
/// proxy rejects, so an app never runs without its filters.
fn filter(filter: &spec::Filter, code: &FilterModules) -> proxy::FilterConfig {
    let module = filter.module().and_then(|digest| code.get(&digest)).cloned();
    proxy::FilterConfig {
        name: filter.name.as_str().into(),
        module: module
            .unwrap_or_else(|| proxy::FilterModule::new(Vec::new()))
            .with_root_id(&*filter.root_id)
            .with_vm_config(&*filter.vm_config),
        settings: filter.config.clone().into(),
        failure: filter.fail,
        timeout: filter.timeout,
        max_memory_bytes: filter.max_memory,
    }
}

/// The port where the app serves HTTPS; `None` if it does not.
fn https_port(app: &spec::AppSpec, ports: &[u16]) -> Option<u16> {
    let is_https = |listen: &spec::Listen| listen.protocol == spec::Protocol::Http && listen.tls.is_some();
    app.listen.iter().zip(ports).find(|(listen, _)| is_https(listen)).map(|(_, &bound_port)| bound_port)
}

/// Translates a listener, except for its TLS settings.
pub(super) fn port(
    listen: &spec::Listen,
    bound_port: u16,
    https: Option<u16>,
    settings: &NodeSettings,
) -> proxy::PortConfig {
    let address = listen_address(listen.address, settings);
    let protocol = match listen.protocol {
        spec::Protocol::Tcp => proxy::Protocol::Tcp,
        spec::Protocol::Http => proxy::Protocol::Http,
        spec::Protocol::Udp => proxy::Protocol::Udp,
    };
    proxy::PortConfig {
        max_connections: size(listen.max_connections.into()),
        proxy_protocol: listen.proxy_protocol,
        trusted_proxies: listen.trusted_proxies.clone(),
        answers: listen.answers,
        socket: socket(&listen.socket),
        hosts: listen
            .hosts
            .iter()
            .map(|claim| spec::split_claim(claim))
            .map(|(host, prefix)| host.to_ascii_lowercase() + prefix)
            .collect(),
        pool: listen.pool.clone(),
        redirect_https: match listen.redirect_https {
            spec::RedirectHttps::Off => None,
            // Validation rejects a spec without an HTTPS port, so the default is never used.
            spec::RedirectHttps::On => Some(https.unwrap_or(443)),
            spec::RedirectHttps::Port(port) => Some(port),
        },
        ..proxy::PortConfig::new(SocketAddr::new(address, bound_port), protocol)
    }
}

/// Returns the IP address that a listener binds on this node.
pub(super) fn listen_address(address: std::net::IpAddr, settings: &NodeSettings) -> std::net::IpAddr {
    settings.traffic_address.filter(|_| address.is_unspecified()).unwrap_or(address)
}

fn socket(socket: &spec::SocketOptions) -> proxy::SocketOptions {
    let spec::SocketOptions { backlog, nodelay, keepalive, user_timeout, receive_buffer, send_buffer } =
        socket;
    proxy::SocketOptions {
        backlog: *backlog,
        nodelay: *nodelay,
        keepalive: keepalive.clone(),
        user_timeout: *user_timeout,
        receive_buffer: size(*receive_buffer),
        send_buffer: size(*send_buffer),
    }
}

fn tls(
    app: &spec::AppSpec,
    tls: &spec::Tls,
    listen: &spec::Listen,
    settings: &NodeSettings,
) -> proxy::TlsConfig {
    let protocol = listen.protocol;
    let certificates = tls.certificate.iter().map(|certificate| source(certificate, settings));
    let mut certificates: Vec<_> = certificates.collect();
    if certificates.is_empty() {
        let request = app_certificates::origin_of(listen).map_or(Request::Any, certificates::request_of);
        let hosts: Arc<[String]> = app_certificates::served_hosts(app, listen).into();
        let store = settings.store.for_app(app.name.as_str());
        certificates.push(proxy::CertificateSource::ByHost { store, request, hosts });
        certificates.extend(
            (request == Request::Any)
                .then(|| proxy::CertificateSource::Directory(settings.certificates.clone())),
        );
    }
    // The default ALPN list is for HTTP, so it does not apply to a TCP listener.
    let skips_alpn = protocol == spec::Protocol::Tcp && tls.alpn == spec::Tls::default().alpn;
    proxy::TlsConfig {
        certificates,
        min_version: tls.min_version,
        alpn: if skips_alpn { Vec::new() } else { tls.alpn.clone() },
        client_ca: tls.client_ca.as_ref().map(|name| file(name, settings)),
        client_auth: match tls.client_auth {
            spec::ClientAuth::Require => proxy::ClientAuth::Required,
            spec::ClientAuth::Optional => proxy::ClientAuth::Optional,
        },
        client_crl: tls.client_crl.as_ref().map(|name| file(name, settings)),
    }
}

fn source(certificate: &spec::Certificate, settings: &NodeSettings) -> proxy::CertificateSource {
    match certificate {
        // The secret contains both the chain and its key.
        spec::Certificate::Named(name) if name.starts_with(PREFIX) => {
            proxy::CertificateSource::Files { chain: file(name, settings), key: file(name, settings) }
        }
        spec::Certificate::Named(name) => proxy::CertificateSource::FirstOf(vec![
            proxy::CertificateSource::Stored { store: settings.store.clone(), name: name.clone() },
            proxy::CertificateSource::Named { directory: settings.certificates.clone(), name: name.clone() },
        ]),
        spec::Certificate::Files(spec::CertificateFiles { cert, key }) => {
            proxy::CertificateSource::Files { chain: path(cert, settings), key: path(key, settings) }
        }
    }
}

/// Returns the file path of a certificate, which an app spec gives as a path or as a name in the node's certificate
/// directory.
fn file(name: &str, settings: &NodeSettings) -> PathBuf {
    if name.contains('/') || name.starts_with(PREFIX) {
        path(name, settings)
    } else {
        settings.certificates.join(format!("{name}.pem"))
    }
}

/// Converts a file reference in an app spec to a path: `secret:NAME` becomes the path of that secret's file, and
/// anything else is already a path.
fn path(name: &str, settings: &NodeSettings) -> PathBuf {
    name.strip_prefix(PREFIX).map_or_else(|| name.into(), |secret| settings.secrets.join(secret))
}

/// Replaces a header value of the form `secret:NAME` with the path of the local file that holds that secret.
fn resolve_secret(value: &mut String, settings: &NodeSettings) {
    if let Some(name) = value.strip_prefix(PREFIX) {
        // Not `join`, which would drop the directory for a name that starts with `/`.
        *value = format!("{}/{name}", settings.secrets.display());
    }
}

fn pool(app: &spec::AppSpec, pool: &spec::PoolSettings<'_>, settings: &NodeSettings) -> proxy::PoolConfig {
    proxy::PoolConfig {
        targets: pool.targets.to_vec(),
        resolve: pool.resolve.clone(),
        balance: balance(pool.balance),
        outlier: pool.outlier.clone(),
        breaker: pool.breaker.cloned(),
        check: check(app, pool, settings),
        max_idle: size(pool.upstream.max_idle.into()),
        warm: size(pool.upstream.warm.into()),
        idle_timeout: pool.upstream.idle_timeout,
        tcp_keepalive: pool.upstream.tcp_keepalive.clone(),
        send_proxy: match pool.upstream.send_proxy {
            spec::SendProxy::Off => None,
            spec::SendProxy::V1 => Some(proxy::ProxyVersion::V1),
            spec::SendProxy::V2 => Some(proxy::ProxyVersion::V2),
        },
        protocol: pool.upstream.protocol,
        tls: pool.upstream.tls.as_ref().and_then(|tls| upstream_tls(app, tls, settings)),
        accepts_any_certificate: accepts_any(pool.upstream.tls.as_ref()),
        closes_sessions: pool.check.close_sessions,
        host: pool.host_header().map(str::to_owned),
        sends_target_host: pool.has_host_per_target(),
        sticky_cookie: sticky_cookie(app, pool, settings),
        limit_scope: pool.limits.scope,
        target_soft: pool.limits.target_soft.map(|limit| size(limit.into())),
        target_hard: pool.limits.target_hard.map(|limit| size(limit.into())),
    }
}

/// Returns an upstream pool's sticky session cookie. The cookie's name may get suffixes so that it does not overwrite
/// another cookie. The pool's name is appended if another pool uses the same cookie name. The app's name is appended if
/// the app serves only a path prefix of a host that it shares with other apps.
fn sticky_cookie(
    app: &spec::AppSpec,
    pool: &spec::PoolSettings<'_>,
    settings: &NodeSettings,
) -> Option<proxy::StickyCookieConfig> {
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
    Some(proxy::StickyCookieConfig { cookie, key: settings.sticky_key.clone() })
}

fn accepts_any(tls: Option<&spec::UpstreamTls>) -> bool {
    tls.is_some_and(|tls| tls.insecure_accept_any_certificate)
}

fn upstream_tls(
    app: &spec::AppSpec,
    tls: &spec::UpstreamTls,
    settings: &NodeSettings,
) -> Option<proxy::UpstreamTls> {
    let internal = tls.internal.then(|| proxy::CertificateSource::ByHost {
        store: settings.store.clone(),
        request: Request::Internal,
        hosts: [app_certificates::client_identity(&app.name)].into(),
    });
    tls.enabled.then(|| proxy::UpstreamTls {
        server_name: tls.server_name.clone(),
        ca: tls.ca.as_deref().map(|ca| file(ca, settings)).unwrap_or_default(),
        identity: tls.certificate.as_ref().map(|certificate| source(certificate, settings)).or(internal),
    })
}

fn balance(balance: &spec::Balance) -> proxy::BalanceConfig {
    let spec::Balance {
        policy,
        hash_on,
        slow_start,
        zone_aware,
        panic_threshold: _,
        sticky_cookie: _,
        per_datagram: _,
    } = balance;
    proxy::BalanceConfig {
        strategy: policy.name().to_owned(),
        hash_on: self::hash_on(hash_on),
        slow_start: *slow_start,
        zone_aware: *zone_aware,
        panic_threshold: balance.effective_panic_threshold(),
    }
}

fn hash_on(hash_on: &spec::HashOn) -> proxy::HashOn {
    match hash_on {
        spec::HashOn::Header(name) => proxy::HashOn::Header(name.to_ascii_lowercase()),
        spec::HashOn::ClientIp | spec::HashOn::Path | spec::HashOn::Cookie(_) => hash_on.clone(),
    }
}

fn rate(rate: &spec::Rate) -> proxy::RateConfig {
    let spec::Rate { key, per_second, per, burst, max_keys, scope, headers, dry_run, ban_for } = rate;
    proxy::RateConfig {
        key: match key {
            spec::RateKey::ClientIp | spec::RateKey::Route => key.clone(),
            spec::RateKey::Header(name) => proxy::RateKey::Header(name.to_ascii_lowercase()),
        },
        per_second: *per_second,
        per: *per,
        burst: if *burst == 0 { *per_second } else { *burst },
        max_keys: size((*max_keys).into()),
        scope: *scope,
        sends_headers: *headers,
        is_dry_run: *dry_run,
        ban_for: *ban_for,
    }
}

fn retry(retry: &spec::Retry) -> proxy::RetryConfig {
    let spec::Retry { attempts, on, per_try_timeout, backoff, budget, methods, hedge } = retry;
    proxy::RetryConfig {
        attempts: *attempts,
        on: on.clone(),
        per_try_timeout: *per_try_timeout,
        backoff: (backoff.base, backoff.max),
        budget_percent: *budget,
        methods: *methods,
        hedge: hedge.clone(),
    }
}

fn check(app: &spec::AppSpec, pool: &spec::PoolSettings<'_>, settings: &NodeSettings) -> proxy::CheckConfig {
    let check = pool.check;
    let mut headers: Vec<_> = check.headers.clone().into_iter().collect();
    headers.iter_mut().for_each(|(_, value)| resolve_secret(value, settings));
    let udp = || proxy::CheckKind::Udp { send: check.send.clone(), expect: check.body.clone() };
    proxy::CheckConfig {
        kind: match check.kind {
            spec::CheckKind::None => proxy::CheckKind::None,
            spec::CheckKind::Auto if app.is_udp_pool(pool.name) => udp(),
            spec::CheckKind::Auto | spec::CheckKind::Tcp => proxy::CheckKind::Tcp,
            spec::CheckKind::Udp => udp(),
            spec::CheckKind::Grpc => proxy::CheckKind::Grpc { service: check.service.clone() },
            spec::CheckKind::Http => proxy::CheckKind::Http {
                path: check.path.clone(),
                host: check.host.as_deref().or(pool.host_header()).map(str::to_owned),
                expect: check.expect.clone(),
            },
        },
        port: check.port,
        interval: check.interval,
        timeout: check.timeout,
        rise: check.rise,
        fall: check.fall,
        headers,
        body: if check.kind == spec::CheckKind::Http { check.body.clone() } else { String::new() },
    }
}

fn timeouts(timeouts: &spec::Timeouts) -> proxy::Timeouts {
    proxy::Timeouts {
        connect: timeouts.connect,
        tls_handshake: timeouts.tls_handshake,
        request_header: timeouts.request_header,
        request_body: timeouts.request_body,
        response_header: timeouts.response_header,
        request: timeouts.request,
        idle: timeouts.idle,
        stream_idle: timeouts.stream_idle,
        tcp_idle: timeouts.tcp_idle,
        udp_idle: timeouts.udp_idle,
        tunnel: timeouts.tunnel,
    }
}

/// Converts a limit to `usize`. A value that does not fit becomes `usize::MAX`, which means unlimited.
fn size(limit: u64) -> usize {
    usize::try_from(limit).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod shared_ports;
#[cfg(test)]
mod tests;
