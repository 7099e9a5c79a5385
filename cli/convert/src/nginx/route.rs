//! A converted route with all its effective settings, before the common ones move to the app.

use super::{condition::Condition, pattern::Pattern, syntax::Directive, template::Template};
use crate::table::{Table, Value};

#[derive(Clone, Debug)]
pub(super) struct Route<'a> {
    pub(super) origin: &'a Directive,
    pub(super) conditions: Vec<Condition>,
    pub(super) action: Action<'a>,
    /// All fields except `match` and `pool`.
    pub(super) table: Table,
    /// The pattern whose groups the fields use.
    pub(super) captures: Option<Pattern>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action<'a> {
    Proxy(Pool<'a>),
    /// Serves the file with this absolute path.
    Files(Template),
    /// `respond` or `redirect`.
    Local,
    /// Rejects the requests that this directive would have guarded or routed.
    Closed(&'a Directive),
}

#[derive(Clone, Debug)]
pub(super) struct Pool<'a> {
    pub(super) name: String,
    pub(super) origin: &'a Directive,
    pub(super) table: Table,
}

impl<'a> Route<'a> {
    pub(super) fn new(origin: &'a Directive, action: Action<'a>, table: Table) -> Self {
        Self { origin, conditions: Vec::new(), action, table, captures: None }
    }

    pub(super) fn closed(origin: &'a Directive, cause: &'a Directive) -> Self {
        Self::new(origin, Action::Closed(cause), Table::new().with("respond.status", 503_u16))
    }

    pub(super) fn status(origin: &'a Directive, status: u16) -> Self {
        Self::new(origin, Action::Local, Table::new().with("respond.status", status))
    }

    pub(super) fn falls_through(&self) -> bool {
        self.table.get("files.fall_through").is_some()
    }

    pub(super) fn pool(&self) -> Option<&Pool<'a>> {
        if let Action::Proxy(pool) = &self.action { Some(pool) } else { None }
    }

    pub(super) fn target_count(&self) -> usize {
        match self.pool().and_then(|pool| pool.table.get("targets")) {
            Some(Value::List(targets)) => targets.len(),
            _ => 0,
        }
    }

    pub(super) fn is_internal(&self) -> bool {
        self.table.get("files.internal").is_some()
    }

    /// Whether the response comes from a target or a file.
    pub(super) fn has_content(&self) -> bool {
        matches!(self.action, Action::Proxy(_) | Action::Files(_)) && !self.is_internal()
    }
}

impl PartialEq for Route<'_> {
    fn eq(&self, other: &Self) -> bool {
        (&self.conditions, &self.action, &self.table, &self.captures)
            == (&other.conditions, &other.action, &other.table, &other.captures)
    }
}

impl PartialEq for Pool<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.table == other.table
    }
}

/// The routes for the requests that meet some conditions. They handle all such requests.
pub(super) struct Branch<'a> {
    pub(super) conditions: Vec<Condition>,
    pub(super) routes: Vec<Route<'a>>,
}

/// Joins alternatives into one list in which the first match applies. `otherwise` handles all remaining requests.
pub(super) fn first_match<'a>(branches: Vec<Branch<'a>>, otherwise: Vec<Route<'a>>) -> Vec<Route<'a>> {
    branches.into_iter().rfold(otherwise, |later, Branch { conditions, mut routes }| {
        routes.truncate(needed(&routes, &later));
        for route in &mut routes {
            route.conditions.splice(0..0, conditions.iter().cloned());
        }
        routes.extend(later);
        routes
    })
}

/// Returns how many of a branch's routes are needed if the `later` ones follow: a common end need not be repeated.
fn needed<'a>(routes: &[Route<'a>], later: &[Route<'a>]) -> usize {
    let common = routes.iter().rev().zip(later.iter().rev()).take_while(|(a, b)| a == b).count();
    let (kept, skipped) = (&routes[..routes.len() - common], &later[..later.len() - common]);
    let is_hidden = |route: &Route<'a>| {
        kept.iter().any(|own| own == route || (own.conditions == route.conditions && !own.falls_through()))
    };
    // A guarded route that falls through must be followed by one with the same `match`.
    let needs_successor =
        kept.last().is_some_and(|last| last.falls_through() && last.table.get("access").is_some());
    if common > 0 && skipped.iter().all(is_hidden) && !needs_successor { kept.len() } else { routes.len() }
}
