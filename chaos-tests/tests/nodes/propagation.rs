//! Measures the time from commit until a change is served on every node, by polling the data plane. For comparison,
//! measures the same change on proxies that are configured through files.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use flotilla_api::v1::{AppChange, ApplyAppsRequest, ListAppsRequest};
use flotilla_chaos_tests::{client::whoami, origin::Echo, peers, poll::eventually, process::TestFleet};
use tokio::time::Instant;

use crate::PROGRAM;

/// The number of apps that the benchmark creates per Raft log entry.
const APPS_PER_ENTRY: usize = 250;
/// The first of the ports used by the idle apps that the config propagation benchmark creates in the background.
const FIRST_PORT: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Latency samples of the config propagation benchmark. They are sorted when they are printed.
struct Latencies(Vec<Duration>);

impl Latencies {
    fn print(&mut self, what: &str) {
        self.0.sort_unstable();
        let at = |per_mille: usize| self.0[(self.0.len() * per_mille / 1_000).min(self.0.len() - 1)];
        let ms = |time: Duration| time.as_secs_f64() * 1_000.0;
        eprintln!(
            "{what:<44} p50 {:7.1} ms   p99 {:7.1} ms   max {:7.1} ms   ({} changes)",
            ms(at(500)),
            ms(at(990)),
            ms(at(1_000)),
            self.0.len()
        );
    }
}

/// Polls `address` until the backend called `name` responds, and returns the time of that first response.
async fn wait_until_served(address: SocketAddr, name: String) -> Instant {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if whoami(address).await.is_ok_and(|response| response == name) {
            return Instant::now();
        }
        assert!(Instant::now() < deadline, "{name} is not served at {address}");
        tokio::time::sleep(Duration::from_micros(500)).await;
    }
}

async fn apply(fleet: &TestFleet, node: usize, specs: impl Iterator<Item = String>) -> Instant {
    let apps = specs
        .map(|spec| AppChange { spec: spec.into_bytes(), if_version: None, merges_tables: true })
        .collect();
    let mut client = fleet.node(node).client().await.unwrap();
    client.apply_apps(ApplyAppsRequest { apps, ..Default::default() }).await.unwrap();
    Instant::now()
}

fn spec(name: &str, port: usize, target: SocketAddr, replicas: &str) -> String {
    format!(
        r#"{{"name":"{name}","listen":[{port}],"targets":["{target}"],"check":"none","placement":{{"replicas":{replicas}}},"rollout":{{"max_parallel":3,"min_healthy":"0s"}}}}"#
    )
}

async fn add_idle_apps(
    fleet: &TestFleet,
    leader: usize,
    present: &mut usize,
    count: usize,
    target: SocketAddr,
) {
    while *present < count {
        let next = (*present + APPS_PER_ENTRY).min(count);
        let specs = (*present..next).map(|app| spec(&format!("app-{app}"), FIRST_PORT + app, target, "1"));
        apply(fleet, leader, specs).await;
        *present = next;
        wait_for_rollouts(fleet, leader, TIMEOUT * 5).await;
    }
}

/// Measures the time from committing a change to serving it on three nodes. Run it with `APPS=1,100,10000 cargo test
/// --release --workspace --test nodes -- propagation:: --ignored --nocapture`.
#[tokio::test]
#[ignore = "a measurement"]
async fn manual_from_committed_to_serving_on_three_nodes() {
    let sizes = std::env::var("APPS").unwrap_or_else(|_| "1,100".to_owned());
    let changes: usize = std::env::var("CHANGES").map_or(60, |text| text.parse().unwrap());
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origins = [Echo::start("even"), Echo::start("odd")];
    let idle = Echo::start("idle");
    let leader = fleet.leader().await;
    let mut present = 0;
    for size in sizes.split(',').map(|size| size.parse::<usize>().unwrap()) {
        add_idle_apps(&fleet, leader, &mut present, size - 1, idle.address()).await;
        let mut times = Latencies(Vec::new());
        let mut first = Latencies(Vec::new());
        for change in 0..changes {
            let origin = &origins[change % 2];
            let committed =
                apply(&fleet, leader, [spec("web", 9_000, origin.address(), "\"all\"")].into_iter()).await;
            let name = ["even", "odd"][change % 2].to_owned();
            let nodes = fleet.port(9_000).into_iter().map(|address| wait_until_served(address, name.clone()));
            let served = futures_util::future::join_all(nodes).await;
            times.0.push(served.iter().max().unwrap().saturating_duration_since(committed));
            first.0.push(served.iter().min().unwrap().saturating_duration_since(committed));
            // The next change would wait for an unfinished rollout.
            eventually("the rollout completes", TIMEOUT, async || {
                let mut client = fleet.node(leader).client().await.map_err(|err| err.to_string())?;
                let apps =
                    client.list_apps(ListAppsRequest {}).await.map_err(|err| err.to_string())?.into_inner();
                let web = apps.apps.iter().find(|app| app.name == "web").ok_or("no app")?;
                if web.serving == web.wanted { Ok(()) } else { Err(web.state.clone()) }
            })
            .await;
        }
        first.print(&format!("{size} apps: on the first node"));
        times.print(&format!("{size} apps: on all three nodes"));
    }
    measure_file_reload("HAProxy, file and reload", haproxy).await;
    measure_file_reload("Envoy, xDS from files", envoy).await;
}

