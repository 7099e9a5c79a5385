//! Request authentication and authorization: OpenID Connect, Basic auth, API keys, JWT, forward auth and `ext_authz`, as well as request signing.
//!
//! All checks fail closed: if a client cannot be verified in time, it receives a 503, and no part of its request is
//! forwarded. An app without auth pays one comparison per request.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_http::head::Head;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use super::{
    connection::{Connection, Downstream},
    deadline::TimeoutKind,
    direct_response::LocalResponse,
    error::ProxyError,
    forward::RequestBuffers,
    headers::{BadRequest, ClientInfo},
};
use crate::{
    app_group::Membership,
    config::{AccessConfig, GrpcAuthConfig, JwtConfig},
    generation::state::WorkerConfig,
    metrics::AuthMetrics,
    runtime::clock::{Expiry, millis},
};

mod api_key;
mod basic;
mod claims;
mod ext_authz;
mod forward;
mod header_mutation;
mod http_client;
mod jwks;
mod jwt;
mod oidc;
mod query;
mod sign;
mod subrequest;

pub use sign::{Sign, Signers, UnsignedRequest};

pub(crate) use api_key::validate_api_keys;
pub(crate) use basic::validate_passwords;
pub(crate) use jwks::validate_key_set;
pub(crate) use oidc::{LoginRule, Logins, load_client_secret};

pub(super) use claims::Claims;
pub(super) use header_mutation::HeaderMutations;
pub(super) use subrequest::is_forwardable_header;

use api_key::ApiKeyAuth;
use basic::{BasicAuth, BasicAuthError};
use forward::ForwardAuth;
use jwks::{JwksCache, JwksSource};
use jwt::JwtError;

/// The auth providers of an app or a route. Generations with the same settings share them, including their caches.
pub(crate) struct Auth {
    app: Arc<str>,
    config: AccessConfig,
    login_rule: Option<LoginRule>,
    basic: Option<BasicAuth>,
    api_key: Option<ApiKeyAuth>,
    jwt: Option<JwtAuth>,
    forward: Option<ForwardAuth>,
    signer: Option<Arc<dyn Sign>>,
}

/// Verifies JWTs, and keeps the key set (JWKS) up to date.
struct JwtAuth {
    config: JwtConfig,
    keys: Arc<JwksCache>,
    _stop: DropGuard,
}

