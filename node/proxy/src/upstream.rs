//! An upstream pool of an app: resolves its targets to endpoints, health-checks them, and publishes the set of
//! available endpoints to the worker threads.
//!
//! This work runs on the proxy's control runtime, not on the workers, which only receive immutable endpoint sets. The
//! per-worker state (pending counts, idle connections) is in the `pool` module.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet, HashSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::{ArcSwap, ArcSwapOption};
use flotilla_net::address::Address;
use flotilla_rules::model::{Dependency, PoolSettings, TransportProtocol};
use flotilla_spec::ReplicationRole;
use tokio::{sync::Notify, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    balance::Layout, concurrency_limit::WaitQueue, endpoint_stats::EndpointStats, pool_task::PoolTask,
    select::Selection,
};
use crate::{app_group::Membership, tls::upstream::UpstreamTransport};

pub mod balance;
mod breaker;
pub(crate) mod concurrency_limit;
pub(crate) mod conn;
pub(crate) mod conn_pool;
pub(crate) mod connect;
pub(crate) mod dial;
pub(crate) mod discovery;
pub(crate) mod endpoint_stats;
pub(crate) mod ewma;
pub mod failover;
pub(crate) mod grpc_health;
pub(crate) mod h2;
mod health;
mod health_check;
mod known_healthy;
mod last_known;
mod life_cycle;
mod lineage;
pub mod one_shot;
mod outlier;
pub(crate) mod pool;
mod pool_task;
mod resolve;
pub(crate) mod retry;
mod select;
mod shared_check;
pub(crate) mod sticky;
mod weighted_index;
pub(crate) mod worker_apps;

pub(crate) use pool_task::health_check_transport;
pub use resolve::{DnsProbe, connect_allowed};
pub(crate) use resolve::{Resolver, connect_within};
pub use resolve::{connect, connect_from, resolve_host};
pub(crate) use weighted_index::{scale, scale_to};

/// What the pools of one proxy share, so that a name is resolved and an endpoint is checked once for all of them.
#[derive(Clone)]
pub(crate) struct PoolServices {
    resolver: Arc<Resolver>,
    checks: Arc<shared_check::Registry>,
    pub(crate) healthy: Arc<known_healthy::KnownHealthy>,
}

impl PoolServices {
    pub(crate) fn new(resolver: Arc<Resolver>) -> Self {
        Self { resolver, checks: Arc::new(shared_check::Registry::new()), healthy: Arc::default() }
    }
}

/// An immutable snapshot of the endpoints of one upstream pool. Each change publishes a new snapshot.
#[derive(Debug, Default)]
pub struct EndpointSet {
    /// Every resolved endpoint, ordered by target and address, without duplicates.
    pub endpoints: Vec<Endpoint>,
    /// Indexes of the endpoints that the load balancer may currently pick, in ascending order.
    pub available: Vec<u32>,
    /// Indexes of usable endpoints that get no normal traffic: backups, and endpoints in other zones. A retry uses them
    /// once it has tried every endpoint that does get normal traffic.
    pub reserve: Vec<u32>,
    /// Indexes of ejected endpoints that pass their checks, for when no other endpoint accepts a connection.
    ejected: Vec<u32>,
    /// The cumulative effective weights of the available endpoints, for weighted picks.
    weighted_index: weighted_index::WeightedIndex,
    layout: Option<Arc<dyn Any + Send + Sync>>,
    version: u64,
    /// Whether any endpoint has a half-open circuit breaker, in which case the load balancer must check whether it may
    /// send a trial request to that endpoint.
    pub(crate) has_half_open: bool,
    /// Whether any upstream host in the endpoint set has both IPv4 and IPv6 addresses.
    pub(crate) has_dual_stack: bool,
}

