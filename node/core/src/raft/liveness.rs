//! What the leader knows about the liveness of the members. This is soft state.
//!
//! A member is alive while it reports and stores the entries that it is sent; a leader, while a majority of the voters
//! is alive. The quorum, elections, placement, rollouts and the status all use this one definition.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use flotilla_raft_store::NodeId;
use tokio::{sync::watch, time::Instant};

/// How long a member may make no progress before it counts as stuck.
pub const STUCK_AFTER: Duration = Duration::from_secs(5);
/// Heartbeats a node may miss before it counts as down.
const MISSED_HEARTBEATS_MAX: u32 = 3;

/// How long the leader waits for nodes to apply a change, for each node of the cluster; see [`Liveness::wait_until_applied`].
const APPLY_WAIT_PER_NODE: Duration = Duration::from_millis(5);

/// The part of a node's periodic status report that Raft elections and membership changes depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    pub received_at: Instant,
    /// The Raft log index of the cluster state that the node has applied to its proxy.
    pub applied: u64,
    pub(crate) is_stopping: bool,
    /// Since when the node has been unable to store entries, because of its disk or because they do not reach it.
    pub(crate) stuck_since: Option<Instant>,
    pub(crate) is_disk_degraded: bool,
}

/// The leader's record of the last heartbeat that it received from each cluster member.
pub struct Liveness {
    /// How long a node may go without sending a status report to the leader before it counts as down.
    pub timeout: Duration,
    last: Mutex<BTreeMap<NodeId, Heartbeat>>,
    /// The latest Raft term in which this node has been the leader, and when that was first observed.
    leader_since: Mutex<Option<(u64, Instant)>>,
    changed: watch::Sender<()>,
    /// The last log index for which [`Liveness::wait_until_applied`] has returned.
    waited_for: AtomicU64,
}

impl Liveness {
    pub fn new(heartbeat_interval: Duration) -> Self {
        Self {
            timeout: heartbeat_interval * MISSED_HEARTBEATS_MAX,
            last: Mutex::default(),
            leader_since: Mutex::default(),
            changed: watch::Sender::new(()),
            waited_for: AtomicU64::new(0),
        }
    }

    pub fn record(&self, node: NodeId, heartbeat: Heartbeat) {
        let is_same = |previous: Heartbeat| {
            heartbeat.received_at.duration_since(previous.received_at) <= self.timeout
                && heartbeat == Heartbeat { received_at: heartbeat.received_at, ..previous }
        };
        let previous = self.lock().insert(node, heartbeat);
        if !previous.is_some_and(is_same) {
            self.changed.send_replace(());
        }
    }

