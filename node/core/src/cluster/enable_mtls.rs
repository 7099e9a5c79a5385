//! Enables mTLS in a running cluster without downtime, and rotates the cluster CA.
//!
//! Enabling mTLS has three steps. First, the cluster gets a CA and each node issues itself a certificate; nodes then
//! connect to each other over TLS where possible, but still accept every caller. Second, once all nodes are reachable
//! over TLS, they stop opening plaintext connections. Third, once all nodes have applied the second step, mTLS is
//! enforced, because no plaintext connection between them is left. The switch to mTLS can be canceled before the third
//! step.

use std::{collections::BTreeMap, time::Duration};

use flotilla_api::v1::{self, peer_client::PeerClient};
use flotilla_raft_store::{Blob, Change, NewDataKey, NodeId, TrustChange};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{
    config::Config,
    error::{internal_error, status},
    host::clock,
    raft::replica::Replica,
    security::{
        bootstrap::{BootstrapResult, initial_trust},
        ca::{self, Signer},
        data_key,
        identity::digest,
        node_key,
        seal::DataKey,
        tokens::{self, require_mtls},
    },
};

const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles the `Identify` RPC: returns this node's public keys.
pub fn handle_identify(config: &Config) -> Result<v1::NodePublicKey, Status> {
    crate::security::public_keys(config).map_err(internal_error)
}

/// Prepares the first step of enabling mTLS in a running cluster, after which every member has a certificate. Callers
/// without a certificate are not rejected yet.
pub async fn begin_mtls(
    replica: &Replica,
    config: &Config,
    admin_key: Option<&[u8]>,
) -> Result<(Change, BootstrapResult), Status> {
    let fleet = replica.fleet();
    if fleet.trust.as_ref().is_some_and(|trust| !trust.is_open) {
        return Err(failed_precondition("the cluster is already secured"));
    }
    let data_key = DataKey::generate();
    let requests = fleet.current_members().map(|(node, member)| async move {
        (node, member.name.clone(), public_key_of(replica, config, node).await)
    });
    let mut nodes = BTreeMap::new();
    for (node, name, key) in join_all(requests).await {
        let key = key.map_err(|reason| {
            failed_precondition(&format!("failed to get the public key of node {name} ({reason}): bring the node back up, or remove it with `flotilla node remove`"))
        })?;
        let wrapped =
            node_key(&digest(&key.public_key), &Blob(key.exchange), &data_key).map_err(internal_error)?;
        nodes.insert(node, wrapped);
    }
    let (mut trust, result) = initial_trust(&fleet.cluster.id, &data_key, nodes, admin_key, clock::now())
        .map_err(internal_error)?;
    trust.is_open = true;
    Ok((Change::Trust(TrustChange::Secure { trust: Box::new(trust) }), result))
}

async fn public_key_of(
    replica: &Replica,
    config: &Config,
    node: NodeId,
) -> Result<v1::NodePublicKey, String> {
    if node == replica.me() {
        return handle_identify(config).map_err(|status| status.message().to_owned());
    }
    let client = replica.peers.client(node).map_err(|err| err.to_string())?;
    fetch_public_key(client, replica, node).await
}

