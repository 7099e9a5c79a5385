//! The accept loops of one worker. Each connection is accepted first, and its generation chosen afterwards.
//!
//! A loop owns nothing but a duplicate of its socket. If its task dies, only the loop is started again; the port, its
//! backlog and every session go on.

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

use tokio::{
    io::{Interest, unix::AsyncFd},
    net::TcpStream,
    sync::oneshot,
    task::{Id, JoinSet, spawn_local},
};
use tokio_util::sync::CancellationToken;

#[cfg(target_os = "linux")]
use crate::udp;
use crate::{
    accept::{edge, quic},
    config::{Carrier, Protocol},
    http::{self, headers::Seen},
    metrics,
    port::{At, LocalPort, Slot, Tenant},
    socket::PortSockets,
    tcp::{self, socket::Socket},
    worker::Worker,
};

/// Number of connections accepted in one go before other tasks get their turn.
const BATCH: usize = 64;
/// Number of connections with a single request after which a port has the kernel wait for requests.
const BRIEF_TO_DEFER: u16 = 1000;
/// Pause after an accept that failed for lack of descriptors or memory: trying again at once would spin.
const PAUSE: Duration = Duration::from_millis(50);

/// A listening socket whose connections the runtime does not know yet.
type Listener = AsyncFd<std::net::TcpListener>;

/// The accept loops of one worker, by slot id.
pub(crate) struct Listeners {
    worker: Rc<Worker>,
    ports: HashMap<u64, Listening>,
    tasks: JoinSet<()>,
    by_task: HashMap<Id, u64>,
}

struct Listening {
    port: Rc<LocalPort>,
    /// The sockets of all workers; the control side decides how long they live.
    sockets: Arc<PortSockets>,
    close: CancellationToken,
    /// Asks the sessions of a closing UDP port to end.
    hurry: CancellationToken,
    done: Option<oneshot::Sender<()>>,
    /// What carries the connections of a port with HTTP/3.
    quic: Option<Rc<quic::Endpoint>>,
}

impl Listening {
    /// Returns the endpoint, which is made once: a task that is started again finds its connections there.
    fn endpoint(&mut self, worker: &Worker) -> io::Result<Rc<quic::Endpoint>> {
        if let Some(known) = self.quic.as_ref().filter(|known| known.is_open()) {
            return Ok(Rc::clone(known));
        }
        let socket = self.sockets.receive_on(worker.index)?;
        let fresh = Rc::new(quic::Endpoint::open(worker, &self.port.slot, socket, || self.sockets.before())?);
        self.quic = Some(Rc::clone(&fresh));
        Ok(fresh)
    }
}

impl Listeners {
    pub(crate) fn new(worker: Rc<Worker>) -> Listeners {
        Listeners { worker, ports: HashMap::new(), tasks: JoinSet::new(), by_task: HashMap::new() }
    }

    pub(crate) fn listen(&mut self, slot: Arc<Slot>, sockets: Arc<PortSockets>) {
        let id = slot.id;
        let port = self.worker.port(slot);
        let (close, hurry) = (CancellationToken::new(), CancellationToken::new());
        self.ports.insert(id, Listening { port, sockets, close, hurry, done: None, quic: None });
        self.spawn(id);
    }

    /// Closes an accept loop. `done` is answered once this worker holds nothing of the socket any more.
    pub(crate) fn close(&mut self, slot: u64, done: oneshot::Sender<()>) {
        if let Some(listening) = self.ports.get_mut(&slot) {
            listening.done = Some(done);
            listening.close.cancel();
        }
    }

    pub(crate) fn start_filters(&self, slot: u64, tenant: &Arc<Tenant>) {
        if let Some(listening) = self.ports.get(&slot) {
            listening.port.start_filters(&self.worker, tenant);
        }
    }

    /// Ends the sessions that keep a UDP port from closing.
    pub(crate) fn hurry(&self, slot: u64) {
        if let Some(listening) = self.ports.get(&slot) {
            listening.hurry.cancel();
        }
    }

    pub(crate) fn accepting(&self) -> Vec<u64> {
        self.ports.keys().copied().collect()
    }

    pub(crate) fn fail(&mut self, slot: u64) {
        if let Some(listening) = self.ports.get_mut(&slot) {
            listening.port.fails.set(true);
            std::mem::take(&mut listening.close).cancel();
        }
    }

