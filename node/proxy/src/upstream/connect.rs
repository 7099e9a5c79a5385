//! Connects to an upstream endpoint, trying one endpoint after another until a shared deadline.
//!
//! This follows Happy Eyeballs (RFC 8305). A host is a DNS name or the target of one SRV record. Each of its addresses
//! is a separate endpoint, with its own health checks, counters and share of the traffic. So the load balancing
//! strategy picks the first endpoint to try, and IPv4 addresses are backups for IPv6 ones (see `target_addresses` in
//! `pool_task`).
//!
//! This module adds the fallback between address families: if the first endpoint belongs to a dual-stack host, the next
//! attempt always goes to an address of the other family of the same host, which is the order of §4. It starts as soon
//! as the first attempt has failed, or after [`ATTEMPT_DELAY`] if that is still pending. Then both attempts race; the
//! first to succeed is used and the other is closed.
//!
//! If the second attempt wins, the first counts as failed, and this worker starts with the other family for
//! [`FAMILY_PREFERENCE_TTL`], so that a broken family delays one connection rather than all. An attempt includes the
//! TLS handshake if the pool uses TLS: a path that only carries small packets is unusable.

use std::{
    cell::Cell,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use flotilla_net::{
    address::Address,
    metrics::{AppMetrics, Outcome},
    runtime::{
        clock::{Expiry, Timer, millis},
        descriptors::Ceiling,
    },
    stream::Stream,
};
use flotilla_spec::{Limits, UpstreamProtocol};
use futures_util::future::{Either, select};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    access_log::AttemptLog,
    limit::{memory::SHARE_FACTOR, semaphore::Lane},
    upstream::{
        Endpoint,
        balance::mix,
        concurrency_limit::{self, ConcurrencyLimits, Permit},
        conn_pool::{InFlight, LocalEndpoint},
        dial::{AttemptError, Purpose, SocketOptions, connect},
        discovery,
        endpoint_stats::EndpointStats,
        pool::{EndpointView, LocalPool, PickError},
        scale_to,
    },
    worker_services::Services,
};

/// How long to wait for a connection to one address before also trying the other IP address family (RFC 8305 §5,
/// Connection Attempt Delay).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long to prefer the IP address family (IPv4 or IPv6) that won a Happy Eyeballs race. For comparison, RFC 6555
/// §4.2 suggests ten minutes for end-user clients, which may move between networks.
const FAMILY_PREFERENCE_TTL: Duration = Duration::from_secs(60);
/// How long to keep retrying if every endpoint refuses connections, as a server does briefly while it restarts.
const REFUSED_RETRY_MAX: Duration = Duration::from_secs(1);
/// Initial backoff before retrying when every endpoint refuses connections; it doubles each time.
const REFUSED_BACKOFF_MIN: Duration = Duration::from_millis(67);
/// Maximum number of sessions and requests per app and worker that may be waiting to retry after every upstream endpoint
/// refused the connection. Any further ones fail without that retry.
const CONNECT_RETRIES_WAITING_MAX: usize = 1_000;
/// How long after a connect or a response head a reset still counts as a failure. Without a limit, every restart of a
/// server with long-lived streams would eject it.
const RESET_WINDOW_SECONDS: u16 = 10;

/// The reason why no connection to any upstream endpoint could be established.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectError {
    /// Connecting failed for every upstream endpoint that could be tried.
    Failed,
    Timeout,
    /// The untried endpoints are at their concurrency limit: see [`Attempts::wait_for_capacity`].
    AtCapacity,
    /// This process has no file descriptor left for the app.
    Overloaded,
    Aborted,
}

/// The connection attempts of one session or request: the endpoints tried so far, and the deadline.
pub(crate) struct Attempts<'a> {
    pool: &'a LocalPool,
    view: Rc<EndpointView>,
    /// The request's hash key, for hash-based load balancing strategies.
    key: Option<u64>,
    /// Indexes of the endpoints that were tried. The vector is not allocated until the first attempt has failed.
    tried: Vec<u32>,
    has_failed: bool,
    deadline: u64,
    purpose: Purpose,
    /// HTTP version that the request requires of the upstream connection, if the version is negotiated by ALPN.
    required_protocol: UpstreamProtocol,
    /// The most recent delay before retrying to connect, after every upstream endpoint had refused the connection; zero
    /// before the first such delay.
    backoff: Duration,
    /// Records the upstream connection attempts for the access log; `None` if they are not logged.
    pub(crate) attempt_log: Option<&'a AttemptLog>,
    /// A probe may use the descriptors that traffic has to leave.
    pub(crate) is_probe: bool,
    /// The pools of an app share one queue, in which a mirrored request must not take the place of a client's.
    pub(crate) may_queue: bool,
}

