//! Rejects Raft messages that contradict this node's log, before they reach openraft.
//!
//! openraft assumes that committed entries are the same on all nodes, and that a log never loses acknowledged entries.
//! If either assumption is violated, a debug build of openraft panics, and a release build appends the leader's entries
//! to a log that has diverged from the leader's.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use flotilla_raft_store::{
    NodeId,
    types::{LogId, TypeConfig, Vote},
};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use super::decide::Difference;
use crate::{error::ApiError, raft::replica::Replica};

/// The highest log index that each follower has acknowledged to this leader, with the leader's Raft vote (its term and
/// node id) at that time.
#[derive(Default)]
pub struct AckedIndexes(Mutex<BTreeMap<NodeId, (Vote, u64)>>);

/// The fields of an AppendEntries request that are needed to interpret its response.
#[derive(Clone, Copy, Debug)]
pub struct SentAppend {
    vote: Vote,
    previous: Option<LogId>,
    last: Option<LogId>,
}

/// A follower no longer has Raft log entries that it acknowledged. The follower detects this when it next compares its
/// state with its peers, and rejoins the cluster.
#[derive(Debug, thiserror::Error)]
#[error("node {0} has lost log entries that it acknowledged")]
pub struct LogReverted(NodeId);

impl SentAppend {
    pub fn from_request(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        Self { vote: request.vote, previous: request.prev_log_id, last }
    }
}

impl AckedIndexes {
    /// Records a follower's AppendEntries response. Fails if it shows that the follower has lost log entries that it
    /// acknowledged earlier.
    pub fn check(
        &self,
        follower: NodeId,
        sent: SentAppend,
        response: &AppendEntriesResponse<NodeId>,
    ) -> Result<(), LogReverted> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let acked = all.get(&follower).filter(|(vote, _)| *vote == sent.vote).map(|(_, index)| *index);
        let index = |id: Option<LogId>| id.map(|id| id.index);
        let matched = match response {
            AppendEntriesResponse::Success => index(sent.last),
            AppendEntriesResponse::PartialSuccess(matched) => index(*matched),
            AppendEntriesResponse::Conflict if index(sent.previous) <= acked => {
                return Err(LogReverted(follower));
            }
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => None,
        };
        if let Some(matched) = matched.filter(|matched| Some(*matched) > acked) {
            all.insert(follower, (sent.vote, matched));
        }
        Ok(())
    }
}

impl Replica {
    /// Rejects an AppendEntries request if this node's Raft store has lost acknowledged entries, or its log history has
    /// diverged from the sender's.
    pub fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), ApiError> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        self.check_leader(
            &request.vote,
            request.leader_commit,
            request.prev_log_id.into_iter().chain(entries),
        )
    }

    /// Rejects an incoming Raft snapshot if this node's store has lost entries that it had acknowledged, or if this
    /// node's log history differs from the sender's. `last` is the id of the last log entry that the snapshot covers.
    pub fn check_snapshot(&self, vote: &Vote, last: Option<LogId>) -> Result<(), ApiError> {
        self.check_leader(vote, last, std::iter::empty())
    }

    fn check_leader(
        &self,
        vote: &Vote,
        committed: Option<LogId>,
        log: impl Iterator<Item = LogId>,
    ) -> Result<(), ApiError> {
        let leader = vote.leader_id.node_id;
        let (own_vote, applied) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.vote, metrics.last_applied)
        };
        // A deposed leader's uncommitted entries may differ from those applied here, but its committed entries never do.
        let is_current = vote.leader_id >= own_vote.leader_id;
        let mut ids = committed.into_iter().chain(log.filter(|_| is_current));
        if applied.is_some_and(|applied| ids.any(|id| !are_compatible(id, applied))) {
            self.consistency.record_difference(leader, Difference::History);
        }
        if self.consistency.is_stale() {
            return Err(ApiError::Inconsistent("its data directory is outdated".to_owned()));
        }
        match self.consistency.state().differences.get(&leader) {
            Some(Difference::History) => {
                Err(ApiError::Inconsistent(format!("node {leader} has a divergent log history")))
            }
            Some(Difference::Digest) | None => Ok(()),
        }
    }
}

/// Whether two log ids can belong to the same Raft log: terms never decrease along a log, and each index has only one
/// entry (Raft §5.3).
fn are_compatible(one: LogId, other: LogId) -> bool {
    one.index.cmp(&other.index) == one.cmp(&other)
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term, NodeId(1)), index)
    }

    #[test]
    fn entries_are_compatible_unless_they_share_an_index_or_the_term_decreases() {
        for (other, expected) in [
            (id(2, 10), true),
            (id(2, 9), true),
            (id(1, 9), true),
            (id(3, 11), true),
            (id(3, 10), false),
            (id(1, 10), false),
            (id(3, 9), false),
            (id(1, 11), false),
        ] {
            assert_eq!(are_compatible(id(2, 10), other), expected, "{other}");
        }
    }

    #[test]
    fn a_conflict_below_what_was_acknowledged_in_the_same_term_is_a_reverted_log() {
        let acknowledged = AckedIndexes::default();
        let sent = |term, previous, last| SentAppend {
            vote: Vote::new_committed(term, NodeId(1)),
            previous: Some(id(1, previous)),
            last: Some(id(1, last)),
        };
        let conflict = |sent| acknowledged.check(NodeId(2), sent, &AppendEntriesResponse::Conflict);
        conflict(sent(2, 5, 8)).unwrap();
        acknowledged.check(NodeId(2), sent(2, 5, 8), &AppendEntriesResponse::Success).unwrap();
        conflict(sent(2, 8, 8)).unwrap_err();
        conflict(sent(2, 9, 9)).unwrap();
        conflict(sent(3, 8, 8)).unwrap();
    }
}
