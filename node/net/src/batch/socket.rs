//! The interface of a connection whose reads and writes may be batched with io_uring.

use std::{
    io::{self, ErrorKind, IoSlice},
    net::Shutdown,
    os::fd::{AsFd as _, BorrowedFd},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use super::state::SocketState;
use crate::{
    raw_io,
    runtime::{buffers::ReadBufferPool, read_buf::ReadBuffer},
};

/// A TCP connection whose small reads and writes share io_uring submissions with those of other connections.
///
/// Its buffers extend those of the kernel: a write may succeed before it is sent, and its error is then returned by a
/// later read or write. As with TLS, shut it down before dropping it. Otherwise the connection is reset if the last
/// write does not fit into the kernel's send buffer.
pub struct BatchedSocket(Rc<SocketState>);

impl From<TcpStream> for BatchedSocket {
    #[inline]
    fn from(stream: TcpStream) -> BatchedSocket {
        BatchedSocket(SocketState::new(stream))
    }
}

impl BatchedSocket {
    /// Returns the underlying TCP socket, for its addresses, options and write readiness. Do not read or write through
    /// it, because that would bypass buffered bytes.
    #[inline]
    pub fn tcp(&self) -> &TcpStream {
        &self.0.stream
    }

    /// Returns the socket's descriptor as a source for `splice(2)`. Fails with `WouldBlock` if io_uring has already
    /// read bytes ahead, which an ordinary read must consume first.
    #[inline]
    pub fn splice_source(&self) -> io::Result<BorrowedFd<'_>> {
        if self.0.has_received() { Err(ErrorKind::WouldBlock.into()) } else { Ok(self.tcp().as_fd()) }
    }

    /// Sends all queued writes now, and returns the underlying TCP socket, to which the caller may then write directly.
    /// Fails with `WouldBlock` if the kernel's send buffer is full.
    #[inline]
    pub fn flushed(&self) -> io::Result<&TcpStream> {
        self.0.send_queued().map(|()| self.tcp())
    }

    /// Polls until the kernel has accepted all queued writes of this socket.
    #[inline]
    pub fn poll_send_queued(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        raw_io::poll_write_with(self.tcp(), cx, || self.0.send_queued())
    }

    /// Returns the number of bytes that were written to this socket, but that the kernel has not accepted yet.
    #[inline]
    pub fn unsent_bytes(&self) -> usize {
        self.0.unsent_bytes()
    }

    /// Sets whether small writes may be queued for the next io_uring batch, which is the default. Without that, a
    /// successful write means that the kernel has accepted the bytes.
    #[inline]
    pub fn set_write_batching(&self, is_enabled: bool) {
        self.0.batches_writes.set(is_enabled);
    }

    /// Whether a batched read or write on this socket has failed. Such a failure also wakes the socket's last reader.
    #[inline]
    pub fn has_failed(&self) -> bool {
        self.0.check_error().is_err()
    }

    #[inline]
    pub fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_read_ready(cx)
    }

    /// Reads from the socket without blocking, and clears its read readiness if no more data is available.
    #[inline]
    pub fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }

    /// Like `ReadBuffer::poll_fill_at_most`, but takes a buffer from the pool only once the socket is readable.
    #[inline(never)]
    pub fn poll_fill(
        &self,
        cx: &mut Context<'_>,
        read_buf: &mut ReadBuffer,
        buffers: &ReadBufferPool,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        while self.poll_read_ready(cx)?.is_ready() {
            let read = |space: &mut [u8]| {
                let end = space.len().min(max);
                self.0.try_read(&mut space[..end])
            };
            match read_buf.prepare_read(buffers).read_with(read) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
        read_buf.release_if_empty(buffers);
        Poll::Pending
    }

    /// Writes to the socket without blocking. The caller keeps track of write readiness.
    #[inline]
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.queue_write(&[IoSlice::new(bytes)]) {
            Some(n) => Ok(n),
            None => raw_io::send(self.flushed()?, bytes),
        }
    }

    /// Sends all queued writes, and returns whether [`BatchedSocket::into_std`] can now be called without losing data.
    #[inline]
    pub fn prepare_to_deregister(&self) -> bool {
        self.flushed().is_ok() && !self.0.is_blocked() && !self.0.has_received()
    }

    /// Deregisters the socket from the async runtime. Fails, and closes the socket, if it still buffers data.
    pub fn into_std(self) -> io::Result<std::net::TcpStream> {
        let state = self.prepare_to_deregister().then(|| Rc::clone(&self.0));
        drop(self);
        state.and_then(Rc::into_inner).ok_or(ErrorKind::ResourceBusy)?.stream.into_std()
    }
}

impl Drop for BatchedSocket {
    #[inline]
    fn drop(&mut self) {
        self.0.prepare_close();
    }
}

impl AsyncRead for BatchedSocket {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_read_ready(cx))?;
            match self.try_read(buffer.initialize_unfilled()) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result.map(|n| buffer.advance(n))),
            }
        }
    }
}

impl AsyncWrite for BatchedSocket {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        raw_io::poll_write_with(self.tcp(), cx, || self.try_write(bytes))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(n) = self.0.queue_write(parts) {
            return Poll::Ready(Ok(n));
        }
        // Checking readiness first makes a task that can always write yield, by tokio's cooperative scheduling.
        ready!(self.tcp().poll_write_ready(cx))?;
        raw_io::poll_write_with(self.tcp(), cx, || {
            SockRef::from(self.flushed()?).send_vectored_with_flags(parts, libc::MSG_NOSIGNAL)
        })
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Returns at once, with the socket's earlier error if there is one. Writes queued for io_uring need no flush, like
    /// data in the kernel's send buffer.
    #[inline]
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.check_error())
    }

    #[inline]
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_queued(cx))?;
        match SockRef::from(self.tcp()).shutdown(Shutdown::Write) {
            Err(error) if error.kind() == ErrorKind::NotConnected => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }
}
