//! Turns rules, of which all that match apply, into routes, of which only the first that matches applies.
//!
//! A rule that ends a request becomes one route. A conditional edit splits the remaining rules in two: first come the
//! routes with its condition and the edit, then those without. Conditions that the way so far decides are left out.

use std::collections::BTreeSet;

use super::{
    access::IpRules,
    action::{Action, Response},
    bind::Listener,
    condition::{Condition, Facts, Test},
    config::Section,
    context::Context,
    edits::{self, Edit, Edits, HeaderEdit, HeaderEdits, Part},
    lexer::Line,
    matcher,
    pattern::{Kind, Pattern, Subject},
    redirect,
    rules::Rule,
};

/// Each independent conditional edit doubles the routes. Beyond this number, which is an app's limit, it fails closed.
const ROUTES_MAX: usize = 1_000;
/// The depth of the recursion.
const NESTED_CONDITIONS_MAX: usize = 32;
/// Routes see these even if `Connection` names them.
const ALWAYS_VISIBLE_HEADERS: [&str; 8] = [
    "connection",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "te",
    "upgrade",
    "x-forwarded-proto",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Route<'a> {
    /// The rules whose conditions lead here, and the one that ends the request.
    pub(super) lines: Vec<&'a Line>,
    pub(super) condition: Condition,
    pub(super) edits: Edits,
    pub(super) outcome: Outcome<'a>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome<'a> {
    Respond(Response),
    Forward(&'a Section, Option<&'a str>),
}

/// What holds for the requests that have come one way through the rules.
#[derive(Clone, Default)]
struct Way<'a> {
    lines: Vec<&'a Line>,
    conditions: Vec<Condition>,
    facts: Facts,
    edits: Edits,
}

struct Expansion<'c, 'a> {
    cx: &'c mut Context<'a>,
    listener: &'c Listener<'a>,
    routes: Vec<Route<'a>>,
    is_too_large: bool,
}

/// The last rule must end every request, and so the last route has no condition.
pub(super) fn expand<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    listener: &Listener<'a>,
    rules: &[Rule<'a>],
) -> Vec<Route<'a>> {
    let mut expansion = Expansion { cx, listener, routes: Vec::new(), is_too_large: false };
    expansion.follow(rules, Way::default());
    if expansion.is_too_large {
        expansion.routes.clear();
        let reason =
            "its conditional rules combine to too many routes; divide them among backends or frontends";
        expansion.close(Way::default(), &frontend.header, reason);
    }
    let mut routes = without_redundant(expansion.routes);
    routes.splice(..0, hidden_header_guard(cx, frontend, &routes));
    routes
}

impl<'a> Way<'a> {
    fn narrowed(&self, line: &'a Line, condition: &Condition) -> Self {
        let mut way = self.clone();
        if *condition != Condition::ALWAYS {
            way.lines.push(line);
            way.conditions.push(condition.clone());
            way.facts.assume(condition.clone());
        }
        way
    }
}

