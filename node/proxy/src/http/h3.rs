//! The HTTP/3 server: one task per connection, and one per request on the same thread.
//!
//! quinn provides the QUIC streams. Framing and QPACK are implemented here, because the `h3` crate neither reports when
//! a client cancels a request nor supports waiting for send capacity without a future per chunk. The app's config
//! generation is selected per request, and the request is then handled by the same code as an HTTP/1.1 request; see
//! [`stream`].

use std::{cell::Cell, future::poll_fn, pin::pin, rc::Rc, task::Poll, time::Duration};

use flotilla_http::head::{Head, MalformedHead};
use flotilla_net::{
    close::CloseReason,
    runtime::{
        clock::{Expiry, Timer, sharing_readings},
        task::spawn_detached,
    },
};
use flotilla_rules::{headers::ClientInfo, model::Http2Limits};
use quinn::{Connection as Quic, ConnectionError, RecvStream, SendStream};
use tokio::time::sleep;

use super::{
    connection::{CloseAction, Connection, malformed_head_response},
    forward::{KeepAlive, serve_request},
    linger::ReadEstimate,
    multiplexed::{ConnectionState, SharedStreamState, StreamGuard, finish_stream},
    worker::HttpWorker,
};
use crate::{
    quic::windows::{StreamWindow, WindowShare, Windows},
    worker::{Worker, port::ListenerRef},
};

mod control;
pub(crate) mod error_code;
mod stream;

use control::{ControlSender, ControlStreams};
use stream::{RequestError, StreamIo};

/// Length of the time window in which a client's cancelled HTTP/3 requests are counted, in milliseconds.
const CANCEL_WINDOW_MILLIS: u64 = 10_000;
/// The highest possible HTTP/3 request stream ID. A GOAWAY with this ID announces a shutdown without rejecting any
/// request (RFC 9114 §5.2).
const STREAM_ID_MAX: u64 = (1 << 62) - 4;

/// How long the HTTP/3 server waits for the client to allow it to open its control stream.
const CONTROL_STREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between sending the final GOAWAY and closing the HTTP/3 connection.
const FINAL_GOAWAY_WAIT: Duration = Duration::from_millis(200);
/// How often a client whose request is waiting gets a packet, so that neither its idle timeout nor a NAT ends the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);

/// Serves one HTTP/3 connection until it closes.
pub(crate) async fn serve(
    worker: Rc<HttpWorker>,
    listener: ListenerRef,
    timer: Timer,
    client_info: ClientInfo,
    quic: Quic,
    stream_window: StreamWindow,
) -> CloseReason {
    let streams = Rc::new(SharedStreamState::new(timer));
    let limits = worker.shared.handshake_limits.http2;
    let history = Rc::new(RequestHistory {
        quic: quic.clone(),
        cancellations: CancelCounter::default(),
        read_estimate: ReadEstimate::default(),
        cancellations_max: limits.resets,
    });
    let windows =
        Rc::new(Windows::new(quic.clone(), &limits, stream_window, &worker.shared.overload.windows));
    Session {
        quic,
        windows,
        limits,
        history,
        next_stream_id: 0,
        state: ConnectionState::new(worker, listener, client_info, streams),
    }
    .run()
    .await
}

/// The server side of one HTTP/3 connection.
struct Session {
    quic: Quic,
    windows: Rc<Windows>,
    limits: Http2Limits,
    history: Rc<RequestHistory>,
    /// The QUIC stream ID of the next HTTP/3 request, after the last one that was accepted.
    next_stream_id: u64,
    state: ConnectionState,
}

/// An event that the task of an HTTP/3 connection handles, such as a new request stream.
enum Event {
    Request(SendStream, RecvStream),
    UniStream(RecvStream),
    Drain,
    Expired(Expiry),
    Closed(ConnectionError),
}

