//! Applies the coordinator's decisions about rollouts. One that no longer matches the state is rejected as stale.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_spec::AppName;

use super::{Promotion, Rollout, RolloutState, Step, StopReason};
use crate::{
    Desired, Fleet, GenerationId, GenerationState, NodeId, Rejection,
    fleet::{LogPosition, Rule, assignment::stale},
};

impl Fleet {
    pub(in crate::fleet) fn advance(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        steps: &[(NodeId, Step)],
        why: &str,
    ) -> Result<(), Rejection> {
        let mut rollout =
            Rollout::clone(self.rollout_in_state(RolloutState::Progressing, app, generation)?);
        for (node, to) in steps {
            let step =
                rollout.steps.get_mut(node).ok_or_else(|| stale("the node is not part of the rollout"))?;
            if to.share().is_some_and(|percent| !(1..=100).contains(&percent)) {
                return Err(stale("a traffic share must be 1 to 100 percent"));
            }
            let is_forward = to.rank() > step.rank();
            if !is_forward && !step.restarts_bake(to) {
                return Err(stale("the node has already reached that step"));
            }
            if is_forward {
                rollout.progressed = rollout.progressed.max(at.time);
            }
            step.clone_from(to);
        }
        // A first generation takes all traffic on every node, so a single event on completion is enough.
        if rollout.from.is_some()
            && let Some(progress) = self.describe_steps(steps, why)
        {
            self.record_version_event(at, app, generation, &progress);
        }
        self.rollouts.insert((app.clone(), generation), Arc::new(rollout));
        if steps.iter().any(|(_, step)| step.share().is_some()) {
            self.supersede_candidate_before(at, app, generation);
        }
        for (node, step) in steps {
            if let Some(percent) = step.share() {
                self.raise_traffic_share(at, *node, app, generation, percent);
            }
            if let Step::Failed { reason } = step {
                let message = format!(
                    "node {}: {version}: {reason}",
                    self.node_name(*node),
                    version = self.version_name(app, generation)
                );
                self.record_event(at, Some(app), Some(*node), message);
            }
        }
        Ok(())
    }

    /// Builds the event log message that names the nodes that start shifting traffic to a rollout's new config
    /// generation, and those that have finished; `None` if there are neither.
    fn describe_steps(&self, steps: &[(NodeId, Step)], reason: &str) -> Option<String> {
        let mut shares: BTreeMap<u8, Vec<String>> = BTreeMap::new();
        let mut done = Vec::new();
        for (node, step) in steps {
            match step {
                Step::Shifting { percent, .. } => {
                    shares.entry(*percent).or_default().push(self.node_name(*node));
                }
                Step::Done => done.push(self.node_name(*node)),
                Step::Preparing { .. } | Step::Ready | Step::Monitoring { .. } | Step::Failed { .. } => {}
            }
        }
        let shares = shares
            .iter()
            .map(|(percent, on)| format!("receives {percent} % of the traffic on {}", on.join(", ")));
        let done = (!done.is_empty()).then(|| format!("fully rolled out on {}", done.join(", ")));
        let progress: Vec<String> = shares.chain(done).collect();
        let suffix = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
        (!progress.is_empty()).then(|| format!("{}{suffix}", progress.join("; ")))
    }

    pub(in crate::fleet) fn await_promotion(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
    ) -> Result<(), Rejection> {
        if self.rollout_in_state(RolloutState::Progressing, app, generation)?.promotion
            != Promotion::AsSpecified
        {
            return Err(stale("the rollout waits already, or has been promoted"));
        }
        if let Some(rollout) = self.rollout_mut(app, generation) {
            rollout.promotion = Promotion::Awaited;
        }
        self.record_version_event(at, app, generation, "waits to be promoted");
        Ok(())
    }

    pub(in crate::fleet) fn complete(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
    ) -> Result<(), Rejection> {
        let rollout = self.rollout_in_state(RolloutState::Progressing, app, generation)?;
        let steps = || rollout.steps.values();
        if !steps().any(|step| *step == Step::Done) || steps().any(|step| matches!(step, Step::Failed { .. }))
        {
            return Err(stale("no step is done, or one has failed"));
        }
        self.make_stable(at, app, generation, "is serving");
        Ok(())
    }

    pub(in crate::fleet) fn adopt(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        reason: &str,
    ) -> Result<(), Rejection> {
        self.rollout_in_state(RolloutState::Progressing, app, generation)?;
        if !self.has_traffic(app, generation) {
            return Err(stale("the generation serves on no node"));
        }
        self.set_reason(app, generation, StopReason::Failure(reason.to_owned()));
        self.make_stable(at, app, generation, &format!("failed, but stays: {reason}"));
        Ok(())
    }

