//! Runs rollouts under random faults: nodes that crash, restart, lag or are partitioned, lost reports and commands,
//! leader changes and stalls, failing ports and targets, and conflicting user commands. Then all faults are healed, and the fleet
//! must converge.
//!
//! Each seed is one run. `SEED=7` runs only that seed and prints a trace; `SEEDS=2000` runs more seeds. The fuzzer
//! supplies the random choices from its input instead.
#![allow(clippy::unwrap_used, reason = "a simulation should panic on failure")]

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use flotilla_raft_store::{
    ApplyApp, Availability, Change, Fleet, GenerationState, NodeId, Reply, RolloutAction, RolloutState, Step,
    Transition,
};
use flotilla_spec::{AppName, Replicas, RolloutStrategy, Target};

use super::{Plan, plan, plan_apps, rollback::is_stable_dead};
use crate::{
    cluster::observed::{ObservedNode, ObservedState, Readiness},
    coordinator::{dirty_set::DirtySet, placement, traffic_window::BakeWindows},
    pace,
    simulated::{convergence::convergence_error, fake_proxy::FakeProxy},
    testing::{TestLog, app, member, spec},
};

#[cfg(test)]
const SEEDS: u64 = 300;
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
const FAULT_STEPS: u32 = 120;
/// Maximum number of fault-free simulation steps, one second each, for the cluster to converge: several times the sum
/// of an app's rollout deadlines.
const RECOVERY_STEPS: u32 = 600;
const APPS: [&str; 3] = ["one", "two", "three"];
const STRATEGIES: [&str; 8] = [
    r#""strategy":"rolling""#,
    r#""strategy":"rolling""#,
    r#""strategy":"rolling","steps":[10,100]"#,
    r#""strategy":"canary","steps":[1,50,100]"#,
    r#""strategy":"canary","steps":[5,100],"canary":2,"auto_promote":false"#,
    r#""strategy":"blue_green","auto_promote":false"#,
    r#""strategy":"blue_green","steps":[50,100]"#,
    r#""strategy":"all_at_once""#,
];

/// The simulation's SplitMix64 random number generator, which is stable across platforms and versions, so a seed always
/// reproduces the same run. Any predetermined choices, such as fuzzer input, are used before generated ones.
pub(crate) struct Random {
    scripted: VecDeque<u8>,
    state: u64,
}

impl Random {
    #[cfg(test)]
    pub(crate) fn seeded(seed: u64) -> Self {
        Self { scripted: VecDeque::new(), state: seed }
    }

    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        let scripted = match limit {
            ..=256 => self.scripted.pop_front().map(u64::from),
            _ => self
                .scripted
                .pop_front()
                .map(|high| u64::from(high) << 8 | u64::from(self.scripted.pop_front().unwrap_or(0))),
        };
        scripted.unwrap_or_else(|| self.next()) % limit
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(crate) fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[usize::try_from(self.below(of.len() as u64)).unwrap()]
    }
}

/// A simulated cluster node with a fake proxy, driven by the same reconciliation logic as a real node.
struct Node {
    up: bool,
    /// Whether the simulated node is partitioned from the others: it keeps serving, but its status reports do not reach
    /// the leader.
    partitioned: bool,
    /// The simulated node's copy of the cluster state, as of the last log entry that it has applied.
    fleet: Fleet,
    proxy: FakeProxy,
}

struct Simulation {
    random: Random,
    log: TestLog,
    nodes: BTreeMap<NodeId, Node>,
    /// The status reports that the simulated leader has received, per node: when uninterrupted reporting began, when
    /// the last report arrived, and that report.
    reports: BTreeMap<NodeId, (u64, u64, ObservedNode)>,
    leader_since: u64,
    /// When the last stall of the leader ended. The reports of that moment have not arrived yet.
    stalled_until: Option<u64>,
    windows: BakeWindows,
    /// Tracks which apps have changed, so that the simulation replans the same apps as the real rollout coordinator
    /// would.
    dirty_set: DirtySet,
    /// The traffic measurements that the rollout simulation takes while it monitors new config generations. As in the
    /// real rollout coordinator, they are updated only for apps that changed.
    incremental_windows: BakeWindows,
    verbose: bool,
    /// Each node serves fewer requests than this in a step.
    requests_max: u64,
    /// The share of requests that fail in every version.
    error_percent: u64,
    /// The kinds of state transitions that the rollout planner has produced in this simulation run.
    transition_kinds: BTreeSet<&'static str>,
}

