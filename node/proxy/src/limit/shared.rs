//! Limits that this proxy shares with other proxies: those with [`LimitScope::Fleet`](crate::config::LimitScope).
//!
//! The proxy performs no I/O for them. The embedding program calls [`SharedLimits::enable`], takes a [`Report`] whenever
//! there are changes, sends it to an *aggregator* that adds up the reports of all proxies, and applies the [`Reply`].
//! Only one report may be outstanding at a time. Until `enable` is called, these limits apply to this proxy alone.

use std::{
    hash::Hasher as _,
    net::IpAddr,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use siphasher::sip::SipHasher13;
use tokio::{sync::Notify, time::Instant};

use super::{buckets::nanos, lock, rate_limit::Key};

#[doc(hidden)]
pub mod driver;
mod escrow;
pub(crate) mod lease;
mod message;
pub(crate) mod rate;

pub use escrow::{ESCROW_LEASE, RECALLED_KEYS_MAX};
pub use message::{
    EscrowRequest, Grant, KeyReply, KeyReport, LeaseReport, RateReply, RateReport, Recall, Reply, Report,
    Share,
};

pub use super::buckets::{Buckets, Quota};
use escrow::Escrows;
use lease::Leases;
use rate::{ReportedRate, SharedBuckets};

/// How often the program that embeds the proxy should report the proxy's usage of fleet-wide rate and concurrency
/// limits to the node that aggregates them, while they are in use. Urgent reports are sent immediately.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between a proxy's usage reports to the node that coordinates fleet-wide rate limits, while every client is
/// far below its limit. It is longer than the normal [`REPORT_INTERVAL`], at which reporting would add more than 5 % to
/// a busy proxy's CPU time.
pub const MINOR_REPORT_INTERVAL: Duration = Duration::from_millis(120);
/// Maximum number of rate limit keys in one usage report to the node that aggregates fleet-wide limits. Further keys go
/// into the next report, which is then sent immediately.
const REPORT_KEYS_MAX: usize = 8192;

/// One proxy's state for the rate and concurrency limits that it shares with other proxies, including the usage changes
/// that it has yet to report.
pub struct SharedLimits {
    /// How long a request may wait to be allowed or rejected by the node that aggregates fleet-wide limits; unset while
    /// limits are not shared between nodes.
    wait: OnceLock<Duration>,
    epoch: Instant,
    /// The seed for hashing rate limit keys, which is the same on all proxies that share fleet-wide limits.
    hash_key: AtomicU64,
    /// The number of proxies that are assumed to share a fleet-wide limit, until the node that aggregates their usage
    /// reports the exact number.
    nodes: AtomicU32,
    /// The creation time of this proxy's oldest usage report that the node coordinating fleet-wide limits has not
    /// replied to, in nanoseconds since the instant `epoch`; `u64::MAX` if all reports have a reply.
    unanswered_since: AtomicU64,
    /// The fleet-wide rate limits with usage that this proxy has yet to report to the node that aggregates them.
    changed_rates: Mutex<Vec<Arc<SharedBuckets>>>,
    /// The estimated round-trip time to the node that aggregates fleet-wide limits, in nanoseconds; `u64::MAX` before
    /// its first reply. The estimate tracks the lowest round-trip time of recent usage reports.
    round_trip: AtomicU64,
    escrows: Escrows,
    leases: Leases,
    late_decisions: AtomicU64,
    minor_change: Notify,
    changed: Notify,
    urgent: Notify,
}

/// Whether a proxy's usage report lists the permits that it holds for every fleet-wide concurrency limit, or only for
/// the limits where they have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The proxy reports its use of fleet-wide concurrency limits only for those limits whose state has changed since
    /// its previous report.
    Changes,
    /// The proxy reports the permits that it holds for every fleet-wide concurrency limit, rather than only the
    /// changes, because the node that aggregates usage may have missed earlier reports.
    Full,
}

/// A proxy's usage report for fleet-wide limits that awaits a reply from the node that sums all usage. If this value is
/// dropped without a reply, the report counts as lost. The next report then repeats its request counts, and must list
/// all concurrency permits that the proxy holds ([`Extent::Full`]) rather than only the changes.
pub struct PendingReport {
    shared: Arc<SharedLimits>,
    rates: Vec<ReportedRate>,
}

impl Default for SharedLimits {
    fn default() -> Self {
        Self {
            wait: OnceLock::new(),
            epoch: Instant::now(),
            hash_key: AtomicU64::new(0),
            nodes: AtomicU32::new(1),
            unanswered_since: AtomicU64::new(u64::MAX),
            changed_rates: Mutex::default(),
            round_trip: AtomicU64::new(u64::MAX),
            escrows: Escrows::default(),
            leases: Leases::default(),
            late_decisions: AtomicU64::new(0),
            minor_change: Notify::new(),
            changed: Notify::new(),
            urgent: Notify::new(),
        }
    }
}

impl SharedLimits {
    /// Starts sharing rate and concurrency limits with other proxies. Must be called before the first app is prepared.
    /// A request that needs a decision from the node that coordinates these limits waits at most `wait` for it, and is
    /// then allowed or rejected based on this proxy's own counts.
    pub fn enable(&self, wait: Duration) {
        self.wait.get_or_init(|| wait);
    }

    /// Sets the name and the size of the group of proxies that share rate and concurrency limits. The name seeds the
    /// hash of rate limit keys, so that all proxies compute the same hashes.
    pub fn set_group(&self, name: &str, nodes: u32) {
        self.hash_key.store(stable_id(name), Relaxed);
        self.nodes.store(nodes.max(1), Relaxed);
    }

