//! One proxy's part of a fleet-wide rate limit. The aggregator, the node that sums all nodes' usage, keeps the
//! authoritative token buckets. This proxy keeps a cache of them, and counts the requests that it has not reported yet.
//!
//! A cached bucket is never emptier than the real one, so a request that it rejects is rejected at once. One that it
//! allows is allowed at once if few requests are unreported. The aggregator counts it later, even if that overdraws the
//! bucket. All other requests wait for the aggregator's decision, which makes small limits exact.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed, Ordering::SeqCst},
    },
};

use flotilla_spec::Rate;
use siphasher::sip::SipHasher13;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::{
    Backlog, KeyReply, KeyReport, Quota, REPORT_INTERVAL, RateReply, RateReport, SharedLimits, hash_key,
};
use crate::limit::{
    buckets::{Arrival, Bucket, Table, nanos},
    lock,
    rate_limit::{Check, Decision, Key, RateLimitId, SHARDS, shard_index},
};

const NANOS_PER_MILLI: u64 = 1_000_000;
/// Minimum burst size of a fleet-wide rate limit, expressed as the time in nanoseconds in which the configured rate
/// allows that many requests. Nodes report their requests in batches. A smaller token bucket could not hold the tokens
/// for one batch, so the achieved rate would stay below the configured one.
const BURST_MIN: u64 = 100 * NANOS_PER_MILLI;
/// Under a fleet-wide rate limit, proxies allow requests locally and report them later to the node that keeps the token
/// buckets. The total of unreported requests across all proxies is capped at a bucket's remaining tokens divided by
/// this number.
const UNREPORTED_DIVISOR: u64 = 10;
/// Subtracted from a cached debt that is reported as a lower bound, in nanoseconds. It allows for the time
/// that the report has travelled.
const DELAY_ALLOWANCE: u64 = 250 * NANOS_PER_MILLI;

/// This proxy's local cache of the token buckets of one fleet-wide rate limit. There is one bucket per key, such as a
/// client address, and each takes 24 bytes.
pub(crate) struct SharedBuckets {
    shared: Arc<SharedLimits>,
    id: u64,
    app: Arc<str>,
    quota: Quota,
    max_keys: u32,
    /// The number of nodes that share the fleet-wide rate limit, as last reported by the node that aggregates its
    /// usage; 0 before that node's first reply.
    nodes: AtomicU32,
    /// Whether the aggregator allows only a share of the limit, which the cached buckets do not reflect.
    is_in_minority: AtomicBool,
    /// Whether this fleet-wide rate limit is queued for the next report to the aggregator, the node that sums the
    /// request counts of all nodes.
    is_changed: AtomicBool,
    /// Whether the next usage report for this fleet-wide rate limit is scheduled at the normal interval, rather than at
    /// the longer interval that is used while clients are far below the limit.
    is_due: AtomicBool,
    /// When the oldest unreported request was counted.
    changed_at: AtomicU64,
    held: Backlog,
    /// Only the aggregator knows how many requests are left, so each request waits for it.
    sends_headers: bool,
    bans_clients: bool,
    shards: Box<[Mutex<Shard>]>,
}

struct Shard {
    table: Table<Uncharged>,
    /// The keys of a fleet-wide rate limit whose request counts have not yet been sent to the node that sums the usage
    /// of all nodes.
    changed: Vec<u64>,
    /// Requests that await a rate limit decision and have yet to be sent to the node that aggregates fleet-wide limits.
    /// Each entry holds the hashed rate limit key and the channel for the decision.
    waiting: Vec<(u64, oneshot::Sender<Decision>)>,
    /// Number of requests of each rate limit key that wait for a decision, whether or not they have been sent to the
    /// node that aggregates fleet-wide rate limits.
    undecided: HashMap<u64, i32>,
    checked: u64,
}

/// Counts of the requests that this proxy has allowed for one key of a cluster-wide rate limit. They include only the
/// requests that the node which keeps the limit's token buckets has not acknowledged yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Uncharged {
    /// Number of requests that this proxy has allowed under a fleet-wide rate limit but not yet reported to the node
    /// that sums all nodes' usage; negative if unused permits are to be returned.
    unreported: i32,
    /// Number of requests allowed under a fleet-wide rate limit that this proxy has reported to the aggregator node,
    /// but for which it has no reply yet.
    reported: i32,
}

