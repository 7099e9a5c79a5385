//! The last status report that the leader has received from each node. The reports are kept only in memory, and are
//! lost when the leader changes.
//!
//! They are never written to the Raft log; only the decisions that the leader bases on them are, such as advancing a
//! rollout.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_proxy::GenerationStats;
use flotilla_raft_store::{Fleet, GenerationId, NodeId, Timestamp, Transition};
use flotilla_spec::AppName;
use imbl::ordmap::DiffItem;
use tokio::{sync::watch, time::Instant};

use crate::{
    cluster::observed::{GenerationReport, Generations, NodeLoad, ObservedNode, ObservedState, Rotation},
    raft::{
        disk::DiskStatus,
        liveness::{Heartbeat, Liveness, STUCK_AFTER},
        peer::PendingAppends,
    },
};

mod events;

use events::EventDetector;

/// A node's periodic status report, as it is sent to the leader.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// Sequence number that increases with each report that a node's process sends to the leader. A report that arrives
    /// out of order is dropped.
    pub sequence: u64,
    /// A random id that the node's process chooses at startup, so that the leader can distinguish processes with the
    /// same node id.
    pub incarnation: u64,
    pub applied: u64,
    pub connections: u64,
    pub store_bytes: u64,
    pub load: Arc<NodeLoad>,
    pub stopping: bool,
    pub disk: DiskStatus,
    pub rotation: Rotation,
    /// The names of the custom extensions compiled into a node, such as middleware layers and service discovery
    /// sources. App specs can use them on that node, but not necessarily on others; see `agent::extensions`.
    pub extensions: Arc<BTreeSet<String>>,
    pub stats: BTreeMap<(AppName, GenerationId), GenerationStats>,
    pub generations: GenerationReports,
}

/// The state of a node's config generations in its status report to the leader: unchanged, a delta, or in full.
#[derive(Clone, Debug, PartialEq)]
pub enum GenerationReports {
    /// The state of the node's config generations has not changed since its previous report to the leader.
    Unchanged,
    /// An incremental status report from a node to the leader. It lists only the config generations whose status has
    /// changed, or that were removed, since the node's earlier report with the number `sequence`.
    Delta {
        sequence: u64,
        changed: Generations,
        removed: Vec<(AppName, GenerationId)>,
    },
    Full(Generations),
}

impl GenerationReports {
    /// Computes how the status of a node's config generations has changed between two of the node's status reports to
    /// the leader. `previous` is the content of the earlier report, and `sequence` is its sequence number.
    pub fn diff(sequence: u64, previous: &Generations, current: &Generations) -> Self {
        let (mut changed, mut removed) = (Generations::new(), Vec::new());
        for difference in previous.diff(current) {
            match difference {
                DiffItem::Add(key, reported) | DiffItem::Update { new: (key, reported), .. } => {
                    changed.insert(key.clone(), reported.clone());
                }
                DiffItem::Remove(key, _) => removed.push(key.clone()),
            }
        }
        if changed.is_empty() && removed.is_empty() {
            return Self::Unchanged;
        }
        Self::Delta { sequence, changed, removed }
    }
}

pub struct Reports {
    pub liveness: Arc<Liveness>,
    pending_appends: Arc<PendingAppends>,
    latest: Mutex<BTreeMap<NodeId, ReceivedReport>>,
    events: Mutex<EventDetector>,
    /// When this node became the leader; `None` if it is not the leader.
    leader_since: Mutex<Option<Instant>>,
    absent_before: Mutex<Arc<BTreeMap<NodeId, Duration>>>,
    arrivals: Mutex<Arrivals>,
    changed: watch::Sender<()>,
}

/// Detects stalls of the leader. It reports to itself too, so only a stall keeps all reports from arriving.
#[derive(Default)]
struct Arrivals {
    /// When this leader last received a report from any node.
    last: Option<Instant>,
    stalled_until: Option<Instant>,
}

