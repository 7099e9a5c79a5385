//! Decides when a node that stops, drains or gives up an app may leave the load balancers, and when it has left them.
//! Performs no I/O.
//!
//! Each function returns the reasons to wait, for the user. The callers have the deadlines.

use std::{collections::BTreeSet, time::Duration};

use flotilla_raft_store::{Availability, Desired, Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;

use super::{
    groups::{Selection, lists},
    names,
    readiness::{Health, NodeReadiness, has_risen, is_restricted, reported_status},
};
use crate::{
    cluster::{
        eligibility::may_run,
        observed::{ImpairedApps, ObservedBalancer, ObservedNode, ObservedState, Route, app_range},
    },
    withdrawal::served_coverage,
};

/// Maximum number of reasons to wait that are listed; the rest are only counted.
const REASONS_SHOWN_MAX: usize = 3;
/// How long a silent node is taken to serve still. It sends no reports while a reload hands its store over.
const REPORT_GAP_MAX: Duration = Duration::from_secs(10);

pub(crate) struct LeavingNode<'a> {
    pub fleet: &'a Fleet,
    pub observed: &'a ObservedState,
    pub node: NodeId,
}

/// Whether `other` reaches every pool of an app that `one` does, and more.
pub(crate) fn lacks_pool(one: &ObservedNode, other: &ObservedNode, app: &AppName) -> bool {
    let (one, other) = (&one.rotation.impaired, &other.rotation.impaired);
    reaches_as_much(other, one, app) && !reaches_as_much(one, other, app)
}

fn reaches_as_much(one: &ImpairedApps, other: &ImpairedApps, app: &AppName) -> bool {
    let is_shared =
        |pools: &BTreeSet<String>| other.down_pools.get(app).is_some_and(|theirs| pools.is_subset(theirs));
    other.down.contains(app) || !one.down.contains(app) && one.down_pools.get(app).is_none_or(is_shared)
}

/// Whether an app has left a node that could still run it with the same ports, as by rebalancing or scaling down.
pub(crate) fn has_only_moved(fleet: &Fleet, node: NodeId, app: &AppName, generation: GenerationId) -> bool {
    let record = fleet.apps.get(app).filter(|record| !record.deleted);
    record.and_then(|record| fleet.serving_spec(record)).is_some_and(|serving| {
        fleet.traffic(node, app).is_none()
            && !fleet.generation(app, generation).is_ok_and(|own| own.spec.listen != serving.listen)
            && may_run(fleet, serving, node, true)
    })
}

