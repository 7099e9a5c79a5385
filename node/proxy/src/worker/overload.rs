//! Measures the memory of the process, and derives what requests and the cache may use.
//!
//! As memory runs out, the cache is evicted, compression stops, new requests are refused, and stalled streams are reset; see
//! [`crate::limit::memory`]. Memory that requests did not reserve, such as that of idle connections, can still fill the
//! budget. New connections are then rejected, before the OOM killer ends the process.
//!
//! Anonymous memory and the kernel's objects for sockets count; file-backed pages can be reclaimed.

use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use flotilla_http::window_budget::WindowBudget;
use flotilla_net::runtime::descriptors::Ceiling;

use crate::{
    cache::Caches,
    limit::{admission::Admission, memory::MemoryBudget},
};

mod claims;

use claims::Claims;

/// Minimum interval between samples of the process's memory usage, which applies near the memory limit.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The fastest growth of memory usage that overload protection expects, in bytes per millisecond (about 2 GiB/s).
const GROWTH_BYTES_PER_MILLI: u64 = 2 << 20;
/// Memory usage, in percent of the memory budget, at which the proxy starts to reject new connections. It accepts them
/// again below a lower threshold (`LOW_WATERMARK_PERCENT`). Without this hysteresis, it would alternate between
/// accepting and rejecting connections.
const HIGH_WATERMARK_PERCENT: u64 = 95;
const LOW_WATERMARK_PERCENT: u64 = 90;
/// How much of the budget the process may fill with requests and the cache. The rest is for connections and the control
/// plane.
const TRAFFIC_PERCENT: u64 = 85;
/// How much of the budget the processes of several reloads may take together, so that some is left for requests.
const PROCESSES_PERCENT: u64 = 75;
/// The most that the cache leaves free for the requests that arrive before it can be evicted.
const CACHE_HEADROOM_MAX: u64 = 1 << 30;
/// What the kernel charges to the control group for an idle socket: about 3 KiB, depending on its version and on IPv6.
const SOCKET_BYTES: u64 = 4 << 10;

/// The overload state of the process: whether new connections are rejected because of memory pressure.
pub(crate) struct Overload {
    is_shedding: AtomicBool,
    /// Memory that connections may use, in bytes; `None` = no limit.
    pub(crate) budget: Option<u64>,
    /// The part of the process's memory budget that is available for growing flow-control windows.
    pub(crate) windows: Arc<WindowBudget>,
    pub(crate) requests: Arc<MemoryBudget>,
    pub(crate) descriptors: Ceiling,
    /// The last result of [`unreserved`].
    unreserved: AtomicU64,
    /// The ids of the other processes that share the budget.
    siblings: ArcSwap<Vec<u32>>,
    claims: OnceLock<Option<Claims>>,
    /// Whether the proxy shuts down. It then bypasses its cache, and its memory no longer grows.
    pub(crate) is_stopping: AtomicBool,
    pub(crate) admission: Weak<Admission>,
}

impl Overload {
    /// Creates the overload state for a memory budget in bytes; 0 = no limit, `None` = the memory limit of this
    /// process.
    pub(crate) fn new(budget: Option<u64>) -> Overload {
        let budget = budget.or_else(memory_limit).filter(|budget| *budget > 0);
        Overload {
            is_shedding: AtomicBool::new(false),
            budget,
            windows: WindowBudget::new(budget),
            requests: Arc::new(MemoryBudget::unlimited()),
            descriptors: Ceiling::for_traffic(),
            unreserved: AtomicU64::new(0),
            siblings: ArcSwap::default(),
            claims: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            admission: Weak::new(),
        }
    }

    pub(crate) fn is_shedding(&self) -> bool {
        self.is_shedding.load(Relaxed)
    }

