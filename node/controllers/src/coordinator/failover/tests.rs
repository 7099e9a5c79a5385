use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{
    ApplyApp, Change, NodeId, TargetOverride,
    codec::{decode_fleet, encode_fleet},
};
use flotilla_spec::{AppSpec, Target};
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    balancer::testing::{NODES, Scenario},
    cluster::observed::{GenerationReport, ObservedNode},
    testing::{app, report, spec},
};

/// A letter is a target, and a digit its address where it has several.
fn server(name: &str) -> Server {
    Server { target: name[..1].to_owned(), address: name.to_owned() }
}

/// Parses `a+ b-`: `+` is up, `~` rising, `-` down, `x` drained and `?` unchecked. `*` is up and in use.
fn status(text: &str, failback: bool) -> Status {
    let parse = |word: &str| {
        let (name, state) = word.split_at(word.len() - 1);
        let state = match state {
            "+" | "*" => State::Up,
            "~" => State::Rising,
            "-" => State::Down,
            "x" => State::Drained,
            _ => State::Unchecked,
        };
        (server(name), state)
    };
    let active = text.split(' ').find_map(|word| word.strip_suffix('*')).map(server);
    Status { pool: "default".to_owned(), servers: text.split(' ').map(parse).collect(), failback, active }
}

/// `reports` has a generation, whether it serves, and its status. `expected` is with and without failback.
#[track_caller]
fn check(held: Option<&str>, reports: &[(u64, bool, &str)], expected: [&str; 2]) {
    let chosen = [true, false].map(|failback| {
        let statuses = Vec::from_iter(reports.iter().map(|(_, _, text)| status(text, failback)));
        let reports = reports.iter().zip(&statuses).map(|(&(generation, is_serving, _), status)| {
            PoolReport { generation: GenerationId(generation), is_serving, is_current: true, status }
        });
        let held = held.map(server);
        let chosen = choose(held.as_ref(), &Vec::from_iter(reports)).or(held.as_ref());
        chosen.map(|server| server.address.clone()).unwrap_or_default()
    });
    assert_eq!(chosen, expected, "{held:?} {reports:?}");
}

#[test]
fn traffic_leaves_a_target_that_passes_on_fewer_than_half_as_many_nodes_as_another() {
    for (held, nodes, expected) in [
        (None, "a~ b~, a~ b~", ["a", "a"]),
        (None, "a? b+, a- b+", ["", ""]),
        (None, "a* b+, a+ b*, a+ b*", ["a", "b"]),
        (Some("a"), "a- b+, a+ b+, a+ b+", ["a", "a"]),
        (Some("a"), "a- b+, a+ b+", ["a", "a"]),
        (Some("a"), "a- b+, a- b+, a+ b+", ["b", "b"]),
        (Some("a"), "a- b+, a- b+, a? b+", ["a", "a"]),
        (Some("a"), "a- b+, a- b-, a- b-", ["b", "b"]),
        (Some("b"), "a- b-, a- b-", ["b", "b"]),
        (Some("a"), "ax b~, ax b~", ["b", "b"]),
        (Some("b"), "a+ b+, a+ b+, a~ b+", ["b", "b"]),
        (Some("b"), "a+ b+, a+ b+, a- b+", ["b", "b"]),
        (Some("b"), "a+ b+, a+ b+, a+ b+", ["a", "b"]),
        (Some("c"), "a+ b+, a+ b+", ["a", "a"]),
        (Some("b1"), "a+ b2+, a+ b2+", ["a", "b2"]),
        (Some("a3"), "a1+ b+, a2+ b+, a3+ b+", ["a3", "a3"]),
        (Some("a"), "a+ b+, a+ b+, b+", ["a", "a"]),
    ] {
        check(held, &Vec::from_iter(nodes.split(", ").map(|text| (1, true, text))), expected);
    }
}