/// One resolved address of an upstream target, to which the load balancer can send traffic.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub address: Address,
    /// The upstream target that this endpoint was resolved from, as written in the configuration; used as a metric
    /// label.
    pub target: Arc<str>,
    /// The endpoint's load balancing weight: its share of the traffic relative to the other endpoints; 0 = no traffic.
    pub weight: u32,
    /// See [`NamedAddress::name`].
    pub(crate) name: Option<Arc<str>>,
    /// Whether the pool has another name at this address.
    shares_address: bool,
    /// Whether the pool is one port of `HOST:*`, all of which must send a client to the same host.
    is_same_port: bool,
    /// Statistics on the outcomes of requests to the endpoint; `None` if they are not tracked.
    pub(crate) stats: Option<Arc<EndpointStats>>,
    /// Whether the endpoint's circuit breaker is half-open.
    pub(crate) is_half_open: bool,
    /// Whether the endpoint is healthy enough to keep its sticky sessions, whatever its weight.
    pub(crate) keeps_sessions: bool,
    /// Index of the endpoint's host among the hosts that its target resolves to; set only if that host has both IPv4
    /// and IPv6 addresses.
    pub(crate) dual_stack: Option<u16>,
    /// The other address of a host that has exactly one in each family, and so is one server.
    pub(crate) twin: Option<Address>,
    rank: Rank,
    /// Lets the pool's successor continue the slow start. It takes no part in comparisons.
    slow_start_since: Option<Instant>,
    /// A token that is cancelled to close the endpoint's sessions when health checks mark it down; `None` if its
    /// sessions are to stay open.
    pub(crate) down_token: Option<Arc<CancellationToken>>,
    /// Cancelled when DNS or service discovery removes the endpoint; `None` for static addresses.
    pub(crate) removal: Option<Arc<CancellationToken>>,
}

/// What distinguishes the endpoints of a pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct NamedAddress {
    address: Address,
    /// The target, if its name is sent as `Host` or SNI. One address may then lead to a different server for each name.
    name: Option<Arc<str>>,
}

impl std::ops::Deref for NamedAddress {
    type Target = Address;

    fn deref(&self) -> &Address {
        &self.address
    }
}

impl std::fmt::Display for NamedAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.address)?;
        self.name.iter().try_for_each(|name| write!(f, " ({name})"))
    }
}

/// The order in which a request falls back to endpoints. Only failures take it to a higher rank, and load never does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_backup: bool,
    is_fallback_family: bool,
}

impl PartialEq for Endpoint {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            address,
            target,
            weight,
            name,
            shares_address,
            is_same_port: _,
            stats,
            is_half_open,
            keeps_sessions,
            dual_stack,
            twin,
            rank,
            slow_start_since: _,
            down_token,
            removal,
        } = self;
        (address, target, *weight, *is_half_open, *dual_stack)
            == (&other.address, &other.target, other.weight, other.is_half_open, other.dual_stack)
            && (name, *shares_address) == (&other.name, other.shares_address)
            && (*keeps_sessions, twin, *rank) == (other.keeps_sessions, &other.twin, other.rank)
            && stats.as_ref().map(Arc::as_ptr) == other.stats.as_ref().map(Arc::as_ptr)
            && down_token.as_ref().map(Arc::as_ptr) == other.down_token.as_ref().map(Arc::as_ptr)
            && removal.as_ref().map(Arc::as_ptr) == other.removal.as_ref().map(Arc::as_ptr)
    }
}

impl EndpointSet {
    /// Creates an endpoint set. `available` are indexes into `endpoints`, ascending. Endpoints of weight 0 are health
    /// checked but take no traffic, so they are removed from `available` here and no load balancing strategy has to
    /// consider them.
    pub fn new(endpoints: Vec<Endpoint>, mut available: Vec<u32>) -> Self {
        available.retain(|&i| endpoints[i as usize].weight > 0);
        let chosen = available.iter().map(|&i| (i, endpoints[i as usize].weight)).collect();
        Self::from_selection(endpoints, Selection { chosen, ..Selection::default() })
    }

    fn from_selection(endpoints: Vec<Endpoint>, selection: Selection) -> Self {
        static LAST_VERSION: AtomicU64 = AtomicU64::new(0);
        let Selection { chosen, reserve, ejected, is_panic: _ } = selection;
        let weighted_index = weighted_index::WeightedIndex::new(chosen.iter().map(|&(_, weight)| weight));
        let available = chosen.into_iter().map(|(endpoint, _)| endpoint).collect();
        let version = LAST_VERSION.fetch_add(1, Relaxed) + 1;
        let has_half_open = endpoints.iter().any(|endpoint| endpoint.is_half_open);
        let has_dual_stack = endpoints.iter().any(|endpoint| endpoint.dual_stack.is_some());
        Self {
            endpoints,
            available,
            reserve,
            ejected,
            weighted_index,
            layout: None,
            version,
            has_half_open,
            has_dual_stack,
        }
    }

