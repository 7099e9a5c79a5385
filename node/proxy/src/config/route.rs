//! HTTP routes: match conditions, destinations and rewrites.

use std::time::Duration;

use super::{
    AccessConfig, CompressionConfig, CorsConfig, EditConfig, Override, PathMatch, RateConfig, RedirectConfig,
    RespondConfig, RetryConfig, SplitConfig, Timeouts, ValueMatch,
};

pub use flotilla_spec::ValueMatch as StringMatch;

/// One route for HTTP requests. It matches a request that meets all of its conditions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteConfig {
    /// Name of the route. It always comes from the configuration and never from a client, so it is safe to use as a
    /// metric label.
    pub name: String,
    /// Host names, without port and in lower case. `*.example.com` matches one or more leading labels, `api.*` one or
    /// more trailing ones. Empty: any host.
    pub hosts: Vec<String>,
    /// The route's condition on the request path; `None` = any path.
    pub path: Option<PathMatch>,
    /// Additional path conditions of the route. A request must match the main path condition or any one of these.
    pub other_paths: Vec<PathMatch>,
    /// Methods that the route matches. Empty: any method.
    pub methods: Vec<String>,
    /// Conditions on request headers, as the client sent them; names are case-insensitive. All of them must match.
    pub headers: Vec<ValueMatch>,
    /// Conditions on query parameters, compared byte for byte as they were sent. All of them must match.
    pub query: Vec<ValueMatch>,
    /// Condition as a CEL expression over `request.method`, `.path`, `.host`, `.headers`, `.query` and `source.ip`. A
    /// request for which it cannot be evaluated does not match, and is counted.
    pub expr: Option<String>,
    /// Destination of the requests that match the route.
    pub to: RouteTo,
    /// How long a whole request on this route may take; zero = no limit. With `None`, the app's
    /// [`super::Timeouts::request`] applies.
    pub timeout: Option<Duration>,
    /// The route's rewrite of the request path, applied before the request is forwarded upstream.
    pub rewrite: RewriteConfig,
    /// Changes to request headers before the request is forwarded.
    pub request_headers: EditConfig,
    /// Changes to the headers of upstream responses, except informational responses and protocol upgrades.
    /// A name in `set` with a leading `?` is set only if the response lacks that header.
    pub response_headers: EditConfig,
    /// Mirroring of requests to another pool; `None` = off.
    pub mirror: Option<MirrorConfig>,
    /// Whether the route also matches CONNECT requests (HTTP/1.1). Such a request opens a tunnel to the selected
    /// endpoint once that endpoint accepts the connection. CONNECT needs an upstream and has no path, so this cannot be
    /// combined with a path condition, a direct response, a redirect or request mirroring.
    pub connect: bool,
    /// The route's overrides of, and additions to, the app's settings; `None` if it has none.
    pub policy: Option<Box<RoutePolicy>>,
}

/// The settings of an app that a route overrides or adds to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RoutePolicy {
    /// The route's own access control, which is applied after the app's.
    pub access: AccessConfig,
    /// Whether the route is exempt from the app-wide access control.
    pub skips_app_access: bool,
    /// The route's own rate limits, which apply in addition to the app's.
    pub rates: Vec<RateConfig>,
    /// Maximum size of a request body, in bytes; 0 = no limit. `None`: the app's limit applies.
    pub max_body_bytes: Option<u64>,
    /// Whether the route buffers whole request bodies before forwarding, overriding
    /// [`super::Limits::buffers_requests`]; `None` = the app's setting applies.
    pub buffers_requests: Option<bool>,
    /// The names of the app's WebAssembly filters that apply to the route, in any order; `None` =
    /// [`super::AppConfig::default_filters`].
    pub filters: Option<Vec<String>>,
    /// Timeouts for requests that match this route, which replace the app's timeouts. The timeout for the whole request
    /// is not taken from here: a route overrides that one with [`RouteConfig::timeout`].
    pub timeouts: Option<Timeouts>,
    /// The route's retry policy; `None` = the app's policy applies.
    pub retry: Option<RetryConfig>,
    pub cors: Override<CorsConfig>,
    pub cache: Override<super::CacheConfig>,
    pub compression: Override<CompressionConfig>,
    /// Whether the route's requests are left out of the access log and of traces.
    pub skips_log: bool,
}

/// Destination of the requests that a route matches.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RouteTo {
    /// Sends matching requests to one upstream pool, named by a key of [`super::AppConfig::pools`].
    Pool(String),
    Split(SplitConfig),
    Respond(RespondConfig),
    Redirect(RedirectConfig),
}

/// Request mirroring to another pool. The copy is sent once the whole request has arrived; its response is not awaited.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MirrorConfig {
    /// The upstream pool that receives the mirrored requests: a key of [`super::AppConfig::pools`].
    pub pool: String,
    /// Percentage of the requests to mirror, 0 to 100.
    pub percent: u8,
    /// Maximum size of a mirrored request body, in bytes. A request with a larger body is not mirrored.
    pub body_bytes_max: u64,
}

/// Changes to the path of a request before it goes to an endpoint: a prefix is removed, then another one is added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RewriteConfig {
    /// Prefix to remove from the request path, matched in whole segments. Nothing is removed from a path that does not
    /// begin with it.
    pub strip_prefix: Option<String>,
    pub add_prefix: Option<String>,
    /// A regular expression that matches part of the request path, and the replacement text, in which `$1` is the first
    /// capture group.
    pub replace: Option<(String, String)>,
    /// Whether the rewrites of the path prefix and of the upstream `Host` header are reversed in the `Location` and
    /// `Set-Cookie` headers of responses.
    pub reverse: bool,
}

impl RouteConfig {
    /// Returns a route that sends all requests for these hosts to `pool`.
    pub fn hosts<H: Into<String>>(name: &str, hosts: impl IntoIterator<Item = H>, pool: &str) -> Self {
        Self {
            name: name.to_owned(),
            hosts: hosts.into_iter().map(Into::into).collect(),
            path: None,
            other_paths: Vec::new(),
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
            policy: None,
        }
    }
}

impl RouteConfig {
    /// Contains a colon, so that no route of an app spec has it.
    const HOST_HEADERS: &str = "app:host-headers";

    /// Returns an entry for the end of [`super::AppConfig::routes`] that matches no request. `headers` are added to the
    /// responses that the proxy generates for the app, unless those have them already. `Strict-Transport-Security` is
    /// added only over HTTPS.
    pub fn host_headers(headers: Vec<(String, String)>) -> Self {
        let response_headers = EditConfig { set: headers, ..EditConfig::default() };
        Self { response_headers, ..Self::hosts(Self::HOST_HEADERS, Vec::<String>::new(), "") }
    }

    /// Removes the entry of [`RouteConfig::host_headers`] from `routes`, and returns its headers.
    pub(crate) fn take_host_headers(routes: &mut Vec<Self>) -> Vec<(String, String)> {
        routes
            .pop_if(|last| last.name == Self::HOST_HEADERS)
            .map(|last| last.response_headers.set)
            .unwrap_or_default()
    }
}
