//! Accepts QUIC connections for HTTP/3, from the first packet to the end of the handshake.
//!
//! Each worker has its own QUIC endpoint for each port, on that worker's UDP socket. Admission control uses the same
//! code as TCP. All connections share the sockets, so a closing port waits for them to finish.

use std::{
    cell::{Cell, RefCell},
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    pin::Pin,
    rc::Rc,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use aws_lc_rs::{hmac, rand::SystemRandom};
use flotilla_net::{
    close::CloseReason,
    runtime::{clock::Expiry, task::spawn_detached},
};
use flotilla_rules::connection_info::TlsSession;
use flotilla_spec::TlsVersion;
use quinn::{
    Connecting, Connection, ConnectionError, EndpointConfig, Incoming, crypto::rustls::HandshakeData,
};
use rustls::pki_types::CertificateDer;
use tokio::{sync::Notify, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    http::{
        h3::{self, error_code},
        worker::HttpWorker,
    },
    port::{ListenerState, ServerName},
    quic::{
        connection_id::{CidGenerator, Owner},
        endpoint::random_secret,
        hot_restart::OldProcesses,
        socket::{DatagramRouter, LocalRuntime, WorkerSocket},
        windows::StreamWindow,
    },
    tls::{
        Tls,
        failure::{FailureReason, HandshakeFailure},
    },
    worker::{
        Worker, admit,
        connection_info::{self, DownstreamInfo},
        generation::WorkerConfig,
        port::{ListenerRef, LocalPort},
        shared_connection::ConnectionGuard,
        tls_client::TlsClient,
    },
};

mod hello;

use hello::ConfigSelector;

/// Number of concurrent handshakes per worker and port at which new clients get a Retry packet to validate their
/// address (RFC 9000 §8.1.2). This costs them a round trip, and keeps out spoofed addresses.
const RETRY_THRESHOLD: usize = 256;
/// How long HTTP/3 requests may continue after their port stops accepting connections. The port cannot be reused until
/// they end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a closed QUIC endpoint waits for its final packets to be sent and its socket to be released.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between two QUIC stateless resets. It is short, because after a crash every client needs one.
const MIN_RESET_INTERVAL: Duration = Duration::from_millis(1);

/// Derives the stateless reset key (RFC 9000 §10.3). It must survive a restart, so that the new process can reset the
/// connections of the old one. It is derived from the configured secret, or else from the port's TLS private key.
fn reset_key(worker: &Worker, listener: &ListenerState) -> hmac::Key {
    let port_private_key = || {
        let bindings = listener.bindings.load();
        let active = bindings.as_ref()?.first.active.load_full()?;
        Some(active.tls()?.key_digest.as_ref()?.reveal().to_vec())
    };
    let configured = worker.shared.reset_secret.get().map(|secret| secret.reveal().to_vec());
    let secret = configured
        .or_else(port_private_key)
        .unwrap_or_else(|| random_secret::<32>(&SystemRandom::new()).to_vec());
    let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"flotilla stateless reset");
    hmac::Key::new(hmac::HMAC_SHA256, key.as_ref())
}

/// The QUIC endpoint of one worker for one port. It outlives the accept task, because it carries all connections.
pub(crate) struct Endpoint {
    quinn: RefCell<Option<quinn::Endpoint>>,
    socket: Weak<WorkerSocket>,
    clients: Rc<ClientCounts>,
}

/// Connection counts of a QUIC endpoint.
#[derive(Default)]
struct ClientCounts {
    /// Number of QUIC connections whose handshake is in progress.
    handshaking: Cell<usize>,
    /// Number of all connections of the QUIC endpoint, including those still in their handshake.
    total: Cell<usize>,
    /// Notified when the last connection of the QUIC endpoint has closed.
    all_closed: Notify,
}

/// A guard that counts one QUIC connection in its endpoint's [`ClientCounts`] until it is dropped.
struct ClientGuard {
    clients: Rc<ClientCounts>,
    is_handshaking: bool,
}

impl ClientGuard {
    fn new(clients: &Rc<ClientCounts>) -> ClientGuard {
        clients.handshaking.update(|n| n + 1);
        clients.total.update(|n| n + 1);
        ClientGuard { clients: Rc::clone(clients), is_handshaking: true }
    }

    fn finish_handshake(&mut self) {
        if std::mem::take(&mut self.is_handshaking) {
            self.clients.handshaking.update(|n| n - 1);
        }
    }
}

