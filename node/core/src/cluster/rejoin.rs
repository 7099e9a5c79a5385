//! Lets a node whose Raft store is no longer usable join a cluster again under a new node id. That is either its own
//! cluster, or one that a disaster recovery has created from it.
//!
//! The store is moved to a backup directory, and the leader transfers the node's settings and apps from the old id to
//! the new one. The decision to rejoin is saved to disk first, so a node that is killed midway resumes where it
//! stopped.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use flotilla_api::{
    state::ClusterHealth,
    v1::{self, fleet_client::FleetClient, peer_client::PeerClient},
};
use flotilla_raft_store::{Availability, Fleet, Identity, KeyDigest, NodeId, OpenError, Store};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    cluster::{
        handle::{MembershipHandle, MembershipRequest},
        join,
    },
    host::{blocking, data_dir},
    raft::{
        consistency,
        peer::{self, Connector},
        replica::Replica,
    },
};

const FILE: &str = "rejoin.json";
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for querying another member's status while rejoining the cluster. It is short, so that a member that is down
/// does not delay the rejoin for long.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial and the maximum delay between attempts to rejoin the cluster. The delay doubles after each attempt.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));

/// The persisted state of a node that is rejoining a cluster under a new node id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejoin {
    /// Id of the cluster that the node is rejoining.
    pub cluster: String,
    pub cluster_name: String,
    /// Id of the cluster that a rejoining node leaves; `None` if the node rejoins the same cluster.
    #[serde(default)]
    former: Option<String>,
    /// The node's old id, which is replaced when it rejoins the cluster.
    node: u64,
    /// Addresses of possible members of the cluster to join.
    addresses: Vec<String>,
    /// Whether the rejoining node's old Raft store has committed entries that the cluster lacks.
    #[serde(default)]
    has_diverged: bool,
}

impl Rejoin {
    pub fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = data_dir.join(FILE);
        match blocking::read_file(&path) {
            Ok(text) => {
                let rejoin = serde_json::from_slice(&text);
                rejoin.map(Some).with_context(|| format!("failed to parse {}", path.display()))
            }
            Err(err) if err.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(err).with_context(|| format!("failed to read {}", path.display())),
        }
    }

    /// Records on disk that the node with `identity` is abandoning its Raft store in order to rejoin the cluster under
    /// a new id.
    pub fn begin(
        data_dir: &Path,
        identity: &Identity,
        destination: crate::raft::consistency::Destination,
    ) -> anyhow::Result<Self> {
        let rejoin = Self {
            former: (destination.cluster.id != identity.cluster).then(|| identity.cluster.0.clone()),
            cluster: destination.cluster.id.0,
            cluster_name: destination.cluster.name,
            node: identity.node.0,
            addresses: destination.addresses,
            has_diverged: destination.has_diverged,
        };
        data_dir::replace_file(data_dir, FILE, &serde_json::to_vec(&rejoin)?)
            .with_context(|| format!("failed to write {}", data_dir.join(FILE).display()))?;
        Ok(rejoin)
    }

    /// The id of the cluster that a rejoining node belonged to before the rejoin.
    pub fn former_cluster(&self) -> &str {
        self.former.as_ref().unwrap_or(&self.cluster)
    }

    /// Archives the old Raft store of a node that is rejoining the cluster under a new node id, unless the store is
    /// already archived.
    ///
    /// Normally returns `None`. If the node had already created its new store but exited before completing the rejoin,
    /// completes the rejoin and returns the identity from the new store.
    pub fn set_store_aside(&self, data_dir: &Path) -> anyhow::Result<Option<Identity>> {
        let is_old =
            |identity: &Identity| identity.cluster.0 == self.former_cluster() && identity.node.0 == self.node;
        match Store::read_identity(data_dir) {
            Ok(Some(identity)) if !is_old(&identity) => return finish(data_dir).map(|()| Some(identity)),
            Ok(Some(_)) | Err(OpenError::Lost { .. }) => {
                let aside = Store::set_aside(data_dir).context("failed to set the old store aside")?;
                warn!(path = %aside.display(), "the old store was set aside");
            }
            Ok(None) => {}
            Err(err) => return Err(err).context("failed to read the identity of the old store"),
        }
        join::remove_request_id(data_dir).map(|()| None)
    }

    /// Builds the message that the leader needs to readmit this node under a new id: its former id and, if its Raft log
    /// had diverged, the directory to which its old Raft store was moved.
    pub fn to_pb(&self, data_dir: &Path) -> anyhow::Result<v1::Rejoining> {
        let stores =
            Store::list_set_aside(data_dir).context("failed to list the stores that were set aside")?;
        let diverged_store = stores.into_iter().next_back().filter(|_| self.has_diverged);
        Ok(v1::Rejoining { former: self.node, diverged_store })
    }
}