/// The more connections an app has, the more descriptors it must leave to the others, as with memory.
fn ceiling_for(services: &Services, endpoint: &LocalEndpoint) -> Ceiling {
    // Only the second count includes connections that are still being opened.
    let held = endpoint.app_metrics.upstream_active.get().max(endpoint.pending().into());
    services.descriptors.lowered(held / SHARE_FACTOR)
}

/// A guard that counts a request or session as pending while it waits in the queue for upstream capacity.
pub(crate) struct PendingGuard(
    Rc<AppMetrics>,
    #[expect(dead_code, reason = "the permit is released on drop")] Permit,
);

/// Why a request that was queued for upstream capacity left the queue without getting an endpoint.
pub(crate) enum QueueError<E> {
    /// The queue of requests waiting for upstream capacity is full.
    Full,
    /// The request leaves the queue for upstream capacity because its pool has no endpoint left to wait for.
    NoEndpoint,
    Cancelled(E),
}

/// The limits and the counters of an app's queue of pending requests.
#[derive(Clone, Copy)]
pub(crate) struct PendingQueue<'a> {
    pub(crate) limits: &'a Limits,
    pub(crate) concurrency: Option<&'a Arc<ConcurrencyLimits>>,
    pub(crate) metrics: &'a Rc<AppMetrics>,
}

impl PendingQueue<'_> {
    /// Returns how long a request or session that is queued now may wait for upstream capacity.
    pub(crate) fn timeout(self) -> Duration {
        self.concurrency
            .map_or(self.limits.pending_timeout, |concurrency| concurrency.pending_timeout(self.limits))
    }
}

impl PendingGuard {
    /// Takes a place in the queue of requests that wait because a concurrency limit is reached; `None` if the queue is
    /// full or queueing is disabled.
    pub(crate) fn acquire(services: &Services, queue: PendingQueue<'_>) -> Option<PendingGuard> {
        let PendingQueue { limits, concurrency, metrics } = queue;
        let Some(permit) = concurrency.and_then(|concurrency| concurrency.try_acquire_pending(limits)) else {
            services.limit_metrics.pending.inc();
            return None;
        };
        metrics.pending.inc();
        Some(PendingGuard(Rc::clone(metrics), permit))
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.0.pending.dec();
    }
}

/// The index of an upstream endpoint, and the permit acquired under that endpoint's concurrency limit, if it has one.
type IndexAndPermit = (u32, Option<Permit>);

/// An upstream endpoint that the load balancer picked for a session or request.
pub(crate) struct PickedEndpoint {
    pub(crate) in_flight: InFlight,
    view: Rc<EndpointView>,
    index: u32,
    /// `None` unless response times are measured.
    timer: Option<Box<ResponseTimer>>,
}

/// Measures a response time. An attempt that is abandoned shows its lower bound, without which a hung endpoint has no
/// samples, and comes to look fastest.
struct ResponseTimer {
    /// `None` once the attempt has an outcome.
    endpoint: Cell<Option<Rc<LocalEndpoint>>>,
    started_at: Instant,
    started_millis: u64,
}

impl ResponseTimer {
    fn start(endpoint: &Rc<LocalEndpoint>, now: u64) -> Self {
        Self {
            endpoint: Cell::new(Some(Rc::clone(endpoint))),
            started_at: Instant::now(),
            started_millis: now,
        }
    }

    /// Returns when the attempt started.
    fn stop(&self) -> Instant {
        self.endpoint.take();
        self.started_at
    }
}

impl Drop for ResponseTimer {
    fn drop(&mut self) {
        let Some(endpoint) = self.endpoint.take() else { return };
        let elapsed = self.started_at.elapsed();
        let now = self.started_millis + millis(elapsed);
        if endpoint.latency(now) < Some(elapsed.as_secs_f64() * 1e6) {
            endpoint.observe(now, elapsed, false);
        }
    }
}

