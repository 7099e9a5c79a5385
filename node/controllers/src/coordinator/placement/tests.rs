use std::sync::Arc;

use flotilla_raft_store::{Assignment, Availability, Desired, GenerationId, PortId, Timestamp, Transition};
use flotilla_spec::AppName;
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    balancer::testing::{NODES, Scenario, shared},
    testing::member,
};

/// Builds a cluster state from lines of the form `id zone`, each optionally followed by `region=`, `label=`,
/// `cordoned`, `draining`, `left` or `load=`.
fn fleet(nodes: &[&str]) -> Fleet {
    let mut fleet = Fleet::default();
    for line in nodes {
        let mut words = line.split(' ');
        let node = NodeId(words.next().unwrap().parse().unwrap());
        let zone = words.next().unwrap().to_owned();
        let mut member = Member { zone, ..member(&format!("n{node}")) };
        for word in words {
            match word.split_once('=').unwrap_or((word, "")) {
                ("cordoned", _) => member.availability = Availability::Cordoned,
                ("draining", _) => member.availability = Availability::Draining,
                ("left", _) => member.availability = Availability::Left,
                ("region", region) => member.region = region.to_owned(),
                ("load", load) => add_load(&mut fleet, node, load.parse().unwrap()),
                (label, value) => drop(member.labels.insert(label.to_owned(), value.to_owned())),
            }
        }
        fleet.members.insert(node, Arc::new(member));
    }
    fleet
}

/// Adds load to a node in a placement test by assigning it `apps` unrelated apps.
fn add_load(fleet: &mut Fleet, node: NodeId, apps: u64) {
    let assignment = Arc::new(Assignment {
        desired: Desired::Serve,
        percent: 100,
        ports: Vec::new(),
        index: 0,
        since: Timestamp(0),
    });
    for number in 0..apps {
        let app = AppName::parse(&format!("other-{number}")).unwrap();
        fleet.assignments.entry(node).or_default().insert((app, GenerationId(1)), assignment.clone());
    }
}

