//! Tracks the tokens of fleet-wide rate limits that the aggregator (the node that coordinates these limits) reserves
//! for busy proxies. Performs no I/O. Times are in nanoseconds.
//!
//! A proxy that holds an *escrow* may take one token from each bucket of a limit without contacting the aggregator. The
//! aggregator therefore allows a request only if the request's bucket keeps one token for every other escrow holder. If
//! too few tokens remain, the aggregator *recalls* the bucket's key: each holder stops using its escrow for that key
//! for a while, and responds with the number of tokens that it has used.

use std::{collections::BTreeMap, time::Duration};

use flotilla_proxy::shared_limits::{Buckets, ESCROW_LEASE, Quota, RECALLED_KEYS_MAX, RateReport, Recall};

use super::rates::{Rates, nanos};
use crate::limits::message::Process;

/// How long the tokens of a fleet-wide rate limit that were leased to a proxy stay reserved after the lease ends. This
/// gives the proxy time to report which tokens it used.
const REPORT_GRACE: Duration = Duration::from_millis(500);
/// Minimum duration of a recall. A recall temporarily forbids proxies to use the tokens of a fleet-wide rate limit that
/// are reserved for them, for a key that is near its limit. The full duration is this value plus twice the refill time
/// of the key's bucket. If the key is still near its limit when the recall ends, it is recalled again.
const RECALL_TIME_MIN: Duration = Duration::from_secs(10);
/// Maximum number of rate limit keys, such as client addresses, in one recall message.
///
/// An escrow lets a proxy take tokens of a fleet-wide rate limit without contacting the aggregator (the node that sums
/// all usage). A recall message suspends the escrow for the keys that are near the limit. If more keys than this are
/// near the limit, the escrow is not granted or renewed. The proxy must then wait for the aggregator's decision on
/// every request.
const RECALL_KEYS_MAX: usize = 8192;
/// How long token reservations stay disabled for a fleet-wide rate limit after they have proved inefficient.
///
/// With a reservation (escrow), a proxy may take one token from each key's bucket without a round trip to the node that
/// keeps the buckets. That node must revoke the reservation for every key that gets near its limit. Reservations are
/// inefficient if there are too many such keys, or if revoking costs more messages than the reservations save.
const REFUSAL_TIME: Duration = Duration::from_secs(60);
/// Per-proxy message budget for revoking token leases of a fleet-wide rate limit.
///
/// Leases save round trips to the coordinating node, but revoking them costs messages. The cost may exceed the savings
/// by this many messages per proxy, and accumulated savings are capped at that number too.
const CREDIT_PER_HOLDER: i64 = 32;

/// Identifies one proxy's escrow: its lease on one token of each bucket of a fleet-wide rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::limits) struct HolderId {
    /// The id of the rate limit.
    pub(in crate::limits) limit: u64,
    pub(in crate::limits) process: Process,
    /// Identifies the escrow, a proxy's lease on one reserved token of each bucket of a fleet-wide rate limit. The id
    /// is unique only within that proxy's process.
    pub(in crate::limits) escrow: u64,
}

/// Identifies a recall, so that the response can be matched with it. A recall is a message that makes a proxy stop
/// using its escrow (reserved tokens of a fleet-wide rate limit) for certain keys, and report the tokens that it has
/// used.
#[derive(Clone, Copy, Debug)]
pub(in crate::limits) struct RecallId {
    pub(in crate::limits) holder: HolderId,
    /// The time at which a recall has expired for all of its rate limit keys. A recall is a message that temporarily
    /// forbids a proxy to use the tokens reserved for it, for keys (such as client addresses) that are near the limit.
    until: u64,
}

/// The escrows granted by the node that aggregates fleet-wide rate limits, by rate limit id. An escrow lets a proxy
/// take one token from each bucket of a limit without a round trip to that node.
#[derive(Default)]
pub(in crate::limits) struct Escrows(BTreeMap<u64, LimitEscrows>);

