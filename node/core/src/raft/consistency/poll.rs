//! Client and server side of the `Recall` RPC, with which a node checks that its Raft store has not lost entries or
//! diverged. Each peer replies with its own Raft state, and with what it has recorded about the calling node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_api::v1::{self, peer_client::PeerClient};
use flotilla_raft_store::{
    Availability, ClusterId, EventId, Fleet, KeyDigest, LogEnd, NodeId, Timestamp, VoterPreference,
    types::LogId,
};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::decide::{
    ClusterRef, ClusterRelation, ClusterView, Difference, LocalNode, LogState, MembershipStatus, PeerState,
    RelatedNode,
};
use crate::{
    raft::{convert, peer, replica::Replica},
    security::TlsMode,
};

/// How long a node waits for a peer's response when it checks that its Raft log is consistent with those of its peers.
/// The timeout is short, because the peers may not be running yet when the whole cluster starts.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of nodes that a member polls from each group (current members, seed addresses, former members) to
/// check that its own Raft log has not lost entries or diverged. It need not poll every node to learn how far its log
/// should reach: every member records that for each voter, and the leader records it for every member.
const POLLED_MAX: usize = 32;
/// Maximum number of the cluster's earlier ids that a node tries when it polls former members to compare Raft states.
/// Each disaster recovery gives the cluster a new id, and a former member may still use an old one.
const PREDECESSORS_MAX: usize = 4;
/// How long a node that is not in the cluster state is polled after its last call, in heartbeat intervals.
const UNKNOWN_CALLER_HEARTBEATS: u32 = 120;
/// The metadata of a `Recall` request that holds the caller's cluster id. A denial repeats it if a backup of that cluster
/// was restored into this one.
pub const RESTORED_FROM_KEY: &str = "flotilla-restored-from";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How a node reaches its peers to check whether its Raft store is stale or has diverged: over gRPC, or over the
/// simulated network.
pub trait Transport: Sync {
    /// Returns the seed addresses, at which a cluster member may be reachable when the member addresses in the Raft
    /// store are out of date.
    fn seeds(&self) -> &[String];
    /// Sends the `Recall` RPC, which fetches another node's Raft state so that this node can detect whether its own
    /// store is stale or has diverged. Returns `None` if the call failed.
    fn recall(
        &self,
        target: &PollTarget,
        request: v1::RecallRequest,
    ) -> impl Future<Output = Option<RecallOutcome>> + Send;
}

#[derive(Debug)]
pub enum RecallOutcome {
    Reply(Box<v1::RecallReply>),
    /// The peer's cluster was restored from a backup of the caller's, and admits none of its nodes.
    Restored,
}

pub struct GrpcTransport<'a> {
    pub replica: &'a Replica,
    pub seeds: &'a [String],
}

/// A peer to query for its Raft state, in order to detect lost log entries or diverged replicas.
#[derive(Clone, Debug)]
pub struct PollTarget {
    pub address: String,
    /// The id that this node's Raft store has on record for the peer at `address`, whose Raft state is to be queried.
    /// The id may be out of date, because the peer may since have rejoined the cluster under a new one.
    node: Option<NodeId>,
    /// The cluster id to send when querying this peer's Raft state. Normally this is the current id. Disaster recovery
    /// (`cluster recover`) changes the cluster id, so for a member that the recovery removed, it is the old id that the
    /// member still uses.
    cluster: ClusterId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Starting,
    Running,
}

/// Whether a Raft leader relies on its leader lease when it responds to a peer's query, or first confirms its quorum
/// with a round of heartbeats (Raft §8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    Assumed,
    Confirmed,
}

impl Transport for GrpcTransport<'_> {
    fn seeds(&self) -> &[String] {
        self.seeds
    }

    async fn recall(&self, target: &PollTarget, request: v1::RecallRequest) -> Option<RecallOutcome> {
        let client = match target.node {
            Some(node) => self.replica.peers.client(node).ok()?,
            None => PeerClient::new(self.replica.peers.connector.channel(&target.address).ok()?),
        };
        recall(&self.replica.peers.connector, client, tonic::Request::new(request)).await
    }
}

