//! Facts about a whole app that requests need, worked out once from its settings and routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    mem::take,
    ops::Deref,
    sync::Arc,
};

use flotilla_http::head::{Head, tokens};

use super::{AccessSettings, App, CacheScope, EditConfig, PoolSettings, RouteSettings, digest::digest};

/// An app with what follows from it. The proxy drops its routes, which can be most of its memory, once they are compiled.
#[derive(Clone, Debug)]
pub struct AppSettings {
    inner: App,
    pub summary: Summary,
    pub digest: [u8; 32],
    /// The length of what `digest` covers.
    pub digested_bytes: usize,
}

#[derive(Clone, Debug)]
pub struct Summary {
    /// By index, the routes that override settings of the app; empty if none does.
    pub route_policies: Arc<[Option<Box<RouteSettings>>]>,
    /// The request headers that tell targets who the user is, on any route. No route accepts them from a client.
    pub identity_headers: Vec<String>,
    /// Those of `Client-Cert` and `Client-Cert-Chain` that are accepted from a trusted proxy.
    pub forwarded_certificate_headers: Vec<&'static str>,
    /// The claims that placeholders name, each after the path of the OpenID Connect client that supplies it.
    pub login_claims: BTreeSet<(String, String)>,
    /// Whether the app or any route has forward auth or `ext_authz`.
    pub has_auth_service: bool,
    /// Whether an allow or deny list, or the expression of a route, depends on the client's address.
    pub has_address_rules: bool,
    /// A hash of what decides who may use the app; `None` if it is open to all.
    pub guards: Option<u64>,
    pub cache_scope: CacheScope,
}

impl Summary {
    fn of(app: &App, routes: &[RouteSettings]) -> Self {
        let policies = routes.iter().map(|route| route.has_policy().then(|| Box::new(route.clone())));
        let policies = Some(policies.collect::<Arc<[_]>>()).filter(|all| all.iter().any(Option::is_some));
        let of_routes = routes.iter().filter_map(|route| route.access.as_deref());
        let access = Vec::from_iter(of_routes.chain([&app.access]));
        Self {
            route_policies: policies.unwrap_or_default(),
            identity_headers: identity_headers(&access, routes),
            forwarded_certificate_headers: forwarded_certificate_headers(app, &access, routes),
            login_claims: login_claims(app, routes),
            has_auth_service: access.iter().any(|it| it.pools().next().is_some()),
            has_address_rules: access.iter().any(|it| !it.spec.allow.is_empty() || !it.spec.deny.is_empty())
                || routes.iter().any(|route| route.spec.matches.reads_address()),
            guards: hash_guards(app, routes),
            cache_scope: CacheScope::of(app, routes),
        }
    }
}

impl Deref for AppSettings {
    type Target = App;

    #[inline]
    fn deref(&self) -> &App {
        &self.inner
    }
}

impl AppSettings {
    /// The version is left out of the digest and the summary: it only labels logs, and the caller may no longer know it
    /// when it computes the digest again.
    pub fn new(mut app: App) -> Self {
        let (version, routes) = (app.version.take(), take(&mut app.routes));
        let (digest, digested_bytes) = digest(&(&app, &routes));
        let summary = Summary::of(&app, &routes);
        Self { inner: App { version, routes, ..app }, summary, digest, digested_bytes }
    }

    pub fn without_routes(mut self) -> Self {
        self.inner.routes = Vec::new();
        self
    }

    pub fn with_pools(mut self, pools: BTreeMap<String, PoolSettings>) -> Self {
        self.inner.pools = pools;
        self
    }

    /// Returns the routes that override settings of the app.
    pub fn policies(&self) -> impl Iterator<Item = &RouteSettings> {
        self.summary.route_policies.iter().filter_map(Option::as_deref)
    }

    /// Returns the access rules of the app, and those of its routes.
    pub fn access_configs(&self) -> impl Iterator<Item = &AccessSettings> {
        std::iter::once(&self.access).chain(self.policies().filter_map(|route| route.access.as_deref()))
    }

    /// Whether a response varies on a header that a login, forward auth or a claim fills, or on one of `others`.
    /// Unless it is public, a response need not name `Authorization` (RFC 9111 §3.5).
    pub fn varies_on_identity(
        &self,
        response: &Head,
        others: &[String],
        is_public: impl Fn() -> bool,
    ) -> bool {
        let is_identity = |name: &[u8]| {
            let of_access = self.access_configs().flat_map(headers_set_by).chain(others);
            let mut names = self.summary.identity_headers.iter().chain(of_access);
            names.any(|it| it.as_bytes().eq_ignore_ascii_case(name))
        };
        response.get_all_named(b"vary").flat_map(tokens).any(is_identity)
            || is_identity(b"authorization") && !is_public()
    }
}

