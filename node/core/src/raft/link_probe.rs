//! Tests whether the leader's links pass large packets both ways. With a wrong MTU, heartbeats and reports arrive, while a change
//! that a follower forwards does not. It then never becomes an entry whose loss the leader could notice.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::PingRequest;
use flotilla_raft_store::NodeId;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::Code;

use super::{liveness::STUCK_AFTER, peer::channel::PeerChannel, replica::Replica};

pub(super) const INTERVAL: Duration = Duration::from_secs(2);
/// More than an Ethernet frame holds.
const PADDING_BYTES: usize = 2_000;
/// A lost packet blocks its connection, which must not be that of the heartbeats.
const CHANNEL: PeerChannel = PeerChannel::Watch(u8::MAX);

pub async fn run(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut probes = JoinSet::new();
    loop {
        sleep(INTERVAL).await;
        while probes.try_join_next().is_some() {}
        let fleet = replica.fleet();
        let nodes = fleet.current_members().map(|(node, _)| node).filter(|_| replica.leader_term().is_some());
        for node in nodes.filter(|node| *node != replica.me() && replica.liveness.is_live(*node)) {
            probes.spawn(timeout(STUCK_AFTER, probe(replica.clone(), node)));
        }
    }
}

async fn probe(replica: Arc<Replica>, node: NodeId) -> Option<()> {
    let peers = &replica.peers;
    let request = PingRequest { envelope: peers.envelope(node), padding: vec![0; PADDING_BYTES] };
    let mut client = peers.client_on(node, CHANNEL).ok()?;
    peers.pending_appends.record_probe(node);
    // A member that lacks the call has been reached too.
    let is_reached =
        client.ping(request).await.err().is_none_or(|status| status.code() == Code::Unimplemented);
    is_reached.then(|| peers.pending_appends.clear_probe(node))
}
