//! Property tests: invariants of the fleet under any sequence of commands.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_raft_store::*;
use flotilla_spec::AppName;
use imbl::OrdMap;
use proptest::{collection::vec, prelude::*, strategy::ValueTree as _};

use super::arbitrary::{Intent, arbitrary_command, arbitrary_intent, build_fleet};

type Key = (NodeId, AppName, GenerationId);

fn all_desired(fleet: &Fleet) -> BTreeMap<Key, Desired> {
    let all = fleet.assignments.iter().flat_map(|(node, of_node)| {
        of_node
            .iter()
            .map(|((app, generation), assignment)| ((*node, app.clone(), *generation), assignment.desired))
    });
    all.collect()
}

fn without_requests(fleet: &Fleet) -> Fleet {
    Fleet { index: 0, time: Timestamp(0), requests: Default::default(), ..fleet.clone() }
}

/// A brute-force reference implementation of `Fleet::apps_changed_since`: returns the apps that differ between two
/// cluster states.
fn changed_apps(before: &Fleet, after: &Fleet) -> BTreeSet<AppName> {
    let mut names = BTreeSet::new();
    for (one, other) in [(before, after), (after, before)] {
        names.extend(missing(&one.apps, Some(&other.apps)));
        names.extend(missing(&one.generations, Some(&other.generations)).map(|(app, _)| app));
        names.extend(missing(&one.rollouts, Some(&other.rollouts)).map(|(app, _)| app));
        for (port, _) in
            one.port_tables.iter().filter(|(port, table)| other.port_tables.get(port) != Some(table))
        {
            names.extend(after.owners_of(*port).map(|(_, app)| &app.spec.name));
        }
        for (node, of_node) in &one.assignments {
            names.extend(missing(of_node, other.assignments.get(node)).map(|(app, _)| app));
        }
    }
    names.into_iter().cloned().collect()
}

/// Removes the assignments of all other nodes from a cluster state, and everything but the state from its rollouts.
fn relevant_to(node: NodeId, fleet: &Fleet) -> Fleet {
    let only_state = |state| Rollout {
        state,
        from: None,
        steps: Default::default(),
        started: Timestamp(0),
        progressed: Timestamp(0),
        reason: None,
        promotion: Default::default(),
    };
    Fleet {
        assignments: fleet.assignments.get(&node).map(|own| (node, own.clone())).into_iter().collect(),
        rollouts: fleet
            .rollouts
            .iter()
            .map(|(key, rollout)| (key.clone(), only_state(rollout.state)))
            .collect(),
        ..fleet.clone()
    }
}

/// Returns the keys of the first map that are absent from the second map or have a different value there.
fn missing<'a, K: Ord, V: PartialEq>(
    one: &'a OrdMap<K, V>,
    other: Option<&'a OrdMap<K, V>>,
) -> impl Iterator<Item = &'a K> {
    let has = move |key: &K, value: &V| other.is_some_and(|other| other.get(key) == Some(value));
    one.iter().filter(move |(key, value)| !has(key, value)).map(|(key, _)| key)
}

