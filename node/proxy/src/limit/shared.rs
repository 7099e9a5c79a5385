//! Limits that this proxy shares with other proxies: those with [`LimitScope::Fleet`](flotilla_spec::LimitScope).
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
pub(crate) mod lease;
mod message;
pub(crate) mod rate;

pub use message::{Grant, KeyReply, KeyReport, LeaseReport, RateReply, RateReport, Reply, Report, Share};

pub use super::buckets::{Arrival, Buckets, Jitter, Quota};
use lease::Leases;
use rate::{ReportedRate, SharedBuckets};

/// How often the program that embeds the proxy should report the proxy's usage of fleet-wide rate and concurrency
/// limits to the node that aggregates them, while they are in use. Urgent reports are sent immediately.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between a proxy's usage reports to the node that coordinates fleet-wide rate limits, while every client is
/// far below its limit. It is longer than the normal [`REPORT_INTERVAL`], to save CPU time.
pub const MINOR_REPORT_INTERVAL: Duration = Duration::from_millis(120);
/// Maximum number of rate limit keys in one usage report to the node that aggregates fleet-wide limits. Further keys go
/// into the next report, which is then sent immediately.
const REPORT_KEYS_MAX: usize = 8192;
/// How long after a report the permits of concurrency limits may be used without a reply to a later one. The aggregator
/// must wait for longer before it gives them to another proxy.
pub const PERMIT_LEASE: Duration = Duration::from_millis(1_400);
/// The time without a reply after which this proxy or the aggregator must have stalled, if reports are sent at least
/// every 300 ms.
const SILENCE_MAX: u64 = 400_000_000;
/// The longest stall that is allowed for, in nanoseconds. A longer silence may be one without any fleet-wide limit.
const STALL_MAX: u64 = 10_000_000_000;
/// How long the requests that a stall or a pause has held back take to reach the limits, in nanoseconds.
const BACKLOG_TIME: u64 = 250_000_000;
/// How long [`SharedLimits::is_exact`] remembers a disturbance, in nanoseconds.
const INEXACT_TIME: u64 = 3_000_000_000;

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
    pub(crate) nodes: AtomicU32,
    /// The creation time of this proxy's oldest usage report that the node coordinating fleet-wide limits has not
    /// replied to, in nanoseconds since the instant `epoch`; `u64::MAX` if all reports have a reply.
    unanswered_since: AtomicU64,
    /// The fleet-wide rate limits with usage that this proxy has yet to report to the node that aggregates them.
    changed_rates: Mutex<Vec<Arc<SharedBuckets>>>,
    /// When the last reply arrived, or before the first, when a rate limit was created; `u64::MAX` until then.
    replied_at: AtomicU64,
    last_stall: Backlog,
    permits_expire_at: AtomicU64,
    inexact_until: AtomicU64,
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
/// dropped without a reply, the report counts as lost. Its requests are not reported again, because they may have
/// been counted. The next report must list all concurrency permits that the proxy holds ([`Extent::Full`]).
pub struct PendingReport {
    shared: Arc<SharedLimits>,
    rates: Vec<ReportedRate>,
    created_at: u64,
}

/// How long the requests that now arrive together may have been held back, in nanoseconds.
#[derive(Default)]
struct Backlog {
    delay: AtomicU64,
    until: AtomicU64,
}

impl Backlog {
    fn record(&self, delay: u64, now: u64) {
        self.delay.store(delay.max(self.delay(now)), Relaxed);
        self.until.store(now + BACKLOG_TIME, Relaxed);
    }

    #[inline]
    fn delay(&self, now: u64) -> u64 {
        if now < self.until.load(Relaxed) { self.delay.load(Relaxed) } else { 0 }
    }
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
            replied_at: AtomicU64::new(u64::MAX),
            last_stall: Backlog::default(),
            permits_expire_at: AtomicU64::new(0),
            inexact_until: AtomicU64::new(0),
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
        if !self.has_permits(now) {
            self.leases.revoke_all();
        }
        let changed = std::mem::take(&mut *lock(&self.changed_rates));
        let mut budget = REPORT_KEYS_MAX;
        let (reports, rates) =
            changed.iter().filter_map(|buckets| buckets.take_report(now, &mut budget)).unzip();
        let report = Report { rates: reports, leases: self.leases.take_reports(extent, now) };
        (report, PendingReport { shared: Arc::clone(self), rates, created_at: now })
    }

    /// Whether the limits were enforced within their normal bounds in the last few seconds.
    pub fn is_exact(&self) -> bool {
        self.nanos_at(Instant::now()) >= self.inexact_until.load(Relaxed)
    }

    /// Records that the aggregator does not know the usage of all proxies.
    pub fn mark_inexact(&self) {
        self.inexact_until.store(self.nanos_at(Instant::now()) + INEXACT_TIME, Relaxed);
    }

    /// How long this proxy may just have stalled, so that messages and requests reach it late; zero if it has not.
    pub fn stall(&self) -> Duration {
        Duration::from_nanos(self.stall_at(self.nanos_at(Instant::now())))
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

    #[inline]
    fn stall_at(&self, now: u64) -> u64 {
        self.silence(now).unwrap_or(0).max(self.last_stall.delay(now))
    }

    #[inline]
    fn silence(&self, now: u64) -> Option<u64> {
        Some(now.saturating_sub(self.replied_at.load(Relaxed)).min(STALL_MAX))
            .filter(|time| *time > SILENCE_MAX)
    }

    fn has_permits(&self, now: u64) -> bool {
        now < self.permits_expire_at.load(Relaxed)
    }

    fn count_late_decision(&self) {
        self.late_decisions.fetch_add(1, Relaxed);
        self.mark_inexact();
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
        let (shared, created_at) = (&self.shared, self.created_at);
        let now = shared.nanos_at(Instant::now());
        shared.silence(now).into_iter().for_each(|silence| shared.last_stall.record(silence, now));
        shared.replied_at.store(now, Relaxed);
        shared.unanswered_since.store(u64::MAX, Relaxed);
        for (reported, reply) in self.rates.iter_mut().zip(&reply.rates) {
            reported.apply(reply, created_at, now);
        }
        shared.permits_expire_at.store(created_at + nanos(PERMIT_LEASE), Relaxed);
        self.shared.leases.apply(&reply.grants);
    }
}

/// How many permits of a concurrency limit each of `nodes` proxies may use while no aggregator can grant any: 1 % for
/// all of them together. A limit that is far from reached then costs no request when the control plane stalls.
pub fn unleased_permits(limit: usize, nodes: u32) -> usize {
    limit / 100 / nodes.max(1) as usize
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
