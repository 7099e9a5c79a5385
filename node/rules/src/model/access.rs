//! The access rules of an app or a route. Authorization services become pools of the app.

use std::{collections::BTreeMap, mem::take, path::PathBuf};

use flotilla_spec::{
    Access, AppSpec, HeaderEdits, Oidc, Outlier, PoolLimits, Route, Target, UpstreamHost, UpstreamProtocol,
    UpstreamTls, has_identity_placeholder,
};

use super::{
    AuthProtocol, AuthService, Dependency, EditConfig, NodeSettings, PoolSettings, StickyKey,
    UpstreamTlsSettings,
};

/// Address rules and authentication. A request must pass all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AccessSettings {
    /// With header names in lower case.
    pub spec: Access,
    pub files: AccessFiles,
    pub oidc: Option<OidcSettings>,
    /// The key of [`App::pools`](super::App::pools) for `spec.forward`.
    pub forward_pool: Option<String>,
    /// The same for `spec.ext_authz`.
    pub ext_authz_pool: Option<String>,
    /// For the request to the forward auth service.
    pub forward_headers: EditConfig,
    /// The headers that a route with claims of its own inherits from an app with claims. They read the app's.
    pub app_headers: Vec<String>,
}

/// The files of `basic`, `api_key` and `jwt`. They are reloaded when they change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct AccessFiles {
    pub passwords: Option<PathBuf>,
    pub api_keys: Option<PathBuf>,
    pub jwks_ca: Option<PathBuf>,
}

/// A login with OpenID Connect, the claims that it requires, and the headers that it fills.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OidcSettings {
    pub client: OidcClient,
    pub require: BTreeMap<String, Vec<String>>,
    pub headers: BTreeMap<String, String>,
}

/// What all routes with the same login share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OidcClient {
    pub spec: Oidc,
    pub client_secret: PathBuf,
    pub ca: Option<PathBuf>,
    pub key: StickyKey,
}

impl AccessSettings {
    /// Resolves the rules of a route, given with its name, or else the app's. Adds their services to `pools`.
    pub(super) fn new(
        app: &AppSpec,
        route: Option<(&str, &Route)>,
        node: &NodeSettings,
        pools: &mut BTreeMap<String, PoolSettings>,
    ) -> Self {
        let written = route.map_or(&app.access, |(_, route)| &route.access);
        let mut this = Self {
            spec: Access { oidc: None, inherit: true, ..written.clone() },
            oidc: written.oidc.as_ref().map(|oidc| OidcSettings::new(app, oidc, node)),
            app_headers: route.map(|(_, route)| app_headers(app, route)).unwrap_or_default(),
            ..Self::default()
        };
        let mut add_pool = |protocol, pool| {
            let service = AuthService { protocol, route: route.map(|(name, _)| name.to_owned()) };
            let name = Dependency::Auth(service.clone()).to_string();
            pools.insert(name.clone(), PoolSettings { auth_service: Some(service), ..pool });
            Some(name)
        };
        if let Some(basic) = &mut this.spec.basic {
            this.files.passwords = basic.file.take().map(|file| node.path(&file));
        }
        if let Some(api_key) = &mut this.spec.api_key {
            this.files.api_keys = Some(node.path(&take(&mut api_key.keys)));
            api_key.header.make_ascii_lowercase();
        }
        if let Some(jwt) = &mut this.spec.jwt {
            this.files.jwks_ca = jwt.ca.take().map(|ca| node.pem_file(&ca));
            // A path or a URL.
            jwt.jwks = node.path(&jwt.jwks).to_string_lossy().into_owned();
            jwt.header.make_ascii_lowercase();
        }
        if let Some(service) = &mut this.spec.forward {
            let mut pool = service_pool(app, take(&mut service.targets), service.tls.take(), node);
            pool.upstream.host = take(&mut service.host);
            this.forward_pool = add_pool(AuthProtocol::Forward, pool);
            this.forward_headers = forward_headers(take(&mut service.request_headers), node);
            service.copy.iter_mut().for_each(|name| name.make_ascii_lowercase());
        }
        if let Some(service) = &mut this.spec.ext_authz {
            let host = authority(&service.targets, service.tls.as_ref());
            let mut pool = service_pool(app, take(&mut service.targets), service.tls.take(), node);
            (pool.upstream.protocol, pool.upstream.host) = (UpstreamProtocol::Http2, host);
            this.ext_authz_pool = add_pool(AuthProtocol::ExtAuthz, pool);
        }
        this
    }