impl LeavingNode<'_> {
    /// Returns why the node should stay in the balancers before it drains. `is_placeable` says whether another node can
    /// be given an app.
    pub(crate) fn drain_blockers(&self, is_placeable: impl Fn(&AppName) -> bool) -> Vec<String> {
        let apps = self.apps().into_iter().filter(|app| is_placeable(app));
        let blocker =
            |app| self.handover_blocker(app, |_| true).or_else(|| self.balancer_without_successor(app));
        let mut blockers: Vec<String> = apps.filter_map(blocker).collect();
        blockers.dedup();
        blockers
    }

    /// A successor is of no use to a registered load balancer that lacks it.
    fn balancer_without_successor(&self, app: &AppName) -> Option<String> {
        let spec = self.fleet.serving_spec(self.fleet.apps.get(app)?)?;
        let mut balancers = self.fleet.balancers.iter().filter(|(_, one)| Selection::of(one).has_app(app));
        balancers.find_map(|(name, balancer)| {
            let is_listed =
                |node| self.fleet.members.get(&node).is_some_and(|member| lists(balancer, member));
            let may_follow =
                |other| is_listed(other) && self.stays(other) && may_run(self.fleet, spec, other, false);
            let can_wait = is_listed(self.node) && self.others().any(may_follow);
            let reason = can_wait.then(|| self.missing_successor(app, is_listed))??;
            Some(format!("behind balancer {name}, {reason}"))
        })
    }

    /// Returns why the node should stay in the balancers before it stops. An app's only replica is handed over first.
    pub(crate) fn stop_blockers(&self) -> Vec<String> {
        self.drain_blockers(|app| {
            let spec = self.fleet.apps.get(app).and_then(|record| self.fleet.serving_spec(record));
            let may_get = |other| spec.is_some_and(|spec| may_run(self.fleet, spec, other, false));
            self.others().filter(|other| !self.observed.is_lost(*other)).any(|other| {
                self.fleet.newest_serving_generation(other, app).is_some()
                    || self.stays(other) && may_get(other)
            })
        })
    }

    /// Returns why the node should keep an app: none of its successors can answer as well, and is up in the balancers.
    pub(crate) fn handover_blocker(
        &self,
        app: &AppName,
        is_successor: impl Fn(NodeId) -> bool,
    ) -> Option<String> {
        self.missing_successor(app, is_successor).or_else(|| {
            self.serving_health(app).filter(|health| *health < Health::Down)?;
            self.balancers_of(app).find_map(|balancer| self.backend_without_replacement(balancer, app))
        })
    }

    /// The part of [`Self::handover_blocker`] that the reports of the nodes decide.
    pub(crate) fn missing_successor(
        &self,
        app: &AppName,
        is_successor: impl Fn(NodeId) -> bool,
    ) -> Option<String> {
        let Some(own) = self.own_report() else {
            let may_serve =
                self.may_reload() && self.fleet.newest_serving_generation(self.node, app).is_some();
            return may_serve.then(|| "it has not reported its apps yet".to_owned());
        };
        let health = self.serving_health(app)?;
        let spec = self.fleet.serving_spec(self.fleet.apps.get(app)?)?;
        let to_match = served_coverage(self.fleet, &own.generations, app);
        let ready = || {
            let others = self.others_with(app, health).filter(|(node, _)| is_successor(*node));
            others
                .map(|(_, other)| other)
                .filter(|other| served_coverage(self.fleet, &other.generations, app) >= to_match)
                .filter(|other| !is_restricted(self.fleet, spec) || !lacks_pool(other, own, app))
        };
        match ready().map(|other| has_risen(other, app)).max() {
            Some(true) => None,
            Some(false) => Some(format!("no other node of `{app}` has been ready for `balancer_delay` yet")),
            None => Some(format!("no other node serves `{app}` yet")),
        }
    }

    /// Returns an app that only this node can answer for, after its drain has taken it out of the balancers.
    pub(crate) fn orphaned_app(&self) -> Option<&AppName> {
        let member = self.fleet.members.get(&self.node)?;
        if !member.is_out_of_rotation() || member.is_releasing_apps() || !self.observed.grace_period_elapsed()
        {
            return None;
        }
        let present = |node: NodeId| self.observed.recent_report(node).filter(|report| !report.stopping);
        let others = self.fleet.members.iter().filter(|(_, member)| !member.is_out_of_rotation());
        let (own, others) =
            (present(self.node)?, Vec::from_iter(others.filter_map(|(node, _)| present(*node))));
        let answers = |node: &ObservedNode, app: &AppName| {
            node.generations.range(app_range(app)).any(|(_, one)| one.percent > 0 && one.can_respond)
        };
        let has_successor = |app| others.iter().any(|other| answers(other, app) && has_risen(other, app));
        self.apps()
            .into_iter()
            .find(|app| !has_successor(*app) && answers(own, app) && self.is_placeable(app))
    }

    /// Whether another member matches the app's placement. It may be down, draining or cordoned, none of which lasts.
    pub(crate) fn is_placeable(&self, app: &AppName) -> bool {
        let Some(record) = self.fleet.apps.get(app).filter(|record| !record.deleted) else { return false };
        self.fleet.members.iter().any(|(other, member)| {
            *other != self.node
                && member.availability != Availability::Left
                && member.matches(&self.fleet.current_spec(record).placement)
        })
    }

    /// Returns what the node is known to serve. A new process reports before it has loaded its apps.
    fn own_report(&self) -> Option<&ObservedNode> {
        let last = || self.observed.reports.get(&self.node).filter(|_| self.may_reload());
        let report = self.observed.recent_report(self.node).or_else(last)?;
        (report.applied_index > 0 || !report.generations.is_empty()).then_some(report)
    }

    fn may_reload(&self) -> bool {
        self.observed.down_for(self.node) < REPORT_GAP_MAX
            && !self.observed.is_lost(self.node)
            && self.observed.reports.get(&self.node).is_none_or(|report| !report.stopping)
    }

    /// Returns what a successor must match. A node without a target still has error pages, and recovers with it.
    fn serving_health(&self, app: &AppName) -> Option<Health> {
        let readiness = self.readiness(self.node);
        let last = self.own_report()?.into();
        NodeReadiness { status: readiness.status.or(Some(last)), ..readiness }
            .of_app(app)
            .filter(|health| *health <= Health::Starting)
            .map(|health| health.min(Health::Down))
    }

    /// Returns why the node may still get new sessions from a managed balancer.
    pub(crate) fn routing_blockers(&self) -> Vec<String> {
        let mut blockers = Vec::new();
        for balancer in self.balancers() {
            let Some(routes) = &balancer.routes else {
                blockers.push(unknown(balancer));
                continue;
            };
            let routed = routes.iter().filter(|(_, nodes)| nodes.contains_key(&self.node));
            blockers.extend(routed.map(|(service, _)| {
                format!("balancer {} still sends it sessions of `{service}`", balancer.name)
            }));
        }
        blockers
    }

    /// Returns the managed balancers that may forward to the node.
    pub(crate) fn balancers(&self) -> impl Iterator<Item = &ObservedBalancer> {
        let has_app = |app: &AppName| self.fleet.assignments_of(self.node, app).next().is_some();
        let is_routed = |balancer: &ObservedBalancer| {
            let mut services = balancer.routes.iter().flat_map(|routes| routes.values());
            services.any(|nodes| nodes.contains_key(&self.node))
        };
        self.observed.balancers.iter().filter(move |balancer| {
            balancer.apps.is_empty() || balancer.apps.iter().any(has_app) || is_routed(balancer)
        })
    }

    /// Returns the apps that the node is assigned to serve.
    pub(crate) fn apps(&self) -> BTreeSet<&AppName> {
        let assignments = self.fleet.assignments.get(&self.node).into_iter().flatten();
        let serving = assignments.filter(|(_, assignment)| assignment.desired == Desired::Serve);
        serving.map(|((app, _), _)| app).collect()
    }

    /// Whether another node that stays serves the app.
    pub(crate) fn is_served_elsewhere(&self, app: &AppName) -> bool {
        self.others_with(app, Health::Outdated).next().is_some()
    }

    /// Describes a backend of the app in a managed balancer in which this node is up, and the others are not yet.
    fn backend_without_replacement(&self, balancer: &ObservedBalancer, app: &AppName) -> Option<String> {
        let Some(routes) = &balancer.routes else { return Some(unknown(balancer)) };
        let is_waiting = |service: &String| {
            let Some(nodes) = routes.get(service) else { return false };
            let mut others = nodes.iter().filter(|(other, _)| self.stays(**other)).peekable();
            nodes.get(&self.node) == Some(&Route::Up)
                && others.peek().is_some()
                && others.all(|(_, route)| *route != Route::Up)
        };
        let listeners = self.readiness(self.node).listeners(app).into_iter();
        let service = listeners.flat_map(|one| names::of_listener(one.spec, one.entry)).find(is_waiting)?;
        Some(format!("balancer {} has no other node of `{service}` up yet", balancer.name))
    }

    fn balancers_of<'b>(&'b self, app: &'b AppName) -> impl Iterator<Item = &'b ObservedBalancer> {
        self.observed
            .balancers
            .iter()
            .filter(move |balancer| balancer.apps.is_empty() || balancer.apps.contains(app))
    }

    /// Returns the other nodes that stay, and serve the app at least as well as `health` on all of its ports.
    fn others_with<'b>(
        &'b self,
        app: &'b AppName,
        health: Health,
    ) -> impl Iterator<Item = (NodeId, &'b ObservedNode)> {
        self.others().filter(|other| self.stays(*other)).filter_map(move |other| {
            let (report, readiness) = (self.observed.recent_report(other)?, self.readiness(other));
            let incomplete = &report.rotation.incomplete_ports;
            let is_complete = incomplete.is_empty()
                || readiness.ports_of_app(app).iter().all(|port| !incomplete.contains(port));
            (readiness.of_app(app)? <= health && is_complete).then_some((other, report))
        })
    }

    fn others(&self) -> impl Iterator<Item = NodeId> {
        let others =
            self.fleet.members.iter().filter(|(node, member)| **node != self.node && member.wants_traffic());
        others.map(|(node, _)| *node)
    }

    fn stays(&self, other: NodeId) -> bool {
        other != self.node
            && self.fleet.members.get(&other).is_some_and(|member| member.wants_traffic())
            && self.observed.recent_report(other).is_some_and(|report| !report.stopping)
    }

    fn readiness(&self, node: NodeId) -> NodeReadiness<'_> {
        NodeReadiness { fleet: self.fleet, node, status: reported_status(self.fleet, self.observed, node) }
    }
}

pub(crate) fn truncate_reasons(mut reasons: Vec<String>) -> Vec<String> {
    let more = reasons.len().saturating_sub(REASONS_SHOWN_MAX);
    reasons.truncate(REASONS_SHOWN_MAX);
    if more > 0 {
        reasons.push(format!("{more} more similar reasons"));
    }
    reasons
}

fn unknown(balancer: &ObservedBalancer) -> String {
    format!("the state of balancer {} is unknown", balancer.name)
}

#[cfg(test)]
mod tests;
