//! The conditions, actions and header changes of a route.

use flotilla_spec::{HashOn, ValueMatch};

/// Condition on the path of a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PathMatch {
    /// Matches if the whole request path equals the given path.
    Exact(String),
    /// Matches if the request path begins with these segments: `/v1` matches `/v1` and `/v1/x`, but not `/v10`.
    Prefix(String),
    /// Matches if the regular expression is found anywhere in the request path, unless it is anchored. Unicode classes
    /// are not supported.
    Regex(String),
}

/// A route's condition on a request header or query parameter. If the header or parameter occurs several times, one
/// matching occurrence is enough.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FieldMatch {
    pub name: String,
    pub value: ValueMatch,
}

/// A weighted traffic split across several pools.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SplitConfig {
    /// The upstream pools of the traffic split, as keys of [`super::App::pools`], with their weights. At least
    /// one weight is not 0.
    pub pools: Vec<(String, u32)>,
    /// Key for sticky routing: requests with the same key go to the same pool, as long as the weights stay the same.
    /// `None`: the pool is chosen at random for each request.
    pub sticky: Option<HashOn>,
}

/// A direct response, which the proxy sends without contacting an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RespondConfig {
    /// HTTP status code of the direct response, 200 to 599.
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

/// A redirect. URL parts that are not set here are taken from the request, including the query.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RedirectConfig {
    /// HTTP status code of the redirect: 301, 302, 303, 307 or 308.
    pub status: u16,
    /// Scheme of the redirect URL, `http` or `https`.
    pub scheme: Option<String>,
    pub host: Option<String>,
    /// Port of the redirect URL. `None`: the port of the request, or the default port if the redirect sets a scheme or
    /// host.
    pub port: Option<u16>,
    /// Path that replaces the whole path of the request. `$1` expands to the first group of the route's [`PathMatch::Regex`].
    pub path: Option<String>,
}

impl Default for RedirectConfig {
    fn default() -> Self {
        Self { status: 302, scheme: None, host: None, port: None, path: None }
    }
}

/// Header changes: removals are applied first, then additions. Framing and connection headers cannot be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct EditConfig {
    /// Headers to set, as name and value. They replace all headers of the same name. In request header values,
    /// `{client_ip}`, `{host}`, `{method}`, `{path}` and `{scheme}` are replaced with the values of the client's
    /// request.
    pub set: Vec<(String, String)>,
    /// Headers that a route adds to a request or response, as name and value. Existing headers of the same name are
    /// kept.
    pub add: Vec<(String, String)>,
    /// Names of the headers that a route removes from a request or response.
    pub remove: Vec<String>,
}
