//! A plain connection that the runtime learns of only once something has to wait for it.
//!
//! Most clients that ask once have sent their request when they are accepted, and are done with the response. To watch such a
//! connection would take two system calls and a wake-up, and tell nothing.

use std::{
    cell::{Cell, OnceCell},
    io::{self, ErrorKind, IoSlice, Read as _, Write as _},
    net::Shutdown,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::raw_io;
use crate::worker::Worker;

/// How often a connection is read that the runtime does not know. Only the runtime makes a task that always finds something to
/// read let others have their turn.
const UNREGISTERED_READS_MAX: u8 = 4;

/// A client's connection without TLS.
pub(crate) struct LazySocket {
    unregistered: Cell<Option<UnregisteredStream>>,
    /// Set once the runtime knows the connection.
    registered: OnceCell<TcpStream>,
}

/// A connection that the runtime does not know yet.
struct UnregisteredStream {
    stream: std::net::TcpStream,
    worker: Rc<Worker>,
    reads_left: u8,
    /// The tick of the clock after which the connection is watched, if somebody waits for that.
    first_polled_tick: Option<u64>,
}

impl LazySocket {
    /// `stream` must not block.
    pub(crate) fn new(stream: std::net::TcpStream, worker: Rc<Worker>) -> LazySocket {
        let unregistered = UnregisteredStream {
            stream,
            worker,
            reads_left: UNREGISTERED_READS_MAX,
            first_polled_tick: None,
        };
        LazySocket { unregistered: Cell::new(Some(unregistered)), registered: OnceCell::new() }
    }

    /// The connection as the runtime knows it, from now on.
    pub(crate) fn register(&self) -> io::Result<&TcpStream> {
        if let Some(unregistered) = self.unregistered.take() {
            let stream = TcpStream::from_std(unregistered.stream)?;
            return Ok(self.registered.get_or_init(|| stream));
        }
        // It could not be registered before.
        self.registered.get().ok_or_else(|| ErrorKind::NotConnected.into())
    }

    pub(crate) fn into_tokio(self) -> io::Result<TcpStream> {
        self.register()?;
        self.registered.into_inner().ok_or_else(|| ErrorKind::NotConnected.into())
    }

    pub(crate) fn into_std(self) -> io::Result<std::net::TcpStream> {
        match self.unregistered.take() {
            Some(unregistered) => Ok(unregistered.stream),
            None => self.into_tokio()?.into_std(),
        }
    }

    /// Ready once the runtime watches the connection. While nobody reads it, that can wait for the next tick of the clock: most
    /// responses are there sooner.
    pub(crate) fn poll_registered(&mut self, cx: &Context<'_>) -> Poll<()> {
        if let Some(unregistered) = self.unregistered.get_mut()
            && !unregistered.worker.clock.has_ticked(&mut unregistered.first_polled_tick, cx.waker())
        {
            return Poll::Pending;
        }
        // A connection that cannot be watched says so when it is read.
        let _registered = self.register();
        Poll::Ready(())
    }

    /// Sends bytes and, if all of them fit, the end of the connection in the same packet.
    #[cfg(target_os = "linux")]
    pub(crate) fn send_with_fin(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let socket = match (self.unregistered.get_mut(), self.registered.get()) {
            (Some(unregistered), _) => socket2::SockRef::from(&unregistered.stream),
            (None, Some(registered)) => socket2::SockRef::from(registered),
            (None, None) => return Err(ErrorKind::NotConnected.into()),
        };
        let sent = socket.send_with_flags(bytes, libc::MSG_MORE | libc::MSG_NOSIGNAL)?;
        if sent == bytes.len() {
            // This is not left to the close, which throws away what is held back if the client has sent more meanwhile.
            socket.shutdown(Shutdown::Write)?;
        }
        Ok(sent)
    }

    fn register_pinned(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        self.register()?;
        self.registered.get_mut().map(Pin::new).ok_or_else(|| ErrorKind::NotConnected.into())
    }

    /// Tries something on a connection that the runtime does not know. `None`: it knows it, or has to, because there is
    /// nothing to be done now.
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
            None => raw_io::poll_read(this.register()?, cx, buffer),
        }
    }
}

impl AsyncWrite for LazySocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match this.try_unregistered(|unregistered| unregistered.stream.write(bytes)) {
            Some(written) => Poll::Ready(written),
            None => raw_io::poll_write(this.register()?, cx, bytes),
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

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match this.try_unregistered(|unregistered| unregistered.stream.shutdown(Shutdown::Write)) {
            Some(shut) => Poll::Ready(shut),
            None => this.register_pinned()?.poll_shutdown(cx),
        }
    }
}
