//! The tokens of fleet-wide rate limits that the aggregator reserves for busy proxies. Performs no I/O.
//!
//! The holder of an *escrow* may take one token from each bucket of a limit without a round trip. The aggregator
//! therefore allows a request only if a token remains for every other holder. Otherwise it *recalls* the key: each
//! holder stops using its escrow for that key for a while, and responds with what it has used. Times are in nanoseconds.

use std::{collections::BTreeMap, time::Duration};

use flotilla_proxy::shared_limits::{Buckets, ESCROW_LEASE, Quota, RECALLED_KEYS_MAX, RateReport, Recall};

use super::rates::{Rates, nanos};
use crate::limits::message::Process;

/// How long the tokens of an escrow stay reserved after its lease has ended, so that the holder can report their use.
const REPORT_GRACE: Duration = Duration::from_millis(500);
/// How long a key stays recalled from the escrows of a rate limit, beyond twice the time in which its bucket refills. A
/// key that stays near its limit is recalled again after about that long.
const RECALL_TIME_MIN: Duration = Duration::from_secs(10);
/// Maximum number of keys in one recall from an escrow. An escrow that would need a larger recall is not granted or not
/// renewed, and its proxy waits for the aggregator's decision on every request.
const RECALL_KEYS_MAX: usize = 8192;
/// How long no escrow of a rate limit is granted after too many of its keys were near the limit, or after its recalls
/// have cost more messages than its escrows have saved.
const REFUSAL_TIME: Duration = Duration::from_secs(60);
/// Number of recall messages per holder that a rate limit may send beyond the round trips that its escrows have saved.
/// It also caps the savings that are carried forward.
const CREDIT_PER_HOLDER: i64 = 32;

/// Identifies one proxy's escrow: its lease on one token of each bucket of a fleet-wide rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::limits) struct HolderId {
    /// The id of the rate limit.
    pub(in crate::limits) limit: u64,
    pub(in crate::limits) process: Process,
    /// The id of the escrow within its process.
    pub(in crate::limits) escrow: u64,
}

/// Identifies a recall that was sent to the holder of an escrow, so that its response can be matched with it.
#[derive(Clone, Copy, Debug)]
pub(in crate::limits) struct RecallId {
    pub(in crate::limits) holder: HolderId,
    /// When the last of the keys in the recall stops being recalled.
    until: u64,
}

/// The escrows that the aggregator has granted, by the id of their rate limit.
#[derive(Default)]
pub(in crate::limits) struct Escrows(BTreeMap<u64, LimitEscrows>);

/// The escrows of one fleet-wide rate limit, and the keys that are recalled from them.
struct LimitEscrows {
    holders: BTreeMap<HolderId, Holder>,
    /// The time until which each key is recalled. An evicted key is recalled again when that is needed.
    recalled: Buckets,
    /// The time until which the most recently recalled key is recalled. It increases with every key, so that these
    /// times also serve as the sequence numbers that holders confirm.
    last_until: u64,
    /// Until when no new escrow is granted.
    refused_until: u64,
    /// The round trips that the escrows have saved, minus the messages that their recalls have cost. While it is
    /// negative, no escrow is renewed. Without this, messages would grow with the keys times the holders.
    credit: i64,
}

struct Holder {
    /// When the holder's tokens stop being reserved, unless it renews its lease.
    expires_at: u64,
    /// The holder has confirmed the recall of every key that is recalled until this time or an earlier one.
    confirmed_until: u64,
    /// The recalled keys that have not been sent to the holder yet.
    queued: Vec<u64>,
    recall: RecallState,
}

/// The progress of the one recall that may be in flight to the holder of an escrow.
#[derive(Clone, Copy)]
enum RecallState {
    Idle,
    /// The recall was sent at `sent_at`. It is confirmed once the holder has responded with the sequence number of its
    /// next report, and all its earlier reports have arrived, since they may contain uses of the recalled keys.
    InFlight {
        sent_at: u64,
        until: u64,
        next_sequence: Option<u64>,
    },
    /// The holder has missed a recall, so its lease is not renewed.
    Failed,
}

/// Checks the buckets that one report charges against the tokens that are reserved for the escrows of other proxies.
pub(super) struct Reservations<'a> {
    escrows: &'a mut LimitEscrows,
    /// The escrow of the reporting proxy. No token is reserved for it, because that proxy does not use its escrow for a
    /// bucket that it knows not to be full.
    reporter: Option<HolderId>,
    /// Number of escrows for which a token is reserved.
    others: u64,
    quota: Quota,
    /// How long a holder may take to confirm a recall before requests stop waiting for it.
    timeout: u64,
    now: u64,
}

