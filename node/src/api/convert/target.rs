//! Converts the targets of apps and their health to API messages. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_api::{state, v1};
use flotilla_proxy::{EndpointStatus, GenerationStatus, Phase};
use flotilla_raft_store::{App, Desired, Fleet, GenerationId, NodeId, TargetSetting, all_targets_of};
use flotilla_spec::{AppName, AppSpec};

use super::app::versions;
use crate::{
    cluster::observed::{ObservedState, TargetReport},
    health::TargetState,
};

pub(super) fn target_setting_to_pb((target, setting): (&String, &TargetSetting)) -> v1::TargetSetting {
    let drained_ms = setting.drained.map(|since| since.0);
    v1::TargetSetting { target: target.clone(), drained_ms, weight: setting.weight }
}

/// Lists the targets of one app, or of all apps if `app` is empty, in spec order. Targets that appear only in an
/// operator's drain or weight override come last.
pub(crate) fn targets_to_pb(fleet: &Fleet, app: &str, observed: Option<&ObservedState>) -> Vec<v1::Target> {
    let mut listed = Vec::new();
    for (name, app) in selected_apps(fleet, app) {
        let serving = |&node: &NodeId| Some((node, fleet.newest_serving_generation(node, name)?));
        let nodes: Vec<_> = fleet.assignments.keys().filter_map(serving).collect();
        let (spec, mut seen) = (fleet.current_spec(app), BTreeSet::new());
        let in_spec = all_targets_of(spec).map(|(_, target)| target.address.as_str());
        let all = in_spec.chain(app.targets.keys().map(String::as_str));
        let targets = all.filter(|target| seen.insert(*target));
        listed.extend(targets.map(|target| target_to_pb(fleet, (app, spec), target, &nodes, observed)));
    }
    listed
}

/// Lists the upstream targets of each version of an app that nodes are preparing or serving. Covers all apps if `app`
/// is empty. Apps that run only one version are omitted.
pub(crate) fn targets_by_version_to_pb(
    fleet: &Fleet,
    app: &str,
    observed: Option<&ObservedState>,
) -> Vec<v1::Target> {
    let mut listed = Vec::new();
    for (name, app) in selected_apps(fleet, app) {
        let mut by_generation = BTreeMap::<GenerationId, Vec<_>>::new();
        for &node in fleet.assignments.keys() {
            let active = fleet.assignments_of(node, name).filter(|(_, one)| one.desired <= Desired::Serve);
            for (generation, _) in active {
                by_generation.entry(generation).or_default().push((node, generation));
            }
        }
        if by_generation.len() < 2 {
            continue;
        }
        for (generation, nodes) in by_generation {
            let Ok(record) = fleet.generation(name, generation) else { continue };
            let version = versions(fleet, name)
                .find(|(known, _)| *known == generation.0)
                .map_or(0, |(_, version)| version);
            let mut seen = BTreeSet::new();
            let targets = all_targets_of(&record.spec).filter(|(_, target)| seen.insert(&target.address));
            listed.extend(targets.map(|(_, target)| v1::Target {
                version,
                ..target_to_pb(fleet, (app, &record.spec), &target.address, &nodes, observed)
            }));
        }
    }
    listed
}

/// Returns the app with the name `app`, or all apps if it is empty. Deleted apps are left out.
fn selected_apps<'a>(fleet: &'a Fleet, app: &'a str) -> impl Iterator<Item = (&'a AppName, &'a App)> {
    let apps = fleet.apps.iter().map(|(name, of)| (name, &**of));
    apps.filter(move |(name, of)| !of.deleted && (app.is_empty() || name.as_str() == app))
}

/// Converts an upstream target of `spec` to protobuf. `nodes` selects the status reports from which its health is
/// taken, by node and config generation.
fn target_to_pb(
    fleet: &Fleet,
    (app, spec): (&App, &AppSpec),
    target: &str,
    nodes: &[(NodeId, GenerationId)],
    observed: Option<&ObservedState>,
) -> v1::Target {
    let name = &spec.name;
    let in_spec: Vec<_> = all_targets_of(spec).filter(|(_, known)| known.address == target).collect();
    let setting = app.targets.get_key_value(target);
    let weight_override = setting.and_then(|(_, setting)| setting.weight_override());
    let (reports, unknown_nodes) = reports_by_node(fleet, observed, name, target, nodes);
    let states: Vec<_> = reports.iter().map(|(_, report)| TargetState::of(report)).collect();
    v1::Target {
        app: name.to_string(),
        target: target.to_owned(),
        pools: in_spec.iter().map(|(pool, _)| (*pool).to_owned()).collect(),
        weight: weight_override.or(in_spec.first().map(|(_, known)| known.weight)).unwrap_or(0),
        backup: in_spec.iter().any(|(_, known)| known.backup),
        state: state(app.is_drained(target), &states).into(),
        setting: setting.map(target_setting_to_pb),
        nodes: reports.into_iter().map(target_on_node_to_pb).collect(),
        unknown_nodes,
        version: 0,
    }
}

