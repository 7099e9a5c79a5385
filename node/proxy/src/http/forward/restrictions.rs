//! Applies client bans, app pauses and maintenance mode to HTTP requests.

use std::{future::poll_fn, pin::pin, rc::Rc, task::Poll, time::Duration};

use flotilla_http::head::Head;
use flotilla_net::{
    close::CloseReason,
    runtime::clock::{NEVER, millis},
};
use flotilla_rules::error::ProxyError;
use tokio::time::Instant;

use super::{Exchange, RequestBuffers, login};
use crate::{
    http::{
        body::BodyReader,
        connection::{CloseAction, Connection, Downstream},
        deadline::TimeoutKind,
    },
    phases,
    suspension::{Decision, QueueFull},
    worker::generation::WorkerConfig,
};

/// How long a request has waited for its app to resume, in milliseconds; 0 if it was not held.
#[derive(Clone, Copy, Default)]
pub(super) struct HeldTime(u32);

impl HeldTime {
    pub(super) fn was_held(self) -> bool {
        self.0 > 0
    }

    pub(super) fn duration(self) -> Duration {
        Duration::from_millis(self.0.into())
    }
}

/// Whether a request has to wait because its app is paused.
#[inline(always)]
pub(super) fn must_hold<C>(connection: &Connection<C>, worker_config: &WorkerConfig) -> bool {
    let ip = connection.client_info.ip;
    matches!(worker_config.suspension(ip), Decision::Hold) && !worker_config.is_banned(ip)
}

/// Queues a request until its paused app resumes, and then starts processing it with the config generation that is
/// serving at that time. Returns immediately if the app's queue is full; [`check_suspension`] then rejects the request.
pub(super) async fn hold<C: Downstream>(
    connection: &mut Connection<C>,
    bufs: &mut RequestBuffers,
    mut worker_config: Rc<WorkerConfig>,
) -> Result<Exchange, CloseAction> {
    let start = Instant::now();
    while must_hold(connection, &worker_config) {
        let Connection { io, read_buf, worker, deadline, client_info, .. } = &mut *connection;
        deadline.timer.set_client(worker_config.client(client_info.ip));
        deadline.set_hard_deadline(NEVER);
        deadline.start(&worker.clock, TimeoutKind::Upstream, Duration::ZERO);
        let metrics = Rc::clone(&worker_config.local.metrics);
        let (decoder, received) = (&mut bufs.upload, &metrics.received_client);
        let mut client = BodyReader { io, read_buf, decoder, buffers: &worker.buffers, received };
        let released = {
            let mut released = pin!(worker.shared.suspensions.hold(&metrics, client_info.ip));
            poll_fn(|cx| {
                // A client that has timed out looks like one that has only half-closed. Keeping its request would
                // execute it once for each of the client's attempts.
                if client.poll_disconnected(cx).is_ready() || client.decoder.sender.is_half_closed() {
                    return Poll::Ready(Err(CloseReason::ClientReset));
                }
                if let Poll::Ready(expiry) = deadline.poll_expired(&worker.clock, cx) {
                    return Poll::Ready(Err(CloseReason::from(expiry)));
                }
                released.as_mut().poll(cx).map(Ok)
            })
            .await
        };
        let released = released.map_err(|reason| {
            log_abandoned(connection, &worker_config, &bufs.request, start, reason);
            CloseAction::Reset(reason)
        })?;
        if let Err(QueueFull) = released {
            let mut exchange = Exchange::new(connection, worker_config);
            exchange.is_hold_refused = true;
            return Ok(exchange);
        }
        worker_config = connection.select_app(&bufs.request)?;
    }
    if let Some(limits) = &worker_config.local.generation.concurrency_limits {
        limits.add_to_backlog();
    }
    let mut exchange = Exchange::new(connection, worker_config);
    exchange.held = HeldTime(u32::try_from(millis(start.elapsed())).unwrap_or(u32::MAX).max(1));
    exchange.start = start;
    Ok(exchange)
}

/// Logs a request that has ended while it was held, and so never reaches the pipeline.
fn log_abandoned<C: Downstream>(
    Connection { worker, client_info, listener, .. }: &Connection<C>,
    config: &WorkerConfig,
    request: &Head,
    start: Instant,
    reason: CloseReason,
) {
    let port = listener.port.listener.port;
    if let Some(mut record) = config.log_request(worker, client_info, port, request, C::VERSION)
        && phases::is_logged(
            config.shared.rules(),
            client_info,
            request,
            &config.local.metrics.expression_failures,
        )
    {
        record.set_reason(reason.into());
        record.finish_request(499, None, start.elapsed(), None, start);
    }
}

/// Rejects the request if its client is banned. Otherwise registers the client's address, so that a later ban aborts
/// the request.
#[inline]
pub(super) fn check_ban<C>(connection: &Connection<C>, exchange: &Exchange) -> Result<(), ProxyError> {
    let client = exchange.worker_config.client(connection.client_info.ip);
    if client.is_some_and(|client| connection.worker.bans.contains(client)) {
        exchange.metrics().rejected_banned.inc();
        return Err(ProxyError::Banned);
    }
    connection.deadline.timer.set_client(client);
    Ok(())
}

/// Rejects a request if its app is in maintenance mode, or if the app is paused and the request could not stay queued
/// until it resumes.
#[inline]
pub(super) fn check_suspension<C>(
    connection: &Connection<C>,
    exchange: &Exchange,
    request: &Head,
) -> Result<(), ProxyError> {
    let error = match exchange.worker_config.suspension(connection.client_info.ip) {
        // A logout reaches no target. Providers do not retry one, so the session would outlast the maintenance.
        Decision::Reject(_) if login::is_logout(exchange, request) => return Ok(()),
        Decision::Reject(maintenance) => {
            exchange.metrics().rejected_maintenance.inc();
            ProxyError::Maintenance(maintenance)
        }
        // A request that arrived just before the pause began counts as in flight.
        Decision::Hold if exchange.is_hold_refused => {
            exchange.metrics().rejected_paused.inc();
            ProxyError::Paused
        }
        Decision::Hold | Decision::Serve => return Ok(()),
    };
    Err(error)
}
