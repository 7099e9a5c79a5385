//! Sends a request upstream and reads the response head: picks an endpoint, connects, sends, and retries where that is
//! safe.
//!
//! A request is executed at most once. It is retried automatically only if it is idempotent (RFC 9110 §9.2.2), or if no
//! endpoint has processed it: none of it was sent, or the endpoint reports it as unprocessed (RFC 9113 §8.7). Any other
//! retry must be configured by the user, see [`crate::upstream::retry`].
//!
//! A request comes from a [`RequestSource`], so the same code serves client requests and the proxy's own subrequests.

use std::{
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use flotilla_http::{
    h1::BodyError,
    head::{Head, KnownHeader},
};
use flotilla_net::{
    metrics::{AppMetrics, Outcome},
    runtime::{
        clock::{Clock, Expiry},
        task::box_cold,
    },
    stream::Stream,
};
use flotilla_rules::{error::ProxyError, headers};
use flotilla_spec::{Retry, UpstreamProtocol};
use tokio_util::sync::CancellationToken;

use super::{
    body::{BodySource, MessageWriter},
    deadline::{Deadline, TimeoutKind},
    disconnect::unless_disconnected,
    hedge::TriedEndpoints,
    pending_queue,
};
use crate::{
    access_log::AttemptLog,
    policy::Policy,
    tcp::TargetHealth,
    upstream::{
        concurrency_limit::Permit,
        conn::{UpstreamConn, UpstreamIo},
        conn_pool::{Holder, InFlight, LocalEndpoint, PendingConnect},
        connect::{Attempts, ConnectError, PickedEndpoint, ProvisionalSuccess},
        h2::ClientConn,
        pool::PickError,
        retry::{self, RetryBudget, RetryReason},
    },
    worker::{Worker, generation::WorkerConfig},
};

mod attempt;
mod failure;
mod private;
mod replay_body;
mod version;

pub(crate) use private::{ConnectionOwner, PrivateConnections};

use attempt::send;
use failure::AttemptError;
use private::Lease;
pub(crate) use replay_body::{REPLAY_BYTES_MAX, ReplayBody, ReplayBuffer};

/// The originator of an upstream request: supplies the request body and receives interim (1xx) responses.
pub(crate) trait RequestSource: BodySource {
    /// Whether this is the first request of a client's connection.
    fn is_first_request(&self) -> bool {
        false
    }
    /// The request's permit of `max_in_flight`, if it gives that up while it waits for an endpoint.
    fn app_permit(&mut self) -> Option<&mut Option<Permit>> {
        None
    }
    /// Reserves memory for the stream window that a response in HTTP/2 can fill.
    fn reserve_window(&mut self, _: &Worker) -> Result<(), ProxyError> {
        Ok(())
    }
    /// Returns `Ready` once the originator of the upstream request, such as a client, has stopped waiting for the
    /// response. Called only while the request body is not being read.
    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// Like [`RequestSource::poll_disconnected`], while the body waits for the endpoint to accept more of it.
    fn poll_aborted(&mut self, cx: &mut Context<'_>, _: &Clock) -> Poll<()> {
        self.poll_disconnected(cx)
    }
    /// Forwards an interim (1xx) response to the originator of the upstream request, such as a client.
    fn send_interim(&mut self, response: &mut Head);
    /// Signals the originator of the upstream request, such as a client, to send the request body (`100 Continue`).
    fn send_continue(&mut self);
    /// Notifies the source of a request body that trailers can be sent upstream even if the body has a known length.
    fn expect_trailers(&mut self) {}
    /// How much of the body has arrived, including what a filter holds back.
    fn bytes_received(&self) -> u64 {
        0
    }
    /// Whether the rest of the body has arrived, and waits for a filter.
    fn waits_for_filter(&self) -> bool {
        false
    }
    /// Writes to the client the interim (1xx) responses queued by [`RequestSource::send_interim`] and
    /// [`RequestSource::send_continue`].
    fn poll_flush_interim(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// A request that is ready to be sent upstream.
pub(crate) struct UpstreamRequest<'a> {
    /// The index of the upstream pool to which the request is sent.
    pub(crate) pool: usize,
    /// The route or app policy that supplies the timeouts and retry settings for this upstream request.
    pub(crate) policy: &'a Policy,
    /// The hash by which a hash-based load balancing strategy picks the endpoint; `None` for other strategies.
    pub(crate) hash_key: Option<u64>,
    pub(crate) request: &'a Head,
    /// The writer that sends the request upstream. It already contains the request head, serialized as HTTP/1.1.
    pub(crate) request_writer: &'a mut MessageWriter,
    /// The buffer into which the upstream response head is parsed.
    pub(crate) response: &'a mut Head,
    pub(crate) has_body: bool,
    /// How much of the body is kept, so that the request can be resent even if the endpoint may have processed it; 0
    /// unless it is idempotent.
    pub(crate) replay_bytes_max: usize,
    /// Whether sending the request twice has the same effect as sending it once (RFC 9110 §9.2.2).
    pub(crate) is_idempotent: bool,
    /// See [`Attempts::may_queue`].
    pub(crate) may_queue: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub(crate) expects_continue: bool,
    /// The endpoints already tried for a hedged request; `None` if the request is not hedged.
    pub(crate) tried: Option<&'a TriedEndpoints>,
    /// Records the attempted endpoints for the access log.
    pub(crate) attempt_log: Option<&'a AttemptLog>,
    /// The client connection that takes ownership of the upstream connection if the request authenticates it with NTLM
    /// or Negotiate. If `None`, such an upstream connection is closed instead.
    pub(crate) owner: Option<ConnectionOwner<'a>>,
}

/// An upstream response whose head has been read. Its body has yet to be read from the upstream connection.
pub(crate) struct UpstreamResponse {
    pub(crate) conn: Box<UpstreamConn>,
    pub(crate) in_flight: InFlight,
    success: ProvisionalSuccess,
    pool: u16,
    /// The endpoint's token at the time of its choice. After a failover it has a new one.
    down_token: Option<Arc<CancellationToken>>,
    /// How much of the request had been sent upstream when the response head arrived.
    pub(crate) upload: UploadState,
    /// Whether the rest of the request body is still forwarded after the response has ended.
    pub(crate) finishes_upload: bool,
    /// The handle that holds the upstream connection for this request, if NTLM or Negotiate authentication has
    /// dedicated the connection to this client.
    lease: Option<Box<Lease>>,
}

impl UpstreamResponse {
    /// Returns what closes a tunnel to the endpoint, if its pool closes sessions.
    pub(crate) fn session_health(&self, worker_config: &WorkerConfig) -> Option<TargetHealth> {
        let down_token = self.down_token.clone()?;
        let pool = worker_config.local.generation.pools.get(usize::from(self.pool))?;
        Some(TargetHealth { down_token, checks: pool.task.upgrade() })
    }

    /// Counts a broken body as a failure of the endpoint, unless an incomplete request may be the cause.
    pub(crate) fn report_truncated(&self, worker: &Worker, worker_config: &WorkerConfig) {
        if self.upload == UploadState::Done
            && let Some(pool) = worker_config.local.pools.get(usize::from(self.pool))
        {
            self.success.retract(worker, &pool.view(worker), &self.in_flight.0);
        }
    }

    /// Whether it came over a connection on which one client is logged in.
    pub(crate) fn is_private(&self) -> bool {
        self.lease.is_some()
    }

    /// Returns the upstream connection to its pool, or to the client that it is dedicated to, if it is reusable;
    /// otherwise closes it. `keep_alive` means that the response was read completely and does not close the connection.
    pub(crate) fn release(self, worker: &Worker, keep_alive: bool) {
        let UpstreamResponse { mut conn, in_flight, upload, lease, .. } = self;
        conn.read_buf.release_if_empty(&worker.buffers);
        // Bytes after the response belong to no request, so such a connection is closed.
        let is_reusable = keep_alive && upload == UploadState::Done && conn.read_buf.is_empty();
        match lease {
            Some(mut lease) => lease.release(&in_flight.0, (is_reusable || conn.is_http2()).then_some(conn)),
            None if is_reusable => in_flight.0.checkin(conn, worker.clock.now()),
            None => conn.close(),
        }
    }
}

/// The progress of sending a request upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadState {
    /// The client holds back the body until it receives `100 Continue`.
    AwaitingContinue,
    /// The request is still being written to the upstream endpoint.
    Sending,
    /// The whole request, including its body, has been sent upstream.
    Done,
    /// Writing the request to the upstream endpoint failed. The endpoint may still have sent a response.
    Aborted,
}

/// Picks an endpoint, sends the request, and reads the response head, retrying where allowed.
#[expect(clippy::manual_async_fn, reason = "an async fn stores its arguments twice")]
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
        // An endpoint may close a used connection at any time, which a client on a new connection does not expect.
        let can_repeat = req.is_idempotent && (!req.has_body || req.replay_bytes_max > 0);
        let avoids_reuse = !can_repeat && source.is_first_request() && state.lease.is_none();
        let mut source = ReplayBody::new(source, req.replay_bytes_max.max(REPLAY_BYTES_MAX));
        let (mut conn, upload) = loop {
            if avoids_reuse && !state.picked.in_flight.0.is_warm() {
                state.pooled.take_if(|conn| !conn.is_http2()).into_iter().for_each(|conn| conn.close());
            }
            let is_reused = state.pooled.is_some();
            let mut conn = match state.pooled.take() {
                Some(conn) => {
                    worker_config.local.metrics.pool_hit.inc();
                    conn
                }
                // Boxed: the future is large, and rarely needed when connections are reused.
                None => match box_cold(state.connect(deadline, &req, &mut source)).await? {
                    Some(conn) => conn,
                    None => continue,
                },
            };
            if conn.is_http2() && req.request.method() == b"CONNECT" {
                return Err(ProxyError::Upstream("CONNECT is not supported for HTTP/2 targets\n"));
            }
            if matches!(&conn.stream, UpstreamIo::Http2(stream) if stream.needs_http1(req.request)) {
                state.fallback = Some(Rc::clone(&state.picked.in_flight.0));
                continue;
            }
            if conn.is_http2() {
                source.reserve_window(worker)?;
            }
            let is_recorded = req.has_body && (conn.is_http2() || req.replay_bytes_max > 0);
            source.start_attempt(is_recorded);
            let sent = send(
                worker,
                worker_config,
                deadline,
                &mut req,
                (&state.picked.in_flight.0, state.required_protocol),
                &mut source,
                &mut conn,
            )
            .await;
            if req.has_body && !is_recorded {
                // The start of the body is now buffered after the head in HTTP/1.1 framing, so a retry can no longer
                // use HTTP/2.
                state.require_protocol(UpstreamProtocol::Http1);
            }
            let can_resend = req.can_resend() || is_recorded && source.can_replay();
            match sent {
                Ok(upload) if !state.should_retry_status(&req, can_resend) => {
                    break (conn, upload);
                }
                // No part of this response has reached the client. It is dropped along with its connection.
                Ok(_) => {}
                Err(failure) => {
                    if matches!(failure, AttemptError::Http1Required { .. }) {
                        state.picked.in_flight.0.mark_http1_required(worker.clock.now());
                        state.require_protocol(UpstreamProtocol::Http1);
                    }
                    let is_rejected =
                        matches!(&conn.stream, UpstreamIo::Http2(stream) if stream.is_rejected());
                    let may_be_stale = is_reused && !state.has_met_stale;
                    if can_resend
                        && failure.allows_transparent_retry(
                            req.is_idempotent,
                            may_be_stale,
                            state.transparent_retries,
                        )
                    {
                        state.has_met_stale |= matches!(failure, AttemptError::Stale { .. });
                        let may_reuse = req.rewind(*conn, is_recorded) && !is_rejected;
                        box_cold(state.retry_now(deadline, may_reuse)).await;
                        continue;
                    }
                    let failure = match failure {
                        AttemptError::Stale { .. } if is_rejected => AttemptError::Rejected,
                        AttemptError::Unprocessed if is_rejected => AttemptError::Refused,
                        other => other,
                    };
                    state.handle_failure(failure, &req, can_resend)?;
                }
            }
            req.rewind(*conn, is_recorded);
            box_cold(state.retry_after_backoff(deadline, &mut source)).await?;
        };
        req.request_writer.replay = source.into_rest();
        let success = state.record_response(&req, &mut conn);
        // All workers share the token, so other responses do not touch its counter.
        let may_tunnel = req.response.status() == 101 || req.request.method() == b"CONNECT";
        Ok(UpstreamResponse {
            conn,
            success,
            pool: u16::try_from(req.pool).unwrap_or(u16::MAX),
            upload,
            finishes_upload: upload == UploadState::Sending && state.expects_rest_of_body(req.response),
            down_token: state.picked.session_token().filter(|_| may_tunnel).cloned(),
            in_flight: state.picked.in_flight,
            lease: state.lease,
        })
    }
}

