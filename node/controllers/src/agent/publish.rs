//! Turns the state of the proxy into what the node reports to the leader and to the load balancers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_proxy::{GenerationStatus, Phase};
use flotilla_raft_store::{Fleet, GenerationId};
use flotilla_spec::AppName;
use tokio::time::Instant;

use super::{
    Agent, GenerationKey, app_range,
    awaited::{Pending, gets_clients, lacks_bundle},
    plan::{self, Assignments},
    probe,
    state::RuntimeInfo,
};
use crate::{
    certificates,
    cluster::observed::{GenerationReport, Readiness, RunningState},
    host::clock,
};

type Running<'a> = BTreeMap<GenerationKey, &'a GenerationStatus>;

impl Agent {
    /// Records which of the awaited apps are now loaded, and have an endpoint.
    pub(super) fn observe_awaited(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>) {
        let waits_for_targets = !self.is_taking_over();
        let lag = self.lag(fleet);
        self.awaited.observe_received(self.bundles.received_bytes(), Instant::now());
        for app in apps {
            if !self.awaited.contains(app) || self.is_loading(app) {
                continue;
            }
            let loaded = self.proxy.status_of([app.as_str()]);
            let is_serving = loaded.iter().any(|status| status.phase == Phase::Serving);
            let pending = |status: &GenerationStatus| {
                let id = GenerationId(status.generation);
                Pending::of(fleet, app, id, &status.targets, lag).or_else(|| {
                    let spec = &fleet.generation(app, id).ok()?.spec;
                    probe::pending(&spec.probe, &self.probes.reports_for(&(app.clone(), id)))
                        .filter(|_| is_serving)
                })
            };
            let mut routed = loaded.iter().filter(|status| gets_clients(status.phase, is_serving));
            // The pages of a version that has ended, or serves only on other nodes, load their assets from this one too.
            let is_missing = loaded.iter().any(|status| lacks_bundle(&status.targets))
                || self.lending.lacks_bundle(app, &self.bundles);
            let bundle = is_missing.then_some(Pending::Bundle);
            let pending = bundle.or_else(|| routed.find_map(pending)).filter(|_| waits_for_targets);
            self.awaited.observe(app, is_serving, pending, Instant::now());
        }
    }

    /// Updates the state of the given apps in the status report that this node sends to the Raft leader.
    pub(super) fn publish(&mut self, fleet: &Fleet, apps: &BTreeSet<AppName>) {
        let status = self.status(apps);
        let running: Running<'_> = status.iter().filter_map(|one| Some((plan::key(one)?, one))).collect();
        let assigned = self.desired(fleet, apps);
        self.records.update(apps, |key, record| {
            if !running.contains_key(key) {
                record.runtime = RuntimeInfo::default();
            }
            record.rejection.take_if(|_| !assigned.contains_key(key));
        });
        // At start-up the fleet may be older than the last activated generation; generation ids are log indexes.
        self.crash_journal.retain_assigned(apps, |key| assigned.contains_key(key) || key.1.0 > fleet.index);
        let phases = running.iter().map(|(key, status)| (key.clone(), status.phase)).collect();
        let spec = |key: &GenerationKey| fleet.generations.get(key).map(|generation| &*generation.spec);
        self.probes.reconcile(&fleet.teams, apps, plan::probes(&assigned, &phases, spec));
        let previous = self.running.borrow().clone();
        let mut state = previous.clone();
        for app in apps {
            self.publish_app(fleet, app, &assigned, &running, &mut state);
        }
        let now = Instant::now();
        // The applied index advances only when no apps are pending.
        state.applied = if self.pending.is_empty() { fleet.index } else { previous.applied };
        state.incomplete_ports = Arc::new(self.awaited.incomplete_ports(now));
        state.awaited = self.awaited.reason(now);
        state.impaired = self.standing.impaired.clone();
        if state != previous {
            self.running.send_replace(state);
        }
    }

