//! Encoding of log entries and snapshots: it round-trips, and stays readable by later versions.

use std::{collections::BTreeSet, fmt::Write as _, path::PathBuf, time::Duration};

use flotilla_raft_store::{codec::*, *};
use proptest::{collection::vec, prelude::*, strategy::ValueTree as _, test_runner::TestRunner};

use super::arbitrary::{
    arbitrary_change, arbitrary_command, arbitrary_intent, build_fleet, history_of, member, name, spec,
};

/// Compares `bytes` with a golden file that records an on-disk encoding of the Raft store. Running the test with
/// `UPDATE=1` writes the file. Never overwrite the file of a released version, because deployed stores contain that
/// encoding.
fn check_golden(file: &str, bytes: &[u8]) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata").join(file);
    let mut hex = String::new();
    for line in bytes.chunks(32) {
        for byte in line {
            write!(hex, "{byte:02x}").unwrap();
        }
        hex.push('\n');
    }
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &hex).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    assert_eq!(golden, hex, "the encoding differs from {}", path.display());
    from_hex(&golden)
}

fn from_hex(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
    digits.chunks(2).map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}

/// Builds a test batch with one state machine command of each kind.
fn every_command() -> Batch {
    let app = name(1);
    let generation = GenerationId(7);
    let node = NodeId(2);
    let since = Timestamp(5);
    let steps = vec![
        (NodeId(1), Step::Preparing { since }),
        (NodeId(2), Step::Ready),
        (NodeId(3), Step::Shifting { since, percent: 10 }),
        (NodeId(4), Step::Monitoring { since, percent: 10 }),
        (NodeId(5), Step::Done),
        (NodeId(6), Step::Failed { reason: "no".to_owned() }),
    ];
    let reason = "node n2: bind port 80: address in use".to_owned();
    let transitions = [
        Transition::Advance { app: app.clone(), generation, steps, why: String::new() },
        Transition::Complete { app: app.clone(), generation },
        Transition::RollBack { app: app.clone(), generation, reason: reason.clone() },
        Transition::RolledBack { app: app.clone(), generation, missing: String::new() },
        Transition::Pause { app: app.clone(), generation, reason },
        Transition::Assign { node, app: app.clone(), generation, desired: Desired::Drain },
        Transition::Forget { node, app: app.clone(), generation },
        Transition::Place { app: app.clone(), generation, node },
        Transition::ChoosePorts { node, app: app.clone(), generation, taken: vec![20_000] },
        Transition::AdvanceDrain { node, phase: DrainPhase::Quiet, why: "confirmed".to_owned() },
        Transition::Scale { app: app.clone(), replicas: 3, short: 1, reason: "busy".to_owned() },
        Transition::Note { app: app.clone(), node, message: "probe `smoke` passes again".to_owned() },
        Transition::RecordPresence { node, presence: Presence::Down, why: "no word for 5s".to_owned() },
    ];
    let apply = ApplyApp { spec: spec(&app, &[8080, 0]), if_version: Some(0), placed: vec![NodeId(1), node] };
    let mut changes = vec![
        Change::InitCluster {
            id: ClusterId("00ff".to_owned()),
            name: "fra".to_owned(),
            member: member("n1"),
        },
        Change::AddMember { member: member("n2") },
        Change::UpdateMember { node, member: member("n2") },
        Change::SetAvailability { node, availability: Availability::Cordoned },
        Change::ApplyApps { apps: vec![apply] },
        Change::DeleteApp { app: app.clone(), if_version: Some(3) },
        Change::Rollback { app: app.clone(), to: Some(2), if_version: None, placed: vec![node] },
        Change::DrainNode {
            node,
            deadline: Duration::from_secs(30),
            quiet: Duration::from_secs(5),
            leaves: true,
            cut: false,
        },
        Change::ScaleApp { app, replicas: Some(flotilla_spec::Replicas::Count(3)), if_version: None },
        Change::TakeControl { term: 4, node, day_offset: WallClockOffset::default() },
    ];
    let actions = [
        RolloutAction::Pause,
        RolloutAction::Resume,
        RolloutAction::Promote { full: false },
        RolloutAction::Promote { full: true },
        RolloutAction::Abort,
    ];
    changes.extend(actions.map(|steer| Change::Steer { app: name(1), if_version: Some(4), steer }));
    let haproxy = Haproxy {
        address: "10.0.0.9:9999".to_owned(),
        node: Some(node),
        backend: "{app}".to_owned(),
        prefix: "flotilla".to_owned(),
        options: "check".to_owned(),
    };
    let kinds = [
        BalancerKind::Haproxy(haproxy),
        BalancerKind::AgentCheck { port: 7402 },
        BalancerKind::TcpCheck { port: 7403, closes_on_drain: true },
        BalancerKind::Envoy { port: 7404, admin: vec!["10.0.0.9:9901".to_owned()] },
        BalancerKind::Nginx { node: NodeId(1) },
    ];
    changes.extend(kinds.into_iter().zip(1..).map(|(kind, number)| Change::PutBalancer {
        name: format!("lb-{number}"),
        balancer: Balancer {
            apps: [name(1)].into(),
            min_interval: Duration::from_millis(number),
            ..Balancer::new(kind)
        },
        replace: number == 2,
    }));
    changes.push(Change::RemoveBalancer { name: "lb-4".to_owned() });
    changes.extend(transitions.map(|transition| Change::Coordinate { term: 4, transition }));
    let request = Some(RequestId { client: "cli-1".to_owned(), sequence: 9 });
    let command = |change| Command { request: request.clone(), time: Timestamp(1_700_000_000_000), change };
    Batch(changes.into_iter().map(command).collect())
}