impl Drop for ClientGuard {
    fn drop(&mut self) {
        self.finish_handshake();
        self.clients.total.update(|n| n - 1);
        if self.clients.total.get() == 0 {
            self.clients.all_closed.notify_one();
        }
    }
}

impl Endpoint {
    /// Creates a worker's QUIC endpoint for a port. `old_processes` returns the channels to the processes that owned the
    /// sockets before a hot restart.
    pub(crate) fn open(
        worker: &Worker,
        listener: &ListenerState,
        socket: UdpSocket,
        old_processes: impl FnOnce() -> OldProcesses,
    ) -> io::Result<Endpoint> {
        let quic_shared = worker.shared.quic();
        let owner =
            Owner { worker: u16::try_from(worker.index).unwrap_or(u16::MAX), process: quic_shared.process };
        let router = listener.datagram_router.get_or_init(|| {
            let workers = worker.shared.heartbeats.len();
            let stateless_reset_key = reset_key(worker, listener);
            Arc::new(DatagramRouter::new(
                workers,
                Arc::clone(&quic_shared.cid_key),
                quic_shared.process,
                old_processes(),
                stateless_reset_key,
            ))
        });
        let worker_socket = Arc::new(WorkerSocket::new(socket, Arc::clone(router), worker.index)?);
        let mut config = EndpointConfig::new(Arc::new(router.reset_key.clone()));
        let (key, has_new_process) = (Arc::clone(&quic_shared.cid_key), Arc::clone(&router.has_new_process));
        config
            .cid_generator(move || {
                Box::new(CidGenerator {
                    key: Arc::clone(&key),
                    owner,
                    has_new_process: Arc::clone(&has_new_process),
                })
            })
            .min_reset_interval(MIN_RESET_INTERVAL);
        let (weak, server) = (Arc::downgrade(&worker_socket), Some(quic_shared.server.clone()));
        let quinn =
            quinn::Endpoint::new_with_abstract_socket(config, server, worker_socket, Arc::new(LocalRuntime))?;
        Ok(Endpoint { quinn: RefCell::new(Some(quinn)), socket: weak, clients: Rc::default() })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.quinn.borrow().is_some()
    }

