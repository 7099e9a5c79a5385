//! Accepts connections on the cluster port. The first byte distinguishes TLS, plaintext and the query for
//! the local socket, whose connections are accepted here too.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use flotilla_api::local::{self, SocketId};
use flotilla_raft_store::Timestamp;
use futures_util::{FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use rustls::pki_types::CertificateDer;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    time::{Sleep, sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::either::Either;
use tonic::transport::server::Connected;
use tracing::debug;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::authz::AuthzLayer;
use crate::security::{
    Credentials,
    caller::{ClientCredentials, ConnectionInfo, is_privileged},
    identity::{Identity, digest},
    not_after_secs,
    preauth_limits::{Permit, UNAUTHENTICATED_TIMEOUT},
    verify::ChainVerifier,
};

/// The content type of the record that starts a TLS handshake (RFC 8446 §5.1). Plaintext HTTP/2 starts with the `P` of
/// its preface.
const TLS_HANDSHAKE_RECORD: u8 = 22;
/// Timeout for a connection to the cluster port, from accept to the end of its handshake. The connection is closed when
/// it expires.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes on the cluster port, whose callers are not identified yet. Further
/// connections wait in the listen backlog.
const HANDSHAKES_MAX: usize = 1_024;

/// A connection that is ready for RPCs: its TLS handshake, if any, is complete.
pub(crate) struct AcceptedStream {
    stream: Either<Either<TcpStream, UnixStream>, Box<TlsStream<TcpStream>>>,
    connection: ConnectionInfo,
    /// The connection-limit permit and the deadline of an unauthenticated API connection; `None` if the caller is
    /// authenticated.
    preauth: Option<PreauthGuard>,
}

/// Holds an unauthenticated connection's permit under the limit on such connections, and the deadline at which the
/// connection is closed.
struct PreauthGuard {
    _permit: Permit,
    deadline: Pin<Box<Sleep>>,
}

/// Accepts connections on the cluster port, and yields each once its TLS handshake, if any, is complete. A slow
/// handshake does not block the others.
pub(crate) fn incoming(
    listener: TcpListener,
    authz: AuthzLayer,
) -> io::Result<impl Stream<Item = io::Result<AcceptedStream>>> {
    let socket = SocketId(rand::random());
    let acceptor =
        Acceptor { listener, socket, local: socket.listen()?, authz, handshakes: FuturesUnordered::new() };
    Ok(futures_util::stream::unfold(acceptor, Acceptor::next))
}

struct Acceptor {
    listener: TcpListener,
    socket: SocketId,
    local: UnixListener,
    authz: AuthzLayer,
    handshakes: FuturesUnordered<BoxFuture<'static, Option<AcceptedStream>>>,
}

impl Acceptor {
    async fn next(mut self) -> Option<(io::Result<AcceptedStream>, Self)> {
        loop {
            // Cancel-safe: a connection is either accepted or stays in the backlog, and pending handshakes stay in the set.
            tokio::select! {
                accepted = self.listener.accept(), if self.handshakes.len() < HANDSHAKES_MAX => match accepted {
                    Ok((stream, remote)) => self.start_handshake(stream, remote),
                    Err(err) => return Some((Err(err), self)),
                },
                accepted = self.local.accept() => match accepted {
                    Ok((client, _)) => if let Some(conn) = self.admit_local(&client) {
                        return Some((Ok(conn), self));
                    },
                    Err(err) => return Some((Err(err), self)),
                },
                Some(conn) = self.handshakes.next() => if let Some(conn) = conn {
                    return Some((Ok(conn), self));
                },
            }
        }
    }

    fn admit_local(&self, client: &UnixStream) -> Option<AcceptedStream> {
        let admitted = local::admit(client, is_privileged);
        let local::Connection { stream, uid } =
            admitted.inspect_err(|err| debug!(error = %err, "failed to admit a local client")).ok()??;
        // The audit log then shows on which machine root was.
        let own = self.authz.shared.config.cluster_advertise.parse();
        let remote = own.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        let connection = ConnectionInfo { remote, credentials: ClientCredentials::Local { uid } };
        Some(AcceptedStream { stream: Either::Left(Either::Right(stream)), connection, preauth: None })
    }

    fn start_handshake(&mut self, stream: TcpStream, remote: SocketAddr) {
        if let Some(permit) = Permit::acquire_handshake(remote.ip()) {
            self.handshakes.push(
                handshake_and_authenticate(stream, remote, permit, self.socket, self.authz.clone()).boxed(),
            );
        }
    }
}

async fn handshake_and_authenticate(
    stream: TcpStream,
    remote: SocketAddr,
    permit: Permit,
    socket: SocketId,
    authz: AuthzLayer,
) -> Option<AcceptedStream> {
    let conn = match timeout(HANDSHAKE_TIMEOUT, handshake(stream, remote, socket, &authz.shared.credentials))
        .await
    {
        Ok(Ok(conn)) => conn?,
        Ok(Err(err)) => {
            debug!(%remote, error = %err, "connection failed during the handshake");
            return None;
        }
        Err(_) => {
            debug!(%remote, "handshake timed out");
            return None;
        }
    };
    if authz.is_trusted(&conn.connection) {
        return Some(conn);
    }
    let Some(_permit) = permit.acquire_unauthenticated() else {
        debug!(%remote, "too many unauthenticated connections");
        return None;
    };
    Some(AcceptedStream {
        preauth: Some(PreauthGuard { _permit, deadline: Box::pin(sleep(UNAUTHENTICATED_TIMEOUT)) }),
        ..conn
    })
}

/// Returns `None` if the client only needed the name of the local socket.
async fn handshake(
    stream: TcpStream,
    remote: SocketAddr,
    socket: SocketId,
    credentials: &Credentials,
) -> io::Result<Option<AcceptedStream>> {
    // Without this a response, which consists of several frames, waits 40 ms for the peer's delayed ACK.
    stream.set_nodelay(true)?;
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] == local::QUERY[0] {
        return socket.publish(stream).await.map(|()| None);
    }
    if first[0] != TLS_HANDSHAKE_RECORD {
        let connection = ConnectionInfo { remote, credentials: ClientCredentials::Anonymous };
        return Ok(Some(AcceptedStream {
            stream: Either::Left(Either::Left(stream)),
            connection,
            preauth: None,
        }));
    }
    let identity = credentials
        .identity()
        .ok_or_else(|| io::Error::other("the client uses TLS, but this node has no certificate"))?;
    let stream = TlsAcceptor::from(identity.server.clone()).accept(stream).await?;
    let credentials = match stream.get_ref().1.peer_certificates().and_then(<[_]>::split_first) {
        Some((certificate, intermediates)) => certificate_credentials(&identity, certificate, intermediates)?,
        None => ClientCredentials::Anonymous,
    };
    let connection = ConnectionInfo { remote, credentials };
    Ok(Some(AcceptedStream { stream: Either::Right(Box::new(stream)), connection, preauth: None }))
}

fn certificate_credentials(
    identity: &Arc<Identity>,
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> io::Result<ClientCredentials> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(io::Error::other)?;
    let now = rustls::pki_types::UnixTime::now();
    let verifier = ChainVerifier::new(&identity.certificates.authorities).map_err(io::Error::other)?;
    Ok(ClientCredentials::Certificate {
        key: digest(parsed.public_key().raw),
        is_node: verifier.verify_chain(certificate, intermediates, now).is_ok(),
        not_after: Timestamp(not_after_secs(&parsed).saturating_mul(1000)),
    })
}

impl Connected for AcceptedStream {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.connection.clone()
    }
}

impl AsyncRead for AcceptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(preauth) = &mut self.preauth
            && preauth.deadline.as_mut().poll(context).is_ready()
        {
            // Return EOF, as if the client had closed the connection.
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for AcceptedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }
}
