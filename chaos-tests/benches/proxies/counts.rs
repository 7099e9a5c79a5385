//! Counts Flotilla's user-space instructions, system calls and cache misses per request with callgrind. Unlike CPU
//! time, most counts hardly vary between runs, so a check can fail on a small regression. Under valgrind, reading the
//! clock is a system call too.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use crate::{
    harness::Harness,
    proxy::{Capabilities, RunningProxy, callgrind},
    row::{Row, operations},
    targets,
};

/// The benchmark cases for which instructions and system calls are counted.
const ROWS: [&str; 7] = ["h1-64", "h1-close", "h2c", "browser", "site-h1", "site-browser", "l4-ping"];
/// The cases in which two runs of one binary differ by more than [`TOLERANCE`], so their counts are means.
const NOISY_ROWS: [&str; 2] = ["browser", "site-browser"];
const NOISY_RUNS: usize = 8;
/// The case for which cache misses are counted as well.
const LIGHT_ROW: &str = "h1-light";
/// The name of each count, and the callgrind events that add up to it.
const METRICS: [(&str, &[&str]); 4] = [
    ("instructions", &["Ir"]),
    ("system calls", &["sysCount"]),
    ("code misses", &["I1mr"]),
    ("data misses", &["D1mr", "D1mw"]),
];
const WARM_UP_REQUESTS: u64 = 1_000;
const REQUESTS: u64 = 10_000;
/// The factor by which the benchmark's instructions or system calls per request may exceed their baseline.
const TOLERANCE: f64 = 1.03;
/// Smallest increase in system calls per request that the benchmark treats as a regression. With io_uring, a request's
/// I/O takes only a fraction of a system call, which varies with the batch size.
const INCREASE_MIN: f64 = 0.25;

/// Instructions or system calls per request, keyed by benchmark case and metric, such as `h1-64 instructions`.
pub(crate) type Counts = BTreeMap<String, f64>;

/// Measures and prints instructions and system calls per request for the main benchmark cases in `rows`. Each case also
/// runs without io_uring, because batching would hide an extra read or write from the system call count.
pub(crate) fn measure(rows: &[&Row], capabilities: Capabilities) -> Counts {
    let (mut harness, mut counts) = (Harness::new(), Counts::new());
    let targets = targets(&mut harness);
    println!("| row | {} |\n|---|---|---|---|---|", METRICS.map(|(metric, _)| metric).join(" | "));
    for row in rows {
        let proxies: &[_] = match row.name {
            LIGHT_ROW => &[callgrind::WITH_COLD_CACHES],
            name if ROWS.contains(&name) => &callgrind::PROXIES,
            _ => &[],
        };
        for proxy in proxies {
            let proxy = proxy.with(row.configuration);
            let runs = if NOISY_ROWS.contains(&row.name) { NOISY_RUNS } else { 1 };
            let (mut profiles, mut requests) = (Vec::new(), 0.0);
            for _ in 0..runs {
                let running = RunningProxy::start(&proxy, &mut harness, &targets, capabilities, 1, Some("0"));
                row.send_requests(&mut harness, &running, WARM_UP_REQUESTS);
                control(&running, "--zero");
                let result = row.send_requests(&mut harness, &running, REQUESTS);
                control(&running, "--dump");
                assert_eq!(result.failed, 0, "{}: {:?}", row.name, result.first_error);
                let profile = running.directory().join(format!("{}.1", callgrind::PROFILE));
                profiles.push(fs::read_to_string(profile).unwrap());
                requests += operations(&result);
            }
            let name = format!("{} {}", row.name, proxy.name);
            let cells = METRICS.map(|(metric, events)| {
                let totals =
                    profiles.iter().flat_map(|profile| events.iter().map(|event| total(profile, event)));
                let Some(sum) = totals.sum::<Option<f64>>() else { return String::new() };
                let count = sum / requests;
                counts.insert(format!("{name}, {metric}"), count);
                format!("{count:.2}")
            });
            println!("| {name} | {} |", cells.join(" | "));
        }
    }
    counts
}

pub(crate) fn save(counts: &Counts, file: &Path) {
    fs::write(file, counts.iter().map(|(name, count)| format!("{name}\t{count:.2}\n")).collect::<String>())
        .unwrap();
}

/// Compares the instructions and system calls per request with those in a baseline file, and returns a message for each
/// regression.
pub(crate) fn regressions(counts: &Counts, file: &Path) -> Vec<String> {
    let baseline = crate::ratio::read_baseline(file);
    let check = |(name, &count): (&String, &f64)| match baseline.get(name).map(|known| known.median) {
        Some(known) if count <= (known * TOLERANCE).max(known + INCREASE_MIN) => None,
        Some(known) => Some(format!("{name}: {count:.2}, was {known:.2}")),
        None => Some(format!("{name}: not in {}", file.display())),
    };
    counts.iter().filter_map(check).collect()
}

fn control(running: &RunningProxy, command: &str) {
    let output =
        Command::new("callgrind_control").args([command, &running.pid().to_string()]).output().unwrap();
    assert!(output.status.success(), "callgrind_control {command} failed: {output:?}");
}

/// Returns the total count of one event type in a callgrind profile; `None` if it was not collected.
fn total(profile: &str, event: &str) -> Option<f64> {
    let fields =
        |label| profile.lines().find_map(|line| line.strip_prefix(label)).unwrap().split_whitespace();
    fields("events:").zip(fields("totals:")).find(|(name, _)| *name == event)?.1.parse().ok()
}
