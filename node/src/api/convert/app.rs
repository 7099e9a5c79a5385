//! Converts apps, their generations and their ports to API messages.

use flotilla_api::{state, v1};
use flotilla_raft_store::{
    App, AppChanged, Assignment, Cause, Desired, Fleet, GenerationId, NodeId, Outcome, RolloutState, ScaledBy,
};
use flotilla_spec::{AppName, Listen, Replicas};

use super::{
    app_status::{self, AppStatus},
    count,
    rollout::{rollout_state_to_pb, rollout_to_pb},
    target::target_setting_to_pb,
};
use crate::{
    api::migration,
    balancer::convert::protocol_to_text,
    cluster::{
        convert::probe_to_pb,
        observed::{GenerationReport, ObservedState, Readiness, Resolution},
        reports::Reports,
    },
    coordinator::plan::WaitStatus,
    health::{ExpiredCertificates, app_health},
};

pub(crate) fn app_changed_to_pb(changed: &AppChanged) -> v1::AppChanged {
    v1::AppChanged {
        app: changed.app.to_string(),
        outcome: app_outcome_to_pb(changed.outcome).into(),
        version: changed.version,
        generation: changed.generation.0,
        warnings: Vec::new(),
    }
}

pub(super) fn app_outcome_to_pb(outcome: Outcome) -> v1::app_changed::Outcome {
    match outcome {
        Outcome::Created => v1::app_changed::Outcome::Created,
        Outcome::Changed => v1::app_changed::Outcome::Changed,
        Outcome::Unchanged => v1::app_changed::Outcome::Unchanged,
        Outcome::Deleted => v1::app_changed::Outcome::Deleted,
    }
}

/// Returns an app's target addresses: first those in its `targets` field, then any others from the pools that its
/// listeners use.
fn target_addresses(spec: &flotilla_spec::AppSpec) -> Vec<String> {
    let mut seen: std::collections::BTreeSet<_> = spec.targets.iter().map(|target| &target.address).collect();
    let of_listeners =
        spec.listener_targets().map(|(_, target)| target).filter(|target| seen.insert(&target.address));
    spec.targets.iter().chain(of_listeners).map(|target| target.address.clone()).collect()
}

/// Returns the target addresses in an app's `pool.NAME` tables, each once. `listed` holds the addresses of the app's
/// default targets, which are omitted.
fn pool_target_addresses(spec: &flotilla_spec::AppSpec, listed: &[String]) -> Vec<String> {
    let mut seen: std::collections::BTreeSet<_> = listed.iter().collect();
    let addresses = spec.pool.values().flat_map(|pool| &pool.targets).map(|target| &target.address);
    addresses.filter(|address| seen.insert(*address)).cloned().collect()
}

/// Returns the host names of an app, its listeners and its routes, in that order and without duplicates.
fn hosts(spec: &flotilla_spec::AppSpec) -> Vec<String> {
    let of_listeners = spec.listen.iter().flat_map(|listen| &listen.hosts);
    let of_routes = spec.route.iter().flat_map(|route| &route.matches.host);
    let mut seen = std::collections::BTreeSet::new();
    spec.hosts
        .iter()
        .chain(of_listeners)
        .chain(of_routes)
        .filter(|host| seen.insert(*host))
        .cloned()
        .collect()
}

/// Converts an app and its status to protobuf. `observed` holds the nodes' status reports; it is `None` on a node that
/// is not the leader, because only the leader receives them.
pub(crate) fn app_to_pb(fleet: &Fleet, name: &AppName, observed: Option<&ObservedState>) -> Option<v1::App> {
    let app = fleet.apps.get(name)?;
    let status = app_status::evaluate(fleet, observed, name, app);
    let spec = fleet.current_spec(app);
    let targets = target_addresses(spec);
    Some(v1::App {
        name: name.to_string(),
        version: app.version,
        wanted: app.wanted.0,
        serving: app.serving.map_or(0, |generation| generation.0),
        state: app_state(fleet, name, app, &status).into(),
        listen: spec.listen.iter().map(Listen::short).collect(),
        hosts: hosts(spec),
        pool_targets: pool_target_addresses(spec, &targets),
        targets,
        policy: spec.balance.policy.name().to_owned(),
        nodes_serving: count(status.serving),
        nodes_placed: count(status.placed),
        unreported: observed.is_none(),
        troubles: status.problems,
        scaled_to: scaled_to(app),
        nodes_fit: count(app_status::count_eligible_nodes(fleet, name, app)),
        target_settings: app.targets.iter().map(target_setting_to_pb).collect(),
        labels: spec.labels.iter().map(|(name, value)| (name.clone(), value.clone())).collect(),
        serving_version: serving_version(app).unwrap_or(0),
        failed_apply: failed_apply_to_pb(fleet, app),
        team: fleet.teams.team_of_app(name).unwrap_or_default().to_owned(),
        is_out_of_scope: false,
        suspension: None,
        health: None,
    })
}

