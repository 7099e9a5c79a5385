//! The state of a rate limit: one bucket for each key, in a table of bounded size.
//!
//! Uses the generic cell rate algorithm (GCRA; ITU-T I.371, annex A.1): a bucket stores only the time at which its burst
//! is fully replenished. The time until then is the bucket's *debt*. All times are in nanoseconds.

use std::time::Duration;

/// Number of keys per set in the rate limiter's set-associative table. When a set is full, a new key evicts one of
/// them.
pub(super) const WAYS: usize = 8;
const JITTER_WINDOW: u64 = 1_000_000_000;

/// The parameters of a rate limit, in nanoseconds: the time to replenish one request, and the time to replenish a full
/// burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The time that a rate limit's token bucket takes to regain one token. Each allowed request adds this much to the
    /// time until the bucket is full again.
    pub interval: u64,
    /// The burst allowance of a GCRA rate limit, expressed as a duration in nanoseconds: the burst size times the
    /// interval per request. A request is allowed only if the bucket would then need at most this long to refill.
    pub burst: u64,
}

impl Quota {
    pub(super) fn new(requests: u32, per: Duration, burst: u32) -> Quota {
        let interval = (nanos(per) / u64::from(requests.max(1))).max(1);
        Quota { interval, burst: interval.saturating_mul(u64::from(burst.max(1))) }
    }

    /// Checks one request against a rate limit bucket that will be fully replenished at `full_at`. Returns the new
    /// replenishment time if the request is allowed, or `Err` with the time to wait.
    #[inline]
    pub fn check(self, full_at: u64, now: u64) -> Result<u64, u64> {
        let next = full_at.max(now).saturating_add(self.interval);
        let debt = next - now;
        if debt <= self.burst { Ok(next) } else { Err(debt - self.burst) }
    }

    /// Like [`Quota::check`], for a request that may have arrived at any time since `arrival.earliest`.
    #[inline]
    pub fn check_within(self, full_at: u64, arrival: Arrival) -> Result<u64, u64> {
        Quota { burst: self.burst.saturating_add(arrival.now - arrival.earliest), ..self }
            .check(full_at, arrival.earliest)
    }

    /// Charges a rate limit bucket for `requests` requests that were already allowed, and returns when it will be fully
    /// replenished. A negative number refunds requests.
    pub fn charge(self, full_at: u64, requests: i32, now: u64) -> u64 {
        let cost = self.interval.saturating_mul(requests.unsigned_abs().into());
        if requests < 0 { full_at.saturating_sub(cost) } else { full_at.max(now).saturating_add(cost) }
    }
}

/// Keeps requests that are counted late, and thus together, from looking like a burst (cell delay variation, ITU-T I.371
/// §5.4.1.3).
///
/// All requests are backdated by the greatest recent delay, which preserves their order. When that delay grows, the
/// clock of the buckets skips ahead by as much, which backdates the requests that were already counted. A bucket's debt
/// is thus never above what the true arrival times would give, and a steady delay does not raise the sustained rate.
#[derive(Clone, Copy, Debug, Default)]
pub struct Jitter {
    /// The greatest delays in the current and the previous window.
    delays: [u64; 2],
    window_end: u64,
    skipped: u64,
}

/// When a request may have arrived, on the clock of a [`Jitter`].
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub earliest: u64,
    pub now: u64,
}

impl Jitter {
    /// Records that requests are counted up to `delay` after they arrived.
    #[inline]
    pub fn observe(&mut self, delay: u64, now: u64) -> Arrival {
        if delay > 0 || self.delays != [0; 2] {
            if now >= self.window_end {
                let previous = if now < self.window_end + JITTER_WINDOW { self.delays[0] } else { 0 };
                (self.delays, self.window_end) = ([0, previous], now + JITTER_WINDOW);
            }
            self.skipped += delay.saturating_sub(self.delays[0].max(self.delays[1]));
            self.delays[0] = self.delays[0].max(delay);
        }
        let now = self.clock(now);
        Arrival { earliest: now - self.delays[0].max(self.delays[1]), now }
    }

