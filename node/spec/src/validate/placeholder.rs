//! Finds placeholders in an app spec that the proxy would not expand, and would send as literal text.
//!
//! Braces count as a placeholder only if they enclose a name, so JSON such as `{"a":1}` is plain text.

use super::{Findings, Violation};
use crate::{
    Access, AppSpec, CLAIM_PLACEHOLDER_PREFIX, CLIENT_CERT_PLACEHOLDERS, CONNECTION_PLACEHOLDERS,
    HeaderEdits, REQUEST_PLACEHOLDERS, decode::similarity, diagnostic::UNKNOWN_NAME,
};

/// Maps the placeholders allowed in the spec's header values, such as `{request_id}`, to the equivalent variable names
/// of nginx, Caddy and HAProxy.
const SYNONYMS: [(&str, &[&str]); 12] = [
    ("{request_id}", &["unique_id", "uuid"]),
    ("{tls_version}", &["ssl_protocol", "ssl_fc_protocol"]),
    ("{tls_cipher}", &["ssl_cipher", "ssl_fc_cipher"]),
    ("{tls_sni}", &["ssl_server_name", "ssl_fc_sni"]),
    ("{client_cert_subject}", &["ssl_client_s_dn", "tls_client_subject", "ssl_c_s_dn"]),
    ("{client_cert_san}", &["downstream_peer_uri_san"]),
    ("{client_cert_fingerprint}", &["ssl_client_fingerprint", "tls_client_fingerprint"]),
    (
        "{client_ip}",
        &["remote_addr", "remote_host", "remote_ip", "remote", "src", "proxy_add_x_forwarded_for"],
    ),
    ("{host}", &["http_host", "hostname", "server_name", "hostport"]),
    ("{method}", &["request_method"]),
    ("{path}", &["uri", "request_uri", "document_uri", "url"]),
    ("{scheme}", &["proto", "protocol"]),
];

/// The kind of route setting that a string appears in, which determines whether placeholders such as `{client_ip}` are
/// expanded in it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TextContext {
    /// The text being validated is a request header value, in which the placeholders in [`REQUEST_PLACEHOLDERS`] are
    /// expanded.
    RequestHeader,
    /// The text being validated is a response header value, in which placeholders are not expanded. Using the name of a
    /// known placeholder is an error. Other text in braces is allowed, because URI templates such as `</users/{id}>`
    /// are common in response headers.
    ResponseHeader,
    /// The text being validated is a URL path, in which no placeholders are expanded.
    Path,
    /// The replacement text of a path rewrite, in which capture groups of `rewrite.regex` are expanded.
    Replacement,
}

