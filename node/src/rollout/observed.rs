//! What the nodes report, as plain data with ages instead of clocks, so that a test can repeat a plan made from it.
//!
//! This is soft state of the leader. Nothing here is ever written to the log; only transitions that follow from it
//! are.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::GenerationStats;
use flotilla_raft_store::{Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;
use imbl::OrdMap;

use crate::disk::DiskStatus;

/// A node's report on everything that it runs or was asked for. A copy shares its content with the original.
pub(crate) type Generations = OrdMap<(AppName, GenerationId), Arc<GenerationReport>>;

/// Everything that a leader has heard from its nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ObservedState {
    pub(crate) reports: BTreeMap<NodeId, ObservedNode>,
    /// How long this leader has led.
    pub(crate) leader_for: Duration,
    /// How long a node may be silent before it counts as down: three heartbeats. A leader that has led for less holds
    /// nothing against any node: reports may still be on their way to it.
    pub(crate) report_timeout: Duration,
    /// How long a node may be silent before it is lost, so that other nodes stand in for it. `None`: never.
    pub(crate) lost_after: Option<Duration>,
    /// What both generations of an app did since a node's step began, for each node that bakes.
    pub(crate) windows: BTreeMap<(AppName, NodeId), BakeWindow>,
    /// The load balancers outside the fleet, as they were last seen.
    pub(crate) balancers: Arc<Vec<ObservedBalancer>>,
}

/// What the new generation did on a node and, in the same time, the old one on all nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct BakeWindow {
    /// How long this leader has watched the node.
    pub(crate) age: Duration,
    pub(crate) new: GenerationStats,
    pub(crate) old: GenerationStats,
    /// Requests of the app on the node, whichever generation took them.
    pub(crate) node_requests: u64,
    pub(crate) baseline: Baseline,
    /// Whether the requests have stopped as well on the nodes that the old generation has to itself.
    pub(crate) others_silent: bool,
}

/// Load of an app on a node, per minute, before a generation took its current share there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Baseline {
    pub(crate) requests: u64,
    /// Lowest rate at any time; 0 if requests come in bursts.
    pub(crate) min_rate: u64,
    /// Connections that were refused before a request or session began.
    pub(crate) rejected: u64,
}

impl Baseline {
    /// Number of events that a rate `per_minute` makes in this time.
    pub(crate) fn expected_count(per_minute: u64, time: Duration) -> u64 {
        let count = u128::from(per_minute) * time.as_millis() / 60_000;
        u64::try_from(count).unwrap_or(u64::MAX)
    }
}

/// Whether none or nearly none came where `usual` would have.
pub(crate) fn is_silence(actual: u64, expected: u64) -> bool {
    actual * 20 < expected
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ObservedBalancer {
    pub(crate) name: String,
    /// The apps that the balancer is told about; empty means all.
    pub(crate) apps: BTreeSet<AppName>,
    /// Nodes where it sends new sessions of each app, or may by now; `None` if it does not say.
    pub(crate) routes: Option<Arc<BTreeSet<(NodeId, AppName)>>>,
}

/// Whether the balancers confirm that they send no new sessions of an app to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BalancerDrainStatus {
    /// No balancer is told about the app, so only time and quiet can tell.
    NoneConfigured,
    /// Some balancer cannot be seen, and none was seen to send any.
    Unknown,
    StillRouting,
    Confirmed,
}

/// The last report of a node, with its age.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ObservedNode {
    /// Age of the report.
    pub(crate) age: Duration,
    /// How long the node has been reporting without a gap, as this leader saw it. Deadlines of a node that was down
    /// count from its return.
    pub(crate) live_for: Duration,
    /// Log index up to which the node had acted when it reported.
    pub(crate) applied_index: u64,
    pub(crate) connections: u64,
    pub(crate) load: Arc<NodeLoad>,
    /// Whether the node was asked to stop, so that balancers should send it nothing new.
    pub(crate) stopping: bool,
    pub(crate) disk: DiskStatus,
    pub(crate) generations: Generations,
    /// Totals of the generations that a rollout compares.
    pub(crate) stats: BTreeMap<(AppName, GenerationId), GenerationStats>,
    /// Load before the rollout, by the generation that the rollout leads to.
    pub(crate) baselines: BTreeMap<(AppName, GenerationId), Baseline>,
}

