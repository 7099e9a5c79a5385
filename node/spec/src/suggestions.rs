//! Suggestions for spec errors: misspellings, the syntax of another format, the names that other proxies use, and
//! fields that belong in another table.

use std::{collections::HashMap, ops::Range, sync::LazyLock};

use crate::{
    REFERENCE,
    decode::{one_of, similarity},
    document::Format,
};

/// Minimum similarity at which one word is considered a misspelling of another.
pub(crate) const SIMILARITY_THRESHOLD: f64 = 0.8;

/// Maximum length of a spec line that is searched for mistyped characters such as curly quotes. A longer line is
/// assumed to be machine-generated.
const MAX_LINE_BYTES: usize = 1_000;

/// Field names from other proxies that users may write in a spec by mistake. Each entry holds the spec table, those
/// names, and a hint that names the correct field.
const FOREIGN_FIELDS: [(&str, &[&str], &str); 6] = [
    ("app", &["port", "ports", "bind", "listener", "listeners"], "listeners are configured in `listen`"),
    (
        "app",
        &["server", "servers", "backend", "backends", "upstreams", "endpoints", "nodes"],
        "upstream servers are configured in `targets`, and additional groups in `[app.pool.NAME]`",
    ),
    ("app", &["healthcheck", "health_check", "health"], "health checks are configured in `check`"),
    (
        "app",
        &["lb_policy", "load_balancing", "algorithm", "strategy"],
        "load balancing is configured in `balance`",
    ),
    ("app", &["tls", "ssl"], "write `listen = [\"https:443\"]`, or a `tls` table in `[[app.listen]]`"),
    ("listen", &["http", "https", "tcp", "tls"], "write `\"http:8080\"`, without a space after the colon"),
];

/// Error hints for users who write another proxy's config keyword, such as `ip_hash`, in an app spec. Each entry holds
/// a list of such keywords, the equivalent Flotilla keyword, and the hint text. A hint is shown only for fields that
/// accept the equivalent keyword.
const FOREIGN_KEYWORDS: [(&[&str], &str, &str); 14] = [
    (
        &["source", "ip_hash", "ip-hash", "source_ip", "src", "client_ip"],
        "maglev",
        "write `maglev`: it maps each client address to the same target",
    ),
    (
        &["uri", "url_hash", "hash", "consistent", "consistent_hash", "hdr"],
        "maglev",
        "write `balance = { policy = \"maglev\", hash_on = \"path\" }`, or `\"header:NAME\"`",
    ),
    (&["static-rr", "wrr", "rr", "weighted"], "round_robin", "write `round_robin`: it respects `weight`"),
    (
        &["least_request", "least_requests", "leastrequest", "least_time", "first"],
        "least_conn",
        "write `least_conn`, which counts connections and requests, or `p2c`",
    ),
    (&["http", "https", "true", "on"], "/path", "write the path to request: `check = \"/\"`"),
    (&["off", "false", "no"], "/path", "write `check = \"none\"`"),
    (
        &["https", "tls", "ssl"],
        "http",
        "write the short form `\"https:443\"`, or `protocol = \"http\"` with a `tls` table",
    ),
    (
        &["h2", "h2c", "http2", "grpc", "ws", "websocket", "wss"],
        "http",
        "write `http`: it also accepts HTTP/2, gRPC and WebSockets",
    ),
    (&["dns", "syslog", "quic", "dgram", "datagram"], "udp", "write `udp`, as in \"udp:53\""),
    (&["on", "yes", "true", "1"], "v1", "write `v2`, or `v1` if the target supports only the text format"),
    (
        &["on", "yes", "true"],
        "require",
        "write `require`, or `accept` if some connections have no PROXY header",
    ),
    (&["recreate", "replace"], "all_at_once", "write `all_at_once`"),
    (&["5xx", "http_5xx"], "server_error", "write `server_error`, or a status code such as 503"),
    (
        &["connect-failure", "conn-failure", "error"],
        "connect",
        "write `connect`, or `reset` for connections that fail after they were established",
    ),
];

/// Directives of nginx and HAProxy that no spec has as a field.
const DIRECTIVES: &str = "proxy_pass proxy_set_header proxy_redirect proxy_read_timeout proxy_connect_timeout \
    proxy_buffering proxy_cache ssl_certificate ssl_certificate_key client_max_body_size add_header limit_req auth_basic \
    location default_backend use_backend http-request http-response acl maxconn";
pub(crate) const MIGRATION_GUIDE: &str =
    "docs/migrate.md shows the same setups in nginx, HAProxy and Flotilla";

fn is_directive(word: &str) -> bool {
    DIRECTIVES.split_whitespace().any(|directive| directive == word)
}

/// If a file that is no valid spec is the configuration of nginx or HAProxy, returns a line that shows it, and a message.
pub(crate) fn for_foreign_file(text: &str) -> Option<(Range<usize>, String)> {
    if text.lines().any(|line| ["[[app]]", "app:"].iter().any(|start| line.trim().starts_with(start))) {
        return None;
    }
    let mut start = 0;
    text.split_inclusive('\n').find_map(|line| {
        let span = start..start + line.trim_end().len();
        start += line.len();
        let proxy = match line.split_whitespace().take(4).collect::<Vec<_>>()[..] {
            ["http" | "server" | "events" | "stream", "{", ..] | ["http" | "server" | "events"] => "nginx",
            ["upstream" | "location", name, "{", ..] if !matches!(name, "=" | ":") => "nginx",
            ["frontend" | "backend" | "listen", name]
                if name.starts_with(char::is_alphabetic) && !name.ends_with(';') =>
            {
                "HAProxy"
            }
            _ => return None,
        };
        Some((span, format!("this is a configuration of {proxy}, not an app spec")))
    })
}