/// Builds a test list with one command result of each kind.
fn every_result() -> Vec<ApplyResult> {
    let app = name(1);
    let node = "n2".to_owned();
    let outcomes = [Outcome::Created, Outcome::Changed, Outcome::Unchanged, Outcome::Deleted];
    let changed = outcomes.map(|outcome| AppChanged {
        app: app.clone(),
        outcome,
        version: 3,
        generation: GenerationId(7),
    });
    vec![
        Ok(Reply::Done),
        Ok(Reply::Member { node: NodeId(2) }),
        Ok(Reply::Apps { apps: changed.into() }),
        Err(Rejection::NoSuchApp { app: app.clone() }),
        Err(Rejection::VersionConflict { app: app.clone(), expected: 2, actual: 3 }),
        Err(Rejection::PortTaken { port: 80, node: node.clone(), owner: app.clone() }),
        Err(Rejection::PortReserved { port: 22, node: node.clone() }),
        Err(Rejection::PortPoolExhausted { node, from: 20_000, to: 29_999 }),
        Err(Rejection::NoPlacement { app: app.clone(), why: "no node".to_owned() }),
        Err(Rejection::NoSuchVersion { app, version: 9 }),
        Err(Rejection::NoSuchNode { node: NodeId(9) }),
        Err(Rejection::LastMember { node: "n2".to_owned() }),
        Err(Rejection::NameTaken { name: "n2".to_owned(), node: NodeId(2) }),
        Err(Rejection::CannotSteer { app: name(1), why: "it is over".to_owned() }),
        Err(Rejection::TooManyApps { max: APPS_MAX }),
        Err(Rejection::AlreadyInitialised { id: ClusterId("00ff".to_owned()) }),
        Err(Rejection::NotInitialised),
        Err(Rejection::Team { why: "no team".to_owned() }),
        Err(Rejection::DomainConflict { why: "taken".to_owned() }),
        Err(Rejection::Untrusted { why: "no token".to_owned() }),
        Err(Rejection::NoSuchSecret { why: "no secret".to_owned() }),
        Err(Rejection::NoSuchBalancer { name: "lb-1".to_owned() }),
        Err(Rejection::BalancerExists { name: "lb-1".to_owned() }),
        Err(Rejection::InvalidBalancer { why: "port 0".to_owned() }),
        Err(Rejection::StaleTerm { proposed: 1, current: 2 }),
        Err(Rejection::Stale { why: "moved on".to_owned() }),
        Err(Rejection::StaleRequest { client: "cli-1".to_owned(), sequence: 1 }),
        Err(Rejection::CannotShare {
            port: 80,
            node: "n2".to_owned(),
            app: name(1),
            owner: name(9),
            why: "the host `a.test` is its already".to_owned(),
        }),
    ]
}

