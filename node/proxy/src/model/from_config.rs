//! Converts the released structs of [`crate::config`], which never gain a field. Every later setting keeps its default.
#![allow(clippy::needless_update, reason = "a new setting must need no change here")]

use std::sync::Arc;

use flotilla_spec::{self as spec, Policy, RedirectHttps, SendProxy, UpstreamHost};

use super::{
    AccessFiles, AccessSettings, Action, App, AppSettings, FilterSettings, LogSettings, OidcClient,
    OidcSettings, PoolSettings, PortSettings, RouteSettings, TlsSettings, UpstreamTlsSettings,
};
use crate::config::{self, AppConfig, CheckKind, ClientAuth, Protocol, ProxyVersion, RouteConfig, RouteTo};

impl From<AppConfig> for App {
    fn from(mut app: AppConfig) -> Self {
        let host_headers = RouteConfig::take_host_headers(&mut app.routes);
        let filters = app.filters.into_iter().map(|filter| FilterSettings {
            spec: spec::Filter {
                name: filter.name.to_string(),
                fail: filter.failure,
                timeout: filter.timeout,
                max_memory: filter.max_memory_bytes,
                enabled: app
                    .default_filters
                    .as_ref()
                    .is_none_or(|all| all.iter().any(|it| **it == *filter.name)),
                ..Default::default()
            },
            module: filter.module,
            settings: filter.settings,
        });
        let error_pages = app.error_pages.into_iter().map(|page| spec::ErrorPage {
            status: page.statuses,
            media_type: page.content_type,
            body: page.body.to_string(),
            targets: page.of_endpoints,
            ..Default::default()
        });
        let settings = AppSettings {
            app: app.app,
            generation: app.generation,
            version: app.version,
            ports: app.ports.into_iter().map(port).collect(),
            pools: app.pools.into_iter().map(|(name, pool)| (name, pool.into())).collect(),
            access: Arc::new(access(app.access)),
            filters: filters.collect(),
            log: app.log.map(|log| Arc::new(Arc::unwrap_or_clone(log).into())),
            host_headers,
            raw_paths: app.raw_paths,
            timeouts: timeouts(&app.timeouts),
            limits: limits(app.limits),
            retry: retry(app.retry),
            cors: app.cors,
            cache: app.cache,
            compression: app.compression.as_ref().map(compression),
            error_pages: error_pages.collect(),
            trace: app.trace,
            metrics: app.metrics,
            layers: app.layers,
            ..Default::default()
        };
        Self::new(settings, app.routes.into_iter().map(Into::into).collect())
    }
}

fn count(limit: usize) -> u32 {
    u32::try_from(limit).unwrap_or(u32::MAX)
}

fn port(port: config::PortConfig) -> PortSettings {
    let listen = spec::Listen {
        port: port.port,
        address: port.address,
        protocol: match port.protocol {
            Protocol::Tcp => spec::Protocol::Tcp,
            Protocol::Http | Protocol::Http3 => spec::Protocol::Http,
            Protocol::Udp => spec::Protocol::Udp,
        },
        proxy_protocol: port.proxy_protocol,
        trusted_proxies: port.trusted_proxies,
        hosts: port.hosts,
        max_connections: count(port.max_connections),
        answers: port.answers,
        socket: spec::SocketOptions {
            backlog: port.socket.backlog,
            nodelay: port.socket.nodelay,
            keepalive: port.socket.keepalive,
            user_timeout: port.socket.user_timeout,
            receive_buffer: port.socket.receive_buffer as u64,
            send_buffer: port.socket.send_buffer as u64,
            ..Default::default()
        },
        redirect_https: port.redirect_https.map_or(RedirectHttps::Off, RedirectHttps::Port),
        pool: port.pool,
        ..Default::default()
    };
    let tls = port.tls.map(|tls| TlsSettings {
        domains: None,
        on_demand_wait: None,
        spec: spec::Tls {
            min_version: tls.min_version,
            alpn: tls.alpn,
            client_auth: match tls.client_auth {
                ClientAuth::Required => spec::ClientAuth::Require,
                ClientAuth::Optional => spec::ClientAuth::Optional,
            },
            ..Default::default()
        },
        certificates: tls.certificates,
        client_ca: tls.client_ca,
        client_crl: tls.client_crl,
    });
    PortSettings { listen, protocol: port.protocol, tls, domains: None }
}