/// A request that waits for the aggregator, the node that keeps the buckets of a fleet-wide rate limit, to allow or
/// reject it.
pub(crate) struct PendingCheck {
    buckets: Arc<SharedBuckets>,
    key: u64,
    decision: oneshot::Receiver<Decision>,
    /// Whether the request is still waiting for the allow or reject decision of a fleet-wide rate limit.
    is_waiting: bool,
    /// Whether adding the request's rate limit key to this proxy's cache of token buckets evicted another key that was
    /// still in use, because the cache was full.
    has_evicted: bool,
}

/// A usage report for one fleet-wide rate limit that this proxy has sent to the aggregator (the node that sums all
/// nodes' usage), and that has no reply yet.
///
/// It holds the reported keys, each with the request, if any, that waits for the aggregator's decision.
pub(super) struct ReportedRate {
    buckets: Arc<SharedBuckets>,
    keys: Vec<(u64, Option<oneshot::Sender<Decision>>)>,
}

impl SharedBuckets {
    pub(in crate::limit) fn new(
        id: &RateLimitId,
        quota: Quota,
        config: &Rate,
        shared: &Arc<SharedLimits>,
    ) -> Self {
        // The process may stall before its first reply.
        shared.replied_at.fetch_min(shared.nanos_at(Instant::now()), Relaxed);
        let max_keys = config.max_keys as usize;
        let shard = |_| {
            Mutex::new(Shard {
                table: Table::new(max_keys.div_ceil(SHARDS)),
                changed: Vec::new(),
                waiting: Vec::new(),
                undecided: HashMap::new(),
                checked: 0,
            })
        };
        Self {
            shared: Arc::clone(shared),
            id: id.hash,
            app: Arc::clone(&id.app),
            quota: Quota { burst: quota.burst.max(BURST_MIN), ..quota },
            max_keys: u32::try_from(max_keys).unwrap_or(u32::MAX),
            nodes: AtomicU32::new(0),
            is_in_minority: AtomicBool::new(false),
            is_changed: AtomicBool::new(false),
            is_due: AtomicBool::new(false),
            changed_at: AtomicU64::new(0),
            held: Backlog::default(),
            sends_headers: config.headers && !config.dry_run,
            bans_clients: !config.ban_for.is_zero() && !config.dry_run,
            shards: (0..SHARDS).map(shard).collect(),
        }
    }

    pub(in crate::limit) fn check(self: &Arc<Self>, key: Key<'_>, held: u64, now: Instant) -> Check {
        let key = hash_key(SipHasher13::new_with_keys(self.shared.hash_key.load(Relaxed), self.id), key);
        let now = self.shared.nanos_at(now);
        if held > 0 {
            self.held.record(held, now);
        }
        let (quota, arrival) = (self.quota, self.arrival(now));
        let mut guard = lock(&self.shards[shard_index(key)]);
        let shard = &mut *guard;
        shard.checked += 1;
        let (bucket, has_evicted) = shard.table.bucket(key, arrival.earliest);
        let may_batch = !self.sends_headers && !self.is_in_minority.load(Relaxed);
        if let (Ok(full_at), true) = (quota.check_within(bucket.full_at, arrival), may_batch) {
            let uncharged = quota.interval.saturating_mul(bucket.extra.count() + 1);
            let remaining = quota.burst - full_at.saturating_sub(now) + quota.interval;
            let allowance_used = uncharged.saturating_mul(UNREPORTED_DIVISOR * self.nodes());
            if allowance_used <= remaining || uncharged <= nanos(REPORT_INTERVAL) {
                bucket.full_at = full_at;
                let is_first = bucket.extra.add(1);
                if is_first {
                    shard.list(key);
                }
                drop(guard);
                // With half of the allowance left, the reply still arrives before a request has to wait for it.
                if allowance_used > remaining / 2 {
                    self.mark_changed();
                } else if is_first {
                    self.mark_minor_change();
                }
                return Check::Decided(self.local_decision(Ok(full_at.saturating_sub(now)), has_evicted));
            }
        }
        // The waiting requests come first. If they need all remaining tokens, no reply can allow this one. For a ban,
        // one request more must wait, so that the aggregator rejects it.
        let ahead = shard.undecided.get(&key).copied().unwrap_or(0) - i32::from(self.bans_clients);
        let full_at = quota.charge(bucket.full_at, ahead, arrival.earliest);
        if let (0.., Err(wait)) = (ahead, quota.check_within(full_at, arrival)) {
            return Check::Decided(self.local_decision(Err(wait), has_evicted));
        }
        if self.shared.is_stalled(now) {
            drop(guard);
            return Check::Decided(self.check_cached(key, now));
        }
        let (sender, decision) = oneshot::channel();
        shard.waiting.push((key, sender));
        *shard.undecided.entry(key).or_default() += 1;
        drop(guard);
        self.mark_changed();
        self.shared.urgent.notify_one();
        Check::Pending(PendingCheck {
            buckets: Arc::clone(self),
            key,
            decision,
            is_waiting: true,
            has_evicted,
        })
    }

