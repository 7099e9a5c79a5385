//! The accept loops of one worker thread. The config generation that serves a connection is chosen only after the
//! connection is accepted.
//!
//! An accept loop owns only a duplicate of its listening socket. If its task dies, only the loop is restarted; the
//! port, its backlog and all sessions are unaffected.

use std::{
    collections::HashMap,
    future::poll_fn,
    io,
    net::SocketAddr,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Poll, ready},
    time::Duration,
};

use flotilla_net::{metrics, runtime::task::spawn_detached, socket::PortSockets};
use flotilla_rules::{
    headers::ClientInfo,
    model::{Protocol, TransportProtocol},
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::TcpStream,
    sync::{mpsc, oneshot, watch},
    task::{Id, JoinSet},
};
use tokio_util::sync::CancellationToken;

use crate::{
    accept::{listener_filters, quic},
    http::{self, worker::HttpWorker},
    port::ListenerState,
    quic::hot_restart::OldProcesses,
    tcp::{self, hold::Selection, socket::LazySocket},
    worker::{
        Worker, admit, connection_info,
        handoff::Handoff,
        port::{ListenerRef, LocalPort},
        shared_connection::ConnectionGuard,
    },
};

#[cfg(target_os = "linux")]
use crate::udp;

/// Number of connections accepted in one poll before yielding to other tasks.
const ACCEPT_BATCH: usize = 64;
/// Number of connections that must close after a single HTTP request before a listening port enables
/// `TCP_DEFER_ACCEPT`.
const DEFER_ACCEPT_THRESHOLD: u16 = 1000;
/// Delay after an accept that failed for lack of file descriptors or memory. Retrying immediately would spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A TCP listening socket. Unlike tokio's `TcpListener`, it does not automatically register accepted connections with
/// the runtime.
type Listener = AsyncFd<std::net::TcpListener>;

/// The accept loops of one worker, by listener id.
pub(crate) struct Listeners {
    worker: Rc<HttpWorker>,
    ports: HashMap<u64, AcceptLoop>,
    tasks: JoinSet<()>,
    by_task: HashMap<Id, u64>,
}

struct AcceptLoop {
    port: Rc<LocalPort>,
    /// The port's listening sockets for all workers. The proxy's control plane determines when they are closed.
    sockets: Arc<PortSockets>,
    close: CancellationToken,
    /// A cancellation token that aborts the remaining sessions of a closing UDP port.
    abort_sessions: CancellationToken,
    done: Option<oneshot::Sender<()>>,
    /// The listener's QUIC endpoint, if its port serves HTTP/3.
    quic: Option<Rc<quic::Endpoint>>,
}

/// What a worker needs to accept connections on a port again after its restart.
pub(crate) struct OpenPort {
    pub(crate) listener: Arc<ListenerState>,
    pub(crate) sockets: Arc<PortSockets>,
}

impl AcceptLoop {
    /// Returns the QUIC endpoint. It is created only once, so that a restarted accept task keeps its connections.
    fn endpoint(&mut self, worker: &Worker) -> io::Result<Rc<quic::Endpoint>> {
        if let Some(existing) = self.quic.as_ref().filter(|existing| existing.is_open()) {
            return Ok(Rc::clone(existing));
        }
        let socket = self.sockets.udp_socket(worker.index)?;
        let endpoint = Rc::new(quic::Endpoint::open(worker, &self.port.listener, socket, || {
            OldProcesses::attach(self.sockets.old_processes())
        })?);
        self.quic = Some(Rc::clone(&endpoint));
        Ok(endpoint)
    }
}

impl Listeners {
    pub(crate) fn new(worker: Rc<HttpWorker>) -> Listeners {
        Listeners { worker, ports: HashMap::new(), tasks: JoinSet::new(), by_task: HashMap::new() }
    }

    pub(crate) fn listen(&mut self, listener: Arc<ListenerState>, sockets: Arc<PortSockets>) {
        let id = listener.id;
        let port = self.worker.port(listener);
        let (close, abort_sessions) = (CancellationToken::new(), CancellationToken::new());
        self.ports.insert(id, AcceptLoop { port, sockets, close, abort_sessions, done: None, quic: None });
        self.spawn(id);
    }

    /// Stops a listener's accept loop on this worker. The channel `done` is signalled once the worker has released the
    /// socket.
    pub(crate) fn close(&mut self, listener_id: u64, done: oneshot::Sender<()>) {
        if let Some(accept_loop) = self.ports.get_mut(&listener_id) {
            accept_loop.done = Some(done);
            accept_loop.close.cancel();
        }
    }