    /// Converts a time to the clock of the buckets.
    #[inline]
    pub fn clock(&self, now: u64) -> u64 {
        now + self.skipped
    }
}

#[inline]
pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The rate limit bucket of one hashed key. It can be reused for another key once it is fully replenished and the
/// caller-defined data stored with it (`extra`) has its default value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bucket<T> {
    key: u64,
    pub(super) full_at: u64,
    pub(super) extra: T,
}

/// A set-associative hash table of rate limit buckets. It grows to its size limit by doubling.
pub(super) struct Table<T> {
    /// The sets of buckets in the rate limiter's set-associative hash table; their number is 0 or a power of two.
    sets: Vec<[Bucket<T>; WAYS]>,
    sets_max: usize,
}

impl<T: Copy + Default + PartialEq> Table<T> {
    /// Creates an empty table of rate limit buckets for `max_keys` keys, rounded up to a power of two.
    pub(super) fn new(max_keys: usize) -> Self {
        Self { sets: Vec::new(), sets_max: max_keys.div_ceil(WAYS).next_power_of_two() }
    }

    /// Returns the token bucket of a rate limit key, and creates it if there is none. The flag is true if creating it
    /// evicted another key's bucket that was still in use.
    #[inline]
    pub(super) fn bucket(&mut self, key: u64, now: u64) -> (&mut Bucket<T>, bool) {
        if self.sets.is_empty() {
            self.sets.push(Default::default());
        }
        let (at, way, is_evicted) = loop {
            let at = self.set_index(key);
            let set = &self.sets[at];
            if let Some(way) = set.iter().position(|bucket| bucket.key == key) {
                break (at, way, false);
            }
            if let Some(way) =
                set.iter().position(|bucket| bucket.full_at <= now && bucket.extra == T::default())
            {
                break (at, way, false);
            }
            if self.sets.len() < self.sets_max {
                self.grow();
                continue;
            }
            // Evict the key that is closest to fully replenished, which loses the least state.
            let oldest = (0..WAYS).min_by_key(|&way| set[way].full_at).expect("WAYS is not zero");
            break (at, oldest, true);
        };
        let bucket = &mut self.sets[at][way];
        if bucket.key != key {
            *bucket = Bucket { key, ..Bucket::default() };
        }
        (bucket, is_evicted)
    }

    pub(super) fn get_mut(&mut self, key: u64) -> Option<&mut Bucket<T>> {
        let at = self.set_index(key);
        self.sets.get_mut(at)?.iter_mut().find(|bucket| bucket.key == key)
    }

    pub(super) fn capacity(&self) -> usize {
        self.sets_max * WAYS
    }

    /// Doubles the rate limiter's set-associative hash table by splitting each set in two. No key is lost.
    fn grow(&mut self) {
        let half = self.sets.len();
        self.sets.resize(half * 2, Default::default());
        for at in 0..half {
            for way in 0..WAYS {
                // An unused slot has the key 0, which belongs in the first set. It must not overwrite a bucket there.
                let to = self.set_index(self.sets[at][way].key);
                if to == at + half {
                    self.sets[to][way] = std::mem::take(&mut self.sets[at][way]);
                }
            }
        }
    }

    fn set_index(&self, key: u64) -> usize {
        usize::try_from(key & (self.sets.len().max(1) as u64 - 1)).expect("set index fits in usize")
    }
}

/// The token buckets of one fleet-wide rate limit, by hashed key, as kept by the node that sums the usage of all nodes.
/// Each bucket takes 16 bytes.
pub struct Buckets(Table<()>);

impl Buckets {
    /// Creates an empty table of rate limit buckets for `max_keys` keys, rounded up to a power of two.
    pub fn new(max_keys: usize) -> Self {
        Self(Table::new(max_keys))
    }

    /// Returns the number of keys that the table of rate limit buckets can hold.
    pub fn capacity(&self) -> usize {
        self.0.capacity()
    }

    /// Returns the number of rate limit buckets that the table has allocated so far.
    pub fn allocated(&self) -> usize {
        self.0.sets.len() * WAYS
    }