    /// Checks a request against a fleet-wide rate limit using only this proxy's cached token bucket. This is the
    /// fallback when the node that coordinates the limit has not replied in time, so that a slow node does not make
    /// requests fail. That node later counts the allowed requests against the limit, even if they exceed it.
    fn check_cached(self: &Arc<Self>, key: u64, now: u64) -> Decision {
        self.shared.count_late_decision();
        let (quota, arrival) = (self.quota, self.arrival(now));
        let mut shard = lock(&self.shards[shard_index(key)]);
        let (bucket, has_evicted) = shard.table.bucket(key, arrival.earliest);
        let full_at = quota.check_within(bucket.full_at, arrival);
        if let Ok(full_at) = full_at {
            bucket.full_at = full_at;
            if bucket.extra.add(1) {
                shard.list(key);
                self.mark_changed();
            }
        }
        self.local_decision(full_at.map(|full_at| full_at.saturating_sub(now)), has_evicted)
    }

    #[inline]
    fn local_decision(&self, debt: Result<u64, u64>, has_evicted: bool) -> Decision {
        Decision { debt, quota: self.quota, has_evicted, may_ban: false }
    }

    /// Returns this proxy's usage of a fleet-wide rate limit, to be sent to the node that sums the usage of all nodes;
    /// `None` if there is nothing to send. It includes at most `budget` rate limit keys, and subtracts their number
    /// from `budget`.
    pub(super) fn take_report(
        self: &Arc<Self>,
        now: u64,
        budget: &mut usize,
    ) -> Option<(RateReport, ReportedRate)> {
        let age = now.saturating_sub(self.changed_at.load(SeqCst)) + self.backlog(now);
        self.is_changed.store(false, SeqCst);
        self.is_due.store(false, SeqCst);
        let (quota, mut keys, mut reported, mut has_more) = (self.quota, Vec::new(), Vec::new(), false);
        for shard in &self.shards {
            let Shard { table, changed, waiting, .. } = &mut *lock(shard);
            waiting.retain(|(_, request)| !request.is_closed());
            let first = changed.len().saturating_sub(budget.saturating_sub(keys.len()));
            // The decision on a waiting request depends on its key's earlier requests, so they ignore the budget.
            for key in changed.drain(first..).chain(waiting.iter().map(|(key, _)| *key)) {
                if let Some(report) =
                    table.get_mut(key).and_then(|bucket| bucket.take_unreported(key, quota, now))
                {
                    keys.push(report);
                    reported.push((key, None));
                }
            }
            has_more |= !changed.is_empty();
            for (key, request) in waiting.drain(..) {
                keys.push(table.get_mut(key).copied().unwrap_or_default().report(key, 0, quota, now));
                reported.push((key, Some(request)));
            }
        }
        *budget = budget.saturating_sub(keys.len());
        if has_more {
            self.mark_changed();
            self.shared.urgent.notify_one();
        }
        keys.iter_mut().for_each(|key| key.age_millis = millis(age));
        let (id, app, max_keys) = (self.id, Arc::clone(&self.app), self.max_keys);
        let report = RateReport { id, app, quota, max_keys, keys };
        (!reported.is_empty()).then(|| (report, ReportedRate { buckets: Arc::clone(self), keys: reported }))
    }

