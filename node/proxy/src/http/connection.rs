//! A client connection: reads request heads, and holds the state that persists between requests.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use flotilla_http::head::{Head, MalformedHead, check_partial, may_be_complete};
use flotilla_net::{
    batch::BatchedSocket,
    body_io::BodyIo,
    close::{CloseReason, reset_on_close},
    metrics::{AppMetrics, LimitMetrics},
    runtime::{
        clock::{Expiry, Timer},
        read_buf::ReadBuffer,
    },
    stream::Stream,
};
use flotilla_rules::{fixed_response::FixedResponse, headers::ClientInfo};
use tokio::io::AsyncWrite as _;

use super::{
    deadline::{Deadline, TimeoutKind},
    disconnect::DisconnectWatch,
    forward::{KeepAlive, RequestBuffers, serve_request},
    parking,
    upstream::PrivateConnections,
    worker::HttpWorker,
};
use crate::{
    access_log::{Reason, RecordBuilder},
    generation::outcome::Refusal,
    limit::memory::Account,
    port::PortLimits,
    tcp::{linger, socket::LazySocket},
    upstream::{
        conn::{UpstreamGuard, UpstreamIo},
        conn_pool::InFlight,
    },
    worker::{
        Worker,
        generation::{GenerationGuard, WorkerConfig},
        port::ListenerRef,
        session::ConnectionPermits,
    },
};

/// The first line of the HTTP/2 preface. No request in HTTP/1.1 can begin like this (RFC 9113 §3.4).
const PREFACE_LINE: &[u8] = b"PRI * HTTP/2.0";

/// The transport of a client: a TCP socket, a TLS session, or one stream of an HTTP/2 or HTTP/3 connection.
pub(crate) trait Downstream: BodyIo {
    /// Whether this is an HTTP/2 or HTTP/3 stream, whose response heads are sent with [`Downstream::send_head`] instead
    /// of being serialized as HTTP/1. The compile-time equivalent of [`BodyIo::is_framed`].
    const IS_FRAMED: bool = false;
    /// The HTTP version of the client connection as written in logs. `None`: HTTP/1.0 or HTTP/1.1, depending on the
    /// request.
    const VERSION: Option<&'static str> = None;
    /// Whether the transport is a stream of an HTTP/3 connection.
    const IS_HTTP3: bool = false;
    /// Whether the connection has had no earlier stream.
    fn is_first_stream(&self) -> bool {
        true
    }
    /// Returns the number of the stream on its connection, from 1; `None` in HTTP/1.
    fn stream_number(&self) -> Option<u32> {
        None
    }
    /// Sends a response head. The second argument is `true` if the response has no body.
    fn send_head(&mut self, _: &Head, _: bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Sends `100 Continue`, so that the client sends the request body.
    fn send_continue(&mut self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Sends a complete response that is already serialized as HTTP/1.
    fn send_raw_response(&mut self, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Optionally boxes `future`, the large future that processes a request until the response head is available. By
    /// default it is not boxed, and is stored inline in the client connection's task.
    fn maybe_box<F: Future>(future: F) -> impl Future<Output = F::Output> {
        future
    }
    /// Makes the connection close with a reset, so that a truncated response cannot be mistaken for a complete one.
    fn reset(&mut self);
    /// Waits until the client has received all bytes that the proxy sent on this connection, so that a reset cannot
    /// discard any of them.
    fn wait_delivered(&mut self, worker: &Worker, timer: &Timer) -> impl Future<Output = ()>;
    /// Returns how many sent bytes the client has not acknowledged yet; 0 if this transport has no socket of its own.
    fn unacked_bytes(&self) -> u32 {
        0
    }
    /// Reserves memory for what the client may send of its body, beyond an initial stream window, before any is read.
    /// Returns false if there is none.
    fn reserve_granted(&mut self, _memory: &Rc<Account>) -> bool {
        true
    }
    /// Returns the underlying byte stream for a protocol switch; `None` if this transport cannot switch protocols.
    fn into_stream(self) -> Option<Stream>;
    /// Converts a plaintext client connection into its TCP socket, deregistered from the async runtime.
    fn into_std(self) -> io::Result<std::net::TcpStream>
    where
        Self: Sized,
    {
        match self.into_stream() {
            Some(Stream::Plain(stream)) => stream.into_std(),
            Some(Stream::Tls(_)) | None => Err(io::ErrorKind::Unsupported.into()),
        }
    }
    /// Polls until the kernel has accepted everything that was written to the client connection.
    fn poll_send_buffered(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    /// Sends the connection's queued writes, and returns whether [`Downstream::into_std`] would now lose no data.
    fn prepare_to_deregister(&self) -> bool {
        self.plain_tcp().is_some_and(BatchedSocket::prepare_to_deregister)
    }
    /// Whether the client connection needs an explicit shutdown before it is closed, to send TLS's close_notify or
    /// buffered bytes that the kernel cannot accept yet.
    fn needs_shutdown(&self) -> bool {
        false
    }
}

impl Downstream for LazySocket {
    fn reset(&mut self) {
        self.register().map(|socket| reset_on_close(socket.tcp())).unwrap_or_default();
    }

    async fn wait_delivered(&mut self, worker: &Worker, timer: &Timer) {
        if let Ok(stream) = self.register() {
            linger::wait_delivered(worker, timer, stream).await;
        }
    }

    fn unacked_bytes(&self) -> u32 {
        self.register().map_or(0, linger::undelivered)
    }

    fn into_stream(self) -> Option<Stream> {
        self.into_registered().ok().map(Stream::Plain)
    }

    fn into_std(self) -> io::Result<std::net::TcpStream> {
        self.into_std()
    }

    fn poll_send_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered().map_or(Poll::Ready(Ok(())), |socket| socket.poll_send_queued(cx))
    }

    fn prepare_to_deregister(&self) -> bool {
        self.registered().is_none_or(BatchedSocket::prepare_to_deregister)
    }

    fn needs_shutdown(&self) -> bool {
        self.registered().is_some_and(|socket| socket.flushed().is_err())
    }
}

impl Downstream for Stream {
    fn reset(&mut self) {
        reset_on_close(self.tcp());
    }

    fn wait_delivered(&mut self, worker: &Worker, timer: &Timer) -> impl Future<Output = ()> {
        linger::flush_and_wait_delivered(worker, timer, self)
    }

    fn unacked_bytes(&self) -> u32 {
        linger::undelivered(self.socket())
    }

    fn into_stream(self) -> Option<Stream> {
        Some(self)
    }

    fn poll_send_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self).poll_flush(cx))?;
        self.socket().poll_send_queued(cx)
    }