impl PickedEndpoint {
    fn endpoint(&self) -> &Endpoint {
        &self.view.set.endpoints[self.index as usize]
    }

    /// Returns the cancellation token that closes a session when the endpoint becomes unhealthy; `None` if sessions are
    /// configured to stay open in that case.
    pub(crate) fn session_token(&self) -> Option<&Arc<CancellationToken>> {
        self.endpoint().down_token.as_ref()
    }
}

/// A success that was reported at a connect or a response head, because the session or body may last for days.
/// It is small enough for the padding of a response, of which a request's task has several copies.
#[derive(Clone, Copy)]
pub(crate) struct ProvisionalSuccess {
    ended_failures: u16,
    at_seconds: u16,
}

impl ProvisionalSuccess {
    /// Counts it as a failure, because the endpoint has broken the connection.
    #[cold]
    pub(crate) fn retract(self, services: &Services, view: &EndpointView, to: &LocalEndpoint) {
        let endpoint = view.set.endpoints.iter().find(|one| one.is(&to.address, &to.target));
        if wrapping_seconds(services).wrapping_sub(self.at_seconds) < RESET_WINDOW_SECONDS
            && let Some(Endpoint { stats: Some(stats), is_half_open, .. }) = endpoint
        {
            stats.retract(services.index, self.ended_failures.into(), *is_half_open);
        }
    }
}

fn wrapping_seconds(services: &Services) -> u16 {
    u16::try_from((services.clock.now() / 1_000) & 0xffff).unwrap_or_default()
}

/// The upstream endpoint of an established session. While this value lives, the session counts as in flight at the
/// endpoint and holds its concurrency permit. The session's success or failure is reported through it.
pub(crate) struct SessionEndpoint {
    in_flight: InFlight,
    pub(crate) stats: Option<Arc<EndpointStats>>,
    /// Ends the session with the traffic of a failover pool, or when discovery removes the endpoint. DNS does not,
    /// because many servers return another subset of the addresses each time.
    removal: Option<Arc<CancellationToken>>,
    pub(crate) is_half_open: bool,
    picked_at: Option<Instant>,
    /// The app name with which per-target metrics are labelled; `None` if they are disabled for the app.
    metrics_app: Option<Arc<str>>,
}

impl SessionEndpoint {
    pub(crate) fn into_permit(mut self) -> Option<Permit> {
        self.in_flight.release_permit()
    }

    pub(crate) fn endpoint(&self) -> &Rc<LocalEndpoint> {
        &self.in_flight.0
    }

    /// Whether the session must leave its endpoint.
    pub(crate) fn is_removed(&self) -> bool {
        self.removal.as_ref().is_some_and(|removal| removal.is_cancelled())
    }

    /// Records a success without a latency.
    pub(crate) fn confirm(&self, services: &Services) {
        if let Some(record) = &self.stats {
            record.report(services.index, Outcome::Success, self.is_half_open);
        }
    }

