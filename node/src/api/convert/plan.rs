//! Converts the plan (dry run) of an app change to API messages.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_api::v1;
use flotilla_raft_store::{App, AppChanged, Fleet, Outcome};

use super::{
    app::{app_outcome_to_pb, failed_apply_to_pb},
    rollout::strategy_to_text,
};
use crate::coordinator::change::{self, NodeChange};

pub(crate) fn plan_to_pb(before: &Fleet, after: &Fleet, changes: &[AppChanged]) -> v1::PlanAppsReply {
    let apps: Vec<_> = changes.iter().map(|changed| app_plan_to_pb(before, after, changed)).collect();
    let changed = changes.iter().filter(|changed| changed.outcome == Outcome::Changed).count();
    v1::PlanAppsReply {
        apps,
        apps_unchanged: (before.apps.len() - changed.min(before.apps.len())) as u64,
        index: before.index,
        cluster: before.cluster.name.clone(),
    }
}

pub(super) fn app_plan_to_pb(before: &Fleet, after: &Fleet, changed: &AppChanged) -> v1::AppPlan {
    let old = before.apps.get(&changed.app);
    let new = after.apps.get(&changed.app);
    let document = |fleet: &Fleet, app: Option<&Arc<App>>| {
        app.and_then(|app| serde_json::from_slice(&fleet.current_spec(app).to_json()).ok())
            .unwrap_or(serde_json::Value::Null)
    };
    let mut warnings = new.map(|app| flotilla_spec::warnings(&app.spec)).unwrap_or_default();
    if let Some((app, failed)) = old.and_then(|app| Some((app, failed_apply_to_pb(before, app)?))) {
        let base = if app.serving.is_some() { "; this plan compares with the serving version" } else { "" };
        warnings.insert(0, format!("{}{base}", failed.message));
    }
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
        nodes: if changed.outcome == Outcome::Unchanged {
            Vec::new()
        } else {
            let changes = change::node_changes(before, after, changed).into_iter();
            let mut nodes: Vec<_> = changes.map(|node_change| node_plan_to_pb(after, node_change)).collect();
            nodes.sort_by(|one, other| one.node.cmp(&other.node));
            nodes
        },
        warnings,
        rollout: match changed.outcome {
            Outcome::Created | Outcome::Changed => strategy_to_text(after, &changed.app, changed.generation),
            Outcome::Unchanged | Outcome::Deleted => String::new(),
        },
    }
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
        change_class: node_change.class.code().to_owned(),
        ports: node_change.ports.into_iter().map(|port| port.number.into()).collect(),
    }
}
