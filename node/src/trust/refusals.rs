//! Changes that somebody was refused before they came to the log. The audit has them, too.

use std::sync::Arc;

use flotilla_api::{Method, v1};
use flotilla_raft_store::{Change, Role, TrustChange};
use tracing::warn;

use super::{
    caller::Who,
    roles::{self, Need},
    strangers::Rate,
};
use crate::{replica::Replica, server::error::Refusal};

/// Notes per second about the callers of one address: each of them costs a log entry.
static NOTES: Rate = Rate::new(2);

/// Reports a refused change to the leader for the audit, without waiting for the answer.
#[allow(clippy::disallowed_methods, reason = "the task is one call with a deadline, and nobody waits for it")]
pub(crate) fn note_refusal(replica: &Arc<Replica>, who: &Who, what: String, why: String) {
    if replica.fleet().trust.is_none() || NOTES.is_used_up(who.from) {
        return;
    }
    NOTES.count(who.from);
    let (replica, who) = (replica.clone(), who.to_string());
    tokio::spawn(async move {
        if let Err(status) = tell(&replica, who, what, why).await {
            warn!(error = status.message(), "the audit lacks a change that was refused");
        }
    });
}

async fn tell(replica: &Replica, who: String, what: String, why: String) -> Result<(), tonic::Status> {
    match replica.leader() {
        Some(leader) if leader != replica.me() => {
            let mut client =
                replica.peers.client(leader).map_err(|err| tonic::Status::unavailable(err.to_string()))?;
            let envelope = replica.peers.envelope(leader);
            client.refused(v1::RefusedRequest { envelope, who, what, why }).await.map(drop)
        }
        Some(_) | None => Ok(write(replica, who, what, why).await?),
    }
}

/// Writes a refused change to the log, for the audit. Only the leader can do this.
pub(crate) async fn write(replica: &Replica, who: String, what: String, why: String) -> Result<(), Refusal> {
    let change = Box::new(Change::Trust(TrustChange::Refused { what, why }));
    // Its answer is the refusal.
    replica.propose(None, Change::By { who, change }).await.map(drop)
}

/// What a call would have changed, in words; `None` for one that changes nothing. PURE.
pub(super) fn change_of(method: Method) -> Option<String> {
    let changes = match roles::need(method) {
        Need::Role(role) => role > Role::Viewer && !matches!(method, Method::ClusterWatchAudit),
        Need::Nothing | Need::Member | Need::Acquaintance => false,
    };
    let name = method.path().rsplit('/').next().unwrap_or_default();
    let is_read = name.starts_with("List") || name == "Backup";
    (changes && !is_read).then(|| {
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
    fn calls_that_change_something_are_told_in_words() {
        for (method, change) in [
            (Method::FleetApplyApps, Some("apply apps")),
            (Method::FleetSetNode, Some("set node")),
            (Method::ClusterPutUser, Some("put user")),
            (Method::FleetListApps, None),
            (Method::ClusterListSecrets, None),
            (Method::ClusterWatchAudit, None),
            (Method::PeerReport, None),
        ] {
            assert_eq!(change_of(method).as_deref(), change);
        }
    }
}