/// Current load of a node.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeLoad {
    /// Time since the last request, or the last session on which the client sent something, began. Checks of
    /// balancers, which connect and go, do not count.
    pub(crate) quiet_for: Duration,
    /// Use of the processors that the node's process may use, in percent.
    pub(crate) cpu_percent: u32,
    /// Load of each app that is not idle.
    pub(crate) apps: BTreeMap<AppName, AppLoad>,
    /// Whether memory runs short, so that new connections are turned away.
    pub(crate) overloaded: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppLoad {
    /// Number of open connections.
    pub(crate) connections: u64,
    /// New HTTP requests, and TCP sessions on which the client sent something, per second.
    pub(crate) requests_per_second: u64,
}

/// A node's report on one generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GenerationReport {
    pub(crate) readiness: Readiness,
    /// Share of the app's clients that the generation has on the node, in percent; 0 unless it serves.
    pub(crate) percent: u8,
    /// What is missing, or why the generation was rejected; empty if nothing is missing. A generation that is
    /// `Serving` with a detail serves, but would not be called ready.
    pub(crate) detail: String,
    pub(crate) warnings: Vec<String>,
    /// SHA-256 of the canonical spec that the node compiled.
    pub(crate) digest: [u8; 32],
    /// Number of sessions and requests that still use the generation.
    pub(crate) in_use: u64,
    pub(crate) targets: Vec<TargetReport>,
    /// Ports of the generation that processes outside the fleet hold on the node, which is why it was rejected.
    pub(crate) taken_ports: Vec<u16>,
    /// Reports on the probes that are asked now, in the order of the spec.
    pub(crate) probes: Vec<ProbeReport>,
    /// How often what was served differed from what was decided and was put right, since the node started.
    pub(crate) repairs: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    Preparing,
    Ready,
    /// The generation takes the app's new sessions and requests on the node.
    Serving,
    Draining,
    Removed,
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TargetReport {
    /// The target as the user wrote it.
    pub(crate) target: String,
    pub(crate) resolution: Resolution,
    pub(crate) endpoints: u32,
    pub(crate) available: u32,
    /// Number of endpoints that were taken out because of failures in a row, whatever their checks say.
    pub(crate) ejected: u32,
    pub(crate) detail: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProbeReport {
    pub(crate) name: String,
    pub(crate) kind: ProbeKind,
    pub(crate) state: ProbeState,
    /// Why the probe does not pass; empty if it does.
    pub(crate) detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeKind {
    Readiness,
    Liveness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeState {
    /// There are too few answers yet.
    Pending,
    Passing,
    Failing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolution {
    Pending,
    Resolved,
    Failed,
}

impl ObservedState {
    /// The report of a live node; `None` if the node is down or this leader has never heard of it.
    pub(crate) fn recent_report(&self, node: NodeId) -> Option<&ObservedNode> {
        self.reports.get(&node).filter(|report| report.age <= self.report_timeout)
    }

    /// A node that does what is decided. `None`: down, or its disk takes no changes. It will catch up, and nothing waits
    /// for it.
    pub(crate) fn live(&self, node: NodeId) -> Option<&ObservedNode> {
        self.recent_report(node).filter(|report| !report.disk.is_unwritable)
    }

    pub(crate) fn live_members(&self, fleet: &Fleet) -> BTreeSet<NodeId> {
        fleet.members.keys().copied().filter(|node| self.live(*node).is_some()).collect()
    }

    pub(crate) fn lost_members(&self, fleet: &Fleet) -> BTreeSet<NodeId> {
        fleet.members.keys().copied().filter(|node| self.is_lost(*node)).collect()
    }

    /// How long a node has been silent, as far as this leader knows.
    pub(crate) fn silent_for(&self, node: NodeId) -> Duration {
        self.reports.get(&node).map_or(self.leader_for, |report| report.age)
    }

    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.grace_period_elapsed() && self.lost_after.is_some_and(|after| self.silent_for(node) >= after)
    }

    /// Whether silent nodes count as down. False while a node may simply not have found this leader yet.
    pub(crate) fn grace_period_elapsed(&self) -> bool {
        self.leader_for >= self.report_timeout
    }

    pub(crate) fn drain_status(&self, node: NodeId, app: &AppName) -> BalancerDrainStatus {
        drain_status(&self.balancers, node, app)
    }
}

/// What all balancers together say about an app on a node.
pub(crate) fn drain_status(
    balancers: &[ObservedBalancer],
    node: NodeId,
    app: &AppName,
) -> BalancerDrainStatus {
    let handles_app = |balancer: &&ObservedBalancer| balancer.apps.is_empty() || balancer.apps.contains(app);
    let statuses = balancers.iter().filter(handles_app).map(|balancer| match &balancer.routes {
        None => BalancerDrainStatus::Unknown,
        Some(sends) if sends.contains(&(node, app.clone())) => BalancerDrainStatus::StillRouting,
        Some(_) => BalancerDrainStatus::Confirmed,
    });
    statuses.fold(BalancerDrainStatus::NoneConfigured, |all, one| match (all, one) {
        (BalancerDrainStatus::StillRouting, _) | (_, BalancerDrainStatus::StillRouting) => {
            BalancerDrainStatus::StillRouting
        }
        (BalancerDrainStatus::Unknown, _) | (_, BalancerDrainStatus::Unknown) => BalancerDrainStatus::Unknown,
        (BalancerDrainStatus::NoneConfigured | BalancerDrainStatus::Confirmed, one) => one,
    })
}

impl GenerationReport {
    /// Whether the generation has targets, none of which is available from its node.
    pub(crate) fn has_no_target(&self) -> bool {
        !self.targets.is_empty() && self.targets.iter().all(|target| target.available == 0)
    }

    pub(crate) fn is_healthy(&self) -> bool {
        matches!(self.readiness, Readiness::Ready | Readiness::Serving) && self.detail.is_empty()
    }

    /// The first liveness probe that fails, and the reason; `None` if there is none.
    pub(crate) fn liveness_failure(&self) -> Option<String> {
        let is_failing =
            |probe: &&ProbeReport| probe.kind == ProbeKind::Liveness && probe.state == ProbeState::Failing;
        self.probes.iter().find(is_failing).map(|probe| probe.to_string())
    }
}

impl fmt::Display for ProbeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, kind, state: _, detail } = self;
        let kind = match kind {
            ProbeKind::Readiness => "probe",
            ProbeKind::Liveness => "liveness probe",
        };
        let detail = if detail.is_empty() { "no answer yet" } else { detail };
        write!(f, "{kind} `{name}`: {detail}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_is_unconfirmed_while_any_balancer_still_routes_or_is_unknown() {
        let web = AppName::parse("web").unwrap();
        let balancer = |apps: &[&str], sends: Option<&[u64]>| ObservedBalancer {
            name: String::new(),
            apps: apps.iter().map(|app| AppName::parse(app).unwrap()).collect(),
            routes: sends
                .map(|nodes| Arc::new(nodes.iter().map(|node| (NodeId(*node), web.clone())).collect())),
        };
        for (balancers, expected) in [
            (vec![], BalancerDrainStatus::NoneConfigured),
            (vec![balancer(&["mail"], Some(&[2]))], BalancerDrainStatus::NoneConfigured),
            (vec![balancer(&[], Some(&[1]))], BalancerDrainStatus::Confirmed),
            (vec![balancer(&[], Some(&[1])), balancer(&["web"], None)], BalancerDrainStatus::Unknown),
            (vec![balancer(&[], None), balancer(&["web"], Some(&[1, 2]))], BalancerDrainStatus::StillRouting),
            (
                vec![balancer(&["web"], Some(&[2])), balancer(&[], Some(&[]))],
                BalancerDrainStatus::StillRouting,
            ),
        ] {
            let observed = ObservedState { balancers: Arc::new(balancers), ..ObservedState::default() };
            assert_eq!(observed.drain_status(NodeId(2), &web), expected, "{:?}", observed.balancers);
        }
    }
}
