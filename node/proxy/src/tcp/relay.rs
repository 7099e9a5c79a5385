//! Relays data between two connections, at least one of which uses TLS or HTTP/2. The data is copied through a buffer,
//! because the kernel cannot splice data that has to be encrypted or framed.
//!
//! As in the `tcp` module, a session that one side has half-closed stays open in the other direction, and a failure on
//! one side resets the other side once all earlier data has been delivered.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use flotilla_net::{
    close::{CloseReason, reset_on_close},
    metrics::{AppMetrics, LocalCounter},
    proxy_protocol::{self, ParseOutcome},
    runtime::{
        buffers::Buffer,
        clock::{Expiry, Timer},
        heavy,
    },
    stream::Stream,
};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    tcp::{
        self, CloseTracker, CopyError, CopyResult, DirectionState, Streams,
        linger::{self, STALL_TIMEOUT, SendQueues},
    },
    upstream::h2::ClientStreamIo,
    worker::Worker,
};

/// How a session begins.
pub(crate) struct Opening {
    /// What the proxy itself sends first, to the upstream and to the client.
    pub(crate) prefixes: [Bytes; 2],
    /// Whether the session ends if the client begins with a PROXY header.
    pub(crate) rejects_proxy_header: bool,
}

impl From<[Bytes; 2]> for Opening {
    fn from(prefixes: [Bytes; 2]) -> Self {
        Self { prefixes, rejects_proxy_header: false }
    }
}

pub(super) fn is_proxy_header(bytes: &[u8]) -> bool {
    matches!(proxy_protocol::parse(bytes), Ok(ParseOutcome::Complete(..)))
}

/// Copies data between the client and the upstream until both directions have ended, with splice(2) if neither
/// connection uses TLS. `prefixes` are sent before anything is read: the first to the upstream, the second to the
/// client.
pub(crate) async fn copy_streams(
    worker: &Worker,
    timer: &Timer,
    client: Stream,
    upstream: Stream,
    idle: Duration,
    metrics: &AppMetrics,
    prefixes: [Bytes; 2],
) -> CopyResult {
    match (client, upstream) {
        (Stream::Plain(client), Stream::Plain(upstream)) => {
            tcp::copy_streams(worker, timer, &Streams { client, upstream }, idle, metrics, prefixes).await
        }
        (client, upstream) => Box::pin(relay(worker, timer, client, upstream, idle, metrics, prefixes)).await,
    }
}

/// The upstream side of a relayed TCP session or tunnel: a connection, or one stream of a multiplexed connection.
pub(crate) trait UpstreamIo: AsyncRead + AsyncWrite + Unpin {
    /// Waits until all data written to the upstream connection or stream has reached the peer.
    async fn wait_delivered(&mut self, worker: &Worker, timer: &Timer);
    /// Returns the number of unacknowledged bytes in the socket's send queue; 0 for a stream without a socket of its own.
    fn undelivered(&self) -> u32 {
        0
    }
    /// Whether the upstream connection has failed in a batched operation, possibly after its write had returned.
    fn has_failed(&self) -> bool {
        false
    }
    /// Ensures that the peer sees a reset, not a normal end of data, when the upstream connection or stream is closed.
    fn reset(&self);
}

impl UpstreamIo for Stream {
    async fn wait_delivered(&mut self, worker: &Worker, timer: &Timer) {
        linger::flush_and_wait_delivered(worker, timer, self).await;
    }

    fn undelivered(&self) -> u32 {
        linger::undelivered(self.socket())
    }

    fn has_failed(&self) -> bool {
        self.socket().has_failed()
    }

    fn reset(&self) {
        reset_on_close(self.tcp());
    }
}

