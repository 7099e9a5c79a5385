//! Leader election with pre-vote, and leadership transfer. The goal is few and short elections.
//!
//! openraft 0.9 has neither pre-vote nor leadership transfer. Its behavior is:
//! - Every append and heartbeat from a leader renews a *lease* on the receiver (`handle_vote_req`). For
//!   `election_timeout_max` after that, the receiver rejects all vote requests.
//! - A candidate increments its term before it requests votes. If it loses, it rejects the healthy leader's next
//!   message with that higher term, and the leader steps down (`Notify::HigherVote`). So one returning node that has
//!   had no contact with the leader yet forces an election.
//! - When a leader fails, its followers wait for the lease and then for an election timeout: five seconds without writes.
//!
//! This module therefore replaces openraft's election timers, which are disabled (`enable_elect`). A voter that has
//! lost contact with the leader first sends a pre-vote (the `Canvass` RPC), and increments its term only if a majority
//! would vote for it. Before granting a vote, a voter ends the lease of a leader that has timed out or is transferring
//! leadership, by entering the new term without voting for a candidate. That is equivalent to observing a higher term,
//! which is always safe (Raft §5.1). openraft applies the remaining voting rules.
//!
//! openraft 0.10 has both, and its messages map to ours, but it cannot replace this module. Its followers still wait for
//! the lease and then for an election timeout, and its pre-vote cannot be told that a store is stale. Its upgrade guide
//! also wants both features off while any node runs 0.9.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use flotilla_api::v1;
use flotilla_raft_store::{
    Availability, LogEnd, NodeId,
    types::{LogId, Timings, Vote},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::{
    CommittedLeaderId, ServerState,
    error::RaftError,
    raft::{AppendEntriesRequest, VoteRequest, VoteResponse},
};
use tokio::{
    sync::{RwLock, RwLockReadGuard},
    time::Instant,
};
use tracing::{debug, info, warn};

use crate::raft::{convert, peer, replica::Replica};

/// Number of consecutive elections after which the election backoff stops growing.
const BACKOFF_EXPONENT_MAX: u32 = 5;
/// How many writes to disk follow each other between a vote and the first message of the elected leader.
const ELECTION_SYNCS: u32 = 6;
/// Lower bound of the timeout for a pre-vote response.
const PRE_VOTE_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// Timeout for a leadership transfer: the target must catch up on the log and win the election within it.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leadership transfer waits for the proposals that are in progress.
const PROPOSALS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// This node's election state: its last contact with a leader, its last vote, and any leadership transfer in progress.
pub struct LeadershipState {
    timings: Timings,
    started: Instant,
    /// The leader from which this node last received a message, and when; `None` if there has been none since it started.
    last_leader_contact: Mutex<Option<(NodeId, Instant)>>,
    /// The candidate that this node last voted for in a Raft election, which may be itself, and until when that
    /// election may last. `None` once a leader has made contact.
    last_vote: Mutex<Option<(NodeId, Instant)>>,
    /// Held exclusively during a Raft leadership transfer, and shared by proposals. The log must not grow during a
    /// transfer, because a node that lacks an entry loses the election.
    transfer_lock: RwLock<()>,
}

impl LeadershipState {
    pub fn new(timings: Timings) -> Self {
        Self {
            timings,
            started: Instant::now(),
            last_leader_contact: Mutex::default(),
            last_vote: Mutex::default(),
            transfer_lock: RwLock::default(),
        }
    }

    fn since_leader_contact(&self) -> Option<Duration> {
        self.last_leader_contact.lock().unwrap_or_else(PoisonError::into_inner).map(|(_, at)| at.elapsed())
    }

    /// Returns the leader that is in contact with this node, even if its Raft has not processed that.
    pub(super) fn recent_leader(&self) -> Option<NodeId> {
        let contact = *self.last_leader_contact.lock().unwrap_or_else(PoisonError::into_inner);
        contact.map(|(leader, _)| leader).filter(|_| self.has_recent_leader_contact())
    }

    /// How long an election may take, and so how long to wait for a lost leader or quorum.
    pub(super) fn patience(&self) -> Duration {
        2 * self.timings.election_max
    }

    /// Records a vote that took `sync_time` to store, and returns how much longer such a disk makes the election.
    fn record_vote(&self, candidate: NodeId, sync_time: Duration) -> Duration {
        let delay = sync_time.min(self.timings.election_max) * ELECTION_SYNCS;
        let until = Instant::now() + self.timings.election_min / 2 + delay;
        *self.last_vote.lock().unwrap_or_else(PoisonError::into_inner) = Some((candidate, until));
        delay
    }

    /// Whether this node recently voted for a node other than `candidate` in a Raft election. If so, that election may
    /// still be in progress.
    fn recently_voted_for_other(&self, candidate: NodeId) -> bool {
        let last_vote = self.last_vote.lock().unwrap_or_else(PoisonError::into_inner);
        last_vote.is_some_and(|(other, until)| other != candidate && Instant::now() < until)
    }

    /// Waits until no leadership transfer is in progress, and delays the next one until the guard is dropped.
    pub(crate) async fn defer_transfer(&self) -> RwLockReadGuard<'_, ()> {
        self.transfer_lock.read().await
    }

    /// Whether this node's last contact with the Raft leader is recent enough to report it to others as the current
    /// leader. After a longer gap, a new leader would have been elected.
    pub(crate) fn has_recent_leader_contact(&self) -> bool {
        self.since_leader_contact().is_some_and(|idle| idle < self.patience())
    }

    /// Whether the last leader contact was within the maximum election timeout (`election_max`), so that an
    /// unresponsive leader may just be busy.
    fn is_in_grace_period(&self) -> bool {
        self.since_leader_contact().is_some_and(|idle| idle < self.timings.election_max)
    }

    /// Returns how long this node must have had no contact with the leader before it votes for another candidate.
    ///
    /// This is less than the minimum election timeout (`election_min`). Voters receive the leader's last message at
    /// slightly different times, so with equal timeouts they could reject the first candidate to time out.
    fn leader_timeout(&self) -> Duration {
        self.timings.election_min.saturating_sub(self.timings.heartbeat / 2)
    }
}

