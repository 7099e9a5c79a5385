//! The HTTPS transport for `instant_acme`. It turns error responses into an [`HttpError`], because the library discards
//! their URL, status and `Retry-After` header.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use flotilla_node_core::host::http_client::retry_after;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::Full;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until},
};
use tokio_rustls::TlsConnector;

use super::failure::{detail, kind, sanitize_line};

/// Timeout for one request to the ACME CA.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response body from the ACME server, in bytes. A typical certificate chain is a few KiB.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Default `Retry-After` for ACME renewal information responses (RFC 9773 §4.3.3). The `instant_acme` library discards
/// such a response if it lacks the header.
const RENEWAL_INFO_RETRY_AFTER: HeaderValue = HeaderValue::from_static("21600");
/// Maximum delay between two polls of an order. Some CAs suggest a day for an order that they complete in seconds.
const POLL_DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum length, in characters, of the excerpt quoted from an ACME server's error response that is not a problem
/// document.
const EXCERPT_CHARACTERS_MAX: usize = 120;

/// Let's Encrypt allows 20 requests a second for a nonce, which is the lowest of its limits for the requests of an order.
const NONCE_INTERVAL: Duration = Duration::from_millis(60);

/// Spaces the requests for a nonce, with which each order begins.
#[derive(Clone, Default)]
pub(super) struct Pacer(Arc<Mutex<Option<Instant>>>);

/// An HTTPS client for ACME that opens a new connection for each request. Obtaining a certificate takes only about ten
/// requests.
pub(super) struct HttpsTransport {
    pub(super) tls: Arc<ClientConfig>,
    pub(super) pacer: Pacer,
}

/// An ACME server response that is treated as an error: it has an error status, or a success status with an HTML body.
#[derive(Debug)]
pub(super) struct HttpError {
    url: String,
    pub(super) status: StatusCode,
    pub(super) retry_after: Option<Duration>,
    pub(super) problem: Option<Problem>,
    /// The beginning of the ACME server's error response body, without HTML markup.
    pub(super) excerpt: String,
}

impl Pacer {
    async fn wait(&self) {
        let mut next = self.0.lock().await;
        if let Some(next) = *next {
            sleep_until(next).await;
        }
        *next = Some(Instant::now() + NONCE_INTERVAL);
    }
}

impl HttpClient for HttpsTransport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let (tls, pacer) = (self.tls.clone(), self.pacer.clone());
        Box::pin(async move {
            if request.method() == Method::HEAD {
                pacer.wait().await;
            }
            let (url, is_get) = (request.uri().to_string(), request.method() == Method::GET);
            let failed =
                |cause: &dyn fmt::Display| Error::Other(format!("failed to request {url}: {cause}").into());
            let response = tokio::time::timeout(RESPONSE_TIMEOUT, send(tls, request)).await;
            let mut response = response.map_err(|_| failed(&"timed out"))?.map_err(|cause| failed(&cause))?;
            let now =
                SystemTime::UNIX_EPOCH + Duration::from_millis(flotilla_node_core::host::clock::now().0);
            if let Some(error) = HttpError::from_response(&url, &response, now) {
                return Err(Error::Other(Box::new(error)));
            }
            if is_get {
                response.headers_mut().entry(header::RETRY_AFTER).or_insert(RENEWAL_INFO_RETRY_AFTER);
            } else {
                limit_poll_delay(response.headers_mut(), now);
            }
            Ok(BytesResponse::from(response.map(|body| Full::new(with_empty_lists(body)))))
        })
    }
}

impl HttpError {
    /// Returns the error in an ACME server's response, or `None` if the `instant_acme` library can handle the response
    /// itself.
    pub(super) fn from_response(url: &str, response: &Response<Bytes>, now: SystemTime) -> Option<Self> {
        let (status, body) = (response.status(), response.body());
        if status.is_success() && !body.trim_ascii_start().starts_with(b"<") {
            return None;
        }
        let problem = serde_json::from_slice::<Problem>(body).ok();
        let problem = problem.filter(|problem| problem.r#type.is_some() || problem.detail.is_some());
        if status == StatusCode::BAD_REQUEST && problem.as_ref().map(kind) == Some("badNonce") {
            return None;
        }
        let retry_after = retry_after(response.headers(), now);
        Some(Self { url: url.to_owned(), status, retry_after, problem, excerpt: excerpt(body) })
    }
}

impl fmt::Display for HttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} returned {}", self.url, self.status)?;
        match &self.problem {
            Some(problem) => write!(f, ": {} ({})", detail(problem), kind(problem)),
            None if self.excerpt.is_empty() => Ok(()),
            None => write!(f, ": {}", self.excerpt),
        }
    }
}

impl std::error::Error for HttpError {}

fn limit_poll_delay(headers: &mut HeaderMap, now: SystemTime) {
    if retry_after(headers, now) > Some(POLL_DELAY_MAX) {
        headers.insert(header::RETRY_AFTER, POLL_DELAY_MAX.as_secs().into());
    }
}

/// Replaces `null` where an order or an authorization needs a list. Vault sends that after a failed validation.
fn with_empty_lists(body: Bytes) -> Bytes {
    let Ok(mut object) = serde_json::from_slice::<serde_json::Value>(&body) else { return body };
    for name in ["authorizations", "challenges"] {
        if let Some(list) = object.get_mut(name).filter(|list| list.is_null()) {
            *list = serde_json::json!([]);
        }
    }
    object.to_string().into()
}

fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let parts: Vec<&str> =
        text.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text)).collect();
    sanitize_line(&parts.join(" ")).chars().take(EXCERPT_CHARACTERS_MAX).collect()
}

async fn send(
    tls: Arc<ClientConfig>,
    mut request: Request<BodyWrapper<Bytes>>,
) -> Result<Response<Bytes>, Box<dyn std::error::Error + Send + Sync>> {
    let uri = request.uri().clone();
    let authority = uri.authority().ok_or("the URL has no host")?;
    let host = authority.host().trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned())?;
    let stream = flotilla_proxy::upstream::connect(host, authority.port_u16().unwrap_or(443)).await?;
    let stream = TlsConnector::from(tls).connect(name, stream).await?;
    request.headers_mut().insert(header::HOST, authority.as_str().parse()?);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse::<Uri>()?;
    Ok(flotilla_node_core::host::http_client::exchange(stream, request, RESPONSE_BYTES_MAX).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_order_without_authorizations_is_read() {
        let order = r#"{"status":"invalid","authorizations":null,"finalize":"https://ca.test/1"}"#;
        serde_json::from_slice::<instant_acme::OrderState>(&with_empty_lists(order.into())).unwrap();
        assert_eq!(with_empty_lists("-----BEGIN".into()), "-----BEGIN");
    }

    #[tokio::test(start_paused = true)]
    async fn orders_that_start_together_stay_below_twenty_nonces_a_second() {
        let (pacer, start) = (Pacer::default(), Instant::now());
        let times = futures_util::future::join_all((0..24).map(async |_| {
            pacer.wait().await;
            start.elapsed()
        }));
        let times = times.await;
        assert!(
            times[0].is_zero() && times.is_sorted_by(|one, next| *one + Duration::from_millis(50) <= *next)
        );
    }

    #[test]
    fn an_order_is_polled_soon_whatever_the_ca_suggests() {
        for (suggested, expected) in [(3, "3"), (86_400, "30")] {
            let mut headers = HeaderMap::from_iter([(header::RETRY_AFTER, HeaderValue::from(suggested))]);
            limit_poll_delay(&mut headers, SystemTime::UNIX_EPOCH);
            assert_eq!(headers[header::RETRY_AFTER], expected);
        }
    }
}
