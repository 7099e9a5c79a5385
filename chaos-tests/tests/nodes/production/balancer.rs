//! The two load balancers of the test deployment, with the configuration that ships with the project: HAProxy for TCP,
//! nftables for UDP, and keepalived for the addresses that they share.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
};

use flotilla_chaos_tests::{poll::eventually, process::SOON};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::process::Child;

use super::{
    clients::Transport,
    shell::{self, sh, try_sh},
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

pub(super) struct Balancers {
    pub(super) machines: [Balancer; 2],
}

pub(super) struct Balancer {
    name: &'static str,
    /// Both machines write to the same file.
    log: PathBuf,
    haproxy: Child,
    _helpers: [Child; 2],
}

impl Balancer {
    async fn start(site: &Site, name: &'static str, address: &str) -> Self {
        site.add_machine(name, address).await;
        // Small socket buffers pass backpressure from slow clients on to the nodes, as larger downloads would.
        sh(&format!(
            "ip netns exec {name} sh -ec '
                 sysctl -p {WORK}/balancer/sysctl.conf
                 echo 4096 32768 32768 | tee /proc/sys/net/ipv4/tcp_rmem > /proc/sys/net/ipv4/tcp_wmem
                 nft -f {WORK}/balancer/nftables.conf
                 echo \"{FLOW_LOG}\" | nft -f -'"
        ))
        .await;
        // HAProxy clears `O_APPEND`, so two of them would overwrite each other's lines in one file.
        let log = site.log(&format!("haproxy-{name}"));
        let udp_sync = format!("{} {WORK}/balancer/udp-sync", shell::unprivileged(USER, "net_admin"));
        let keepalived = format!(
            "keepalived -nlP -f {WORK}/balancer/keepalived.conf -p /run/{name}.pid -r /run/{name}-vrrp.pid"
        );
        let helpers = [udp_sync, keepalived]
            .map(|command| shell::spawn(&format!("exec ip netns exec {name} {command}"), &site.log(name)));
        Self { name, haproxy: spawn_haproxy(name, &log), log, _helpers: helpers }
    }

    /// Runs a command of HAProxy's runtime API.
    async fn command(&self, command: &str) -> Result<String, String> {
        try_sh(&format!("echo {command} | ip netns exec {} socat - tcp:127.0.0.1:9999", self.name)).await
    }

    async fn worker(&self) -> Result<String, String> {
        let info = self.command("show info").await?;
        info.lines().find(|line| line.starts_with("Pid:")).map(str::to_owned).ok_or(info)
    }

    pub(super) async fn reload(&self) {
        let before = self.worker().await.unwrap();
        let master = Pid::from_raw(self.haproxy.id().unwrap().try_into().unwrap());
        kill(master, Signal::SIGUSR2).unwrap();
        eventually("HAProxy has a new worker", SOON, async || {
            self.worker().await.and_then(|worker| if worker == before { Err(worker) } else { Ok(()) })
        })
        .await;
    }

    /// Kills HAProxy's master, with which its workers end.
    pub(super) async fn kill(&mut self) {
        self.haproxy.kill().await.unwrap();
    }

    pub(super) fn restart(&mut self) {
        self.haproxy = spawn_haproxy(self.name, &self.log);
    }

    /// Returns the nodes that are up in each backend that HAProxy checks.
    pub(super) async fn backends(&self) -> Result<BTreeMap<String, BTreeSet<IpAddr>>, String> {
        let mut backends: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        for line in self.command("show servers state").await?.lines() {
            if let [_, backend, _, _, address, state, ..] = line.split(' ').collect::<Vec<_>>()[..]
                && (backend.starts_with("tcp_") || backend.starts_with("udp_"))
            {
                let nodes = backends.entry(backend.to_owned()).or_default();
                nodes.extend((state == "2").then(|| address.parse::<IpAddr>().unwrap()));
            }
        }
        Ok(backends)
    }

    /// Returns the nodes to which the load balancer sends new UDP flows for a port.
    pub(super) async fn udp_nodes(&self, port: u16) -> BTreeSet<IpAddr> {
        let rules = sh(&format!("ip netns exec {} nft list chain ip flotilla udp_nodes", self.name)).await;
        let rule = rules.lines().find(|rule| rule.contains(&format!("dport {port} "))).unwrap_or_default();
        rule.split([' ', ',']).filter_map(|word| word.parse().ok()).collect()
    }

    async fn has_addresses(&self) -> bool {
        sh(&format!("ip -n {} address", self.name)).await.contains(&PUBLIC.to_string())
    }
}

fn spawn_haproxy(machine: &str, log: &Path) -> Child {
    let user = shell::unprivileged(USER, "net_bind_service");
    // HAProxy drops a log line if another thread is writing one for too long, and the log attributes failures to nodes.
    let one_thread = format!("{WORK}/balancer/one-thread.cfg");
    if !Path::new(&one_thread).exists() {
        fs::write(&one_thread, "global\n    nbthread 1\n").unwrap();
    }
    let haproxy = format!("haproxy -W -db -f {WORK}/balancer/haproxy.cfg -f {one_thread}");
    shell::spawn(&format!("exec ip netns exec {machine} {user} {haproxy}"), log)
}

impl Balancers {
    pub(super) async fn start(site: &Site) -> Self {
        let (first, second) = tokio::join!(
            Balancer::start(site, "lb1", "10.0.0.4/16"),
            Balancer::start(site, "lb2", "10.0.0.5/16")
        );
        let balancers = Self { machines: [first, second] };
        balancers.active().await;
        balancers
    }

    /// Waits until exactly one machine has the shared addresses, and returns its index.
    pub(super) async fn active(&self) -> usize {
        eventually("one balancer has the addresses", SOON, async || {
            match (self.machines[0].has_addresses().await, self.machines[1].has_addresses().await) {
                (true, false) => Ok(0),
                (false, true) => Ok(1),
                (both, _) => Err(if both { "both have" } else { "neither has" }),
            }
        })
        .await
    }

    /// Returns the node that received the latest TCP connection or UDP flow from a client's source port, and the load
    /// balancer's record of that connection or flow.
    pub(super) async fn node_of(&self, transport: Transport, port: u16) -> (Option<IpAddr>, String) {
        match transport {
            Transport::Tcp => {
                let log = self
                    .machines
                    .each_ref()
                    .map(|machine| fs::read_to_string(&machine.log).unwrap())
                    .join("\n");
                let client = format!(":{port}");
                let is_match =
                    |line: &&str| line.split(' ').next().is_some_and(|source| source.ends_with(&client));
                let line = log.lines().rfind(is_match).unwrap_or("not in HAProxy's log");
                let node = line.split(' ').nth(2).and_then(|server| server.split(':').next()?.parse().ok());
                (node, line.to_owned())
            }
            Transport::Udp => {
                let name = self.machines[self.active().await].name;
                let script =
                    format!("ip netns exec {name} nft get element ip test flows '{{ {port} }}' || true");
                let node = sh(&script).await.split_whitespace().find_map(|word| word.parse().ok());
                (node, format!("UDP flow from port {port} to {node:?}"))
            }
        }
    }
}
