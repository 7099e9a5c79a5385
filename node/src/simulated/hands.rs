//! What stands for a proxy where no traffic is: it does as the agent's plan says.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{GenerationStats, Phase};
use flotilla_raft_store::{Fleet, GenerationId, NodeId};
use flotilla_spec::AppName;

use crate::{
    agent::{
        Key,
        plan::{self as agent, Action, Stand},
    },
    rollout::observed::{GenerationReport, Generations, Readiness},
};

pub(crate) struct Hands {
    running: BTreeMap<Key, Stand>,
    pins: BTreeMap<Key, u64>,
    rejected: BTreeSet<Key>,
    /// Totals of what each generation did here, since the process began.
    pub(crate) tallies: BTreeMap<Key, GenerationStats>,
    /// The targets pass their checks.
    pub(crate) well: bool,
    /// Something else holds the ports that are to be bound.
    pub(crate) rejects: bool,
}

impl Default for Hands {
    fn default() -> Self {
        Self {
            running: BTreeMap::new(),
            pins: BTreeMap::new(),
            rejected: BTreeSet::new(),
            tallies: BTreeMap::new(),
            well: true,
            rejects: false,
        }
    }
}

impl Hands {
    /// The process begins anew; what is around it is as it was.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn restart(&mut self) {
        *self = Self { well: self.well, rejects: self.rejects, ..Self::default() };
    }

    pub(crate) fn sessions(&self) -> u64 {
        self.pins.values().sum()
    }

    pub(crate) fn serves(&self, app: &AppName) -> Option<GenerationId> {
        let serving =
            self.running.iter().filter(|((name, _), stand)| name == app && stand.0 == Phase::Serving);
        serving.map(|((_, generation), _)| *generation).max()
    }

    /// Does what the agent does. What served must go on serving, unless it is asked to go away.
    pub(crate) fn act(&mut self, fleet: &Fleet, id: NodeId, pins: u64) {
        let assigned = fleet.assignments.get(&id).cloned().unwrap_or_default();
        let serving = self.running.iter().filter(|(_, stand)| stand.0 == Phase::Serving);
        let served: BTreeSet<AppName> = serving.map(|((app, _), _)| app.clone()).collect();
        self.rejected.clear();
        loop {
            let rejected = |key: &Key| self.rejected.contains(key);
            let mut actions = agent::plan(&assigned, &self.running, rejected, |_| Duration::ZERO);
            actions.retain(|action| !self.rejected.contains(action.key()));
            if actions.is_empty() {
                break;
            }
            for action in actions {
                if !self.rejected.contains(action.key()) {
                    self.carry_out(action, pins);
                }
            }
        }
        self.running.retain(|key, stand| stand.0 != Phase::Removing || self.pins.get(key) != Some(&0));
        self.pins.values_mut().for_each(|pins| *pins = pins.saturating_sub(1));
        for name in served {
            if fleet.newest_serving_generation(id, &name).is_some() {
                assert!(self.serves(&name).is_some(), "node {id} served {name} and does not any more");
            }
        }
    }

    fn carry_out(&mut self, action: Action, pins: u64) {
        match action {
            Action::Prepare { key } if self.rejects => drop(self.rejected.insert(key)),
            Action::Prepare { key } => drop(self.running.insert(key, (Phase::Prepared, 0))),
            Action::Serve { key } if self.running.contains_key(&key) => {
                self.let_go(&key.0);
                self.running.insert(key, (Phase::Serving, 100));
            }
            Action::Share { key, percent, rest }
                if self.running.contains_key(&key) && self.running.contains_key(&(key.0.clone(), rest)) =>
            {
                self.let_go(&key.0);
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

    /// What served stays warm.
    fn let_go(&mut self, app: &AppName) {
        for (other, stand) in &mut self.running {
            if other.0 == *app && stand.0 == Phase::Serving {
                *stand = (Phase::Prepared, 0);
            }
        }
    }

    /// What clients made of it since the last time: a generation whose number is divisible by four
    /// answers a third of all requests with 5xx.
    pub(crate) fn serve_clients(&mut self, requests: u64) {
        for (key, (_, percent)) in &self.running {
            let count = requests * u64::from(*percent) / 100;
            let tally = self.tallies.entry(key.clone()).or_default();
            tally.requests += count;
            tally.errors += if key.1.0.is_multiple_of(4) { count / 3 } else { 0 };
        }
    }

    pub(crate) fn reports(&self, fleet: &Fleet) -> Generations {
        let running = self.running.iter().map(|(key, (phase, percent))| {
            let missing = || "0 of 1 targets are healthy".to_owned();
            let (readiness, detail) = match phase {
                Phase::Prepared if self.well => (Readiness::Ready, String::new()),
                Phase::Prepared => (Readiness::Preparing, missing()),
                Phase::Serving if self.well => (Readiness::Serving, String::new()),
                Phase::Serving => (Readiness::Serving, missing()),
                Phase::Draining | Phase::Removing => (Readiness::Draining, String::new()),
            };
            let pins = self.pins.get(key).copied().unwrap_or(0);
            let percent = *percent;
            (key.clone(), GenerationReport { detail, pins, percent, ..report(fleet, key, readiness) })
        });
        let rejected = self.rejected.iter().map(|key| {
            let detail = "port is in use".to_owned();
            (key.clone(), GenerationReport { detail, ..report(fleet, key, Readiness::Rejected) })
        });
        running.chain(rejected).map(|(key, report)| (key, Arc::new(report))).collect()
    }
}

/// What a node says of one generation that it knows.
pub(crate) fn report(fleet: &Fleet, key: &Key, readiness: Readiness) -> GenerationReport {
    GenerationReport {
        readiness,
        percent: if readiness == Readiness::Serving { 100 } else { 0 },
        detail: String::new(),
        warnings: Vec::new(),
        digest: fleet.generations.get(key).map_or([0; 32], |generation| generation.digest),
        pins: 0,
        targets: Vec::new(),
        taken_ports: Vec::new(),
        probes: Vec::new(),
        repairs: 0,
    }
}
