//! The aggregator of fleet-wide rate and concurrency limits: sums the usage that nodes report, and replies to each
//! report. Performs no I/O.
//!
//! Every node runs an aggregator, which replies to any node that reports to it. Times are durations since the node
//! started.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_proxy::shared_limits::{LeaseReport, RateReply, RateReport, Reply, Share};
use flotilla_raft_store::NodeId;

use super::{
    membership::Membership,
    message::{NodeReport, Process, RecallResponse},
};

mod allocate;
mod escrows;
mod leases;
mod rates;

use escrows::{Escrows, RecallId};
use leases::{Conditions, Leases};
pub(super) use rates::{Forward, Rates};

/// How long a node may go without reporting its usage of cluster-wide limits before the coordinating node treats it as
/// unreachable. The unreachable node's unused concurrency permits are then given to other nodes. Its share of each rate
/// limit is not redistributed.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the permits of a fleet-wide concurrency limit stay reserved for a node after it has lost contact with the
/// aggregator, the node that allocates permits. They stay reserved because a node that has only stalled still has its
/// sessions open at the upstream targets. This does not apply to a node that is known to be dead.
const RESERVE_TIME: Duration = Duration::from_secs(10);
/// How long a node grants no additional permits of fleet-wide concurrency limits after it has become the node that
/// allocates them. The delay gives all current permit holders time to report. In particular, a node's old process may
/// still hold permits while it drains after a binary upgrade. Other nodes cannot connect to that process, so they must
/// wait for its report.
const TAKEOVER_DELAY: Duration = Duration::from_millis(250);

/// The state of the cluster-wide rate and concurrency limits on the node that aggregates all nodes' usage.
#[derive(Default)]
pub(super) struct Aggregator {
    pub(super) rates: Rates,
    pub(super) escrows: Escrows,
    leases: Leases,
    contacts: BTreeMap<Process, Contact>,
    /// The nodes whose first usage report this node still awaits in its role as the aggregator of fleet-wide limits,
    /// each with a deadline for that report. They count as reachable because another node can reach them. They may
    /// still hold concurrency permits that the previous aggregator granted.
    expected: BTreeMap<NodeId, Duration>,
    /// When this node's current period as the aggregator of cluster-wide rate and concurrency limits began: the time of
    /// the first usage report after a period without any.
    active_since: Duration,
    /// The proxy processes that have stopped reporting their usage of cluster-wide concurrency limits, each with the
    /// time until which the permits that it was using stay reserved.
    silent: BTreeMap<Process, Duration>,
    /// On the standby node for fleet-wide limits: the process that currently sums all nodes' usage of those limits (the
    /// aggregator), and the concurrency permits in use on the aggregator's own node. The standby needs this to take
    /// over if the aggregator fails.
    pub(super) predecessor: Option<(Process, Vec<LeaseReport>)>,
}

/// A reply under construction to a node's usage report for fleet-wide limits. It may still lack the allow or reject
/// decision for some rate-limited requests. Those decisions wait until other proxies have reported how many of the
/// tokens reserved for them they have used.
pub(super) struct DraftReply {
    /// The reply to a node's rate limit usage report, as built so far. Requests whose decision is still pending appear
    /// in it as rejected.
    pub(super) reply: Reply,
    from: Process,
    deferred: Vec<Deferred>,
}

/// The requests in a node's usage report for one fleet-wide rate limit that cannot be allowed or rejected yet. The
/// decision waits until other proxies have given up the tokens reserved for them, and have reported how many they used.
struct Deferred {
    /// The index of this fleet-wide rate limit among those listed in the usage report that a node has sent.
    rate_index: usize,
    /// For each request whose rate limit decision has been deferred, its index in the proxy's usage report. The
    /// decision is later stored at the same index in the reply to that report.
    key_indexes: Vec<usize>,
    /// The undecided part of a proxy's usage report for a fleet-wide rate limit. It lists the waiting requests that can
    /// be allowed or rejected only after other proxies have given back the tokens reserved for them.
    report: RateReport,
}

impl DraftReply {
    /// Whether this reply to a proxy's usage report is ready to be sent: every request in the report that waits for a
    /// fleet-wide rate limit has been allowed or rejected.
    pub(super) fn is_complete(&self) -> bool {
        self.deferred.is_empty()
    }
}

struct Contact {
    reported_at: Duration,
    sequence: u64,
    is_leaving: bool,
}

