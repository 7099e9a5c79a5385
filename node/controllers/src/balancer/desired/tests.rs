use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{Availability, Change, GenerationState};

use super::*;
use crate::{
    cluster::observed::TargetReport,
    testing::{self, TestLog, app, spec},
};

/// A test scenario with three nodes that serve the app `web` on port 8080, and their reports to the leader.
struct Scenario {
    log: TestLog,
    observed: ObservedState,
}

const N2: NodeId = NodeId(2);

impl Scenario {
    fn new(listen: &str) -> Self {
        let mut log = TestLog::new();
        for name in ["n2", "n3"] {
            log.apply(Change::AddMember { member: member(name) }).unwrap();
        }
        log.apply(Change::UpdateMember { node: NodeId(1), member: member("n1") }).unwrap();
        log.take_control(NodeId(1));
        let observed = ObservedState {
            leader_for: Duration::from_secs(9),
            report_timeout: Duration::from_secs(1),
            ..ObservedState::default()
        };
        let mut scenario = Self { log, observed };
        scenario.apply_app(listen);
        scenario
    }

    fn apply_app(&mut self, listen: &str) -> GenerationId {
        let spec = spec("web", listen, "");
        let placed = vec![NodeId(1), N2, NodeId(3)];
        let apps = vec![flotilla_raft_store::ApplyApp { spec, if_version: None, placed }];
        self.log.apply(Change::ApplyApps { apps }).unwrap();
        self.log.fleet.apps[&app("web")].wanted
    }

    /// Makes every test node report to the leader that it has applied the config generations assigned to it.
    fn report_assignments(&mut self) {
        for (&node, assigned) in &self.log.fleet.assignments {
            let generations = assigned.iter().filter_map(|(key, assignment)| {
                let mut report = testing::expected_report(&self.log.fleet, node, key, assignment)?;
                report.targets = vec![target(1)];
                Some((key.clone(), Arc::new(report)))
            });
            let node_report = ObservedNode { generations: generations.collect(), ..ObservedNode::default() };
            self.observed.reports.insert(node, node_report);
        }
    }

    /// Completes the test app's rollout in one step, because rollouts are not tested here.
    fn roll_out(&mut self) {
        let (generation, rollout) = self.log.fleet.newest_rollout(&app("web")).unwrap();
        let left = rollout.steps.iter().filter(|(_, step)| **step != flotilla_raft_store::Step::Done);
        let nodes: Vec<NodeId> = left.map(|(node, _)| *node).collect();
        self.shift(generation, &nodes);
        let complete = flotilla_raft_store::Transition::Complete { app: app("web"), generation };
        self.coordinate(complete);
        let state = self.log.fleet.generations[&(app("web"), generation)].state;
        assert_eq!(state, GenerationState::Serving);
        self.report_assignments();
    }

    fn shift(&mut self, generation: GenerationId, nodes: &[NodeId]) {
        let steps = nodes.iter().map(|node| (*node, flotilla_raft_store::Step::Done)).collect();
        let (app, why) = (app("web"), String::new());
        self.coordinate(flotilla_raft_store::Transition::Advance { app, generation, steps, why });
    }

    fn coordinate(&mut self, transition: flotilla_raft_store::Transition) {
        let term = self.log.fleet.cluster.controller.term;
        self.log.apply(Change::Coordinate { term, transition }).unwrap();
    }

    /// Asserts that the desired load balancer services match `expected`, whose lines have the form `service: node
    /// address state`.
    #[track_caller]
    fn check(&self, expected: &[&str]) {
        let services = desired(&self.log.fleet, &self.observed);
        let lines = services.services.iter().flat_map(|service| {
            service.endpoints.iter().map(|endpoint| {
                let Endpoint { node_name, address, state, .. } = endpoint;
                format!("{}: {node_name} {address} {state:?}", service.name)
            })
        });
        assert_eq!(lines.collect::<Vec<_>>(), expected, "{:?}", services.problems);
    }
}