/// Returns the previous node id of a node that is rejoining the cluster, if the node replaces an existing member. `key`
/// is the digest of the node's public key if the cluster uses mTLS. Runs on the leader and performs no I/O.
pub(crate) fn replaced_id(
    fleet: &Fleet,
    name: &str,
    key: Option<&KeyDigest>,
    rejoining: Option<&v1::Rejoining>,
) -> Option<NodeId> {
    let by_key = key.and_then(|key| fleet.trust.as_ref()?.node_of(key));
    let current = rejoining.and_then(|rejoining| {
        let former = fleet.recovery.current_id(NodeId(rejoining.former));
        // Another machine may have the name of a member that was removed.
        let was_removed = fleet.members.get(&former).is_some_and(|member| member.name == name)
            && fleet.member(former).is_err();
        let by_name = fleet.member_named(name).filter(|_| !was_removed);
        if key.is_some() { by_key } else { by_name }
    });
    let current = current.filter(|node| fleet.member(*node).is_ok());
    let expected = by_key.filter(|node| fleet.recovery.expected.contains_key(node));
    current.or(expected).or_else(|| fleet.expected_member(name))
}

/// Rejoins the cluster under a new node id, and retries until that succeeds.
pub async fn until_rejoined(
    membership: MembershipHandle,
    rejoin: Rejoin,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut backoff = BACKOFF.0;
    let mut last_error = String::new();
    loop {
        // Cancel-safe: a request that was sent is handled whether or not the response is read.
        let response = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            response = attempt(&membership, &rejoin) => response?,
        };
        match response {
            Ok(identity) => {
                info!(cluster = %identity.cluster, node = %identity.node, before = rejoin.node, "rejoined as a new member");
                return finish(&membership.config.data_dir);
            }
            Err(error) if error == last_error => {}
            Err(error) => {
                warn!(error, "failed to rejoin the cluster; retrying");
                last_error = error;
            }
        }
        // Cancel-safe: sleeping loses nothing.
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(backoff) => backoff = (backoff * 2).min(BACKOFF.1),
        }
    }
}

fn finish(data_dir: &Path) -> anyhow::Result<()> {
    blocking::remove_file(&data_dir.join(FILE))
}

async fn attempt(membership: &MembershipHandle, rejoin: &Rejoin) -> anyhow::Result<Result<Identity, String>> {
    let address = match find_cluster(&membership.connector, rejoin, &membership.config.join).await {
        Ok(found) => found,
        Err(error) => return Ok(Err(error)),
    };
    let (reply, response) = oneshot::channel();
    let request = MembershipRequest::Join { addresses: vec![address], reply };
    membership.requests.send(request).await.ok().context("the node stopped")?;
    Ok(response.await.context("the node stopped")?.map_err(|refusal| refusal.to_string()))
}

