//! TCP sessions: joins one client connection to one upstream connection, byte for byte.
//!
//! A session that one side has half-closed stays open in the other direction. A reset from either side is propagated to
//! the other, after all data that preceded it. HTTP tunnels use [`copy_streams`] as well.
//!
//! Small messages are copied through a buffer: one read, one write. A direction that fills its buffer switches to bulk
//! mode and uses splice(2) through a pipe, until the reads become small again.

use std::{
    future::{Future, poll_fn},
    io,
    net::{IpAddr, Shutdown},
    ops::Range,
    os::fd::{AsFd, BorrowedFd},
    pin::pin,
    rc::{Rc, Weak},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use flotilla_net::{
    address::Address,
    batch::BatchedSocket,
    close::{CloseReason, reset_on_close},
    metrics::{AppMetrics, LocalCounter, Outcome},
    proxy_protocol,
    raw_io::clear_readiness,
    runtime::{
        buffers::Buffer,
        clock::{Expiry, NEVER, Timer},
        heavy,
        pipe::Pipe,
        task::spawn_with_cleanup,
    },
    stream::Stream,
};
use flotilla_rules::{hash_key, model::ProxyVersion, route::RouteRequest};
use socket2::{SockRef, TcpKeepalive};
use tokio::{io::Interest, net::TcpStream, task::AbortHandle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    access_log::{AttemptLog, Reason},
    limit::memory::Backlog,
    upstream::{
        conn::UpstreamGuard,
        conn_pool::InFlight,
        connect::{Attempts, ConnectError, PickedEndpoint, ProvisionalSuccess, QueueError},
        pool::{EndpointView, PickError},
    },
    worker::{
        Worker,
        connection_info::DownstreamInfo,
        generation::{GenerationGuard, WorkerConfig},
        session::AdmittedConnection,
    },
};

pub(crate) mod hold;
pub(crate) mod linger;
pub(crate) mod relay;
pub(crate) mod socket;

use hold::Selection;
use linger::SendQueues;

/// A TCP session switches from splice(2) back to buffered copying when a splice moves fewer bytes than this. The
/// session switches to splicing when a read fills the whole copy buffer. This threshold is half the buffer size, so
/// that a session whose reads are between the two sizes does not switch back and forth.
const BULK_BYTES_MIN: usize = flotilla_net::runtime::buffers::BUFFER_BYTES / 2;
/// How long a TCP session must have lasted before TCP keepalive is enabled on it. Short sessions thus avoid the four
/// system calls that enable keepalive. The delay is far shorter than the idle time before the first keepalive probe.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(1);
/// What a direction holds while its destination does not read: a buffer, or the TLS records made from it.
const BLOCKED_BYTES: u64 = 40 << 10;

/// The data that was read from a client connection before its TCP proxy session began, such as the server name (SNI).
pub(crate) struct Preamble {
    pub(crate) timer: Timer,
    pub(crate) client: DownstreamInfo,
    /// The server name (SNI) in the client's TLS ClientHello.
    pub(crate) server_name: Option<String>,
    /// Bytes that were read from the client before its TCP session was connected to an upstream, and that must still be
    /// forwarded.
    pub(crate) buffered: Bytes,
}

/// Proxies an accepted TCP connection to an upstream endpoint until the session ends.
#[expect(clippy::manual_async_fn, reason = "an async fn would store its arguments twice")]
pub(crate) fn serve(
    worker: Rc<Worker>,
    config: Rc<WorkerConfig>,
    selection: Selection,
    client: TcpStream,
    mut admitted: AdmittedConnection,
) -> impl Future<Output = ()> {
    async move {
        let timer = worker.clock.timer();
        let Some(config) = hold::admit(&worker, config, selection, &timer, &client, &mut admitted).await
        else {
            return;
        };
        let peer = || client.peer_addr().ok().map(|peer| peer.ip());
        let record = config
            .log_session(&worker, || (peer(), client.local_addr().map_or(0, |local| local.port()), None));
        let attempt_log = record.as_deref().map(|record| &record.attempt_log);
        let session = match connect(&worker, config, &timer, None, &peer, client.as_fd(), attempt_log).await {
            Ok(session) => session,
            Err(reason) => {
                reset_on_close(&client);
                admitted.set_close_reason(reason);
                record
                    .into_iter()
                    .for_each(|record| record.finish_session(Reason::of_session(reason, &timer), 0, 0));
                return;
            }
        };
        admitted.record_connected();
        let header = session.send_proxy.map(|version| proxy_header(&worker, version, &client, None));
        let prefixes = [header.unwrap_or_default(), Bytes::new()];
        // The PROXY header does not count as bytes received from the client.
        let header_len = prefixes[0].len() as u64;
        let endpoint = &session.in_flight.0;
        let deferred = DeferredOptions { keepalive: endpoint.keepalive() };
        // Neither option applies to a Unix socket.
        let deferred = matches!(endpoint.address, Address::Inet(_)).then_some(deferred);
        let result = match session.upstream {
            Stream::Plain(upstream) => {
                let streams = Streams { client: client.into(), upstream };
                copy_bidirectional(
                    &worker,
                    &timer,
                    &streams,
                    session.idle,
                    &session.metrics,
                    prefixes,
                    deferred,
                )
                .await
            }
            upstream @ Stream::Tls(_) => {
                deferred.iter().for_each(|deferred| deferred.apply(upstream.tcp()));
                let (client, idle) = (client.into(), session.idle);
                Box::pin(relay::copy_streams(
                    &worker,
                    &timer,
                    client,
                    upstream,
                    idle,
                    &session.metrics,
                    prefixes,
                ))
                .await
            }
        };
        result.report(&worker, session.success, &session.view, &session.in_flight);
        admitted.set_close_reason(result.reason);
        if let Some(record) = record {
            record.finish_session(
                Reason::of_session(result.reason, &timer),
                result.bytes_up.saturating_sub(header_len),
                result.bytes_down,
            );
        }
    }
}

/// Proxies a TCP connection that uses TLS, or from which some bytes were already read.
pub(crate) async fn serve_with_preamble(
    worker: Rc<Worker>,
    config: Rc<WorkerConfig>,
    selection: Selection,
    client: Stream,
    preamble: Preamble,
    mut admitted: AdmittedConnection,
) {
    let Preamble { timer, buffered, .. } = &preamble;
    if preamble.client.may_send_header && relay::is_proxy_header(buffered) {
        reset_on_close(client.tcp());
        return admitted.set_close_reason(CloseReason::ClientReset);
    }
    let Some(config) = hold::admit(&worker, config, selection, timer, client.tcp(), &mut admitted).await
    else {
        return;
    };
    let record = config.log_session(&worker, || {
        let tls = preamble.client.tls.as_ref();
        (Some(preamble.client.peer.ip()), client.tcp().local_addr().map_or(0, |local| local.port()), tls)
    });
    let attempt_log = record.as_deref().map(|record| &record.attempt_log);
    let peer = || Some(preamble.client.peer.ip());
    let session = match connect(
        &worker,
        config,
        timer,
        preamble.server_name.as_deref(),
        &peer,
        client.tcp().as_fd(),
        attempt_log,
    )
    .await
    {
        Ok(session) => session,
        Err(reason) => {
            reset_on_close(client.tcp());
            admitted.set_close_reason(reason);
            record
                .into_iter()
                .for_each(|record| record.finish_session(Reason::of_session(reason, timer), 0, 0));
            return;
        }
    };
    let Session { upstream, idle, metrics, send_proxy, in_flight, .. } = session;
    DeferredOptions { keepalive: in_flight.0.keepalive() }.apply(upstream.tcp());
    let to_upstream = match send_proxy {
        None => buffered.clone(),
        Some(version) => {
            let header = proxy_header(&worker, version, client.tcp(), Some(&preamble.client));
            [header, buffered.clone()].concat().into()
        }
    };
    let header_len = (to_upstream.len() - buffered.len()) as u64;
    let prefixes = [to_upstream, Bytes::new()];
    let result = if preamble.client.may_send_header && buffered.is_empty() {
        let opening = relay::Opening { prefixes, rejects_proxy_header: true };
        Box::pin(relay::relay(&worker, timer, client, upstream, idle, &metrics, opening)).await
    } else {
        relay::copy_streams(&worker, timer, client, upstream, idle, &metrics, prefixes).await
    };
    result.report(&worker, session.success, &session.view, &in_flight);
    admitted.set_close_reason(result.reason);
    if let Some(record) = record {
        record.finish_session(
            Reason::of_session(result.reason, timer),
            result.bytes_up.saturating_sub(header_len),
            result.bytes_down,
        );
    }
}

/// A running TCP session. It holds a guard that marks its config generation as in use, but no large data.
struct Session {
    upstream: Stream,
    idle: Duration,
    metrics: Rc<AppMetrics>,
    send_proxy: Option<ProxyVersion>,
    _generation: GenerationGuard,
    in_flight: InFlight,
    success: ProvisionalSuccess,
    view: Weak<EndpointView>,
    _upstream_guard: UpstreamGuard,
    /// Closes the TCP session when its upstream endpoint is marked down, if the app is configured to do so.
    _health_watch: Option<HealthWatch>,
}

/// Handle to a task that aborts a session when its endpoint is marked down. Dropping the handle cancels that task, but
/// not the session.
pub(crate) struct HealthWatch(AbortHandle);

/// What tells a session that it must leave its target.
pub(crate) struct TargetHealth {
    pub(crate) down_token: Arc<CancellationToken>,
    /// Keeps the target's checks running.
    pub(crate) checks: Option<Arc<DropGuard>>,
}

impl HealthWatch {
    pub(crate) fn new(TargetHealth { down_token, checks }: TargetHealth, timer: &Timer) -> HealthWatch {
        let session = timer.abort_handle();
        let task = async move {
            down_token.cancelled().await;
            session.abort();
            drop(checks);
        };
        // The session does not wait for this task.
        HealthWatch(spawn_with_cleanup(task, || ()))
    }
}

impl Drop for HealthWatch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn connect(
    worker: &Worker,
    config: Rc<WorkerConfig>,
    timer: &Timer,
    name: Option<&str>,
    peer: &dyn Fn() -> Option<IpAddr>,
    client: BorrowedFd<'_>,
    attempt_log: Option<&AttemptLog>,
) -> Result<Session, CloseReason> {
    let local = &config.local;
    let guard = local.users.acquire();
    timer.set_generation(guard.generation());
    let timeouts = &local.generation.config.timeouts;
    let pool = match name {
        Some(name) => local
            .generation
            .router
            .route(&RouteRequest::from_server_name(name))
            .and_then(|route| route.pool()),
        None => config.shared.session_pool,
    };
    let Some(index) = pool else { return Err(no_target(&local.metrics)) };
    let pool = &local.pools[index];
    let checks =
        pool.config.closes_sessions().then(|| local.generation.pools[index].task.upgrade()).flatten();
    // Behind a load balancer that does not forward client addresses, all clients would have the same hash key.
    let is_client = |ip: &IpAddr| !config.shared.trusts(*ip) && !worker.shared.admission.is_balancer(*ip);
    let key = pool.hash_on().and_then(|_hash_on| peer()).filter(is_client).map(hash_key::hash_client_ip);
    let deadline = worker.clock.after(timeouts.connect);
    let mut attempts = Attempts::for_session(worker, pool, key, deadline);
    attempts.attempt_log = attempt_log;
    let mut picked = attempts.pick(worker);
    let (upstream, chosen) = loop {
        let mut chosen = match picked {
            Ok(chosen) => chosen,
            Err(PickError::NoEndpoint) => return Err(no_target(&local.metrics)),
            Err(PickError::AtCapacity) => {
                Box::pin(wait_for_capacity(worker, &config, timer, client, &mut attempts)).await?
            }
        };
        match attempts.connect(worker, timer, &mut chosen).await {
            Ok(upstream) => break (upstream, chosen),
            Err(ConnectError::AtCapacity) => picked = Err(PickError::AtCapacity),
            Err(ConnectError::Aborted) => return Err(CloseReason::Cut),
            Err(ConnectError::Failed | ConnectError::Timeout) => return Err(CloseReason::NoTarget),
            Err(ConnectError::Overloaded) => return Err(CloseReason::Busy),
        }
    };
    let success = attempts.report(worker, &chosen, Outcome::Success);
    attempt_log.into_iter().for_each(|attempt_log| attempt_log.set_last_target(&chosen.in_flight.0.address));
    Ok(Session {
        upstream,
        idle: timeouts.tcp_idle,
        metrics: Rc::clone(&config.app_metrics),
        send_proxy: pool.config.send_proxy(),
        _upstream_guard: UpstreamGuard::new(&local.metrics),
        _generation: guard,
        _health_watch: chosen
            .session_token()
            .cloned()
            .map(|down_token| HealthWatch::new(TargetHealth { down_token, checks }, timer)),
        success,
        view: Rc::downgrade(&pool.view(worker)),
        in_flight: chosen.in_flight,
    })
}

/// Waits until an endpoint is below its concurrency limit.
async fn wait_for_capacity(
    worker: &Worker,
    worker_config: &WorkerConfig,
    timer: &Timer,
    client: BorrowedFd<'_>,
    attempts: &mut Attempts<'_>,
) -> Result<PickedEndpoint, CloseReason> {
    let config = &worker_config.local.generation.config;
    worker.clock.set(timer, worker.clock.after(worker_config.local.pending_queue().timeout()));
    let mut reset = flotilla_net::body_io::watch_for_reset(&client);
    let waited = attempts
        .wait_for_capacity(worker, worker_config.local.pending_queue(), |cx| {
            match reset.as_mut().is_some_and(|reset| reset.as_mut().poll(cx).is_ready()) {
                true => Poll::Ready(None),
                false => worker.clock.poll_expired(timer, cx).map(Some),
            }
        })
        .await;
    attempts.set_deadline(worker.clock.after(config.timeouts.connect));
    waited.map_err(|error| match error {
        QueueError::NoEndpoint => no_target(&worker_config.local.metrics),
        QueueError::Full => {
            worker_config.local.metrics.rejected_limit.inc();
            CloseReason::Busy
        }
        QueueError::Cancelled(None) => CloseReason::ClientReset,
        QueueError::Cancelled(Some(Expiry::Aborted)) => CloseReason::Cut,
        QueueError::Cancelled(Some(Expiry::Deadline)) => {
            worker.limit_metrics.pending_timeout.inc();
            worker_config.local.metrics.rejected_limit.inc();
            CloseReason::Busy
        }
    })
}

/// Builds the PROXY protocol header that passes the client's address and TLS details to the endpoint.
pub(crate) fn proxy_header(
    worker: &Worker,
    version: ProxyVersion,
    stream: &TcpStream,
    client: Option<&DownstreamInfo>,
) -> Bytes {
    let peer = client.map(|client| client.peer).or_else(|| stream.peer_addr().ok());
    let local = client.and_then(|client| client.local).or_else(|| stream.local_addr().ok());
    let tls = client.and_then(|client| client.tls.as_ref());
    let id = format!("{:016x}{:016x}", worker.random(), worker.random());
    let tlvs = proxy_protocol::Tlvs {
        alpn: tls.and_then(|tls| tls.alpn.as_deref()),
        authority: tls.and_then(|tls| tls.name.as_deref()),
        terminates_tls: tls.is_some(),
        unique_id: Some(id.as_bytes()),
        received: client.map_or(&[], |client| &client.tlvs),
    };
    proxy_protocol::write(version, peer.zip(local), &tlvs).into()
}

fn no_target(metrics: &AppMetrics) -> CloseReason {
    metrics.rejected_no_target.inc();
    CloseReason::NoTarget
}

/// The options of an upstream socket. A plain session sets them only once it has lasted [`KEEPALIVE_DELAY`].
struct DeferredOptions {
    keepalive: Option<TcpKeepalive>,
}

impl DeferredOptions {
    fn apply(&self, upstream: &TcpStream) {
        let _unix_socket = upstream.set_nodelay(true);
        let Some(keepalive) = &self.keepalive else { return };
        if let Err(error) = SockRef::from(upstream).set_tcp_keepalive(keepalive) {
            tracing::debug!(%error, "failed to set TCP keepalive");
        }
    }
}

/// The client connection and the upstream connection of a TCP session.
pub(crate) struct Streams {
    pub(crate) client: BatchedSocket,
    pub(crate) upstream: BatchedSocket,
}

/// How a session ended, and how many bytes went to the upstream and to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CopyResult {
    pub(crate) reason: CloseReason,
    pub(crate) bytes_up: u64,
    pub(crate) bytes_down: u64,
}

