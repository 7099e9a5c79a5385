//! Reports a node's alarms about lost or diverged Raft state, for `flotilla cluster status`, `flotilla check` and the
//! metrics.

use flotilla_api::v1;
use flotilla_raft_store::{Alarm, NodeId};

use super::decide::Difference;
use crate::raft::replica::Replica;

impl Replica {
    /// Returns the alarms about Raft replicas whose state has diverged. Alarms about past divergence come first; they
    /// are stored until an operator clears them. Alarms about current problems follow; they disappear once the problem
    /// is resolved.
    pub fn alarms(&self) -> Vec<v1::Alarm> {
        let fleet = self.fleet();
        let raised = fleet.recovery.alarms.iter().map(|(id, Alarm { node, store, time })| v1::Alarm {
            id: *id,
            message: format!(
                "node {node} had diverged from the cluster and rejoined; `flotilla node diff {node} --store {store}` \
                 prints the changes that the cluster lacks, and `flotilla cluster alarm clear {id}` clears this alarm"
            ),
            time_ms: time.0,
        });
        let describe = |(node, difference): (&NodeId, &Difference)| {
            let (one, other) = (&self.member.name, &fleet.member(*node).ok()?.name);
            let detail = match difference {
                Difference::Digest => "have different state at the same log index",
                Difference::History => "have committed different histories",
            };
            Some(format!(
                "nodes {one} and {other} {detail}; the node in the minority rejoins automatically. If there is no \
                 majority, start the voters that are down, or stop the node with the wrong state and run \
                 `flotilla --addr NODE cluster recover` for the correct one"
            ))
        };
        let state = self.consistency.state();
        let decided = state.decision.iter().flat_map(|decision| decision.alarms.iter().cloned());
        let active = state.differences.iter().filter_map(describe).chain(decided);
        raised.chain(active.map(|message| v1::Alarm { message, ..v1::Alarm::default() })).collect()
    }
}