fn small_fleet() -> Fleet {
    let mut fleet = Fleet::default();
    for (index, command) in (1..).zip(every_command().0) {
        let _result = fleet.apply(index, &Command { request: None, ..command });
    }
    for (client, answer) in (1..).zip(every_result()) {
        let answered = CompletedRequest { sequence: 2, answer, index: client };
        fleet.requests.insert(format!("client-{client}"), answered.into());
    }
    fleet
}

#[test]
fn the_encoding_of_commands_is_stable() {
    let batch = every_command();
    assert_eq!(decode_batch(&check_golden("batch.hex", &encode_batch(&batch))), Ok(batch));
}

#[test]
fn the_encoding_of_results_is_stable() {
    let results = every_result();
    assert_eq!(decode_results(&check_golden("answers.hex", &encode_results(&results))), Ok(results));
}

#[test]
fn the_encoding_of_a_fleet_is_stable() {
    let fleet = small_fleet();
    assert!(!fleet.apps.is_empty() && !fleet.rollouts.is_empty() && !fleet.assignments.is_empty());
    assert_eq!(fleet.balancers.len(), 4, "one balancer was removed");
    assert_eq!(decode_fleet(&check_golden("fleet.hex", &encode_fleet(&fleet))), Ok(fleet));
}

/// Tests decoding a snapshot from the first release (commit 2eaca63), which did not store the cluster's clock. The
/// clock must resume from the newest timestamp in the snapshot.
#[test]
fn a_fleet_of_the_first_release_resumes_from_its_newest_timestamp() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/fleet-2eaca63.hex");
    let fleet = decode_fleet(&from_hex(&std::fs::read_to_string(path).unwrap())).unwrap();
    assert_eq!((fleet.time, fleet.cluster.day_offset), (Timestamp(1_700_000_000_000), WallClockOffset(0)));
    assert!(!fleet.apps.is_empty() && fleet.balancers.len() == 4);
}

#[test]
fn the_encoding_of_restored_apps_is_stable() {
    let spec = spec(&name(1), &[8080]);
    let past = history_of(&spec, 2);
    let apply = ApplyApp { spec, if_version: None, placed: vec![NodeId(1)] };
    let batch_with = |chosen| {
        let app = RestoreApp {
            apply: apply.clone(),
            version: 4,
            past: past.clone(),
            sync: None,
            chosen,
            port_trust: Default::default(),
        };
        Batch(vec![Command {
            request: None,
            time: Timestamp(7),
            change: Change::RestoreApps { apps: vec![app] },
        }])
    };
    let batch = batch_with(Default::default());
    assert_eq!(decode_batch(&check_golden("restore.hex", &encode_batch(&batch))), Ok(batch));
    let chosen = ChosenTarget { target: "db:1".to_owned(), address: "10.0.0.1:1".to_owned() };
    let batch = batch_with([("default".to_owned(), chosen)].into());
    assert_eq!(decode_batch(&encode_batch(&batch)), Ok(batch));
}

#[test]
fn the_encoding_of_target_overrides_is_stable() {
    let orders = [
        TargetOverride::Drain,
        TargetOverride::Undrain,
        TargetOverride::Weigh(Some(0)),
        TargetOverride::Weigh(Some(7)),
        TargetOverride::Weigh(None),
    ];
    let command = |order| {
        let change = Change::SetTarget { app: name(1), target: "10.0.0.1:80".to_owned(), order };
        Command { request: None, time: Timestamp(7), change }
    };
    let batch = Batch(orders.map(command).into());
    assert_eq!(decode_batch(&check_golden("targets.hex", &encode_batch(&batch))), Ok(batch));
}

#[test]
fn the_encoding_of_a_serving_target_override_is_stable() {
    let change = Change::SetServingTarget {
        app: name(1),
        target: "10.0.0.1:80".to_owned(),
        order: TargetOverride::Drain,
    };
    let change = Change::By { who: "admin".to_owned(), change: Box::new(change) };
    let batch = Batch(vec![Command { request: None, time: Timestamp(7), change }]);
    assert_eq!(decode_batch(&check_golden("serving-target.hex", &encode_batch(&batch))), Ok(batch));
}

