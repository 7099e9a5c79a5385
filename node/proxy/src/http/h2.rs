//! HTTP/2 with clients: one task per connection, and one per stream on the same thread.
//!
//! Frames, fields and flow control are handled here and not by the `h2` crate, which needs as many instructions for a
//! request as everything else together. What the streams of a connection share is the [`Mux`]. Each stream chooses its
//! own generation and is answered by the same code as a request in HTTP/1.1, see [`stream`]. This file holds how a
//! connection begins, what it may not do, and how it ends politely. Connections to endpoints are in [`client`].

use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use h2::Reason;
use tokio::io::AsyncWrite;

use super::{
    connection::{Connection, Downstream},
    forward::{RequestBuffers, serve_request},
    head::MalformedHead,
    headers::ClientInfo,
    linger::{self, Linger},
    multiplexed::{
        ConnectionState, GOAWAY_IDLE_TIMEOUT as GOAWAY_WAIT, SharedStreamState, StreamGuard, finish_stream,
    },
    read_buf::ReadBuffer,
};
use crate::{
    generation::session::CloseReason,
    port::ListenerRef,
    tcp::stream::Stream,
    worker::{
        Worker,
        clock::{Expiry, NEVER, Timer},
    },
};

pub(crate) mod client;
mod dispatch;
pub(crate) mod flood;
mod frame;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod hpack;
mod mux;
mod server_recv;
pub(crate) mod stream;
mod window;

use flood::{FloodCounter, FloodError, FloodGuard};
use frame::{Frame, H2Error, PREFACE};
use mux::{Mux, Peer};
use server_recv::{GOAWAY_PING, LAST_PING, NewStream, RequestReceiver, ServerEvent};
use stream::StreamIo;

/// How long the client may take from accept until its preface has come.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that has sent more bytes than this closes only after the client has acknowledged a last PING. Less fits
/// into the initial window (RFC 9113 §6.9.2), and is on its way at once.
const UNCONFIRMED_BYTES_MAX: u64 = 65_535;
/// How many bytes the receive windows of one connection may grow by. Further streams keep their initial window.
const WINDOW_GROWTH_MAX: u64 = 2 * window::GROWN_BYTES_MAX;

/// Serves one HTTP/2 connection to its end. `begun`: bytes that were read of it already.
pub(crate) async fn serve(
    worker: Rc<Worker>,
    listener: ListenerRef,
    timer: Timer,
    client_info: ClientInfo,
    prefix: Bytes,
    io: Stream,
) -> CloseReason {
    let limits = worker.shared.handshake_limits.http2;
    let streams = Rc::new(SharedStreamState::new(timer));
    let mut mux = Mux::new(Peer::Client, limits, Rc::clone(&worker.write_buffers));
    mux.allow_growth(worker.shared.overload.windows.reservation(WINDOW_GROWTH_MAX));
    let mux = Rc::new(RefCell::new(mux));
    let mut session = Session {
        prefix,
        io,
        read_buf: ReadBuffer::default(),
        flood_guard: FloodGuard::new(&limits),
        receiver: RequestReceiver::new(limits),
        mux,
        goaway: GoAwayState::NotSent,
        close_reason: None,
        is_graceful: true,
        linger: None,
        state: ConnectionState::new(Rc::clone(&worker), listener, client_info, Rc::clone(&streams)),
    };
    let until = worker.clock.after(HANDSHAKE_TIMEOUT);
    let close_reason =
        match worker.clock.timeout_at(&streams.timer, until, poll_fn(|cx| session.poll_preface(cx))).await {
            Ok(Ok(())) => match poll_fn(|cx| session.poll(cx)).await {
                CloseMode::Immediate(close_reason) => close_reason,
                CloseMode::Lingering(close_reason) => {
                    Box::pin(linger::close(&mut session.io, &mut session.read_buf, &worker, &streams.timer))
                        .await;
                    close_reason
                }
                CloseMode::AfterReading(close_reason) => {
                    let until = worker.clock.after(GOAWAY_WAIT);
                    let read = poll_fn(|cx| session.poll_read(cx));
                    let _done_or_timed_out = worker.clock.timeout_at(&streams.timer, until, read).await;
                    close_reason
                }
            },
            Ok(Err(_)) => CloseReason::ClientReset,
            Err(expired) => {
                worker.limit_metrics.header_timeout.inc();
                expired.into()
            }
        };
    drop(session);
    // An upload that has its response may still be on its way to the target, and a shutdown waits for connections only.
    let is_idle = poll_fn(|_| if streams.is_idle() { Poll::Ready(()) } else { Poll::Pending });
    let _idle_or_aborted = worker.clock.timeout_at(&streams.timer, NEVER, is_idle).await;
    close_reason
}

