//! The token buckets of fleet-wide rate limits on the aggregator (the node that sums all nodes' usage), and their
//! replication to a standby or successor node.

use std::{collections::BTreeMap, time::Duration};

use flotilla_proxy::shared_limits::{Buckets, KeyReply, RateReply, RateReport, Share};

use crate::limits::message::BucketCopy;

const NANOS_PER_MILLI: u64 = 1_000_000;
/// The node that keeps the token buckets of fleet-wide rate limits replicates a bucket to its standby node only if the
/// bucket needs longer than this to refill, in nanoseconds. Most buckets never need that long. A failover loses at most
/// this much of a bucket's usage.
const COPIED_DEBT_MIN: u64 = 100 * NANOS_PER_MILLI;
/// Maximum number of rate limit buckets per replication message from the node that aggregates cluster-wide limits to
/// its standby node.
const COPY_KEYS_MAX: usize = 8192;
/// How long a rate limit's bucket table is kept after all its buckets are fully replenished, so that the table need not
/// grow again each time the limit is used.
const IDLE_TIME: u64 = 60_000 * NANOS_PER_MILLI;
/// Maximum number of buckets (4 MiB) that a fleet-wide rate limit may have for proxies to be granted token leases. Such
/// a lease (escrow) lets a proxy use one token per bucket without a round trip.
///
/// Granting a lease requires a scan of all buckets for keys that are close to the limit. The scan blocks all usage
/// reports, so its size must be bounded.
const SCANNED_BUCKETS_MAX: usize = 1 << 18;

/// The token buckets of all fleet-wide rate limits, kept by the node that sums the usage of all nodes.
#[derive(Default)]
pub(in crate::limits) struct Rates {
    /// The token buckets of the fleet-wide rate limits, in one table of per-client buckets for each pair of limit id
    /// and rate. The rate is stored as the interval between requests.
    ///
    /// A limit has several tables after its rate has been reconfigured. A node's usage report names the rate that the
    /// node applies, and the buckets of the reported clients move to the table for that rate.
    limits: BTreeMap<(u64, u64), Limit>,
    /// Whether changed buckets of cluster-wide rate limits are being replicated to a standby node for failover.
    is_copying: bool,
}

struct Limit {
    /// The rate limit's token buckets, one per client key. The table has room for twice the configured number of keys
    /// (`max_keys`), so that hardly any key is evicted early.
    buckets: Buckets,
    /// Saved token buckets of keys whose usage was carried over to another configured rate, but exceeded that rate's
    /// burst size. A saved bucket is restored if a node reports its key at this table's rate again, as a node that
    /// still has the old config does during a rollout.
    moved_away: Buckets,
    max_keys: u32,
    /// When the last of the rate limit's buckets is fully replenished, in nanoseconds.
    all_full_at: u64,
    /// When all token buckets that were used under a reduced rate are full again, in nanoseconds. The rate of a
    /// fleet-wide limit is reduced while some nodes cannot reach the node that aggregates usage.
    reduced_until: u64,
    /// The fleet-wide rate limit keys whose token buckets have changed since they were last replicated to the standby
    /// node, which takes over the buckets if this node fails.
    changed: Vec<u64>,
}

/// Whether this node passes on the fleet-wide rate limit buckets that it receives from another node to its own standby.
/// The standby is the node that takes over the buckets if this node fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::limits) enum Forward {
    Yes,
    No,
}

