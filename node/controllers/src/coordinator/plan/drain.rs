//! Advances node drains from phase to phase, and reports what each drain is waiting for.
//!
//! The node first stays in the load balancers until another node can take each of its apps, or the drain fails at its
//! deadline. Its traffic then counts as moved once no balancer is observed to send it any, and the node is idle. The second half of
//! the timeout is for open sessions to finish. The node keeps serving until the drain has finished, and returns to the
//! balancers if its successors fail meanwhile. If clients still arrive at the deadline, it closes its ports before it cuts.

use std::time::Duration;

use flotilla_raft_store::{Desired, Drain, DrainPhase, Fleet, NodeId, Timestamp, Transition};
use flotilla_spec::AppName;

use super::{Plan, waiting::ceil_seconds};
use crate::{
    balancer::leaving::{LeavingNode, truncate_reasons},
    cluster::observed::ObservedState,
};

/// How long the newest session may take before a cut, unless half of the drain timeout is less.
const SESSION_GRACE: Duration = Duration::from_secs(30);
/// How long a cut waits for the ports to close. They stay open while an app has no successor.
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(180);

enum DrainAction {
    /// Withdraws the node's apps, so that every check fails and the ports close.
    Release(Vec<Transition>),
    Advance(DrainPhase, String),
    Wait(Vec<String>),
    /// The node is still needed at the deadline.
    Fail(Vec<String>),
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
            DrainAction::Release(commands) => {
                plan.commands.extend(commands);
                plan.drains.insert(node, vec!["it still gets clients, so its ports close first".to_owned()]);
            }
            DrainAction::Fail(reasons) => {
                plan.commands.push(Transition::FailDrain { node, why: reasons.join(", and ") });
                plan.drains.insert(node, reasons);
            }
            DrainAction::Wait(reason) => drop(plan.drains.insert(node, reason)),
        }
    }
}

