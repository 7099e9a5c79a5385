//! Sends a request to an endpoint and reads the head of the response: chooses, connects, sends, and sends again where
//! that is safe.
//!
//! A request is executed once. It is sent again only if it is idempotent (RFC 9110 §9.2.2), or if no endpoint has acted
//! on it: none of it has left, or the endpoint says so (RFC 9113 §8.7). Every other repetition must be set by the user,
//! see [`crate::upstream::retry`].
//!
//! The sender of the request is a [`RequestSource`]. Everything here is the same for clients and for requests of the proxy
//! itself.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use super::{
    body::{BodyError, BodySource, MessageWriter},
    deadline::{Deadline, TimeoutKind},
    error::ProxyError,
    h2::client::ClientConn,
    head::Head,
    headers,
    hedge::TriedEndpoints,
    pending_queue,
    upstream_conn::UpstreamConn,
};
use crate::{
    config::{RetryConfig, UpstreamProtocol},
    generation::state::{PickError, WorkerConfig},
    log::AttemptLog,
    metrics::AppMetrics,
    tcp::stream::Stream,
    upstream::{
        conn_pool::{InFlight, PendingConnect},
        connect::{Attempts, ConnectError, Outcome, PickedEndpoint},
        retry::{self, RetryBudget, RetryReason},
    },
    worker::{Worker, clock::Expiry},
};

mod attempt;
mod failure;
mod private;
mod replay_body;
mod version;

pub(crate) use private::{ConnectionOwner, PrivateConnections};
pub(super) use version::is_grpc;

use attempt::send;
use failure::AttemptError;
use private::Lease;
use replay_body::ReplayBody;

/// The sender of a request, who also waits for its response.
pub(crate) trait RequestSource: BodySource {
    /// Ready once the sender no longer waits for the response. Called only while its body is not being read.
    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// Tells the sender of an interim response.
    fn send_interim(&mut self, response: &mut Head);
    /// Tells the sender that its body is wanted now.
    fn send_continue(&mut self);
    /// Says that the endpoint takes trailers even behind a body of known length.
    fn expect_trailers(&mut self) {}
    /// Writes what [`RequestSource::send_interim`] and [`RequestSource::send_continue`] have put down for the sender.
    fn poll_flush_interim(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// A request that is ready to be sent.
pub(crate) struct UpstreamRequest<'a> {
    /// The index of the pool that takes the request.
    pub(crate) pool: usize,
    /// The hash that a hashing strategy chooses the endpoint by; `None` for all others.
    pub(crate) hash_key: Option<u64>,
    pub(crate) request: &'a Head,
    /// The outgoing message. The head of the request is already in it, as text.
    pub(crate) request_writer: &'a mut MessageWriter,
    /// Where the head of the response is put.
    pub(crate) response: &'a mut Head,
    pub(crate) has_body: bool,
    /// Whether all of the request is in `up`, and sending it twice does no more than sending it once.
    pub(crate) is_replayable: bool,
    /// Whether sending the request twice does no more than sending it once (RFC 9110 §9.2.2).
    pub(crate) is_idempotent: bool,
    /// Whether the sender waits for `100 Continue` before it sends the body.
    pub(crate) expects_continue: bool,
    /// The endpoints that were already asked for a hedged request; `None` for all others.
    pub(crate) tried: Option<&'a TriedEndpoints>,
    /// Where the log finds the endpoints that were asked.
    pub(crate) attempt_log: Option<&'a AttemptLog>,
    /// The client that keeps the connection after an NTLM or Negotiate login; `None`: the connection is closed then.
    pub(crate) owner: Option<ConnectionOwner<'a>>,
}

/// An endpoint that has answered. The head of its response was read, and the body is next on the link.
pub(crate) struct UpstreamResponse {
    pub(crate) conn: UpstreamConn,
    pub(crate) in_flight: InFlight,
    /// How much of the request the endpoint has taken.
    pub(crate) upload: UploadState,
    /// Whether the rest of the request body is still forwarded after the response has ended.
    pub(crate) finishes_upload: bool,
    /// Present if the connection is private to the client.
    lease: Option<Box<Lease>>,
}

impl UpstreamResponse {
    /// Returns the connection to its pool or owner if it may carry another request, and closes it otherwise. `goes_on`:
    /// the response was read to its end and does not end the connection.
    pub(crate) fn release(self, worker: &Worker, keep_alive: bool) {
        let UpstreamResponse { mut conn, in_flight, upload, lease, .. } = self;
        conn.read_buf.release_if_empty(&worker.buffers);
        // Bytes behind the response belong to no request, so such a connection is closed.
        let is_reusable = keep_alive && upload == UploadState::Done && conn.read_buf.is_empty();
        match lease {
            Some(mut lease) => lease.release(&in_flight.0, (is_reusable || conn.is_http2()).then_some(conn)),
            None if is_reusable => in_flight.0.checkin(conn, worker.clock.now()),
            None => {}
        }
    }
}

/// How far the sending of a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadState {
    /// The client keeps the body until it is asked for it.
    AwaitingContinue,
    /// The request is being sent.
    Sending,
    /// All of the request is sent.
    Done,
    /// The endpoint takes no more of the request, but it may have answered all the same.
    Aborted,
}

