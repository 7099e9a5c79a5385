//! The audit log: every change that a user requested, with the caller and the result.

use std::sync::Arc;

use super::{ApplyResult, EVENT_BYTES_MAX, Fleet, LogPosition, Timestamp};
use crate::Change;

/// Maximum number of audit log entries; the oldest are dropped.
pub const AUDITS_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    /// Raft log index of the audited change, which is also the revision of the cluster state that it produced.
    pub index: u64,
    pub time: Timestamp,
    /// The user or machine that requested the change in this audit log entry, and its source address.
    pub who: String,
    pub what: String,
    /// Why the cluster change in this audit log entry was rejected; empty if it was applied.
    pub refusal: String,
}

impl Fleet {
    pub(super) fn record_audit_entry(
        &mut self,
        at: LogPosition,
        who: &str,
        change: &Change,
        result: &ApplyResult,
    ) {
        if self.audit.len() >= AUDITS_MAX {
            self.audit.pop_front();
        }
        let refusal =
            result.as_ref().err().map(|rejection| truncate_text(rejection.to_string())).unwrap_or_default();
        let (who, what) = (truncate_text(who.to_owned()), truncate_text(self.describe_change(change)));
        self.audit.push_back(Arc::new(Audit { index: at.index, time: at.wall_time, who, what, refusal }));
    }
}

pub(super) fn truncate_text(mut text: String) -> String {
    if text.len() > EVENT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(EVENT_BYTES_MAX - '…'.len_utf8()));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, Command, codec};

    #[test]
    fn a_rejected_change_is_audited_with_its_reason_and_the_oldest_entries_are_dropped() {
        let mut fleet = Fleet::default();
        fleet.cluster.id = crate::ClusterId("c1".to_owned());
        let change = Change::RemoveBalancer { name: "edge".to_owned() };
        for index in 1..=AUDITS_MAX as u64 + 1 {
            let change = Change::By { who: "ann from 10.0.0.9".to_owned(), change: Box::new(change.clone()) };
            let batch = Batch(vec![Command { request: None, time: Timestamp(index), change }]);
            let batch = codec::decode_batch(&codec::encode_batch(&batch)).unwrap();
            fleet.apply(index, &batch.0[0]).unwrap_err();
        }
        assert_eq!(fleet.audit.len(), AUDITS_MAX);
        let first = fleet.audit.front().unwrap();
        assert_eq!((first.index, first.who.as_str()), (2, "ann from 10.0.0.9"));
        assert_eq!(
            (first.what.as_str(), first.refusal.as_str()),
            ("remove balancer edge", "there is no balancer `edge`")
        );
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap(), fleet, "kept in a snapshot");
    }
}
