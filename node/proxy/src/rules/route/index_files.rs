//! Decides whose settings apply when an index file or a single-page app's page stands in for another path: those of the
//! request's route, or those of the route for the file's own URL. Performs no I/O.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use flotilla_spec::Scheme;

use super::Router;
use crate::{
    config::{PathMatch, RespondConfig},
    model::{Action, RouteSettings},
};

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
    /// No request that matches the route gets a file.
    RefusesAll,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Substitution {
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
        let guard = match &route.action {
            Action::Respond(RespondConfig { status: 400.., .. }) => Guard::RefusesAll,
            Action::Respond(_) | Action::Redirect(_) if selects_clients(route) => Guard::RefusesAll,
            Action::Files(files) if files.spec.internal => Guard::RefusesAll,
            _ if route.access.is_some() || own.filter.is_some() => {
                Guard::Own(hash((&route.access, &own.filter, own.access.inherit)))
            }
            _ if route.skips_app_access() => Guard::Exempt,
            _ => Guard::None,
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
    pub(crate) fn substitution(&self, current: usize, other: usize) -> Substitution {
        let has_headers = self.rules[other].site().is_some_and(|site| !site.spec.fall_through);
        let (current, other) = (&self.rules[current].protection, &self.rules[other].protection);
        // A route may relax the app's rules only for its own files.
        let is_relaxed = other.omits_app_rules && other.files != current.files;
        match (current.guard, other.guard) {
            (_, Guard::RefusesAll) => Substitution::Adopt,
            (own, same) if own == same && has_headers => Substitution::Adopt,
            (own, same) if own == same => Substitution::Keep,
            (Guard::None | Guard::Exempt, Guard::Own(_)) if is_relaxed => Substitution::Refuse,
            (Guard::None | Guard::Exempt, Guard::Own(_)) | (Guard::Exempt, Guard::None) => {
                Substitution::Adopt
            }
            (_, Guard::None | Guard::Exempt) => Substitution::Keep,
            (Guard::Own(_) | Guard::RefusesAll, Guard::Own(_)) => Substitution::Refuse,
        }
    }

    pub(crate) fn refuses_all(&self, route: usize) -> bool {
        self.rules[route].protection.guard == Guard::RefusesAll
    }

    /// Whether a client that has passed the route `checked` has also passed the guard of `required`.
    pub(crate) fn has_guard_of(&self, checked: usize, required: usize) -> bool {
        !self.refuses_all(required)
            && self.rules[checked].protection.guard == self.rules[required].protection.guard
    }
}

/// Whether a redirect or a fixed response is only for some of the clients that request a URL. One for all of them, as from
/// `/index.html` to `/`, names the preferred URL, and would loop there.
fn selects_clients(route: &RouteSettings) -> bool {
    let reads_client = |expr: &String| {
        let of_url = ["request.path", "request.host", "request.method"];
        let rest = of_url.iter().fold(expr.clone(), |rest, name| rest.replace(name, ""));
        rest.contains("request") || rest.contains("source")
    };
    let leads_to_https = match &route.action {
        Action::Redirect(redirect) => redirect.scheme.as_deref() == Some("https"),
        Action::Respond(respond) => respond.headers.iter().any(|(_, value)| value.starts_with("https://")),
        Action::Pool(_) | Action::Split(_) | Action::Files(_) => false,
    };
    !(route.headers.is_empty() && route.query.is_empty())
        || route.spec.matches.expr.as_ref().is_some_and(reads_client)
        || route.spec.matches.scheme == Some(Scheme::Http) && leads_to_https
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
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
