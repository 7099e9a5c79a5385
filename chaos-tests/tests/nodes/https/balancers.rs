//! Tests that an app's first ACME order succeeds through real load balancers that send PROXY protocol headers.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::Command,
};

use flotilla_chaos_tests::{
    origin, peers,
    process::{SOON, TestFleet},
};

use super::{
    acme_server::{AcmeServer, HTTP_PORT, TLS_PORT},
    orders::wait_for_https,
};
use crate::{
    PROGRAM,
    balancers::{nginx, support::Process},
};

pub(super) fn balancer_ip(fleet: &TestFleet) -> Ipv4Addr {
    fleet.spare_address(8)
}

/// Deploys a test app that requires the PROXY protocol on the given ports, and checks that it serves HTTPS through an
/// external load balancer without any failed ACME validation. The load balancer must know the app's first port by the
/// name `web`.
async fn check_first_certificate(fleet: &TestFleet, ports: &[u16]) {
    let Some(ca) = AcmeServer::resolving_to(fleet, balancer_ip(fleet).into()).await else { return };
    ca.install_ca(fleet).await;
    let target = origin::Http::start("in");
    let listen = ports.iter().map(|&port| {
        let tls = if port == TLS_PORT { "tls = { acme = true }" } else { "redirect_https = true" };
        format!(
            r#"{{ port = {port}, protocol = "http", proxy_protocol = "require", trusted_proxies = ["127.0.0.0/8"], {tls} }}"#
        )
    });
    let app = format!(
        "[[app]]\nname = \"web\"\nhosts = [\"shop.example\"]\nlisten = [{}]\ntargets = [\"{}\"]\n",
        listen.collect::<Vec<_>>().join(", "),
        target.address()
    );
    fleet.apply(&(ca.settings("") + &app)).await.assert_exit(0);
    wait_for_https(SocketAddr::from((balancer_ip(fleet), TLS_PORT)), "shop.example", &ca.root(), SOON).await;
    let log = ca.log();
    assert!(log.contains("set VALID") && !log.contains("set INVALID"), "{log}");
}

pub(super) fn start_haproxy(fleet: &TestFleet, program: &Path, proxies: &str) -> Process {
    let config = format!(
        "global\n stats socket ipv4@{}:9999 level admin\ndefaults\n mode tcp\n timeout connect 2s\n timeout client 1m\n \
         timeout server 1m\n{proxies}",
        balancer_ip(fleet)
    );
    let file = fleet.file("haproxy.cfg", &config);
    Process::start(Command::new(program).args(["-db", "-f", &file]), fleet.directory())
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_managed_haproxy_forwards_the_first_http_challenge() {
    let Some(haproxy) = peers::program("haproxy") else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let proxies = [HTTP_PORT, TLS_PORT].map(|port| {
        format!(
            "listen tcp_{port}\n bind {}:{port}\n balance leastconn\n default-server check inter 1s rise 2 send-proxy-v2\n \
             server-template flotilla 3 127.0.0.1:1 disabled\n",
            balancer_ip(&fleet)
        )
    });
    let _haproxy = start_haproxy(&fleet, &haproxy, &proxies.concat());
    let runtime = format!("{}:9999", balancer_ip(&fleet));
    fleet.cli(["balancer", "add", "haproxy", "edge", "--address", &runtime]).await.assert_exit(0);
    check_first_certificate(&fleet, &[HTTP_PORT, TLS_PORT]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_balancer_that_polls_readyz_forwards_the_first_challenge() {
    let Some(haproxy) = peers::program("haproxy") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let (node, admin) = (fleet.node(0).port(TLS_PORT), fleet.node(0).admin_address());
    let proxy = format!(
        "listen web\n bind {}:{TLS_PORT}\n option httpchk GET /readyz?app=web\n \
         server n1 {node} send-proxy-v2 check addr {} port {} inter 500ms fall 1 rise 3\n",
        balancer_ip(&fleet),
        admin.ip(),
        admin.port()
    );
    let _haproxy = start_haproxy(&fleet, &haproxy, &proxy);
    check_first_certificate(&fleet, &[TLS_PORT]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_nginx_with_a_watched_export_forwards_the_first_tls_challenge() {
    let Some(program) = peers::program("nginx") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let server = format!("listen {}:{TLS_PORT}; proxy_protocol on;", balancer_ip(&fleet));
    let _processes = nginx::start(&fleet, &program, TLS_PORT, &server).await;
    check_first_certificate(&fleet, &[TLS_PORT]).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_shipped_envoy_forwards_the_first_tls_challenge() {
    let Some(envoy) = peers::program("envoy") else { return };
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let node = fleet.node(0).cluster_address().ip().to_string();
    let shipped = include_str!("../../../../deploy/load-balancer/envoy-xds.yaml").lines();
    let lines: Vec<_> =
        shipped.filter(|line| !line.contains("10.0.0.12") && !line.contains("10.0.0.13")).collect();
    let config = lines
        .join("\n")
        .replace("127.0.0.1", &balancer_ip(&fleet).to_string())
        .replace("10.0.0.11", &node)
        .replace("tcp_8080", &format!("tcp_{TLS_PORT}"))
        .replace("0.0.0.0, port_value: 8080", &format!("{}, port_value: {TLS_PORT}", balancer_ip(&fleet)));
    let file = fleet.file("envoy.yaml", &config);
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    let arguments = ["-c", &file, "--disable-hot-restart", "--concurrency", "1", "-l", "warning"];
    let _envoy = Process::start(Command::new(envoy).args(arguments), fleet.directory());
    check_first_certificate(&fleet, &[TLS_PORT]).await;
}
