//! Turns a fleet into that of a new cluster, for `cluster recover` on one of its members.

use std::{sync::Arc, time::Duration};

use super::{
    At, Availability, Cluster, ClusterId, Desired, ExpectedMember, Fleet, Guest, Invitation, NodeId,
    Promotion, RecoveryPoint, RolloutState, Timestamp, drain::millis, host_of,
};
use crate::{Identity, Level};

/// Most earlier clusters of a fleet that are remembered, the latest last. Their members are told where the fleet is
/// now.
pub const FORMER_MAX: usize = 16;
/// How long a former member of a cluster with mTLS may return with its key.
const RETURN_BY_KEY_WITHIN: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long a node with an empty disk may join from the address of a former member. An address proves less than a key,
/// and may soon belong to another machine.
const RETURN_BY_ADDRESS_WITHIN: Duration = Duration::from_secs(3600);

impl Cluster {
    /// Id of the cluster in which the certificate authority was made.
    pub fn first_id(&self) -> &ClusterId {
        self.formerly.first().unwrap_or(&self.id)
    }
}

impl Fleet {
    /// The same apps with their generations, under another cluster id and with `founder` as the only member. The other
    /// members get their settings, apps and ports back when they return.
    pub fn recovered(&self, index: u64, time: Timestamp, founder: &Identity) -> Self {
        let mut fleet = self.clone();
        fleet.index = index;
        fleet.time = fleet.time.max(time);
        let at = At { index, time: fleet.time, day: fleet.day(fleet.time) };
        let former = std::mem::replace(&mut fleet.cluster.id, founder.cluster.clone());
        fleet.cluster.formerly.push(former);
        let surplus = fleet.cluster.formerly.len().saturating_sub(FORMER_MAX);
        fleet.cluster.formerly.drain(1..=surplus);
        let others: Vec<NodeId> = fleet
            .members
            .keys()
            .copied()
            .filter(|node| *node != founder.node && fleet.member(*node).is_ok())
            .collect();
        // Members of older versions would drop this record from a snapshot, and must be able to return.
        if self.level() >= Level::V0_3 {
            fleet.remember_recovery(RecoveryPoint { index: self.index, time: at.day }, &others);
        }
        for node in others {
            fleet.invite_back(at, node);
            let answer = fleet.set_availability(at, node, Availability::Left);
            debug_assert!(answer.is_ok(), "a member may leave: {answer:?}");
        }
        fleet.pause_unpromoted_rollouts(at);
        let name = fleet.node_name(founder.node);
        let what = format!("node {name} recovered the cluster from its own store");
        fleet.record(at, None, Some(founder.node), what);
        fleet
    }

    /// Whether a recovery removed `node`, and its invitation to return has neither expired nor been revoked.
    pub fn is_invited_back(&self, node: NodeId) -> bool {
        let [by_key, _] = return_invitations(node);
        let is_recent = |last: RecoveryPoint| self.day(self.time).since(last.time) < RETURN_BY_KEY_WITHIN;
        self.recovery.expected.contains_key(&node)
            && self.recovery.last.is_some_and(is_recent)
            && self.trust.as_ref().is_none_or(|trust| trust.invitations.contains_key(&by_key))
    }

    pub(super) fn revoke_return_invitations(&mut self, node: NodeId) {
        let Some(trust) = &mut self.trust else { return };
        for name in return_invitations(node) {
            Arc::make_mut(trust).invitations.remove(&name);
        }
    }

    fn remember_recovery(&mut self, point: RecoveryPoint, removed: &[NodeId]) {
        self.cluster.schema_version = self.cluster.schema_version.max(Level::V0_3.into());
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
        // Clients and balancers know the ports that were allocated for `port = 0`.
        for (name, app) in self.apps.clone().into_iter().filter(|(_, app)| !app.deleted) {
            let mut ports = self.port_reservations.get(&name).cloned().unwrap_or_default();
            ports.extend(self.allocated_ports(&name, app.serving.unwrap_or(app.wanted)));
            if !ports.is_empty() {
                self.port_reservations.insert(name, ports);
            }
        }
    }

    /// The last node would become the canary, and that would complete the rollout without its promotion.
    fn pause_unpromoted_rollouts(&mut self, at: At) {
        for ((app, generation), rollout) in self.rollouts.clone() {
            let is_manual = self.generation(&app, generation).is_ok_and(|new| !new.spec.rollout.auto_promote);
            let waits =
                rollout.state == RolloutState::Progressing && rollout.promotion == Promotion::AsSpecified;
            if is_manual && waits && rollout.from.is_some() {
                let reason = "the cluster was recovered; resume the rollout when its nodes are back";
                let paused = self.pause(at, &app, generation, reason);
                debug_assert!(paused.is_ok(), "a progressing rollout can be paused: {paused:?}");
            }
        }
    }

    /// Invites a node by its key and, in case its disk is lost, by its address.
    fn invite_back(&mut self, at: At, node: NodeId) {
        let member = self.members[&node].clone();
        let Some(trust) = &mut self.trust else { return };
        let Some(key) = trust.nodes.get(&node).map(|known| known.digest) else { return };
        let guests = [
            (Guest::Key(key), RETURN_BY_KEY_WITHIN),
            (Guest::Hosts(vec![host_of(&member.cluster_address)]), RETURN_BY_ADDRESS_WITHIN),
        ];
        for (name, (guest, within)) in return_invitations(node).into_iter().zip(guests) {
            let until = Timestamp(at.time.0.saturating_add(millis(within)));
            let by = format!("`cluster recover`, for node {}", member.name);
            Arc::make_mut(trust).invitations.insert(name, Invitation { guest, until, uses: 1, by });
        }
    }
}

/// Names of the invitations for a former member: by its key, and by its address.
fn return_invitations(node: NodeId) -> [String; 2] {
    [format!("return-{node}"), format!("return-{node}-address")]
}
