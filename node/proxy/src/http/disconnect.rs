//! Detects that a client has disconnected while it waits for its response.
//!
//! A client that has sent its request may half-close the connection and continue reading: `shutdown(SHUT_WR)`, as `nc
//! -N` and many scripts do. From then on, only a reset shows that it has disconnected. A client that has fully closed
//! its socket looks the same at first, and resets the connection as soon as data is sent to it. If nothing is sent, TCP
//! keep-alive probes detect it.

use std::{
    io,
    os::fd::AsFd,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{io::Interest, net::TcpStream};

use super::body::{BodyIo, BodyReader};

/// Idle time before the first TCP keep-alive probe to a half-closed client. If the client has closed its socket, its
/// kernel responds with a reset, but only after the minute for which it keeps the half-closed connection
/// (`net.ipv4.tcp_fin_timeout`).
const PROBE_AFTER: Duration = Duration::from_secs(30);
/// Interval between TCP keep-alive probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of unacknowledged probes after which the client counts as disconnected.
const PROBE_RETRIES: u32 = 6;

/// A future that completes when the connection is reset.
pub(crate) type Disconnected = Pin<Box<dyn Future<Output = ()>>>;

/// Tracks whether the sender of a body is still connected, as far as is known.
#[derive(Default)]
pub(crate) enum DisconnectWatch {
    /// The sender has not closed its write side.
    #[default]
    Open,
    /// The sender has closed its write side, but may still be reading.
    HalfClosed,
    /// The sender has closed its write side, and its connection is watched for a reset.
    AwaitingReset(Disconnected),
    /// The connection to the sender is broken.
    Closed,
}

impl DisconnectWatch {
    /// Derives the state from a read that returned EOF or an error. TLS reports EOF without close_notify as
    /// `UnexpectedEof`, but that cannot hide a truncated request, because requests carry their own framing.
    pub(super) fn from_last_read(read: &io::Result<usize>) -> DisconnectWatch {
        match read {
            Ok(_) => DisconnectWatch::HalfClosed,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => DisconnectWatch::HalfClosed,
            Err(_) => DisconnectWatch::Closed,
        }
    }

    /// Whether the sender has stopped sending but may still be reading.
    pub(super) fn is_half_closed(&self) -> bool {
        matches!(self, DisconnectWatch::HalfClosed | DisconnectWatch::AwaitingReset(_))
    }
}

impl<R: BodyIo> BodyReader<'_, R> {
    /// Ready once the peer has disconnected. Bytes that it sends meanwhile are buffered, as many as fit.
    pub(crate) fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.release();
        if self.io.is_framed() {
            return self.io.poll_peer_closed(cx);
        }
        ready!(self.io.poll_registered(cx));
        loop {
            match &mut self.decoder.sender {
                DisconnectWatch::Open if self.read_buf.is_full() => return Poll::Pending,
                DisconnectWatch::Open => match ready!(self.read_buf.poll_fill(cx, self.buffers, self.io)) {
                    Ok(n) if n > 0 => self.received.add(n as u64),
                    last_read => self.decoder.sender = DisconnectWatch::from_last_read(&last_read),
                },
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

/// Watches a connection that is no longer read for a reset. Returns `None` if it cannot be watched.
pub(crate) fn watch_for_reset(stream: &TcpStream) -> Option<Disconnected> {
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
