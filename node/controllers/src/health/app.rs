//! Computes the health of an app from the nodes that have a current status report. A node that is down is reported as a
//! node problem, and does not make its apps degraded.

use flotilla_api::{
    state::{AppHealthState, InstanceState},
    v1,
};
use flotilla_raft_store::{App, Fleet, Rollout, RolloutState};

use super::{
    ExpiredCertificates, NO_LEADER,
    instance::{self, Cause, Instance},
    node,
};
use crate::{
    certificates::first_missing,
    cluster::observed::{ObservedState, Readiness, Resolution, TargetReport},
};

const NOT_SERVING: &str = "it is not serving yet";

/// An app with its state on each node that should serve it.
pub(super) struct AppAssessment<'a> {
    pub(super) name: &'a str,
    pub(super) app: &'a App,
    /// The rollout of the app's most recently applied version.
    pub(super) rollout: Option<&'a Rollout>,
    pub(super) suspension: v1::Suspension,
    /// The app's health on each node that should serve it, sorted by node name.
    pub(super) instances: Vec<Instance<'a>>,
    /// The targets for which the app's rollout waits because their lookup fails, each with the name of the reporting
    /// node. Targets that already fail in a serving version are not included.
    pub(super) unresolved: Vec<(&'a str, &'a TargetReport)>,
    /// The nodes that are still preparing the app's first version and do not serve the app yet.
    preparing: Vec<Instance<'a>>,
    has_leader: bool,
}

/// Returns the health of one app on all of its nodes. `observed` holds the nodes' status reports; `None` if there is no
/// leader.
pub fn app_health(
    fleet: &Fleet,
    observed: Option<&ObservedState>,
    app: &App,
    suspension: Option<v1::Suspension>,
    expired: &ExpiredCertificates<'_>,
) -> v1::AppHealth {
    assess(fleet, observed, app, suspension).to_pb(expired)
}

pub(super) fn assess<'a>(
    fleet: &'a Fleet,
    observed: Option<&'a ObservedState>,
    app: &'a App,
    suspension: Option<v1::Suspension>,
) -> AppAssessment<'a> {
    let name = &app.spec.name;
    let instance = |(node, member)| {
        let newest = fleet.newest_serving_generation(node, name)?;
        Some(instance::assess(fleet, app, (member, node::status(fleet, observed, node)), newest))
    };
    let mut instances: Vec<_> = fleet.current_members().filter_map(instance).collect();
    instances.sort_by_key(|instance| instance.node);
    let rollout = fleet.rollouts.get(&(name.clone(), app.wanted)).map(|rollout| &**rollout);
    let mut unresolved = match rollout.is_some_and(|rollout| rollout.state == RolloutState::Progressing) {
        true => unresolved_targets(fleet, observed, app),
        false => Vec::new(),
    };
    let faults = || instances.iter().flat_map(|instance| &instance.faults);
    unresolved.retain(|(_, report)| faults().all(|fault| fault.report.target != report.target));
    AppAssessment {
        name: name.as_str(),
        app,
        rollout,
        unresolved,
        preparing: rollout.map(|rollout| preparing(fleet, observed, app, rollout)).unwrap_or_default(),
        suspension: suspension.unwrap_or_default(),
        instances,
        has_leader: observed.is_some(),
    }
}

/// Returns the targets that have no endpoint because their lookup fails, on each node that is still preparing the app's
/// newest version, with the name of that node.
fn unresolved_targets<'a>(
    fleet: &'a Fleet,
    observed: Option<&'a ObservedState>,
    app: &App,
) -> Vec<(&'a str, &'a TargetReport)> {
    let key = (app.spec.name.clone(), app.wanted);
    let mut unresolved = Vec::new();
    for (node, member) in fleet.current_members() {
        let node::NodeStatus::Reporting(report) = node::status(fleet, observed, node) else { continue };
        let preparing = report.generations.get(&key).filter(|one| one.readiness == Readiness::Preparing);
        let failed = preparing.into_iter().flat_map(|generation| &generation.targets).filter(|target| {
            target.resolution == Resolution::Failed
                && target.endpoints == 0
                && !app.is_drained(&target.target)
        });
        unresolved.extend(failed.map(|target| (member.name.as_str(), target)));
    }
    unresolved
}

/// Returns the nodes of `rollout` that do not serve the app yet, if it is the app's first rollout and has not finished.
fn preparing<'a>(
    fleet: &'a Fleet,
    observed: Option<&ObservedState>,
    app: &App,
    rollout: &Rollout,
) -> Vec<Instance<'a>> {
    if rollout.from.is_some() || rollout.state.is_finished() {
        return Vec::new();
    }
    let reason = match first_missing(fleet, &app.spec) {
        Some((host, _)) => format!("it is waiting for a certificate for {host}"),
        None => NOT_SERVING.to_owned(),
    };
    let nodes = fleet.current_members().filter(|(node, _)| {
        rollout.steps.contains_key(node) && fleet.newest_serving_generation(*node, &app.spec.name).is_none()
    });
    let instances = nodes.map(|(node, member)| {
        let (state, reason) = match observed.and_then(|observed| observed.recent_report(node)) {
            Some(_) => (InstanceState::Pending, reason.clone()),
            None => (InstanceState::Unknown, "the node has no current report".to_owned()),
        };
        Instance { node: &member.name, state, reason, cause: Cause::None, faults: Vec::new() }
    });
    instances.collect()
}

