//! Tests UDP traffic through a fleet: `dnsperf` queries real DNS servers during app changes and node upgrades.

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use flotilla_chaos_tests::{
    peers,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::PROGRAM;

const PORT: u16 = 5300;
/// A DNS query for the address of `a.test`, in wire format.
const QUERY: &[u8] = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01a\x04test\x00\x00\x01\x00\x01";

/// A dnsmasq that resolves every name under `test`.
struct DnsServer {
    process: Child,
    address: SocketAddr,
}

impl DnsServer {
    fn start(dnsmasq: &Path) -> Self {
        let free = loop {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            if let Ok(listener) = TcpListener::bind(socket.local_addr().unwrap()) {
                break listener.local_addr().unwrap();
            }
        };
        let process = Command::new(dnsmasq)
            .args([
                "--keep-in-foreground",
                "--conf-file=/dev/null",
                "--no-resolv",
                "--no-hosts",
                "--pid-file",
            ])
            .args(["--user=root", "--bind-interfaces", "--listen-address=127.0.0.1"])
            .args([&format!("--port={}", free.port()), "--address=/test/192.0.2.1"])
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { process, address: free }
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// Repeats a DNS query until the expected response arrives.
async fn wait_for_dns_response(address: SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    eventually(&format!("{address} responds"), SOON, async || {
        socket.send_to(QUERY, address).map_err(|err| err.to_string())?;
        let mut response = [0; 512];
        let length = socket.recv(&mut response).map_err(|err| err.to_string())?;
        if response[..length].ends_with(&[192, 0, 2, 1]) {
            Ok(())
        } else {
            Err(format!("{:?}", &response[..length]))
        }
    })
    .await;
}

/// Starts `dnsperf`, which sends DNS queries until `stop_dnsperf` is called. The rate is low enough for every socket
/// buffer to hold one second of queries, so that none is lost on a busy machine.
fn start_dnsperf(dnsperf: &Path, names: &str, address: SocketAddr) -> Child {
    Command::new(dnsperf)
        .args(["-s", &address.ip().to_string(), "-p", &address.port().to_string(), "-d", names])
        .args(["-c", "20", "-Q", "100", "-l", "600"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Stops `dnsperf`, and returns the numbers of completed and lost queries.
fn stop_dnsperf(dnsperf: Child) -> (u64, u64) {
    kill(Pid::from_raw(dnsperf.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    let output = String::from_utf8(dnsperf.wait_with_output().unwrap().stdout).unwrap();
    let number = |what: &str| -> u64 {
        let line = output.lines().find_map(|line| line.trim().strip_prefix(what));
        line.unwrap_or_else(|| panic!("{what} {output}")).split_whitespace().next().unwrap().parse().unwrap()
    };
    (number("Queries completed:"), number("Queries lost:"))
}

fn dns(servers: &[&DnsServer], extra: &str) -> String {
    let targets: Vec<_> = servers.iter().map(|server| server.address).collect();
    let listen = format!("{{ port = {PORT}, protocol = \"udp\", responses = 1 }}");
    spec::app("dns", &listen, &targets, extra)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_query_is_lost_while_an_app_changes_and_a_node_is_upgraded() {
    let programs = [peers::program("dnsmasq"), peers::program("dnsperf")];
    let [Some(dnsmasq), Some(dnsperf)] = programs else { return };
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let (one, other) = (DnsServer::start(&dnsmasq), DnsServer::start(&dnsmasq));
    fleet.apply(&dns(&[&one], "")).await.assert_exit(0);
    // Another app uses the same port number over TCP.
    let tcp = format!("[[app]]\nname = \"tcp\"\nlisten = [{PORT}]\ntargets = [\"{}\"]\n", one.address);
    fleet.apply(&tcp).await.assert_exit(0);
    fleet.cli(["app", "ports"]).await.assert_exit(0).assert_contains("udp");
    for address in fleet.port(PORT) {
        wait_for_dns_response(address).await;
    }
    let names = fleet.file("names", "a.test A\nb.test A\nc.test A\n");
    let clients: Vec<Child> =
        fleet.port(PORT).into_iter().map(|address| start_dnsperf(&dnsperf, &names, address)).collect();
    for round in 0..4 {
        let servers = if round % 2 == 0 { [&other] } else { [&one] };
        fleet.apply(&dns(&servers, &format!("description = \"{round}\""))).await.assert_exit(0);
        if round < 2 {
            let file = fleet.directory().join(fleet.node(round).name()).join("node.toml");
            let upgrade = ["node", "upgrade", "-f", file.to_str().unwrap()];
            fleet.cli_at(round, upgrade).await.assert_exit(0).assert_contains("runs 0.");
        }
    }
    for dnsperf in clients {
        let (completed, lost) = stop_dnsperf(dnsperf);
        assert!(completed > 100 && lost == 0, "{completed} completed, {lost} lost");
    }
}
