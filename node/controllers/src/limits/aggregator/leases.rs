//! Tracks how many permits of each fleet-wide concurrency limit each proxy process holds. This record is kept by the
//! aggregator, the node that allocates the permits.
//!
//! A permit is granted only while no other process holds it, so the permits in use never exceed the limit. To move
//! permits from process A to process B, the aggregator first reduces A's allocation (its lease). It increases B's only
//! after A reports that it has returned the permits.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::shared_limits::{Grant, LeaseReport, Share, unleased_permits};
use flotilla_raft_store::NodeId;

use super::allocate::{Claim, allocate};
use crate::limits::{membership::count, message::Process};

/// The record, kept by the node that coordinates fleet-wide concurrency limits, of how many permits of each limit it
/// has allocated to each proxy process.
#[derive(Default)]
pub(super) struct Leases {
    limits: BTreeMap<u64, Limit>,
    /// For each proxy process, the ids of the fleet-wide concurrency limits for which its share of the permits is out
    /// of date. The shares are recomputed when that process next reports its usage.
    outdated: BTreeMap<Process, BTreeSet<u64>>,
    /// The nodes that should report their usage of fleet-wide concurrency limits immediately, so that their permits can
    /// be reallocated to requests that are waiting.
    pub(super) urgent: BTreeSet<NodeId>,
    /// The proxy processes that must report their usage because their share of a fleet-wide concurrency limit has
    /// changed, and whose node has already been notified of this.
    ///
    /// Only one notification is sent until the process reports, because some processes cannot receive any: after a
    /// binary upgrade, the replaced process only drains its connections.
    notified: BTreeSet<Process>,
}

/// The inputs from which the aggregator, the node that coordinates fleet-wide limits, decides how many permits of a
/// concurrency limit to grant to each node. They include which nodes are reachable.
pub(super) struct Conditions<'a> {
    pub(super) now: Duration,
    /// Returns the fraction of an app's nodes that are in contact with the aggregator, the node that coordinates
    /// fleet-wide limits.
    pub(super) share: &'a dyn Fn(&str) -> Share,
    /// Whether the node that allocates the permits of cluster-wide concurrency limits is in contact with a majority of
    /// the nodes. With a majority, it allocates all permits, including the shares of unreachable nodes. Without one, it
    /// allocates only a fraction, in proportion to the number of nodes in contact.
    pub(super) is_majority: bool,
    /// Whether every reachable node has reported how many permits of fleet-wide concurrency limits it holds. Until
    /// then, the node that allocates the permits cannot know that any permit is free.
    pub(super) is_complete: bool,
}

struct Limit {
    app: Arc<str>,
    permits: u32,
    wants_spare: bool,
    holders: BTreeMap<Process, Holder>,
    /// The permits of a cluster-wide concurrency limit that stay reserved for proxy processes which have stopped
    /// reporting their usage, but may still be running and using them.
    reserved: BTreeMap<Process, u32>,
}

struct Holder {
    /// Upper bound on the permits of a cluster-wide concurrency limit that one proxy process is using: the number that
    /// it last reported as held, or the number granted to it if that is larger.
    held: u32,
    claim: Claim,
}

impl Leases {
    /// Records a proxy process's reported use of cluster-wide concurrency limits, and returns the permits that it is
    /// granted from now on.
    pub(super) fn update(
        &mut self,
        from: Process,
        reports: Vec<LeaseReport>,
        conditions: &Conditions<'_>,
    ) -> Vec<Grant> {
        self.notified.remove(&from);
        let mut ids = self.outdated.remove(&from).unwrap_or_default();
        for report in reports {
            ids.insert(report.id);
            self.record(from, report);
        }
        ids.into_iter().filter_map(|id| self.grant(id, from, conditions)).collect()
    }

    /// Releases all permits that a proxy process holds under fleet-wide concurrency limits, and schedules the permits
    /// of the affected limits to be reallocated among the other processes.
    pub(super) fn remove_holder(&mut self, process: Process) {
        let Self { limits, outdated, notified, .. } = self;
        notified.remove(&process);
        outdated.remove(&process);
        limits.retain(|id, limit| {
            if limit.holders.remove(&process).is_some() | limit.reserved.remove(&process).is_some() {
                limit.holders.keys().for_each(|other| _ = outdated.entry(*other).or_default().insert(*id));
            }
            !limit.is_unused()
        });
    }

