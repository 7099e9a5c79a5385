//! Converts `http-response` rules and error pages.

use super::{
    acl, action,
    bind::Listener,
    condition::{Condition, Test},
    config::Section,
    context::Context,
    edits::{HeaderEdit, HeaderEdits},
    lexer::Line,
};
use crate::table::{Table, Value};

const PAGE_BYTES_MAX: usize = 64 << 10;
/// The headers of the pages that come with HAProxy.
const USUAL_PAGE_HEADERS: [&str; 4] = ["cache-control", "connection", "content-length", "content-type"];

/// Returns the entries of `response_rule`. The error is a line that may withhold a response, and cannot be converted.
pub(super) fn rules<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    backend: &'a Section,
    listener: &Listener<'_>,
) -> Result<Vec<Table>, &'a Line> {
    convert(cx, &["http-response", "http-after-response"], &[backend, frontend], listener)
}

/// Returns the headers that a frontend's `http-after-response` rules give to each of its own responses.
pub(super) fn local_headers<'a>(
    cx: &mut Context<'a>,
    frontend: &'a Section,
    listener: &Listener<'_>,
) -> Result<Vec<(String, Value)>, &'a Line> {
    let rules = convert(cx, &["http-after-response"], &[frontend], listener)?;
    let unconditional = rules.into_iter().filter(|rule| rule.get("status").is_none());
    let headers = unconditional.flat_map(|rule| rule.entries).filter_map(|(field, value)| match value {
        Value::Table(headers) if field == "set" => Some(headers.entries),
        _ => None,
    });
    Ok(headers.flatten().collect())
}

fn convert<'a>(
    cx: &mut Context<'a>,
    keywords: &[&str],
    proxies: &[&'a Section],
    listener: &Listener<'_>,
) -> Result<Vec<Table>, &'a Line> {
    let mut lines: Vec<(&Section, &Line)> = Vec::new();
    for keyword in keywords {
        for &proxy in proxies {
            // A `listen` section, or a `defaults` section of both, runs its rules once.
            let new: Vec<_> = cx
                .take_all(proxy, keyword)
                .into_iter()
                .filter(|line| lines.iter().all(|(_, known)| known != line))
                .collect();
            lines.extend(new.into_iter().map(|line| (proxy, line)));
        }
    }
    let mut rules: Vec<(Vec<Value>, HeaderEdits)> = Vec::new();
    for (proxy, line) in lines {
        let words = line.after(line.word(0)).unwrap_or_default();
        let (words, condition) = acl::split(cx, proxy, line, &words);
        let condition = listener.specialize(line, &condition);
        match words.first().copied().unwrap_or_default() {
            _ if condition == Condition::NEVER || action::has_no_effect(words) => {}
            // `settings` converts it.
            "cache-store" => {}
            "set-header" | "add-header" | "del-header" | "replace-header" | "replace-value" => {
                let Some((name, edit)) = action::header_edit(cx, line, words) else { continue };
                let Some(statuses) = statuses(&condition) else {
                    cx.unsupported(line, "the rule is left out: a `response_rule` depends only on the status and the media type");
                    continue;
                };
                if line.is("http-after-response") {
                    cx.difference(line, "the proxy's own errors and `redirect` routes are not changed, and fixed responses only by a frontend's unconditional `set-header`; for HSTS on all, set `response_headers.hsts`");
                }
                // A second value needs a rule of its own, because cookies cannot be joined.
                let fits = |(same, edits): &(Vec<Value>, HeaderEdits)| {
                    *same == statuses && (edits.get(&name).is_none() || !matches!(edit, HeaderEdit::Add(_)))
                };
                if !rules.last().is_some_and(fits) {
                    rules.push((statuses, HeaderEdits::default()));
                }
                let (_, edits) = rules.last_mut().expect("a rule fits or has been added");
                edits.apply(&name, edit);
            }
            _ => {
                cx.fails_closed(
                    line,
                    "its requests get a 503: this action on responses is not supported; use a filter",
                );
                return Err(line);
            }
        }
    }
    let table = |(statuses, edits): (Vec<Value>, HeaderEdits)| {
        if statuses.is_empty() { edits.table() } else { edits.table().with("status", statuses) }
    };
    Ok(rules.into_iter().map(table).collect())
}

