//! One proxy's share (lease) of the permits of a fleet-wide concurrency limit. One node, the aggregator, allocates the
//! leases, and resizes them to match each proxy's demand.
//!
//! A request takes a permit from the lease without contacting another node. When the lease shrinks, the proxy keeps
//! reporting a permit as held until no request uses it. Only then can the aggregator grant that permit to another
//! proxy. Without replies the lease expires here before it does at the aggregator.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst},
    },
    task::Poll,
    time::Duration,
};

use tokio::time::{Instant, timeout_at};

use super::{Extent, Grant, LeaseReport, SharedLimits, stable_id, unleased_permits};
use crate::limit::{
    buckets::nanos,
    lock,
    semaphore::{Permit, Semaphore, wait},
};

/// How long a new client connection keeps waiting for a permit after the fleet-wide connection limit has denied it one.
/// The client may just have closed a connection to another proxy. That proxy returns the freed permit with its periodic
/// usage reports, which takes up to two reports.
const DENIED_WAIT: Duration = Duration::from_millis(100);
/// How often a proxy releases the permits that it still holds for the fleet-wide concurrency limits of deleted apps and
/// upstream targets.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// What an app's fleet-wide concurrency limit counts: in-flight requests, requests and sessions per target, or
/// connections per client address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    /// The concurrency limit on an app's in-flight HTTP requests, set by `max_in_flight`.
    InFlight,
    /// The concurrency limit (`target_hard`) on the requests and sessions at one endpoint address of an upstream pool.
    Target { pool: String, address: String },
    /// A concurrency limit on the connections from one client address, set by `max_connections_per_ip`.
    Client(IpAddr),
}

/// This proxy's lease under a concurrency limit that several proxies share: the permits allocated to it, and the number
/// that it needs.
pub(crate) struct Lease {
    shared: Weak<SharedLimits>,
    id: u64,
    app: Arc<str>,
    resource: Resource,
    /// The configured maximum of the cluster-wide concurrency limit, taken from the config generation that last used
    /// the limit on this proxy.
    limit: AtomicUsize,
    granted: AtomicUsize,
    /// The peak number of permits of a fleet-wide concurrency limit in use on this proxy since it last reported its
    /// usage.
    peak: AtomicUsize,
    /// Whether a request has found no free permit in this proxy's share of a fleet-wide concurrency limit since the
    /// proxy's last usage report.
    is_exhausted: AtomicBool,
    /// Whether this proxy's latest grant of permits for a fleet-wide concurrency limit was smaller than it had
    /// requested.
    is_denied: AtomicBool,
    /// Whether all proxies together needed more permits than the fleet-wide concurrency limit allows, when permits were
    /// last allocated to this proxy.
    is_saturated: AtomicBool,
    /// Whether this fleet-wide concurrency limit is on the list of limits whose usage may have changed. This proxy
    /// checks the listed limits when it builds its next usage report for the node that allocates the permits.
    is_changed: AtomicBool,
    /// The values that this proxy last reported to the node that distributes the permits of a cluster-wide concurrency
    /// limit: the limit, the number of permits held, and the number needed.
    reported: Mutex<[u32; 3]>,
}

/// The semaphores of all shared concurrency limits of a proxy, by the id of their limit.
#[derive(Default)]
pub(super) struct Leases {
    semaphores: Mutex<BTreeMap<u64, Arc<Semaphore>>>,
    changed: Mutex<Vec<u64>>,
    swept_at: AtomicU64,
}

impl SharedLimits {
    /// Registers a semaphore to enforce this proxy's part of a concurrency limit that several proxies share. Does
    /// nothing if limit sharing is disabled.
    pub(crate) fn register(
        self: &Arc<Self>,
        app: &Arc<str>,
        resource: Resource,
        limit: usize,
        semaphore: &Arc<Semaphore>,
    ) {
        if !self.is_enabled() {
            return;
        }
        let lease = semaphore.lease.get_or_init(|| Lease::new(self, app, resource));
        lease.limit.store(limit, Relaxed);
        let replaced = lock(&self.leases.semaphores).insert(lease.id, Arc::clone(semaphore));
        // The app was deleted and created again.
        if let Some(old) = replaced.filter(|old| !Arc::ptr_eq(old, semaphore)) {
            lease_of(&old).granted.store(0, SeqCst);
        }
        lease.mark_changed();
    }

