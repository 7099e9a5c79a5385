//! Routes: their match conditions and actions.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Access, Cache, Compression, Cors, ErrorPage, Files, HashOn, Override, Retry, RouteLimits, RouteTimeouts,
    TextPart, split_at_groups, table::Table,
};

/// An HTTP route in an app spec. Its action is one of `pool` (forward to an upstream pool), `split` (weighted traffic
/// split), `respond`, `redirect` and `files`; without any of them, requests go to the pool named `default`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Route {
    /// Name in metrics and logs; default: route-1, route-2 and so on.
    ///
    /// See [`Route::label`].
    #[setting(example = r#""api""#)]
    pub name: String,
    /// Every condition that is set must be true; `*` is a wildcard only in hosts.
    #[setting(key = "match", table)]
    pub matches: Match,
    /// Pool for the requests; set only one of pool, split, respond, redirect, files; default: app.targets.
    #[setting(example = r#""canary""#)]
    pub pool: Option<String>,
    /// Pools with their weights.
    #[setting(example = "{ default = 95, canary = 5 }")]
    pub split: BTreeMap<String, u32>,
    /// A session stays in its pool of a split.
    #[setting(example = r#""cookie:session""#)]
    pub sticky: Option<HashOn>,
    /// Direct response, without contacting a target.
    #[setting(table)]
    pub respond: Option<Respond>,
    /// Parts that are not set are taken from the request.
    #[setting(table)]
    pub redirect: Option<Redirect>,
    /// Time for a whole request; default: timeouts.request.
    #[setting(inherit = Replaces, example = r#""5s""#)]
    pub timeout: Option<Duration>,
    /// Changes the path before the request goes to a target.
    #[setting(table, inherit = Replaces)]
    pub rewrite: Rewrite,
    /// Headers of requests to targets; values may have placeholders such as {client_ip}, {uri}, {header.NAME} and $1.
    #[setting(table, inherit = Adds)]
    pub request_headers: HeaderEdits,
    /// Headers of responses from targets.
    #[setting(table, inherit = Adds)]
    pub response_headers: HeaderEdits,
    /// Send copies of requests to another pool and discard its responses.
    #[setting(table, inherit = Replaces)]
    pub mirror: Option<Mirror>,
    /// `true`: CONNECT requests open a tunnel to the target (HTTP/1.1 only).
    pub connect: bool,
    /// Applies in addition to the app's.
    #[setting(table, inherit = Adds, same_as = "access")]
    pub access: Access,
    /// Per node.
    #[setting(table)]
    pub limits: RouteLimits,
    /// Timeouts that are not set here are the app's; 0s = off.
    #[setting(table, inherit = ReplacesFields)]
    pub timeouts: RouteTimeouts,
    /// Merges with the app's table.
    #[setting(table, inherit = Merges, same_as = "retry")]
    pub retry: Option<Retry>,
    /// Merges with the app's table; false = off.
    #[setting(table, inherit = Merges, same_as = "cors")]
    pub cors: Override<Cors>,
    /// Merges with the app's table; false = off.
    #[setting(table, inherit = Merges, same_as = "cache")]
    pub cache: Override<Cache>,
    /// `true`: responses are the same for every user, so the cache may share them.
    #[setting(inherit = Replaces)]
    pub share_cache: bool,
    /// Merges with the app's table; false = off.
    #[setting(table, inherit = Merges, same_as = "compression")]
    pub compression: Override<Compression>,
    /// False = requests are neither written to the access log nor traced.
    #[setting(inherit = Replaces, example = "false")]
    pub log: Option<bool>,
    /// The filters of the app that apply; default: all that are enabled.
    #[setting(inherit = Replaces, example = r#"["guard"]"#)]
    pub filter: Option<Vec<String>>,
    /// `false`: the request body is discarded, and targets get an empty one.
    #[setting(default = true, inherit = Replaces)]
    pub forward_body: bool,
    /// Applied after the app's.
    #[setting(table, inherit = Adds, same_as = "response_rule")]
    pub response_rule: Vec<ResponseRule>,
    /// Replaces the app's pages; an empty list = none.
    #[setting(table, inherit = Replaces, same_as = "error_page")]
    pub error_page: Option<Vec<ErrorPage>>,
    /// Serve files from a directory or a bundle.
    #[setting(table)]
    pub files: Option<Files>,
    /// Later routes whose guards do not apply to the requests of this one.
    #[setting(example = r#"["admin"]"#)]
    pub exempt_from: Vec<String>,
}