    fn make_stable(&mut self, at: LogPosition, app: &AppName, generation: GenerationId, event: &str) {
        for older in self.generation_ids(app).into_iter().filter(|other| *other < generation) {
            self.withdraw(at, app, older);
        }
        // A node that was skipped switches as soon as the generation is ready there.
        for node in Vec::from_iter(self.nodes_of(app, generation)) {
            self.raise_traffic_share(at, node, app, generation, 100);
        }
        if let Some(record) = self.apps.get_mut(app) {
            Arc::make_mut(record).serving = Some(generation);
        }
        self.set_generation_state(app, generation, GenerationState::Serving);
        self.finish_rollout(at, app, generation, RolloutState::Completed);
        self.record_version_event(at, app, generation, event);
        self.collect_garbage(at, app);
    }

    /// Takes one commit, because the stable generation is still loaded on the nodes.
    pub(in crate::fleet) fn roll_back_rollout(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        reason: &str,
    ) -> Result<(), Rejection> {
        let from = self.rollout_in_state(RolloutState::Progressing, app, generation)?.from;
        self.begin_rollback(at, app, generation, from, &StopReason::Failure(reason.to_owned()));
        Ok(())
    }

    pub(super) fn begin_rollback(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        from: Option<GenerationId>,
        reason: &StopReason,
    ) {
        self.supersede_candidate_before(at, app, generation);
        self.set_generation_state(app, generation, GenerationState::Failed);
        self.set_reason(app, generation, reason.clone());
        if let Some(rollout) = self.rollout_mut(app, generation) {
            rollout.progressed = rollout.progressed.max(at.time);
            rollout.state = RolloutState::RollingBack;
        }
        match from {
            Some(from) => {
                for other in
                    self.generation_ids(app).into_iter().filter(|id| *id != from && *id <= generation)
                {
                    self.withdraw(at, app, other);
                }
                let lost = self
                    .lost_hosts(app)
                    .into_iter()
                    .map(|(host, owner)| format!("; host `{host}` now belongs to app {owner}"));
                let event = format!(
                    "is rolling back to {}: {reason}{}",
                    self.version_name(app, from),
                    String::from_iter(lost)
                );
                self.record_version_event(at, app, generation, &event);
                // The next version may be the fix, and need not wait for the nodes to return.
                if self.is_followed(app, generation) {
                    self.finish_rollout(at, app, generation, RolloutState::RolledBack);
                }
            }
            // What a superseded first version has left serving is better than nothing.
            None => {
                self.withdraw(at, app, generation);
                self.finish_rollout(at, app, generation, RolloutState::Failed);
                self.record_version_event(at, app, generation, &format!("failed: {reason}"));
            }
        }
        self.collect_garbage(at, app);
    }

    pub(in crate::fleet) fn finish_rollback(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        missing: &str,
    ) -> Result<(), Rejection> {
        let rollout = Arc::clone(self.rollout_in_state(RolloutState::RollingBack, app, generation)?);
        let mut message =
            format!("rolled back to {}", self.version_name(app, rollout.from.unwrap_or_default()));
        if missing.is_empty() {
            self.finish_rollout(at, app, generation, RolloutState::RolledBack);
        } else {
            let reason = format!("{}; during the rollback: {missing}", rollout.reason_text());
            self.set_reason(app, generation, StopReason::Failure(reason));
            self.finish_rollout(at, app, generation, RolloutState::Failed);
            message += &format!(", but not on all nodes: {missing}");
        }
        self.record_event(at, Some(app), None, message);
        Ok(())
    }

    /// Pauses a rollout that is progressing or rolling back.
    pub(in crate::fleet) fn pause(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        reason: &str,
    ) -> Result<(), Rejection> {
        if self.rollout_in_state(RolloutState::RollingBack, app, generation).is_err() {
            self.rollout_in_state(RolloutState::Progressing, app, generation)?;
        }
        self.set_paused(at, app, generation, StopReason::Failure(reason.to_owned()));
        Ok(())
    }

    pub(super) fn set_paused(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        reason: StopReason,
    ) {
        let message = format!("rollout of {} paused: {reason}", self.version_name(app, generation));
        if let Some(rollout) = self.rollout_mut(app, generation) {
            (rollout.state, rollout.reason) = (RolloutState::Paused, Some(reason));
        }
        self.record_event(at, Some(app), None, message);
    }

    /// Ends a candidate that waits for a person, in favour of the version behind it.
    pub(in crate::fleet) fn replace_candidate(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
    ) -> Result<(), Rejection> {
        let waits =
            self.candidate(app).is_some_and(|(id, rollout)| id == generation && rollout.waits_for_a_person());
        let next = self
            .newest_rollout(app)
            .filter(|(id, rollout)| waits && *id > generation && rollout.state == RolloutState::Progressing);
        let (next, _) = next.ok_or_else(|| stale("no version waits for that candidate"))?;
        self.supersede_candidate_before(at, app, next);
        Ok(())
    }

