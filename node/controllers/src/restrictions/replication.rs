//! Replicates client bans, app pauses and maintenance entries to the other cluster members.
//!
//! One task per peer sends this node's own writes immediately. It also fetches the peer's version vector periodically,
//! and sends any entries that the peer lacks, regardless of which node wrote them. A node that has no entries sends
//! nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_api::v1::{
    Envelope, PushRestrictionsReply, PushRestrictionsRequest, RecallRequest, RestrictionRun,
    peer_client::PeerClient, restrictions_peer_client::RestrictionsPeerClient,
};
use flotilla_raft_store::{Fleet, Identity, Member, NodeId};
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use prost::Message as _;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::debug;

use super::{Restrictions, Transaction, map::VersionVector, upkeep::KnownApps};
use crate::{
    migration,
    raft::{
        consistency::poll::{self, RecallOutcome},
        peer::{
            ANY_NODE, Connector, Peers,
            channel::{PeerChannel, transfer_time},
        },
        replica::Replica,
    },
};

/// Maximum number of entries (client bans, paused apps and apps in maintenance mode) in one replication message between
/// nodes.
const BATCH_MAX: usize = 20_000;
/// Maximum number of replicated restrictions, such as client bans, that a starting node fetches from a peer. Active app
/// pauses and maintenance periods do not count towards this limit.
const FETCH_MAX: usize = 5_000;
/// Number of members, and of seeds, from which a starting node fetches client bans, app pauses and maintenance entries.
const FETCH_PEERS_MAX: usize = 8;
/// How long a starting node waits for a peer to send the current client bans, app pauses and maintenance entries before
/// it serves with its own saved copy.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a node in a small cluster compares its replicated client bans, app pauses and maintenance periods
/// with those of each peer, to repair differences.
const REPAIR_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum average interval between two anti-entropy rounds of a node. Each round compares the node's client bans, app
/// pauses and maintenance periods with those of one peer. The interval applies to all peers together, so in a large
/// fleet each peer is checked less often.
const REPAIR_SPACING: Duration = Duration::from_millis(100);
/// How long a node waits for the client bans, app pauses and maintenance settings received from a peer to be saved to
/// disk, before it acknowledges them anyway.
const SAVE_WAIT: Duration = Duration::from_millis(500);
/// Delay before retrying after a failure to replicate client bans, app pauses and maintenance periods to a peer.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a peer node may take to respond to a call that replicates client bans, app pauses and maintenance periods,
/// in addition to the transfer time.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a change to a client ban, app pause or maintenance period may make no progress in being saved to disk and
/// replicated to peers, before it is reported as unconfirmed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum total time to wait for the disk and the peers to confirm a change to bans, app pauses or maintenance. Only a
/// change of many bans takes this long.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(5);

/// The progress of replicating this process's changes to client bans, app pauses and maintenance periods to one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PeerProgress {
    /// The sequence number up to which a peer node has acknowledged this process's replicated changes to client bans,
    /// app pauses and maintenance periods.
    confirmed: u64,
    /// The highest sequence number covered by the last failed attempt to replicate to this peer. Sequence numbers are
    /// assigned by this process to its updates of client bans, app pauses and maintenance mode.
    failed: u64,
}

fn peers(fleet: &Fleet, me: NodeId) -> impl Iterator<Item = (NodeId, &Member)> {
    fleet.current_members().filter(move |(node, _)| *node != me)
}

impl Restrictions {
    /// Merges the ban, pause and maintenance entries that a peer has sent, and returns this node's version vector.
    pub async fn receive(
        self: &Arc<Self>,
        apps: KnownApps,
        runs: Vec<RestrictionRun>,
    ) -> PushRestrictionsReply {
        if !runs.is_empty() {
            self.merge(apps, runs).await;
            let (mut saved, changes) = (self.saved.subscribe(), *self.changes.borrow());
            drop(tokio::time::timeout(SAVE_WAIT, saved.wait_for(|saved| *saved >= changes)).await);
        }
        PushRestrictionsReply {
            versions: self.versions.borrow().clone().into_iter().collect(),
            ..PushRestrictionsReply::default()
        }
    }

