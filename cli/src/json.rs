//! Converts API responses to JSON. Scripts rely on the field names, so they are spelled out here: renaming a protobuf
//! field must not change the output.

use flotilla_api::v1::{
    App, AppChanged, AppDescription, AppPlan, Balancer, BalancerStatus, ClusterStatusReply, Event,
    HistoryEntry, Node, NodeGeneration, PortAssignment, Rollout, Suspension, Target, TargetSetting,
    app_changed::Outcome, balancer::Kind,
};
use serde_json::{Value, json};

use crate::{health, humanize::rfc3339};

pub(crate) fn app(app: &App) -> Value {
    json!({
        "name": app.name,
        "team": Some(&app.team).filter(|team| !team.is_empty()),
        "version": app.version,
        "wanted": app.wanted,
        "serving": nonzero_id(app.serving),
        "servingVersion": nonzero_id(app.serving_version),
        "failedApply": app.failed_apply.as_ref().map(|failed| json!({
            "version": failed.version,
            "reason": failed.reason,
            "message": failed.message,
        })),
        "state": app.state,
        "pause": pause(app.suspension.as_ref()),
        "maintenance": maintenance(app.suspension.as_ref()),
        "listen": app.listen,
        "targets": app.targets,
        "policy": app.policy,
        "nodesServing": app.nodes_serving,
        "nodesPlaced": app.nodes_placed,
        "nodesFit": app.nodes_fit,
        "reported": !app.unreported,
        "troubles": app.troubles,
        "health": app.health.as_ref().map(health::app_json),
        "targetSettings": list(&app.target_settings, target_setting),
        "scaledTo": app.scaled_to.map(|count| if count == 0 { json!("all") } else { json!(count) }),
    })
}

pub(crate) fn pause(suspension: Option<&Suspension>) -> Option<Value> {
    let pause = suspension?.pause.as_ref()?;
    Some(json!({
        "since": rfc3339(pause.since_ms),
        "by": pause.by,
        "remainingMs": pause.remaining_ms,
        "queueMax": pause.queue_max,
    }))
}

pub(crate) fn maintenance(suspension: Option<&Suspension>) -> Option<Value> {
    let maintenance = suspension?.maintenance.as_ref()?;
    Some(json!({
        "since": rfc3339(maintenance.since_ms),
        "by": maintenance.by,
        "allow": maintenance.allow,
        "message": maintenance.message,
        "retryAfterSeconds": maintenance.retry_after_seconds,
    }))
}

pub(crate) fn target(target: &Target) -> Value {
    json!({
        "app": target.app,
        "target": target.target,
        "pools": target.pools.iter().map(|pool| if pool.is_empty() { "targets" } else { pool }).collect::<Vec<_>>(),
        "backup": target.backup,
        "weight": target.weight,
        "state": target.state,
        "setting": target.setting.as_ref().map(target_setting),
        "nodes": list(&target.nodes, |node| json!({
            "node": node.node,
            "endpoints": node.endpoints,
            "available": node.available,
            "ejected": node.ejected,
            "failing": node.failing,
            "detail": node.detail,
        })),
        "unknownNodes": target.unknown_nodes,
    })
}

fn target_setting(setting: &TargetSetting) -> Value {
    json!({
        "target": setting.target,
        "drained": setting.drained_ms.map(rfc3339),
        "weight": setting.weight,
    })
}

pub(crate) fn balancer(balancer: &Balancer) -> Value {
    let mut object = json!({
        "name": balancer.name,
        "apps": balancer.apps,
        "minIntervalMs": balancer.min_interval_ms,
    });
    let (kind, settings) = match &balancer.kind {
        Some(Kind::Haproxy(haproxy)) => (
            "haproxy",
            json!({
                "address": haproxy.address,
                "node": haproxy.node,
                "backend": haproxy.backend,
                "prefix": haproxy.prefix,
                "options": haproxy.options,
            }),
        ),
        Some(Kind::AgentCheck(check)) => ("agentCheck", json!({ "port": check.port })),
        Some(Kind::TcpCheck(check)) => {
            ("tcpCheck", json!({ "port": check.port, "closesOnDrain": check.closes_on_drain }))
        }
        Some(Kind::Envoy(envoy)) => ("envoy", json!({ "port": envoy.port, "admin": envoy.admin })),
        Some(Kind::Nginx(nginx)) => ("nginx", json!({ "node": nginx.node })),
        Some(Kind::Exported(file)) => {
            ("exported", json!({ "udp": file.udp, "watched": file.watched, "ownHeaders": file.own_headers }))
        }
        None => ("unknown", Value::Null),
    };
    object["labels"] = json!(balancer.labels);
    object["hideClients"] = json!(balancer.hide_clients);
    object["balancer"] = json!(kind);
    object[kind] = settings;
    object
}

