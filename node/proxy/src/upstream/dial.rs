//! Opens one connection to one endpoint: the socket, its options, and the TLS handshake.

use std::{
    future::poll_fn, io, net::SocketAddr, path::Path, pin::pin, sync::Arc, task::Poll, time::Duration,
};

use flotilla_net::{
    address::Address,
    batch::BatchedSocket,
    runtime::{
        clock::{Clock, Expiry, Timer},
        descriptors::{Ceiling, is_shortage},
    },
    socket::self_connect::reject_self_connect,
    stream::Stream,
};
use flotilla_spec::UpstreamProtocol;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::{
    io::Interest,
    net::TcpStream,
    time::{Instant, sleep},
};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::{
    upstream::conn_pool::{DialKey, LocalEndpoint},
    worker_services::Services,
};

/// ALPN protocol ID of HTTP/1.1 (RFC 7301 §6).
const ALPN_HTTP1: &[u8] = b"http/1.1";
/// Delay before retrying a connect to a Unix socket whose listen backlog is full.
const BACKLOG_FULL_DELAY: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Http,
    /// A TCP session offers no ALPN protocol. [`crate::tcp`] sets its socket options later, which saves system calls,
    /// because most sessions end before they matter.
    Session,
}

#[derive(Clone, Copy)]
pub(super) struct SocketOptions {
    pub(super) purpose: Purpose,
    pub(super) ceiling: Ceiling,
}

/// Opens a connection to an upstream endpoint before any request needs it. Returns `None` on failure, which is counted
/// in the metrics.
pub(crate) async fn preconnect(
    services: &Services,
    timer: &Timer,
    until: u64,
    endpoint: &LocalEndpoint,
) -> Option<Stream> {
    let options = SocketOptions { purpose: Purpose::Http, ceiling: services.descriptors.halved() };
    connect(&services.clock, timer, until, (endpoint, None), options, UpstreamProtocol::Auto).await.ok()
}

pub(super) enum AttemptError {
    /// The connection was refused: nothing listens at the endpoint's address.
    Refused,
    /// This machine lacks a resource.
    Shortage,
    /// The source no longer lists the address, so another server may have it.
    Removed,
    Failed,
    Expired(Expiry),
}

pub(super) async fn connect(
    clock: &Clock,
    timer: &Timer,
    until: u64,
    (endpoint, removal): (&LocalEndpoint, Option<&CancellationToken>),
    options: SocketOptions,
    required_protocol: UpstreamProtocol,
) -> Result<Stream, AttemptError> {
    let metrics = &endpoint.app_metrics;
    let start = Instant::now();
    let is_h2_forced = required_protocol == UpstreamProtocol::Http1 && endpoint.is_h2_forced(clock.now());
    let required_protocol = if is_h2_forced {
        UpstreamProtocol::Auto
    } else {
        endpoint.alpn_protocol(required_protocol, clock.now())
    };
    let dialed = async {
        match dial(endpoint, &endpoint.app_metrics.app, options, required_protocol).await {
            Err(error)
                if is_http1_alpn_rejected(required_protocol, &error)
                    && endpoint.try_force_h2(clock.now()) =>
            {
                Box::pin(dial(endpoint, &endpoint.app_metrics.app, options, UpstreamProtocol::Auto)).await
            }
            dialed => dialed,
        }
    };
    let mut removed = removal.map(|removal| Box::pin(removal.cancelled()));
    let mut dialed = pin!(dialed);
    // The removal is polled first, so that a connection which completes after it sends nothing.
    let unless_removed = poll_fn(|cx| match removed.as_mut().map(|removed| removed.as_mut().poll(cx)) {
        Some(Poll::Ready(())) => Poll::Ready(None),
        Some(Poll::Pending) | None => dialed.as_mut().poll(cx).map(Some),
    });
    match clock.timeout_at(timer, until, unless_removed).await.transpose().ok_or(AttemptError::Removed)? {
        Ok(Ok(stream)) => {
            metrics.connects_ok.inc();
            metrics.connect_duration.record(start.elapsed());
            Ok(stream)
        }
        Ok(Err(error)) if is_shortage(&error) => Err(AttemptError::Shortage),
        Ok(Err(error)) => {
            metrics.connects_failed.inc();
            endpoint.forget_protocol();
            tracing::debug!(endpoint = %endpoint.address, %error, "connect failed");
            // A Unix socket does not exist yet while its server is starting.
            let is_refused =
                matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound);
            Err(if is_refused { AttemptError::Refused } else { AttemptError::Failed })
        }
        Err(expired) => {
            metrics.connects_timeout.inc();
            Err(AttemptError::Expired(expired))
        }
    }
}

