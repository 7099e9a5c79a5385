//! Converts the health check of a backend.

use std::time::Duration;

use super::{
    config::Section, context::Context, format, lexer::Line, pattern, response, server::Server, units,
};
use crate::table::{Table, Value};

const KINDS: [&str; 10] = [
    "httpchk",
    "tcp-check",
    "mysql-check",
    "pgsql-check",
    "redis-check",
    "smtpchk",
    "ssl-hello-chk",
    "ldap-check",
    "spop-check",
    "external-check",
];
const TIME_MAX: Duration = Duration::from_secs(3600);

/// A line that decides which servers get traffic, and cannot be converted.
pub(super) type Blocker<'a> = (&'a Line, &'static str);

/// How a check connects.
#[derive(Default)]
struct Connection {
    port: Option<u64>,
    is_tls: bool,
    sends_proxy: bool,
}

/// Returns the fields of `check`, with the options of `server`.
pub(super) fn convert<'a>(
    cx: &mut Context<'a>,
    backend: &'a Section,
    server: &Server<'a>,
) -> Result<Table, Blocker<'a>> {
    if server.has("addr") {
        return Err((server.line, "`addr` is not supported; check a port of the server itself"));
    }
    // With a port of its own, a check inherits neither TLS nor the PROXY protocol.
    let port = server.number(cx, "port");
    let mut connection = Connection {
        port,
        is_tls: server.has("check-ssl") || port.is_none() && server.has("ssl"),
        sends_proxy: server.has("check-send-proxy") || port.is_none() && server.proxy_protocol().is_some(),
    };
    let options = KINDS.iter().filter_map(|kind| cx.take(backend, &format!("option {kind}")));
    let mut check = match options.max_by_key(|line| &line.position) {
        Some(line) => protocol(cx, backend, line, &mut connection)?,
        None => Table::new(),
    };
    check.set_if_some("port", connection.port);
    let interval = server
        .duration(cx, "inter")
        .unwrap_or(Duration::from_secs(2))
        .clamp(Duration::from_millis(10), TIME_MAX);
    check.set("interval", interval);
    cx.difference(server.line, "an app starts to serve only when a target passes its check. If none may, set `rollout.min_healthy_targets = 0`");
    cx.difference(server.line, "while all targets are down, requests cause extra checks, so `rise` gives the first to return no time to warm up. Let its check fail until it is ready");
    // `timeout check` limits only the wait for a response, and a plain TCP check expects none.
    let expects_response = check.get("type").or(check.get("steps")).is_some();
    let timeout = cx.timeout(backend, "check").filter(|_| expects_response).unwrap_or(interval).min(TIME_MAX);
    if let Some(line) = backend.all("timeout check").pop().filter(|_| timeout > interval) {
        cx.difference(line, "a check also waits this long to connect, so a host that has vanished is noticed later. Lower `check.timeout` to what a response needs");
    }
    if timeout != Duration::from_secs(2) {
        check.set("timeout", timeout);
    }
    for (option, default) in [("rise", 2), ("fall", 3)] {
        let count = server.number(cx, option).filter(|count| *count != default);
        check.set_if_some(option, count.map(|count| count.clamp(1, 100)));
    }
    if connection.is_tls && (!server.has("ssl") || server.has("check-sni")) {
        check.set("tls", server.tls(cx));
        check.set_if_some("tls.server_name", server.get("check-sni"));
    } else if !connection.is_tls && server.has("ssl") {
        check.set("tls", false);
    }
    if connection.sends_proxy != server.proxy_protocol().is_some() {
        check.set("send_proxy", if connection.sends_proxy { "v1" } else { "off" });
    }
    Ok(check)
}

