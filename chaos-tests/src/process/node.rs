//! One node of a test fleet: its configuration file, process and log.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::net::TcpStream;

use super::{SOON, SkewedClock};
use crate::poll::eventually;

const CLUSTER_PORT: u16 = 7400;
const ADMIN_PORT: u16 = 7401;
/// Number of lines of a node's log that a failed test prints.
const LOG_LINES: usize = 80;

#[derive(Clone, Debug)]
pub struct NodeSettings {
    pub region: String,
    pub zone: String,
    /// The addresses through which the node joins a cluster: `[join] addresses` in its config file.
    pub join: Vec<SocketAddr>,
    /// The path of the join token: `[join] token_file` in the node's config file.
    pub token_file: Option<PathBuf>,
    /// The address on which the node serves app traffic: `[traffic] address` in its config file; `None` = the address
    /// of the node.
    pub traffic: Option<Ipv4Addr>,
    /// Network namespace that the node runs in; `None` = the test's namespace.
    pub namespace: Option<String>,
    /// Data directory of the test node; `None` = a subdirectory of the directory that the test creates for that node.
    pub data_dir: Option<PathBuf>,
    /// How long connections may drain: `[traffic] drain` in the node's config file.
    pub drain: String,
    /// `[traffic] balancer_delay`; `None` = the node's default.
    pub balancer_delay: Option<Duration>,
    /// Extra lines for the `[cluster]` section of the node's config file.
    pub extra_cluster_config: String,
    /// How long a node may be unreachable before it is considered lost: `[cluster] lost_after` in the node's config
    /// file.
    pub lost_after: String,
    /// The Raft heartbeat interval in milliseconds: `[raft] heartbeat` in the node's config file. The minimum election
    /// timeout is three heartbeats.
    pub heartbeat_ms: u32,
    /// Wall clock of the node; `None` = the system clock.
    pub clock: Option<SkewedClock>,
    /// Extra sections for the node's config file.
    pub extra_config: String,
    /// Extra lines for the `[admin]` section of the node's config file.
    pub extra_admin_config: String,
    pub log_level: String,
    pub log_format: &'static str,
    /// Environment variables of the node's process.
    pub environment: Vec<(String, String)>,
    /// The limit on the node's open files; `None` = that of the test.
    pub open_files: Option<u64>,
    /// The binary that the test node runs, such as another Flotilla version; `None` = the test cluster's default
    /// binary.
    pub program: Option<PathBuf>,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            region: "test".to_owned(),
            zone: "z1".to_owned(),
            join: Vec::new(),
            token_file: None,
            traffic: None,
            namespace: None,
            data_dir: None,
            drain: "5s".to_owned(),
            // Most tests have no load balancer.
            balancer_delay: Some(Duration::ZERO),
            extra_cluster_config: String::new(),
            lost_after: "1m".to_owned(),
            heartbeat_ms: 200,
            clock: None,
            extra_config: String::new(),
            extra_admin_config: String::new(),
            log_level: "info".to_owned(),
            log_format: "text",
            environment: Vec::new(),
            open_files: None,
            program: None,
        }
    }
}

pub struct Node {
    program: PathBuf,
    directory: PathBuf,
    name: String,
    address: Ipv4Addr,
    settings: NodeSettings,
    process: Option<Child>,
}

