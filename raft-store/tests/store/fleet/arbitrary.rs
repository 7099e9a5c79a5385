//! Proptest strategies that generate random Raft commands, both valid and invalid for the current cluster state.

use std::time::Duration;

use flotilla_raft_store::*;
use flotilla_spec::{AppName, AppSpec, Autoscale, Filter, Listen, ModuleDigest, Replicas, Target, Wasm};
use proptest::{collection::vec, option, prelude::*};

pub(crate) fn name(number: usize) -> AppName {
    AppName::parse(&format!("app-{number}")).unwrap()
}

/// Builds a minimal app spec for tests that listens on the given ports.
pub(crate) fn spec(app: &AppName, ports: &[u16]) -> AppSpec {
    AppSpec {
        name: app.clone(),
        description: String::new(),
        labels: Default::default(),
        listen: ports.iter().map(|port| Listen { port: *port, ..Listen::default() }).collect(),
        hosts: Vec::new(),
        tls: None,
        redirect_https: Default::default(),
        response_headers: Default::default(),
        response_rule: Vec::new(),
        targets: vec![Target::new("10.0.0.1:80", 100)],
        pool: Default::default(),
        resolve: Default::default(),
        balance: Default::default(),
        check: Default::default(),
        probe: Vec::new(),
        outlier: Default::default(),
        breaker: None,
        retry: Default::default(),
        timeouts: Default::default(),
        limits: Default::default(),
        upstream: Default::default(),
        route: Vec::new(),
        raw_paths: false,
        cancel_on_half_close: false,
        access: Default::default(),
        compression: None,
        error_page: Vec::new(),
        filter: Vec::new(),
        log: None,
        trace: None,
        metrics: Default::default(),
        layers: Vec::new(),
        placement: Default::default(),
        rollout: Default::default(),
        cors: None,
        domains: None,
        cache: None,
        request_headers: Default::default(),
    }
}

pub(crate) fn member(name: &str) -> Member {
    Member {
        zone: "fra-1".to_owned(),
        cluster_address: format!("{name}.example:7400"),
        admin_address: format!("{name}.example:7401"),
        traffic_address: format!("{name}.example"),
        port_pool: (20_000, 20_003),
        reserved_ports: vec![22, 20_001],
        ..flotilla_raft_store::testing::member(name, "0.1.0")
    }
}

pub(crate) fn arbitrary_spec() -> impl Strategy<Value = AppSpec> {
    let ports = vec(prop_oneof![Just(0_u16), 8000..8004_u16, Just(20_002)], 0..3);
    (0..4_usize, ports, ".{0,8}", 0..5000_u64, any::<bool>()).prop_map(
        |(app, ports, description, drain, auto_rollback)| {
            let mut spec = spec(&name(app), &ports);
            spec.description = description;
            spec.rollout.drain = Duration::from_millis(drain);
            spec.rollout.auto_rollback = auto_rollback;
            spec.domains = (!drain.is_multiple_of(3)).then(Default::default);
            if drain.is_multiple_of(4) {
                spec.filter.push(Filter { wasm: Wasm::Module(module(drain)), ..Filter::default() });
            }
            spec.placement.autoscale = auto_rollback.then(|| Autoscale {
                min: 1,
                max: 3,
                target_connections: Some(10),
                target_requests_per_second: None,
                target_cpu_percent: None,
                cooldown: Duration::from_secs(1),
            });
            spec
        },
    )
}

/// One of two fixed WebAssembly module digests for tests, selected by `number`.
fn module(number: u64) -> ModuleDigest {
    ModuleDigest([(number / 4 % 2) as u8; 32])
}

/// Generates random cluster state changes to WebAssembly modules, such as uploads. Each module is two bytes long and is
/// uploaded in one or two parts.
fn arbitrary_module_change() -> impl Strategy<Value = Change> {
    (0..8_u64, 0..12_u64, 0..2_u64).prop_map(|(number, kind, offset)| {
        let begun = number;
        let part = ModulePart { size: 2 - offset.max(number % 2), packed: "packed".into() };
        let change = match kind {
            0..6 => ModuleChange::Add { size: 2, offset, part },
            6..9 => ModuleChange::Complete { begun },
            9 => ModuleChange::Hold,
            10 => ModuleChange::Discard { begun },
            _ => ModuleChange::Forget { begun },
        };
        Change::Module { module: module(number), change }
    })
}