    /// Returns the client bans, app pauses and maintenance entries that a starting peer node needs before it opens its
    /// ports.
    pub async fn entries_for_start(self: &Arc<Self>) -> Vec<RestrictionRun> {
        let fleet = self.barriers().applied.clone();
        self.transact(move |Transaction { map, now, .. }: &mut Transaction<'_>| {
            let mut runs = map.suspension_runs(now.monotonic);
            runs.extend(map.missing(&VersionVector::new(), None, FETCH_MAX, now.monotonic));
            migration::restrictions::for_peers(runs, fleet.as_deref())
        })
        .await
    }

    /// Merges the bans, pauses and maintenance of the members of `fleet` and of `seeds`, up to the first that follows a
    /// leader. A node calls it before it opens its ports, to find what it has missed while it was down.
    ///
    /// Returns the log index of that peer. Without one, returns `u64::MAX` if a peer reports that this node's membership
    /// has ended, and otherwise 0.
    pub async fn fetch(
        self: &Arc<Self>,
        identity: &Identity,
        fleet: &Fleet,
        seeds: &[String],
        connector: &Connector,
    ) -> u64 {
        let mut addresses: BTreeSet<&String> = seeds.iter().take(FETCH_PEERS_MAX).collect();
        addresses.extend(
            peers(fleet, identity.node).take(FETCH_PEERS_MAX).map(|(_, member)| &member.cluster_address),
        );
        let mut calls = FuturesUnordered::new();
        for address in addresses {
            calls.push(fetch_from(connector, identity, address));
        }
        let (deadline, mut index) = (Instant::now() + FETCH_TIMEOUT, 0);
        while let Ok(Some(result)) = timeout_at(deadline, calls.next()).await {
            match result {
                Ok(Fetched::Entries { runs, applied }) => {
                    self.transact(move |transaction| transaction.merge(runs)).await;
                    if let Some(index) = applied {
                        return index;
                    }
                }
                Ok(Fetched::MembershipEnded) => index = u64::MAX,
                Err(error) => {
                    debug!(error = format!("{error:#}"), "failed to fetch bans, pauses and maintenance")
                }
            }
        }
        index
    }

    async fn merge(self: &Arc<Self>, apps: KnownApps, runs: Vec<RestrictionRun>) {
        self.transact(move |transaction| {
            transaction.merge(runs);
            // The peer may have been absent while an app was deleted.
            if transaction
                .changed
                .iter()
                .any(|key| transaction.get(key).is_some_and(|entry| apps.is_gone(key, entry)))
            {
                apps.forget(transaction);
            }
        })
        .await
    }

    /// Waits until this node's changes to client bans, app pauses and maintenance settings are saved to disk and
    /// replicated to its peers, or those attempts have failed. Returns the names of the peers that have not confirmed
    /// the changes.
    pub async fn confirm(&self, replica: &Replica) -> Vec<String> {
        let (written, changes, fleet) = (*self.written.borrow(), *self.changes.borrow(), replica.fleet());
        let (mut progress, mut saved) = (self.peers.subscribe(), self.saved.subscribe());
        let of = |all: &BTreeMap<NodeId, PeerProgress>, node| all.get(&node).copied().unwrap_or_default();
        let is_settled = |all: &BTreeMap<NodeId, PeerProgress>| {
            peers(&fleet, replica.me())
                .all(|(node, _)| of(all, node).confirmed.max(of(all, node).failed) >= written)
        };
        let replicated = async {
            while !is_settled(&progress.borrow_and_update())
                && timeout(CONFIRM_TIMEOUT, progress.changed()).await.is_ok()
            {}
        };
        let saved = async { saved.wait_for(|saved| *saved >= changes).await.is_ok() };
        let _timed_out = tokio::join!(timeout(CONFIRM_TIME_MAX, replicated), timeout(CONFIRM_TIMEOUT, saved));
        let all = self.peers.borrow();
        let unconfirmed = peers(&fleet, replica.me()).filter(|(node, _)| of(&all, *node).confirmed < written);
        unconfirmed.map(|(_, member)| member.name.clone()).collect()
    }

    /// Sends the writes of a process that has no store to all members, until one has confirmed them. That includes its
    /// own node, where the new process of an upgrade receives them.
    pub(crate) async fn hand_over(self: &Arc<Self>, fleet: &Fleet, channels: &Peers) {
        let nodes: Vec<NodeId> = fleet.current_members().map(|(node, _)| node).collect();
        let send_to = move |node: NodeId| async move {
            let peer =
                Peer { restrictions: Arc::clone(self), node, send: |runs| push_to(channels, node, runs) };
            let Ok(mut known) = peer.push(Vec::new()).await else { return false };
            peer.send_missing(&mut known, Some(self.origin)).await.is_ok()
        };
        while !join_all(nodes.iter().copied().map(send_to)).await.contains(&true) {
            sleep(RETRY_DELAY).await;
        }
    }

    fn record_progress(&self, node: NodeId, update: impl FnOnce(&mut PeerProgress)) {
        self.peers.send_if_modified(|peers| {
            let progress = peers.entry(node).or_default();
            let before = *progress;
            update(progress);
            *progress != before
        });
    }
}

