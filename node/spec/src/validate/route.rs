//! Validates routes: their names, match conditions and actions.

use std::collections::{BTreeMap, BTreeSet};

use regex_syntax::hir::{Class, Hir, HirKind};

use super::{
    Findings,
    address::{host_hint, is_host_pattern},
    balance::{invalid_header_name, is_header_name},
};
use crate::{
    AppSpec, Match, Mirror, Protocol, Route, UpstreamProtocol, ValueMatch,
    diagnostic::{CONTRADICTION, DUPLICATE, MISSING, TOO_LARGE, UNKNOWN_NAME, WRONG_VALUE},
    port_sharing::DEFAULT_POOL,
    units::format_size,
};

mod actions;
mod cel_expr;
mod files;
mod policy;

pub(super) use actions::{validate_header, validate_header_edits, validate_parameter_patterns};

/// Maximum number of routes in an app. It is limited because each route name is a metric label value, and routes are
/// matched in order.
pub(super) const MAX_ROUTES: usize = 1_000;
/// Maximum number of regular expressions in an app's routes. Each is compiled, and evaluated for every request that
/// reaches its route.
const MAX_PATTERNS: usize = 200;
/// Largest number of path prefixes in one route.
const MAX_PREFIXES: usize = 100;
const MAX_PATTERN_BYTES: usize = 1024;
const MAX_PROGRAM_BYTES: usize = 128 * 1024;
/// Largest body of a mirrored request, in bytes.
const MAX_MIRROR_BODY_BYTES: u64 = 1 << 20;

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let routes = &spec.route;
    if routes.len() > MAX_ROUTES {
        findings.add(
            "route",
            TOO_LARGE,
            format!("too many routes: {}; the limit is {MAX_ROUTES}", routes.len()),
        );
    }
    actions::validate_app_headers(spec, findings);
    files::validate(spec, findings);
    let is_http = spec.listen.iter().any(|listen| listen.protocol == Protocol::Http);
    if !is_http && !spec.listen.is_empty() {
        for (index, route) in routes.iter().enumerate() {
            validate_sni_route(&format!("route[{index}]"), route, findings);
        }
    }
    let mut names = BTreeSet::new();
    let mut patterns = 0;
    for (index, route) in routes.iter().enumerate() {
        let Route { matches, timeout, rewrite, .. } = route;
        let name = route.label(index);
        let path = format!("route[{index}]");
        if !names.insert(name.clone()) {
            findings.add(&format!("{path}.name"), DUPLICATE, format!("another route is named `{name}` too"));
        }
        if !is_route_name(&name) {
            let message = format!("`{name}` is not a route name: 1 to 63 of a-z, 0-9, `-` and `_`");
            findings.add(&format!("{path}.name"), WRONG_VALUE, message);
        }
        if let Some(timeout) = timeout {
            findings.check_duration_or_off(&format!("{path}.timeout"), *timeout, super::MAX_DURATION);
        }
        validate_action(&path, route, spec, findings);
        if route.connect {
            validate_connect(&path, route, spec, findings);
        }
        patterns += validate_match(&format!("{path}.match"), matches, findings)
            + usize::from(rewrite.regex.is_some());
        actions::validate(&path, route, findings);
        policy::validate(&path, route, spec, findings);
    }
    if patterns > MAX_PATTERNS {
        let message =
            format!("too many regular expressions in routes: {patterns}; the limit is {MAX_PATTERNS}");
        findings.add("route", TOO_LARGE, message);
    }
}

/// Checks a route of an app that has only TCP ports. It can match only on the SNI of the TLS ClientHello, and must
/// forward to a pool.
fn validate_sni_route(path: &str, route: &Route, findings: &mut Findings) {
    let Route { name, matches, pool, .. } = route;
    let host_only = Match { host: matches.host.clone(), ..Match::default() };
    if *matches != host_only || host_only.host.is_empty() {
        findings
            .add(
                &format!("{path}.match"),
                CONTRADICTION,
                "every port of this app is TCP, so a route must match on the TLS server name (SNI) and nothing else",
            )
            .help("write only `match = { host = [\"a.example\"] }`, or use `listen = [\"http:8080\"]`");
    }
    let plain =
        Route { name: name.clone(), matches: matches.clone(), pool: pool.clone(), ..Route::default() };
    if *route != plain {
        let message = "every port of this app is TCP, so a route can only forward to a pool";
        findings.add(path, CONTRADICTION, message);
    }
}

