//! The UDP socket of one worker, and the routing of datagrams to the worker that owns their connection.
//!
//! The kernel distributes datagrams by source and destination address. That selects the owning worker until the client
//! migrates to another address. From then on, each of its datagrams is forwarded within the process.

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

use aws_lc_rs::hmac;
use flotilla_net::{metrics, runtime::task::spawn_detached};
use futures_util::task::AtomicWaker;
use quinn::{
    AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use tokio::{io::Interest, net::UdpSocket};

use super::{connection_id::CidKey, hot_restart::OldProcesses};

/// Maximum number of datagrams queued for one worker. More are dropped, as on a congested network, and QUIC retransmits.
const INBOX_CAPACITY: usize = 1024;

/// Routes the QUIC datagrams of one port to the worker thread that owns their connection, or to the old process during
/// a hot restart.
pub(crate) struct DatagramRouter {
    inboxes: Box<[Inbox]>,
    key: Arc<CidKey>,
    /// The number that identifies this process in QUIC connection IDs, so that datagrams reach the right process during
    /// a hot restart.
    process: u8,
    pub(crate) old_processes: OldProcesses,
    /// Whether this process reads the port's UDP sockets. False once the new process of a hot restart reads them.
    is_reading: AtomicBool,
    /// Whether the port's UDP sockets were handed to a new process in a hot restart, and that process is still running.
    pub(crate) has_new_process: Arc<AtomicBool>,
    /// The HMAC key for QUIC stateless reset tokens.
    pub(crate) reset_key: hmac::Key,
}

/// The worker or process to which a received QUIC datagram must be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// The QUIC datagram stays with the worker that received it: that worker owns the connection, or the datagram
    /// starts a connection or has no known owner.
    Local,
    Worker(usize),
    OldProcess,
}

/// QUIC datagrams that were forwarded to one worker and are queued until it reads them.
#[derive(Default)]
struct Inbox {
    queue: Mutex<VecDeque<Datagram>>,
    /// The number of QUIC datagrams in a worker's queue, so that the worker can skip the lock when the queue is empty.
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
        old_processes: OldProcesses,
        reset_key: hmac::Key,
    ) -> DatagramRouter {
        let inboxes = (0..workers).map(|_| Inbox::default()).collect();
        let has_new_process = Arc::default();
        DatagramRouter {
            inboxes,
            key,
            process,
            old_processes,
            is_reading: AtomicBool::new(true),
            has_new_process,
            reset_key,
        }
    }

    /// Sets whether this process reads the port's UDP sockets. After a hot restart the new process reads them instead,
    /// and forwards to this process the datagrams of its remaining QUIC connections.
    pub(crate) fn set_reading(&self, is_reading: bool) {
        self.is_reading.store(is_reading, Relaxed);
        self.inboxes.iter().for_each(|inbox| inbox.waker.wake());
    }

    /// Returns the worker or process that must handle a QUIC datagram that `worker` has received.
    fn destination(&self, worker: usize, datagram: &[u8]) -> Destination {
        let owner = self.key.owner(datagram).filter(|owner| owner.process == self.process);
        match owner.map(|owner| usize::from(owner.worker)) {
            Some(owner) if owner == worker => Destination::Local,
            Some(owner) if owner < self.inboxes.len() => Destination::Worker(owner),
            Some(_) | None => {
                let is_old = !self.old_processes.is_empty() && is_past_initial(datagram);
                if is_old { Destination::OldProcess } else { Destination::Local }
            }
        }
    }

    /// Forwards a QUIC datagram to the worker or process that owns its connection, unless the receiving `worker` must
    /// handle it. Returns true if `worker` keeps it.
    fn keep_or_forward(&self, worker: usize, meta: &RecvMeta, datagram: &[u8]) -> bool {
        match self.destination(worker, datagram) {
            Destination::Local => return true,
            Destination::Worker(other) => self.enqueue(other, meta, datagram),
            Destination::OldProcess => return !self.old_processes.forward(meta, datagram),
        }
        false
    }

    /// Passes a QUIC datagram to the worker thread that owns its connection, after the new process has forwarded it to
    /// this old one during a hot restart.
    pub(crate) fn deliver(&self, meta: &RecvMeta, datagram: &[u8]) {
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

    /// Dequeues the QUIC datagrams that were forwarded to `worker`, one per buffer. Returns how many.
    fn dequeue(
        &self,
        worker: usize,
        cx: &Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> usize {
        let inbox = &self.inboxes[worker];
        // Register first, so that a datagram queued after `count` is loaded still wakes the reader.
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

/// Whether a datagram starts with a 1-RTT or Handshake packet (RFC 9000 §17). Its fixed bit may be greased (RFC 9287).
fn is_past_initial(datagram: &[u8]) -> bool {
    datagram.first().is_some_and(|first| first & 0x80 == 0 || first & 0x30 == 0x20)
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Datagram>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The UDP socket of one worker for one port.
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

    /// Forwards each QUIC datagram in `buffer` whose connection belongs to another worker or process, and moves the
    /// remaining datagrams to the front of the buffer.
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
                    // Returning the error would close all connections of the port, although it affects at most one
                    // datagram.
                    tracing::debug!(%error, "failed to receive a datagram");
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
        f.debug_struct("WorkerSocket")
            .field("io", &self.io)
            .field("worker", &self.worker)
            .finish_non_exhaustive()
    }
}

/// Lets one QUIC connection wait until the worker's UDP socket is writable again.
struct WritablePoller {
    socket: Arc<WorkerSocket>,
    /// The future that waits until the UDP socket is writable. Each waiting connection needs its own, because the
    /// socket stores only one waker.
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
        f.debug_struct("WritablePoller").finish_non_exhaustive()
    }
}

/// A quinn runtime that keeps all tasks on the worker's thread.
#[derive(Debug)]
pub(crate) struct LocalRuntime;

impl Runtime for LocalRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        spawn_detached(future);
    }

    fn wrap_udp_socket(&self, _: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[test]
fn the_fixed_bit_does_not_change_the_type_of_a_packet() {
    for (first, expected) in [(0x00, true), (0x80, false), (0x90, false), (0xa0, true), (0xb0, false)] {
        assert_eq!([first, first | 0x40].map(|byte| is_past_initial(&[byte])), [expected; 2], "{first:x}");
    }
}
