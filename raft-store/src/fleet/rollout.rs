//! Rollouts: how far each node is on the way from one generation to the next.
//!
//! This file applies what the coordinator decided and decides nothing: when a node counts as ready, and when to turn
//! back, is the coordinator's plan. A command that no longer fits is refused as stale.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_spec::AppName;

use super::{
    Desired, Fleet, GenerationId, GenerationState, LogPosition, NodeId, Timestamp, assignment::stale,
};
use crate::Rejection;

/// The way of an app from one generation to the next, node by node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    /// The generation that completed last; `None` if none has. It serves until the new one does, and a rollback
    /// returns to it. It stays asked to serve, warm behind the new one, until the rollout has finished.
    pub from: Option<GenerationId>,
    pub state: RolloutState,
    pub steps: BTreeMap<NodeId, Step>,
    pub started: Timestamp,
    /// When a step last moved up. `progress_deadline` of the spec counts from here.
    pub progressed: Timestamp,
    /// Why the rollout failed, paused or went back; empty while all is well.
    pub reason: String,
    /// How far a user has told the rollout to go on.
    pub promotion: Promotion,
}

/// What a user has said about a rollout going on. Only moves up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promotion {
    /// The rollout goes on as the spec says: by itself, or not before it is promoted.
    #[default]
    AsSpecified,
    /// The rollout goes on where `auto_promote = false` made it wait.
    Promoted,
    /// The rollout goes on without bakes and gates. It still waits until nodes are ready, and goes in waves.
    Full,
}

/// What a user can tell a rollout to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutAction {
    /// Stop where the rollout stands; traffic stays as it is.
    Pause,
    /// Go on in the direction that the rollout had. What failed is tried again, and bakes begin anew.
    Resume,
    /// Go on where the rollout waits for a user.
    Promote {
        /// Whether to skip bakes and gates, too.
        full: bool,
    },
    /// Turn back, whatever the spec says.
    Abort,
}

/// How a rollout stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RolloutState {
    Progressing,
    /// The rollout stands where it stood until a user says more: it was told to stop, or it failed and may not turn
    /// back by itself (`auto_rollback = false`, or it is a rollback already).
    Paused,
    RollingBack,
    RolledBack,
    Completed,
    /// The rollout failed and there was nothing to go back to, so the generation is taken away. Or a node did not get
    /// back in time; it is still asked to.
    Failed,
    /// A later change of the app took the place of this rollout.
    Superseded,
}

impl RolloutState {
    /// Whether nothing more happens until the app is changed again.
    pub fn is_finished(self) -> bool {
        match self {
            Self::Progressing | Self::Paused | Self::RollingBack => false,
            Self::RolledBack | Self::Completed | Self::Failed | Self::Superseded => true,
        }
    }
}

/// How far one node has come in a rollout. Only moves up, share by share; only a resumed rollout tries again what
/// failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Preparing {
        since: Timestamp,
    },
    Ready,
    /// The node is asked to give the generation a share of the app's traffic.
    Shifting {
        since: Timestamp,
        /// Share in percent, 1 to 100.
        percent: u8,
    },
    /// The generation has its share on the node and bakes until `min_healthy` has passed and the gate lets it on. A
    /// bake that was spoilt begins again, later.
    Monitoring {
        since: Timestamp,
        percent: u8,
    },
    Done,
    Failed {
        reason: String,
    },
}

impl Rollout {
    pub(super) fn new(from: Option<GenerationId>, steps: BTreeMap<NodeId, Step>, time: Timestamp) -> Self {
        let state = RolloutState::Progressing;
        let promotion = Promotion::default();
        Self { from, state, steps, started: time, progressed: time, reason: String::new(), promotion }
    }
}

impl Step {
    /// Order of the steps: stage, share, and whether the share has been reached.
    fn rank(&self) -> (u8, u8, bool) {
        match self {
            Self::Preparing { .. } => (0, 0, false),
            Self::Ready => (1, 0, false),
            Self::Shifting { percent, .. } => (2, *percent, false),
            Self::Monitoring { percent, .. } => (2, *percent, true),
            Self::Done => (3, 0, false),
            Self::Failed { .. } => (4, 0, false),
        }
    }

    fn restarts_bake(&self, to: &Self) -> bool {
        match (self, to) {
            (
                Self::Monitoring { since, percent },
                Self::Monitoring { since: later, percent: new_percent },
            ) => later > since && percent == new_percent,
            (_, _) => false,
        }
    }

