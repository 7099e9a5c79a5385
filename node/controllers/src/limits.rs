//! Fleet-wide rate limits and concurrency limits, whose state is exchanged between nodes without Raft.
//!
//! Each node reports its use of the limits to one node, the *aggregator*, which keeps the token buckets of the rate
//! limits and leases the permits of the concurrency limits to the nodes. It replicates the buckets to a standby node.
//! Nodes select the aggregator among those that they can reach, so each side of a network partition has its own, which
//! grants only a share of each limit if that side is a minority. `docs/rate-limiting.md` states the resulting bounds.

use std::sync::{Arc, Mutex, PoisonError};

use flotilla_api::v1::{self, peer_limits_client::PeerLimitsClient};
use flotilla_proxy::shared_limits::SharedLimits;
use flotilla_raft_store::{Identity, LastKnownGood, NodeId};
use tokio::sync::watch;

use crate::{
    error::ApiError,
    raft::peer::{Connector, MESSAGE_BYTES_MAX, Peers, channel::PeerChannel},
};

mod aggregator;
mod convert;
mod election;
pub mod membership;
pub mod message;
#[allow(unreachable_pub, reason = "the simulation exports this type")]
pub(crate) mod participant;

use membership::Membership;
use message::{Process, Request, Response};
use participant::Participant;

/// This node's state for enforcing fleet-wide rate limits and concurrency limits together with the other nodes. It
/// lives as long as the process.
pub struct FleetLimits {
    shared: Arc<SharedLimits>,
    /// This node's state for sharing fleet-wide rate and concurrency limits with the other nodes, with the cluster id
    /// and node id that it was created for; `None` until the node serves a cluster's apps.
    current: Mutex<Option<(Identity, Arc<Participant>)>>,
}

impl FleetLimits {
    pub fn new(shared: Arc<SharedLimits>) -> Self {
        Self { shared, current: Mutex::default() }
    }

    /// Exchanges this node's usage of cluster-wide rate and concurrency limits with the other nodes, until the future
    /// is dropped.
    ///
    /// Reads the last known good cluster state from the watch channel `served`, and therefore works without a Raft
    /// store. If the channel closes, as it does in the old process of a binary upgrade, the last state received stays
    /// in use.
    pub async fn run(self: Arc<Self>, connector: Connector, mut served: watch::Receiver<LastKnownGood>) {
        loop {
            let LastKnownGood { identity, fleet } = served.borrow_and_update().clone();
            let participant = self.participant_for(&identity);
            let (fleets, fleet_watch) = watch::channel(fleet);
            let peers = Peers::new(identity.cluster.clone(), identity.node, fleet_watch, connector.clone());
            let follow = async {
                let mut limited = membership::LimitedGenerations::default();
                loop {
                    let deleted = limited.update(fleets.borrow().clone());
                    deleted.iter().for_each(|app| participant.forget(app.as_str()));
                    participant.set_membership(&identity.cluster.0, Membership::of(&limited, identity.node));
                    if served.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                    let next = served.borrow_and_update().clone();
                    if next.identity != identity {
                        return;
                    }
                    fleets.send_replace(next.fleet);
                }
            };
            // Cancel-safe: when the node's identity changes, both futures are replaced.
            tokio::select! {
                () = follow => {}
                () = participant.run(|to, request| send(&peers, to, request)) => {}
            }
        }
    }

    /// Makes the other nodes select a different aggregator, the node that coordinates fleet-wide rate and concurrency
    /// limits. Called when this process is about to stop serving the cluster port. This process continues to report its
    /// own usage of the limits.
    pub fn resign(&self) {
        if let Some((_, participant)) = self.current() {
            participant.set_leaving(true);
        }
    }

    /// Handles a message about fleet-wide limits from another node.
    pub fn handle(&self, request: v1::LimitsRequest) -> Result<v1::LimitsResponse, ApiError> {
        let (me, participant) = self.current().ok_or(ApiError::Starting)?;
        let envelope =
            request.envelope.as_ref().filter(|to| to.cluster_id == me.cluster.0 && to.to == me.node.0);
        let envelope =
            envelope.ok_or_else(|| ApiError::WrongNode("it is for another cluster or node".to_owned()))?;
        let request = convert::request_from_pb(NodeId(envelope.from), request);
        Ok(convert::response_to_pb(participant.handle(request)))
    }

    /// Returns the aggregator: the node that sums all nodes' usage of fleet-wide rate and concurrency limits, and to
    /// which this node reports its usage. `None` if there are no such limits.
    pub fn aggregator(&self) -> Option<NodeId> {
        self.current()?.1.aggregator()
    }

    /// Returns the number of nodes that report their usage of fleet-wide limits to this node; 0 unless this node is the
    /// one selected to aggregate that usage.
    pub fn followers(&self) -> u32 {
        self.current().map_or(0, |(_, participant)| membership::count(participant.followers().len()))
    }

    fn current(&self) -> Option<(Identity, Arc<Participant>)> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn participant_for(&self, identity: &Identity) -> Arc<Participant> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|(known, _)| known != identity);
        let (_, participant) = current.get_or_insert_with(|| {
            let me = Process { node: identity.node, incarnation: rand::random() };
            (identity.clone(), Arc::new(Participant::new(me, self.shared.clone())))
        });
        // A failed upgrade resumes with the same state.
        participant.set_leaving(false);
        participant.clone()
    }
}

/// Sends a message about fleet-wide limits to another node; `None` if that fails.
async fn send(peers: &Peers, to: NodeId, request: Request) -> Option<Response> {
    let channel = peers.channel(to, PeerChannel::Control).ok()?;
    let mut client = PeerLimitsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    match client.exchange(convert::request_to_pb(peers.envelope(to), request)).await {
        Ok(response) => Some(convert::response_from_pb(to, response.into_inner())),
        Err(status) => {
            tracing::debug!(node = %to, error = status.message(), "failed to exchange the state of limits");
            None
        }
    }
}
