//! The replicated state of rollouts: how far each node has moved from one config generation of an app to the next.
//!
//! The rollout coordinator on the leader decides when a node counts as ready and when to roll back. This module only
//! applies those decisions as Raft commands, and rejects a command as stale if it no longer matches the cluster state.

use std::{collections::BTreeMap, fmt, sync::Arc};

use flotilla_spec::AppName;

use super::{
    Desired, Fleet, GenerationId, GenerationState, LogPosition, NodeId, Timestamp, assignment::stale,
};
use crate::Rejection;

/// The transition of an app from one config generation to the next, node by node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rollout {
    /// The config generation that this rollout replaces: the app's last one whose rollout completed, or `None` if there
    /// is none. It serves traffic until the new generation takes over. Nodes keep it loaded until this rollout has
    /// finished, because a rollback returns to it.
    pub from: Option<GenerationId>,
    pub state: RolloutState,
    pub steps: BTreeMap<NodeId, Step>,
    pub started: Timestamp,
    /// When a node last made progress in the rollout. The spec's `progress_deadline` is measured from this time.
    pub progressed: Timestamp,
    /// Why the rollout failed, paused or rolled back.
    pub reason: Option<StopReason>,
    /// How far a user has manually advanced (promoted) the rollout: not at all, past its wait for approval, or fully,
    /// which also skips canary analysis.
    pub promotion: Promotion,
}

/// Why a rollout has stopped moving forward.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    PausedByUser,
    AbortedByUser,
    /// The cluster has stopped it. The text is only for display.
    Failure(String),
}

/// How far a user has manually promoted a rollout: not at all, past its wait for approval, or fully, which skips canary
/// analysis. The level never decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promotion {
    /// No user has promoted the rollout, so the app's spec determines whether it continues automatically or waits for a
    /// manual promotion.
    #[default]
    AsSpecified,
    /// The rollout has been promoted, so it continues past the point where `auto_promote = false` makes it wait for
    /// manual approval.
    Promoted,
    /// The rollout is fully promoted: it skips the monitoring periods and canary analysis, but still waits until nodes
    /// are ready and updates them in batches.
    Full,
}

/// An action that a user can take on a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutAction {
    /// Pauses the rollout; the traffic split stays unchanged.
    Pause,
    /// Resumes a paused rollout or rollback. Nodes that failed are retried, and monitoring periods restart.
    Resume,
    /// Continues a rollout that is waiting for a manual promotion.
    Promote {
        /// Whether manually promoting the rollout also skips the remaining monitoring periods and canary analysis.
        full: bool,
    },
    /// Aborts the rollout and rolls it back, regardless of the spec's settings.
    Abort,
}

/// The overall state of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RolloutState {
    Progressing,
    /// The rollout is halted until a user acts: either a user paused it, or it failed and must not roll back
    /// automatically (`auto_rollback = false`, or it is already a rollback).
    Paused,
    RollingBack,
    RolledBack,
    Completed,
    /// The rollout failed and was not fully rolled back. Either the app has no earlier config generation, in which case
    /// the new one is simply removed; or a node missed the rollback deadline, and is still expected to roll back later.
    Failed,
    /// A later change to the app replaced this rollout.
    Superseded,
}

impl RolloutState {
    /// Whether the rollout state is final: nothing more happens until the app is changed again.
    pub fn is_finished(self) -> bool {
        match self {
            Self::Progressing | Self::Paused | Self::RollingBack => false,
            Self::RolledBack | Self::Completed | Self::Failed | Self::Superseded => true,
        }
    }
}

/// The progress of one node in a rollout. A node only moves forward, through each of the new config generation's
/// traffic percentages in turn. After a failure, the node is retried only when the rollout is resumed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Preparing {
        since: Timestamp,
    },
    Ready,
    /// The node is shifting a share of the app's traffic to the config generation.
    Shifting {
        since: Timestamp,
        /// The percentage of the app's traffic on the node that is being shifted to the new config generation, 1 to
        /// 100.
        percent: u8,
    },
    /// The rollout step in which the new config generation receives `percent` of the node's traffic and is monitored.
    /// The step ends when the spec's `min_healthy` time has elapsed from `since` and canary analysis passes. If
    /// monitoring is interrupted, it restarts with a later `since`.
    Monitoring {
        since: Timestamp,
        percent: u8,
    },
    Done,
    Failed {
        reason: String,
    },
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PausedByUser => "paused by a user",
            Self::AbortedByUser => "aborted by a user",
            Self::Failure(text) => text,
        })
    }
}

