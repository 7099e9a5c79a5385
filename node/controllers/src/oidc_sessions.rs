//! Extends the proxy's OpenID Connect sessions to the whole fleet, without involving the Raft leader.
//!
//! Logouts are replicated between nodes in the same way as client bans. Before a node refreshes a session's tokens, it
//! acquires a lease from each of a few nodes that are chosen by hashing the session. All nodes acquire these leases in
//! the same order and skip unreachable nodes, so two nodes refresh the same session only if none of the chosen nodes is
//! reachable from both.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1::{self, RestrictionDetails, peer_oidc_client::PeerOidcClient};
use flotilla_oidc::{Claim, ClusterRequest, Digest, RefreshOutcome, RefreshTable, Revocation, SessionStore};
use flotilla_raft_store::{Fleet, LastKnownGood, NodeId};
use futures_util::future::join_all;
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::{Status, transport::Channel};

use crate::{
    raft::{
        peer::{Connector, Peers, channel::PeerChannel},
        replica::Replica,
    },
    restrictions::{Restrictions, map::Key, millis},
};

/// Number of nodes from which a lease is requested before a node refreshes the tokens of an OpenID Connect session. The
/// leases keep other nodes from running the same refresh. The granting nodes also store the outcome of the refresh.
const LEASE_NODES: usize = 3;
/// Timeout for a call to another node to coordinate an OpenID Connect token refresh: either to acquire the exclusive
/// right (lease) to run the refresh, or to publish its result. A node that does not respond in time is skipped. The calls
/// to all lease holders must fit into the 3 s for which a request waits for the leases.
const CALL_TIMEOUT: Duration = Duration::from_millis(900);
/// How often a node polls for the result of an OpenID Connect token refresh that another node is performing.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum number of OpenID Connect token refreshes and logouts that a node coordinates with other nodes concurrently.
/// Further ones fail.
const TASKS_MAX: usize = 4_096;

/// Coordinates the OpenID Connect sessions of this node's proxy with the other nodes: replicates logouts, and uses
/// leases to keep several nodes from refreshing a session's tokens at once.
pub struct OidcSessions {
    /// The leases that this node has granted for OIDC token refreshes, and the outcomes of those refreshes. A lease
    /// ensures that only one node refreshes a session. Hashing assigns each session to the nodes that grant its lease,
    /// and this table holds only the sessions assigned to this node.
    leases: Mutex<RefreshTable>,
    requests: tokio::sync::Mutex<mpsc::Receiver<ClusterRequest>>,
    restrictions: Arc<Restrictions>,
}

/// The nodes from which a lease must be acquired, in this order, before an OIDC session's tokens are refreshed. The
/// lease prevents two nodes from refreshing the same session.
struct LeaseNodes {
    key: Digest,
    nodes: Vec<NodeId>,
    peers: Arc<Peers>,
}

impl OidcSessions {
    pub fn new(store: &SessionStore, restrictions: Arc<Restrictions>) -> Self {
        let requests = store.join_cluster().expect("a proxy belongs to one node");
        Self { leases: Mutex::default(), requests: requests.into(), restrictions }
    }

    /// Handles a node's request for an exclusive lease on refreshing the tokens of an OpenID Connect session. The reply
    /// grants the lease, denies it because another caller holds it, or carries the outcome if the refresh has already
    /// finished.
    pub fn handle_claim(&self, key: &[u8]) -> Result<v1::ClaimRefreshReply, Status> {
        Ok(match self.leases().claim(key_from_pb(key)?, Instant::now()) {
            Claim::Granted => v1::ClaimRefreshReply { granted: true, outcome: None },
            Claim::Busy(_) => v1::ClaimRefreshReply::default(),
            Claim::Finished(outcome) => {
                v1::ClaimRefreshReply { granted: false, outcome: Some(to_pb(outcome)) }
            }
        })
    }

