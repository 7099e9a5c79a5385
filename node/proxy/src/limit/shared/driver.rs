//! Lets simulations exercise fleet-wide rate and concurrency limits in the same way as real requests and connections,
//! but without sockets.

use std::{net::IpAddr, sync::Arc, task::Poll, time::Duration};

use flotilla_spec::Rate;
use tokio::time::{Instant, timeout};

use super::{SharedLimits, lease::Resource};
use crate::limit::{
    rate_limit::{Check, Key, RateLimitId, RateLimiter},
    semaphore::{self, Semaphore},
};

/// The rate limiter of one proxy, for simulations of a rate limit that several proxies share.
pub struct RateLimit(RateLimiter);

/// One simulated proxy's local state for an app's fleet-wide limit on concurrent requests (`max_in_flight`).
pub struct InFlightLimit {
    semaphore: Arc<Semaphore>,
    limit: usize,
}

/// A permit of a simulated concurrency limit. Dropping it releases the permit.
pub struct Permit(#[expect(dead_code, reason = "the permit is released on drop")] semaphore::Permit);

impl RateLimit {
    pub fn new(shared: &Arc<SharedLimits>, app: &str, config: &Rate) -> Self {
        Self(RateLimiter::new(RateLimitId::new(&app.into(), "", config, &[]), config, shared))
    }

    /// Counts a request of `client` against the rate limit, and returns whether it is allowed.
    pub async fn allows(&self, client: IpAddr) -> bool {
        let start = Instant::now();
        match self.0.check(Key::Client(client), Duration::ZERO, start) {
            Check::Decided(decision) => decision.is_allowed(),
            Check::Pending(pending) => pending.decide(start).await.is_allowed(),
        }
    }
}

impl InFlightLimit {
    pub fn new(shared: &Arc<SharedLimits>, app: &str, limit: usize) -> Self {
        let semaphore = Arc::default();
        shared.register(&app.into(), Resource::InFlight, limit, &semaphore);
        Self { semaphore, limit }
    }

    /// Waits for a permit under an app's fleet-wide concurrency limit in a simulation; `None` if none is available
    /// within `pending_timeout`.
    pub async fn acquire(&self, pending_timeout: Duration) -> Option<Permit> {
        let try_acquire = || self.semaphore.try_acquire_leased(self.limit, self.limit);
        let granted = semaphore::wait(&self.semaphore.queue, None, try_acquire, |_| Poll::<()>::Pending);
        timeout(pending_timeout, granted).await.ok()?.ok().map(Permit)
    }
}

/// Waits for a permit under an app's fleet-wide limit on connections per client address. Returns `None` if the client
/// has reached the limit.
pub async fn connect(shared: &Arc<SharedLimits>, app: &str, client: IpAddr, limit: usize) -> Option<Permit> {
    shared.acquire_for_client(&app.into(), client, limit).await.map(Permit)
}
