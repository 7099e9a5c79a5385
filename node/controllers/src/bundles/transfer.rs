//! Moves bundles: from a client to the leader, and from node to node.

use std::{io, sync::Arc, time::Duration};

use flotilla_api::v1::{BundleRequest, ReplicateReply, peer_bundles_client::PeerBundlesClient};
use flotilla_raft_store::{Member, NodeId};
use flotilla_spec::BundleId;
use futures_util::{
    Stream, StreamExt as _,
    stream::{self, BoxStream, FuturesUnordered},
};
use rand::seq::SliceRandom as _;
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tonic::Status;
use tracing::debug;

use super::Bundles;
use crate::raft::{peer::channel::PeerChannel, replica::Replica};

const PART_BYTES: u64 = 1 << 20;
/// A peer verifies a file before it sends any of it, and that may have gigabytes.
const PART_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Bundles leave this much of the disk to the Raft log, which refuses changes below half of it.
const RESERVED_BYTES: u64 = 128 << 20;

type Parts = BoxStream<'static, Result<Vec<u8>, Status>>;

impl Bundles {
    /// Stores a part, and returns how much of the bundle the node has. Refuses at once what the disk could not finish.
    pub async fn append(
        &self,
        replica: &Arc<Replica>,
        id: BundleId,
        offset: u64,
        data: Vec<u8>,
    ) -> io::Result<u64> {
        self.ledger().hold(id, Instant::now());
        if offset == 0 {
            self.requested.notify_one();
        }
        let (slot, replica) = (self.store.slot(id), replica.clone());
        let append = move || match (id.size - slot.stored(), replica.store.free_bytes()) {
            (missing @ 1.., Ok(free)) if free < missing + RESERVED_BYTES => Err(io::Error::other(format!(
                "the disk needs {} MiB more free space",
                (missing + RESERVED_BYTES - free).div_ceil(1 << 20)
            ))),
            _ => slot.append(offset, &data),
        };
        spawn_blocking(append).await?
    }

    /// Returns the node's copy from `offset` on, as far as it is intact.
    pub fn read(&self, id: BundleId, offset: u64) -> impl Stream<Item = Result<Vec<u8>, Status>> + use<> {
        let slot = self.store.slot(id);
        stream::try_unfold(offset, move |offset| {
            let slot = slot.clone();
            let read = move || {
                let mut part =
                    vec![0; usize::try_from(PART_BYTES.min(id.size.saturating_sub(offset))).unwrap_or(0)];
                slot.open()?.read_at(&mut part, offset)?;
                Ok((offset < id.size).then_some((part, offset + PART_BYTES)))
            };
            async move {
                let part: io::Result<_> =
                    spawn_blocking(read).await.unwrap_or_else(|panic| Err(panic.into()));
                part.map_err(|error| Status::data_loss(format!("bundle {id}: {error}")))
            }
        })
    }

    /// Returns a bundle from this node's copy, and from other nodes where that is missing or damaged.
    pub fn read_anywhere(&self, replica: Arc<Replica>, id: BundleId) -> Parts {
        let sources = (0, self.read(id, 0).boxed(), peers(&replica).into_iter(), replica);
        let parts = stream::try_unfold(sources, move |(offset, mut parts, mut peers, replica)| async move {
            if offset >= id.size {
                return Ok(None);
            }
            loop {
                if let Some(Ok(data)) = parts.next().await {
                    let offset = offset + data.len() as u64;
                    return Ok(Some((data, (offset, parts, peers, replica))));
                }
                let (node, member) = peers
                    .next()
                    .ok_or_else(|| Status::data_loss(format!("no node has an intact copy of {id}")))?;
                let next = read_from(&replica, (node, &member.cluster_address), id, offset).await;
                parts = next.unwrap_or_else(|_| stream::empty().boxed());
            }
        });
        parts.boxed()
    }

    /// Whether any node has a whole copy without known damage.
    pub async fn is_available(&self, replica: &Replica, id: BundleId) -> bool {
        if self.request(id).await.stored == id.size {
            return true;
        }
        let mut replies = FuturesUnordered::from_iter(
            peers(replica).into_iter().map(|(node, _)| self.ask(replica, node, id)),
        );
        while let Some((_, reply)) = replies.next().await {
            if reply.is_some_and(|reply| reply.stored == id.size) {
                return true;
            }
        }
        false
    }

    async fn ask(&self, replica: &Replica, node: NodeId, id: BundleId) -> (NodeId, Option<ReplicateReply>) {
        let reply = async {
            if node == replica.me() {
                return Some(self.request(id).await);
            }
            let mut client =
                PeerBundlesClient::new(replica.peers.channel(node, PeerChannel::Forwarded).ok()?);
            Some(client.replicate(request(replica, node, id, 0)).await.ok()?.into_inner())
        };
        (node, timeout(CALL_TIMEOUT, reply).await.ok().flatten())
    }

    /// Has this node fetch a bundle, and returns how far it is.
    pub async fn request(&self, id: BundleId) -> ReplicateReply {
        let error = self.ledger().request(id, Instant::now()).unwrap_or_default();
        let slot = self.store.slot(id);
        // A copy that cannot be opened is set aside.
        let stored =
            spawn_blocking(move || slot.check().map_or_else(|_| slot.stored().min(id.size - 1), |_| id.size));
        let stored = stored.await.unwrap_or_default();
        if stored < id.size {
            self.requested.notify_one();
        }
        ReplicateReply { stored, error }
    }

