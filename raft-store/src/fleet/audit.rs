//! The audit log: every change that a user requested, with the caller and the result.

use crate::{Availability, RolloutAction, VoterPreference};
use std::{fmt, sync::Arc};

use super::{
    ApplyResult, CertificateChange, EVENT_BYTES_MAX, Fleet, LogPosition, OrderChange, RestoreChange,
    TargetOverride, Timestamp, TrustChange,
};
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
        let refusal = result
            .as_ref()
            .err()
            .map(|rejection| truncate_text(self.worded_for_members(rejection.to_string())))
            .unwrap_or_default();
        let (who, what) = (
            truncate_text(who.to_owned()),
            truncate_text(self.worded_for_members(self.describe_change(change))),
        );
        self.audit.push_back(Arc::new(Audit { index: at.index, time: at.wall_time, who, what, refusal }));
    }

    /// Describes a change for the audit log. Spec values are omitted because they may contain secrets.
    fn describe_change(&self, change: &Change) -> String {
        match change {
            Change::InitCluster { name, .. } | Change::FoundCluster { name, .. } => {
                format!("create cluster {name}")
            }
            Change::AddMember { member } | Change::AdmitMember { member, .. } => {
                format!("admit node {}", member.name)
            }
            Change::ReplaceMember(change) => format!("readmit node {}", change.member.name),
            Change::ClearAlarms { ids } => format!("clear alarms {ids:?}"),
            Change::UpdateMember { node, .. } => format!("update node {}", self.node_name(*node)),
            Change::SetAvailability { node, availability: Availability::Cordoned } => {
                format!("cordon node {}", self.node_name(*node))
            }
            Change::SetAvailability { node, availability: Availability::Active } => {
                format!("activate node {}", self.node_name(*node))
            }
            Change::SetAvailability { node, availability } => {
                format!(
                    "set the availability of node {} to {}",
                    self.node_name(*node),
                    lowercase_debug(availability)
                )
            }
            Change::SetBallot { node, ballot } => match ballot {
                VoterPreference::Open => {
                    format!("clear the voter preference of node {}", self.node_name(*node))
                }
                VoterPreference::Preferred => format!("promote node {}", self.node_name(*node)),
                VoterPreference::Never => format!("demote node {}", self.node_name(*node)),
            },
            Change::DrainNode { node, leaves: false, .. } => format!("drain node {}", self.node_name(*node)),
            Change::DrainNode { node, .. } => format!("remove node {}", self.node_name(*node)),
            Change::ApplyApps { apps } => {
                let names: Vec<_> = apps.iter().map(|app| app.spec.name.to_string()).collect();
                format!("apply {}", names.join(", "))
            }
            Change::RestoreApps { apps } => {
                let names: Vec<_> = apps.iter().map(|app| app.apply.spec.name.to_string()).collect();
                format!("restore {}", names.join(", "))
            }
            Change::Restore(RestoreChange::ReservePorts { apps }) => {
                let names: Vec<_> = apps.keys().map(ToString::to_string).collect();
                format!("reserve the ports of {}", names.join(", "))
            }
            Change::Restore(RestoreChange::DeferBalancer { name, .. }) => format!("restore balancer {name}"),
            Change::DeleteApp { app, .. } => format!("delete {app}"),
            Change::Rollback { app, to, .. } => match to {
                Some(version) => format!("roll {app} back to version {version}"),
                None => format!("roll {app} back"),
            },
            Change::Steer { app, steer: RolloutAction::Promote { full: false }, .. } => {
                format!("promote the rollout of {app}")
            }
            Change::Steer { app, steer: RolloutAction::Promote { full: true }, .. } => {
                format!("fully promote the rollout of {app}")
            }
            Change::Steer { app, steer, .. } => format!("{} the rollout of {app}", lowercase_debug(steer)),
            Change::ScaleApp { app, .. } => format!("scale {app}"),
            Change::SetTarget { app, target, order } | Change::SetServingTarget { app, target, order } => {
                match order {
                    TargetOverride::Drain => format!("drain target {target} of {app}"),
                    TargetOverride::Undrain => format!("undrain target {target} of {app}"),
                    TargetOverride::Weigh(_) => format!("set the weight of target {target} of {app}"),
                }
            }
            Change::PurgeCache(purge) => format!("purge the cache of {}", purge.app),
            Change::PutBalancer { name, .. } => format!("put balancer {name}"),
            Change::RemoveBalancer { name } => format!("remove balancer {name}"),
            Change::Tell { source, .. } => format!("report the sync from {source}"),
            Change::Trust(change) => match change {
                TrustChange::Invite { name, .. } => format!("create invitation {name}"),
                TrustChange::Uninvite { name } => format!("revoke {name}"),
                TrustChange::PutUser { name, role, .. } => format!("give user {name} the role {role}"),
                TrustChange::PutSecret { name, .. } => format!("put secret {name}"),
                TrustChange::RemoveSecret { name } => format!("remove secret {name}"),
                TrustChange::AddAuthority { .. } => "rotate the cluster CA".to_owned(),
                TrustChange::DropAuthorities | TrustChange::RetireAuthority => {
                    "finish the CA rotation".to_owned()
                }
                TrustChange::Secure { .. } => "begin enabling mTLS".to_owned(),
                TrustChange::Certified => "require TLS between nodes".to_owned(),
                TrustChange::Close => "finish enabling mTLS".to_owned(),
                TrustChange::Reopen => "cancel enabling mTLS".to_owned(),
                TrustChange::RemoveUser { name } => format!("remove user {name}"),
                TrustChange::AddKey { user, .. } => format!("issue a client certificate to {user}"),
                TrustChange::SetRecoveryKey { recipient } => format!("set recovery key {recipient}"),
                TrustChange::RestoreUsers { users, .. } => {
                    format!("restore users {}", users.keys().cloned().collect::<Vec<_>>().join(", "))
                }
                TrustChange::Refused { what, .. } => what.clone(),
            },
            Change::Certificate(change) => match change {
                CertificateChange::Put { name, .. } => format!("put certificate {name}"),
                CertificateChange::PutAll { certificates } => match &certificates[..] {
                    [(name, _)] => format!("put certificate {name}"),
                    all => format!("put {} certificates", all.len()),
                },
                CertificateChange::Remove { name } => format!("remove certificate {name}"),
                CertificateChange::Found(_) => "create the internal CA".to_owned(),
                CertificateChange::Order(change) => match change {
                    OrderChange::Issuer { settings } | OrderChange::SwitchIssuer { settings } => {
                        format!("order certificates from {}", settings.directory)
                    }
                    OrderChange::Account { .. } => "store the ACME account".to_owned(),
                    OrderChange::Begin { host, .. } => format!("order a certificate for {host}"),
                    OrderChange::Fail { host, .. } | OrderChange::RecordFailure { host, .. } => {
                        format!("postpone the order for {host}")
                    }
                    OrderChange::Ask { host } => format!("renew certificate {host}"),
                    OrderChange::Forget { host } => format!("cancel the order for {host}"),
                },
            },
            Change::Module { module, .. } => format!("upload module {module}"),
            Change::Team(change) => change.to_string(),
            Change::InTeam { team, change, .. } => format!("{} in team {team}", self.describe_change(change)),
            Change::By { change, .. } => self.describe_change(change),
            Change::TakeControl { .. } | Change::Coordinate { .. } => "coordinate".to_owned(),
        }
    }
}

/// Lowercases a value's `Debug` output: `Pause` becomes `pause`.
fn lowercase_debug(value: &impl fmt::Debug) -> String {
    format!("{value:?}").to_lowercase()
}

fn truncate_text(mut text: String) -> String {
    if text.len() > EVENT_BYTES_MAX {
        let end = (0..=EVENT_BYTES_MAX - '…'.len_utf8()).rev().find(|end| text.is_char_boundary(*end));
        text.truncate(end.unwrap_or(0));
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
