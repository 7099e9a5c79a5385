//! Decides whether a node should get new sessions of an app or a port. Performs no I/O.
//!
//! A node evaluates this for its own checks, and the leader for the balancers that it manages, both from the fleet and
//! the node's report. The result needs neither a leader nor a quorum. Only whether another node would do better does:
//! the leader finds that in `ranking`, and a node that does not know stays in the balancers.

use std::collections::BTreeSet;

use flotilla_raft_store::{Assignment, Desired, Fleet, GenerationId, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Listen, RedirectHttps, Replicas};

use super::{leaving::LeavingNode, local::Subject};
use crate::{
    certificates::challenge,
    cluster::observed::{
        GenerationReport, Generations, ImpairedApps, ObservedNode, ObservedState, Readiness, app_range,
    },
};

/// Whether a node should get new sessions, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    Ready,
    /// An app waits for a certificate, and ACME challenges must reach its port.
    Challenge,
    /// The node serves a version that has been withdrawn, because the current one cannot take over there. A node also
    /// reports this for a fault that only the leader can judge.
    Outdated,
    /// Clients would get errors.
    Down,
    /// The node has not finished loading its apps, checking their targets, or applying what it has missed.
    Starting,
    /// The node still serves, but should get no new sessions.
    Drain,
    /// Like `Drain`, but the port is about to close.
    Closing,
}

/// The part of a node's report that readiness depends on.
#[derive(Clone, Copy)]
pub(crate) struct NodeStatus<'a> {
    pub generations: &'a Generations,
    pub incomplete_ports: &'a BTreeSet<PortId>,
    pub impaired: &'a ImpairedApps,
    pub applied: u64,
    pub is_catching_up: bool,
    pub is_stopping: bool,
    /// Whether the node drains, and must return because its successors have failed.
    pub is_needed: bool,
}

/// One entry of an app's `listen` on a node.
#[derive(Clone, Copy)]
pub(crate) struct Listener<'a> {
    pub generation: GenerationId,
    pub spec: &'a AppSpec,
    /// Position in `spec.listen`.
    pub entry: usize,
    /// The port on this node, which differs from that of the spec if the fleet allocates it.
    pub port: u16,
    pub health: Health,
}

#[derive(Clone, Copy)]
pub(crate) struct NodeReadiness<'a> {
    pub fleet: &'a Fleet,
    pub node: NodeId,
    /// Without a report, the node is taken to serve what it is assigned.
    pub status: Option<NodeStatus<'a>>,
}

impl<'a> From<&'a ObservedNode> for NodeStatus<'a> {
    fn from(report: &'a ObservedNode) -> Self {
        Self {
            generations: &report.generations,
            incomplete_ports: &report.rotation.incomplete_ports,
            impaired: &report.rotation.impaired,
            applied: report.applied_index,
            is_catching_up: report.rotation.is_catching_up,
            is_stopping: report.stopping,
            is_needed: false,
        }
    }
}

impl<'a> Listener<'a> {
    pub(crate) fn listen(&self) -> &'a Listen {
        &self.spec.listen[self.entry]
    }
}

/// Returns the ports that a listener opens: its own, and for HTTP/3 the UDP port of the same number.
pub(crate) fn ports_of(listen: &Listen, number: u16) -> impl Iterator<Item = PortId> + use<> {
    std::iter::once(PortId::of(listen, number)).chain(listen.has_http3().then(|| PortId::udp(number)))
}

/// Returns the ports of an app that have the same number on every node.
pub(crate) fn fixed_ports(spec: &AppSpec) -> impl Iterator<Item = PortId> {
    spec.listen.iter().filter(|listen| listen.port != 0).flat_map(|listen| ports_of(listen, listen.port))
}

/// Whether an app need not run on all nodes.
pub(super) fn is_restricted(fleet: &Fleet, spec: &AppSpec) -> bool {
    fleet.replicas(spec) != Replicas::All
        || !spec.placement.regions.is_empty()
        || !spec.placement.require.is_empty()
}

/// Whether the leader gets no reports from a node that is meant to serve, and so places apps without it.
pub(crate) fn is_given_up(fleet: &Fleet, node: NodeId) -> bool {
    fleet.absences.contains_key(&node)
        && fleet.members.get(&node).is_some_and(|member| member.wants_traffic())
}

/// Whether a node has been ready for an app for `balancer_delay`, so that the balancers have it up.
pub(super) fn has_risen(report: &ObservedNode, app: &AppName) -> bool {
    !report.rotation.is_rising && report.generations.range(app_range(app)).all(|(_, one)| !one.is_rising)
}

