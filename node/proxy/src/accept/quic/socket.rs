//! The UDP socket of one worker, and the way of datagrams to the worker whose they are.
//!
//! The kernel spreads datagrams by the addresses of both ends. That leads to the worker that has the connection until
//! the client changes its address. From then on, each of its datagrams is handed over inside the process.

use std::{
    collections::VecDeque,
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Instant,
};

use futures_util::task::AtomicWaker;
use quinn::{
    AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use ring::hmac;
use tokio::{io::Interest, net::UdpSocket};

use super::{
    connection_id::CidKey,
    hot_restart::{ForwardResult, OldProcess},
};
use crate::metrics;

/// How many datagrams may wait for one worker. More are dropped, as a busy network would do; their senders repeat them.
const INBOX_CAPACITY: usize = 1024;

/// Datagrams of one port on their way between the workers, and to the process before this one.
pub(crate) struct DatagramRouter {
    inboxes: Box<[Inbox]>,
    key: Arc<CidKey>,
    /// Number of this process in ids.
    process: u8,
    /// The process that had the port before, if it still has connections.
    old_process: Option<OldProcess>,
    /// Whether this process reads the sockets, and not the next one.
    is_reading: AtomicBool,
    /// Whether the sockets were given to another process, and it has not ended.
    pub(super) has_new_process: Arc<AtomicBool>,
    /// Signs the answers to packets of unknown connections.
    pub(super) reset_key: hmac::Key,
}

/// Where a datagram belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// This worker, or any one: the datagram begins a connection, or nobody knows it.
    Local,
    Worker(usize),
    OldProcess,
}

/// Datagrams that wait for one worker.
#[derive(Default)]
struct Inbox {
    queue: Mutex<VecDeque<Datagram>>,
    /// How many wait, so that a worker without any needs no lock.
    count: AtomicUsize,
    waker: AtomicWaker,
}

struct Datagram {
    meta: RecvMeta,
    payload: Vec<u8>,
}

impl DatagramRouter {
    pub(crate) fn new(
        workers: usize,
        key: Arc<CidKey>,
        process: u8,
        old_process: Option<OldProcess>,
        reset_key: hmac::Key,
    ) -> DatagramRouter {
        let inboxes = (0..workers).map(|_| Inbox::default()).collect();
        let has_new_process = Arc::default();
        DatagramRouter {
            inboxes,
            key,
            process,
            old_process,
            is_reading: AtomicBool::new(true),
            has_new_process,
            reset_key,
        }
    }

    /// Sets whether this process reads the sockets. Otherwise another one does, and passes on what belongs here.
    pub(super) fn set_reading(&self, is_reading: bool) {
        self.is_reading.store(is_reading, Relaxed);
        self.inboxes.iter().for_each(|inbox| inbox.waker.wake());
    }

    /// Finds out where a datagram belongs that `worker` has received.
    fn destination(&self, worker: usize, datagram: &[u8]) -> Destination {
        /// Packets of a handshake that has gone further than its beginning (RFC 9000 §17.2).
        const HANDSHAKE: u8 = 0xe0;
        let owner = self.key.owner(datagram).filter(|owner| owner.process == self.process);
        match owner.map(|owner| usize::from(owner.worker)) {
            Some(owner) if owner == worker => Destination::Local,
            Some(owner) if owner < self.inboxes.len() => Destination::Worker(owner),
            Some(_) | None => {
                let is_past_initial = |first: &u8| first & 0x80 == 0 || first & 0xf0 == HANDSHAKE;
                let is_old = self.old_process.is_some() && datagram.first().is_some_and(is_past_initial);
                if is_old { Destination::OldProcess } else { Destination::Local }
            }
        }
    }

    /// Hands a datagram on unless it belongs to `worker`. Returns whether it does.
    fn keep_or_forward(&self, worker: usize, meta: &RecvMeta, datagram: &[u8]) -> bool {
        match self.destination(worker, datagram) {
            Destination::Local => return true,
            Destination::Worker(other) => self.enqueue(other, meta, datagram),
            Destination::OldProcess => {
                let result = self.old_process.as_ref().map(|old_process| old_process.forward(meta, datagram));
                return result != Some(ForwardResult::Sent);
            }
        }
        false
    }

    /// Takes a datagram from the next process.
    pub(super) fn deliver(&self, meta: &RecvMeta, datagram: &[u8]) {
        if self.keep_or_forward(0, meta, datagram) {
            self.enqueue(0, meta, datagram);
        }
    }

