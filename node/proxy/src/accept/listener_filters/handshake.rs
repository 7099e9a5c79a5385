//! The downstream TLS handshake, and SNI inspection for TLS passthrough.

use std::{fmt, io, rc::Rc};

use bytes::{Bytes, BytesMut};
use flotilla_net::{
    batch::BatchedSocket,
    close::CloseReason,
    runtime::clock::{Expiry, Timer},
    stream::Stream,
};
use flotilla_rules::{connection_info::TlsSession, model::Protocol};
use flotilla_spec::TlsVersion;
use rustls::{HandshakeKind, ProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::StartHandshake;

use super::hello;
use crate::{
    accept::client_hello::{self, PeekResult},
    generation::outcome::Refusal,
    port::ServerName,
    tls::failure::{FailureReason, HandshakeFailure},
    worker::{
        Worker,
        admit::reject,
        connection_info::DownstreamInfo,
        generation::WorkerConfig,
        port::{LocalBinding, LocalPort},
        shared_connection::ConnectionGuard,
        tls_client::TlsClient,
    },
};

/// The ClientHello of a connection whose TLS is passed through to the upstream.
pub(super) struct PeekedHello {
    pub(super) name: Option<String>,
    /// All bytes read from the client while looking for the TLS ClientHello.
    pub(super) read: Bytes,
}

/// A failure to read a client's TLS ClientHello: the reason, and the bytes read so far.
pub(super) struct PeekError {
    pub(super) close_reason: CloseReason,
    pub(super) read: Bytes,
    /// Whether the client is still connected after the proxy failed to read a TLS ClientHello from it. This is true if
    /// the client sent something else, or did not complete the ClientHello in time.
    pub(super) is_open: bool,
}

pub(super) async fn peek_server_name(
    worker: &Worker,
    timer: &Timer,
    stream: &TcpStream,
) -> Result<PeekedHello, PeekError> {
    let mut read = BytesMut::zeroed(client_hello::HELLO_BYTES_MAX);
    let mut length = 0;
    let peek = async {
        loop {
            stream.readable().await?;
            match stream.try_read(&mut read[length..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => length += n,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => return Err(error),
            }
            match client_hello::peek(&read[..length]) {
                Ok(PeekResult::Incomplete) => {}
                Ok(PeekResult::Complete(name)) => return Ok(name),
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }
        }
    };
    let deadline = worker.clock.after(worker.shared.handshake_limits.hello_timeout);
    let result = worker.clock.timeout_at(timer, deadline, Box::pin(peek)).await;
    let read = Bytes::copy_from_slice(&read[..length]);
    match result {
        Ok(Ok(name)) => Ok(PeekedHello { name, read }),
        Ok(Err(error)) => {
            tracing::debug!(%error, "failed to read the ClientHello");
            Err(PeekError {
                close_reason: CloseReason::ClientReset,
                read,
                is_open: error.kind() == io::ErrorKind::InvalidData,
            })
        }
        Err(expired) => {
            if expired == Expiry::Deadline {
                worker.limit_metrics.tls_handshake_timeout.inc();
            }
            Err(PeekError { close_reason: expired.into(), read, is_open: expired == Expiry::Deadline })
        }
    }
}

/// The result of a successful TLS handshake with a client.
pub(super) struct Negotiated {
    pub(super) binding: Rc<LocalBinding>,
    pub(super) worker_config: Rc<WorkerConfig>,
    pub(super) stream: Stream,
    pub(super) tls: TlsSession,
    pub(super) tls_client: Rc<TlsClient>,
}

/// Performs the TLS handshake with a client. `initial` is the configuration of the app that serves the port, or of any
/// one of the apps that share it. Returns `None` if the handshake failed, which is counted in the metrics.
pub(super) async fn accept_tls(
    worker: &Worker,
    timer: &Timer,
    port: &Rc<LocalPort>,
    initial: &WorkerConfig,
    client: &DownstreamInfo,
    stream: TcpStream,
    guard: &mut ConnectionGuard,
) -> Option<Negotiated> {
    let deadline = worker.clock.after(port.limits(worker).handshake_timeout);
    let hello_deadline = worker.clock.after(worker.shared.handshake_limits.hello_timeout).min(deadline);
    let mut progress = HandshakeProgress { guard, deadline, server_name: None, worker_config: None };
    // Box the future, so that no handshake state stays in the task of a session that may live for days.
    let handshake = Box::pin(negotiate(worker, timer, port, initial, client, stream, &mut progress));
    let result = worker.clock.timeout_at(timer, hello_deadline, handshake).await;
    let HandshakeProgress { server_name, worker_config, .. } = progress;
    let app = worker_config.as_deref().or_else(|| port.has_sole_app().then_some(initial));
    let metrics = app.and_then(|app| app.tls.as_deref());
    let record = |reason: FailureReason, error: &dyn fmt::Display| {
        if let Some(stats) = app.and_then(|app| app.stats.as_ref()) {
            stats.record_refusal(Refusal::of_handshake(reason));
        }
        let (app, server_name) = (app.map(|app| &app.local.generation.config.app), server_name.as_deref());
        let failure = HandshakeFailure {
            app,
            port: port.listener.port,
            client: client.peer,
            server_name,
            reason,
            error,
        };
        worker.handshake_failures.record(worker.clock.now(), &failure);
    };
    let close_reason = match result {
        Ok(Ok((binding, stream, tls, tls_client))) => {
            metrics.inspect(|metrics| match tls.version {
                Some(TlsVersion::V13) => metrics.ok_v13.inc(),
                Some(TlsVersion::V12) | None => metrics.ok_v12.inc(),
            });
            let tls = TlsSession { name: server_name, ..tls };
            return Some(Negotiated { binding, worker_config: worker_config?, stream, tls, tls_client });
        }
        Ok(Err(HandshakeError::Failed(error))) => {
            record(FailureReason::from_error(&error), &error);
            metrics.inspect(|metrics| metrics.failed.inc());
            CloseReason::ClientReset
        }
        Ok(Err(HandshakeError::UnknownName)) => {
            record(FailureReason::UnknownServerName, &"no app on this port serves the server name");
            metrics.inspect(|metrics| metrics.failed.inc());
            CloseReason::ClientReset
        }
        Ok(Err(HandshakeError::AlreadyHandled)) => CloseReason::ClientReset,
        Err(expired) => {
            record(FailureReason::Timeout, &"the client did not complete the handshake in time");
            metrics.inspect(|metrics| metrics.timeout.inc());
            worker.limit_metrics.tls_handshake_timeout.inc();
            expired.into()
        }
    };
    guard.set_close_reason(close_reason);
    None
}

/// State collected so far during a client's TLS handshake. It remains available after a failure or timeout.
struct HandshakeProgress<'a> {
    guard: &'a ConnectionGuard,
    /// The deadline for the whole handshake, before the app is known.
    deadline: u64,
    server_name: Option<String>,
    worker_config: Option<Rc<WorkerConfig>>,
}

/// Why a client's TLS handshake did not result in a connection to serve.
enum HandshakeError {
    Failed(io::Error),
    UnknownName,
    /// The TLS connection needs no further handling. Either it only served an ACME challenge, or admission control has
    /// already rejected the connection and counted the rejection.
    AlreadyHandled,
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> HandshakeError {
        HandshakeError::Failed(error)
    }
}

async fn negotiate(
    worker: &Worker,
    timer: &Timer,
    port: &Rc<LocalPort>,
    initial: &WorkerConfig,
    client: &DownstreamInfo,
    stream: TcpStream,
    progress: &mut HandshakeProgress<'_>,
) -> Result<(Rc<LocalBinding>, Stream, TlsSession, Rc<TlsClient>), HandshakeError> {
    let accepted = hello::read(&stream, initial.shared.protocol == Protocol::Http).await?;
    worker.clock.set(timer, progress.deadline);
    let hello = StartHandshake::from_parts(accepted, BatchedSocket::from(stream));
    progress.server_name = hello.client_hello().server_name().map(str::to_owned);
    if let Some(settings) = worker.shared.acme_challenges.tls_config(&hello.client_hello()) {
        // The certificate is the challenge response, and no application data follows (RFC 8737 §3).
        hello.into_stream(settings).await?;
        return Err(HandshakeError::AlreadyHandled);
    }
    if let Some((domains, demand, wait)) =
        progress.server_name.as_deref().and_then(|name| port.demand(name, client.peer.ip()))
    {
        // The wait is not the client's time.
        progress.deadline = worker.clock.after(port.limits(worker).handshake_timeout.saturating_add(wait));
        worker.clock.set(timer, progress.deadline);
        Box::pin(domains.acquire(demand, wait)).await;
    }
    let local = || Some(client.local.or_else(|| hello.io.tcp().local_addr().ok())?.ip());
    let name = ServerName::new(progress.server_name.as_deref(), local);
    let Some(binding) = port.for_handshake(name) else {
        worker.limit_metrics.unclaimed_host.inc();
        send_unrecognized_name(hello.io.tcp());
        return Err(HandshakeError::UnknownName);
    };
    let worker_config = progress.worker_config.insert(binding.choose_for_host(
        worker,
        client.split_key(worker, initial),
        progress.server_name.as_deref(),
    ));
    let unassigned = worker_config.shared.protocol.is_http().then(|| port.unassigned_share(name)).flatten();
    // The requests may be for other apps, whose clients neither the timeout nor the client policy of this one may reject.
    let policies = if unassigned.is_some() {
        let bindings = port.listener.bindings.load_full().zip(progress.server_name.as_deref());
        bindings.and_then(|(bindings, host)| bindings.hosts.shared_policies(host)).unwrap_or_default()
    } else {
        let own_deadline = worker.clock.after(worker_config.local.generation.config.timeouts.tls_handshake);
        worker.clock.set(timer, own_deadline.min(progress.deadline));
        Vec::new()
    };
    let tls = worker_config.shared.tls().ok_or(HandshakeError::UnknownName)?;
    let settings = tls.for_policies(&policies).map_err(io::Error::other)?;
    if let Some(shared) = progress.guard.shared()
        && let Err(reason) =
            shared.admit_handshake(worker, &binding, worker_config, client.peer, unassigned).await
    {
        reject(worker, worker_config, hello.io.tcp(), client.peer, reason);
        return Err(HandshakeError::AlreadyHandled);
    }
    flotilla_net::runtime::heavy::next_slice().await;
    let server = settings.server(hello.client_hello().named_groups().unwrap_or_default(), name.address());
    let stream = hello.into_stream(server).await?;
    let (_, session) = stream.get_ref();
    let version = match session.protocol_version() {
        Some(ProtocolVersion::TLSv1_3) => TlsVersion::V13,
        Some(_) | None => TlsVersion::V12,
    };
    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    if session.handshake_kind() == Some(HandshakeKind::Resumed) {
        // Verify again, because a session ticket may outlive the client certificate.
        settings.policy.verify(&chain).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        if let Some(metrics) = &worker_config.tls {
            metrics.resumed.inc();
        }
    }
    let peer_certificate = chain.first().map(|leaf| leaf.as_ref().into());
    let suite = session.negotiated_cipher_suite().map(|suite| suite.suite().into());
    // A resumed session of TLS 1.2 does not tell its group.
    let group = session.negotiated_key_exchange_group();
    let groups = if group.is_some() { group.as_slice() } else { settings.groups() };
    let algorithms = flotilla_spec::tls_algorithms::Algorithms::of(
        suite.into_iter().chain(groups.iter().map(|group| group.name().into())),
    );
    let tls_client =
        TlsClient::register(worker, &binding.shared, &settings.policy, (version, algorithms), chain);
    let tls = TlsSession {
        alpn: session.alpn_protocol().map(<[u8]>::to_vec),
        version: Some(version),
        cipher: session.negotiated_cipher_suite().map(|suite| suite.suite()),
        name: None,
        peer_certificate,
    };
    Ok((binding, Stream::Tls(Box::new(stream.into())), tls, tls_client))
}

/// Sends the fatal alert `unrecognized_name` (112, RFC 6066 §3). Best effort: the few bytes fit in the empty send buffer.
pub(super) fn send_unrecognized_name(stream: &TcpStream) {
    const UNRECOGNIZED_NAME: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];
    let _best_effort = stream.try_write(&UNRECOGNIZED_NAME);
}
