//! Lets a node that has started without its registry take the endpoints from another node. Its stored addresses may
//! have gone to other apps while it was stopped.
//!
//! Query and answer travel in the metadata of a pre-vote request, which has no effect and needs no leader. Version 0.4
//! ignores them.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use flotilla_api::v1::CanvassRequest;
use flotilla_node_core::raft::peer::{Connector, Peers, channel::PeerChannel};
use flotilla_proxy::DiscoveredEndpoint;
use flotilla_raft_store::{LastKnownGood, NodeId};
use futures_util::{Stream, StreamExt as _, stream::FuturesUnordered};
use tokio::{sync::watch, time::sleep};
use tonic::{
    Request,
    metadata::{MetadataMap, MetadataValue},
};

const METADATA_KEY: &str = "flotilla-endpoints-bin";
/// Further endpoints are left out, because HTTP/2 headers are limited to 16 KiB, in Base64.
const ANSWER_BYTES_MAX: usize = 10_000;
/// How many nodes are queried at once. Each retry of the source chooses others.
const PEERS_MAX: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The current answers of this node's sources, by target and watcher.
static CONFIRMED: Mutex<BTreeMap<(String, u64), Vec<DiscoveredEndpoint>>> = Mutex::new(BTreeMap::new());
static CLUSTER: OnceLock<(watch::Receiver<LastKnownGood>, Connector)> = OnceLock::new();
/// With the log index of the state that their addresses are from.
static CHANNELS: Mutex<Option<(u64, Arc<Peers>)>> = Mutex::new(None);

/// Address, weight, zone, whether the endpoint is terminating, and host.
type Row = (SocketAddr, u16, Option<String>, bool, Option<String>);

/// Makes the members of the served state the peers of this process.
pub fn connect(served: watch::Receiver<LastKnownGood>, connector: Connector) {
    drop(CLUSTER.set((served, connector)));
}

/// Adds the endpoints to a response, if the request names a target for which this node has a current answer.
pub fn respond(request: &MetadataMap, response: &mut MetadataMap) -> Option<()> {
    let target = String::from_utf8(request.get_bin(METADATA_KEY)?.to_bytes().ok()?.to_vec()).ok()?;
    let mut found = lock(&CONFIRMED).range((target.clone(), 0)..=(target, u64::MAX)).next()?.1.clone();
    found.sort_by_key(|one| one.is_terminating);
    let mut answer = Vec::new();
    for one in found {
        let row: Row = (one.address, one.weight, one.zone, one.is_terminating, one.host);
        let row = serde_json::to_vec(&row).ok()?;
        if answer.len() + row.len() <= ANSWER_BYTES_MAX {
            answer.extend(row);
        }
    }
    response.insert_bin(METADATA_KEY, MetadataValue::from_bytes(&answer));
    Some(())
}

/// One watcher's entry among the answers that other nodes can query.
pub(crate) struct SharedAnswer((String, u64));

impl SharedAnswer {
    pub(crate) fn new(target: String) -> Self {
        Self((target, rand::random()))
    }

    /// `None` = the source has not confirmed the endpoints in use.
    pub(crate) fn set(&self, found: Option<Vec<DiscoveredEndpoint>>) {
        match found {
            Some(found) => lock(&CONFIRMED).insert(self.0.clone(), found),
            None => lock(&CONFIRMED).remove(&self.0),
        };
    }

    /// Returns the endpoints according to the other nodes.
    pub(crate) async fn fetch(&self) -> Option<Vec<DiscoveredEndpoint>> {
        let (peers, nodes) = choose_peers()?;
        let queries: FuturesUnordered<_> =
            nodes.into_iter().map(|node| self.fetch_from(&peers, node)).collect();
        choose_answer(queries.take_until(sleep(TIMEOUT)).filter_map(std::future::ready)).await
    }

    async fn fetch_from(&self, peers: &Peers, node: NodeId) -> Option<Vec<DiscoveredEndpoint>> {
        let mut request = Request::new(CanvassRequest { envelope: peers.envelope(node), last_log_id: None });
        *request.metadata_mut() = self.query();
        let mut client = peers.client_on(node, PeerChannel::Forwarded).ok()?;
        parse_answer(client.canvass(request).await.ok()?.metadata())
    }

    fn query(&self) -> MetadataMap {
        let mut query = MetadataMap::new();
        query.insert_bin(METADATA_KEY, MetadataValue::from_bytes(self.0.0.as_bytes()));
        query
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

fn choose_peers() -> Option<(Arc<Peers>, Vec<NodeId>)> {
    let (served, connector) = CLUSTER.get()?;
    let LastKnownGood { identity, fleet } = served.borrow().clone();
    let mut nodes = Vec::from_iter(fleet.current_members().map(|(node, _)| node));
    nodes.retain(|node| *node != identity.node);
    nodes.sort_by_cached_key(|_| rand::random::<u32>());
    nodes.truncate(PEERS_MAX);
    let mut channels = lock(&CHANNELS);
    channels.take_if(|(index, peers)| (*index, peers.me) != (fleet.index, identity.node));
    let (_, peers) = channels.get_or_insert_with(|| {
        let (_, members) = watch::channel(fleet.clone());
        (fleet.index, Peers::new(identity.cluster.clone(), identity.node, members, connector.clone()))
    });
    Some((peers.clone(), nodes))
}

fn parse_answer(response: &MetadataMap) -> Option<Vec<DiscoveredEndpoint>> {
    let answer = response.get_bin(METADATA_KEY)?.to_bytes().ok()?;
    let rows = serde_json::Deserializer::from_slice(&answer).into_iter::<Row>();
    rows.map(|row| {
        let (address, weight, zone, is_terminating, host) = row.ok()?;
        let mut one = DiscoveredEndpoint::new(address);
        (one.weight, one.zone, one.is_terminating, one.host) = (weight, zone, is_terminating, host);
        Some(one)
    })
    .collect()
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
    fn a_peer_gets_only_a_confirmed_answer_even_if_it_is_empty_and_a_long_one_in_part() {
        let [own, peer, other] = ["a", "a", "b"].map(|target| SharedAnswer::new(target.to_owned()));
        let fetch = |from: &SharedAnswer| {
            let mut response = MetadataMap::new();
            respond(&from.query(), &mut response);
            parse_answer(&response)
        };
        let mut one = DiscoveredEndpoint::new(([10, 0, 0, 1], 80).into());
        (one.weight, one.zone, one.is_terminating, one.host) = (3, Some("z".into()), true, Some("h".into()));
        for found in [Some(Vec::new()), None, Some(vec![one.clone(); 2])] {
            peer.set(found.clone());
            assert_eq!((fetch(&own), fetch(&other)), (found, None));
        }
        peer.set(Some(vec![one; 1_000]));
        assert!((100..1_000).contains(&fetch(&own).unwrap().len()));
        drop(peer);
        assert_eq!(fetch(&own), None);
    }
}