impl From<config::PoolConfig> for PoolSettings {
    fn from(pool: config::PoolConfig) -> Self {
        let config::CheckConfig { kind, port, interval, timeout, rise, fall, headers, body } = pool.check;
        let close_sessions = pool.closes_sessions;
        let base = spec::Check { port, interval, timeout, rise, fall, close_sessions, ..Default::default() };
        let check = match kind {
            CheckKind::None => spec::Check { kind: spec::CheckKind::None, ..base },
            CheckKind::Tcp => spec::Check { kind: spec::CheckKind::Tcp, ..base },
            CheckKind::Udp { send, expect } => {
                spec::Check { kind: spec::CheckKind::Udp, send, body: expect, ..base }
            }
            CheckKind::Http { path, host, expect } => {
                spec::Check { kind: spec::CheckKind::Http, path, host, expect, body, ..base }
            }
            CheckKind::Grpc { service } => spec::Check { kind: spec::CheckKind::Grpc, service, ..base },
        };
        let tls = pool.tls.map(|tls| UpstreamTlsSettings {
            spec: spec::UpstreamTls {
                server_name: tls.server_name,
                insecure_accept_any_certificate: pool.accepts_any_certificate,
                ..Default::default()
            },
            ca: tls.ca,
            identity: tls.identity,
        });
        Self {
            targets: pool.targets,
            resolve: pool.resolve,
            balance: spec::Balance {
                // The proxy looks up the built-in strategies by name too.
                policy: Policy::Custom(pool.balance.strategy),
                hash_on: pool.balance.hash_on,
                slow_start: pool.balance.slow_start,
                zone_aware: pool.balance.zone_aware,
                panic_threshold: pool.balance.panic_threshold,
                ..Default::default()
            },
            sticky_cookie: pool.sticky_cookie,
            outlier: pool.outlier,
            breaker: pool.breaker,
            check,
            check_headers: headers,
            own_check_tls: None,
            upstream: spec::UpstreamOptions {
                max_idle: count(pool.max_idle),
                warm: count(pool.warm),
                idle_timeout: pool.idle_timeout,
                tcp_keepalive: pool.tcp_keepalive,
                send_proxy: match pool.send_proxy {
                    None => SendProxy::Off,
                    Some(ProxyVersion::V1) => SendProxy::V1,
                    Some(ProxyVersion::V2) => SendProxy::V2,
                },
                protocol: pool.protocol,
                host: match pool.sends_target_host {
                    true => UpstreamHost::Target,
                    false => pool.host.map_or(UpstreamHost::Client, UpstreamHost::Literal),
                },
                ..Default::default()
            },
            tls,
            limits: spec::PoolLimits {
                scope: pool.limit_scope,
                target_soft: pool.target_soft.map(count),
                target_hard: pool.target_hard.map(count),
                ..Default::default()
            },
        }
    }
}

impl From<RouteConfig> for RouteSettings {
    fn from(route: RouteConfig) -> Self {
        let own = route.policy.map(|policy| *policy).unwrap_or_default();
        let timeouts = own.timeouts.map(|own| spec::RouteTimeouts {
            connect: Some(own.connect),
            request_body: Some(own.request_body),
            response_header: Some(own.response_header),
            request: Some(own.request),
            stream_idle: Some(own.stream_idle),
            tunnel: Some(own.tunnel),
            ..Default::default()
        });
        let spec = spec::Route {
            name: route.name,
            matches: spec::Match {
                host: route.hosts,
                methods: route.methods,
                expr: route.expr,
                ..Default::default()
            },
            timeout: route.timeout,
            rewrite: rewrite(route.rewrite),
            mirror: route.mirror.map(|mirror| spec::Mirror {
                percent: mirror.percent.into(),
                max_body_size: mirror.body_bytes_max,
                ..spec::Mirror::new(mirror.pool)
            }),
            connect: route.connect,
            access: spec::Access { inherit: !own.skips_app_access, ..Default::default() },
            limits: spec::RouteLimits {
                max_body_size: own.max_body_bytes,
                buffer_requests: own.buffers_requests,
                rate: own.rates.into_iter().map(rate).collect(),
                ..Default::default()
            },
            timeouts: timeouts.unwrap_or_default(),
            retry: own.retry.map(retry),
            cors: own.cors,
            cache: own.cache,
            compression: own.compression.map(compression),
            log: own.skips_log.then_some(false),
            filter: own.filters,
            ..Default::default()
        };
        Self {
            spec,
            paths: route.path.into_iter().chain(route.other_paths).collect(),
            headers: route.headers,
            query: route.query,
            action: match route.to {
                RouteTo::Pool(pool) => Action::Pool(pool),
                RouteTo::Split(split) => Action::Split(split),
                RouteTo::Respond(response) => Action::Respond(response),
                RouteTo::Redirect(redirect) => Action::Redirect(redirect),
            },
            closes: false,
            response_rules: Vec::new(),
            request_headers: route.request_headers,
            response_headers: route.response_headers,
            access: (own.access != config::AccessConfig::default()).then(|| Box::new(access(own.access))),
            yields_to: Vec::new(),
        }
    }
}

fn rewrite(rewrite: config::RewriteConfig) -> spec::Rewrite {
    let config::RewriteConfig { strip_prefix, add_prefix, replace, reverse } = rewrite;
    let (regex, replace) = replace.unzip();
    let replace = replace.unwrap_or_default();
    spec::Rewrite { strip_prefix, add_prefix, regex, replace, reverse, ..Default::default() }
}

