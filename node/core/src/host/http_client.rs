//! A minimal HTTP client for servers whose URL is in the node's settings.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use flotilla_proxy::upstream::one_shot;
use http::{HeaderMap, HeaderValue, Request, Response, Uri, header};
use http_body_util::Full;
use hyper::body::Body;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

/// The address, path prefix and TLS settings of an HTTP server outside the cluster that this node sends requests to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remote {
    pub host: String,
    pub port: u16,
    /// The path prefix of every request to the remote HTTP server; either empty or starting with `/`.
    pub path: String,
    /// The CAs that are trusted for the server's certificate; `None` for plain HTTP.
    pub tls: Option<Roots>,
}

/// The root CAs that are trusted for a server's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Roots {
    /// Verify the server's certificate against the system's trust store.
    System,
    /// Trust the CA certificates in this PEM file when verifying the server.
    File(PathBuf),
}

type MaybeTlsStream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

impl Remote {
    /// Parses the URL of a remote HTTP server. `default_port` applies if the URL has no port; `None` means the scheme's
    /// default.
    pub fn parse(url: &str, ca: Option<PathBuf>, default_port: Option<u16>) -> anyhow::Result<Self> {
        let invalid = || format!("\"{url}\" is not http://HOST:PORT or https://HOST:PORT");
        let uri: Uri = url.parse().with_context(invalid)?;
        let (tls, scheme_port) = match (uri.scheme_str(), ca) {
            (Some("http"), None) => (None, 80),
            (Some("https"), ca) => (Some(ca.map_or(Roots::System, Roots::File)), 443),
            (Some("http"), Some(_)) => bail!("`ca` is for an https address, and this one is http"),
            (_, _) => bail!(invalid()),
        };
        Ok(Self {
            host: uri.host().with_context(invalid)?.trim_matches(['[', ']']).to_owned(),
            port: uri.port_u16().or(default_port).unwrap_or(scheme_port),
            path: uri.path().trim_end_matches('/').to_owned(),
            tls,
        })
    }

    /// Returns the remote server's authority, as `HOST:PORT`.
    pub fn authority(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }

    pub fn url(&self) -> String {
        format!("http{}://{}{}", if self.tls.is_some() { "s" } else { "" }, self.authority(), self.path)
    }

    /// Opens a connection to the remote HTTP server. `protocol` is the ALPN protocol to offer over TLS.
    pub async fn connect(&self, protocol: &[u8]) -> io::Result<MaybeTlsStream> {
        self.secure(flotilla_proxy::upstream::connect(&self.host, self.port).await?, protocol).await
    }

    /// Starts TLS on a new connection to the server, if the URL has it.
    pub async fn secure(&self, stream: TcpStream, protocol: &[u8]) -> io::Result<MaybeTlsStream> {
        stream.set_nodelay(true)?;
        let Some(roots) = self.tls.clone() else { return Ok(Either::Left(stream)) };
        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        let mut tls =
            tokio::task::spawn_blocking(move || roots.client_config()).await?.map_err(io::Error::other)?;
        Arc::make_mut(&mut tls).alpn_protocols = vec![protocol.to_vec()];
        Ok(Either::Right(Box::new(TlsConnector::from(tls).connect(name, stream).await?)))
    }

    /// Sends a request over a new connection. Fails if the response body is larger than `bytes_max`.
    pub async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
        bytes_max: usize,
    ) -> anyhow::Result<Response<Bytes>> {
        *request.uri_mut() = format!("{}{}", self.path, request.uri()).parse()?;
        request.headers_mut().insert(header::HOST, HeaderValue::from_str(&self.authority())?);
        exchange(self.connect(b"http/1.1").await?, request, bytes_max).await
    }
}

impl Roots {
    /// Loads the trusted root CAs into a TLS client configuration. This runs for each connection, so changes to the CA
    /// file apply to the next connection.
    fn client_config(&self) -> Result<Arc<ClientConfig>, String> {
        let Self::File(file) = self else { return flotilla_proxy::certificate::client(None) };
        let pem = std::fs::read(file).map_err(|err| format!("failed to read {}: {err}", file.display()))?;
        flotilla_proxy::certificate::client(Some(pem)).map_err(|error| format!("{}: {error}", file.display()))
    }
}

/// Sends one HTTP/1.1 request, and reads a response body of at most `bytes_max`.
pub async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<impl Body<Data = Bytes, Error = !> + Send + 'static>,
    bytes_max: usize,
) -> anyhow::Result<Response<Bytes>> {
    let (head, body) = one_shot::send(stream, request).await?.into_parts();
    Ok(Response::from_parts(head, body.read_to_end(bytes_max).await.map_err(|err| anyhow!(err))?))
}

/// Returns the delay in a response's `Retry-After` header, which is a number of seconds or an HTTP date (RFC 9110
/// §10.2.3).
pub fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let value = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    let date = || Some(httpdate::parse_http_date(value).ok()?.duration_since(now).unwrap_or_default());
    value.parse().ok().map(Duration::from_secs).or_else(date)
}