impl Session {
    async fn run(mut self) -> CloseReason {
        let ConnectionState { worker, streams, .. } = &self.state;
        let until = worker.clock.after(CONTROL_STREAM_TIMEOUT);
        let open = ControlSender::open(&self.quic, self.limits.header_list_bytes);
        let mut control = match worker.clock.timeout_at(&streams.timer, until, open).await {
            Ok(Ok(control)) => control,
            Ok(Err(error)) => return close_reason_of(&error),
            Err(expired) => return expired.into(),
        };
        let control_streams = Rc::new(ControlStreams::default());
        // Whether the final GOAWAY was sent, and whether the next deadline closes the connection.
        let (mut final_goaway_sent, mut is_closing) = (false, false);
        loop {
            match self.next_event(&mut control).await {
                // Access rules, bans and limits have admitted another address, and QUIC may not have validated this one
                // yet (RFC 9114 §10.10). The client repeats the request on a new connection, which settles both.
                Event::Request(mut send, mut recv)
                    if final_goaway_sent || has_moved(&self.quic, &self.state.client_info) =>
                {
                    if !std::mem::replace(&mut final_goaway_sent, true) {
                        control.send_goaway(self.next_stream_id);
                        self.state.start_draining();
                    }
                    // The client may retry the request on another connection (RFC 9114 §4.1.1).
                    let _closed =
                        (send.reset(error_code::REQUEST_REJECTED), recv.stop(error_code::REQUEST_REJECTED));
                }
                Event::Request(send, recv) => match self.spawn_request(send, recv) {
                    Some(_) if !self.state.is_draining => {
                        control.send_goaway(STREAM_ID_MAX);
                        self.state.start_draining();
                    }
                    // More requests cannot have been in flight, so the client is ignoring the first GOAWAY.
                    Some(excess) if excess >= self.limits.streams => {
                        final_goaway_sent = true;
                        control.send_goaway(self.next_stream_id);
                    }
                    Some(_) | None => {}
                },
                Event::UniStream(stream) => {
                    spawn_detached(control::read_uni_stream(
                        stream,
                        self.quic.clone(),
                        Rc::clone(&control_streams),
                    ));
                }
                Event::Drain => {
                    control.send_goaway(STREAM_ID_MAX);
                    self.state.start_draining();
                }
                Event::Expired(Expiry::Deadline) if !self.state.is_draining => {
                    self.state.worker.limit_metrics.keep_alive_idle.inc();
                    control.send_goaway(STREAM_ID_MAX);
                    self.state.start_draining();
                }
                Event::Expired(Expiry::Deadline) if !is_closing => {
                    // Requests that were in flight at the first GOAWAY have arrived by now.
                    (final_goaway_sent, is_closing) = (true, true);
                    control.send_goaway(self.next_stream_id);
                    let ConnectionState { worker, streams, .. } = &self.state;
                    // Clients discard acknowledged but unread data when the connection closes, so a client that may
                    // still be reading gets time to close first (RFC 9114 §5.2).
                    let wait = self.history.read_estimate.time_left(worker).max(FINAL_GOAWAY_WAIT);
                    worker.clock.set(&streams.timer, worker.clock.after(wait));
                }
                Event::Expired(expired) => {
                    self.quic.close(error_code::NO_ERROR, b"");
                    return expired.into();
                }
                Event::Closed(error) => return close_reason_of(&error),
            }
        }
    }

    /// Waits for the next event that the HTTP/3 connection task has to handle.
    async fn next_event(&mut self, control: &mut ControlSender) -> Event {
        let Session { quic, state, .. } = self;
        // Both futures are cancel-safe: a stream stays in the accept queue until it is returned.
        let (mut request, mut uni) = (pin!(quic.accept_bi()), pin!(quic.accept_uni()));
        let mut keepalive = pin!(sleep(KEEPALIVE_INTERVAL));
        poll_fn(|cx| {
            while !state.streams.is_idle() && keepalive.as_mut().poll(cx).is_ready() {
                control.send_keepalive();
                keepalive.set(sleep(KEEPALIVE_INTERVAL));
            }
            control.poll_flush(cx);
            match request.as_mut().poll(cx) {
                Poll::Ready(Ok((send, recv))) => return Poll::Ready(Event::Request(send, recv)),
                Poll::Ready(Err(error)) => return Poll::Ready(Event::Closed(error)),
                Poll::Pending => {}
            }
            match uni.as_mut().poll(cx) {
                Poll::Ready(Ok(stream)) => return Poll::Ready(Event::UniStream(stream)),
                Poll::Ready(Err(error)) => return Poll::Ready(Event::Closed(error)),
                Poll::Pending => {}
            }
            if state.should_drain() {
                return Poll::Ready(Event::Drain);
            }
            state.update_idle_timer();
            state.worker.clock.poll_expired(&state.streams.timer, cx).map(Event::Expired)
        })
        .await
    }