impl Replica {
    /// Waits until this node knows the leader and its address, or has been up long enough to have been contacted by one.
    pub async fn wait_for_leader(&self) {
        let is_starting = || self.leadership.started.elapsed() < self.leadership.timings.election_max;
        let knows_leader = || self.leader().is_some_and(|leader| self.fleet().members.contains_key(&leader));
        while self.store_error.is_none() && is_starting() && !knows_leader() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the time of a message from a Raft leader, unless this node already knows a newer term or leader. The
    /// contact is recorded even if Raft then rejects the message.
    pub fn record_leader_contact(&self, leader: &Vote) {
        if leader.committed && leader.leader_id >= self.raft.metrics().borrow().vote.leader_id {
            *self.leadership.last_leader_contact.lock().unwrap_or_else(PoisonError::into_inner) =
                Some((leader.leader_id.node_id, Instant::now()));
            *self.leadership.last_vote.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }

    /// Whether this node is the leader and a quorum has acknowledged it within the maximum election timeout
    /// (`election_max`), during which those voters reject other candidates.
    pub(crate) fn leads_with_quorum(&self) -> bool {
        let idle = self.raft.metrics().borrow().millis_since_quorum_ack.map(Duration::from_millis);
        self.is_leading()
            && idle.is_some_and(|idle| idle + self.metrics_age() < self.leadership.timings.election_max)
    }

    /// Whether this node has recent contact with a leader, or is itself a leader with a quorum.
    fn has_active_leader(&self) -> bool {
        let is_follower = self.leader().is_some_and(|leader| leader != self.me());
        let has_contact = self
            .leadership
            .since_leader_contact()
            .is_some_and(|idle| idle < self.leadership.leader_timeout());
        (is_follower && has_contact) || self.leads_with_quorum()
    }

    /// Whether this node would vote for `candidate` in a Raft election, given that the candidate's last log id is
    /// `last`.
    fn would_vote(&self, candidate: NodeId, last: Option<LogId>) -> bool {
        !self.has_active_leader()
            && !self.leadership.recently_voted_for_other(candidate)
            && self.consistency.may_vote_for(candidate, last)
            && last >= self.log_end.as_ref().and_then(LogEnd::last)
    }

    /// Handles a pre-vote request from `candidate`, whose log ends at `last`.
    pub fn handle_pre_vote(&self, candidate: NodeId, last: Option<LogId>) -> v1::CanvassReply {
        let would_vote = self.store_error.is_none()
            && !self.is_hung()
            && !self.has_left(candidate)
            && self.would_vote(candidate, last);
        v1::CanvassReply { would_vote, leads: self.leads_with_quorum() }
    }

    /// Whether `node` has left the cluster. Such a node must not disrupt the remaining ones by starting elections.
    pub fn has_left(&self, node: NodeId) -> bool {
        self.fleet().members.get(&node).is_some_and(|member| member.availability == Availability::Left)
    }

    /// Handles a RequestVote RPC. `transfer_term` is the term of the leader that is transferring leadership to the
    /// candidate; 0 = no transfer.
    #[expect(clippy::result_large_err, reason = "openraft's errors")]
    pub async fn vote(
        &self,
        candidate: NodeId,
        request: VoteRequest<NodeId>,
        transfer_term: u64,
    ) -> Result<VoteResponse<NodeId>, RaftError<NodeId>> {
        if !self.consistency.may_vote_for(candidate, request.last_log_id) {
            let vote = self.raft.metrics().borrow().vote;
            return Ok(VoteResponse { vote, vote_granted: false, last_log_id: None });
        }
        self.end_lease(&request.vote, transfer_term).await;
        let started = Instant::now();
        let response = self.raft.vote(request).await?;
        if response.vote_granted {
            self.leadership.record_vote(candidate, started.elapsed());
        }
        Ok(response)
    }

    /// Ends the leader lease on this node if the Raft leader has timed out or is transferring leadership. While the
    /// lease is valid, openraft rejects every candidate's vote request. `transfer_term` is the term of the leader that
    /// is transferring leadership; 0 = no transfer.
    async fn end_lease(&self, candidate: &Vote, transfer_term: u64) {
        let mine = self.raft.metrics().borrow().vote;
        let (term, new) = (mine.leader_id.term, candidate.leader_id.term);
        if !mine.committed || new <= term || (self.has_active_leader() && transfer_term != term) {
            return;
        }
        self.enter_term(new).await;
    }

    /// Raises this node's term without voting for any candidate.
    pub(crate) async fn enter_term(&self, term: u64) {
        let current = self.raft.metrics().borrow().vote.leader_id.term;
        // `prev_log_id` matches no entry, so openraft adopts the request's vote and leaves the log unchanged.
        let nonexistent = LogId::new(CommittedLeaderId::new(current, peer::ANY_NODE), u64::MAX - 1);
        let request = AppendEntriesRequest {
            vote: Vote::new(term, peer::ANY_NODE),
            prev_log_id: Some(nonexistent),
            entries: Vec::new(),
            leader_commit: None,
        };
        if let Err(err) = self.raft.append_entries(request).await {
            debug!(error = %err, "failed to enter a new term");
        }
    }
}

/// Runs the election timer on every member, and starts elections while this node is a voter without leader contact.
/// `send` sends a pre-vote request with this node's last log id to another voter, and returns `None` if the voter is
/// unreachable.
pub async fn run<F: Future<Output = Option<v1::CanvassReply>>>(
    replica: Arc<Replica>,
    send: impl Fn(NodeId, Option<LogId>) -> F,
) -> anyhow::Result<()> {
    let Timings { heartbeat, election_min, election_max, .. } = replica.leadership.timings;
    let mut ticker = tokio::time::interval(heartbeat);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let base_timeout = election_min + jitter(heartbeat);
    // After a full cluster restart, the previous leader is the most likely to win, so it starts at once.
    let mut election_timeout = if replica.was_leader { Duration::ZERO } else { base_timeout };
    let mut since = Instant::now();
    let mut attempts = 0;
    loop {
        let _tick_or_timeout = tokio::time::timeout_at(since + election_timeout, ticker.tick()).await;
        let (state, voters) = {
            let metrics = replica.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.state, metrics.membership_config.membership().get_joint_config().clone())
        };
        let can_vote = voters.iter().any(|voters| voters.contains(&replica.me()));
        if state == ServerState::Leader || !can_vote || replica.has_just_resigned() {
            (since, election_timeout, attempts) = (Instant::now(), base_timeout, 0);
            continue;
        }
        let waited = since.elapsed();
        if let Some(idle) = replica.leadership.since_leader_contact().filter(|idle| *idle < waited) {
            // A leader has made contact since the timer started.
            (since, election_timeout, attempts) = (Instant::now() - idle, base_timeout, 0);
            continue;
        }
        if waited < election_timeout {
            continue;
        }
        // Randomize the timeout, so that two simultaneous candidates do not collide again.
        election_timeout = heartbeat / 2 + jitter(heartbeat);
        // On a busy machine the pre-vote is slow, and the leader or another candidate may make contact meanwhile.
        let (asked, leadership, me) = (Instant::now(), &replica.leadership, replica.me());
        let is_silent = || {
            leadership.since_leader_contact().is_none_or(|idle| idle > asked.elapsed())
                && !leadership.recently_voted_for_other(me)
        };
        if pre_vote(&replica, &voters, &send).await && is_silent() {
            info!("no contact with a leader and pre-vote succeeded; starting an election");
            let started = Instant::now();
            leadership.record_vote(me, election_max);
            replica.raft.trigger().elect().await.context("failed to start an election")?;
            // Raft responds once it has stored its vote. Until then, the disk counts as slow.
            let _stored_or_stopped = replica.raft.with_raft_state(|_| ()).await;
            election_timeout += leadership.record_vote(me, started.elapsed());
            // Back off, because collecting the votes can be slow on a busy machine.
            election_timeout += (election_min / 2 * 2_u32.pow(attempts)).min(election_max);
            attempts = (attempts + 1).min(BACKOFF_EXPONENT_MAX);
        }
        since = Instant::now();
    }
}

fn jitter(max: Duration) -> Duration {
    max.mul_f64(rand::random())
}

/// Runs a pre-vote round, and returns whether a majority would vote for this node. During a membership change, both
/// configurations need a majority.
async fn pre_vote<F: Future<Output = Option<v1::CanvassReply>>>(
    replica: &Replica,
    voters: &[BTreeSet<NodeId>],
    send: impl Fn(NodeId, Option<LogId>) -> F,
) -> bool {
    let (me, last) = (replica.me(), replica.log_end.as_ref().and_then(LogEnd::last));
    if !replica.consistency.may_vote_for(me, last) {
        return false;
    }
    let send = async |node| match tokio::time::timeout(
        replica.heartbeat.max(PRE_VOTE_TIMEOUT_MIN),
        send(node, last),
    )
    .await
    {
        Ok(Some(reply)) => PreVoteResult::Reply(reply),
        Ok(None) => PreVoteResult::Unreachable,
        Err(_) => PreVoteResult::TimedOut,
    };
    let others: BTreeSet<NodeId> = voters.iter().flatten().copied().filter(|node| *node != me).collect();
    let mut responses: FuturesUnordered<_> =
        others.into_iter().map(async |node| (node, send(node).await)).collect();
    let mut granted = BTreeSet::from([me]);
    // Also wait for the known leader's response: if it is only slow, as on a busy machine, it reports that it still leads.
    let mut leader = replica.leader().filter(|leader| *leader != me);
    loop {
        if leader.is_none() && has_joint_quorum(voters, &granted) {
            return true;
        }
        let Some((node, response)) = responses.next().await else { return false };
        match response {
            PreVoteResult::Reply(v1::CanvassReply { leads: true, .. }) => return false,
            PreVoteResult::Reply(v1::CanvassReply { would_vote: true, .. }) => drop(granted.insert(node)),
            // A leader that is reachable but too busy to respond gets a grace period.
            PreVoteResult::TimedOut if leader == Some(node) && replica.leadership.is_in_grace_period() => {
                return false;
            }
            PreVoteResult::Reply(_) | PreVoteResult::TimedOut | PreVoteResult::Unreachable => {}
        }
        leader = leader.filter(|leader| *leader != node);
    }
}

fn has_joint_quorum(voters: &[BTreeSet<NodeId>], granted: &BTreeSet<NodeId>) -> bool {
    !voters.is_empty() && voters.iter().all(|voters| voters.intersection(granted).count() * 2 > voters.len())
}

/// The result of a pre-vote request to another voter.
enum PreVoteResult {
    Reply(v1::CanvassReply),
    /// The voter did not respond to the pre-vote request in time.
    TimedOut,
    /// The pre-vote request failed, for example because the connection was refused.
    Unreachable,
}

/// Sends a pre-vote request to `node` over gRPC, for [`run`]. Returns `None` if the call failed.
pub async fn send_pre_vote(
    replica: Arc<Replica>,
    node: NodeId,
    last: Option<LogId>,
) -> Option<v1::CanvassReply> {
    let mut client = replica.peers.client(node).ok()?;
    let request = v1::CanvassRequest {
        envelope: replica.peers.envelope(node),
        last_log_id: last.as_ref().map(convert::log_id_to_pb),
    };
    Some(client.canvass(request).await.ok()?.into_inner())
}

/// Transfers leadership to the voter `to` once it has the whole log. Returns when `to` is the leader.
pub async fn transfer_leadership(replica: &Replica, to: NodeId) -> anyhow::Result<()> {
    let _guard = tokio::time::timeout(PROPOSALS_TIMEOUT, replica.leadership.transfer_lock.write())
        .await
        .map_err(|_elapsed| {
            anyhow!("changes or another transfer were still in progress after {PROPOSALS_TIMEOUT:?}")
        })?;
    let term = replica.leader_term().context("this node is not the leader")?;
    let result = tokio::time::timeout(TRANSFER_TIMEOUT, run_transfer(replica, term, to)).await;
    let name = replica.fleet().node_name(to);
    result
        .map_err(|_elapsed| anyhow!("node {name} did not become leader within {TRANSFER_TIMEOUT:?}"))?
        .with_context(|| format!("node {name} did not become leader"))?;
    info!(%to, "leadership transferred");
    Ok(())
}

async fn run_transfer(replica: &Replica, term: u64, to: NodeId) -> anyhow::Result<()> {
    let is_caught_up = || {
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow();
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&to).copied().flatten());
        matched.map(|matched| matched.index) >= metrics.last_log_index
    };
    while !is_caught_up() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut client = replica.peers.client(to)?;
    let request = v1::TakeOverRequest { envelope: replica.peers.envelope(to), term };
    client.take_over(request).await.map_err(|status| anyhow!("{}", status.message()))?;
    let mut metrics = replica.raft.metrics();
    metrics.wait_for(|metrics| metrics.current_leader == Some(to)).await?;
    Ok(())
}

