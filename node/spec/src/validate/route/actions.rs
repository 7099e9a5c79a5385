//! Validates the rewrites, header changes, redirects and direct responses of a route.

use std::time::Duration;

use super::{Findings, path_error};
use crate::{
    AppSpec, HeaderEdits, Listen, Override, Protocol, QueryEdits, Redirect, RedirectHttps, Respond,
    ResponseHeaders, ResponseRule, Rewrite, Route, RouteTimeouts,
    diagnostic::{CONTRADICTION, MISSING, OUT_OF_RANGE, TOO_LARGE, WRONG_VALUE},
    template::Placeholder,
    validate::{
        address::is_host,
        balance::{invalid_header_name, is_header_name},
    },
};

const MAX_EDITS: usize = 50;
const MAX_RULES: usize = 20;
/// Longest HSTS `max-age`: two years, as recommended for browser preload lists.
const MAX_HSTS: Duration = Duration::from_secs(2 * 365 * 24 * 3600);
const MIN_HSTS_FOR_PRELOAD: Duration = Duration::from_secs(365 * 24 * 3600);
const MAX_VALUE_BYTES: usize = 4 * 1024;
/// Largest body of a direct response, in bytes. It is kept in memory and written at once; a target should serve larger
/// ones.
const MAX_BODY_BYTES: usize = 64 * 1024;

/// Headers that a route must not change, because they are hop-by-hop, or determine the framing or destination of a
/// message (RFC 9110 §7.6.1, RFC 9112 §6).
const PROTECTED_HEADERS: [&str; 13] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

pub(super) fn validate(path: &str, route: &Route, findings: &mut Findings) {
    let Route { respond, redirect, timeout, rewrite, request_headers, response_headers, mirror, .. } = route;
    if let Some(respond) = respond {
        validate_respond(&format!("{path}.respond"), respond, findings);
    }
    if let Some(redirect) = redirect {
        validate_redirect(&format!("{path}.redirect"), redirect, findings);
    }
    validate_rewrite(&format!("{path}.rewrite"), rewrite, findings);
    validate_header_edits(&format!("{path}.request_headers"), request_headers, findings);
    validate_header_edits(&format!("{path}.response_headers"), response_headers, findings);
    validate_response_rules(&format!("{path}.response_rule"), &route.response_rule, findings);
    if respond.is_none() && redirect.is_none() {
        return;
    }
    let forwarding_fields = [
        ("timeout", timeout.is_some()),
        ("rewrite", *rewrite != Rewrite::default()),
        ("request_headers", *request_headers != HeaderEdits::default()),
        ("response_headers", *response_headers != HeaderEdits::default()),
        ("response_rule", !route.response_rule.is_empty()),
        ("forward_body", !route.forward_body),
        ("mirror", mirror.is_some()),
        ("timeouts", route.timeouts != RouteTimeouts::default()),
        ("retry", route.retry.is_some()),
        ("compression", route.compression != Override::Inherit),
    ];
    for (field, _) in forwarding_fields.into_iter().filter(|(_, is_set)| *is_set) {
        let message = format!("`{field}` applies only to routes that forward requests to targets");
        findings.add(&format!("{path}.{field}"), CONTRADICTION, message);
    }
}

