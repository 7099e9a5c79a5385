//! The `grpc.health.v1` service, for load balancers and other gRPC health checkers. It reports the same status as
//! `/readyz`.

use std::{pin::Pin, time::Duration};

use flotilla_spec::AppName;
use futures_util::Stream;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus, health_server::Health,
};

use crate::{api::context::NodeContext, balancer::local::Subject};

/// How often a `Watch` stream of the gRPC health service checks for a status change.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

/// Returns the gRPC health status of the app named `service`, or of the node if `service` is empty or starts with
/// `flotilla.v1.`.
fn status(shared: &NodeContext, service: &str) -> ServingStatus {
    let is_node = service.is_empty() || service.starts_with("flotilla.v1.");
    let is_app = || {
        let fleet = shared.fleet();
        let app = AppName::parse(service).ok();
        fleet.zip(app).is_some_and(|(fleet, app)| fleet.apps.get(&app).is_some_and(|app| !app.deleted))
    };
    if !is_node && !is_app() {
        return ServingStatus::ServiceUnknown;
    }
    let subject = Subject::new(AppName::parse(service).ok().filter(|_| !is_node), None);
    let serving = shared.serving.borrow().clone();
    match serving.is_some_and(|serving| serving.readiness.evaluate(&subject).is_ready()) {
        true => ServingStatus::Serving,
        false => ServingStatus::NotServing,
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl Health for Service {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        match status(&self.shared, &service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(format!("there is no app `{service}`"))),
            serving_status => Ok(Response::new(response(serving_status))),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let watched = (self.shared.clone(), request.into_inner().service, None);
        let next = async |(shared, service, last): (NodeContext, String, Option<ServingStatus>)| loop {
            let now = status(&shared, &service);
            if last != Some(now) {
                return Some((Ok(response(now)), (shared, service, Some(now))));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        Ok(Response::new(Box::pin(futures_util::stream::unfold(watched, next))))
    }
}
