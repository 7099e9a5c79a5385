//! The token buckets of fleet-wide rate limits on the aggregator (the node that sums all nodes' usage), and their
//! replication to a standby or successor node.
//!
//! A bucket's debt is never above what the true arrival times of its requests would give, whatever was late or lost. So
//! a client below the limit is never rejected, and a rejection can ban.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_proxy::shared_limits::{Buckets, Jitter, KeyReply, Quota, RateReply, RateReport, Share};

use super::REPLY_TIMEOUT;
use crate::limits::message::BucketCopy;

const NANOS_PER_MILLI: u64 = 1_000_000;
/// How long a copy of a bucket may have travelled, in nanoseconds. The receiver subtracts it from the debt, so smaller
/// debts, which most are, need no copy.
const COPY_DELAY: u64 = REPLY_TIMEOUT.subsec_nanos() as u64;
/// Maximum number of rate limit buckets per replication message from the node that aggregates cluster-wide limits to
/// its standby node.
const COPY_KEYS_MAX: usize = 8192;
/// How long a rate limit's bucket table is kept after all its buckets are fully replenished, so that the table need not
/// grow again each time the limit is used.
const IDLE_TIME: u64 = 60_000 * NANOS_PER_MILLI;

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
    /// `None` while only copies have arrived.
    app: Option<Arc<str>>,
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
    /// In a minority, the buckets of its share of the limit. They apply in addition, and are never copied.
    shares: Buckets,
    /// The clock of all times in this table.
    jitter: Jitter,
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
    /// `transit` is how long the report may have travelled.
    pub(super) fn charge(
        &mut self,
        report: &RateReport,
        share: Share,
        transit: Duration,
        now: Duration,
    ) -> RateReply {
        let (now, quota, is_copying) = (nanos(now), report.quota, self.is_copying);
        let table = (report.id, quota.interval);
        let mut limit = self.take_limit(table, report.max_keys, now);
        limit.app.get_or_insert_with(|| Arc::clone(&report.app));
        let age =
            report.keys.iter().map(|key| u64::from(key.age_millis) * NANOS_PER_MILLI).max().unwrap_or(0);
        let arrival = limit.jitter.observe(age + nanos(transit), now);
        let lowered = (share.in_contact < share.nodes).then(|| share.of_quota(quota));
        match lowered {
            Some(_) => limit.shares.raise_capacity(report.max_keys as usize),
            None => limit.shares = Buckets::new(0),
        }
        let keys = report.keys.iter().map(|key| {
            let at_other_rates = self.take_debt_at_other_rates(table, key.key, quota.burst, now);
            let debts = [
                (at_other_rates, arrival.now),
                (u64::from(key.min_debt_millis) * NANOS_PER_MILLI, arrival.earliest),
            ];
            let lower_bounds =
                debts.into_iter().filter(|(debt, _)| *debt > 0).map(|(debt, since)| since + debt);
            let full_at = limit.buckets.full_at_mut(key.key, arrival.earliest);
            let (before, known) =
                (*full_at, lower_bounds.chain(limit.moved_away.remove(key.key)).fold(*full_at, u64::max));
            let charge = |quota: Quota, full_at| match key.allowed {
                0 => quota.check_within(full_at, arrival).ok(),
                allowed => Some(quota.charge(full_at, allowed, arrival.earliest)),
            };
            let mut charged = charge(quota, known);
            if let Some(lowered) = lowered.filter(|_| charged.is_some()) {
                let share_full_at = limit.shares.full_at_mut(key.key, arrival.earliest);
                let share_charged = charge(lowered, *share_full_at);
                // What a node allowed before it found itself in a minority does not overdraw the share.
                *share_full_at = share_charged.unwrap_or(*share_full_at).min(arrival.now + lowered.burst);
                charged = share_charged.and(charged);
            }
            let after = charged.unwrap_or(known);
            *full_at = after;
            limit.all_full_at = limit.all_full_at.max(after);
            if is_copying && after > before.max(arrival.now + COPY_DELAY) {
                limit.mark_changed(key.key, now);
            }
            KeyReply { debt: after.saturating_sub(arrival.now), is_allowed: charged.is_some() }
        });
        let reply = RateReply { share, keys: keys.collect() };
        self.limits.insert(table, limit);
        reply
    }

    /// Merges rate limit buckets copied from another node. For each key, it keeps the bucket that takes longer to be
    /// fully replenished. `stall` is how long this process may have left the copy unread.
    pub(in crate::limits) fn merge(
        &mut self,
        copy: &BucketCopy,
        forward: Forward,
        stall: Duration,
        now: Duration,
    ) {
        let (now, is_copying) = (nanos(now), self.is_copying && forward == Forward::Yes);
        let table = (copy.id, copy.interval);
        let mut limit = self.take_limit(table, copy.max_keys, now);
        let clock = limit.jitter.clock(now);
        for &(key, debt) in &copy.debts {
            let debt = debt.saturating_sub(COPY_DELAY + nanos(stall));
            let debt = debt.max(self.take_debt_at_other_rates(table, key, u64::MAX, now));
            let (full_at, copied) = (limit.buckets.full_at_mut(key, clock), clock.saturating_add(debt));
            if copied > (*full_at).max(clock) {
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
        let copies = changed.map(|(&(id, interval), Limit { buckets, max_keys, changed, jitter, .. })| {
            let mut keys = changed.split_off(changed.len().saturating_sub(COPY_KEYS_MAX));
            changed.shrink_to(2 * changed.len().max(COPY_KEYS_MAX));
            keys.sort_unstable();
            keys.dedup();
            let debts = keys
                .into_iter()
                .filter_map(|key| Some((key, buckets.full_at(key)?.checked_sub(jitter.clock(now))?)));
            BucketCopy { id, interval, max_keys: *max_keys, debts: debts.collect() }
        });
        copies.collect()
    }

    /// Whether the changed token buckets of any fleet-wide rate limit fill at least one whole replication message.
    /// Changed buckets are replicated to a standby node, which takes over the rate limits if this node fails.
    pub(in crate::limits) fn has_backlog(&self) -> bool {
        self.limits.values().any(|limit| limit.changed.len() >= COPY_KEYS_MAX)
    }

    pub(in crate::limits) fn forget(&mut self, app: &str) {
        self.limits.retain(|_, limit| limit.app.as_deref() != Some(app));
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.limits
            .retain(|_, limit| limit.jitter.clock(nanos(now)) < limit.all_full_at.saturating_add(IDLE_TIME));
    }

    /// Removes a rate limit key's token buckets that were created while the limit had a different rate. Returns how
    /// long the tokens consumed from them take to refill at the current rate, which is one token per `interval`, but
    /// at most `max`.
    fn take_debt_at_other_rates(&mut self, (id, interval): (u64, u64), key: u64, max: u64, now: u64) -> u64 {
        let others = self.limits.range_mut((id, 0)..=(id, u64::MAX));
        let debts = others.filter_map(|(&(_, other_interval), other)| {
            let (full_at, now) = (other.buckets.remove(key)?, other.jitter.clock(now));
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
            app: None,
            buckets: Buckets::new(0),
            moved_away: Buckets::new(0),
            max_keys: 0,
            all_full_at: now,
            shares: Buckets::new(0),
            jitter: Jitter::default(),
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
        self.changed = self.buckets.keys_in_debt_at(self.jitter.clock(now) + COPY_DELAY).collect();
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::shared_limits::KeyReport;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Submits 20 requests at once to a limit that allows one every `interval` seconds, and returns how many are allowed.
    fn allowed_with(rates: &mut Rates, in_contact: u32, interval: u64, burst: u64, at_second: u64) -> usize {
        let report = RateReport {
            id: 1,
            app: "web".into(),
            quota: Quota { interval: interval * SECOND, burst: interval * burst * SECOND },
            max_keys: 100,
            keys: vec![KeyReport { key: 7, allowed: 0, min_debt_millis: 0, age_millis: 0 }; 20],
        };
        let reply = rates.charge(
            &report,
            Share { in_contact, nodes: 3 },
            Duration::ZERO,
            Duration::from_secs(at_second),
        );
        reply.keys.iter().filter(|key| key.is_allowed).count()
    }

    fn allowed(rates: &mut Rates, interval: u64, burst: u64, at_second: u64) -> usize {
        allowed_with(rates, 3, interval, burst, at_second)
    }

    #[test]
    fn a_minority_allows_its_share_and_each_request_costs_one_token() {
        let (mut minority, mut majority) = (Rates::default(), Rates::default());
        minority.restart_copying(Duration::ZERO);
        assert_eq!(allowed_with(&mut minority, 1, 100, 12, 0), 4);
        majority.merge(
            &minority.take_copies(Duration::ZERO)[0],
            Forward::Yes,
            Duration::ZERO,
            Duration::ZERO,
        );
        assert_eq!([allowed(&mut majority, 100, 12, 0), allowed(&mut minority, 100, 12, 0)], [8, 8]);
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
