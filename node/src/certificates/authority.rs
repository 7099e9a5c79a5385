//! Speaks to an authority over HTTPS, for the ACME library.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, Uri, header};
use http_body_util::Full;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// How long an authority may take for one answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Largest answer. A chain has a few KiB.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Asks an authority. Every request has a connection of its own: there are ten for a certificate.
pub(super) struct Http {
    pub(super) tls: Arc<ClientConfig>,
    /// How many seconds the authority last asked to be left alone (`Retry-After`); 0 = it named no time.
    pub(super) silence_seconds: Arc<AtomicU64>,
}

impl HttpClient for Http {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let (tls, silence) = (self.tls.clone(), self.silence_seconds.clone());
        Box::pin(async move {
            let host = request.uri().host().unwrap_or_default().to_owned();
            let answer = match tokio::time::timeout(ANSWER_TIMEOUT, ask(tls, request)).await {
                Ok(answer) => answer.map_err(|why| Error::Other(format!("{host}: {why}").into()))?,
                Err(_) => return Err(Error::Other(format!("{host} does not answer").into())),
            };
            if matches!(answer.status().as_u16(), 429 | 503) {
                let told = answer.headers().get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
                silence.store(told.and_then(|value| value.parse().ok()).unwrap_or(0), Relaxed);
            }
            Ok(BytesResponse::from(answer.map(Full::new)))
        })
    }
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

async fn ask(
    tls: Arc<ClientConfig>,
    mut request: Request<BodyWrapper<Bytes>>,
) -> Result<Response<Bytes>, Failure> {
    let uri = request.uri().clone();
    let authority = uri.authority().ok_or("it has no host")?;
    let host = authority.host().trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned())?;
    let stream = TcpStream::connect((host, authority.port_u16().unwrap_or(443))).await?;
    let stream = TlsConnector::from(tls).connect(name, stream).await?;
    request.headers_mut().insert(header::HOST, authority.as_str().parse()?);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse::<Uri>()?;
    Ok(crate::remote::exchange(stream, request, ANSWER_BYTES_MAX).await?)
}
