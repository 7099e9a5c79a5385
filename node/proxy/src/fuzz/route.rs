//! Fuzz targets for compiled routes and their rule expressions.

use flotilla_http::head::Head;
use flotilla_rules::{
    headers::host_of,
    model::{FieldMatch, PathMatch, RouteSettings},
    route::{PathForm, RouteRequest, Router},
};
use flotilla_spec::ValueMatch;
use http::Method;
use regex::bytes::RegexBuilder;

use crate::fuzz::Choices;

const LABELS: [&str; 8] = ["a", "b", "api", "example", "com", "A", "x-1", ""];
const SEGMENTS: [&str; 7] = ["", "a", "v1", "v10", "%61", "b", "."];
const METHODS: [&str; 5] = ["GET", "POST", "PURGE", "get", "CONNECT"];
const NAMES: [&str; 4] = ["x", "X-Beta", "host", "y"];
const VALUES: [&str; 5] = ["1", "", "ab", "b", "x y"];
const PATTERNS: [&str; 6] = ["^/a", "b$", "1", "a|b", "^$", "(?i)V1"];

/// Checks that the compiled router picks the same route as a linear scan of the routes in file order.
pub fn http_route(data: &[u8]) {
    let mut choices = Choices(data);
    let count = choices.below(7);
    let routes: Vec<RouteSettings> = (0..count).map(|number| route(number, &mut choices)).collect();
    let has_default = choices.one_in(2);
    let pools = [if has_default { "default" } else { "other" }, "web"].map(str::to_owned);
    let Ok(router) = Router::compile(&routes, &pools, PathForm::Raw) else { return };
    for _ in 0..4 {
        let text = request(&mut choices);
        let mut head = Head::default();
        let Ok(Some(_)) = head.parse_request(text.as_bytes(), 64 * 1024) else { continue };
        let Ok(method) = Method::from_bytes(head.method()) else { continue };
        let input = RouteRequest {
            must_reject: None,
            missed_before: 0,
            host: host_of(&head).as_bytes(),
            path: head.path(),
            is_encoded: false,
            sent_path: None,
            method: &method,
            is_secure: false,
            client: b"192.0.2.7",
            head: Some(&head),
            eval_failures: None,
        };
        let got = router.route(&input).map(|route| route.index);
        let first = routes.iter().position(|route| route_matches(route, &input));
        let has_default = has_default && method != Method::CONNECT;
        let want = if first.is_none() && !has_default { None } else { Some(first) };
        assert_eq!(got, want, "{text:?} among {routes:?}");
    }
}

/// Checks that every CEL route condition that compiles can be evaluated, whatever the result.
pub fn route_rule(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let mut route = RouteSettings::hosts("r", ["a"], "web");
    route.spec.matches.expr = Some(text.to_owned());
    let Ok(router) = Router::compile(&[route], &["web".to_owned()], PathForm::Raw) else { return };
    let mut head = Head::default();
    let request = b"GET /v1/x?a=1&b=&a=2 HTTP/1.1\r\nHost: A:80\r\nx-beta: 1\r\nCookie: a=b\r\n\r\n";
    assert_eq!(head.parse_request(request, 64 * 1024), Ok(Some(request.len())));
    let input = RouteRequest {
        must_reject: None,
        missed_before: 0,
        host: host_of(&head).as_bytes(),
        path: head.path(),
        is_encoded: false,
        sent_path: None,
        method: &Method::GET,
        is_secure: false,
        client: b"192.0.2.7",
        head: Some(&head),
        eval_failures: None,
    };
    let first = router.route(&input).is_some();
    assert_eq!(router.route(&input).is_some(), first, "routing must be deterministic");
}

fn route(number: usize, choices: &mut Choices<'_>) -> RouteSettings {
    let hosts: Vec<String> = (0..choices.below(3)).map(|_| host_pattern(choices)).collect();
    let path = match choices.below(5) {
        0 | 1 => None,
        2 => Some(PathMatch::Exact(path(choices))),
        3 => Some(PathMatch::Prefix(path(choices))),
        _ if choices.one_in(4) => Some(PathMatch::Regex(choices.text().to_owned())),
        _ => Some(PathMatch::Regex(choices.pick(&PATTERNS).to_owned())),
    };
    let matchers = |choices: &mut Choices<'_>| -> Vec<FieldMatch> {
        (0..choices.below(5).saturating_sub(2)).map(|_| value_match(choices)).collect()
    };
    let mut route = RouteSettings::hosts(&format!("r{number}"), hosts, "web");
    route.spec.connect = path.is_none() && choices.one_in(4);
    route.spec.matches.methods =
        (0..choices.below(4).saturating_sub(1)).map(|_| choices.pick(&METHODS).to_owned()).collect();
    RouteSettings {
        paths: Vec::from_iter(path),
        headers: matchers(choices),
        query: matchers(choices),
        ..route
    }
}

fn host_pattern(choices: &mut Choices<'_>) -> String {
    match choices.below(8) {
        0 | 1 => labels(choices),
        2 | 3 => format!("*.{}", labels(choices)),
        4 | 5 => format!("{}.*", labels(choices)),
        6 => choices.pick(&["[::1]", "*", "*.*", "a.b.", "*.b."]).to_owned(),
        _ => choices.text().to_owned(),
    }
}

