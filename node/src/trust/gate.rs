//! Decides in front of all services whether a call may go on, by who calls and what is called.

use std::{
    net::IpAddr,
    task::{Context, Poll},
};

use flotilla_api::Method;
use flotilla_raft_store::Invitee;
use futures_util::{
    FutureExt as _,
    future::{Either, Map, Ready, ready},
};
use http::{HeaderValue, Request, Response};
use http_body_util::Limited;
use tonic::{Code, Status, body::Body, metadata::AsciiMetadataValue};
use tower::{Layer, Service};
use tracing::info;

use super::{
    Origin,
    access::{Access, Credential},
    caller::{Caller, Connection, Lack, Now, Shown, Who, judge},
    identity::digest,
    refusals::{change_of, note_refusal},
    roles::{self, Denied, Need},
    strangers::Rate,
    tokens,
    visitor::Judged,
};
use crate::{
    clock, metrics,
    node::Shared,
    server::error::{Refusal, status},
};

/// The metadata key that names the first caller, in calls that a node passes on.
const CALLER: &str = "flotilla-caller";
/// Calls of one address per second that strangers may make: to be let in, or to get a certificate.
static CALLS: Rate = Rate::new(20);
/// Largest call of a stranger, in bytes. That of a node with a hundred labels has a few KiB.
const CALL_BYTES_MAX: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct Gate {
    pub(crate) shared: Shared,
}

#[derive(Clone)]
pub(crate) struct Guarded<S> {
    inner: S,
    gate: Gate,
}

impl<S> Layer<S> for Gate {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { inner, gate: self.clone() }
    }
}

/// Marks a call from an address that is over its rate limit. It may proceed if it carries a valid token.
#[derive(Clone, Copy)]
struct OverLimit(IpAddr);

type Finish<E> = Box<dyn FnOnce(Result<Response<Body>, E>) -> Result<Response<Body>, E> + Send>;

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for Guarded<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<Map<S::Future, Finish<S::Error>>, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method = Method::from_path(request.uri().path()).filter(|method| roles::is_for_people(*method));
        match self.gate.check(&mut request) {
            Ok(access) => {
                let finish = finish(method.map(|method| (method, self.gate.clone(), access)));
                Either::Left(self.inner.call(request).map(finish))
            }
            Err(status) => {
                method.inspect(|method| metrics::called(*method, status.code()));
                Either::Right(ready(Ok(status.into_http())))
            }
        }
    }
}

/// Counts the response to a call of a user when it begins, and ties it to the user's access.
fn finish<E>(call: Option<(Method, Gate, Access)>) -> Finish<E> {
    Box::new(move |response| {
        let Some((method, gate, access)) = call else { return response };
        let response = response?;
        // Only a refusal says so before its end.
        metrics::called(
            method,
            Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()),
        );
        Ok(response.map(|body| gate.revocable(access, body)))
    })
}

impl Gate {
    /// Whether the caller on this connection may do more than ask to be let in.
    pub(super) fn knows(&self, connection: &Connection) -> bool {
        match self.judge(connection) {
            Caller::Anyone
            | Caller::Machine(_)
            | Caller::Node(_)
            | Caller::User { .. }
            | Caller::Returning(_) => true,
            Caller::Left(_) | Caller::Nobody(_) => false,
        }
    }

    /// Whether the certificate of a connection identifies a node or a user.
    pub(super) fn is_authenticated(&self, connection: &Connection) -> bool {
        !matches!(self.judge(connection), Caller::Anyone | Caller::Nobody(_))
    }

    /// Identifies the other end of a connection, by the fleet that this node has now.
    pub(super) fn judge(&self, connection: &Connection) -> Caller {
        let fleet = self.shared.fleet();
        let caller = judge(connection, self.shared.is_closed(), fleet.as_deref(), self.now());
        if !matches!(caller, Caller::Left(_) | Caller::Returning(_)) {
            return caller;
        }
        // The history that this node has given up may have removed the node that leads it now.
        self.shared
            .fleet_of_new_id()
            .map_or(caller, |fleet| judge(connection, true, Some(&fleet), self.now()))
    }

    pub(super) fn now(&self) -> Now {
        let fleet = self.shared.replica.borrow().as_ref().map_or_else(clock::now, |replica| replica.now());
        Now { day: clock::now(), fleet }
    }