    fn publish_app(
        &mut self,
        fleet: &Fleet,
        app: &AppName,
        assigned: &Assignments,
        running: &Running<'_>,
        state: &mut RunningState,
    ) {
        let (is_loading, was_unserved) = (self.is_loading(app), state.unserved.contains_key(app));
        // The reason of a failure stays visible during the next attempt.
        if is_loading && was_unserved {
            return;
        }
        let loaded = || running.range(app_range(app));
        let keys = assigned.range(app_range(app)).map(|(key, _)| key).chain(loaded().map(|(key, _)| key));
        let keys: BTreeSet<&GenerationKey> = keys.collect();
        let old_targets: Vec<_> =
            state.generations.range(app_range(app)).flat_map(|(_, report)| &report.targets).collect();
        let mut reports = Vec::new();
        self.missing_certificates.remove(app);
        for key in keys {
            let Some(mut report) = self.report_of(fleet, key, assigned, running) else { continue };
            let spec = fleet.generations.get(key).filter(|_| running.contains_key(key));
            if let Some(warning) =
                spec.and_then(|one| certificates::missing_certificates_warning(fleet, &one.spec))
            {
                self.missing_certificates.insert(app.clone());
                report.warnings.push(warning);
            }
            plan::set_failure_times(&mut report.targets, &old_targets, clock::now().0);
            reports.push((key.1, report));
        }
        let previous = (state.applied > 0).then_some(&state.generations);
        self.standing.update((fleet, self.me), app, previous, &mut reports, Instant::now());
        self.moving.remove(app);
        self.moving.extend(super::drain::rollout_elsewhere(fleet, self.me, app).map(|_| app.clone()));
        // No event is raised when PROXY headers stop, either.
        let is_held = |one: &GenerationReport| one.readiness == Readiness::Preparing && reports.len() > 1;
        match reports.iter().any(|(_, report)| report.readiness == Readiness::Draining || is_held(report)) {
            true => self.draining.insert(app.clone()),
            false => self.draining.remove(app),
        };
        let unserved = plan::unserved(assigned, app, loaded().map(|(_, status)| *status), was_unserved);
        match unserved.filter(|_| !is_loading) {
            Some(generation) => {
                let report = reports.iter().find(|(id, _)| *id == generation);
                state.unserved.insert(app.clone(), report.map(|(_, one)| one.detail()).unwrap_or_default());
            }
            None if was_unserved => drop(state.unserved.remove(app)),
            None => {}
        }
        let known = state.generations.range(app_range(app)).map(|(key, _)| key.clone());
        for key in known.filter(|key| reports.iter().all(|(id, _)| *id != key.1)).collect::<Vec<_>>() {
            state.generations.remove(&key);
        }
        for (id, report) in reports {
            let key = (app.clone(), id);
            // Unchanged entries stay shared, so that the difference between two reports is cheap to find.
            if state.generations.get(&key).is_none_or(|known| **known != report) {
                state.generations.insert(key, Arc::new(report));
            }
        }
    }

    fn report_of(
        &self,
        fleet: &Fleet,
        key: &GenerationKey,
        assigned: &Assignments,
        running: &Running<'_>,
    ) -> Option<GenerationReport> {
        let (record, rejection) = (self.records.get(key), self.records.rejection(key));
        let known = record.map(|record| record.runtime).unwrap_or_default();
        let app = fleet.apps.get(&key.0).map(|app| &**app);
        // The generation that has the traffic, or during a rollout the one that had it, or the one whose ports close.
        let older = || running.range(app_range(&key.0)).filter(|(other, _)| other.1 < key.1);
        let served = older()
            .rfind(|(_, status)| status.percent > 0)
            .or_else(|| older().find(|(other, _)| app.is_some_and(|app| app.serving == Some(other.1))))
            .or_else(|| {
                older()
                    .rfind(|(_, status)| status.phase == Phase::Draining)
                    .filter(|_| running.get(key).is_some_and(|own| own.phase == Phase::Prepared))
            });
        let probes = served.map(|(other, _)| self.probes.reports_for(other)).unwrap_or_default();
        let replaced = served.and_then(|(other, status)| {
            let spec = &fleet.generations.get(other)?.spec;
            Some(plan::ReplacedGeneration { spec, targets: &status.targets, probes: &probes })
        });
        let inputs = plan::ReportInputs {
            rejected: rejection.map(|rejection| rejection.reason.as_str()),
            compiled: known.compiled,
            probes: self.probes.reports_for(key),
            repairs: known.repairs,
            app,
            replaced,
        };
        let (desired, status) = (assigned.get(key).map(|one| one.desired), running.get(key).copied());
        let mut report = plan::report(fleet.generations.get(key)?, desired, status, inputs);
        if let Some(reason) = record.and_then(|record| record.waiting.as_ref()) {
            report.obstacle = plan::blocked(reason);
        }
        if let Some(status) = status.filter(|_| report.readiness == Readiness::Serving) {
            report.can_respond = report.can_respond || self.proxy.caches().has_fallback(&status.app);
            if self.awaited.is_warming(&key.0) {
                report.readiness = Readiness::Preparing;
            } else if let Some(port) = plan::deferred_port(status, &self.deferred_ports) {
                report.readiness = Readiness::Preparing;
                report.obstacle = plan::blocked(format!(
                    "port {port} stays closed until the other apps that share it are loaded"
                ));
            }
        }
        if (report.readiness, desired) == (Readiness::Ready, Some(flotilla_raft_store::Desired::Prepare))
            && let Some(port) = self.proxy.port_with_proxy_headers(key.0.as_str(), key.1.0)
        {
            report.readiness = Readiness::Preparing;
            report.obstacle = plan::blocked(format!(
                "port {port} still gets PROXY headers: turn them off in the load balancer while `proxy_protocol` is `accept`"
            ));
        }
        report.taken_ports = rejection.map_or(Vec::new(), |rejection| rejection.taken_ports.clone());
        Some(report)
    }
}
