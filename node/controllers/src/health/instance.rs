//! Determines the health of one app on one node, and the reason for it.

use std::collections::BTreeMap;

use flotilla_api::state::InstanceState;
use flotilla_proxy::Dependency;
use flotilla_raft_store::{App, Fleet, GenerationId, Member};
use flotilla_spec::{AppName, AppSpec, BundleId};

use super::node::NodeStatus;
use crate::{
    cluster::observed::{
        GenerationReport, ObservedNode, ProbeState, Readiness, Resolution, TargetFailure, TargetReport,
    },
    withdrawal::{Targets, guards_all_requests, required_dependencies},
};

/// The name that node status reports use for the upstream pool formed by an app spec's top-level `targets`.
pub(super) const DEFAULT_POOL: &str = "default";

/// The health of an app on one of the nodes that should serve it.
#[derive(Debug)]
pub(super) struct Instance<'a> {
    pub(super) node: &'a str,
    pub(super) state: InstanceState,
    pub(super) reason: String,
    pub(super) cause: Cause,
    pub(super) faults: Vec<TargetFault<'a>>,
}

/// Why an app is in its current health state on a node. The cause determines whether a problem is attributed to the
/// node, the upstream targets or the app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    None,
    /// The app is unhealthy on the node because the node is down or its disk is failing.
    Node,
    /// The app is unhealthy because the node was drained and then stopped, although no other node could take over the
    /// app.
    DrainedNode,
    Targets,
    App,
}

/// An upstream target that is not fully healthy on a node, or whose DNS or service discovery lookup fails.
#[derive(Debug)]
pub(super) struct TargetFault<'a> {
    pub(super) report: &'a TargetReport,
    pub(super) state: TargetState,
    /// The name of a pool that contains this upstream target, receives traffic and has no healthy target, if there is
    /// such a pool.
    pub(super) empty_pool: Option<&'a Dependency>,
}

/// The health of an upstream target as seen by one node. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetState {
    Up,
    /// Some of the target's endpoints fail their checks or their requests, or all of them are shutting down.
    PartlyUp,
    /// The upstream target's first address lookup or health check has not finished.
    Pending,
    Down,
}

impl TargetState {
    pub fn of(report: &TargetReport) -> Self {
        let TargetReport { endpoints, available, ejected, failing, .. } = *report;
        let failed = ejected + failing;

        match available {
            0 if report.is_pending() => Self::Pending,
            0 => Self::Down,
            _ if failed >= endpoints => Self::Down,
            _ if failed > 0 || report.has_failed_endpoint() => Self::PartlyUp,
            _ if report.is_terminating() => Self::PartlyUp,
            _ => Self::Up,
        }
    }
}

impl TargetFault<'_> {
    pub(super) fn noun(&self) -> &'static str {
        match self.report.dependency {
            Dependency::Files if self.report.target.parse::<BundleId>().is_ok() => "bundle",
            Dependency::Files => "root",
            _ => "target",
        }
    }

    pub(super) fn detail(&self) -> &str {
        match self.report.failure {
            None if self.report.ejected > 0 => "ejected after consecutive failures",
            None => "it has no address",
            Some(_) => self.report.detail(),
        }
    }
}

