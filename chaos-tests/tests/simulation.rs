//! Five nodes on an invented network, clock and disk: see `chaos_tests::simulation`.
//!
//! ```text
//! cargo test --workspace --test simulation                          what CI runs
//! SEEDS=0..2000 cargo test --workspace --test simulation -- --nocapture     a long search, counted
//! SEED=7 cargo test --workspace --test simulation -- no_trouble --nocapture    one run, told as it happens
//! ```
//!
//! Each run is a process of its own, in which the system's random numbers are always the same: hash maps and tokio
//! take theirs from there.

#![allow(
    clippy::unwrap_used,
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "what goes wrong fails the test, and a run says how it went"
)]

#[macro_use(test)]
extern crate flotilla_panics as tokio;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use flotilla_chaos_tests::simulation::{self, RunSummary};

/// Seeds of CI.
const SEEDS: Range<u64> = 2..4;
/// Seeds of CI for [`Scenario::Disaster`].
const DISASTER_SEEDS: Range<u64> = 0..24;
/// Seeds that once found something wrong.
const REGRESSION_SEEDS: &[(u64, &str)] =
    &[(4, "a change of voters that was refused was tried again without a pause")];
const GETRANDOM_SOURCE: &str = "#include <stdlib.h>
#include <string.h>
#include <sys/types.h>
ssize_t getrandom(void *to, size_t length, unsigned flags) { memset(to, atoi(getenv(\"RUN\")), length); return length; }
";

#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// Faults that Raft tolerates.
    Faults,
    /// Faults that fork its log.
    Disaster,
}

/// Makes the system's random numbers those of `GETRANDOM_SOURCE` for whoever is started with it.
fn build_getrandom_library(directory: &Path) -> PathBuf {
    let (source, library) = (directory.join("random.c"), directory.join("random.so"));
    std::fs::write(&source, GETRANDOM_SOURCE).unwrap();
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.unwrap().success(), "cc does not compile {}", source.display());
    library
}

/// A process for one run.
fn run_command(scenario: Scenario, seed: u64, library: &Path) -> Command {
    let mut process = Command::new(std::env::current_exe().unwrap());
    process
        .args(["--exact", "one_run", "--ignored", "--nocapture"])
        .env("LD_PRELOAD", library)
        .env("SCENARIO", format!("{scenario:?}"))
        .env("RUN", seed.to_string());
    process
}

/// What a run said last of itself; `None`: it has failed.
fn parse_outcome(run: &Output) -> Option<RunSummary> {
    let output = String::from_utf8_lossy(&run.stdout);
    let (_, outcome) = output.lines().find_map(|line| line.split_once("outcome: "))?;
    let numbers: Vec<u64> = outcome.split(' ').map(|number| number.parse().unwrap()).collect();
    let &[steps, writes, trace] = numbers.as_slice() else { panic!("{outcome}") };
    run.status.success().then(|| RunSummary { steps, writes, trace: trace.try_into().unwrap() })
}

/// In the process of one run.
#[test]
#[ignore = "started by the others"]
fn one_run() {
    let Ok(seed) = std::env::var("RUN") else { return };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (seed, verbose) = (seed.parse().unwrap(), std::env::var_os("TOLD").is_some());
    let RunSummary { steps, writes, trace } = match std::env::var("SCENARIO").as_deref() {
        Ok("Disaster") => runtime.block_on(simulation::disaster::run(seed, verbose)),
        Ok(_) | Err(_) => runtime.block_on(simulation::run(seed, verbose)),
    };
    println!("\noutcome: {steps} {writes} {trace}");
    // What still runs there has nothing more to say.
    runtime.shutdown_background();
}

/// One after the other on each core. The errors say how to see a run again.
fn run_all(scenario: Scenario, seeds: &[u64], library: &Path) -> Vec<Result<RunSummary, String>> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let run = run_command(scenario, *seed, library).output().unwrap();
            results.push(parse_outcome(&run).ok_or_else(|| format!("SEED={seed}: {}", failure_reason(&run))));
        }
        results
    };
    thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let all: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        all.into_iter().flat_map(|one| one.join().unwrap()).collect()
    })
}

/// What a run that failed said first.
fn failure_reason(run: &Output) -> String {
    let output = String::from_utf8_lossy(&run.stderr);
    let reason = output.lines().find(|line| !line.is_empty() && !line.starts_with("thread"));
    reason.unwrap_or("it ended").to_owned()
}

/// `SEEDS=FROM..TO`, or those of CI.
fn seeds(scenario: Scenario) -> Vec<u64> {
    let Ok(range) = std::env::var("SEEDS") else {
        return match scenario {
            Scenario::Faults => REGRESSION_SEEDS.iter().map(|(seed, _)| *seed).chain(SEEDS).collect(),
            Scenario::Disaster => DISASTER_SEEDS.collect(),
        };
    };
    let (from, to) = range.split_once("..").expect("SEEDS=FROM..TO");
    (from.parse().unwrap()..to.parse().unwrap()).collect()
}

#[test]
fn no_trouble_loses_a_write_or_leaves_a_rollout_behind() {
    check(Scenario::Faults);
}

#[test]
fn no_disaster_loses_a_write_or_splits_the_replicas_without_an_alarm() {
    check(Scenario::Disaster);
}

fn check(scenario: Scenario) {
    let directory = tempfile::tempdir().unwrap();
    let library = build_getrandom_library(directory.path());
    if let Ok(seed) = std::env::var("SEED") {
        let run = run_command(scenario, seed.parse().unwrap(), &library).env("TOLD", "1").status();
        assert!(run.unwrap().success());
        return;
    }
    let (mut steps, mut writes, mut failed) = (0, 0, Vec::new());
    let results = run_all(scenario, &seeds(scenario), &library);
    let count = results.len();
    for run in results {
        match run {
            Ok(outcome) => (steps, writes) = (steps + outcome.steps, writes + outcome.writes),
            Err(error) => failed.push(error),
        }
    }
    println!("{count} runs, {steps} steps, {writes} writes acknowledged");
    assert!(failed.is_empty(), "{} of {count} runs failed:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn the_same_seed_produces_the_same_run() {
    let directory = tempfile::tempdir().unwrap();
    let twice = run_all(Scenario::Faults, &[1, 1], &build_getrandom_library(directory.path()));
    assert!(twice[0].is_ok(), "{twice:?}");
    assert_eq!(twice[0], twice[1]);
}
