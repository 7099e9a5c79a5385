//! Converts rollouts to API messages, and parses rollout actions.

use flotilla_api::{state, v1};
use flotilla_raft_store::{
    Fleet, GenerationId, NodeId, Promotion, Rollout, RolloutAction, RolloutState, Step,
};
use flotilla_spec::{AppName, RolloutStrategy};

use super::{
    app::{digest_matches, readiness_to_pb},
    count,
};
use crate::{
    api::migration,
    cluster::{observed::Obstacle, reports::Reports},
    coordinator::plan::WaitStatus,
    error::MalformedMessage,
    health::NO_LEADER,
    pace,
};

/// Converts the rollout of a config generation to protobuf. `waiting` lists what rollouts are waiting for, and must be
/// sorted by app, as the rollout planner returns it; `None` if there is no leader with a quorum.
pub(crate) fn rollout_to_pb(
    fleet: &Fleet,
    app: &AppName,
    generation: GenerationId,
    reports: &Reports,
    waiting: Option<&[WaitStatus]>,
) -> Option<v1::Rollout> {
    let key = (app.clone(), generation);
    let rollout = fleet.rollouts.get(&key)?;
    let entry = |generation: GenerationId| {
        let history = fleet.apps.get(app).map(|app| &app.history)?;
        history.iter().find(|entry| entry.generation == generation)
    };
    let version = |generation: GenerationId| entry(generation).map(|entry| entry.version);
    let began = entry(generation).map_or_else(|| fleet.wall_time(rollout.started), |entry| entry.time);
    let progressed = rollout.progressed.0.saturating_sub(rollout.started.0);
    // A paused rollout counts as finished, because it makes no progress without user action.
    let finished = rollout.state.is_finished() || rollout.state == RolloutState::Paused;
    let ahead = fleet.candidate(app).map(|(id, _)| id).filter(|id| !finished && *id < generation);
    let all_waits = waiting.unwrap_or_default();
    let waits = all_waits[all_waits.partition_point(|wait| wait.app() < app)..]
        .iter()
        .take_while(|wait| !finished && wait.app() == app)
        .filter(|wait| wait.generation() <= generation && Some(wait.generation()) > ahead)
        .filter(|wait| !wait.is_outdated(rollout));
    Some(v1::Rollout {
        app: app.to_string(),
        from: rollout.from.map_or(0, |from| from.0),
        to: generation.0,
        state: rollout_state_to_pb(rollout.state).into(),
        finished,
        reason: migration::with_versions(fleet, app, &rollout.reason_text()),
        started_ms: began.0,
        progressed_ms: began.0 + progressed,
        steps: steps_to_pb(fleet, rollout, &key, reports),
        awaits_promotion: rollout.state == RolloutState::Progressing
            && (rollout.promotion == Promotion::Awaited || waits.clone().any(WaitStatus::awaits_promotion)),
        queued_behind: ahead
            .filter(|_| !pace::is_expedited(fleet, app, generation))
            .and_then(version)
            .unwrap_or(0),
        kept_after_failure: rollout.is_kept_after_failure(),
        waiting: match waiting {
            None if !finished => vec![NO_LEADER.to_owned()],
            Some(_) | None => waits.map(|wait| wait.display(fleet).to_string()).collect(),
        },
        unreported: waiting.is_none(),
        from_version: rollout.from.and_then(version).unwrap_or(0),
        to_version: version(generation).unwrap_or(0),
        digest: fleet.generations.get(&key).map(|record| hex::encode(record.digest)).unwrap_or_default(),
        strategy: strategy_to_text(fleet, app, generation),
    })
}

pub(super) fn steps_to_pb(
    fleet: &Fleet,
    rollout: &Rollout,
    key: &(AppName, GenerationId),
    reports: &Reports,
) -> Vec<v1::RolloutStep> {
    let steps = rollout.steps.iter().map(|(&node, step)| {
        let report = reports.generation(node, key);
        let detail = match step {
            Step::Failed { reason } => reason.clone(),
            _ => report.as_ref().map(|report| report.detail()).unwrap_or_default(),
        };

        v1::RolloutStep {
            percent: percent_of(fleet, node, key).into(),
            node: fleet.node_name(node),
            step: step_to_pb(step).into(),
            is_blocked: report
                .as_ref()
                .is_some_and(|report| matches!(report.obstacle, Some(Obstacle::Blocked(_)))),
            detail,
            readiness: report
                .as_ref()
                .map_or(state::Readiness::Unknown, |report| readiness_to_pb(report.readiness))
                .into(),
            live: reports.liveness.is_healthy(node),
            digest: report.as_ref().map(|report| hex::encode(report.digest)).unwrap_or_default(),
            digest_matches: digest_matches(fleet, key, report.as_ref()),
            warnings: report.map(|report| report.warnings).unwrap_or_default(),
        }
    });
    let mut steps: Vec<_> = steps.collect();
    steps.sort_by(|one, other| one.node.cmp(&other.node));
    steps
}

