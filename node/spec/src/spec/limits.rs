//! The timeouts, size limits and rate limits of an app spec.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    AppSpec,
    table::{OFF, Table, days, millis, secs},
};

/// Timeouts of an app; zero = off.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(route = RouteTimeouts)]
pub struct Timeouts {
    /// Connecting to a target, across all attempts.
    ///
    /// It cannot be off, because an attempt could then hold its session forever.
    #[setting(default = secs(2), range = millis(1)..=secs(300), on = HttpOrTcp, route)]
    pub connect: Duration,
    /// TLS handshake with a client.
    #[setting(default = secs(5), range = millis(1)..=secs(300), on = HttpOrTcp)]
    pub tls_handshake: Duration,
    /// From the first byte of a request to the end of its headers.
    #[setting(default = secs(10), range = OFF..=days(30), on = Http)]
    pub request_header: Duration,
    /// Maximum pause within a request body.
    #[setting(default = secs(30), range = OFF..=days(30), on = Http, route)]
    pub request_body: Duration,
    /// Wait for the response headers; the default allows long polling, so lower it if the app always responds quickly.
    ///
    /// A written `1h` is stored, unlike the default; see [`Timeouts::effective_response_header`].
    #[setting(range = OFF..=days(30), on = Http, route, shown_default = r#""1h""#)]
    pub response_header: Option<Duration>,
    /// From the request headers to the end of the response.
    #[setting(range = OFF..=days(30), on = Http, route)]
    pub request: Duration,
    /// Idle time of an HTTP connection between requests.
    #[setting(default = secs(60), range = OFF..=days(30), on = Http)]
    pub idle: Duration,
    /// Maximum pause within a response: server-sent events, gRPC streams, downloads.
    #[setting(default = secs(3600), range = OFF..=days(30), on = Http, route)]
    pub stream_idle: Duration,
    /// Idle time of a TCP session.
    #[setting(default = secs(600), range = OFF..=days(30), on = Tcp)]
    pub tcp_idle: Duration,
    /// Idle time of a UDP session, and wait for an expected response from a target.
    #[setting(default = secs(60), range = OFF..=days(30), on = Udp)]
    pub udp_idle: Duration,
    /// Idle time of a WebSocket or other upgraded connection.
    #[setting(default = secs(3600), range = OFF..=days(30), on = Http, route)]
    pub tunnel: Duration,
}

impl Timeouts {
    #[inline]
    pub fn effective_response_header(&self) -> Duration {
        self.response_header.unwrap_or(secs(3600))
    }
}

/// Whether each node enforces a limit separately, or all nodes of the app enforce it together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LimitScope {
    #[default]
    Node,
    Fleet,
}

