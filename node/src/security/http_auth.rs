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
    AuthzLayer, Origin,
    access::{Access, Credential},
    caller::{AuthError, Caller, Clocks, Principal, is_privileged},
    roles,
    users::{require_mtls, verify_token},
};

/// Name in the audit for callers who may look only because `[admin] public` says so.
const ANONYMOUS_USER: &str = "anybody";

/// A request that has come over HTTP.
pub(crate) struct HttpAuthRequest<'a> {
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
pub(crate) struct AuthenticatedCaller(pub(crate) Principal, pub(crate) Access);

impl AuthzLayer {
    pub(crate) async fn authenticate_http(
        &self,
        request: &HttpAuthRequest<'_>,
    ) -> Result<AuthenticatedCaller, Status> {
        let from = request.remote.ip().to_canonical();
        let fleet = self.shared.fleet();
        let ((caller, credential), owner) = match request.token {
            Some(token) => (authenticate_token(fleet.as_deref(), token, (request, self.now()))?, None),
            None => {
                let owner = match request.is_direct {
                    true => {
                        request.origin.get_or_init(|| Origin::of(request.local, request.remote)).await.user()
                    }
                    false => None,
                };
                let is_secured = self.shared.is_secured();
                let caller = caller_without_token(is_secured, owner, self.shared.config.admin_public);
                ((caller, Credential::None { is_secured }), owner)
            }
        };
        let access = Access::new(credential, &caller, fleet.as_deref());
        Ok(AuthenticatedCaller(Principal { caller, from, is_here: owner.is_some(), key: None }, access))
    }

    /// Whether a caller may make this call, before anything else of it is read.
    pub(crate) fn authorize_http(
        &self,
        AuthenticatedCaller(principal, _): &AuthenticatedCaller,
        method: Method,
    ) -> Result<(), Status> {
        self.authorize(principal, method.path(), roles::permission_for(method)).map_err(|status| *status)
    }
}

/// Decides who a caller without a token is. `owner` is the caller's uid on this machine, if known. PURE.
fn caller_without_token(is_secured: bool, owner: Option<u32>, is_public: bool) -> Caller {
    match owner {
        Some(_) if !is_secured => Caller::Anyone,
        Some(uid) if is_privileged(uid) => Caller::Machine(uid),
        Some(_) | None if is_public => {
            Caller::User { name: ANONYMOUS_USER.to_owned(), role: Role::Viewer, team: None }
        }
        Some(_) | None if is_secured => Caller::Nobody(AuthError::Token),
        Some(_) | None => Caller::Nobody(AuthError::Presence),
    }
}

/// The user whose token this is. It may be shown any number of times until it ends: only a certificate uses it up.
fn authenticate_token(
    fleet: Option<&Fleet>,
    token: &str,
    (request, now): (&HttpAuthRequest<'_>, Clocks),
) -> Result<(Caller, Credential), Status> {
    let trust = require_mtls(fleet.and_then(|fleet| fleet.trust.as_deref()))?;
    // What is no token is as wrong as a wrong one, and guesses of both kinds are counted.
    let secret = token.parse::<Token>().map(|token| token.secret()).unwrap_or_default();
    let matches_secret = |invitee: &Invitee, hash: &KeyDigest| matches!(invitee, Invitee::User { secret, .. } if secret == hash);
    let invitation = verify_token(trust, (&secret, request.remote.ip()), now, matches_secret)?;
    let user = match &trust.invitations[&invitation].guest {
        Invitee::User { name, .. } => trust.users.get_key_value(name),
        Invitee::Hosts(_) | Invitee::Key(_) | Invitee::Secret(_) => None,
    };
    let caller = match user {
        Some((name, user)) => Caller::User { name: name.clone(), role: user.role, team: user.team.clone() },
        None => Caller::Nobody(AuthError::Token),
    };
    Ok((caller, Credential::Token(invitation)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_client_without_a_token_is_a_viewer_only_if_the_api_is_public() {
        let node_uid = rustix::process::geteuid().as_raw();
        let anonymous = Caller::User { name: ANONYMOUS_USER.to_owned(), role: Role::Viewer, team: None };
        for ((is_secured, owner, is_public), expected) in [
            ((true, Some(node_uid), false), Caller::Machine(node_uid)),
            ((true, Some(0), true), Caller::Machine(0)),
            ((true, Some(node_uid + 4711), false), Caller::Nobody(AuthError::Token)),
            ((true, Some(node_uid + 4711), true), anonymous.clone()),
            ((true, None, false), Caller::Nobody(AuthError::Token)),
            ((true, None, true), anonymous.clone()),
            ((false, Some(node_uid + 4711), false), Caller::Anyone),
            ((false, None, false), Caller::Nobody(AuthError::Presence)),
            ((false, None, true), anonymous),
        ] {
            assert_eq!(
                caller_without_token(is_secured, owner, is_public),
                expected,
                "{is_secured} {owner:?} {is_public}"
            );
        }
    }
}
