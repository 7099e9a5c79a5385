//! Decides which versions of an app share their stored responses. Pure.

use std::time::Duration;

use super::{Additions, AppConfig, Override, PoolConfig, RouteConfig, RoutePolicy, digest};

/// A digest of the settings that can change what a target responds to a request, or who may be served that response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CacheScope {
    digest: [u8; 32],
    /// The number of routes, without a last one that treats requests as no route does.
    pub(crate) routes: usize,
}

impl CacheScope {
    /// A setting counts unless it is reset here, so a new one errs on the side of an empty cache.
    pub(crate) fn of(config: &AppConfig, additions: &Additions) -> CacheScope {
        let mut policies = config.routes.iter().filter_map(|route| route.policy.as_deref());
        if config.cache.is_none() && !policies.any(|policy| matches!(policy.cache, Override::Set(_))) {
            return CacheScope::default();
        }
        let routes = config.routes.iter().map(|route| RouteConfig {
            timeout: None,
            response_headers: Default::default(),
            policy: route
                .policy
                .as_deref()
                .map(of_policy)
                .filter(|it| *it != RoutePolicy::default())
                .map(Box::new),
            ..route.clone()
        });
        let mut routes: Vec<_> = routes.collect();
        RouteConfig::take_host_headers(&mut routes);
        // An app's `response_headers` add such a route.
        routes.pop_if(|last| *last == RouteConfig::hosts(&last.name, [""; 0], "default"));
        let relevant = AppConfig {
            generation: 0,
            version: None,
            pools: config.pools.iter().map(|(name, pool)| (name.clone(), of_pool(pool))).collect(),
            routes,
            timeouts: Default::default(),
            limits: Default::default(),
            retry: Default::default(),
            cors: None,
            cache: None,
            compression: None,
            error_pages: Vec::new(),
            log: None,
            trace: None,
            metrics: Default::default(),
            ..config.clone()
        };
        let additions = Additions { cancels_on_half_close: false, drain: None, ..additions.clone() };
        CacheScope { digest: digest(&(&relevant, additions)).0, routes: relevant.routes.len() }
    }
}

fn of_policy(policy: &RoutePolicy) -> RoutePolicy {
    RoutePolicy {
        rates: Vec::new(),
        max_body_bytes: None,
        buffers_requests: None,
        timeouts: None,
        retry: None,
        cors: Override::Inherit,
        cache: Override::Inherit,
        compression: Override::Inherit,
        skips_log: false,
        ..policy.clone()
    }
}

fn of_pool(pool: &PoolConfig) -> PoolConfig {
    PoolConfig {
        balance: Default::default(),
        outlier: Default::default(),
        breaker: None,
        check: Default::default(),
        max_idle: 0,
        warm: 0,
        idle_timeout: Duration::ZERO,
        tcp_keepalive: Default::default(),
        closes_sessions: false,
        target_soft: None,
        target_hard: None,
        limit_scope: None,
        ..pool.clone()
    }
}
