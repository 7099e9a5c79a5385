//! Converts the result of a dry run of an app spec change to API messages.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_api::{state::ChangeClass, v1};
use flotilla_raft_store::{App, AppChanged, Fleet, Outcome};
use flotilla_spec::Replicas;

use super::{
    app::{app_outcome_to_pb, failed_apply_to_pb},
    rollout::strategy_to_text,
};
use crate::coordinator::{
    change::{self, NodeChange},
    placement,
};

/// `warnings` are about the change as a whole.
pub(crate) fn plan_to_pb(
    before: &Fleet,
    after: &Fleet,
    changes: &[AppChanged],
    warnings: Vec<String>,
) -> v1::PlanAppsReply {
    let mut apps: Vec<_> = changes.iter().map(|changed| app_plan_to_pb(before, after, changed)).collect();
    if let Some(plan) = apps.iter_mut().find(|plan| plan.outcome() != v1::app_changed::Outcome::Unchanged) {
        plan.warnings.extend(warnings);
    }
    let changed = changes.iter().filter(|changed| changed.outcome == Outcome::Changed).count();
    v1::PlanAppsReply {
        apps,
        apps_unchanged: (before.apps.len() - changed.min(before.apps.len())) as u64,
        index: before.index,
        cluster: before.cluster.name.clone(),
        changes_acme: false,
        changed_ports: Vec::new(),
    }
}

pub(super) fn app_plan_to_pb(before: &Fleet, after: &Fleet, changed: &AppChanged) -> v1::AppPlan {
    let old = before.apps.get(&changed.app);
    let new = after.apps.get(&changed.app);
    let document = |fleet: &Fleet, app: Option<&Arc<App>>| {
        app.and_then(|app| serde_json::from_slice(&fleet.current_spec(app).to_stored()).ok())
            .unwrap_or(serde_json::Value::Null)
    };
    let mut warnings = new.map(|app| flotilla_spec::warnings(&app.spec)).unwrap_or_default();
    if let Some((app, failed)) = old.and_then(|app| Some((app, failed_apply_to_pb(before, app)?))) {
        let base = if app.serving.is_some() { "; this plan compares with the serving version" } else { "" };
        warnings.insert(0, format!("{}{base}", failed.message));
    }
    let node_changes = match changed.outcome {
        Outcome::Unchanged => Vec::new(),
        Outcome::Created | Outcome::Changed | Outcome::Deleted => {
            change::node_changes(before, after, changed)
        }
    };
    if let Some(app) = new.filter(|app| !app.deleted) {
        warnings.extend(node_changes.iter().filter_map(|change| down_node_warning(after, app, change)));
    }
    let mut nodes: Vec<_> = node_changes.into_iter().map(|change| node_plan_to_pb(after, change)).collect();
    nodes.sort_by(|one, other| one.node.cmp(&other.node));
    let mut changes = Vec::new();
    if changed.outcome == Outcome::Changed {
        field_changes("", &document(before, old), &document(after, new), &mut changes);
    }
    v1::AppPlan {
        app: changed.app.to_string(),
        outcome: app_outcome_to_pb(changed.outcome).into(),
        version_before: old.map_or(0, |app| app.version),
        version_after: changed.version,
        changes,
        nodes,
        warnings,
        rollout: match changed.outcome {
            Outcome::Created | Outcome::Changed => strategy_to_text(after, &changed.app, changed.generation),
            Outcome::Unchanged | Outcome::Deleted => String::new(),
        },
    }
}

/// Explains a change that removes an app from a node which is eligible for it but down; `None` for any other change.
fn down_node_warning(fleet: &Fleet, app: &App, change: &NodeChange) -> Option<String> {
    let member = fleet.members.get(&change.node)?;
    let is_left_out = change.class == ChangeClass::Leave
        && fleet.absences.contains_key(&change.node)
        && placement::is_eligible(&app.spec.placement, member, false);
    let on_return = match fleet.replicas(&app.spec) {
        Replicas::All => "it gets the app again when it returns",
        Replicas::Count(_) => "other nodes run the app's replicas",
    };
    is_left_out
        .then(|| format!("node {} is down, so the new version is not placed on it; {on_return}", member.name))
}

