//! Sends one request to one proxy in HTTP/1.1, on a connection of its own.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use http_body_util::{BodyExt as _, Empty};
use hyper::{
    HeaderMap,
    body::{Bytes, Incoming},
    client::conn::http1,
    header::{ACCEPT, HOST, HeaderValue, USER_AGENT},
};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{self, WebPkiSupportedAlgorithms, aws_lc_rs},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use sha2::{Digest as _, Sha256};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_rustls::TlsConnector;

use super::{
    address::{Address, Scheme, bare_host},
    difference::{Aspect, HANDSHAKE_FAILED, Response},
    requests::Request,
};
use crate::exit::{Exit, Failure};

/// The rest of a longer body is neither read nor compared.
const BODY_BYTES_MAX: usize = 16 << 20;

pub(super) struct Client {
    tls: TlsConnector,
    headers: HeaderMap,
    /// The client's address in the PROXY header; `None` sends no such header.
    proxy_source: Option<IpAddr>,
    timeout: Duration,
}

/// Accepts any certificate whose key the server has. Proxies are reached by their internal addresses, often with a private
/// CA, and the certificates of the two are compared with each other instead.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl Client {
    pub(super) fn new(mut headers: HeaderMap, proxy_source: Option<IpAddr>, timeout: Duration) -> Self {
        headers.entry(USER_AGENT).or_insert(HeaderValue::from_static("flotilla-compare"));
        headers.entry(ACCEPT).or_insert(HeaderValue::from_static("*/*"));
        let provider = aws_lc_rs::default_provider();
        let verifier = AnyCertificate(provider.signature_verification_algorithms);
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        // A resumed session would report the certificate of whichever proxy began it.
        config.resumption = Resumption::disabled();
        Self { tls: TlsConnector::from(Arc::new(config)), headers, proxy_source, timeout }
    }

    /// Fails only if the proxy is unreachable. Any later failure is behaviour that the other proxy may share.
    pub(super) async fn send(&self, proxy: &Address, request: &Request) -> Result<Response, Failure> {
        let deadline = Instant::now() + self.timeout;
        let port = proxy.port_for(request);
        let connected = timeout_at(deadline, TcpStream::connect((bare_host(&proxy.authority), port))).await;
        let mut stream = connected.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(|error| {
            let message = format!("failed to connect to {}:{port}: {error}", proxy.authority.host());
            Failure::new(Exit::Unreachable, message).help("check --old and --new, and that both proxies run")
        })?;
        if let Some(source) = self.proxy_source
            && send_proxy_header(&mut stream, source).await.is_err()
        {
            return Ok(Response::failed("connection closed"));
        }
        if proxy.scheme_for(request) == Scheme::Http {
            return Ok(self.exchange(stream, Scheme::Http, request, deadline).await);
        }
        let Ok(name) = ServerName::try_from(bare_host(&request.host).to_owned()) else {
            return Err(Failure::usage(format!("`{}` is not a valid TLS server name", request.host.host())));
        };
        let Ok(Ok(stream)) = timeout_at(deadline, self.tls.connect(name, stream)).await else {
            return Ok(Response::failed(HANDSHAKE_FAILED));
        };
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = leaf.map(|leaf| fingerprint(Sha256::new_with_prefix(leaf)));
        let mut response = self.exchange(stream, Scheme::Https, request, deadline).await;
        response.0.extend(certificate.map(|certificate| (Aspect::Certificate, certificate)));
        Ok(response)
    }

    async fn exchange(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        scheme: Scheme,
        request: &Request,
        deadline: Instant,
    ) -> Response {
        let mut message = hyper::Request::new(Empty::<Bytes>::new());
        *message.method_mut() = request.method.clone();
        *message.uri_mut() = request.target.clone().into();
        *message.headers_mut() = self.headers.clone();
        let host = HeaderValue::from_str(request.host.as_str()).expect("an authority is visible ASCII");
        message.headers_mut().insert(HOST, host);

        let mut driver = JoinSet::new();
        let head = async {
            let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            driver.spawn(connection);
            sender.send_request(message).await
        };
        match timeout_at(deadline, head).await {
            Err(_) => Response::failed("timeout"),
            Ok(Err(error)) if error.is_parse() => Response::failed("invalid response"),
            Ok(Err(_)) => Response::failed("connection closed"),
            Ok(Ok(response)) => {
                let (head, body) = response.into_parts();
                let body = timeout_at(deadline, summarize(body)).await.unwrap_or("unfinished".to_owned());
                Response::new(
                    head.status,
                    &head.headers,
                    body,
                    &format!("{}://{}", scheme.name(), request.host),
                )
            }
        }
    }
}

/// Needs no deadline, because the header fits into the send buffer of a new connection.
async fn send_proxy_header(stream: &mut TcpStream, source: IpAddr) -> io::Result<()> {
    let (local, peer) = (stream.local_addr()?, stream.peer_addr()?);
    // Both addresses must be of one family.
    let (family, loopback) = match source {
        IpAddr::V4(_) => ("TCP4", IpAddr::V4(Ipv4Addr::LOCALHOST)),
        IpAddr::V6(_) => ("TCP6", IpAddr::V6(Ipv6Addr::LOCALHOST)),
    };
    let destination = if peer.is_ipv4() == source.is_ipv4() { peer.ip() } else { loopback };
    let header = format!("PROXY {family} {source} {destination} {} {}\r\n", local.port(), peer.port());
    stream.write_all(header.as_bytes()).await
}

async fn summarize(mut body: Incoming) -> String {
    let (mut hash, mut length) = (Sha256::new(), 0);
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else { return "aborted".to_owned() };
        let Ok(data) = frame.into_data() else { continue };
        hash.update(&data[..data.len().min(BODY_BYTES_MAX - length)]);
        length += data.len();
        if length > BODY_BYTES_MAX {
            return format!("over {BODY_BYTES_MAX} bytes, {}", fingerprint(hash));
        }
    }
    format!("{length} bytes, {}", fingerprint(hash))
}

fn fingerprint(hash: Sha256) -> String {
    hash.finalize()[..6].iter().fold("sha256:".to_owned(), |text, byte| format!("{text}{byte:02x}"))
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