pub(crate) fn domain_certificate(serial: u64) -> DomainCertificate {
    DomainCertificate {
        leaf: format!("leaf {serial}"),
        issuer: IssuerChain {
            directory: Some("https://ca.test".to_owned()),
            pem: format!("issuer {}", serial % 2),
        }
        .into(),
        key: Blob(vec![serial as u8]),
        not_before: Timestamp(serial),
        not_after: Timestamp(serial + 900),
        renewal: None,
        since: Timestamp(0),
        early_renewals: 0,
    }
}

fn arbitrary_acme_change() -> impl Strategy<Value = Change> {
    (0..16_u8, "[a-c]\\.test", arbitrary_app(), arbitrary_app(), 0..9_u64).prop_map(
        |(kind, host, app, other, n)| {
            let (flag, time, certificate) = (n.is_multiple_of(2), Timestamp(n), domain_certificate(n));
            let change = match kind {
                0 => {
                    let pause =
                        Pause { scope: PauseScope::Domain(host), until: time, reason: "busy".to_owned() };
                    let budget = Budget { full_at: time, pauses: vec![pause] };
                    return Change::Issuance(IssuanceChange::Budgets(
                        [("https://ca.test".to_owned(), budget)].into(),
                    ));
                }
                1 => return Change::Issuance(IssuanceChange::FallbackAccount(certificate.key)),
                2 => DomainChange::Remove { domains: vec![(host, app)] },
                3 => DomainChange::Retry { domains: vec![(host, app)], renews: flag },
                4 => {
                    let domain = Domain { certificate: Some(certificate), ..Domain::new(app, time) };
                    DomainChange::Restore { domains: vec![(host, domain)] }
                }
                5 => DomainChange::Dns {
                    host,
                    found: flag.then(|| DnsMismatch::Answer("no record".to_owned())),
                },
                6 => {
                    let (kind, token) = (flotilla_spec::ChallengeKind::Http, format!("token {n}"));
                    let proof = flag.then(|| Challenge { kind, token, answer: "answer".to_owned() });
                    DomainChange::BeginOrder {
                        host,
                        order: OpenOrder {
                            authority: Authority::ALL[usize::from(flag)],
                            url: "url".to_owned(),
                            key: certificate.key,
                            proof,
                        },
                    }
                }
                7 => DomainChange::FailOrder {
                    host,
                    problem: "refused".to_owned(),
                    not_before: time,
                    ends: flag,
                },
                8 | 9 => DomainChange::Issue { certificates: vec![(host, certificate)] },
                10 => DomainChange::Window {
                    host,
                    renewal: RenewalWindow { start: time, end: time, poll_interval_ms: n },
                },
                _ => DomainChange::Add {
                    app,
                    hosts: vec![host],
                    moved_from: [other].into(),
                    is_on_demand: flag,
                },
            };
            change.into()
        },
    )
}

fn arbitrary_node() -> impl Strategy<Value = NodeId> {
    prop_oneof![4 => 1..6_u64, 1 => any::<u64>()].prop_map(NodeId)
}

fn arbitrary_nodes() -> impl Strategy<Value = Vec<NodeId>> {
    vec(arbitrary_node(), 0..5)
}

fn arbitrary_app() -> impl Strategy<Value = AppName> {
    (0..5_usize).prop_map(name)
}

fn arbitrary_generation() -> impl Strategy<Value = GenerationId> {
    (0..40_u64).prop_map(GenerationId)
}

fn arbitrary_desired() -> impl Strategy<Value = Desired> {
    prop_oneof![Just(Desired::Prepare), Just(Desired::Serve), Just(Desired::Drain), Just(Desired::Remove)]
}

fn arbitrary_availability() -> impl Strategy<Value = Availability> {
    prop_oneof![
        8 => Just(Availability::Active),
        4 => Just(Availability::Cordoned),
        4 => Just(Availability::Draining),
        1 => Just(Availability::Left),
    ]
}

