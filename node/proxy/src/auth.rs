//! The auth providers of apps. [`state`] holds their files, keys and caches, and `http::auth` runs them on requests.

use std::{path::Path, sync::Arc};

use flotilla_rules::model::{AccessSettings, Dependency, KeyServer};
use flotilla_spec::{Access, ForwardAuth, Jwt};
use tokio_util::task::TaskTracker;

use crate::{
    app_group::Membership,
    upstream::{Resolution, TargetStatus},
};

pub(crate) mod api_key;
pub(crate) mod basic;
mod http_client;
pub(crate) mod jwks;
pub(crate) mod jwt;
mod oidc;
mod sign;
pub(crate) mod state;

pub use sign::{Sign, Signers, UnsignedRequest};

pub(crate) use api_key::validate_api_keys;
pub(crate) use basic::validate_passwords;
pub(crate) use flotilla_rules::claims::Claims;
pub(crate) use jwks::validate_key_set;
pub(crate) use oidc::{LoginHeader, LoginRule, Logins, PathPrefixes, load_client_secret};

use api_key::ApiKeyAuth;
use basic::BasicAuth;
use jwks::Jwks;
use state::AuthState;

/// The auth providers of an app or a route.
pub(crate) struct Auth {
    pub(crate) config: AccessSettings,
    login_rule: Option<LoginRule>,
    pub(crate) basic: Option<BasicAuth>,
    pub(crate) api_key: Option<ApiKeyAuth>,
    pub(crate) jwt: Option<JwtAuth>,
    pub(crate) forward: Option<ForwardAuth>,
    pub(crate) signer: Option<Arc<dyn Sign>>,
}

/// Verifies JWTs, and keeps the key set (JWKS) up to date.
pub(crate) struct JwtAuth {
    pub(crate) config: Jwt,
    pub(crate) keys: Jwks,
}

/// The upstream pools of the external authorization services, as indexes into the config generation's list of pools.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AuthPools {
    pub(crate) forward: Option<usize>,
    pub(crate) grpc: Option<usize>,
}

/// The inputs for building an app's request authentication. They include the app's name, its app group (which restricts
/// the networks that it may connect to), and the registered hooks that sign upstream requests.
pub(crate) struct AuthContext<'a> {
    pub(crate) app: &'a Arc<str>,
    pub(crate) membership: &'a Arc<Membership>,
    pub(crate) state: &'a AuthState,
    pub(crate) signers: &'a Signers,
    pub(crate) sessions: &'a Arc<flotilla_oidc::SessionStore>,
    pub(crate) tasks: &'a TaskTracker,
    pub(crate) runtime: &'a tokio::runtime::Handle,
    pub(crate) on_change: &'a OnChange,
}

/// Reports a change of an app's status, with messages for its log.
pub(crate) type OnChange = Arc<dyn Fn(&Arc<str>, &[String]) + Send + Sync>;

/// The result of the latest fetch from a JWKS server or an OpenID provider.
struct FetchStatus {
    app: Arc<str>,
    on_change: OnChange,
    result: arc_swap::ArcSwap<Resolution>,
    concern: flotilla_net::concern::Concern,
}

impl FetchStatus {
    fn new(context: &AuthContext<'_>) -> Self {
        let (result, concern) =
            (Arc::new(Resolution::Pending).into(), flotilla_net::concern::Concern::default());
        Self { app: Arc::clone(context.app), on_change: Arc::clone(context.on_change), result, concern }
    }

    /// `describe` says what an error means for the app that it is given.
    fn set(&self, error: Option<String>, describe: fn(&str) -> String) {
        self.concern.set(error.as_ref().map(|error| format!("{}: {error}", describe(&self.app))));
        let result = error.map_or(Resolution::Resolved, Resolution::Failed);
        if *self.result.swap(Arc::new(result.clone())) != result {
            (self.on_change)(&self.app, &[]);
        }
    }