    /// Serves a connection that another worker has accepted. This worker may not have opened its port yet, or may have
    /// closed it already.
    pub(crate) fn serve(&self, handoff: Handoff) {
        let open = self.ports.get(&handoff.listener.id).map(|accept_loop| Rc::clone(&accept_loop.port));
        let port = open.unwrap_or_else(|| self.worker.port(handoff.listener));
        spawn_connection(&self.worker, &port, handoff.stream, handoff.peer);
    }

    /// Aborts this worker's remaining sessions on a UDP port, so that the port can close.
    pub(crate) fn abort_sessions(&self, listener_id: u64) {
        if let Some(accept_loop) = self.ports.get(&listener_id) {
            accept_loop.abort_sessions.cancel();
        }
    }

    pub(crate) fn listener_ids(&self) -> Vec<u64> {
        self.ports.keys().copied().collect()
    }

    /// Ends all accept loops, and returns the ports that are not closing.
    pub(crate) fn into_open_ports(self) -> Vec<OpenPort> {
        let open = self.ports.into_values().filter(|accept_loop| !accept_loop.close.is_cancelled());
        open.map(|AcceptLoop { port, sockets, .. }| OpenPort {
            listener: Arc::clone(&port.listener),
            sockets,
        })
        .collect()
    }

    #[cfg(feature = "test-hooks")]
    pub(crate) fn inject_failure(&mut self, listener_id: u64) {
        if let Some(accept_loop) = self.ports.get_mut(&listener_id) {
            accept_loop.port.inject_panic.set(true);
            std::mem::take(&mut accept_loop.close).cancel();
        }
    }

    /// Waits until one of this worker's accept loops exits, and restarts it unless its port is closing. Cancel-safe.
    pub(crate) async fn supervise(&mut self) {
        let (id, died) = match self.tasks.join_next_with_id().await {
            Some(Ok((id, ()))) => (id, false),
            Some(Err(error)) => (error.id(), true),
            // There is no port yet, so no task will end.
            None => return std::future::pending().await,
        };
        let Some(listener_id) = self.by_task.remove(&id) else { return };
        let Some(accept_loop) = self.ports.get(&listener_id) else { return };
        if accept_loop.close.is_cancelled() {
            let accept_loop = self.ports.remove(&listener_id).expect("the entry was just looked up");
            drop(accept_loop.sockets);
            if let Some(done) = accept_loop.done {
                // The receiver is gone when the whole proxy shuts down.
                let _ignored = done.send(());
            }
            return;
        }
        if died {
            self.report_restart(&accept_loop.port.listener);
        }
        self.spawn(listener_id);
    }

    fn report_restart(&self, listener: &ListenerState) {
        self.worker.shared.listener_restarts.fetch_add(1, Relaxed);
        tracing::error!(address = %listener.address, port = listener.port, "listener died, restarting it");
        if let Some(bindings) = listener.bindings.load().as_ref() {
            metrics::listener_restarted(&bindings.first.app);
        }
    }

    fn spawn(&mut self, listener_id: u64) {
        #[cfg(target_os = "linux")]
        if self.is_udp(listener_id) {
            return self.spawn_udp(listener_id);
        }
        let Some(accept_loop) = self.ports.get_mut(&listener_id) else { return };
        let (worker, port) = (Rc::clone(&self.worker), Rc::clone(&accept_loop.port));
        let close = accept_loop.close.clone();
        let task = match port.listener.transport {
            TransportProtocol::Tcp => {
                let sockets = Arc::clone(&accept_loop.sockets);
                let socket = sockets.tcp_listener(worker.index).and_then(register_listener);
                self.tasks.spawn_local(async move {
                    match socket {
                        Ok(socket) => accept(worker, port, &sockets, socket, close).await,
                        Err(error) => back_off_after_socket_error(&port, &error).await,
                    }
                })
            }
            TransportProtocol::Udp => {
                let endpoint = accept_loop.endpoint(&worker);
                self.tasks.spawn_local(async move {
                    match endpoint {
                        Ok(endpoint) => quic::accept(worker, port, endpoint, close).await,
                        Err(error) => back_off_after_socket_error(&port, &error).await,
                    }
                })
            }
        };
        self.by_task.insert(task.id(), listener_id);
    }
}

/// Logs a failure to duplicate a listening socket, typically because file descriptors are exhausted, and backs off. The
/// accept task is restarted when it exits.
async fn back_off_after_socket_error(port: &LocalPort, error: &io::Error) {
    tracing::error!(port = port.listener.port, %error, "failed to duplicate the listening socket");
    tokio::time::sleep(ACCEPT_BACKOFF).await;
}