impl Rates {
    /// Applies a node's usage report to the token buckets of a fleet-wide rate limit. Takes tokens for the requests
    /// that the node has already allowed, and allows or rejects the requests that await a decision.
    ///
    /// While some nodes are unreachable, the limit's rate is lowered. The configured rate still applies to the already
    /// allowed requests in a node's first report, because that node did not have the lowered rate yet.
    ///
    /// `may_charge` is called before tokens are taken. It gets the index of the rate limit key in the report, and the
    /// time at which that key's bucket would be full again. If it returns false, a request that awaits a decision is
    /// not allowed and takes no token.
    pub(super) fn charge(
        &mut self,
        report: &RateReport,
        share: Share,
        is_first_report: bool,
        now: Duration,
        mut may_charge: impl FnMut(usize, u64) -> bool,
    ) -> RateReply {
        let (now, quota, is_copying) = (nanos(now), share.of_quota(report.quota), self.is_copying);
        let table = (report.id, report.quota.interval);
        let mut limit = self.take_limit(table, report.max_keys, now);
        let keys = report.keys.iter().enumerate().map(|(index, key)| {
            let own_debt = limit.moved_away.remove(key.key).map_or(0, |full_at| full_at.saturating_sub(now));
            let earlier_debt = self.take_debt_at_other_rates(table, key.key, quota.burst, now).max(own_debt);
            let full_at = limit.buckets.full_at_mut(key.key, now);
            let before = *full_at;
            let used_at = now.saturating_sub(u64::from(key.age_millis) * NANOS_PER_MILLI);
            let known = match earlier_debt.max(u64::from(key.min_debt_millis) * NANOS_PER_MILLI) {
                0 => before,
                debt => before.max(now + debt),
            };
            // The other side of a partition may have charged this debt, at its lowered rate.
            let reported = now + u64::from(key.min_debt_millis) * NANOS_PER_MILLI;
            if report.was_lowered && reported > before.max(now + earlier_debt) + COPIED_DEBT_MIN {
                limit.reduced_until = limit.reduced_until.max(reported);
            }
            let charged = match key.allowed {
                0 => quota.check(known, now).ok(),
                allowed if is_first_report => Some(report.quota.charge(known, allowed, used_at)),
                allowed => Some(quota.charge(known, allowed, used_at)),
            };
            let charged = charged.filter(|after| may_charge(index, *after) || key.allowed != 0);
            let after = charged.unwrap_or(known);
            *full_at = after;
            limit.all_full_at = limit.all_full_at.max(after);
            if is_copying && after > before.max(now + COPIED_DEBT_MIN) {
                limit.mark_changed(key.key, now);
            }
            KeyReply { debt: after.saturating_sub(now), is_allowed: charged.is_some() }
        });
        let keys = keys.collect();
        if share.in_contact < share.nodes {
            limit.reduced_until = limit.all_full_at.max(now + 1);
        }
        let reply = RateReply { share, is_reduced: now < limit.reduced_until, keys, escrow: None };
        self.limits.insert(table, limit);
        reply
    }

    /// Returns the keys of the rate limit `id` whose token buckets are more than `tokens` tokens below full. Returns
    /// `None` if the search would visit more than [`SCANNED_BUCKETS_MAX`] buckets.
    pub(super) fn keys_using_more_than(
        &self,
        id: u64,
        tokens: u64,
        now: u64,
    ) -> Option<impl Iterator<Item = u64>> {
        let tables =
            self.limits.range((id, 0)..=(id, u64::MAX)).filter_map(move |(&(_, interval), limit)| {
                let threshold = now.saturating_add(interval.saturating_mul(tokens));
                (limit.all_full_at > threshold).then_some((&limit.buckets, threshold))
            });
        let scanned: usize = tables.clone().map(|(buckets, _)| buckets.allocated()).sum();
        (scanned <= SCANNED_BUCKETS_MAX)
            .then(|| tables.flat_map(|(buckets, threshold)| buckets.keys_in_debt_at(threshold)))
    }