/// Checks the app-level `request_headers` and `response_headers`.
pub(super) fn validate_app_headers(spec: &AppSpec, findings: &mut Findings) {
    validate_header_edits("request_headers", &spec.request_headers, findings);
    validate_response_rules("response_rule", &spec.response_rule, findings);
    if spec.request_headers != HeaderEdits::default() {
        for (index, route) in spec.route.iter().enumerate() {
            let count = edit_count(&spec.request_headers) + edit_count(&route.request_headers);
            if count > MAX_EDITS {
                let message = format!(
                    "too many header changes with those of the app: {count}; the limit is {MAX_EDITS}"
                );
                findings.add(&format!("route[{index}].request_headers"), TOO_LARGE, message);
            }
        }
    }
    let ResponseHeaders { hsts, hsts_subdomains, hsts_preload, set, add, remove, .. } =
        &spec.response_headers;
    if *hsts_preload && (!hsts_subdomains || *hsts < MIN_HSTS_FOR_PRELOAD) {
        findings
            .add(
                "response_headers.hsts_preload",
                CONTRADICTION,
                "preload lists require subdomains and a year",
            )
            .help("write `hsts = \"365d\"` and `hsts_subdomains = true`");
    } else if *hsts_subdomains && hsts.is_zero() {
        findings.add(
            "response_headers.hsts_subdomains",
            CONTRADICTION,
            "`hsts_subdomains` has no effect without `hsts`",
        );
    }
    let edits = HeaderEdits { set: set.clone(), add: add.clone(), remove: remove.clone() };
    validate_header_edits("response_headers", &edits, findings);
    findings.check_duration_or_off("response_headers.hsts", *hsts, MAX_HSTS);
    let is_plain = |listen: &&Listen| {
        listen.protocol == Protocol::Http
            && listen.tls.is_none()
            && listen.redirect_https == RedirectHttps::Off
    };
    if let Some(listen) = spec.listen.iter().find(is_plain).filter(|_| !hsts.is_zero()) {
        let message =
            format!("HSTS must not be sent over plain HTTP, but port {} serves without TLS", listen.port);
        findings
            .add("response_headers.hsts", CONTRADICTION, message)
            .help("redirect its clients to HTTPS: `redirect_https = true`");
    }
}

fn validate_response_rules(path: &str, rules: &[ResponseRule], findings: &mut Findings) {
    findings.check_range(path, rules.len(), 0..=MAX_RULES);
    for (index, rule) in rules.iter().enumerate() {
        let (path, edits) = (format!("{path}[{index}]"), rule.edits());
        crate::validate::check::validate_statuses(&format!("{path}.status"), &rule.status, findings);
        crate::validate::validate_media_types(&format!("{path}.type"), &rule.types, findings);
        validate_header_edits(&path, &edits, findings);
        if edit_count(&edits) == 0 {
            findings.add(&path, MISSING, "the rule changes no header").help("add `set`, `add` or `remove`");
        }
    }
}

fn validate_query_edits(path: &str, QueryEdits { set, add, remove }: &QueryEdits, findings: &mut Findings) {
    findings.check_range(path, set.len() + add.len(), 0..=MAX_EDITS);
    validate_parameter_patterns(&format!("{path}.remove"), remove, findings);
    for (kind, values) in [("set", set), ("add", add)] {
        for (name, value) in values {
            let path = format!("{path}.{kind}.{name}");
            findings.check_range(&path, name.len() + value.len(), 0..=MAX_VALUE_BYTES);
            if name.is_empty() || name.contains('*') {
                findings.add(&path, WRONG_VALUE, format!("`{name}` is not a parameter name"));
            } else if value.starts_with(crate::SECRET_PREFIX) {
                findings
                    .add(&path, WRONG_VALUE, "a query cannot have a secret")
                    .help("send it in `request_headers`");
            }
        }
    }
}

pub(in crate::validate) fn validate_parameter_patterns(
    path: &str,
    names: &[String],
    findings: &mut Findings,
) {
    findings.check_range(path, names.len(), 0..=MAX_EDITS);
    let is_invalid =
        |name: &str| name.is_empty() || name.matches('*').count() > 1 || name.contains(['=', '&', '?']);
    for (index, name) in names.iter().enumerate().filter(|(_, name)| is_invalid(name)) {
        findings
            .add(&format!("{path}[{index}]"), WRONG_VALUE, format!("`{name}` is not a parameter name"))
            .help("write one name, with at most one `*`, such as \"utm_*\"");
    }
}

