//! Runs random operations and failures behind a simulated load balancer, and checks where each new connection can end:
//!
//! - No voluntary operation costs a request, although the load balancer knows only ports.
//! - A node that starts opens no port with a version that was replaced while it was down.
//! - After a failure, an app that some node can answer for is reachable again within `balancer_delay` and a bound. If
//!   none can, clients still reach a node, for its error page. No node gives up a version that works for a newer one that does not.
//!
//! The planner, the gate, the placement, the agent's decisions and the readiness are the production code. Raft is replaced by one
//! log, which each node applies with a lag. `SEED=7` runs one seed and prints a trace; `SEEDS=2000` runs more.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{
    ApplyApp, Availability, Change, DrainPhase, NodeId, Reply, RolloutAction, TargetOverride, Transition,
};
use flotilla_spec::{AppName, AppSpec, Replicas};
use tokio::time::Instant;

use self::{
    front::{Front, Kind},
    node::{Link, Node},
};
use super::{advice::advise, desired::desired, leaving::LeavingNode, testing::member};
use crate::{
    cluster::{
        observed::{NodeLoad, ObservedBalancer, ObservedState},
        reports::{GenerationReports, Report, Reports},
    },
    coordinator::{
        liveness,
        placement::{self, LivenessSets, Moves, Placer},
        plan::{abort_obstacle, plan, simulation::Random},
        traffic_window::BakeWindows,
    },
    raft::liveness::Liveness,
    testing::{TestLog, app},
    withdrawal::emptied_pools,
};

mod front;
mod node;

const SEEDS: u64 = 16;
const STEP: Duration = Duration::from_millis(250);
const OPERATIONS: u32 = 30;
/// The bound beyond `balancer_delay` within which a failure is overcome: a lost report, a start and a first check.
const RECOVERY: Duration = Duration::from_secs(9);
const SESSION: Duration = Duration::from_secs(2);
const LOST_AFTER: Duration = Duration::from_secs(15);
/// Only `web` always wants all nodes.
const APPS: [(&str, u16); 5] = [("web", 80), ("blog", 80), ("solo", 81), ("left", 82), ("right", 82)];
/// The entry of [`Backends`] for what only a readiness probe of `solo` tests.
const PROBED: &str = "probed";

/// The targets that are unreachable, from one node or with `None` from all.
#[derive(Default)]
struct Backends(BTreeSet<(Option<NodeId>, String)>);

struct Simulation {
    random: Random,
    log: TestLog,
    nodes: BTreeMap<NodeId, Node>,
    front: Front,
    /// Targets that have failed, and those that the operator has switched off after a rollout.
    backends: Backends,
    retired: BTreeSet<String>,
    /// Targets that pass their checks, and answer too many requests with 5xx for the gate.
    faulty: BTreeSet<String>,
    reports: Reports,
    windows: BakeWindows,
    began_at: Instant,
    /// Until when the last failure, or its end, excuses any request.
    excused_until: Instant,
    /// A failure has not ended yet.
    has_failure: bool,
    /// Since when each node can answer for each app, during a failure.
    answering_since: BTreeMap<(NodeId, AppName), Instant>,
    /// The operator keeps these cordoned until the load balancer has them.
    unlisted: BTreeSet<NodeId>,
    sequence: u64,
    /// When each node last got a client, whose session takes `SESSION`; `None` if sessions take no time.
    last_clients: Option<BTreeMap<NodeId, Instant>>,
    verbose: bool,
    reached: BTreeSet<&'static str>,
}

impl Backends {
    fn is_up(&self, node: NodeId, target: &str) -> bool {
        [None, Some(node)].into_iter().all(|from| !self.0.contains(&(from, target.to_owned())))
    }
}

impl Simulation {
    async fn start(seed: u64, verbose: bool) -> Self {
        let (mut random, now) = (Random::seeded(seed), Instant::now());
        let mut log = TestLog::new();
        log.apply(Change::UpdateMember { node: NodeId(1), member: member("n1") }).unwrap();
        log.take_control(NodeId(1));
        let mut this = Self {
            front: Front::new(&mut random),
            random,
            log,
            nodes: BTreeMap::new(),
            backends: Backends::default(),
            retired: BTreeSet::new(),
            faulty: BTreeSet::new(),
            reports: Reports::new(Arc::new(Liveness::new(STEP * 2))),
            windows: BakeWindows::default(),
            began_at: now,
            excused_until: now + Duration::from_secs(3600),
            has_failure: false,
            answering_since: BTreeMap::new(),
            unlisted: BTreeSet::new(),
            sequence: 0,
            last_clients: None,
            verbose,
            reached: BTreeSet::new(),
        };
        this.trace(|| format!("{:?}", this.front.kind));
        this.add(NodeId(1), Duration::ZERO);
        (0..2).for_each(|_| this.join(Duration::ZERO));
        this.pass(this.front.delay() + RECOVERY).await;
        this
    }