#[cfg(target_os = "linux")]
impl Listeners {
    /// Whether the port proxies plain UDP rather than HTTP/3. An app cannot switch between the two while the port is
    /// open.
    fn is_udp(&self, listener_id: u64) -> bool {
        let port = self.ports.get(&listener_id).map(|accept_loop| &accept_loop.port);
        // Check the transport first: the lookup creates this worker's state for the app, which on a TCP port is
        // deferred until the first client.
        let first = port
            .filter(|port| port.listener.transport == TransportProtocol::Udp)
            .and_then(|port| port.first());
        first.is_some_and(|binding| binding.current_config(&self.worker).shared.protocol == Protocol::Udp)
    }

    fn spawn_udp(&mut self, listener_id: u64) {
        let Some(AcceptLoop { port, sockets, close, abort_sessions, .. }) = self.ports.get(&listener_id)
        else {
            return;
        };
        let (worker, port, sockets) = (Rc::clone(&self.worker), Rc::clone(port), Arc::clone(sockets));
        let shutdown = udp::ShutdownSignals { close: close.clone(), abort: abort_sessions.clone() };
        let task = self.tasks.spawn_local(async move {
            let served = match sockets.udp_socket(worker.index) {
                Ok(socket) => {
                    udp::serve(Rc::clone(&worker), Rc::clone(&port), socket, sockets, shutdown).await
                }
                Err(error) => Err(error),
            };
            if let Err(error) = served {
                back_off_after_socket_error(&port, &error).await;
            }
        });
        self.by_task.insert(task.id(), listener_id);
    }
}

fn register_listener(socket: std::net::TcpListener) -> io::Result<Listener> {
    // SAFETY: the socket owns its file descriptor, and the descriptor never changes.
    #[expect(
        unsafe_code,
        reason = "the standard library guarantees who owns a descriptor, but not that it never changes"
    )]
    let registered = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) };
    Ok(registered?)
}

