//! Per-client rate limits: a rate and a burst for each key, in a table of bounded size.
//!
//! Uses the generic cell rate algorithm (GCRA; ITU-T I.371, annex A.1): each key stores only the time at which its
//! burst is fully replenished. The workers of a node share the table, because a client with one connection reaches only
//! one of them. A lookup locks one of many shards, and happens only if a rate limit is configured.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::config::RateConfig;

/// Number of separately locked shards in the rate limiter's table.
const SHARDS: usize = 16;
/// Number of keys per set in the rate limiter's set-associative table. When a set is full, a new key evicts one of
/// them.
const WAYS: usize = 8;

/// The rate limiter of one app, shared by all its config generations that have the same settings.
pub(crate) struct RateLimiter {
    pub(crate) config: RateConfig,
    quota: Quota,
    epoch: Instant,
    /// The hasher for rate limit keys. Randomly seeded, so that an attacker cannot choose colliding keys.
    hasher: RandomState,
    shards: Box<[Mutex<Table>]>,
    sets_max: usize,
}

/// The key under which a request is counted for rate limiting.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    Client(IpAddr),
    Header(&'a [u8]),
    Route(&'a str),
}

/// The client has sent too many requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RateLimited {
    /// How long the client has to wait until its next request is accepted.
    pub(crate) retry_after: Duration,
}

impl RateLimiter {
    pub(crate) fn new(config: &RateConfig) -> RateLimiter {
        RateLimiter {
            quota: Quota::new(config.per_second, config.per, config.burst),
            epoch: Instant::now(),
            hasher: RandomState::new(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            sets_max: config.max_keys.div_ceil(SHARDS * WAYS).next_power_of_two(),
            config: config.clone(),
        }
    }

    /// Counts a request against the rate limit of its key. `Ok(true)` if that evicted another key whose burst allowance
    /// was not yet fully replenished.
    pub(crate) fn check(&self, key: Key<'_>, now: Instant) -> Result<bool, RateLimited> {
        let key = match key {
            // A client has a whole /64 network of IPv6 addresses (RFC 6177 §2).
            Key::Client(IpAddr::V6(ip)) if ip.to_ipv4_mapped().is_none() => {
                Key::Client(IpAddr::V6((ip.to_bits() >> 64 << 64).into()))
            }
            Key::Client(ip) => Key::Client(ip.to_canonical()),
            key @ (Key::Header(_) | Key::Route(_)) => key,
        };
        let hash = self.hasher.hash_one(key);
        let now = u64::try_from(now.saturating_duration_since(self.epoch).as_nanos()).unwrap_or(u64::MAX);
        let shard = usize::try_from(hash % SHARDS as u64).expect("shard index fits in usize");
        let mut table = self.shards[shard].lock().unwrap_or_else(PoisonError::into_inner);
        let (entry, is_evicted) = table.entry(hash / SHARDS as u64, now, self.sets_max);
        match self.quota.check(entry.full_at, now) {
            Ok(full_at) => {
                entry.full_at = full_at;
                Ok(is_evicted)
            }
            Err(nanos) => Err(RateLimited { retry_after: Duration::from_nanos(nanos) }),
        }
    }
}

/// GCRA rate limit parameters, in nanoseconds: the emission interval between two requests, and the burst tolerance.
#[derive(Clone, Copy, Debug)]
struct Quota {
    interval: u64,
    burst: u64,
}

impl Quota {
    fn new(requests: u32, per: Duration, burst: u32) -> Quota {
        let interval = u64::try_from(per.as_nanos()).unwrap_or(u64::MAX) / u64::from(requests.max(1));
        Quota { interval, burst: interval.saturating_mul(u64::from(burst.max(1))) }
    }

    /// Checks one request against the GCRA rate limit. Returns when the burst allowance will be fully replenished after
    /// this request, or `Err` with the time to wait, both in nanoseconds.
    fn check(self, full_at: u64, now: u64) -> Result<u64, u64> {
        let next = full_at.max(now).saturating_add(self.interval);
        let ahead = next - now;
        if ahead <= self.burst { Ok(next) } else { Err(ahead - self.burst) }
    }
}

/// A rate limiter entry: a hashed key and the time at which its burst allowance is fully replenished. After that time
/// the entry can be reused.
#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    key: u64,
    full_at: u64,
}

/// One shard of the rate limiter's hash table. It grows to its size limit by doubling.
#[derive(Default)]
struct Table {
    /// The buckets of the rate limiter's set-associative hash table; their number is 0 or a power of two.
    sets: Vec<[Entry; WAYS]>,
}

