use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{DrainPhase, PortId};

use super::*;
use crate::{
    balancer::testing::{Scenario, shared},
    cluster::observed::Checks,
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

/// The app `web` on n1 and n2.
fn two_replicas() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.apply("web", "80", r#","placement":{"replicas":2}"#, &[N1, N2]);
    scenario.roll_out("web");
    scenario
}

fn leaving(scenario: &Scenario) -> LeavingNode<'_> {
    LeavingNode { fleet: &scenario.log.fleet, observed: &scenario.observed, node: N1 }
}

fn manage(scenario: &mut Scenario, routes: Option<&[(NodeId, Route)]>) {
    let routes =
        routes.map(|routes| Arc::new([("tcp_80".to_owned(), routes.iter().copied().collect())].into()));
    scenario.observed.balancers =
        Arc::new(vec![ObservedBalancer { name: "edge".to_owned(), routes, ..ObservedBalancer::default() }]);
}

fn check(scenario: &mut Scenario, node: NodeId, current: &[u16], recent: &[u16]) {
    let [current_ports, recent_ports] =
        [current, recent].map(|ports| ports.iter().copied().map(PortId::tcp).collect());
    let rotation = &mut scenario.report(node).rotation;
    rotation.is_polled = !current.is_empty();
    rotation.checks = Arc::new(Checks { current_ports, recent_ports, has_recent: true, ..Checks::default() });
}

fn check_twice(scenario: &mut Scenario, node: NodeId) {
    check(scenario, node, &[80], &[80]);
    let checks = &mut scenario.report(node).rotation.checks;
    Arc::make_mut(checks).sources.insert(Some(PortId::tcp(80)), 2);
}

#[test]
fn a_node_stops_once_another_replica_is_up_in_the_balancers() {
    let (absent, not_up) =
        ("no other node serves `web` yet", "no other node of `web` has been ready for `balancer_delay` yet");
    let unchecked = "no balancer checks or uses another node of `web`";
    type Setup<'a> = &'a dyn Fn(&mut Scenario);
    let cases: [(Setup<'_>, &str); 22] = [
        (&|_| {}, ""),
        (&|it| it.report(N2).age = Duration::from_secs(5), absent),
        (&|it| it.report(N2).stopping = true, absent),
        (&|it| it.fail_targets(N2, "web"), absent),
        (&|it| it.report(N2).rotation.incomplete_ports = Arc::new([PortId::tcp(80)].into()), absent),
        // Nobody will come.
        (&|it| it.drain(N2, DrainPhase::LameDuck), ""),
        (&|it| it.report(N2).rotation.is_rising = true, not_up),
        (
            &|it| {
                let generations = &mut it.report(N2).generations;
                let key = generations.keys().next().unwrap().clone();
                Arc::make_mut(&mut generations[&key]).is_rising = true;
            },
            not_up,
        ),
        (&|it| it.report(N1).rotation.is_polled = true, unchecked),
        (&|it| check(it, N1, &[], &[80]), unchecked),
        (
            &|it| [(N1, 80), (N2, 81)].into_iter().for_each(|(node, port)| check(it, node, &[port], &[port])),
            unchecked,
        ),
        (&|it| [N1, N2].into_iter().for_each(|node| check(it, node, &[80], &[80])), ""),
        // Only the standby of a pair has the other node.
        (
            &|it| {
                check_twice(it, N1);
                check(it, N2, &[80], &[80]);
            },
            "fewer balancers check the other nodes of `web` than this one",
        ),
        (&|it| [N1, N2].into_iter().for_each(|node| check_twice(it, node)), ""),
        // Clients arrive, but no checks.
        (&|it| check(it, N1, &[], &[]), unchecked),
        (
            &|it| {
                check(it, N1, &[], &[]);
                it.report(N2).rotation.has_clients = true;
            },
            "",
        ),
        (
            &|it| {
                check(it, N1, &[80], &[80]);
                [N1, N2].into_iter().for_each(|node| it.fail_targets(node, "web"));
            },
            unchecked,
        ),
        (
            &|it| {
                it.report(N1).rotation.checks = Arc::new(Checks { is_incomplete: true, ..Checks::default() })
            },
            "it has only just started, and may not have seen every balancer",
        ),
        (&|it| manage(it, None), "the state of balancer edge is unknown"),
        (
            &|it| manage(it, Some(&[(N1, Route::Up), (N2, Route::Possible)])),
            "balancer edge has no other node of `tcp_80` up yet",
        ),
        (&|it| manage(it, Some(&[(N1, Route::Up), (N2, Route::Up)])), ""),
        // An outage that both share holds nothing.
        (&|it| [N1, N2].into_iter().for_each(|node| it.fail_targets(node, "web")), ""),
    ];
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let mut scenario = two_replicas();
        change(&mut scenario);
        assert_eq!(leaving(&scenario).stop_blockers().concat(), expected, "case {number}");
    }
}