    /// Makes room for a new version: ends each unfinished rollout but that of a candidate with traffic. A first version
    /// has no gate, so it is not waited for, and serves until the next one takes over.
    pub(in crate::fleet) fn make_room(&mut self, at: LogPosition, app: &AppName) {
        let stays = self.candidate(app).filter(|(id, rollout)| {
            self.follows(Rule::WaitingVersions) && rollout.from.is_some() && self.has_traffic(app, *id)
        });
        self.supersede_all_but(at, app, stays.map(|(id, _)| id));
    }

    /// Ends the unfinished rollouts of an app, and removes their generations where they do not serve.
    pub(in crate::fleet) fn supersede_all_but(
        &mut self,
        at: LogPosition,
        app: &AppName,
        kept: Option<GenerationId>,
    ) {
        let ended = self.unfinished_rollouts(app).rev().map(|(id, _)| id).filter(|id| Some(*id) != kept);
        for generation in Vec::from_iter(ended) {
            self.supersede(at, app, generation);
        }
        let serving = self.apps.get(app).and_then(|record| record.serving);
        for other in self.generation_ids(app).into_iter().filter(|id| ![serving, kept].contains(&Some(*id))) {
            if !self.withdraw_unserved(at, app, other) {
                self.set_generation_state(app, other, GenerationState::Draining);
            }
        }
    }

    /// Ends the candidate, unless that is `next`, and returns its traffic to the stable version.
    fn supersede_candidate_before(&mut self, at: LogPosition, app: &AppName, next: GenerationId) {
        if let Some((candidate, _)) = self.candidate(app).filter(|(id, _)| *id < next) {
            self.supersede(at, app, candidate);
            self.withdraw(at, app, candidate);
        }
    }

    fn supersede(&mut self, at: LogPosition, app: &AppName, generation: GenerationId) {
        self.finish_rollout(at, app, generation, RolloutState::Superseded);
        let message = format!("the rollout of {} is superseded", self.version_name(app, generation));
        self.record_event(at, Some(app), None, message);
    }

    /// Adds a node to those that a rollout updates. The rollout must be progressing, or have been paused while
    /// progressing.
    pub(in crate::fleet) fn join_rollout(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        node: NodeId,
    ) -> Result<(), Rejection> {
        if self.rollout_in_state(RolloutState::Paused, app, generation).is_err() {
            self.rollout_in_state(RolloutState::Progressing, app, generation)?;
        }
        if self.generation(app, generation)?.state != GenerationState::Staged {
            return Err(stale("the generation has been withdrawn"));
        }
        self.add_assignment(at, node, app, generation, Desired::Prepare)?;
        if let Some(rollout) = self.rollout_mut(app, generation) {
            rollout.steps.insert(node, Step::Preparing { since: at.time });
            rollout.progressed = rollout.progressed.max(at.time);
        }
        Ok(())
    }

    /// Removes a node from the unfinished rollout of a config generation. Used when that generation is being removed
    /// from the node, so that the rollout does not wait for the node.
    pub(in crate::fleet) fn leave_rollout(&mut self, node: NodeId, app: &AppName, generation: GenerationId) {
        if let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation))
            && !rollout.state.is_finished()
            && rollout.steps.contains_key(&node)
        {
            Arc::make_mut(rollout).steps.remove(&node);
        }
    }

    fn rollout_in_state(
        &self,
        state: RolloutState,
        app: &AppName,
        generation: GenerationId,
    ) -> Result<&Arc<Rollout>, Rejection> {
        let rollout = self.rollouts.get(&(app.clone(), generation));
        let rollout = rollout.ok_or_else(|| stale("there is no such rollout"))?;
        if rollout.state != state {
            return Err(stale("the state of the rollout has changed"));
        }
        Ok(rollout)
    }

    fn is_followed(&self, app: &AppName, generation: GenerationId) -> bool {
        self.unfinished_rollouts(app).any(|(id, _)| id > generation)
    }

    /// Ends a rollout. The version behind it, if any, starts from what is stable now.
    fn finish_rollout(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        state: RolloutState,
    ) {
        if let Some(rollout) = self.rollout_mut(app, generation) {
            rollout.state = state;
        }
        self.record_outcome(app, generation, state);
        let next = self
            .apps
            .get(app)
            .filter(|_| self.is_followed(app, generation))
            .map(|record| (record.wanted, record.serving));
        if let Some((next, stable)) = next
            && let Some(rollout) = self.rollout_mut(app, next)
        {
            rollout.from = stable;
            rollout.restart(at.time);
        }
    }

    fn set_reason(&mut self, app: &AppName, generation: GenerationId, reason: StopReason) {
        if let Some(rollout) = self.rollout_mut(app, generation) {
            rollout.reason = Some(reason);
        }
    }
}