    fn needs_shutdown(&self) -> bool {
        matches!(self, Stream::Tls(_)) || self.socket().flushed().is_err()
    }
}

/// How a client connection is to be closed after its last HTTP request, or whether it stays open as an idle connection,
/// a tunnel or an HTTP/2 connection.
pub(crate) enum CloseAction {
    /// Perform a lingering close of the client connection, so that a TCP reset cannot discard the last response.
    Linger,
    /// Close the client connection immediately: the client will send nothing more, so no TCP reset can discard the last
    /// response.
    Immediate,
    /// Send the given response, then perform a lingering close of the client connection, as with
    /// [`CloseAction::Linger`].
    Respond(Bytes),
    /// Close the client connection because its idle timeout has expired. This happens immediately, unless the last
    /// response is still in transit.
    Idle,
    /// The idle keep-alive connection is not closed, but stays open without a task until it is needed again (see the
    /// `parking` module).
    Park,
    /// Close the client connection immediately with a reset.
    Reset(CloseReason),
    /// Reset the client connection once the response bytes sent so far are delivered: a truncated response must not
    /// look complete.
    ResetAfterDelivery,
    /// The client connection stays open and becomes a tunnel that only relays bytes.
    Tunnel(Box<Tunnel>),
    /// The connection stays open and is served as HTTP/2, because the client's first bytes were the HTTP/2 preface.
    Http2,
}

