//! Closes client connections without losing the end of the last response (RFC 9112 §9.6).
//!
//! If a socket is closed while the client is still sending, the kernel resets the connection, and the client loses
//! whatever it has not read yet. Clients do send that late: the rest of a rejected upload, a pipelined request, or
//! WINDOW_UPDATE frames during a download. The proxy therefore performs a lingering close: it reads and discards input
//! until the client closes too or stops making progress. The connection counts as open meanwhile, so a shutdown waits
//! for it.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use flotilla_net::runtime::{
    clock::{Expiry, Timer, millis},
    read_buf::ReadBuffer,
};

use super::connection::Downstream;
use crate::{tcp::linger::STALL_TIMEOUT, worker::Worker};

/// How often a socket's send queue is polled during a lingering close. The kernel sends no event when the queue becomes
/// empty.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// During a lingering close, the connection is closed after this long without data from a client that has received all
/// response data.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// During a lingering close, the maximum time for which the proxy keeps reading from a client that has already received
/// all response data.
pub(super) const SEND_TIME_MAX: Duration = Duration::from_secs(30);
/// Rate, in bytes per millisecond, at which a slow client is assumed to read response data that TCP has already
/// acknowledged. Such data may still be in the client's own buffers or in those of a load balancer.
const SLOW_READ_BYTES_PER_MILLI: u64 = 64;
/// Maximum time for which a closing connection stays open so that the client can read response data that it has
/// acknowledged at the TCP level, but that may still be in its buffers.
const READ_TIME_MAX: Duration = Duration::from_secs(30);

/// Decides when a closing connection has lingered long enough. Times are milliseconds of the worker's clock.
pub(super) struct Linger {
    /// The smallest size of the socket's send queue seen during the lingering close, in bytes; `None` before the first
    /// check.
    queued_min: Option<u64>,
    /// When the socket's send queue last shrank, which shows that the client is still receiving the response.
    progress_at: u64,
    received_at: u64,
}

impl Linger {
    pub(super) fn started_before(now: u64, elapsed: Duration) -> Linger {
        let start = now.saturating_sub(millis(elapsed));
        Linger { queued_min: None, progress_at: start, received_at: start }
    }

    /// Records that data arrived from the client during a lingering close.
    pub(super) fn on_received(&mut self, now: u64) {
        self.received_at = now;
    }

    /// Whether the client has received nothing for `timeout`; zero = no limit.
    pub(super) fn has_stalled(&self, now: u64, timeout: Duration) -> bool {
        !timeout.is_zero() && now >= self.progress_at.saturating_add(millis(timeout))
    }

    /// Whether a client connection in a lingering close may now be closed. `queued` is the number of sent bytes that
    /// the client's TCP stack has not acknowledged. `read_time` is the time that the client application is given to
    /// read the bytes that were acknowledged.
    pub(super) fn may_close(&mut self, now: u64, queued: u64, read_time: Duration) -> bool {
        // Only a new minimum is progress, so a client cannot extend the wait by provoking more output.
        let previous_min = self.queued_min.unwrap_or(queued);
        if queued < previous_min {
            self.progress_at = now;
        }
        let queued = *self.queued_min.insert(queued.min(previous_min));
        if queued > 0 {
            return self.has_stalled(now, STALL_TIMEOUT);
        }
        let quiet_until = self.progress_at.max(self.received_at) + millis(QUIET_PERIOD);
        now >= quiet_until.min(self.progress_at + millis(SEND_TIME_MAX)) + millis(read_time)
    }
}

/// Estimates how long a slow client takes to read this many response bytes.
pub(super) fn read_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes / SLOW_READ_BYTES_PER_MILLI)
}

/// Returns how long a lingering close waits at most for a client that shows no sign of reading its response. During a
/// shutdown, this is capped at the timeout for idle connections.
pub(super) fn read_time_max(worker: &Worker) -> Duration {
    worker.shutdown_idle_timeout().map_or(READ_TIME_MAX, |idle| idle.min(READ_TIME_MAX))
}

/// An estimate of when a slow client will have read all responses sent on its connection. It is used where the HTTP
/// version has no way to confirm that.
#[derive(Default)]
pub(super) struct ReadEstimate(Cell<u64>);

impl ReadEstimate {
    /// Extends the estimate of when a slow client will have read all responses, by the time that it needs for the
    /// `bytes` just sent.
    pub(super) fn add(&self, worker: &Worker, bytes: u64) {
        let now = worker.clock.now();
        let done_at = self.0.get().max(now) + bytes / SLOW_READ_BYTES_PER_MILLI;
        self.0.set(done_at.min(now + millis(READ_TIME_MAX)));
    }

    pub(super) fn time_left(&self, worker: &Worker) -> Duration {
        Duration::from_millis(self.0.get().saturating_sub(worker.clock.now())).min(read_time_max(worker))
    }
}

