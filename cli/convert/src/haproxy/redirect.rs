//! Converts `redirect` and `http-request redirect`.

use super::{action::Response, bind::Listener, context::Context, format, lexer::Line};
use crate::table::{Table, Value};

const UNSUPPORTED: &str = "this redirect is not supported; write a `redirect` route for it";

pub(super) fn parse(cx: &mut Context<'_>, line: &Line, words: &[&str]) -> Result<Response, &'static str> {
    let (mut status, mut target, mut uri, mut headers) = (302_u16, None, "{uri}", Table::new());
    let mut words = words.iter().copied();
    while let Some(word) = words.next() {
        match word {
            "code" => status = words.next().and_then(|code| code.parse().ok()).ok_or(UNSUPPORTED)?,
            "location" | "prefix" | "scheme" => target = words.next().map(|value| (word, value)),
            "drop-query" if uri == "{uri}" => uri = "{path}",
            "append-slash" if uri == "{path}" => uri = "{path}/",
            "set-cookie" | "clear-cookie" => {
                let cookie = words.next().and_then(format::literal).ok_or(UNSUPPORTED)?;
                let expiry = if word == "clear-cookie" { " Max-Age=0;" } else { "" };
                headers.set("set-cookie", format!("{cookie}; path=/;{expiry}"));
            }
            _ => return Err(UNSUPPORTED),
        }
    }
    let (kind, value) = target.ok_or(UNSUPPORTED)?;
    // Only `http-request redirect` expands samples.
    let value = if line.is("redirect") {
        format::literal(value).map(str::to_owned)
    } else {
        if value.contains("%[url]") {
            cx.difference(
                line,
                "`url` is the path and the query, also where HAProxy sees an absolute URL, as in HTTP/2",
            );
        }
        format::template(&value.replace("%[url]", "%[pathq]"))
    };
    let location = match (kind, value.ok_or(UNSUPPORTED)?) {
        ("scheme", scheme) if uri == "{uri}" && headers.is_empty() && scheme == "https" => {
            return Ok(Response::Redirect(Table::new().with("status", status).with("scheme", scheme)));
        }
        ("scheme", scheme) => format!("{scheme}://{{host}}{uri}"),
        ("prefix", prefix) if prefix == "/" => uri.to_owned(),
        ("prefix", prefix) => prefix + uri,
        (_, location) => location,
    };
    if uri == "{path}/" && kind != "location" {
        cx.difference(line, "the slash is also appended to a path that ends with one");
    }
    let parameters = location.split_once('?').and_then(|(_, query)| query.split_once('='));
    if parameters.is_some_and(|(_, values)| values.contains('{')) {
        cx.difference(line, "a sample in the value of a parameter is percent-encoded");
    }
    // A `redirect` route would make the URL absolute and keep the query, which HAProxy does not.
    headers.entries.insert(0, ("location".to_owned(), location.into()));
    Ok(Response::Fixed(Table::new().with("status", status).with("headers", headers)))
}

/// Returns the response for the fields of a `redirect` route. Without a `host`, that route would name a trusted proxy's
/// `X-Forwarded-Host`, which HAProxy ignores and no rule has tested.
pub(super) fn for_listener(
    cx: &mut Context<'_>,
    line: &Line,
    fields: &Table,
    listener: &Listener<'_>,
) -> Response {
    let text =
        |field| if let Some(Value::Text(text)) = fields.get(field) { Some(text.as_str()) } else { None };
    if listener.front.is_some() && text("host").is_none() {
        let scheme = text("scheme").map(|scheme| format!("{scheme}:")).unwrap_or_default();
        let mut respond = Table::new();
        respond.set_if_some("status", fields.get("status").cloned());
        respond.set("headers.location", format!("{scheme}//{{host}}{}", text("path").unwrap_or("{uri}")));
        return Response::Fixed(respond);
    }
    let difference = match text("path") {
        Some(_) => "the `Location` is an absolute URL",
        None => "the redirect goes to port 443, whereas HAProxy keeps a port in the `Host` header",
    };
    cx.difference(line, difference);
    Response::Redirect(fields.clone())
}