fn protocol<'a>(
    cx: &mut Context<'a>,
    backend: &'a Section,
    line: &'a Line,
    connection: &mut Connection,
) -> Result<Table, Blocker<'a>> {
    let of_type = |name: &str| Table::new().with("type", name);
    Ok(match (line.word(1), line.word(2)) {
        ("httpchk", _) => http(cx, backend, line, connection)?,
        ("tcp-check", _) => steps(cx, backend, connection)?,
        ("redis-check", _) => of_type("redis"),
        ("smtpchk", _) => {
            cx.difference(line, "the check reads the greeting, and sends no `HELO`; `check.steps` can");
            of_type("smtp")
        }
        ("mysql-check", "user") => of_type("mysql").with("user", line.word(3)),
        ("pgsql-check", "user") => {
            cx.difference(line, "with `trust`, the check also needs the user and a database of that name to exist; create them, or change `check.database`");
            of_type("postgres").with("user", line.word(3)).with("database", line.word(3))
        }
        ("pgsql-check", _) => of_type("postgres"),
        ("external-check", _) => {
            return Err((
                line,
                "checks run no program; let the server report its state over HTTP, and check that",
            ));
        }
        _ => {
            cx.difference(line, "the check only opens a connection; see the checks in load-balancing.md");
            Table::new()
        }
    })
}

/// A section's own rules replace the inherited ones.
fn rules<'a>(cx: &mut Context<'a>, backend: &'a Section, keyword: &str) -> Vec<&'a Line> {
    let mut lines = cx.take_all(backend, keyword);
    if lines.iter().any(|line| backend.is_own(line)) {
        lines.retain(|line| backend.is_own(line));
    }
    lines.retain(|line| line.word(1) != "comment");
    lines
}

/// Returns the words after the keyword, without a comment.
fn arguments(line: &Line) -> Vec<&str> {
    let mut words: Vec<_> = line.words.iter().skip(1).map(String::as_str).collect();
    if let Some(at) = words.iter().position(|word| *word == "comment").filter(|at| at + 1 < words.len()) {
        words.drain(at..at + 2);
    }
    words
}

fn http<'a>(
    cx: &mut Context<'a>,
    backend: &'a Section,
    option: &'a Line,
    connection: &mut Connection,
) -> Result<Table, Blocker<'a>> {
    const UNSUPPORTED: &str =
        "an HTTP check sends one request without a body, and expects a status and a text";
    cx.difference(option, "the check is an HTTP/1.1 request with `User-Agent` and `Accept`; its `Host`, unless `check.host` is set, and over TLS its SNI name the target");
    let (method, path) =
        if option.words.len() > 3 { (option.word(2), option.word(3)) } else { ("OPTIONS", option.word(2)) };
    let mut check = Table::new()
        .with("type", "http")
        .with("path", if path.is_empty() { "/" } else { path })
        .with("method", method);
    // Older configurations append headers to the version.
    for (name, value) in option.word(4).split("\r\n").filter_map(|header| header.split_once(':')) {
        set_header(&mut check, name, value.trim()).ok_or((option, UNSUPPORTED))?;
    }
    let (mut statuses, mut has_sent) = (None::<Vec<u64>>, false);
    for line in rules(cx, backend, "http-check") {
        let unsupported = (line, UNSUPPORTED);
        match arguments(line)[..] {
            ["connect", ref options @ ..] if !has_sent => connect(options, connection).ok_or(unsupported)?,
            ["send", ref options @ ..] if !has_sent => {
                has_sent = true;
                send(options, &mut check).ok_or(unsupported)?;
            }
            ["expect", kind @ ("string" | "rstring"), text] => {
                if check.get("body").is_some() || kind == "rstring" && pattern::escape(text) != text {
                    return Err(unsupported);
                }
                check.set("body", text);
            }
            ["expect", ref words @ ..] => {
                let passing = expected_statuses(words).ok_or(unsupported)?;
                statuses.get_or_insert_with(|| passing.clone()).retain(|status| passing.contains(status));
            }
            ["disable-on-404" | "send-state"] => {
                cx.unsupported(line, "it is left out; drain a server with `flotilla target drain`");
            }
            _ => return Err(unsupported),
        }
    }
    // With only a text to expect, HAProxy ignores the status.
    if let Some(statuses) = statuses.or_else(|| check.get("body").map(|_| (200..600).collect())) {
        check.set("expect", response::status_list(&statuses));
    }
    if check.get("method") == Some(&"GET".into()) {
        check.remove("method");
    }
    Ok(check)
}

