//! Tests that nodes can be drained, removed and replaced under load without failed requests.
//!
//! If a load balancer gets no updates from the fleet and has no health check that stops new connections, the test does
//! what an operator would: it edits the balancer's configuration while the draining node still serves normally.

use std::{
    fs::{self, File},
    net::SocketAddr,
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::{
    client::whoami,
    load::Load,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

const DRAIN_ARGS: [&str; 4] = ["--deadline", "20s", "--quiet-for", "2s"];

async fn drain(fleet: &TestFleet, node: &str) -> flotilla_chaos_tests::process::Output {
    fleet.cli(["node", "drain", node].into_iter().chain(DRAIN_ARGS)).await
}

struct Balancer {
    process: Child,
    address: SocketAddr,
}

impl Balancer {
    /// Starts the test's external load balancer process, with its output redirected to `balancer.log`.
    fn start(fleet: &TestFleet, address: SocketAddr, command: &mut Command) -> Self {
        let log = File::create(fleet.directory().join("balancer.log")).unwrap();
        let process = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn();
        Self { process: process.unwrap(), address }
    }

    fn signal(&self, signal: nix::sys::signal::Signal) {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.process.id()).unwrap());
        nix::sys::signal::kill(pid, signal).unwrap();
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.signal(nix::sys::signal::Signal::SIGTERM);
        drop(self.process.wait());
    }
}

fn balancer_address(fleet: &TestFleet) -> SocketAddr {
    (fleet.spare_address(9), 8080).into()
}

/// Starts an HAProxy that forwards connections to the app's port and checks `/readyz` on the admin port. A server that
/// fails the check keeps its existing connections.
fn start_haproxy(fleet: &TestFleet) -> Option<Balancer> {
    let program = peers::program("haproxy")?;
    let servers: Vec<_> = fleet
        .nodes()
        .iter()
        .map(|node| {
            format!(
                "  server {} {} check addr {} port {}",
                node.name(),
                node.port(8080),
                node.admin_address().ip(),
                node.admin_address().port()
            )
        })
        .collect();
    let config = format!(
        "defaults\n  mode tcp\n  timeout connect 2s\n  timeout client 1m\n  timeout server 1m\n\
         listen web\n  bind {}\n  balance roundrobin\n  option httpchk GET /readyz\n  \
         default-server inter 200ms fall 1 rise 1\n{}\n",
        balancer_address(fleet),
        servers.join("\n")
    );
    let file = fleet.file("haproxy.cfg", &config);
    Some(Balancer::start(fleet, balancer_address(fleet), Command::new(program).args(["-db", "-f", &file])))
}

fn nginx_config(fleet: &TestFleet, without: Option<&str>) -> String {
    let servers: Vec<_> = fleet
        .nodes()
        .iter()
        .map(|node| {
            let down = if Some(node.name()) == without { " down" } else { "" };
            format!("    server {}{down};", node.port(8080))
        })
        .collect();
    let load = peers::nginx_stream_module();
    format!(
        "{load}daemon off;\npid {};\nerror_log stderr;\nevents {{}}\nstream {{\n  upstream web {{\n{}\n  }}\n  \
         server {{ listen {}; proxy_pass web; }}\n}}\n",
        fleet.directory().join("nginx.pid").display(),
        servers.join("\n"),
        balancer_address(fleet)
    )
}

fn start_nginx(fleet: &TestFleet) -> Option<Balancer> {
    let program = peers::program("nginx")?;
    let file = fleet.file("nginx.conf", &nginx_config(fleet, None));
    Some(Balancer::start(fleet, balancer_address(fleet), Command::new(program).args(["-c", &file])))
}

fn start_envoy(fleet: &TestFleet) -> Option<Balancer> {
    let program = peers::program("envoy")?;
    let endpoints: Vec<_> = fleet
        .nodes()
        .iter()
        .map(|node| {
            let socket = |address: SocketAddr| {
                format!("{{socket_address: {{address: {}, port_value: {}}}}}", address.ip(), address.port())
            };
            format!(
                "        - endpoint: {{address: {}, health_check_config: {{port_value: {}}}}}",
                socket(node.port(8080)),
                node.admin_address().port()
            )
        })
        .collect();
    let config = format!(
        "static_resources:\n  listeners:\n  - address: {{socket_address: {{address: {}, port_value: {}}}}}\n    \
         filter_chains:\n    - filters:\n      - name: envoy.filters.network.tcp_proxy\n        typed_config:\n          \
         \"@type\": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy\n          \
         stat_prefix: web\n          cluster: web\n  clusters:\n  - name: web\n    type: STATIC\n    \
         connect_timeout: 2s\n    health_checks:\n    - timeout: 1s\n      interval: 0.2s\n      \
         no_traffic_interval: 0.2s\n      unhealthy_threshold: 1\n      healthy_threshold: 1\n      http_health_check: {{path: /readyz}}\n    \
         load_assignment:\n      cluster_name: web\n      endpoints:\n      - lb_endpoints:\n{}\n",
        balancer_address(fleet).ip(),
        balancer_address(fleet).port(),
        endpoints.join("\n")
    );
    let file = fleet.file("envoy.yaml", &config);
    let base = (fleet.nodes()[0].pid() % 60_000).to_string();
    let arguments = ["-c", &file, "--base-id", &base, "--concurrency", "1", "--log-level", "warning"];
    Some(Balancer::start(fleet, balancer_address(fleet), Command::new(program).args(arguments)))
}

