//! Lists the rules that an HTTP request passes, in the order in which HAProxy runs them, whatever their order in the file:
//! `tcp-request`, `monitor-uri`, `http-request`, the stats page, `redirect`, and then the choice of a backend or a server.

use super::{
    access::{self, IpRules},
    acl,
    action::{self, Action, Response},
    condition::{Condition, Test},
    config::Section,
    context::Context,
    edits::{self, Edit, HeaderEdit},
    keywords,
    lexer::Line,
    map_file,
    pattern::{Kind, Pattern, Subject},
    redirect,
};
use crate::table::Table;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rule<'a> {
    pub(super) line: &'a Line,
    pub(super) condition: Condition,
    pub(super) action: Action<'a>,
}

/// One way for a frontend to choose a backend.
pub(super) struct Choice<'a> {
    pub(super) line: &'a Line,
    pub(super) condition: Condition,
    /// `None` if HAProxy has no backend for the client.
    pub(super) backend: Option<&'a Section>,
}

/// Returns the `use_backend` rules, and last the default, which has no condition.
pub(super) fn choices<'a>(cx: &mut Context<'a>, frontend: &'a Section) -> Vec<Choice<'a>> {
    let config = cx.config;
    // A disabled backend exists, but takes no client.
    let lookup = |name: &str| config.backend(name).map(|it| (!it.is_disabled()).then_some(it));
    let find = |cx: &mut Context<'a>, line: &Line, name: &str| {
        let backend = lookup(name);
        if backend.is_none() {
            cx.fails_closed(
                line,
                &format!("the backend `{name}` is missing: convert all of HAProxy's files as one"),
            );
        }
        backend.flatten()
    };
    let (default_line, default) = match cx.take(frontend, "default_backend") {
        Some(line) => (line, find(cx, line, line.word(1))),
        None => (&frontend.header, frontend.header.is("listen").then_some(frontend)),
    };
    let mut choices = Vec::new();
    for line in cx.take_all(frontend, "use_backend") {
        let words = line.after("use_backend").unwrap_or_default();
        let (_, condition) = acl::split(cx, frontend, line, &words);
        if !line.word(1).contains('%') {
            choices.push(Choice { line, condition, backend: find(cx, line, line.word(1)) });
            continue;
        }
        let mapped = map_file::backends(cx, line, line.word(1));
        for (key, name) in mapped.unwrap_or_else(|reason| vec![(Condition::unknown(reason), String::new())]) {
            // A computed name that does not exist ends the search as well.
            let backend = lookup(&name).unwrap_or(default);
            choices.push(Choice { line, condition: Condition::all([condition.clone(), key]), backend });
        }
    }
    choices.push(Choice { line: default_line, condition: Condition::ALWAYS, backend: default });
    choices
}

/// Also sets the app's `limits` that stand for some of the rules.
pub(super) fn of_frontend<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    choices: &[Choice<'a>],
    limits: &mut Table,
) -> Vec<Rule<'a>> {
    let mut rules = of_section(cx, frontend, Some(limits));
    for Choice { line, condition, backend } in choices {
        let action = match backend {
            Some(backend) => Action::Enter(of_backend(cx, frontend, backend)),
            None => Action::Respond(Response::NoServer),
        };
        rules.push(Rule { line, condition: condition.clone(), action });
    }
    rules
}

/// Returns the line of the first rule with such a test, also among those of the backends.
pub(super) fn with_test<'a>(rules: &[Rule<'a>], is_wanted: &impl Fn(&Test) -> bool) -> Option<&'a Line> {
    rules.iter().find_map(|rule| match &rule.action {
        _ if rule.condition.tests().into_iter().any(is_wanted) => Some(rule.line),
        Action::Enter(rules) => with_test(rules, is_wanted),
        _ => None,
    })
}

fn of_backend<'a>(cx: &mut Context<'a>, frontend: &'a Section, backend: &'a Section) -> Vec<Rule<'a>> {
    let mut rules = Vec::new();
    if !std::ptr::eq(frontend, backend) {
        rules = of_section(cx, backend, None);
        // The rules of a `defaults` section that both have run once.
        rules.retain(|rule| {
            backend.is_own(rule.line) || !frontend.lines.iter().any(|line| **line == *rule.line)
        });
    }
    for line in cx.take_all(backend, "use-server") {
        let words = line.after("use-server").unwrap_or_default();
        let action = match line.word(1) {
            name if name.contains('%') => {
                Action::Unsupported("a computed server name is not supported".to_owned())
            }
            name => Action::Forward(backend, Some(name)),
        };
        rules.push(Rule { line, condition: acl::split(cx, backend, line, &words).1, action });
    }
    rules.push(Rule {
        line: &backend.header,
        condition: Condition::ALWAYS,
        action: Action::Forward(backend, None),
    });
    rules
}

