//! Advances node drains from phase to phase, and reports what each drain is waiting for.
//!
//! In the first half of the drain timeout, external load balancers move the node's traffic to other nodes. The second
//! half is for open sessions to finish. The traffic counts as moved only once every configured balancer is observed to
//! send none to the node or, without a balancer, once the node is idle. The node keeps serving until the drain has
//! finished.

use std::{collections::BTreeSet, time::Duration};

use flotilla_raft_store::{Desired, Drain, DrainPhase, Fleet, NodeId, Timestamp, Transition};
use flotilla_spec::AppName;

use super::{Plan, waiting::ceil_seconds};
use crate::{
    cluster::observed::{BalancerDrainStatus, ObservedState, Readiness},
    coordinator::placement,
};

/// Maximum number of reasons listed for why a node's drain has not finished; the rest are only counted.
const REASONS_SHOWN_MAX: usize = 3;

enum DrainAction {
    Advance(DrainPhase, String),
    Wait(Vec<String>),
}

struct DrainingNode<'a> {
    fleet: &'a Fleet,
    observed: &'a ObservedState,
    now: Timestamp,
    node: NodeId,
    drain: Drain,
}

pub(super) fn plan_drains(fleet: &Fleet, observed: &ObservedState, now: Timestamp, plan: &mut Plan) {
    // A new leader does not know yet which nodes serve what.
    if !observed.grace_period_elapsed() {
        return;
    }
    for (&node, member) in &fleet.members {
        let Some(drain) = member.drain.filter(|drain| !drain.phase.is_over()) else { continue };
        match (DrainingNode { fleet, observed, now, node, drain }).next_action() {
            DrainAction::Advance(phase, reason) => {
                plan.commands.push(Transition::AdvanceDrain { node, phase, why: reason });
            }
            DrainAction::Wait(reason) => drop(plan.drains.insert(node, reason)),
        }
    }
}

impl DrainingNode<'_> {
    fn next_action(&self) -> DrainAction {
        if self.now >= self.drain.deadline {
            let left = match self.observed.live(self.node) {
                Some(node_report) => describe_connections(node_report.connections),
                None => "the node is not reporting".to_owned(),
            };
            return DrainAction::Advance(DrainPhase::Cut, left);
        }
        match self.drain.phase {
            DrainPhase::LameDuck => self.await_rerouting(),
            DrainPhase::Quiet => self.await_idle(),
            DrainPhase::Draining | DrainPhase::Empty | DrainPhase::Cut => self.await_empty(),
        }
    }

    fn await_rerouting(&self) -> DrainAction {
        let mut blockers = Vec::new();
        let mut confirmed = false;
        let others = OtherNodes { fleet: self.fleet, observed: self.observed, node: self.node };
        for app in served_apps(self.fleet, self.node) {
            match self.observed.drain_status(self.node, app) {
                BalancerDrainStatus::NoneConfigured => {}
                BalancerDrainStatus::Confirmed => confirmed = true,
                BalancerDrainStatus::StillRouting => {
                    blockers.push(format!("a balancer still sends it sessions of `{app}`"))
                }
                BalancerDrainStatus::Unknown => {
                    blockers.push(format!("a balancer's routing of `{app}` is unknown"))
                }
            }
            if !others.any_serves(app) && others.any_eligible(app) {
                blockers.push(format!("no other node serves `{app}` yet"));
            }
        }
        if blockers.is_empty() {
            let mut reason =
                if confirmed { "the balancers have confirmed" } else { "no balancer is configured" }
                    .to_owned();
            let stranded = stranded_apps(self.fleet, self.observed, self.node);
            if !stranded.is_empty() {
                let stranded = stranded.iter().map(|app| format!("no other node is eligible for `{app}`"));
                reason = format!("{reason}, and {}", truncate_reasons(stranded.collect()).join(", and "));
            }
            return DrainAction::Advance(DrainPhase::Quiet, reason);
        }
        self.wait_until_halfway(DrainPhase::Quiet, blockers)
    }

    fn await_idle(&self) -> DrainAction {
        let Some(node_report) = self.observed.live(self.node) else {
            return DrainAction::Wait(vec!["the node is not reporting".to_owned()]);
        };
        let quiet = (node_report.load.quiet_for + node_report.age).min(self.now.since(self.drain.since));
        let wanted = self.drain.quiet;
        if quiet >= wanted {
            let reason = format!("no new sessions for {}", humantime::format_duration(wanted));
            return DrainAction::Advance(DrainPhase::Draining, reason);
        }
        let (quiet, wanted) = (quiet.as_secs(), ceil_seconds(wanted));
        self.wait_until_halfway(
            DrainPhase::Draining,
            vec![format!("no new sessions for {quiet} s of the required {wanted} s")],
        )
    }

    fn await_empty(&self) -> DrainAction {
        let Some(node_report) = self.observed.live(self.node) else {
            return DrainAction::Wait(vec!["the node is not reporting".to_owned()]);
        };
        let since = self.now.since(self.drain.since);
        if node_report.connections == 0 && node_report.age < since {
            return DrainAction::Advance(DrainPhase::Empty, String::new());
        }
        let left = ceil_seconds(Duration::from_millis(self.drain.deadline.0.saturating_sub(self.now.0)));
        DrainAction::Wait(vec![format!(
            "{}; force-closing in {left} s",
            describe_connections(node_report.connections)
        )])
    }

    fn wait_until_halfway(&self, next: DrainPhase, blockers: Vec<String>) -> DrainAction {
        let total = self.drain.deadline.since(self.drain.started);
        let blockers = truncate_reasons(blockers);
        if self.now.since(self.drain.started) < total / 2 {
            return DrainAction::Wait(blockers);
        }
        DrainAction::Advance(
            next,
            format!("half of the drain timeout has passed, and {}", blockers.join(", and ")),
        )
    }
}