#[test]
fn the_encoding_of_joins_during_a_rollout_is_stable() {
    let (generation, node) = (GenerationId(7), NodeId(2));
    let transitions = [
        Transition::PlaceStable { app: name(1), generation, node },
        Transition::JoinRollout { app: name(1), generation, node },
    ];
    let command = |transition| {
        let change = Change::Coordinate { term: 4, transition };
        Command { request: None, time: Timestamp(7), change }
    };
    let batch = Batch(transitions.map(command).into());
    assert_eq!(decode_batch(&check_golden("joins.hex", &encode_batch(&batch))), Ok(batch));
}

#[test]
fn the_encoding_of_sync_events_is_stable() {
    let change =
        Change::RecordSyncEvent { team: None, source: "shop".to_owned(), message: "two mistakes".to_owned() };
    let batch = Batch(vec![Command { request: None, time: Timestamp(7), change }]);
    assert_eq!(decode_batch(&check_golden("sync-event.hex", &encode_batch(&batch))), Ok(batch));
}

#[test]
fn data_written_by_a_newer_version_fails_to_decode() {
    let check = |bytes: &[u8]| {
        let decoded = decode_batch(bytes);
        assert!(matches!(decoded, Err(DecodeError::Newer { .. })), "{bytes:02x?}: {decoded:?}");
    };
    check(&[2]);
    // A command under field 99, which this version skips: the change is missing.
    check(&[1, 0x0a, 0x03, 0x9a, 0x06, 0x00]);
    // Availability 9.
    check(&[1, 0x0a, 0x06, 0x32, 0x04, 0x08, 0x01, 0x10, 0x09]);
    // An app spec with an unknown field.
    let batch = Batch(vec![every_command().0.remove(4)]);
    let bytes = encode_batch(&batch);
    let at = bytes.windows(6).position(|window| window == b"\"name\"").unwrap();
    let mut future = bytes;
    future[at + 1..at + 5].copy_from_slice(b"nome");
    check(&future);
}

#[test]
fn empty_input_is_not_a_batch() {
    assert!(matches!(decode_batch(&[]), Err(DecodeError::Corrupt { .. })));
    assert_eq!(decode_batch(&[1]), Ok(Batch(Vec::new())));
}

#[test]
fn a_spec_in_the_history_is_encoded_only_once() {
    let mut fleet = small_fleet();
    fleet.requests.clear();
    let text = encode_fleet(&fleet);
    let specs = text.windows(8).filter(|window| window == b"\"listen\"").count();
    assert_eq!(specs, fleet.generations.len());
    assert!(fleet.apps.values().map(|app| app.history.len()).sum::<usize>() >= specs);
}

