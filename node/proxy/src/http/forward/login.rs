//! The OpenID Connect step of request processing: serves the login endpoints, and checks for a valid session on routes
//! that require one.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use flotilla_http::head::{Head, header_lines::write_line};
use flotilla_oidc::{Endpoint, RelyingParty, Request, Response, User};
use flotilla_rules::{
    challenge,
    claims::Claims,
    direct_response::LocalResponse,
    error::ProxyError,
    error_page,
    headers::{self, BadRequest, ClientInfo},
};

use super::{Exchange, RequestBuffers, buffer::read_body};
use crate::{
    auth::{LoginHeader, Logins, unix_time},
    http::{
        auth::with_timeout,
        connection::{Connection, Downstream},
    },
    policy::Policy,
};

/// Timeout for a request's login or logout step, which may call the OpenID provider several times.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum body size of an OpenID Connect back-channel logout request, in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

/// A request as the browser has sent it.
struct BrowserRequest<'a> {
    head: &'a Head,
    origin: String,
    base: &'a str,
    path: &'a str,
    headers: Vec<(&'a [u8], &'a [u8])>,
}

/// Responds to a request for one of the app's OpenID Connect endpoints, such as the login callback, which ends the
/// request's processing. These endpoints are served regardless of which route the request matches.
pub(super) async fn serve_endpoint<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    logins: &Logins,
) -> Result<(), ProxyError> {
    let Some((client, endpoint)) = logins.endpoint_of(headers::host_name(&bufs.request), bufs.request.path())
    else {
        return Ok(());
    };
    let mut body = Vec::new();
    if endpoint == Endpoint::BackChannelLogout && !bufs.upload.is_done() {
        let expects_continue = !bufs.request.is_http10() && headers::expects_continue(&bufs.request);
        body = read_body(connection, exchange, bufs, expects_continue, (0, BODY_BYTES_MAX)).await?;
    }
    let sent = BrowserRequest::of(&bufs.request, &connection.client_info, exchange, logins)?;
    let (request, others) = (sent.request(), sent.other_prefixes(logins));
    let response = Box::pin(client.serve_among(&logins.clients, endpoint, &request, &body));
    Err(respond(with_timeout(connection, TIMEOUT, response).await?.map(|it| it.with_cookies_for(&others))))
}

/// Finishes a login that another generation of the app has started. Any other request for that path continues, because
/// in this generation it may belong to the target.
pub(super) async fn serve_other_callback<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
) -> Result<(), ProxyError> {
    let others = exchange.worker_config.local.generation.other_logins.get().map(|it| it.load_full());
    for other in others.iter().flat_map(|it| it.iter().rev()).filter_map(Weak::upgrade) {
        if let Some(logins) = &other.policies.logins
            && let Some((client, Endpoint::Callback)) =
                logins.endpoint_of(headers::host_name(&bufs.request), bufs.request.path())
            && BrowserRequest::of(&bufs.request, &connection.client_info, exchange, logins)
                .is_ok_and(|sent| client.has_started(&sent.request()))
        {
            serve_endpoint(connection, exchange, bufs, logins).await?;
        }
    }
    // A generation with a login of its own removes them after it has read them.
    if exchange.worker_config.local.generation.policies.logins.is_none() {
        headers::remove_login_cookies(&mut bufs.request);
    }
    Ok(())
}

/// Whether a request is for the app's OpenID Connect logout or back-channel logout endpoint.
#[cold]
pub(super) fn is_logout(exchange: &Exchange, request: &Head) -> bool {
    let logins = exchange.worker_config.local.generation.policies.logins.as_ref();
    let found = logins.and_then(|logins| logins.endpoint_of(headers::host_name(request), request.path()));
    matches!(found, Some((_, Endpoint::Logout | Endpoint::BackChannelLogout)))
}

/// Checks that a request has OpenID Connect sessions that satisfy the login rules of its app and route, and sets the
/// headers that identify the user to the upstream target. The proxy's OpenID Connect cookies are removed from the
/// request, even on routes that require no login. Returns the claims for each rule, and the headers that must wait
/// until the other checks have read the client's.
pub(super) async fn require_session<'a, C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &Exchange,
    policy: &'a Policy,
    RequestBuffers { request: head, auth_headers, .. }: &mut RequestBuffers,
    logins: &Logins,
) -> Result<(Vec<Claims>, Vec<LoginHeader<'a>>), ProxyError> {
    // The app and its route often share a client, whose session is then read once.
    let (mut sessions, mut deferred) = (Vec::<Claims>::new(), Vec::new());
    let mut previous: Option<(usize, User)> = None;
    for rule in policy.auth.iter().filter_map(|(auth, _)| auth.login_rule()) {
        let index = logins.index_of(rule);
        let (claims, user) = match previous.take().zip(sessions.last()) {
            Some(((client, user), claims)) if client == index => (claims.clone(), user),
            Some(_) | None => {
                let mut user =
                    authenticate(connection, exchange, head, logins, &logins.clients[index]).await?;
                auth_headers.sessions.extend(user.renewed_cookies.take());
                (Claims::of_login(user.claims.take()), user)
            }
        };
        // The access log also shows who was rejected.
        for header in rule.headers(&user, &claims) {
            match policy.auth.iter().any(|(auth, _)| auth.reads_secret_from(header.0)) {
                true => deferred.push(header),
                false => header.set(head),
            }
        }
        if !rule.allows(&claims) {
            count_denial(exchange);
            return Err(deny(connection, exchange, head, logins, &logins.clients[index]));
        }
        sessions.push(claims);
        previous = Some((index, user));
    }
    headers::remove_login_cookies(head);
    Ok((sessions, deferred))
}