    /// Returns a receiver that is notified when a node becomes live again or its heartbeat has new content.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Waits until all live nodes have reported the log index `index`, but at most a heartbeat interval, and less in a
    /// small cluster. A node that is slow or cut off delays only the first call for an index.
    ///
    /// Every node reports every change. A task that visits all nodes, or proposes an entry, for each of those reports
    /// would cost the square of their number.
    pub async fn wait_until_applied(&self, index: u64) {
        if self.waited_for.load(Relaxed) == index {
            return;
        }
        let mut changes = self.changes();
        let (mut behind, nodes) = {
            let last = self.lock();
            let behind = last.iter().filter(|(_, last)| last.applied < index).map(|(node, _)| *node);
            (Vec::from_iter(behind), u32::try_from(last.len()).unwrap_or(u32::MAX))
        };
        let deadline =
            Instant::now() + (APPLY_WAIT_PER_NODE * nodes).min(self.timeout / MISSED_HEARTBEATS_MAX);
        while let Some(&node) = behind.last() {
            if self.current(node).is_none_or(|last| last.applied >= index) {
                behind.pop();
            } else if tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
                break;
            }
        }
        self.waited_for.store(index, Relaxed);
    }

    /// The last heartbeat of `node`, however old it is.
    pub fn last(&self, node: NodeId) -> Option<Heartbeat> {
        self.lock().get(&node).copied()
    }

    /// The last heartbeat that the leader received from `node`; `None` if the node is down.
    pub fn current(&self, node: NodeId) -> Option<Heartbeat> {
        self.last(node).filter(|heartbeat| heartbeat.received_at.elapsed() <= self.timeout)
    }

    /// Returns the earliest time at which a live node will count as down unless it reports again; `None` if no node is
    /// live.
    pub fn next_expiry(&self) -> Option<Instant> {
        let now = Instant::now();
        self.lock().values().map(|last| last.received_at + self.timeout).filter(|at| *at >= now).min()
    }

    pub fn is_live(&self, node: NodeId) -> bool {
        self.current(node).is_some()
    }

    /// Whether `node` has recently sent a status report to the leader, and stores entries.
    pub fn is_healthy(&self, node: NodeId) -> bool {
        self.current(node).is_some_and(|heartbeat| heartbeat.stuck_since.is_none())
    }

    /// Time since a node was last known to be healthy; `None` if it has not reported to this leader.
    pub(crate) fn since_healthy(&self, node: NodeId) -> Option<Duration> {
        self.last(node).map(|last| last.stuck_since.unwrap_or(last.received_at).elapsed())
    }

    /// Whether this node has been the leader long enough to have received a periodic status report from every live
    /// node, so that it may mark nodes that have sent none as down.
    pub fn grace_period_elapsed(&self, leader_for: Duration) -> bool {
        leader_for >= self.timeout
    }

    /// Returns when this node became the Raft leader of `term`, which is the time of the first call in that term.
    pub fn leader_since(&self, term: u64) -> Instant {
        let mut since = self.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        since.take_if(|(known, _)| *known != term);
        since.get_or_insert_with(|| (term, Instant::now())).1
    }

    /// Whether this node, as the Raft leader of `term`, must not count `node` toward its quorum: it is stuck,
    /// or has sent no heartbeat for `timeout`. Heartbeats from earlier terms are ignored.
    pub(crate) fn is_unavailable(&self, node: NodeId, term: u64, timeout: Duration) -> bool {
        let leader_since = self.leader_since(term);
        match self.last(node).filter(|last| last.received_at >= leader_since) {
            Some(last) => last.received_at.elapsed() > timeout || last.stuck_since.is_some(),
            None => leader_since.elapsed() > timeout,
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Heartbeat>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_leader_waits_for_live_nodes_to_apply_a_change_but_not_for_long() {
        let liveness = Liveness::new(Duration::from_millis(500));
        let record = |node, applied| {
            let received_at = Instant::now();
            let heartbeat = Heartbeat {
                received_at,
                applied,
                is_stopping: false,
                stuck_since: None,
                is_disk_degraded: false,
            };
            liveness.record(NodeId(node), heartbeat);
        };
        let waited_ms = async |index| {
            let start = Instant::now();
            liveness.wait_until_applied(index).await;
            start.elapsed().as_millis()
        };
        record(0, 1);
        tokio::time::sleep(liveness.timeout * 2).await;
        (1..20).for_each(|node| record(node, 2));
        assert_eq!(waited_ms(2).await, 0, "node 0 is down");
        let report = async {
            tokio::time::sleep(Duration::from_millis(7)).await;
            (1..20).for_each(|node| record(node, 3));
        };
        assert_eq!(tokio::join!(waited_ms(3), report).0, 7);
        assert_eq!(waited_ms(4).await, 100);
        assert_eq!(waited_ms(4).await, 0, "the leader has already waited for this index");
        (1..300).for_each(|node| record(node, 3));
        assert_eq!(waited_ms(5).await, 500);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_never_reported_is_unavailable_once_the_leader_has_waited_for_it() {
        let timeout = Duration::from_secs(5);
        let liveness = Liveness::new(timeout / 10);
        let is_unavailable = |term| liveness.is_unavailable(NodeId(2), term, timeout);
        assert!(!is_unavailable(1));
        tokio::time::sleep(timeout * 2).await;
        assert!(is_unavailable(1));
        assert!(!is_unavailable(2), "a new term restarts the wait");
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_heartbeat_neither_counts_in_a_later_term_nor_schedules_a_wake_up() {
        let (liveness, node) = (Liveness::new(Duration::from_secs(1)), NodeId(2));
        let received_at = liveness.leader_since(1);
        liveness.record(
            node,
            Heartbeat {
                received_at,
                applied: 0,
                is_stopping: false,
                stuck_since: None,
                is_disk_degraded: false,
            },
        );
        assert_eq!(liveness.next_expiry(), Some(received_at + liveness.timeout));
        tokio::time::sleep(liveness.timeout * 2).await;
        assert_eq!(liveness.next_expiry(), None);
        assert!(liveness.is_unavailable(node, 1, liveness.timeout));
        assert!(!liveness.is_unavailable(node, 3, liveness.timeout));
    }
}
