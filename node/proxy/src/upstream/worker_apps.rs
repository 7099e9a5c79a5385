//! The state that a worker thread keeps for each app across config generations: metrics, and the connections to the
//! app's endpoints.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    rc::{Rc, Weak},
    sync::{
        self, Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use flotilla_net::{
    metrics::{AppMetrics, LocalCounter, TargetMetrics},
    runtime::sweep::SweepList,
};
use flotilla_rules::model::PoolSettings;
use metrics::Counter;

use crate::{
    limit::{lock, memory::Account, slots::AppSlots},
    tls::upstream::UpstreamTransport,
    upstream::{
        Endpoint, Upstream,
        conn_pool::{DialKey, EndpointSettings, LocalEndpoint, LocalEndpoints},
        is_named,
    },
    worker_services::Services,
};

/// Number of requests and sessions that have begun for each app, over all workers.
#[derive(Default)]
pub(crate) struct RequestCounts {
    apps: Mutex<HashMap<Arc<str>, Arc<AtomicU64>>>,
    /// Connections and UDP sessions of all apps on which a client has sent something.
    sessions: Arc<AtomicU64>,
    in_progress: Mutex<HashMap<AppEndpoint, sync::Weak<AtomicU32>>>,
}

type AppEndpoint = (Arc<str>, super::NamedAddress);

impl RequestCounts {
    /// Returns the counter of an app's requests and sessions at an endpoint, which outlasts config generations.
    fn in_progress(&self, key: AppEndpoint) -> Arc<AtomicU32> {
        let mut counters = lock(&self.in_progress);
        counters.get(&key).and_then(sync::Weak::upgrade).unwrap_or_else(|| {
            if counters.len() == counters.capacity() {
                counters.retain(|_, counter| counter.strong_count() > 0);
                let used = counters.len();
                counters.reserve(used);
            }
            let counter = Arc::default();
            counters.insert(key, Arc::downgrade(&counter));
            counter
        })
    }

    fn counter(&self, app: &Arc<str>) -> Arc<AtomicU64> {
        Arc::clone(self.apps().entry(Arc::clone(app)).or_default())
    }

    /// Returns the request and session count of each app that has had a client on this node, and removes the counters
    /// of deleted apps.
    pub(crate) fn counts(&self, app_exists: impl Fn(&str) -> bool) -> Vec<(Arc<str>, u64)> {
        let mut apps = self.apps();
        apps.retain(|app, count| Arc::strong_count(count) > 1 || app_exists(app));
        apps.iter().map(|(app, count)| (Arc::clone(app), count.load(Relaxed))).collect()
    }

    pub(crate) fn total(&self) -> u64 {
        self.apps().values().map(|count| count.load(Relaxed)).sum()
    }

    pub(crate) fn sessions(&self) -> u64 {
        self.sessions.load(Relaxed)
    }

    fn apps(&self) -> MutexGuard<'_, HashMap<Arc<str>, Arc<AtomicU64>>> {
        self.apps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state that one worker keeps for an app across config generations.
#[derive(Default)]
struct LocalApp {
    metrics: Weak<AppMetrics>,
    memory: Option<Rc<Account>>,
    slots: Option<Rc<AppSlots>>,
    endpoints: LocalEndpoints,
    buffering: Vec<Weak<BufferingRequest>>,
}

/// A request whose body is being read, and that has no endpoint yet.
pub(crate) struct BufferingRequest {
    pool: Arc<Upstream>,
}

/// One worker thread's metrics and upstream connections for each app that it has served.
pub(crate) struct LocalApps {
    apps: RefCell<HashMap<Arc<str>, LocalApp>>,
    sweep_list: SweepList<Arc<str>>,
    request_counts: Arc<RequestCounts>,
}

impl LocalApps {
    pub(crate) fn new(request_counts: Arc<RequestCounts>) -> LocalApps {
        LocalApps { apps: RefCell::default(), sweep_list: SweepList::default(), request_counts }
    }

    /// Closes upstream connections that have been idle for too long, and drops this worker's state for apps that are no
    /// longer used.
    pub(crate) async fn sweep(&self, services: &Services) {
        self.sweep_list.sweep(|app| self.sweep_app(services, app)).await;
    }

    pub(crate) fn count(&self) -> usize {
        self.apps.borrow().len()
    }

    pub(crate) fn metrics(&self, services: &Services, app: &Arc<str>) -> Rc<AppMetrics> {
        let mut apps = self.apps.borrow_mut();
        let existing = self.app(&mut apps, app);
        if let Some(metrics) = existing.metrics.upgrade() {
            return metrics;
        }
        let request_count = Counter::from_arc(self.request_counts.counter(app));
        let sessions = LocalCounter::new(Counter::from(Arc::clone(&self.request_counts.sessions)));
        let metrics = services.registry.add(AppMetrics { sessions, ..AppMetrics::new(app, request_count) });
        existing.metrics = Rc::downgrade(&metrics);
        metrics
    }

    pub(crate) fn memory(&self, services: &Services, app: &Arc<str>) -> Rc<Account> {
        let mut apps = self.apps.borrow_mut();
        Rc::clone(self.app(&mut apps, app).memory.get_or_insert_with(|| Account::new(&services.memory)))
    }

    pub(crate) fn slots(&self, app: &Arc<str>) -> Rc<AppSlots> {
        Rc::clone(self.app(&mut self.apps.borrow_mut(), app).slots.get_or_insert_default())
    }

    /// Returns the number of an app's HTTP requests on this worker whose response has not ended.
    pub(crate) fn requests_in_flight(&self, app: &str) -> u64 {
        self.apps
            .borrow()
            .get(app)
            .and_then(|app| app.metrics.upgrade())
            .map_or(0, |metrics| metrics.in_flight.get())
    }

    /// Counts a request as in flight at every endpoint that its pool may pick, until the result is dropped. The request
    /// keeps that pool even if a new config generation removes the targets.
    pub(crate) fn begin_buffering(&self, app: &Arc<str>, pool: &Arc<Upstream>) -> Rc<BufferingRequest> {
        let (guard, mut apps) = (Rc::new(BufferingRequest { pool: pool.clone() }), self.apps.borrow_mut());
        let buffering = &mut self.app(&mut apps, app).buffering;
        if buffering.len() == buffering.capacity() {
            buffering.retain(|request| request.strong_count() > 0);
            buffering.reserve(buffering.len());
        }
        buffering.push(Rc::downgrade(&guard));
        guard
    }

    /// Returns the number of requests and sessions that this worker has open at some targets of an app.
    pub(crate) fn in_flight_at(&self, app: &str, targets: &BTreeSet<String>) -> u64 {
        let is_selected = |key: &DialKey| is_named(targets, &key.target, &key.address);
        let may_be_picked = |one: &Endpoint| one.weight > 0 && is_named(targets, &one.target, &one.address);
        self.apps.borrow().get(app).map_or(0, |app| {
            let requests = app.buffering.iter().filter_map(Weak::upgrade);
            let buffering = requests.filter(|one| one.pool.set().load().endpoints.iter().any(may_be_picked));
            app.endpoints.in_flight(is_selected) + buffering.count() as u64
        })
    }

    fn app<'a>(&self, apps: &'a mut HashMap<Arc<str>, LocalApp>, app: &Arc<str>) -> &'a mut LocalApp {
        apps.entry(Arc::clone(app)).or_insert_with_key(|app| {
            self.sweep_list.push(Arc::clone(app));
            LocalApp::default()
        })
    }

    pub(crate) fn endpoint(
        &self,
        services: &Services,
        app: &Arc<str>,
        endpoint: &Endpoint,
        config: &PoolSettings,
        transport: Option<&Arc<UpstreamTransport>>,
    ) -> Rc<LocalEndpoint> {
        let settings = EndpointSettings::new(config, transport);
        let key =
            DialKey { address: endpoint.address.clone(), target: Arc::clone(&endpoint.target), settings };
        let metrics = self.metrics(services, app);
        let mut apps = self.apps.borrow_mut();
        let endpoints = &mut self.app(&mut apps, app).endpoints;
        if let Some(existing) = endpoints.find(&key) {
            return existing;
        }
        let target_metrics = services.registry.add(TargetMetrics::new(app, &endpoint.target));
        let mut local = LocalEndpoint::new(key, metrics, target_metrics);
        local.node_pending = self.request_counts.in_progress((Arc::clone(app), endpoint.key()));
        let local = Rc::new(local);
        endpoints.add(&local);
        local
    }

    /// Closes an app's upstream connections that have been idle for too long, and removes this worker's upstream state
    /// for the app if it is no longer used. Returns whether that state is still in use.
    fn sweep_app(&self, services: &Services, app: &Arc<str>) -> bool {
        let mut apps = self.apps.borrow_mut();
        let Some(existing) = apps.get_mut(app) else { return false };
        existing.endpoints.sweep(services.clock.now());
        if existing.endpoints.has_connections() {
            // Their idle timeouts depend on the next sweep.
            services.clock.mark_active();
        }
        let is_used = existing.metrics.strong_count() > 0 || !existing.endpoints.is_empty();
        if !is_used {
            apps.remove(app);
        }
        is_used
    }
}
