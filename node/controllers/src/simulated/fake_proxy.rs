//! A fake proxy for simulations. It applies the configuration changes that a node plans, but handles no real traffic.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{GenerationStats, Phase};
use flotilla_raft_store::{Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;

use crate::{
    agent::plan::{self as agent, Action, GenerationPhase},
    cluster::observed::{GenerationKey, GenerationReport, Generations, Readiness},
    testing::report,
    withdrawal::is_premature,
};

pub(crate) struct FakeProxy {
    running: BTreeMap<GenerationKey, GenerationPhase>,
    pins: BTreeMap<GenerationKey, u64>,
    rejected: BTreeSet<GenerationKey>,
    /// The simulated proxy's traffic counters for each config generation, since the process started.
    pub(crate) stats: BTreeMap<GenerationKey, GenerationStats>,
    /// Whether the upstream targets of the simulated proxy pass their health checks.
    pub(crate) targets_healthy: bool,
    /// Whether generations that have no traffic yet cannot reach their targets, although those that serve can.
    pub(crate) new_targets_fail: bool,
    /// The share of requests that fail in every generation.
    pub(crate) error_percent: u64,
    /// Whether the simulated proxy fails to bind ports, as if another process held them.
    pub(crate) bind_fails: bool,
}

impl Default for FakeProxy {
    fn default() -> Self {
        Self {
            running: BTreeMap::new(),
            pins: BTreeMap::new(),
            rejected: BTreeSet::new(),
            stats: BTreeMap::new(),
            targets_healthy: true,
            new_targets_fail: false,
            error_percent: 0,
            bind_fails: false,
        }
    }
}

impl FakeProxy {
    /// Simulates a restart of the fake proxy's process. Injected faults remain in effect.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn restart(&mut self) {
        let Self { targets_healthy, new_targets_fail, error_percent, bind_fails, .. } = *self;
        *self = Self { targets_healthy, new_targets_fail, error_percent, bind_fails, ..Self::default() };
    }

    pub(crate) fn sessions(&self) -> u64 {
        self.pins.values().sum()
    }

    pub(crate) fn serving_generation(&self, app: &AppName) -> Option<GenerationId> {
        let serving =
            self.running.iter().filter(|((name, _), state)| name == app && state.0 == Phase::Serving);
        serving.map(|((_, generation), _)| *generation).max()
    }

    /// Reconciles the fake proxy with the config generations assigned to its node, as a real node does. Panics if an
    /// app stops serving although it should still take traffic on that node.
    pub(crate) fn reconcile(&mut self, fleet: &Fleet, id: NodeId, pins: u64) {
        let assigned = fleet.assignments.get(&id).cloned().unwrap_or_default();
        let serving = self.running.iter().filter(|(_, state)| state.0 == Phase::Serving);
        let served: BTreeSet<AppName> = serving.map(|((app, _), _)| app.clone()).collect();
        self.rejected.clear();
        loop {
            let reports = self.reports(fleet);
            let is_barred =
                |key: &GenerationKey| self.rejected.contains(key) || is_premature(fleet, &reports, key);
            let mut actions = agent::plan(&assigned, &self.running, is_barred, |_| Duration::ZERO);
            actions.retain(|action| !self.rejected.contains(action.key()));
            if actions.is_empty() {
                break;
            }
            for action in actions {
                if let Action::Serve { key } | Action::Share { key, .. } = &action
                    && self.serving_generation(&key.0).is_some_and(|served| served < key.1)
                {
                    assert!(
                        reports[key].is_healthy(),
                        "{key:?} gets traffic on node {id} before it is ready"
                    );
                }
                if !self.rejected.contains(action.key()) {
                    self.execute(action, pins);
                }
            }
        }
        self.running.retain(|key, state| state.0 != Phase::Removing || self.pins.get(key) != Some(&0));
        self.pins.values_mut().for_each(|pins| *pins = pins.saturating_sub(1));
        for name in served {
            let with_traffic =
                self.running.iter().filter(|(key, state)| key.0 == name && state.0 == Phase::Serving);
            assert!(with_traffic.count() <= 2, "more than two versions of {name} get traffic on node {id}");
            if fleet.newest_serving_generation(id, &name).is_some() {
                assert!(self.serving_generation(&name).is_some(), "node {id} stopped serving {name}");
            }
        }
    }

    fn execute(&mut self, action: Action, pins: u64) {
        match action {
            Action::Prepare { key } if self.bind_fails => drop(self.rejected.insert(key)),
            Action::Prepare { key } => drop(self.running.insert(key, (Phase::Prepared, 0))),
            Action::Serve { key } if self.running.contains_key(&key) => {
                self.stop_serving(&key.0);
                self.running.insert(key, (Phase::Serving, 100));
            }
            Action::Share { key, percent, rest }
                if self.running.contains_key(&key) && self.running.contains_key(&(key.0.clone(), rest)) =>
            {
                self.stop_serving(&key.0);
                self.running.insert((key.0.clone(), rest), (Phase::Serving, 100 - percent));
                self.running.insert(key, (Phase::Serving, percent));
            }
            Action::Serve { key } | Action::Share { key, .. } => drop(self.rejected.insert(key)),
            Action::Drain { key } => {
                self.pins.insert(key.clone(), pins * 4);
                self.running.insert(key, (Phase::Draining, 0));
            }
            Action::Remove { key, .. } => {
                self.pins.entry(key.clone()).or_insert(0);
                self.running.insert(key, (Phase::Removing, 0));
            }
        }
    }

    /// Stops the simulated proxy from serving an app, by moving its serving config generations back to the `Prepared`
    /// phase.
    fn stop_serving(&mut self, app: &AppName) {
        for (other, state) in &mut self.running {
            if other.0 == *app && state.0 == Phase::Serving {
                *state = (Phase::Prepared, 0);
            }
        }
    }

    /// Simulates `requests` client requests. To simulate bad releases, a config generation whose number is divisible by
    /// four responds to a third of its requests with 5xx.
    pub(crate) fn serve_clients(&mut self, requests: u64) {
        for (key, (_, percent)) in &self.running {
            let count = requests * u64::from(*percent) / 100;
            let stats = self.stats.entry(key.clone()).or_default();
            stats.requests += count;
            stats.errors +=
                count * self.error_percent / 100 + if key.1.0.is_multiple_of(4) { count / 3 } else { 0 };
        }
    }

    pub(crate) fn reports(&self, fleet: &Fleet) -> Generations {
        let running = self.running.iter().map(|(key, (phase, percent))| {
            let missing = || crate::testing::obstacle("0 of 1 targets are healthy");
            let stable = fleet.apps.get(&key.0).and_then(|app| app.serving);
            let mut older = self.running.iter().filter(|(other, _)| other.0 == key.0 && other.1 < key.1);
            let has_predecessor = older.any(|(other, state)| state.1 > 0 || Some(other.1) == stable);
            let is_ready = match self.targets_healthy {
                true => !self.new_targets_fail || *percent > 0 || Some(key.1) == stable,
                false => has_predecessor,
            };
            let (readiness, obstacle) = match phase {
                Phase::Prepared if is_ready => (Readiness::Ready, None),
                Phase::Prepared => (Readiness::Preparing, missing()),
                Phase::Serving if is_ready => (Readiness::Serving, None),
                Phase::Serving => (Readiness::Serving, missing()),
                Phase::Draining | Phase::Removing => (Readiness::Draining, None),
            };
            let in_use = self.pins.get(key).copied().unwrap_or(0);
            let (percent, can_respond) = (*percent, self.targets_healthy);
            let report =
                GenerationReport { obstacle, in_use, percent, can_respond, ..report(fleet, key, readiness) };
            (key.clone(), report)
        });
        let rejected = self.rejected.iter().map(|key| {
            let obstacle = crate::testing::obstacle("port is in use");
            let report =
                GenerationReport { obstacle, can_respond: false, ..report(fleet, key, Readiness::Rejected) };
            (key.clone(), report)
        });
        running.chain(rejected).map(|(key, report)| (key, Arc::new(report))).collect()
    }
}
