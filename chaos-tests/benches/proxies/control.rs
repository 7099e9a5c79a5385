//! Measures whether control plane activity affects traffic latency: three real nodes and a steady load through one of
//! them, during elections, app changes and an apply of thousands of apps.
//!
//! Latency is measured from each request's scheduled start, so a brief stall of the node also counts against the
//! requests that it delayed (no coordinated omission).

use std::{
    fmt::Write as _,
    net::SocketAddr,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::Duration,
};

use flotilla_chaos_tests::{
    process::{NodeSettings, TestFleet},
    spec,
};

use crate::{
    client::{Exchange, Load},
    harness::Harness,
    targets,
};

/// Requests per second that the benchmark sends through node 1, which receives all of the traffic and runs a third of
/// the apps.
const PER_SECOND: f64 = 4_000.0;
const CLIENTS: usize = 64;
/// Number of background apps in the benchmark. With the app under load, the total is the maximum number of apps in a
/// cluster.
///
/// Each app runs on a single node, so that a node opens only a third of the ports. This limits file descriptor use,
/// which is two per port and worker.
const APPS: usize = 9_999;
/// The benchmark fails unless all apps are serving within this time.
const APPLY_TIMEOUT: Duration = Duration::from_secs(240);
/// Nice value of the load generator, which competes with the nodes' threads: nearly the highest priority.
const LOAD_NICENESS: i32 = -15;
/// The default Raft heartbeat interval. An unresponsive leader is replaced after eight intervals.
const HEARTBEAT_MS: u32 = 500;
const ELECTIONS: usize = 5;
const CHANGES: usize = 30;

/// The control plane activity, such as elections or config changes, during which a benchmark measures proxy latency.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Idle,
    Elections,
    Changes,
    ManyApps,
}

pub(crate) fn run(program: &'static str, seconds: f64) -> ExitCode {
    let mut harness = Harness::new();
    let targets = targets(&mut harness);
    let (activities, inbox) = mpsc::channel::<Activity>();
    let (outbox, results) = mpsc::channel::<String>();
    let is_done = Arc::new(AtomicBool::new(false));
    let done = Arc::clone(&is_done);
    // Nodes are killed when the thread that spawned them exits, so this thread lives as long as they are needed.
    let fleet = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run_fleet(program, &targets.http, &inbox, &outbox, &done));
    });
    // In production, clients and targets have their own machines. Here, competing for CPU would inflate the latency.
    if let Err(error) = rustix::process::setpriority_process(None, LOAD_NICENESS) {
        println!("failed to raise the load generator's priority, so latencies will be higher: {error}");
    }
    let traffic = wait_for_result(&mut harness, &is_done, &results);
    let load = Load {
        address: traffic.parse().unwrap(),
        exchange: Exchange::Get("/"),
        clients: CLIENTS,
        per_second: Some(PER_SECOND),
        yields_cpu: true,
    };
    harness.drive(&load, Duration::from_secs(2));
    println!("| meanwhile | requests | p50, µs | p99 | p99.9 | worst | failed |\n|{}", "---|".repeat(7));
    let mut failed = 0;
    for activity in
        [Activity::Idle, Activity::Elections, Activity::Changes, Activity::ManyApps, Activity::Idle]
    {
        let start = std::time::Instant::now();
        let min_duration = Duration::from_secs_f64(seconds * 5.0);
        is_done.store(false, SeqCst);
        activities.send(activity).unwrap();
        let result = harness.drive_until(&load, || {
            fleet.is_finished() || (is_done.load(SeqCst) && start.elapsed() >= min_duration)
        });
        println!(
            "| {} | {} | {:.0} | {:.0} | {:.0} | {:.0} | {} |",
            results.recv().expect("the fleet thread reports each activity"),
            result.operations,
            result.quantile(0.5),
            result.quantile(0.99),
            result.quantile(0.999),
            result.quantile(1.0),
            result.failed,
        );
        failed += result.failed;
    }
    drop(activities);
    harness.serve_until(|| fleet.is_finished());
    fleet.join().unwrap();
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn wait_for_result(harness: &mut Harness, is_done: &AtomicBool, results: &mpsc::Receiver<String>) -> String {
    harness.serve_until(|| is_done.load(SeqCst));
    results.recv().unwrap()
}