/// A connection that has switched protocols (101, or a 2xx to CONNECT), and from now on only relays bytes.
pub(crate) struct Tunnel {
    pub(crate) upstream: UpstreamIo,
    /// Bytes that the upstream server sent immediately after the response head that opened the tunnel, and that must
    /// still be relayed to the client.
    pub(crate) buffered_upstream: Bytes,
    /// Idle timeout of the tunnel that the HTTP connection becomes after a protocol upgrade or CONNECT.
    pub(crate) idle_timeout: Duration,
    pub(crate) generation_guard: GenerationGuard,
    pub(crate) in_flight: InFlight,
    /// Set if the pool closes the sessions of a target that traffic leaves.
    pub(crate) health: Option<crate::tcp::TargetHealth>,
    /// A guard that counts the upstream connection as open. `None` for a multiplexed connection, which is counted once
    /// rather than per tunnel.
    pub(crate) active: Option<UpstreamGuard>,
    /// The request's access log record, which is completed when the tunnel closes.
    pub(crate) log_record: Option<Box<RecordBuilder>>,
    /// The request's filters, which may close the tunnel and are notified of its end.
    pub(crate) filter_chain: Option<Box<super::filter::FilterChain>>,
}

/// The state of one HTTP client connection. While idle, it holds no reference to a config generation, so old
/// generations can be freed.
pub(crate) struct Connection<C> {
    pub(crate) io: C,
    pub(crate) read_buf: ReadBuffer,
    pub(crate) worker: Rc<HttpWorker>,
    pub(crate) listener: ListenerRef,
    pub(crate) deadline: Deadline,
    /// The client's address and whether it uses TLS. Determined again for each request behind a trusted proxy.
    pub(crate) client_info: ClientInfo,
    /// Metrics of the app that served the most recent request on this client connection.
    pub(crate) metrics: Rc<AppMetrics>,
    /// Upstream connections on which this client has logged in with NTLM or Negotiate.
    pub(crate) private_conns: PrivateConnections,
    /// Counts the current request against the connection limits, if a trusted proxy has forwarded it.
    pub(super) forwarded_permit: Option<Box<ConnectionPermits>>,
    /// How many bytes were received for a request whose app is not known yet.
    pub(super) uncounted_bytes: usize,
    /// How long the connection may stay idle between two requests; zero = no limit.
    idle_timeout: Duration,
    /// Maximum number of requests on this connection; 0 = no limit.
    pub(super) requests_max: u32,
    /// How many bytes of an incomplete request head have already been scanned for its end.
    scanned: usize,
    /// How many requests have been read on this connection.
    pub(super) requests: u32,
    /// Whether the idle timeout of this connection has been shortened because the node is shutting down.
    is_draining: bool,
    /// A random position in the order in which connections are drained at shutdown, so that they do not all close at once.
    pub(super) drain_order: u16,
}

impl<C: Downstream> Connection<C> {
    pub(crate) fn new(
        io: C,
        worker: Rc<HttpWorker>,
        listener: ListenerRef,
        worker_config: &WorkerConfig,
        client_info: ClientInfo,
    ) -> Connection<C> {
        let mut connection = Connection::with_deadline(
            io,
            Deadline::new(&worker.clock),
            worker,
            listener,
            worker_config,
            client_info,
        );
        connection.track_client();
        // A client that preconnects and then sends nothing is disconnected without a response.
        connection.start_head_timeout(TimeoutKind::NextRequest);
        connection
    }

    /// Creates the state of a client connection without starting the timeout for the first request head. Used for
    /// HTTP/2 streams, whose requests are read elsewhere, and for parked connections (idle, without a task).
    pub(crate) fn with_deadline(
        io: C,
        deadline: Deadline,
        worker: Rc<HttpWorker>,
        listener: ListenerRef,
        worker_config: &WorkerConfig,
        client_info: ClientInfo,
    ) -> Connection<C> {
        let drain_order = u16::try_from(worker.random() >> 48).unwrap_or(0);
        let mut connection = Connection {
            io,
            read_buf: ReadBuffer::default(),
            deadline,
            worker,
            listener,
            client_info,
            metrics: Rc::clone(&worker_config.app_metrics),
            private_conns: PrivateConnections::default(),
            forwarded_permit: None,
            uncounted_bytes: 0,
            idle_timeout: Duration::ZERO,
            requests_max: 0,
            scanned: 0,
            requests: 0,
            is_draining: false,
            drain_order,
        };
        connection.apply_config(worker_config);
        connection
    }

