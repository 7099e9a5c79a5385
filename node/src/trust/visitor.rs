//! Who sends a request of the HTTP API.
//!
//! A caller shows the token of a user, or calls from the machine of the node, where the kernel says who calls. An open
//! cluster has no users, so nobody can be known from elsewhere, and this port does not allow what port 7400 does.

use std::net::SocketAddr;

use flotilla_api::{Method, Token};
use flotilla_raft_store::{Fleet, Guest, KeyDigest, Role, Timestamp};
use tonic::Status;

use super::{
    Gate,
    caller::{Caller, Lack, Who},
    owner::owner,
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
    /// The token in `Authorization: Bearer`; `None` = the request has none.
    pub(crate) token: Option<&'a str>,
    /// No other program has passed the request on, and no other website can have caused it: who has the other end of the
    /// connection means it.
    pub(crate) is_direct: bool,
}

/// The caller of a request, already identified. Only this node itself can put this into a request.
#[derive(Clone, Debug)]
pub(crate) struct Judged(pub(crate) Who);

impl Gate {
    pub(crate) async fn recognise(&self, visit: &Visit<'_>) -> Result<Judged, Status> {
        let from = visit.remote.ip().to_canonical();
        let who = |caller, is_here| Judged(Who { caller, from, is_here, key: None });
        if let Some(token) = visit.token {
            let fleet = self.shared.fleet();
            let user = holder(fleet.as_deref(), token, (visit, self.now().fleet))?;
            return Ok(who(user, false));
        }
        let owner = match visit.is_direct {
            true => owner(visit.local, visit.remote).await,
            false => None,
        };
        // Where the kernel does not tell, a loopback address does.
        let is_here = visit.is_direct && (owner.is_some() || from.is_loopback());
        let caller = caller(self.shared.is_closed(), owner, is_here, self.shared.config.admin_public);
        Ok(who(caller, is_here))
    }

    /// Whether a caller may make this call, before anything else of it is read.
    pub(crate) fn admit(&self, Judged(who): &Judged, method: Method) -> Result<(), Status> {
        self.allow(who, method.path(), roles::need(method)).map_err(|status| *status)
    }
}

/// Decides who a caller without a token is. `owner` is the caller's uid on this machine, if known. PURE.
fn caller(is_closed: bool, owner: Option<u32>, is_here: bool, is_public: bool) -> Caller {
    let is_own = |user: &u32| *user == 0 || *user == rustix::process::geteuid().as_raw();
    match owner.filter(is_own) {
        _ if is_here && !is_closed => Caller::Anyone,
        Some(user) if is_here => Caller::Machine(user),
        Some(_) | None if is_public => Caller::User { name: ANYBODY.to_owned(), role: Role::Viewer },
        Some(_) | None if is_closed => Caller::Nobody(Lack::Token),
        Some(_) | None => Caller::Nobody(Lack::Presence),
    }
}

/// The user whose token this is. It may be shown any number of times until it ends: only a certificate uses it up.
fn holder(
    fleet: Option<&Fleet>,
    token: &str,
    (visit, now): (&Visit<'_>, Timestamp),
) -> Result<Caller, Status> {
    let trust = closed(fleet.and_then(|fleet| fleet.trust.as_deref()))?;
    // What is no token is as wrong as a wrong one, and guesses of both kinds are counted.
    let secret = token.parse::<Token>().map(|token| token.secret()).unwrap_or_default();
    let is_it =
        |guest: &Guest, told: &KeyDigest| matches!(guest, Guest::User { secret, .. } if secret == told);
    let invitation = invitation_of(trust, (&secret, visit.remote.ip()), now, is_it)?;
    let user = match &trust.invitations[&invitation].guest {
        Guest::User { name, .. } => trust.users.get_key_value(name),
        Guest::Hosts(_) | Guest::Key(_) | Guest::Secret(_) => None,
    };
    Ok(match user {
        Some((name, user)) => Caller::User { name: name.clone(), role: user.role },
        None => Caller::Nobody(Lack::Token),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_from_elsewhere_without_a_token_sees_only_what_is_public() {
        let own = rustix::process::geteuid().as_raw();
        let anybody = Caller::User { name: ANYBODY.to_owned(), role: Role::Viewer };
        // Closed, owner, here, public.
        for ((is_closed, owner, is_here, is_public), expected) in [
            ((true, Some(own), true, false), Caller::Machine(own)),
            ((true, Some(0), true, true), Caller::Machine(0)),
            ((true, Some(own + 4711), true, false), Caller::Nobody(Lack::Token)),
            ((true, Some(own + 4711), true, true), anybody.clone()),
            ((true, None, true, false), Caller::Nobody(Lack::Token)),
            ((true, None, false, false), Caller::Nobody(Lack::Token)),
            ((true, None, false, true), anybody.clone()),
            ((false, Some(own + 4711), true, false), Caller::Anyone),
            ((false, None, true, false), Caller::Anyone),
            ((false, None, false, false), Caller::Nobody(Lack::Presence)),
            ((false, None, false, true), anybody),
        ] {
            let found = caller(is_closed, owner, is_here, is_public);
            assert_eq!(found, expected, "{is_closed} {owner:?} {is_here} {is_public}");
        }
    }
}
