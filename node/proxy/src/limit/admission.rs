//! Limits on open connections, counted per node, per source and per app.
//!
//! The limits are checked once per connection and never per request, so shared atomics and a sharded lock are cheap
//! enough here.

use std::{
    cell::Cell,
    collections::{BTreeSet, HashMap},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;

use super::memory::SHARE_FACTOR;

/// Number of separately locked shards in the table of connection counts per client address. With so many, two workers
/// rarely need the same lock.
const SHARDS: usize = 64;
/// Minimum time between two warnings that a client address has reached its connection limit, in milliseconds. Usually a
/// single address hits the limit, and it keeps retrying.
const WARN_INTERVAL_MILLIS: u64 = 60_000;

/// Counts the open connections of the process and enforces the total and per-source limits. 0 = no limit.
pub(crate) struct Admission {
    max: usize,
    max_per_source: usize,
    /// Number of open connections on the node above which the connection limit per client address applies; 0 = it
    /// always applies.
    source_limit_threshold: usize,
    open: AtomicUsize,
    /// Whether there are several apps, so that none may take all connections.
    is_contended: AtomicBool,
    sources: Arc<SourceCounts>,
    /// Addresses of external load balancers. Each carries many clients, so the connection limit per source address does
    /// not apply to them.
    balancers: ArcSwap<BTreeSet<IpAddr>>,
    /// When the last warning about the connection limit per client address was logged, in milliseconds; 0 = never.
    last_warning_millis: AtomicU64,
}

/// A permit for one client connection under the node's total and per-source connection limits, released on drop.
pub(crate) struct ConnectionPermit {
    admission: Arc<Admission>,
    source: Option<SourcePermit>,
    /// Counts the connection for its port until an app admits it.
    pub(crate) unassigned: Cell<Option<Permit>>,
    /// At most how many file descriptors were left for traffic when the connection was accepted.
    pub(crate) descriptors_left: u32,
}

/// The kind of connection limit that caused a client connection to be rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LimitReached {
    Node,
    Source,
}

impl Admission {
    pub(crate) fn new(max: usize, max_per_source: usize, source_limit_threshold: usize) -> Admission {
        Admission {
            max,
            max_per_source,
            source_limit_threshold,
            open: AtomicUsize::new(0),
            is_contended: AtomicBool::new(false),
            sources: Arc::default(),
            balancers: ArcSwap::default(),
            last_warning_millis: AtomicU64::new(0),
        }
    }

    /// Replaces the addresses of the external load balancers, which are exempt from the limit on connections per client
    /// address.
    pub(crate) fn set_balancers(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        let balancers: BTreeSet<IpAddr> = addresses.into_iter().map(|ip| ip.to_canonical()).collect();
        if **self.balancers.load() != balancers {
            self.balancers.store(Arc::new(balancers));
        }
    }

    pub(crate) fn set_contended(&self, is_contended: bool) {
        self.is_contended.store(is_contended, Relaxed);
    }

    pub(crate) fn balancers(&self) -> Vec<IpAddr> {
        self.balancers.load().iter().copied().collect()
    }

    pub(crate) fn is_balancer(&self, ip: IpAddr) -> bool {
        let balancers = self.balancers.load();
        !balancers.is_empty() && balancers.contains(&ip.to_canonical())
    }

    /// Whether enough time has passed to log another warning about the per-source connection limit; if so, records the
    /// time. `now` is in milliseconds on any worker's clock, as all clocks start together.
    pub(crate) fn may_warn(&self, now: u64) -> bool {
        let last = self.last_warning_millis.load(Relaxed);
        let is_due = last == 0 || now >= last.saturating_add(WARN_INTERVAL_MILLIS);
        is_due && self.last_warning_millis.compare_exchange(last, now.max(1), Relaxed, Relaxed).is_ok()
    }

    /// Returns the connection limit that currently applies to this address; 0 = no limit.
    fn source_limit(&self, source: IpAddr) -> usize {
        let is_below_threshold =
            self.open_connections() <= self.source_limit_threshold && self.source_limit_threshold > 0;
        if is_below_threshold || self.is_balancer(source) { 0 } else { self.max_per_source }
    }

    pub(crate) fn open_connections(&self) -> usize {
        self.open.load(Relaxed)
    }

