//! Decides how a request or a refused connection counts in a rollout.
//!
//! The gate counts what nobody asked for. A response or a refusal that the spec or an operator orders is not a failure,
//! whatever its status. Neither is a shortage on the node, which no version causes alone.

use flotilla_http::head::MalformedHead;
use flotilla_rules::error::ProxyError;

use crate::tls::failure::FailureReason;

/// How a request has ended. If its phases disagree, the greatest one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RequestOutcome {
    Handled,
    /// The client has disconnected before the response head.
    Abandoned,
    /// A target, an auth service, a file or a filter has failed.
    Failed,
}

/// Why a connection has ended before its first request or its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The spec or an operator has ordered it.
    Ordered,
    /// The client does not speak the listener's protocol, or the listener has no certificate that it accepts.
    Mismatch,
    /// The node is at a limit, or the client has left, as health checks do.
    Unrelated,
}

impl RequestOutcome {
    /// `status` is that of a target, an auth service or a file, or 499 if there is no response.
    #[inline]
    pub(crate) fn of_status(status: u16) -> Self {
        match status {
            ..499 => Self::Handled,
            499 => Self::Abandoned,
            500.. => Self::Failed,
        }
    }

    pub(crate) fn of_error(error: &ProxyError) -> Self {
        match error {
            ProxyError::NoTarget
            | ProxyError::Unreachable
            | ProxyError::ConnectTimeout
            | ProxyError::UpstreamRefused
            | ProxyError::LoopDetected
            | ProxyError::Upstream(_)
            | ProxyError::ResponseTimeout
            | ProxyError::LayerFailed
            | ProxyError::FilterFailed
            | ProxyError::FilterTimeout
            | ProxyError::AuthUnavailable => Self::Failed,
            ProxyError::Files(status, _) => Self::of_status(*status),
            ProxyError::ClientDisconnected => Self::Abandoned,
            ProxyError::BadRequest(_)
            | ProxyError::BodyTooLarge
            | ProxyError::MalformedBody
            | ProxyError::UploadTimeout
            | ProxyError::NoRoute
            | ProxyError::ConcurrencyLimited
            | ProxyError::Overloaded
            | ProxyError::RateLimited(_)
            | ProxyError::AddressDenied
            | ProxyError::Banned
            | ProxyError::Maintenance(_)
            | ProxyError::Paused
            | ProxyError::Aborted
            | ProxyError::LocalResponse(_)
            | ProxyError::Closed(_) => Self::Handled,
        }
    }
}

impl Refusal {
    pub(crate) fn of_handshake(reason: FailureReason) -> Self {
        match reason {
            FailureReason::NotTls | FailureReason::NoCertificate | FailureReason::RejectedByClient => {
                Self::Mismatch
            }
            FailureReason::UnknownServerName
            | FailureReason::ProtocolVersion
            | FailureReason::NoCommonCipher
            | FailureReason::NoCommonAlpn
            | FailureReason::ClientCertificateMissing
            | FailureReason::ClientCertificateUntrusted
            | FailureReason::ClientCertificateExpired
            | FailureReason::ClientCertificateRevoked
            | FailureReason::ClientCertificateInvalid => Self::Ordered,
            FailureReason::Closed | FailureReason::Timeout | FailureReason::Other => Self::Unrelated,
        }
    }

    pub(crate) fn of_first_head(malformed: MalformedHead) -> Self {
        match malformed {
            MalformedHead::Syntax
            | MalformedHead::BareLineFeed
            | MalformedHead::TooManyEmptyLines
            | MalformedHead::InvalidTarget => Self::Mismatch,
            MalformedHead::RequestLineTooLong
            | MalformedHead::HeadTooLarge
            | MalformedHead::TooManyHeaders => Self::Ordered,
        }
    }
}
