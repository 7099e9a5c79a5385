//! Who sends a request of the HTTP API.
//!
//! A caller shows the token of a user, or calls from the machine of the node, where the kernel says who calls. An open
//! cluster has no users, so nobody can be known from elsewhere, and this port does not allow what port 7400 does.

use std::net::SocketAddr;

use flotilla_api::{Method, Token};
use flotilla_raft_store::{Fleet, Invitee, KeyDigest, Role};
use tokio::sync::OnceCell;
use tonic::Status;

use super::{
    Gate, Origin,
    access::{Access, Credential},
    caller::{Caller, Lack, Now, Who, is_privileged},
    roles,
    users::{closed, invitation_of},
};

/// Name in the audit for callers who may look only because `[admin] public` says so.
const ANYBODY: &str = "anybody";

/// A request that has come over HTTP.
pub(crate) struct Visit<'a> {
    /// Address of the node that the request reached.
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    /// Looked up once for each connection, when a request first needs it.
    pub(crate) origin: &'a OnceCell<Origin>,
    /// The token in `Authorization: Bearer`; `None` = the request has none.
    pub(crate) token: Option<&'a str>,
    /// No other program has passed the request on, and no other website can have caused it: who has the other end of the
    /// connection means it.
    pub(crate) is_direct: bool,
}

/// The caller of a request, already identified. Only this node itself can put this into a request.
#[derive(Clone, Debug)]
pub(crate) struct Judged(pub(crate) Who, pub(crate) Access);

impl Gate {
    pub(crate) async fn recognise(&self, visit: &Visit<'_>) -> Result<Judged, Status> {
        let from = visit.remote.ip().to_canonical();
        let fleet = self.shared.fleet();
        let ((caller, credential), owner) = match visit.token {
            Some(token) => (holder(fleet.as_deref(), token, (visit, self.now()))?, None),
            None => {
                let owner = match visit.is_direct {
                    true => visit.origin.get_or_init(|| Origin::of(visit.local, visit.remote)).await.user(),
                    false => None,
                };
                let is_closed = self.shared.is_closed();
                let caller = caller(is_closed, owner, self.shared.config.admin_public);
                ((caller, Credential::None { is_closed }), owner)
            }
        };
        let access = Access::new(credential, &caller, fleet.as_deref());
        Ok(Judged(Who { caller, from, is_here: owner.is_some(), key: None }, access))
    }

    /// Whether a caller may make this call, before anything else of it is read.
    pub(crate) fn admit(&self, Judged(who, _): &Judged, method: Method) -> Result<(), Status> {
        self.allow(who, method.path(), roles::need(method)).map_err(|status| *status)
    }
}

/// Decides who a caller without a token is. `owner` is the caller's uid on this machine, if known. PURE.
fn caller(is_closed: bool, owner: Option<u32>, is_public: bool) -> Caller {
    match owner {
        Some(_) if !is_closed => Caller::Anyone,
        Some(uid) if is_privileged(uid) => Caller::Machine(uid),
        Some(_) | None if is_public => {
            Caller::User { name: ANYBODY.to_owned(), role: Role::Viewer, team: None }
        }
        Some(_) | None if is_closed => Caller::Nobody(Lack::Token),
        Some(_) | None => Caller::Nobody(Lack::Presence),
    }
}

/// The user whose token this is. It may be shown any number of times until it ends: only a certificate uses it up.
fn holder(
    fleet: Option<&Fleet>,
    token: &str,
    (visit, now): (&Visit<'_>, Now),
) -> Result<(Caller, Credential), Status> {
    let trust = closed(fleet.and_then(|fleet| fleet.trust.as_deref()))?;
    // What is no token is as wrong as a wrong one, and guesses of both kinds are counted.
    let secret = token.parse::<Token>().map(|token| token.secret()).unwrap_or_default();
    let is_it =
        |guest: &Invitee, told: &KeyDigest| matches!(guest, Invitee::User { secret, .. } if secret == told);
    let invitation = invitation_of(trust, (&secret, visit.remote.ip()), now, is_it)?;
    let user = match &trust.invitations[&invitation].guest {
        Invitee::User { name, .. } => trust.users.get_key_value(name),
        Invitee::Hosts(_) | Invitee::Key(_) | Invitee::Secret(_) => None,
    };
    let caller = match user {
        Some((name, user)) => Caller::User { name: name.clone(), role: user.role, team: user.team.clone() },
        None => Caller::Nobody(Lack::Token),
    };
    Ok((caller, Credential::Token(invitation)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_from_elsewhere_without_a_token_sees_only_what_is_public() {
        let own = rustix::process::geteuid().as_raw();
        let anybody = Caller::User { name: ANYBODY.to_owned(), role: Role::Viewer, team: None };
        for ((is_closed, owner, is_public), expected) in [
            ((true, Some(own), false), Caller::Machine(own)),
            ((true, Some(0), true), Caller::Machine(0)),
            ((true, Some(own + 4711), false), Caller::Nobody(Lack::Token)),
            ((true, Some(own + 4711), true), anybody.clone()),
            ((true, None, false), Caller::Nobody(Lack::Token)),
            ((true, None, true), anybody.clone()),
            ((false, Some(own + 4711), false), Caller::Anyone),
            ((false, None, false), Caller::Nobody(Lack::Presence)),
            ((false, None, true), anybody),
        ] {
            assert_eq!(caller(is_closed, owner, is_public), expected, "{is_closed} {owner:?} {is_public}");
        }
    }
}