impl Simulation {
    fn new(random: Random, nodes: usize, verbose: bool) -> Self {
        let mut log = TestLog::new();
        for number in 2..=nodes {
            log.apply(Change::AddMember { member: member(&format!("n{number}")) }).unwrap();
        }
        log.take_control(NodeId(1));
        let nodes = log.fleet.members.keys().map(|id| (*id, Node::new())).collect();
        Self {
            random,
            log,
            nodes,
            reports: BTreeMap::new(),
            leader_since: 0,
            stalled_until: None,
            windows: BakeWindows::default(),
            dirty_set: DirtySet::default(),
            incremental_windows: BakeWindows::default(),
            verbose,
            requests_max: 400,
            error_percent: 0,
            transition_kinds: BTreeSet::new(),
        }
    }

    fn trace(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            let second = self.log.now.0 as f64 / 1000.0;
            #[allow(clippy::print_stdout, reason = "prints the trace requested with SEED")]
            {
                println!("{second:>8.1} {}", message());
            }
        }
    }

    fn inject_fault(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        let id = self.random.pick(&ids);
        let name = app(self.random.pick(&APPS));
        match self.random.below(42) {
            0..6 => self.change_app(&name),
            6 => self.apply_as_user(Change::DeleteApp { app: name, if_version: None }),
            7 => {
                let placed = self.placed(&name, &spec_of(&self.log.fleet, &name));
                self.apply_as_user(Change::Rollback { app: name, to: None, if_version: None, placed });
            }
            8..10 => {
                let availability =
                    self.random.pick(&[Availability::Active, Availability::Cordoned, Availability::Draining]);
                self.apply_as_user(Change::SetAvailability { node: id, availability });
            }
            10..13 => self.update_node(id, "crashes", |node| {
                node.up = false;
                node.proxy.restart();
            }),
            13..18 => self.update_node(id, "starts", |node| node.up = true),
            18..20 => self.update_node(id, "is partitioned", |node| node.partitioned = true),
            20..23 => self.update_node(id, "is reachable again", |node| node.partitioned = false),
            23 => self.update_node(id, "cannot reach new targets", |node| node.proxy.new_targets_fail = true),
            24 => {
                // An outage of the targets, seen by one node or by all.
                let is_total = self.random.chance(50);
                for id in ids.into_iter().filter(|other| is_total || *other == id) {
                    self.update_node(id, "has bad targets", |node| node.proxy.targets_healthy = false);
                }
            }
            25..28 => self.update_node(id, "has good targets", |node| {
                (node.proxy.targets_healthy, node.proxy.new_targets_fail) = (true, false)
            }),
            28 => self.update_node(id, "has port conflicts", |node| node.proxy.bind_fails = true),
            29..31 => self.update_node(id, "has no port conflicts", |node| node.proxy.bind_fails = false),
            31..33 => self.new_leader(id),
            35..39 => {
                let action = self.random.pick(&[
                    RolloutAction::Pause,
                    RolloutAction::Resume,
                    RolloutAction::Resume,
                    RolloutAction::Promote { full: false },
                    RolloutAction::Promote { full: true },
                    RolloutAction::Abort,
                ]);
                let latest = self.log.fleet.apps.get(&name).map(|app| app.version);
                let if_version = self.random.pick(&[None, latest, latest.map(|version| version - 1)]);
                self.apply_as_user(Change::Steer { app: name, if_version, steer: action });
            }
            39 => {
                self.trace(|| "the leader stalls".to_owned());
                self.stalled_until = Some(self.log.now.0 + 1_700);
                self.step(Duration::from_millis(1_700), 20);
            }
            40.. => self.add_target(&name),
            33 if self.nodes.len() > 3 => {
                self.apply_as_user(Change::SetAvailability { node: id, availability: Availability::Left });
                self.nodes.remove(&id);
            }
            34 if self.nodes.len() < 6 => {
                let member = member(&format!("m{}", self.log.now.0));
                let result = self.log.apply(Change::AddMember { member });
                self.trace(|| format!("a node joins: {result:?}"));
                let Ok(Reply::Member { node }) = result else { panic!("expected a `Member` reply") };
                self.nodes.insert(node, Node::new());
            }
            _ => {}
        }
    }

    fn update_node(&mut self, id: NodeId, message: &str, change: impl FnOnce(&mut Node)) {
        self.trace(|| format!("node {id} {message}"));
        change(self.nodes.get_mut(&id).unwrap());
    }

    fn new_leader(&mut self, id: NodeId) {
        self.trace(|| format!("node {id} becomes the leader"));
        self.log.take_control(id);
        self.reports.clear();
        self.leader_since = self.log.now.0;
        self.windows = BakeWindows::default();
        self.dirty_set = DirtySet::default();
        self.incremental_windows = BakeWindows::default();
    }

    fn apply_as_user(&mut self, change: Change) {
        let description = format!("{change:?}");
        let result = self.log.apply(change);
        self.trace(|| format!("user: {description} -> {result:?}"));
    }

    fn change_app(&mut self, name: &AppName) {
        let port = 80 + self.random.below(4);
        let listen = if self.random.chance(30) { "0".to_owned() } else { port.to_string() };
        let replicas = self.random.pick(&["\"all\"", "1", "2", "3"]);
        let parallel = self.random.pick(&["1", "2", "3", "\"auto\"", "\"50%\""]);
        let auto_rollback = self.random.chance(80);
        let strategy = self.random.pick(&STRATEGIES);
        let tables = format!(
            r#","rollout":{{{strategy},"min_healthy":"3s","healthy_deadline":"20s","progress_deadline":"40s","drain":"5s",
            "max_parallel":{parallel},"auto_rollback":{auto_rollback}}},"placement":{{"replicas":{replicas}}}"#
        );
        let spec = spec(name.as_str(), &listen, &tables);
        let placed = self.placed(name, &spec);
        self.apply_as_user(Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed }] });
    }

    /// Edits all versions of a running rollout, which must neither end it nor move traffic.
    fn add_target(&mut self, name: &AppName) {
        let before = self.log.fleet.clone();
        let Some(record) = before.candidate(name).and(before.apps.get(name)) else { return };
        let target = Target::new(format!("added{}:80", before.index), 1);
        let live = before.generations_of(name).filter(|(_, it)| it.state <= GenerationState::Serving);
        let specs = live.map(|(generation, record)| {
            let mut spec = flotilla_spec::AppSpec::clone(&record.spec);
            spec.targets.push(target.clone());
            (generation, spec)
        });
        let (app, if_version, specs) = (name.clone(), record.version, specs.collect());
        self.log.apply(Change::AmendApp { app, if_version, specs }).unwrap();
        self.trace(|| format!("user: adds a target to {name}"));
        let after = &self.log.fleet;
        assert_eq!((&after.rollouts, &after.assignments), (&before.rollouts, &before.assignments));
    }

    fn placed(&self, name: &AppName, spec: &flotilla_spec::AppSpec) -> Vec<NodeId> {
        let fleet = &self.log.fleet;
        let on = |node: &NodeId| fleet.assignments_of(*node, name).next().is_some();
        let current = fleet.members.keys().copied().filter(on).collect();
        placement::place(fleet, spec, &current, &fleet.members.keys().copied().collect())
    }

    fn observed(&mut self) -> ObservedState {
        let now = self.log.now.0;
        let reports = self.reports.iter().map(|(id, (since, at, observed))| {
            let (age, live_for) = (Duration::from_millis(now - at), Duration::from_millis(now - since));
            (*id, ObservedNode { age, live_for, ..observed.clone() })
        });
        let leader_for = Duration::from_millis(now - self.leader_since);
        let reports = reports.collect();
        let fleet = &self.log.fleet;
        let windows = self.windows.update(fleet, fleet.apps.keys(), &reports, self.log.now);
        ObservedState {
            reports,
            windows,
            leader_for,
            since_stall: self.stalled_until.map(|at| Duration::from_millis(now - at)),
            report_timeout: REPORT_TIMEOUT,
            election_time: Duration::from_secs(15),
            ..ObservedState::default()
        }
    }

    /// Runs one step of the rollout simulation. `fault_percent` controls how often a node lags, a report is lost, or
    /// the leader's commands are lost.
    fn step(&mut self, time: Duration, fault_percent: u64) {
        self.log.advance_time(time);
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        for id in ids {
            let lags = self.random.chance(fault_percent);
            let pins = self.random.below(3);
            let requests = self.random.below(self.requests_max);
            let loses_report =
                self.random.chance(fault_percent) || self.stalled_until == Some(self.log.now.0);
            let node = self.nodes.get_mut(&id).unwrap();
            if !node.up {
                continue;
            }
            if !node.partitioned && !lags {
                node.fleet = self.log.fleet.clone();
            }
            node.proxy.reconcile(&node.fleet, id, pins);
            node.proxy.error_percent = self.error_percent;
            node.proxy.serve_clients(requests);
            if !node.partitioned && !loses_report {
                self.receive_report(id);
            }
        }
        let observed = self.observed();
        let full_plan = plan(&self.log.fleet, &observed, self.log.now);
        self.check_incremental_plan(&observed, &full_plan);
        check_traffic(&self.log.fleet);
        let planned_on = self.log.fleet.clone();
        let term = self.log.fleet.cluster.controller.term;
        for transition in full_plan.commands {
            if self.random.chance(fault_percent / 4) {
                self.trace(|| format!("lost: {transition:?}"));
                return;
            }
            let before = self.log.fleet.clone();
            check_paused(&before, &transition);
            let result = self.log.apply(Change::Coordinate { term, transition: transition.clone() });
            self.trace(|| format!("{transition:?} -> {result:?}"));
            self.transition_kinds.insert(kind(&transition));
            check_failure(&planned_on, &observed, &transition);
            self.check_gate(&transition);
            check_wave(&before, &self.log.fleet, &observed, &transition);
            check_share(&before, &transition);
            check_readiness(&planned_on, &observed, &transition);
            check_completion(&before, &observed, &transition);
        }
        self.trace(|| {
            let waiting =
                full_plan.waiting.iter().map(|waiting| waiting.display(&self.log.fleet).to_string());
            format!("waiting: {}", waiting.collect::<Vec<_>>().join("; "))
        });
    }

    /// Checks that errors which all versions share fail none but the bad ones.
    fn check_gate(&self, transition: &Transition) {
        if let Transition::RollBack { generation, reason, .. }
        | Transition::Pause { generation, reason, .. } = transition
        {
            let is_false_alarm = reason.contains("5xx") && !generation.0.is_multiple_of(4);
            assert!(self.error_percent == 0 || !is_false_alarm, "{transition:?} for shared errors");
        }
    }

    /// Checks that incremental rollout planning, which covers only the apps marked as changed, produces the same plan
    /// as planning all apps.
    fn check_incremental_plan(&mut self, observed: &ObservedState, full_plan: &Plan) {
        let (fleet, now) = (Arc::new(self.log.fleet.clone()), self.log.now);
        let names = self.dirty_set.dirty_apps(&fleet, observed);
        let names = names.unwrap_or_else(|| fleet.apps.keys().cloned().collect());
        if fleet.apps.keys().any(|name| !names.contains(name)) {
            self.transition_kinds.insert("incremental plan");
        }
        assert_eq!(
            self.incremental_windows.update(&fleet, &names, &observed.reports, now),
            observed.windows,
            "with dirty apps {names:?}"
        );
        assert_eq!(plan_apps(&fleet, observed, now, &names), *full_plan, "with dirty apps {names:?}");
        self.dirty_set.set_active(full_plan.active.clone());
    }

    fn receive_report(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        let now = self.log.now.0;
        let last = self.reports.get(&id);
        let gapless =
            last.filter(|(_, at, _)| now - at <= u64::try_from(REPORT_TIMEOUT.as_millis()).unwrap());
        let since = gapless.map_or(now, |(since, _, _)| *since);
        let observed = ObservedNode {
            age: Duration::ZERO,
            live_for: Duration::ZERO,
            applied_index: node.fleet.index,
            stopping: false,
            generations: node.proxy.reports(&node.fleet),
            stats: node.proxy.stats.clone(),
            ..ObservedNode::default()
        };
        self.reports.insert(id, (since, now, observed));
    }

    /// Clears all injected faults and runs the rollout simulation until the cluster has converged.
    fn heal_and_converge(&mut self) {
        self.trace(|| "all faults are healed".to_owned());
        for node in self.nodes.values_mut() {
            (node.up, node.partitioned) = (true, false);
            (node.proxy.targets_healthy, node.proxy.new_targets_fail, node.proxy.bind_fails) =
                (true, false, false);
        }
        let members: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in members {
            self.apply_as_user(Change::SetAvailability { node, availability: Availability::Active });
        }
        for _ in 0..RECOVERY_STEPS {
            self.step(Duration::from_secs(1), 0);
            if self.convergence_error().is_none() {
                return;
            }
        }
        panic!("failed to converge: {}", self.convergence_error().unwrap());
    }

    fn convergence_error(&self) -> Option<String> {
        convergence_error(&self.log.fleet, self.nodes.iter().map(|(id, node)| (*id, &node.proxy)))
    }
}

