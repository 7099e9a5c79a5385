//! Nodes behind an ECMP router: Linux with a resilient next-hop group, in network namespaces. All nodes share one
//! traffic address, and the fleet updates no balancer. Before a drain, the operator lowers the node's weight on the
//! router, which reassigns each hash bucket once it is idle.
//!
//! Needs root, and a kernel with `CONFIG_NET_NS` and resilient groups (5.13).

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::{self, Command},
};

use flotilla_chaos_tests::{
    client::{get, whoami},
    load::Load,
    origin, peers,
    poll::eventually,
    process::{NodeSettings, SOON, TestFleet},
    spec,
};

use crate::PROGRAM;

const NODES: usize = 3;
/// The number of ECMP hash buckets in the test router.
///
/// The router reassigns a bucket only when it is idle, so there must be enough buckets for each to be idle for a second
/// now and then under load. There must also be few enough that a next hop with `MIN_WEIGHT` gets no bucket while
/// another has `FULL_WEIGHT`.
const BUCKETS: u32 = 256;
const FULL_WEIGHT: u32 = 250;
const MIN_WEIGHT: u32 = 1;
const PORT: u16 = 9000;

/// The ECMP test network: a router in front of three nodes, each in its own network namespace. The client runs in the
/// test's own namespace. Addresses are from 198.18.0.0/15, which is reserved for benchmarks (RFC 2544).
struct Network {
    ip: PathBuf,
    /// The third octet of all IPv4 addresses in the test network, derived from the process id so that concurrent test
    /// processes do not conflict.
    subnet: u8,
}

impl Network {
    /// Creates the test's network namespaces and ECMP router, or prints the reason and returns `None` if the host does
    /// not support them.
    fn build() -> Option<Self> {
        let ip = peers::program("ip")?;
        let subnet = u8::try_from(process::id() % 256).expect("below 256");
        let network = Self { ip, subnet };
        match network.try_build() {
            Ok(()) => Some(network),
            Err(error) => {
                flotilla_panics::skip(&format!(
                    "needs network namespaces and resilient next-hop groups: {error}"
                ));
                None
            }
        }
    }

    fn try_build(&self) -> Result<(), String> {
        let router = self.router();
        self.run(&format!("netns add {router}"))?;
        let client_link = self.client_link();
        let (client_ip, router_ip) = (self.address(0, 1), self.address(0, 2));
        self.run(&format!("link add {client_link} type veth peer name front netns {router}"))?;
        self.run(&format!("addr add {client_ip}/30 dev {client_link}"))?;
        self.run(&format!("link set {client_link} up"))?;
        self.run(&format!("-n {router} addr add {router_ip}/30 dev front"))?;
        self.run(&format!("-n {router} link set front up"))?;
        self.run(&format!("-n {router} link set lo up"))?;
        for setting in [
            "ip_forward=1",
            "fib_multipath_hash_policy=1",
            "conf.all.rp_filter=0",
            "conf.default.rp_filter=0",
        ] {
            let (name, value) = setting.split_once('=').unwrap();
            let path = format!("/proc/sys/net/ipv4/{}", name.replace('.', "/"));
            self.run(&format!("netns exec {router} sh -c \"echo {value} > {path}\""))?;
        }
        for node in 0..NODES {
            let (namespace, link) = (self.node(node), format!("node{node}"));
            let (gateway, address) = (self.address(node + 1, 1), self.address(node + 1, 2));
            self.run(&format!("netns add {namespace}"))?;
            self.run(&format!("-n {router} link add {link} type veth peer name uplink netns {namespace}"))?;
            self.run(&format!("-n {router} addr add {gateway}/30 dev {link}"))?;
            self.run(&format!("-n {router} link set {link} up"))?;
            self.run(&format!("-n {namespace} link set lo up"))?;
            self.run(&format!("-n {namespace} addr add {address}/30 dev uplink"))?;
            self.run(&format!("-n {namespace} link set uplink up"))?;
            self.run(&format!("-n {namespace} addr add {}/32 dev lo", self.virtual_ip()))?;
            self.run(&format!("-n {namespace} route add default via {gateway}"))?;
            self.run(&format!("-n {router} nexthop add id {} via {address} dev {link}", node + 1))?;
        }
        self.set_weights("add", &[FULL_WEIGHT; NODES])?;
        self.run(&format!("-n {router} route add {}/32 nhid 10", self.virtual_ip()))?;
        self.run(&format!("route add 198.18.{}.0/24 via {router_ip} dev {client_link}", self.subnet))
    }