/// The state of a request across its upstream attempts.
struct RetryState<'a> {
    worker: &'a Worker,
    worker_config: &'a WorkerConfig,
    policy: &'a Policy,
    attempts: Attempts<'a>,
    picked: PickedEndpoint,
    /// An open connection to the picked endpoint; `None` if a new one must be opened.
    pooled: Option<Box<UpstreamConn>>,
    /// The lease on an upstream connection dedicated to this client, if the request needs one for NTLM or Negotiate
    /// authentication.
    lease: Option<Box<Lease>>,
    owner: Option<ConnectionOwner<'a>>,
    required_protocol: UpstreamProtocol,
    /// The endpoint that cannot take this request in HTTP/2, and gets it in HTTP/1.1 instead. It may just as well be
    /// down, so only its response is remembered.
    fallback: Option<Rc<LocalEndpoint>>,
    /// The number of the current attempt to send the request upstream, starting at 1.
    attempt_number: u32,
    /// Whether the current attempt has been resent after its pooled connection closed. That happens once, because the
    /// request itself may be what makes the endpoint close connections.
    has_met_stale: bool,
    /// Number of transparent retries of the request: immediate resends that were known to be safe and do not count
    /// towards the configured retries.
    transparent_retries: u32,
}

impl<'a> RetryState<'a> {
    /// Picks the upstream endpoint for a request's first attempt, and checks out an open connection to it if there is
    /// one.
    async fn start<F: RequestSource>(
        worker: &'a Worker,
        worker_config: &'a WorkerConfig,
        deadline: &mut Deadline,
        req: &UpstreamRequest<'a>,
        source: &mut F,
    ) -> Result<Self, ProxyError> {
        let local = &worker_config.local;
        let mut lease = match req.is_private(worker_config) {
            true => box_cold(Lease::acquire(worker, worker_config, deadline, req)).await?,
            false => None,
        };
        deadline.start(&worker.clock, TimeoutKind::Upstream, req.policy.timeouts.connect);
        let pool = &local.pools[req.pool];
        let mut attempts = Attempts::new(worker, pool, req.hash_key, deadline.timer.deadline());
        attempts.attempt_log = req.attempt_log;
        attempts.may_queue = req.may_queue;
        attempts.is_probe = worker_config.shared.is_probe_listener;
        if let Some(tried) = req.tried {
            attempts.exclude_for_hedge(&tried.borrow());
        }
        if let Some(endpoint) = lease.as_ref().and_then(|lease| lease.endpoint()) {
            attempts.restrict_to(endpoint);
        }
        let picked = match attempts.pick(worker) {
            Ok(picked) => picked,
            Err(PickError::NoEndpoint) => return Err(ProxyError::NoTarget),
            Err(PickError::AtCapacity) => {
                box_cold(pending_queue::wait_for_endpoint(
                    worker,
                    worker_config,
                    req.policy,
                    deadline,
                    &mut attempts,
                    source,
                ))
                .await?
            }
        };
        if let Some(tried) = req.tried {
            tried.borrow_mut().push(picked.in_flight.0.clone());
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
        let pooled = match checkout(worker, &picked, required_protocol, req.owner, lease.as_deref_mut()) {
            Pooled::Ready(conn) => conn,
            Pooled::Opening => box_cold(picked.in_flight.0.wait_for_stream(holder(req.owner))).await,
        };
        let attempt_number = RetryPolicy::new(worker_config, req.policy).record_request(worker);
        Ok(Self {
            worker,
            worker_config,
            policy: req.policy,
            attempts,
            picked,
            pooled,
            lease,
            owner: req.owner,
            required_protocol,
            fallback: None,
            attempt_number,
            has_met_stale: false,
            transparent_retries: 0,
        })
    }

    fn retries(&self) -> RetryPolicy<'a> {
        RetryPolicy::new(self.worker_config, self.policy)
    }