    /// Returns this proxy's number of connections from each client address that count towards an app's cluster-wide
    /// limit on connections per client.
    pub(crate) fn client_connections(&self, app: &str) -> Vec<(IpAddr, usize)> {
        let count = |semaphore: &Arc<Semaphore>| match lease_of(semaphore) {
            Lease { app: owner, resource: Resource::Client(ip), .. } if **owner == *app => {
                Some((*ip, semaphore.in_use()))
            }
            Lease { .. } => None,
        };
        lock(&self.leases.semaphores).values().filter_map(count).filter(|(_, count)| *count > 0).collect()
    }

    /// Waits for a permit under an app's fleet-wide limit on connections per client address; `None` if the client has
    /// reached the limit. If the node that aggregates all proxies' usage replies late, only the connections to this
    /// proxy are counted.
    pub(crate) async fn acquire_for_client(
        self: &Arc<Self>,
        app: &Arc<str>,
        client: IpAddr,
        limit: usize,
    ) -> Option<Permit> {
        let resource = Resource::Client(client.to_canonical());
        let semaphore =
            Arc::clone(lock(&self.leases.semaphores).entry(resource.id(app)).or_insert_with(|| {
                let semaphore = Semaphore::default();
                semaphore.lease.get_or_init(|| Lease::new(self, app, resource));
                Arc::new(semaphore)
            }));
        let start = Instant::now();
        if semaphore.in_use() + semaphore.queue.len() >= limit {
            return None;
        }
        let try_acquire = || semaphore.try_acquire_leased(limit, limit);
        let mut granted = std::pin::pin!(wait(&semaphore.queue, None, try_acquire, |_| Poll::<()>::Pending));
        let patience = if self.is_stalled(self.nanos_at(start)) { Duration::ZERO } else { self.wait() };
        if let Ok(permit) = timeout_at(start + patience, &mut granted).await {
            return permit.ok();
        }
        if lease_of(&semaphore).is_denied.load(SeqCst) && !patience.is_zero() {
            return timeout_at(start + DENIED_WAIT, granted).await.ok()?.ok();
        }
        self.count_late_decision();
        let permit = semaphore.try_acquire(limit);
        lease_of(&semaphore).mark_changed();
        permit
    }
}

impl Semaphore {
    /// Tries to acquire a permit under a concurrency limit that several proxies share; `limit` is the total for all of
    /// them. Succeeds only if this proxy has a free permit in its share of that total, and fewer than `max` in use.
    pub(crate) fn try_acquire_leased(self: &Arc<Self>, max: usize, limit: usize) -> Option<Permit> {
        let Some(lease) = self.lease.get() else { return self.try_acquire(max) };
        loop {
            if !self.check_lease(limit) || self.in_use() >= max {
                return None;
            }
            let granted = lease.usable();
            let Some(permit) =
                Some(granted.min(max)).filter(|max| *max > 0).and_then(|max| self.try_acquire(max))
            else {
                continue;
            };
            // If the lease has shrunk in the meantime, a report may already have returned this permit.
            if lease.usable() >= granted {
                lease.record_use(self.in_use());
                return Some(permit);
            }
        }
    }

    /// Whether this proxy has a free permit in its allocated part of a fleet-wide concurrency limit of `limit` permits.
    /// If not, it requests more from the node that allocates the permits.
    pub(crate) fn check_lease(&self, limit: usize) -> bool {
        let Some(lease) = self.lease.get() else { return true };
        if lease.limit.load(Relaxed) != limit {
            lease.limit.store(limit, Relaxed);
        }
        let has_permit = self.in_use() < lease.usable();
        if !has_permit && !lease.is_exhausted.swap(true, SeqCst) {
            lease.mark_changed();
            // After a denial the aggregator already has the demand, and sends a notification when permits are free.
            if !lease.is_denied.load(SeqCst) {
                lease.notify_urgent();
            }
        }
        has_permit
    }

