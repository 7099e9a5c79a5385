//! Looks up the public keys of nodes in the cluster state.

use std::sync::{Arc, PoisonError, RwLock};

use flotilla_raft_store::{Fleet, KeyDigest, NodeId};
use tokio::sync::watch;

/// Whether a node's public key belongs to a member, to a node that has left, or to no known node, according to this
/// node's cluster state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyStatus {
    Member(NodeId),
    Left(NodeId),
    Unknown,
}

/// The cluster state against which this node authenticates its peers. It is empty until the node is a member. Clones
/// share their contents.
#[derive(Clone, Debug, Default)]
pub struct KnownMembers(Arc<RwLock<Knowledge>>);

#[derive(Debug, Default)]
struct Knowledge {
    fleet: Option<watch::Receiver<Arc<Fleet>>>,
    /// The keys of the leaders that other members follow.
    leaders: Vec<KeyDigest>,
}

impl KnownMembers {
    pub(super) fn track(&self, fleet: watch::Receiver<Arc<Fleet>>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).fleet = Some(fleet);
    }

    /// Trusts the leaders that authenticated members have just named. A node that was away may know neither the leader
    /// nor the CA of its certificate, and could then never catch up.
    pub(crate) fn set_leaders(&self, keys: Vec<KeyDigest>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).leaders = keys;
    }

    pub fn is_leader(&self, key: &KeyDigest) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).leaders.contains(key)
    }

    pub(super) fn fleet(&self) -> Option<Arc<Fleet>> {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .fleet
            .as_ref()
            .map(|fleet| fleet.borrow().clone())
    }

    pub(super) fn key_status(&self, key: &KeyDigest) -> KeyStatus {
        let Some(fleet) = self.fleet() else { return KeyStatus::Unknown };
        match key_status_in(&fleet, key) {
            // A recovered cluster calls its former members, to find out whether they still have a quorum.
            KeyStatus::Left(node) if fleet.has_rejoin_invitation(node) => KeyStatus::Member(node),
            status => status,
        }
    }
}

pub(super) fn key_status_in(fleet: &Fleet, key: &KeyDigest) -> KeyStatus {
    let registered = fleet.trust.as_ref().and_then(|trust| trust.node_of(key));
    match (fleet.member_of(key), registered) {
        (Some(node), _) => KeyStatus::Member(node),
        (None, Some(node)) => KeyStatus::Left(node),
        (None, None) => KeyStatus::Unknown,
    }
}
