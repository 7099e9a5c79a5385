//! Five nodes on a simulated network, clock and disk: see `chaos_tests::simulation`.
//!
//! ```text
//! cargo test --workspace --test simulation                          what CI runs
//! SEEDS=0..2000 cargo test --workspace --test simulation -- --nocapture     a long search, with totals
//! MINUTES=10 cargo test --workspace --test simulation -- --nocapture        the same with fresh seeds
//! SEED=7 cargo test --workspace --test simulation -- no_trouble --nocapture    one run, with its trace
//! ```
//!
//! Each run is a separate process in which `getrandom` is deterministic, because hash maps and tokio take their random
//! seeds from it.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "a test fails by panicking, and each run prints its outcome"
)]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

use std::{
    hash::{BuildHasher as _, RandomState},
    iter,
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::Mutex,
    thread,
    time::Duration,
};

use flotilla_chaos_tests::{
    process::preload,
    simulation::{self, RarePath, RunSummary},
};

#[path = "simulation/bans.rs"]
mod bans;
#[path = "simulation/limits.rs"]
mod limits;
#[path = "simulation/scale.rs"]
mod scale;

/// The seeds with which CI runs the cluster simulation. Between them, they reach its rare paths.
const SEEDS: [u64; 5] = [0, 2, 3, 20, 82];
/// The random seeds with which CI runs the simulation scenario [`Scenario::Disaster`].
const DISASTER_SEEDS: Range<u64> = 0..24;
/// Simulation seeds that have found a bug, each with a description of that bug.
const REGRESSION_SEEDS: &[(u64, &str)] = &[(4, "a rejected change of voters was retried without backoff")];
const BAN_SEEDS: Range<u64> = 0..6;
/// Any change of the product changes the run of a seed. These seeds follow until every rare path has been reached.
const SPARE_SEEDS: Range<u64> = 1_000..1_300;
const GETRANDOM_SOURCE: &str = "#include <stdlib.h>
#include <string.h>
#include <sys/types.h>
ssize_t getrandom(void *to, size_t length, unsigned flags) { memset(to, atoi(getenv(\"RUN\")), length); return length; }
";

#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// A simulation scenario that injects only faults that Raft tolerates.
    Faults,
    /// A simulation scenario with faults that make the nodes' Raft logs diverge.
    Disaster,
    Bans,
}

/// Compiles the C code in `GETRANDOM_SOURCE` into a library for `LD_PRELOAD` that makes `getrandom` deterministic.
fn build_getrandom_library(directory: &Path) -> PathBuf {
    preload::compile(directory, "random", GETRANDOM_SOURCE)
}

/// Returns the command that runs the simulation with one seed in a child process.
fn run_command(scenario: Scenario, seed: u64, library: &Path) -> Command {
    let mut process = Command::new(std::env::current_exe().unwrap());
    process
        .args(["--exact", "one_run", "--ignored", "--nocapture"])
        .env("LD_PRELOAD", library)
        .env("SCENARIO", format!("{scenario:?}"))
        .env("RUN", seed.to_string());
    process
}

/// Parses the summary that a simulation's child process has printed; `None` if the simulation failed.
fn parse_outcome(run: &Output) -> Option<RunSummary> {
    let output = String::from_utf8_lossy(&run.stdout);
    let (_, outcome) = output.lines().find_map(|line| line.split_once("outcome: "))?;
    let numbers: Vec<u64> = outcome.split(' ').map(|number| number.parse().unwrap()).collect();
    let &[steps, writes, trace, ref reached @ ..] = numbers.as_slice() else { panic!("{outcome}") };
    let (trace, reached) = (trace.try_into().unwrap(), reached.try_into().unwrap());
    run.status.success().then_some(RunSummary { steps, writes, trace, reached })
}

/// The entry point of the child process that runs the simulation with one seed.
#[test]
#[ignore = "run as a child process by the other tests"]
fn one_run() {
    let Ok(seed) = std::env::var("RUN") else { return };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (seed, verbose) = (seed.parse().unwrap(), std::env::var_os("TOLD").is_some());
    let RunSummary { steps, writes, trace, reached } = match std::env::var("SCENARIO").as_deref() {
        Ok("Disaster") => runtime.block_on(simulation::disaster::run(seed, verbose)),
        Ok("Bans") => runtime.block_on(bans::run(seed)),
        Ok(_) | Err(_) => runtime.block_on(simulation::run(seed, verbose)),
    };
    println!("\noutcome: {steps} {writes} {trace} {}", reached.map(|count| count.to_string()).join(" "));
    // Do not wait for the remaining tasks, which cannot change the outcome.
    runtime.shutdown_background();
}

/// Runs the simulation once for each seed, with one child process per CPU core at a time. Panics at the end with
/// the seeds that have failed.
fn run_all(scenario: Scenario, seeds: Seeds, library: &Path) -> Vec<(u64, RunSummary)> {
    let seeds = Mutex::new(seeds);
    let next = || seeds.lock().unwrap().next();
    let work = || {
        let mut results = Vec::new();
        while let Some(seed) = next() {
            let run = run_command(scenario, seed, library).output().unwrap();
            let summary = parse_outcome(&run).ok_or_else(|| format!("SEED={seed}: {}", failure_reason(&run)));
            results.push(summary.map(|summary| (seed, summary)));
        }
        results
    };
    let results: Vec<_> = thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let all: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        all.into_iter().flat_map(|one| one.join().unwrap()).collect()
    });
    let failed: Vec<_> = results.iter().filter_map(|run| run.as_ref().err().cloned()).collect();
    assert!(failed.is_empty(), "{} of {} runs failed:\n{}", failed.len(), results.len(), failed.join("\n"));
    results.into_iter().flatten().collect()
}

/// Returns the first error line in the output of a failed simulation run.
fn failure_reason(run: &Output) -> String {
    let output = String::from_utf8_lossy(&run.stderr);
    let reason = output.lines().find(|line| !line.is_empty() && !line.starts_with("thread"));
    reason.unwrap_or("exited without an error message").to_owned()
}

type Seeds = Box<dyn Iterator<Item = u64> + Send>;

fn seeds(scenario: Scenario) -> Seeds {
    match scenario {
        Scenario::Faults => seeds_or(REGRESSION_SEEDS.iter().map(|(seed, _)| *seed).chain(SEEDS)),
        Scenario::Disaster => seeds_or(DISASTER_SEEDS),
        Scenario::Bans => seeds_or(BAN_SEEDS),
    }
}

/// Returns the seeds in the variable `SEEDS`, such as `0..100`, or fresh ones for `MINUTES`, or else `default`.
#[allow(clippy::disallowed_methods, reason = "a search ends by the real clock")]
fn seeds_or(default: impl IntoIterator<Item = u64>) -> Seeds {
    if let Ok(range) = std::env::var("SEEDS") {
        let (from, to) = range.split_once("..").expect("SEEDS=FROM..TO");
        let seeds = number("SEEDS", from)..number("SEEDS", to);
        assert!(!seeds.is_empty(), "SEEDS={range} has no seed");
        return Box::new(seeds);
    }
    let Ok(minutes) = std::env::var("MINUTES") else { return Box::new(Vec::from_iter(default).into_iter()) };
    let deadline = std::time::Instant::now() + Duration::from_secs(60 * number("MINUTES", &minutes));
    let first = RandomState::new().hash_one(0) % 1_000_000_000;
    Box::new((first..).take_while(move |_| std::time::Instant::now() < deadline))
}

fn number(variable: &str, text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("`{text}` in {variable} is not a number"))
}

