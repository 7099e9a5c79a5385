//! Decides, on the leader, what a node serves worse than others that are up in the balancers. Performs no I/O.
//!
//! The best node is never outranked, so an outage that all nodes share leaves them in the balancers.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft_store::{Fleet, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec, claims, split_claim};

use super::{
    local::Subject,
    readiness::{
        Health, NodeReadiness, NodeStatus, fixed_ports, has_risen, is_restricted, observed_status, ports_of,
    },
};
use crate::cluster::observed::{ImpairedApps, ObservedNode, ObservedState, Outranked};

struct Candidate<'a> {
    report: &'a ObservedNode,
    readiness: NodeReadiness<'a>,
    /// All apps of a node that is stuck behind the log: any entry that it lacks may affect any of them.
    missed: BTreeSet<&'a AppName>,
}

struct Ranking<'a> {
    own: Candidate<'a>,
    /// The nodes that have other faults than `own`.
    rivals: Vec<Candidate<'a>>,
    /// The remaining ones. Setting them aside keeps a fleet-wide outage from costing apps times nodes per report.
    equals: Vec<Candidate<'a>>,
}

pub(super) fn outranked(fleet: &Fleet, observed: &ObservedState, node: NodeId) -> Outranked {
    let no_ports = BTreeSet::new();
    let Some(mut own) = Candidate::new(fleet, observed, node) else { return Outranked::default() };
    let is_needed = own.readiness.status.is_some_and(|status| status.is_needed);
    let stuck = fleet.members.get(&node).filter(|_| observed.live(node).is_none());
    let drain = Outranked {
        is_needed,
        is_draining: !is_needed && stuck.is_some_and(|member| member.is_out_of_rotation()),
        is_drained: stuck.and_then(|member| member.drain).is_some_and(|drain| drain.phase.is_over()),
        ..Outranked::default()
    };
    if own.impaired().next().is_none() {
        return drain;
    }
    // The result must be there when the node has finished starting.
    own.readiness.status = own.readiness.status.map(|status| NodeStatus {
        incomplete_ports: &no_ports,
        is_catching_up: false,
        ..status
    });
    let others = observed.reports.keys().filter(|other| **other != node);
    let (equals, rivals) =
        others.filter_map(|other| Candidate::new(fleet, observed, *other)).partition(|other| {
            other.report.rotation.impaired == own.report.rotation.impaired && other.missed == own.missed
        });
    Ranking { own, rivals, equals }.add_to(drain)
}

impl Ranking<'_> {
    fn add_to(&self, mut outranked: Outranked) -> Outranked {
        let (own, fleet) = (&self.own, self.own.readiness.fleet);
        let spec = |app: &AppName| {
            fleet.apps.get(app).filter(|one| !one.deleted).map(|one| &**fleet.current_spec(one))
        };
        // For each port of an outranked app, whether the node has missed a change there.
        let mut ports = BTreeMap::<PortId, bool>::new();
        for app in own.impaired().filter(|_| !self.rivals.is_empty()) {
            let is_missed = own.missed.contains(app);
            if is_missed && spec(app).is_none()
                || self.is_outranked(&Subject::App(app.clone()), is_missed, &[app])
            {
                outranked.apps.insert(app.clone());
                let listeners = own.readiness.listeners(app);
                // A port that the fleet has allocated has its own number on each node, and only one app.
                let allocated = listeners.iter().filter(|one| one.listen().port == 0);
                outranked.ports.extend(allocated.flat_map(|one| ports_of(one.listen(), one.port)));
                for port in listeners.iter().map(|one| one.spec).chain(spec(app)).flat_map(fixed_ports) {
                    *ports.entry(port).or_default() |= is_missed;
                }
            }
        }
        if outranked.apps.is_empty() {
            return outranked;
        }
        // A placed app has a backend of its own, so it does not count for the port that it shares.
        let is_placed = |app: &AppName| spec(app).is_some_and(|spec| is_restricted(fleet, spec));
        let impaired: BTreeSet<&AppName> =
            self.rivals.iter().chain([own]).flat_map(Candidate::impaired).collect();
        for (port, is_missed) in ports {
            let is_shared = own.readiness.apps_on(port).nth(1).is_some();
            let apps = own
                .readiness
                .apps_on(port)
                .filter(|app| impaired.contains(app) && !(is_shared && is_placed(app)));
            let apps = Vec::from_iter(apps);
            if self.is_outranked(&Subject::Port(port), is_missed, &apps) {
                outranked.ports.insert(port);
            }
            // The backend of a placed app also gets the clients of the apps below its hosts.
            let mut prefixes = Vec::from_iter(apps.into_iter().filter_map(spec).flat_map(hosts));
            prefixes.retain(|(_, claim)| claim.contains('/'));
            let placed = own.readiness.apps_on(port).filter(|app| !prefixes.is_empty() && is_placed(app));
            for (app, host) in placed.filter_map(spec).flat_map(hosts) {
                let covers =
                    |name: &str| host.strip_prefix('*').map_or(host == name, |end| name.ends_with(end));
                let below = prefixes.iter().filter(|(_, claim)| covers(split_claim(claim).0));
                let apps = Vec::from_iter(below.map(|(app, _)| *app).chain([app]));
                if apps.len() > 1 && self.is_outranked(&Subject::App(app.clone()), false, &apps) {
                    outranked.apps.insert(app.clone());
                }
            }
        }
        // A check of the whole node stands for its placed apps too, which the better nodes may lack.
        let has_placed = own.report.generations.keys().any(|(app, _)| is_placed(app));
        let apps = Vec::from_iter(impaired.into_iter().filter(|app| !has_placed && !is_placed(app)));
        let is_missed = outranked.apps.iter().any(|app| own.missed.contains(app));
        outranked.node = self.is_outranked(&Subject::Node, is_missed, &apps);
        outranked
    }

    /// `apps` are those of `subject` that are impaired on some node.
    fn is_outranked(&self, subject: &Subject, is_missed: bool, apps: &[&AppName]) -> bool {
        let health = match self.own.readiness.of(subject) {
            // An app that cannot start has no listener.
            None | Some(Health::Down) => Health::Down,
            Some(_) if is_missed => Health::Outdated,
            Some(health) if health < Health::Down => health,
            Some(_) => return false,
        };
        let app = if let Subject::App(app) = subject { Some(app) } else { None };
        // What still answers gives way only to a node that the balancers are seen to have.
        let needs_proof = health != Health::Down || *subject == Subject::Node;
        let mut better = 0;
        for rival in &self.rivals {
            let is_up = app.is_none_or(|app| has_risen(rival.report, app))
                && (!needs_proof || self.is_balanced(rival, app));
            match rival.health(subject).filter(|_| is_up) {
                Some(theirs) if theirs < health && health.is_relative() => return true,
                Some(theirs) if theirs == health && rival.reaches_more(&self.own, apps) => better += 1,
                Some(_) | None => {}
            }
        }
        // Half of the nodes must remain, or the targets of one app could push all others onto a single node.
        let serves = |other: &&Candidate<'_>| other.health(subject).is_some_and(|theirs| theirs <= health);
        // A node that is still rising counts for neither side.
        let rivals = self.rivals.iter().filter(|rival| apps.iter().all(|app| has_risen(rival.report, app)));
        better > 0 && better * 2 > rivals.chain(&self.equals).filter(serves).count()
    }

    fn is_balanced(&self, rival: &Candidate<'_>, app: Option<&AppName>) -> bool {
        let (fleet, own, theirs) =
            (self.own.readiness.fleet, &self.own.report.rotation, &rival.report.rotation);
        let app = app.and_then(|app| fleet.apps.get(app));
        let mut ports = app.into_iter().flat_map(|app| fixed_ports(fleet.current_spec(app)));
        (theirs.is_polled || !own.is_polled)
            && ports.all(|port| !own.is_checked_on(port) || theirs.is_checked_on(port))
    }
}

