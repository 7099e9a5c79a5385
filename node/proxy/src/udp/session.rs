//! One UDP session: its counters, its retry state, and how it ends.

use std::{io, mem, net::SocketAddr, rc::Rc, time::Duration};

use flotilla_net::{
    address::Address,
    close::CloseReason,
    datagrams::LocalAddr,
    metrics::{AppMetrics, Outcome, UdpMetrics},
    runtime::clock::millis,
};
use tokio::time::Instant;

use crate::{
    access_log::{Reason, RecordBuilder},
    generation::stats::{LocalStats, Waiting},
    upstream::{concurrency_limit::Permit, conn::UpstreamGuard, connect::SessionEndpoint},
    worker::{
        Worker,
        generation::{GenerationGuard, WorkerConfig},
        session::AdmittedConnection,
    },
};

/// Maximum size of a datagram that is buffered until its response arrives, so that it can be retried on another target.
/// Datagrams of request-response protocols are shorter than this.
const RETRY_BYTES_MAX: usize = 2_048;
/// How long a target may take to prove with a response that it still serves a session.
const SILENT_AFTER_MILLIS: u64 = 1_000;
/// Further pending requests of one session do not count for the limits of its target.
const PERMITS_MAX: usize = 1 << 16;

/// The key that identifies a UDP session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FlowKey {
    pub(super) client: SocketAddr,
    /// The local address that the client sent its datagrams to, if the UDP port listens on several addresses.
    pub(super) local: Option<LocalAddr>,
    /// The upstream endpoint and config generation of a UDP session, as part of the session's lookup key. It is set if
    /// each datagram is balanced separately. It is `None` if one session forwards all datagrams of a client.
    pub(super) route: Option<(usize, u64)>,
}

/// The upstream socket and the state of a UDP session. The socket may be kept briefly for reuse after the session has
/// ended.
pub(super) struct Session {
    pub(super) flow: FlowKey,
    pub(super) socket: mio::net::UdpSocket,
    /// The state of the running UDP session; `None` once the session has ended.
    pub(super) state: Option<Box<SessionState>>,
    /// Time of the session's last activity, in milliseconds of the worker's clock.
    pub(super) last_active: u64,
    /// Sequence number that was assigned when the last UDP session on this socket ended. The socket then enters a queue
    /// of idle sockets that are kept for reuse. A queue entry with a different number is stale.
    pub(super) close_seq: u64,
}

/// The state of a running UDP session.
pub(super) struct SessionState {
    /// How long the UDP session may be idle; zero = no limit.
    pub(super) idle_timeout: Duration,
    pub(super) metrics: Rc<AppMetrics>,
    pub(super) udp: Rc<UdpMetrics>,
    /// Whether the UDP session is ending because its client was banned.
    pub(super) is_banned: bool,
    picked: SessionEndpoint,
    admitted: AdmittedConnection,
    record: Option<Box<RecordBuilder>>,
    generation_guard: GenerationGuard,
    /// Number of response datagrams expected for each client datagram; 0 = unknown.
    responses_per_request: u32,
    pending_responses: u64,
    /// The target's concurrency permits of the pending requests beyond the first.
    permits: Vec<Permit>,
    has_response: bool,
    /// Set until the first response, if one is expected.
    waiting: Option<WaitingGuard>,
    /// Since when a response has been outstanding.
    unanswered_since: Option<u64>,
    /// When the client sent the first datagram that has not yet counted as accepted.
    unconfirmed_since: Option<u64>,
    /// Whether the UDP session's first datagram is a retry after another upstream target refused it, and so has already
    /// been counted in the metrics.
    is_counted: bool,
    received: u64,
    sent: u64,
    retry_datagram: Vec<u8>,
    tried: Vec<Address>,
    _upstream_guard: UpstreamGuard,
}

/// Lets a rollout see a missing response long before the session times out.
struct WaitingGuard(Rc<LocalStats>, Waiting);

impl WaitingGuard {
    fn new(stats: Rc<LocalStats>) -> WaitingGuard {
        let waiting = stats.start_waiting(Instant::now());
        WaitingGuard(stats, waiting)
    }
}

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        self.0.end_waiting(self.1);
    }
}

/// The state that a UDP session keeps when it is retried on another target, because its target was unreachable and
/// never responded.
#[derive(Default)]
pub(super) struct RetrySession {
    pub(super) admitted: Option<AdmittedConnection>,
    pub(super) record: Option<Box<RecordBuilder>>,
    pub(super) tried: Vec<Address>,
}

