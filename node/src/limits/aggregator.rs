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

use flotilla_proxy::shared_limits::{LeaseReport, Reply};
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

/// How long a node may go without reporting its usage of cluster-wide limits before the node that coordinates those
/// limits treats it as unreachable. Its unused concurrency permits then go to the other nodes, but its fraction of each
/// rate limit stays reserved for it.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long the permits of a fleet-wide concurrency limit stay reserved for a node after it has lost contact with the
/// aggregator, the node that allocates permits. They stay reserved because a node that has only stalled still has its
/// sessions open at the upstream targets. This does not apply to a node that is known to be dead.
const RESERVE_TIME: Duration = Duration::from_secs(10);
/// How long a node grants no additional concurrency permits after it becomes the aggregator, which allocates the
/// permits of cluster-wide limits to all nodes. After a binary upgrade, other nodes cannot connect to a node's old
/// process, so this delay gives that process time to report the permits that it still holds.
const TAKEOVER_DELAY: Duration = Duration::from_millis(250);

/// The state of the cluster-wide rate and concurrency limits on the node that aggregates all nodes' usage.
#[derive(Default)]
pub(super) struct Aggregator {
    pub(super) rates: Rates,
    leases: Leases,
    contacts: BTreeMap<Process, Contact>,
    /// The nodes that have not yet reported their usage of fleet-wide limits to this node, which aggregates the
    /// reports, although a peer can reach them. Each has a deadline for its first report. They count as reachable, and
    /// may still hold concurrency permits from the previous aggregating node.
    expected: BTreeMap<NodeId, Duration>,
    /// When this node, as the aggregator of cluster-wide rate and concurrency limits, last went from receiving no usage
    /// reports to receiving some.
    active_since: Duration,
    /// The proxy processes that have stopped reporting their usage of cluster-wide concurrency limits, each with the
    /// time until which the permits that it was using stay reserved.
    silent: BTreeMap<Process, Duration>,
    /// The current aggregator (the process that sums all nodes' usage of fleet-wide limits), and the concurrency
    /// permits in use on its node. The standby node records this so that it can take over if the aggregator fails.
    pub(super) predecessor: Option<(Process, Vec<LeaseReport>)>,
}

struct Contact {
    reported_at: Duration,
    sequence: u64,
    is_leaving: bool,
}

impl Aggregator {
    /// Adds a node's reported usage of fleet-wide rate and concurrency limits to the totals, and returns the reply to
    /// that node; `None` if the report is outdated, or if the node must first send its full usage rather than only
    /// changes.
    pub(super) fn handle(
        &mut self,
        from: Process,
        report: NodeReport,
        membership: &Membership,
        now: Duration,
    ) -> Option<Reply> {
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
        self.contacts.insert(from, Contact { reported_at: now, sequence, is_leaving });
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
        Some(Reply {
            rates: usage
                .rates
                .iter()
                .map(|rate| self.rates.charge(rate, share(&rate.app), is_full, now))
                .collect(),
            grants: self.leases.update(from, usage.leases, &conditions),
        })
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
    }

    /// Frees the permits of cluster-wide concurrency limits that were being kept for an unresponsive node. Called when
    /// the node refuses connections, which shows that its process is not running.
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

    /// Returns the standby process that the other nodes will select to aggregate the usage of fleet-wide limits if the
    /// current aggregator, on the node `me`, fails.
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
