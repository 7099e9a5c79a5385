//! Things that TCP sessions and HTTP connections have in common: the tickets they take, their metrics, and how they end.

use std::{os::fd::AsFd, rc::Rc, time::Duration};

use socket2::SockRef;
use tokio::time::Instant;

use crate::{
    accept::admission::{ConnectionPermit, Permit, SourcePermit},
    generation::{state::WorkerConfig, stats::LocalStats},
    metrics::{AppMetrics, PortMetrics},
    worker::clock::Expiry,
};

/// An accepted connection. It is counted, and keeps its tickets, until it is dropped.
pub(crate) struct AdmittedConnection {
    app_metrics: Rc<AppMetrics>,
    port_metrics: Rc<PortMetrics>,
    /// Totals of the generation of a TCP session. An HTTP connection has no generation of its own.
    stats: Option<Rc<LocalStats>>,
    accepted_at: Instant,
    close_reason: CloseReason,
    _permits: ConnectionPermits,
}

/// The tickets that a connection takes: in the node, in the app, on the port and, if the app limits connections per
/// client, in the client's share.
pub(crate) type ConnectionPermits = (ConnectionPermit, Permit, Permit, Option<Permit>, Option<SourcePermit>);

/// The reason why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    Done,
    /// The client reset it, or broke off in the middle of something. Clients that only check whether the port is open
    /// do that.
    ClientReset,
    /// The target or this proxy broke off.
    Aborted,
    Idle,
    Cut,
    NoTarget,
}

impl From<Expiry> for CloseReason {
    fn from(expired: Expiry) -> CloseReason {
        match expired {
            Expiry::Deadline => CloseReason::Idle,
            Expiry::Aborted => CloseReason::Cut,
        }
    }
}

impl AdmittedConnection {
    pub(crate) fn new(config: &WorkerConfig, permits: ConnectionPermits) -> AdmittedConnection {
        config.port_metrics.opened.inc();
        config.port_metrics.active.inc();
        AdmittedConnection {
            app_metrics: Rc::clone(&config.local.metrics),
            port_metrics: Rc::clone(&config.port_metrics),
            stats: config.stats.clone().filter(|_| !config.shared.protocol.is_http()),
            accepted_at: Instant::now(),
            close_reason: CloseReason::Aborted,
            _permits: permits,
        }
    }

    /// Records that a TCP session has reached its target, or that the target of a UDP session has answered.
    pub(crate) fn record_connected(&self) {
        if let Some(stats) = &self.stats {
            stats.record_session(self.accepted_at.elapsed());
        }
    }

    /// Records that a UDP session has sent everything to its target, which answers nothing.
    #[cfg(target_os = "linux")]
    pub(crate) fn record_one_way(&self) {
        if let Some(stats) = &self.stats {
            stats.record_session(Duration::ZERO);
        }
    }

    /// Records how the connection ended. A task that dies without doing so counts as [`CloseReason::Aborted`].
    pub(crate) fn set_close_reason(&mut self, reason: CloseReason) {
        self.close_reason = reason;
    }
}

impl Drop for AdmittedConnection {
    fn drop(&mut self) {
        self.port_metrics.active.dec();
        self.app_metrics.connection_duration.record(self.accepted_at.elapsed());
        match (&self.stats, self.close_reason) {
            (Some(stats), CloseReason::NoTarget) => stats.record_no_target(),
            (Some(stats), CloseReason::Aborted) => stats.record_reset(),
            (
                Some(_),
                CloseReason::Done | CloseReason::ClientReset | CloseReason::Idle | CloseReason::Cut,
            )
            | (None, _) => {}
        }
        match self.close_reason {
            CloseReason::Done => self.app_metrics.closed_done.inc(),
            CloseReason::ClientReset | CloseReason::Aborted => self.app_metrics.closed_reset.inc(),
            CloseReason::Idle => self.app_metrics.closed_idle.inc(),
            CloseReason::Cut => self.app_metrics.closed_cut.inc(),
            CloseReason::NoTarget => self.app_metrics.closed_no_target.inc(),
        }
    }
}

/// Turns the coming close into a reset, so that the peer cannot take it for a clean end.
pub(crate) fn reset_on_close(stream: &impl AsFd) {
    // This fails only if the peer has closed already.
    let _closed = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