impl Arrivals {
    fn stalled_until(&self, now: Instant, timeout: Duration) -> Option<Instant> {
        // A report may be a heartbeat old when a stall begins, so two more let it expire.
        let is_stalled = self.last.is_some_and(|last| now.duration_since(last) > timeout * 2 / 3);
        is_stalled.then_some(now).or(self.stalled_until)
    }
}

struct ReceivedReport {
    at: Instant,
    /// Since when the node has been reporting to the leader without a gap long enough for it to count as down.
    live_since: Instant,
    is_unreachable: bool,
    /// Since when the node has been unreachable, stalled, or unable to write to its disk.
    stuck_since: Option<Instant>,
    /// The last status report that the leader received from a node. The state of the node's config generations is
    /// stored separately, in `generations`.
    report: Report,
    generations: Generations,
}

impl Reports {
    pub fn new(liveness: Arc<Liveness>) -> Self {
        Self {
            liveness,
            pending_appends: Arc::default(),
            latest: Mutex::default(),
            events: Mutex::default(),
            leader_since: Mutex::default(),
            absent_before: Mutex::default(),
            arrivals: Mutex::default(),
            changed: watch::Sender::new(()),
        }
    }

    /// Also judges the nodes by their responses to the leader's Raft messages.
    #[must_use]
    pub fn watching(self, pending_appends: Arc<PendingAppends>) -> Self {
        Self { pending_appends, ..self }
    }

    /// Whether a node is unreachable, stalled, or unable to write to its disk.
    pub fn is_stuck(&self, node: NodeId) -> bool {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.get(&node).is_some_and(|received| received.stuck_since.is_some())
    }

    /// Stores a node's status report on the leader. Returns false if it is a delta against a report that the leader
    /// does not have, in which case the node must send a full one.
    pub fn insert(&self, node: NodeId, mut report: Report, now: Instant) -> bool {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = latest.get(&node).filter(|previous| previous.report.incarnation == report.incarnation);
        if previous.is_some_and(|previous| previous.report.sequence >= report.sequence) {
            return true;
        }
        let still_live = previous.filter(|previous| now.duration_since(previous.at) <= self.liveness.timeout);
        let mut live_since = still_live.map_or(now, |previous| previous.live_since);
        let leader_since = *self.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        let mut arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        let stalled_until = arrivals.stalled_until(now, self.liveness.timeout);
        *arrivals = Arrivals { last: leader_since.map(|_| now), stalled_until };
        drop(arrivals);
        // The requests may be from an earlier term, or from before the node was started again.
        let limit = self.liveness.timeout.max(STUCK_AFTER);
        let is_unreachable = leader_since
            .is_some_and(|led| self.pending_appends.is_overdue(node, led.max(live_since), now, limit));
        let was_stuck = still_live.and_then(|previous| previous.stuck_since);
        let stores_nothing = is_unreachable || report.disk.is_unwritable;
        let stuck_since = (stores_nothing || report.load.is_stalled).then(|| was_stuck.unwrap_or(now));
        if was_stuck.is_some() && stuck_since.is_none() {
            // The deadlines of rollouts start again, as for a node that was down.
            live_since = now;
        }
        let same = previous.is_some_and(|previous| {
            previous.is_unreachable == is_unreachable
                && previous.report.stopping == report.stopping
                && previous.report.rotation == report.rotation
                && previous.report.disk == report.disk
                && previous.report.load.is_stalled == report.load.is_stalled
        });
        let update = std::mem::replace(&mut report.generations, GenerationReports::Unchanged);
        let has_changed = still_live.is_none() || update != GenerationReports::Unchanged || !same;
        let Some(generations) = apply_update(previous, update) else { return false };
        if let Some(previous) = previous {
            let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
            events.compare(node, &previous.generations, &generations, now);
        }
        let heartbeat = Heartbeat {
            received_at: now,
            applied: report.applied,
            is_stopping: report.stopping,
            // A node with a stalled worker still counts toward the quorum.
            stuck_since: stuck_since.filter(|_| stores_nothing),
            is_disk_degraded: report.disk.is_degraded,
        };
        self.liveness.record(node, heartbeat);
        latest.insert(
            node,
            ReceivedReport { at: now, live_since, is_unreachable, stuck_since, report, generations },
        );
        drop(latest);
        if has_changed {
            self.changed.send_replace(());
        }
        true
    }