impl SessionState {
    pub(super) fn new(
        worker: &Worker,
        config: &WorkerConfig,
        picked: SessionEndpoint,
        admitted: AdmittedConnection,
        retry: RetrySession,
        client: SocketAddr,
        port: u16,
    ) -> SessionState {
        let RetrySession { admitted: _, record: previous, tried } = retry;
        let record = previous.or_else(|| start_record(worker, config, client, port));
        record.iter().for_each(|record| record.attempt_log.record_attempt(&picked.endpoint().address));
        if tried.is_empty() {
            config.app_metrics.started.inc();
            config.app_metrics.sessions.inc();
        }
        let local = &config.local;
        SessionState {
            idle_timeout: local.generation.config.timeouts.udp_idle,
            metrics: Rc::clone(&config.app_metrics),
            udp: Rc::clone(config.udp.as_ref().expect("a UDP port has UDP metrics")),
            picked,
            admitted,
            record,
            generation_guard: local.users.acquire(),
            responses_per_request: config.shared.udp_responses,
            pending_responses: 0,
            permits: Vec::new(),
            has_response: false,
            waiting: config.stats.clone().filter(|_| config.shared.udp_responses > 0).map(WaitingGuard::new),
            unanswered_since: None,
            unconfirmed_since: None,
            is_banned: false,
            is_counted: !tried.is_empty(),
            received: 0,
            sent: 0,
            retry_datagram: Vec::new(),
            tried,
            _upstream_guard: UpstreamGuard::new(&local.metrics),
        }
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation_guard.generation()
    }

    /// Keeps the permit of a further request on this socket.
    pub(super) fn join(&mut self, picked: SessionEndpoint) {
        if self.pending_responses > 0 && self.permits.len() < PERMITS_MAX {
            self.permits.extend(picked.into_permit());
        }
    }

    /// Records a datagram from the client of a UDP session.
    pub(super) fn on_request(&mut self, bytes: &[u8], segment: usize, now: u64) {
        self.unanswered_since.get_or_insert(now);
        self.unconfirmed_since.get_or_insert(now);
        let datagrams = bytes.len().div_ceil(segment.max(1)).max(1) as u64;
        if !mem::take(&mut self.is_counted) {
            self.metrics.received_client.add(bytes.len() as u64);
            self.udp.received_client.add(datagrams);
        }
        self.received += bytes.len() as u64;
        self.pending_responses += datagrams * u64::from(self.responses_per_request);
        self.retry_datagram.clear();
        let may_be_refused = self.responses_per_request > 0 || !self.has_response;
        if may_be_refused && datagrams == 1 && bytes.len() <= RETRY_BYTES_MAX {
            self.retry_datagram.extend_from_slice(bytes);
        }
    }

    /// Updates a UDP session's counters for datagrams received from its upstream target.
    pub(super) fn on_response(&mut self, worker: &Worker, length: usize, datagrams: u64) {
        self.metrics.received_upstream.add(length as u64);
        self.metrics.sent_client.add(length as u64);
        self.udp.received_upstream.add(datagrams);
        self.sent += length as u64;
        self.pending_responses = self.pending_responses.saturating_sub(datagrams);
        let further = self.pending_responses.saturating_sub(1) / u64::from(self.responses_per_request.max(1));
        self.permits.truncate(usize::try_from(further).unwrap_or(usize::MAX));
        if !self.has_response {
            (self.has_response, self.waiting) = (true, None);
            self.picked.report(worker, Outcome::Success);
            self.metrics.connects_ok.inc();
            self.admitted.record_connected();
        }
        if self.pending_responses == 0 {
            self.unanswered_since = None;
            self.retry_datagram.clear();
        }
    }

    /// Whether discovery has removed the endpoint of this UDP session, or a failover has left it. Always false for a session that ends
    /// after a fixed number of responses.
    ///
    /// Other sessions need this check in order to end. A host that no longer exists sends no ICMP "port unreachable",
    /// and the client's datagrams would keep the session from ever timing out.
    pub(super) fn has_lost_endpoint(&self) -> bool {
        self.responses_per_request == 0 && self.picked.is_removed()
    }

    /// Returns the target's address if the session stays with it although it does not respond.
    pub(super) fn silent_target(&self, now: u64) -> Option<&Address> {
        (self.is_silent(now) && self.responses_per_request == 0).then(|| &self.picked.endpoint().address)
    }

