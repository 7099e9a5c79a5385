//! Decides whether a node should get new sessions on a port. Performs no I/O.
//!
//! A node evaluates this for its own checks, and the leader for the balancers that it manages, both from the fleet and
//! the node's report. The leader's `advice` adds one bit to two of the states: see `Health::advised`.

use std::collections::BTreeSet;

use flotilla_raft_store::{Assignment, Desired, Fleet, GenerationId, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, Listen, RedirectHttps, Replicas};

use super::{groups::has_selector, leaving::LeavingNode, local::Subject};
use crate::{
    certificates::challenge,
    cluster::observed::{
        GenerationReport, Generations, ImpairedApps, ObservedNode, ObservedState, Readiness, Replaced,
        app_range,
    },
};

/// Whether a node should get new sessions, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    Ready,
    /// An app waits for a certificate, and ACME challenges must reach its port.
    Challenge,
    /// The node cannot run the stable version of an app, or cannot follow the log.
    Outdated,
    /// No app has a usable target.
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
    /// Whether the node has missed entries of the log and cannot get them. Only the leader knows that.
    pub is_behind: bool,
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
            is_behind: false,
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
pub(crate) fn is_restricted(fleet: &Fleet, spec: &AppSpec) -> bool {
    fleet.replicas(spec) != Replicas::All || has_selector(spec)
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
pub(crate) fn observed_status<'a>(
    fleet: &Fleet,
    observed: &'a ObservedState,
    node: NodeId,
) -> Option<NodeStatus<'a>> {
    let is_needed = LeavingNode { fleet, observed, node }.orphaned_app().is_some();
    Some(NodeStatus { is_needed, ..reported_status(fleet, observed, node)? })
}

/// Like [`observed_status`], as if no draining node had to return.
pub(super) fn reported_status<'a>(
    fleet: &Fleet,
    observed: &'a ObservedState,
    node: NodeId,
) -> Option<NodeStatus<'a>> {
    let report = observed.recent_report(node)?;
    let is_behind = observed.live(node).is_none() && report.applied_index < fleet.index;
    Some(NodeStatus { is_behind, ..report.into() })
}

/// Whether the apps of a port are down, given for each whether it has targets and whether it can answer. Apps without
/// targets count only if no app has any.
fn is_down(apps: impl Iterator<Item = (bool, bool)>) -> bool {
    let mut best = None;
    for app in apps {
        best = best.max(Some(app));
        if app == (true, true) {
            break;
        }
    }
    best.is_some_and(|(_, can_answer)| !can_answer)
}

fn has_targets(report: &GenerationReport) -> bool {
    report.targets.iter().any(|target| target.dependency.pool().is_some())
}

impl Health {
    /// Returns what load balancers are told about this state. `is_replaced` says whether other nodes can take the
    /// clients, and is `None` without a leader.
    pub(crate) fn advised(self, is_replaced: Option<bool>) -> Self {
        match (self, is_replaced) {
            (Self::Down, Some(false)) | (Self::Outdated, None | Some(false)) => Self::Ready,
            // The node does not know that it cannot follow the log.
            (Self::Ready | Self::Challenge, Some(true)) => Self::Outdated,
            (health, _) => health,
        }
    }

    pub(crate) fn is_ready(self) -> bool {
        self <= Self::Challenge
    }
}

impl<'a> NodeReadiness<'a> {
    /// Returns what load balancers are told about a subject, and the state behind it; `None` if the node does not serve
    /// it. An app is as ready as the worst of its ports.
    pub(crate) fn evaluate(
        &self,
        subject: &Subject,
        replaced: Option<&Replaced>,
    ) -> Option<(Health, Health)> {
        let of_port = |port: PortId| {
            let health = self.of_port(port)?;
            Some((health.advised(replaced.map(|replaced| replaced.ports.contains(&port))), health))
        };
        let (own, ports) = match subject {
            Subject::Node => {
                let health = self.of_node();
                return Some((health.advised(replaced.map(|replaced| replaced.node)), health));
            }
            Subject::Port(port) => return of_port(*port),
            Subject::App(app) => (self.of_app(app)?, self.ports_of_app(app)),
            Subject::AppOnPort(app, port) => (self.listener_on(app, *port)?.health, vec![*port]),
        };
        match own {
            Health::Ready | Health::Outdated | Health::Down => ports.into_iter().filter_map(of_port).max(),
            Health::Challenge | Health::Starting | Health::Drain | Health::Closing => Some((own, own)),
        }
    }