impl CopyResult {
    /// A reset is a failure only before the endpoint's first byte, because many servers end ordinary sessions with one.
    fn report(self, worker: &Worker, success: ProvisionalSuccess, view: &Weak<EndpointView>, to: &InFlight) {
        if self.reason == CloseReason::Aborted
            && self.bytes_down == 0
            && let Some(view) = view.upgrade()
        {
            success.retract(worker, &view, &to.0);
        }
    }
}

/// Copies data between the client and the upstream until both directions have ended. `prefixes` are sent before
/// anything is read: the first to the upstream, the second to the client.
pub(crate) async fn copy_streams(
    worker: &Worker,
    timer: &Timer,
    streams: &Streams,
    idle: Duration,
    metrics: &AppMetrics,
    prefixes: [Bytes; 2],
) -> CopyResult {
    copy_bidirectional(worker, timer, streams, idle, metrics, prefixes, None).await
}

/// Relays bytes in both directions like [`copy_streams`], and also sets the TCP keepalive options `deferred` on the
/// upstream socket once the session has lasted long enough.
async fn copy_bidirectional(
    worker: &Worker,
    timer: &Timer,
    streams: &Streams,
    idle: Duration,
    metrics: &AppMetrics,
    prefixes: [Bytes; 2],
    deferred: Option<DeferredOptions>,
) -> CopyResult {
    let [to_upstream, to_client] = prefixes;
    // Number of bytes that the proxy itself sends first.
    let preface = to_upstream.len() as u64;
    let mut has_begun = false;
    let mut up = Direction::new(to_upstream, &metrics.received_client, &metrics.sent_upstream);
    let mut down = Direction::new(to_client, &metrics.received_upstream, &metrics.sent_client);
    up.is_nagle_enabled = deferred.is_some();
    let mut deferred_at = if deferred.is_some() { worker.clock.after(KEEPALIVE_DELAY) } else { NEVER };
    let mut idle_at = worker.clock.after(idle);
    worker.clock.set(timer, idle_at.min(deferred_at));
    let Streams { client, upstream } = streams;
    // A side that has sent everything is not read any more. Without these futures, its reset would go unnoticed while
    // the other direction is idle.
    let mut client_error = pin!(client.tcp().ready(Interest::ERROR));
    let mut upstream_error = pin!(upstream.tcp().ready(Interest::ERROR));
    let mut tracker = CloseTracker::default();
    let mut queues = SendQueues::default();
    let reason = poll_fn(|cx| {
        let before = up.bytes_written + down.bytes_written;
        let up_result = up.poll(cx, worker, client, upstream, down.state);
        let down_result = down.poll(cx, worker, upstream, client, up.state);
        if let Some(reason) = tracker.update(up_result, down_result) {
            return Poll::Ready(reason);
        }
        if !tracker.hold(worker, metrics, [up.is_blocked, down.is_blocked]) {
            return Poll::Ready(CloseReason::Busy);
        }
        match (up_result, down_result) {
            (Poll::Ready(_), Poll::Pending)
                if client.has_failed() || client_error.as_mut().poll(cx).is_ready() =>
            {
                return Poll::Ready(CloseReason::ClientReset);
            }
            (Poll::Pending, Poll::Ready(_))
                if upstream.has_failed() || upstream_error.as_mut().poll(cx).is_ready() =>
            {
                return Poll::Ready(CloseReason::Aborted);
            }
            _ => {}
        }
        if up.bytes_written + down.bytes_written != before {
            if !has_begun && up.bytes_written > preface {
                has_begun = true;
                metrics.started.inc();
                metrics.sessions.inc();
            }
            queues = SendQueues::default();
            idle_at = worker.clock.after(idle);
            worker.clock.set(timer, idle_at.min(deferred_at));
        }
        let expired = ready!(worker.clock.poll_expired(timer, cx));
        if expired == Expiry::Deadline
            && worker.clock.now() >= idle_at
            && queues.are_draining([client, upstream].map(linger::undelivered))
        {
            idle_at = worker.clock.after(idle);
        }
        if expired == Expiry::Deadline && worker.clock.now() < idle_at {
            deferred_at = NEVER;
            deferred.iter().for_each(|deferred| deferred.apply(upstream.tcp()));
            worker.clock.set(timer, idle_at);
            return worker.clock.poll_expired(timer, cx).map(CloseReason::from);
        }
        Poll::Ready(CloseReason::from(expired))
    })
    .await;
    up.release_buffers(worker);
    down.release_buffers(worker);
    let written = [up.bytes_written, down.bytes_written];
    match reason {
        CloseReason::ClientReset => linger::wait_delivered(worker, timer, upstream).await,
        CloseReason::Aborted => linger::wait_delivered(worker, timer, client).await,
        // The kernel would deliver the rest after the close, but the process must not exit before that.
        CloseReason::Done if worker.is_stopping() => {
            linger::wait_delivered(worker, timer, client).await;
            linger::wait_delivered(worker, timer, upstream).await;
        }
        CloseReason::Done
        | CloseReason::Idle
        | CloseReason::Cut
        | CloseReason::NoTarget
        | CloseReason::Busy => {}
    }
    if reason != CloseReason::Done {
        reset_on_close(client.tcp());
        reset_on_close(upstream.tcp());
    }
    CopyResult { reason, bytes_up: written[0], bytes_down: written[1] }
}