/// The escrows of one fleet-wide rate limit, and its recalled keys.
///
/// An escrow reserves one token of every bucket for a proxy, which may use it without contacting another node. A key,
/// such as a client address, is recalled when it nears the limit: proxies must then stop using their escrows for it.
struct LimitEscrows {
    holders: BTreeMap<HolderId, Holder>,
    /// The rate limit keys that are near their limit, each with the time until which proxies must not use reserved
    /// tokens for it. Normally, a proxy may take one reserved token per key without contacting this node. If a key is
    /// evicted from this table, its reservations are revoked again when needed.
    recalled: Buckets,
    /// When the newest recall of a fleet-wide rate limit expires. A recall temporarily stops proxies from using their
    /// reserved tokens for one key, such as a client address.
    ///
    /// Every recall expires later than the previous one, so proxies also use the expiry times as sequence numbers to
    /// acknowledge recalls.
    last_until: u64,
    /// The time until which no proxy is granted a new escrow for this fleet-wide rate limit. An escrow is one reserved
    /// token per bucket, which the proxy may use without a round trip to this node.
    refused_until: u64,
    /// The net number of messages that a fleet-wide rate limit's escrows have saved. An escrow lets a proxy take one
    /// token of each bucket without contacting the coordinating node. It saves those round trips, but costs messages
    /// when its tokens must be taken back.
    ///
    /// No escrow is renewed while this number is negative. Otherwise the number of messages could grow with the number
    /// of rate limit keys times the number of escrow holders.
    credit: i64,
}

struct Holder {
    /// When a proxy's escrow expires unless the proxy renews it. An escrow is a lease on tokens of a fleet-wide rate
    /// limit that are reserved for that proxy.
    expires_at: u64,
    /// The proxy has confirmed all recalls that expire at or before this time. A recall makes a proxy temporarily stop
    /// using the tokens reserved for it under one rate limit key.
    confirmed_until: u64,
    /// The keys of a fleet-wide rate limit, such as client addresses, that are close to the limit and are queued for
    /// the next recall message to this proxy. That message makes the proxy stop using the tokens reserved for it under
    /// these keys.
    queued: Vec<u64>,
    recall: RecallState,
}

/// The progress of a recall: a message that makes a proxy stop using the tokens of a fleet-wide rate limit that are
/// reserved for it, for keys that are close to the limit. At most one recall is in flight per reservation.
#[derive(Clone, Copy)]
enum RecallState {
    Idle,
    /// A recall was sent to a proxy at `sent_at` and is not confirmed yet. A recall makes the proxy stop using its
    /// reserved rate limit tokens for certain keys. The proxy responds with the sequence number of its next usage
    /// report. Reports with lower numbers may still record uses of those tokens, so the recall is confirmed only when
    /// all of them have arrived.
    InFlight {
        sent_at: u64,
        until: u64,
        next_sequence: Option<u64>,
    },
    /// The proxy has missed a recall: a request to stop using its reserved tokens of a fleet-wide rate limit for
    /// certain keys. Its reservation (escrow) is therefore not renewed.
    Failed,
}

/// Keeps reserved tokens available while one proxy's reported usage is deducted from the token buckets of a fleet-wide
/// rate limit. Each bucket must retain one token for every other proxy that holds an escrow: a lease to use one token
/// per bucket without a round trip.
pub(super) struct Reservations<'a> {
    escrows: &'a mut LimitEscrows,
    /// The proxy whose rate limit usage report is being processed, if tokens are reserved for it. It spends a reserved
    /// token only on a key's first request, so none is kept for the keys that it has just reported as used.
    reporter: Option<HolderId>,
    /// Number of tokens to keep unused in each bucket of a fleet-wide rate limit while one proxy's usage report is
    /// processed. One token is kept for each other proxy that holds an escrow, that is, a reserved token that it may
    /// use without a round trip.
    others: u64,
    quota: Quota,
    /// How long a proxy may take to confirm that it has stopped using the tokens reserved for it under one key of a
    /// fleet-wide rate limit. After this time, requests for that key are allowed or rejected without the confirmation.
    timeout: u64,
    now: u64,
}

impl Escrows {
    /// Returns the tokens of a fleet-wide rate limit that are reserved for proxies to use locally; `None` if none are
    /// reserved. They must be taken into account when allowing or rejecting the requests in `report`, the usage report
    /// of the process `from`. A proxy's reservation is ignored if the proxy has not confirmed its revocation within
    /// `timeout`.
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