/// Sends the `Recall` RPC over a channel of `connector`. Returns `None` if the call failed.
///
/// A cluster that was restored from a backup of the caller's cluster rejects the caller's key. That counts only over TLS:
/// the peer has then proven that the caller's own CA has signed its CA.
pub async fn recall(
    connector: &peer::Connector,
    mut client: PeerClient<tonic::transport::Channel>,
    mut request: tonic::Request<v1::RecallRequest>,
) -> Option<RecallOutcome> {
    let cluster = request.get_ref().envelope.as_ref()?.cluster_id.clone();
    if let Ok(id) = cluster.parse() {
        request.metadata_mut().insert(RESTORED_FROM_KEY, id);
    }
    let mode = connector.credentials.client_tls().mode();
    match client.recall(request).await {
        Ok(reply) => Some(RecallOutcome::Reply(Box::new(reply.into_inner()))),
        Err(status) => is_restored_from(&status, &cluster, mode).then_some(RecallOutcome::Restored),
    }
}

fn is_restored_from(denial: &tonic::Status, cluster: &str, mode: TlsMode) -> bool {
    mode == TlsMode::Required && denial.metadata().get(RESTORED_FROM_KEY).is_some_and(|id| id == cluster)
}

/// Queries the other nodes concurrently for their Raft state, and returns it together with this node's, so that lost
/// log entries or diverged replicas can be detected.
pub async fn collect_view(
    replica: &Replica,
    transport: &impl Transport,
    phase: Phase,
    leadership: Leadership,
) -> ClusterView {
    let fleet = replica.fleet();
    let history = replica.history(&fleet);
    let confirm_leadership = leadership == Leadership::Confirmed;
    let timeout = if confirm_leadership { TIMEOUT * 2 + replica.heartbeat } else { TIMEOUT };
    let call = async |target: PollTarget| {
        let envelope =
            v1::Envelope { cluster_id: target.cluster.0.clone(), from: replica.me().0, to: peer::ANY_NODE.0 };
        let request = v1::RecallRequest {
            envelope: Some(envelope),
            history: history.clone(),
            confirm_leadership,
            cluster_address: replica.member.cluster_address.clone(),
        };
        let reply = tokio::time::timeout(timeout, transport.recall(&target, request)).await;
        reply.ok().flatten().map(|reply| (target, reply))
    };
    let targets = targets(replica, &fleet, transport.seeds());
    let mut addresses: Vec<String> = Vec::new();
    for target in &targets {
        if !addresses.contains(&target.address) {
            addresses.push(target.address.clone());
        }
    }
    let mut displaced = BTreeMap::new();
    let mut reply_of = |(target, outcome): (PollTarget, RecallOutcome)| match outcome {
        RecallOutcome::Reply(reply) => Some((target, *reply)),
        RecallOutcome::Restored => {
            // A seed, or the address of a former member, may have been given to a copy.
            let member = target.node.filter(|_| target.cluster == replica.identity.cluster);
            displaced.extend(member.map(|node| (node, fleet.node_name(node))));
            None
        }
    };
    let outcomes = join_all(targets.into_iter().map(call)).await;
    let mut replies: Vec<_> = outcomes.into_iter().flatten().filter_map(&mut reply_of).collect();
    // An outdated store may not know the current leader.
    let own = replies
        .iter()
        .filter(|(target, reply)| reply.successor.is_none() && target.cluster == replica.identity.cluster);
    let keys =
        own.filter_map(|(_, reply)| Some(KeyDigest(reply.state.as_ref()?.leader_key[..].try_into().ok()?)));
    replica.credentials.members.set_leaders(keys.collect());
    let unknown_leader = replies.iter().find_map(|(target, reply)| {
        let address = reply.state.as_ref()?.leader_address.clone();
        let is_new = !address.is_empty() && reply.leader != replica.me().0 && !addresses.contains(&address);
        is_new.then(|| PollTarget { address, node: None, cluster: target.cluster.clone() })
    });
    if let Some(leader) = unknown_leader {
        addresses.push(leader.address.clone());
        replies.extend(call(leader).await.and_then(reply_of));
    }
    let mut view = ClusterView {
        me: local_node(replica, phase).await,
        peers: Vec::new(),
        related_nodes: Vec::new(),
        displaced,
        addresses,
    };
    for (target, reply) in replies {
        let is_own_cluster = reply.successor.is_none() && target.cluster == replica.identity.cluster;
        if !is_own_cluster {
            view.related_nodes.extend(related_node(replica, &fleet, &target, reply));
            continue;
        }
        let Some(peer) = peer_state(replica, &fleet, &target, reply) else { continue };
        // A seed may be an alias of this node, or of a node that has already responded.
        let is_known = |id| id == replica.me() || view.peers.iter().any(|known| known.id == id);
        if peer.id == peer::ANY_NODE || !is_known(peer.id) {
            view.peers.push(peer);
        }
    }
    view
}