#[test]
fn a_gap_in_its_reports_does_not_release_a_node_that_has_no_successor() {
    type Setup = fn(&mut Scenario);
    let cases: [(Setup, bool); 5] = [
        (|it| it.report(N1).age = REPORT_GAP_MAX / 2, true),
        (|it| it.report(N1).generations.clear(), true),
        (|it| drop(it.observed.reports.remove(&N1)), true),
        (|it| it.report(N1).age = REPORT_GAP_MAX, false),
        (|it| (it.report(N1).age, it.report(N1).stopping) = (REPORT_GAP_MAX / 2, true), false),
    ];
    for (number, (change, is_held)) in cases.into_iter().enumerate() {
        let mut scenario = two_replicas();
        check(&mut scenario, N1, &[80], &[80]);
        change(&mut scenario);
        assert_eq!(!leaving(&scenario).drain_blockers(|_| true).is_empty(), is_held, "case {number}");
    }
}

#[test]
fn a_node_has_not_left_while_a_balancer_may_route_to_it_or_is_unknown() {
    let mut scenario = two_replicas();
    assert!(leaving(&scenario).routing_blockers().is_empty());
    for (routes, expected) in [
        (None, "the state of balancer edge is unknown"),
        (Some(&[(N1, Route::Possible)][..]), "balancer edge still sends it sessions of `tcp_80`"),
        (Some(&[(N2, Route::Up)]), ""),
    ] {
        manage(&mut scenario, routes);
        assert_eq!(leaving(&scenario).routing_blockers().concat(), expected);
    }
    manage(&mut scenario, None);
    Arc::make_mut(&mut scenario.observed.balancers)[0].apps.insert(crate::testing::app("mail"));
    assert!(leaving(&scenario).routing_blockers().is_empty(), "the balancer is for another app");
}

#[test]
fn a_replica_leaves_a_shared_port_once_the_balancers_check_its_app() {
    let (mut scenario, web) = (Scenario::default(), AppName::parse("web").unwrap());
    let is_held = |scenario: &Scenario| leaving(scenario).missing_backend(&web).is_some();
    for (name, is_shared) in [("web", false), ("blog", true)] {
        let listen = shared(80, &format!("{name}.example"));
        scenario.apply(name, &listen, r#","placement":{"replicas":2}"#, &[N1, N2]);
        scenario.roll_out(name);
        check(&mut scenario, N1, &[], &[]);
        assert!(!is_held(&scenario));
        check(&mut scenario, N1, &[80], &[80]);
        assert_eq!(is_held(&scenario), is_shared);
        check(&mut scenario, N1, &[], &[80]);
        assert_eq!(is_held(&scenario), is_shared, "the balancer restarts");
    }
    for (backend, route, expected) in
        [("tcp_80.web", Route::Up, false), ("tcp_80.web", Route::Possible, true), ("tcp_80", Route::Up, true)]
    {
        let routes = Some(Arc::new([(backend.to_owned(), [(N2, route)].into())].into()));
        scenario.observed.balancers =
            Arc::new(vec![ObservedBalancer { routes, ..ObservedBalancer::default() }]);
        assert_eq!(is_held(&scenario), expected, "{backend} {route:?}");
    }
    Arc::make_mut(&mut scenario.report(N1).rotation.checks).placed_apps.insert(web.clone());
    assert!(!is_held(&scenario));
    Arc::make_mut(&mut scenario.report(N1).rotation.checks).is_incomplete = true;
    assert!(is_held(&scenario), "the node has just started");
    scenario.report(N1).age = REPORT_GAP_MAX;
    assert!(!is_held(&scenario));
    check(&mut scenario, N2, &[80], &[80]);
    assert!(is_held(&scenario), "the node is down");
}