pub fn is_voter(replica: &Replica, node: NodeId) -> bool {
    replica.raft.metrics().borrow().membership_config.membership().voter_ids().any(|voter| voter == node)
}

/// Whether this leader has not heard from `node` for so long that a transfer to it would only hold up changes.
pub fn is_down(replica: &Replica, node: NodeId) -> bool {
    let is_silent = |term| replica.liveness.is_unavailable(node, term, TRANSFER_TIMEOUT);
    node != replica.me() && !replica.liveness.is_live(node) && replica.leader_term().is_some_and(is_silent)
}

/// Returns the most up-to-date healthy voter to transfer leadership to, or `None` if there is no eligible voter.
pub fn pick_transferee(replica: &Replica) -> Option<NodeId> {
    let metrics = replica.raft.metrics();
    let metrics = metrics.borrow();
    let voters = metrics.membership_config.membership().voter_ids();
    let matched = |node: &NodeId| {
        let replication = metrics.replication.as_ref()?;
        replication.get(node)?.map(|matched| matched.index)
    };
    let fleet = replica.fleet();
    let may_lead = |node: &NodeId| {
        *node != replica.me()
            && fleet.members.get(node).is_some_and(|member| !member.drain.is_some_and(|drain| drain.leaves))
            && replica
                .liveness
                .current(*node)
                .is_some_and(|last| !last.is_stopping && last.stuck_since.is_none() && !last.is_disk_degraded)
    };
    voters.filter(may_lead).max_by_key(|node| (matched(node), std::cmp::Reverse(*node)))
}

