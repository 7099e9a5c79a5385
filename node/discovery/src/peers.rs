//! Lets a node that has started without its registry take the endpoints from another node. Its stored addresses may
//! have gone to other apps while it was stopped. The query needs no leader.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1;
use flotilla_node_core::raft::peer::{Connector, Peers, channel::PeerChannel};
use flotilla_proxy::DiscoveredEndpoint;
use flotilla_raft_store::{LastKnownGood, NodeId};
use futures_util::{Stream, StreamExt as _, stream::FuturesUnordered};
use tokio::{sync::watch, time::sleep};
use tonic::Status;

use crate::Transport;

/// How many nodes are queried at once. Each retry of the source chooses others.
const PEERS_MAX: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The endpoints that this node offers to the other members, and its connections for querying theirs.
#[derive(Default)]
pub struct EndpointExchange {
    /// The current answers of this node's sources.
    confirmed: Mutex<BTreeMap<WatcherKey, Vec<DiscoveredEndpoint>>>,
    /// `None` until the node serves a cluster's state.
    cluster: Mutex<Option<Cluster>>,
}

/// A target, its transport, and a number that tells its watchers apart.
type WatcherKey = (String, Transport, u64);

struct Cluster {
    served: watch::Receiver<LastKnownGood>,
    connector: Connector,
    /// With the log index of the state that their addresses are from.
    channels: Option<(u64, Arc<Peers>)>,
}

impl EndpointExchange {
    /// Makes the members of the served state the nodes to query.
    pub fn connect(&self, served: watch::Receiver<LastKnownGood>, connector: Connector) {
        *lock(&self.cluster) = Some(Cluster { served, connector, channels: None });
    }

    /// Handles the query of another node. Fails unless this node has a current answer for the target.
    pub fn handle_query(&self, request: v1::GetEndpointsRequest) -> Result<v1::GetEndpointsReply, Status> {
        let transport = if request.udp { Transport::Udp } else { Transport::Tcp };
        let watchers = (request.target.clone(), transport, 0)..=(request.target, transport, u64::MAX);
        let found = lock(&self.confirmed).range(watchers).next().map(|(_, found)| found.clone());
        let found = found.ok_or_else(|| Status::not_found("no current endpoints for this target"))?;
        Ok(v1::GetEndpointsReply { endpoints: found.into_iter().map(to_pb).collect() })
    }
}

impl Cluster {
    fn choose_peers(&mut self) -> (Arc<Peers>, Vec<NodeId>) {
        let LastKnownGood { identity, fleet } = self.served.borrow().clone();
        let mut nodes = Vec::from_iter(fleet.current_members().map(|(node, _)| node));
        nodes.retain(|node| *node != identity.node);
        nodes.sort_by_cached_key(|_| rand::random::<u32>());
        nodes.truncate(PEERS_MAX);
        self.channels.take_if(|(index, peers)| (*index, peers.me) != (fleet.index, identity.node));
        let (_, peers) = self.channels.get_or_insert_with(|| {
            let (_, members) = watch::channel(fleet.clone());
            (fleet.index, Peers::new(identity.cluster, identity.node, members, self.connector.clone()))
        });
        (peers.clone(), nodes)
    }
}

/// One watcher's entry among the answers that other nodes can query.
pub(crate) struct SharedAnswer {
    exchange: Arc<EndpointExchange>,
    key: WatcherKey,
}

impl SharedAnswer {
    pub(crate) fn new(exchange: Arc<EndpointExchange>, target: String, transport: Transport) -> Self {
        Self { exchange, key: (target, transport, rand::random()) }
    }

    /// `None` = the source has not confirmed the endpoints in use.
    pub(crate) fn set(&self, found: Option<Vec<DiscoveredEndpoint>>) {
        let mut confirmed = lock(&self.exchange.confirmed);
        match found {
            Some(found) => confirmed.insert(self.key.clone(), found),
            None => confirmed.remove(&self.key),
        };
    }

