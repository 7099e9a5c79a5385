use std::sync::Arc;

use flotilla_raft_store::{Change, DrainPhase, TargetOverride, Transition};

use super::{Health::*, *};
use crate::{
    agent::standing::Standing,
    balancer::{
        desired::EndpointState,
        ranking::outranked,
        testing::{NODES, Scenario, shared},
    },
    cluster::observed::Outranked,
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

#[test]
fn a_node_is_outranked_only_by_one_that_stays_and_does_better() {
    const OTHERS: [NodeId; 2] = [NodeId(2), NodeId(3)];
    let fail = |it: &mut Scenario, nodes: &[NodeId], names: &[&str]| {
        names.iter().for_each(|name| nodes.iter().for_each(|node| it.fail_targets(*node, name)));
    };
    let outdate =
        |it: &mut Scenario, node, name| drop(it.report(node).rotation.impaired.outdated.insert(app(name)));
    type Setup<'a> = &'a dyn Fn(&mut Scenario);
    // The number of apps that are outranked, and whether the port is.
    let cases: [(Setup<'_>, (usize, bool)); 11] = [
        (&|it| fail(it, &[ME], &["web"]), (1, true)),
        (&|it| fail(it, &[ME], &["web", "blog"]), (2, true)),
        (&|it| fail(it, &NODES, &["web", "blog"]), (0, false)),
        (&|it| outdate(it, ME, "web"), (1, true)),
        // The only node that can answer returns from its drain.
        (
            &|it| {
                fail(it, &[ME, OTHERS[0]], &["web", "blog"]);
                it.drain(OTHERS[1], DrainPhase::Quiet);
            },
            (2, true),
        ),
        (
            &|it| {
                outdate(it, ME, "web");
                OTHERS.into_iter().for_each(|node| outdate(it, node, "blog"));
            },
            (1, false),
        ),
        (
            &|it| {
                outdate(it, ME, "web");
                fail(it, &OTHERS, &["web"]);
            },
            (0, false),
        ),
        (
            &|it| {
                fail(it, &[ME], &["web", "blog"]);
                (it.report(OTHERS[0]).stopping, it.report(OTHERS[1]).age) =
                    (true, std::time::Duration::from_secs(5));
            },
            (0, false),
        ),
        (
            &|it| {
                outdate(it, ME, "web");
                it.report(ME).rotation.is_polled = true;
            },
            (0, false),
        ),
        (
            &|it| {
                fail(it, &[ME], &["web"]);
                it.report(ME).rotation.is_polled = true;
            },
            (1, false),
        ),
        (
            &|it| {
                outdate(it, ME, "web");
                OTHERS.into_iter().for_each(|node| it.report(node).rotation.is_rising = true);
            },
            (0, false),
        ),
    ];
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let mut scenario = Scenario::default();
        scenario.deploy("web", &shared(80, "web.example"), "");
        scenario.deploy("blog", &shared(80, "blog.example"), "");
        change(&mut scenario);
        let Outranked { apps, ports, node, .. } = outranked(&scenario.log.fleet, &scenario.observed, ME);
        assert_eq!(((apps.len(), !ports.is_empty()), node), (expected, expected.1), "case {number}");
    }
}

/// Whether a node is out for port 80, which must be the same for its own checks and for managed balancers.
fn is_out(scenario: &Scenario, node: NodeId) -> bool {
    let rank = outranked(&scenario.log.fleet, &scenario.observed, node);
    let port = scenario.services().services.into_iter().find(|service| service.name == "tcp_80").unwrap();
    let is_ready = port.endpoints.iter().any(|one| one.node == node && one.state == EndpointState::Ready);
    assert_eq!([rank.ports.contains(&PortId::tcp(80)), rank.node], [!is_ready; 2], "{rank:?}");
    !is_ready
}

#[test]
fn whichever_pools_each_node_reaches_all_stay_reachable_and_a_sole_laggard_leaves() {
    let mut scenario = Scenario::default();
    let assets = r#","pool":{"assets":{"targets":["10.0.0.2:80"]}},"route":[{"match":{"path_prefix":"/a"},"pool":"assets"}]"#;
    scenario.deploy("web", &shared(80, "web.example"), assets);
    scenario.deploy("blog", &shared(80, "blog.example"), "");
    let fleet = scenario.log.fleet.clone();
    for case in 0..512_u16 {
        // One bit for each pool that a node reaches.
        let reached = [case & 7, (case >> 3) & 7, case >> 6];
        for (node, pools) in NODES.into_iter().zip(reached) {
            let [main, assets, blog] = [1, 2, 4].map(|bit| if pools & bit == 0 { "down" } else { "up" });
            let (report, mut standing) = (scenario.report(node), Standing::new(std::time::Duration::ZERO));
            for (name, states) in
                [("web", format!("default:{main} assets:{assets}")), ("blog", format!("default:{blog}"))]
            {
                let key = (app(name), fleet.apps[&app(name)].wanted);
                let one = Arc::make_mut(&mut report.generations[&key]);
                (one.targets, one.can_respond) = (targets(&states), states.contains("up"));
                standing.update(
                    (&fleet, node),
                    &key.0,
                    None,
                    &mut [(key.1, one.clone())],
                    tokio::time::Instant::now(),
                );
            }
            report.rotation.impaired = standing.impaired;
        }
        let out = NODES.map(|node| is_out(&scenario, node));
        let kept: Vec<u16> = (0..3).filter(|node| !out[*node]).map(|node| reached[node]).collect();
        let union = |pools: &[u16]| pools.iter().copied().reduce(|all, one| all | one);
        assert_eq!(union(&kept), union(&reached), "{reached:?}");
        assert!(kept.len() * 2 >= reached.iter().filter(|pools| **pools != 0).count(), "{reached:?}");
        let is_laggard =
            reached[1] == reached[2] && reached[0] != reached[1] && reached[0] & !reached[1] == 0;
        assert!(out[0] || !is_laggard, "{reached:?}");
        scenario.report(NODES[1]).rotation.is_rising = true;
        assert!(!is_laggard || is_out(&scenario, NODES[0]), "{reached:?} while another node rises");
        scenario.report(NODES[1]).rotation.is_rising = false;
    }
}

#[test]
fn an_outage_takes_a_node_out_only_if_the_others_do_not_notice_it_within_an_interval() {
    const LOST: std::ops::Range<u64> = 10..70;
    let start = tokio::time::Instant::now();
    // How many seconds after the first node the others notice the outage and its end.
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
        for second in 0..120 {
            for (number, (node, standing)) in NODES.into_iter().zip(&mut standings).enumerate() {
                let lag = if number == 0 { Some(0) } else { lags.map(|lags| lags[number - 1]) };
                let is_down = lag.is_some_and(|lag| (LOST.start + lag..LOST.end + lag).contains(&second));
                // A check passes before the target is up.
                let state = match is_down {
                    true if lag.is_some_and(|lag| second + 1 == LOST.end + lag) => "default:unchecked",
                    true => "default:down",
                    false => "default:up",
                };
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
            let is_out = |node: &NodeId| outranked(&fleet, &scenario.observed, *node) != Outranked::default();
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
        let mut scenario = Scenario::default();
        scenario.deploy("web", &shared(80, "web.example"), "");
        scenario.deploy("blog", &shared(80, "blog.example"), "");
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
            let rank = outranked(&scenario.log.fleet, &scenario.observed, ME);
            assert_eq!([rank.is_draining, rank.is_drained], expected, "case {number}");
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
    let mut scenario = Scenario::default();
    scenario.deploy("web", &shared(80, "web.example"), "");
    scenario.deploy("blog", &shared(80, "blog.example"), "");
    let port = PortId::tcp(80);
    assert_eq!(
        [port, PortId::tcp(81), PortId::udp(80)].map(|port| readiness(&scenario).of_port(port)),
        [Some(Ready), None, None]
    );
    scenario.fail_targets(ME, "blog");
    assert_eq!(readiness(&scenario).of_port(port), Some(Ready));
    assert_eq!(readiness(&scenario).of_app_on(&app("blog"), port), Some(Down));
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

#[test]
fn an_app_below_a_path_counts_for_the_backend_of_its_host() {
    for (prefix, expected) in [("shop.example/api", true), ("other.example/api", false)] {
        let mut scenario = Scenario::default();
        scenario.deploy("shop", &shared(80, "shop.example"), r#","placement":{"replicas":3}"#);
        scenario.deploy("api", &shared(80, prefix), "");
        scenario.fail_targets(ME, "api");
        let rank = outranked(&scenario.log.fleet, &scenario.observed, ME);
        assert_eq!(rank.apps.contains(&app("shop")), expected, "{prefix}");
    }
}
