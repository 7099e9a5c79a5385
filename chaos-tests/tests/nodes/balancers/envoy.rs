//! Tests Envoy as an external load balancer that subscribes to endpoints over xDS.

use std::{net::SocketAddr, process::Command};

use flotilla_chaos_tests::{
    client::get,
    load::Load,
    peers,
    poll::eventually,
    process::{Node, SOON, TestFleet},
};
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::support::{Process, fleet_with_web, status, wait_for_balancer, wait_until_forwarding};

pub(crate) struct Envoy {
    _process: Process,
    frontend: SocketAddr,
    admin: SocketAddr,
}

/// Starts Envoy with incremental xDS if `delta` is set, and otherwise with state-of-the-world xDS.
pub(crate) fn start(fleet: &TestFleet, delta: bool) -> Option<Envoy> {
    start_with_xds_servers(fleet, delta, fleet.nodes())
}

fn start_with_xds_servers(fleet: &TestFleet, delta: bool, servers: &[Node]) -> Option<Envoy> {
    let envoy = peers::program("envoy")?;
    let address = fleet.spare_address(9);
    let (frontend, admin) = (SocketAddr::from((address, 8080)), SocketAddr::from((address, 9901)));
    let api = if delta { "DELTA_GRPC" } else { "GRPC" };
    let nodes: Vec<String> = servers
        .iter()
        .map(|node| {
            let ip = node.cluster_address().ip();
            format!(
                "{{ endpoint: {{ address: {{ socket_address: {{ address: {ip}, port_value: 7403 }} }} }} }}"
            )
        })
        .collect();
    let nodes = nodes.join(", ");
    let config = format!(
        r#"
node: {{ id: edge-1, cluster: edge }}
admin: {{ address: {{ socket_address: {{ address: {}, port_value: 9901 }} }} }}
dynamic_resources:
  ads_config:
    api_type: {api}
    transport_api_version: V3
    grpc_services: [ {{ envoy_grpc: {{ cluster_name: fleet }} }} ]
static_resources:
  listeners:
  - name: web
    address: {{ socket_address: {{ address: {}, port_value: 8080 }} }}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: web
          cluster: web
          max_connect_attempts: 3
  clusters:
  - name: web
    type: EDS
    connect_timeout: 2s
    common_lb_config: {{ healthy_panic_threshold: {{ value: 0 }} }}
    eds_cluster_config: {{ service_name: tcp_8080, eds_config: {{ ads: {{}}, resource_api_version: V3 }} }}
  - name: fleet
    type: STATIC
    connect_timeout: 1s
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {{ http2_protocol_options: {{}} }}
    load_assignment:
      cluster_name: fleet
      endpoints: [ {{ lb_endpoints: [ {nodes} ] }} ]
"#,
        admin.ip(),
        frontend.ip()
    );
    let file = fleet.file("envoy.yaml", &config);
    let process = Process::start(
        Command::new(envoy).args([
            "-c",
            &file,
            "--disable-hot-restart",
            "--concurrency",
            "1",
            "-l",
            "warning",
        ]),
        fleet.directory(),
    );
    Some(Envoy { _process: process, frontend, admin })
}

