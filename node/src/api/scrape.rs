//! Updates the gauges that are computed when the metrics are read.

use metrics::{counter, gauge};

use super::{
    context::{ControlPlane, NodeContext},
    fleet_health,
};
use crate::{
    balancer::status::Health,
    certificates::{self, domains::status::Survey},
    host::clock,
    security::teams::Visibility,
    telemetry::metrics::{Exporter, ScrapedMember, observe_domains, observe_health},
};

/// Updates the node's gauges for a Prometheus scrape, and returns the metrics exporter that holds their current values.
pub(crate) fn scrape(node: &NodeContext) -> &Exporter {
    let Ok(control) = node.control_plane() else {
        node.exporter.refresh(&node.proxy, None);
        return &node.exporter;
    };
    observe(&control);
    gauge!("flotilla_limit_aggregator_nodes").set(node.limits.followers());
    counter!("flotilla_limit_late_decisions_total").absolute(node.proxy.shared_limits().late_decisions());
    let replica = &control.replica;
    if replica.leader_term().is_some() {
        observe_health(&fleet_health::compute(node, &control, &Visibility::default(), ""));
        observe_domains(&Survey::new(&replica.fleet(), &control.domains, replica.now(), |_| true).summary());
    }
    let member = ScrapedMember {
        fleet: &replica.fleet(),
        me: replica.me(),
        is_leader: replica.leader_term().is_some(),
        rollouts: &control.tracked_rollouts,
    };
    node.exporter.refresh(&node.proxy, Some(member));
    &node.exporter
}

/// Sets the Raft, store and cluster gauges at scrape time.
#[allow(clippy::cast_precision_loss, reason = "a gauge is a float; indexes stay far below 2^53")]
fn observe(control: &ControlPlane) {
    let replica = &control.replica;
    let flag = |set: bool| if set { 1.0 } else { 0.0 };
    let metrics = replica.raft.metrics().borrow().clone();
    let membership = metrics.membership_config.membership();
    let leader_status = replica.leader_status();
    gauge!("flotilla_raft_has_leader").set(flag(leader_status.leader.is_some()));
    gauge!("flotilla_raft_leader_unchanged_seconds").set(leader_status.since.elapsed().as_secs_f64());
    gauge!("flotilla_cluster_alarms").set(replica.alarms().len() as f64);
    gauge!("flotilla_raft_is_leader").set(flag(leader_status.leader == Some(replica.me())));
    gauge!("flotilla_raft_voter").set(flag(membership.voter_ids().any(|node| node == metrics.id)));
    gauge!("flotilla_raft_voters").set(membership.voter_ids().count() as f64);
    gauge!("flotilla_raft_term").set(metrics.current_term as f64);
    gauge!("flotilla_raft_log_index").set(metrics.last_log_index.unwrap_or(0) as f64);
    gauge!("flotilla_raft_commit_index").set(replica.store.committed_index() as f64);
    gauge!("flotilla_raft_applied_index").set(metrics.last_applied.map_or(0, |id| id.index) as f64);
    if let Some(replication) = &metrics.replication {
        let last = metrics.last_log_index.unwrap_or(0);
        for (node, matched) in replication.iter().filter(|(node, _)| **node != metrics.id) {
            let lag = last.saturating_sub(matched.map_or(0, |id| id.index));
            gauge!("flotilla_raft_peer_lag_entries", "peer" => node.to_string()).set(lag as f64);
        }
    }
    gauge!("flotilla_store_free_bytes").set(replica.store.free_bytes().unwrap_or(0) as f64);
    gauge!("flotilla_store_writable").set(flag(!replica.disk().is_unwritable));
    gauge!("flotilla_store_size_bytes").set(replica.store.size_bytes().unwrap_or(0) as f64);
    let fleet = replica.fleet();
    for name in fleet.balancers.keys().filter(|_| replica.leader_term().is_some()) {
        let status = control.balancers.statuses.get(name).unwrap_or_default();
        gauge!("flotilla_balancer_in_sync", "balancer" => name.clone())
            .set(flag(status.health == Health::InSync));
        if let Some(observed) = status.observed_at {
            let seconds = clock::now().0 as f64 / 1_000.0 - observed.elapsed().as_secs_f64();
            gauge!("flotilla_balancer_observed_timestamp_seconds", "balancer" => name.clone()).set(seconds);
        }
    }
    let skew = replica.day_offset().0.saturating_sub(fleet.cluster.day_offset.0);
    gauge!("flotilla_clock_skew_seconds").set(skew as f64 / 1_000.0);
    gauge!("flotilla_apps").set(fleet.apps.len() as f64);
    let (renewals, first): (Vec<_>, Vec<_>) =
        certificates::failing_orders(&fleet).partition(|order| order.is_renewal);
    gauge!("flotilla_acme_orders_failing", "kind" => "renewal").set(renewals.len() as f64);
    gauge!("flotilla_acme_orders_failing", "kind" => "first").set(first.len() as f64);
}