fn of_section<'a>(cx: &mut Context<'a>, proxy: &'a Section, mut limits: Option<&mut Table>) -> Vec<Rule<'a>> {
    let mut rules = Vec::new();
    let always = |line, action| Rule { line, condition: Condition::ALWAYS, action };
    rules
        .extend(keywords::review(cx, proxy).map(|line| always(line, Action::Respond(Response::FailsClosed))));
    for (line, condition) in access::tcp_rejections(cx, proxy, limits.as_deref_mut()) {
        cx.difference(
            line,
            "a rejected client may get a 403, and its connection is closed only after a request",
        );
        let response =
            IpRules::rejecting(&condition).map_or_else(action::closed_connection, |_| Response::Forbidden);
        rules.push(Rule { line, condition, action: Action::Respond(response) });
    }
    if let Some(line) = cx.take(proxy, "monitor-uri").filter(|_| !proxy.header.is("backend")) {
        cx.difference(line, "the path also responds if the request has a query");
        let response = Response::Fixed(Table::new().with("status", 200_u16));
        rules.push(Rule {
            line,
            condition: path(Kind::Exact, line.word(1)),
            action: Action::Respond(response),
        });
    }
    for line in cx.take_all(proxy, "http-request") {
        rules.extend(http_request(cx, proxy, line, limits.as_deref_mut()));
    }
    rules.extend(stats_page(cx, proxy));
    for line in cx.take_all(proxy, "redirect") {
        let words = line.after("redirect").unwrap_or_default();
        let (options, condition) = acl::split(cx, proxy, line, &words);
        let action = redirect::parse(cx, line, options)
            .map_or_else(|it| Action::Unsupported(it.to_owned()), Action::Respond);
        rules.push(Rule { line, condition, action });
    }
    if let Some(line) = cx.take(proxy, "option forwardfor") {
        let name = line.words.iter().skip_while(|word| *word != "header").nth(1);
        if line.words.iter().any(|word| word == "except" || word == "if-none") {
            cx.difference(
                line,
                "`except` and `if-none` are left out: list the proxies in front in `trusted_proxies`",
            );
        }
        let edit = |name: &String| {
            Edit::Header(name.to_ascii_lowercase(), HeaderEdit::Add("{client_ip}".to_owned()))
        };
        rules.extend(name.map(|name| always(line, Action::Edit(edit(name)))));
    }
    if let Some(line) = cx.take(proxy, "unique-id-header").filter(|_| !proxy.header.is("backend")) {
        cx.difference(line, "the id is that of `X-Request-Id`, in Flotilla's format");
        let edit =
            Edit::Header(line.word(1).to_ascii_lowercase(), HeaderEdit::Set("{request_id}".to_owned()));
        rules.push(always(line, Action::Edit(edit)));
    }
    rules
}

fn http_request<'a>(
    cx: &mut Context<'a>,
    proxy: &'a Section,
    line: &'a Line,
    limits: Option<&mut Table>,
) -> Option<Rule<'a>> {
    let words = line.after("http-request").unwrap_or_default();
    let (words, condition) = acl::split(cx, proxy, line, &words);
    let rejects = matches!(words, ["deny" | "tarpit" | "reject" | "silent-drop", ..]);
    if rejects && access::set_limit(cx, proxy, line, &condition, limits) {
        return None;
    }
    let (condition, action) = match words {
        ["auth", options @ ..] => match access::basic_auth(cx, proxy, options, &condition) {
            Some((basic, condition)) => (condition, Action::Edit(Edit::Authenticate(basic))),
            None => (
                condition,
                Action::Unsupported(
                    "only a test of `http_auth` is supported; write `access.basic`".to_owned(),
                ),
            ),
        },
        ["replace-header" | "replace-value", name, ..] if edits::is_editable(name) => {
            let found =
                Test::Text(Subject::Header(name.to_ascii_lowercase()), vec![Pattern::new(Kind::Found, "")]);
            (Condition::all([condition, Condition::Test(found)]), action::parse(cx, line, words)?)
        }
        _ => (condition, action::parse(cx, line, words)?),
    };
    Some(Rule { line, condition, action })
}

/// The path of the page is not forwarded, so a target never gets requests, or passwords, that it did not get before.
fn stats_page<'a>(cx: &mut Context<'a>, proxy: &'a Section) -> Option<Rule<'a>> {
    let lines = cx.take_all(proxy, "stats");
    // A section's own `stats` lines replace all inherited ones.
    let has_own = lines.iter().any(|line| proxy.is_own(line));
    let lines: Vec<_> = lines.into_iter().filter(|line| proxy.is_own(line) == has_own).collect();
    let uri = lines.iter().rfind(|line| line.is("stats uri"));
    let line = *uri.or(lines.first())?;
    cx.unsupported(line, "there is no stats page; use the dashboard, `flotilla status` or the metrics");
    let uri = uri.map_or("/haproxy?stats", |line| line.word(2));
    let methods = ["GET", "HEAD", "POST"].map(|method| Pattern::new(Kind::Exact, method));
    let mut parts = vec![Condition::Test(Test::Text(Subject::Method, methods.into()))];
    match uri.split_once('?') {
        None => parts.push(path(Kind::Prefix, uri)),
        Some((exact, query)) => {
            let name = Pattern::new(Kind::Prefix, query.split(['=', '&']).next().unwrap_or_default());
            parts.extend([
                path(Kind::Exact, exact),
                Condition::Test(Test::Text(Subject::ParameterName, vec![name])),
            ]);
        }
    }
    Some(Rule { line, condition: Condition::all(parts), action: Action::Respond(Response::Stats) })
}

fn path(kind: Kind, text: &str) -> Condition {
    match (kind, text) {
        (Kind::Prefix, "/") => Condition::ALWAYS,
        _ => Condition::Test(Test::Text(Subject::Path, vec![Pattern::new(kind, text)])),
    }
}