/// Returns the nodes to poll when this node checks its Raft state for consistency with theirs: the voters and unknown
/// callers if this node has a leader, and otherwise every known address.
fn targets(replica: &Replica, fleet: &Fleet, seeds: &[String]) -> Vec<PollTarget> {
    let (has_leader, voters) = (replica.has_live_leader(), voters(replica));
    let target = |node: &NodeId, cluster: &ClusterId| PollTarget {
        address: fleet.members[node].cluster_address.clone(),
        node: Some(*node),
        cluster: cluster.clone(),
    };
    let cluster = &replica.identity.cluster;
    let others = fleet.members.keys().filter(|node| **node != replica.me() && fleet.member(**node).is_ok());
    let (voter_nodes, learner_nodes): (Vec<_>, Vec<_>) = others.partition(|node| voters.contains(node));
    // A learner that does not report may follow another leader, and a sole voter has no other peer to compare with.
    let is_leader = replica.leader_term().is_some();
    let is_polled = |node: &&NodeId| {
        !has_leader || (is_leader && (voters.len() == 1 || !replica.liveness.is_live(**node)))
    };
    let members = voter_nodes.into_iter().chain(learner_nodes.into_iter().filter(is_polled));
    let mut targets: Vec<_> = members.take(POLLED_MAX).map(|node| target(node, cluster)).collect();
    // After several recoveries, a former member may still be in any of the earlier clusters.
    for predecessor in fleet.cluster.formerly.iter().rev().take(PREDECESSORS_MAX) {
        let former = fleet.recovery.expected.keys().filter(|node| fleet.has_rejoin_invitation(**node));
        targets.extend(former.take(POLLED_MAX).map(|node| target(node, predecessor)));
    }
    let mut state = replica.consistency.state();
    state.unknown_callers.retain(|node, (_, called)| {
        !fleet.members.contains_key(node) && called.elapsed() < replica.heartbeat * UNKNOWN_CALLER_HEARTBEATS
    });
    let callers = state.unknown_callers.values().map(|(address, _)| address);
    for seed in seeds.iter().filter(|_| !has_leader).take(POLLED_MAX).chain(callers) {
        if *seed != replica.member.cluster_address && !targets.iter().any(|target| target.address == *seed) {
            targets.push(PollTarget { address: seed.clone(), node: None, cluster: cluster.clone() });
        }
    }
    targets
}

/// Returns this node's Raft state, to be checked for consistency with that of its peers. It is read after the peers are
/// polled, so that the local log is at least as recent as anything a peer has recorded about it.
async fn local_node(replica: &Replica, phase: Phase) -> LocalNode {
    // A newly installed snapshot is reflected in the commit index before it is reflected in the log.
    let committed = replica.raft.with_raft_state(|state| state.committed).await.ok().flatten();
    let (fleet, leader) = (replica.fleet(), replica.leader_status().leader);
    let log = replica.log().map(|log| LogState { last: log.last.max(committed), ..log });
    let mut state = replica.consistency.state();
    state.had_leader |= leader.is_some();
    LocalNode {
        id: replica.me(),
        name: replica.member.name.clone(),
        cluster: ClusterRef::from_identity(&replica.identity),
        log,
        participation: state.participation,
        leader,
        is_only_member: fleet
            .members
            .values()
            .filter(|member| member.availability != Availability::Left)
            .count()
            == 1,
        is_starting: phase == Phase::Starting,
    }
}

