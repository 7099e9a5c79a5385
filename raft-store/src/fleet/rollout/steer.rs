//! Applies what a user does to a rollout. Repeating an action changes nothing.

use flotilla_spec::AppName;

use super::{Promotion, RolloutAction, RolloutState, StopReason};
use crate::{Fleet, GenerationId, GenerationState, Rejection, fleet::LogPosition};

impl Fleet {
    /// A promotion is for the newest version. The other actions also reach the candidate behind which that waits.
    pub(in crate::fleet) fn control_rollout(
        &mut self,
        at: LogPosition,
        app: &AppName,
        if_version: Option<u64>,
        action: RolloutAction,
    ) -> Result<(), Rejection> {
        // An edit of targets gives the latest version a new number, but it is the same rollout.
        let record = self.live_app(app)?;
        let renumbered = if_version.and_then(|version| Some(record.find_version(Some(version))?.version));
        self.check_version(app, renumbered.or(if_version))?;
        let reject = |reason: &str| Err(Rejection::CannotSteer { app: app.clone(), why: reason.to_owned() });
        let Some((newest, rollout)) = self.newest_rollout(app) else { return reject("it has no rollout") };
        let (from, has_failed) = (rollout.from, self.has_failed(app, newest));
        let unfinished =
            Vec::from_iter(self.unfinished_rollouts(app).map(|(id, rollout)| (id, rollout.state)));
        match (action, rollout.state) {
            (_, RolloutState::Completed) => return reject("its last rollout has completed"),
            (_, RolloutState::RolledBack | RolloutState::Failed | RolloutState::Superseded) => {
                return reject("its last rollout has ended");
            }
            (RolloutAction::Pause, RolloutState::RollingBack) => return reject("it is already rolling back"),
            (RolloutAction::Promote { .. }, _) if has_failed => return reject("it is already rolling back"),
            (RolloutAction::Pause, _) => {
                for (id, _) in unfinished.into_iter().filter(|(_, state)| *state == RolloutState::Progressing)
                {
                    self.set_paused(at, app, id, StopReason::PausedByUser);
                }
            }
            (RolloutAction::Promote { full }, _) => {
                if !full && self.generation(app, newest)?.spec.rollout.auto_promote {
                    return reject("it is promoted automatically; a full promotion skips bakes and gates");
                }
                self.promote(at, app, newest, if full { Promotion::Full } else { Promotion::Promoted });
                self.resume(at, app, newest);
            }
            (RolloutAction::Abort, _) if !has_failed => {
                self.begin_rollback(at, app, newest, from, &StopReason::AbortedByUser);
            }
            (RolloutAction::Resume | RolloutAction::Abort, _) => {
                unfinished.into_iter().for_each(|(id, _)| self.resume(at, app, id));
            }
        }
        Ok(())
    }

    fn promote(&mut self, at: LogPosition, app: &AppName, generation: GenerationId, to: Promotion) {
        let Some(rollout) = self.rollout_mut(app, generation).filter(|rollout| rollout.promotion < to) else {
            return;
        };
        if std::mem::replace(&mut rollout.promotion, to) == Promotion::Awaited {
            rollout.restart_deadlines(at.time);
        }
        let event = if to == Promotion::Full { "promoted in full by a user" } else { "promoted by a user" };
        self.record_version_event(at, app, generation, event);
    }

    /// A paused rollout continues in the direction that it had.
    fn resume(&mut self, at: LogPosition, app: &AppName, generation: GenerationId) {
        let has_failed = self.has_failed(app, generation);
        let Some(rollout) = self.rollout_mut(app, generation).filter(|it| it.state == RolloutState::Paused)
        else {
            return;
        };
        if has_failed {
            (rollout.state, rollout.progressed) = (RolloutState::RollingBack, at.time);
        } else {
            (rollout.state, rollout.reason) = (RolloutState::Progressing, None);
            rollout.restart(at.time);
        }
        let message = format!("rollout of {} resumed", self.version_name(app, generation));
        self.record_event(at, Some(app), None, message);
    }

    fn has_failed(&self, app: &AppName, generation: GenerationId) -> bool {
        self.generation(app, generation).is_ok_and(|record| record.state == GenerationState::Failed)
    }
}
