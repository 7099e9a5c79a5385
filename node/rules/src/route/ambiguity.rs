//! Decides whether a request path is safe to forward, given that the upstream server may decode or normalise it
//! differently than the proxy's router does. Performs no I/O.

use super::{Route, RouteDestination, RouteFilters, RouteRequest, Router, RuleAction};
use crate::{headers::BadRequest, path};

/// Which parts of the proxy make decisions based on the request path: only routes, or also external authorization
/// services, WebAssembly filters and tower middleware layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathConsumers {
    /// Only route matching depends on the request path. So if upstream servers may interpret the path in several ways,
    /// it is enough to check which route each interpretation matches.
    Routes,
    /// The request path is used not only for routing, but also by an authorization service, a WebAssembly filter or a
    /// middleware layer. These components see only the normalised path. A path is therefore safe to forward only if it
    /// has the same segments however an upstream server parses it.
    External,
}

/// Which form of the request path is safe to send upstream: the one that the client sent, or the normalised one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SafePath {
    AsSent,
    Normalized,
}

impl Router {
    /// Verifies that a request matches the same route however an upstream server may decode or normalise its path.
    /// `route` is the route that the normalised path in `request` has matched, and `sent` is the path as the client
    /// sent it. Returns the route to use, and the form of the path to forward.
    pub fn check_ambiguity<'a>(
        &'a self,
        request: &RouteRequest<'_>,
        sent: &str,
        route: Route<'a>,
        consumers: PathConsumers,
    ) -> Result<(Route<'a>, SafePath), BadRequest> {
        let is_safe = |path: &str| self.is_unambiguous(path, request, route.index, consumers);
        let (route, is_sent_safe) = match route.destination {
            // No upstream receives the path, so the match on its normal form is final. A redirect may echo the path as
            // sent.
            RouteDestination::DirectResponse(_) => (route, sent == request.path || is_safe(sent)),
            // The file server decodes the path, as a target would.
            RouteDestination::Files(_) if is_safe(request.path) => {
                (route, sent == request.path || is_safe(sent))
            }
            RouteDestination::Files(_) => return Err(BadRequest::AmbiguousPath),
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

    /// Routes a request again without the `;` parameters at the end of its path, such as `/a.css` for
    /// `/a.css;jsessionid=1`. `route` is the route that matched the full path. Returns the second route only if it
    /// equals `route` apart from additional response header edits. The response then gets the headers of both routes.
    ///
    /// Headers are never added this way for a route that matches only because of the parameters. For example,
    /// `/account;x.css` must not get the `Cache-Control` header of a route for `.css` files, so that path remains
    /// ambiguous.
    fn route_without_parameters(&self, request: &RouteRequest<'_>, route: Route<'_>) -> Option<Route<'_>> {
        let path = path::without_final_parameters(request.path).filter(|_| !self.has_per_route_rate_limit)?;
        let other = self.route(&RouteRequest { path, eval_failures: None, ..*request })?;
        let no_filters = RouteFilters::default();
        let is_extended =
            other.route_filters.unwrap_or(&no_filters).extends(route.route_filters.unwrap_or(&no_filters));
        (is_extended && other.pool()? == route.pool()?).then_some(other)
    }

    /// Whether `path` is unambiguous, and so safe to send upstream: the upstream server cannot interpret it in a way
    /// that conflicts with the matched `route`.
    fn is_unambiguous(
        &self,
        path: &str,
        request: &RouteRequest<'_>,
        route: Option<usize>,
        consumers: PathConsumers,
    ) -> bool {
        let is_unsafe = match consumers {
            // No client means such a path, and a careless target would read outside its directory.
            PathConsumers::Routes => path::escapes_root(path),
            PathConsumers::External => {
                path::count_dot_segments(path) > 0 || path::has_empty_first_segment(path)
            }
        };
        if is_unsafe {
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

    /// Returns the upstream pool of a route that forwards requests unchanged. Returns `None` for other routes, or if
    /// each route has its own rate limit.
    ///
    /// Two routes for which this returns the same pool differ at most in their timeout. A request is therefore safe to
    /// forward even if its path could be interpreted as matching either route.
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
    /// Whether this route sends the same request upstream as the route `base`, and applies all of that route's response
    /// header changes.
    fn extends(&self, base: &RouteFilters) -> bool {
        let RouteFilters {
            timeout: _,
            uses_request_id: _,
            rewrite,
            request,
            response,
            mirror,
            has_security_policy,
        } = self;
        !has_security_policy
            && !base.has_security_policy
            && [rewrite, &base.rewrite].iter().all(|rewrite| rewrite.is_empty())
            && mirror.is_none()
            && base.mirror.is_none()
            && *request == base.request
            && response.includes(&base.response)
    }
}