    /// Records the outcome of an OpenID Connect token refresh, as reported by the node that performed it, so that other
    /// nodes can use it instead of refreshing the same session again.
    pub fn handle_publish(&self, key: &[u8], outcome: v1::RefreshOutcome) -> Result<(), Status> {
        self.leases().publish(key_from_pb(key)?, from_pb(outcome), Instant::now());
        Ok(())
    }

    /// Coordinates the token refreshes and logouts of the proxy's OpenID Connect sessions with the other nodes, until
    /// the future is dropped. `served` provides this node's last known good cluster state, which is available even
    /// without a Raft quorum.
    pub async fn run(
        self: Arc<Self>,
        connector: Connector,
        served: watch::Receiver<LastKnownGood>,
        replica: watch::Receiver<Option<Arc<Replica>>>,
    ) {
        let (mut requests, mut tasks) = (self.requests.lock().await, JoinSet::new());
        let (fleet_sender, fleet_watch) = watch::channel(served.borrow().fleet.clone());
        let mut connections = None;
        while let Some(request) = requests.recv().await {
            while tasks.try_join_next().is_some() {}
            if tasks.len() >= TASKS_MAX {
                continue;
            }
            let LastKnownGood { identity, fleet } = served.borrow().clone();
            fleet_sender.send_replace(fleet.clone());
            connections.take_if(|(known, _)| *known != identity);
            let (_, peers) = connections.get_or_insert_with(|| {
                let peers = Peers::new(
                    identity.cluster.clone(),
                    identity.node,
                    fleet_watch.clone(),
                    connector.clone(),
                );
                (identity, peers)
            });
            let holders = |key| LeaseNodes { key, nodes: lease_nodes(&fleet, key), peers: peers.clone() };
            match request {
                ClusterRequest::Claim { key, reply } => tasks.spawn(holders(key).claim(reply)),
                ClusterRequest::Publish { key, outcome, done } => {
                    let holders = holders(key);
                    tasks.spawn(async move {
                        holders.publish(&holders.nodes, outcome).await;
                        let _cancelled = done.send(());
                    })
                }
                ClusterRequest::Revoke { revocation, done } => tasks.spawn(revoke(
                    self.restrictions.clone(),
                    replica.clone(),
                    fleet.clone(),
                    peers.clone(),
                    revocation,
                    done,
                )),
            };
        }
    }

    fn leases(&self) -> MutexGuard<'_, RefreshTable> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LeaseNodes {
    /// Acquires the lease that allows only one node to refresh an OIDC session's tokens, by requesting it from each
    /// node in this list in turn. Sends `None` on `reply` once all nodes have granted the lease. If another node has
    /// already performed the refresh, sends the outcome of that refresh instead.
    async fn claim(self, reply: oneshot::Sender<Option<RefreshOutcome>>) {
        for (index, node) in self.nodes.iter().enumerate() {
            if let Some(outcome) = self.claim_on(*node, &reply).await {
                let _cancelled = reply.send(Some(outcome.clone()));
                return self.publish(&self.nodes[..index], outcome).await;
            }
        }
        if reply.send(None).is_err() {
            self.publish(&self.nodes, RefreshOutcome::Unavailable).await;
        }
    }

    /// Requests from `node` the exclusive right (lease) to refresh an OpenID Connect session's tokens. If another
    /// process holds the lease, waits for its refresh and returns the outcome. Returns `None` if the lease was granted
    /// or `node` is unreachable.
    async fn claim_on(
        &self,
        node: NodeId,
        caller: &oneshot::Sender<Option<RefreshOutcome>>,
    ) -> Option<RefreshOutcome> {
        while !caller.is_closed() {
            let request =
                v1::ClaimRefreshRequest { envelope: self.peers.envelope(node), key: self.key_bytes() };
            let reply = timeout(CALL_TIMEOUT, self.client(node)?.claim_refresh(request)).await.ok()?.ok()?;
            match reply.into_inner() {
                v1::ClaimRefreshReply { granted: false, outcome: None } => sleep(POLL_INTERVAL).await,
                v1::ClaimRefreshReply { outcome, .. } => return outcome.map(from_pb),
            }
        }
        Some(RefreshOutcome::Unavailable)
    }

