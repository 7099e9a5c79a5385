//! Decides whether a path is safe to forward, given that the target may read it differently than the router. Pure.

use super::{Route, RouteDestination, RouteFilters, RouteRequest, Router, RuleAction};
use crate::http::{headers::BadRequest, path};

/// Who decides on the path of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathConsumers {
    /// Only routes, whose decision can be repeated for every reading of the path.
    Routes,
    /// Also an authorization service, a filter or a layer. They are called once, with the normalised path, so every
    /// reading must keep the segments that they saw.
    External,
}

/// The spelling of a path that a target may receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SafePath {
    AsSent,
    Normalized,
}

impl Router {
    /// Verifies that every reading of a path takes `route`, which its normalised form in `request` has matched. `sent`:
    /// the client's spelling. Returns the route to use, and the spelling to forward.
    pub(crate) fn check_ambiguity<'a>(
        &'a self,
        request: &RouteRequest<'_>,
        sent: &str,
        route: Route<'a>,
        consumers: PathConsumers,
    ) -> Result<(Route<'a>, SafePath), BadRequest> {
        let is_safe = |path: &str| self.is_unambiguous(path, request, route.index, consumers);
        let (route, is_sent_safe) = match route.destination {
            // No target reads the path, so the decision on its normal form is final. A redirect may repeat the spelling.
            RouteDestination::DirectResponse(_) => (route, sent == request.path || is_safe(sent)),
            RouteDestination::Pool(_) | RouteDestination::Split(_) if is_safe(request.path) => {
                (route, path::has_same_interpretations(sent, request.path) || is_safe(sent))
            }
            RouteDestination::Pool(_) | RouteDestination::Split(_) => {
                let route = self.route_without_parameters(request, route).ok_or(BadRequest::AmbiguousPath)?;
                (route, path::has_same_interpretations(sent, request.path))
            }
        };
        Ok((route, if is_sent_safe { SafePath::AsSent } else { SafePath::Normalized }))
    }

    /// The route of `/a.css` for `/a.css;jsessionid=1`, if it does all that `route` does and adds only changes to response
    /// headers. Then no header that either reading calls for is missing.
    ///
    /// The opposite case stays ambiguous: `/account;x.css` must not get the `Cache-Control` of a route for style sheets.
    fn route_without_parameters(&self, request: &RouteRequest<'_>, route: Route<'_>) -> Option<Route<'_>> {
        let path = path::without_final_parameters(request.path).filter(|_| !self.has_per_route_rate_limit)?;
        let other = self.route(&RouteRequest { path, eval_failures: None, ..*request })?;
        let no_filters = RouteFilters::default();
        let is_extended =
            other.route_filters.unwrap_or(&no_filters).extends(route.route_filters.unwrap_or(&no_filters));
        (is_extended && other.pool()? == route.pool()?).then_some(other)
    }

    /// Whether a target may receive `path` for a request that took `route`.
    fn is_unambiguous(
        &self,
        path: &str,
        request: &RouteRequest<'_>,
        route: Option<usize>,
        consumers: PathConsumers,
    ) -> bool {
        if consumers == PathConsumers::External
            && (path::count_dot_segments(path) > 0 || path::has_empty_first_segment(path))
        {
            return false;
        }
        let matches_route = |interpretation: String| {
            let request = RouteRequest { path: &interpretation, eval_failures: None, ..*request };
            self.route(&request).is_some_and(|other| {
                other.index == route
                    || self.plain_pool(route).is_some_and(|pool| self.plain_pool(other.index) == Some(pool))
            })
        };
        !self.depends_on_path
            || path::interpretations(path).is_some_and(|mut candidates| candidates.all(matches_route))
    }

    /// The pool of a route that forwards requests unchanged. Such routes differ at most in their timeout, so a client
    /// gains nothing by taking one for another, unless each has its own rate limit.
    fn plain_pool(&self, route: Option<usize>) -> Option<usize> {
        if self.has_per_route_rate_limit {
            return None;
        }
        let Some(rule) = route.map(|index| &self.rules[index]) else { return self.default };
        let RuleAction::Pool(pool) = rule.action else { return None };
        rule.route_filters.as_deref().is_none_or(RouteFilters::is_timeout_only).then_some(pool)
    }
}

impl RouteFilters {
    /// Whether both send a target the same request, and this one makes all of `base`'s changes to the response.
    fn extends(&self, base: &RouteFilters) -> bool {
        let RouteFilters { timeout: _, rewrite, request, response, mirror } = self;
        [rewrite, &base.rewrite].iter().all(|rewrite| rewrite.is_empty())
            && mirror.is_none()
            && base.mirror.is_none()
            && *request == base.request
            && response.includes(&base.response)
    }
}
