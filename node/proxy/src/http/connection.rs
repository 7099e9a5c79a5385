//! One client connection: reads the heads of its requests, and keeps its state between requests.

use std::{
    future::poll_fn,
    io,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;

use super::{
    FORBIDDEN,
    body::BodyIo,
    deadline::{Deadline, TimeoutKind},
    disconnect::DisconnectWatch,
    forward::{KeepAlive, RequestBuffers, serve_request},
    head::{Head, MalformedHead, check_partial, may_be_complete},
    headers::{self, ClientInfo},
    parking,
    read_buf::ReadBuffer,
    upstream::PrivateConnections,
    upstream_conn::UpstreamIo,
};
use crate::{
    generation::{
        session::{CloseReason, reset_on_close},
        state::{GenerationGuard, WorkerConfig},
    },
    log::{Reason, RecordBuilder},
    metrics::{AppMetrics, LimitMetrics},
    port::ListenerRef,
    tcp::{UpstreamGuard, linger, socket::LazySocket, stream::Stream},
    upstream::conn_pool::InFlight,
    worker::{
        Worker,
        clock::{Expiry, Timer},
    },
};

/// How long a client may take to send the head of a request, unless the app sets `request_header`. Counted from accept,
/// or from the first byte of a later head.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest request line and fields together, in bytes, unless the app sets `max_header_bytes`.
const HEADER_BYTES_MAX: usize = 64 * 1024;

/// The first line of the HTTP/2 preface. No request in HTTP/1.1 can begin like this (RFC 9113 §3.4).
const PREFACE_LINE: &[u8] = b"PRI * HTTP/2.0";

/// The transport of a client: a TCP socket, a TLS session, or one stream of an HTTP/2 or HTTP/3 connection.
pub(crate) trait Downstream: BodyIo {
    /// Whether heads are handed over with [`Downstream::send_head`] instead of being written as text. The same as
    /// [`BodyIo::is_framed`], for the whole type.
    const IS_FRAMED: bool = false;
    /// Name of the protocol in logs. `None`: each request says whether it is HTTP/1.0 or HTTP/1.1.
    const VERSION: Option<&'static str> = None;
    /// Sends the head of a response. `is_whole`: the response has no body.
    fn send_head(&mut self, _: &Head, _: bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Tells the client to send the body of its request (`100 Continue`).
    fn send_continue(&mut self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Sends a whole response that was written as text.
    fn send_raw_response(&mut self, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Decides where the large future lives that ends with the head of a response: by default inside the task.
    fn maybe_box<F: Future>(future: F) -> impl Future<Output = F::Output> {
        future
    }
    /// Makes sure that the connection ends with a reset, so that a cut response cannot be taken for a complete one.
    fn reset(&mut self);
    /// Waits until the client has received everything that was sent, so that a reset no longer destroys any of it.
    fn wait_delivered(&mut self, worker: &Worker, timer: &Timer) -> impl Future<Output = ()>;
    /// Returns the number of bytes that wait in a socket of its own for the client's acknowledgement.
    fn unacked_bytes(&self) -> u32 {
        0
    }
    /// The bare byte stream, for another protocol. `None` where no other protocol can follow.
    fn into_stream(self) -> Option<Stream>;
    /// The socket of a connection without TLS, which the runtime does not watch any more.
    fn into_std(self) -> io::Result<std::net::TcpStream>
    where
        Self: Sized,
    {
        match self.into_stream() {
            Some(Stream::Plain(stream)) => stream.into_std(),
            Some(Stream::Tls(_)) | None => Err(io::ErrorKind::Unsupported.into()),
        }
    }
    /// Whether the end of the connection needs a message of its own. TLS has one, and may also hold back bytes until
    /// then.
    fn needs_shutdown(&self) -> bool {
        false
    }
}

impl Downstream for LazySocket {
    fn reset(&mut self) {
        self.register().map(reset_on_close).unwrap_or_default();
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
        self.into_tokio().ok().map(Stream::Plain)
    }

    fn into_std(self) -> io::Result<std::net::TcpStream> {
        self.into_std()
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
        linger::undelivered(self.tcp())
    }

    fn into_stream(self) -> Option<Stream> {
        Some(self)
    }

    fn needs_shutdown(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }
}

/// How a connection is to be closed, or what becomes of it instead.
pub(crate) enum CloseAction {
    /// Close so that the last answer can arrive.
    Linger,
    /// Close now: the client has said that it sends no more, so no reset can destroy the last answer.
    Immediate,
    /// Send this answer, then close as with [`CloseAction::Linger`].
    Respond(Bytes),
    /// The connection was idle for too long. Close at once, unless the last response is still on its way.
    Idle,
    /// Do not close: the connection is idle and goes on without a task, see `parking`.
    Park,
    /// Reset the connection at once.
    Reset(CloseReason),
    /// Reset the connection once everything sent so far has arrived: a response broke off and must not look complete.
    ResetAfterDelivery,
    /// Do not close: the connection becomes a tunnel.
    Tunnel(Box<Tunnel>),
    /// Do not close: the client speaks HTTP/2, and has sent nothing else before.
    Http2,
}

/// A connection that switched protocols (101, or a 2xx to CONNECT): from now on only bytes are carried.
pub(crate) struct Tunnel {
    pub(crate) upstream: UpstreamIo,
    /// Bytes that the endpoint sent right behind the head of its response.
    pub(crate) buffered_upstream: Bytes,
    /// How long the tunnel may stay without a byte before it is closed.
    pub(crate) idle_timeout: Duration,
    pub(crate) generation_guard: GenerationGuard,
    pub(crate) in_flight: InFlight,
    /// Counts the connection as open. `None`: requests share it, and it is counted once.
    pub(crate) active: Option<UpstreamGuard>,
    /// The record of the request for the log, which ends with the tunnel.
    pub(crate) log_record: Option<Box<RecordBuilder>>,
}

/// The state of one client connection. An idle connection keeps no generation alive.
pub(crate) struct Connection<C> {
    pub(crate) io: C,
    pub(crate) read_buf: ReadBuffer,
    pub(crate) worker: Rc<Worker>,
    pub(crate) listener: ListenerRef,
    pub(crate) deadline: Deadline,
    /// The client's address, and whether it speaks TLS. Read anew for each request if a trusted proxy is in front.
    pub(crate) client_info: ClientInfo,
    /// Counters of the app that took the latest request.
    pub(crate) metrics: Rc<AppMetrics>,
    /// Upstream connections on which this client has logged in with NTLM or Negotiate.
    pub(crate) private_conns: PrivateConnections,
    /// How long the connection may stay idle between two requests; zero = no limit.
    idle_timeout: Duration,
    /// How long the head of a request may take.
    header_timeout: Duration,
    /// Largest head of a request, in bytes.
    header_bytes_max: usize,
    /// Longest request line, in bytes.
    line_bytes_max: u16,
    /// Most header fields of a request.
    headers_max: u8,
    /// Most requests on this connection; 0 = no limit.
    pub(super) requests_max: u32,
    /// How many bytes of an unfinished head were searched for its end already.
    scanned: usize,
    /// Requests read so far.
    pub(super) requests: u32,
    /// Whether the node is stopping and the time this connection may be idle was shortened for that.
    is_draining: bool,
    /// A random place in the order in which connections are asked to close when the node stops, so that they do not all
    /// go at once.
    pub(super) drain_order: u16,
}

impl<C: Downstream> Connection<C> {
    pub(crate) fn new(
        io: C,
        worker: Rc<Worker>,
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
        // A client that connects ahead of time and then says nothing is closed without an answer.
        connection.deadline.set_hard_deadline(connection.worker.clock.after(connection.header_timeout));
        connection.deadline.start(
            &connection.worker.clock,
            TimeoutKind::NextRequest,
            connection.header_timeout,
        );
        connection
    }

    /// Creates a connection without starting the timeout for the first head: for HTTP/2 streams, whose requests are
    /// read elsewhere, and for parked connections.
    pub(crate) fn with_deadline(
        io: C,
        deadline: Deadline,
        worker: Rc<Worker>,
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
            idle_timeout: Duration::ZERO,
            header_timeout: Duration::ZERO,
            header_bytes_max: 0,
            line_bytes_max: 0,
            headers_max: 0,
            requests_max: 0,
            scanned: 0,
            requests: 0,
            is_draining: false,
            drain_order,
        };
        connection.apply_config(worker_config);
        connection
    }

    /// Answers requests until there are no more. `first`: a request that was read already.
    pub(crate) async fn run(&mut self, mut first: Option<Box<RequestBuffers>>) -> CloseAction {
        loop {
            let mut bufs = match first.take() {
                Some(bufs) => bufs,
                None => match poll_fn(|cx| self.poll_request(cx)).await {
                    Ok(bufs) => bufs,
                    Err(close) => return close,
                },
            };
            // On the heap, so that an idle connection does not carry it: allocating again what was freed a moment ago
            // costs next to nothing, but 900 bytes for each of 50,000 connections do.
            let keep_alive = Box::pin(serve_request(self, &mut bufs)).await;
            self.worker.request_buffers.put(bufs);
            match keep_alive {
                KeepAlive::Reuse => {
                    self.enter_idle();
                    if self.requests == 1
                        && self.read_buf.is_empty()
                        && self.may_park()
                        && parking::should_park_eagerly(&self.worker)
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

    /// Chooses the app and the generation for a request. `Err`: no app takes it, and this is how to close.
    pub(crate) fn select_app(&mut self, request: &Head) -> Result<Rc<WorkerConfig>, CloseAction> {
        if let Some(challenge_response) = self.worker.shared.acme_challenges.http_response(request) {
            return Err(CloseAction::Respond(challenge_response));
        }
        let worker_config = match self.listener.port.exclusive() {
            Some(binding) => {
                let worker_config = binding.choose_for_request(&self.worker, &mut self.client_info, request);
                self.listener.binding = binding;
                worker_config
            }
            None => self.select_app_by_host(request)?,
        };
        if self
            .listener
            .tls
            .as_ref()
            .is_some_and(|client| !client.is_admitted(&self.listener.binding.shared, &worker_config.shared))
        {
            worker_config.local.metrics.rejected_access.inc();
            // RFC 9110 §15.5.20: a connection that is made for this host may be admitted.
            return Err(CloseAction::Respond(Bytes::from_static(MISDIRECTED)));
        }
        self.apply_config(&worker_config);
        Ok(worker_config)
    }

    /// Chooses the app by the request's host, on a port that several apps share.
    #[cold]
    fn select_app_by_host(&mut self, request: &Head) -> Result<Rc<WorkerConfig>, CloseAction> {
        let Some(binding) = self.listener.port.for_host(Some(headers::host_of(request))) else {
            self.worker.limit_metrics.unclaimed_host.inc();
            // RFC 9110 §15.5.20: with TLS, another connection that asks for another name may reach that host.
            let response = if self.client_info.is_secure { MISDIRECTED } else { NOT_FOUND };
            return Err(CloseAction::Respond(Bytes::from_static(response)));
        };
        let worker_config = binding.choose_for_request(&self.worker, &mut self.client_info, request);
        if worker_config
            .shared
            .access_rules
            .as_ref()
            .is_some_and(|entry_rules| !entry_rules.allows(self.client_info.ip))
        {
            worker_config.local.metrics.rejected_access.inc();
            worker_config.stats.iter().for_each(|stats| stats.record_rejected());
            return Err(CloseAction::Respond(Bytes::from_static(FORBIDDEN)));
        }
        self.listener.binding = binding;
        Ok(worker_config)
    }

    /// Whether new requests should use another connection, because the node or this app is closing.
    pub(crate) fn should_close(&self) -> bool {
        let is_closing = || self.listener.binding.current_config(&self.worker).shared.closing;
        self.worker.should_drain(self.drain_order) || is_closing()
    }

    /// Counts a request. True if it is the last one that this connection may carry. The limit of HTTP/2 and HTTP/3 is
    /// enforced by their sessions.
    pub(crate) fn count_request(&mut self) -> bool {
        self.requests += 1;
        self.metrics.started.inc();
        !C::IS_FRAMED && self.requests_max != 0 && self.requests >= self.requests_max
    }

    /// Takes over the timeouts, limits and counters of the chosen generation.
    fn apply_config(&mut self, worker_config: &WorkerConfig) {
        let config = &worker_config.local.generation.config;
        let header = config.timeouts.request_header;
        self.idle_timeout = config.timeouts.idle;
        self.header_timeout = if header.is_zero() { HEADER_TIMEOUT } else { header };
        self.header_bytes_max = match config.limits.max_header_bytes {
            0 => HEADER_BYTES_MAX,
            bytes => bytes,
        };
        self.line_bytes_max = config.limits.max_request_line_bytes;
        self.headers_max = config.limits.max_header_fields;
        self.requests_max = config.limits.max_requests_per_connection;
        if !Rc::ptr_eq(&self.metrics, &worker_config.app_metrics) {
            self.metrics = Rc::clone(&worker_config.app_metrics);
        }
    }

    fn enter_idle(&mut self) {
        self.read_buf.release_if_empty(&self.worker.buffers);
        self.deadline.timer.set_generation(0);
        self.is_draining = self.worker.should_drain(self.drain_order);
        let idle = if self.is_draining { self.worker.drain_idle_timeout() } else { self.idle_timeout };
        self.deadline.set_hard_deadline(self.worker.clock.after(idle));
        let wait = if self.may_park() { parking::PARK_AFTER } else { idle };
        self.deadline.start(&self.worker.clock, TimeoutKind::NextRequest, wait);
    }

    fn may_park(&self) -> bool {
        !self.is_draining
            && self.io.is_plain_tcp()
            && (self.idle_timeout.is_zero() || self.idle_timeout > parking::PARK_AFTER)
    }

    /// Restores the state of a connection that was parked. `idle_until`: when it has been idle for too long, in
    /// milliseconds of the worker's clock.
    pub(super) fn resume(&mut self, requests: u32, drain_order: u16, idle_until: u64) {
        (self.requests, self.drain_order) = (requests, drain_order);
        self.deadline.set_hard_deadline(idle_until);
        self.deadline.start(&self.worker.clock, TimeoutKind::NextRequest, parking::PARK_AFTER);
    }

    fn enter_head(&mut self) {
        // Bound and window are the same, so a head that trickles in does not get more time for each byte.
        self.deadline.set_hard_deadline(self.worker.clock.after(self.header_timeout));
        self.deadline.start(&self.worker.clock, TimeoutKind::Head, self.header_timeout);
    }

    /// Reads until the head of a request is whole.
    pub(super) fn poll_request(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Box<RequestBuffers>, CloseAction>> {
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
                    self.enter_head();
                }
            }
            let Connection { io, read_buf, worker, .. } = self;
            match read_buf.poll_fill(cx, &worker.buffers, io) {
                Poll::Ready(Ok(n)) if n > 0 => self.metrics.received_client.add(n as u64),
                // Between two requests a client may end its side of the connection and still read the last answer.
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
        self.deadline.poll_expired(&self.worker.clock, cx).map(|expired| Err(self.on_timeout(expired)))
    }

    /// Takes a request head off the front of the bytes read so far. `None`: the head is not complete yet.
    fn parse_head(&mut self) -> Result<Option<Box<RequestBuffers>>, MalformedHead> {
        let max = self.header_bytes_max;
        let bytes = self.read_buf.bytes();
        if self.scanned > 0 && !may_be_complete(bytes, self.scanned) {
            check_partial(bytes, max)?;
        } else {
            let mut bufs = self.worker.request_buffers.take();
            let parsed = bufs.request.parse_request(bytes, max);
            if let Ok(Some(used)) = parsed {
                bufs.request.check_size(self.line_bytes_max, self.headers_max)?;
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

    /// Decides what a passed deadline means, from what the connection waits for.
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

    /// Counts a request whose head came too slowly, and returns how to close.
    pub(super) fn on_header_timeout(&self) -> CloseAction {
        self.worker.limit_metrics.header_timeout.inc();
        self.log_unparsed(408, Reason::ClientTimeout);
        CloseAction::Respond(Bytes::from_static(TIMED_OUT))
    }

    /// Returns when the head of a request that begins now must be complete, in milliseconds of the worker's clock.
    pub(super) fn header_deadline(&self) -> u64 {
        self.worker.clock.after(self.header_timeout)
    }

    /// Answers a malformed request, or switches to HTTP/2 if it is the HTTP/2 preface.
    fn reject_malformed(&self, malformed: MalformedHead) -> CloseAction {
        if self.requests == 0 && self.read_buf.bytes().starts_with(PREFACE_LINE) {
            return CloseAction::Http2;
        }
        tracing::debug!(peer = self.client_info.client(), ?malformed, "request refused");
        if self.requests == 0 {
            let worker_config = self.listener.binding.choose(&self.worker, self.client_info.split_key());
            worker_config.stats.iter().for_each(|stats| stats.record_rejected());
        }
        let response = malformed.error_response(&self.worker.limit_metrics);
        self.log_unparsed(parse_status(response), Reason::BadRequest);
        CloseAction::Respond(Bytes::from_static(response))
    }

    /// Records a request whose head was not read to its end.
    fn log_unparsed(&self, status: u16, reason: Reason) {
        let worker_config = self.listener.binding.choose(&self.worker, self.client_info.split_key());
        let port = self.listener.port.listener.port;
        RecordBuilder::log_unparsed_request(
            &self.worker,
            &worker_config,
            &self.client_info,
            port,
            C::VERSION,
            (status, reason),
        );
    }

    /// Takes over the head of a request that came as a list of fields, from HTTP/2 or HTTP/3.
    pub(crate) fn head_from_parts(
        &self,
        request_parts: &http::request::Parts,
        end_stream: bool,
        request: &mut Head,
    ) -> Result<(), MalformedHead> {
        request.set_request_parts(request_parts, end_stream, self.header_bytes_max)?;
        self.accept_decoded_head(request)
    }

    /// Takes over the head of a request that was read elsewhere.
    pub(crate) fn accept_decoded_head(&self, request: &Head) -> Result<(), MalformedHead> {
        if request.len() > self.header_bytes_max {
            return Err(MalformedHead::HeadTooLarge);
        }
        request.check_size(self.line_bytes_max, self.headers_max)?;
        self.metrics.received_client.add(request.len() as u64);
        Ok(())
    }
}

impl MalformedHead {
    /// The answer to send for a malformed head. Counts it under the limit that it broke.
    pub(crate) fn error_response(self, limits: &LimitMetrics) -> &'static [u8] {
        let (limit, response) = match self {
            MalformedHead::RequestLineTooLong => (&limits.request_line, URI_TOO_LONG),
            MalformedHead::HeadTooLarge => (&limits.header_bytes, HEADER_TOO_LARGE),
            MalformedHead::TooManyHeaders => (&limits.header_fields, HEADER_TOO_LARGE),
            MalformedHead::Syntax
            | MalformedHead::BareLineFeed
            | MalformedHead::TooManyEmptyLines
            | MalformedHead::InvalidTarget => (&limits.framing, BAD_REQUEST),
        };
        limit.inc();
        response
    }
}

/// The status of a response as text.
fn parse_status(response: &[u8]) -> u16 {
    let digits = response.iter().skip(b"HTTP/1.1 ".len()).take(3);
    digits.fold(0, |status, digit| status * 10 + u16::from(digit - b'0'))
}

const BAD_REQUEST: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 18\r\n\
    Connection: close\r\n\r\nmalformed request\n";
const NOT_FOUND: &[u8] = b"HTTP/1.1 404 Not Found\r\nContent-Type: text/plain\r\nContent-Length: 13\r\n\
    Connection: close\r\n\r\nno such host\n";
const MISDIRECTED: &[u8] =
    b"HTTP/1.1 421 Misdirected Request\r\nContent-Type: text/plain\r\nContent-Length: 13\r\n\
    Connection: close\r\n\r\nno such host\n";
const TIMED_OUT: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nContent-Type: text/plain\r\nContent-Length: 27\r\n\
    Connection: close\r\n\r\nrequest head came too slow\n";
const URI_TOO_LONG: &[u8] =
    b"HTTP/1.1 414 URI Too Long\r\nContent-Type: text/plain\r\nContent-Length: 22\r\n\
    Connection: close\r\n\r\nrequest line too long\n";
const HEADER_TOO_LARGE: &[u8] =
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nContent-Type: text/plain\r\n\
    Content-Length: 24\r\nConnection: close\r\n\r\nheader fields too large\n";
