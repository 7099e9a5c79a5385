//! The 401 and 403 responses of the auth providers.

use bytes::Bytes;

use crate::{direct_response::LocalResponse, error::ProxyError};

/// The body of the 401 and 403 responses that the proxy generates for missing, invalid or insufficient credentials.
const UNAUTHORIZED_BODY: &[u8] = b"missing, invalid or insufficient credentials\n";

const CONTENT_TYPE_TEXT: &str = "Content-Type: text/plain\r\n";

/// Builds a 401 response. `challenge` is a complete `WWW-Authenticate` header line.
pub fn unauthorized(challenge: &str) -> ProxyError {
    let header_lines = format!("{challenge}{CONTENT_TYPE_TEXT}").into_bytes();
    ProxyError::from_response(LocalResponse {
        status: 401,
        header_lines,
        body: Bytes::from_static(UNAUTHORIZED_BODY),
    })
}

/// Builds the 403 for an authenticated client that lacks a required claim. `challenge` is a complete `WWW-Authenticate`
/// header line, or empty.
pub fn forbidden(challenge: &str) -> ProxyError {
    let header_lines = format!("{challenge}{CONTENT_TYPE_TEXT}");
    ProxyError::from_response(LocalResponse {
        status: 403,
        header_lines: header_lines.into_bytes(),
        body: Bytes::from_static(UNAUTHORIZED_BODY),
    })
}

/// Returns the `WWW-Authenticate` challenge of a 401 or 403 response built by [`unauthorized`] or
/// [`forbidden`]; `None` for any other response.
pub(crate) fn challenge_of(response: &LocalResponse) -> Option<&[u8]> {
    let is_own = matches!(response.status, 401 | 403) && response.body == UNAUTHORIZED_BODY;
    response.header_lines.strip_suffix(CONTENT_TYPE_TEXT.as_bytes()).filter(|_| is_own)
}