    /// Returns the state of a subject before the leader's advice.
    pub(super) fn of(&self, subject: &Subject) -> Option<Health> {
        match subject {
            Subject::Node => Some(self.of_node()),
            Subject::Port(port) | Subject::AppOnPort(_, port) => self.of_port(*port),
            Subject::App(app) => {
                self.ports_of_app(app).into_iter().filter_map(|port| self.of_port(port)).max()
            }
        }
    }

    /// Takes the node for one port with all its apps.
    pub(crate) fn of_node(&self) -> Health {
        let Some(status) = self.status else { return self.absence().unwrap_or(Health::Ready) };
        let ImpairedApps { down, outdated, .. } = status.impaired;
        let serving = status.generations.iter().filter(|(_, report)| report.percent > 0);
        let apps = serving.map(|((app, _), report)| (has_targets(report), !down.contains(app)));
        match self.absence() {
            Some(health) => health,
            None if !down.is_empty() && is_down(apps) => Health::Down,
            None if status.is_behind || !outdated.is_empty() => Health::Outdated,
            None => Health::Ready,
        }
    }

    /// Returns how the node serves one app, whatever the others on its ports do; `None` if it does not.
    pub(crate) fn of_app(&self, app: &AppName) -> Option<Health> {
        let served = self.served_listeners(app).iter().map(|listener| listener.health).max();
        // Clients sent to a node without the certificate would fail, and challenges reach the nodes that serve.
        let awaits_certificate =
            || !self.challenge_listeners(app).is_empty() && self.serving_assignments(app).next().is_none();
        served.or_else(|| awaits_certificate().then_some(Health::Challenge))
    }

    /// Returns `None` if the node serves no app on the port.
    pub(crate) fn of_port(&self, port: PortId) -> Option<Health> {
        let apps = self.apps_on(port);
        let listeners = || apps.into_iter().flatten().filter_map(|app| self.listener_on(app, port));
        let is_served = |one: &Listener<'_>| one.health <= Health::Down && one.health != Health::Challenge;
        let health = match self.status {
            _ if !listeners().any(|one| is_served(&one)) => listeners().map(|one| one.health).min()?,
            Some(NodeStatus { impaired: ImpairedApps { down, outdated, .. }, is_behind, .. }) => {
                let answers = listeners().filter(is_served).map(|one| {
                    let (app, redirects) =
                        (&one.spec.name, one.listen().redirect_https != RedirectHttps::Off);
                    let has_targets = self.report(app, one.generation).is_some_and(has_targets);
                    (has_targets && !redirects, redirects || !down.contains(app))
                });
                if !down.is_empty() && is_down(answers) {
                    Health::Down
                } else if is_behind || outdated.iter().any(|app| apps.is_some_and(|all| all.contains(app))) {
                    Health::Outdated
                } else {
                    Health::Ready
                }
            }
            None => Health::Ready,
        };
        let is_incomplete = self.status.is_some_and(|status| status.incomplete_ports.contains(&port));
        Some(if is_incomplete { health.max(Health::Starting) } else { health })
    }

    pub(crate) fn apps_on(&self, port: PortId) -> Option<&'a BTreeSet<AppName>> {
        // The owners of an HTTP/3 port are recorded under its TCP port.
        let owners = |port| self.fleet.ports.get(&(self.node, port));
        owners(port).or_else(|| owners(PortId::tcp(port.number))).map(|owners| &owners.apps)
    }

    pub(crate) fn ports_of_app(&self, app: &AppName) -> Vec<PortId> {
        self.served_listeners(app).iter().flat_map(|one| ports_of(one.listen(), one.port)).collect()
    }

    fn listener_on(&self, app: &AppName, port: PortId) -> Option<Listener<'a>> {
        self.listeners(app).into_iter().find(|one| ports_of(one.listen(), one.port).any(|own| own == port))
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
        let is_outdated =
            self.status.is_some_and(|status| status.is_behind || status.impaired.outdated.contains(app));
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