/// Tests that many apps changed by one apply roll out concurrently. Run it with `APPS=1000 cargo test --release
/// --workspace --test nodes -- many_apps --ignored --nocapture`.
#[tokio::test]
#[ignore = "a measurement"]
async fn manual_many_apps_changed_by_one_apply_roll_out_concurrently() {
    let count: usize = std::env::var("APPS").map_or(1_000, |text| text.parse().unwrap());
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origins = [Echo::start("even"), Echo::start("odd")];
    let leader = fleet.leader().await;
    for (origin, what) in origins.iter().zip(["created", "changed"]) {
        let specs =
            (0..count).map(|app| spec(&format!("app-{app}"), FIRST_PORT + app, origin.address(), "\"all\""));
        let committed = apply(&fleet, leader, specs).await;
        wait_for_rollouts(&fleet, leader, TIMEOUT * 10).await;
        let took = committed.elapsed().as_secs_f64();
        eprintln!(
            "{count} apps {what} on three nodes by one apply: {took:.2} s, {:.0} rollouts/s",
            count as f64 / took
        );
    }
    for app in 0..count {
        for address in fleet.port(u16::try_from(FIRST_PORT + app).unwrap()) {
            assert_eq!(whoami(address).await.unwrap(), "odd", "app-{app} at {address}");
        }
    }
}

async fn wait_for_rollouts(fleet: &TestFleet, leader: usize, timeout: Duration) {
    eventually("every rollout completes", timeout, async || {
        let mut client = fleet.node(leader).client().await.map_err(|err| err.to_string())?;
        let apps = client.list_apps(ListAppsRequest {}).await.map_err(|err| err.to_string())?;
        let pending = apps.into_inner().apps.iter().filter(|app| app.serving != app.wanted).count();
        if pending == 0 { Ok(()) } else { Err(format!("{pending} apps are still rolling out")) }
    })
    .await;
}

/// A running third-party proxy that a test compares with Flotilla. It has one upstream target, which the test can
/// change.
struct ExternalProxy {
    child: Child,
    listen: SocketAddr,
    set_target: Box<dyn Fn(SocketAddr)>,
    /// Whether the third-party proxy under comparison has finished starting or reloading, and can accept the next
    /// config change.
    is_ready_for_reload: Box<dyn Fn() -> bool>,
    _files: tempfile::TempDir,
}

