//! Metrics for the phases and outcomes of rollouts.

use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use flotilla_raft_store::{Change, Fleet, GenerationId, Rollout, RolloutState, Step, Timestamp, Transition};
use flotilla_spec::AppName;
use metrics::{counter, gauge, histogram};

pub(super) const DURATION: &str = "flotilla_rollout_duration_seconds";
/// Bucket bounds of the rollout duration histogram, in seconds. For scale, a rollout spends ten seconds just on
/// monitoring the new config generation after moving traffic to it.
pub(super) const DURATION_BUCKETS: [f64; 10] =
    [1.0, 5.0, 15.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1_800.0, 3_600.0];
pub(super) const PHASES: [&str; 5] = ["preparing", "shifting", "monitoring", "paused", "rolling_back"];

/// The apps for which this node has observed a rollout in progress. Other apps have no rollout metric series, so 10,000
/// such apps cost nothing.
pub type TrackedRollouts = Mutex<BTreeSet<AppName>>;

/// Updates the Prometheus gauges for app rollouts when the metrics are scraped.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; times stay far below 2^53")]
pub(super) fn observe(fleet: &Fleet, tracked: &TrackedRollouts) {
    let mut tracked = tracked.lock().unwrap_or_else(PoisonError::into_inner);
    tracked.retain(|app| fleet.apps.contains_key(app));
    let in_progress = fleet.rollouts.iter().filter(|(_, rollout)| !rollout.state.is_finished());
    tracked.extend(in_progress.map(|((app, _), _)| app.clone()).filter(|app| fleet.apps.contains_key(app)));
    for app in tracked.iter() {
        let newest = fleet.candidate(app).or_else(|| fleet.newest_rollout(app)).map(|(_, rollout)| rollout);
        let current = newest.and_then(|rollout| phase(rollout));
        let label = app.to_string();
        gauge!("flotilla_rollout_in_progress", "app" => label.clone()).set(f64::from(current.is_some()));
        for phase in PHASES {
            let is_current = f64::from(current == Some(phase));
            gauge!("flotilla_rollout_phase", "app" => label.clone(), "phase" => phase).set(is_current);
        }
        if let Some(rollout) = newest {
            let seconds = rollout.progressed.0 as f64 / 1_000.0;
            gauge!("flotilla_rollout_last_progress_timestamp_seconds", "app" => label).set(seconds);
        }
    }
}

/// Returns the phase of a rollout as a metric label, such as `preparing` or `paused`; `None` if the rollout has
/// finished.
fn phase(rollout: &Rollout) -> Option<&'static str> {
    let any = |wanted: fn(&Step) -> bool| rollout.steps.values().any(wanted);
    match rollout.state {
        RolloutState::Progressing if any(|step| matches!(step, Step::Monitoring { .. })) => {
            Some("monitoring")
        }
        RolloutState::Progressing if any(|step| step.share().is_some()) => Some("shifting"),
        RolloutState::Progressing => Some("preparing"),
        RolloutState::Paused => Some("paused"),
        RolloutState::RollingBack => Some("rolling_back"),
        RolloutState::RolledBack
        | RolloutState::Completed
        | RolloutState::Failed
        | RolloutState::Superseded => None,
    }
}

/// The result and duration of a rollout, to be recorded in the metrics once the Raft change that ends the rollout is
/// committed.
pub struct RolloutOutcome {
    app: AppName,
    result: RolloutResult,
    duration: Duration,
}

#[derive(Clone, Copy)]
enum RolloutResult {
    Completed,
    RolledBack,
    Failed,
    Paused,
    Superseded,
}

