//! Measures this node's load for its reports to the leader: new sessions, connections and CPU time.

use std::{collections::BTreeMap, time::Duration};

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
    cluster::observed::{AppLoad, NodeLoad},
};

const CERTIFICATES_INTERVAL: Duration = Duration::from_secs(10);
/// Bounds the size of a status report.
const EXPIRING_MAX: usize = 16;
/// Minimum length of the window over which the node measures its load; rates from shorter windows are too noisy.
const WINDOW: Duration = Duration::from_secs(1);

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
    expiring: Vec<ExpiringCertificate>,
    expiring_due_at: Instant,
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
            expiring: Vec::new(),
            expiring_due_at: now,
        }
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
            old_processes: Vec::new(),
            quiet_for: now.duration_since(self.quiet_since),
            cpu_percent: self.cpu_percent,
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
        self.rates = counts
            .filter(|(_, count)| *count > 0)
            .map(|(app, count)| (app, (count * 1000).div_ceil(millis)))
            .collect();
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
    fn a_node_reports_overload_when_memory_is_low() {
        // Every process exceeds a budget of one byte.
        for (memory_budget, expected) in [(Some(1), true), (Some(0), false)] {
            let config = ProxyConfig { workers: 1, memory_budget, ..ProxyConfig::default() };
            let proxy = Proxy::start(config).unwrap();
            assert_eq!(LoadMeter::start().measure(&proxy).overloaded, expected, "{memory_budget:?}");
        }
    }
}