/// Where relaying one direction of a TCP session failed: in reading from the source, or in writing to the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyError {
    Source,
    Sink,
}

/// Decides how a TCP session ends, from the state of its client-to-upstream and upstream-to-client directions.
#[derive(Default)]
pub(crate) struct CloseTracker {
    /// The reason to record for closing the TCP session, set once a write to the client or the upstream has failed. The
    /// session may not end at once, because data already received from that peer may still have to be forwarded.
    write_failure: Option<CloseReason>,
    backlog: Backlog,
}

impl CloseTracker {
    /// Reserves memory for the directions that are blocked. Returns false if the session must be reset instead.
    #[inline]
    fn hold(&mut self, worker: &Worker, metrics: &AppMetrics, [up, down]: [bool; 2]) -> bool {
        let bytes = (u64::from(up) + u64::from(down)) * BLOCKED_BYTES;
        let is_held = self.backlog.hold(bytes, || worker.apps.memory(worker, &metrics.app));
        if !is_held {
            worker.limit_metrics.memory.inc();
        }
        is_held
    }

    /// Returns why the session has ended; `None` while it continues. `up` is the direction from the client to the target.
    pub(crate) fn update(
        &mut self,
        up: Poll<Result<(), CopyError>>,
        down: Poll<Result<(), CopyError>>,
    ) -> Option<CloseReason> {
        match (up, down) {
            // Everything that this side sent has been forwarded.
            (Poll::Ready(Err(CopyError::Source)), _) => {
                return Some(self.write_failure.unwrap_or(CloseReason::ClientReset));
            }
            (_, Poll::Ready(Err(CopyError::Source))) => {
                return Some(self.write_failure.unwrap_or(CloseReason::Aborted));
            }
            (_, Poll::Ready(Err(CopyError::Sink))) => {
                self.write_failure = self.write_failure.or(Some(CloseReason::ClientReset))
            }
            (Poll::Ready(Err(CopyError::Sink)), _) => {
                self.write_failure = self.write_failure.or(Some(CloseReason::Aborted))
            }
            (Poll::Ready(Ok(())) | Poll::Pending, Poll::Ready(Ok(())) | Poll::Pending) => {}
        }
        let has_ended = match self.write_failure {
            None => up.is_ready() && down.is_ready(),
            Some(CloseReason::Aborted) => down.is_ready(),
            Some(_) => up.is_ready(),
        };
        has_ended.then(|| self.write_failure.unwrap_or(CloseReason::Done))
    }
}