impl DrainingNode<'_> {
    fn next_action(&self) -> DrainAction {
        match drain_obstacles(self.fleet, self.observed, self.node) {
            reasons if reasons.is_empty() => {}
            reasons if self.now < self.drain.deadline => return DrainAction::Wait(reasons),
            reasons => return DrainAction::Fail(reasons),
        }
        if self.drain.phase != DrainPhase::LameDuck && self.now >= self.cut_at() && !self.has_new_sessions() {
            let left = match self.observed.recent_report(self.node) {
                Some(node_report) => describe_connections(node_report.connections),
                None => "the node is not reporting".to_owned(),
            };
            return DrainAction::Advance(DrainPhase::Cut, left);
        }
        match self.drain.phase {
            DrainPhase::LameDuck => self.await_replacement(),
            DrainPhase::Quiet => self.await_idle(),
            DrainPhase::Draining | DrainPhase::Empty | DrainPhase::Cut => self.await_empty(),
        }
    }

    fn await_replacement(&self) -> DrainAction {
        let leaving = self.leaving();
        // A managed balancer that does not respond must not hold the drain for ever.
        let blockers = leaving.drain_blockers(|app| leaving.is_placeable(app));
        if !blockers.is_empty() {
            return self.wait_for_share(("a quarter", 1), DrainPhase::Quiet, blockers);
        }
        let stranded = stranded_apps(self.fleet, self.observed, self.node);
        let stranded: Vec<_> =
            stranded.iter().map(|app| format!("no other node is eligible for `{app}`")).collect();
        let reason = match stranded.is_empty() {
            true => "other nodes serve its apps".to_owned(),
            false => truncate_reasons(stranded).join(", and "),
        };
        DrainAction::Advance(DrainPhase::Quiet, reason)
    }

    fn await_idle(&self) -> DrainAction {
        let Some(node_report) = self.observed.recent_report(self.node) else {
            return DrainAction::Wait(vec!["the node is not reporting".to_owned()]);
        };
        let leaving = self.leaving();
        let mut blockers = leaving.routing_blockers();
        if node_report.rotation.may_be_up {
            blockers.push("it has not been unready for `balancer_delay` yet".to_owned());
        }
        let quiet = (node_report.load.quiet_for + node_report.age).min(self.now.since(self.drain.since));
        let wanted = self.drain.quiet;
        if quiet < wanted {
            let (quiet, wanted) = (quiet.as_secs(), ceil_seconds(wanted));
            blockers.push(format!("no new sessions for {quiet} s of the required {wanted} s"));
        }
        if !blockers.is_empty() {
            return self.wait_for_share(("half", 2), DrainPhase::Draining, blockers);
        }
        let confirmed =
            if leaving.balancers().next().is_some() { "the balancers have confirmed, and " } else { "" };
        let reason = format!("{confirmed}no new sessions for {}", humantime::format_duration(wanted));
        DrainAction::Advance(DrainPhase::Draining, reason)
    }

    fn await_empty(&self) -> DrainAction {
        let Some(node_report) = self.observed.recent_report(self.node) else {
            return DrainAction::Wait(vec!["the node is not reporting".to_owned()]);
        };
        let since = self.now.since(self.drain.since);
        if node_report.connections == 0 && node_report.age < since {
            return DrainAction::Advance(DrainPhase::Empty, String::new());
        }
        if self.now >= self.cut_at() {
            return DrainAction::Release(self.withdrawals());
        }
        let left = ceil_seconds(Duration::from_millis(self.cut_at().0.saturating_sub(self.now.0)));
        DrainAction::Wait(vec![format!(
            "{}; force-closing in {left} s",
            describe_connections(node_report.connections)
        )])
    }

    fn has_new_sessions(&self) -> bool {
        let grace = SESSION_GRACE.min(self.drain.deadline.since(self.drain.started) / 2);
        self.now.since(self.cut_at()) < CLOSE_WAIT_MAX
            && self.observed.live(self.node).is_some_and(|report| report.load.quiet_for + report.age < grace)
    }

    fn withdrawals(&self) -> Vec<Transition> {
        let (leaving, node) = (self.leaving(), self.node);
        let assignments = self.fleet.assignments.get(&node).into_iter().flatten();
        let withdrawals = assignments.filter_map(|((app, generation), assignment)| {
            let desired = match assignment.desired {
                Desired::Prepare => Desired::Remove,
                Desired::Serve => Desired::Drain,
                Desired::Drain | Desired::Remove => return None,
            };
            (!leaving.is_placeable(app) || leaving.missing_successor(app, |_| true).is_none())
                .then(|| Transition::Assign { node, app: app.clone(), generation: *generation, desired })
        });
        withdrawals.collect()
    }

    fn cut_at(&self) -> Timestamp {
        self.after_quarters(4)
    }

    /// Returns when so many quarters of the timeout have passed. A phase that was held beyond its share does not shorten
    /// the later ones.
    fn after_quarters(&self, quarters: u64) -> Timestamp {
        let Drain { started, since, deadline, phase, .. } = self.drain;
        let before_phase = match phase {
            DrainPhase::LameDuck => 0,
            DrainPhase::Quiet => 1,
            DrainPhase::Draining | DrainPhase::Empty | DrainPhase::Cut => 2,
        };
        let after = |from: Timestamp, quarters: u64| {
            from.0.saturating_add(deadline.0.saturating_sub(started.0).saturating_mul(quarters) / 4)
        };
        Timestamp(after(started, quarters).max(after(since, quarters.saturating_sub(before_phase))))
    }

    /// Waits until a share of the drain timeout has passed, which is given in words and in quarters.
    fn wait_for_share(
        &self,
        (share, quarters): (&str, u64),
        next: DrainPhase,
        blockers: Vec<String>,
    ) -> DrainAction {
        let blockers = truncate_reasons(blockers);
        if self.now < self.after_quarters(quarters) {
            return DrainAction::Wait(blockers);
        }
        DrainAction::Advance(
            next,
            format!("{share} of the drain timeout has passed, and {}", blockers.join(", and ")),
        )
    }

    fn leaving(&self) -> LeavingNode<'_> {
        LeavingNode { fleet: self.fleet, observed: self.observed, node: self.node }
    }
}

/// Names the apps that keep a draining node in the load balancers, because they have no successor.
pub(crate) fn drain_obstacles(fleet: &Fleet, observed: &ObservedState, node: NodeId) -> Vec<String> {
    let leaving = LeavingNode { fleet, observed, node };
    if let Some(app) = leaving.orphaned_app() {
        return vec![format!("it is back in the balancers, because no other node can take `{app}`")];
    }
    let phase = fleet.members.get(&node).and_then(|member| member.drain).map(|drain| drain.phase);
    let apps = if phase == Some(DrainPhase::LameDuck) { leaving.apps() } else { Default::default() };
    let movable = apps.into_iter().filter(|app| leaving.is_placeable(app));
    let mut missing = Vec::from_iter(movable.filter_map(|app| leaving.missing_successor(app, |_| true)));
    missing.dedup();
    truncate_reasons(missing)
}

/// Returns the apps that only this node serves and that no other node is eligible for. They go down when the node leaves.
pub fn stranded_apps(fleet: &Fleet, observed: &ObservedState, node: NodeId) -> Vec<AppName> {
    let leaving = LeavingNode { fleet, observed, node };
    let exists = |app: &&AppName| fleet.apps.get(*app).is_some_and(|record| !record.deleted);
    let apps = leaving.apps().into_iter().filter(exists);
    apps.filter(|app| !leaving.is_served_elsewhere(app) && !leaving.is_placeable(app)).cloned().collect()
}

fn describe_connections(count: u64) -> String {
    match count {
        1 => "1 connection is left".to_owned(),
        count => format!("{count} connections are left"),
    }
}
