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

use super::body::{Arriving, Medium};

/// How long a connection is silent before a client that only listens is probed. If the client has closed its socket,
/// its kernel answers with a reset, but only after the minute for which it keeps the half-closed connection
/// (`net.ipv4.tcp_fin_timeout`).
const PROBE_AFTER: Duration = Duration::from_secs(30);
/// Time between two probes.
const PROBE_EVERY: Duration = Duration::from_secs(10);
/// How many probes may go unanswered before the client counts as gone.
const PROBES_UNANSWERED: u32 = 6;

/// Ready once the connection was reset.
pub(crate) type Departure = Pin<Box<dyn Future<Output = ()>>>;

/// Whether the sender of a body is still there, as far as is known.
#[derive(Default)]
pub(crate) enum Presence {
    /// The sender has not said that it stops sending.
    #[default]
    There,
    /// The sender has said that it sends no more. It may still listen.
    Silent,
    /// The sender sends no more, and its connection is watched for a reset.
    Listening(Departure),
    /// The connection to the sender is broken.
    Gone,
}

impl Presence {
    /// Concludes from the last read of a connection whether the sender has gone. TLS reports an end without a closing
    /// message as unexpected, but no part of a request is lost by that: a request says itself where it ends.
    pub(super) fn after(read: &io::Result<usize>) -> Presence {
        match read {
            Ok(_) => Presence::Silent,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Presence::Silent,
            Err(_) => Presence::Gone,
        }
    }

    /// Whether the sender has stopped sending but may still listen.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self, Presence::Silent | Presence::Listening(_))
    }
}

impl<R: Medium> Arriving<'_, R> {
    /// Ready once the other side is gone. Bytes that it sends meanwhile are kept, as many as fit.
    pub(crate) fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.release();
        if self.from.is_framed() {
            return self.from.poll_gone(cx);
        }
        ready!(self.from.poll_watched(cx));
        loop {
            match &mut self.body.sender {
                Presence::There if self.held.is_full() => return Poll::Pending,
                Presence::There => match ready!(self.held.poll_fill(cx, self.buffers, self.from)) {
                    Ok(n) if n > 0 => self.received.add(n as u64),
                    ended => self.body.sender = Presence::after(&ended),
                },
                Presence::Silent => {
                    self.body.sender = self.from.departure().map_or(Presence::Gone, Presence::Listening);
                }
                Presence::Listening(departure) => {
                    // With no one reading, only a flush moves on what TLS has accepted but not sent.
                    let is_stuck = matches!(Pin::new(&mut *self.from).poll_flush(cx), Poll::Ready(Err(_)));
                    if !is_stuck {
                        ready!(departure.as_mut().poll(cx));
                    }
                    self.body.sender = Presence::Gone;
                }
                Presence::Gone => return Poll::Ready(()),
            }
        }
    }
}

/// Watches a connection that is no longer read. `None`: it cannot be watched.
pub(crate) fn departure(stream: &TcpStream) -> Option<Departure> {
    let socket = SockRef::from(stream);
    if !socket.keepalive().unwrap_or(true) {
        let probes = TcpKeepalive::new().with_time(PROBE_AFTER).with_interval(PROBE_EVERY);
        if let Err(error) = socket.set_tcp_keepalive(&probes.with_retries(PROBES_UNANSWERED)) {
            tracing::debug!(%error, "probe a client that only listens");
        }
    }
    // A duplicate of the descriptor can wait for a reset without borrowing the stream, which is being written to.
    let watched = stream.as_fd().try_clone_to_owned().map(std::net::TcpStream::from);
    match watched.and_then(TcpStream::from_std) {
        Ok(watched) => Some(Box::pin(async move {
            // Waiting fails only when the runtime shuts down.
            let _reset = watched.ready(Interest::ERROR).await;
        })),
        Err(error) => {
            tracing::warn!(%error, "watch a client that only listens");
            None
        }
    }
}
