//! Joins a node to a cluster. The node sends join requests to the members listed in its configuration until the leader
//! admits it.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_api::{
    Token,
    v1::{self, cluster_client::ClusterClient},
};
use flotilla_raft_store::{ClusterId, Identity, NodeId};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tracing::{info, warn};

use crate::{
    cluster::{
        convert,
        handle::{MembershipHandle, MembershipRequest},
        rejoin::Rejoin,
    },
    error::ApiError,
    host::{blocking, data_dir},
    raft::peer::Connector,
    security,
};

const ADMIT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_secs(1);
/// Maximum delay between attempts to join a cluster, and so the longest time to notice a cluster that is created later.
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The file with the id of the join request. The id is persisted so that a node that crashes after admission, but
/// before it stores its identity, gets the same identity again instead of a second one.
const REQUEST_FILE: &str = "join-request";
/// The file with the name and address for which the key and the request id were generated.
const OWNER_FILE: &str = "join-owner";

/// Discards the key and request id that a node without a membership has from another machine, as through an image. The
/// cluster would take its join request for a retry by the first machine that used them.
pub fn discard_copied_identity(dir: &Path, name: &str, address: &str) -> anyhow::Result<()> {
    let owner = format!("{name} {address}\n").into_bytes();
    let is_own = blocking::read_file(&dir.join(OWNER_FILE)).is_ok_and(|stored| stored == owner);
    if is_own || !security::identity::NodeSecret::discard_unused(dir)? {
        return Ok(());
    }
    remove_request_id(dir)?;
    blocking::in_place(|| data_dir::replace_file(dir, OWNER_FILE, &owner))
        .with_context(|| format!("failed to write to {}", data_dir::describe(dir)))
}

/// Joins the configured cluster, and retries until it exists and admits this node.
pub async fn until_joined(membership: MembershipHandle, stop: CancellationToken) -> anyhow::Result<()> {
    let mut replica = membership.replica.clone();
    let mut backoff = RETRY;
    let mut last_error = String::new();
    info!(members = ?membership.config.join, "waiting for a cluster: retrying these members until one admits this node");
    while replica.borrow_and_update().is_none() {
        let (reply, response) = oneshot::channel();
        let request = MembershipRequest::Join { addresses: membership.config.join.clone(), reply };
        let attempt = async {
            membership.requests.send(request).await.ok()?;
            response.await.ok()
        };
        // Cancel-safe: a request that was sent is handled whether or not the response is read.
        let response = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            response = attempt => response.context("the node stopped")?,
        };
        match response {
            Ok(identity) => info!(cluster = %identity.cluster, node = %identity.node, "joined"),
            // Log a repeated error only once.
            Err(error) if error.to_string() == last_error => {}
            Err(error) => {
                warn!(error = %error, "not admitted yet");
                last_error = error.to_string();
            }
        }
        // Cancel-safe: sleeping and waiting lose nothing.
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(backoff) => backoff = (backoff * 2).min(RETRY_MAX),
            changed = replica.changed() => changed?,
        }
    }
    Ok(())
}

/// Sends this node's request to join the cluster to each address in turn. The error lists the failure of every address.
pub async fn request_admission(
    MembershipHandle { config, connector, .. }: &MembershipHandle,
    addresses: &[String],
) -> Result<Identity, ApiError> {
    let failed = |err: anyhow::Error| ApiError::JoinFailed(format!("{err:#}"));
    let rejoin = Rejoin::read(&config.data_dir).map_err(failed)?;
    let rejoining = rejoin.map(|rejoin| rejoin.to_pb(&config.data_dir)).transpose().map_err(failed)?;
    // A rejoining node authenticates with its certificate; its original join token has been used up.
    let token = match rejoining.is_some() && connector.credentials.identity().is_some() {
        true => None,
        false => security::join_token(config).map_err(failed)?,
    };
    let request = v1::AdmitRequest {
        member: Some(convert::member_to_pb(&config.member())),
        request: Some(v1::RequestId {
            client: request_id(&config.data_dir).map_err(|err| ApiError::JoinFailed(format!("{err:#}")))?,
            sequence: 1,
        }),
        key: Some(security::public_keys(config).map_err(failed)?),
        secret: token.as_ref().map(Token::secret).unwrap_or_default(),
        rejoining,
    };
    let mut errors = Vec::new();
    for address in addresses {
        match send_admit(connector, address, token.as_ref(), request.clone()).await {
            Ok(reply) => {
                connector.credentials.install_join_certificate(config, &reply).map_err(failed)?;
                return Ok(Identity {
                    cluster: ClusterId(reply.cluster_id),
                    cluster_name: reply.cluster_name,
                    node: NodeId(reply.node),
                    node_name: config.name.clone(),
                });
            }
            Err(status) => {
                // The cluster caches the rejection by request id, and would repeat it even after the node name becomes
                // free.
                if is_final_rejection(&status) {
                    remove_request_id(&config.data_dir)
                        .map_err(|err| ApiError::JoinFailed(format!("{err:#}")))?;
                }
                errors.push(format!("{address}: {}", status.message()));
            }
        }
    }
    Err(ApiError::JoinFailed(if errors.is_empty() {
        "no address given".to_owned()
    } else {
        errors.join("; ")
    }))
}

