use std::sync::Arc;

use flotilla_raft_store::{
    Authority, Balancer, BalancerKind, Blob, Challenge, Generation, GenerationState, Issuer, OpenOrder,
    Order, spec_digest,
};

use super::*;
use crate::desired::tests::{add_app, add_certificate};

const NODE: NodeId = NodeId(1);
const HTTP: &str =
    r#"{ port = 80, protocol = "http", proxy_protocol = "require", trusted_proxies = ["10.0.0.9"] }"#;
const HTTPS: &str = r#"{ port = 443, protocol = "http", hosts = ["shop.example"], tls = { acme = true } }"#;
const HTTPS_WITH_PROXY: &str = r#"{ port = 443, protocol = "http", hosts = ["shop.example"], tls = { acme = true }, proxy_protocol = "require", trusted_proxies = ["10.0.0.8"] }"#;

fn set_issuer(fleet: &mut Fleet) {
    fleet.issuer = Some(Arc::new(Issuer { settings: Acme::default(), account: Blob::default() }));
}

/// Adds an app to the test cluster state, and assigns it to node 1.
fn assign(fleet: &mut Fleet, name: &str, listen: &[&str], desired: Desired) -> AppName {
    add_app(
        fleet,
        &format!("[[app]]\nname = \"{name}\"\nlisten = [{}]\ntargets = [\"a:1\"]", listen.join(", ")),
    );
    let name = AppName::parse(name).unwrap();
    let spec = fleet.apps[&name].spec.clone();
    let key = (name.clone(), GenerationId(1));
    let ports = spec.listen.iter().map(|listen| listen.port).collect();
    let generation = Generation { digest: spec_digest(&spec), spec, state: GenerationState::Staged };
    fleet.generations.insert(key.clone(), Arc::new(generation));
    let assignment = Assignment { desired, percent: 100, ports, index: 1, since: Timestamp(0) };
    fleet.assignments.entry(NODE).or_default().insert(key, Arc::new(assignment));
    name
}

fn issue(fleet: &mut Fleet) {
    add_certificate(fleet, "shop.example", Origin::Ordered);
}

fn fleet_with_waiting_app(listen: &[&str]) -> (Fleet, AppName) {
    let mut fleet = Fleet::default();
    set_issuer(&mut fleet);
    let app = assign(&mut fleet, "shop", listen, Desired::Prepare);
    (fleet, app)
}

fn open_order(fleet: &mut Fleet, kind: ChallengeKind) {
    let challenge = Challenge { kind, token: "t".to_owned(), answer: "a".to_owned() };
    let open = OpenOrder {
        authority: Authority::First,
        url: "u".to_owned(),
        key: Blob::default(),
        proof: Some(challenge),
    };
    fleet.orders.insert("shop.example".to_owned(), Arc::new(Order { open: Some(open), ..Order::default() }));
}

fn add_balancer(fleet: &mut Fleet, name: &str, kind: BalancerKind) {
    let balancer = Balancer::new(kind);
    fleet.balancers.insert(name.to_owned(), Arc::new(balancer));
}

#[track_caller]
fn check(fleet: &Fleet, node: NodeId, expected: &[&str]) {
    let open =
        [ChallengeKind::Http, ChallengeKind::Tls].into_iter().flat_map(|kind| ports(fleet, node, kind));
    let open = open.map(|port| format!("{} {:?} {:?}", port.port, port.proxy_protocol, port.trusted_proxies));
    assert_eq!(open.collect::<Vec<_>>(), expected);
}

#[test]
fn challenge_ports_of_a_waiting_app_use_its_settings_until_the_certificate_is_issued() {
    let (mut fleet, _) = fleet_with_waiting_app(&[HTTP, HTTPS_WITH_PROXY, "\"http:8080\""]);
    check(&fleet, NODE, &["80 Require [10.0.0.9/32]", "443 Require [10.0.0.8/32]"]);
    check(&fleet, NodeId(2), &[]);
    open_order(&mut fleet, ChallengeKind::Http);
    check(&fleet, NODE, &["80 Require [10.0.0.9/32]", "443 Require [10.0.0.8/32]"]);
    check(&fleet, NodeId(2), &["80 Accept [10.0.0.8/32]"]);
    issue(&mut fleet);
    fleet.orders.clear();
    check(&fleet, NODE, &[]);
}

