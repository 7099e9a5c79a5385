//! The rollout planner, which decides what the coordinator does next. Pure: takes the fleet state, the observed state
//! and the time, and returns commands and the reasons for waiting.
//!
//! The planner keeps no state of its own, so a new leader resumes where the previous one stopped, and a command with an
//! unknown outcome needs no special handling: the next round sees whether it was applied. Planning is deterministic,
//! and a command that is applied twice is rejected the second time. `progress` and `waves` advance rollouts; `rollback`
//! reverses them; `join` adds nodes to them; `cleanup` handles what follows them: drains, removals, and nodes that joined or left.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    iter::Peekable,
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{
    App, Assignment, Desired, Fleet, GenerationId, NodeId, Rollout, RolloutState, Step, Timestamp, Transition,
};
use flotilla_spec::AppName;

use super::placement::{LivenessSets, Placer};
use crate::{
    balancer::leaving::LeavingNode,
    cluster::observed::{GenerationReport, ObservedNode, ObservedState, Readiness},
    pace,
};

mod cleanup;
mod drain;
mod gate;
pub(crate) mod handover;
mod join;
mod progress;
mod rollback;
mod waiting;
mod waves;

pub(crate) use drain::drain_obstacles;
pub use drain::stranded_apps;
pub use rollback::abort_obstacle;
pub(crate) use waiting::WaitReason;
pub use waiting::WaitStatus;

/// Maximum number of apps whose rollouts shift traffic to a new config generation at the same time; the others wait.
/// This bounds the load on the nodes and on the Raft log when thousands of apps change at once.
const APPS_SHIFTING_MAX: usize = 1_024;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub commands: Vec<Transition>,
    /// What each app's rollout or placement is waiting for, sorted by app; shown to the user.
    pub waiting: Vec<WaitStatus>,
    /// Apps that the rollout coordinator must plan again in its next round, even if neither their state nor any node's
    /// reported status changes.
    pub active: BTreeSet<AppName>,
    /// What each draining node is waiting for before its drain can finish.
    pub drains: BTreeMap<NodeId, Vec<String>>,
}

/// Plans the next rollout and node placement actions for all apps in a single pass. It iterates over the apps and each
/// node's list of config generations together, since both are sorted by app.
pub fn plan(fleet: &Fleet, observed: &ObservedState, now: Timestamp) -> Plan {
    let mut planner = Planner::new(fleet, observed, now, fleet.apps.keys());
    let mut nodes: Vec<_> =
        fleet.assignments.iter().map(|(node, assignments)| (*node, assignments.iter().peekable())).collect();
    let mut assigned = Vec::new();
    for (name, app) in &fleet.apps {
        assigned.clear();
        for (node, assignments) in &mut nodes {
            collect_assignments(name, *node, assignments, &mut assigned);
        }
        planner.add_app(name, app, &assigned);
    }
    planner.finish()
}

/// Plans the next rollout actions for only the apps in `names`. The result equals that of planning all apps, provided
/// that `names` includes every app that may need an action. Those are the apps that the previous plan marked for
/// replanning, and the apps whose desired state or reported status has changed since that plan.
pub fn plan_apps(fleet: &Fleet, observed: &ObservedState, now: Timestamp, names: &BTreeSet<AppName>) -> Plan {
    let mut planner = Planner::new(fleet, observed, now, names);
    let mut assigned = Vec::new();
    for (name, app) in names.iter().filter_map(|name| fleet.apps.get_key_value(name)) {
        assigned.clear();
        for &node in fleet.assignments.keys() {
            let of_app = fleet.assignments_of(node, name);
            assigned.extend(of_app.map(|(generation, assignment)| DesiredState {
                node,
                generation,
                assignment,
            }));
        }
        planner.add_app(name, app, &assigned);
    }
    planner.finish()
}

/// Builds the rollout coordinator's plan, one app at a time.
struct Planner<'a> {
    fleet: &'a Fleet,
    observed: &'a ObservedState,
    now: Timestamp,
    placement: PlacementState<'a>,
    budget: ShiftBudget,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(
        fleet: &'a Fleet,
        observed: &'a ObservedState,
        now: Timestamp,
        names: impl IntoIterator<Item = &'a AppName>,
    ) -> Self {
        let placer = Placer::new(fleet, LivenessSets::of(fleet, observed), []);
        let placement = PlacementState { placer, handovers: RefCell::default() };
        Self {
            fleet,
            observed,
            now,
            placement,
            budget: ShiftBudget::new(fleet, names),
            plan: Plan::default(),
        }
    }

    fn add_app(&mut self, name: &AppName, app: &App, assigned: &[DesiredState<'_>]) {
        let Self { fleet, observed, now, ref placement, .. } = *self;
        let view = AppView { fleet, observed, now, name, app, assigned, placement };
        let size = |plan: &Plan| (plan.commands.len(), plan.waiting.len());
        let before = size(&self.plan);
        plan_app(&view, &mut self.budget, &mut self.plan);
        if size(&self.plan) != before || view.is_active() {
            self.plan.active.insert(name.clone());
        }
    }

    fn finish(mut self) -> Plan {
        drain::plan_drains(self.fleet, self.observed, self.now, &mut self.plan);
        self.plan
    }
}

