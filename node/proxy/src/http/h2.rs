//! The HTTP/2 server: one task per connection, and one per stream on the same thread.
//!
//! Framing, HPACK and flow control come from `flotilla-http` instead of the `h2` crate, which needs as many CPU
//! instructions per request as the rest of the proxy together. The streams of a connection share a [`Mux`]. The app's
//! config generation is selected per stream, and the request is then handled by the same code as an HTTP/1.1 request;
//! see [`downstream`].
//!
//! This file contains the handshake, the enforcement of limits and the graceful shutdown. The client for upstream
//! connections is in `upstream::h2`.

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
use flotilla_http::{
    h2::{
        flood::{FloodCounter, FloodError, FloodGuard},
        frame::{Frame, H2Error, PREFACE},
        mux::{Mux, Peer},
        server::{GOAWAY_PING, LAST_PING, NewStream, RequestReceiver, ServerEvent},
        stream::ServerStream,
        window,
    },
    head::MalformedHead,
};
use flotilla_net::{
    body_io::poll_flush_frames,
    close::{CloseReason, reset_on_close},
    runtime::{
        clock::{Expiry, NEVER, Timer, sharing_readings},
        read_buf::ReadBuffer,
        task::spawn_detached,
    },
    stream::{Stream, TLS_BUFFER_BYTES},
};
use flotilla_rules::{fixed_response::FixedResponse, headers::ClientInfo};
use h2::Reason;
use tokio::io::AsyncWrite;

use super::{
    connection::{Connection, Downstream, malformed_head_response},
    forward::{RequestBuffers, serve_request},
    linger::{self, Linger},
    multiplexed::{
        ConnectionState, GOAWAY_IDLE_TIMEOUT as GOAWAY_WAIT, SharedStreamState, StreamGuard, finish_stream,
    },
    worker::HttpWorker,
};
use crate::{limit::memory::Backlog, worker::port::ListenerRef};

mod downstream;

/// Timeout from accepting an HTTP/2 connection until the client preface has been received.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// If an HTTP/2 connection has sent more than this many bytes, it is closed only after the client has acknowledged a
/// final PING, which confirms that the client has read the data. Less data needs no confirmation: it fits into the
/// initial flow-control window (RFC 9113 §6.9.2) and is sent immediately.
const UNCONFIRMED_BYTES_MAX: u64 = 65_535;
/// Total number of bytes by which the stream receive windows of one HTTP/2 connection may grow. Once that is used up,
/// further streams keep their initial window.
const WINDOW_GROWTH_MAX: u64 = 2 * window::GROWN_BYTES_MAX;

/// Serves one HTTP/2 connection until it closes. `prefix` holds the bytes that were already read from it.
pub(crate) async fn serve(
    worker: Rc<HttpWorker>,
    listener: ListenerRef,
    timer: Timer,
    client_info: ClientInfo,
    prefix: Bytes,
    io: Stream,
) -> CloseReason {
    // Streams see no socket, so only their writes show that the client is reading.
    #[cfg(target_os = "linux")]
    let _already_closed =
        socket2::SockRef::from(io.tcp()).set_tcp_notsent_lowat(flotilla_net::stream::UNSENT_BYTES_MAX);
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
        backlog: Backlog::default(),
        has_too_many_resets: false,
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
    // An upload may still be streaming to the target after its response, and a shutdown waits only for connections.
    let is_idle = poll_fn(|_| if streams.is_idle() { Poll::Ready(()) } else { Poll::Pending });
    let _idle_or_aborted = worker.clock.timeout_at(&streams.timer, NEVER, is_idle).await;
    close_reason
}

/// The server side of one HTTP/2 connection.
struct Session {
    /// Unprocessed bytes that were read before the connection was detected as HTTP/2.
    prefix: Bytes,
    io: Stream,
    read_buf: ReadBuffer,
    flood_guard: FloodGuard,
    receiver: RequestReceiver,
    mux: Rc<RefCell<Mux>>,
    goaway: GoAwayState,
    /// Set when the connection is to close once its output is flushed. No more frames are processed after that.
    close_reason: Option<CloseReason>,
    /// Whether the HTTP/2 connection may close gracefully. False after a connection error, in which case the proxy
    /// waits only briefly for the GOAWAY to be written.
    is_graceful: bool,
    /// Tracks the delivery of the last responses to the client, once the HTTP/2 connection is closing and all its
    /// requests have finished.
    linger: Option<Linger>,
    backlog: Backlog,
    has_too_many_resets: bool,
    state: ConnectionState,
}