fn validate_respond(path: &str, respond: &Respond, findings: &mut Findings) {
    let Respond { status, headers, body, close } = respond;
    if *close && !(headers.is_empty() && body.is_empty()) {
        findings
            .add(&format!("{path}.close"), CONTRADICTION, "`close` sends no response")
            .help("remove `headers` and `body`");
    }
    findings.check_range(&format!("{path}.status"), *status, 200..=599);
    if matches!(status, 204 | 205 | 304) && !body.is_empty() {
        findings.add(
            &format!("{path}.body"),
            CONTRADICTION,
            format!("a {status} response must not have a body"),
        );
    }
    if body.len() > MAX_BODY_BYTES {
        let message = format!("the body is {} bytes long; the limit is {MAX_BODY_BYTES}", body.len());
        findings.add(&format!("{path}.body"), TOO_LARGE, message);
    }
    if headers.len() > MAX_EDITS {
        let message = format!("too many headers: {}; the limit is {MAX_EDITS}", headers.len());
        findings.add(&format!("{path}.headers"), TOO_LARGE, message);
    }
    for (name, value) in headers {
        validate_header(&format!("{path}.headers.{name}"), name, value, findings);
    }
}

fn validate_redirect(path: &str, redirect: &Redirect, findings: &mut Findings) {
    let Redirect { status, scheme, host, port, path: target } = redirect;
    if !matches!(status, 301 | 302 | 303 | 307 | 308) {
        let message = format!("`{path}.status` must be 301, 302, 303, 307 or 308, not {status}");
        findings.add(&format!("{path}.status"), OUT_OF_RANGE, message);
    }
    if scheme.is_none() && host.is_none() && port.is_none() && target.is_none() {
        findings
            .add(path, MISSING, "the redirect does not change the URL, so it would loop")
            .help("set at least one of `scheme`, `host`, `port` and `path`");
    }
    if let Some(host) = host.as_ref().filter(|host| !is_host(host)) {
        let message = format!("`{host}` is not a host name");
        findings.add(&format!("{path}.host"), WRONG_VALUE, message).help("write it without scheme and port");
    }
    if *port == Some(0) {
        findings.check_range(&format!("{path}.port"), 0, 1..=65_535);
    }
    if let Some(target) = target
        && let Some(reason) = redirect_path_error(target)
    {
        findings.add(&format!("{path}.path"), WRONG_VALUE, format!("`{target}` is not a path: {reason}"));
    }
}

fn validate_rewrite(path: &str, rewrite: &Rewrite, findings: &mut Findings) {
    let Rewrite { strip_prefix, add_prefix, regex, replace, reverse, query } = rewrite;
    validate_query_edits(&format!("{path}.query"), query, findings);
    if *reverse
        && add_prefix.as_ref().is_some_and(|prefix| {
            crate::find_placeholders(prefix).any(|(_, it)| Placeholder::parse(it).is_some())
        })
    {
        findings.add(
            &format!("{path}.reverse"),
            CONTRADICTION,
            "a prefix with placeholders cannot be reversed",
        );
    }
    if *reverse && regex.is_some() {
        findings
            .add(&format!("{path}.reverse"), CONTRADICTION, "a rewrite by `regex` cannot be reversed")
            .help("use `strip_prefix` and `add_prefix`");
    }
    let prefix = [("strip_prefix", strip_prefix), ("add_prefix", add_prefix)];
    match regex {
        Some(pattern) => {
            super::validate_path_regex(&format!("{path}.regex"), pattern, findings);
            if let Some((other, _)) = prefix.iter().find(|(_, prefix)| prefix.is_some()) {
                let message = format!("`regex` and `{other}` are mutually exclusive");
                findings.add(&format!("{path}.{other}"), CONTRADICTION, message);
            }
            let invalid = |b: u8| !b.is_ascii_graphic() || matches!(b, b'#' | b'<' | b'>' | b'`' | b'?');
            if replace.bytes().any(invalid) || replace.len() > MAX_VALUE_BYTES {
                let message = format!("`{replace}` is not valid in a path");
                findings.add(&format!("{path}.replace"), WRONG_VALUE, message).help(
                    "spaces and non-ASCII characters must be percent-encoded, and `rewrite.query` changes the query",
                );
            }
        }
        None if !replace.is_empty() => findings
            .add(&format!("{path}.replace"), MISSING, "`replace` requires `regex`")
            .help("add `regex`"),
        None => {}
    }
    for (name, prefix) in [("strip_prefix", strip_prefix), ("add_prefix", add_prefix)] {
        let Some(prefix) = prefix else { continue };
        let query = prefix.contains('?').then_some("it must not contain a query (`?`)");
        if let Some(reason) = strict_path_error(prefix).or(query) {
            findings.add(
                &format!("{path}.{name}"),
                WRONG_VALUE,
                format!("`{prefix}` is not a path: {reason}"),
            );
        } else if name == "strip_prefix" && prefix.contains('*') {
            findings
                .add(
                    &format!("{path}.{name}"),
                    WRONG_VALUE,
                    format!("no path begins with `{prefix}`: `*` is matched literally"),
                )
                .help("write the prefix without it");
        }
    }
}