    /// Samples memory usage, and adapts the limits to it. Returns the time until the next sample is due.
    pub(crate) fn sample(&self, caches: &Caches) -> Duration {
        let connections = self.admission.upgrade().map_or(0, |admission| admission.open_connections());
        let (Some(budget), Some(used)) = (self.budget, memory_used("self", connections)) else {
            return SAMPLE_INTERVAL_MIN;
        };
        let (before, reserved) = (self.unreserved.load(Relaxed), self.requests.reserved());
        let other = unreserved(before, used.saturating_sub(caches.evictable_bytes()), reserved);
        self.unreserved.store(other, Relaxed);
        let (claims, siblings) = (self.claims.get().and_then(Option::as_ref), self.siblings.load());
        claims.inspect(|claims| claims.set(std::process::id(), other + reserved + caches.evictable_bytes()));
        let (other, used) = siblings.iter().fold((other, used), |(other, used), id| {
            let Some(resident) = memory_used(id, 0) else { return (other, used) };
            (other + resident.max(claims.map_or(0, |claims| claims.get(*id))), used + resident)
        });
        self.requests.set_available((budget / 100 * TRAFFIC_PERCENT).saturating_sub(other));
        self.requests.set_ceiling((budget / 100 * HIGH_WATERMARK_PERCENT).saturating_sub(other));
        let is_stopping = self.is_stopping.load(Relaxed);
        caches.limit_capacity(if is_stopping { 0 } else { cache_limit(self.requests.free()) });
        let was_shedding = self.is_shedding();
        let now_shedding = should_shed(was_shedding, used, budget);
        self.is_shedding.store(now_shedding, Relaxed);
        flotilla_net::metrics::set_memory_usage(used, budget, now_shedding);
        match (was_shedding, now_shedding) {
            (false, true) => {
                tracing::warn!(used, budget, "memory is nearly exhausted: rejecting new connections")
            }
            (true, false) => tracing::info!(used, budget, "memory pressure ended: accepting new connections"),
            (false, false) | (true, true) => {}
        }
        if siblings.is_empty() || is_stopping { sample_interval(used, budget) } else { SAMPLE_INTERVAL_MIN }
    }

    pub(crate) fn footprint(&self) -> (u64, u64) {
        (self.unreserved.load(Relaxed), self.siblings.load().iter().filter_map(|id| memory_used(id, 0)).sum())
    }

    pub(crate) fn has_room_beside(&self, predecessor: u64, older: &[u32]) -> bool {
        let siblings = older.iter().filter_map(|id| memory_used(id, 0)).sum();
        self.budget.is_none_or(|budget| successor_fits(predecessor, siblings, budget))
    }

    pub(crate) fn has_room_for_requests(&self) -> bool {
        self.budget
            .zip(memory_used("self", 0))
            .is_none_or(|(budget, used)| used < budget / 100 * TRAFFIC_PERCENT)
    }

    pub(crate) fn set_siblings(&self, ids: Vec<u32>, caches: &Caches) {
        self.claims.get_or_init(Claims::open);
        let ids = Arc::new(ids);
        if self.siblings.swap(Arc::clone(&ids)) != ids {
            self.sample(caches);
        }
    }
}

/// Estimates how much of `used` belongs to no reservation. Requests hold anything from none to all that they have
/// reserved, so the estimate changes only as far as it must.
fn unreserved(before: u64, used: u64, reserved: u64) -> u64 {
    before.clamp(used.saturating_sub(reserved), used)
}

/// A successor will need as much as this process has outside its requests and cache.
fn successor_fits(own: u64, siblings: u64, budget: u64) -> bool {
    siblings < budget / 10 || siblings + 2 * own <= budget / 100 * PROCESSES_PERCENT
}

fn cache_limit(free: u64) -> u64 {
    (free / 3).max(free.saturating_sub(CACHE_HEADROOM_MAX))
}

/// Returns the delay until memory usage is sampled again. The delay is short enough that usage cannot come close to
/// `budget` in the meantime.
fn sample_interval(used: u64, budget: u64) -> Duration {
    let headroom = (budget / 100 * LOW_WATERMARK_PERCENT).saturating_sub(used);
    Duration::from_millis(headroom / GROWTH_BYTES_PER_MILLI).clamp(SAMPLE_INTERVAL_MIN, SAMPLE_INTERVAL_MAX)
}

/// Whether memory usage requires rejecting new connections, with hysteresis on the previous state.
fn should_shed(was_shedding: bool, used: u64, budget: u64) -> bool {
    let percent = if was_shedding { LOW_WATERMARK_PERCENT } else { HIGH_WATERMARK_PERCENT };
    u128::from(used) * 100 >= u128::from(budget) * u128::from(percent)
}

/// Returns the memory of a process and its sockets, in bytes; `None` if the system does not report it.
fn memory_used(process: impl Display, connections: usize) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    // Since Linux 6.2, the size of this directory is the number of descriptors. Listing it would be too slow.
    let descriptors = std::fs::metadata(format!("/proc/{process}/fd")).map_or(0, |directory| directory.len());
    let sockets = if descriptors == 0 { 2 * connections as u64 } else { descriptors };
    Some(parse_kb_field(&status, "RssAnon:")? + sockets * SOCKET_BYTES)
}