    /// Adds or replaces the router's ECMP next-hop group, which distributes new connections across the nodes by these
    /// weights.
    fn set_weights(&self, action: &str, weights: &[u32]) -> Result<(), String> {
        let members = weights.iter().enumerate().map(|(node, weight)| format!("{},{weight}", node + 1));
        let members = members.collect::<Vec<_>>().join("/");
        self.run(&format!(
            "-n {} nexthop {action} id 10 group {members} type resilient buckets {BUCKETS} idle_timer 1",
            self.router()
        ))
    }

    /// Runs the Linux `ip` command with these arguments, through `sh -c` so that quotes work.
    fn run(&self, args: &str) -> Result<(), String> {
        let command = format!("{} {args}", self.ip.display());
        let output = Command::new("sh").args(["-c", &command]).output().map_err(|err| err.to_string())?;
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if output.status.success() { Ok(()) } else { Err(format!("ip {args}: {stderr}")) }
    }

    fn router(&self) -> String {
        format!("flotilla-{}-router", process::id())
    }

    fn node(&self, node: usize) -> String {
        format!("flotilla-{}-n{}", process::id(), node + 1)
    }

    /// The name of the network interface that links the test client to the ECMP router. Interface names are limited to
    /// 15 bytes.
    fn client_link(&self) -> String {
        format!("flt{}", process::id())
    }

    /// Returns the IP address of one end of a link in the test network. Each link has its own /30 subnet.
    fn address(&self, link: usize, end: u8) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, self.subnet, u8::try_from(link * 4).unwrap() + end)
    }

    /// The virtual IP on which all nodes accept traffic.
    fn virtual_ip(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, self.subnet, 100)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Deleting the namespaces also deletes their links, and with them the route.
        for node in 0..NODES {
            drop(self.run(&format!("netns del {}", self.node(node))));
        }
        drop(self.run(&format!("netns del {}", self.router())));
    }
}

async fn start_fleet(network: &Network) -> TestFleet {
    let mut fleet = TestFleet::empty(PROGRAM);
    for number in 0..NODES {
        let node = fleet.prepare(NodeSettings {
            zone: format!("z{number}"),
            traffic: Some(network.virtual_ip()),
            namespace: Some(network.node(number)),
            ..NodeSettings::default()
        });
        fleet.node_mut(node).move_to(network.address(number + 1, 2));
        fleet.node_mut(node).start().await;
    }
    // The test connects from outside the nodes' namespaces without credentials, so mTLS is off.
    fleet.cli_at(0, ["cluster", "init", "--name", "test", "--insecure"]).await.assert_exit(0);
    for node in 1..NODES {
        fleet.join(node, 0).await;
    }
    fleet.wait_until_settled().await;
    fleet
}

/// Returns the number of connections that the node has accepted so far.
async fn accepted_connections(fleet: &TestFleet, node: usize) -> u64 {
    let (_, text) = get(fleet.node(node).admin_address(), "/metrics").await.unwrap();
    let of_app = |line: &&str| line.starts_with("flotilla_connections_opened_total{");
    let values = text.lines().filter(of_app).filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok());
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a counter")]
    let sum = values.sum::<f64>() as u64;
    sum
}

#[tokio::test]
#[ignore = "long scenario"]
async fn a_node_behind_an_ecmp_router_is_drained_without_client_errors() {
    let Some(network) = Network::build() else { return };
    let fleet = start_fleet(&network).await;
    let echo = origin::Echo::start_at("echo", (network.address(0, 1), 0).into()).unwrap();
    fleet.apply(&spec::app("web", &PORT.to_string(), &[echo.address()], "")).await.assert_exit(0);
    let address = SocketAddr::from((network.virtual_ip(), PORT));
    eventually("the router forwards", SOON, async || whoami(address).await.map(drop)).await;

    let load = Load::tcp([address]).per_second(200).start();
    eventually("all nodes accept connections", SOON, async || {
        let mut counts = Vec::new();
        for node in 0..NODES {
            counts.push(accepted_connections(&fleet, node).await);
        }
        if counts.iter().all(|count| *count >= 50) { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;

    network.set_weights("replace", &[FULL_WEIGHT, MIN_WEIGHT, FULL_WEIGHT]).unwrap();
    let drain_command = ["node", "drain", "n2", "--deadline", "90s", "--quiet-for", "3s"];
    fleet.cli(drain_command).await.assert_exit(0);
    let after_drain = accepted_connections(&fleet, 1).await;
    let before = load.finished();
    eventually("the load continues", SOON, async || {
        (load.finished() - before >= 400).then_some(()).ok_or("too few connections")
    })
    .await;
    assert_eq!(
        accepted_connections(&fleet, 1).await,
        after_drain,
        "the drained node still receives connections"
    );

    let report = load.stop().await;
    eprintln!("{report}");
    report.assert_clean();
}