impl Route {
    /// Returns the name that metrics and logs show for the route at `index`: its own, or `route-1` for the first, and so on.
    pub fn label(&self, index: usize) -> Cow<'_, str> {
        if self.name.is_empty() { format!("route-{}", index + 1).into() } else { self.name.as_str().into() }
    }

    /// Returns `text` without its `$` references to the capture groups of the route's path regex (`match.path_regex`).
    pub(crate) fn without_groups<'a>(&self, text: &'a str) -> Cow<'a, str> {
        let pattern = self.matches.path_regex.as_ref().filter(|_| text.contains('$'));
        let Some(Ok(pattern)) = pattern.map(|pattern| crate::validate::compile_pattern(pattern)) else {
            return text.into();
        };
        let literal = |part| match part {
            TextPart::Literal(text) => text,
            TextPart::Group(_) => "",
        };
        split_at_groups(text, &pattern).into_iter().map(literal).collect::<String>().into()
    }
}

/// Match conditions of a route. A request must meet all that are set; an empty match accepts every request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Match {
    /// Host names; `*.example.com` matches every name below example.com.
    #[setting(example = r#"["*.shop.example.com"]"#)]
    pub host: Vec<String>,
    /// The whole path.
    #[setting(example = r#""/cart""#)]
    pub path: Option<String>,
    /// Start of the path, in whole segments; one prefix or a list.
    #[setting(one_or_more, example = r#""/v1""#)]
    pub path_prefix: Vec<String>,
    /// Matches anywhere in the path unless it is anchored.
    ///
    /// It has the syntax of the `regex` crate, and works on bytes.
    #[setting(example = r#""^/item/[0-9]+$""#)]
    pub path_regex: Option<String>,
    /// Request methods.
    #[setting(example = r#"["GET"]"#)]
    pub methods: Vec<String>,
    /// Conditions on request headers: a value, { present }, { regex }.
    #[setting(example = r#"{ x-beta = "1", x-user = { present = true } }"#)]
    pub headers: BTreeMap<String, ValueMatch>,
    /// Query parameters, in the same forms as headers.
    ///
    /// They are compared both raw and decoded: `a b` also matches `a%20b` and `a+b`.
    #[setting(example = r#"{ page = { regex = "[0-9]+" } }"#)]
    pub query: BTreeMap<String, ValueMatch>,
    /// A CEL expression over request.* and source.ip.
    ///
    /// A request for which it cannot be evaluated does not match.
    #[setting(example = r#"'source.ip.startsWith("10.")'"#)]
    pub expr: Option<String>,
    /// The client's scheme, or the one that a trusted proxy reports.
    #[setting(example = r#""https""#, or = r#""http""#)]
    pub scheme: Option<Scheme>,
}

impl Match {
    /// Whether the expression may read the client's address.
    pub fn reads_address(&self) -> bool {
        self.expr.as_ref().is_some_and(|expr| expr.contains("source.ip"))
    }
}

/// Condition on a header or query parameter, written as the exact value or as a table with one of `exact`, `present`
/// and `regex`. If the name occurs several times, one match is enough.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ValueMatch {
    /// Matches if the value of the header or query parameter equals the given text.
    Exact(String),
    /// Matches on whether the request header or query parameter exists: `true` requires it to be present, and `false`
    /// absent.
    Present(bool),
    /// Matches if the value of the header or query parameter matches the given regular expression.
    Regex(String),
}

