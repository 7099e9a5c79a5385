//! Measures the gain from a second worker thread, and the imbalance caused by the kernel hashing connections to
//! workers.
//!
//! Nothing is pinned to a CPU: two workers and the load generator share two cores, so request rates reflect the machine
//! and not the proxy. The benchmark therefore compares the CPU cost per operation, which rises if the workers contend.
//! The speed-up is `2 * cost with one worker / cost with two workers`.
//!
//! This holds only if the load generator is not the bottleneck. Here it is, so two workers are underloaded and wake up
//! more often, which raises their cost. nginx, whose workers are shared-nothing processes, and HAProxy are measured
//! too, to show how much of the difference is due to the machine.

use std::{collections::BTreeMap, process::ExitCode, time::Duration};

use crate::{
    client::Exchange,
    harness::Harness,
    proxy::{Capabilities, PROXIES, ProxyUnderTest, RunningProxy, is_installed},
    ratio::median,
    row::{drive, load, operations},
    targets,
};

const WORKLOADS: [(&str, Exchange, usize); 3] = [
    ("HTTP/1.1 keep-alive", Exchange::Get("/"), 64),
    ("TCP 64 B back and forth", Exchange::Ping, 64),
    ("TCP connect, echo, close", Exchange::Connect, 64),
];
/// Number of trials for each connection count in the benchmark of load imbalance between workers. Each trial opens new
/// connections, which the kernel hashes to workers differently.
const TRIALS: usize = 15;
/// Requests per second in each trial of the worker imbalance benchmark: about a third of the capacity of two worker
/// threads on two shared cores.
const TRIAL_RATE: f64 = 15_000.0;

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    let duration = Duration::from_secs_f64(seconds);
    let mut harness = Harness::new();
    let targets = targets(&mut harness);
    let proxies: Vec<&ProxyUnderTest> =
        PROXIES.iter().filter(|proxy| proxy.is_default && is_installed(proxy.version_command)).collect();
    println!(
        "| work | proxy | CPU-s per 100,000, one worker | two workers | two are worth |\n|---|---|---|---|---|"
    );
    for (name, exchange, clients) in WORKLOADS {
        let mut costs = vec![[Vec::new(), Vec::new()]; proxies.len()];
        for _ in 0..rounds {
            for (proxy, costs) in proxies.iter().zip(&mut costs) {
                for (workers, costs) in (1..).zip(costs) {
                    let running = RunningProxy::start(
                        proxy,
                        &mut harness,
                        &targets,
                        Capabilities::default(),
                        workers,
                        None,
                    );
                    let load = load(&running, exchange, clients, None);
                    let (result, cpu) = drive(&mut harness, &running, &load, duration);
                    assert_eq!(result.failed, 0, "{:?}", result.first_error);
                    costs.push(cpu / operations(&result) * 100_000.0);
                }
            }
        }
        for (proxy, [one, two]) in proxies.iter().zip(&costs) {
            let ratios: Vec<f64> = one.iter().zip(two).map(|(one, two)| 2.0 * one / two).collect();
            let (one, two) = (median(one), median(two));
            println!("| {name} | {} | {one:.2} | {two:.2} | {:.2} |", proxy.name, median(&ratios));
        }
    }
    println!(
        "\n| connections | busiest worker of two, mean | worst draw | p99, even half of the draws, µs | p99, uneven half |"
    );
    println!("|{}", "---|".repeat(5));
    for clients in [8, 64, 250] {
        let mut trials: Vec<(f64, f64)> =
            (0..TRIALS).map(|_| run_trial(&mut harness, &targets, clients, duration)).collect();
        trials.sort_by(|one, other| one.0.total_cmp(&other.0));
        let (even, uneven) = trials.split_at(TRIALS / 2);
        let p99 = |trials: &[(f64, f64)]| median(&trials.iter().map(|trial| trial.1).collect::<Vec<_>>());
        #[allow(clippy::cast_precision_loss)]
        let mean = trials.iter().map(|trial| trial.0).sum::<f64>() / TRIALS as f64;
        println!(
            "| {clients} | {:.0} % | {:.0} % | {:.0} | {:.0} |",
            mean * 100.0,
            trials[TRIALS - 1].0 * 100.0,
            p99(even),
            p99(uneven)
        );
    }
    ExitCode::SUCCESS
}

/// Runs a proxy with two worker threads under a fixed-rate load. Returns the busier worker's share of their CPU time,
/// and the p99 latency.
fn run_trial(
    harness: &mut Harness,
    targets: &crate::proxy::Targets,
    clients: usize,
    duration: Duration,
) -> (f64, f64) {
    let running = RunningProxy::start(&PROXIES[0], harness, targets, Capabilities::default(), 2, None);
    let mut load = load(&running, Exchange::Get("/"), clients, Some(TRIAL_RATE));
    load.yields_cpu = true;
    let before = worker_cpu_seconds(&running);
    let result = harness.drive(&load, duration);
    let after = worker_cpu_seconds(&running);
    let used: Vec<f64> =
        after.iter().map(|(name, cpu)| cpu - before.get(name).copied().unwrap_or(0.0)).collect();
    let busiest = used.iter().copied().fold(0.0, f64::max);
    (busiest / used.iter().sum::<f64>(), result.quantile(0.99))
}

fn worker_cpu_seconds(running: &RunningProxy) -> BTreeMap<String, f64> {
    running.cpu_seconds_by_thread().into_iter().filter(|(name, _)| name.starts_with("proxy-")).collect()
}
