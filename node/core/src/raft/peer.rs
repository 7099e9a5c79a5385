//! Connections between members: an address book, and a few gRPC channels to each peer.
//!
//! A member's address can change. The address book prefers the one that the member last announced, then the one in the
//! replicated state, then the one in openraft's membership.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, atomic::AtomicU64},
};

use flotilla_api::v1::{self, peer_client::PeerClient};
use flotilla_raft_store::{ClusterId, Fleet, NodeId, types::TypeConfig};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::{
    raft::{consistency::log_check::AckedIndexes, convert},
    security::TlsMode,
};

pub mod channel;
mod connector;
pub mod entries;
pub(crate) mod network;
pub use network::backoff;
mod responses;

use channel::PeerChannel;
pub use connector::Connector;
pub use responses::PendingAppends;

/// Maximum size of a message between nodes. The largest is a node's first status report to a leader, which lists every
/// upstream target of every app.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// A wildcard node id, used as the recipient of a peer message that any node at the destination address may accept.
pub const ANY_NODE: NodeId = NodeId(0);
/// How many heartbeat intervals with a leader an announced address outlasts. A node that still has the address gets it
/// committed by then.
const ANNOUNCEMENT_HEARTBEATS: u32 = 20;

/// This node's connections to the other members of the Raft cluster.
pub struct Peers {
    pub cluster: ClusterId,
    pub me: NodeId,
    pub connector: Connector,
    fleet: watch::Receiver<Arc<Fleet>>,
    state: Mutex<AddressBook>,
    /// The Raft term in which the leader transferred leadership to this node; 0 if there has been no such transfer.
    pub transfer_term: AtomicU64,
    pub acknowledged: AckedIndexes,
    pub pending_appends: Arc<PendingAppends>,
    entry_encoder: entries::EntryEncoder,
}

#[derive(Default)]
struct AddressBook {
    /// Network addresses that cluster members have announced for themselves, but that are not in the Raft-replicated
    /// state yet, each with the heartbeat intervals that it has left.
    announced: BTreeMap<NodeId, (String, u32)>,
    /// The gRPC channels to each node, with the address and TLS mode that they were created for. A channel is recreated
    /// when either changes, for example when mTLS is enabled.
    channels: BTreeMap<(NodeId, PeerChannel), (String, TlsMode, Channel)>,
}

impl Peers {
    pub fn new(
        cluster: ClusterId,
        me: NodeId,
        fleet: watch::Receiver<Arc<Fleet>>,
        connector: Connector,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            me,
            connector,
            fleet,
            state: Mutex::default(),
            transfer_term: AtomicU64::default(),
            acknowledged: AckedIndexes::default(),
            entry_encoder: entries::EntryEncoder::default(),
            pending_appends: Arc::default(),
        })
    }

    /// Records the new network address that the Raft peer `node` has announced. It is used immediately, before the
    /// address change is committed to the Raft log: otherwise a cluster in which every address has changed could never
    /// elect a leader to commit it.
    pub fn set_announced_address(&self, node: NodeId, address: String) {
        let mut book = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        book.announced.insert(node, (address, ANNOUNCEMENT_HEARTBEATS));
    }

    /// Counts a heartbeat interval in which the cluster could have committed the announced addresses.
    pub(super) fn age_announcements(&self) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).announced.retain(|_, (_, left)| {
            *left -= 1;
            *left > 0
        });
    }

    /// Returns a channel to `node`, which connects on first use and reconnects as needed.
    pub fn channel(&self, node: NodeId, kind: PeerChannel) -> Result<Channel, NoAddress> {
        self.channel_or(node, kind, None)
    }

    /// Returns a gRPC channel to the cluster member `node`, using the address `fallback` if no address of that member
    /// is known.
    pub(crate) fn channel_or(
        &self,
        node: NodeId,
        kind: PeerChannel,
        fallback: Option<&str>,
    ) -> Result<Channel, NoAddress> {
        let committed = self.fleet.borrow().members.get(&node).map(|member| member.cluster_address.clone());
        let mut book = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        book.announced.retain(|other, (address, _)| *other != node || committed.as_ref() != Some(&*address));
        let announced = book.announced.get(&node).map(|(address, _)| address.clone());
        let address = announced.or(committed).or_else(|| fallback.map(str::to_owned));
        let address = address.ok_or(NoAddress { node })?;
        let mode = self.connector.credentials.client_tls().mode();
        match book.channels.get(&(node, kind)) {
            Some((cached_address, cached_mode, channel))
                if *cached_address == address && *cached_mode == mode =>
            {
                Ok(channel.clone())
            }
            Some(_) | None => {
                let channel = self.connector.channel(&address).map_err(|_| NoAddress { node })?;
                book.channels.insert((node, kind), (address, mode, channel.clone()));
                Ok(channel)
            }
        }
    }

    pub fn client(&self, node: NodeId) -> Result<PeerClient<Channel>, NoAddress> {
        self.client_on(node, PeerChannel::Control)
    }

    pub fn client_on(&self, node: NodeId, kind: PeerChannel) -> Result<PeerClient<Channel>, NoAddress> {
        Ok(peer_client(self.channel(node, kind)?))
    }

    /// Converts an AppendEntries request for the member `to`.
    pub fn append_request(
        &self,
        to: NodeId,
        rpc: &AppendEntriesRequest<TypeConfig>,
    ) -> v1::AppendEntriesRequest {
        let entries = rpc.entries.iter().map(|entry| self.entry_encoder.encode(entry)).collect();
        v1::AppendEntriesRequest { entries, ..self.heartbeat_request(to, rpc) }
    }

    /// The same without its entries.
    fn heartbeat_request(
        &self,
        to: NodeId,
        rpc: &AppendEntriesRequest<TypeConfig>,
    ) -> v1::AppendEntriesRequest {
        v1::AppendEntriesRequest {
            envelope: self.envelope(to),
            vote: Some(convert::vote_to_pb(&rpc.vote)),
            prev_log_id: rpc.prev_log_id.as_ref().map(convert::log_id_to_pb),
            entries: Vec::new(),
            leader_commit: rpc.leader_commit.as_ref().map(convert::log_id_to_pb),
        }
    }

    pub fn envelope(&self, to: NodeId) -> Option<v1::Envelope> {
        Some(v1::Envelope { cluster_id: self.cluster.0.clone(), from: self.me.0, to: to.0 })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("no known address for node {node}")]
pub struct NoAddress {
    node: NodeId,
}

fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_announced_address_that_no_leader_commits_expires() {
        let (node, member) = (NodeId(2), crate::testing::member("n2"));
        let committed = member.cluster_address.clone();
        let mut fleet = Fleet::default();
        fleet.members.insert(node, Arc::new(member));
        let fleet = watch::channel(Arc::new(fleet)).1;
        let peers = Peers::new(ClusterId::default(), NodeId(1), fleet, Connector::default());
        let dialed = || {
            drop(peers.channel(node, PeerChannel::Control).unwrap());
            peers.state.lock().unwrap().channels[&(node, PeerChannel::Control)].0.clone()
        };
        peers.set_announced_address(node, "moved.invalid:7400".to_owned());
        for _ in 0..ANNOUNCEMENT_HEARTBEATS {
            assert_eq!(dialed(), "moved.invalid:7400");
            peers.age_announcements();
        }
        assert_eq!(dialed(), committed);
    }
}