    /// The share of the app's traffic on the node that the generation is asked to take, in percent; `None` if none
    /// yet.
    pub fn share(&self) -> Option<u8> {
        match self {
            Self::Shifting { percent, .. } | Self::Monitoring { percent, .. } => Some(*percent),
            Self::Done => Some(100),
            Self::Preparing { .. } | Self::Ready | Self::Failed { .. } => None,
        }
    }

    /// When the step began; `None` for a step from whose beginning nothing is measured.
    pub fn since(&self) -> Option<Timestamp> {
        match self {
            Self::Preparing { since } | Self::Shifting { since, .. } | Self::Monitoring { since, .. } => {
                Some(*since)
            }
            Self::Ready | Self::Done | Self::Failed { .. } => None,
        }
    }

    /// Begins the step anew at `time`: what went before a pause says nothing about what comes after it.
    fn restart(&mut self, time: Timestamp) {
        match self {
            Self::Preparing { since } | Self::Shifting { since, .. } | Self::Monitoring { since, .. } => {
                *since = time;
            }
            Self::Failed { .. } => *self = Self::Preparing { since: time },
            Self::Ready | Self::Done => {}
        }
    }
}

impl Fleet {
    /// The rollout to the generation that the app's user asked for last.
    pub fn newest_rollout(&self, app: &AppName) -> Option<(GenerationId, &Arc<Rollout>)> {
        let wanted = self.apps.get(app)?.wanted;
        Some((wanted, self.rollouts.get(&(app.clone(), wanted))?))
    }

