use std::sync::Arc;

use flotilla_raft_store::{Change, DrainPhase, TargetOverride, Transition};

use super::{Health::*, *};
use crate::{
    agent::standing::Standing,
    balancer::{
        advice::advise,
        desired::EndpointState,
        testing::{NODES, Scenario, shared},
    },
    testing::app,
    withdrawal::tests::targets,
};

const ME: NodeId = NodeId(1);

fn readiness(scenario: &Scenario) -> NodeReadiness<'_> {
    NodeReadiness {
        fleet: &scenario.log.fleet,
        node: ME,
        status: Some((&scenario.observed.reports[&ME]).into()),
    }
}

#[test]
fn an_app_is_ready_while_it_serves_can_respond_and_stays() {
    let mut scenario = Scenario::default();
    let health = |scenario: &Scenario| readiness(scenario).of_app(&app("web"));
    scenario.apply("web", "80", "", &NODES);
    scenario.report_assignments();
    assert_eq!(health(&scenario), None);
    scenario.roll_out("web");
    assert_eq!(health(&scenario), Some(Ready));
    scenario.report(ME).stopping = true;
    assert_eq!(health(&scenario), Some(Closing));
    scenario.report(ME).stopping = false;
    scenario.report(ME).rotation.is_catching_up = true;
    assert_eq!(health(&scenario), Some(Starting));
    scenario.report(ME).rotation.is_catching_up = false;
    scenario.fail_targets(ME, "web");
    assert_eq!(health(&scenario), Some(Down));
    scenario.deploy("web", "81", "");
    assert_eq!(health(&scenario), Some(Ready), "the old generation drains beside the new one");
    scenario.drain(ME, DrainPhase::Quiet);
    assert_eq!(health(&scenario), Some(Drain));
    scenario.drain(ME, DrainPhase::Cut);
    assert_eq!(health(&scenario), Some(Closing));
}

/// Whether a node is out for port 80, which must be the same for every kind of check and for managed balancers.
fn is_out(scenario: &Scenario, node: NodeId) -> bool {
    let (fleet, observed, port) = (&scenario.log.fleet, &scenario.observed, PortId::tcp(80));
    let readiness = NodeReadiness { fleet, node, status: Some((&observed.reports[&node]).into()) };
    let replaced = advise(fleet, observed, node).replaced;
    let service = scenario.services().services.into_iter().find(|service| service.name == "tcp_80").unwrap();
    let is_ready = service.endpoints.iter().any(|one| one.node == node && one.state == EndpointState::Ready);
    for subject in
        [Subject::Node, Subject::Port(port), Subject::App(app("blog")), Subject::AppOnPort(app("blog"), port)]
    {
        let (told, _) = readiness.evaluate(&subject, replaced.as_ref()).unwrap();
        assert_eq!(told.is_ready(), is_ready, "{subject} of node {node}: {replaced:?}");
    }
    !is_ready
}

fn two_apps() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.deploy("web", &shared(80, "web.example"), "");
    scenario.deploy("blog", &shared(80, "blog.example"), "");
    scenario
}

#[test]
fn every_combination_of_states_follows_the_table() {
    let base = two_apps();
    // For each node, one bit for each app that is down, and one for an outdated app.
    for case in 0..512_u16 {
        let (bits, mut scenario) = ([case & 7, (case >> 3) & 7, case >> 6], Scenario::default());
        (scenario.log.fleet, scenario.observed) = (base.log.fleet.clone(), base.observed.clone());
        for (node, bits) in NODES.into_iter().zip(bits) {
            for (_, name) in [(1, "web"), (2, "blog")].into_iter().filter(|(bit, _)| bits & bit != 0) {
                scenario.fail_targets(node, name);
            }
            scenario.report(node).rotation.impaired.outdated.extend((bits & 4 != 0).then(|| app("web")));
        }
        let states = bits.map(|bits| {
            if bits & 3 == 3 {
                Down
            } else if bits & 4 != 0 {
                Outdated
            } else {
                Ready
            }
        });
        let count = |state| states.iter().filter(|one| **one == state).count();
        let expected =
            states.map(|state| state == Down && count(Down) < 3 || state == Outdated && count(Ready) >= 2);
        assert_eq!(NODES.map(|node| is_out(&scenario, node)), expected, "{bits:?}");
        let without_leader = readiness(&scenario).evaluate(&Subject::Port(PortId::tcp(80)), None).unwrap().0;
        assert_eq!(without_leader.is_ready(), states[0] != Down, "{bits:?}");
    }
}

