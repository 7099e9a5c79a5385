//! The `Upgrades` gRPC service, which tells whether the fleet can return to the previous release.

use flotilla_api::v1::{Format, GetFormatRequest, upgrades_server::Upgrades};
use flotilla_raft_store::FormatLevel;
use tonic::{Request, Response, Status};

use crate::api::context::NodeContext;

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl Upgrades for Service {
    async fn get_format(&self, _: Request<GetFormatRequest>) -> Result<Response<Format>, Status> {
        let fleet = self.shared.replica()?.fleet();
        Ok(Response::new(Format {
            level: fleet.cluster.schema_version.max(FormatLevel::V0_1.into()),
            previous_release: FormatLevel::PREVIOUS_RELEASE.to_owned(),
            downgrade_possible: fleet.is_readable_by(FormatLevel::PREVIOUS_RELEASE),
        }))
    }
}