impl<'a> Expansion<'_, 'a> {
    fn follow(&mut self, rules: &[Rule<'a>], mut way: Way<'a>) {
        for (index, rule) in rules.iter().enumerate() {
            self.is_too_large |=
                self.routes.len() >= ROUTES_MAX || way.conditions.len() > NESTED_CONDITIONS_MAX;
            if self.is_too_large {
                return;
            }
            let Some((condition, action)) = self.resolve(rule, &way) else { continue };
            let (line, rest) = (rule.line, &rules[index + 1..]);
            let mut inner = way.narrowed(line, &condition);
            let action = action.as_ref().unwrap_or(&rule.action);
            inner.edits.has_http_ip_rules |=
                matches!(action, Action::Edit(Edit::Restrict(_))) && line.is("http-request");
            match action {
                Action::Edit(edit) => match inner.edits.apply(edit) {
                    Ok(()) if condition == Condition::ALWAYS || inner.edits == way.edits => {
                        way.edits = inner.edits;
                        continue;
                    }
                    Ok(()) => self.follow(rest, inner),
                    Err(reason) => self.close(inner, line, reason),
                },
                Action::Allow => {
                    let skipped = rest.iter().take_while(|rule| rule.line.is("http-request")).count();
                    if skipped == 0 {
                        continue;
                    }
                    self.follow(&rest[skipped..], inner);
                }
                Action::Enter(rules) => self.follow(rules, inner),
                Action::Forward(backend, server) => self.end(inner, line, Outcome::Forward(backend, *server)),
                Action::Respond(response) => self.respond(inner, line, response),
                Action::Unsupported(reason) => self.close(inner, line, reason),
            }
            if condition == Condition::ALWAYS {
                return;
            }
            way.facts.assume(!condition);
        }
    }

    /// Returns a condition that a route can match, and the action if it is not the rule's own; `None` skips the rule.
    fn resolve(&mut self, rule: &Rule<'a>, way: &Way<'a>) -> Option<(Condition, Option<Action<'a>>)> {
        let condition =
            self.listener.specialize(rule.line, &rule.condition).replace(&|test| way.edits.decide(test));
        let condition = way.facts.simplify(&self.with_host_for_sni(rule.line, &condition));
        if let Action::Edit(Edit::Header(_, HeaderEdit::Set(value) | HeaderEdit::Add(value))) = &rule.action
            && value.contains("{port}")
            && self.listener.reads_proxy_header()
        {
            self.cx.difference(rule.line, "the port may be the listener's, and not that in the PROXY header");
        }
        let (condition, mut action) = match (&rule.action, split_ip_rules(&condition)) {
            (Action::Respond(Response::Forbidden), Some((rest, rules))) => {
                (rest, Some(Action::Edit(Edit::Restrict(rules))))
            }
            _ => (condition, None),
        };
        let condition = condition.replace(&matcher::check);
        if let Some(reason) = condition.unknown_reason() {
            action = Some(match &rule.action {
                Action::Edit(Edit::Header(name, edit)) => {
                    self.unconditional_header_edit(rule.line, name, edit, reason)
                }
                Action::Edit(Edit::Discard(_) | Edit::LeftOut(_)) => rule.action.clone(),
                Action::Unsupported(reason) => Action::Unsupported(reason.clone()),
                _ => Action::Unsupported(reason.to_owned()),
            });
        }
        let condition = way.facts.simplify(&condition.widened());
        // A rule that changes nothing is not worth doubling the routes.
        let is_left_out = matches!(action.as_ref().unwrap_or(&rule.action), Action::Edit(Edit::LeftOut(_)));
        (condition != Condition::NEVER)
            .then_some((if is_left_out { Condition::ALWAYS } else { condition }, action))
    }

    fn with_host_for_sni(&mut self, line: &Line, condition: &Condition) -> Condition {
        let replaced = condition.replace(&|test| match test {
            Test::Text(Subject::TerminatedSni, patterns) => {
                Some(Condition::Test(Test::Text(Subject::Host, patterns.clone())))
            }
            _ => None,
        });
        if replaced != *condition {
            self.cx.difference(line, "the host of each request is matched instead of the TLS server name");
        }
        replaced
    }

    /// Without its condition, the safe form of a header rule is to drop whatever the client sent.
    fn unconditional_header_edit(
        &mut self,
        line: &Line,
        name: &str,
        edit: &HeaderEdit,
        reason: &str,
    ) -> Action<'a> {
        let is_dropped = edits::is_forwarding_header(name) || matches!(edit, HeaderEdit::Add(_));
        let effect = if is_dropped {
            "the rule is left out"
        } else {
            "the header is removed whenever the rule may apply"
        };
        self.cx.unsupported(line, &format!("{effect}: {reason}"));
        let name = name.to_owned();
        Action::Edit(if is_dropped { Edit::LeftOut(Part::Header(name)) } else { Edit::Discard(name) })
    }

    fn respond(&mut self, way: Way<'a>, line: &'a Line, response: &Response) {
        let checked = match response {
            Response::Fixed(fields) => {
                fields.get("headers").map_or(Ok(()), |headers| way.edits.check_placeholders(headers))
            }
            Response::Redirect(_) => way.edits.check_placeholders(&"{host}{uri}".into()),
            Response::Forbidden
            | Response::HiddenHeader
            | Response::Stats
            | Response::NoServer
            | Response::FailsClosed => Ok(()),
        };
        let response = match (checked, response) {
            (Err(reason), _) => return self.close(way, line, reason),
            (Ok(()), Response::Redirect(fields)) => {
                redirect::for_listener(self.cx, line, fields, self.listener)
            }
            (Ok(()), response) => response.clone(),
        };
        self.end(way, line, Outcome::Respond(response));
    }

    fn close(&mut self, way: Way<'a>, line: &'a Line, reason: &str) {
        self.cx.fails_closed(line, &format!("requests that it may apply to get a 503: {reason}"));
        self.end(way, line, Outcome::Respond(Response::FailsClosed));
    }

    fn end(&mut self, way: Way<'a>, line: &'a Line, outcome: Outcome<'a>) {
        let Way { mut lines, conditions, mut edits, .. } = way;
        if lines.last() != Some(&line) && (lines.is_empty() || matches!(outcome, Outcome::Respond(_))) {
            lines.push(line);
        }
        edits.unknown.clear();
        let scheme = (!self.listener.has_proxy_in_front()).then(|| self.listener.scheme());
        if scheme.is_none() {
            edits.headers.fix_scheme(self.listener.scheme());
        }
        edits.headers = match self.listener.front {
            Some(_) => edits.headers.behind_trusted_proxy(),
            None => edits.headers.without_defaults(scheme, self.listener.port),
        };
        if matches!(outcome, Outcome::Respond(_)) {
            edits = Edits { headers: HeaderEdits::default(), host: None, rewrite: None, ..edits };
        }
        self.routes.push(Route { lines, condition: Condition::all(conditions), edits, outcome });
    }
}

