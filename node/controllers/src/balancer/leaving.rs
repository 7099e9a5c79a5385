//! Decides when a node that stops or drains may leave the load balancers, and when it has left them. Performs no I/O.
//!
//! Each function returns the reasons to wait, for the user. The callers have the deadlines.

use std::{collections::BTreeSet, time::Duration};

use flotilla_raft_store::{Desired, Fleet, NodeId};
use flotilla_spec::AppName;

use super::readiness::{Health, NodeReadiness};
use crate::cluster::observed::{ObservedBalancer, ObservedNode, ObservedState, Route};

/// How long a balancer that cannot be observed may take to use a node that has started.
pub const UNOBSERVED_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of reasons to wait that are listed; the rest are only counted.
const REASONS_SHOWN_MAX: usize = 3;

pub(crate) struct LeavingNode<'a> {
    pub fleet: &'a Fleet,
    pub observed: &'a ObservedState,
    pub node: NodeId,
}

impl LeavingNode<'_> {
    /// Returns why the node should stay in the balancers before it drains. `is_placeable` says whether another node can
    /// be given an app.
    pub(crate) fn drain_blockers(&self, is_placeable: impl Fn(&AppName) -> bool) -> Vec<String> {
        // A draining node accepts until no sessions arrive, so it can wait for an unobserved balancer afterwards.
        self.blockers(is_placeable, |_, _| true)
    }

    /// Returns why the node should stay in the balancers before it stops.
    pub(super) fn stop_blockers(&self) -> Vec<String> {
        let has_replica = |app: &AppName| {
            let mut others = self.others().filter(|other| !self.observed.is_lost(*other));
            others.any(|other| self.fleet.newest_serving_generation(other, app).is_some())
        };
        let report = self.observed.recent_report(self.node);
        let is_polled = report.is_some_and(|report| report.rotation.is_polled);
        let has_clients =
            report.is_some_and(|report| report.connections > 0 || report.load.quiet_for < UNOBSERVED_DELAY);
        let is_observed = |app: &AppName| is_polled || self.balancers_of(app).next().is_some();
        self.blockers(
            |app| (has_clients || is_observed(app)) && has_replica(app),
            |app, other| is_observed(app) || other.live_for >= UNOBSERVED_DELAY,
        )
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
        self.ready_others(app).next().is_some()
    }

    fn blockers(
        &self,
        needs_replacement: impl Fn(&AppName) -> bool,
        has_settled: impl Fn(&AppName, &ObservedNode) -> bool,
    ) -> Vec<String> {
        let is_polled =
            self.observed.recent_report(self.node).is_some_and(|report| report.rotation.is_polled);
        let mut apps = self.apps();
        apps.retain(|app| {
            self.readiness(self.node).of_app(app) == Some(Health::Ready) && needs_replacement(app)
        });
        let mut blockers = Vec::new();
        for app in &apps {
            let is_up = |other: &ObservedNode| {
                (!is_polled || other.rotation.is_polled && !other.rotation.is_rising)
                    && has_settled(app, other)
            };
            if !self.is_served_elsewhere(app) {
                blockers.push(format!("no other node serves `{app}` yet"));
            } else if !self.ready_others(app).any(is_up) {
                blockers.push(format!("no other node of `{app}` is seen to be up in the balancers yet"));
            }
        }
        if blockers.is_empty() && !apps.is_empty() {
            blockers
                .extend(self.balancers().flat_map(|balancer| self.backends_without_replacement(balancer)));
        }
        blockers
    }

    /// Describes the services of a managed balancer in which this node is up, and the others are not yet.
    fn backends_without_replacement(&self, balancer: &ObservedBalancer) -> Vec<String> {
        let Some(routes) = &balancer.routes else { return vec![unknown(balancer)] };
        let waiting = routes.iter().filter(|(_, nodes)| {
            let others: Vec<Route> =
                nodes.iter().filter(|(other, _)| self.stays(**other)).map(|(_, route)| *route).collect();
            nodes.get(&self.node) == Some(&Route::Up) && !others.is_empty() && !others.contains(&Route::Up)
        });
        waiting
            .map(|(service, _)| format!("balancer {} has no other node of `{service}` up yet", balancer.name))
            .collect()
    }

    fn balancers_of<'b>(&'b self, app: &'b AppName) -> impl Iterator<Item = &'b ObservedBalancer> {
        self.observed
            .balancers
            .iter()
            .filter(move |balancer| balancer.apps.is_empty() || balancer.apps.contains(app))
    }

    /// Returns the reports of the other nodes that stay, and are ready for the app on all of its ports.
    fn ready_others<'b>(&'b self, app: &'b AppName) -> impl Iterator<Item = &'b ObservedNode> {
        self.others().filter(|other| self.stays(*other)).filter_map(move |other| {
            let (report, readiness) = (self.observed.recent_report(other)?, self.readiness(other));
            let incomplete = &report.rotation.incomplete_ports;
            let is_complete = incomplete.is_empty()
                || readiness.listeners(app).iter().all(|listener| {
                    super::readiness::ports_of(listener.listen(), listener.port)
                        .all(|port| !incomplete.contains(&port))
                });
            (readiness.of_app(app) == Some(Health::Ready) && is_complete).then_some(report)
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
        NodeReadiness { fleet: self.fleet, node, status: self.observed.recent_report(node).map(Into::into) }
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