/// Returns the status of a node as the leader sees it; `None` if it has not reported recently.
pub(super) fn observed_status<'a>(
    fleet: &Fleet,
    observed: &'a ObservedState,
    node: NodeId,
) -> Option<NodeStatus<'a>> {
    let is_needed = LeavingNode { fleet, observed, node }.orphaned_app().is_some();
    Some(NodeStatus { is_needed, ..observed.recent_report(node)?.into() })
}

impl Health {
    /// Whether this takes a node out of the balancers only while another node is known to do better.
    pub(crate) fn is_relative(self) -> bool {
        matches!(self, Self::Outdated | Self::Down)
    }
}

impl<'a> NodeReadiness<'a> {
    /// Returns `None` if the node does not serve the subject.
    pub(super) fn of(&self, subject: &Subject) -> Option<Health> {
        match subject {
            Subject::Node => Some(self.of_node()),
            Subject::App(app) => self.of_app(app),
            Subject::Port(port) => self.of_port(*port),
            Subject::AppOnPort(app, port) => self.of_app_on(app, *port),
        }
    }

    pub(crate) fn of_node(&self) -> Health {
        let Some(status) = self.status else { return self.absence().unwrap_or(Health::Ready) };
        let ImpairedApps { down, outdated, .. } = status.impaired;
        let responds = |report: &GenerationReport| report.percent > 0 && report.can_respond;
        let cannot_start = |app| {
            let has = |state| status.generations.range(app_range(app)).any(|(_, one)| one.readiness == state);
            has(Readiness::Rejected) && !has(Readiness::Serving)
        };
        match self.absence() {
            Some(health) => health,
            // A check that names no port stands for those that are closed too.
            None if down.iter().any(cannot_start) => Health::Down,
            None if !down.is_empty() && !status.generations.values().any(|one| responds(one)) => Health::Down,
            None if !outdated.is_empty() => Health::Outdated,
            None => Health::Ready,
        }
    }

    /// Returns `None` if the node does not serve the app.
    pub(crate) fn of_app(&self, app: &AppName) -> Option<Health> {
        let served = self.served_listeners(app).iter().map(|listener| listener.health).max();
        // Clients sent to a node without the certificate would fail, and challenges reach the nodes that serve.
        let awaits_certificate =
            || !self.challenge_listeners(app).is_empty() && self.serving_assignments(app).next().is_none();
        served.or_else(|| awaits_certificate().then_some(Health::Challenge))
    }

    /// Returns `None` if the node does not serve the app on this port.
    pub(crate) fn of_app_on(&self, app: &AppName, port: PortId) -> Option<Health> {
        let has_port =
            |listener: &Listener<'_>| ports_of(listener.listen(), listener.port).any(|own| own == port);
        self.listeners(app).into_iter().find(has_port).map(|listener| listener.health)
    }

    /// Returns `None` if the node serves no app on the port.
    pub(crate) fn of_port(&self, port: PortId) -> Option<Health> {
        self.combine(port, self.apps_on(port).filter_map(|app| self.of_app_on(app, port)))
    }

    pub(super) fn apps_on(&self, port: PortId) -> impl Iterator<Item = &'a AppName> + use<'a> {
        // The owners of an HTTP/3 port are recorded under its TCP port.
        let owners = |port| self.fleet.ports.get(&(self.node, port));
        owners(port).or_else(|| owners(PortId::tcp(port.number))).into_iter().flat_map(|owners| &owners.apps)
    }

    /// Combines the health of the apps on a port. One that is down or cannot start does not affect the others. One that
    /// is outdated does, because its old version may let in clients that the current one rejects.
    pub(crate) fn combine(&self, port: PortId, apps: impl Iterator<Item = Health>) -> Option<Health> {
        let may_be_outdated = self.status.is_some_and(|status| !status.impaired.outdated.is_empty());
        let mut best = None;
        for health in apps {
            best = Some(best.map_or(health, |best: Health| best.min(health)));
            if health == Health::Outdated {
                best = Some(health);
                break;
            }
            if health == Health::Ready && !may_be_outdated {
                break;
            }
        }
        let is_incomplete = self.status.is_some_and(|status| status.incomplete_ports.contains(&port));
        best.map(|best| if is_incomplete { best.max(Health::Starting) } else { best })
    }

    /// Returns the health of everything on a node that starts or leaves; `None` at any other time.
    fn absence(&self) -> Option<Health> {
        let member = self.fleet.members.get(&self.node);
        if self.status.is_some_and(|status| status.is_stopping)
            || member.is_some_and(|one| one.is_releasing_apps())
        {
            Some(Health::Closing)
        } else if member.is_some_and(|member| member.is_out_of_rotation())
            && !self.status.is_some_and(|status| status.is_needed)
        {
            Some(Health::Drain)
        } else {
            self.status.filter(|status| status.is_catching_up).map(|_| Health::Starting)
        }
    }

