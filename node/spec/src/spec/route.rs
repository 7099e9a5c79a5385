//! Routes: their match conditions and actions.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Access, Cache, Compression, Cors, HashOn, Override, Retry, RouteLimits, RouteTimeouts, TextPart,
    serde_impls::MatchTable, split_at_groups, units,
};

/// An HTTP route in an app spec. Its action is one of `pool` (forward to an upstream pool), `split` (weighted traffic
/// split), `respond` and `redirect`; without any of them, requests go to the pool named `default`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// Name of the route, for metrics and logs; empty = unnamed, see [`Route::label`].
    #[serde(default)]
    pub name: String,
    /// Conditions that a request must meet to match the route; written as `match`.
    #[serde(default, rename = "match")]
    pub matches: Match,
    /// Name of the upstream pool that receives the route's requests; `default` = the app's top-level targets.
    #[serde(default)]
    pub pool: Option<String>,
    /// A weighted traffic split: the pools that share the route's requests, each with its weight.
    #[serde(default)]
    pub split: BTreeMap<String, u32>,
    /// The hash key that makes a weighted traffic split sticky: requests with the same key always go to the same
    /// upstream pool.
    #[serde(default)]
    pub sticky: Option<HashOn>,
    /// A direct response, which the proxy sends itself.
    #[serde(default)]
    pub respond: Option<Respond>,
    /// A redirect that the route sends to the client instead of forwarding the request.
    #[serde(default)]
    pub redirect: Option<Redirect>,
    /// How long a whole request on this route may take; zero = no limit. `None`: the app's `timeouts.request` applies.
    #[serde(default, deserialize_with = "units::some_duration")]
    pub timeout: Option<Duration>,
    /// How a route rewrites the request path before the request is forwarded upstream.
    #[serde(default)]
    pub rewrite: Rewrite,
    /// Changes that the route makes to request headers before it forwards a request upstream.
    #[serde(default)]
    pub request_headers: HeaderEdits,
    /// Changes to the headers of responses from targets.
    #[serde(default)]
    pub response_headers: HeaderEdits,
    /// Request mirroring to another pool; `None` = off.
    #[serde(default)]
    pub mirror: Option<Mirror>,
    /// Whether the route also accepts CONNECT requests (HTTP/1.1), which open a tunnel to the selected target.
    #[serde(default)]
    pub connect: bool,
    /// Access control for the route. It applies in addition to the app's, unless it sets `inherit = false`.
    #[serde(default)]
    pub access: Access,
    #[serde(default)]
    pub limits: RouteLimits,
    #[serde(default)]
    pub timeouts: RouteTimeouts,
    /// Retry policy for the route's requests; `None` = the app's policy applies.
    #[serde(default)]
    pub retry: Option<Retry>,
    #[serde(default)]
    pub cors: Override<Cors>,
    #[serde(default)]
    pub cache: Override<Cache>,
    /// Declares that the route's responses are the same for every user, so that the cache may share them.
    #[serde(default)]
    pub share_cache: bool,
    #[serde(default)]
    pub compression: Override<Compression>,
    /// Whether the route's requests are logged and traced. With `Some(false)`, they are neither written to the access
    /// log nor traced.
    #[serde(default)]
    pub log: Option<bool>,
    /// The names of the app's WebAssembly filters that the route's requests pass through; `None` = all filters that are
    /// enabled for the whole app.
    #[serde(default)]
    pub filter: Option<Vec<String>>,
}

impl Route {
    /// Returns the name that metrics and logs show for the route at `index`: its own, or `route-1` for the first, and so on.
    pub fn label(&self, index: usize) -> Cow<'_, str> {
        if self.name.is_empty() { format!("route-{}", index + 1).into() } else { self.name.as_str().into() }
    }

    /// Whether a request header value or the redirect path refers to a capture group of `match.path_regex`.
    pub fn uses_capture_groups(&self) -> bool {
        let HeaderEdits { set, add, remove: _ } = &self.request_headers;
        let redirect = self.redirect.as_ref().and_then(|redirect| redirect.path.as_ref());
        set.values().chain(add.values()).chain(redirect).any(|text| self.without_groups(text) != *text)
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "MatchTable")]
pub struct Match {
    /// Host names that the route matches; `*.example.com` matches every subdomain of `example.com`.
    pub host: Vec<String>,
    /// The exact request path that the route matches.
    pub path: Option<String>,
    /// Request path prefix that the route matches, on segment boundaries. If the spec has a list of prefixes, this is
    /// the first.
    pub path_prefix: Option<String>,
    /// The route's remaining path prefixes, after the first, if the spec gives a list in `path_prefix`. A request may
    /// match any prefix of that list.
    pub other_path_prefixes: Vec<String>,
    /// Regular expression that must match anywhere in the path, unless it is anchored. It has the syntax of the `regex`
    /// crate and works on bytes.
    pub path_regex: Option<String>,
    /// HTTP methods that the route matches.
    pub methods: Vec<String>,
    /// Conditions on request headers that must hold for the route to match. Header names are case-insensitive.
    pub headers: BTreeMap<String, ValueMatch>,
    /// Conditions on query parameters, compared both raw and decoded: `a b` also matches `a%20b` and `a+b`.
    pub query: BTreeMap<String, ValueMatch>,
    /// Condition as a CEL expression over `request.method`, `request.path`, `request.host`, `request.headers`,
    /// `request.query` and `source.ip`. A request for which it cannot be evaluated does not match.
    pub expr: Option<String>,
}