    /// Serves HTTP requests until the client connection is to be closed or handed off.
    pub(crate) async fn run(&mut self) -> CloseAction {
        loop {
            let mut bufs = match poll_fn(|cx| self.poll_request(cx)).await {
                Ok(bufs) => bufs,
                Err(close) => return close,
            };
            // Boxed, so that an idle connection does not store this future. Reallocating memory that was just freed is
            // nearly free, but 900 bytes for each of 50,000 connections add up.
            // With the allocation first, the future is built in place instead of copied.
            let keep_alive =
                Box::into_pin(Box::write(Box::new_uninit(), serve_request(self, &mut bufs))).await;
            self.worker.request_buffers.put(bufs);
            self.forwarded_permit
                .take_if(|_| !matches!(keep_alive, KeepAlive::Close(CloseAction::Tunnel(_))));
            match keep_alive {
                KeepAlive::Reuse => {
                    self.enter_idle();
                    if self.requests == 1
                        && self.read_buf.is_empty()
                        && self.may_park()
                        && parking::should_park_eagerly(&self.worker)
                        && self.io.prepare_to_deregister()
                    {
                        return CloseAction::Park;
                    }
                }
                KeepAlive::Close(close) => {
                    if self.requests == 1 && matches!(close, CloseAction::Immediate) {
                        self.listener.port.single_request_connections.update(|brief| brief.saturating_add(1));
                    }
                    return close;
                }
            }
        }
    }

    /// Whether the client should use another connection for new requests, because the node is draining or the app's
    /// listener is closing.
    pub(crate) fn should_close(&self) -> bool {
        let is_closing = || self.listener.binding.current_config(&self.worker).shared.closing;
        self.worker.should_drain(self.drain_order)
            || self.listener.binding.shared.is_draining()
            || is_closing()
    }

    /// Counts a request on this client connection, and returns `true` if it is the last one that the per-connection
    /// request limit allows. Always returns `false` for HTTP/2 and HTTP/3, which enforce that limit elsewhere.
    pub(crate) fn count_request(&mut self) -> bool {
        self.requests += 1;
        self.metrics.started.inc();
        if !C::IS_FRAMED && self.requests == 1 {
            self.count_session();
        }
        !C::IS_FRAMED && self.requests_max != 0 && self.requests >= self.requests_max
    }

    /// Counts the client's connection as a session, which it becomes with its first request.
    pub(super) fn count_session(&self) {
        self.metrics.sessions.inc();
    }

    /// Applies the timeouts, limits and metrics of the selected config generation to this client connection.
    pub(super) fn apply_config(&mut self, worker_config: &WorkerConfig) {
        let config = &worker_config.local.generation.config;
        self.idle_timeout = config.timeouts.idle;
        self.requests_max = config.limits.max_requests_per_connection;
        if !Rc::ptr_eq(&self.metrics, &worker_config.app_metrics) {
            self.metrics = Rc::clone(&worker_config.app_metrics);
        }
    }

    /// Registers the connection's client, so that the connection is closed if that client is banned.
    fn track_client(&self) {
        self.worker.bans.track(&self.deadline.timer, self.listener.client(&self.client_info));
    }

    fn enter_idle(&mut self) {
        if self.client_info.is_peer_trusted() {
            // The next request may be that of another client.
            self.deadline.timer.set_client(None);
        }
        self.read_buf.release_if_empty(&self.worker.buffers);
        self.deadline.timer.set_generation(0);
        self.is_draining = self.worker.should_drain(self.drain_order);
        let idle = if self.is_draining { self.worker.drain_idle_timeout() } else { self.idle_timeout };
        let wait = if self.may_park() { parking::PARK_AFTER } else { idle };
        self.deadline.start_limited(&self.worker.clock, TimeoutKind::NextRequest, wait, idle);
    }

    fn may_park(&self) -> bool {
        !self.is_draining
            && self.io.is_plain_tcp()
            && (self.idle_timeout.is_zero() || self.idle_timeout > parking::PARK_AFTER)
    }

