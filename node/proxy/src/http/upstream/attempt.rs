//! A single upstream attempt: sends the request on a connection and waits for the response head.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
    time::Duration,
};

use flotilla_http::{
    h2::client::HeadError,
    head::{Head, KnownHeader},
};
use flotilla_net::{body_io::BodyIo as _, metrics::AppMetrics, runtime::clock::Expiry};
use flotilla_rules::headers;
use flotilla_spec::UpstreamProtocol;

use super::{AttemptError, RequestSource, UploadState, UpstreamRequest};
use crate::{
    access_log::{AttemptLog, trace},
    http::{
        body::{MessageWriter, TransferError},
        deadline::{Deadline, TimeoutKind},
        splice,
    },
    policy::Policy,
    tcp::linger::undelivered,
    upstream::{
        conn::{UpstreamConn, UpstreamIo},
        conn_pool::LocalEndpoint,
    },
    worker::{Worker, generation::WorkerConfig},
};

/// How long to wait for an endpoint's `100 Continue`. Then the body is sent anyway (RFC 9110 §10.1.1).
const EXPECT_WAIT: Duration = Duration::from_secs(1);
/// Maximum total size of the interim (1xx) responses that may precede the final response, in bytes (RFC 9110 §15.2).
/// They have to be buffered if the client does not read them. The limit is a size rather than a count, because a long
/// operation may send `102 Processing` every few seconds.
const INTERIM_BYTES_MAX: usize = 256 * 1024;
/// The fixed overhead, in bytes, that each interim (1xx) response adds to the size of its headers when counted against
/// the limit on interim responses.
const INTERIM_OVERHEAD: usize = 32;
/// How long sending a request body to an endpoint may stall before the request fails with 504.
const SEND_TIMEOUT: Duration = Duration::from_secs(55);
/// When to check that the endpoint's host has acknowledged a request, in milliseconds. Until it has, the kernel sends no
/// keepalive probes. `TCP_USER_TIMEOUT` would cover this, but overrides their count (tcp(7)).
const ACK_CHECK_MILLIS: u64 = 5_000;

struct Attempt<'a, F> {
    worker: &'a Worker,
    metrics: &'a AppMetrics,
    deadline: &'a mut Deadline,
    source: &'a mut F,
    conn: &'a mut UpstreamConn,
    request_writer: &'a mut MessageWriter,
    response: &'a mut Head,
    upload: UploadState,
    /// Whether the request has a body that is not fully sent yet.
    has_body: bool,
    /// How many bytes of the request had been written upstream before the current attempt to send it.
    written_before: u64,
    interim_bytes: usize,
    /// Whether a 101 has arrived. The new protocol starts only after the request body (RFC 9110 §7.8).
    is_switching: bool,
    blocker: Blocker,
    policy: &'a Policy,
    is_stream: bool,
    /// When the response timeout expires; 0 until the request is sent.
    response_deadline: u64,
    /// Bytes of the request that were not acknowledged at the last check.
    unacked: u32,
}

/// What the rest of the request body waits for, which decides its timeout and who is blamed for it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blocker {
    Client,
    Filter,
    Endpoint,
}

/// The shorter of two timeouts; zero = no limit.
fn min_timeout(one: Duration, other: Duration) -> Duration {
    match (one, other) {
        (one, Duration::ZERO) => one,
        (Duration::ZERO, other) => other,
        (one, other) => one.min(other),
    }
}

