//! Advice on what to write instead, for people who know another format, another proxy, or the right field of another
//! table.

use std::{collections::HashMap, sync::LazyLock};

use crate::{
    REFERENCE,
    decode::{one_of, similarity},
    document::Format,
};

/// Similarity from which on one word is probably a misspelling of the other.
pub(crate) const SIMILARITY_THRESHOLD: f64 = 0.8;

/// Longest line to look at for wrong characters. A longer one was written by a program, which uses straight quotes.
const MAX_LINE_BYTES: usize = 1_000;

/// Fields that have another name in other programs: the table, the names there, and what to write here.
const FOREIGN_FIELDS: [(&str, &[&str], &str); 6] = [
    ("app", &["port", "ports", "bind", "listener", "listeners"], "where clients come in is `listen`"),
    (
        "app",
        &["server", "servers", "backend", "backends", "upstreams", "endpoints", "nodes"],
        "where traffic goes is `targets`; further groups of them are `[app.pool.NAME]`",
    ),
    ("app", &["healthcheck", "health_check", "health"], "whether a target is fit is asked by `check`"),
    (
        "app",
        &["lb_policy", "load_balancing", "algorithm", "strategy"],
        "who gets the next request is `balance`",
    ),
    ("app", &["tls", "ssl"], "write `listen = [\"https:443\"]`, or a `tls` table in `[[app.listen]]`"),
    ("listen", &["http", "https", "tcp", "tls"], "write `\"http:8080\"`, without a space behind the colon"),
];

/// Words of other programs, a word that must be known in their place, and what to write here.
const FOREIGN_KEYWORDS: [(&[&str], &str, &str); 14] = [
    (
        &["source", "ip_hash", "ip-hash", "source_ip", "src", "client_ip"],
        "maglev",
        "write `maglev`: it keeps each client address with one target",
    ),
    (
        &["uri", "url_hash", "hash", "consistent", "consistent_hash", "hdr"],
        "maglev",
        "write `balance = { policy = \"maglev\", hash_on = \"path\" }`, or `\"header:NAME\"`",
    ),
    (&["static-rr", "wrr", "rr", "weighted"], "round_robin", "write `round_robin`: it goes by `weight`"),
    (
        &["least_request", "least_requests", "leastrequest", "least_time", "first"],
        "least_conn",
        "write `least_conn`, which counts connections and requests, or `p2c`",
    ),
    (&["http", "https", "true", "on"], "/path", "write the path that is asked for: `check = \"/\"`"),
    (&["off", "false", "no"], "/path", "write `check = \"none\"`"),
    (
        &["https", "tls", "ssl"],
        "http",
        "write the short form `\"https:443\"`, or `protocol = \"http\"` beside a `tls` table",
    ),
    (
        &["h2", "h2c", "http2", "grpc", "ws", "websocket", "wss"],
        "http",
        "write `http`: HTTP/2, gRPC and WebSockets come there, too",
    ),
    (&["dns", "syslog", "quic", "dgram", "datagram"], "udp", "write `udp`, as in \"udp:53\""),
    (&["on", "yes", "true", "1"], "v1", "write `v2`, or `v1` for what reads only text"),
    (&["on", "yes", "true"], "require", "write `require`, or `accept` while some come without a header"),
    (&["recreate", "replace"], "all_at_once", "write `all_at_once`"),
    (&["5xx", "http_5xx"], "server_error", "write `server_error`, or a status code such as 503"),
    (
        &["connect-failure", "conn-failure", "error"],
        "connect",
        "write `connect`, or `reset` for what breaks off later",
    ),
];

/// Returns advice for a field that its table does not have.
pub(crate) fn for_unknown_field(table: &str, field: &str, expected: &[&str]) -> String {
    let known = without_aliases(expected);
    if let Some(known) = closest(field, &known) {
        return format!("did you mean `{known}`?");
    }
    let is_match = |(of, names, _): &&(&str, &[&str], &str)| *of == table && names.contains(&field);
    if let Some((_, _, help)) = FOREIGN_FIELDS.iter().find(is_match) {
        return (*help).to_owned();
    }
    if table == "targets" {
        return "write \"host:port\" without a space behind the colon, or `address`".to_owned();
    }
    if let Some(tables) = TABLES_BY_FIELD.get(field) {
        return format!("it belongs to {}", tables.join(" or "));
    }
    format!("expected {}", one_of(&known))
}

/// Returns advice for a word that is none of the expected ones.
pub(crate) fn for_unknown_keyword(word: &str, expected: &[&str]) -> String {
    let (expected, lower) = (&*without_aliases(expected), word.to_lowercase());
    if let Some(same) = expected.iter().find(|known| **known == lower) {
        return format!("write `{same}`");
    }
    let is_match = |(names, replacement, _): &&(&[&str], &str, &str)| {
        names.contains(&lower.as_str()) && expected.contains(replacement)
    };
    if let Some((_, _, help)) = FOREIGN_KEYWORDS.iter().find(is_match) {
        return (*help).to_owned();
    }
    if let Some((_, rest)) = word.split_once("://").filter(|_| expected.contains(&"/path")) {
        let path = rest.find('/').map_or("/", |at| &rest[at..]);
        return format!("every target is asked: write the path alone, `check = \"{path}\"`");
    }
    match closest(word, expected) {
        Some(known) => format!("did you mean `{known}`?"),
        None if expected.contains(&"/path") => format!("write `check = \"/{lower}\"` to ask for that path"),
        None => format!("expected {}", one_of(expected)),
    }
}

