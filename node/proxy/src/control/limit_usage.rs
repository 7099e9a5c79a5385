//! Lists the rate limits and concurrency limits of the apps, with their current use on this proxy.

use std::{cmp::Reverse, net::IpAddr, sync::Arc, time::Duration};

use flotilla_spec::{LimitScope, RateKey};
use tokio::time::Instant;

use super::{AppState, ControlState, Phase};
use crate::limit::{rate_limit::RateLimiter, semaphore::Semaphore};

/// Maximum number of client addresses, busiest first, listed in the usage report of a per-client connection limit.
const BUSIEST_CLIENTS: usize = 16;

/// One rate limit or concurrency limit of an app, and its use on this proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitUsage {
    pub app: Arc<str>,
    pub scope: LimitScope,
    /// The configured limit: requests per period for a rate limit, and concurrent requests or sessions otherwise.
    pub limit: usize,
    pub kind: LimitKind,
}

/// The kind of an app's rate limit or concurrency limit, with its current usage on this proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitKind {
    Rate(RateUsage),
    /// The app's `max_in_flight` limit on concurrent HTTP requests.
    InFlight(PermitUsage),
    /// The hard limit (`target_hard`) on concurrent requests and sessions at one endpoint address of an upstream pool.
    Target {
        pool: String,
        address: String,
        usage: PermitUsage,
    },
    /// Usage of the app's per-client connection limit: the client addresses with the most open connections, in
    /// descending order of connection count.
    PerClient {
        busiest: Vec<(IpAddr, usize)>,
    },
}

/// Usage statistics of one rate limit on this proxy. The counters restart when the limit's settings change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateUsage {
    /// The name of the rate limit: its route's name, or `app` for an app-level limit. Further limits in the same list
    /// get the suffixes `.2`, `.3` and so on.
    pub name: String,
    pub key: RateKey,
    pub per: Duration,
    pub is_dry_run: bool,
    /// Number of requests that were checked against the rate limit.
    pub checked: u64,
    /// Number of requests that exceeded the rate limit.
    pub exceeded: u64,
    /// The keys with the most requests above the rate limit in the last one to two minutes, most first, each with a lower
    /// bound of that number. Header values that may be credentials are shortened.
    pub top_keys: Vec<(String, u64)>,
}

/// The current usage of one concurrency limit on this proxy: the permits in use and, for a fleet-wide limit, the
/// permits allocated to this proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PermitUsage {
    pub in_use: usize,
    /// Number of permits of a cluster-wide concurrency limit that are currently allocated to this proxy; `None` if the
    /// limit is not shared between nodes.
    pub leased: Option<usize>,
}

impl ControlState {
    pub(crate) fn limit_usage(&self) -> Vec<LimitUsage> {
        let now = Instant::now();
        self.apps.values().flat_map(|app| app.limit_usage(now)).collect()
    }
}

impl AppState {
    /// Returns the rate limits and concurrency limits of the app's newest serving config generation, with their current
    /// usage.
    fn limit_usage(&self, now: Instant) -> Vec<LimitUsage> {
        let Some(entry) = self.generations.values().rfind(|entry| entry.phase == Phase::Serving) else {
            return Vec::new();
        };
        let generation = &entry.generation;
        let (app, limits) = (&generation.config.app, &generation.config.limits);
        let usage = |scope, limit, kind| LimitUsage { app: Arc::clone(app), scope, limit, kind };
        let rate = |limiter: &RateLimiter| {
            usage(
                limiter.config.scope,
                limiter.config.per_second as usize,
                LimitKind::Rate(rate_usage(limiter, now)),
            )
        };
        let mut all: Vec<_> = generation.policies.rate_limiters().map(rate).collect();
        if let Some(mut busiest) = generation.access_rules.as_ref().and_then(|rules| rules.connections(app)) {
            busiest.sort_unstable_by_key(|&(address, connections)| (Reverse(connections), address));
            busiest.truncate(BUSIEST_CLIENTS);
            all.push(usage(
                limits.scope,
                limits.max_connections_per_ip as usize,
                LimitKind::PerClient { busiest },
            ));
        }
        let Some(concurrency) = &generation.concurrency_limits else { return all };
        if limits.max_in_flight > 0 {
            let permits = permit_usage(Some(&concurrency.requests), limits.scope);
            all.push(usage(limits.scope, limits.max_in_flight as usize, LimitKind::InFlight(permits)));
        }
        for pool in &generation.pools {
            let (_, hard @ 1..) = pool.config.target_limits(limits) else { continue };
            let (scope, counts) = (pool.config.target_limit_scope(limits), concurrency.pool(&pool.name));
            for endpoint in &pool.upstream.set().load().endpoints {
                let permits = permit_usage(counts.existing_semaphore(&endpoint.address).as_ref(), scope);
                let (pool, address) = (pool.name.to_string(), endpoint.address.to_string());
                all.push(usage(scope, hard, LimitKind::Target { pool, address, usage: permits }));
            }
        }
        all
    }
}

fn rate_usage(limiter: &RateLimiter, now: Instant) -> RateUsage {
    RateUsage {
        name: limiter.id.name.clone(),
        key: limiter.config.key.clone(),
        per: limiter.config.per,
        is_dry_run: limiter.config.dry_run,
        exceeded: limiter.rejections.total(),
        checked: limiter.checked(),
        top_keys: limiter.rejections.top_keys(now),
    }
}

fn permit_usage(semaphore: Option<&Arc<Semaphore>>, scope: LimitScope) -> PermitUsage {
    PermitUsage {
        in_use: semaphore.map_or(0, |semaphore| semaphore.in_use()),
        leased: semaphore.and_then(|semaphore| semaphore.granted()).filter(|_| scope == LimitScope::Fleet),
    }
}
