//! The status that nodes report to the leader, as input for planning rollouts. It is plain data with ages instead of
//! timestamps, so that tests can reproduce a plan.
//!
//! The leader keeps this status only in memory. Only the decisions derived from it are written to the Raft log.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

pub use flotilla_api::state::{ProbeKind, ProbeState};
use flotilla_api::v1::ExpiringCertificate;
use flotilla_proxy::{Dependency, GenerationStats, failover};
use flotilla_raft_store::{Fleet, GenerationId, NodeId, PortId};
use flotilla_spec::AppName;
use imbl::{OrdMap, OrdSet};

use crate::raft::disk::DiskStatus;

/// The status that a node has reported to the leader for each app config generation that it runs or was assigned to
/// run. Clones share their contents.
pub type Generations = OrdMap<GenerationKey, Arc<GenerationReport>>;

pub type GenerationKey = (AppName, GenerationId);

/// Returns the range of map keys (app name and generation id) that covers all config generations of an app.
pub fn app_range(app: &AppName) -> RangeInclusive<GenerationKey> {
    (app.clone(), GenerationId(0))..=(app.clone(), GenerationId(u64::MAX))
}

/// Returns the increase in a config generation's cumulative traffic counters between two reports. If they decreased,
/// the node has restarted and counts from 0.
pub fn delta(now: &GenerationStats, earlier: &GenerationStats) -> GenerationStats {
    if now.requests < earlier.requests {
        return now.clone();
    }
    let mut latency = now.latency;
    latency.iter_mut().zip(earlier.latency).for_each(|(now, earlier)| *now = now.saturating_sub(earlier));
    GenerationStats {
        requests: now.requests - earlier.requests,
        errors: now.errors.saturating_sub(earlier.errors),
        unreached: now.unreached.saturating_sub(earlier.unreached),
        resets: now.resets.saturating_sub(earlier.resets),
        rejected: now.rejected.saturating_sub(earlier.rejected),
        latency,
        cache_hits: now.cache_hits.saturating_sub(earlier.cache_hits),
        abandoned: now.abandoned.saturating_sub(earlier.abandoned),
        accepted: now.accepted.saturating_sub(earlier.accepted),
        unanswered: now.unanswered,
        cache_lookups: 0,
    }
}

pub fn add(sum: &mut GenerationStats, more: &GenerationStats) {
    sum.requests += more.requests;
    sum.errors += more.errors;
    sum.unreached += more.unreached;
    sum.resets += more.resets;
    sum.abandoned += more.abandoned;
    sum.unanswered += more.unanswered;
    sum.accepted += more.accepted;
    sum.rejected += more.rejected;
    sum.cache_hits += more.cache_hits;
    sum.latency.iter_mut().zip(more.latency).for_each(|(sum, more)| *sum += more);
}

/// The observed state of the cluster: the status reports that the leader has received from the nodes, and the last
/// known state of the external load balancers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedState {
    pub reports: BTreeMap<NodeId, ObservedNode>,
    /// How long this node has been the leader.
    pub leader_for: Duration,
    /// Time since this leader last stalled for so long that it may have missed reports; `None` if it has not.
    pub since_stall: Option<Duration>,
    /// How long a node may go without sending a status report to the leader before it counts as down: three heartbeats.
    /// A new leader also counts no node as down for this long, because reports may still be in flight.
    pub report_timeout: Duration,
    /// How long a node may go without reporting to the leader before it counts as lost and its app replicas are moved
    /// to other nodes; `None` means never.
    pub lost_after: Option<Duration>,
    /// How long the cluster may have been without a leader before this one.
    pub election_time: Duration,
    /// How long nodes had been absent when this node became the leader.
    pub absent_before: Arc<BTreeMap<NodeId, Duration>>,
    /// The members that joined less than `lost_after` ago. Their first report may still be on its way.
    pub newcomers: BTreeSet<NodeId>,
    /// The measurements of each running gate.
    pub windows: BTreeMap<AppName, BakeWindow>,
    /// The last observed state of the external load balancers.
    pub balancers: Arc<Vec<ObservedBalancer>>,
}