/// Returns the memory that this process may use, in bytes: the smallest of the machine's memory and the limits of its
/// control groups.
fn memory_limit() -> Option<u64> {
    let machine = parse_kb_field(&std::fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")?;
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = cgroup_limit_files(&groups).into_iter().filter_map(|file| {
        // A cgroup without a limit has the value `max`, which does not parse as a number.
        std::fs::read_to_string(file).ok()?.trim().parse().ok()
    });
    Some(limits.fold(machine, u64::min))
}

/// Parses a `Name:   123 kB` line of a `/proc` file and returns the value in bytes (proc(5)).
fn parse_kb_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the files with the memory limits of a process's control groups, from its own to the outermost (cgroups(7)).
fn cgroup_limit_files(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else { continue };
        let (root, name) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let group = Path::new(group.trim_start_matches('/'));
        files.extend(group.ancestors().map(|group| Path::new(root).join(group).join(name)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_ends_old_processes_only_if_they_take_the_memory_that_it_needs() {
        for (own, siblings, fits) in [(170, 340, true), (170, 510, false), (600, 10, true), (600, 200, false)]
        {
            assert_eq!(successor_fits(own, siblings, 1_000), fits, "{own} {siblings}");
        }
    }

    #[test]
    fn memory_is_sampled_more_often_near_the_budget() {
        for (used_mib, millis) in [(100, 1000), (8_000, 500), (8_900, 100), (11_000, 100)] {
            assert_eq!(sample_interval(used_mib << 20, 10_000 << 20), Duration::from_millis(millis));
        }
    }

    #[test]
    fn memory_that_is_reserved_but_not_used_yet_hides_no_other_use() {
        for (used, reserved, expected) in
            [(30, 0, 30), (30, 50, 30), (80, 50, 30), (95, 50, 45), (20, 50, 20)]
        {
            assert_eq!(unreserved(30, used, reserved), expected);
        }
    }

    #[test]
    fn shedding_starts_at_the_high_watermark_and_stops_below_the_low_one() {
        let mut is_shedding = false;
        for (used, expected) in [
            (0, false),
            (949, false),
            (950, true),
            (949, true),
            (900, true),
            (899, false),
            (949, false),
            (2000, true),
        ] {
            is_shedding = should_shed(is_shedding, used, 1000);
            assert_eq!(is_shedding, expected, "{used}");
        }
        assert!(should_shed(false, u64::MAX, u64::MAX), "no overflow");
    }

    #[test]
    fn the_memory_of_sibling_processes_counts_against_the_budget() {
        let (budget, caches) = (memory_used("self", 0).unwrap() * 100, Caches::new(None, None));
        let overload = Overload::new(Some(budget));
        for (siblings, is_shedding) in [(0, false), (1_000, true), (0, false)] {
            overload.siblings.store(Arc::new(vec![std::process::id(); siblings]));
            overload.sample(&caches);
            assert_eq!((overload.is_shedding(), overload.requests.free() == 0), (is_shedding, is_shedding));
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn descriptors_count_as_memory() {
        use std::{io::Read as _, process::Stdio};

        let script = "for _ in {1..800}; do exec {fd}<&0; done; echo; read";
        let mut shell = std::process::Command::new("bash");
        let mut child =
            shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let used = memory_used(child.id(), 400);
        child.wait().unwrap();
        assert!(used > Some(800 * SOCKET_BYTES), "{used:?}");
    }

    #[test]
    fn sizes_are_read_in_bytes() {
        let status = "Name:\tx\nVmRSS:\t   9 kB\nRssAnon:\t    1234 kB\nRssFile:\t 5 kB\n";
        assert_eq!(parse_kb_field(status, "RssAnon:"), Some(1234 * 1024));
        assert_eq!(parse_kb_field(status, "RssShmem:"), None);
        assert_eq!(parse_kb_field("RssAnon: many kB\n", "RssAnon:"), None);
    }

    #[test]
    fn the_limits_of_all_ancestor_cgroups_apply() {
        let files = |groups: &str| -> Vec<String> {
            cgroup_limit_files(groups).iter().map(|file| file.display().to_string()).collect()
        };
        assert_eq!(
            files("0::/a.slice/b\n"),
            [
                "/sys/fs/cgroup/a.slice/b/memory.max",
                "/sys/fs/cgroup/a.slice/memory.max",
                "/sys/fs/cgroup/memory.max"
            ]
        );
        assert_eq!(files("3:cpu:/x\n2:blkio,memory:/\n"), ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_uses_less_than_its_memory_limit() {
        assert!(memory_used("self", 0).unwrap() > 0);
        assert!(memory_used("self", 0).unwrap() < memory_limit().unwrap());
        assert_eq!(Overload::new(Some(0)).budget, None);
        assert_eq!(Overload::new(Some(7)).budget, Some(7));
    }
}
