//! Parses the actions of `http-request`.

use super::{
    config::Section,
    context::Context,
    edits::{self, Edit, HeaderEdit, Part},
    format,
    lexer::Line,
    redirect, rewrite,
    rules::Rule,
};
use crate::{
    NoteKind,
    table::{Table, Value},
};

/// Actions that only record or tune. An ACL or a sample that reads what they record is reported where it is used.
const WITHOUT_EFFECT: [&str; 13] = [
    "capture",
    "disable-l7-retry",
    "do-log",
    "sc-",
    "set-log-level",
    "set-mark",
    "set-nice",
    "set-priority-",
    "set-tos",
    "set-var",
    "strict-mode",
    "track-sc",
    "unset-var",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action<'a> {
    Respond(Response),
    /// Skips the remaining `http-request` rules of the section.
    Allow,
    Edit(Edit),
    /// Continues with the rules of a backend, which end every request.
    Enter(Vec<Rule<'a>>),
    /// Sends the request to the backend, by preference to one of its servers.
    Forward(&'a Section, Option<&'a str>),
    /// An action that may guard or route requests, with what to do instead.
    Unsupported(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Response {
    /// A plain 403, which an IP list can give as well.
    Forbidden,
    /// A 403 for a request whose `Connection` hides a header from the routes.
    HiddenHeader,
    /// The fields of `respond`.
    Fixed(Table),
    /// The fields of `redirect`.
    Redirect(Table),
    /// The stats page or the Prometheus exporter.
    Stats,
    NoServer,
    FailsClosed,
}

/// Returns `None` for an action that needs no route.
pub(super) fn parse<'a>(cx: &mut Context<'a>, line: &Line, words: &[&str]) -> Option<Action<'a>> {
    let unsupported = |advice: &str| Action::Unsupported(advice.to_owned());
    let rewritten = |rewrite: Option<Table>| match rewrite {
        Some(rewrite) => Action::Edit(Edit::Rewrite(rewrite)),
        None => unsupported("this change of the URL is not supported; write a route with `rewrite`"),
    };
    Some(match *words {
        ["allow"] => Action::Allow,
        ["deny"] | ["deny", "deny_status" | "status", "403"] => Action::Respond(Response::Forbidden),
        [name @ ("deny" | "tarpit" | "return"), ref options @ ..] => {
            if name == "tarpit" {
                cx.difference(line, "the response is not delayed");
            }
            let status = if name == "deny" {
                403
            } else if name == "tarpit" {
                500
            } else {
                200
            };
            fixed_response(cx, status, options).map_or_else(Action::Unsupported, Action::Respond)
        }
        ["reject" | "silent-drop", ..] => Action::Respond(closed_connection()),
        ["redirect", ref options @ ..] => {
            redirect::parse(cx, line, options).map_or_else(unsupported, Action::Respond)
        }
        ["use-service", "prometheus-exporter"] => {
            cx.unsupported(
                line,
                "each node exports Prometheus metrics on its own port: see observability.md",
            );
            Action::Respond(Response::Stats)
        }
        ["set-header", name, value] if name.eq_ignore_ascii_case("host") => match format::template(value) {
            Some(host) if host == "{host}" => return None,
            Some(host) if !host.contains('{') => Action::Edit(Edit::Host(host)),
            _ => unsupported("`upstream.host` takes only a fixed value"),
        },
        ["set-header" | "add-header" | "del-header" | "replace-header" | "replace-value", name, ..] => {
            request_header(cx, line, words, name.to_ascii_lowercase())
        }
        ["set-path", format] => rewritten(rewrite::set_path(format)),
        ["replace-path", regex, _] if rewrite::needs_space(regex) => return None,
        ["replace-path", regex, replacement] => rewritten(rewrite::replace_path(regex, replacement)),
        ["set-uri" | "set-pathq" | "set-query" | "replace-uri" | "replace-pathq", ..] => rewritten(None),
        ["set-src", ..] => unsupported(
            "list the proxy in front in `trusted_proxies`, and name its header in `client_ip_header`",
        ),
        // `settings` converts it.
        ["cache-use", ..] => return None,
        ["normalize-uri", normalizer, ..] if normalizer.starts_with("percent-") => {
            cx.unsupported(line, "the action is left out");
            Action::Edit(Edit::LeftOut(Part::Query))
        }
        [
            "normalize-uri"
            | "early-hint"
            | "wait-for-body"
            | "wait-for-handshake"
            | "set-timeout"
            | "set-bandwidth-limit",
            ..,
        ] => {
            cx.unsupported(line, "the action is left out");
            return None;
        }
        _ if has_no_effect(words) => {
            cx.note(NoteKind::Tuning, line, "");
            return None;
        }
        _ => unsupported("this action is not supported; use a filter, or move it to the target"),
    })
}

pub(super) fn has_no_effect(words: &[&str]) -> bool {
    words.first().is_some_and(|name| WITHOUT_EFFECT.iter().any(|prefix| name.starts_with(prefix)))
}

pub(super) fn closed_connection() -> Response {
    Response::Fixed(Table::new().with("status", 403_u16).with("close", true))
}

/// Parses an action on a request or response header, and notes one that is not supported.
pub(super) fn header_edit(cx: &mut Context<'_>, line: &Line, words: &[&str]) -> Option<(String, HeaderEdit)> {
    let name = words.get(1)?.to_ascii_lowercase();
    let template = if line.is("http-request") { format::template } else { format::response_template };
    let value = |format: &str| template(format.trim()).filter(|value| !value.is_empty());
    let wildcard = |pattern: String| {
        let is_valid = pattern.matches('*').count() == 1 && format::is_token(&pattern.replace('*', "-"));
        is_valid.then_some((pattern, HeaderEdit::Remove))
    };
    let edit = match *words {
        ["del-header", _, "-m", "beg"] => wildcard(format!("{name}*")),
        ["del-header", _, "-m", "end"] => wildcard(format!("*{name}")),
        ["del-header", _, "-m", "reg"] => {
            wildcard(name.trim_start_matches('^').replace(".*", "*")).inspect(|_| {
                cx.difference(line, "the pattern must match the whole name of a header");
            })
        }
        _ if !edits::is_editable(&name) => None,
        ["del-header", _] | ["del-header", _, "-m", "str"] => Some((name, HeaderEdit::Remove)),
        ["set-header", _, format] => value(format).map(|value| (name, HeaderEdit::Set(value))),
        ["add-header", _, format] => value(format).map(|value| (name, HeaderEdit::Add(value))),
        _ => None,
    };
    if matches!(&edit, Some((_, HeaderEdit::Set(value) | HeaderEdit::Add(value))) if value.contains("{header."))
    {
        cx.difference(
            line,
            "the whole header is copied, whereas `hdr` takes the last of its comma-separated values, and an empty result is not sent",
        );
    }
    if edit.is_none() {
        cx.unsupported(
            line,
            "this header or value is not supported; see the placeholders in routing.md, or use a filter",
        );
    }
    edit
}

/// The target must not mistake the client's header for one that HAProxy has set or cleaned.
fn request_header<'a>(cx: &mut Context<'a>, line: &Line, words: &[&str], name: String) -> Action<'a> {
    let unsupported = || {
        let advice = "this change of a header is not supported; write `request_headers` or `upstream.host`";
        Action::Unsupported(advice.to_owned())
    };
    let reaches_target = edits::is_editable(&name) && !edits::is_forwarding_header(&name);
    if reaches_target && words[0].starts_with("replace-") {
        return unsupported();
    }
    match header_edit(cx, line, words) {
        Some((name, edit)) => Action::Edit(Edit::Header(name, edit)),
        None if name == "host" || words.contains(&"-m") => unsupported(),
        None if words[0] == "del-header" && edits::is_editable(&name) => unsupported(),
        None if reaches_target => {
            cx.difference(line, "the client's own header of this name is removed");
            Action::Edit(Edit::Discard(name))
        }
        None if words[0] == "set-header" && edits::is_editable(&name) => Action::Edit(Edit::Discard(name)),
        None => Action::Edit(Edit::LeftOut(Part::Header(name))),
    }
}

