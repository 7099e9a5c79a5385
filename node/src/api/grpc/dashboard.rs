//! The `Dashboard` gRPC service, which signs its caller in to this node's HTTP port.

use flotilla_api::v1::{SignInReply, SignInRequest, dashboard_server::Dashboard};
use tonic::{Request, Response, Status};

use crate::{api::context::NodeContext, host::clock, security::dashboard_tokens::SHORT_TTL};

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl Dashboard for Service {
    async fn sign_in(&self, request: Request<SignInRequest>) -> Result<Response<SignInReply>, Status> {
        let (tokens, config) = (&self.shared.dashboard_tokens, &self.shared.config);
        let issued = request.extensions().get().and_then(|principal| tokens.issue(principal, clock::now()));
        let (code, token) = issued.ok_or_else(|| Status::permission_denied("a node cannot sign in"))?;
        Ok(Response::new(SignInReply {
            code,
            token,
            ttl_ms: SHORT_TTL.as_secs() * 1000,
            admin_listen: config.admin_listen.to_string(),
            cluster_listen: config.cluster_listen.to_string(),
            has_tls: config.admin_certificate.is_some(),
        }))
    }
}