    /// Attaches the lookup data, such as a hash ring, that a load balancing strategy has precomputed for this endpoint
    /// set.
    #[must_use]
    pub fn with_layout(mut self, layout: &Layout) -> Self {
        self.layout = Some(layout(&self));
        self
    }

    /// Reuses the load balancing strategy's precomputed lookup data, such as a hash ring, from the endpoint set
    /// `other`. This is valid if both sets have the same endpoints with the same weights, because the data depends
    /// on nothing else.
    fn with_layout_of(mut self, other: &Self) -> Self {
        self.layout.clone_from(&other.layout);
        self
    }

    /// Returns the lookup data that the load balancing strategy has precomputed for this endpoint set, if its type is
    /// `T`.
    pub fn layout<T: Any>(&self) -> Option<&T> {
        self.layout.as_ref()?.downcast_ref()
    }

    fn usable(&self) -> impl Iterator<Item = u32> + '_ {
        self.available.iter().chain(&self.reserve).copied()
    }

    /// Returns a process-wide unique id of this endpoint set, for load balancing strategies that cache state per set.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the available endpoints with their configured weights, without the reduction during slow start.
    pub fn eligible(&self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.available.iter().map(|&endpoint| (endpoint, self.endpoints[endpoint as usize].weight))
    }
}

impl Endpoint {
    /// Creates an upstream endpoint without health state or stats. `target` is the configured target that the endpoint
    /// belongs to, as the user wrote it.
    pub fn new(address: impl Into<Address>, target: impl Into<Arc<str>>, weight: u32) -> Self {
        Self {
            address: address.into(),
            target: target.into(),
            weight,
            name: None,
            shares_address: false,
            is_same_port: false,
            stats: None,
            is_half_open: false,
            keeps_sessions: false,
            dual_stack: None,
            twin: None,
            rank: Rank::default(),
            slow_start_since: None,
            down_token: None,
            removal: None,
        }
    }

    /// Returns a hash of the endpoint's address, and of its name if the address has several, for hash-based load
    /// balancing. The hash is the same on every node.
    pub fn identity(&self) -> u64 {
        let name = if self.shares_address { &*self.target } else { "" };
        let text = match self.address.inet().filter(|_| self.is_same_port) {
            Some(at) => format!("{}{}", at.ip(), name.rsplit_once(':').map_or("", |(host, _)| host)),
            None => format!("{}{name}", self.address),
        };
        flotilla_rules::hash_key::hash(text.as_bytes())
    }

    fn key(&self) -> NamedAddress {
        NamedAddress { address: self.address.clone(), name: self.name.clone() }
    }

    /// Whether this is the endpoint that `target` has at `address`.
    pub(crate) fn is(&self, address: &Address, target: &str) -> bool {
        self.address == *address && self.name.as_deref().is_none_or(|name| name == target)
    }
}

/// Status of one target of a dependency.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetStatus {
    pub dependency: Dependency,
    /// The upstream target's address or host name, as written in the configuration.
    pub target: Arc<str>,
    pub resolution: Resolution,
    pub endpoints: Vec<EndpointStatus>,
}

impl TargetStatus {
    /// Whether an endpoint has had no health check yet. Until then, its clients would be sent elsewhere.
    pub fn has_unchecked_endpoint(&self) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.available.is_none() && endpoint.last_error.is_none())
    }
}

/// Result of the DNS lookup of an upstream target's host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// The target's host name has not been looked up in DNS yet.
    Pending,
    Resolved,
    /// The last DNS lookup failed with this error. The target's status still lists the endpoints from the last
    /// successful lookup, unless that result is too old.
    Failed(String),
}

/// The health status of one upstream endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointStatus {
    pub address: Address,
    /// Whether the endpoint passes its health checks; `None` until the first check has finished, and while a newly
    /// discovered server may still be starting.
    pub available: Option<bool>,
    /// `None` if the endpoint passed its last health check, and its requests do not fail.
    pub last_error: Option<EndpointError>,
    /// Whether the endpoint is temporarily ejected after consecutive failures, regardless of its health checks.
    pub ejected: bool,
    /// Whether service discovery lists the endpoint as shutting down. It gets new traffic
    /// only while no other endpoint is available.
    pub is_terminating: bool,
}

