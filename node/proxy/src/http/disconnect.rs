//! Detects that a client has disconnected while it waits for its response.
//!
//! A FIN does not prove a disconnect: a client may half-close with `shutdown(SHUT_WR)` after its request and keep
//! reading, as `nc -N` and many scripts do. After a FIN, only a reset counts as a disconnect. A client that has fully
//! closed its socket sends that reset as soon as it receives data or a TCP keep-alive probe. An app can declare
//! that its clients do not half-close.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use flotilla_net::{
    body_io::{BodyIo, Disconnected},
    runtime::clock::Clock,
};
use flotilla_rules::error::ProxyError;

use super::body::BodyReader;

/// An upload that is not being read, because the endpoint accepts no more of it.
#[derive(Default)]
pub(super) struct BlockedUpload {
    since_tick: Option<u64>,
    reset: Option<Disconnected>,
}

/// Tracks whether the peer that sends an HTTP body is still connected, as far as is known.
#[derive(Default)]
pub(crate) enum DisconnectWatch {
    /// The peer that sends the HTTP body has not closed its write side of the connection.
    #[default]
    Open,
    /// The peer that sends the HTTP message has closed its write side of the connection, but may still be reading.
    HalfClosed,
    /// The peer that sends the HTTP body has closed its write side, and the proxy watches the connection for a reset.
    AwaitingReset(Disconnected),
    /// The connection to the sender of an HTTP message is broken, not just half-closed.
    Closed,
}

impl DisconnectWatch {
    /// Determines whether the connection of an HTTP message's sender is half-closed or broken, from a read that
    /// returned EOF or an error. TLS reports EOF without close_notify as `UnexpectedEof`; treating it as a half-close
    /// cannot hide a truncated request, because requests carry their own framing.
    pub(super) fn from_last_read(read: &io::Result<usize>) -> DisconnectWatch {
        match read {
            Ok(_) => DisconnectWatch::HalfClosed,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => DisconnectWatch::HalfClosed,
            Err(_) => DisconnectWatch::Closed,
        }
    }

    /// Whether the peer has half-closed the connection: it has stopped sending but may still be reading.
    pub(super) fn is_half_closed(&self) -> bool {
        matches!(self, DisconnectWatch::HalfClosed | DisconnectWatch::AwaitingReset(_))
    }
}

impl<R: BodyIo> BodyReader<'_, R> {
    /// Polls until the peer aborts a body, without reading any of it.
    pub(crate) fn poll_aborted(&mut self, cx: &mut Context<'_>, clock: &Clock) -> Poll<()> {
        if self.io.is_framed() {
            return self.io.poll_peer_closed(cx);
        }
        let since_tick = &mut self.decoder.blocked.get_or_insert_default().since_tick;
        // Watching takes a file descriptor, and most uploads end before the next tick.
        if !clock.has_ticked(since_tick, cx.waker()) {
            return Poll::Pending;
        }
        self.poll_reset(cx)
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let reset = &mut self.decoder.blocked.get_or_insert_default().reset;
        let watch = || self.io.watch_disconnect().unwrap_or_else(|| Box::pin(std::future::pending()));
        ready!(reset.get_or_insert_with(watch).as_mut().poll(cx));
        self.decoder.blocked = None;
        Poll::Ready(())
    }

    /// Polls until the peer that sends an HTTP body has disconnected. Bytes that it sends meanwhile are kept in the
    /// read buffer, as many as fit.
    pub(crate) fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.release();
        if self.io.is_framed() {
            return self.io.poll_peer_closed(cx);
        }
        ready!(self.io.poll_registered(cx));
        // Decoded body bytes stay in the read buffer until they are forwarded, and a read may overwrite them.
        let has_unsent_bytes = !self.decoder.decoded().is_empty();
        loop {
            match &mut self.decoder.sender {
                DisconnectWatch::Open if has_unsent_bytes || self.read_buf.is_full() => {
                    // A read would send what TLS has buffered.
                    let _failed_or_later = Pin::new(&mut *self.io).poll_flush(cx);
                    if !self.read_buf.is_full() {
                        return Poll::Pending;
                    }
                    ready!(self.poll_reset(cx));
                    self.decoder.sender = DisconnectWatch::Closed;
                }
                DisconnectWatch::Open => {
                    match ready!(self.io.poll_fill(cx, self.read_buf, self.buffers, usize::MAX)) {
                        Ok(n) if n > 0 => self.received.add(n as u64),
                        last_read => self.decoder.sender = DisconnectWatch::from_last_read(&last_read),
                    }
                }
                DisconnectWatch::HalfClosed if self.decoder.is_half_close_final => {
                    self.decoder.sender = DisconnectWatch::Closed;
                }
                DisconnectWatch::HalfClosed => {
                    self.decoder.sender = self
                        .io
                        .watch_disconnect()
                        .map_or(DisconnectWatch::Closed, DisconnectWatch::AwaitingReset);
                }
                DisconnectWatch::AwaitingReset(reset) => {
                    // Nothing reads from the stream any more, so only a flush sends what TLS has buffered.
                    let flush_failed = matches!(Pin::new(&mut *self.io).poll_flush(cx), Poll::Ready(Err(_)));
                    if !flush_failed {
                        ready!(reset.as_mut().poll(cx));
                    }
                    self.decoder.sender = DisconnectWatch::Closed;
                }
                DisconnectWatch::Closed => return Poll::Ready(()),
            }
        }
    }
}

pub(super) async fn unless_disconnected<T>(
    mut poll_disconnected: impl FnMut(&mut Context<'_>) -> Poll<()>,
    work: impl Future<Output = T>,
) -> Result<T, ProxyError> {
    let mut work = pin!(work);
    poll_fn(|cx| match work.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Ok(output)),
        Poll::Pending => poll_disconnected(cx).map(|()| Err(ProxyError::ClientDisconnected)),
    })
    .await
}
