//! The test machine that runs one node: its namespace, its disk, and the node's process, started as `flotilla.service`
//! would start it.

use std::{fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use flotilla_chaos_tests::{client::get, poll::eventually, process::SOON};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{process::Child, time::timeout};

use super::{
    shell::{self, sh},
    site::{Site, WORK, binary},
};
use crate::{discovery::consul_agent::READ_TOKEN, production::targets::KUBECONFIG};

/// The Unix user id under which the test's nodes run.
const USER: u32 = 990;
/// How long a node may take to stop: `TimeoutStopSec` of its systemd unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The state that the test has put a node in, such as up or drained, which determines what the test's checks expect of
/// the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    NotAMember,
    Down,
    Up,
    Drained,
    /// The node runs on a disk that is full or read-only.
    BadDisk,
}

pub(super) struct Machine {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) state: State,
    /// The Flotilla release that is installed on this machine; [`binary`] returns its path.
    pub(super) release: &'static str,
    pub(super) log: PathBuf,
    process: Option<Child>,
}

impl Machine {
    pub(super) async fn create(site: &Site, number: u8, release: &'static str) -> Self {
        let (name, address) = (format!("n{number}"), Ipv4Addr::new(10, 0, 0, 10 + number));
        site.add_machine(&name, &format!("{address}/16")).await;
        let log = site.log(&name);
        let mut machine = Self { name, address, state: State::NotAMember, release, log, process: None };
        let (name, root, disk) = (&machine.name, machine.root(), machine.disk());
        // A drained node keeps a port open until all half-open connections have expired. One SYN-ACK retry makes that 4
        // s instead of 64 s.
        sh(&format!(
            "install -D -m 644 {WORK}/nodes/{name}.toml {root}/etc/node.toml
             echo {READ_TOKEN} | install -m 400 -o {USER} /dev/stdin {root}/etc/consul.token
             install -m 400 -o {USER} {KUBECONFIG} {root}/etc/kubeconfig
             install -m 644 {WORK}/secrets/backend-ca.pem {root}/etc
             mkdir {disk}
             mount -t tmpfs -o size=256m,uid={USER},gid={USER},mode=700 none {disk}
             ip netns exec {name} sh -c 'echo 1 > /proc/sys/net/ipv4/tcp_synack_retries'"
        ))
        .await;
        if release == "0.2" {
            // Version 0.2 does not support `[admin] certificate`, `[admin.oidc]`, `[kubernetes]`, `[consul]` and `io_uring`.
            let tables = "/^.(admin.oidc|kubernetes|consul).$/,/^$/d; /^io_uring/d";
            sh(&format!("sed -Ei '/^certificate = /d; {tables}' {root}/etc/node.toml")).await;
        }
        machine.install(release).await;
        machine
    }

    /// Returns the directory with a test machine's files. Its `etc` subdirectory appears to the node as
    /// `/etc/flotilla`.
    pub(super) fn root(&self) -> String {
        format!("/run/site/{}", self.name)
    }

    /// Returns the path of the test file system that a node sees as its data directory, `/var/lib/flotilla`.
    pub(super) fn disk(&self) -> String {
        format!("{}/disk", self.root())
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Installs a Flotilla release on the test machine by pointing the node's `flotilla` symlink at that release's
    /// binary.
    pub(super) async fn install(&mut self, release: &'static str) {
        self.release = release;
        sh(&format!("ln -sfn {} {}/flotilla", binary(release), self.root())).await;
    }

    /// Returns a shell script that runs `flotilla` on a test machine, as the Unix user that runs the node.
    pub(super) fn command(&self, arguments: &str) -> String {
        let (name, root, disk) = (&self.name, self.root(), self.disk());
        let user = shell::unprivileged(USER, "net_bind_service");
        // A bind mount of a read-only file system would stay read-only after the file system was repaired.
        format!(
            "exec ip netns exec {name} sh -ec '
                 mount --bind {root}/etc /etc/flotilla
                 mount --bind {disk} /var/lib/flotilla
                 mount -o remount,bind,rw /var/lib/flotilla
                 cd /; umask 077
                 exec {user} env -i HOME=/var/lib/flotilla {root}/flotilla {arguments}'"
        )
    }

    /// Starts the node, and waits until its admin port responds.
    pub(super) async fn start(&mut self) {
        assert!(self.process.is_none(), "{} is already running", self.name);
        self.process = Some(shell::spawn(&self.command("node run -f /etc/flotilla/node.toml"), &self.log));
        eventually(&format!("{} starts", self.name), SOON, async || {
            self.assert_alive();
            self.get("/livez").await
        })
        .await;
    }

    pub(super) fn assert_alive(&mut self) {
        let status = self.process.as_mut().and_then(|process| process.try_wait().unwrap());
        assert!(status.is_none(), "{} exited with {status:?}, see {}", self.name, self.log.display());
    }

    /// Sends SIGTERM to the main process, as systemd does, and waits for a clean exit.
    pub(super) async fn stop(&mut self) {
        let pid = self.process.as_ref().and_then(Child::id).expect("the node is running");
        kill(Pid::from_raw(pid.try_into().unwrap()), Signal::SIGTERM).unwrap();
        self.wait_for_exit().await;
    }

    pub(super) async fn wait_for_exit(&mut self) {
        let mut process = self.process.take().expect("the node is running");
        let status = timeout(STOP_TIMEOUT, process.wait()).await.expect("the node exits in time").unwrap();
        assert!(status.success(), "{} exited with {status}", self.name);
        self.state = State::Down;
    }

    /// Sends SIGKILL to all processes of the node: after an upgrade there is more than one.
    pub(super) async fn kill(&mut self) {
        self.signal_all(Signal::SIGKILL).await;
        self.process.take().expect("the node is running").wait().await.unwrap();
        eventually("the processes are gone", SOON, async || {
            let left = self.processes().await;
            left.is_empty().then_some(()).ok_or(format!("{left:?}"))
        })
        .await;
        self.state = State::Down;
    }

    pub(super) async fn signal_all(&self, signal: Signal) {
        for pid in self.processes().await {
            // It may have exited meanwhile.
            let _result = kill(pid, signal);
        }
    }

    /// Returns the executable paths of the test node's running processes. The original process is excluded if it
    /// remains only as a supervisor after a binary upgrade.
    pub(super) async fn running_binaries(&self) -> Vec<PathBuf> {
        let runs_node = |pid: &Pid| {
            let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            arguments.split(|byte| *byte == 0).any(|argument| argument == b"run")
        };
        let processes = self.processes().await.into_iter().filter(runs_node);
        processes.filter_map(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok()).collect()
    }

    /// Deletes everything on the node's data disk, as if the disk had been replaced.
    pub(super) async fn wipe(&self) {
        assert!(self.process.is_none(), "{} is running", self.name);
        sh(&format!("find {} -mindepth 1 -delete", self.disk())).await;
    }

    /// Sends a request to the admin port.
    pub(super) async fn get(&self, path: &str) -> Result<(http::StatusCode, String), String> {
        get((self.address, 7401).into(), path).await
    }

    async fn processes(&self) -> Vec<Pid> {
        let pids = sh(&format!("ip netns pids {}", self.name)).await;
        pids.lines().map(|pid| Pid::from_raw(pid.parse().unwrap())).collect()
    }
}
