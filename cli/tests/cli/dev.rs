//! End-to-end tests of `flotilla dev`: nodes as real processes, traffic through them, and a leader failure.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{LazyLock, Mutex},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tempfile::TempDir;

/// How long these tests wait for `flotilla dev`; long enough for a debug build on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

struct DevFleet {
    process: Child,
    temp_dir: TempDir,
    api: String,
    banner: Value,
    /// Open handles to the log files of `flotilla dev` and its nodes. They stay readable after the command has deleted
    /// the files.
    logs: Vec<File>,
}

impl DevFleet {
    fn start(args: &[&str]) -> Self {
        Self::start_at(free_port(12), args)
    }

    fn start_at(api_port: u16, args: &[&str]) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let port = free_port(1);
        let stderr = tempfile::NamedTempFile::new().unwrap();
        let mut process = flotilla(&["dev", "-o", "json"])
            .args(["--api-port", &api_port.to_string(), "--port", &port.to_string()])
            .args(args)
            .env("TMPDIR", temp_dir.path())
            .stdout(Stdio::piped())
            .stderr(stderr.reopen().unwrap())
            .spawn()
            .unwrap();
        // The document ends with the line that closes its outermost brace.
        let mut text = String::new();
        let mut stdout = process.stdout.take().unwrap();
        let mut byte = [0];
        while !text.ends_with("\n}\n") && stdout.read(&mut byte).unwrap() > 0 {
            text.push(char::from(byte[0]));
        }
        let banner = serde_json::from_str(&text)
            .unwrap_or_else(|_| panic!("no banner: {text}{}", fs::read_to_string(&stderr).unwrap()));
        let mut logs = node_logs(temp_dir.path());
        logs.push(stderr.into_file());
        Self { process, temp_dir, api: format!("127.0.0.1:{api_port}"), banner, logs }
    }

    fn pids(&self) -> Vec<i32> {
        let nodes = self.banner["nodes"].as_array().unwrap();
        nodes.iter().map(|node| i32::try_from(node["pid"].as_i64().unwrap()).unwrap()).collect()
    }

    fn leader_pid(&self) -> i32 {
        let nodes = self.banner["nodes"].as_array().unwrap();
        let leader = nodes.iter().position(|node| node["name"] == self.banner["leader"]).unwrap();
        self.pids()[leader]
    }

    /// Returns the addresses of the demo app.
    fn addresses(&self) -> Vec<SocketAddr> {
        serde_json::from_value(self.banner["demo"]["addresses"].clone()).unwrap()
    }

    fn cli(&self, args: &[&str]) -> (Option<i32>, String) {
        let output = flotilla(args).env("FLOTILLA_ADDR", &self.api).output().unwrap();
        flotilla_panics::check_output(&String::from_utf8_lossy(&output.stderr));
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.process.id()).unwrap()), signal).unwrap();
    }
}

impl Drop for DevFleet {
    fn drop(&mut self) {
        // The node processes exit with their parent.
        drop(self.process.kill());
        drop(self.process.wait());
        for log in &self.logs {
            flotilla_panics::check_output(&std::io::read_to_string(log).unwrap());
        }
    }
}

/// Opens all node logs under a directory, recursively.
fn node_logs(directory: &Path) -> Vec<File> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let logs = entries.flat_map(|entry| node_logs(&entry.path()));
    logs.chain(File::open(directory.join("node.log"))).collect()
}

fn flotilla(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    command.args(args).env_remove("FLOTILLA_ADDR").stdin(Stdio::null());
    // The contexts of the user who runs the tests must not be used.
    command.env_remove("HOME").env_remove("XDG_CONFIG_HOME");
    command
}

/// Returns the first of `count` consecutive ports that are free on three loopback addresses, below the kernel's
/// ephemeral port range. No port is returned twice, because the nodes bind their ports only later.
fn free_port(count: u16) -> u16 {
    static NEXT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(rand::random_range(10_000..30_000)));
    let free =
        |port| (1..=3).all(|last| TcpListener::bind(SocketAddr::from(([127, 0, 0, last], port))).is_ok());
    let mut next = NEXT.lock().unwrap();
    let first =
        (*next..32_000).step_by(7).find(|first| (0..count).all(|offset| free(first + offset))).unwrap();
    *next = first + count;
    first
}

/// Sends a GET to the demo app, and returns the name of the backend that served it, taken from the response body `hello
/// from NAME`.
fn get(address: SocketAddr) -> Option<String> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(2)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nhost: demo\r\nconnection: close\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response.strip_prefix("HTTP/1.1 200")?.split_once("hello from ")?.1.trim().to_owned())
}