impl Escrows {
    /// Returns the reservations that apply to a rate limit's report from the process `from`; `None` if the limit has no
    /// escrows. Holders that have not confirmed a recall within `timeout` are ignored.
    pub(super) fn reservations(
        &mut self,
        from: Process,
        report: &RateReport,
        quota: Quota,
        timeout: Duration,
        now: Duration,
    ) -> Option<Reservations<'_>> {
        let escrows = self.0.get_mut(&report.id)?;
        let reporter = HolderId::of(from, report);
        let others = escrows.holders.keys().filter(|id| Some(**id) != reporter).count() as u64;
        Some(Reservations { escrows, reporter, others, quota, timeout: nanos(timeout), now: nanos(now) })
    }

    /// Credits the round trips that the escrow of the process `from` has saved according to a report, or frees the
    /// escrow's tokens if the process no longer holds it.
    pub(super) fn record_report(&mut self, from: Process, report: &RateReport) {
        let (Some(id), Some(escrows)) = (HolderId::of(from, report), self.0.get_mut(&report.id)) else {
            return;
        };
        if report.escrow.is_some_and(|request| !request.is_held) {
            escrows.holders.remove(&id);
        } else if escrows.credit >= 0 {
            let saved = report.keys.iter().filter(|key| key.allowed > 0).count() as i64;
            escrows.credit = (escrows.credit + saved).min(CREDIT_PER_HOLDER * escrows.holders.len() as i64);
        }
    }

    /// Grants or renews the escrow that a report requests, and returns the keys for which the proxy must not use it.
    /// Returns `None` if the report requests no escrow, or if it is refused.
    pub(super) fn grant(
        &mut self,
        from: Process,
        report: &RateReport,
        rates: &Rates,
        now: Duration,
    ) -> Option<Recall> {
        let (id, is_held) = (HolderId::of(from, report)?, report.escrow?.is_held);
        let (expires_at, now) = (nanos(now + ESCROW_LEASE + REPORT_GRACE), nanos(now));
        let escrows = self.0.entry(report.id).or_insert_with(LimitEscrows::new);
        if escrows.credit < 0 {
            if escrows.refused_until <= now {
                escrows.refuse(report, "recalls cost more messages than escrows save", now);
            }
            return None;
        }
        if let Some(holder) = escrows.holders.get_mut(&id).filter(|_| is_held) {
            if holder.is_stalled(nanos(ESCROW_LEASE), now) {
                return None;
            }
            holder.expires_at = expires_at;
            return Some(Recall::default());
        }
        // One token must stay unreserved, or the first request of every key would cause a recall.
        let holders = escrows.holders.keys().filter(|other| **other != id).count() as u64 + 1;
        let unreserved = report.quota.burst.checked_div(report.quota.interval)?.saturating_sub(holders);
        if unreserved == 0 || now < escrows.refused_until {
            return None;
        }
        let near_limit = rates.keys_using_more_than(report.id, unreserved, now)?;
        let keys: Vec<u64> =
            escrows.recalled.keys_in_debt_at(now).chain(near_limit).take(RECALL_KEYS_MAX + 1).collect();
        if keys.len() > RECALL_KEYS_MAX {
            escrows.refuse(report, "too many keys are near the limit", now);
            return None;
        }
        let confirmed_until = escrows.last_until;
        let holder = Holder { expires_at, confirmed_until, queued: Vec::new(), recall: RecallState::Idle };
        escrows.holders.insert(id, holder);
        escrows.credit += CREDIT_PER_HOLDER;
        Some(Recall { keys, duration: recall_time(report.quota).max(confirmed_until.saturating_sub(now)) })
    }

    /// Whether [`Escrows::take_recalls`] would return a recall.
    pub(in crate::limits) fn has_recalls(&self) -> bool {
        self.0.values().flat_map(|escrows| escrows.holders.values()).any(Holder::has_recall)
    }

    /// Returns the recalls to send now. At most one is in flight to each holder, so a slow holder delays no other.
    pub(in crate::limits) fn take_recalls(&mut self, now: Duration) -> Vec<(RecallId, Recall)> {
        let (now, mut recalls) = (nanos(now), Vec::new());
        for escrows in self.0.values_mut() {
            let until = escrows.last_until;
            for (id, holder) in escrows.holders.iter_mut().filter(|(_, holder)| holder.has_recall()) {
                holder.recall = RecallState::InFlight { sent_at: now, until, next_sequence: None };
                escrows.credit -= 1;
                let keys = std::mem::take(&mut holder.queued);
                let recall = Recall { keys, duration: until.saturating_sub(now) };
                recalls.push((RecallId { holder: *id, until }, recall));
            }
        }
        recalls
    }

    /// Records the response to a recall: the sequence number of the holder's next report, or `None` if it failed.
    pub(super) fn record_response(&mut self, recall: RecallId, next_sequence: Option<u64>) {
        let escrows = self.0.get_mut(&recall.holder.limit);
        let Some(holder) = escrows.and_then(|escrows| escrows.holders.get_mut(&recall.holder)) else {
            return;
        };
        // The escrow may have been granted anew since the recall was sent.
        if let RecallState::InFlight { sent_at, until, .. } = holder.recall
            && until == recall.until
        {
            holder.recall = match next_sequence {
                Some(_) => RecallState::InFlight { sent_at, until, next_sequence },
                None => RecallState::Failed,
            };
        }
    }

    /// Confirms the recalls to `process` that waited only for its reports up to the number `sequence`.
    pub(super) fn confirm(&mut self, process: Process, sequence: u64) {
        let holders = self.0.values_mut().flat_map(|escrows| &mut escrows.holders);
        for (_, holder) in holders.filter(|(id, _)| id.process == process) {
            if let RecallState::InFlight { until, next_sequence: Some(next), .. } = holder.recall
                && next <= sequence.saturating_add(1)
            {
                (holder.confirmed_until, holder.recall) = (until, RecallState::Idle);
            }
        }
    }

    /// Removes the escrows whose lease has ended.
    pub(super) fn expire(&mut self, now: Duration) {
        let now = nanos(now);
        self.0.retain(|_, escrows| {
            escrows.holders.retain(|_, holder| now < holder.expires_at);
            !escrows.holders.is_empty() || now < escrows.refused_until
        });
    }
}

