//! Settings of the whole proxy, fixed for its lifetime.

use std::{net::SocketAddr, time::Duration};

/// Settings of the process-wide proxy; fixed for its lifetime.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// Number of traffic threads. Each runs a single-threaded runtime and owns one socket of every port.
    pub workers: usize,
    /// How long a port keeps accepting connections once no generation needs it, before it closes. `None`: the
    /// kernel's own limit for a half-open connection, read from `net.ipv4.tcp_synack_retries` (63 s + 1 s with the
    /// default of 5).
    pub close_horizon: Option<Duration>,
    /// Largest number of open connections over all ports. A connection beyond it is closed at once and counted.
    pub max_connections: usize,
    /// Largest number of open connections from one client address over all ports. The limit does not apply to load
    /// balancers: addresses in [`super::PortConfig::trusted_proxies`] or passed to [`crate::Proxy::set_balancer_addresses`].
    pub max_connections_per_source: usize,
    /// Number of open connections from which on `max_connections_per_source` applies; 0 = always. While there is
    /// room, a balancer that nobody has named is then not limited.
    pub source_bound_from: usize,
    /// Memory that connections may use, in bytes. New connections are turned away from 95 % of it on, until usage
    /// falls below 90 %. `None`: whatever the machine and the control groups of this process allow; 0 = no limit.
    pub memory_budget: Option<u64>,
    /// How long a client may take to send its PROXY header, counted from accept. Only for ports that take one.
    pub proxy_header_timeout: Duration,
    /// How long a client may take to send a TLS hello that is read only for its server name, counted from accept or
    /// from the end of the PROXY header.
    pub hello_timeout: Duration,
    /// Limits for HTTP/2 connections from clients.
    pub http2: Http2Limits,
    /// Zone in which this proxy runs, for pools that prefer targets in the same zone.
    pub zone: Option<String>,
    /// DNS server that resolves the names of targets, over UDP and TCP. `None`: the servers that the system is
    /// configured with.
    pub name_server: Option<SocketAddr>,
    /// Function that each worker calls twice a second, for allocators that return freed memory only when the thread
    /// that owns it does something.
    pub give_back: fn(),
    /// Rule for a host name that generations of two apps claim on the same port.
    pub names: NamesPolicy,
}

/// Defaults for a node that carries real traffic.
impl Default for ProxyConfig {
    fn default() -> Self {
        Self {
            workers: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            close_horizon: None,
            max_connections: 50_000,
            max_connections_per_source: 1_024,
            source_bound_from: 0,
            memory_budget: None,
            // A proxy sends its header with the first packet; three seconds are enough for one packet that is lost
            // and sent again.
            proxy_header_timeout: Duration::from_secs(3),
            hello_timeout: Duration::from_secs(5),
            http2: Http2Limits::default(),
            zone: None,
            name_server: None,
            give_back: || (),
            names: NamesPolicy::default(),
        }
    }
}

impl ProxyConfig {
    /// Returns `max_connections_per_source` and `source_bound_from` for a limit of `set` connections per client, or
    /// for none. A limit that was set always applies; the default applies only once half of `max_connections` are
    /// open.
    pub fn source_bound(max_connections: usize, set: Option<usize>) -> (usize, usize) {
        let defaults = ProxyConfig::default();
        let total_limit = if max_connections == 0 { defaults.max_connections } else { max_connections };
        set.map_or((defaults.max_connections_per_source, total_limit / 2), |set| (set, 0))
    }
}

/// Rule for a host name that generations of two apps claim on the same port; see [`ProxyConfig::names`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NamesPolicy {
    /// The app that has the name keeps it until it gives it up; the other generation is refused when it is prepared.
    #[default]
    FirstHolder,
    /// Both generations are prepared, and the newest one that serves gets the name. For callers that number
    /// generations across all apps and make sure themselves that no name stays claimed twice.
    NewestGeneration,
}

/// Limits for one HTTP/2 connection from a client (RFC 9113 §6.5.2, §10.5). They belong to the process and not to an
/// app, because they are agreed on before the first request tells which app it is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http2Limits {
    /// Largest number of requests open at the same time.
    pub streams: u32,
    /// Initial flow-control window of one request's body, in bytes: how much the client may send before it is read.
    /// Windows grow with the bandwidth-delay product, by up to an eighth of [`ProxyConfig::memory_budget`] in all.
    pub stream_window_bytes: u32,
    /// Initial flow-control window of all request bodies on the connection together, in bytes. Buffered data does not
    /// count against it: `streams` and `stream_window_bytes` bound that.
    pub connection_window_bytes: u32,
    /// Largest size of a request's header list, in bytes as RFC 9113 §6.5.2 counts them, CONTINUATION frames
    /// included.
    pub header_list_bytes: u32,
    /// Size of the header compression table (HPACK), in bytes.
    pub header_table_bytes: u32,
    /// Largest number of requests that the client may cancel within ten seconds; one more ends the connection. Each
    /// request whose response has begun, or that the client has waited for, allows one more.
    pub resets: u32,
    /// Largest number of PING frames within ten seconds; one more ends the connection. PINGs that come with data are
    /// not counted, because clients measure the bandwidth by them.
    pub pings: u32,
    /// Largest number of SETTINGS frames within ten seconds; one more ends the connection.
    pub settings: u32,
}

impl Default for Http2Limits {
    fn default() -> Self {
        Self {
            streams: 100,
            stream_window_bytes: 64 << 10,
            connection_window_bytes: 1 << 20,
            header_list_bytes: 64 << 10,
            header_table_bytes: 4 << 10,
            resets: 100,
            pings: 100,
            settings: 100,
        }
    }
}