impl Rollout {
    /// Whether the rollout was paused or aborted by a user, and not because it failed.
    pub fn is_stopped_by_user(&self) -> bool {
        matches!(self.reason, Some(StopReason::PausedByUser | StopReason::AbortedByUser))
    }

    /// The reason for display; empty if there is none.
    pub fn reason_text(&self) -> String {
        self.reason.as_ref().map(StopReason::to_string).unwrap_or_default()
    }

    pub(super) fn new(from: Option<GenerationId>, steps: BTreeMap<NodeId, Step>, time: Timestamp) -> Self {
        let state = RolloutState::Progressing;
        let promotion = Promotion::default();
        Self { from, state, steps, started: time, progressed: time, reason: None, promotion }
    }
}

impl Step {
    /// Sort key for a node's progress in a rollout: its stage, the percentage of traffic that the new config generation
    /// should get, and whether that percentage has been reached.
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

    /// The percentage of the app's traffic on the node that goes to the config generation being rolled out; `None` if
    /// it is assigned no traffic at this stage of the rollout.
    pub fn share(&self) -> Option<u8> {
        match self {
            Self::Shifting { percent, .. } | Self::Monitoring { percent, .. } => Some(*percent),
            Self::Done => Some(100),
            Self::Preparing { .. } | Self::Ready | Self::Failed { .. } => None,
        }
    }

    /// When the node entered its current rollout phase (preparing, shifting traffic or monitoring); `None` for the
    /// other phases, which are not timed.
    pub fn since(&self) -> Option<Timestamp> {
        match self {
            Self::Preparing { since } | Self::Shifting { since, .. } | Self::Monitoring { since, .. } => {
                Some(*since)
            }
            Self::Ready | Self::Done | Self::Failed { .. } => None,
        }
    }