#[test]
fn only_nodes_of_the_same_group_that_can_take_the_clients_replace_one() {
    const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];
    type Setup = fn(&mut Scenario);
    // Whether this node is out if it is down, and if it is outdated.
    let cases: [(Setup, [bool; 2]); 7] = [
        (|_| {}, [true, true]),
        (|it| OTHERS.into_iter().for_each(|node| it.report(node).rotation.is_rising = true), [true, false]),
        (
            |it| OTHERS.into_iter().for_each(|node| it.report(node).rotation.wants_to_stop = true),
            [true, false],
        ),
        (|it| OTHERS.into_iter().for_each(|node| it.drain(node, DrainPhase::LameDuck)), [true, false]),
        (|it| it.report(OTHERS[0]).stopping = true, [true, true]),
        (
            |it| {
                (it.report(OTHERS[0]).stopping, it.report(OTHERS[1]).age) =
                    (true, std::time::Duration::from_secs(5))
            },
            [false, false],
        ),
        (
            |it| {
                OTHERS.into_iter().for_each(|node| it.label(node, "net", "public"));
                it.apply(
                    "shop",
                    &shared(80, "shop.example"),
                    r#","placement":{"require":{"net":"public"}}"#,
                    &OTHERS,
                );
                it.roll_out("shop");
            },
            [false, false],
        ),
    ];
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let faults: [Setup; 2] = [
            |it| ["web", "blog"].into_iter().for_each(|name| it.fail_targets(ME, name)),
            |it| drop(it.report(ME).rotation.impaired.outdated.insert(app("web"))),
        ];
        let is_replaced = faults.map(|fault| {
            let mut scenario = two_apps();
            change(&mut scenario);
            fault(&mut scenario);
            let Replaced { ports, node } =
                advise(&scenario.log.fleet, &scenario.observed, ME).replaced.unwrap();
            assert_eq!(ports.contains(&PortId::tcp(80)), node, "case {number}");
            node
        });
        assert_eq!(is_replaced, expected, "case {number}");
    }
}

#[test]
fn an_app_without_targets_keeps_no_port_up_whose_other_apps_are_down() {
    let mut scenario = two_apps();
    let key = (app("web"), scenario.log.fleet.apps[&app("web")].wanted);
    Arc::make_mut(&mut scenario.report(ME).generations[&key]).targets = targets("default:down");
    scenario.fail_targets(ME, "web");
    assert!(is_out(&scenario, ME));
}

#[test]
fn an_outage_takes_a_node_out_only_if_the_others_do_not_notice_it_within_an_interval() {
    const LOST: std::ops::Range<u64> = 10..70;
    let start = tokio::time::Instant::now();
    // How many seconds after the first node the others notice the outage.
    for lags in [Some([0, 0]), Some([0, 16]), Some([16, 3]), Some([16, 16]), None] {
        let mut scenario = Scenario::default();
        scenario.deploy(
            "web",
            &shared(80, "web.example"),
            r#","check":{"interval":"15s","fall":1,"rise":1}"#,
        );
        let fleet = scenario.log.fleet.clone();
        let key = (app("web"), fleet.apps[&app("web")].wanted);
        let mut standings = NODES.map(|_| Standing::new(std::time::Duration::from_secs(5)));
        let mut taken_out = BTreeSet::new();
        for second in 0..LOST.end {
            for (number, (node, standing)) in NODES.into_iter().zip(&mut standings).enumerate() {
                let lag = if number == 0 { Some(0) } else { lags.map(|lags| lags[number - 1]) };
                let is_down = lag.is_some_and(|lag| second >= LOST.start + lag);
                let state = if is_down { "default:down" } else { "default:up" };
                let report = scenario.report(node);
                let one = GenerationReport {
                    targets: targets(state),
                    can_respond: !is_down,
                    failover: Vec::new(),
                    is_rising: false,
                    ..(*report.generations[&key]).clone()
                };
                let (mut reports, now) = ([(key.1, one)], start + std::time::Duration::from_secs(second));
                standing.update((&fleet, node), &key.0, Some(&report.generations), &mut reports, now);
                report.generations.insert(key.clone(), Arc::new(reports[0].1.clone()));
                report.rotation.impaired = standing.impaired.clone();
            }
            let is_out = |node: &NodeId| {
                advise(&fleet, &scenario.observed, *node).replaced != Some(Replaced::default())
            };
            taken_out.extend(NODES.into_iter().filter(is_out));
        }
        assert_eq!(taken_out, lags.is_none().then_some(ME).into_iter().collect(), "{lags:?}");
    }
}