#[test]
fn the_newest_version_that_serves_anywhere_decides() {
    let old = (1, true, "a+ b+");
    check(Some("a"), &[old, (2, false, "b+ a+")], ["a", "a"]);
    check(Some("a"), &[old, (2, false, "b+ a+"), (2, true, "b+ a+")], ["b", "a"]);
    // The other node could not follow yet.
    check(Some("a"), &[old, (2, false, "c+ a+"), (2, true, "c+ a+")], ["a", "a"]);
    check(Some("a"), &[old, (2, false, "a- b+"), (2, true, "a- b+")], ["b", "b"]);
    check(Some("a"), &[old, (2, false, "a+ b+"), (2, true, "a- b+")], ["a", "a"]);
}

#[test]
fn an_edit_of_the_targets_decides_once_one_node_has_it() {
    let (edited, old) = (status("c+", true), status("a+ b+", true));
    let report =
        |is_current, status| PoolReport { generation: GenerationId(1), is_serving: true, is_current, status };
    let reports = [report(true, &edited), report(false, &old), report(false, &old)];
    assert_eq!(choose(Some(&server("a")), &reports), Some(&server("c")));
}

const TARGETS: [&str; 3] = ["10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"];
/// In a step of the simulation, the leader decides on the last reports, and each node checks its targets and reports.
const STEP: Duration = Duration::from_secs(1);
/// For how many steps two nodes may use different targets: a first check, its report, the choice and a failback.
const SPLIT_STEPS_MAX: u32 = 5;
/// After so many steps without an event, nothing changes any more.
const SETTLE_STEPS: u32 = 8;
/// This node applies the log one step late.
const SLOW: usize = 2;

