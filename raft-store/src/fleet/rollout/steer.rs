//! Applies what a user does to a rollout. Repeating an action changes nothing.

use flotilla_spec::AppName;

use super::{Promotion, RolloutAction, RolloutState, StopReason};
use crate::{Fleet, GenerationId, GenerationState, Rejection, fleet::LogPosition};

impl Fleet {
    /// A promotion is for one version. The other actions reach the candidate and the version that waits behind it.
    pub(in crate::fleet) fn control_rollout(
        &mut self,
        at: LogPosition,
        app: &AppName,
        if_version: Option<u64>,
        action: RolloutAction,
    ) -> Result<(), Rejection> {
        // An edit of targets gives the latest version a new number, but it is the same rollout.
        let record = self.live_app(app)?;
        let named = if_version.and_then(|version| record.find_version(Some(version)));
        let reject = |reason: &str| Err(Rejection::CannotSteer { app: app.clone(), why: reason.to_owned() });
        let unfinished =
            Vec::from_iter(self.unfinished_rollouts(app).map(|(id, rollout)| (id, rollout.state)));
        let subject = match (action, unfinished.as_slice()) {
            (RolloutAction::Promote { .. }, [(candidate, _), (queued, _)]) if if_version.is_none() => {
                let [candidate, queued] = [candidate, queued].map(|id| self.version_name(app, *id));
                return reject(&format!("{queued} waits behind {candidate}; name one with --if-version"));
            }
            (RolloutAction::Promote { .. }, [(candidate, _), _])
                if named.is_some_and(|entry| entry.generation == *candidate) =>
            {
                *candidate
            }
            _ => {
                self.check_version(app, named.map(|entry| entry.version).or(if_version))?;
                record.wanted
            }
        };
        let Some(rollout) = self.rollouts.get(&(app.clone(), subject)) else {
            return reject("it has no rollout");
        };
        let (from, has_failed) = (rollout.from, self.has_failed(app, subject));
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
                if !full && self.generation(app, subject)?.spec.rollout.auto_promote {
                    return reject("it is promoted automatically; a full promotion skips bakes and gates");
                }
                self.promote(at, app, subject, if full { Promotion::Full } else { Promotion::Promoted });
                self.resume(at, app, subject);
            }
            (RolloutAction::Abort, _) if !has_failed => {
                self.begin_rollback(at, app, subject, from, &StopReason::AbortedByUser);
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
