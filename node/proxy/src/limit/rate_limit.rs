//! Per-client rate limits: a rate and a burst for each key.
//!
//! The workers of a node share a limiter, because a client with one connection reaches only one of them. A lookup locks
//! one of many shards, and happens only if a rate limit is configured.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_spec::{LimitScope, Rate, RateKey};
use tokio::time::Instant;

use super::{
    buckets::{Jitter, Quota, Table, nanos},
    lock,
    shared::{
        SharedLimits,
        rate::{PendingCheck, SharedBuckets},
        stable_id,
    },
    top_keys::Rejections,
};

/// Number of separately locked shards in the rate limiter's table.
pub(super) const SHARDS: usize = 16;

/// One rate limit of an app or a route, shared by all config generations that have the same settings for it.
pub(crate) struct RateLimiter {
    pub(crate) id: RateLimitId,
    pub(crate) config: Rate,
    pub(crate) rejections: Rejections,
    store: Store,
}

/// The identity of a rate limit, which is the same on all nodes and in all versions of the app's configuration. It does
/// not include the allowed number of requests, so a fleet-wide limit keeps its token buckets when that number changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RateLimitId {
    pub(crate) app: Arc<str>,
    /// The name of the rate limit in `RateLimit` headers, metrics and logs: that of its route, or `app`, with `.2`, `.3`
    /// and so on for the further limits in a list.
    pub(crate) name: String,
    route: String,
    /// A hash that identifies a rate limit. It covers the limit's app, route, key and period. If several limits have
    /// the same values for these, their order in the configuration distinguishes them.
    pub(super) hash: u64,
}

enum Store {
    Node(NodeBuckets),
    Shared(Arc<SharedBuckets>),
}

/// The per-key token buckets of a rate limit that applies to this node alone.
struct NodeBuckets {
    quota: Quota,
    epoch: Instant,
    /// The hasher for rate limit keys. Randomly seeded, so that an attacker cannot choose colliding keys.
    hasher: RandomState,
    shards: Box<[Mutex<Shard>]>,
}

struct Shard {
    table: Table<()>,
    jitter: Jitter,
    checked: u64,
}

/// The key under which a request is counted for rate limiting.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    Client(IpAddr),
    Header(&'a [u8]),
    Route(&'a str),
}

/// The result of checking a request against a rate limit: either decided locally, or pending until the aggregator, the
/// node that keeps the buckets of fleet-wide limits, replies.
pub(crate) enum Check {
    Decided(Decision),
    Pending(PendingCheck),
}

/// Whether a rate limit allows a request, and the state of the request's bucket afterwards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decision {
    /// The outcome of the rate limit check, in nanoseconds: `Ok` with the time until the request's bucket is full again
    /// if the request is allowed, or `Err` with the time until the next request will be allowed.
    pub(super) debt: Result<u64, u64>,
    pub(super) quota: Quota,
    /// Whether the rate limiter's table was full, so that a key still in use was evicted to make room for this
    /// request's key.
    pub(crate) has_evicted: bool,
    /// Whether a rejection proves that the client is above the limit. For a fleet-wide limit, only a timely decision of
    /// the aggregator does.
    pub(crate) may_ban: bool,
}

impl RateLimitId {
    /// Returns the id of a rate limit. `route` is the name of its route, or empty for an app-level limit. `earlier`
    /// holds the app's rate limiters that precede this one; it is used to number the limits when a route has several.
    pub(crate) fn new(app: &Arc<str>, route: &str, config: &Rate, earlier: &[Arc<RateLimiter>]) -> Self {
        let siblings = || earlier.iter().rev().take_while(|limiter| limiter.id.route == route);
        let equal =
            siblings().filter(|other| (&other.config.key, other.config.per) == (&config.key, config.per));
        let key = match &config.key {
            RateKey::ClientIp => "client_ip".to_owned(),
            RateKey::Route => "route".to_owned(),
            RateKey::Header(name) => format!("header:{name}"),
        };
        let owner = if route.is_empty() { "app" } else { route };
        Self {
            app: Arc::clone(app),
            name: match siblings().count() {
                0 => owner.to_owned(),
                before => format!("{owner}.{}", before + 1),
            },
            route: route.to_owned(),
            hash: stable_id(&format!(
                "{app} rate {route} {key} {} {}",
                config.per.as_millis(),
                equal.count()
            )),
        }
    }
}

impl RateLimiter {
    pub(crate) fn new(id: RateLimitId, config: &Rate, shared: &Arc<SharedLimits>) -> RateLimiter {
        let burst = if config.burst == 0 { config.per_second } else { config.burst };
        let quota = Quota::new(config.per_second, config.per, burst);
        let shard = |_| {
            Mutex::new(Shard {
                table: Table::new((config.max_keys as usize).div_ceil(SHARDS)),
                jitter: Jitter::default(),
                checked: 0,
            })
        };
        let store = match config.scope {
            LimitScope::Fleet if shared.is_enabled() => {
                Store::Shared(Arc::new(SharedBuckets::new(&id, quota, config, shared)))
            }
            LimitScope::Fleet | LimitScope::Node => Store::Node(NodeBuckets {
                quota,
                epoch: Instant::now(),
                hasher: RandomState::new(),
                shards: (0..SHARDS).map(shard).collect(),
            }),
        };
        RateLimiter { id, config: config.clone(), rejections: Rejections::default(), store }
    }

