//! Measures the CPU and memory cost of workloads, compared with nginx and HAProxy if they are installed.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies                    # every row, seven rounds
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- l4-ping h1-64   # only these rows
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- --peers flotilla,logging h1-64   # what access logs cost
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- --save FILE     # save ratios and counts as a baseline
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- --check FILE    # fail on a regression against it
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- --counts        # only instructions and system calls
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- thesis|workers|control|size|soak|limits|http3|dns|filters|grpc|compression|cache|files
//!
//! Every proxy has one worker on CPU 0. This program runs the targets and clients in one thread on CPU 1. The proxies
//! are measured alternately, and the result is the median over the rounds of Flotilla's value divided by the other
//! proxy's, so background load affects both sides. Rates are not compared, because they depend as much on the load
//! generator. `--verbose` prints them with the proxy's CPU utilization (a value near 1 means that the load generator
//! was not the bottleneck).
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "it measures real time, and waits for other programs")]

use std::{
    path::PathBuf,
    process::{Command, ExitCode},
    time::Duration,
};

use clap::Parser as _;

mod cache;
mod client;
mod compression;
mod control;
mod counts;
mod dns;
mod external_load;
mod files;
mod filters;
mod fleet_size;
mod grpc;
mod harness;
mod http3;
mod limits;
mod mixed;
mod noise;
mod proxy;
mod ratio;
mod row;
mod single_port;
mod site;
mod three_targets;
mod tls;
mod workers;

use self::{
    harness::{Harness, TargetKind},
    mixed::Background,
    noise::NoiseMonitor,
    proxy::{Capabilities, Configuration, PROXIES, ProxyUnderTest, RunningProxy, Targets, is_installed},
    ratio::Results,
    row::{Capacity, ROWS, Row},
};

/// Environment variable that is set once this program has re-executed itself pinned to a CPU.
const PINNED_VARIABLE: &str = "FLOTILLA_BENCH_PINNED";

/// Number of rounds for benchmark cases that need a fresh proxy process. Memory varies much less than CPU time.
const FRESH_ROUNDS: usize = 3;
/// Number of benchmark runs after which the proxies are restarted, so that no result depends on a single process.
const RUNS_PER_PROCESS: usize = 8;

#[derive(Debug, clap::Parser)]
struct Args {
    /// Benchmark cases (rows of the result table) to run, by name, or one of the experiments thesis, workers, control,
    /// size, soak, limits, http3, dns, filters, grpc, compression, cache, files; by default all cases
    rows: Vec<String>,
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// Duration of each benchmark measurement, in seconds
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Benchmark only the proxies with these names
    #[arg(long, value_delimiter = ',')]
    peers: Vec<String>,
    #[arg(long, value_name = "FILE", conflicts_with = "check")]
    save: Option<PathBuf>,
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
    /// Only count instructions and system calls per request. `--save FILE` and `--check FILE` use FILE.counts for these
    #[arg(long)]
    counts: bool,
    /// Number of nodes in the experiment `size`
    #[arg(long, default_value_t = 45)]
    nodes: usize,
    /// Number of apps in the experiment `size`
    #[arg(long, default_value_t = 1000)]
    apps: usize,
    /// Print each measurement as it completes
    #[arg(short, long)]
    verbose: bool,
    /// The `--bench` flag, which cargo passes to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let [experiment] = &args.rows[..] {
        let program = if args.peers == ["before"] { proxy::BEFORE } else { proxy::program() };
        match experiment.as_str() {
            "workers" => return workers::run(args.rounds, args.seconds),
            "control" => return control::run(program, args.seconds),
            "size" => return fleet_size::run(program, args.nodes, args.apps),
            "soak" => return fleet_size::soak(program),
            "limits" => return limits::run(program, args.rounds, args.seconds),
            "dns" => return dns::run(args.rounds, args.seconds),
            _ => {}
        }
    }
    if std::env::var_os(PINNED_VARIABLE).is_none() {
        let program = std::env::current_exe().unwrap();
        let mut pinned = Command::new("taskset");
        pinned.args(["-c", "1"]).arg(program).args(std::env::args_os().skip(1)).env(PINNED_VARIABLE, "1");
        let openssl_config = tls::openssl_config();
        pinned.env("OPENSSL_CONF", openssl_config.path());
        return if pinned.status().unwrap().success() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    match &args.rows[..] {
        [row] if row == "thesis" => return three_targets::run(args.rounds),
        [row] if row == "http3" => return http3::run(args.rounds, args.seconds),
        [row] if row == "grpc" => return grpc::run(args.rounds, args.seconds),
        [row] if row == "compression" => return compression::run(args.rounds, args.seconds),
        [row] if row == "cache" => return cache::run(args.rounds, args.seconds),
        [row] if row == "files" => return files::run(args.rounds, args.seconds),
        [row] if row == "filters" => return filters::run(args.rounds, args.seconds),
        _ => {}
    }
    let unknown: Vec<_> = args.rows.iter().filter(|name| ROWS.iter().all(|row| row.name != **name)).collect();
    if !unknown.is_empty() {
        let known: Vec<_> = ROWS.iter().map(|row| row.name).collect();
        eprintln!("unknown rows {unknown:?}; valid rows are {}", known.join(", "));
        return ExitCode::FAILURE;
    }
    let capabilities = Capabilities::detect();
    let is_selected = |row: &&Row| args.rows.is_empty() || args.rows.iter().any(|name| name == row.name);
    let (rows, skipped): (Vec<&Row>, Vec<&Row>) =
        ROWS.iter().filter(is_selected).partition(|row| row.is_supported(capabilities));
    for row in skipped {
        println!(
            "SKIPPED {}: this build does not listen for it, or its load generator is not installed",
            row.name
        );
    }
    let needs_counts = args.counts || args.save.is_some() || args.check.is_some();
    if needs_counts && !compare_counts(&args, &rows, capabilities) {
        return ExitCode::FAILURE;
    }
    if args.counts { ExitCode::SUCCESS } else { compare_proxies(&args, &rows, capabilities) }
}