/// Checks that a route has at most one action: a pool, a traffic split, a direct response, a redirect or files. A route
/// without an action forwards to the default pool.
fn validate_action(path: &str, route: &Route, spec: &AppSpec, findings: &mut Findings) {
    let Route { pool, split, sticky, respond, redirect, mirror, .. } = route;
    let actions: Vec<&str> = [
        ("pool", pool.is_some()),
        ("split", !split.is_empty()),
        ("respond", respond.is_some()),
        ("redirect", redirect.is_some()),
        ("files", route.files.is_some()),
    ]
    .into_iter()
    .filter_map(|(name, is_set)| is_set.then_some(name))
    .collect();
    match actions.as_slice() {
        [] if spec.targets.is_empty() && !spec.pool.contains_key(DEFAULT_POOL) => findings
            .add(path, MISSING, "the route has no action, and the app has no default `targets`")
            .help("set one of `pool`, `split`, `respond`, `redirect` and `files`"),
        [] => {}
        [_] => {}
        [first, second, ..] => {
            let message =
                format!("`{first}` and `{second}` are mutually exclusive: a route has only one action");
            findings.add(&format!("{path}.{second}"), CONTRADICTION, message);
        }
    }
    if let Some(pool) = pool {
        check_pool_exists(&format!("{path}.pool"), pool, spec, findings);
    }
    for (name, weight) in split {
        check_pool_exists(&format!("{path}.split.{name}"), name, spec, findings);
        findings.check_range(&format!("{path}.split.{name}"), *weight, 0..=super::MAX_WEIGHT);
    }
    if !split.is_empty() && split.values().all(|weight| *weight == 0) {
        let message = "every pool has weight 0, so none of them would get any request";
        findings.add(&format!("{path}.split"), CONTRADICTION, message);
    }
    if let Some(on) = sticky {
        super::balance::hash_on(&format!("{path}.sticky"), on, findings);
        if split.is_empty() {
            let message = "`sticky` has no effect without `split`";
            findings.add(&format!("{path}.sticky"), CONTRADICTION, message);
        }
    }
    if let Some(Mirror { pool, percent, max_body_size }) = mirror {
        // A mirror in short form has no `pool` field in the source text.
        check_pool_exists(&format!("{path}.mirror"), pool, spec, findings);
        findings.check_range(&format!("{path}.mirror.percent"), *percent, 0..=100);
        if *max_body_size > MAX_MIRROR_BODY_BYTES {
            let message = format!(
                "mirrored bodies are buffered in memory: `max_body_size` must be at most {}, not {}",
                format_size(MAX_MIRROR_BODY_BYTES),
                format_size(*max_body_size)
            );
            findings.add(&format!("{path}.mirror.max_body_size"), TOO_LARGE, message);
        }
    }
}

/// Checks a CONNECT route: it must forward to a target, and its conditions must be able to match a CONNECT request.
fn validate_connect(path: &str, route: &Route, spec: &AppSpec, findings: &mut Findings) {
    let Route { matches, respond, redirect, mirror, .. } = route;
    let path = format!("{path}.connect");
    let others =
        [("respond", respond.is_some()), ("redirect", redirect.is_some()), ("mirror", mirror.is_some())];
    for (other, _) in others.into_iter().filter(|(_, is_set)| *is_set) {
        let message =
            format!("`connect` and `{other}` are mutually exclusive: a tunnel goes to a single target");
        findings
            .add(&path, CONTRADICTION, message)
            .help("add a separate route for CONNECT, with a `pool` or a `split`");
    }
    if matches.path.is_some() || !matches.path_prefix.is_empty() || matches.path_regex.is_some() {
        findings
            .add(&path, CONTRADICTION, "a CONNECT request has no path, so a path condition never matches")
            .help("match on `host`, or add a separate route for CONNECT");
    }
    if !matches.methods.is_empty() && !matches.methods.iter().any(|method| method == "CONNECT") {
        findings
            .add(&path, CONTRADICTION, "`match.methods` does not include CONNECT, so `connect` has no effect")
            .help("write `methods = [\"CONNECT\"]`, or leave `methods` or `connect` out");
    }
    let is_used = |name: &str| match route.split.is_empty() {
        true => route.pool.as_deref().unwrap_or(DEFAULT_POOL) == name,
        false => route.split.contains_key(name),
    };
    if spec.pools().any(|pool| is_used(pool.name) && pool.upstream.protocol == UpstreamProtocol::Http2) {
        findings
            .add(&path, CONTRADICTION, "CONNECT is not supported with HTTP/2 to targets")
            .help("write `upstream.protocol = \"http1\"`");
    }
}

