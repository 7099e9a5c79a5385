//! TLS fixtures: a test CA, certificates and clients.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use flotilla_proxy::model::{CertificateSource, TlsSettings};
use flotilla_test_tls::{Cert, Params, provider, roots};
use rustls::{
    ClientConfig, ClientConnection, HandshakeKind, ProtocolVersion, RootCertStore, ServerConfig,
    SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};

use crate::support::{TIMEOUT, connect};

/// A test CA, and a directory with the certificates that it has issued: `NAME.pem` and `NAME.key`.
pub(crate) struct TestCa {
    issuer: Cert,
    pub(crate) directory: TempDir,
}

impl TestCa {
    pub(crate) fn new() -> TestCa {
        TestCa { issuer: Cert::ca("authority of the tests"), directory: TempDir::new().unwrap() }
    }

    /// Creates an intermediate CA signed by this CA.
    pub(crate) fn intermediate(&self, name: &str) -> TestCa {
        TestCa { issuer: Params::ca(name).signed_by(&self.issuer), directory: TempDir::new().unwrap() }
    }

    pub(crate) fn certificate(&self) -> &Cert {
        &self.issuer
    }

    /// Issues a test certificate for the host names in `names`, and stores it under the name `file`. A second call with
    /// the same `file` replaces the certificate.
    pub(crate) fn issue(&self, file: &str, names: &[&str]) -> CertificateDer<'static> {
        self.issue_with(file, Params::leaf(names))
    }

    pub(crate) fn issue_with(&self, file: &str, params: Params) -> CertificateDer<'static> {
        let certificate = params.signed_by(&self.issuer);
        certificate.write_files(self.directory.path(), file);
        certificate.der().clone()
    }

    /// A certificate revocation list in PEM.
    pub(crate) fn crl(&self, number: u64, revoked: &[CertificateDer<'_>]) -> String {
        let serial = |der: &CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(der).unwrap().1.raw_serial().to_vec()
        };
        self.issuer.crl_until(
            2021,
            number,
            revoked.iter().map(serial).map(rcgen::SerialNumber::from).collect(),
        )
    }

    pub(crate) fn named(&self, name: &str) -> CertificateSource {
        CertificateSource::Named { directory: self.directory.path().to_owned(), name: name.to_owned() }
    }

    /// Writes the test CA's certificate to a file in a new temporary directory, separate from the certificates that it
    /// has issued.
    pub(crate) fn root_file(&self) -> (TempDir, PathBuf) {
        let directory = TempDir::new().unwrap();
        let path = directory.path().join("ca.pem");
        std::fs::write(&path, self.issuer.pem()).unwrap();
        (directory, path)
    }

    /// TLS settings for a listener that presents the named certificates.
    pub(crate) fn tls(&self, names: &[&str]) -> TlsSettings {
        TlsSettings {
            spec: flotilla_spec::Tls { alpn: Vec::new(), ..Default::default() },
            certificates: names.iter().map(|name| self.named(name)).collect(),
            ..TlsSettings::default()
        }
    }

    /// A TLS acceptor that presents the named certificate.
    pub(crate) fn acceptor(&self, name: &str) -> TlsAcceptor {
        self.acceptor_with(name, &[])
    }

    /// A TLS acceptor that presents the named certificate and negotiates one of the `alpn` protocols.
    pub(crate) fn acceptor_with(&self, name: &str, alpn: &[&str]) -> TlsAcceptor {
        let (chain, key) = self.identity(name);
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let mut config = builder.unwrap().with_no_client_auth().with_single_cert(chain, key).unwrap();
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Arc::new(config).into()
    }

    pub(crate) fn client(&self) -> Client {
        let roots = roots(&self.issuer.pem());
        Client { roots, versions: rustls::ALL_VERSIONS, alpn: Vec::new(), identity: None }
    }

    pub(crate) fn identity(&self, name: &str) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let path = self.directory.path().join(name);
        let chain = CertificateDer::from_pem_file(path.with_extension("pem")).unwrap();
        (vec![chain], PrivateKeyDer::from_pem_file(path.with_extension("key")).unwrap())
    }
}

/// TLS client settings: trusted roots, protocol versions, ALPN and an optional client certificate.
pub(crate) struct Client {
    roots: Arc<RootCertStore>,
    versions: &'static [&'static SupportedProtocolVersion],
    alpn: Vec<Vec<u8>>,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl Client {
    pub(crate) fn with_versions(mut self, versions: &'static [&'static SupportedProtocolVersion]) -> Client {
        self.versions = versions;
        self
    }

    pub(crate) fn alpn(mut self, names: &[&str]) -> Client {
        self.alpn = names.iter().map(|name| name.as_bytes().to_vec()).collect();
        self
    }

    /// Makes the test TLS client present a client certificate for `name`, issued by the test CA `ca`.
    pub(crate) fn with_client_cert(mut self, ca: &TestCa, name: &str) -> Client {
        self.identity = Some(ca.identity(name));
        self
    }

    /// Builds a TLS connector. Connections made with the same connector can resume each other's TLS sessions.
    pub(crate) fn connector(self) -> TlsConnector {
        Arc::new(self.config()).into()
    }

    pub(crate) fn config(self) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(self.versions)
            .unwrap()
            .with_root_certificates(self.roots);
        let mut config = match self.identity {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
        };
        config.alpn_protocols = self.alpn;
        config
    }
}

pub(crate) async fn tls_over(
    connector: &TlsConnector,
    stream: TcpStream,
    name: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    tokio::time::timeout(TIMEOUT, connector.connect(name, stream)).await.expect("a handshake in time")
}

pub(crate) async fn tls(
    connector: &TlsConnector,
    address: SocketAddr,
    name: &str,
) -> io::Result<TlsStream<TcpStream>> {
    tls_over(connector, connect(address).await, name).await
}

pub(crate) fn certificate(stream: &TlsStream<TcpStream>) -> &CertificateDer<'static> {
    &session(stream).peer_certificates().unwrap()[0]
}

pub(crate) fn version(stream: &TlsStream<TcpStream>) -> ProtocolVersion {
    session(stream).protocol_version().unwrap()
}

/// The negotiated ALPN protocol.
pub(crate) fn alpn(stream: &TlsStream<TcpStream>) -> String {
    String::from_utf8(session(stream).alpn_protocol().unwrap_or_default().to_vec()).unwrap()
}

pub(crate) fn is_resumed(stream: &TlsStream<TcpStream>) -> bool {
    session(stream).handshake_kind() == Some(HandshakeKind::Resumed)
}

fn session(stream: &TlsStream<TcpStream>) -> &ClientConnection {
    stream.get_ref().1
}