    /// Records a session's success or failure in the statistics of its upstream endpoint, as [`Attempts::report`] does.
    pub(crate) fn report(&self, services: &Services, outcome: Outcome) {
        if let Some(record) = &self.stats {
            record.report(services.index, outcome, self.is_half_open);
        }
        let Some(at) = self.picked_at else { return };
        let (endpoint, elapsed) = (&self.in_flight.0, at.elapsed());
        endpoint.observe(services.clock.now(), elapsed, outcome != Outcome::Success);
        if let Some(app) = &self.metrics_app {
            endpoint.request_metrics(services, app).record(outcome, elapsed);
        }
    }
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(
        services: &Services,
        pool: &'a LocalPool,
        key: Option<u64>,
        deadline: u64,
    ) -> Attempts<'a> {
        Attempts {
            pool,
            view: pool.view(services),
            key,
            tried: Vec::new(),
            has_failed: false,
            deadline,
            purpose: Purpose::Http,
            required_protocol: UpstreamProtocol::Auto,
            backoff: Duration::ZERO,
            attempt_log: None,
            is_probe: false,
            may_queue: true,
        }
    }

    /// Creates the state that tracks the upstream connection attempts of a TCP session. The caller sets the upstream
    /// socket's options later, once they are needed.
    pub(crate) fn for_session(
        services: &Services,
        pool: &'a LocalPool,
        key: Option<u64>,
        deadline: u64,
    ) -> Attempts<'a> {
        Attempts { purpose: Purpose::Session, ..Attempts::new(services, pool, key, deadline) }
    }

    /// Requires the given HTTP version from upstream endpoints that negotiate the version by ALPN.
    pub(crate) fn require_protocol(&mut self, protocol: UpstreamProtocol) {
        self.required_protocol = protocol;
    }

    /// Excludes the endpoints with these addresses from load balancing, because the same request or datagram has
    /// already been sent to them.
    pub(crate) fn exclude(&mut self, addresses: &[Address]) {
        self.exclude_if(|one| addresses.contains(&one.address));
    }

    fn exclude_if(&mut self, is_tried: impl Fn(&Endpoint) -> bool) {
        let endpoints = (0_u32..).zip(&self.view.set.endpoints);
        let excluded = endpoints.filter(|(_, candidate)| is_tried(candidate));
        self.tried.extend(excluded.map(|(index, _)| index));
    }

    /// Excludes the servers that already have the request. They have not failed, so the backups are excluded too.
    pub(crate) fn exclude_for_hedge(&mut self, busy: &[Rc<LocalEndpoint>]) {
        let set = &self.view.set;
        self.tried.extend(set.usable().filter(|index| {
            let endpoint @ Endpoint { twin, rank, .. } = &set.endpoints[*index as usize];
            rank.is_backup && !busy.is_empty() && set.reserve.contains(index)
                || busy
                    .iter()
                    .any(|to| endpoint.is(&to.address, &to.target) || twin.as_ref() == Some(&to.address))
        }));
    }

    /// Restricts load balancing to the given endpoint, provided that it is still eligible for traffic.
    pub(crate) fn restrict_to(&mut self, endpoint: &LocalEndpoint) {
        let EndpointView { set, endpoints, .. } = &*self.view;
        let is_wanted = |index: &u32| {
            endpoints[*index as usize].is_same_peer(endpoint) && !set.endpoints[*index as usize].is_half_open
        };
        if let Some(wanted) = set.usable().find(is_wanted) {
            self.tried = set.usable().filter(|&index| index != wanted).collect();
        }
    }

    /// Lets the next load balancer pick choose any endpoint again, after [`Attempts::restrict_to`] has limited the
    /// first pick to one endpoint. A failed connection attempt can then be retried on another endpoint.
    pub(crate) fn lift_restriction(&mut self) {
        self.tried.clear();
    }

    /// Picks an upstream endpoint for a request. Fails if other requests are already waiting for the same
    /// capacity, because those requests must be served first.
    pub(crate) fn pick(&self, services: &Services) -> Result<PickedEndpoint, PickError> {
        match self.pool.wait_queue() {
            Some(queue) if queue.has_waiters(self.lane()) => Err(PickError::AtCapacity),
            Some(_) | None => self.pick_bypassing_queue(services),
        }
    }

    /// A sticky session waits for its own endpoint only, and a retry for the untried ones, so they must not hold up the
    /// requests that can use others.
    fn lane(&self) -> Lane {
        if self.has_failed && !self.tried.is_empty() {
            return Some(self.tried.iter().fold(0, |lane, &index| lane | 1 << (mix(index.into()) % 64)));
        }
        self.key.filter(|key| self.view.sticky.as_ref().is_some_and(|sticky| sticky.endpoint(*key).is_some()))
    }

    /// Picks an upstream endpoint immediately, even if other requests are queued at a concurrency limit.
    fn pick_bypassing_queue(&self, services: &Services) -> Result<PickedEndpoint, PickError> {
        let mut picked = self.pool.pick(services, &self.view, self.key, &self.tried)?;
        if self.view.set.has_dual_stack {
            picked = self.prefer_faster_family(services, picked);
        }
        if self.view.set.has_half_open {
            picked = self.pick_with_trial_permit(services, picked)?;
        }
        Ok(self.start_attempt(services, picked))
    }

    fn start_attempt(&self, services: &Services, (index, permit): IndexAndPermit) -> PickedEndpoint {
        let in_flight = InFlight::new(&self.view.endpoints[index as usize], permit);
        if let Some(attempt_log) = self.attempt_log {
            attempt_log.record_attempt(&in_flight.0.address);
        }
        let is_timed = self.pool.tracks_latency || self.pool.has_target_metrics;
        let timer = is_timed.then(|| Box::new(ResponseTimer::start(&in_flight.0, services.clock.now())));
        PickedEndpoint { in_flight, view: Rc::clone(&self.view), index, timer }
    }

    /// Returns the picked endpoint if its circuit breaker is closed, or is half-open and admits this request as a
    /// trial. Otherwise picks another endpoint that meets this condition.
    fn pick_with_trial_permit(
        &self,
        services: &Services,
        mut picked: IndexAndPermit,
    ) -> Result<IndexAndPermit, PickError> {
        let mut excluded = self.tried.clone();
        loop {
            let Endpoint { stats, is_half_open, .. } = &self.view.set.endpoints[picked.0 as usize];
            if !is_half_open || stats.as_ref().is_none_or(|stats| stats.try_acquire_trial()) {
                return Ok(picked);
            }
            excluded.push(picked.0);
            picked = self.pool.pick(services, &self.view, self.key, &excluded)?;
        }
    }

    /// If the selected upstream address recently lost a Happy Eyeballs race, tries to replace it with an address of the
    /// same host in the other IP family.
    fn prefer_faster_family(&self, services: &Services, picked: IndexAndPermit) -> IndexAndPermit {
        let is_slow = |index: u32| self.view.endpoints[index as usize].is_slow(services.clock.now());
        if !is_slow(picked.0) {
            return picked;
        }
        self.pick_other_family(services, &self.view.set.endpoints[picked.0 as usize])
            .filter(|(fallback, _)| !is_slow(*fallback))
            .unwrap_or(picked)
    }

    /// Waits in FIFO order until an endpoint has capacity. The wait is cancelled when `poll_cancel` is ready.
    pub(crate) async fn wait_for_capacity<E>(
        &mut self,
        services: &Services,
        pending: PendingQueue<'_>,
        poll_cancel: impl FnMut(&mut Context<'_>) -> Poll<E>,
    ) -> Result<PickedEndpoint, QueueError<E>> {
        let Some(queue) = self.pool.wait_queue().map(Arc::clone) else { return Err(QueueError::NoEndpoint) };
        services.limit_metrics.target_hard.inc();
        let waiting = self
            .may_queue
            .then(|| PendingGuard::acquire(services, pending))
            .flatten()
            .ok_or(QueueError::Full)?;
        let lane = self.lane();
        let attempt = || {
            self.refresh_view(services);
            match self.pick_bypassing_queue(services) {
                Err(PickError::AtCapacity) => None,
                decided => Some(decided),
            }
        };
        let waited = concurrency_limit::wait(&queue, lane, attempt, poll_cancel).await;
        drop(waiting);
        waited.map_err(QueueError::Cancelled)?.map_err(|_no_endpoint| QueueError::NoEndpoint)
    }

    /// Picks an untried endpoint for a retry, or any endpoint if all were tried, and sets the new connect deadline.
    pub(crate) fn pick_for_retry(
        &mut self,
        services: &Services,
        failed: &mut PickedEndpoint,
        deadline: u64,
    ) -> Result<PickedEndpoint, PickError> {
        self.deadline = deadline;
        self.mark_tried(services, failed);
        self.exclude(failed.endpoint().twin.as_slice());
        match self.pick_replacement(services, failed) {
            Err(PickError::NoEndpoint) => self.pick_again(services, failed),
            picked => picked,
        }
    }

    /// Picks among all endpoints. The request bypasses the queue, because it was already admitted once.
    fn pick_again(
        &mut self,
        services: &Services,
        failed: &mut PickedEndpoint,
    ) -> Result<PickedEndpoint, PickError> {
        self.tried.clear();
        self.refresh_view(services);
        failed.in_flight.release_permit();
        self.pick_bypassing_queue(services)
    }

    /// Switches to the endpoints that the pool has now.
    fn refresh_view(&mut self, services: &Services) {
        let old = std::mem::replace(&mut self.view, self.pool.view(services));
        if !Rc::ptr_eq(&old, &self.view) {
            let tried = self.tried.drain(..).map(|index| &old.set.endpoints[index as usize]);
            let tried = Vec::from_iter(tried);
            self.exclude_if(|one| tried.iter().any(|old| one.is(&old.address, &old.target)));
        }
    }

    /// Sets the deadline for connecting to an upstream endpoint. Used when the request had to wait before an endpoint
    /// could be picked for it.
    pub(crate) fn set_deadline(&mut self, deadline: u64) {
        self.deadline = deadline;
    }

    /// Records that an upstream attempt to the endpoint `picked` got an HTTP response with this `status`. Logs the
    /// status, and passes the resulting success or failure to [`Attempts::report`].
    pub(crate) fn report_response(
        &self,
        services: &Services,
        picked: &PickedEndpoint,
        status: u16,
        grpc_status: Option<u32>,
    ) -> ProvisionalSuccess {
        if let Some(attempt_log) = self.attempt_log {
            attempt_log.record_status(&picked.in_flight.0.address, status);
        }
        self.report(
            services,
            picked,
            super::outlier::outcome_of(status, grpc_status, &self.pool.config.outlier),
        )
    }

    /// Reports the success or failure of an attempt at the picked endpoint. Call this once per attempt.
    pub(crate) fn report(
        &self,
        services: &Services,
        picked: &PickedEndpoint,
        outcome: Outcome,
    ) -> ProvisionalSuccess {
        let Endpoint { stats, is_half_open, .. } = picked.endpoint();
        let ended_failures =
            stats.as_ref().map_or(0, |stats| stats.report(services.index, outcome, *is_half_open));
        if let Some(attempt_log) = self.attempt_log {
            attempt_log.record_outcome(&picked.in_flight.0.address, outcome);
        }
        if let Some(timer) = &picked.timer {
            let (endpoint, elapsed) = (&picked.in_flight.0, timer.stop().elapsed());
            endpoint.observe(services.clock.now(), elapsed, outcome != Outcome::Success);
            if self.pool.has_target_metrics {
                endpoint.request_metrics(services, &self.pool.app).record(outcome, elapsed);
            }
        }
        // Any other outcome has already counted.
        let age = if outcome == Outcome::Success { 0 } else { RESET_WINDOW_SECONDS };
        ProvisionalSuccess {
            ended_failures: u16::try_from(ended_failures).unwrap_or(u16::MAX),
            at_seconds: wrapping_seconds(services).wrapping_sub(age),
        }
    }

    /// Converts the endpoint that load balancing picked into a handle, with which the session later reports its success
    /// or failure.
    #[cfg(target_os = "linux")]
    pub(crate) fn session_endpoint(&self, picked: PickedEndpoint) -> SessionEndpoint {
        let Endpoint { stats, is_half_open, removal, down_token, target, .. } =
            &picked.view.set.endpoints[picked.index as usize];
        SessionEndpoint {
            removal: down_token
                .clone()
                .or_else(|| removal.clone().filter(|_| discovery::parse_target(target).is_some())),
            in_flight: picked.in_flight,
            stats: stats.clone(),
            is_half_open: *is_half_open,
            picked_at: picked.timer.map(|timer| timer.stop()),
            metrics_app: self.pool.has_target_metrics.then(|| Arc::clone(&self.pool.app)),
        }
    }

    /// Connects to `picked`, or to other endpoints if that fails; `picked` is updated to the endpoint that was
    /// connected to. If every endpoint refuses the connection, all are retried for up to [`REFUSED_RETRY_MAX`].
    pub(crate) async fn connect(
        &mut self,
        services: &Services,
        timer: &Timer,
        picked: &mut PickedEndpoint,
    ) -> Result<Stream, ConnectError> {
        let mut had_other_failure = false;
        loop {
            let is_dual_stack = picked.endpoint().dual_stack.is_some();
            let until = self.attempt_deadline(services.clock.now(), if is_dual_stack { 2 } else { 1 });
            let result = match is_dual_stack {
                false => {
                    let (endpoint, removal) = (&picked.in_flight.0, picked.endpoint().removal.as_deref());
                    let options = self.socket_options(services, endpoint);
                    connect(
                        &services.clock,
                        timer,
                        until,
                        (endpoint, removal),
                        options,
                        self.required_protocol,
                    )
                    .await
                }
                // Box the race: few targets are dual-stack names, and this keeps the future small for all others.
                true => Box::pin(self.race(services, timer, until, picked)).await,
            };
            // During backoff, endpoints that still refuse connections were already reported as failed.
            let is_news = self.backoff.is_zero() && !matches!(result, Err(AttemptError::Removed));
            let error = match result {
                Ok(stream) => return Ok(stream),
                Err(AttemptError::Removed) => ConnectError::Failed,
                Err(AttemptError::Refused) => {
                    self.pool.upstream.failures.record(picked.in_flight.0.address.inet());
                    ConnectError::Failed
                }
                Err(AttemptError::Failed) => {
                    had_other_failure = true;
                    ConnectError::Failed
                }
                Err(AttemptError::Expired(Expiry::Deadline)) => {
                    self.pool.upstream.failures.record(None);
                    had_other_failure = true;
                    ConnectError::Timeout
                }
                Err(AttemptError::Expired(Expiry::Aborted)) => return Err(ConnectError::Aborted),
                Err(AttemptError::Shortage) => {
                    services.limit_metrics.descriptors.inc();
                    return Err(ConnectError::Overloaded);
                }
            };
            if is_news {
                self.report(services, picked, Outcome::Failed);
            }
            if services.clock.now() >= self.deadline {
                return Err(ConnectError::Timeout);
            }
            self.mark_tried(services, picked);
            if is_dual_stack && let Some(fallback) = self.pick_other_family(services, picked.endpoint()) {
                *picked = self.start_attempt(services, fallback);
                continue;
            }
            let next = match self.pick_for_failover(services, picked) {
                Err(PickError::NoEndpoint)
                    if !had_other_failure && self.back_off(services, timer).await.is_some() =>
                {
                    self.pick_again(services, picked)
                }
                next => next,
            };
            *picked = next.map_err(|reason| match reason {
                PickError::NoEndpoint => error,
                PickError::AtCapacity => ConnectError::AtCapacity,
            })?;
        }
    }

    fn socket_options(&self, services: &Services, endpoint: &LocalEndpoint) -> SocketOptions {
        let ceiling = if self.is_probe { Ceiling::NONE } else { ceiling_for(services, endpoint) };
        SocketOptions { purpose: self.purpose, ceiling }
    }

    /// Waits with an exponential backoff after every endpoint has refused the connection.
    /// Returns `None` if time has run out or too many requests are already backing off.
    async fn back_off(&mut self, services: &Services, timer: &Timer) -> Option<()> {
        let delay = if self.backoff.is_zero() { REFUSED_BACKOFF_MIN } else { self.backoff * 2 };
        if delay > REFUSED_RETRY_MAX {
            return None;
        }
        self.backoff = delay;
        let _retry_permit =
            self.pool.apps.slots(&self.pool.app).connect_retries.try_acquire(CONNECT_RETRIES_WAITING_MAX)?;
        services.clock.timeout_at(timer, self.deadline, sleep(delay)).await.ok()
    }

    /// Runs a Happy Eyeballs race: connects to the endpoint `picked` and, after the Connection Attempt Delay, also to
    /// an address of the same host in the other IP family.
    ///
    /// Sets `picked` to the endpoint that connected or, if both failed, to the one that failed last. A failure of the
    /// endpoint that does not end up in `picked` is recorded here.
    async fn race(
        &mut self,
        services: &Services,
        timer: &Timer,
        until: u64,
        picked: &mut PickedEndpoint,
    ) -> Result<Stream, AttemptError> {
        let (clock, options, required_protocol) =
            (&services.clock, self.socket_options(services, &picked.in_flight.0), self.required_protocol);
        let (first, removal) = (Rc::clone(&picked.in_flight.0), picked.endpoint().removal.clone());
        let mut primary =
            pin!(connect(clock, timer, until, (&first, removal.as_deref()), options, required_protocol));
        if let Either::Left((result, _)) = select(&mut primary, pin!(sleep(ATTEMPT_DELAY))).await {
            return result;
        }
        let Some(fallback) = self.pick_other_family(services, picked.endpoint()) else {
            return primary.await;
        };
        let fallback = self.start_attempt(services, fallback);
        let (second, removal) = (Rc::clone(&fallback.in_flight.0), fallback.endpoint().removal.clone());
        let secondary =
            pin!(connect(clock, timer, until, (&second, removal.as_deref()), options, required_protocol));
        match select(primary, secondary).await {
            Either::Left((Ok(stream), _)) => {
                first.app_metrics.connects_lost.inc();
                Ok(stream)
            }
            Either::Right((Err(AttemptError::Shortage), primary)) => primary.await,
            Either::Left((Err(AttemptError::Expired(Expiry::Aborted)), _)) => {
                Err(AttemptError::Expired(Expiry::Aborted))
            }
            Either::Left((Err(_), secondary)) => {
                self.mark_failed(services, std::mem::replace(picked, fallback));
                secondary.await
            }
            Either::Right((Ok(stream), _)) => {
                first.app_metrics.connects_lost.inc();
                first.mark_slow_until(clock.after(FAMILY_PREFERENCE_TTL));
                self.mark_failed(services, std::mem::replace(picked, fallback));
                Ok(stream)
            }
            Either::Right((Err(_), primary)) => {
                self.mark_failed(services, fallback);
                primary.await
            }
        }
    }

    fn mark_failed(&mut self, services: &Services, failed: PickedEndpoint) {
        self.report(services, &failed, Outcome::Failed);
        self.tried.push(failed.index);
    }

    /// Picks an untried upstream endpoint that belongs to the same host but to the other IP address family (IPv4 or
    /// IPv6).
    fn pick_other_family(&self, services: &Services, original: &Endpoint) -> Option<IndexAndPermit> {
        let set = &self.view.set;
        let family = |endpoint: &Endpoint| endpoint.address.inet().map(|address| address.is_ipv6());
        let is_other_family = |index: &u32| {
            let candidate = &set.endpoints[*index as usize];
            candidate.dual_stack.is_some()
                && (candidate.dual_stack, &candidate.target) == (original.dual_stack, &original.target)
                && family(candidate) != family(original)
                && !candidate.is_half_open
                && !self.tried.contains(index)
        };
        let alternatives = || set.usable().filter(is_other_family);
        let index = alternatives().nth(scale_to(services.random(), alternatives().count()))?;
        Some((index, self.pool.acquire_permit(&self.view, index).ok()?))
    }

    fn mark_tried(&mut self, services: &Services, failed: &PickedEndpoint) {
        self.has_failed = true;
        self.refresh_view(services);
        self.exclude_if(|one| one.is(&failed.endpoint().address, &failed.endpoint().target));
    }

    /// Picks the endpoint to connect to after a failed connect. The last resort is an ejected one, which may have recovered.
    fn pick_for_failover(
        &self,
        services: &Services,
        failed: &mut PickedEndpoint,
    ) -> Result<PickedEndpoint, PickError> {
        self.pick_replacement(services, failed).or_else(|error| {
            let set = &self.view.set;
            let ejected = set.ejected.iter().copied().filter(|_| error == PickError::NoEndpoint);
            let mut untried =
                ejected.filter(|one| !self.tried.contains(one) && !set.endpoints[*one as usize].is_half_open);
            let picked = untried.find_map(|one| Some((one, self.pool.acquire_permit(&self.view, one).ok()?)));
            Ok(self.start_attempt(services, picked.ok_or(error)?))
        })
    }

    fn pick_replacement(
        &self,
        services: &Services,
        failed: &mut PickedEndpoint,
    ) -> Result<PickedEndpoint, PickError> {
        let picked = self.pick(services);
        if matches!(picked, Err(PickError::AtCapacity)) {
            failed.in_flight.release_permit();
        }
        picked
    }

    /// Returns the deadline of the next upstream connection attempt. While untried endpoints remain, the attempt gets
    /// only half of the remaining time, so that one unresponsive endpoint cannot use up the whole timeout.
    fn attempt_deadline(&self, now: u64, concurrent: usize) -> u64 {
        let all = self.view.set.available.len() + self.view.set.reserve.len() + self.view.set.ejected.len();
        let others = all.saturating_sub(self.tried.len() + concurrent);
        if others == 0 || self.deadline == flotilla_net::runtime::clock::NEVER {
            return self.deadline;
        }
        now + self.deadline.saturating_sub(now).div_ceil(2)
    }
}