/// How many more apps may start shifting traffic to a new config generation in the current round of rollout planning,
/// under the limit on concurrent rollouts.
struct ShiftBudget(usize);

impl ShiftBudget {
    fn new<'a>(fleet: &Fleet, names: impl IntoIterator<Item = &'a AppName>) -> Self {
        let is_shifting = |app: &&AppName| {
            fleet.unfinished_rollouts(app).any(|(_, rollout)| {
                rollout.state == RolloutState::Progressing
                    && rollout.steps.values().any(|step| matches!(step, Step::Shifting { .. }))
            })
        };
        Self(APPS_SHIFTING_MAX.saturating_sub(names.into_iter().filter(is_shifting).count()))
    }

    fn try_acquire(&mut self) -> bool {
        let is_available = self.0 > 0;
        self.0 = self.0.saturating_sub(1);
        is_available
    }
}

fn plan_app(view: &AppView<'_>, budget: &mut ShiftBudget, plan: &mut Plan) {
    let turn = take_turn(view, plan);
    let joins = turn.map(|(generation, rollout)| join::joins(view, generation, rollout)).unwrap_or_default();
    joins.iter().for_each(|join| join.add_to(view, plan));
    if let Some((generation, rollout)) = turn {
        match rollout.state {
            RolloutState::Progressing => progress::progress(view, generation, rollout, &joins, budget, plan),
            RolloutState::RollingBack => rollback::progress(view, generation, rollout, plan),
            RolloutState::Paused
            | RolloutState::RolledBack
            | RolloutState::Completed
            | RolloutState::Failed
            | RolloutState::Superseded => {}
        }
    }
    cleanup::retire(view, &joins, plan);
    cleanup::reallocate_ports(view, plan);
    if !view.app.deleted {
        cleanup::reconcile_placement(view, view.fleet.candidate(view.name).is_none(), plan);
    }
}

/// Returns the rollout to plan. A version that goes ahead of the candidate ends it with its first shift.
fn take_turn<'a>(view: &AppView<'a>, plan: &mut Plan) -> Option<(GenerationId, &'a Arc<Rollout>)> {
    let AppView { fleet, observed, name, .. } = *view;
    let (candidate @ (generation, rollout), newest @ (next, waiting)) =
        fleet.candidate(name).zip(fleet.newest_rollout(name))?;
    if next == generation || waiting.state != RolloutState::Progressing {
        return Some(candidate);
    }
    if pace::is_expedited(fleet, name, next) {
        return Some(newest);
    }
    match rollout.waits_for_a_person().then(|| rollback::is_stable_dead(fleet, observed, name)).flatten() {
        // The candidate's clients have nothing to return to.
        Some(true) => Some(newest),
        Some(false) => {
            plan.commands.push(Transition::Replace { app: name.clone(), generation });
            None
        }
        None => {
            let reason = WaitReason::Queued { behind: generation };
            plan.waiting
                .extend(waiting.steps.keys().map(|node| view.wait_status(next, *node, reason.clone())));
            Some(candidate)
        }
    }
}

fn collect_assignments<'a>(
    name: &AppName,
    node: NodeId,
    assignments: &mut Peekable<impl Iterator<Item = (&'a (AppName, GenerationId), &'a Arc<Assignment>)>>,
    assigned: &mut Vec<DesiredState<'a>>,
) {
    while let Some(((_, generation), assignment)) = assignments.next_if(|((app, _), _)| app == name) {
        assigned.push(DesiredState { node, generation: *generation, assignment });
    }
}

/// The desired state of one config generation of an app on one node.
struct DesiredState<'a> {
    node: NodeId,
    generation: GenerationId,
    assignment: &'a Assignment,
}

/// The cluster state and the nodes' status reports, from which the leader plans how one app's rollout continues and
/// which nodes run the app.
struct AppView<'a> {
    fleet: &'a Fleet,
    observed: &'a ObservedState,
    now: Timestamp,
    name: &'a AppName,
    app: &'a App,
    /// Sorted by node.
    assigned: &'a [DesiredState<'a>],
    placement: &'a PlacementState<'a>,
}

/// What all apps of one round share.
struct PlacementState<'a> {
    placer: Placer<'a>,
    /// Why a node keeps the shared ports that an app stands for.
    handovers: RefCell<BTreeMap<(NodeId, AppName), Option<WaitReason>>>,
}

