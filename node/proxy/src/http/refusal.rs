//! Answers that the proxy gives instead of an endpoint: which trouble gets which status.

use std::{borrow::Cow, sync::Arc};

use http::StatusCode;

use super::{headers::BadRequest, reply::Answer};
use crate::{accept::rate::TooOften, log::Reason, upstream::connect::Unreachable};

/// Why there is no response of an endpoint to forward.
pub(crate) enum Refusal {
    Bad(BadRequest),
    TooLarge,
    /// The framing of the request's body is malformed.
    Framing,
    /// No route takes the request.
    NoRoute,
    /// No endpoint of the pool can be used.
    NoTarget,
    /// As many requests as allowed are in flight, and none of them ended in time.
    Busy,
    /// The client asks more often than the app allows.
    TooOften(TooOften),
    /// The client's address is not allowed for this app.
    Denied,
    Unreachable,
    ConnectTimeout,
    /// The endpoint says that it has done nothing with the request.
    Refused,
    /// The request has come back here again and again.
    Circle,
    /// The endpoint broke off, or sent something that cannot be forwarded. The text says which.
    Upstream(&'static str),
    ResponseTimeout,
    UploadTimeout,
    /// The client has gone, so nobody would read an answer.
    Gone,
    /// The request was ended from outside, with everything else that still used its generation.
    Cut,
    /// A layer failed, or did with the request what it may not.
    Layer,
    /// A filter failed, or did with the exchange what it may not.
    Filter,
    /// A guard could not check the client in time, or the request could not be signed.
    Unverified,
    /// Nothing went wrong: a route, a guard or a layer answers the request.
    Answer(Arc<Answer>),
}

impl Refusal {
    pub(crate) fn answer(&self) -> (u16, Cow<'static, str>) {
        let (status, text) = match *self {
            Refusal::Bad(bad) => return (bad.status(), format!("{bad}\n").into()),
            Refusal::TooLarge => (413, "request body too large\n"),
            Refusal::Framing => (400, "malformed request body\n"),
            Refusal::NoRoute => (404, "no route\n"),
            Refusal::NoTarget => (503, "no endpoint available\n"),
            Refusal::Busy => (503, "too many requests at once\n"),
            Refusal::TooOften(_) => (429, "too many requests\n"),
            Refusal::Denied => (403, "not for this address\n"),
            Refusal::Unreachable => (502, "no endpoint could be reached\n"),
            Refusal::Refused => (503, "the endpoint takes no more requests\n"),
            Refusal::Circle => (508, "the request goes in circles: a target of the app leads back to it\n"),
            Refusal::ConnectTimeout => (504, "no endpoint could be reached in time\n"),
            Refusal::Upstream(reason) => (502, reason),
            Refusal::ResponseTimeout => (504, "the endpoint did not answer in time\n"),
            Refusal::UploadTimeout => (408, "request body came too slow\n"),
            Refusal::Unverified => (503, "access could not be checked\n"),
            Refusal::Gone | Refusal::Cut => (502, "cut\n"),
            Refusal::Layer => (500, "a layer failed\n"),
            Refusal::Filter => (500, "a filter failed\n"),
            Refusal::Answer(ref answer) => (answer.status, ""),
        };
        (status, text.into())
    }

    /// Whether the connection must end, because it is unsure where the request ends or the client may send no more.
    pub(crate) fn ends_connection(&self) -> bool {
        match self {
            Refusal::Bad(_)
            | Refusal::TooLarge
            | Refusal::Framing
            | Refusal::UploadTimeout
            | Refusal::Denied
            | Refusal::Gone
            | Refusal::Cut => true,
            Refusal::NoRoute
            | Refusal::NoTarget
            | Refusal::Busy
            | Refusal::Refused
            | Refusal::Circle
            | Refusal::TooOften(_)
            | Refusal::Unreachable
            | Refusal::ConnectTimeout
            | Refusal::Upstream(_)
            | Refusal::Unverified
            | Refusal::ResponseTimeout
            | Refusal::Layer
            | Refusal::Filter
            | Refusal::Answer(_) => false,
        }
    }