    /// Has the voters fetch a bundle, and returns how many bytes a majority has. Fails with the errors of their disks if
    /// those prevent a majority.
    pub async fn replicate(&self, replica: &Replica, id: BundleId) -> Result<u64, String> {
        let voters =
            Vec::from_iter(replica.raft.metrics().borrow().membership_config.membership().voter_ids());
        let mut replies = FuturesUnordered::from_iter(voters.iter().map(|node| self.ask(replica, *node, id)));
        let (majority, mut stored, mut errors) = (voters.len() / 2 + 1, Vec::new(), Vec::new());
        while let Some((node, reply)) = replies.next().await {
            match reply {
                Some(reply) if reply.error.is_empty() => stored.push(reply.stored),
                Some(reply) => errors.push(format!("{}: {}", replica.fleet().node_name(node), reply.error)),
                None => {}
            }
            if stored.iter().filter(|bytes| **bytes == id.size).count() >= majority {
                break;
            }
        }
        stored.sort_unstable_by(|one, other| other.cmp(one));
        match stored.get(majority - 1) {
            None if !errors.is_empty() => Err(errors.join("; ")),
            bytes => Ok(bytes.copied().unwrap_or_default()),
        }
    }

    /// Whether `leaving` has a bundle that a majority of the `others` lack. They then fetch it.
    pub async fn depends_on(
        &self,
        replica: &Replica,
        id: BundleId,
        leaving: NodeId,
        others: &[NodeId],
    ) -> bool {
        let is_whole = |(_, reply): (_, Option<ReplicateReply>)| reply.is_some_and(|it| it.stored == id.size);
        let mut replies = FuturesUnordered::from_iter(others.iter().map(|node| self.ask(replica, *node, id)));
        let mut copies = 0;
        while let Some(reply) = replies.next().await {
            copies += usize::from(is_whole(reply));
            if copies > others.len() / 2 {
                return false;
            }
        }
        is_whole(self.ask(replica, leaving, id).await)
    }

    /// Completes this node's copy from the other members, each continuing where the last has failed.
    pub(super) async fn fetch(&self, replica: &Arc<Replica>, id: BundleId) -> io::Result<()> {
        for (node, member) in peers(replica) {
            match self.fetch_from(replica, (node, &member.cluster_address), id).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => {
                    debug!(bundle = %id, node = member.name, error = format!("{error:#}"), "failed to fetch a bundle")
                }
                Err(error) => {
                    self.ledger().set_disk_error(id, error.to_string(), Instant::now());
                    return Err(error);
                }
            }
        }
        Err(io::Error::other(
            "no reachable node has an intact one, so apply its directory again or restore a backup",
        ))
    }

    /// The outer error is one of this node's disk.
    async fn fetch_from(
        &self,
        replica: &Arc<Replica>,
        (node, address): (NodeId, &str),
        id: BundleId,
    ) -> io::Result<anyhow::Result<()>> {
        let mut stored = self.append(replica, id, 0, Vec::new()).await?;
        let (mut parts, mut offset) = match read_from(replica, (node, address), id, stored).await {
            Ok(parts) => (parts, stored),
            Err(error) => return Ok(Err(error.into())),
        };
        while stored < id.size {
            let data = match parts.next().await {
                Some(Ok(data)) => data,
                ended => return Ok(Err(anyhow::anyhow!("the transfer has ended early: {ended:?}"))),
            };
            let length = data.len() as u64;
            stored = match self.append(replica, id, offset, data).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(Err(error.into())),
                stored => stored?,
            };
            offset += length;
        }
        Ok(Ok(()))
    }
}

/// Returns the other members, those first that are most likely to have a new bundle.
fn peers(replica: &Replica) -> Vec<(NodeId, Member)> {
    let fleet = replica.fleet();
    let others = fleet.current_members().filter(|(node, _)| *node != replica.me());
    let mut peers = Vec::from_iter(others.map(|(node, member)| (node, Member::clone(member))));
    peers.shuffle(&mut rand::rng());
    peers.sort_by_key(|(node, _)| (fleet.absences.contains_key(node), Some(*node) != replica.leader()));
    peers
}

async fn read_from(
    replica: &Replica,
    (node, address): (NodeId, &str),
    id: BundleId,
    offset: u64,
) -> Result<Parts, Status> {
    let late = |_| Status::deadline_exceeded("the node does not respond");
    // On a connection of its own, it delays no log entry.
    let channel =
        replica.peers.connector.channel(address).map_err(|error| Status::unavailable(error.to_string()))?;
    let opened =
        timeout(CALL_TIMEOUT, PeerBundlesClient::new(channel).read(request(replica, node, id, offset))).await;
    let parts = stream::try_unfold(opened.map_err(late)??.into_inner(), move |mut parts| async move {
        let part = timeout(PART_TIMEOUT, parts.message()).await.map_err(late)??;
        Ok(part.map(|part| (part.data, parts)))
    });
    Ok(parts.boxed())
}

fn request(replica: &Replica, to: NodeId, id: BundleId, offset: u64) -> BundleRequest {
    BundleRequest { envelope: replica.peers.envelope(to), bundle: id.to_string(), offset }
}
