//! Finds placeholders in an app spec that the proxy would not expand, and would send as literal text.
//!
//! Braces count as a placeholder only if they enclose a name, so JSON such as `{"a":1}` is plain text.

use std::collections::BTreeMap;

use super::Findings;
use crate::{
    Access, AppSpec, ErrorPage, Files, ForwardAuth, ResponseRule, Route,
    decode::similarity,
    diagnostic::UNKNOWN_NAME,
    template::{self, Part, Placeholder},
};

/// The variables of nginx's `log_format`.
const LOG_SYNONYMS: [(&str, &[&str]); 13] = [
    ("{method} {uri} {protocol}", &["request"]),
    ("{sent}", &["body_bytes_sent", "bytes_sent"]),
    ("{received}", &["request_length"]),
    ("{user}", &["remote_user", "user"]),
    ("{time}", &["time_iso8601"]),
    ("{time_local}", &["time_local"]),
    ("{duration_s}", &["request_time", "duration"]),
    ("{upstream_connect_s}", &["upstream_connect_time", "upstream_connect"]),
    ("{upstream_header_s}", &["upstream_header_time", "upstream_header"]),
    ("{upstream_response_s}", &["upstream_response_time", "upstream_response"]),
    ("{target}", &["upstream_addr"]),
    ("{cache}", &["upstream_cache_status"]),
    ("{connection} or {connection_requests}", &["connection", "connection_requests"]),
];

/// Names of nginx, Caddy and HAProxy that are rejected wherever they are written as a variable. Another one here would
/// reject specs that released versions accept.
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

/// Where a text stands, which determines how it is expanded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Context {
    RequestHeader,
    /// Unknown names in braces are allowed, because URI templates such as `</users/{id}>` are common here.
    ResponseHeader,
    Redirect,
    /// `rewrite.add_prefix`.
    Prefix,
    /// `rewrite.replace`, in which `$` refers to the groups of `rewrite.regex`.
    Replacement,
    /// A value in a setting that has always had placeholders.
    Value,
    /// A path in which nothing is expanded.
    Literal,
}

/// A text of a spec in which a user may expect placeholders.
pub(crate) struct Text<'a> {
    pub(crate) path: String,
    pub(crate) text: &'a str,
    pub(crate) context: Context,
    /// The route whose path regex `$1` refers to.
    groups_of: Option<&'a Route>,
    has_claims: bool,
}

impl Text<'_> {
    pub(crate) fn parts(&self) -> Vec<Part> {
        let pattern = self
            .groups_of
            .and_then(|route| route.matches.path_regex.as_ref())
            .filter(|_| self.text.contains('$'));
        template::parse(self.text, pattern.and_then(|pattern| super::compile_pattern(pattern).ok()).as_ref())
    }
}

pub(super) fn validate(spec: &AppSpec, findings: &mut Findings) {
    for text in texts(spec) {
        check_names(
            &text.path,
            &text.groups_of.map_or(text.text.into(), |route| route.without_groups(text.text)),
            text.context,
            findings,
        );
        if text.context != Context::Literal {
            check_uses(&text, findings);
        }
    }
    for (index, Route { rewrite, .. }) in spec.route.iter().enumerate() {
        if let Some(pattern) = &rewrite.regex {
            check_groups(&format!("route[{index}].rewrite.replace"), pattern, &rewrite.replace, findings);
        }
    }
}

