//! The gauges of the fleet's health. Only the leader exports them, so that each problem appears once.

use flotilla_api::{
    health::{ProblemKind, Severity},
    state::{AppHealthState, DomainState, FleetState, NodeHealthState},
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

/// Sets every fleet health gauge, including those that are 0, so that a problem that has ended is no longer counted.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; counts stay far below 2^53")]
pub fn observe_health(health: &HealthReply) {
    for &state in FleetState::ALL {
        gauge!(FLEET, "state" => state.name()).set(f64::from(health.state() == state));
    }
    for &state in NodeHealthState::ALL {
        gauge!(NODES, "state" => state.name())
            .set(health.nodes.iter().filter(|node| node.state() == state).count() as f64);
    }
    for &state in AppHealthState::ALL {
        gauge!(APPS, "state" => state.name())
            .set(health.apps.iter().filter(|app| app.state() == state).count() as f64);
    }
    for &kind in ProblemKind::ALL {
        for &severity in Severity::ALL {
            let count =
                health.problems.iter().filter(|one| one.kind() == kind && one.severity() == severity).count();
            gauge!(PROBLEMS, "kind" => kind.name(), "severity" => severity.name()).set(count as f64);
        }
    }
}

#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; counts stay far below 2^53")]
pub fn observe_domains(summary: &DomainSummary) {
    let DomainSummary { active, ordering, waiting_for_dns, failing, queued_orders, queue_ms, .. } = *summary;
    for (state, count) in [
        (DomainState::Active, active),
        (DomainState::Ordering, ordering),
        (DomainState::WaitingForDns, waiting_for_dns),
        (DomainState::Failing, failing),
    ] {
        gauge!(DOMAINS, "state" => state.name()).set(count as f64);
    }
    gauge!(QUEUED_ORDERS).set(queued_orders as f64);
    gauge!(QUEUE_SECONDS).set(queue_ms as f64 / 1_000.0);
}

pub(super) fn is_health_metric(name: &str) -> bool {
    [FLEET, PROBLEMS, NODES, APPS, DOMAINS, QUEUED_ORDERS, QUEUE_SECONDS].contains(&name)
}
