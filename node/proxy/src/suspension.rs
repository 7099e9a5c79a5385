//! Suspended apps: those that are paused or in maintenance mode.
//!
//! A paused app queues new requests and sessions. They are assigned to a config generation only when the app resumes,
//! so they use the upstream targets that it has at that time. An app in maintenance mode rejects new requests and
//! sessions. Neither queued nor rejected requests count in the statistics of a generation.

use std::{cell::RefCell, collections::BTreeMap, net::IpAddr, pin::pin, sync::Arc};

use arc_swap::{ArcSwap, Cache};
use flotilla_net::{ip_rules::Networks, metrics::AppMetrics};
use flotilla_rules::error::Maintenance;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use crate::limit::admission::{ConnectionLimit, Permit};

/// Whether an app is paused, in maintenance mode, or both. If both apply, clients that are exempt from maintenance mode
/// are still subject to the pause: their requests are queued until the app resumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspension {
    pub pause: Option<Pause>,
    pub maintenance: Option<Maintenance>,
}

/// The pause of an app: its new requests and sessions are queued until it resumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// When the paused app resumes automatically.
    pub until: Instant,
    /// Maximum number of requests and TCP sessions that are queued while the app is paused; further ones get a 503 or a
    /// reset. 0 = no limit.
    pub queue_max: usize,
}

/// The numbers of an app's requests and sessions that are in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Number of HTTP requests in flight.
    pub requests: u64,
    /// Number of open TCP and UDP sessions, WebSockets and other tunnels.
    pub sessions: u64,
    /// Number of requests and TCP sessions that are queued until the paused app resumes.
    pub held: u64,
}

/// Whether a new request or session is served, queued or rejected while its app is paused or in maintenance mode.
pub(crate) enum Decision {
    Serve,
    Hold,
    Reject(Arc<Maintenance>),
}

/// The apps of a proxy that are paused or in maintenance mode.
#[derive(Default)]
pub(crate) struct Suspensions {
    apps: Arc<ArcSwap<Apps>>,
    changed: Notify,
}

type Apps = BTreeMap<Arc<str>, SuspendedApp>;

struct SuspendedApp {
    pause: Option<Pause>,
    /// The app's maintenance mode settings, with a lookup table of the client networks that are still served during
    /// maintenance.
    maintenance: Option<(Arc<Maintenance>, Networks)>,
    held: Arc<ConnectionLimit>,
}

impl SuspendedApp {
    fn decide(&self, client: IpAddr) -> Decision {
        match (&self.maintenance, self.pause) {
            (Some((maintenance, allowed)), _) if !allowed.contains(client) => {
                Decision::Reject(Arc::clone(maintenance))
            }
            (_, Some(pause)) if Instant::now() < pause.until => Decision::Hold,
            (_, Some(_) | None) => Decision::Serve,
        }
    }
}

impl Suspensions {
    pub(crate) fn set(&self, apps: &BTreeMap<Arc<str>, Suspension>) {
        self.apps.rcu(|current| {
            let compile = |(name, Suspension { pause, maintenance }): (&Arc<str>, &Suspension)| {
                let maintenance = maintenance
                    .as_ref()
                    .map(|maintenance| (Arc::new(maintenance.clone()), Networks::new(&maintenance.allow)));
                let held = current.get(name).map(|app| Arc::clone(&app.held)).unwrap_or_default();
                (Arc::clone(name), SuspendedApp { pause: *pause, maintenance, held })
            };
            apps.iter().map(compile).collect::<Apps>()
        });
        self.changed.notify_waiters();
    }

    pub(crate) fn apps(&self) -> Vec<Arc<str>> {
        self.apps.load().keys().cloned().collect()
    }

    pub(crate) fn contains(&self, app: &str) -> bool {
        self.apps.load().contains_key(app)
    }

    /// Returns the number of requests and TCP sessions that are queued until a paused app resumes.
    pub(crate) fn held(&self, app: &str) -> usize {
        self.apps.load().get(app).map_or(0, |app| app.held.count())
    }

    /// Holds a client's request or session while its app is paused. Fails immediately if the app's queue of held
    /// clients is full.
    pub(crate) async fn hold(&self, metrics: &AppMetrics, client: IpAddr) -> Result<(), QueueFull> {
        let mut slot = None;
        loop {
            // Created first, so that it sees a change that follows the lookup.
            let changed = pin!(self.changed.notified());
            let until = {
                let apps = self.apps.load();
                let app = apps.get(&metrics.app).filter(|app| matches!(app.decide(client), Decision::Hold));
                let Some(SuspendedApp { pause: Some(pause), held, .. }) = app else { return Ok(()) };
                if slot.is_none() {
                    let permit = held.try_acquire(pause.queue_max).ok_or(QueueFull)?;
                    slot = Some(Slot::new(permit, metrics));
                }
                pause.until
            };
            let _changed_or_ended = timeout_at(until, changed).await;
        }
    }
}

/// The error for a request or session that cannot be queued because the queue of its paused app is full.
pub(crate) struct QueueFull;

/// A guard that counts one request or session as queued for a paused app, until the guard is dropped.
struct Slot<'a> {
    _permit: Permit,
    metrics: &'a AppMetrics,
}

impl Slot<'_> {
    fn new(permit: Permit, metrics: &AppMetrics) -> Slot<'_> {
        metrics.held.inc();
        Slot { _permit: permit, metrics }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.metrics.held.dec();
    }
}

/// One worker thread's cached view of the apps that are paused or in maintenance.
pub(crate) struct LocalSuspensions(RefCell<Cache<Arc<ArcSwap<Apps>>, Arc<Apps>>>);

impl LocalSuspensions {
    pub(crate) fn new(suspensions: &Suspensions) -> LocalSuspensions {
        LocalSuspensions(RefCell::new(Cache::new(Arc::clone(&suspensions.apps))))
    }

    #[inline(always)]
    pub(crate) fn decide(&self, app: &str, client: IpAddr) -> Decision {
        #[cold]
        fn look_up(apps: &Apps, app: &str, client: IpAddr) -> Decision {
            apps.get(app).map_or(Decision::Serve, |app| app.decide(client))
        }
        let mut cache = self.0.borrow_mut();
        let apps = cache.load();
        if apps.is_empty() { Decision::Serve } else { look_up(apps, app, client) }
    }
}