impl Node {
    pub(super) fn new(
        program: &Path,
        directory: &Path,
        name: &str,
        address: Ipv4Addr,
        settings: NodeSettings,
    ) -> Self {
        fs::create_dir_all(directory).unwrap();
        Self {
            program: program.to_owned(),
            directory: directory.to_owned(),
            name: name.to_owned(),
            address,
            settings,
            process: None,
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn cluster_address(&self) -> SocketAddr {
        (self.address, CLUSTER_PORT).into()
    }

    pub fn admin_address(&self) -> SocketAddr {
        (self.address, ADMIN_PORT).into()
    }

    /// Address where clients reach `port` of an app on this node.
    pub fn port(&self, port: u16) -> SocketAddr {
        (self.traffic_address(), port).into()
    }

    fn traffic_address(&self) -> Ipv4Addr {
        self.settings.traffic.unwrap_or(self.address)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.settings.data_dir.clone().unwrap_or_else(|| self.directory.join("data"))
    }

    pub fn settings_mut(&mut self) -> &mut NodeSettings {
        &mut self.settings
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the node is running").id()
    }

    /// Starts the test node's process, and waits until its cluster port accepts connections.
    pub async fn start(&mut self) {
        self.spawn();
        let address = self.cluster_address();
        eventually(&format!("{} listens on {address}", self.name), SOON, async || {
            if let Some(status) = self.process.as_mut().expect("just spawned").try_wait().unwrap() {
                panic!("{} exited during startup: {status}\n{}", self.name, self.log_tail());
            }
            TcpStream::connect(address).await.map(drop)
        })
        .await;
    }

    /// Starts a test node's process that is expected to exit by itself, and waits for it to exit.
    pub async fn start_and_fail(&mut self) -> ExitStatus {
        self.spawn();
        self.wait_for_exit().await
    }

    fn spawn(&mut self) {
        assert!(self.process.is_none(), "{} is already running", self.name);
        let file = self.directory.join("node.toml");
        fs::write(&file, self.config_toml()).unwrap();
        let log = OpenOptions::new().create(true).append(true).open(self.log_path()).unwrap();
        let program = self.settings.program.as_ref().unwrap_or(&self.program);
        // `ip netns exec` and `prlimit` exec the program, so the child's pid is the node's.
        let namespace =
            self.settings.namespace.iter().flat_map(|name| ["ip", "netns", "exec", name].map(OsString::from));
        let limit = self
            .settings
            .open_files
            .iter()
            .flat_map(|max| ["prlimit".into(), format!("--nofile={max}").into()]);
        let mut words = namespace.chain(limit).chain([program.into()]);
        let mut command = Command::new(words.next().expect("the program is the last word"));
        command.args(words);
        let clock = self.settings.clock.iter().flat_map(SkewedClock::environment);
        let child = command
            .envs(clock)
            .envs(flotilla_panics::child_environment())
            .args(["node", "run", "-f"])
            .arg(&file)
            .env("FLOTILLA_UNDER_TEST", "1")
            .envs(self.settings.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(File::try_clone(&log).unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.process = Some(child);
    }

    fn config_toml(&self) -> String {
        let Self {
            name,
            address,
            settings:
                NodeSettings {
                    region,
                    zone,
                    join,
                    drain,
                    lost_after,
                    log_level,
                    log_format,
                    extra_config,
                    extra_admin_config,
                    extra_cluster_config,
                    ..
                },
            ..
        } = self;
        let traffic = self.traffic_address();
        let join: Vec<_> = join.iter().map(SocketAddr::to_string).collect();
        let token = token_file_setting(&self.settings);
        let data_dir = self.data_dir();
        let delay =
            self.settings.balancer_delay.map(|delay| format!("balancer_delay = '{}ms'", delay.as_millis()));
        let delay = delay.unwrap_or_default();
        // The default is shorter than in production, so that elections are fast. An idle node's CPU time is
        // proportional to the rate of heartbeats, and a busy machine must not miss three of them.
        let heartbeat = self.settings.heartbeat_ms;
        format!(
            r#"
name = "{name}"
region = "{region}"
zone = "{zone}"
data_dir = {data_dir:?}
[cluster]
listen = "{address}:{CLUSTER_PORT}"
lost_after = "{lost_after}"
{extra_cluster_config}
[admin]
listen = "{address}:{ADMIN_PORT}"
{extra_admin_config}
[join]
addresses = {join:?}
{token}
[traffic]
address = "{traffic}"
drain = "{drain}"
{delay}
[raft]
heartbeat = "{heartbeat}ms"
election_min = "{}ms"
election_max = "{}ms"
[log]
level = "{log_level}"
format = "{log_format}"
{extra_config}
"#,
            3 * heartbeat,
            6 * heartbeat
        )
    }

    /// Whether the test node's process has exited by itself. If so, the node can be started again.
    pub fn has_exited(&mut self) -> bool {
        let exited = self.process.as_mut().is_some_and(|child| child.try_wait().unwrap().is_some());
        if exited {
            self.process = None;
        }
        exited
    }

    /// Kills the node's process with SIGKILL, to simulate a power failure.
    pub fn kill(&mut self) {
        let mut child = self.process.take().expect("the node is running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends a signal to the node's process without waiting for its effect.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid()).expect("a pid is an i32");
        kill(Pid::from_raw(pid), signal).unwrap();
    }

    /// Suspends the process with SIGSTOP until [`Node::resume`]. Its sockets stay open.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
    }

    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    /// Waits until the test node's process exits, by itself or because of an earlier signal.
    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        let child = self.process.as_mut().expect("the node is running");
        let status = eventually(&format!("{} exits", self.name), SOON, async || {
            child.try_wait().unwrap().ok_or("still running")
        })
        .await;
        self.process = None;
        status
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.wait_for_exit().await
    }

    /// Changes the IP address that the test node uses from its next start.
    pub fn move_to(&mut self, address: Ipv4Addr) {
        assert!(self.process.is_none(), "{} is still running", self.name);
        self.address = address;
    }

    /// Changes the node's name for its next start.
    pub fn rename(&mut self, name: &str) {
        assert!(self.process.is_none(), "{} is still running", self.name);
        name.clone_into(&mut self.name);
    }

    /// Deletes the data directory, as if the disk was replaced by an empty one.
    pub fn wipe(&mut self) {
        assert!(self.process.is_none(), "{} is still running", self.name);
        fs::remove_dir_all(self.data_dir()).unwrap();
    }

    /// Resident memory of the process, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("Linux reports VmRSS");
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().unwrap();
        kib * 1024
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Waits until the node's log contains `text`. Panics with the log if that takes longer than [`SOON`].
    pub async fn wait_for_log(&self, text: &str) {
        eventually(&format!("{} logs {text:?}", self.name), SOON, async || {
            let log = self.log();
            if log.contains(text) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_LINES)..];
        format!("---- the log of {} ends with\n{}", self.name, tail.join("\n"))
    }

    fn log_path(&self) -> PathBuf {
        self.directory.join("log")
    }
}

fn token_file_setting(settings: &NodeSettings) -> String {
    settings.token_file.as_ref().map(|path| format!("token_file = {path:?}")).unwrap_or_default()
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.process.take() {
            // Killing fails if the process has already exited.
            drop(child.kill());
            drop(child.wait());
        }
        // Only `flotilla-under-test` reports its panics by itself.
        flotilla_panics::check_output(&self.log());
    }
}