/// Converts a peer's reply to a Raft consistency query into this node's record of that peer's state. The query detects
/// stale or diverged Raft logs by comparing the two nodes' histories. `fleet` is the local cluster state whose history
/// was sent in the query.
fn peer_state(
    replica: &Replica,
    fleet: &Fleet,
    target: &PollTarget,
    reply: v1::RecallReply,
) -> Option<PeerState> {
    let leader = (reply.leader != 0).then_some(NodeId(reply.leader));
    let membership = if reply.dismissed { MembershipStatus::Removed } else { MembershipStatus::Current };
    let state = reply.state?;
    let id = NodeId(state.node);
    if let Some(history) = &state.history {
        replica.compare(id, fleet, history);
        let covers_ours = fleet.newest_event().is_some_and(|event| event.index <= history.index);
        if state.lacks_newest_event && covers_ours && history.version == VERSION {
            replica.consistency.record_difference(id, Difference::History);
        }
    }
    let has_former_voter = state.voters.iter().any(|voter| {
        let voter = fleet.recovery.current_id(NodeId(*voter));
        replica.has_left(voter) || fleet.ballots.get(&voter) == Some(&VoterPreference::Never)
    });
    let voters = state.voters.iter().copied().map(NodeId).collect();
    let log = LogState { last: state.last_log_id.map(convert::log_id), term: state.term, voters };
    Some(PeerState {
        id,
        recorded_id: target.node,
        last_index: reply.reached,
        leader,
        high_water_mark: reply.applied,
        reports_duplicate: reply.lives,
        name: state.name,
        log: state.history.is_some().then_some(log),
        has_former_voter,
        is_leader: state.is_leader,
        can_vote: state.history.is_some() && !state.is_stale,
        is_stale: state.is_stale,
        membership: if state.has_replaced_sender { MembershipStatus::Replaced } else { membership },
        difference: replica.consistency.state().differences.get(&id).copied(),
        keeps_history: state.keeps_history,
    })
}

/// Determines how a peer's cluster is related to this node's cluster after a disaster recovery, which creates a new
/// cluster from an old one: for example, which of the two is the new one. Returns `None` if the peer has since rejoined
/// this cluster.
fn related_node(
    replica: &Replica,
    fleet: &Fleet,
    target: &PollTarget,
    reply: v1::RecallReply,
) -> Option<RelatedNode> {
    let own = &replica.identity;
    let (relation, cluster) = match reply.successor {
        Some(successor) if successor.cluster_id == own.cluster.0 => return None,
        // The node is also polled under the id of its own cluster, so skip this response.
        Some(successor) if fleet.cluster.formerly.iter().any(|id| id.0 == successor.cluster_id) => {
            return None;
        }
        Some(v1::Successor { cluster_id, cluster_name }) => {
            let relation = if target.cluster == own.cluster {
                ClusterRelation::Successor
            } else {
                ClusterRelation::Sibling
            };
            (relation, ClusterRef { id: ClusterId(cluster_id), name: cluster_name })
        }
        None => (
            ClusterRelation::Predecessor,
            ClusterRef { id: target.cluster.clone(), name: own.cluster_name.clone() },
        ),
    };
    let state = reply.state?;
    let their_write = state.history.and_then(|history| history.last_write).map(event_id);
    let is_later = |event: EventId| state.recovered_at_ms.is_some_and(|recovered| event.time.0 > recovered);
    Some(RelatedNode {
        relation,
        cluster,
        node: state.name,
        is_leader: state.is_leader,
        is_read_only: state.is_read_only,
        keeps_history: state.keeps_history,
        has_removed_us: reply.dismissed,
        lacks_our_history: state.lacks_newest_event,
        lacks_our_write: state.lacks_last_write,
        has_write_we_lack: their_write.is_some_and(|write| fleet.lacks_event(write)),
        we_ran_after_recovery: replica.consistency.state().had_leader
            || fleet.newest_event().is_some_and(is_later),
    })
}