    fn is_retry(&self) -> bool {
        self.attempt_number > 1 || self.transparent_retries > 0
    }

    fn require_protocol(&mut self, required_protocol: UpstreamProtocol) {
        self.required_protocol = required_protocol;
        self.attempts.require_protocol(required_protocol);
    }

    /// Opens a connection to the picked endpoint; `None` if the caller should try again.
    async fn connect(
        &mut self,
        deadline: &mut Deadline,
        req: &UpstreamRequest<'_>,
        source: &mut impl RequestSource,
    ) -> Result<Option<Box<UpstreamConn>>, ProxyError> {
        let (worker, metrics) = (self.worker, &self.worker_config.local.metrics);
        let endpoint = &self.picked.in_flight.0;
        let opening = match self.lease {
            None if !self.is_fallback() => endpoint.begin_h2_connect(
                endpoint.protocol(self.required_protocol, worker.clock.now()),
                holder(self.owner),
            ),
            Some(_) | None => None,
        };
        let connecting = self.attempts.connect(worker, &deadline.timer, &mut self.picked);
        let error = match unless_disconnected(|cx| source.poll_disconnected(cx), connecting).await? {
            Ok(stream) => {
                metrics.pool_new.inc();
                if self.is_fallback() {
                    return Ok(Some(UpstreamConn::new(stream, metrics)));
                }
                let conn = worker
                    .clock
                    .timeout_at(&deadline.timer, deadline.hard_deadline(), self.handshake(stream, opening))
                    .await
                    .map_err(expiry_error)?;
                self.fallback = conn.is_none().then(|| Rc::clone(&self.picked.in_flight.0));
                return Ok(conn);
            }
            Err(error) => error,
        };
        drop(opening);
        let reason =
            matches!(error, ConnectError::Failed | ConnectError::Timeout).then_some(RetryReason::Connect);
        if error == ConnectError::AtCapacity {
            self.continue_with(Err(PickError::AtCapacity), deadline, source).await?;
        } else if self.retries().try_retry(worker, req, req.can_resend(), self.attempt_number, reason) {
            self.retry_after_backoff(deadline, source).await?;
        } else {
            return Err(error.into());
        }
        Ok(None)
    }

