//! The loop that all service discovery sources share: it publishes the discovered endpoints, retries with backoff, and
//! reports outages.

use std::{sync::Arc, time::Duration};

use flotilla_node_core::telemetry::metrics;
use flotilla_proxy::{DiscoveredEndpoint, Endpoints};
use flotilla_spec::Family;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until},
};
use tracing::{info, warn};

use crate::{
    DOCKER, Transport,
    client::{StatusError, retry_after},
    peers::{EndpointExchange, SharedAnswer},
};

/// Backoff after the first failure of a discovery source; doubled for each further one, up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long a discovery source must work without failure before its retry backoff is reset. One success is not enough,
/// because a source may accept every request and then close the connection.
const BACKOFF_RESET: Duration = Duration::from_secs(30);

/// Limits the connections for pings, because a Consul agent accepts only 200 from one address.
static PINGS: Semaphore = Semaphore::const_new(8);

/// The endpoints of a target according to its discovery source, or the reason why the target has none.
pub(crate) type Snapshot = Result<Vec<DiscoveredEndpoint>, String>;

/// Watches the endpoints of one target in a service discovery source.
pub(crate) trait Watcher: Sized + Send + 'static {
    /// The name of the discovery source in targets, logs and metrics.
    const SOURCE: &'static str;
    /// The type of the node's settings for this service discovery source.
    type Settings: Clone + Send + Sync + 'static;

    /// Creates the service discovery watcher for one upstream target. `query` is the part of the target's address after
    /// the name of the discovery source. Performs no I/O.
    fn new(
        settings: &Self::Settings,
        query: &str,
        transport: Transport,
        family: Family,
    ) -> Result<Self, String>;

    /// Returns the endpoints that the service discovery source currently has for the target. The first call, and the
    /// first after an error, fetches them immediately; other calls wait until they may have changed. An error means
    /// that the source is unavailable, not that the endpoints are gone.
    fn next(&mut self) -> impl Future<Output = anyhow::Result<Snapshot>> + Send;

    /// Tells the watcher which port the endpoints had before the node restarted.
    fn set_stored_port(&mut self, _port: u16) {}

    /// Sends a cheap request, which shows whether the source hangs while [`Watcher::next`] waits.
    fn ping(_settings: &Self::Settings) -> impl Future<Output = anyhow::Result<()>> + Send {
        std::future::ready(Ok(()))
    }

    /// Returns the partial result of a failed service discovery query: the endpoints, if any, that the last call of
    /// [`Watcher::next`] found before it failed.
    fn take_partial(&mut self) -> Option<Snapshot> {
        None
    }

    /// Returns why the endpoints from the last call of [`Watcher::next`] may be outdated although the discovery source
    /// has responded; `None` if they are current. If that call found none, the last known ones then stay in use.
    fn stale_reason(&self) -> Option<String> {
        None
    }
}

/// Reports the discovered endpoints of `target` to the proxy, until the future is dropped.
pub(crate) async fn follow<W: Watcher>(
    watcher: W,
    settings: W::Settings,
    target: String,
    endpoints: Endpoints,
    exchange: Arc<EndpointExchange>,
) {
    let ping = || async {
        let _permit = PINGS.acquire().await;
        // A source that refuses the request for lack of a permission does not hang.
        W::ping(&settings).await.err().is_none_or(|error| error.is::<StatusError>())
    };
    let shared = SharedAnswer::new(exchange, target.clone(), Transport::of(&endpoints));
    // Neither ends.
    tokio::select! {
        () = report(watcher, target, &endpoints, shared) => {}
        never = endpoints.ping_on_vacancy(ping) => match never {},
    }
}

