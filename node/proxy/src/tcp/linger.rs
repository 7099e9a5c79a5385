//! Waits until the peer has acknowledged all written data, so that closing a socket does not discard it.
//!
//! Closing a socket with a reset discards the data that the kernel has not delivered yet. If one side of a proxied
//! session aborts, the other side should first receive everything that was sent until then, and only then the reset.
//! Undelivered data is also lost when a process exits and its network namespace is destroyed, as in a container.

use std::{future::poll_fn, pin::Pin, time::Duration};

use flotilla_net::{batch::BatchedSocket, raw_io, runtime::clock::Timer, stream::Stream};
use tokio::io::AsyncWrite;

use crate::worker::Worker;

/// While waiting for sent data to be delivered before closing a connection, how long the peer may acknowledge nothing
/// before the connection is reset anyway.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum and maximum interval between polls while waiting for a socket's send queue to drain; the interval doubles
/// each time. Polling is needed because the kernel has no event for an empty send queue.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Returns the number of bytes written to a TCP socket that the peer has yet to acknowledge. Writes that are queued
/// for io_uring are sent first, if possible.
pub(crate) fn undelivered(to: &BatchedSocket) -> u32 {
    let queued = if to.flushed().is_ok() { 0 } else { u32::try_from(to.unsent_bytes()).unwrap_or(u32::MAX) };
    let left = raw_io::undelivered(to.tcp()).saturating_add(queued);
    // A connection that was reset has no peer any more. A Unix socket has no address, and loses nothing when it is closed.
    if left == 0 || to.tcp().peer_addr().is_err() { queued } else { left }
}

/// Number of bytes in the kernel send queues of a TCP session's sockets when its idle timeout last expired. It is used
/// to detect a slow peer that is still reading queued data, in which case the session is not idle although the proxy
/// copies no bytes.
#[derive(Default)]
pub(crate) struct SendQueues(u32);

impl SendQueues {
    /// Samples the number of bytes in a session's socket send queues. Returns whether they are still draining: the
    /// number is non-zero and differs from the last sample.
    pub(crate) fn are_draining(&mut self, queued: [u32; 2]) -> bool {
        let queued = queued[0].saturating_add(queued[1]);
        std::mem::replace(&mut self.0, queued) != queued && queued > 0
    }
}

/// Waits until the TCP peer has acknowledged all written data, or until delivery has made no progress for a fixed time
/// (`STALL_TIMEOUT`).
pub(crate) async fn wait_delivered(worker: &Worker, timer: &Timer, to: &BatchedSocket) {
    let (mut min_left, mut pause) = (u32::MAX, PAUSE_MIN);
    let mut deadline = worker.clock.after(STALL_TIMEOUT);
    loop {
        let left = undelivered(to);
        if left == 0 {
            return;
        }
        if left < min_left {
            (min_left, deadline) = (left, worker.clock.after(STALL_TIMEOUT));
        }
        if worker.clock.timeout_at(timer, deadline, tokio::time::sleep(pause)).await.is_err() {
            return;
        }
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// Flushes a stream, whose TLS layer may buffer data, and then waits until all written data is acknowledged.
pub(crate) async fn flush_and_wait_delivered(worker: &Worker, timer: &Timer, to: &mut Stream) {
    let flushed = poll_fn(|cx| Pin::new(&mut *to).poll_flush(cx));
    if matches!(worker.clock.timeout_at(timer, worker.clock.after(STALL_TIMEOUT), flushed).await, Ok(Ok(())))
    {
        wait_delivered(worker, timer, to.socket()).await;
    }
}
