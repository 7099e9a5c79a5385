//! Writes audit log entries for API requests that were denied before they reached the Raft log, and copies all entries to
//! the node's log.

use std::sync::Arc;

use flotilla_api::{RpcMethod, v1};
use flotilla_raft_store::{Audit, Change, Role, TrustChange};
use tracing::{info, warn};

use crate::{
    error::ApiError,
    host::clock,
    raft::replica::Replica,
    security::{
        caller::Principal,
        preauth_limits::RateLimiter,
        roles::{self, Permission},
    },
};

/// Limits how many unauthorized attempts to change the cluster state are written to the audit log, per second and
/// client address. Each audit record costs a Raft log entry.
static AUDIT_LIMITER: RateLimiter = RateLimiter::new(2);

/// Writes each new entry of the audit log to the node's log.
pub(crate) async fn copy_to_log(replica: Arc<Replica>) -> anyhow::Result<()> {
    let (mut changes, started, mut copied) = (replica.fleet.clone(), clock::now(), 0);
    loop {
        let fleet = changes.borrow_and_update().clone();
        // A start replays entries that the node has written before.
        for entry in fleet.audit_after(copied).into_iter().filter(|entry| entry.time >= started) {
            let ((who, what), refusal) =
                (who_and_what(entry), Some(&*entry.refusal).filter(|it| !it.is_empty()));
            info!(revision = entry.index, who, what, refusal, "audit");
        }
        copied = copied.max(fleet.index);
        drop(fleet);
        changes.changed().await?;
    }
}

/// Reports an unauthorized attempt to change the cluster state to the leader for the audit log, without waiting for the
/// response.
#[allow(
    clippy::disallowed_methods,
    reason = "the task is one call with a deadline, and its result is not needed"
)]
pub(crate) fn audit_denial(replica: &Arc<Replica>, principal: &Principal, what: String, reason: String) {
    if replica.fleet().trust.is_none() || AUDIT_LIMITER.is_exhausted(principal.from) {
        return;
    }
    AUDIT_LIMITER.record(principal.from);
    let (replica, principal) = (replica.clone(), principal.to_string());
    tokio::spawn(async move {
        if let Err(status) = send_to_leader(&replica, principal, what, reason).await {
            warn!(error = status.message(), "failed to record a denied change in the audit log");
        }
    });
}

pub(super) async fn send_to_leader(
    replica: &Replica,
    who: String,
    what: String,
    reason: String,
) -> Result<(), tonic::Status> {
    match replica.leader() {
        Some(leader) if leader != replica.me() => {
            let mut client =
                replica.peers.client(leader).map_err(|err| tonic::Status::unavailable(err.to_string()))?;
            let envelope = replica.peers.envelope(leader);
            client.refused(v1::RefusedRequest { envelope, who, what, why: reason }).await.map(drop)
        }
        Some(_) | None => Ok(append(replica, who, what, reason).await?),
    }
}

/// Records an unauthorized attempt to change the cluster state in the audit log, through a Raft log entry. Only the
/// leader can do this.
pub(crate) async fn append(
    replica: &Replica,
    who: String,
    what: String,
    reason: String,
) -> Result<(), ApiError> {
    let change = Box::new(Change::Trust(TrustChange::Refused { what, why: reason }));
    // The state machine returns the denial as its result, which is ignored.
    replica.propose(None, Change::By { who, change }).await.map(drop)
}

/// Appends a description of the user's command to the author of a change. The state machine describes only the change,
/// which several commands may share, and all versions must do that in the same words.
pub(crate) fn with_command(who: &Principal, command: Option<&str>) -> String {
    command.map_or_else(|| who.to_string(), |command| format!("{who}\t{command}"))
}

pub(crate) fn who_and_what(entry: &Audit) -> (&str, &str) {
    entry.who.split_once('\t').unwrap_or((&entry.who, &entry.what))
}

/// The methods that change nothing, although a viewer may not call them.
const PRIVILEGED_READS: [RpcMethod; 5] = [
    RpcMethod::ClusterListLostChanges,
    RpcMethod::ClusterListSecrets,
    RpcMethod::ClusterListTokens,
    RpcMethod::ClusterListUsers,
    RpcMethod::ClusterWatchAudit,
];

/// Describes the change that an API method makes, such as `apply apps`, for the audit log; `None` for a read-only
/// method. Performs no I/O.
pub(crate) fn describe_change(method: RpcMethod) -> Option<String> {
    let changes = match roles::permission_for(method) {
        Permission::Role(role) => role > Role::Viewer && !PRIVILEGED_READS.contains(&method),
        Permission::Public | Permission::Member | Permission::MemberOrFormer => false,
    };
    let name = method.path().rsplit('/').next().unwrap_or_default();
    changes.then(|| {
        let mut words = String::new();
        for letter in name.chars() {
            if letter.is_ascii_uppercase() && !words.is_empty() {
                words.push(' ');
            }
            words.push(letter.to_ascii_lowercase());
        }
        words
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mutating_calls_have_a_description() {
        for (method, change) in [
            (RpcMethod::FleetApplyApps, Some("apply apps")),
            (RpcMethod::FleetSetNode, Some("set node")),
            (RpcMethod::ClusterPutUser, Some("put user")),
            (RpcMethod::ClusterBackup, Some("backup")),
            (RpcMethod::FleetListApps, None),
            (RpcMethod::ClusterListSecrets, None),
            (RpcMethod::ClusterWatchAudit, None),
            (RpcMethod::PeerReport, None),
        ] {
            assert_eq!(describe_change(method).as_deref(), change);
        }
    }
}
