//! The `Upgrades` gRPC service, which reports and ends the option of returning to the previous release.

use flotilla_api::v1::{
    FinalizeRequest, Format, GetFormatRequest, upgrades_client::UpgradesClient, upgrades_server::Upgrades,
};
use flotilla_raft_store::{Change, Fleet, PREVIOUS_RELEASE};
use tonic::{Request, Response, Status};

use super::{cluster::request_id, forward::on_leader};
use crate::{
    api::context::NodeContext,
    error::{ApiError, rejected},
};

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl Upgrades for Service {
    async fn get_format(&self, _: Request<GetFormatRequest>) -> Result<Response<Format>, Status> {
        Ok(Response::new(format_of(&self.shared.replica()?.fleet())))
    }

    async fn finalize(&self, request: Request<FinalizeRequest>) -> Result<Response<Format>, Status> {
        self.shared.replica()?.fleet().check_may_finalize().map_err(ApiError::from)?;
        let (caller, request) = on_leader!(self, request, UpgradesClient::new, finalize);
        let result = caller.propose(request_id(request.request), Change::Finalize).await?;
        result.map_err(|rejection| rejected(&rejection))?;
        Ok(Response::new(format_of(&caller.fleet())))
    }
}

fn format_of(fleet: &Fleet) -> Format {
    Format {
        level: fleet.format_level(),
        previous_release: PREVIOUS_RELEASE.to_owned(),
        downgrade_possible: fleet.is_readable_by(PREVIOUS_RELEASE),
        outdated_nodes: fleet.outdated_members().into_iter().map(|(name, _)| name).collect(),
    }
}
