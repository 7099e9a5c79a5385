//! Stores the response to a request that missed the cache, or refreshes a stale cached response.

use std::{
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use flotilla_http::{h1::Framing, head::Head};
use flotilla_net::runtime::task::spawn_detached;
use flotilla_rules::{
    error::ProxyError,
    headers::{self, ResponseOptions},
};
use flotilla_spec::LimitScope;
use tokio::time::Instant;

use super::download::{Download, Storing};
use crate::{
    cache::{
        backoff::Backoff,
        conditional::is_whole_range,
        fetch::{Fetch, Outcome},
        fill::{BodyCursor, WINDOW_BYTES},
        freshness::{self, Arrival, Freshness, RequestTraits},
        key,
        response::{Body, CachedResponse},
    },
    generation::outcome::RequestOutcome,
    http::{connection::Connection, deadline::Deadline, upstream::UpstreamResponse},
    limit::memory::Need,
    upstream::concurrency_limit::Permit,
    worker::{Worker, generation::WorkerConfig},
};

/// Background fetches get this fraction of a concurrency limit, so that they shed no clients. Further ones are skipped.
const BACKGROUND_DIVISOR: usize = 4;

/// The context that the cache's upstream fetch copies from the request that started it, so that the fetch can continue
/// after that request has ended.
#[derive(Clone)]
pub(super) struct FetchContext {
    pub(super) worker: Rc<Worker>,
    pub(super) worker_config: Rc<WorkerConfig>,
    pub(super) route: Option<usize>,
    is_secure: bool,
    client_host: Option<Rc<str>>,
    /// The absolute deadline of the request, in milliseconds of the worker's clock.
    pub(super) hard_deadline: u64,
    /// The stale response that this fetch refreshes in the background; `None` if the fetch has a client.
    pub(super) refreshed: Option<Arc<CachedResponse>>,
    /// The slot of a background fetch; `None` if the fetch has a client.
    pub(super) slot: Option<Arc<Permit>>,
}

/// A request that the HTTP cache forwards upstream, and whose response may be cached.
pub(super) struct OwnFetch {
    fetch: Fetch,
    traits: RequestTraits,
    /// The stale cached response that this upstream request is to revalidate or replace, if there is one.
    stale: Option<Arc<CachedResponse>>,
    /// Whether the upstream request is a conditional request that carries the validators (`ETag`, `Last-Modified`) of
    /// the stale cached response.
    is_validating: bool,
    /// Whether a 304 to the client's own conditions is followed by a request for the body. Clients that have a copy
    /// would otherwise never fill the cache.
    pub(super) wants_body: bool,
}

/// How the cache handled an upstream response: stored it, used it to revalidate a stale response, or did not store it.
pub(super) enum Fetched {
    /// The upstream response is being stored in the cache. The `BodyCursor` keeps the response body readable from its
    /// first byte.
    Stored(Arc<CachedResponse>, BodyCursor),
    /// The upstream responded with 304 (Not Modified), so the stale cached response is valid again.
    Revalidated(Arc<CachedResponse>),
    Unstored(UpstreamResponse),
}

impl FetchContext {
    pub(super) fn new<C>(
        connection: &Connection<C>,
        worker_config: &Rc<WorkerConfig>,
        route: Option<usize>,
        client_host: Option<Rc<str>>,
    ) -> Self {
        FetchContext {
            worker: Rc::clone(&connection.worker),
            worker_config: Rc::clone(worker_config),
            route,
            is_secure: connection.client_info.is_secure(),
            client_host,
            hard_deadline: connection.deadline.hard_deadline(),
            refreshed: None,
            slot: None,
        }
    }

    /// Gives a fetch without a client a slot and a deadline of its own; `None` if it must be skipped.
    pub(super) fn into_background(mut self, pool: usize, backoff: &mut Backoff, now: u64) -> Option<Self> {
        let (generation, pool) =
            (&self.worker_config.local.generation, &self.worker_config.local.pools[pool].config);
        let (timeout, app) =
            (backoff.next_timeout(generation.config.generation, now)?, &generation.config.limits);
        let nodes = generation.concurrency_limits.as_ref().map_or(1, |it| it.shared().nodes.load(Relaxed));
        let max = [
            (app.max_in_flight as usize, app.scope),
            (pool.target_limits(app).1, pool.target_limit_scope(app)),
        ]
        .into_iter()
        .filter(|(limit, _)| *limit > 0)
        .map(|(limit, scope)| if scope == LimitScope::Fleet { limit / nodes as usize } else { limit })
        .min()
        .map_or(usize::MAX, |limit| (limit / BACKGROUND_DIVISOR).max(1));
        let slot = generation.policies.app_cache.as_ref()?.background.try_acquire(max)?;
        backoff.running = Arc::downgrade(self.slot.insert(Arc::new(slot)));
        self.hard_deadline = self.hard_deadline.min(self.worker.clock.after_millis(timeout));
        Some(self)
    }

    /// Counts a background refresh for the rollout gate, without latency because no client waits for it. Successes
    /// count too, because the gate compares the error rates of forwarded requests.
    pub(super) fn record_refresh(&self, status: u16, outcome: RequestOutcome) {
        if matches!(status, 400 | 406 | 408 | 429 | 431 | 500..) {
            self.back_off(status);
        }
        if let (Some(_), Some(stats)) = (&self.refreshed, &self.worker_config.stats) {
            stats.record_request(outcome, Duration::ZERO, None);
        }
    }

    /// Counts a background refresh whose body was truncated or has stalled.
    pub(super) fn record_truncated_refresh(&self) {
        self.back_off(502);
        if let (Some(_), Some(stats)) = (&self.refreshed, &self.worker_config.stats) {
            stats.record_reset();
        }
    }

    fn back_off(&self, status: u16) {
        let generation = &self.worker_config.local.generation;
        if let (Some(stale), Some(app)) = (&self.refreshed, &generation.policies.app_cache) {
            stale.backoff().record_failure(
                generation.config.generation,
                status,
                app.millis_at(Instant::now()),
            );
        }
    }

    /// Returns the deadline for an upstream request that the cache makes on behalf of a client. It expires at the
    /// absolute deadline of the client's request, or earlier if the proxy aborts all requests that use this version of
    /// the app's configuration.
    pub(super) fn deadline(&self) -> Deadline {
        let mut deadline = Deadline::new(&self.worker.clock);
        deadline.timer.set_generation(self.worker_config.local.users.generation);
        deadline.set_hard_deadline(self.hard_deadline);
        deadline
    }

    /// Prepares an upstream response for the cache: removes its hop-by-hop headers and, if the route is configured for
    /// it, reverses the path rewrite in its headers, like nginx's `proxy_redirect`.
    pub(super) fn prepare(&self, request: &Head, response: &mut Head, upstream: &UpstreamResponse) {
        let date = self.worker.date.at(self.worker.clock.now());
        let options = ResponseOptions { upgrade: false, chunked: false, connection: None, date: &date };
        headers::sanitize_response(response, &options);
        let route_filters =
            self.route.and_then(|route| self.worker_config.local.generation.router.route_filters(route));
        if let Some(route_filters) = route_filters.filter(|route_filters| route_filters.rewrite.is_reversed) {
            route_filters.rewrite.reverse(
                request,
                self.client_host.as_deref(),
                (&upstream.in_flight.0.target, &upstream.in_flight.0.address),
                self.is_secure,
                response,
            );
        }
    }
}

impl OwnFetch {
    pub(super) fn new(fetch: Fetch, traits: RequestTraits, stale: Option<Arc<CachedResponse>>) -> OwnFetch {
        OwnFetch { fetch, traits, stale, is_validating: false, wants_body: false }
    }

    /// Replaces the client's preconditions with the validators of the stale response, if the request may validate one.
    pub(super) fn replace_conditions(&mut self, request: &mut Head) {
        request.remove_named(b"if-none-match");
        request.remove_named(b"if-modified-since");
        let stale = self.stale.as_ref().filter(|stale| self.traits.may_validate(stale.metadata.credentials));
        self.is_validating = stale.is_some_and(|stale| stale.add_validators(request));
    }

    /// Whether `response` is a 304 whose 200 could be served from the cache.
    pub(super) fn lacks_only_body(&self, response: &Head, now: u64) -> bool {
        self.wants_body && response.status() == 304 && {
            let mut whole = response.clone();
            whole.set_status(200);
            self.freshness(&whole, now).is_some_and(|freshness| freshness.lifetime > 0)
        }
    }

    /// Ends an upstream fetch for the cache that failed with `error` before a response arrived. If no target was
    /// reachable, notifies the requests that are waiting for the same fetch.
    pub(super) fn fail(self, error: &ProxyError) {
        if is_unreachable(error) {
            self.fetch.publish(Outcome::Unreachable);
        }
    }

    /// Handles the upstream's response to a request that missed the cache or revalidates a stale cached response.
    /// Decides whether to store the response, refresh the stale one, or only forward it. `now` is the time at which the
    /// response arrived.
    ///
    /// If the response is stored, the request's concurrency limit `permit` moves to the task that receives the body.
    pub(super) fn complete(
        mut self,
        context: FetchContext,
        (request, response): (&Head, &mut Head),
        upstream: UpstreamResponse,
        permit: &mut Option<Permit>,
        now: u64,
    ) -> Fetched {
        // The client may have logged in on another stream since the lookup.
        self.traits.forbids_storing |= upstream.is_private();
        let status = response.status();
        let policy = self.fetch.policy();
        self.traits.forbids_storing |= key::may_depend_on_dropped(response, request, &policy.config.key)
            || key::sets_own_cookie(response, &policy.key_parts);
        if let Some(stale) = self.stale.take_if(|_| ends_stale_serving(status)) {
            self.fetch.remove(&stale);
        }
        let Ok(framing) = headers::check_response(response, matches!(status, 204 | 304)) else {
            context.record_refresh(502, RequestOutcome::Failed);
            self.fetch.publish(Outcome::ServerError);
            return Fetched::Unstored(upstream);
        };
        context.record_refresh(status, RequestOutcome::of_status(status));
        let keeps_alive = !headers::closes_connection(response) && framing != Framing::UntilClose;
        if let Some(stale) = self.stale.clone().filter(|_| status == 304 && self.is_validating) {
            context.prepare(request, response, &upstream);
            upstream.release(&context.worker, keeps_alive);
            // RFC 9111 §4.3.4: a 304 for another representation must not update the stored one.
            if stale.has_other_validator(response) {
                self.fetch.remove_outdated(&stale);
                return Fetched::Revalidated(stale);
            }
            return Fetched::Revalidated(self.refresh(&stale, request, response, now));
        }
        let mut head = response.clone();
        let has = |head: &Head, name: &[u8]| head.get_all_named(name).next().is_some();
        // Some servers send a part with status 200.
        if status == 200 && has(request, b"range") && has(&head, b"content-range") {
            head.set_status(206);
        }
        // The response to `If-Range` may omit the headers that describe the body (RFC 9110 §15.3.7).
        if head.status() == 206 && is_whole_range(&head) && !has(request, b"if-range") {
            head.set_status(200);
            head.remove_named(b"content-range");
        }
        let length = match framing {
            Framing::Length(length) => Some(length),
            Framing::Chunked | Framing::UntilClose => None,
        };
        let hides_error = self.stale.as_ref().is_some_and(|stale| {
            is_server_error(status) && stale.staleness(now).unwrap_or(0) < stale.metadata.freshness.if_error
        });
        let fits = length.is_none_or(|length| length <= self.fetch.body_bytes_max());
        let Some(freshness) = self.freshness(&head, now).filter(|_| fits && !hides_error) else {
            self.discard(response, now);
            return Fetched::Unstored(upstream);
        };
        // A body without a length may turn out too large, and is then buffered outside the cache's memory.
        let mut memory = context.worker_config.local.memory.reservation();
        let has_memory = length.is_some() || memory.grow(WINDOW_BYTES, Need::Optional);
        let Some((writer, body)) = has_memory.then(|| self.fetch.start_body(length)).flatten() else {
            self.fetch.publish(Outcome::Private);
            return Fetched::Unstored(upstream);
        };
        context.prepare(request, &mut head, &upstream);
        let cursor = BodyCursor::new(&body, 0..u64::MAX).unwrap_or_default();
        let cached = self.fetch.response((request, &head), body, freshness, now);
        self.share(&cached, now);
        // The caller takes the cookies from this head.
        head.set_status(status);
        *response = head;
        let storing = Storing {
            fetch: self.fetch,
            stale: self.stale,
            response: Arc::clone(&cached),
            received_bytes: 0,
        };
        let download = Download { writer, storing: Some(storing), resumed: None };
        let generation_guard = context.worker_config.local.users.acquire();
        let permit = permit.take();
        spawn_detached(async move {
            download.run(context, upstream, (framing, keeps_alive)).await;
            drop((permit, generation_guard, memory));
        });
        Fetched::Stored(cached, cursor)
    }

    /// Updates a stale cached response with the headers of a 304 Not Modified. The result is stored only if it is still
    /// cacheable.
    fn refresh(
        self,
        stale: &Arc<CachedResponse>,
        request: &Head,
        not_modified: &Head,
        now: u64,
    ) -> Arc<CachedResponse> {
        let head = stale.updated_head(not_modified);
        let freshness = self.freshness(&head, now);
        let response =
            self.fetch.response((request, &head), stale.body.clone(), freshness.unwrap_or_default(), now);
        match (freshness, &stale.body) {
            (Some(_), Body::Complete(body)) => {
                self.share(&response, now);
                self.fetch.store(&response, body.clone());
            }
            (None, _) if self.traits.forbids_storing => self.fetch.publish(Outcome::Private),
            (None, _) | (_, Body::Streaming(_)) => self.fetch.mark_uncacheable(Some(stale), now),
        }
        response
    }

    fn freshness(&self, response: &Head, now: u64) -> Option<Freshness> {
        #[allow(clippy::disallowed_methods, reason = "`Date` and `Expires` are wall-clock times")]
        let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let delay = now.saturating_sub(self.fetch.requested_at());
        let arrival = Arrival { unix_seconds: since_epoch.as_secs(), delay };
        let policy = self.fetch.policy();
        freshness::evaluate(&policy.config, &policy.credential_headers, self.traits, response, arrival)
            .filter(|_| !self.fetch.varies_on_rewritten_header(response))
    }

    /// Passes a fetched response to the concurrent requests that are waiting for it (request collapsing). If the
    /// response is already too stale to serve, each of those requests must instead go upstream itself.
    fn share(&self, response: &Arc<CachedResponse>, now: u64) {
        let is_usable = response
            .staleness(now)
            .is_none_or(|stale| stale < response.metadata.freshness.while_revalidating);
        self.fetch.publish(if is_usable { Outcome::Shared(Arc::clone(response)) } else { Outcome::Private });
    }

    /// Ends the upstream fetch without caching its response, and publishes the outcome to the requests that are waiting
    /// for it.
    fn discard(self, response: &Head, now: u64) {
        let status = response.status();
        if let Some(stale) =
            self.stale.as_ref().filter(|stale| status == 206 && stale.has_other_validator(response))
        {
            return self.fetch.remove_outdated(stale);
        }
        match status {
            _ if is_server_error(status) && self.stale.is_some() => self.fetch.publish(Outcome::ServerError),
            _ if self.traits.forbids_storing => self.fetch.end_unshared(now),
            304 if self.wants_body => self.fetch.mark_uncacheable(None, now),
            // These depend on the request, and say nothing about the responses that others get.
            206 | 304 | 400 | 406 | 408 | 412 | 416 | 431 => self.fetch.end_unshared(now),
            // One client's rejection does not supersede the response that is stored for all.
            407 | 428 | 429 | 511 => self.fetch.mark_uncacheable(None, now),
            _ => self.fetch.mark_uncacheable(self.stale.as_ref(), now),
        }
    }
}

/// Whether a status means that a stale response has been withdrawn: the resource is gone, or is no longer public.
pub(super) fn ends_stale_serving(status: u16) -> bool {
    matches!(status, 401 | 403 | 404 | 410)
}

/// Whether a status counts as an error for `stale-if-error` (RFC 5861 §4).
pub(super) fn is_server_error(status: u16) -> bool {
    matches!(status, 500 | 502 | 503 | 504)
}

/// Whether `error` means that no upstream target produced a response to the request.
pub(super) fn is_unreachable(error: &ProxyError) -> bool {
    matches!(
        error,
        ProxyError::NoTarget
            | ProxyError::ConcurrencyLimited
            | ProxyError::Overloaded
            | ProxyError::Unreachable
            | ProxyError::ConnectTimeout
            | ProxyError::UpstreamRefused
            | ProxyError::Upstream(_)
            | ProxyError::ResponseTimeout
    )
}
