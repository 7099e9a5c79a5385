//! Limits on open connections, counted per node, per source and per app.
//!
//! The limits are checked once per connection and never per request, so shared atomics and a sharded lock are cheap
//! enough here.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;

/// Number of locks over the source table. With so many, two workers rarely need the same one.
const SHARDS: usize = 64;
/// Shortest time between two warnings that an address has too many connections, in milliseconds. Mostly there is a
/// single such address, and it keeps trying.
const WARN_EVERY: u64 = 60_000;

/// The open connections of the process and their limits. A limit of 0 is no limit.
pub(crate) struct Admission {
    max: usize,
    max_per_source: usize,
    /// Number of open connections from which on the limit per source applies.
    bound_from: usize,
    open: AtomicUsize,
    sources: Arc<Sources>,
    /// Addresses of load balancers, each of which stands for many clients.
    balancers: ArcSwap<BTreeSet<IpAddr>>,
    /// When the last warning about the limit per source was logged, in milliseconds; 0 = never.
    warned: AtomicU64,
}

/// The ticket of one admitted connection. Dropping it makes room for another.
pub(crate) struct Ticket {
    admission: Arc<Admission>,
    source: Option<SourceTicket>,
}

/// The limit that a connection has met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Full {
    Node,
    Source,
}

impl Admission {
    pub(crate) fn new(max: usize, max_per_source: usize, bound_from: usize) -> Admission {
        Admission {
            max,
            max_per_source,
            bound_from,
            open: AtomicUsize::new(0),
            sources: Arc::default(),
            balancers: ArcSwap::default(),
            warned: AtomicU64::new(0),
        }
    }

    /// Replaces the addresses of the load balancers, which are not counted as one client each.
    pub(crate) fn know_balancers(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        let known: BTreeSet<IpAddr> = addresses.into_iter().map(|ip| ip.to_canonical()).collect();
        if **self.balancers.load() != known {
            self.balancers.store(Arc::new(known));
        }
    }

    pub(crate) fn is_balancer(&self, ip: IpAddr) -> bool {
        let known = self.balancers.load();
        !known.is_empty() && known.contains(&ip.to_canonical())
    }

    /// Whether a warning may be logged again; if so, the time is noted. `now` is in milliseconds of any worker's clock,
    /// as all clocks started together.
    pub(crate) fn may_warn(&self, now: u64) -> bool {
        let last = self.warned.load(Relaxed);
        let is_due = last == 0 || now >= last.saturating_add(WARN_EVERY);
        is_due && self.warned.compare_exchange(last, now.max(1), Relaxed, Relaxed).is_ok()
    }

    /// Returns how many connections this address may have now; 0 = no limit.
    fn max_of(&self, source: IpAddr) -> usize {
        let has_room = self.open() <= self.bound_from && self.bound_from > 0;
        if has_room || self.is_balancer(source) { 0 } else { self.max_per_source }
    }

    pub(crate) fn open(&self) -> usize {
        self.open.load(Relaxed)
    }

    pub(crate) fn admit(self: &Arc<Self>, source: IpAddr) -> Result<Ticket, Full> {
        let mut ticket = self.enter()?;
        ticket.attribute(source)?;
        Ok(ticket)
    }

    /// Admits a connection whose client is not known yet.
    pub(crate) fn enter(self: &Arc<Self>) -> Result<Ticket, Full> {
        if take(&self.open, self.max) {
            Ok(Ticket { admission: Arc::clone(self), source: None })
        } else {
            Err(Full::Node)
        }
    }
}

impl Ticket {
    /// Counts the connection for its client, once that is known.
    pub(crate) fn attribute(&mut self, source: IpAddr) -> Result<(), Full> {
        let max = self.admission.max_of(source);
        self.source = Some(self.admission.sources.take(source, max).ok_or(Full::Source)?);
        Ok(())
    }

    pub(crate) fn is_of_balancer(&self, source: IpAddr) -> bool {
        self.admission.is_balancer(source)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.admission.open.fetch_sub(1, Relaxed);
    }
}

/// Numbers of open connections by client address.
pub(crate) struct Sources {
    hasher: RandomState,
    shards: Vec<Mutex<HashMap<IpAddr, usize>>>,
}

/// One connection of a source. Dropping it makes room for another.
pub(crate) struct SourceTicket {
    sources: Arc<Sources>,
    source: IpAddr,
}