    /// Whether a caller that found no permit under a fleet-wide limit can expect one within a few round trips. It may
    /// even have arrived since.
    pub(crate) fn expects_permits(&self) -> bool {
        self.lease.get().is_some_and(|lease| !lease.is_saturated.load(SeqCst))
    }

    /// Returns the number of permits of a fleet-wide concurrency limit that are granted to this proxy; `None` if the
    /// limit is not shared with other proxies.
    pub(crate) fn granted(&self) -> Option<usize> {
        Some(self.lease.get()?.granted.load(SeqCst))
    }
}

impl Resource {
    fn id(&self, app: &str) -> u64 {
        stable_id(&match self {
            Resource::InFlight => format!("{app} in_flight"),
            Resource::Target { pool, address } => format!("{app} target {pool} {address}"),
            Resource::Client(ip) => format!("{app} client {ip}"),
        })
    }
}

impl Lease {
    fn new(shared: &Arc<SharedLimits>, app: &Arc<str>, resource: Resource) -> Box<Lease> {
        Box::new(Lease {
            shared: Arc::downgrade(shared),
            id: resource.id(app),
            app: Arc::clone(app),
            resource,
            limit: AtomicUsize::new(0),
            granted: AtomicUsize::new(0),
            peak: AtomicUsize::new(0),
            is_exhausted: AtomicBool::new(false),
            is_denied: AtomicBool::new(false),
            is_saturated: AtomicBool::new(false),
            is_changed: AtomicBool::new(false),
            reported: Mutex::default(),
        })
    }

    /// The number of permits that may be in use now.
    fn usable(&self) -> usize {
        match self.shared.upgrade() {
            Some(shared) if shared.has_permits(shared.nanos_at(Instant::now())) => self.granted.load(SeqCst),
            Some(shared) => unleased_permits(self.limit.load(Relaxed), shared.nodes.load(Relaxed)),
            None => 0,
        }
    }

    fn record_use(&self, in_use: usize) {
        if self.peak.load(Relaxed) < in_use {
            self.peak.fetch_max(in_use, Relaxed);
        }
        self.mark_changed();
    }

    /// Records that a permit of a cluster-wide concurrency limit was released. If this proxy was using more permits
    /// than its current share, it immediately notifies the node that divides the permits among the proxies, because
    /// another proxy is probably waiting for the released permit.
    pub(in crate::limit) fn record_release(&self, in_use_before: usize) {
        self.mark_changed();
        if in_use_before > self.granted.load(SeqCst) {
            self.notify_urgent();
        }
    }

    fn mark_changed(&self) {
        if !self.is_changed.load(SeqCst)
            && !self.is_changed.swap(true, SeqCst)
            && let Some(shared) = self.shared.upgrade()
        {
            lock(&shared.leases.changed).push(self.id);
            shared.changed.notify_one();
        }
    }

    fn notify_urgent(&self) {
        self.shared.upgrade().inspect(|shared| shared.urgent.notify_one());
    }

    /// Returns this proxy's usage of a fleet-wide concurrency limit, to be sent to the node that divides the limit's
    /// permits among all proxies; `None` if that node already has these values.
    fn take_report(&self, semaphore: &Semaphore, extent: Extent) -> Option<LeaseReport> {
        self.is_changed.store(false, SeqCst);
        let granted = self.granted.load(SeqCst);
        let in_use = semaphore.in_use();
        let waiting = semaphore.queue.len().max(self.is_exhausted.swap(false, SeqCst).into());
        let peak = self.peak.swap(in_use, Relaxed).max(in_use);
        let demand = peak.max(in_use + waiting);
        if demand > in_use {
            self.mark_changed();
        }
        let values = [self.limit.load(Relaxed), granted.max(in_use), demand]
            .map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        let is_new = std::mem::replace(&mut *lock(&self.reported), values) != values;
        // Unmet demand is repeated, because that lets the aggregator rotate scarce permits among the proxies.
        (is_new || extent == Extent::Full || waiting > 0).then(|| self.report(values))
    }

