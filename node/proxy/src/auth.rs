//! The auth providers of apps: their settings, keys, password files and caches. `http::auth` runs them on requests.

use std::sync::Arc;

use flotilla_http::head::{KnownHeader, header_kind};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use crate::{
    app_group::Membership,
    config::{AccessConfig, ForwardAuthConfig, JwtConfig},
};

pub(crate) mod api_key;
pub(crate) mod basic;
mod claims;
mod http_client;
pub(crate) mod jwks;
pub(crate) mod jwt;
mod oidc;
mod sign;

pub use sign::{Sign, Signers, UnsignedRequest};

pub(crate) use api_key::validate_api_keys;
pub(crate) use basic::validate_passwords;
pub(crate) use claims::Claims;
pub(crate) use jwks::validate_key_set;
pub(crate) use oidc::{LoginRule, Logins, PathPrefixes, load_client_secret};

use api_key::ApiKeyAuth;
use basic::BasicAuth;
use jwks::{JwksCache, JwksSource};

/// The auth providers of an app or a route. Generations with the same settings share them, including their caches.
pub(crate) struct Auth {
    app: Arc<str>,
    pub(crate) config: AccessConfig,
    login_rule: Option<LoginRule>,
    pub(crate) basic: Option<BasicAuth>,
    pub(crate) api_key: Option<ApiKeyAuth>,
    pub(crate) jwt: Option<JwtAuth>,
    pub(crate) forward: Option<ForwardAuthConfig>,
    pub(crate) signer: Option<Arc<dyn Sign>>,
}

/// Verifies JWTs, and keeps the key set (JWKS) up to date.
pub(crate) struct JwtAuth {
    pub(crate) config: JwtConfig,
    pub(crate) keys: Arc<JwksCache>,
    _stop: DropGuard,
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
    pub(crate) signers: &'a Signers,
    pub(crate) sessions: &'a Arc<flotilla_oidc::SessionStore>,
    pub(crate) tasks: &'a TaskTracker,
    pub(crate) runtime: &'a tokio::runtime::Handle,
}

impl AuthPools {
    /// Resolves the upstream pool names of the external authorization services to indexes. `names` lists the names of
    /// the config generation's pools, in order.
    pub(crate) fn resolve<'a>(
        config: &AccessConfig,
        names: impl Iterator<Item = &'a String> + Clone,
    ) -> AuthPools {
        let index_of = |pool: &str| names.clone().position(|name| name == pool);
        AuthPools {
            forward: config.forward.as_ref().and_then(|forward| index_of(&forward.pool)),
            grpc: config.grpc.as_ref().and_then(|grpc| index_of(&grpc.pool)),
        }
    }
}

impl Auth {
    /// Creates the auth providers of an app. Returns `None` if its access settings contain nothing but IP allow and
    /// deny lists. The providers of the latest config generation, passed as `previous`, are reused if the settings are
    /// the same.
    pub(crate) fn compile(
        config: &AccessConfig,
        previous: Option<&Arc<Auth>>,
        context: &AuthContext<'_>,
    ) -> Result<Option<Arc<Auth>>, String> {
        if !config.has_auth() {
            return Ok(None);
        }
        let AccessConfig { allow: _, deny: _, basic, jwt, forward, grpc: _, signer, api_key, oidc } = config;
        if let Some(previous) = previous.filter(|previous| previous.has_config(config)) {
            // A file may have changed since. Reload it now, so that no generation is prepared that would fail to load
            // after a restart.
            previous.basic.as_ref().map_or(Ok(()), BasicAuth::reload)?;
            previous.api_key.as_ref().map_or(Ok(()), ApiKeyAuth::reload)?;
            let keys = previous.jwt.as_ref().map(|jwt_auth| &jwt_auth.keys);
            keys.map_or(Ok(()), |keys| keys.reload(context.app))
                .map_err(|error| format!("access: {error}"))?;
            return Ok(Some(Arc::clone(previous)));
        }
        let signer = match signer {
            None => None,
            Some(name) => {
                Some(context.signers.get(name).ok_or_else(|| format!("access: unknown signer `{name}`"))?)
            }
        };
        Ok(Some(Arc::new(Auth {
            app: Arc::clone(context.app),
            login_rule: oidc.as_ref().map(LoginRule::compile).transpose()?,
            basic: basic
                .as_ref()
                .map(|basic| BasicAuth::compile(basic, Arc::clone(context.membership)))
                .transpose()?,
            api_key: api_key.as_ref().map(ApiKeyAuth::compile).transpose()?,
            jwt: jwt.as_ref().map(|jwt| JwtAuth::start(jwt, context)).transpose()?,
            forward: forward.clone(),
            signer,
            config: without_address_rules(config),
        })))
    }