    /// Performs the HTTP handshake on a new connection. Returns `None` if the endpoint has not started HTTP/2.
    async fn handshake(
        &mut self,
        stream: Stream,
        opening: Option<PendingConnect>,
    ) -> Option<Box<UpstreamConn>> {
        let (endpoint, metrics) = (&self.picked.in_flight.0, &self.worker_config.local.metrics);
        let protocol = endpoint.protocol(self.required_protocol, self.worker.clock.now());
        if !endpoint.detect_http2(&stream, protocol) {
            let mut conn = UpstreamConn::new(stream, metrics);
            conn.is_http1_forced = protocol == UpstreamProtocol::Http1;
            return Some(conn);
        }
        let conn = ClientConn::open(self.worker, metrics, stream, opening);
        if self.required_protocol == UpstreamProtocol::Http1 {
            // Wait for the endpoint's first SETTINGS frame, which shows whether it supports WebSockets.
            let _peer_is_http1 = box_cold(conn.peer_is_http1()).await;
        }
        if let Some(lease) = &mut self.lease {
            let is_http2 = box_cold(endpoint.confirm_http2(&conn)).await;
            return is_http2.then(|| lease.open_stream(conn));
        }
        box_cold(endpoint.add_multiplexed(conn, holder(self.owner))).await
    }

