//! Fetches signing keys again before they become stale: a JWKS, or an OpenID provider's keys and discovery document.

use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

/// Delay after the first failed fetch. It doubles with each failure, up to the refresh interval.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// The longest delay while there are no keys. The node may then be unready, so that no request causes a fetch.
const BACKOFF_WITHOUT_KEYS_MAX: Duration = Duration::from_secs(5);
/// Maximum time between two fetches, regardless of the server's `Cache-Control`.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The schedule on which keys are fetched.
#[derive(Clone, Copy, Debug)]
pub struct KeyRefresh {
    /// The longest time between two fetches. The maximum age of the keys can only shorten it.
    pub interval: Duration,
    /// The minimum time from a successful fetch to the next scheduled one, and between two requested ones.
    pub floor: Duration,
}

/// The result of one fetch.
#[derive(Clone, Copy, Debug)]
pub enum FetchOutcome {
    Fetched { max_age: Option<Duration> },
    Failed { has_keys: bool },
}

impl KeyRefresh {
    /// Calls `fetch` now and on schedule, until the future is dropped. A fetch starts early when the future from
    /// `requested` completes, which must be cancel-safe.
    pub async fn run<F, R>(self, fetch: impl Fn() -> F, requested: impl Fn() -> R)
    where
        F: Future<Output = FetchOutcome>,
        R: Future<Output = ()>,
    {
        let (Self { interval, floor }, mut backoff) = (self, INITIAL_BACKOFF);
        let mut requested_at = Instant::now();
        loop {
            let started = Instant::now();
            let (floor, wait) = match fetch().await {
                FetchOutcome::Fetched { max_age } => {
                    backoff = INITIAL_BACKOFF;
                    let wait = max_age.map_or(interval, |age| age.min(AGE_MAX).mul_f64(0.8).min(interval));
                    (floor, wait.min(AGE_MAX).max(floor))
                }
                FetchOutcome::Failed { has_keys } => {
                    let wait = if has_keys { backoff } else { backoff.min(BACKOFF_WITHOUT_KEYS_MAX) };
                    backoff = (backoff * 2).min(interval.max(INITIAL_BACKOFF));
                    (if has_keys { floor } else { floor.min(INITIAL_BACKOFF) }, wait)
                }
            };
            let request = async {
                sleep_until(requested_at + floor).await;
                requested().await;
            };
            if timeout_at(started + wait, request).await.is_ok() {
                requested_at = Instant::now();
            }
        }
    }
}
