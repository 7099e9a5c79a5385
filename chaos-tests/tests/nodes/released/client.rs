//! An HTTP client that chooses its headers and its source address, and recognises a certificate by a part of it.

use std::{
    error::Error,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_chaos_tests::process::SOON;
use flotilla_node::proxy::upstream::one_shot;
use http::{Request, Response};
use http_body_util::Empty;
use rustls::{
    ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsConnector;

pub(super) type Failure = Box<dyn Error + Send + Sync>;

/// Builds a request without a body.
pub(super) fn request(
    method: &str,
    host: &str,
    path: &str,
    headers: &[(&str, &str)],
) -> Request<Empty<Bytes>> {
    let mut builder = Request::builder().method(method).uri(path).header("host", host);
    for (name, value) in headers {
        builder = builder.header(*name, *value);
    }
    builder.body(Empty::new()).unwrap()
}

pub(super) async fn send(to: SocketAddr, request: Request<Empty<Bytes>>) -> Result<Response<Bytes>, Failure> {
    send_from(Ipv4Addr::LOCALHOST, to, request).await
}

pub(super) async fn send_from(
    source: Ipv4Addr,
    to: SocketAddr,
    request: Request<Empty<Bytes>>,
) -> Result<Response<Bytes>, Failure> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    let stream = socket.connect(to).await?;
    timeout(SOON, exchange(stream, request)).await?
}

/// Sends a request over TLS, with its host as the server name. Fails unless the server has a certificate that
/// contains `part`, such as a serial number or a name, and its key.
pub(super) async fn send_tls(
    to: SocketAddr,
    part: &[u8],
    request: Request<Empty<Bytes>>,
) -> Result<Response<Bytes>, Failure> {
    let provider = flotilla_test_tls::provider();
    let verifier =
        PartVerifier { part: part.to_vec(), algorithms: provider.signature_verification_algorithms };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    let name = ServerName::try_from(request.headers()["host"].to_str()?.to_owned())?;
    let connector = TlsConnector::from(Arc::new(config));
    let stream = TcpStream::connect(to).await?;
    let stream = timeout(SOON, connector.connect(name, stream)).await??;
    timeout(SOON, exchange(Box::new(stream), request)).await?
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Empty<Bytes>>,
) -> Result<Response<Bytes>, Failure> {
    let (head, body) = one_shot::send(stream, request).await?.into_parts();
    Ok(Response::from_parts(head, body.read_to_end(usize::MAX).await?))
}

/// Accepts a certificate that contains `part`, whoever issued it and whether or not it has expired.
#[derive(Debug)]
struct PartVerifier {
    part: Vec<u8>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PartVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if certificate.windows(self.part.len()).any(|bytes| bytes == self.part.as_slice()) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(rustls::Error::General("the server has another certificate".to_owned()))
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