fn is_alive(pid: i32) -> bool {
    // Signal 0 succeeds for a zombie too; its parent may exit before init has reaped it.
    let status = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    status.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

#[track_caller]
fn assert_eventually(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn a_fleet_starts_serves_applies_a_change_and_cleans_up() {
    let mut dev = DevFleet::start(&[]);
    let addresses = dev.addresses();
    assert_eq!(addresses.len(), 3);
    for address in &addresses {
        assert!(get(*address).unwrap().starts_with("target-"), "{address}");
    }
    let (code, status) = dev.cli(&["cluster", "status"]);
    assert_eq!(code, Some(0), "{status}");
    assert!(status.contains("3/3 voters"), "{status}");

    // Run the command that the banner suggests.
    let next = dev.banner["demo"]["next"].as_str().unwrap();
    let (code, output) = dev.cli(&["app", "apply", "-f", next]);
    assert_eq!(code, Some(0), "{output}");
    assert!(output.starts_with("✓ hello is at version 2 on 3 nodes"), "{output}");
    for address in addresses.iter().flat_map(|address| [address; 6]) {
        assert_ne!(get(*address).unwrap(), "target-1");
    }

    let pids = dev.pids();
    dev.signal(Signal::SIGINT);
    assert_eq!(dev.process.wait().unwrap().code(), Some(0));
    assert!(pids.iter().all(|pid| !is_alive(*pid)));
    assert_eq!(entries(dev.temp_dir.path()), [] as [PathBuf; 0]);
}

#[test]
fn a_killed_leader_is_restarted_while_the_other_nodes_keep_serving() {
    let dev = DevFleet::start(&[]);
    let (killed, pids) = (dev.leader_pid(), dev.pids());
    kill(Pid::from_raw(killed), Signal::SIGKILL).unwrap();
    for (address, _) in dev.addresses().iter().zip(&pids).filter(|(_, pid)| **pid != killed) {
        assert!(get(*address).is_some(), "{address}");
    }
    let has_new_leader = || {
        let addresses = ["127.0.0.2", "127.0.0.3"].map(|ip| dev.api.replace("127.0.0.1", ip)).join(",");
        let (code, status) = dev.cli(&["cluster", "status", "--addr", &addresses]);
        code == Some(0) && !status.contains("(term 1)")
    };
    assert_eventually("another node is the leader", has_new_leader);
    assert_eventually("every node serves again", || {
        dev.addresses().iter().all(|address| get(*address).is_some())
    });
    assert_eventually("all voters are live again", || {
        dev.cli(&["cluster", "status"]).1.contains("3/3 voters")
    });
}

#[test]
fn a_custom_app_replaces_the_demo_and_its_failure_does_not_stop_the_fleet() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("own.toml");
    let own = "[[app]]\nname = \"own\"\nlisten = [0]\ntargets = [\"127.0.0.1:1\"]\n";
    fs::write(&file, format!("{own}[app.rollout]\nhealthy_deadline = \"1s\"\n")).unwrap();
    let dev = DevFleet::start(&["--nodes", "1", "--app", file.to_str().unwrap()]);
    assert_eq!(dev.banner["demo"], Value::Null);
    assert_eventually("the app fails", || dev.cli(&["app", "list", "--no-headers"]).1.contains("failed"));
    assert_eq!(dev.cli(&["cluster", "status"]).0, Some(0));

    fs::write(&file, "[[app]]").unwrap();
    let refused = flotilla(&["dev", "--app", file.to_str().unwrap()]).output().unwrap();
    assert_eq!((refused.status.code(), refused.stdout.len()), (Some(2), 0));
}

#[test]
fn nodes_that_share_an_address_use_different_ports() {
    let dev = DevFleet::start(&["--one-address", "--nodes", "2"]);
    let addresses = dev.addresses();
    assert_eq!(addresses.len(), 2);
    for address in &addresses {
        assert!(address.ip().is_loopback() && get(*address).unwrap().starts_with("target-"), "{address}");
    }
    assert_ne!(addresses[0].port(), addresses[1].port());
}

#[test]
fn no_node_outlives_a_parent_that_is_killed() {
    let mut dev = DevFleet::start(&["--no-demo", "--nodes", "2"]);
    let pids = dev.pids();
    dev.process.kill().unwrap();
    dev.process.wait().unwrap();
    assert_eventually("the nodes have exited", || pids.iter().all(|pid| !is_alive(*pid)));
}

#[test]
fn a_fleet_with_a_data_dir_resumes_after_a_restart() {
    let data_dir = tempfile::tempdir().unwrap();
    let dir = data_dir.path().to_str().unwrap();
    let cluster = |dev: &DevFleet| -> Value {
        serde_json::from_str::<Value>(&dev.cli(&["cluster", "status", "-o", "json"]).1).unwrap()["id"].clone()
    };
    let api_port = free_port(12);
    let first = {
        let mut dev = DevFleet::start_at(api_port, &["--data-dir", dir, "--nodes", "1"]);
        let id = cluster(&dev);
        dev.signal(Signal::SIGTERM);
        assert_eq!(dev.process.wait().unwrap().code(), Some(0));
        id
    };
    assert_ne!(first, Value::Null);
    let dev = DevFleet::start_at(api_port, &["--data-dir", dir, "--nodes", "1", "--no-demo"]);
    assert_eq!(cluster(&dev), first);
    assert!(dev.cli(&["app", "list"]).1.contains("hello"));
}
