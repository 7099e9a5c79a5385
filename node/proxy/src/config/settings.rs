//! What the proxy keeps of an app's configuration once its routes are compiled.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use flotilla_http::head::{Head, tokens};

use super::{
    AccessConfig, Additions, AppConfig, CacheConfig, CompressionConfig, CorsConfig, ErrorPageConfig,
    FilterConfig, Limits, LogConfig, MetricsDetail, PoolConfig, PortConfig, RetryConfig, RouteConfig,
    RoutePolicy, Timeouts, TraceConfig,
};

/// An [`AppConfig`] in which each route is reduced to its name and policy. The remaining route data, which can be most
/// of an app's memory, is kept in the router.
///
/// This is a separate type so that it cannot be passed to code that needs complete routes.
#[derive(Clone)]
pub(crate) struct AppSettings {
    /// The name and the policy of each route, in the order of the app's configuration; empty if no route has a policy.
    pub(crate) route_policies: Arc<[(String, Option<Box<RoutePolicy>>)]>,
    /// The request headers that tell targets who the user is, on any route. No route accepts them from a client.
    pub(crate) identity_headers: Vec<String>,
    /// The claims that `request_headers` pass on, each after the path of the OpenID Connect client that supplies it.
    pub(crate) login_claims: BTreeSet<(String, String)>,
    /// Whether the app or any route has forward auth or `ext_authz`.
    pub(crate) has_auth_service: bool,
    /// Whether an allow or deny list, or the expression of a route, depends on the client's address.
    pub(crate) has_address_rules: bool,
    /// A hash of what decides who may use the app; `None` if it is open to all.
    pub(crate) guards: Option<u64>,
    /// See [`super::RouteConfig::host_headers`].
    pub(crate) host_headers: Vec<(String, String)>,
    pub(crate) cache_scope: super::CacheScope,
    pub(crate) additions: Arc<Additions>,
    pub(crate) app: Arc<str>,
    pub(crate) generation: u64,
    pub(crate) version: Option<u64>,
    pub(crate) ports: Vec<PortConfig>,
    pub(crate) pools: BTreeMap<String, PoolConfig>,
    pub(crate) raw_paths: bool,
    pub(crate) timeouts: Timeouts,
    pub(crate) limits: Limits,
    pub(crate) retry: RetryConfig,
    pub(crate) access: AccessConfig,
    pub(crate) cors: Option<CorsConfig>,
    pub(crate) cache: Option<CacheConfig>,
    pub(crate) compression: Option<CompressionConfig>,
    pub(crate) error_pages: Vec<ErrorPageConfig>,
    pub(crate) log: Option<Arc<LogConfig>>,
    pub(crate) trace: Option<TraceConfig>,
    pub(crate) metrics: MetricsDetail,
    pub(crate) filters: Vec<FilterConfig>,
    pub(crate) default_filters: Option<Vec<String>>,
    pub(crate) layers: Vec<String>,
}

impl AppSettings {
    /// Returns the per-route overrides of the app's settings, skipping routes that have none.
    pub(crate) fn policies(&self) -> impl Iterator<Item = &RoutePolicy> {
        self.route_policies.iter().filter_map(|(_, policy)| policy.as_deref())
    }

    /// Returns the access control settings of the app, and those of each route that has a policy.
    pub(crate) fn access_configs(&self) -> impl Iterator<Item = &AccessConfig> {
        std::iter::once(&self.access).chain(self.policies().map(|policy| &policy.access))
    }

    /// Whether a response varies on a header that a login, forward auth or a claim fills, or on one of `others`.
    pub(crate) fn varies_on_identity(&self, response: &Head, others: &[String]) -> bool {
        let is_identity = |name: &[u8]| {
            let of_access = self.access_configs().flat_map(headers_set_by).chain(others);
            self.identity_headers.iter().chain(of_access).any(|it| it.as_bytes().eq_ignore_ascii_case(name))
        };
        response.get_all_named(b"vary").flat_map(tokens).any(is_identity)
    }