impl Node {
    fn new() -> Self {
        Self { up: true, partitioned: false, fleet: Fleet::default(), proxy: FakeProxy::default() }
    }
}

fn spec_of(fleet: &Fleet, name: &AppName) -> flotilla_spec::AppSpec {
    fleet.apps.get(name).map_or_else(|| spec(name.as_str(), "80", ""), |app| (*app.spec).clone())
}

/// Checks that no more live nodes are in mid-shift than a wave has.
fn check_wave(before: &Fleet, after: &Fleet, observed: &ObservedState, transition: &Transition) {
    let Transition::Advance { app, generation, .. } = transition else { return };
    let key = (app.clone(), *generation);
    let (rollout, policy) = (&after.rollouts[&key], &after.generations[&key].spec.rollout);
    let in_waves = matches!(policy.strategy, RolloutStrategy::Rolling | RolloutStrategy::Canary)
        && rollout.from.is_some()
        && !pace::is_expedited(after, app, *generation)
        && is_stable_dead(before, observed, app) != Some(true);
    let is_unproven = |(node, step): &(&NodeId, &Step)| {
        matches!(step, Step::Shifting { .. } | Step::Monitoring { .. }) && observed.live(**node).is_some()
    };
    let count = rollout.steps.iter().filter(is_unproven).count();
    // A wave shrinks when nodes leave, so only one that has just grown is checked.
    let has_grown = count > before.rollouts[&key].steps.iter().filter(is_unproven).count();
    let done = rollout.steps.values().filter(|step| **step == Step::Done).count();
    let limit =
        pace::wave_size(policy.max_parallel, rollout.steps.len(), done).max(policy.canaries() as usize);
    assert!(
        !in_waves || !has_grown || count <= limit,
        "{count} nodes exceed the wave size of {limit}: {rollout:?}"
    );
}

