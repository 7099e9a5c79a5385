//! Proxy errors, and the status and body that the client receives for each.

use std::{borrow::Cow, sync::Arc, time::Duration};

use flotilla_http::h1::BodyError;
use http::StatusCode;
use ipnet::IpNet;

use crate::{direct_response::LocalResponse, headers::BadRequest};

/// Why there is no upstream response to forward.
pub enum ProxyError {
    BadRequest(BadRequest),
    BodyTooLarge,
    /// The framing of the request body is malformed.
    MalformedBody,
    /// No route matches the request.
    NoRoute,
    /// No endpoint in the pool is available.
    NoTarget,
    /// The request is rejected because the limit on requests in flight is reached, and the wait queue was full or the
    /// wait timed out.
    ConcurrencyLimited,
    /// The proxy has no memory or no file descriptor left for this app.
    Overloaded,
    /// The client exceeded the app's rate limit.
    RateLimited(RateLimited),
    /// The client's address is not allowed for this app.
    AddressDenied,
    Banned,
    Maintenance(Arc<Maintenance>),
    /// The app is paused, and its queue of requests waiting for it to resume is full.
    Paused,
    Unreachable,
    ConnectTimeout,
    /// The endpoint refused the request without processing it.
    UpstreamRefused,
    /// The request is in a forwarding loop.
    LoopDetected,
    /// The endpoint closed the connection early, or sent a response that cannot be forwarded. The text is the body of
    /// the 502.
    Upstream(&'static str),
    ResponseTimeout,
    UploadTimeout,
    /// The client has disconnected, so no response is sent.
    ClientDisconnected,
    /// The request was aborted when the proxy force-closed all remaining requests and connections of its config
    /// generation.
    Aborted,
    /// A tower middleware layer failed, or made a change to the request or response that is not allowed.
    LayerFailed,
    /// A WebAssembly filter failed, or made a change to the request or response that is not allowed.
    FilterFailed,
    /// A WebAssembly filter paused the request or the response for too long.
    FilterTimeout,
    /// Authentication is unavailable: an auth provider failed to verify the client in time, or the proxy failed to sign
    /// the request for the upstream.
    AuthUnavailable,
    /// Not a failure: a route, an auth provider or a tower middleware layer responds to the request itself, so it is
    /// not sent upstream.
    LocalResponse(Arc<LocalResponse>),
    /// A route closes the connection without a response, and records this status.
    Closed(u16),
    /// The file server's status and text.
    Files(u16, &'static str),
}

/// The error for a request that was rejected because the client exceeded a rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimited {
    /// How long a rate-limited client has to wait until its next request is accepted.
    pub retry_after: Duration,
}

/// The settings of an app's maintenance mode, in which the proxy responds to the app's requests with 503 and rejects
/// its new TCP and UDP sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Maintenance {
    /// The client networks that are served as usual while the app is in maintenance.
    pub allow: Vec<IpNet>,
    /// The body of the maintenance response, unless the app has an error page for 503; empty = a default text.
    pub message: String,
    /// The `Retry-After` header of the response that an app sends in maintenance mode; zero omits the header.
    pub retry_after: Duration,
}

impl ProxyError {
    pub fn status_and_body(&self) -> (u16, Cow<'static, str>) {
        let (status, text) = match *self {
            ProxyError::BadRequest(error) => return (error.status(), format!("{error}\n").into()),
            ProxyError::BodyTooLarge => (413, "request body too large\n"),
            ProxyError::MalformedBody => (400, "malformed request body\n"),
            ProxyError::NoRoute => (404, "no route\n"),
            ProxyError::NoTarget => (503, "no target available\n"),
            ProxyError::ConcurrencyLimited => (503, "too many concurrent requests\n"),
            ProxyError::Overloaded => (503, "the proxy is overloaded\n"),
            ProxyError::RateLimited(_) => (429, "too many requests\n"),
            ProxyError::AddressDenied => (403, "client address not allowed\n"),
            ProxyError::Banned => (403, "client address is banned\n"),
            ProxyError::Maintenance(ref maintenance) => match maintenance.message.as_str() {
                "" => (503, "down for maintenance\n"),
                message => return (503, format!("{message}\n").into()),
            },
            ProxyError::Paused => (503, "the app is paused, and too many requests are waiting\n"),
            ProxyError::Unreachable => (502, "failed to connect to a target\n"),
            ProxyError::UpstreamRefused => (503, "the target refused the request\n"),
            ProxyError::LoopDetected => {
                (508, "forwarding loop detected: a target of the app leads back to it\n")
            }
            ProxyError::ConnectTimeout => (504, "timed out connecting to a target\n"),
            ProxyError::Upstream(reason) => (502, reason),
            ProxyError::ResponseTimeout => (504, "the target did not respond in time\n"),
            ProxyError::UploadTimeout => (408, "timed out reading the request body\n"),
            ProxyError::AuthUnavailable => (503, "authentication is temporarily unavailable\n"),
            ProxyError::ClientDisconnected | ProxyError::Aborted => (502, "request aborted\n"),
            ProxyError::LayerFailed => (500, "a layer failed\n"),
            ProxyError::FilterFailed => (500, "a filter failed\n"),
            ProxyError::FilterTimeout => (504, "a filter did not respond in time\n"),
            ProxyError::LocalResponse(ref response) => (response.status, ""),
            ProxyError::Files(status, text) => (status, text),
            ProxyError::Closed(status) => (status, "the proxy closes the connection without a response\n"),
        };
        (status, text.into())
    }

