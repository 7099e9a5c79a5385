//! Measures this node's load for its reports to the leader: new sessions, connections and CPU time.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use flotilla_api::v1::ExpiringCertificate;
use flotilla_proxy::Proxy;
use flotilla_proxy::certificate::select::Kind;
use flotilla_spec::AppName;
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike as _,
};
use tokio::time::Instant;

use crate::{
    balancer::local::WORKER_STALL_MAX,
    cluster::observed::{AppLoad, Baseline, NodeLoad},
};

const CERTIFICATES_INTERVAL: Duration = Duration::from_secs(10);
/// Bounds the size of a status report.
const EXPIRING_MAX: usize = 16;
/// Minimum length of the window over which the node measures its load; rates from shorter windows are too noisy.
const WINDOW: Duration = Duration::from_secs(1);
/// How much history of each app's load is kept, as the baseline against which traffic during a rollout is compared.
const BASELINE_PERIOD: Duration = Duration::from_secs(10);
/// How long an app must have received requests continuously before its traffic counts as steady rather than bursty,
/// when a rollout's baseline load is measured.
const STEADY_PERIOD: Duration = Duration::from_secs(2);

pub(crate) struct LoadMeter {
    /// Start of the current time window over which the node measures its session rate and CPU usage.
    window_start: Instant,
    /// Each app's total number of started sessions at the start of the current load measurement window.
    started: BTreeMap<AppName, u64>,
    cpu_time: Duration,
    cpus: usize,
    /// New sessions per second for each app in the last complete load measurement window.
    rates: BTreeMap<AppName, u64>,
    cpu_percent: u32,
    total_started: u64,
    /// When a request or session last began.
    idle_since: Instant,
    sessions: u64,
    /// When a session last began.
    quiet_since: Instant,
    /// Whether any app had open connections or new requests when the node last measured its load.
    had_load: bool,
    /// The completed time windows in which this node's load was measured, newest first.
    history: VecDeque<PastWindow>,
    expiring: Vec<ExpiringCertificate>,
    expiring_due_at: Instant,
}

/// A completed load measurement window, with the number of sessions that each app started in it. Idle apps are omitted.
struct PastWindow {
    duration: Duration,
    started: BTreeMap<AppName, u64>,
}

impl LoadMeter {
    pub(crate) fn start() -> Self {
        let now = Instant::now();
        Self {
            window_start: now,
            started: BTreeMap::new(),
            cpu_time: process_cpu_time(),
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            rates: BTreeMap::new(),
            cpu_percent: 0,
            total_started: 0,
            idle_since: now,
            sessions: 0,
            quiet_since: now,
            had_load: false,
            history: VecDeque::new(),
            expiring: Vec::new(),
            expiring_due_at: now,
        }
    }

    /// Load of an app on this node in the last few seconds.
    pub(crate) fn baseline(&self, app: &AppName) -> Baseline {
        compute_baseline(&self.history, app)
    }

    pub(crate) fn measure(&mut self, proxy: &Proxy) -> NodeLoad {
        let now = Instant::now();
        // An idle node need not visit each of its apps.
        let was_idle = !self.had_load && self.idle_since <= self.window_start;
        let apps = if was_idle && proxy.connections() == 0 && proxy.requests_started() == self.total_started {
            self.advance_window(now, None);
            BTreeMap::new()
        } else {
            self.measure_apps(proxy, now)
        };
        self.had_load = !apps.is_empty();
        let sessions = proxy.sessions_started();
        if sessions != self.sessions {
            (self.sessions, self.quiet_since) = (sessions, now);
        }
        if now >= self.expiring_due_at {
            (self.expiring, self.expiring_due_at) =
                (expiring_certificates(proxy), now + CERTIFICATES_INTERVAL);
        }
        NodeLoad {
            expiring: self.expiring.clone(),
            concerns: flotilla_proxy::Concern::all(),
            unanswered: BTreeMap::new(),
            accepted: BTreeMap::new(),
            old_processes: Vec::new(),
            quiet_for: now.duration_since(self.quiet_since),
            cpu_percent: self.cpu_percent,
            failover_choices: proxy.failover_choices(),
            apps,
            overloaded: proxy.is_overloaded(),
            is_stalled: proxy.stalled_for() >= WORKER_STALL_MAX,
            panics: crate::telemetry::panics::count(),
            has_inexact_limits: !proxy.shared_limits().is_exact(),
        }
    }

    /// Returns the load of each app on this node that has any.
    fn measure_apps(&mut self, proxy: &Proxy, now: Instant) -> BTreeMap<AppName, AppLoad> {
        let loads: Vec<_> = proxy
            .loads()
            .into_iter()
            .filter_map(|load| Some((AppName::parse(&load.app).ok()?, load.connections, load.begun)))
            .collect();
        let total_started = loads.iter().map(|(_, _, started)| started).sum();
        if total_started != self.total_started {
            (self.total_started, self.idle_since) = (total_started, now);
        }
        let started = loads.iter().map(|(app, _, started)| (app.clone(), *started)).collect();
        self.advance_window(now, Some(started));
        let apps = loads.into_iter().map(|(app, connections, _)| {
            let requests_per_second = self.rates.get(&app).copied().unwrap_or(0);
            (app, AppLoad { connections, requests_per_second })
        });
        apps.filter(|(_, load)| *load != AppLoad::default()).collect()
    }