/// Sends the request upstream and reads the response head. Returns how much of the request body had been sent by then.
pub(super) fn send<'a, F: RequestSource>(
    worker: &'a Worker,
    worker_config: &'a WorkerConfig,
    deadline: &'a mut Deadline,
    req: &'a mut UpstreamRequest<'_>,
    (endpoint, required_protocol): (&LocalEndpoint, UpstreamProtocol),
    source: &'a mut F,
    conn: &'a mut UpstreamConn,
) -> impl Future<Output = Result<UploadState, AttemptError>> {
    let policy = req.policy;
    let sends_target_host = worker_config.local.pools[req.pool].config.sends_target_host();
    let metrics = &worker_config.local.metrics;
    let traced = req.attempt_log.inspect(|log| log.record_connected()).filter(|log| log.is_traced());
    if let UpstreamIo::Http1(stream) = &conn.stream {
        // Other requests need the result of each write: to be retried only if nothing was sent, and to release the
        // connection only after the end of the body.
        stream.socket().set_write_batching(req.is_idempotent && !req.has_body);
    }
    let UpstreamRequest { request, request_writer, response, has_body, expects_continue, .. } = req;
    // A gRPC stream may be idle for longer than an upload.
    let is_stream = required_protocol == UpstreamProtocol::Http2;
    let mut attempt = Attempt {
        worker,
        metrics,
        written_before: request_writer.bytes_written(),
        upload: if *expects_continue { UploadState::AwaitingContinue } else { UploadState::Sending },
        has_body: *has_body,
        interim_bytes: 0,
        is_switching: false,
        response_deadline: 0,
        unacked: 0,
        blocker: Blocker::Client,
        policy,
        is_stream,
        deadline,
        source,
        conn,
        request_writer,
        response,
    };
    let replaces_host = sends_target_host && request.method() != b"CONNECT";
    let started = match replaces_host || traced.is_some() {
        true => {
            attempt.start_with_copy(request, endpoint, replaces_host.then(|| endpoint.authority()), traced)
        }
        false => attempt.start(request),
    };
    let mut failure = started.err();
    poll_fn(move |cx| failure.take().map_or_else(|| attempt.poll(cx), |failure| Poll::Ready(Err(failure))))
}