fn arbitrary_member() -> impl Strategy<Value = Member> {
    (0..6_usize, arbitrary_availability(), any::<(u16, u16)>(), vec(any::<u16>(), 0..3), ".{0,6}").prop_map(
        |(number, availability, pool, reserved_ports, zone)| Member {
            availability,
            // Usually a port pool that is small enough to be exhausted.
            port_pool: if number < 5 { (20_000, 20_003) } else { pool },
            reserved_ports,
            labels: [("zone".to_owned(), zone.clone())].into(),
            zone,
            ..member(&format!("n{number}"))
        },
    )
}

fn arbitrary_balancer() -> impl Strategy<Value = Balancer> {
    let kind = prop_oneof![
        (arbitrary_text(), option::of(arbitrary_node()), ".{0,3}").prop_map(|(address, node, options)| {
            let (backend, prefix) = ("{app}".to_owned(), "flotilla".to_owned());
            BalancerKind::Haproxy(Haproxy { address, node, backend, prefix, options })
        }),
        arbitrary_port().prop_map(|port| BalancerKind::AgentCheck { port }),
        (arbitrary_port(), any::<bool>())
            .prop_map(|(port, closes_on_drain)| BalancerKind::TcpCheck { port, closes_on_drain }),
        (arbitrary_port(), vec(arbitrary_text(), 0..2))
            .prop_map(|(port, admin)| BalancerKind::Envoy { port, admin }),
        arbitrary_node().prop_map(|node| BalancerKind::Nginx { node }),
        (any::<[bool; 3]>(), option::of((arbitrary_text(), arbitrary_port()))).prop_map(|(flags, file)| {
            use flotilla_raft_store::{Exported, ExportedFile};
            let [forwards_udp, has_own_headers, has_header] = flags;
            let file = file.map(|(node, port)| ExportedFile {
                nodes: [node].into(),
                ports: [(port, has_header)].into(),
            });
            BalancerKind::Exported(Exported { forwards_udp, has_own_headers, file })
        }),
    ];
    (proptest::collection::btree_set(arbitrary_app(), 0..3), 0..90_000_u64, kind).prop_map(
        |(apps, interval, kind)| Balancer {
            apps,
            min_interval: Duration::from_millis(interval),
            labels: interval
                .is_multiple_of(5)
                .then(|| ("net".to_owned(), String::new()))
                .into_iter()
                .collect(),
            hides_clients: interval.is_multiple_of(7),
            kind,
        },
    )
}

/// Generates random ports that often collide with the fixed or allocated ports of apps.
fn arbitrary_port() -> impl Strategy<Value = u16> {
    prop_oneof![Just(0_u16), 8000..8006_u16, 20_000..20_005_u16, 7400..7410_u16]
}

fn arbitrary_text() -> impl Strategy<Value = String> {
    prop_oneof!["[a-z0-9.:]{1,9}", "/[a-z]{1,5}", ".{0,3}"]
}

fn arbitrary_step() -> impl Strategy<Value = Step> {
    let since = || (0..100_u64).prop_map(Timestamp);
    prop_oneof![
        since().prop_map(|since| Step::Preparing { since }),
        Just(Step::Ready),
        (since(), 0..=101_u8).prop_map(|(since, percent)| Step::Shifting { since, percent }),
        (since(), 1..=100_u8).prop_map(|(since, percent)| Step::Monitoring { since, percent }),
        Just(Step::Done),
        ".{0,5}".prop_map(|reason| Step::Failed { reason }),
    ]
}

fn arbitrary_rollout_action() -> impl Strategy<Value = RolloutAction> {
    prop_oneof![
        Just(RolloutAction::Pause),
        Just(RolloutAction::Resume),
        any::<bool>().prop_map(|full| RolloutAction::Promote { full }),
        Just(RolloutAction::Abort),
    ]
}