/// Transfers leadership to a healthy voter, if there is one, whenever this leader is no longer a voter, is being
/// removed, or is low on disk space.
pub async fn transfer_when_ineligible(replica: Arc<Replica>) -> anyhow::Result<()> {
    let mut ticker = tokio::time::interval(replica.heartbeat);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        // Once it has left, the others no longer accept its request to take over.
        let me = replica.fleet().members.get(&replica.me()).cloned();
        let is_leaving = me.is_some_and(|me| me.drain.is_some_and(|drain| drain.leaves));
        if replica.leader_term().is_none()
            || (replica.store.has_free_space() && is_voter(&replica, replica.me()) && !is_leaving)
        {
            continue;
        }
        let Some(to) = pick_transferee(&replica) else { continue };
        if let Err(err) = transfer_leadership(&replica, to).await {
            warn!(%to, error = format!("{err:#}"), "failed to transfer leadership");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let check = |voters: &[&[u64]], granted: &[u64], expected| {
            let voters: Vec<_> = voters.iter().map(|ids| set(ids)).collect();
            assert_eq!(has_joint_quorum(&voters, &set(granted)), expected, "{voters:?} {granted:?}");
        };
        check(&[&[1, 2, 3]], &[1], false);
        check(&[&[1, 2, 3]], &[1, 3], true);
        check(&[&[1, 2]], &[1], false);
        check(&[&[1]], &[1], true);
        check(&[&[1, 2, 3], &[3, 4, 5]], &[1, 3], false);
        check(&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4], true);
        check(&[], &[1], false);
    }

    #[tokio::test(start_paused = true)]
    async fn a_vote_protects_its_election_for_longer_on_a_slow_disk() {
        for (sync_ms, after_ms, expected) in [
            (5, 700, true),
            (5, 800, false),
            (1_000, 6_000, true),
            (1_000, 7_000, false),
            (60_000, 20_000, false),
        ] {
            let state = LeadershipState::new(Timings::PRODUCTION);
            state.record_vote(NodeId(2), Duration::from_millis(sync_ms));
            tokio::time::advance(Duration::from_millis(after_ms)).await;
            assert_eq!(state.recently_voted_for_other(NodeId(3)), expected, "{sync_ms} {after_ms}");
            assert!(!state.recently_voted_for_other(NodeId(2)));
        }
    }

    #[tokio::test]
    async fn a_pre_vote_starts_no_election_if_a_leader_or_a_candidate_has_made_contact_meanwhile() {
        use flotilla_raft_store::{ClusterId, Identity, Store, StoreOptions};

        let (directory, me, other) = (tempfile::tempdir().unwrap(), NodeId(2), NodeId(3));
        let text = "name = 'n2'\nregion = 'a'\nzone = 'a'\ndata_dir = '/nowhere'\n\
                    [cluster]\nlisten = '127.0.0.1:7400'\n[traffic]\naddress = '127.0.0.1'";
        let config = toml::from_str::<crate::config::ConfigFile>(text).unwrap().resolve().unwrap();
        let (cluster, name) = (ClusterId("a".to_owned()), "n2".to_owned());
        let identity = Identity { cluster, cluster_name: name.clone(), node: me, node_name: name };
        let options = StoreOptions { free_space_min_bytes: 0, ..StoreOptions::default() };
        let opened = Store::create(directory.path(), &identity, options).await.unwrap();
        let (replica, _proposer) = Replica::start(opened, peer::Connector::default(), &config).await.unwrap();
        // The address is invalid, so Raft sends nothing.
        let voters = [me, other].map(|node| (node, openraft::BasicNode::new("no address")));
        replica.raft.initialize(std::collections::BTreeMap::from(voters)).await.unwrap();
        let term =
            async || replica.raft.with_raft_state(|state| state.vote_ref().leader_id.term).await.unwrap();
        let first = term().await;
        tokio::time::pause();

        let (requests, mut pre_votes) = tokio::sync::mpsc::channel(1);
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(run(replica.clone(), move |_, _| {
            let (reply, response) = tokio::sync::oneshot::channel();
            requests.try_send(reply).unwrap();
            async move { response.await.ok() }
        }));
        let mut pending = pre_votes.recv().await.unwrap();
        for (contact, expected) in [("leader", first), ("candidate", first), ("nobody", first + 1)] {
            *replica.leadership.last_vote.lock().unwrap() = None;
            match contact {
                "leader" => replica.record_leader_contact(&Vote::new_committed(first, other)),
                "candidate" => _ = replica.leadership.record_vote(other, Duration::ZERO),
                _ => {}
            }
            pending.send(v1::CanvassReply { would_vote: true, leads: false }).unwrap();
            pending = pre_votes.recv().await.unwrap();
            assert_eq!(term().await, expected, "{contact}");
        }
    }
}