    /// Counts a request against the bucket for its key. `held` is how long a pause or a stall has kept it from being counted.
    #[inline]
    pub(crate) fn check(&self, key: Key<'_>, held: Duration, now: Instant) -> Check {
        match &self.store {
            Store::Node(buckets) => Check::Decided(buckets.check(key.normalize(), nanos(held), now)),
            Store::Shared(buckets) => buckets.check(key.normalize(), nanos(held), now),
        }
    }

    /// Returns the number of requests that this node has checked against the rate limit.
    pub(crate) fn checked(&self) -> u64 {
        match &self.store {
            Store::Node(buckets) => buckets.shards.iter().map(|shard| lock(shard).checked).sum(),
            Store::Shared(buckets) => buckets.checked(),
        }
    }
}

impl NodeBuckets {
    #[inline]
    fn check(&self, key: Key<'_>, held: u64, now: Instant) -> Decision {
        let hash = self.hasher.hash_one(key);
        let now = nanos(now.saturating_duration_since(self.epoch));
        let mut shard = lock(&self.shards[shard_index(hash)]);
        shard.checked += 1;
        let arrival = shard.jitter.observe(held, now);
        let (bucket, has_evicted) = shard.table.bucket(hash, arrival.earliest);
        let debt = self.quota.check_within(bucket.full_at, arrival).map(|full_at| {
            bucket.full_at = full_at;
            full_at.saturating_sub(arrival.now)
        });
        Decision { debt, quota: self.quota, has_evicted, may_ban: true }
    }
}

/// Selects a shard of the rate limiter by the highest bits of a hashed key, because the tables use the lowest bits.
#[inline]
pub(super) fn shard_index(hash: u64) -> usize {
    usize::try_from(hash >> (u64::BITS - SHARDS.ilog2())).expect("shard index fits in usize")
}

impl Key<'_> {
    /// Returns the rate limit key in the form in which it is counted.
    #[inline]
    pub(crate) fn normalize(self) -> Self {
        match self {
            Key::Client(ip) => Key::Client(counted_address(ip)),
            Key::Header(value) => Key::Header(without_scheme(value)),
            Key::Route(_) => self,
        }
    }
}

/// Returns the address under which a client is counted: its IPv4 address, also behind NAT64 (RFC 6052 §2.1), or else its
/// /64 network, because a single client can use any address in that (RFC 6177 §2).
#[inline]
pub fn counted_address(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => match (ip.segments(), ip.octets()) {
            ([0x64, 0xff9b, 0, 0, 0, 0, _, _], [.., a, b, c, d]) => [a, b, c, d].into(),
            _ => IpAddr::V6((ip.to_bits() >> 64 << 64).into()),
        },
        ip @ IpAddr::V4(_) => ip,
    }
}

/// Removes what a client can vary in a credential without changing it: the scheme, whose case and following spaces are
/// free (RFC 9110 §11.4), and the padding.
fn without_scheme(value: &[u8]) -> &[u8] {
    let (scheme, rest) = value.split_at(value.iter().position(u8::is_ascii_whitespace).unwrap_or(0));
    if !["bearer", "basic", "token", "apikey", "dpop"]
        .iter()
        .any(|known| scheme.eq_ignore_ascii_case(known.as_bytes()))
    {
        return value;
    }
    let token = rest.trim_ascii();
    &token[..token.iter().rposition(|byte| *byte != b'=').map_or(0, |last| last + 1)]
}

impl Decision {
    #[inline]
    pub(crate) fn is_allowed(&self) -> bool {
        self.debt.is_ok()
    }

    /// Returns how many more requests the rate limit allows at once.
    pub(crate) fn remaining(&self) -> u64 {
        self.debt.map_or(0, |debt| self.quota.burst.saturating_sub(debt) / self.quota.interval)
    }

    /// Returns the time until the token bucket of the request's rate limit key is full again. If the request was
    /// rejected, returns the time until the bucket allows a request instead.
    pub(crate) fn reset_after(&self) -> Duration {
        Duration::from_nanos(self.debt.unwrap_or_else(|wait| wait))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_limited_separately_and_an_ipv6_prefix_is_one_key() {
        let config = Rate { per_second: 1, burst: 1, ..Rate::default() };
        let limiter =
            RateLimiter::new(RateLimitId::new(&"web".into(), "", &config, &[]), &config, &Arc::default());
        let allows = |key, now| matches!(limiter.check(key, Duration::ZERO, now), Check::Decided(decision) if decision.is_allowed());
        let now = Instant::now();
        let client = |ip: &str| Key::Client(ip.parse().unwrap());
        for (key, is_allowed) in [
            (client("192.0.2.1"), true),
            (client("192.0.2.2"), true),
            (client("192.0.2.1"), false),
            (client("::ffff:192.0.2.1"), false),
            (client("2001:db8::1"), true),
            (client("2001:db8::2"), false),
            (client("2001:db8:0:1::2"), true),
            (Key::Header(b"a"), true),
            (Key::Route("a"), true),
            (Key::Header(b"a"), false),
            (client("64:ff9b::192.0.2.1"), false),
            (client("64:ff9b::192.0.2.3"), true),
            (Key::Header(b"Bearer b="), true),
            (Key::Header(b"bEARER \t b"), false),
            (Key::Header(b"Bearer c"), true),
            (Key::Header(b"Ann b"), true),
        ] {
            assert_eq!(allows(key, now), is_allowed, "{key:?}");
        }
        assert!(allows(client("192.0.2.1"), now + Duration::from_secs(1)));
    }
}