/// Applies a command to both test replicas of the cluster state, and checks the invariants that must hold after every
/// command.
fn step(
    first: &mut Fleet,
    second: &mut Fleet,
    index: u64,
    command: &Command,
) -> Result<ApplyResult, TestCaseError> {
    let before = first.clone();
    let result = first.apply(index, command);
    prop_assert_eq!(&result, &second.apply(index, command));
    prop_assert_eq!(first.digest(), second.digest());
    prop_assert_eq!(first.check(), Ok(()), "after {:?}", command);
    prop_assert_eq!(first.apps_changed_since(&before), changed_apps(&before, first), "after {:?}", command);
    for &node in first.members.keys() {
        prop_assert_eq!(&first.node_view(node).port_reservations, &first.port_reservations);
        let expected = changed_apps(&relevant_to(node, &before), &relevant_to(node, first));
        prop_assert_eq!(first.apps_changed_on(node, &before), expected, "after {:?}", command);
    }
    if result.is_err() {
        prop_assert_eq!(
            without_requests(first),
            without_requests(&before),
            "a rejected command changed the fleet"
        );
    }
    if let Change::Steer { app, if_version: None, steer: RolloutAction::Promote { .. } } = &command.change {
        prop_assert!(result.is_err() || before.unfinished_rollouts(app).count() == 1, "promoted by a guess");
    }
    let placed_again = match &command.change {
        Change::Coordinate {
            transition:
                Transition::Place { node, app, generation }
                | Transition::PlaceStable { node, app, generation }
                | Transition::JoinRollout { node, app, generation },
            ..
        } => Some((*node, app.clone(), *generation)),
        _ => None,
    };
    let desired_before = all_desired(&before);
    for (key, desired) in all_desired(first) {
        let is_monotonic = desired_before.get(&key).is_none_or(|was| *was <= desired);
        prop_assert!(
            is_monotonic || placed_again.as_ref() == Some(&key),
            "the desired state of {:?} moved backwards",
            key
        );
    }
    Ok(result)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn two_replicas_agree_on_plausible_commands(intents in vec(arbitrary_intent(), 1..80)) {
        let (mut first, mut second) = (Fleet::default(), Fleet::default());
        for (index, intent) in (1..).zip(&intents) {
            let change = intent.adapt(&first);
            let command = Command { request: None, time: Timestamp(index * 10), change };
            let _result = step(&mut first, &mut second, index, &command)?;
        }
    }

    /// Commands enter the log as on a leader, in a cluster that the previous release has created.
    #[test]
    fn only_the_command_or_an_apply_that_changes_something_finalizes_an_upgrade(
        old in vec(arbitrary_intent(), 1..20),
        new in vec(arbitrary_intent(), 1..60),
    ) {
        let command = |fleet: &Fleet, change| Command { request: None, time: fleet.time, change };
        let in_previous_release = |intent: &&Intent| {
            !matches!(intent.change, Change::SyncApps { .. } | Change::AmendApp { .. } | Change::SetPorts { .. })
        };
        let mut first = build_fleet(&Vec::from_iter(old.iter().filter(in_previous_release).cloned()));
        for (node, member) in first.members.clone() {
            let member = Member { binary_version: env!("CARGO_PKG_VERSION").to_owned(), ..Member::clone(&member) };
            let _result = first.apply(first.index + 1, &command(&first, Change::UpdateMember { node, member }));
        }
        prop_assume!(!first.members.is_empty());
        let mut second = first.clone();
        for intent in &new {
            let (before, proposed) = (first.clone(), command(&first, intent.adapt(&first)));
            let entries = match first.admit(&proposed) {
                Ok(Admission::Propose) => vec![proposed.clone()],
                Ok(Admission::ProposeAs(change)) => vec![command(&first, *change)],
                Ok(Admission::ProposeAfter(finalize)) => vec![command(&first, *finalize), proposed.clone()],
                Ok(Admission::Reply(_)) | Err(_) => Vec::new(),
            };
            for entry in entries {
                let index = first.index + 1;
                let _result = step(&mut first, &mut second, index, &entry)?;
            }
            prop_assert_eq!(&codec::decode_fleet(&codec::encode_fleet(&first)).unwrap(), &first);
            let is_apply = proposed.change.applied_apps().is_some() || matches!(proposed.change, Change::AmendApp { .. } | Change::SetPorts { .. });
            let has_applied = is_apply && first.finalized().apps != before.finalized().apps || first.port_tables != before.port_tables;
            let may_finalize = before.outdated_members().is_empty() && (has_applied || proposed.change == Change::Finalize);
            prop_assert_eq!(first.is_finalized(), before.is_finalized() || may_finalize, "after {:?}", proposed);
            prop_assert!(first.is_finalized() || first.apps.values().all(|app| app.sync.is_none()));
        }
    }

    #[test]
    fn two_replicas_agree_on_garbage(commands in vec(arbitrary_command(), 1..60)) {
        let (mut first, mut second) = (Fleet::default(), Fleet::default());
        for (index, command) in (1..).zip(&commands) {
            // Two commands in one entry share their index.
            let _result = step(&mut first, &mut second, index / 2 + 1, command)?;
        }
    }

    #[test]
    fn a_duplicate_request_changes_nothing(intents in vec(arbitrary_intent(), 1..40)) {
        let (mut fleet, mut twin) = (Fleet::default(), Fleet::default());
        for (index, intent) in (1..).zip(&intents) {
            let request = Some(RequestId { client: "cli".to_owned(), sequence: index });
            let command = Command { request, time: Timestamp(index), change: intent.adapt(&fleet) };
            let result = step(&mut fleet, &mut twin, index, &command)?;
            let before = without_requests(&fleet);
            prop_assert_eq!(fleet.apply(index + 1_000, &command), result);
            prop_assert_eq!(without_requests(&fleet), before);
            let _result = twin.apply(index + 1_000, &command);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks that comparing two versions of a cluster state finds the changed apps, even if the state is so large that
    /// the versions share most tree nodes of their persistent maps.
    #[test]
    fn changed_apps_are_found_among_thousands(changes in vec((0..3_000_u64, 0..3_u64, any::<bool>()), 1..200)) {
        let name = |app: u64| AppName::parse(&format!("app-{app}")).unwrap();
        let assignment = |index| {
            let desired = Desired::Serve;
            Arc::new(Assignment { desired, percent: 100, ports: vec![80], index, since: Timestamp(0) })
        };
        let mut fleet = Fleet::default();
        for (app, node) in (0..2_500).flat_map(|app| (0..3).map(move |node| (app, node))) {
            fleet.assignments.entry(NodeId(node)).or_default().insert((name(app), GenerationId(1)), assignment(1));
        }
        let mut versions = vec![fleet.clone()];
        for (index, (app, node, removes)) in (2..).zip(changes) {
            let of_node = fleet.assignments.entry(NodeId(node)).or_default();
            let key = (name(app), GenerationId(1));
            let _before = if removes { of_node.remove(&key) } else { of_node.insert(key, assignment(index)) };
            versions.push(fleet.clone());
        }
        for before in versions.iter().step_by(17) {
            prop_assert_eq!(fleet.apps_changed_since(before), changed_apps(before, &fleet));
        }
    }
}

/// Checks that the generator of random cluster changes reaches every expected state, such as each rollout phase,
/// because the property tests prove nothing about states that it never reaches.
#[test]
fn random_walks_reach_every_state() {
    let expected = [
        "Progressing",
        "Paused",
        "RollingBack",
        "RolledBack",
        "Completed",
        "Failed",
        "Superseded",
        "generation Staged",
        "generation Serving",
        "generation Draining",
        "generation Retired",
        "generation Failed",
        "Prepare",
        "Serve",
        "Drain",
        "Remove",
        "gone",
    ];
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let strategy = vec(arbitrary_intent(), 200..300);
    let mut reached: BTreeSet<String> = BTreeSet::new();
    for _ in 0..2_000 {
        if expected.iter().all(|state| reached.contains(*state)) {
            break;
        }
        let fleet = build_fleet(&strategy.new_tree(&mut runner).unwrap().current());
        reached.extend(fleet.rollouts.values().map(|rollout| format!("{:?}", rollout.state)));
        reached.extend(
            fleet.generations.values().map(|generation| format!("generation {:?}", generation.state)),
        );
        reached.extend(all_desired(&fleet).values().map(|desired| format!("{desired:?}")));
        reached.extend(
            fleet
                .events
                .iter()
                .filter(|event| event.message.ends_with("removed from all nodes"))
                .map(|_| "gone".to_owned()),
        );
    }
    for state in expected {
        assert!(reached.contains(state), "no walk reached {state}: {reached:?}");
    }
}
