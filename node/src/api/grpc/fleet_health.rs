//! The `FleetHealth` gRPC service. Only the leader receives the nodes' status reports, so other nodes forward the call
//! to the leader. A node that cannot reach a leader replies from its local information.

use flotilla_api::{
    state::{InstanceState, SubjectType},
    v1::{self, fleet_health_client::FleetHealthClient, fleet_health_server::FleetHealth},
};
use tonic::{Request, Response, Status};

use super::{
    APPLY_BYTES_MAX,
    fleet::{app_name, clone_request, find_visible_app, is_unreachable},
    forward::{self, Leader},
    spawn_blocking,
};
use crate::{
    api::{context::NodeContext, fleet_health},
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
            let mut client = FleetHealthClient::new(channel).max_decoding_message_size(APPLY_BYTES_MAX);
            let call = client.get_health(forward::mark(clone_request(&request)));
            match forward::until_leader_changes(replica, call).await {
                Err(status) if is_unreachable(&status) => {}
                result => return result.map(|response| Response::new(response.into_inner())),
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

/// Removes the parts of a fleet health reply that the client did not request.
fn select(mut health: v1::HealthReply, request: &v1::HealthRequest) -> v1::HealthReply {
    if !request.app.is_empty() {
        health.problems.retain(|problem| {
            problem.subject_type() == SubjectType::Cluster || problem.apps.contains(&request.app)
        });
    } else if !request.app_nodes {
        health
            .apps
            .iter_mut()
            .for_each(|app| app.nodes.retain(|node| node.state() != InstanceState::Healthy));
    }
    health.summarized()
}