/// Adds an app's pause state, maintenance mode and health to its API message. `observed` holds the nodes' status
/// reports; `None` if there is no leader.
pub(crate) fn with_health(
    app: v1::App,
    fleet: &Fleet,
    observed: Option<&ObservedState>,
    suspension: Option<v1::Suspension>,
    expired: &ExpiredCertificates<'_>,
) -> v1::App {
    let record = AppName::parse(&app.name).ok().and_then(|name| fleet.apps.get(&name));
    let mut health = record.map(|record| app_health(fleet, observed, record, suspension.clone(), expired));
    health
        .iter_mut()
        .for_each(|health| health.nodes.retain(|node| node.state() != state::InstanceState::Healthy));
    v1::App { suspension, health, ..app }
}

/// Returns the config generation id and the version number of each entry in an app's version history.
pub(super) fn versions(fleet: &Fleet, name: &AppName) -> impl Iterator<Item = (u64, u64)> {
    let history = fleet.apps.get(name).into_iter().flat_map(|app| &app.history);
    history.map(|entry| (entry.generation.0, entry.version))
}

fn serving_version(app: &App) -> Option<u64> {
    app.history.iter().find(|entry| Some(entry.generation) == app.serving).map(|entry| entry.version)
}

/// Converts the most recent attempt to apply an app's spec to protobuf, if that attempt failed.
pub(super) fn failed_apply_to_pb(fleet: &Fleet, app: &App) -> Option<v1::FailedApply> {
    let (name, version) = (&app.spec.name, app.version);
    let (_, rollout) = fleet.newest_rollout(name).filter(|_| fleet.has_failed_apply(app))?;
    let rolled_back = if rollout.state.is_finished() { "was rolled back" } else { "is being rolled back" };
    let outcome = match app.serving {
        None => "has no earlier version to roll back to".to_owned(),
        Some(serving) => format!("{rolled_back} to {}", fleet.version_name(name, serving)),
    };
    let reason = migration::with_versions(fleet, name, &rollout.reason_text());
    let message = format!("the last apply failed: version {version} of {name} {outcome} ({reason})");
    Some(v1::FailedApply { version, reason, message })
}

pub(super) fn app_state(fleet: &Fleet, name: &AppName, app: &App, status: &AppStatus) -> state::AppState {
    if app.deleted {
        return state::AppState::Deleting;
    }
    match fleet.rollouts.get(&(name.clone(), app.wanted)).map(|rollout| rollout.state) {
        Some(RolloutState::Progressing) => state::AppState::RollingOut,
        Some(RolloutState::Paused) => state::AppState::Paused,
        Some(RolloutState::RollingBack) => state::AppState::RollingBack,
        Some(RolloutState::RolledBack) => state::AppState::RolledBack,
        Some(RolloutState::Failed) => state::AppState::Failed,
        Some(RolloutState::Completed | RolloutState::Superseded) | None => match status {
            AppStatus { serving: 0, .. } => state::AppState::Down,
            AppStatus { is_degraded: true, .. } => state::AppState::Degraded,
            AppStatus { is_degraded: false, .. } => state::AppState::Serving,
        },
    }
}

/// Returns the replica count set by a user, in the API's encoding (0 = all nodes), or `None` if no user set one.
pub(super) fn scaled_to(app: &App) -> Option<u32> {
    let manual = app.scale.filter(|scale| scale.by == ScaledBy::User);
    manual.map(|scale| match scale.replicas {
        Replicas::All => 0,
        Replicas::Count(count) => count,
    })
}

pub(crate) fn description_to_pb(
    fleet: &Fleet,
    name: &AppName,
    reports: &Reports,
    waiting: Option<&[WaitStatus]>,
) -> Option<v1::AppDescription> {
    let app = fleet.apps.get(name)?;
    let current = fleet.generation(name, fleet.current_generation(app)).ok()?;
    let nodes = fleet.assignments.iter().flat_map(|(&node, assignments)| {
        let ours = assignments.iter().filter(|((app, _), _)| app == name);
        ours.map(move |(key, assignment)| {
            node_generation_to_pb(fleet, node, key.clone(), assignment, reports.generation(node, key))
        })
    });
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by(|one, other| one.node.cmp(&other.node));
    let newest =
        fleet.rollouts.keys().filter(|(app, _)| app == name).map(|(_, generation)| *generation).max();
    Some(v1::AppDescription {
        app: app_to_pb(fleet, name, reports.observed_if_leader().as_ref()),
        spec: current.spec.to_json(),
        digest: hex::encode(current.digest),
        nodes,
        history: app.history.iter().map(|entry| history_to_pb(fleet, entry)).collect(),
        rollout: newest.and_then(|generation| rollout_to_pb(fleet, name, generation, reports, waiting)),
    })
}

