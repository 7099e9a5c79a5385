//! The targets of apps, as people see them. PURE.

use std::collections::BTreeSet;

use flotilla_api::v1;
use flotilla_raft_store::{App, Desired, Fleet, GenerationId, NodeId, TargetSetting, targets_of};
use flotilla_spec::AppName;

use crate::rollout::observed::{Observed, TargetReport};

pub(super) fn target_setting_to_pb((target, setting): (&String, &TargetSetting)) -> v1::TargetSetting {
    let drained_ms = setting.drained.map(|since| since.0);
    v1::TargetSetting { target: target.clone(), drained_ms, weight: setting.weight }
}

/// The targets of one app, or of all if the name is empty, in the order of the specs. Those that only people name come
/// last.
pub(crate) fn targets_to_pb(fleet: &Fleet, app: &str, observed: Option<&Observed>) -> Vec<v1::Target> {
    let apps = fleet.apps.iter().filter(|(name, of)| !of.deleted && (app.is_empty() || name.as_str() == app));
    apps.flat_map(|(name, app)| {
        let mut seen = BTreeSet::new();
        let written = targets_of(fleet.current_spec(app)).map(|(_, target)| target.address.as_str());
        let all = written.chain(app.targets.keys().map(String::as_str));
        let targets: Vec<&str> = all.filter(|target| seen.insert(*target)).collect();
        targets.into_iter().map(move |target| target_to_pb(fleet, (name, app), target, observed))
    })
    .collect()
}

fn target_to_pb(
    fleet: &Fleet,
    (name, app): (&AppName, &App),
    target: &str,
    observed: Option<&Observed>,
) -> v1::Target {
    let written: Vec<_> =
        targets_of(fleet.current_spec(app)).filter(|(_, known)| known.address == target).collect();
    let setting = app.targets.get_key_value(target);
    let set = setting.and_then(|(_, setting)| setting.weight_override());
    let seen = observed.map(|observed| seen(fleet, observed, name, target)).unwrap_or_default();
    v1::Target {
        app: name.to_string(),
        target: target.to_owned(),
        pools: written.iter().map(|(pool, _)| (*pool).to_owned()).collect(),
        weight: set.or(written.first().map(|(_, known)| known.weight)).unwrap_or(0),
        backup: written.iter().any(|(_, known)| known.backup),
        state: state(app.is_drained(target), &seen).to_owned(),
        setting: setting.map(target_setting_to_pb),
        nodes: seen,
    }
}

/// Whether some node lacks some of it.
pub(crate) fn is_troubled(target: &v1::Target) -> bool {
    target.nodes.iter().any(|node| node.available < node.endpoints || node.available == 0)
}

fn state(is_drained: bool, seen: &[v1::TargetOnNode]) -> &'static str {
    let is_up = |node: &v1::TargetOnNode| node.available > 0 && node.available == node.endpoints;
    match is_drained {
        true => "drained",
        false if seen.is_empty() => "unknown",
        false if seen.iter().all(is_up) => "up",
        false if seen.iter().all(|node| node.available == 0) => "down",
        false => "partly up",
    }
}

/// What each node sees of a target, by the newest generation that it serves.
fn seen(fleet: &Fleet, observed: &Observed, app: &AppName, target: &str) -> Vec<v1::TargetOnNode> {
    let nodes = fleet.assignments.keys().filter_map(|&node| {
        let asked = fleet.assignments_of(node, app);
        let serving = asked.filter(|(_, asked)| asked.desired == Desired::Serve).map(|(id, _)| id).max()?;
        let TargetReport { endpoints, available, detail, .. } = report(observed, node, app, serving, target)?;
        let (node, detail) = (fleet.node_name(node), detail.clone());
        Some(v1::TargetOnNode { node, endpoints: *endpoints, available: *available, detail })
    });
    nodes.collect()
}

fn report<'a>(
    observed: &'a Observed,
    node: NodeId,
    app: &AppName,
    generation: GenerationId,
    target: &str,
) -> Option<&'a TargetReport> {
    let said = observed.heard(node)?.generations.get(&(app.clone(), generation))?;
    said.targets.iter().find(|known| known.target == target)
}

/// Whether all nodes that know the target say that it is down. What nobody knows counts as up.
pub(crate) fn is_down(observed: Option<&Observed>, app: &AppName, target: &str) -> bool {
    let Some(observed) = observed else { return false };
    let generations = observed.reports.values().flat_map(|node| &node.generations);
    let targets = generations.filter(|((of, _), _)| of == app).flat_map(|(_, said)| &said.targets);
    let mut known = targets.filter(|known| known.target == target).peekable();
    known.peek().is_some() && known.all(|known| known.available == 0)
}