/// Finds a member of the cluster that this node is to rejoin, and returns that member's address.
///
/// The cluster found may have a different id than when the rejoin began. A disaster recovery may have replaced the
/// intended cluster, or operators may have abandoned that cluster in favor of this node's previous one.
async fn find_cluster(connector: &Connector, rejoin: &Rejoin, seeds: &[String]) -> Result<String, String> {
    let more = seeds.iter().filter(|seed| !rejoin.addresses.contains(seed));
    let addresses: Vec<&String> = rejoin.addresses.iter().chain(more).collect();
    let statuses = join_all(addresses.iter().map(|address| status_with_leader(connector, address))).await;
    let (mut recovered, mut former, mut errors) = (None, None, Vec::new());
    for (address, status) in addresses.into_iter().zip(statuses) {
        match status {
            Ok(status) if status.id == rejoin.cluster => return Ok(address.clone()),
            // The node's former cluster may itself have been recovered from the one to join.
            Ok(status) if status.id == rejoin.former_cluster() => former = Some(address.clone()),
            Ok(_) if is_recovered_cluster(connector, address, rejoin).await => {
                recovered = Some(address.clone())
            }
            Ok(status) => {
                errors.push(format!("{address}: it belongs to cluster {} ({})", status.name, status.id))
            }
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    recovered.or(former).ok_or_else(|| errors.join("; "))
}

async fn status_with_leader(connector: &Connector, address: &str) -> Result<v1::ClusterStatusReply, String> {
    let mut client =
        FleetClient::new(connector.channel(address).map_err(|_| "invalid address: expected host:port")?);
    let status =
        tokio::time::timeout(STATUS_TIMEOUT, client.cluster_status(v1::ClusterStatusRequest::default()))
            .await;
    let status = status.map_err(|_| "timed out")?.map_err(|status| status.message().to_owned())?.into_inner();
    if status.leader == 0 { Err("it has no leader".to_owned()) } else { Ok(status) }
}

/// Whether the node at `address` belongs to a successor of the cluster that this node is trying to rejoin, that is, a
/// new cluster created from it by disaster recovery.
async fn is_recovered_cluster(connector: &Connector, address: &str, rejoin: &Rejoin) -> bool {
    let Ok(channel) = connector.channel(address) else { return false };
    let envelope =
        v1::Envelope { cluster_id: rejoin.cluster.clone(), from: rejoin.node, to: peer::ANY_NODE.0 };
    let request = v1::RecallRequest { envelope: Some(envelope), ..v1::RecallRequest::default() };
    let reply = tokio::time::timeout(CALL_TIMEOUT, PeerClient::new(channel).recall(request)).await;
    matches!(reply, Ok(Ok(reply)) if reply.get_ref().successor.is_some())
}

/// Whether any of `addresses` is a member of this node's cluster that reports a leader.
///
/// A node must check this before it gives up its Raft store to rejoin the cluster. Without a leader it could not be
/// readmitted, and its store, even if damaged, may be the best remaining copy of the cluster state.
pub async fn has_live_cluster(connector: &Connector, identity: &Identity, addresses: &[String]) -> bool {
    let statuses = join_all(addresses.iter().map(|address| status_with_leader(connector, address))).await;
    statuses
        .into_iter()
        .flatten()
        .any(|status| status.id == identity.cluster.0 && status.health() != ClusterHealth::NoQuorum)
}

/// Periodically checks that this node's state is consistent with the cluster's. Stops the node if it was removed from
/// the cluster, and triggers a rejoin if its Raft store must be archived and replaced.
pub async fn watch_consistency(
    replica: Arc<Replica>,
    membership: MembershipHandle,
    removed: CancellationToken,
) -> anyhow::Result<()> {
    let transport = consistency::poll::GrpcTransport { replica: &replica, seeds: &membership.config.join };
    let mut fleet = replica.fleet.clone();
    // The predicate runs under the channel's read lock, and would deadlock with a writer if it called `Replica::fleet`.
    let me = replica.me();
    let is_removed = |fleet: &Arc<Fleet>| {
        fleet.members.get(&me).is_some_and(|member| member.availability == Availability::Left)
    };
    let has_left = async { fleet.wait_for(is_removed).await.map(drop) };
    // Cancel-safe: either branch ends the membership, so the other future can be dropped.
    let action = tokio::select! {
        left = has_left => left.map(|()| consistency::Action::Removed)?,
        action = consistency::watch(&replica, &transport) => action,
    };
    match action {
        consistency::Action::Rejoin(destination) => {
            membership
                .requests
                .send(MembershipRequest::Rejoin { destination })
                .await
                .ok()
                .context("the node stopped")?;
        }
        consistency::Action::Removed => removed.cancel(),
        consistency::Action::Duplicate => anyhow::bail!(replica.duplicate_identity_error()),
        consistency::Action::None
        | consistency::Action::Resume { .. }
        | consistency::Action::StepDown { .. } => {}
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{Availability, Change, ClusterId, StoreOptions};

    use super::*;
    use crate::{
        raft::consistency::Destination,
        testing::{TestLog, member},
    };

    fn identity(node: u64) -> Identity {
        Identity {
            cluster: ClusterId("c".to_owned()),
            cluster_name: "fra".to_owned(),
            node: NodeId(node),
            node_name: "n3".to_owned(),
        }
    }

    async fn create(dir: &Path, node: u64) {
        let status = Store::create(dir, &identity(node), StoreOptions::default()).await.unwrap().status;
        status.closed().await;
    }

    #[tokio::test]
    async fn a_rejoin_resumes_after_a_crash_at_any_step() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(Rejoin::read(dir).unwrap(), None);
        create(dir, 3).await;
        let destination =
            Destination { has_diverged: true, ..Destination::own_cluster(&identity(3), Vec::new()) };
        let rejoin = Rejoin::begin(dir, &identity(3), destination).unwrap();
        assert_eq!(Rejoin::read(dir).unwrap().as_ref(), Some(&rejoin));
        for _ in 0..2 {
            assert_eq!(rejoin.set_store_aside(dir).unwrap(), None);
            assert_eq!(rejoin.to_pb(dir).unwrap().diverged_store.as_deref(), Some("lost-1"));
        }
        create(dir, 9).await;
        assert_eq!(rejoin.set_store_aside(dir).unwrap(), Some(identity(9)));
        assert_eq!(Rejoin::read(dir).unwrap(), None);
    }

    #[test]
    fn a_node_replaces_only_its_own_id() {
        let mut log = TestLog::new();
        log.apply(Change::AddMember { member: member("n2") }).unwrap();
        let n2 = NodeId(log.fleet.index);
        let rejoining = v1::Rejoining { former: n2.0, diverged_store: None };
        assert_eq!(replaced_id(&log.fleet, "n2", None, Some(&rejoining)), Some(n2));
        for (former, store, expected) in [(99, None, false), (99, Some("lost-1"), true), (n2.0, None, true)] {
            let rejoining = v1::Rejoining { former, diverged_store: store.map(str::to_owned) };
            assert_eq!(crate::cluster::admission::is_provisional(&log.fleet, n2, &rejoining), expected);
        }
        // A new machine that only has the same name.
        assert_eq!(replaced_id(&log.fleet, "n2", None, None), None);
        // The node was removed, and another machine has its name now.
        log.apply(Change::SetAvailability { node: n2, availability: Availability::Left }).unwrap();
        log.apply(Change::AddMember { member: member("n2") }).unwrap();
        assert_eq!(replaced_id(&log.fleet, "n2", None, Some(&rejoining)), None);
    }
}
