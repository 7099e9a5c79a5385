//! The `FleetHealth` gRPC service. Only the leader receives the nodes' status reports, so other nodes forward the call
//! to the leader. A node that cannot reach a leader replies from its local information.

use std::sync::Arc;

use flotilla_api::{
    health::from_older_leader,
    is_unknown_method,
    v1::{self, fleet_health_client::FleetHealthClient, fleet_health_server::FleetHealth},
};
use tonic::{Request, Response, Status, transport::Channel};

use super::{
    APPLY_BYTES_MAX,
    fleet::{self, app_name, clone_request, find_visible_app, is_unreachable},
    forward::{self, Leader},
    spawn_blocking,
};
use crate::{
    api::{
        context::{ControlPlane, NodeContext},
        fleet_health,
    },
    health::certificate_problems,
    host::clock,
    security::teams::Visibility,
};

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl FleetHealth for Service {
    async fn get_health(
        &self,
        request: Request<v1::HealthRequest>,
    ) -> Result<Response<v1::HealthReply>, Status> {
        let control = self.shared.control_plane()?;
        let replica = &control.replica;
        replica.wait_for_leader().await;
        if let Ok(Leader::Other(channel)) = forward::leader(replica, &request) {
            match forward::until_leader_changes(replica, query_leader(&control, channel, &request)).await {
                Err(status) if is_unreachable(&status) => {}
                result => return result.map(Response::new),
            }
        }
        let (shared, visibility) = (self.shared.clone(), Visibility::of_request(&request));
        let request = request.into_inner();
        if !request.app.is_empty() {
            find_visible_app(&replica.fleet(), &visibility, &app_name(&request.app)?)?;
        }
        let compute =
            move || Ok(select(fleet_health::compute(&shared, &control, &visibility, &request.app), &request));
        spawn_blocking(compute).await.map(Response::new)
    }
}

async fn query_leader(
    control: &Arc<ControlPlane>,
    channel: Channel,
    request: &Request<v1::HealthRequest>,
) -> Result<v1::HealthReply, Status> {
    let mut client = FleetHealthClient::new(channel.clone()).max_decoding_message_size(APPLY_BYTES_MAX);
    match client.get_health(forward::mark(clone_request(request))).await {
        Err(status) if is_unknown_method(&status) => query_older_leader(control, channel, request).await,
        result => result.map(Response::into_inner),
    }
}

/// Derives the fleet's health when the leader runs an older version that lacks the `GetHealth` RPC. Uses the leader's
/// replies to other RPCs, and this node's certificate list.
async fn query_older_leader(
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

/// Removes the parts of a fleet health reply that the client did not request.
fn select(mut health: v1::HealthReply, request: &v1::HealthRequest) -> v1::HealthReply {
    if !request.app.is_empty() {
        health
            .problems
            .retain(|problem| problem.subject_type == "cluster" || problem.apps.contains(&request.app));
    } else if !request.app_nodes {
        health.apps.iter_mut().for_each(|app| app.nodes.retain(|node| node.state != "healthy"));
    }
    health.summarized()
}
