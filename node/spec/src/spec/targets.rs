//! App spec settings for upstream targets, DNS resolution and load balancing.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Breaker, Check, Outlier, Override, PoolLimits, PoolUpstream, discovery::split_registry_target, units,
};

/// A target of a pool, written as `"host:port"` or a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Target {
    /// Address: `host:port`, `host:*` (the port that the client connected to), `srv:_service._proto.name`, `unix:/path`, `docker:LABEL=VALUE`,
    /// `k8s:NAMESPACE/SERVICE:PORT`, `consul:SERVICE` or `custom:SOURCE:QUERY`.
    pub address: String,
    /// The target's load balancing weight, 0 to 65535: its share of the pool's traffic relative to the other targets; 0
    /// = no traffic.
    #[serde(default = "Target::default_weight")]
    pub weight: u32,
    /// Zone of the target, for zone-aware load balancing (`balance.zone_aware`).
    #[serde(default)]
    pub zone: Option<String>,
    /// Whether this is a backup target, which receives traffic only while too few of the pool's other targets are
    /// available.
    #[serde(default)]
    pub backup: bool,
}

impl Target {
    /// Returns the service discovery source of the target: `docker`, `k8s`, `consul`, or a custom source that is
    /// compiled into the nodes. Returns `None` for an address or a DNS name.
    pub fn source(&self) -> Option<&str> {
        if let Some(registry) = self.registry() {
            return Some(registry);
        }
        match self.address.strip_prefix("custom:") {
            Some(custom) => custom.split_once(':').map(|(source, _)| source),
            // A host may be called `docker`.
            None => self
                .address
                .strip_prefix("docker:")
                .filter(|rest| rest.parse::<u16>().is_err())
                .map(|_| "docker"),
        }
    }

    /// Returns `k8s` or `consul` if the target is a service in one of these registries. A custom source with the same
    /// name, as in `custom:consul:web`, is a different source.
    pub fn registry(&self) -> Option<&str> {
        split_registry_target(&self.address).map(|(source, _)| source)
    }
}

/// A named pool of upstream targets that routes can refer to. Settings that it omits are inherited from the app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Pool {
    pub targets: Vec<Target>,
    pub resolve: Option<Resolve>,
    pub balance: Option<Balance>,
    pub check: Option<Check>,
    pub outlier: Option<Outlier>,
    pub breaker: Override<Breaker>,
    pub upstream: PoolUpstream,
    pub limits: PoolLimits,
}

impl Pool {
    /// Whether the upstream pool overrides any setting that it would otherwise inherit from its app.
    pub fn has_overrides(&self) -> bool {
        *self != Pool { targets: self.targets.clone(), ..Pool::default() }
    }
}

/// How the host names of targets are resolved.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Resolve {
    pub mode: ResolveMode,
    pub family: Family,
    /// Minimum time for which a DNS response is cached, even if its TTL is shorter.
    #[serde(deserialize_with = "units::duration")]
    pub min_ttl: Duration,
    /// Maximum time for which a DNS response is cached, even if its TTL is longer.
    #[serde(deserialize_with = "units::duration")]
    pub max_ttl: Duration,
    /// How long the last successful DNS response stays in use while the name fails to resolve.
    #[serde(deserialize_with = "units::duration")]
    pub stale: Duration,
}

/// Which of the resolved addresses of a host name are used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResolveMode {
    /// All resolved addresses of a target's host name are used.
    #[default]
    All,
    /// Of the addresses that a target's host name resolves to, only one per address family (IPv4, IPv6) is used.
    First,
}

/// The IP address families (IPv4, IPv6 or both) that are looked up for the host names of targets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Hash)]
#[serde(rename_all = "snake_case")]
pub enum Family {
    #[default]
    Any,
    V4,
    V6,
}

/// Load balancing across the targets of a pool, written as `"p2c"` or a table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct Balance {
    pub policy: Policy,
    /// The request attribute that the hash-based load balancing strategies `maglev`, `ring_hash` and `rendezvous` use
    /// as their key.
    pub hash_on: HashOn,
    /// Slow start period: how long a new target, or one that is available again, takes to reach its full share of
    /// traffic; zero = immediately.
    #[serde(deserialize_with = "units::duration")]
    pub slow_start: Duration,
    /// Whether targets in the node's zone are preferred as long as they can handle the traffic.
    pub zone_aware: bool,
    /// Load balancer panic threshold: the percentage of targets that must be available; 0 = off. If fewer are, and
    /// there are no backups, all targets are used, available or not.  [`Balance::PANIC_THRESHOLD_UNSET`] if the spec
    /// has no value; [`Balance::effective_panic_threshold`] resolves that.
    #[serde(deserialize_with = "panic_threshold")]
    pub panic_threshold: u32,
    /// Sticky sessions by a cookie that the proxy issues; `None` = off.
    pub sticky_cookie: Option<StickyCookie>,
    /// Whether each UDP datagram is balanced separately, even if no response is expected.
    pub per_datagram: bool,
}