/// One direction of a TCP session: client to upstream, or upstream to client.
struct Direction<'a> {
    prefix: Bytes,
    /// The buffer through which one direction of a TCP session is copied, held only while it contains bytes or while
    /// there may be more to read.
    buffer: Option<Buffer>,
    filled: Range<usize>,
    /// The `splice(2)` pipe of one direction of a TCP session, held only while in use. Pending data is in at most one
    /// of three places: this pipe, the user-space buffer, or the initial bytes to send (`prefix`). The source socket is
    /// not read until that data has been written.
    pipe: Option<Pipe>,
    is_bulk: bool,
    /// Whether Nagle's algorithm (RFC 1122 §4.2.3.4) is still enabled on the destination socket, so that small writes
    /// are held back while data is unacknowledged. The proxy does not disable it before the first write, because the
    /// algorithm does not delay that write and many TCP sessions write only once.
    is_nagle_enabled: bool,
    /// Whether the last write in this direction of a TCP session found the socket's send buffer full. Write readiness
    /// is polled only in that case.
    is_blocked: bool,
    state: DirectionState,
    bytes_written: u64,
    received: &'a LocalCounter,
    sent: &'a LocalCounter,
}

/// Whether one direction of a proxied TCP session is still open, is writing its remaining data after EOF, or has
/// finished.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirectionState {
    Open,
    /// In this direction of the TCP session, the source has reached EOF, but some of its data has not been written to
    /// the destination yet.
    Draining,
    Done,
}