#[test]
fn no_trouble_loses_a_write_or_leaves_a_rollout_behind() {
    use RarePath::{
        HangingSync, HeldRollback, ReportOfDeafMember, RollbackDuringElection, SnapshotInstall,
        UnreachablePeer,
    };
    check(
        Scenario::Faults,
        &[
            SnapshotInstall,
            RollbackDuringElection,
            UnreachablePeer,
            ReportOfDeafMember,
            HangingSync,
            HeldRollback,
        ],
    );
}

#[test]
fn no_disaster_loses_a_write_or_splits_the_replicas_without_an_alarm() {
    check(Scenario::Disaster, &[RarePath::Rejoin, RarePath::ManualRejoin, RarePath::UnreachablePeer]);
}

#[test]
fn no_fault_loses_a_ban_or_leaves_the_nodes_with_different_ones() {
    check(Scenario::Bans, &[]);
}

fn check(scenario: Scenario, rare_paths: &[RarePath]) {
    let directory = tempfile::tempdir().unwrap();
    let library = build_getrandom_library(directory.path());
    if let Ok(seed) = std::env::var("SEED") {
        let run = run_command(scenario, number("SEED", &seed), &library).env("TOLD", "1").status();
        assert!(run.unwrap().success());
        return;
    }
    let mut runs = run_all(scenario, seeds(scenario), &library);
    let missed = |runs: &[(u64, RunSummary)]| -> Vec<_> {
        rare_paths.iter().filter(|path| seeds_with(runs, **path).next().is_none()).collect()
    };
    for seed in SPARE_SEEDS {
        if missed(&runs).is_empty() {
            break;
        }
        runs.extend(run_all(scenario, Box::new(iter::once(seed)), &library));
    }
    let (steps, writes) =
        runs.iter().fold((0, 0), |(steps, writes), (_, run)| (steps + run.steps, writes + run.writes));
    println!("{scenario:?}: {} runs, {steps} steps, {writes} writes acknowledged", runs.len());
    for path in rare_paths {
        let seeds: Vec<_> = seeds_with(&runs, *path).collect();
        println!(
            "{scenario:?}: {} runs have reached {path:?}, such as {:?}",
            seeds.len(),
            &seeds[..seeds.len().min(5)]
        );
    }
    assert!(missed(&runs).is_empty(), "no run has reached {:?}", missed(&runs));
}

fn seeds_with(runs: &[(u64, RunSummary)], path: RarePath) -> impl Iterator<Item = u64> {
    runs.iter().filter(move |(_, run)| run.reached[path as usize] > 0).map(|(seed, _)| *seed)
}

#[test]
fn the_same_seed_produces_the_same_run() {
    let directory = tempfile::tempdir().unwrap();
    let library = build_getrandom_library(directory.path());
    for scenario in [Scenario::Faults, Scenario::Disaster, Scenario::Bans] {
        for seed in seeds_or([1]).take(3) {
            let twice = run_all(scenario, Box::new([seed; 2].into_iter()), &library);
            assert_eq!(twice[0], twice[1], "{scenario:?}, seed {seed}");
        }
    }
}
