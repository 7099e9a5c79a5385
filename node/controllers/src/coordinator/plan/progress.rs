//! Advances a candidate from node to node, or fails it. `docs/rollouts.md` states the rules.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::health::list_names;
use flotilla_raft_store::{
    Desired, Generation, GenerationId, NodeId, Promotion, Rollout, Step, Timestamp, Transition,
};

use super::{
    AppView, NodeLiveness, Plan, ShiftBudget, WaitReason,
    cleanup::replaceable_ports,
    gate,
    handover::{self, NextOwner},
    join::Join,
    rollback,
};
use crate::{
    balancer::names,
    certificates,
    cluster::observed::{BakeWindow, GenerationReport, ObservedNode, Readiness},
    pace,
};

/// Limits how often a flapping target restarts a bake, which takes a log entry each time.
const BAKE_RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// `min_requests` extends a bake to at most this multiple of its length.
const BAKES_MAX: u32 = 3;
/// A node that shifts within this time needs no log entry that says that it is ready.
const READY_RECORD_DELAY: Duration = Duration::from_millis(250);
/// A node that falls silent in its bake counts as crashed after this time. Until then it may only have lost its link.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// The next action of a rollout on one node.
enum NodeAction {
    Step(Step),
    /// The node has served this share for as long as it must.
    Passed(u8),
    /// The candidate is ready, and has no traffic yet.
    Shift,
    Wait(WaitReason),
    Fail(String),
    Idle,
}

#[derive(Default)]
pub(super) struct Decisions {
    pub(super) moves: Vec<(NodeId, Step)>,
    pub(super) waits: Vec<(NodeId, WaitReason)>,
}

/// A rollout in the state `Progressing` whose turn it is.
pub(super) struct ActiveRollout<'a> {
    pub(super) view: &'a AppView<'a>,
    pub(super) generation: GenerationId,
    record: &'a Generation,
    pub(super) rollout: &'a Rollout,
    is_expedited: bool,
    pub(super) is_gated: bool,
    /// Whether there are no waves and no steps, because a user has asked for that, no version is left to protect, or
    /// the nodes must use one target.
    pub(super) is_at_once: bool,
}

pub(super) fn progress(
    view: &AppView<'_>,
    generation: GenerationId,
    rollout: &Rollout,
    joins: &[Join],
    budget: &mut ShiftBudget,
    plan: &mut Plan,
) {
    let AppView { fleet, observed, name, .. } = *view;
    let Ok(record) = fleet.generation(name, generation) else { return };
    let is_expedited = pace::is_expedited(fleet, name, generation);
    let is_outage = !pace::needs_promotion(fleet, name, generation)
        && rollback::is_stable_dead(fleet, observed, name) == Some(true);
    let is_gated = pace::is_gated(fleet, name, generation);
    let is_at_once = is_expedited
        || rollout.from.is_none()
        || is_outage
        || pace::changes_failover(fleet, name, generation);
    let active = ActiveRollout { view, generation, record, rollout, is_expedited, is_gated, is_at_once };

    let (mut decisions, verdict) = (Decisions::default(), active.verdict());
    let (mut failures, mut ready, mut passed) = (Vec::new(), Vec::new(), Vec::new());
    for (&node, step) in &rollout.steps {
        match active.next_action(node, step, verdict.as_deref()) {
            NodeAction::Step(step) => decisions.moves.push((node, step)),
            NodeAction::Passed(percent) => passed.push((node, percent)),
            NodeAction::Shift => ready.push(node),
            NodeAction::Wait(reason) => decisions.waits.push((node, reason)),
            NodeAction::Fail(reason) => failures.push((node, reason)),
            NodeAction::Idle => {}
        }
    }
    if !failures.is_empty() {
        return active.fail_on_nodes(failures, plan);
    }
    let next_owners = active.next_owners();
    // Rolling back lets the app keep a host whose receiver has failed.
    if let Some(NextOwner { app, host, .. }) = next_owners.iter().find(|owner| owner.has_failed) {
        return active.fail(
            format!("the rollout of app `{app}`, which was to take over the host `{host}`, failed"),
            plan,
        );
    }
    active.advance_passed(&passed, &mut decisions);
    match active.shift_blocker(&ready, next_owners.first(), budget) {
        Some(reason) => decisions.waits.extend(ready.iter().map(|node| (*node, reason.clone()))),
        None => active.shift(&ready, &mut decisions),
    }
    active.record_ready(&ready, &mut decisions);
    active.conclude(decisions, &passed, joins.iter().any(Join::is_imminent), plan);
}

