//! Connects to nodes: over mTLS with the user's certificate for their cluster; without one, through the local socket of a
//! node on this machine; and otherwise in plaintext.
//!
//! A node's certificate identifies its cluster, so an address is enough to select the user's certificate. For an address
//! that is known to belong to a secured (mTLS) cluster, there is no fallback to plaintext: whoever is on the path, or has
//! taken the port of a stopped node, could force that downgrade.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_api::{
    NODE_NAME, Token,
    local::{self, SocketId},
};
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
    net::{TcpStream, UnixStream},
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tower::{Service as _, ServiceExt as _};
use tracing::debug;

use super::store::{self, Context, Contexts};

/// Timeout for DNS resolution and the TCP handshake when connecting to a node. It can be short, because the node's
/// kernel completes the handshake even if the node is busy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the local socket is looked up, because a reload replaces it.
const SOCKET_ATTEMPTS: usize = 3;
/// The packages create this for the user that they run the node as.
const PACKAGED_DATA_DIR: &str = "/var/lib/flotilla";

pub(super) type Stream = TokioIo<Either<Either<TcpStream, UnixStream>, Box<TlsStream<TcpStream>>>>;

/// Which clusters a command may reach, and with which credentials.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Scope {
    /// Whichever cluster is at the address.
    Any,
    /// The same, or a node that has not joined yet, and so has no certificate although a context lists its address.
    Joining,
    /// Only the cluster of this context, as its user.
    Context(String),
    /// Only the cluster that has issued a token, with no certificate but the token's.
    Token,
    /// Only a node on this machine, through its local socket.
    LocalSocket,
}

/// Connects to nodes using the user's client certificates.
#[derive(Clone)]
pub(super) struct Dialer {
    scope: Scope,
    contexts: Arc<Contexts>,
    /// TLS connector with the user's client certificates; `None` if there are none.
    tls: Option<TlsConnector>,
    /// The name of the context whose certificate was presented last.
    presented: Presented,
}

type Presented = Arc<Mutex<Option<String>>>;

impl Dialer {
    /// Creates a dialer with the saved certificates that `scope` allows.
    pub(super) fn load(scope: Scope) -> Self {
        let contexts = match &scope {
            Scope::Any | Scope::Joining => Contexts::load_default_first(),
            Scope::Context(name) => {
                Contexts { all: Vec::from_iter(store::read(name).map(|it| (name.clone(), it))) }
            }
            Scope::Token | Scope::LocalSocket => Contexts::default(),
        };
        Self::new(scope, contexts)
    }

    fn new(scope: Scope, contexts: Contexts) -> Self {
        let presented = Presented::default();
        let tls =
            client_config(&contexts, presented.clone()).map(|config| TlsConnector::from(Arc::new(config)));
        Self { scope, contexts: Arc::new(contexts), tls, presented }
    }

    pub(super) fn with_token(token: &Token) -> Result<Self, String> {
        let config = token.client_config().map_err(|err| err.to_string())?;
        Ok(Self { tls: Some(TlsConnector::from(Arc::new(config))), ..Self::load(Scope::Token) })
    }

    /// Creates a dialer that uses only the credentials in `context`, which were issued in exchange for a token.
    pub(super) fn with_only(context: Context) -> Self {
        Self::new(Scope::Token, Contexts { all: vec![("token".to_owned(), context)] })
    }

    /// Whether the CLI authenticates with a token, or a certificate obtained with one, rather than with the user's
    /// saved credentials.
    pub(super) fn is_for_token(&self) -> bool {
        self.scope == Scope::Token
    }

    /// Returns the token in the environment, if the certificate that this presents was obtained with it.
    pub(super) fn issuing_token(&self) -> Option<Token> {
        let (token, (name, _)) = (super::enrol::from_environment().ok()??, self.contexts.all.first()?);
        let is_recorded =
            || super::enrol::recorded_context(&token).is_some_and(|(recorded, _)| recorded == *name);
        (self.is_for_token() || is_recorded()).then_some(token)
    }

    /// Returns a new connector to the nodes, with the CLI user's client certificates reloaded from disk. Returns `None`
    /// if none of them is for the cluster at `address`, or if the current connector authenticates with a token.
    pub(super) fn with_certificate_for(&self, address: &str) -> Option<Self> {
        Some(Self::load(self.scope.clone())).filter(|reloaded| reloaded.contexts.contains_address(address))
    }