fn access(access: config::AccessConfig) -> AccessSettings {
    let config::AccessConfig { allow, deny, basic, jwt, forward, grpc, signer, api_key, oidc } = access;
    let files = AccessFiles {
        passwords: basic.as_ref().and_then(|basic| basic.file.clone()),
        api_keys: api_key.as_ref().map(|api_key| api_key.file.clone()),
        jwks_ca: jwt.as_ref().and_then(|jwt| jwt.ca.clone()),
    };
    AccessSettings {
        files,
        oidc: oidc.map(self::oidc),
        forward_pool: forward.as_ref().map(|service| service.pool.clone()),
        ext_authz_pool: grpc.as_ref().map(|service| service.pool.clone()),
        spec: spec::Access {
            allow,
            deny,
            basic: basic.map(|config::BasicConfig { realm, users, file: _, timeout }| spec::Basic {
                realm,
                users,
                timeout,
                ..Default::default()
            }),
            jwt: jwt.map(|jwt| spec::Jwt {
                jwks: jwt.jwks,
                issuer: jwt.issuer,
                audience: jwt.audience,
                algorithms: jwt.algorithms,
                header: jwt.header,
                leeway: jwt.leeway,
                refresh: jwt.refresh,
                refresh_floor: jwt.refresh_floor,
                timeout: jwt.timeout,
                cookie: jwt.cookie,
                require: jwt.require,
                ..Default::default()
            }),
            forward: forward.map(|config::ForwardAuthConfig { pool: _, path, copy, timeout }| {
                spec::ForwardAuth { path, copy, timeout, ..Default::default() }
            }),
            ext_authz: grpc.map(|service| spec::ExtAuthz { timeout: service.timeout, ..Default::default() }),
            signer,
            api_key: api_key.map(|api_key| spec::ApiKey { header: api_key.header, ..Default::default() }),
            ..Default::default()
        },
        ..Default::default()
    }
}

fn oidc(config::OidcConfig { client, require, headers }: config::OidcConfig) -> OidcSettings {
    let spec = spec::Oidc {
        issuer: client.issuer,
        client_id: client.client_id,
        scopes: client.scopes,
        params: client.params,
        path: client.path,
        session_lifetime: client.session_lifetime,
        logout_redirect: client.logout_redirect,
        userinfo: client.uses_userinfo,
        ..Default::default()
    };
    let client = OidcClient { spec, client_secret: client.client_secret, ca: client.ca, key: client.key };
    OidcSettings { client, require, headers }
}

impl From<config::LogConfig> for LogSettings {
    fn from(log: config::LogConfig) -> Self {
        let config::LogConfig { format, to, fields, headers, sample, query, node } = log;
        let fields = fields.iter().filter_map(|field| spec::LogField::parse(field.name())).collect();
        Self { spec: spec::Log { format, fields, headers, sample, query, ..Default::default() }, to, node }
    }
}

fn timeouts(timeouts: &config::Timeouts) -> spec::Timeouts {
    spec::Timeouts {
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
        ..Default::default()
    }
}

fn limits(limits: config::Limits) -> spec::Limits {
    spec::Limits {
        scope: limits.scope,
        max_connections: count(limits.max_connections),
        max_connections_per_ip: count(limits.max_connections_per_source),
        max_header_size: limits.max_header_bytes as u64,
        max_request_line: limits.max_request_line_bytes.into(),
        max_header_fields: limits.max_header_fields.into(),
        max_requests_per_connection: limits.max_requests_per_connection,
        max_body_size: limits.max_body_bytes,
        buffer_requests: limits.buffers_requests,
        max_in_flight: count(limits.max_in_flight),
        max_pending: count(limits.max_pending),
        pending_timeout: limits.pending_timeout,
        target_soft: count(limits.target_soft),
        target_hard: count(limits.target_hard),
        rate: limits.rate.map(rate),
        other_rates: limits.other_rates.into_iter().map(rate).collect(),
        ..Default::default()
    }
}

pub(crate) fn rate(rate: config::RateConfig) -> spec::Rate {
    spec::Rate {
        per_second: rate.per_second,
        per: rate.per,
        key: rate.key,
        burst: rate.burst,
        max_keys: count(rate.max_keys),
        scope: rate.scope,
        headers: rate.sends_headers,
        dry_run: rate.is_dry_run,
        ban_for: rate.ban_for,
        ..Default::default()
    }
}

fn retry(retry: config::RetryConfig) -> spec::Retry {
    spec::Retry {
        attempts: retry.attempts,
        on: retry.on,
        per_try_timeout: retry.per_try_timeout,
        backoff: spec::Backoff { base: retry.backoff.0, max: retry.backoff.1, ..Default::default() },
        budget: retry.budget_percent,
        methods: retry.methods,
        hedge: retry.hedge,
        ..Default::default()
    }
}

fn compression(compression: &config::CompressionConfig) -> spec::Compression {
    let config::CompressionConfig { level, codings, bytes_min, types } = compression.clone();
    spec::Compression { level, codings, min_size: bytes_min, types, ..Default::default() }
}
