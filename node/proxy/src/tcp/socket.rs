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

use super::direct;
use crate::worker::Worker;

/// How often a connection is read that the runtime does not know. Only the runtime makes a task that always finds something to
/// read let others have their turn.
const READS: u8 = 4;

/// A client's connection without TLS.
pub(crate) struct Socket {
    fresh: Cell<Option<Fresh>>,
    /// Set once the runtime knows the connection.
    known: OnceCell<TcpStream>,
}

/// A connection that the runtime does not know yet.
struct Fresh {
    stream: std::net::TcpStream,
    worker: Rc<Worker>,
    reads_left: u8,
    /// The tick of the clock after which the connection is watched, if somebody waits for that.
    asked_at: Option<u64>,
}

impl Socket {
    /// `stream` must not block.
    pub(crate) fn fresh(stream: std::net::TcpStream, worker: Rc<Worker>) -> Socket {
        let fresh = Fresh { stream, worker, reads_left: READS, asked_at: None };
        Socket { fresh: Cell::new(Some(fresh)), known: OnceCell::new() }
    }

    /// The connection as the runtime knows it, from now on.
    pub(crate) fn known(&self) -> io::Result<&TcpStream> {
        if let Some(fresh) = self.fresh.take() {
            let stream = TcpStream::from_std(fresh.stream)?;
            return Ok(self.known.get_or_init(|| stream));
        }
        // It could not be registered before.
        self.known.get().ok_or_else(|| ErrorKind::NotConnected.into())
    }

    pub(crate) fn into_known(self) -> io::Result<TcpStream> {
        self.known()?;
        self.known.into_inner().ok_or_else(|| ErrorKind::NotConnected.into())
    }

    pub(crate) fn into_unknown(self) -> io::Result<std::net::TcpStream> {
        match self.fresh.take() {
            Some(fresh) => Ok(fresh.stream),
            None => self.into_known()?.into_std(),
        }
    }

    /// Ready once the runtime watches the connection. While nobody reads it, that can wait for the next tick of the clock: most
    /// responses are there sooner.
    pub(crate) fn poll_watched(&mut self, cx: &Context<'_>) -> Poll<()> {
        if let Some(fresh) = self.fresh.get_mut()
            && !fresh.worker.clock.has_ticked(&mut fresh.asked_at, cx.waker())
        {
            return Poll::Pending;
        }
        // A connection that cannot be watched says so when it is read.
        let _unknown = self.known();
        Poll::Ready(())
    }

    /// Sends bytes and, if all of them fit, the end of the connection in the same packet.
    #[cfg(target_os = "linux")]
    pub(crate) fn send_with_end(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let socket = match (self.fresh.get_mut(), self.known.get()) {
            (Some(fresh), _) => socket2::SockRef::from(&fresh.stream),
            (None, Some(known)) => socket2::SockRef::from(known),
            (None, None) => return Err(ErrorKind::NotConnected.into()),
        };
        let sent = socket.send_with_flags(bytes, libc::MSG_MORE | libc::MSG_NOSIGNAL)?;
        if sent == bytes.len() {
            // This is not left to the close, which throws away what is held back if the client has sent more meanwhile.
            socket.shutdown(Shutdown::Write)?;
        }
        Ok(sent)
    }

    fn poll_known(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        self.known()?;
        self.known.get_mut().map(Pin::new).ok_or_else(|| ErrorKind::NotConnected.into())
    }

    /// Tries something on a connection that the runtime does not know. `None`: it knows it, or has to, because there is
    /// nothing to be done now.
    fn at_once<T>(&mut self, mut act: impl FnMut(&mut Fresh) -> io::Result<T>) -> Option<io::Result<T>> {
        let fresh = self.fresh.get_mut().as_mut()?;
        loop {
            match act(fresh) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
                done => return Some(done),
            }
        }
    }
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Socket {
        Socket { fresh: Cell::default(), known: stream.into() }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = this.at_once(|fresh| {
            fresh.reads_left = fresh.reads_left.checked_sub(1).ok_or(ErrorKind::WouldBlock)?;
            fresh.stream.read(buffer.initialize_unfilled())
        });
        match read {
            Some(read) => Poll::Ready(read.map(|n| buffer.advance(n))),
            None => direct::poll_read(this.known()?, cx, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match this.at_once(|fresh| fresh.stream.write(bytes)) {
            Some(written) => Poll::Ready(written),
            None => direct::poll_write(this.known()?, cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match this.at_once(|fresh| fresh.stream.write_vectored(bytes)) {
            Some(written) => Poll::Ready(written),
            None => this.poll_known()?.poll_write_vectored(cx, bytes),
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
        match this.at_once(|fresh| fresh.stream.shutdown(Shutdown::Write)) {
            Some(shut) => Poll::Ready(shut),
            None => this.poll_known()?.poll_shutdown(cx),
        }
    }
}
