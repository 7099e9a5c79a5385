//! Tests with load balancers that poll the nodes: HAProxy's agent checks, TCP health check ports and `/readyz`.

use std::{net::SocketAddr, process::Command};

use flotilla_chaos_tests::{
    client::get,
    load::Load,
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
};
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::support::{Process, fleet_with_web, wait_until_forwarding};

async fn query_agent(address: SocketAddr, app: &str) -> Result<String, String> {
    let mut stream = TcpStream::connect(address).await.map_err(|err| err.to_string())?;
    stream.write_all(format!("{app}\n").as_bytes()).await.map_err(|err| err.to_string())?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.map_err(|err| err.to_string())?;
    Ok(response)
}

async fn wait_for_agent_response(fleet: &TestFleet, node: usize, app: &str, expected: &str) {
    let address = fleet.node(node).port(7402);
    eventually(&format!("the agent check of node {node} returns {expected:?} for {app}"), SOON, async || {
        match query_agent(address, app).await {
            Ok(response) if response == expected => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn nodes_report_app_health_through_agent_checks_check_ports_and_readyz() {
    let (fleet, _echo) = fleet_with_web().await;
    fleet.cli(["balancer", "add", "agent-check", "agents", "--port", "7402"]).await.assert_exit(0);
    let check = ["balancer", "add", "tcp-check", "check", "--port", "7410", "--app", "web"];
    fleet.cli(check).await.assert_exit(0);
    let strict =
        ["balancer", "add", "tcp-check", "strict", "--port", "7411", "--app", "web", "--closes-on-drain"];
    fleet.cli(strict).await.assert_exit(0);
    wait_for_agent_response(&fleet, 1, "web", "ready up 100%\n").await;
    wait_for_agent_response(&fleet, 1, "mail", "maint\n").await;
    wait_for_agent_response(&fleet, 1, "No App", "down #no such app\n").await;
    // HAProxy sends `agent-send` verbatim, possibly without a newline.
    let mut stream = TcpStream::connect(fleet.node(1).port(7402)).await.unwrap();
    stream.write_all(b"web").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "ready up 100%\n");
    let open = async |port: u16| TcpStream::connect(fleet.node(1).port(port)).await.is_ok();
    eventually("both check ports are open", SOON, async || {
        if open(7410).await && open(7411).await { Ok(()) } else { Err("closed") }
    })
    .await;
    let admin = fleet.node(1).admin_address();
    assert_eq!(get(admin, "/readyz?app=web").await.unwrap().0, 200);
    assert_eq!(get(admin, "/readyz?app=mail").await.unwrap().0, 503);

    // An open session keeps the node draining during shutdown.
    let mut held = TcpStream::connect(fleet.node(1).port(8080)).await.unwrap();
    held.write_all(b"whoami\n").await.unwrap();
    held.read_u8().await.unwrap();
    fleet.node(1).signal(Signal::SIGTERM);
    eventually("the strict port is closed and readyz returns 503", SOON, async || {
        let (status, _) = get(admin, "/readyz?app=web").await?;
        if status == 503 && !open(7411).await { Ok(()) } else { Err(format!("{status}")) }
    })
    .await;
    drop(held);
}

#[tokio::test]
#[ignore = "long scenario"]
async fn haproxy_drains_a_node_whose_agent_check_reports_drain() {
    let Some(haproxy) = peers::program("haproxy") else { return };
    let (fleet, _echo) = fleet_with_web().await;
    fleet.cli(["balancer", "add", "agent-check", "agents", "--port", "7402"]).await.assert_exit(0);
    let address = fleet.spare_address(9);
    let (frontend, runtime) = (SocketAddr::from((address, 8080)), SocketAddr::from((address, 9999)));
    let servers: Vec<String> = fleet
        .nodes()
        .iter()
        .map(|node| {
            let agent = "agent-check agent-port 7402 agent-inter 100ms agent-send \"web\\n\"";
            format!("    server {} {} weight 100 check inter 200ms {agent}", node.name(), node.port(8080))
        })
        .collect();
    let config = format!(
        "global\n    stats socket ipv4@{runtime} level admin\ndefaults\n    mode tcp\n    timeout connect 2s\n    \
         timeout client 1m\n    timeout server 1m\n    retries 2\n    option redispatch 1\nfrontend web_in\n    bind \
         {frontend}\n    default_backend web\nbackend web\n{}\n",
        servers.join("\n")
    );
    let file = fleet.file("haproxy.cfg", &config);
    let _haproxy = Process::start(Command::new(haproxy).args(["-db", "-f", &file]), fleet.directory());
    wait_until_forwarding(frontend).await;
    let runtime_command = async |command: &str| {
        let mut stream = TcpStream::connect(runtime).await.unwrap();
        stream.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    let mut held = TcpStream::connect(fleet.node(1).port(8080)).await.unwrap();
    held.write_all(b"whoami\n").await.unwrap();
    held.read_u8().await.unwrap();
    fleet.node(1).signal(Signal::SIGTERM);
    eventually("HAProxy has drained n2", SOON, async || {
        let state = runtime_command("show servers state web").await;
        let line = state.lines().find(|line| line.contains(" n2 ")).unwrap_or_default().to_owned();
        let admin: u32 = line.split(' ').nth(6).and_then(|bits| bits.parse().ok()).unwrap_or(0);
        if admin & 0x08 != 0 { Ok(()) } else { Err(state) }
    })
    .await;
    Load::tcp([frontend]).operations(300).run().await.assert_clean();
    drop(held);
}