    pub(crate) fn listeners(&self, app: &AppName) -> Vec<Listener<'a>> {
        let mut listeners = self.served_listeners(app);
        listeners.extend(self.challenge_listeners(app));
        listeners
    }

    fn served_listeners(&self, app: &AppName) -> Vec<Listener<'a>> {
        let Some((generation, assignment)) = self.port_owner(app) else { return Vec::new() };
        let Ok(record) = self.fleet.generation(app, generation) else { return Vec::new() };
        // In a split, any generation that has a share of the clients counts.
        let mut reports = self.status.into_iter().flat_map(|status| status.generations.range(app_range(app)));
        let can_respond = reports.any(|(_, report)| report.percent > 0 && report.can_respond)
            || self.report(app, generation).is_none_or(|report| report.can_respond);
        let is_kept = || {
            is_given_up(self.fleet, self.node)
                && self.fleet.apps.get(app).is_some_and(|record| !record.deleted)
        };
        let has_left = self.fleet.newest_serving_generation(self.node, app).is_none() && !is_kept();
        let absence = if has_left { Some(Health::Closing) } else { self.absence() };
        let is_outdated = self.status.is_some_and(|status| status.impaired.outdated.contains(app));
        let listener = |(entry, (listen, &port)): (usize, (&Listen, &u16))| {
            let health = match absence {
                Some(health) => health,
                None if !can_respond && listen.redirect_https == RedirectHttps::Off => Health::Down,
                None if is_outdated => Health::Outdated,
                None => Health::Ready,
            };
            Listener { generation, spec: &record.spec, entry, port, health }
        };
        record.spec.listen.iter().zip(&assignment.ports).enumerate().map(listener).collect()
    }

    /// Returns the generation that has the app's ports on this node.
    fn port_owner(&self, app: &AppName) -> Option<(GenerationId, &'a Assignment)> {
        let assigned = || {
            let assignments = self.fleet.assignments_of(self.node, app).rev();
            assignments.map(|(generation, assignment)| (generation, &**assignment))
        };
        let is_assigned = self.fleet.newest_serving_generation(self.node, app).is_some();
        let is_open = |(generation, assignment): &(GenerationId, &Assignment)| {
            let readiness = self.report(app, *generation).map(|report| report.readiness);
            match (assignment.desired, self.status) {
                (Desired::Prepare, _) => false,
                // A stopping node closes its ports, and its sessions continue.
                (Desired::Serve, None | Some(NodeStatus { is_stopping: true, .. }))
                    if readiness.is_none() =>
                {
                    true
                }
                // The app is moving off the node, or was deleted.
                (Desired::Drain, None) => !is_assigned,
                (Desired::Drain, Some(_)) if readiness == Some(Readiness::Draining) => !is_assigned,
                // A node keeps a generation until it has started the successor.
                (Desired::Serve | Desired::Drain | Desired::Remove, _) => {
                    readiness == Some(Readiness::Serving)
                }
            }
        };
        // A generation with only a share of the traffic does not own its ports yet.
        let has_all = |owner: &(GenerationId, &Assignment)| is_open(owner) && owner.1.percent == 100;
        assigned().find(has_all).or_else(|| assigned().find(is_open))
    }

    /// Returns the listeners on which the app awaits ACME challenges, and which no node serves yet.
    fn challenge_listeners(&self, app: &AppName) -> Vec<Listener<'a>> {
        if self.fleet.issuer.is_none() || self.absence().is_some() {
            return Vec::new();
        }
        let is_needed = |waiting: &challenge::WaitingListener<'_>| {
            // A node opens its challenge ports before it reports that it has applied an assignment.
            self.status.is_none_or(|status| status.applied >= waiting.assignment.index)
                && self.serving_assignments(app).all(|served| !served.ports.contains(&waiting.listen.port))
        };
        let waiting = challenge::waiting_listeners_of(self.fleet, self.node, app).into_iter();
        let listener = |waiting: challenge::WaitingListener<'a>| Listener {
            generation: waiting.generation,
            spec: waiting.spec,
            entry: waiting.entry,
            port: waiting.listen.port,
            health: Health::Challenge,
        };
        waiting.filter(is_needed).map(listener).collect()
    }

    /// Returns the assignments by which any node serves the app.
    fn serving_assignments(&self, app: &AppName) -> impl Iterator<Item = &'a Assignment> {
        let fleet = self.fleet;
        let assignments = fleet.assignments.keys().flat_map(move |node| fleet.assignments_of(*node, app));
        assignments
            .map(|(_, assignment)| &**assignment)
            .filter(|assignment| assignment.desired == Desired::Serve)
    }

    fn report(&self, app: &AppName, generation: GenerationId) -> Option<&'a GenerationReport> {
        self.status?.generations.get(&(app.clone(), generation)).map(AsRef::as_ref)
    }
}

#[cfg(test)]
mod tests;
