//! Settings that say when a request is sent more than once.

use std::time::Duration;

/// When an HTTP request is tried again. It never is once any part of a response was sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryConfig {
    /// Largest number of attempts, the first included; 1 = no retry.
    pub attempts: u32,
    /// Failures that lead to a retry.
    pub on: Vec<RetryOn>,
    /// How long each attempt may wait for a response head; zero = [`super::Timeouts::response_header`].
    pub per_try_timeout: Duration,
    /// Longest pause before the first retry, and before any retry. Each pause is random, and its upper limit doubles
    /// from retry to retry.
    pub backoff: (Duration, Duration),
    /// Largest percentage of the requests of the last ten seconds that may be retries. A few retries are always
    /// allowed.
    pub budget_percent: u32,
    /// Methods that may be repeated although an endpoint may have acted on the request.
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
    /// How long to wait for a response head before asking another endpoint, and again before each further one.
    pub after: Duration,
    /// Largest number of additional endpoints to ask.
    pub max: u32,
}

/// A kind of failure after which a request may be tried again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryOn {
    /// No endpoint could be reached.
    Connect,
    /// An HTTP/2 endpoint said that it had not begun to process the request.
    RefusedStream,
    /// The endpoint closed the connection before it sent a response.
    Reset,
    /// No response arrived in time.
    Timeout,
    /// The endpoint answered with 502, 503 or 504.
    GatewayError,
    /// The endpoint answered with any 5xx.
    ServerError,
    /// The endpoint answered with this status code.
    Status(u16),
}

/// Requests that may be repeated even though an endpoint may have acted on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryMethods {
    Idempotent,
    All,
}
