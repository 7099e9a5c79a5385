//! A plain TCP connection that is registered with the tokio reactor only once an operation would block.
//!
//! Most single-request clients have already sent their request when they are accepted, and close after the response.
//! Registering such a connection would cost two system calls and a wake-up for no benefit.

use std::{
    cell::{Cell, OnceCell},
    io::{self, ErrorKind, IoSlice, Read as _, Write as _},
    net::Shutdown,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use flotilla_net::batch::BatchedSocket;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use crate::worker::Worker;

/// Maximum number of reads from a connection before its socket is registered with the tokio reactor. tokio's
/// cooperative scheduling covers only registered sockets, so without this limit a task that always has data to read
/// would never yield.
const UNREGISTERED_READS_MAX: u8 = 4;

/// A client connection without TLS, registered with the reactor on demand.
pub(crate) struct LazySocket {
    unregistered: Cell<Option<UnregisteredStream>>,
    /// The socket of the client connection, set once the connection is registered with the reactor.
    registered: OnceCell<BatchedSocket>,
}

/// A TCP connection that is not registered with the tokio reactor yet.
struct UnregisteredStream {
    stream: std::net::TcpStream,
    worker: Rc<Worker>,
    reads_left: u8,
    /// The tick of the worker thread's clock at which I/O on this socket first would have blocked; `None` if that has
    /// not happened. Registering the socket with the tokio reactor is deferred to the next tick. Most responses are
    /// ready before then, so most sockets never need to be registered.
    first_polled_tick: Option<u64>,
}

impl LazySocket {
    /// Wraps an accepted connection. `stream` must be non-blocking.
    pub(crate) fn new(stream: std::net::TcpStream, worker: Rc<Worker>) -> LazySocket {
        let unregistered = UnregisteredStream {
            stream,
            worker,
            reads_left: UNREGISTERED_READS_MAX,
            first_polled_tick: None,
        };
        LazySocket { unregistered: Cell::new(Some(unregistered)), registered: OnceCell::new() }
    }

    /// Registers the connection with the reactor if it is not registered yet, and returns its socket.
    #[inline]
    pub(crate) fn register(&self) -> io::Result<&BatchedSocket> {
        self.registered.get().map_or_else(|| self.register_now(), Ok)
    }

    /// Returns the connection's socket if it is already registered with the reactor.
    pub(crate) fn registered(&self) -> Option<&BatchedSocket> {
        self.registered.get()
    }

    #[inline(never)]
    fn register_now(&self) -> io::Result<&BatchedSocket> {
        // Both cells are empty only if an earlier registration failed.
        let unregistered = self.unregistered.take().ok_or(ErrorKind::NotConnected)?;
        let stream = TcpStream::from_std(unregistered.stream)?;
        Ok(self.registered.get_or_init(|| stream.into()))
    }

    pub(crate) fn into_registered(self) -> io::Result<BatchedSocket> {
        self.register()?;
        self.registered.into_inner().ok_or_else(|| ErrorKind::NotConnected.into())
    }

    pub(crate) fn into_std(self) -> io::Result<std::net::TcpStream> {
        match self.unregistered.take() {
            Some(unregistered) => Ok(unregistered.stream),
            None => self.into_registered()?.into_std(),
        }
    }

    /// Returns `Ready` once the client's TCP connection is registered with the tokio reactor.
    ///
    /// While nothing reads from the connection, registration is deferred to the worker's next clock tick. Most
    /// responses are ready before that tick, so a short connection can avoid the cost of registering.
    pub(crate) fn poll_registered(&mut self, cx: &Context<'_>) -> Poll<()> {
        if let Some(unregistered) = self.unregistered.get_mut()
            && !unregistered.worker.clock.has_ticked(&mut unregistered.first_polled_tick, cx.waker())
        {
            return Poll::Pending;
        }
        // A failed registration is reported by the next read.
        let _registered = self.register();
        Poll::Ready(())
    }

    /// Sends bytes and, if all of them fit in the send buffer, the FIN in the same packet.
    #[cfg(target_os = "linux")]
    pub(crate) fn send_with_fin(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let socket = match (self.unregistered.get_mut(), self.registered.get()) {
            (Some(unregistered), _) => socket2::SockRef::from(&unregistered.stream),
            (None, Some(registered)) => socket2::SockRef::from(registered.flushed()?),
            (None, None) => return Err(ErrorKind::NotConnected.into()),
        };
        let sent = socket.send_with_flags(bytes, libc::MSG_MORE | libc::MSG_NOSIGNAL)?;
        if sent == bytes.len() {
            // Do not leave this to the close, which discards the corked data if the client has sent more in the meantime.
            socket.shutdown(Shutdown::Write)?;
        }
        Ok(sent)
    }

    fn register_pinned(&mut self) -> io::Result<Pin<&mut BatchedSocket>> {
        self.register()?;
        self.registered.get_mut().map(Pin::new).ok_or_else(|| ErrorKind::NotConnected.into())
    }

    /// Tries an I/O operation on a connection that is not registered with the reactor. Returns `None` if the connection
    /// is already registered, or must be registered because the operation would block.
    fn try_unregistered<T>(
        &mut self,
        mut operation: impl FnMut(&mut UnregisteredStream) -> io::Result<T>,
    ) -> Option<io::Result<T>> {
        let unregistered = self.unregistered.get_mut().as_mut()?;
        loop {
            match operation(unregistered) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
                done => return Some(done),
            }
        }
    }
}

impl From<TcpStream> for LazySocket {
    fn from(stream: TcpStream) -> LazySocket {
        BatchedSocket::from(stream).into()
    }
}

impl From<BatchedSocket> for LazySocket {
    fn from(stream: BatchedSocket) -> LazySocket {
        LazySocket { unregistered: Cell::default(), registered: stream.into() }
    }
}

impl AsyncRead for LazySocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = this.try_unregistered(|unregistered| {
            unregistered.reads_left = unregistered.reads_left.checked_sub(1).ok_or(ErrorKind::WouldBlock)?;
            unregistered.stream.read(buffer.initialize_unfilled())
        });
        match read {
            Some(read) => Poll::Ready(read.map(|n| buffer.advance(n))),
            None => this.register_pinned()?.poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for LazySocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match this.try_unregistered(|unregistered| unregistered.stream.write(bytes)) {
            Some(written) => Poll::Ready(written),
            None => this.register_pinned()?.poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match this.try_unregistered(|unregistered| unregistered.stream.write_vectored(bytes)) {
            Some(written) => Poll::Ready(written),
            None => this.register_pinned()?.poll_write_vectored(cx, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut()
            .registered
            .get_mut()
            .map_or(Poll::Ready(Ok(())), |socket| Pin::new(socket).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match this.try_unregistered(|unregistered| unregistered.stream.shutdown(Shutdown::Write)) {
            Some(shut) => Poll::Ready(shut),
            None => this.register_pinned()?.poll_shutdown(cx),
        }
    }
}