    async fn publish(&self, nodes: &[NodeId], outcome: RefreshOutcome) {
        let outcome = Some(to_pb(outcome));
        let calls = nodes.iter().filter_map(|node| {
            let (mut client, envelope) = (self.client(*node)?, self.peers.envelope(*node));
            let request =
                v1::PublishRefreshRequest { envelope, key: self.key_bytes(), outcome: outcome.clone() };
            Some(async move { timeout(CALL_TIMEOUT, client.publish_refresh(request)).await.is_ok() })
        });
        join_all(calls).await;
    }

    /// Returns a gRPC client for `node`, one of the nodes that grant the lease (lock) for refreshing an OpenID Connect
    /// session's tokens. The client uses the network even if `node` is this node. During a binary upgrade, calls from
    /// the old process thus reach the new process.
    fn client(&self, node: NodeId) -> Option<PeerOidcClient<Channel>> {
        self.peers.channel(node, PeerChannel::Forwarded).ok().map(PeerOidcClient::new)
    }

    fn key_bytes(&self) -> Vec<u8> {
        self.key.0.to_be_bytes().into()
    }
}

/// Selects, by rendezvous hashing of `key`, the nodes from which a lease (lock) must be obtained before the tokens of
/// an OpenID Connect session are refreshed.
fn lease_nodes(fleet: &Fleet, key: Digest) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = fleet.current_members().map(|(node, _)| node).collect();
    nodes.sort_by_cached_key(|node| {
        Sha256::new_with_prefix(key.0.to_be_bytes()).chain_update(node.0.to_be_bytes()).finalize()
    });
    nodes.truncate(LEASE_NODES);
    nodes
}

/// Records an OpenID Connect logout and replicates it to the other nodes. Completion is signalled on `done`.
async fn revoke(
    restrictions: Arc<Restrictions>,
    replica: watch::Receiver<Option<Arc<Replica>>>,
    fleet: Arc<Fleet>,
    peers: Arc<Peers>,
    Revocation { key, issued_until, lifetime }: Revocation,
    mut done: oneshot::Sender<()>,
) {
    let details = Arc::new(RestrictionDetails { issued_until, ..RestrictionDetails::default() });
    restrictions
        .transact(move |transaction| transaction.write(Key::Logout(key), millis(lifetime), &details))
        .await;
    let current = replica.borrow().clone();
    if let Some(replica) = current {
        // A node that does not confirm receives the logout when it is reachable again.
        restrictions.confirm(&replica).await;
    }
    // An upgrade may also have stopped the replication in the meantime.
    if replica.borrow().is_none() {
        // Cancel-safe: nothing is resumed.
        tokio::select! {
            () = Box::pin(restrictions.hand_over(&fleet, &peers)) => {}
            () = done.closed() => {}
        }
    }
    let _cancelled = done.send(());
}

fn key_from_pb(key: &[u8]) -> Result<Digest, Status> {
    let bytes = key.try_into().map_err(|_| Status::invalid_argument("the key must have 16 bytes"))?;
    Ok(Digest(u128::from_be_bytes(bytes)))
}

fn to_pb(outcome: RefreshOutcome) -> v1::RefreshOutcome {
    match outcome {
        RefreshOutcome::Refreshed(session) => v1::RefreshOutcome { session, rejected: false },
        RefreshOutcome::Rejected => v1::RefreshOutcome { session: String::new(), rejected: true },
        RefreshOutcome::Unavailable => v1::RefreshOutcome::default(),
    }
}

fn from_pb(v1::RefreshOutcome { session, rejected }: v1::RefreshOutcome) -> RefreshOutcome {
    match (rejected, session.is_empty()) {
        (true, _) => RefreshOutcome::Rejected,
        (false, true) => RefreshOutcome::Unavailable,
        (false, false) => RefreshOutcome::Refreshed(session),
    }
}