#[test]
fn an_app_that_is_not_ready_does_not_keep_a_challenge_port_closed() {
    for (listen, desired, expected) in [
        (HTTP, Desired::Prepare, &["80 Require [10.0.0.9/32]", "443 Off []"][..]),
        (HTTP, Desired::Serve, &["443 Off []"]),
        // The challenge listener would keep this app from binding the port.
        ("\"tcp:80\"", Desired::Prepare, &["443 Off []"]),
    ] {
        let (mut fleet, _) = fleet_with_waiting_app(&[HTTPS]);
        assign(&mut fleet, "other", &[listen], desired);
        open_order(&mut fleet, ChallengeKind::Http);
        check(&fleet, NODE, expected);
    }
}

#[test]
fn a_port_without_an_app_is_open_only_during_a_challenge() {
    for (https, expected) in [(HTTPS, "80 Off []"), (HTTPS_WITH_PROXY, "80 Accept [10.0.0.8/32]")] {
        let (mut fleet, _) = fleet_with_waiting_app(&[https]);
        issue(&mut fleet);
        check(&fleet, NODE, &[]);
        open_order(&mut fleet, ChallengeKind::Dns);
        check(&fleet, NODE, &[]);
        open_order(&mut fleet, ChallengeKind::Http);
        check(&fleet, NODE, &[expected]);
        fleet.issuer = None;
        check(&fleet, NODE, &[]);
    }
}

#[test]
fn a_tcp_port_used_by_another_app_is_not_opened_for_challenges() {
    let (mut fleet, _) = fleet_with_waiting_app(&["\"http:80\"", HTTPS]);
    assign(&mut fleet, "datagrams", &["\"udp:443\""], Desired::Serve);
    assign(&mut fleet, "leaving", &["\"http:80\""], Desired::Drain);
    check(&fleet, NODE, &["80 Off []", "443 Off []"]);
    assign(&mut fleet, "other", &["\"http:80\""], Desired::Serve);
    check(&fleet, NODE, &["443 Off []"]);
}

#[test]
fn no_port_is_opened_for_a_wildcard_or_a_disabled_challenge_type() {
    let (fleet, _) = fleet_with_waiting_app(&[HTTP, &HTTPS.replace("shop.example", "*.shop.example")]);
    check(&fleet, NODE, &[]);
    let (mut fleet, _) = fleet_with_waiting_app(&[HTTP, HTTPS]);
    Arc::make_mut(fleet.issuer.as_mut().unwrap()).settings.challenges = vec![ChallengeKind::Tls];
    check(&fleet, NODE, &["443 Off []"]);
}

#[test]
fn behind_a_balancer_a_challenge_on_a_forwarded_port_comes_first() {
    use ChallengeKind::{Dns, Http, Tls};
    for (listen, has_balancer, expected) in [
        (&[HTTPS][..], false, [Http, Tls, Dns]),
        (&[HTTPS], true, [Tls, Dns, Http]),
        (&[HTTPS_WITH_PROXY], false, [Tls, Dns, Http]),
        (&[HTTP, HTTPS_WITH_PROXY], true, [Http, Tls, Dns]),
    ] {
        let (mut fleet, _) = fleet_with_waiting_app(listen);
        if has_balancer {
            add_balancer(&mut fleet, "edge", BalancerKind::Envoy { port: 7403, admin: Vec::new() });
        }
        assert_eq!(by_preference(&fleet, &Acme::default()), expected, "{listen:?}");
    }
}

#[test]
fn validation_waits_for_health_checks_and_managed_balancers_until_the_timeout() {
    let (mut fleet, app) = fleet_with_waiting_app(&[HTTPS]);
    assert_eq!(apps_to_route(&fleet, "shop.example", 443), std::slice::from_ref(&app));
    assert_eq!(apps_to_route(&fleet, "shop.example", 80), []);
    assert_eq!(apps_to_route(&fleet, "other.example", 443), []);
    add_balancer(&mut fleet, "agents", BalancerKind::AgentCheck { port: 7402 });
    assert!(is_routed(&fleet, &app, Timestamp(5_000), |_| false), "agent checks are not observed");
    add_balancer(&mut fleet, "edge", BalancerKind::Envoy { port: 7403, admin: Vec::new() });
    for (millis, is_ready, expected) in
        [(4_999, true, false), (5_000, true, true), (19_999, false, false), (20_000, false, true)]
    {
        assert_eq!(is_routed(&fleet, &app, Timestamp(millis), |_| is_ready), expected, "{millis} ms");
    }
    fleet.assignments.clear();
    assert!(!is_routed(&fleet, &app, Timestamp(60_000), |_| true), "no node has the port open yet");
    issue(&mut fleet);
    assert_eq!(apps_to_route(&fleet, "shop.example", 443), [], "a renewal does not wait for balancers");
}
