//! Why an upstream attempt produced no response, and whether the request may be retried. Performs no I/O.

use flotilla_http::{h1::BodyError, h2::client::HeadError, head::MalformedHead};
use flotilla_rules::error::ProxyError;

use crate::upstream::{connect::ConnectError, retry::RetryReason};

/// Maximum number of transparent retries of a request whose connection closed, or was at capacity, before the endpoint
/// processed it. Each retry uses another connection.
const TRANSPARENT_RETRIES_MAX: u32 = 3;

const TRUNCATED: &str = "the target did not send a complete response\n";
const MALFORMED: &str = "the target sent a malformed response\n";
const HEAD_TOO_LARGE: &str = "the response of the target has more than 1000 headers or 64 KiB of them\n";

/// Why an upstream attempt produced no response.
pub(super) enum AttemptError {
    /// The upstream endpoint closed the connection without sending any response bytes. `is_unsent` is true if no
    /// request bytes had been sent either.
    Stale {
        is_unsent: bool,
    },
    /// The connection closed before the endpoint processed the request.
    Unprocessed,
    /// The endpoint refused the stream without processing the request (RFC 9113 §8.7).
    Refused,
    /// The upstream endpoint refused the HTTP/2 stream, possibly only because the connection had reached its limit on
    /// concurrent streams.
    TooManyStreams,
    /// The upstream endpoint requires HTTP/1.1 for the request (RFC 9113 §7). `is_unprocessed` is true if the endpoint
    /// cannot have processed the request.
    Http1Required {
        is_unprocessed: bool,
    },
    /// The endpoint ended the HTTP/2 stream or connection with an error that blames the request.
    Rejected,
    /// The endpoint aborted a response that it had started, or sent too many interim responses.
    Truncated,
    /// The endpoint sent something that is not a valid HTTP response.
    Malformed,
    /// The upstream response has too many headers, or its headers are too large.
    HeadTooLarge,
    /// The upstream attempt failed because the request body could not be read completely from the client.
    Body(BodyError),
    /// The upstream attempt was abandoned because the client disconnected before the response arrived.
    ClientDisconnected,
    ResponseTimeout,
    UploadTimeout,
    FilterTimeout,
    /// The request was aborted, along with all other requests and connections that still used the same generation of
    /// the app.
    Aborted,
}

impl AttemptError {
    /// Whether the request may be retried transparently after this error, that is, resent on another connection even if
    /// no retries are configured. `retries` is the number of such retries so far. `may_be_stale` is true if the failure
    /// happened on a connection reused from the pool, and the attempt has not met a closed one before.
    pub(super) fn allows_transparent_retry(
        &self,
        is_idempotent: bool,
        may_be_stale: bool,
        retries: u32,
    ) -> bool {
        match self {
            // The endpoint closed an idle connection while the request was being written.
            AttemptError::Stale { is_unsent } => may_be_stale && (*is_unsent || is_idempotent),
            AttemptError::Unprocessed | AttemptError::TooManyStreams => retries < TRANSPARENT_RETRIES_MAX,
            // Another connection may have capacity for the request. Asking more often would add to an overload.
            AttemptError::Refused => may_be_stale && retries == 0,
            AttemptError::Http1Required { is_unprocessed } => {
                (*is_unprocessed || is_idempotent) && retries < TRANSPARENT_RETRIES_MAX
            }
            AttemptError::Rejected
            | AttemptError::Truncated
            | AttemptError::Malformed
            | AttemptError::HeadTooLarge
            | AttemptError::Body(_)
            | AttemptError::ClientDisconnected
            | AttemptError::ResponseTimeout
            | AttemptError::UploadTimeout
            | AttemptError::FilterTimeout
            | AttemptError::Aborted => false,
        }
    }

    /// The retry condition that this error corresponds to; `None` if it is never retried.
    pub(super) fn retry_reason(&self) -> Option<RetryReason> {
        match self {
            // No usable response arrived, but the endpoint may still have processed the request.
            AttemptError::Stale { .. }
            | AttemptError::Truncated
            | AttemptError::Malformed
            | AttemptError::Rejected
            | AttemptError::HeadTooLarge => Some(RetryReason::Reset),
            AttemptError::Unprocessed | AttemptError::Refused | AttemptError::TooManyStreams => {
                Some(RetryReason::RefusedStream)
            }
            AttemptError::Http1Required { is_unprocessed: true } => Some(RetryReason::RefusedStream),
            AttemptError::Http1Required { is_unprocessed: false } => Some(RetryReason::Reset),
            AttemptError::ResponseTimeout => Some(RetryReason::Timeout),
            AttemptError::Body(_)
            | AttemptError::ClientDisconnected
            | AttemptError::UploadTimeout
            | AttemptError::FilterTimeout
            | AttemptError::Aborted => None,
        }
    }

