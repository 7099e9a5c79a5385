//! A connection to an endpoint in HTTP/1.1, or one stream of an HTTP/2 connection that requests share.
//!
//! A link has no task of its own: it is polled by the task of the client connection that uses it. That saves two task
//! switches per request, and an idle link costs nothing. Whether it is still open is checked when it is taken from the
//! pool, and by the regular sweep.

use std::{
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    body::Medium,
    h2::link::LinkIo,
    head::{Head, Malformed},
    held::Held,
};
use tokio::net::TcpStream;

use crate::{
    metrics::{AppCells, Count},
    tcp::{Active, stream::Stream},
    upstream::connect::be_patient,
    worker::buffers::Buffers,
};

/// Largest status line and fields of a response together, in bytes.
pub(super) const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Most bytes that are read at once in search of a head. Little of a large body is then read along with it, and
/// `splice` can move the rest.
const READ_BYTES: usize = 16 * 1024;

/// A connection to an endpoint, with the bytes that were read ahead from it.
pub(crate) struct Link {
    pub(crate) stream: Wire,
    pub(crate) held: Held,
    /// Whether a byte of a response has come since the request was begun.
    has_received: bool,
    /// Counts the connection as open. `None`: the link is a stream of a shared connection, which is counted once.
    active: Option<Active>,
}

/// The transport of a request to an endpoint.
pub(crate) enum Wire {
    /// A connection that only this request uses.
    Own(Stream),
    /// One stream of an HTTP/2 connection that other requests use as well.
    Shared(Box<LinkIo>),
}

/// Why there is no response head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeadError {
    /// The endpoint closed the connection without sending a byte. It may have acted on the request or not.
    Stale,
    /// The endpoint has not looked at the request: it never left, or the connection ended first.
    Unseen,
    /// The endpoint says that it has done nothing with the request.
    Refused,
    /// The endpoint has refused the request on a connection where it has answered others: that one may only be full.
    Crowded,
    /// The endpoint requires HTTP/1.1 for the request (RFC 9113 §7). `is_unprocessed`: it cannot have acted on it.
    Http1Required {
        is_unprocessed: bool,
    },
    /// The connection ended in the middle of the head.
    BrokeOff,
    Malformed(Malformed),
}

impl Link {
    pub(crate) fn new(stream: Stream, cells: &Rc<AppCells>) -> Link {
        let active = Some(Active::new(cells));
        Link { stream: Wire::Own(stream), held: Held::default(), has_received: false, active }
    }

    /// A link for one request over a shared connection. It is not kept afterwards.
    pub(crate) fn shared(io: LinkIo) -> Link {
        Link { stream: Wire::Shared(Box::new(io)), held: Held::default(), has_received: false, active: None }
    }

    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.stream, Wire::Shared(_))
    }

    /// Begins another request on this link.
    pub(crate) fn begin(&mut self) {
        self.has_received = false;
    }

    /// Sends the head of a request on a shared connection. `None`: the link is not shared, and the head goes as text
    /// with the rest.
    pub(crate) fn ask(&mut self, request: &Head, sent: &Count) -> Option<Result<(), HeadError>> {
        let Wire::Shared(stream) = &mut self.stream else { return None };
        sent.add(request.len() as u64);
        Some(stream.ask(request))
    }

    /// Whether an idle connection is still open, and nothing came on it unasked. The kernel is asked only if something
    /// has happened since the last read.
    pub(crate) fn is_open(&mut self, cx: &mut Context<'_>) -> bool {
        let stream = match &mut self.stream {
            Wire::Own(Stream::Plain(stream)) => stream,
            // Session tickets may come at any time, and hold nothing to be read.
            Wire::Own(Stream::Tls(stream)) => {
                return Pin::new(&mut **stream).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_pending();
            }
            Wire::Shared(_) => return false,
        };
        loop {
            match stream.poll_read_ready(cx) {
                Poll::Pending => return true,
                Poll::Ready(Err(_)) => return false,
                Poll::Ready(Ok(())) => match stream.try_read(&mut [0]) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Ok(_) | Err(_) => return false,
                },
            }
        }
    }

    /// Reads until the head of a response is complete.
    pub(crate) fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &Buffers,
        cells: &AppCells,
        head: &mut Head,
    ) -> Poll<Result<(), HeadError>> {
        if let Wire::Shared(stream) = &mut self.stream {
            ready!(stream.poll_response(cx, head))?;
            cells.received_upstream.add(head.len() as u64);
            return Poll::Ready(Ok(()));
        }
        loop {
            if !self.held.is_empty() {
                match head.parse_response(self.held.bytes(), HEAD_BYTES_MAX) {
                    Ok(Some(used)) => {
                        self.held.consume(used);
                        return Poll::Ready(Ok(()));
                    }
                    Ok(None) if self.held.is_full() && !self.held.grow(HEAD_BYTES_MAX) => {
                        return Poll::Ready(Err(HeadError::Malformed(Malformed::HeaderBytes)));
                    }
                    Ok(None) => {}
                    Err(malformed) => return Poll::Ready(Err(HeadError::Malformed(malformed))),
                }
            }
            match ready!(self.held.poll_fill_some(cx, buffers, &mut self.stream, READ_BYTES)) {
                Ok(n) if n > 0 => {
                    cells.received_upstream.add(n as u64);
                    self.has_received = true;
                }
                Ok(_) | Err(_) if self.has_received => return Poll::Ready(Err(HeadError::BrokeOff)),
                Ok(_) | Err(_) => return Poll::Ready(Err(HeadError::Stale)),
            }
        }
    }

    /// The bare connection for another protocol, and what was read ahead from it. `None`: it carries requests.
    pub(crate) fn into_stream(self, buffers: &Buffers) -> Option<(Wire, Bytes, Option<Active>)> {
        let Link { stream, held, active, .. } = self;
        match &stream {
            Wire::Own(stream) => be_patient(stream.tcp()),
            Wire::Shared(stream) if stream.is_tunnel() => {}
            Wire::Shared(_) => return None,
        }
        Some((stream, held.into_bytes(buffers), active))
    }
}

impl Medium for Wire {
    fn is_framed(&self) -> bool {
        matches!(self, Wire::Shared(_))
    }

    fn plain(&self) -> Option<&TcpStream> {
        match self {
            Wire::Own(stream) => stream.plain(),
            Wire::Shared(_) => None,
        }
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        match self {
            Wire::Own(stream) => stream.poll_frame(cx, bytes, end),
            Wire::Shared(stream) => stream.poll_frame(cx, bytes, end),
        }
    }

    fn take_trailers(&mut self, out: &mut Vec<u8>) {
        match self {
            Wire::Own(stream) => stream.take_trailers(out),
            Wire::Shared(stream) => stream.take_trailers(out),
        }
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Own(stream) => Pin::new(stream).poll_read(cx, buffer),
            Wire::Shared(stream) => Pin::new(&mut **stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Wire {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Wire::Own(stream) => Pin::new(stream).poll_write(cx, bytes),
            Wire::Shared(stream) => Pin::new(&mut **stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Wire::Own(stream) => Pin::new(stream).poll_write_vectored(cx, bytes),
            Wire::Shared(stream) => Pin::new(&mut **stream).poll_write_vectored(cx, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        matches!(self, Wire::Own(_))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Own(stream) => Pin::new(stream).poll_flush(cx),
            Wire::Shared(stream) => Pin::new(&mut **stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Wire::Own(stream) => Pin::new(stream).poll_shutdown(cx),
            Wire::Shared(stream) => Pin::new(&mut **stream).poll_shutdown(cx),
        }
    }
}
