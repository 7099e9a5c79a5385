//! Checks the new targets of a `SetTargets` call on the nodes, before anything changes.

use std::{collections::BTreeSet, time::Duration};

use flotilla_api::v1::{SetTargetsRequest, targets_client::TargetsClient};
use flotilla_proxy::{EndpointError, EndpointStatus, Resolution, TargetStatus};
use flotilla_raft_store::targets_of;
use flotilla_spec::Target;
use futures_util::future::try_join_all;
use tokio::time::timeout;
use tonic::{Code, Request, Status};

use super::{
    edit::{self, DEFAULT_POOL},
    has_code,
};
use crate::{
    api::{
        context::NodeContext,
        grpc::{
            caller_context::CallerContext,
            fleet::{app_name, clone_request},
            forward,
        },
    },
    error::{rejected, status},
    raft::peer::channel::PeerChannel,
};

const UNHEALTHY: &str = "E0313";
/// Long enough for a slow health check. A target without a result by then has failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6);
/// A node that has not responded by then is skipped. It still keeps its old targets until the new ones work there.
const NODE_TIMEOUT: Duration = Duration::from_secs(7);

pub(super) async fn on_all_nodes(
    shared: &NodeContext,
    caller: &CallerContext,
    mut request: Request<SetTargetsRequest>,
) -> Result<(), Status> {
    on_this_node(shared, caller, request.get_ref()).await?;
    request.get_mut().check_only = true;
    let (fleet, request) = (caller.fleet(), &request);
    let others = fleet.current_members().map(|(node, _)| node);
    let others = others.filter(|node| *node != caller.me() && !fleet.absences.contains_key(node));
    let channels = others.filter_map(|node| caller.peers.channel(node, PeerChannel::Forwarded).ok());
    let calls = channels.map(|channel| async move {
        let mut client = TargetsClient::new(channel);
        match timeout(NODE_TIMEOUT, client.set_targets(forward::mark(clone_request(request)))).await {
            Ok(Err(failure)) if has_code(&failure, UNHEALTHY) => Err(failure),
            Ok(_) | Err(_) => Ok(()),
        }
    });
    try_join_all(Vec::from_iter(calls)).await.map(drop)
}

pub(super) async fn on_this_node(
    shared: &NodeContext,
    caller: &CallerContext,
    request: &SetTargetsRequest,
) -> Result<(), Status> {
    let (fleet, name) = (caller.fleet(), app_name(&request.app)?);
    caller.check_app(&name)?;
    let app = fleet.live_app(&name).map_err(|rejection| rejected(&rejection))?;
    let versions = edit::in_all_versions(&fleet, app, |app| edit::set(app, request))?;
    // Only what the caller may add is connected to.
    super::admit(caller, &versions)?;
    let added = versions.iter().flat_map(|version| {
        let is_new = |new: &(&str, &Target)| targets_of(&version.before).all(|old| old != *new);
        Vec::from_iter(targets_of(&version.after).filter(is_new).map(|(_, target)| target.address.as_str()))
    });
    let targets =
        Vec::from_iter(BTreeSet::from_iter(added).into_iter().map(|address| Target::new(address, 1)));
    let pool = if request.pool.is_empty() { DEFAULT_POOL } else { &request.pool };
    let failure = match timeout(CHECK_TIMEOUT, shared.proxy.try_targets(&request.app, pool, &targets)).await {
        Ok(Ok(results)) => results.iter().find_map(failure_of),
        Ok(Err(reason)) => Some(reason),
        Err(_) => Some("the first lookups and health checks have not finished".to_owned()),
    };
    failure.map_or(Ok(()), |reason| {
        let message = format!("node {}: {reason}", shared.config.name);
        Err(status(Code::FailedPrecondition, &message, UNHEALTHY, "nothing was changed"))
    })
}

/// A replica works, although it fails the check for a primary.
fn failure_of(TargetStatus { target, resolution, endpoints, .. }: &TargetStatus) -> Option<String> {
    let works = |one: &EndpointStatus| {
        one.available == Some(true) || matches!(one.last_error, Some(EndpointError::WrongRole { .. }))
    };
    match (resolution, endpoints.iter().find_map(|one| one.last_error.as_ref())) {
        _ if endpoints.iter().any(works) => None,
        (_, Some(error)) => Some(format!("target {target} fails its check: {error}")),
        (Resolution::Failed(reason), None) => Some(format!("target {target} does not resolve: {reason}")),
        (Resolution::Pending | Resolution::Resolved, None) => Some(format!("target {target} has no address")),
    }
}