    /// Suspends client bans for a fleet-wide rate limit after the requests in a usage `report` may have been counted
    /// twice. Double counting can reject clients that are within the limit, and those must not be banned. The limit is
    /// flagged with `is_reduced` until the token buckets in `reply` have refilled.
    pub(super) fn mark_overcharged(&mut self, report: &RateReport, reply: &mut RateReply, now: Duration) {
        let debt = reply.keys.iter().map(|key| key.debt).max().unwrap_or(0);
        if let Some(limit) = self.limits.get_mut(&(report.id, report.quota.interval)).filter(|_| debt > 0) {
            if !reply.is_reduced {
                let duration = Duration::from_millis(debt / NANOS_PER_MILLI);
                tracing::warn!(app = %report.app, ?duration, "suspended the bans and escrows of a fleet-wide rate limit, because a lost reply may have charged requests twice");
            }
            limit.reduced_until = limit.reduced_until.max(nanos(now).saturating_add(debt));
            reply.is_reduced = true;
        }
    }

    /// Merges rate limit buckets copied from another node. For each key, it keeps the bucket that takes longer to be
    /// fully replenished.
    pub(in crate::limits) fn merge(&mut self, copy: &BucketCopy, forward: Forward, now: Duration) {
        let (now, is_copying) = (nanos(now), self.is_copying && forward == Forward::Yes);
        let table = (copy.id, copy.interval);
        let mut limit = self.take_limit(table, copy.max_keys, now);
        if copy.reduced_for > 0 {
            limit.reduced_until = limit.reduced_until.max(now.saturating_add(copy.reduced_for));
        }
        for &(key, debt) in &copy.debts {
            let debt = debt.max(self.take_debt_at_other_rates(table, key, u64::MAX, now));
            let (full_at, copied) = (limit.buckets.full_at_mut(key, now), now.saturating_add(debt));
            // Each copy adds the network delay to a debt, so one that has only gone back and forth is not taken over.
            if copied > (*full_at).max(now) + COPIED_DEBT_MIN / 2 {
                *full_at = copied;
                limit.all_full_at = limit.all_full_at.max(copied);
                if is_copying {
                    limit.mark_changed(key, now);
                }
            }
        }
        self.limits.insert(table, limit);
    }

    /// Marks all token buckets of the fleet-wide rate limits for replication to the standby node, which takes over
    /// these limits if this node fails. Used when the standby has none of the buckets yet.
    pub(in crate::limits) fn restart_copying(&mut self, now: Duration) {
        self.is_copying = true;
        self.limits.values_mut().for_each(|limit| limit.mark_all_changed(nanos(now)));
    }

    pub(in crate::limits) fn stop_copying(&mut self) {
        self.is_copying = false;
        self.limits.values_mut().for_each(|limit| limit.changed = Vec::new());
    }

    pub(in crate::limits) fn has_changes(&self) -> bool {
        self.limits.values().any(|limit| !limit.changed.is_empty())
    }

    /// Returns the next batch of changed buckets of each fleet-wide rate limit, for replication to the standby node
    /// that takes over the buckets if this one fails.
    pub(in crate::limits) fn take_copies(&mut self, now: Duration) -> Vec<BucketCopy> {
        let now = nanos(now);
        let changed = self.limits.iter_mut().filter(|(_, limit)| !limit.changed.is_empty());
        let copies =
            changed.map(|(&(id, interval), Limit { buckets, max_keys, changed, reduced_until, .. })| {
                let mut keys = changed.split_off(changed.len().saturating_sub(COPY_KEYS_MAX));
                changed.shrink_to(2 * changed.len().max(COPY_KEYS_MAX));
                keys.sort_unstable();
                keys.dedup();
                let debts =
                    keys.into_iter().filter_map(|key| Some((key, buckets.full_at(key)?.checked_sub(now)?)));
                BucketCopy {
                    id,
                    interval,
                    max_keys: *max_keys,
                    debts: debts.collect(),
                    reduced_for: reduced_until.saturating_sub(now),
                }
            });
        copies.collect()
    }

    /// Whether the changed token buckets of any fleet-wide rate limit fill at least one whole replication message.
    /// Changed buckets are replicated to a standby node, which takes over the rate limits if this node fails.
    pub(in crate::limits) fn has_backlog(&self) -> bool {
        self.limits.values().any(|limit| limit.changed.len() >= COPY_KEYS_MAX)
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.limits.retain(|_, limit| nanos(now) < limit.all_full_at.saturating_add(IDLE_TIME));
    }