/// How the socket of a finished HTTP/2 client connection is closed: immediately, with a lingering close, or after
/// reading the remaining input.
enum CloseMode {
    Immediate(CloseReason),
    /// Close the HTTP/2 connection with a lingering close: all frames were written, but the client may still send some.
    Lingering(CloseReason),
    /// A write to the client has failed, and the HTTP/2 connection closes once its remaining input has been read. The
    /// input is still read because it may hold the end of a request body that the client sent before it disconnected.
    AfterReading(CloseReason),
}

/// Progress of the graceful shutdown of an HTTP/2 connection (RFC 9113 §6.8).
#[derive(Clone, Copy, PartialEq, Eq)]
enum GoAwayState {
    NotSent,
    /// The first GOAWAY of a graceful HTTP/2 shutdown was sent, but the client may not have received it yet.
    Announced,
    /// The HTTP/2 connection is draining: it starts no new streams, and closes with the given reason after its last
    /// stream ends.
    Draining(CloseReason),
    /// All streams have ended, and the HTTP/2 connection closes once the client has acknowledged the final PING
    /// ([`LAST_PING`]).
    ///
    /// A TCP ACK does not prove that the client has all data, because the ACK may come from a load balancer. If the
    /// proxy closed its socket then, a WINDOW_UPDATE from the client would trigger a TCP reset, and the load balancer
    /// would drop the data that it still buffers.
    AwaitingPingAck(CloseReason),
}

/// Aborts all streams of the HTTP/2 client connection.
impl Drop for Session {
    fn drop(&mut self) {
        self.mux.borrow_mut().abort_streams();
    }
}

impl Session {
    /// Sends the server's SETTINGS frame and waits for the client preface.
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