pub(super) fn node_generation_to_pb(
    fleet: &Fleet,
    node: NodeId,
    key: (AppName, GenerationId),
    assignment: &Assignment,
    report: Option<GenerationReport>,
) -> v1::NodeGeneration {
    let targets = report.iter().flat_map(|report| &report.targets).map(|target| v1::TargetStatus {
        target: target.target.clone(),
        resolution: resolution_to_pb(target.resolution).into(),
        endpoints: target.endpoints,
        available: target.available,
        failing: target.failing,
        ejected: target.ejected,
        detail: match target.resolution == Resolution::Failed && target.endpoints > 0 {
            true => format!("{} (using the last known endpoints)", target.detail()),
            false => target.detail().to_owned(),
        },
    });
    v1::NodeGeneration {
        node: fleet.node_name(node),
        generation: key.1.0,
        desired: desired_to_pb(assignment.desired).into(),
        readiness: report
            .as_ref()
            .map_or(state::Readiness::Unknown, |report| readiness_to_pb(report.readiness))
            .into(),
        digest: report.as_ref().map(|report| hex::encode(report.digest)).unwrap_or_default(),
        ports: assignment.ports.iter().copied().map(u32::from).collect(),
        targets: targets.collect(),
        digest_matches: digest_matches(fleet, &key, report.as_ref()),
        pins: report.as_ref().map_or(0, |report| report.in_use),
        probes: report.iter().flat_map(|report| &report.probes).map(probe_to_pb).collect(),
        repairs: report.as_ref().map_or(0, |report| report.repairs),
        detail: report.map(|report| report.detail()).unwrap_or_default(),
    }
}

/// Whether the node reports an app's config generation as ready or serving, with the expected digest of the app spec.
pub(super) fn digest_matches(
    fleet: &Fleet,
    key: &(AppName, GenerationId),
    report: Option<&GenerationReport>,
) -> bool {
    let digest = fleet.generations.get(key).map(|generation| generation.digest);
    report.is_some_and(|report| match report.readiness {
        Readiness::Ready | Readiness::Serving => Some(report.digest) == digest,
        Readiness::Preparing | Readiness::Draining | Readiness::Removed | Readiness::Rejected => false,
    })
}

pub(super) fn history_to_pb(fleet: &Fleet, entry: &flotilla_raft_store::HistoryEntry) -> v1::HistoryEntry {
    let rollout = fleet.rollouts.get(&(entry.spec.name.clone(), entry.generation));
    v1::HistoryEntry {
        version: entry.version,
        generation: entry.generation.0,
        time_ms: entry.time.0,
        cause: match &entry.cause {
            Cause::Applied => "applied".to_owned(),
            Cause::RolledBackTo { version } => format!("rolled back to {version}"),
        },
        outcome: entry.outcome.map_or(state::RolloutState::InProgress, rollout_state_to_pb).into(),
        kept_after_failure: rollout.is_some_and(|rollout| rollout.is_kept_after_failure()),
        spec: entry.spec.to_json(),
    }
}

pub(crate) fn ports_to_pb(fleet: &Fleet, app: &str) -> v1::ListPortsReply {
    let mut ports = Vec::new();
    for (&node, assignments) in &fleet.assignments {
        for ((name, generation), assignment) in assignments {
            let Some(record) = fleet.generations.get(&(name.clone(), *generation)) else { continue };
            if !app.is_empty() && name.as_str() != app {
                continue;
            }
            for (listen, &port) in record.spec.listen.iter().zip(&assignment.ports) {
                ports.push(v1::PortAssignment {
                    node: fleet.node_name(node),
                    address: listen.address.to_string(),
                    port: port.into(),
                    protocol: protocol_to_text(listen.protocol).to_owned(),
                    app: name.to_string(),
                    generation: generation.0,
                    desired: desired_to_pb(assignment.desired).into(),
                    tls: listen.tls.is_some(),
                    version: versions(fleet, name)
                        .find(|(known, _)| *known == generation.0)
                        .map_or(0, |(_, version)| version),
                });
            }
        }
    }
    ports.sort_by(|one, other| one.node.cmp(&other.node));
    v1::ListPortsReply { ports }
}

pub(super) fn desired_to_pb(desired: Desired) -> state::Desired {
    match desired {
        Desired::Prepare => state::Desired::Prepare,
        Desired::Serve => state::Desired::Serve,
        Desired::Drain => state::Desired::Drain,
        Desired::Remove => state::Desired::Remove,
    }
}

pub(super) fn readiness_to_pb(readiness: Readiness) -> state::Readiness {
    match readiness {
        Readiness::Preparing => state::Readiness::Preparing,
        Readiness::Ready => state::Readiness::Ready,
        Readiness::Serving => state::Readiness::Serving,
        Readiness::Draining => state::Readiness::Draining,
        Readiness::Removed => state::Readiness::Removed,
        Readiness::Rejected => state::Readiness::Rejected,
    }
}

pub(super) fn resolution_to_pb(resolution: Resolution) -> state::Resolution {
    match resolution {
        Resolution::Pending => state::Resolution::Resolving,
        Resolution::Resolved => state::Resolution::Resolved,
        Resolution::Failed => state::Resolution::Unresolved,
    }
}