    /// Restores the state of an idle keep-alive connection that was parked (kept open without a task). `idle_until` is
    /// when its idle timeout expires, in milliseconds of the worker's clock.
    pub(super) fn resume(&mut self, requests: u32, drain_order: u16, idle_until: u64) {
        (self.requests, self.drain_order) = (requests, drain_order);
        self.track_client();
        self.deadline.set_hard_deadline(idle_until);
        self.deadline.start(&self.worker.clock, TimeoutKind::NextRequest, parking::PARK_AFTER);
    }

    fn start_head_timeout(&mut self, kind: TimeoutKind) {
        let timeout = self.port_limits().head_timeout;
        // The hard deadline equals the timeout, so a head that trickles in does not get more time with each byte.
        self.deadline.start_limited(&self.worker.clock, kind, timeout, timeout);
    }

    fn port_limits(&self) -> PortLimits {
        self.listener.port.limits(&self.worker)
    }

    /// Reads until a request head is complete.
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<Box<RequestBuffers>, CloseAction>> {
        // The node is stopping, and this idle connection still has its usual idle timeout: shorten it.
        if self.deadline.kind() == TimeoutKind::NextRequest
            && self.worker.should_drain(self.drain_order)
            && !self.is_draining
        {
            self.enter_idle();
        }
        loop {
            if !self.read_buf.is_empty() {
                match self.parse_head() {
                    Ok(Some(bufs)) => return Poll::Ready(Ok(bufs)),
                    Ok(None) => {}
                    Err(malformed) => return Poll::Ready(Err(self.reject_malformed(malformed))),
                }
                if self.deadline.kind() == TimeoutKind::NextRequest {
                    self.start_head_timeout(TimeoutKind::Head);
                }
            }
            let Connection { io, read_buf, worker, .. } = self;
            match io.poll_fill(cx, read_buf, &worker.buffers, usize::MAX) {
                Poll::Ready(Ok(n)) if n > 0 => self.uncounted_bytes += n,
                // Between requests, a client may half-close the connection and still read the last response.
                Poll::Ready(ended)
                    if self.read_buf.is_empty()
                        && DisconnectWatch::from_last_read(&ended).is_half_closed() =>
                {
                    return Poll::Ready(Err(CloseAction::Immediate));
                }
                Poll::Ready(Ok(_) | Err(_)) => {
                    return Poll::Ready(Err(CloseAction::Reset(CloseReason::ClientReset)));
                }
                Poll::Pending => break,
            }
        }
        loop {
            let expired = ready!(self.deadline.poll_expired(&self.worker.clock, cx));
            match self.on_timeout(expired) {
                CloseAction::Park if !self.io.prepare_to_deregister() => {
                    self.deadline.start(&self.worker.clock, TimeoutKind::NextRequest, parking::PARK_AFTER);
                }
                close => return Poll::Ready(Err(close)),
            }
        }
    }

    /// Parses and consumes a request head from the read buffer. `None`: the head is not complete yet.
    fn parse_head(&mut self) -> Result<Option<Box<RequestBuffers>>, MalformedHead> {
        let max = self.port_limits().head_bytes_max;
        let bytes = self.read_buf.bytes();
        if self.scanned > 0 && !may_be_complete(bytes, self.scanned) {
            check_partial(bytes, max)?;
        } else {
            let mut bufs = self.worker.request_buffers.take();
            let parsed = bufs.request.parse_request(bytes, max);
            if let Ok(Some(used)) = parsed {
                self.read_buf.consume(used);
                self.scanned = 0;
                return Ok(Some(bufs));
            }
            self.worker.request_buffers.put(bufs);
            parsed?;
        }
        self.scanned = bytes.len();
        if self.read_buf.is_full() {
            self.read_buf.grow(max);
        }
        Ok(None)
    }

