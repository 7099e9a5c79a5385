//! Hidden, deprecated aliases that keep names from earlier releases available. Nothing in this workspace uses them.
//!
//! Each module here is re-exported by the public module of the same name.

#[cfg(feature = "test-hooks")]
pub(crate) mod failpoints {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `Failpoint`")]
    pub use crate::failpoints::Failpoint as Moment;
}

#[cfg(any(test, fuzzing, feature = "simulation"))]
pub(crate) mod simulated {
    use flotilla_api::v1::{CanvassReply, Reached};
    use flotilla_raft_store::{NodeId, types::LogId};

    use crate::simulated::{Member, NodeReport};

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `convergence_error`")]
    pub use crate::simulated::convergence_error as unrest;

    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `NodeReport`")]
    pub use crate::simulated::NodeReport as Said;

    impl Member {
        #[doc(hidden)]
        #[deprecated(since = "0.3.0", note = "renamed to `reconcile`")]
        pub fn act(&self, pins: u64, requests: u64) -> Option<(NodeId, NodeReport)> {
            self.reconcile(pins, requests)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.3.0", note = "renamed to `set_faults`")]
        pub fn afflict(&self, targets_healthy: bool, bind_fails: bool) {
            self.set_faults(targets_healthy, bind_fails)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.3.0", note = "renamed to `handle_pre_vote`")]
        pub fn canvassed(&self, candidate: NodeId, last: Option<LogId>) -> CanvassReply {
            self.handle_pre_vote(candidate, last)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.3.0", note = "renamed to `handle_report`")]
        pub fn hear(&self, from: NodeId, report: NodeReport) -> Option<Vec<Reached>> {
            self.handle_report(from, report)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.3.0", note = "renamed to `leader_term`")]
        pub fn leads(&self) -> Option<u64> {
            self.leader_term()
        }

        #[doc(hidden)]
        #[deprecated(since = "0.3.0", note = "renamed to `handle_report_ack`")]
        pub fn remember(&self, progress: Vec<Reached>) {
            self.handle_report_ack(progress)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.3.0", note = "renamed to `progress_of`")]
        pub fn remembers(&self, node: NodeId) -> u64 {
            self.progress_of(node)
        }
    }
}