    fn is_fallback(&self) -> bool {
        self.fallback.as_ref().is_some_and(|endpoint| Rc::ptr_eq(endpoint, &self.picked.in_flight.0))
    }

    fn start_connect_timeout(&self, deadline: &mut Deadline) -> u64 {
        deadline.start(&self.worker.clock, TimeoutKind::Upstream, self.policy.timeouts.connect);
        deadline.timer.deadline()
    }

    /// Waits for the backoff delay, then picks the endpoint for the next attempt.
    async fn retry_after_backoff(
        &mut self,
        deadline: &mut Deadline,
        source: &mut impl RequestSource,
    ) -> Result<(), ProxyError> {
        unless_disconnected(
            |cx| source.poll_disconnected(cx),
            self.retries().backoff(self.worker, deadline, self.attempt_number),
        )
        .await??;
        (self.attempt_number, self.has_met_stale) = (self.attempt_number + 1, false);
        let until = self.start_connect_timeout(deadline);
        let picked = self.attempts.pick_for_retry(self.worker, &mut self.picked, until);
        self.continue_with(picked, deadline, source).await
    }

    /// Moves the request to the endpoint that was picked after a failure, or to the first that has capacity.
    async fn continue_with(
        &mut self,
        picked: Result<PickedEndpoint, PickError>,
        deadline: &mut Deadline,
        source: &mut impl RequestSource,
    ) -> Result<(), ProxyError> {
        let (worker, worker_config, policy) = (self.worker, self.worker_config, self.policy);
        self.picked = match picked {
            Ok(picked) => picked,
            Err(PickError::NoEndpoint) => return Err(ProxyError::NoTarget),
            Err(PickError::AtCapacity) => {
                pending_queue::wait_for_endpoint(
                    worker,
                    worker_config,
                    policy,
                    deadline,
                    &mut self.attempts,
                    source,
                )
                .await?
            }
        };
        self.fallback = None;
        self.pooled = self.checkout_again().await;
        Ok(())
    }

