//! Runs the unmodified files of `deploy/load-balancer` in a network with the addresses that they use: the app spec, the
//! nodes, and a load balancer in its own namespace. The target must receive the client's address.
//!
//! Needs root and network namespaces.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::{
    network, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket},
    task::JoinSet,
};

use crate::PROGRAM;

const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 50);
const BALANCER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9)), 8080);

fn shipped_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/load-balancer").join(name)
}

/// A shell script that sets up the test network. Nodes, targets and clients share one network namespace; the load
/// balancer is in another, behind a veth pair.
const NETWORK: &str = "
    ip link set lo up
    mount -t tmpfs none /run
    ip netns add edge
    ip link add nodes type veth peer name uplink netns edge
    ip link set nodes up
    ip -n edge link set lo up
    ip -n edge link set uplink up
    ip -n edge address add 10.0.0.9/24 dev uplink
    for address in 10.0.0.50 10.0.0.11 10.0.0.12 10.0.0.13; do ip address add $address/24 dev nodes; done
    for address in 10.0.1.1 10.0.1.2; do ip address add $address/32 dev lo; done";

/// Starts targets that respond to each request with its `x-forwarded-for` header.
async fn serve_targets() -> JoinSet<()> {
    let mut targets = JoinSet::new();
    for address in ["10.0.1.1:3000", "10.0.1.2:3000"] {
        let listener = TcpListener::bind(address).await.unwrap();
        targets.spawn(async move {
            let mut sessions = JoinSet::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                sessions.spawn(async move {
                    let mut head = Vec::new();
                    while !head.ends_with(b"\r\n\r\n") {
                        match stream.read_buf(&mut head).await {
                            Ok(1..) => {}
                            // A TCP health check.
                            Ok(0) | Err(_) => return,
                        }
                    }
                    let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
                    let client = head.lines().find_map(|line| line.strip_prefix("x-forwarded-for: "));
                    let client = client.unwrap_or("nobody");
                    let response = format!(
                        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{client}",
                        client.len()
                    );
                    drop(stream.write_all(response.as_bytes()).await);
                });
            }
        });
    }
    targets
}

/// Sends a request through the load balancer from the address [`CLIENT`], and returns the client address that the
/// backend server saw.
async fn client_address_at_target() -> Result<String, String> {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((CLIENT, 0).into()).unwrap();
    let exchange = async {
        let mut stream = socket.connect(BALANCER).await?;
        stream.write_all(b"GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    let response = exchange.await.map_err(|err| err.to_string())?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        _ => Err(response),
    }
}

/// A process in the load balancer's network namespace. It is stopped on drop.
struct BalancerProcess(Child);

impl BalancerProcess {
    fn start(fleet: &TestFleet, program: &Path, arguments: &[&str]) -> Self {
        let log = fs::File::create(fleet.directory().join("balancer.log")).unwrap();
        let mut command = Command::new("ip");
        command.args(["netns", "exec", "edge"]).arg(program).args(arguments);
        Self(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }
}

impl Drop for BalancerProcess {
    fn drop(&mut self) {
        // On SIGTERM the load balancer also stops its workers.
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.0.id()).unwrap());
        let _gone = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        drop(self.0.wait());
    }
}

async fn start_fleet() -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 11..=13 {
        let zone = format!("z{number}");
        let node = fleet.prepare(NodeSettings { zone, ..NodeSettings::default() });
        fleet.node_mut(node).move_to(Ipv4Addr::new(10, 0, 0, number));
        fleet.node_mut(node).start().await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    fleet
}

#[tokio::test]
#[ignore = "long scenario"]
async fn the_target_receives_the_client_address_behind_each_shipped_balancer() {
    if !network::enter_namespace(NETWORK) {
        return;
    }
    let _targets = serve_targets().await;
    let fleet = start_fleet().await;
    fleet.cli(["app", "apply", "-f", shipped_file("web.toml").to_str().unwrap()]).await.assert_exit(0);
    fleet.cli(["balancer", "add", "envoy", "mesh", "--port", "7403"]).await.assert_exit(0);
    // The configurations from `balancer export` must work as well as the shipped ones.
    let export = async |format: &str, name: &str| {
        let file = fleet.directory().join(name).to_str().unwrap().to_owned();
        fleet.cli(["balancer", "export", format, "--app", "web", "--file", &file]).await.assert_exit(0);
        file
    };
    let with_module = |file: &str| {
        let text = fs::read_to_string(file).unwrap();
        fs::write(file, peers::nginx_stream_module() + &text).unwrap();
    };
    let exported = [
        export("haproxy", "exported.cfg").await,
        export("nginx", "exported.conf").await,
        export("envoy", "exported.json").await,
    ];
    with_module(&exported[1]);
    let [haproxy, nginx, envoy, xds] = ["haproxy.cfg", "nginx.conf", "envoy.yaml", "envoy-xds.yaml"]
        .map(|name| shipped_file(name).to_str().unwrap().to_owned());
    for (program, arguments) in [
        ("haproxy", ["-db", "-f", &haproxy]),
        ("haproxy", ["-db", "-f", &exported[0]]),
        ("nginx", ["-gdaemon off;", "-c", &nginx]),
        ("nginx", ["-gdaemon off;", "-c", &exported[1]]),
        ("envoy", ["--disable-hot-restart", "-c", &envoy]),
        ("envoy", ["--disable-hot-restart", "-c", &xds]),
        ("envoy", ["--disable-hot-restart", "-c", &exported[2]]),
    ] {
        let Some(program) = peers::program(program) else { continue };
        let _balancer = BalancerProcess::start(&fleet, &program, &arguments);
        eventually(&format!("{} forwards the client address", arguments[2]), SOON, async || {
            let log = || fs::read_to_string(fleet.directory().join("balancer.log")).unwrap();
            match client_address_at_target().await {
                Ok(client) if client == CLIENT.to_string() => Ok(()),
                other => Err(format!("{other:?}\n{}", log())),
            }
        })
        .await;
    }
}