impl Table {
    /// Returns the rate limiter's entry for a key, adding one if there is none, and whether that evicted an entry that
    /// was still in use.
    fn entry(&mut self, key: u64, now: u64, sets_max: usize) -> (&mut Entry, bool) {
        if self.sets.is_empty() {
            self.sets.push(Default::default());
        }
        let (at, way, is_evicted) = loop {
            let at = self.set_index(key);
            let set = &self.sets[at];
            if let Some(way) = set.iter().position(|entry| entry.key == key) {
                break (at, way, false);
            }
            if let Some(way) = set.iter().position(|entry| entry.full_at <= now) {
                break (at, way, false);
            }
            if self.sets.len() < sets_max {
                self.grow();
                continue;
            }
            // Evict the key that is closest to fully replenished, which loses the least state.
            let oldest = (0..WAYS).min_by_key(|&way| set[way].full_at).expect("WAYS is not zero");
            break (at, oldest, true);
        };
        let entry = &mut self.sets[at][way];
        if entry.key != key {
            *entry = Entry { key, full_at: 0 };
        }
        (entry, is_evicted)
    }

    /// Doubles the rate limiter's set-associative hash table by splitting each set in two. No key is lost.
    fn grow(&mut self) {
        let half = self.sets.len();
        self.sets.resize(half * 2, Default::default());
        for at in 0..half {
            for way in 0..WAYS {
                let entry = self.sets[at][way];
                let to = self.set_index(entry.key);
                // An empty entry belongs to no set, and moving it would overwrite the key of another one.
                if entry.full_at != 0 && to != at {
                    self.sets[to][way] = std::mem::take(&mut self.sets[at][way]);
                }
            }
        }
    }

    fn set_index(&self, key: u64) -> usize {
        usize::try_from(key & (self.sets.len() as u64 - 1)).expect("set index fits in usize")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn a_burst_is_allowed_at_once_and_refills_at_the_rate() {
        let quota = Quota::new(10, Duration::from_secs(1), 3);
        let mut full_at = 0;
        // Time of the request in tenths of a second, and how many tenths it has to wait if it comes too early.
        for (tenths, expected) in [
            (100, Ok(())),
            (100, Ok(())),
            (100, Ok(())),
            (100, Err(1)),
            (101, Ok(())),
            (101, Err(1)),
            (103, Ok(())),
            (103, Ok(())),
            (103, Err(1)),
            (200, Ok(())),
            (200, Ok(())),
            (200, Ok(())),
            (200, Err(1)),
        ] {
            let result = quota.check(full_at, tenths * SECOND / 10);
            full_at = result.unwrap_or(full_at);
            assert_eq!(result.map(drop).map_err(|wait| wait / (SECOND / 10)), expected, "at {tenths}");
        }
    }

    fn rate_limiter(max_keys: usize) -> RateLimiter {
        RateLimiter::new(&RateConfig { per_second: 1, burst: 1, max_keys, ..RateConfig::default() })
    }

    #[test]
    fn keys_are_limited_separately_and_an_ipv6_prefix_is_one_key() {
        let limiter = rate_limiter(1000);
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
        ] {
            assert_eq!(limiter.check(key, now).is_ok(), is_allowed, "{key:?}");
        }
        assert!(limiter.check(client("192.0.2.1"), now + Duration::from_secs(1)).is_ok());
    }

    #[test]
    fn the_table_grows_to_its_limit_and_then_evicts() {
        let limiter = rate_limiter(1024);
        let now = Instant::now();
        let mut evicted = 0;
        for number in 0..100_000_u32 {
            evicted += u32::from(limiter.check(Key::Header(&number.to_be_bytes()), now).unwrap());
        }
        let kept: usize = limiter.shards.iter().map(|shard| shard.lock().unwrap().sets.len() * WAYS).sum();
        assert_eq!(kept, 1024);
        assert_eq!(evicted as usize, 100_000 - kept);
        // Fully replenished entries can be replaced without losing state.
        let later = now + Duration::from_secs(2);
        assert!((0..500_u32).all(|n| limiter.check(Key::Header(&n.to_le_bytes()), later).is_ok()));
    }

    #[test]
    fn growing_loses_no_key() {
        let mut table = Table::default();
        for key in 0..1000_u64 {
            let (entry, is_evicted) = table.entry(key.wrapping_mul(0x9E37_79B9_7F4A_7C15), 0, 1 << 20);
            assert!(!is_evicted);
            entry.full_at = key + 1;
        }
        for key in 0..1000_u64 {
            let (entry, _) = table.entry(key.wrapping_mul(0x9E37_79B9_7F4A_7C15), 0, 1 << 20);
            assert_eq!(entry.full_at, key + 1);
        }
    }
}
