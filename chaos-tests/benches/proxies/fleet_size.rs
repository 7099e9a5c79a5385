//! Measures the control plane with 1,000 apps on real nodes: the cost of a large fleet, and memory over many applies.
//!
//! Every app runs on every node, with its own port and the default health check of a target that it shares with others.

use std::{
    net::SocketAddr,
    path::Path,
    process::{Command, ExitCode},
    time::Duration,
};

use flotilla_api::v1::{AppChange, ApplyAppsRequest, ClusterStatusRequest};
use flotilla_chaos_tests::{
    origin::Http,
    process::{Node, NodeSettings, TestFleet},
};
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{proxy::cpu_seconds, ratio::median};

const APPS: usize = 1_000;
/// How long the benchmark lets a fleet finish its work before it measures it as idle.
const SETTLE: Duration = Duration::from_secs(10);
/// How long the benchmark measures an idle cluster: the longest interval of the nodes' periodic tasks.
const IDLE: Duration = Duration::from_secs(60);
const CHANGES: usize = 7;
/// Number of times that the soak test changes each app. Half this many changes must be enough to fill the nodes'
/// histories, logs and caches.
const SOAK_ROUNDS: usize = 60;
const SOAK_CLIENTS: usize = 4;
/// The factor by which a node's memory may grow from the third to the last quarter of the soak test.
const SOAK_GROWTH_MAX: f64 = 1.05;

/// Prints the apply time, the idle cost and the time to recover from the loss of the leader, for a fleet of `nodes`.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(program: &str, nodes: usize, apps: usize) -> ExitCode {
    let (mut fleet, origin) = (start(program, nodes).await, Http::start("a"));
    let target = origin.address();
    println!("{nodes} nodes, {apps} apps");
    println!(
        "| work | seconds | leader's CPU, ms | median node's CPU, ms | between nodes, KiB |\n|{}",
        "---|".repeat(5)
    );
    let file = spec_file(&fleet, (0..apps).map(|app| spec(app, 0, target)));
    // On a small machine, this takes longer than the tests allow a command.
    let create = async {
        let cli = fleet.cli_with_program(Path::new(program), &Vec::from_iter(0..nodes));
        let (mut process, mut lines) = cli.spawn(&["app", "apply", "--quiet", "-f", &file]);
        while lines.next_line().await.unwrap().is_some() {}
        assert!(process.wait().await.unwrap().success());
    };
    report("create all apps", &fleet, 1.0, create).await;
    sleep(SETTLE).await;
    // A bare `sleep` would fix its deadline now, before the measurement starts.
    report("idle", &fleet, IDLE.as_secs_f64(), async { sleep(IDLE).await }).await;
    let memory: Vec<_> = fleet.nodes().iter().map(memory_mib).collect();
    let leader_memory = memory[fleet.leader().await];
    let changes = async {
        for app in 0..CHANGES {
            apply(&fleet, [spec(app % apps, 1 + app, target)]).await;
        }
    };
    report("change one app", &fleet, CHANGES as f64, changes).await;
    println!("idle memory: leader {leader_memory:.0} MiB, median node {:.0} MiB", median(&memory));

    let leader = fleet.leader().await;
    fleet.node_mut(leader).kill();
    let killed_at = Instant::now();
    let file = spec_file(&fleet, [spec(0, 1 + CHANGES, target)]);
    fleet.cli(["app", "apply", "--no-wait", "-f", &file]).await.assert_exit(0);
    let committed = killed_at.elapsed();
    apply(&fleet, [spec(0, 1 + CHANGES, target)]).await;
    println!(
        "leader killed: a change commits after {committed:.1?}, and serves after {:.1?}",
        killed_at.elapsed()
    );
    ExitCode::SUCCESS
}

