//! Readiness and liveness probes of apps. They run through a config generation's own listener, routes and upstreams,
//! before and while it serves. This module schedules probes and evaluates their results; `run` executes a single probe.
//!
//! A readiness probe must pass before the generation counts as ready. If it fails later, the rollout's observation
//! period (bake time) fails, and the node ranks as if it had lost a pool.
//! A liveness probe runs only while the generation serves. A liveness failure during the
//! generation's rollout rolls it back; a later failure is only reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use flotilla_proxy::{Dependency, ProbeListener, Proxy, model::Protocol};
use flotilla_raft_store::Teams;
use flotilla_spec::{self as spec, AppName};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    GenerationKey,
    awaited::{Pending, is_unchecked},
};
use crate::{
    cluster::observed::{ProbeKind, ProbeReport, ProbeState},
    config::Config,
    security::teams::TeamPermits,
    telemetry::metrics,
};

mod run;

/// Maximum number of health probes of one team that run concurrently on a node; the others wait for a permit.
const CONCURRENT_PROBES_MAX: usize = 64;
/// How often a probe that has not run yet looks whether its targets have been checked.
const FIRST_RUN_POLL: Duration = Duration::from_millis(50);

/// The node's local settings for running readiness and liveness probes, and the node's name.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProbeSettings {
    /// Directory of the programs that readiness and liveness probes of type `command` may run; `None` disables such
    /// probes.
    pub(crate) commands: Option<PathBuf>,
    pub node: String,
}

/// The consecutive passes and failures of one readiness or liveness probe, and the resulting state.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ProbeHistory {
    rise: u32,
    fall: u32,
    passes: u32,
    failures: u32,
    state: ProbeState,
    error: Option<String>,
}

impl ProbeHistory {
    fn new(probe: &spec::Probe) -> Self {
        let (rise, fall) = (probe.rise, probe.fall);
        Self { rise, fall, passes: 0, failures: 0, state: ProbeState::Pending, error: None }
    }

    fn record(&mut self, result: Result<(), String>) {
        match result {
            Ok(()) => {
                (self.passes, self.failures) = (self.passes.saturating_add(1), 0);
                if self.passes >= self.rise {
                    self.state = ProbeState::Passing;
                }
                // A recovering probe keeps its last error until it reaches the `rise` threshold.
                if self.state == ProbeState::Passing {
                    self.error = None;
                }
            }
            Err(reason) => {
                (self.passes, self.failures) = (0, self.failures.saturating_add(1));
                if self.failures >= self.fall {
                    self.state = ProbeState::Failing;
                }
                self.error = Some(reason);
            }
        }
    }
}

/// All readiness and liveness probes that run on this node.
pub(super) struct Probes {
    proxy: Proxy,
    settings: Arc<ProbeSettings>,
    running: BTreeMap<(GenerationKey, usize), DropGuard>,
    tasks: JoinSet<()>,
    permits: TeamPermits<CONCURRENT_PROBES_MAX>,
    results: Arc<Mutex<Results>>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct Results {
    reports: BTreeMap<(GenerationKey, usize), ProbeReport>,
    changed: BTreeSet<AppName>,
}

impl Probes {
    pub(super) fn new(proxy: Proxy, settings: ProbeSettings) -> Self {
        Self {
            proxy,
            settings: Arc::new(settings),
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            permits: TeamPermits::default(),
            results: Arc::default(),
            changed: watch::Sender::new(()),
        }
    }

    /// Returns a watch receiver that is notified when the result of any readiness or liveness probe changes.
    pub(super) fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns the apps whose readiness or liveness probe results have changed since the last call.
    pub(super) fn take_changed(&self) -> BTreeSet<AppName> {
        std::mem::take(&mut self.results().changed)
    }

    /// Starts and stops health probes so that exactly those in `wanted` run for the given apps. Probes that keep
    /// running keep their state.
    pub(super) fn reconcile(
        &mut self,
        teams: &Teams,
        apps: &BTreeSet<AppName>,
        wanted: BTreeMap<(GenerationKey, usize), &spec::Probe>,
    ) {
        while self.tasks.try_join_next().is_some() {}
        let is_obsolete = |id: &(GenerationKey, usize)| apps.contains(&id.0.0) && !wanted.contains_key(id);
        self.running.retain(|id, _| !is_obsolete(id));
        self.results().reports.retain(|id, _| !is_obsolete(id));
        for (id, probe) in wanted {
            if !self.running.contains_key(&id) {
                let permits = self.permits.of(teams.team_of_app(&id.0.0));
                self.start(id, probe.clone(), permits);
            }
        }
    }