impl<F: RequestSource> Attempt<'_, F> {
    /// Starts an upstream attempt with its own copy of the request head. `host` replaces the `Host` header. If the
    /// request is `traced`, `traceparent` gets the span id of this attempt.
    #[cold]
    fn start_with_copy(
        &mut self,
        request: &Head,
        endpoint: &LocalEndpoint,
        host: Option<&str>,
        traced: Option<&AttemptLog>,
    ) -> Result<(), AttemptError> {
        let mut request = request.clone();
        if let Some(host) = host {
            headers::set_host(&mut request, host);
        }
        let http_version = if self.conn.is_http2() { "2" } else { "1.1" };
        if let Some(attempt_log) = traced
            && let Some(id) =
                attempt_log.record_send(&endpoint.address, http_version, trace::new_span_id(self.worker))
        {
            trace::replace_parent_id(&mut request, attempt_log.server_span_id(), id);
        }
        self.request_writer.replace_request_head(&request);
        self.start(&request)
    }

    #[inline]
    fn start(&mut self, request: &Head) -> Result<(), AttemptError> {
        if let Some(sent) = self.conn.send_http2_head(request, &self.metrics.sent_upstream) {
            sent.map_err(AttemptError::from)?;
            self.source.expect_trailers();
            if self.upload == UploadState::AwaitingContinue {
                // In HTTP/2 an unwanted body costs only the stream, not the connection, so do not wait for `100 Continue`.
                self.upload = UploadState::Sending;
                self.source.send_continue();
            }
        }
        let timeout =
            if self.upload == UploadState::AwaitingContinue { EXPECT_WAIT } else { self.read_timeout() };
        match self.has_body {
            true => self.deadline.start(&self.worker.clock, TimeoutKind::Upstream, timeout),
            false => self.start_response_timeout(),
        }
        self.request_writer.allow_splice(self.has_body && self.conn.stream.is_plain_tcp());
        self.conn.start_request();
        Ok(())
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<UploadState, AttemptError>> {
        loop {
            self.poll_request(cx)?;
            match self.poll_head(cx)? {
                Poll::Ready(true) => {
                    // What follows the head must not inherit the time of the next check for an acknowledgement.
                    self.worker.clock.set(
                        &self.deadline.timer,
                        self.response_deadline.max(self.deadline.timer.deadline()),
                    );
                    return Poll::Ready(Ok(self.upload));
                }
                Poll::Ready(false) => continue,
                Poll::Pending => {}
            }
            if self.upload != UploadState::Sending && self.source.poll_disconnected(cx).is_ready() {
                return Poll::Ready(Err(AttemptError::ClientDisconnected));
            }
            if self.upload == UploadState::Sending
                && self.blocker != Blocker::Client
                && self.source.poll_aborted(cx, &self.worker.clock).is_ready()
            {
                self.conn.stream.reset_on_drop();
                return Poll::Ready(Err(AttemptError::ClientDisconnected));
            }
            let _flushed: Poll<()> = self.source.poll_flush_interim(cx);
            let expired = ready!(self.deadline.poll_expired(&self.worker.clock, cx));
            self.on_timeout(expired)?;
        }
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) -> Result<(), AttemptError> {
        let progress = |this: &Self| this.request_writer.bytes_written() + this.source.bytes_received();
        let before = progress(self);
        let sent = &self.metrics.sent_upstream;
        match self.upload {
            UploadState::AwaitingContinue => {
                if let Poll::Ready(Err(_)) =
                    self.request_writer.poll_write_head(cx, &mut self.conn.stream, sent)
                {
                    self.upload = UploadState::Aborted;
                }
            }
            UploadState::Sending => match splice::poll_send(
                cx,
                &self.worker.pipes,
                self.request_writer,
                self.source,
                &mut self.conn.stream,
                sent,
            ) {
                Poll::Ready(Ok(())) => self.upload = UploadState::Done,
                Poll::Ready(Err(TransferError::Destination)) => self.upload = UploadState::Aborted,
                Poll::Ready(Err(TransferError::Source(error))) => {
                    self.conn.stream.reset_on_drop();
                    return Err(AttemptError::Body(error));
                }
                Poll::Pending => {}
            },
            UploadState::Done | UploadState::Aborted => {}
        }
        if self.has_body {
            match self.upload {
                UploadState::Done | UploadState::Aborted => {
                    self.has_body = false;
                    self.start_response_timeout();
                }
                UploadState::Sending => {
                    let blocker = match self.request_writer.is_blocked(self.source) {
                        true => Blocker::Endpoint,
                        false if self.source.waits_for_filter() => Blocker::Filter,
                        false => Blocker::Client,
                    };
                    if progress(self) != before || blocker != self.blocker {
                        self.blocker = blocker;
                        let timeout = match blocker {
                            Blocker::Endpoint if !self.is_stream => {
                                min_timeout(self.policy.timeouts.effective_response_header(), SEND_TIMEOUT)
                            }
                            Blocker::Filter => self.policy.timeouts.effective_response_header(),
                            Blocker::Client | Blocker::Endpoint => self.read_timeout(),
                        };
                        self.deadline.start(&self.worker.clock, TimeoutKind::Upstream, timeout);
                    }
                }
                UploadState::AwaitingContinue => {}
            }
        }
        Ok(())
    }

    /// Reads a response head from the upstream connection. Returns `true` for the final response, `false` for an
    /// interim (1xx) one.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, AttemptError>> {
        if self.is_switching {
            return if self.upload == UploadState::Sending { Poll::Pending } else { Poll::Ready(Ok(true)) };
        }
        match ready!(self.conn.poll_head(cx, &self.worker.buffers, self.metrics, self.response)) {
            Ok(()) => {}
            Err(HeadError::Stale) if !self.conn.is_http2() => {
                return Poll::Ready(Err(AttemptError::Stale {
                    is_unsent: self.request_writer.bytes_written() == self.written_before,
                }));
            }
            Err(error) => return Poll::Ready(Err(error.into())),
        }
        match self.response.status() {
            100 if self.upload == UploadState::AwaitingContinue => self.start_body(),
            // A target that starts a stream has accepted the request, and may need its body to continue.
            200 if self.upload == UploadState::AwaitingContinue
                && !self.response.has(KnownHeader::ContentLength) =>
            {
                self.start_body();
                return Poll::Ready(Ok(true));
            }
            101 => self.is_switching = true,
            200.. => return Poll::Ready(Ok(true)),
            status => {
                self.interim_bytes += self.response.len() + INTERIM_OVERHEAD;
                if self.interim_bytes > INTERIM_BYTES_MAX {
                    return Poll::Ready(Err(AttemptError::Truncated));
                }
                if status > 101 {
                    self.source.send_interim(self.response);
                }
            }
        }
        Poll::Ready(Ok(false))
    }

    /// Stops waiting for `100 Continue` from the upstream endpoint, and starts forwarding the request body. Sends `100
    /// Continue` to the client so that it sends the body.
    #[cold]
    fn start_body(&mut self) {
        self.upload = UploadState::Sending;
        self.source.send_continue();
        self.deadline.start(&self.worker.clock, TimeoutKind::Upstream, self.read_timeout());
    }

    /// How long the client may pause while sending the request body.
    fn read_timeout(&self) -> Duration {
        if self.is_stream { self.policy.timeouts.stream_idle } else { self.policy.timeouts.request_body }
    }

    fn start_response_timeout(&mut self) {
        let clock = &self.worker.clock;
        let timeout =
            min_timeout(self.policy.timeouts.effective_response_header(), self.policy.retry.per_try_timeout);
        self.deadline.start(clock, TimeoutKind::Upstream, timeout);
        self.response_deadline = self.deadline.timer.deadline();
        clock.set(&self.deadline.timer, self.response_deadline.min(clock.now() + ACK_CHECK_MILLIS));
    }

    /// Fails if the endpoint's host has acknowledged nothing since the last check. HTTP/2 has PINGs instead.
    fn check_acknowledged(&mut self) -> Result<(), AttemptError> {
        let (clock, mut next) = (&self.worker.clock, self.response_deadline);
        if let UpstreamIo::Http1(stream) = &self.conn.stream
            && let unacked @ 1.. = undelivered(stream.socket())
        {
            if std::mem::replace(&mut self.unacked, unacked) == unacked {
                self.conn.stream.reset_on_drop();
                return Err(AttemptError::Stale { is_unsent: false });
            }
            next = next.min(clock.after(SEND_TIMEOUT));
        }
        clock.set(&self.deadline.timer, next);
        Ok(())
    }

    #[cold]
    fn on_timeout(&mut self, expired: Expiry) -> Result<(), AttemptError> {
        match (expired, self.upload) {
            (Expiry::Aborted, _) => Err(AttemptError::Aborted),
            (Expiry::Deadline, _) if self.worker.clock.now() < self.response_deadline => {
                self.check_acknowledged()
            }
            // The timeout of the whole request has expired while the client was waiting for the endpoint.
            (Expiry::Deadline, UploadState::AwaitingContinue)
                if self.worker.clock.now() >= self.deadline.hard_deadline() =>
            {
                Err(AttemptError::ResponseTimeout)
            }
            (Expiry::Deadline, UploadState::AwaitingContinue) => {
                self.start_body();
                Ok(())
            }
            (Expiry::Deadline, UploadState::Sending) if self.blocker == Blocker::Filter => {
                Err(AttemptError::FilterTimeout)
            }
            (Expiry::Deadline, UploadState::Sending) if self.has_body && self.blocker == Blocker::Client => {
                self.worker.limit_metrics.body_idle.inc();
                Err(AttemptError::UploadTimeout)
            }
            (Expiry::Deadline, UploadState::Sending | UploadState::Done | UploadState::Aborted) => {
                Err(AttemptError::ResponseTimeout)
            }
        }
    }
}