fn redirect_path_error(path: &str) -> Option<&'static str> {
    let slash = if path.starts_with("{uri}") || path.starts_with("{path}") { "/" } else { "" };
    strict_path_error(&format!("{slash}{}", path.replacen('#', "?", 1)))
}

fn strict_path_error(path: &str) -> Option<&'static str> {
    let invalid = path.contains(['<', '>', '`']).then_some("`<`, `>` and `` ` `` must be percent-encoded");
    let long = (path.len() > MAX_VALUE_BYTES).then_some("it is longer than 4 KiB");
    path_error(path).or(invalid).or(long)
}

fn edit_count(HeaderEdits { set, add, remove }: &HeaderEdits) -> usize {
    set.len() + add.len() + remove.len()
}

pub(in crate::validate) fn validate_header_edits(path: &str, edits: &HeaderEdits, findings: &mut Findings) {
    let HeaderEdits { set, add, remove } = edits;
    let count = edit_count(edits);
    if count > MAX_EDITS {
        findings.add(path, TOO_LARGE, format!("too many header changes: {count}; the limit is {MAX_EDITS}"));
    }
    for (kind, values) in [("set", set), ("add", add)] {
        for (name, value) in values {
            validate_header(&format!("{path}.{kind}.{name}"), name, value, findings);
        }
    }
    for (index, name) in remove.iter().enumerate() {
        let path = format!("{path}.remove[{index}]");
        validate_header_name(&path, &name.replace('*', "_"), findings);
        if name.matches('*').count() > 1 {
            findings
                .add(&path, WRONG_VALUE, format!("`{name}` has more than one `*`"))
                .help("write one pattern for each start, such as \"x-internal-*\"");
        } else if name.contains(".*") || name.contains(['^', '$', '|']) {
            findings
                .add(
                    &path,
                    WRONG_VALUE,
                    format!("`{name}` looks like a regular expression, but would be matched literally"),
                )
                .help("write `*` for any text, as in \"x-internal-*\"");
        }
    }
}

pub(in crate::validate) fn validate_header(path: &str, name: &str, value: &str, findings: &mut Findings) {
    validate_header_name(path, name, findings);
    let is_line = value.bytes().all(|b| matches!(b, b'\t' | b' '..=b'~'));
    if !is_line {
        let message = format!("the value of `{name}` must be a single line of ASCII");
        findings
            .add(path, WRONG_VALUE, message)
            .help("line breaks and control characters could start a new header");
    } else if value.trim_ascii() != value {
        findings.add(
            path,
            WRONG_VALUE,
            format!("the value of `{name}` has leading or trailing whitespace, which would not be sent"),
        );
    } else if value.len() > MAX_VALUE_BYTES {
        let message =
            format!("the value of `{name}` is {} bytes long; the limit is {MAX_VALUE_BYTES}", value.len());
        findings.add(path, TOO_LARGE, message);
    }
}

fn validate_header_name(path: &str, name: &str, findings: &mut Findings) {
    if !is_header_name(name) {
        findings.add(path, WRONG_VALUE, invalid_header_name(name));
    } else if PROTECTED_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
        findings.add(path, CONTRADICTION, format!("the `{name}` header cannot be changed")).help(match name
            .eq_ignore_ascii_case("host")
        {
            true => "set `upstream.host` on the app or the pool, or `host` in a health check",
            false => "the proxy sets framing and hop-by-hop headers itself",
        });
    }
}
