//! The request and the expected response of an HTTP health check.

use std::{error::Error as _, io, pin::pin};

use bytes::Bytes;
use flotilla_net::config_files::SecretValue;
use http_body_util::{BodyExt as _, Empty};
use hyper::{
    Request,
    body::Incoming,
    client::conn::http1,
    header::{self, HeaderName, HeaderValue},
};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{CheckError, io_error};

const USER_AGENT: &str = "flotilla-check";
/// Maximum number of bytes of an HTTP health check's response body that are searched for the expected text.
const BODY_BYTES_MAX: usize = 64 * 1024;

pub(super) struct HttpCheck<'a> {
    pub(super) method: &'a str,
    pub(super) path: &'a str,
    pub(super) host: &'a str,
    pub(super) headers: &'a [(String, String)],
    /// HTTP status codes that pass the health check, as inclusive ranges.
    pub(super) statuses: &'a [(u16, u16)],
    /// Text that the body of a health check response must contain. If it is empty, the body is not read and may have
    /// any length.
    pub(super) body: &'a str,
}

impl HttpCheck<'_> {
    /// Runs an HTTP health check: sends a request and checks the response. The error is the reason why the endpoint
    /// is unhealthy.
    pub(super) async fn run(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<(), CheckError> {
        let request = self.request()?;
        // A response that the proxy accepts for traffic must not fail the check.
        let mut client = http1::Builder::new();
        client.max_headers(flotilla_http::head::response::HEADERS_MAX);
        let (mut sender, connection) =
            client.handshake(TokioIo::new(stream)).await.map_err(|err| http_error(&err))?;
        // Queued before the connection is polled, which would reject a response that arrives without a pending request.
        let response = sender.send_request(request);
        let mut result = pin!(async {
            let response = response.await.map_err(|err| http_error(&err))?;
            let status = response.status().as_u16();
            if !self.statuses.iter().any(|&(low, high)| (low..=high).contains(&status)) {
                return Err(format!("status {status}").into());
            }
            self.find_text(response.into_body()).await
        });
        // The connection makes progress only while it is polled. It may end in the same poll that delivers the response,
        // which can then still be picked up.
        tokio::select! {
            result = &mut result => result,
            _ended = connection => result.await,
        }
    }

    fn request(&self) -> Result<Request<Empty<Bytes>>, CheckError> {
        let Self { method, path, host, .. } = *self;
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, host)
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::ACCEPT, "*/*")
            .header(header::CONNECTION, "close")
            .body(Empty::new())
            .map_err(|err| format!("failed to build the request for `{path}` on `{host}`: {err}"))?;
        if ["POST", "PUT", "PATCH"].contains(&method) {
            request.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(0));
        }
        for (name, value) in self.headers {
            let value = match SecretValue::is_reference(value) {
                true => SecretValue::resolve(value)?.with(HeaderValue::from_bytes),
                false => HeaderValue::from_str(value),
            };
            let (Ok(name), Ok(value)) = (HeaderName::try_from(name), value) else {
                return Err(format!("invalid header `{name}` in the check").into());
            };
            request.headers_mut().insert(name, value);
        }
        Ok(request)
    }

    async fn find_text(&self, mut body: Incoming) -> Result<(), CheckError> {
        let mut received = Vec::new();
        while memchr::memmem::find(&received, self.body.as_bytes()).is_none() {
            let frame = if received.len() < BODY_BYTES_MAX { body.frame().await } else { None };
            let frame = frame.ok_or("the response body does not contain the expected text")?;
            received.extend(frame.map_err(|err| http_error(&err))?.into_data().unwrap_or_default());
        }
        Ok(())
    }
}

fn http_error(err: &hyper::Error) -> CheckError {
    if err.is_parse() {
        return "invalid HTTP/1.1 response".into();
    }
    if err.is_incomplete_message() || err.is_canceled() {
        return "connection closed without a response".into();
    }
    match err.source().and_then(|source| source.downcast_ref::<io::Error>()) {
        Some(err) => io_error(err),
        None => err.to_string().into(),
    }
}
