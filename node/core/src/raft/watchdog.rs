//! Applies the definition in `liveness` to this node: notices when its Raft makes no progress, and makes a leader step
//! down that cannot commit. Its heartbeats would otherwise keep the others from electing one that can.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_api::health::list_names;
use flotilla_raft_store::NodeId;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tracing::warn;

use super::{liveness::STUCK_AFTER, replica::Replica};

/// Number of heartbeat intervals without contact after which a voter no longer counts toward the quorum.
pub(super) const QUORUM_TIMEOUT_HEARTBEATS: u32 = 10;

#[derive(Default)]
pub struct Watchdog {
    /// Consecutive heartbeat intervals in which Raft has published no metrics. Unlike a time, this does not count a pause
    /// of the whole process.
    silent_ticks: AtomicU32,
    /// When and why this node stepped down; `None` once there is a leader again.
    resignation: Mutex<Option<(Instant, String)>>,
}

impl Watchdog {
    fn resignation(&self) -> MutexGuard<'_, Option<(Instant, String)>> {
        self.resignation.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Replica {
    /// Returns the age of Raft's metrics. openraft publishes them at least once per tick, from the task that also waits
    /// for the disk.
    pub(super) fn metrics_age(&self) -> Duration {
        self.heartbeat * self.watchdog.silent_ticks.load(Relaxed)
    }

    pub fn is_hung(&self) -> bool {
        self.metrics_age() > self.liveness.timeout.max(STUCK_AFTER)
    }

    /// Whether this node is the leader, and can commit changes.
    pub fn is_leading(&self) -> bool {
        self.leader_term().is_some() && self.has_quorum()
    }

    /// On the leader, whether a majority of the voters is alive. A busy one may miss a few heartbeats.
    pub fn has_quorum(&self) -> bool {
        self.has_quorum_within(self.heartbeat * QUORUM_TIMEOUT_HEARTBEATS)
    }

    pub fn has_quorum_within(&self, timeout: Duration) -> bool {
        let (unavailable, voters) = self.unavailable_voters(timeout);
        !self.is_hung() && unavailable.len() * 2 < voters
    }

    /// Says why this node has no quorum, if it is the leader or has stepped down.
    pub fn quorum_fault(&self) -> Option<String> {
        if self.leader_term().is_none() {
            return self.watchdog.resignation().clone().map(|(_, reason)| reason);
        }
        let (fleet, (unavailable, _)) =
            (self.fleet(), self.unavailable_voters(self.heartbeat * QUORUM_TIMEOUT_HEARTBEATS));
        let causes = [(false, "no reports arrive from"), (true, "no entries are stored by")].map(
            |(is_live, cause)| {
                let nodes = unavailable.iter().filter(|node| self.liveness.is_live(**node) == is_live);
                let names = Vec::from_iter(nodes.map(|node| fleet.node_name(*node)));
                (!names.is_empty()).then(|| format!("{cause} {}", list_names("node", &names)))
            },
        );
        (!self.has_quorum()).then(|| Vec::from_iter(causes.into_iter().flatten()).join(", and "))
    }

    /// Whether this node has just stepped down, and so lets the others stand for election first.
    pub(super) fn has_just_resigned(&self) -> bool {
        self.watchdog.resignation().as_ref().is_some_and(|(at, _)| at.elapsed() < self.leadership.patience())
    }

    /// Also returns the number of voters.
    fn unavailable_voters(&self, timeout: Duration) -> (Vec<NodeId>, usize) {
        let metrics = self.raft.metrics();
        let (membership, term) = {
            let metrics = metrics.borrow();
            (metrics.membership_config.clone(), metrics.current_term)
        };
        let voters = || membership.membership().voter_ids();
        let is_unavailable =
            |node: &NodeId| *node != self.me() && self.liveness.is_unavailable(*node, term, timeout);
        (voters().filter(is_unavailable).collect(), voters().count())
    }
}

pub async fn run(replica: Arc<Replica>) -> anyhow::Result<()> {
    let (mut metrics, mut ticker) = (replica.raft.metrics(), interval(replica.heartbeat));
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut ticks_without_quorum = 0;
    loop {
        ticker.tick().await;
        let Watchdog { silent_ticks, .. } = &replica.watchdog;
        let has_changed = metrics.borrow_and_update().has_changed();
        silent_ticks
            .store(if has_changed { 0 } else { silent_ticks.load(Relaxed).saturating_add(1) }, Relaxed);
        if replica.has_live_leader() {
            *replica.watchdog.resignation() = None;
        }
        // A Raft that hangs sends no heartbeats, and could not step down either.
        let term = replica.leader_term().filter(|_| !replica.has_quorum() && !replica.is_hung());
        ticks_without_quorum = if term.is_some() { ticks_without_quorum + 1 } else { 0 };
        if let Some(term) =
            term.filter(|_| replica.heartbeat * ticks_without_quorum > replica.leadership.patience())
        {
            let reason = replica.quorum_fault().unwrap_or_default();
            warn!(reason, "stepping down as the leader");
            *replica.watchdog.resignation() = Some((Instant::now(), reason));
            replica.peers.pending_appends.end_term(term);
            // A request that times out still takes effect.
            drop(timeout(replica.heartbeat, replica.enter_term(term + 1)).await);
            ticks_without_quorum = 0;
        }
    }
}
