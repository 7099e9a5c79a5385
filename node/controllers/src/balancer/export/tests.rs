use std::time::Duration;

use flotilla_raft_store::{Balancer, BalancerKind, Change, DrainPhase, Member, NodeId};

use super::*;
use crate::balancer::testing::{Scenario, member, shared};

const PROGRAMS: [Program; 3] = [Program::Haproxy, Program::Nginx, Program::Envoy];

fn listener(mode: &str) -> String {
    format!(r#"{{"port":8080,"proxy_protocol":"{mode}","trusted_proxies":["10.0.0.9"]}}"#)
}

/// The app `web`, whose node n2 drains and whose node n3 has no targets.
fn impaired() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.deploy("web", &listener("require"), "");
    scenario.drain(NodeId(2), DrainPhase::Quiet);
    scenario.fail_targets(NodeId(3), "web");
    scenario
}

fn with_balancer() -> Scenario {
    let (mut scenario, balancer) =
        (Scenario::default(), Balancer::new(BalancerKind::AgentCheck { port: 7402 }));
    scenario.log.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();
    scenario
}

fn whole(scenario: &Scenario, program: Program) -> Export {
    complete(program, &scenario.log.fleet, Selection::ALL, &scenario.services().services)
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part}\nis not in\n{text}");
}

#[test]
fn a_list_of_servers_has_the_state_of_each() {
    let scenario = impaired();
    let [haproxy, nginx, envoy] =
        PROGRAMS.map(|program| servers_only(program, &scenario.services().services).text);
    let backend = |name| {
        format!(
            "
backend {name}
    balance leastconn
    default-server check inter 1s fall 2 rise 1
    server flotilla-n1.proxy 10.0.0.1:8080 weight 100 send-proxy-v2
    server flotilla-n2.proxy 10.0.0.2:8080 weight 0 send-proxy-v2
    server flotilla-n3.proxy 10.0.0.3:8080 weight 100 disabled send-proxy-v2
"
        )
    };
    assert_eq!(haproxy, backend("tcp_8080"));
    let upstream = |name| {
        format!(
            "# `{name}` takes PROXY headers: `proxy_protocol on;` in the server with `proxy_pass {name};`.
upstream {name} {{
    least_conn;
    server 10.0.0.1:8080 weight=100 max_fails=1 fail_timeout=5s;
    server 10.0.0.2:8080 weight=100 max_fails=1 fail_timeout=5s down;
    server 10.0.0.3:8080 weight=100 max_fails=1 fail_timeout=5s down;
    server 10.0.0.1:8080 max_fails=0 backup;
}}
"
        )
    };
    assert_eq!(nginx, upstream("tcp_8080"));
    let envoy: Value = serde_json::from_str(&envoy).unwrap();
    let hosts = &envoy["resources"][0]["endpoints"][0]["lb_endpoints"];
    let statuses: Vec<&Value> = (0..3).map(|host| &hosts[host]["health_status"]).collect();
    assert_eq!(statuses, ["HEALTHY", "DRAINING", "UNHEALTHY"]);
}

#[test]
fn a_complete_file_checks_every_node_and_depends_on_neither_their_state_nor_the_apps_of_a_port() {
    let mut scenario = impaired();
    assert_has(
        &whole(&scenario, Program::Haproxy).text,
        "
frontend tcp_8080_in
    bind :8080
    default_backend tcp_8080

backend tcp_8080
    balance leastconn
    option httpchk GET /readyz?port=8080
    http-check connect port 7401
    default-server check inter 1s fall 2 rise 1
    default-server observe layer4 error-limit 1 on-error fail-check
    retries 3
    server flotilla-n1.proxy 10.0.0.1:8080 weight 100 send-proxy-v2
    server flotilla-n2.proxy 10.0.0.2:8080 weight 100 send-proxy-v2
    server flotilla-n3.proxy 10.0.0.3:8080 weight 100 send-proxy-v2
",
    );
    scenario = Scenario::default();
    scenario.deploy("web", &shared(80, "web.example"), "");
    let before = PROGRAMS.map(|program| whole(&scenario, program));
    scenario.deploy("blog", &shared(80, "blog.example"), "");
    scenario.report(NodeId(2)).age = Duration::from_secs(60);
    assert_eq!(PROGRAMS.map(|program| whole(&scenario, program)), before);
}