    /// Restarts the timer of a node's current rollout phase at `time`, when a paused rollout resumes. Observations from
    /// before the pause then no longer count. A node on which the rollout had failed returns to the `Preparing` phase.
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
    /// The rollout to the app's most recently requested config generation.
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
            self.record_event(
                at,
                Some(app),
                None,
                format!("{version} {progress}", version = self.version_name(app, generation)),
            );
        }
        self.rollouts.insert((app.clone(), generation), Arc::new(rollout));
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
        // A node that was down for the whole rollout must serve the generation as soon as it is back up.
        let nodes: Vec<NodeId> = self.nodes_of(app, generation).collect();
        for node in nodes {
            self.raise_traffic_share(at, node, app, generation, 100);
        }
        if let Some(record) = self.apps.get_mut(app) {
            Arc::make_mut(record).serving = Some(generation);
        }
        self.set_generation_state(app, generation, GenerationState::Serving);
        self.finish_rollout(app, generation, RolloutState::Completed);
        self.record_event(
            at,
            Some(app),
            None,
            format!("{version} is serving", version = self.version_name(app, generation)),
        );
        self.collect_garbage(at, app);
        Ok(())
    }

    /// Rolls back a rollout that is in progress. This takes a single Raft commit, because the older config generation
    /// is still loaded and ready to serve on the nodes, so draining the newer one returns the traffic to it.
    pub(super) fn roll_back_rollout(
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

    fn begin_rollback(
        &mut self,
        at: LogPosition,
        app: &AppName,
        generation: GenerationId,
        from: Option<GenerationId>,
        reason: &StopReason,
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
                    lost.iter().map(|(host, owner)| format!("; host `{host}` now belongs to app {owner}"));
                let lost: String = lost.collect();
                let message = format!(
                    "{version} is rolling back to {from}: {reason}{lost}",
                    version = self.version_name(app, generation),
                    from = self.version_name(app, from)
                );
                self.record_event(at, Some(app), None, message);
            }
            // Withdraw only this generation: anything that a superseded rollout left serving is better than serving
            // nothing.
            None => {
                self.withdraw(at, app, generation);
                self.finish_rollout(app, generation, RolloutState::Failed);
                self.record_event(
                    at,
                    Some(app),
                    None,
                    format!("{version} failed: {reason}", version = self.version_name(app, generation)),
                );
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
            self.record_event(
                at,
                Some(app),
                None,
                format!("rolled back to {from}", from = self.version_name(app, from)),
            );
            return Ok(());
        }
        let reason = format!("{}; during the rollback: {missing}", rollout.reason_text());
        self.set_reason(app, generation, &StopReason::Failure(reason));
        self.finish_rollout(app, generation, RolloutState::Failed);
        self.record_event(
            at,
            Some(app),
            None,
            format!(
                "rolled back to {from}, but not on all nodes: {missing}",
                from = self.version_name(app, from)
            ),
        );
        Ok(())
    }

    /// Pauses a rollout that is progressing or rolling back.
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
        self.set_paused(at, app, generation, &StopReason::Failure(reason.to_owned()));
        Ok(())
    }

    fn set_paused(&mut self, at: LogPosition, app: &AppName, generation: GenerationId, reason: &StopReason) {
        self.set_reason(app, generation, reason);
        self.set_rollout_state(app, generation, RolloutState::Paused);
        self.record_event(
            at,
            Some(app),
            None,
            format!("rollout of {version} paused: {reason}", version = self.version_name(app, generation)),
        );
    }

    /// Applies a user's action to the newest rollout of an app. Repeating an action changes nothing.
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
        // A failed generation can only be rolled back.
        let is_rolling_back =
            self.generation(app, generation).is_ok_and(|record| record.state == GenerationState::Failed);
        match (action, rollout.state) {
            (_, RolloutState::Completed) => return reject("its last rollout has completed"),
            (_, RolloutState::RolledBack | RolloutState::Failed | RolloutState::Superseded) => {
                return reject("its last rollout has ended");
            }
            (RolloutAction::Pause, RolloutState::Progressing) => {
                self.set_paused(at, app, generation, &StopReason::PausedByUser);
            }
            (RolloutAction::Pause | RolloutAction::Promote { .. }, RolloutState::RollingBack) => {
                return reject("it is already rolling back");
            }
            (RolloutAction::Promote { .. }, RolloutState::Paused) if is_rolling_back => {
                return reject("it is already rolling back");
            }
            (RolloutAction::Promote { full }, RolloutState::Progressing | RolloutState::Paused) => {
                if !full && self.generation(app, generation)?.spec.rollout.auto_promote {
                    return reject("it is promoted automatically; a full promotion skips bakes and gates");
                }
                self.promote(at, app, generation, full);
                self.resume_rollout(at, app, generation);
            }
            (RolloutAction::Resume, RolloutState::Paused) => self.resume_rollout(at, app, generation),
            (RolloutAction::Abort, RolloutState::Paused) if is_rolling_back => {
                self.resume_rollout(at, app, generation)
            }
            (RolloutAction::Abort, RolloutState::Progressing | RolloutState::Paused) => {
                self.begin_rollback(at, app, generation, from, &StopReason::AbortedByUser);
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
                format!("{version} promoted{suffix} by a user", version = self.version_name(app, generation)),
            );
        }
    }

    /// Resumes a paused rollout, which continues forward or rolling back as it did before the pause.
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
            rollout.reason = None;
            rollout.steps.values_mut().for_each(|step| step.restart(at.time));
        }
        self.record_event(
            at,
            Some(app),
            None,
            format!("rollout of {version} resumed", version = self.version_name(app, generation)),
        );
    }

    /// Ends an app's unfinished rollout because the app is being updated again or deleted. On nodes where the rollout's
    /// config generation already serves traffic, it keeps serving until the coordinator withdraws it. From nodes
    /// where it was only prepared, it is removed immediately.
    pub(super) fn supersede(&mut self, at: LogPosition, app: &AppName) {
        let Some((generation, rollout)) = self.newest_rollout(app) else { return };
        if !rollout.state.is_finished() {
            self.finish_rollout(app, generation, RolloutState::Superseded);
            self.record_event(
                at,
                Some(app),
                None,
                format!(
                    "the rollout of {version} is superseded",
                    version = self.version_name(app, generation)
                ),
            );
        }
        let serving = self.apps.get(app).and_then(|record| record.serving);
        for other in self.generation_ids(app) {
            if Some(other) != serving && !self.withdraw_unserved(at, app, other) {
                self.set_generation_state(app, other, GenerationState::Draining);
            }
        }
    }

    /// Adds a node to those that a rollout updates. The rollout must be progressing, or have been paused while
    /// progressing.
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

    /// Removes a node from the unfinished rollout of a config generation. Used when that generation is being removed
    /// from the node, so that the rollout does not wait for the node.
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
            return Err(stale("the state of the rollout has changed"));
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

    fn set_reason(&mut self, app: &AppName, generation: GenerationId, reason: &StopReason) {
        if let Some(rollout) = self.rollouts.get_mut(&(app.clone(), generation)) {
            Arc::make_mut(rollout).reason = Some(reason.clone());
        }
    }
}