    /// Lets the table of rate limit buckets grow to `max_keys` keys, if its limit is lower.
    pub fn raise_capacity(&mut self, max_keys: usize) {
        self.0.sets_max = self.0.sets_max.max(Table::<()>::new(max_keys).sets_max);
    }

    /// Returns the time at which the bucket of `key` is fully replenished; `None` if the table has no bucket for it.
    pub fn full_at(&mut self, key: u64) -> Option<u64> {
        Some(self.0.get_mut(key)?.full_at)
    }

    /// Returns the time at which the bucket of `key` is fully replenished. Adds a full bucket if there is none, which
    /// evicts another one if the table is full.
    pub fn full_at_mut(&mut self, key: u64, now: u64) -> &mut u64 {
        &mut self.0.bucket(key, now).0.full_at
    }

    /// Removes the rate limit bucket of `key`, and returns the time at which it would have been fully replenished.
    pub fn remove(&mut self, key: u64) -> Option<u64> {
        Some(std::mem::take(self.0.get_mut(key)?).full_at)
    }

    /// Returns the keys whose rate limit buckets are not fully replenished at `time`.
    pub fn keys_in_debt_at(&self, time: u64) -> impl Iterator<Item = u64> {
        self.0.sets.iter().flatten().filter(move |bucket| bucket.full_at > time).map(|bucket| bucket.key)
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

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

    #[test]
    fn requests_that_are_counted_late_are_no_burst_and_raise_no_rate() {
        let (quota, mut jitter, mut full_at) =
            (Quota::new(10, Duration::from_secs(1), 1), Jitter::default(), 0);
        let mut allowed = |count, delay, now| {
            let mut check = || {
                let result = quota.check_within(full_at, jitter.observe(delay, now));
                full_at = result.unwrap_or(full_at);
                result.is_ok()
            };
            (0..count).filter(|_| check()).count()
        };
        assert_eq!(allowed(9, 0, 10 * SECOND), 1);
        assert_eq!(allowed(99, SECOND / 2, 10 * SECOND), 5, "those of the half second before it");
        let steady: usize =
            (1..=100).map(|tenth| allowed(99, SECOND / 2, 10 * SECOND + tenth * SECOND / 10)).sum();
        assert_eq!(steady, 100);
        assert_eq!(allowed(9, 0, 60 * SECOND), 1);
    }

    #[test]
    fn growing_loses_no_key() {
        let mut buckets = Buckets::new(1 << 20);
        // Real hashes fill the sets unevenly, so that some have unused slots when the table grows.
        let key = |number: u64| BuildHasherDefault::<DefaultHasher>::default().hash_one(number);
        for number in 0..1000 {
            *buckets.full_at_mut(key(number), 0) = number + 1;
        }
        for number in 0..1000 {
            assert_eq!(*buckets.full_at_mut(key(number), 0), number + 1);
        }
    }

    #[test]
    fn the_table_grows_to_its_limit_and_then_evicts() {
        let mut table = Table::<()>::new(1024);
        let mut evicted = 0;
        for number in 1..=100_000_u64 {
            let (bucket, is_evicted) = table.bucket(number.wrapping_mul(0x9E37_79B9_7F4A_7C15), 0);
            bucket.full_at = SECOND;
            evicted += usize::from(is_evicted);
        }
        assert_eq!((table.sets.len() * WAYS, evicted), (1024, 100_000 - 1024));
        assert!(!table.bucket(7, SECOND).1, "a fully replenished bucket is replaced without losing state");
    }

    #[test]
    fn a_request_is_replenished_on_time_to_the_nanosecond() {
        for setting in [1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            for (requests, start) in [(1, 0), (1, 999_999_999), (3, 1), (1_000, 1_234_567)] {
                let quota = Quota::new(requests, setting, 1);
                let (full_at, due) = (quota.check(0, start).unwrap(), start + nanos(setting / requests));
                assert_eq!(
                    [due - 1, due].map(|now| quota.check(full_at, now).is_ok()),
                    [false, true],
                    "{setting:?}"
                );
            }
        }
    }
}
