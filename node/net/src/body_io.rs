//! The interface through which a message body is read from or written to a connection or stream.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use flotilla_http::h2::{mux::Mux, stream::ServerStream};
use rustix::fd::AsFd;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest},
    net::TcpStream,
};

use crate::{
    batch::BatchedSocket,
    runtime::{buffers::ReadBufferPool, read_buf::ReadBuffer},
    stream::Stream,
};

/// Idle time before the first TCP keep-alive probe to a client that has sent a FIN. The probes distinguish a half-close
/// from a full close. After a full close, the client's kernel drops the connection state within a minute
/// (`net.ipv4.tcp_fin_timeout`), and from then on responds to probes with a reset.
pub(crate) const PROBE_AFTER: Duration = Duration::from_secs(30);

/// Interval between TCP keep-alive probes.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Number of unacknowledged TCP keep-alive probes after which the client counts as disconnected.
pub(crate) const PROBE_RETRIES: u32 = 6;

/// A future that completes when the connection is reset.
pub type Disconnected = Pin<Box<dyn Future<Output = ()>>>;

/// Returns a future that detects a reset of a TCP connection that is no longer being read; `None` if the connection
/// cannot be watched.
pub fn watch_for_reset(stream: &impl AsFd) -> Option<Disconnected> {
    let socket = SockRef::from(stream);
    if !socket.keepalive().unwrap_or(true) {
        let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_INTERVAL);
        if let Err(error) = socket.set_tcp_keepalive(&probes.with_retries(PROBE_RETRIES)) {
            tracing::debug!(%error, "failed to enable TCP keep-alive on a half-closed client connection");
        }
    }
    // A duplicate of the descriptor can wait for a reset without borrowing the stream, which is being written to.
    let duplicate = stream.as_fd().try_clone_to_owned().map(std::net::TcpStream::from);
    match duplicate.and_then(TcpStream::from_std) {
        Ok(duplicate) => Some(Box::pin(async move {
            // Waiting fails only when the runtime shuts down.
            let _reset = duplicate.ready(Interest::ERROR).await;
        })),
        Err(error) => {
            tracing::warn!(%error, "failed to watch a half-closed client connection");
            None
        }
    }
}

/// The connection or stream that carries a body: either an HTTP/1 byte stream, or an HTTP/2 or HTTP/3 stream, whose
/// frames delimit the body.
pub trait BodyIo: AsyncRead + AsyncWrite + Unpin {
    /// Whether bodies are carried in HTTP/2 or HTTP/3 frames instead of an HTTP/1 byte stream.
    fn is_framed(&self) -> bool {
        false
    }
    /// Sends some of `bytes` as body data on an HTTP/2 or HTTP/3 stream, and returns how many were sent. Passing
    /// trailers (`Some`, as header lines) marks these bytes as the end of the body.
    fn poll_send_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        _: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write(cx, bytes)
    }
    /// Writes body bytes that are the last data before the connection closes, and returns how many were written.
    fn poll_write_last(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write(cx, bytes)
    }
    /// Appends the trailers of an HTTP/2 or HTTP/3 body to the given vector, as header lines.
    fn take_trailers(&mut self, _: &mut Vec<u8>) {}
    /// Returns `Ready` once the peer of an HTTP/2 or HTTP/3 stream is no longer waiting for data on it. Always pending
    /// for other transports.
    fn poll_peer_closed(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
    /// Whether the connection is plain TCP, without TLS or HTTP/2, so that body bytes may be written directly to its
    /// socket.
    fn is_plain_tcp(&self) -> bool {
        self.plain_tcp().is_some()
    }
    /// Returns the connection's TCP socket if body bytes may be written to it directly; `None` with TLS or HTTP/2.
    fn plain_tcp(&self) -> Option<&BatchedSocket> {
        None
    }
    /// Like [`BodyIo::plain_tcp`], but never registers the socket with the async runtime.
    fn registered_tcp(&self) -> Option<&BatchedSocket> {
        self.plain_tcp()
    }
    /// Reads up to `max` bytes, as [`ReadBuffer::poll_fill`] does.
    #[inline]
    fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        read_buf: &mut ReadBuffer,
        buffers: &ReadBufferPool,
        max: usize,
    ) -> Poll<io::Result<usize>>
    where
        Self: Sized,
    {
        match self.registered_tcp() {
            Some(socket) => socket.poll_fill(cx, read_buf, buffers, max),
            None => read_buf.poll_fill_at_most(cx, buffers, self, max),
        }
    }
    /// Polls until the connection is registered with the async runtime's I/O reactor, after which a disconnect of the
    /// peer can be detected.
    fn poll_registered(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }
    /// Returns a future that completes when a client that has half-closed its connection disconnects fully; `None` if
    /// that cannot be detected on this connection.
    fn watch_disconnect(&self) -> Option<Disconnected> {
        None
    }
}

impl BodyIo for Stream {
    #[inline]
    fn plain_tcp(&self) -> Option<&BatchedSocket> {
        match self {
            Stream::Plain(stream) => Some(stream),
            Stream::Tls(_) => None,
        }
    }

    #[inline]
    fn watch_disconnect(&self) -> Option<Disconnected> {
        watch_for_reset(self.tcp())
    }
}

impl BodyIo for ServerStream {
    #[inline]
    fn is_framed(&self) -> bool {
        true
    }

    #[inline]
    fn poll_send_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        ServerStream::poll_send_frame(self, cx, bytes, end)
    }

    #[inline]
    fn take_trailers(&mut self, out: &mut Vec<u8>) {
        ServerStream::take_trailers(self, out);
    }

    #[inline]
    fn poll_peer_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ServerStream::poll_peer_closed(self, cx)
    }
}

/// Writes the queued HTTP/2 frames to the connection `io`.
#[inline]
pub fn poll_flush_frames(
    mux: &mut Mux,
    cx: &mut Context<'_>,
    io: &mut (impl AsyncWrite + Unpin),
) -> Poll<io::Result<()>> {
    while !mux.unsent().is_empty() {
        match ready!(Pin::new(&mut *io).poll_write(cx, mux.unsent()))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            n => mux.mark_written(n),
        }
    }
    Pin::new(io).poll_flush(cx)
}
