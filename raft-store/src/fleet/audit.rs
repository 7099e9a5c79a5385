//! The audit log: every change that a user requested, with the caller and the result.

use std::sync::Arc;

use super::{ApplyResult, EVENT_BYTES_MAX, Fleet, LogPosition, Timestamp};
use crate::{Change, TrustChange};

/// Maximum number of entries in each part of the audit log; the oldest are dropped.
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
    /// Returns the entries of both parts of the audit log after a Raft log index, oldest first.
    pub fn audit_after(&self, index: u64) -> Vec<&Audit> {
        let parts = [&self.routine_audit, &self.audit].into_iter();
        let newest = parts.flat_map(|part| part.iter().rev().take_while(|entry| entry.index > index));
        let mut entries = Vec::from_iter(newest.map(Arc::as_ref));
        entries.reverse();
        entries.sort_by_key(|entry| entry.index);
        entries
    }

    pub(super) fn record_audit_entry(
        &mut self,
        at: LogPosition,
        who: &str,
        change: &Change,
        result: &ApplyResult,
    ) {
        let refusal =
            result.as_ref().err().map(|rejection| truncate_text(rejection.to_string())).unwrap_or_default();
        let (who, what) = (truncate_text(who.to_owned()), truncate_text(self.describe_change(change)));
        let part =
            if result.is_err() || is_routine(change) { &mut self.routine_audit } else { &mut self.audit };
        if part.len() >= AUDITS_MAX {
            part.pop_front();
        }
        part.push_back(Arc::new(Audit { index: at.index, time: at.wall_time, who, what, refusal }));
    }
}

/// Whether programs make such a change by the thousand. `Refused` is the record of a call that needs no command, such as a ban.
fn is_routine(change: &Change) -> bool {
    matches!(
        change.inner(),
        Change::PurgeCache(_)
            | Change::Domain(_)
            | Change::RecordSyncEvent { .. }
            | Change::Trust(TrustChange::Refused { .. })
    )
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
    use crate::{Balancer, BalancerKind, Batch, Command, codec};

    fn write(fleet: &mut Fleet, change: Change) -> ApplyResult {
        let (index, change) =
            (fleet.index + 1, Change::By { who: "ann from 10.0.0.9".to_owned(), change: Box::new(change) });
        let batch = Batch(vec![Command { request: None, time: Timestamp(index), change }]);
        fleet.apply(index, &codec::decode_batch(&codec::encode_batch(&batch)).unwrap().0[0])
    }

    #[test]
    fn routine_and_rejected_changes_displace_only_each_other() {
        let mut fleet = Fleet::default();
        fleet.cluster.id = crate::ClusterId("c1".to_owned());
        let balancer = Balancer::new(BalancerKind::AgentCheck { port: 7402 });
        write(&mut fleet, Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();
        for _ in 0..=AUDITS_MAX / 2 {
            let ban = TrustChange::Refused { what: "ban 192.0.2.1".to_owned(), why: String::new() };
            drop(write(&mut fleet, Change::Trust(ban)));
            write(&mut fleet, Change::RemoveBalancer { name: "other".to_owned() }).unwrap_err();
        }
        write(&mut fleet, Change::RemoveBalancer { name: "edge".to_owned() }).unwrap();
        let entries = fleet.audit_after(0);
        assert_eq!(entries.len(), AUDITS_MAX + 2);
        let first = Vec::from_iter(entries[..3].iter().map(|entry| (entry.index, entry.what.as_str())));
        assert_eq!(first, [(1, "put balancer edge"), (4, "ban 192.0.2.1"), (5, "remove balancer other")]);
        assert_eq!(
            (&*entries[2].who, &*entries[2].refusal),
            ("ann from 10.0.0.9", "there is no balancer `other`")
        );
        assert_eq!(fleet.audit_after(fleet.index - 2), entries[AUDITS_MAX..]);
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(&fleet)).unwrap(), fleet, "kept in a snapshot");
    }
}