/// Copies data between the client and the upstream through a buffer until both directions have ended. As in
/// [`copy_streams`], `prefixes` holds bytes to send before anything is read: the first to the upstream, the second to
/// the client.
pub(crate) async fn relay<U: UpstreamIo>(
    worker: &Worker,
    timer: &Timer,
    mut client: Stream,
    mut upstream: U,
    idle: Duration,
    metrics: &AppMetrics,
    opening: impl Into<Opening>,
) -> CopyResult {
    let Opening { prefixes: [to_upstream, to_client], rejects_proxy_header } = opening.into();
    // Number of bytes that the proxy itself sends first.
    let preface = to_upstream.len() as u64;
    let mut has_begun = false;
    let mut up = Direction::new(to_upstream, &metrics.received_client, &metrics.sent_upstream);
    up.rejects_proxy_header = rejects_proxy_header;
    let mut down = Direction::new(to_client, &metrics.received_upstream, &metrics.sent_client);
    let mut tracker = CloseTracker::default();
    let mut queues = SendQueues::default();
    worker.clock.set(timer, worker.clock.after(idle));
    let reason = poll_fn(|cx| {
        let before = up.bytes_written + down.bytes_written;
        up.write_failed |= upstream.has_failed();
        down.write_failed |= client.has_failed();
        let up_result = up.poll(cx, worker, &mut client, &mut upstream, down.write_failed);
        let down_result = down.poll(cx, worker, &mut upstream, &mut client, up.write_failed);
        if let Some(reason) = tracker.update(up_result, down_result) {
            return Poll::Ready(reason);
        }
        if !tracker.hold(worker, metrics, [&up, &down].map(|one| one.is_unflushed || !one.filled.is_empty()))
        {
            return Poll::Ready(CloseReason::Busy);
        }
        if up.bytes_written + down.bytes_written != before {
            if !has_begun && up.bytes_written > preface {
                has_begun = true;
                metrics.started.inc();
                metrics.sessions.inc();
            }
            queues = SendQueues::default();
            worker.clock.set(timer, worker.clock.after(idle));
        }
        let expired = ready!(worker.clock.poll_expired(timer, cx));
        if expired == Expiry::Deadline && queues.are_draining([client.undelivered(), upstream.undelivered()])
        {
            worker.clock.set(timer, worker.clock.after(idle));
            return worker.clock.poll_expired(timer, cx).map(CloseReason::from);
        }
        Poll::Ready(CloseReason::from(expired))
    })
    .await;
    up.release_buffer(worker);
    down.release_buffer(worker);
    let written = [up.bytes_written, down.bytes_written];
    match reason {
        CloseReason::ClientReset => upstream.wait_delivered(worker, timer).await,
        CloseReason::Aborted => linger::flush_and_wait_delivered(worker, timer, &mut client).await,
        // The kernel would deliver the rest after the close, but the process must not exit before that.
        CloseReason::Done if worker.is_stopping() => {
            client.wait_delivered(worker, timer).await;
            upstream.wait_delivered(worker, timer).await;
        }
        CloseReason::Done
        | CloseReason::Idle
        | CloseReason::Cut
        | CloseReason::NoTarget
        | CloseReason::Busy => {}
    }
    if reason != CloseReason::Done {
        reset_on_close(client.tcp());
        upstream.reset();
    }
    CopyResult { reason, bytes_up: written[0], bytes_down: written[1] }
}

/// One direction of a relayed session: client to upstream, or upstream to client.
struct Direction<'a> {
    prefix: Bytes,
    /// The copy buffer of one direction of a relayed session; held only while it contains bytes that were read but not
    /// yet written.
    buffer: Option<Buffer>,
    filled: std::ops::Range<usize>,
    state: DirectionState,
    /// Whether data was written since the last flush and may still be buffered in the TLS layer.
    is_unflushed: bool,
    /// Whether a write to the destination connection has failed in this direction of a bidirectional relay.
    write_failed: bool,
    /// Applies to the first read.
    rejects_proxy_header: bool,
    bytes_written: u64,
    received: &'a LocalCounter,
    sent: &'a LocalCounter,
}