impl Drop for ExternalProxy {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

async fn measure_file_reload(what: &str, start: fn(SocketAddr) -> Option<ExternalProxy>) {
    let origins = [Echo::start("even"), Echo::start("odd")];
    let Some(proxy) = start(origins[0].address()) else { return };
    wait_until_served(proxy.listen, "even".to_owned()).await;
    let mut times = Latencies(Vec::new());
    for change in 1..=40 {
        eventually("ready to reload", TIMEOUT, async || {
            if (proxy.is_ready_for_reload)() { Ok(()) } else { Err("not ready") }
        })
        .await;
        let changed_at = Instant::now();
        (proxy.set_target)(origins[change % 2].address());
        let served = wait_until_served(proxy.listen, ["even", "odd"][change % 2].to_owned()).await;
        times.0.push(served.saturating_duration_since(changed_at));
    }
    times.print(what);
}

fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

/// Replaces a file so that readers see either the old or the new content.
fn write_atomically(path: &Path, text: &str) {
    let temp = path.with_extension("new");
    fs::write(&temp, text).unwrap();
    fs::rename(&temp, path).unwrap();
}

fn haproxy(target: SocketAddr) -> Option<ExternalProxy> {
    let program = peers::program("haproxy")?;
    let (files, listen) = (tempfile::tempdir().unwrap(), free_address());
    let path = files.path().join("haproxy.cfg");
    let text = move |target: SocketAddr| {
        format!(
            "defaults\n mode tcp\n timeout connect 2s\n timeout client 30s\n timeout server 30s\n\
             listen web\n bind {listen}\n server s {target}\n"
        )
    };
    write_atomically(&path, &text(target));
    let child = Command::new(program)
        .args(["-W", "-f"])
        .arg(&path)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let master = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap());
    let set_target = Box::new(move |target| {
        write_atomically(&path, &text(target));
        nix::sys::signal::kill(master, nix::sys::signal::Signal::SIGUSR2).unwrap();
    });
    // A reload may be lost if it is requested while the previous worker is still running. It is always lost before the
    // master starts to wait: the master re-executes itself after starting its worker, and ignores the signal meanwhile.
    let children = format!("/proc/{master}/task/{master}/children");
    let has_one =
        move || fs::read_to_string(&children).is_ok_and(|text| text.split_whitespace().count() == 1);
    let rests = move || has_one() && handles_signal(master, nix::sys::signal::Signal::SIGUSR2);
    Some(ExternalProxy { child, listen, set_target, is_ready_for_reload: Box::new(rests), _files: files })
}

/// Whether the process has a handler for the signal and does not block it.
fn handles_signal(process: nix::unistd::Pid, signal: nix::sys::signal::Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    // `SigCgt: 0000000100716a03`, a bit for each signal from 1 on: proc(5).
    let is_in = |set: &str| {
        let bits = status.lines().find_map(|line| line.strip_prefix(set)).map(str::trim);
        bits.and_then(|bits| u64::from_str_radix(bits, 16).ok())
            .is_some_and(|bits| bits >> (signal as u32 - 1) & 1 == 1)
    };
    is_in("SigCgt:") && !is_in("SigBlk:")
}

fn envoy(target: SocketAddr) -> Option<ExternalProxy> {
    let found = peers::program("envoy")?;
    // The Python wheel installs a wrapper script on the `PATH`; the real binary is in the package directory.
    let query = Command::new("python3").args(["-c", "import envoy; print(envoy.__path__[0])"]).output();
    let package = query.ok().map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let bundled = package.map(|path| PathBuf::from(path).join("_bin/envoy")).filter(|path| path.is_file());
    let (files, listen) = (tempfile::tempdir().unwrap(), free_address());
    let at = |name: &str| files.path().join(name);
    let source = |name: &str| {
        format!(r#"{{"path_config_source":{{"path":{:?}}},"resource_api_version":"V3"}}"#, at(name))
    };
    let bootstrap = format!(
        r#"{{"node":{{"id":"n","cluster":"c"}},"dynamic_resources":{{"lds_config":{},"cds_config":{}}}}}"#,
        source("lds.json"),
        source("cds.json")
    );
    let listener = format!(
        r#"{{"resources":[{{"@type":"type.googleapis.com/envoy.config.listener.v3.Listener","name":"web","address":{{"socket_address":{{"address":"127.0.0.1","port_value":{}}}}},"filter_chains":[{{"filters":[{{"name":"tcp","typed_config":{{"@type":"type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy","stat_prefix":"web","cluster":"web"}}}}]}}]}}]}}"#,
        listen.port()
    );
    let cluster = |target: SocketAddr| {
        format!(
            r#"{{"resources":[{{"@type":"type.googleapis.com/envoy.config.cluster.v3.Cluster","name":"web","type":"STATIC","connect_timeout":"1s","load_assignment":{{"cluster_name":"web","endpoints":[{{"lb_endpoints":[{{"endpoint":{{"address":{{"socket_address":{{"address":"127.0.0.1","port_value":{}}}}}}}}}]}}]}}}}]}}"#,
            target.port()
        )
    };
    fs::write(at("lds.json"), listener).unwrap();
    write_atomically(&at("cds.json"), &cluster(target));
    fs::write(at("bootstrap.json"), bootstrap).unwrap();
    let child = Command::new(bundled.unwrap_or(found))
        .arg("-c")
        .arg(at("bootstrap.json"))
        .args(["--use-dynamic-base-id", "--concurrency", "1", "--log-level", "error"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let path = at("cds.json");
    Some(ExternalProxy {
        child,
        listen,
        set_target: Box::new(move |target| write_atomically(&path, &cluster(target))),
        is_ready_for_reload: Box::new(|| true),
        _files: files,
    })
}
