//! Tests service discovery against a real Kubernetes API server, Consul agent and Docker engine. Podman is tested in the
//! `sources` module.

pub(crate) mod api_server;
mod consul;
pub(crate) mod consul_agent;
mod docker;
mod kubernetes;
mod manifest;

use std::{
    collections::BTreeSet,
    fs::File,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
};

use flotilla_chaos_tests::{
    client::get,
    origin,
    poll::eventually,
    process::{SOON, TestFleet},
    spec,
};
use serde_json::Value;
use tokio::process::Child;

/// Sets up a test's network namespace. Targets are in 10.0.1.0/24, because Kubernetes rejects loopback endpoints.
const NETWORK: &str = "ip link set lo up; ip route add local 10.0.1.0/24 dev lo; mount -t tmpfs none /run";
/// The port on which the discovered targets listen.
const TARGET_PORT: u16 = 3000;

/// Starts a test HTTP backend at 10.0.1.`number`, which responds with that number.
fn start_target(number: u8) -> origin::Http {
    origin::Http::start_at(&number.to_string(), ([10, 0, 1, number], TARGET_PORT).into()).unwrap()
}

/// Returns the spec of an HTTP app with one target and no retries, so that every failed attempt is a failed request.
fn app(name: &str, port: u16, target: &str, more: &str) -> String {
    spec::app(name, &format!("\"http:{port}\""), &[target], &format!("retry = {{ attempts = 1 }}\n{more}"))
}

/// Waits until requests to `address` are served by exactly the expected test backends, each of which responds with its
/// own number.
async fn wait_for_targets(address: SocketAddr, expected: &[u8]) {
    let expected: BTreeSet<String> = expected.iter().map(u8::to_string).collect();
    eventually(&format!("exactly {expected:?} respond at {address}"), SOON, async || {
        let mut responses = BTreeSet::new();
        for _ in 0..30 {
            responses.insert(get(address, "/").await?.1.trim().to_owned());
        }
        if responses == expected { Ok(()) } else { Err(format!("{responses:?}")) }
    })
    .await;
}

/// Waits until the status of the first target of an app, as JSON, contains `text`.
async fn wait_for_status(fleet: &TestFleet, app: &str, text: &str) {
    eventually(&format!("the target of {app} has {text}"), SOON, async || {
        let output = fleet.cli(["app", "describe", app, "-o", "json"]).await;
        let description = serde_json::from_str::<Value>(&output.stdout).unwrap_or_default();
        let status = description["nodes"][0]["targets"][0].to_string();
        if status.contains(text) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Waits until the first test node's metrics report `count` upstream targets as stale because the discovery source
/// `source` is unavailable.
async fn wait_for_stale_targets(fleet: &TestFleet, source: &str, count: u32) {
    let line = format!("flotilla_discovery_targets_stale{{source=\"{source}\"}} {count}");
    eventually(&line, SOON, async || {
        let (_, metrics) = get(fleet.node(0).admin_address(), "/metrics").await?;
        let lines: Vec<_> = metrics.lines().filter(|line| line.starts_with("flotilla_discovery")).collect();
        if lines.contains(&line.as_str()) { Ok(()) } else { Err(lines.join("\n")) }
    })
    .await;
}

/// Asserts that the secret `token` appears neither in the log of the test fleet's first node nor in the output of
/// `flotilla debug dump`.
async fn assert_token_is_not_exposed(fleet: &TestFleet, token: &str) {
    let archive = fleet.directory().join("dump.tar.gz");
    fleet.cli(["debug", "dump", "-o", archive.to_str().unwrap()]).await.assert_exit(0);
    let dump = Command::new("tar").arg("-xzOf").arg(archive).output().unwrap().stdout;
    let dump = String::from_utf8_lossy(&dump);
    assert!(dump.contains("discovery source is unavailable"), "the dump must include the log");
    assert!(!dump.contains(token) && !fleet.node(0).log().contains(token));
}

/// Starts a server in `directory`, with its output in a log file there. It is killed when dropped.
fn spawn_server(program: &str, arguments: &str, directory: &Path) -> Child {
    let log = directory.join(Path::new(program).file_name().unwrap()).with_extension("log");
    let log = File::options().create(true).append(true).open(log).unwrap();
    let mut command = tokio::process::Command::new(program);
    command.args(arguments.split_whitespace()).current_dir(directory).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

/// Runs curl with a bearer token, and returns the response body. An HTTP error status is an error.
async fn curl(token: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = tokio::process::Command::new("curl");
    command.args(["-sS", "--fail-with-body", "--noproxy", "*", "--max-time", "20", "--oauth2-bearer", token]);
    let output = command.args(arguments).stdin(Stdio::null()).output().await.unwrap();
    let [body, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(body) } else { Err(error + &body) }
}