/// Starts the benchmark's cluster and sends the address of the app under load to the channel `outbox`. Then runs each
/// control plane activity, such as forcing elections, that is received on `inbox`.
async fn run_fleet(
    program: &str,
    targets: &[SocketAddr],
    inbox: &mpsc::Receiver<Activity>,
    outbox: &mpsc::Sender<String>,
    done: &AtomicBool,
) {
    let mut fleet = TestFleet::empty(program);
    for number in 1..=3 {
        let zone = format!("z{number}");
        fleet
            .add(NodeSettings {
                zone,
                heartbeat_ms: HEARTBEAT_MS,
                log_level: "error".to_owned(),
                ..NodeSettings::default()
            })
            .await;
    }
    fleet.init(0).await;
    fleet.join(1, 0).await;
    fleet.join(2, 0).await;
    fleet.wait_until_settled().await;
    fleet.apply(&spec::app("web", "\"http:8080\"", targets, "")).await.assert_exit(0);
    outbox.send(fleet.node(0).port(8080).to_string()).unwrap();
    done.store(true, SeqCst);
    // Blocking is fine: no task on this runtime needs to run between activities.
    while let Ok(activity) = inbox.recv() {
        let description = match activity {
            Activity::Idle => "nothing".to_owned(),
            Activity::Elections => elections(&fleet).await,
            Activity::Changes => changes(&fleet, targets).await,
            Activity::ManyApps => many_apps(&fleet, targets).await,
        };
        outbox.send(description).unwrap();
        done.store(true, SeqCst);
    }
}

/// Forces Raft elections during a benchmark by pausing the leader's process. If the node under load is the leader, its
/// followers are paused instead.
async fn elections(fleet: &TestFleet) -> String {
    for _ in 0..ELECTIONS {
        let leader = fleet.leader().await;
        let paused: Vec<usize> = if leader == 0 { vec![1, 2] } else { vec![leader] };
        paused.iter().for_each(|node| fleet.node(*node).pause());
        tokio::time::sleep(Duration::from_millis((10 * HEARTBEAT_MS).into())).await;
        paused.iter().for_each(|node| fleet.node(*node).resume());
        fleet.wait_until_settled().await;
    }
    format!("{ELECTIONS} elections")
}

async fn changes(fleet: &TestFleet, targets: &[SocketAddr]) -> String {
    for change in 0..CHANGES {
        let targets = &targets[..2 + change % 2];
        fleet.apply(&spec::app("web", "\"http:8080\"", targets, "")).await.assert_exit(0);
    }
    format!("{CHANGES} changes of the app itself")
}

async fn many_apps(fleet: &TestFleet, targets: &[SocketAddr]) -> String {
    let mut file = String::new();
    for number in 0..APPS {
        let target = targets[number % targets.len()];
        write!(
            file,
            "[[app]]\nname = \"many-{number}\"\nlisten = [\"http:{}\"]\ntargets = [\"{target}\"]\ncheck = \"none\"\n\
             placement.replicas = 1\nrollout.drain = \"2s\"\n",
            10_000 + number
        )
        .unwrap();
    }
    let file = fleet.file("many.toml", &file);
    let term = async || fleet.node(0).status().await.unwrap().term;
    let before = term().await;
    let start = tokio::time::Instant::now();
    let apply = fleet.cli(["app", "apply", "-f", &file]);
    tokio::time::timeout(APPLY_TIMEOUT, apply).await.expect("all apps serve").assert_exit(0);
    let (took, elections) = (start.elapsed(), term().await - before);
    format!("{APPS} apps applied in {took:.0?}, with {elections} elections")
}