/// The traffic that the gate compares in the current step of a rollout.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BakeWindow {
    /// How long this leader has measured the step.
    pub age: Duration,
    /// Of the candidate, on all nodes.
    pub candidate: GenerationStats,
    /// Of the stable version over the same time, where it still has traffic.
    pub concurrent: GenerationStats,
    /// The most recent requests that the stable version had before, on each node of the candidate.
    pub recent: GenerationStats,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedBalancer {
    pub name: String,
    /// The apps whose traffic the external load balancer is configured to forward; empty means all apps.
    pub apps: BTreeSet<AppName>,
    /// `None` if the balancer's state is unknown.
    pub routes: Option<Arc<Routes>>,
    /// The services that accepted an optional PROXY header at the last attempt to update the balancer.
    pub with_proxy_header: Arc<BTreeSet<String>>,
}

/// For each service of an external load balancer, the nodes to which it sends new sessions, or may start to.
pub type Routes = BTreeMap<String, BTreeMap<NodeId, Route>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The balancer was observed to have the node up.
    Up,
    /// The node is enabled but fails the balancer's own check, or an update that enables it is unconfirmed.
    Possible,
}

/// What a node knows of its own place in the external load balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rotation {
    /// Ports with an app that the node is still starting.
    pub incomplete_ports: Arc<BTreeSet<PortId>>,
    pub impaired: ImpairedApps,
    /// Whether the node has started, and may have missed changes that it has not applied yet.
    pub is_catching_up: bool,
    /// Whether a load balancer may have the node up: it has not been starting or leaving for `balancer_delay`.
    pub may_be_up: bool,
    /// Whether the node is not ready, or became ready less than `balancer_delay` ago.
    pub is_rising: bool,
    /// Whether the node is about to shut down, and waits for the leader to let it leave the balancers.
    pub wants_to_stop: bool,
}

/// The apps that a node should serve, and serves only in part or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImpairedApps {
    /// The node has been unable to answer for these for a whole round of checks, or since it got them.
    pub down: OrdSet<AppName>,
    /// The node cannot run the stable version of these.
    pub outdated: OrdSet<AppName>,
    /// For apps that are not down: the names of the dependencies and files that are down.
    pub down_pools: OrdMap<AppName, BTreeSet<String>>,
}

/// What the leader adds to a node's own knowledge of its readiness. The default is what holds without a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Advice {
    /// `None` without a leader that has a quorum.
    pub replaced: Option<Replaced>,
    /// Whether the node drains, and must return to the load balancers because its successors have failed.
    pub is_needed: bool,
    /// Whether a drain that the node cannot apply has taken it out of the load balancers.
    pub is_draining: bool,
    /// Whether that drain has ended.
    pub is_drained: bool,
}

/// What is down or outdated on a node, and has other nodes that can take its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replaced {
    pub ports: BTreeSet<PortId>,
    /// The node as a whole, for a check that names no port.
    pub node: bool,
}

/// A node's last status report to the leader, with its age.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedNode {
    /// Time since the leader received the node's last status report.
    pub age: Duration,
    /// How long the node has been sending status reports to this leader without interruption. The leader uses it to
    /// restart its timeouts for a node that was down, counting from when the node's reports resumed.
    pub live_for: Duration,
    /// Raft log index that the node had applied when it sent its status report to the leader.
    pub applied_index: u64,
    pub connections: u64,
    pub load: Arc<NodeLoad>,
    /// Whether the node is shutting down, so that external load balancers should send it no new traffic.
    pub stopping: bool,
    pub rotation: Rotation,
    pub disk: DiskStatus,
    /// Whether the leader receives the node's status reports, but gets no response to its Raft messages to that node.
    pub is_unreachable: bool,
    /// How long the node has been unreachable, stalled, or unable to write to its disk.
    pub stuck_for: Duration,
    pub generations: Generations,
    /// Cumulative traffic counters of the old and new config generations that a rollout compares.
    pub stats: BTreeMap<(AppName, GenerationId), GenerationStats>,
}

/// The state of this node's apps as reported to the leader, with the Raft log index up to which the node has applied
/// the cluster state to its proxy.
///
/// The index must never be ahead of the reported state. If a config generation was assigned before that index but is
/// missing from the report, the leader concludes that the node has removed it, even if the node has merely not started
/// it yet.
#[derive(Clone, Default, PartialEq)]
pub struct RunningState {
    /// Raft log index up to which this node has fully applied the cluster's desired state to its proxy; 0 until it has
    /// processed the first set of apps that it must run.
    pub applied: u64,
    /// The status of each config generation that is running on or assigned to this node, as reported to the leader.
    pub generations: Generations,
    /// Apps that this node should serve but is not serving on all of their ports, each with the reason.
    pub unserved: OrdMap<AppName, String>,
    /// Ports with an app that this node is still starting.
    pub incomplete_ports: Arc<BTreeSet<PortId>>,
    pub impaired: ImpairedApps,
    /// What a node that has started, joined or returned from a drain still lacks.
    pub awaited: Option<&'static str>,
}