pub(crate) fn balancer_status(status: &BalancerStatus) -> Value {
    let mut object = status.balancer.as_ref().map_or(json!({}), balancer);
    object["state"] = json!(status.state);
    object["problems"] = json!(status.problems);
    object["pushes"] = json!(status.pushes);
    object["pushedAgeMs"] = json!(status.pushed_age_ms);
    object["observedAgeMs"] = json!(status.observed_age_ms);
    object["servers"] = list(&status.servers, |server| {
        json!({
            "service": server.service,
            "app": server.app,
            "node": server.node,
            "address": server.address,
            "wanted": server.wanted,
            "seen": server.seen,
        })
    });
    object["clients"] = list(&status.clients, |client| {
        json!({
            "id": client.id,
            "through": client.by,
            "stream": client.r#type,
            "sent": client.sent,
            "acknowledged": client.acknowledged,
            "refused": client.error,
        })
    });
    object
}

pub(crate) fn description(description: &AppDescription) -> Value {
    json!({
        "app": description.app.as_ref().map(app),
        "spec": spec(&description.spec),
        "digest": description.digest,
        "nodes": list(&description.nodes, node_generation),
        "history": list(&description.history, history_entry),
        "rollout": description.rollout.as_ref().map(rollout),
    })
}

/// Converts the state of one version (generation) of an app's configuration on one node to JSON.
fn node_generation(node: &NodeGeneration) -> Value {
    json!({
        "node": node.node,
        "generation": node.generation,
        "desired": node.desired,
        "readiness": node.readiness,
        "detail": node.detail,
        "digest": node.digest,
        "digestMatches": node.digest_matches,
        "ports": node.ports,
        "targets": list(&node.targets, |target| json!({
            "target": target.target,
            "resolution": target.resolution,
            "endpoints": target.endpoints,
            "available": target.available,
            "ejected": target.ejected,
            "failing": target.failing,
            "detail": target.detail,
        })),
        "pins": node.pins,
        "probes": list(&node.probes, |probe| json!({
            "name": probe.name,
            "kind": probe.kind,
            "state": probe.state,
            "detail": probe.detail,
        })),
        "repairs": node.repairs,
    })
}

pub(crate) fn changed(changed: &AppChanged) -> Value {
    json!({
        "app": changed.app,
        "outcome": outcome(changed.outcome()),
        "version": changed.version,
        "generation": changed.generation,
    })
}

pub(crate) fn plan(plan: &AppPlan) -> Value {
    json!({
        "app": plan.app,
        "outcome": outcome(plan.outcome()),
        "versionBefore": nonzero_id(plan.version_before),
        "versionAfter": plan.version_after,
        "changes": list(&plan.changes, |change| json!({
            "field": change.field,
            "before": (!change.before.is_empty()).then_some(&change.before),
            "after": (!change.after.is_empty()).then_some(&change.after),
        })),
        "nodes": list(&plan.nodes, |node| json!({
            "node": node.node,
            "changeClass": node.change_class,
            "ports": node.ports,
        })),
        "rollout": plan.rollout,
        "warnings": plan.warnings,
    })
}

pub(crate) fn history_entry(entry: &HistoryEntry) -> Value {
    json!({
        "version": entry.version,
        "generation": entry.generation,
        "time": rfc3339(entry.time_ms),
        "cause": entry.cause,
        "outcome": entry.outcome,
        "keptAfterFailure": entry.kept_after_failure,
        "spec": spec(&entry.spec),
    })
}

pub(crate) fn port(port: &PortAssignment) -> Value {
    json!({
        "node": port.node,
        "address": port.address,
        "port": port.port,
        "protocol": port.protocol,
        "tls": port.tls,
        "app": port.app,
        "generation": port.generation,
        "desired": port.desired,
    })
}