fn arbitrary_transition() -> impl Strategy<Value = Transition> {
    let steps = vec((arbitrary_node(), arbitrary_step()), 0..4);
    let about =
        (arbitrary_app(), arbitrary_generation(), arbitrary_node(), ".{0,5}", arbitrary_desired(), steps);
    (0..21_u8, about).prop_map(|(kind, (app, generation, node, reason, desired, steps))| match kind {
        0 => Transition::Advance { app, generation, steps, why: reason },
        1 => Transition::Complete { app, generation },
        2 | 11 | 12 => Transition::RollBack { app, generation, reason },
        3 => Transition::RolledBack { app, generation, missing: reason },
        4 => Transition::Pause { app, generation, reason },
        5 => Transition::Assign { node, app, generation, desired },
        6 => Transition::Forget { node, app, generation },
        7 => Transition::Place { app, generation, node },
        14 => Transition::PlaceStable { app, generation, node },
        15 => Transition::JoinRollout { app, generation, node },
        16 => Transition::AwaitPromotion { app, generation },
        17 => Transition::Adopt { app, generation, reason },
        18 => Transition::Replace { app, generation },
        20 => Transition::FailDrain { node, why: reason },
        19 => {
            let chosen = flotilla_raft_store::ChosenTarget { target: "db:1".to_owned(), address: reason };
            Transition::ChooseTarget { app, pool: "default".to_owned(), chosen }
        }
        8 => Transition::ChoosePorts { node, app, generation, taken: vec![20_000, 20_002] },
        9 => {
            let phases = [DrainPhase::Quiet, DrainPhase::Draining, DrainPhase::Empty, DrainPhase::Cut];
            let phase = phases[steps.len() % phases.len()];
            Transition::AdvanceDrain { node, phase, why: reason }
        }
        10 => {
            let presences = [Presence::Up, Presence::Down, Presence::Stopped];
            let presence = presences[steps.len() % presences.len()];
            Transition::RecordPresence { node, presence, why: reason }
        }
        _ => Transition::Scale { app, replicas: steps.len() as u32 + 1, short: reason.len() as u32, reason },
    })
}

/// Builds a test app's version history with `count` versions, as stored in a backup.
pub(crate) fn history_of(spec: &AppSpec, count: u64) -> Vec<HistoryEntry> {
    let entry = |version| HistoryEntry {
        version,
        generation: GenerationId(0),
        spec: AppSpec { description: format!("version {version}"), ..spec.clone() }.into(),
        time: Timestamp(version),
        cause: if version == 2 { Cause::RolledBackTo { version: 1 } } else { Cause::Applied },
        outcome: Some(RolloutState::Completed),
        applied_as: None,
    };
    (1..=count).map(entry).collect()
}