    fn is_silent(&self, now: u64) -> bool {
        self.unanswered_since.is_some_and(|since| now >= since + SILENT_AFTER_MILLIS)
    }

    /// An unreachable host or network may be transient (RFC 1122 §3.2.2.1), so recent responses outweigh it.
    pub(super) fn is_target_down(&self, error: &io::Error, now: u64) -> bool {
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
        match error.kind() {
            HostUnreachable | NetworkUnreachable => !self.has_response || self.is_silent(now),
            kind => kind == ConnectionRefused,
        }
    }

    /// The only sign that a target accepts one-way traffic again is that it refuses none.
    pub(super) fn confirm_if_silent(&mut self, worker: &Worker, now: u64) {
        let has_sent = self.unconfirmed_since.take_if(|since| now >= *since + SILENT_AFTER_MILLIS).is_some();
        if self.silent_target(now).is_some() && (has_sent || self.picked.is_half_open) {
            self.picked.confirm(worker);
        }
    }

    /// Whether a request has timed out. The session then takes no more, so that it ends although its client continues.
    pub(super) fn is_overdue(&self, now: u64) -> bool {
        self.pending_responses > 0
            && !self.idle_timeout.is_zero()
            && self.unanswered_since.is_some_and(|since| now - since >= millis(self.idle_timeout))
    }

    /// Whether the UDP session has received all the response datagrams that it expects from its target.
    pub(super) fn is_done(&self) -> bool {
        self.responses_per_request > 0 && self.pending_responses == 0
    }

    /// Ends a UDP session after an ICMP "unreachable" for its target. Returns two values: the state for a retry
    /// on another target, which is `Some` only if this target never responded, and the datagram that still awaits a
    /// response.
    pub(super) fn on_unreachable(
        mut self: Box<Self>,
        worker: &Worker,
        error: &io::Error,
    ) -> (Option<RetrySession>, Vec<u8>) {
        // Routers report a host only every few seconds, and the silence between counts as success.
        if let Some(stats) =
            self.picked.stats.as_ref().filter(|_| error.kind() != io::ErrorKind::ConnectionRefused)
        {
            stats.eject_at_next_failure();
        }
        self.picked.report(worker, Outcome::Failed);
        self.metrics.connects_failed.inc();
        let retry_datagram = mem::take(&mut self.retry_datagram);
        if self.has_response {
            self.close(worker, CloseReason::Aborted);
            return (None, retry_datagram);
        }
        let SessionState { picked, admitted, record, mut tried, .. } = *self;
        let address = &picked.endpoint().address;
        record.iter().for_each(|record| record.attempt_log.record_outcome(address, Outcome::Failed));
        tried.push(address.clone());
        (Some(RetrySession { admitted: Some(admitted), record, tried }), retry_datagram)
    }

    pub(super) fn close(mut self: Box<Self>, worker: &Worker, close_reason: CloseReason) {
        let mut reason = if self.is_banned { Reason::Banned } else { close_reason.into() };
        let mut close_reason = close_reason;
        if close_reason == CloseReason::Idle && self.pending_responses > 0 {
            // The target did not respond in time.
            self.picked.report(worker, Outcome::Failed);
            reason = Reason::TargetTimeout;
            close_reason = if self.has_response { CloseReason::Idle } else { CloseReason::NoTarget };
        } else if !self.has_response && self.responses_per_request == 0 {
            self.admitted.record_one_way();
        }
        self.admitted.set_close_reason(close_reason);
        if let Some(record) = self.record {
            record.finish_session(reason, self.received, self.sent);
        }
    }
}

impl RetrySession {
    /// Ends the UDP session as failed, because no target accepts the client's datagram.
    pub(super) fn fail(self) {
        if let Some(mut admitted) = self.admitted {
            admitted.set_close_reason(CloseReason::NoTarget);
        }
        if let Some(record) = self.record {
            record.finish_session(CloseReason::NoTarget.into(), 0, 0);
        }
    }
}

/// Starts the access log record of a UDP session, if one is needed.
pub(super) fn start_record(
    worker: &Worker,
    config: &WorkerConfig,
    client: SocketAddr,
    port: u16,
) -> Option<Box<RecordBuilder>> {
    config.log_session(worker, || (Some(client.ip()), port, None))
}
