//! Tests with an external HAProxy load balancer, whose servers the cluster updates through the HAProxy runtime API.

use std::{net::SocketAddr, process::Command};

use flotilla_chaos_tests::{
    load::Load,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::support::{Process, fleet_with_web, status, wait_for_balancer, wait_until_forwarding};
use crate::PROGRAM;

pub(crate) struct Haproxy {
    _process: Process,
    pub(super) frontend: SocketAddr,
    runtime: SocketAddr,
}

/// Returns an HAProxy configuration with `slots` servers in its `server-template`, and the addresses of its frontend
/// and runtime API.
fn config(fleet: &TestFleet, slots: usize) -> (String, SocketAddr, SocketAddr) {
    let address = fleet.spare_address(9);
    let (frontend, runtime) = (SocketAddr::from((address, 8080)), SocketAddr::from((address, 9999)));
    let template = match slots {
        0 => String::new(),
        slots => format!("server-template flotilla {slots} 127.0.0.1:1 check inter 200ms disabled"),
    };
    let socket = fleet.directory().join("haproxy.sock");
    let config = format!(
        r"
global
    stats socket ipv4@{runtime} level admin
    stats socket {} mode 600 level admin
defaults
    mode tcp
    timeout connect 2s
    timeout client 1m
    timeout server 1m
    retries 2
    option redispatch 1
frontend web_in
    bind {frontend}
    default_backend tcp_8080
backend tcp_8080
    balance roundrobin
    {template}
",
        socket.display()
    );
    (config, frontend, runtime)
}

pub(crate) fn start(fleet: &TestFleet, slots: usize) -> Option<Haproxy> {
    start_program("haproxy", fleet, slots)
}

fn start_program(name: &str, fleet: &TestFleet, slots: usize) -> Option<Haproxy> {
    let haproxy = peers::program(name)?;
    let (config, frontend, runtime) = config(fleet, slots);
    let file = fleet.file("haproxy.cfg", &config);
    // Master-worker mode, so that HAProxy can be reloaded.
    let process = Process::start(Command::new(haproxy).args(["-W", "-db", "-f", &file]), fleet.directory());
    Some(Haproxy { _process: process, frontend, runtime })
}

impl Haproxy {
    pub(super) async fn runtime_command(&self, command: &str) -> std::io::Result<String> {
        runtime_command(self.runtime, command).await
    }

    async fn pid(&self) -> std::io::Result<String> {
        pid(self.runtime).await
    }
}

/// Sends a command to HAProxy's runtime API, and returns the response.
pub(crate) async fn runtime_command(runtime: SocketAddr, command: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(runtime).await?;
    stream.write_all(format!("{command}\n").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Returns the process id of the HAProxy worker that serves the runtime API.
pub(crate) async fn pid(runtime: SocketAddr) -> std::io::Result<String> {
    let info = runtime_command(runtime, "show info").await?;
    let pid = info.lines().find_map(|line| line.strip_prefix("Pid: ").map(str::to_owned));
    pid.ok_or_else(|| std::io::Error::other(info))
}

pub(crate) async fn add(fleet: &TestFleet, haproxy: &Haproxy) {
    let address = haproxy.runtime.to_string();
    let options = "check inter 200ms";
    let add = ["balancer", "add", "haproxy", "edge", "--address", &address, "--options", options];
    fleet.cli(add).await.assert_exit(0).assert_contains("balancer edge was added and");
}

pub(super) const ALL_READY: [&str; 3] = ["n1 ready", "n2 ready", "n3 ready"];

#[tokio::test]
async fn haproxy_tracks_the_nodes_with_template_slots_and_dynamic_servers() {
    assert_tracks_the_nodes("haproxy").await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_current_haproxy_tracks_the_nodes_too() {
    assert_tracks_the_nodes("haproxy-current").await;
}

async fn assert_tracks_the_nodes(program: &str) {
    if peers::program(program).is_none() {
        return;
    }
    let (mut fleet, _echo) = fleet_with_web().await;
    // Two slots for three nodes: the third is added at run time.
    let haproxy = start_program(program, &fleet, 2).unwrap();
    add(&fleet, &haproxy).await;
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    let state = haproxy.runtime_command("show servers state tcp_8080").await.unwrap();
    assert!(state.contains(" flotilla1 ") && state.contains(" flotilla2 "), "{state}");
    assert!(state.contains(" flotilla-n"), "{state}");
    wait_until_forwarding(haproxy.frontend).await;
    Load::tcp([haproxy.frontend]).operations(300).run().await.assert_clean();

    // An open session keeps the node draining: HAProxy sends no new connections, and the session stays open.
    let mut held = TcpStream::connect(fleet.node(1).port(8080)).await.unwrap();
    held.write_all(b"whoami\n").await.unwrap();
    fleet.node(1).signal(Signal::SIGTERM);
    wait_for_balancer(&fleet, "edge", "in sync", &["n1 ready", "n2 drain", "n3 ready"]).await;
    drop(held);
    fleet.node_mut(1).wait_for_exit().await;
    wait_for_balancer(&fleet, "edge", "in sync", &["n1 ready", "n2 maint", "n3 ready"]).await;
    Load::tcp([haproxy.frontend]).operations(300).run().await.assert_clean();

    fleet.node_mut(1).start().await;
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    fleet.cli(["app", "delete", "web", "--yes", "--no-wait"]).await.assert_exit(0);
    // An idle server that was added at run time may be deleted before it is observed draining.
    eventually("HAProxy sends nothing to the nodes", SOON, async || {
        let status = status(&fleet, "edge").await;
        let servers = status["servers"].as_array().cloned().unwrap_or_default();
        let is_drained = |server: &serde_json::Value| server["seen"] == "drain" || server["seen"] == "absent";
        match status["state"] == "in sync" && servers.iter().all(is_drained) {
            true => Ok(()),
            false => Err(format!("{status:#}")),
        }
    })
    .await;
    fleet.cli(["balancer", "remove", "edge"]).await.assert_exit(0);
    assert!(status(&fleet, "edge").await.is_null());
}

/// Checks that a stopping node accepts connections until the HAProxy in front of the cluster has stopped sending it new
/// ones. HAProxy runs without health checks or retries, so it depends entirely on the cluster's delayed updates to its
/// server list.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_stopping_node_accepts_connections_until_haproxy_confirms_the_drain() {
    let Some(haproxy) = peers::program("haproxy") else { return };
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 1..=3 {
        let (zone, drain) = (format!("z{number}"), "40s".to_owned());
        fleet.add(NodeSettings { zone, drain, ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "8080", &[echo.address()], "")).await.assert_exit(0);
    let (config, frontend, runtime) = config(&fleet, 0);
    let file = fleet.file("haproxy.cfg", &config.replace("retries 2\n    option redispatch 1", "retries 0"));
    let _process = Process::start(Command::new(haproxy).args(["-db", "-f", &file]), fleet.directory());
    let runtime = runtime.to_string();
    let add = ["balancer", "add", "haproxy", "edge", "--address", &runtime, "--options", "maxconn 10000"];
    fleet.cli(add.into_iter().chain(["--min-interval", "2s"])).await.assert_exit(0);
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    wait_until_forwarding(frontend).await;

    let load = Load::tcp([frontend]).per_second(200).start();
    // The leader must also wait for the balancer before it exits.
    for node in [(fleet.leader().await + 1) % 3, fleet.leader().await] {
        fleet.node_mut(node).stop().await;
        assert!(
            fleet.node(node).log().contains("all managed balancers have stopped sending new sessions"),
            "node {node}"
        );
        fleet.node_mut(node).start().await;
        fleet.wait_until_settled().await;
        wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    }
    load.stop().await.assert_clean();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn haproxy_is_synced_again_after_a_reload() {
    if peers::program("haproxy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let haproxy = start(&fleet, 2).unwrap();
    add(&fleet, &haproxy).await;
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    let before = haproxy.pid().await.unwrap();
    haproxy._process.signal(Signal::SIGUSR2);
    eventually("a new worker responds", SOON, async || match haproxy.pid().await {
        Ok(pid) if pid != before => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    // The balancer status may still describe the old worker, so query the new one directly.
    eventually("the new worker has the nodes", SOON, async || {
        let state =
            haproxy.runtime_command("show servers state tcp_8080").await.map_err(|err| err.to_string())?;
        let serving = fleet.nodes().iter().filter(|node| {
            // The server is running (state 2) and has its weight.
            let address = format!(" {} 2 ", node.cluster_address().ip());
            state.lines().any(|line| line.contains(&address) && line.contains(" 100 "))
        });
        if serving.count() == 3 { Ok(()) } else { Err(state) }
    })
    .await;
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    Load::tcp([haproxy.frontend]).operations(300).run().await.assert_clean();
}

#[tokio::test]
#[ignore = "long scenario"]
async fn haproxy_sync_errors_are_reported() {
    if peers::program("haproxy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let (_, _, runtime) = config(&fleet, 0);
    let address = runtime.to_string();
    let add = ["balancer", "add", "haproxy", "edge", "--address", &address];
    fleet
        .cli(add)
        .await
        .assert_exit(0)
        .assert_contains("will be synced once it is reachable")
        .assert_contains("refused");
    // HAProxy is not running yet.
    let status = wait_for_balancer(&fleet, "edge", "failing", &[]).await;
    assert!(status["problems"][0].as_str().unwrap().contains("refused"), "{status}");
    // A duplicate name is rejected, and so is a socket path without `--node`.
    let duplicate = ["balancer", "add", "haproxy", "edge", "--address", "127.0.0.1:1"];
    fleet.cli(duplicate).await.assert_exit(1).assert_contains("E0321");
    let socket = ["balancer", "add", "haproxy", "other", "--address", "/run/haproxy.sock"];
    fleet
        .cli(socket)
        .await
        .assert_exit(2)
        .assert_contains("a Unix socket is reachable from one machine only");
    let portless = ["balancer", "add", "haproxy", "other", "--address", "10.0.0.9"];
    fleet.cli(portless).await.assert_exit(2).assert_contains("`10.0.0.9` has no port: write `10.0.0.9:9999`");
    let unknown_app = ["balancer", "add", "haproxy", "other", "--address", "10.0.0.9:9999", "--app", "wbe"];
    fleet.cli(unknown_app).await.assert_exit(6).assert_contains("wbe");

    let haproxy = start(&fleet, 0).unwrap();
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    let wrong = [add.as_slice(), &["--replace", "--backend", "be_{app}"]].concat();
    fleet.cli(wrong).await.assert_exit(0);
    let status =
        wait_for_balancer(&fleet, "edge", "drifting", &["n1 absent", "n2 absent", "n3 absent"]).await;
    let problems = status["problems"].as_array().unwrap();
    assert_eq!(problems.len(), 1, "{status}");
    assert!(
        problems[0].as_str().unwrap().starts_with("backend be_tcp_8080: No such backend: add it"),
        "{status}"
    );
    wait_until_forwarding(haproxy.frontend).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_uses_its_local_haproxy_socket_on_behalf_of_the_leader() {
    if peers::program("haproxy").is_none() {
        return;
    }
    let (fleet, _echo) = fleet_with_web().await;
    let haproxy = start(&fleet, 3).unwrap();
    let socket = fleet.directory().join("haproxy.sock");
    let socket = socket.to_str().unwrap();
    let follower = (fleet.leader().await + 1) % 3;
    let node = fleet.node(follower).name().to_owned();
    fleet
        .cli(["balancer", "add", "haproxy", "edge", "--address", socket, "--node", &node])
        .await
        .assert_exit(0);
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    wait_until_forwarding(haproxy.frontend).await;
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_new_leader_takes_over_the_balancer_and_the_old_one_stops_updating_it() {
    if peers::program("haproxy").is_none() {
        return;
    }
    let (mut fleet, echo) = fleet_with_web().await;
    let haproxy = start(&fleet, 3).unwrap();
    add(&fleet, &haproxy).await;
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;

    // The leader is paused with its state intact, and the new leader updates HAProxy.
    let old = fleet.leader().await;
    fleet.node(old).pause();
    let others: Vec<usize> = (0..3).filter(|node| *node != old).collect();
    eventually("another node is the leader", SOON, async || {
        let status = fleet.node(others[0]).status().await.map_err(|err| err.message().to_owned())?;
        match status.leader_name != fleet.node(old).name() && !status.leader_name.is_empty() {
            true => Ok(()),
            false => Err(status.leader_name),
        }
    })
    .await;
    let old_slot = |state: &str| {
        let address = format!(" {} ", fleet.node(old).cluster_address().ip());
        state.lines().find(|line| line.contains(&address)).map(str::to_owned)
    };
    // Bit 0 of the admin state: forced into maintenance.
    let is_in_maintenance = |state: &str| {
        let line = old_slot(state).unwrap_or_default();
        line.split(' ').nth(6).and_then(|admin| admin.parse::<u32>().ok()).is_some_and(|admin| admin & 1 == 1)
    };
    eventually("the new leader has put the paused node into maintenance", SOON, async || {
        let state =
            haproxy.runtime_command("show servers state tcp_8080").await.map_err(|err| err.to_string())?;
        if is_in_maintenance(&state) { Ok(()) } else { Err(state) }
    })
    .await;
    // After resuming, the old leader briefly still acts as the leader. Only the new leader may re-enable its server.
    let spec = spec::app("web", "8080", &[echo.address()], "[app.labels]\nround = \"2\"");
    fleet.node(old).resume();
    fleet.wait_until_settled().await;
    fleet.apply(&spec).await.assert_exit(0);
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    assert_ne!(fleet.leader().await, old, "the old leader was elected again, so the test is inconclusive");

    // The same must work when the leader is killed.
    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    let expected: Vec<String> = (0..3)
        .map(|node| format!("n{} {}", node + 1, if node == leader { "maint" } else { "ready" }))
        .collect();
    let expected: Vec<&str> = expected.iter().map(String::as_str).collect();
    wait_for_balancer(&fleet, "edge", "in sync", &expected).await;
    Load::tcp([haproxy.frontend]).operations(300).run().await.assert_clean();
}

/// Tests an HAProxy backend with a static balancing algorithm, for which HAProxy rejects weight changes and servers
/// added at run time. The cluster must still update the backend's servers, and must report a problem if the backend has
/// fewer server slots than there are nodes.
#[tokio::test]
#[ignore = "long scenario"]
async fn a_backend_with_a_static_algorithm_syncs_and_reports_too_few_slots() {
    let Some(haproxy) = peers::program("haproxy") else { return };
    let (fleet, _echo) = fleet_with_web().await;
    let (config, frontend, runtime) = config(&fleet, 3);
    let start = |algorithm: &str, slots: &str| {
        let config = config.replace("roundrobin", algorithm).replace("flotilla 3 ", slots);
        let file = fleet.file("haproxy.cfg", &config);
        Process::start(Command::new(&haproxy).args(["-db", "-f", &file]), fleet.directory())
    };
    let enough = start("source", "flotilla 3 ");
    fleet.cli(["balancer", "add", "haproxy", "edge", "--address", &runtime.to_string()]).await.assert_exit(0);
    let status = wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    assert_eq!(status["problems"], serde_json::json!([]), "{status:#}");
    wait_until_forwarding(frontend).await;
    drop(enough);
    let _too_few = start("static-rr", "flotilla 2 ");
    let status = wait_for_balancer(&fleet, "edge", "drifting", &["n1 ready", "n2 ready", "n3 absent"]).await;
    assert!(status["problems"][0].as_str().unwrap().contains("use a larger `server-template`"), "{status:#}");
}

#[tokio::test]
async fn the_proxy_header_is_turned_on_and_off_without_a_failed_request() {
    if peers::program("haproxy").is_none() {
        return;
    }
    let (fleet, origin) = (TestFleet::start(PROGRAM, 3).await, origin::Http::start("web"));
    let apply = async |mode: &str| {
        let table =
            format!("[[port]]\nport = 8080\nproxy_protocol = '{mode}'\ntrusted_proxies = ['127.0.0.0/8']");
        fleet.apply(&table).await.assert_exit(0);
    };
    fleet.apply(&spec::app("web", "'http:8080'", &[origin.address()], "")).await.assert_exit(0);
    let haproxy = start(&fleet, 0).unwrap();
    // HAProxy follows each change late.
    let (address, options) = (haproxy.runtime.to_string(), format!("source {}", haproxy.runtime.ip()));
    let add = [
        "balancer",
        "add",
        "haproxy",
        "edge",
        "--address",
        &address,
        "--options",
        &options,
        "--min-interval",
        "1s",
    ];
    fleet.cli(add).await.assert_exit(0);
    wait_for_balancer(&fleet, "edge", "in sync", &ALL_READY).await;
    let load = Load::http([haproxy.frontend], "/").per_second(200).start();

    let wait_for_senders = async |count: usize| {
        eventually(&format!("{count} servers send the header"), SOON, async || {
            let servers = haproxy.runtime_command("show servers state tcp_8080").await.unwrap();
            let is_replaced =
                servers.matches(".proxy ").count() == count && servers.matches(" flotilla-n").count() == 3;
            if is_replaced { Ok(()) } else { Err(servers) }
        })
        .await;
    };
    apply("accept").await;
    wait_for_senders(3).await;
    Load::http([haproxy.frontend], "/").operations(30).run().await.assert_clean();
    apply("off").await;
    wait_for_senders(0).await;
    load.stop().await.assert_clean();
}
