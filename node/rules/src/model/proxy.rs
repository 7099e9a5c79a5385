//! Settings of the whole proxy, fixed for its lifetime.

use std::{net::SocketAddr, time::Duration};

pub use flotilla_http::h2::Http2Limits;

/// Settings of the process-wide proxy; fixed for its lifetime.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// Number of worker threads. Each runs a single-threaded runtime and owns one socket of every port.
    pub workers: usize,
    /// Whether each worker thread submits its small socket reads and writes in batches, with io_uring. Where the kernel
    /// does not allow that, workers use ordinary system calls.
    pub io_uring: bool,
    /// How long a port keeps accepting connections after the last config generation has stopped using it; the port then
    /// closes. `None` selects the kernel's timeout for an incomplete TCP handshake, which is derived from
    /// `net.ipv4.tcp_synack_retries` (63 s + 1 s for the default of 5 retries).
    pub close_horizon: Option<Duration>,
    /// Maximum number of open connections across all ports. Connections over the limit are closed immediately and counted.
    pub max_connections: usize,
    /// Maximum number of open connections from one client address across all ports. The limit does not apply to load
    /// balancers: addresses in a port's `trusted_proxies` or passed to `Proxy::set_balancer_addresses`.
    pub max_connections_per_source: usize,
    /// Total number of open connections above which the per-client connection limit applies; 0 = always. The threshold
    /// avoids throttling a load balancer that is not configured as trusted, since all its connections appear to come
    /// from one client.
    pub source_bound_from: usize,
    /// Memory that the process may use, in bytes. Near it, caches shrink, compression stops, and new requests and
    /// connections are refused. `None`: whatever the machine and the cgroups of this process allow; 0 = no limit.
    pub memory_budget: Option<u64>,
    /// Total memory for the HTTP caches of all apps, in bytes. `None`: 256 MiB, or an eighth of the memory budget if
    /// that is less.
    pub cache_bytes: Option<u64>,
    /// How long a client may take to send its PROXY header, counted from accept. Applies only to ports that accept one.
    pub proxy_header_timeout: Duration,
    /// How long a client may take to send a ClientHello that is read only for SNI routing, counted from accept or from
    /// the end of the PROXY header.
    pub hello_timeout: Duration,
    /// Limits for HTTP/2 connections from clients.
    pub http2: Http2Limits,
    /// Zone in which this proxy runs, for pools that prefer targets in the same zone.
    pub zone: Option<String>,
    /// DNS server that resolves the names of targets, over UDP and TCP. `None`: the servers that the system is
    /// configured with.
    pub name_server: Option<SocketAddr>,
    /// Hook that each worker calls twice a second, for allocators that release freed memory only when the owning thread
    /// is active.
    pub give_back: fn(),
    /// How to resolve the conflict when two apps are configured to serve the same host name on the same port.
    pub names: NamesPolicy,
}

/// Default proxy settings, suitable for production.
impl Default for ProxyConfig {
    fn default() -> Self {
        Self {
            workers: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            io_uring: true,
            close_horizon: None,
            max_connections: 50_000,
            max_connections_per_source: 1_024,
            source_bound_from: 0,
            memory_budget: None,
            cache_bytes: None,
            // A proxy sends its header in the first packet; three seconds allow for one retransmission.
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
    /// Returns two numbers: the connection limit per client address, and the total number of open connections above
    /// which that limit is enforced. An explicitly configured limit (`set`) is always enforced. The default limit is
    /// enforced only once half of `max_connections` are open.
    pub fn source_bound(max_connections: usize, set: Option<usize>) -> (usize, usize) {
        let defaults = ProxyConfig::default();
        let total_limit = if max_connections == 0 { defaults.max_connections } else { max_connections };
        set.map_or((defaults.max_connections_per_source, total_limit / 2), |set| (set, 0))
    }
}

/// Policy for deciding which app serves a host name when two apps configure it on the same port; see
/// [`ProxyConfig::names`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NamesPolicy {
    /// If two apps configure the same host name on a port, the app that configured it first keeps the name for as long
    /// as it uses it. Meanwhile, preparing the second app's configuration fails.
    #[default]
    FirstHolder,
    /// Two apps may configure the same host name on a port. Of those that are serving, the app with the highest config
    /// generation number gets the traffic for the name. Use this policy only if generation numbers increase across all
    /// apps, and if such overlaps are temporary.
    NewestGeneration,
}
