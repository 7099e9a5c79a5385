use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{Change, DrainPhase};

use super::*;
use crate::{
    balancer::testing::{NODES, Scenario, member, shared},
    testing::app,
};

const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

fn with_web(listen: &str) -> Scenario {
    let mut scenario = Scenario::default();
    scenario.deploy("web", listen, "");
    scenario
}

/// Asserts the endpoints of each of the named services, written as `node:port state`.
#[track_caller]
fn check(scenario: &Scenario, names: &[&str], expected: &str) {
    let services = scenario.services();
    for name in names {
        let service = services.services.iter().find(|service| service.name == *name).expect(name);
        let describe = |one: &Endpoint| format!("{}:{} {:?}", one.node_name, one.address.port(), one.state);
        assert_eq!(service.endpoints.iter().map(describe).collect::<Vec<_>>().join(", "), expected, "{name}");
    }
}

fn names(scenario: &Scenario) -> Vec<String> {
    scenario.services().services.into_iter().map(|service| service.name).collect()
}

const WEB: [&str; 2] = ["tcp_8080", "tcp_8080.web"];
const ALL_READY: &str = "n1:8080 Ready, n2:8080 Ready, n3:8080 Ready";

#[test]
fn an_endpoint_appears_when_its_node_reports_that_it_serves() {
    let mut scenario = Scenario::default();
    let generation = scenario.apply("web", "8080", "", &NODES);
    scenario.report_assignments();
    check(&scenario, &WEB, "");
    scenario.shift("web", generation, &[N2]);
    check(&scenario, &WEB, "");
    scenario.report_assignments();
    check(&scenario, &WEB, "n2:8080 Ready");
    assert_eq!(scenario.services().services[0].endpoints[0].address, ([10, 0, 0, 2], 8080).into());
    scenario.roll_out("web");
    check(&scenario, &WEB, ALL_READY);
}

