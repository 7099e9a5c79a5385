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

use flotilla_chaos_tests::simulation::{self, Outcome};

/// Seeds of CI.
const SEEDS: Range<u64> = 2..4;
/// Seeds of CI for [`Scenario::Disaster`].
const DISASTER_SEEDS: Range<u64> = 0..24;
/// Seeds that once found something wrong.
const FOUND: &[(u64, &str)] = &[(4, "a change of voters that was refused was tried again without a pause")];
const RANDOM: &str = "#include <stdlib.h>
#include <string.h>
#include <sys/types.h>
ssize_t getrandom(void *to, size_t length, unsigned flags) { memset(to, atoi(getenv(\"RUN\")), length); return length; }
";

#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// Faults that Raft tolerates.
    Trouble,
    /// Faults that fork its log.
    Disaster,
}

/// Makes the system's random numbers those of `RANDOM` for whoever is started with it.
fn library(directory: &Path) -> PathBuf {
    let (source, library) = (directory.join("random.c"), directory.join("random.so"));
    std::fs::write(&source, RANDOM).unwrap();
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.unwrap().success(), "cc does not compile {}", source.display());
    library
}

/// A process for one run.
fn process(scenario: Scenario, seed: u64, library: &Path) -> Command {
    let mut process = Command::new(std::env::current_exe().unwrap());
    process
        .args(["--exact", "one_run", "--ignored", "--nocapture"])
        .env("LD_PRELOAD", library)
        .env("SCENARIO", format!("{scenario:?}"))
        .env("RUN", seed.to_string());
    process
}

/// What a run said last of itself; `None`: it has failed.
fn outcome(run: &Output) -> Option<Outcome> {
    let said = String::from_utf8_lossy(&run.stdout);
    let (_, outcome) = said.lines().find_map(|line| line.split_once("outcome: "))?;
    let numbers: Vec<u64> = outcome.split(' ').map(|number| number.parse().unwrap()).collect();
    let &[steps, writes, trace] = numbers.as_slice() else { panic!("{outcome}") };
    run.status.success().then(|| Outcome { steps, writes, trace: trace.try_into().unwrap() })
}

/// In the process of one run.
#[test]
#[ignore = "started by the others"]
fn one_run() {
    let Ok(seed) = std::env::var("RUN") else { return };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let (seed, told) = (seed.parse().unwrap(), std::env::var_os("TOLD").is_some());
    let Outcome { steps, writes, trace } = match std::env::var("SCENARIO").as_deref() {
        Ok("Disaster") => runtime.block_on(simulation::disaster::run(seed, told)),
        Ok(_) | Err(_) => runtime.block_on(simulation::run(seed, told)),
    };
    println!("\noutcome: {steps} {writes} {trace}");
    // What still runs there has nothing more to say.
    runtime.shutdown_background();
}

/// One after the other on each core. The errors say how to see a run again.
fn run_all(scenario: Scenario, seeds: &[u64], library: &Path) -> Vec<Result<Outcome, String>> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut ended = Vec::new();
        while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let run = process(scenario, *seed, library).output().unwrap();
            ended.push(outcome(&run).ok_or_else(|| format!("SEED={seed}: {}", reason(&run))));
        }
        ended
    };
    thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let all: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        all.into_iter().flat_map(|one| one.join().unwrap()).collect()
    })
}

/// What a run that failed said first.
fn reason(run: &Output) -> String {
    let said = String::from_utf8_lossy(&run.stderr);
    let reason = said.lines().find(|line| !line.is_empty() && !line.starts_with("thread"));
    reason.unwrap_or("it ended").to_owned()
}

/// `SEEDS=FROM..TO`, or those of CI.
fn seeds(scenario: Scenario) -> Vec<u64> {
    let Ok(range) = std::env::var("SEEDS") else {
        return match scenario {
            Scenario::Trouble => FOUND.iter().map(|(seed, _)| *seed).chain(SEEDS).collect(),
            Scenario::Disaster => DISASTER_SEEDS.collect(),
        };
    };
    let (from, to) = range.split_once("..").expect("SEEDS=FROM..TO");
    (from.parse().unwrap()..to.parse().unwrap()).collect()
}

#[test]
fn no_trouble_loses_a_write_or_leaves_a_rollout_behind() {
    check(Scenario::Trouble);
}

#[test]
fn no_disaster_loses_a_write_or_splits_the_replicas_without_an_alarm() {
    check(Scenario::Disaster);
}

fn check(scenario: Scenario) {
    let directory = tempfile::tempdir().unwrap();
    let library = library(directory.path());
    if let Ok(seed) = std::env::var("SEED") {
        let run = process(scenario, seed.parse().unwrap(), &library).env("TOLD", "1").status();
        assert!(run.unwrap().success());
        return;
    }
    let (mut steps, mut writes, mut failed) = (0, 0, Vec::new());
    let ended = run_all(scenario, &seeds(scenario), &library);
    let count = ended.len();
    for run in ended {
        match run {
            Ok(outcome) => (steps, writes) = (steps + outcome.steps, writes + outcome.writes),
            Err(why) => failed.push(why),
        }
    }
    println!("{count} runs, {steps} steps, {writes} writes acknowledged");
    assert!(failed.is_empty(), "{} of {count} runs failed:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn a_seed_is_always_the_same_run() {
    let directory = tempfile::tempdir().unwrap();
    let twice = run_all(Scenario::Trouble, &[1, 1], &library(directory.path()));
    assert!(twice[0].is_ok(), "{twice:?}");
    assert_eq!(twice[0], twice[1]);
}
