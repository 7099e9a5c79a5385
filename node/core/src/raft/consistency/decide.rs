//! Decides what a member does based on the state that its peers report. Performs no I/O.
//!
//! | finding | with a live quorum | without one |
//! |---|---|---|
//! | the store is stale | rejoin | stay out of Raft until all voters are present, then elect the newest log |
//! | the history differs | rejoin with an alarm | alarm; the two sides reject each other's Raft messages |
//! | the cluster was recovered elsewhere | stay | join it, unless this side kept accepting writes |
//! | a backup was restored at members' addresses | alarm | stop if the other voters are no majority, otherwise alarm |
//!
//! A store is set aside only if the destination cluster can admit the node immediately.
//!
//! A restored store also restores an earlier set of voters, whose quorum need not overlap with the current one. A leader
//! with another history therefore counts only as far as [`ClusterView::accepts_quorum_of`] allows.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{ClusterId, Identity, NodeId, types::LogId};

/// The input for checking that this node's Raft state is consistent with that of other nodes: its own state, and that
/// of every node that responded when polled.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    pub me: LocalNode,
    /// The members of this node's own cluster that responded when it polled them to compare Raft states.
    pub peers: Vec<PeerState>,
    /// The polled nodes that belong to another cluster, which was split from this node's cluster by disaster recovery
    /// (`cluster recover`).
    pub(crate) related_nodes: Vec<RelatedNode>,
    /// The members, with their names, at whose addresses a cluster responded that was restored from a backup of this one.
    pub(crate) displaced: BTreeMap<NodeId, String>,
    /// Every node address that was polled to compare this node's Raft state with that of other nodes.
    pub addresses: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub struct LocalNode {
    pub id: NodeId,
    pub name: String,
    pub cluster: ClusterRef,
    /// The state of this node's Raft log; `None` while its Raft store cannot be opened.
    pub log: Option<LogState>,
    pub(crate) participation: Participation,
    /// The current leader, which may be this node; `None` if no leader with a quorum is known.
    pub leader: Option<NodeId>,
    /// Whether this node is the only member of its cluster.
    pub(crate) is_only_member: bool,
    /// Whether the node is starting and has only just opened its Raft store.
    pub(crate) is_starting: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterRef {
    pub id: ClusterId,
    pub name: String,
}

#[derive(Clone, Debug, Default)]
pub struct LogState {
    pub last: Option<LogId>,
    pub term: u64,
    pub voters: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, Default)]
pub struct PeerState {
    pub id: NodeId,
    /// The id that this node has on record for the peer's address. In another history, the peer may have another.
    pub(crate) recorded_id: Option<NodeId>,
    pub name: String,
    /// The state of the peer's Raft log; `None` if the peer has no Raft store, or runs a version that does not report
    /// it.
    pub log: Option<LogState>,
    /// Whether one of the peer's voters has been removed or demoted in this node's history. The peer's voters then date
    /// from before the cluster shrank, and their number proves nothing.
    pub(crate) has_former_voter: bool,
    pub last_index: u64,
    pub leader: Option<NodeId>,
    pub is_leader: bool,
    /// Whether the peer can vote: it has a Raft store, and that store has not lost acknowledged entries.
    pub can_vote: bool,
    pub is_stale: bool,
    /// Highest committed log index that the peer knows this node to have stored.
    pub(crate) high_water_mark: u64,
    pub membership: MembershipStatus,
    /// Whether the peer has recently received a status report from a different process that uses this node's id, which
    /// indicates a duplicate node.
    pub(crate) reports_duplicate: bool,
    pub difference: Option<Difference>,
    /// Whether the peer will not automatically join a new cluster that was created by disaster recovery, because it
    /// holds acknowledged writes that the new cluster lacks. See [`Decision::keeps_history`].
    pub(crate) keeps_history: bool,
}

