//! Client bans, paused apps, apps in maintenance mode and OpenID Connect logouts: state that all nodes share, but that
//! is not in the Raft log.
//!
//! Any node can accept an update to this state, such as a new ban. It applies the update to its proxy, saves it to
//! disk, and sends it to the other nodes. Updates therefore need no leader, and no proxied request waits for another
//! node. [`map`] resolves conflicts between updates.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{self, RestrictionDetails, RestrictionRun};
use flotilla_oidc::Revocation;
use flotilla_proxy::{Maintenance, Pause, Proxy, Suspension};
use flotilla_raft_store::{Fleet, NodeId, Timestamp};
use flotilla_spec::AppName;
use tokio::{sync::watch, time::Instant};
use tracing::info;

use crate::{host::clock, migration};

pub mod draining_activity;
pub mod file;
pub mod map;
pub mod protected;
pub mod replication;
mod resume_barrier;
pub mod upkeep;

use map::{Entry, Key, Map, Now, VersionVector};

/// Maximum number of bans in effect; a request for more is rejected.
pub const BANS_MAX: usize = 200_000;
/// Maximum number of replicated entries for client bans, paused apps and apps in maintenance, including expired and
/// removed ones; see [`Map::truncate`].
const ENTRIES_MAX: usize = 500_000;
pub const BAN_DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// This node's copy of the cluster's client bans, paused apps and apps in maintenance. It lives as long as the process.
pub struct Restrictions {
    proxy: Proxy,
    is_simulated: bool,
    /// The zero point of the monotonic clock by which bans, app pauses and maintenance expire.
    epoch: Instant,
    /// Reads the wall clock, which is used to order concurrent changes that different nodes make to client bans, app
    /// pauses and maintenance mode.
    wall_clock: Box<dyn Fn() -> Timestamp + Send + Sync>,
    /// The random id that identifies this process as the writer of entries in the replicated map of bans, pauses and
    /// maintenance.
    origin: u64,
    /// The replicated map of client bans, paused apps and apps in maintenance mode. It is locked only on tokio's
    /// blocking thread pool, because an operation on many bans takes too long for a control plane thread.
    map: Mutex<Map>,
    barriers: Mutex<resume_barrier::Barriers>,
    /// The version vector of the replicated map of client bans, app pauses and maintenance periods. It is a copy, so
    /// that it can be read without taking the map's lock.
    versions: watch::Sender<VersionVector>,
    /// The apps that are paused or in maintenance.
    pub suspended: watch::Sender<Arc<SuspendedApps>>,
    /// The sequence number of this process's last update of a client ban, an app pause or an app's maintenance mode.
    /// These updates are replicated to the other nodes.
    written: watch::Sender<u64>,
    /// The number of changes to the replicated map of client bans, app pauses and maintenance periods, including those
    /// from other nodes.
    changes: watch::Sender<u64>,
    /// The total number of updates to this node's client bans, app pauses and maintenance periods at the time of the
    /// last attempt to save them to disk.
    saved: watch::Sender<u64>,
    peers: watch::Sender<BTreeMap<NodeId, replication::PeerProgress>>,
}

pub(crate) type SuspendedApps = BTreeMap<Arc<str>, SuspendedApp>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SuspendedApp {
    /// The end time and settings of the app's pause, during which its new requests and sessions are held; `None` if it
    /// is not paused.
    pause: Option<(Instant, Arc<RestrictionDetails>)>,
    maintenance: Option<Arc<RestrictionDetails>>,
}

/// A transaction with exclusive access to the replicated map of bans, app pauses and maintenance. All its changes are
/// applied to the proxy together when it ends.
pub struct Transaction<'a> {
    map: &'a mut Map,
    pub now: Now,
    epoch: Instant,
    changed: Vec<Key>,
    written: Option<u64>,
}

impl Transaction<'_> {
    pub fn get(&self, key: &Key) -> Option<&Entry> {
        self.map.get(key, self.now.monotonic)
    }

    /// Returns the client bans, app pauses and maintenance periods that are in effect.
    pub fn active(&self) -> impl Iterator<Item = (&Key, &Entry)> {
        self.map.active(self.now.monotonic)
    }

    /// Sets a client ban, an app pause (which queues the app's new requests) or an app's maintenance mode on all nodes,
    /// for `duration_ms` milliseconds. A duration of 0 removes it.
    pub fn write(&mut self, key: Key, duration_ms: u64, details: &Arc<RestrictionDetails>) {
        self.written = Some(self.map.write(key.clone(), duration_ms, Arc::clone(details), self.now));
        self.changed.push(key);
    }

    /// Removes, cluster-wide, the client bans, app pauses and maintenance settings that match the predicate
    /// `is_selected`, and returns their keys.
    pub fn remove(&mut self, is_selected: impl Fn(&Key, &Entry) -> bool) -> Vec<Key> {
        let selected = self.active().filter(|(key, entry)| is_selected(key, entry));
        let (keys, details): (Vec<Key>, _) = (selected.map(|(key, _)| key.clone()).collect(), Arc::default());
        keys.iter().for_each(|key| self.write(key.clone(), 0, &details));
        keys
    }

    fn merge(&mut self, runs: Vec<RestrictionRun>) {
        self.changed.extend(self.map.merge(migration::restrictions::upgrade(runs), self.now.monotonic));
    }
}

