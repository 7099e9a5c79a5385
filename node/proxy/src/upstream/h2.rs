//! The HTTP/2 client for upstream connections. It presents each HTTP/2 stream to the rest of the proxy as if it were a
//! connection of its own, as the `stream` module does for streams from clients. A client's requests share one [`ClientConn`],
//! which has its own task.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use flotilla_http::{
    h2::{client::HeadError, hpack::PseudoOptions},
    head::{Head, KnownHeader},
};
use flotilla_net::body_io::BodyIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::upstream::conn_pool::Checkout;

mod connection;
mod keepalive;
mod websocket;

pub(crate) use connection::ClientConn;
use connection::SharedState;

/// The handle of one request's stream on an upstream HTTP/2 connection.
pub(crate) struct ClientStreamIo {
    state: Rc<RefCell<SharedState>>,
    /// Index of the stream in its HTTP/2 connection's stream table; `None` until the request is sent.
    slot: Option<usize>,
    /// Whether the upstream HTTP/2 stream is open for sending body or WebSocket data.
    is_sending: bool,
    /// Whether the request body is blocked by flow control or a full write buffer.
    is_blocked: bool,
    /// The `Sec-WebSocket-Accept` value that the downstream client expects; `None` unless the request is a WebSocket
    /// handshake.
    websocket_accept: Option<String>,
    /// Whether the upstream HTTP/2 stream has become a WebSocket tunnel.
    is_tunnel: bool,
    /// The end of this stream's data, as a byte offset in the upstream HTTP/2 connection's output.
    /// [`ClientStreamIo::poll_delivered`] waits until the endpoint has read up to this offset.
    end_offset: Option<u64>,
    _checkout: Option<Checkout>,
}

impl ClientStreamIo {
    fn new(state: Rc<RefCell<SharedState>>, checkout: Option<Checkout>) -> ClientStreamIo {
        ClientStreamIo {
            state,
            slot: None,
            is_sending: false,
            is_blocked: false,
            websocket_accept: None,
            is_tunnel: false,
            end_offset: None,
            _checkout: checkout,
        }
    }

    /// Whether the upstream HTTP/2 stream has become a bidirectional WebSocket tunnel.
    pub(crate) fn is_tunnel(&self) -> bool {
        self.is_tunnel
    }

    pub(crate) fn is_rejected(&self) -> bool {
        self.state.borrow().streams.has_rejected
    }

    /// Whether `request` is a WebSocket handshake that only HTTP/1.1 can carry. With TLS, ALPN has already ruled that out.
    pub(crate) fn needs_http1(&self, request: &Head) -> bool {
        let SharedState { streams, is_secure, .. } = &*self.state.borrow();
        !is_secure && !streams.mux.peer_supports_websockets && websocket::accept_key(request).is_some()
    }

    /// Sends the request head to the endpoint on this HTTP/2 stream.
    pub(crate) fn send_request(&mut self, head: &Head) -> Result<(), HeadError> {
        let SharedState { streams, is_secure, .. } = &mut *self.state.borrow_mut();
        if streams.mux.peer_supports_websockets {
            self.websocket_accept = websocket::accept_key(head);
        }
        let options = PseudoOptions { is_secure: *is_secure, is_websocket: self.websocket_accept.is_some() };
        let framing = head.framing();
        let has_body = framing.has_framed_body
            || head.has(KnownHeader::TransferEncoding)
            || framing.content_length.unwrap_or(0) > 0;
        // A WebSocket stream stays open, but carries no data before the response.
        self.slot = Some(streams.send_request(head, options, !has_body && !options.is_websocket)?);
        self.is_sending = has_body && !options.is_websocket;
        Ok(())
    }

    /// Polls for the status and headers of the final or an interim response on this upstream HTTP/2 stream.
    pub(crate) fn poll_response(&mut self, cx: &Context<'_>, head: &mut Head) -> Poll<Result<(), HeadError>> {
        let Some(slot) = self.slot else { return Poll::Pending };
        ready!(self.state.borrow_mut().streams.poll_head(slot, cx, head))?;
        if let Some(accept_key) = self.websocket_accept.take_if(|_| matches!(head.status(), 200..300)) {
            websocket::convert_to_upgrade(head, &accept_key);
            (self.is_tunnel, self.is_sending) = (true, true);
        }
        Poll::Ready(Ok(()))
    }

    /// Polls until the upstream endpoint has read all data that was sent on this HTTP/2 stream before the first poll,
    /// or the stream is reset.
    pub(crate) fn poll_delivered(&mut self, cx: &Context<'_>) -> Poll<()> {
        let Some(slot) = self.slot else { return Poll::Ready(()) };
        let streams = &mut self.state.borrow_mut().streams;
        let offset = *self.end_offset.get_or_insert_with(|| streams.mux.queued());
        streams.poll_acked(slot, cx, offset)
    }

    /// Sends some of `bytes` as body data on the upstream HTTP/2 stream, as [`BodyIo::poll_send_frame`] does.
    fn poll_send(&mut self, cx: &Context<'_>, bytes: &[u8], end: Option<&[u8]>) -> Poll<io::Result<usize>> {
        let Some(slot) = self.slot.filter(|_| self.is_sending) else { return Poll::Ready(Ok(bytes.len())) };
        let n = ready!(self.state.borrow_mut().streams.mux.poll_send_body(slot, cx, bytes, end))?;
        self.is_sending = end.is_none() || n < bytes.len();
        Poll::Ready(Ok(n))
    }
}

impl Drop for ClientStreamIo {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        if let Some(slot) = self.slot {
            state.streams.release_stream(slot);
        }
        if self.is_blocked {
            state.on_body_unblocked(false);
        }
        state.release();
    }
}

impl BodyIo for ClientStreamIo {
    fn is_framed(&self) -> bool {
        true
    }

    fn poll_send_frame(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        end: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        let sent = self.poll_send(cx, bytes, end);
        if self.is_blocked != sent.is_pending() {
            self.is_blocked = sent.is_pending();
            let mut state = self.state.borrow_mut();
            if self.is_blocked { state.on_body_blocked() } else { state.on_body_unblocked(true) }
        }
        sent
    }

    fn take_trailers(&mut self, out: &mut Vec<u8>) {
        if let Some(slot) = self.slot {
            self.state.borrow_mut().streams.mux.take_trailers(slot, out);
        }
    }
}

impl AsyncRead for ClientStreamIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(slot) = self.slot else { return Poll::Pending };
        self.state.borrow_mut().streams.mux.poll_read(slot, cx, buffer)
    }
}

impl AsyncWrite for ClientStreamIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, bytes, None)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Half-closes the upstream HTTP/2 stream if it carries a WebSocket tunnel. Otherwise does nothing, because the
    /// last frame of a request body already ends the stream.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.is_tunnel {
            true => self.get_mut().poll_send(cx, &[], Some(&[])).map_ok(drop),
            false => Poll::Ready(Ok(())),
        }
    }
}