    /// Ends the current time window over which the node measures its load, if the window has lasted long enough, and
    /// starts a new one. `started` has each app's total number of sessions; `None` if none has started in the window.
    fn advance_window(&mut self, now: Instant, started: Option<BTreeMap<AppName, u64>>) {
        let window = now.duration_since(self.window_start);
        if window < WINDOW {
            return;
        }
        let millis = u64::try_from(window.as_millis()).unwrap_or(u64::MAX).max(1);
        let counts = started.iter().flatten().map(|(app, started)| {
            let previous = self.started.get(app).copied().unwrap_or(0);
            // The count restarts at 0 if an app is removed and added again.
            (app.clone(), started.saturating_sub(previous))
        });
        let counts: BTreeMap<AppName, u64> = counts.filter(|(_, count)| *count > 0).collect();
        self.rates = counts.iter().map(|(app, count)| (app.clone(), count * 1000 / millis)).collect();
        self.history.push_front(PastWindow { duration: window, started: counts });
        let mut retained = Duration::ZERO;
        self.history.retain(|past| {
            retained += past.duration;
            retained < BASELINE_PERIOD + past.duration
        });
        let cpu_time = process_cpu_time();
        let used = cpu_time.saturating_sub(self.cpu_time).as_millis() * 100;
        self.cpu_percent =
            u32::try_from(used / (u128::from(millis) * self.cpus as u128)).unwrap_or(100).min(100);
        (self.window_start, self.cpu_time) = (now, cpu_time);
        if let Some(started) = started {
            self.started = started;
        }
    }
}

fn compute_baseline(past: &VecDeque<PastWindow>, app: &AppName) -> Baseline {
    let (mut elapsed, mut total, mut since_first) = (Duration::ZERO, 0, Duration::ZERO);
    let mut least = None;
    for past in past {
        let count = past.started.get(app).copied().unwrap_or(0);
        if elapsed < STEADY_PERIOD {
            let rate = per_minute(count, past.duration);
            least = Some(least.unwrap_or(rate).min(rate));
        }
        elapsed += past.duration;
        total += count;
        since_first = if count > 0 { elapsed } else { since_first };
    }
    // Traffic is not steady until there is enough history.
    let min_rate = least.filter(|_| elapsed >= STEADY_PERIOD).unwrap_or(0);
    Baseline { requests: per_minute(total, since_first), min_rate, rejected: 0 }
}

/// Converts `count` events in `time` to a rate per minute.
pub(crate) fn per_minute(count: u64, time: Duration) -> u64 {
    let count = u128::from(count) * 60_000 / time.as_millis().max(1);
    u64::try_from(count).unwrap_or(u64::MAX)
}

/// The user and system CPU time that this process has used.
fn process_cpu_time() -> Duration {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else { return Duration::ZERO };
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Duration::from_micros(u64::try_from(micros).unwrap_or(0))
}

fn expiring_certificates(proxy: &Proxy) -> Vec<ExpiringCertificate> {
    let (now, millis) =
        (crate::host::clock::now(), |seconds: i64| u64::try_from(seconds).unwrap_or(0) * 1000);
    let imported = proxy.certificates().into_iter().filter(|entry| entry.kind == Kind::Imported);
    let expiring = imported.filter_map(|entry| {
        let (not_before_ms, not_after_ms) = (millis(entry.facts.not_before), millis(entry.facts.not_after));
        crate::certificates::expiry(not_before_ms..not_after_ms, now)?;
        Some(ExpiringCertificate { name: entry.name.clone(), not_before_ms, not_after_ms })
    });
    let mut expiring: Vec<_> = expiring.collect();
    expiring.sort_by_key(|certificate| certificate.not_after_ms);
    expiring.truncate(EXPIRING_MAX);
    expiring
}

#[cfg(test)]
mod tests {
    use flotilla_proxy::ProxyConfig;

    use super::*;

    #[test]
    fn the_baseline_is_steady_only_if_requests_arrived_continuously() {
        let web = AppName::parse("web").unwrap();
        // The cases: requests in each second, newest first; requests per minute; the minimum rate per minute.
        for (seconds, requests, min_rate) in [
            (&[][..], 0, 0),
            (&[0, 0, 0, 0, 0], 0, 0),
            (&[90, 110, 90, 110], 6000, 5400),
            (&[90, 110, 0, 0, 0], 6000, 5400),
            // The traffic has just started, or has paused.
            (&[100], 6000, 0),
            (&[100, 0, 0], 6000, 0),
            (&[0, 0, 300, 0, 0], 6000, 0),
        ] {
            let past = |count: &u64| {
                let started =
                    if *count > 0 { BTreeMap::from([(web.clone(), *count)]) } else { BTreeMap::new() };
                PastWindow { duration: Duration::from_secs(1), started }
            };
            let expected = Baseline { requests, min_rate, rejected: 0 };
            assert_eq!(compute_baseline(&seconds.iter().map(past).collect(), &web), expected, "{seconds:?}");
        }
    }

    #[test]
    fn a_node_reports_overload_when_memory_is_low() {
        // Every process exceeds a budget of one byte.
        for (memory_budget, expected) in [(Some(1), true), (Some(0), false)] {
            let config = ProxyConfig { workers: 1, memory_budget, ..ProxyConfig::default() };
            let proxy = Proxy::start(config).unwrap();
            assert_eq!(LoadMeter::start().measure(&proxy).overloaded, expected, "{memory_budget:?}");
        }
    }
}