/// One HTTP/2 connection of a client.
struct Session {
    /// Bytes that were read before the connection was known to be HTTP/2, and not looked at yet.
    prefix: Bytes,
    io: Stream,
    read_buf: ReadBuffer,
    flood_guard: FloodGuard,
    receiver: RequestReceiver,
    mux: Rc<RefCell<Mux>>,
    goaway: GoAwayState,
    /// How the connection ends once everything is sent. Nothing more is read then.
    close_reason: Option<CloseReason>,
    /// False after a connection error. Nothing is waited for then but a moment for the GOAWAY.
    is_graceful: bool,
    /// Progress of the last responses, once the connection is ending and their requests are done.
    linger: Option<Linger>,
    state: ConnectionState,
}

/// How the socket of a finished connection is closed.
enum CloseMode {
    Immediate(CloseReason),
    /// All frames were written, but the client may still send some.
    Lingering(CloseReason),
    /// A write has failed, but the socket may hold the end of an upload whose client has closed.
    AfterReading(CloseReason),
}

/// What the two sides have said about the end of the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GoAwayState {
    NotSent,
    /// The client was told that the connection ends, and may not have heard it.
    Announced,
    /// No more streams are begun. The connection ends with the last one, in this way.
    Draining(CloseReason),
    /// All streams have ended, and the connection ends when the client acknowledges [`LAST_PING`]. An acknowledgement of
    /// TCP is not enough: it may come from a load balancer, which drops what it has buffered when a WINDOW_UPDATE of the
    /// client meets a closed socket.
    AwaitingPingAck(CloseReason),
}

/// Ends the streams with their connection.
impl Drop for Session {
    fn drop(&mut self) {
        self.mux.borrow_mut().abort_streams();
    }
}

