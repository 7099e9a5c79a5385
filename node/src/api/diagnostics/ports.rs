//! Checks that a node listens on all ports that are assigned to it. Performs no I/O.

use std::collections::BTreeMap;

use flotilla_api::health::list_names;
use flotilla_proxy::{GenerationStatus, PortState, model::TransportProtocol};
use flotilla_raft_store::{Desired, Fleet, NodeId};
use flotilla_spec::Protocol;

use super::Finding;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PortCheck {
    pub(super) count: u32,
    pub(super) missing: Vec<Finding>,
}

/// Compares the ports that `node` should serve with those that it listens on.
pub(super) fn check(fleet: &Fleet, node: NodeId, running: &[GenerationStatus]) -> PortCheck {
    let mut result = PortCheck::default();
    let mut closed = BTreeMap::<u16, Vec<String>>::new();
    let assigned = fleet.assignments.get(&node).into_iter().flatten();
    for ((app, generation), assigned) in assigned.filter(|(_, assigned)| assigned.desired == Desired::Serve) {
        let is_match =
            |status: &&GenerationStatus| *status.app == *app.as_str() && status.generation == generation.0;
        let ports = running.iter().filter(is_match).flat_map(|status| &status.ports);
        let listening: Vec<(u16, TransportProtocol)> = ports
            .filter(|port| port.state == PortState::Listening)
            .map(|port| (port.port, port.carrier))
            .collect();
        let Some(generation) = fleet.generations.get(&(app.clone(), *generation)) else { continue };
        for (listen, port) in generation.spec.listen.iter().zip(&assigned.ports) {
            let transport = if listen.protocol == Protocol::Udp {
                TransportProtocol::Udp
            } else {
                TransportProtocol::Tcp
            };
            match listening.contains(&(*port, transport)) {
                true => result.count += 1,
                false => closed.entry(*port).or_default().push(app.to_string()),
            }
        }
    }
    // Hundreds of apps may share one port.
    let finding = |(port, mut apps): (u16, Vec<String>)| {
        apps.dedup();
        Finding {
            is_problem: true,
            code: "W0711",
            message: format!("port {port} of {} is not open", list_names("app", &apps)),
            help: format!("flotilla app describe {}", apps[0]),
        }
    };
    result.missing = closed.into_iter().map(finding).collect();
    result
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_proxy::{Phase, PortStatus};
    use flotilla_raft_store::{ApplyApp, Change, Step, Transition};

    use super::*;
    use crate::testing::{TestLog, app, spec};

    fn port(port: u16, state: PortState) -> PortStatus {
        PortStatus { address: [0, 0, 0, 0].into(), port, carrier: TransportProtocol::Tcp, state }
    }

    #[test]
    fn an_assigned_port_that_is_not_listening_is_reported() {
        let mut log = TestLog::new();
        log.take_control(NodeId(1));
        let placed = vec![NodeId(1)];
        let apps = vec![ApplyApp { spec: spec("web", "80, 81", ""), if_version: None, placed }];
        log.apply(Change::ApplyApps { apps }).unwrap();
        let generation = log.fleet.apps[&app("web")].wanted;
        let status = |state| GenerationStatus {
            app: Arc::from("web"),
            generation: generation.0,
            phase: Phase::Serving,
            percent: 100,
            digest: [0; 32],
            ports: vec![port(80, PortState::Listening), port(81, state)],
            targets: Vec::new(),
            failover: Vec::new(),
            pins: 0,
            tally: Default::default(),
        };
        assert_eq!(check(&log.fleet, NodeId(1), &[]), PortCheck::default(), "nothing has to serve yet");
        let steps = vec![(NodeId(1), Step::Shifting { since: log.now, percent: 100 })];
        let transition = Transition::Advance { app: app("web"), generation, steps, why: String::new() };
        log.apply(Change::Coordinate { term: log.fleet.cluster.controller.term, transition }).unwrap();
        let found = |status: &[GenerationStatus]| {
            let PortCheck { count, missing } = check(&log.fleet, NodeId(1), status);
            (count, missing.into_iter().map(|finding| finding.message).collect::<Vec<_>>())
        };
        assert_eq!(found(&[status(PortState::Listening)]), (2, vec![]));
        let missing = "port 81 of app web is not open".to_owned();
        assert_eq!(found(&[status(PortState::Bound)]), (1, vec![missing.clone()]));
        assert_eq!(found(&[]), (0, vec!["port 80 of app web is not open".to_owned(), missing]));
    }
}