fn send(mut options: &[&str], check: &mut Table) -> Option<()> {
    loop {
        options = match options {
            [] => return Some(()),
            ["hdr", name, value, rest @ ..] => {
                set_header(check, name, &format::template(value)?).map(|()| rest)?
            }
            ["ver", _, rest @ ..] => rest,
            [option @ ("meth" | "uri"), value, rest @ ..] => {
                check.set(if *option == "meth" { "method" } else { "path" }, *value);
                rest
            }
            _ => return None,
        };
    }
}

fn set_header(check: &mut Table, name: &str, value: &str) -> Option<()> {
    let value = format::literal(value)?;
    match name.to_ascii_lowercase().as_str() {
        "host" => check.set("host", value),
        "connection" | "content-length" => {}
        name => check.table("headers").insert(name, value),
    }
    Some(())
}

fn expected_statuses(words: &[&str]) -> Option<Vec<u64>> {
    let (is_negated, words) = words.strip_prefix(&["!"]).map_or((false, words), |rest| (true, rest));
    let passing =
        |matches: &dyn Fn(u64) -> bool| (200..600).filter(|status| matches(*status) != is_negated).collect();
    match words {
        ["status", codes] => {
            let ranges = units::ranges(&codes.split(',').map(str::to_owned).collect::<Vec<_>>())?;
            Some(passing(&|status| ranges.iter().any(|range| range.contains(&status))))
        }
        ["rstatus", regex] => {
            regex::Regex::new(regex).ok().map(|regex| passing(&|status| regex.is_match(&status.to_string())))
        }
        _ => None,
    }
}

/// Unless it says `default`, a `connect` rule ignores the options of the server.
fn connect(options: &[&str], connection: &mut Connection) -> Option<()> {
    if !options.contains(&"default") {
        *connection = Connection { port: connection.port, ..Connection::default() };
    }
    let mut words = options.iter().copied();
    while let Some(option) = words.next() {
        match option {
            "default" | "linger" => {}
            "ssl" => connection.is_tls = true,
            "send-proxy" => connection.sends_proxy = true,
            "port" => connection.port = Some(words.next()?.parse::<u16>().ok()?.into()),
            _ => return None,
        }
    }
    Some(())
}

fn steps<'a>(
    cx: &mut Context<'a>,
    backend: &'a Section,
    connection: &mut Connection,
) -> Result<Table, Blocker<'a>> {
    const UNSUPPORTED: &str = "a TCP check has one connection, on which it sends and expects fixed data";
    let mut steps: Vec<Table> = Vec::new();
    for line in rules(cx, backend, "tcp-check") {
        let (field, text) = match arguments(line)[..] {
            ["connect", ref options @ ..] if steps.is_empty() => {
                connect(options, connection).ok_or((line, UNSUPPORTED))?;
                continue;
            }
            ["send", text] if text.is_ascii() && !text.starts_with(flotilla_spec::SECRET_PREFIX) => {
                ("send", text)
            }
            ["send-binary", hex] => ("send_hex", hex),
            ["expect", "string", text] if text.is_ascii() => ("expect", text),
            ["expect", "rstring", regex] if pattern::is_supported_regex(regex) => ("expect_regex", regex),
            ["expect", "binary", hex] => ("expect_hex", hex),
            _ => return Err((line, UNSUPPORTED)),
        };
        if field == "send" && text.to_ascii_uppercase().starts_with("AUTH ") {
            let shown = Line { text: "tcp-check send AUTH".to_owned(), ..line.clone() };
            cx.difference(&shown, "everyone who may read the spec sees this password; send it as `secret:NAME` in a step of its own");
        }
        let last =
            steps.last_mut().filter(|step| step.entries.iter().all(|(field, _)| field.starts_with("send")));
        match (last.as_ref().and_then(|step| step.get(field)).cloned(), last) {
            (Some(Value::Text(earlier)), Some(step)) => step.set(field, earlier + text),
            (_, Some(step)) if field.starts_with("expect") => step.set(field, text),
            (_, last) => {
                if last.is_none() && field.starts_with("expect") && !steps.is_empty() {
                    cx.difference(line, "each `expect` searches only what follows the previous match");
                }
                steps.push(Table::new().with(field, text));
            }
        }
    }
    Ok(if steps.is_empty() { Table::new() } else { Table::new().with("steps", steps) })
}
