//! Reports health problems of apps and rollouts that are not explained by a node or target problem. Apps that fail for
//! the same reason are grouped into one problem, for example when another process holds a port that they all listen on.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_api::{
    health::{ProblemKind, Severity, list_names},
    v1::HealthProblem,
};
use flotilla_raft_store::{Promotion, Rollout, RolloutState};

use super::{HealthInput, app::AppAssessment, instance::Cause, to_names};
use crate::coordinator::plan::WaitStatus;

/// How long a rollout may be blocked without progress before it is reported as stuck. Planned observation periods (bake
/// times) do not count.
pub(super) const STUCK_AFTER: Duration = Duration::from_secs(60);

/// A description of what is wrong with an app. Apps with the same description are reported together as one health
/// problem.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Condition {
    kind: ProblemKind,
    severity: Severity,
    /// The part of a health problem's message that follows the names of the affected apps.
    text: String,
    /// The `flotilla` subcommand to suggest for an app's health problem. It takes the app's name, and shows details or
    /// resolves the problem.
    command: &'static str,
}

/// One occurrence of an app's health problem ([`Condition`]), with its start time and the affected node, if any.
struct Occurrence<'a> {
    condition: Condition,
    node: Option<&'a str>,
    since_ms: u64,
}

#[derive(Default)]
struct Group<'a> {
    apps: BTreeSet<&'a str>,
    nodes: BTreeSet<&'a str>,
    since_ms: u64,
}

pub(super) fn problems(input: &HealthInput<'_>, apps: &[AppAssessment<'_>]) -> Vec<HealthProblem> {
    let mut groups = BTreeMap::<Condition, Group<'_>>::new();
    for app in apps.iter().filter(|app| !app.app.deleted) {
        let candidate = input.fleet.candidate(&app.app.spec.name).map(|(_, rollout)| &**rollout);
        let rollout = candidate.or(app.rollout).and_then(|rollout| of_rollout(input, app, rollout));
        let all =
            of_instances(app).into_iter().chain(rollout).chain(of_suspension(app)).chain(of_spec(input, app));
        let all = all.chain(of_move(input, app).filter(|_| candidate.is_none()));
        for Occurrence { condition, node, since_ms } in all {
            let group = groups.entry(condition).or_insert_with(|| Group { since_ms, ..Group::default() });
            group.apps.insert(app.name);
            group.nodes.extend(node);
            group.since_ms = group.since_ms.min(since_ms);
        }
    }
    groups.into_iter().map(|(condition, group)| to_problem(&condition, &group)).collect()
}

fn to_problem(Condition { kind, severity, text, command }: &Condition, group: &Group<'_>) -> HealthProblem {
    let (apps, nodes) = (to_names(&group.apps), to_names(&group.nodes));
    let first = group.apps.first().copied().unwrap_or_default();
    let location = match *kind == ProblemKind::AppDegraded {
        true => format!(" on {}", list_names("node", &nodes)),
        false => String::new(),
    };
    let message = format!("{}{location}: {text}", list_names("app", &apps));
    let subject = if apps.len() == 1 { first } else { "" };
    HealthProblem {
        hint: format!("flotilla {command} {first}"),
        apps,
        nodes,
        since_ms: group.since_ms,
        ..HealthProblem::new(*kind, *severity, subject, message)
    }
}

fn of_instances<'a>(app: &AppAssessment<'a>) -> Vec<Occurrence<'a>> {
    let is_down = app.is_down();
    let occurrence = |reason: &str, node| {
        let (kind, severity, text) = match is_down {
            true => (ProblemKind::AppDown, Severity::Critical, format!("down: {reason}")),
            false => (ProblemKind::AppDegraded, Severity::Warning, reason.to_owned()),
        };
        Occurrence {
            condition: Condition { kind, severity, text, command: "app describe" },
            node,
            since_ms: 0,
        }
    };
    if !app.is_in_service() {
        return Vec::new();
    }
    let own = app.instances.iter().filter(|instance| instance.cause == Cause::App);
    let mut all: Vec<_> = own.map(|instance| occurrence(&instance.reason, Some(instance.node))).collect();
    let is_explained = match app.instances.is_empty() {
        // The problem of the failed rollout reports an app that has never served.
        true => app.app.serving.is_none() && app.rollout.is_some_and(|one| one.state == RolloutState::Failed),
        false => {
            app.is_down_with_its_nodes()
                || app.instances.iter().any(|instance| matches!(instance.cause, Cause::App | Cause::Targets))
        }
    };
    if is_down && !is_explained {
        all.push(occurrence(&app.down_reason(), None));
    }
    all
}