/// Checks an invariant of rollouts for apps with `replicas = "all"`: completing the rollout must not leave a healthy,
/// eligible node without the app.
fn check_completion(before: &Fleet, observed: &ObservedState, transition: &Transition) {
    let Transition::Complete { app, generation } = transition else { return };
    let key = (app.clone(), *generation);
    let (rollout, spec) = (&before.rollouts[&key], &before.generations[&key].spec);
    let Some(stable) = rollout.from.filter(|_| before.replicas(spec) == Replicas::All) else { return };
    for (node, member) in &before.members {
        let report =
            observed.live(*node).and_then(|node_report| node_report.generations.get(&(app.clone(), stable)));
        let serves = report
            .is_some_and(|report| report.readiness == Readiness::Serving && report.is_healthy())
            && before.newest_serving_generation(*node, app) == Some(stable);
        let is_eligible =
            placement::is_eligible(&spec.placement, member, true) && before.choose_ports(*node, spec).is_ok();
        assert!(
            !serves || !is_eligible || rollout.steps.contains_key(node),
            "node {node} loses {app}: {rollout:?}"
        );
    }
}

/// Checks that a node shifts only if the candidate is ready there, and the first one only if it is on all live nodes.
fn check_readiness(before: &Fleet, observed: &ObservedState, transition: &Transition) {
    let Transition::Advance { app, generation, steps: moves, .. } = transition else { return };
    let key = (app.clone(), *generation);
    let rollout = &before.rollouts[&key];
    let is_first_share =
        |(node, step): &&(NodeId, Step)| step.share().is_some() && rollout.steps[node].share().is_none();
    let mut nodes = Vec::from_iter(moves.iter().filter(is_first_share).map(|(node, _)| *node));
    let is_first_wave = !nodes.is_empty() && rollout.steps.values().all(|step| step.share().is_none());
    if is_first_wave && rollout.from.is_some() && !pace::is_expedited(before, app, *generation) {
        nodes.extend(rollout.steps.keys().filter(|node| observed.live(**node).is_some()));
    }
    for node in nodes {
        let report = observed.live(node).and_then(|report| report.generations.get(&key));
        assert!(
            report.is_some_and(|report| report.is_healthy()),
            "{transition:?}, but node {node} is not ready"
        );
    }
}

