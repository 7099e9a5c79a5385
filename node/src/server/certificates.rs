//! Certificates that all nodes serve with, for people.

use flotilla_api::v1::{self, certificates_client::CertificatesClient, certificates_server::Certificates};
use tonic::{Request, Response, Status};

use super::{
    cluster::request_id,
    error::rejected,
    forward::{self, on_leader},
};
use crate::{certificates, node::Shared};

pub(super) struct Service {
    pub(super) shared: Shared,
}

#[tonic::async_trait]
impl Certificates for Service {
    async fn import_certificate(
        &self,
        request: Request<v1::ImportCertificateRequest>,
    ) -> Result<Response<v1::ImportCertificateReply>, Status> {
        let (replica, mut request) = on_leader!(self, request, CertificatesClient::new, import_certificate);
        let id = request_id(request.request.take());
        let (name, change) = certificates::import(&replica.fleet(), request)?;
        replica.propose(id, change).await?.map_err(|rejection| rejected(&rejection))?;
        let certificate = certificates::list(&replica.fleet(), &name)?.pop();
        Ok(Response::new(v1::ImportCertificateReply { certificate }))
    }

    /// Any node knows them.
    async fn list_certificates(
        &self,
        request: Request<v1::ListCertificatesRequest>,
    ) -> Result<Response<v1::ListCertificatesReply>, Status> {
        let replica = self.shared.replica()?;
        if let Some(leader) = forward::leader_for_stale_read(&replica, &request) {
            let mut leader = CertificatesClient::new(leader);
            return forward::while_it_leads(&replica, leader.list_certificates(forward::mark(request))).await;
        }
        let certificates = certificates::list(&replica.fleet(), &request.into_inner().name)?;
        Ok(Response::new(v1::ListCertificatesReply { certificates }))
    }

    async fn remove_certificate(
        &self,
        request: Request<v1::RemoveCertificateRequest>,
    ) -> Result<Response<v1::RemoveCertificateReply>, Status> {
        let (replica, request) = on_leader!(self, request, CertificatesClient::new, remove_certificate);
        let change = certificates::remove(&replica.fleet(), &request.name, request.force)?;
        let answer = replica.propose(request_id(request.request), change).await?;
        answer.map_err(|rejection| rejected(&rejection))?;
        Ok(Response::new(v1::RemoveCertificateReply {}))
    }

    async fn renew_certificate(
        &self,
        request: Request<v1::RenewCertificateRequest>,
    ) -> Result<Response<v1::RenewCertificateReply>, Status> {
        let (replica, request) = on_leader!(self, request, CertificatesClient::new, renew_certificate);
        let change = certificates::renew(&replica.fleet(), &request.name)?;
        let answer = replica.propose(request_id(request.request), change).await?;
        answer.map_err(|rejection| rejected(&rejection))?;
        Ok(Response::new(v1::RenewCertificateReply {}))
    }

    async fn name_issuer(
        &self,
        request: Request<v1::NameIssuerRequest>,
    ) -> Result<Response<v1::NameIssuerReply>, Status> {
        let (replica, request) = on_leader!(self, request, CertificatesClient::new, name_issuer);
        let change = certificates::name_issuer(&replica.fleet(), &request.settings)?;
        let answer = replica.propose(request_id(request.request), change).await?;
        answer.map_err(|rejection| rejected(&rejection))?;
        Ok(Response::new(v1::NameIssuerReply {}))
    }

    /// Any node knows it.
    async fn show_root(&self, _: Request<v1::RootRequest>) -> Result<Response<v1::RootReply>, Status> {
        let certificate = certificates::root(&self.shared.replica()?.fleet())?;
        Ok(Response::new(v1::RootReply { certificate }))
    }
}
