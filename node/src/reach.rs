//! How far the logs of the voters have been, remembered by the others.
//!
//! A store can check itself against its own marks, but a restored backup or a machine put back to a snapshot is
//! sound in itself and only old. If it took part in Raft it would make a majority for a log that lacks what was
//! acknowledged. So a node that starts asks the others what they have seen of it before it votes.
//!
//! What a node has applied it has on its disk, and never loses by any rule of Raft: whoever is behind that is old.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::Context as _;
use flotilla_api::v1::{self, peer_client::PeerClient};
use flotilla_raft_store::{Availability, Fleet, Identity, NodeId};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{config::Config, convert, node::Enter, peer, replica::Replica};

/// Members that do not answer within this are not waited for: the node may be the first of all that start.
const RECALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Members that are asked. All of them remember the voters, and the leader remembers everybody.
const ASKED_MAX: usize = 32;
/// A process that is heard under the identity of this one for so long after it has started is another one.
const DOUBLE_HEARTBEATS: u32 = 20;
/// A node without a leader asks so often whether it is still a member.
const UNLED_LOOK_HEARTBEATS: u32 = 10;

/// The highest log index that each voter was seen to have applied. In memory alone: after a restart of every node the
/// longest log wins the election, as in any Raft.
#[derive(Default)]
pub(crate) struct Reach(Mutex<BTreeMap<NodeId, u64>>);

impl Reach {
    pub(crate) fn remember(&self, seen: impl IntoIterator<Item = v1::Reached>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for v1::Reached { node, applied } in seen {
            let highest = known.entry(NodeId(node)).or_default();
            *highest = applied.max(*highest);
        }
    }

    /// 0: nothing is known.
    pub(crate) fn of(&self, node: NodeId) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&node).copied().unwrap_or(0)
    }
}

impl Replica {
    /// What a leader knows of the voters, for all to remember.
    pub(crate) fn reached(&self) -> Vec<v1::Reached> {
        let metrics = self.raft.metrics().borrow().clone();
        let voters = metrics.membership_config.membership().voter_ids();
        let applied = |node: NodeId| match node == self.me() {
            true => metrics.last_applied.map_or(0, |applied| applied.index),
            false => self.reports.of(node).map_or(0, |(_, report)| report.applied),
        };
        let reached: Vec<_> =
            voters.map(|node| v1::Reached { node: node.0, applied: applied(node) }).collect();
        self.reach.remember(reached.iter().copied());
        reached
    }
}

/// A member that may remember how far this node was.
pub(crate) struct Witness {
    pub(crate) node: NodeId,
    pub(crate) address: String,
}

/// The other members as this store knows them, and the addresses by which the node joined.
pub(crate) fn witnesses(replica: &Replica, config: &Config) -> Vec<Witness> {
    let fleet = replica.fleet();
    let others = fleet
        .members
        .iter()
        .filter(|(node, member)| **node != replica.me() && member.availability != Availability::Left);
    let mut witnesses: Vec<Witness> = others
        .map(|(&node, member)| Witness { node, address: member.cluster_address.clone() })
        .take(ASKED_MAX)
        .collect();
    for seed in config.join.iter().filter(|seed| **seed != config.cluster_advertise).take(ASKED_MAX) {
        if !witnesses.iter().any(|witness| witness.address == *seed) {
            witnesses.push(Witness { node: convert::ANY_NODE, address: seed.clone() });
        }
    }
    witnesses
}

/// What others say of a node that comes back.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Memory {
    /// No other member knows more of the node than its own store does.
    Same,
    /// The node had applied the log up to this index, which its store does not reach.
    Further(u64),
    /// The fleet has removed the node meanwhile.
    Dismissed,
    /// The node's cluster has been founded anew without it.
    Succeeded(v1::Successor),
    /// The node's store is old because another process has gone on under its identity, and still runs.
    Double,
}

/// Asks all witnesses at once.
pub(crate) async fn remembered(replica: &Replica, witnesses: &[Witness]) -> Memory {
    let begun = Instant::now();
    loop {
        match ask_once(replica, witnesses).await {
            // A process that has just stopped seems to be there for a moment.
            Memory::Double if begun.elapsed() < replica.heartbeat * DOUBLE_HEARTBEATS => {
                tokio::time::sleep(replica.heartbeat).await;
            }
            memory => return memory,
        }
    }
}

async fn ask_once(replica: &Replica, witnesses: &[Witness]) -> Memory {
    let mut answers: FuturesUnordered<_> =
        witnesses.iter().map(|witness| recall(&replica.identity, witness)).collect();
    let mut memory = Memory::Same;
    while let Some(answer) = answers.next().await {
        match answer {
            Some(v1::RecallReply { dismissed: true, .. }) => return Memory::Dismissed,
            Some(v1::RecallReply { successor: Some(successor), .. }) => return Memory::Succeeded(successor),
            // The leader alone knows who lives, and may be the last to answer.
            Some(v1::RecallReply { applied, lives, .. }) if applied > replica.reached_at_start => {
                memory = match memory {
                    _ if lives => Memory::Double,
                    Memory::Further(known) => Memory::Further(known.max(applied)),
                    Memory::Same => Memory::Further(applied),
                    other => other,
                };
            }
            Some(_) | None => {}
        }
    }
    memory
}

pub(crate) async fn recall(identity: &Identity, witness: &Witness) -> Option<v1::RecallReply> {
    let envelope =
        v1::Envelope { cluster_id: identity.cluster.0.clone(), from: identity.node.0, to: witness.node.0 };
    let mut client = PeerClient::new(peer::channel(&witness.address).ok()?);
    let answer = client.recall(v1::RecallRequest { envelope: Some(envelope) });
    Some(tokio::time::timeout(RECALL_TIMEOUT, answer).await.ok()?.ok()?.into_inner())
}

/// Ends a node that the fleet has removed, and takes one along whose cluster was founded anew. One that was away hears of
/// it from any other member, for nobody replicates the log to it any more.
pub(crate) async fn dismissal(
    replica: Arc<Replica>,
    config: Arc<Config>,
    dismissed: CancellationToken,
    requests: mpsc::Sender<Enter>,
) -> anyhow::Result<()> {
    let mut fleet = replica.fleet.clone();
    let me = replica.me();
    let has_left = |fleet: &Arc<Fleet>| {
        fleet.members.get(&me).is_some_and(|member| member.availability == Availability::Left)
    };
    loop {
        // Cancel-safe: watch channels remember, and sleeping loses nothing.
        tokio::select! {
            left = fleet.wait_for(has_left) => {
                left?;
                break;
            }
            () = tokio::time::sleep(replica.heartbeat * UNLED_LOOK_HEARTBEATS) => {}
        }
        if replica.is_led() {
            continue;
        }
        match remembered(&replica, &witnesses(&replica, &config)).await {
            Memory::Dismissed => break,
            Memory::Succeeded(successor) => {
                requests.send(Enter::Follow { successor }).await.context("the node stopped")?;
                return std::future::pending().await;
            }
            Memory::Same | Memory::Further(_) | Memory::Double => {}
        }
    }
    dismissed.cancel();
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_index_is_remembered_whatever_order_it_is_heard_in() {
        let reach = Reach::default();
        assert_eq!(reach.of(NodeId(2)), 0);
        for applied in [7, 9, 8] {
            reach.remember([v1::Reached { node: 2, applied }, v1::Reached { node: 3, applied: 1 }]);
        }
        assert_eq!((reach.of(NodeId(2)), reach.of(NodeId(3)), reach.of(NodeId(4))), (9, 1, 0));
    }
}