#[test]
fn every_port_has_its_names() {
    let https = r#"{"port":443,"protocol":"http","tls":{"http3":true}}"#;
    let scenario = with_web(&format!(r#"{https}, 0, 53, "udp:53", 0"#));
    let expected = "tcp_443 tcp_443.web tcp_53 tcp_53.web tcp_auto.web tcp_auto2.web udp_443 udp_443.web udp_53 \
                    udp_53.web";
    assert_eq!(names(&scenario).join(" "), expected);
}

#[test]
fn a_draining_or_stopping_node_gets_no_new_sessions() {
    let mut scenario = with_web("8080");
    scenario.drain(N2, DrainPhase::LameDuck);
    check(&scenario, &WEB, ALL_READY);
    scenario.drain(N2, DrainPhase::Quiet);
    scenario.report(N3).stopping = true;
    let expected = "n1:8080 Ready, n2:8080 Drain, n3:8080 Drain";
    check(&scenario, &WEB, expected);
    // The node has closed its ports, and reports that nothing serves.
    scenario.report(N3).generations.clear();
    check(&scenario, &WEB, expected);
}

#[test]
fn a_node_without_reports_is_down_unless_the_leader_is_new_or_all_are_down() {
    let mut scenario = with_web("8080");
    scenario.report(N2).age = Duration::from_secs(5);
    check(&scenario, &WEB, "n1:8080 Ready, n2:8080 Silent, n3:8080 Ready");
    scenario.observed.leader_for = Duration::ZERO;
    check(&scenario, &WEB, "n1:8080 Ready, n2:8080 Unknown, n3:8080 Ready");
    scenario.observed.leader_for = Duration::from_secs(9);
    scenario.observed.reports.clear();
    check(&scenario, &WEB, ALL_READY);
}

#[test]
fn a_node_without_available_targets_is_down_while_others_have_some() {
    let mut scenario = with_web("8080");
    scenario.fail_targets(N2, "web");
    check(&scenario, &WEB, "n1:8080 Ready, n2:8080 Down, n3:8080 Ready");
}

#[test]
fn a_shared_port_outlives_its_apps_and_their_targets_but_needs_all_of_them_loaded() {
    let mut scenario = with_web(&shared(8080, "web.example"));
    let generation = scenario.apply("blog", &shared(8080, "blog.example"), "", &[N2]);
    scenario.shift("blog", generation, &[N2]);
    check(&scenario, &WEB, ALL_READY);
    scenario.report_assignments();
    check(&scenario, &["tcp_8080.blog"], "n2:8080 Ready");
    scenario.fail_targets(N2, "web");
    check(&scenario, &WEB, ALL_READY);
    scenario.report(N3).rotation.incomplete_ports = Arc::new([PortId::tcp(8080)].into());
    check(&scenario, &["tcp_8080"], "n1:8080 Ready, n2:8080 Ready, n3:8080 Down");
    scenario.log.apply(Change::DeleteApp { app: app("web"), if_version: None }).unwrap();
    scenario.report_assignments();
    check(&scenario, &["tcp_8080"], "n1:8080 Drain, n2:8080 Ready, n3:8080 Drain");
}

#[test]
fn a_version_that_does_not_serve_changes_no_service() {
    for listen in ["8080", "8443", "8443, 8080", "8080, 8081, 8443"] {
        let mut scenario = with_web("8080, 8443");
        let before = scenario.services().services;
        scenario.apply("web", listen, "", &NODES);
        scenario.report_assignments();
        assert_eq!(scenario.services().services, before, "{listen}");
    }
}

#[test]
fn a_port_keeps_its_nodes_while_the_ports_around_it_change() {
    for listen in ["8080", "8443, 8080", "80, 8080, 8443"] {
        let mut scenario = with_web("8080, 8443");
        let generation = scenario.apply("web", listen, "", &NODES);
        scenario.shift("web", generation, &[N2]);
        scenario.report_assignments();
        check(&scenario, &WEB, ALL_READY);
        scenario.roll_out("web");
        check(&scenario, &WEB, ALL_READY);
    }
}

#[test]
fn a_moved_port_moves_node_by_node_as_each_shifts() {
    let mut scenario = with_web("8080, 0");
    let generation = scenario.apply("web", "9090, 0", "", &NODES);
    scenario.shift("web", generation, &[N2]);
    scenario.report_assignments();
    check(&scenario, &["tcp_8080"], "n1:8080 Ready, n3:8080 Ready");
    check(&scenario, &["tcp_9090"], "n2:9090 Ready");
    check(&scenario, &["tcp_auto.web"], "n1:20000 Ready, n2:20000 Ready, n3:20000 Ready");
}

#[test]
fn balancers_send_proxy_headers_when_all_nodes_accept_them() {
    let listen =
        |mode: &str| format!(r#"{{"port":8080,"proxy_protocol":"{mode}","trusted_proxies":["10.0.0.9"]}}"#);
    let mut scenario = with_web("8080");
    let modes = |scenario: &Scenario| {
        scenario.services().services.iter().map(|service| service.proxy_protocol).collect::<Vec<_>>()
    };
    assert_eq!(modes(&scenario), [ProxyMode::Off; WEB.len()]);
    let generation = scenario.apply("web", &listen("accept"), "", &NODES);
    scenario.shift("web", generation, &[N2]);
    scenario.report_assignments();
    assert_eq!(
        modes(&scenario),
        [ProxyMode::Off; WEB.len()],
        "two nodes would treat the header as client data"
    );
    scenario.roll_out("web");
    assert_eq!(modes(&scenario), [ProxyMode::Accept; WEB.len()]);
    scenario.apply("web", "8080", "", &NODES);
    assert_eq!(modes(&scenario), [ProxyMode::Off; WEB.len()], "the first node may switch at any time");
    scenario.roll_out("web");
    scenario.deploy("web", &listen("require"), "");
    assert_eq!(modes(&scenario), [ProxyMode::Require; WEB.len()]);
}

#[test]
fn a_deleted_app_drains_until_its_nodes_have_removed_it() {
    let mut scenario = with_web("8080");
    scenario.log.apply(Change::DeleteApp { app: app("web"), if_version: None }).unwrap();
    scenario.report_assignments();
    check(&scenario, &WEB, "n1:8080 Drain, n2:8080 Drain, n3:8080 Drain");
}

#[test]
fn a_node_without_an_address_is_a_problem_and_not_an_endpoint() {
    let mut scenario = with_web("8080");
    let without_ip = Member { traffic_address: "n2.example".to_owned(), ..member("n2") };
    scenario.log.apply(Change::UpdateMember { node: N2, member: without_ip }).unwrap();
    check(&scenario, &WEB, "n1:8080 Ready, n3:8080 Ready");
    let problems = scenario.services().problems;
    assert!(problems[0].contains("node n2 has no IP address for traffic (\"n2.example\")"), "{problems:?}");
}

#[test]
fn challenge_ports_route_to_the_nodes_while_an_app_waits_for_its_first_certificate() {
    use crate::balancer::testing::{issue, set_issuer};
    let https = r#"{"port":443,"protocol":"http","hosts":["shop.example"],"tls":{"acme":true}}"#;
    let mut scenario = Scenario::default();
    scenario.apply("web", &format!(r#""http:80", {https}, "http:8080""#), "", &NODES);
    set_issuer(&mut scenario.log.fleet);
    scenario.report_assignments();
    check(&scenario, &["tcp_80", "tcp_443"], "");
    scenario.observed.reports.values_mut().for_each(|report| report.applied_index = scenario.log.fleet.index);
    check(&scenario, &["tcp_80", "tcp_80.web"], "n1:80 Ready, n2:80 Ready, n3:80 Ready");
    check(&scenario, &["tcp_8080"], "");
    scenario.observed.reports.remove(&N2);
    scenario.report(N3).stopping = true;
    check(&scenario, &["tcp_443", "tcp_443.web"], "n1:443 Ready");
    issue(&mut scenario.log.fleet);
    check(&scenario, &["tcp_80", "tcp_443"], "");
}

#[test]
fn a_failed_node_leaves_its_address_to_its_replacement() {
    let mut scenario = with_web("8080");
    let member = Member { traffic_address: member("n2").traffic_address, ..member("n3") };
    scenario.log.apply(Change::UpdateMember { node: N3, member }).unwrap();
    scenario.observed.reports.remove(&N2);
    check(&scenario, &WEB, "n1:8080 Ready, n3:8080 Ready");
}

#[test]
fn a_recovery_leaves_no_app_without_endpoints() {
    for (placed, expected) in [(&NODES[..], "n1"), (&[N3][..], "n3")] {
        let mut scenario = Scenario::default();
        scenario.apply("web", "8080, 0", "", placed);
        scenario.roll_out("web");
        let survivor = flotilla_raft_store::Identity {
            cluster: flotilla_raft_store::ClusterId("new".to_owned()),
            cluster_name: String::new(),
            node: NODES[0],
            node_name: "n1".to_owned(),
        };
        scenario.log.fleet = scenario.log.fleet.recovered(100, scenario.log.now, &survivor);
        scenario.observed.reports.retain(|node, _| *node == survivor.node);
        check(&scenario, &WEB, &format!("{expected}:8080 Ready"));
        check(&scenario, &["tcp_auto.web"], &format!("{expected}:20000 Ready"));
    }
}
