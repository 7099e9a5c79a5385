//! Advances a rollout from node to node, or fails it.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::health::list_names;
use flotilla_raft_store::{
    Cause, Desired, Generation, GenerationId, NodeId, Promotion, Rollout, Step, Timestamp, Transition,
};
use flotilla_spec::RolloutStrategy;

use super::{
    AppView, NodeLiveness, Plan, ShiftBudget, WaitReason,
    cleanup::replaceable_ports,
    gate::{self, Verdict},
    handover::{self, NextOwner},
    join::Join,
    rollback::rollback_obstacle,
};
use crate::{
    balancer::names,
    certificates,
    cluster::observed::{BakeWindow, GenerationReport, ObservedNode, Readiness},
    coordinator::pace,
};

/// Minimum interval between two restarts of the period during which a rollout observes an app's new version on a node.
/// A flapping upstream target can restart that period repeatedly, and each restart writes a Raft log entry. This
/// interval limits the rate of those writes.
const BAKE_RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum length of a rollout's observation period on a node, as a multiple of its normal length. The period is
/// extended while there are too few requests to evaluate the new version. At this limit the rollout decides from the
/// requests seen so far, so that it also finishes when there is little traffic.
const BAKES_MAX: u32 = 3;
/// Delay before the leader records in the Raft log that a node is ready to serve a rollout's new config generation. If
/// the rollout starts to shift the node's traffic to that generation within this time, no separate readiness entry is
/// written.
const READY_RECORD_DELAY: Duration = Duration::from_millis(250);

/// For how many report timeouts a silent node holds a rollout if it last reported a problem with the new generation.
const NOT_READY_TIMEOUTS: u32 = 10;

/// The next action of a rollout on one node.
enum NodeAction {
    Step(Step),
    /// On this node, the new config generation has passed the rollout's observation period while receiving `percent` of
    /// the traffic. `observation` summarizes that traffic; it is `None` if the traffic was not checked against the
    /// thresholds that abort a rollout.
    Passed {
        percent: u8,
        observation: Option<String>,
    },
    /// The node is ready to shift traffic to the new config generation, as soon as the rollout strategy allows it.
    Shift,
    Wait(WaitReason),
    Fail(String),
    Idle,
}

/// A rollout in the `Progressing` state, with the inputs needed to plan it.
struct ActiveRollout<'a> {
    view: &'a AppView<'a>,
    generation: GenerationId,
    record: &'a Generation,
    rollout: &'a Rollout,
    /// Whether the rollout is expedited: it only waits for the new config generation to be ready, and skips canary
    /// steps, observation periods and manual promotion. See [`pace::is_expedited`].
    is_expedited: bool,
    /// Whether the app is about to be assigned to an additional node, in which case its rollout waits for that
    /// assignment.
    awaits_join: bool,
}

