//! The OpenID Connect clients of an app, and the rules that its routes apply to signed-in users. The protocol itself is
//! in [`flotilla_oidc`].

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use flotilla_http::head::Head;
use flotilla_net::config_files::{
    SecretValue,
    watch::{self, DisplayPath},
};
use flotilla_oidc::{Endpoint, Environment, HttpClient, RelyingParty, Secrets, SessionStore, Settings, User};
use flotilla_rules::{
    model::{AppSettings, KeyServer, OidcClient, OidcSettings, PortSettings, RouteSettings},
    validate,
};
use flotilla_spec::OidcHeaderPart;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use super::{
    AuthContext, Claims, FetchStatus, http_client,
    state::{Key, Retained},
};
use crate::upstream::TargetStatus;

/// The OpenID Connect clients of one config generation of an app. Routes with the same client settings share one.
pub(crate) struct Logins {
    pub(crate) clients: Vec<Arc<RelyingParty>>,
    pub(crate) prefixes: PathPrefixes,
    discoveries: Vec<Arc<FetchStatus>>,
}

/// The (host name, path prefix) pairs of an app that serves only certain paths of a host, such as `shop.example/api`;
/// empty if the app serves only whole hosts.
pub(crate) struct PathPrefixes(BTreeSet<(String, String)>);

/// The OpenID Connect rule of an app or route: the claims that a signed-in user must have, and the request headers that
/// identify the user to the upstream target.
pub(crate) struct LoginRule {
    /// Identifies which of the app's OpenID Connect clients this login rule uses, by the URL path below which the proxy
    /// serves that client's login, callback and logout endpoints.
    client_path: String,
    require: BTreeMap<String, Vec<String>>,
    headers: Vec<(String, Vec<OidcHeaderPart>)>,
}

/// The name and value of a header that identifies the user. It has no value if a claim is missing.
pub(crate) struct LoginHeader<'a>(pub(crate) &'a str, Option<String>);

impl Logins {
    /// Starts the OpenID Connect clients of an app and of its routes. Returns `None` if there are none.
    pub(crate) fn compile(config: &AppSettings, context: &AuthContext<'_>) -> Result<Option<Logins>, String> {
        let mut by_path = BTreeMap::new();
        for oidc in config.access_configs().filter_map(|access| access.oidc.as_ref()) {
            let (client, settings) = by_path
                .entry(&oidc.client.spec.path)
                .or_insert_with(|| (&oidc.client, settings(&oidc.client, context.app)));
            if **client != oidc.client {
                return Err(format!("access: two OIDC clients use the path `{}`", oidc.client.spec.path));
            }
            let rule = LoginRule::compile(oidc)?;
            let passed =
                config.summary.login_claims.iter().filter(|(path, _)| *path == oidc.client.spec.path);
            settings.required_claims.extend(rule.require.keys().chain(passed.map(|(_, name)| name)).cloned());
            for part in rule.headers.iter().flat_map(|(_, parts)| parts) {
                match part {
                    OidcHeaderPart::Claim(name) => settings.required_claims.insert(name.clone()),
                    OidcHeaderPart::IdToken => settings.required_claims.insert("exp".to_owned()),
                    OidcHeaderPart::Text(_) | OidcHeaderPart::AccessToken => continue,
                };
            }
            settings.keeps_access_token |=
                rule.headers.iter().any(|(_, parts)| parts.contains(&OidcHeaderPart::AccessToken));
        }
        // An issuer for several tenants is accepted only with this claim, so no route may do without it.
        let checks_tenant = |oidc: &OidcSettings| oidc.require.contains_key("tid");
        let of_app = config.access.oidc.as_ref();
        let inherits_check = |route: &&RouteSettings| {
            let mut rules = of_app.zip(login_of(route)).into_iter();
            !route.skips_app_access()
                && rules.any(|(app, own)| checks_tenant(app) && app.client == own.client)
        };
        let of_routes = config.policies().filter(|it| !inherits_check(it)).filter_map(login_of);
        for oidc in of_routes.chain(of_app).filter(|oidc| !checks_tenant(oidc)) {
            by_path
                .get_mut(&oidc.client.spec.path)
                .map(|(_, settings)| settings.required_claims.remove("tid"));
        }
        if by_path.is_empty() {
            return Ok(None);
        }
        let start = |(client, settings): (&OidcClient, Settings)| {
            let environment =
                environment(client, context).map_err(|error| format!("access: oidc: {error}"))?;
            let key =
                Key::fetched("oidc", &client.spec.issuer, client.ca.as_deref(), client.spec.path.clone());
            let status = Arc::new(FetchStatus::new(context));
            let reported = Arc::clone(&status);
            let report = move |error| {
                reported
                    .set(error, |app| format!("logins to app {app} are unavailable: OIDC discovery failed"))
            };
            let client = RelyingParty::start_reporting(settings, environment, report);
            Ok::<_, String>((context.state.retain(context.app, key, client), status))
        };
        let (clients, discoveries) = by_path.into_values().map(start).collect::<Result<_, String>>()?;
        Ok(Some(Logins { clients, discoveries, prefixes: PathPrefixes::of(&config.ports) }))
    }