/// Finds an endpoint, sends it the request, and reads the head of its response.
#[expect(clippy::manual_async_fn, reason = "that has room for its arguments twice")]
pub(crate) fn send_upstream<F: RequestSource>(
    worker: &Worker,
    worker_config: &WorkerConfig,
    deadline: &mut Deadline,
    mut req: UpstreamRequest<'_>,
    source: &mut F,
) -> impl Future<Output = Result<UpstreamResponse, ProxyError>> {
    async move {
        let mut state = RetryState::start(worker, worker_config, deadline, &req, source).await?;
        if state.lease.is_some() && std::mem::take(&mut req.expects_continue) {
            // A challenge before the body would force both connections to close, and the login to fail.
            source.send_continue();
        }
        let mut source = ReplayBody::new(source);
        let (conn, upload) = loop {
            let is_reused = state.pooled.is_some();
            let Some(mut conn) = state.get_connection(deadline, &req).await? else { continue };
            if conn.is_http2() && req.request.method() == b"CONNECT" {
                return Err(ProxyError::Upstream("no CONNECT is sent to an endpoint in HTTP/2\n"));
            }
            source.start_attempt(conn.is_http2() && req.has_body);
            let required_protocol = state.required_protocol;
            let sent =
                send(worker, worker_config, deadline, &mut req, required_protocol, &mut source, &mut conn)
                    .await;
            if req.has_body && !conn.is_http2() {
                // The body's beginning lies behind the head as HTTP/1.1 text, so the request can no longer go in
                // HTTP/2.
                state.require_protocol(UpstreamProtocol::Http1);
            }
            match sent {
                Ok(upload) if !state.should_retry_status(&req) => break (conn, upload),
                // Nothing of this answer went to the client. The connection is closed with it.
                Ok(_) => {}
                Err(failure) => {
                    if matches!(failure, AttemptError::Http1Required { .. }) {
                        state.picked.in_flight.0.mark_http1_required(worker.clock.now());
                        state.require_protocol(UpstreamProtocol::Http1);
                    }
                    // On a shared connection, what was sent has been kept and can be sent again.
                    let can_resend = req.can_resend() || conn.is_http2() && source.can_replay();
                    let may_be_stale = is_reused && !state.is_retry;
                    if can_resend
                        && failure.allows_transparent_retry(
                            req.is_idempotent,
                            may_be_stale,
                            state.transparent_retries,
                        )
                    {
                        let was_multiplexed = req.rewind(conn);
                        state.retry_now(deadline, was_multiplexed).await;
                        continue;
                    }
                    state.handle_failure(failure, &req, can_resend)?;
                }
            }
            req.rewind(conn);
            Box::pin(state.retry_after_backoff(deadline)).await?;
        };
        Ok(state.finish(&req, conn, upload))
    }
}

/// Where a request stands among its attempts.
struct RetryState<'a> {
    worker: &'a Worker,
    worker_config: &'a WorkerConfig,
    retries: RetryPolicy<'a>,
    attempts: Attempts<'a>,
    picked: PickedEndpoint,
    /// An open connection to the chosen endpoint; `None`: a new one is made.
    pooled: Option<UpstreamConn>,
    /// Present if the request needs a connection that is private to its client.
    lease: Option<Box<Lease>>,
    required_protocol: UpstreamProtocol,
    /// Number of the present attempt, from 1.
    attempt_number: u32,
    is_retry: bool,
    /// How often the request was sent again because no endpoint had looked at it.
    transparent_retries: u32,
}

