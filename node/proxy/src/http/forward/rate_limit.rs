//! The rate limit phase of a request, and the `RateLimit` headers of its response.

use flotilla_http::head::Head;
use flotilla_rules::{
    direct_response::LocalResponse,
    error::{ProxyError, RateLimited},
};
use flotilla_spec::RateKey;
use tokio::time::Instant;

use super::{Exchange, RequestBuffers};
use crate::{
    http::connection::{Connection, Downstream},
    limit::{
        rate_limit::{Check, Decision, Key, RateLimiter},
        shared::rate::PendingCheck,
    },
};

/// A request's pending check against a fleet-wide rate limit, with the index of that limit among those that apply to
/// the request.
pub(super) struct PendingRateLimit(usize, PendingCheck);

/// The values of a response's `RateLimit-Policy` and `RateLimit` headers (draft-ietf-httpapi-ratelimit-headers-10), one
/// pair for each rate limit that sends them.
#[derive(Default)]
pub(super) struct RateLimitHeaders(Vec<[(&'static str, String); 2]>);

/// Counts a request against each rate limit of its route and its app, starting with the limit at index `first`, and
/// rejects the request if it exceeds one. If a fleet-wide limit needs a decision from another node, stops there and
/// returns the pending decision for the caller to await.
pub(super) fn limit_rate<C: Downstream>(
    connection: &Connection<C>,
    exchange: &Exchange,
    bufs: &mut RequestBuffers,
    first: usize,
) -> Result<Option<PendingRateLimit>, ProxyError> {
    let now = exchange.released_at();
    let held = exchange.held.duration() + connection.worker.clock.stall(now);
    for (index, limiter) in exchange.policy().rate_limits.iter().enumerate().skip(first) {
        let Some(key) = key(limiter, connection, exchange, &bufs.request) else { continue };
        match limiter.check(key, held, now) {
            Check::Decided(decision)
                if decision.is_allowed() && !decision.has_evicted && !limiter.config.headers => {}
            Check::Decided(decision) => enforce(limiter, decision, connection, exchange, bufs)?,
            Check::Pending(check) => return Ok(Some(PendingRateLimit(index, check))),
        }
    }
    Ok(None)
}

/// Waits for the decision on a fleet-wide rate limit, and then checks the request against its remaining rate limits.
pub(super) async fn wait_for_rate_limits<C: Downstream>(
    connection: &Connection<C>,
    exchange: &Exchange,
    bufs: &mut RequestBuffers,
    pending: PendingRateLimit,
) -> Result<(), ProxyError> {
    let mut next = Some(pending);
    while let Some(PendingRateLimit(index, check)) = next {
        let decision = check.decide(exchange.released_at()).await;
        enforce(&exchange.policy().rate_limits[index], decision, connection, exchange, bufs)?;
        next = limit_rate(connection, exchange, bufs, index + 1)?;
    }
    Ok(())
}

/// Counts a request against the rate limits of `route` alone, which it has matched before another route replaced it.
pub(super) async fn limit_replaced_route<C: Downstream>(
    connection: &Connection<C>,
    exchange: &mut Exchange,
    bufs: &mut RequestBuffers,
    route: usize,
) -> Result<(), ProxyError> {
    let (substitute, now) = (exchange.route.replace(route), exchange.released_at());
    let held = exchange.held.duration() + connection.worker.clock.stall(now);
    for limiter in exchange.worker_config.local.generation.policies.own_rate_limits(route) {
        let Some(key) = key(limiter, connection, exchange, &bufs.request) else { continue };
        let decision = match limiter.check(key, held, now) {
            Check::Decided(decision) => decision,
            Check::Pending(check) => check.decide(now).await,
        };
        enforce(limiter, decision, connection, exchange, bufs)?;
    }
    exchange.route = substitute;
    Ok(())
}

/// Returns the key under which a rate limit counts a request.
///
/// Returns `None` if the limit is keyed by client address and the load balancer in front did not forward that address.
/// Using the load balancer's own address would make all of its clients share one limit.
#[inline]
fn key<'a, C: Downstream>(
    limiter: &'a RateLimiter,
    connection: &Connection<C>,
    exchange: &'a Exchange,
    request: &'a Head,
) -> Option<Key<'a>> {
    let client = || connection.client_info.client_address().map(|_| Key::Client(connection.client_info.ip));
    let router = &exchange.worker_config.local.generation.router;
    match &limiter.config.key {
        RateKey::ClientIp => client(),
        RateKey::Header(name) => request
            .get_all_named(name.as_bytes())
            .find(|value| !value.is_empty())
            .map(Key::Header)
            .or_else(client),
        RateKey::Route => Some(Key::Route(exchange.route.map_or("", |route| router.name(route)))),
    }
}

/// Applies a rate limit's decision to a request: records it for the metrics and the response headers, and rejects the
/// request unless it is allowed or the limit is a dry run.
fn enforce<C: Downstream>(
    limiter: &RateLimiter,
    decision: Decision,
    connection: &Connection<C>,
    exchange: &Exchange,
    RequestBuffers { request, policy_state, .. }: &mut RequestBuffers,
) -> Result<(), ProxyError> {
    let config = &limiter.config;
    if decision.has_evicted {
        connection.worker.limit_metrics.rate_keys.inc();
    }
    if config.headers && !config.dry_run {
        policy_state.get_or_insert_default().rate_limit_headers.add(limiter, decision);
    }
    let Some(key) = key(limiter, connection, exchange, request).filter(|_| !decision.is_allowed()) else {
        return Ok(());
    };
    let ip = connection.client_info.ip;
    if !exchange.worker_config.reject_over_rate(
        &connection.worker,
        limiter,
        key,
        decision.may_ban.then_some(ip),
        exchange.start,
    ) {
        return Ok(());
    }
    Err(ProxyError::RateLimited(RateLimited { retry_after: decision.reset_after() }))
}

impl Exchange {
    #[inline]
    pub(super) fn released_at(&self) -> Instant {
        if self.held.was_held() { self.start + self.held.duration() } else { self.start }
    }
}

impl RateLimitHeaders {
    fn add(&mut self, limiter: &RateLimiter, decision: Decision) {
        let (name, config) = (&limiter.id.name, &limiter.config);
        // Rounded up, and for a rejected request in the same way as `Retry-After`.
        let reset = decision.reset_after();
        let reset = reset.as_secs() + u64::from(reset.subsec_nanos() > 0 || !decision.is_allowed());
        self.0.push([
            (
                "RateLimit-Policy",
                format!("\"{name}\";q={};w={}", config.per_second, config.per.as_millis().div_ceil(1000)),
            ),
            ("RateLimit", format!("\"{name}\";r={};t={reset}", decision.remaining())),
        ]);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the `RateLimit` and `RateLimit-Policy` headers to a response. Both are defined as lists, so any values that
    /// the upstream server has sent for them are kept and remain valid.
    pub(super) fn apply(&self, response: &mut Head) {
        self.0.iter().flatten().for_each(|(name, value)| response.add(name, &[value.as_bytes()]));
    }

    pub(super) fn apply_to_local(&self, response: &mut LocalResponse) {
        for (name, value) in self.0.iter().flatten() {
            response.header_lines.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
        }
    }
}