pub(super) fn check_pool_exists(path: &str, pool: &str, spec: &AppSpec, findings: &mut Findings) {
    if spec.pool.contains_key(pool) || pool == DEFAULT_POOL && !spec.targets.is_empty() {
        return;
    }
    let names: Vec<_> = spec.pool.keys().map(|name| format!("`{name}`")).collect();
    let help = match names.as_slice() {
        [] => format!("define it: `[app.pool.{pool}]` with its `targets`"),
        names => format!("the app has {}", names.join(", ")),
    };
    findings.add(path, UNKNOWN_NAME, format!("the app has no pool `{pool}`")).help(&help);
}

/// Checks the conditions of a route, and returns how many regular expressions they contain.
fn validate_match(path: &str, matches: &Match, findings: &mut Findings) -> usize {
    let Match { host, path: exact, path_prefix, path_regex, methods, headers, query, expr, .. } = matches;
    for (index, host) in host.iter().enumerate() {
        if !is_host_pattern(host) {
            let message = format!("`{host}` is not a host name");
            findings.add(&format!("{path}.host[{index}]"), WRONG_VALUE, message).help(&host_hint(host));
        }
    }
    findings.check_range(&format!("{path}.path_prefix"), path_prefix.len(), 0..=MAX_PREFIXES);
    let prefixes = path_prefix.iter().enumerate().map(|(index, prefix)| match path_prefix.len() == 1 {
        true => ("path_prefix".to_owned(), prefix),
        false => (format!("path_prefix[{index}]"), prefix),
    });
    for (field, value) in exact.iter().map(|exact| ("path".to_owned(), exact)).chain(prefixes) {
        let query = value.contains('?').then_some("it must not contain a query (`?`)");
        let field_path = format!("{path}.{field}");
        if let Some(reason) = path_error(value).or(query) {
            let message = format!("`{value}` is not a path: {reason}");
            findings.add(&field_path, WRONG_VALUE, message).help(&path_hint(value));
        } else if let Some((reason, hint)) = detect_unmatchable_path(value) {
            findings
                .add(&field_path, WRONG_VALUE, format!("`{value}` matches no request: {reason}"))
                .help(&hint);
        }
    }
    let paths = [
        ("path", exact.is_some()),
        ("path_prefix", !path_prefix.is_empty()),
        ("path_regex", path_regex.is_some()),
    ];
    let mut paths = paths.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name);
    if let (Some(first), Some(second)) = (paths.next(), paths.next()) {
        let message = format!("`{first}` and `{second}` are mutually exclusive");
        findings.add(&format!("{path}.{second}"), CONTRADICTION, message);
    }
    for (index, method) in methods.iter().enumerate() {
        // Methods are case-sensitive, and in upper case by convention (RFC 9110 §9.1).
        if !(1..=32).contains(&method.len()) || !method.bytes().all(|b| b.is_ascii_uppercase() || b == b'-') {
            let message = format!("`{method}` is not a method such as \"GET\"");
            let help = match method.to_ascii_uppercase() {
                upper if upper != *method => format!("write \"{upper}\""),
                _ => "leave `methods` out to match all methods".to_owned(),
            };
            findings.add(&format!("{path}.methods[{index}]"), WRONG_VALUE, message).help(&help);
        }
    }
    let mut patterns = 0;
    if let Some(pattern) = path_regex {
        patterns += 1;
        validate_path_regex(&format!("{path}.path_regex"), pattern, findings);
    }
    for name in headers.keys().filter(|name| !is_header_name(name)) {
        let message = invalid_header_name(name);
        findings
            .add(&format!("{path}.headers.{name}"), WRONG_VALUE, message)
            .help("write it as `x-beta`, without a colon or spaces");
    }
    for (name, value) in headers {
        if let ValueMatch::Exact(value) = value
            && value.trim() != value
        {
            let message =
                format!("this never matches `{name}`: header values have no leading or trailing whitespace");
            findings
                .add(&format!("{path}.headers.{name}"), WRONG_VALUE, message)
                .help(&format!("write \"{}\"", value.trim()));
        }
    }
    for name in query.keys().filter(|name| name.starts_with('?') || name.contains('=')) {
        let (bare, value) =
            name.trim_start_matches('?').split_once('=').unwrap_or((name.trim_start_matches('?'), "1"));
        findings
            .add(
                &format!("{path}.query.{name}"),
                WRONG_VALUE,
                format!("`{name}` is not a valid query parameter name"),
            )
            .help(&format!("write `query = {{ {bare} = \"{value}\" }}`"));
    }
    if let Some(source) = expr
        && let Err(reason) = cel_expr::check(source)
    {
        findings.add(&format!("{path}.expr"), WRONG_VALUE, format!("invalid CEL expression: {reason}"));
    }
    patterns
        + validate_value_matches(&format!("{path}.headers"), headers, findings)
        + validate_value_matches(&format!("{path}.query"), query, findings)
}

