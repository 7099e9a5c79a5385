//! Applies the route for the URL of an index file or a single-page app's page when that file stands in for another path, as
//! nginx's internal redirect does. Performs no I/O.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::Router;
use crate::{
    config::{PathMatch, RespondConfig},
    model::{Action, RouteSettings},
};

/// What a route requires of its clients, beyond the app's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guard {
    None,
    /// Fewer rules than the app has.
    Exempt,
    /// With the hash of the rules.
    Own(u64),
    RefusesAll,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Substitution {
    Keep,
    /// The request continues with the file's URL.
    Redirect,
    /// Only one of the two routes could check the client.
    Refuse,
}

impl Guard {
    pub(super) fn of(route: &RouteSettings) -> Guard {
        match &route.action {
            Action::Respond(RespondConfig { status: 400.., .. }) => Guard::RefusesAll,
            Action::Files(files) if files.spec.internal => Guard::RefusesAll,
            _ if route.access.is_some() || route.spec.filter.is_some() => {
                let mut hasher = DefaultHasher::new();
                (&route.access, &route.spec.filter, route.spec.access.inherit).hash(&mut hasher);
                Guard::Own(hasher.finish())
            }
            _ if route.skips_app_access() => Guard::Exempt,
            _ => Guard::None,
        }
    }
}

impl Router {
    /// A request has matched the route `current`, and the URL of its file matches `other`.
    pub(crate) fn substitution(&self, current: usize, other: usize) -> Substitution {
        let (current, other) = (&self.rules[current], &self.rules[other]);
        match (current.guard, other.guard) {
            (own, same) if own == same && other.site().is_some_and(|site| !site.spec.fall_through) => {
                Substitution::Redirect
            }
            (own, same) if own == same => Substitution::Keep,
            (_, Guard::RefusesAll) | (Guard::Exempt, Guard::Own(_) | Guard::None) => Substitution::Redirect,
            (_, Guard::None | Guard::Exempt) => Substitution::Keep,
            (Guard::None, Guard::Own(_)) => Substitution::Redirect,
            (Guard::Own(_) | Guard::RefusesAll, Guard::Own(_)) => Substitution::Refuse,
        }
    }
}

/// Whether one of the `earlier` routes may match the URL of a file that `route` serves for another path.
pub(super) fn is_shadowed(route: &RouteSettings, earlier: &[RouteSettings]) -> bool {
    let Action::Files(files) = &route.action else { return false };
    let names = || files.spec.indexes().chain(files.spec.spa.iter().flat_map(|spa| spa.split('/').skip(1)));
    let may_match = |path: &PathMatch| match path {
        PathMatch::Exact(text) | PathMatch::Prefix(text) => {
            text.contains('%') || names().any(|name| text.contains(name))
        }
        PathMatch::Regex(_) => true,
    };
    names().next().is_some()
        && earlier.iter().any(|it| it.spec.matches.expr.is_some() || it.paths.iter().any(may_match))
}
