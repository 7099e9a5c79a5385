//! Why a request that was sent has no response, and whether it may be sent again. Pure.

use super::super::{body::BodyError, head::Malformed, link::HeadError, refusal::Refusal};
use crate::upstream::retry::Trouble;

/// How many connections in a row may end, or be full, before the endpoint looked at the request. The request goes over
/// another one each time.
const UNSEEN_MAX: u32 = 3;

const BROKE_OFF: &str = "the endpoint broke off\n";
const MALFORMED: &str = "the endpoint sent a malformed response\n";
const HEAD_TOO_LARGE: &str = "the response of the target has more than 1000 headers or 64 KiB of them\n";

/// Why a request that was sent has no response.
pub(super) enum Failure {
    /// The endpoint closed the connection without a byte of a response. `is_unsent`: none of the request had left
    /// either.
    Stale {
        is_unsent: bool,
    },
    /// The connection ended before the endpoint looked at the request.
    Unseen,
    /// The endpoint says that it has done nothing with the request (RFC 9113 §8.7).
    Refused,
    /// The endpoint has refused the request on a connection that may only be full.
    Crowded,
    /// The endpoint requires HTTP/1.1 for the request (RFC 9113 §7). `is_unprocessed`: it cannot have acted on it.
    Http1Required {
        is_unprocessed: bool,
    },
    /// The endpoint broke off after the beginning of a response, or sent interim responses without end.
    BrokeOff,
    /// The endpoint answered with something that is no response.
    Malformed,
    /// The response has too many headers, or too large ones.
    HeadTooLarge,
    /// The body of the request could not be read to its end.
    Body(BodyError),
    /// The client no longer waits for a response.
    Gone,
    ResponseTimeout,
    UploadTimeout,
    /// The request was ended from outside, with everything else that still used its generation.
    Cut,
}

impl Failure {
    /// Whether to send the request over another connection, even if no retries are set. `may_be_stale`: this was the
    /// request's first connection, and had been used before. `unseen`: how many connections already ended before the
    /// endpoint looked at the request.
    pub(super) fn is_harmless(&self, is_idempotent: bool, may_be_stale: bool, unseen: u32) -> bool {
        match self {
            // The endpoint closed an idle connection while the request was being written.
            Failure::Stale { is_unsent } => may_be_stale && (*is_unsent || is_idempotent),
            Failure::Unseen | Failure::Crowded => unseen < UNSEEN_MAX,
            // Another connection may have room for the request.
            Failure::Refused => may_be_stale,
            Failure::Http1Required { is_unprocessed } => {
                (*is_unprocessed || is_idempotent) && unseen < UNSEEN_MAX
            }
            Failure::BrokeOff
            | Failure::Malformed
            | Failure::HeadTooLarge
            | Failure::Body(_)
            | Failure::Gone
            | Failure::ResponseTimeout
            | Failure::UploadTimeout
            | Failure::Cut => false,
        }
    }

    /// The kind of trouble that the retry settings know this as; `None`: it is never retried.
    pub(super) fn trouble(&self) -> Option<Trouble> {
        match self {
            // There is no byte of a response, but the endpoint may still have acted on the request.
            Failure::Stale { .. } | Failure::BrokeOff | Failure::Malformed | Failure::HeadTooLarge => {
                Some(Trouble::Reset)
            }
            Failure::Unseen | Failure::Refused | Failure::Crowded => Some(Trouble::Refused),
            Failure::Http1Required { is_unprocessed: true } => Some(Trouble::Refused),
            Failure::Http1Required { is_unprocessed: false } => Some(Trouble::Reset),
            Failure::ResponseTimeout => Some(Trouble::Timeout),
            Failure::Body(_) | Failure::Gone | Failure::UploadTimeout | Failure::Cut => None,
        }
    }

    /// Whether the endpoint is to blame, and not the client.
    pub(super) fn is_of_endpoint(&self) -> bool {
        match self {
            Failure::Stale { .. }
            | Failure::Unseen
            | Failure::BrokeOff
            | Failure::Malformed
            | Failure::ResponseTimeout => true,
            // The endpoint is up, and only says that it has enough to do.
            Failure::Refused | Failure::Crowded => false,
            Failure::Http1Required { .. } => false,
            // The endpoint works; the limit is the proxy's.
            Failure::HeadTooLarge => false,
            Failure::Body(_) | Failure::Gone | Failure::UploadTimeout | Failure::Cut => false,
        }
    }
}

impl From<HeadError> for Failure {
    fn from(error: HeadError) -> Failure {
        match error {
            HeadError::Stale => Failure::Stale { is_unsent: false },
            HeadError::Unseen => Failure::Unseen,
            HeadError::Refused => Failure::Refused,
            HeadError::Crowded => Failure::Crowded,
            HeadError::Http1Required { is_unprocessed } => Failure::Http1Required { is_unprocessed },
            HeadError::BrokeOff => Failure::BrokeOff,
            HeadError::Malformed(Malformed::HeaderBytes | Malformed::HeaderFields) => Failure::HeadTooLarge,
            HeadError::Malformed(_) => Failure::Malformed,
        }
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        match failure {
            Failure::Stale { .. } | Failure::BrokeOff => Refusal::Upstream(BROKE_OFF),
            Failure::Malformed => Refusal::Upstream(MALFORMED),
            Failure::Http1Required { .. } => {
                Refusal::Upstream("the endpoint requires HTTP/1.1, and the request could not be sent again\n")
            }
            Failure::HeadTooLarge => Refusal::Upstream(HEAD_TOO_LARGE),
            Failure::Unseen | Failure::Refused | Failure::Crowded => Refusal::Refused,
            Failure::Body(BodyError::TooLarge) => Refusal::TooLarge,
            Failure::Body(BodyError::Framing) => Refusal::Framing,
            Failure::Body(BodyError::Filter) => Refusal::Filter,
            Failure::Body(BodyError::BrokeOff) | Failure::Gone => Refusal::Gone,
            Failure::ResponseTimeout => Refusal::ResponseTimeout,
            Failure::UploadTimeout => Refusal::UploadTimeout,
            Failure::Cut => Refusal::Cut,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_have_been_done_is_done_again_only_if_that_changes_nothing() {
        for (failure, get, post) in [
            (Failure::Stale { is_unsent: false }, true, false),
            (Failure::Stale { is_unsent: true }, true, true),
            (Failure::Unseen, true, true),
            (Failure::Refused, true, true),
            (Failure::Crowded, true, true),
            (Failure::Http1Required { is_unprocessed: true }, true, true),
            (Failure::Http1Required { is_unprocessed: false }, true, false),
            (Failure::BrokeOff, false, false),
            (Failure::Malformed, false, false),
            (Failure::ResponseTimeout, false, false),
            (Failure::Gone, false, false),
        ] {
            assert_eq!(
                [true, false].map(|is_idempotent| failure.is_harmless(is_idempotent, true, 0)),
                [get, post]
            );
            let again = failure.is_harmless(true, false, UNSEEN_MAX);
            assert!(!again, "there is an end to it");
        }
    }
}