    /// Returns the results of a config generation's health probes, in the order in which the spec lists them.
    pub(super) fn reports_for(&self, key: &GenerationKey) -> Vec<ProbeReport> {
        let range = (key.clone(), 0)..=(key.clone(), usize::MAX);
        self.results().reports.range(range).map(|(_, report)| report.clone()).collect()
    }

    fn results(&self) -> std::sync::MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(&mut self, id: (GenerationKey, usize), probe: spec::Probe, permits: Arc<Semaphore>) {
        let first = report(&probe, &ProbeHistory::new(&probe));
        self.results().reports.insert(id.clone(), first);
        let stop = CancellationToken::new();
        let (results, changed) = (self.results.clone(), self.changed.clone());
        let (proxy, settings, stopped) = (self.proxy.clone(), self.settings.clone(), stop.clone());
        self.running.insert(id.clone(), stop.drop_guard());
        self.tasks.spawn(async move {
            let publish = |report: ProbeReport| {
                let mut results = results.lock().unwrap_or_else(PoisonError::into_inner);
                // A missing entry means that the probe has been stopped.
                let Some(current) = results.reports.get_mut(&id) else { return };
                if *current != report {
                    *current = report;
                    results.changed.insert(id.0.0.clone());
                    drop(results);
                    changed.send_replace(());
                }
            };
            let probing = probe_loop(&proxy, &settings, &id.0, &probe, &permits, publish);
            stopped.run_until_cancelled(probing).await;
        });
    }
}

/// Whether a readiness probe is failing, or has failed and never passed.
pub(super) fn is_unready(probe: &ProbeReport) -> bool {
    probe.kind == ProbeKind::Readiness && probe.state != ProbeState::Passing && probe.error.is_some()
}

/// Returns what the readiness probes of a generation that no rollout has checked on this node still need.
pub(super) fn pending(probes: &[spec::Probe], reports: &[ProbeReport]) -> Option<Pending> {
    let has_passed =
        |name: &String| reports.iter().any(|one| one.name == *name && one.state == ProbeState::Passing);
    let waits = probes.iter().any(|one| one.kind == spec::ProbeKind::Readiness && !has_passed(&one.name));
    waits.then(|| if reports.iter().any(is_unready) { Pending::Target } else { Pending::Check })
}

/// Repeats the health checks and readiness probes of a generation now. Returns whether an endpoint of each pool and all
/// probes pass, and its files are available.
pub async fn recheck(proxy: &Proxy, config: &Config, key: &GenerationKey, spec: &spec::AppSpec) -> bool {
    let (app, generation, since) = (key.0.as_str(), key.1.0, tokio::time::Instant::now());
    let mut targets = proxy
        .status_of([app])
        .into_iter()
        .filter(|one| one.generation == generation)
        .flat_map(|one| one.targets);
    if targets.any(|target| target.dependency == Dependency::Files) {
        return false;
    }
    // An endpoint that fails a recheck is down at once.
    let is_down = |pool: &String| {
        let dependency = Dependency::from_name(pool);
        let status = proxy.status_of([app]).into_iter().filter(|one| one.generation == generation);
        let targets = status.flat_map(|one| one.targets).filter(|target| target.dependency == dependency);
        targets.flat_map(|target| target.endpoints).all(|endpoint| endpoint.available == Some(false))
    };
    while let pools @ [_, ..] = &proxy.recheck_pools(app, generation, since)[..] {
        if pools.iter().any(is_down) {
            return false;
        }
        tokio::time::sleep(FIRST_RUN_POLL).await;
    }
    let settings = ProbeSettings { commands: config.probe_commands.clone(), node: config.name.clone() };
    for probe in spec.probe.iter().filter(|probe| probe.kind == spec::ProbeKind::Readiness) {
        if run_once(proxy, &settings, key, probe, &mut None).await.is_err() {
            return false;
        }
    }
    true
}

async fn probe_loop(
    proxy: &Proxy,
    settings: &ProbeSettings,
    key: &GenerationKey,
    probe: &spec::Probe,
    permits: &Semaphore,
    publish: impl Fn(ProbeReport),
) {
    let mut history = ProbeHistory::new(probe);
    let mut listener = None;
    // Before the first health checks, the probe would get a 503 and be repeated only after a whole interval.
    let is_early = || {
        proxy
            .status_of([key.0.as_str()])
            .iter()
            .any(|one| one.generation == key.1.0 && is_unchecked(&one.targets))
    };
    let started = tokio::time::Instant::now();
    while is_early() && started.elapsed() < probe.interval {
        tokio::time::sleep(FIRST_RUN_POLL).await;
    }
    let mut probed = None;
    loop {
        // A listener keeps the targets that the generation had when it was opened.
        let loaded = proxy.status_of([key.0.as_str()]).into_iter().find(|one| one.generation == key.1.0);
        let digest = loaded.map(|one| one.digest);
        if std::mem::replace(&mut probed, digest) != digest {
            listener = None;
        }
        let result = {
            let _permit = permits.acquire().await;
            run_once(proxy, settings, key, probe, &mut listener).await
        };
        metrics::record_probe(key.0.as_str(), &probe.name, result.is_ok());
        history.record(result);
        publish(report(probe, &history));
        tokio::time::sleep(jittered(probe.interval, rand::random())).await;
    }
}

async fn run_once(
    proxy: &Proxy,
    settings: &ProbeSettings,
    key: &GenerationKey,
    probe: &spec::Probe,
    listener: &mut Option<ProbeListener>,
) -> Result<(), String> {
    if listener.is_none() {
        let protocol = (probe.ask == spec::ProbeType::Http).then_some(Protocol::Http);
        let opened = proxy.open_probe_listener(key.0.as_str(), key.1.0, probe.port, protocol);
        *listener = Some(opened.map_err(|err| err.to_string())?);
    }
    let address = listener.as_ref().ok_or("the probe listener is not open")?.address();
    run::run_probe(probe, address, key, settings).await
}

fn report(probe: &spec::Probe, history: &ProbeHistory) -> ProbeReport {
    ProbeReport {
        name: probe.name.clone(),
        kind: match probe.kind {
            spec::ProbeKind::Readiness => ProbeKind::Readiness,
            spec::ProbeKind::Liveness => ProbeKind::Liveness,
        },
        state: history.state,
        error: history.error.clone(),
    }
}

/// Varies an interval by ±10 %, so that a thousand nodes do not probe at the same moment.
fn jittered(interval: Duration, random: f64) -> Duration {
    interval.mul_f64(0.9 + 0.2 * random)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_follows_the_rise_and_fall_thresholds() {
        let probe = spec::Probe { rise: 2, fall: 3, ..spec::Probe::default() };
        let mut history = ProbeHistory::new(&probe);
        let mut states = String::new();
        for result in "+-++--+---+++".chars() {
            history.record(if result == '+' { Ok(()) } else { Err("no".to_owned()) });
            states.push(match history.state {
                ProbeState::Pending => '?',
                ProbeState::Passing => '+',
                ProbeState::Failing => '-',
            });
            assert_eq!(
                history.error.is_none(),
                result == '+'
                    && history.state != ProbeState::Failing
                    && (history.state == ProbeState::Passing || states.len() == 1),
                "{states}: {history:?}"
            );
        }
        assert_eq!(states, "???++++++--++");
    }

    #[test]
    fn a_start_waits_for_readiness_probes_as_for_health_checks() {
        let probes = [spec::Probe::default()];
        assert_eq!(pending(&probes, &[]), Some(Pending::Check));
        let mut history = ProbeHistory::new(&probes[0]);
        for (result, expected) in [(Err("500"), Some(Pending::Target)), (Ok(()), None), (Err("500"), None)] {
            history.record(result.map_err(str::to_owned));
            assert_eq!(pending(&probes, &[report(&probes[0], &history)]), expected);
        }
    }

    #[test]
    fn jitter_is_centered_on_the_interval() {
        for setting in [1, 150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let delays = [0.0, 0.5, 1.0].map(|random| jittered(setting, random));
            assert_eq!(delays, [setting * 9 / 10, setting, setting * 11 / 10]);
        }
    }
}