    /// Returns a receiver that is notified when a node becomes live again or its status report to the leader changes.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Removes and returns the pending entries for the cluster's event log, such as a failing health probe, that the
    /// leader has derived from the nodes' status reports since the last call.
    pub fn take_events(&self) -> Vec<Transition> {
        std::mem::take(&mut self.events.lock().unwrap_or_else(PoisonError::into_inner).pending)
    }

    /// Returns the last status report that the leader received from a node, with its age but without the state of the
    /// node's config generations.
    pub fn last_report(&self, node: NodeId) -> Option<(Duration, Report)> {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let received = latest.get(&node)?;
        // A report from an earlier term of this leader says nothing about when the node was last up.
        let leader_since = *self.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        if leader_since.is_some_and(|since| received.at + self.liveness.timeout < since) {
            return None;
        }
        let report = Report {
            generations: GenerationReports::Unchanged,
            load: received.report.load.clone(),
            disk: received.report.disk.clone(),
            rotation: received.report.rotation.clone(),
            extensions: received.report.extensions.clone(),
            stats: BTreeMap::new(),
            ..received.report
        };
        Some((received.at.elapsed(), report))
    }

    /// Returns the status that a node reports to the leader for one config generation of an app; `None` if the node's
    /// last report is not current.
    pub fn generation(&self, node: NodeId, key: &(AppName, GenerationId)) -> Option<GenerationReport> {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let current = latest.get(&node).filter(|received| received.at.elapsed() <= self.liveness.timeout)?;
        current.generations.get(key).map(|reported| GenerationReport::clone(reported))
    }

    /// Sets when this node became the leader; `None` if it is not the leader.
    pub fn set_leader_since(&self, since: Option<Instant>) {
        let before =
            std::mem::replace(&mut *self.leader_since.lock().unwrap_or_else(PoisonError::into_inner), since);
        if before != since {
            *self.arrivals.lock().unwrap_or_else(PoisonError::into_inner) = Arrivals::default();
        }
    }

    /// Takes over what earlier leaders have recorded about absent nodes, at the start of a term.
    pub fn inherit_absences(&self, fleet: &Fleet, now: Timestamp) {
        let absences = fleet.absences.iter().map(|(node, absence)| (*node, now.since(absence.since)));
        *self.absent_before.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(absences.collect());
    }

    /// Returns the state of all nodes according to their status reports; `None` if this node is not the leader, because
    /// only the leader receives those reports.
    pub fn observed_if_leader(&self) -> Option<ObservedState> {
        let since = *self.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        since.map(|since| self.observed(since.elapsed()))
    }

    /// Returns a snapshot of the nodes' status reports, as input for the rollout planner.
    pub fn observed(&self, leader_for: Duration) -> ObservedState {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let reports = latest.iter().map(|(&node, received)| {
            let observed = ObservedNode {
                age: received.at.elapsed(),
                live_for: received.live_since.elapsed(),
                applied_index: received.report.applied,
                connections: received.report.connections,
                load: received.report.load.clone(),
                stats: received.report.stats.clone(),
                generations: received.generations.clone(),
                stopping: received.report.stopping,
                rotation: received.report.rotation.clone(),
                disk: received.report.disk.clone(),
                is_unreachable: received.is_unreachable,
                stuck_for: received.stuck_since.map_or(Duration::ZERO, |since| since.elapsed()),
            };
            (node, observed)
        });
        // The ages are taken first, so that a stall in between is noticed.
        let reports = reports.collect();
        let arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        ObservedState {
            reports,
            leader_for,
            since_stall: arrivals.stalled_until(Instant::now(), self.liveness.timeout).map(|at| at.elapsed()),
            report_timeout: self.liveness.timeout,
            lost_after: None,
            election_time: Duration::ZERO,
            absent_before: self.absent_before.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            newcomers: Default::default(),
            windows: BTreeMap::new(),
            balancers: Arc::default(),
        }
    }
}