    /// Removes a rate limit key's token buckets that were created while the limit had a different rate. Returns how
    /// long the tokens consumed from them take to refill at the current rate, which is one token per `interval`, but
    /// at most `max`.
    fn take_debt_at_other_rates(&mut self, (id, interval): (u64, u64), key: u64, max: u64, now: u64) -> u64 {
        let others = self.limits.range_mut((id, 0)..=(id, u64::MAX));
        let debts = others.filter_map(|(&(_, other_interval), other)| {
            let full_at = other.buckets.remove(key)?;
            let debt = u128::from(full_at.checked_sub(now)?) * u128::from(interval);
            let debt = u64::try_from(debt.checked_div(other_interval.into())?).unwrap_or(u64::MAX);
            if debt > max {
                *other.moved_away.full_at_mut(key, now) = full_at;
            }
            Some(debt.min(max))
        });
        debts.max().unwrap_or(0)
    }

    /// Removes and returns the table of token buckets of one fleet-wide rate limit, or creates a table if there is
    /// none. The caller must reinsert it after use.
    fn take_limit(&mut self, table: (u64, u64), max_keys: u32, now: u64) -> Limit {
        let mut limit = self.limits.remove(&table).unwrap_or_else(|| Limit {
            buckets: Buckets::new(0),
            moved_away: Buckets::new(0),
            max_keys: 0,
            all_full_at: now,
            reduced_until: 0,
            changed: Vec::new(),
        });
        // During a rollout, nodes may differ in this setting.
        if max_keys > limit.max_keys {
            limit.max_keys = max_keys;
            limit.buckets.raise_capacity((max_keys as usize).saturating_mul(2));
            limit.moved_away.raise_capacity(max_keys as usize);
        }
        limit
    }
}

impl Limit {
    fn mark_changed(&mut self, key: u64, now: u64) {
        self.changed.push(key);
        // The standby is too slow, and the list consists mostly of duplicates and evicted keys.
        if self.changed.len() > 2 * self.buckets.capacity() {
            self.mark_all_changed(now);
        }
    }

    fn mark_all_changed(&mut self, now: u64) {
        self.changed = self.buckets.keys_in_debt_at(now + COPIED_DEBT_MIN).collect();
    }
}

