//! Which upstream pools of an app receive client traffic. Performs no I/O.

use std::collections::BTreeSet;

use crate::{AppSpec, Match, Protocol, Route, port_sharing::DEFAULT_POOL};

impl AppSpec {
    /// Returns the names of the pools that listeners and routes send clients to. A pool that is only a mirror, or has
    /// weight 0 in every split, is not among them.
    pub fn pools_with_traffic(&self) -> BTreeSet<&str> {
        let mut pools = self.pools_outside_splits();
        pools.extend(self.route.iter().flat_map(Route::weighted_pools));
        pools
    }

    /// Returns the names of the upstream pools to which a listener or route sends traffic directly, rather than through
    /// a weighted traffic split.
    pub(crate) fn pools_outside_splits(&self) -> BTreeSet<&str> {
        let sessions = self.listen.iter().filter(|listen| listen.protocol != Protocol::Http);
        let mut pools = self.routed_pools();
        pools.extend(sessions.map(|listen| listen.pool.as_deref().unwrap_or(DEFAULT_POOL)));
        pools
    }

    /// Returns the names of the pools that get HTTP requests.
    pub(crate) fn pools_with_requests(&self) -> BTreeSet<&str> {
        let splits = self.route.iter().flat_map(Route::weighted_pools);
        self.routed_pools().into_iter().chain(splits).filter(|_| self.has_http()).collect()
    }

    fn has_http(&self) -> bool {
        self.listen.iter().any(|listen| listen.protocol == Protocol::Http)
    }

    /// Returns the pools of the routes without a split, and the one for the requests that match no route.
    fn routed_pools(&self) -> BTreeSet<&str> {
        let has_catch_all =
            self.route.iter().any(|route| route.matches == Match::default() && !route.falls_through());
        let unrouted = (self.has_http() && !has_catch_all).then_some(&None);
        let is_forwarded = |route: &&Route| {
            route.split.is_empty()
                && route.respond.is_none()
                && route.redirect.is_none()
                && route.files.is_none()
        };
        let routes = self.route.iter().filter(is_forwarded).map(|route| &route.pool);
        routes.chain(unrouted).map(|pool| pool.as_deref().unwrap_or(DEFAULT_POOL)).collect()
    }
}

impl Route {
    /// Returns the names of the upstream pools that have a weight above 0 in the route's traffic split.
    pub(crate) fn weighted_pools(&self) -> impl Iterator<Item = &str> {
        self.split.iter().filter(|(_, weight)| **weight > 0).map(|(pool, _)| pool.as_str())
    }
}
