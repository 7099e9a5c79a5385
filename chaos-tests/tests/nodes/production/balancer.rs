//! The external load balancer's machine in the test deployment. It uses the configuration that ships with the project:
//! HAProxy for TCP, nftables for UDP.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use flotilla_chaos_tests::{poll::eventually, process::SOON};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Child,
};

use super::{
    clients::Transport,
    shell::{self, sh},
    site::{Site, WORK},
};

pub(super) const PUBLIC: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
pub(super) const PRIVATE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 9);
/// The source address of the UDP flows that the test's external load balancer forwards to the nodes.
pub(super) const UDP_SOURCE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 10);

const USER: u32 = 991;

/// An nftables ruleset that records which node receives each UDP flow, as HAProxy's log does for TCP. It changes no
/// packet.
const FLOW_LOG: &str = "
    table ip test {
        map flows { type inet_service : ipv4_addr; flags dynamic, timeout; timeout 10m; }
        chain forward {
            type filter hook forward priority 10;
            ct state new meta l4proto udp update @flows { udp sport : ip daddr }
        }
    }";

pub(super) struct Balancer {
    log: PathBuf,
    _processes: [Child; 2],
}

impl Balancer {
    pub(super) async fn start(site: &Site) -> Self {
        site.add_machine("lb", &format!("{PRIVATE}/16 {UDP_SOURCE}/16 {PUBLIC}/24")).await;
        // Small socket buffers pass backpressure from slow clients on to the nodes, as larger downloads would.
        sh(&format!(
            "ip netns exec lb sh -ec '
                 echo 1 > /proc/sys/net/ipv4/ip_forward
                 echo 4096 32768 32768 | tee /proc/sys/net/ipv4/tcp_rmem > /proc/sys/net/ipv4/tcp_wmem
                 nft -f {WORK}/balancer/nftables.conf
                 echo \"{FLOW_LOG}\" | nft -f -'"
        ))
        .await;
        let start = |capability: &str, command: &str, log: &str| {
            let user = shell::unprivileged(USER, capability);
            shell::spawn(
                &format!("cd {WORK}/balancer; exec ip netns exec lb {user} {command}"),
                &site.log(log),
            )
        };
        let haproxy = start("net_bind_service", "haproxy -db -f haproxy.cfg", "haproxy");
        eventually("HAProxy starts", SOON, async || TcpStream::connect((PRIVATE, 9999)).await).await;
        let udp_sync = start("net_admin", "./udp-sync", "udp-sync");
        Self { log: site.log("haproxy"), _processes: [haproxy, udp_sync] }
    }

    /// Runs a command of HAProxy's runtime API.
    pub(super) async fn command(&self, command: &str) -> String {
        let mut stream = TcpStream::connect((PRIVATE, 9999)).await.unwrap();
        stream.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Returns the nodes to which HAProxy sends new connections, for each backend.
    pub(super) async fn tcp_nodes(&self) -> BTreeMap<String, BTreeSet<IpAddr>> {
        let statistics = self.command("show stat -1 4 -1").await;
        let mut rows = statistics.lines().map(|line| line.split(',').collect::<Vec<_>>());
        let header = rows.next().unwrap();
        let [status, address] =
            ["status", "addr"].map(|name| header.iter().position(|column| *column == name).unwrap());
        let mut backends: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        for row in rows.filter(|row| row.len() > address) {
            let nodes = backends.entry(row[0].to_owned()).or_default();
            if row[status].starts_with("UP") {
                nodes.insert(row[address].split(':').next().unwrap().parse().unwrap());
            }
        }
        backends
    }

    /// Returns the nodes to which the load balancer sends new UDP flows for a port.
    pub(super) async fn udp_nodes(&self, port: u16) -> BTreeSet<IpAddr> {
        let rules = sh("ip netns exec lb nft list chain ip flotilla udp_nodes").await;
        let rule = rules.lines().find(|rule| rule.contains(&format!("dport {port} "))).unwrap_or_default();
        rule.split([' ', ',']).filter_map(|word| word.parse().ok()).collect()
    }

    /// Returns the node that received the latest TCP connection or UDP flow from a client's source port, and the load
    /// balancer's record of that connection or flow.
    pub(super) async fn node_of(&self, transport: Transport, port: u16) -> (Option<IpAddr>, String) {
        match transport {
            Transport::Tcp => {
                let log = fs::read_to_string(&self.log).unwrap();
                let client = format!(":{port}");
                let is_match =
                    |line: &&str| line.split(' ').next().is_some_and(|source| source.ends_with(&client));
                let line = log.lines().rfind(is_match).unwrap_or("not in HAProxy's log");
                let node = line.split(' ').nth(2).and_then(|server| server.split(':').next()?.parse().ok());
                (node, line.to_owned())
            }
            Transport::Udp => {
                let script = format!("ip netns exec lb nft get element ip test flows '{{ {port} }}' || true");
                let node = sh(&script).await.split_whitespace().find_map(|word| word.parse().ok());
                (node, format!("UDP flow from port {port} to {node:?}"))
            }
        }
    }
}
