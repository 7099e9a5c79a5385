//! An upstream connection: either an HTTP/1.1 connection, or one stream of a multiplexed HTTP/2 connection.
//!
//! It has no task of its own, and is polled by the task of the client connection that uses it. This saves two task
//! switches per request, and an idle connection costs nothing. Because nothing polls an idle connection, the pool
//! checks whether it is still open on checkout and in a periodic sweep.

use std::{
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use flotilla_http::{
    h2::client::{HEAD_BYTES_MAX, HeadError},
    head::{Head, MalformedHead},
};
use flotilla_net::{
    batch::BatchedSocket,
    body_io::BodyIo,
    close::reset_on_close,
    metrics::{AppMetrics, LocalCounter},
    raw_io::undelivered,
    runtime::{buffers::ReadBufferPool, read_buf::ReadBuffer},
    stream::Stream,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::h2::ClientStreamIo;

/// Maximum size of one read while waiting for an upstream response head. This keeps most of a large body in the socket,
/// from which `splice(2)` can forward it.
const HEAD_READ_BYTES_MAX: usize = 16 * 1024;

/// A connection to an upstream endpoint, with its read buffer. It is always boxed, because a request moves it often.
pub(crate) struct UpstreamConn {
    pub(crate) stream: UpstreamIo,
    pub(crate) read_buf: ReadBuffer,
    /// Whether HTTP/2 was not offered, so that the connection does not show what the endpoint would negotiate.
    pub(crate) is_http1_forced: bool,
    /// Whether the last exchange has left the connection unfit for the pool, although both sides keep it alive.
    pub(crate) must_close: bool,
    /// Whether any response byte has been received on this upstream connection since the current request started.
    pub(super) has_received: bool,
    /// Guard that counts the upstream connection as open in the metrics. `None` for an HTTP/2 stream, whose shared
    /// connection is counted only once.
    active: Option<UpstreamGuard>,
}

/// The transport that carries a request to an upstream endpoint: an HTTP/1.1 connection or an HTTP/2 stream.
pub(crate) enum UpstreamIo {
    /// An upstream HTTP/1.1 connection, which the request uses exclusively.
    Http1(Stream),
    /// One stream of an upstream HTTP/2 connection that is shared with other requests.
    Http2(Box<ClientStreamIo>),
}

impl UpstreamConn {
    pub(crate) fn new(stream: Stream, metrics: &Rc<AppMetrics>) -> Box<UpstreamConn> {
        let active = Some(UpstreamGuard::new(metrics));
        Box::new(UpstreamConn {
            stream: UpstreamIo::Http1(stream),
            read_buf: ReadBuffer::default(),
            is_http1_forced: false,
            must_close: false,
            has_received: false,
            active,
        })
    }

    /// Wraps one HTTP/2 stream as an upstream connection for a single request. It is not returned to the connection
    /// pool afterwards.
    pub(crate) fn http2(io: ClientStreamIo) -> Box<UpstreamConn> {
        Box::new(UpstreamConn {
            stream: UpstreamIo::Http2(Box::new(io)),
            read_buf: ReadBuffer::default(),
            is_http1_forced: false,
            must_close: false,
            has_received: false,
            active: None,
        })
    }

    pub(crate) fn is_http2(&self) -> bool {
        matches!(self.stream, UpstreamIo::Http2(_))
    }

    /// Closes the connection without leaving its port in TIME_WAIT: a few hundred of those a second use up half of the
    /// local ports, and `connect` then takes milliseconds. The FIN comes first, so the endpoint reads no error.
    pub(crate) fn close(self) {
        if let UpstreamIo::Http1(stream) = &self.stream
            && stream.socket().flushed().is_ok_and(|tcp| undelivered(tcp) == 0)
        {
            reset_on_close(stream.tcp());
            let _already_closed = socket2::SockRef::from(stream.tcp()).shutdown(std::net::Shutdown::Write);
        }
    }

    /// Resets the upstream connection's per-request state before it is used for a request.
    pub(crate) fn start_request(&mut self) {
        self.has_received = false;
    }

    /// Sends a request head on an HTTP/2 stream. Returns `None` for HTTP/1.1, where the head is written as text along
    /// with the body.
    #[inline(always)]
    pub(crate) fn send_http2_head(
        &mut self,
        request: &Head,
        sent: &LocalCounter,
    ) -> Option<Result<(), HeadError>> {
        let UpstreamIo::Http2(stream) = &mut self.stream else { return None };
        sent.add(request.len() as u64);
        Some(stream.send_request(request))
    }

    /// Whether an idle connection is still open and has received no unsolicited data. Makes a system call only if the
    /// socket has become readable since the last read.
    pub(crate) fn is_open(&mut self, cx: &mut Context<'_>) -> bool {
        let mut byte = [0];
        let mut byte = ReadBuf::new(&mut byte);
        match &mut self.stream {
            // TLS session tickets may arrive at any time, and carry no application data.
            UpstreamIo::Http1(stream) => Pin::new(stream).poll_read(cx, &mut byte).is_pending(),
            UpstreamIo::Http2(_) => false,
        }
    }

    /// Reads from the upstream connection until the response head (status line and headers) is complete.
    pub(crate) fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &ReadBufferPool,
        metrics: &AppMetrics,
        head: &mut Head,
    ) -> Poll<Result<(), HeadError>> {
        if let UpstreamIo::Http2(stream) = &mut self.stream {
            ready!(stream.poll_response(cx, head))?;
            metrics.received_upstream.add(head.len() as u64);
            return Poll::Ready(Ok(()));
        }
        loop {
            if !self.read_buf.is_empty() {
                match head.parse_response(self.read_buf.bytes(), HEAD_BYTES_MAX) {
                    Ok(Some(used)) => {
                        self.read_buf.consume(used);
                        return Poll::Ready(Ok(()));
                    }
                    Ok(None) if self.read_buf.is_full() && !self.read_buf.grow(HEAD_BYTES_MAX) => {
                        return Poll::Ready(Err(HeadError::Malformed(MalformedHead::HeadTooLarge)));
                    }
                    Ok(None) => {}
                    Err(malformed) => return Poll::Ready(Err(HeadError::Malformed(malformed))),
                }
            }
            match ready!(self.stream.poll_fill(cx, &mut self.read_buf, buffers, HEAD_READ_BYTES_MAX)) {
                Ok(n) if n > 0 => {
                    metrics.received_upstream.add(n as u64);
                    self.has_received = true;
                }
                Ok(_) | Err(_) if self.has_received => return Poll::Ready(Err(HeadError::Truncated)),
                Ok(_) | Err(_) => return Poll::Ready(Err(HeadError::Stale)),
            }
        }
    }

    /// Returns the upstream connection's raw transport after a protocol upgrade, with the bytes already read beyond the
    /// response head. `None` for an HTTP/2 stream that is not a tunnel.
    pub(crate) fn into_stream(
        self,
        buffers: &ReadBufferPool,
    ) -> Option<(UpstreamIo, Bytes, Option<UpstreamGuard>)> {
        let UpstreamConn { stream, read_buf, active, .. } = self;
        let is_tunnel = !matches!(&stream, UpstreamIo::Http2(stream) if !stream.is_tunnel());
        is_tunnel.then(|| (stream, read_buf.into_bytes(buffers), active))
    }
}

impl UpstreamIo {
    /// Lets the endpoint learn of the close at once. A FIN would wait behind the data that it has not read.
    pub(crate) fn reset_on_drop(&self) {
        if let UpstreamIo::Http1(stream) = self {
            reset_on_close(stream.tcp());
        }
    }
}

impl BodyIo for UpstreamIo {
    fn is_framed(&self) -> bool {
        matches!(self, UpstreamIo::Http2(_))
    }

    fn plain_tcp(&self) -> Option<&BatchedSocket> {
        match self {
            UpstreamIo::Http1(stream) => stream.plain_tcp(),
            UpstreamIo::Http2(_) => None,
        }
    }

    fn poll_send_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        match self {
            UpstreamIo::Http1(stream) => stream.poll_send_frame(cx, bytes, end),
            UpstreamIo::Http2(stream) => stream.poll_send_frame(cx, bytes, end),
        }
    }

    fn take_trailers(&mut self, out: &mut Vec<u8>) {
        match self {
            UpstreamIo::Http1(stream) => stream.take_trailers(out),
            UpstreamIo::Http2(stream) => stream.take_trailers(out),
        }
    }
}