/// Returns the texts that have braces, a `$` or a `#`.
pub(crate) fn texts(spec: &AppSpec) -> Vec<Text<'_>> {
    let provides_claims = |access: &Access| access.jwt.is_some() || access.oidc.is_some();
    let claims_after =
        |access: &Access| provides_claims(access) || access.inherit && provides_claims(&spec.access);
    let has_claims = spec.access_tables().any(|(_, access)| provides_claims(access));
    let mut list = List { texts: Vec::new(), table: String::new(), groups_of: None, has_claims };
    let (requests, responses) = (&spec.request_headers, &spec.response_headers);
    list.edits("request_headers", [&requests.set, &requests.add], Context::RequestHeader);
    list.edits("response_headers", [&responses.set, &responses.add], Context::ResponseHeader);
    list.rules(&spec.response_rule);
    list.add(
        "cache.key.template",
        spec.cache.as_ref().map_or("", |cache| cache.key.template()),
        Context::Value,
    );
    for (table, access) in spec.access_tables() {
        let Some(ForwardAuth { path, request_headers: edits, .. }) = &access.forward else { continue };
        (list.table, list.has_claims) = (format!("{table}.forward."), claims_after(access));
        list.add("path", path, Context::Literal);
        list.edits("request_headers", [&edits.set, &edits.add], Context::RequestHeader);
    }
    for (index, route) in spec.route.iter().enumerate() {
        let Route { request_headers: requests, response_headers: responses, rewrite, .. } = route;
        (list.table, list.has_claims) = (format!("route[{index}]."), claims_after(&route.access));
        list.groups_of = Some(route);
        list.edits("request_headers", [&requests.set, &requests.add], Context::RequestHeader);
        list.edits("response_headers", [&responses.set, &responses.add], Context::ResponseHeader);
        list.edits("rewrite.query", [&rewrite.query.set, &rewrite.query.add], Context::Value);
        list.rules(&route.response_rule);
        for (name, value) in route.respond.iter().flat_map(|respond| &respond.headers) {
            list.add(&format!("respond.headers.{name}"), value, Context::ResponseHeader);
        }
        let redirect = route.redirect.as_ref().and_then(|redirect| redirect.path.as_deref());
        list.add("redirect.path", redirect.unwrap_or_default(), Context::Redirect);
        list.groups_of = None;
        list.add(
            "rewrite.strip_prefix",
            rewrite.strip_prefix.as_deref().unwrap_or_default(),
            Context::Literal,
        );
        list.add("rewrite.add_prefix", rewrite.add_prefix.as_deref().unwrap_or_default(), Context::Prefix);
        list.add(
            "rewrite.replace",
            if rewrite.regex.is_some() { &rewrite.replace } else { "" },
            Context::Replacement,
        );
        list.add(
            "cache.key.template",
            route.cache.resolve(None).map_or("", |cache| cache.key.template()),
            Context::Value,
        );
        if let Some(Files { root, spa, not_found, index, .. }) = &route.files {
            for (field, path) in [("files.root", root), ("files.spa", spa), ("files.not_found", not_found)] {
                list.add(field, path.as_deref().unwrap_or_default(), Context::Literal);
            }
            for (at, name) in index.iter().flatten().enumerate() {
                list.add(&format!("files.index[{at}]"), name, Context::Literal);
            }
        }
    }
    list.texts
}

struct List<'a> {
    texts: Vec<Text<'a>>,
    table: String,
    groups_of: Option<&'a Route>,
    has_claims: bool,
}

impl<'a> List<'a> {
    fn add(&mut self, field: &str, text: &'a str, context: Context) {
        if text.contains(['{', '$', '#']) {
            let Self { groups_of, has_claims, .. } = *self;
            self.texts.push(Text {
                path: format!("{}{field}", self.table),
                text,
                context,
                groups_of,
                has_claims,
            });
        }
    }

    fn edits(&mut self, field: &str, values: [&'a BTreeMap<String, String>; 2], context: Context) {
        for (kind, values) in ["set", "add"].into_iter().zip(values) {
            values
                .iter()
                .for_each(|(name, value)| self.add(&format!("{field}.{kind}.{name}"), value, context));
        }
    }

    fn rules(&mut self, rules: &'a [ResponseRule]) {
        for (index, rule) in rules.iter().enumerate() {
            self.edits(&format!("response_rule[{index}]"), [&rule.set, &rule.add], Context::ResponseHeader);
        }
    }
}

fn check_uses(text: &Text<'_>, findings: &mut Findings) {
    let (path, parts) = (&text.path, text.parts());
    let has = |test: fn(&Placeholder) -> bool| {
        parts.iter().any(|part| matches!(part, Part::Placeholder(one) if test(one)))
    };
    if !text.has_claims && has(|one| matches!(one, Placeholder::Claim(_))) {
        findings
            .add(
                path,
                UNKNOWN_NAME,
                "claims come from a JWT or a login, but no `access.jwt` or `access.oidc` applies here",
            )
            .help("add one of them to the app or the route");
    }
    if matches!(text.context, Context::Prefix | Context::Replacement) && has(Placeholder::is_url_text) {
        findings
            .add(path, UNKNOWN_NAME, "a placeholder in a rewrite must be one segment of a path")
            .help("use the groups of `rewrite.regex` for the path, and `rewrite.query` for the query");
    }
    let is_location =
        text.context == Context::ResponseHeader && path.to_ascii_lowercase().ends_with(".location");
    if is_location && has_open_authority(&parts) {
        findings
            .add(path, UNKNOWN_NAME, "a client could choose the site of this URL")
            .help("end the host with `/`, `{uri}` or `{path}` before other placeholders");
    }
}

/// Whether a client's text can become a part of a URL's scheme or host, other than as the host of its request.
fn has_open_authority(parts: &[Part]) -> bool {
    use Placeholder::{Host, Path, Port, Scheme, TlsSni, Uri};
    for part in parts {
        match part {
            Part::Text(text) if text.replacen("//", "", 1).contains(['/', '?', '#']) => return false,
            Part::Placeholder(Uri | Path) => return false,
            Part::Text(_) | Part::Placeholder(Scheme | Host | Port | TlsSni) => {}
            Part::Placeholder(_) | Part::Group(_) => return true,
        }
    }
    false
}

/// Warns about the bodies whose braces are sent as written, although they name a placeholder.
pub(crate) fn warnings(spec: &AppSpec) -> impl Iterator<Item = String> {
    bodies(spec).into_iter().filter_map(|(path, body)| {
        // `${host}` is JavaScript.
        let (_, written) = crate::find_placeholders(body)
            .find(|(at, written)| !body[..*at].ends_with('$') && Placeholder::parse(written).is_some())?;
        Some(format!("`{path}` is sent as written: `{written}` is not expanded in a body"))
    })
}

fn bodies(spec: &AppSpec) -> Vec<(String, &str)> {
    fn of_pages<'a>(table: &str, pages: &'a [ErrorPage]) -> Vec<(String, &'a str)> {
        let pages = pages.iter().enumerate();
        pages.map(|(at, page)| (format!("{table}error_page[{at}].body"), page.body.as_str())).collect()
    }
    let mut bodies = of_pages("", &spec.error_page);
    for (index, route) in spec.route.iter().enumerate() {
        let table = format!("route[{index}].");
        bodies.extend(
            route.respond.iter().map(|respond| (format!("{table}respond.body"), respond.body.as_str())),
        );
        bodies.extend(of_pages(&table, route.error_page.as_deref().unwrap_or_default()));
    }
    bodies
}