    pub(crate) fn admit(self: &Arc<Self>, source: IpAddr) -> Result<ConnectionPermit, LimitReached> {
        let mut permit = self.admit_without_source()?;
        permit.assign_source(source)?;
        Ok(permit)
    }

    /// Admits a connection whose client address is not known yet. Checks only the node's limit on total open
    /// connections, not the per-source limit.
    pub(crate) fn admit_without_source(self: &Arc<Self>) -> Result<ConnectionPermit, LimitReached> {
        if try_increment(&self.open, self.max) {
            let (admission, unassigned) = (Arc::clone(self), Cell::new(None));
            Ok(ConnectionPermit { admission, source: None, unassigned, descriptors_left: u32::MAX })
        } else {
            Err(LimitReached::Node)
        }
    }
}

impl ConnectionPermit {
    /// Counts the connection against the connection limit per client address, once that address is known.
    pub(crate) fn assign_source(&mut self, source: IpAddr) -> Result<(), LimitReached> {
        let max = self.admission.source_limit(source);
        self.source = Some(self.admission.sources.try_acquire(source, max).ok_or(LimitReached::Source)?);
        Ok(())
    }

    pub(crate) fn is_balancer(&self, source: IpAddr) -> bool {
        self.admission.is_balancer(source)
    }

    /// Whether this connection fits into the share of an app or a port that has `held` others. As with memory, that is a
    /// multiple of what is still free.
    pub(crate) fn is_within_share(&self, held: usize) -> bool {
        let Admission { max, open, is_contended, .. } = &*self.admission;
        let free = max.saturating_sub(open.load(Relaxed)) as u64;
        *max == 0 || !is_contended.load(Relaxed) || held as u64 <= free.saturating_mul(SHARE_FACTOR)
    }

    /// Counts a connection whose app is not known yet against a share, such as that of its port.
    pub(crate) fn assign(&self, unassigned: &Arc<ConnectionLimit>) -> Result<(), LimitReached> {
        if !self.is_within_share(unassigned.count()) {
            return Err(LimitReached::Node);
        }
        self.unassigned.set(unassigned.try_acquire(0));
        Ok(())
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.admission.open.fetch_sub(1, Relaxed);
    }
}

/// Number of open connections per client address.
pub(crate) struct SourceCounts {
    hasher: RandomState,
    shards: Vec<Mutex<HashMap<IpAddr, usize>>>,
}

/// Permit for one connection under a per-source limit. Dropping it releases the permit.
pub(crate) struct SourcePermit {
    sources: Arc<SourceCounts>,
    source: IpAddr,
}

