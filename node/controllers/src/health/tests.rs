use std::{sync::Arc, time::Duration};

use flotilla_raft_store::{
    ApplyApp, Change, DRAIN_QUIET, Presence, RolloutAction, Step, Transition, targets_of,
};

use super::*;
use crate::{
    cluster::observed::{GenerationReport, ObservedNode, Readiness, Resolution, TargetReport},
    coordinator::plan::WaitReason,
    testing::{TestLog, app, failure, member, obstacle, report, spec},
};

const TIMEOUT: Duration = Duration::from_secs(1);
/// The ids of the three test nodes. Each is the index of the Raft log entry that added the node.
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The upstream address that all test apps share.
const SHARED: &str = "10.0.0.1:80";
const API_POOL: &str = r#","pool":{"api":{"targets":["10.0.0.2:80","10.0.0.3:80"]}},"route":[{"match":{"path":"/api"},"pool":"api"}]"#;

/// A test cluster of three Raft voters that send status reports to the leader, n1.
struct Scenario {
    log: TestLog,
    observed: ObservedState,
    waiting: Vec<WaitStatus>,
    certificates: v1::ListCertificatesReply,
    in_maintenance: &'static str,
    hidden: &'static str,
}

impl Scenario {
    /// Creates a fleet in which the apps `a` and `b` are healthy on all nodes. `b` also has the pool `api`.
    fn new() -> Self {
        let mut log = TestLog::new();
        for name in ["n2", "n3"] {
            log.apply(Change::AddMember { member: member(name) }).unwrap();
        }
        log.take_control(NODES[0]);
        let reports = NODES.map(|node| (node, ObservedNode::default())).into();
        let observed = ObservedState {
            reports,
            leader_for: TIMEOUT,
            report_timeout: TIMEOUT,
            ..ObservedState::default()
        };
        let (waiting, certificates) = Default::default();
        let mut scenario = Self { log, observed, waiting, certificates, in_maintenance: "", hidden: "" };
        scenario.serve("a", "80", "", &NODES);
        scenario.serve("b", r#""http:81""#, API_POOL, &NODES);
        scenario
    }

    fn apply(&mut self, name: &str, listen: &str, tables: &str, nodes: &[NodeId]) {
        let apps =
            vec![ApplyApp { spec: spec(name, listen, tables), if_version: None, placed: nodes.to_vec() }];
        self.log.apply(Change::ApplyApps { apps }).unwrap();
    }

    fn coordinate(&mut self, transition: Transition) {
        let term = self.log.fleet.cluster.controller.term;
        self.log.apply(Change::Coordinate { term, transition }).unwrap();
    }

    fn serve(&mut self, name: &str, listen: &str, tables: &str, nodes: &[NodeId]) {
        self.apply(name, listen, tables, nodes);
        let generation = self.log.fleet.apps[&app(name)].wanted;
        for step in [Step::Shifting { since: self.log.now, percent: 100 }, Step::Done] {
            let steps = nodes.iter().map(|node| (*node, step.clone())).collect();
            self.coordinate(Transition::Advance { app: app(name), generation, steps, why: String::new() });
        }
        self.coordinate(Transition::Complete { app: app(name), generation });
        let targets = targets_of(&self.log.fleet.apps[&app(name)].spec).map(|(pool, target)| TargetReport {
            target: target.address.clone(),
            dependency: flotilla_proxy::Dependency::Pool(
                if pool.is_empty() { "default" } else { pool }.to_owned(),
            ),
            resolution: Resolution::Resolved,
            endpoints: 1,
            available: 1,
            ejected: 0,
            failing: 0,
            terminating: 0,
            addresses: Vec::new(),
            failing_since_ms: 0,
            failure: None,
        });
        let key = (app(name), generation);
        let serving = GenerationReport {
            targets: targets.collect(),
            ..report(&self.log.fleet, &key, Readiness::Serving)
        };
        for node in nodes {
            self.node(*node).generations.insert(key.clone(), Arc::new(serving.clone()));
        }
    }

    fn node(&mut self, node: NodeId) -> &mut ObservedNode {
        self.observed.reports.get_mut(&node).unwrap()
    }

    fn kill(mut self, node: NodeId) -> Self {
        self.node(node).age = TIMEOUT * 60;
        self
    }

    fn edit_reports(mut self, nodes: &[NodeId], edit: impl Fn(&mut GenerationReport)) -> Self {
        for node in nodes {
            let generations = &mut self.node(*node).generations;
            for (key, mut generation) in generations.clone() {
                edit(Arc::make_mut(&mut generation));
                generations.insert(key, generation);
            }
        }
        self
    }

    /// Edits the status that the given nodes report for the upstream targets whose address starts with `prefix`.
    fn edit_targets(self, nodes: &[NodeId], prefix: &str, edit: impl Fn(&mut TargetReport)) -> Self {
        self.edit_reports(nodes, |generation| {
            generation.targets.iter_mut().filter(|one| one.target.starts_with(prefix)).for_each(&edit);
        })
    }

    fn refuse(self, nodes: &[NodeId], prefix: &str) -> Self {
        self.edit_targets(nodes, prefix, |target| {
            (target.available, target.failure) = (0, failure("refused"))
        })
    }

    fn evaluate(&self, observed: Option<&ObservedState>) -> v1::HealthReply {
        let maintenance = v1::Maintenance { by: "ann".into(), ..Default::default() };
        let suspension = v1::Suspension { pause: None, maintenance: Some(maintenance) };
        evaluate(&HealthInput {
            domains: &Default::default(),
            fleet: &self.log.fleet,
            observed,
            me: NODES[0],
            without_leader_for: std::time::Duration::from_millis(61_500),
            quorum_fault: Some(""),
            own_disk_problem: "",
            has_inexact_limits: false,
            shows_files: true,
            voters: &NODES.into(),
            now: self.log.now,
            waiting: &self.waiting,
            alarms: &[],
            balancers: &[],
            certificates: &self.certificates,
            suspension: &|app| (app == self.in_maintenance).then(|| suspension.clone()),
            includes_app: &|app| app != self.hidden,
        })
    }

    /// Evaluates the test cluster's health, and asserts the states of the cluster, its nodes and its apps. `problems`
    /// lists the expected problems as `SEVERITY KIND: MESSAGE`.
    #[track_caller]
    fn check(&self, states: &str, problems: &[&str]) -> v1::HealthReply {
        let health = self.evaluate(Some(&self.observed));
        let found =
            health.problems.iter().map(|one| format!("{} {}: {}", one.severity, one.kind, one.message));
        assert_eq!(found.collect::<Vec<_>>(), problems);
        assert_eq!(states_of(&health), states);
        health
    }
}

fn states_of(health: &v1::HealthReply) -> String {
    let nodes: Vec<&str> = health.nodes.iter().map(|node| node.state.as_str()).collect();
    let apps: Vec<&str> = health.apps.iter().map(|app| app.state.as_str()).collect();
    format!("{} | {} | {}", health.state, nodes.join(" "), apps.join(" "))
}

const N3_DOWN: &str = "node_down: node n3 is down: it does not report to the leader";
const AT_RISK: &str = "only 2 of 3 voters are left, so one more failure blocks all changes";

#[test]
fn a_stored_spec_with_an_open_guard_is_a_problem() {
    let mut scenario = Scenario::new();
    scenario.serve("c", r#""http:82""#, r#","access":{"jwt":{"jwks":"/keys"}}"#, &NODES);
    let problem = "warning app_unguarded: app c: the spec needs a correction in `access.jwt`: without `audience`, a \
                   token for any other application would pass";
    scenario.check("degraded | healthy healthy healthy | healthy healthy healthy", &[problem]);
}

#[test]
fn nodes_that_use_different_targets_of_a_failover_pool_are_critical() {
    use flotilla_proxy::failover::{Server, State, Status};
    let using = |target: &str, address: &str| {
        let server = Server { target: target.to_owned(), address: address.to_owned() };
        let (servers, active) = (vec![(server.clone(), State::Up)], Some(server));
        let status = Status { pool: "default".to_owned(), servers, failback: false, active };
        move |report: &mut GenerationReport| report.failover = vec![status.clone()]
    };
    let mut scenario = Scenario::new();
    scenario.serve("db", "5432", r#","balance":"failover""#, &NODES);
    // A name may resolve differently on each node.
    let scenario = scenario.edit_reports(&NODES, using("x:1", "10.0.0.7:1"));
    let scenario = scenario.edit_reports(&NODES[2..], using("x:1", "10.0.0.8:1"));
    scenario.check("healthy | healthy healthy healthy | healthy healthy healthy", &[]);
    let problem = "critical failover_split: app db: pool `default` uses different targets: 10.0.0.7:1 on nodes n1, n2; \
                   10.0.0.9:1 on node n3";
    let scenario = scenario.edit_reports(&NODES[2..], using("y:1", "10.0.0.9:1"));
    scenario.check("critical | healthy healthy healthy | healthy healthy healthy", &[problem]);
}

#[test]
fn a_dead_node_is_one_problem_and_its_last_report_is_ignored() {
    Scenario::new().check("healthy | healthy healthy healthy | healthy healthy", &[]);
    let mut scenario = Scenario::new().refuse(&NODES[2..], SHARED).kill(NODES[2]);
    let health = scenario.check(
        "degraded | healthy healthy down | healthy healthy",
        &[&format!("warning {N3_DOWN}; {AT_RISK}")],
    );
    assert_eq!(health.problems[0].apps, ["a", "b"]);
    let a = &health.apps[0];
    assert_eq!((a.nodes_serving, a.nodes_unknown, a.nodes_desired, &*a.nodes[2].state), (2, 1, 3, "unknown"));

    scenario.serve("c", "82", "", &NODES[2..]);
    let problem = format!("critical {N3_DOWN}; no other node serves app c; {AT_RISK}");
    scenario.check("critical | healthy healthy down | healthy healthy down", &[&problem]);
}

#[test]
fn a_node_is_stopped_as_soon_as_it_announces_that() {
    let mut scenario = Scenario::new();
    scenario.node(NODES[2]).stopping = true;
    let problem =
        format!("warning node_stopped: node n3 is stopped: it was shut down without a drain; {AT_RISK}");
    scenario.check("degraded | healthy healthy stopped | healthy healthy", &[&problem]);
}

#[test]
fn a_new_leader_knows_only_the_recorded_absences_and_no_leader_knows_nothing() {
    let mut scenario = Scenario::new().kill(NODES[2]);
    scenario.observed.leader_for = Duration::ZERO;
    scenario.check("unknown | healthy healthy unknown | healthy healthy", &[]);
    scenario.coordinate(Transition::RecordPresence {
        node: NODES[2],
        presence: Presence::Down,
        why: String::new(),
    });
    scenario.check(
        "degraded | healthy healthy down | healthy healthy",
        &[&format!("warning {N3_DOWN}; {AT_RISK}")],
    );

    let health = scenario.evaluate(None);
    assert_eq!(states_of(&health), "unknown | unknown unknown unknown | unknown unknown");
    assert!(health.problems.iter().map(|problem| &problem.kind).eq(["no_leader"]));
    assert!(health.summary.starts_with("node n1 has had no quorum for 1m 1s"), "{}", health.summary);
    assert_eq!(health.apps[0].reason, "there is no leader with a quorum");
    assert_eq!((&*health.source, health.apps[0].nodes_serving), ("local", 0));
}

#[test]
fn a_drained_node_is_no_fault_unless_it_stops_and_the_quorum_needs_it() {
    let mut scenario = Scenario::new();
    let drain = Change::DrainNode {
        node: NODES[2],
        deadline: Duration::ZERO,
        quiet: DRAIN_QUIET,
        leaves: false,
        cut: true,
    };
    scenario.log.apply(drain).unwrap();
    scenario.check("healthy | healthy healthy drained | healthy healthy", &[]);
    let problem = format!("warning quorum_at_risk: {AT_RISK}");
    scenario.kill(NODES[2]).check("degraded | healthy healthy drained | healthy healthy", &[&problem]);
}

#[test]
fn a_quorum_that_includes_a_voter_which_the_leader_cannot_reach_is_critical() {
    let mut scenario = Scenario::new().kill(NODES[2]);
    scenario.observed.reports.get_mut(&NODES[1]).unwrap().is_unreachable = true;
    let health = scenario.evaluate(Some(&scenario.observed));
    assert_eq!(states_of(&health), "critical | healthy degraded down | healthy healthy");
    assert_eq!(
        health.problems[0].message,
        "only 1 of 3 voters can accept changes, so all changes are blocked"
    );
}

#[test]
fn a_node_with_a_stalled_worker_is_not_alive() {
    let mut scenario = Scenario::new();
    Arc::make_mut(&mut scenario.observed.reports.get_mut(&NODES[1]).unwrap().load).is_stalled = true;
    assert!(scenario.observed.live(NODES[1]).is_none());
    let health = scenario.evaluate(Some(&scenario.observed));
    assert_eq!(states_of(&health), "degraded | healthy degraded healthy | healthy healthy");
    assert!(health.problems[0].message.contains("stalled") && !health.problems[0].apps.is_empty());
}

#[test]
fn a_failing_target_is_one_problem_whose_severity_depends_on_what_is_left() {
    let nodes = "healthy healthy healthy";
    for (on, target, states, problems) in [
        (
            &NODES[..],
            SHARED,
            "critical | N | down degraded",
            &[
                "critical target_down: target 10.0.0.1:80 of apps a, b is down: refused; no healthy target is left",
            ][..],
        ),
        (
            &NODES[1..2],
            SHARED,
            "degraded | N | degraded degraded",
            &[
                "warning target_down: target 10.0.0.1:80 of apps a, b is down on node n2: refused; no healthy target is left",
            ],
        ),
        (
            &NODES,
            "10.0.0.2",
            "degraded | N | healthy degraded",
            &["warning target_down: target 10.0.0.2:80 of app b is down: refused"],
        ),
        (
            &NODES[1..2],
            "10.",
            "degraded | N | degraded degraded",
            &[
                "warning node_connectivity: node n2 fails to reach 3 targets that other nodes reach, such as 10.0.0.1:80: refused",
            ],
        ),
    ] {
        let scenario = Scenario::new().refuse(on, target);
        scenario.check(&states.replace('N', nodes), problems);
    }
}

#[test]
fn a_server_of_the_other_role_is_a_problem_only_if_its_pool_has_no_target() {
    let demote = |target: &str| {
        let replica = Some(crate::cluster::observed::TargetFailure::WrongRole("it is a replica".to_owned()));
        Scenario::new()
            .edit_targets(&NODES, target, |one| (one.available, one.failure) = (0, replica.clone()))
    };
    demote("10.0.0.2").check("healthy | healthy healthy healthy | healthy healthy", &[]);
    demote(SHARED).check(
        "critical | healthy healthy healthy | down degraded",
        &["critical target_down: target 10.0.0.1:80 of apps a, b is down: it is a replica; no healthy target is left"],
    );
}

#[test]
fn unchecked_targets_are_pending_and_ejected_ones_are_down() {
    let edited = |edit: fn(&mut TargetReport)| Scenario::new().edit_targets(&NODES, SHARED, edit);
    edited(|target| target.available = 0).check("healthy | healthy healthy healthy | pending pending", &[]);
    edited(|target| target.ejected = 1).check(
        "critical | healthy healthy healthy | down degraded",
        &["critical target_down: target 10.0.0.1:80 of apps a, b is down: ejected after consecutive failures; no healthy target is left"],
    );
}

#[test]
fn a_new_app_counts_the_nodes_that_prepare_it_and_names_a_missing_certificate() {
    let mut scenario = Scenario::new().kill(NODES[2]);
    scenario.apply("c", r#""https:443""#, r#","hosts":["c.example"],"tls":{"internal":true}"#, &NODES);
    let health = scenario.evaluate(Some(&scenario.observed));
    let app = &health.apps[2];
    assert_eq!((&*app.state, &*app.reason), ("pending", "it is waiting for a certificate for c.example"));
    assert_eq!((app.nodes_serving, app.nodes_unknown, app.nodes_desired), (0, 1, 3));
}

#[test]
fn an_unavailable_discovery_source_is_one_problem_and_its_apps_stay_healthy() {
    let fail = |target: &mut TargetReport| {
        target.target.insert_str(0, "consul:");
        (target.resolution, target.failure) = (Resolution::Failed, failure("timeout"));
    };
    Scenario::new().edit_targets(&NODES, "", fail).check(
        "degraded | healthy healthy healthy | healthy healthy",
        &["warning discovery_error: failed to discover targets in consul: timeout; the last known endpoints stay in use"],
    );
}

#[test]
fn a_failed_lookup_that_blocks_rollouts_is_one_problem_from_the_start() {
    let mut scenario = Scenario::new();
    let serving = scenario.node(NODES[0]).generations.values().next().unwrap().targets[0].clone();
    for (name, listen) in [("c", "82"), ("d", "83")] {
        scenario.apply(name, listen, "", &NODES);
        let key = (app(name), scenario.log.fleet.apps[&app(name)].wanted);
        let target = TargetReport {
            target: format!("k8s:shop/{name}"),
            resolution: Resolution::Failed,
            endpoints: 0,
            available: 0,
            failure: failure("403 Forbidden"),
            ..serving.clone()
        };
        let preparing = report(&scenario.log.fleet, &key, Readiness::Preparing);
        let reason = WaitReason::Preparing { detail: target.detail().to_owned() };
        scenario.waiting.push(WaitStatus::new(app(name), key.1, NODES[0], reason));
        let preparing = GenerationReport { targets: vec![target], ..preparing };
        scenario.node(NODES[0]).generations.insert(key, Arc::new(preparing));
    }
    for _ in 0..2 {
        let health = scenario.check(
            "degraded | healthy healthy healthy | healthy healthy pending pending",
            &["warning discovery_error: failed to discover targets in k8s: 403 Forbidden; this blocks the rollout of apps c, d"],
        );
        assert_eq!(health.problems[0].apps, ["c", "d"]);
        scenario.log.advance_time(app_problems::STUCK_AFTER);
    }
}

#[test]
fn targets_of_one_service_that_fail_for_the_same_reason_are_one_problem() {
    for (names, service) in [
        (["k8s:shop/web", "k8s:shop/web:http"], "k8s:shop/web"),
        (["consul:web?tag=a", "consul:web?tag=b"], "consul:web"),
    ] {
        let scenario = Scenario::new()
            .refuse(&NODES, "10.0.0.2")
            .refuse(&NODES, "10.0.0.3")
            .edit_targets(&NODES, "10.0.0.2", |target| target.target = names[0].into())
            .edit_targets(&NODES, "10.0.0.3", |target| target.target = names[1].into());
        let problem = format!(
            "critical target_down: target {service} of app b is down: refused; no healthy target is left in pool api"
        );
        scenario.check("critical | healthy healthy healthy | healthy degraded", &[&problem]);
    }
}

#[test]
fn terminating_endpoints_are_a_problem_only_if_a_target_has_no_others() {
    let terminate = |count| {
        Scenario::new().edit_targets(&NODES, SHARED, |target| {
            (target.endpoints, target.available, target.terminating) = (2, 2, count);
            target.failure = failure("terminating").filter(|_| count == 2);
        })
    };
    terminate(1).check("healthy | healthy healthy healthy | healthy healthy", &[]);
    terminate(2).check(
        "degraded | healthy healthy healthy | degraded degraded",
        &["warning target_down: target 10.0.0.1:80 of apps a, b is partly down: terminating"],
    );
}

#[test]
fn apps_that_fail_for_the_same_reason_share_one_problem() {
    let reject = |generation: &mut GenerationReport| {
        (generation.readiness, generation.obstacle) = (Readiness::Rejected, obstacle("port 443 is in use"));
    };
    Scenario::new().edit_reports(&NODES[1..], reject).check(
        "degraded | healthy healthy healthy | degraded degraded",
        &["warning app_degraded: apps a, b on nodes n2, n3: port 443 is in use"],
    );
    Scenario::new().edit_reports(&NODES, reject).check(
        "critical | healthy healthy healthy | down down",
        &["critical app_down: apps a, b: down: port 443 is in use"],
    );
}

#[test]
fn hidden_apps_are_not_named_and_targets_may_be_down_during_maintenance() {
    let scenario = Scenario { hidden: "b", in_maintenance: "a", ..Scenario::new().refuse(&NODES, "10.") };
    scenario.check(
        "healthy | healthy healthy healthy | maintenance",
        &["info app_maintenance: app a: maintenance turned on by ann"],
    );
    let scenario = scenario.kill(NODES[2]);
    assert_eq!(scenario.evaluate(Some(&scenario.observed)).problems[0].apps, ["a"]);
}

#[test]
fn a_rollout_is_a_problem_once_it_is_stuck_or_has_failed() {
    let states = |fleet| format!("{fleet} | healthy healthy healthy | healthy healthy");
    let mut scenario = Scenario::new();
    scenario.apply("a", "90", "", &NODES);
    let generation = scenario.log.fleet.apps[&app("a")].wanted;
    let waiting = |reason| vec![WaitStatus::new(app("a"), generation, NODES[1], reason)];
    scenario.waiting = waiting(WaitReason::Preparing { detail: "resolving db".into() });
    scenario.check(&states("healthy"), &[]);
    scenario.log.advance_time(app_problems::STUCK_AFTER);
    let stuck = "warning rollout_stuck: app a: the rollout is stuck: node n2 is not ready: resolving db";
    scenario.check(&states("degraded"), &[stuck]);
    scenario.waiting = waiting(WaitReason::Baking { left: TIMEOUT, required: TIMEOUT, percent: 1 });
    scenario.check(&states("healthy"), &[]);

    let steer = |steer| Change::Steer { app: app("a"), if_version: None, steer };
    scenario.log.apply(steer(RolloutAction::Pause)).unwrap();
    scenario.check(&states("healthy"), &["info rollout_paused: app a: the rollout was paused by a user"]);
    scenario.log.apply(steer(RolloutAction::Resume)).unwrap();
    scenario.coordinate(Transition::RollBack {
        app: app("a"),
        generation,
        reason: "version 2 is slow".to_owned(),
    });
    let failed =
        "warning rollout_failed: app a: the rollout failed and is being rolled back: version 2 is slow";
    scenario.check(&states("degraded"), &[failed]);
}

#[test]
fn a_certificate_is_one_problem_that_grows_more_severe_as_it_expires() {
    const DAY: u64 = 24 * 60 * 60 * 1000;
    for (days_left, error, apps, expected) in [
        (Some(30), "", 1, ""),
        (Some(30), "refused", 1, "warning certificate_error: failed to renew certificate c: refused"),
        (Some(9), "", 1, "warning certificate_expiring: certificate c expires in 9 days"),
        (
            Some(2),
            "refused",
            1,
            "critical certificate_error: certificate c expires in 2 days, and its renewal failed: refused",
        ),
        (Some(-1), "", 1, "critical certificate_expired: certificate c has expired"),
        (Some(-1), "", 0, "info certificate_expired: certificate c has expired"),
        (None, "", 1, ""),
        (None, "refused", 1, "warning certificate_error: failed to get a certificate for c: refused"),
    ] {
        let certificate = v1::Certificate {
            name: "c".into(),
            not_after_ms: days_left.map_or(0, |days| 100_u64.saturating_add_signed(days) * DAY),
            problem: error.into(),
            apps: vec!["a".into(); apps],
            ..v1::Certificate::default()
        };
        let listed = v1::ListCertificatesReply { certificates: vec![certificate], hosts: Vec::new() };
        let problems = certificate_problems(&listed, Timestamp(100 * DAY));
        let found = problems.iter().map(|one| format!("{} {}: {}", one.severity, one.kind, one.message));
        assert_eq!(found.collect::<String>(), expected);
    }
}

#[test]
fn an_expired_certificate_degrades_the_apps_that_serve_it() {
    let mut scenario = Scenario::new();
    scenario.log.now = Timestamp(scenario.log.now.0 + 10);
    let certificate =
        v1::Certificate { name: "c".into(), not_after_ms: 1, apps: vec!["a".into()], ..Default::default() };
    scenario.certificates.certificates.push(certificate);
    let health = scenario.check(
        "critical | healthy healthy healthy | degraded healthy",
        &["critical certificate_expired: certificate c has expired"],
    );
    assert_eq!(health.apps[0].reason, "certificate c has expired");
}

#[test]
fn the_problem_of_a_target_names_the_pool_that_has_no_other() {
    let health = Scenario::new().refuse(&NODES, "10.0.0.2").refuse(&NODES, "10.0.0.3");
    let health = health.evaluate(Some(&health.observed));
    assert_eq!(
        health.problems[0].message,
        "target 10.0.0.2:80 of app b is down: refused; no healthy target is left in pool api"
    );
}

#[test]
fn the_problem_of_a_target_starts_when_the_first_node_observed_the_failure() {
    // The first node reports no time.
    let scenario = Scenario::new()
        .refuse(&NODES, SHARED)
        .edit_targets(&NODES[1..2], SHARED, |target| target.failing_since_ms = 9)
        .edit_targets(&NODES[2..], SHARED, |target| target.failing_since_ms = 7);
    assert_eq!(scenario.evaluate(Some(&scenario.observed)).problems[0].since_ms, 7);
}

#[test]
fn a_pool_whose_addresses_all_lack_a_weight_is_a_problem() {
    use flotilla_raft_store::TargetOverride::{Drain, Weigh};
    for (target, order) in
        ["web:80", "10.9.0.1:80"].into_iter().flat_map(|one| [(one, Drain), (one, Weigh(Some(0)))])
    {
        let mut scenario = Scenario::new();
        scenario.serve(
            "c",
            r#""http:82""#,
            &API_POOL.replace(r#""10.0.0.2:80","10.0.0.3:80""#, r#""web:80""#),
            &NODES,
        );
        scenario = scenario.edit_targets(&NODES, "web", |it| it.addresses = vec!["10.9.0.1:80".to_owned()]);
        scenario.log.apply(Change::SetTarget { app: app("c"), target: target.to_owned(), order }).unwrap();
        let problems = scenario.evaluate(Some(&scenario.observed)).problems;
        assert!(
            problems.iter().any(|one| one.message.contains("no healthy target in pool api")),
            "{target} {order:?}: {problems:?}"
        );
    }
}

#[test]
fn each_node_shows_the_ports_on_which_it_is_not_simply_serving() {
    let ports = |down: &[NodeId]| {
        let mut scenario = Scenario::new().edit_reports(down, |report| report.can_respond = false);
        for node in down {
            scenario.node(*node).rotation.impaired.down.insert(app("a"));
        }
        let nodes = scenario.evaluate(Some(&scenario.observed)).nodes;
        assert_eq!(nodes[2].state == "degraded", nodes[2].ports.iter().any(|one| !one.ready));
        Vec::from_iter(
            nodes[2].ports.iter().map(|one| format!("{:?} {} {}", one.ports, one.ready, one.reason)),
        )
    };
    assert!(ports(&[]).is_empty());
    assert_eq!(ports(&NODES[2..]), [r#"["80"] false no usable target"#]);
    assert_eq!(ports(&NODES), [r#"["80"] true no usable target on any node"#]);
}

#[test]
fn a_move_that_waits_for_a_minute_is_a_problem() {
    let mut scenario = Scenario::new();
    let generation = scenario.log.fleet.apps[&app("a")].wanted;
    scenario.waiting = vec![WaitStatus::new(app("a"), generation, NODES[2], WaitReason::AwaitingReplacement)];
    let kinds = |scenario: &Scenario| {
        Vec::from_iter(scenario.evaluate(Some(&scenario.observed)).problems.into_iter().map(|one| one.kind))
    };
    assert!(kinds(&scenario).is_empty());
    scenario.log.advance_time(app_problems::STUCK_AFTER);
    assert_eq!(kinds(&scenario), ["move_stuck"]);
}