fn of_rollout<'a>(
    input: &HealthInput<'_>,
    app: &AppAssessment<'_>,
    rollout: &Rollout,
) -> Option<Occurrence<'a>> {
    let reason = rollout.reason_text();
    let mut waiting = waits_of(input, app.name);
    let failed = |severity, outcome: &str| {
        (ProblemKind::RolloutFailed, severity, format!("the rollout failed{outcome}: {reason}"))
    };
    let (kind, severity, text) = match rollout.state {
        // A warning would outlast the fault: the version that serves is the one that was applied.
        RolloutState::Completed if rollout.is_kept_after_failure() => {
            failed(Severity::Info, ", but its version stays")
        }
        RolloutState::Completed | RolloutState::Superseded => return None,
        RolloutState::Progressing
            if rollout.promotion == Promotion::Awaited
                || waiting.clone().any(WaitStatus::awaits_promotion) =>
        {
            (ProblemKind::RolloutPaused, Severity::Info, "the rollout waits to be promoted".to_owned())
        }
        RolloutState::Progressing if input.now.since(rollout.progressed) < STUCK_AFTER => return None,
        // The failed lookup is reported as a discovery problem.
        RolloutState::Progressing if !app.unresolved.is_empty() => return None,
        RolloutState::Progressing => {
            let blocker = waiting.find_map(|waiting| waiting.blocker(input.fleet))?;
            (ProblemKind::RolloutStuck, Severity::Warning, format!("the rollout is stuck: {blocker}"))
        }
        RolloutState::Paused if rollout.is_stopped_by_user() => {
            (ProblemKind::RolloutPaused, Severity::Info, "the rollout was paused by a user".to_owned())
        }
        RolloutState::Paused => failed(Severity::Warning, " and is paused"),
        RolloutState::RollingBack | RolloutState::RolledBack if rollout.is_stopped_by_user() => {
            (ProblemKind::RolloutFailed, Severity::Info, "the rollout was aborted by a user".to_owned())
        }
        RolloutState::RollingBack => failed(Severity::Warning, " and is being rolled back"),
        RolloutState::RolledBack => failed(Severity::Warning, " and was rolled back"),
        RolloutState::Failed if app.app.serving.is_none() => {
            failed(Severity::Critical, ", and no version serves")
        }
        RolloutState::Failed => failed(Severity::Warning, ""),
    };
    let condition = Condition { kind, severity, text, command: "rollout status" };
    Some(Occurrence { condition, node: None, since_ms: input.fleet.wall_time(rollout.progressed).0 })
}

/// A move counts from the last change of the app's nodes or replicas.
fn of_move<'a>(input: &HealthInput<'_>, app: &AppAssessment<'_>) -> Option<Occurrence<'a>> {
    let blocker = waits_of(input, app.name).find(|waiting| waiting.is_move())?.blocker(input.fleet)?;
    let assignments =
        input.fleet.assignments.keys().flat_map(|node| input.fleet.assignments_of(*node, &app.app.spec.name));
    let since = assignments.map(|(_, one)| one.since).chain(app.app.scale.map(|scale| scale.since)).max()?;
    let text = format!("the move is stuck: {blocker}");
    let condition = Condition {
        kind: ProblemKind::MoveStuck,
        severity: Severity::Warning,
        text,
        command: "rollout status",
    };
    (input.now.since(since) >= STUCK_AFTER).then(|| Occurrence {
        condition,
        node: None,
        since_ms: input.fleet.wall_time(since).0,
    })
}

fn waits_of<'a>(input: &HealthInput<'a>, app: &'a str) -> impl Iterator<Item = &'a WaitStatus> + Clone {
    let start = input.waiting.partition_point(|waiting| waiting.app().as_str() < app);
    input.waiting[start..].iter().take_while(move |waiting| waiting.app().as_str() == app)
}

fn of_spec<'a>(input: &HealthInput<'_>, app: &AppAssessment<'_>) -> Option<Occurrence<'a>> {
    let first = flotilla_spec::open_guards(input.fleet.current_spec(app.app)).into_iter().next()?;
    let text = format!("the spec needs a correction in `{}`: {}", first.path, first.message);
    let condition =
        Condition { kind: ProblemKind::AppUnguarded, severity: Severity::Warning, text, command: "app edit" };
    Some(Occurrence { condition, node: None, since_ms: 0 })
}

fn of_suspension<'a>(app: &AppAssessment<'_>) -> impl Iterator<Item = Occurrence<'a>> {
    let occurrence = |kind, text, since_ms| {
        let condition = Condition { kind, severity: Severity::Info, text, command: "app describe" };
        Occurrence { condition, node: None, since_ms }
    };
    let pause = app.suspension.pause.as_ref().map(|pause| {
        occurrence(ProblemKind::AppPaused, format!("traffic paused by {}", pause.by), pause.since_ms)
    });
    let maintenance = app.suspension.maintenance.as_ref().map(|maintenance| {
        let text = format!("maintenance turned on by {}", maintenance.by);
        occurrence(ProblemKind::AppMaintenance, text, maintenance.since_ms)
    });
    pause.into_iter().chain(maintenance)
}
