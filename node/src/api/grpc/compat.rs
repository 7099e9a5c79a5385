//! What the gRPC handlers do only for a leader of version 0.1 or 0.2.

use std::sync::Arc;

use flotilla_api::{health::from_older_leader, is_unknown_method, v1};
use flotilla_raft_store::{Fleet, FormatLevel};
use tonic::{Request, Status, transport::Channel};

use super::{
    fleet::{self, app_name, clone_request, find_visible_app},
    fleet_health::select,
    forward, node_lookup, spawn_blocking,
};
use crate::{
    api::context::ControlPlane, error::ApiError, health::certificate_problems, host::clock,
    security::teams::Visibility,
};

/// Rejects the name of a removed node, which such a leader would treat as a prefix.
pub(super) fn check_node_name(fleet: &Fleet, request: &v1::SetNodeRequest) -> Result<(), ApiError> {
    if fleet.supported_level() < FormatLevel::V0_3
        && let Err(error @ (ApiError::NodeRemoved(_) | ApiError::AmbiguousNode { .. })) =
            node_lookup::node_of(fleet, request)
    {
        return Err(error);
    }
    Ok(())
}

/// Derives the fleet's health when the leader runs an older version that lacks the `GetHealth` RPC. Uses the leader's
/// replies to other RPCs, and this node's certificate list.
pub(super) async fn query_older_leader(
    control: &Arc<ControlPlane>,
    channel: Channel,
    request: &Request<v1::HealthRequest>,
) -> Result<v1::HealthReply, Status> {
    fn forwarded<T: Default>(request: &Request<v1::HealthRequest>) -> Request<T> {
        forward::mark(clone_request(request).map(|_| T::default()))
    }
    let (control, visibility) = (control.clone(), Visibility::of_request(request));
    let (fleet, selection) = (control.replica.fleet(), request.get_ref().clone());
    if !selection.app.is_empty() {
        find_visible_app(&fleet, &visibility, &app_name(&selection.app)?)?;
    }
    let mut leader = fleet::client(channel);
    let status = leader.cluster_status(forwarded(request)).await?.into_inner();
    let mut apps = leader.list_apps(forwarded(request)).await?.into_inner().apps;
    let balancers = leader.list_balancers(forwarded(request)).await?.into_inner().balancers;
    let mut targets = match leader.list_targets(forwarded(request)).await {
        // Version 0.1 does not list targets.
        Err(status) if is_unknown_method(&status) => Vec::new(),
        result => result?.into_inner().targets,
    };
    spawn_blocking(move || {
        let is_selected = |app: &str| selection.app.is_empty() || app == selection.app;
        apps.retain(|app| is_selected(&app.name));
        targets.retain(|target| is_selected(&target.app));
        let mut health = from_older_leader(&status, &apps, &targets, &balancers);
        let certificates = control.certificate_cache.list(&fleet, &visibility);
        health.problems.extend(certificate_problems(&certificates, clock::now()));
        Ok(select(health, &selection))
    })
    .await
}