async fn report<W: Watcher>(mut watcher: W, target: String, endpoints: &Endpoints, shared: SharedAnswer) {
    let (mut outage, mut backoff) = (Outage::new(W::SOURCE), Backoff::default());
    let publish = |snapshot: Snapshot| match snapshot {
        Ok(found) => endpoints.set_discovered(found),
        Err(reason) => endpoints.clear(reason),
    };
    // Whether the endpoints in use are not from this process's source. Each node has its own container engine.
    let mut is_stored = W::SOURCE != DOCKER && endpoints.has_last_known();
    if let Some(port) = endpoints.last_known_port() {
        watcher.set_stored_port(port);
    }
    loop {
        let result = watcher.next().await;
        let delay = result.as_ref().err().map(|error| {
            backoff.next(Instant::now()).mul_f64(rand::random_range(0.5..=1.0)) + retry_after(error)
        });
        // Without a snapshot, the last known endpoints stay in use.
        let (snapshot, problem) = match (result, watcher.stale_reason()) {
            (Ok(Err(_)), Some(reason)) if is_stored || endpoints.has_last_known() => (None, Some(reason)),
            (Ok(Err(reason)), _) => (Some(Err(reason)), None),
            (Ok(found), reason) => (Some(found), reason),
            (Err(error), _) => (watcher.take_partial(), Some(format!("{error:#}"))),
        };
        match &problem {
            Some(reason) => outage.record(&target, reason),
            None if outage.end() => info!(name = target, "discovery source is available again"),
            None => {}
        }
        is_stored &= snapshot.is_none();
        let is_current = delay.is_some() || watcher.stale_reason().is_none();
        shared.set(snapshot.clone().filter(|_| is_current).map(Result::unwrap_or_default));
        let of_peer = if is_stored { shared.fetch().await } else { None };
        match (snapshot, problem, of_peer) {
            (Some(Ok(found)), Some(reason), _) if !is_current => endpoints.set_stale(found, reason),
            (Some(snapshot), warning, _) => {
                publish(snapshot);
                if let Some(warning) = warning {
                    endpoints.set_warning(warning);
                }
            }
            (None, reason, Some(found)) => endpoints.set_stale(found, reason.unwrap_or_default()),
            (None, reason, None) => endpoints.set_error(reason.unwrap_or_default()),
        }
        if let Some(delay) = delay {
            sleep(delay).await;
        }
    }
}

/// Tracks whether the discovery source of one target is unavailable, for logs and metrics.
struct Outage {
    /// The latest error of the service discovery source; `None` while it is available.
    error: Option<String>,
    stale_targets: ::metrics::Gauge,
    failures: ::metrics::Counter,
}

impl Outage {
    fn new(source: &'static str) -> Self {
        let (stale_targets, failures) = metrics::discovery_failures(source);
        Self { error: None, stale_targets, failures }
    }

    /// Records a failure of the discovery source, and logs it if it differs from the previous one.
    fn record(&mut self, target: &str, error: &str) {
        self.failures.increment(1);
        let previous = self.error.replace(error.to_owned());
        if previous.is_none() {
            self.stale_targets.increment(1.0);
        }
        if previous.as_deref() != Some(error) {
            warn!(name = target, error, "discovery source is unavailable");
        }
    }

    /// Marks a service discovery source as available again. Returns `true` if the source was marked as unavailable
    /// before this call.
    fn end(&mut self) -> bool {
        self.error.take().inspect(|_| self.stale_targets.decrement(1.0)).is_some()
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        self.end();
    }
}

/// Exponential backoff between the attempts to reach a discovery source.
#[derive(Default)]
struct Backoff {
    /// The time of the service discovery source's latest failure, and the backoff delay that followed it.
    last: Option<(Instant, Duration)>,
}

impl Backoff {
    /// Records that a service discovery source failed at `now`, and returns the backoff delay before the next attempt.
    fn next(&mut self, now: Instant) -> Duration {
        let recent = self.last.filter(|(at, _)| now - *at < BACKOFF_RESET);
        let delay = recent.map_or(BACKOFF_MIN, |(_, delay)| (delay * 2).min(BACKOFF_MAX));
        self.last = Some((now, delay));
        delay
    }
}

/// Enforces a minimum interval between the starts of two requests to a service discovery source. If a request takes
/// longer than that interval, the next one is not delayed.
#[derive(Default)]
pub(crate) struct RateLimit {
    next_at: Option<Instant>,
}

impl RateLimit {
    /// Waits until the next request to the service discovery source may start, and delays the one after it until
    /// `interval` has passed.
    pub(crate) async fn acquire(&mut self, interval: Duration) {
        if let Some(at) = self.next_at {
            sleep_until(at).await;
        }
        self.next_at = Some(Instant::now() + interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_maximum_and_is_reset_after_a_time_without_failures() {
        let (mut backoff, start) = (Backoff::default(), Instant::now());
        let delays =
            [0, 1, 2, 3, 5, 9, 14, 60].map(|at| backoff.next(start + Duration::from_secs(at)).as_millis());
        assert_eq!(delays, [250, 500, 1000, 2000, 4000, 5000, 5000, 250]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_limit_delays_only_a_request_that_follows_a_short_one() {
        let (mut limit, start, second) = (RateLimit::default(), Instant::now(), Duration::from_secs(1));
        let mut starts = Vec::new();
        for duration in [10, 0, 0] {
            limit.acquire(second).await;
            starts.push(start.elapsed().as_secs());
            sleep(second * duration).await;
        }
        assert_eq!(starts, [0, 10, 11]);
    }
}