fn fixed_response(cx: &mut Context<'_>, status: u16, options: &[&str]) -> Result<Response, String> {
    let unsupported = || "this response is not supported; write a `respond` route for it".to_owned();
    let mut respond = Table::new().with("status", status);
    let mut words = options.iter().copied();
    while let Some(option) = words.next() {
        if option == "default-errorfiles" {
            continue;
        }
        let value = words.next().ok_or_else(unsupported)?;
        match option {
            "status" | "deny_status" => {
                respond.set("status", value.parse::<u16>().map_err(|_| unsupported())?)
            }
            "content-type" => {
                respond.set("headers.content-type", format::literal(value).ok_or_else(unsupported)?)
            }
            "string" => respond.set("body", value),
            "lf-string" if !value.contains('%') => respond.set("body", value),
            "file" => respond.set("body", cx.read(value)?),
            "hdr" if edits::is_editable(value) => {
                let text = words.next().and_then(format::template).ok_or_else(unsupported)?;
                let (name, headers) = (value.to_ascii_lowercase(), respond.table("headers"));
                let text = match headers.get(&name) {
                    Some(Value::Text(first)) if name != "set-cookie" => format!("{first}, {text}"),
                    Some(_) => return Err(unsupported()),
                    None => text,
                };
                headers.insert(&name, text);
            }
            _ => return Err(unsupported()),
        }
    }
    Ok(Response::Fixed(respond))
}
