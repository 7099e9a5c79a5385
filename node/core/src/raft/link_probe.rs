//! Tests whether the leader's links pass large packets both ways. With a wrong MTU, heartbeats and reports arrive, while a change
//! that a follower forwards does not. It then never becomes an entry whose loss the leader could notice.

use std::{sync::Arc, time::Duration};

use flotilla_api::v1::CanvassRequest;
use flotilla_raft_store::NodeId;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{
    Request, Response,
    metadata::{MetadataMap, MetadataValue},
};

use super::{liveness::STUCK_AFTER, peer::channel::PeerChannel, replica::Replica};

pub(super) const INTERVAL: Duration = Duration::from_secs(2);
const PADDING_KEY: &str = "flotilla-padding";
/// More than an Ethernet frame holds. HPACK does not compress this letter (RFC 7541 Appendix B).
const PADDING: [u8; 2_000] = [b'X'; 2_000];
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

/// Makes the response to a probe as large as its request.
pub fn respond<T>(request: &MetadataMap, reply: T) -> Response<T> {
    let mut response = Response::new(reply);
    if request.contains_key(PADDING_KEY) {
        pad(response.metadata_mut());
    }
    response
}

fn pad(metadata: &mut MetadataMap) {
    let mut padding = MetadataValue::try_from(&PADDING[..]).expect("letters are valid in a header");
    // Keeps it out of HPACK's table.
    padding.set_sensitive(true);
    metadata.insert(PADDING_KEY, padding);
}

/// Sends a pre-vote request, because that has no effect.
async fn probe(replica: Arc<Replica>, node: NodeId) -> Option<()> {
    let peers = &replica.peers;
    let mut request = Request::new(CanvassRequest { envelope: peers.envelope(node), last_log_id: None });
    pad(request.metadata_mut());
    let mut client = peers.client_on(node, CHANNEL).ok()?;
    peers.pending_appends.record_probe(node);
    client.canvass(request).await.ok()?;
    peers.pending_appends.clear_probe(node);
    Some(())
}