/// Appends the fields in which two JSON specs differ to `changes`, with their paths as in the spec file.
pub(super) fn field_changes(
    path: &str,
    before: &serde_json::Value,
    after: &serde_json::Value,
    changes: &mut Vec<v1::FieldChange>,
) {
    use serde_json::Value::{Array, Null, Object};
    match (before, after) {
        _ if before == after => {}
        (Object(old), Object(new)) => {
            let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
            for key in keys {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                field_changes(&path, old.get(key).unwrap_or(&Null), new.get(key).unwrap_or(&Null), changes);
            }
        }
        (Array(old), Array(new)) => {
            // A common tail is left out, so that one inserted or removed element does not change all later ones.
            let head = old.iter().zip(new).take_while(|(old, new)| old == new).count();
            let from_end = old[head..].iter().rev().zip(new[head..].iter().rev());
            let tail = from_end.take_while(|(old, new)| old == new).count();
            let (old, new) = (&old[..old.len() - tail], &new[..new.len() - tail]);
            for index in head..old.len().max(new.len()) {
                let path = format!("{path}[{index}]");
                field_changes(
                    &path,
                    old.get(index).unwrap_or(&Null),
                    new.get(index).unwrap_or(&Null),
                    changes,
                );
            }
        }
        _ => changes.push(v1::FieldChange {
            field: path.to_owned(),
            before: value_to_text(before),
            after: value_to_text(after),
        }),
    }
}

pub(super) fn value_to_text(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::Null => String::new(),
        serde_json::Value::String(text) => text.clone(),
        serde_json::Value::Bool(_)
        | serde_json::Value::Number(_)
        | serde_json::Value::Array(_)
        | serde_json::Value::Object(_) => value.to_string(),
    }
}

fn node_plan_to_pb(fleet: &Fleet, node_change: NodeChange) -> v1::NodePlan {
    v1::NodePlan {
        node: fleet.node_name(node_change.node),
        change_class: node_change.class.into(),
        ports: node_change.ports.into_iter().map(|port| port.number.into()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{ApplyApp, Change, NodeId, Presence, Reply, Step, Transition};

    use super::*;
    use crate::testing::{TestLog, app, member, spec};

    #[test]
    fn a_plan_explains_why_it_removes_an_app_from_a_node_that_is_down() {
        let nodes = [NodeId(1), NodeId(2)];
        let apply = |listen, placed: &[NodeId]| Change::ApplyApps {
            apps: vec![ApplyApp { spec: spec("web", listen, ""), if_version: None, placed: placed.to_vec() }],
        };
        let mut log = TestLog::new();
        log.apply(Change::AddMember { member: member("n2") }).unwrap();
        log.take_control(nodes[0]);
        log.apply(apply("80", &nodes)).unwrap();
        let (term, generation) = (log.fleet.cluster.controller.term, log.fleet.apps[&app("web")].wanted);
        let advance = |step: Step| {
            let steps = nodes.iter().map(|node| (*node, step.clone())).collect();
            Transition::Advance { app: app("web"), generation, steps, why: String::new() }
        };
        for transition in [
            advance(Step::Shifting { since: log.now, percent: 100 }),
            advance(Step::Done),
            Transition::Complete { app: app("web"), generation },
            Transition::RecordPresence { node: nodes[1], presence: Presence::Down, why: String::new() },
        ] {
            log.apply(Change::Coordinate { term, transition }).unwrap();
        }
        let before = log.fleet.clone();
        let Ok(Reply::Apps { apps }) = log.apply(apply("81", &nodes[..1])) else { panic!("failed to apply") };
        let plan = app_plan_to_pb(&before, &log.fleet, &apps[0]);
        assert_eq!(plan.nodes[1].change_class, "leave");
        assert_eq!(
            plan.warnings.last().unwrap(),
            "node n2 is down, so the new version is not placed on it; it gets the app again when it returns"
        );
    }
}