impl<'a> AppAssessment<'a> {
    /// Whether the app is expected to serve clients: it is not deleted, paused or in maintenance. Failing upstream
    /// targets count as a problem only while this is true.
    pub(super) fn is_in_service(&self) -> bool {
        !self.app.deleted && self.suspension.pause.is_none() && self.suspension.maintenance.is_none()
    }

    /// Returns the app's health on each node that has recently sent a status report to the leader.
    pub(super) fn reported(&self) -> impl Iterator<Item = &Instance<'a>> + Clone {
        self.instances.iter().filter(|instance| instance.state != InstanceState::Unknown)
    }

    /// Whether the app is down only because the nodes that should serve it have failed.
    pub(super) fn is_down_with_its_nodes(&self) -> bool {
        self.is_in_service() && self.is_down() && self.instances.iter().all(|one| one.cause == Cause::Node)
    }

    /// Whether the app is known to be down: no node is serving it or preparing to serve it.
    pub(super) fn is_down(&self) -> bool {
        let is_lost = |instance: &Instance<'_>| match instance.state {
            InstanceState::Down => true,
            InstanceState::Unknown => instance.cause != Cause::None,
            InstanceState::Healthy | InstanceState::Degraded | InstanceState::Pending => false,
        };
        let is_starting = self.instances.is_empty()
            && self.rollout.is_some_and(|rollout| rollout.from.is_none() && !rollout.state.is_finished());
        self.has_leader && !is_starting && self.instances.iter().all(is_lost)
    }

    /// Explains why no node serves the app.
    pub(super) fn down_reason(&self) -> String {
        let first_rollout = self.rollout.filter(|_| self.app.serving.is_none());
        match (self.reported().next(), first_rollout.and_then(|rollout| rollout.reason.as_ref())) {
            (Some(instance), _) => instance.reason.clone(),
            (None, _) if !self.instances.is_empty() => "none of its nodes is running".to_owned(),
            (None, Some(reason)) => reason.to_string(),
            (None, None) => "no node is eligible for it".to_owned(),
        }
    }

    fn count(&self, states: &[InstanceState]) -> u32 {
        let all = self.instances.iter().chain(&self.preparing);
        let count = all.filter(|instance| states.contains(&instance.state)).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    pub(super) fn to_pb(&self, expired: &ExpiredCertificates<'_>) -> v1::AppHealth {
        let nodes_serving = self.count(&[InstanceState::Healthy, InstanceState::Degraded]);
        let nodes_unknown = self.count(&[InstanceState::Unknown]);
        let impaired =
            self.reported().find(|one| matches!(one.state, InstanceState::Degraded | InstanceState::Down));
        let pending = self.preparing.iter().find(|one| one.state == InstanceState::Pending);
        let (state, reason) = match impaired {
            _ if self.app.deleted => (AppHealthState::Deleting, String::new()),
            _ if !self.has_leader => (AppHealthState::Unknown, NO_LEADER.to_owned()),
            _ if self.suspension.pause.is_some() => (AppHealthState::Paused, String::new()),
            _ if self.suspension.maintenance.is_some() => (AppHealthState::Maintenance, String::new()),
            _ if self.is_down() => (AppHealthState::Down, self.down_reason()),
            Some(instance) => (AppHealthState::Degraded, format!("{}: {}", instance.node, instance.reason)),
            None if nodes_serving > 0 => match expired.of(self.name) {
                Some(certificate) => {
                    (AppHealthState::Degraded, format!("certificate {certificate} has expired"))
                }
                None => (AppHealthState::Healthy, String::new()),
            },
            None if nodes_unknown > 0 && self.reported().next().or(pending).is_none() => {
                (AppHealthState::Unknown, "its nodes have not reported yet".to_owned())
            }
            None => (AppHealthState::Pending, pending.map_or(NOT_SERVING, |one| &one.reason).to_owned()),
        };
        let node = |instance: &Instance<'_>| v1::AppNodeHealth {
            node: instance.node.to_owned(),
            state: instance.state.into(),
            reason: instance.reason.clone(),
        };
        let mut nodes: Vec<_> = self.instances.iter().chain(&self.preparing).map(node).collect();
        nodes.sort_by(|one, other| one.node.cmp(&other.node));
        v1::AppHealth {
            name: self.name.to_owned(),
            state: state.into(),
            reason,
            nodes_serving,
            nodes_unknown,
            nodes_desired: u32::try_from(nodes.len()).unwrap_or(u32::MAX),
            nodes,
        }
    }
}
