//! Connects to nodes: over mTLS with the user's certificate for their cluster, or in plaintext if there is none.
//!
//! A node's certificate identifies its cluster, so the user does not have to select one. For a remote node that is
//! known to belong to a secured (mTLS) cluster, there is no fallback to plaintext: an on-path attacker could force that
//! downgrade.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_api::{NODE_NAME, Token};
use hyper::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use rustls::{
    CertificateError, ClientConfig, RootCertStore, SignatureScheme,
    client::ResolvesClientCert,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
    sign::CertifiedKey,
    version::TLS13,
};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tower::{Service as _, ServiceExt as _};
use tracing::debug;

use super::store::{Context, Contexts};

/// Timeout for DNS resolution and the TCP handshake when connecting to a node. It can be short, because the node's
/// kernel completes the handshake even if the node is busy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Error message for a node that accepts the TCP connection but does not complete the TLS handshake in time.
pub(super) const SLOW_HANDSHAKE: &str = "the TLS handshake timed out";

pub(super) type Stream = TokioIo<Either<TcpStream, Box<TlsStream<TcpStream>>>>;

/// Connects to nodes using the user's client certificates.
#[derive(Clone)]
pub(super) struct Dialer {
    contexts: Arc<Contexts>,
    /// TLS connector with the user's client certificates; `None` if there are none.
    tls: Option<TlsConnector>,
    /// Whether the CLI's connections to nodes must use TLS and never fall back to plaintext.
    require_tls: bool,
    /// Whether the CLI may connect in plaintext to an address that is saved as part of an mTLS cluster. This is needed
    /// when the node at that address may not have joined the cluster yet, and so has no certificate.
    allow_plaintext: bool,
}

impl Dialer {
    pub(super) fn new(contexts: Contexts) -> Self {
        let tls = client_config(&contexts).map(|config| TlsConnector::from(Arc::new(config)));
        Self { contexts: Arc::new(contexts), tls, require_tls: false, allow_plaintext: false }
    }

    /// Creates the CLI's connector for a node that is about to create or join a cluster. It allows plaintext, because
    /// the node may not have a certificate yet.
    pub(super) fn for_joining_node(contexts: Contexts) -> Self {
        Self { allow_plaintext: true, ..Self::new(contexts) }
    }

    pub(super) fn with_token(token: &Token) -> Result<Self, String> {
        let config = token.client_config().map_err(|err| err.to_string())?;
        let tls = Some(TlsConnector::from(Arc::new(config)));
        Ok(Self { contexts: Arc::default(), tls, require_tls: true, allow_plaintext: false })
    }

    /// Creates a connector to cluster nodes for a CLI that authenticates with an access token. It requires TLS, and
    /// uses only the credentials in `context`, which were issued in exchange for the token.
    pub(super) fn with_only(context: Context) -> Self {
        Self { require_tls: true, ..Self::new(Contexts { all: vec![("token".to_owned(), context)] }) }
    }

    /// Whether the CLI authenticates with a token, or a certificate obtained with one, rather than with the user's
    /// saved credentials.
    pub(super) fn is_for_token(&self) -> bool {
        self.require_tls
    }

    /// Returns the token in the environment, if the certificate that this presents was obtained with it.
    pub(super) fn issuing_token(&self) -> Option<Token> {
        let (token, (name, _)) = (super::enrol::from_environment().ok()??, self.contexts.all.first()?);
        let is_recorded =
            || super::enrol::recorded_context(&token).is_some_and(|(recorded, _)| recorded == *name);
        (self.require_tls || is_recorded()).then_some(token)
    }

    /// Returns a new connector to the nodes, with the CLI user's client certificates reloaded from disk. Returns `None`
    /// if none of them is for the cluster at `address`, or if the current connector authenticates with a token.
    pub(super) fn with_certificate_for(&self, address: &str) -> Option<Self> {
        let reloaded = Contexts::load_preferring(self.contexts.all.first().map(|(name, _)| name.as_str()));
        (!self.require_tls && reloaded.contains_address(address)).then(|| Self::new(reloaded))
    }

    /// Connects to a node. `limit` is the TLS handshake timeout.
    pub(super) async fn connect(self, uri: Uri, limit: Duration) -> io::Result<Stream> {
        let Some(tls) = &self.tls else { return Ok(plaintext(connect_tcp(&uri).await?)) };
        let deadline = Instant::now() + limit;
        let name = ServerName::try_from(NODE_NAME).expect("NODE_NAME is a valid DNS name");
        let (is_local, handshake) = loop {
            let stream = connect_tcp(&uri).await?;
            let (is_local, started) = (is_local_peer(&stream), Instant::now());
            match timeout_at(deadline, tls.connect(name.clone(), stream)).await {
                Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, SLOW_HANDSHAKE)),
                // Retry: a busy node drops a handshake that takes too long, whereas a node without TLS closes immediately.
                Ok(Err(err)) if is_connection_closed(&err) && started.elapsed() > CONNECT_TIMEOUT => {}
                Ok(handshake) => break (is_local, handshake),
            }
        };
        match handshake {
            Ok(stream) => {
                self.check_for_renewal(stream.get_ref().1.peer_certificates().unwrap_or_default(), &uri);
                Ok(TokioIo::new(Either::Right(Box::new(stream))))
            }
            Err(err) => {
                let address = uri.authority().map_or("", |authority| authority.as_str());
                debug!(address, error = %err, "TLS handshake failed: the node has no TLS or its CA is unknown");
                if self.require_tls {
                    return Err(io::Error::other(
                        "the node does not belong to the cluster that issued the token",
                    ));
                }
                match self.contexts.secured_context_for(address).filter(|_| !self.allow_plaintext) {
                    Some(name) if !is_local && is_outside_validity_period(&err) => {
                        Err(io::Error::other(format!(
                            "the node belongs to the secured (mTLS) cluster {name}, but its certificate is expired or not \
                         yet valid: its clock or this machine's is off by days"
                        )))
                    }
                    Some(name) if !is_local => Err(io::Error::other(format!(
                        "failed to verify the node as a member of the secured (mTLS) cluster {name}; if the cluster \
                         was recreated or its certificate authority was rotated twice, run `flotilla context remove \
                         {name}` and get a new token from an admin"
                    ))),
                    Some(_) | None => Ok(plaintext(connect_tcp(&uri).await?)),
                }
            }
        }
    }
}

