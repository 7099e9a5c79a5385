//! Counts the requests that exceed a rate limit, and finds the keys with the most of them in bounded memory.

use std::{
    net::IpAddr,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_spec::RateKey;
use siphasher::sip::SipHasher13;
use tokio::time::Instant;

use super::{lock, rate_limit::Key, shared::hash_key};

/// Number of keys that are tracked per rate limit to find the keys with the most rejected requests. With 16 keys, every
/// key that accounts for more than 1/17 of the rejections is guaranteed to be tracked (Misra and Gries 1982).
const TRACKED_KEYS: usize = 16;
/// Length of the window in which rejected requests are counted per rate limit key. Each window starts from zero, and
/// the counts of the previous window are still reported during it.
const WINDOW: Duration = Duration::from_secs(60);
/// Minimum time between two log messages about requests that exceed the same rate limit.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum length in bytes at which a header value used as a rate limit key is treated as a possible credential, and is
/// not shown in full.
const SECRET_BYTES_MIN: usize = 16;

/// The requests that have exceeded one rate limit on this node.
#[derive(Default)]
pub(crate) struct Rejections {
    total: AtomicU64,
    recent: Mutex<Recent>,
}

#[derive(Default)]
struct Recent {
    window_start: Option<Instant>,
    current: Vec<KeyCount>,
    previous: Vec<KeyCount>,
    logged_at: Option<Instant>,
}

struct KeyCount {
    hash: u64,
    label: String,
    count: u64,
}

impl Rejections {
    /// Counts a request that exceeded the rate limit, in the total and for its key. If another worker holds the lock on
    /// the per-key counts, only the total is updated, so that no worker blocks.
    pub(crate) fn record(&self, key: Key<'_>, kind: &RateKey, now: Instant) {
        self.total.fetch_add(1, Relaxed);
        let Ok(mut recent) = self.recent.try_lock() else { return };
        recent.advance(now);
        let (key, keys) = (key.normalize(), &mut recent.current);
        let hash = hash_key(SipHasher13::new(), key);
        if let Some(known) = keys.iter_mut().find(|known| known.hash == hash) {
            known.count += 1;
        } else if keys.len() < TRACKED_KEYS {
            keys.push(KeyCount { hash, label: label(key, kind), count: 1 });
        } else {
            keys.retain_mut(|known| {
                known.count -= 1;
                known.count > 0
            });
        }
    }

    /// Whether enough time has passed to log another request that exceeded the rate limit; if so, records the current
    /// time.
    pub(crate) fn may_log(&self, now: Instant) -> bool {
        let Ok(mut recent) = self.recent.try_lock() else { return false };
        let is_due = recent.logged_at.is_none_or(|at| now >= at + LOG_INTERVAL);
        if is_due {
            recent.logged_at = Some(now);
        }
        is_due
    }

    pub(crate) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Returns the rate limit keys, such as client addresses, with the most requests above the limit in the last one to
    /// two minutes, most first. Each comes with a lower bound on that number of requests.
    pub(crate) fn top_keys(&self, now: Instant) -> Vec<(String, u64)> {
        let mut recent = lock(&self.recent);
        recent.advance(now);
        let mut top: Vec<(String, u64)> = Vec::new();
        for KeyCount { label, count, .. } in recent.current.iter().chain(&recent.previous) {
            match top.iter_mut().find(|(known, _)| known == label) {
                Some((_, sum)) => *sum += count,
                None => top.push((label.clone(), *count)),
            }
        }
        top.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        top
    }
}

impl Recent {
    fn advance(&mut self, now: Instant) {
        let start = *self.window_start.get_or_insert(now);
        if now >= start + WINDOW * 2 {
            *self = Recent { window_start: Some(now), ..Recent::default() };
        } else if now >= start + WINDOW {
            self.previous = std::mem::take(&mut self.current);
            self.window_start = Some(start + WINDOW);
        }
    }
}

/// Formats a rate limit key for operators, as printable ASCII. If the key is a header value that may be a credential,
/// only its first quarter (at most 6 bytes) is shown, followed by 16 bits of its hash.
pub(crate) fn label(key: Key<'_>, kind: &RateKey) -> String {
    let is_credential =
        |name: &str| ["auth", "cookie", "key", "secret", "token"].iter().any(|part| name.contains(part));
    match key.normalize() {
        Key::Client(IpAddr::V4(ip)) => ip.to_string(),
        Key::Client(IpAddr::V6(network)) => format!("{network}/64"),
        Key::Route("") => "(no route)".to_owned(),
        Key::Route(name) => name.to_owned(),
        Key::Header(value)
            if value.len() >= SECRET_BYTES_MIN
                || matches!(kind, RateKey::Header(name) if is_credential(name)) =>
        {
            let prefix = &value[..(value.len() / 4).min(6)];
            format!("{}...{:04x}", prefix.escape_ascii(), hash_key(SipHasher13::new(), key) >> 48)
        }
        Key::Header(value) => value.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_limited_key_is_found_among_many_and_forgotten_later() {
        let (rejections, now) = (Rejections::default(), Instant::now());
        for number in 0..1000_u32 {
            rejections.record(Key::Client(IpAddr::from(number.to_be_bytes())), &RateKey::ClientIp, now);
            rejections.record(Key::Client("192.0.2.1".parse().unwrap()), &RateKey::ClientIp, now);
        }
        assert_eq!(rejections.total(), 2000);
        assert_eq!(rejections.top_keys(now + WINDOW)[0].0, "192.0.2.1");
        assert_eq!(rejections.top_keys(now + WINDOW * 2), []);
    }

    #[test]
    fn a_label_hides_credentials_and_escapes_control_characters() {
        let header = |name: &str, value| label(Key::Header(value), &RateKey::Header(name.to_owned()));
        assert_eq!(header("x-tenant", b"acme\x1b"), "acme\\x1b");
        assert!(header("x-api-key", b"hunter22").starts_with("hu..."));
        assert!(header("x-tenant", b"0123456789abcdef0123456789abcdef").starts_with("012345..."));
        assert_eq!(label(Key::Client("2001:db8::7".parse().unwrap()), &RateKey::ClientIp), "2001:db8::/64");
    }
}