impl<'a> Direction<'a> {
    fn new(prefix: Bytes, received: &'a LocalCounter, sent: &'a LocalCounter) -> Direction<'a> {
        Direction {
            prefix,
            buffer: None,
            filled: 0..0,
            pipe: None,
            is_bulk: false,
            is_nagle_enabled: false,
            is_blocked: false,
            state: DirectionState::Open,
            bytes_written: 0,
            received,
            sent,
        }
    }

    /// Copies as much data as possible in one direction of a TCP session. Ready once the source has reached EOF and the
    /// EOF has been propagated to the destination.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        worker: &Worker,
        from: &BatchedSocket,
        to: &BatchedSocket,
        opposite: DirectionState,
    ) -> Poll<Result<(), CopyError>> {
        let yield_at = self.bytes_written + heavy::COPY_BYTES;
        loop {
            if self.state == DirectionState::Done {
                return Poll::Ready(Ok(()));
            }
            if ready!(self.write(cx, to)).is_err() {
                // The session then ends with a reset, and no FIN may precede it.
                self.state = DirectionState::Done;
                return Poll::Ready(Err(CopyError::Sink));
            }
            if self.state == DirectionState::Draining {
                self.release_buffers(worker);
                // The last direction to finish skips the shutdown. No unread data is left at that point, so the close
                // sends a FIN as well.
                if opposite != DirectionState::Done {
                    SockRef::from(to.tcp()).shutdown(Shutdown::Write).map_err(|_| CopyError::Sink)?;
                }
                self.state = DirectionState::Done;
                continue;
            }
            let should_yield = self.bytes_written >= yield_at;
            if should_yield {
                heavy::requeue(cx);
            }
            // Readiness is checked first, so that an idle session holds no buffer.
            if should_yield || from.poll_read_ready(cx).map_err(|_| CopyError::Source)?.is_pending() {
                self.release_buffers(worker);
                return Poll::Pending;
            }
            self.read(worker, from).map_err(|_| CopyError::Source)?;
        }
    }

    fn read(&mut self, worker: &Worker, from: &BatchedSocket) -> io::Result<()> {
        if self.is_bulk && self.splice(worker, from)? {
            return Ok(());
        }
        let buffer = self.buffer.get_or_insert_with(|| worker.buffers.take());
        buffer.clear();
        self.filled = 0..0;
        match buffer.read_with(|memory| from.try_read(memory)) {
            Ok(0) => self.state = DirectionState::Draining,
            Ok(n) => {
                self.filled = 0..n;
                self.received.add(n as u64);
                self.is_bulk = buffer.is_full();
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Moves bytes from the socket into a pipe with `splice(2)`. Returns false if none were moved, in which case the
    /// caller must try an ordinary read. That is needed because `splice` stops before TCP urgent data (tcp(7),
    /// `MSG_OOB`), and then reports EOF or would-block although more bytes follow.
    fn splice(&mut self, worker: &Worker, from: &BatchedSocket) -> io::Result<bool> {
        if self.pipe.is_none() {
            self.pipe = worker.pipes.take();
        }
        let Some(pipe) = &mut self.pipe else { return Ok(false) };
        match from.splice_source().and_then(|source| pipe.fill(source)) {
            Ok(0) => Ok(false),
            Ok(n) => {
                self.received.add(n as u64);
                self.is_bulk = n >= BULK_BYTES_MIN;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn write(&mut self, cx: &mut Context<'_>, to: &BatchedSocket) -> Poll<io::Result<()>> {
        while self.has_bytes() {
            if self.is_blocked {
                ready!(to.tcp().poll_write_ready(cx))?;
                self.is_blocked = false;
            }
            if self.is_nagle_enabled && self.bytes_written > 0 {
                to.tcp().set_nodelay(true)?;
                self.is_nagle_enabled = false;
            }
            match self.try_write(to) {
                Ok(n) => {
                    self.bytes_written += n as u64;
                    self.sent.add(n as u64);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.mark_blocked(to),
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        match self.state {
            // The FIN must follow all data.
            DirectionState::Draining => to.poll_send_queued(cx),
            DirectionState::Open | DirectionState::Done => Poll::Ready(Ok(())),
        }
    }

    fn mark_blocked(&mut self, to: &BatchedSocket) {
        self.is_blocked = true;
        clear_readiness(to.tcp(), Interest::WRITABLE);
    }

    fn has_bytes(&self) -> bool {
        let piped = self.pipe.as_ref().map_or(0, Pipe::buffered);
        !self.prefix.is_empty() || !self.filled.is_empty() || piped > 0
    }

    fn try_write(&mut self, to: &BatchedSocket) -> io::Result<usize> {
        if let Some(pipe) = self.pipe.as_mut().filter(|pipe| pipe.buffered() > 0) {
            return pipe.drain(to.flushed()?.as_fd());
        }
        let bytes: &[u8] = match &self.buffer {
            Some(buffer) if self.prefix.is_empty() => &buffer[self.filled.clone()],
            Some(_) | None => &self.prefix,
        };
        let all = bytes.len();
        let n = to.try_write(bytes)?;
        if self.prefix.is_empty() {
            self.filled.start += n;
        } else {
            self.prefix.advance(n);
        }
        if n < all {
            self.mark_blocked(to);
        }
        Ok(n)
    }

    /// Returns the copy buffer and the splice pipe to the worker's pools.
    fn release_buffers(&mut self, worker: &Worker) {
        if let Some(buffer) = self.buffer.take() {
            worker.buffers.put(buffer);
        }
        if let Some(pipe) = self.pipe.take() {
            worker.pipes.release(pipe);
        }
        self.filled = 0..0;
    }
}

#[cfg(test)]
mod tests;
