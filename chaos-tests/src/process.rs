//! A fleet of real processes on this machine, for one test.
//!
//! Every node has its own loopback address, so all nodes use the same ports. Every fleet has its own address block, so
//! tests can run in parallel. No process outlives the test, even if the test fails or is killed.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use flotilla_api::v1::{
    ClusterStatusReply, ClusterStatusRequest, SignInRequest, dashboard_client::DashboardClient,
    fleet_client::FleetClient,
};

use crate::poll::eventually;

mod address_block;
mod channel;
mod clock;
mod command;
mod node;
pub mod preload;

pub use address_block::AddressBlock;
pub use channel::admin_channel;
pub use clock::SkewedClock;
pub use command::{Cli, Output};
pub use node::{Node, NodeSettings};

/// Default timeout for a condition that should soon hold: long enough for an election on a machine that runs two fleets
/// and their traffic.
pub const SOON: Duration = Duration::from_secs(30);

pub struct TestFleet {
    program: PathBuf,
    block: AddressBlock,
    // Declared before `directory` so that it is dropped first: nodes write there until they exit.
    nodes: Vec<Node>,
    directory: tempfile::TempDir,
}

impl TestFleet {
    /// Starts the nodes `n1`, `n2`, … in the zones `z1`, `z2`, …, forms a cluster, and waits until all nodes know the
    /// leader. `program` is `env!("CARGO_BIN_EXE_flotilla-under-test")`.
    pub async fn start(program: &str, nodes: usize) -> Self {
        let mut fleet = Self::empty(program);
        for number in 1..=nodes {
            fleet.add(NodeSettings { zone: format!("z{number}"), ..NodeSettings::default() }).await;
        }
        fleet.init(0).await;
        for node in 1..nodes {
            fleet.join(node, 0).await;
        }
        fleet.wait_until_settled().await;
        fleet
    }

    /// Creates a fleet with no nodes.
    pub fn empty(program: &str) -> Self {
        Self {
            program: program.into(),
            block: AddressBlock::reserve(),
            nodes: Vec::new(),
            directory: tempfile::Builder::new().prefix("flotilla-test-").tempdir().unwrap(),
        }
    }

    /// Starts one more node, which belongs to no cluster, and returns its index.
    pub async fn add(&mut self, settings: NodeSettings) -> usize {
        let index = self.prepare(settings);
        self.nodes[index].start().await;
        index
    }

    /// Adds a node that is not started yet, and returns its index.
    pub fn prepare(&mut self, settings: NodeSettings) -> usize {
        let index = self.nodes.len();
        let name = format!("n{}", index + 1);
        let directory = self.directory.path().join(&name);
        self.nodes.push(Node::new(&self.program, &directory, &name, self.block.address(index), settings));
        index
    }

    pub async fn init(&self, node: usize) {
        self.cli_at(node, ["cluster", "init", "--name", "test"]).await.assert_exit(0);
    }

    /// Joins `node` to the cluster of `member`. Retries during an election, which a busy machine can cause at any time.
    pub async fn join(&self, node: usize, member: usize) {
        let member = self.nodes[member].cluster_address().to_string();
        eventually("the cluster has a leader to admit the node", SOON, async || {
            let output = self.cli_at(node, ["cluster", "join", &member]).await;
            if output.stderr.contains("no leader is known") { Err(output) } else { Ok(output) }
        })
        .await
        .assert_exit(0);
    }