    /// Spawns a task that handles a new HTTP/3 request. Returns `None` while the connection is below its limit on the
    /// total number of requests. Once the limit is reached, returns by how many requests it has been exceeded (see
    /// [`ConnectionState::count_request`]).
    fn spawn_request(&mut self, send: SendStream, recv: RecvStream) -> Option<u32> {
        let ConnectionState { worker, client_info, streams, .. } = &self.state;
        let listener = self.state.stream_listener();
        let header_list_max = usize::try_from(self.limits.header_list_bytes).unwrap_or(usize::MAX);
        self.next_stream_id = 4 * (recv.id().index() + 1);
        let io =
            StreamIo::new(self.quic.clone(), send, recv, header_list_max, WindowShare::new(&self.windows));
        let config = listener.binding.choose(worker, client_info.split_key());
        let deadline = streams.take_deadline(worker);
        streams.record_start(io.index(), worker.clock.now());
        let mut connection =
            Connection::with_deadline(io, deadline, Rc::clone(worker), listener, &config, *client_info);
        connection.private_conns = streams.private_conns.clone();
        if self.state.is_unused() {
            connection.count_session();
        }
        let tracker =
            RequestTracker { history: Rc::clone(&self.history), stream_guard: StreamGuard::new(streams) };
        let requests_max = connection.requests_max;
        // Boxed, because spawning a task moves its future, and this one is large.
        spawn_detached(sharing_readings(Box::pin(handle_request(connection, tracker))));
        self.state.count_request(requests_max)
    }
}

/// Counts the HTTP/3 requests that a client has cancelled, to detect a flood of cancellations, which costs the proxy
/// more than the client.
#[derive(Default)]
struct CancelCounter {
    /// When the current window for counting cancelled requests started, in milliseconds.
    window_start: Cell<u64>,
    count: Cell<u32>,
}

impl CancelCounter {
    /// Counts an HTTP/3 request that the client has cancelled, and returns whether there were more than `max`
    /// cancellations within [`CANCEL_WINDOW_MILLIS`]. `credit` is a count of requests that ended normally. While it is
    /// above zero, a cancellation decrements it and is not counted.
    fn is_flood(&self, now: u64, max: u32, credit: &Cell<u32>) -> bool {
        let free = credit.get().min(max);
        if free > 0 {
            credit.set(free - 1);
            return false;
        }
        if now.saturating_sub(self.window_start.get()) >= CANCEL_WINDOW_MILLIS {
            self.window_start.set(now);
            self.count.set(0);
        }
        self.count.update(|count| count + 1);
        self.count.get() > max
    }
}

/// The state of an HTTP/3 connection that each request's task updates when the request ends.
struct RequestHistory {
    quic: Quic,
    cancellations: CancelCounter,
    read_estimate: ReadEstimate,
    /// Maximum number of HTTP/3 requests that the client may cancel per time window before its connection is closed.
    cancellations_max: u32,
}

struct RequestTracker {
    history: Rc<RequestHistory>,
    stream_guard: StreamGuard,
}

impl RequestTracker {
    /// Records how an HTTP/3 request has ended. Closes the connection if the client has cancelled too many requests
    /// before their responses started (a rapid reset flood).
    fn record_end(&self, worker: &Worker, index: u32, has_responded: bool) {
        let (streams, now) = (&self.stream_guard.0, worker.clock.now());
        if has_responded || streams.is_old(index, now) {
            streams.reset_credits.update(|ended| ended.saturating_add(1));
        } else if self.history.cancellations.is_flood(
            now,
            self.history.cancellations_max,
            &streams.reset_credits,
        ) {
            worker.limit_metrics.h3_resets.inc();
            self.history.quic.close(error_code::EXCESSIVE_LOAD, b"too many cancelled requests");
        }
    }
}

