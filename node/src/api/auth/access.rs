//! Terminates open streams when the access with which they were opened is revoked or changed.
//!
//! The authorization layer records an [`Access`] for every call and wraps the response, so handlers need no checks of
//! their own.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use flotilla_raft_store::{Fleet, User};
use futures_util::{FutureExt as _, future::BoxFuture};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status, body::Body};

use crate::{
    api::auth::{AuthzLayer, oidc::OidcSession},
    error::status,
    security::{
        caller::{AuthError, Caller, Clocks, ConnectionInfo, Principal},
        dashboard_tokens::Claims,
        tokens,
    },
};

/// How often the caller of an open gRPC stream is checked to be still authorized.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The credential and the user with which an API call was authorized.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    credential: Credential,
    /// The user who opened the API stream, with the permissions that the user had at that time.
    user: Option<(String, User)>,
    /// The log index of the state in which the user was looked up.
    index: u64,
}

/// How the node that forwards a call has authenticated its user, so that a node with a newer state can repeat that.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Basis {
    index: u64,
    /// `None` for a client certificate.
    pub(super) token: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) enum Credential {
    /// The API call is authenticated by the connection on which it arrived at the node's cluster port. The peer of that
    /// connection is either the user, or another node that forwards the user's call.
    Connection(ConnectionInfo, Caller),
    /// The id of the bearer token with which an API call was authorized.
    Token(String),
    /// A bearer token from `flotilla dashboard`.
    Dashboard(Claims),
    /// The OpenID Connect session in the cookies of an HTTP API request.
    Session(Arc<OidcSession>),
    /// The HTTP API request has no credential: neither a bearer token nor an OpenID Connect session cookie.
    None { is_secured: bool },
}

/// Why the API server ends a streaming response after it has rechecked the caller's authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndReason {
    Revoked,
    PermissionsChanged,
    /// The OpenID Connect session with which the stream was opened has expired or was logged out.
    SessionEnded,
    /// The server ends the gRPC stream so that the client reopens it and is authorized again.
    Reauthenticate,
}

/// A streaming API response body that ends with an error status when the caller's authorization expires or is revoked.
struct RevocableBody {
    body: Body,
    /// Resolves when the caller's authorization expires or is revoked; `None` once the response body has been
    /// terminated.
    ended: Option<BoxFuture<'static, Status>>,
}

impl Access {
    pub(crate) fn new(credential: Credential, caller: &Caller, fleet: Option<&Fleet>) -> Self {
        let user = match (caller, &credential) {
            (
                Caller::User { name, .. },
                Credential::Connection(..) | Credential::Token(_) | Credential::Dashboard(_),
            ) => user_named(fleet, name).map(|user| (name.clone(), user.clone())),
            (_, _) => None,
        };
        Self { credential, user, index: fleet.map_or(0, |fleet| fleet.index) }
    }

    /// Returns `None` unless this node has authenticated a user that the cluster stores.
    pub(super) fn basis(&self) -> Option<Basis> {
        let token = match &self.credential {
            Credential::Token(id) => Some(id.clone()),
            Credential::Connection(_, Caller::User { .. }) => None,
            Credential::Dashboard(claims) if claims.key().is_some() => None,
            Credential::Connection(..)
            | Credential::Dashboard(_)
            | Credential::Session(_)
            | Credential::None { .. } => return None,
        };
        Some(Basis { index: self.index, token })
    }

    /// Returns the OpenID Connect session with which an API call was authorized, if any.
    pub(crate) fn session(&self) -> Option<&OidcSession> {
        match &self.credential {
            Credential::Session(session) => Some(session),
            Credential::Connection(..)
            | Credential::Token(_)
            | Credential::Dashboard(_)
            | Credential::None { .. } => None,
        }
    }

