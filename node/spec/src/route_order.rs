//! Finds the routes that take requests which a later route was written for. Performs no I/O.
//!
//! A guard holds for every request that it matches. An earlier route may serve such a request only if its literal path
//! lies strictly inside the guarded one, if it has the same guard, or if it names the guarded route in `exempt_from`.

use std::path::Path;

use crate::{Access, AppSpec, Files, Route, ValueMatch, overlap::Requests, secret::is_reference};

/// A route that serves requests without the guard of a later route that matches them too. Both are indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bypass {
    pub earlier: usize,
    pub guarded: usize,
    /// Whether it cannot be an exception that the author has meant: the guard applies to no request at all, or any
    /// client evades it by adding a header or a parameter. The earlier route then has no guard of its own either.
    pub is_certain: bool,
}

/// What a route keeps from clients.
#[derive(Clone, Copy)]
enum Guard<'a> {
    /// Its `access`, or a filter that runs only there.
    Rules,
    /// It responds with an error.
    Refusal,
    InternalFiles(&'a Files),
}

impl AppSpec {
    /// Returns every pair of routes that breaks the rule, in the order of the guarded ones.
    pub fn bypasses(&self) -> Vec<Bypass> {
        let requests = Vec::from_iter(self.route.iter().map(Requests::of));
        let mut found = Vec::new();
        for (guarded, route) in self.route.iter().enumerate() {
            let Some(guard) = self.guard(route) else { continue };
            let later = &requests[guarded];
            for (earlier, (other, first)) in self.route[..guarded].iter().zip(&requests).enumerate() {
                let is_open = || match guard {
                    Guard::Rules => !self.has_guard_of(other, route),
                    // A refusal is also written for whatever the routes inside it have left.
                    Guard::Refusal => !later.covers(first),
                    Guard::InternalFiles(files) => {
                        other.files.as_ref().is_some_and(|own| share_files(own, files))
                    }
                };
                if serves_content(other)
                    && !other.exempt_from.contains(&route.name)
                    && first.overlaps(later)
                    && is_open()
                    && !first.lie_inside(later)
                {
                    let is_certain = self.guard(other).is_none()
                        && (first.covers(later) && !other.falls_through() || is_chosen_by_clients(other));
                    found.push(Bypass { earlier, guarded, is_certain });
                }
            }
        }
        found
    }

    /// Returns the index of each route that never matches, with that of an earlier one that takes all of its requests.
    pub fn hidden_routes(&self) -> Vec<(usize, usize)> {
        let requests = Vec::from_iter(self.route.iter().map(Requests::of));
        let hides = |earlier: usize, index: usize| {
            let (first, route) = (&self.route[earlier], &self.route[index]);
            !first.falls_through()
                && (first.connect || !route.connect)
                && requests[earlier].covers(&requests[index])
        };
        // A target reaches an internal route wherever it stands.
        let others = (0..self.route.len()).filter(|index| self.route[*index].internal_files().is_none());
        others.filter_map(|index| Some((index, (0..index).find(|earlier| hides(*earlier, index))?))).collect()
    }

    fn guard<'a>(&self, route: &'a Route) -> Option<Guard<'a>> {
        let has_rules = Access { inherit: true, ..route.access.clone() } != Access::default();
        match route.internal_files() {
            Some(files) => Some(Guard::InternalFiles(files)),
            None if has_rules || self.own_filters(route).next().is_some() => Some(Guard::Rules),
            None => route.is_refusal().then_some(Guard::Refusal),
        }
    }

    /// Whether the requests of `route` pass every rule of `guarded`.
    fn has_guard_of(&self, route: &Route, guarded: &Route) -> bool {
        let tables =
            || [Some(&route.access), route.access.inherit.then_some(&self.access)].into_iter().flatten();
        let Access { allow, deny, basic, jwt, forward, ext_authz, signer, api_key, oidc, inherit: _ } =
            &guarded.access;
        let is_narrower = |own: &Access| {
            own.allow == *allow
                || !own.allow.is_empty()
                    && own.allow.iter().all(|own| allow.iter().any(|net| net.contains(own)))
        };
        (allow.is_empty() || tables().any(is_narrower))
            && (deny.is_empty() || tables().any(|own| own.deny == *deny))
            && (basic.is_none() || tables().any(|own| own.basic == *basic))
            && (jwt.is_none() || tables().any(|own| own.jwt == *jwt))
            && (forward.is_none() || tables().any(|own| own.forward == *forward))
            && (ext_authz.is_none() || tables().any(|own| own.ext_authz == *ext_authz))
            && (signer.is_none() || tables().any(|own| own.signer == *signer))
            && (api_key.is_none() || tables().any(|own| own.api_key == *api_key))
            && (oidc.is_none() || tables().any(|own| own.oidc == *oidc))
            && self.own_filters(guarded).all(|name| route.filter.iter().flatten().any(|own| own == name))
    }

    /// Returns the filters of a route that run only where they are listed.
    fn own_filters<'a>(&'a self, route: &'a Route) -> impl Iterator<Item = &'a String> {
        let is_own =
            |name: &&String| self.filter.iter().any(|filter| !filter.enabled && filter.name == **name);
        route.filter.iter().flatten().filter(is_own)
    }
}

impl Route {
    pub fn falls_through(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.fall_through)
    }

    fn internal_files(&self) -> Option<&Files> {
        self.files.as_ref().filter(|files| files.internal)
    }

    pub(crate) fn is_refusal(&self) -> bool {
        self.respond.as_ref().is_some_and(|respond| respond.status >= 400)
    }
}

/// Redirects and errors give nothing away.
fn serves_content(route: &Route) -> bool {
    route.redirect.is_none()
        && route.respond.as_ref().is_none_or(|respond| respond.status < 300)
        && route.internal_files().is_none()
}

/// Whether any client can make a request for any path match the route.
fn is_chosen_by_clients(Route { matches, .. }: &Route) -> bool {
    let mut values = matches.headers.values().chain(matches.query.values()).peekable();
    [&matches.path, &matches.path_regex, &matches.expr].iter().all(|it| it.is_none())
        && matches.path_prefix.is_empty()
        && values.peek().is_some()
        && !values.any(|value| matches!(value, ValueMatch::Exact(value) if is_reference(value)))
}

fn share_files(one: &Files, two: &Files) -> bool {
    match (one.root.as_ref().map(Path::new), two.root.as_ref().map(Path::new)) {
        (Some(one), Some(two)) => one.starts_with(two) || two.starts_with(one),
        _ => one.upload == two.upload,
    }
}