/// A node of a related cluster: that cluster and this one were a single cluster until a disaster recovery (`cluster
/// recover`) split them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RelatedNode {
    pub(crate) relation: ClusterRelation,
    pub cluster: ClusterRef,
    pub node: String,
    pub is_leader: bool,
    pub(crate) is_read_only: bool,
    pub(crate) keeps_history: bool,
    /// Whether the peer's cluster has removed this node from its members, and so would not let it join. The two nodes
    /// can be in different clusters after disaster recovery (`cluster recover`) has split the original cluster in two.
    pub(crate) has_removed_us: bool,
    pub(crate) lacks_our_history: bool,
    pub(crate) lacks_our_write: bool,
    pub(crate) has_write_we_lack: bool,
    /// Whether this node's cluster, the original, kept running after a disaster recovery (`cluster recover`) had
    /// created a new cluster from a copy of its state.
    pub(crate) we_ran_after_recovery: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClusterRelation {
    /// The peer's cluster was created from this node's cluster by disaster recovery (`cluster recover`).
    #[default]
    Successor,
    /// This node's cluster was created from the peer's cluster by disaster recovery (`cluster recover`).
    Predecessor,
    /// This node's cluster and the peer's cluster were both created from the same original cluster by disaster recovery
    /// (`cluster recover`).
    Sibling,
}

/// This node's membership status in the cluster, according to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MembershipStatus {
    #[default]
    Current,
    /// The node has rejoined the cluster under a newer id, so the Raft store being checked is an outdated copy from
    /// before the rejoin.
    Replaced,
    Removed,
}