impl<'a> RetryState<'a> {
    /// Chooses the first endpoint.
    async fn start<F: RequestSource>(
        worker: &'a Worker,
        worker_config: &'a WorkerConfig,
        deadline: &mut Deadline,
        req: &UpstreamRequest<'a>,
        source: &mut F,
    ) -> Result<Self, ProxyError> {
        let local = &worker_config.local;
        let config = &local.generation.config;
        let mut lease = match req.is_private(worker_config) {
            true => Box::pin(Lease::acquire(worker, worker_config, deadline, req)).await?,
            false => None,
        };
        deadline.start(&worker.clock, TimeoutKind::Upstream, config.timeouts.connect);
        let pool = &local.pools[req.pool];
        let mut attempts = Attempts::new(worker, pool, req.hash_key, deadline.timer.deadline());
        attempts.attempt_log = req.attempt_log;
        if let Some(tried) = req.tried {
            attempts.exclude(&tried.borrow());
        }
        if let Some(endpoint) = lease.as_ref().and_then(|lease| lease.endpoint()) {
            attempts.restrict_to(endpoint);
        }
        let picked = match attempts.pick(worker) {
            Ok(picked) => picked,
            Err(PickError::NoEndpoint) => return Err(ProxyError::NoTarget),
            Err(PickError::AtCapacity) => {
                Box::pin(pending_queue::wait_for_endpoint(
                    worker,
                    worker_config,
                    deadline,
                    &mut attempts,
                    source,
                ))
                .await?
            }
        };
        if let Some(tried) = req.tried {
            tried.borrow_mut().push(picked.in_flight.0.address.clone());
        }
        let mut required_protocol = version::required_protocol(req.request, req.has_body);
        if lease.is_some() {
            attempts.lift_restriction();
            if required_protocol == UpstreamProtocol::Auto {
                // Servers such as IIS accept these logins in HTTP/1.1 only.
                required_protocol = UpstreamProtocol::Http1;
            }
        }
        attempts.require_protocol(required_protocol);
        let pooled = checkout(worker, &picked, required_protocol, lease.as_deref_mut()).await;
        let retries = RetryPolicy { config: &config.retry, budget: &local.retries, metrics: &local.metrics };
        let attempt_number = retries.record_request(worker);
        Ok(Self {
            worker,
            worker_config,
            retries,
            attempts,
            picked,
            pooled,
            lease,
            required_protocol,
            attempt_number,
            is_retry: false,
            transparent_retries: 0,
        })
    }

    fn require_protocol(&mut self, required_protocol: UpstreamProtocol) {
        self.required_protocol = required_protocol;
        self.attempts.require_protocol(required_protocol);
    }

    /// A connection to the chosen endpoint. `None`: it was not had, and there is another chance.
    async fn get_connection(
        &mut self,
        deadline: &mut Deadline,
        req: &UpstreamRequest<'_>,
    ) -> Result<Option<UpstreamConn>, ProxyError> {
        if let Some(conn) = self.pooled.take() {
            self.worker_config.local.metrics.pool_hit.inc();
            return Ok(Some(conn));
        }
        // On the heap: the future is large, and seldom needed where connections are reused.
        Box::pin(self.connect(deadline, req)).await
    }

    async fn connect(
        &mut self,
        deadline: &mut Deadline,
        req: &UpstreamRequest<'_>,
    ) -> Result<Option<UpstreamConn>, ProxyError> {
        let (worker, metrics) = (self.worker, &self.worker_config.local.metrics);
        let endpoint = &self.picked.in_flight.0;
        let opening = match self.lease {
            None => endpoint.begin_h2_connect(endpoint.protocol(self.required_protocol, worker.clock.now())),
            Some(_) => None,
        };
        match self.attempts.connect(worker, &deadline.timer, &mut self.picked).await {
            Ok(stream) => {
                metrics.pool_new.inc();
                Ok(handshake(
                    worker,
                    metrics,
                    &self.picked,
                    self.required_protocol,
                    stream,
                    opening,
                    self.lease.as_deref_mut(),
                )
                .await)
            }
            Err(error) => {
                drop(opening);
                let reason = (error != ConnectError::Aborted).then_some(RetryReason::Connect);
                if !self.retries.try_retry(worker, req, req.can_resend(), self.attempt_number, reason) {
                    return Err(error.into());
                }
                self.retry_after_backoff(deadline).await?;
                Ok(None)
            }
        }
    }

    fn start_connect_timeout(&self, deadline: &mut Deadline) -> u64 {
        let connect = self.worker_config.local.generation.config.timeouts.connect;
        deadline.start(&self.worker.clock, TimeoutKind::Upstream, connect);
        deadline.timer.deadline()
    }