    pub(in crate::limit) fn checked(&self) -> u64 {
        self.shards.iter().map(|shard| lock(shard).checked).sum()
    }

    #[inline]
    fn backlog(&self, now: u64) -> u64 {
        self.held.delay(now).max(self.shared.stall_at(now))
    }

    /// Requests that were held back arrive together, which is not a burst that their clients have sent.
    #[inline]
    fn arrival(&self, now: u64) -> Arrival {
        Arrival { earliest: now.saturating_sub(self.backlog(now)), now }
    }

    #[inline]
    fn nodes(&self) -> u64 {
        match self.nodes.load(Relaxed) {
            0 => self.shared.nodes.load(Relaxed).into(),
            nodes => nodes.into(),
        }
    }

    /// Returns the token that the aggregator may have taken for a request that has not waited for its decision. This
    /// proxy has counted that request itself if it allowed it.
    fn refund(self: &Arc<Self>, shard: &mut Shard, key: u64, now: u64) {
        if shard.table.bucket(key, now).0.extra.add(-1) {
            shard.list(key);
            self.mark_changed();
        }
    }

    fn mark_changed(self: &Arc<Self>) {
        self.mark_minor_change();
        if !self.is_due.load(SeqCst) && !self.is_due.swap(true, SeqCst) {
            self.shared.changed.notify_one();
        }
    }

    fn mark_minor_change(self: &Arc<Self>) {
        if !self.is_changed.load(SeqCst) && !self.is_changed.swap(true, SeqCst) {
            self.changed_at.store(self.shared.nanos_at(Instant::now()), SeqCst);
            lock(&self.shared.changed_rates).push(Arc::clone(self));
            self.shared.minor_change.notify_one();
        }
    }
}

impl Shard {
    /// Decrements a key's count of requests that are waiting for a fleet-wide rate limit to allow or reject them.
    fn remove_undecided(&mut self, key: u64) {
        if let Entry::Occupied(mut count) = self.undecided.entry(key) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Queues a rate limit key for the next usage report to the node that sums the usage of all nodes.
    ///
    /// If the queue has grown to twice the capacity of the token bucket table, it is first compacted: duplicate keys,
    /// and keys that were evicted from the table, are removed.
    fn list(&mut self, key: u64) {
        let Shard { table, changed, .. } = self;
        if changed.len() >= 2 * table.capacity() {
            changed.sort_unstable();
            changed.dedup();
            changed.retain(|key| table.get_mut(*key).is_some());
        }
        changed.push(key);
    }
}

impl Bucket<Uncharged> {
    /// Builds the usage report for this token bucket of a fleet-wide rate limit, for the node that aggregates the
    /// limit. `key` is the bucket's key, and `allowed` is the number of requests that this proxy has allowed since its
    /// previous report.
    fn report(&self, key: u64, allowed: i32, quota: Quota, now: u64) -> KeyReport {
        let charged_full_at = self.full_at.saturating_sub(quota.interval.saturating_mul(self.extra.count()));
        KeyReport {
            key,
            allowed,
            min_debt_millis: millis(charged_full_at.saturating_sub(now).saturating_sub(DELAY_ALLOWANCE)),
            age_millis: 0,
        }
    }

    /// Returns a usage report of the requests that this proxy has allowed for one key of a fleet-wide rate limit but
    /// has not yet reported to the aggregating node, and marks them as reported; `None` if there are none.
    fn take_unreported(&mut self, key: u64, quota: Quota, now: u64) -> Option<KeyReport> {
        let allowed = Some(self.extra.unreported).filter(|allowed| *allowed != 0)?;
        let report = self.report(key, allowed, quota, now);
        self.extra = Uncharged { unreported: 0, reported: allowed };
        Some(report)
    }
}

impl Uncharged {
    #[inline]
    fn count(self) -> u64 {
        u64::try_from(self.unreported.saturating_add(self.reported)).unwrap_or(0)
    }