/// Returns a validation error for each placeholder (such as `{name}`) in an app spec that the proxy does not expand.
/// [`validate`](super::validate) rejects a new spec with such placeholders. A spec that an earlier release has stored
/// keeps serving, and the proxy sends the placeholders as literal text.
pub fn unknown_placeholders(spec: &AppSpec) -> Vec<Violation> {
    let mut findings = Findings::default();
    validate(spec, &mut findings);
    findings.into()
}

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    let all = &spec.response_headers;
    let mut headers = vec![
        ("response_headers.set".to_owned(), &all.set, TextContext::ResponseHeader),
        ("response_headers.add".to_owned(), &all.add, TextContext::ResponseHeader),
    ];
    let provides_claims = |access: &Access| access.jwt.is_some() || access.oidc.is_some();
    let has_claims = spec.access_tables().any(|(_, access)| provides_claims(access));
    for (path, value) in values("request_headers", &spec.request_headers) {
        check_request_header(&path, value, has_claims, findings);
    }
    for (table, access) in spec.access_tables() {
        let Some(forward) = &access.forward else { continue };
        check(&format!("{table}.forward.path"), &forward.path, TextContext::Path, findings);
        let has_claims = provides_claims(access) || access.inherit && provides_claims(&spec.access);
        for (path, value) in values(&format!("{table}.forward.request_headers"), &forward.request_headers) {
            check_request_header(&path, value, has_claims, findings);
        }
    }
    for (index, route) in spec.route.iter().enumerate() {
        let at = |field: &str| format!("route[{index}].{field}");
        let has_claims =
            provides_claims(&route.access) || route.access.inherit && provides_claims(&spec.access);
        for (path, value) in values(&at("request_headers"), &route.request_headers) {
            check_request_header(&path, &route.without_groups(value), has_claims, findings);
        }
        if let Some(path) = route.redirect.as_ref().and_then(|redirect| redirect.path.as_ref()) {
            check(&at("redirect.path"), &route.without_groups(path), TextContext::Path, findings);
        }
        headers.extend([
            (at("response_headers.set"), &route.response_headers.set, TextContext::ResponseHeader),
            (at("response_headers.add"), &route.response_headers.add, TextContext::ResponseHeader),
        ]);
        headers.extend(
            route
                .respond
                .iter()
                .map(|respond| (at("respond.headers"), &respond.headers, TextContext::ResponseHeader)),
        );
        for (field, text) in [
            ("rewrite.strip_prefix", route.rewrite.strip_prefix.as_ref()),
            ("rewrite.add_prefix", route.rewrite.add_prefix.as_ref()),
        ] {
            check(&at(field), text.map_or("", String::as_str), TextContext::Path, findings);
        }
        if let Some(pattern) = &route.rewrite.regex {
            check(&at("rewrite.replace"), &route.rewrite.replace, TextContext::Replacement, findings);
            check_groups(&at("rewrite.replace"), pattern, &route.rewrite.replace, findings);
        }
    }
    for (path, values, context) in headers {
        for (name, value) in values {
            check(&format!("{path}.{name}"), value, context, findings);
        }
    }
}

/// Returns the header values that a spec's header edits set or add, each with its field path in the spec.
fn values<'a>(path: &str, edits: &'a HeaderEdits) -> Vec<(String, &'a str)> {
    let all = [("set", &edits.set), ("add", &edits.add)].into_iter();
    all.flat_map(|(kind, values)| {
        values.iter().map(move |(name, value)| (format!("{path}.{kind}.{name}"), value.as_str()))
    })
    .collect()
}

fn check_request_header(path: &str, value: &str, has_claims: bool, findings: &mut Findings) {
    if value.contains(CLAIM_PLACEHOLDER_PREFIX) && !has_claims {
        findings
            .add(
                path,
                UNKNOWN_NAME,
                "claims come from a JWT or a login, but no `access.jwt` or `access.oidc` applies here",
            )
            .help("add one of them to the app or the route");
    }
    check(path, value, TextContext::RequestHeader, findings);
}

fn check(path: &str, text: &str, context: TextContext, findings: &mut Findings) {
    let braced = crate::find_placeholders(text).filter_map(|(at, written)| {
        let name = &written[1..written.len() - 1];
        let is_known = lookup_placeholder(name).is_some();
        let is_reported = match context {
            // `variables` finds these.
            _ if text[..at].ends_with('$') => false,
            TextContext::RequestHeader if written.starts_with(CLAIM_PLACEHOLDER_PREFIX) => false,
            TextContext::RequestHeader => {
                !placeholders().any(|placeholder| placeholder == written) && (is_known || is_name(name))
            }
            TextContext::ResponseHeader => is_known,
            TextContext::Path | TextContext::Replacement => is_known || is_name(name),
        };
        is_reported.then_some((written, name))
    });
    let variables = variables(text).filter(|(written, name)| match context {
        TextContext::Replacement => false,
        // In a sentence, `$5` is a price.
        _ if is_group_number(name) => !text.contains(' '),
        TextContext::RequestHeader | TextContext::Path => {
            lookup_placeholder(name).is_some() || written.ends_with('}') || is_nginx_name(name)
        }
        TextContext::ResponseHeader => lookup_placeholder(name).is_some(),
    });
    for (written, name) in braced.chain(variables) {
        let (message, help) = match context {
            _ if is_group_number(name) => (
                format!("`{written}` refers to a capture group, which does not exist here"),
                "groups of `match.path_regex` expand in `redirect.path` and `request_headers`, and those of `rewrite.regex` in `rewrite.replace`".to_owned(),
            ),
            TextContext::RequestHeader => (
                format!("unknown placeholder `{written}`"),
                format!(
                    "did you mean `{}`? The placeholders are {}",
                    nearest(name),
                    placeholders().collect::<Vec<_>>().join(", ")
                ),
            ),
            TextContext::ResponseHeader | TextContext::Path | TextContext::Replacement => (
                format!("the placeholder `{written}` is not expanded here"),
                format!("placeholders such as `{}` work only in `request_headers`", nearest(name)),
            ),
        };
        findings.add(path, UNKNOWN_NAME, message).help(&help);
    }
}

