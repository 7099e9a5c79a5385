//! Authenticates callers of the HTTP API.
//!
//! A caller presents a bearer token or an OpenID Connect session cookie. Where a request comes from grants nothing.

use std::{net::SocketAddr, sync::Arc};

use flotilla_api::{RpcMethod, Token};
use flotilla_raft_store::{Fleet, Invitee, KeyDigest, Role};
use tonic::{Code, Status};

use super::{
    AuthzLayer,
    access::{Access, Credential},
    oidc::OidcSession,
};
use crate::{
    error::{ApiError, status},
    security::{
        caller::{AuthError, Caller, Clocks, Principal},
        roles,
        tokens::{require_mtls, verify_token},
    },
};

/// The user name, as shown in the audit log, of callers who have read access only because `[admin] public` is set.
const ANONYMOUS_USER: &str = "anybody";

/// The parts of an HTTP request that are needed to authenticate its caller.
pub(crate) struct HttpAuthRequest<'a> {
    pub(crate) remote: SocketAddr,
    /// The token in `Authorization: Bearer`, if any.
    pub(crate) token: Option<&'a str>,
    /// The OpenID Connect session in the request's cookies, if it has one that has passed the CSRF check.
    pub(crate) session: Option<&'a Arc<OidcSession>>,
}

/// The authenticated caller of an HTTP API request. It is stored in the request's `http::Extensions` and not in a
/// header, so a client cannot forge it.
#[derive(Clone, Debug)]
pub(crate) struct AuthenticatedCaller(pub(crate) Principal, pub(crate) Access);

impl AuthzLayer {
    pub(crate) fn authenticate_http(
        &self,
        request: &HttpAuthRequest<'_>,
    ) -> Result<AuthenticatedCaller, Status> {
        let from = request.remote.ip().to_canonical();
        let (fleet, is_secured, now) = (self.shared.fleet(), self.shared.is_secured(), self.now());
        let claims = request.token.and_then(|token| self.shared.dashboard_tokens.verify(token));
        let (caller, credential) = match (claims, request.token, request.session) {
            (Some(claims), _, _) => match claims.caller(fleet.as_deref(), is_secured, now) {
                Caller::Nobody(AuthError::Fleet) => return Err(ApiError::Starting.into()),
                Caller::Nobody(_) => return Err(sign_in_again("the token has expired or was revoked")),
                caller => (caller, Credential::Dashboard(claims)),
            },
            (None, Some(token), _) => authenticate_token(fleet.as_deref(), token, (request, now))?,
            (None, None, Some(session)) => (session.caller.clone(), Credential::Session(Arc::clone(session))),
            (None, None, None) => (
                caller_without_token(is_secured, self.shared.config.admin_public),
                Credential::None { is_secured },
            ),
        };
        let token = if let Credential::Token(id) = &credential { Some(id.clone()) } else { None };
        let access = Access::new(credential, &caller, fleet.as_deref());
        let principal = Principal { caller, from, key: claims.and_then(|claims| claims.key()), token };
        Ok(AuthenticatedCaller(principal, access))
    }

    /// Exchanges the code in a link from `flotilla dashboard` for the token of a session.
    pub(crate) fn redeem(&self, code: &str) -> Result<String, Status> {
        let token = self.shared.dashboard_tokens.redeem(code, self.now().wall);
        token.ok_or_else(|| sign_in_again("the link has expired, was already used, or is for another node"))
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

fn caller_without_token(is_secured: bool, is_public: bool) -> Caller {
    match (is_public, is_secured) {
        (true, _) => Caller::User { name: ANONYMOUS_USER.to_owned(), role: Role::Viewer, team: None },
        (false, true) => Caller::Nobody(AuthError::Token),
        (false, false) => Caller::Nobody(AuthError::Presence),
    }
}

fn sign_in_again(message: &str) -> Status {
    status(Code::PermissionDenied, message, "E0610", "run `flotilla dashboard` again")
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
