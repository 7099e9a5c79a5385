//! Measures the CPU usage of other processes during the benchmark.

use std::{fs, sync::Mutex, time::Instant};

/// `USER_HZ`, the unit of CPU times in `/proc`. User space sees the same value on every Linux system (proc(5)).
const TICKS_PER_SECOND: f64 = 100.0;

/// Total CPU seconds used by the worker processes of the benchmarked proxies. The benchmark must sum them itself: the
/// kernel adds a child's CPU time to its parent only when the child is reaped, and each proxy is killed before it reaps
/// its workers.
static WORKER_SECONDS: Mutex<f64> = Mutex::new(0.0);

/// Records CPU time that the benchmarked proxy's worker processes have used. The benchmark measures the CPU use of
/// unrelated processes as background noise, and must not count this time as such.
pub(crate) fn record_workers(seconds: f64) {
    *WORKER_SECONDS.lock().unwrap() += seconds;
}

pub(crate) struct NoiseMonitor {
    since: Instant,
    busy: f64,
    own: f64,
}

impl NoiseMonitor {
    pub(crate) fn start() -> NoiseMonitor {
        NoiseMonitor { since: Instant::now(), busy: busy_seconds(), own: own_seconds() }
    }

    /// Average number of CPUs that other processes have used since this measurement began, excluding the benchmark
    /// process and the benchmarked proxies that it has stopped.
    pub(crate) fn cpus(&self) -> f64 {
        let others =
            (busy_seconds() - self.busy) - (own_seconds() - self.own) - *WORKER_SECONDS.lock().unwrap();
        (others / self.since.elapsed().as_secs_f64()).max(0.0)
    }
}

/// Total busy time of all CPUs in seconds: user, nice, system, irq and softirq.
fn busy_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let ticks = stat.lines().next().unwrap_or_default().split_whitespace().skip(1);
    let ticks: Vec<f64> = ticks.filter_map(|ticks| ticks.parse().ok()).collect();
    [0, 1, 2, 5, 6].iter().filter_map(|&index| ticks.get(index)).sum::<f64>() / TICKS_PER_SECOND
}

fn own_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Skip the command name, which may contain anything. utime is field 14; stime and the children's times follow.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(4).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND
}
