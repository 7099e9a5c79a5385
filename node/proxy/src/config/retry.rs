//! Retry and hedging settings.

use std::time::Duration;

/// Retry policy for HTTP requests. A request is never retried once any part of a response was sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryConfig {
    /// Maximum number of attempts, including the first; 1 = no retry.
    pub attempts: u32,
    /// Failures that lead to a retry.
    pub on: Vec<RetryOn>,
    /// How long each attempt may wait for a response head; zero = [`super::Timeouts::response_header`].
    pub per_try_timeout: Duration,
    /// Maximum backoff before the first retry, and before any retry. Each delay is random, and its upper bound doubles
    /// with every retry.
    pub backoff: (Duration, Duration),
    /// Retry budget: the maximum percentage of the requests of the last ten seconds that may be retries. A few retries
    /// are always allowed.
    pub budget_percent: u32,
    /// Methods that may be retried even though an endpoint may have processed the request.
    pub methods: RetryMethods,
    /// Hedging of slow requests; `None` = off.
    pub hedge: Option<HedgeConfig>,
}

impl Default for RetryConfig {
    fn default() -> Self {
        Self {
            attempts: 1,
            on: vec![RetryOn::Connect, RetryOn::RefusedStream],
            per_try_timeout: Duration::ZERO,
            backoff: (Duration::from_millis(25), Duration::from_millis(250)),
            budget_percent: 20,
            methods: RetryMethods::Idempotent,
            hedge: None,
        }
    }
}

/// Hedging: a request that waits too long is sent to another endpoint as well. Applies only to idempotent requests
/// without a body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HedgeConfig {
    /// How long to wait for a response head before each hedged request to another endpoint.
    pub after: Duration,
    /// Maximum number of hedged requests in addition to the original one.
    pub max: u32,
}

/// A kind of failure after which a request may be retried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryOn {
    /// No endpoint could be reached.
    Connect,
    /// An HTTP/2 endpoint refused the stream without processing the request.
    RefusedStream,
    /// The endpoint closed the connection before it sent a response.
    Reset,
    /// No response arrived in time.
    Timeout,
    /// The endpoint responded with 502, 503 or 504.
    GatewayError,
    /// The endpoint responded with any 5xx.
    ServerError,
    /// The endpoint responded with this status code.
    Status(u16),
}

/// Which requests may be retried even though an endpoint may have processed them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryMethods {
    Idempotent,
    All,
}