pub(crate) fn arbitrary_change() -> impl Strategy<Value = Change> {
    let version = || option::of(0..4_u64);
    let apply = || {
        let apply = (arbitrary_spec(), version(), arbitrary_nodes());
        apply.prop_map(|(spec, if_version, placed)| ApplyApp { spec, if_version, placed })
    };
    let restore = (apply(), 0..5_u64, 0..4_u64).prop_map(|(apply, version, past)| RestoreApp {
        past: history_of(&apply.spec, past),
        apply,
        version,
        sync: None,
        chosen: Default::default(),
        port_trust: Default::default(),
    });
    prop_oneof![
        1 => arbitrary_member().prop_map(|member| Change::InitCluster {
            id: ClusterId("c1".to_owned()),
            name: "fra".to_owned(),
            member,
        }),
        2 => arbitrary_member().prop_map(|member| Change::AddMember { member }),
        1 => (arbitrary_node(), arbitrary_member(), any::<bool>()).prop_map(|(former, member, has_diverged)| {
            let diverged_store = has_diverged.then(|| "lost-1".to_owned());
            Change::ReplaceMember(Box::new(ReplaceMember { former, member, key: None, invitation: None, diverged_store }))
        }),
        1 => (arbitrary_node(), arbitrary_member())
            .prop_map(|(node, member)| Change::UpdateMember { node, member }),
        2 => (arbitrary_node(), arbitrary_availability())
            .prop_map(|(node, availability)| Change::SetAvailability { node, availability }),
        1 => (arbitrary_node(), 0..3_u8).prop_map(|(node, ballot)| {
            let ballot = [VoterPreference::Open, VoterPreference::Preferred, VoterPreference::Never][usize::from(ballot)];
            Change::SetBallot { node, ballot }
        }),
        4 => vec(apply(), 0..3).prop_map(|apps| Change::ApplyApps { apps }),
        2 => vec(apply(), 0..3).prop_map(|apps| Change::SyncApps { apps }),
        2 => (arbitrary_spec(), 0..4_u64, 0..40_u64).prop_map(|(spec, if_version, generation)| {
            Change::AmendApp { app: spec.name.clone(), if_version, specs: vec![(GenerationId(generation), spec)] }
        }),
        1 => Just(Change::Finalize),
        1 => (8000..8004_u16, vec(Just("10.0.0.9/32".parse().unwrap()), 0..2)).prop_map(|(port, trusted_proxies)| {
            Change::SetPorts { ports: [(port, flotilla_spec::PortTrust { trusted_proxies, ..Default::default() })].into() }
        }),
        1 => vec(restore, 0..2).prop_map(|apps| Change::RestoreApps { apps }),
        1 => arbitrary_spec().prop_map(|spec| {
            Change::Restore(RestoreChange::PrependVersion { entry: history_of(&spec, 1).remove(0) })
        }),
        1 => (arbitrary_app(), arbitrary_member(), vec(20_000..20_004_u16, 0..3)).prop_map(|(app, member, ports)| {
            let reserved = Reservation { ports: [(member.name, ports)].into(), ..Reservation::default() };
            Change::Restore(RestoreChange::ReservePorts { apps: [(app, reserved)].into() })
        }),
        1 => (0..4_u8, arbitrary_member(), arbitrary_balancer()).prop_map(|(number, member, balancer)| {
            let deferral = match number {
                0 => Deferral::Inactive { node: None },
                1 => Deferral::Inactive { node: Some(member.name) },
                _ => Deferral::UntilJoined { node: member.name },
            };
            let deferred = DeferredBalancer { deferral, balancer };
            Change::Restore(RestoreChange::DeferBalancer { name: format!("lb-{number}"), deferred })
        }),
        1 => (arbitrary_app(), version()).prop_map(|(app, if_version)| Change::DeleteApp { app, if_version }),
        1 => (arbitrary_app(), version(), version(), arbitrary_nodes())
            .prop_map(|(app, to, if_version, placed)| Change::Rollback { app, to, if_version, placed }),
            3 => (arbitrary_app(), version(), arbitrary_rollout_action())
            .prop_map(|(app, if_version, steer)| Change::Steer { app, if_version, steer }),
            1 => (arbitrary_node(), 0..50_u64, any::<(bool, bool)>()).prop_map(|(node, deadline, (leaves, cut))| {
            let (deadline, quiet) = (Duration::from_millis(deadline), Duration::from_millis(deadline / 2));
            Change::DrainNode { node, deadline, quiet, leaves, cut }
        }),
        1 => (arbitrary_app(), option::of(0..3_u32), version()).prop_map(|(app, replicas, if_version)| {
            let replicas = replicas.map(|count| match count {
                0 => Replicas::All,
                count => Replicas::Count(count),
            });
            Change::ScaleApp { app, replicas, if_version }
        }),
        2 => (arbitrary_app(), 0..3_u8, option::of(0..3_u32)).prop_map(|(app, target, weight)| {
            let order = match (target, weight) {
                (0, None) => TargetOverride::Undrain,
                (_, None) => TargetOverride::Drain,
                (_, Some(0)) => TargetOverride::Weigh(None),
                (_, Some(weight)) => TargetOverride::Weigh(Some(weight)),
            };
            Change::SetTarget { app, target: format!("10.0.0.{target}:80"), order }
        }),
        1 => (0..4_u8, any::<bool>()).prop_map(|(number, is_soft)| {
            let (urls, prefixes, tags) = (vec!["/a?b".to_owned()], Vec::new(), vec![number.to_string()]);
            Change::PurgeCache(flotilla_raft_store::CachePurge { app: name(number.into()), urls, prefixes, tags, is_soft })
        }),
        2 => (0..4_u8, arbitrary_balancer(), any::<bool>()).prop_map(|(number, balancer, replace)| {
            Change::PutBalancer { name: format!("lb-{number}"), balancer, replace }
        }),
        1 => (0..4_u8).prop_map(|number| Change::RemoveBalancer { name: format!("lb-{number}") }),
        1 => (0..4_u8).prop_map(|number| Change::RecordSyncEvent {
            team: (number == 0).then(|| "shop".to_owned()),
            source: "shop".to_owned(),
            message: format!("{number} mistakes"),
        }),
        4 => arbitrary_module_change(),
        6 => arbitrary_acme_change(),
        1 => (0..5_u64, arbitrary_node()).prop_map(|(term, node)| {
            Change::TakeControl { term, node, day_offset: WallClockOffset(term.cast_signed() * 700 - 1_500) }
        }),
        48 => (0..5_u64, arbitrary_transition())
            .prop_map(|(term, transition)| Change::Coordinate { term, transition }),
    ]
}