#[test]
fn an_admin_port_on_loopback_cannot_be_checked_and_a_note_says_so() {
    let mut scenario = impaired();
    let local = Member { admin_address: "127.0.0.1:7401".to_owned(), ..member("n1") };
    scenario.log.apply(Change::UpdateMember { node: NodeId(1), member: local }).unwrap();
    for program in [Program::Haproxy, Program::Envoy] {
        let Export { text, notes } = whole(&scenario, program);
        assert!(!text.contains("readyz"), "{text}");
        assert_has(&notes.concat(), "Set `[admin] listen = \"10.0.0.1:7401\"`");
    }
}

#[test]
fn a_file_has_one_backend_for_each_port_with_the_nodes_of_one_group() {
    let mut scenario = Scenario::default();
    scenario.label(NodeId(2), "net", "public");
    scenario.deploy("web", &shared(80, "www.example.com"), "");
    let before = (scenario.log.fleet.clone(), PROGRAMS.map(|program| whole(&scenario, program)));
    scenario.deploy("blog", &shared(80, "blog.example.com"), r#","placement":{"replicas":1}"#);
    assert_eq!(PROGRAMS.map(|program| whole(&scenario, program)), before.1);

    let public = r#","placement":{"require":{"net":"public"}}"#;
    scenario.apply("shop", &shared(80, "shop.example.com"), public, &[NodeId(2)]);
    scenario.roll_out("shop");
    let (fleet, shop) = (&scenario.log.fleet, crate::testing::app("shop"));
    assert_has(
        &export_warnings(&before.0, fleet, &[&shop]).concat(),
        "has app `shop` on node n2, but not on n1",
    );
    let labels = &[("net".to_owned(), "public".to_owned())].into();
    for selection in
        [Selection { labels, ..Selection::ALL }, Selection { apps: &[shop].into(), ..Selection::ALL }]
    {
        for program in PROGRAMS {
            let text =
                complete(program, fleet, selection, &scenario.services().select(fleet, selection)).text;
            assert_eq!(
                ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(|ip| text.contains(ip)),
                [false, true, false],
                "{text}"
            );
        }
    }
}

#[test]
fn udp_services_are_exported_only_for_nginx_and_envoy() {
    let mut scenario = Scenario::default();
    scenario.deploy("dns", r#""udp:53", 53"#, "");
    let [haproxy, nginx, envoy] = PROGRAMS.map(|program| whole(&scenario, program).text);
    assert!(
        haproxy.contains("# `udp_53` is left out: it is UDP") && !haproxy.contains("backend udp"),
        "{haproxy}"
    );
    assert!(nginx.contains("listen 53 udp reuseport;") && nginx.contains("upstream udp_53 {"), "{nginx}");
    assert!(envoy.contains("udp_proxy.v3.Route") && envoy.contains("tcp_proxy.v3.TcpProxy"), "{envoy}");
    assert_eq!(whole(&scenario, Program::Nginx).notes, [""; 0]);
    scenario.deploy("dns", r#""udp:53""#, r#","placement":{"replicas":3}"#);
    assert_has(&whole(&scenario, Program::Nginx).notes.concat(), "nginx cannot follow");
}

#[test]
fn proxy_headers_are_sent_if_accepted_and_otherwise_a_note_explains_how_to_enable_them() {
    for (mode, sends) in [("off", false), ("accept", true), ("require", true)] {
        let mut scenario = Scenario::default();
        scenario.deploy("web", &listener(mode), "");
        let exports = PROGRAMS.map(|program| whole(&scenario, program));
        let headers = [" send-proxy-v2\n", "proxy_protocol on;", "upstream_proxy_protocol"];
        for (Export { text, notes }, header) in exports.iter().zip(headers) {
            assert_eq!(text.contains(header), sends, "{mode}: {text}");
            let has_advice = (text.clone() + &notes.concat())
                .contains("To pass the client's: `proxy_protocol = \"accept\"`");
            assert_eq!(has_advice, !sends, "{mode}: {text}");
        }
        // Panic mode is off, so draining or down nodes get no traffic, however many there are.
        assert_has(&exports[2].text, "healthy_panic_threshold");
    }
}

#[test]
fn envoy_does_not_limit_the_connections_of_a_port() {
    let envoy: Value = serde_json::from_str(&whole(&impaired(), Program::Envoy).text).unwrap();
    let limits = &envoy["static_resources"]["clusters"][0]["circuit_breakers"]["thresholds"][0];
    for name in ["max_connections", "max_pending_requests"] {
        assert!(limits[name].as_u64() > Some(1_000_000), "{limits}");
    }
}

#[test]
fn a_listener_on_loopback_changes_no_complete_file() {
    for listen in [r#""http:127.0.0.1:8081""#, r#""tcp:[::1]:8081""#, r#""udp:127.0.0.53:8081""#] {
        let mut scenario = Scenario::default();
        scenario.deploy("web", "80", "");
        let before = PROGRAMS.map(|program| whole(&scenario, program).text);
        scenario.deploy("local", listen, "");
        assert_eq!(PROGRAMS.map(|program| whole(&scenario, program).text), before);
        assert_has(&whole(&scenario, Program::Haproxy).notes.concat(), "_8081` is left out");
    }
}

#[test]
fn a_load_balancer_ends_no_connection_before_its_app_would() {
    for (tables, hours) in [
        ("", 2),
        (r#","timeouts":{"tunnel":"8h"}"#, 9),
        (r#","route":[{"timeouts":{"stream_idle":"0s"}}]"#, 576),
    ] {
        let mut scenario = with_balancer();
        let before = scenario.log.fleet.clone();
        scenario.deploy("web", r#""http:80""#, tables);
        let [haproxy, nginx, envoy] = PROGRAMS.map(|program| whole(&scenario, program).text);
        assert_has(&haproxy, &format!("timeout client {hours}h\n    timeout server {hours}h"));
        assert_has(&nginx, &format!("proxy_timeout {hours}h;"));
        assert_has(&nginx, "proxy_half_close on;");
        assert_has(&envoy, &format!(r#""idle_timeout": "{}s""#, hours * 3600));
        let warnings = export_warnings(&before, &scenario.log.fleet, &[&crate::testing::app("web")]);
        assert_eq!(warnings.concat().contains("idle timeout"), hours > 2);
    }
}

#[test]
fn nginx_tries_a_silent_node_when_all_others_fail() {
    let mut scenario = Scenario::default();
    scenario.deploy("web", "80", "");
    scenario.report(NodeId(2)).age = Duration::from_secs(60);
    let text = servers_only(Program::Nginx, &scenario.services().services).text;
    assert_has(&text, "server 10.0.0.2:80 weight=100 max_fails=1 fail_timeout=5s down;");
    assert_has(&text, "server 10.0.0.2:80 max_fails=0 backup;");
}

#[test]
fn envoy_keeps_only_quic_flows_on_a_node_that_leaves() {
    let mut scenario = Scenario::default();
    scenario.deploy("dns", r#""udp:53", 53"#, "");
    scenario.deploy(
        "web",
        r#"{"port":443,"protocol":"http","tls":{"http3":true},"hosts":["a.example"]}"#,
        "",
    );
    let text = whole(&scenario, Program::Envoy).text;
    assert_has(&text, "/readyz?port=udp:443&draining=degraded");
    assert_eq!(["degraded", "overprovisioning"].map(|word| text.matches(word).count()), [1, 1]);
}

#[test]
fn a_port_that_the_balancers_lose_is_a_warning() {
    for (listen, expected) in [("80, 81", false), ("81", true), (r#""tcp:127.0.0.1:80""#, true)] {
        let mut scenario = with_balancer();
        scenario.deploy("web", "80", "");
        let before = scenario.log.fleet.clone();
        scenario.deploy("web", listen, "");
        let warnings = export_warnings(&before, &scenario.log.fleet, &[&crate::testing::app("web")]);
        assert_eq!(warnings.concat().contains("no longer reach `web` on port 80"), expected, "{listen}");
    }
}
