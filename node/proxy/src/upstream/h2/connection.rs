//! A multiplexed upstream HTTP/2 connection: its handle in the pool, and the task that performs its I/O.

use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use flotilla_http::h2::{
    client::{ClientStreams, STREAMS_MAX},
    frame::{ACK, DATA, Frame, H2Error, HEADERS, SETTINGS},
    window::GROWN_BYTES_MAX,
};
use flotilla_net::{
    body_io::poll_flush_frames,
    metrics::AppMetrics,
    runtime::{buffers::ReadBufferPool, read_buf::ReadBuffer, task::spawn_detached},
    stream::Stream,
};
use h2::Reason;
use tokio::{
    io::AsyncWrite,
    time::{Instant, Interval, MissedTickBehavior, interval, timeout},
};

use super::{
    ClientStreamIo,
    keepalive::{Action, Keepalive},
};
use crate::{
    upstream::{
        conn::UpstreamGuard,
        conn_pool::{Checkout, PendingConnect},
    },
    worker_services::Services,
};

/// How long to wait for an upstream endpoint's reply to the HTTP/2 preface when it is not known to support HTTP/2.
const DETECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long request bodies may be blocked without any progress before an upstream HTTP/2 connection gets no more
/// requests. A shorter pause may only mean that the endpoint is busy.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// How long an upstream HTTP/2 connection gets no new requests after the endpoint has refused a stream. An immediate
/// retry could be refused too: a gRPC server counts a finished stream against its concurrency limit until the stream's
/// handler has returned.
const REFUSED_BACKOFF: Duration = Duration::from_millis(50);
/// How long an endpoint may take to read the remaining bytes and close its side, when the proxy closes an HTTP/2
/// connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum total growth of the flow-control receive windows on one upstream HTTP/2 connection, in bytes. Once it is
/// reached, further response streams keep their initial window.
const WINDOW_GROWTH_MAX: u64 = 16 * GROWN_BYTES_MAX;

/// The pool's handle to an upstream HTTP/2 connection. Once it is dropped, the connection closes after its last request.
pub(crate) struct ClientConn {
    state: Rc<RefCell<SharedState>>,
    /// Whether the upstream HTTP/2 connection has been used since the last idle check, [`ClientConn::idle_millis`].
    is_used: bool,
    /// When the upstream HTTP/2 connection was last observed in use, as a timestamp in milliseconds.
    last_used_at: u64,
}

/// The state of an upstream HTTP/2 connection, shared by the connection pool, the requests and the task that drives the
/// connection.
pub(super) struct SharedState {
    pub(super) streams: ClientStreams,
    /// Whether the upstream HTTP/2 connection uses TLS.
    pub(super) is_secure: bool,
    /// Number of requests on this upstream HTTP/2 connection that are in flight or about to be sent.
    active_requests: u32,
    /// Number of request bodies that are blocked by backpressure from the endpoint.
    blocked_bodies: usize,
    /// When the request bodies on this upstream HTTP/2 connection stalled on flow control; `None` if no body is
    /// blocked, or if one has just made progress.
    stalled_since: Option<Instant>,
    /// When the upstream endpoint last refused an HTTP/2 stream although its advertised stream limit was not reached.
    refused_at: Option<Instant>,
    /// Whether the endpoint supports HTTP/2; `None` until that is known.
    speaks_h2: Option<bool>,
    /// The waker of the request that waits until it is known whether the endpoint supports HTTP/2.
    detect_waker: Option<Waker>,
    keepalive: Keepalive,
}

