//! App spec settings for upstream targets, DNS resolution and load balancing.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Breaker, Check, Outlier, Override, PoolLimits, PoolUpstream,
    discovery::split_registry_target,
    table::{OFF, Table, days, millis, secs},
};

/// A target of a pool, written as `"host:port"` or a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(short_form)]
pub struct Target {
    /// "HOST:PORT", "HOST:*" (the port that the client connected to), "srv:NAME", "unix:/PATH", "docker:LABEL=VALUE",
    /// "k8s:NAMESPACE/SERVICE:PORT", "consul:SERVICE" or "custom:NAME:QUERY".
    #[setting(no_default, example = r#""10.0.0.11:3000""#)]
    pub address: String,
    /// Share of each of its addresses in the pool's traffic, 0 to 65535.
    #[setting(default = Target::default_weight(), range = 0..=65_535)]
    pub weight: u32,
    /// Zone of the target, for balance.zone_aware.
    #[setting(example = r#""fra-1""#)]
    pub zone: Option<String>,
    /// Use it only while no primary target is available, or fewer than panic_threshold.
    pub backup: bool,
}

impl Target {
    /// The [source](Self::source) of targets that are containers.
    pub const DOCKER_SOURCE: &str = "docker";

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
                .map(|_| Self::DOCKER_SOURCE),
        }
    }

    /// Returns `k8s` or `consul` if the target is a service in one of these registries. A custom source with the same
    /// name, as in `custom:consul:web`, is a different source.
    pub fn registry(&self) -> Option<&str> {
        split_registry_target(&self.address).map(|(source, _)| source)
    }
}

/// A named pool of upstream targets that routes can refer to. Settings that it omits are inherited from the app.
#[derive(Clone, Debug, PartialEq, Eq, Table)]
pub struct Pool {
    /// Same forms as app.targets.
    #[setting(table, on = All, inherit = Replaces, required, example = r#"["10.0.0.21:3000"]"#)]
    pub targets: Vec<Target>,
    /// Merges with the app's table.
    #[setting(table, on = All, inherit = Merges, same_as = "resolve")]
    pub resolve: Option<Resolve>,
    /// Merges with the app's table.
    #[setting(table, inherit = Merges, same_as = "balance")]
    pub balance: Option<Balance>,
    /// Merges with the app's table.
    #[setting(table, on = All, inherit = Merges, same_as = "check")]
    pub check: Option<Check>,
    /// Merges with the app's table.
    #[setting(table, on = All, inherit = Merges, same_as = "outlier")]
    pub outlier: Option<Outlier>,
    /// Merges with the app's table; false = off.
    #[setting(table, on = All, inherit = Merges, same_as = "breaker")]
    pub breaker: Override<Breaker>,
    /// Fields that are not set here are the app's.
    #[setting(table, inherit = ReplacesFields, same_as = "upstream")]
    pub upstream: PoolUpstream,
    /// Limits that are not set here are the app's; 0 = no limit.
    #[setting(table)]
    pub limits: PoolLimits,
}

impl Pool {
    /// Whether the upstream pool overrides any setting that it would otherwise inherit from its app.
    pub fn has_overrides(&self) -> bool {
        *self != Pool { targets: self.targets.clone(), ..Pool::default() }
    }
}

/// How the host names of targets are resolved.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
pub struct Resolve {
    /// `"first"`: one address of each family instead of all.
    pub mode: ResolveMode,
    /// Address families to use.
    #[setting(or = r#""v4", "v6""#)]
    pub family: Family,
    /// Minimum time to cache a DNS response.
    #[setting(default = secs(1), range = millis(1)..=days(30))]
    pub min_ttl: Duration,
    /// Maximum time to cache a DNS response.
    #[setting(default = secs(60), range = millis(1)..=days(30))]
    pub max_ttl: Duration,
    /// How long the last DNS response is used while the name cannot be resolved.
    #[setting(default = secs(600), range = OFF..=days(30))]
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
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(short_form)]
pub struct Balance {
    /// Load balancing algorithm.
    #[setting(on = All)]
    #[setting(
        or = r#""peak_ewma", "least_conn", "random", "round_robin", "maglev", "ring_hash", "rendezvous", "failover", "custom:NAME""#
    )]
    pub policy: Policy,
    /// Hash key for maglev, ring_hash, rendezvous.
    #[setting(on = Http, or = r#""path", "header:NAME", "cookie:NAME""#)]
    pub hash_on: HashOn,
    /// How long a new or recovered target takes to reach its full share.
    #[setting(range = OFF..=days(30), on = All)]
    pub slow_start: Duration,
    /// Prefer targets in the zone of the node.
    #[setting(on = All)]
    pub zone_aware: bool,
    /// Use all targets if fewer than this percentage are available; 0 = never.
    ///
    /// A written 0 is stored, unlike the default; see [`Balance::effective_panic_threshold`].
    #[setting(range = 0..=100, on = All, shown_default = "0")]
    pub panic_threshold: Option<u32>,
    /// Sticky sessions by a cookie that the proxy issues; its name or a table; off without this table.
    #[setting(table, on = Http)]
    #[setting(instead = "write `balance = \"maglev\"` to keep a client address on one target")]
    pub sticky_cookie: Option<StickyCookie>,
    /// `true`: each UDP datagram is balanced separately, for one-way traffic.
    #[setting(on = Udp)]
    pub per_datagram: bool,
    /// `false`: with failover, traffic stays on its target when an earlier one recovers.
    #[setting(default = true, on = All)]
    pub failback: bool,
}

/// The sticky session cookie that keeps a client on one target, written as the cookie's name or as a table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Table)]
#[table(short_form)]
pub struct StickyCookie {
    /// Name of the cookie.
    #[setting(no_default, example = r#""srv""#)]
    pub name: String,
    /// Lifetime of the cookie; 0s = until the browser is closed.
    pub max_age: Duration,
    /// Also "strict" or "none"; default: the browser's.
    #[setting(example = r#""lax""#)]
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
        Self::with_defaults(name.into())
    }
}

/// Strategy that chooses the target for a session or request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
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
    /// All traffic goes to the first target that passes its check.
    Failover,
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
        Self { weight, ..Self::with_defaults(address.into()) }
    }

    /// The weight of a target that does not state one.
    pub fn default_weight() -> u32 {
        100
    }
}

impl Balance {
    pub fn is_failover(&self) -> bool {
        self.policy == Policy::Failover
    }

    /// Returns the percentage of available targets below which all are used; 0 = never.
    pub fn effective_panic_threshold(&self) -> u32 {
        self.panic_threshold.unwrap_or(0)
    }
}

impl Policy {
    pub(crate) const WORDS: [&str; 9] = [
        "p2c",
        "peak_ewma",
        "least_conn",
        "random",
        "round_robin",
        "maglev",
        "ring_hash",
        "rendezvous",
        "failover",
    ];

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
            Self::Failover => "failover",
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
            "failover" => Self::Failover,
            text => Self::Custom(text.strip_prefix("custom:")?.to_owned()),
        })
    }

    /// Whether the strategy sends requests with the same hash key to the same target.
    pub(crate) fn is_hashing(&self) -> bool {
        match self {
            Self::Maglev | Self::RingHash | Self::Rendezvous | Self::Custom(_) => true,
            Self::P2c
            | Self::PeakEwma
            | Self::LeastConn
            | Self::Random
            | Self::RoundRobin
            | Self::Failover => false,
        }
    }
}
