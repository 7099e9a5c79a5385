//! The messages that nodes exchange to enforce fleet-wide rate and concurrency limits. `limits.proto` describes their
//! fields on the wire.

use std::collections::BTreeSet;

use flotilla_proxy::shared_limits::{LeaseReport, RateReport, Recall, Reply, Report};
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
    /// Queries the receiving node's role in coordinating fleet-wide rate and concurrency limits, and changes nothing.
    Probe,
    Report(NodeReport),
    Copy(BucketCopy),
    /// The node that allocates the permits of cluster-wide concurrency limits reports its own permits in use to its
    /// standby, which takes over the allocation if that node fails.
    PermitsInUse(Vec<LeaseReport>),
    /// Notifies a node that the number of permits allocated to it under a cluster-wide concurrency limit has changed.
    /// To fetch the new number, it reports its usage to the node that allocates the permits.
    LeasesChanged,
    Recall(RecallRequest),
}

/// A request from the node that coordinates fleet-wide rate limits that a proxy stop using its escrow for some keys. An
/// escrow is a lease that lets the proxy take one token from each bucket without contacting that node.
#[derive(Clone, Debug)]
pub struct RecallRequest {
    /// The random id of the proxy process that is to stop using its reserved tokens (escrow) of a fleet-wide rate
    /// limit. Any other process of the same node, such as one started by a binary upgrade, ignores the request.
    pub incarnation: u64,
    /// Identifies, within the proxy process that holds it, the escrow being recalled. An escrow is a lease on one token
    /// of each bucket of a fleet-wide rate limit.
    pub escrow: u64,
    pub recall: Recall,
}

/// A proxy's response to a recall: it confirms that, for the recalled keys, the proxy has stopped using its escrow, the
/// tokens of a fleet-wide rate limit that are reserved for its local use.
#[derive(Clone, Debug)]
pub struct RecallResponse {
    /// The proxy's unreported usage of a fleet-wide rate limit for the recalled keys, which are the keys for which it
    /// must stop using its reserved tokens; `None` if there is no such usage.
    pub usage: Option<RateReport>,
    /// The sequence number that the proxy will give its next report of rate limit usage. Its earlier reports may still
    /// be in transit to the node that aggregates usage.
    pub next_sequence: u64,
}

/// A node's report of its use of cluster-wide limits, sent to the node that aggregates them. It also serves as a
/// heartbeat.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// Sequence number of a process's usage report on fleet-wide limits. It increases with every report, so that the
    /// receiver can ignore a delayed one.
    pub sequence: u64,
    /// The nodes that the sender of this usage report could reach when it selected the aggregator, the node that
    /// coordinates cluster-wide limits. `Some` in a full report of the sender's concurrency permits; `None` in a report
    /// that lists only changes.
    pub reachable: Option<BTreeSet<NodeId>>,
    /// Whether the node that sent this report on fleet-wide limits is shutting down, and so must not become the standby
    /// for the aggregator, the node that coordinates those limits.
    pub is_leaving: bool,
    pub usage: Report,
}

/// The token buckets of one fleet-wide rate limit, copied to the standby or successor of the node that aggregates the
/// limit's usage.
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
    /// Time in nanoseconds until all token buckets that were charged under a reduced rate limit are full again. A
    /// fleet-wide rate limit is reduced while some nodes cannot reach the node that aggregates usage.
    pub reduced_for: u64,
}

/// A node's response to any peer message about cluster-wide rate and concurrency limits.
#[derive(Clone, Debug)]
pub struct Response {
    pub candidate: Candidate,
    /// The reply to a proxy's usage report for fleet-wide limits, from the node that sums the usage of all proxies.
    /// `None` if the received message was not a usage report, or if it held only changes and the sender must first
    /// report its full usage.
    pub reply: Option<Reply>,
    /// A proxy's response to a recall, which is a request to stop using the rate limit tokens reserved for it (its
    /// escrow) for certain keys. `None` if the received message was not a recall for this process.
    pub recall: Option<RecallResponse>,
}

/// The attributes of a node that are used to select the aggregator, the node that coordinates fleet-wide limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub process: Process,
    /// Number of nodes, including this one, that use this node as their aggregator, to which they report their usage of
    /// fleet-wide rate and concurrency limits; 0 unless this node has also selected itself as the aggregator.
    pub followers: u32,
    /// Whether the node holds the token buckets of the cluster-wide rate limits. One node, the aggregator, maintains
    /// them for the whole cluster and replicates them to a standby node. A node holds them if it is or was in either
    /// role.
    pub has_state: bool,
    /// Whether the node's process is shutting down, and so must not be selected as the aggregator of cluster-wide
    /// limits.
    pub is_leaving: bool,
}
