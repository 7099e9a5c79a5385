//! Connects to nodes: over TLS with the user's certificate for their cluster, or in clear text where there is none.
//!
//! The certificate of a node says which cluster it belongs to, so the user does not have to. A node that this user
//! knows as a member of a closed cluster is never spoken to in clear text over a network: an attacker in between could
//! ask for it.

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

use crate::context::store::{Context, Contexts};

/// How long resolving a name and the TCP handshake may take. The kernel of a node accepts however busy the node is.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The error for a node that has accepted the connection, and is too slow after that.
pub(super) const SLOW_HANDSHAKE: &str = "the TLS handshake timed out";

pub(super) type Stream = TokioIo<Either<TcpStream, Box<TlsStream<TcpStream>>>>;

/// Connects to nodes, with the certificates that this user has.
#[derive(Clone)]
pub(super) struct Dialer {
    contexts: Arc<Contexts>,
    /// TLS with the certificates of the user; `None` if there are none.
    tls: Option<TlsConnector>,
    /// Whether connections must use TLS, and never fall back to clear text.
    require_tls: bool,
    /// Whether clear text will do even for an address of a known closed cluster: the node may not have joined yet.
    allow_plaintext: bool,
}

impl Dialer {
    pub(super) fn new(contexts: Contexts) -> Self {
        let tls = client_config(&contexts).map(|config| TlsConnector::from(Arc::new(config)));
        Self { contexts: Arc::new(contexts), tls, require_tls: false, allow_plaintext: false }
    }

    /// A dialer for a node that is told which cluster to belong to, and may have no certificate yet.
    pub(super) fn for_joining_node(contexts: Contexts) -> Self {
        Self { allow_plaintext: true, ..Self::new(contexts) }
    }

    pub(super) fn with_token(token: &Token) -> Result<Self, String> {
        let config = token.client_config().map_err(|err| err.to_string())?;
        let tls = Some(TlsConnector::from(Arc::new(config)));
        Ok(Self { contexts: Arc::default(), tls, require_tls: true, allow_plaintext: false })
    }

    /// A dialer with the certificates that the user has by now; `None` if none is for `address`, or a token is used.
    pub(super) fn with_certificate_for(&self, address: &str) -> Option<Self> {
        let reloaded = Contexts::load();
        (!self.require_tls && reloaded.contains_address(address)).then(|| Self::new(reloaded))
    }

    /// Connects to a node. The TLS handshake may take `limit`.
    pub(super) async fn connect(self, uri: Uri, limit: Duration) -> io::Result<Stream> {
        let Some(tls) = &self.tls else { return Ok(plaintext(connect_tcp(&uri).await?)) };
        let deadline = Instant::now() + limit;
        let name = ServerName::try_from(NODE_NAME).expect("it is a name");
        let (is_local, handshake) = loop {
            let stream = connect_tcp(&uri).await?;
            let (is_local, started) = (is_local_peer(&stream), Instant::now());
            match timeout_at(deadline, tls.connect(name.clone(), stream)).await {
                Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, SLOW_HANDSHAKE)),
                // A busy node drops a handshake that takes too long. One without TLS closes at once.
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
                debug!(address, error = %err, "no TLS there, or of no cluster that is known here");
                if self.require_tls {
                    return Err(io::Error::other("it is no node of the cluster that the token is of"));
                }
                match self.contexts.secured_context_for(address).filter(|_| !self.allow_plaintext) {
                    Some(name) if !is_local && is_outside_validity_period(&err) => {
                        Err(io::Error::other(format!(
                            "it is a node of the closed cluster {name}, and its certificate does not hold at the time that this machine \
                         has: one of the two clocks is days off"
                        )))
                    }
                    Some(name) if !is_local => Err(io::Error::other(format!(
                        "it was a node of the closed cluster {name}, and does not show itself as one now; if that was made anew, or \
                         its authority was replaced twice since: `flotilla context remove {name}`, and a new token of an admin"
                    ))),
                    Some(_) | None => Ok(plaintext(connect_tcp(&uri).await?)),
                }
            }
        }
    }
}

impl Dialer {
    /// A cluster that has a new authority, or a certificate that is old: it is renewed when there is time.
    fn check_for_renewal(&self, chain: &[CertificateDer<'_>], uri: &Uri) {
        // The node's own; where an authority follows another, the new one as that has signed it; the newest; others.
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

/// A node that would renew the certificate of this user.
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

/// Whether the other end is on this machine, so that nobody is in between.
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
            Err(reason) => tracing::warn!(context = name, error = reason, "this context cannot be used"),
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
    let subject = root.subjects().pop().ok_or("its authority has no name")?;
    Ok((ca, (subject.as_ref().to_vec(), Arc::new(client_cert))))
}

/// The certificates of the user, each with the name of the authority that issued it. In a handshake the node names its
/// authorities, and the certificate from one of them is shown.
#[derive(Debug)]
struct ClientCertResolver(Vec<(Vec<u8>, Arc<CertifiedKey>)>);

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, ca_names: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        // In the node's order: it names its own CA before those of the clusters that it was restored from.
        let issued_by = |name: &&[u8]| self.0.iter().find(|(issuer, _)| issuer == name);
        ca_names.iter().find_map(issued_by).map(|(_, client_cert)| client_cert.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
