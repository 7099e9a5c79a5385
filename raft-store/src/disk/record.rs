//! The small records of the Raft store: the node's identity, its vote, and the high-water mark (the highest log index
//! that it has acknowledged). Each is stored in a pair of files that are written alternately.

use crate::{
    ClusterId, NodeId, codec,
    types::{LogId, Vote},
};

pub(super) const NODE: &str = "node";
pub(super) const NODE_FORMAT: u8 = 1;
pub(super) const MARK: &str = "mark";
pub(super) const MARK_FORMAT: u8 = 1;

/// Identity of a node: its id and its cluster. Fixed when the store is created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub node: NodeId,
    pub node_name: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct NodeRecord {
    #[prost(string, tag = "1")]
    pub(super) cluster: String,
    #[prost(string, tag = "2")]
    pub(super) cluster_name: String,
    #[prost(uint64, tag = "3")]
    pub(super) node: u64,
    #[prost(string, tag = "4")]
    pub(super) node_name: String,
    #[prost(bytes = "vec", optional, tag = "5")]
    pub(super) vote: Option<Vec<u8>>,
}

/// The on-disk record of the highest index that this node's Raft log is known to have reached. A log that ends before
/// this index has lost data.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct MarkRecord {
    /// The last Raft log index that this node has acknowledged, after appending an entry or installing a snapshot.
    #[prost(uint64, optional, tag = "1")]
    pub(super) last: Option<u64>,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(super) committed: Option<Vec<u8>>,
}

impl NodeRecord {
    pub(super) fn new(identity: &Identity) -> Self {
        Self {
            cluster: identity.cluster.0.clone(),
            cluster_name: identity.cluster_name.clone(),
            node: identity.node.0,
            node_name: identity.node_name.clone(),
            vote: None,
        }
    }

    pub(super) fn identity(&self) -> Identity {
        Identity {
            cluster: ClusterId(self.cluster.clone()),
            cluster_name: self.cluster_name.clone(),
            node: NodeId(self.node),
            node_name: self.node_name.clone(),
        }
    }

    /// Decodes the vote. An undecodable vote is an error: treating it as "never voted" could let the node vote twice in
    /// a term.
    pub(super) fn decode_vote(&self) -> Result<Option<Vote>, codec::DecodeError> {
        self.vote.as_deref().map(codec::raft::decode_vote).transpose()
    }

    pub(super) fn set_vote(&mut self, vote: &Vote) {
        self.vote = Some(codec::raft::encode_vote(vote));
    }
}

impl MarkRecord {
    pub(super) fn decode_committed(&self) -> Result<Option<LogId>, codec::DecodeError> {
        self.committed.as_deref().map(codec::raft::decode_log_id).transpose()
    }

    pub(super) fn set_committed(&mut self, committed: Option<&LogId>) {
        self.committed = committed.map(codec::raft::encode_log_id);
    }
}

impl Identity {
    /// Returns the `cluster/node` string that is stored in the Raft log store, to detect a log that belongs to another
    /// node.
    pub(super) fn owner(&self) -> Vec<u8> {
        format!("{}/{}", self.cluster, self.node).into_bytes()
    }
}
