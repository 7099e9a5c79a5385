//! Tracks which followers do not respond to the leader's Raft messages.
//!
//! The nodes' periodic status reports cannot reveal this, because they are sent from the follower to the leader. They
//! still arrive from a follower whose firewall blocks incoming connections to the cluster port.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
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

    /// Returns the followers that have not responded to the leader's AppendEntries requests for longer than `limit`.
    pub fn overdue(&self, limit: Duration) -> BTreeSet<NodeId> {
        self.lock().iter().filter(|(_, since)| since.elapsed() > limit).map(|(node, _)| *node).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
