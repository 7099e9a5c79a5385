//! The `Certificates` gRPC service, which manages the TLS certificates that all nodes serve.

use flotilla_api::v1::{self, certificates_client::CertificatesClient, certificates_server::Certificates};
use flotilla_raft_store::{CertificateChange, Change, Fleet, GrantKind, Object};
use tonic::{Request, Response, Status};

use super::{
    cluster::request_id,
    forward::{self, on_leader},
};
use crate::{
    api::context::NodeContext, certificates, error::rejected, raft::replica::Replica,
    security::teams::Visibility,
};

pub(super) struct Service {
    pub(super) shared: NodeContext,
}

#[tonic::async_trait]
impl Certificates for Service {
    async fn import_certificate(
        &self,
        request: Request<v1::ImportCertificateRequest>,
    ) -> Result<Response<v1::ImportCertificateReply>, Status> {
        let (caller, mut request) = on_leader!(self, request, CertificatesClient::new, import_certificate);
        let id = request_id(request.request.take());
        let (importer, _claims) = (caller.clone(), caller.lock_claims().await);
        let import = with_fleet(&caller, move |fleet| {
            let authorize = |name: &str, hosts: &[String]| {
                importer.authorize(&format!("import certificate {name}"), |scope, fleet| {
                    scope.check_import(fleet, name, hosts)
                })
            };
            let (certificates::Import { name, change, warnings }, authorized) =
                certificates::import(&importer.credentials, fleet, request, authorize)?;
            Ok((name, change.map(|change| authorized.bind(change)), warnings))
        });
        let (name, change, warnings) = import.await?;
        match change {
            Some(change) => {
                if !caller.fleet().certificates.contains_key(&name) {
                    caller.revoke_early_grants(GrantKind::Certificate, &name).await?;
                }
                let caller = caller.named(format!("import certificate {name}"));
                drop(caller.propose(id, change).await?.map_err(|rejection| rejected(&rejection))?)
            }
            None => caller.changed.record(false),
        }
        let request = v1::ListCertificatesRequest { name, ..Default::default() };
        let visibility = caller.visibility();
        let mut listed =
            with_fleet(&caller, move |fleet| certificates::list(fleet, &visibility, &request)).await?;
        Ok(Response::new(v1::ImportCertificateReply { certificate: listed.certificates.pop(), warnings }))
    }

    /// Lists the cluster's certificates from this node's copy of the cluster state. If the node's disk has failed, the
    /// call is forwarded to the leader.
    async fn list_certificates(
        &self,
        request: Request<v1::ListCertificatesRequest>,
    ) -> Result<Response<v1::ListCertificatesReply>, Status> {
        let replica = self.shared.replica()?;
        if let Some(leader) = forward::leader_for_stale_read(&replica, &request)? {
            let mut leader =
                CertificatesClient::new(leader).max_decoding_message_size(super::APPLY_BYTES_MAX);
            return forward::until_leader_changes(&replica, leader.list_certificates(forward::mark(request)))
                .await;
        }
        with_fleet(&replica, move |fleet| {
            certificates::list(fleet, &Visibility::of_request(&request), request.get_ref())
        })
        .await
        .map(Response::new)
    }

    async fn remove_certificate(
        &self,
        request: Request<v1::RemoveCertificateRequest>,
    ) -> Result<Response<v1::RemoveCertificateReply>, Status> {
        let (caller, request) = on_leader!(self, request, CertificatesClient::new, remove_certificate);
        let v1::RemoveCertificateRequest { request, name, force } = request;
        let certificate = Object::Certificate(name.clone());
        let authorized = caller.authorize(&format!("remove {certificate}"), |scope, fleet| {
            scope.check_remove_certificate(fleet, &certificate, force)
        })?;
        let change = with_fleet(&caller, move |fleet| certificates::remove(fleet, &name, force)).await?;
        if let Change::Certificate(CertificateChange::Remove { name }) = &change {
            caller.revoke_grants(GrantKind::Certificate, name).await?;
        }
        let result = caller.propose(request_id(request), authorized.bind(change)).await?;
        result.map_err(|rejection| rejected(&rejection))?;
        Ok(Response::new(v1::RemoveCertificateReply {}))
    }

    async fn renew_certificate(
        &self,
        request: Request<v1::RenewCertificateRequest>,
    ) -> Result<Response<v1::RenewCertificateReply>, Status> {
        let (caller, request) = on_leader!(self, request, CertificatesClient::new, renew_certificate);
        let action = format!("renew certificate {}", request.name);
        caller.authorize(&action, |scope, fleet| scope.check_renew(fleet, &request.name))?;
        let change = certificates::renew(&caller.fleet(), &request.name)?;
        let result = caller.propose(request_id(request.request), change).await?;
        result.map_err(|rejection| rejected(&rejection))?;
        Ok(Response::new(v1::RenewCertificateReply {}))
    }

    async fn name_issuer(
        &self,
        request: Request<v1::NameIssuerRequest>,
    ) -> Result<Response<v1::NameIssuerReply>, Status> {
        let (caller, request) = on_leader!(self, request, CertificatesClient::new, name_issuer);
        let change = certificates::set_issuer(&caller.credentials, &caller.fleet(), &request.settings)?;
        let result = caller.propose(request_id(request.request), change).await?;
        result.map_err(|rejection| rejected(&rejection))?;
        Ok(Response::new(v1::NameIssuerReply {}))
    }

    /// Returns the certificate of the internal CA from this node's applied state.
    async fn show_root(&self, _: Request<v1::RootRequest>) -> Result<Response<v1::RootReply>, Status> {
        let certificate = certificates::root_certificate(&self.shared.replica()?.fleet())?;
        Ok(Response::new(v1::RootReply { certificate }))
    }
}

/// Runs `work` with the cluster state on the blocking thread pool. Meant for work that parses every certificate of the
/// cluster, which would otherwise delay Raft heartbeats.
async fn with_fleet<T: Send + 'static>(
    replica: &Replica,
    work: impl FnOnce(&Fleet) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let fleet = replica.fleet();
    tokio::task::spawn_blocking(move || work(&fleet))
        .await
        .map_err(|error| Status::internal(error.to_string()))?
}
