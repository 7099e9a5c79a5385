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
    id::IdKey,
    relay::{Before, Passed},
};
use crate::metrics;

/// How many datagrams may wait for one worker. More are dropped, as a busy network would do; their senders repeat them.
const WAITING_MAX: usize = 1024;

/// Datagrams of one port on their way between the workers, and to the process before this one.
pub(crate) struct Post {
    letters: Box<[Letters]>,
    key: Arc<IdKey>,
    /// Number of this process in ids.
    process: u8,
    /// The process that had the port before, if it still has connections.
    before: Option<Before>,
    /// Whether this process reads the sockets, and not the next one.
    reads: AtomicBool,
    /// Whether the sockets were given to another process, and it has not ended.
    pub(super) has_next: Arc<AtomicBool>,
    /// Signs the answers to packets of unknown connections.
    pub(super) resets: hmac::Key,
}

/// Where a datagram belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// This worker, or any one: the datagram begins a connection, or nobody knows it.
    Here,
    Worker(usize),
    Before,
}

/// Datagrams that wait for one worker.
#[derive(Default)]
struct Letters {
    waiting: Mutex<VecDeque<Letter>>,
    /// How many wait, so that a worker without any needs no lock.
    count: AtomicUsize,
    reader: AtomicWaker,
}

struct Letter {
    about: RecvMeta,
    datagram: Vec<u8>,
}

impl Post {
    pub(crate) fn new(
        workers: usize,
        key: Arc<IdKey>,
        process: u8,
        before: Option<Before>,
        resets: hmac::Key,
    ) -> Post {
        let letters = (0..workers).map(|_| Letters::default()).collect();
        let has_next = Arc::default();
        Post { letters, key, process, before, reads: AtomicBool::new(true), has_next, resets }
    }

    /// Sets whether this process reads the sockets. Otherwise another one does, and passes on what belongs here.
    pub(super) fn read_sockets(&self, reads: bool) {
        self.reads.store(reads, Relaxed);
        self.letters.iter().for_each(|letters| letters.reader.wake());
    }

    /// Finds out where a datagram belongs that `worker` has received.
    fn destination(&self, worker: usize, datagram: &[u8]) -> Destination {
        /// Packets of a handshake that has gone further than its beginning (RFC 9000 §17.2).
        const HANDSHAKE: u8 = 0xe0;
        let owner = self.key.owner(datagram).filter(|owner| owner.process == self.process);
        match owner.map(|owner| usize::from(owner.worker)) {
            Some(owner) if owner == worker => Destination::Here,
            Some(owner) if owner < self.letters.len() => Destination::Worker(owner),
            Some(_) | None => {
                let is_known = |first: &u8| first & 0x80 == 0 || first & 0xf0 == HANDSHAKE;
                let is_old = self.before.is_some() && datagram.first().is_some_and(is_known);
                if is_old { Destination::Before } else { Destination::Here }
            }
        }
    }

    /// Hands a datagram on unless it belongs to `worker`. Returns whether it does.
    fn keeps(&self, worker: usize, about: &RecvMeta, datagram: &[u8]) -> bool {
        match self.destination(worker, datagram) {
            Destination::Here => return true,
            Destination::Worker(other) => self.send(other, about, datagram),
            Destination::Before => {
                let passed = self.before.as_ref().map(|before| before.pass(about, datagram));
                return passed != Some(Passed::On);
            }
        }
        false
    }

    /// Takes a datagram from the next process.
    pub(super) fn deliver(&self, about: &RecvMeta, datagram: &[u8]) {
        if self.keeps(0, about, datagram) {
            self.send(0, about, datagram);
        }
    }

    fn send(&self, worker: usize, about: &RecvMeta, datagram: &[u8]) {
        let letters = &self.letters[worker];
        let mut waiting = letters.lock();
        if waiting.len() >= WAITING_MAX {
            drop(waiting);
            return metrics::datagram_dropped();
        }
        let about = RecvMeta { len: datagram.len(), stride: datagram.len(), ..*about };
        waiting.push_back(Letter { about, datagram: datagram.to_vec() });
        letters.count.store(waiting.len(), Relaxed);
        drop(waiting);
        letters.reader.wake();
    }

    /// Takes datagrams that wait for `worker`, one for each buffer. Returns how many.
    fn take(
        &self,
        worker: usize,
        cx: &Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        about: &mut [RecvMeta],
    ) -> usize {
        let letters = &self.letters[worker];
        // Registered first: what comes behind the look at `count` wakes the reader again.
        letters.reader.register(cx.waker());
        if letters.count.load(Relaxed) == 0 {
            return 0;
        }
        let mut waiting = letters.lock();
        let mut taken = 0;
        for (buffer, about) in buffers.iter_mut().zip(about) {
            let Some(letter) = waiting.pop_front() else { break };
            buffer[..letter.datagram.len()].copy_from_slice(&letter.datagram);
            *about = letter.about;
            taken += 1;
        }
        letters.count.store(waiting.len(), Relaxed);
        taken
    }
}

impl Letters {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Letter>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The socket of one worker for one port.
pub(crate) struct Line {
    io: UdpSocket,
    state: UdpSocketState,
    post: Arc<Post>,
    worker: usize,
}

impl Line {
    pub(crate) fn new(socket: std::net::UdpSocket, post: Arc<Post>, worker: usize) -> io::Result<Line> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Line { io: UdpSocket::from_std(socket)?, state, post, worker })
    }

    /// Hands over the datagrams in `buffer` that belong elsewhere, and closes the gaps they leave.
    fn sort(&self, buffer: &mut [u8], about: &mut RecvMeta) {
        let (mut kept, mut at) = (0, 0);
        while at < about.len {
            let end = at.saturating_add(about.stride.max(1)).min(about.len);
            if self.post.keeps(self.worker, about, &buffer[at..end]) {
                if kept < at {
                    buffer.copy_within(at..end, kept);
                }
                kept += end - at;
            }
            at = end;
        }
        about.len = kept;
    }
}

impl AsyncUdpSocket for Line {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable { line: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.io.try_io(Interest::WRITABLE, || self.state.send((&self.io).into(), transmit))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        about: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let taken = self.post.take(self.worker, cx, buffers, about);
        if taken > 0 {
            return Poll::Ready(Ok(taken));
        }
        if !self.post.reads.load(Relaxed) {
            return Poll::Pending;
        }
        loop {
            ready!(self.io.poll_recv_ready(cx))?;
            let read = || self.state.recv((&self.io).into(), buffers, about);
            match self.io.try_io(Interest::READABLE, read) {
                Ok(n) => {
                    for (buffer, about) in buffers.iter_mut().zip(&mut *about).take(n) {
                        self.sort(buffer, about);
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

impl fmt::Debug for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Line").field("io", &self.io).field("worker", &self.worker).finish_non_exhaustive()
    }
}

/// Waits for one connection until the socket takes datagrams again.
struct Writable {
    line: Arc<Line>,
    /// Each waiting connection needs a future of its own, because the socket itself remembers only one waker.
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let line = Arc::clone(&self.line);
        let wait = self.wait.get_or_insert_with(|| Box::pin(async move { line.io.writable().await }));
        let result = ready!(wait.as_mut().poll(cx));
        self.wait = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for Writable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writable").finish_non_exhaustive()
    }
}

/// Lets quinn run on the thread of a worker, and nowhere else.
#[derive(Debug)]
pub(crate) struct Here;

impl Runtime for Here {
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
