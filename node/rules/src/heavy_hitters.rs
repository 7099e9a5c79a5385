//! Detects heavy hitters: addresses and connections that carry too much of the traffic to be a single client.
//!
//! Used only while a rollout splits a port's traffic between two versions of an app's configuration. The split normally
//! assigns each client address to one version, but the traffic of a heavy hitter is assigned per connection or per
//! request. All worker threads share one table of counts, because one worker may see too few requests. A worker skips
//! its update if the table is locked, so it never blocks.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// Number of client addresses or connections whose traffic is counted at the same time, to detect those with a very
/// large share of it (heavy hitters). Every one with more than 1/33 of the traffic is guaranteed to be tracked (Misra
/// and Gries 1982).
const TRACKED_KEYS: usize = 32;
/// Maximum number of heavy hitters (client addresses or connections that dominate the traffic). Also sets the
/// threshold: a heavy hitter has more than 1/8 of the traffic.
const HEAVY_HITTERS_MAX: usize = 8;
/// Minimum number of connections or requests before a client address or connection can be classified as a heavy hitter,
/// one that dominates the traffic.
const COUNT_MIN: u64 = 32;
/// The total request or connection count at which the heavy-hitter detector halves all its counters. The detector finds
/// clients that carry a large share of an app's traffic. Halving lets a client lose that status once its traffic drops.
const DECAY_THRESHOLD: u64 = 4096;

/// Detects heavy hitters on one port of an app: client addresses and connections that carry too much of the traffic to
/// represent a single client.
#[derive(Default)]
pub struct HeavyHitters {
    pub addresses: HeavyHitterSketch,
    pub connections: HeavyHitterSketch,
}

#[derive(Default)]
pub struct HeavyHitterSketch {
    counts: Mutex<Counts>,
    /// The keys of the client addresses or connections that currently dominate the traffic (heavy hitters); 0 = empty
    /// slot.
    heavy_keys: [AtomicU64; HEAVY_HITTERS_MAX],
}

#[derive(Default)]
struct Counts {
    total: u64,
    /// The client keys tracked for heavy-hitter detection, each with its count; a count of 0 marks an empty slot.
    keys: [(u64, u64); TRACKED_KEYS],
}

impl HeavyHitterSketch {
    /// Counts one connection or request for `key`, which identifies a client. Returns whether that client is a heavy
    /// hitter, that is, accounts for a large share of the traffic.
    pub fn observe(&self, key: u64) -> bool {
        if let Ok(mut counts) = self.counts.try_lock() {
            counts.add(key);
            if counts.total.is_multiple_of(COUNT_MIN / 4) {
                let mut heavy_hitters = counts.heavy_hitters();
                self.heavy_keys
                    .iter()
                    .for_each(|found| found.store(heavy_hitters.next().unwrap_or(0), Relaxed));
            }
        }
        self.heavy_keys.iter().any(|found| found.load(Relaxed) == key)
    }
}

impl Counts {
    fn add(&mut self, key: u64) {
        self.total += 1;
        if let Some((_, count)) = self.keys.iter_mut().find(|(known, count)| *known == key && *count > 0) {
            *count += 1;
        } else if let Some(free) = self.keys.iter_mut().find(|(_, count)| *count == 0) {
            *free = (key, 1);
        } else {
            self.keys.iter_mut().for_each(|(_, count)| *count -= 1);
        }
        if self.total >= DECAY_THRESHOLD {
            self.total /= 2;
            self.keys.iter_mut().for_each(|(_, count)| *count /= 2);
        }
    }

    fn heavy_hitters(&self) -> impl Iterator<Item = u64> {
        let is_heavy = |count: u64| count >= COUNT_MIN && count * HEAVY_HITTERS_MAX as u64 > self.total;
        self.keys.iter().filter(move |(_, count)| is_heavy(*count)).map(|(key, _)| *key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds a sequence of client keys to a heavy-hitter detector, and returns those that it classifies as heavy
    /// hitters at the end.
    fn heavy_hitters(keys: impl Iterator<Item = u64>) -> Vec<u64> {
        let sketch = HeavyHitterSketch::default();
        for key in keys {
            sketch.observe(key);
        }
        let mut found: Vec<u64> = sketch.heavy_keys.iter().map(|found| found.load(Relaxed)).collect();
        found.retain(|key| *key != 0);
        found.sort_unstable();
        found
    }

    #[test]
    fn a_key_with_a_large_share_of_the_traffic_is_a_heavy_hitter() {
        let many = || 1_000_u64..3_000;
        assert_eq!(heavy_hitters(many()), [0; 0], "each key occurs once");
        assert_eq!(heavy_hitters((0..8).map(|_| 7)), [0; 0], "too few samples");
        assert_eq!(heavy_hitters((0..100).map(|_| 7)), [7]);
        assert_eq!(heavy_hitters((0..1_000).map(|n| n % 5 + 1)), [1, 2, 3, 4, 5]);
        assert_eq!(heavy_hitters((0..4_000).map(|n| n % 20 + 1)), [0; 0], "twenty equally busy clients");
        assert_eq!(heavy_hitters(many().flat_map(|n| [n, 7])), [7], "one key has half of the traffic");
        assert_eq!(
            heavy_hitters((0..1_000).map(|_| 7).chain(1_000..20_000)),
            [0; 0],
            "the count has decayed"
        );
    }
}
