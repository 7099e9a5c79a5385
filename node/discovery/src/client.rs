//! The HTTP client of the discovery sources: GET requests over TCP, TLS or a Unix socket, each on a new connection.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use flotilla_node_core::config::Remote;
use flotilla_proxy::upstream::one_shot::{self, ResponseBody};
use flotilla_spec::decode_text;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Empty;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde::de::DeserializeOwned;
use tokio::{net::UnixStream, time::timeout};
use tokio_rustls::TlsConnector;

/// Timeout for connecting to a discovery source and for its response, not counting the wait of a blocking query.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response or a watch event from a discovery source, in bytes. A larger one fails the request.
pub(crate) const RESPONSE_BYTES_MAX: usize = 32 << 20;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// Maximum number of characters of a server's error message that are reported.
const MESSAGE_CHARS_MAX: usize = 400;

/// The address of a discovery source's API, with the credentials for it. It does not implement `Debug`, so that the
/// token cannot be logged.
pub(crate) struct Client {
    address: Address,
    /// The bearer token for the API of the service discovery source.
    token: Option<String>,
}

enum Address {
    Unix(PathBuf),
    Tcp(Remote),
    Tls(Remote, Arc<ClientConfig>, ServerName<'static>),
}

/// The TLS settings for the API of a discovery source. Certificates and keys are the contents of PEM files.
#[derive(Default)]
pub(crate) struct TlsSettings {
    /// The CA certificates that are trusted when connecting to a service discovery API; `None` = the system's trust
    /// store.
    pub(crate) ca: Option<Vec<u8>>,
    /// The client certificate chain and private key, in PEM, for mTLS to the API of a service discovery source.
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    /// The name that the service discovery server's TLS certificate must have; `None` = the host of the URL.
    pub(crate) server_name: Option<String>,
}

/// A response from a discovery source with a status other than 200.
#[derive(Debug, thiserror::Error)]
#[error("{status}: {message}")]
pub(crate) struct StatusError {
    pub(crate) status: StatusCode,
    message: String,
    retry_after: Duration,
}

impl Client {
    pub(crate) fn unix(socket: PathBuf) -> Self {
        Self { address: Address::Unix(socket), token: None }
    }

    /// Creates a client for an `http://`, `https://` or `unix://` URL. May block while it reads the system's trust store.
    pub(crate) fn new(url: &str, tls: TlsSettings, token: Option<String>) -> anyhow::Result<Self> {
        if let Some(socket) = url.strip_prefix("unix://") {
            return Ok(Self { address: Address::Unix(socket.into()), token });
        }
        let remote = Remote::parse(url, None, None)?;
        if remote.tls.is_none() {
            return Ok(Self { address: Address::Tcp(remote), token });
        }
        let name = tls.server_name.clone().unwrap_or_else(|| remote.host.clone());
        let name = ServerName::try_from(name).context("invalid TLS server name")?;
        Ok(Self { address: Address::Tls(remote, tls.into_config()?, name), token })
    }

    /// Sends a GET request and parses the JSON response. `wait` is how long the server may hold the request. A status
    /// other than 200 is a [`StatusError`].
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        wait: Duration,
    ) -> anyhow::Result<Response<T>> {
        let read = async {
            let (head, body) = self.send(path).await?.into_parts();
            let body = body.read_to_end(RESPONSE_BYTES_MAX).await.map_err(|error| anyhow!(error))?;
            Ok(Response::from_parts(head, serde_json::from_slice(&body).context("invalid response")?))
        };
        timeout(wait + RESPONSE_TIMEOUT, read).await.map_err(|_| anyhow!("timed out"))?
    }

    /// Sends a GET request whose response is a stream. A status other than 200 is a [`StatusError`].
    pub(crate) async fn stream(&self, path: &str) -> anyhow::Result<ResponseBody> {
        Ok(timeout(RESPONSE_TIMEOUT, self.send(path)).await.map_err(|_| anyhow!("timed out"))??.into_body())
    }