pub(crate) fn arbitrary_command() -> impl Strategy<Value = Command> {
    let request = option::of((0..4_u8, 0..6_u64));
    (request, 0..1000_u64, arbitrary_change()).prop_map(|(request, time, change)| Command {
        request: request.map(|(client, sequence)| RequestId { client: format!("client-{client}"), sequence }),
        time: Timestamp(time),
        change,
    })
}

/// A randomly generated cluster state change for property tests. Before it is applied, it is usually adjusted to refer
/// to objects that exist.
#[derive(Clone, Debug)]
pub(crate) struct Intent {
    pub(crate) pick: (usize, usize, usize),
    pub(crate) change: Change,
}

pub(crate) fn arbitrary_intent() -> impl Strategy<Value = Intent> {
    (any::<(usize, usize, usize)>(), arbitrary_change()).prop_map(|(pick, change)| Intent { pick, change })
}

impl Intent {
    /// Adapts a randomly generated change for a property test to the current cluster state. Three times out of four the
    /// result refers to existing objects, so that random sequences of changes build up complex states.
    pub(crate) fn adapt(&self, fleet: &Fleet) -> Change {
        let (first, second, third) = self.pick;
        if fleet.members.is_empty() {
            return Change::InitCluster {
                id: ClusterId("c1".into()),
                name: "fra".into(),
                member: member("n1"),
            };
        }
        if first.is_multiple_of(4) {
            return self.change.clone();
        }
        let members: Vec<NodeId> =
            fleet.members.keys().copied().filter(|node| fleet.member(*node).is_ok()).collect();
        match &self.change {
            Change::ApplyApps { apps } | Change::SyncApps { apps } => {
                let adapted = apps.iter().map(|app| ApplyApp {
                    placed: members
                        .iter()
                        .copied()
                        .filter(|node| !(node.0 as usize ^ second).is_multiple_of(3))
                        .collect(),
                    if_version: None,
                    ..app.clone()
                });
                match self.change {
                    Change::SyncApps { .. } => Change::SyncApps { apps: adapted.collect() },
                    _ => Change::ApplyApps { apps: adapted.collect() },
                }
            }
            Change::RestoreApps { apps } => {
                let adapted = apps.iter().map(|app| RestoreApp {
                    apply: ApplyApp { placed: members.clone(), if_version: None, ..app.apply.clone() },
                    version: app.past.len() as u64 + 1,
                    ..app.clone()
                });
                Change::RestoreApps { apps: adapted.collect() }
            }
            Change::AmendApp { app, .. } => amendment_of(fleet, app, &format!("added:{}", second % 3 + 1)),
            Change::Rollback { app, .. } => {
                Change::Rollback { app: app.clone(), to: None, if_version: None, placed: members }
            }
            Change::Module { module, change: ModuleChange::Complete { .. } } => {
                let begun = fleet.modules.get(module).map_or(0, |module| module.begun);
                Change::Module { module: *module, change: ModuleChange::Complete { begun } }
            }
            Change::Steer { app, steer, .. } => {
                Change::Steer { app: app.clone(), if_version: None, steer: *steer }
            }
            Change::TakeControl { day_offset, .. } if !members.is_empty() => Change::TakeControl {
                term: fleet.cluster.controller.term + 1,
                node: members[second % members.len()],
                day_offset: *day_offset,
            },
            Change::Coordinate { transition, .. } => {
                let term = fleet.cluster.controller.term;
                Change::Coordinate { term, transition: adapt_transition(fleet, transition, second, third) }
            }
            other => other.clone(),
        }
    }
}

