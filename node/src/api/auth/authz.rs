//! The authorization layer in front of all gRPC services. It allows or denies each call based on its caller and method.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    task::{Context, Poll},
};

use flotilla_api::RpcMethod;
use flotilla_raft_store::Invitee;
use futures_util::{
    FutureExt as _,
    future::{Either, Map, Ready, ready},
};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::Limited;
use tonic::{
    Code, Status,
    body::Body,
    metadata::{AsciiMetadataValue, BinaryMetadataValue},
};
use tower::{Layer, Service};
use tracing::{info, warn};

use super::{
    access::{Access, Basis, Credential},
    audit::{audit_denial, describe_change},
    http::AuthenticatedCaller,
};
use crate::{
    api::{changed::Changed, context::NodeContext},
    error::{ApiError, status},
    host::clock,
    raft::consistency::poll::RESTORED_FROM_KEY,
    security::{
        caller::{AuthError, Caller, Clocks, ConnectionInfo, Principal, authenticate},
        identity::digest,
        preauth_limits::RateLimiter,
        roles::{self, DenyReason, Permission},
        rpcs::rpc,
        tokens,
    },
    telemetry::metrics,
};

/// The metadata key that identifies the original caller of a forwarded call.
const CALLER_HEADER: &str = "flotilla-caller";
/// The metadata key of its [`Basis`].
const BASIS_HEADER: &str = "flotilla-caller-basis";
/// Limits the calls per second from each address for unauthenticated clients, which may only join the cluster or
/// request a certificate.
static PREAUTH_LIMITER: RateLimiter = RateLimiter::new(20);
/// Maximum request size of an unauthenticated client, in bytes. The join request of a node with a hundred labels has a
/// few KiB.
const PREAUTH_BODY_BYTES_MAX: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct AuthzLayer {
    pub(crate) shared: NodeContext,
}

#[derive(Clone)]
pub(crate) struct AuthzService<S> {
    inner: S,
    authz: AuthzLayer,
}

impl<S> Layer<S> for AuthzLayer {
    type Service = AuthzService<S>;

    fn layer(&self, inner: S) -> AuthzService<S> {
        AuthzService { inner, authz: self.clone() }
    }
}

/// Marks a gRPC call from a client address that has exceeded its rate limit. The call may still proceed if it carries a
/// valid token.
#[derive(Clone, Copy)]
struct OverLimit(IpAddr);

type ResponseHook<E> = Box<dyn FnOnce(Result<Response<Body>, E>) -> Result<Response<Body>, E> + Send>;

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for AuthzService<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<Map<S::Future, ResponseHook<S::Error>>, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method =
            RpcMethod::from_path(request.uri().path()).filter(|method| roles::is_user_facing(*method));
        match self.authz.check(&mut request) {
            Ok(access) => {
                let hook = response_hook(method.map(|method| {
                    let changed = request.extensions_mut().get_or_insert_default::<Changed>().clone();
                    (method, self.authz.clone(), access, changed)
                }));
                Either::Left(self.inner.call(request).map(hook))
            }
            Err(status) => {
                method.inspect(|method| metrics::record_admin_request(*method, status.code()));
                Either::Right(ready(Ok(status.into_http())))
            }
        }
    }
}

/// Returns a hook that records a user's gRPC call in the metrics when the response headers are ready, and terminates
/// the response stream once the user is no longer authorized.
fn response_hook<E>(call: Option<(RpcMethod, AuthzLayer, Access, Changed)>) -> ResponseHook<E> {
    Box::new(move |response| {
        let Some((method, authz, access, changed)) = call else { return response };
        let mut response = response?;
        changed.write_to(response.headers_mut());
        if let Some(fleet) = authz.shared.fleet() {
            let name = BinaryMetadataValue::from_bytes(fleet.cluster.name.as_bytes());
            let name = HeaderValue::from_bytes(name.as_encoded_bytes()).expect("base64 is valid in a header");
            response.headers_mut().insert(flotilla_api::CLUSTER_KEY, name);
        }
        // Only an immediate error has its status in the headers; otherwise the status is in the trailers.
        metrics::record_admin_request(
            method,
            Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()),
        );
        Ok(response.map(|body| authz.revocable(access, body)))
    })
}