impl Restrictions {
    pub fn new(proxy: Proxy) -> Self {
        Self { is_simulated: false, ..Self::with_clock(proxy, rand::random(), clock::now) }
    }

    /// Creates the empty restrictions of a simulated process. `origin` is the unique id of the process, which identifies
    /// its writes when they are replicated.
    pub(crate) fn with_clock(
        proxy: Proxy,
        origin: u64,
        wall_clock: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Self {
        Self {
            proxy,
            is_simulated: true,
            epoch: Instant::now(),
            wall_clock: Box::new(wall_clock),
            origin,
            map: Mutex::new(Map::new(origin)),
            barriers: Mutex::default(),
            suspended: watch::Sender::default(),
            versions: watch::Sender::default(),
            written: watch::Sender::default(),
            changes: watch::Sender::default(),
            saved: watch::Sender::default(),
            peers: watch::Sender::default(),
        }
    }

    /// Runs `work` on the blocking thread pool as a transaction on the replicated map of client bans, paused apps and
    /// apps in maintenance mode, and applies its changes to the proxy.
    pub async fn transact<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Transaction<'_>) -> T + Send + 'static,
    ) -> T {
        // The schedule of another thread would not follow from the seed.
        if self.is_simulated {
            return self.transact_blocking(work);
        }
        let this = Arc::clone(self);
        match tokio::task::spawn_blocking(move || this.transact_blocking(work)).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and drops this task too.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the details of an app's traffic pause and maintenance mode; `None` if the app is neither paused nor in
    /// maintenance.
    pub fn suspension(&self, app: &str) -> Option<v1::Suspension> {
        self.suspended.borrow().get(app)?.to_pb(Instant::now())
    }

    /// Returns the apps that are paused, or that this process holds at a resume barrier.
    pub fn paused_apps(&self) -> Vec<AppName> {
        let apps: Vec<_> = self.barriers().published.keys().cloned().collect();
        let paused = apps.iter().filter(|app| self.is_paused(app) || self.is_behind(app));
        paused.filter_map(|app| AppName::parse(app).ok()).collect()
    }

    pub fn is_paused(&self, app: &str) -> bool {
        self.suspension(app).is_some_and(|suspension| suspension.pause.is_some())
    }

    /// When apps are created, removes on all nodes the client bans, pauses and maintenance mode left over from deleted
    /// apps of the same names, so that the new apps do not inherit them. `created` maps the name of each new app to its
    /// first config generation. Returns whether there was anything to remove.
    pub async fn clear_predecessors(self: &Arc<Self>, created: BTreeMap<String, u64>) -> bool {
        if created.is_empty() || *self.changes.borrow() == 0 {
            return false;
        }
        self.transact(move |transaction| {
            let is_older = |key: &Key, entry: &Entry| {
                key.app()
                    .and_then(|app| created.get(&**app))
                    .is_some_and(|first| entry.details.generation < *first)
            };
            !transaction.remove(is_older).is_empty()
        })
        .await
    }

    fn transact_blocking<T>(&self, work: impl FnOnce(&mut Transaction<'_>) -> T) -> T {
        let mut map = self.map.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Now { monotonic: millis(self.epoch.elapsed()), wall: (self.wall_clock)().0 };
        let mut transaction =
            Transaction { map: &mut map, now, epoch: self.epoch, changed: Vec::new(), written: None };
        let result = work(&mut transaction);
        let Transaction { mut changed, written, .. } = transaction;
        changed.extend(map.truncate(ENTRIES_MAX, now.monotonic));
        self.versions.send_modify(|versions| versions.clone_from(map.versions()));
        self.barriers().receive(&map, &changed, Instant::now());
        self.publish_suspended(&map, now.monotonic);
        if !changed.is_empty() {
            self.apply_logouts(&map, &changed, now.monotonic);
            self.update_bans(&map, changed, now.monotonic);
            self.changes.send_modify(|changes| *changes += 1);
        }
        if let Some(counter) = written {
            self.written.send_replace(counter);
        }
        result
    }

    fn apply_logouts(&self, map: &Map, changed: &[Key], now: u64) {
        let revocation = |changed: &Key| {
            let (Key::Logout(key), Some(entry)) = (changed, map.get(changed, now)) else { return None };
            let lifetime = Duration::from_millis(entry.expires - now).min(BAN_DURATION_MAX);
            Some(Revocation { key: *key, issued_until: entry.details.issued_until, lifetime })
        };
        let revocations: Vec<_> = changed.iter().filter_map(revocation).collect();
        self.proxy.oidc_sessions().apply(revocations);
    }

    fn update_bans(&self, map: &Map, changed: Vec<Key>, now: u64) {
        let change = |key: Key| {
            let expires = map.get(&key, now).map(|entry| self.instant_at(entry.expires, now));
            match key {
                Key::Ban(ban) => Some((ban, expires)),
                Key::Pause(_) | Key::Maintenance(_) | Key::ResumeBarrier(_) | Key::Logout(_) => None,
            }
        };
        let changes: Vec<_> = changed.into_iter().filter_map(change).collect();
        if !changes.is_empty() {
            self.proxy.bans().update(changes);
        }
    }

    /// Publishes which apps are paused or in maintenance to the proxy and the node's other components, if that has
    /// changed.
    fn publish_suspended(&self, map: &Map, now: u64) {
        let mut apps = SuspendedApps::new();
        for (key, entry) in map.suspensions(now) {
            let details = Arc::clone(&entry.details);
            match key {
                Key::Pause(app) => {
                    apps.entry(Arc::clone(app)).or_default().pause =
                        Some((self.instant_at(entry.expires, now), details));
                }
                Key::Maintenance(app) => apps.entry(Arc::clone(app)).or_default().maintenance = Some(details),
                Key::ResumeBarrier(_) | Key::Ban(_) | Key::Logout(_) => {}
            }
        }
        let mut barriers = self.barriers();
        barriers.publish(&self.proxy, &apps);
        let before = self.suspended.borrow().clone();
        if *before == apps {
            return;
        }
        for (app, state) in apps.iter().filter(|(app, state)| before.get(*app) != Some(state)) {
            info!(%app, paused = state.pause.is_some(), maintenance = state.maintenance.is_some(), "app suspended");
        }
        for app in before.keys().filter(|app| !apps.contains_key(*app)) {
            info!(%app, "app is no longer paused or in maintenance");
        }
        self.suspended.send_replace(Arc::new(apps));
    }

    fn instant_at(&self, monotonic: u64, now: u64) -> Instant {
        self.epoch + Duration::from_millis(monotonic.min(now + millis(BAN_DURATION_MAX)))
    }
}

impl SuspendedApp {
    fn to_proxy(&self) -> Suspension {
        let pause = |(until, details): &(Instant, Arc<RestrictionDetails>)| Pause {
            until: *until,
            queue_max: details.queue_max as usize,
        };
        let maintenance = |details: &Arc<RestrictionDetails>| Maintenance {
            allow: details.allow.iter().filter_map(|network| network.parse().ok()).collect(),
            message: details.message.clone(),
            retry_after: Duration::from_secs(details.retry_after_seconds.into()),
        };
        Suspension {
            pause: self.pause.as_ref().map(pause),
            maintenance: self.maintenance.as_ref().map(maintenance),
        }
    }

    fn to_pb(&self, now: Instant) -> Option<v1::Suspension> {
        let pause = self.pause.as_ref().filter(|(until, _)| *until > now).map(|(until, details)| v1::Pause {
            remaining_ms: millis(*until - now),
            queue_max: details.queue_max,
            since_ms: details.since_ms,
            by: details.by.clone(),
        });
        let maintenance = self.maintenance.as_ref().map(|details| v1::Maintenance {
            allow: details.allow.clone(),
            message: details.message.clone(),
            retry_after_seconds: details.retry_after_seconds,
            since_ms: details.since_ms,
            by: details.by.clone(),
        });
        (pause.is_some() || maintenance.is_some()).then_some(v1::Suspension { pause, maintenance })
    }
}

/// Returns the metadata for a new ban, pause or maintenance entry whose author is `by`. The entry applies to `app`, or
/// to all apps if that is `None`.
pub fn details(fleet: &Fleet, app: Option<&str>, by: String) -> RestrictionDetails {
    let app = app.and_then(|app| fleet.apps.get(&AppName::parse(app).ok()?));
    let generation = app.map_or(0, |app| app.wanted.0);
    RestrictionDetails { by, since_ms: clock::now().0, index: fleet.index, generation, ..Default::default() }
}

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