    /// Waits until all running nodes are members, agree on the leader, and see the expected number of voters.
    pub async fn wait_until_settled(&self) {
        let running: Vec<_> = self.nodes.iter().filter(|node| node.is_running()).collect();
        // The number of voters is odd, and at most five.
        let voters = (running.len() - usize::from(running.len().is_multiple_of(2))).min(5);
        eventually("all nodes know the leader and each other", SOON, async || {
            let mut leaders = Vec::new();
            for node in &running {
                let status =
                    node.status().await.map_err(|err| format!("{}: {}", node.name(), err.message()))?;
                if status.nodes.len() < running.len() || (status.voters as usize) < voters {
                    return Err(format!("{} sees {} voters, {status:?}", node.name(), status.voters));
                }
                leaders.push(status.leader);
            }
            match leaders.iter().all(|&leader| leader != 0 && leader == leaders[0]) {
                true => Ok(()),
                false => Err(format!("leaders are {leaders:?}")),
            }
        })
        .await;
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    /// Returns an IP address in the test fleet's reserved address block that no node uses, for example for a node that
    /// changes its address.
    pub fn spare_address(&self, number: usize) -> Ipv4Addr {
        self.block.address(100 + number)
    }

    /// The addresses where clients reach `port` of an app, one for each running node.
    pub fn port(&self, port: u16) -> Vec<SocketAddr> {
        self.nodes.iter().filter(|node| node.is_running()).map(|node| node.port(port)).collect()
    }

    /// Returns the index of the Raft leader among the test's nodes, once the running nodes agree on it.
    pub async fn leader(&self) -> usize {
        eventually("the running nodes agree on a leader", SOON, async || {
            let mut names = Vec::new();
            for node in self.nodes.iter().filter(|node| node.is_running()) {
                names.push(node.status().await.map_err(|err| err.message().to_owned())?.leader_name);
            }
            let agreed = names.first().filter(|first| names.iter().all(|name| name == *first));
            let leader = agreed.and_then(|name| self.nodes.iter().position(|node| node.name() == name));
            leader.filter(|&index| self.nodes[index].is_running()).ok_or(format!("{names:?}"))
        })
        .await
    }

    /// Runs a `flotilla` CLI command with the addresses of all running nodes.
    pub async fn cli<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Output {
        let running: Vec<_> = (0..self.nodes.len()).filter(|&node| self.nodes[node].is_running()).collect();
        self.cli_with_program(&self.program, &running).run(arguments).await
    }

    /// Runs a `flotilla` CLI command against one node.
    pub async fn cli_at<'a>(&self, node: usize, arguments: impl IntoIterator<Item = &'a str>) -> Output {
        self.cli_with_program(&self.program, &[node]).run(arguments).await
    }

    /// Returns a test handle that runs the CLI binary `program`, such as one from another release, against the given
    /// nodes.
    pub fn cli_with_program(&self, program: &Path, nodes: &[usize]) -> Cli {
        let addresses: Vec<_> =
            nodes.iter().map(|&node| self.nodes[node].cluster_address().to_string()).collect();
        Cli {
            program: program.to_owned(),
            directory: self.directory.path().to_owned(),
            addresses: addresses.join(","),
        }
    }

    /// Writes an app spec to a file and returns its path, for the CLI's `-f` option.
    pub fn file(&self, name: &str, content: &str) -> String {
        let path = self.directory.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Runs `app apply` with a TOML spec and waits until the app serves.
    pub async fn apply(&self, spec: &str) -> Output {
        self.cli(["app", "apply", "-f", &self.file("apply.toml", spec)]).await
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for TestFleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                eprintln!("{}", node.log_tail());
            }
        }
    }
}

impl Node {
    /// The status of the cluster as this node itself sees it.
    pub async fn status(&self) -> Result<ClusterStatusReply, tonic::Status> {
        let mut client = self.client().await?;
        Ok(client.cluster_status(ClusterStatusRequest::default()).await?.into_inner())
    }

    /// Connects to the node's gRPC API, for calls that the CLI does not make.
    pub async fn client(&self) -> Result<FleetClient<tonic::transport::Channel>, tonic::Status> {
        Ok(FleetClient::new(admin_channel(self.cluster_address()).await?))
    }

    /// Returns an admin's token for this node's HTTP API.
    pub async fn api_token(&self) -> String {
        let mut client = DashboardClient::new(admin_channel(self.cluster_address()).await.unwrap());
        client.sign_in(SignInRequest {}).await.unwrap().into_inner().token
    }
}