impl Default for Sources {
    fn default() -> Self {
        Self { hasher: RandomState::new(), shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl Sources {
    /// Counts a connection; `None` if the source has `max` connections already. 0 = no limit.
    pub(crate) fn take(self: &Arc<Self>, source: IpAddr, max: usize) -> Option<SourceTicket> {
        // A client that reaches a dual-stack socket over IPv4 is the same source as on an IPv4 socket.
        let source = source.to_canonical();
        let has_room = self.with(source, |count| {
            let room = max == 0 || *count < max;
            *count += usize::from(room);
            room
        });
        has_room.then(|| SourceTicket { sources: Arc::clone(self), source })
    }

    fn with<T>(&self, source: IpAddr, change: impl FnOnce(&mut usize) -> T) -> T {
        let shard =
            usize::try_from(self.hasher.hash_one(source) % SHARDS as u64).expect("a shard number is small");
        let mut sources = self.shards[shard].lock().unwrap_or_else(PoisonError::into_inner);
        let count = sources.entry(source).or_insert(0);
        let result = change(count);
        if *count == 0 {
            sources.remove(&source);
        }
        result
    }
}

impl Drop for SourceTicket {
    fn drop(&mut self) {
        self.sources.with(self.source, |count| *count -= 1);
    }
}

/// Adds one to `count` unless it has reached `max`; 0 = no limit.
fn take(count: &AtomicUsize, max: usize) -> bool {
    let before = count.fetch_add(1, Relaxed);
    let room = max == 0 || before < max;
    if !room {
        count.fetch_sub(1, Relaxed);
    }
    room
}

/// Number of open connections of a port or an app, for a limit that all workers share.
#[derive(Debug, Default)]
pub(crate) struct Gate(AtomicUsize);

/// The ticket of one connection that has passed a [`Gate`]. Dropping it makes room for another.
pub(crate) struct Passed(Arc<Gate>);

impl Gate {
    /// Counts a connection; `None` if `max` connections are open. 0 = no limit.
    pub(crate) fn pass(self: &Arc<Self>, max: usize) -> Option<Passed> {
        take(&self.0, max).then(|| Passed(Arc::clone(self)))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.load(Relaxed)
    }
}

impl Drop for Passed {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_hold_and_places_come_back() {
        let admission = Arc::new(Admission::new(3, 2, 0));
        let [a, b]: [IpAddr; 2] = ["10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap()];
        let mapped: IpAddr = "::ffff:10.0.0.1".parse().unwrap();
        let first = admission.admit(a).unwrap();
        let _second = admission.admit(mapped).unwrap();
        assert_eq!(admission.admit(a).err(), Some(Full::Source));
        let _third = admission.admit(b).unwrap();
        assert_eq!(admission.admit(b).err(), Some(Full::Node));
        assert_eq!(admission.enter().err(), Some(Full::Node));
        assert_eq!(admission.open(), 3);
        drop(first);
        assert_eq!(admission.open(), 2);
        let _again = admission.admit(a).unwrap();
        assert_eq!(
            admission.sources.shards.iter().map(|shard| shard.lock().unwrap().len()).sum::<usize>(),
            2
        );
    }

    #[test]
    fn a_place_may_learn_later_whose_it_is() {
        let admission = Arc::new(Admission::new(2, 1, 0));
        let ip: IpAddr = "10.0.0.1".parse().unwrap();
        let mut first = admission.enter().unwrap();
        let mut second = admission.enter().unwrap();
        assert_eq!(first.attribute(ip), Ok(()));
        assert_eq!(second.attribute(ip), Err(Full::Source));
        drop(first);
        assert_eq!(second.attribute(ip), Ok(()));
        drop(second);
        assert_eq!(admission.open(), 0);
    }

    #[test]
    fn one_address_is_bound_once_half_of_the_places_are_taken_and_a_balancer_never() {
        let admission = Arc::new(Admission::new(10, 2, 5));
        let [a, b]: [IpAddr; 2] = ["10.0.0.1".parse().unwrap(), "::ffff:10.0.0.2".parse().unwrap()];
        let mut open: Vec<Ticket> = (0..5).map(|_| admission.admit(a).unwrap()).collect();
        assert_eq!(admission.admit(a).err(), Some(Full::Source));
        open.extend([admission.admit(b).unwrap(), admission.admit(b).unwrap()]);
        assert_eq!(admission.admit(b).err(), Some(Full::Source));
        admission.know_balancers([b]);
        open.push(admission.admit("10.0.0.2".parse().unwrap()).unwrap());
        assert_eq!(admission.admit(a).err(), Some(Full::Source));
        admission.know_balancers([]);
        assert_eq!(admission.admit(b).err(), Some(Full::Source));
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
    fn a_gate_of_zero_is_open() {
        let gate = Arc::new(Gate::default());
        let _all: Vec<_> = (0..100).map(|_| gate.pass(0).unwrap()).collect();
        assert!(gate.pass(100).is_none());
        assert_eq!(gate.0.load(Relaxed), 100);
    }
}