/// Returns the share of the app's traffic assigned to the config generation on the node, in percent.
pub(super) fn percent_of(fleet: &Fleet, node: NodeId, (app, generation): &(AppName, GenerationId)) -> u8 {
    fleet.traffic(node, app).map_or(0, |traffic| traffic.share_of(*generation))
}

/// Describes the rollout strategy of a config generation as text; empty if there is no such generation.
pub(super) fn strategy_to_text(fleet: &Fleet, app: &AppName, generation: GenerationId) -> String {
    let Ok(record) = fleet.generation(app, generation) else { return String::new() };
    if pace::is_rollback(fleet, app, generation) {
        return "rollback, gated on readiness only".to_owned();
    }
    if pace::is_expedited(fleet, app, generation) {
        return "all nodes at once, gated on readiness only".to_owned();
    }
    let rollout = &record.spec.rollout;
    let nodes = |count: u32| if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
    let placed = fleet.rollouts.get(&(app.clone(), generation)).map_or(0, |rollout| rollout.steps.len());
    let parallelism = rollout.max_parallel;
    let wave = |done| nodes(count(pace::wave_size(parallelism, placed, done)));
    let summary = match (rollout.strategy, rollout.canaries()) {
        (RolloutStrategy::BlueGreen, _) => "blue_green".to_owned(),
        (RolloutStrategy::AllAtOnce, _) => "all_at_once".to_owned(),
        (RolloutStrategy::Rolling | RolloutStrategy::Canary, 0) => match (wave(0), wave(1)) {
            (first, rest) if first == rest => format!("rolling, {rest} at a time"),
            (first, rest) => format!("rolling, {first} first, then {rest} at a time"),
        },
        (RolloutStrategy::Rolling | RolloutStrategy::Canary, count) => format!("canary on {}", nodes(count)),
    };
    let mut steps: Vec<String> = rollout.steps.iter().map(|percent| format!("{percent} %")).collect();
    if steps.len() < 2 {
        return if rollout.auto_promote { summary } else { format!("{summary}, to be promoted") };
    }
    if !rollout.auto_promote {
        steps.insert(steps.len() - 1, "manual promotion".to_owned());
    }
    format!("{summary}, {}", steps.join(" -> "))
}

pub(crate) fn rollout_action(action: i32) -> Result<RolloutAction, MalformedMessage> {
    use v1::steer_rollout_request::Word;
    match Word::try_from(action) {
        Ok(Word::Pause) => Ok(RolloutAction::Pause),
        Ok(Word::Resume) => Ok(RolloutAction::Resume),
        Ok(Word::Promote) => Ok(RolloutAction::Promote { full: false }),
        Ok(Word::PromoteInFull) => Ok(RolloutAction::Promote { full: true }),
        Ok(Word::Abort) => Ok(RolloutAction::Abort),
        Ok(Word::Unspecified) | Err(_) => {
            Err(MalformedMessage("missing or unknown rollout action".to_owned()))
        }
    }
}

pub(super) fn step_to_pb(step: &Step) -> state::StepState {
    match step {
        Step::Preparing { .. } => state::StepState::Preparing,
        Step::Ready => state::StepState::Ready,
        Step::Shifting { .. } => state::StepState::Shifting,
        Step::Monitoring { .. } => state::StepState::Monitoring,
        Step::Done => state::StepState::Done,
        Step::Failed { .. } => state::StepState::Failed,
    }
}

pub(super) fn rollout_state_to_pb(state: RolloutState) -> state::RolloutState {
    match state {
        RolloutState::Progressing => state::RolloutState::Progressing,
        RolloutState::Paused => state::RolloutState::Paused,
        RolloutState::RollingBack => state::RolloutState::RollingBack,
        RolloutState::RolledBack => state::RolloutState::RolledBack,
        RolloutState::Completed => state::RolloutState::Completed,
        RolloutState::Failed => state::RolloutState::Failed,
        RolloutState::Superseded => state::RolloutState::Superseded,
    }
}
