//! Whether a client still waits for its response.
//!
//! A client that has sent its request may end its own direction and go on reading: `shutdown(SHUT_WR)`, as `nc -N` and
//! many scripts do. From then on, only a reset says that it is gone. A client that has closed its socket altogether
//! looks the same at first, and resets the connection as soon as something is sent to it. If nothing is sent,
//! keep-alive probes find out.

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

/// How long a connection is silent before a client that only listens is probed. If the client has closed its socket,
/// its kernel answers with a reset, but only after the minute for which it keeps the half-closed connection
/// (`net.ipv4.tcp_fin_timeout`).
const PROBE_AFTER: Duration = Duration::from_secs(30);
/// Time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How many probes may go unanswered before the client counts as gone.
const PROBE_RETRIES: u32 = 6;

/// Ready once the connection was reset.
pub(crate) type Disconnected = Pin<Box<dyn Future<Output = ()>>>;

/// Whether the sender of a body is still there, as far as is known.
#[derive(Default)]
pub(crate) enum DisconnectWatch {
    /// The sender has not said that it stops sending.
    #[default]
    Open,
    /// The sender has said that it sends no more. It may still listen.
    HalfClosed,
    /// The sender sends no more, and its connection is watched for a reset.
    AwaitingReset(Disconnected),
    /// The connection to the sender is broken.
    Closed,
}

impl DisconnectWatch {
    /// Concludes from the last read of a connection whether the sender has gone. TLS reports an end without a closing
    /// message as unexpected, but no part of a request is lost by that: a request says itself where it ends.
    pub(super) fn from_last_read(read: &io::Result<usize>) -> DisconnectWatch {
        match read {
            Ok(_) => DisconnectWatch::HalfClosed,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => DisconnectWatch::HalfClosed,
            Err(_) => DisconnectWatch::Closed,
        }
    }

    /// Whether the sender has stopped sending but may still listen.
    pub(super) fn is_half_closed(&self) -> bool {
        matches!(self, DisconnectWatch::HalfClosed | DisconnectWatch::AwaitingReset(_))
    }
}

impl<R: BodyIo> BodyReader<'_, R> {
    /// Ready once the other side is gone. Bytes that it sends meanwhile are kept, as many as fit.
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
                    // With no one reading, only a flush moves on what TLS has accepted but not sent.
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

/// Watches a connection that is no longer read. `None`: it cannot be watched.
pub(crate) fn watch_for_reset(stream: &TcpStream) -> Option<Disconnected> {
    let socket = SockRef::from(stream);
    if !socket.keepalive().unwrap_or(true) {
        let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_INTERVAL);
        if let Err(error) = socket.set_tcp_keepalive(&probes.with_retries(PROBE_RETRIES)) {
            tracing::debug!(%error, "probe a client that only listens");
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
            tracing::warn!(%error, "watch a client that only listens");
            None
        }
    }
}