    pub(super) fn advance(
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
                return Err(stale("a share is 1 to 100 percent"));
            }
            let is_forward = to.rank() > step.rank();
            if !is_forward && !step.restarts_bake(to) {
                return Err(stale("the node is that far already"));
            }
            if is_forward {
                rollout.progressed = rollout.progressed.max(at.time);
            }
            step.clone_from(to);
        }
        // A first generation takes all traffic everywhere, so it is enough to tell when it serves.
        if rollout.from.is_some()
            && let Some(progress) = self.describe_steps(steps, why)
        {
            self.record_event(at, Some(app), None, format!("generation {generation} {progress}"));
        }
        self.rollouts.insert((app.clone(), generation), Arc::new(rollout));
        for (node, step) in steps {
            if let Some(percent) = step.share() {
                self.raise_traffic_share(at, *node, app, generation, percent);
            }
            if let Step::Failed { reason } = step {
                let message = format!("node {}: generation {generation}: {reason}", self.node_name(*node));
                self.record_event(at, Some(app), Some(*node), message);
            }
        }
        Ok(())
    }

    /// Describes in words the shares that begin and the nodes that are done; `None` if there are neither.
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
        let shares = shares.iter().map(|(percent, on)| format!("takes {percent} % on {}", on.join(", ")));
        let done = (!done.is_empty()).then(|| format!("is done on {}", done.join(", ")));
        let progress: Vec<String> = shares.chain(done).collect();
        let suffix = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
        (!progress.is_empty()).then(|| format!("{}{suffix}", progress.join("; ")))
    }

    pub(super) fn complete(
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
        for other in self.generation_ids(app) {
            if other != generation {
                self.withdraw(at, app, other);
            }
        }
        // A node that was down all the time is asked to serve as soon as it returns.
        let nodes: Vec<NodeId> = self.nodes_of(app, generation).collect();
        for node in nodes {
            self.raise_traffic_share(at, node, app, generation, 100);
        }
        if let Some(record) = self.apps.get_mut(app) {
            Arc::make_mut(record).serving = Some(generation);
        }
        self.set_generation_state(app, generation, GenerationState::Serving);
        self.finish_rollout(app, generation, RolloutState::Completed);
        self.record_event(at, Some(app), None, format!("generation {generation} serves"));
        self.collect_garbage(at, app);
        Ok(())
    }

    /// Turns a rollout back. That takes one commit: the older generation is still asked to serve, so asking for the
    /// newer one to drain gives the traffic back to it.
    pub(super) fn roll_back_rollout(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        reason: &str,
    ) -> Result<(), Rejection> {
        let from = self.rollout_in_state(RolloutState::Progressing, app, generation)?.from;
        self.begin_rollback(at, app, generation, from, reason);
        Ok(())
    }

    fn begin_rollback(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        from: Option<GenerationId>,
        reason: &str,
    ) {
        self.set_generation_state(app, generation, GenerationState::Failed);
        self.set_reason(app, generation, reason);
        self.record_progress(app, generation, at.time);
        match from {
            Some(from) => {
                for other in self.generation_ids(app) {
                    if other != from {
                        self.withdraw(at, app, other);
                    }
                }
                self.set_rollout_state(app, generation, RolloutState::RollingBack);
                let lost: Vec<_> = self.lost_hosts(app).into_iter().collect();
                let lost =
                    lost.iter().map(|(host, owner)| format!("; the host `{host}` is app {owner}'s now"));
                let lost: String = lost.collect();
                let message = format!("generation {generation} goes back to {from}: {reason}{lost}");
                self.record_event(at, Some(app), None, message);
            }
            // Only this generation is withdrawn: what a superseded rollout may have left serving somewhere is better
            // than nothing.
            None => {
                self.withdraw(at, app, generation);
                self.finish_rollout(app, generation, RolloutState::Failed);
                self.record_event(at, Some(app), None, format!("generation {generation} failed: {reason}"));
            }
        }
        self.collect_garbage(at, app);
    }

    pub(super) fn finish_rollback(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        missing: &str,
    ) -> Result<(), Rejection> {
        let rollout = Arc::clone(self.rollout_in_state(RolloutState::RollingBack, app, generation)?);
        let from = rollout.from.unwrap_or_default();
        if missing.is_empty() {
            self.finish_rollout(app, generation, RolloutState::RolledBack);
            self.record_event(at, Some(app), None, format!("generation {from} serves again"));
            return Ok(());
        }
        let reason = format!("{}; on the way back: {missing}", rollout.reason);
        self.set_reason(app, generation, &reason);
        self.finish_rollout(app, generation, RolloutState::Failed);
        self.record_event(
            at,
            Some(app),
            None,
            format!("generation {from} serves again, but not everywhere: {missing}"),
        );
        Ok(())
    }

    /// Pauses a rollout, whether it goes forward or back.
    pub(super) fn pause(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        reason: &str,
    ) -> Result<(), Rejection> {
        if self.rollout_in_state(RolloutState::RollingBack, app, generation).is_err() {
            self.rollout_in_state(RolloutState::Progressing, app, generation)?;
        }
        self.set_paused(at, app, generation, reason);
        Ok(())
    }

    fn set_paused(&mut self, at: LogPosition, app: &AppName, generation: GenerationId, reason: &str) {
        self.set_reason(app, generation, reason);
        self.set_rollout_state(app, generation, RolloutState::Paused);
        self.record_event(
            at,
            Some(app),
            None,
            format!("generation {generation} stops where it stands: {reason}"),
        );
    }

    /// Applies what a user tells the newest rollout of an app. Saying it twice changes nothing.
    pub(super) fn control_rollout(
        &mut self,
        at: LogPosition,
        app: &AppName,
        if_version: Option<u64>,
        action: RolloutAction,
    ) -> Result<(), Rejection> {
        let no_app = || Rejection::NoSuchApp { app: app.clone() };
        self.apps.get(app).filter(|record| !record.deleted).ok_or_else(no_app)?;
        self.check_version(app, if_version)?;
        let reject = |reason: &str| Err(Rejection::CannotSteer { app: app.clone(), why: reason.to_owned() });
        let Some((generation, rollout)) = self.newest_rollout(app) else {
            return reject("it has no rollout");
        };
        let from = rollout.from;
        // A failed generation only ever goes back.
        let is_rolling_back =
            self.generation(app, generation).is_ok_and(|record| record.state == GenerationState::Failed);
        match (action, rollout.state) {
            (_, RolloutState::Completed) => return reject("its last rollout has completed"),
            (_, RolloutState::RolledBack | RolloutState::Failed | RolloutState::Superseded) => {
                return reject("its last rollout is over");
            }
            (RolloutAction::Pause, RolloutState::Progressing) => {
                self.set_paused(at, app, generation, "paused by a user");
            }
            (RolloutAction::Pause | RolloutAction::Promote { .. }, RolloutState::RollingBack) => {
                return reject("it is on its way back already");
            }
            (RolloutAction::Promote { .. }, RolloutState::Paused) if is_rolling_back => {
                return reject("it is on its way back already");
            }
            (RolloutAction::Promote { full }, RolloutState::Progressing | RolloutState::Paused) => {
                if !full && self.generation(app, generation)?.spec.rollout.auto_promote {
                    return reject("it promotes itself; a full promotion skips bakes and gates");
                }
                self.promote(at, app, generation, full);
                self.resume_rollout(at, app, generation);
            }
            (RolloutAction::Resume, RolloutState::Paused) => self.resume_rollout(at, app, generation),
            (RolloutAction::Abort, RolloutState::Paused) if is_rolling_back => {
                self.resume_rollout(at, app, generation)
            }
            (RolloutAction::Abort, RolloutState::Progressing | RolloutState::Paused) => {
                self.begin_rollback(at, app, generation, from, "aborted by a user");
            }
            (RolloutAction::Pause, RolloutState::Paused)
            | (RolloutAction::Resume, RolloutState::Progressing | RolloutState::RollingBack)
            | (RolloutAction::Abort, RolloutState::RollingBack) => {}
        }
        Ok(())
    }

    fn promote(&mut self, at: LogPosition, app: &AppName, generation: GenerationId, full: bool) {
        let to = if full { Promotion::Full } else { Promotion::Promoted };
        let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation)) else { return };
        if rollout.promotion < to {
            Arc::make_mut(rollout).promotion = to;
            let suffix = if full { " in full" } else { "" };
            self.record_event(
                at,
                Some(app),
                None,
                format!("generation {generation} promoted{suffix} by a user"),
            );
        }
    }

    /// Ends a pause; the rollout goes on in the direction it had.
    fn resume_rollout(&mut self, at: LogPosition, app: &AppName, generation: GenerationId) {
        let is_rolling_back =
            self.generation(app, generation).is_ok_and(|record| record.state == GenerationState::Failed);
        let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation)) else { return };
        if rollout.state != RolloutState::Paused {
            return;
        }
        let rollout = Arc::make_mut(rollout);
        rollout.state = if is_rolling_back { RolloutState::RollingBack } else { RolloutState::Progressing };
        rollout.progressed = at.time;
        if !is_rolling_back {
            rollout.reason.clear();
            rollout.steps.values_mut().for_each(|step| step.restart(at.time));
        }
        self.record_event(at, Some(app), None, format!("generation {generation} goes on"));
    }

    /// Makes room for a later change or a delete. Where the unfinished generation serves, it goes on until its
    /// successor does; where it was only prepared, it is taken away at once.
    pub(super) fn supersede(&mut self, at: LogPosition, app: &AppName) {
        let Some((generation, rollout)) = self.newest_rollout(app) else { return };
        if !rollout.state.is_finished() {
            self.finish_rollout(app, generation, RolloutState::Superseded);
            self.record_event(
                at,
                Some(app),
                None,
                format!("the rollout of generation {generation} is superseded"),
            );
        }
        let serving = self.apps.get(app).and_then(|record| record.serving);
        for other in self.generation_ids(app) {
            if Some(other) != serving && !self.withdraw_unserved(at, app, other) {
                self.set_generation_state(app, other, GenerationState::Draining);
            }
        }
    }

    /// Adds a node to a rollout that is progressing, or paused on its way forward.
    pub(super) fn join_rollout(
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
        if let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation)) {
            Arc::make_mut(rollout).steps.insert(node, Step::Preparing { since: at.time });
        }
        // The rollout may have waited for a promotion for longer than its progress deadline.
        self.record_progress(app, generation, at.time);
        Ok(())
    }

    /// Takes a node out of a rollout, which does not wait for nodes that give the generation back.
    pub(super) fn leave_rollout(&mut self, node: NodeId, app: &AppName, generation: GenerationId) {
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
            return Err(stale("the rollout is in another state by now"));
        }
        Ok(rollout)
    }

    fn finish_rollout(&mut self, app: &AppName, generation: GenerationId, state: RolloutState) {
        self.set_rollout_state(app, generation, state);
        self.record_outcome(app, state);
    }

    fn set_rollout_state(&mut self, app: &AppName, generation: GenerationId, state: RolloutState) {
        if let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation)) {
            Arc::make_mut(rollout).state = state;
        }
    }

    fn record_progress(&mut self, app: &AppName, generation: GenerationId, time: Timestamp) {
        if let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation)) {
            let rollout = Arc::make_mut(rollout);
            rollout.progressed = rollout.progressed.max(time);
        }
    }

    fn set_reason(&mut self, app: &AppName, generation: GenerationId, reason: &str) {
        if let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation)) {
            Arc::make_mut(rollout).reason = reason.to_owned();
        }
    }
}