fn target(available: u32) -> TargetReport {
    TargetReport {
        target: "10.0.0.1:80".to_owned(),
        pool: String::new(),
        resolution: crate::cluster::observed::Resolution::Resolved,
        endpoints: 1,
        available,
        ejected: 0,
        failing: 0,
        terminating: 0,
        failing_since_ms: 0,
        detail: String::new(),
    }
}

fn member(name: &str) -> Member {
    let number = name.trim_start_matches('n');
    Member { traffic_address: format!("10.0.0.{number}"), ..testing::member(name) }
}

#[test]
fn an_endpoint_appears_when_its_node_reports_that_it_serves() {
    let mut scenario = Scenario::new("8080");
    scenario.report_assignments();
    scenario.check(&[]);
    let (generation, _) = scenario.log.fleet.newest_rollout(&app("web")).unwrap();
    scenario.shift(generation, &[N2]);
    scenario.check(&[]);
    scenario.report_assignments();
    scenario.check(&["web: n2 10.0.0.2:8080 Ready"]);
    scenario.roll_out();
    scenario.check(&[
        "web: n1 10.0.0.1:8080 Ready",
        "web: n2 10.0.0.2:8080 Ready",
        "web: n3 10.0.0.3:8080 Ready",
    ]);
}

#[test]
fn a_draining_or_stopping_node_gets_no_new_sessions() {
    let mut scenario = Scenario::new("8080");
    scenario.roll_out();
    scenario.log.apply(Change::SetAvailability { node: N2, availability: Availability::Draining }).unwrap();
    scenario.observed.reports.get_mut(&NodeId(3)).unwrap().stopping = true;
    let expected =
        ["web: n1 10.0.0.1:8080 Ready", "web: n2 10.0.0.2:8080 Drain", "web: n3 10.0.0.3:8080 Drain"];
    scenario.check(&expected);
    // The node has closed its ports, and reports that nothing serves.
    scenario.observed.reports.get_mut(&NodeId(3)).unwrap().generations.clear();
    scenario.check(&expected);
}

#[test]
fn a_node_without_reports_is_down_unless_the_leader_is_new_or_all_are_down() {
    let mut scenario = Scenario::new("8080");
    scenario.roll_out();
    scenario.observed.reports.get_mut(&N2).unwrap().age = Duration::from_secs(5);
    scenario.check(&[
        "web: n1 10.0.0.1:8080 Ready",
        "web: n2 10.0.0.2:8080 Down",
        "web: n3 10.0.0.3:8080 Ready",
    ]);
    scenario.observed.leader_for = Duration::ZERO;
    scenario.check(&[
        "web: n1 10.0.0.1:8080 Ready",
        "web: n2 10.0.0.2:8080 Unknown",
        "web: n3 10.0.0.3:8080 Ready",
    ]);
    scenario.observed.leader_for = Duration::from_secs(9);
    scenario.observed.reports.clear();
    scenario.check(&[
        "web: n1 10.0.0.1:8080 Ready",
        "web: n2 10.0.0.2:8080 Ready",
        "web: n3 10.0.0.3:8080 Ready",
    ]);
}

#[test]
fn a_node_without_available_targets_is_down_while_others_have_some() {
    let mut scenario = Scenario::new("8080");
    scenario.roll_out();
    let generations = &mut scenario.observed.reports.get_mut(&N2).unwrap().generations;
    for key in generations.clone().keys() {
        Arc::make_mut(generations.get_mut(key).unwrap()).targets = vec![target(0)];
    }
    scenario.check(&[
        "web: n1 10.0.0.1:8080 Ready",
        "web: n2 10.0.0.2:8080 Down",
        "web: n3 10.0.0.3:8080 Ready",
    ]);
}

#[test]
fn a_moved_port_moves_node_by_node_as_each_shifts() {
    let mut scenario = Scenario::new("8080, 0");
    scenario.roll_out();
    let generation = scenario.apply_app("9090, 0");
    scenario.report_assignments();
    scenario.shift(generation, &[N2]);
    scenario.report_assignments();
    scenario.check(&[
        "web: n1 10.0.0.1:8080 Ready",
        "web: n2 10.0.0.2:9090 Ready",
        "web: n3 10.0.0.3:8080 Ready",
        "web-2: n1 10.0.0.1:20000 Ready",
        "web-2: n2 10.0.0.2:20000 Ready",
        "web-2: n3 10.0.0.3:20000 Ready",
    ]);
}