/// A peer's response to a starting node.
enum Fetched {
    Entries {
        runs: Vec<RestrictionRun>,
        applied: Option<u64>,
    },
    /// The node was removed, or its cluster was replaced by one that has a leader.
    MembershipEnded,
}

async fn fetch_from(connector: &Connector, me: &Identity, address: &str) -> anyhow::Result<Fetched> {
    let channel = connector.channel(address)?;
    // Another member may have the address by now.
    let envelope = Some(Envelope { cluster_id: me.cluster.0.clone(), from: me.node.0, to: ANY_NODE.0 });
    let request = PushRestrictionsRequest { envelope: envelope.clone(), runs: Vec::new(), fetch: true };
    let error = match RestrictionsPeerClient::new(channel.clone()).push(request).await {
        Ok(response) => {
            let PushRestrictionsReply { runs, applied, .. } = response.into_inner();
            return Ok(Fetched::Entries { runs, applied });
        }
        Err(error) => error,
    };
    // Former members may make only this call.
    let request = tonic::Request::new(RecallRequest { envelope, ..RecallRequest::default() });
    let has_ended = match poll::recall(connector, PeerClient::new(channel), request).await {
        Some(RecallOutcome::Reply(reply)) => {
            let has_leader = reply.state.as_ref().is_some_and(|state| !state.leader_address.is_empty());
            reply.dismissed || (reply.successor.is_some() && has_leader)
        }
        Some(RecallOutcome::Restored) => true,
        None => false,
    };
    anyhow::ensure!(has_ended, error);
    Ok(Fetched::MembershipEnded)
}

/// Replicates client bans and the paused or maintenance state of apps to the other nodes, with one task per node, until
/// the future is dropped.
pub async fn run(restrictions: Arc<Restrictions>, replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<NodeId, AbortHandle>::new());
    loop {
        let nodes: Vec<NodeId> =
            peers(&fleet.borrow_and_update(), replica.me()).map(|(node, _)| node).collect();
        running.iter().filter(|(node, _)| !nodes.contains(node)).for_each(|(_, task)| task.abort());
        running.retain(|node, _| nodes.contains(node));
        for node in nodes {
            let start = || tasks.spawn(replicate_to(restrictions.clone(), replica.clone(), node));
            running.entry(node).or_insert_with(start);
        }
        // Cancel-safe: watch channels and JoinSets lose nothing.
        tokio::select! {
            changed = fleet.changed() => changed?,
            Some(Err(error)) = tasks.join_next() => anyhow::ensure!(error.is_cancelled(), error),
        }
    }
}

async fn replicate_to(restrictions: Arc<Restrictions>, replica: Arc<Replica>, node: NodeId) {
    let peer = Peer { restrictions, node, send: |runs| push_to(&replica.peers, node, runs) };
    peer.run(|| replica.fleet().current_members().count()).await
}

async fn push_to(
    peers: &Peers,
    node: NodeId,
    runs: Vec<RestrictionRun>,
) -> anyhow::Result<PushRestrictionsReply> {
    let request = PushRestrictionsRequest { envelope: peers.envelope(node), runs, fetch: false };
    let channel = peers.channel(node, PeerChannel::for_bytes(request.encoded_len()))?;
    Ok(RestrictionsPeerClient::new(channel).push(request).await?.into_inner())
}

