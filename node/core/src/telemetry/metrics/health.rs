//! The gauges of the fleet's health. Only the leader exports them, so that each problem appears once.

use flotilla_api::{
    health::{ProblemKind, Severity},
    v1::{DomainSummary, HealthReply},
};
use metrics::gauge;

pub(super) const FLEET: &str = "flotilla_fleet_health";
pub(super) const PROBLEMS: &str = "flotilla_fleet_problems";
pub(super) const NODES: &str = "flotilla_fleet_nodes";
pub(super) const APPS: &str = "flotilla_fleet_apps";
pub(super) const DOMAINS: &str = "flotilla_fleet_domains";
pub(super) const QUEUED_ORDERS: &str = "flotilla_acme_orders_queued";
pub(super) const QUEUE_SECONDS: &str = "flotilla_acme_queue_seconds";
pub(super) const DOMAIN_STATES: [&str; 4] = ["active", "ordering", "waiting_for_dns", "failing"];

/// The possible overall health states of the fleet, as in `HealthReply.state`.
pub(super) const FLEET_STATES: [&str; 4] = ["healthy", "degraded", "critical", "unknown"];
/// The possible health states of a node, as in `NodeHealth.state`.
pub(super) const NODE_STATES: [&str; 8] =
    ["healthy", "degraded", "down", "stopped", "unknown", "cordoned", "draining", "drained"];
/// The possible health states of an app, as in `AppHealth.state`.
pub(super) const APP_STATES: [&str; 8] =
    ["healthy", "degraded", "down", "unknown", "pending", "paused", "maintenance", "deleting"];

/// Sets every fleet health gauge, including those that are 0, so that a problem that has ended is no longer counted.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; counts stay far below 2^53")]
pub fn observe_health(health: &HealthReply) {
    for state in FLEET_STATES {
        gauge!(FLEET, "state" => state).set(f64::from(health.state == state));
    }
    for state in NODE_STATES {
        gauge!(NODES, "state" => state)
            .set(health.nodes.iter().filter(|node| node.state == state).count() as f64);
    }
    for state in APP_STATES {
        gauge!(APPS, "state" => state)
            .set(health.apps.iter().filter(|app| app.state == state).count() as f64);
    }
    for kind in ProblemKind::ALL.iter().map(|kind| kind.name()) {
        for severity in Severity::NAMES.iter().copied() {
            let count =
                health.problems.iter().filter(|one| one.kind == kind && one.severity == severity).count();
            gauge!(PROBLEMS, "kind" => kind, "severity" => severity).set(count as f64);
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; counts stay far below 2^53")]
pub fn observe_domains(summary: &DomainSummary) {
    let DomainSummary { active, ordering, waiting_for_dns, failing, queued_orders, queue_ms, .. } = *summary;
    for (state, count) in DOMAIN_STATES.into_iter().zip([active, ordering, waiting_for_dns, failing]) {
        gauge!(DOMAINS, "state" => state).set(count as f64);
    }
    gauge!(QUEUED_ORDERS).set(queued_orders as f64);
    gauge!(QUEUE_SECONDS).set(queue_ms as f64 / 1_000.0);
}

pub(super) fn is_health_metric(name: &str) -> bool {
    [FLEET, PROBLEMS, NODES, APPS, DOMAINS, QUEUED_ORDERS, QUEUE_SECONDS].contains(&name)
}
