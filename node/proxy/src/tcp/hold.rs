//! Applies bans, pauses and maintenance to a TCP session that is about to connect to its target.

use std::rc::Rc;

use flotilla_net::{
    close::{CloseReason, reset_on_close},
    runtime::clock::{NEVER, Timer},
};
use flotilla_rules::{model::Protocol, split::SplitKey};
use tokio::{io::Interest, net::TcpStream};

use crate::{
    suspension::{Decision, QueueFull},
    worker::{Worker, generation::WorkerConfig, port::LocalBinding, session::AdmittedConnection},
};

/// The inputs for selecting a TCP session's config generation again after the session has waited for its paused app to
/// resume.
pub(crate) struct Selection {
    pub(crate) binding: Rc<LocalBinding>,
    pub(crate) split_key: SplitKey,
}

/// Registers a TCP session so that banning its client aborts it, and waits while the session's app is paused. Returns
/// the configuration that serves the session, or `None` if the connection is to be closed.
pub(super) async fn admit(
    worker: &Worker,
    config: Rc<WorkerConfig>,
    selection: Selection,
    timer: &Timer,
    client: &TcpStream,
    admitted: &mut AdmittedConnection,
) -> Option<Rc<WorkerConfig>> {
    let ip = selection.split_key.address.ip();
    worker.bans.track(timer, config.client(ip));
    timer.set_binding(selection.binding.shared.id);
    if matches!(config.suspension(ip), Decision::Serve) {
        return Some(config);
    }
    match Box::pin(hold(worker, config, selection, timer, client)).await {
        Ok(config) => {
            admitted.restart_stats(&config);
            if let Some(limits) = &config.local.generation.concurrency_limits {
                limits.add_to_backlog();
            }
            Some(config)
        }
        Err(reason) => {
            reset_on_close(client);
            admitted.set_close_reason(reason);
            None
        }
    }
}

async fn hold(
    worker: &Worker,
    config: Rc<WorkerConfig>,
    Selection { binding, split_key }: Selection,
    timer: &Timer,
    client: &TcpStream,
) -> Result<Rc<WorkerConfig>, CloseReason> {
    let (ip, metrics) = (split_key.address.ip(), &config.local.metrics);
    let released = worker.clock.timeout_at(timer, NEVER, worker.shared.suspensions.hold(metrics, ip));
    // The future that does not finish first is dropped. A client that only half-closes still expects its data to arrive.
    let released = tokio::select! {
        released = released => released?,
        _reset = client.ready(Interest::ERROR) => return Err(CloseReason::ClientReset),
    };
    if let Err(QueueFull) = released {
        metrics.rejected_paused.inc();
        return Err(CloseReason::Cut);
    }
    if let Decision::Reject(_) = config.suspension(ip) {
        metrics.rejected_maintenance.inc();
        return Err(CloseReason::Cut);
    }
    let chosen = binding.choose(worker, split_key);
    // The session has already passed the steps before the protocol, such as reading the server name.
    let routes_by_sni = |config: &WorkerConfig| {
        config.shared.listener_filters.as_ref().is_some_and(|filters| filters.routes_by_sni)
    };
    let is_compatible =
        chosen.shared.protocol == Protocol::Tcp && routes_by_sni(&chosen) == routes_by_sni(&config);
    let needs_host =
        binding.current_config(worker).shared.split.as_ref().is_some_and(|split| split.hosts.is_some());
    Ok(if is_compatible && !needs_host { chosen } else { config })
}
