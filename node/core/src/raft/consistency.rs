//! Detects violations of Raft's assumptions: a store restored from an old copy, replicas with divergent histories, and
//! a cluster created by `cluster recover` while the original is still running.
//!
//! Every member compares itself with the others, once before it takes part in Raft and periodically afterwards. `poll`
//! queries the peers, `decide` turns their responses into a decision, and this file executes it. `progress` records the
//! highest log index that each voter is known to have stored, and `log_check` rejects Raft messages that contradict a
//! log before they reach openraft.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_api::v1;
use flotilla_raft_store::{Change, Fleet, NodeId, types::LogId};
use tokio::{sync::Notify, time::Instant};
use tracing::{error, info, warn};

use crate::{
    error::ApiError,
    raft::{elections, replica::Replica},
};

mod alarms;
mod decide;
pub mod log_check;
pub mod poll;
pub mod progress;

pub use decide::{Action, Destination};
use decide::{Decision, Difference, Participation};
use poll::Transport;

/// How often a node compares its Raft state with that of its peers to detect divergence, as a number of heartbeat
/// intervals. This interval is used by voters, and by nodes whose Raft log has lost acknowledged entries.
const VOTER_INTERVAL_HEARTBEATS: u32 = 4;
/// Interval at which a Raft learner compares its state with the voters to detect lost or divergent data, in heartbeats.
/// It is longer than on a voter because there may be many learners, and each calls every voter.
const LEARNER_INTERVAL_HEARTBEATS: u32 = 20;
/// Grace period after startup before this node reports that another process is using its node id, in heartbeat
/// intervals. During this period, the leader may still list this node's previous process under the id. A process that
/// still sends status reports afterwards counts as a duplicate.
const DUPLICATE_HEARTBEATS: u32 = 20;
/// Limits the CPU time spent on hashing the cluster state for comparison with other replicas. After computing a digest,
/// the node pauses for this many times as long as the computation took.
const DIGEST_PAUSE_FACTOR: u32 = 20;
/// How much longer a node waits before it hashes the cluster state again while Raft log entries keep arriving. Digests
/// are compared only at equal log indexes, which members then rarely have.
const BUSY_DIGEST_DELAY: Duration = Duration::from_secs(60);

/// The results of comparing this Raft replica with its peers to detect lost log entries or diverged state. They are not
/// persisted; a node rebuilds them after a restart.
#[derive(Default)]
pub struct Consistency {
    state: Mutex<State>,
    /// Wakes the task that compares this Raft replica with its peers, so that it runs its next comparison early.
    pub wake: Notify,
}

#[derive(Default)]
struct State {
    participation: Participation,
    /// Members whose replicated state differs from this node's. An entry is removed when the two state digests are
    /// equal again.
    differences: BTreeMap<NodeId, Difference>,
    /// Nodes of this cluster that have polled this node but are not in its state, with their address and the time of
    /// their last call. They have joined in a part of the history that this node lacks.
    unknown_callers: BTreeMap<NodeId, (String, Instant)>,
    digest: Option<v1::StateDigest>,
    next_digest: Option<Instant>,
    /// Whether this node has seen a Raft leader during any of its periodic consistency checks, which compare its Raft
    /// state with that of its peers.
    had_leader: bool,
    /// What this node decided to do after its last consistency check; `None` before the first check. The check compares
    /// the node's Raft state with that of its peers to detect lost or conflicting data.
    decision: Option<Decision>,
}

impl Consistency {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops this node from hashing its state, for simulations in which all nodes share one.
    #[cfg(any(fuzzing, feature = "testing"))]
    pub fn skip_digests(&self) {
        self.state().next_digest = Some(Instant::now() + Duration::from_secs(1 << 30));
    }

    /// Whether the Raft store has lost log entries that this node acknowledged, so that the node must not take part in
    /// Raft.
    pub fn is_stale(&self) -> bool {
        self.state().participation == Participation::Stale
    }

    /// Whether this node may grant its Raft vote to `candidate`, whose log ends at `last`. These checks are in addition
    /// to openraft's.
    ///
    /// It must not vote while its own log lacks entries that it has acknowledged. If it has resumed voting after such a
    /// loss, the candidate's log must reach the minimum position that was recorded then. It also must not vote for a
    /// candidate whose history has diverged from its own.
    pub(crate) fn may_vote_for(&self, candidate: NodeId, last: Option<LogId>) -> bool {
        let state = self.state();
        let is_recent_enough = match state.participation {
            Participation::Full => true,
            Participation::Stale => false,
            Participation::Resumed { floor } => last >= floor,
        };
        is_recent_enough && state.differences.get(&candidate) != Some(&Difference::History)
    }

    /// Rejects a user's Raft command if this cluster is read-only. A cluster becomes read-only when it has split into
    /// two independent clusters, for example through disaster recovery, and the other one accepts writes.
    pub(crate) fn check_writable(&self, change: &Change) -> Result<(), ApiError> {
        let is_internal = change.joining_member().is_some()
            || matches!(
                change,
                Change::TakeControl { .. }
                    | Change::Coordinate { .. }
                    | Change::UpdateMember { .. }
                    | Change::SetAvailability { .. }
            );
        match &self.state().decision {
            Some(decision) if decision.is_read_only && !is_internal => Err(ApiError::ReadOnly),
            Some(_) | None => Ok(()),
        }
    }