impl<'a> Direction<'a> {
    fn new(prefix: Bytes, received: &'a LocalCounter, sent: &'a LocalCounter) -> Direction<'a> {
        Direction {
            prefix,
            buffer: None,
            filled: 0..0,
            state: DirectionState::Open,
            is_unflushed: false,
            write_failed: false,
            rejects_proxy_header: false,
            bytes_written: 0,
            received,
            sent,
        }
    }

    /// Relays as much data as possible in one direction of a session. Ready once the source has reached EOF and the EOF
    /// has been propagated to the destination.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        opposite_failed: bool,
    ) -> Poll<Result<(), CopyError>> {
        let yield_at = self.bytes_written + heavy::COPY_BYTES;
        while self.bytes_written < yield_at {
            if self.state == DirectionState::Done {
                return Poll::Ready(Ok(()));
            }
            if self.write_failed || ready!(self.write(cx, worker, to)).is_err() {
                (self.state, self.write_failed) = (DirectionState::Done, true);
                return Poll::Ready(Err(CopyError::Sink));
            }
            if self.state == DirectionState::Draining {
                // If the other direction has failed, a reset follows, and no clean shutdown may precede it.
                if !opposite_failed {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx)).map_err(|_| CopyError::Sink)?;
                }
                self.state = DirectionState::Done;
                continue;
            }
            let read = self.read(cx, worker, from);
            if read.is_pending() {
                self.release_buffer(worker);
            }
            ready!(read).map_err(|_| CopyError::Source)?;
        }
        heavy::requeue(cx);
        Poll::Pending
    }

    fn read(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        from: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<()>> {
        let buffer = self.buffer.insert(worker.buffers.take());
        match ready!(buffer.poll_read(cx, from, usize::MAX)) {
            // Many clients and servers end their direction without close_notify.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            read => drop(read?),
        }
        if std::mem::take(&mut self.rejects_proxy_header) && is_proxy_header(buffer) {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        let n = buffer.len();
        if n == 0 {
            self.state = DirectionState::Draining;
        }
        self.filled = 0..n;
        self.received.add(n as u64);
        Poll::Ready(Ok(()))
    }

    /// Writes and flushes all that was read, so that a blocked direction holds the data of only one read.
    fn write(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        loop {
            let bytes: &[u8] = match &self.buffer {
                Some(buffer) if self.prefix.is_empty() => &buffer[self.filled.clone()],
                Some(_) | None => &self.prefix,
            };
            if bytes.is_empty() {
                break;
            }
            let n = ready!(Pin::new(&mut *to).poll_write(cx, bytes))?;
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.is_unflushed = true;
            self.bytes_written += n as u64;
            self.sent.add(n as u64);
            if self.prefix.is_empty() {
                self.filled.start += n;
            } else {
                self.prefix.advance(n);
            }
        }
        self.release_buffer(worker);
        if self.is_unflushed {
            ready!(Pin::new(to).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the copy buffer to the worker's buffer pool.
    fn release_buffer(&mut self, worker: &Worker) {
        if let Some(buffer) = self.buffer.take() {
            worker.buffers.put(buffer);
        }
        self.filled = 0..0;
    }
}

/// Lets an HTTP/2 stream be the upstream side of a relayed byte stream. An incomplete HTTP/2 stream is reset when it is
/// dropped (RFC 9113 §5.4.2).
impl UpstreamIo for ClientStreamIo {
    /// During a proxy shutdown, waits until the data written to the upstream HTTP/2 stream is delivered, because
    /// exiting would lose it. At other times, returns immediately: dropping the stream loses no data, because its
    /// RST_STREAM is sent after the data.
    async fn wait_delivered(&mut self, worker: &Worker, timer: &Timer) {
        if worker.is_stopping() {
            let delivered = poll_fn(|cx| self.poll_delivered(cx));
            let _delivered_or_timed_out =
                worker.clock.timeout_at(timer, worker.clock.after(STALL_TIMEOUT), delivered).await;
        }
    }

    fn reset(&self) {}
}