/// Filters and layers count, because they may authenticate.
fn hash_guards(app: &App, routes: &[RouteSettings]) -> Option<u64> {
    let rules = |access: &AccessSettings| AccessSettings {
        forward_headers: EditConfig::default(),
        app_headers: Vec::new(),
        ..access.clone()
    };
    let routes = Vec::from_iter(routes.iter().filter_map(|route| {
        let own = (route.access.as_deref().map(rules), route.skips_app_access(), &route.spec.filter);
        let conditions = (&route.spec.matches, &route.paths, &route.headers, &route.query);
        (own != (None, false, &None) || route.spec.matches.reads_address()).then_some((conditions, own))
    }));
    let (App { access, filters, layers, .. }, mut hasher) = (app, DefaultHasher::new());
    (rules(access), filters, layers, &routes).hash(&mut hasher);
    (*access != AccessSettings::default() || !filters.is_empty() || !layers.is_empty() || !routes.is_empty())
        .then(|| hasher.finish())
}

/// Returns the names of the headers that forward auth or a login sets, or that a route fills from a claim or a client
/// certificate. Those that carry the client's own credentials are left out.
fn identity_headers(access: &[&AccessSettings], routes: &[RouteSettings]) -> Vec<String> {
    let of_access = access.iter().flat_map(|access| headers_set_by(access));
    let edits =
        routes.iter().flat_map(|route| route.request_headers.set.iter().chain(&route.request_headers.add));
    let of_routes =
        edits.filter(|(_, value)| flotilla_spec::has_identity_placeholder(value)).map(|(name, _)| name);
    let mut names: BTreeSet<_> = of_access.chain(of_routes).map(|name| name.to_ascii_lowercase()).collect();
    let tokens = access.iter().flat_map(|access| {
        let of_keys = access.spec.api_key.iter().map(|key| &*key.header);
        access.spec.jwt.iter().map(|jwt| &*jwt.header).chain(of_keys)
    });
    for credential in tokens.chain(["authorization", "cookie"]) {
        names.remove(&credential.to_ascii_lowercase());
    }
    names.into_iter().collect()
}

/// Most proxies pass on a client's own `Client-Cert` (RFC 9440 §4), so an app must ask for it with a placeholder. One that
/// verifies certificates itself accepts no other.
fn forwarded_certificate_headers(
    app: &App,
    access: &[&AccessSettings],
    routes: &[RouteSettings],
) -> Vec<&'static str> {
    let edits =
        routes.iter().map(|route| &route.request_headers).chain(access.iter().map(|it| &it.forward_headers));
    let placeholders = edits.flat_map(values).flat_map(|value| flotilla_spec::find_placeholders(value));
    let named = Vec::from_iter(placeholders.filter_map(|(_, it)| it.strip_circumfix("{header.", '}')));
    let is_accepted = |name: &&str| {
        named.iter().any(|it| it.eq_ignore_ascii_case(name)) && !app.verifies_client_certificates()
    };
    ["client-cert", "client-cert-chain"].into_iter().filter(is_accepted).collect()
}

fn headers_set_by(access: &AccessSettings) -> impl Iterator<Item = &String> {
    let of_login = access.oidc.iter().flat_map(|oidc| oidc.headers.keys());
    access.spec.forward.iter().flat_map(|forward| &forward.copy).chain(of_login)
}

fn login_claims(app: &App, routes: &[RouteSettings]) -> BTreeSet<(String, String)> {
    let mut claims = BTreeSet::new();
    let of_app = || {
        app.log
            .iter()
            .flat_map(|log| &log.spec.template)
            .chain(app.cache.iter().flat_map(|cache| &cache.key.template))
    };
    let mut add = |access: &AccessSettings, texts: &mut dyn Iterator<Item = &String>| {
        let Some(oidc) = &access.oidc else { return };
        let placeholders = texts.flat_map(|text| flotilla_spec::find_placeholders(text));
        let names = placeholders.filter_map(|(_, written)| flotilla_spec::claim_name(written));
        claims.extend(names.map(|name| (oidc.client.spec.path.clone(), name.to_owned())));
    };
    add(&app.access, &mut values(&app.access.forward_headers).chain(of_app()));
    for route in routes {
        for access in app.access_on(Some(route)) {
            add(access, &mut route.templates().chain(of_app()));
            route.access.iter().for_each(|own| add(access, &mut values(&own.forward_headers)));
        }
    }
    claims
}

fn values(edits: &EditConfig) -> impl Iterator<Item = &String> {
    edits.set.iter().chain(&edits.add).map(|(_, value)| value)
}