/// Returns the signed-in user from a request's OpenID Connect session. If there is no session, a browser is redirected
/// to the OpenID provider to sign in, and any other client gets a 401, with a link to the login if a user may see it.
async fn authenticate<C: Downstream>(
    connection: &mut Connection<C>,
    exchange: &Exchange,
    head: &Head,
    logins: &Logins,
    client: &Arc<RelyingParty>,
) -> Result<User, ProxyError> {
    let sent = BrowserRequest::of(head, &connection.client_info, exchange, logins)?;
    let request = sent.request();
    let reason = match with_timeout(connection, TIMEOUT, client.authenticate(&request)).await? {
        Some(Ok(mut user)) => {
            user.renewed_cookies.iter_mut().for_each(|cookies| cookies.copy_to(&sent.other_prefixes(logins)));
            return Ok(user);
        }
        Some(Err(reason)) => reason,
        None => return Err(ProxyError::AuthUnavailable),
    };
    count_denial(exchange);
    if request.is_navigation() {
        return Err(respond(with_timeout(connection, TIMEOUT, client.challenge(&request, reason)).await?));
    }
    let login = format!("OIDC login=\"{}\"", client.path_of(Endpoint::Login, &request));
    let unauthorized = challenge::unauthorized(&format!("WWW-Authenticate: {login}\r\n"));
    if !request.may_be_displayed() || has_error_page(exchange, &unauthorized, head) {
        return Err(unauthorized);
    }
    let mut page = client.login_required_page(&request);
    page.headers.push(("WWW-Authenticate", login));
    Err(respond(Some(page)))
}

/// Returns the 403 for a signed-in user who lacks a required claim. A browser gets a page with links to sign in again
/// and to sign out, unless the app has its own error page.
fn deny<C>(
    connection: &Connection<C>,
    exchange: &Exchange,
    head: &Head,
    logins: &Logins,
    client: &RelyingParty,
) -> ProxyError {
    let forbidden = challenge::forbidden("");
    let Ok(sent) = BrowserRequest::of(head, &connection.client_info, exchange, logins) else {
        return forbidden;
    };
    let request = sent.request();
    match request.may_be_displayed() && !has_error_page(exchange, &forbidden, head) {
        true => respond(Some(client.access_denied_page(&request))),
        false => forbidden,
    }
}

fn has_error_page(exchange: &Exchange, error: &ProxyError, head: &Head) -> bool {
    error_page::for_proxy_error(&exchange.policy().error_pages, error, head).is_some()
}

fn count_denial(exchange: &Exchange) {
    exchange.worker_config.local.auth_metrics.iter().for_each(|metrics| metrics.oidc_denied.inc());
}

impl<'a> BrowserRequest<'a> {
    fn of(
        head: &'a Head,
        client_info: &ClientInfo,
        exchange: &'a Exchange,
        logins: &'a Logins,
    ) -> Result<Self, ProxyError> {
        let scheme = if client_info.is_secure() { "https" } else { "http" };
        let origin = match headers::original_host(head, client_info) {
            "" => return Err(ProxyError::BadRequest(BadRequest::MissingHost)),
            host => match headers::original_port(head, client_info)
                .filter(|_| host.ends_with(']') || !host.contains(':'))
            {
                Some(port) => format!("{scheme}://{}:{port}", host.to_ascii_lowercase()),
                None => format!("{scheme}://{}", host.to_ascii_lowercase()),
            },
        };
        let base = logins.prefixes.base(headers::host_name(head), head.path());
        // A browser sends the cookies only to this spelling of the prefix.
        let is_below_base = |path: &&str| !path.starts_with("//") && path.starts_with(&format!("{base}/"));
        let path = exchange.original_path.as_ref().map(|it| it.sent.as_str()).filter(is_below_base);
        let headers = head.iter().map(|header| (header.name, header.value)).collect();
        Ok(Self { head, origin, base, path: path.unwrap_or(head.path()), headers })
    }

    fn request(&self) -> Request<'_> {
        let Self { head, origin, base, path, headers } = self;
        let now = Duration::from_secs_f64(unix_time()).as_secs();
        Request { method: head.method(), origin, base, path, query: head.query(), headers, now }
    }

    fn other_prefixes(&self, logins: &'a Logins) -> Vec<&'a str> {
        logins.prefixes.others(headers::host_name(self.head), self.head.path())
    }
}

/// Wraps a response from the proxy's OpenID Connect handler, such as a login redirect, in a `ProxyError`. Returning
/// that error stops forwarding and sends the response to the client. A `response` of `None` means that the handler
/// timed out, and yields `AuthUnavailable`.
fn respond(response: Option<Response>) -> ProxyError {
    let Some(Response { status, headers, body }) = response else { return ProxyError::AuthUnavailable };
    let mut header_lines = Vec::new();
    headers.iter().for_each(|(name, value)| write_line(name.as_bytes(), value.as_bytes(), &mut header_lines));
    ProxyError::from_response(LocalResponse { status, header_lines, body: body.into() })
}