/// Evaluates an app's health on a node that is assigned to serve it. `newest` is the newest config generation that the
/// node should serve.
pub(super) fn assess<'a>(
    fleet: &'a Fleet,
    app: &'a App,
    (member, status): (&'a Member, NodeStatus<'a>),
    newest: GenerationId,
) -> Instance<'a> {
    let mut targets = TargetSummary::default();
    let (state, cause, reason) = match status {
        NodeStatus::Unknown(reason) => (InstanceState::Unknown, Cause::None, reason.to_owned()),
        NodeStatus::Down | NodeStatus::Stopped if member.is_releasing_apps() => {
            (InstanceState::Unknown, Cause::DrainedNode, "the node is drained and not running".to_owned())
        }
        NodeStatus::Down => (InstanceState::Unknown, Cause::Node, "the node is down".to_owned()),
        NodeStatus::Stopped => (InstanceState::Unknown, Cause::Node, "the node is stopped".to_owned()),
        NodeStatus::Reporting(report) if report.load.is_stalled => {
            (InstanceState::Unknown, Cause::Node, super::node::STALLED_REASON.to_owned())
        }
        NodeStatus::Reporting(report) => {
            let name = &app.spec.name;
            let all = (name.clone(), GenerationId(0))..=(name.clone(), GenerationId(u64::MAX));
            let reported = || report.generations.range(all.clone()).map(|((_, id), one)| (*id, &**one));
            // An older generation keeps serving during a rollout, and if the newest one cannot run.
            let mut judged: Vec<_> =
                reported().filter(|(_, one)| one.readiness == Readiness::Serving).collect();
            let newest = reported().find(|(id, _)| *id == newest);
            if judged.is_empty() {
                judged.extend(newest);
            }
            for (id, generation) in &judged {
                let spec = fleet.generation(name, *id).map_or(&app.spec, |record| &record.spec);
                targets.add(app, spec, &generation.targets);
            }
            let judged: Vec<_> = judged.into_iter().map(|(_, one)| one).collect();
            judge(report, name, &judged, newest.map(|(_, one)| one), &targets)
        }
    };
    Instance { node: &member.name, state, reason, cause, faults: targets.faults }
}

/// Derives an app's health on a node from the node's recent status report. `judged` is the status of each config
/// generation to evaluate: the generations that are serving on the node, or the newest generation if none is serving.
fn judge(
    node: &ObservedNode,
    app: &AppName,
    judged: &[&GenerationReport],
    newest: Option<&GenerationReport>,
    targets: &TargetSummary<'_>,
) -> (InstanceState, Cause, String) {
    let is_serving =
        judged.iter().any(|one| one.readiness == Readiness::Serving && one.liveness_failure().is_none());
    let has_target = targets.empty_pools.is_empty() && !targets.lacks_all_files || targets.can_respond;
    let impaired = if is_serving && has_target { InstanceState::Degraded } else { InstanceState::Down };
    let fault = targets.faults.iter().filter(|fault| fault.state != TargetState::Up);
    let fault = fault.max_by_key(|fault| fault.empty_pool.is_some());
    let describe =
        |fault: &TargetFault<'_>| format!("{} {}: {}", fault.noun(), fault.report.target, fault.detail());
    // Probes fail when a pool is empty, so the pool comes first.
    if let Some(&pool) = targets.empty_pools.first() {
        let empty = match pool.pool() {
            Some(DEFAULT_POOL) => "no healthy target".to_owned(),
            Some(_) | None => format!("no healthy target in pool {pool}"),
        };
        return match fault.filter(|fault| fault.empty_pool.is_some()) {
            Some(fault) => (impaired, Cause::Targets, format!("{empty}; {}", describe(fault))),
            None => {
                (impaired, Cause::App, format!("{empty}: its targets are drained or fail its health check"))
            }
        };
    }
    let failing_probe =
        judged.iter().flat_map(|one| &one.probes).find(|probe| probe.state == ProbeState::Failing);
    match (newest, failing_probe, fault) {
        (Some(newest), _, _) if newest.readiness == Readiness::Rejected => {
            (impaired, Cause::App, newest.detail())
        }
        (Some(newest), _, _) if node.rotation.impaired.outdated.contains(app) => {
            let cause =
                newest.obstacle.as_ref().map_or("it would answer less".to_owned(), ToString::to_string);
            (
                impaired,
                Cause::App,
                format!("keeps an outdated version, because the current one is not ready: {cause}"),
            )
        }
        (_, Some(probe), _) => (impaired, Cause::App, probe.to_string()),
        (None, _, _) if node.disk.is_unwritable => {
            (impaired, Cause::Node, "the node cannot apply changes because of its disk".to_owned())
        }
        (_, _, Some(fault)) => (impaired, Cause::Targets, describe(fault)),
        _ if !is_serving => (InstanceState::Pending, Cause::None, "it is not serving yet".to_owned()),
        _ if targets.has_pending_pool => {
            (InstanceState::Pending, Cause::None, "its targets have not been checked yet".to_owned())
        }
        _ => (InstanceState::Healthy, Cause::None, String::new()),
    }
}