/// Counts instructions and system calls per request, and saves or checks them. Returns false on a regression.
fn compare_counts(args: &Args, rows: &[&Row], capabilities: Capabilities) -> bool {
    assert!(is_installed(&["valgrind", "--version"]), "counting instructions needs valgrind: install it");
    let counts = counts::measure(rows, capabilities);
    let [save, check] = [&args.save, &args.check]
        .map(|file| Some(PathBuf::from(format!("{}.counts", file.as_ref()?.display()))));
    save.iter().for_each(|file| counts::save(&counts, file));
    let regressions = check.map(|file| counts::regressions(&counts, &file)).unwrap_or_default();
    regressions.iter().for_each(|regression| println!("WORSE {regression}"));
    regressions.is_empty()
}

/// Benchmarks Flotilla against other proxies. The ratios between their results can be saved as a baseline, or checked
/// against one.
fn compare_proxies(args: &Args, rows: &[&Row], capabilities: Capabilities) -> ExitCode {
    let proxies: Vec<&ProxyUnderTest> = PROXIES
        .iter()
        .filter(|proxy| match args.peers.is_empty() {
            true => proxy.is_default,
            false => args.peers.iter().any(|name| name == proxy.name),
        })
        .filter(|proxy| is_installed(proxy.version_command))
        .collect();
    let mut bench = Bench::new(capabilities, proxies, args);
    bench.print_setup();
    let noise = NoiseMonitor::start();
    let mut results = bench.measure(rows, args.rounds);
    results.print(rows);
    println!("other programs used {:.2} CPUs meanwhile; above 0.15 the results are noisy", noise.cpus());
    match (&args.save, &args.check) {
        (Some(file), _) => results.save(file),
        (None, Some(file)) => {
            let baseline = ratio::read_baseline(file);
            let worse = results.regressions(&baseline);
            if !worse.is_empty() {
                // Noise can make a row look worse by chance, so a regression must be reproduced.
                println!("measuring again with twice the rounds: {}", worse.join(", "));
                let is_worse =
                    |row: &&&Row| worse.iter().any(|name| name.split([' ', '/']).next() == Some(row.name));
                let rows: Vec<&Row> = rows.iter().filter(is_worse).copied().collect();
                results.merge(bench.measure(&rows, 2 * args.rounds));
                results.print(&rows);
            }
            let worse = results.regressions(&baseline);
            for name in &worse {
                println!("WORSE {name}: {}, was {}", results.ratio(name).unwrap(), baseline[name]);
            }
            if !worse.is_empty() {
                return ExitCode::FAILURE;
            }
        }
        (None, None) => {}
    }
    if results.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

struct Bench<'a> {
    harness: Harness,
    targets: Targets,
    capabilities: Capabilities,
    proxies: Vec<&'a ProxyUnderTest>,
    duration: Duration,
    verbose: bool,
    capacity: Option<Capacity>,
}