fn spec(placement: &str) -> AppSpec {
    let json = format!(r#"{{"name":"web","listen":[80],"targets":["a:1"],"placement":{placement}}}"#);
    AppSpec::from_json(json.as_bytes()).unwrap()
}

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

#[track_caller]
fn check(nodes: &[&str], placement: &str, current: &[u64], down: &[u64], expected: &[u64]) {
    let fleet = fleet(nodes);
    let live: BTreeSet<_> = fleet.members.keys().copied().filter(|node| !down.contains(&node.0)).collect();
    let spec = spec(placement);
    let placed = place(&fleet, &spec, &ids(current), &live);
    assert_eq!(placed.iter().map(|node| node.0).collect::<Vec<_>>(), expected);
    let again = place(&fleet, &spec, &placed.iter().copied().collect(), &live);
    assert_eq!(again, placed, "placement is not idempotent");
}

const SIX: [&str; 6] = ["1 a", "2 a", "3 b", "4 b", "5 c", "6 c"];

#[test]
fn all_means_every_eligible_node() {
    check(&SIX, "{}", &[], &[], &[1, 2, 3, 4, 5, 6]);
    check(&SIX, "{}", &[], &[2, 3], &[1, 2, 3, 4, 5, 6]);
    let mixed = ["1 a", "2 a cordoned", "3 b draining", "4 b left", "5 c region=ber", "6 c ssd=yes"];
    check(&mixed, "{}", &[], &[], &[1, 5, 6]);
    check(&mixed, "{}", &[2, 3, 4], &[], &[1, 2, 5, 6]);
    check(&mixed, r#"{"regions":["ber"]}"#, &[1], &[], &[5]);
    check(&mixed, r#"{"require":{"ssd":"yes"}}"#, &[], &[], &[6]);
    check(&mixed, r#"{"require":{"ssd":"no"}}"#, &[], &[], &[]);
}

#[test]
fn replicas_are_spread_over_zones_first() {
    check(&SIX, r#"{"replicas":3}"#, &[], &[], &[1, 3, 5]);
    check(&SIX, r#"{"replicas":4}"#, &[], &[], &[1, 2, 3, 5]);
    check(&SIX, r#"{"replicas":9}"#, &[], &[], &[1, 2, 3, 4, 5, 6]);
    check(&SIX, r#"{"replicas":3,"spread":"node"}"#, &[], &[], &[1, 2, 3]);
}

#[test]
fn least_loaded_node_of_a_zone_is_chosen() {
    let loaded = ["1 a load=2", "2 a load=1", "3 b load=9", "4 b load=8"];
    check(&loaded, r#"{"replicas":2}"#, &[], &[], &[2, 4]);
    check(&loaded, r#"{"replicas":2,"spread":"node"}"#, &[], &[], &[1, 2]);
}

#[test]
fn existing_replicas_stay_on_eligible_nodes() {
    // Replicas do not move because they share a zone, or because their node is down or heavily loaded.
    check(&SIX, r#"{"replicas":2}"#, &[1, 2], &[1, 2], &[1, 2]);
    // One more replica goes to a zone that has none yet.
    check(&SIX, r#"{"replicas":3}"#, &[1, 2], &[], &[1, 2, 3]);
    // A draining node loses the app; another node in the same zone keeps the spread even.
    let draining = ["1 a draining", "2 a", "3 b", "4 b"];
    check(&draining, r#"{"replicas":2}"#, &[1, 3], &[], &[2, 3]);
}

#[test]
fn scaling_down_removes_down_nodes_and_the_fullest_zone_first() {
    check(&SIX, r#"{"replicas":2}"#, &[1, 2, 3], &[], &[1, 3]);
    check(&SIX, r#"{"replicas":2}"#, &[1, 2, 3], &[3], &[1, 2]);
}

#[test]
fn a_node_that_is_down_is_chosen_last() {
    check(&SIX, r#"{"replicas":3}"#, &[], &[1, 3], &[2, 4, 5]);
    check(&SIX, r#"{"replicas":3}"#, &[], &[1, 2, 3, 4, 5], &[1, 3, 6]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn placements_are_balanced_stable_and_idempotent(
        zones in vec((0..4_u8, 0..5_u64), 1..12),
        count in 1..8_u32,
        more in 0..4_u32,
        gone in any::<prop::sample::Index>(),
    ) {
        let nodes: Vec<String> =
            (1..).zip(&zones).map(|(id, (zone, load))| format!("{id} z{zone} load={load}")).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let mut fleet = fleet(&nodes);
        let live: BTreeSet<_> = fleet.members.keys().copied().collect();
        let wants = |count: u32| spec(&format!(r#"{{"replicas":{count}}}"#));
        let first: BTreeSet<_> = place(&fleet, &wants(count), &BTreeSet::new(), &live).into_iter().collect();
        prop_assert_eq!(first.len(), zones.len().min(count as usize));

        // No zone has two more replicas than another zone that still has a free node.
        let in_zone = |of: &BTreeSet<NodeId>, zone: u8| {
            of.iter().filter(|node| zones[usize::try_from(node.0).unwrap() - 1].0 == zone).count()
        };
        for (full, _) in &zones {
            for (other, _) in &zones {
                let has_room = in_zone(&live, *other) > in_zone(&first, *other);
                prop_assert!(!has_room || in_zone(&first, *full) <= in_zone(&first, *other) + 1);
            }
        }

        let again: BTreeSet<_> = place(&fleet, &wants(count), &first, &live).into_iter().collect();
        prop_assert_eq!(&again, &first);
        let grown: BTreeSet<_> = place(&fleet, &wants(count + more), &first, &live).into_iter().collect();
        prop_assert!(grown.is_superset(&first), "scaling up moved an existing replica");

        // Removing a node moves only the replica on that node.
        let leaving = NodeId(gone.index(zones.len()) as u64 + 1);
        fleet.members.remove(&leaving);
        let after: BTreeSet<_> = place(&fleet, &wants(count), &first, &live).into_iter().collect();
        prop_assert!(first.iter().all(|node| *node == leaving || after.contains(node)));
        prop_assert!(!after.contains(&leaving));
    }
}

/// A cluster state with single-port apps that were placed one after another and are all serving.
struct TestFleet {
    fleet: Fleet,
    live: BTreeSet<NodeId>,
}

impl TestFleet {
    fn new(nodes: &[&str], apps: usize, placement: &str) -> Self {
        let mut fleet = fleet(nodes);
        fleet.cluster.id = flotilla_raft_store::ClusterId("c1".to_owned());
        let live: BTreeSet<_> = fleet.members.keys().copied().collect();
        let mut cluster = Self { fleet, live };
        for number in 0..apps {
            cluster.serve(&format!("app-{number}"), placement);
        }
        cluster
    }

    /// Applies an app spec through the Raft log as a user would, and makes the app serve without going through the
    /// rollout steps.
    fn serve(&mut self, name: &str, placement: &str) {
        use flotilla_raft_store::{ApplyApp, Change, Command, Reply, Step};
        let json = format!(r#"{{"name":"{name}","listen":[0],"targets":["a:1"],"placement":{placement}}}"#);
        let spec = AppSpec::from_json(json.as_bytes()).unwrap();
        let placed = place(&self.fleet, &spec, &BTreeSet::new(), &self.live);
        let term = self.fleet.cluster.controller.term;
        let mut apply = |change| {
            let index = self.fleet.index + 1;
            self.fleet.apply(index, &Command { request: None, time: Timestamp(index), change }).unwrap()
        };
        let apps = vec![ApplyApp { spec: spec.clone(), if_version: None, placed: placed.clone() }];
        let Reply::Apps { apps } = apply(Change::ApplyApps { apps }) else {
            panic!("expected an `Apps` reply")
        };
        let (app, generation) = (spec.name, apps[0].generation);
        let steps = placed.iter().map(|node| (*node, Step::Done)).collect();
        for transition in [
            Transition::Advance { app: app.clone(), generation, steps, why: String::new() },
            Transition::Complete { app, generation },
        ] {
            apply(Change::Coordinate { term, transition });
        }
    }

    fn app_count(&self, node: NodeId) -> usize {
        self.fleet.assignments.get(&node).map_or(0, |assignments| assignments.len())
    }

    fn nodes_of(&self, app: &AppName) -> BTreeSet<NodeId> {
        nodes_of(&self.fleet, app)
    }

    /// Rebalances apps across the test cluster's nodes until no move is left, and returns the number of moves.
    fn rebalance(&mut self) -> usize {
        let nodes = LivenessSets { live: self.live.clone(), ..LivenessSets::default() };
        let mut moves = 0;
        for _ in 0..1_000 {
            let Moves::Begin(transitions) = rebalance(&self.fleet, &nodes, |_, _| true) else {
                panic!("a move has not ended")
            };
            if transitions.is_empty() {
                return moves;
            }
            moves += transitions.len();
            let mut moved = Vec::new();
            for transition in transitions {
                let Transition::Place { app, generation, node } = &transition else {
                    panic!("expected a `Place` transition")
                };
                moved.push((app.clone(), *generation, *node));
                let change = flotilla_raft_store::Change::Coordinate { term: 0, transition };
                let index = self.fleet.index + 1;
                let command = flotilla_raft_store::Command { request: None, time: Timestamp(index), change };
                self.fleet.apply(index, &command).unwrap();
            }
            assert!(
                matches!(rebalance(&self.fleet, &nodes, |_, _| true), Moves::WaitFor(_)),
                "moves overlap"
            );
            // Each app is removed from its worst node, which must not be the new one.
            for (app, generation, to) in moved {
                let current = self.nodes_of(&app);
                let spec = self.fleet.apps[&app].spec.clone();
                let wanted: BTreeSet<_> =
                    place(&self.fleet, &spec, &current, &self.live).into_iter().collect();
                assert!(wanted.contains(&to), "{app} was removed from the node it was moved to");
                for node in current.difference(&wanted) {
                    let assignments = self.fleet.assignments.get_mut(node).unwrap();
                    let removed = assignments.remove(&(app.clone(), generation)).unwrap();
                    self.fleet.ports.remove(&(*node, PortId::tcp(removed.ports[0])));
                }
            }
        }
        panic!("rebalancing did not converge");
    }
}

#[test]
fn a_new_node_gets_its_share_and_a_node_of_double_weight_twice_as_much() {
    let mut cluster = TestFleet::new(&["1 a", "2 a", "3 a"], 60, r#"{"replicas":2,"spread":"node"}"#);
    assert_eq!([1, 2, 3].map(|node| cluster.app_count(NodeId(node))), [40, 40, 40]);
    cluster.fleet.members.extend(fleet(&["4 a"]).members);
    cluster.live.insert(NodeId(4));
    assert_eq!(cluster.rebalance(), 30);
    assert_eq!([1, 2, 3, 4].map(|node| cluster.app_count(NodeId(node))), [30, 30, 30, 30]);
    let mut large = Member::clone(&cluster.fleet.members[&NodeId(4)]);
    large.weight = 200;
    cluster.fleet.members.insert(NodeId(4), Arc::new(large));
    cluster.rebalance();
    assert_eq!(cluster.app_count(NodeId(4)), 48);
}

#[test]
fn new_zone_gets_one_replica_of_each_app() {
    let mut cluster = TestFleet::new(&["1 a", "2 a", "3 b", "4 b"], 8, r#"{"replicas":3}"#);
    cluster.fleet.members.extend(fleet(&["5 c"]).members);
    cluster.live.insert(NodeId(5));
    assert_eq!(cluster.rebalance(), 8);
    assert_eq!(cluster.app_count(NodeId(5)), 8);
}

#[test]
fn lost_node_is_replaced_and_the_surplus_is_removed_when_it_returns() {
    let cluster = TestFleet::new(&["1 a", "2 b", "3 b", "4 c load=3"], 1, r#"{"replicas":2}"#);
    let app = AppName::parse("app-0").unwrap();
    let spec = cluster.fleet.apps[&app].spec.clone();
    assert_eq!(cluster.nodes_of(&app), ids(&[1, 2]));
    let place_with = |current: &[u64], lost: &[u64]| -> Vec<u64> {
        let lost = ids(lost);
        let live: BTreeSet<_> = cluster.live.difference(&lost).copied().collect();
        let nodes = LivenessSets { live, lost, ..LivenessSets::default() };
        let placed = Placer::new(&cluster.fleet, nodes, []).place(&spec, &ids(current));
        placed.into_iter().map(|node| node.0).collect()
    };
    assert_eq!(place_with(&[1, 2], &[1]), [2, 4]);
    // The lost node is back and its replacement has a higher load, so the original placement is restored.
    assert_eq!(place_with(&[1, 2, 4], &[]), [1, 2]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn added_node_is_balanced_with_at_most_its_share_of_moves(
        nodes in 2..7_u64,
        apps in 1..40_usize,
        replicas in 1..4_u32,
    ) {
        let lines: Vec<String> = (1..=nodes).map(|id| format!("{id} a")).collect();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        let mut cluster = TestFleet::new(&lines, apps, &format!(r#"{{"replicas":{replicas},"spread":"node"}}"#));
        let even = |cluster: &TestFleet, nodes: u64| {
            let loads: Vec<usize> = (1..=nodes).map(|id| cluster.app_count(NodeId(id))).collect();
            let of_app = replicas.min(u32::try_from(nodes).unwrap()) as usize;
            (loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, loads.iter().sum::<usize>(), of_app)
        };
        let (is_even, total, _) = even(&cluster, nodes);
        prop_assert!(is_even, "placed unevenly");
        prop_assert_eq!(cluster.rebalance(), 0, "a balanced fleet was rebalanced");

        let new = nodes + 1;
        cluster.fleet.members.extend(fleet(&[format!("{new} a").as_str()]).members);
        cluster.live.insert(NodeId(new));
        // Apps with more replicas than nodes get the new node through placement, not through a move.
        if u64::from(replicas) > nodes {
            return Ok(());
        }
        let share = total.div_ceil(usize::try_from(new).unwrap());
        let moves = cluster.rebalance();
        prop_assert!(moves <= share, "{moves} moves exceed the new node's share of {share}");
        prop_assert!(even(&cluster, new).0, "still unbalanced after {moves} moves");
    }
}

/// Benchmarks rollout planning for a node whose apps listen on 50,000 ports in total. Run it with `cargo test -p
/// flotilla-node --lib fifty_thousand -- --ignored --nocapture`.
#[test]
#[ignore = "benchmark"]
#[expect(clippy::print_stderr, reason = "prints the measurements")]
fn fifty_thousand_port_assignments_of_a_node_are_planned() {
    let specs: Vec<AppSpec> = (0..10_000)
        .map(|number| {
            let json = format!(
                r#"{{"name":"app-{number}","listen":[0,0,0,0,0],"targets":["a:1"],"placement":{{"replicas":1}}}}"#
            );
            AppSpec::from_json(json.as_bytes()).unwrap()
        })
        .collect();
    let mut fleet = fleet(&["1 a"]);
    fleet.cluster.id = flotilla_raft_store::ClusterId("c1".to_owned());
    let wide = Member { port_pool: (10_000, 65_000), ..Member::clone(&fleet.members[&NodeId(1)]) };
    fleet.members.insert(NodeId(1), Arc::new(wide));
    let start = tokio::time::Instant::now();
    let placer = Placer::new(&fleet, LivenessSets { live: ids(&[1]), ..LivenessSets::default() }, []);
    let mut apps = Vec::new();
    for spec in specs {
        let placed = placer.place_version(&spec, BTreeSet::new());
        apps.push(flotilla_raft_store::ApplyApp { spec, if_version: None, placed });
    }
    let placed = start.elapsed();
    let change = flotilla_raft_store::Change::ApplyApps { apps };
    let command = flotilla_raft_store::Command { request: None, time: Timestamp(1), change };
    fleet.apply(1, &command).unwrap();
    let applied = start.elapsed() - placed;
    assert_eq!(fleet.ports.len(), 50_000);
    eprintln!("placed in {placed:?}; allocated ports and applied to the fleet in {applied:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_node_that_has_a_port_has_all_its_apps_and_each_has_its_replicas(
        public in vec(any::<bool>(), 1..7),
        // The two ports of each app, its replicas or 0 for all nodes, and whether it needs a public node.
        apps in vec((80..85_u16, 80..85_u16, 0..4_usize, prop::bool::weighted(0.2)), 1..6),
    ) {
        let nodes = Vec::from_iter((1..).zip(&public).map(|(id, is_public)| format!("{id} a public={is_public}")));
        let fleet = fleet(&Vec::from_iter(nodes.iter().map(String::as_str)));
        let specs = Vec::from_iter(apps.iter().enumerate().map(|(number, (one, other, replicas, is_public))| {
            let listen = BTreeSet::from([one, other]).into_iter().map(|port| shared(*port, &format!("{number}.test")));
            let replicas = if *replicas == 0 { r#""all""#.to_owned() } else { replicas.to_string() };
            let require = if *is_public { r#""public":"true""# } else { "" };
            let tables = format!(r#","placement":{{"replicas":{replicas},"require":{{{require}}}}}"#);
            crate::testing::spec(&format!("app-{number}"), &Vec::from_iter(listen).join(","), &tables)
        }));
        let live = fleet.members.keys().copied().collect();
        let placer = Placer::new(&fleet, LivenessSets { live, ..LivenessSets::default() }, &specs);
        let placed = Vec::from_iter(specs.iter().map(|spec| placer.place_version(spec, BTreeSet::new())));
        for ((spec, nodes), (.., replicas, _)) in specs.iter().zip(&placed).zip(&apps) {
            let admitted = Vec::from_iter(fleet.members.keys().filter(|node| fleet.members[*node].matches(&spec.placement)));
            prop_assert!(nodes.iter().all(|node| admitted.contains(&node)), "`require` was widened");
            let wanted = if *replicas == 0 { usize::MAX } else { *replicas };
            prop_assert!(nodes.len() >= admitted.len().min(wanted));
            let shares = |other: &AppSpec| fixed_ports(other).any(|port| fixed_ports(spec).any(|own| own == port));
            for node in specs.iter().zip(&placed).filter(|(other, _)| shares(other)).flat_map(|(_, nodes)| nodes) {
                prop_assert!(nodes.contains(node) || !admitted.contains(&node), "{node} lacks {}", spec.name);
            }
        }
    }
}

#[test]
fn a_stopping_node_hands_over_only_what_no_other_node_has() {
    let (fleet, live, stopping) = (fleet(&SIX), ids(&[2, 3, 4, 5, 6]), ids(&[1]));
    let placer = Placer::new(&fleet, LivenessSets { live, stopping, ..LivenessSets::default() }, []);
    assert_eq!(placer.place(&spec(r#"{"replicas":2}"#), &ids(&[1, 3])), ids(&[1, 3]));
    assert_eq!(placer.place(&spec(r#"{"replicas":1}"#), &ids(&[1])), ids(&[2]));
}

#[test]
fn the_rebalancer_moves_all_apps_of_a_port_together() {
    let mut scenario = Scenario::default();
    for (name, listen) in
        [("a", shared(80, "a.test")), ("b", shared(80, "b.test")), ("c", "81, 82, 83".to_owned())]
    {
        scenario.apply(name, &listen, r#","placement":{"replicas":1}"#, &NODES[..1]);
        scenario.roll_out(name);
    }
    let nodes = LivenessSets::of(&scenario.log.fleet, &scenario.observed);
    let Moves::Begin(moves) = rebalance(&scenario.log.fleet, &nodes, |app, _| app.as_str() != "c") else {
        panic!()
    };
    assert_eq!(Vec::from_iter(moves.iter().filter_map(Transition::app).map(AppName::as_str)), ["a", "b"]);
}

#[test]
fn the_rebalancer_does_not_repeat_a_move_that_failed() {
    let mut scenario = Scenario::default();
    for (name, port) in [("a", "80"), ("b", "81")] {
        scenario.apply(name, port, r#","placement":{"replicas":1}"#, &NODES[..1]);
        scenario.roll_out(name);
    }
    let nodes = LivenessSets::of(&scenario.log.fleet, &scenario.observed);
    assert_eq!(rebalance(&scenario.log.fleet, &nodes, |_, _| false), Moves::Begin(Vec::new()));
    let Moves::Begin(planned) = rebalance(&scenario.log.fleet, &nodes, |_, _| true) else { panic!() };
    let mut tried = TriedMoves::default();
    let mut admitted = |scenario: &Scenario, seconds: u64| {
        tried.admit(planned.clone(), &scenario.observed, Timestamp(seconds * 1_000)).len()
    };
    assert_eq!(admitted(&scenario, 0), 1);

    scenario.coordinate(planned[0].clone());
    scenario.report_assignments();
    scenario.fail_targets(NODES[1], "a");
    assert_eq!([5, 599, 600].map(|seconds| admitted(&scenario, seconds)), [0, 0, 1]);
    scenario.report_assignments();
    scenario
        .report(NODES[1])
        .rotation
        .impaired
        .down_pools
        .insert(crate::testing::app("a"), ["api".to_owned()].into());
    assert_eq!(admitted(&scenario, 601), 0, "the node lacks a pool");
    let Transition::Place { app, generation, node } = planned[0].clone() else { panic!("{planned:?}") };
    scenario.coordinate(Transition::Assign { node, app, generation, desired: Desired::Drain });
    scenario.report_assignments();
    assert_eq!(admitted(&scenario, 602), 0, "the move is being undone");
    scenario.coordinate(planned[0].clone());
    scenario.report_assignments();
    assert_eq!(admitted(&scenario, 605), 1, "a move that has succeeded is forgotten");
}