/// Whether the error from a join request is a definitive rejection by the cluster. After such a rejection, this node is
/// known not to be a member. After other errors, an earlier attempt may still have succeeded.
fn is_final_rejection(status: &Status) -> bool {
    let is_untrusted = || status.metadata().get("flotilla-code").is_some_and(|code| code == "E0607");
    match status.code() {
        Code::AlreadyExists | Code::Aborted => true,
        Code::FailedPrecondition => is_untrusted(),
        _ => false,
    }
}

/// Sends an `Admit` request to join the cluster. A join token is sent only to a server whose certificate chains to the
/// CA that the token pins.
async fn send_admit(
    connector: &Connector,
    address: &str,
    token: Option<&Token>,
    request: v1::AdmitRequest,
) -> Result<v1::AdmitReply, Status> {
    let channel = match token {
        Some(token) => {
            let tls = token.client_config().map_err(|err| Status::internal(err.to_string()))?;
            connector.channel_with_tls(address, Some(Arc::new(tls)))
        }
        None => connector.channel(address),
    };
    let channel = channel.map_err(|_| Status::invalid_argument("invalid address: expected host:port"))?;
    let mut client = ClusterClient::new(channel);
    match tokio::time::timeout(ADMIT_TIMEOUT, client.admit(request)).await {
        Ok(Err(status)) if token.is_some() && is_unknown_ca(&status) => Err(Status::unavailable(
            "the join token pins a CA that this node does not have: it is for another cluster, or was ended by a CA \
             rotation; `flotilla cluster token create` prints a new token",
        )),
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no response within 10 s")),
    }
}

/// Whether a call failed because the server's certificate was not issued by the expected CA.
fn is_unknown_ca(status: &Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.any(|cause| {
        let tls = cause.downcast_ref::<std::io::Error>().and_then(|error| error.get_ref()?.downcast_ref());
        matches!(tls, Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)))
    })
}

/// Removes the stored id of the join request, so that the next attempt to join a cluster is not deduplicated against an
/// earlier one.
pub(crate) fn remove_request_id(data_dir: &Path) -> anyhow::Result<()> {
    blocking::remove_file(&data_dir.join(REQUEST_FILE))
}

fn request_id(data_dir: &Path) -> anyhow::Result<String> {
    let path = data_dir.join(REQUEST_FILE);
    match blocking::read_file(&path).map(String::from_utf8) {
        Ok(Ok(id)) if !id.is_empty() => Ok(id),
        Ok(_) | Err(_) => {
            let id = format!("join-{:032x}", rand::random::<u128>());
            blocking::in_place(|| std::fs::create_dir_all(data_dir))
                .with_context(|| format!("failed to create {}", data_dir.display()))?;
            blocking::in_place(|| std::fs::write(&path, &id))
                .with_context(|| format!("failed to write {}", path.display()))?;
            Ok(id)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_and_request_id_survive_a_restart_but_not_a_copy_to_another_machine() {
        for (name, address, is_kept) in [("a", "a:1", true), ("b", "a:1", false), ("a", "b:1", false)] {
            let dir = tempfile::tempdir().unwrap();
            let [first, second] = [("a", "a:1"), (name, address)].map(|(name, address)| {
                discard_copied_identity(dir.path(), name, address).unwrap();
                (security::stateless_reset_secret(dir.path()).unwrap(), request_id(dir.path()).unwrap())
            });
            assert_eq!([first.0 == second.0, first.1 == second.1], [is_kept; 2], "{name} {address}");
        }
    }
}
