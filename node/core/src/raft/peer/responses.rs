//! Tracks which followers make no progress with the leader's Raft messages.
//!
//! The nodes' reports cannot reveal this: they still arrive from a follower whose cluster port is blocked. Nor can
//! heartbeats, which pass a link that loses all larger packets.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_raft_store::{
    NodeId,
    types::{LogId, TypeConfig},
};
use openraft::{
    error::Unreachable,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use tokio::time::Instant;

use super::channel::transfer_time;
use crate::raft::link_probe;

#[derive(Default)]
pub struct PendingAppends {
    by_node: Mutex<BTreeMap<NodeId, PendingAppend>>,
    /// When the oldest link probe was sent that has had no response since.
    probes: Mutex<BTreeMap<NodeId, Instant>>,
    /// The last term in which this node has stepped down.
    ended_term: AtomicU64,
}

/// What the leader has been waiting for since the follower last made progress.
#[derive(Clone, Copy)]
struct PendingAppend {
    since: Instant,
    /// The time that the largest message may take on the slowest supported link.
    transfer_time: Duration,
    /// The next entry that the follower lacks; `None` if any response will do.
    index: Option<u64>,
}

impl PendingAppends {
    pub(crate) fn end_term(&self, term: u64) {
        self.ended_term.fetch_max(term, Relaxed);
    }

    /// Fails after this node has stepped down. openraft keeps sending entries that have not arrived, and the heartbeats
    /// beside them would keep the follower from standing for election.
    pub fn check_term(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), Unreachable> {
        match request.vote.leader_id.term > self.ended_term.load(Relaxed) {
            true => Ok(()),
            false => Err(Unreachable::new(&std::io::Error::other("this node has stepped down"))),
        }
    }

    /// Returns the id up to which the follower's log matches if the request succeeds.
    pub fn record_request(&self, node: NodeId, request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
        let first = request.entries.first().map(|entry| entry.log_id.index);
        self.update(node, |pending| pending.index = first.or(pending.index));
        request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
    }

    pub(super) fn record_transfer(&self, node: NodeId, bytes: u64) {
        self.update(node, |pending| pending.transfer_time = pending.transfer_time.max(transfer_time(bytes)));
    }

    /// The follower makes progress when the snapshot is installed, whatever heartbeats it answers meanwhile.
    pub fn record_snapshot(&self, node: NodeId, last: Option<LogId>, bytes: u64) {
        self.update(node, |pending| pending.index = last.map(|id| id.index));
        self.record_transfer(node, bytes);
    }

    pub fn record_response(
        &self,
        node: NodeId,
        sent: Option<LogId>,
        response: &AppendEntriesResponse<NodeId>,
    ) {
        let matched = match response {
            AppendEntriesResponse::Success => sent,
            AppendEntriesResponse::PartialSuccess(matched) => *matched,
            // The leader then sends something else.
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => {
                return self.clear(node);
            }
        };
        if self.get(node).is_some_and(|pending| matched.map(|id| id.index) >= pending.index) {
            self.clear(node);
        }
    }

    pub(super) fn clear(&self, node: NodeId) {
        self.lock().remove(&node);
    }

    pub(crate) fn record_probe(&self, node: NodeId) {
        self.probes().entry(node).or_insert_with(Instant::now);
    }

    pub(crate) fn clear_probe(&self, node: NodeId) {
        self.probes().remove(&node);
    }

    /// Whether `node` has made no progress for `limit`, not counting the time before `from`.
    pub(crate) fn is_overdue(&self, node: NodeId, from: Instant, now: Instant, limit: Duration) -> bool {
        let append = self.get(node);
        let limit = limit + append.map_or(Duration::ZERO, |append| append.transfer_time);
        let waited = |since: Instant| now - since.max(from);
        append.is_some_and(|append| waited(append.since) > limit)
            || self.probes().get(&node).is_some_and(|since| waited(*since) > limit + link_probe::INTERVAL)
    }

    fn get(&self, node: NodeId) -> Option<PendingAppend> {
        self.lock().get(&node).copied()
    }

    fn probes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.probes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, node: NodeId, change: impl FnOnce(&mut PendingAppend)) {
        let new = || PendingAppend { since: Instant::now(), transfer_time: Duration::ZERO, index: None };
        change(self.lock().entry(node).or_insert_with(new));
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, PendingAppend>> {
        self.by_node.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