    /// Updates the escrows of the proxy process `from`, based on its usage report. An escrow reserves tokens of a
    /// fleet-wide rate limit, which the proxy may use without a round trip. If the proxy has released its escrow, the
    /// tokens are freed. Otherwise the round trips that the escrow avoided are added to a running total of saved
    /// messages, which determines whether escrows are renewed.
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

    /// Grants or renews the token reservation (escrow) that a proxy requests in its usage report for a fleet-wide rate
    /// limit. With a reservation, the proxy may take one token from each key's bucket without contacting this node.
    ///
    /// Returns the rate limit keys that are excluded from the reservation; `None` if no reservation was requested or it
    /// is refused.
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

    /// Whether [`Escrows::take_recalls`] has a recall message to send. A recall makes a proxy stop using the rate limit
    /// tokens reserved for it, for keys that are close to a fleet-wide limit.
    pub(in crate::limits) fn has_recalls(&self) -> bool {
        self.0.values().flat_map(|escrows| escrows.holders.values()).any(Holder::has_recall)
    }

    /// Returns the recall messages to send now. A recall makes a proxy stop using the rate limit tokens that are
    /// reserved for it, for keys that are close to a fleet-wide limit.
    ///
    /// Recalls are tracked separately for each proxy's reservation, with at most one in flight, so a slow proxy does
    /// not delay the others.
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

    /// Records a proxy's response to a recall, which requests that it stop using its reserved tokens for some keys of a
    /// fleet-wide rate limit. `next_sequence` is the sequence number of that proxy's next usage report; `None` if the
    /// recall failed.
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

    /// Records that the rate limit usage reports of the proxy `process` have arrived up to number `sequence`, and
    /// completes any recall that was waiting only for those reports.
    ///
    /// A recall is a message that makes a proxy stop using its reserved tokens for certain rate limit keys. Reports
    /// that the proxy sent before it received the recall may still record uses of those tokens, so the recall is
    /// complete only when these reports have arrived.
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

    /// Removes the expired token leases (escrows) of all fleet-wide rate limits. Such a lease lets a proxy take one
    /// token from each of a limit's buckets without contacting the node that counts usage.
    pub(super) fn expire(&mut self, now: Duration) {
        let now = nanos(now);
        self.0.retain(|_, escrows| {
            escrows.holders.retain(|_, holder| now < holder.expires_at);
            !escrows.holders.is_empty() || now < escrows.refused_until
        });
    }
}

impl Reservations<'_> {
    /// Whether a key's token bucket would still have one token for each other proxy with a reservation (escrow) after a
    /// request is allowed. A reservation lets a proxy take one token without contacting this node. `full_at` is the
    /// time at which the bucket would be full again.
    ///
    /// If too few tokens would remain, this revokes the reservations for the key.
    pub(super) fn leaves_enough(&mut self, key: u64, full_at: u64) -> bool {
        let Self { reporter, others, quota, timeout, now, .. } = *self;
        let has_tokens = |tokens: u64, at: u64| {
            full_at.saturating_add(quota.interval.saturating_mul(tokens)) <= at.saturating_add(quota.burst)
        };
        let in_transit = u64::from(self.may_have_token_in_transit(key));
        if others == 0 || has_tokens(others, now) {
            return in_transit == 0 || has_tokens(others + in_transit, now);
        }
        // The holders use their escrows again when the recall ends, so their tokens must have been refilled by then.
        let current = self.escrows.recalled.full_at(key).filter(|until| has_tokens(others, *until));
        let until = current.unwrap_or_else(|| self.escrows.recall(key, quota, now));
        let unconfirmed = self.escrows.holders.iter().filter(|(id, holder)| {
            Some(**id) != reporter && holder.confirmed_until < until && !holder.is_stalled(timeout, now)
        });
        has_tokens(unconfirmed.count() as u64 + in_transit, now)
    }

    /// Whether a proxy's usage report may omit a reserved token that it spent on the rate limit key `key`. The proxy
    /// reports such a token when it acknowledges that its reservation was revoked, and that acknowledgement may arrive
    /// after the usage report.
    fn may_have_token_in_transit(&mut self, key: u64) -> bool {
        let recalled_until = self.escrows.recalled.full_at(key);
        self.reporter.and_then(|id| self.escrows.holders.get(&id)).is_some_and(|holder| {
            matches!(holder.recall, RecallState::InFlight { next_sequence: None, .. })
                && !holder.is_stalled(self.timeout, self.now)
                && recalled_until.is_some_and(|until| holder.confirmed_until < until)
        })
    }
}

