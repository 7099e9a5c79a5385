//! One proxy's part of a fleet-wide rate limit. The aggregator, the node that sums all nodes' usage, keeps the
//! authoritative token buckets. This proxy keeps a cache of them, and counts the requests that it has not reported yet.
//!
//! A request that the cached bucket rejects is rejected immediately: other proxies only take tokens, so the real bucket
//! is no fuller.
//!
//! A request that the cached bucket allows is allowed immediately if few requests are unreported. The aggregator counts
//! it later, even if that overdraws the bucket. A key's first request may also use a token that the aggregator has
//! reserved for this proxy (see [`super::escrow`]). All other requests wait for the aggregator's decision, which makes
//! small limits exact.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed, Ordering::SeqCst},
    },
};

use siphasher::sip::SipHasher13;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::{
    KeyReport, Quota, RECALLED_KEYS_MAX, REPORT_INTERVAL, RateReply, RateReport, Recall, SharedLimits,
    escrow::Escrow, hash_key,
};
use crate::{
    config::RateConfig,
    limit::{
        buckets::{Bucket, Table, nanos},
        lock,
        rate_limit::{Check, Decision, Key, RateLimitId, SHARDS, shard_index},
    },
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
/// Allowance for network delay in a fleet-wide rate limit, in nanoseconds.
///
/// One node keeps the token buckets and sends the proxies the time at which each bucket will be full again. Network
/// delay makes a proxy's cached value slightly later than the true time. The proxy later sends that value back as a
/// lower bound for the time, so the error would grow with every round trip. To prevent that, the proxy subtracts this
/// allowance first.
const DELAY_ALLOWANCE: u64 = 250 * NANOS_PER_MILLI;

/// This proxy's local cache of the token buckets of one fleet-wide rate limit. There is one bucket per key, such as a
/// client address, and each takes 24 bytes.
pub(crate) struct SharedBuckets {
    shared: Arc<SharedLimits>,
    id: u64,
    app: Arc<str>,
    quota: Quota,
    max_keys: u32,
    /// The time to replenish one token of this fleet-wide rate limit, in nanoseconds. Normally this is the configured
    /// interval. While some of the app's nodes cannot reach the node that sums their usage, the interval is longer,
    /// which lowers the allowed rate.
    interval: AtomicU64,
    /// The number of nodes that share the fleet-wide rate limit, as last reported by the node that aggregates its
    /// usage; 0 before that node's first reply.
    nodes: AtomicU32,
    /// Whether this fleet-wide rate limit may be enforced below its configured rate, which happens while some nodes are
    /// unreachable and for a while afterwards. A rejected client may then be within the configured rate.
    is_reduced: AtomicBool,
    /// Whether this fleet-wide rate limit is queued for the next report to the aggregator, the node that sums the
    /// request counts of all nodes.
    is_changed: AtomicBool,
    /// Whether the next usage report for this fleet-wide rate limit is scheduled at the normal interval, rather than at
    /// the longer interval that is used while clients are far below the limit.
    is_due: AtomicBool,
    /// Until this time, in nanoseconds, this proxy's cached token buckets may still reflect requests that were counted
    /// at a lowered rate. The rate of a fleet-wide limit is lowered while the node that coordinates the limit can reach
    /// only some of the app's nodes.
    lowered_until: AtomicU64,
    /// Whether this proxy may lease one token of each bucket of this fleet-wide rate limit, to use without contacting
    /// the coordinating node.
    ///
    /// It is `false` if the limit both sends `RateLimit` headers and bans clients that exceed it. With leased tokens,
    /// the headers can overstate the remaining requests, so a client that follows them could be banned.
    allows_escrow: bool,
    pub(super) escrow: Escrow,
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
    /// The keys of a fleet-wide rate limit for which this proxy may temporarily not use the token reserved for it,
    /// because the node that coordinates the limit has recalled that token. Each entry's `full_at` field holds the time
    /// from which the token may be used again.
    recalled: Table<()>,
    /// Number of requests since this proxy's last usage report that found a full token bucket, but needed either a
    /// token reserved for this proxy or a round trip to the node that coordinates the fleet-wide rate limit. The count
    /// determines whether the proxy requests reserved tokens.
    escrow_demand: u64,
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
/// It holds the reported keys, each with the request, if any, that waits for the aggregator's decision. If this value
/// is dropped without a reply, the counts of the requests already allowed are included in the next report.
pub(super) struct ReportedRate {
    buckets: Arc<SharedBuckets>,
    keys: Vec<(u64, Option<oneshot::Sender<Decision>>)>,
    /// When this proxy created its usage report for a fleet-wide rate limit, in nanoseconds.
    created_at: u64,
}

impl SharedBuckets {
    pub(in crate::limit) fn new(
        id: &RateLimitId,
        quota: Quota,
        config: &RateConfig,
        shared: &Arc<SharedLimits>,
    ) -> Self {
        let max_keys = config.max_keys;
        let shard = |_| {
            Mutex::new(Shard {
                table: Table::new(max_keys.div_ceil(SHARDS)),
                changed: Vec::new(),
                waiting: Vec::new(),
                undecided: HashMap::new(),
                recalled: Table::new(RECALLED_KEYS_MAX / SHARDS),
                escrow_demand: 0,
                checked: 0,
            })
        };
        Self {
            shared: Arc::clone(shared),
            id: id.hash,
            app: Arc::clone(&id.app),
            quota: Quota { burst: quota.burst.max(BURST_MIN), ..quota },
            max_keys: u32::try_from(max_keys).unwrap_or(u32::MAX),
            interval: AtomicU64::new(quota.interval),
            nodes: AtomicU32::new(0),
            is_reduced: AtomicBool::new(false),
            is_changed: AtomicBool::new(false),
            is_due: AtomicBool::new(false),
            lowered_until: AtomicU64::new(0),
            allows_escrow: config.is_dry_run || !config.sends_headers || config.ban_for.is_zero(),
            escrow: shared.escrows.create(),
            shards: (0..SHARDS).map(shard).collect(),
        }
    }

    pub(in crate::limit) fn check(self: &Arc<Self>, key: Key<'_>, now: Instant) -> Check {
        let key = hash_key(SipHasher13::new_with_keys(self.shared.hash_key.load(Relaxed), self.id), key);
        let (now, quota) = (self.shared.nanos_at(now), self.current_quota());
        let mut guard = lock(&self.shards[shard_index(key)]);
        let shard = &mut *guard;
        shard.checked += 1;
        let evicted_until = shard.table.evicted_until;
        let (bucket, has_evicted) = shard.table.bucket(key, now);
        let full_at = match quota.check(bucket.full_at, now) {
            Ok(full_at) => full_at,
            Err(wait) => return Check::Decided(Decision { debt: Err(wait), quota, has_evicted }),
        };
        let uncharged = quota.interval.saturating_mul(bucket.extra.count() + 1);
        let remaining = quota.burst - (full_at - now) + quota.interval;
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
            return Check::Decided(Decision { debt: Ok(full_at - now), quota, has_evicted });
        }
        // The waiting requests come first. If they need all remaining tokens, no reply can allow this one.
        let undecided = shard.undecided.get(&key).copied().unwrap_or(0);
        if let Err(wait) = quota.check(quota.charge(bucket.full_at, undecided, now), now) {
            return Check::Decided(Decision { debt: Err(wait), quota, has_evicted });
        }
        // After an eviction, a bucket that looks full may be one that this proxy has forgotten.
        let is_full = bucket.full_at <= now && bucket.extra == Uncharged::default() && evicted_until <= now;
        if undecided == 0 && is_full {
            shard.escrow_demand += 1;
            if self.escrow.is_held(now)
                && shard.recalled.get_mut(key).is_none_or(|recall| recall.full_at <= now)
            {
                bucket.full_at = full_at;
                bucket.extra.add(1);
                shard.list(key);
                drop(guard);
                self.mark_minor_change();
                return Check::Decided(Decision { debt: Ok(full_at - now), quota, has_evicted });
            }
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
        self.shared.late_decisions.fetch_add(1, Relaxed);
        let quota = self.current_quota();
        let mut shard = lock(&self.shards[shard_index(key)]);
        let (bucket, has_evicted) = shard.table.bucket(key, now);
        let full_at = quota.check(bucket.full_at, now);
        if let Ok(full_at) = full_at {
            bucket.full_at = full_at;
            if bucket.extra.add(1) {
                shard.list(key);
                self.mark_changed();
            }
        }
        Decision { debt: full_at.map(|full_at| full_at - now), quota, has_evicted }
    }

    /// Returns this proxy's usage of a fleet-wide rate limit, to be sent to the node that sums the usage of all nodes;
    /// `None` if there is nothing to send. It includes at most `budget` rate limit keys, and subtracts their number
    /// from `budget`.
    pub(super) fn take_report(
        self: &Arc<Self>,
        now: u64,
        budget: &mut usize,
    ) -> Option<(RateReport, ReportedRate)> {
        self.is_changed.store(false, SeqCst);
        self.is_due.store(false, SeqCst);
        let quota = self.current_quota();
        let (mut keys, mut reported, mut has_more, mut demand) = (Vec::new(), Vec::new(), false, 0);
        for shard in &self.shards {
            let Shard { table, changed, waiting, escrow_demand, .. } = &mut *lock(shard);
            demand += std::mem::take(escrow_demand);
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
        let escrow = self
            .escrow
            .request(demand, now)
            .filter(|_| self.allows_escrow && self.shared.has_time_for_recalls());
        if let Some(request) = escrow {
            self.shared.escrows.register(request.id, self);
        }
        let report = RateReport { escrow, ..self.report_of(keys, now)? };
        Some((report, ReportedRate { buckets: Arc::clone(self), keys: reported, created_at: now }))
    }

    /// Stops using this proxy's reserved tokens (escrow) of a fleet-wide rate limit for the keys in `recall`, which are
    /// near the limit. Returns the usage of those keys that has not been reported yet; `None` if there is none.
    pub(super) fn recall(&self, recall: &Recall, now: u64) -> Option<RateReport> {
        let quota = self.current_quota();
        let keys = recall.keys.iter().filter_map(|&key| {
            let mut shard = lock(&self.shards[shard_index(key)]);
            self.mark_recalled(&mut shard, key, recall.duration, now);
            let bucket = shard.table.get_mut(key).filter(|bucket| bucket.extra.unreported > 0)?;
            // A response to a recall is not repeated if it is lost, so it takes only the token from the escrow.
            let report = bucket.report(key, 1, quota, now);
            bucket.extra.unreported -= 1;
            Some(report)
        });
        self.report_of(keys.collect(), now)
    }

    /// Records in `shard` that this proxy must not use its reserved token (escrow) of a fleet-wide rate limit for `key`
    /// during the next `duration` nanoseconds.
    fn mark_recalled(&self, shard: &mut Shard, key: u64, duration: u64, now: u64) {
        let (recall, has_evicted) = shard.recalled.bucket(key, now);
        recall.full_at = recall.full_at.max(now.saturating_add(duration));
        if has_evicted {
            self.escrow.release();
        }
    }

    /// Builds this proxy's usage report for a fleet-wide rate limit from the per-key request counts in `keys`; `None`
    /// if `keys` is empty. The report does not request that tokens be reserved for this proxy.
    fn report_of(&self, keys: Vec<KeyReport>, now: u64) -> Option<RateReport> {
        let (id, quota, max_keys) = (self.id, self.quota, self.max_keys);
        (!keys.is_empty()).then(|| RateReport {
            id,
            app: Arc::clone(&self.app),
            quota,
            max_keys,
            keys,
            escrow: None,
            was_lowered: now < self.lowered_until.load(Relaxed),
        })
    }

    pub(in crate::limit) fn is_reduced(&self) -> bool {
        self.is_reduced.load(Relaxed)
    }

    pub(in crate::limit) fn checked(&self) -> u64 {
        self.shards.iter().map(|shard| lock(shard).checked).sum()
    }

    #[inline]
    fn current_quota(&self) -> Quota {
        let interval = self.interval.load(Relaxed);
        Quota { interval, burst: self.quota.burst.max(interval) }
    }

    #[inline]
    fn nodes(&self) -> u64 {
        match self.nodes.load(Relaxed) {
            0 => self.shared.nodes.load(Relaxed).into(),
            nodes => nodes.into(),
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
        let millis = |nanos: u64| u32::try_from(nanos / NANOS_PER_MILLI).unwrap_or(u32::MAX);
        let charged_full_at = self.full_at.saturating_sub(quota.interval.saturating_mul(self.extra.count()));
        KeyReport {
            key,
            allowed,
            min_debt_millis: millis(charged_full_at.saturating_sub(now).saturating_sub(DELAY_ALLOWANCE)),
            age_millis: if allowed > 0 { millis(now.saturating_sub(charged_full_at)) } else { 0 },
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
    pub(super) fn apply(&mut self, reply: &RateReply, now: u64) {
        if reply.keys.len() != self.keys.len() {
            return;
        }
        let buckets = &self.buckets;
        let quota = reply.share.of_quota(buckets.quota);
        buckets.interval.store(quota.interval, Relaxed);
        buckets.is_reduced.store(reply.is_reduced, Relaxed);
        buckets.nodes.store(reply.share.nodes, Relaxed);
        if reply.share.in_contact < reply.share.nodes {
            let debt = reply.keys.iter().map(|key| key.debt).fold(quota.burst, u64::max);
            buckets.lowered_until.fetch_max(now.saturating_add(debt), Relaxed);
        }
        match &reply.escrow {
            Some(recall) => {
                recall.keys.iter().for_each(|key| {
                    buckets.mark_recalled(
                        &mut lock(&buckets.shards[shard_index(*key)]),
                        *key,
                        recall.duration,
                        now,
                    );
                });
                buckets.escrow.renew(self.created_at);
            }
            None => buckets.escrow.release(),
        }
        for ((key, request), reply) in self.keys.drain(..).zip(&reply.keys) {
            let wait = reply.debt.saturating_add(quota.interval).saturating_sub(quota.burst);
            let debt = if reply.is_allowed { Ok(reply.debt) } else { Err(wait) };
            let mut shard = lock(&buckets.shards[shard_index(key)]);
            let sent = request.map(|request| request.send(Decision { debt, quota, has_evicted: false }));
            if matches!(sent, Some(Ok(()))) {
                shard.remove_undecided(key);
            }
            let is_abandoned = matches!(sent, Some(Err(_)));
            let (bucket, _) = shard.table.bucket(key, now);
            // A request that has stopped waiting was counted again if this proxy allowed it, so its permit is returned.
            let is_new = is_abandoned && reply.is_allowed && bucket.extra.add(-1);
            bucket.extra.reported = 0;
            bucket.full_at = quota.charge(now.saturating_add(reply.debt), bucket.extra.unreported, now);
            if is_new {
                shard.list(key);
                buckets.mark_changed();
            }
        }
    }
}

impl Drop for ReportedRate {
    fn drop(&mut self) {
        for (key, _request) in self.keys.drain(..) {
            let mut shard = lock(&self.buckets.shards[shard_index(key)]);
            let Some(bucket) = shard.table.get_mut(key) else { continue };
            let reported = std::mem::take(&mut bucket.extra.reported);
            // A refund is not repeated: the next aggregator may never have charged the request.
            if reported > 0 && bucket.extra.add(reported) {
                shard.list(key);
                self.buckets.mark_changed();
            }
        }
    }
}