impl AuthzLayer {
    /// Whether the peer of this API connection is trusted for regular API calls. An untrusted peer may only join the
    /// cluster or request a certificate.
    pub(crate) fn is_trusted(&self, connection: &ConnectionInfo) -> bool {
        match self.authenticate_peer(connection) {
            Caller::Anyone
            | Caller::Machine(_)
            | Caller::Node(_)
            | Caller::User { .. }
            | Caller::Returning(_) => true,
            Caller::Left(_) | Caller::Nobody(_) => false,
        }
    }

    /// Authenticates the peer of a connection against this node's current cluster state.
    pub(crate) fn authenticate_peer(&self, connection: &ConnectionInfo) -> Caller {
        let fleet = self.shared.fleet();
        let caller = authenticate(connection, self.shared.is_secured(), fleet.as_deref(), self.now());
        let is_leader =
            || connection.key().is_some_and(|key| self.shared.credentials.members.is_leader(&key));
        if caller == Caller::Nobody(AuthError::KnownKey) && is_leader() {
            return Caller::Node(None);
        }
        if !matches!(caller, Caller::Left(_) | Caller::Returning(_)) {
            return caller;
        }
        // The history that this node abandoned when it rejoined may have removed its current leader.
        self.shared
            .fleet_after_rejoin()
            .map_or(caller, |fleet| authenticate(connection, true, Some(&fleet), self.now()))
    }

    pub(crate) fn now(&self) -> Clocks {
        let fleet =
            self.shared.membership.replica.borrow().as_ref().map_or_else(clock::now, |replica| replica.now());
        Clocks { wall: clock::now(), fleet }
    }

    /// Authenticates and authorizes a gRPC call, and stores the caller's identity in the request extensions.
    fn check(&self, request: &mut Request<Body>) -> Result<Access, Box<Status>> {
        let AuthenticatedCaller(principal, access) =
            match request.extensions_mut().remove::<AuthenticatedCaller>() {
                // An HTTP stream makes many calls with the credentials that it was opened with.
                Some(authenticated) => self.check_access(&authenticated.1).map(|()| authenticated)?,
                None => self.identify(request)?,
            };
        // An unknown path is denied like a forbidden one, so unauthenticated clients cannot probe for methods.
        let permission = roles::permission_for_path(request.uri().path());
        if permission == Permission::Public && matches!(principal.caller, Caller::Nobody(_)) {
            apply_preauth_limits(request, principal.from)?;
        }
        self.require_current_users(&principal, &access, RpcMethod::from_path(request.uri().path()))?;
        if let Err(mut denial) = self.authorize(&principal, request.uri().path(), permission) {
            if permission == Permission::MemberOrFormer
                && let Some(fleet) = self.shared.fleet()
            {
                let predecessors = fleet.trust.iter().flat_map(|trust| &trust.predecessors);
                confirm_restore(&mut denial, request.headers(), predecessors.map(|old| old.cluster.as_str()));
            }
            return Err(denial);
        }
        // While it drains its sessions, a removed node would answer for the cluster from an outdated state.
        if self.shared.removed.is_cancelled() && matches!(permission, Permission::Role(_)) {
            let id =
                self.shared.serving.borrow().as_ref().map(|serving| serving.desired.borrow().identity.node);
            return Err(Box::new(ApiError::Removed(id.unwrap_or_default()).into()));
        }
        request.extensions_mut().insert(principal);
        request.extensions_mut().insert(access.basis());
        Ok(access)
    }

    /// A node that cannot apply changes has outdated users. It leaves to the others what no leader would check again.
    fn require_current_users(
        &self,
        principal: &Principal,
        access: &Access,
        method: Option<RpcMethod>,
    ) -> Result<(), Box<Status>> {
        let is_final = match method {
            Some(method) if principal.caller == Caller::Nobody(AuthError::KnownKey) => {
                roles::is_user_facing(method)
            }
            Some(method) => rpc(method).is_local && access.basis().is_some(),
            None => false,
        };
        let is_outdated = || {
            self.shared.replica().is_ok_and(|replica| {
                replica.disk().is_unwritable && replica.leader().is_some_and(|node| node != replica.me())
            })
        };
        if is_final && is_outdated() {
            let message = "this node cannot verify the user, because it cannot write to its disk";
            return Err(Box::new(status(Code::Unavailable, message, "E0406", "use another node")));
        }
        Ok(())
    }