/// The upstream pools of the external authorization services, as indexes into the config generation's list of pools.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AuthPools {
    forward: Option<usize>,
    grpc: Option<usize>,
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
        if let Some(forward) = forward {
            let invalid = forward.copy.iter().find(|name| !forward::may_be_copied(name));
            if let Some(name) = invalid {
                return Err(format!("access: an authorization service cannot set the header `{name}`"));
            }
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
            basic: basic.as_ref().map(BasicAuth::compile).transpose()?,
            api_key: api_key.as_ref().map(ApiKeyAuth::compile).transpose()?,
            jwt: jwt.as_ref().map(|jwt| JwtAuth::start(jwt, context)).transpose()?,
            forward: forward.clone().map(|config| ForwardAuth { config }),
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
    pub(super) fn login_rule(&self) -> Option<&LoginRule> {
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

    /// Runs all auth providers on a request, and applies their changes to it. If one rejects the request, the error
    /// holds the response to send to the client.
    pub(super) async fn check_access<C: Downstream>(
        &self,
        connection: &mut Connection<C>,
        worker_config: &WorkerConfig,
        bufs: &mut RequestBuffers,
        pools: AuthPools,
    ) -> Result<(), ProxyError> {
        let Some(metrics) = &worker_config.local.auth_metrics else { return Ok(()) };
        if let Some(basic) = &self.basic {
            let authorization = header_value(&bufs.request, "authorization").map(<[u8]>::to_vec);
            let verified =
                with_timeout(connection, basic.timeout, basic.verify(authorization.as_deref())).await?;
            match verified {
                Some(Ok(())) => {}
                Some(Err(BasicAuthError::Denied)) => {
                    metrics.basic_denied.inc();
                    return Err(unauthorized(&basic.challenge));
                }
                Some(Err(BasicAuthError::Busy)) | None => {
                    metrics.basic_failed.inc();
                    return Err(ProxyError::AuthUnavailable);
                }
            }
        }
        if let Some(api_key) = &self.api_key {
            let name = &api_key.config.header;
            if !bearer_token(&mut bufs.request, name)?.is_some_and(|key| api_key.accepts(&key)) {
                metrics.api_key_denied.inc();
                // RFC 9110 §15.5.2: a 401 needs a challenge, although API keys have no registered scheme.
                let scheme = if name == "authorization" { "Bearer" } else { "ApiKey" };
                return Err(unauthorized(&format!("WWW-Authenticate: {scheme}\r\n")));
            }
        }
        if let Some(jwt_auth) = &self.jwt {
            let claims = jwt_auth.authenticate(connection, &mut bufs.request, metrics).await?;
            bufs.policy_state.get_or_insert_default().claims = Some(claims);
        }
        if let (Some(forward), Some(pool)) = (&self.forward, pools.forward) {
            let previous = tighten_deadline(connection, forward.config.timeout);
            let result = forward.authorize(connection, worker_config, bufs, pool).await;
            connection.deadline.set_hard_deadline(previous);
            result.map_err(|error| fail_closed(error, &metrics.forward_denied, &metrics.forward_failed))?;
        }
        if let (Some(GrpcAuthConfig { timeout, .. }), Some(pool)) = (&self.config.grpc, pools.grpc) {
            let previous = tighten_deadline(connection, *timeout);
            let result = ext_authz::authorize(connection, worker_config, bufs, pool).await;
            connection.deadline.set_hard_deadline(previous);
            result.map_err(|error| fail_closed(error, &metrics.grpc_denied, &metrics.grpc_failed))?;
        }
        Ok(())
    }

    /// Adds the configured request signer's headers to a request that is otherwise ready to be sent upstream.
    pub(super) fn sign(&self, client_info: &ClientInfo, request: &mut Head) -> Result<(), ProxyError> {
        let Some(signer) = &self.signer else { return Ok(()) };
        let unsigned = UnsignedRequest {
            method: request.method(),
            target: request.path_and_query(),
            host: super::headers::host_of(request),
            client: client_info.ip,
            head: request,
        };
        let headers = signer.sign(&unsigned).map_err(|error| {
            tracing::warn!(%error, "failed to sign the request");
            ProxyError::AuthUnavailable
        })?;
        for (name, value) in headers {
            if forward::may_be_copied(&name) && http::HeaderValue::from_str(&value).is_ok() {
                request.remove(name.as_bytes());
                request.add(&name, &[value.as_bytes()]);
            }
        }
        Ok(())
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

    /// Verifies the JWTs in the configured request header and cookie, and returns the claims of the first. All must be
    /// valid, because the upstream target may read any of them.
    async fn authenticate<C: Downstream>(
        &self,
        connection: &mut Connection<C>,
        request: &mut Head,
        metrics: &AuthMetrics,
    ) -> Result<Claims, ProxyError> {
        let mut tokens = Vec::from_iter(bearer_token(request, &self.config.header)?);
        if let Some(name) = &self.config.cookie {
            let mut cookies = jwt::cookie_tokens(request, name);
            tokens.extend(cookies.next());
            if cookies.next().is_some() {
                return Err(ProxyError::BadRequest(BadRequest::RepeatedCredentials));
            }
        }
        let mut first = None;
        for token in tokens {
            self.verify(connection, &token, metrics).await?;
            let claims = Claims::of_verified(token);
            if !claims.satisfy(&self.config.require) {
                metrics.jwt_denied.inc();
                // RFC 6750 §3.1.
                return Err(forbidden("WWW-Authenticate: Bearer error=\"insufficient_scope\"\r\n"));
            }
            first.get_or_insert(claims);
        }
        first.ok_or_else(|| reject_token(JwtError::Missing, metrics))
    }

    async fn verify<C: Downstream>(
        &self,
        connection: &mut Connection<C>,
        token: &str,
        metrics: &AuthMetrics,
    ) -> Result<(), ProxyError> {
        let mut has_waited = false;
        loop {
            let watch = self.keys.subscribe();
            let set = self.keys.key_set();
            let checked = set.as_ref().map(|set| jwt::verify_token(token, set, &self.config, unix_time()));
            match checked {
                Some(Ok(())) => return Ok(()),
                Some(Err(JwtError::UnknownKey)) | None if !has_waited => {}
                Some(Err(reason)) => return Err(reject_token(reason, metrics)),
                None => {
                    metrics.jwt_failed.inc();
                    return Err(ProxyError::AuthUnavailable);
                }
            }
            has_waited = true;
            with_timeout(connection, self.config.timeout, self.keys.refetch(watch)).await?;
        }
    }
}

fn without_address_rules(config: &AccessConfig) -> AccessConfig {
    AccessConfig { allow: Vec::new(), deny: Vec::new(), ..config.clone() }
}

/// Returns the JWT in the request header `name`, and rejects the request if that header is repeated. Also protects the
/// header against spoofing by an alternative spelling or a trailer, so that the upstream cannot receive an unverified
/// value.
fn bearer_token(request: &mut Head, name: &str) -> Result<Option<String>, ProxyError> {
    if request.is_repeated(name.as_bytes()) {
        return Err(ProxyError::BadRequest(BadRequest::RepeatedCredentials));
    }
    request.protect(name.as_bytes());
    Ok(header_value(request, name).and_then(|value| jwt::extract_token(name, value)).map(str::to_owned))
}

fn reject_token(reason: JwtError, metrics: &AuthMetrics) -> ProxyError {
    tracing::debug!(why = ?reason, "JWT rejected");
    metrics.jwt_denied.inc();
    let description = match reason {
        // RFC 6750 §3.1: a request without a token gets no error code.
        JwtError::Missing => return unauthorized("WWW-Authenticate: Bearer\r\n"),
        JwtError::Malformed => "the token is malformed",
        JwtError::Algorithm => "the algorithm is not allowed",
        JwtError::Critical => "the token has unsupported critical header parameters",
        JwtError::Type => "the token is not an access token",
        JwtError::UnknownKey => "the signing key is unknown",
        JwtError::Signature => "the signature is invalid",
        JwtError::Expired => "the token has expired",
        JwtError::NotYetValid => "the token is not valid yet",
        JwtError::Issuer => "the issuer is not allowed",
        JwtError::Audience => "the audience is not allowed",
    };
    unauthorized(&format!(
        "WWW-Authenticate: Bearer error=\"invalid_token\", error_description=\"{description}\"\r\n"
    ))
}

/// Builds the 403 for an authenticated client that lacks a required claim. `challenge` is a complete `WWW-Authenticate`
/// header line, or empty.
pub(super) fn forbidden(challenge: &str) -> ProxyError {
    let header_lines = format!("{challenge}{CONTENT_TYPE_TEXT}");
    ProxyError::from_response(LocalResponse {
        status: 403,
        header_lines: header_lines.into_bytes(),
        body: Bytes::from_static(UNAUTHORIZED_BODY),
    })
}

/// The current time in seconds since the Unix epoch.
pub(super) fn unix_time() -> f64 {
    #[allow(clippy::disallowed_methods, reason = "tokens expire at a wall-clock time")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64())
}

/// Returns the value of the first request header with the given name, compared case-insensitively.
fn header_value<'a>(request: &'a Head, name: &str) -> Option<&'a [u8]> {
    request.iter().find(|header| header.name.eq_ignore_ascii_case(name.as_bytes())).map(|header| header.value)
}