/// Checks how a rollout fails: no deadline while it waits for a person, and no return to a version that is dead.
fn check_failure(before: &Fleet, observed: &ObservedState, transition: &Transition) {
    let (Transition::RollBack { app, generation, reason }
    | Transition::Pause { app, generation, reason }
    | Transition::Adopt { app, generation, reason }) = transition
    else {
        return;
    };
    let key = (app.clone(), *generation);
    let is_overdue = reason.contains("after 20s") || reason.contains("no progress");
    let has_failed_before =
        before.rollouts[&key].steps.values().any(|step| matches!(step, Step::Failed { .. }));
    assert!(
        !is_overdue || has_failed_before || !before.rollouts[&key].waits_for_a_person(),
        "{transition:?} while it waits"
    );
    let is_dead = is_stable_dead(before, observed, app) == Some(true);
    let serves = |node: &NodeId| {
        let report = observed.live(*node).and_then(|report| report.generations.get(&key));
        before.has_traffic(app, *generation)
            && report.is_some_and(|report| report.readiness == Readiness::Serving)
    };
    if !matches!(transition, Transition::Pause { .. }) {
        let must_stay = is_dead && before.rollouts[&key].steps.keys().any(serves);
        assert_eq!(matches!(transition, Transition::Adopt { .. }), must_stay, "{transition:?}");
    }
}

