//! Decides which versions of an app share their stored responses. Pure.

use std::time::Duration;

use flotilla_spec::{Override, Route, UpstreamOptions};

use super::{App, PoolSettings, RouteSettings, digest::digest};

/// A digest of the settings that can change what a target responds to a request, or who may be served that response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CacheScope {
    digest: [u8; 32],
    /// The number of routes, without a last one that treats requests as no route does.
    pub routes: usize,
}

impl CacheScope {
    /// A setting counts unless it is reset here, so a new one errs on the side of an empty cache.
    pub(super) fn of(app: &App, routes: &[RouteSettings]) -> CacheScope {
        if app.cache.is_none() && !routes.iter().any(|route| matches!(route.spec.cache, Override::Set(_))) {
            return CacheScope::default();
        }
        let mut routes = Vec::from_iter(routes.iter().map(of_route));
        // An app's `response_headers` add such a route.
        routes.pop_if(|last| *last == RouteSettings::catch_all(&last.spec.name));
        let relevant = App {
            generation: 0,
            pools: app.pools.iter().map(|(name, pool)| (name.clone(), of_pool(pool))).collect(),
            log: None,
            host_headers: Vec::new(),
            drain: None,
            cancel_on_half_close: false,
            timeouts: Default::default(),
            limits: Default::default(),
            retry: Default::default(),
            cors: None,
            cache: None,
            compression: None,
            error_pages: Vec::new(),
            trace: None,
            metrics: Default::default(),
            ..app.clone()
        };
        CacheScope { digest: digest(&(relevant, &routes)).0, routes: routes.len() }
    }
}

fn of_route(route: &RouteSettings) -> RouteSettings {
    let spec = Route {
        timeout: None,
        limits: Default::default(),
        timeouts: Default::default(),
        retry: None,
        cors: Override::Inherit,
        cache: Override::Inherit,
        error_page: None,
        compression: Override::Inherit,
        log: None,
        ..route.spec.clone()
    };
    RouteSettings { spec, response_headers: Default::default(), response_rules: Vec::new(), ..route.clone() }
}

fn of_pool(pool: &PoolSettings) -> PoolSettings {
    let upstream = UpstreamOptions {
        max_idle: 0,
        warm: 0,
        idle_timeout: Duration::ZERO,
        tcp_keepalive: Default::default(),
        ..pool.upstream.clone()
    };
    PoolSettings {
        balance: Default::default(),
        outlier: Default::default(),
        breaker: None,
        check: Default::default(),
        check_headers: Vec::new(),
        own_check_tls: None,
        upstream,
        limits: Default::default(),
        ..pool.clone()
    }
}