/// Shuts down the write side of a client connection, then discards input until the client closes too or the [`Linger`]
/// period expires.
pub(super) async fn close<C: Downstream>(
    io: &mut C,
    read_buf: &mut ReadBuffer,
    worker: &Worker,
    timer: &Timer,
) {
    let mut linger = start(worker, timer);
    let (mut is_shut, mut is_eof) = (false, false);
    let is_closed = poll_fn(|cx| {
        if !is_shut && let Poll::Ready(result) = Pin::new(&mut *io).poll_shutdown(cx) {
            if result.is_err() {
                return Poll::Ready(false);
            }
            is_shut = true;
        }
        let on_received = || linger.on_received(worker.clock.now());
        is_eof = is_eof || poll_discard(cx, io, read_buf, worker, on_received).is_ready();
        if is_shut && is_eof {
            return Poll::Ready(true);
        }
        poll_expired(&mut linger, io, worker, timer, cx).map(|()| false)
    });
    if is_closed.await {
        deliver_before_exit(io, worker, timer).await;
    }
}

/// Reads and discards the input of a client connection, and calls `on_received` after each read. Returns `Ready` at EOF
/// or after an error.
pub(super) fn poll_discard(
    cx: &mut Context<'_>,
    io: &mut impl Downstream,
    read_buf: &mut ReadBuffer,
    worker: &Worker,
    mut on_received: impl FnMut(),
) -> Poll<()> {
    loop {
        read_buf.consume(read_buf.bytes().len());
        match ready!(read_buf.poll_fill(cx, &worker.buffers, io)) {
            Ok(1..) => on_received(),
            Ok(0) | Err(_) => return Poll::Ready(()),
        }
    }
}

/// Closes a client connection without lingering, because the client sends no more data. It waits only until its
/// buffered bytes, such as TLS's close_notify, fit into the send buffer.
pub(super) async fn close_without_linger<C: Downstream>(io: &mut C, worker: &Worker, timer: &Timer) {
    if io.needs_shutdown() {
        let mut linger = start(worker, timer);
        let is_shut = poll_fn(|cx| match Pin::new(&mut *io).poll_shutdown(cx) {
            Poll::Ready(result) => Poll::Ready(result.is_ok()),
            Poll::Pending => poll_expired(&mut linger, io, worker, timer, cx).map(|()| false),
        });
        if !is_shut.await {
            return;
        }
    }
    deliver_before_exit(io, worker, timer).await;
}

fn start(worker: &Worker, timer: &Timer) -> Linger {
    worker.clock.set(timer, worker.clock.after(CHECK_INTERVAL));
    Linger::started_before(worker.clock.now(), Duration::ZERO)
}

/// Returns `Ready` when the proxy should stop reading and discarding client data before it closes the connection (a
/// lingering close, as in nginx), because the wait has timed out or was aborted.
fn poll_expired(
    linger: &mut Linger,
    io: &impl Downstream,
    worker: &Worker,
    timer: &Timer,
    cx: &Context<'_>,
) -> Poll<()> {
    while ready!(worker.clock.poll_expired(timer, cx)) == Expiry::Deadline
        && !linger.may_close(worker.clock.now(), io.unacked_bytes().into(), Duration::ZERO)
    {
        worker.clock.set(timer, worker.clock.after(CHECK_INTERVAL));
    }
    Poll::Ready(())
}

/// During a shutdown, waits until a client socket's send queue is empty. The kernel normally keeps sending queued data
/// after the process has exited. In a container, however, the network is removed when the process exits, and the queued
/// data would be lost.
async fn deliver_before_exit<C: Downstream>(io: &mut C, worker: &Worker, timer: &Timer) {
    if worker.is_stopping() {
        Box::pin(io.wait_delivered(worker, timer)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a lingering close, and returns the second at which the connection is closed. `queued` and `sends` give
    /// the send queue size, and whether the client sends data, at each second.
    fn closed_at(read_time: u64, queued: impl Fn(u64) -> u64, sends: impl Fn(u64) -> bool) -> u64 {
        let mut linger = Linger::started_before(0, Duration::ZERO);
        let may_close = |second: &u64| {
            if sends(*second) {
                linger.on_received(second * 1000);
            }
            linger.may_close(second * 1000, queued(*second), Duration::from_secs(read_time))
        };
        (1..1000).find(may_close).unwrap()
    }

    #[test]
    fn a_connection_lingers_while_its_client_makes_progress() {
        assert_eq!(closed_at(0, |_| 0, |_| false), 2, "delivered, and silent");
        assert_eq!(closed_at(0, |_| 0, |second| second <= 10), 12, "still sends for a while");
        assert_eq!(closed_at(0, |_| 0, |_| true), 30, "never stops sending");
        assert_eq!(closed_at(0, |second| 100_u64.saturating_sub(second), |_| false), 102, "reads slowly");
        assert_eq!(closed_at(0, |second| 100 - second.min(10), |_| true), 40, "stops reading");
        assert_eq!(closed_at(0, |second| 100 + second % 2, |_| true), 32, "provokes more output");
        assert_eq!(closed_at(7, |_| 0, |_| false), 9, "may read from an intermediate buffer");
    }
}