/// Checks that every capture group referenced in a path rewrite's replacement exists in its regular expression. A
/// missing group would expand to the empty string.
fn check_groups(path: &str, pattern: &str, replacement: &str, findings: &mut Findings) {
    if !replacement.contains('$') {
        return;
    }
    // An invalid pattern is reported by the checks of its route.
    let Ok(regex) = super::route::compile_pattern(pattern) else { return };
    let numbers = (0..regex.captures_len()).map(|number| number.to_string());
    let groups: Vec<String> = numbers.chain(regex.capture_names().flatten().map(str::to_owned)).collect();
    for (written, name) in
        variables(replacement).filter(|(_, name)| !groups.iter().any(|group| group == name))
    {
        let help = match groups.iter().rfind(|group| name.starts_with(*group)) {
            Some(group) => format!("did you mean `${{{group}}}{}`?", &name[group.len()..]),
            None => match groups[1..]
                .iter()
                .max_by(|a, b| similarity(name, a).total_cmp(&similarity(name, b)))
            {
                Some(group) => format!("did you mean `${group}`?"),
                None => "put a part of `regex` in parentheses to capture it, or write `$$` for a dollar sign"
                    .to_owned(),
            },
        };
        findings.add(path, UNKNOWN_NAME, format!("`regex` captures no group `{written}`")).help(&help);
    }
}

/// Returns each `$name` and `${name}` variable in a text, as (source text, name). `$$` is an escaped dollar sign.
fn variables(mut text: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::from_fn(move || {
        loop {
            let start = &text[text.find('$')?..];
            let rest = &start[1..];
            let (name, len) = match rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
                Some((name, _)) => (name, name.len() + 3),
                None if rest.starts_with('$') => ("", 2),
                None => {
                    let end =
                        rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
                    (&rest[..end], end + 1)
                }
            };
            text = &start[len..];
            // Password hashes look like `$6$salt$hash`.
            let is_hash = text.starts_with('$') && text[1..].starts_with(char::is_alphabetic);
            if !(name.is_empty() || is_hash && is_group_number(name)) {
                return Some((&start[..len], name));
            }
        }
    })
}

/// Whether the text between braces is a placeholder name, as opposed to JSON, a GUID or a tag such as `{SHA}`.
fn is_name(text: &str) -> bool {
    let is_guid = text.len() == 36 && text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
        && !is_guid
}

/// Whether a name looks like that of an nginx variable, such as `http_upgrade`: lower case with an underscore. The
/// OData query parameter `$filter`, for example, does not match.
fn is_nginx_name(name: &str) -> bool {
    name.contains('_') && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

fn is_group_number(name: &str) -> bool {
    matches!(name.as_bytes(), [b'1'..=b'9'])
}

/// Maps a variable name found in a configured header value to the matching Flotilla placeholder, such as `{client_ip}`.
/// Ignores case, and accepts the variable names of other proxies.
fn lookup_placeholder(name: &str) -> Option<&'static str> {
    let name = name.trim().to_ascii_lowercase().replace('-', "_");
    let found = SYNONYMS.iter().find(|(ours, others)| bare(ours) == name || others.contains(&name.as_str()));
    found.map(|(ours, _)| *ours)
}

fn nearest(name: &str) -> &'static str {
    // Caddy writes `{http.request.host}`.
    lookup_placeholder(name.rsplit('.').next().unwrap_or(name)).unwrap_or_else(|| {
        let score = |placeholder: &&str| similarity(name, bare(placeholder));
        placeholders().max_by(|a, b| score(a).total_cmp(&score(b))).expect("the list is not empty")
    })
}