    /// Drives the HTTP/2 connection until it is ready to be closed.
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
                // The write backlog has drained, so reading can resume.
                continue;
            }
            if self.state.update_idle_timer() {
                self.linger = None;
            }
            match self.state.worker.clock.poll_expired(&self.state.streams.timer, cx) {
                Poll::Pending if !self.hold_backlog(&flushed) => {
                    self.state.worker.limit_metrics.memory.inc();
                    reset_on_close(self.io.tcp());
                    return Poll::Ready(CloseMode::Immediate(CloseReason::Busy));
                }
                Poll::Pending => {
                    self.mux.borrow_mut().end_poll(flushed.is_pending());
                    return Poll::Pending;
                }
                Poll::Ready(Expiry::Aborted) => return Poll::Ready(CloseMode::Immediate(CloseReason::Cut)),
                Poll::Ready(Expiry::Deadline) if self.state.is_draining => {
                    if !self.is_graceful || !self.keep_lingering(&flushed) {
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

    /// Reserves memory for the frames that the socket has not accepted. Returns false if there is none.
    fn hold_backlog(&mut self, flushed: &Poll<io::Result<()>>) -> bool {
        let Session { mux, backlog, state, .. } = self;
        // Streams add frames without waking a blocked connection.
        let bytes = if flushed.is_ready() {
            0
        } else {
            mux.borrow().unsent().len().max(TLS_BUFFER_BYTES) + TLS_BUFFER_BYTES
        };
        backlog.hold(bytes as u64, || {
            Rc::clone(&state.stream_listener().binding.current_config(&state.worker).local.memory)
        })
    }

    /// Returns how to close an HTTP/2 client connection after an I/O error. Not every such error counts as a failure: a
    /// client that has received its last response may close the socket without reading later frames, which causes a TCP
    /// reset.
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

    /// Closes an HTTP/2 client connection whose last stream has ended. If much data was sent, it first waits for a PING
    /// acknowledgement to confirm that the client has read it.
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

    /// Schedules the next check of an HTTP/2 connection's lingering close, and returns whether the client may still be
    /// reading responses. For what the socket has not accepted, it gets as much time as for any other part of them.
    fn keep_lingering(&mut self, flushed: &Poll<io::Result<()>>) -> bool {
        let read_time = linger::read_time(self.mux.borrow().queued());
        let queued = self.mux.borrow().unsent().len() as u64 + u64::from(self.io.unacked_bytes());
        let ConnectionState { worker, streams, .. } = &self.state;
        let now = worker.clock.now();
        // At the first deadline, the connection has already been idle for `GOAWAY_WAIT`.
        let linger = self.linger.get_or_insert_with(|| Linger::started_before(now, GOAWAY_WAIT));
        worker.clock.set(&streams.timer, worker.clock.after(linger::CHECK_INTERVAL));
        let listener = self.state.stream_listener();
        let timeout = listener.binding.current_config(worker).local.generation.config.timeouts.stream_idle;
        !linger.may_close(now, queued, read_time.min(linger::read_time_max(worker)))
            || flushed.is_pending() && !linger.has_stalled(now, timeout)
    }

    /// Reads and processes all available HTTP/2 frames from the client. Returns `Ready` when reading must stop: the
    /// connection is closing, or its write backlog is too large.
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

    /// Reads once from the HTTP/2 client connection, checks the limits against frame floods, and returns the number of
    /// bytes read.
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
        // Cancelling a response that has started is not a rapid reset: the client has waited for the work to be done.
        flood_guard.add_credit(FloodCounter::Resets, mux.borrow_mut().take_responses_started());
        flood_guard.add_credit(FloodCounter::Resets, streams.reset_credits.take());
        flood_guard.add_credit(FloodCounter::Pings, mux.borrow_mut().take_ping_credit());
        let bytes = read_buf.bytes();
        if let Err(error) = flood_guard.scan(&bytes[bytes.len() - n..], worker.clock.now()) {
            let limits = &worker.limit_metrics;
            let (limit, reason) = match error {
                // Expired deadlines look the same. Without new streams a reset costs nothing, so the open ones may finish.
                // Node.js would abort them if the GOAWAY had an error code.
                FloodError::Resets => {
                    if !std::mem::replace(&mut self.has_too_many_resets, true) {
                        limits.h2_resets.inc();
                        mux.borrow_mut().send_final_goaway(Reason::NO_ERROR);
                        self.goaway = GoAwayState::Draining(CloseReason::Done);
                        state.start_draining();
                    }
                    return Poll::Ready(Ok(n));
                }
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

    /// Writes the HTTP/2 frames that the streams have queued to the client connection.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_flush_frames(&mut self.mux.borrow_mut(), cx, &mut self.io)
    }

    /// Processes all complete HTTP/2 frames in the client connection's read buffer.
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
                    // The client is flooding with cheap frames: empty DATA frames, or endless header blocks.
                    if reason == Reason::ENHANCE_YOUR_CALM {
                        limits.h2_frames.inc();
                    }
                    self.shutdown(CloseReason::ClientReset, reason);
                }
            }
        }
    }

    /// Spawns a task that handles the request on a new HTTP/2 stream.
    fn spawn_request(&mut self, new_stream: NewStream<RequestBuffers>) {
        let ConnectionState { worker, client_info, streams, .. } = &self.state;
        let listener = self.state.stream_listener();
        let io = ServerStream::new(&self.mux, &new_stream);
        let NewStream { buffers, head_result, .. } = new_stream;
        let config = listener.binding.choose(worker, client_info.split_key());
        let deadline = streams.take_deadline(worker);
        let mut connection =
            Connection::with_deadline(io, deadline, Rc::clone(worker), listener, &config, *client_info);
        connection.private_conns = streams.private_conns.clone();
        if self.state.is_unused() {
            connection.count_session();
        }
        let requests_max = connection.requests_max;
        match head_result {
            Ok(()) => {
                connection.count_decoded_head(&buffers.request);
                streams.record_start(connection.io.stream_id(), worker.clock.now());
                let stream_guard = StreamGuard::new(streams);
                // Built in place: spawning copies a task several times.
                let request =
                    Box::write(Box::new_uninit(), handle_request(connection, buffers, stream_guard));
                spawn_detached(sharing_readings(Box::into_pin(request)));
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

    /// Shuts down an HTTP/2 connection that has reached its maximum number of requests. `excess` is the number of
    /// requests beyond that limit.
    #[cold]
    fn enforce_request_limit(&mut self, excess: u32) {
        if !self.state.is_draining {
            self.begin_graceful_shutdown();
        } else if self.goaway == GoAwayState::Announced
            && excess >= self.state.worker.shared.handshake_limits.http2.streams
        {
            // More requests cannot have been in flight, so the client is ignoring the first GOAWAY.
            self.mux.borrow_mut().send_final_goaway(Reason::NO_ERROR);
            self.goaway = GoAwayState::Draining(CloseReason::Done);
        }
    }

    /// Starts the two-step GOAWAY sequence, which loses no stream that is already in flight (RFC 9113 §6.8).
    fn begin_graceful_shutdown(&mut self) {
        if self.goaway == GoAwayState::NotSent {
            self.goaway = GoAwayState::Announced;
            self.mux.borrow_mut().send_graceful_goaway(GOAWAY_PING);
        }
        self.state.start_draining();
    }

    /// Sends GOAWAY with `reason` and aborts all streams. The connection closes once the frame is written.
    fn shutdown(&mut self, close_reason: CloseReason, reason: Reason) {
        let mut mux = self.mux.borrow_mut();
        mux.send_final_goaway(reason);
        mux.abort_streams();
        self.close_reason = Some(close_reason);
        self.is_graceful = reason == Reason::NO_ERROR;
        self.state.start_draining();
    }
}

/// Serves the request on one HTTP/2 stream.
#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
fn handle_request(
    mut connection: Connection<ServerStream>,
    mut buffers: Box<RequestBuffers>,
    stream_guard: StreamGuard,
) -> impl Future<Output = ()> {
    async move {
        #[cfg(feature = "test-hooks")]
        flotilla_net::runtime::task::failpoint("h2 request");
        let keep_alive = serve_request(&mut connection, &mut buffers).await;
        connection.worker.request_buffers.put(buffers);
        let Connection { mut io, read_buf, worker, deadline, .. } = connection;
        let is_complete = finish_stream(&mut io, keep_alive, &worker, &deadline).await;
        // A complete response has already earned its reset credit when it started.
        if !is_complete && (io.has_responded() || stream_guard.0.is_old(io.stream_id(), worker.clock.now())) {
            stream_guard.0.reset_credits.update(|ended| ended.saturating_add(1));
        }
        read_buf.return_to_pool(&worker.buffers);
        if is_complete && io.is_receiving() {
            Box::pin(downstream::discard_request(&io, &worker, &deadline.timer)).await;
        }
        stream_guard.0.recycle_deadline(deadline);
    }
}

/// Rejects a request whose head is malformed or too large.
fn reject_request(
    connection: Connection<ServerStream>,
    malformed: MalformedHead,
    streams: &Rc<SharedStreamState>,
) {
    let limit_metrics = &connection.worker.limit_metrics;
    match malformed {
        // RFC 9113 §8.1.1: a malformed request is a stream error.
        MalformedHead::Syntax | MalformedHead::BareLineFeed | MalformedHead::TooManyEmptyLines => {
            limit_metrics.framing.inc();
            connection.io.reject(Reason::PROTOCOL_ERROR);
        }
        MalformedHead::InvalidTarget
        | MalformedHead::RequestLineTooLong
        | MalformedHead::HeadTooLarge
        | MalformedHead::TooManyHeaders => {
            let response = malformed_head_response(malformed, limit_metrics);
            respond(connection, response, streams);
        }
    }
}

/// Responds to a request that does not enter the pipeline.
fn respond(connection: Connection<ServerStream>, response: FixedResponse, streams: &Rc<SharedStreamState>) {
    let Connection { mut io, worker, deadline, .. } = connection;
    if io.send_raw_response(&response.to_bytes()).is_ok() && io.is_receiving() {
        let stream_guard = StreamGuard::new(streams);
        spawn_detached(async move {
            downstream::discard_request(&io, &worker, &deadline.timer).await;
            stream_guard.0.recycle_deadline(deadline);
        });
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
