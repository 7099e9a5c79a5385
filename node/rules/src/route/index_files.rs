//! Decides whose settings apply when an index file, the `spa` page or the `not_found` page stands in for another path: those of the
//! request's route, or those of the route for the file's own URL. Performs no I/O.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use super::Router;
use crate::model::{Action, PathMatch, RouteSettings};

#[derive(Debug)]
pub(super) struct Protection {
    guard: Guard,
    /// Whether the route omits any of the app's access rules or filters.
    omits_app_rules: bool,
    /// The hash of the settings that map a URL to a file.
    files: Option<u64>,
}

/// What a route requires of its clients, beyond the app's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Guard {
    None,
    /// Fewer rules than the app has.
    Exempt,
    /// With the hash of the rules.
    Own(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Substitution {
    Keep,
    /// The request gets the settings of the other route, but keeps its URL and its file.
    Adopt,
    /// Only one of the two routes could check the client.
    Refuse,
}

impl Protection {
    /// `app_filters` names the filters of the routes that list none.
    pub(super) fn of(route: &RouteSettings, app_filters: &[String]) -> Protection {
        let own = &route.spec;
        let guard = if route.access.is_some() || own.filter.is_some() {
            Guard::Own(hash((&route.access, &own.filter, own.access.inherit)))
        } else if route.skips_app_access() {
            Guard::Exempt
        } else {
            Guard::None
        };
        let omits_filter =
            own.filter.as_ref().is_some_and(|own| app_filters.iter().any(|it| !own.contains(it)));
        let files = match &route.action {
            Action::Files(files) => Some(hash((&files.source, &own.rewrite))),
            Action::Pool(_) | Action::Split(_) | Action::Respond(_) | Action::Redirect(_) => None,
        };
        Protection { guard, omits_app_rules: route.skips_app_access() || omits_filter, files }
    }
}

impl Router {
    /// A request has matched the route `current`, and the URL of its file matches `other`.
    pub fn substitution(&self, current: usize, other: usize) -> Substitution {
        // An earlier route is the more specific one, whereas a later one is a default that `current` overrides.
        let has_headers = other < current
            && self.rules[other]
                .file_rule()
                .is_some_and(|files| !files.spec.fall_through && !files.spec.internal);
        let (current, other) = (&self.rules[current].protection, &self.rules[other].protection);
        // A route may relax the app's rules only for its own files.
        let is_relaxed = other.omits_app_rules && other.files != current.files;
        match (current.guard, other.guard) {
            (own, same) if own == same && has_headers => Substitution::Adopt,
            (own, same) if own == same => Substitution::Keep,
            (Guard::None | Guard::Exempt, Guard::Own(_)) if is_relaxed => Substitution::Refuse,
            (Guard::None | Guard::Exempt, Guard::Own(_)) | (Guard::Exempt, Guard::None) => {
                Substitution::Adopt
            }
            (Guard::Own(_), Guard::None) if current.omits_app_rules => Substitution::Refuse,
            (_, Guard::None | Guard::Exempt) => Substitution::Keep,
            (Guard::Own(_), Guard::Own(_)) => Substitution::Refuse,
        }
    }

    pub fn adds_guard(&self, route: usize) -> bool {
        matches!(self.rules[route].protection.guard, Guard::Own(_))
    }

    /// Whether a client that has passed the route `checked` has also passed the guard of `required`.
    pub fn has_guard_of(&self, checked: usize, required: usize) -> bool {
        self.rules[checked].protection.guard == self.rules[required].protection.guard
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Whether another route may match the URL of a file that the route at `index` serves for another path.
pub(super) fn is_shadowed(routes: &[RouteSettings], index: usize) -> bool {
    let (route, earlier) = (&routes[index], &routes[..index]);
    let Action::Files(files) = &route.action else { return false };
    let pages = || files.spec.spa.iter().chain(&files.spec.not_found);
    let names = || files.spec.indexes().chain(pages().flat_map(|page| page.split('/').skip(1)));
    // Only the index of a directory below a prefix is sure to match the same route.
    let may_leave = route.spec.matches.expr.is_some()
        || route.paths.iter().any(|path| pages().next().is_some() || !matches!(path, PathMatch::Prefix(_)));
    let may_match = |path: &PathMatch| match path {
        PathMatch::Exact(text) | PathMatch::Prefix(text) => {
            text.contains('%') || names().any(|name| text.contains(name))
        }
        PathMatch::Regex(_) => true,
    };
    names().next().is_some()
        && (may_leave && routes.len() > 1
            || earlier.iter().any(|it| it.spec.matches.expr.is_some() || it.paths.iter().any(may_match)))
}
