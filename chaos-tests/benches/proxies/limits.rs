//! Benchmarks fleet-wide rate and concurrency limits on three real nodes under load from wrk: the CPU time that `scope
//! = "fleet"` adds per request, and the memory used by millions of rate limit keys.

use std::{
    net::SocketAddr,
    process::{ExitCode, Stdio},
    time::Duration,
};

use flotilla_chaos_tests::{
    estimate::Estimate,
    origin::Http,
    process::{NodeSettings, TestFleet},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::proxy::cpu_seconds;

/// The benchmark cases, each a label and the settings of a rate or concurrency limit. The placeholder `SCOPE` is
/// replaced by `node` or `fleet`. Only the case named [`EXCEEDED`] rejects requests.
const ROWS: [(&str, &str); 6] = [
    ("rate limit, one key", "rate = { per_second = 1000000, scope = 'SCOPE' }"),
    (
        "rate limit, a new key per request",
        "rate = { key = 'header:x-key', per_second = 100, scope = 'SCOPE' }",
    ),
    (
        "exact rate limit, a new key per request",
        "rate = { key = 'header:x-key', per_second = 10, scope = 'SCOPE' }",
    ),
    (REPEATED, "rate = { key = 'header:x-key', per_second = 10, scope = 'SCOPE' }"),
    (EXCEEDED, "rate = { per_second = 10, scope = 'SCOPE' }"),
    ("concurrency limit", "target_hard = 1000, scope = 'SCOPE'"),
];
/// The label of the benchmark case in which one client exceeds a small rate limit.
const EXCEEDED: &str = "exact rate limit, one key that exceeds it";
/// The label of the benchmark case in which each key of a small rate limit is used for three requests.
const REPEATED: &str = "exact rate limit, three requests per key";
/// A fleet-wide rate limit with room for a million keys, none of whose buckets is replenished during the benchmark.
const MILLION_KEYS: &str = "rate = { key = 'header:x-key', per_second = 1, per = '1h', burst = 100, max_keys = 1000000, scope = 'SCOPE' }";
/// How long the benchmark sends load to one of the two compared apps before it switches to the other. The speed of a
/// shared machine varies from one second to the next, so longer turns would hide a difference of 5 %.
const TURN: Duration = Duration::from_millis(240);
/// The pause after each burst of benchmark load, during which the nodes exchange their last rate and concurrency limit
/// usage reports for that burst.
const LAST_REPORTS: Duration = Duration::from_millis(130);
/// A script for wrk that sends a different `X-Key` header in every request.
const NEW_KEYS: &str = r#"local n = os.time() % 1000 * 1000000
request = function() n = n + 1; return "GET / HTTP/1.1\r\nHost: a\r\nX-Key: " .. n .. "\r\n\r\n" end"#;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(program: &str, rounds: usize, seconds: f64) -> ExitCode {
    let (mut fleet, origin) = (TestFleet::empty(program), Http::start("a"));
    for _ in 0..3 {
        fleet.add(NodeSettings { heartbeat_ms: 500, ..NodeSettings::default() }).await;
    }
    fleet.init(0).await;
    for node in 1..3 {
        fleet.join(node, 0).await;
    }
    fleet.wait_until_settled().await;
    let script = fleet.file("keys.lua", NEW_KEYS);
    let repeating = fleet.file("repeated.lua", &NEW_KEYS.replace(".. n ..", ".. math.floor(n / 3) .."));
    let pids: Vec<u32> = fleet.nodes().iter().map(|node| node.pid()).collect();
    for (name, limits) in ROWS {
        apply(&fleet, origin.address(), limits).await;
        let script = if name == REPEATED { &repeating } else { &script };
        let mut ratios = Vec::new();
        for _ in 0..rounds {
            // The first node is the aggregator, so the last one has to send its reports over the network.
            let addresses = [8080, 8081].map(|port| fleet.node(2).port(port));
            let [node, shared] =
                alternate_load(addresses, script, seconds, &pids).await.map(|(load, cpu)| {
                    assert_eq!(load.has_rejections, name == EXCEEDED, "{name}");
                    cpu / load.requests
                });
            ratios.push(shared / node);
        }
        println!("{name:42} fleet / node: {}", Estimate::from_samples(ratios));
    }
    apply(&fleet, origin.address(), MILLION_KEYS).await;
    measure_memory(&fleet, &script).await;
    ExitCode::SUCCESS
}