    /// Goes on to the next endpoint, after a pause.
    async fn retry_after_backoff(&mut self, deadline: &mut Deadline) -> Result<(), ProxyError> {
        self.retries.backoff(self.worker, deadline, self.attempt_number).await?;
        (self.attempt_number, self.is_retry) = (self.attempt_number + 1, true);
        let until = self.start_connect_timeout(deadline);
        self.picked =
            self.attempts.pick_for_retry(self.worker, &self.picked, until).ok_or(ProxyError::NoTarget)?;
        self.pooled =
            checkout(self.worker, &self.picked, self.required_protocol, self.lease.as_deref_mut()).await;
        Ok(())
    }

    /// Goes on with the same endpoint over another connection: it has not looked at the request.
    async fn retry_now(&mut self, deadline: &mut Deadline, was_multiplexed: bool) {
        (self.is_retry, self.transparent_retries) = (true, self.transparent_retries + 1);
        let until = self.start_connect_timeout(deadline);
        self.attempts.set_deadline(until);
        // Other idle connections may have been closed along with this one. Shared connections are known to be open.
        let lease = self.lease.as_deref_mut();
        self.pooled = if was_multiplexed {
            checkout(self.worker, &self.picked, self.required_protocol, lease).await
        } else {
            None
        };
    }

    /// Whether an answer is one for which the request is sent again.
    fn should_retry_status(&self, req: &UpstreamRequest<'_>) -> bool {
        let status = req.response.status();
        // A retry would abandon the connection that the client's login is on.
        let has_login = |lease: &Lease| lease.is_reused() || matches!(status, 401 | 407);
        let may_retry = status >= 400 && !self.lease.as_deref().is_some_and(has_login);
        let reason = may_retry.then_some(RetryReason::Status(status));
        let should_retry =
            self.retries.try_retry(self.worker, req, req.can_resend(), self.attempt_number, reason);
        if should_retry {
            self.attempts.report(self.worker, &self.picked, Outcome::from_status(status));
        }
        should_retry
    }

    /// Passes the failure on unless the request may be sent again.
    fn handle_failure(
        &self,
        failure: AttemptError,
        req: &UpstreamRequest<'_>,
        can_resend: bool,
    ) -> Result<(), ProxyError> {
        if failure.is_endpoint_fault() {
            self.attempts.report(self.worker, &self.picked, Outcome::Failed);
        }
        if self.retries.try_retry(self.worker, req, can_resend, self.attempt_number, failure.retry_reason()) {
            return Ok(());
        }
        if self.is_retry {
            self.worker_config.local.metrics.retries_failed.inc();
        }
        if matches!(failure, AttemptError::Body(BodyError::TooLarge)) {
            self.worker.limit_metrics.body_bytes.inc();
        }
        Err(failure.into())
    }

    fn finish(self, req: &UpstreamRequest<'_>, conn: UpstreamConn, upload: UploadState) -> UpstreamResponse {
        if self.is_retry {
            self.worker_config.local.metrics.retries_ok.inc();
        }
        self.attempts.report(self.worker, &self.picked, Outcome::from_status(req.response.status()));
        if let Some(lease) = &self.lease {
            lease.record(req.response);
        }
        let finishes_upload = upload == UploadState::Sending && self.expects_rest_of_body(req.response);
        UpstreamResponse {
            conn,
            in_flight: self.picked.in_flight,
            upload,
            finishes_upload,
            lease: self.lease,
        }
    }

    /// Whether an endpoint that has responded before the end of the request body still reads it (RFC 9112 §9.5).
    fn expects_rest_of_body(&self, response: &Head) -> bool {
        match response.status() {
            // The end of its response ends a gRPC call.
            _ if self.required_protocol == UpstreamProtocol::Http2 => false,
            200..=299 => true,
            300..=399 => !headers::closes_connection(response),
            401 | 407 => self.lease.is_some() && !headers::closes_connection(response),
            _ => false,
        }
    }
}