    fn report(&self, [limit, held, demand]: [u32; 3]) -> LeaseReport {
        let wants_spare = !matches!(self.resource, Resource::Client(_));
        LeaseReport { id: self.id, app: Arc::clone(&self.app), limit, wants_spare, held, demand }
    }
}

impl Leases {
    /// Gives up all permits that are not in use, because other proxies may have them by now.
    pub(super) fn revoke_all(&self) {
        let semaphores: Vec<_> = lock(&self.semaphores).values().cloned().collect();
        let leases = semaphores.iter().map(|semaphore| lease_of(semaphore));
        leases.filter(|lease| lease.granted.swap(0, SeqCst) > 0).for_each(Lease::mark_changed);
    }

    /// Builds this proxy's usage reports for fleet-wide concurrency limits, to be sent to the node that allocates
    /// permits to proxies. Also releases the permit allocations that this proxy no longer uses.
    pub(super) fn take_reports(&self, extent: Extent, now: u64) -> Vec<LeaseReport> {
        let mut ids = std::mem::take(&mut *lock(&self.changed));
        if extent == Extent::Full || now >= self.swept_at.load(Relaxed) + nanos(SWEEP_INTERVAL) {
            self.swept_at.store(now, Relaxed);
            ids = lock(&self.semaphores).keys().copied().collect();
        }
        let take_report = |id| {
            let mut semaphores = lock(&self.semaphores);
            let semaphore = semaphores.get(&id)?;
            let lease = lease_of(semaphore);
            // Permits, waiting connections and config generations each hold a reference.
            if Arc::strong_count(semaphore) > 1 || lease.peak.load(Relaxed) > 0 {
                return lease.take_report(semaphore, extent);
            }
            lease.granted.store(0, SeqCst);
            lease.is_changed.store(false, SeqCst);
            *lock(&lease.reported) = [0; 3];
            let report = lease.report([0; 3]);
            semaphores.remove(&id);
            Some(report)
        };
        ids.into_iter().filter_map(take_report).collect()
    }

    /// Sets this proxy's permit count for each fleet-wide concurrency limit to what the coordinating node (the
    /// aggregator) has granted, and wakes the requests that wait for a permit.
    pub(super) fn apply(&self, grants: &[Grant]) {
        for &Grant { id, permits, is_saturated } in grants {
            let Some(semaphore) = lock(&self.semaphores).get(&id).cloned() else { continue };
            let lease = lease_of(&semaphore);
            let [_, _, demand] = *lock(&lease.reported);
            lease.is_denied.store(permits < demand, SeqCst);
            lease.is_saturated.store(is_saturated && permits < demand, SeqCst);
            let before = lease.granted.swap(permits as usize, SeqCst);
            lease.mark_changed();
            if before > permits as usize && before > semaphore.in_use() {
                lease.notify_urgent();
            }
            semaphore.queue.wake_first();
        }
    }
}

fn lease_of(semaphore: &Semaphore) -> &Lease {
    semaphore.lease.get().expect("a semaphore gets its lease before it is registered")
}

#[test]
fn a_permit_is_still_expected_if_it_was_granted_just_after_the_attempt() {
    let (shared, semaphore) = (Arc::<SharedLimits>::default(), Arc::<Semaphore>::default());
    shared.enable(Duration::from_secs(1));
    shared.register(&"web".into(), Resource::InFlight, 60, &semaphore);
    assert!(semaphore.try_acquire_leased(60, 60).is_none());
    shared.leases.apply(&[Grant { id: Resource::InFlight.id("web"), permits: 20, is_saturated: false }]);
    assert!(semaphore.expects_permits());
}

#[test]
fn without_an_aggregator_the_proxies_share_one_percent_of_a_limit() {
    for (limit, expected) in [(299, 0), (600, 2)] {
        let (shared, semaphore) = (Arc::<SharedLimits>::default(), Arc::<Semaphore>::default());
        shared.enable(Duration::from_secs(1));
        shared.set_group("fra", 3);
        shared.register(&"web".into(), Resource::InFlight, limit, &semaphore);
        let permits = Vec::from_iter((0..9).filter_map(|_| semaphore.try_acquire_leased(limit, limit)));
        assert_eq!(permits.len(), expected);
    }
}