/// Soak test: repeatedly updates many apps, one per API request, and fails if a node's memory usage keeps growing.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn soak(program: &str) -> ExitCode {
    let (fleet, origin) = (start(program, 3).await, Http::start("a"));
    let client = fleet.node(0).client().await.unwrap();
    let mut memory = [const { Vec::new() }; 3];
    for round in 0..SOAK_ROUNDS {
        let specs = || (0..APPS).map(|app| spec(app, round, origin.address()));
        let send = async |spec: Value| {
            let apps = vec![AppChange {
                spec: spec.to_string().into_bytes(),
                if_version: None,
                merges_tables: true,
            }];
            client.clone().apply_apps(ApplyAppsRequest { apps, ..Default::default() }).await.unwrap();
        };
        stream::iter(specs()).for_each_concurrent(SOAK_CLIENTS, &send).await;
        // This changes nothing, and waits for the rollouts.
        apply(&fleet, specs()).await;
        memory.iter_mut().zip(fleet.nodes()).for_each(|(samples, node)| samples.push(memory_mib(node)));
        println!(
            "{:6} applies: {:.0?} MiB",
            (round + 1) * APPS,
            memory.each_ref().map(|samples| samples[round])
        );
    }
    let growth = memory.map(|samples| {
        let (third, last) = samples[SOAK_ROUNDS / 2..].split_at(SOAK_ROUNDS / 4);
        median(last) / median(third)
    });
    println!("memory in the last quarter, relative to the third: {growth:.2?}");
    if growth.iter().all(|growth| *growth <= SOAK_GROWTH_MAX) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Starts a fleet in three zones, with the default Raft timings.
async fn start(program: &str, nodes: usize) -> TestFleet {
    let mut fleet = TestFleet::empty(program);
    for node in 0..nodes {
        let (zone, log_level) = (format!("z{}", node % 3), "warn".to_owned());
        fleet.add(NodeSettings { zone, heartbeat_ms: 500, log_level, ..NodeSettings::default() }).await;
        match node {
            0 => fleet.init(0).await,
            _ => fleet.join(node, 0).await,
        }
    }
    fleet.wait_until_settled().await;
    fleet
}

fn spec(app: usize, version: usize, target: SocketAddr) -> Value {
    json!({
        "name": format!("app-{app}"),
        "listen": [format!("http:{}", 10_000 + app)],
        "targets": [target],
        "timeouts": { "idle": format!("{}s", 100 + version) },
        "rollout": { "min_healthy": "0s" },
    })
}

fn spec_file(fleet: &TestFleet, specs: impl IntoIterator<Item = Value>) -> String {
    fleet.file("apps.json", &json!({ "app": Vec::from_iter(specs) }).to_string())
}

async fn apply(fleet: &TestFleet, specs: impl IntoIterator<Item = Value>) {
    fleet.cli(["app", "apply", "-f", &spec_file(fleet, specs)]).await.assert_exit(0);
}

/// Runs `work`, and prints its time, CPU time and traffic between nodes as a table row, each divided by `count`.
async fn report(name: &str, fleet: &TestFleet, count: f64, work: impl Future<Output = ()>) {
    let leader = fleet.leader().await;
    let term = async || {
        fleet
            .node(leader)
            .client()
            .await
            .unwrap()
            .cluster_status(ClusterStatusRequest::default())
            .await
            .unwrap()
            .into_inner()
            .term
    };
    let term_before = term().await;
    let cpu = || fleet.nodes().iter().map(|node| cpu_seconds(&[node.pid()]));
    let (kib_before, cpu_before, start) = (cluster_kib(fleet), Vec::from_iter(cpu()), Instant::now());
    work.await;
    let seconds = start.elapsed().as_secs_f64() / count;
    let millis: Vec<_> = cpu().zip(cpu_before).map(|(now, before)| (now - before) * 1e3 / count).collect();
    let kib = (cluster_kib(fleet) - kib_before) / count;
    // An overloaded machine may cause an election.
    let note = if term().await == term_before { "" } else { " (with an election)" };
    println!("| {name}{note} | {seconds:.2} | {:.1} | {:.1} | {kib:.0} |", millis[leader], median(&millis));
}

/// Returns the KiB sent in both directions on all open connections to the nodes' cluster ports.
fn cluster_kib(fleet: &TestFleet) -> f64 {
    let address = fleet.node(0).cluster_address();
    let filter = format!("src {}/24 and sport = :{}", address.ip(), address.port());
    let sockets = Command::new("ss").args(["-tin", &filter]).output().expect("failed to run ss").stdout;
    let bytes = |field: &str| {
        field.strip_prefix("bytes_sent:").or(field.strip_prefix("bytes_received:"))?.parse::<f64>().ok()
    };
    String::from_utf8_lossy(&sockets).split_whitespace().filter_map(bytes).sum::<f64>() / 1024.0
}

fn memory_mib(node: &Node) -> f64 {
    crate::proxy::memory_kib(&[node.pid()]) / 1024.0
}