/// Lists the endpoints of one app, or of all apps if `app` is empty, in the config generations that this node serves.
pub(crate) fn endpoints_to_pb(
    fleet: &Fleet,
    generations: &[GenerationStatus],
    app: &str,
) -> Vec<v1::EndpointHealth> {
    let is_listed =
        |of: &&GenerationStatus| of.phase == Phase::Serving && (app.is_empty() || &*of.app == app);
    let mut listed = BTreeMap::new();
    for generation in generations.iter().filter(is_listed) {
        let record = AppName::parse(&generation.app).ok().and_then(|name| fleet.apps.get(&name));
        let is_drained = |name: &str| record.is_some_and(|record| record.is_drained(name));
        for target in &generation.targets {
            for endpoint in &target.endpoints {
                let address = endpoint.address.to_string();
                let state = if is_drained(&target.target) || is_drained(&address) {
                    state::EndpointState::Drained
                } else {
                    endpoint_state(endpoint)
                };
                let health = v1::EndpointHealth {
                    app: generation.app.to_string(),
                    target: target.target.to_string(),
                    address,
                    state: state.into(),
                    detail: endpoint
                        .available
                        .and(endpoint.last_error.as_ref())
                        .map(ToString::to_string)
                        .unwrap_or_default(),
                };
                // A target in several pools may pass only the check of its role, such as primary or replica.
                let key = (&generation.app, &target.target, &endpoint.address);
                if matches!(state, state::EndpointState::Up | state::EndpointState::Terminating)
                    || !listed.contains_key(&key)
                {
                    listed.insert(key, health);
                }
            }
        }
    }
    listed.into_values().collect()
}

fn endpoint_state(endpoint: &EndpointStatus) -> state::EndpointState {
    match endpoint.available {
        None => state::EndpointState::Pending,
        Some(false) => state::EndpointState::Down,
        Some(true) if endpoint.ejected => state::EndpointState::Ejected,
        Some(true) if endpoint.is_failing() => state::EndpointState::Failing,
        Some(true) if endpoint.is_terminating => state::EndpointState::Terminating,
        Some(true) => state::EndpointState::Up,
    }
}

/// Whether any node's status report shows an unavailable endpoint (resolved address) for the upstream target, or no
/// endpoint at all.
pub(crate) fn is_degraded(target: &v1::Target) -> bool {
    target
        .nodes
        .iter()
        .any(|node| node.available < node.endpoints || node.available == 0 || node.ejected + node.failing > 0)
}

fn state(is_drained: bool, per_node: &[TargetState]) -> state::TargetState {
    let mut known = per_node.iter().filter(|state| **state != TargetState::Pending).peekable();
    match is_drained {
        true => state::TargetState::Drained,
        false if known.peek().is_none() => state::TargetState::Unknown,
        false if known.clone().all(|state| *state == TargetState::Up) => state::TargetState::Up,
        false if known.all(|state| *state == TargetState::Down) => state::TargetState::Down,
        false => state::TargetState::PartlyUp,
    }
}

fn target_on_node_to_pb((node, report): (String, &TargetReport)) -> v1::TargetOnNode {
    let TargetReport { endpoints, available, ejected, failing, .. } = *report;
    v1::TargetOnNode { node, endpoints, available, ejected, failing, detail: report.detail().to_owned() }
}

/// Returns an upstream target's status on each of `nodes`, in the config generation that is paired with the node, and
/// the nodes with no recent status report. Both lists are sorted by node name.
fn reports_by_node<'a>(
    fleet: &Fleet,
    observed: Option<&'a ObservedState>,
    app: &AppName,
    target: &str,
    nodes: &[(NodeId, GenerationId)],
) -> (Vec<(String, &'a TargetReport)>, Vec<String>) {
    let (mut reports, mut unknown) = (Vec::new(), Vec::new());
    for &(node, generation) in nodes {
        let name = fleet.node_name(node);
        match observed.filter(|observed| observed.recent_report(node).is_some()) {
            Some(observed) => {
                reports.extend(
                    target_report(observed, node, app, generation, target).map(|report| (name, report)),
                );
            }
            None => unknown.push(name),
        }
    }
    reports.sort_by(|(one, _), (other, _)| one.cmp(other));
    unknown.sort();
    (reports, unknown)
}

fn target_report<'a>(
    observed: &'a ObservedState,
    node: NodeId,
    app: &AppName,
    generation: GenerationId,
    target: &str,
) -> Option<&'a TargetReport> {
    let reported = observed.recent_report(node)?.generations.get(&(app.clone(), generation))?;
    // A target in several pools may pass only the check of its role, such as primary or replica.
    reported.targets.iter().filter(|known| known.target == target).min_by_key(|known| TargetState::of(known))
}