#[test]
fn balancers_send_proxy_headers_when_all_nodes_accept_them() {
    let listen =
        |mode: &str| format!(r#"{{"port":8080,"proxy_protocol":"{mode}","trusted_proxies":["10.0.0.9"]}}"#);
    let mut scenario = Scenario::new("8080");
    scenario.roll_out();
    let mode =
        |scenario: &Scenario| desired(&scenario.log.fleet, &scenario.observed).services[0].proxy_protocol;
    assert_eq!(mode(&scenario), ProxyMode::Off);
    let generation = scenario.apply_app(&listen("accept"));
    scenario.report_assignments();
    scenario.shift(generation, &[N2]);
    scenario.report_assignments();
    assert_eq!(mode(&scenario), ProxyMode::Off, "two nodes would treat the header as client data");
    scenario.roll_out();
    assert_eq!(mode(&scenario), ProxyMode::Accept);
    scenario.apply_app(&listen("require"));
    scenario.roll_out();
    assert_eq!(mode(&scenario), ProxyMode::Require);
}

#[test]
fn a_deleted_app_drains_until_its_nodes_have_removed_it() {
    let mut scenario = Scenario::new("8080");
    scenario.roll_out();
    scenario.log.apply(Change::DeleteApp { app: app("web"), if_version: None }).unwrap();
    scenario.report_assignments();
    scenario.check(&[
        "web: n1 10.0.0.1:8080 Drain",
        "web: n2 10.0.0.2:8080 Drain",
        "web: n3 10.0.0.3:8080 Drain",
    ]);
}

#[test]
fn a_node_without_an_address_is_a_problem_and_not_an_endpoint() {
    let mut scenario = Scenario::new("8080");
    scenario.roll_out();
    let without_ip = Member { traffic_address: "n2.example".to_owned(), ..member("n2") };
    scenario.log.apply(Change::UpdateMember { node: N2, member: without_ip }).unwrap();
    scenario.check(&["web: n1 10.0.0.1:8080 Ready", "web: n3 10.0.0.3:8080 Ready"]);
    let problems = desired(&scenario.log.fleet, &scenario.observed).problems;
    assert!(problems[0].contains("node n2 has no IP address for traffic (\"n2.example\")"), "{problems:?}");
}

#[test]
fn challenge_ports_route_to_the_nodes_while_an_app_waits_for_its_first_certificate() {
    use crate::certificates::challenge::tests::{issue, set_issuer};
    let https = r#"{"port":443,"protocol":"http","hosts":["shop.example"],"tls":{"acme":true}}"#;
    let mut scenario = Scenario::new(&format!(r#""http:80", {https}, "http:8080""#));
    set_issuer(&mut scenario.log.fleet);
    let ready = |scenario: &Scenario| {
        let services = desired(&scenario.log.fleet, &scenario.observed).services;
        let endpoints = services.into_iter().flat_map(|service| service.endpoints);
        let ready = endpoints.filter(|endpoint| endpoint.state == EndpointState::Ready);
        ready
            .map(|endpoint| format!("{}:{}", endpoint.node_name, endpoint.address.port()))
            .collect::<Vec<_>>()
    };
    scenario.report_assignments();
    assert!(ready(&scenario).is_empty(), "no node has applied its assignment");
    scenario.observed.reports.values_mut().for_each(|report| report.applied_index = scenario.log.fleet.index);
    assert_eq!(ready(&scenario), ["n1:80", "n2:80", "n3:80", "n1:443", "n2:443", "n3:443"]);
    scenario.observed.reports.remove(&N2);
    scenario.observed.reports.get_mut(&NodeId(3)).unwrap().stopping = true;
    assert_eq!(ready(&scenario), ["n1:80", "n1:443"]);
    issue(&mut scenario.log.fleet);
    assert!(ready(&scenario).is_empty(), "with a certificate, the app must be serving to get endpoints");
}