/// Returns advice for a value of the wrong kind; `text` is the value as it was written.
pub(crate) fn for_wrong_type(text: &str, found: &str, expected: &str) -> Option<String> {
    let header =
        text.strip_prefix('[').map(|rest| rest.trim_start_matches('[').split(']').next().unwrap_or(rest));
    match (expected, found) {
        ("a list", "a table") => Some(match header {
            Some(name) => format!("write `[[{name}]]`: there may be several"),
            None if text.starts_with('{') => "put it in brackets: `[{ … }]`".to_owned(),
            None => "begin each with `- `: there may be several".to_owned(),
        }),
        ("a table", "nothing") => {
            Some("write `{}` to have it with its defaults, or take the line away".to_owned())
        }
        (_, "nothing") => Some("write a value, or take the line away".to_owned()),
        ("a list", one) => {
            let items =
                one.trim_start_matches("the number ").trim_matches(['`', '"']).split(',').map(str::trim);
            let item =
                |item: &str| if item.parse::<u16>().is_ok() { item.to_owned() } else { format!("{item:?}") };
            let items = items.filter(|item| !item.is_empty()).map(item).collect::<Vec<_>>();
            Some(format!("put it in brackets: `[{}]`", items.join(", ")))
        }
        ("a table", "a list") => header
            .filter(|name| !name.is_empty() && text.starts_with("[["))
            .map(|name| format!("write `[{name}]`: there is one")),
        (_, number) if number.starts_with("the number ") && expected.starts_with("a string") => {
            Some("write it in quotes, so that it stays as it is".to_owned())
        }
        (_, "a date") => Some("write it in quotes".to_owned()),
        _ => None,
    }
}

/// Returns advice for a text that cannot be parsed; `at` is the place of the error.
pub(crate) fn for_syntax_error(text: &str, at: usize, message: &str, format: Format) -> Option<String> {
    let line_start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
    let line =
        text[line_start..].lines().next().filter(|line| line.len() <= MAX_LINE_BYTES).unwrap_or_default();
    let guessed = Format::guess(text);
    let after = text[at..].trim_start();
    let before = text[..at].trim_end();
    let hint = match format {
        _ if line.trim_start().starts_with("```") => "take away the lines that begin with ```",
        _ if line.contains(['“', '”', '„', '‘', '’', '«', '»']) => "write straight quotes: \"",
        _ if line.contains(['\u{a0}', '\u{200b}', '\u{202f}']) => {
            "there is a space in this line that is none, as web pages have them: write a plain one"
        }
        _ if guessed != format => {
            return Some(format!(
                "this looks like {}: name the file `*.{}`",
                guessed.name(),
                guessed.name().to_lowercase()
            ));
        }
        Format::Json
            if ["//", "/*", "#"].iter().any(|mark| after.starts_with(mark) || before.ends_with(mark)) =>
        {
            "JSON has no comments: take them out, or write TOML or YAML"
        }
        Format::Json if message.contains("trailing comma") || before.ends_with(',') => {
            "take away the comma before the bracket"
        }
        Format::Json if line.contains('\'') || message.contains("key must be a string") => {
            "JSON has keys and texts in double quotes"
        }
        Format::Yaml if line.contains('\t') || message.contains("tab") => {
            "YAML is indented with spaces, never with tabs"
        }
        Format::Yaml if line.contains(": *") || line.contains("- *") || line.contains("[*") => {
            "`*` begins an alias: write what begins with it in quotes, as in \"*.example.com\""
        }
        Format::Toml if message.contains("duplicate key") => {
            let name = line.trim_start_matches('[').split(']').next().unwrap_or_default();
            return Some(match line.starts_with('[') && !line.starts_with("[[") {
                true => {
                    format!("write `[[{name}]]` for each where there can be several, and else all in one")
                }
                false => "only one of them can count: take the other away".to_owned(),
            });
        }
        Format::Toml if message.contains("escape") => {
            "a backslash begins an escape: write '…' with single quotes, where it is one"
        }
        Format::Toml | Format::Yaml | Format::Json => return None,
    };
    Some(hint.to_owned())
}

/// Leaves out aliases, which begin with a capital letter: fproxy's keys, and algorithms as their registry writes them.
fn without_aliases<'a>(words: &[&'a str]) -> Vec<&'a str> {
    words.iter().copied().filter(|word| !word.starts_with(char::is_uppercase)).collect()
}

fn closest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let scored = known.iter().map(|known| (similarity(word, known), *known));
    let (score, known) = scored.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    (score >= SIMILARITY_THRESHOLD).then_some(known)
}

/// The tables that each field belongs to, as [`REFERENCE`] shows them.
static TABLES_BY_FIELD: LazyLock<HashMap<&str, Vec<String>>> = LazyLock::new(|| {
    let mut tables: HashMap<&str, Vec<String>> = HashMap::new();
    let mut table = String::new();
    for line in REFERENCE.lines().map(|line| line.strip_prefix('#').unwrap_or(line)) {
        if line.starts_with('[') {
            table = format!("`{}`", line.split(' ').next().unwrap_or(line));
        } else if let Some((field, _)) = line.split_once(" = ")
            && field.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        {
            tables.entry(field).or_default().push(table.clone());
        }
    }
    // A field of many tables does not tell which one was meant.
    tables.retain(|_, tables| tables.len() <= 3);
    tables
});
