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

use flotilla_proxy::shared_limits::{LeaseReport, PERMIT_LEASE, Reply, Share};
use flotilla_raft_store::NodeId;

use super::{
    membership::Membership,
    message::{NodeReport, Process},
};

mod allocate;
mod leases;
mod rates;

use leases::{Conditions, Leases};
pub(super) use rates::{Forward, Rates};

/// How long a node may go without reporting its usage of cluster-wide limits before the coordinating node treats it as
/// unreachable. The unreachable node's unused concurrency permits are then given to other nodes.
const CONTACT_TIMEOUT: Duration = PERMIT_LEASE.saturating_add(Duration::from_millis(100));
/// How long a node waits for a reply from the aggregator before it selects one again.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(700);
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
    /// The aggregator that this node has last reported to, and until when no permits are granted without its report.
    awaited: Option<(Process, Duration)>,
    /// How many probes in a row have reached fewer than half of the members.
    minority_probes: u32,
    has_reached_majority: bool,
    expired_at: Duration,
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
    pub(super) fn handle(
        &mut self,
        from: Process,
        report: NodeReport,
        membership: &Membership,
        now: Duration,
    ) -> Option<Reply> {
        let NodeReport { sequence, reachable, is_leaving, since_reply, usage } = report;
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
        self.release_reserved(|process, _| process == from);
        // If another process of that node is only draining, it reports by then.
        for (_, until) in self.silent.iter_mut().filter(|(process, _)| process.node == from.node) {
            *until = (*until).min(now + CONTACT_TIMEOUT);
        }
        let previous = self.contacts.insert(from, Contact { reported_at: now, sequence, is_leaving });
        let transit = match previous.filter(|_| reachable.is_none()) {
            Some(previous) => (now - previous.reported_at).saturating_sub(since_reply),
            None => REPLY_TIMEOUT,
        };
        self.awaited.take_if(|(process, until)| self.contacts.contains_key(process) || now >= *until);
        let mut in_contact = self.followers();
        if let Some(reachable) = reachable {
            self.leases.remove_holder(from);
            self.expected.extend(reachable.into_iter().map(|node| (node, now + CONTACT_TIMEOUT)));
        }
        self.expected.retain(|node, _| !in_contact.contains(node));
        in_contact.extend(self.expected.keys());
        let share = |app: &str| membership.share(app, &in_contact);
        let is_in_minority = self.is_in_minority();
        let conditions = Conditions {
            now,
            share: &share,
            is_majority: membership.is_majority(&in_contact),
            is_complete: self.knows_its_side()
                && self.expected.is_empty()
                && self.awaited.is_none()
                && now >= self.active_since + TAKEOVER_DELAY,
        };
        let rates = usage.rates.iter().map(|rate| {
            let mut share = share(&rate.app);
            if !is_in_minority || share.in_contact * 2 >= share.nodes {
                share = Share { in_contact: share.nodes, ..share };
            }
            self.rates.charge(rate, share, transit, now)
        });
        Some(Reply { rates: rates.collect(), grants: self.leases.update(from, usage.leases, &conditions) })
    }

    pub(super) fn record_probe(&mut self, has_reached_majority: bool) {
        self.minority_probes = if has_reached_majority { 0 } else { self.minority_probes.saturating_add(1) };
        self.has_reached_majority |= has_reached_majority;
    }

    /// Whether it is known if this node is in a majority or in a minority.
    pub(super) fn knows_its_side(&self) -> bool {
        self.minority_probes == 0 || self.is_in_minority()
    }

    /// One probe proves nothing, because it also fails if this process has stalled. A new process must first connect.
    fn is_in_minority(&self) -> bool {
        self.minority_probes >= if self.has_reached_majority { 2 } else { 4 }
    }

    /// Records that this node is about to replace `aggregator`, which may still use the permits that it granted itself.
    pub(super) fn await_report_of(&mut self, aggregator: Process, now: Duration) {
        self.awaited = Some((aggregator, now + CONTACT_TIMEOUT));
    }

    /// Removes stale state of cluster-wide limits: nodes that have stopped reporting, the concurrency permits leased to
    /// them, and rate limits whose buckets are all fully replenished.
    pub(super) fn expire(&mut self, now: Duration) {
        // This runs more often unless the process has stalled, and the others may then have another aggregator.
        let has_stalled = now > std::mem::replace(&mut self.expired_at, now) + REPLY_TIMEOUT;
        let is_lost = |contact: &Contact| has_stalled || now >= contact.reported_at + CONTACT_TIMEOUT;
        while let Some((&process, _)) = self.contacts.iter().find(|(_, contact)| is_lost(contact)) {
            let in_use = self.leases.in_use_by(process);
            self.contacts.remove(&process);
            self.leases.remove_holder(process);
            self.reserve(process, in_use, now);
        }
        self.release_reserved(|_, until| now >= until);
        self.expected.retain(|_, until| now < *until);
        self.rates.expire(now);
    }

    /// Releases the permits of cluster-wide concurrency limits that were still reserved for an unresponsive node.
    /// Called when that node refuses connections, which shows that its process has exited and uses no permits.
    pub(super) fn mark_dead(&mut self, node: NodeId) {
        self.predecessor.take_if(|(process, _)| process.node == node);
        self.awaited.take_if(|(process, _)| process.node == node);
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