/// Checks that a node begins with a partial share only if it has a generation for the rest of its traffic.
fn check_share(before: &Fleet, transition: &Transition) {
    let Transition::Advance { app, generation, steps, .. } = transition else { return };
    for (node, step) in steps {
        let is_first = before.rollouts[&(app.clone(), *generation)]
            .steps
            .get(node)
            .is_some_and(|step| step.share().is_none());
        let is_partial = is_first && matches!(step, Step::Shifting { percent: ..100, .. });
        assert!(
            !is_partial || before.traffic(*node, app).is_some(),
            "{transition:?} gives node {node} 100 %"
        );
    }
}

/// Checks that only the stable version and the candidate are assigned traffic.
fn check_traffic(fleet: &Fleet) {
    for (name, stable) in fleet.apps.iter().filter_map(|(name, app)| Some((name, app.serving?))) {
        let candidate = fleet.candidate(name).map(|(generation, _)| generation);
        for (generation, _) in fleet.generations_of(name).filter(|(id, _)| fleet.has_traffic(name, *id)) {
            assert!(generation == stable || Some(generation) == candidate, "{name} {generation} has traffic");
        }
    }
}

/// Checks that the planner never advances or completes a paused rollout.
fn check_paused(before: &Fleet, transition: &Transition) {
    let (Transition::Advance { app, generation, .. } | Transition::Complete { app, generation }) = transition
    else {
        return;
    };
    let state = before.rollouts[&(app.clone(), *generation)].state;
    assert_ne!(state, RolloutState::Paused, "{transition:?} of a paused rollout");
}