    async fn with_apps(seed: u64, verbose: bool) -> Self {
        let mut this = Self::start(seed, verbose).await;
        APPS.iter().for_each(|(name, _)| this.deploy(&app(name)));
        this.excuse();
        this.pass(this.front.delay() + RECOVERY).await;
        this
    }

    async fn run(seed: u64, verbose: bool) -> BTreeSet<&'static str> {
        let mut this = Self::with_apps(seed, verbose).await;
        for _ in 0..OPERATIONS {
            match this.random.chance(20) {
                true => this.fail().await,
                false => this.operate().await,
            }
            let pause = STEP * u32::try_from(this.random.pick(&[0, 2, 12, 60])).unwrap();
            this.pass(pause).await;
        }
        this.reached
    }

    /// Does something that an operator may do at any time.
    async fn operate(&mut self) {
        let (name, id) = (app(self.random.pick(&APPS).0), self.any_node());
        match self.random.below(15) {
            0..3 => self.deploy(&name),
            3 => {
                let placed = self.place(&self.log.fleet.apps[&name].spec.clone());
                self.apply(Change::Rollback { app: name, to: None, if_version: None, placed });
            }
            4 => self.abort(&name),
            5 if name != app("web") => {
                let replicas = Some(Replicas::Count(self.random.pick(&[1, 2, 3])));
                self.apply(Change::ScaleApp { app: name, replicas, if_version: None });
            }
            6 if self.nodes.len() < 5 => {
                let lag = Duration::from_secs(self.random.pick(&[0, 20, 200]));
                self.join(lag);
            }
            7 => self.drain(id, Duration::from_secs(2)),
            8 if self.front.has(id) => {
                self.apply(Change::SetAvailability { node: id, availability: Availability::Active })
            }
            9 | 10 => self.restart(id).await,
            11 => {
                for id in Vec::from_iter(self.nodes.keys().copied()) {
                    self.restart(id).await;
                }
            }
            12 | 13 => self.override_target(&name).await,
            _ => self.retire_old_targets(&name).await,
        }
    }

    fn drain(&mut self, id: NodeId, quiet: Duration) {
        let fleet = &self.log.fleet;
        let active = fleet.members.iter().filter(|(node, one)| one.wants_traffic() && self.front.has(**node));
        if active.filter(|(node, _)| **node != id).count() >= 2 && !self.is_pinned(id) && self.front.has(id) {
            let deadline = Duration::from_secs(600);
            self.apply(Change::DrainNode { node: id, deadline, quiet, leaves: false, cut: false });
        }
    }

    /// An app's only eligible node cannot leave without stopping it.
    fn is_pinned(&self, id: NodeId) -> bool {
        let mut generations = self.log.fleet.generations_of(&app("solo"));
        generations.any(|(_, one)| one.spec.placement.regions.contains(&format!("r{id}")))
    }

    /// A placed app must not end up only on nodes where its readiness probe has never passed.
    async fn drain_beside_failing_probes(&mut self) {
        let solo = app("solo");
        let has_app =
            |this: &Self, id: &NodeId| this.log.fleet.newest_serving_generation(*id, &solo).is_some();
        let (working, others): (Vec<_>, Vec<_>) =
            self.nodes.keys().copied().partition(|id| has_app(self, id));
        self.backends.0.extend(others.into_iter().map(|id| (Some(id), PROBED.to_owned())));
        self.drain(working[0], Duration::from_secs(2));
        self.pass(self.front.delay() * 2 + RECOVERY).await;
        assert!(working.iter().any(|id| has_app(self, id)), "the app has left {working:?}");
        self.backends.0.clear();
        self.apply(Change::SetAvailability { node: working[0], availability: Availability::Active });
    }

    fn abort(&mut self, name: &AppName) {
        if abort_obstacle(&self.log.fleet, &self.observed(), name).is_none() {
            self.apply(Change::Steer { app: name.clone(), if_version: None, steer: RolloutAction::Abort });
        }
    }

    /// Drains the newest target or takes its weight for a while, often during its rollout, unless the guard refuses.
    async fn override_target(&mut self, name: &AppName) {
        if self.random.chance(70) {
            self.deploy(name);
            let pause = STEP * self.random.pick(&[0, 1, 2, 8]);
            self.pass(pause).await;
        }
        let target = self.log.fleet.apps[name].spec.targets[0].address.clone();
        let set = |order| Change::SetTarget { app: name.clone(), target: target.clone(), order };
        let (order, undo) = self.random.pick(&[
            (TargetOverride::Drain, TargetOverride::Undrain),
            (TargetOverride::Weigh(Some(0)), TargetOverride::Weigh(None)),
        ]);
        if !emptied_pools(&self.log.fleet, &self.observed(), name, &set(order)).is_empty() {
            self.reached.insert("the last target is kept");
            return;
        }
        self.reached.insert("a new target is drained");
        self.apply(set(order));
        self.pass(Duration::from_secs(8)).await;
        self.apply(set(undo));
    }

    /// Lets something fail, goes on deploying, and repairs it.
    async fn fail(&mut self) {
        let (name, id) = (app(self.random.pick(&APPS).0), self.any_node());
        let target = self.log.fleet.current_spec(&self.log.fleet.apps[&name]).targets[0].address.clone();
        let (kind, node) = (self.random.below(8), self.nodes.get_mut(&id).unwrap());
        match kind {
            0 => node.process = None,
            1 => node.link = Link::Mute,
            2 | 3 => node.link = Link::Cut,
            4 => drop(self.backends.0.insert((Some(id), target))),
            5 | 6 => drop(self.backends.0.insert((None, target))),
            _ => {
                self.drain(id, Duration::from_secs(30));
                self.pass(Duration::from_secs(2)).await;
                let others = self.nodes.keys().filter(|other| **other != id);
                self.backends.0.extend(others.map(|other| (Some(*other), target.clone())));
            }
        }
        self.trace(|| format!("failure {kind} of node {id} or of {name}"));
        self.has_failure = true;
        self.answering_since.clear();
        self.excuse();
        self.pass(self.front.delay() + RECOVERY + Duration::from_secs(10)).await;
        if kind == 3 || self.random.chance(50) {
            self.deploy(&name);
            // The node that misses this rollout cannot reach the new target.
            let target = self.log.fleet.apps[&name].spec.targets[0].address.clone();
            let works = |old: &str| old != target && self.backends.is_up(id, old);
            if kind == 3 && self.nodes[&id].routes(&name).iter().any(|(_, old)| old.is_some_and(works)) {
                self.backends.0.insert((Some(id), target));
            }
            self.pass(Duration::from_secs(30)).await;
        }
        self.trace(|| "the node is back".to_owned());
        let (delay, node) = (self.front.delay(), self.nodes.get_mut(&id).unwrap());
        node.link = Link::Whole;
        if node.process.is_none() {
            node.start(id, delay, &self.log.fleet);
        }
        self.pass(delay + RECOVERY).await;
        self.trace(|| "the targets are back".to_owned());
        self.backends.0.retain(|(_, target)| self.retired.contains(target));
        self.has_failure = false;
        self.excuse();
        self.pass(delay + RECOVERY).await;
    }

    /// Stops a node as SIGTERM does, and starts it again, sometimes after a deploy.
    async fn restart(&mut self, id: NodeId) {
        let others = self.log.fleet.members.iter().filter(|(node, _)| **node != id);
        if self.is_pinned(id) || !others.into_iter().any(|(_, one)| one.availability == Availability::Active)
        {
            return;
        }
        self.trace(|| format!("node {id} wants to stop"));
        self.nodes[&id].process.as_ref().unwrap().local.wants_to_stop.cancel();
        let (delay, began_at) = (self.front.delay(), Instant::now());
        loop {
            self.pass(STEP).await;
            let observed = self.observed();
            let blockers =
                LeavingNode { fleet: &self.log.fleet, observed: &observed, node: id }.stop_blockers();
            let Some(blocker) = blockers.first() else { break };
            assert!(
                began_at.elapsed() < delay * 2 + Duration::from_secs(60),
                "node {id} cannot stop: {blocker}"
            );
            self.reached.insert(if blocker.contains("serves") {
                "a stop hands over"
            } else {
                "a stop waits"
            });
        }
        self.trace(|| format!("node {id} stops"));
        self.nodes[&id].process.as_ref().unwrap().stopping.cancel();
        self.pass(delay).await;
        self.nodes.get_mut(&id).unwrap().process = None;
        if self.random.chance(40) {
            self.deploy(&app("web"));
            self.pass(Duration::from_secs(10)).await;
            self.retire_old_targets(&app("web")).await;
        }
        self.trace(|| format!("node {id} starts"));
        self.nodes.get_mut(&id).unwrap().start(id, delay, &self.log.fleet);
    }

    /// Switches off or drains the targets of earlier versions, soon after a rollout has completed.
    async fn retire_old_targets(&mut self, name: &AppName) {
        let is_settled =
            |this: &Self| this.log.fleet.newest_rollout(name).is_some_and(|(_, one)| one.state.is_finished());
        if !is_settled(self) {
            return;
        }
        self.pass(Duration::from_secs(5)).await;
        let (fleet, drains) = (self.log.fleet.clone(), self.random.chance(50));
        let current = &fleet.current_spec(&fleet.apps[name]).targets[0].address;
        for (_, generation) in
            fleet.generations_of(name).filter(|(_, one)| one.spec.targets[0].address != *current)
        {
            let target = generation.spec.targets[0].address.clone();
            self.trace(|| format!("{target} is retired"));
            if drains {
                self.apply(Change::SetTarget {
                    app: name.clone(),
                    target: target.clone(),
                    order: TargetOverride::Drain,
                });
            }
            self.backends.0.insert((None, target.clone()));
            self.retired.insert(target);
        }
    }

    /// Applies a version with a new target.
    fn deploy(&mut self, name: &AppName) {
        let port = APPS.iter().find(|(one, _)| *one == name.as_str()).unwrap().1;
        let mut placement = String::new();
        if port == 81 && self.random.chance(40) {
            let zones: Vec<_> = self.nodes.keys().copied().filter(|node| self.front.has(*node)).collect();
            placement = format!(r#""replicas":1,"regions":["r{}"]"#, self.random.pick(&zones));
        } else if port != 80 || *name == app("blog") && self.random.chance(50) {
            placement = format!(r#""replicas":{}"#, self.random.pick(&[1, 2]));
        }
        let strategy =
            self.random.pick(&[r#""steps":[100]"#, r#""steps":[50,100]"#, r#""strategy":"all_at_once""#]);
        let (bake, target) = (self.random.pick(&["0s", "1s", "2s"]), self.log.fleet.index);
        self.faulty.extend((bake == "2s").then(|| format!("10.1.0.1:{target}")));
        let json = format!(
            r#"{{"name":"{name}","listen":[{{"port":{port},"protocol":"http","hosts":["{name}.test"]}}],
            "targets":["10.1.0.1:{target}"],"placement":{{{placement}}},"rollout":{{{strategy},"min_healthy":"{bake}",
            "healthy_deadline":"20s","progress_deadline":"100s","drain":"5s"}}}}"#
        );
        let spec = AppSpec::from_json(json.as_bytes()).unwrap();
        let placed = self.place(&spec);
        self.trace(|| format!("deploy {name} with target {target} and {{{placement}}} on {placed:?}"));
        let _refused =
            self.log.apply(Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed }] });
    }

    fn place(&self, spec: &AppSpec) -> Vec<NodeId> {
        let nodes = LivenessSets::of(&self.log.fleet, &self.observed());
        Placer::new(&self.log.fleet, nodes, [spec]).place_version(spec, BTreeSet::new())
    }

    fn join(&mut self, lag: Duration) {
        let member = member(&format!("n{}", self.nodes.len() + 1));
        let Ok(Reply::Member { node }) = self.log.apply(Change::AddMember { member }) else {
            panic!("not admitted")
        };
        self.add(node, lag);
    }

    /// The balancer gets the node after `lag`.
    fn add(&mut self, id: NodeId, lag: Duration) {
        self.trace(|| format!("node {id} joins, and is listed after {lag:?}"));
        let region = format!("r{id}");
        let member = flotilla_raft_store::Member { region, ..(*self.log.fleet.members[&id]).clone() };
        self.log.apply(Change::UpdateMember { node: id, member }).unwrap();
        self.front.listed_at.insert(id, Instant::now() + lag);
        if !self.front.has(id) {
            self.apply(Change::SetAvailability { node: id, availability: Availability::Cordoned });
            self.unlisted.insert(id);
        }
        self.nodes.entry(id).or_default().start(id, self.front.delay(), &self.log.fleet);
    }

    async fn pass(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            tokio::time::advance(STEP).await;
            self.log.advance_time(STEP);
            for node in Vec::from_iter(self.unlisted.extract_if(.., |node| self.front.has(*node))) {
                self.apply(Change::SetAvailability { node, availability: Availability::Active });
            }
            self.step_nodes();
            self.coordinate();
            let observed = self.observed();
            self.front.step(
                &self.nodes,
                &[80, 81, 82],
                || desired(&self.log.fleet, &observed),
                &mut self.random,
            );
            APPS.iter().for_each(|&(name, port)| self.send_requests(&app(name), port));
        }
    }

    fn step_nodes(&mut self) {
        let fleet = Arc::new(self.log.fleet.clone());
        for id in Vec::from_iter(self.nodes.keys().copied()) {
            let (lags, check_time) = (self.random.chance(15), STEP * self.random.pick(&[1, 1, 6]));
            let node = self.nodes.get_mut(&id).unwrap();
            let Some(process) = &mut node.process else { continue };
            let has_leader = node.link != Link::Cut && process.started_at.elapsed() > STEP * 2;
            if has_leader && !lags {
                node.fleet = fleet.clone();
            }
            process.reconcile(&node.fleet, id, &self.backends, check_time);
            if !has_leader || node.link == Link::Mute {
                continue;
            }
            self.sequence += 1;
            let running = process.running.borrow().clone();
            let last_client = self.last_clients.as_ref().and_then(|all| all.get(&id));
            let quiet_for = last_client.map_or(Duration::MAX / 2, Instant::elapsed);
            let report = Report {
                sequence: self.sequence,
                incarnation: u64::try_from((process.started_at - self.began_at).as_millis()).unwrap(),
                applied: running.applied,
                connections: u64::from(quiet_for < SESSION),
                store_bytes: 0,
                load: Arc::new(NodeLoad { quiet_for, ..NodeLoad::default() }),
                stopping: process.stopping.is_cancelled(),
                disk: Default::default(),
                rotation: process.local.rotation(&running),
                extensions: Arc::default(),
                stats: process.stats.clone(),
                generations: GenerationReports::Full(running.generations),
            };
            if !report.rotation.impaired.outdated.is_empty() {
                self.reached.insert("a node keeps an old version");
            }
            self.reports.insert(id, report, Instant::now());
            let advice = advise(&fleet, &self.observed(), id);
            let is_replaced = advice.replaced.as_ref().is_some_and(|replaced| !replaced.ports.is_empty());
            self.reached.extend(is_replaced.then_some("a node is replaced"));
            self.reached.extend(advice.is_needed.then_some("a draining node returns"));
            self.nodes[&id].process.as_ref().unwrap().local.record_reply(fleet.index, advice, STEP * 6);
        }
    }

    fn coordinate(&mut self) {
        let (fleet, now, mut observed) = (self.log.fleet.clone(), self.log.now, self.observed());
        observed.windows = self.windows.update(&fleet, fleet.apps.keys(), &observed.reports, now);
        let plan = plan(&fleet, &observed, now);
        let waits = plan.waiting.iter().map(|waiting| waiting.display(&fleet).to_string());
        self.reached.extend(waits.filter(|text| text.contains("keeps the app")).map(|_| "a move waits"));
        let mut commands = plan.commands;
        if commands.is_empty()
            && now.0.is_multiple_of(5_000)
            && let Moves::Begin(moves) =
                placement::rebalance(&fleet, &LivenessSets::of(&fleet, &observed), |_, _| true)
        {
            commands = moves;
        }
        for transition in commands.into_iter().chain(liveness::transitions(&fleet, &observed, 0)) {
            self.reached.extend(match &transition {
                Transition::RollBack { reason, .. } if reason.contains("5xx") => Some("the gate rolls back"),
                Transition::Adopt { .. } => Some("a failed version stays"),
                _ => None,
            });
            self.apply(Change::Coordinate { term: fleet.cluster.controller.term, transition });
        }
    }

    fn send_requests(&mut self, name: &AppName, port: u16) {
        let candidates = self.front.candidates(&self.nodes, port);
        for id in &candidates {
            if let Some(last_clients) = &mut self.last_clients {
                last_clients.insert(*id, Instant::now());
            }
            self.nodes.get_mut(id).unwrap().receive_requests(*id, name, &self.backends, &self.faulty);
        }
        let works = |id: NodeId, (_, target): &(_, Option<&str>)| {
            let overrides = &self.nodes[&id].fleet.apps[name].targets;
            let has_weight = |one: &str| overrides.get(one).and_then(|set| set.weight_override()) != Some(0);
            target.is_some_and(|one| self.backends.is_up(id, one) && has_weight(one))
        };
        let responds = |id: &NodeId| self.nodes[id].accepts(port) && !self.nodes[id].routes(name).is_empty();
        let answers =
            |id: &NodeId| responds(id) && self.nodes[id].routes(name).iter().any(|route| works(*id, route));
        let never_fails =
            |id: &NodeId| responds(id) && self.nodes[id].routes(name).iter().all(|route| works(*id, route));
        for id in self.nodes.keys().filter(|_| self.has_failure) {
            let since = self.answering_since.remove(&(*id, name.clone()));
            // A failed rollout returns to the stable version on all nodes, if that works on any.
            let fleet = &self.nodes[id].fleet;
            let has_returned = || fleet.has_failed_apply(&fleet.apps[name]);
            let has_lost_version = since.is_some() && responds(id) && !answers(id) && !has_returned();
            assert!(!has_lost_version, "node {id} has given up a version of {name} that works");
            let since = since.unwrap_or_else(Instant::now);
            self.answering_since.extend(answers(id).then_some(((*id, name.clone()), since)));
        }
        if Instant::now() < self.excused_until {
            return;
        }
        let failing: Vec<_> = candidates.iter().filter(|id| !never_fails(id)).collect();
        let violation = if !self.has_failure {
            (candidates.is_empty() || !failing.is_empty()).then_some("a request fails")
        } else {
            self.violation_in_failure(name, port, &candidates, [&responds, &answers])
        };
        if let Some(violation) = violation {
            let routes: BTreeMap<_, _> =
                self.nodes.iter().map(|(id, node)| (id, node.routes(name))).collect();
            panic!(
                "{violation} at {:?}: {name} behind {:?} goes to {candidates:?} and fails on {failing:?}; {routes:?}",
                self.began_at.elapsed(),
                self.front.kind
            );
        }
    }

    fn violation_in_failure(
        &self,
        name: &AppName,
        port: u16,
        candidates: &BTreeSet<NodeId>,
        [responds, answers]: [&dyn Fn(&NodeId) -> bool; 2],
    ) -> Option<&'static str> {
        let fleet = &self.log.fleet;
        let is_listed = |id: &NodeId| self.front.listed_at[id].elapsed() > self.front.delay() + RECOVERY;
        // The outage is then not shared, and the operator has yet to add the node that could end it.
        let works_unlisted = self.nodes.keys().any(|id| !is_listed(id) && answers(id));
        // A node that has only just got the app is not up in the balancer yet, and a managed one drops a silent node.
        let has_long_served = |id: &NodeId| {
            let is_old = |since| self.log.now.since(since) > self.front.delay() + RECOVERY;
            let mut assignments = fleet.assignments_of(*id, name);
            assignments
                .any(|(_, one)| one.desired == flotilla_raft_store::Desired::Serve && is_old(one.since))
                && self.nodes[id]
                    .process
                    .as_ref()
                    .is_some_and(|one| one.started_at.elapsed() > self.front.delay() + RECOVERY)
                && is_listed(id)
                && (self.nodes[id].link == Link::Whole || !matches!(self.front.kind, Kind::Managed { .. }))
        };
        let stays = |id: &NodeId| fleet.members[id].wants_traffic();
        let may_return = |id: &NodeId| {
            port == 80 && self.nodes[id].link == Link::Whole && !fleet.members[id].is_releasing_apps()
        };
        let any =
            |test: &dyn Fn(&NodeId) -> bool| self.nodes.keys().any(|id| has_long_served(id) && test(id));
        // One app does not take a port from the others.
        let is_exact = port == 81 && self.front.kind != Kind::Unchecked;
        let is_useless = |id: &NodeId| !answers(id);
        let has_answered_for = |delays: u32| {
            any(&|id| {
                let since = self.answering_since.get(&(*id, name.clone()));
                (stays(id) || may_return(id))
                    && since.is_some_and(|since| since.elapsed() > self.front.delay() * delays + RECOVERY)
            })
        };
        if has_answered_for(1) && !candidates.iter().any(answers) {
            Some("the app is unreachable")
        } else if any(&|id| stays(id) && responds(id)) && !candidates.iter().any(responds) && !works_unlisted
        {
            Some("no error page is reachable")
        } else if is_exact
            // One delay for the better node to rise, and one for the other to fall.
            && has_answered_for(2)
            && candidates.iter().any(|id| is_useless(id) && stays(id) && has_long_served(id))
        {
            Some("a node that cannot answer gets clients")
        } else {
            None
        }
    }

    fn observed(&self) -> ObservedState {
        let managed = ObservedBalancer { routes: Some(Arc::default()), ..ObservedBalancer::default() };
        let balancers =
            Arc::new(Vec::from_iter(matches!(self.front.kind, Kind::Managed { .. }).then_some(managed)));
        ObservedState {
            lost_after: Some(LOST_AFTER),
            balancers,
            ..self.reports.observed(self.began_at.elapsed())
        }
    }

    fn any_node(&mut self) -> NodeId {
        self.random.pick(&Vec::from_iter(self.nodes.keys().copied()))
    }

    fn excuse(&mut self) {
        self.excused_until = Instant::now() + self.front.delay() + RECOVERY;
    }

    fn apply(&mut self, change: Change) {
        self.trace(|| format!("{change:?}"));
        let _refused = self.log.apply(change);
    }

    #[allow(clippy::print_stdout, reason = "prints the trace requested with SEED")]
    fn trace(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            println!("{:>7.2} {}", self.began_at.elapsed().as_secs_f64(), message());
        }
    }
}

