use flotilla_raft_store::{Availability, Change, Transition};

use super::*;
use crate::{
    balancer::testing::{Scenario, shared},
    testing::app,
};

const ME: NodeId = NodeId(3);
const OTHERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// The apps `a` and `b` share port 80 on the other nodes, and `a` has port 81 to itself.
fn on_other_nodes() -> Scenario {
    let mut scenario = Scenario::default();
    for (name, listen) in [("a", format!("{}, 81", shared(80, "a.example"))), ("b", shared(80, "b.example"))]
    {
        scenario.apply(name, &listen, "", &OTHERS);
        scenario.roll_out(name);
    }
    scenario
}

fn place(scenario: &mut Scenario, name: &str) {
    let generation = scenario.log.fleet.apps[&app(name)].wanted;
    scenario.coordinate(Transition::Place { app: app(name), generation, node: ME });
}

fn load(awaited: &mut AwaitedApps, name: &str, is_serving: bool, now: Instant) {
    awaited.observe(&app(name), is_serving, None, now);
}

/// Returns the deferred and the incomplete ports.
fn ports(awaited: &AwaitedApps, scenario: &Scenario, now: Instant) -> (Vec<u16>, Vec<u16>) {
    let incomplete = awaited.incomplete_ports(now).into_iter().map(|port| port.number);
    (awaited.deferred_ports(&scenario.log.fleet, ME, now).into_iter().collect(), incomplete.collect())
}

#[test]
fn a_joining_node_opens_a_shared_port_with_its_last_app_or_after_a_time() {
    let (mut scenario, mut awaited, now) = (on_other_nodes(), AwaitedApps::default(), Instant::now());
    place(&mut scenario, "a");
    ["a", "b"].into_iter().for_each(|name| awaited.track(&scenario.log.fleet, ME, &app(name), false, now));
    assert_eq!(ports(&awaited, &scenario, now), (vec![80, 81], vec![80, 81]));
    load(&mut awaited, "a", true, now);
    load(&mut awaited, "b", false, now);
    assert_eq!(ports(&awaited, &scenario, now), (vec![80], vec![80]));
    assert_eq!(ports(&awaited, &scenario, now + ASSIGNMENT_WAIT), (vec![], vec![]));
    place(&mut scenario, "b");
    awaited.track(&scenario.log.fleet, ME, &app("b"), false, now);
    assert!(awaited.reason(now).is_some());
    load(&mut awaited, "b", true, now);
    assert_eq!((ports(&awaited, &scenario, now), awaited.reason(now)), ((vec![], vec![]), None));
}

#[test]
fn a_cordoned_node_awaits_only_the_apps_of_ports_that_it_has() {
    for (has_port, expected) in [(false, vec![]), (true, vec![80])] {
        let (mut scenario, mut awaited, now) = (on_other_nodes(), AwaitedApps::default(), Instant::now());
        if has_port {
            place(&mut scenario, "a");
        }
        scenario
            .log
            .apply(Change::SetAvailability { node: ME, availability: Availability::Cordoned })
            .unwrap();
        awaited.track(&scenario.log.fleet, ME, &app("b"), false, now);
        assert_eq!(ports(&awaited, &scenario, now).1, expected);
    }
}

#[test]
fn a_new_app_is_awaited_only_by_a_starting_node() {
    let (mut scenario, now) = (on_other_nodes(), Instant::now());
    place(&mut scenario, "a");
    let generation = scenario.apply("c", &shared(80, "c.example"), "", &[ME]);
    scenario.shift("c", generation, &[ME]);
    for (is_starting, expected) in [(false, vec![]), (true, vec![80])] {
        let mut awaited = AwaitedApps::default();
        awaited.track(&scenario.log.fleet, ME, &app("c"), is_starting, now);
        assert_eq!(ports(&awaited, &scenario, now), (expected.clone(), expected));
    }
}

#[test]
fn a_port_waits_for_the_first_lookups_and_checks_but_not_for_an_app_that_has_failed() {
    let (mut scenario, now) = (on_other_nodes(), Instant::now());
    ["a", "b"].into_iter().for_each(|name| place(&mut scenario, name));
    for (is_serving, pending, after, expected) in [
        (true, Some(Pending::Check), FIRST_CHECK_WAIT * 9 / 10, vec![80]),
        (true, Some(Pending::Check), FIRST_CHECK_WAIT, vec![]),
        (false, None, Duration::ZERO, vec![]),
    ] {
        let mut awaited = AwaitedApps::default();
        awaited.track(&scenario.log.fleet, ME, &app("b"), true, now);
        [now, now + after].into_iter().for_each(|at| awaited.observe(&app("b"), is_serving, pending, at));
        assert_eq!(ports(&awaited, &scenario, now), (expected.clone(), expected));
    }
}

#[test]
fn a_port_waits_for_a_bundle_as_long_as_it_arrives() {
    let (mut scenario, mut awaited, start) = (on_other_nodes(), AwaitedApps::default(), Instant::now());
    place(&mut scenario, "b");
    awaited.track(&scenario.log.fleet, ME, &app("b"), true, start);
    for (waits, bytes, expected) in [(0, 0, vec![80]), (1, 1, vec![80]), (2, 2, vec![80]), (3, 2, vec![])] {
        let now = start + FIRST_CHECK_WAIT * waits;
        awaited.observe_received(bytes, now);
        awaited.observe(&app("b"), true, Some(Pending::Bundle), now);
        assert_eq!(ports(&awaited, &scenario, now), (expected.clone(), expected));
    }
}

#[test]
fn a_healthy_target_does_not_end_the_wait_for_the_first_check_of_another() {
    let scenario = on_other_nodes();
    let record = &scenario.log.fleet.apps[&app("b")];
    let endpoint = |&available: &Option<bool>| flotilla_proxy::EndpointStatus {
        address: std::net::SocketAddr::from(([10, 0, 0, 1], 80)).into(),
        available,
        last_error: (available == Some(false)).then_some(flotilla_proxy::EndpointError::Refused),
        ejected: false,
        is_terminating: false,
    };
    let target = |resolution, checks: &[Option<bool>]| TargetStatus {
        target: "target.example:80".into(),
        dependency: flotilla_proxy::Dependency::Pool("default".into()),
        resolution,
        endpoints: checks.iter().map(endpoint).collect(),
    };
    for (other, expected) in [
        (target(Resolution::Resolved, &[None]), Some(Pending::Check)),
        (target(Resolution::Resolved, &[Some(true), Some(false), None]), Some(Pending::Check)),
        (target(Resolution::Resolved, &[Some(true)]), None),
        (target(Resolution::Resolved, &[Some(false)]), None),
        (target(Resolution::Pending, &[]), Some(Pending::Check)),
    ] {
        let status = [target(Resolution::Resolved, &[Some(true)]), other];
        let pending = |generation, lag| Pending::of(&scenario.log.fleet, &app("b"), generation, &status, lag);
        assert_eq!(pending(record.wanted, Lag::Possible), expected, "{status:?}");
        assert_eq!(pending(record.wanted, Lag::Known), Some(Pending::CatchUp));
        assert_eq!(pending(GenerationId(1), Lag::None), Some(Pending::CatchUp));
    }
}