impl Aggregator {
    /// Adds a node's reported usage of fleet-wide rate and concurrency limits to the totals, and returns the reply to
    /// that node. Returns `None` if the report is outdated, or if the node must first send its full usage rather than
    /// only changes.
    ///
    /// The report may ask whether a request is allowed. If that needs tokens that are reserved for other proxies, the
    /// tokens must first be taken back (recalled). The decision then waits for the recall, for at most
    /// `recall_timeout`, and [`Aggregator::decide_deferred`] completes the reply.
    pub(super) fn handle(
        &mut self,
        from: Process,
        report: NodeReport,
        membership: &Membership,
        recall_timeout: Duration,
        now: Duration,
    ) -> Option<DraftReply> {
        let NodeReport { sequence, reachable, is_leaving, usage } = report;
        self.expire(now);
        if self.contacts.get(&from).map_or(reachable.is_none(), |contact| sequence <= contact.sequence) {
            return None;
        }
        if self.contacts.is_empty() {
            self.active_since = now;
            if let Some((process, in_use)) = self.predecessor.take() {
                self.reserve(process, in_use, now);
            }
        }
        self.release_reserved(|process, _| process.node == from.node);
        let is_known =
            self.contacts.insert(from, Contact { reported_at: now, sequence, is_leaving }).is_some();
        let mut in_contact = self.followers();
        let is_full = reachable.is_some();
        if let Some(reachable) = reachable {
            self.leases.remove_holder(from);
            self.expected.extend(reachable.into_iter().map(|node| (node, now + CONTACT_TIMEOUT)));
        }
        self.expected.retain(|node, _| !in_contact.contains(node));
        in_contact.extend(self.expected.keys());
        let share = |app: &str| membership.share(app, &in_contact);
        let conditions = Conditions {
            now,
            share: &share,
            is_majority: membership.is_majority(&in_contact),
            is_complete: self.expected.is_empty() && now >= self.active_since + TAKEOVER_DELAY,
        };
        let (mut rates, mut deferred) = (Vec::new(), Vec::new());
        for (rate_index, rate) in usage.rates.iter().enumerate() {
            let (mut reply, key_indexes) =
                self.charge(from, rate, share(&rate.app), is_full, recall_timeout, now);
            // A known process sends a full report after it has missed a reply, and then repeats its requests.
            if is_full && is_known {
                self.rates.mark_overcharged(rate, &mut reply, now);
            }
            self.escrows.record_report(from, rate);
            // A recall cannot reach a process that is leaving, and the reserved tokens assume complete buckets that are
            // charged at the full rate.
            if conditions.is_complete && !is_leaving && !reply.is_reduced {
                reply.escrow = self.escrows.grant(from, rate, &self.rates, now);
            }
            rates.push(reply);
            if !key_indexes.is_empty() {
                let keys = key_indexes.iter().map(|index| rate.keys[*index]).collect();
                let report = RateReport { keys, app: rate.app.clone(), ..*rate };
                deferred.push(Deferred { rate_index, key_indexes, report });
            }
        }
        self.escrows.confirm(from, sequence);
        let reply = Reply { rates, grants: self.leases.update(from, usage.leases, &conditions) };
        Some(DraftReply { reply, from, deferred })
    }

    /// Allows or rejects the requests in `draft`, a reply to a proxy's usage report, whose rate limit decision was
    /// deferred. A decision is deferred while other proxies have yet to give up the tokens reserved for them and to
    /// report how many they used.
    ///
    /// A request stays deferred until those proxies have had `recall_timeout` to respond. With a timeout of zero, all
    /// requests are decided from the usage known so far.
    pub(super) fn decide_deferred(
        &mut self,
        draft: &mut DraftReply,
        recall_timeout: Duration,
        now: Duration,
    ) {
        let DraftReply { reply, from, deferred } = draft;
        deferred.retain_mut(|Deferred { rate_index, key_indexes, report }| {
            let rate = &mut reply.rates[*rate_index];
            let (decided, remaining) = self.charge(*from, report, rate.share, false, recall_timeout, now);
            key_indexes.iter().zip(decided.keys).for_each(|(index, key)| rate.keys[*index] = key);
            *key_indexes = remaining.iter().map(|index| key_indexes[*index]).collect();
            report.keys = remaining.iter().map(|index| report.keys[*index]).collect();
            !remaining.is_empty()
        });
    }

    /// Processes a proxy's response to a recall; `response` is `None` if the recall failed. A recall requests that the
    /// proxy stop using its reserved tokens for some keys of a fleet-wide rate limit, and that it report the tokens
    /// that it has already used.
    pub(super) fn finish_recall(
        &mut self,
        recall: RecallId,
        response: Option<RecallResponse>,
        membership: &Membership,
        now: Duration,
    ) {
        let from = recall.holder.process;
        self.escrows.record_response(recall, response.as_ref().map(|response| response.next_sequence));
        if let Some(usage) = response.and_then(|response| response.usage) {
            let in_contact = self.followers().into_iter().chain(self.expected.keys().copied()).collect();
            self.charge(from, &usage, membership.share(&usage.app, &in_contact), false, Duration::ZERO, now);
        }
        if let Some(contact) = self.contacts.get(&from) {
            self.escrows.confirm(from, contact.sequence);
        }
    }