/// Returns a hint, such as a spelling suggestion, for an unknown field in a table of an app spec.
pub(crate) fn for_unknown_field(table: &str, field: &str, expected: &[&str]) -> String {
    if is_directive(field) {
        return format!("this is a directive of another proxy: {MIGRATION_GUIDE}");
    }
    let known = without_aliases(expected);
    if let Some(known) = closest(field, &known) {
        return format!("did you mean `{known}`?");
    }
    let is_match = |(of, names, _): &&(&str, &[&str], &str)| *of == table && names.contains(&field);
    if let Some((_, _, help)) = FOREIGN_FIELDS.iter().find(is_match) {
        return (*help).to_owned();
    }
    if table == "targets" {
        return "write \"host:port\" without a space after the colon, or use `address`".to_owned();
    }
    if let Some(tables) = TABLES_BY_FIELD.get(field) {
        return format!("this field belongs in {}", tables.join(" or "));
    }
    format!("expected {}", one_of(&known))
}

/// Returns an error hint, such as the correct spelling, for a keyword in an app spec that is not one of the expected
/// ones.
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
        return format!("the check runs against every target: write only the path, `check = \"{path}\"`");
    }
    match closest(word, expected) {
        Some(known) => format!("did you mean `{known}`?"),
        None if expected.contains(&"/path") => format!("write `check = \"/{lower}\"` to request that path"),
        None => format!("expected {}", one_of(expected)),
    }
}

/// Returns a hint for the error message about an app spec value of the wrong type. `text` is the source text of the
/// value.
pub(crate) fn for_wrong_type(text: &str, found: &str, expected: &str) -> Option<String> {
    let header =
        text.strip_prefix('[').map(|rest| rest.trim_start_matches('[').split(']').next().unwrap_or(rest));
    match (expected, found) {
        ("a list", "a table") => Some(match header {
            Some(name) => format!("write `[[{name}]]`: this field is a list of tables"),
            None if text.starts_with('{') => "put it in brackets: `[{ … }]`".to_owned(),
            None => "start each item with `- `: this field is a list".to_owned(),
        }),
        (_, "nothing") => Some("write a value, or remove the line".to_owned()),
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
            .map(|name| format!("write `[{name}]`: this field is a single table")),
        (_, number) if number.starts_with("the number ") && expected.starts_with("a string") => {
            Some("write it in quotes, so that it is read as a string".to_owned())
        }
        (_, "a date") => Some("write it in quotes".to_owned()),
        _ => None,
    }
}

/// Returns a hint on how to fix a syntax error at byte offset `at` of a spec file.
pub(crate) fn for_syntax_error(text: &str, at: usize, message: &str, format: Format) -> Option<String> {
    let line_start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
    let line =
        text[line_start..].lines().next().filter(|line| line.len() <= MAX_LINE_BYTES).unwrap_or_default();
    let guessed = Format::guess(text);
    let after = text[at..].trim_start();
    let before = text[..at].trim_end();
    let hint = match format {
        _ if line.trim_start().starts_with("```") => "remove the lines that begin with ```",
        _ if line.contains(['“', '”', '„', '‘', '’', '«', '»']) => "write straight quotes: \"",
        _ if line.contains(['\u{a0}', '\u{200b}', '\u{202f}']) => {
            "this line contains a no-break or zero-width space: replace it with a regular space"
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
            "JSON does not allow comments: remove them, or use TOML or YAML"
        }
        Format::Json if message.contains("trailing comma") || before.ends_with(',') => {
            "remove the trailing comma"
        }
        Format::Json if line.contains('\'') || message.contains("key must be a string") => {
            "JSON keys and strings must be in double quotes"
        }
        Format::Yaml if line.contains('\t') || message.contains("tab") => {
            "YAML must be indented with spaces, not tabs"
        }
        Format::Yaml if line.contains(": *") || line.contains("- *") || line.contains("[*") => {
            "`*` starts a YAML alias: quote values that begin with it, as in \"*.example.com\""
        }
        Format::Toml if message.contains("duplicate key") => {
            let name = line.trim_start_matches('[').split(']').next().unwrap_or_default();
            return Some(match line.starts_with('[') && !line.starts_with("[[") {
                true => {
                    format!("write `[[{name}]]` for each item if this is a list, or else merge the tables")
                }
                false => "remove one of the duplicates".to_owned(),
            });
        }
        Format::Toml if message.contains("escape") => {
            "a backslash starts an escape sequence: use single quotes ('…') for a literal backslash"
        }
        Format::Toml | Format::Yaml | Format::Json => return None,
    };
    Some(hint.to_owned())
}

/// Removes aliases from the candidates for a "did you mean" suggestion about a misspelled word in an app spec. An alias
/// is an alternative accepted spelling, and always starts with a capital letter. Aliases exist for the config keys of
/// another proxy (fproxy), and for the registered names of JWT algorithms.
fn without_aliases<'a>(words: &[&'a str]) -> Vec<&'a str> {
    words.iter().copied().filter(|word| !word.starts_with(char::is_uppercase)).collect()
}

fn closest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let scored = known.iter().map(|known| (similarity(word, known), *known));
    let (score, known) = scored.max_by(|(a, _), (b, _)| a.total_cmp(b))?;
    (score >= SIMILARITY_THRESHOLD).then_some(known)
}

/// Maps each spec field name to the TOML tables that contain it in the reference spec, [`REFERENCE`].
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
    // If many tables have a field, a hint cannot say which one was intended.
    tables.retain(|_, tables| tables.len() <= 3);
    tables
});