    /// Closes the QUIC endpoint and its UDP socket, once its connections have finished or the drain timeout expires.
    async fn close(&self, worker: &Worker) {
        let Some(quinn) = self.quinn.take() else { return };
        // Wake idle connections, so that they send GOAWAY.
        worker.clock.wake_all();
        // Ignore new connection attempts: the clients retransmit, and reach whichever listener has the port by then.
        let ignore = async {
            while let Some(incoming) = quinn.accept().await {
                incoming.ignore();
            }
        };
        let empty = async {
            while self.clients.total.get() > 0 {
                self.clients.all_closed.notified().await;
            }
        };
        // All arms are cancel-safe: each only waits.
        tokio::select! {
            () = empty => {}
            () = ignore => {}
            () = wait_for_drain_timeout(worker) => {}
        }
        quinn.close(error_code::NO_ERROR, b"the port has closed");
        let released = async {
            quinn.wait_idle().await;
            drop(quinn);
            // The endpoint's driver task holds the socket until it is polled once more.
            while self.socket.strong_count() > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        if timeout(CLOSE_TIMEOUT, released).await.is_err() {
            tracing::debug!("UDP socket is still in use after its QUIC endpoint was closed");
        }
    }
}

/// Waits until the drain timeout of a closed port expires. During a process shutdown, the shutdown deadline applies
/// instead.
async fn wait_for_drain_timeout(worker: &Worker) {
    tokio::time::sleep(DRAIN_TIMEOUT).await;
    while worker.is_stopping() {
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    }
}

/// Accepts QUIC connections until the token `close` is cancelled, and then drains them.
pub(crate) async fn accept(
    worker: Rc<HttpWorker>,
    port: Rc<LocalPort>,
    endpoint: Rc<Endpoint>,
    close: CancellationToken,
) {
    let Some(quinn) = endpoint.quinn.borrow().clone() else { return };
    loop {
        // Both arms are cancel-safe: a connection attempt stays in the queue until it is returned.
        tokio::select! {
            biased;
            () = close.cancelled() => {
                #[cfg(feature = "test-hooks")]
                assert!(!port.inject_panic.take(), "asked to fail");
                break;
            }
            incoming = quinn.accept() => match incoming {
                Some(incoming) => spawn_connection(&worker, &port, incoming, &endpoint.clients),
                None => break,
            },
        }
    }
    drop(quinn);
    endpoint.close(&worker).await;
}

fn spawn_connection(
    worker: &Rc<HttpWorker>,
    port: &Rc<LocalPort>,
    incoming: Incoming,
    clients: &Rc<ClientCounts>,
) {
    let peer = incoming.remote_address();
    let Some(binding) = port.first() else {
        tracing::error!(port = port.listener.port, "no app serves this listening port");
        return incoming.ignore();
    };
    if clients.handshaking.get() >= RETRY_THRESHOLD && incoming.may_retry() {
        // `retry` fails only if the address has already been validated.
        let _already_validated = incoming.retry();
        return;
    }
    let worker_config = binding.choose(worker, connection_info::peer_split_key(worker, peer));
    let admission =
        admit::acquire_node_permit(worker, &worker_config, peer.ip()).and_then(|permit| {
            match port.exclusive().filter(|_| !admit::may_wait(&worker_config)) {
                Some(_) => {
                    admit::admit_to_app(&binding, &worker_config, permit, peer).map(ConnectionGuard::App)
                }
                None => {
                    permit.assign(&port.listener.unassigned)?;
                    Ok(ConnectionGuard::new_shared(permit))
                }
            }
        });
    match admission {
        Ok(admission) => {
            let client_guard = ClientGuard::new(clients);
            spawn_detached(serve(
                Rc::clone(worker),
                Rc::clone(port),
                worker_config,
                incoming,
                admission,
                client_guard,
            ));
        }
        Err(reason) => {
            admit::record_early_rejection(worker, port, &worker_config, peer, reason);
            incoming.refuse();
        }
    }
}

/// The future that serves a QUIC connection after its handshake.
type SessionFuture = Pin<Box<dyn Future<Output = ()>>>;

/// Serves a QUIC connection. The handshake future is boxed separately, so that it is freed before requests are served.
async fn serve(
    worker: Rc<HttpWorker>,
    port: Rc<LocalPort>,
    initial: Rc<WorkerConfig>,
    incoming: Incoming,
    admission: ConnectionGuard,
    mut client_guard: ClientGuard,
) {
    let established = Box::pin(establish(worker, port, initial, incoming, admission)).await;
    client_guard.finish_handshake();
    if let Some(session) = established {
        session.await;
    }
}

/// Performs a client's QUIC handshake. `initial` is the configuration of the app on the port, or of any one of them if
/// several share it. Returns `None`, and counts the failure in the metrics, if the handshake failed or the client was
/// rejected.
async fn establish(
    worker: Rc<HttpWorker>,
    port: Rc<LocalPort>,
    initial: Rc<WorkerConfig>,
    incoming: Incoming,
    mut guard: ConnectionGuard,
) -> Option<SessionFuture> {
    let timer = worker.clock.timer();
    let peer = incoming.remote_address();
    let local = incoming.local_ip().or(Some(port.listener.address));
    let stream_window =
        StreamWindow::choose(&worker.shared.overload.windows, &worker.shared.handshake_limits.http2);
    let is_resumed = Arc::<AtomicBool>::default();
    let connecting = start_handshake(&worker, &port, incoming, local, stream_window, Arc::clone(&is_resumed));
    let deadline = worker.clock.after(port.limits(&worker).handshake_timeout);
    let handshake = match connecting {
        Ok(connecting) => worker.clock.timeout_at(&timer, deadline, connecting).await,
        Err(error) => Ok(Err(error)),
    };
    let connection = match handshake {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            record_handshake_failure(&worker, &port, &initial, peer, &error);
            guard.set_close_reason(CloseReason::ClientReset);
            return None;
        }
        Err(expired) => {
            if expired == Expiry::Deadline {
                initial.tls.iter().filter(|_| port.has_sole_app()).for_each(|metrics| metrics.timeout.inc());
                worker.limit_metrics.tls_handshake_timeout.inc();
            }
            guard.set_close_reason(expired.into());
            return None;
        }
    };
    let name = server_name(&connection);
    let server_name = ServerName::new(name.as_deref(), || local);
    let Some(binding) = port.for_handshake(server_name) else {
        // The app was removed from the port after the ClientHello.
        worker.limit_metrics.unclaimed_host.inc();
        connection.close(error_code::REQUEST_REJECTED, b"no app has the name");
        return None;
    };
    let worker_config =
        binding.choose_for_host(&worker, connection_info::peer_split_key(&worker, peer), name.as_deref());
    let chain =
        connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
    let chain = chain.map(|chain| *chain).unwrap_or_default();
    // The handshake may have been made with the settings of another generation.
    let Some(settings) = worker_config.shared.tls().map(Tls::current).filter(|now| now.policy.admits(&chain))
    else {
        connection.close(error_code::REQUEST_REJECTED, b"the TLS settings have changed");
        return None;
    };
    let peer_certificate = chain.first().map(|leaf| leaf.as_ref().into());
    let tls_client = TlsClient::register(
        &worker,
        &binding.shared,
        &settings.policy,
        (TlsVersion::V13, settings.tls13_algorithms()),
        chain,
    );
    tls_client.set_abort_timer(&timer);
    if let Some(metrics) = &worker_config.tls {
        metrics.ok_v13.inc();
        if is_resumed.load(Relaxed) {
            metrics.resumed.inc();
        }
    }
    if let Some(shared) = guard.shared()
        && let Err(reason) = shared
            .admit_handshake(&worker, &binding, &worker_config, peer, port.unassigned_share(server_name))
            .await
    {
        admit::record_rejection(&worker, &worker_config, peer, reason);
        connection.close(error_code::REQUEST_REJECTED, b"refused");
        return None;
    }
    let tls = TlsSession { alpn: None, cipher: None, version: Some(TlsVersion::V13), name, peer_certificate };
    let client = DownstreamInfo { tls: Some(tls), ..DownstreamInfo::new(peer) };
    let client_info = client.client_info(&worker, &worker_config, port.listener.port);
    let local_address = || Some((connection.local_ip()?, port.listener.port).into());
    let info = Some(client.connection_info(&port.listener, local_address));
    let listener =
        ListenerRef { port, binding, info, tls: Some(tls_client), shared: guard.shared().cloned() };
    Some(Box::pin(async move {
        guard.set_close_reason(
            h3::serve(worker, listener, timer, client_info, connection, stream_window).await,
        );
    }))
}

