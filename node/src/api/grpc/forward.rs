//! Forwards requests that only the leader can handle, so that clients can use any node. A request is forwarded at most
//! once.

use std::{sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt as _, stream};
use tonic::{Request, Status, transport::Channel};

use crate::{
    api::auth,
    error::ApiError,
    raft::{peer::channel::PeerChannel, replica::Replica},
};

/// Metadata key that marks a forwarded request. It prevents a forwarding loop between two nodes that disagree about the
/// leader.
const FORWARDED: &str = "flotilla-forwarded";
/// How long an API call that was forwarded to the leader keeps waiting for that node's response after leadership has
/// moved to another node. The call itself may have requested the leadership transfer, in which case the former leader
/// still responds.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(500);
/// How often a node checks for a change of Raft leader while it waits for an API call that it forwarded to the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) enum Leader {
    Me,
    Other(Channel),
}

/// Returns the Raft leader that must handle a gRPC request, as far as this node knows.
pub(super) fn leader<T>(replica: &Replica, request: &Request<T>) -> Result<Leader, Status> {
    leader_on(PeerChannel::Forwarded, replica, request)
}

/// Returns the leader to which a long-lived streaming gRPC call is forwarded.
pub(super) fn leader_for_stream<T>(replica: &Replica, request: &Request<T>) -> Result<Leader, Status> {
    leader_on(PeerChannel::for_watch(), replica, request)
}

/// Returns a gRPC channel to the leader for a read request that the node would normally serve itself, if its state is
/// of no use: its disk has failed, so that it applies no Raft log entries, or it is still joining.
pub(super) fn leader_for_stale_read<T>(
    replica: &Replica,
    request: &Request<T>,
) -> Result<Option<Channel>, Status> {
    match leader(replica, request) {
        Ok(Leader::Other(channel)) if replica.disk().is_unwritable || is_joining(replica) => {
            Ok(Some(channel))
        }
        Ok(Leader::Other(_) | Leader::Me) | Err(_) => check_whole_state(replica).map(|()| None),
    }
}

/// Whether this node has been admitted, but has not applied the Raft log up to its admission.
pub(super) fn is_joining(replica: &Replica) -> bool {
    replica.store_error.is_none() && !replica.fleet().members.contains_key(&replica.me())
}

/// Fails on a node that is still joining, whose state is empty or as old as the start of the log.
pub(super) fn check_joined(replica: &Replica) -> Result<(), Status> {
    if is_joining(replica) { Err(ApiError::Starting.into()) } else { Ok(()) }
}

/// Fails on a node that is still joining, or has started without its store and so knows only the apps that are assigned
/// to it. The client then tries another node, instead of taking that part for the whole.
pub(super) fn check_whole_state(replica: &Replica) -> Result<(), Status> {
    check_joined(replica)?;
    let is_partial = replica.store_error.is_some() && replica.fleet().members.len() > 1;
    if !is_partial {
        return Ok(());
    }
    let status = Status::from(ApiError::NoLeader);
    let message = format!("{}; node {}: {}", status.message(), replica.member.name, replica.disk().problem);
    Err(Status::with_metadata(status.code(), message, status.metadata().clone()))
}

fn leader_on<T>(class: PeerChannel, replica: &Replica, request: &Request<T>) -> Result<Leader, Status> {
    match replica.leader() {
        Some(node) if node == replica.me() && replica.has_quorum() => Ok(Leader::Me),
        // This node has lost its quorum. The others may have elected a new leader, so the client tries them next.
        Some(node) if node == replica.me() => Err(ApiError::NoLeader.into()),
        Some(node) if request.metadata().get(FORWARDED).is_none() => {
            Ok(Leader::Other(replica.peers.channel(node, class).map_err(|_| ApiError::NoLeader)?))
        }
        Some(_) | None => Err(ApiError::NoLeader.into()),
    }
}

/// Awaits a forwarded call, and gives up if the leader changes or is lost: a connection to a partitioned leader would
/// take ten seconds to fail. The error is the same as for a broken connection, so the outcome of the call is unknown.
pub(super) async fn until_leader_changes<T>(
    replica: &Replica,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    // The future that does not finish first is dropped.
    tokio::select! {
        biased;
        response = call => response,
        status = leader_changed(replica) => Err(status),
    }
}

/// Passes on a stream that follows the leader, and ends it with an error when the leader changes or is lost.
pub(super) fn relay<T>(
    replica: Arc<Replica>,
    stream: impl Stream<Item = Result<T, Status>>,
) -> impl Stream<Item = Result<T, Status>> {
    let changed = Box::pin(async move { leader_changed(&replica).await });
    let mut stream = Box::pin(stream).take_until(changed);
    stream::poll_fn(move |cx| {
        stream.poll_next_unpin(cx).map(|item| item.or_else(|| stream.take_result().map(Err)))
    })
}

async fn leader_changed(replica: &Replica) -> Status {
    let original = replica.leader();
    while replica.leader() == original {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
    tokio::time::sleep(FORMER_LEADER_GRACE).await;
    Status::unavailable("the leader was lost before it responded")
}

/// Whether this API request was forwarded by another node, as happens to requests that only the leader can handle.
pub(super) fn is_forwarded<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(FORWARDED)
}

pub(super) fn mark<T>(mut request: Request<T>) -> Request<T> {
    auth::propagate_caller(&mut request);
    request.metadata_mut().insert(FORWARDED, tonic::metadata::MetadataValue::from_static("1"));
    request
}

/// A macro for gRPC handlers that must run on the leader. On the leader, it evaluates to the caller context and the
/// request message. On any other node, it forwards the call to the leader and returns the leader's response from the
/// enclosing handler. `$client` constructs the gRPC client used for forwarding.
macro_rules! on_leader {
    ($self:ident, $request:ident, $client:path, $method:ident) => {{
        use $crate::api::grpc::{caller_context::CallerContext, forward};
        let control = $self.shared.control_plane()?;
        let replica = control.replica.clone();
        replica.wait_for_leader().await;
        match forward::leader(&replica, &$request)? {
            forward::Leader::Other(channel) => {
                return forward::until_leader_changes(
                    &replica,
                    $client(channel).$method(forward::mark($request)),
                )
                .await;
            }
            forward::Leader::Me => (CallerContext::new(control, &$request), $request.into_inner()),
        }
    }};
}
pub(super) use on_leader;