/// Returns the statuses for which a condition holds, or none if it always does.
fn statuses(condition: &Condition) -> Option<Vec<Value>> {
    if *condition == Condition::ALWAYS {
        return Some(Vec::new());
    }
    let mut passing = Vec::new();
    for status in 100..600 {
        let given = condition.replace(&|test| match test {
            Test::Status(ranges) => {
                Some(Condition::Constant(ranges.iter().any(|range| range.contains(&status))))
            }
            _ => None,
        });
        let Condition::Constant(holds) = given else { return None };
        passing.extend(holds.then_some(status));
    }
    Some(status_list(&passing)).filter(|list| !list.is_empty())
}

/// Writes ascending statuses as numbers and ranges.
pub(super) fn status_list(statuses: &[u64]) -> Vec<Value> {
    let range = |run: &[u64]| match run {
        [first, .., last] => Value::from(format!("{first}-{last}")),
        _ => run[0].into(),
    };
    statuses.chunk_by(|one, next| one + 1 == *next).map(range).collect()
}

/// Returns the entries of `error_page`. The pages of a later section replace those of an earlier one.
pub(super) fn error_pages<'a>(cx: &mut Context<'a>, proxies: &[&'a Section]) -> Vec<Table> {
    let mut files = std::collections::BTreeMap::new();
    for proxy in proxies {
        let mut lines = [cx.take_all(proxy, "errorfile"), cx.take_all(proxy, "errorfiles")].concat();
        lines.sort_by_key(|line| &line.position);
        for line in lines {
            let listed = match cx.config.named("http-errors", line.word(1)).filter(|_| line.is("errorfiles"))
            {
                Some(section) => cx.take_all(section, "errorfile"),
                None => vec![line],
            };
            let is_wanted = |file: &&Line| {
                line.is("errorfile")
                    || line.words.len() == 2
                    || line.words.iter().any(|status| status == file.word(1))
            };
            files.extend(listed.into_iter().filter(is_wanted).map(|file| (file.word(1), file)));
        }
    }
    let mut page = |line| {
        error_page(cx, line)
            .map_err(|reason| cx.unsupported(line, &format!("the built-in page is used: {reason}")))
            .ok()
    };
    let mut pages: Vec<_> = files.into_values().filter_map(&mut page).collect();
    // A failed connection to a target is a 503 in HAProxy, and a 502 here.
    let position =
        |status: u16| pages.iter().position(|page| page.get("status") == Some(&vec![status].into()));
    if let (None, Some(index)) = (position(502), position(503)) {
        pages[index].set("status", vec![502_u16, 503]);
    }
    pages
}

/// An error file is a whole HTTP response.
fn error_page(cx: &mut Context<'_>, line: &Line) -> Result<Table, String> {
    let status = line.word(1).parse::<u16>().ok().filter(|status| (400..600).contains(status));
    let status = status.ok_or("only pages for errors are supported")?;
    let text = cx.read(line.word(2))?;
    let (head, body) = text.split_once("\n\n").unwrap_or((&text, ""));
    if head.split_whitespace().nth(1) != Some(line.word(1)) || body.is_empty() || body.len() > PAGE_BYTES_MAX
    {
        return Err("a page must keep its status, and have a body of up to 64 KiB".to_owned());
    }
    let mut headers = head.lines().filter_map(|header| header.split_once(':'));
    let is_usual = |name: &str| USUAL_PAGE_HEADERS.contains(&name.to_ascii_lowercase().as_str());
    if let Some((name, _)) = headers.clone().find(|(name, _)| !is_usual(name)) {
        cx.difference(line, &format!("only the body and its type are sent, and no header such as `{name}`"));
    }
    let media_type = headers
        .find(|(name, _)| name.eq_ignore_ascii_case("content-type"))
        .map_or("text/html", |(_, value)| value.trim());
    Ok(Table::new().with("status", vec![status]).with("type", media_type).with("body", body))
}