/// Deploys a test app, sends load through an external load balancer, and meanwhile drains and undrains two nodes in
/// turn. `mark_down` simulates an operator who takes a node out of the load balancer: it is called with the node's name
/// before the drain, and with `None` after it.
async fn drain_nodes_under_load(fleet: &TestFleet, balancer: &Balancer, mark_down: impl Fn(Option<&str>)) {
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "8080", &[echo.address()], "")).await.assert_exit(0);
    eventually("the balancer forwards", SOON, async || {
        let log = || fs::read_to_string(fleet.directory().join("balancer.log")).unwrap();
        whoami(balancer.address).await.map_err(|err| format!("{err}\n{}", log()))
    })
    .await;
    let load = Load::tcp([balancer.address]).per_second(200).start();
    for node in fleet.nodes().iter().take(2) {
        mark_down(Some(node.name()));
        let drained = drain(fleet, node.name()).await;
        drained.assert_exit(0);
        mark_down(None);
        fleet.cli(["node", "undrain", node.name()]).await.assert_exit(0);
    }
    let report = load.stop().await;
    eprintln!("{report}");
    report.assert_clean();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_are_drained_behind_haproxy_without_client_errors() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let Some(balancer) = start_haproxy(&fleet) else { return };
    drain_nodes_under_load(&fleet, &balancer, |_| {}).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_are_drained_behind_nginx_without_client_errors() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let Some(balancer) = start_nginx(&fleet) else { return };
    let mark_down = |node: Option<&str>| {
        fleet.file("nginx.conf", &nginx_config(&fleet, node));
        balancer.signal(nix::sys::signal::Signal::SIGHUP);
    };
    drain_nodes_under_load(&fleet, &balancer, mark_down).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_are_drained_behind_envoy_without_client_errors() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let Some(balancer) = start_envoy(&fleet) else { return };
    drain_nodes_under_load(&fleet, &balancer, |_| {}).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_member_leaves_and_a_dead_voter_is_replaced_by_the_fourth_node() {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 1..=4 {
        let settings = NodeSettings {
            zone: format!("z{number}"),
            lost_after: "2s".to_owned(),
            ..NodeSettings::default()
        };
        fleet.add(settings).await;
    }
    fleet.init(0).await;
    for node in 1..4 {
        fleet.join(node, 0).await;
    }
    fleet.wait_until_settled().await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "8080", &[echo.address()], "")).await.assert_exit(0);

    // A follower dies, and the learner is promoted in its place.
    let leader = fleet.leader().await;
    let voters = |status: &flotilla_api::v1::ClusterStatusReply| -> Vec<String> {
        let voters = status.nodes.iter().filter(|node| node.role != "learner");
        voters.map(|node| node.name.clone()).collect()
    };
    let before = voters(&fleet.node(leader).status().await.unwrap());
    assert_eq!(before.len(), 3, "{before:?}");
    let dead = (0..4)
        .find(|index| *index != leader && before.contains(&fleet.node(*index).name().to_owned()))
        .unwrap();
    fleet.node_mut(dead).kill();
    let name = fleet.node(dead).name().to_owned();
    eventually("the fourth node is a voter", SOON, async || {
        let status = fleet.node(leader).status().await.map_err(|err| err.message().to_owned())?;
        let now = voters(&status);
        if now.len() == 3 && !now.contains(&name) && status.voters_live == 3 {
            Ok(())
        } else {
            Err(format!("{now:?}"))
        }
    })
    .await;

    // The dead node is removed permanently.
    fleet.cli(["node", "remove", &name, "--force", "--yes"]).await.assert_exit(0);
    assert_eq!(fleet.node(leader).status().await.unwrap().nodes.len(), 3);

    // The leader is removed: it is drained, another node becomes leader, and its process exits.
    let leaving = fleet.node(leader).name().to_owned();
    let arguments = ["node", "remove", &leaving, "--yes"].into_iter().chain(DRAIN_ARGS);
    fleet.cli(arguments).await.assert_exit(0);
    assert!(fleet.node_mut(leader).wait_for_exit().await.success());
    let other = fleet.leader().await;
    let status = fleet.node(other).status().await.unwrap();
    assert_eq!((status.nodes.len(), status.voters), (2, 2));
    fleet.apply(&spec::app("web", "8081", &[echo.address()], "")).await.assert_exit(0);
}