    async fn checkout_again(&mut self) -> Option<Box<UpstreamConn>> {
        let lease = self.lease.as_deref_mut();
        match checkout(self.worker, &self.picked, self.required_protocol, self.owner, lease) {
            Pooled::Ready(conn) => conn,
            Pooled::Opening => self.picked.in_flight.0.wait_for_stream(holder(self.owner)).await,
        }
    }

    /// Prepares an automatic retry of a request to the same upstream endpoint, over another connection and without
    /// backoff.
    async fn retry_now(&mut self, deadline: &mut Deadline, may_reuse: bool) {
        self.transparent_retries += 1;
        let until = self.start_connect_timeout(deadline);
        self.attempts.set_deadline(until);
        // Other idle connections may have been closed along with this one. Multiplexed ones are known to be open.
        self.pooled = if may_reuse { self.checkout_again().await } else { None };
    }

    /// Whether to retry the request because of the status code of the upstream response.
    fn should_retry_status(&self, req: &UpstreamRequest<'_>, can_resend: bool) -> bool {
        let status = req.response.status();
        // A retry would abandon the connection on which the client is authenticated.
        let has_login = |lease: &Lease| lease.is_reused() || matches!(status, 401 | 407);
        let may_retry = status >= 400 && !self.lease.as_deref().is_some_and(has_login);
        let reason = may_retry.then_some(RetryReason::Status(status));
        let should_retry =
            self.retries().try_retry(self.worker, req, can_resend, self.attempt_number, reason);
        if should_retry {
            self.attempts.report_response(self.worker, &self.picked, status, None);
        }
        should_retry
    }

