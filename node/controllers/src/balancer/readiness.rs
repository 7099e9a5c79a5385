//! Decides whether a node should get new sessions of an app or a port. Performs no I/O.
//!
//! A node evaluates this for its own checks, and the leader for the balancers that it manages, both from the fleet and
//! the node's report. The result needs neither a leader nor a quorum.

use std::collections::BTreeSet;

use flotilla_raft_store::{Assignment, Desired, Fleet, GenerationId, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Listen, RedirectHttps};

use crate::{
    certificates::challenge,
    cluster::observed::{GenerationReport, Generations, ObservedNode, Readiness},
};

/// Whether a node should get new sessions, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    Ready,
    /// An app waits for a certificate, and ACME challenges must reach its port.
    Challenge,
    /// The node still serves, but should get no new sessions.
    Drain,
    /// Clients would get errors.
    Down,
}

/// The part of a node's report that readiness depends on.
#[derive(Clone, Copy)]
pub(crate) struct NodeStatus<'a> {
    pub generations: &'a Generations,
    pub incomplete_ports: &'a BTreeSet<PortId>,
    pub applied: u64,
    pub is_stopping: bool,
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
            applied: report.applied_index,
            is_stopping: report.stopping,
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

impl<'a> NodeReadiness<'a> {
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
        // The owners of an HTTP/3 port are recorded under its TCP port.
        let owners = |port| self.fleet.ports.get(&(self.node, port));
        let apps = owners(port).or_else(|| owners(PortId::tcp(port.number)))?.apps.iter();
        self.combine(port, apps.filter_map(|app| self.of_app_on(app, port)))
    }

    /// Combines the health of the apps on a port. An app without targets does not affect the others, because its
    /// targets usually fail on all nodes at once. An app that is missing from this node does.
    pub(crate) fn combine(&self, port: PortId, apps: impl Iterator<Item = Health>) -> Option<Health> {
        let mut best = None;
        for health in apps {
            best = Some(best.map_or(health, |best: Health| best.min(health)));
            if health == Health::Ready {
                break;
            }
        }
        let is_incomplete = self.status.is_some_and(|status| status.incomplete_ports.contains(&port));
        best.map(|best| if is_incomplete { Health::Down } else { best })
    }

    /// Whether the node stops, or its drain has reached the phase in which it leaves the balancers.
    pub(crate) fn is_leaving(&self) -> bool {
        self.status.is_some_and(|status| status.is_stopping)
            || self.fleet.members.get(&self.node).is_some_and(|member| member.is_out_of_rotation())
    }

    pub(crate) fn listeners(&self, app: &AppName) -> Vec<Listener<'a>> {
        let mut listeners = self.served_listeners(app);
        listeners.extend(self.challenge_listeners(app));
        listeners
    }

    fn served_listeners(&self, app: &AppName) -> Vec<Listener<'a>> {
        let Some((generation, assignment)) = self.port_owner(app) else { return Vec::new() };
        let Ok(record) = self.fleet.generation(app, generation) else { return Vec::new() };
        let can_respond = self.report(app, generation).is_none_or(|report| report.can_respond);
        let is_leaving = self.is_leaving() || self.fleet.newest_serving_generation(self.node, app).is_none();
        let listener = |(entry, (listen, &port)): (usize, (&Listen, &u16))| {
            let health = match (can_respond || listen.redirect_https != RedirectHttps::Off, is_leaving) {
                (false, _) => Health::Down,
                (true, true) => Health::Drain,
                (true, false) => Health::Ready,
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
        if self.fleet.issuer.is_none() || self.is_leaving() {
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