    /// Returns how many permits of each fleet-wide concurrency limit the given proxy process was using, as of its last
    /// usage report. The count is in the `held` field of each result. Limits with no permits in use are omitted. So are
    /// per-client connection limits: if the process fails, its clients reconnect to another node and need those permits
    /// there.
    pub(super) fn in_use_by(&self, process: Process) -> Vec<LeaseReport> {
        let in_use = |(&id, limit): (&u64, &Limit)| {
            let holder = limit.holders.get(&process).filter(|_| limit.wants_spare)?;
            let held = holder.held.min(holder.claim.demand);
            (held > 0).then(|| LeaseReport {
                id,
                app: limit.app.clone(),
                limit: limit.permits,
                wants_spare: true,
                held,
                demand: held,
            })
        };
        self.limits.iter().filter_map(in_use).collect()
    }

    /// Keeps the permits of fleet-wide concurrency limits that a proxy process last had in use from being granted to
    /// other processes, after that process has stopped reporting its usage. The reservation lasts until
    /// [`Leases::remove_holder`] is called for the process.
    pub(super) fn reserve(&mut self, process: Process, in_use: Vec<LeaseReport>) {
        for report in in_use {
            self.limits
                .entry(report.id)
                .or_insert_with(|| Limit::new(&report))
                .reserved
                .insert(process, report.held);
        }
    }

    fn record(&mut self, from: Process, report: LeaseReport) {
        let LeaseReport { id, limit: permits, held, demand, .. } = report;
        let limit = self.limits.entry(id).or_insert_with(|| Limit::new(&report));
        if permits == 0 {
            limit.holders.remove(&from);
            return;
        }
        // After a rollout, an idle node may still report the limit of the previous version.
        if demand > 0 {
            limit.permits = permits;
        }
        let claim = Claim { demand, granted: held, raised_at: Duration::ZERO };
        let holder = limit.holders.entry(from).or_insert(Holder { held, claim });
        (holder.held, holder.claim.demand) = (held, demand);
    }

    /// Divides the permits of one fleet-wide concurrency limit among the proxy processes. Returns the permits granted
    /// to the process `to`, and schedules an update for the other processes whose share should change.
    fn grant(&mut self, id: u64, to: Process, conditions: &Conditions<'_>) -> Option<Grant> {
        let limit = self.limits.get_mut(&id)?;
        if limit.is_unused() {
            self.limits.remove(&id);
            return None;
        }
        let share = (conditions.share)(&limit.app);
        let capacity = if conditions.is_majority { limit.permits } else { share.of_permits(limit.permits) };
        let capacity = capacity
            .min(limit.reserved.values().fold(limit.permits, |left, held| left.saturating_sub(*held)));
        let claims: Vec<Claim> = limit.holders.values().map(|holder| holder.claim).collect();
        let is_saturated =
            claims.iter().map(|claim| u64::from(claim.demand)).sum::<u64>() > u64::from(capacity);
        let targets = allocate(capacity, &claims, limit.wants_spare, conditions.now);
        let is_contended =
            claims.iter().zip(&targets).any(|(claim, target)| claim.granted < claim.demand.min(*target));
        let total = limit.holders.values().fold(0, |sum: u32, holder| sum.saturating_add(holder.held));
        // A connection cannot wait for an aggregator to take over, so each node may use its share in the meantime.
        let interim = match limit.wants_spare {
            true => count(unleased_permits(limit.permits as usize, share.nodes)),
            false => Share { in_contact: 1, ..share }.of_permits(limit.permits),
        };
        let mut grant = None;
        for ((process, holder), target) in limit.holders.iter_mut().zip(targets) {
            let mut permits = target.min(capacity.saturating_sub(total - holder.held));
            if !conditions.is_complete {
                permits = holder.claim.granted.max(permits.min(interim));
            }
            let is_changed = permits != holder.claim.granted;
            if *process == to {
                if permits > holder.claim.granted {
                    holder.claim.raised_at = conditions.now;
                }
                (holder.claim.granted, holder.held) = (permits, holder.held.max(permits));
                grant = Some(Grant { id, permits, is_saturated });
            } else if is_changed && is_contended && self.notified.insert(*process) {
                self.urgent.insert(process.node);
            }
            if is_changed && *process != to || !conditions.is_complete {
                self.outdated.entry(*process).or_default().insert(id);
            }
        }
        grant
    }
}

impl Limit {
    fn new(report: &LeaseReport) -> Self {
        Self {
            app: report.app.clone(),
            permits: report.limit,
            wants_spare: report.wants_spare,
            holders: BTreeMap::new(),
            reserved: BTreeMap::new(),
        }
    }

    fn is_unused(&self) -> bool {
        self.holders.is_empty() && self.reserved.is_empty()
    }
}