/// Reads one request from an HTTP/3 stream and serves it.
#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
fn handle_request(mut connection: Connection<StreamIo>, tracker: RequestTracker) -> impl Future<Output = ()> {
    async move {
        let mut buffers = connection.worker.request_buffers.take();
        let index = connection.io.index();
        // Boxed, so that its memory is freed before the request is handled.
        let read = Box::pin(read_head(&mut connection, &mut buffers.request)).await;
        let keep_alive = match read {
            // A stream may have been opened long before its request, or by the use of a later one.
            Ok(()) if has_moved(&tracker.history.quic, &connection.client_info) => {
                connection.io.reject(error_code::REQUEST_REJECTED);
                KeepAlive::Reuse
            }
            Ok(()) => serve_request(&mut connection, &mut buffers).await,
            Err(keep_alive) => keep_alive,
        };
        connection.worker.request_buffers.put(buffers);
        let Connection { mut io, read_buf, worker, deadline, .. } = connection;
        let is_complete = finish_stream(&mut io, keep_alive, &worker, &deadline).await;
        tracker.record_end(&worker, index, is_complete || io.has_responded());
        if is_complete && !io.is_finished() {
            Box::pin(io.finish(&worker, &deadline.timer)).await;
        }
        if is_complete {
            tracker.history.read_estimate.add(&worker, io.bytes_sent());
        }
        read_buf.return_to_pool(&worker.buffers);
        tracker.stream_guard.0.recycle_deadline(deadline);
    }
}

/// Reads the headers of an HTTP/3 request. If they are missing or invalid, the error says how to end the stream.
async fn read_head(connection: &mut Connection<StreamIo>, request: &mut Head) -> Result<(), KeepAlive> {
    let until = connection.header_deadline();
    let worker = Rc::clone(&connection.worker);
    let Connection { io, deadline, .. } = &mut *connection;
    let read = worker.clock.timeout_at(&deadline.timer, until, poll_fn(|cx| io.poll_head(cx, request))).await;
    let limits = &worker.limit_metrics;
    let malformed = match read {
        Ok(Ok(has_body)) => {
            if !has_body {
                request.set_end_stream();
            }
            connection.count_decoded_head(request);
            return Ok(());
        }
        Ok(Err(RequestError::Malformed(malformed))) => malformed,
        Ok(Err(RequestError::Connection)) => {
            limits.framing.inc();
            return Err(KeepAlive::Close(CloseAction::Reset(CloseReason::ClientReset)));
        }
        Ok(Err(RequestError::Aborted)) => {
            return Err(KeepAlive::Close(CloseAction::Reset(CloseReason::ClientReset)));
        }
        Err(Expiry::Aborted) => return Err(KeepAlive::Close(CloseAction::Reset(CloseReason::Cut))),
        Err(Expiry::Deadline) => return Err(KeepAlive::Close(connection.on_header_timeout())),
    };
    match malformed {
        // RFC 9114 §4.1.2: a malformed request is a stream error.
        MalformedHead::Syntax | MalformedHead::BareLineFeed | MalformedHead::TooManyEmptyLines => {
            limits.framing.inc();
            connection.io.reject(error_code::MESSAGE_ERROR);
            Err(KeepAlive::Reuse)
        }
        MalformedHead::InvalidTarget
        | MalformedHead::RequestLineTooLong
        | MalformedHead::HeadTooLarge
        | MalformedHead::TooManyHeaders => {
            Err(KeepAlive::Close(malformed_head_response(malformed, limits).into()))
        }
    }
}

/// Whether the client is no longer at the IP address that the handshake has validated.
fn has_moved(quic: &Quic, client_info: &ClientInfo) -> bool {
    quic.remote_address().ip().to_canonical() != client_info.peer_ip().to_canonical()
}

fn close_reason_of(error: &ConnectionError) -> CloseReason {
    match error {
        ConnectionError::ApplicationClosed(close) if close.error_code == error_code::NO_ERROR => {
            CloseReason::Done
        }
        ConnectionError::TimedOut => CloseReason::Idle,
        _ => CloseReason::ClientReset,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn return_size<A, B, R>(_: fn(A, B) -> R) -> usize {
        std::mem::size_of::<R>()
    }

    #[test]
    fn the_request_future_is_small() {
        let bytes = return_size(handle_request);
        assert!(bytes <= 3328, "{bytes}");
    }

    #[test]
    fn cancellations_beyond_the_credit_and_the_limit_are_a_flood() {
        let (cancellations, credit) = (CancelCounter::default(), Cell::new(5));
        let count = |now| cancellations.is_flood(now, 3, &credit);
        // The credit is capped at the limit on cancellations.
        assert_eq!([(); 7].map(|()| count(1)), [false, false, false, false, false, false, true]);
        assert!(count(CANCEL_WINDOW_MILLIS - 1));
        assert!(!count(CANCEL_WINDOW_MILLIS + 1), "a new window starts");
    }
}