/// Request mirroring: sends copies of requests to another pool. Written as the name of the pool or a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Table)]
#[table(short_form)]
pub struct Mirror {
    /// Pool that gets the copies.
    #[setting(no_default, example = r#""shadow""#)]
    pub pool: String,
    /// Percentage of the requests to copy.
    #[setting(default = 100)]
    pub percent: u32,
    /// Requests with longer bodies are not copied.
    #[setting(default = 64 << 10)]
    pub max_body_size: u64,
}

/// A direct response, which the proxy sends without contacting a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Table)]
pub struct Respond {
    /// Status code.
    #[setting(no_default, example = "503")]
    pub status: u16,
    /// Response headers.
    #[setting(example = r#"{ retry-after = "60" }"#)]
    pub headers: BTreeMap<String, String>,
    /// Response body; text/plain unless headers has a content-type.
    pub body: String,
    /// `true`: close the connection without a response; the status is only logged.
    pub close: bool,
}

/// An HTTP redirect that a route responds with. URL components that are not set here are taken from the request,
/// including the query.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Redirect {
    /// Status code.
    #[setting(default = 302)]
    pub status: u16,
    /// Http or https.
    #[setting(example = r#""https""#)]
    pub scheme: Option<Scheme>,
    /// Host to redirect to.
    #[setting(example = r#""www.example.com""#)]
    pub host: Option<String>,
    /// Port to redirect to.
    #[setting(example = "443")]
    pub port: Option<u16>,
    /// Replaces the whole path, and the query if it has one; may have placeholders, $1 and a #fragment.
    #[setting(example = r#""/new""#)]
    pub path: Option<String>,
}

/// A URL scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    Http,
    Https,
}

/// A path rewrite: either strips a prefix of whole segments and then adds another prefix, or replaces a regex match.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Rewrite {
    /// Whole segments to remove from the start.
    #[setting(example = r#""/v1""#)]
    pub strip_prefix: Option<String>,
    /// Prefix to add after that.
    #[setting(example = r#""/internal""#)]
    pub add_prefix: Option<String>,
    /// The part of the path to replace.
    ///
    /// The query is kept.
    #[setting(example = r#""^/old/([a-z]+)""#)]
    pub regex: Option<String>,
    /// Replacement for regex; $1 is its first group.
    #[setting(example = r#""/new/$1""#)]
    pub replace: String,
    /// `true`: map the prefixes and upstream.host back in Location and Set-Cookie.
    pub reverse: bool,
    /// Changes to the query parameters.
    #[setting(table)]
    pub query: QueryEdits,
}

/// Names and values are plain text, which the proxy encodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct QueryEdits {
    /// Replaces parameters of the same name; values may have placeholders.
    #[setting(example = r#"{ lang = "{cookie.lang}" }"#)]
    pub set: BTreeMap<String, String>,
    /// Keeps parameters of the same name.
    #[setting(example = r#"{ via = "edge" }"#)]
    pub add: BTreeMap<String, String>,
    /// Names of parameters to remove; one `*` stands for any text.
    #[setting(example = r#"["utm_*"]"#)]
    pub remove: Vec<String>,
}

/// Header changes for the responses that meet all conditions that are set.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct ResponseRule {
    /// Status codes; default: any.
    #[setting(example = r#"["200-399"]"#)]
    pub status: Vec<(u16, u16)>,
    /// Media types; default: any, or none.
    #[setting(key = "type", example = r#"["text/html", "image/*"]"#)]
    pub types: Vec<String>,
    /// Replaces headers of the same name.
    #[setting(example = r#"{ cache-control = "max-age=3600" }"#)]
    pub set: BTreeMap<String, String>,
    /// Keeps headers of the same name.
    #[setting(example = r#"{ vary = "origin" }"#)]
    pub add: BTreeMap<String, String>,
    /// Names of headers to remove; one `*` stands for any text.
    #[setting(example = r#"["expires"]"#)]
    pub remove: Vec<String>,
}

impl ResponseRule {
    pub fn edits(&self) -> HeaderEdits {
        HeaderEdits { set: self.set.clone(), add: self.add.clone(), remove: self.remove.clone() }
    }
}