/// Deploys two benchmark apps with the same rate or concurrency limit, enforced per node on port 8080 and fleet-wide on
/// port 8081.
async fn apply(fleet: &TestFleet, target: SocketAddr, limits: &str) {
    let app = |scope, port| {
        let limits = limits.replace("SCOPE", scope);
        format!(
            "[[app]]\nname = '{scope}'\nlisten = ['http:{port}']\ntargets = ['{target}']\nrollout.min_healthy = '0s'\nlimits = {{ {limits} }}\n"
        )
    };
    fleet.apply(&(app("node", 8080) + &app("fleet", 8081))).await.assert_exit(0);
}

/// Sends four million requests with different rate limit keys to the nodes in turn, and prints after each million how
/// much the resident memory of each node has grown.
async fn measure_memory(fleet: &TestFleet, script: &str) {
    let resident = || fleet.nodes().iter().map(|node| node.resident_bytes() >> 20).collect::<Vec<_>>();
    let (before, mut keys, mut nodes) = (resident(), 0.0, fleet.nodes().iter().cycle());
    for millions in 1..=4 {
        while keys < f64::from(millions) * 1e6 {
            let load =
                read_load(start_load(nodes.next().expect("the fleet has nodes").port(8081), script, 2.0))
                    .await;
            assert!(!load.has_rejections, "a new key was rejected");
            keys += load.requests;
        }
        let growth: Vec<_> =
            resident().iter().zip(&before).map(|(now, before)| now.saturating_sub(*before)).collect();
        println!("{keys:9} keys: the nodes have grown by {growth:?} MiB");
    }
}

/// The result of one run of the load generator wrk.
struct Load {
    requests: f64,
    has_rejections: bool,
}

/// Sends load to two addresses alternately, switching after each [`TURN`], for about `seconds` per address. Returns,
/// for each address, the load results and the CPU seconds that the processes `pids` used while that address was under
/// load.
async fn alternate_load(
    addresses: [SocketAddr; 2],
    script: &str,
    seconds: f64,
    pids: &[u32],
) -> [(Load, f64); 2] {
    // A process that has exited has no id.
    let signal = |wrk: &Child, signal| {
        wrk.id().map(|pid| kill(Pid::from_raw(pid.cast_signed()), signal).unwrap()).is_some()
    };
    let mut loads = addresses.map(|address| {
        let wrk = start_load(address, script, seconds * 2.0);
        signal(&wrk, Signal::SIGSTOP);
        (wrk, 0.0)
    });
    while loads.iter().any(|(wrk, _)| wrk.id().is_some()) {
        for (wrk, cpu) in &mut loads {
            let before = cpu_seconds(pids);
            if signal(wrk, Signal::SIGCONT) {
                if timeout(TURN, wrk.wait()).await.is_err() {
                    signal(wrk, Signal::SIGSTOP);
                }
                sleep(LAST_REPORTS).await;
                *cpu += cpu_seconds(pids) - before;
            }
        }
    }
    let [(first, first_cpu), (second, second_cpu)] = loads;
    [(read_load(first).await, first_cpu), (read_load(second).await, second_cpu)]
}

fn start_load(address: SocketAddr, script: &str, seconds: f64) -> Child {
    let arguments =
        ["-t1", "-c64", &format!("-d{}", seconds.ceil()), "-s", script, &format!("http://{address}/")];
    Command::new("wrk")
        .args(arguments)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("failed to run wrk")
}

async fn read_load(wrk: Child) -> Load {
    let output = wrk.wait_with_output().await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(!report.contains("Socket errors"), "{report}");
    let requests =
        report.lines().find_map(|line| line.split_once(" requests in ")?.0.trim().parse::<f64>().ok());
    Load {
        requests: requests.unwrap_or_else(|| panic!("{report}")),
        has_rejections: report.contains("Non-2xx"),
    }
}