/// Why an endpoint's last health check has failed, or that its requests fail.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    #[error("connection refused")]
    Refused,
    /// The server works, but does not have the role that the check expects.
    #[error("it is a {}", if *.expected == ReplicationRole::Primary { "replica" } else { "primary" })]
    WrongRole { expected: ReplicationRole },
    /// Any other failure of the health check.
    #[error("{0}")]
    Check(String),
    #[error("its recent requests and connections have all failed")]
    RequestsFail,
    #[error("its requests and its last health check have failed")]
    RequestsAndCheckFail,
    #[error("its circuit breaker is open")]
    CircuitOpen,
}

impl EndpointStatus {
    /// Whether the endpoint is failing although it is neither ejected nor marked down by a health check: its circuit
    /// breaker is open, or all its requests fail but outlier detection is not allowed to eject it.
    pub fn is_failing(&self) -> bool {
        use EndpointError::{CircuitOpen, RequestsAndCheckFail, RequestsFail};
        matches!(self.last_error, Some(RequestsFail | RequestsAndCheckFail | CircuitOpen))
    }

    /// Whether the endpoint's last health check has failed.
    pub fn has_failed_check(&self) -> bool {
        !matches!(self.last_error, None | Some(EndpointError::RequestsFail | EndpointError::CircuitOpen))
    }
}

/// The context of an upstream pool: its name, its app, and the proxy's zone and number of worker threads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolContext<'a> {
    pub(crate) app: &'a str,
    pub(crate) pool: &'a str,
    pub(crate) zone: Option<&'a str>,
    /// Number of worker threads that load balance over the upstream pool.
    pub(crate) workers: usize,
}

/// Overrides of the configured weights, keyed by the target as the user wrote it or by the address of one of its
/// endpoints; 0 = no new sessions and requests.
pub type Weights = BTreeMap<String, u32>;

/// What an operator or the leader has set for the targets of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetOverrides {
    pub weights: Weights,
    /// Named like the keys of `weights`. These have weight 0, and lose their sticky sessions too.
    pub drained: BTreeSet<String>,
    /// The server of each failover pool for which the fleet holds a choice.
    pub chosen: BTreeMap<String, failover::Server>,
    /// Whether a pool may use another server while the chosen one fails its check.
    pub is_leaderless: bool,
}

impl TargetOverrides {
    pub(crate) fn is_empty(&self) -> bool {
        self.weights.is_empty() && self.drained.is_empty() && self.chosen.is_empty()
    }

    pub(crate) fn weight(&self, name: &str) -> Option<u32> {
        if self.drained.contains(name) { Some(0) } else { self.weights.get(name).copied() }
    }
}

/// Whether `names` has an endpoint's target or its address, like the keys of [`Weights`].
pub(crate) fn is_named(names: &BTreeSet<String>, target: &str, address: &Address) -> bool {
    names.contains(target) || names.contains(&address.to_string())
}

/// Callback for changes to the endpoints of an upstream pool. It receives human-readable messages that describe them.
pub(crate) type OnChange = dyn Fn(&[String]) + Send + Sync;

/// The control plane state of one upstream pool, with the endpoint set and target status that it publishes.
pub struct Upstream {
    set: ArcSwap<EndpointSet>,
    status: ArcSwap<Vec<TargetStatus>>,
    failover: ArcSwapOption<failover::Status>,
    /// TLS and other settings for the connections of health checks.
    transport: Option<Arc<UpstreamTransport>>,
    overrides: ArcSwap<TargetOverrides>,
    /// Wakes the upstream pool's background task after the overrides of its target weights, or `choice`, have changed.
    weights_changed: Notify,
    /// Set only in a pool with `failover` or `close_sessions`.
    choice: OnceLock<Arc<Mutex<pool_task::SharedChoice>>>,
    /// Signals an upstream pool's background task to health-check its available endpoints now, outside the regular
    /// schedule.
    recheck_requested: Notify,
    /// When the latest successful on-demand health check (one outside the regular schedule) of any endpoint in the
    /// upstream pool was requested.
    recheck_passed_at: Mutex<Option<Instant>>,
    failures: pool_task::ClientFailures,
    check_requests: pool_task::CheckRequests,
    /// Whether the pool's endpoints can never change, in which case it needs no background task for DNS lookups and
    /// health checks.
    is_static: AtomicBool,
    /// The queue of requests and sessions that are waiting because the pool is at its concurrency limit. They are woken
    /// when the pool's endpoints change.
    wait_queue: Mutex<Weak<WaitQueue>>,
    exclusions: Exclusions,
    /// The transport protocol with which the upstream pool's endpoints are reached: UDP if only UDP ports forward to it,
    /// otherwise TCP.
    pub(crate) protocol: TransportProtocol,
    services: PoolServices,
}