    /// Returns the endpoints according to the other nodes.
    pub(crate) async fn fetch(&self) -> Option<Vec<DiscoveredEndpoint>> {
        let (peers, nodes) = lock(&self.exchange.cluster).as_mut()?.choose_peers();
        let queries: FuturesUnordered<_> =
            nodes.into_iter().map(|node| self.fetch_from(&peers, node)).collect();
        choose_answer(queries.take_until(sleep(TIMEOUT)).filter_map(std::future::ready)).await
    }

    async fn fetch_from(&self, peers: &Peers, node: NodeId) -> Option<Vec<DiscoveredEndpoint>> {
        let mut client = peers.client_on(node, PeerChannel::Forwarded).ok()?;
        from_pb(client.get_endpoints(self.query(peers.envelope(node))).await.ok()?.into_inner())
    }

    fn query(&self, envelope: Option<v1::Envelope>) -> v1::GetEndpointsRequest {
        let (target, transport, _) = &self.key;
        v1::GetEndpointsRequest { envelope, target: target.clone(), udp: *transport == Transport::Udp }
    }
}

impl Drop for SharedAnswer {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// Returns the first answer with endpoints. An empty one needs a second, because it may be due to its node's own token or
/// DNS.
async fn choose_answer(
    answers: impl Stream<Item = Vec<DiscoveredEndpoint>>,
) -> Option<Vec<DiscoveredEndpoint>> {
    let (mut answers, mut empty) = (pin!(answers), 0);
    while let Some(found) = answers.next().await {
        if !found.is_empty() {
            return Some(found);
        }
        empty += 1;
    }
    (empty > 1).then(Vec::new)
}

fn to_pb(endpoint: DiscoveredEndpoint) -> v1::DiscoveredEndpoint {
    v1::DiscoveredEndpoint {
        address: endpoint.address.to_string(),
        weight: endpoint.weight.into(),
        zone: endpoint.zone,
        terminating: endpoint.is_terminating,
        host: endpoint.host,
    }
}

/// Returns `None` if any endpoint is invalid.
fn from_pb(reply: v1::GetEndpointsReply) -> Option<Vec<DiscoveredEndpoint>> {
    let convert = |v1::DiscoveredEndpoint { address, weight, zone, terminating, host }| {
        let mut one = DiscoveredEndpoint::new(address.parse().ok()?);
        (one.weight, one.zone, one.is_terminating, one.host) =
            (weight.try_into().ok()?, zone, terminating, host);
        Some(one)
    };
    reply.endpoints.into_iter().map(convert).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_peer_without_endpoints_does_not_remove_them() {
        let one = DiscoveredEndpoint::new(([10, 0, 0, 1], 80).into());
        for (counts, expected) in
            [(&[][..], None), (&[0], None), (&[0, 0], Some(0)), (&[0, 0, 2, 1], Some(2))]
        {
            let answers = futures_util::stream::iter(counts.iter().map(|count| vec![one.clone(); *count]));
            assert_eq!(choose_answer(answers).await.map(|found| found.len()), expected, "{counts:?}");
        }
    }

    #[test]
    fn a_peer_gets_only_a_confirmed_answer_for_its_target_and_transport_even_if_it_is_empty() {
        let exchange = Arc::<EndpointExchange>::default();
        let peer = SharedAnswer::new(exchange.clone(), "a".to_owned(), Transport::Tcp);
        let fetch = |target: &str, transport| {
            let own = SharedAnswer::new(Arc::default(), target.to_owned(), transport);
            from_pb(exchange.handle_query(own.query(None)).ok()?)
        };
        let mut one = DiscoveredEndpoint::new(([10, 0, 0, 1], 80).into());
        (one.weight, one.zone, one.is_terminating, one.host) = (3, Some("z".into()), true, Some("h".into()));
        for found in [Some(Vec::new()), None, Some(vec![one; 1_000])] {
            peer.set(found.clone());
            assert_eq!(fetch("a", Transport::Tcp), found);
            assert_eq!((fetch("b", Transport::Tcp), fetch("a", Transport::Udp)), (None, None));
        }
        drop(peer);
        assert_eq!(fetch("a", Transport::Tcp), None);
    }
}
