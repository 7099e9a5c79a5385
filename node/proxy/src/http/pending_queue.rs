//! Queues a request until the concurrency limit of its app, or of an endpoint, has capacity.
//!
//! Requests wait only if the app limits the number in flight. A request leaves the queue after `pending_timeout`, or
//! when its client disconnects.

use std::task::{Context, Poll};

use flotilla_net::runtime::clock::Expiry;
use flotilla_rules::error::ProxyError;
use flotilla_spec::{LimitScope, Limits};

use super::{
    deadline::{Deadline, TimeoutKind},
    upstream::RequestSource,
};
use crate::{
    limit::semaphore::wait_ahead,
    policy::Policy,
    upstream::{
        concurrency_limit::{self, ConcurrencyLimits, Permit},
        connect::{Attempts, PendingGuard, PickedEndpoint, QueueError},
    },
    worker::{Worker, generation::WorkerConfig},
};

/// Waits for a permit under the app's `max_in_flight` limit. Returns `None` if the app has no limit.
pub(super) async fn acquire_app_permit<F: RequestSource>(
    worker: &Worker,
    worker_config: &WorkerConfig,
    concurrency_limits: &ConcurrencyLimits,
    deadline: &mut Deadline,
    source: &mut F,
) -> Result<Option<Permit>, ProxyError> {
    let limits = &worker_config.local.generation.config.limits;
    if limits.max_in_flight == 0 {
        return Ok(None);
    }
    let try_acquire = || try_acquire_app_permit(concurrency_limits, limits);
    let queue = &concurrency_limits.requests.queue;
    if queue.is_empty()
        && let Some(permit) = try_acquire()
    {
        return Ok(Some(permit));
    }
    worker.limit_metrics.in_flight.inc();
    let Some(_waiting) = PendingGuard::acquire(worker, worker_config.local.pending_queue()) else {
        return Err(ProxyError::ConcurrencyLimited);
    };
    deadline.start(&worker.clock, TimeoutKind::Upstream, concurrency_limits.pending_timeout(limits));
    concurrency_limit::wait(queue, None, try_acquire, |cx| poll_abandoned(worker, deadline, source, cx))
        .await
        .map(Some)
}

/// Waits until an upstream endpoint has capacity for the queued request, and returns the first one that does.
pub(super) async fn wait_for_endpoint<F: RequestSource>(
    worker: &Worker,
    worker_config: &WorkerConfig,
    policy: &Policy,
    deadline: &mut Deadline,
    attempts: &mut Attempts<'_>,
    source: &mut F,
) -> Result<PickedEndpoint, ProxyError> {
    deadline.start(&worker.clock, TimeoutKind::Upstream, worker_config.local.pending_queue().timeout());
    let had_permit = source.app_permit().and_then(Option::take).is_some();
    let result = attempts
        .wait_for_capacity(worker, worker_config.local.pending_queue(), |cx| {
            poll_abandoned(worker, deadline, source, cx)
        })
        .await;
    if let Some(limits) = &worker_config.local.generation.concurrency_limits
        && had_permit
        && result.is_ok()
    {
        // The request was admitted before, and now occupies its endpoint. Its deadline keeps running.
        let try_acquire = || try_acquire_app_permit(limits, &worker_config.local.generation.config.limits);
        let poll_cancel = |cx: &mut Context<'_>| poll_abandoned(worker, deadline, source, cx);
        let permit = wait_ahead(&limits.requests.queue, try_acquire, poll_cancel).await?;
        if let Some(held) = source.app_permit() {
            *held = Some(permit);
        }
    }
    deadline.start(&worker.clock, TimeoutKind::Upstream, policy.timeouts.connect);
    attempts.set_deadline(deadline.timer.deadline());
    result.map_err(|queue_error| match queue_error {
        QueueError::Full => ProxyError::ConcurrencyLimited,
        QueueError::NoEndpoint => ProxyError::NoTarget,
        QueueError::Cancelled(error) => error,
    })
}

fn try_acquire_app_permit(state: &ConcurrencyLimits, limits: &Limits) -> Option<Permit> {
    let max = limits.max_in_flight as usize;
    match limits.scope {
        LimitScope::Node => state.requests.try_acquire(max),
        LimitScope::Fleet => state.requests.try_acquire_leased(max, max),
    }
}

/// Ready with an error once a queued request should stop waiting: its client has disconnected, the wait has timed out,
/// or the request is aborted.
fn poll_abandoned<F: RequestSource>(
    worker: &Worker,
    deadline: &Deadline,
    source: &mut F,
    cx: &mut Context<'_>,
) -> Poll<ProxyError> {
    if source.poll_disconnected(cx).is_ready() {
        return Poll::Ready(ProxyError::ClientDisconnected);
    }
    deadline.poll_expired(&worker.clock, cx).map(|expired| match expired {
        Expiry::Aborted => ProxyError::Aborted,
        Expiry::Deadline => {
            worker.limit_metrics.pending_timeout.inc();
            ProxyError::ConcurrencyLimited
        }
    })
}