    /// Returns the status of the providers whose discovery document is neither fetched nor inherited.
    pub(crate) fn missing(&self) -> impl Iterator<Item = TargetStatus> {
        self.clients.iter().zip(&self.discoveries).filter_map(|(client, status)| {
            let provider = status.to_target(
                KeyServer::Oidc { path: client.settings().path.clone() },
                &client.settings().issuer,
            )?;
            client.export_metadata().is_none().then_some(provider)
        })
    }

    /// Returns the position, among the app's OpenID Connect client configurations, of the one that a route's login rule
    /// uses.
    pub(crate) fn index_of(&self, rule: &LoginRule) -> usize {
        let index = self.clients.iter().position(|client| client.settings().path == rule.client_path);
        index.expect("the client of every rule was started")
    }

    /// Returns the OpenID Connect endpoint, such as the login callback, that a request is for, and the client that
    /// serves it.
    pub(crate) fn endpoint_of(&self, host: &str, path: &str) -> Option<(&Arc<RelyingParty>, Endpoint)> {
        let base = self.prefixes.base(host, path);
        self.clients.iter().find_map(|client| Some((client, client.endpoint(base, path)?)))
    }
}

impl Retained for RelyingParty {
    fn export(&self) -> Option<Value> {
        self.export_metadata()
    }

    fn import(&self, saved: &Value) {
        self.import_metadata(saved);
    }
}

impl Retained for SessionStore {
    fn export(&self) -> Option<Value> {
        Some(self.export_refreshes())
    }

    fn import(&self, saved: &Value) {
        self.import_refreshes(saved);
    }
}

impl PathPrefixes {
    pub(crate) fn of(ports: &[PortSettings]) -> Self {
        let claims =
            ports.iter().flat_map(|port| &port.listen.hosts).map(|claim| flotilla_spec::split_claim(claim));
        let prefixes = claims.filter(|(_, prefix)| !prefix.is_empty());
        Self(prefixes.map(|(host, prefix)| (host.to_ascii_lowercase(), prefix.to_owned())).collect())
    }

    /// Returns the configured path prefix under which the app serves this request's `host` (without a port) and `path`; empty if the app
    /// serves all paths of the host.
    pub(crate) fn base(&self, host: &str, path: &str) -> &str {
        self.find(host, path).map_or("", |(_, prefix)| prefix)
    }

    /// Returns the app's other prefixes on the host of this request, which share its session.
    pub(crate) fn others(&self, host: &str, path: &str) -> Vec<&str> {
        let Some(own) = self.find(host, path) else { return Vec::new() };
        self.0.iter().filter(|it| it.0 == own.0 && it.1 != own.1).map(|it| it.1.as_str()).collect()
    }

    fn find(&self, host: &str, path: &str) -> Option<&(String, String)> {
        let matches = |(pattern, prefix): &&(String, String)| {
            let host = host.to_ascii_lowercase();
            pattern.strip_prefix('*').map_or(host == *pattern, |suffix| host.ends_with(suffix))
                && path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.0.iter().filter(matches).max_by_key(|(_, prefix)| prefix.len())
    }
}

impl LoginRule {
    pub(crate) fn compile(settings: &OidcSettings) -> Result<LoginRule, String> {
        let (OidcSettings { client, require, .. }, headers) = (settings, validate::login_headers(settings)?);
        Ok(LoginRule { client_path: client.spec.path.clone(), require: require.clone(), headers })
    }

    pub(crate) fn allows(&self, claims: &Claims) -> bool {
        claims.satisfy(&self.require)
    }

    /// Returns the request headers that pass the user's claims and tokens to the upstream target.
    pub(crate) fn headers(&self, user: &User, claims: &Claims) -> Vec<LoginHeader<'_>> {
        let expand = |part: &OidcHeaderPart| {
            let text = match part {
                OidcHeaderPart::Text(text) => text.clone(),
                OidcHeaderPart::Claim(name) => claims.header_value(name),
                OidcHeaderPart::AccessToken => user.access_token()?.to_owned(),
                OidcHeaderPart::IdToken => user.id_token(),
            };
            (!text.is_empty() && !text.contains(char::is_control)).then_some(text)
        };
        self.headers
            .iter()
            .map(|(name, parts)| LoginHeader(name, parts.iter().map(expand).collect()))
            .collect()
    }
}

impl LoginHeader<'_> {
    /// Removes the client's header of this name, even if there is no value to replace it.
    pub(crate) fn set(self, request: &mut Head) {
        request.remove(self.0.as_bytes());
        self.1.iter().for_each(|value| request.add(self.0, &[value.as_bytes()]));
    }
}