impl Match {
    pub fn path_prefixes(&self) -> impl Iterator<Item = &String> {
        self.path_prefix.iter().chain(&self.other_path_prefixes)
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Mirror {
    /// Pool that receives the mirrored requests.
    pub pool: String,
    /// Percentage of requests to mirror.
    #[serde(default = "Mirror::default_percent")]
    pub percent: u32,
    /// Maximum body size of a mirrored request, in bytes. A request with a larger body is not mirrored.
    #[serde(default = "Mirror::default_body_size", deserialize_with = "units::size")]
    pub max_body_size: u64,
}

/// A direct response, which the proxy sends without contacting a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Respond {
    pub status: u16,
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// The body of a route's direct response. Its content type is `text/plain` unless the response's configured headers
    /// set another one.
    #[serde(default)]
    pub body: String,
}

/// An HTTP redirect that a route responds with. URL components that are not set here are taken from the request,
/// including the query.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Redirect {
    pub status: u16,
    pub scheme: Option<Scheme>,
    pub host: Option<String>,
    pub port: Option<u16>,
    /// Path of the redirect URL, which replaces the whole request path. `$1` expands to the first capture group of the
    /// route's `match.path_regex`.
    pub path: Option<String>,
}

/// A URL scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    Http,
    Https,
}

/// A path rewrite: either strips a prefix of whole segments and then adds another prefix, or replaces a regex match.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rewrite {
    pub strip_prefix: Option<String>,
    pub add_prefix: Option<String>,
    /// Regular expression for the part of the path to replace, with the syntax of `match.path_regex`. The query is kept.
    pub regex: Option<String>,
    /// Replacement for the part of the request path that the rewrite's regex matches. `$1` expands to the first capture
    /// group; empty: the match is removed.
    pub replace: String,
    /// Whether the `Location` and `Set-Cookie` headers of responses are rewritten to undo the route's path prefix
    /// rewrite and the `upstream.host` override, like nginx's `proxy_redirect`.
    pub reverse: bool,
}

/// Header changes: `set` replaces headers of the same name, `add` keeps them. In request header values, `{client_ip}`,
/// `{host}`, `{method}`, `{path}` and `{scheme}` expand to the values of the client's request. A value `secret:NAME`
/// expands to that secret of the fleet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HeaderEdits {
    pub set: BTreeMap<String, String>,
    pub add: BTreeMap<String, String>,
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
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ResponseHeaders {
    /// The `max-age` of the `Strict-Transport-Security` header (RFC 6797); zero = the header is not sent.
    #[serde(deserialize_with = "units::duration")]
    pub hsts: Duration,
    /// Whether `Strict-Transport-Security` has the directive `includeSubDomains`.
    pub hsts_subdomains: bool,
    /// Whether `Strict-Transport-Security` has the directive `preload`, which consents to browsers' preload lists.
    pub hsts_preload: bool,
    /// Whether to add security headers that disable MIME sniffing, forbid framing by other sites, and restrict the
    /// referrer that other sites receive.
    pub security: bool,
    pub set: BTreeMap<String, String>,
    pub add: BTreeMap<String, String>,
    pub remove: Vec<String>,
}

/// Whether a listener redirects HTTP requests to HTTPS. The spec enables this with `true`, or with the port to redirect
/// to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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
        let (percent, max_body_size) = (Self::default_percent(), Self::default_body_size());
        Self { pool: pool.into(), percent, max_body_size }
    }

    fn default_percent() -> u32 {
        100
    }

    fn default_body_size() -> u64 {
        64 << 10
    }
}

impl Default for Redirect {
    fn default() -> Self {
        Self { status: 302, scheme: None, host: None, port: None, path: None }
    }
}

/// Returns each possible placeholder in `text` with its byte offset: the text from a `{` through the next `}`.
pub fn find_placeholders(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.match_indices('{').filter_map(move |(at, _)| Some((at, &text[at..=at + text[at..].find('}')?])))
}

/// Returns the name in a placeholder such as `{claim.sub}`.
pub fn claim_name(placeholder: &str) -> Option<&str> {
    placeholder.strip_prefix(CLAIM_PLACEHOLDER_PREFIX)?.strip_suffix('}')
}

/// Whether a request header value has a placeholder that says who the client is: a claim, or a part of its certificate.
pub fn has_identity_placeholder(value: &str) -> bool {
    CLIENT_CERT_PLACEHOLDERS
        .iter()
        .chain([&CLAIM_PLACEHOLDER_PREFIX])
        .any(|placeholder| value.contains(placeholder))
}