    /// Records a failed upstream attempt. Returns `Ok` if the request may be retried, and the error otherwise.
    #[cold]
    fn handle_failure(
        &self,
        failure: AttemptError,
        req: &UpstreamRequest<'_>,
        can_resend: bool,
    ) -> Result<(), ProxyError> {
        if failure.is_endpoint_fault() {
            if !matches!(failure, AttemptError::ResponseTimeout) {
                self.picked.in_flight.0.forget_protocol();
            }
            self.attempts.report(self.worker, &self.picked, Outcome::Failed);
        }
        if self.retries().try_retry(self.worker, req, can_resend, self.attempt_number, failure.retry_reason())
        {
            return Ok(());
        }
        if self.is_retry() {
            self.worker_config.local.metrics.retries_failed.inc();
        }
        if matches!(failure, AttemptError::Body(BodyError::TooLarge)) {
            self.worker.limit_metrics.body_bytes.inc();
        }
        Err(failure.into())
    }

    fn record_response(&self, req: &UpstreamRequest<'_>, conn: &mut UpstreamConn) -> ProvisionalSuccess {
        if self.is_retry() {
            self.worker_config.local.metrics.retries_ok.inc();
        }
        let is_trailers_only = conn.is_http2() && !req.response.framing().has_framed_body;
        let grpc_status = if is_trailers_only { headers::grpc_status(req.response, &[]) } else { None };
        let success =
            self.attempts.report_response(self.worker, &self.picked, req.response.status(), grpc_status);
        if self.is_fallback() {
            self.picked.in_flight.0.mark_http1_only(self.worker.clock.now());
        }
        if let Some(lease) = &self.lease {
            lease.record(req.response);
        }
        if req.response.has(KnownHeader::KeepAlive) {
            self.picked.in_flight.0.record_keep_alive(req.response);
        }
        // A server that declines a tunnel may no longer read HTTP from that connection, as in Node.js.
        conn.must_close =
            version::requests_tunnel(req.request) || may_have_stray_body(req.request, req.response);
        success
    }

    /// Whether an upstream endpoint that responded before the request body was fully sent is expected to read the rest
    /// of that body (RFC 9112 §9.5).
    fn expects_rest_of_body(&self, response: &Head) -> bool {
        match response.status() {
            // A gRPC call is over once its response ends.
            _ if self.required_protocol == UpstreamProtocol::Http2 => false,
            200..=299 => true,
            300..=399 => !headers::closes_connection(response),
            401 | 407 => self.lease.is_some() && !headers::closes_connection(response),
            _ => false,
        }
    }
}

enum Pooled {
    /// `None` if a new connection must be opened.
    Ready(Option<Box<UpstreamConn>>),
    /// An HTTP/2 connection is being opened, which the request may be able to share.
    Opening,
}

/// Takes an upstream connection from the connection pool.
#[inline(always)]
fn checkout(
    worker: &Worker,
    picked: &PickedEndpoint,
    required_protocol: UpstreamProtocol,
    owner: Option<ConnectionOwner<'_>>,
    lease: Option<&mut Lease>,
) -> Pooled {
    let endpoint = &picked.in_flight.0;
    let protocol = endpoint.protocol(required_protocol, worker.clock.now());
    // The task registers its own waker when it waits for the response.
    let cx = &mut Context::from_waker(Waker::noop());
    if let Some(lease) = lease {
        return Pooled::Ready(lease.checkout(cx, endpoint, protocol));
    }
    if protocol != UpstreamProtocol::Http1
        && let Some(stream) = endpoint.checkout_stream(holder(owner))
    {
        return Pooled::Ready(Some(stream));
    }
    match endpoint.checkout(cx, protocol) {
        None if protocol != UpstreamProtocol::Http1 && endpoint.multiplexed.is_connecting() => {
            Pooled::Opening
        }
        taken => Pooled::Ready(taken),
    }
}