impl Reservations<'_> {
    /// Whether a key's bucket, if it is charged so that it is full again at `full_at`, still has a token for every
    /// other proxy that may use its escrow for the key. Recalls the key if that is needed.
    pub(super) fn leaves_enough(&mut self, key: u64, full_at: u64) -> bool {
        let Self { reporter, others, quota, timeout, now, .. } = *self;
        let has_tokens = |tokens: u64, at: u64| {
            full_at.saturating_add(quota.interval.saturating_mul(tokens)) <= at.saturating_add(quota.burst)
        };
        if others == 0 || has_tokens(others, now) {
            return true;
        }
        // The holders use their escrows again when the recall ends, so their tokens must have been refilled by then.
        let current = self.escrows.recalled.full_at(key).filter(|until| has_tokens(others, *until));
        let until = current.unwrap_or_else(|| self.escrows.recall(key, quota, now));
        let unconfirmed = self.escrows.holders.iter().filter(|(id, holder)| {
            Some(**id) != reporter && holder.confirmed_until < until && !holder.is_stalled(timeout, now)
        });
        has_tokens(unconfirmed.count() as u64, now)
    }
}

impl HolderId {
    /// Returns the id of the escrow that a report of the process `from` requests, if it requests one.
    fn of(from: Process, report: &RateReport) -> Option<Self> {
        Some(Self { limit: report.id, process: from, escrow: report.escrow?.id })
    }
}

impl LimitEscrows {
    fn new() -> Self {
        let recalled = Buckets::new(RECALLED_KEYS_MAX);
        Self { holders: BTreeMap::new(), recalled, last_until: 0, refused_until: 0, credit: 0 }
    }

    /// Grants no new escrow for [`REFUSAL_TIME`].
    fn refuse(&mut self, report: &RateReport, reason: &str, now: u64) {
        tracing::info!(app = %report.app, reason, "suspended the escrows of a fleet-wide rate limit");
        self.refused_until = now + nanos(REFUSAL_TIME);
    }

    /// Queues the recall of a key for all holders, and returns the time until which it is recalled.
    fn recall(&mut self, key: u64, quota: Quota, now: u64) -> u64 {
        self.last_until = now.saturating_add(recall_time(quota)).max(self.last_until.saturating_add(1));
        *self.recalled.full_at_mut(key, now) = self.last_until;
        for holder in self.holders.values_mut() {
            if holder.queued.len() < RECALL_KEYS_MAX {
                holder.queued.push(key);
            } else {
                holder.recall = RecallState::Failed;
            }
        }
        self.last_until
    }
}

impl Holder {
    fn has_recall(&self) -> bool {
        matches!(self.recall, RecallState::Idle) && !self.queued.is_empty()
    }

    /// Whether the holder has missed a recall, or has left one unconfirmed for `timeout`.
    fn is_stalled(&self, timeout: u64, now: u64) -> bool {
        match self.recall {
            RecallState::Idle => false,
            RecallState::InFlight { sent_at, .. } => now >= sent_at.saturating_add(timeout),
            RecallState::Failed => true,
        }
    }
}

/// Returns how long a key of a rate limit stays recalled from its escrows, in nanoseconds.
fn recall_time(quota: Quota) -> u64 {
    quota.burst.saturating_mul(2).saturating_add(nanos(RECALL_TIME_MIN))
}
