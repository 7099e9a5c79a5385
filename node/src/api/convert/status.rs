//! Converts the status of the cluster and its nodes to API messages.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_api::{
    state::{self, ClusterHealth, NodeRole, NodeState, TrustState},
    v1,
};
use flotilla_raft_store::{Availability, Drain, DrainPhase, Fleet, Member, NodeId};
use openraft::ServerState;

use super::{app_status, count};
use crate::{
    api::{context::ControlPlane, fleet_health::current_reports},
    cluster::reports::Report,
    coordinator::plan::stranded_apps,
    health::node_health,
    raft::membership,
};

/// Returns the members of the cluster, sorted by name.
pub(crate) fn nodes_to_pb(control: &ControlPlane) -> Vec<v1::Node> {
    let replica = &*control.replica;
    let fleet = replica.fleet();
    let metrics = replica.raft.metrics().borrow().clone();
    let voters: BTreeSet<NodeId> = metrics.membership_config.membership().voter_ids().collect();
    let is_leader = metrics.state == ServerState::Leader;
    let drains = control.coordinator.drains.borrow().clone();
    let observed = control.reports.observed_if_leader();
    let current = current_reports(control);
    let commit = metrics.last_applied.map_or(0, |id| id.index);
    let leader = replica.leader();
    let drain = |node: NodeId, drain: Drain| v1::Drain {
        last_of: observed
            .iter()
            .flat_map(|observation| stranded_apps(&fleet, observation, node))
            .map(|app| app.to_string())
            .collect(),
        ..drain_to_pb(&fleet, &drain, drains.get(&node))
    };
    let node = |(&id, member): (&NodeId, &Arc<Member>)| {
        let report = control.reports.last_report(id);
        let live = replica.liveness.is_live(id);
        v1::Node {
            id: id.0,
            name: member.name.clone(),
            region: member.region.clone(),
            zone: member.zone.clone(),
            cluster_address: member.cluster_address.clone(),
            admin_address: member.admin_address.clone(),
            role: role(id, leader, &voters).into(),
            state: node_state(
                member.availability,
                is_leader.then_some(live),
                report.as_ref().and_then(|(_, report)| degraded_state(report)),
            )
            .into(),
            disk_trouble: report.as_ref().map(|(_, report)| report.disk.problem.clone()).unwrap_or_default(),
            version: member.binary_version.clone(),
            applied: report
                .as_ref()
                .map_or(0, |(_, report)| effective_applied_index(report.applied, fleet.index, commit)),
            labels: member.labels.clone().into_iter().collect(),
            apps: count(fleet.assignments.get(&id).map_or(0, |assignments| {
                assignments.keys().map(|(app, _)| app).collect::<BTreeSet<_>>().len()
            })),
            connections: report.as_ref().map_or(0, |(_, report)| report.connections),
            store_bytes: report.as_ref().map_or(0, |(_, report)| report.store_bytes),
            weight: member.weight,
            health: Some(node_health(&fleet, current.as_ref(), id)),
            cpu_percent: report.as_ref().map_or(0, |(_, report)| report.load.cpu_percent),
            drain: member.drain.map(|member_drain| drain(id, member_drain)),
            report_age_ms: report.map(|(age, _)| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        }
    };
    let present = fleet.members.iter().filter(|(_, member)| member.availability != Availability::Left);
    let mut nodes: Vec<_> = present.map(node).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    nodes
}

/// Returns the applied Raft log index to show in a node's status. `changed` is the index of the last entry that changed
/// the cluster state; any later entries are internal to Raft. A node that has applied `changed` is therefore up to
/// date, and is shown with at least the commit index.
pub(super) fn effective_applied_index(reported: u64, changed: u64, commit: u64) -> u64 {
    if reported >= changed { commit.max(reported) } else { reported }
}

pub(super) fn drain_to_pb(fleet: &Fleet, drain: &Drain, waiting: Option<&Vec<String>>) -> v1::Drain {
    v1::Drain {
        phase: match drain.phase {
            DrainPhase::LameDuck => state::DrainPhase::LameDuck,
            DrainPhase::Quiet => state::DrainPhase::Quiet,
            DrainPhase::Draining => state::DrainPhase::Draining,
            DrainPhase::Empty => state::DrainPhase::Empty,
            DrainPhase::Cut => state::DrainPhase::Cut,
        }
        .into(),
        over: drain.phase.is_over(),
        since_ms: fleet.wall_time(drain.since).0,
        started_ms: fleet.wall_time(drain.started).0,
        deadline_ms: fleet.wall_time(drain.deadline).0,
        leaves: drain.leaves,
        waiting: waiting.cloned().unwrap_or_default(),
        last_of: Vec::new(),
    }
}

pub(super) fn role(node: NodeId, leader: Option<NodeId>, voters: &BTreeSet<NodeId>) -> NodeRole {
    if leader == Some(node) {
        NodeRole::Leader
    } else if voters.contains(&node) {
        NodeRole::Follower
    } else {
        NodeRole::Learner
    }
}

/// Returns the state to show instead of `ready` for a node that reports a fault.
pub(super) fn degraded_state(Report { disk, load, .. }: &Report) -> Option<NodeState> {
    let states = [
        (disk.is_unwritable, NodeState::DiskFails),
        (load.is_stalled, NodeState::Stalled),
        (load.overloaded, NodeState::Overloaded),
    ];
    states.into_iter().find_map(|(applies, state)| applies.then_some(state))
}

/// Returns a node's state as shown by the API, such as `ready` or `unreachable`. `live` is whether that node is up; it
/// is `None` when the API is not served by the leader, which alone tracks this.
pub(super) fn node_state(
    availability: Availability,
    live: Option<bool>,
    degraded: Option<NodeState>,
) -> NodeState {
    match (availability, live) {
        (Availability::Left, _) => NodeState::Left,
        (_, Some(false)) => NodeState::Unreachable,
        (Availability::Active, Some(true)) => degraded.unwrap_or(NodeState::Ready),
        (Availability::Active, None) => NodeState::Unknown,
        (Availability::Cordoned, _) => NodeState::Cordoned,
        (Availability::Draining, _) => NodeState::Draining,
    }
}

pub(crate) fn audit_to_pb(fleet: &Fleet, after: u64) -> v1::AuditReply {
    let entries = fleet.audit_after(after).into_iter().map(|entry| {
        let (who, what) = crate::api::auth::who_and_what(entry);
        let (who, what, refusal) = (who.to_owned(), what.to_owned(), entry.refusal.clone());
        v1::AuditEntry { index: entry.index, time_ms: entry.time.0, who, what, refusal }
    });
    v1::AuditReply { entries: entries.collect(), index: fleet.index }
}

pub(crate) fn status_to_pb(control: &ControlPlane) -> v1::ClusterStatusReply {
    let replica = &*control.replica;
    let fleet = replica.fleet();
    let metrics = replica.raft.metrics().borrow().clone();
    let voters: BTreeSet<NodeId> = metrics.membership_config.membership().voter_ids().collect();
    let is_leader = metrics.state == ServerState::Leader;
    let live = voters.iter().filter(|&&node| is_leader && replica.liveness.is_healthy(node)).count();
    let majority = voters.len() / 2 + 1;
    let leader = replica.leader();
    let alarms = replica.alarms();
    let nodes = nodes_to_pb(control);
    let health = match leader {
        None => ClusterHealth::NoQuorum,
        // The request went to the leader first, which did not respond. This node does not know which voters are live.
        Some(_) if !is_leader => ClusterHealth::Unknown,
        Some(_) if !replica.has_quorum() => ClusterHealth::NoQuorum,
        Some(_) if live < voters.len() || !alarms.is_empty() => ClusterHealth::Degraded,
        Some(_) if nodes.iter().any(|node| node.state() == NodeState::Stalled) => ClusterHealth::Degraded,
        Some(_) => ClusterHealth::Healthy,
    };
    let mut troubles = control
        .reports
        .observed_if_leader()
        .map(|observation| app_status::fleet_problems(&fleet, &observation))
        .unwrap_or_default();
    let lead = replica.leader_status();
    if lead.leader.is_none() {
        troubles.insert(0, format!("node {}: {}", fleet.node_name(replica.me()), lead.describe(&fleet)));
    }
    v1::ClusterStatusReply {
        id: replica.identity.cluster.0.clone(),
        name: fleet.cluster.name.clone(),
        leader: leader.unwrap_or_default().0,
        leader_name: leader.map(|leader| fleet.node_name(leader)).unwrap_or_default(),
        term: metrics.current_term,
        commit: metrics.last_applied.map_or(0, |id| id.index),
        voters: count(voters.len()),
        voters_live: count(live),
        tolerates: count(live.saturating_sub(majority)),
        health: health.into(),
        nodes,
        answered_by: fleet.node_name(replica.me()),
        now_ms: fleet.wall_time(replica.now()).0,
        voters_max: count(membership::VOTERS_MAX),
        troubles,
        alarms,
        trust: match &fleet.trust {
            None => TrustState::Open,
            Some(trust) if trust.is_open => TrustState::Securing,
            Some(_) => TrustState::Closed,
        }
        .into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overloaded_node_is_not_reported_as_ready() {
        for (availability, live, degraded, expected) in [
            (Availability::Active, Some(true), None, NodeState::Ready),
            (Availability::Active, Some(true), Some(NodeState::Overloaded), NodeState::Overloaded),
            (Availability::Active, Some(false), Some(NodeState::Overloaded), NodeState::Unreachable),
            (Availability::Active, None, None, NodeState::Unknown),
            (Availability::Cordoned, Some(true), Some(NodeState::Overloaded), NodeState::Cordoned),
            (Availability::Draining, Some(true), Some(NodeState::DiskFails), NodeState::Draining),
        ] {
            assert_eq!(node_state(availability, live, degraded), expected);
        }
    }
}