    /// Whether there is anything besides the allow and deny lists.
    pub fn has_auth(&self) -> bool {
        self.without_address_rules() != Self::default()
    }

    pub fn without_address_rules(&self) -> Self {
        let mut rest = self.clone();
        (rest.spec.allow, rest.spec.deny) = Default::default();
        rest
    }

    /// The pools of the authorization services.
    pub fn pools(&self) -> impl Iterator<Item = &String> {
        self.forward_pool.iter().chain(&self.ext_authz_pool)
    }
}

impl OidcSettings {
    fn new(app: &AppSpec, own: &Oidc, node: &NodeSettings) -> Self {
        let mut spec = own.client(app).without_rules();
        let client_secret = node.path(&take(&mut spec.client_secret));
        let ca = spec.ca.take().map(|ca| node.pem_file(&ca));
        let headers = own.headers.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
        Self {
            client: OidcClient { spec, client_secret, ca, key: node.login_key.clone() },
            require: own.require.clone(),
            headers: headers.collect(),
        }
    }
}

/// A service gets a TCP health check and no concurrency limit, whatever the app's own targets have.
fn service_pool(
    app: &AppSpec,
    targets: Vec<Target>,
    tls: Option<UpstreamTls>,
    node: &NodeSettings,
) -> PoolSettings {
    let tls = tls.and_then(|mut tls| {
        // A rollout waits for the identity, but a stored app may be serving without one, and must start.
        tls.internal &= node.store.get(&app.name.client_identity()).is_some();
        UpstreamTlsSettings::new(app, tls, node)
    });
    let limits = PoolLimits { target_soft: Some(0), target_hard: Some(0), ..PoolLimits::default() };
    let outlier = Outlier { status: app.outlier.status.clone(), ..Outlier::default() };
    PoolSettings { targets, resolve: app.resolve.clone(), outlier, tls, limits, ..PoolSettings::default() }
}

/// Returns the `:authority` for calls to an `ext_authz` service.
fn authority(targets: &[Target], tls: Option<&UpstreamTls>) -> UpstreamHost {
    // A socket path or a discovery query is no authority.
    let is_host =
        |it: &Target| it.address.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    match tls.and_then(|tls| tls.server_name.clone()).filter(|name| !name.contains(':')) {
        Some(name) => UpstreamHost::Literal(name),
        None if targets.iter().all(is_host) => UpstreamHost::Target,
        None => UpstreamHost::Client,
    }
}

fn forward_headers(HeaderEdits { set, add, remove }: HeaderEdits, node: &NodeSettings) -> EditConfig {
    // As for a target, the client's own value must not stand beside a verified one.
    let (verified, add): (Vec<_>, _) =
        add.into_iter().partition(|(_, value)| has_identity_placeholder(value));
    let mut edits = EditConfig { set: set.into_iter().chain(verified).collect(), add, remove };
    edits.set.iter_mut().chain(&mut edits.add).for_each(|(_, value)| node.resolve_secret(value));
    edits
}

fn app_headers(app: &AppSpec, route: &Route) -> Vec<String> {
    let has_claims = |access: &Access| access.inherit && (access.jwt.is_some() || access.oidc.is_some());
    if !has_claims(&app.access) || !has_claims(&route.access) {
        return Vec::new();
    }
    let [of_app, own] =
        [&app.request_headers, &route.request_headers].map(|it| it.set.keys().chain(it.add.keys()));
    of_app.filter(|name| !own.clone().any(|own| own.eq_ignore_ascii_case(name))).cloned().collect()
}
