//! The addresses and ports of the nodes of `flotilla dev`.
//!
//! On Linux all of 127.0.0.0/8 is local, so each node gets its own address, and an app has the same port on every node.
//! Where only 127.0.0.1 exists (macOS), the nodes share it, their cluster and admin ports are offset, and the cluster
//! assigns the ports of apps.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
};

use super::port_owner::port_owner;
use crate::exit::{Exit, Failure};

/// Offset between the port numbers of consecutive development cluster nodes when they share one IP address.
const PORT_OFFSET: u16 = 10;
/// Number of ports that each development cluster node reserves for apps when all nodes share one IP address.
const POOL_SIZE: u16 = 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) nodes: Vec<NodeLayout>,
    /// Whether every node of the development cluster has its own IP address. If not, all share 127.0.0.1.
    pub(super) has_distinct_addresses: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeLayout {
    pub(super) name: String,
    pub(super) cluster: SocketAddr,
    pub(super) admin: SocketAddr,
    /// The IP address on which apps listen on this `flotilla dev` node.
    pub(super) traffic: IpAddr,
    port_pool: (u16, u16),
}

pub(super) fn can_bind_distinct_addresses(nodes: u8) -> bool {
    (1..=nodes).all(|number| TcpListener::bind((loopback_address(number), 0)).is_ok())
}

impl Layout {
    pub(super) fn new(nodes: u8, api_port: u16, has_distinct_addresses: bool) -> Self {
        let node = |number: u8| {
            let index = u16::from(number - 1);
            let (ip, offset, port_pool) = if has_distinct_addresses {
                (loopback_address(number), 0, (20_000, 29_999))
            } else {
                let from = 20_000 + index * POOL_SIZE;
                (loopback_address(1), index * PORT_OFFSET, (from, from + POOL_SIZE - 1))
            };
            let at = |port| SocketAddr::new(ip, port);
            NodeLayout {
                name: format!("n{number}"),
                cluster: at(api_port + offset),
                admin: at(api_port + offset + 1),
                traffic: ip,
                port_pool,
            }
        };
        Self { nodes: (1..=nodes).map(node).collect(), has_distinct_addresses }
    }

    /// Returns the gRPC addresses of all nodes, in order.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.cluster.to_string()).collect()
    }

    /// Returns the URL of the dashboard on the first node.
    pub(super) fn dashboard_url(&self) -> String {
        format!("http://{}/", self.nodes[0].admin)
    }

    /// Returns the listen port of the demo app: `requested`, or 0 (any free port) if the nodes share an address.
    pub(super) fn demo_port(&self, requested: u16) -> u16 {
        if self.has_distinct_addresses { requested } else { 0 }
    }

    /// Checks that all ports that `flotilla dev` needs are free before it starts any node. The error names the process
    /// that holds a port, if known.
    pub(super) fn check_free(&self, demo_port: Option<u16>) -> Result<(), Failure> {
        for node in &self.nodes {
            for (address, help) in [
                (node.cluster, "stop it, or choose other ports with --api-port"),
                (node.admin, "stop it, or choose other ports with --api-port"),
            ] {
                check_free(address, help)?;
            }
            if let Some(port) = demo_port.map(|port| self.demo_port(port)).filter(|port| *port != 0) {
                check_free(
                    SocketAddr::new(node.traffic, port),
                    &format!(
                        "stop it, or choose another port for the demo app: `flotilla dev --port {}`",
                        port.checked_add(1).unwrap_or(8080)
                    ),
                )?;
            }
        }
        Ok(())
    }
}

impl NodeLayout {
    /// Returns the content of the node's `node.toml`.
    ///
    /// All nodes run on this machine, where a round trip takes microseconds, so the election timeouts are short. A
    /// failed leader is detected three times faster than with the defaults.
    pub(super) fn config_toml(&self, data_dir: &Path) -> String {
        format!(
            "name = \"{}\"\nregion = \"dev\"\nzone = \"dev-{}\"\ndata_dir = {:?}\n\n\
             [cluster]\nlisten = \"{}\"\n\n[admin]\nlisten = \"{}\"\n\n\
             [traffic]\naddress = \"{}\"\ndrain = \"2s\"\nbalancer_delay = \"0s\"\n\n[ports]\npool = \"{}-{}\"\n\n\
             [limits]\nworkers = 1\n\n\
             [raft]\nheartbeat = \"150ms\"\nelection_min = \"500ms\"\nelection_max = \"1s\"\n",
            self.name,
            self.name,
            data_dir.display().to_string(),
            self.cluster,
            self.admin,
            self.traffic,
            self.port_pool.0,
            self.port_pool.1,
        )
    }
}

fn loopback_address(number: u8) -> IpAddr {
    Ipv4Addr::new(127, 0, 0, number).into()
}

fn check_free(address: SocketAddr, help: &str) -> Result<(), Failure> {
    match TcpListener::bind(address) {
        Ok(_) => Ok(()),
        Err(err) if err.kind() == io::ErrorKind::AddrInUse => {
            let owner = match address {
                SocketAddr::V4(address) => port_owner(address),
                SocketAddr::V6(_) => None,
            };
            let owner = owner.map(|owner| format!(" by {owner}")).unwrap_or_default();
            Err(Failure::new(Exit::Failed, format!("{address} is in use{owner}")).code("E0500").help(help))
        }
        Err(err) => Err(Failure::new(Exit::Failed, format!("cannot listen on {address}: {err}")).help(help)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use flotilla_node::config::ConfigFile;

    use super::*;

    #[test]
    fn nodes_use_the_same_ports_only_with_distinct_addresses() {
        let many = Layout::new(3, 7400, true);
        assert_eq!(many.addresses(), ["127.0.0.1:7400", "127.0.0.2:7400", "127.0.0.3:7400"]);
        assert_eq!(many.demo_port(8080), 8080);
        let one = Layout::new(3, 7400, false);
        assert_eq!(one.addresses(), ["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"]);
        assert_eq!(one.demo_port(8080), 0);
        let sockets: HashSet<SocketAddr> =
            one.nodes.iter().flat_map(|node| [node.cluster, node.admin]).collect();
        assert_eq!(sockets.len(), 6);
        assert!(one.nodes.is_sorted_by(|a, b| a.port_pool.1 < b.port_pool.0));
    }

    #[test]
    fn the_generated_node_config_is_valid() {
        let layout = Layout::new(9, 7400, true);
        for node in &layout.nodes {
            let file: ConfigFile =
                toml::from_str(&node.config_toml(Path::new("/tmp/with \"quotes\""))).unwrap();
            let config = file.resolve().unwrap();
            assert_eq!(config.name, node.name);
            assert_eq!(config.cluster_listen, node.cluster);
            assert_eq!(config.data_dir, Path::new("/tmp/with \"quotes\""));
        }
    }

    #[test]
    fn a_port_in_use_is_reported_with_its_owner() {
        let taken = TcpListener::bind((loopback_address(1), 0)).unwrap();
        let address = taken.local_addr().unwrap();
        let failure = check_free(address, "stop it").unwrap_err();
        assert!(failure.message.starts_with(&format!("{address} is in use")), "{failure}");
        assert_eq!(failure.code.as_deref(), Some("E0500"));
        if cfg!(target_os = "linux") {
            assert!(failure.message.contains(&format!("pid {}", std::process::id())), "{failure}");
        }
    }
}