/// Whether a response must not have a body, but its server may be about to send one, which the next request would read
/// as its response.
fn may_have_stray_body(request: &Head, response: &Head) -> bool {
    let length = response.framing().content_length;
    match response.status() {
        204 | 304 => length > Some(0) || response.has(KnownHeader::TransferEncoding),
        _ => length != Some(0) && request.method() == b"HEAD",
    }
}

fn holder(owner: Option<ConnectionOwner<'_>>) -> Holder {
    owner.map_or(Holder::Request, ConnectionOwner::holder)
}

/// The app's retry settings and its retry budget.
struct RetryPolicy<'a> {
    config: &'a Retry,
    budget: &'a RetryBudget,
    metrics: &'a AppMetrics,
}

impl<'a> RetryPolicy<'a> {
    fn new(WorkerConfig { local, .. }: &'a WorkerConfig, policy: &'a Policy) -> Self {
        Self { config: &policy.retry, budget: &local.retries, metrics: &local.metrics }
    }

    fn is_disabled(&self) -> bool {
        self.config.attempts <= 1
    }

    /// Counts the request in the retry budget. Always returns 1, the attempt number of the request's first upstream
    /// attempt.
    fn record_request(&self, worker: &Worker) -> u32 {
        if !self.is_disabled() {
            self.budget.record_request(worker.clock.now());
        }
        1
    }

    /// Returns whether to retry the upstream request. If so, the retry is deducted from the app's retry budget.
    fn try_retry(
        &self,
        worker: &Worker,
        req: &UpstreamRequest<'_>,
        is_replayable: bool,
        attempts: u32,
        reason: Option<RetryReason>,
    ) -> bool {
        let Some(reason) = reason.filter(|_| !self.is_disabled()) else { return false };
        let request = retry::RetryContext {
            is_idempotent: req.is_idempotent,
            is_replayable,
            has_sent_body: !req.can_resend(),
            attempts,
        };
        if !retry::may_retry(self.config, reason, request) {
            return false;
        }
        let is_within_budget = self.budget.try_withdraw(worker.clock.now(), self.config.budget);
        if !is_within_budget {
            self.metrics.retries_over_budget.inc();
        }
        is_within_budget
    }

    /// Waits for the backoff delay before retrying an upstream request. The delay grows with each attempt.
    async fn backoff(
        &self,
        worker: &Worker,
        deadline: &mut Deadline,
        attempts: u32,
    ) -> Result<(), ProxyError> {
        let delay = retry::backoff(self.config, attempts, worker.random());
        deadline.start(&worker.clock, TimeoutKind::Upstream, Duration::ZERO);
        let until = deadline.timer.deadline();
        worker.clock.timeout_at(&deadline.timer, until, tokio::time::sleep(delay)).await.map_err(expiry_error)
    }
}

fn expiry_error(expiry: Expiry) -> ProxyError {
    match expiry {
        Expiry::Deadline => ProxyError::ResponseTimeout,
        Expiry::Aborted => ProxyError::Aborted,
    }
}

impl UpstreamRequest<'_> {
    /// Whether the request can be sent upstream again: it has no body, or none of it has been written yet.
    fn can_resend(&self) -> bool {
        !self.has_body || self.request_writer.bytes_written() == 0
    }

    /// Drops the upstream connection and rewinds the request so that a retry can send it again. Returns whether the
    /// connection was HTTP/2. With `is_recorded`, the body is read again from its start.
    #[cold]
    fn rewind(&mut self, conn: UpstreamConn, is_recorded: bool) -> bool {
        match (conn.is_http2(), is_recorded || !self.has_body) {
            (true, _) => self.request_writer.rewind_frames(),
            (false, true) => self.request_writer.restart(self.request),
            (false, false) => self.request_writer.rewind(),
        }
        conn.is_http2()
    }
}