    /// Decides how to close the client connection after its deadline has expired, depending on which timeout was
    /// running.
    #[cold]
    fn on_timeout(&self, expired: Expiry) -> CloseAction {
        match (expired, self.deadline.kind()) {
            (Expiry::Aborted, _) => CloseAction::Reset(CloseReason::Cut),
            (Expiry::Deadline, TimeoutKind::NextRequest)
                if self.worker.clock.now() < self.deadline.hard_deadline() =>
            {
                CloseAction::Park
            }
            (Expiry::Deadline, TimeoutKind::NextRequest) => {
                self.worker.limit_metrics.keep_alive_idle.inc();
                CloseAction::Idle
            }
            (Expiry::Deadline, TimeoutKind::Head | TimeoutKind::Upstream | TimeoutKind::Body) => {
                self.on_header_timeout()
            }
        }
    }

    /// Counts and logs a request header timeout, and returns how to close the client connection.
    pub(super) fn on_header_timeout(&self) -> CloseAction {
        self.worker.limit_metrics.header_timeout.inc();
        self.log_unparsed(self.app_of_unparsed().as_deref(), 408, Reason::ClientTimeout);
        CloseAction::from(FixedResponse::HEAD_TIMEOUT)
    }

    /// Returns the deadline for receiving a request head, counted from now, in milliseconds of the worker's clock.
    pub(super) fn header_deadline(&self) -> u64 {
        self.worker.clock.after(self.port_limits().head_timeout)
    }

    /// Handles input that fails to parse as an HTTP/1 request: switches to HTTP/2 if it is the HTTP/2 connection
    /// preface, and otherwise rejects it.
    #[cold]
    fn reject_malformed(&self, malformed: MalformedHead) -> CloseAction {
        if self.requests == 0 && self.read_buf.bytes().starts_with(PREFACE_LINE) {
            return CloseAction::Http2;
        }
        self.count_malformed(self.app_of_unparsed().as_deref(), malformed).into()
    }

    /// Counts and logs a request whose head is malformed or too large, and returns the response to it.
    #[cold]
    pub(super) fn count_malformed(
        &self,
        app: Option<&WorkerConfig>,
        malformed: MalformedHead,
    ) -> FixedResponse {
        tracing::debug!(peer = self.client_info.client(), ?malformed, "request refused");
        if let Some(stats) = app.and_then(|app| app.stats.as_ref()).filter(|_| self.requests == 0) {
            stats.record_refusal(Refusal::of_first_head(malformed));
        }
        let response = malformed_head_response(malformed, &self.worker.limit_metrics);
        self.log_unparsed(app, response.status, Reason::BadRequest);
        response
    }

    /// Writes an access log record for a request whose head could not be parsed or did not arrive in time.
    fn log_unparsed(&self, app: Option<&WorkerConfig>, status: u16, reason: Reason) {
        let port = self.listener.port.listener.port;
        let Some(worker_config) = app else {
            flotilla_net::metrics::port_rejected(port, "request");
            return self.worker.log_request_without_app(port, self.client_info.ip, status);
        };
        worker_config.app_metrics.received_client.add(self.uncounted_bytes as u64);
        worker_config.log_unparsed_request(
            &self.worker,
            &self.client_info,
            port,
            C::VERSION,
            (status, reason),
        );
    }

    /// Counts the head of a request on an HTTP/2 or HTTP/3 stream as received.
    pub(crate) fn count_decoded_head(&mut self, request: &Head) {
        self.uncounted_bytes += request.len();
    }
}

/// Counts an HTTP request with a malformed request line or headers in the metrics, and returns the error response for
/// it.
pub(crate) fn malformed_head_response(error: MalformedHead, limits: &LimitMetrics) -> FixedResponse {
    let limit = match error {
        MalformedHead::RequestLineTooLong => &limits.request_line,
        MalformedHead::HeadTooLarge => &limits.header_bytes,
        MalformedHead::TooManyHeaders => &limits.header_fields,
        MalformedHead::Syntax
        | MalformedHead::BareLineFeed
        | MalformedHead::TooManyEmptyLines
        | MalformedHead::InvalidTarget => &limits.framing,
    };
    limit.inc();
    FixedResponse::for_malformed_head(error)
}

impl From<FixedResponse> for CloseAction {
    #[cold]
    fn from(response: FixedResponse) -> CloseAction {
        CloseAction::Respond(response.to_bytes())
    }
}
