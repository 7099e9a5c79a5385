//! Invariants that hold for the cluster state after any sequence of commands. Tests check them after each command.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Availability, BALANCERS_MAX, CLIENTS_MAX, Desired, EVENTS_MAX, Fleet, GenerationState, HISTORY_MAX,
    MODULES_BYTES_MAX, PortId, RolloutState,
};

macro_rules! hold {
    ($fact:expr, $($otherwise:tt)+) => {
        if !$fact {
            return Err(format!($($otherwise)+));
        }
    };
}

impl Fleet {
    /// Checks all invariants of the replicated cluster state; the error describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        self.check_members()?;
        self.check_apps()?;
        self.check_assignments()?;
        self.check_rollouts()?;
        hold!(self.ports == self.held_ports()?, "the port table does not match the assignments");
        hold!(self.balancers.len() <= BALANCERS_MAX, "too many balancers: {}", self.balancers.len());
        let mut ports = BTreeSet::new();
        for port in self.balancers.values().filter_map(|balancer| balancer.kind.port()) {
            hold!(ports.insert(port), "two balancers use port {port}");
            let taken = self.ports.keys().any(|(_, taken)| taken.number == port);
            hold!(!taken, "port {port} is used by both a balancer and an app");
        }
        for module in self.referenced_modules() {
            let is_stored = self.modules.get(&module).is_some_and(|module| module.is_whole);
            hold!(is_stored, "module {module} is used by an app but is missing or incomplete");
        }
        let bytes: u64 = self.modules.values().map(|module| module.size).sum();
        hold!(bytes <= MODULES_BYTES_MAX, "modules exceed the size limit: {bytes} bytes");
        for app in self.domains.apps() {
            hold!(
                self.awaits_restore(app) || self.live_app(app).is_ok_and(|it| it.spec.domains.is_some()),
                "app {app} does not serve its domains"
            );
        }
        hold!(self.events.len() <= EVENTS_MAX, "too many events: {}", self.events.len());
        hold!(self.requests.len() <= CLIENTS_MAX, "too many clients: {}", self.requests.len());
        Ok(())
    }

    fn check_members(&self) -> Result<(), String> {
        let present = self.members.keys().filter_map(|node| self.member(*node).ok());
        let mut names = BTreeSet::new();
        for member in present {
            hold!(names.insert(&member.name), "two members are named {}", member.name);
            let is_draining = member.availability == Availability::Draining;
            hold!(
                member.drain.is_some() == is_draining,
                "{}: drain={:?}, draining={:?}",
                member.name,
                member.drain,
                is_draining
            );
        }
        for node in self.absences.keys() {
            hold!(self.member(*node).is_ok(), "node {node} is recorded as down but is not a member");
        }
        hold!(
            self.members.is_empty() || !self.cluster.id.0.is_empty(),
            "there are members but no cluster id"
        );
        Ok(())
    }

    fn check_apps(&self) -> Result<(), String> {
        for (name, app) in &self.apps {
            hold!(*name == app.spec.name, "app {name} holds the spec of {}", app.spec.name);
            let wanted =
                self.generation(name, app.wanted).map_err(|_| format!("{name}: no wanted generation"))?;
            hold!(wanted.spec == app.spec, "{name}: the wanted generation has a different spec");
            if let Some(serving) = app.serving {
                let state = self.generation(name, serving).map(|generation| generation.state);
                hold!(
                    state == Ok(GenerationState::Serving),
                    "{name}: serving generation {serving} is {state:?}"
                );
                hold!(
                    serving <= app.wanted,
                    "{name}: serving generation {serving} is newer than wanted generation {}",
                    app.wanted
                );
            }
            hold!(!app.deleted || app.serving.is_none(), "{name} is deleted but still serving");
            let history = &app.history;
            hold!(history.len() <= HISTORY_MAX, "{name}: too many history entries: {}", history.len());
            hold!(
                history.back().is_some_and(|last| last.generation == app.wanted),
                "{name}: the wanted generation is not the last history entry"
            );
            for (entry, next) in history.iter().zip(history.iter().skip(1)) {
                hold!(entry.version < next.version, "{name}: versions are out of order");
            }
            for entry in history {
                let from_backup = entry.generation.0 == 0;
                let generation = self.generation(name, entry.generation);
                hold!(
                    from_backup || generation.is_ok_and(|known| known.spec == entry.spec),
                    "{name}: a history entry has no generation with the same spec"
                );
                hold!(entry.version <= app.version, "{name}: a history entry is newer than the app");
            }
        }
        Ok(())
    }

    fn check_assignments(&self) -> Result<(), String> {
        for (node, node_assignments) in &self.assignments {
            hold!(self.member(*node).is_ok(), "node {node} has assignments but is not a member");
            hold!(!node_assignments.is_empty(), "node {node} has an empty assignment table");
            for ((app, generation), assignment) in node_assignments {
                let record = self.generation(app, *generation);
                let Ok(record) = record else {
                    return Err(format!("{app}: node {node} is assigned unknown generation {generation}"));
                };
                let listen = &record.spec.listen;
                hold!(
                    listen.len() == assignment.ports.len(),
                    "{app}: generation {generation} has the wrong number of ports on node {node}"
                );
                let ids =
                    listen.iter().zip(&assignment.ports).map(|(listen, port)| PortId::of(listen, *port));
                let distinct: BTreeSet<_> = ids.collect();
                hold!(
                    distinct.len() == listen.len(),
                    "{app}: generation {generation} has a duplicate port on node {node}"
                );
                for (listen, port) in listen.iter().zip(&assignment.ports) {
                    hold!(
                        *port != 0 && (listen.port == 0 || listen.port == *port),
                        "{app}: port {port} on node {node} does not match the spec"
                    );
                }
                hold!(
                    (1..=100).contains(&assignment.percent),
                    "{app}: generation {generation} has an invalid share of {} % on node {node}",
                    assignment.percent
                );
                let is_active = assignment.desired <= Desired::Serve;
                let is_withdrawn = match record.state {
                    GenerationState::Staged | GenerationState::Serving => false,
                    GenerationState::Draining | GenerationState::Retired | GenerationState::Failed => true,
                };
                hold!(
                    !(is_active && is_withdrawn),
                    "{app}: generation {generation} is {:?}, but node {node} is still to prepare or serve it",
                    record.state
                );
                hold!(
                    record.state != GenerationState::Retired,
                    "{app}: generation {generation} is retired but still assigned to node {node}"
                );
            }
        }
        Ok(())
    }

    fn check_rollouts(&self) -> Result<(), String> {
        hold!(self.generations.keys().eq(self.rollouts.keys()), "generations and rollouts differ");
        hold!(self.generations.keys().all(|(app, _)| self.apps.contains_key(app)), "a generation has no app");
        let mut outcomes = BTreeMap::new();
        for (name, app) in &self.apps {
            for entry in &app.history {
                outcomes.insert((name.clone(), entry.generation), entry.outcome);
            }
        }
        for (key @ (name, generation), rollout) in &self.rollouts {
            let app = &self.apps[name];
            let unfinished = !rollout.state.is_finished();
            hold!(
                !unfinished || !app.deleted && self.unfinished_rollouts(name).any(|(id, _)| id == app.wanted),
                "{name}: generation {generation} has an unfinished rollout, but the latest one has not"
            );
            let is_waiting = unfinished && self.candidate(name).is_some_and(|(id, _)| id != *generation);
            hold!(
                !is_waiting || *generation == app.wanted && !self.has_traffic(name, *generation),
                "{name}: generation {generation} is a second candidate"
            );
            let state = Some(rollout.state);
            let outcome = outcomes.get(key).copied();
            hold!(
                outcome.is_none_or(|outcome| outcome == state.filter(|_| !unfinished)),
                "{name}: history outcome {outcome:?} of generation {generation} does not match its rollout"
            );
            hold!(
                !unfinished || rollout.from == app.serving,
                "{name}: the rollout of generation {generation} starts from {:?}, which is not serving",
                rollout.from
            );
            if rollout.state == RolloutState::Progressing {
                for (node, step) in &rollout.steps {
                    let assigned = self.assignment(*node, name, *generation);
                    let desired = assigned.map(|assignment| assignment.desired);
                    let share = assigned.map_or(0, |assignment| assignment.percent);
                    hold!(
                        step.share()
                            .is_none_or(|percent| desired > Some(Desired::Prepare) && percent <= share),
                        "{name}: node {node} is at step {step:?}, but is assigned {desired:?} with {share} %"
                    );
                }
            }
        }
        Ok(())
    }
}