/// Adds a target to the versions of an app that are in use.
pub(crate) fn amendment_of(fleet: &Fleet, app: &AppName, target: &str) -> Change {
    let record = fleet.apps.get(app);
    let in_use = fleet.generations_of(app).filter(|(id, generation)| {
        let is_newest = record.is_some_and(|record| record.wanted == *id);
        let is_candidate = fleet.candidate(app).is_some_and(|(candidate, _)| candidate == *id);
        generation.state <= GenerationState::Serving || is_newest || is_candidate
    });
    let specs = in_use.map(|(id, generation)| {
        let mut spec = AppSpec::clone(&generation.spec);
        spec.targets.retain(|other| other.address != target);
        spec.targets.push(Target::new(target, 100));
        (id, spec)
    });
    Change::AmendApp {
        app: app.clone(),
        if_version: record.map_or(0, |it| it.version),
        specs: specs.collect(),
    }
}

fn adapt_transition(fleet: &Fleet, transition: &Transition, second: usize, third: usize) -> Transition {
    let pick = |keys: Vec<(AppName, GenerationId)>| {
        if keys.is_empty() { None } else { Some(keys[second % keys.len()].clone()) }
    };
    let assigned: Vec<_> = fleet
        .assignments
        .iter()
        .flat_map(|(node, of_node)| of_node.keys().map(|(app, generation)| (*node, app.clone(), *generation)))
        .collect();
    let assigned = if assigned.is_empty() { None } else { Some(assigned[third % assigned.len()].clone()) };
    let unfinished = fleet.rollouts.iter().filter(|(_, rollout)| !rollout.state.is_finished());
    let rollout = pick(unfinished.map(|(key, _)| key.clone()).collect());
    let serving = fleet.apps.iter().filter_map(|(name, app)| Some((name.clone(), app.serving?)));
    let serving = pick(serving.collect());
    match (transition.clone(), rollout, serving, assigned) {
        (Transition::Advance { steps, why, .. }, Some((app, generation)), _, _) => {
            let nodes: Vec<_> = fleet.rollouts[&(app.clone(), generation)].steps.keys().copied().collect();
            let steps = nodes.into_iter().zip(steps).map(|(node, (_, step))| (node, step)).collect();
            Transition::Advance { app, generation, steps, why }
        }
        (Transition::Complete { .. }, Some((app, generation)), _, _) => {
            Transition::Complete { app, generation }
        }
        (Transition::RollBack { reason, .. }, Some((app, generation)), _, _) => {
            Transition::RollBack { app, generation, reason }
        }
        (Transition::RolledBack { missing, .. }, Some((app, generation)), _, _) => {
            Transition::RolledBack { app, generation, missing }
        }
        (Transition::Pause { reason, .. }, Some((app, generation)), _, _) if third.is_multiple_of(4) => {
            Transition::Pause { app, generation, reason }
        }
        (Transition::AwaitPromotion { .. }, Some((app, generation)), _, _) => {
            Transition::AwaitPromotion { app, generation }
        }
        (Transition::Adopt { reason, .. }, Some((app, generation)), _, _) => {
            Transition::Adopt { app, generation, reason }
        }
        (Transition::Replace { .. }, Some((app, generation)), _, _) => {
            Transition::Replace { app, generation }
        }
        (Transition::Place { node, .. }, _, Some((app, generation)), _) => {
            Transition::Place { app, generation, node }
        }
        (Transition::PlaceStable { node, .. }, _, Some((app, generation)), _) => {
            Transition::PlaceStable { app, generation, node }
        }
        (Transition::JoinRollout { node, .. }, Some((app, generation)), _, _) => {
            Transition::JoinRollout { app, generation, node }
        }
        (Transition::Assign { desired, .. }, _, _, Some((node, app, generation))) => {
            Transition::Assign { node, app, generation, desired }
        }
        (Transition::ChoosePorts { taken, .. }, _, _, Some((node, app, generation))) => {
            Transition::ChoosePorts { node, app, generation, taken }
        }
        (Transition::Forget { .. }, _, _, Some((node, app, generation))) => {
            Transition::Forget { node, app, generation }
        }
        (other, _, _, _) => other,
    }
}

/// Builds a test cluster state by applying these randomly generated Raft commands at consecutive log indexes.
pub(crate) fn build_fleet(intents: &[Intent]) -> Fleet {
    let mut fleet = Fleet::default();
    for (index, intent) in (1..).zip(intents) {
        let command = Command { request: None, time: Timestamp(index * 10), change: intent.adapt(&fleet) };
        let _result = fleet.apply(index, &command);
    }
    fleet
}