impl AsyncRead for UpstreamIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            UpstreamIo::Http1(stream) => Pin::new(stream).poll_read(cx, buffer),
            UpstreamIo::Http2(stream) => Pin::new(&mut **stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for UpstreamIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            UpstreamIo::Http1(stream) => Pin::new(stream).poll_write(cx, bytes),
            UpstreamIo::Http2(stream) => Pin::new(&mut **stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            UpstreamIo::Http1(stream) => Pin::new(stream).poll_write_vectored(cx, bytes),
            UpstreamIo::Http2(stream) => Pin::new(&mut **stream).poll_write_vectored(cx, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        matches!(self, UpstreamIo::Http1(_))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            UpstreamIo::Http1(stream) => Pin::new(stream).poll_flush(cx),
            UpstreamIo::Http2(stream) => Pin::new(&mut **stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            UpstreamIo::Http1(stream) => Pin::new(stream).poll_shutdown(cx),
            UpstreamIo::Http2(stream) => Pin::new(&mut **stream).poll_shutdown(cx),
        }
    }
}

/// Counts an upstream connection as active until it is dropped.
pub(crate) struct UpstreamGuard(Rc<AppMetrics>);

impl UpstreamGuard {
    pub(crate) fn new(metrics: &Rc<AppMetrics>) -> UpstreamGuard {
        metrics.upstream_active.inc();
        UpstreamGuard(Rc::clone(metrics))
    }
}

impl Drop for UpstreamGuard {
    fn drop(&mut self) {
        self.0.upstream_active.dec();
    }
}
