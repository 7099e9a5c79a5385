//! The server side of one HTTP/2 stream, with the same read and write interface as a connection.
//!
//! An HTTP/2 request therefore goes through the same checks, limits, deadlines, routes and metrics as an HTTP/1.1
//! request. Heads are passed as header lists and bodies as plain bytes; nothing is serialized as HTTP/1.1.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use h2::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{super::head::Head, mux::Mux, server::NewStream};

/// Maximum size of the head of a response that the proxy generates itself, in bytes of HTTP/1.1 text.
const LOCAL_HEAD_BYTES_MAX: usize = 64 * 1024;

/// One stream of a downstream HTTP/2 connection.
pub struct ServerStream {
    mux: Rc<RefCell<Mux>>,
    /// The index of this stream in the HTTP/2 connection's table of streams.
    slot: usize,
    stream_id: u32,
    send_state: SendState,
    /// Whether the HTTP/2 request's method is HEAD, so that the response has no body.
    is_head: bool,
    has_responded: bool,
}

/// Which part of the response an HTTP/2 server stream sends next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SendState {
    Head,
    Body,
    Done,
}

impl ServerStream {
    pub fn new<B>(mux: &Rc<RefCell<Mux>>, new_stream: &NewStream<B>) -> ServerStream {
        let NewStream { stream_id, slot, is_head, .. } = *new_stream;
        ServerStream {
            mux: Rc::clone(mux),
            slot,
            stream_id,
            send_state: SendState::Head,
            is_head,
            has_responded: false,
        }
    }

    #[inline]
    pub fn stream_id(&self) -> u32 {
        self.stream_id
    }

    /// Whether the status and headers of the final response were sent on this HTTP/2 stream.
    #[inline]
    pub fn has_responded(&self) -> bool {
        self.has_responded
    }

    /// Whether the client may still send more of its request on this HTTP/2 stream.
    #[inline]
    pub fn is_receiving(&self) -> bool {
        self.mux.borrow().is_receiving(self.slot)
    }

    /// Rejects a malformed request with RST_STREAM (RFC 9113 §8.1.1).
    #[inline]
    pub fn reject(mut self, reason: Reason) {
        self.send_state = SendState::Done;
        self.mux.borrow_mut().reset_stream(self.slot, reason);
    }

    /// Discards buffered bytes of the request body, and returns how many; 0 at its end.
    #[inline]
    pub fn poll_discard(&self, cx: &Context<'_>) -> Poll<usize> {
        self.mux.borrow_mut().poll_discard(self.slot, cx)
    }

    /// Sends a PING on the stream's connection. Its ACK is ignored.
    pub fn send_ping(&self) {
        self.mux.borrow_mut().send_ping([0; 8]);
    }

    /// Aborts the response by resetting its HTTP/2 stream, unless the response is already complete.
    #[inline]
    pub fn reset(&mut self) {
        if self.send_state != SendState::Done {
            self.send_state = SendState::Done;
            self.mux.borrow_mut().reset_stream(self.slot, Reason::INTERNAL_ERROR);
        }
    }

    #[inline]
    pub fn send_head(&mut self, head: &Head, end_stream: bool) -> io::Result<()> {
        let is_final = head.status() >= 200;
        let end_stream = is_final && (end_stream || self.is_head || matches!(head.status(), 204 | 304));
        self.mux.borrow_mut().send_response_head(self.slot, head, end_stream)?;
        if is_final {
            self.has_responded = true;
            self.send_state = if end_stream { SendState::Done } else { SendState::Body };
        }
        Ok(())
    }

    #[inline]
    pub fn send_continue(&mut self) -> io::Result<()> {
        self.mux.borrow_mut().send_continue(self.slot)
    }

    /// Sends a complete response on an HTTP/2 stream, converting it from the given HTTP/1.1 text.
    pub fn send_raw_response(&mut self, text: &[u8]) -> io::Result<()> {
        let mut head = Head::default();
        let Ok(Some(used)) = head.parse_response(text, LOCAL_HEAD_BYTES_MAX) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let body = &text[used..];
        self.send_head(&head, body.is_empty())?;
        if self.send_state == SendState::Body {
            self.send_state = SendState::Done;
            self.mux.borrow_mut().send_buffered_body(self.slot, body);
        }
        Ok(())
    }

    /// Sends some of `bytes` as response body on the HTTP/2 stream, and returns how many were sent. If `end` is set,
    /// these are the last bytes of the body and `end` holds the trailers.
    #[inline]
    pub fn poll_send_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        if self.send_state != SendState::Body {
            return Poll::Ready(Ok(bytes.len()));
        }
        let sent = self.mux.borrow_mut().poll_send_body(self.slot, cx, bytes, end);
        if end.is_some() && matches!(sent, Poll::Ready(Ok(n)) if n == bytes.len()) {
            self.send_state = SendState::Done;
        }
        sent
    }

    #[inline]
    pub fn take_trailers(&mut self, out: &mut Vec<u8>) {
        self.mux.borrow_mut().take_trailers(self.slot, out);
    }

    #[inline]
    pub fn poll_peer_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.send_state == SendState::Done {
            Poll::Pending
        } else {
            self.mux.borrow_mut().poll_reset(self.slot, cx)
        }
    }
}

/// Frees the client's HTTP/2 stream on drop, and sends RST_STREAM if the response is incomplete.
impl Drop for ServerStream {
    fn drop(&mut self) {
        self.mux.borrow_mut().release_stream(self.slot);
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.mux.borrow_mut().poll_read(self.slot, cx, buffer)
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send_frame(cx, bytes, None)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
