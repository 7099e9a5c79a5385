//! Adapts one downstream HTTP/2 stream to the interface of a connection.
//!
//! An HTTP/2 request therefore goes through the same checks, limits, deadlines, routes and metrics as an HTTP/1.1
//! request. Heads are passed as header lists and bodies as plain bytes; nothing is serialized as HTTP/1.1.

use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use h2::Reason;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    super::{body::BodyIo, connection::Downstream, head::Head},
    mux::Mux,
    server_recv::NewStream,
    window::GROWN_BYTES_MAX,
};
use crate::{net::stream::Stream, runtime::clock::Timer, worker::Worker};

/// Maximum size of the head of a response that the proxy generates itself, in bytes of HTTP/1.1 text.
const LOCAL_HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long the rest of a request is discarded after its response, before the stream is reset. It is short, because
/// browsers report the response only once their upload has ended.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(2);
/// Maximum number of request bytes to discard. It is more than a client can send before it receives the response.
const DISCARD_BYTES_MAX: u64 = 2 * GROWN_BYTES_MAX;

/// One stream of a downstream HTTP/2 connection.
pub(crate) struct StreamIo {
    mux: Rc<RefCell<Mux>>,
    /// The slot of the stream in `mux`.
    slot: usize,
    stream_id: u32,
    send_state: SendState,
    /// Whether the method is HEAD, so that the response has no body.
    is_head: bool,
    has_responded: bool,
}

/// The part of the response that is sent next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SendState {
    Head,
    Body,
    Done,
}

impl StreamIo {
    pub(super) fn new(mux: &Rc<RefCell<Mux>>, new_stream: &NewStream) -> StreamIo {
        let is_head = new_stream.buffers.request.method() == b"HEAD";
        let NewStream { stream_id, slot, .. } = *new_stream;
        StreamIo {
            mux: Rc::clone(mux),
            slot,
            stream_id,
            send_state: SendState::Head,
            is_head,
            has_responded: false,
        }
    }

    pub(super) fn stream_id(&self) -> u32 {
        self.stream_id
    }

    /// Whether the head of the final response was sent.
    pub(super) fn has_responded(&self) -> bool {
        self.has_responded
    }

    /// Whether the client may still send some of its request.
    pub(super) fn is_receiving(&self) -> bool {
        self.mux.borrow().is_receiving(self.slot)
    }

    /// Discards the rest of a request whose response was already sent, up to a time and size limit. RFC 9113 §8.1
    /// allows an immediate RST_STREAM(NO_ERROR), but curl 7 drops a response that it reads together with the reset.
    pub(super) async fn discard_request(&self, worker: &Worker, timer: &Timer) {
        let mut discarded = 0;
        let discard = poll_fn(|cx| {
            while discarded < DISCARD_BYTES_MAX
                && let n @ 1.. = ready!(self.mux.borrow_mut().poll_discard(self.slot, cx))
            {
                discarded += n as u64;
            }
            Poll::Ready(())
        });
        let _done_or_timed_out =
            worker.clock.timeout_at(timer, worker.clock.after(DISCARD_TIME_MAX), discard).await;
    }

    /// Rejects a malformed request with RST_STREAM (RFC 9113 §8.1.1).
    pub(super) fn reject(mut self, reason: Reason) {
        self.send_state = SendState::Done;
        self.mux.borrow_mut().reset_stream(self.slot, reason);
    }
}

impl Downstream for StreamIo {
    const IS_FRAMED: bool = true;
    const VERSION: Option<&'static str> = Some("HTTP/2.0");

    /// Boxes the future, so that its memory is freed before a long-running response body is streamed.
    fn maybe_box<F: Future>(future: F) -> impl Future<Output = F::Output> {
        Box::pin(future)
    }

    fn reset(&mut self) {
        if self.send_state != SendState::Done {
            self.send_state = SendState::Done;
            self.mux.borrow_mut().reset_stream(self.slot, Reason::INTERNAL_ERROR);
        }
    }

    async fn wait_delivered(&mut self, _: &Worker, _: &Timer) {
        // Nothing to wait for: RST_STREAM is queued after everything that was already sent.
    }

    fn into_stream(self) -> Option<Stream> {
        None
    }

    fn send_head(&mut self, head: &Head, end_stream: bool) -> io::Result<()> {
        let is_final = head.status() >= 200;
        let end_stream = is_final && (end_stream || self.is_head || matches!(head.status(), 204 | 304));
        self.mux.borrow_mut().send_response_head(self.slot, head, end_stream)?;
        if is_final {
            self.has_responded = true;
            self.send_state = if end_stream { SendState::Done } else { SendState::Body };
        }
        Ok(())
    }

    fn send_continue(&mut self) -> io::Result<()> {
        self.mux.borrow_mut().send_continue(self.slot)
    }

    fn send_raw_response(&mut self, text: &[u8]) -> io::Result<()> {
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
}

/// Releases the stream, and resets it if the response is incomplete.
impl Drop for StreamIo {
    fn drop(&mut self) {
        self.mux.borrow_mut().release_stream(self.slot);
    }
}

impl BodyIo for StreamIo {
    fn is_framed(&self) -> bool {
        true
    }

    fn poll_send_frame(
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

    fn take_trailers(&mut self, out: &mut Vec<u8>) {
        self.mux.borrow_mut().take_trailers(self.slot, out);
    }

    fn poll_peer_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.send_state == SendState::Done {
            Poll::Pending
        } else {
            self.mux.borrow_mut().poll_reset(self.slot, cx)
        }
    }
}

impl AsyncRead for StreamIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.mux.borrow_mut().poll_read(self.slot, cx, buffer)
    }
}

impl AsyncWrite for StreamIo {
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
