//! Keeps a guard from depending on a value that a route reads differently than nginx.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    condition::{Condition, Subject, Test},
    pattern::{Pattern, escape},
    route::{Branch, Route},
    router::Router,
    syntax::Directive,
    template::{Piece, Template},
};
use crate::table::Value;

/// Routes see these even if `Connection` names them.
const ALWAYS_VISIBLE_HEADERS: [&str; 7] =
    ["connection", "host", "http2-settings", "keep-alive", "proxy-connection", "te", "upgrade"];

/// Returns whether the value has a header that the proxy replaces or removes before it matches routes.
pub(super) fn has_replaced_header(value: &Template) -> bool {
    variables(value).any(|name| {
        name.starts_with("http_x_forwarded_")
            || ["http_x_real_ip", "http_forwarded", "http_client_cert", "proxy_add_x_forwarded_for"]
                .contains(&name)
    })
}

pub(super) fn variables(value: &Template) -> impl Iterator<Item = &str> {
    value
        .pieces()
        .iter()
        .filter_map(|piece| if let Piece::Variable(name) = piece { Some(name.as_str()) } else { None })
}

/// Whether an `if` only rejects requests, and its pattern cannot reach into the query. The path then matches at least as often.
pub(super) fn rejects_by_path(directive: &Directive, operand: &str) -> bool {
    let start = operand.trim_end_matches('$').trim_end_matches(".*").replace("\\.", "");
    directive.name == "if"
        && !directive.args.iter().any(|arg| arg.starts_with('!'))
        && directive.children().iter().all(is_rejection)
        && (directive.has("=")
            || ![".", "[", "\\S", "\\W", "\\D", "\\x"].iter().any(|wildcard| start.contains(wildcard)))
}

fn is_rejection(directive: &Directive) -> bool {
    directive.name == "return" && directive.arg(0).parse::<u16>().is_ok_and(|status| status >= 400)
}

impl<'a> Router<'a> {
    /// Whether an `if` or a `map` may decide, also through variables, if a request is rejected or where it is forwarded.
    pub(super) fn feeds_guard(&self, directive: &Directive) -> bool {
        let mut uses = Vec::from_iter(self.maps.values().copied());
        let mut blocks = vec![self.server.scope.block()];
        while let Some(block) = blocks.pop() {
            uses.extend(block.children());
            blocks.extend(block.children());
        }
        let (mut pending, mut seen) = (vec![directive], BTreeSet::new());
        while let Some(next) = pending.pop() {
            let output = match next.name.as_str() {
                "if" => {
                    pending.extend(next.children());
                    continue;
                }
                "map" => next.arg(1),
                "set" => next.arg(0),
                "auth_basic" | "auth_basic_user_file" | "break" => return true,
                "rewrite"
                    if !["permanent", "redirect"].contains(&next.arg(2)) && !next.arg(1).contains("://") =>
                {
                    return true;
                }
                name if name.ends_with("_pass") || is_rejection(next) => return true,
                _ => continue,
            };
            let name = output.trim_start_matches('$').to_ascii_lowercase();
            let reads = |text: &String| variables(&Template::parse(text)).any(|other| other == name);
            let is_reader = |user: &&Directive| {
                let entries = user.children().iter().filter(|_| user.name == "map");
                user.args.iter().chain(entries.flat_map(|entry| &entry.args)).any(reads)
            };
            if seen.insert(name.clone()) {
                pending.extend(uses.iter().copied().filter(is_reader));
            }
        }
        false
    }

    /// Returns routes that reject the requests for which the conditions of `routes` may miss a guard.
    pub(super) fn ambiguous_requests(&self, routes: &[Route<'a>]) -> Vec<Branch<'a>> {
        let is_guard = |route: &Route<'_>| {
            route.table.get("access").is_some()
                || matches!(route.table.get("respond.status"), Some(Value::Integer(400..)))
        };
        let guarded = routes.iter().rposition(is_guard).map_or(&[][..], |last| &routes[..=last]);
        let tests_cookie = |it: &Condition| it.subject == Subject::Header("cookie".to_owned());
        for route in routes.iter().filter(|route| route.conditions.iter().any(tests_cookie)) {
            self.notes.difference(
                route.origin,
                "a test of `$cookie_NAME` sees every cookie of that name, not only the first",
            );
        }
        let mut branches = BTreeMap::new();
        for (route, condition) in
            guarded.iter().flat_map(|route| route.conditions.iter().map(move |it| (route, it)))
        {
            let (key, rejected, message) = match (&condition.subject, &condition.test) {
                // PCRE's `$` also matches before a final newline.
                (Subject::Path, Test::Matches(pattern))
                    if is_guard(route) && pattern.source().contains('$') =>
                {
                    let newline = Pattern::new("%0A$").expect("the pattern is valid");
                    (
                        None,
                        Condition::new(Subject::Path, Test::Matches(newline)),
                        "a path that ends with `%0A` gets 400",
                    )
                }
                // nginx reads the first spelling, but an expression cannot see their order.
                (Subject::Parameter(name), _) => {
                    let at_most_one = Test::OneOf(vec!["0".to_owned(), "1".to_owned()]);
                    (
                        Some(name),
                        Condition::new(Subject::Spellings(name.clone()), at_most_one).negated(),
                        "a query that repeats the parameter in another case gets 400",
                    )
                }
                _ => continue,
            };
            branches.entry(key).or_insert_with(|| {
                self.notes.difference(route.origin, message);
                Branch { conditions: vec![rejected], routes: vec![Route::status(route.origin, 400)] }
            });
        }
        self.hidden_header(guarded).into_iter().chain(branches.into_values()).collect()
    }

    /// The headers that `Connection` names are removed before routing, whereas nginx's tests see them.
    fn hidden_header(&self, guarded: &[Route<'a>]) -> Option<Branch<'a>> {
        let tested = guarded.iter().flat_map(|route| {
            let names = route.conditions.iter().flat_map(|condition| condition.subject.headers());
            names
                .filter(|name| !ALWAYS_VISIBLE_HEADERS.contains(name))
                .map(|name| (escape(name), route.origin))
        });
        let (names, origins): (BTreeSet<_>, Vec<_>) = tested.unzip();
        let origin = *origins.first()?;
        let pattern = Pattern::new(&format!(r"(?i)\b(?:{})\b", Vec::from_iter(names).join("|")))?;
        self.notes.difference(
            origin,
            "a request gets 403 if its `Connection` names a header that is tested before a guard",
        );
        Some(Branch {
            conditions: vec![Condition::new(
                Subject::Header("connection".to_owned()),
                Test::Matches(pattern),
            )],
            routes: vec![Route::status(origin, 403)],
        })
    }
}
