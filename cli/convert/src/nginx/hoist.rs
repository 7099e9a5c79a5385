//! Moves the settings that an app's routes share to the app, as a person would write them.

use super::{
    notes::Notes,
    route::{Action, Route},
};
use crate::table::{Table, Value};

const BODY_LIMIT: &str = "limits.max_body_size";
/// Fields that a route's own value replaces, and that every route to which they apply has.
const REPLACEABLE: [&str; 7] = [
    BODY_LIMIT,
    "timeouts.connect",
    "timeouts.response_header",
    "timeouts.stream_idle",
    "timeouts.tunnel",
    "timeouts.request_body",
    "compression",
];
/// The request headers on which the response for a file depends. The app's changes to them would apply to files too.
const AFFECTS_FILES: [&str; 10] = [
    "*",
    "accept-encoding",
    "authorization",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "range",
    "sec-fetch-dest",
];

pub(super) fn hoist(app: &mut Table, routes: &mut [Route<'_>], notes: &Notes) {
    // A limit on each redirect would be exact, but is not worth its line.
    let local = routes.iter_mut().filter(|route| route.action == Action::Local);
    let local_limits: Vec<_> =
        local.filter_map(|route| Some((route.origin, route.table.remove(BODY_LIMIT)?))).collect();
    for path in REPLACEABLE {
        let mut values: Vec<_> = routes.iter().filter_map(|route| route.table.get(path)).collect();
        if path == BODY_LIMIT && values.is_empty() {
            values.extend(local_limits.iter().map(|(_, limit)| limit));
        }
        let Some(common) =
            values.iter().max_by_key(|value| values.iter().filter(|other| other == value).count())
        else {
            continue;
        };
        let common = (*common).clone();
        for route in routes.iter_mut().filter(|route| route.table.get(path) == Some(&common)) {
            route.table.remove(path);
        }
        if common != false.into() && common != Value::size(0) {
            routes.iter_mut().for_each(|route| route.table.decline_inherited(path, Some(&common)));
            app.set(path, common);
        }
    }
    for (origin, limit) in local_limits {
        if limit != app.get(BODY_LIMIT).cloned().unwrap_or(Value::size(0)) {
            notes.difference(origin, "a redirect or a fixed response has the app's limit on request bodies");
        }
    }
    let is_proxy = |route: &Route<'_>| route.pool().is_some();
    let is_open = |route: &Route<'_>| !matches!(route.action, Action::Closed(_));
    hoist_field(app, routes, "access", is_open);
    hoist_field(app, routes, "retry", is_proxy);
    hoist_request_headers(app, routes);
    hoist_server_header(app, routes);
    hoist_headers(app, routes, "response_headers.add", |route| match route.action {
        _ if route.has_content() => Some("response_headers.add"),
        // The app's headers also apply to `respond`.
        Action::Local
            if route.table.get("respond").is_some() && route.table.get("respond.close").is_none() =>
        {
            Some("respond.headers")
        }
        Action::Proxy(_) | Action::Files(_) | Action::Local | Action::Closed(_) => None,
    });
    // A route's headers are changed after the app's rules.
    if routes.iter().all(|route| route.table.get("response_headers").is_none()) {
        hoist_field(app, routes, "response_rule", Route::has_content);
    }
}

fn hoist_request_headers(app: &mut Table, routes: &mut [Route<'_>]) {
    let changes = |route: &Route<'_>, name: &str| {
        route.table.get(&format!("request_headers.set.{name}")).is_some()
            || matches!(route.table.get("request_headers.remove"), Some(Value::List(names)) if names.contains(&name.into()))
    };
    let has_files = routes.iter().any(|route| matches!(route.action, Action::Files(_)));
    if has_files && routes.iter().any(|route| AFFECTS_FILES.iter().any(|name| changes(route, name))) {
        return;
    }
    hoist_field(app, routes, "request_headers.remove", |route| route.pool().is_some());
    // A route's `remove` would undo the app's `set`.
    if !routes.iter().any(|route| changes(route, "*")) {
        hoist_headers(app, routes, "request_headers.set", |route| {
            route.pool().map(|_| "request_headers.set")
        });
    }
}

/// Moves a field that is the same in all routes to which the app's would apply.
fn hoist_field<'a>(
    app: &mut Table,
    routes: &mut [Route<'a>],
    path: &str,
    applies: impl Fn(&Route<'a>) -> bool,
) {
    let mut values = routes.iter().filter(|route| applies(route)).map(|route| route.table.get(path));
    let Some(first) = values
        .next()
        .flatten()
        .filter(|first| !uses_groups(first) && values.all(|value| value == Some(first)))
    else {
        return;
    };
    app.set(path, first.clone());
    for route in routes {
        route.table.remove(path);
    }
}

/// Moves single headers. `field` says where a route has them, if the app's apply to it.
fn hoist_headers<'a>(
    app: &mut Table,
    routes: &mut [Route<'a>],
    path: &str,
    field: impl Fn(&Route<'a>) -> Option<&'static str>,
) {
    let Some(Value::Table(first)) = routes.iter().find_map(|route| route.table.get(path)).cloned() else {
        return;
    };
    for (name, value) in
        first.entries.into_iter().filter(|(name, value)| !name.contains('.') && !uses_groups(value))
    {
        if routes.iter().all(|route| {
            field(route).is_none_or(|field| route.table.get(&format!("{field}.{name}")) == Some(&value))
        }) {
            app.table(path).insert(&name, value);
            for route in routes.iter_mut() {
                field(route).map(|field| route.table.remove(&format!("{field}.{name}")));
            }
        }
    }
}

/// Files have no `Server` header, so only the routes with targets must agree on removing it.
fn hoist_server_header(app: &mut Table, routes: &mut [Route<'_>]) {
    let path = "response_headers.remove";
    let others = |route: &Route<'_>| match route.table.get(path) {
        Some(Value::List(names)) if names.first() == Some(&"server".into()) => Some(names[1..].to_vec()),
        _ => None,
    };
    if routes.iter().filter(|route| route.pool().is_some()).all(|route| others(route).is_some()) {
        for route in routes {
            let Some(others) = others(route) else { continue };
            app.set(path, vec!["server"]);
            route.table.remove(path);
            others.into_iter().for_each(|name| route.table.push(path, name));
        }
    }
}

fn uses_groups(value: &Value) -> bool {
    match value {
        Value::Text(text) => text.contains("${"),
        Value::List(items) => items.iter().any(uses_groups),
        Value::Table(table) => table.entries.iter().any(|(_, value)| uses_groups(value)),
        Value::Integer(_) | Value::Bool(_) => false,
    }
}