    /// Returns a dialer for the local socket, to replace a certificate that a node has rejected. There is none if the user
    /// has chosen that certificate, or if it came from a token: the end of that access must show.
    pub(super) fn without_stale_certificate(&self) -> Option<Self> {
        let is_chosen = !matches!(self.scope, Scope::Any | Scope::Joining);
        (!is_chosen && !store::is_from_token(&self.presented()?)).then(|| Self::load(Scope::LocalSocket))
    }

    /// Connects to a node. `limit` is the timeout of the handshakes.
    pub(super) async fn connect(self, uri: Uri, limit: Duration) -> io::Result<Stream> {
        let (deadline, address) = (Instant::now() + limit, uri.authority().map_or("", |it| it.as_str()));
        let mut tls_error = None;
        if let Some(tls) = &self.tls {
            match handshake(tls, &uri, deadline).await? {
                Ok(stream) => {
                    self.check_for_renewal(
                        stream.get_ref().1.peer_certificates().unwrap_or_default(),
                        address,
                    );
                    return Ok(TokioIo::new(Either::Right(Box::new(stream))));
                }
                Err(err) => {
                    debug!(address, error = %err, "TLS handshake failed: the node has no TLS or its CA is unknown");
                    tls_error = Some(err);
                }
            }
        }
        let unverified = |name| Err(unverified_error(name, tls_error.as_ref()));
        let expected = match &self.scope {
            Scope::Token => {
                return Err(io::Error::other(
                    "the node does not belong to the cluster that issued the token",
                ));
            }
            Scope::Context(_) if self.contexts.all.iter().any(|(_, context)| context.is_open) => None,
            Scope::Context(name) => return unverified(name),
            Scope::Any => self.contexts.secured_context_for(address),
            Scope::Joining | Scope::LocalSocket => None,
        };
        let stream = match (connect_without_tls(&uri, deadline).await?, expected) {
            (Either::Left(_), _) if self.scope == Scope::LocalSocket => {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            (Either::Left(stream), None) => Either::Left(stream),
            (Either::Right(local), _) if expected.is_none() || is_trusted_user(local.uid) => {
                Either::Right(local.stream)
            }
            (_, name) => return unverified(name.unwrap_or_default()),
        };
        Ok(TokioIo::new(Either::Left(stream)))
    }

    /// Schedules a renewal of the presented certificate if the cluster has a new CA or the certificate is old. The renewal
    /// runs after the command has finished.
    fn check_for_renewal(&self, chain: &[CertificateDer<'_>], address: &str) {
        let presented = self.presented().filter(|_| !self.is_for_token());
        let Some((name, context)) =
            self.contexts.all.iter().find(|(name, _)| Some(name) == presented.as_ref())
        else {
            return;
        };
        // Chain order: the node's certificate; after a rotation, the new CA cross-signed by the old one; the newest CA;
        // other CAs.
        let newest = chain.get(if chain.len() > 2 { 2 } else { 1 });
        let has_new_ca = newest != CertificateDer::from_pem_slice(context.authority.as_bytes()).ok().as_ref();
        // A node at another address may belong to a trial restore.
        if context.addresses.iter().any(|known| known == address)
            && (has_new_ca || store::needs_renewal(name))
        {
            *RENEWAL.lock().unwrap_or_else(PoisonError::into_inner) =
                Some((name.clone(), address.to_owned()));
        }
    }

    fn presented(&self) -> Option<String> {
        self.presented.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// The context whose certificate is due for renewal, and the address of the node at which to renew it.
static RENEWAL: Mutex<Option<(String, String)>> = Mutex::new(None);

pub(crate) fn take_renewal() -> Option<(String, String)> {
    RENEWAL.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Whether the node at `address` runs on this machine.
pub(crate) async fn is_local(address: &str) -> bool {
    let Ok(uri) = format!("http://{address}").parse() else { return false };
    connect_tcp(&uri).await.is_ok_and(|stream| local::is_local(&stream))
}

/// The outer error means that the node is unreachable, and the inner one that it has no trusted certificate.
async fn handshake(
    tls: &TlsConnector,
    uri: &Uri,
    deadline: Instant,
) -> io::Result<io::Result<TlsStream<TcpStream>>> {
    let name = ServerName::try_from(NODE_NAME).expect("NODE_NAME is a valid DNS name");
    loop {
        let (stream, started) = (connect_tcp(uri).await?, Instant::now());
        match timeout_at(deadline, tls.connect(name.clone(), stream)).await.map_err(|_| slow_handshake())? {
            // Retry: a busy node drops a handshake that takes too long, whereas a node without TLS closes immediately.
            Err(err) if is_connection_closed(&err) && started.elapsed() > CONNECT_TIMEOUT => {}
            handshake => return Ok(handshake),
        }
    }
}

/// Connects through the node's local socket if it is on this machine and allows this user, and otherwise over TCP.
async fn connect_without_tls(
    uri: &Uri,
    deadline: Instant,
) -> io::Result<Either<TcpStream, local::Connection>> {
    for _ in 0..SOCKET_ATTEMPTS {
        let stream = connect_tcp(uri).await?;
        if !local::is_local(&stream) {
            return Ok(Either::Left(stream));
        }
        let connect = async { Some(SocketId::query(stream).await?.connect().await) };
        match timeout_at(deadline, connect).await.map_err(|_| slow_handshake())? {
            Some(Ok(Some(connection))) => return Ok(Either::Right(connection)),
            Some(Ok(None)) => break,
            Some(Err(err)) => debug!(error = %err, "failed to connect to the local socket"),
            // A process that is being replaced closes the connection without a response.
            None => debug!("the address has no local socket"),
        }
    }
    connect_tcp(uri).await.map(Either::Left)
}

/// Whether a process of `uid` may stand in for a node that a context expects.
fn is_trusted_user(uid: u32) -> bool {
    let is_packaged_user = || fs::metadata(PACKAGED_DATA_DIR).is_ok_and(|directory| directory.uid() == uid);
    uid == 0 || uid == rustix::process::geteuid().as_raw() || is_packaged_user()
}

fn unverified_error(context: &str, tls_error: Option<&io::Error>) -> io::Error {
    io::Error::other(match tls_error.is_some_and(is_outside_validity_period) {
        true => format!(
            "the node belongs to the secured (mTLS) cluster {context}, but its certificate is expired or not yet valid: \
             its clock or this machine's is off by days"
        ),
        false => format!(
            "failed to verify the node as a member of the secured (mTLS) cluster {context}; choose another `--context`, \
             wait for a restore that is under way, or get a new token from an admin if the cluster was recreated or its \
             certificate authority was rotated twice"
        ),
    })
}

/// A node has accepted the TCP connection, but has not completed a handshake in time.
#[derive(Debug)]
pub(super) struct SlowHandshake;

impl std::fmt::Display for SlowHandshake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the handshake timed out")
    }
}

impl std::error::Error for SlowHandshake {}

fn slow_handshake() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, SlowHandshake)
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

fn client_config(contexts: &Contexts, presented: Presented) -> Option<ClientConfig> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    let mut certificates = Vec::new();
    for (name, context) in &contexts.all {
        match load_credentials(context, &provider) {
            Ok((ca, (issuer, key))) => {
                roots.add(ca).ok()?;
                certificates.push((name.clone(), issuer, key));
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
        .with_client_cert_resolver(Arc::new(ClientCertResolver { certificates, presented }));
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

/// The user's client certificates, each with its context and the subject name of its CA. During the handshake the node lists
/// the CAs that it accepts, and the certificate issued by one of them is presented.
#[derive(Debug)]
struct ClientCertResolver {
    certificates: Vec<(String, Vec<u8>, Arc<CertifiedKey>)>,
    presented: Presented,
}

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, ca_names: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        // Follow the node's order: it lists its own CA before those of the clusters that it was restored from.
        let issued_by = |name: &&[u8]| self.certificates.iter().find(|(_, issuer, _)| issuer == name);
        let (context, _, key) = ca_names.iter().find_map(issued_by)?;
        *self.presented.lock().unwrap_or_else(PoisonError::into_inner) = Some(context.clone());
        Some(key.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
