//! Whether the ports that the fleet asks of a node are open there. PURE.

use flotilla_proxy::{GenerationStatus, PortState, config::TransportProtocol};
use flotilla_raft_store::{Desired, Fleet, NodeId};
use flotilla_spec::Protocol;

use super::Finding;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Open {
    pub(super) count: u32,
    pub(super) missing: Vec<Finding>,
}

/// Compares what `node` is asked to serve with what runs there.
pub(super) fn open(fleet: &Fleet, node: NodeId, running: &[GenerationStatus]) -> Open {
    let mut open = Open::default();
    let asked = fleet.assignments.get(&node).into_iter().flatten();
    for ((app, generation), asked) in asked.filter(|(_, asked)| asked.desired == Desired::Serve) {
        let is_it = |of: &&GenerationStatus| *of.app == *app.as_str() && of.generation == generation.0;
        let ports = running.iter().filter(is_it).flat_map(|of| &of.ports);
        let listening: Vec<(u16, TransportProtocol)> = ports
            .filter(|port| port.state == PortState::Listening)
            .map(|port| (port.port, port.carrier))
            .collect();
        let Some(generation) = fleet.generations.get(&(app.clone(), *generation)) else { continue };
        for (listen, port) in generation.spec.listen.iter().zip(&asked.ports) {
            let carrier = if listen.protocol == Protocol::Udp {
                TransportProtocol::Udp
            } else {
                TransportProtocol::Tcp
            };
            match listening.contains(&(*port, carrier)) {
                true => open.count += 1,
                false => open.missing.push(Finding {
                    is_problem: true,
                    code: "W0711",
                    message: format!("port {port} of app {app} is not open"),
                    help: format!("flotilla app describe {app}"),
                }),
            }
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_proxy::{Phase, PortStatus};
    use flotilla_raft_store::{ApplyApp, Change, Step, Transition};

    use super::*;
    use crate::rollout::plan::testing::{Log, app, spec};

    fn port(port: u16, state: PortState) -> PortStatus {
        PortStatus { address: [0, 0, 0, 0].into(), port, carrier: TransportProtocol::Tcp, state }
    }

    #[test]
    fn a_port_that_is_asked_for_and_not_open_is_found() {
        let mut log = Log::new();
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
            pins: 0,
            tally: Default::default(),
        };
        assert_eq!(open(&log.fleet, NodeId(1), &[]), Open::default(), "nothing has to serve yet");
        let steps = vec![(NodeId(1), Step::Shifting { since: log.now, percent: 100 })];
        let transition = Transition::Advance { app: app("web"), generation, steps, why: String::new() };
        log.apply(Change::Coordinate { term: log.fleet.cluster.controller.term, transition }).unwrap();
        let found = |status: &[GenerationStatus]| {
            let Open { count, missing } = open(&log.fleet, NodeId(1), status);
            (count, missing.into_iter().map(|finding| finding.message).collect::<Vec<_>>())
        };
        assert_eq!(found(&[status(PortState::Listening)]), (2, vec![]));
        let missing = "port 81 of app web is not open".to_owned();
        assert_eq!(found(&[status(PortState::Bound)]), (1, vec![missing.clone()]));
        assert_eq!(found(&[]), (0, vec!["port 80 of app web is not open".to_owned(), missing]));
    }
}
