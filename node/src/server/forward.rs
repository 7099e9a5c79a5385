//! Any node answers for the fleet: what only the leader can do is passed on to it, once.

use std::time::Duration;

use tonic::{Request, Status, transport::Channel};

use super::error::ApiError;
use crate::{peer::channel::PeerChannel, replica::Replica, security};

/// Marks a request that a node passed on. Two nodes that disagree about the leader must not send it
/// back and forth.
const FORWARDED: &str = "flotilla-forwarded";
/// How long a former leader may still take to answer: the call itself may have asked it to hand over.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(500);
/// How often a call that was passed on looks who leads.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) enum Leader {
    Me,
    Other(Channel),
}

/// Returns the leader, as far as this node knows.
pub(super) fn leader<T>(replica: &Replica, request: &Request<T>) -> Result<Leader, Status> {
    leader_on(PeerChannel::Forwarded, replica, request)
}

/// Returns the leader for a call that stays open.
pub(super) fn leader_for_stream<T>(replica: &Replica, request: &Request<T>) -> Result<Leader, Status> {
    leader_on(PeerChannel::for_watch(), replica, request)
}

/// Returns the leader for a read that nodes usually serve themselves, if this node's disk has failed. Such a node
/// applies no changes, and after a restart it has only its own assignments.
pub(super) fn leader_for_stale_read<T>(replica: &Replica, request: &Request<T>) -> Option<Channel> {
    match leader(replica, request) {
        Ok(Leader::Other(channel)) if replica.disk().is_unwritable => Some(channel),
        Ok(Leader::Other(_) | Leader::Me) | Err(_) => None,
    }
}

fn leader_on<T>(class: PeerChannel, replica: &Replica, request: &Request<T>) -> Result<Leader, Status> {
    match replica.leader() {
        Some(node) if node == replica.me() && replica.has_quorum() => Ok(Leader::Me),
        // Others may have elected another one: who asks tries them next.
        Some(node) if node == replica.me() => Err(ApiError::NoLeader.into()),
        Some(node) if request.metadata().get(FORWARDED).is_none() => {
            Ok(Leader::Other(replica.peers.channel(node, class).map_err(|_| ApiError::NoLeader)?))
        }
        Some(_) | None => Err(ApiError::NoLeader.into()),
    }
}

/// Waits for the leader's answer until another node leads, or none. The connection to a leader that is cut off would
/// break only ten seconds later. The error is that of a broken connection: the fate of the call is unknown.
pub(super) async fn until_leader_changes<T>(
    replica: &Replica,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    // Whichever is not ready is given up.
    tokio::select! {
        biased;
        response = call => response,
        status = leader_changed(replica) => Err(status),
    }
}

async fn leader_changed(replica: &Replica) -> Status {
    let original = replica.leader();
    while replica.leader() == original {
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
    tokio::time::sleep(FORMER_LEADER_GRACE).await;
    Status::unavailable("the leader was lost before it answered")
}

/// Whether another node has passed the request on.
pub(super) fn is_forwarded<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(FORWARDED)
}

pub(super) fn mark<T>(mut request: Request<T>) -> Request<T> {
    security::propagate_caller(&mut request);
    request.metadata_mut().insert(FORWARDED, tonic::metadata::MetadataValue::from_static("1"));
    request
}

/// The replica and the message of a call, on the leader. Passes the call on when another node leads; `$client` makes a client of
/// its service.
macro_rules! on_leader {
    ($self:ident, $request:ident, $client:path, $method:ident) => {{
        use $crate::server::{authorized::CallerContext, forward};
        let replica = $self.shared.replica()?;
        replica.wait_for_leader().await;
        match forward::leader(&replica, &$request)? {
            forward::Leader::Other(channel) => {
                return forward::until_leader_changes(
                    &replica,
                    $client(channel).$method(forward::mark($request)),
                )
                .await;
            }
            forward::Leader::Me => (CallerContext::new(replica, &$request), $request.into_inner()),
        }
    }};
}
pub(super) use on_leader;