/// The task that drives an upstream HTTP/2 connection. Dropping it aborts all requests.
struct ConnTask {
    state: Rc<RefCell<SharedState>>,
    io: Stream,
    read_buf: ReadBuffer,
    buffers: Rc<ReadBufferPool>,
    /// A guard that marks this upstream HTTP/2 connection as still opening, so that other requests wait to share it.
    /// The guard is dropped once the endpoint has sent its SETTINGS, which ends their wait.
    opening: Option<PendingConnect>,
    /// Whether a write to the upstream HTTP/2 connection has failed. Reading continues, because the endpoint may have
    /// sent a response before the failure.
    write_failed: bool,
    is_write_blocked: bool,
    seconds: Interval,
    _active: UpstreamGuard,
}

impl ClientConn {
    /// Starts HTTP/2 on a connection to an endpoint, and spawns the connection task.
    pub(crate) fn open(
        services: &Services,
        metrics: &Rc<AppMetrics>,
        io: Stream,
        opening: Option<PendingConnect>,
    ) -> ClientConn {
        // A request is retried if its frames were not sent, so the result of each write must be known.
        io.socket().set_write_batching(false);
        let mut streams = ClientStreams::new(Rc::clone(&services.write_buffers), Rc::clone(&services.heads));
        streams.mux.allow_growth(services.window_budget.reservation(WINDOW_GROWTH_MAX));
        let state = Rc::new(RefCell::new(SharedState {
            streams,
            is_secure: matches!(io, Stream::Tls(_)),
            active_requests: 0,
            blocked_bodies: 0,
            stalled_since: None,
            refused_at: None,
            speaks_h2: None,
            detect_waker: None,
            keepalive: Keepalive::default(),
        }));
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let task = ConnTask {
            state: Rc::clone(&state),
            io,
            read_buf: ReadBuffer::default(),
            buffers: Rc::clone(&services.buffers),
            opening,
            write_failed: false,
            is_write_blocked: false,
            seconds,
            _active: UpstreamGuard::new(metrics),
        };
        spawn_detached(task.run());
        ClientConn { state, is_used: true, last_used_at: 0 }
    }

    /// Waits briefly for the endpoint's reply to the HTTP/2 preface, and returns whether it was in HTTP/1 or a close. An endpoint
    /// that sends nothing is assumed to be a slow HTTP/2 server.
    pub(crate) async fn peer_is_http1(&self) -> bool {
        let detected = poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            state.detect_waker = state.speaks_h2.is_none().then(|| cx.waker().clone());
            state.speaks_h2.map_or(Poll::Pending, Poll::Ready)
        });
        timeout(DETECT_TIMEOUT, detected).await == Ok(false)
    }

    /// Whether the upstream HTTP/2 connection can take another request: it is below its stream limit, and its request
    /// bodies are not stalled by flow control. No task is woken when the result changes.
    pub(crate) fn has_capacity(&self) -> bool {
        let SharedState { streams, active_requests, stalled_since, refused_at, speaks_h2, keepalive, .. } =
            &*self.state.borrow();
        // Only one request is sent before the endpoint has advertised its stream limit.
        let max = if speaks_h2.is_some() { streams.mux.peer_streams_max.min(STREAMS_MAX) } else { 1 };
        // Further bodies would block together with the stalled ones (RFC 9113 §5.2.2).
        let is_stalled = streams.mux.is_backlogged()
            || keepalive.is_suspect()
            || stalled_since.map_or(!streams.mux.has_send_window(), |since| since.elapsed() > STALL_TIMEOUT);
        *active_requests < max
            && !is_stalled
            && refused_at.is_none_or(|since| since.elapsed() > REFUSED_BACKOFF)
    }

    pub(crate) fn has_requests(&self) -> bool {
        self.state.borrow().active_requests > 0
    }

    /// Creates the stream handle for a new request on the upstream HTTP/2 connection, even if the connection is at its
    /// stream limit.
    pub(crate) fn new_stream(&mut self, checkout: Option<Checkout>) -> ClientStreamIo {
        self.is_used = true;
        self.state.borrow_mut().active_requests += 1;
        ClientStreamIo::new(Rc::clone(&self.state), checkout)
    }

    /// Whether the upstream HTTP/2 connection accepts further requests. Some servers never return the share of the window that
    /// a rejected body has used.
    pub(crate) fn is_open(&self) -> bool {
        let SharedState { streams, active_requests, keepalive, .. } = &*self.state.borrow();
        !streams.is_closing
            && (streams.mux.has_send_window() && !keepalive.is_suspect() || *active_requests > 0)
    }

    /// Returns how long the upstream HTTP/2 connection has been idle. Requests only set a flag; this
    /// method updates the time of last use when it finds the flag set or a request in flight.
    pub(crate) fn idle_millis(&mut self, now: u64) -> u64 {
        if std::mem::take(&mut self.is_used) || self.state.borrow().active_requests > 0 {
            self.last_used_at = now;
        }
        now.saturating_sub(self.last_used_at)
    }
}