    /// Describes the server as a target without endpoints; `None` if the fetch has succeeded.
    fn to_target(&self, server: KeyServer, url: &str) -> Option<TargetStatus> {
        let resolution =
            Some(Resolution::clone(&self.result.load())).filter(|it| *it != Resolution::Resolved)?;
        Some(TargetStatus {
            dependency: Dependency::Keys(server),
            target: url.into(),
            resolution,
            endpoints: Vec::new(),
        })
    }
}

impl AuthPools {
    /// Resolves the upstream pool names of the external authorization services to indexes. `names` lists the names of
    /// the config generation's pools, in order.
    pub(crate) fn resolve<'a>(
        config: &AccessSettings,
        names: impl Iterator<Item = &'a String> + Clone,
    ) -> AuthPools {
        let index_of = |pool: &str| names.clone().position(|name| name == pool);
        AuthPools {
            forward: config.forward_pool.as_deref().and_then(index_of),
            grpc: config.ext_authz_pool.as_deref().and_then(index_of),
        }
    }
}

impl Auth {
    /// Creates the auth providers of an app. Returns `None` if its access settings contain nothing but IP allow and
    /// deny lists.
    pub(crate) fn compile(
        config: &AccessSettings,
        context: &AuthContext<'_>,
    ) -> Result<Option<Arc<Auth>>, String> {
        if !config.has_auth() {
            return Ok(None);
        }
        let AccessSettings { spec: Access { basic, jwt, forward, signer, api_key, .. }, files, oidc, .. } =
            config;
        let signer = match signer {
            None => None,
            Some(name) => {
                Some(context.signers.get(name).ok_or_else(|| format!("access: unknown signer `{name}`"))?)
            }
        };
        Ok(Some(Arc::new(Auth {
            login_rule: oidc.as_ref().map(LoginRule::compile).transpose()?,
            basic: basic
                .as_ref()
                .map(|basic| {
                    BasicAuth::compile(
                        basic,
                        files.passwords.as_deref(),
                        context.app,
                        context.membership,
                        context.state,
                    )
                })
                .transpose()?,
            api_key: (api_key.as_ref().zip(files.api_keys.as_deref()))
                .map(|(config, file)| ApiKeyAuth::compile(config, file, context.state))
                .transpose()?,
            jwt: jwt
                .as_ref()
                .map(|jwt| JwtAuth::start(jwt, files.jwks_ca.as_deref(), context))
                .transpose()?,
            forward: forward.clone(),
            signer,
            config: config.without_address_rules(),
        })))
    }

    /// Whether these auth providers were built from access settings equal to `config`, ignoring its IP allow and deny
    /// lists.
    pub(crate) fn has_config(&self, config: &AccessSettings) -> bool {
        self.config == config.without_address_rules()
    }

    /// Whether a header must have the client's own password or API key.
    pub(crate) fn reads_secret_from(&self, header: &str) -> bool {
        self.basic.is_some() && header.eq_ignore_ascii_case("authorization")
            || self.api_key.as_ref().is_some_and(|key| key.config.header.eq_ignore_ascii_case(header))
    }

    /// Returns the access rule for users who have logged in with OpenID Connect, if there is one. It is checked before
    /// the request's other access checks in [`Auth::check_access`].
    pub(crate) fn login_rule(&self) -> Option<&LoginRule> {
        self.login_rule.as_ref()
    }
}

impl JwtAuth {
    fn start(config: &Jwt, ca: Option<&Path>, context: &AuthContext<'_>) -> Result<JwtAuth, String> {
        let keys = Jwks::compile(config, ca, context).map_err(|error| format!("access: {error}"))?;
        Ok(JwtAuth { config: config.clone(), keys })
    }
}

/// The current time in seconds since the Unix epoch.
pub(crate) fn unix_time() -> f64 {
    #[allow(clippy::disallowed_methods, reason = "tokens expire at a wall-clock time")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}
