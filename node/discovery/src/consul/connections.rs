//! Bounds the number of connections to the Consul agent.
//!
//! Each blocking query occupies one connection. Once an IP address has `http_max_conns_per_client` connections (200 by
//! default), the agent rejects all further ones from that address. So only a fixed number of upstream targets get their
//! own blocking query. The other targets share two blocking queries per datacenter, which report any change of a
//! service or a health check. After a change, each of those targets reads its service with a non-blocking query.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use flotilla_node_core::config::ConsulSection;
use serde::de::IgnoredAny;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{QUERY_INTERVAL_MIN, WAIT, datacenter_parameter, get, load_client};
use crate::follow::RateLimit;

/// Maximum number of Consul targets that have their own blocking query. Further targets share a [`ChangeFeed`].
const DEDICATED_MAX: usize = 32;
/// Maximum number of concurrent Consul queries by the upstream targets that share a [`ChangeFeed`]. Such targets have
/// no blocking query of their own, and query Consul whenever the feed signals a change in their datacenter. Queries
/// beyond this limit wait.
const SHARED_QUERIES_MAX: usize = 4;
/// Minimum interval between two queries by a Consul target that shares a [`ChangeFeed`]. It bounds the load on Consul
/// while unrelated services change constantly.
const SHARED_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The Consul API paths whose blocking queries return when any service or health check changes. Only the index of the
/// response is used, not its body. The health path therefore has a filter that matches no check, which keeps the body
/// small.
const CHANGE_PATHS: [&str; 2] =
    ["/v1/catalog/services?", "/v1/health/state/any?filter=CheckID%3D%3D%22-%22&"];

/// The settings for the Consul agent, and the connections to it that all `consul:` targets of a process share.
pub(crate) struct ConsulAgent {
    pub(super) settings: ConsulSection,
    /// Limits how many Consul upstream targets have their own blocking query, each of which occupies a connection to
    /// the Consul agent. Each such target holds one permit.
    dedicated: Arc<Semaphore>,
    /// The change feed of each Consul datacenter; the key `None` is the datacenter of the agent.
    feeds: Mutex<HashMap<Option<String>, Weak<ChangeFeed>>>,
}

/// How the watcher of one Consul target waits for a change of its service.
pub(super) enum Subscription {
    /// The watcher of a Consul service sends its own blocking queries for that service, on a dedicated connection.
    Dedicated { _permit: OwnedSemaphorePermit },
    /// The watcher of a Consul service has no blocking query of its own. It subscribes to a shared feed of all changes
    /// in the datacenter, and reads its service with a non-blocking query after each change.
    Shared { feed: Arc<ChangeFeed>, changes: watch::Receiver<()> },
}

/// Notifies its subscribers when any service or health check in one Consul datacenter may have changed.
pub(super) struct ChangeFeed {
    changed: watch::Sender<()>,
    /// Limits how many Consul queries the service watchers that share this change feed may have in flight at once; one
    /// permit per query.
    queries: Arc<Semaphore>,
    /// The tasks that run Consul blocking queries to detect service changes on behalf of several upstream targets.
    ///
    /// The tasks keep running until the last of those targets is gone. Restarting them would waste connections: Consul
    /// counts a cancelled query against its per-client connection limit until the query's wait time ends.
    _tasks: JoinSet<()>,
}

impl ConsulAgent {
    pub(crate) fn new(settings: ConsulSection) -> Self {
        Self { settings, dedicated: Arc::new(Semaphore::new(DEDICATED_MAX)), feeds: Mutex::default() }
    }

    /// Subscribes a Consul target's watcher to service changes in `datacenter`; `None` means the Consul agent's own
    /// datacenter. May spawn background tasks, which end when the last subscription is dropped.
    pub(super) fn subscribe(&self, datacenter: Option<&str>) -> Subscription {
        if let Ok(permit) = self.dedicated.clone().try_acquire_owned() {
            return Subscription::Dedicated { _permit: permit };
        }
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        feeds.retain(|_, feed| feed.strong_count() > 0);
        let entry = feeds.entry(datacenter.map(str::to_owned)).or_default();
        let feed = entry.upgrade().unwrap_or_else(|| Arc::new(ChangeFeed::start(&self.settings, datacenter)));
        *entry = Arc::downgrade(&feed);
        Subscription::Shared { changes: feed.changed.subscribe(), feed }
    }
}

impl Subscription {
    /// Whether the watcher of this Consul target may send its own blocking queries, which wait until the service
    /// changes. That requires a dedicated connection to the Consul agent.
    pub(super) fn may_block(&self) -> bool {
        matches!(self, Self::Dedicated { .. })
    }

    /// Waits until the watcher of a Consul target may query its service again. A watcher without its own connection
    /// first waits up to `wait` for a blocking query, shared with other watchers, to signal a change. It also gets a
    /// permit, which it must hold until its own queries are complete.
    pub(super) async fn ready(
        &mut self,
        wait: Duration,
        rate_limit: &mut RateLimit,
    ) -> Option<OwnedSemaphorePermit> {
        let Self::Shared { feed, changes } = self else {
            rate_limit.acquire(QUERY_INTERVAL_MIN).await;
            return None;
        };
        let _changed_or_elapsed = timeout(wait, changes.changed()).await;
        rate_limit.acquire(SHARED_INTERVAL_MIN).await;
        let permit = feed.queries.clone().acquire_owned().await.ok();
        changes.mark_unchanged();
        permit
    }
}

impl ChangeFeed {
    fn start(settings: &ConsulSection, datacenter: Option<&str>) -> Self {
        let (changed, mut tasks) = (watch::Sender::new(()), JoinSet::new());
        for path in CHANGE_PATHS {
            let path = format!("{path}{}stale&", datacenter_parameter(datacenter));
            tasks.spawn(watch_index(settings.clone(), path, changed.clone()));
        }
        Self { changed, queries: Arc::new(Semaphore::new(SHARED_QUERIES_MAX)), _tasks: tasks }
    }
}

/// Watches `path` with repeated Consul blocking queries, and notifies `changed` when the result's Consul index changes
/// or a query fails. No data or error is passed on: each upstream target that subscribes to `changed` then queries
/// Consul itself.
async fn watch_index(settings: ConsulSection, path: String, changed: watch::Sender<()>) {
    let (mut index, mut rate_limit) = (0, RateLimit::default());
    loop {
        rate_limit.acquire(QUERY_INTERVAL_MIN).await;
        let query = async { get::<IgnoredAny>(&load_client(&settings).await?, &path, index, WAIT).await };
        let returned = query.await.map_or(0, |response| response.index);
        if returned != index || returned == 0 {
            changed.send_replace(());
        }
        if returned == 0 {
            sleep(SHARED_INTERVAL_MIN).await;
        }
        index = if returned < index { 0 } else { returned };
    }
}