/// Size, concurrency and rate limits of an app; 0 = no limit.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(route = RouteLimits, pool = PoolLimits)]
pub struct Limits {
    /// `"fleet"`: max_in_flight, target_hard and max_connections_per_ip apply to all nodes together; the others are
    /// always per node.
    #[setting(on = All, pool)]
    pub scope: LimitScope,
    /// Open client connections of the app.
    #[setting(on = All)]
    pub max_connections: u32,
    /// Open connections from one client address.
    #[setting(on = All)]
    pub max_connections_per_ip: u32,
    /// Request line and headers together; HTTP/2 and 3 also have the node's h2_header_list_bytes.
    ///
    /// The HTTP/1 parser needs space for a request line and some headers.
    #[setting(default = 64 * 1024, range = 8 << 10..=1 << 20, on = Http)]
    pub max_header_size: u64,
    /// Method, URL and version; 16KiB at most.
    ///
    /// The HTTP parser does not support longer lines.
    #[setting(default = 16 * 1024, range = 1 << 10..=16 << 10, on = Http)]
    pub max_request_line: u64,
    /// Number of request headers; 100 at most.
    #[setting(default = 100, range = 1..=100, on = Http)]
    pub max_header_fields: u32,
    /// On one client connection; the default applies to HTTP/1 only, other values to HTTP/2 and HTTP/3 too.
    #[setting(default = 10_000, on = Http)]
    pub max_requests_per_connection: u32,
    /// Maximum size of a request body; a larger one gets a 413.
    #[setting(on = Http)]
    #[setting(instead = "a TCP or UDP port cannot enforce it: listen on \"http:PORT\", or remove it", route)]
    pub max_body_size: u64,
    /// `true`: receive the whole body before a target is picked; needs a max_body_size up to 64MiB.
    #[setting(on = Http, route)]
    pub buffer_requests: bool,
    /// Concurrent HTTP requests; further ones are queued.
    #[setting(on = Http)]
    #[setting(instead = "write `limits.max_connections` to limit the sessions of a TCP or UDP port")]
    pub max_in_flight: u32,
    /// Maximum number of queued requests and sessions.
    #[setting(default = 1000, on = HttpOrTcp)]
    pub max_pending: u32,
    /// Maximum time in the queue; 0 = no queue.
    #[setting(default = secs(2), range = OFF..=secs(300), on = HttpOrTcp)]
    pub pending_timeout: Duration,
    /// Concurrent requests and sessions per target address at which other addresses are preferred.
    #[setting(on = All, pool)]
    pub target_soft: u32,
    /// Maximum concurrent requests and sessions per target address; further ones are queued.
    #[setting(on = All, pool)]
    pub target_hard: u32,
    /// Rate limit: one table or a list; excess requests get a 429; off without this table.
    #[setting(table, route, one_or_more)]
    pub rate: Vec<Rate>,
}

impl AppSpec {
    /// Whether any rate limit or concurrency limit of the app, its routes or its pools is enforced across all nodes
    /// (`scope = "fleet"`) rather than per node.
    pub fn has_fleet_limits(&self) -> bool {
        let rates = self.limits.rate.iter().chain(self.route.iter().flat_map(|route| &route.limits.rate));
        let pools = self.pool.values().filter_map(|pool| pool.limits.scope);
        rates
            .map(|rate| rate.scope)
            .chain(pools)
            .chain([self.limits.scope])
            .any(|scope| scope == LimitScope::Fleet)
    }
}

/// A request rate limit per client. Requests above the limit get a 429 response.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Rate {
    /// Requests allowed per client in each period.
    #[setting(default = 100, always_written, range = 1..=1_000_000, on = All)]
    pub per_second: u32,
    /// Length of the period.
    #[setting(default = secs(1), range = secs(1)..=secs(3600), on = All)]
    pub per: Duration,
    /// What identifies a client.
    #[setting(on = All, or = r#""route", "header:NAME""#)]
    pub key: RateKey,
    /// Requests allowed in a burst; 0 = same as per_second.
    #[setting(range = 0..=1_000_000, on = All)]
    pub burst: u32,
    /// Maximum number of clients that are tracked.
    #[setting(default = 65_536, range = 1..=10_000_000, on = All)]
    pub max_keys: u32,
    /// `"fleet"`: the limit applies to all nodes together.
    #[setting(on = All)]
    pub scope: LimitScope,
    /// `true`: responses carry RateLimit and RateLimit-Policy headers.
    #[setting(on = Http)]
    pub headers: bool,
    /// `true`: excess requests are counted and logged, but not rejected.
    #[setting(on = All)]
    pub dry_run: bool,
    /// How long a client address that exceeds the limit is banned from the app; 0s = not at all.
    #[setting(range = OFF..=days(30), on = All)]
    pub ban_for: Duration,
}

/// The key that identifies a client for a rate limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum RateKey {
    #[default]
    ClientIp,
    /// The rate limit key is the route name, so all clients of a route share one limit.
    Route,
    /// The rate limit key is the value of a request header, written as `"header:NAME"`.
    Header(String),
}
