//! Timeouts, size and concurrency limits, and rate limits of an app.

use std::time::Duration;

use crate::model::HTTP1_REQUESTS_PER_CONNECTION;

pub use flotilla_spec::{LimitScope, RateKey};

/// Timeouts of an app. `Duration::ZERO` turns a timeout off.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Timeouts {
    /// How long one session or request may take to connect to an endpoint, across all attempts.
    pub connect: Duration,
    /// How long a client may take to send a request head, from its first byte to its last.
    pub request_header: Duration,
    /// How long an endpoint may take to send its response head after receiving the request. The default is an hour, so
    /// that long polls and slow reports do not fail with 504. An app that always responds quickly should set less, so
    /// that a hung target is detected sooner.
    pub response_header: Duration,
    /// How long a TLS handshake with a client may take, counted from accept. A handshake with an upstream endpoint
    /// counts towards the connect timeout instead.
    pub tls_handshake: Duration,
    /// How long a client may pause while it sends a request body. Streams (gRPC, upgrades, and every body once the
    /// response has started) use the stream idle timeout, `stream_idle`, instead.
    pub request_body: Duration,
    /// How long a whole request may take, from its head to the last byte of its response.
    pub request: Duration,
    /// How long a keep-alive connection may wait for its next request.
    pub idle: Duration,
    /// How long a response may pause once it has begun. This applies to server-sent events, gRPC streams and long
    /// downloads, for example.
    pub stream_idle: Duration,
    /// How long a TCP session may stay open while no data moves in either direction.
    pub tcp_idle: Duration,
    /// How long a UDP session may stay open without a datagram in either direction. Also the response timeout of a
    /// target, if responses are expected.
    pub udp_idle: Duration,
    /// How long an upgraded connection (WebSocket) may stay open while no data moves in either direction.
    pub tunnel: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(2),
            tls_handshake: Duration::from_secs(5),
            request_header: Duration::from_secs(10),
            request_body: Duration::from_secs(30),
            response_header: Duration::from_secs(3600),
            request: Duration::ZERO,
            idle: Duration::from_secs(60),
            stream_idle: Duration::from_secs(3600),
            tcp_idle: Duration::from_secs(600),
            udp_idle: Duration::from_secs(60),
            tunnel: Duration::from_secs(3600),
        }
    }
}

/// Connection, request size, concurrency and rate limits of an app.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Limits {
    /// Whether three limits apply to this proxy alone or are [shared with other proxies](crate::shared_limits):
    /// concurrent requests per app (`max_in_flight`), concurrent requests per endpoint (`target_hard`), and connections
    /// per client address (`max_connections_per_source`).
    pub scope: LimitScope,
    /// Maximum number of open connections of the app; 0 = no limit.
    pub max_connections: usize,
    /// Maximum number of open connections of the app from one client address; 0 = no limit.
    pub max_connections_per_source: usize,
    /// Maximum size of a request head (request line and headers), in bytes.
    pub max_header_bytes: usize,
    /// Maximum size of a request line, in bytes; 16 KiB at most.
    pub max_request_line_bytes: u16,
    /// Maximum number of headers in a request; 100 at most.
    pub max_header_fields: u8,
    /// Number of requests after which a client connection is closed gracefully; 0 = no limit. The default, 10,000,
    /// applies to HTTP/1 only, and any other value to all versions.
    pub max_requests_per_connection: u32,
    /// Maximum size of a request body, in bytes; 0 = no limit.
    pub max_body_bytes: u64,
    /// Whether request bodies are received completely, into memory, before an endpoint is picked.
    pub buffers_requests: bool,
    /// Maximum number of in-flight HTTP requests of the app, across all workers; 0 = no limit. Further requests are queued.
    pub max_in_flight: usize,
    /// Soft concurrency limit per upstream address: the number of in-flight requests and sessions, across all workers,
    /// at which other endpoints of the pool become preferred; 0 = off.
    pub target_soft: usize,
    /// Maximum number of in-flight requests and sessions at one address of an upstream target, across all workers; 0 =
    /// no limit. When every endpoint of the pool is at this limit, further requests and sessions are queued.
    pub target_hard: usize,
    /// Maximum number of queued requests and sessions of the app; 0 = no limit.
    pub max_pending: usize,
    /// How long a request or session may stay queued at a concurrency limit; zero = not at all.
    pub pending_timeout: Duration,
    /// Rate limit per client; `None` = off.
    pub rate: Option<RateConfig>,
    /// Additional rate limits of the app, which apply after its main per-client limit, `rate`.
    pub other_rates: Vec<RateConfig>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            scope: LimitScope::Node,
            max_connections: 0,
            max_connections_per_source: 0,
            max_header_bytes: 64 * 1024,
            max_request_line_bytes: 16 * 1024,
            max_header_fields: 100,
            max_requests_per_connection: HTTP1_REQUESTS_PER_CONNECTION,
            max_body_bytes: 0,
            buffers_requests: false,
            max_in_flight: 0,
            target_soft: 0,
            target_hard: 0,
            max_pending: 1000,
            pending_timeout: Duration::from_secs(2),
            rate: None,
            other_rates: Vec::new(),
        }
    }
}

/// A per-client rate limit. Requests over the limit get a 429 response.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RateConfig {
    /// The key that identifies a client for this rate limit.
    pub key: RateKey,
    /// Number of requests that each client may send in one period of the rate limit.
    pub per_second: u32,
    /// Period of the rate limit; one second by default.
    pub per: Duration,
    /// The rate limit's burst size: the number of requests that a client may send at once after being idle.
    pub burst: u32,
    /// Maximum number of clients that the rate limiter tracks. Beyond it, a new client evicts one of the least active.
    pub max_keys: usize,
    /// Whether the rate limit applies to this proxy alone, or is [shared with other proxies](crate::shared_limits).
    pub scope: LimitScope,
    /// Whether responses carry the `RateLimit` and `RateLimit-Policy` headers.
    pub sends_headers: bool,
    /// Whether requests above the rate limit are only counted and logged, instead of rejected.
    pub is_dry_run: bool,
    /// How long a client address that exceeds the rate limit is banned from the app; zero = it is not banned.
    pub ban_for: Duration,
}

impl Default for RateConfig {
    fn default() -> Self {
        Self {
            key: RateKey::ClientIp,
            per_second: 100,
            per: Duration::from_secs(1),
            burst: 100,
            max_keys: 65_536,
            scope: LimitScope::Node,
            sends_headers: false,
            is_dry_run: false,
            ban_for: Duration::ZERO,
        }
    }
}