/// Header changes: `set` replaces headers of the same name, `add` keeps them. Placeholders such as `{client_ip}`
/// expand to the values of the client's request. A value `secret:NAME`
/// expands to that secret of the fleet.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct HeaderEdits {
    /// Replaces headers of the same name.
    #[setting(example = r#"{ x-tier = "web" }"#)]
    pub set: BTreeMap<String, String>,
    /// Keeps headers of the same name.
    #[setting(example = r#"{ via = "flotilla" }"#)]
    pub add: BTreeMap<String, String>,
    /// Names of headers to remove; one `*` stands for any text.
    #[setting(example = r#"["x-internal"]"#)]
    pub remove: Vec<String>,
}

/// Placeholders such as `{client_ip}` that can be used in configured request header values, and expand to properties of
/// the request.
pub const REQUEST_PLACEHOLDERS: [&str; 5] = ["{client_ip}", "{host}", "{method}", "{path}", "{scheme}"];
/// Header value placeholders for the verified mTLS client certificate. They expand to an empty string if there is no
/// such certificate.
pub const CLIENT_CERT_PLACEHOLDERS: [&str; 3] =
    ["{client_cert_subject}", "{client_cert_san}", "{client_cert_fingerprint}"];

/// Header value placeholders for the request id and for properties of the client's TLS session. The TLS placeholders
/// expand to an empty string without TLS.
pub const CONNECTION_PLACEHOLDERS: [&str; 4] = ["{request_id}", "{tls_version}", "{tls_cipher}", "{tls_sni}"];

/// The start of a header value placeholder for a claim of the verified JWT, such as `{claim.sub}`.
pub const CLAIM_PLACEHOLDER_PREFIX: &str = "{claim.";

/// Header changes for all responses of an app. A route's own changes are applied after these.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct ResponseHeaders {
    /// Max-age of the Strict-Transport-Security header; 0 = off.
    pub hsts: Duration,
    /// `true`: add includeSubDomains.
    pub hsts_subdomains: bool,
    /// `true`: add preload, which consents to browsers' preload lists.
    pub hsts_preload: bool,
    /// `true`: add security headers: nosniff, no cross-origin framing, a strict referrer policy.
    pub security: bool,
    /// Replaces headers of the same name.
    #[setting(example = r#"{ x-powered-by = "flotilla" }"#)]
    pub set: BTreeMap<String, String>,
    /// Keeps headers of the same name.
    #[setting(example = r#"{ vary = "origin" }"#)]
    pub add: BTreeMap<String, String>,
    /// Names of headers to remove; one `*` stands for any text.
    #[setting(example = r#"["server"]"#)]
    pub remove: Vec<String>,
}

/// Whether a listener redirects HTTP requests to HTTPS. The spec enables this with `true`, or with the port to redirect
/// to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum RedirectHttps {
    #[default]
    Off,
    /// Requests are redirected to HTTPS on the app's first port that terminates TLS.
    On,
    Port(u16),
}

impl Mirror {
    /// Creates settings that mirror all of a route's requests to the named pool, with the default body size limit.
    pub fn new(pool: impl Into<String>) -> Self {
        Self::with_defaults(pool.into())
    }
}

/// Returns each possible placeholder in `text` with its byte offset: the text from a `{` through the next `}`.
pub fn find_placeholders(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.match_indices('{').filter_map(move |(at, _)| Some((at, &text[at..=at + text[at..].find('}')?])))
}

/// Returns the name in a placeholder such as `{claim.sub}`.
pub fn claim_name(placeholder: &str) -> Option<&str> {
    placeholder.strip_circumfix(CLAIM_PLACEHOLDER_PREFIX, '}')
}

/// Whether a request header value has a placeholder that says who the client is: a claim, or a part of its certificate.
pub fn has_identity_placeholder(value: &str) -> bool {
    CLIENT_CERT_PLACEHOLDERS
        .iter()
        .chain([&CLAIM_PLACEHOLDER_PREFIX])
        .any(|placeholder| value.contains(placeholder))
}
