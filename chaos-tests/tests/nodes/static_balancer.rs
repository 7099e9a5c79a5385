//! Tests three nodes behind a real load balancer that uses the static configuration from `deploy/`. The load balancer
//! must forward traffic, and no connection may be lost while nodes restart.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use flotilla_chaos_tests::{
    client::{get, whoami},
    load::Load,
    origin, peers,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

/// Returns a load balancer config file from `deploy/load-balancer`, adapted to the test cluster, and the address on
/// which that load balancer will listen.
fn config(name: &str, fleet: &TestFleet) -> (String, SocketAddr) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/load-balancer").join(name);
    let mut config = fs::read_to_string(file).unwrap();
    for (node, shipped) in fleet.nodes().iter().zip(["10.0.0.11:8080", "10.0.0.12:8080", "10.0.0.13:8080"]) {
        assert!(config.contains(shipped), "{shipped}");
        config = config.replace(shipped, &node.port(8080).to_string());
    }
    let frontend = SocketAddr::from((fleet.spare_address(9), 8080));
    let config = config
        .replace("bind :8080", &format!("bind {frontend}"))
        .replace("listen 8080", &format!("listen {frontend}"));
    assert!(config.contains(&frontend.to_string()));
    (config, frontend)
}

struct Balancer(Child);

impl Balancer {
    /// Starts the test's external load balancer process, with its output in `balancer.log`.
    fn start(command: &mut Command, fleet: &TestFleet) -> Self {
        let log = File::create(fleet.directory().join("balancer.log")).unwrap();
        let process = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn();
        Self(process.unwrap())
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        // SIGTERM makes the balancer stop its workers too.
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.0.id()).unwrap());
        let _result = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        drop(self.0.wait());
    }
}

/// Starts three nodes behind HAProxy, configured as in `deploy/`. Returns `None` if HAProxy is not installed.
async fn behind_haproxy() -> Option<(TestFleet, Balancer, SocketAddr)> {
    let haproxy = peers::program("haproxy")?;
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (config, frontend) = config("haproxy.cfg", &fleet);
    let file = fleet.file("haproxy.cfg", &config);
    let balancer = Balancer::start(Command::new(haproxy).args(["-db", "-f", &file]), &fleet);
    Some((fleet, balancer, frontend))
}

/// Starts three nodes behind nginx, configured as in `deploy/`. Returns `None` if nginx is not installed.
async fn behind_nginx() -> Option<(TestFleet, Balancer, SocketAddr)> {
    let nginx = peers::program("nginx")?;
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (config, frontend) = config("nginx.conf", &fleet);
    let file = fleet.file("nginx.conf", &config);
    let settings =
        format!("pid {}; error_log stderr; daemon off;", fleet.directory().join("nginx.pid").display());
    let balancer = Balancer::start(Command::new(nginx).args(["-g", &settings, "-c", &file]), &fleet);
    Some((fleet, balancer, frontend))
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_behind_haproxy_are_restarted_without_a_lost_connection() {
    let Some((mut fleet, _balancer, frontend)) = behind_haproxy().await else { return };
    restart_every_node_under_load(&mut fleet, frontend).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nodes_behind_nginx_are_restarted_without_a_lost_connection() {
    let Some((mut fleet, _balancer, frontend)) = behind_nginx().await else { return };
    restart_every_node_under_load(&mut fleet, frontend).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn haproxy_balances_connections_over_the_nodes_and_skips_a_stopped_one() {
    let Some((mut fleet, _balancer, frontend)) = behind_haproxy().await else { return };
    assert_forwards_with_one_node_stopped(&mut fleet, frontend).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn nginx_balances_connections_over_the_nodes_and_skips_a_stopped_one() {
    let Some((mut fleet, _balancer, frontend)) = behind_nginx().await else { return };
    assert_forwards_with_one_node_stopped(&mut fleet, frontend).await;
}

async fn assert_forwards_with_one_node_stopped(fleet: &mut TestFleet, frontend: SocketAddr) {
    let _echo = apply_behind_balancer(fleet, frontend).await;
    Load::tcp([frontend]).operations(300).run().await.assert_clean();
    fleet.node_mut(1).stop().await;
    Load::tcp([frontend]).operations(300).run().await.assert_clean();
}

/// Deploys the test app `web`, and waits until the external load balancer forwards traffic to it.
async fn apply_behind_balancer(fleet: &TestFleet, frontend: SocketAddr) -> origin::Echo {
    let echo = origin::Echo::start("echo");
    // As in deploy/load-balancer/web.toml, except that loopback connections come from 127.0.0.1.
    let listen = "{ port = 8080, proxy_protocol = \"accept\", trusted_proxies = [\"127.0.0.0/8\"] }";
    fleet.apply(&spec::app("web", listen, &[echo.address()], "")).await.assert_exit(0);
    eventually("the balancer forwards", SOON, async || {
        let log = || fs::read_to_string(fleet.directory().join("balancer.log")).unwrap();
        whoami(frontend).await.map_err(|err| format!("{err}\n{}", log()))
    })
    .await;
    echo
}

async fn restart_every_node_under_load(fleet: &mut TestFleet, frontend: SocketAddr) {
    let _echo = apply_behind_balancer(fleet, frontend).await;
    let load = Load::tcp([frontend]).per_second(300).start();
    for node in 0..3 {
        fleet.node_mut(node).stop().await;
        let baseline = load.finished();
        wait_for_operations(&load, baseline).await;
        fleet.node_mut(node).start().await;
        let admin = fleet.node(node).admin_address();
        eventually("the node serves again", SOON, async || match get(admin, "/readyz?app=web").await {
            Ok((status, _)) if status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        let baseline = load.finished();
        wait_for_operations(&load, baseline).await;
    }
    let report = load.stop().await;
    eprintln!("{report}");
    report.assert_clean();
}

/// Waits until the load generator has run a few seconds' worth of operations, so that the external load balancer, which
/// health-checks its servers once per second, has time to notice a change.
async fn wait_for_operations(load: &flotilla_chaos_tests::load::RunningLoad, baseline: u64) {
    eventually("the load continues", Duration::from_secs(60), async || match load.finished() - baseline {
        900.. => Ok(()),
        fewer => Err(fewer),
    })
    .await;
}
