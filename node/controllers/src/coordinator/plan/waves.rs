//! Decides which nodes shift next, and to which share.

use std::collections::BTreeSet;

use flotilla_raft_store::{Desired, NodeId, Promotion, Step};
use flotilla_spec::RolloutStrategy;

use super::{
    NodeLiveness, WaitReason,
    progress::{ActiveRollout, Decisions},
};
use crate::pace;

impl ActiveRollout<'_> {
    /// The shares that the candidate gets on a node, one after the other.
    pub(super) fn percents(&self) -> &[u8] {
        let is_one_step = self.is_at_once || self.policy().strategy == RolloutStrategy::AllAtOnce;
        if is_one_step { &[100] } else { &self.policy().steps }
    }

    /// Whether a node bakes. Unless the spec asks for more, only the first wave does: the next has nothing new to show.
    pub(super) fn bakes(&self) -> bool {
        let policy = self.policy();
        let is_first_wave = !self.rollout.steps.values().any(|step| *step == Step::Done);
        let has_own_steps = self.percents().len() > 1 && policy.canaries() == 0;
        self.is_gated && (is_first_wave || has_own_steps || policy.min_healthy.is_some())
    }

    /// Whether `auto_promote = false` keeps the candidate from getting all clients of a node.
    pub(super) fn needs_promotion(&self) -> bool {
        pace::needs_promotion(self.view.fleet, self.view.name, self.generation)
    }

    pub(super) fn is_in_waves(&self) -> bool {
        match self.policy().strategy {
            RolloutStrategy::Rolling | RolloutStrategy::Canary => !self.is_at_once,
            RolloutStrategy::BlueGreen | RolloutStrategy::AllAtOnce => false,
        }
    }

    /// Moves the nodes that have passed their bake to their next step. Canaries wait for each other, and so do nodes that
    /// do not shift in waves.
    pub(super) fn advance_passed(&self, passed: &[(NodeId, u8)], decisions: &mut Decisions) {
        let has_passed = BTreeSet::from_iter(passed.iter().map(|(node, _)| *node));
        let in_flight = self.rollout.steps.iter().filter(|(node, step)| self.is_in_flight(**node, step));
        let slowest =
            in_flight.filter_map(|(node, step)| Some((step.share()?, has_passed.contains(node)))).min();
        let move_together = !self.is_in_waves() || self.policy().canaries() > 0;
        for &(node, percent) in passed {
            match self.percents().iter().copied().find(|next| *next > percent) {
                None => decisions.moves.push((node, Step::Done)),
                Some(100) if self.needs_promotion() => decisions.waits.push((node, WaitReason::Promotion)),
                Some(_) if move_together && slowest.is_some_and(|slowest| slowest < (percent, true)) => {
                    decisions.waits.push((node, WaitReason::OthersBaking));
                }
                Some(percent) => {
                    decisions.moves.push((node, Step::Shifting { since: self.view.now, percent }))
                }
            }
        }
    }

    /// Gives the candidate its first share on those of the `ready` nodes whose turn it is.
    pub(super) fn shift(&self, ready: &[NodeId], decisions: &mut Decisions) {
        let mut ready = ready.to_vec();
        ready.retain(|&node| {
            self.wait_for_last_step(node).map(|reason| decisions.waits.push((node, reason))).is_none()
        });
        if self.is_in_waves() {
            return self.shift_in_waves(ready, decisions);
        }
        // A late node joins the others at their share.
        let least = self.rollout.steps.values().filter_map(Step::share).min().filter(|_| !self.is_at_once);
        match least.unwrap_or(self.percents()[0]) {
            100 if self.needs_promotion() => {
                decisions.waits.extend(ready.into_iter().map(|node| (node, WaitReason::Promotion)))
            }
            percent => decisions.moves.extend(ready.into_iter().map(|node| self.first_shift(node, percent))),
        }
    }

    /// The canaries go through the steps first. The other nodes follow, at most `max_parallel` at a time.
    fn shift_in_waves(&self, mut ready: Vec<NodeId>, Decisions { moves, waits }: &mut Decisions) {
        let (policy, steps) = (self.policy(), &self.rollout.steps);
        let canaries = usize::try_from(policy.canaries()).unwrap_or(usize::MAX).min(steps.len());
        // A node that finishes in this round frees its place in the same command.
        let all_steps = steps.iter().chain(moves.iter().map(|(node, step)| (node, step)));
        let done =
            BTreeSet::from_iter(all_steps.filter(|(_, step)| **step == Step::Done).map(|(node, _)| *node));
        let in_flight =
            steps.iter().filter(|(node, step)| self.is_in_flight(**node, step) && !done.contains(node));
        let (is_canary, wave) =
            (done.len() < canaries, pace::wave_size(policy.max_parallel, steps.len(), done.len()));
        let (limit, reason) = match is_canary {
            // A canary that is down is not replaced, or a restart of each node would spread the candidate to all.
            _ if self.rollout.promotion == Promotion::Awaited => (0, WaitReason::Promotion),
            true => (canaries - done.len(), WaitReason::Canaries),
            false if canaries > 0 && self.needs_promotion() => (0, WaitReason::Promotion),
            false => (wave, WaitReason::WaveFull),
        };
        let percent = if is_canary || canaries == 0 { self.percents()[0] } else { 100 };
        self.sort_for_waves(&mut ready);
        let waiting = ready.split_off(limit.saturating_sub(in_flight.count()).min(ready.len()));
        moves.extend(ready.into_iter().map(|node| self.first_shift(node, percent)));
        waits.extend(waiting.into_iter().map(|node| (node, reason.clone())));
    }

    /// Nodes with a good part of the requests go first, because a bake without any proves nothing. Then zone by zone.
    fn sort_for_waves(&self, nodes: &mut [NodeId]) {
        let view = self.view;
        let stable = (view.name.clone(), self.rollout.from.unwrap_or_default());
        // The rate covers one second. For a gate, the nodes also report their recent requests.
        let requests = |node: &NodeId| {
            let report = view.observed.live(*node)?;
            let rate = report.load.apps.get(view.name).map_or(0, |load| load.requests_per_second);
            Some(rate + report.stats.get(&stable).map_or(0, |recent| recent.requests))
        };
        let requests = |node: &NodeId| requests(node).unwrap_or(0);
        let highest = nodes.iter().map(requests).max().unwrap_or(0);
        let zone = |node: &NodeId| view.fleet.members.get(node).map(|member| (&member.region, &member.zone));
        nodes.sort_by_cached_key(|node| (requests(node) * 2 < highest, zone(node), *node));
    }

    /// Whether the node serves an older generation. Without one, the candidate gets all of its clients.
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
            self.can_split(other) && (self.is_in_flight(other, step) || is_up(other))
        };
        match steps.iter().any(goes_first) {
            true => Some(WaitReason::Canaries),
            false => (is_served && self.needs_promotion()).then_some(WaitReason::Promotion),
        }
    }
}