fn validate_value_matches(
    path: &str,
    values: &BTreeMap<String, ValueMatch>,
    findings: &mut Findings,
) -> usize {
    let mut patterns = 0;
    for (name, value) in values {
        match value {
            ValueMatch::Exact(_) | ValueMatch::Present(_) => {}
            ValueMatch::Regex(pattern) => {
                patterns += 1;
                validate_regex(&format!("{path}.{name}"), pattern, findings);
            }
        }
    }
    patterns
}

fn validate_path_regex(path: &str, pattern: &str, findings: &mut Findings) {
    validate_regex(path, pattern, findings);
    let is_relative = pattern.strip_prefix('^').is_some_and(|rest| rest.starts_with(char::is_alphanumeric));
    if is_relative && !pattern.contains(['|', '?', '{']) && pattern.chars().nth(2) != Some('*') {
        findings
            .add(path, WRONG_VALUE, format!("`{pattern}` matches nothing: paths begin with `/`"))
            .help(&format!("write `^/{}`", &pattern[1..]));
    } else if pattern.contains(r"\?") && !pattern.contains(['|', '(', '[']) && !pattern.contains(r"\??") {
        findings
            .add(
                path,
                WRONG_VALUE,
                format!("`{pattern}` matches nothing: the path does not include the query"),
            )
            .help("match parameters with `match.query`");
    } else if let Some((text, encoded)) = unencoded_text(pattern) {
        findings
            .add(path, WRONG_VALUE, format!("`{text}` in `{pattern}` matches nothing: paths are compared in their percent-encoded form"))
            .help(&format!("write `{encoded}` instead"));
    }
}

/// Finds what a regular expression requires although clients always encode it, and returns it with its encoded form.
fn unencoded_text(pattern: &str) -> Option<(char, String)> {
    let parsed = regex_syntax::ParserBuilder::new().utf8(false).build().parse(pattern).ok()?;
    let text = required_unencoded(&parsed)?;
    let encoded: String = text.to_string().bytes().map(encoded_byte).collect();
    let has_alternative = pattern.contains('|') && pattern.to_ascii_uppercase().contains(&encoded);
    (!has_alternative).then_some((text, encoded))
}

fn required_unencoded(pattern: &Hir) -> Option<char> {
    match pattern.kind() {
        HirKind::Literal(text) => {
            String::from_utf8_lossy(&text.0).chars().find(|one| !one.is_ascii_graphic())
        }
        HirKind::Class(Class::Unicode(class)) => {
            let is_encoded = class.iter().all(|range| range.end() < '!' || range.start() > '~');
            let has_space = class.iter().any(|range| range.end() == ' ');
            class
                .iter()
                .next()
                .filter(|_| is_encoded)
                .map(|first| if has_space { ' ' } else { first.start() })
        }
        HirKind::Repetition(repetition) if repetition.min == 0 => None,
        other => other.subs().iter().find_map(required_unencoded),
    }
}

fn encoded_byte(byte: u8) -> String {
    if byte.is_ascii_graphic() { char::from(byte).to_string() } else { format!("%{byte:02X}") }
}

/// Checks a regular expression with the same limits as the proxy, which compiles it again.
fn validate_regex(path: &str, pattern: &str, findings: &mut Findings) {
    if pattern.len() > MAX_PATTERN_BYTES {
        let message = format!(
            "the regular expression is {} bytes long; the limit is {MAX_PATTERN_BYTES}",
            pattern.len()
        );
        findings.add(path, TOO_LARGE, message);
        return;
    }
    match compile_pattern(pattern) {
        Ok(_) => {}
        Err(regex::Error::CompiledTooBig(_)) => {
            findings
                .add(
                    path,
                    TOO_LARGE,
                    format!("`{pattern}` is too large when compiled; the limit is {MAX_PROGRAM_BYTES} bytes"),
                )
                .help("use fewer repetitions: `{1,50}` compiles to fifty copies of a character class");
        }
        Err(error) => {
            findings.add(path, WRONG_VALUE, invalid_regex(pattern, &error));
        }
    }
}