impl HolderId {
    /// Returns the id of the token lease (escrow) that the proxy process `from` requests in its usage report for a
    /// fleet-wide rate limit; `None` if it requests none. The lease lets the proxy use reserved tokens without
    /// contacting another node.
    fn of(from: Process, report: &RateReport) -> Option<Self> {
        Some(Self { limit: report.id, process: from, escrow: report.escrow?.id })
    }
}

impl LimitEscrows {
    fn new() -> Self {
        let recalled = Buckets::new(RECALLED_KEYS_MAX);
        Self { holders: BTreeMap::new(), recalled, last_until: 0, refused_until: 0, credit: 0 }
    }

    /// Stops granting token reservations (escrows) for this fleet-wide rate limit for [`REFUSAL_TIME`], and logs
    /// `reason`. A reservation lets a proxy take one token from each bucket without contacting the node that
    /// coordinates the limit.
    fn refuse(&mut self, report: &RateReport, reason: &str, now: u64) {
        tracing::info!(app = %report.app, reason, "suspended the escrows of a fleet-wide rate limit");
        self.refused_until = now + nanos(REFUSAL_TIME);
    }

    /// Queues a notice for each proxy that holds reserved tokens of this fleet-wide rate limit (an escrow). The notice,
    /// a recall, makes the proxy stop using those tokens for the rate limit key `key`. Returns the time at which the
    /// recall expires.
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

    /// Whether this proxy has failed to confirm a recall: the request either failed, or has been unconfirmed for
    /// `timeout`. A recall requests that the proxy stop using the tokens of a fleet-wide rate limit that are reserved
    /// for it, for certain keys.
    fn is_stalled(&self, timeout: u64, now: u64) -> bool {
        match self.recall {
            RecallState::Idle => false,
            RecallState::InFlight { sent_at, .. } => now >= sent_at.saturating_add(timeout),
            RecallState::Failed => true,
        }
    }
}

/// Returns how long proxies must not use their reserved tokens for a rate limit key that has come near its limit, in
/// nanoseconds. Normally, a proxy may take one reserved token per key without contacting the node that keeps the token
/// buckets.
fn recall_time(quota: Quota) -> u64 {
    quota.burst.saturating_mul(2).saturating_add(nanos(RECALL_TIME_MIN))
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::shared_limits::EscrowRequest;
    use flotilla_raft_store::NodeId;

    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const QUOTA: Quota = Quota { interval: SECOND, burst: 10 * SECOND };

    fn report(escrow: Option<EscrowRequest>) -> RateReport {
        let (app, keys) = ("web".into(), Vec::new());
        RateReport { id: 1, app, quota: QUOTA, max_keys: 100, keys, escrow, was_lowered: false }
    }

    #[test]
    fn a_holders_report_does_not_take_the_last_token_before_its_recall_response_has_arrived() {
        let [holder, other] = [1, 2].map(|node| Process { node: NodeId(node), incarnation: 1 });
        let (mut escrows, now) = (Escrows::default(), Duration::ZERO);
        let held = report(Some(EscrowRequest { id: 1, is_held: true }));
        assert!(escrows.grant(holder, &held, &Rates::default(), now).is_some());
        let may_take_last_token = |escrows: &mut Escrows, from, report: &RateReport| {
            let reservations = escrows.reservations(from, report, QUOTA, Duration::from_secs(1), now);
            reservations.unwrap().leaves_enough(7, QUOTA.burst)
        };
        assert!(!may_take_last_token(&mut escrows, other, &report(None)));
        let (recall, _) = escrows.take_recalls(now).remove(0);
        assert!(!may_take_last_token(&mut escrows, holder, &held));
        escrows.record_response(recall, Some(5));
        assert!(may_take_last_token(&mut escrows, holder, &held));
    }
}