    /// Identifies the caller from the connection or, if another node forwarded the call, from its metadata.
    fn identify(&self, request: &mut Request<Body>) -> Result<AuthenticatedCaller, Box<Status>> {
        let connection = request.extensions().get::<ConnectionInfo>().cloned();
        let connection =
            connection.ok_or_else(|| Box::new(Status::internal("the request has no connection info")))?;
        let peer = self.authenticate_peer(&connection);
        let mut principal = match (&peer, request.headers_mut().remove(CALLER_HEADER)) {
            // Only a member is trusted to name the original caller. The header is ignored from anyone else.
            (Caller::Node(_), Some(forwarded)) => parse_caller(&forwarded).ok_or_else(|| {
                Box::new(Status::unavailable("failed to parse the caller of a forwarded call"))
            })?,
            // An insecure cluster cannot distinguish nodes from other callers, which must not pose as a local program.
            (Caller::Anyone, Some(forwarded)) => parse_caller(&forwarded)
                .filter(|forwarded| !matches!(forwarded.caller, Caller::Machine(_)))
                .unwrap_or_else(|| principal_of(&connection, Caller::Anyone)),
            (_, _) => principal_of(&connection, peer.clone()),
        };
        let (fleet, basis) = (self.shared.fleet(), request.headers_mut().remove(BASIS_HEADER));
        if let (Caller::Node(_), Some(fleet), Some(basis)) = (&peer, &fleet, basis)
            && let Ok(basis) = serde_json::from_slice::<Basis>(basis.as_bytes())
        {
            principal.caller = basis.caller_in(fleet, &principal);
            principal.token = basis.token;
        }
        let access =
            Access::new(Credential::Connection(connection, peer), &principal.caller, fleet.as_deref());
        Ok(AuthenticatedCaller(principal, access))
    }

    /// Explains, once a minute, why a node without a leader rejects a caller that acts like one.
    fn warn_of_unknown_leader(&self, principal: &Principal) {
        static WARNED_IN_MINUTE: AtomicU64 = AtomicU64::new(0);
        let Ok(status) = self.shared.replica().map(|replica| replica.leader_status()) else { return };
        let (is_cut_off, minute) =
            (status.leader.is_none() && status.since.elapsed().as_secs() >= 10, clock::now().0 / 60_000);
        if is_cut_off && WARNED_IN_MINUTE.swap(minute, Relaxed) != minute {
            warn!(
                from = %principal.from,
                "rejecting a node whose key and CA are unknown. If that is the leader, the CA was rotated while this node \
                 was away, and no member that it knows is reachable: start one, or remove this node and join it again"
            );
        }
    }

    pub(crate) fn authorize(
        &self,
        principal: &Principal,
        call: &str,
        permission: Permission,
    ) -> Result<(), Box<Status>> {
        let permission =
            roles::permission_for_caller(&principal.caller, RpcMethod::from_path(call), permission);
        let Err(denied) = permission.and_then(|permission| roles::check(&principal.caller, permission))
        else {
            return Ok(());
        };
        if matches!(denied, DenyReason::Role { .. } | DenyReason::ConfinedToTeam | DenyReason::Removed) {
            info!(who = %principal, call, "call denied");
        }
        if permission == Ok(Permission::Member) && denied == DenyReason::Unauthenticated(AuthError::KnownKey)
        {
            self.warn_of_unknown_leader(principal);
        }
        let fleet = self.shared.fleet();
        let cluster = fleet.map_or_else(String::new, |fleet| format!(" {}", fleet.cluster.name));
        let error = denial_status(&cluster, denied);
        if let (DenyReason::Role { .. } | DenyReason::ConfinedToTeam, Some(change), Some(replica)) = (
            denied,
            RpcMethod::from_path(call).and_then(describe_change),
            self.shared.membership.replica.borrow().as_ref(),
        ) {
            audit_denial(replica, principal, change, error.message().to_owned());
        }
        Err(Box::new(error))
    }
}