fn invalid_regex(pattern: &str, error: &regex::Error) -> String {
    // The last line of the message is the reason; the preceding lines mark the location.
    let text = error.to_string();
    let reason = text.lines().last().unwrap_or_default().trim().trim_start_matches("error: ");
    format!("`{pattern}` is not a valid regular expression: {reason}")
}

pub(crate) fn compile_pattern(pattern: &str) -> Result<regex::bytes::Regex, regex::Error> {
    regex::bytes::RegexBuilder::new(pattern)
        .unicode(false)
        .size_limit(MAX_PROGRAM_BYTES)
        .dfa_size_limit(MAX_PROGRAM_BYTES)
        .build()
}

/// Whether a route name is valid as a metric label value and as a command-line argument.
pub(super) fn is_route_name(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_'))
}

/// Returns a hint that rewrites an invalid path to the form that clients send in a request line.
fn path_hint(path: &str) -> String {
    let path = path.split_once("://").map_or(path, |(_, rest)| rest.find('/').map_or("/", |at| &rest[at..]));
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let path = path.split('#').next().unwrap_or_default();
    let mut encoded = if path.starts_with('/') { String::new() } else { "/".to_owned() };
    encoded.extend(path.bytes().map(encoded_byte));
    match query.split_once('=') {
        None if detect_unmatchable_path(&encoded).is_some() => {
            detect_unmatchable_path(&encoded).map(|(_, hint)| hint).unwrap_or_default()
        }
        Some((name, value)) => {
            format!("write \"{encoded}\", and add `query = {{ {name} = \"{value}\" }}`")
        }
        None => format!("write \"{encoded}\""),
    }
}

/// Detects a route path that cannot match as intended: it has dot segments, or wildcards or path parameters in another
/// proxy's syntax, which would be matched literally. Returns the reason and a hint.
fn detect_unmatchable_path(path: &str) -> Option<(&'static str, String)> {
    let base = path.trim_end_matches('*').trim_end_matches('/');
    let mut segments = path.split('/');
    if (path.ends_with("/*") || path.ends_with("/**")) && !base.contains('*') {
        let prefix = if base.is_empty() { "/" } else { base };
        let hint = format!("write `path_prefix = \"{prefix}\"`, which matches everything below it");
        return Some(("`*` is matched literally", hint));
    }
    if path.contains('*') {
        let pattern = regex::escape(path).replace("\\*\\*", "\\*").replace("\\*", ".*") + "$";
        let pattern = pattern.strip_suffix(".*$").unwrap_or(&pattern);
        return Some(("`*` is matched literally", format!("write `path_regex = '^{pattern}'`")));
    }
    let is_parameter = |segment: &str| {
        segment == "*"
            || segment.starts_with(':') && segment.len() > 1
            || segment.starts_with('{') && segment.ends_with('}')
    };
    if segments.clone().any(is_parameter) {
        let parts = segments.map(|segment| match is_parameter(segment) {
            true => "[^/]+".to_owned(),
            false => regex::escape(segment),
        });
        let pattern = parts.collect::<Vec<_>>().join("/");
        return Some((
            "path parameters are matched literally",
            format!("write `path_regex = '^{pattern}$'`"),
        ));
    }
    if segments.any(|segment| matches!(segment, "." | "..")) {
        return Some((
            "clients resolve `.` and `..` before they send a request",
            "write the path without them".to_owned(),
        ));
    }
    None
}

/// Returns the reason why a path is not valid in a request line (RFC 3986 §3.3), if any.
pub(super) fn path_error(path: &str) -> Option<&'static str> {
    if !path.starts_with('/') {
        return Some("it must begin with `/`");
    }
    match path.bytes().find(|b| !b.is_ascii_graphic() || matches!(b, b'#')) {
        Some(b'#') => Some("it has a fragment (`#`)"),
        Some(_) => Some("spaces and non-ASCII characters must be percent-encoded"),
        None => None,
    }
}