impl Drop for ClientConn {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        state.streams.is_closing = true;
        state.wake_if_finished();
    }
}

impl SharedState {
    /// Records that sending a request body on the upstream HTTP/2 connection is blocked by backpressure.
    pub(super) fn on_body_blocked(&mut self) {
        self.blocked_bodies += 1;
        self.stalled_since.get_or_insert_with(Instant::now);
    }

    /// Records that a request body is no longer blocked from being sent on the upstream HTTP/2 connection.
    /// `made_progress` is true if some of it was sent, and false if the request was dropped.
    pub(super) fn on_body_unblocked(&mut self, made_progress: bool) {
        self.blocked_bodies -= 1;
        if made_progress || self.blocked_bodies == 0 {
            self.stalled_since = None;
        }
    }

    /// Records that one request on this upstream HTTP/2 connection has ended.
    pub(super) fn release(&mut self) {
        self.active_requests -= 1;
        self.wake_if_finished();
    }

    fn is_finished(&self) -> bool {
        self.streams.is_closing && self.active_requests == 0
    }

    fn wake_if_finished(&mut self) {
        if self.is_finished() {
            // The task may be blocked on a write that never completes.
            self.streams.mux.end_poll(false);
            self.streams.mux.wake();
        }
    }

    /// Records whether the endpoint supports HTTP/2, unless that is already known.
    fn set_speaks_h2(&mut self, speaks_h2: bool) {
        self.speaks_h2.get_or_insert(speaks_h2);
        self.detect_waker.take().into_iter().for_each(Waker::wake);
    }

    /// Aborts all requests that are in flight on this upstream HTTP/2 connection.
    fn abort_streams(&mut self) {
        // A server that closes without reading the whole preface resets the connection, which may destroy its HTTP/1
        // response (RFC 9112 §9.6).
        self.set_speaks_h2(false);
        self.streams.is_closing = true;
        self.streams.mux.abort_streams();
    }
}

impl ConnTask {
    async fn run(mut self) {
        let reason = match poll_fn(|cx| self.poll(cx)).await {
            Ok(reason) => reason,
            Err(error) => return tracing::debug!(%error, "upstream HTTP/2 connection failed"),
        };
        if reason != Reason::NO_ERROR {
            tracing::debug!(error = %reason, "upstream HTTP/2 connection failed");
            // Unsent requests are retried on another connection, so they must never be written to this one.
            if !self.state.borrow().streams.mux.unsent().is_empty() {
                return;
            }
        }
        self.state.borrow_mut().abort_streams();
        self.state.borrow_mut().streams.mux.send_final_goaway(reason);
        self.opening = None;
        if !self.write_failed {
            let _closed_or_timed_out = timeout(CLOSE_TIMEOUT, self.close()).await;
        }
    }

