//! Writes the routes of one HTTP listener as the tables of an app.

use super::{
    action::Response,
    bind::Listener,
    config::Section,
    context::Context,
    frontend::Body,
    matcher,
    pool::{self, NoPool},
    response,
    routes::{Outcome, Route},
    settings,
};
use crate::{
    output,
    table::{Table, Value},
};

/// Fields that move to the app if all routes that forward have the same value.
const FORWARDING_FIELDS: [&str; 9] = [
    "timeouts.connect",
    "timeouts.response_header",
    "timeouts.stream_idle",
    "timeouts.tunnel",
    "retry",
    "compression",
    "cache",
    "request_headers",
    "response_rule",
];

/// Returns `None` if the listener serves nothing but HAProxy's own statistics.
pub(super) fn body<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    listener: &Listener<'a>,
    routes: &[Route<'a>],
) -> Option<Body> {
    let responds = |route: &Route<'_>, responses: &[Response]| matches!(&route.outcome, Outcome::Respond(it) if responses.contains(it));
    let has_no_server = |route: &Route<'_>| matches!(route.outcome, Outcome::Forward(backend, _) if backend.all("server").is_empty() && backend.all("server-template").is_empty());
    if routes.iter().any(|route| responds(route, &[Response::Stats]))
        && routes.iter().all(|route| {
            has_no_server(route)
                || responds(
                    route,
                    &[Response::Stats, Response::NoServer, Response::Forbidden, Response::HiddenHeader],
                )
        })
    {
        return None;
    }
    let mut body = Body::default();
    settings::of_http_frontend(cx, frontend, &mut body.table);
    let pages = response::error_pages(cx, &[frontend]);
    let local_headers = response::local_headers(cx, frontend, listener);
    for route in routes {
        let mut section = output::Section {
            comments: route.lines.iter().map(|line| line.origin()).collect(),
            table: Table::new(),
        };
        set_unless_empty(&mut section.table, "match", matcher::table(&route.condition));
        let response = match route.outcome {
            Outcome::Forward(backend, server) => {
                let target = Target { frontend, backend, server, listener };
                forward(cx, &target, route, &mut body, &mut section.table).err()
            }
            Outcome::Respond(_) if local_headers.is_err() => Some(Response::FailsClosed),
            Outcome::Respond(Response::Fixed(ref fields)) if fields.get("close").is_none() => {
                let mut fields = fields.clone();
                for (name, value) in local_headers.iter().flatten() {
                    fields.table("headers").insert(name, value.clone());
                }
                Some(Response::Fixed(fields))
            }
            Outcome::Respond(ref response) => Some(response.clone()),
        };
        if let Some(response) = response {
            respond(response, &mut section);
        }
        let mut access = route.edits.ip_rules.table();
        access.set_if_some("basic", route.edits.basic.clone());
        set_unless_empty(&mut section.table, "access", access);
        if let Outcome::Forward(backend, _) = route.outcome {
            let own = response::error_pages(cx, &[frontend, backend]);
            if own != pages {
                section.table.set("error_page", own);
            }
        }
        body.routes.push(section);
    }
    // The IP lists of an app reset the connection, like `tcp-request`. Those of a route respond with 403.
    if !routes.iter().any(|route| route.edits.has_http_ip_rules) {
        for field in ["access.allow", "access.deny"] {
            move_to_app(&mut body, field, |_| true);
        }
    }
    move_shared_fields(&mut body);
    if !pages.is_empty() {
        body.table.set("error_page", pages);
    }
    Some(body)
}

struct Target<'l, 'a> {
    frontend: &'a Section,
    backend: &'a Section,
    server: Option<&'a str>,
    listener: &'l Listener<'a>,
}

/// The error is what the route responds with instead.
fn forward<'a>(
    cx: &mut Context<'a>,
    target: &Target<'_, 'a>,
    route: &Route<'a>,
    body: &mut Body,
    table: &mut Table,
) -> Result<(), Response> {
    let Target { frontend, backend, server, listener } = *target;
    let rules = response::rules(cx, frontend, backend, listener).map_err(|_| Response::FailsClosed)?;
    let mut pool =
        pool::convert(cx, backend, listener.destination_port(), server).map_err(|reason| match reason {
            NoPool::NoServer => Response::NoServer,
            NoPool::FailsClosed => Response::FailsClosed,
        })?;
    pool.set_if_some("upstream.host", route.edits.host.as_deref());
    table.set("pool", body.add_pool(cx, backend, pool));
    table.set_if_some("rewrite", route.edits.rewrite.clone());
    set_unless_empty(table, "request_headers", route.edits.headers.table());
    if !rules.is_empty() {
        table.set("response_rule", rules);
    }
    settings::of_http_backend(cx, frontend, backend, table);
    Ok(())
}

fn respond(response: Response, route: &mut output::Section) {
    let (status, comment): (u16, _) = match response {
        Response::Fixed(fields) => return route.table.set("respond", fields),
        Response::Redirect(fields) => return route.table.set("redirect", fields),
        Response::Forbidden => (403, None),
        Response::HiddenHeader => (403, Some("`Connection` must not hide a header from the routes below.")),
        Response::Stats => (404, Some("HAProxy served its statistics here.")),
        Response::NoServer => (503, Some("HAProxy has no server for these requests.")),
        Response::FailsClosed => (503, Some("FAILS CLOSED: see the notes of the conversion.")),
    };
    route.comments.extend(comment.map(str::to_owned));
    route.table.set("respond.status", status);
}

fn move_shared_fields(body: &mut Body) {
    let forwards = |route: &output::Section| route.table.get("pool").is_some();
    let only_forwards = body.routes.iter().all(forwards);
    move_to_app(body, "access.basic", |_| true);
    for field in FORWARDING_FIELDS {
        move_to_app(body, field, forwards);
    }
    // An app's `response_headers` would also change the responses of `respond` routes, which `http-response` does not.
    let app = only_forwards.then_some(&mut body.table);
    for table in body.routes.iter_mut().map(|route| &mut route.table).chain(app) {
        if let Some(Value::List(rules)) = table.get("response_rule").cloned()
            && let [Value::Table(only)] = &rules[..]
            && only.get("status").is_none()
        {
            table.remove("response_rule");
            table.set("response_headers", only.clone());
        }
    }
}

fn move_to_app(body: &mut Body, field: &str, applies: impl Fn(&output::Section) -> bool) {
    let mut values = body.routes.iter().filter(|route| applies(route)).map(|route| route.table.get(field));
    if let Some(Some(first)) = values.next()
        && values.all(|value| value == Some(first))
    {
        body.table.set(field, first.clone());
        body.routes.iter_mut().for_each(|route| drop(route.table.remove(field)));
    }
}

fn set_unless_empty(table: &mut Table, field: &str, value: Table) {
    if !value.is_empty() {
        table.set(field, value);
    }
}