fn kind(transition: &Transition) -> &'static str {
    match transition {
        Transition::Advance { .. } => "advance",
        Transition::Complete { .. } => "complete",
        Transition::RollBack { .. } => "roll back",
        Transition::RolledBack { .. } => "rolled back",
        Transition::Pause { .. } => "pause",
        Transition::AwaitPromotion { .. } => "await promotion",
        Transition::Adopt { .. } => "adopt",
        Transition::Replace { .. } => "replace",
        Transition::Assign { .. } => "assign",
        Transition::Forget { .. } => "forget",
        Transition::Place { .. } => "place",
        Transition::PlaceStable { .. } => "place stable",
        Transition::JoinRollout { .. } => "join rollout",
        Transition::Note { .. } => "note",
        Transition::ChoosePorts { .. } => "choose ports",
        Transition::AdvanceDrain { .. } | Transition::FailDrain { .. } => "drain",
        Transition::RecordPresence { .. } => "presence",
        Transition::ChooseTarget { .. } => "choose target",
        Transition::Scale { .. } => "scale",
    }
}

/// Runs one randomized rollout simulation, and returns the kinds of state transitions that the planner produced.
fn run(random: Random, verbose: bool) -> BTreeSet<&'static str> {
    let mut simulation = Simulation::new(random, 4, verbose);
    simulation.error_percent = simulation.random.pick(&[0, 10, 25]);
    for _ in 0..FAULT_STEPS {
        simulation.inject_fault();
        let time = Duration::from_millis(100 + simulation.random.below(1500));
        simulation.step(time, 20);
    }
    simulation.heal_and_converge();
    simulation.transition_kinds
}

/// Fuzz target that runs one rollout simulation, taking its random choices from `data` until those bytes are used up.
pub fn rollout_plan(data: &[u8]) {
    let verbose = std::env::var_os("TOLD").is_some();
    let _kinds = run(Random { scripted: data.iter().copied().collect(), state: 0 }, verbose);
}

#[test]
fn rollout_invariants_hold_in_any_order_of_events() {
    crate::replay::replay("rollout_plan", 20, rollout_plan);
}

#[test]
fn rollouts_converge_after_random_faults() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = number("SEED") {
        run(Random::seeded(seed), true);
        return;
    }
    let mut counts = BTreeMap::new();
    for seed in 0..number("SEEDS").unwrap_or(SEEDS) {
        let outcome = std::panic::catch_unwind(|| run(Random::seeded(seed), false));
        let Ok(kinds) = outcome else { panic!("run again with SEED={seed}") };
        kinds.into_iter().for_each(|kind| *counts.entry(kind).or_insert(0) += 1);
    }
    // Guards the coverage of the simulation: if no run leads to a rollback, rollbacks are untested.
    assert_eq!(counts.len(), 15, "the runs covered only {counts:?}");
}