    /// What the log says about it.
    pub(crate) fn reason(&self) -> Reason {
        match self {
            Refusal::Bad(_) | Refusal::Framing => Reason::BadRequest,
            Refusal::TooLarge => Reason::TooLarge,
            Refusal::NoRoute => Reason::NoRoute,
            Refusal::NoTarget => Reason::NoTarget,
            Refusal::Busy => Reason::Busy,
            Refusal::TooOften(_) => Reason::RateLimited,
            Refusal::Denied => Reason::Denied,
            Refusal::Unreachable => Reason::Unreachable,
            Refusal::ConnectTimeout => Reason::ConnectTimeout,
            Refusal::Refused => Reason::TargetRefused,
            Refusal::Circle => Reason::Circle,
            Refusal::Upstream(_) => Reason::TargetFailed,
            Refusal::ResponseTimeout => Reason::TargetTimeout,
            Refusal::UploadTimeout => Reason::ClientTimeout,
            Refusal::Gone => Reason::ClientGone,
            Refusal::Cut => Reason::Cut,
            Refusal::Layer => Reason::LayerFailed,
            Refusal::Filter => Reason::FilterFailed,
            Refusal::Unverified => Reason::Unverified,
            Refusal::Answer(_) => Reason::Answered,
        }
    }

    /// The response that the client gets if no error page replaces it.
    pub(crate) fn to_response(&self) -> Answer {
        if let Refusal::Answer(answer) = self {
            return Answer::clone(answer);
        }
        let (status, text) = self.answer();
        let retry_after = self.retry_after().map(|seconds| format!("Retry-After: {seconds}\r\n"));
        let fields = format!("Content-Type: text/plain\r\n{}", retry_after.unwrap_or_default());
        Answer { status, fields: fields.into_bytes(), body: text.into_owned().into() }
    }

    pub(crate) fn answer_with(answer: Answer) -> Refusal {
        Refusal::Answer(Arc::new(answer))
    }

    /// Seconds after which another try may be worth it; `None`: nothing is said about that.
    pub(crate) fn retry_after(&self) -> Option<u64> {
        match self {
            Refusal::Busy | Refusal::Unverified | Refusal::Refused => Some(1),
            Refusal::TooOften(TooOften { wait }) => Some(wait.as_secs() + 1),
            Refusal::Bad(_)
            | Refusal::TooLarge
            | Refusal::Framing
            | Refusal::NoRoute
            | Refusal::NoTarget
            | Refusal::Denied
            | Refusal::Unreachable
            | Refusal::ConnectTimeout
            | Refusal::Circle
            | Refusal::Upstream(_)
            | Refusal::ResponseTimeout
            | Refusal::UploadTimeout
            | Refusal::Gone
            | Refusal::Cut
            | Refusal::Layer
            | Refusal::Filter
            | Refusal::Answer(_) => None,
        }
    }

    /// The value of `Connection` in an answer; `None`: the field is left out.
    pub(crate) fn connection(is_http10: bool, goes_on: bool) -> Option<&'static str> {
        match (goes_on, is_http10) {
            (false, _) => Some("close"),
            (true, true) => Some("keep-alive"),
            (true, false) => None,
        }
    }

    /// Writes an answer to the end of `out`. Returns the position in `out` where its body begins.
    pub(crate) fn write(
        status: u16,
        is_http10: bool,
        goes_on: bool,
        retry_after: Option<u64>,
        text: &str,
        out: &mut Vec<u8>,
    ) -> usize {
        let retry_after = retry_after.map(|seconds| format!("Retry-After: {seconds}\r\n"));
        let reason = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
        let connection = match Self::connection(is_http10, goes_on) {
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

impl From<Unreachable> for Refusal {
    fn from(unreachable: Unreachable) -> Refusal {
        match unreachable {
            Unreachable::Failed => Refusal::Unreachable,
            Unreachable::Timeout => Refusal::ConnectTimeout,
            Unreachable::Cut => Refusal::Cut,
        }
    }
}