impl Session {
    /// Sends the settings of this side, and waits for the preface of the client.
    fn poll_preface(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let _flushed: Poll<()> = self.poll_flush(cx)?;
        while self.read_buf.bytes().len() < PREFACE.len() {
            if ready!(self.poll_fill(cx))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
        if !self.read_buf.bytes().starts_with(PREFACE) {
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        self.read_buf.consume(PREFACE.len());
        Poll::Ready(Ok(()))
    }

    /// Serves streams until there are no more.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<CloseMode> {
        self.mux.borrow_mut().begin_poll(cx);
        loop {
            let (read, flushed) = (self.poll_read(cx), self.poll_flush(cx));
            if matches!(read, Poll::Ready(Err(_))) || matches!(flushed, Poll::Ready(Err(_))) {
                return Poll::Ready(self.close_after_io_error());
            }
            if let Some(close_reason) = self.close_reason {
                if flushed.is_ready() && self.is_graceful {
                    return Poll::Ready(CloseMode::Lingering(close_reason));
                }
                if flushed.is_ready() && Pin::new(&mut self.io).poll_shutdown(cx).is_ready() {
                    return Poll::Ready(CloseMode::Immediate(close_reason));
                }
            } else if self.state.should_drain() {
                self.begin_graceful_shutdown();
                continue;
            } else if let GoAwayState::Draining(close_reason) = self.goaway
                && !self.mux.borrow().has_streams()
            {
                self.after_last_stream(close_reason);
                continue;
            } else if read.is_ready() && !self.mux.borrow().is_backlogged() {
                // The client listens again, so it is listened to.
                continue;
            }
            if self.state.update_idle_timer() {
                self.linger = None;
            }
            match self.state.worker.clock.poll_expired(&self.state.streams.timer, cx) {
                Poll::Pending => {
                    self.mux.borrow_mut().end_poll(flushed.is_pending());
                    return Poll::Pending;
                }
                Poll::Ready(Expiry::Aborted) => return Poll::Ready(CloseMode::Immediate(CloseReason::Cut)),
                Poll::Ready(Expiry::Deadline) if self.state.is_draining => {
                    if !self.is_graceful || !self.keep_lingering() {
                        return Poll::Ready(CloseMode::Immediate(CloseReason::Idle));
                    }
                }
                Poll::Ready(Expiry::Deadline) => {
                    self.state.worker.limit_metrics.keep_alive_idle.inc();
                    self.begin_graceful_shutdown();
                }
            }
        }
    }

    /// Returns how to close a connection whose socket failed. A client that has its last response may close without
    /// reading the frames behind it, which resets the connection and is no error.
    fn close_after_io_error(&self) -> CloseMode {
        let mut mux = self.mux.borrow_mut();
        match self.goaway {
            GoAwayState::AwaitingPingAck(close_reason) => CloseMode::Immediate(close_reason),
            GoAwayState::NotSent | GoAwayState::Announced | GoAwayState::Draining(_)
                if mux.has_early_responses() =>
            {
                // No further request is started.
                mux.send_final_goaway(Reason::NO_ERROR);
                CloseMode::AfterReading(CloseReason::ClientReset)
            }
            GoAwayState::NotSent | GoAwayState::Announced | GoAwayState::Draining(_) => {
                CloseMode::Immediate(CloseReason::ClientReset)
            }
        }
    }

    /// Ends the connection after its last stream, or first waits for the client to read what was sent.
    fn after_last_stream(&mut self, close_reason: CloseReason) {
        if self.mux.borrow().queued() <= UNCONFIRMED_BYTES_MAX {
            return self.shutdown(close_reason, Reason::NO_ERROR);
        }
        let mut mux = self.mux.borrow_mut();
        mux.send_final_goaway(Reason::NO_ERROR);
        mux.send_ping(LAST_PING);
        self.goaway = GoAwayState::AwaitingPingAck(close_reason);
        self.state.start_draining();
    }

    /// Sets the next deadline of an ending connection if its client may still be reading. Returns false if it is not.
    fn keep_lingering(&mut self) -> bool {
        let read_time = linger::read_time(self.mux.borrow().queued());
        let queued = self.mux.borrow().unsent().len() as u64 + u64::from(self.io.unacked_bytes());
        let ConnectionState { worker, streams, .. } = &self.state;
        let now = worker.clock.now();
        // The first deadline comes when the connection has been without a request for that long.
        let linger = self.linger.get_or_insert_with(|| Linger::started_before(now, GOAWAY_WAIT));
        worker.clock.set(&streams.timer, worker.clock.after(linger::CHECK_INTERVAL));
        !linger.may_close(now, queued, read_time.min(linger::read_time_max(worker)))
    }

    /// Reads frames as long as there are any. Ready if no more are wanted now.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            self.process_frames();
            if self.close_reason.is_some() || self.mux.borrow().is_backlogged() {
                return Poll::Ready(Ok(()));
            }
            if ready!(self.poll_fill(cx))? == 0 {
                self.close_reason =
                    Some(if self.read_buf.is_empty() { CloseReason::Done } else { CloseReason::ClientReset });
                self.state.start_draining();
                self.mux.borrow_mut().abort_streams();
            }
        }
    }

    /// Reads once, and returns how many bytes came.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Session { prefix, io, read_buf, flood_guard, mux, linger, state, .. } = self;
        let ConnectionState { worker, streams, .. } = state;
        let n = if prefix.is_empty() {
            ready!(read_buf.poll_fill(cx, &worker.buffers, io))?
        } else {
            let n = ready!(read_buf.poll_fill(cx, &worker.buffers, &mut &prefix[..]))?;
            prefix.advance(n);
            n
        };
        if let Some(linger) = linger {
            linger.on_received(worker.clock.now());
        }
        // Cancelling a response that has begun is no rapid reset: the client has waited for the work to be done.
        flood_guard.add_credit(FloodCounter::Resets, mux.borrow_mut().take_responses_started());
        flood_guard.add_credit(FloodCounter::Resets, streams.reset_credits.take());
        flood_guard.add_credit(FloodCounter::Pings, mux.borrow_mut().take_ping_credit());
        let bytes = read_buf.bytes();
        if let Err(error) = flood_guard.scan(&bytes[bytes.len() - n..], worker.clock.now()) {
            let limits = &worker.limit_metrics;
            let (limit, reason) = match error {
                FloodError::Resets => (&limits.h2_resets, Reason::ENHANCE_YOUR_CALM),
                FloodError::Pings => (&limits.h2_pings, Reason::ENHANCE_YOUR_CALM),
                FloodError::Settings => (&limits.h2_settings, Reason::ENHANCE_YOUR_CALM),
                FloodError::FrameSize => (&limits.framing, Reason::FRAME_SIZE_ERROR),
                FloodError::NoSettings => (&limits.framing, Reason::PROTOCOL_ERROR),
            };
            limit.inc();
            self.shutdown(CloseReason::Done, reason);
        }
        Poll::Ready(Ok(n))
    }

    /// Writes what the streams have laid out.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.mux.borrow_mut().poll_flush(cx, &mut self.io)
    }

    /// Takes all frames that have come whole.
    fn process_frames(&mut self) {
        while self.close_reason.is_none() {
            let Session { read_buf, receiver, mux, state, .. } = self;
            let limits = &state.worker.limit_metrics;
            let event = match Frame::parse(read_buf.bytes()) {
                Ok(None) => return,
                Ok(Some((frame, length))) => {
                    let event =
                        receiver.recv_frame(&frame, &mut mux.borrow_mut(), &state.worker.request_buffers);
                    read_buf.consume(length);
                    event
                }
                Err(error) => Err(error),
            };
            let event = match event {
                Err(H2Error::Stream(stream_id, reason)) => {
                    mux.borrow_mut().handle_stream_error(stream_id, reason).map(|()| ServerEvent::Handled)
                }
                event => event,
            };
            match event {
                Ok(ServerEvent::Handled) => {}
                Ok(ServerEvent::Request(new_stream)) => self.spawn_request(new_stream),
                Ok(ServerEvent::Refused) => limits.h2_streams.inc(),
                Ok(ServerEvent::GoAwayAcked) if self.goaway == GoAwayState::Announced => {
                    mux.borrow_mut().send_final_goaway(Reason::NO_ERROR);
                    self.goaway = GoAwayState::Draining(CloseReason::Done);
                }
                Ok(ServerEvent::LastPingAcked) => {
                    if let GoAwayState::AwaitingPingAck(close_reason) = self.goaway {
                        self.shutdown(close_reason, Reason::NO_ERROR);
                    }
                }
                Ok(ServerEvent::GoAwayAcked) => {}
                Ok(ServerEvent::GoAway(_)) if matches!(self.goaway, GoAwayState::AwaitingPingAck(_)) => {}
                Ok(ServerEvent::GoAway(reason)) => {
                    let close_reason =
                        if reason == Reason::NO_ERROR { CloseReason::Done } else { CloseReason::ClientReset };
                    self.goaway = GoAwayState::Draining(close_reason);
                }
                Err(H2Error::Connection(reason) | H2Error::Stream(_, reason)) => {
                    // The client sends frames that cost it nothing: empty ones, or lists of fields without end.
                    if reason == Reason::ENHANCE_YOUR_CALM {
                        limits.h2_frames.inc();
                    }
                    self.shutdown(CloseReason::ClientReset, reason);
                }
            }
        }
    }

    /// Answers a request in a task of its own.
    fn spawn_request(&mut self, new_stream: NewStream) {
        let ConnectionState { worker, listener, client_info, streams, .. } = &self.state;
        let io = StreamIo::new(&self.mux, &new_stream);
        let NewStream { buffers, head_result, .. } = new_stream;
        let config = listener.binding.choose(worker, client_info.split_key());
        let deadline = streams.take_deadline(worker);
        let mut connection = Connection::with_deadline(
            io,
            deadline,
            Rc::clone(worker),
            listener.clone(),
            &config,
            *client_info,
        );
        connection.private_conns = streams.private_conns.clone();
        let requests_max = connection.requests_max;
        match head_result.and_then(|()| connection.accept_decoded_head(&buffers.request)) {
            Ok(()) => {
                streams.record_start(connection.io.stream_id(), worker.clock.now());
                let stream_guard = StreamGuard::new(streams);
                tokio::task::spawn_local(handle_request(connection, buffers, stream_guard));
            }
            Err(malformed) => {
                worker.request_buffers.put(buffers);
                reject_request(connection, malformed, streams);
            }
        }
        if let Some(excess) = self.state.count_request(requests_max) {
            self.enforce_request_limit(excess);
        }
    }

    /// Ends a connection that has carried `excess` requests more than its limit.
    #[cold]
    fn enforce_request_limit(&mut self, excess: u32) {
        if !self.state.is_draining {
            self.begin_graceful_shutdown();
        } else if self.goaway == GoAwayState::Announced
            && excess >= self.state.worker.shared.handshake_limits.http2.streams
        {
            // No more can have been in flight, so the client ignores the first GOAWAY.
            self.mux.borrow_mut().send_final_goaway(Reason::NO_ERROR);
            self.goaway = GoAwayState::Draining(CloseReason::Done);
        }
    }

    /// Ends the connection in two steps, so that no stream that is already on its way is lost (RFC 9113 §6.8).
    fn begin_graceful_shutdown(&mut self) {
        if self.goaway == GoAwayState::NotSent {
            self.goaway = GoAwayState::Announced;
            self.mux.borrow_mut().send_graceful_goaway(GOAWAY_PING);
        }
        self.state.start_draining();
    }

    /// Ends the connection once the client was told why.
    fn shutdown(&mut self, close_reason: CloseReason, reason: Reason) {
        let mut mux = self.mux.borrow_mut();
        mux.send_final_goaway(reason);
        mux.abort_streams();
        self.close_reason = Some(close_reason);
        self.is_graceful = reason == Reason::NO_ERROR;
        self.state.start_draining();
    }
}