/// The health of the upstream targets and pools in the config generations of an app that one node serves.
#[derive(Default)]
struct TargetSummary<'a> {
    faults: Vec<TargetFault<'a>>,
    /// Whether any generation has the pools that some of its requests need.
    can_respond: bool,
    /// The pools that receive traffic and have no healthy target.
    empty_pools: Vec<&'a Dependency>,
    has_pending_pool: bool,
    lacks_all_files: bool,
}

impl<'a> TargetSummary<'a> {
    fn add(&mut self, app: &App, spec: &'a AppSpec, reports: &'a [TargetReport]) {
        let undrained = || reports.iter().filter(|report| !app.is_drained(&report.target));
        let first_new = self.empty_pools.len();
        let is_drained = |pool: &Dependency| {
            !app.targets.is_empty() && Targets { app, spec, reports }.down().contains(pool)
        };
        let reported = || reports.iter().map(|report| &report.dependency);
        for pool in
            required_dependencies(spec, reports).iter().filter_map(|pool| reported().find(|it| *it == pool))
        {
            match undrained().filter(|report| report.dependency == *pool).map(TargetState::of).min() {
                Some(TargetState::Up | TargetState::PartlyUp) if is_drained(pool) => {
                    self.empty_pools.push(pool)
                }
                Some(TargetState::Up | TargetState::PartlyUp) => {}
                Some(TargetState::Pending) => self.has_pending_pool = true,
                Some(TargetState::Down) | None => self.empty_pools.push(pool),
            }
        }
        let empty = &self.empty_pools[first_new..];
        let has_target = spec
            .pools_with_traffic()
            .into_iter()
            .filter_map(|pool| reported().find(|it| it.pool() == Some(pool)))
            .map(|pool| !empty.contains(&pool))
            .max();
        let lacks_all_files = Targets { app, spec, reports }.lacks_all_files();
        self.lacks_all_files |= lacks_all_files;
        self.can_respond |= has_target != Some(false)
            && !lacks_all_files
            && !empty.iter().any(|pool| guards_all_requests(spec, pool));
        // A target in several pools may pass only the check of its role, such as primary or replica.
        let mut by_address = BTreeMap::<&str, Vec<&TargetReport>>::new();
        undrained().for_each(|report| by_address.entry(&report.target).or_default().push(report));
        // An operator may have drained one of the addresses that a name resolves to.
        let has_drained_endpoint =
            app.targets.keys().any(|key| app.is_drained(key) && reports.iter().all(|one| one.target != *key));
        for uses in by_address.into_values() {
            let Some(&report) = uses.iter().min_by_key(|report| TargetState::of(report)) else { continue };
            let state = match TargetState::of(report) {
                TargetState::Pending => continue,
                TargetState::PartlyUp if has_drained_endpoint => continue,
                TargetState::Up if report.resolution != Resolution::Failed => continue,
                state @ (TargetState::Up | TargetState::PartlyUp | TargetState::Down) => state,
            };
            let empty_pool = self.empty_pools[first_new..]
                .iter()
                .copied()
                .find(|pool| uses.iter().any(|one| one.dependency == **pool));
            let is_standby = uses.iter().all(|one| matches!(one.failure, Some(TargetFailure::WrongRole(_))));
            if !is_standby || empty_pool.is_some() {
                self.faults.push(TargetFault { report, state, empty_pool });
            }
        }
    }
}
