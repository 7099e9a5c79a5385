//! A model of a node. Its decisions are those of the agent and of `local`; only the proxy is replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_proxy::{EndpointStatus, GenerationStats, GenerationStatus, Phase, Resolution, TargetStatus};
use flotilla_raft_store::{Fleet, GenerationId, Identity, LastKnownGood, NodeId, PortId};
use flotilla_spec::AppName;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{APPS, Backends, PROBED};
use crate::{
    agent::{
        awaited::{AwaitedApps, Pending, gets_clients, needs_start},
        plan::{self, Action, CompiledDigests, ReplacedGeneration, ReportInputs},
        stand_in::{Loaded, StandIns},
        standing::Standing,
    },
    balancer::local::{LocalReadiness, Start},
    cluster::observed::{
        GenerationKey, ProbeKind, ProbeReport, ProbeState, Readiness, RunningState, app_range,
    },
    testing::app,
    withdrawal::is_premature,
};

/// How long a port that no app needs keeps accepting, unless `balancer_delay` is longer.
const CLOSE_HORIZON: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(super) struct Node {
    /// The state that the node has applied. It survives a restart.
    pub fleet: Arc<Fleet>,
    pub process: Option<Process>,
    pub link: Link,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Link {
    #[default]
    Whole,
    /// It gets the log, but its reports are lost.
    Mute,
    Cut,
}

pub(super) struct Process {
    pub local: LocalReadiness,
    pub running: watch::Sender<RunningState>,
    pub stopping: CancellationToken,
    pub started_at: Instant,
    pub stats: BTreeMap<GenerationKey, GenerationStats>,
    /// The leader's state when the process started.
    fleet_at_start: Fleet,
    served: watch::Sender<LastKnownGood>,
    horizon: Duration,
    generations: BTreeMap<GenerationKey, Generation>,
    /// The generations that get each app's clients, and when the port stops routing to them.
    routes: BTreeMap<AppName, (Vec<GenerationId>, Option<Instant>)>,
    listening: BTreeSet<u16>,
    awaited: AwaitedApps,
    stand_ins: StandIns,
    standing: Standing,
}

struct Generation {
    phase: Phase,
    percent: u8,
    target: String,
    checked_at: Instant,
}

impl Node {
    pub(super) fn start(&mut self, id: NodeId, delay: Duration, current: &Fleet) {
        let cluster = self.fleet.cluster.id.clone();
        let identity = Identity { cluster, cluster_name: String::new(), node: id, node_name: String::new() };
        let served = watch::Sender::new(LastKnownGood { identity, fleet: self.fleet.clone() });
        let (running, stopping) = (watch::Sender::default(), CancellationToken::new());
        self.process = Some(Process {
            local: LocalReadiness::new(
                served.subscribe(),
                running.subscribe(),
                stopping.clone(),
                delay,
                Start::Cold,
            )
            .with_peer_index(current.index),
            fleet_at_start: current.clone(),
            running,
            stopping,
            started_at: Instant::now(),
            stats: BTreeMap::new(),
            served,
            horizon: CLOSE_HORIZON.max(delay),
            generations: BTreeMap::new(),
            routes: BTreeMap::new(),
            listening: BTreeSet::new(),
            awaited: AwaitedApps::default(),
            stand_ins: StandIns::default(),
            standing: Standing::new(delay),
        });
    }

    pub(super) fn accepts(&self, port: u16) -> bool {
        self.process.as_ref().is_some_and(|process| process.listening.contains(&port))
    }

    /// Counts the requests of one step, for the gate.
    pub(super) fn receive_requests(
        &mut self,
        me: NodeId,
        name: &AppName,
        backends: &Backends,
        faulty: &BTreeSet<String>,
    ) {
        let Some(process) = &mut self.process else { return };
        for &id in process.routes.get(name).into_iter().flat_map(|(ids, _)| ids) {
            let key = (name.clone(), id);
            let (target, stats) = (&process.generations[&key].target, process.stats.entry(key).or_default());
            stats.requests += 30;
            if !backends.is_up(me, target) {
                stats.unreached += 30;
            } else if faulty.contains(target) {
                stats.errors += 6;
            }
        }
    }

    /// Returns the generations that get an app's clients, each with its target if that has had its first check.
    pub(super) fn routes(&self, name: &AppName) -> Vec<(GenerationId, Option<&str>)> {
        let Some(process) = &self.process else { return Vec::new() };
        let ids = process.routes.get(name).into_iter().flat_map(|(ids, _)| ids);
        ids.map(|&id| {
            let generation = &process.generations[&(name.clone(), id)];
            (id, (generation.checked_at <= Instant::now()).then_some(generation.target.as_str()))
        })
        .collect()
    }
}

impl Process {
    /// One pass of the agent. A generation that is prepared in it gets its first check after `check_time`.
    pub(super) fn reconcile(
        &mut self,
        fleet: &Arc<Fleet>,
        me: NodeId,
        backends: &Backends,
        check_time: Duration,
    ) {
        let (now, mut state) = (Instant::now(), self.running.borrow().clone());
        self.served.send_modify(|served| served.fleet = fleet.clone());
        let apps: BTreeSet<AppName> = APPS.iter().map(|(name, _)| app(name)).collect();
        for name in &apps {
            if needs_start(fleet, me, &state, name) || self.awaited.contains(name) {
                self.awaited.track(fleet, me, name, state.applied == 0, now);
            }
        }
        let loaded: BTreeMap<_, _> =
            APPS.iter().map(|&(name, port)| (app(name), self.loaded(&app(name), port))).collect();
        self.stand_ins.update(fleet, me, &apps, |name| loaded[name].clone(), now);
        let mut assigned = fleet.assignments.get(&me).cloned().unwrap_or_default();
        assigned.extend(self.stand_ins.assignments.clone());
        loop {
            let phases =
                self.generations.iter().map(|(key, one)| (key.clone(), (one.phase, one.percent))).collect();
            let is_barred = |key: &GenerationKey| is_premature(fleet, &state.generations, key);
            let actions = plan::plan(&assigned, &phases, is_barred, |_| Duration::ZERO);
            if actions.is_empty() {
                break;
            }
            actions.into_iter().for_each(|action| self.execute(fleet, action, now + check_time));
        }
        self.close_ports(now);
        for name in &apps {
            let loaded = || self.generations.range(app_range(name));
            let is_serving = loaded().any(|(_, one)| one.phase == Phase::Serving);
            let pending =
                loaded().filter(|(_, one)| gets_clients(one.phase, is_serving)).find_map(|(key, one)| {
                    let status = one.status(key, me, backends);
                    Pending::of(fleet, name, key.1, &status.targets, self.local.lag(fleet.index))
                });
            self.awaited.observe(name, is_serving, pending, now);
        }
        let deferred = self.awaited.deferred_ports(fleet, me, now);
        let routed =
            APPS.iter().filter(|(name, _)| self.routes.contains_key(&app(name))).map(|(_, port)| *port);
        self.listening =
            routed.filter(|port| self.listening.contains(port) || !deferred.contains(port)).collect();
        for name in &apps {
            let keys = self.generations.range(app_range(name)).map(|(key, _)| key);
            let mut reports: Vec<_> =
                keys.filter_map(|key| Some((key.1, self.report(fleet, me, key, backends)?))).collect();
            let previous = (state.applied > 0).then_some(&state.generations);
            self.standing.update((fleet, me), name, previous, &mut reports, now);
            let others = state.generations.iter().filter(|(key, _)| key.0 != *name);
            let own = reports.into_iter().map(|(id, report)| ((name.clone(), id), Arc::new(report)));
            state.generations =
                others.map(|(key, report)| (key.clone(), report.clone())).chain(own).collect();
        }
        (state.applied, state.impaired) = (fleet.index, self.standing.impaired.clone());
        (state.incomplete_ports, state.awaited) =
            (Arc::new(self.awaited.incomplete_ports(now)), self.awaited.reason(now));
        self.running.send_replace(state);
        self.assert_start_serves_no_replaced_version();
    }

    /// Only a successor that stays unready ends the wait.
    fn assert_start_serves_no_replaced_version(&self) {
        let is_starting = self.started_at.elapsed() < super::RECOVERY;
        for (name, _) in APPS.iter().filter(|(_, port)| is_starting && self.listening.contains(port)) {
            let current = self.fleet_at_start.apps.get(&app(name)).and_then(|record| record.serving);
            for id in self.routes.get(&app(name)).into_iter().flat_map(|(ids, _)| ids) {
                assert!(Some(*id) >= current, "{name} starts with {id} instead of {current:?}");
            }
        }
    }

    fn loaded(&self, name: &AppName, port: u16) -> Loaded {
        let phases: BTreeMap<_, _> =
            self.generations.range(app_range(name)).map(|(key, one)| (key.1, one.phase)).collect();
        let has_port = self.routes.contains_key(name);
        Loaded { phases, ports: has_port.then_some(port).into_iter().collect(), is_paused: false }
    }

    fn execute(&mut self, fleet: &Fleet, action: Action, checked_at: Instant) {
        let (name, id) = action.key().clone();
        let (phase, shares) = match action {
            Action::Prepare { key } => {
                let target = fleet.generations[&key].spec.targets[0].address.clone();
                self.generations.entry(key).or_insert(Generation {
                    phase: Phase::Prepared,
                    percent: 0,
                    target,
                    checked_at,
                });
                (Phase::Prepared, Vec::new())
            }
            Action::Serve { .. } => (Phase::Serving, vec![(id, 100)]),
            Action::Share { percent, rest, .. } => {
                (Phase::Serving, vec![(id, percent), (rest, 100 - percent)])
            }
            Action::Drain { .. } => (Phase::Draining, Vec::new()),
            Action::Remove { .. } => (Phase::Removing, Vec::new()),
        };
        for ((_, other), generation) in self.generations.range_mut(app_range(&name)) {
            (generation.phase, generation.percent) = match shares.iter().find(|(shared, _)| shared == other) {
                Some(&(_, percent)) => (Phase::Serving, percent),
                None if *other == id => (phase, 0),
                None if !shares.is_empty() && generation.phase == Phase::Serving => (Phase::Prepared, 0),
                None => continue,
            };
        }
        if !shares.is_empty() {
            self.routes.insert(name, (shares.into_iter().map(|(id, _)| id).collect(), None));
        }
    }

    /// As in the proxy, the last apps of a port leave it together.
    fn close_ports(&mut self, now: Instant) {
        for (name, (_, until)) in &mut self.routes {
            let mut generations = self.generations.range(app_range(name));
            let is_held = generations.any(|(_, one)| matches!(one.phase, Phase::Prepared | Phase::Serving));
            let is_open =
                APPS.iter().any(|(one, port)| *one == name.as_str() && self.listening.contains(port));
            *until = until.or(Some(if is_open { now + self.horizon } else { now })).filter(|_| !is_held);
        }
        for &(name, port) in &APPS {
            let on_port = APPS
                .iter()
                .filter(|(_, other)| *other == port)
                .filter_map(|(one, _)| self.routes.get(&app(one)));
            let closes_at = on_port
                .map(|(_, until)| *until)
                .collect::<Option<Vec<_>>>()
                .and_then(|all| all.into_iter().max());
            let until = self.routes.get(&app(name)).and_then(|(_, until)| *until);
            if until.is_some_and(|until| closes_at.unwrap_or(until) <= now) {
                self.routes.remove(&app(name));
            }
        }
        let is_routed =
            |(name, id): &GenerationKey| self.routes.get(name).is_some_and(|(ids, _)| ids.contains(id));
        self.generations.retain(|key, generation| generation.phase != Phase::Removing || is_routed(key));
        self.stats.retain(|key, _| self.generations.contains_key(key));
    }

    fn report(
        &self,
        fleet: &Fleet,
        me: NodeId,
        key: &GenerationKey,
        backends: &Backends,
    ) -> Option<crate::cluster::observed::GenerationReport> {
        let status_of = |key: &GenerationKey| self.generations[key].status(key, me, backends);
        let older = self
            .generations
            .range(app_range(&key.0))
            .rfind(|(other, one)| other.1 < key.1 && one.percent > 0);
        let older =
            older.and_then(|(other, _)| Some((&fleet.generations.get(other)?.spec, status_of(other))));
        let record = fleet.generations.get(key)?;
        let probe = (key.0.as_str() == "solo" && !backends.is_up(me, PROBED)).then(|| ProbeReport {
            name: PROBED.to_owned(),
            kind: ProbeKind::Readiness,
            state: ProbeState::Pending,
            error: Some("HTTP 500".to_owned()),
        });
        let inputs = ReportInputs {
            probes: Vec::from_iter(probe),
            compiled: Some(CompiledDigests { spec: record.digest, ports: 0, proxy: [0; 32] }),
            app: fleet.apps.get(&key.0).map(AsRef::as_ref),
            replaced: older.as_ref().map(|(spec, status)| ReplacedGeneration {
                spec,
                targets: &status.targets,
                probes: &[],
            }),
            ..ReportInputs::default()
        };
        let mut report = plan::report(record, None, Some(&status_of(key)), inputs);
        let port = PortId::tcp(record.spec.listen[0].port);
        let is_closed = self.awaited.is_warming(&key.0) || !self.listening.contains(&port.number);
        if report.readiness == Readiness::Serving && is_closed {
            report.readiness = Readiness::Preparing;
        }
        Some(report)
    }
}

impl Generation {
    fn status(&self, key: &GenerationKey, me: NodeId, backends: &Backends) -> GenerationStatus {
        let available = (self.checked_at <= Instant::now()).then(|| backends.is_up(me, &self.target));
        let endpoint = EndpointStatus {
            address: self.target.parse::<std::net::SocketAddr>().unwrap().into(),
            available,
            last_error: (available == Some(false)).then_some(flotilla_proxy::EndpointError::Refused),
            ejected: false,
            is_terminating: false,
        };
        let (dependency, target) =
            (flotilla_proxy::Dependency::Pool("default".into()), self.target.as_str().into());
        GenerationStatus {
            app: key.0.as_str().into(),
            generation: key.1.0,
            phase: self.phase,
            percent: self.percent,
            digest: [0; 32],
            ports: Vec::new(),
            targets: vec![TargetStatus {
                dependency,
                target,
                resolution: Resolution::Resolved,
                endpoints: vec![endpoint],
            }],
            failover: Vec::new(),
            pins: 0,
            tally: Default::default(),
        }
    }
}
