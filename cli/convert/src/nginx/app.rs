//! Assembles an app from its routes: names the pools, and rejects the requests of routes that a spec cannot have.

use std::collections::BTreeSet;

use flotilla_spec::{AppName, Format, ROUTE_ORDER, parse};

use super::{
    condition::{Condition, Subject, Test, to_match},
    hoist::hoist,
    notes::Notes,
    route::{Action, Pool, Route},
};
use crate::{
    app_name,
    output::{App, Section},
    render,
    table::{Table, Value},
};

/// Validation reports errors in stages, and a rejected route can invalidate the one before it.
const REPAIRS_MAX: usize = 8;

type Reset = fn() -> Value;

/// What a pool must say if only the app has the field, because it would inherit that.
const RESETS: [(&str, Reset); 5] = [
    ("upstream.host", || "client".into()),
    ("upstream.protocol", || "auto".into()),
    ("upstream.tls", || Table::new().with("enabled", false).into()),
    ("limits.target_hard", || 0_u64.into()),
    ("outlier", || Table::new().into()),
];

/// `head` has the listeners, and `settings` the other fields that do not come from routes.
pub(super) fn assemble(
    name: AppName,
    mut head: Section,
    mut settings: Table,
    mut routes: Vec<Route<'_>>,
    notes: &Notes,
) -> App {
    hoist(&mut settings, &mut routes, notes);
    let mut pools = distinct_pools(&routes);
    let default = routes.iter().rev().find_map(Route::pool).cloned();
    pools.retain(|pool| Some(pool) != default.as_ref());
    if default.is_some() && routes.iter().any(Route::is_internal) {
        settings.set("upstream.accel_redirect", true);
    }
    // The app's own targets get the requests that match no route.
    let follows_guard = routes
        .iter()
        .rev()
        .nth(1)
        .is_some_and(|before| before.falls_through() && before.table.get("access").is_some());
    routes.pop_if(|last| {
        last.pool().is_some() && last.conditions.is_empty() && last.table.is_empty() && !follows_guard
    });
    if let Some(default) = &default {
        merge(&mut head.table, default.table.clone());
    }
    merge(&mut head.table, settings);
    let sections = pools.iter().map(|pool| (pool.name.clone(), pool_section(pool, default.as_ref())));
    App { name, section: head, pools: sections.collect(), routes: route_sections(&routes, &pools) }
}

fn merge(table: &mut Table, other: Table) {
    for (key, value) in other.entries {
        match value {
            Value::Table(inner) => merge(table.table(&key), inner),
            value => table.insert(&key, value),
        }
    }
}

/// Returns the pools with unique names.
fn distinct_pools<'a>(routes: &[Route<'a>]) -> Vec<Pool<'a>> {
    let mut names = BTreeSet::from_iter(AppName::parse("default").ok());
    let mut pools: Vec<Pool<'a>> = Vec::new();
    for pool in routes.iter().filter_map(Route::pool) {
        if !pools.contains(pool) {
            let name = app_name(&pool.name, &names);
            pools.push(Pool { name: name.to_string(), ..pool.clone() });
            names.insert(name);
        }
    }
    pools
}

fn pool_section(pool: &Pool<'_>, default: Option<&Pool<'_>>) -> Section {
    let mut table = pool.table.clone();
    let inherited = |path: &str| default.and_then(|default| default.table.get(path));
    for (path, reset) in RESETS {
        if inherited(path).is_some() && table.get(path).is_none() {
            table.set(path, reset());
        }
    }
    for path in RESETS.map(|(path, _)| path).into_iter().chain(["check", "balance"]) {
        if table.get(path) == inherited(path) {
            table.remove(path);
        }
        table.decline_inherited(path, inherited(path));
    }
    Section { comments: vec![pool.origin.comment()], table }
}

/// A route whose pool is not among `pools` uses the app's targets.
fn route_sections(routes: &[Route<'_>], pools: &[Pool<'_>]) -> Vec<Section> {
    let sections = routes.iter().enumerate().map(|(index, route)| {
        let taken = routes[..index]
            .iter()
            .filter(|earlier| !earlier.falls_through())
            .filter_map(|earlier| exact_path(earlier, route));
        let mut table = Table::new();
        let matches = to_match(&route.conditions, route.captures.as_ref(), &Vec::from_iter(taken));
        if !matches.is_empty() {
            table.set("match", matches);
        }
        if let Some(pool) = pools.iter().find(|pool| route.pool() == Some(pool)) {
            table.set("pool", pool.name.as_str());
        }
        table.entries.extend(route.table.entries.iter().cloned());
        let mut comments = vec![route.origin.comment()];
        if let Action::Closed(cause) = route.action {
            comments.push(format!("FAILS CLOSED because of {}", cause.comment()));
        }
        Section { comments, table }
    });
    sections.collect()
}

/// Returns the path for which `earlier` takes all requests that `route` could match.
fn exact_path<'r>(earlier: &'r Route<'_>, route: &Route<'_>) -> Option<&'r str> {
    let (last, others) = earlier.conditions.split_last()?;
    let Condition { subject: Subject::Path, test: Test::OneOf(paths), is_negated: false } = last else {
        return None;
    };
    paths
        .first()
        .filter(|_| {
            others.iter().all(|other| other.subject != Subject::Path && route.conditions.contains(other))
        })
        .map(String::as_str)
}

/// Rejects the requests of the HTTP routes that fail validation, so that the rest of the app can be applied.
pub(super) fn close_invalid_routes(name: &AppName, head: &Section, routes: &mut [Route<'_>], notes: &Notes) {
    for _ in 0..REPAIRS_MAX {
        if !close_reported_routes(name, head, routes, notes) {
            break;
        }
    }
}

/// Returns whether a route has changed.
fn close_reported_routes(name: &AppName, head: &Section, routes: &mut [Route<'_>], notes: &Notes) -> bool {
    let pools = distinct_pools(routes);
    let sections = pools.iter().map(|pool| (pool.name.clone(), pool_section(pool, None)));
    let app = App {
        name: name.clone(),
        section: head.clone(),
        pools: sections.collect(),
        routes: route_sections(routes, &pools),
    };
    let text = render::apps(&[app]);
    let mut invalid = BTreeSet::new();
    // The order of the routes is nginx's, and `exemptions` will say so.
    let errors = parse(&text, Format::Toml).err().into_iter().flatten();
    for error in errors.filter(|error| error.code != ROUTE_ORDER) {
        let count = |header: &str| {
            text.lines().take(error.line).filter(|line| line.starts_with(header)).count().checked_sub(1)
        };
        let (route, pool) = (count("[[app.route]]"), count("[app.pool.").and_then(|index| pools.get(index)));
        for (index, candidate) in routes.iter().enumerate() {
            if route.map_or(pool.is_some() && candidate.pool() == pool, |route| route == index) {
                notes.fails_closed(
                    candidate.origin,
                    &format!("a spec cannot have its route: {}. Write the route by hand", error.message),
                );
                invalid.insert(index);
            }
        }
    }
    for &index in &invalid {
        let route = &mut routes[index];
        // If a closed route is still invalid, that is due to its `match`, which is widened.
        let mut conditions = route.conditions.clone();
        conditions.pop_if(|_| matches!(route.action, Action::Closed(_)));
        *route = Route { conditions, ..Route::closed(route.origin, route.origin) };
    }
    !invalid.is_empty()
}
