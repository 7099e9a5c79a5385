//! Disaster recovery: derives the state of a new cluster from the replicated state of an old one, when `flotilla
//! cluster recover` is run on a member of the old cluster.

use std::{sync::Arc, time::Duration};

use super::{
    Availability, Cluster, ClusterId, Desired, ExpectedMember, Fleet, Invitation, Invitee, LogPosition,
    NodeId, Promotion, RecoveryPoint, RolloutState, Timestamp, drain::millis, host_of,
};
use crate::Identity;

/// Maximum number of previous cluster ids that a cluster retains across disaster recoveries. Nodes that still use one
/// of these ids are redirected to the recovered cluster.
pub const FORMER_MAX: usize = 16;
/// How long a node that disaster recovery removed from an mTLS cluster may rejoin by authenticating with its existing
/// node key.
const REJOIN_BY_KEY_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long after a disaster recovery a node that has lost its disk may rejoin the cluster, identified only by the
/// address of a former member. The period is short because an address is weaker proof of identity than a key, and may
/// soon be reassigned to another machine.
const REJOIN_BY_ADDRESS_TTL: Duration = Duration::from_secs(3600);

impl Cluster {
    /// The id that the cluster had when its CA was created, before any disaster recovery.
    pub fn first_id(&self) -> &ClusterId {
        self.formerly.first().unwrap_or(&self.id)
    }
}

impl Fleet {
    /// Returns the cluster state after a disaster recovery: the same apps and config generations, a new cluster id, and
    /// the node `survivor` as the only member. The other members get their settings, apps and ports back when they
    /// rejoin.
    pub fn recovered(&self, index: u64, time: Timestamp, survivor: &Identity) -> Self {
        let mut fleet = self.clone();
        fleet.index = index;
        fleet.time = fleet.time.max(time);
        let at = LogPosition { index, time: fleet.time, wall_time: fleet.wall_time(fleet.time) };
        let former = std::mem::replace(&mut fleet.cluster.id, survivor.cluster.clone());
        fleet.cluster.formerly.push(former);
        let surplus = fleet.cluster.formerly.len().saturating_sub(FORMER_MAX);
        fleet.cluster.formerly.drain(1..=surplus);
        let others: Vec<NodeId> = fleet
            .members
            .keys()
            .copied()
            .filter(|node| *node != survivor.node && fleet.member(*node).is_ok())
            .collect();
        fleet.record_recovery(RecoveryPoint { index: self.index, time: at.wall_time }, &others);
        for node in others {
            fleet.invite_to_rejoin(at, node);
            let result = fleet.set_availability(at, node, Availability::Left);
            debug_assert!(result.is_ok(), "failed to remove a member: {result:?}");
        }
        fleet.pause_unpromoted_rollouts(at);
        let name = fleet.node_name(survivor.node);
        let message = format!("node {name} recovered the cluster from its own store");
        fleet.record_event(at, None, Some(survivor.node), message);
        fleet
    }

    /// Whether a disaster recovery removed `node` from the cluster, and its invitation to rejoin has neither expired
    /// nor been revoked.
    pub fn has_rejoin_invitation(&self, node: NodeId) -> bool {
        let [by_key, _] = rejoin_invitation_names(node);
        let is_recent = |last: RecoveryPoint| self.wall_time(self.time).since(last.time) < REJOIN_BY_KEY_TTL;
        self.recovery.expected.contains_key(&node)
            && self.recovery.last.is_some_and(is_recent)
            && self.trust.as_ref().is_none_or(|trust| trust.invitations.contains_key(&by_key))
    }

    pub(super) fn revoke_rejoin_invitations(&mut self, node: NodeId) {
        let Some(trust) = &mut self.trust else { return };
        for name in rejoin_invitation_names(node) {
            Arc::make_mut(trust).invitations.remove(&name);
        }
    }

    fn record_recovery(&mut self, point: RecoveryPoint, removed: &[NodeId]) {
        Arc::make_mut(&mut self.recovery).last = Some(point);
        for node in removed {
            let member = self.members[node].clone();
            if member.drain.is_some_and(|drain| drain.leaves) {
                continue;
            }
            let assignments =
                self.assignments.get(node).filter(|_| member.wants_traffic()).into_iter().flatten();
            let served = assignments.filter(|(_, assignment)| assignment.desired == Desired::Serve);
            let expected = ExpectedMember {
                availability: member.availability,
                ballot: self.ballots.get(node).copied().unwrap_or_default(),
                apps: served.map(|((app, _), _)| app.clone()).collect(),
            };
            Arc::make_mut(&mut self.recovery).expected.insert(*node, expected);
        }
        // Clients and balancers depend on the ports that were allocated for `port = 0`.
        for (name, app) in self.apps.clone().into_iter().filter(|(_, app)| !app.deleted) {
            let mut reserved = self.port_reservations.get(&name).cloned().unwrap_or_default();
            reserved.ports.extend(self.allocated_ports(&name, app.serving.unwrap_or(app.wanted)));
            if !reserved.ports.is_empty() {
                self.port_reservations.insert(name, reserved);
            }
        }
    }

    /// During a disaster recovery, pauses the rollouts that need an operator's approval to go beyond their canary
    /// nodes. The recovered cluster starts with a single node. Without the pause, updating that node as the canary
    /// would complete the rollout with no approval.
    fn pause_unpromoted_rollouts(&mut self, at: LogPosition) {
        for ((app, generation), rollout) in self.rollouts.clone() {
            let is_manual = self.generation(&app, generation).is_ok_and(|new| !new.spec.rollout.auto_promote);
            let is_unpromoted =
                rollout.state == RolloutState::Progressing && rollout.promotion < Promotion::Promoted;
            if is_manual && is_unpromoted && rollout.from.is_some() {
                let reason = "the cluster was recovered; resume the rollout when its nodes are back";
                let paused = self.pause(at, &app, generation, reason);
                debug_assert!(paused.is_ok(), "failed to pause a progressing rollout: {paused:?}");
            }
        }
    }

    /// Creates two invitations (records that authorize joining the cluster) for a former member. One accepts a node
    /// with the member's public key. The other accepts a node at the member's address, in case the key was lost with
    /// the disk.
    fn invite_to_rejoin(&mut self, at: LogPosition, node: NodeId) {
        let member = self.members[&node].clone();
        let Some(trust) = &mut self.trust else { return };
        let Some(key) = trust.nodes.get(&node).map(|node_key| node_key.digest) else { return };
        let invitees = [
            (Invitee::Key(key), REJOIN_BY_KEY_TTL),
            (Invitee::Hosts(vec![host_of(&member.cluster_address)]), REJOIN_BY_ADDRESS_TTL),
        ];
        for (name, (invitee, ttl)) in rejoin_invitation_names(node).into_iter().zip(invitees) {
            let until = Timestamp(at.time.0.saturating_add(millis(ttl)));
            let by = format!("`cluster recover`, for node {}", member.name);
            Arc::make_mut(trust).invitations.insert(name, Invitation::new(invitee, until, 1, by));
        }
    }
}

/// Returns the names of the two invitations (stored permissions to join) that let a member rejoin the cluster after
/// disaster recovery removed it. One invitation matches the member's public key, and the other its address.
fn rejoin_invitation_names(node: NodeId) -> [String; 2] {
    [format!("return-{node}"), format!("return-{node}-address")]
}