pub(super) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::shared_limits::{KeyReport, Quota};

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Test helper that submits 20 requests at once to a rate limit that allows one request every `interval` seconds
    /// with a burst of `burst`, and returns how many are allowed.
    fn allowed(rates: &mut Rates, interval: u64, burst: u64, at_second: u64) -> usize {
        let report = RateReport {
            id: 1,
            app: "web".into(),
            quota: Quota { interval: interval * SECOND, burst: interval * burst * SECOND },
            max_keys: 100,
            keys: vec![KeyReport { key: 7, allowed: 0, min_debt_millis: 0, age_millis: 0 }; 20],
            escrow: None,
            was_lowered: true,
        };
        let reply = rates.charge(
            &report,
            Share { in_contact: 1, nodes: 1 },
            false,
            Duration::from_secs(at_second),
            |_, _| true,
        );
        reply.keys.iter().filter(|key| key.is_allowed).count()
    }

    #[test]
    fn a_limit_counts_as_reduced_until_the_requests_charged_at_a_lower_rate_have_returned() {
        let mut rates = Rates::default();
        let keys = vec![KeyReport { key: 7, allowed: 0, min_debt_millis: 0, age_millis: 0 }; 4];
        let quota = Quota { interval: 10 * SECOND, burst: 120 * SECOND };
        let report = RateReport {
            id: 1,
            app: "web".into(),
            quota,
            max_keys: 100,
            keys,
            escrow: None,
            was_lowered: true,
        };
        let mut is_reduced = |in_contact, second| {
            rates
                .charge(
                    &report,
                    Share { in_contact, nodes: 3 },
                    false,
                    Duration::from_secs(second),
                    |_, _| true,
                )
                .is_reduced
        };
        assert!(!is_reduced(3, 0));
        assert!(is_reduced(2, 100));
        assert!(is_reduced(3, 159));
        assert!(!is_reduced(3, 160));
    }

    #[test]
    fn a_limit_stays_reduced_after_a_partition_whichever_way_the_debt_arrives() {
        let quota = Quota { interval: 10 * SECOND, burst: 120 * SECOND };
        let report = |min_debt_millis| RateReport {
            id: 1,
            app: "web".into(),
            quota,
            max_keys: 100,
            keys: vec![KeyReport { key: 7, allowed: 0, min_debt_millis, age_millis: 0 }],
            escrow: None,
            was_lowered: true,
        };
        let charge = |rates: &mut Rates, in_contact, debt, second| {
            rates
                .charge(
                    &report(debt),
                    Share { in_contact, nodes: 3 },
                    false,
                    Duration::from_secs(second),
                    |_, _| true,
                )
                .is_reduced
        };
        let (mut minority, mut by_copy) = (Rates::default(), Rates::default());
        minority.restart_copying(Duration::ZERO);
        charge(&mut minority, 1, 0, 0);
        by_copy.merge(&minority.take_copies(Duration::ZERO)[0], Forward::Yes, Duration::ZERO);
        assert!(charge(&mut by_copy, 3, 0, 29));
        assert!(!charge(&mut by_copy, 3, 0, 30));
        assert!(charge(&mut Rates::default(), 3, 30_000, 0), "reported by a node before the copy");
        let evicted = RateReport { was_lowered: false, ..report(30_000) };
        let share = Share { in_contact: 3, nodes: 3 };
        let reply = Rates::default().charge(&evicted, share, false, Duration::ZERO, |_, _| true);
        assert!(!reply.is_reduced, "a debt that the aggregator has only evicted");
    }

    #[test]
    fn requests_are_charged_as_of_when_they_were_allowed() {
        let (mut rates, quota) = (Rates::default(), Quota { interval: SECOND, burst: 10 * SECOND });
        // A request that was allowed before the bucket had refilled adds a whole interval.
        for (age_millis, debt_millis) in [(1500, 0), (300, 700), (300, 1700)] {
            let keys = vec![KeyReport { key: 7, allowed: 1, min_debt_millis: 0, age_millis }];
            let report = RateReport {
                id: 1,
                app: "web".into(),
                quota,
                max_keys: 100,
                keys,
                escrow: None,
                was_lowered: true,
            };
            let share = Share { in_contact: 1, nodes: 1 };
            let reply = rates.charge(&report, share, false, Duration::from_secs(60), |_, _| true);
            assert_eq!(reply.keys[0].debt, debt_millis * NANOS_PER_MILLI);
        }
    }

    #[test]
    fn used_requests_stay_used_when_the_rate_changes_and_return_at_the_new_rate() {
        let rates = &mut Rates::default();
        assert_eq!(allowed(rates, 360, 10, 0), 10);
        assert_eq!(allowed(rates, 720, 10, 0), 0, "a lower rate");
        assert_eq!(allowed(rates, 360, 15, 0), 5, "a larger burst");
        assert_eq!(allowed(rates, 1, 15, 0), 0, "a higher rate");
        assert_eq!(allowed(rates, 1, 15, 3), 3);
    }

    #[test]
    fn a_rollout_that_lowers_the_burst_refills_no_bucket_on_the_nodes_with_the_old_one() {
        let rates = &mut Rates::default();
        assert_eq!(allowed(rates, 180, 20, 0), 20);
        for (interval, burst) in [(720, 5), (180, 20), (720, 5), (180, 20), (720, 5)] {
            assert_eq!(allowed(rates, interval, burst, 1), 0, "with a burst of {burst}");
        }
        assert_eq!(allowed(rates, 720, 5, 721), 1, "the new burst refills at the new rate");
    }
}