impl RolloutOutcome {
    pub fn from_change(fleet: &Fleet, change: &Change, now: Timestamp) -> Option<Self> {
        let Change::Coordinate { transition, .. } = change else { return None };
        let rollout = |app: &AppName, generation| fleet.rollouts.get(&(app.clone(), generation));
        let (app, generation, result) = match transition {
            Transition::Complete { app, generation } => (app, generation, RolloutResult::Completed),
            Transition::Adopt { app, generation, .. } => (app, generation, RolloutResult::Failed),
            Transition::Replace { app, generation } => (app, generation, RolloutResult::Superseded),
            // A rollback continues in reverse, unless there is no stable version or the next one waits.
            Transition::RollBack { app, generation, .. } if fleet.apps.get(app)?.wanted != *generation => {
                (app, generation, RolloutResult::RolledBack)
            }
            Transition::RollBack { app, generation, .. } if rollout(app, *generation)?.from.is_none() => {
                (app, generation, RolloutResult::Failed)
            }
            Transition::RolledBack { app, generation, missing } if missing.is_empty() => {
                (app, generation, RolloutResult::RolledBack)
            }
            Transition::RolledBack { app, generation, .. } => (app, generation, RolloutResult::Failed),
            Transition::Pause { app, generation, .. } => (app, generation, RolloutResult::Paused),
            Transition::Advance { .. }
            | Transition::RollBack { .. }
            | Transition::AwaitPromotion { .. }
            | Transition::Assign { .. }
            | Transition::Forget { .. }
            | Transition::PlaceStable { .. }
            | Transition::JoinRollout { .. }
            | Transition::Place { .. }
            | Transition::Note { .. }
            | Transition::ChoosePorts { .. }
            | Transition::AdvanceDrain { .. }
            | Transition::FailDrain { .. }
            | Transition::RecordPresence { .. }
            | Transition::ChooseTarget { .. }
            | Transition::Scale { .. } => return None,
        };
        let started = rollout(app, *generation)?.started;
        Some(Self { app: app.clone(), result, duration: now.since(started) })
    }

    /// Returns the app rollouts that `change` would supersede. `change` is a user's command that modifies the cluster
    /// state, such as applying or deleting an app. The result does not account for commands that turn out to be no-ops.
    pub(crate) fn superseded(fleet: &Fleet, change: &Change, now: Timestamp) -> Vec<SupersededRollout> {
        let unfinished = change.superseded_apps().into_iter().filter_map(|app| {
            let (generation, rollout) = fleet.newest_rollout(app)?;
            let outcome = Self {
                app: app.clone(),
                result: RolloutResult::Superseded,
                duration: now.since(rollout.started),
            };
            (!rollout.state.is_finished()).then_some(SupersededRollout { generation, outcome })
        });
        unfinished.collect()
    }

    pub fn record(self) {
        let app = self.app.to_string();
        let result = match self.result {
            RolloutResult::Completed => "completed",
            RolloutResult::RolledBack => "rolled_back",
            RolloutResult::Failed => "failed",
            RolloutResult::Paused => "paused",
            RolloutResult::Superseded => "superseded",
        };
        counter!("flotilla_rollouts_total", "app" => app.clone(), "result" => result).increment(1);
        if !matches!(self.result, RolloutResult::Paused | RolloutResult::Superseded) {
            histogram!(DURATION, "app" => app).record(self.duration.as_secs_f64());
        }
    }
}

/// An app's rollout in progress, recorded before a Raft command is applied. If the command turns out to supersede the
/// rollout, this record is used to count the outcome in the metrics.
pub(crate) struct SupersededRollout {
    generation: GenerationId,
    outcome: RolloutOutcome,
}

impl SupersededRollout {
    /// Counts an app's rollout in the metrics if a change to the cluster state has superseded it. `fleet` is the
    /// cluster state after that change was applied.
    pub(crate) fn record_if_superseded(self, fleet: &Fleet) {
        if self.is_confirmed(fleet) {
            self.outcome.record();
        }
    }

    fn is_confirmed(&self, fleet: &Fleet) -> bool {
        let rollout = fleet.rollouts.get(&(self.outcome.app.clone(), self.generation));
        rollout.is_none_or(|rollout| rollout.state == RolloutState::Superseded)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, NodeId};

    use super::*;
    use crate::testing::{TestLog, app, member, spec};

    #[test]
    fn a_rollout_is_superseded_by_another_change_of_its_app_and_by_nothing_else() {
        let mut log = TestLog::new();
        log.take_control(NodeId(1));
        let apply = |name: &str, listen: &str| {
            let spec = spec(name, listen, "");
            Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] }] }
        };
        let delete = || Change::DeleteApp { app: app("web"), if_version: None };
        // The cases: a change; the number of rollouts that it may supersede; the number that it does supersede.
        for (change, predicted, actual) in [
            (apply("web", "80"), 0, 0),
            (apply("web", "80"), 1, 0),
            (apply("mail", "25"), 0, 0),
            (apply("web", "81"), 1, 1),
            (Change::AddMember { member: member("n2") }, 0, 0),
            (delete(), 1, 1),
            (delete(), 0, 0),
        ] {
            let superseded = RolloutOutcome::superseded(&log.fleet, &change, log.now);
            assert_eq!(superseded.len(), predicted, "{change:?}");
            log.apply(change.clone()).unwrap();
            let confirmed =
                superseded.iter().filter(|superseded| superseded.is_confirmed(&log.fleet)).count();
            assert_eq!(confirmed, actual, "{change:?}");
        }
    }
}