async fn check_endpoint_updates(delta: bool) {
    if peers::program("envoy").is_none() {
        return;
    }
    let (mut fleet, _echo) = fleet_with_web().await;
    let envoy = start(&fleet, delta).unwrap();
    let admin = envoy.admin.to_string();
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403", "--admin", &admin]).await.assert_exit(0);
    let all = ["n1 ready", "n2 ready", "n3 ready"];
    let status = wait_for_balancer(&fleet, "mesh", "in sync", &all).await;
    let client = &status["clients"][0];
    assert_eq!(client["id"], "edge-1", "{status:#}");
    assert_eq!(client["sent"], client["acknowledged"], "{status:#}");
    wait_until_forwarding(envoy.frontend).await;
    Load::tcp([envoy.frontend]).operations(300).run().await.assert_clean();

    let mut held = TcpStream::connect(fleet.node(1).port(8080)).await.unwrap();
    held.write_all(b"whoami\n").await.unwrap();
    held.read_u8().await.unwrap();
    fleet.node(1).signal(Signal::SIGTERM);
    eventually("Envoy marks n2 as draining", SOON, async || {
        let (_, clusters) = get(envoy.admin, "/clusters").await?;
        let address = fleet.node(1).port(8080).to_string();
        let mut lines = clusters.lines().filter(|line| line.starts_with("web::") && line.contains(&address));
        if lines.any(|line| line.contains("draining")) { Ok(()) } else { Err(clusters) }
    })
    .await;
    Load::tcp([envoy.frontend]).operations(300).run().await.assert_clean();
    drop(held);
    fleet.node_mut(1).wait_for_exit().await;
    fleet.node_mut(1).start().await;
    wait_for_balancer(&fleet, "mesh", "in sync", &all).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn envoy_tracks_the_nodes_with_state_of_the_world_xds() {
    check_endpoint_updates(false).await;
}

#[tokio::test]
async fn envoy_tracks_the_nodes_with_delta_xds() {
    check_endpoint_updates(true).await;
}

/// Checks that draining a node finishes as soon as Envoy, the external load balancer, acknowledges the endpoint update
/// over xDS. Without that acknowledgement the drain would wait an hour, half of its deadline.
async fn check_drain(delta: bool, with_admin: bool) {
    if peers::program("envoy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let envoy = start(&fleet, delta).unwrap();
    let admin = envoy.admin.to_string();
    let mut add = vec!["balancer", "add", "envoy", "mesh", "--port", "7403"];
    if with_admin {
        add.extend(["--admin", &admin]);
    }
    fleet.cli(add).await.assert_exit(0);
    wait_for_balancer(&fleet, "mesh", "in sync", &["n1 ready", "n2 ready", "n3 ready"]).await;
    wait_until_forwarding(envoy.frontend).await;
    let load = Load::tcp([envoy.frontend]).per_second(100).start();
    let drain = ["node", "drain", "n2", "--deadline", "2h", "--quiet-for", "1s"];
    fleet.cli(drain).await.assert_exit(0).assert_contains("phase=empty");
    load.stop().await.assert_clean();
    // The event of the drain's quiet phase gives the reason, which would differ after a timeout.
    fleet.cli(["events"]).await.assert_contains("the balancers have confirmed");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_drain_proceeds_once_envoy_has_acknowledged() {
    check_drain(false, false).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_drain_proceeds_once_the_envoy_admin_api_confirms_it() {
    check_drain(true, true).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn envoy_keeps_its_endpoints_during_a_leader_change_and_syncs_with_the_new_leader() {
    if peers::program("envoy").is_none() {
        return;
    }
    let (mut fleet, _echo) = fleet_with_web().await;
    let envoy = start(&fleet, false).unwrap();
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    wait_for_balancer(&fleet, "mesh", "in sync", &["n1 ready", "n2 ready", "n3 ready"]).await;
    wait_until_forwarding(envoy.frontend).await;
    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    let expected: Vec<String> = (0..3)
        .map(|node| format!("n{} {}", node + 1, if node == leader { "maint" } else { "ready" }))
        .collect();
    let expected: Vec<&str> = expected.iter().map(String::as_str).collect();
    let status = wait_for_balancer(&fleet, "mesh", "in sync", &expected).await;
    assert_eq!(status["clients"].as_array().unwrap().len(), 1, "{status:#}");
    Load::tcp([envoy.frontend]).operations(300).run().await.assert_clean();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_follower_forwards_xds_to_the_leader_in_a_cluster_with_mtls() {
    if peers::program("envoy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let follower = (fleet.leader().await + 1) % 3;
    assert_eq!(fleet.cli(["cluster", "status", "-o", "json"]).await.assert_exit(0).json()["trust"], "closed");
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    let envoy = start_with_xds_servers(&fleet, false, &fleet.nodes()[follower..=follower]).unwrap();
    wait_for_balancer(&fleet, "mesh", "in sync", &["n1 ready", "n2 ready", "n3 ready"]).await;
    wait_until_forwarding(envoy.frontend).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn an_envoy_balancer_is_waiting_until_an_envoy_connects() {
    let (fleet, _echo) = fleet_with_web().await;
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    eventually("the balancer is waiting", SOON, async || match status(&fleet, "mesh").await {
        status if status["state"] == "waiting" => Ok(()),
        other => Err(format!("{other}")),
    })
    .await;
}

/// Tests that Envoy sends no traffic to draining nodes even if they are the majority. By default, Envoy enters panic
/// mode and sends to all endpoints once fewer than half are healthy.
#[tokio::test]
#[ignore = "long scenario"]
async fn envoy_sends_nothing_to_draining_nodes_even_if_they_are_the_majority() {
    if peers::program("envoy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let envoy = start(&fleet, true).unwrap();
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    wait_for_balancer(&fleet, "mesh", "in sync", &["n1 ready", "n2 ready", "n3 ready"]).await;
    wait_until_forwarding(envoy.frontend).await;
    let before = wait_for_opened_connections(&fleet, 1).await;
    for node in ["n2", "n3"] {
        let drain = ["node", "drain", node, "--quiet-for", "1h", "--deadline", "3h", "--no-wait"];
        fleet.cli(drain).await.assert_exit(0);
    }
    wait_for_balancer(&fleet, "mesh", "in sync", &["n1 ready", "n2 drain", "n3 drain"]).await;
    Load::tcp([envoy.frontend]).operations(300).run().await.assert_clean();
    let after = wait_for_opened_connections(&fleet, before.iter().sum::<u64>() + 300).await;
    assert_eq!(after[1..], before[1..], "Envoy sent connections to draining nodes");
}

/// Waits until the nodes together have counted at least `total` connections of the app `web`, and returns each node's
/// count. Waiting is needed because every node publishes its counters on its own schedule.
async fn wait_for_opened_connections(fleet: &TestFleet, total: u64) -> Vec<u64> {
    eventually(&format!("the nodes have counted {total} connections"), SOON, async || {
        let mut opened = Vec::new();
        for node in fleet.nodes() {
            let (_, metrics) = get(node.admin_address(), "/metrics").await?;
            let lines = metrics
                .lines()
                .filter(|line| line.starts_with("flotilla_connections_opened_total{app=\"web\""));
            opened.push(lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum());
        }
        if opened.iter().sum::<u64>() >= total { Ok(opened) } else { Err(format!("{opened:?}")) }
    })
    .await
}

#[tokio::test]
async fn an_envoy_that_starts_gets_endpoints_before_the_leader_is_missed() {
    if peers::program("envoy").is_none() {
        return;
    }
    let (mut fleet, _echo) = fleet_with_web().await;
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    let leader = fleet.leader().await;
    let [killed, left] = [1, 2].map(|offset| (leader + offset) % 3);
    for node in [leader, left] {
        let xds = fleet.node(node).port(7403);
        eventually("the node serves xDS", SOON, async || TcpStream::connect(xds).await.map(drop)).await;
    }
    // The follower keeps its leader, whose xDS port accepts connections and never responds.
    fleet.node_mut(killed).kill();
    fleet.node(leader).pause();
    for delta in [false, true] {
        let envoy = start_with_xds_servers(&fleet, delta, &fleet.nodes()[left..=left]).unwrap();
        eventually("Envoy has the node that is left", SOON, async || {
            let (_, clusters) = get(envoy.admin, "/clusters").await?;
            let endpoint = format!("web::{}", fleet.node(left).port(8080));
            if clusters.contains(&endpoint) { Ok(()) } else { Err(clusters) }
        })
        .await;
    }
}
