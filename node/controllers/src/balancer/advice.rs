//! The leader's part of readiness: whether other nodes can take the clients of a port that is down or outdated on one.
//! Performs no I/O, and remembers nothing.

use std::collections::BTreeMap;

use flotilla_raft_store::{Fleet, Member, NodeId, PortId};
use flotilla_spec::{AppName, AppSpec};

use super::{
    groups::{Selectors, has_selector, specs_on},
    hosts::spec_of,
    local::Subject,
    readiness::{Health, NodeReadiness, NodeStatus, has_risen, observed_status, ports_of},
};
use crate::cluster::observed::{Advice, ObservedNode, ObservedState, Replaced, app_range};

/// A member with a fresh report.
struct Reporting<'a> {
    member: &'a Member,
    report: &'a ObservedNode,
    readiness: NodeReadiness<'a>,
}

pub(crate) fn advise(fleet: &Fleet, observed: &ObservedState, node: NodeId) -> Advice {
    let is_needed = observed_status(fleet, observed, node).is_some_and(|status| status.is_needed);
    let stuck = fleet.members.get(&node).filter(|_| observed.live(node).is_none());
    Advice {
        replaced: Some(replaced(fleet, observed, node).unwrap_or_default()),
        is_needed,
        is_draining: !is_needed && stuck.is_some_and(|member| member.is_out_of_rotation()),
        is_drained: stuck.and_then(|member| member.drain).is_some_and(|drain| drain.phase.is_over()),
    }
}

fn replaced(fleet: &Fleet, observed: &ObservedState, node: NodeId) -> Option<Replaced> {
    let (mut own, no_ports) = (Reporting::new(fleet, observed, node)?, Default::default());
    let status = own.readiness.status?;
    // The result must be there when the node has finished starting.
    own.readiness.status = Some(NodeStatus { incomplete_ports: &no_ports, is_catching_up: false, ..status });
    let affected = match status.is_behind {
        true => Vec::from_iter(status.generations.keys().map(|(app, _)| app)),
        false => Vec::from_iter(status.impaired.down.iter().chain(&status.impaired.outdated)),
    };
    // A node with the same faults is no replacement. This keeps an outage of all targets cheap.
    let others = observed.reports.keys().filter(|other| **other != node);
    let others = Vec::from_iter(others.filter_map(|other| Reporting::new(fleet, observed, *other)));
    let differs = |other: &Reporting<'_>| other.report.rotation.impaired != *status.impaired;
    if affected.is_empty() || !status.is_behind && !others.iter().any(differs) {
        return None;
    }
    let group = |specs: Vec<&AppSpec>| {
        let selectors = Selectors::of(specs.into_iter().filter(|spec| has_selector(spec)));
        let own_group = selectors.group_of(own.member);
        Vec::from_iter(others.iter().filter(|other| selectors.group_of(other.member) == own_group))
    };
    let ports = own.ports_with(&affected).into_iter().filter(|(port, (elsewhere, apps))| {
        let specs = if *elsewhere == Subject::Port(*port) { specs_on(fleet, *port) } else { Vec::new() };
        own.is_replaced(own.readiness.of_port(*port), elsewhere, apps, &group(specs))
    });
    let all = group(fleet.apps.keys().filter_map(|app| spec_of(fleet, app)).collect());
    Some(Replaced {
        ports: ports.map(|(port, _)| port).collect(),
        node: own.is_replaced(Some(own.readiness.of_node()), &Subject::Node, &affected, &all),
    })
}

impl<'a> Reporting<'a> {
    fn new(fleet: &'a Fleet, observed: &'a ObservedState, node: NodeId) -> Option<Self> {
        let readiness = NodeReadiness { fleet, node, status: observed_status(fleet, observed, node) };
        Some(Self { member: fleet.members.get(&node)?, report: observed.recent_report(node)?, readiness })
    }

    /// Returns the ports of `apps` on this node, each with what it is on other nodes, and with those of its apps.
    fn ports_with(&self, apps: &[&'a AppName]) -> BTreeMap<PortId, (Subject, Vec<&'a AppName>)> {
        let (NodeReadiness { fleet, node, .. }, mut ports) = (self.readiness, BTreeMap::new());
        for &app in apps {
            for (generation, assignment) in fleet.assignments_of(node, app) {
                let listeners =
                    fleet.generation(app, generation).into_iter().flat_map(|one| &one.spec.listen);
                for (listen, &number) in listeners.zip(&assignment.ports) {
                    for port in ports_of(listen, number) {
                        // A port that the fleet has allocated has its own number on each node, and only one app.
                        let elsewhere =
                            if listen.port == 0 { Subject::App(app.clone()) } else { Subject::Port(port) };
                        ports.entry(port).or_insert((elsewhere, Vec::new())).1.push(app);
                    }
                }
            }
        }
        ports
    }

    /// `apps` are the impaired apps of `subject`, which has the state `health` on this node.
    fn is_replaced(
        &self,
        health: Option<Health>,
        subject: &Subject,
        apps: &[&AppName],
        group: &[&Self],
    ) -> bool {
        let present = group.iter().filter_map(|other| {
            Some((other, other.readiness.of(subject).filter(|theirs| *theirs <= Health::Down)?))
        });
        if health == Some(Health::Down) {
            let down = || apps.iter().filter(|app| self.report.rotation.impaired.down.contains(**app));
            return present.into_iter().any(|(other, _)| down().any(|app| other.can_answer(app)));
        }
        // Only nodes that are up in the load balancers, and stay there, can take the clients of one that still answers.
        let counted = Vec::from_iter(present.filter(|(other, _)| {
            other.member.wants_traffic()
                && !other.report.rotation.wants_to_stop
                && apps.iter().all(|app| has_risen(other.report, app))
        }));
        let serving = counted.iter().filter(|(_, theirs)| *theirs == Health::Ready).count();
        // The leader cannot tell what a node has made of the entries that it lacks.
        let is_behind = self.readiness.status.is_some_and(|status| status.is_behind);
        (is_behind || health == Some(Health::Outdated)) && serving * 2 > counted.len()
    }

    /// By its last check, so that a node which notices a shared outage first has no replacement once it is down.
    fn can_answer(&self, app: &AppName) -> bool {
        self.report.generations.range(app_range(app)).any(|(_, one)| one.percent > 0 && one.can_respond)
    }
}
