//! The responses that the proxy sends before a request has reached an app. Each is serialized as HTTP/1.1, and closes
//! the connection.

use bytes::Bytes;
use flotilla_http::head::MalformedHead;

use crate::{direct_response::LocalResponse, error::ProxyError, virtual_hosts::PathError};

/// A plain-text response with a constant status and body, which the proxy sends before a request has reached an app.
#[derive(Clone, Copy)]
pub struct FixedResponse {
    pub status: u16,
    body: &'static str,
    /// The value of the `Retry-After` header, in seconds; `None` omits it.
    retry_after: Option<u64>,
}

impl FixedResponse {
    const MALFORMED: Self = Self::new(400, "malformed request\n");
    pub const FORBIDDEN: Self = Self::new(403, "forbidden\n");
    pub const UNKNOWN_HOST: Self = Self::new(404, "no such host\n");
    pub const HEAD_TIMEOUT: Self = Self::new(408, "request head took too long\n");
    const URI_TOO_LONG: Self = Self::new(414, "request line too long\n");
    pub const MISDIRECTED: Self = Self::new(421, "no such host\n");
    pub const NO_HTTP3: Self = Self::new(421, "this app does not serve HTTP/3\n");
    pub const TLS_POLICY_NOT_MET: Self =
        Self::new(421, "this connection does not meet the TLS settings of the app\n");
    const HEADER_TOO_LARGE: Self = Self::new(431, "header fields too large\n");
    pub const OVER_LIMIT: Self = Self { retry_after: Some(1), ..Self::new(503, "too many connections\n") };

    const fn new(status: u16, body: &'static str) -> Self {
        Self { status, body, retry_after: None }
    }

    pub fn for_malformed_head(error: MalformedHead) -> Self {
        match error {
            MalformedHead::RequestLineTooLong => Self::URI_TOO_LONG,
            MalformedHead::HeadTooLarge | MalformedHead::TooManyHeaders => Self::HEADER_TOO_LARGE,
            MalformedHead::Syntax
            | MalformedHead::BareLineFeed
            | MalformedHead::TooManyEmptyLines
            | MalformedHead::InvalidTarget => Self::MALFORMED,
        }
    }

    pub fn for_path(error: PathError) -> Self {
        match error {
            PathError::Ambiguous => Self::new(400, "the path is ambiguous\n"),
            PathError::Reserved => Self::new(503, "the app for this request does not run on this node\n"),
        }
    }

    pub fn to_local(self) -> LocalResponse {
        LocalResponse::plain_text(self.status, self.retry_after, self.body.into())
    }

    pub fn to_bytes(self) -> Bytes {
        let mut out = Vec::new();
        ProxyError::write_response(self.status, false, false, self.retry_after, self.body, &mut out);
        out.into()
    }
}
