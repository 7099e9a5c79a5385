//! Routes: which requests each one takes, and what happens to them.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{HashOn, units};

/// A route. One of `pool`, `split`, `respond` and `redirect` says where it leads; without any of them, that is the pool
/// `default`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// Name of the route, for metrics and commands.
    pub name: String,
    /// Conditions that a request must meet; written as `match`.
    #[serde(default, rename = "match")]
    pub matches: Match,
    /// Pool that gets the requests; `default` = the targets of the app.
    #[serde(default)]
    pub pool: Option<String>,
    /// Several pools that share the requests, with their weights.
    #[serde(default)]
    pub split: BTreeMap<String, u32>,
    /// Property by which requests stick to a pool of `split`: those that have it in common always go to the same one.
    #[serde(default)]
    pub sticky: Option<HashOn>,
    /// Answer that the proxy sends itself.
    #[serde(default)]
    pub respond: Option<Respond>,
    /// Redirect that the client gets.
    #[serde(default)]
    pub redirect: Option<Redirect>,
    /// How long a whole request may take; zero = no limit. `None`: `timeouts.request` applies.
    #[serde(default, deserialize_with = "units::some_duration")]
    pub timeout: Option<Duration>,
    /// Changes to the path before the request goes to a target.
    #[serde(default)]
    pub rewrite: Rewrite,
    /// Changes to the header fields of requests to targets.
    #[serde(default)]
    pub request_headers: HeaderEdits,
    /// Changes to the header fields of responses from targets.
    #[serde(default)]
    pub response_headers: HeaderEdits,
    /// Copies of the requests for another pool; `None` = no copies.
    #[serde(default)]
    pub mirror: Option<Mirror>,
    /// Whether the route takes CONNECT requests (HTTP/1.1) as well. They open a tunnel to the chosen target.
    #[serde(default)]
    pub connect: bool,
}

/// Conditions on a request. All that are set must be true; an empty one is true of every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Match {
    /// Host names; `*.example.com` matches every name below `example.com`.
    pub host: Vec<String>,
    /// The whole path.
    pub path: Option<String>,
    /// Beginning of the path, in whole segments.
    pub path_prefix: Option<String>,
    /// Regular expression that must match anywhere in the path, unless it is anchored. It has the syntax of the `regex`
    /// crate and works on bytes.
    pub path_regex: Option<String>,
    /// Methods that the route takes.
    pub methods: Vec<String>,
    /// Conditions on header fields, by name in any case.
    pub headers: BTreeMap<String, ValueMatch>,
    /// Conditions on query parameters, compared as they were sent or decoded: `a b` is also `a%20b` and `a+b`.
    pub query: BTreeMap<String, ValueMatch>,
    /// Condition as a CEL expression over `request.method`, `request.path`, `request.host`, `request.headers`,
    /// `request.query` and `source.ip`. A request for which it cannot be evaluated does not match.
    pub expr: Option<String>,
}

/// Condition on a header field or query parameter, written as the exact value or as a table with one of the three. If
/// there are several of the same name, one that matches is enough.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueMatch {
    /// The value is equal to this text.
    Exact(String),
    /// `true`: there is such a field or parameter. `false`: there is none.
    Present(bool),
    /// The regular expression matches the value.
    Regex(String),
}

/// Copies of requests for another pool, written as the name of the pool or a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Mirror {
    /// Pool that gets the copies.
    pub pool: String,
    /// Percentage of the requests to copy.
    #[serde(default = "Mirror::default_percent")]
    pub percent: u32,
    /// Largest request body to copy, in bytes. A request with a longer body is not copied.
    #[serde(default = "Mirror::default_body_size", deserialize_with = "units::size")]
    pub max_body_size: u64,
}

/// An answer that the proxy sends itself, without asking a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Respond {
    pub status: u16,
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// Body of the answer. Its type is `text/plain` unless `headers` has another one.
    #[serde(default)]
    pub body: String,
}

/// A redirect. Parts of the address that are not set here are those of the request, query included.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Redirect {
    pub status: u16,
    pub scheme: Option<Scheme>,
    pub host: Option<String>,
    pub port: Option<u16>,
    /// Path that replaces the whole path of the request.
    pub path: Option<String>,
}

/// Scheme of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    Http,
    Https,
}

/// Changes to the path of a request: a prefix of whole segments is removed, then another one is added. Or a part of the path
/// is replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rewrite {
    pub strip_prefix: Option<String>,
    pub add_prefix: Option<String>,
    /// Regular expression for the part of the path to replace, with the syntax of `match.path_regex`. The query stays.
    pub regex: Option<String>,
    /// Text to put in its place. `$1` is what the first group matched; empty: the part is removed.
    pub replace: String,
}

/// Changes to header fields: `set` replaces fields of the same name, `add` keeps them. In values for requests,
/// `{client_ip}`, `{host}`, `{method}`, `{path}` and `{scheme}` stand for what the client asked. A value `secret:NAME`
/// stands for that secret of the fleet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HeaderEdits {
    pub set: BTreeMap<String, String>,
    pub add: BTreeMap<String, String>,
    pub remove: Vec<String>,
}

/// What the values of header fields for targets may say of a request.
pub const REQUEST_PLACEHOLDERS: [&str; 5] = ["{client_ip}", "{host}", "{method}", "{path}", "{scheme}"];
/// Placeholders for the verified certificate of the client. They are empty if there is none.
pub const CLIENT_CERT_PLACEHOLDERS: [&str; 3] =
    ["{client_cert_subject}", "{client_cert_san}", "{client_cert_fingerprint}"];

/// Header fields of all responses of an app. A route's own changes come after these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ResponseHeaders {
    /// How long browsers shall come by https alone (RFC 6797); zero = they are not told.
    #[serde(deserialize_with = "units::duration")]
    pub hsts: Duration,
    /// Whether browsers are told not to guess types, not to show the app within other sites, and to tell other sites little
    /// of where somebody comes from.
    pub security: bool,
    pub set: BTreeMap<String, String>,
    pub add: BTreeMap<String, String>,
    pub remove: Vec<String>,
}

/// Redirect of a port's requests to https, written as `true` or as the port to redirect to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RedirectHttps {
    #[default]
    Off,
    /// Redirects to the first port of the app that terminates TLS.
    On,
    Port(u16),
}

impl Mirror {
    /// Returns copies of all requests for this pool, with the default limit for their bodies.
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