    fn record_difference(&self, node: NodeId, difference: Difference) {
        let mut state = self.state();
        if state.differences.get(&node) >= Some(&difference) {
            return;
        }
        state.differences.insert(node, difference);
        error!(%node, ?difference, "replica state differs from that of another member");
        self.wake.notify_one();
    }

    /// Stores the result of comparing this node's Raft state with its peers', logs the alarms that were raised or
    /// resolved, and returns the action that this node must take.
    fn record(&self, decision: Decision) -> Action {
        let mut state = self.state();
        let previous_alarms = state.decision.take().map(|before| before.alarms).unwrap_or_default();
        for alarm in decision.alarms.iter().filter(|alarm| !previous_alarms.contains(alarm)) {
            error!(alarm, "alarm raised");
        }
        if decision.alarms.is_empty() && !previous_alarms.is_empty() {
            info!("alarms of this node are resolved");
        }
        if decision.is_stale {
            state.participation = Participation::Stale;
        }
        state.decision.insert(decision).action.clone()
    }
}

/// Compares a newly opened Raft store with the state of the other nodes, to detect that it is stale or has diverged,
/// before this node takes part in Raft.
pub async fn check_at_start(replica: &Replica, transport: &impl Transport) -> Action {
    let started = Instant::now();
    loop {
        match check(replica, transport, poll::Phase::Starting).await {
            // The previous process of this node still counts as live for a moment.
            Action::Duplicate if started.elapsed() < replica.heartbeat * DUPLICATE_HEARTBEATS => {
                tokio::time::sleep(replica.heartbeat).await;
            }
            action => return action,
        }
    }
}

/// Periodically compares this Raft replica with its peers to detect lost log entries or diverged state. Returns once a
/// check yields an action that ends this node's cluster membership.
pub async fn watch(replica: &Replica, transport: &impl Transport) -> Action {
    loop {
        let is_urgent = elections::is_voter(replica, replica.me()) || replica.consistency.is_stale();
        let heartbeats = if is_urgent { VOTER_INTERVAL_HEARTBEATS } else { LEARNER_INTERVAL_HEARTBEATS };
        tokio::time::sleep(replica.heartbeat).await;
        let woken = replica.consistency.wake.notified();
        drop(tokio::time::timeout(replica.heartbeat * (heartbeats - 1), woken).await);
        refresh_digest(replica).await;
        match check(replica, transport, poll::Phase::Running).await {
            Action::None | Action::Resume { .. } => {}
            Action::StepDown { term } => replica.enter_term(term).await,
            action @ (Action::Rejoin(_) | Action::Removed | Action::Duplicate) => return action,
        }
    }
}

/// Polls the other nodes once to detect whether this node's Raft store is stale or has diverged from theirs, and
/// returns the action to take.
///
/// One possible action, rejoining the cluster under a new node id, abandons the local store. It is returned only if a
/// second poll, in which the leader confirms that it still has a quorum, gives the same result.
async fn check(replica: &Replica, transport: &impl Transport, phase: poll::Phase) -> Action {
    let view = poll::collect_view(replica, transport, phase, poll::Leadership::Assumed).await;
    let mut action = replica.consistency.record(decide::decide(&view));
    if matches!(action, Action::Rejoin(_)) {
        let view = poll::collect_view(replica, transport, phase, poll::Leadership::Confirmed).await;
        action = replica.consistency.record(decide::decide(&view));
    }
    if let Action::Resume { floor, term } = action {
        // The new term fences off leaders that still count entries which this store has lost as replicated.
        replica.enter_term(term).await;
        replica.consistency.state().participation = Participation::Resumed { floor };
        warn!("the data directory is outdated; all voters are reachable, resuming from the newest log");
    }
    action
}

async fn refresh_digest(replica: &Replica) {
    let (fleet, started) = (replica.fleet(), Instant::now());
    let is_changing = replica.now().since(fleet.time) < replica.heartbeat;
    let delay = if is_changing { BUSY_DIGEST_DELAY } else { Duration::ZERO };
    let is_due = {
        let state = replica.consistency.state();
        state.digest.as_ref().is_none_or(|digest| digest.index != fleet.index)
            && state.next_digest.is_none_or(|next| next + delay <= started)
    };
    if !is_due || replica.store_error.is_some() {
        return;
    }
    let digest_of =
        |fleet: &Fleet| v1::StateDigest { index: fleet.index, sha256: fleet.state_digest().into() };
    // Hash on the blocking pool, because the control threads also send heartbeats. The simulation is single-threaded
    // and must stay deterministic.
    let is_simulated =
        tokio::runtime::Handle::current().runtime_flavor() == tokio::runtime::RuntimeFlavor::CurrentThread;
    let digest = match is_simulated {
        true => Some(digest_of(&fleet)),
        false => tokio::task::spawn_blocking(move || digest_of(&fleet)).await.ok(),
    };
    let pause = started.elapsed() * DIGEST_PAUSE_FACTOR;
    let mut state = replica.consistency.state();
    (state.digest, state.next_digest) = (digest, Some(Instant::now() + pause));
}