impl<'a> Candidate<'a> {
    fn new(fleet: &'a Fleet, observed: &'a ObservedState, node: NodeId) -> Option<Self> {
        let report = observed.recent_report(node)?;
        let is_behind = observed.live(node).is_none() && report.applied_index < fleet.index;
        let missed = if is_behind { apps_of(fleet, report) } else { BTreeSet::new() };
        Some(Self {
            report,
            readiness: NodeReadiness { fleet, node, status: observed_status(fleet, observed, node) },
            missed,
        })
    }

    fn impaired(&self) -> impl Iterator<Item = &'a AppName> {
        let ImpairedApps { down, outdated, down_pools } = &self.report.rotation.impaired;
        down.iter().chain(outdated).chain(down_pools.keys()).chain(self.missed.iter().copied())
    }

    fn health(&self, subject: &Subject) -> Option<Health> {
        let best = if self.missed.is_empty() { Health::Ready } else { Health::Outdated };
        Some(self.readiness.of(subject)?.max(best))
    }

    /// Whether this node stays, and reaches every pool of `apps` that `other` does, and at least one more.
    fn reaches_more(&self, other: &Self, apps: &[&AppName]) -> bool {
        let (rotation, theirs) = (&self.report.rotation, &other.report.rotation.impaired);
        let is_up =
            |app: &AppName| self.readiness.of_app(app) == Some(Health::Ready) && has_risen(self.report, app);
        !rotation.wants_to_stop
            && apps.iter().all(|app| reaches_as_much(&rotation.impaired, theirs, app))
            && apps.iter().any(|app| !reaches_as_much(theirs, &rotation.impaired, app) && is_up(app))
    }
}

pub(crate) fn reaches_as_much(one: &ImpairedApps, other: &ImpairedApps, app: &AppName) -> bool {
    let is_shared =
        |pools: &BTreeSet<String>| other.down_pools.get(app).is_some_and(|theirs| pools.is_subset(theirs));
    other.down.contains(app) || !one.down.contains(app) && one.down_pools.get(app).is_none_or(is_shared)
}

fn hosts(spec: &AppSpec) -> impl Iterator<Item = (&AppName, String)> {
    spec.listen.iter().flat_map(move |listen| claims(spec, listen)).map(move |host| (&spec.name, host))
}

/// Returns the apps that a node serves, and those that every node should.
fn apps_of<'a>(fleet: &'a Fleet, report: &'a ObservedNode) -> BTreeSet<&'a AppName> {
    let served = report.generations.iter().filter(|(_, one)| one.percent > 0).map(|((app, _), _)| app);
    let expected = fleet.apps.iter().filter(|(_, app)| {
        !app.deleted && fleet.serving_spec(app).is_some_and(|spec| !is_restricted(fleet, spec))
    });
    served.chain(expected.map(|(name, _)| name)).collect()
}