    /// Reads and writes the frames of an upstream HTTP/2 connection. Resolves to the GOAWAY error code when the proxy
    /// closes the connection.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Reason>> {
        self.state.borrow_mut().streams.mux.begin_poll(cx);
        while let Poll::Ready(n) = self.read_buf.poll_fill(cx, &self.buffers, &mut self.io)? {
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.state.borrow_mut().keepalive.on_activity();
            if let Err(H2Error::Connection(reason) | H2Error::Stream(_, reason)) = self.process_frames() {
                return Poll::Ready(Ok(reason));
            }
        }
        if self.state.borrow().speaks_h2.is_some() {
            self.opening = None;
        }
        self.poll_keepalive(cx)?;
        self.write(cx);
        if self.state.borrow().is_finished() { Poll::Ready(Ok(Reason::NO_ERROR)) } else { Poll::Pending }
    }

    fn poll_keepalive(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let SharedState { streams, active_requests, keepalive, .. } = &mut *self.state.borrow_mut();
        while (*active_requests > 0 || streams.mux.has_streams() || keepalive.is_outstanding())
            && self.seconds.poll_tick(cx).is_ready()
        {
            streams.mux.cancel_overdue();
            match keepalive.tick() {
                Some(Action::Ping) => streams.mux.send_ping([0; 8]),
                Some(Action::Close) => {
                    return Err(io::Error::new(io::ErrorKind::TimedOut, "no reply to a PING"));
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Processes all complete HTTP/2 frames in the upstream connection's read buffer.
    fn process_frames(&mut self) -> Result<(), H2Error> {
        let mut state = self.state.borrow_mut();
        // An HTTP/1 response parses as an oversized frame.
        while let Some((frame, length)) = Frame::parse(self.read_buf.bytes())? {
            #[cfg(feature = "test-hooks")]
            flotilla_net::runtime::task::failpoint("h2 upstream");
            state.streams.recv_frame(&frame)?;
            if frame.kind == SETTINGS && !frame.has_flag(ACK) {
                state.set_speaks_h2(true);
            } else if matches!(frame.kind, HEADERS | DATA) {
                state.keepalive.on_headers_or_data();
            }
            self.read_buf.consume(length);
        }
        if std::mem::take(&mut state.streams.hit_stream_limit) {
            state.refused_at = Some(Instant::now());
        }
        Ok(())
    }

    fn write(&mut self, cx: &mut Context<'_>) {
        if self.write_failed {
            return;
        }
        let SharedState { streams, is_secure, keepalive, .. } = &mut *self.state.borrow_mut();
        let before = streams.mux.written();
        let flushed = poll_flush_frames(&mut streams.mux, cx, &mut self.io);
        // A PING may wait behind an upload that the endpoint is reading.
        if std::mem::replace(&mut self.is_write_blocked, flushed.is_pending())
            && streams.mux.written() > before
        {
            keepalive.on_activity();
        }
        streams.mux.end_poll(flushed.is_pending());
        if let Poll::Ready(Err(_)) = flushed {
            (self.write_failed, streams.is_closing) = (true, true);
            if *is_secure {
                // TLS does not report how much of a failed write was sent, so assume that all of it was.
                streams.mux.mark_written(streams.mux.unsent().len());
            }
        }
    }

    /// Closes an upstream HTTP/2 connection: flushes the remaining output, and discards input until the endpoint closes
    /// too. If the socket were closed earlier, a late WINDOW_UPDATE from the endpoint would trigger a TCP reset. That
    /// would discard the last bytes of an upload or tunnel before the endpoint has read them.
    async fn close(&mut self) -> io::Result<()> {
        poll_fn(|cx| poll_flush_frames(&mut self.state.borrow_mut().streams.mux, cx, &mut self.io)).await?;
        poll_fn(|cx| Pin::new(&mut self.io).poll_shutdown(cx)).await?;
        loop {
            self.read_buf.consume(self.read_buf.bytes().len());
            if poll_fn(|cx| self.read_buf.poll_fill(cx, &self.buffers, &mut self.io)).await? == 0 {
                return Ok(());
            }
        }
    }
}

impl Drop for ConnTask {
    fn drop(&mut self) {
        self.state.borrow_mut().abort_streams();
    }
}