/// Takes a connection from the pool, or waits for one that another request is opening for all. `None`: a new one is
/// needed.
async fn checkout(
    worker: &Worker,
    picked: &PickedEndpoint,
    required_protocol: UpstreamProtocol,
    lease: Option<&mut Lease>,
) -> Option<UpstreamConn> {
    let endpoint = &picked.in_flight.0;
    let protocol = endpoint.protocol(required_protocol, worker.clock.now());
    if let Some(lease) = lease {
        return poll_fn(|cx| Poll::Ready(lease.checkout(cx, endpoint, protocol))).await;
    }
    let may_join = || protocol != UpstreamProtocol::Http1 && endpoint.multiplexed.is_connecting();
    match poll_fn(|cx| Poll::Ready(endpoint.checkout(cx, protocol))).await {
        None if may_join() => {}
        taken => return taken,
    }
    Box::pin(endpoint.multiplexed.wait_for_connect()).await.map(UpstreamConn::http2)
}

/// Begins HTTP on a new connection. `None`: the endpoint does not know the version that was tried, and is to be asked
/// in another.
async fn handshake(
    worker: &Worker,
    metrics: &Rc<AppMetrics>,
    picked: &PickedEndpoint,
    required_protocol: UpstreamProtocol,
    stream: Stream,
    opening: Option<PendingConnect>,
    lease: Option<&mut Lease>,
) -> Option<UpstreamConn> {
    let endpoint = &picked.in_flight.0;
    if !endpoint.detect_http2(&stream, endpoint.protocol(required_protocol, worker.clock.now())) {
        return Some(UpstreamConn::new(stream, metrics));
    }
    let h2_conn = ClientConn::open(worker, metrics, stream, opening);
    if required_protocol == UpstreamProtocol::Http1 {
        // The first that the endpoint says is whether it takes WebSockets.
        let _peer_is_http1 = Box::pin(h2_conn.peer_is_http1()).await;
    }
    if let Some(lease) = lease {
        let is_http2 = Box::pin(endpoint.confirm_http2(&h2_conn, worker.clock.now())).await;
        return is_http2.then(|| lease.open_stream(h2_conn));
    }
    Box::pin(endpoint.add_multiplexed(h2_conn, worker.clock.now())).await
}

/// The retry settings of the app, with the budget that retries are taken from.
struct RetryPolicy<'a> {
    config: &'a RetryConfig,
    budget: &'a RetryBudget,
    metrics: &'a AppMetrics,
}

impl RetryPolicy<'_> {
    fn is_disabled(&self) -> bool {
        self.config.attempts <= 1
    }

    /// Counts the request in the retry budget. Returns the number of the first attempt.
    fn record_request(&self, worker: &Worker) -> u32 {
        if !self.is_disabled() {
            self.budget.record_request(worker.clock.now());
        }
        1
    }

    /// Whether to try again. If so, the retry is taken out of the budget.
    fn try_retry(
        &self,
        worker: &Worker,
        req: &UpstreamRequest<'_>,
        is_replayable: bool,
        attempts: u32,
        reason: Option<RetryReason>,
    ) -> bool {
        let Some(reason) = reason.filter(|_| !self.is_disabled()) else { return false };
        let request = retry::RetryContext { is_idempotent: req.is_idempotent, is_replayable, attempts };
        if !retry::may_retry(self.config, reason, request) {
            return false;
        }
        let is_within_budget = self.budget.try_withdraw(worker.clock.now(), self.config.budget_percent);
        if !is_within_budget {
            self.metrics.retries_over_budget.inc();
        }
        is_within_budget
    }

    /// Waits before the next attempt, for longer with each one.
    async fn backoff(
        &self,
        worker: &Worker,
        deadline: &mut Deadline,
        attempts: u32,
    ) -> Result<(), ProxyError> {
        let delay = retry::backoff(self.config, attempts, worker.random());
        deadline.start(&worker.clock, TimeoutKind::Upstream, Duration::ZERO);
        let until = deadline.timer.deadline();
        match worker.clock.timeout_at(&deadline.timer, until, tokio::time::sleep(delay)).await {
            Ok(()) => Ok(()),
            Err(Expiry::Deadline) => Err(ProxyError::ResponseTimeout),
            Err(Expiry::Aborted) => Err(ProxyError::Aborted),
        }
    }
}

impl UpstreamRequest<'_> {
    /// Whether all of the request is still there to be sent again.
    fn can_resend(&self) -> bool {
        !self.has_body || self.request_writer.bytes_written() == 0
    }

    /// Lets go of a connection and prepares the request for the next one. Returns whether the connection was shared.
    fn rewind(&mut self, conn: UpstreamConn) -> bool {
        let was_multiplexed = conn.is_http2();
        if was_multiplexed {
            self.request_writer.rewind_frames()
        } else {
            self.request_writer.rewind()
        }
        was_multiplexed
    }
}
