//! Tracks which followers do not respond to the leader's Raft messages.
//!
//! The nodes' periodic status reports cannot reveal this, because they are sent from the follower to the leader. They
//! still arrive from a follower whose firewall blocks incoming connections to the cluster port.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use flotilla_raft_store::NodeId;
use tokio::time::Instant;

/// For each follower, when the leader sent the oldest AppendEntries request that has had no response since.
#[derive(Default)]
pub struct PendingAppends(Mutex<BTreeMap<NodeId, Instant>>);

impl PendingAppends {
    pub(super) fn record_request(&self, node: NodeId) {
        self.lock().entry(node).or_insert_with(Instant::now);
    }

    pub(super) fn record_response(&self, node: NodeId) {
        self.lock().remove(&node);
    }

    pub(crate) fn since(&self, node: NodeId) -> Option<Instant> {
        self.lock().get(&node).copied()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