impl Replica {
    /// Records the address of a node of this cluster that has sent a `Recall` request, so that it is polled in turn
    /// even if this node's store is older than its admission.
    pub fn record_caller(&self, node: NodeId, address: &str) {
        if self.fleet().members.contains_key(&node) {
            return;
        }
        let mut state = self.consistency.state();
        if state.unknown_callers.insert(node, (address.to_owned(), Instant::now())).is_none() {
            self.consistency.wake.notify_one();
        }
        if state.unknown_callers.len() > POLLED_MAX {
            state.unknown_callers.pop_last();
        }
    }

    /// Handles a `Recall` request, with which a peer fetches this node's Raft state to detect lost log entries or
    /// diverged replicas. The peer must belong to this cluster, or to an earlier cluster from which this one was
    /// created by disaster recovery; otherwise the result is `None`.
    pub async fn handle_recall(&self, request: v1::RecallRequest) -> Option<v1::RecallReply> {
        let envelope = request.envelope?;
        let (from, cluster) = (NodeId(envelope.from), ClusterId(envelope.cluster_id));
        let is_leader =
            self.leads_with_quorum() && (!request.confirm_leadership || self.confirm_leadership().await);
        let fleet = self.fleet();
        let theirs = request.history.unwrap_or_default();
        let state = self.replica_state(&fleet, &theirs, is_leader);
        let current = fleet.recovery.current_id(from);
        let is_removed = self.has_left(current);
        if fleet.cluster.formerly.contains(&cluster) {
            let (cluster_id, cluster_name) = (fleet.cluster.id.to_string(), fleet.cluster.name.clone());
            let successor = Some(v1::Successor { cluster_id, cluster_name });
            // A stored state may lack the record of its recovery, and with it the members that are expected back.
            let dismissed = is_removed
                && fleet.recovery.last.is_some()
                && !fleet.recovery.expected.contains_key(&current);
            return Some(v1::RecallReply {
                successor,
                dismissed,
                state: Some(state),
                ..v1::RecallReply::default()
            });
        }
        if cluster != self.identity.cluster {
            return None;
        }
        self.compare(from, &fleet, &theirs);
        Some(v1::RecallReply {
            applied: self.progress_of(from),
            dismissed: is_removed,
            reached: self.last_index(),
            leader: self.leader_status().leader.map_or(0, |leader| leader.0),
            successor: None,
            lives: self.leader_term().is_some() && self.liveness.is_live(current),
            state: Some(v1::ReplicaState { has_replaced_sender: current != from && !is_removed, ..state }),
        })
    }

    /// Whether a majority of the voters confirms now that this node is the leader.
    pub async fn confirm_leadership(&self) -> bool {
        let confirmed = tokio::time::timeout(self.heartbeat + TIMEOUT, self.raft.get_read_log_id()).await;
        matches!(confirmed, Ok(Ok(_)))
    }