    async fn send(&self, path: &str) -> anyhow::Result<Response<ResponseBody>> {
        let (host, prefix) = match &self.address {
            Address::Unix(_) => ("localhost".to_owned(), ""),
            Address::Tcp(remote) | Address::Tls(remote, ..) => (remote.authority(), remote.path.as_str()),
        };
        let mut request = Request::get(format!("{prefix}{path}"))
            .header(header::HOST, host)
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, concat!("flotilla/", env!("CARGO_PKG_VERSION")))
            .body(Empty::<Bytes>::new())?;
        if let Some(token) = &self.token {
            let mut value = HeaderValue::from_str(&format!("Bearer {token}"))
                .context("the token contains a line break or a control character")?;
            value.set_sensitive(true);
            request.headers_mut().insert(header::AUTHORIZATION, value);
        }
        let connect = |remote: &Remote| {
            let plain = Remote { tls: None, ..remote.clone() };
            // A blocking query has a much longer timeout, which must not apply to an unreachable server.
            async move { timeout(RESPONSE_TIMEOUT, plain.connect(b"http/1.1")).await? }
        };
        let response = match &self.address {
            Address::Unix(socket) => one_shot::send(UnixStream::connect(socket).await?, request).await?,
            Address::Tcp(remote) => one_shot::send(connect(remote).await?, request).await?,
            Address::Tls(remote, config, name) => {
                let handshake =
                    TlsConnector::from(config.clone()).connect(name.clone(), connect(remote).await?);
                one_shot::send(handshake.await.context("TLS handshake failed")?, request).await?
            }
        };
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response);
        }
        let seconds =
            response.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let seconds = seconds.unwrap_or((status == StatusCode::TOO_MANY_REQUESTS).into());
        let retry_after = Duration::from_secs(seconds).min(RETRY_AFTER_MAX);
        let body = response.into_body().read_to_end(RESPONSE_BYTES_MAX).await.unwrap_or_default();
        Err(StatusError { status, message: error_message(&body, self.token.as_deref()), retry_after }.into())
    }
}

/// Formats the URL or Unix socket path of the discovery source's API.
impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.address {
            Address::Unix(socket) => socket.display().fmt(f),
            Address::Tcp(remote) | Address::Tls(remote, ..) => f.write_str(&remote.url()),
        }
    }
}

impl TlsSettings {
    fn into_config(self) -> anyhow::Result<Arc<ClientConfig>> {
        let mut config = flotilla_proxy::certificate::client(self.ca).map_err(anyhow::Error::msg)?;
        if let Some((chain, key)) = self.identity {
            // PEM errors are not reported, because they may quote the file.
            let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<Vec<_>, _>>().ok();
            let chain = chain
                .filter(|chain| !chain.is_empty())
                .context("the client certificate is not in PEM format")?;
            let key = PrivateKeyDer::from_pem_slice(&key)
                .ok()
                .context("the client key is not an unencrypted PEM key")?;
            let key =
                config.crypto_provider().key_provider.load_private_key(key).context("invalid client key")?;
            Arc::make_mut(&mut config).client_auth_cert_resolver =
                Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
        }
        Ok(config)
    }
}

/// Whether a request to a discovery source failed with this HTTP status.
pub(crate) fn has_status(error: &anyhow::Error, status: StatusCode) -> bool {
    error.downcast_ref::<StatusError>().is_some_and(|error| error.status == status)
}

/// How long the source has asked to be left alone, in the response that caused `error`.
pub(crate) fn retry_after(error: &anyhow::Error) -> Duration {
    error.downcast_ref::<StatusError>().map_or(Duration::ZERO, |error| error.retry_after)
}

/// Percent-encodes a value for a query string (RFC 3986 §2.1).
pub(crate) fn percent_encode(value: &str) -> impl fmt::Display {
    utf8_percent_encode(value, NON_ALPHANUMERIC)
}

/// Reads a file with credentials or settings for a service discovery source. The error includes the file's path.
pub(crate) fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}

/// Reads a text file, such as a token, without its byte order mark and trailing newline. The file must not be empty.
pub(crate) fn read_text(path: &Path) -> anyhow::Result<String> {
    let text = decode_text(&read_file(path)?).ok().map(|text| text.trim_end().to_owned());
    text.filter(|text| !text.is_empty())
        .with_context(|| format!("{} is empty or not a text file", path.display()))
}

/// Returns the message in the body of an error response as one short line, with the authentication `token` redacted.
/// Kubernetes and Docker send JSON with a `message`, and Consul sends text.
pub(crate) fn error_message(body: &[u8], token: Option<&str>) -> String {
    let json = serde_json::from_slice::<serde_json::Value>(body).unwrap_or_default();
    let text = json["message"].as_str().map_or_else(|| String::from_utf8_lossy(body), Into::into);
    let text = token.map_or_else(|| text.to_string(), |token| text.replace(token, "[redacted]"));
    text.trim().chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_message_is_one_short_line_without_the_token() {
        assert_eq!(error_message(br#"{"kind":"Status","message":"forbidden"}"#, None), "forbidden");
        assert_eq!(error_message(b"bad token\ns3cret\n", Some("s3cret")), "bad token [redacted]");
        assert_eq!(error_message(&[b'a'; 9999], None).len(), MESSAGE_CHARS_MAX);
    }
}