    /// Whether any port of the app has a CA for client certificates.
    pub(crate) fn verifies_client_certificates(&self) -> bool {
        self.ports.iter().any(|port| port.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some()))
    }
}

fn matches_on_address(route: &RouteConfig) -> bool {
    route.expr.as_ref().is_some_and(|expr| expr.contains("source.ip"))
}

/// Filters and layers count, because they may authenticate.
fn hash_guards(config: &AppConfig) -> Option<u64> {
    let (AppConfig { access, filters, default_filters, layers, .. }, open) =
        (config, AccessConfig::default());
    let routes = Vec::from_iter(config.routes.iter().filter_map(|route| {
        let RouteConfig { hosts, path, other_paths, methods, headers, query, expr, policy, .. } = route;
        let own = policy.as_ref().map(|it| (&it.access, it.skips_app_access, &it.filters));
        let own = own.filter(|own| *own != (&open, false, &None));
        (own.is_some() || matches_on_address(route)).then_some((
            hosts,
            path,
            other_paths,
            methods,
            headers,
            query,
            expr,
            own,
        ))
    }));
    let mut hasher = DefaultHasher::new();
    (access, filters, default_filters, layers, &routes).hash(&mut hasher);
    (*access != open || !filters.is_empty() || !layers.is_empty() || !routes.is_empty())
        .then(|| hasher.finish())
}

impl From<AppConfig> for AppSettings {
    fn from(config: AppConfig) -> Self {
        Self::new(config, Additions::default())
    }
}

impl AppSettings {
    pub(crate) fn new(config: AppConfig, additions: Additions) -> Self {
        let (identity_headers, cache_scope) =
            (identity_headers(&config), super::CacheScope::of(&config, &additions));
        let login_claims = login_claims(&config, &additions);
        let has_auth_service = config.access_configs().any(|it| it.forward.is_some() || it.grpc.is_some());
        let has_address_rules = config.access_configs().any(|it| !it.allow.is_empty() || !it.deny.is_empty())
            || config.routes.iter().any(matches_on_address);
        let guards = hash_guards(&config);
        let AppConfig {
            routes,
            app,
            generation,
            version,
            ports,
            pools,
            raw_paths,
            timeouts,
            limits,
            retry,
            access,
            cors,
            cache,
            compression,
            error_pages,
            log,
            trace,
            metrics,
            filters,
            default_filters,
            layers,
        } = config;
        let route_policies = match routes.iter().any(|route| route.policy.is_some()) {
            true => routes.into_iter().map(|route| (route.name, route.policy)).collect(),
            false => Arc::default(),
        };
        Self {
            route_policies,
            identity_headers,
            login_claims,
            has_auth_service,
            has_address_rules,
            guards,
            host_headers: Vec::new(),
            cache_scope,
            additions: Arc::new(additions),
            app,
            generation,
            version,
            ports,
            pools,
            raw_paths,
            timeouts,
            limits,
            retry,
            access,
            cors,
            cache,
            compression,
            error_pages,
            log,
            trace,
            metrics,
            filters,
            default_filters,
            layers,
        }
    }
}

/// Returns the names of the headers that forward auth or a login sets, or that a route fills from a claim or a client
/// certificate. Those that carry the client's own credentials are left out.
fn identity_headers(config: &AppConfig) -> Vec<String> {
    let of_access = config.access_configs().flat_map(headers_set_by);
    let edits = config
        .routes
        .iter()
        .flat_map(|route| route.request_headers.set.iter().chain(&route.request_headers.add));
    let of_routes =
        edits.filter(|(_, value)| flotilla_spec::has_identity_placeholder(value)).map(|(name, _)| name);
    let mut names: BTreeSet<_> = of_access.chain(of_routes).map(|name| name.to_ascii_lowercase()).collect();
    let tokens = config.access_configs().flat_map(|access| {
        access.jwt.iter().map(|jwt| &*jwt.header).chain(access.api_key.iter().map(|key| &*key.header))
    });
    for credential in tokens.chain(["authorization", "cookie"]) {
        names.remove(&credential.to_ascii_lowercase());
    }
    names.into_iter().collect()
}