    /// Whether the error counts as a failure of the endpoint, as opposed to the client or the proxy.
    pub(super) fn is_endpoint_fault(&self) -> bool {
        match self {
            AttemptError::Stale { .. }
            | AttemptError::Unprocessed
            | AttemptError::Truncated
            | AttemptError::Malformed
            | AttemptError::ResponseTimeout => true,
            // The endpoint is up, and only reports that it is busy.
            AttemptError::Refused | AttemptError::TooManyStreams => false,
            AttemptError::Http1Required { .. } | AttemptError::Rejected => false,
            // The endpoint works; the limit is the proxy's.
            AttemptError::HeadTooLarge => false,
            AttemptError::Body(_)
            | AttemptError::ClientDisconnected
            | AttemptError::UploadTimeout
            | AttemptError::FilterTimeout
            | AttemptError::Aborted => false,
        }
    }
}

impl From<HeadError> for AttemptError {
    fn from(error: HeadError) -> AttemptError {
        match error {
            HeadError::Stale => AttemptError::Stale { is_unsent: false },
            HeadError::Unprocessed => AttemptError::Unprocessed,
            HeadError::Refused => AttemptError::Refused,
            HeadError::TooManyStreams => AttemptError::TooManyStreams,
            HeadError::Http1Required { is_unprocessed } => AttemptError::Http1Required { is_unprocessed },
            HeadError::Truncated => AttemptError::Truncated,
            HeadError::Malformed(MalformedHead::HeadTooLarge | MalformedHead::TooManyHeaders) => {
                AttemptError::HeadTooLarge
            }
            HeadError::Malformed(_) => AttemptError::Malformed,
        }
    }
}

impl From<AttemptError> for ProxyError {
    fn from(failure: AttemptError) -> ProxyError {
        match failure {
            AttemptError::Stale { .. } | AttemptError::Truncated => ProxyError::Upstream(TRUNCATED),
            AttemptError::Rejected => ProxyError::Upstream("the target rejected the request\n"),
            AttemptError::Malformed => ProxyError::Upstream(MALFORMED),
            AttemptError::Http1Required { .. } => ProxyError::Upstream(
                "the target requires HTTP/1.1, and the request could not be sent again\n",
            ),
            AttemptError::HeadTooLarge => ProxyError::Upstream(HEAD_TOO_LARGE),
            AttemptError::Unprocessed | AttemptError::Refused | AttemptError::TooManyStreams => {
                ProxyError::UpstreamRefused
            }
            AttemptError::Body(error) => error.into(),
            AttemptError::ClientDisconnected => ProxyError::ClientDisconnected,
            AttemptError::ResponseTimeout => ProxyError::ResponseTimeout,
            AttemptError::UploadTimeout => ProxyError::UploadTimeout,
            AttemptError::FilterTimeout => ProxyError::FilterTimeout,
            AttemptError::Aborted => ProxyError::Aborted,
        }
    }
}

impl From<ConnectError> for ProxyError {
    fn from(unreachable: ConnectError) -> ProxyError {
        match unreachable {
            ConnectError::Failed => ProxyError::Unreachable,
            ConnectError::Timeout => ProxyError::ConnectTimeout,
            ConnectError::AtCapacity => ProxyError::ConcurrencyLimited,
            ConnectError::Overloaded => ProxyError::Overloaded,
            ConnectError::Aborted => ProxyError::Aborted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_possibly_processed_request_is_retried_only_if_idempotent() {
        for (failure, get, post) in [
            (AttemptError::Stale { is_unsent: false }, true, false),
            (AttemptError::Stale { is_unsent: true }, true, true),
            (AttemptError::Unprocessed, true, true),
            (AttemptError::Refused, true, true),
            (AttemptError::TooManyStreams, true, true),
            (AttemptError::Http1Required { is_unprocessed: true }, true, true),
            (AttemptError::Http1Required { is_unprocessed: false }, true, false),
            (AttemptError::Truncated, false, false),
            (AttemptError::Malformed, false, false),
            (AttemptError::ResponseTimeout, false, false),
            (AttemptError::ClientDisconnected, false, false),
        ] {
            assert_eq!(
                [true, false].map(|is_idempotent| failure.allows_transparent_retry(is_idempotent, true, 0)),
                [get, post]
            );
            let is_retried = failure.allows_transparent_retry(true, false, TRANSPARENT_RETRIES_MAX);
            assert!(!is_retried, "transparent retries must be limited");
        }
        assert!(!AttemptError::Refused.allows_transparent_retry(true, true, 1));
    }
}