/// Applies a node's full or delta status report, `update`, and returns the resulting state of its config generations;
/// `None` if it is a delta against a report that the leader does not have.
fn apply_update(previous: Option<&ReceivedReport>, update: GenerationReports) -> Option<Generations> {
    match update {
        GenerationReports::Full(generations) => Some(generations),
        GenerationReports::Unchanged => previous.map(|previous| previous.generations.clone()),
        GenerationReports::Delta { sequence, changed, removed } => {
            let previous = previous.filter(|previous| previous.report.sequence == sequence)?;
            let mut generations = previous.generations.clone();
            for key in removed {
                generations.remove(&key);
            }
            generations.extend(changed);
            Some(generations)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::observed::Readiness;

    const HEARTBEAT: Duration = Duration::from_millis(100);
    const NODE: NodeId = NodeId(2);

    fn key(generation: u64) -> (AppName, GenerationId) {
        (AppName::parse("web").unwrap(), GenerationId(generation))
    }

    /// Builds a test node's status for each config generation, from pairs of a generation id and the number of sessions
    /// and requests that still use it.
    fn with_pins<const N: usize>(in_use: [(u64, u64); N]) -> Generations {
        let entries = in_use.map(|(generation, in_use)| {
            let report = GenerationReport {
                readiness: Readiness::Serving,
                percent: 100,
                obstacle: None,
                warnings: Vec::new(),
                digest: [0; 32],
                in_use,
                targets: Vec::new(),
                failover: Vec::new(),
                can_respond: true,
                is_rising: false,
                taken_ports: Vec::new(),
                probes: Vec::new(),
                repairs: 0,
            };
            (key(generation), Arc::new(report))
        });
        entries.into_iter().collect()
    }

    fn report(incarnation: u64, sequence: u64, generations: GenerationReports) -> Report {
        let load = Arc::default();
        let stats = BTreeMap::new();
        Report {
            sequence,
            incarnation,
            applied: 1,
            connections: 0,
            store_bytes: 0,
            load,
            stopping: false,
            disk: DiskStatus::default(),
            rotation: Rotation::default(),
            extensions: Arc::default(),
            stats,
            generations,
        }
    }

    fn pins(reports: &Reports) -> Option<u64> {
        reports.generation(NODE, &key(7)).map(|report| report.in_use)
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_is_elected_again_does_not_show_the_reports_of_its_earlier_term() {
        let reports = Reports::new(Arc::new(Liveness::new(HEARTBEAT)));
        reports.set_leader_since(Some(Instant::now()));
        reports.insert(NODE, report(1, 1, GenerationReports::Full(with_pins([]))), Instant::now());
        tokio::time::advance(Duration::from_secs(300)).await;
        assert_eq!(reports.last_report(NODE).map(|(age, _)| age), Some(Duration::from_secs(300)));
        reports.set_leader_since(Some(Instant::now()));
        assert_eq!(reports.last_report(NODE), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_of_the_leader_starts_a_grace_period_and_a_silent_node_does_not() {
        let reports = Reports::new(Arc::new(Liveness::new(HEARTBEAT)));
        reports.set_leader_since(Some(Instant::now()));
        let has_grace = || !reports.observed(HEARTBEAT * 99).grace_period_elapsed();
        let own = |sequence| report(1, sequence, GenerationReports::Full(with_pins([])));
        reports.insert(NODE, own(0), Instant::now());
        let steps =
            [(1, false), (1, false), (1, false), (1, false), (3, true), (1, true), (1, true), (1, false)];
        for (sequence, (heartbeats, expected)) in (1..).zip(steps) {
            tokio::time::advance(HEARTBEAT * heartbeats).await;
            assert_eq!(has_grace(), expected, "before report {sequence}");
            reports.insert(NodeId(1), own(sequence), Instant::now());
            assert_eq!(has_grace(), expected, "after report {sequence}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unchanged_report_keeps_the_generations_of_the_full_one() {
        let reports = Reports::new(Arc::new(Liveness::new(HEARTBEAT)));
        assert!(
            !reports.insert(NODE, report(1, 1, GenerationReports::Unchanged), Instant::now()),
            "nothing is known yet"
        );
        assert!(reports.insert(
            NODE,
            report(1, 2, GenerationReports::Full(with_pins([(7, 5)]))),
            Instant::now()
        ));
        assert!(reports.insert(NODE, report(1, 3, GenerationReports::Unchanged), Instant::now()));
        assert_eq!(pins(&reports), Some(5));
        assert!(
            !reports.insert(NODE, report(2, 1, GenerationReports::Unchanged), Instant::now()),
            "a new process has no base"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_delta_applies_only_on_top_of_its_base_report() {
        let reports = Reports::new(Arc::new(Liveness::new(HEARTBEAT)));
        let (first, second, third) =
            (with_pins([(6, 1), (7, 5)]), with_pins([(7, 6), (8, 2)]), with_pins([(8, 2)]));
        let diff = GenerationReports::diff;
        assert_eq!(diff(1, &first, &with_pins([(6, 1), (7, 5)])), GenerationReports::Unchanged);
        let of_node = || reports.observed(Duration::ZERO).reports[&NODE].generations.clone();
        assert!(!reports.insert(NODE, report(1, 1, diff(9, &first, &second)), Instant::now()));
        assert!(reports.insert(NODE, report(1, 2, GenerationReports::Full(first.clone())), Instant::now()));
        assert!(reports.insert(NODE, report(1, 3, diff(2, &first, &second)), Instant::now()));
        assert_eq!(of_node(), second);
        // The previous report was lost, so this delta cannot be applied.
        assert!(!reports.insert(NODE, report(1, 5, diff(4, &second, &third)), Instant::now()));
        assert_eq!(of_node(), second);
        assert!(reports.insert(NODE, report(1, 6, GenerationReports::Unchanged), Instant::now()));
        assert!(reports.insert(NODE, report(1, 7, diff(6, &second, &third)), Instant::now()));
        assert_eq!(of_node(), third);
        assert!(
            !reports.insert(NODE, report(2, 1, diff(7, &third, &first)), Instant::now()),
            "a new process"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_that_arrives_late_is_dropped() {
        let reports = Reports::new(Arc::new(Liveness::new(HEARTBEAT)));
        assert!(reports.insert(
            NODE,
            report(1, 2, GenerationReports::Full(with_pins([(7, 5)]))),
            Instant::now()
        ));
        assert!(reports.insert(
            NODE,
            report(1, 1, GenerationReports::Full(with_pins([(7, 9)]))),
            Instant::now()
        ));
        assert_eq!(pins(&reports), Some(5));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_stops_reporting_is_down_and_its_return_is_a_change() {
        let reports = Reports::new(Arc::new(Liveness::new(HEARTBEAT)));
        reports.insert(NODE, report(1, 1, GenerationReports::Full(with_pins([(7, 5)]))), Instant::now());
        let mut changes = reports.changes();
        reports.insert(NODE, report(1, 2, GenerationReports::Unchanged), Instant::now());
        assert!(!changes.has_changed().unwrap(), "an unchanged report does not notify");
        tokio::time::advance(HEARTBEAT * 4).await;
        assert!(!reports.liveness.is_live(NODE));
        reports.insert(NODE, report(1, 3, GenerationReports::Unchanged), Instant::now());
        assert!(changes.has_changed().unwrap());
        changes.borrow_and_update();
        assert_eq!(reports.observed(Duration::ZERO).reports[&NODE].live_for, Duration::ZERO);
    }
}