    /// Waits until this proxy's use of cluster-wide limits has changed, and must be reported to the node that
    /// aggregates them.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Waits until this proxy has usage of a fleet-wide rate limit to report that is far below the limit. Such usage is
    /// not urgent: its report to the node that sums all usage may be delayed by [`MINOR_REPORT_INTERVAL`].
    pub async fn minor_change(&self) {
        self.minor_change.notified().await;
    }

    /// Waits until a client request is blocked on a decision from the node that coordinates fleet-wide limits. The
    /// caller must then send this proxy's usage report to that node immediately.
    pub async fn urgent(&self) {
        self.urgent.notified().await;
    }

    /// Returns this proxy's next usage report for the node that aggregates fleet-wide limits, and a handle for applying
    /// that node's reply.
    pub fn take_report(self: &Arc<Self>, extent: Extent) -> (Report, PendingReport) {
        let now = self.nanos_at(Instant::now());
        self.unanswered_since.fetch_min(now, Relaxed);
        // This report covers all changes so far. Their notifications would cause further, empty reports.
        for notify in [&self.minor_change, &self.changed, &self.urgent] {
            pin!(notify.notified()).enable();
        }
        // The aggregator may be a new one, which has reserved no tokens for this proxy.
        if extent == Extent::Full {
            self.escrows.release_all();
        }
        let changed = std::mem::take(&mut *lock(&self.changed_rates));
        let mut budget = REPORT_KEYS_MAX;
        let (reports, rates) =
            changed.iter().filter_map(|buckets| buckets.take_report(now, &mut budget)).unzip();
        let report = Report { rates: reports, leases: self.leases.take_reports(extent, now) };
        (report, PendingReport { shared: Arc::clone(self), rates })
    }

    /// Stops using this proxy's token reservation (escrow) `id` for the rate limit keys in `recall`, at the request of
    /// the node that coordinates fleet-wide rate limits. A reservation lets the proxy take one token per key without
    /// contacting that node.
    ///
    /// Returns the unreported usage of those keys, or `None` if there is none. Later usage reports do not repeat it.
    pub fn recall(&self, id: u64, recall: &Recall) -> Option<RateReport> {
        self.escrows.get(id)?.recall(recall, self.nanos_at(Instant::now()))
    }

    /// Returns how many requests and connections this proxy checked against fleet-wide limits using only its local
    /// counts, because the node that aggregates those limits replied too late.
    pub fn late_decisions(&self) -> u64 {
        self.late_decisions.load(Relaxed)
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.wait.get().is_some()
    }

    /// Returns how long a request may wait for a decision from the node that aggregates fleet-wide limits.
    pub fn wait(&self) -> Duration {
        self.wait.get().copied().unwrap_or_default()
    }

    /// Updates the estimated round-trip time to the aggregator, the node that coordinates fleet-wide limits. A lower
    /// sample replaces the estimate at once. A higher sample raises it only slightly, because a single reply may be
    /// delayed by a large usage report or a busy CPU.
    fn record_round_trip(&self, sample: u64) {
        let before = self.round_trip.load(Relaxed);
        self.round_trip
            .store(sample.min(before.saturating_add(sample.saturating_sub(before) / 256)), Relaxed);
    }

    /// Whether the time that a request may wait for a fleet-wide rate limit decision covers two network round trips.
    /// The first goes to the aggregator, the node that sums the usage of all nodes. The second is needed when the
    /// aggregator must take back tokens that it reserved for other proxies.
    fn has_time_for_recalls(&self) -> bool {
        self.round_trip.load(Relaxed) <= nanos(self.wait()) / 5 * 2
    }

    #[inline]
    fn nanos_at(&self, time: Instant) -> u64 {
        nanos(time.saturating_duration_since(self.epoch))
    }

    /// Whether the node that aggregates fleet-wide limits is so slow to reply that requests should not wait for its
    /// decision.
    fn is_stalled(&self, now: u64) -> bool {
        now.saturating_sub(self.unanswered_since.load(Relaxed)) > nanos(self.wait())
    }
}

impl PendingReport {
    /// Applies the reply to this proxy's usage report from the aggregator of cluster-wide limits, and wakes the client
    /// requests that are waiting for it.
    pub fn apply(mut self, reply: &Reply) {
        let now = self.shared.nanos_at(Instant::now());
        let sent_at = self.shared.unanswered_since.swap(u64::MAX, Relaxed);
        self.shared.record_round_trip(now.saturating_sub(sent_at));
        for (reported, reply) in self.rates.iter_mut().zip(&reply.rates) {
            reported.apply(reply, now);
        }
        self.shared.leases.apply(&reply.grants);
    }
}

/// Returns a hash of `name` that is the same on every machine and in every version.
pub(super) fn stable_id(name: &str) -> u64 {
    SipHasher13::new().hash(name.as_bytes())
}

/// Hashes a rate limit key in a way that is the same on every machine and in every version, unlike `std::hash::Hash`.
#[inline]
pub(super) fn hash_key(mut hasher: SipHasher13, key: Key<'_>) -> u64 {
    match key {
        Key::Client(IpAddr::V4(ip)) => {
            let [a, b, c, d] = ip.octets();
            return hasher.hash(&[4, a, b, c, d]);
        }
        Key::Client(IpAddr::V6(ip)) => [&[6], &ip.octets()[..]].iter().for_each(|part| hasher.write(part)),
        Key::Header(value) => [b"h", value].iter().for_each(|part| hasher.write(part)),
        Key::Route(name) => [b"r", name.as_bytes()].iter().for_each(|part| hasher.write(part)),
    }
    hasher.finish()
}
