//! Counts the requests and sessions of an app on all nodes, and aborts those of a paused app.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_api::v1::{
    Activity, GetActivityRequest, NodeActivity, PeerActivityRequest,
    restrictions_peer_client::RestrictionsPeerClient,
};
use flotilla_proxy::{GenerationStatus, Phase};
use flotilla_raft_store::NodeId;
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Call;
use crate::{
    api::{
        context::NodeContext,
        grpc::fleet::{app_name, find_visible_app, is_unreachable},
    },
    error::status,
    raft::{elections::is_voter, peer::channel::PeerChannel},
    restrictions::draining_activity,
};

/// How long a node may take to report its counts of an app's requests and sessions. After that, its counts are reported
/// as unknown.
const TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn get(call: &Call, request: GetActivityRequest) -> Result<Activity, Status> {
    let GetActivityRequest { app, checked_within_ms } = request;
    find_visible_app(&call.fleet, &call.caller.visibility(), &app_name(&app)?)?;
    Ok(query_all(call, PeerActivityRequest { envelope: None, app, abort: false, checked_within_ms }).await)
}

pub(super) async fn abort(call: &Call, app: String) -> Result<Activity, Status> {
    let what = format!("abort the requests and sessions of {app}");
    call.authorize_app(&app, &what)?;
    if !call.shared.restrictions.is_paused(&app) {
        let help = "pause it first with `flotilla app pause`";
        return Err(status(Code::FailedPrecondition, &format!("app {app} is not paused"), "E0334", help));
    }
    call.audit(what);
    Ok(query_all(call, PeerActivityRequest { envelope: None, app, abort: true, checked_within_ms: 0 }).await)
}

/// Counts an app's requests and sessions on this node. If the app is paused and `request.abort` is set, first aborts
/// the requests and sessions that are in flight.
pub(super) async fn local(shared: &NodeContext, request: &PeerActivityRequest) -> NodeActivity {
    let was_paused = shared.restrictions.is_paused(&request.app);
    let checked_within_ms = if was_paused { request.checked_within_ms } else { 0 };
    let abort = was_paused && request.abort;
    if abort {
        shared.proxy.abort_in_flight(&request.app);
    }
    let flotilla_proxy::Activity { mut requests, mut sessions, mut held } =
        shared.proxy.activity(&request.app).await;
    // A target that was stopped moments ago still counts as available, until it has failed several checks.
    let mut unchecked = draining_activity::recheck(&shared.proxy, &request.app, checked_within_ms, held);
    let query = draining_activity::Query {
        exit: false,
        app: request.app.clone(),
        abort,
        targets: BTreeSet::new(),
        checked_within_ms,
    };
    for draining in draining_activity::query_all(&shared.config.data_dir, &query).await {
        requests += draining.requests;
        sessions += draining.sessions;
        held += draining.held;
        unchecked.extend(draining.unavailable_pools);
    }
    let paused = was_paused && shared.restrictions.is_paused(&request.app);
    let generations = shared.proxy.status_of([request.app.as_str()]);
    let mut unavailable_pools = unavailable_pools(&generations);
    unavailable_pools.append(&mut unchecked);
    unavailable_pools.sort_unstable();
    unavailable_pools.dedup();
    // A pause must not be confirmed for a failover that only the other nodes can apply.
    let is_stuck = shared
        .replica()
        .is_ok_and(|replica| replica.disk().is_unwritable && replica.fleet().current_members().count() > 1);
    let error = if paused && is_stuck {
        "it cannot write to its disk, and would reject its clients after a failover"
    } else {
        ""
    };
    NodeActivity {
        paused,
        requests,
        sessions,
        held,
        error: error.to_owned(),
        unavailable_pools,
        ..NodeActivity::default()
    }
}

/// Returns the upstream pools in which all endpoints are down or ejected, considering only the config generations that
/// are serving traffic.
fn unavailable_pools(generations: &[GenerationStatus]) -> Vec<String> {
    let mut is_available = BTreeMap::new();
    for generation in generations.iter().filter(|generation| generation.phase == Phase::Serving) {
        for target in &generation.targets {
            *is_available.entry((&target.dependency, generation.generation)).or_insert(false) |= target
                .endpoints
                .iter()
                .any(|endpoint| endpoint.available != Some(false) && !endpoint.ejected);
        }
    }
    let unavailable = is_available.into_iter().filter(|(_, is_available)| !is_available);
    unavailable.map(|((pool, _), _)| pool.to_string()).collect()
}

async fn query_all(call: &Call, request: PeerActivityRequest) -> Activity {
    let mut nodes: Vec<_> =
        call.fleet.current_members().map(|(node, member)| (node, member.name.clone())).collect();
    nodes.sort_by(|(_, one), (_, other)| one.cmp(other));
    let queries = nodes.iter().map(|(node, name)| query(call, *node, name.clone(), request.clone()));
    let mut all = join_all(queries).await;
    let voters = nodes.iter().zip(&all).filter(|((node, _), _)| is_voter(call.caller.replica(), *node));
    let (down, up): (Vec<_>, Vec<_>) = voters.partition(|(_, activity)| activity.down);
    // The others may have a quorum, and this node may be the one that is cut off.
    if down.len() > up.len() {
        all.iter_mut().for_each(|activity| activity.down = false);
    }
    Activity { nodes: all }
}

async fn query(call: &Call, node: NodeId, name: String, request: PeerActivityRequest) -> NodeActivity {
    let peers = &call.caller.peers;
    let response = async {
        if node == peers.me {
            return Ok(local(&call.shared, &request).await);
        }
        let channel = peers
            .channel(node, PeerChannel::Forwarded)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let request = PeerActivityRequest { envelope: peers.envelope(node), ..request };
        RestrictionsPeerClient::new(channel).get_activity(request).await.map(tonic::Response::into_inner)
    };
    let (error, down) = match timeout(TIMEOUT, response).await {
        Ok(Ok(activity)) => return NodeActivity { node: name, ..activity },
        Ok(Err(status)) if is_unreachable(&status) => ("it is unreachable".to_owned(), true),
        Ok(Err(status)) => (status.message().to_owned(), false),
        Err(_) => ("it does not respond".to_owned(), call.caller.fleet().absences.contains_key(&node)),
    };
    NodeActivity { node: name, error, down, ..NodeActivity::default() }
}