    fn enqueue(&self, worker: usize, meta: &RecvMeta, datagram: &[u8]) {
        let inbox = &self.inboxes[worker];
        let mut queue = inbox.lock();
        if queue.len() >= INBOX_CAPACITY {
            drop(queue);
            return metrics::datagram_dropped();
        }
        let meta = RecvMeta { len: datagram.len(), stride: datagram.len(), ..*meta };
        queue.push_back(Datagram { meta, payload: datagram.to_vec() });
        inbox.count.store(queue.len(), Relaxed);
        drop(queue);
        inbox.waker.wake();
    }

    /// Takes datagrams that wait for `worker`, one for each buffer. Returns how many.
    fn dequeue(
        &self,
        worker: usize,
        cx: &Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> usize {
        let inbox = &self.inboxes[worker];
        // Registered first: what comes behind the look at `count` wakes the reader again.
        inbox.waker.register(cx.waker());
        if inbox.count.load(Relaxed) == 0 {
            return 0;
        }
        let mut queue = inbox.lock();
        let mut taken = 0;
        for (buffer, meta) in buffers.iter_mut().zip(meta) {
            let Some(datagram) = queue.pop_front() else { break };
            buffer[..datagram.payload.len()].copy_from_slice(&datagram.payload);
            *meta = datagram.meta;
            taken += 1;
        }
        inbox.count.store(queue.len(), Relaxed);
        taken
    }
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Datagram>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The socket of one worker for one port.
pub(crate) struct WorkerSocket {
    io: UdpSocket,
    state: UdpSocketState,
    router: Arc<DatagramRouter>,
    worker: usize,
}

impl WorkerSocket {
    pub(crate) fn new(
        socket: std::net::UdpSocket,
        router: Arc<DatagramRouter>,
        worker: usize,
    ) -> io::Result<WorkerSocket> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(WorkerSocket { io: UdpSocket::from_std(socket)?, state, router, worker })
    }

    /// Hands over the datagrams in `buffer` that belong elsewhere, and closes the gaps they leave.
    fn route_batch(&self, buffer: &mut [u8], meta: &mut RecvMeta) {
        let (mut kept, mut at) = (0, 0);
        while at < meta.len {
            let end = at.saturating_add(meta.stride.max(1)).min(meta.len);
            if self.router.keep_or_forward(self.worker, meta, &buffer[at..end]) {
                if kept < at {
                    buffer.copy_within(at..end, kept);
                }
                kept += end - at;
            }
            at = end;
        }
        meta.len = kept;
    }
}

impl AsyncUdpSocket for WorkerSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.io.try_io(Interest::WRITABLE, || self.state.send((&self.io).into(), transmit))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let taken = self.router.dequeue(self.worker, cx, buffers, meta);
        if taken > 0 {
            return Poll::Ready(Ok(taken));
        }
        if !self.router.is_reading.load(Relaxed) {
            return Poll::Pending;
        }
        loop {
            ready!(self.io.poll_recv_ready(cx))?;
            let read = || self.state.recv((&self.io).into(), buffers, meta);
            match self.io.try_io(Interest::READABLE, read) {
                Ok(n) => {
                    for (buffer, meta) in buffers.iter_mut().zip(&mut *meta).take(n) {
                        self.route_batch(buffer, meta);
                    }
                    return Poll::Ready(Ok(n));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => {
                    // An error here would end all connections of the port, and it is about one datagram at most.
                    tracing::debug!(%error, "receive a datagram");
                    return Poll::Ready(Ok(0));
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl fmt::Debug for WorkerSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Line").field("io", &self.io).field("worker", &self.worker).finish_non_exhaustive()
    }
}

/// Waits for one connection until the socket takes datagrams again.
struct WritablePoller {
    socket: Arc<WorkerSocket>,
    /// Each waiting connection needs a future of its own, because the socket itself remembers only one waker.
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let socket = Arc::clone(&self.socket);
        let wait = self.wait.get_or_insert_with(|| Box::pin(async move { socket.io.writable().await }));
        let result = ready!(wait.as_mut().poll(cx));
        self.wait = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writable").finish_non_exhaustive()
    }
}

/// Lets quinn run on the thread of a worker, and nowhere else.
#[derive(Debug)]
pub(crate) struct LocalRuntime;

impl Runtime for LocalRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        tokio::task::spawn_local(future);
    }

    fn wrap_udp_socket(&self, _: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