/// Headers that `Connection` names are removed before routing, whereas HAProxy's rules see them. Returns a route that
/// rejects the requests which would hide a tested header, if there is a guard to get past.
fn hidden_header_guard<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    routes: &[Route<'a>],
) -> Option<Route<'a>> {
    let is_guard = |route: &Route<'_>| {
        matches!(route.outcome, Outcome::Respond(_))
            || route.edits.ip_rules != IpRules::default()
            || route.edits.basic.is_some()
    };
    let names: BTreeSet<_> = routes
        .iter()
        .flat_map(|route| route.condition.tests())
        .filter_map(|test| if let Test::Text(subject, _) = test { subject.header() } else { None })
        .filter(|name| !ALWAYS_VISIBLE_HEADERS.contains(name))
        .collect();
    let Edits { ip_rules, basic, .. } = routes.first()?.edits.clone();
    if names.is_empty() || !routes.iter().any(is_guard) {
        return None;
    }
    cx.difference(
        &frontend.header,
        "a request gets a 403 if its `Connection` names a header that rules test, which routes would not see",
    );
    let patterns =
        names.into_iter().map(|name| Pattern { ignores_case: true, ..Pattern::new(Kind::Exact, name) });
    Some(Route {
        lines: vec![&frontend.header],
        condition: Condition::Test(Test::Text(
            Subject::HeaderValue("connection".to_owned()),
            patterns.collect(),
        )),
        // Access rules that all routes have are written once, for the app.
        edits: Edits { ip_rules, basic, ..Edits::default() },
        outcome: Outcome::Respond(Response::HiddenHeader),
    })
}

/// Splits `deny if A !{ src … }` into `A` and an IP list, which is exact for any network and easier to read than an `expr`.
fn split_ip_rules(condition: &Condition) -> Option<(Condition, IpRules)> {
    let has_source = |part: &&Condition| part.tests().iter().any(|test| matches!(test, Test::Source(_)));
    let (sources, rest): (Vec<_>, Vec<_>) = condition.conjuncts().iter().partition(has_source);
    let [source] = sources[..] else { return None };
    Some((Condition::all(rest.into_iter().cloned()), IpRules::rejecting(source)?))
}

/// Removes each route whose requests would get the same from the next one.
fn without_redundant(routes: Vec<Route<'_>>) -> Vec<Route<'_>> {
    let mut kept: Vec<Route<'_>> = Vec::new();
    for route in routes.into_iter().rev() {
        let is_redundant = kept.last().is_some_and(|next| {
            let is_wider =
                next.condition.conjuncts().iter().all(|part| route.condition.conjuncts().contains(part));
            is_wider && next.outcome == route.outcome && next.edits == route.edits
        });
        if !is_redundant {
            kept.push(route);
        }
    }
    kept.reverse();
    kept
}