impl RunningState {
    /// Config generations that are serving on this node and report no problem.
    pub fn healthy_generations(&self) -> impl Iterator<Item = &(AppName, GenerationId)> {
        let is_healthy =
            |report: &GenerationReport| report.readiness == Readiness::Serving && report.is_healthy();
        self.generations.iter().filter(move |(_, report)| is_healthy(report)).map(|(key, _)| key)
    }
}

/// The current load of a node, such as its CPU usage and the traffic of each app.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeLoad {
    /// Time since the start of the node's last session in which the client sent data. Further requests on a connection
    /// do not count, nor do health checks that only connect and close.
    pub quiet_for: Duration,
    /// CPU usage, as a percentage of the CPUs available to the process.
    pub cpu_percent: u32,
    /// The load that each app puts on the node; idle apps are omitted.
    pub apps: BTreeMap<AppName, AppLoad>,
    /// Whether the node is low on memory and therefore rejects new connections.
    pub overloaded: bool,
    /// Whether a worker thread makes no progress.
    pub is_stalled: bool,
    /// Number of panics since the node's process started.
    pub panics: u64,
    pub has_inexact_limits: bool,
    /// The certificates in use that are not renewed automatically, and have expired or soon will.
    pub expiring: Vec<ExpiringCertificate>,
    /// Faults that need a person, such as a file that fails to reload.
    pub concerns: Vec<String>,
    pub old_processes: Vec<flotilla_api::v1::OldProcess>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppLoad {
    /// Number of open connections to the app on the node.
    pub connections: u64,
    /// An app's load on one node, per second: new HTTP requests, plus new TCP sessions in which the client sent data.
    pub requests_per_second: u64,
}

/// A node's status report to the leader on one config generation of an app.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GenerationReport {
    pub readiness: Readiness,
    /// Percentage of the app's clients on the node that the config generation serves; 0 unless it is `Serving`.
    pub percent: u8,
    /// Why the generation is not ready or was rejected. A serving generation with an obstacle still receives traffic.
    pub obstacle: Option<Obstacle>,
    pub warnings: Vec<String>,
    /// SHA-256 of the canonical form of the app spec from which the node compiled its proxy configuration.
    pub digest: [u8; 32],
    /// Number of sessions and requests that still use this version (generation) of the app's configuration.
    pub in_use: u64,
    pub targets: Vec<TargetReport>,
    /// The pools with `balance = "failover"`.
    pub failover: Vec<failover::Status>,
    /// Whether the generation has a usable endpoint, or can respond without one.
    pub can_respond: bool,
    /// Whether the app became able to respond here less than `balancer_delay` ago.
    pub is_rising: bool,
    /// Ports that another process on the node has bound, which caused the config generation to be rejected.
    pub taken_ports: Vec<u16>,
    /// Results of the config generation's running health probes, in the order in which the spec lists them.
    pub probes: Vec<ProbeReport>,
    /// How many times since its start the node has found that its running proxy configuration differed from the desired
    /// one, and repaired it.
    pub repairs: u64,
}

/// What keeps a generation from being healthy on a node. The text is only for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// First lookups or health checks have not finished, and none has failed.
    Unchecked(String),
    /// A target or a probe fails, or the generation lacks a certificate, a port or its files.
    Blocked(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    Preparing,
    Ready,
    /// The config generation takes the app's new sessions and requests on the node.
    Serving,
    Draining,
    Removed,
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetReport {
    /// The upstream target as written in the app's spec.
    pub target: String,
    pub dependency: Dependency,
    pub resolution: Resolution,
    pub endpoints: u32,
    pub available: u32,
    /// Number of endpoints ejected after consecutive failures, regardless of their health checks.
    pub ejected: u32,
    /// Number of endpoints that are not ejected, but fail every request or have an open circuit breaker.
    pub failing: u32,
    /// Number of endpoints that service discovery lists as shutting down.
    pub terminating: u32,
    /// Some or all addresses of the endpoints that work, with or without a weight. Empty if the target is an
    /// address itself.
    pub addresses: Vec<String>,
    /// When the node first observed the target's current failure, in milliseconds since the Unix epoch; 0 if the target
    /// does not fail.
    pub failing_since_ms: u64,
    pub failure: Option<TargetFailure>,
}

/// Why the lookup of a target fails, or one of its endpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetFailure {
    Refused,
    /// The server works, but has the other replication role.
    WrongRole(String),
    Other(String),
}