    /// Checks whether a caller's authorization has expired or been revoked. `identify` authenticates a connection
    /// against the current cluster state. Performs no I/O.
    fn check(
        &self,
        (fleet, is_secured, now): (Option<&Fleet>, bool, Clocks),
        identify: impl FnOnce(&ConnectionInfo) -> Caller,
    ) -> Result<(), EndReason> {
        let trust = fleet.and_then(|fleet| fleet.trust.as_deref());
        let user = self.user.as_ref().map_or(Ok(()), |(name, before)| match user_named(fleet, name) {
            Some(user) if user.has_permissions_of(before) => Ok(()),
            Some(_) => Err(EndReason::PermissionsChanged),
            None => Err(EndReason::Revoked),
        });
        match &self.credential {
            Credential::None { is_secured: was_secured } if *was_secured == is_secured => Ok(()),
            Credential::None { .. } => Err(EndReason::Reauthenticate),
            Credential::Session(session) if session.is_active(fleet, now.wall.0 / 1000) => Ok(()),
            Credential::Session(_) => Err(EndReason::SessionEnded),
            Credential::Token(id) => match trust.map(|trust| trust.invitations.get(id)) {
                Some(Some(token)) if tokens::is_valid(token, now) => user,
                Some(_) => Err(EndReason::Revoked),
                None => Err(EndReason::Reauthenticate),
            },
            Credential::Dashboard(claims) => match claims.caller(fleet, is_secured, now) {
                Caller::Nobody(AuthError::Fleet) => Err(EndReason::Reauthenticate),
                Caller::Nobody(_) => Err(EndReason::Revoked),
                _ => user,
            },
            Credential::Connection(connection, before) => match (before, identify(connection)) {
                (_, Caller::Nobody(AuthError::Fleet)) => Err(EndReason::Reauthenticate),
                (Caller::User { name: before, .. }, Caller::User { name, .. }) if *before == name => user,
                (Caller::User { .. }, _) => Err(EndReason::Revoked),
                // This node may lag behind the forwarding node, whose decision is authoritative.
                (Caller::Node(_), Caller::Node(_)) => user.map_err(|_| EndReason::Reauthenticate),
                (before, caller) if *before == caller => Ok(()),
                (_, _) => Err(EndReason::Reauthenticate),
            },
        }
    }
}

impl Basis {
    /// Returns who the caller is in `fleet`, unless the forwarding node knew more.
    pub(super) fn caller_in(&self, fleet: &Fleet, principal: &Principal) -> Caller {
        let (Caller::User { name, .. }, Some(trust), true) =
            (&principal.caller, &fleet.trust, fleet.index > self.index)
        else {
            return principal.caller.clone();
        };
        let user = trust.users.get(name).filter(|user| match &self.token {
            Some(id) => trust.invitations.contains_key(id),
            None => principal.key.is_some_and(|key| user.keys.contains(&key)),
        });
        match user {
            Some(user) => Caller::User { name: name.clone(), role: user.role, team: user.team.clone() },
            None if self.token.is_some() => Caller::Nobody(AuthError::Token),
            None => Caller::Nobody(AuthError::KnownKey),
        }
    }
}

impl AuthzLayer {
    pub(crate) fn check_access(&self, access: &Access) -> Result<(), Status> {
        let fleet = self.shared.fleet();
        let state = (fleet.as_deref(), self.shared.is_secured(), self.now());
        access.check(state, |connection| self.authenticate_peer(connection)).map_err(Status::from)
    }

    /// Waits until the caller's authorization expires or is revoked, and returns the error for the client.
    pub(crate) async fn wait_until_ended(self, access: Access) -> Status {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(status) = self.check_access(&access) {
                return status;
            }
        }
    }

    pub(crate) fn revocable(self, access: Access, body: Body) -> Body {
        Body::new(RevocableBody { body, ended: Some(self.wait_until_ended(access).boxed()) })
    }
}