/// Repeats the cluster id of a request in its denial if it is among `restored`. The caller is unauthenticated, and so
/// gets no id that it does not have.
fn confirm_restore<'a>(
    denial: &mut Status,
    request: &HeaderMap,
    mut restored: impl Iterator<Item = &'a str>,
) {
    let named = request.get(RESTORED_FROM_KEY).and_then(|named| restored.find(|id| named == id));
    if let Some(id) = named.and_then(|id| id.parse().ok()) {
        denial.metadata_mut().insert(RESTORED_FROM_KEY, id);
    }
}

/// Limits the rate and the size of an unauthenticated client's calls.
fn apply_preauth_limits(request: &mut Request<Body>, from: IpAddr) -> Result<(), Box<Status>> {
    if PREAUTH_LIMITER.is_exhausted(from) {
        if !matches!(
            RpcMethod::from_path(request.uri().path()),
            Some(RpcMethod::ClusterAdmit | RpcMethod::ClusterEnrol)
        ) {
            return Err(Box::new(rate_limited(from)));
        }
        request.extensions_mut().insert(OverLimit(from));
    }
    PREAUTH_LIMITER.record(from);
    let body = std::mem::replace(request.body_mut(), Body::empty());
    *request.body_mut() = Body::new(Limited::new(body, PREAUTH_BODY_BYTES_MAX));
    Ok(())
}

/// Applies the per-address rate limit for unauthenticated clients to a gRPC call whose request message carries an
/// authentication token (`secret`). A call with a valid token is exempt, so that one client cannot lock out others that
/// have the same IP address.
pub(crate) fn check_rate_limit<T>(
    shared: &NodeContext,
    request: &tonic::Request<T>,
    secret: &[u8],
) -> Result<(), Status> {
    let Some(&OverLimit(from)) = request.extensions().get() else { return Ok(()) };
    let (hash, now) = (digest(secret), AuthzLayer { shared: shared.clone() }.now());
    let trust = shared.fleet().and_then(|fleet| fleet.trust.clone()).unwrap_or_default();
    let is_valid = trust.invitations.values().any(|invitation| match &invitation.guest {
        Invitee::Secret(secret) | Invitee::User { secret, .. } => {
            *secret == hash && tokens::is_valid(invitation, now)
        }
        Invitee::Hosts(_) | Invitee::Key(_) => false,
    });
    if is_valid { Ok(()) } else { Err(rate_limited(from)) }
}

fn rate_limited(from: IpAddr) -> Status {
    let message = format!("too many calls from {from} without a certificate");
    status(Code::Unavailable, &message, "E0610", "try again in a second")
}

fn principal_of(connection: &ConnectionInfo, caller: Caller) -> Principal {
    Principal { caller, from: connection.remote.ip().to_canonical(), key: connection.key(), token: None }
}

fn parse_caller(value: &HeaderValue) -> Option<Principal> {
    serde_json::from_slice(value.as_bytes()).ok()
}

/// Fuzzing entry point: parses the gRPC metadata value that identifies the original caller of a request forwarded
/// between nodes, and discards the result.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz_caller_header(bytes: &[u8]) {
    drop(HeaderValue::from_bytes(bytes).map(|value| parse_caller(&value)));
}

/// Adds the original caller to the metadata of a request that is forwarded to another node.
pub(crate) fn propagate_caller<T>(request: &mut tonic::Request<T>) {
    let caller = request.extensions().get::<Principal>().map(|principal| {
        let mut caller = serde_json::to_value(principal)?;
        // A leader of version 0.5 requires this field.
        caller["is_here"] = false.into();
        serde_json::to_string(&caller)
    });
    let basis =
        request.extensions().get::<Option<Basis>>().and_then(Option::as_ref).map(serde_json::to_string);
    for (name, value) in [(CALLER_HEADER, caller), (BASIS_HEADER, basis)] {
        if let Some(value) = value.and_then(|value| AsciiMetadataValue::try_from(value.ok()?).ok()) {
            request.metadata_mut().insert(name, value);
        }
    }
}

