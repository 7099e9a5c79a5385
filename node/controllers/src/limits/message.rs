//! The messages that nodes exchange to enforce fleet-wide rate and concurrency limits. `limits.proto` describes their
//! fields on the wire.

use std::{collections::BTreeSet, time::Duration};

use flotilla_proxy::shared_limits::{LeaseReport, Reply, Report};
use flotilla_raft_store::NodeId;

/// Identifies one OS process of a cluster node. During a binary upgrade, a node has two: the old and the new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    pub node: NodeId,
    /// A random id that distinguishes this OS process from other processes of the same node.
    pub incarnation: u64,
}

/// A message about fleet-wide limits from one node to another.
#[derive(Clone, Debug)]
pub struct Request {
    pub from: Process,
    pub body: Body,
}

/// The body of a node-to-node message about cluster-wide rate and concurrency limits, such as a usage report.
#[derive(Clone, Debug)]
pub enum Body {
    /// A read-only query for the receiving node's role in coordinating fleet-wide rate and concurrency limits.
    Probe,
    Report(NodeReport),
    Copy(BucketCopy),
    /// A message from the node that allocates the permits of cluster-wide concurrency limits to its standby node. It
    /// lists the permits in use on the sending node, which the standby needs if it has to take over the allocation.
    PermitsInUse(Vec<LeaseReport>),
    /// Notifies a node that its allocation of permits under a fleet-wide concurrency limit has changed. The notified
    /// node then sends a usage report, and gets its new allocation in the reply.
    LeasesChanged,
}

/// A node's report of its use of cluster-wide limits, sent to the node that aggregates them. It also serves as a
/// heartbeat.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// Sequence number of a process's usage report on fleet-wide limits. It increases with every report, so that the
    /// receiver can ignore a delayed one.
    pub sequence: u64,
    /// The nodes that the sender of this usage report could reach when it selected the aggregator, the node that
    /// coordinates fleet-wide limits. `Some` if the report lists all of the sender's concurrency permits; `None` if it
    /// lists only those that changed.
    pub reachable: Option<BTreeSet<NodeId>>,
    /// Whether the node that sent this report on fleet-wide limits is shutting down, and so must not become the standby
    /// for the aggregator, the node that coordinates those limits.
    pub is_leaving: bool,
    /// The time between the previous reply and this report, from which the aggregator infers how long the report has
    /// travelled.
    pub since_reply: Duration,
    pub usage: Report,
}

/// A copy of the token buckets of one fleet-wide rate limit. The node that keeps the buckets sends it to its standby
/// node, or to the node that takes over from it.
#[derive(Clone, Debug)]
pub struct BucketCopy {
    /// The id of the cluster-wide rate limit whose buckets are copied to another node.
    pub id: u64,
    /// The token refill interval of the rate limit: the time to replenish one request, in nanoseconds.
    pub interval: u64,
    pub max_keys: u32,
    /// The token buckets of a rate limit, as pairs of a key's hash and the nanoseconds until its bucket is fully
    /// replenished.
    pub debts: Vec<(u64, u64)>,
}

/// A node's response to any peer message about cluster-wide rate and concurrency limits.
#[derive(Clone, Debug)]
pub struct Response {
    pub candidate: Candidate,
    /// The aggregator's reply to a proxy's usage report for fleet-wide limits. The aggregator is the node that sums the
    /// usage of all proxies.
    ///
    /// `None` if the request was not a usage report. Also `None` if the report was incremental, but the aggregator
    /// needs a full report first.
    pub reply: Option<Reply>,
}

/// The attributes of a node that are used to select the aggregator, the node that coordinates fleet-wide limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub process: Process,
    /// Number of nodes, including this one, that have selected this node as their aggregator; 0 if this node has
    /// selected another. The aggregator is the node to which usage of fleet-wide rate and concurrency limits is
    /// reported.
    pub followers: u32,
    /// Whether the node has the token buckets of the fleet-wide rate limits. This is the case if it is or was the
    /// aggregator, which maintains the buckets for the whole cluster, or the standby node to which they are replicated.
    pub has_state: bool,
    /// Whether the node's process is shutting down, and so must not be selected as the aggregator of cluster-wide
    /// limits.
    pub is_leaving: bool,
}