/// The task that replicates client bans, app pauses and maintenance periods to one other node.
pub(crate) struct Peer<S> {
    pub restrictions: Arc<Restrictions>,
    pub node: NodeId,
    /// The function that sends a replication message to the other node: a gRPC call, or the simulation's network.
    pub send: S,
}

impl<F, S> Peer<S>
where
    F: Future<Output = anyhow::Result<PushRestrictionsReply>>,
    S: Fn(Vec<RestrictionRun>) -> F,
{
    /// Replicates bans, app pauses and maintenance periods to the peer until the future is dropped. `cluster_size`
    /// returns the current number of cluster members.
    pub(crate) async fn run(self, cluster_size: impl Fn() -> usize) {
        let mut written = self.restrictions.written.subscribe();
        let mut changes = self.restrictions.changes.subscribe();
        let (mut known, mut repair_at) = (VersionVector::new(), Instant::now());
        loop {
            let counter = *written.borrow_and_update();
            let is_repair_due = Instant::now() >= repair_at;
            let result = match is_repair_due {
                true => self.repair(&mut known).await,
                false => self.send_missing(&mut known, Some(self.restrictions.origin)).await,
            };
            if let Err(error) = result {
                debug!(node = %self.node, error = format!("{error:#}"), "failed to send bans, pauses and maintenance");
                self.restrictions.record_progress(self.node, |progress| progress.failed = counter);
                repair_at = Instant::now();
                sleep(RETRY_DELAY).await;
                continue;
            }
            // The peer has everything, even if the last write has since been overridden and is not sent any more.
            self.restrictions
                .record_progress(self.node, |progress| progress.confirmed = progress.confirmed.max(counter));
            if is_repair_due {
                if *changes.borrow_and_update() == 0 {
                    // There is nothing to repair before this node has its first entry.
                    let _changed = changes.changed().await;
                }
                let count = u32::try_from(cluster_size()).unwrap_or(u32::MAX);
                repair_at = Instant::now() + REPAIR_INTERVAL.max(REPAIR_SPACING * count);
            }
            let _written_or_due = timeout_at(repair_at, written.changed()).await;
        }
    }

    /// Fetches a peer's version vector for the replicated map of bans, app pauses and maintenance, and sends all
    /// entries that the peer lacks.
    async fn repair(&self, known: &mut VersionVector) -> anyhow::Result<()> {
        if *self.restrictions.changes.borrow() == 0
            || self.restrictions.transact(|transaction| transaction.map.len()).await == 0
        {
            return Ok(());
        }
        *known = self.push(Vec::new()).await?;
        self.send_missing(known, None).await
    }

    /// Sends a peer the client bans, app pauses and maintenance periods that it lacks according to its last version
    /// vector, `known`. If `origin` is given, only the entries written by that process are sent.
    async fn send_missing(&self, known: &mut VersionVector, origin: Option<u64>) -> anyhow::Result<()> {
        loop {
            let (versions, fleet) = (known.clone(), self.restrictions.barriers().applied.clone());
            let missing = move |Transaction { map, now, .. }: &mut Transaction<'_>| {
                let runs = map.missing(&versions, origin, BATCH_MAX, now.monotonic);
                migration::restrictions::for_peers(runs, fleet.as_deref())
            };
            let runs = self.restrictions.transact(missing).await;
            if runs.is_empty() {
                return Ok(());
            }
            let versions = self.push(runs).await?;
            anyhow::ensure!(versions != *known, "the peer has not accepted the entries");
            *known = versions;
        }
    }

    async fn push(&self, runs: Vec<RestrictionRun>) -> anyhow::Result<VersionVector> {
        let bytes: usize = runs.iter().map(RestrictionRun::encoded_len).sum();
        let reply = timeout(CALL_TIMEOUT + transfer_time(bytes as u64), (self.send)(runs)).await??;
        let versions: VersionVector = reply.versions.into_iter().collect();
        let confirmed = versions.get(&self.restrictions.origin).copied().unwrap_or(0);
        self.restrictions.record_progress(self.node, |progress| progress.confirmed = confirmed);
        Ok(versions)
    }
}
