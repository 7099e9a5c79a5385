//! Accepts connections on the admin port. If a certificate is configured, the port serves both TLS and plain HTTP,
//! detected by the first byte, so that health checks and local clients need no change.
//!
//! Some load balancers begin their checks with a PROXY header. It is skipped: the address in it is never trusted.

use std::{
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::serve::Listener;
use flotilla_proxy::{ProxyHeaderLength, proxy_header_length};
use flotilla_raft_store::Object;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, TryMaybeDone},
};
use rustls::{
    ServerConfig,
    crypto::aws_lc_rs,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::either::Either;

use crate::api::context::NodeContext;

/// The content type of a TLS handshake record (RFC 8446 §5.1). No HTTP request starts with it.
const HANDSHAKE: u8 = 22;
/// How long a PROXY header or a TLS handshake may take before the connection is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// More than any PROXY header that the proxy accepts.
const PEEK_BYTES: usize = 4200;
/// Peeking returns at once while any bytes are queued, so the rest of a split header is polled for.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);

type Stream = Either<TcpStream, Box<TlsStream<TcpStream>>>;

pub(crate) struct AdminListener {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
}

/// A connection to the admin HTTP port. The TLS handshake runs on first use, in the connection's own task, so that a
/// slow client does not delay others.
pub(crate) struct AdminStream {
    stream: TryMaybeDone<BoxFuture<'static, io::Result<Stream>>>,
}

/// Resolves the admin listener's TLS certificate by name among the cluster's certificates. The lookup runs on each
/// handshake, so that an import or a renewal takes effect immediately.
struct FleetCertificate(NodeContext);

impl AdminListener {
    pub(super) fn new(listener: TcpListener, shared: &NodeContext) -> Result<Self, rustls::Error> {
        let tls = shared.config.admin_certificate.is_some().then(|| {
            let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(FleetCertificate(shared.clone())));
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            Ok::<_, rustls::Error>(TlsAcceptor::from(Arc::new(config)))
        });
        Ok(Self { listener, tls: tls.transpose()? })
    }
}

impl Listener for AdminListener {
    type Io = AdminStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (AdminStream, SocketAddr) {
        let (stream, remote) = Listener::accept(&mut self.listener).await;
        let stream = TryMaybeDone::Future(detect_protocol(stream, self.tls.clone()).boxed());
        (AdminStream { stream }, remote)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

async fn skip_proxy_header(stream: &mut TcpStream) -> io::Result<()> {
    let mut bytes = vec![0; PEEK_BYTES];
    loop {
        let count = stream.peek(&mut bytes).await?;
        match proxy_header_length(&bytes[..count]) {
            ProxyHeaderLength::Complete(length) => {
                return stream.read_exact(&mut bytes[..length]).await.map(drop);
            }
            ProxyHeaderLength::Incomplete if count > 0 => tokio::time::sleep(PEEK_INTERVAL).await,
            ProxyHeaderLength::Incomplete | ProxyHeaderLength::Absent => return Ok(()),
        }
    }
}

async fn detect_protocol(mut stream: TcpStream, tls: Option<TlsAcceptor>) -> io::Result<Stream> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    tokio::time::timeout(HANDSHAKE_TIMEOUT, skip_proxy_header(&mut stream)).await??;
    let Some(tls) = tls else { return Ok(Either::Left(stream)) };
    stream.peek(&mut first).await?;
    if first[0] != HANDSHAKE {
        return Ok(Either::Left(stream));
    }
    stream.set_nodelay(true)?;
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
    Ok(Either::Right(Box::new(stream)))
}

impl fmt::Debug for FleetCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FleetCertificate")
    }
}

impl ResolvesServerCert for FleetCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        certified_key(&self.0)
    }
}

/// Returns `[admin] certificate`, unless a team owns it: the private key exposes admin tokens, and any team can import a
/// certificate under an unused name.
pub(crate) fn certified_key(shared: &NodeContext) -> Option<Arc<CertifiedKey>> {
    let name = shared.config.admin_certificate.as_ref()?;
    let object = Object::Certificate(name.clone());
    let is_team_owned = shared.fleet().is_some_and(|fleet| fleet.teams.owner(&object).is_some());
    shared.secrets.certificates().get(name).filter(|_| !is_team_owned)?.key().cloned()
}

impl AdminStream {
    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Stream>>> {
        if matches!(self.stream, TryMaybeDone::Future(_)) {
            ready!(self.stream.poll_unpin(context))?;
        }
        match &mut self.stream {
            TryMaybeDone::Done(stream) => Poll::Ready(Ok(Pin::new(stream))),
            TryMaybeDone::Future(_) | TryMaybeDone::Gone => {
                Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
            }
        }
    }
}

impl AsyncRead for AdminStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_stream(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for AdminStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_stream(context))?.poll_write(context, bytes)
    }

    // Nothing has been written before the handshake, and server shutdown must not wait for an idle client.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            TryMaybeDone::Done(stream) => Pin::new(stream).poll_flush(context),
            TryMaybeDone::Future(_) | TryMaybeDone::Gone => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.stream {
            TryMaybeDone::Done(stream) => Pin::new(stream).poll_shutdown(context),
            TryMaybeDone::Future(_) | TryMaybeDone::Gone => Poll::Ready(Ok(())),
        }
    }
}