#[test]
fn a_node_that_cannot_apply_changes_leaves_once_it_has_missed_one() {
    let drain_target = |it: &mut Scenario| {
        let target = "10.0.0.1:80".to_owned();
        drop(it.log.apply(Change::SetTarget { app: app("web"), target, order: TargetOverride::Drain }));
    };
    type Setup<'a> = &'a dyn Fn(&mut Scenario);
    let cases: [(Setup<'_>, bool); 6] = [
        (&|_| {}, false),
        (&|it| it.deploy("web", &shared(80, "web.example"), r#","description":"new""#), true),
        (&|it| it.deploy("new", &shared(80, "new.example"), ""), true),
        (&|it| drop(it.log.apply(Change::DeleteApp { app: app("web"), if_version: None })), true),
        (&drain_target, true),
        // Any other entry, such as a renewed certificate, which the audit log does not record.
        (&|it| it.log.fleet.index += 1, true),
    ];
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let mut scenario = two_apps();
        let applied_index = scenario.log.fleet.index;
        let stuck = ObservedNode { is_unreachable: true, applied_index, ..scenario.report(ME).clone() };
        change(&mut scenario);
        *scenario.report(ME) = stuck;
        assert_eq!(NODES.map(|node| is_out(&scenario, node)), [expected, false, false], "case {number}");
        for (phase, expected) in [
            (DrainPhase::LameDuck, [false; 2]),
            (DrainPhase::Quiet, [true, false]),
            (DrainPhase::Cut, [true; 2]),
        ] {
            scenario.drain(ME, phase);
            let advice = advise(&scenario.log.fleet, &scenario.observed, ME);
            assert_eq!([advice.is_draining, advice.is_drained], expected, "case {number}");
        }
    }
}

#[test]
fn an_app_that_leaves_the_node_drains_until_it_is_removed() {
    let mut scenario = Scenario::default();
    scenario.deploy("web", "80", "");
    scenario.log.apply(Change::DeleteApp { app: app("web"), if_version: None }).unwrap();
    let health = |scenario: &Scenario| readiness(scenario).of_app(&app("web"));
    assert_eq!(health(&scenario), Some(Closing), "before the node has applied the change");
    scenario.report_assignments();
    assert_eq!(health(&scenario), Some(Closing));
    let generation = scenario.log.fleet.apps[&app("web")].wanted;
    scenario.coordinate(Transition::Assign {
        node: ME,
        app: app("web"),
        generation,
        desired: Desired::Remove,
    });
    assert_eq!(health(&scenario), None);
}

#[test]
fn a_port_is_ready_while_all_its_apps_are_loaded_and_one_can_respond() {
    let mut scenario = two_apps();
    let port = PortId::tcp(80);
    assert_eq!(
        [port, PortId::tcp(81), PortId::udp(80)].map(|port| readiness(&scenario).of_port(port)),
        [Some(Ready), None, None]
    );
    scenario.fail_targets(ME, "blog");
    assert_eq!(readiness(&scenario).of_port(port), Some(Ready));
    assert_eq!(readiness(&scenario).of_app(&app("blog")), Some(Down));
    scenario.fail_targets(ME, "web");
    assert_eq!(readiness(&scenario).of_port(port), Some(Down));
    scenario.report_assignments();
    scenario.report(ME).rotation.incomplete_ports = Arc::new([port].into());
    assert_eq!(readiness(&scenario).of_port(port), Some(Starting));
    assert_eq!(readiness(&scenario).of_app(&app("web")), Some(Ready));
}

#[test]
fn a_redirect_needs_no_target_and_http3_is_a_udp_port() {
    let mut scenario = Scenario::default();
    let listen = r#"{"port":80,"protocol":"http","redirect_https":true}, {"port":443,"protocol":"http","tls":{"http3":true}}"#;
    scenario.deploy("web", listen, "");
    scenario.fail_targets(ME, "web");
    let ports = [PortId::tcp(80), PortId::tcp(443), PortId::udp(443)];
    assert_eq!(ports.map(|port| readiness(&scenario).of_port(port)), [Some(Ready), Some(Down), Some(Down)]);
    assert_eq!(readiness(&scenario).of_app(&app("web")), Some(Down));
}

#[test]
fn an_app_awaits_challenges_while_their_port_is_open_and_it_serves_nowhere() {
    use crate::balancer::testing::{issue, set_issuer};
    let mut scenario = Scenario::default();
    let https = r#"{"port":443,"protocol":"http","hosts":["shop.example"],"tls":{"acme":true}}"#;
    let generation = scenario.apply("shop", https, "", &NODES);
    set_issuer(&mut scenario.log.fleet);
    scenario.report_assignments();
    let health = |scenario: &Scenario| {
        [readiness(scenario).of_app(&app("shop")), readiness(scenario).of_port(PortId::tcp(443))]
    };
    assert_eq!(health(&scenario), [None; 2]);
    scenario.report(ME).applied_index = u64::MAX;
    assert_eq!(health(&scenario), [Some(Challenge); 2]);
    let waiting = scenario.log.fleet.clone();
    scenario.shift("shop", generation, &[NodeId(2)]);
    assert_eq!(health(&scenario), [None; 2]);
    scenario.log.fleet = waiting;
    issue(&mut scenario.log.fleet);
    assert_eq!(health(&scenario), [None; 2]);
}