pub(crate) fn event(event: &Event) -> Value {
    json!({
        "index": event.index,
        "time": rfc3339(event.time_ms),
        "app": (!event.app.is_empty()).then_some(&event.app),
        "node": (!event.node.is_empty()).then_some(&event.node),
        "message": event.message,
    })
}

pub(crate) fn rollout(rollout: &Rollout) -> Value {
    json!({
        "app": rollout.app,
        "from": nonzero_id(rollout.from),
        "to": rollout.to,
        "fromVersion": nonzero_id(rollout.from_version),
        "toVersion": nonzero_id(rollout.to_version),
        "state": rollout.state,
        "finished": rollout.finished,
        "reason": rollout.reason,
        "started": rfc3339(rollout.started_ms),
        "progressed": rfc3339(rollout.progressed_ms),
        "steps": list(&rollout.steps, |step| json!({
            "node": step.node,
            "step": step.step,
            "percent": step.percent,
            "detail": step.detail,
            "readiness": step.readiness,
            "live": step.live,
            "digest": step.digest,
            "digestMatches": step.digest_matches,
            "warnings": step.warnings,
        })),
        "waiting": rollout.waiting,
        "awaitsPromotion": rollout.awaits_promotion,
        "queuedBehind": nonzero_id(rollout.queued_behind),
        "keptAfterFailure": rollout.kept_after_failure,
        "digest": rollout.digest,
        "strategy": rollout.strategy,
    })
}

pub(crate) fn node(node: &Node) -> Value {
    json!({
        "id": node.id,
        "name": node.name,
        "region": node.region,
        "zone": node.zone,
        "clusterAddress": node.cluster_address,
        "adminAddress": node.admin_address,
        "role": node.role,
        "health": node.health.as_ref().map(health::node_json),
        "state": node.state,
        "diskTrouble": node.disk_trouble,
        "version": node.version,
        "applied": node.applied,
        "labels": node.labels.iter().collect::<std::collections::BTreeMap<_, _>>(),
        "apps": node.apps,
        "connections": node.connections,
        "storeBytes": node.store_bytes,
        "reportAgeMs": node.report_age_ms,
        "weight": node.weight,
        "cpuPercent": node.cpu_percent,
        "drain": node.drain.as_ref().map(|drain| json!({
            "phase": drain.phase,
            "over": drain.over,
            "since": rfc3339(drain.since_ms),
            "started": rfc3339(drain.started_ms),
            "deadline": rfc3339(drain.deadline_ms),
            "leaves": drain.leaves,
            "waiting": drain.waiting,
            "lastOf": drain.last_of,
        })),
    })
}

pub(crate) fn cluster(status: &ClusterStatusReply) -> Value {
    json!({
        "id": status.id,
        "name": status.name,
        "health": status.health,
        "leader": (status.leader != 0).then_some(&status.leader_name),
        "term": status.term,
        "commit": status.commit,
        "voters": status.voters,
        "votersLive": status.voters_live,
        "tolerates": status.tolerates,
        "nodes": list(&status.nodes, node),
        "answeredBy": status.answered_by,
        "troubles": status.troubles,
        "alarms": list(&status.alarms, alarm),
        "trust": status.trust,
    })
}

pub(crate) fn alarm(alarm: &flotilla_api::v1::Alarm) -> Value {
    let id = (alarm.id != 0).then_some(alarm.id);
    json!({ "id": id, "message": alarm.message, "timeMs": id.map(|_| alarm.time_ms) })
}

pub(crate) fn list<T>(items: &[T], to_json: impl Fn(&T) -> Value) -> Value {
    items.iter().map(to_json).collect()
}

pub(crate) fn outcome(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Unspecified => "unknown",
        Outcome::Created => "created",
        Outcome::Changed => "changed",
        Outcome::Unchanged => "unchanged",
        Outcome::Deleted => "deleted",
    }
}

/// Returns an id or version number as an option, with `None` for 0. Ids and versions start at 1, and the gRPC API uses
/// 0 for "none".
fn nonzero_id(id: u64) -> Option<u64> {
    (id != 0).then_some(id)
}

/// Parses the canonical JSON of an app spec, so that it can be embedded in a command's JSON output.
fn spec(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_default()
}