    /// Deducts the requests in a proxy's usage report from the token buckets of one fleet-wide rate limit. If a key
    /// needs tokens that are reserved for other proxies, starts to revoke (recall) those reservations.
    ///
    /// Returns the reply to the report, and the indexes of the requests that cannot be allowed or rejected until the
    /// other proxies have confirmed the revocation. No request is deferred if `recall_timeout` is zero.
    fn charge(
        &mut self,
        from: Process,
        report: &RateReport,
        share: Share,
        is_first_report: bool,
        recall_timeout: Duration,
        now: Duration,
    ) -> (RateReply, Vec<usize>) {
        let quota = share.of_quota(report.quota);
        let mut reservations = self.escrows.reservations(from, report, quota, recall_timeout, now);
        let mut deferred = Vec::new();
        let reply = self.rates.charge(report, share, is_first_report, now, |index, full_at| {
            let key = &report.keys[index];
            let leaves_enough =
                reservations.as_mut().is_none_or(|reserved| reserved.leaves_enough(key.key, full_at));
            let must_wait = !leaves_enough && key.allowed == 0 && !recall_timeout.is_zero();
            if must_wait {
                deferred.push(index);
            }
            !must_wait
        });
        (reply, deferred)
    }

    /// Removes stale state of cluster-wide limits: nodes that have stopped reporting, the concurrency permits leased to
    /// them, and rate limits whose buckets are all fully replenished.
    pub(super) fn expire(&mut self, now: Duration) {
        let is_lost = |contact: &Contact| now >= contact.reported_at + CONTACT_TIMEOUT;
        while let Some((&process, contact)) = self.contacts.iter().find(|(_, contact)| is_lost(contact)) {
            let in_use = if contact.is_leaving { Vec::new() } else { self.leases.in_use_by(process) };
            self.contacts.remove(&process);
            self.leases.remove_holder(process);
            self.reserve(process, in_use, now);
        }
        self.release_reserved(|_, until| now >= until);
        self.expected.retain(|_, until| now < *until);
        self.rates.expire(now);
        self.escrows.expire(now);
    }

    /// Releases the permits of cluster-wide concurrency limits that were still reserved for an unresponsive node.
    /// Called when that node refuses connections, which shows that its process has exited and uses no permits.
    pub(super) fn mark_dead(&mut self, node: NodeId) {
        self.predecessor.take_if(|(process, _)| process.node == node);
        self.release_reserved(|process, _| process.node == node);
    }

    /// Returns the permits of fleet-wide concurrency limits that the proxy process `process` was using, according to
    /// its last usage report.
    pub(super) fn in_use_by(&self, process: Process) -> Vec<LeaseReport> {
        self.leases.in_use_by(process)
    }

    fn reserve(&mut self, process: Process, in_use: Vec<LeaseReport>, now: Duration) {
        self.leases.reserve(process, in_use);
        self.silent.insert(process, now + RESERVE_TIME);
    }

    fn release_reserved(&mut self, should_release: impl Fn(Process, Duration) -> bool) {
        let Self { silent, leases, .. } = self;
        silent.retain(|process, until| {
            let is_released = should_release(*process, *until);
            if is_released {
                leases.remove_holder(*process);
            }
            !is_released
        });
    }

    /// Returns the nodes that currently send their usage of fleet-wide limits to this node, which aggregates it.
    pub(super) fn followers(&self) -> BTreeSet<NodeId> {
        self.contacts.keys().map(|process| process.node).collect()
    }

    /// Returns the standby for the aggregator, the process that sums all nodes' usage of fleet-wide limits. The standby
    /// is the process that the other nodes will select if the current aggregator, on the node `me`, fails.
    pub(super) fn standby(&self, me: NodeId) -> Option<Process> {
        let eligible =
            self.contacts.iter().filter(|(process, contact)| process.node != me && !contact.is_leaving);
        // After a crash, the earlier process of a node stays listed until it times out.
        eligible
            .min_by_key(|(process, contact)| (process.node, Reverse(contact.reported_at)))
            .map(|(process, _)| *process)
    }

    /// Takes the set of nodes that should report their usage of cluster-wide concurrency limits immediately, because
    /// requests are waiting for permits to be redistributed among the nodes.
    pub(super) fn take_urgent(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.leases.urgent)
    }

    pub(super) fn has_urgent(&self) -> bool {
        !self.leases.urgent.is_empty()
    }
}
