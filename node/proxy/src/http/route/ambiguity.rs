//! Decides whether a path is safe to forward, given that the target may read it differently than the router. Pure.

use super::{Goal, Request, Router, Treatment};
use crate::http::{headers::BadRequest, path};

/// Who decides on the path of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deciders {
    /// Only routes, whose decision can be repeated for every reading of the path.
    Routes,
    /// Also an authorization service, a filter or a layer. They are called once, with the normalised path, so every
    /// reading must keep the segments that they saw.
    External,
}

impl Router {
    /// Verifies that every reading of the normalised path in `request` takes `route`, the index of the route that
    /// matched.
    pub(crate) fn check_readings(
        &self,
        request: &Request<'_>,
        route: Option<usize>,
        deciders: Deciders,
    ) -> Result<(), BadRequest> {
        match self.is_unambiguous(request.path, request, route, deciders) {
            true => Ok(()),
            false => Err(BadRequest::AmbiguousPath),
        }
    }

    /// Whether a target may receive `path` for a request that took `route`.
    pub(crate) fn is_unambiguous(
        &self,
        path: &str,
        request: &Request<'_>,
        route: Option<usize>,
        deciders: Deciders,
    ) -> bool {
        if deciders == Deciders::External
            && (path::dot_segments(path) > 0 || path::has_empty_first_segment(path))
        {
            return false;
        }
        let takes_route = |reading: String| {
            let request = Request { path: &reading, failed: None, ..*request };
            self.route(&request).is_some_and(|other| {
                other.index == route
                    || self.plain_pool(route).is_some_and(|pool| self.plain_pool(other.index) == Some(pool))
            })
        };
        !self.reads_paths || path::readings(path).is_some_and(|mut readings| readings.all(takes_route))
    }

    /// The pool of a route that forwards requests unchanged. Such routes differ at most in their timeout, so a client
    /// gains nothing by taking one for another.
    fn plain_pool(&self, route: Option<usize>) -> Option<usize> {
        let Some(rule) = route.map(|index| &self.rules[index]) else { return self.default };
        let Goal::Pool(pool) = rule.goal else { return None };
        rule.treatment.as_deref().is_none_or(Treatment::is_timeout_only).then_some(pool)
    }
}