    fn replica_state(&self, fleet: &Fleet, theirs: &v1::History, is_leader: bool) -> v1::ReplicaState {
        let history = self.history(fleet);
        let lacks = |event: Option<v1::EventId>| {
            history.is_some() && event.is_some_and(|id| fleet.lacks_event(event_id(id)))
        };
        let log = self.log().unwrap_or_default();
        let leader = self.leader_status().leader;
        let leader_key = leader.and_then(|leader| fleet.trust.as_ref()?.nodes.get(&leader));
        let leader = leader.and_then(|leader| fleet.members.get(&leader));
        let is_stale = self.consistency.is_stale();
        let state = self.consistency.state();
        let decision = state.decision.as_ref();
        v1::ReplicaState {
            node: self.me().0,
            name: self.member.name.clone(),
            lacks_newest_event: lacks(theirs.newest_event),
            lacks_last_write: lacks(theirs.last_write),
            history,
            last_log_id: log.last.as_ref().map(convert::log_id_to_pb),
            term: log.term,
            voters: log.voters.iter().map(|node| node.0).collect(),
            is_leader: is_leader && !is_stale,
            leader_address: leader.map(|leader| leader.cluster_address.clone()).unwrap_or_default(),
            leader_key: leader_key.map(|key| key.digest.0.to_vec()).unwrap_or_default(),
            is_stale,
            is_read_only: decision.is_some_and(|decision| decision.is_read_only),
            keeps_history: decision.is_some_and(|decision| decision.keeps_history),
            has_replaced_sender: false,
            recovered_at_ms: fleet.recovery.last.map(|last| last.time.0),
        }
    }

    /// Compares the event history and the cluster state digest of the peer `node` with this node's, where they are
    /// comparable, and records whether the two Raft replicas have diverged.
    fn compare(&self, node: NodeId, fleet: &Fleet, theirs: &v1::History) {
        if theirs.version != VERSION || self.store_error.is_some() || self.has_left(node) {
            return;
        }
        let newest = theirs.newest_event.map(event_id);
        if newest.is_some_and(|event| event.index <= fleet.index && fleet.lacks_event(event)) {
            return self.consistency.record_difference(node, Difference::History);
        }
        let ours = self.consistency.state().digest.clone();
        let Some((ours, theirs)) = ours.zip(theirs.digest.as_ref()) else { return };
        match (ours.index == theirs.index, ours.sha256 == theirs.sha256) {
            (true, true) => drop(self.consistency.state().differences.remove(&node)),
            (true, false) => self.consistency.record_difference(node, Difference::Digest),
            (false, _) => {}
        }
    }

    /// Summarizes this node's cluster event log, so that a peer can compare it with its own to detect diverged Raft
    /// replicas. Returns `None` if the Raft store could not be opened: the node then runs from its last saved cluster
    /// state, which does not include events.
    fn history(&self, fleet: &Fleet) -> Option<v1::History> {
        let to_pb = |id: EventId| v1::EventId { index: id.index, time_ms: id.time.0 };
        self.store_error.is_none().then(|| v1::History {
            index: fleet.index,
            newest_event: fleet.newest_event().map(to_pb),
            last_write: fleet.last_write().map(to_pb),
            digest: self.consistency.state().digest.clone(),
            version: VERSION.to_owned(),
        })
    }

    fn log(&self) -> Option<LogState> {
        let end: Option<LogId> = self.log_end.as_ref().map(LogEnd::last)?;
        let (applied, term) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.last_applied, metrics.current_term)
        };
        Some(LogState { last: end.max(applied), term, voters: voters(self) })
    }
}

fn voters(replica: &Replica) -> BTreeSet<NodeId> {
    replica.raft.metrics().borrow().membership_config.membership().voter_ids().collect()
}

fn event_id(id: v1::EventId) -> EventId {
    EventId { index: id.index, time: Timestamp(id.time_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_authenticated_restore_of_this_cluster_ends_the_membership() {
        for (restored_from, mode, expected) in [
            (Some("ours"), TlsMode::Required, true),
            (Some("ours"), TlsMode::Preferred, false),
            (Some("ours"), TlsMode::Plaintext, false),
            (Some("ours/trial"), TlsMode::Required, false),
            (None, TlsMode::Required, false),
        ] {
            let mut status = tonic::Status::unauthenticated("unknown key");
            if let Some(id) = restored_from {
                status.metadata_mut().insert(RESTORED_FROM_KEY, id.parse().unwrap());
            }
            assert_eq!(is_restored_from(&status, "ours", mode), expected, "{restored_from:?} {mode:?}");
        }
    }
}