#[test]
fn no_operation_costs_a_request_behind_any_balancer() {
    let run = |seed, verbose| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(Simulation::run(seed, verbose))
    };
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = number("SEED") {
        return drop(run(seed, true));
    }
    let outcomes = (0..number("SEEDS").unwrap_or(SEEDS))
        .map(|seed| (seed, std::panic::catch_unwind(|| run(seed, false))));
    let (mut reached, mut failed) = (BTreeSet::new(), Vec::new());
    for (seed, outcome) in outcomes {
        outcome.map_or_else(|_| failed.push(seed), |paths| reached.extend(paths));
    }
    assert!(failed.is_empty(), "run again with SEED set to one of {failed:?}");
    assert_eq!(reached.len(), 10, "the runs reached only {reached:?}");
}

#[tokio::test(start_paused = true)]
async fn a_drain_costs_no_request_beside_a_new_app_or_failing_probes() {
    for seed in 0..SEEDS {
        let mut this = Simulation::start(seed, false).await;
        let settled = this.front.delay() + RECOVERY;
        this.deploy(&app("web"));
        if this.front.kind == Kind::Unchecked || seed.is_multiple_of(4) {
            this.pass(settled).await;
            this.deploy(&app("solo"));
            let last = *this.nodes.keys().next_back().unwrap();
            this.drain(last, Duration::from_secs(40));
            this.pass(STEP * 4).await;
        } else {
            this.deploy(&app("solo"));
        }
        ["blog", "left", "right"].into_iter().for_each(|name| this.deploy(&app(name)));
        this.pass(RECOVERY).await;
        this.excuse();
        this.pass(settled + STEP * 4).await;
        if seed % 2 == 1 {
            this.drain_beside_failing_probes().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_cuts_no_short_session_even_if_the_balancer_keeps_sending() {
    for seed in 0..SEEDS {
        let mut this = Simulation::with_apps(seed, false).await;
        this.last_clients = Some(BTreeMap::new());
        this.pass(this.front.delay() * 3).await;
        let node = *this.nodes.iter().find(|(_, one)| one.routes(&app("solo")).is_empty()).unwrap().0;
        let deadline = SESSION * 5 + this.front.delay();
        this.apply(Change::DrainNode { node, deadline, quiet: SESSION, leaves: false, cut: false });
        this.pass(deadline + (this.front.delay() + RECOVERY) * 2).await;
        assert_eq!(this.log.fleet.members[&node].drain.unwrap().phase, DrainPhase::Empty, "seed {seed}");
    }
}