    /// Whether the client connection must close after this proxy error, because it is unknown where the request ends or
    /// because the client may not send further requests.
    pub fn closes_connection(&self) -> bool {
        match self {
            ProxyError::BadRequest(_)
            | ProxyError::BodyTooLarge
            | ProxyError::MalformedBody
            | ProxyError::UploadTimeout
            | ProxyError::AddressDenied
            | ProxyError::ClientDisconnected
            | ProxyError::Closed(_)
            | ProxyError::Aborted => true,
            ProxyError::NoRoute
            | ProxyError::NoTarget
            | ProxyError::Banned
            | ProxyError::Maintenance(_)
            | ProxyError::Paused
            | ProxyError::ConcurrencyLimited
            | ProxyError::Overloaded
            | ProxyError::UpstreamRefused
            | ProxyError::LoopDetected
            | ProxyError::RateLimited(_)
            | ProxyError::Unreachable
            | ProxyError::ConnectTimeout
            | ProxyError::Upstream(_)
            | ProxyError::AuthUnavailable
            | ProxyError::ResponseTimeout
            | ProxyError::LayerFailed
            | ProxyError::FilterFailed
            | ProxyError::FilterTimeout
            | ProxyError::Files(..)
            | ProxyError::LocalResponse(_) => false,
        }
    }

    /// Returns the response that the client gets for this proxy error, unless a custom error page replaces it.
    pub fn to_response(&self) -> LocalResponse {
        if let ProxyError::LocalResponse(response) = self {
            return LocalResponse::clone(response);
        }
        let (status, text) = self.status_and_body();
        LocalResponse::plain_text(status, self.retry_after(), text.into_owned().into())
    }

    pub fn from_response(response: LocalResponse) -> ProxyError {
        ProxyError::LocalResponse(Arc::new(response))
    }

    /// Returns the `Retry-After` value for this error's response, in seconds; `None` omits the header.
    pub fn retry_after(&self) -> Option<u64> {
        match self {
            ProxyError::ConcurrencyLimited
            | ProxyError::Overloaded
            | ProxyError::AuthUnavailable
            | ProxyError::Paused
            | ProxyError::UpstreamRefused => Some(1),
            ProxyError::Maintenance(maintenance) => {
                Some(maintenance.retry_after.as_secs()).filter(|seconds| *seconds > 0)
            }
            ProxyError::RateLimited(RateLimited { retry_after }) => Some(retry_after.as_secs() + 1),
            ProxyError::BadRequest(_)
            | ProxyError::BodyTooLarge
            | ProxyError::MalformedBody
            | ProxyError::NoRoute
            | ProxyError::NoTarget
            | ProxyError::Banned
            | ProxyError::AddressDenied
            | ProxyError::Unreachable
            | ProxyError::ConnectTimeout
            | ProxyError::LoopDetected
            | ProxyError::Upstream(_)
            | ProxyError::ResponseTimeout
            | ProxyError::UploadTimeout
            | ProxyError::ClientDisconnected
            | ProxyError::Aborted
            | ProxyError::LayerFailed
            | ProxyError::FilterFailed
            | ProxyError::FilterTimeout
            | ProxyError::Closed(_)
            | ProxyError::Files(..)
            | ProxyError::LocalResponse(_) => None,
        }
    }

    /// Returns the value of the `Connection` header for a response that the proxy generates itself; `None` omits the
    /// header.
    pub fn connection_header(is_http10: bool, keep_alive: bool) -> Option<&'static str> {
        match (keep_alive, is_http10) {
            (false, _) => Some("close"),
            (true, true) => Some("keep-alive"),
            (true, false) => None,
        }
    }

    /// Appends a plain-text response to `out`. Returns the offset of its body in `out`.
    pub fn write_response(
        status: u16,
        is_http10: bool,
        keep_alive: bool,
        retry_after: Option<u64>,
        text: &str,
        out: &mut Vec<u8>,
    ) -> usize {
        let retry_after = retry_after.map(|seconds| format!("Retry-After: {seconds}\r\n"));
        let reason = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
        let connection = match Self::connection_header(is_http10, keep_alive) {
            Some(connection) => format!("Connection: {connection}\r\n"),
            None => String::new(),
        };
        let head = format!(
            "HTTP/1.1 {status} {}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n{}{connection}\r\n",
            reason.unwrap_or_default(),
            text.len(),
            retry_after.unwrap_or_default(),
        );
        out.extend_from_slice(head.as_bytes());
        let head = out.len();
        out.extend_from_slice(text.as_bytes());
        head
    }
}

/// Converts a failure to read the request body into the proxy error that ends the request.
impl From<BodyError> for ProxyError {
    fn from(error: BodyError) -> ProxyError {
        match error {
            BodyError::TooLarge => ProxyError::BodyTooLarge,
            BodyError::Framing => ProxyError::MalformedBody,
            BodyError::Filter => ProxyError::FilterFailed,
            BodyError::Incomplete => ProxyError::ClientDisconnected,
        }
    }
}