pub(super) fn progress(
    view: &AppView<'_>,
    generation: GenerationId,
    rollout: &Rollout,
    joins: &[Join],
    budget: &mut ShiftBudget,
    plan: &mut Plan,
) {
    let Ok(record) = view.fleet.generation(view.name, generation) else { return };
    let is_expedited = pace::is_expedited(view.fleet, view.name, generation);
    let awaits_join = joins.iter().any(Join::is_imminent);
    let active = ActiveRollout { view, generation, record, rollout, is_expedited, awaits_join };
    let mut moves = Vec::new();
    let mut waits = Vec::new();
    let mut failures = Vec::new();
    let mut may_shift = Vec::new();
    let mut passed = Vec::new();
    let mut observations = Vec::new();
    for (&node, step) in &rollout.steps {
        match active.next_action(node, step) {
            NodeAction::Step(step) => moves.push((node, step)),
            NodeAction::Passed { percent, observation: node_observation } => {
                passed.push((node, percent));
                observations.extend(node_observation.map(|summary| (node, summary)));
            }
            NodeAction::Shift => may_shift.push(node),
            NodeAction::Wait(cause) => waits.push((node, cause)),
            NodeAction::Fail(reason) => failures.push((node, reason)),
            NodeAction::Idle => {}
        }
    }
    if !failures.is_empty() {
        return active.fail(failures, plan);
    }
    let next_owners = active.next_owners();
    if let Some(cause) = failed_handover(&next_owners).or_else(|| active.failed_small_samples()) {
        return active.roll_back_or_pause(cause, plan);
    }
    active.advance_passed(&passed, &mut moves, &mut waits);
    active.shift(&may_shift, &next_owners, budget, &mut moves, &mut waits);
    active.record_ready(&may_shift, &mut moves, &mut waits);
    moves.sort_by_key(|(node, _)| *node);
    waits.sort_by_key(|(node, _)| *node);
    let handovers = active.handovers();
    let awaits_handover = !handovers.is_empty();
    waits.extend(handovers);
    if !moves.is_empty() {
        let cause = active.gate_summary(&moves, observations);
        plan.commands.push(Transition::Advance {
            app: view.name.clone(),
            generation,
            steps: moves,
            why: cause,
        });
    } else if awaits_join {
        // Ending now would withdraw the stable generation from a node that has no other yet.
    } else if active.is_complete() && active.holds_canaries() {
        // Only canaries are left, because the other nodes are down, drained or gone.
        let canaries = rollout.steps.iter().filter(|(_, step)| **step == Step::Done);
        waits.extend(canaries.map(|(node, _)| (*node, WaitReason::Promotion)));
    } else if active.is_complete() && !awaits_handover {
        plan.commands.push(Transition::Complete { app: view.name.clone(), generation });
    } else if rollout.steps.is_empty() {
        return active.roll_back_or_pause("every node has left the rollout".to_owned(), plan);
    } else if !waits.iter().any(|(_, cause)| cause.is_external()) && active.is_overdue() {
        let waits: Vec<String> = waits
            .into_iter()
            .map(|(node, cause)| view.wait_status(generation, node, cause).display(view.fleet).to_string())
            .collect();
        let deadline = humantime::format_duration(record.spec.rollout.progress_deadline);
        return active.roll_back_or_pause(format!("no progress for {deadline}: {}", waits.join("; ")), plan);
    }
    plan.waiting.extend(waits.into_iter().map(|(node, cause)| view.wait_status(generation, node, cause)));
}

/// Rolling back lets the app keep a host whose receiver has failed.
fn failed_handover(next_owners: &[NextOwner]) -> Option<String> {
    let NextOwner { app, host, .. } = next_owners.iter().find(|owner| owner.has_failed)?;
    Some(format!("the rollout of app `{app}`, which was to take over the host `{host}`, failed"))
}

/// If one of this app's host names is moving to another app whose rollout has not finished, this app's rollout must
/// wait. Returns that reason for waiting, if it applies.
fn pending_handover(next_owners: &[NextOwner]) -> Option<WaitReason> {
    let owner = next_owners.iter().find(|owner| !owner.has_failed)?;
    Some(WaitReason::HostHandover { host: owner.host.clone(), to: owner.app.clone() })
}