/// prost takes the tags of a `oneof` as a list in each message that holds it, and skips a command that is not in it.
#[test]
fn every_command_is_generated_and_decodes_in_its_wrappers() {
    let command = |change| Command { request: None, time: Timestamp(1), change };
    let by = |change| Change::By { who: "ann".to_owned(), change: Box::new(change) };
    let (id, shop, trust) = (ClusterId("c1".to_owned()), || "shop".to_owned(), Trust::default());
    let (digest, (exchange, data_key, grant, revoke, quotas)) = (KeyDigest([1; 32]), Default::default());
    let key = NodeKey { digest, exchange, data_key, data_key_number: 0 };
    let team = Change::Team(TeamChange::Update { name: shop(), grant, revoke, quotas });
    let mut fleet = Fleet { trust: Some(trust.clone().into()), ..Fleet::default() };
    fleet.cluster.id = id.clone();
    fleet.apply(1, &command(team.clone())).unwrap();

    let not_generated = [
        team,
        Change::FoundCluster { id, name: shop(), member: member("n1"), trust },
        Change::AdmitMember { member: member("n2"), key, invitation: None },
        Change::ClearAlarms { ids: vec![1] },
        Change::Trust(TrustChange::RemoveSecret { name: shop() }),
        Change::Certificate(CertificateChange::Remove { name: shop() }),
        Change::SetServingTarget { app: name(0), target: shop(), order: TargetOverride::Drain },
    ];
    let (strategy, mut runner) = (arbitrary_change(), TestRunner::deterministic());
    let generated = (0..2_000).map(|_| strategy.new_tree(&mut runner).unwrap().current());
    let mut names = BTreeSet::new();
    for change in generated.chain(not_generated) {
        let in_team = change.clone().in_team(Some("shop"), 1);
        let forbidden = Rejection::Team { why: "this change cannot be made in a team".to_owned() };
        let is_allowed = fleet.clone().apply(2, &command(in_team.clone())) != Err(forbidden);
        for change in
            is_allowed.then_some(in_team).into_iter().chain([change]).flat_map(|one| [by(one.clone()), one])
        {
            let text = match change {
                Change::Domain(_) | Change::Issuance(_) => "Acme".to_owned(),
                _ => format!("{change:?}"),
            };
            names.extend(text.split([' ', '(']).next().map(str::to_owned));
            let batch = Batch(vec![command(change)]);
            assert_eq!(decode_batch(&encode_batch(&batch)), Ok(batch), "is its tag in the lists of wire.rs?");
        }
    }
    let source = include_str!("../../../src/codec/command/wire.rs");
    let variants = source.split_once("enum Change {").unwrap().1.lines().take_while(|line| *line != "}");
    let variants =
        variants.filter(|line| line.ends_with("),")).filter_map(|line| line.trim().split('(').next());
    assert_eq!(names, variants.map(str::to_owned).collect(), "add the command to `arbitrary_change`");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_batch_round_trips(mut commands in vec(arbitrary_command(), 0..6)) {
        // Repeat the same changes, attributed to a user.
        let by_user = |command: &Command| {
            let change = Change::By { who: "ann".to_owned(), change: Box::new(command.change.clone()) };
            Command { change, ..command.clone() }
        };
        commands.extend(commands.iter().map(by_user).collect::<Vec<_>>());
        let batch = Batch(commands);
        prop_assert_eq!(decode_batch(&encode_batch(&batch)), Ok(batch));
    }

    #[test]
    fn a_fleet_round_trips(intents in vec(arbitrary_intent(), 0..80)) {
        let fleet = build_fleet(&intents);
        let bytes = encode_fleet(&fleet);
        let read = decode_fleet(&bytes).unwrap();
        prop_assert_eq!(&read, &fleet);
        prop_assert_eq!(encode_fleet(&read), bytes);
    }

    #[test]
    fn random_bytes_never_panic(mut bytes in vec(any::<u8>(), 0..200), format in any::<bool>()) {
        if format && let Some(first) = bytes.first_mut() {
            *first = 1;
        }
        let _batch = decode_batch(&bytes);
        let _results = decode_results(&bytes);
        let _fleet = decode_fleet(&bytes);
    }

    #[test]
    fn flipped_bits_never_panic_and_whatever_decodes_can_be_applied(
        commands in vec(arbitrary_command(), 1..6),
        intents in vec(arbitrary_intent(), 1..40),
        flips in vec(any::<(usize, u8)>(), 1..4),
    ) {
        let flip = |mut bytes: Vec<u8>| {
            for (at, bit) in &flips {
                let at = at % bytes.len();
                bytes[at] ^= 1 << (bit % 8);
            }
            bytes
        };
        let fleet = build_fleet(&intents);
        let fleets = [decode_fleet(&flip(encode_fleet(&fleet))).ok(), Some(fleet)];
        let flipped = decode_batch(&flip(encode_batch(&Batch(commands.clone())))).unwrap_or(Batch(Vec::new()));
        for mut fleet in fleets.into_iter().flatten() {
            for command in commands.iter().chain(&flipped.0) {
                let _result = fleet.apply(fleet.index.wrapping_add(1), command);
            }
        }
    }
}

#[test]
fn the_encoding_of_module_changes_is_stable() {
    let part = ModulePart { size: 9, packed: "packed".into() };
    let changes = [
        ModuleChange::Add { size: 9, offset: 0, part },
        ModuleChange::Complete { begun: 3 },
        ModuleChange::Hold,
        ModuleChange::Discard { begun: 3 },
        ModuleChange::Forget { begun: 3 },
    ];
    let command = |change| {
        let change = Change::Module { module: flotilla_spec::ModuleDigest([7; 32]), change };
        Command { request: None, time: Timestamp(7), change }
    };
    let batch = Batch(changes.map(command).into());
    assert_eq!(decode_batch(&check_golden("modules.hex", &encode_batch(&batch))), Ok(batch));
}
