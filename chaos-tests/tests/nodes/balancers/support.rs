//! Shared code for the balancer tests: a child process that ends with the test, a fleet with an app, and status queries.

use std::{
    fs::File,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use flotilla_chaos_tests::{
    client::whoami,
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

use crate::PROGRAM;

/// A load balancer process whose output goes to a log file.
pub(crate) struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    pub(crate) fn start(command: &mut Command, directory: &Path) -> Self {
        let log = directory.join("balancer.log");
        let file = File::options().create(true).append(true).open(&log).unwrap();
        let spawned = command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file).spawn();
        Self { child: spawned.unwrap(), log }
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).unwrap())
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(self.pid(), signal).unwrap();
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.has_exited() {
            // SIGTERM makes the balancer stop its workers too.
            let _result = kill(self.pid(), Signal::SIGTERM);
            drop(self.child.wait());
        }
        if std::thread::panicking() {
            eprintln!("---- balancer log\n{}", std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Runs `balancer export` with `arguments`, which keeps `file` current and runs `command` after each change.
pub(crate) fn watch_export(fleet: &TestFleet, arguments: &[&str], file: &Path, command: &str) -> Process {
    let addresses: Vec<_> = fleet.nodes().iter().map(|node| node.cluster_address().to_string()).collect();
    let mut watch = Command::new(PROGRAM);
    watch
        .args(["balancer", "export"])
        .args(arguments)
        .args(["--watch", "--exec", command, "--file"])
        .arg(file);
    watch.env("FLOTILLA_ADDR", addresses.join(",")).env("FLOTILLA_UNDER_TEST", "1");
    Process::start(&mut watch, fleet.directory())
}

/// Starts three nodes that serve the test app `web` on port 8080.
pub(crate) async fn fleet_with_web() -> (TestFleet, origin::Echo) {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "8080", &[echo.address()], "")).await.assert_exit(0);
    (fleet, echo)
}

/// Returns an external load balancer's entry in the JSON output of `flotilla balancer list`, or null if there is none.
pub(crate) async fn status(fleet: &TestFleet, balancer: &str) -> Value {
    let listed = fleet.cli(["balancer", "list", "-o", "json"]).await.assert_exit(0).json();
    let found = listed["items"].as_array().unwrap().iter().find(|item| item["name"] == balancer).cloned();
    found.unwrap_or(Value::Null)
}

/// Waits until `balancer list` shows the given state for an external load balancer, and the given backend servers in
/// node order. Each server is written as a node name and its state, such as `n1 ready`.
pub(crate) async fn wait_for_balancer(
    fleet: &TestFleet,
    balancer: &str,
    state: &str,
    servers: &[&str],
) -> Value {
    eventually(&format!("{balancer} is {state} with {servers:?}"), SOON, async || {
        let status = status(fleet, balancer).await;
        let actual: Vec<String> =
            status["servers"].as_array().into_iter().flatten().map(format_server).collect();
        match status["state"] == state && actual == servers {
            true => Ok(status),
            false => Err(format!("{status:#}")),
        }
    })
    .await
}

fn format_server(server: &Value) -> String {
    format!("{} {}", server["node"].as_str().unwrap(), server["seen"].as_str().unwrap())
}

/// Waits until a connection through the test's external load balancer reaches the origin server.
pub(crate) async fn wait_until_forwarding(frontend: SocketAddr) {
    eventually("the balancer forwards", SOON, async || whoami(frontend).await.map(drop)).await;
}