enum NodeLiveness<'a> {
    Live(&'a ObservedNode),
    Down,
    /// The node's liveness is unknown: the leader was elected recently, and the node may not have found the new leader
    /// yet.
    Unknown,
}

impl<'a> AppView<'a> {
    fn liveness(&self, node: NodeId) -> NodeLiveness<'a> {
        match self.observed.live(node) {
            // A node that is shutting down starts no new generation, however long its sessions take to drain.
            Some(report) if report.stopping => NodeLiveness::Down,
            Some(report) => NodeLiveness::Live(report),
            None if self.observed.grace_period_elapsed() => NodeLiveness::Down,
            None => NodeLiveness::Unknown,
        }
    }

    /// Returns the status that a node last reported to the leader for a config generation; `None` if the node is not
    /// live or does not report that generation.
    fn report(&self, node: NodeId, generation: GenerationId) -> Option<&'a GenerationReport> {
        self.observed.live(node)?.generations.get(&(self.name.clone(), generation)).map(AsRef::as_ref)
    }

    /// Whether the rollout planner must process the app again in its next round, because the app's next step depends on
    /// time, on how far a node has applied the Raft log, or on other apps.
    fn is_active(&self) -> bool {
        let is_rolling_out =
            self.fleet.unfinished_rollouts(self.name).any(|(_, it)| it.state != RolloutState::Paused);
        let is_pending = |entry: &DesiredState<'_>| match entry.assignment.desired {
            Desired::Drain | Desired::Remove => true,
            Desired::Prepare | Desired::Serve => {
                let is_live = self.observed.live(entry.node).is_some();
                let report = self.report(entry.node, entry.generation);
                (is_live && !self.has_applied(entry.node, entry.assignment))
                    || report.is_some_and(|report| !report.taken_ports.is_empty())
            }
        };
        is_rolling_out || self.assigned.iter().any(is_pending)
    }

    /// Whether the node is live and has reported applying the Raft log entry that set its current desired state (such
    /// as serve or drain) for a config generation.
    fn has_applied(&self, node: NodeId, assignment: &Assignment) -> bool {
        self.observed.live(node).is_some_and(|report| report.applied_index >= assignment.index)
    }

    /// Whether the node serves a healthy config generation of the app.
    fn is_serving_healthy(&self, node: NodeId) -> bool {
        let mut reports = self.on_node(node).filter_map(|entry| self.report(node, entry.generation));
        reports.any(|report| report.readiness == Readiness::Serving && report.is_healthy())
    }

    /// Returns why the app must stay on `node` although the nodes that satisfy `is_successor` are to replace it.
    fn handover_wait(&self, node: NodeId, is_successor: impl Fn(NodeId) -> bool) -> Option<WaitReason> {
        let leaving = LeavingNode { fleet: self.fleet, observed: self.observed, node };
        leaving.handover_blocker(self.name, is_successor).map(|reason| WaitReason::Handover { reason })
    }

    /// Whether the node's apps must be removed from it: its drain has finished, or it has left the cluster.
    fn is_leaving(&self, node: NodeId) -> bool {
        self.fleet.members.get(&node).is_none_or(|member| member.is_releasing_apps())
    }

    /// Whether the app replicas on this node no longer count towards their apps' replica counts, although they are
    /// still placed there. This is the case if the node has been down for too long, or is draining but still serving.
    fn is_excluded(&self, node: NodeId) -> bool {
        let is_draining = self.fleet.members.get(&node).is_some_and(|member| !member.wants_traffic());
        (is_draining && !self.is_leaving(node)) || self.observed.is_lost(node)
    }

    /// Returns the time elapsed since `since`, but at most the time for which `node` has been continuously live.
    fn elapsed_while_live(&self, since: Timestamp, node: &ObservedNode) -> Duration {
        self.now.since(since).min(node.live_for)
    }

    fn on_node(&self, node: NodeId) -> impl Iterator<Item = &'a DesiredState<'a>> + use<'a> {
        let first = self.assigned.partition_point(|entry| entry.node < node);
        self.assigned[first..].iter().take_while(move |entry| entry.node == node)
    }

    fn with_desired(&self, desired: Desired) -> impl Iterator<Item = &DesiredState<'a>> {
        self.assigned.iter().filter(move |entry| entry.assignment.desired == desired)
    }

    fn wait_status(&self, generation: GenerationId, node: NodeId, reason: WaitReason) -> WaitStatus {
        WaitStatus { app: self.name.clone(), generation, node, reason }
    }
}

#[cfg(any(test, fuzzing))]
pub mod simulation;
#[cfg(test)]
mod transcript;
