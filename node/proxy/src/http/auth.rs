//! Request authentication and authorization: OpenID Connect, Basic auth, API keys, JWT, forward auth and `ext_authz`, as well as request signing.
//!
//! All checks fail closed: if a client cannot be verified in time, it receives a 503, and no part of its request is
//! forwarded. An app without auth pays one comparison per request.

use std::time::Duration;

use flotilla_http::head::Head;
use flotilla_net::{
    metrics::AuthMetrics,
    runtime::clock::{Expiry, millis},
};
use flotilla_rules::{
    challenge::{forbidden, unauthorized},
    claims::Claims,
    connection_auth::is_connection_based,
    error::ProxyError,
    headers::{BadRequest, ClientInfo, may_be_copied},
    route::RouteFilters,
};
use flotilla_spec::ExtAuthz;
use tokio::time::Instant;

use super::{
    connection::{Connection, Downstream},
    deadline::TimeoutKind,
    forward::RequestBuffers,
};
use crate::{
    auth::{
        Auth, JwtAuth, UnsignedRequest,
        basic::BasicAuthError,
        jwt::{self, JwtError},
        unix_time,
    },
    policy::AuthOptions,
    worker::generation::WorkerConfig,
};

mod ext_authz;
mod forward;
mod header_mutation;
mod query;
mod subrequest;

pub(super) use header_mutation::HeaderMutations;

impl Auth {
    /// Runs all auth providers on a request, and applies their changes to it. If one rejects the request, the error
    /// holds the response to send to the client.
    pub(super) async fn check_access<C: Downstream>(
        &self,
        connection: &mut Connection<C>,
        worker_config: &WorkerConfig,
        bufs: &mut RequestBuffers,
        options: &AuthOptions,
        route: Option<&RouteFilters>,
    ) -> Result<(), ProxyError> {
        let Some(metrics) = &worker_config.local.auth_metrics else { return Ok(()) };
        if let Some(basic) = &self.basic {
            let authorization = header_value(&bufs.request, "authorization").map(<[u8]>::to_vec);
            let client = connection.client_info.ip;
            let verified =
                with_timeout(connection, basic.timeout, basic.verify(client, authorization.as_deref()))
                    .await?;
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
            bufs.add_claims(claims, options);
        }
        if let (Some(forward), Some(pool)) = (&self.forward, options.pools.forward) {
            let previous = tighten_deadline(connection, forward.timeout);
            let edits = &options.forward_headers;
            let result =
                forward::authorize(forward, edits, connection, worker_config, bufs, pool, route).await;
            connection.deadline.set_hard_deadline(previous);
            result.map_err(|error| fail_closed(error, &metrics.forward_denied, &metrics.forward_failed))?;
        }
        if let (Some(ExtAuthz { timeout, .. }), Some(pool)) =
            (&self.config.spec.ext_authz, options.pools.grpc)
        {
            let previous = tighten_deadline(connection, *timeout);
            let result = ext_authz::authorize(connection, worker_config, bufs, pool, route).await;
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
            host: flotilla_rules::headers::host_of(request),
            client: client_info.ip,
            head: request,
        };
        let headers = signer.sign(&unsigned).map_err(|error| {
            tracing::warn!(%error, "failed to sign the request");
            ProxyError::AuthUnavailable
        })?;
        for (name, value) in headers {
            if may_be_copied(&name) && http::HeaderValue::from_str(&value).is_ok() {
                request.remove(name.as_bytes());
                request.add(&name, &[value.as_bytes()]);
            }
        }
        Ok(())
    }
}

impl RequestBuffers {
    pub(super) fn add_claims(&mut self, claims: Claims, options: &AuthOptions) {
        let state = self.policy_state.get_or_insert_default();
        state.claims = Some(claims.after(state.claims.take(), &options.app_headers));
    }
}

impl JwtAuth {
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
            let unread = header_value(request, &self.config.header).filter(|_| tokens.is_empty());
            if unread.is_some_and(may_hold_token) {
                return Err(reject_token(JwtError::Malformed, metrics));
            }
            tokens.extend(cookies.next());
            if cookies.any(|other| Some(&other) != tokens.last()) {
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
        let mut waited_since = None;
        loop {
            let watch = self.keys.subscribe();
            let is_current =
                || self.keys.is_current(waited_since.unwrap_or_else(Instant::now), self.config.refresh_floor);
            let set = self.keys.key_set();
            let checked = set.as_ref().map(|set| jwt::verify_token(token, set, &self.config, unix_time()));
            match checked {
                Some(Ok(())) => return Ok(()),
                Some(Err(JwtError::UnknownKey)) | None if waited_since.is_none() => {}
                // A new key may have the id of the old one.
                Some(Err(JwtError::Signature)) if waited_since.is_none() && !is_current() => {}
                Some(Err(reason)) if reason != JwtError::UnknownKey || is_current() => {
                    return Err(reject_token(reason, metrics));
                }
                Some(Err(_)) | None => {
                    metrics.jwt_failed.inc();
                    return Err(ProxyError::AuthUnavailable);
                }
            }
            waited_since = Some(Instant::now());
            with_timeout(connection, self.config.timeout, self.keys.refetch(watch)).await?;
        }
    }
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

/// Whether a target could find a token in a header value in which [`jwt::extract_token`] finds none, as in `JWT TOKEN`.
fn may_hold_token(value: &[u8]) -> bool {
    let is_basic = value.get(..6).is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"basic "));
    value.contains(&b'.') || !(value.is_empty() || is_basic || is_connection_based(value))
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

/// Returns the value of the first request header with the given name, compared case-insensitively.
fn header_value<'a>(request: &'a Head, name: &str) -> Option<&'a [u8]> {
    request.iter().find(|header| header.name.eq_ignore_ascii_case(name.as_bytes())).map(|header| header.value)
}

/// Maps the error of an external authorization check to the client's response, and counts it: a denial by the service
/// is forwarded unchanged, and any failure becomes a 503.
fn fail_closed(
    error: ProxyError,
    denied: &flotilla_net::metrics::LocalCounter,
    failed: &flotilla_net::metrics::LocalCounter,
) -> ProxyError {
    match error {
        ProxyError::LocalResponse(_) => {
            denied.inc();
            error
        }
        ProxyError::ClientDisconnected | ProxyError::Aborted | ProxyError::LoopDetected => error,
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
    let until = connection.worker.clock.after_millis(millis(timeout));
    connection.deadline.set_hard_deadline(previous.min(until));
    previous
}

/// Waits at most `timeout` for an auth check to finish, beside the request's own timeout. Returns `None` if it timed out.
pub(super) async fn with_timeout<C: Downstream, F: Future>(
    connection: &mut Connection<C>,
    timeout: Duration,
    check: F,
) -> Result<Option<F::Output>, ProxyError> {
    let left = connection.deadline.suspend(&connection.worker.clock);
    tighten_deadline(connection, timeout);
    let Connection { deadline, worker, .. } = &mut *connection;
    deadline.start(&worker.clock, TimeoutKind::Upstream, timeout);
    let until = deadline.timer.deadline();
    let result = worker.clock.timeout_at(&deadline.timer, until, check).await;
    deadline.set_hard_deadline(worker.clock.after_millis(left));
    match result {
        Ok(output) => Ok(Some(output)),
        Err(Expiry::Deadline) => Ok(None),
        Err(Expiry::Aborted) => Err(ProxyError::Aborted),
    }
}