/// The rules that exclude addresses from an upstream pool's endpoints.
#[derive(Default)]
pub(crate) struct Exclusions {
    /// The app's own listen addresses: an endpoint at one of them would create a forwarding loop.
    pub(crate) listen_addresses: Vec<SocketAddr>,
    pub(crate) membership: Arc<Membership>,
}

impl Upstream {
    /// Starts an upstream pool's DNS lookups and health checks. The `changed` callback is notified of endpoint changes,
    /// with messages that describe them.
    #[allow(clippy::too_many_arguments, reason = "all of them are needed to start a pool")]
    pub(crate) fn start_with(
        services: PoolServices,
        pool: &PoolSettings,
        transport: Option<Arc<UpstreamTransport>>,
        protocol: TransportProtocol,
        exclusions: Exclusions,
        overrides: &Arc<TargetOverrides>,
        predecessor: Option<&Self>,
        context: PoolContext<'_>,
        layout: Option<Layout>,
        tasks: &TaskTracker,
        stop: CancellationToken,
        changed: Arc<OnChange>,
    ) -> Arc<Self> {
        let upstream = Arc::new(Self {
            set: ArcSwap::default(),
            status: ArcSwap::default(),
            failover: ArcSwapOption::empty(),
            transport,
            overrides: ArcSwap::new(Arc::clone(overrides)),
            weights_changed: Notify::new(),
            choice: OnceLock::new(),
            recheck_requested: Notify::new(),
            recheck_passed_at: Mutex::default(),
            failures: pool_task::ClientFailures::default(),
            check_requests: pool_task::CheckRequests::default(),
            is_static: AtomicBool::new(false),
            wait_queue: Mutex::default(),
            exclusions,
            protocol,
            services,
        });
        let task = PoolTask::new(upstream.clone(), context, pool, layout, predecessor);
        // A single address without checks never changes, so 10,000 apps of that kind cost no task at all.
        match task.is_static() {
            true => upstream.is_static.store(true, Relaxed),
            false => drop(tasks.spawn(task.run(stop, changed))),
        }
        upstream
    }

    /// Whether the available endpoints have been checked since `since`, and one has passed; the others are then down. If
    /// not, triggers such checks, so that a later call can succeed.
    pub(crate) fn recheck(&self, since: Instant) -> bool {
        let has_passed = crate::limit::lock(&self.recheck_passed_at).is_some_and(|at| at >= since);
        if !has_passed {
            self.recheck_requested.notify_one();
        }
        has_passed
    }

    /// Checks an endpoint now, and succeeds if it passes and may be used.
    pub(crate) async fn check_now(&self, endpoint: &Endpoint) -> Result<(), String> {
        match self.is_static.load(Relaxed) {
            true => Ok(()),
            false => self.check_requests.send(endpoint.key()).await,
        }
    }

    /// Overrides target weights while the pool runs. Sessions and requests in progress are not affected.
    pub(crate) fn set_overrides(
        self: &Arc<Self>,
        overrides: &Arc<TargetOverrides>,
        pool: &PoolSettings,
        context: PoolContext<'_>,
        layout: Option<Layout>,
    ) {
        self.overrides.store(Arc::clone(overrides));
        match self.is_static.load(Relaxed) {
            // The pool has no running task. Constructing a new one finds the same endpoints and publishes them.
            true => drop(PoolTask::new(Arc::clone(self), context, pool, layout, None)),
            false => self.weights_changed.notify_one(),
        }
    }