#[tokio::test]
async fn a_drain_reports_its_phases_and_can_be_cancelled_in_any_of_them() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "8080", &[echo.address()], "")).await.assert_exit(0);
    let node = fleet.node(2);
    // During an election a node responds from its local state or fails, so retry.
    let wait_for_phase = async |wanted: &str| {
        eventually(&format!("the phase is {wanted}"), SOON, async || {
            let mut client = node.client().await.map_err(|err| err.to_string())?;
            let request = flotilla_api::v1::ListNodesRequest {};
            let nodes = client.list_nodes(request).await.map_err(|err| err.to_string())?.into_inner().nodes;
            let entry = nodes.into_iter().find(|entry| entry.name == node.name());
            let phase = entry.and_then(|entry| entry.drain).map_or("none".to_owned(), |drain| drain.phase);
            if phase == wanted { Ok(()) } else { Err(phase) }
        })
        .await;
    };

    // The drain goes from lame duck to quiet, where it waits for traffic to stop, and is then cancelled.
    fleet
        .cli(["node", "drain", node.name(), "--quiet-for", "1h", "--deadline", "3h", "--no-wait"])
        .await
        .assert_exit(0);
    wait_for_phase("quiet").await;
    whoami(node.port(8080)).await.unwrap();
    fleet.cli(["node", "undrain", node.name()]).await.assert_exit(0);
    wait_for_phase("none").await;

    // An open connection keeps the drain from reaching the `empty` phase.
    let open = tokio::net::TcpStream::connect(node.port(8080)).await.unwrap();
    fleet.cli(["node", "drain", node.name(), "--quiet-for", "1s", "--no-wait"]).await.assert_exit(0);
    wait_for_phase("draining").await;
    whoami(node.port(8080)).await.unwrap();
    fleet.cli(["node", "cordon", node.name()]).await.assert_exit(1);
    drop(open);
    let drained = drain(&fleet, node.name()).await;
    drained.assert_exit(0);
    wait_for_phase("empty").await;
    fleet.cli(["node", "undrain", node.name()]).await.assert_exit(0);
    fleet.cli(["node", "cordon", node.name()]).await.assert_exit(0);
    fleet.cli(["node", "uncordon", node.name()]).await.assert_exit(0);

    // Remaining connections are force-closed at the deadline.
    let other = fleet.node(1);
    let _open = tokio::net::TcpStream::connect(other.port(8080)).await.unwrap();
    let options = ["--deadline", "4s", "--quiet-for", "500ms"];
    fleet.cli(["node", "drain", other.name()].into_iter().chain(options)).await.assert_exit(1);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn draining_the_last_node_of_an_app_warns_that_the_app_goes_down() {
    let mut fleet = TestFleet::start(PROGRAM, 1).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "8080", &[echo.address()], "")).await.assert_exit(0);
    let quick = ["--deadline", "4s", "--quiet-for", "100ms"];
    let drained = fleet.cli(["node", "drain", "n1"].into_iter().chain(quick)).await.assert_exit(0);
    assert!(drained.stderr.contains("n1 is the last node that serves `web`"), "{drained}");
    assert!(drained.stdout.contains("no node serves `web`"), "{drained}");
    eventually("the app is down", SOON, async || {
        let list = fleet.cli(["app", "list", "-o", "json"]).await;
        if list.json()["items"][0]["state"] == "down" { Ok(()) } else { Err(list) }
    })
    .await;
    fleet.cli(["node", "undrain", "n1"]).await.assert_exit(0);
    eventually("the app serves again", SOON, async || whoami(fleet.node(0).port(8080)).await.map(drop)).await;

    // There is no warning if another node serves the app.
    let second = fleet.add(NodeSettings::default()).await;
    fleet.join(second, 0).await;
    eventually("the second node also serves the app", SOON, async || {
        whoami(fleet.node(second).port(8080)).await.map(drop)
    })
    .await;
    fleet.wait_until_settled().await;
    let drained = fleet.cli(["node", "drain", "n1"].into_iter().chain(quick)).await.assert_exit(0);
    assert!(!drained.stderr.contains("last node"), "{drained}");
    assert_eq!(whoami(fleet.node(second).port(8080)).await.unwrap(), "echo");
}