impl From<EndReason> for Status {
    fn from(reason: EndReason) -> Self {
        let (code, message, help) = match reason {
            EndReason::Revoked => (
                Code::Unauthenticated,
                "access has ended: the user was removed, or the token or certificate has expired or was revoked",
                "a cluster admin can issue a new token with `flotilla cluster user add`",
            ),
            EndReason::PermissionsChanged => {
                (Code::PermissionDenied, "the permissions of the user have changed", "run the command again")
            }
            EndReason::SessionEnded => (Code::Unauthenticated, "the session has ended", "sign in again"),
            EndReason::Reauthenticate => {
                (Code::Unavailable, "the caller has to authenticate again", "run the command again")
            }
        };
        status(code, message, "E0614", help)
    }
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(ended) = &mut self.ended else { return Poll::Ready(None) };
        let Poll::Ready(status) = ended.poll_unpin(context) else {
            return Pin::new(&mut self.body).poll_frame(context);
        };
        // Dropping the body cancels the handler, and its calls to other nodes.
        *self = Self { body: Body::empty(), ended: None };
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

fn user_named<'a>(fleet: Option<&'a Fleet>, name: &str) -> Option<&'a User> {
    fleet?.trust.as_ref()?.users.get(name)
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Invitee, KeyDigest, NodeId, Role, Timestamp, Trust};

    use super::*;
    use crate::security::caller::ClientCredentials;

    const NOW: Clocks = Clocks { wall: Timestamp(1_000), fleet: Timestamp(1_000) };

    fn fleet(change: impl FnOnce(&mut Trust)) -> Fleet {
        let user = serde_json::from_str(r#"{"role":"deployer","apps":["shop-*"],"keys":[]}"#).unwrap();
        let guest = Invitee::User { name: "ann".to_owned(), secret: KeyDigest([1; 32]) };
        let token = tokens::new_invitation(guest, (1, Duration::from_secs(1)), "root", None, NOW);
        let (users, invitations) = ([("ann".to_owned(), user)].into(), [("t".to_owned(), token)].into());
        let mut trust = Trust { users, invitations, ..Trust::default() };
        change(&mut trust);
        Fleet { trust: Some(Arc::new(trust)), ..Fleet::default() }
    }

    #[test]
    fn access_ends_when_the_user_permissions_credential_or_mtls_mode_change() {
        use EndReason::{PermissionsChanged, Reauthenticate, Revoked};
        let ann = Caller::User { name: "ann".to_owned(), role: Role::Deployer, team: None };
        let (node, unauthenticated) = (Caller::Node(Some(NodeId(1))), Caller::Nobody(AuthError::Time));
        let over = |peer: &Caller| {
            let remote = "10.0.0.9:1".parse().unwrap();
            Credential::Connection(
                ConnectionInfo { remote, credentials: ClientCredentials::Anonymous },
                peer.clone(),
            )
        };
        let token = || Credential::Token("t".to_owned());
        let same = fleet(|_| {});
        let removed = fleet(|trust| trust.users.clear());
        let narrowed =
            fleet(|trust| trust.users.values_mut().for_each(|user| user.apps = vec!["a".to_owned()]));
        let enrolled =
            fleet(|trust| trust.users.values_mut().for_each(|user| user.keys.push(KeyDigest([2; 32]))));
        let revoked = fleet(|trust| trust.invitations.clear());
        let later = Clocks { wall: Timestamp(2_000), ..NOW };
        for (credential, fleet, now, peer, expected) in [
            (over(&ann), &enrolled, later, &ann, Ok(())),
            (over(&ann), &revoked, NOW, &ann, Ok(())),
            (over(&ann), &narrowed, NOW, &ann, Err(PermissionsChanged)),
            (over(&ann), &same, NOW, &unauthenticated, Err(Revoked)),
            (over(&Caller::Node(None)), &same, NOW, &node, Ok(())),
            (over(&node), &removed, NOW, &node, Err(Reauthenticate)),
            (over(&Caller::Anyone), &same, NOW, &unauthenticated, Err(Reauthenticate)),
            (token(), &same, NOW, &unauthenticated, Ok(())),
            (token(), &same, later, &unauthenticated, Err(Revoked)),
            (token(), &revoked, NOW, &unauthenticated, Err(Revoked)),
            (token(), &narrowed, NOW, &unauthenticated, Err(PermissionsChanged)),
            (Credential::None { is_secured: true }, &removed, NOW, &unauthenticated, Ok(())),
            (Credential::None { is_secured: false }, &same, NOW, &unauthenticated, Err(Reauthenticate)),
        ] {
            let access = Access::new(credential, &ann, Some(&same));
            assert_eq!(
                access.check((Some(fleet), true, now), |_| peer.clone()),
                expected,
                "{access:?} {peer:?}"
            );
        }
    }

    #[test]
    fn the_newer_state_decides_who_a_forwarded_caller_is() {
        let (key, caller) =
            (KeyDigest([2; 32]), Caller::User { name: "ann".to_owned(), role: Role::Admin, team: None });
        let principal = Principal { caller, from: [10, 0, 0, 9].into(), key: Some(key), token: None };
        let enrolled = fleet(|trust| trust.users.values_mut().for_each(|user| user.keys.push(key)));
        for (token, state, role) in [
            (None, enrolled, Some(Role::Deployer)),
            (None, fleet(|_| {}), None),
            (Some("t"), fleet(|_| {}), Some(Role::Deployer)),
            (Some("t"), fleet(|trust| trust.invitations.clear()), None),
            (Some("t"), fleet(|trust| trust.users.clear()), None),
        ] {
            let basis = Basis { index: 5, token: token.map(str::to_owned) };
            let role_at = |index| basis.caller_in(&Fleet { index, ..state.clone() }, &principal).role();
            assert_eq!([role_at(4), role_at(6)], [Some(Role::Admin), role], "{token:?}");
        }
    }
}