    /// Registers `queue`, which holds requests that wait for upstream capacity, to be woken whenever the pool's
    /// endpoints change, because a new endpoint has free capacity.
    pub(crate) fn wake_on_change(&self, queue: &Arc<WaitQueue>) {
        *crate::limit::lock(&self.wait_queue) = Arc::downgrade(queue);
    }

    /// Publishes the upstream pool's new set of endpoints to the worker threads.
    fn publish(&self, set: EndpointSet) {
        self.set.store(Arc::new(set));
        if let Some(queue) = crate::limit::lock(&self.wait_queue).upgrade() {
            queue.wake_first();
        }
    }

    /// Returns the listen addresses of the app that owns this upstream pool, for detecting forwarding loops; empty if
    /// none were given when the pool was started.
    pub(crate) fn listen_addresses(&self) -> &[SocketAddr] {
        &self.exclusions.listen_addresses
    }

    /// Whether an endpoint address is one of the app's own listen addresses, which would create a forwarding loop.
    fn is_own_listener(&self, address: &Address) -> bool {
        let Some(to) = address.inet() else { return false };
        let is_match = |listen: &SocketAddr| {
            // `::` also accepts IPv4, while `0.0.0.0` accepts only IPv4.
            let is_wildcard = listen.ip().is_unspecified() && (listen.is_ipv6() || to.is_ipv4());
            listen.port() == to.port() && (listen.ip() == to.ip() || is_wildcard && is_local_address(to.ip()))
        };
        self.listen_addresses().iter().any(is_match)
    }

    /// Whether an endpoint address is outside the networks that the app may connect to, which are configured per group
    /// of apps.
    fn is_denied(&self, address: &Address) -> bool {
        address.inet().is_some_and(|to| !self.exclusions.membership.may_connect_to(to.ip()))
    }

    /// Returns the connection settings for the pool's health checks, whose TLS files may need to be reloaded.
    pub(crate) fn transport(&self) -> Option<&Arc<UpstreamTransport>> {
        self.transport.as_ref()
    }

    /// Returns the current endpoint set that workers load balance over. Reading it takes one atomic load and no lock.
    pub fn set(&self) -> &ArcSwap<EndpointSet> {
        &self.set
    }

    /// Returns `None` unless the pool has `balance = "failover"`.
    pub(crate) fn failover(&self) -> Option<Arc<failover::Status>> {
        self.failover.load_full()
    }

    /// Returns the status of each target, in the order of the configuration.
    pub fn status(&self) -> Vec<TargetStatus> {
        let mut status = self.status.load().as_ref().clone();
        // Read here and not published, because a pool with a single unchecked endpoint has no background task.
        let set = self.set.load();
        let failing =
            set.endpoints.iter().filter(|one| one.stats.as_ref().is_some_and(|stats| stats.is_failing()));
        let failing: HashSet<_> = failing.map(|one| (&one.address, one.name.as_deref())).collect();
        for TargetStatus { target, endpoints, .. } in &mut status {
            for endpoint in endpoints.iter_mut().filter(|one| one.available == Some(true) && !one.ejected) {
                if [None, Some(&**target)].iter().any(|name| failing.contains(&(&endpoint.address, *name))) {
                    endpoint.last_error = Some(match endpoint.has_failed_check() {
                        true => EndpointError::RequestsAndCheckFail,
                        false => EndpointError::RequestsFail,
                    });
                }
            }
        }
        status
    }
}

/// Whether an IP address belongs to this machine. It does if the kernel's route to the address uses the same address as
/// its source. The route is looked up by connecting a UDP socket, which sends nothing.
///
/// Trying to bind to the address would not be a valid test: with `ip_nonlocal_bind`, which many load balancers set,
/// binding to any address succeeds.
fn is_local_address(ip: IpAddr) -> bool {
    let any =
        if ip.is_ipv6() { IpAddr::V6(Ipv6Addr::UNSPECIFIED) } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) };
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect((ip, 9))?;
        socket.local_addr()
    });
    ip.is_loopback() || ip.is_unspecified() || source.is_ok_and(|from| from.ip() == ip)
}

#[cfg(test)]
mod tests;