    /// Waits for an accept task to end, and starts it again unless it was asked to end. Cancel-safe.
    pub(crate) async fn ended(&mut self) {
        let (id, died) = match self.tasks.join_next_with_id().await {
            Some(Ok((id, ()))) => (id, false),
            Some(Err(error)) => (error.id(), true),
            // There is no port yet, so no task will end.
            None => return std::future::pending().await,
        };
        let Some(slot) = self.by_task.remove(&id) else { return };
        let Some(listening) = self.ports.get(&slot) else { return };
        if listening.close.is_cancelled() {
            let listening = self.ports.remove(&slot).expect("it was there a line ago");
            drop(listening.sockets);
            if let Some(done) = listening.done {
                // Nothing waits for the answer when the whole proxy shuts down.
                let _unheard = done.send(());
            }
            return;
        }
        if died {
            self.report(&listening.port.slot);
        }
        self.spawn(slot);
    }

    fn report(&self, slot: &Slot) {
        self.worker.shared.listener_restarts.fetch_add(1, Relaxed);
        tracing::error!(address = %slot.address, port = slot.port, "listener died, starting it again");
        if let Some(tenants) = slot.tenants.load().as_ref() {
            metrics::listener_restarted(&tenants.first.app);
        }
    }

    fn spawn(&mut self, slot: u64) {
        #[cfg(target_os = "linux")]
        if self.is_udp(slot) {
            return self.spawn_udp(slot);
        }
        let Some(listening) = self.ports.get_mut(&slot) else { return };
        let (worker, port) = (Rc::clone(&self.worker), Rc::clone(&listening.port));
        let close = listening.close.clone();
        let task = match port.slot.carrier {
            Carrier::Tcp => {
                let sockets = Arc::clone(&listening.sockets);
                let socket = sockets.accept_on(worker.index).and_then(listen);
                self.tasks.spawn_local(async move {
                    match socket {
                        Ok(socket) => accept(worker, port, &sockets, socket, close).await,
                        Err(error) => no_socket(&port, &error).await,
                    }
                })
            }
            Carrier::Udp => {
                let endpoint = listening.endpoint(&worker);
                self.tasks.spawn_local(async move {
                    match endpoint {
                        Ok(endpoint) => quic::accept(worker, port, endpoint, close).await,
                        Err(error) => no_socket(&port, &error).await,
                    }
                })
            }
        };
        self.by_task.insert(task.id(), slot);
    }
}

/// Waits before the next attempt: there are no free descriptors. A task that ends is started again.
async fn no_socket(port: &LocalPort, error: &io::Error) {
    tracing::error!(port = port.slot.port, %error, "duplicate the listening socket");
    tokio::time::sleep(PAUSE).await;
}

#[cfg(target_os = "linux")]
impl Listeners {
    /// Whether datagrams are passed on at the port as they are. An app cannot change that while the port is open.
    fn is_udp(&self, slot: u64) -> bool {
        let port = self.ports.get(&slot).map(|listening| &listening.port);
        // A look makes this worker's state of the app, which an app on a TCP port gets only with its first client.
        let first = port.filter(|port| port.slot.carrier == Carrier::Udp).and_then(|port| port.first());
        first.is_some_and(|tenant| tenant.look(&self.worker).serving.protocol == Protocol::Udp)
    }

    fn spawn_udp(&mut self, slot: u64) {
        let Some(Listening { port, sockets, close, hurry, .. }) = self.ports.get(&slot) else { return };
        let (worker, port, sockets) = (Rc::clone(&self.worker), Rc::clone(port), Arc::clone(sockets));
        let ends = udp::Ends { close: close.clone(), hurry: hurry.clone() };
        let task = self.tasks.spawn_local(async move {
            let served = match sockets.receive_on(worker.index) {
                Ok(socket) => udp::serve(worker, Rc::clone(&port), socket, sockets, ends).await,
                Err(error) => Err(error),
            };
            if let Err(error) = served {
                no_socket(&port, &error).await;
            }
        });
        self.by_task.insert(task.id(), slot);
    }
}

fn listen(socket: std::net::TcpListener) -> io::Result<Listener> {
    // SAFETY: the socket owns its descriptor, and it stays the same one.
    #[expect(
        unsafe_code,
        reason = "the standard library says who owns a descriptor, but not that it never changes"
    )]
    let registered = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) };
    Ok(registered?)
}

