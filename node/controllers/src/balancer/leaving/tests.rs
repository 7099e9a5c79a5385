use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{Balancer, BalancerKind, Change, DrainPhase, PortId};

use super::*;
use crate::balancer::testing::Scenario;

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

#[test]
fn a_node_stops_once_another_replica_is_up_in_the_balancers() {
    let (absent, not_up) =
        ("no other node serves `web` yet", "no other node of `web` has been ready for `balancer_delay` yet");
    type Setup<'a> = &'a dyn Fn(&mut Scenario);
    let cases: [(Setup<'_>, &str); 14] = [
        (&|_| {}, ""),
        (&|it| it.report(N2).age = Duration::from_secs(5), absent),
        (&|it| it.report(N2).stopping = true, absent),
        (&|it| it.fail_targets(N2, "web"), absent),
        (&|it| it.report(N2).rotation.incomplete_ports = Arc::new([PortId::tcp(80)].into()), absent),
        // The third node gets the app, unless it cannot.
        (&|it| it.drain(N2, DrainPhase::LameDuck), absent),
        (&|it| [N2, NodeId(3)].into_iter().for_each(|node| it.drain(node, DrainPhase::LameDuck)), ""),
        (&|it| it.report(N2).rotation.is_rising = true, not_up),
        (
            &|it| {
                let generations = &mut it.report(N2).generations;
                let key = generations.keys().next().unwrap().clone();
                Arc::make_mut(&mut generations[&key]).is_rising = true;
            },
            not_up,
        ),
        // A node that cannot follow the log is out of the balancers.
        (&|it| it.report(N2).is_unreachable = true, absent),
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
fn a_successor_must_be_in_the_same_balancer_if_that_has_another_node() {
    let absent = "behind balancer edge, no other node serves `web` yet";
    for (nodes, expected) in
        [(&[N1, N2][..], ""), (&[N1, NodeId(3)], absent), (&[N1], ""), (&[NodeId(3)], "")]
    {
        let mut scenario = two_replicas();
        nodes.iter().for_each(|node| scenario.label(*node, "net", "public"));
        let labels = [("net".to_owned(), "public".to_owned())].into();
        let balancer = Balancer { labels, ..Balancer::new(BalancerKind::AgentCheck { port: 7402 }) };
        scenario
            .log
            .apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false })
            .unwrap();
        assert_eq!(leaving(&scenario).stop_blockers().concat(), expected, "{nodes:?}");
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
        scenario.report(N2).rotation.is_rising = true;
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
