//! The replicated state of rollouts: how far each node has moved from one config generation of an app to the next.
//!
//! An app has a stable version and at most one [candidate](Fleet::candidate). Behind a candidate that has traffic, one
//! newer version may wait for its turn. It is prepared meanwhile, and its rollout is the app's newest.

use std::{collections::BTreeMap, fmt, sync::Arc};

use flotilla_spec::AppName;

use super::{Desired, Fleet, GenerationId, LogPosition, NodeId, Timestamp};

mod steer;
mod transition;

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
    /// Why the rollout failed, paused or rolled back. A completed one has a reason if it has failed while the stable
    /// version was dead.
    pub reason: Option<StopReason>,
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

/// Whether a person has let a rollout continue. It only advances, in declaration order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promotion {
    #[default]
    AsSpecified,
    /// The rollout has reached the point where `auto_promote = false` holds it. No deadline runs.
    Awaited,
    Promoted,
    /// All ready nodes shift at once, without a bake.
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

    /// Whether the rollout has failed, but made its version stable because the one before was dead.
    pub fn is_kept_after_failure(&self) -> bool {
        self.state == RolloutState::Completed && self.reason.is_some()
    }

    /// Whether the rollout is paused, or has reached the point where it must be promoted.
    pub fn waits_for_a_person(&self) -> bool {
        self.state == RolloutState::Paused || self.promotion == Promotion::Awaited
    }

    /// Restarts the deadlines and bakes. Nodes that have failed are tried again.
    fn restart(&mut self, time: Timestamp) {
        self.progressed = time;
        self.steps.values_mut().for_each(|step| step.restart(time));
    }

    /// Restarts the deadlines, but no bake.
    fn restart_deadlines(&mut self, time: Timestamp) {
        self.progressed = time;
        let has_deadline = |step: &&mut Step| matches!(step, Step::Preparing { .. } | Step::Shifting { .. });
        self.steps.values_mut().filter(has_deadline).for_each(|step| step.restart(time));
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
    /// The rollout of the app's latest version. It is unfinished if any of the app's rollouts is.
    pub fn newest_rollout(&self, app: &AppName) -> Option<(GenerationId, &Arc<Rollout>)> {
        let wanted = self.apps.get(app)?.wanted;
        Some((wanted, self.rollouts.get(&(app.clone(), wanted))?))
    }

    /// The rollout whose turn it is.
    pub fn candidate(&self, app: &AppName) -> Option<(GenerationId, &Arc<Rollout>)> {
        self.unfinished_rollouts(app).next()
    }

    /// The candidate, and then the version that waits behind it.
    pub fn unfinished_rollouts<'a>(
        &'a self,
        app: &AppName,
    ) -> impl DoubleEndedIterator<Item = (GenerationId, &'a Arc<Rollout>)> + use<'a> {
        let stable = self.apps.get(app).and_then(|record| record.serving).unwrap_or_default();
        let newer = self.rollouts.range((app.clone(), stable)..=(app.clone(), GenerationId(u64::MAX)));
        newer.filter(|(_, rollout)| !rollout.state.is_finished()).map(|((_, id), rollout)| (*id, rollout))
    }

    /// Whether any node is assigned to serve the generation.
    pub fn has_traffic(&self, app: &AppName, generation: GenerationId) -> bool {
        let mut assigned = self.assignments.keys().filter_map(|node| self.assignment(*node, app, generation));
        assigned.any(|assignment| assignment.desired == Desired::Serve)
    }

    fn rollout_mut(&mut self, app: &AppName, generation: GenerationId) -> Option<&mut Rollout> {
        self.rollouts.get_mut(&(app.clone(), generation)).map(Arc::make_mut)
    }

    /// Records the event `version N what`.
    fn record_version_event(&mut self, at: LogPosition, app: &AppName, generation: GenerationId, what: &str) {
        let message = format!("{} {what}", self.version_name(app, generation));
        self.record_event(at, Some(app), None, message);
    }
}
