//! Sends HTTP requests to an OpenID provider, with timeouts and a concurrency limit, and tracks whether it is failing.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use http::{Method, Request, Response, header};
use serde::de::DeserializeOwned;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::HttpClient;

/// Timeout for a GET request to the OpenID provider. It includes any wait caused by the limit on concurrent requests to
/// the provider.
const GET_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request to the OpenID provider's token endpoint. It is longer than for other requests, because the new
/// refresh token is lost if the response is not received.
const POST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent HTTP calls from one OpenID Connect client (relying party) to its provider. Further
/// calls wait.
const CALLS_MAX: usize = 64;
/// How long an OpenID provider counts as failing after a failed call, unless a later call succeeds.
const FAILURE_MEMORY: Duration = Duration::from_secs(20);

/// The HTTP client for one OpenID provider. A 5xx or 429 response counts as a failed call.
pub(crate) struct Transport {
    http: HttpClient,
    calls: Semaphore,
    /// When the most recent discovery or token request to the OpenID provider failed; `None` if that request succeeded.
    failed_at: Mutex<Option<Instant>>,
}

impl Transport {
    pub(super) fn new(http: HttpClient) -> Transport {
        Transport { http, calls: Semaphore::new(CALLS_MAX), failed_at: Mutex::default() }
    }

    /// Whether the last discovery or token request to the OpenID provider has failed, and did so recently.
    pub(crate) fn is_failing(&self) -> bool {
        self.failed_at().is_some_and(|failed_at| failed_at.elapsed() < FAILURE_MEMORY)
    }

    /// Sends an HTTP request to the OpenID provider, with a timeout. Does not update the state that tracks whether the
    /// provider is failing.
    pub(super) async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, String> {
        let limit = if request.method() == Method::POST { POST_TIMEOUT } else { GET_TIMEOUT };
        let call = async {
            let _slot = self.calls.acquire().await;
            (self.http)(request).await
        };
        timeout(limit, call).await.map_err(|_| format!("no response within {limit:?}"))?
    }

    /// Sends a discovery or token request, and records whether it failed.
    pub(super) async fn send_tracked(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, String> {
        let result = self.send(request).await;
        let is_up = result.as_ref().is_ok_and(|response| !matches!(response.status().as_u16(), 429 | 500..));
        *self.failed_at() = (!is_up).then(Instant::now);
        result
    }

    fn failed_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.failed_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Parses the body of a response as JSON, unless its `Content-Type` is another one.
pub(super) fn parse_json<T: DeserializeOwned>(response: &Response<Vec<u8>>) -> Result<T, String> {
    if let Some(content_type) = response.headers().get(header::CONTENT_TYPE)
        && !content_type.to_str().is_ok_and(|text| text.to_ascii_lowercase().contains("json"))
    {
        return Err(format!("the response has the Content-Type {content_type:?}, expected JSON"));
    }
    serde_json::from_slice(response.body()).map_err(|error| format!("invalid response: {error}"))
}