impl ActiveRollout<'_> {
    pub(super) fn policy(&self) -> &flotilla_spec::Rollout {
        &self.record.spec.rollout
    }

    /// Turns the decisions about the nodes into a command, or else ends the rollout if nothing is left to wait for.
    fn conclude(
        &self,
        Decisions { mut moves, mut waits }: Decisions,
        passed: &[(NodeId, u8)],
        awaits_join: bool,
        plan: &mut Plan,
    ) {
        let (view, app, generation) = (self.view, self.view.name.clone(), self.generation);
        moves.sort_by_key(|(node, _)| *node);
        waits.sort_by_key(|(node, _)| *node);
        let handovers = self.handovers();
        let awaits_handover = !handovers.is_empty();
        waits.extend(handovers);
        // Only canaries may be left, because the other nodes are down, drained or gone.
        let holds_canaries = self.is_complete()
            && self.is_in_waves()
            && self.policy().canaries() > 0
            && self.needs_promotion();
        if holds_canaries {
            let canaries = self.rollout.steps.iter().filter(|(_, step)| **step == Step::Done);
            waits.extend(canaries.map(|(node, _)| (*node, WaitReason::Promotion)));
        }
        let reasons = || waits.iter().map(|(_, reason)| reason);
        if !moves.is_empty() {
            let has_baked =
                self.bakes() && moves.iter().any(|(node, _)| passed.iter().any(|(one, _)| one == node));
            let summary = self
                .window()
                .filter(|_| has_baked)
                .map(|window| gate::summarize(window, &self.stable_name()));
            plan.commands.push(Transition::Advance {
                app,
                generation,
                steps: moves,
                why: summary.unwrap_or_default(),
            });
        } else if reasons().any(|reason| *reason == WaitReason::Promotion) {
            if self.rollout.promotion == Promotion::AsSpecified
                && !reasons().any(WaitReason::precedes_promotion)
            {
                plan.commands.push(Transition::AwaitPromotion { app, generation });
            }
        } else if awaits_join {
            // Ending now would withdraw the stable generation from a node that has no other yet.
        } else if self.is_complete() && !awaits_handover {
            plan.commands.push(Transition::Complete { app, generation });
        } else if self.rollout.steps.is_empty() {
            return self.fail("every node has left the rollout".to_owned(), plan);
        } else if !reasons().any(WaitReason::is_external) && self.is_overdue() {
            let describe =
                |(node, reason)| view.wait_status(generation, node, reason).display(view.fleet).to_string();
            let waits = Vec::from_iter(waits.into_iter().map(describe)).join("; ");
            let deadline = humantime::format_duration(self.policy().progress_deadline);
            return self.fail(format!("no progress for {deadline}: {waits}"), plan);
        }
        plan.waiting
            .extend(waits.into_iter().map(|(node, reason)| view.wait_status(generation, node, reason)));
    }

    fn next_action(&self, node: NodeId, step: &Step, verdict: Option<&str>) -> NodeAction {
        let (view, report) = (self.view, self.view.report(node, self.generation));
        let serves = report.is_some_and(|report| report.readiness == Readiness::Serving);
        let is_healthy = report.is_some_and(GenerationReport::is_healthy);
        // Wherever the candidate has traffic, it is evaluated until the rollout ends.
        let failed_probe = report.filter(|_| !is_healthy).and_then(GenerationReport::liveness_failure);
        if serves
            && step.share().is_some()
            && let Some(failure) = failed_probe.or(verdict.map(str::to_owned))
        {
            return NodeAction::Fail(failure);
        }
        match step {
            Step::Done => return NodeAction::Idle,
            Step::Failed { reason } => return NodeAction::Fail(reason.clone()),
            Step::Preparing { .. } | Step::Ready | Step::Shifting { .. } | Step::Monitoring { .. } => {}
        }
        let node_report = match view.liveness(node) {
            NodeLiveness::Live(node_report) => node_report,
            NodeLiveness::Down if self.may_have_crashed(node, step) => return self.await_return(node),
            NodeLiveness::Down => return NodeAction::Wait(WaitReason::Down),
            NodeLiveness::Unknown => return NodeAction::Wait(WaitReason::NoReportYet),
        };
        let detail = report.map(GenerationReport::detail).unwrap_or_default();
        match report.map(|report| (report.readiness, report.digest == self.record.digest)) {
            Some((Readiness::Rejected, _))
                if self.will_reallocate_ports(node) || self.has_just_restarted(step) =>
            {
                return NodeAction::Wait(WaitReason::Preparing { detail });
            }
            Some((Readiness::Rejected, _)) => return NodeAction::Fail(detail),
            Some((Readiness::Ready | Readiness::Serving, false)) => {
                return NodeAction::Wait(WaitReason::SpecMismatch);
            }
            Some((
                Readiness::Preparing
                | Readiness::Ready
                | Readiness::Serving
                | Readiness::Draining
                | Readiness::Removed,
                _,
            ))
            | None => {}
        }
        if let (Step::Preparing { .. }, Some((host, origin))) =
            (step, certificates::first_missing(view.fleet, &self.record.spec))
        {
            let reason = certificates::missing_reason(view.fleet, &host, origin);
            return NodeAction::Wait(WaitReason::Certificate { host, reason });
        }
        let has_share = |percent| serves && report.is_some_and(|report| report.percent >= percent);
        match *step {
            Step::Preparing { .. } | Step::Ready if is_healthy => NodeAction::Shift,
            Step::Preparing { since } => {
                let since = certificates::last_progress_at(view.fleet, &self.record.spec).max(since);
                let overdue = self.check_deadline(since, node_report, "not ready", &detail);
                overdue.unwrap_or(NodeAction::Wait(WaitReason::Preparing { detail }))
            }
            Step::Ready => NodeAction::Wait(WaitReason::NotReady { detail }),
            Step::Shifting { percent, .. } | Step::Monitoring { percent, .. }
                if has_share(percent) && !self.bakes() =>
            {
                NodeAction::Passed(percent)
            }
            Step::Shifting { percent, .. } if has_share(percent) => {
                NodeAction::Step(Step::Monitoring { since: view.now, percent })
            }
            Step::Shifting { since, .. } => {
                let overdue = self.check_deadline(since, node_report, "not serving", &detail);
                overdue.unwrap_or(NodeAction::Wait(WaitReason::Shifting { detail }))
            }
            Step::Monitoring { since, percent } if serves && is_healthy => self.bake(since, percent),
            Step::Monitoring { since, percent } if view.now.since(since) >= BAKE_RESTART_INTERVAL => {
                NodeAction::Step(Step::Monitoring { since: view.now, percent })
            }
            Step::Monitoring { .. } => NodeAction::Wait(WaitReason::Unhealthy { detail }),
            Step::Done | Step::Failed { .. } => NodeAction::Idle,
        }
    }

    fn window(&self) -> Option<&BakeWindow> {
        self.view
            .observed
            .windows
            .get(self.view.name)
            .filter(|_| self.is_gated && self.has_started_shifting())
    }

    fn stable_name(&self) -> String {
        self.view.fleet.version_name(self.view.name, self.rollout.from.unwrap_or_default())
    }

    /// Says why the gate fails the candidate.
    fn verdict(&self) -> Option<String> {
        let (window, stable) = self.window().zip(self.view.fleet.serving_spec(self.view.app))?;
        gate::evaluate([stable, &self.record.spec], window, &self.stable_name())
    }

    /// Only time that this leader has measured counts.
    fn bake(&self, since: Timestamp, percent: u8) -> NodeAction {
        let required = self.policy().bake();
        let (measured, sampled) =
            self.window().map_or((Duration::ZERO, 0), |it| (it.age, it.candidate.requests));
        let baked = self.view.now.since(since).min(measured);
        let needed = self.policy().abort_on.min_requests.map_or(0, u64::from);
        if baked < required {
            NodeAction::Wait(WaitReason::Baking { left: required - baked, required, percent })
        } else if (1..needed).contains(&sampled) && baked < required * BAKES_MAX {
            NodeAction::Wait(WaitReason::Gate {
                sampled,
                required: needed,
                left: required * BAKES_MAX - baked,
            })
        } else {
            NodeAction::Passed(percent)
        }
    }

    /// Says why no node may begin to shift.
    fn shift_blocker(
        &self,
        ready: &[NodeId],
        next_owner: Option<&NextOwner>,
        budget: &mut ShiftBudget,
    ) -> Option<WaitReason> {
        let (is_first, ready) = (!self.has_started_shifting(), BTreeSet::from_iter(ready));
        let holds_others = |node: &NodeId| match self.rollout.from {
            _ if self.is_expedited || ready.contains(node) || self.is_skipped(*node) => false,
            Some(_) => true,
            // A first version has nothing to be worse than, so it only must have started.
            None => self.view.report(*node, self.generation).is_none_or(|it| it.digest != self.record.digest),
        };
        if ready.is_empty() {
            None
        } else if is_first && self.rollout.steps.keys().any(holds_others) {
            Some(WaitReason::OthersNotReady)
        } else if let Some(NextOwner { app, host, .. }) = next_owner {
            Some(WaitReason::HostHandover { host: host.clone(), to: app.clone() })
        } else if let Some(balancer) = self.proxy_header_sender() {
            Some(WaitReason::ProxyHeader { balancer })
        } else {
            (is_first && !budget.try_acquire()).then_some(WaitReason::ShiftLimit)
        }
    }

    fn record_ready(&self, ready: &[NodeId], Decisions { moves, waits }: &mut Decisions) {
        let advancing = BTreeSet::from_iter(moves.iter().map(|(node, _)| *node));
        let is_due = |node: &&NodeId| match self.rollout.steps.get(node) {
            Some(Step::Preparing { since }) => self.view.now.since(*since) >= READY_RECORD_DELAY,
            Some(_) | None => false,
        };
        let due = BTreeSet::from_iter(
            ready.iter().filter(is_due).filter(|node| !advancing.contains(node)).copied(),
        );
        moves.extend(due.iter().map(|node| (*node, Step::Ready)));
        waits.retain(|(waiting, _)| !due.contains(waiting));
    }

    /// Whether the node has rejected the candidate for a port in use, and is about to get another.
    fn will_reallocate_ports(&self, node: NodeId) -> bool {
        let entry = self.view.on_node(node).find(|entry| entry.generation == self.generation);
        // A report from before the ports were reallocated does not apply to the new ports.
        entry.is_some_and(|entry| {
            replaceable_ports(self.view, entry).is_some() || !self.view.has_applied(node, entry.assignment)
        })
    }

    /// Whether the step has begun again so recently that the node's report may be about the attempt before.
    fn has_just_restarted(&self, step: &Step) -> bool {
        matches!(step, Step::Preparing { since }
            if *since > self.rollout.started && self.view.now.since(*since) < self.view.observed.report_timeout)
    }

    /// No deadline runs while a rollout waits for a person, or a first version for its targets, or before a new leader has
    /// the reports.
    fn has_deadlines(&self) -> bool {
        let is_written = self.policy().healthy_deadline.is_some()
            || self.policy().progress_deadline != flotilla_spec::Rollout::default().progress_deadline;
        !self.rollout.waits_for_a_person()
            && (self.rollout.from.is_some() || is_written)
            && self.view.observed.grace_period_elapsed()
    }

    fn check_deadline(
        &self,
        since: Timestamp,
        node: &ObservedNode,
        problem: &str,
        detail: &str,
    ) -> Option<NodeAction> {
        let deadline = self.policy().deadline();
        let is_overdue = self.has_deadlines() && self.view.elapsed_while_live(since, node) >= deadline;
        let detail = if detail.is_empty() { "the node reported no details" } else { detail };
        is_overdue.then(|| {
            NodeAction::Fail(format!("{problem} after {}: {detail}", humantime::format_duration(deadline)))
        })
    }

    /// A bake of a healthy candidate is progress, however long it takes.
    fn is_overdue(&self) -> bool {
        let bakes = self.rollout.steps.iter().any(|(node, step)| {
            let is_healthy =
                self.view.report(*node, self.generation).is_some_and(GenerationReport::is_healthy);
            is_healthy && matches!(step, Step::Monitoring { .. })
        });
        let certified = certificates::last_progress_at(self.view.fleet, &self.record.spec);
        let elapsed = self.view.now.since(self.rollout.progressed.max(certified));
        !bakes && self.has_deadlines() && elapsed >= self.policy().progress_deadline
    }

    fn has_started_shifting(&self) -> bool {
        self.rollout.steps.values().any(|step| step.share().is_some())
    }

    /// Returns a balancer that may still send PROXY headers to a port on which the candidate takes none.
    fn proxy_header_sender(&self) -> Option<String> {
        let plain = names::without_proxy_header(&self.view.fleet.effective_spec(&self.record.spec));
        let mut balancers = self.view.observed.balancers.iter();
        let sender =
            balancers.find(|balancer| plain.iter().any(|name| balancer.with_proxy_header.contains(name)));
        sender.map(|balancer| balancer.name.clone())
    }

    /// Returns the apps that must serve hosts of this one before its first node shifts.
    fn next_owners(&self) -> Vec<NextOwner> {
        if self.has_started_shifting() || self.view.with_desired(Desired::Serve).next().is_none() {
            return Vec::new();
        }
        handover::next_owners(self.view.fleet, self.view.name)
    }

    /// Whether the node counts against `max_parallel`.
    pub(super) fn is_in_flight(&self, node: NodeId, step: &Step) -> bool {
        matches!(step, Step::Shifting { .. } | Step::Monitoring { .. }) && !self.is_skipped(node)
    }

    /// Whether the rollout continues without a node that is down or stopping. It catches up by itself.
    fn is_skipped(&self, node: NodeId) -> bool {
        matches!(self.view.liveness(node), NodeLiveness::Down)
            && self.rollout.steps.get(&node).is_none_or(|step| !self.may_have_crashed(node, step))
    }

    /// Whether a node that is down has fallen silent or stalled within its bake, without having announced a stop. The next
    /// node must not get a version that may bring it down too.
    fn may_have_crashed(&self, node: NodeId, step: &Step) -> bool {
        let AppView { fleet, observed, now, .. } = *self.view;
        let (Step::Shifting { since, .. } | Step::Monitoring { since, .. }) = *step else { return false };
        let has_stopped = observed.reports.get(&node).is_some_and(|report| report.stopping)
            || fleet.absences.get(&node).is_some_and(|absence| absence.planned);
        let works = observed.recent_report(node).is_some_and(|report| !report.load.is_stalled);
        // A node that this leader has never heard from may have caused the election, and was silent throughout it.
        let unobserved =
            if observed.reports.contains_key(&node) { Duration::ZERO } else { observed.election_time };
        let served_for = now.since(since).saturating_sub(observed.down_for(node) + unobserved);
        self.bakes() && !has_stopped && !works && served_for < self.policy().bake()
    }

    fn await_return(&self, node: NodeId) -> NodeAction {
        match SILENCE_MAX.saturating_sub(self.view.observed.down_for(node)) {
            Duration::ZERO => NodeAction::Fail(format!(
                "went down in its bake, and did not return within {} s",
                SILENCE_MAX.as_secs()
            )),
            left => NodeAction::Wait(WaitReason::DownDuringShift { left }),
        }
    }

    fn is_complete(&self) -> bool {
        let steps = &self.rollout.steps;
        steps.values().any(|step| *step == Step::Done)
            && steps.iter().all(|(node, step)| *step == Step::Done || self.is_skipped(*node))
    }

    /// Returns the nodes from which the end of the rollout would take the app too early.
    fn handovers(&self) -> Vec<(NodeId, WaitReason)> {
        if !self.is_complete() {
            return Vec::new();
        }
        let steps = &self.rollout.steps;
        let left = self.view.with_desired(Desired::Serve).map(|entry| entry.node);
        let left = BTreeSet::from_iter(left.filter(|node| !steps.contains_key(node)));
        let is_successor = |node| steps.get(&node) == Some(&Step::Done);
        left.into_iter()
            .filter_map(|node| Some((node, self.view.handover_wait(node, is_successor)?)))
            .collect()
    }

    fn fail_on_nodes(&self, failures: Vec<(NodeId, String)>, plan: &mut Plan) {
        let mut nodes_by_reason: Vec<(&str, Vec<String>)> = Vec::new();
        for (node, reason) in &failures {
            let name = self.view.fleet.node_name(*node);
            match nodes_by_reason.iter_mut().find(|(known, _)| known == reason) {
                Some((_, nodes)) => nodes.push(name),
                None => nodes_by_reason.push((reason, vec![name])),
            }
        }
        let describe = |(reason, mut nodes): (&str, Vec<String>)| {
            nodes.sort();
            format!("{}: {reason}", list_names("node", &nodes))
        };
        let reason = Vec::from_iter(nodes_by_reason.into_iter().map(describe)).join("; ");
        let is_new = |(node, _): &(NodeId, String)| !matches!(self.rollout.steps[node], Step::Failed { .. });
        let steps = Vec::from_iter(
            failures.into_iter().filter(is_new).map(|(node, reason)| (node, Step::Failed { reason })),
        );
        if !steps.is_empty() {
            let (app, generation) = (self.view.name.clone(), self.generation);
            plan.commands.push(Transition::Advance { app, generation, steps, why: String::new() });
        }
        self.fail(reason, plan);
    }

    fn fail(&self, reason: String, plan: &mut Plan) {
        let AppView { fleet, observed, name, .. } = *self.view;
        let (app, generation) = (name.clone(), self.generation);
        let has_traffic = fleet.has_traffic(name, generation);
        // What a user has ordered at once is not undone behind their back.
        let is_ordered =
            pace::is_requested_rollback(fleet, name, generation) || self.is_expedited && has_traffic;
        if !self.policy().auto_rollback || is_ordered {
            return plan.commands.push(Transition::Pause { app, generation, reason });
        }
        let serves = |node: &NodeId| {
            self.view.report(*node, generation).is_some_and(|it| it.readiness == Readiness::Serving)
        };
        let would_stop = self.rollout.from.is_some() && has_traffic && self.rollout.steps.keys().any(serves);
        match if would_stop { rollback::is_stable_dead(fleet, observed, name) } else { Some(false) } {
            Some(false) => plan.commands.push(Transition::RollBack { app, generation, reason }),
            Some(true) => {
                let reason = format!("{reason}; {} has no usable target", self.stable_name());
                plan.commands.push(Transition::Adopt { app, generation, reason });
            }
            None => {}
        }
    }
}