/// Answers one request.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
fn handle_request(
    mut connection: Connection<StreamIo>,
    mut buffers: Box<RequestBuffers>,
    stream_guard: StreamGuard,
) -> impl Future<Output = ()> {
    async move {
        let keep_alive = serve_request(&mut connection, &mut buffers).await;
        connection.worker.request_buffers.put(buffers);
        let Connection { mut io, read_buf, worker, deadline, .. } = connection;
        let is_complete = finish_stream(&mut io, keep_alive, &worker, &deadline).await;
        // A complete response was counted when it began.
        if !is_complete && (io.has_responded() || stream_guard.0.is_old(io.stream_id(), worker.clock.now())) {
            stream_guard.0.reset_credits.update(|ended| ended.saturating_add(1));
        }
        read_buf.return_to_pool(&worker.buffers);
        if is_complete && io.is_receiving() {
            Box::pin(io.discard_request(&worker, &deadline.timer)).await;
        }
        stream_guard.0.recycle_deadline(deadline);
    }
}

/// Answers a request whose head cannot be accepted.
fn reject_request(
    connection: Connection<StreamIo>,
    malformed: MalformedHead,
    streams: &Rc<SharedStreamState>,
) {
    let Connection { mut io, worker, deadline, .. } = connection;
    match malformed {
        // RFC 9113 §8.1.1: a malformed request is an error of its stream.
        MalformedHead::Syntax | MalformedHead::BareLineFeed | MalformedHead::TooManyEmptyLines => {
            worker.limit_metrics.framing.inc();
            io.reject(Reason::PROTOCOL_ERROR);
        }
        MalformedHead::InvalidTarget
        | MalformedHead::RequestLineTooLong
        | MalformedHead::HeadTooLarge
        | MalformedHead::TooManyHeaders => {
            if io.send_raw_response(malformed.error_response(&worker.limit_metrics)).is_ok()
                && io.is_receiving()
            {
                let stream_guard = StreamGuard::new(streams);
                tokio::task::spawn_local(async move {
                    io.discard_request(&worker, &deadline.timer).await;
                    stream_guard.0.recycle_deadline(deadline);
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn return_size<A, B, C, R>(_: fn(A, B, C) -> R) -> usize {
        std::mem::size_of::<R>()
    }

    #[test]
    fn the_request_future_is_small() {
        let bytes = return_size(handle_request);
        assert!(bytes <= 1152, "{bytes}");
    }
}
