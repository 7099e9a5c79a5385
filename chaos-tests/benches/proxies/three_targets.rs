//! The benchmark experiment named `thesis`. It measures throughput with three targets and 250 connections, and compares
//! Flotilla's power-of-two-choices balancing (p2c) with nginx's `random two`. Prints the mean and standard deviation of
//! the request rate, p99 latency and CPU cost over repeated runs. The load comes from `wrk`, and from `hey` with
//! 100,000 requests. On two cores, `hey` itself is the bottleneck.

use std::{process::ExitCode, time::Duration};

use crate::{
    client::LoadResult,
    external_load,
    harness::Harness,
    proxy::{Capabilities, PROXIES, RunningProxy, is_installed},
    row::operations,
    targets,
};

const REQUESTS: u64 = 100_000;
const CONNECTIONS: usize = 250;
/// Minimum number of runs of the throughput benchmark with three upstream targets. The usual default of seven runs is
/// too few for this benchmark.
const RUNS_MIN: usize = 20;

type Tool = (&'static str, fn(&mut Harness, &str) -> LoadResult);

const TOOLS: [Tool; 2] = [
    ("hey", |world, url| external_load::hey(world, url, REQUESTS, CONNECTIONS)),
    ("wrk", |world, url| external_load::wrk(world, url, CONNECTIONS, Duration::from_secs(3))),
];

pub(crate) fn run(rounds: usize) -> ExitCode {
    let runs = rounds.max(RUNS_MIN);
    let mut harness = Harness::new();
    let targets = targets(&mut harness);
    let proxies: Vec<_> = PROXIES
        .iter()
        .filter(|proxy| ["flotilla", "nginx"].contains(&proxy.name))
        .filter(|proxy| is_installed(proxy.version_command))
        .collect();
    let mut failed = 0;
    println!("| by | proxy | requests/s | p99, ms | CPU-s per 100,000 | failed |\n|{}", "---|".repeat(6));
    for (tool, load) in TOOLS {
        if !is_installed(&[tool, "-v"]) {
            println!("SKIPPED {tool}: not installed");
            continue;
        }
        let mut runs_by_proxy = vec![Vec::new(); proxies.len()];
        for round in 0..runs {
            for offset in 0..proxies.len() {
                let proxy = (offset + round) % proxies.len();
                let running = RunningProxy::start(
                    proxies[proxy],
                    &mut harness,
                    &targets,
                    Capabilities::default(),
                    1,
                    Some("0"),
                );
                let url = format!("http://127.0.0.1:{}/", running.ports.http);
                let before = running.cpu_seconds();
                let result = load(&mut harness, &url);
                let cpu = (running.cpu_seconds() - before) / operations(&result) * 100_000.0;
                failed += result.failed;
                runs_by_proxy[proxy].push((
                    operations(&result) / result.seconds,
                    result.quantile(0.99) / 1e3,
                    cpu,
                ));
            }
        }
        for (proxy, runs) in proxies.iter().zip(runs_by_proxy) {
            let rate = mean_and_deviation(runs.iter().map(|run| run.0), 0);
            let p99 = mean_and_deviation(runs.iter().map(|run| run.1), 1);
            let cpu = mean_and_deviation(runs.iter().map(|run| run.2), 2);
            println!("| {tool} | {} | {rate} | {p99} | {cpu} | {failed} |", proxy.name);
        }
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Formats the samples as mean ± standard deviation.
pub(crate) fn mean_and_deviation(samples: impl Iterator<Item = f64>, digits: usize) -> String {
    let samples: Vec<f64> = samples.collect();
    #[allow(clippy::cast_precision_loss)]
    let count = samples.len() as f64;
    let mean = samples.iter().sum::<f64>() / count;
    let squares = samples.iter().map(|sample| (sample - mean).powi(2)).sum::<f64>();
    format!("{mean:.digits$} ± {:.digits$}", (squares / (count - 1.0)).sqrt())
}