fn placeholders() -> impl Iterator<Item = &'static str> {
    REQUEST_PLACEHOLDERS.into_iter().chain(CONNECTION_PLACEHOLDERS).chain(CLIENT_CERT_PLACEHOLDERS)
}

fn bare(placeholder: &str) -> &str {
    placeholder.trim_matches(['{', '}'])
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Asserts that validating a route yields one error whose help text contains `help`, or no error if `help` is
    /// empty.
    #[track_caller]
    fn check(mut route: Value, help: &str) {
        route["name"] = "r".into();
        let spec = json!({"name": "web", "listen": ["http:80"], "targets": ["a:1"], "route": [route]});
        // Stored specs are read this way, without validation.
        let spec = AppSpec::from_json(spec.to_string().as_bytes()).unwrap();
        let found = unknown_placeholders(&spec);
        assert_eq!(found.len(), usize::from(!help.is_empty()), "{route}: {found:?}");
        assert!(found.iter().all(|one| one.help.as_ref().unwrap().contains(help)), "{route}: {found:?}");
        assert_eq!(crate::validate(&spec), found, "{route}");
    }

    #[test]
    fn unknown_placeholders_in_request_headers_are_rejected_with_the_nearest_name() {
        for (value, help) in [
            ("{client_ip} {scheme}://{host}{path} {method}", ""),
            (r#"{"ip":"{client_ip}","tags":{}}"#, ""),
            ("{ a = 1 } {1,2} {SHA}x {d9428888-122b-11e1-b85c-61cd3cbb3210}", ""),
            ("$2y$05$abc", ""),
            ("$6$salt$hash", ""),
            ("costs $5", ""),
            ("{remote_addr}", "mean `{client_ip}`"),
            ("for={clientip}", "mean `{client_ip}`"),
            ("{client_cert_subject} {client_cert_san} {client_cert_fingerprint}", ""),
            ("$ssl_client_s_dn", "mean `{client_cert_subject}`"),
            ("{HOST}", "mean `{host}`"),
            ("{http.request.uri}", "mean `{path}`"),
            (r#"{"at":"{shceme}"}"#, "mean `{scheme}`"),
            ("$remote_addr", "mean `{client_ip}`"),
            ("${host}", "mean `{host}`"),
            ("$1", "those of `rewrite.regex` in `rewrite.replace`"),
        ] {
            check(json!({"request_headers": {"set": {"x": value}}}), help);
        }
    }

    #[test]
    fn placeholders_are_rejected_where_nothing_is_expanded() {
        let elsewhere = "only in `request_headers`";
        check(json!({"response_headers": {"add": {"link": "</users/{id}>"}}}), "");
        check(json!({"response_headers": {"add": {"x": "{client_ip}"}}}), elsewhere);
        check(json!({"respond": {"status": 302, "headers": {"location": "https://$host/"}}}), elsewhere);
        check(json!({"redirect": {"path": "/odata/$metadata"}}), "");
        check(json!({"redirect": {"path": "/new{path}"}}), elsewhere);
        check(json!({"redirect": {"path": "/new/$1"}}), "those of `rewrite.regex` in `rewrite.replace`");
        check(json!({"rewrite": {"add_prefix": "/{tenant}"}}), elsewhere);
        check(json!({"access": {"forward": {"targets": ["a:1"], "path": "/?rd=$request_uri"}}}), elsewhere);
    }

    #[test]
    fn a_replacement_names_only_groups_that_exist() {
        for (regex, replace, help) in [
            ("^/(a)(?<rest>.*)", "/$0/$1$2/${rest}x/$$3", ""),
            ("^/old", "/new/$1", "parentheses"),
            ("^/(a)", "/$2", "mean `$1`"),
            ("^/(a)", "/$1_x", "mean `${1}_x`"),
            ("^/(?<user>a)", "/$usr", "mean `$user`"),
            ("^/(a)", "/{path}", "only in `request_headers`"),
        ] {
            check(json!({"rewrite": {"regex": regex, "replace": replace}}), help);
        }
    }
}