impl TargetReport {
    /// Describes the failure, if there is one.
    pub fn detail(&self) -> &str {
        match &self.failure {
            None => "",
            Some(TargetFailure::Refused) => "connection refused",
            Some(TargetFailure::WrongRole(text) | TargetFailure::Other(text)) => text,
        }
    }

    /// Whether an endpoint is unavailable for another reason than that its first check has not finished.
    pub fn has_failed_endpoint(&self) -> bool {
        self.available < self.endpoints && self.failure.is_some()
    }

    /// Whether the target has no endpoint only because its first lookup or health check has not finished.
    pub fn is_pending(&self) -> bool {
        let is_unchecked = self.endpoints > 0 && self.failure.is_none();
        self.available == 0 && (self.resolution == Resolution::Pending || is_unchecked)
    }

    /// Whether the target has endpoints, and all of them are shutting down.
    pub fn is_terminating(&self) -> bool {
        self.endpoints > 0 && self.terminating == self.endpoints
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeReport {
    pub name: String,
    pub kind: ProbeKind,
    pub state: ProbeState,
    /// The last failure; `None` if the probe passes or has not failed yet.
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    Pending,
    Resolved,
    Failed,
}

impl ObservedState {
    /// Returns the last report of a node; `None` if it is older than `report_timeout` or this leader has received none.
    pub fn recent_report(&self, node: NodeId) -> Option<&ObservedNode> {
        self.reports.get(&node).filter(|report| report.age <= self.report_timeout)
    }

    /// Returns the last status report of a node that is up and applying Raft log entries. Returns `None` if the node is
    /// down, unreachable or stalled, or its disk is not writable; it catches up later, and rollouts do not wait for it.
    pub fn live(&self, node: NodeId) -> Option<&ObservedNode> {
        self.recent_report(node)
            .filter(|report| !report.disk.is_unwritable && !report.is_unreachable && !report.load.is_stalled)
    }

    pub fn live_members(&self, fleet: &Fleet) -> BTreeSet<NodeId> {
        fleet.members.keys().copied().filter(|node| self.live(*node).is_some()).collect()
    }

    pub fn lost_members(&self, fleet: &Fleet) -> BTreeSet<NodeId> {
        fleet.members.keys().copied().filter(|node| self.is_lost(*node)).collect()
    }

    /// How long a node has not reported, or has been stuck.
    pub fn down_for(&self, node: NodeId) -> Duration {
        let unseen_for = self.leader_for + self.absent_before.get(&node).copied().unwrap_or_default();
        self.reports.get(&node).map_or(unseen_for, |report| report.age.max(report.stuck_for))
    }

    pub fn is_lost(&self, node: NodeId) -> bool {
        self.grace_period_elapsed()
            && !self.newcomers.contains(&node)
            && self.lost_after.is_some_and(|after| self.down_for(node) >= after)
    }

    /// Whether nodes that send no status reports to the leader count as down. False shortly after an election, when
    /// nodes may not have found the new leader yet, and after a stall of the leader.
    pub fn grace_period_elapsed(&self) -> bool {
        self.leader_for >= self.report_timeout
            && self.since_stall.is_none_or(|since| since >= self.report_timeout)
    }
}

impl GenerationReport {
    pub fn is_healthy(&self) -> bool {
        matches!(self.readiness, Readiness::Ready | Readiness::Serving) && self.obstacle.is_none()
    }

    /// Describes the obstacle, if there is one.
    pub fn detail(&self) -> String {
        self.obstacle.as_ref().map(Obstacle::to_string).unwrap_or_default()
    }

    /// Describes the first failing liveness probe; `None` if there is none.
    pub fn liveness_failure(&self) -> Option<String> {
        let is_failing =
            |probe: &&ProbeReport| probe.kind == ProbeKind::Liveness && probe.state == ProbeState::Failing;
        self.probes.iter().find(is_failing).map(|probe| probe.to_string())
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Unchecked(text) | Self::Blocked(text)) = self;
        f.write_str(text)
    }
}

impl fmt::Display for ProbeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, kind, state: _, error } = self;
        let kind = match kind {
            ProbeKind::Readiness => "probe",
            ProbeKind::Liveness => "liveness probe",
        };

        write!(f, "{kind} `{name}`: {}", error.as_deref().unwrap_or("no result yet"))
    }
}