fn headers_set_by(access: &AccessConfig) -> impl Iterator<Item = &String> {
    let of_login = access.oidc.iter().flat_map(|oidc| oidc.headers.keys());
    access.forward.iter().flat_map(|forward| &forward.copy).chain(of_login)
}

fn login_claims(config: &AppConfig, additions: &Additions) -> BTreeSet<(String, String)> {
    let mut claims = BTreeSet::new();
    let mut add = |access: &AccessConfig, edits: &super::EditConfig| {
        let Some(oidc) = &access.oidc else { return };
        let values = edits.set.iter().chain(&edits.add);
        let placeholders = values.flat_map(|(_, value)| flotilla_spec::find_placeholders(value));
        let names = placeholders.filter_map(|(_, written)| flotilla_spec::claim_name(written));
        claims.extend(names.map(|name| (oidc.client.path.clone(), name.to_owned())));
    };
    add(&config.access, &additions.access.forward_headers);
    for route in &config.routes {
        let policy = route.policy.as_deref();
        let inherited = Some(&config.access).filter(|_| policy.is_none_or(|own| !own.skips_app_access));
        for access in inherited.into_iter().chain(policy.map(|own| &own.access)) {
            add(access, &route.request_headers);
            additions
                .routes
                .get(&route.name)
                .into_iter()
                .for_each(|own| add(access, &own.access.forward_headers));
        }
    }
    claims
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RouteConfig;

    #[test]
    fn a_login_must_supply_the_claims_in_the_headers_of_its_routes() {
        let client = crate::config::OidcClientConfig {
            issuer: String::new(),
            client_id: String::new(),
            client_secret: "/secret".into(),
            ca: None,
            scopes: Vec::new(),
            params: BTreeMap::new(),
            path: "/oauth2".into(),
            session_lifetime: std::time::Duration::ZERO,
            logout_redirect: None,
            uses_userinfo: true,
            key: Default::default(),
        };
        let mut config = AppConfig::http("web", ([127, 0, 0, 1], 80).into(), ["a:1"]);
        config.access.oidc =
            Some(crate::config::OidcConfig { client, require: BTreeMap::new(), headers: BTreeMap::new() });
        for (value, skips_app_access) in [("{claim.a} {host} {claim.b}", false), ("{claim.c}", true)] {
            let mut route = RouteConfig::hosts("all", ["a.example"], "default");
            route.request_headers.set.push(("x-user".into(), value.into()));
            route.policy = Some(Box::new(RoutePolicy { skips_app_access, ..RoutePolicy::default() }));
            config.routes.push(route);
        }
        assert!(AppSettings::from(config).login_claims.iter().map(|(_, name)| name).eq(["a", "b"]));
    }

    #[test]
    fn the_access_settings_of_routes_are_kept() {
        let access = AccessConfig { deny: vec!["192.0.2.0/24".parse().unwrap()], ..AccessConfig::default() };
        let policy = Some(Box::new(RoutePolicy { access: access.clone(), ..RoutePolicy::default() }));
        let route = |name: &str| RouteConfig::hosts(name, ["a.example"], "default");
        let config = AppConfig {
            routes: vec![route("public"), RouteConfig { policy, ..route("admin") }],
            ..AppConfig::http("web", ([127, 0, 0, 1], 80).into(), ["a:1"])
        };
        let expected = [&AccessConfig::default(), &access];
        assert!(config.access_configs().eq(expected));
        assert!(AppSettings::from(config).access_configs().eq(expected));
    }
}