/// Whether the TLS handshake failed because the upstream endpoint does not accept HTTP/1.1 through ALPN. The proxy
/// offers only HTTP/1.1 for requests that require it, such as protocol upgrades.
fn is_http1_alpn_rejected(required_protocol: UpstreamProtocol, error: &io::Error) -> bool {
    const REFUSED: rustls::Error =
        rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol);
    let tls_error = error.get_ref().and_then(|tls_error| tls_error.downcast_ref::<rustls::Error>());
    required_protocol == UpstreamProtocol::Http1 && tls_error == Some(&REFUSED)
}

async fn dial(
    endpoint: &DialKey,
    app: &Arc<str>,
    options: SocketOptions,
    required_protocol: UpstreamProtocol,
) -> io::Result<Stream> {
    let stream = match &endpoint.address {
        Address::Inet(address) => dial_tcp(*address, endpoint, options).await?,
        Address::Unix(path) => Box::pin(dial_unix(path, options.ceiling)).await?,
    };
    let Some(transport) = &endpoint.settings.transport else { return Ok(stream.into()) };
    let name = super::discovery::server_name(&endpoint.target).unwrap_or(&endpoint.target);
    let tls = transport.tls(name).map_err(io::Error::other)?;
    let Some((mut config, name)) = tls else { return Ok(stream.into()) };
    if options.purpose == Purpose::Session && !config.alpn_protocols.is_empty() {
        Arc::make_mut(&mut config).alpn_protocols.clear();
    } else if required_protocol == UpstreamProtocol::Http1 && config.alpn_protocols != [ALPN_HTTP1] {
        Arc::make_mut(&mut config).alpn_protocols = vec![ALPN_HTTP1.to_vec()];
    }
    // The handshake is boxed, because it is large and most connections have none.
    let stream = Box::pin(TlsConnector::from(config).connect(name, BatchedSocket::from(stream))).await;
    let stream = stream.inspect_err(|error| {
        if !is_http1_alpn_rejected(required_protocol, error) {
            transport.log_handshake_failure(app, &endpoint.target, error);
        }
    })?;
    Ok(Stream::Tls(Box::new(stream.into())))
}

async fn dial_tcp(address: SocketAddr, endpoint: &DialKey, options: SocketOptions) -> io::Result<TcpStream> {
    let socket = open(Domain::for_address(address), Some(Protocol::TCP))?;
    options.ceiling.check(&socket)?;
    if options.purpose == Purpose::Http {
        socket.set_tcp_nodelay(true)?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_notsent_lowat(flotilla_net::stream::UNSENT_BYTES_MAX)?;
        if let Some(keepalive) = &endpoint.keepalive() {
            socket.set_tcp_keepalive(keepalive)?;
        }
    }
    let result = socket.connect(&address.into());
    if let Err(error) = result
        && error.raw_os_error() != Some(libc::EINPROGRESS)
    {
        return Err(error);
    }
    reject_self_connect(&socket, address)?;
    let stream = TcpStream::from_std(socket.into())?;
    let ready = stream.ready(Interest::WRITABLE | Interest::ERROR).await?;
    // A failed socket is also writable, but then always reports an error or hang-up too. Otherwise there is no need to
    // query SO_ERROR.
    if (ready.is_error() || ready.is_write_closed())
        && let Some(error) = stream.take_error()?
    {
        return Err(error);
    }
    Ok(stream)
}

/// Connects to a Unix socket. This completes immediately unless the server's listen backlog is full, in which case
/// connect(2) returns `EAGAIN`. The kernel gives no notification when the backlog has space, so this function retries
/// until the caller drops the future.
///
/// The socket is returned as a `TcpStream`. This works because its addresses and options are never queried, and
/// recv(2), send(2), shutdown(2), splice(2) and epoll(7) behave the same for both socket types.
pub(crate) async fn dial_unix(path: &Path, ceiling: Ceiling) -> io::Result<TcpStream> {
    let address = SockAddr::unix(path)?;
    loop {
        let socket = open(Domain::UNIX, None)?;
        ceiling.check(&socket)?;
        match socket.connect(&address) {
            Ok(()) => return TcpStream::from_std(socket.into()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(BACKLOG_FULL_DELAY).await,
            Err(error) => return Err(error),
        }
    }
}

#[cfg(target_os = "linux")]
fn open(domain: Domain, protocol: Option<Protocol>) -> io::Result<Socket> {
    Socket::new(domain, Type::STREAM.nonblocking(), protocol)
}

#[cfg(not(target_os = "linux"))]
fn open(domain: Domain, protocol: Option<Protocol>) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::STREAM, protocol)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
