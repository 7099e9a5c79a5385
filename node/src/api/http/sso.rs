//! Single sign-on over HTTP: serves the login endpoints, and reads the session cookies of API requests.
//!
//! Redirect URIs, cookie attributes and the CSRF check follow the configured external URL, and never the request's `Host`
//! or forwarding headers.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{Request, State as AxumState},
    middleware::Next,
    response::{IntoResponse as _, Response},
    routing::{any, get},
};
use flotilla_oidc::{Endpoint, RenewedCookies, User, is_own_cookie};
use http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::Status;

use super::{HttpApi, csrf, problem::Problem};
use crate::{
    api::auth::oidc::{LoginUnavailable, OidcLogin, PATH},
    host::clock,
};

/// Maximum body size of an OpenID Connect back-channel logout request to the dashboard, in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Timeout for receiving the body of a back-channel logout request from the OpenID provider.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn router() -> Router<HttpApi> {
    Router::new()
        .route("/dashboard/sso.json", get(describe))
        .route(&format!("{PATH}/{{endpoint}}"), any(serve_endpoint))
}

/// Middleware that adds the `OidcSession` in an API request's cookies to the request's extensions, and the cookies of a
/// refreshed session to the response. A request without a valid session passes unchanged.
pub(super) async fn attach_session(
    AxumState(api): AxumState<HttpApi>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let Some(login) = &api.login else { return Ok(next.run(request).await) };
    let (mut parts, body) = request.into_parts();
    let Some(mut user) = authenticate(login, &parts).await? else {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    };
    let renewed = user.renewed_cookies.take();
    let session = match csrf::may_use_session(&parts.method, &parts.headers, &login.config.origin) {
        true => login.session_of(user).map_err(Problem::from),
        false => Err(Problem::not_from_dashboard(&login.config.origin)),
    };
    let mut response = match session {
        Ok(session) => {
            parts.extensions.insert(Arc::new(session));
            next.run(Request::from_parts(parts, body)).await
        }
        Err(problem) => problem.into_response(),
    };
    // Unlike `Authorization`, a cookie does not keep shared caches from storing the response (RFC 9111 §3.5).
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let cookies = renewed.iter().flat_map(RenewedCookies::values);
    append_headers(&mut response, cookies.map(|cookie| ("Set-Cookie", cookie.clone())));
    Ok(response)
}

/// Authenticates an API request by its OpenID Connect session cookie, and returns the user; `None` if the request has a
/// bearer token or no valid session.
async fn authenticate(login: &OidcLogin, parts: &Parts) -> Result<Option<User>, Problem> {
    if parts.headers.contains_key(header::AUTHORIZATION) || !has_login_cookie(&parts.headers) {
        return Ok(None);
    }
    let party = match login.relying_party() {
        Ok(party) => party,
        // The session may be valid, and a 401 would make the dashboard discard its page.
        Err(reason @ LoginUnavailable::Starting) => return Err(Status::from(reason).into()),
        Err(LoginUnavailable::Insecure | LoginUnavailable::ClientSecret(_)) => return Ok(None),
    };
    let headers = header_list(&parts.headers);
    Ok(party.authenticate(&oidc_request(login, parts, &headers)).await.ok())
}

/// Returns the URLs at which the dashboard signs users in and out, or an empty object if it has no single sign-on.
async fn describe(AxumState(api): AxumState<HttpApi>) -> Json<Value> {
    let login = api.login.as_ref().filter(|_| api.authz.shared.is_secured());
    Json(login.map_or_else(
        || json!({}),
        |login| {
            let url = |endpoint: &str| format!("{}{PATH}/{endpoint}", login.config.origin);
            json!({ "loginUrl": url("login"), "logoutUrl": url("logout") })
        },
    ))
}

/// Responds to a request for the login, callback, logout or back-channel logout endpoint.
async fn serve_endpoint(AxumState(api): AxumState<HttpApi>, request: Request) -> Result<Response, Problem> {
    let Some(login) = &api.login else { return Ok(StatusCode::NOT_FOUND.into_response()) };
    let party = login.relying_party().map_err(Status::from)?;
    let (parts, body) = request.into_parts();
    let Some(endpoint) = party.endpoint("", parts.uri.path()) else {
        return Ok(StatusCode::NOT_FOUND.into_response());
    };
    let body = match endpoint {
        Endpoint::BackChannelLogout => {
            // An oversized or incomplete body has no logout token, and is rejected for that reason.
            let body = timeout(BODY_TIMEOUT, axum::body::to_bytes(body, BODY_BYTES_MAX)).await;
            body.ok().and_then(Result::ok).unwrap_or_default()
        }
        Endpoint::Login | Endpoint::Callback | Endpoint::Logout => bytes::Bytes::new(),
    };
    let headers = header_list(&parts.headers);
    let flotilla_oidc::Response { status, headers, body } =
        party.serve(endpoint, &oidc_request(login, &parts, &headers), &body).await;
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    append_headers(&mut response, headers);
    Ok(response)
}

fn has_login_cookie(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::COOKIE).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'))
        .any(|pair| is_own_cookie(pair.trim_ascii()))
}

fn header_list(headers: &HeaderMap) -> Vec<(&[u8], &[u8])> {
    headers.iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes())).collect()
}

fn oidc_request<'a>(
    login: &'a OidcLogin,
    parts: &'a Parts,
    headers: &'a [(&'a [u8], &'a [u8])],
) -> flotilla_oidc::Request<'a> {
    flotilla_oidc::Request {
        method: parts.method.as_str().as_bytes(),
        origin: &login.config.origin,
        base: "",
        path: parts.uri.path(),
        query: parts.uri.query().unwrap_or_default(),
        headers,
        now: clock::now().0 / 1000,
    }
}

fn append_headers(response: &mut Response, headers: impl IntoIterator<Item = (&'static str, String)>) {
    let parse = |(name, value): (&str, String)| {
        Some((name.parse::<header::HeaderName>().ok()?, HeaderValue::try_from(value).ok()?))
    };
    for (name, value) in headers.into_iter().filter_map(parse) {
        response.headers_mut().append(name, value);
    }
}