/// Returns the apps that only this node serves and that no other node is eligible for. They go down when the node leaves.
pub fn stranded_apps(fleet: &Fleet, observed: &ObservedState, node: NodeId) -> Vec<AppName> {
    let others = OtherNodes { fleet, observed, node };
    let exists = |app: &&AppName| fleet.apps.get(*app).is_some_and(|record| !record.deleted);
    let apps = served_apps(fleet, node).into_iter().filter(exists);
    apps.filter(|app| !others.any_serves(app) && !others.any_eligible(app)).cloned().collect()
}

fn served_apps(fleet: &Fleet, node: NodeId) -> BTreeSet<&AppName> {
    let assignments = fleet.assignments.get(&node).into_iter().flatten();
    let serving = assignments.filter(|(_, assignment)| assignment.desired == Desired::Serve);
    serving.map(|((app, _), _)| app).collect()
}

/// A view of all cluster nodes except the one that is being drained (`node`).
struct OtherNodes<'a> {
    fleet: &'a Fleet,
    observed: &'a ObservedState,
    node: NodeId,
}

impl OtherNodes<'_> {
    fn any_serves(&self, app: &AppName) -> bool {
        let others = self.fleet.members.iter().filter(|(node, member)| {
            **node != self.node && member.wants_traffic() && self.observed.live(**node).is_some()
        });
        others.into_iter().any(|(node, _)| {
            self.fleet.assignments_of(*node, app).any(|(generation, _)| {
                let report = self.observed.live(*node);
                let report =
                    report.and_then(|node_report| node_report.generations.get(&(app.clone(), generation)));
                report.is_some_and(|report| report.readiness == Readiness::Serving && report.is_healthy())
            })
        })
    }

    fn any_eligible(&self, app: &AppName) -> bool {
        let Some(record) = self.fleet.apps.get(app).filter(|record| !record.deleted) else { return false };
        self.fleet.members.iter().any(|(node, member)| {
            *node != self.node
                && self.observed.live(*node).is_some()
                && placement::is_eligible(&self.fleet.current_spec(record).placement, member, false)
        })
    }
}

fn describe_connections(count: u64) -> String {
    match count {
        1 => "1 connection is left".to_owned(),
        count => format!("{count} connections are left"),
    }
}

fn truncate_reasons(mut reasons: Vec<String>) -> Vec<String> {
    let more = reasons.len().saturating_sub(REASONS_SHOWN_MAX);
    reasons.truncate(REASONS_SHOWN_MAX);
    if more > 0 {
        reasons.push(format!("{more} more similar reasons"));
    }
    reasons
}