/// The body of the 401 and 403 responses that the proxy generates for missing, invalid or insufficient credentials.
const UNAUTHORIZED_BODY: &[u8] = b"missing, invalid or insufficient credentials\n";
const CONTENT_TYPE_TEXT: &str = "Content-Type: text/plain\r\n";

/// Builds a 401 response. `challenge` is a complete `WWW-Authenticate` header line.
pub(super) fn unauthorized(challenge: &str) -> ProxyError {
    let header_lines = format!("{challenge}{CONTENT_TYPE_TEXT}").into_bytes();
    ProxyError::from_response(LocalResponse {
        status: 401,
        header_lines,
        body: Bytes::from_static(UNAUTHORIZED_BODY),
    })
}

/// Returns the `WWW-Authenticate` challenge of a 401 or 403 response built by [`unauthorized`] or
/// [`forbidden`]; `None` for any other response.
pub(super) fn challenge_of(response: &LocalResponse) -> Option<&[u8]> {
    let is_own = matches!(response.status, 401 | 403) && response.body == UNAUTHORIZED_BODY;
    response.header_lines.strip_suffix(CONTENT_TYPE_TEXT.as_bytes()).filter(|_| is_own)
}

/// Maps the error of an external authorization check to the client's response, and counts it: a denial by the service
/// is forwarded unchanged, and any failure becomes a 503.
fn fail_closed(
    error: ProxyError,
    denied: &crate::metrics::LocalCounter,
    failed: &crate::metrics::LocalCounter,
) -> ProxyError {
    match error {
        ProxyError::LocalResponse(_) => {
            denied.inc();
            error
        }
        ProxyError::ClientDisconnected | ProxyError::Aborted => error,
        _ => {
            failed.inc();
            ProxyError::AuthUnavailable
        }
    }
}

/// Moves the connection's absolute deadline, which caps all of its timeouts, to at most `timeout` from now. Returns the
/// previous deadline.
fn tighten_deadline<C: Downstream>(connection: &mut Connection<C>, timeout: Duration) -> u64 {
    let previous = connection.deadline.hard_deadline();
    let until = connection.worker.clock.now().saturating_add(millis(timeout));
    connection.deadline.set_hard_deadline(previous.min(until));
    previous
}

/// Waits at most `timeout` for an auth check to finish. Returns `None` if it timed out.
pub(super) async fn with_timeout<C: Downstream, F: Future>(
    connection: &mut Connection<C>,
    timeout: Duration,
    check: F,
) -> Result<Option<F::Output>, ProxyError> {
    let previous = tighten_deadline(connection, timeout);
    let Connection { deadline, worker, .. } = &mut *connection;
    deadline.start(&worker.clock, TimeoutKind::Upstream, timeout);
    let until = deadline.timer.deadline();
    let result = worker.clock.timeout_at(&deadline.timer, until, check).await;
    deadline.set_hard_deadline(previous);
    match result {
        Ok(output) => Ok(Some(output)),
        Err(Expiry::Deadline) => Ok(None),
        Err(Expiry::Aborted) => Err(ProxyError::Aborted),
    }
}
