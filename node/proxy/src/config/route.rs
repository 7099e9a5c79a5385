//! Routes: which HTTP requests each one takes, and what happens to them.

use std::time::Duration;

use super::HashOn;

/// One route for HTTP requests. It takes a request that meets all of its conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteConfig {
    /// Name of the route. It becomes a metric label, so it comes from the user's file and never from a client.
    pub name: String,
    /// Host names, without port and in lower case. `*.example.com` matches one or more leading labels, `api.*` one or
    /// more trailing ones. Empty: any host.
    pub hosts: Vec<String>,
    /// Condition on the path; `None`: any path.
    pub path: Option<PathMatch>,
    /// Methods that the route takes. Empty: any method.
    pub methods: Vec<String>,
    /// Conditions on header fields, as the client sent them; names in any case. All of them must match.
    pub headers: Vec<ValueMatch>,
    /// Conditions on query parameters, compared byte for byte as they were sent. All of them must match.
    pub query: Vec<ValueMatch>,
    /// Condition as a CEL expression over `request.method`, `.path`, `.host`, `.headers`, `.query` and `source.ip`. A
    /// request for which it cannot be evaluated does not match, and is counted.
    pub expr: Option<String>,
    /// Destination of the requests.
    pub to: RouteTo,
    /// How long a whole request may take; zero = no limit. `None`: [`super::Timeouts::request`] applies.
    pub timeout: Option<Duration>,
    /// Changes to the path before the request goes to an endpoint.
    pub rewrite: RewriteConfig,
    /// Changes to the header fields of requests, before they go to an endpoint.
    pub request_headers: EditConfig,
    /// Changes to the header fields of responses from endpoints, except informational responses and protocol upgrades.
    pub response_headers: EditConfig,
    /// Copies of the requests for another pool; `None` = no copies.
    pub mirror: Option<MirrorConfig>,
    /// Whether the route takes CONNECT requests (HTTP/1.1) as well. They open a tunnel to the chosen endpoint once that
    /// agrees. Needs endpoints as its destination and requests without a path, so it excludes `path`, a reply of our
    /// own, and `mirror`.
    pub connect: bool,
}

/// Condition on the path of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathMatch {
    /// The whole path is equal to this one.
    Exact(String),
    /// The path begins with these segments: `/v1` matches `/v1` and `/v1/x`, but not `/v10`.
    Prefix(String),
    /// The regular expression matches anywhere in the path, unless it is anchored. Unicode classes are not supported.
    Regex(String),
}

/// Condition on a header field or query parameter. Where one occurs several times, a single occurrence that matches is
/// enough.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValueMatch {
    pub name: String,
    pub value: StringMatch,
}

/// Condition on a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StringMatch {
    Exact(String),
    /// `true`: the field or parameter is there, whatever its value. `false`: it is not there.
    Present(bool),
    /// The regular expression matches anywhere in the value, unless it is anchored.
    Regex(String),
}

/// Destination of the requests that a route takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteTo {
    /// One pool: a key of [`super::AppConfig::pools`].
    Pool(String),
    Split(SplitConfig),
    Respond(RespondConfig),
    Redirect(RedirectConfig),
}

/// Several pools, each with a share of the requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitConfig {
    /// Keys of [`super::AppConfig::pools`] with their weights. At least one weight is not 0.
    pub pools: Vec<(String, u32)>,
    /// Property by which requests stick to a pool: those that have it in common go to the same pool, as long as the
    /// weights stay the same. `None`: each request is drawn anew.
    pub sticky: Option<HashOn>,
}

/// Copies of requests for another pool. A copy is sent once the whole request has arrived; nothing waits for its
/// response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorConfig {
    /// Pool that gets the copies: a key of [`super::AppConfig::pools`].
    pub pool: String,
    /// Percentage of the requests to copy, 0 to 100.
    pub percent: u8,
    /// Largest request body to copy, in bytes. A request with a longer body is not copied.
    pub body_bytes_max: u64,
}

/// A response that the proxy sends itself, without asking an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RespondConfig {
    /// Status code, 200 to 599.
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

/// A redirect. Parts of the address that are not set here are those of the request, query included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedirectConfig {
    /// Status code: 301, 302, 303, 307 or 308.
    pub status: u16,
    /// Scheme of the new address, `http` or `https`.
    pub scheme: Option<String>,
    pub host: Option<String>,
    /// Port of the new address. `None`: the port of the request, or the default port if `scheme` or `host` is set.
    pub port: Option<u16>,
    /// Path that replaces the whole path of the request.
    pub path: Option<String>,
}

/// Changes to the path of a request before it goes to an endpoint: a prefix is removed, then another one is added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RewriteConfig {
    /// Prefix to remove, in whole segments. A path that does not begin with it keeps its segments.
    pub strip_prefix: Option<String>,
    pub add_prefix: Option<String>,
    /// Regular expression for a part of the path, and what takes its place, in which `$1` is the first group.
    pub replace: Option<(String, String)>,
}

/// Changes to header fields: some are removed, then others are added. Fields about framing and the connection cannot be
/// changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EditConfig {
    /// Fields to set, with name and value. They replace all fields of the same name. In values for requests `{client_ip}`,
    /// `{host}`, `{method}`, `{path}` and `{scheme}` stand for what the client asked.
    pub set: Vec<(String, String)>,
    /// Fields to add, with name and value. Existing fields of the same name stay.
    pub add: Vec<(String, String)>,
    /// Names of the fields to remove.
    pub remove: Vec<String>,
}

impl RouteConfig {
    /// Returns a route that sends all requests for these hosts to `pool`.
    pub fn hosts<H: Into<String>>(name: &str, hosts: impl IntoIterator<Item = H>, pool: &str) -> Self {
        Self {
            name: name.to_owned(),
            hosts: hosts.into_iter().map(Into::into).collect(),
            path: None,
            methods: Vec::new(),
            headers: Vec::new(),
            query: Vec::new(),
            expr: None,
            to: RouteTo::Pool(pool.to_owned()),
            timeout: None,
            rewrite: RewriteConfig::default(),
            request_headers: EditConfig::default(),
            response_headers: EditConfig::default(),
            mirror: None,
            connect: false,
        }
    }
}

impl Default for RedirectConfig {
    fn default() -> Self {
        Self { status: 302, scheme: None, host: None, port: None, path: None }
    }
}