    /// Refuses a call that its caller may not make; otherwise stores the caller in the extensions of the request.
    fn check(&self, request: &mut Request<Body>) -> Result<Access, Box<Status>> {
        let Judged(who, access) = match request.extensions_mut().remove::<Judged>() {
            // An HTTP stream makes many calls with what it was opened with.
            Some(judged) => self.check_access(&judged.1).map(|()| judged)?,
            None => self.identify(request)?,
        };
        // A path that no service has is refused as one that nobody may call, so strangers learn nothing from it.
        let need = roles::need_at(request.uri().path());
        if need == Need::Nothing && matches!(who.caller, Caller::Nobody(_)) {
            bound(request, who.from)?;
        }
        self.allow(&who, request.uri().path(), need)?;
        request.extensions_mut().insert(who);
        Ok(access)
    }

    /// Identifies the caller by the connection or, if another node passes the call on, by whom that node names.
    fn identify(&self, request: &mut Request<Body>) -> Result<Judged, Box<Status>> {
        let connection = request.extensions().get::<Connection>().cloned();
        let connection =
            connection.ok_or_else(|| Box::new(Status::internal("a call without a connection")))?;
        let peer = self.judge(&connection);
        if connection.origin == Origin::Proxied {
            refuse_proxied(&peer, Method::from_path(request.uri().path()))?;
        }
        let who = match (&peer, request.headers_mut().remove(CALLER)) {
            // A member says for whom it asks. What others say of themselves is nothing.
            (Caller::Node(_), Some(named)) => read(&named).ok_or_else(|| {
                Box::new(Status::unavailable("failed to parse the caller of a forwarded call"))
            })?,
            // In an open cluster nodes cannot be told from other callers, who must not pass for a local program.
            (Caller::Anyone, Some(named)) => read(&named)
                .filter(|named| !matches!(named.caller, Caller::Machine(_)))
                .map_or_else(|| who(&connection, Caller::Anyone), |named| Who { is_here: false, ..named }),
            (_, _) => who(&connection, peer.clone()),
        };
        let fleet = self.shared.fleet();
        let access = Access::new(Credential::Connection(connection, peer), &who.caller, fleet.as_deref());
        Ok(Judged(who, access))
    }

    pub(super) fn allow(&self, who: &Who, call: &str, need: Need) -> Result<(), Box<Status>> {
        let need = roles::need_from(&who.caller, Method::from_path(call), need);
        let Err(denied) = need.and_then(|need| roles::check(&who.caller, need)) else { return Ok(()) };
        if matches!(denied, Denied::Role { .. } | Denied::InTeam | Denied::Removed) {
            info!(%who, call, "call refused");
        }
        let fleet = self.shared.fleet();
        let cluster = fleet.map_or_else(String::new, |fleet| format!(" {}", fleet.cluster.name));
        let refusal = refuse(&cluster, denied);
        if let (Denied::Role { .. } | Denied::InTeam, Some(change), Some(replica)) =
            (denied, Method::from_path(call).and_then(change_of), self.shared.replica.borrow().as_ref())
        {
            note_refusal(replica, who, change, refusal.message().to_owned());
        }
        Err(Box::new(refusal))
    }
}

/// Refuses the calls for which reaching the port, or coming from this machine's address, would be enough.
fn refuse_proxied(peer: &Caller, method: Option<Method>) -> Result<(), Box<Status>> {
    match (peer, method) {
        (Caller::Anyone, Some(_)) | (_, Some(Method::ClusterAdmit)) => Err(Box::new(status(
            Code::PermissionDenied,
            "this call came through an app on the node's own machine, and is not accepted that way",
            "E0615",
            "connect to the cluster port directly",
        ))),
        (_, _) => Ok(()),
    }
}

/// Limits the rate and the size of a stranger's calls.
fn bound(request: &mut Request<Body>, from: IpAddr) -> Result<(), Box<Status>> {
    if CALLS.is_used_up(from) {
        if !matches!(
            Method::from_path(request.uri().path()),
            Some(Method::ClusterAdmit | Method::ClusterEnrol)
        ) {
            return Err(Box::new(too_many_calls(from)));
        }
        request.extensions_mut().insert(OverLimit(from));
    }
    CALLS.count(from);
    let body = std::mem::replace(request.body_mut(), Body::empty());
    *request.body_mut() = Body::new(Limited::new(body, CALL_BYTES_MAX));
    Ok(())
}

/// Applies the rate limit to a call that has a token in its message. A valid token is exempt, so that one client cannot
/// lock out others with the same address.
pub(crate) fn check_rate_limit<T>(
    shared: &Shared,
    request: &tonic::Request<T>,
    secret: &[u8],
) -> Result<(), Status> {
    let Some(&OverLimit(from)) = request.extensions().get() else { return Ok(()) };
    let (hash, now) = (digest(secret), Gate { shared: shared.clone() }.now());
    let trust = shared.fleet().and_then(|fleet| fleet.trust.clone()).unwrap_or_default();
    let is_valid = trust.invitations.values().any(|invitation| match &invitation.guest {
        Invitee::Secret(secret) | Invitee::User { secret, .. } => {
            *secret == hash && tokens::is_valid(invitation, now)
        }
        Invitee::Hosts(_) | Invitee::Key(_) => false,
    });
    if is_valid { Ok(()) } else { Err(too_many_calls(from)) }
}