impl ActiveRollout<'_> {
    fn next_action(&self, node: NodeId, step: &Step) -> NodeAction {
        // Wherever the new generation has traffic, it is evaluated until the rollout ends, whether healthy or not.
        let report = self.view.report(node, self.generation);
        let serves = report.is_some_and(|report| report.readiness == Readiness::Serving);
        let window = self.view.observed.windows.get(&(self.view.name.clone(), node));
        let compared = window.zip(self.rollout.from).filter(|_| self.has_bake());
        let verdict = compared.map(|(window, from)| {
            gate::evaluate(&self.record.spec.rollout.abort_on, window, &self.version_name(from))
        });
        if serves && step.share().is_some() && matches!(self.view.liveness(node), NodeLiveness::Live(_)) {
            if let Some(failure) = report.and_then(GenerationReport::liveness_failure) {
                return NodeAction::Fail(failure);
            }
            if let Some(Verdict::Fail { description }) = verdict {
                return NodeAction::Fail(description);
            }
        }
        match step {
            Step::Done => return NodeAction::Idle,
            Step::Failed { reason } => return NodeAction::Fail(reason.clone()),
            Step::Preparing { .. } | Step::Ready | Step::Shifting { .. } | Step::Monitoring { .. } => {}
        }
        let node_report = match self.view.liveness(node) {
            NodeLiveness::Live(node_report) => node_report,
            NodeLiveness::Down if self.in_flight(node, step) => return self.down_during_shift(node),
            NodeLiveness::Down => return NodeAction::Wait(WaitReason::Down),
            NodeLiveness::Unknown => return NodeAction::Wait(WaitReason::NoReportYet),
        };
        if let Some(report) = report {
            match report.readiness {
                Readiness::Rejected if self.will_reallocate_ports(node) || self.has_just_resumed(step) => {
                    return NodeAction::Wait(WaitReason::Preparing { detail: report.detail() });
                }
                Readiness::Rejected => return NodeAction::Fail(report.detail()),
                Readiness::Ready | Readiness::Serving if report.digest != self.record.digest => {
                    return NodeAction::Wait(WaitReason::SpecMismatch);
                }
                Readiness::Preparing
                | Readiness::Ready
                | Readiness::Serving
                | Readiness::Draining
                | Readiness::Removed => {}
            }
        }
        if let (Step::Preparing { .. }, Some((host, origin))) =
            (step, certificates::first_missing(self.view.fleet, &self.record.spec))
        {
            let why = certificates::missing_reason(self.view.fleet, &host, origin);
            return NodeAction::Wait(WaitReason::Certificate { host, reason: why });
        }
        let detail = report.map(GenerationReport::detail).unwrap_or_default();
        let is_healthy = report.is_some_and(GenerationReport::is_healthy);
        let has_share = |percent| serves && report.is_some_and(|report| report.percent >= percent);
        let now = self.view.now;
        match step {
            Step::Preparing { .. } if is_healthy => NodeAction::Shift,
            Step::Preparing { since } => {
                let since = &certificates::last_progress_at(self.view.fleet, &self.record.spec).max(*since);
                let overdue = self.check_deadline(*since, node_report, "not ready", &detail);
                overdue.unwrap_or(NodeAction::Wait(WaitReason::Preparing { detail }))
            }
            Step::Ready if is_healthy => NodeAction::Shift,
            Step::Ready => NodeAction::Wait(WaitReason::NotReady { detail }),
            // No earlier generation is serving, so there is no baseline to compare with and no traffic to protect.
            Step::Shifting { .. } if serves && self.rollout.from.is_none() => NodeAction::Step(Step::Done),
            // Without a bake, the `Monitoring` step need not be recorded.
            Step::Shifting { percent, .. } if has_share(*percent) && is_healthy && !self.has_bake() => {
                NodeAction::Passed { percent: *percent, observation: None }
            }
            Step::Shifting { percent, .. } if has_share(*percent) => {
                NodeAction::Step(Step::Monitoring { since: now, percent: *percent })
            }
            Step::Shifting { since, .. } => {
                let overdue = self.check_deadline(*since, node_report, "not serving", &detail);
                overdue.unwrap_or(NodeAction::Wait(WaitReason::Shifting { detail }))
            }
            Step::Monitoring { since, percent } if serves && is_healthy => {
                self.bake(window, verdict, *since, *percent)
            }
            Step::Monitoring { since, percent } if now.since(*since) >= BAKE_RESTART_INTERVAL => {
                NodeAction::Step(Step::Monitoring { since: now, percent: *percent })
            }
            Step::Monitoring { .. } => NodeAction::Wait(WaitReason::Unhealthy { detail }),
            Step::Done | Step::Failed { .. } => NodeAction::Idle,
        }
    }

    /// Whether the rollout's config generation is about to be retried on `node` with newly allocated ports, after that
    /// node rejected it because a port was in use.
    fn will_reallocate_ports(&self, node: NodeId) -> bool {
        let entry = self.view.on_node(node).find(|entry| entry.generation == self.generation);
        // A report from before the ports were reallocated does not apply to the new ports.
        entry.is_some_and(|entry| {
            replaceable_ports(self.view, entry).is_some() || !self.view.has_applied(node, entry.assignment)
        })
    }

    /// Whether the step has begun again so recently that the node's report may be about the attempt before.
    fn has_just_resumed(&self, step: &Step) -> bool {
        matches!(step, Step::Preparing { since }
            if *since > self.rollout.started && self.view.now.since(*since) < self.view.observed.report_timeout)
    }

    fn check_deadline(
        &self,
        since: Timestamp,
        node_report: &ObservedNode,
        problem: &str,
        detail: &str,
    ) -> Option<NodeAction> {
        let deadline = self.record.spec.rollout.healthy_deadline;
        let overdue = self.view.elapsed_while_live(since, node_report) >= deadline
            && self.view.observed.grace_period_elapsed();
        let deadline = humantime::format_duration(deadline);
        let detail = if detail.is_empty() { "the node reported no details" } else { detail };
        overdue.then(|| NodeAction::Fail(format!("{problem} after {deadline}: {detail}")))
    }

    fn has_started_shifting(&self) -> bool {
        self.rollout.steps.values().any(|step| step.share().is_some())
    }

    /// Returns a balancer that may still send PROXY headers to a port on which the new generation takes none.
    fn proxy_header_sender(&self) -> Option<String> {
        let plain = names::without_proxy_header(&self.record.spec);
        let mut balancers = self.view.observed.balancers.iter();
        let sender =
            balancers.find(|balancer| plain.iter().any(|name| balancer.with_proxy_header.contains(name)));
        sender.map(|balancer| balancer.name.clone())
    }

    /// Returns the apps that are taking over host names from the app being rolled out. The rollout must wait until
    /// those apps serve the hosts. The result is empty once the rollout has started to shift traffic.
    fn next_owners(&self) -> Vec<NextOwner> {
        if self.has_started_shifting() || self.view.with_desired(Desired::Serve).next().is_none() {
            return Vec::new();
        }
        handover::next_owners(self.view.fleet, self.view.name)
    }

    fn version_name(&self, generation: GenerationId) -> String {
        self.view.fleet.version_name(self.view.name, generation)
    }

    fn failed_small_samples(&self) -> Option<String> {
        let (view, from) = (self.view, self.rollout.from.filter(|_| self.has_bake())?);
        let live = self.rollout.steps.keys().filter(|node| view.observed.live(**node).is_some());
        let windows = live.filter_map(|node| view.observed.windows.get(&(view.name.clone(), *node)));
        gate::check_small_samples(&self.record.spec.rollout.abort_on, windows, &self.version_name(from))
    }

    /// Whether each rollout step has an observation period, during which traffic is checked against the abort
    /// thresholds.
    fn has_bake(&self) -> bool {
        !self.is_expedited && self.rollout.from.is_some() && !self.record.spec.rollout.min_healthy.is_zero()
    }

    /// Returns the next rollout action for a node that is in its observation period, during which the new config
    /// generation serves traffic and is monitored. Only time monitored by the current leader counts towards the period.
    /// The period is extended if there are too few requests to evaluate the generation, unless the app has no traffic
    /// at all.
    fn bake(
        &self,
        window: Option<&BakeWindow>,
        verdict: Option<Verdict>,
        since: Timestamp,
        percent: u8,
    ) -> NodeAction {
        let Some(from) = self.rollout.from.filter(|_| self.has_bake()) else {
            return NodeAction::Passed { percent, observation: None };
        };
        let required = self.record.spec.rollout.min_healthy;
        let observed_for = window.map_or(Duration::ZERO, |window| window.age);
        let baked = self.view.now.since(since).min(observed_for);
        let left = required.saturating_sub(baked);
        match verdict {
            Some(Verdict::Fail { description }) => NodeAction::Fail(description),
            Some(Verdict::TooFewSamples { .. } | Verdict::Pass | Verdict::Silent { .. }) | None
                if !left.is_zero() =>
            {
                NodeAction::Wait(WaitReason::Baking { left, required, percent })
            }
            Some(Verdict::Silent { description, left: Duration::ZERO }) => NodeAction::Fail(description),
            Some(Verdict::Silent { description, left }) => {
                NodeAction::Wait(WaitReason::Silent { description, left })
            }
            Some(Verdict::TooFewSamples { sampled, required: needed, is_idle: false })
                if baked < required * BAKES_MAX =>
            {
                let left = (required * BAKES_MAX).saturating_sub(baked);
                NodeAction::Wait(WaitReason::Gate { sampled, required: needed, left })
            }
            Some(Verdict::TooFewSamples { .. } | Verdict::Pass) | None => {
                let observation = window.map(|window| {
                    format!("at {percent} %: {}", gate::summarize(window, &self.version_name(from)))
                });
                NodeAction::Passed { percent, observation }
            }
        }
    }

    /// Builds the event log message for the nodes that move to their next rollout stage, by joining the summaries of
    /// the traffic observed on each of them.
    fn gate_summary(&self, moves: &[(NodeId, Step)], observations: Vec<(NodeId, String)>) -> String {
        let advances = |node: &NodeId| moves.iter().any(|(moved, _)| moved == node);
        let summaries = observations.into_iter().filter(|(node, _)| advances(node));
        let summaries = summaries
            .map(|(node, observations)| format!("{} {observations}", self.view.fleet.node_name(node)));
        summaries.collect::<Vec<_>>().join("; ")
    }

    /// Raises the percentage of traffic that a rollout's new config generation receives, on the nodes in `passed`.
    /// These nodes have completed the observation period at their current percentage. In a rollout with canary nodes,
    /// and in a blue-green or all-at-once rollout, the nodes wait for each other before they advance.
    fn advance_passed(
        &self,
        passed: &[(NodeId, u8)],
        moves: &mut Vec<(NodeId, Step)>,
        waits: &mut Vec<(NodeId, WaitReason)>,
    ) {
        let since = self.view.now;
        let has_passed: BTreeSet<NodeId> = passed.iter().map(|(node, _)| *node).collect();
        let in_flight = self.rollout.steps.iter().filter(|(node, step)| self.in_flight(**node, step));
        let slowest =
            in_flight.filter_map(|(node, step)| Some((step.share()?, has_passed.contains(node)))).min();
        for &(node, percent) in passed {
            let next = self.percents().iter().copied().find(|next| *next > percent);
            let step = match next {
                None => Step::Done,
                Some(next) if self.waits_for_promotion(next) => {
                    waits.push((node, WaitReason::Promotion));
                    continue;
                }
                Some(_)
                    if self.moves_together() && slowest.is_some_and(|slowest| slowest < (percent, true)) =>
                {
                    waits.push((node, WaitReason::OthersBaking));
                    continue;
                }
                Some(percent) => Step::Shifting { since, percent },
            };
            moves.push((node, step));
        }
    }

    /// Returns the percentages of traffic that the new config generation receives on each node in successive rollout
    /// steps.
    fn percents(&self) -> &[u8] {
        let policy = &self.record.spec.rollout;
        let in_one_step =
            self.is_expedited || self.rollout.from.is_none() || policy.strategy == RolloutStrategy::AllAtOnce;
        if in_one_step { &[100] } else { &policy.steps }
    }

    fn moves_together(&self) -> bool {
        let policy = &self.record.spec.rollout;
        match policy.strategy {
            RolloutStrategy::Rolling | RolloutStrategy::Canary => policy.canaries() > 0,
            RolloutStrategy::BlueGreen | RolloutStrategy::AllAtOnce => true,
        }
    }

    /// Whether a rollout must wait for a user's approval (promotion) before it sends the given percentage of traffic to
    /// the new config generation. Approval is required only once, before reaching 100%.
    fn waits_for_promotion(&self, percent: u8) -> bool {
        let needs_promotion =
            !self.record.spec.rollout.auto_promote && self.rollout.promotion == Promotion::AsSpecified;
        needs_promotion && !self.is_expedited && self.rollout.from.is_some() && percent == 100
    }

    /// Whether a rollout must keep the new config generation limited to its canary nodes until a user promotes it.
    fn holds_canaries(&self) -> bool {
        let policy = &self.record.spec.rollout;
        let in_waves = matches!(policy.strategy, RolloutStrategy::Rolling | RolloutStrategy::Canary);
        in_waves && policy.canaries() > 0 && self.waits_for_promotion(100)
    }

    /// Records in a rollout which nodes are `Ready`: they have compiled the app's new configuration, but may not move
    /// traffic to it yet. A node is recorded only once `READY_RECORD_DELAY` has passed since it started preparing,
    /// which saves a Raft log entry if it can move traffic sooner.
    fn record_ready(
        &self,
        may_shift: &[NodeId],
        moves: &mut Vec<(NodeId, Step)>,
        waits: &mut Vec<(NodeId, WaitReason)>,
    ) {
        let advancing: BTreeSet<NodeId> = moves.iter().map(|(node, _)| *node).collect();
        let is_due = |node: &&NodeId| match self.rollout.steps.get(node) {
            Some(Step::Preparing { since }) => self.view.now.since(*since) >= READY_RECORD_DELAY,
            Some(_) | None => false,
        };
        let ready: BTreeSet<NodeId> =
            may_shift.iter().filter(is_due).filter(|node| !advancing.contains(node)).copied().collect();
        moves.extend(ready.iter().map(|node| (*node, Step::Ready)));
        waits.retain(|(waiting, _)| !ready.contains(waiting));
    }

    /// Chooses the nodes that now move more of the app's traffic to the new config generation, and the percentage of
    /// traffic that this generation gets on each.
    fn shift(
        &self,
        may_shift: &[NodeId],
        next_owners: &[NextOwner],
        budget: &mut ShiftBudget,
        moves: &mut Vec<(NodeId, Step)>,
        waits: &mut Vec<(NodeId, WaitReason)>,
    ) {
        if may_shift.is_empty() {
            return;
        }
        let mut may_shift = may_shift.to_vec();
        // Nodes on which the old generation is unhealthy go first, because they have the least to lose. The rest go one
        // failure domain at a time.
        let zone =
            |node: &NodeId| self.view.fleet.members.get(node).map(|member| (&member.region, &member.zone));
        // A canary without requests would prove nothing.
        let is_idle = |node: NodeId| {
            let load = self.view.observed.live(node).and_then(|report| report.load.apps.get(self.view.name));
            self.record.spec.rollout.canaries() > 0 && load.is_none_or(|load| load.requests_per_second == 0)
        };
        may_shift.sort_by_cached_key(|node| {
            (self.view.is_serving_healthy(*node), is_idle(*node), zone(node), *node)
        });
        let steps = &self.rollout.steps;
        let has_started = self.has_started_shifting();
        let can_shift: BTreeSet<NodeId> = may_shift.iter().copied().collect();
        let ready = |(node, step): (&NodeId, &Step)| {
            *step == Step::Ready
                || step.share().is_some()
                || can_shift.contains(node)
                || self.is_skipped(*node)
        };
        let reason = if !has_started && !steps.iter().all(ready) {
            Some(WaitReason::OthersNotReady)
        } else if let Some(reason) = pending_handover(next_owners) {
            Some(reason)
        } else if let Some(balancer) = self.proxy_header_sender() {
            Some(WaitReason::ProxyHeader { balancer })
        } else if !has_started && !budget.try_acquire() {
            Some(WaitReason::ShiftLimit)
        } else {
            None
        };
        if let Some(reason) = reason {
            waits.extend(may_shift.into_iter().map(|node| (node, reason.clone())));
            return;
        }
        may_shift.retain(|&node| {
            let Some(reason) = self.wait_for_last_step(node) else { return true };
            waits.push((node, reason));
            false
        });
        // No earlier generation is serving, so all nodes can shift at once.
        if self.rollout.from.is_none() {
            moves.extend(may_shift.into_iter().map(|node| self.first_shift(node, 100)));
            return;
        }
        match self.record.spec.rollout.strategy {
            RolloutStrategy::Rolling | RolloutStrategy::Canary => {
                self.shift_in_waves(&may_shift, moves, waits)
            }
            RolloutStrategy::BlueGreen | RolloutStrategy::AllAtOnce => {
                // A late node joins the others at their traffic share. The new generation is ready on every node that
                // shifts, and the old one stays warm for a rollback.
                let least = steps.values().filter_map(Step::share).min();
                let percent = least.unwrap_or(self.percents()[0]);
                if !has_started && self.waits_for_promotion(percent) {
                    waits.extend(may_shift.into_iter().map(|node| (node, WaitReason::Promotion)));
                } else {
                    moves.extend(may_shift.into_iter().map(|node| self.first_shift(node, percent)));
                }
            }
        }
    }

    /// Whether the node serves an older generation. Without one, the new generation gets all of its clients.
    fn can_split(&self, node: NodeId) -> bool {
        self.view
            .on_node(node)
            .any(|entry| entry.generation != self.generation && entry.assignment.desired == Desired::Serve)
    }

    fn first_shift(&self, node: NodeId, percent: u8) -> (NodeId, Step) {
        let percent = if self.can_split(node) { percent } else { 100 };
        (node, Step::Shifting { since: self.view.now, percent })
    }

    /// Holds a node that cannot split its traffic until the rollout may go to 100 %, unless no node serves the app.
    fn wait_for_last_step(&self, node: NodeId) -> Option<WaitReason> {
        let steps = &self.rollout.steps;
        if self.percents()[0] == 100
            || self.can_split(node)
            || steps.values().any(|step| step.share() == Some(100))
        {
            return None;
        }
        let is_up = |other: NodeId| !matches!(self.view.liveness(other), NodeLiveness::Down);
        let is_served = self.view.with_desired(Desired::Serve).any(|entry| is_up(entry.node));
        let goes_first = |(&other, step): (&NodeId, &Step)| {
            self.can_split(other) && (self.in_flight(other, step) || is_up(other))
        };
        match steps.iter().any(goes_first) {
            true => Some(WaitReason::Canaries),
            false => (is_served && self.waits_for_promotion(100)).then_some(WaitReason::Promotion),
        }
    }

    /// Plans the next traffic shifts of a rollout. The canary nodes go first, and step through all configured
    /// percentages of traffic for the new config generation. The other nodes follow, at most `max_parallel` at a time.
    fn shift_in_waves(
        &self,
        may_shift: &[NodeId],
        moves: &mut Vec<(NodeId, Step)>,
        waits: &mut Vec<(NodeId, WaitReason)>,
    ) {
        let (policy, steps) = (&self.record.spec.rollout, &self.rollout.steps);
        let canaries = usize::try_from(policy.canaries()).unwrap_or(usize::MAX).min(steps.len());
        // A node that finishes in this round frees its slot immediately, in the same command.
        let all_steps = steps.iter().chain(moves.iter().map(|(node, step)| (node, step)));
        let done: BTreeSet<NodeId> =
            all_steps.filter(|(_, step)| **step == Step::Done).map(|(node, _)| *node).collect();
        let mut in_flight =
            steps.iter().filter(|(node, step)| self.in_flight(**node, step) && !done.contains(node)).count();
        let wave = pace::wave_size(policy.max_parallel, steps.len(), done.len());
        let mut shifting = BTreeSet::new();
        for &node in may_shift {
            let is_canary = done.len() < canaries;
            let (limit, percent) = match (is_canary, canaries) {
                (true, _) => (canaries - done.len(), self.percents()[0]),
                (false, 0) => (wave, self.percents()[0]),
                (false, _) => (wave, 100),
            };
            let reason = if !is_canary && canaries > 0 && self.waits_for_promotion(percent) {
                WaitReason::Promotion
            } else if in_flight >= limit {
                if is_canary { WaitReason::Canaries } else { WaitReason::WaveFull }
            } else if self.takes_the_last_replica(node, &shifting, &done) {
                WaitReason::LastReplica
            } else {
                in_flight += 1;
                shifting.insert(node);
                moves.push(self.first_shift(node, percent));
                continue;
            };
            waits.push((node, reason));
        }
    }

    /// Whether `node` counts against a rollout's `max_parallel` limit. A node counts while its traffic is being moved
    /// to the app's new config generation, or while the result is being monitored.
    ///
    /// A node that goes down at that stage keeps counting until it is back and has reported its status, because the new
    /// generation may have crashed it. The exceptions are an app's first rollout, in which all nodes switch together,
    /// a rollout that skips its canary checks, and a node that is running but does not receive the leader's messages.
    fn in_flight(&self, node: NodeId, step: &Step) -> bool {
        match step {
            Step::Shifting { .. } | Step::Monitoring { .. } => match self.view.liveness(node) {
                NodeLiveness::Live(_) | NodeLiveness::Unknown => true,
                NodeLiveness::Down => {
                    let is_unreachable =
                        self.view.observed.recent_report(node).is_some_and(|report| report.is_unreachable);
                    self.rollout.from.is_some() && !self.is_expedited && !is_unreachable
                }
            },
            Step::Preparing { .. } | Step::Ready | Step::Done | Step::Failed { .. } => false,
        }
    }

    /// Returns the next rollout action for a node that went down while shifting traffic to the new config generation:
    /// wait for the node, and fail the rollout if it stays down longer than the spec's `healthy_deadline` timeout.
    fn down_during_shift(&self, node: NodeId) -> NodeAction {
        let deadline = self.record.spec.rollout.healthy_deadline;
        let left = deadline.saturating_sub(self.view.observed.down_for(node));
        if left.is_zero() {
            let deadline = humantime::format_duration(deadline);
            return NodeAction::Fail(format!(
                "went down while shifting traffic and did not recover within {deadline}"
            ));
        }
        NodeAction::Wait(WaitReason::DownDuringShift { left })
    }

    /// Whether a rollout must postpone shifting traffic on `node`, because the app would otherwise have no healthy
    /// replica that is not being updated. If `node` is the app's only live node, waiting would not help and this
    /// returns false, unless the app is being added to another node.
    fn takes_the_last_replica(
        &self,
        node: NodeId,
        shifting: &BTreeSet<NodeId>,
        done: &BTreeSet<NodeId>,
    ) -> bool {
        let view = self.view;
        let stays = |other: NodeId| {
            let step = self.rollout.steps.get(&other).filter(|_| !done.contains(&other));
            other != node && !shifting.contains(&other) && !matches!(step, Some(Step::Shifting { .. }))
        };
        let another =
            view.assigned.iter().any(|entry| stays(entry.node) && view.is_serving_healthy(entry.node));
        let alone = !self.rollout.steps.keys().any(|other| {
            *other != node
                && view.observed.live(*other).is_some()
                && self.wait_for_last_step(*other).is_none()
        });
        view.is_serving_healthy(node) && !another && (!alone || self.awaits_join)
    }

    /// Whether the rollout continues without `node`, because it is down. A few lost reports must not void a failed check.
    fn is_skipped(&self, node: NodeId) -> bool {
        let observed = self.view.observed;
        let held = observed.report_timeout..observed.report_timeout * NOT_READY_TIMEOUTS;
        let last = observed.reports.get(&node).filter(|last| held.contains(&last.age) && !last.stopping);
        let report = last.and_then(|last| last.generations.get(&(self.view.name.clone(), self.generation)));
        matches!(self.view.liveness(node), NodeLiveness::Down)
            && report.is_none_or(|report| report.obstacle.is_none())
    }

    /// Whether all nodes have finished the rollout, except those that are down. When such a node returns, it catches up
    /// to the config generation that the cluster state assigns to it.
    fn is_complete(&self) -> bool {
        let steps = &self.rollout.steps;
        let settled = |(node, step): (&NodeId, &Step)| {
            *step == Step::Done || (self.is_skipped(*node) && !self.in_flight(*node, step))
        };
        steps.values().any(|step| *step == Step::Done) && steps.iter().all(settled)
    }

    /// Returns the nodes from which the end of the rollout would take the app too early.
    fn handovers(&self) -> Vec<(NodeId, WaitReason)> {
        if !self.is_complete() {
            return Vec::new();
        }
        let steps = &self.rollout.steps;
        let left = self.view.with_desired(Desired::Serve).map(|entry| entry.node);
        let left: BTreeSet<NodeId> = left.filter(|node| !steps.contains_key(node)).collect();
        let is_successor = |node| steps.get(&node) == Some(&Step::Done);
        left.into_iter()
            .filter_map(|node| Some((node, self.view.handover_wait(node, is_successor)?)))
            .collect()
    }

    /// Whether the rollout has exceeded its progress deadline. Time spent monitoring a healthy new config generation
    /// counts as progress, however long it takes.
    fn is_overdue(&self) -> bool {
        let bakes = self.rollout.steps.iter().any(|(node, step)| {
            let is_healthy =
                self.view.report(*node, self.generation).is_some_and(GenerationReport::is_healthy);
            is_healthy && matches!(step, Step::Monitoring { .. })
        });
        // Time spent waiting for a certificate does not count.
        let certified = certificates::last_progress_at(self.view.fleet, &self.record.spec);
        let mut elapsed = self.view.now.since(self.rollout.progressed.max(certified));
        // A canary may have waited for its promotion for longer than the deadline, and must survive a restart of its
        // node. The time counts from the node's return; `down_during_shift` limits how long it may be down.
        let steps = &self.rollout.steps;
        let is_held =
            self.waits_for_promotion(self.percents()[0]) && steps.values().all(|step| *step == Step::Ready);
        for (node, _) in steps.iter().filter(|(node, step)| is_held || self.in_flight(**node, step)) {
            elapsed = elapsed.min(
                self.view.observed.live(*node).map_or(Duration::ZERO, |node_report| node_report.live_for),
            );
        }
        !bakes
            && elapsed >= self.record.spec.rollout.progress_deadline
            && self.view.observed.grace_period_elapsed()
    }

    fn fail(&self, failures: Vec<(NodeId, String)>, plan: &mut Plan) {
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
        let messages: Vec<String> = nodes_by_reason.into_iter().map(describe).collect();
        let is_new = |(node, _): &(NodeId, String)| !matches!(self.rollout.steps[node], Step::Failed { .. });
        let steps: Vec<_> = failures
            .into_iter()
            .filter(is_new)
            .map(|(node, reason)| (node, Step::Failed { reason }))
            .collect();
        if !steps.is_empty() {
            let (app, generation) = (self.view.name.clone(), self.generation);
            plan.commands.push(Transition::Advance { app, generation, steps, why: String::new() });
        }
        self.roll_back_or_pause(messages.join("; "), plan);
    }

    fn roll_back_or_pause(&self, reason: String, plan: &mut Plan) {
        let (app, generation) = (self.view.name.clone(), self.generation);
        // A failed rollback is paused, not rolled back, because the version that it replaces is worse.
        let is_rollback = self.view.app.history.back().is_some_and(|last| match last.cause {
            Cause::Applied => false,
            Cause::RolledBackTo { .. } => true,
        });
        if !self.record.spec.rollout.auto_rollback || is_rollback {
            return plan.commands.push(Transition::Pause { app, generation, reason });
        }
        let AppView { fleet, observed, .. } = self.view;
        plan.commands.push(match rollback_obstacle(fleet, observed, &app) {
            None => Transition::RollBack { app, generation, reason },
            // The nodes of the stable generation may not have found this leader yet.
            Some(_) if !observed.grace_period_elapsed() => return,
            Some(obstacle) => Transition::Pause { app, generation, reason: format!("{reason}; {obstacle}") },
        });
    }
}