/// Loads an OAuth client secret. An update of a cluster secret takes effect at once, without a reload.
pub(crate) fn load_client_secret(path: &Path) -> Result<SecretValue, String> {
    match path.to_str().filter(|path| SecretValue::is_reference(path)) {
        Some(reference) => SecretValue::resolve(reference),
        None => SecretValue::new(watch::read(path)?.reveal())
            .map_err(|reason| format!("{} {reason}", DisplayPath(path))),
    }
}

fn login_of(route: &RouteSettings) -> Option<&OidcSettings> {
    route.access.as_ref()?.oidc.as_ref()
}

fn settings(OidcClient { spec: config, .. }: &OidcClient, app: &str) -> Settings {
    Settings {
        realm: app.to_owned(),
        issuer: config.issuer.clone(),
        client_id: config.client_id.clone(),
        scopes: config.scopes.clone(),
        params: config.params.clone(),
        path: config.path.clone(),
        session_lifetime: config.session_lifetime,
        logout_redirect: config.logout_redirect.clone(),
        uses_userinfo: config.userinfo,
        required_claims: BTreeSet::new(),
        keeps_access_token: false,
    }
}

fn environment(config: &OidcClient, context: &AuthContext<'_>) -> Result<Environment, String> {
    let secret = context.state.watch_own("OIDC client secret", &config.client_secret, load_client_secret)?;
    let (key, app) = (config.key.clone(), Arc::clone(context.app));
    Ok(Environment {
        secrets: Box::new(move || Secrets {
            cluster_key: key.current(),
            client_secret: secret.value.load().with(|secret| String::from_utf8_lossy(secret).into_owned()),
        }),
        http: provider_client(config, context)?,
        store: Arc::clone(context.sessions),
        tasks: context.tasks.clone(),
        runtime: context.runtime.clone(),
        on_event: Box::new(move |event| flotilla_net::metrics::count_oidc_event(&app, event.label())),
    })
}

/// Returns the HTTP client for calls to an OpenID provider. The calls run on the proxy's control thread, not on a
/// worker, and connect only to networks that the app is allowed to reach. If the issuer URL uses `https`, calls to
/// plain `http` endpoints fail.
fn provider_client(config: &OidcClient, context: &AuthContext<'_>) -> Result<HttpClient, String> {
    let requires_tls = config.spec.issuer.starts_with("https:");
    let roots = requires_tls.then(|| http_client::root_certs(config.ca.as_deref(), context.state));
    let (roots, membership) = (roots.transpose()?, Arc::clone(context.membership));
    let (tasks, runtime) = (context.tasks.clone(), context.runtime.clone());
    Ok(Box::new(move |request| {
        let (roots, membership) = (roots.clone(), Arc::clone(&membership));
        let call = async move {
            if request.uri().scheme_str() != Some(if requires_tls { "https" } else { "http" }) {
                return Err("the provider's endpoints must have the same URL scheme as its issuer".to_owned());
            }
            let response = http_client::send(request, roots.as_deref(), &membership).await?;
            Ok(response.map(Vec::from))
        };
        let task = AbortOnDropHandle::new(tasks.spawn_on(call, &runtime));
        Box::pin(async move { task.await.map_err(|error| error.to_string())? })
    }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_keys_of_an_idle_client_are_refreshed_before_they_expire_until_it_is_dropped() {
        let (started, (fetches, mut fetched)) = (Instant::now(), tokio::sync::mpsc::channel(16));
        let http: HttpClient = Box::new(move |request| {
            let (second, is_for_keys) = (started.elapsed().as_secs(), request.uri().path() == "/keys");
            if is_for_keys {
                fetches.try_send(second).unwrap();
            }
            let status: u16 = if is_for_keys && (480..483).contains(&second) { 503 } else { 200 };
            let body = json!({ "issuer": "https://id.example", "authorization_endpoint": "https://id.example/auth",
                "token_endpoint": "https://id.example/token", "jwks_uri": "https://id.example/keys", "keys": [] });
            let response = http::Response::builder().status(status).body(body.to_string().into_bytes());
            Box::pin(std::future::ready(Ok(response.unwrap())))
        });
        let settings = Settings {
            realm: "wiki".to_owned(),
            issuer: "https://id.example".to_owned(),
            client_id: "client".to_owned(),
            scopes: Vec::new(),
            params: BTreeMap::new(),
            path: "/oauth2".to_owned(),
            session_lifetime: Duration::from_secs(60),
            logout_redirect: None,
            uses_userinfo: false,
            required_claims: BTreeSet::new(),
            keeps_access_token: false,
        };
        let environment = Environment {
            secrets: Box::new(|| Secrets { cluster_key: [1; 32], client_secret: "secret".to_owned() }),
            http,
            store: Arc::default(),
            tasks: Default::default(),
            runtime: tokio::runtime::Handle::current(),
            on_event: Box::new(drop),
        };
        let client = RelyingParty::start(settings, environment);
        for second in [0, 240, 480, 481, 483, 723] {
            assert_eq!(timeout(Duration::from_secs(300), fetched.recv()).await, Ok(Some(second)));
        }
        drop(client);
        assert_eq!(fetched.recv().await, None);
    }
}
