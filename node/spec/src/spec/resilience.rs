//! Handling of failing targets: outlier detection, circuit breaking, retries and hedging.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::table::{OFF, Table, days, millis, secs};

/// Outlier detection: ejects targets that fail real sessions and requests. A failure is a connect error, a response
/// timeout, a reset, or a response with a listed `status`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Outlier {
    /// Consecutive failures that eject a target; 0 = off.
    #[setting(default = 5)]
    pub consecutive_failures: u32,
    /// Base ejection time; grows with each further ejection, up to five minutes.
    #[setting(default = secs(30), range = millis(1)..=days(30))]
    pub ejection: Duration,
    /// Percentage of a pool's targets that may be ejected at the same time.
    #[setting(default = 50, range = 0..=100)]
    pub max_ejected: u32,
    /// Status codes that count as failures too; a gRPC error counts as its HTTP status.
    #[setting(example = r#"["502-504"]"#)]
    pub status: Vec<(u16, u16)>,
}

/// Circuit breaker settings: a target gets no traffic for a while after too many errors. Errors are every 5xx response
/// and the failures that outlier detection ([`Outlier`]) counts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Breaker {
    /// Error percentage that opens the breaker and stops traffic to a target.
    #[setting(default = 50, range = 1..=100)]
    pub error_percent: u32,
    /// Time over which errors are counted.
    #[setting(default = secs(10), range = millis(100)..=secs(3600))]
    pub window: Duration,
    /// Minimum number of requests in the window before the breaker can open.
    #[setting(default = 20)]
    pub min_requests: u32,
    /// How long the breaker stays open before it allows a few trial requests.
    #[setting(default = secs(5), range = millis(1)..=secs(3600))]
    pub open_for: Duration,
}

/// Retry policy for HTTP requests. A request is never retried once any part of a response was sent to the client, or
/// once part of the request body was sent upstream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Retry {
    /// Including the first; 1 = no retry.
    #[setting(default = 1, range = 1..=10)]
    pub attempts: u32,
    /// Failures that are retried.
    #[setting(default = vec![RetryOn::Connect, RetryOn::RefusedStream])]
    #[setting(or = r#""reset", "timeout", "gateway_error", "server_error", 503"#)]
    pub on: Vec<RetryOn>,
    /// Timeout for the response headers of each attempt; 0s = timeouts.response_header.
    #[setting(range = OFF..=days(30))]
    pub per_try_timeout: Duration,
    /// Random delay before a retry.
    #[setting(table)]
    pub backoff: Backoff,
    /// Retry budget, in percent of the requests of the last ten seconds.
    ///
    /// A few retries are always allowed.
    #[setting(default = 20, range = 0..=100)]
    pub budget: u32,
    /// `"all"`: other methods too, if the request has no body.
    pub methods: RetryMethods,
    /// Request hedging: also send a slow request to another target; off without this table.
    #[setting(table)]
    pub hedge: Option<Hedge>,
}

/// Hedging: a slow request is also sent to another target, within the retry budget, and the first response wins.
/// Applies only to idempotent requests without a body.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Hedge {
    /// How long to wait for response headers before hedging.
    #[setting(default = millis(100), range = millis(1)..=days(30))]
    pub after: Duration,
    /// Maximum number of additional targets.
    #[setting(default = 1, range = 1..=3)]
    pub max: u32,
}

/// A condition under which a request is retried, written as a keyword or a status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RetryOn {
    /// Retry the request if no target could be reached.
    Connect,
    /// Retry the request if an HTTP/2 target signalled that it had not started to process it.
    RefusedStream,
    /// Retry the request if the target closed the connection before it sent a response.
    Reset,
    /// Retry the request if the target did not respond before the timeout.
    Timeout,
    /// Retry the request if the target responded with 502, 503 or 504.
    GatewayError,
    /// Retry the request if the target responded with any 5xx status.
    ServerError,
    /// Retry the request if the target responded with this status code.
    Status(u16),
}

/// Exponential backoff with jitter: a random delay up to a limit, which doubles with each retry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Backoff {
    /// Maximum delay before the first retry; doubles with each retry.
    #[setting(default = millis(25), range = OFF..=secs(10))]
    pub base: Duration,
    /// Maximum delay before any retry.
    #[setting(default = millis(250), range = OFF..=secs(10))]
    pub max: Duration,
}

/// Which requests may be retried even though a target may have processed them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetryMethods {
    /// Only requests with an idempotent method (RFC 9110 §9.2.2) are retried if a target may already have processed
    /// them.
    #[default]
    Idempotent,
    All,
}

impl RetryOn {
    pub(crate) const WORDS: [(&str, Self); 6] = [
        ("connect", Self::Connect),
        ("refused_stream", Self::RefusedStream),
        ("reset", Self::Reset),
        ("timeout", Self::Timeout),
        ("gateway_error", Self::GatewayError),
        ("server_error", Self::ServerError),
    ];
}