fn db_spec(targets: &[&str], failback: bool) -> AppSpec {
    let tables = format!(r#","balance":{{"policy":"failover","failback":{failback}}}"#);
    let targets = targets.iter().map(|address| Target::new(*address, Target::default_weight()));
    AppSpec { targets: targets.collect(), ..spec("db", "5432", &tables) }
}

fn apply(scenario: &mut Scenario, spec: AppSpec) {
    let apps = vec![ApplyApp { spec, if_version: None, placed: NODES.to_vec() }];
    scenario.log.apply(Change::ApplyApps { apps }).unwrap();
}

fn chosen_in(fleet: &Fleet) -> Option<usize> {
    let chosen = fleet.apps[&app("db")].chosen.get("default")?;
    TARGETS.iter().position(|target| *target == chosen.target)
}

#[test]
fn a_choice_lasts_as_long_as_its_pool_fails_over() {
    let mut scenario = Scenario::default();
    let mut deploy = |spec, chooses: bool| {
        apply(&mut scenario, spec);
        scenario.roll_out("db");
        if chooses {
            let chosen = ChosenTarget { target: TARGETS[1].to_owned(), address: TARGETS[1].to_owned() };
            scenario.coordinate(Transition::ChooseTarget { app: app("db"), pool: "default".into(), chosen });
        }
        chosen_in(&scenario.log.fleet)
    };
    assert_eq!(deploy(db_spec(&TARGETS, true), true), Some(1));
    assert_eq!(deploy(db_spec(&TARGETS[1..], false), false), Some(1));
    assert_eq!(deploy(db_spec(&TARGETS[2..], false), false), Some(1));
    deploy(spec("db", "5432", ""), false);
    assert_eq!(deploy(db_spec(&TARGETS, false), false), None);
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Restart { node: usize },
    RestartAll,
    LoseLeader,
    Elect,
    SetTarget { target: usize, works: bool },
    SetLink { node: usize, target: usize, works: bool },
    Drain { target: usize, order: TargetOverride },
}

#[derive(Default)]
struct Node {
    fleet: Fleet,
    /// The passes in a row of each target; `None` before its first check.
    passes: [Option<u32>; 3],
    has_restarted: bool,
    current: Option<usize>,
    active: Option<usize>,
}

impl Node {
    fn restart(&mut self, id: NodeId) {
        let fleet = decode_fleet(&encode_fleet(&self.fleet.node_view(id))).unwrap();
        assert_eq!(chosen_in(&fleet), chosen_in(&self.fleet), "the last known good state has the choice");
        *self = Self { fleet, has_restarted: true, ..Self::default() };
    }

    /// Does what a pool task does.
    fn select(&mut self, failback: bool, has_leader: bool) -> Status {
        let all = TARGETS.map(|name| Server { target: name.to_owned(), address: name.to_owned() });
        let states = [0, 1, 2].map(|target| match self.passes[target] {
            _ if self.fleet.apps[&app("db")].is_drained(TARGETS[target]) => State::Drained,
            None => State::Unchecked,
            Some(0) => State::Down,
            Some(1) => State::Rising,
            Some(_) => State::Up,
        });
        let servers = Vec::from_iter(all.iter().cloned().zip(states));
        let own = failover::choose(&states, self.current, failback);
        let follow =
            |chosen: usize| failover::follow(&servers, &all[chosen], own, own.filter(|_| !has_leader));
        self.active = chosen_in(&self.fleet).map_or(own, follow);
        self.current = self.active.or(self.current);
        let active = self.active.map(|index| all[index].clone());
        Status { pool: "default".to_owned(), servers, failback, active }
    }
}

struct Simulation {
    scenario: Scenario,
    failback: bool,
    nodes: [Node; 3],
    /// The state at the end of the last step.
    previous: Fleet,
    has_leader: bool,
    target_works: [bool; 3],
    link_works: [[bool; 3]; 3],
    split_for: u32,
}

impl Simulation {
    fn new(failback: bool) -> Self {
        let mut scenario = Scenario::default();
        apply(&mut scenario, db_spec(&TARGETS, failback));
        scenario.roll_out("db");
        let previous = scenario.log.fleet.clone();
        Self {
            nodes: NODES.map(|_| Node { fleet: previous.clone(), ..Node::default() }),
            scenario,
            failback,
            previous,
            has_leader: true,
            target_works: [true; 3],
            link_works: [[true; 3]; 3],
            split_for: 0,
        }
    }

    fn is_drained(&self, target: usize) -> bool {
        self.scenario.log.fleet.apps[&app("db")].is_drained(TARGETS[target])
    }

    fn reaches(&self, node: usize, target: usize) -> bool {
        self.target_works[target] && self.link_works[node][target]
    }

    fn inject(&mut self, event: Event) {
        // A restart delays the leader's next choice, but is no excuse while the current one is valid.
        let has_choice = chosen_in(&self.scenario.log.fleet).is_some_and(|target| !self.is_drained(target));
        if !(has_choice && matches!(event, Event::Restart { .. } | Event::RestartAll)) {
            self.split_for = 0;
        }
        match event {
            Event::Restart { node } => self.nodes[node].restart(NODES[node]),
            Event::RestartAll => {
                self.nodes.iter_mut().zip(NODES).for_each(|(node, id)| node.restart(id));
                self.scenario.observed.leader_for = Duration::ZERO;
            }
            Event::LoseLeader => self.has_leader = false,
            Event::Elect => (self.has_leader, self.scenario.observed.leader_for) = (true, Duration::ZERO),
            Event::SetTarget { target, works } => self.target_works[target] = works,
            Event::SetLink { node, target, works } => self.link_works[node][target] = works,
            Event::Drain { target, order } if self.has_leader => {
                let change = Change::SetTarget { app: app("db"), target: TARGETS[target].to_owned(), order };
                self.scenario.log.apply(change).unwrap();
            }
            Event::Drain { .. } => {}
        }
    }

    fn lead(&mut self) {
        let before = chosen_in(&self.scenario.log.fleet);
        let is_up = |node: &&Node, target: usize| {
            node.passes[target] > Some(0) && !node.fleet.apps[&app("db")].is_drained(TARGETS[target])
        };
        let works = before.is_some_and(|target| self.nodes.iter().filter(|it| is_up(it, target)).count() > 1);
        for transition in transitions(&self.scenario.log.fleet, &self.scenario.observed, [&app("db")]) {
            self.scenario.coordinate(transition);
        }
        let after = chosen_in(&self.scenario.log.fleet);
        assert!(!works || after == before || self.failback && after < before, "left a target that works");
        self.scenario.observed.leader_for += STEP;
    }

    fn step(&mut self) {
        if self.has_leader {
            self.lead();
        }
        for (index, id) in NODES.into_iter().enumerate() {
            let results = [0, 1, 2].map(|target| self.reaches(index, target));
            let (node, fleet) = (&mut self.nodes[index], &self.scenario.log.fleet);
            if !std::mem::take(&mut node.has_restarted) {
                for (passes, has_passed) in node.passes.iter_mut().zip(results) {
                    *passes = Some(if has_passed { passes.unwrap_or(0) + 1 } else { 0 });
                }
                if self.has_leader {
                    node.fleet.clone_from(if index == SLOW { &self.previous } else { fleet });
                }
            }
            let key = (app("db"), fleet.apps[&app("db")].wanted);
            let failover = vec![node.select(self.failback, self.has_leader)];
            let serving = Arc::new(GenerationReport { failover, ..report(fleet, &key, Readiness::Serving) });
            let generations = [(key, serving)].into_iter().collect();
            self.scenario
                .observed
                .reports
                .insert(id, ObservedNode { generations, ..ObservedNode::default() });
        }
        self.previous.clone_from(&self.scenario.log.fleet);
        let used = || self.nodes.iter().filter_map(|node| node.active);
        let is_split = self.has_leader && used().min() != used().max();
        self.split_for = if is_split { self.split_for + 1 } else { 0 };
        assert!(self.split_for <= SPLIT_STEPS_MAX, "the nodes use different targets");
    }

    /// One target is in use, on at least half as many nodes as reach the best one. Without a leader, a node that reaches
    /// any target uses one.
    fn check_settled(&self) {
        let is_usable = |node: usize, target: usize| {
            self.reaches(node, target) && !self.nodes[node].fleet.apps[&app("db")].is_drained(TARGETS[target])
        };
        let used = Vec::from_iter(self.nodes.iter().filter_map(|node| node.active));
        if self.has_leader {
            let best = (0..3).map(|target| (0..3).filter(|node| is_usable(*node, target)).count()).max();
            assert!(Some(used.len() * 2) >= best && used.iter().all(|one| *one == used[0]), "{used:?}");
        } else {
            let able = (0..3).filter(|node| (0..3).any(|target| is_usable(*node, target)));
            assert_eq!(used.len(), able.count());
        }
    }
}

fn event() -> impl Strategy<Value = Event> {
    (0..12_u8, 0..3_usize, 0..3_usize, any::<bool>()).prop_map(|(kind, node, target, works)| match kind {
        0..=2 => Event::Restart { node },
        3 => Event::RestartAll,
        4 => Event::LoseLeader,
        5 | 6 => Event::Elect,
        7 | 8 => Event::SetTarget { target, works },
        9 | 10 => Event::SetLink { node, target, works },
        _ => Event::Drain {
            target,
            order: if works { TargetOverride::Undrain } else { TargetOverride::Drain },
        },
    })
}

proptest! {
    #[test]
    fn nodes_with_a_leader_agree_on_one_target_whatever_restarts(
        failback in any::<bool>(),
        events in vec((event(), prop_oneof![1..3_u32, Just(SETTLE_STEPS)]), 0..40),
    ) {
        let mut simulation = Simulation::new(failback);
        for (event, steps) in events {
            simulation.inject(event);
            (0..steps).for_each(|_| simulation.step());
            if steps == SETTLE_STEPS {
                simulation.check_settled();
            }
        }
    }
}