#[cfg(test)]
fn apply_working_version(simulation: &mut Simulation, listen: &str, tables: &str) {
    // Simulated nodes fail a third of the requests of a generation whose id is divisible by four.
    if (simulation.log.fleet.index + 1).is_multiple_of(4) {
        simulation.log.take_control(NodeId(1));
    }
    let spec = spec("web", listen, tables);
    let placed = simulation.placed(&spec.name, &spec);
    simulation.apply_as_user(Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed }] });
}

#[test]
fn a_version_that_begins_to_fail_at_any_time_of_its_rollout_is_rolled_back_within_35_seconds() {
    let waiting_canary = r#""strategy":"canary","auto_promote":false"#;
    let mut rollbacks = 0;
    for strategy in STRATEGIES.into_iter().chain([waiting_canary]) {
        for good_seconds in [5, 40, 1_000] {
            let mut simulation = Simulation::new(Random::seeded(1), 3, false);
            simulation.requests_max = 5;
            let tables = format!(r#","rollout":{{{strategy},"min_healthy":"30s"}}"#);
            for (listen, seconds) in [("80", 60), ("81", good_seconds)] {
                apply_working_version(&mut simulation, listen, &tables);
                (0..seconds).for_each(|_| simulation.step(Duration::from_secs(1), 0));
            }
            let (generation, rollout) = simulation.log.fleet.newest_rollout(&app("web")).unwrap();
            let first = rollout.steps.iter().find(|(_, step)| step.share().is_some());
            let Some((&node, _)) = first.filter(|_| !rollout.state.is_finished()) else { continue };
            let key = (app("web"), generation);
            for _ in 0..35 {
                let proxy = &mut simulation.nodes.get_mut(&node).unwrap().proxy;
                let stats = proxy.stats.entry(key.clone()).or_default();
                (stats.requests, stats.errors) = (stats.requests + 3, stats.errors + 3);
                simulation.step(Duration::from_secs(1), 0);
            }
            let (_, rollout) = simulation.log.fleet.newest_rollout(&key.0).unwrap();
            assert!(rollout.reason_text().contains("5xx"), "{strategy}, {good_seconds} s: {rollout:?}");
            rollbacks += 1;
        }
    }
    assert_eq!(rollbacks, 17, "the cases in which the new version still had traffic");
}

/// Rolls out a second version with default settings on healthy nodes under load. Returns how long that took, and the
/// largest number of nodes that were shifting traffic at the same time.
#[cfg(test)]
fn default_rollout(nodes: usize, requests_max: u64) -> (Duration, usize) {
    let mut simulation = Simulation::new(Random::seeded(1), nodes, false);
    simulation.requests_max = requests_max;
    let web = app("web");
    let mut outcome = (Duration::ZERO, 0);
    for listen in ["80", "81"] {
        apply_working_version(&mut simulation, listen, "");
        let (started, mut widest) = (simulation.log.now, 0);
        loop {
            simulation.step(Duration::from_millis(100), 0);
            let (_, rollout) = simulation.log.fleet.newest_rollout(&web).unwrap();
            if rollout.state == RolloutState::Completed {
                break;
            }
            assert_eq!(rollout.state, RolloutState::Progressing, "{:?}", rollout.reason);
            let shifting =
                rollout.steps.values().filter(|step| step.share().is_some() && **step != Step::Done);
            widest = widest.max(shifting.count());
        }
        outcome = (simulation.log.now.since(started), widest);
    }
    outcome
}

#[test]
fn a_default_rollout_takes_one_bake_whatever_the_size_of_the_fleet_and_its_load() {
    for (nodes, widest) in [(3, 1), (7, 1), (8, 2), (45, 11)] {
        for requests_max in [1, 2, 400] {
            let (took, width) = default_rollout(nodes, requests_max);
            assert_eq!(width, widest, "{nodes} nodes");
            assert!((10..15).contains(&took.as_secs()), "{nodes} nodes took {took:?}");
        }
    }
}
