//! Sends HTTP requests to an OpenID provider, with timeouts and a concurrency limit, and tracks whether it is failing.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::{HttpClient, session::Claims};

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

/// The error of an HTTP request to the OpenID provider that got no response or a server error. It holds the error
/// message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CallError(String);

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
    pub(super) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, CallError> {
        let limit = if request.method() == Method::POST { POST_TIMEOUT } else { GET_TIMEOUT };
        let call = async {
            let _slot = self.calls.acquire().await;
            (self.http)(request).await
        };
        let result =
            timeout(limit, call).await.unwrap_or_else(|_| Err(format!("no response within {limit:?}")));
        let response = result.map_err(CallError)?;
        match response.status() {
            status if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                Err(CallError(format!("the provider returned {status}")))
            }
            _ => Ok(response),
        }
    }

    fn failed_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.failed_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<'c> AsyncHttpClient<'c> for Transport {
    type Error = CallError;
    type Future = BoxFuture<'c, Result<HttpResponse, CallError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let result = self.send(request).await;
            *self.failed_at() = result.is_err().then(Instant::now);
            Ok(result?.map(|body| with_numeric_expiry(&body).unwrap_or(body)))
        })
    }
}

/// Repairs an OAuth token response in which `expires_in` is a string, as some providers send it, by converting it to a
/// number. Returns `None` for any other response body.
fn with_numeric_expiry(body: &[u8]) -> Option<Vec<u8>> {
    let mut fields: Claims = serde_json::from_slice(body).ok()?;
    let expires_in = fields.get_mut("expires_in")?;
    *expires_in = expires_in.as_str()?.parse::<u64>().ok()?.into();
    serde_json::to_vec(&fields).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_lifetime_may_be_a_string() {
        assert_eq!(with_numeric_expiry(br#"{"expires_in":"3599"}"#).unwrap(), br#"{"expires_in":3599}"#);
        assert_eq!(with_numeric_expiry(br#"{"expires_in":3599}"#), None);
    }
}