/// The sticky session cookie that keeps a client on one target, written as the cookie's name or as a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct StickyCookie {
    pub name: String,
    /// The sticky session cookie's `Max-Age`; zero = the cookie expires with the browser session.
    #[serde(default, deserialize_with = "units::duration")]
    pub max_age: Duration,
    /// The cookie's `SameSite` attribute; `None` = the browser's default.
    #[serde(default)]
    pub same_site: Option<SameSite>,
}

/// The values of a cookie's `SameSite` attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SameSite {
    Strict,
    Lax,
    None,
}

impl StickyCookie {
    /// Creates the default settings for a sticky session cookie with this name, which expires with the browser session.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), max_age: Duration::ZERO, same_site: None }
    }
}

/// Strategy that chooses the target for a session or request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    #[default]
    P2c,
    PeakEwma,
    LeastConn,
    Random,
    RoundRobin,
    Maglev,
    RingHash,
    Rendezvous,
    /// A custom load balancing strategy that the embedding program has registered, written as `"custom:NAME"`.
    Custom(String),
}

/// The request attribute that is used as the key for hash-based load balancing. TCP sessions are always hashed by
/// client address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum HashOn {
    #[default]
    ClientIp,
    /// The load balancing hash key is the value of a request header, written as `"header:NAME"`.
    Header(String),
    /// The load balancing hash key is the value of a cookie, written as `"cookie:NAME"`.
    Cookie(String),
    /// The load balancing hash key is the request path, without the query.
    Path,
}

impl Target {
    /// Makes a target with this address and weight, and defaults for everything else.
    pub fn new(address: impl Into<String>, weight: u32) -> Self {
        Self { address: address.into(), weight, zone: None, backup: false }
    }

    /// The weight of a target that does not state one.
    pub fn default_weight() -> u32 {
        100
    }
}

impl Balance {
    /// Sentinel value for an app spec that sets no panic threshold for load balancing. Panic mode is then off, as with
    /// an explicit 0.
    ///
    /// The default is this sentinel rather than 0 in order to keep the digests of stored specs stable. A digest covers
    /// the spec's canonical form, which omits default values, and specs from the time when the default was 30 may
    /// contain an explicit 0.
    pub const PANIC_THRESHOLD_UNSET: u32 = u32::MAX;

    /// Returns the load balancer's panic threshold in percent: 0 (off) unless the app spec sets it.
    pub fn effective_panic_threshold(&self) -> u32 {
        if self.panic_threshold == Self::PANIC_THRESHOLD_UNSET { 0 } else { self.panic_threshold }
    }
}

fn panic_threshold<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    match u32::deserialize(deserializer)? {
        Balance::PANIC_THRESHOLD_UNSET => {
            Err(serde::de::Error::custom("expected a percentage from 0 to 100"))
        }
        percent => Ok(percent),
    }
}

impl Default for Balance {
    fn default() -> Self {
        Self {
            policy: Policy::P2c,
            hash_on: HashOn::ClientIp,
            slow_start: Duration::ZERO,
            zone_aware: false,
            panic_threshold: Self::PANIC_THRESHOLD_UNSET,
            sticky_cookie: None,
            per_datagram: false,
        }
    }
}

impl Policy {
    pub(crate) const WORDS: [&str; 8] =
        ["p2c", "peak_ewma", "least_conn", "random", "round_robin", "maglev", "ring_hash", "rendezvous"];

    /// Returns the name of the load balancing strategy. For a custom strategy, written as `custom:NAME`, returns only
    /// `NAME`.
    pub fn name(&self) -> &str {
        match self {
            Self::P2c => "p2c",
            Self::PeakEwma => "peak_ewma",
            Self::LeastConn => "least_conn",
            Self::Random => "random",
            Self::RoundRobin => "round_robin",
            Self::Maglev => "maglev",
            Self::RingHash => "ring_hash",
            Self::Rendezvous => "rendezvous",
            Self::Custom(name) => name,
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "p2c" => Self::P2c,
            "peak_ewma" => Self::PeakEwma,
            "least_conn" => Self::LeastConn,
            "random" => Self::Random,
            "round_robin" => Self::RoundRobin,
            "maglev" => Self::Maglev,
            "ring_hash" => Self::RingHash,
            "rendezvous" => Self::Rendezvous,
            text => Self::Custom(text.strip_prefix("custom:")?.to_owned()),
        })
    }

    /// Whether the strategy sends requests with the same hash key to the same target.
    pub(crate) fn is_hashing(&self) -> bool {
        match self {
            Self::Maglev | Self::RingHash | Self::Rendezvous | Self::Custom(_) => true,
            Self::P2c | Self::PeakEwma | Self::LeastConn | Self::Random | Self::RoundRobin => false,
        }
    }
}

impl Default for Resolve {
    fn default() -> Self {
        Self {
            mode: ResolveMode::All,
            family: Family::Any,
            min_ttl: Duration::from_secs(1),
            max_ttl: Duration::from_secs(60),
            stale: Duration::from_secs(600),
        }
    }
}
