//! Revokes the certificates that a token has issued.
//!
//! The replicated state lists a user's keys, but not where they came from, and no command removes one. So the audit log
//! supplies the origin, and the user is stored again without them. Nodes of every version enforce the result.

use std::collections::BTreeSet;

use flotilla_raft_store::{Change, Fleet, Invitee, KeyDigest, TrustChange};
use tonic::{Code, Status};

use super::{caller_context::CallerContext, cluster::check_applied};
use crate::{api::auth::who_and_what, error::status, security::tokens::require_mtls};

/// The start of the state machine's description of `AddKey`.
const ISSUED: &str = "issue a client certificate to ";

pub(super) fn token_id(change: &Change) -> &str {
    if let Change::Trust(TrustChange::Invite { name, .. }) = change { name } else { "" }
}

pub(super) fn describe(change: &Change) -> String {
    let Change::Trust(TrustChange::AddKey { user, key, invitation }) = change else { return String::new() };
    format!("{ISSUED}{user} with {invitation}, key {}", fingerprint(key))
}

/// Revokes a token if it is still valid, and the keys that it has registered. Returns how many keys that were.
pub(super) async fn revoke(caller: &CallerContext, token: &str) -> Result<usize, Status> {
    let caller = caller.named(format!("revoke {token} and its certificates"));
    // A token whose keys are unknown stays, so that the command either does all or nothing.
    issued_by(&caller.fleet(), token)?;
    if require_mtls(caller.fleet().trust.as_deref())?.invitations.contains_key(token) {
        check_applied(
            caller.propose(None, Change::Trust(TrustChange::Uninvite { name: token.to_owned() })).await?,
        )?;
    }
    let fleet = caller.fleet();
    let (trust, issued) = (require_mtls(fleet.trust.as_deref())?, issued_by(&fleet, token)?);
    let is_issued = |key: &KeyDigest| issued.contains(fingerprint(key).as_str());
    let Some((name, user)) = trust.users.iter().find(|(_, user)| user.keys.iter().any(is_issued)) else {
        return Ok(0);
    };
    let mut kept = user.clone();
    kept.keys.retain(|key| !is_issued(key));
    let count = user.keys.len() - kept.keys.len();
    let mut tokens = trust.invitations.clone();
    tokens.retain(|_, token| matches!(&token.guest, Invitee::User { name: invited, .. } if invited == name));
    let users = [(name.clone(), kept)].into();
    // Together, so that they reach the log even if the caller disconnects. If only the first does, the user is gone.
    let (removed, restored) = tokio::join!(
        biased;
        caller.propose(None, Change::Trust(TrustChange::RemoveUser { name: name.clone() })),
        caller.propose(None, Change::Trust(TrustChange::RestoreUsers { predecessors: Vec::new(), users, tokens })),
    );
    check_applied(removed?).and(check_applied(restored?)).map(|()| count)
}

/// Returns the fingerprints of the keys that a token has registered. Performs no I/O.
fn issued_by<'a>(fleet: &'a Fleet, token: &str) -> Result<BTreeSet<&'a str>, Status> {
    let unknown = |reason: &str| {
        let help = "`flotilla audit` shows the ids of tokens; `flotilla cluster user remove` revokes all tokens and certificates of a user";
        status(Code::FailedPrecondition, &format!("nothing was revoked: {reason}"), "E0610", help)
    };
    let created = format!("create invitation {token}");
    let mut entries = fleet.audit.iter().filter(|entry| entry.refusal.is_empty());
    if !entries.any(|entry| entry.what == created) {
        return Err(unknown(&format!("the audit log does not show the creation of a token {token}")));
    }
    let mut issued = BTreeSet::new();
    for entry in entries.filter(|entry| entry.what.starts_with(ISSUED)) {
        let origin =
            who_and_what(entry).1.split_once(" with ").and_then(|(_, rest)| rest.split_once(", key "));
        let (id, key) = origin.ok_or_else(|| {
            unknown("a node before version 0.5 has issued a certificate without recording its token")
        })?;
        issued.extend((id == token).then_some(key));
    }
    Ok(issued)
}

fn fingerprint(key: &KeyDigest) -> String {
    key.to_string()[..32].to_owned()
}