    /// Whether these auth providers were built from access settings equal to `config`, ignoring its IP allow and deny
    /// lists.
    pub(crate) fn has_config(&self, config: &AccessConfig) -> bool {
        self.config == without_address_rules(config)
    }

    /// Returns the access rule for users who have logged in with OpenID Connect, if there is one. It is checked before
    /// the request's other access checks in [`Auth::check_access`].
    pub(crate) fn login_rule(&self) -> Option<&LoginRule> {
        self.login_rule.as_ref()
    }

    /// Whether authentication uses a file of API keys, passwords or JWT keys, which [`Auth::refresh`] must poll for
    /// changes.
    pub(crate) fn has_files(&self) -> bool {
        let keys = self.jwt.as_ref().map(|jwt_auth| &jwt_auth.keys);
        self.api_key.is_some()
            || self.basic.as_ref().is_some_and(BasicAuth::has_file)
            || keys.is_some_and(|keys| keys.has_file())
    }

    /// Reloads the auth providers' files, such as password and API key files, if they have changed. If a file is
    /// invalid, its last valid content stays in use.
    pub(crate) fn refresh(&self) {
        if let Some(basic) = &self.basic {
            basic.refresh(&self.app);
        }
        if let Some(api_key) = &self.api_key {
            api_key.refresh(&self.app);
        }
        if let Some(jwt_auth) = &self.jwt {
            jwt_auth.keys.refresh(&self.app);
        }
    }
}

impl JwtAuth {
    fn start(config: &JwtConfig, context: &AuthContext<'_>) -> Result<JwtAuth, String> {
        let origin = JwksSource::compile(config).and_then(|origin| JwksCache::new(origin, context.app));
        let keys = Arc::new(origin.map_err(|error| format!("access: {error}"))?);
        let stop = CancellationToken::new();
        let (task_keys, cancel, app) = (Arc::clone(&keys), stop.clone(), Arc::clone(context.app));
        let (refresh, floor, membership) =
            (config.refresh, config.refresh_floor, Arc::clone(context.membership));
        context.tasks.spawn_on(
            async move {
                let _stopped =
                    cancel.run_until_cancelled(task_keys.run(app, &membership, refresh, floor)).await;
            },
            context.runtime,
        );
        Ok(JwtAuth { config: config.clone(), keys, _stop: stop.drop_guard() })
    }
}

fn without_address_rules(config: &AccessConfig) -> AccessConfig {
    AccessConfig { allow: Vec::new(), deny: Vec::new(), ..config.clone() }
}

/// The current time in seconds since the Unix epoch.
pub(crate) fn unix_time() -> f64 {
    #[allow(clippy::disallowed_methods, reason = "tokens expire at a wall-clock time")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}

/// Whether an authorization service or a login may set a request header: any but those that the proxy manages itself.
pub(crate) fn may_be_copied(name: &str) -> bool {
    let is_own = |own: &&str| name.eq_ignore_ascii_case(&format!("x-forwarded-{own}"));
    let kind = header_kind(name.as_bytes());
    http::HeaderName::from_bytes(name.as_bytes()).is_ok()
        && (kind == KnownHeader::Other
            || kind == KnownHeader::XForwarded && !["for", "host", "port", "proto"].iter().any(is_own))
}