async fn fetch_public_key(
    mut client: PeerClient<tonic::transport::Channel>,
    replica: &Replica,
    node: NodeId,
) -> Result<v1::NodePublicKey, String> {
    let request = v1::IdentifyRequest { envelope: replica.peers.envelope(node) };
    match tokio::time::timeout(PEER_TIMEOUT, client.identify(request)).await {
        Ok(Ok(key)) => Ok(key.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("the request timed out".to_owned()),
    }
}

/// Returns a message for each cluster member that is not reachable over TLS, with the reason.
pub async fn unreachable_over_tls(replica: &Replica) -> Result<Vec<String>, Status> {
    let fleet = replica.fleet();
    match &fleet.trust {
        None => {
            return Err(failed_precondition(
                "nodes have no certificates yet: `flotilla cluster secure` issues them first",
            ));
        }
        Some(trust) if !trust.is_open => return Ok(Vec::new()),
        Some(_) => {}
    }
    let Some(identity) = replica.credentials.identity() else {
        return Ok(vec!["this node has not issued its certificate yet".to_owned()]);
    };
    let others = fleet.current_members().filter(|(node, _)| *node != replica.me());
    let identity = &identity;
    let attempts = others.map(|(node, member)| async move {
        let channel =
            replica.peers.connector.channel_with_tls(&member.cluster_address, Some(identity.client.clone()));
        let result = match channel {
            Ok(channel) => fetch_public_key(PeerClient::new(channel), replica, node).await.map(drop),
            Err(err) => Err(err.to_string()),
        };
        result.err().map(|reason| format!("node {} is not reachable over TLS: {reason}", member.name))
    });
    Ok(join_all(attempts).await.into_iter().flatten().collect())
}

/// Waits up to `PEER_TIMEOUT` for all members to reach this node's applied Raft log index, and returns a message for
/// each member that has not.
pub async fn lagging_members(replica: &Replica) -> Vec<String> {
    let index = replica.fleet().index;
    let deadline = Instant::now() + PEER_TIMEOUT;
    loop {
        let has_applied =
            |node| replica.liveness.last(node).is_some_and(|heartbeat| heartbeat.applied >= index);
        let fleet = replica.fleet();
        let others = fleet.current_members().filter(|(node, _)| *node != replica.me() && !has_applied(*node));
        let waiting: Vec<_> = others
            .map(|(_, member)| format!("node {} has not applied the change yet", member.name))
            .collect();
        if waiting.is_empty() || Instant::now() >= deadline {
            return waiting;
        }
        sleep(replica.heartbeat / 2).await;
    }
}

/// Prepares the Raft command that cancels a cluster's unfinished switch to mTLS. Fails if no such switch is in
/// progress.
pub fn cancel_mtls(replica: &Replica) -> Result<Change, Status> {
    match &replica.fleet().trust {
        Some(trust) if trust.is_open => Ok(Change::Trust(TrustChange::Reopen)),
        Some(_) => Err(failed_precondition("the cluster is already secured, and mTLS cannot be disabled")),
        None => Err(failed_precondition("the cluster is insecure (no mTLS)")),
    }
}

fn failed_precondition(reason: &str) -> Status {
    status(
        tonic::Code::FailedPrecondition,
        reason,
        "E0611",
        "`flotilla cluster status` shows the current state",
    )
}

/// Builds the Raft command for one step of rotating the cluster CA. The first step generates a new CA and a new data
/// encryption key. The last step, selected by `finish`, stops trusting the previous CA. After either step, the members
/// reissue their certificates.
pub fn rotate(replica: &Replica, finish: bool) -> Result<Change, Status> {
    let fleet = replica.fleet();
    let trust = require_mtls(fleet.trust.as_deref())?;
    if finish {
        let keeps_tokens = tokens::any_pins_old_ca(trust, replica.clocks());
        let change = if keeps_tokens { TrustChange::RetireAuthority } else { TrustChange::DropAuthorities };
        return Ok(Change::Trust(change));
    }
    let identity = replica.credentials.require_identity()?;
    let build = || {
        let data_key = data_key(&fleet, &identity)?;
        let signer = Signer::of(trust, &data_key)?;
        let (data_key, sealed_previous) = data_key.rotate();
        let members = trust.nodes.iter().filter(|(_, key)| !key.data_key.is_empty());
        let wrapped = members.map(|(node, key)| anyhow::Ok((*node, data_key.wrap(&key.exchange)?)));
        let wrapped = wrapped.collect::<Result<_, _>>()?;
        let authority = ca::rotate(&fleet.cluster.id, &data_key, &signer, clock::now())?;
        let data_key = Some(NewDataKey { wrapped, before: sealed_previous });
        anyhow::Ok(TrustChange::AddAuthority { authority, data_key })
    };
    Ok(Change::Trust(build().map_err(internal_error)?))
}
