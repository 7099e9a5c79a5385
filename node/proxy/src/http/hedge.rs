//! Hedged requests: when a response takes longer than usual, the request is also sent to another endpoint, and the
//! client gets the first response (Dean and Barroso, "The Tail at Scale", 2013).
//!
//! Only idempotent requests without a body are hedged. Hedging ends with the first response head, before any of it is
//! sent to the client, and it uses the retry budget.

use std::{cell::RefCell, future::poll_fn, pin::Pin, task::Poll, time::Duration};

use flotilla_http::head::Head;
use flotilla_net::runtime::clock::Expiry;
use flotilla_rules::error::ProxyError;
use flotilla_spec::Hedge;

use super::{
    body::{BodyEncoding, MessageWriter},
    deadline::{Deadline, TimeoutKind},
    subrequest::SubrequestBody,
    upstream::{RequestSource, UpstreamRequest, UpstreamResponse, send_upstream},
};
use crate::{
    upstream::conn_pool::LocalEndpoint,
    worker::{Worker, generation::WorkerConfig},
};

/// The endpoints already tried by any attempt of a hedged request.
pub(crate) type TriedEndpoints = RefCell<Vec<std::rc::Rc<LocalEndpoint>>>;

/// One attempt of a hedged request, at one endpoint.
type AttemptFuture<'a> = Pin<Box<dyn Future<Output = (Result<UpstreamResponse, ProxyError>, Head)> + 'a>>;

/// Like [`send_upstream`], but also sends the request to one more endpoint each time `config.after` passes without a response.
pub(super) async fn send_hedged<F: RequestSource>(
    worker: &Worker,
    worker_config: &WorkerConfig,
    deadline: &mut Deadline,
    upstream_request: UpstreamRequest<'_>,
    config: &Hedge,
    source: &mut F,
) -> Result<UpstreamResponse, ProxyError> {
    if upstream_request.is_private(worker_config) {
        // Connection-based authentication (NTLM, Negotiate) is valid on one connection only.
        return Box::pin(send_upstream(worker, worker_config, deadline, upstream_request, source)).await;
    }
    let local = &worker_config.local;
    let (tried, head) = (TriedEndpoints::default(), upstream_request.request_writer.prefix().to_vec());
    if upstream_request.policy.retry.attempts <= 1 {
        // With retries enabled, the first attempt counts the request in the budget.
        local.retries.record_request(worker.clock.now());
    }
    let expires_at = deadline.hard_deadline();
    let start_attempt = |may_queue| -> AttemptFuture<'_> {
        Box::pin(run_attempt(worker, worker_config, expires_at, &upstream_request, &head, &tried, may_queue))
    };
    let mut attempts_in_flight = vec![start_attempt(true)];
    let mut delay = Box::pin(tokio::time::sleep(config.after));
    let mut hedges = 0;
    // Each attempt has its own deadlines; this one covers the request as a whole.
    deadline.start(&worker.clock, TimeoutKind::Upstream, Duration::ZERO);
    let (result, response) = poll_fn(|cx| {
        loop {
            let mut index = 0;
            while index < attempts_in_flight.len() {
                match attempts_in_flight[index].as_mut().poll(cx) {
                    Poll::Ready((result, head))
                        if (result.is_err() || head.status() >= 500) && attempts_in_flight.len() > 1 =>
                    {
                        // The other attempts may still succeed.
                        drop(attempts_in_flight.swap_remove(index));
                    }
                    Poll::Ready(ended) => return Poll::Ready(ended),
                    Poll::Pending => index += 1,
                }
            }
            if hedges < config.max && delay.as_mut().poll(cx).is_ready() {
                let percent = upstream_request.policy.retry.budget;
                if local.retries.try_withdraw(worker.clock.now(), percent) {
                    local.metrics.hedged.inc();
                    hedges += 1;
                    // A hedge must not take a client's place in the queue.
                    attempts_in_flight.push(start_attempt(false));
                    delay.set(tokio::time::sleep(config.after));
                    continue;
                }
                local.metrics.retries_over_budget.inc();
                hedges = config.max;
            }
            if source.poll_disconnected(cx).is_ready() {
                return Poll::Ready((Err(ProxyError::ClientDisconnected), Head::default()));
            }
            return deadline.poll_expired(&worker.clock, cx).map(|expired| {
                let error = match expired {
                    Expiry::Aborted => ProxyError::Aborted,
                    Expiry::Deadline => ProxyError::ResponseTimeout,
                };
                (Err(error), Head::default())
            });
        }
    })
    .await;
    // Dropping the losing attempts also closes their connections.
    drop(attempts_in_flight);
    // Only now is the protocol known. The request is idempotent, so it can still be refused.
    if result.as_ref().is_ok_and(|winner| winner.conn.is_http2()) {
        source.reserve_window(worker)?;
    }
    *upstream_request.response = response;
    result
}

/// Runs one attempt of a hedged request, from endpoint selection to the response head.
async fn run_attempt(
    worker: &Worker,
    worker_config: &WorkerConfig,
    expires_at: u64,
    upstream_request: &UpstreamRequest<'_>,
    head: &[u8],
    tried: &TriedEndpoints,
    may_queue: bool,
) -> (Result<UpstreamResponse, ProxyError>, Head) {
    let mut deadline = Deadline::new(&worker.clock);
    deadline.set_hard_deadline(expires_at);
    deadline.timer.set_generation(worker_config.local.users.generation);
    let (mut up, mut response) = (MessageWriter::default(), Head::default());
    up.begin(BodyEncoding::Plain).extend_from_slice(head);
    let upstream_request = UpstreamRequest {
        request_writer: &mut up,
        response: &mut response,
        may_queue,
        tried: Some(tried),
        owner: None,
        ..*upstream_request
    };
    // The attempt does not watch for a client disconnect: `send_hedged` does that for all attempts.
    let mut empty_body = SubrequestBody::new(&[], |_| Poll::Pending);
    let result =
        Box::pin(send_upstream(worker, worker_config, &mut deadline, upstream_request, &mut empty_body))
            .await;
    (result, response)
}