/// How another Raft replica's state differs from this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// The two replicas have different state digests at the same Raft log index.
    Digest,
    /// The Raft logs of the two replicas have diverged: they contain different committed entries.
    History,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Participation {
    #[default]
    Full,
    /// The node's Raft store has lost log entries that the node acknowledged, so the node neither votes nor accepts new
    /// entries.
    Stale,
    /// The node's Raft store had lost acknowledged entries, and the node now votes again. To protect those entries, it
    /// votes only for candidates whose log reaches `floor`, the newest log id on any member when it resumed.
    Resumed { floor: Option<LogId> },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Decision {
    pub action: Action,
    pub is_stale: bool,
    /// Whether this node is read-only, and so rejects users' requests to change the cluster state.
    pub(crate) is_read_only: bool,
    /// Whether this node has acknowledged writes that are missing from the cluster that a disaster recovery has since
    /// created from another node's state. If so, this node does not join that cluster automatically.
    pub(crate) keeps_history: bool,
    /// Messages about problems that were found by comparing this Raft replica with its peers and that an operator must
    /// resolve, each with the steps to take.
    pub alarms: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Action {
    #[default]
    None,
    /// After a consistency check against the other members, this node advances to the Raft term `term`, and resumes
    /// voting and accepting log entries.
    Resume { floor: Option<LogId>, term: u64 },
    /// This node must give up Raft leadership by advancing to the term `term`, because its replicated state differs
    /// from that of the majority.
    StepDown { term: u64 },
    /// Move the node's Raft store aside, and join the cluster under a new node id.
    Rejoin(Destination),
    /// The cluster has removed this node.
    Removed,
    /// Another process is running with this node's identity (node id) in the cluster.
    Duplicate,
}

/// The cluster that a node is to join again under a new node id, with the addresses of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    pub cluster: ClusterRef,
    /// Candidate member addresses of the cluster that this node will rejoin.
    pub addresses: Vec<String>,
    /// Whether this node's Raft store has committed log entries that are missing from the cluster that the node is
    /// about to rejoin.
    pub has_diverged: bool,
}

impl Destination {
    /// Returns the id, name and addresses of the node's current cluster, for a node that must rejoin that same cluster
    /// under a new node id.
    pub fn own_cluster(identity: &Identity, addresses: Vec<String>) -> Self {
        Self { cluster: ClusterRef::from_identity(identity), addresses, has_diverged: false }
    }
}

impl LogState {
    /// Whether all voters of `other` together would be no majority of this log's voters.
    fn outvotes(&self, other: &Self) -> bool {
        (1..=self.voters.len() / 2).contains(&other.voters.len())
    }
}

impl PeerState {
    fn has_grown_from(&self, voters: &BTreeSet<NodeId>) -> bool {
        !self.has_former_voter && self.log.as_ref().is_some_and(|log| log.voters.len() > voters.len())
    }
}

impl ClusterRef {
    pub(super) fn from_identity(identity: &Identity) -> Self {
        Self { id: identity.cluster.clone(), name: identity.cluster_name.clone() }
    }
}

pub(super) fn decide(view: &ClusterView) -> Decision {
    let mut decision = Decision::default();
    if let Some(action) = check_membership(view) {
        return Decision { action, ..decision };
    }
    check_restored(view, &mut decision);
    check_successor(view, &mut decision);
    check_predecessor(view, &mut decision);
    check_sibling(view, &mut decision);
    if decision.action == Action::None && view.me.log.is_some() {
        check_store(view, &mut decision);
    }
    decision
}

impl ClusterView {
    /// Returns the cluster that this node joins when an operator runs `cluster rejoin`. Normally this is the node's own
    /// cluster. If a disaster recovery has split the cluster in two and the other cluster has a leader, the other
    /// cluster is returned.
    pub fn manual_destination(&self) -> Option<Destination> {
        if let Some(related) =
            self.related_nodes.iter().find(|related| related.is_leader && !related.has_removed_us)
        {
            return Some(self.destination(&related.cluster, related.lacks_our_history));
        }
        let leader = self.leader()?;
        // The leader's quorum may depend on this node. Readmitting the node requires a quorum without it.
        let voters = &leader.log.as_ref().or(self.me.log.as_ref())?.voters;
        let remaining = self.peers.iter().filter(|peer| peer.can_vote && voters.contains(&peer.id)).count();
        (remaining * 2 > voters.len())
            .then(|| self.destination(&self.me.cluster, leader.difference.is_some()))
    }

    fn leader(&self) -> Option<&PeerState> {
        self.peers.iter().find(|peer| peer.is_leader && self.accepts_quorum_of(peer))
    }

    /// Whether the quorum of `leader` is authoritative for this node. If it has other voters and lacks this node's
    /// history, it must have grown from this node's quorum, or include a majority of this node's voters.
    fn accepts_quorum_of(&self, leader: &PeerState) -> bool {
        let Some((ours, theirs)) = self.me.log.as_ref().zip(leader.log.as_ref()) else { return true };
        let continues_ours = leader.difference != Some(Difference::History) && theirs.last >= ours.last;
        let follows = |peer: &&PeerState| {
            peer.leader == Some(leader.id) && peer.recorded_id.is_some_and(|id| ours.voters.contains(&id))
        };
        continues_ours
            || theirs.voters == ours.voters
            || leader.has_grown_from(&ours.voters)
            || (!ours.outvotes(theirs) && self.peers.iter().filter(follows).count() * 2 > ours.voters.len())
    }

    fn is_outvoted_by(&self, peer: &PeerState) -> bool {
        !peer.has_former_voter
            && self.me.log.as_ref().zip(peer.log.as_ref()).is_some_and(|(ours, theirs)| theirs.outvotes(ours))
    }

    /// Returns the peers whose records of this node's Raft log are used to detect that this node has lost entries. If
    /// this node follows a leader that has a quorum, only that leader is used, because the quorum's history is
    /// authoritative, unless a peer's voters outvote it. Peers whose log history has diverged from this node's are
    /// ignored, because their log indexes are not comparable.
    fn trusted_peers(&self) -> impl Iterator<Item = &PeerState> {
        let shares_history = |peer: &&PeerState| peer.difference != Some(Difference::History);
        self.peers
            .iter()
            .filter(shares_history)
            .filter(|peer| peer.is_leader || self.me.leader.is_none() || self.is_outvoted_by(peer))
    }

    /// Whether a peer's records show that this node's Raft log was once longer than it is now, which means that the
    /// node has lost entries.
    fn is_behind(&self, peer: &PeerState) -> bool {
        let last_index = self.me.log.as_ref().map(|log| log.last.map_or(0, |last| last.index));
        last_index
            .is_some_and(|last| peer.membership == MembershipStatus::Replaced || peer.high_water_mark > last)
    }

    fn related_node(&self, relation: ClusterRelation) -> Option<&RelatedNode> {
        let candidates = self.related_nodes.iter().filter(|related| related.relation == relation);
        candidates.max_by_key(|related| (!related.is_read_only, related.is_leader, related.keeps_history))
    }

    fn destination(&self, cluster: &ClusterRef, has_diverged: bool) -> Destination {
        Destination { cluster: cluster.clone(), addresses: self.addresses.clone(), has_diverged }
    }
}

fn check_membership(view: &ClusterView) -> Option<Action> {
    let is_removed = |peer: &PeerState| peer.membership == MembershipStatus::Removed;
    if view.trusted_peers().chain(view.leader()).any(is_removed) {
        return Some(Action::Removed);
    }
    let is_duplicate = |peer: &PeerState| {
        peer.reports_duplicate
            && (peer.membership == MembershipStatus::Replaced
                || (view.me.is_starting && view.is_behind(peer)))
    };
    view.trusted_peers().any(is_duplicate).then_some(Action::Duplicate)
}

/// Stops this node if a restored cluster has the addresses of so many voters that its own cannot get a quorum again. With
/// fewer, that may be a copy on the machine of a dead member, and the other voters may only be starting.
fn check_restored(view: &ClusterView, decision: &mut Decision) {
    let Some(name) = view.displaced.values().next() else { return };
    let remains = |voter: &&NodeId| {
        !view.displaced.contains_key(voter) || view.peers.iter().any(|peer| peer.id == **voter)
    };
    let is_lost = |log: &LogState| log.voters.iter().filter(remains).count() * 2 <= log.voters.len();
    if view.me.leader.is_none() && view.leader().is_none() && view.me.log.as_ref().is_some_and(is_lost) {
        (decision.action, decision.is_read_only) = (Action::Removed, true);
        return;
    }
    decision.alarms.push(format!(
        "a cluster that was restored from a backup of this one has the address of node {name}; if it replaces this \
         cluster, start the nodes with empty data directories, and otherwise remove node {name}"
    ));
}

/// Decides how this node reacts if another member of its cluster has formed a new cluster through disaster recovery
/// (`cluster recover`).
fn check_successor(view: &ClusterView, decision: &mut Decision) {
    let Some(related) = view.related_node(ClusterRelation::Successor) else { return };
    let has_quorum = view.me.leader.is_some() || view.leader().is_some();
    decision.keeps_history = related.lacks_our_write && (has_quorum || related.we_ran_after_recovery);
    let joins = match has_quorum {
        // Only the leader knows all writes. Its followers join afterwards, once they have no leader.
        true => view.me.leader == Some(view.me.id) && !related.lacks_our_write && related.has_write_we_lack,
        false => !decision.keeps_history && !view.peers.iter().any(|peer| peer.keeps_history),
    };
    if joins && !related.is_read_only {
        decision.action = match related.has_removed_us {
            true => Action::Removed,
            false => Action::Rejoin(view.destination(&related.cluster, related.lacks_our_write)),
        };
        decision.is_read_only = true;
        return;
    }
    decision.alarms.push(format!(
        "node {} was recovered into a separate cluster while this one was running; {REJOIN_HINT}",
        related.node
    ));
}

/// Decides what this node does if its cluster was created by disaster recovery (`cluster recover`) and the cluster that
/// it was meant to replace turns out to be still running.
fn check_predecessor(view: &ClusterView, decision: &mut Decision) {
    let Some(related) = view.related_node(ClusterRelation::Predecessor) else { return };
    let is_about_to_join = !related.has_write_we_lack && related.lacks_our_write;
    if related.is_leader && !is_about_to_join {
        decision.is_read_only = true;
        decision.alarms.push(format!(
            "this cluster was recovered from one that still has a quorum, led by node {}; {REJOIN_HINT}",
            related.node
        ));
        if view.me.is_only_member && !related.has_removed_us {
            decision.action = Action::Rejoin(view.destination(&related.cluster, true));
        }
    } else if related.keeps_history {
        decision.alarms.push(format!(
            "node {} has changes from before or after the recovery that this cluster lacks; {REJOIN_HINT}",
            related.node
        ));
    }
}

/// Handles the case that disaster recovery (`cluster recover`) was run separately on two members, which created two
/// clusters. Raises an alarm, and makes this node's cluster read-only if it has the higher cluster id, so that only one
/// of the two accepts writes.
fn check_sibling(view: &ClusterView, decision: &mut Decision) {
    let Some(related) = view.related_node(ClusterRelation::Sibling) else { return };
    decision.is_read_only |= view.me.cluster.id.0 > related.cluster.id.0;
    let node = &related.node;
    decision.alarms.push(format!("node {node} was also recovered, into a separate cluster; {REJOIN_HINT}"));
}

const REJOIN_HINT: &str = "run `flotilla --addr NODE cluster rejoin` for each node of the cluster to discard";

fn check_store(view: &ClusterView, decision: &mut Decision) {
    let me = &view.me;
    for peer in view.peers.iter().filter(|peer| peer.is_stale) {
        decision.alarms.push(stale_alarm(&peer.name));
    }
    // Until such a node has rejoined, it must neither be elected nor count towards a quorum.
    let has_diverged = has_diverged(view);
    decision.is_stale = has_diverged
        || match me.participation {
            Participation::Full => view
                .trusted_peers()
                .any(|peer| view.is_behind(peer) && (me.is_starting || peer.log.is_some())),
            Participation::Stale => true,
            Participation::Resumed { .. } => false,
        };
    if !decision.is_stale {
        return;
    }
    decision.action = match view.leader() {
        Some(_) => Action::Rejoin(view.destination(&me.cluster, has_diverged)),
        None if me.leader == Some(me.id) => {
            Action::StepDown { term: me.log.as_ref().map_or(0, |log| log.term) + 1 }
        }
        None => resume(view).unwrap_or_default(),
    };
    if decision.action == Action::None {
        decision.alarms.push(stale_alarm(&me.name));
    }
}

fn stale_alarm(node: &str) -> String {
    format!(
        "node {node} has an outdated data directory and does not vote; start the voters that are down, or run \
         `flotilla --addr NODE cluster recover` for the node with the newest data"
    )
}

/// Whether this node's replicated state has diverged from that of a quorum of reachable Raft voters.
fn has_diverged(view: &ClusterView) -> bool {
    let Some(LogState { voters, .. }) = &view.me.log else { return false };
    let is_majority = |count: usize| count * 2 > voters.len();
    let voting = || view.peers.iter().filter(|peer| voters.contains(&peer.id));
    if let Some(leader) = view.leader().filter(|leader| leader.difference == Some(Difference::History)) {
        // A leader that has only just been elected may be the one that has diverged.
        let agrees_with_us =
            |peer: &&PeerState| peer.can_vote && peer.difference.is_none() && peer.leader != Some(leader.id);
        return leader.has_grown_from(voters)
            || !is_majority(
                voting().filter(agrees_with_us).count() + usize::from(voters.contains(&view.me.id)),
            );
    }
    let has_leader = view.leader().is_some() || view.me.leader == Some(view.me.id);
    let outvotes =
        |peer: &PeerState| peer.difference == Some(Difference::History) && view.is_outvoted_by(peer);
    (view.leader().is_none() && view.peers.iter().any(outvotes))
        || (has_leader && is_majority(voting().filter(|peer| peer.difference.is_some()).count()))
}

/// Decides whether a node whose store has lost acknowledged log entries may take part in Raft again.
///
/// The node must wait while any voter is unreachable, because that voter may hold the only remaining copy of those
/// entries. Once all voters are reachable, the newest of their logs contains every surviving committed entry (Raft
/// §5.4.1), so it is safe to elect the voter with that log.
fn resume(view: &ClusterView) -> Option<Action> {
    if view.peers.iter().any(|peer| peer.difference.is_some()) {
        return None;
    }
    let mine = (view.me.id, view.me.log.as_ref()?);
    let logs: Vec<_> =
        view.peers.iter().filter_map(|peer| Some((peer.id, peer.log.as_ref()?))).chain([mine]).collect();
    let (id, newest) = logs.iter().max_by_key(|(id, log)| (log.last, log.voters.contains(id)))?;
    let is_present = |voter: &NodeId| logs.iter().any(|(id, _)| id == voter);
    let term = logs.iter().map(|(_, log)| log.term).max()? + 1;
    let is_safe = newest.voters.contains(id) && newest.voters.iter().all(is_present);
    is_safe.then_some(Action::Resume { floor: newest.last, term })
}

#[cfg(test)]
mod tests;