fn labels(choices: &mut Choices<'_>) -> String {
    let labels: Vec<_> = (0..=choices.below(3)).map(|_| choices.pick(&LABELS)).collect();
    labels.join(".")
}

fn path(choices: &mut Choices<'_>) -> String {
    if choices.one_in(8) {
        return format!("/{}", choices.text());
    }
    let segments: Vec<_> = (0..=choices.below(3)).map(|_| choices.pick(&SEGMENTS)).collect();
    format!("/{}", segments.join("/"))
}

fn value_match(choices: &mut Choices<'_>) -> FieldMatch {
    let value = match choices.below(4) {
        0 => ValueMatch::Exact(choices.pick(&VALUES).to_owned()),
        1 => ValueMatch::Present(true),
        2 => ValueMatch::Present(false),
        _ => ValueMatch::Regex(choices.pick(&PATTERNS).to_owned()),
    };
    FieldMatch { name: choices.pick(&NAMES).to_owned(), value }
}

fn request(choices: &mut Choices<'_>) -> String {
    let method = choices.pick(&METHODS);
    let host = match choices.below(6) {
        0..4 => labels(choices) + choices.pick(&["", "", ".", ":80", ".:80", ":", ":8x"]),
        4 => choices.pick(&["[::1]", "[::1]:80", "", "."]).to_owned(),
        _ => choices.text().to_owned(),
    };
    let parameters: Vec<String> = (0..choices.below(3))
        .map(|_| choices.pick(&NAMES).to_owned() + choices.pick(&["", "=", "=1", "=ab", "=b&"]))
        .collect();
    let query = if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) };
    let header_lines: String = (0..choices.below(4))
        .map(|_| format!("{}: {}\r\n", choices.pick(&["x", "X", "x-beta", "Y"]), choices.pick(&VALUES)))
        .collect();
    format!("{method} {}{query} HTTP/1.1\r\nHost: {host}\r\n{header_lines}\r\n", path(choices))
}

/// Reference implementation of route matching, following the documentation of [`RouteSettings`] literally.
fn route_matches(route: &RouteSettings, request: &RouteRequest<'_>) -> bool {
    let Some(head) = request.head else { return false };
    let host = normalize_host(host_of(head));
    let flotilla_spec::Match { host: hosts, methods, .. } = &route.spec.matches;
    let by_host = hosts.is_empty() || hosts.iter().any(|pattern| host_matches(pattern, &host));
    let by_path = match route.paths.first() {
        None => true,
        Some(PathMatch::Exact(exact)) => request.path == exact,
        Some(PathMatch::Prefix(prefix)) => {
            let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
            request.path == prefix || request.path.starts_with(&format!("{prefix}/"))
        }
        Some(PathMatch::Regex(pattern)) => is_match(pattern, request.path.as_bytes()),
    };
    let by_method = (methods.is_empty() || methods.iter().any(|method| *request.method == **method))
        && (route.spec.connect || *request.method != Method::CONNECT);
    let header_values = |name: &str| -> Vec<Vec<u8>> {
        let named = head.iter().filter(|field| field.name.eq_ignore_ascii_case(name.as_bytes()));
        named.map(|field| field.value.to_vec()).collect()
    };
    let parameters = |name: &str| -> Vec<Vec<u8>> {
        let pairs = head.query().split('&').filter(|pair| !pair.is_empty());
        let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter(|(found, _)| *found == name).map(|(_, value)| value.as_bytes().to_vec()).collect()
    };
    by_host
        && by_path
        && by_method
        && route.headers.iter().all(|matcher| value_matches(&matcher.value, &header_values(&matcher.name)))
        && route.query.iter().all(|matcher| value_matches(&matcher.value, &parameters(&matcher.name)))
}

/// Returns a host in lower case, without its port and without a trailing dot.
fn normalize_host(host: &str) -> String {
    let lower = host.to_ascii_lowercase();
    let name = match lower.rfind(':') {
        Some(_) if lower.starts_with('[') && lower.ends_with(']') => &lower[..],
        Some(colon) if lower[colon + 1..].bytes().all(|byte| byte.is_ascii_digit()) => &lower[..colon],
        Some(_) | None => &lower[..],
    };
    name.strip_suffix('.').unwrap_or(name).to_owned()
}

fn host_matches(pattern: &str, host: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    if let Some(suffix) = pattern.strip_prefix("*.") {
        let suffix = suffix.strip_suffix('.').unwrap_or(suffix);
        return host
            .strip_suffix(suffix)
            .and_then(|lead| lead.strip_suffix('.'))
            .is_some_and(|lead| !lead.is_empty());
    }
    if let Some(prefix) = pattern.strip_suffix(".*") {
        return host.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('.'));
    }
    host == pattern.strip_suffix('.').unwrap_or(&pattern)
}

fn value_matches(condition: &ValueMatch, values: &[Vec<u8>]) -> bool {
    match condition {
        ValueMatch::Exact(exact) => values.iter().any(|value| value == exact.as_bytes()),
        ValueMatch::Present(present) => *present != values.is_empty(),
        ValueMatch::Regex(pattern) => values.iter().any(|value| is_match(pattern, value)),
    }
}

fn is_match(pattern: &str, value: &[u8]) -> bool {
    let pattern =
        RegexBuilder::new(pattern).unicode(false).build().expect("the router compiled this pattern");
    pattern.is_match(value)
}
