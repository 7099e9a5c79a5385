//! A connection to an endpoint that many requests share: whether it has room, and the task that moves its bytes.

use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use h2::Reason;
use tokio::{
    io::AsyncWrite,
    time::{Instant, timeout},
};

use super::{
    ClientStreamIo,
    streams::{ClientStreams, STREAMS_MAX},
};
use crate::{
    http::{
        h2::{
            frame::{ACK, Frame, H2Error, SETTINGS},
            window::GROWN_BYTES_MAX,
        },
        read_buf::ReadBuffer,
    },
    metrics::AppMetrics,
    tcp::{UpstreamGuard, stream::Stream},
    upstream::conn_pool::PendingConnect,
    worker::{Worker, buffers::ReadBufferPool},
};

/// How long to wait for an endpoint to show that it speaks HTTP/2, where that is a guess.
const DETECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an endpoint may take nothing of any body before it gets no more requests on this connection. A shorter
/// pause may only mean that it is busy.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a connection gets no requests after it has refused one. Servers of gRPC count a stream until their own code has
/// let go of it, which is later than its last frame.
const REFUSED_BACKOFF: Duration = Duration::from_millis(50);
/// How long an endpoint may take to read the last bytes of a connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How many bytes the receive windows of one connection may grow by. Further responses keep their initial window.
const WINDOW_GROWTH_MAX: u64 = 16 * GROWN_BYTES_MAX;

/// The pool's hold on a connection. Once it is dropped, the connection ends with its last request.
pub(crate) struct ClientConn {
    state: Rc<RefCell<SharedState>>,
    /// Whether the connection has been used since [`ClientConn::is_idle`] was last called.
    is_used: bool,
    /// When the connection was last seen in use, in milliseconds.
    last_used_at: u64,
}

/// What the pool, the requests and the task of a connection share.
pub(super) struct SharedState {
    pub(super) streams: ClientStreams,
    /// Whether the connection uses TLS.
    pub(super) is_secure: bool,
    /// How many requests are under way, or about to be sent.
    active_requests: u32,
    /// How many bodies wait because the endpoint takes no more of them.
    blocked_bodies: usize,
    /// Since when no waiting body has moved; `None`: one has just moved, or none waits.
    stalled_since: Option<Instant>,
    /// When a request last found the connection fuller than its settings say.
    refused_at: Option<Instant>,
    /// Whether the endpoint speaks HTTP/2; `None`: it has not sent anything.
    speaks_h2: Option<bool>,
    /// The request that waits to know whether the endpoint speaks HTTP/2.
    detect_waker: Option<Waker>,
}

/// The task of a connection. Dropping it ends all requests.
struct ConnTask {
    state: Rc<RefCell<SharedState>>,
    io: Stream,
    read_buf: ReadBuffer,
    buffers: Rc<ReadBufferPool>,
    /// Dropped once the endpoint has sent its settings, so that other requests stop waiting for the connection.
    opening: Option<PendingConnect>,
    /// Whether a write has failed. The endpoint may have answered before that, so reading goes on.
    write_failed: bool,
    _active: UpstreamGuard,
}

impl ClientConn {
    /// Begins HTTP/2 on a connection to an endpoint.
    pub(crate) fn open(
        worker: &Worker,
        metrics: &Rc<AppMetrics>,
        io: Stream,
        opening: Option<PendingConnect>,
    ) -> ClientConn {
        let mut streams = ClientStreams::new(Rc::clone(&worker.write_buffers), Rc::clone(&worker.heads));
        streams.mux.allow_growth(worker.shared.overload.windows.reservation(WINDOW_GROWTH_MAX));
        let state = Rc::new(RefCell::new(SharedState {
            streams,
            is_secure: matches!(io, Stream::Tls(_)),
            active_requests: 0,
            blocked_bodies: 0,
            stalled_since: None,
            refused_at: None,
            speaks_h2: None,
            detect_waker: None,
        }));
        let task = ConnTask {
            state: Rc::clone(&state),
            io,
            read_buf: ReadBuffer::default(),
            buffers: Rc::clone(&worker.buffers),
            opening,
            write_failed: false,
            _active: UpstreamGuard::new(metrics),
        };
        tokio::task::spawn_local(task.run());
        ClientConn { state, is_used: true, last_used_at: 0 }
    }

