//! State common to TCP sessions and HTTP connections: their permits, their metrics, and why they closed.

use std::{rc::Rc, time::Duration};

use flotilla_net::{
    close::CloseReason,
    metrics::{AppMetrics, PortMetrics},
};
use tokio::time::Instant;

use super::generation::WorkerConfig;
use crate::{
    generation::{outcome::Refusal, stats::LocalStats},
    limit::{
        admission::{ConnectionPermit, Permit, SourcePermit},
        semaphore,
    },
};

/// A guard for an accepted client connection, which counts it as active and holds its connection limit permits until it
/// is dropped.
pub(crate) struct AdmittedConnection {
    app_metrics: Rc<AppMetrics>,
    port_metrics: Rc<PortMetrics>,
    /// The traffic counters of the config generation that serves a TCP session; `None` for an HTTP connection, which is
    /// not tied to one generation.
    stats: Option<Rc<LocalStats>>,
    accepted_at: Instant,
    close_reason: CloseReason,
    pub(super) permits: ConnectionPermits,
    /// `None` while a [`super::shared_connection::SharedConnection`] holds it.
    node_permit: Option<ConnectionPermit>,
}

/// The permits for the connection limits of an app: in all, on the port, and in its group.
pub(crate) type AppPermits = (Permit, Permit, Option<Permit>);
/// A probe has none.
pub(crate) type ConnectionPermits = (Option<AppPermits>, Option<SourceLimitPermit>);

/// A permit for one connection under an app's connection limit per client address.
#[expect(dead_code, reason = "the permit is released on drop")]
pub(crate) enum SourceLimitPermit {
    Node(SourcePermit),
    Fleet(semaphore::Permit),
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
            permits,
            node_permit: None,
        }
    }

    pub(crate) fn holding(mut self, permit: ConnectionPermit) -> AdmittedConnection {
        self.node_permit = Some(permit);
        self
    }

    /// Restarts the statistics of a TCP session that was queued while its app was paused. The accept time is reset to
    /// now, and the session is attributed to the config generation `config`.
    pub(crate) fn restart_stats(&mut self, config: &WorkerConfig) {
        (self.stats, self.accepted_at) = (config.stats.clone(), Instant::now());
    }

    /// Records that a TCP session has connected to its target, or that the target of a UDP session has responded.
    pub(crate) fn record_connected(&self) {
        if let Some(stats) = &self.stats {
            stats.record_session(self.accepted_at.elapsed());
        }
    }

    /// Records a one-way UDP session: it sent datagrams to a target from which no response is expected.
    #[cfg(target_os = "linux")]
    pub(crate) fn record_one_way(&self) {
        if let Some(stats) = &self.stats {
            stats.record_session(Duration::ZERO);
        }
    }

    /// Records why the connection closed. A task that dies without doing so counts as [`CloseReason::Aborted`].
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
            (Some(stats), CloseReason::Busy) => stats.record_refusal(Refusal::Ordered),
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
            CloseReason::NoTarget | CloseReason::Busy => self.app_metrics.closed_no_target.inc(),
        }
    }
}