impl Default for SourceCounts {
    fn default() -> Self {
        Self { hasher: RandomState::new(), shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl SourceCounts {
    /// Acquires a connection permit for a client address; `None` if that address already has `max` open connections. A
    /// `max` of 0 means no limit.
    pub(crate) fn try_acquire(self: &Arc<Self>, source: IpAddr, max: usize) -> Option<SourcePermit> {
        // A client that reaches a dual-stack socket over IPv4 is the same source as on an IPv4 socket.
        let source = source.to_canonical();
        let is_acquired = self.with_count(source, |count| {
            let is_below_limit = max == 0 || *count < max;
            *count += usize::from(is_below_limit);
            is_below_limit
        });
        is_acquired.then(|| SourcePermit { sources: Arc::clone(self), source })
    }

    pub(crate) fn counts(&self) -> Vec<(IpAddr, usize)> {
        self.shards.iter().flat_map(|shard| super::lock(shard).clone()).collect()
    }

    fn with_count<T>(&self, source: IpAddr, change: impl FnOnce(&mut usize) -> T) -> T {
        let shard =
            usize::try_from(self.hasher.hash_one(source) % SHARDS as u64).expect("shard index fits in usize");
        let mut sources = self.shards[shard].lock().unwrap_or_else(PoisonError::into_inner);
        let count = sources.entry(source).or_insert(0);
        let result = change(count);
        if *count == 0 {
            sources.remove(&source);
        }
        result
    }
}

impl Drop for SourcePermit {
    fn drop(&mut self) {
        self.sources.with_count(self.source, |count| *count -= 1);
    }
}

/// Increments a connection count unless it has reached the limit `max` (0 = no limit). Returns whether it was
/// incremented.
fn try_increment(count: &AtomicUsize, max: usize) -> bool {
    let before = count.fetch_add(1, Relaxed);
    let is_below_limit = max == 0 || before < max;
    if !is_below_limit {
        count.fetch_sub(1, Relaxed);
    }
    is_below_limit
}

/// Number of open connections of a port or an app, for a limit that all workers share.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLimit(AtomicUsize);

/// Permit for one connection under a [`ConnectionLimit`]. Dropping it releases the permit.
pub(crate) struct Permit(Arc<ConnectionLimit>);

impl ConnectionLimit {
    /// Acquires a connection permit; `None` if `max` connections are already open. A `max` of 0 means no limit.
    pub(crate) fn try_acquire(self: &Arc<Self>, max: usize) -> Option<Permit> {
        try_increment(&self.0, max).then(|| Permit(Arc::clone(self)))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.load(Relaxed)
    }
}

impl Permit {
    /// The number of connections under the same limit, besides this one.
    pub(crate) fn others(&self) -> usize {
        self.0.count().saturating_sub(1)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_enforced_and_dropped_permits_are_released() {
        let admission = Arc::new(Admission::new(3, 2, 0));
        let [a, b]: [IpAddr; 2] = ["10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap()];
        let mapped: IpAddr = "::ffff:10.0.0.1".parse().unwrap();
        let first = admission.admit(a).unwrap();
        let _second = admission.admit(mapped).unwrap();
        assert_eq!(admission.admit(a).err(), Some(LimitReached::Source));
        let _third = admission.admit(b).unwrap();
        assert_eq!(admission.admit(b).err(), Some(LimitReached::Node));
        assert_eq!(admission.admit_without_source().err(), Some(LimitReached::Node));
        assert_eq!(admission.open_connections(), 3);
        drop(first);
        assert_eq!(admission.open_connections(), 2);
        let _again = admission.admit(a).unwrap();
        assert_eq!(
            admission.sources.shards.iter().map(|shard| shard.lock().unwrap().len()).sum::<usize>(),
            2
        );
    }

    #[test]
    fn a_source_can_be_assigned_to_a_permit_later() {
        let admission = Arc::new(Admission::new(2, 1, 0));
        let ip: IpAddr = "10.0.0.1".parse().unwrap();
        let mut first = admission.admit_without_source().unwrap();
        let mut second = admission.admit_without_source().unwrap();
        assert_eq!(first.assign_source(ip), Ok(()));
        assert_eq!(second.assign_source(ip), Err(LimitReached::Source));
        drop(first);
        assert_eq!(second.assign_source(ip), Ok(()));
        drop(second);
        assert_eq!(admission.open_connections(), 0);
    }

    #[test]
    fn the_per_source_limit_applies_above_the_threshold_and_never_to_a_balancer() {
        let admission = Arc::new(Admission::new(10, 2, 5));
        let [a, b]: [IpAddr; 2] = ["10.0.0.1".parse().unwrap(), "::ffff:10.0.0.2".parse().unwrap()];
        let mut open: Vec<ConnectionPermit> = (0..5).map(|_| admission.admit(a).unwrap()).collect();
        assert_eq!(admission.admit(a).err(), Some(LimitReached::Source));
        open.extend([admission.admit(b).unwrap(), admission.admit(b).unwrap()]);
        assert_eq!(admission.admit(b).err(), Some(LimitReached::Source));
        admission.set_balancers([b]);
        open.push(admission.admit("10.0.0.2".parse().unwrap()).unwrap());
        assert_eq!(admission.admit(a).err(), Some(LimitReached::Source));
        admission.set_balancers([]);
        assert_eq!(admission.admit(b).err(), Some(LimitReached::Source));
        open.truncate(4);
        assert!(admission.admit(a).is_ok());
    }

    #[test]
    fn a_warning_is_due_once_a_minute() {
        let admission = Admission::new(0, 0, 0);
        let due: Vec<u64> = (0..200).map(|s| s * 1_000).filter(|now| admission.may_warn(*now)).collect();
        assert_eq!(due, [0, 61_000, 121_000, 181_000]);
    }

    #[test]
    fn a_limit_of_zero_is_unlimited() {
        let limit = Arc::new(ConnectionLimit::default());
        let _all: Vec<_> = (0..100).map(|_| limit.try_acquire(0).unwrap()).collect();
        assert!(limit.try_acquire(100).is_none());
        assert_eq!(limit.0.load(Relaxed), 100);
    }
}