    /// Whether the endpoint has answered in HTTP/1. An endpoint that says nothing may only be slow.
    pub(crate) async fn peer_is_http1(&self) -> bool {
        let detected = poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            state.detect_waker = state.speaks_h2.is_none().then(|| cx.waker().clone());
            state.speaks_h2.map_or(Poll::Pending, Poll::Ready)
        });
        timeout(DETECT_TIMEOUT, detected).await == Ok(false)
    }

    /// Whether the connection is neither full nor stuck. Nobody is woken when that changes.
    pub(crate) fn has_capacity(&self) -> bool {
        let SharedState { streams, active_requests, stalled_since, refused_at, speaks_h2, .. } =
            &*self.state.borrow();
        // One request is sent before the endpoint has said how many it takes.
        let max = if speaks_h2.is_some() { streams.mux.peer_streams_max.min(STREAMS_MAX) } else { 1 };
        // Further bodies would wait together with those that are stuck (RFC 9113 §5.2.2).
        let is_stalled =
            streams.mux.is_backlogged() || stalled_since.is_some_and(|since| since.elapsed() > STALL_TIMEOUT);
        *active_requests < max
            && !is_stalled
            && refused_at.is_none_or(|since| since.elapsed() > REFUSED_BACKOFF)
    }

    /// Begins a request, even if the connection is full.
    pub(crate) fn new_stream(&mut self) -> ClientStreamIo {
        self.is_used = true;
        self.state.borrow_mut().active_requests += 1;
        ClientStreamIo::new(Rc::clone(&self.state))
    }

    /// Whether the connection takes further requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.state.borrow().streams.is_closing
    }

    /// Whether the connection has been unused for `timeout` milliseconds. Use is noticed only when this is called.
    pub(crate) fn is_idle(&mut self, now: u64, timeout: u64) -> bool {
        if std::mem::take(&mut self.is_used) || self.state.borrow().active_requests > 0 {
            self.last_used_at = now;
        }
        now.saturating_sub(self.last_used_at) >= timeout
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
    /// Notes that a body has begun to wait for the endpoint.
    pub(super) fn on_body_blocked(&mut self) {
        self.blocked_bodies += 1;
        self.stalled_since.get_or_insert_with(Instant::now);
    }

    /// Notes that a body no longer waits. `has_moved`: some of it was sent; otherwise its sender has gone.
    pub(super) fn on_body_unblocked(&mut self, made_progress: bool) {
        self.blocked_bodies -= 1;
        if made_progress || self.blocked_bodies == 0 {
            self.stalled_since = None;
        }
    }

    /// Counts a request as ended.
    pub(super) fn release(&mut self) {
        self.active_requests -= 1;
        self.wake_if_finished();
    }

    fn is_finished(&self) -> bool {
        self.streams.is_closing && self.active_requests == 0
    }

    fn wake_if_finished(&mut self) {
        if self.is_finished() {
            // The task may be waiting for a write that the endpoint never takes.
            self.streams.mux.end_poll(false);
            self.streams.mux.wake();
        }
    }

    /// Notes whether the endpoint speaks HTTP/2, unless that is known.
    fn set_speaks_h2(&mut self, speaks_h2: bool) {
        self.speaks_h2.get_or_insert(speaks_h2);
        self.detect_waker.take().into_iter().for_each(Waker::wake);
    }

    /// Ends all requests.
    fn abort_streams(&mut self) {
        // A server that closes without reading the whole preface resets the connection. That may destroy its answer in
        // HTTP/1 (RFC 9112 §9.6).
        self.set_speaks_h2(false);
        self.streams.is_closing = true;
        self.streams.mux.abort_streams();
    }
}

impl ConnTask {
    async fn run(mut self) {
        let reason = match poll_fn(|cx| self.poll(cx)).await {
            Ok(reason) => reason,
            Err(error) => return tracing::debug!(%error, "HTTP/2 connection to an endpoint"),
        };
        if reason != Reason::NO_ERROR {
            tracing::debug!(error = %reason, "HTTP/2 connection to an endpoint");
            // Requests that have not left go over another connection, so they must never leave on this one.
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

    /// Moves bytes both ways. Ready with the reason for which this side ends the connection.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Reason>> {
        self.state.borrow_mut().streams.mux.begin_poll(cx);
        while let Poll::Ready(n) = self.read_buf.poll_fill(cx, &self.buffers, &mut self.io)? {
            if n == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Err(H2Error::Connection(reason) | H2Error::Stream(_, reason)) = self.process_frames() {
                return Poll::Ready(Ok(reason));
            }
        }
        if self.state.borrow().speaks_h2.is_some() {
            self.opening = None;
        }
        self.write(cx);
        if self.state.borrow().is_finished() { Poll::Ready(Ok(Reason::NO_ERROR)) } else { Poll::Pending }
    }

    /// Takes all frames that have come whole.
    fn process_frames(&mut self) -> Result<(), H2Error> {
        let mut state = self.state.borrow_mut();
        // An answer in HTTP/1 reads as a frame that is far too long.
        while let Some((frame, length)) = Frame::parse(self.read_buf.bytes())? {
            state.streams.recv_frame(&frame)?;
            if frame.kind == SETTINGS && !frame.has_flag(ACK) {
                state.set_speaks_h2(true);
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
        let SharedState { streams, is_secure, .. } = &mut *self.state.borrow_mut();
        let flushed = streams.mux.poll_flush(cx, &mut self.io);
        streams.mux.end_poll(flushed.is_pending());
        if let Poll::Ready(Err(_)) = flushed {
            (self.write_failed, streams.is_closing) = (true, true);
            if *is_secure {
                // TLS does not say how much of a write had left when it failed.
                streams.mux.mark_written(streams.mux.unsent().len());
            }
        }
    }

    /// Sends what is left, and discards input until the endpoint closes too. If the socket were closed before that, a
    /// WINDOW_UPDATE of the endpoint would reset it and discard the end of an upload or a tunnel.
    async fn close(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.state.borrow_mut().streams.mux.poll_flush(cx, &mut self.io)).await?;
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