/// Builds the gRPC error for a call that failed authorization. The message says both which credential or permission is
/// missing and who can grant it, because most clients show only the message.
fn denial_status(cluster: &str, denied: DenyReason) -> Status {
    use tonic::Code::{PermissionDenied, Unauthenticated};
    const CERTIFICATE_HINT: &str = "`flotilla cluster user add` issues a token, and `flotilla context add` exchanges it for a certificate; \
                         on a node's own machine, root and the node's user need none";
    let prefix = format!("cluster{cluster} requires authentication");
    match denied {
        DenyReason::Unauthenticated(AuthError::Certificate | AuthError::Ownership(_)) => status(
            Unauthenticated,
            &format!("{prefix}: this call needs a client certificate, which a cluster admin can issue"),
            "E0601",
            CERTIFICATE_HINT,
        ),
        DenyReason::Unauthenticated(AuthError::KnownKey) => status(
            Unauthenticated,
            &format!(
                "{prefix}: the client certificate is unknown, because it is from another cluster, was revoked \
                 or has ended with its token; a cluster admin can issue a new one"
            ),
            "E0602",
            CERTIFICATE_HINT,
        ),
        DenyReason::Unauthenticated(AuthError::Fleet) => ApiError::Starting.into(),
        DenyReason::Unauthenticated(AuthError::Time) => status(
            Unauthenticated,
            &format!("{prefix}: the client certificate has expired; a cluster admin can issue a new one"),
            "E0603",
            CERTIFICATE_HINT,
        ),
        DenyReason::Unauthenticated(AuthError::Token) => status(
            Unauthenticated,
            &format!(
                "{prefix}: this request needs a user token in `Authorization: Bearer TOKEN`, which a cluster admin \
                 can issue"
            ),
            "E0704",
            "`flotilla cluster user add NAME --role viewer` prints one, and `flotilla dashboard` signs you in",
        ),
        DenyReason::Unauthenticated(AuthError::Presence) => status(
            Unauthenticated,
            &format!(
                "cluster{cluster} is insecure (no mTLS), so it has no users, and this port needs a token"
            ),
            "E0705",
            "`flotilla dashboard` signs you in, and prints a token with --token; `flotilla cluster secure` enables mTLS and users",
        ),
        DenyReason::Role { has, needs } => {
            let needed = match needs {
                Permission::Role(role) => format!("the role {role}"),
                Permission::Public | Permission::Member | Permission::MemberOrFormer => {
                    "a node identity".to_owned()
                }
            };
            let message = format!(
                "permission denied: requires {needed}, but the caller is {has}; a cluster admin can change that"
            );
            status(PermissionDenied, &message, "E0604", CERTIFICATE_HINT)
        }
        DenyReason::ConfinedToTeam => status(
            PermissionDenied,
            "this call affects the whole fleet, and the caller is confined to a team",
            "E0604",
            "a user without a team can run it; `flotilla team list` shows your team",
        ),
        DenyReason::Removed => status(
            PermissionDenied,
            &format!(
                "cluster{cluster} has removed this node; it can join again as a new node with an empty data directory"
            ),
            "E0605",
            "to add it again, run `flotilla cluster join` from a machine that has a client certificate",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_reveals_no_id_of_a_restored_cluster() {
        for (named, expected) in [(None, vec![]), (Some("other"), vec![]), (Some("second"), vec!["second"])] {
            let (mut denial, mut request) = (Status::unauthenticated("unknown key"), HeaderMap::new());
            if let Some(id) = named {
                request.insert(RESTORED_FROM_KEY, HeaderValue::from_static(id));
            }
            confirm_restore(&mut denial, &request, ["first", "second"].into_iter());
            assert_eq!(Vec::from_iter(denial.metadata().get_all(RESTORED_FROM_KEY)), expected);
        }
    }
}
