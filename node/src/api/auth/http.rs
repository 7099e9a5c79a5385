//! Authenticates callers of the HTTP API.
//!
//! A caller presents a user's bearer token or an OpenID Connect session cookie. A caller on the node's own machine can
//! instead be identified by its uid, which the kernel reports. A cluster without mTLS has no users, so remote callers
//! cannot authenticate to its HTTP API. They do get full access through such a cluster's gRPC port (7400).

use std::{net::SocketAddr, sync::Arc};

use flotilla_api::{RpcMethod, Token};
use flotilla_raft_store::{Fleet, Invitee, KeyDigest, Role};
use tokio::sync::OnceCell;
use tonic::Status;

use super::{
    AuthzLayer,
    access::{Access, Credential},
    oidc::OidcSession,
};
use crate::security::{
    Origin,
    caller::{AuthError, Caller, Clocks, Principal, is_privileged},
    roles,
    tokens::{require_mtls, verify_token},
};

/// The user name, as shown in the audit log, of callers who have read access only because `[admin] public` is set.
const ANONYMOUS_USER: &str = "anybody";

/// The parts of an HTTP request that are needed to authenticate its caller.
pub(crate) struct HttpAuthRequest<'a> {
    /// The server-side address of the connection on which the HTTP API request arrived.
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    /// Which kind of local process, if any, opened the connection to the HTTP API. It is looked up once, when a request
    /// first needs it.
    pub(crate) origin: &'a OnceCell<Origin>,
    /// The token in `Authorization: Bearer`, if any.
    pub(crate) token: Option<&'a str>,
    /// The OpenID Connect session in the request's cookies, if it has one that has passed the CSRF check.
    pub(crate) session: Option<&'a Arc<OidcSession>>,
    /// Whether the API request came directly from a client: no proxy forwarded it, and it cannot be a browser's
    /// cross-site request. Only such a request may be authenticated as the local OS user who owns the client's socket.
    pub(crate) is_direct: bool,
}

/// The authenticated caller of an HTTP API request. It is stored in the request's `http::Extensions` and not in a
/// header, so a client cannot forge it.
#[derive(Clone, Debug)]
pub(crate) struct AuthenticatedCaller(pub(crate) Principal, pub(crate) Access);

impl AuthzLayer {
    pub(crate) async fn authenticate_http(
        &self,
        request: &HttpAuthRequest<'_>,
    ) -> Result<AuthenticatedCaller, Status> {
        let from = request.remote.ip().to_canonical();
        let fleet = self.shared.fleet();
        let ((caller, credential), owner) = match (request.token, request.session) {
            (Some(token), _) => (authenticate_token(fleet.as_deref(), token, (request, self.now()))?, None),
            (None, Some(session)) => {
                ((session.caller.clone(), Credential::Session(Arc::clone(session))), None)
            }
            (None, None) => {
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

    /// Checks that an HTTP API caller may call this API method, before the rest of the request is read.
    pub(crate) fn authorize_http(
        &self,
        AuthenticatedCaller(principal, _): &AuthenticatedCaller,
        method: RpcMethod,
    ) -> Result<(), Status> {
        self.authorize(principal, method.path(), roles::permission_for(method)).map_err(|status| *status)
    }
}

/// Authenticates an HTTP API caller that presented no token. `owner` is the caller's uid on this machine, if known.
/// Performs no I/O.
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

/// Finds the user that a bearer token belongs to. Authenticating with a token does not use it up: it stays valid until
/// it expires or is exchanged for a client certificate.
fn authenticate_token(
    fleet: Option<&Fleet>,
    token: &str,
    (request, now): (&HttpAuthRequest<'_>, Clocks),
) -> Result<(Caller, Credential), Status> {
    let trust = require_mtls(fleet.and_then(|fleet| fleet.trust.as_deref()))?;
    // A malformed token is treated like a wrong one, so that both count against the rate limit.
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
