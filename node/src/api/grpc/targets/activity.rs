//! Asks all nodes how they use one target of an app.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::v1::{
    GetTargetActivityRequest, TargetActivity, TargetActivityOnNode, targets_client::TargetsClient,
};
use flotilla_raft_store::{NodeId, all_targets_of, same_port_targets};
use flotilla_spec::AppSpec;
use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::{
    api::{
        context::NodeContext,
        grpc::{
            fleet::{app_name, clone_request, find_visible_app},
            forward,
        },
    },
    error::ApiError,
    raft::{peer::channel::PeerChannel, replica::Replica},
    restrictions::draining_activity,
    security::teams::Visibility,
};

/// Long enough for a slow health check.
const TIMEOUT: Duration = Duration::from_secs(8);
/// A node that is down is asked all the same, because it may only have lost the leader.
const DOWN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn get(
    shared: &NodeContext,
    request: Request<GetTargetActivityRequest>,
) -> Result<TargetActivity, Status> {
    let (replica, query) = (shared.replica()?, request.get_ref());
    let fleet = replica.fleet();
    let app = find_visible_app(&fleet, &Visibility::of_request(&request), &app_name(&query.app)?)?;
    let mut targets: BTreeSet<_> =
        same_port_targets(&app.spec, &query.target).into_iter().map(str::to_owned).collect();
    targets.insert(query.target.clone());
    let lists = |spec: &AppSpec| all_targets_of(spec).any(|(_, one)| targets.contains(&one.address));
    let is_in_use = fleet.specs_in_use(&app).any(|spec| lists(spec));
    let is_listed = is_in_use
        || targets.iter().any(|target| app.targets.contains_key(target))
        || app.history.iter().any(|version| lists(&version.spec));
    // In a rollout that adds or removes the target, only some nodes can check it.
    let lacks = |generation| fleet.generation(&app.spec.name, generation).is_ok_and(|it| !lists(&it.spec));
    let traffic = fleet.traffic(replica.me(), &app.spec.name);
    let is_exempt =
        query.check && is_in_use && traffic.is_some_and(|it| lacks(it.newest) && it.rest.is_none_or(lacks));
    let here = async { local(shared, query, targets).await.filter(|_| !is_exempt) };
    if forward::is_forwarded(&request) {
        return Ok(TargetActivity { nodes: Vec::from_iter(here.await), known: is_listed });
    }
    let is_known = app.may_set_target(&query.target)
        || fleet.with_serving_spec(&app).is_some_and(|serving| serving.may_set_target(&query.target));
    if query.check && !is_known {
        return Err(
            ApiError::NoSuchTarget { app: app.spec.name.clone(), target: query.target.clone() }.into()
        );
    }
    let others = fleet.current_members().filter(|(node, _)| *node != replica.me());
    let (here, others) =
        tokio::join!(here, join_all(others.map(|(node, _)| remote(&replica, node, &request))));
    let mut nodes: Vec<_> = others.into_iter().flatten().chain(here).collect();
    nodes.sort_by(|one, other| one.node.cmp(&other.node));
    let known = is_listed || nodes.iter().any(|node| node.in_rotation || node.in_flight > 0);
    Ok(TargetActivity { nodes, known })
}

/// Returns `None` if this node has nothing to do with the app.
async fn local(
    shared: &NodeContext,
    GetTargetActivityRequest { app, check, pool, .. }: &GetTargetActivityRequest,
    mut targets: BTreeSet<String>,
) -> Option<TargetActivityOnNode> {
    // Without a check, the caller waits for the server to be idle, under whatever name it gets traffic.
    if !*check {
        let addresses = shared.proxy.shared_addresses(app, &targets);
        targets.extend(addresses);
    }
    let usage = shared.proxy.target_usage(app, &targets).await;
    let pool = Some(pool.as_str()).filter(|pool| !pool.is_empty());
    let health = if *check { shared.proxy.check_targets_in(app, pool, &targets).await } else { Ok(()) };
    let query = draining_activity::Query { app: app.clone(), targets, ..Default::default() };
    let draining = draining_activity::query_all(&shared.config.data_dir, &query).await;
    let in_flight = usage.in_flight + draining.iter().map(|old| old.requests + old.sessions).sum::<u64>();
    (usage.is_app_served || in_flight > 0).then(|| TargetActivityOnNode {
        node: shared.config.name.clone(),
        in_rotation: usage.is_in_rotation,
        in_flight,
        sticky: usage.is_sticky,
        unhealthy: health.err().unwrap_or_default(),
        ..TargetActivityOnNode::default()
    })
}

async fn remote(
    replica: &Replica,
    node: NodeId,
    request: &Request<GetTargetActivityRequest>,
) -> Option<TargetActivityOnNode> {
    let fleet = replica.fleet();
    let down = fleet.absences.contains_key(&node);
    let call = async {
        let channel =
            replica.peers.channel(node, PeerChannel::Forwarded).map_err(|_| Status::unavailable(""))?;
        TargetsClient::new(channel).get_target_activity(forward::mark(clone_request(request))).await
    };
    let error = match timeout(if down { DOWN_TIMEOUT } else { TIMEOUT }, call).await {
        Ok(Ok(reply)) => return reply.into_inner().nodes.pop(),
        Ok(Err(status)) if status.metadata().contains_key("flotilla-code") => status.message().to_owned(),
        Ok(Err(_)) | Err(_) => "it does not respond".to_owned(),
    };
    Some(TargetActivityOnNode { node: fleet.node_name(node), error, down, ..TargetActivityOnNode::default() })
}