async fn accept(
    worker: Rc<HttpWorker>,
    port: Rc<LocalPort>,
    sockets: &PortSockets,
    listener: Listener,
    close: CancellationToken,
) {
    let in_transit = watch::Sender::new(());
    loop {
        // Both arms are cancel-safe: a connection is dispatched within the poll that accepted it.
        tokio::select! {
            biased;
            () = close.cancelled() => {
                #[cfg(feature = "test-hooks")]
                assert!(!port.inject_panic.take(), "asked to fail");
                drain_backlog(&worker, &port, sockets, listener);
                return in_transit.closed().await;
            }
            error = accept_until_error(&worker, &port, sockets, &listener, &in_transit) => {
                if is_connection_error(&error) {
                    continue;
                }
                tracing::warn!(port = port.listener.port, %error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Accepts connections in batches, until an accept fails.
async fn accept_until_error(
    worker: &Rc<HttpWorker>,
    port: &Rc<LocalPort>,
    sockets: &PortSockets,
    listener: &Listener,
    in_transit: &watch::Sender<()>,
) -> io::Error {
    poll_fn(|cx| {
        if port.single_request_connections.get() >= DEFER_ACCEPT_THRESHOLD {
            port.single_request_connections.set(0);
            sockets.enable_defer_accept();
        }
        for _ in 0..ACCEPT_BATCH {
            let mut acceptable = match ready!(listener.poll_read_ready(cx)) {
                Ok(acceptable) => acceptable,
                Err(error) => return Poll::Ready(error),
            };
            match acceptable.try_io(|listener| accept_prepared(listener.get_ref(), sockets)) {
                Ok(Ok((stream, peer))) => match other_worker(worker, &port.listener) {
                    None => spawn_connection(worker, port, stream, peer),
                    Some(queue) => {
                        let (listener, _in_transit) = (Arc::clone(&port.listener), in_transit.subscribe());
                        queue.send(Handoff { listener, stream, peer, _in_transit });
                    }
                },
                Ok(Err(error)) => return Poll::Ready(error),
                // The backlog is empty; the next iteration waits for readiness.
                Err(_would_block) => {}
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

/// Returns a place in the queue of the worker that is to serve the next connection; `None` if that is this worker.
fn other_worker<'a>(worker: &'a Worker, listener: &ListenerState) -> Option<mpsc::Permit<'a, Handoff>> {
    let queues = &worker.shared.handoffs;
    let next = worker.handoff_budget.next_worker(listener, queues.len(), worker.clock.now());
    queues[next.filter(|next| *next != worker.index)?].try_reserve().ok()
}

/// Accepts the connections left in the backlog of a closing port, whose TCP handshake has already completed.
fn drain_backlog(worker: &Rc<HttpWorker>, port: &Rc<LocalPort>, sockets: &PortSockets, listener: Listener) {
    // Call accept directly, because the runtime may not have seen the latest readiness event yet.
    let listener = listener.into_inner();
    loop {
        match accept_prepared(&listener, sockets) {
            Ok((stream, peer)) => spawn_connection(worker, port, stream, peer),
            Err(error) if is_connection_error(&error) => {}
            Err(_) => return,
        }
    }
}

fn accept_prepared(
    listener: &std::net::TcpListener,
    sockets: &PortSockets,
) -> io::Result<(std::net::TcpStream, SocketAddr)> {
    accept_one(listener).inspect(|(stream, _)| sockets.prepare_accepted(stream))
}

/// Accepts one connection, in non-blocking mode.
#[cfg(target_os = "linux")]
fn accept_one(listener: &std::net::TcpListener) -> io::Result<(std::net::TcpStream, SocketAddr)> {
    use rustix::net::{SocketFlags, acceptfrom_with};
    let (stream, peer) = acceptfrom_with(listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
    let peer = peer.and_then(|peer| SocketAddr::try_from(peer).ok());
    // The address is missing only if the connection has already been aborted.
    Ok((stream.into(), peer.ok_or(io::ErrorKind::ConnectionAborted)?))
}

#[cfg(not(target_os = "linux"))]
fn accept_one(listener: &std::net::TcpListener) -> io::Result<(std::net::TcpStream, SocketAddr)> {
    let (stream, peer) = listener.accept()?;
    stream.set_nonblocking(true)?;
    Ok((stream, peer))
}

/// Whether the error concerns only one connection that ended before it was accepted (accept(2)), so that the next
/// accept may succeed.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted, PermissionDenied};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted | PermissionDenied)
}

fn spawn_connection(
    worker: &Rc<HttpWorker>,
    port: &Rc<LocalPort>,
    stream: std::net::TcpStream,
    peer: SocketAddr,
) {
    // A rejected connection gets no timer, but changes metrics.
    worker.clock.mark_active();
    let register = |stream| match TcpStream::from_std(stream) {
        Ok(stream) => Some(stream),
        Err(error) => {
            tracing::warn!(port = port.listener.port, %error, "failed to register a connection with the runtime");
            None
        }
    };
    let exclusive = port.exclusive();
    let is_shared = exclusive.is_none();
    let Some(binding) = exclusive.or_else(|| port.first()) else {
        // A port starts listening only once a generation serves it, and closes before the last one is removed.
        tracing::error!(port = port.listener.port, "no app serves this listening port");
        return;
    };
    let split_key = connection_info::peer_split_key(worker, peer);
    let worker_config = binding.choose(worker, split_key);
    if worker.descriptors.check(&stream).is_err() && !worker_config.shared.is_probe_listener {
        admit::record_early_rejection(worker, port, &worker_config, peer, admit::RejectReason::Descriptors);
        return admit::signal_rejection(&worker_config, &stream, admit::RejectReason::Descriptors);
    }
    if is_shared
        || worker_config.shared.listener_filters.is_some()
        || admit::may_wait(&worker_config)
        || listener_filters::may_be_challenge(worker, &worker_config, peer)
    {
        let Some(stream) = register(stream) else { return };
        let (worker, port) = (Rc::clone(worker), Rc::clone(port));
        spawn_detached(listener_filters::serve(worker, port, binding, worker_config, stream, peer));
        return;
    }
    let Some(guard) = admit::admit(worker, &binding, &worker_config, &stream, peer) else {
        return;
    };
    match worker_config.shared.protocol {
        Protocol::Tcp | Protocol::Udp => {
            let Some(stream) = register(stream) else { return };
            let selection = Selection { binding, split_key };
            spawn_detached(tcp::serve(Rc::clone(worker), worker_config, selection, stream, guard));
        }
        Protocol::Http | Protocol::Http3 => {
            let client_info = ClientInfo::with_address_kind(peer, split_key.kind, port.listener.port, false);
            let info = worker_config.shared.needs_connection_info().then(|| {
                connection_info::DownstreamInfo::new(peer)
                    .connection_info(&port.listener, || stream.local_addr().ok())
            });
            let listener = ListenerRef { port: Rc::clone(port), binding, info, tls: None, shared: None };
            let stream = LazySocket::new(stream, Rc::clone(worker));
            spawn_detached(http::serve(
                Rc::clone(worker),
                listener,
                worker_config,
                stream,
                client_info,
                ConnectionGuard::App(guard),
            ));
        }
    }
}