pub(super) fn validate_log_template(path: &str, template: &str, findings: &mut Findings) {
    let braced = crate::find_placeholders(template).map(|(_, written)| (written, bare(written)));
    let unknown =
        braced.filter(|(written, name)| is_name(name) && template::LogPart::parse(written).is_none());
    let variables =
        variables(template).filter(|(_, name)| name.starts_with(|c: char| c.is_ascii_lowercase()));
    for (written, name) in unknown.chain(variables) {
        let of_logs = LOG_SYNONYMS
            .iter()
            .find(|(_, others)| others.contains(&name))
            .map(|(ours, _)| (*ours).to_owned());
        let field = crate::LogField::parse(name).map(|field| format!("{{{}}}", field.name()));
        let help = format!(
            "did you mean `{}`? The manual's page on logs lists all",
            of_logs.or(field).unwrap_or_else(|| nearest(name))
        );
        findings.add(path, UNKNOWN_NAME, format!("unknown placeholder `{written}`")).help(&help);
    }
}

fn check_names(path: &str, text: &str, context: Context, findings: &mut Findings) {
    let braced = crate::find_placeholders(text).filter_map(|(at, written)| {
        let name = &written[1..written.len() - 1];
        let is_known = lookup_placeholder(name).is_some();
        let is_reported = match context {
            // `variables` finds these.
            _ if text[..at].ends_with('$') => false,
            Context::Literal => is_known || is_name(name),
            _ if Placeholder::parse(written).is_some() => false,
            Context::ResponseHeader => is_known,
            Context::RequestHeader
            | Context::Redirect
            | Context::Prefix
            | Context::Replacement
            | Context::Value => is_known || is_name(name),
        };
        is_reported.then_some((written, name))
    });
    let variables = variables(text).filter(|(written, name)| match context {
        Context::Replacement => false,
        // In a sentence, `$5` is a price.
        _ if is_group_number(name) => !text.contains(' '),
        Context::RequestHeader | Context::Redirect | Context::Prefix | Context::Value | Context::Literal => {
            lookup_placeholder(name).is_some() || written.ends_with('}') || is_nginx_name(name)
        }
        Context::ResponseHeader => lookup_placeholder(name).is_some(),
    });
    for (written, name) in braced.chain(variables) {
        let (message, help) = match context {
            _ if is_group_number(name) => (
                format!("`{written}` refers to a capture group, which does not exist here"),
                "groups of `match.path_regex` expand in a route's headers, redirect and query, and those of `rewrite.regex` in `rewrite.replace`".to_owned(),
            ),
            Context::Literal => (
                format!("the placeholder `{written}` is not expanded here"),
                format!("placeholders such as `{}` work in headers, redirects, `add_prefix` and `replace`", nearest(name)),
            ),
            Context::RequestHeader | Context::ResponseHeader | Context::Redirect | Context::Prefix | Context::Replacement | Context::Value => (
                format!("unknown placeholder `{written}`"),
                format!(
                    "did you mean `{}`? The placeholders are {}, {{header.NAME}}, {{cookie.NAME}} and {{claim.NAME}}",
                    nearest(name),
                    placeholders().collect::<Vec<_>>().join(", ")
                ),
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

fn nearest(name: &str) -> String {
    // Caddy writes `{http.request.host}`.
    let last = name.rsplit('.').next().unwrap_or(name);
    let named = match last {
        "request_uri" | "url" => Some("{uri}"),
        "uri" if last != name => Some("{uri}"),
        "args" | "query_string" => Some("{query}"),
        "server_protocol" | "protocol" => Some("{protocol}"),
        "server_port" => Some("{port}"),
        _ => lookup_placeholder(last),
    };
    match (named, name.split_once('_')) {
        (Some(placeholder), _) => placeholder.to_owned(),
        (None, Some(("http", header))) => format!("{{header.{}}}", header.replace('_', "-")),
        (None, Some(("cookie", cookie))) => format!("{{cookie.{cookie}}}"),
        (None, _) => {
            let score = |placeholder: &&str| similarity(name, bare(placeholder));
            placeholders()
                .max_by(|a, b| score(a).total_cmp(&score(b)))
                .expect("the list is not empty")
                .to_owned()
        }
    }
}

fn placeholders() -> impl Iterator<Item = &'static str> {
    template::NAMES.into_iter().map(|(name, _)| name)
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
        let mut findings = Findings::default();
        validate(&spec, &mut findings);
        let found = Vec::from(findings);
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
            ("{http.request.uri}", "mean `{uri}`"),
            ("{uri}?{query} {protocol} {port} {header.X-A} {cookie.a}", ""),
            ("$uri", "mean `{path}`"),
            ("$request_uri", "mean `{uri}`"),
            ("$http_x_real_ip", "mean `{header.x-real-ip}`"),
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
        let elsewhere = "work in headers";
        check(json!({"rewrite": {"strip_prefix": "/{host}"}}), elsewhere);
        check(json!({"access": {"forward": {"targets": ["a:1"], "path": "/?rd=$request_uri"}}}), elsewhere);
        check(json!({"files": {"root": "/srv/{host}"}}), elsewhere);
        check(json!({"files": {"root": "/srv", "spa": "/{host}/index.html"}}), elsewhere);
    }

    #[test]
    fn a_placeholder_in_a_body_gets_a_warning() {
        for (body, expected) in [("{client_ip}", 3), ("${host} {id} a { color: red }", 0)] {
            let pages = json!([{"body": body}]);
            let route = json!({"respond": {"status": 200, "body": body}, "error_page": pages});
            let spec = json!({"name": "web", "listen": ["http:80"], "error_page": pages, "route": [route]});
            let spec = AppSpec::from_json(spec.to_string().as_bytes()).unwrap();
            assert_eq!(warnings(&spec).count(), expected, "{body}");
        }
    }

    #[test]
    fn responses_redirects_and_rewrites_have_the_same_placeholders() {
        check(json!({"response_headers": {"add": {"link": "</users/{id}>"}}}), "");
        check(json!({"response_headers": {"add": {"x": "{client_ip}"}}}), "");
        check(json!({"response_rule": [{"add": {"x": "{claim.sub}"}}]}), "add one of them");
        check(
            json!({"respond": {"status": 302, "headers": {"location": "https://$host/"}}}),
            "mean `{host}`",
        );
        check(json!({"redirect": {"path": "/odata/$metadata"}}), "");
        check(json!({"redirect": {"path": "{uri}#{cookie.a}"}}), "");
        check(json!({"redirect": {"path": "/new/$1"}}), "those of `rewrite.regex` in `rewrite.replace`");
        check(json!({"rewrite": {"add_prefix": "/{host}"}}), "");
        check(json!({"rewrite": {"add_prefix": "/{tenant}"}}), "did you mean");
        check(json!({"rewrite": {"query": {"set": {"a": "{remote_addr}"}}}}), "mean `{client_ip}`");
    }

    #[test]
    fn no_text_of_a_client_may_reach_the_host_of_a_location() {
        for (location, help) in [
            ("{scheme}://{host}{uri}", ""),
            ("https://a.test/{header.b}", ""),
            ("/login?next={uri}", ""),
            ("https://a.test{header.b}", "end the host"),
            ("//{cookie.site}/", "end the host"),
            ("{header.referer}", "end the host"),
        ] {
            check(json!({"respond": {"status": 302, "headers": {"Location": location}}}), help);
        }
    }

    #[test]
    fn a_replacement_names_only_groups_that_exist() {
        for (regex, replace, help) in [
            ("^/(a)(?<rest>.*)", "/$0/$1$2/${rest}x/$$3", ""),
            ("^/old", "/new/$1", "parentheses"),
            ("^/(a)", "/$2", "mean `$1`"),
            ("^/(a)", "/$1_x", "mean `${1}_x`"),
            ("^/(?<user>a)", "/$usr", "mean `$user`"),
            ("^/(a)", "/{path}", "use the groups"),
            ("^/(?<host>a)", "/{host}/${host}", ""),
        ] {
            check(json!({"rewrite": {"regex": regex, "replace": replace}}), help);
        }
    }
}