impl<'a> Bench<'a> {
    fn new(capabilities: Capabilities, proxies: Vec<&'a ProxyUnderTest>, args: &Args) -> Bench<'a> {
        let mut harness = Harness::new();
        let targets = targets(&mut harness);
        let duration = Duration::from_secs_f64(args.seconds);
        Bench { harness, targets, capabilities, proxies, duration, verbose: args.verbose, capacity: None }
    }

    /// Prints the version of each compared proxy, and the TLS parameters, which it verifies with a handshake.
    fn print_setup(&mut self) {
        self.proxies.iter().for_each(|proxy| println!("{}: {}", proxy.name, proxy.version()));
        if self.capabilities.tls {
            for proxy in 0..self.proxies.len() {
                tls::assert_parameters(self.start(proxy).ports.tls);
            }
            println!("TLS 1.3 with {}, {} and an ECDSA P-256 certificate", tls::KEY_EXCHANGE, tls::CIPHER);
        }
    }

    /// Runs the benchmark cases on each of the compared proxies in turn, rotating which proxy runs first.
    fn measure(&mut self, rows: &[&Row], rounds: usize) -> Results {
        let names: Vec<_> = self.proxies.iter().map(|proxy| proxy.name).collect();
        let mut results = Results::new(names);
        if rows.iter().any(|row| row.needs_capacity()) && self.capacity.is_none() {
            self.capacity = Some(self.capacity());
        }
        for row in rows {
            let background = row.is_mixed().then(Background::start);
            let mut targets = self.targets.clone();
            if let Some(background) = &background {
                targets.http.clone_from(&background.targets);
            }
            let mut running = Vec::new();
            for round in 0..row.runs(rounds) {
                if row.needs_fresh_proxy() || round % RUNS_PER_PROCESS == 0 {
                    running = (0..self.proxies.len())
                        .map(|proxy| self.start_with(proxy, row.configuration, &targets))
                        .collect();
                }
                for offset in 0..self.proxies.len() {
                    let proxy = (offset + round) % self.proxies.len();
                    let measurement = row.measure(
                        &mut self.harness,
                        &running[proxy],
                        self.duration / u32::from(row.bursts()),
                        self.capacity.as_ref(),
                        background.as_ref(),
                    );
                    if self.verbose {
                        println!("{round} {} {} {measurement}", self.proxies[proxy].name, row.name);
                    }
                    results.record(proxy, row, &measurement);
                }
            }
        }
        results
    }

    fn start(&mut self, proxy: usize) -> RunningProxy {
        self.start_with(proxy, Configuration::Minimal, &self.targets.clone())
    }

    fn start_with(&mut self, proxy: usize, configuration: Configuration, targets: &Targets) -> RunningProxy {
        RunningProxy::start(
            &self.proxies[proxy].with(configuration),
            &mut self.harness,
            targets,
            self.capabilities,
            1,
            Some("0"),
        )
    }

    /// Returns the maximum throughput of the slowest proxy, taking the better of two runs for each, so that all proxies
    /// can be benchmarked at the same request rate.
    fn capacity(&mut self) -> Capacity {
        let mut slowest = Capacity { http: f64::MAX, echo: f64::MAX };
        for proxy in 0..self.proxies.len() {
            let mut best = Capacity { http: 0.0, echo: 0.0 };
            for _ in 0..2 {
                let running = self.start(proxy);
                let measured = Capacity::measure(&mut self.harness, &running, self.duration);
                best = Capacity { http: best.http.max(measured.http), echo: best.echo.max(measured.echo) };
            }
            slowest = Capacity { http: slowest.http.min(best.http), echo: slowest.echo.min(best.echo) };
        }
        println!(
            "requests per second of the slowest proxy: {:.0} HTTP, {:.0} TCP",
            slowest.http, slowest.echo
        );
        slowest
    }
}

fn targets(harness: &mut Harness) -> Targets {
    Targets {
        http: harness.start_targets(TargetKind::Http, 3),
        small: harness.start_targets(TargetKind::Http, 1),
        echo: harness.start_targets(TargetKind::Echo, 3),
        source: harness.start_targets(TargetKind::Source, 3),
    }
}
