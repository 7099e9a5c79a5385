//! The `PeerOidc` gRPC service, through which a cluster member obtains a lease before it refreshes the tokens of an
//! OpenID Connect session, so that only one member does so.

use flotilla_api::v1::{self, peer_oidc_server::PeerOidc};
use tonic::{Request, Response, Status};

use super::peers;

#[tonic::async_trait]
impl PeerOidc for peers::Service {
    async fn claim_refresh(
        &self,
        request: Request<v1::ClaimRefreshRequest>,
    ) -> Result<Response<v1::ClaimRefreshReply>, Status> {
        let v1::ClaimRefreshRequest { envelope, key } = request.into_inner();
        self.check_envelope(envelope.as_ref())?;
        self.shared.oidc_sessions.handle_claim(&key).map(Response::new)
    }

    async fn publish_refresh(
        &self,
        request: Request<v1::PublishRefreshRequest>,
    ) -> Result<Response<v1::PublishRefreshReply>, Status> {
        let v1::PublishRefreshRequest { envelope, key, outcome } = request.into_inner();
        self.check_envelope(envelope.as_ref())?;
        self.shared.oidc_sessions.handle_publish(&key, outcome.unwrap_or_default())?;
        Ok(Response::new(v1::PublishRefreshReply {}))
    }
}