/// Starts the handshake of an incoming QUIC connection. The TLS settings are selected once the ClientHello has arrived;
/// see [`hello`].
fn start_handshake(
    worker: &Worker,
    port: &LocalPort,
    incoming: Incoming,
    local: Option<IpAddr>,
    stream_window: StreamWindow,
    is_resumed: Arc<AtomicBool>,
) -> Result<Connecting, ConnectionError> {
    let quic_shared = worker.shared.quic();
    let selector = ConfigSelector {
        listener: Arc::clone(&port.listener),
        split_key: connection_info::peer_split_key(worker, incoming.remote_address()),
        local,
        random: worker.random(),
        initial_crypto: Arc::clone(&quic_shared.initial_crypto),
        is_resumed,
    };
    let mut config = quic_shared.server.clone();
    config.crypto = Arc::new(selector);
    match stream_window {
        StreamWindow::Initial => {}
        StreamWindow::Medium => config.transport = Arc::clone(&quic_shared.medium_windows),
        StreamWindow::Large => config.transport = Arc::clone(&quic_shared.large_windows),
    }
    incoming.accept_with(Arc::new(config))
}

fn server_name(connection: &Connection) -> Option<String> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    data.server_name
}

/// Counts a failed QUIC handshake in the metrics.
fn record_handshake_failure(
    worker: &Worker,
    port: &LocalPort,
    initial: &WorkerConfig,
    client: SocketAddr,
    error: &ConnectionError,
) {
    // RFC 9001 §4.8: the code of a TLS alert is its number plus 0x100.
    let alert = |code| u64::from(code).checked_sub(0x100).and_then(|alert| u8::try_from(alert).ok());
    let reason = match error {
        ConnectionError::TransportError(error) => {
            alert(error.code).map_or(FailureReason::Other, FailureReason::from_alert)
        }
        ConnectionError::ConnectionClosed(close) if alert(close.error_code).is_some() => {
            FailureReason::RejectedByClient
        }
        _ => FailureReason::Closed,
    };
    let config = port.has_sole_app().then_some(initial);
    let (app, port) = (config.map(|config| &config.local.generation.config.app), port.listener.port);
    let failure = HandshakeFailure { app, port, client, server_name: None, reason, error };
    worker.handshake_failures.record(worker.clock.now(), &failure);
    if matches!(error, ConnectionError::TransportError(error) if hello::is_unrecognized_name(error)) {
        worker.limit_metrics.unclaimed_host.inc();
    }
    if let Some(metrics) = config.and_then(|config| config.tls.as_ref()) {
        metrics.failed.inc();
    }
}
