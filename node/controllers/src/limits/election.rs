//! Selects the aggregator, the node that coordinates fleet-wide limits, from the reachable nodes. Performs no I/O.
//!
//! There is no vote: the rule is deterministic, so nodes that can all reach each other make the same choice. An
//! aggregator keeps its role as long as more nodes send their usage reports to it than to any other node. A node that
//! has just restarted, and so has no usage data, therefore does not replace it.

use std::cmp::Reverse;

use super::message::Candidate;

/// Selects the node that aggregates the usage of fleet-wide rate and concurrency limits. The candidates are this node
/// and the peers that have responded (`others`).
pub(super) fn select(me: Candidate, others: &[Candidate]) -> Candidate {
    let rank = |node: &Candidate| (!node.is_leaving, node.followers, node.has_state, Reverse(node.process));
    others.iter().copied().chain([me]).max_by_key(rank).unwrap_or(me)
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::NodeId;

    use super::*;
    use crate::limits::message::Process;

    #[test]
    fn the_acting_aggregator_is_preferred_then_the_standby_then_the_lowest_id() {
        let node = |id, followers, has_state, is_leaving| Candidate {
            process: Process { node: NodeId(id), incarnation: 0 },
            followers,
            has_state,
            is_leaving,
        };
        for (me, other, expected) in [
            (node(1, 0, false, false), node(2, 0, false, false), 1),
            (node(1, 0, false, false), node(2, 0, true, false), 2),
            (node(1, 1, true, false), node(2, 2, true, false), 2),
            (node(1, 3, true, true), node(2, 0, false, false), 2),
        ] {
            assert_eq!(select(me, &[other]).process.node, NodeId(expected));
            assert_eq!(select(other, &[me]).process.node, NodeId(expected));
        }
    }
}