    /// Adds allowed requests to the count that this proxy has yet to report for one key of a fleet-wide rate limit.
    /// Returns whether that count was zero before.
    #[inline]
    fn add(&mut self, requests: i32) -> bool {
        let before = self.unreported;
        self.unreported = before.saturating_add(requests);
        before == 0
    }
}

impl PendingCheck {
    /// Waits for the node that aggregates a fleet-wide rate limit to allow or reject a request that started at `start`.
    /// If the reply is late, this proxy decides from its cached copy of the bucket.
    pub(crate) async fn decide(mut self, start: Instant) -> Decision {
        if let Ok(Ok(decision)) = timeout_at(start + self.buckets.shared.wait(), &mut self.decision).await {
            self.is_waiting = false;
            return Decision { has_evicted: self.has_evicted, ..decision };
        }
        let decision = self.stop_waiting();
        decision.unwrap_or_else(|| {
            self.buckets.check_cached(self.key, self.buckets.shared.nanos_at(Instant::now()))
        })
    }

    /// Stops waiting for the node that coordinates fleet-wide rate limits to allow or reject the request, and returns
    /// that decision if it has just arrived.
    fn stop_waiting(&mut self) -> Option<Decision> {
        self.is_waiting = false;
        self.decision.close();
        let decision = self.decision.try_recv().ok();
        if decision.is_none() {
            lock(&self.buckets.shards[shard_index(self.key)]).remove_undecided(self.key);
        }
        decision
    }
}

impl Drop for PendingCheck {
    fn drop(&mut self) {
        if self.is_waiting {
            self.stop_waiting();
        }
    }
}

impl ReportedRate {
    /// Updates this proxy's cached token buckets of a fleet-wide rate limit from the reply of the node that counts all
    /// nodes' requests, and passes that node's allow or reject decisions to the waiting requests.
    ///
    /// A debt counts from when the report was created, because the reply may have travelled for all the time since, or
    /// from when the unreported requests may have arrived.
    pub(super) fn apply(&mut self, reply: &RateReply, created_at: u64, now: u64) {
        if reply.keys.len() != self.keys.len() {
            return;
        }
        let (buckets, quota, share) = (&self.buckets, self.buckets.quota, reply.share);
        buckets.is_in_minority.store(share.in_contact < share.nodes, Relaxed);
        buckets.nodes.store(share.nodes, Relaxed);
        let since = created_at.min(buckets.arrival(now).earliest);
        for ((key, request), KeyReply { debt, is_allowed }) in
            self.keys.drain(..).zip(reply.keys.iter().copied())
        {
            // It is zero for a request that is only above the share of a minority.
            let wait = debt.saturating_add(quota.interval).saturating_sub(quota.burst);
            let decision = Decision {
                debt: if is_allowed { Ok(debt) } else { Err(wait) },
                quota,
                has_evicted: false,
                may_ban: wait > 0,
            };
            let mut shard = lock(&buckets.shards[shard_index(key)]);
            match request.map(|request| request.send(decision)) {
                Some(Ok(())) => shard.remove_undecided(key),
                Some(Err(_)) if is_allowed => buckets.refund(&mut shard, key, since),
                Some(Err(_)) | None => {}
            }
            let (bucket, _) = shard.table.bucket(key, since);
            bucket.extra.reported = 0;
            bucket.full_at = quota.charge(since.saturating_add(debt), bucket.extra.unreported, since);
        }
    }
}

impl Drop for ReportedRate {
    fn drop(&mut self) {
        for (key, request) in self.keys.drain(..) {
            let mut shard = lock(&self.buckets.shards[shard_index(key)]);
            let Some(bucket) = shard.table.get_mut(key) else { continue };
            bucket.extra.reported = 0;
            if request.is_some() {
                self.buckets.refund(&mut shard, key, 0);
            }
        }
    }
}

fn millis(nanos: u64) -> u32 {
    u32::try_from(nanos / NANOS_PER_MILLI).unwrap_or(u32::MAX)
}