fn too_many_calls(from: IpAddr) -> Status {
    let message = format!("too many calls come from {from} without a certificate");
    status(Code::Unavailable, &message, "E0610", "try again in a second")
}

fn who(connection: &Connection, caller: Caller) -> Who {
    let is_here = connection.shown == Shown::Nothing && connection.origin.user().is_some();
    Who { caller, from: connection.remote.ip().to_canonical(), is_here, key: connection.key() }
}

fn read(told: &HeaderValue) -> Option<Who> {
    serde_json::from_slice(told.as_bytes()).ok()
}

/// Parses the metadata in which another node names the first caller, and drops the result; for fuzzing.
#[cfg(any(test, fuzzing))]
pub(crate) fn read_caller(bytes: &[u8]) {
    drop(HeaderValue::from_bytes(bytes).map(|told| read(&told)));
}

/// Names the first caller in the metadata of a request that is passed on to another node.
pub(crate) fn pass_on<T>(request: &mut tonic::Request<T>) {
    let told = request.extensions().get::<Who>().and_then(|who| serde_json::to_string(who).ok());
    if let Some(told) = told.and_then(|told| AsciiMetadataValue::try_from(told).ok()) {
        request.metadata_mut().insert(CALLER, told);
    }
}

/// Words a refusal: what is missing, and who can give it. All is in one sentence, as most programs show nothing else.
fn refuse(cluster: &str, denied: Denied) -> Status {
    use tonic::Code::{PermissionDenied, Unauthenticated};
    const KNOWN: &str = "`flotilla cluster user add` gives a token, and `flotilla context add` gets the certificate for it; on \
                         a node's own machine root and its user need none";
    let closed = format!("cluster{cluster} is closed");
    match denied {
        Denied::Unknown(Lack::Certificate) => status(
            Unauthenticated,
            &format!("{closed}: this call needs a certificate, which an admin of the cluster can give"),
            "E0601",
            KNOWN,
        ),
        Denied::Unknown(Lack::Ownership(user)) => status(
            Unauthenticated,
            &format!(
                "{closed}: user {user} of this machine needs a certificate, which an admin of the cluster can give, or to be root"
            ),
            "E0601",
            KNOWN,
        ),
        Denied::Unknown(Lack::KnownKey) => status(
            Unauthenticated,
            &format!(
                "{closed}: it does not know the certificate of this call, which is of another cluster or was taken away; an \
                 admin of the cluster can give a new one"
            ),
            "E0602",
            KNOWN,
        ),
        Denied::Unknown(Lack::Fleet) => Refusal::Starting.into(),
        Denied::Unknown(Lack::Time) => status(
            Unauthenticated,
            &format!(
                "{closed}: the certificate of this call has expired; an admin of the cluster can give a new one"
            ),
            "E0603",
            KNOWN,
        ),
        Denied::Unknown(Lack::Token) => status(
            Unauthenticated,
            &format!(
                "{closed}: this request needs the token of a user, `Authorization: Bearer TOKEN`, which an admin of the \
                 cluster can give"
            ),
            "E0704",
            "`flotilla cluster user add NAME --role viewer` prints one",
        ),
        Denied::Unknown(Lack::Presence) => status(
            Unauthenticated,
            &format!(
                "cluster{cluster} is open, so it has no users, and this port answers only programs on the machine of the node"
            ),
            "E0705",
            "`flotilla cluster secure` closes the cluster; `public = true` in [admin] of node.toml shows it to whoever \
             reaches the port",
        ),
        Denied::Role { has, needs } => {
            let needed = match needs {
                Need::Role(role) => format!("the role {role}"),
                Need::Nothing | Need::Member | Need::Acquaintance => "to be a node".to_owned(),
            };
            let message = format!(
                "this needs {needed}, and the caller is {has}; an admin of the cluster can change that"
            );
            status(PermissionDenied, &message, "E0604", KNOWN)
        }
        Denied::InTeam => status(
            PermissionDenied,
            "this concerns the whole fleet, and the caller is confined to a team",
            "E0604",
            "a user outside teams can do it; `flotilla team list` shows your team",
        ),
        Denied::Removed => status(
            PermissionDenied,
            &format!(
                "cluster{cluster} has removed this node; it comes back with an empty data directory, as a new one"
            ),
            "E0605",
            "`flotilla cluster join`, from where somebody has a certificate, lets it in again",
        ),
    }
}