async fn accept(
    worker: Rc<Worker>,
    port: Rc<LocalPort>,
    sockets: &PortSockets,
    listener: Listener,
    close: CancellationToken,
) {
    loop {
        // Both are cancel-safe: a connection is handed on inside the poll that accepted it.
        tokio::select! {
            biased;
            () = close.cancelled() => {
                assert!(!port.fails.take(), "asked to fail");
                return finish(&worker, &port, sockets, listener);
            }
            error = accept_some(&worker, &port, sockets, &listener) => {
                if is_about_one_connection(&error) {
                    continue;
                }
                tracing::warn!(port = port.slot.port, %error, "accept");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Accepts connections in batches, until an accept fails.
async fn accept_some(
    worker: &Rc<Worker>,
    port: &Rc<LocalPort>,
    sockets: &PortSockets,
    listener: &Listener,
) -> io::Error {
    poll_fn(|cx| {
        if port.brief.get() >= BRIEF_TO_DEFER {
            port.brief.set(0);
            sockets.defer();
        }
        for _ in 0..BATCH {
            let mut acceptable = match ready!(listener.poll_read_ready(cx)) {
                Ok(acceptable) => acceptable,
                Err(error) => return Poll::Ready(error),
            };
            match acceptable.try_io(|listener| accept_one(listener.get_ref())) {
                Ok(Ok((stream, peer))) => start(worker, port, sockets, stream, peer),
                Ok(Err(error)) => return Poll::Ready(error),
                // There are no more; the next round waits for them.
                Err(_would_block) => {}
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

/// Accepts what is left in the backlog of a closing port: those clients were told that they are connected.
fn finish(worker: &Rc<Worker>, port: &Rc<LocalPort>, sockets: &PortSockets, listener: Listener) {
    // The kernel is asked directly, because the runtime may not know about the last arrivals yet.
    let listener = listener.into_inner();
    loop {
        match accept_one(&listener) {
            Ok((stream, peer)) => start(worker, port, sockets, stream, peer),
            Err(error) if is_about_one_connection(&error) => {}
            Err(_) => return,
        }
    }
}

/// Accepts a connection that does not block.
#[cfg(target_os = "linux")]
fn accept_one(listener: &std::net::TcpListener) -> io::Result<(std::net::TcpStream, SocketAddr)> {
    use rustix::net::{SocketFlags, acceptfrom_with};
    let (stream, peer) = acceptfrom_with(listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
    let peer = peer.and_then(|peer| SocketAddr::try_from(peer).ok());
    // Only a connection that is gone by now has no address.
    Ok((stream.into(), peer.ok_or(io::ErrorKind::ConnectionAborted)?))
}

#[cfg(not(target_os = "linux"))]
fn accept_one(listener: &std::net::TcpListener) -> io::Result<(std::net::TcpStream, SocketAddr)> {
    let (stream, peer) = listener.accept()?;
    stream.set_nonblocking(true)?;
    Ok((stream, peer))
}

/// Whether the error is about a connection that ended before it was accepted (accept(2)), so that the next accept may
/// succeed.
fn is_about_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted, PermissionDenied};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted | PermissionDenied)
}

fn start(
    worker: &Rc<Worker>,
    port: &Rc<LocalPort>,
    sockets: &PortSockets,
    stream: std::net::TcpStream,
    peer: SocketAddr,
) {
    sockets.prepare_accepted(&stream);
    let registered = |stream| match TcpStream::from_std(stream) {
        Ok(stream) => Some(stream),
        Err(error) => {
            tracing::warn!(port = port.slot.port, %error, "register a connection");
            None
        }
    };
    let alone = port.alone();
    let is_shared = alone.is_none();
    let Some(tenant) = alone.or_else(|| port.first()) else {
        // A port listens only once a generation serves it, and closes before that is taken away.
        tracing::error!(port = port.slot.port, "a listening port serves nothing");
        return;
    };
    let asker = edge::peer(worker, peer);
    let serving = tenant.choose(worker, asker);
    if is_shared || serving.serving.edge.is_some() {
        let Some(stream) = registered(stream) else { return };
        let (worker, port) = (Rc::clone(worker), Rc::clone(port));
        spawn_local(edge::serve(worker, port, tenant, serving, stream, peer));
        return;
    }
    let Some(admitted) = edge::admit(worker, &tenant, &serving, &stream, peer) else { return };
    match serving.serving.protocol {
        Protocol::Tcp | Protocol::Udp => {
            let Some(stream) = registered(stream) else { return };
            spawn_local(tcp::serve(Rc::clone(worker), serving, stream, admitted));
        }
        Protocol::Http | Protocol::Http3 => {
            let seen = Seen::of(peer, asker.whose, port.slot.port, false);
            let info = serving
                .serving
                .has_filters()
                .then(|| edge::Visitor::new(peer).info(&port.slot, || stream.local_addr().ok()));
            let at = At { port: Rc::clone(port), home: tenant, info, tls: None };
            let stream = Socket::fresh(stream, Rc::clone(worker));
            spawn_local(http::serve(Rc::clone(worker), at, serving, stream, seen, admitted));
        }
    }
}