impl Dialer {
    /// Schedules a renewal of the user's certificate if the cluster has a new CA or the certificate is old. The renewal
    /// runs after the command has finished.
    fn check_for_renewal(&self, chain: &[CertificateDer<'_>], uri: &Uri) {
        // Chain order: the node's certificate; after a rotation, the new CA cross-signed by the old one; the newest CA;
        // other CAs.
        let newest = chain.get(if chain.len() > 2 { 2 } else { 1 });
        let is_known = |newest: &CertificateDer<'_>| {
            let ca_of = |context: &Context| CertificateDer::from_pem_slice(context.authority.as_bytes()).ok();
            self.contexts.all.iter().any(|(_, context)| ca_of(context).is_some_and(|known| known == *newest))
        };
        let address = uri.authority().map(ToString::to_string);
        let is_old = address.as_ref().is_some_and(|address| self.contexts.needs_renewal(address));
        if !self.require_tls && (is_old || newest.is_some_and(|newest| !is_known(newest))) {
            *RENEWAL_ADDRESS.lock().unwrap_or_else(PoisonError::into_inner) = address;
        }
    }
}

/// Address of the node at which to renew the user's certificate, if a renewal is due.
static RENEWAL_ADDRESS: Mutex<Option<String>> = Mutex::new(None);

pub(crate) fn take_renewal_address() -> Option<String> {
    RENEWAL_ADDRESS.lock().unwrap_or_else(PoisonError::into_inner).take()
}

fn is_outside_validity_period(err: &io::Error) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let cause = err.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(
        cause,
        Some(rustls::Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
        ))
    )
}

fn is_connection_closed(err: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(err.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

fn plaintext(stream: TcpStream) -> Stream {
    TokioIo::new(Either::Left(stream))
}

async fn connect_tcp(uri: &Uri) -> io::Result<TcpStream> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let connector = connector.ready().await.map_err(io::Error::other)?;
    match timeout(CONNECT_TIMEOUT, connector.call(uri.clone())).await {
        Ok(connected) => Ok(connected.map_err(io::Error::other)?.into_inner()),
        Err(_) => {
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {CONNECT_TIMEOUT:?}")))
        }
    }
}

/// Whether the peer is on this machine, which rules out an on-path attacker.
fn is_local_peer(stream: &TcpStream) -> bool {
    match (stream.local_addr(), stream.peer_addr()) {
        (Ok(local), Ok(peer)) => local.ip() == peer.ip() || peer.ip().is_loopback(),
        (_, _) => false,
    }
}

fn client_config(contexts: &Contexts) -> Option<ClientConfig> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    let mut certificates = Vec::new();
    for (name, context) in &contexts.all {
        match load_credentials(context, &provider) {
            Ok((ca, client_cert)) => {
                roots.add(ca).ok()?;
                certificates.push(client_cert);
            }
            Err(reason) => {
                tracing::warn!(context = name, error = reason, "failed to load the context's certificate")
            }
        }
    }
    if certificates.is_empty() {
        return None;
    }
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .ok()?
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(ClientCertResolver(certificates)));
    config.alpn_protocols = vec![b"h2".to_vec()];
    Some(config)
}

type ContextCredentials = (CertificateDer<'static>, (Vec<u8>, Arc<CertifiedKey>));

fn load_credentials(context: &Context, provider: &CryptoProvider) -> Result<ContextCredentials, String> {
    let certificate =
        |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|err| err.to_string());
    let ca = certificate(&context.authority)?;
    let key = PrivateKeyDer::from_pem_slice(context.key.as_bytes()).map_err(|err| err.to_string())?;
    let key = provider.key_provider.load_private_key(key).map_err(|err| err.to_string())?;
    let client_cert = CertifiedKey::new(vec![certificate(&context.certificate)?], key);
    let mut root = RootCertStore::empty();
    root.add(ca.clone()).map_err(|err| err.to_string())?;
    let subject = root.subjects().pop().ok_or("its CA certificate has no subject")?;
    Ok((ca, (subject.as_ref().to_vec(), Arc::new(client_cert))))
}

/// The user's client certificates, each with the subject name of its issuing CA. During the handshake the node lists
/// the CAs that it accepts, and the certificate issued by one of them is presented.
#[derive(Debug)]
struct ClientCertResolver(Vec<(Vec<u8>, Arc<CertifiedKey>)>);

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, ca_names: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        // Follow the node's order: it lists its own CA before those of the clusters that it was restored from.
        let issued_by = |name: &&[u8]| self.0.iter().find(|(issuer, _)| issuer == name);
        ca_names.iter().find_map(issued_by).map(|(_, client_cert)| client_cert.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
