//! Scenario tests for the effect of each command on a fleet.

use std::{sync::Arc, time::Duration};

use flotilla_raft_store::*;
use flotilla_spec::{AppName, Autoscale, Replicas};

use super::arbitrary::{history_of, name, spec};

mod port_trust;

/// A test fixture: the cluster state, and the log index of the last command applied to it.
struct Scenario {
    fleet: Fleet,
    index: u64,
}

/// Builds a cluster member for tests that runs the current Flotilla version.
fn member(name: &str) -> Member {
    Member { binary_version: env!("CARGO_PKG_VERSION").to_owned(), ..super::arbitrary::member(name) }
}

const APP: usize = 1;
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

impl Scenario {
    /// Applies a change to the test's cluster state at `time` on the cluster's clock, and panics if it is rejected.
    fn apply_at(&mut self, time: u64, change: Change) {
        self.index += 1;
        let command = Command { request: None, time: Timestamp(time), change };
        self.fleet.apply(self.index, &command).unwrap();
        assert_eq!(self.fleet.check(), Ok(()));
    }

    /// Creates a test cluster of three nodes, of which the first is the leader in term 1.
    fn new() -> Self {
        Self::with_version(env!("CARGO_PKG_VERSION"))
    }

    fn with_version(version: &str) -> Self {
        let member = |name| Member { binary_version: version.to_owned(), ..member(name) };
        let mut scenario = Self { fleet: Fleet::default(), index: 0 };
        let id = ClusterId("c1".to_owned());
        scenario.apply(Change::InitCluster { id, name: "fra".to_owned(), member: member("n1") });
        scenario.apply(Change::AddMember { member: member("n2") });
        scenario.apply(Change::AddMember { member: member("n3") });
        scenario.apply(Change::TakeControl { term: 1, node: N1, day_offset: WallClockOffset::default() });
        scenario
    }

    fn apply_request(&mut self, request: Option<RequestId>, change: Change) -> ApplyResult {
        self.index += 1;
        let result = self.fleet.apply(self.index, &Command { request, time: Timestamp(self.index), change });
        assert_eq!(self.fleet.check(), Ok(()));
        result
    }

    fn try_apply(&mut self, change: Change) -> ApplyResult {
        self.apply_request(None, change)
    }

    #[track_caller]
    fn apply(&mut self, change: Change) -> Reply {
        self.try_apply(change.clone()).unwrap_or_else(|rejection| panic!("{change:?}: {rejection}"))
    }

    #[track_caller]
    fn assert_rejects(&mut self, change: Change, reason: &str) {
        let (index, time) = (self.index + 1, Timestamp(self.index + 1));
        let before = Fleet { index, time, ..self.fleet.clone() };
        assert_eq!(self.try_apply(change).expect_err(reason).to_string(), reason);
        assert!(self.fleet == before, "a rejected command changed the fleet");
    }

    /// Applies an app spec to the test cluster, and returns the resulting config generation.
    #[track_caller]
    fn apply_app(&mut self, app: usize, ports: &[u16], placed: &[NodeId]) -> GenerationId {
        let Reply::Apps { apps } = self.apply(app_change(app, ports, placed)) else {
            panic!("expected Reply::Apps")
        };
        apps[0].generation
    }

    #[track_caller]
    fn coordinate(&mut self, transition: Transition) {
        self.apply(Change::Coordinate { term: 1, transition });
    }

    #[track_caller]
    fn set_step(&mut self, generation: GenerationId, nodes: &[NodeId], step: &Step) {
        let steps = nodes.iter().map(|node| (*node, step.clone())).collect();
        self.coordinate(advance(generation, steps));
    }

    #[track_caller]
    fn shift(&mut self, generation: GenerationId, node: NodeId) {
        self.set_step(generation, &[node], &Step::Ready);
        self.set_step(generation, &[node], &Step::Shifting { since: Timestamp(0), percent: 100 });
    }

    /// Completes a rollout on `nodes` of the test cluster, and returns the config generation that was rolled out.
    #[track_caller]
    fn roll_out(&mut self, ports: &[u16], nodes: &[NodeId]) -> GenerationId {
        let generation = self.apply_app(APP, ports, nodes);
        self.set_step(generation, nodes, &Step::Done);
        self.coordinate(Transition::Complete { app: name(APP), generation });
        generation
    }

    fn complete_on_first_node(&mut self, app: usize) {
        let (generation, steps) = (self.fleet.apps[&name(app)].wanted, vec![(N1, Step::Done)]);
        self.coordinate(Transition::Advance { app: name(app), generation, steps, why: String::new() });
        self.coordinate(Transition::Complete { app: name(app), generation });
    }

    fn assignments(&self, node: NodeId) -> String {
        let of_node = self.fleet.assignments_of(node, &name(APP));
        let assignment = of_node.map(|(generation, assignment)| {
            format!("{generation} {:?} {:?}", assignment.desired, assignment.ports).to_lowercase()
        });
        assignment.collect::<Vec<_>>().join(", ")
    }

    fn traffic(&self, node: NodeId) -> Option<GenerationId> {
        self.fleet.newest_serving_generation(node, &name(APP))
    }

    fn state(&self, generation: GenerationId) -> (RolloutState, GenerationState) {
        let key = (name(APP), generation);
        (self.fleet.rollouts[&key].state, self.fleet.generations[&key].state)
    }
}

fn app_change(app: usize, ports: &[u16], placed: &[NodeId]) -> Change {
    let app = ApplyApp { spec: spec(&name(app), ports), if_version: None, placed: placed.to_vec() };
    Change::ApplyApps { apps: vec![app] }
}

fn app_change_if_version(expected: u64) -> Change {
    let app = ApplyApp { spec: spec(&name(APP), &[81]), if_version: Some(expected), placed: vec![N1] };
    Change::ApplyApps { apps: vec![app] }
}

fn set_availability(node: NodeId, availability: Availability) -> Change {
    Change::SetAvailability { node, availability }
}

#[test]
fn commands_are_rejected_before_the_cluster_is_initialised() {
    let mut scenario = Scenario { fleet: Fleet::default(), index: 0 };
    scenario
        .assert_rejects(Change::AddMember { member: member("n1") }, "the cluster has not been initialised");
    let scenario = &mut Scenario::new();
    let again =
        Change::InitCluster { id: ClusterId("c2".to_owned()), name: String::new(), member: member("x") };
    scenario.assert_rejects(again, "the cluster is already initialised (id c1)");
}

#[test]
fn node_ids_are_log_indexes_and_names_are_unique_until_a_node_has_left() {
    let mut scenario = Scenario::new();
    assert_eq!(scenario.fleet.members.keys().copied().collect::<Vec<_>>(), [N1, N2, N3]);
    scenario.assert_rejects(
        Change::AddMember { member: member("n2") },
        "a node named `n2` is already a member (id 2)",
    );
    scenario.apply(set_availability(N2, Availability::Left));
    let reply = scenario.apply(Change::AddMember { member: member("n2") });
    assert_eq!(reply, Reply::Member { node: NodeId(7) });
    scenario.assert_rejects(set_availability(N2, Availability::Active), "there is no node 2");
}

#[test]
fn a_node_that_returns_with_another_address_is_still_cordoned() {
    let mut scenario = Scenario::new();
    scenario.apply(set_availability(N2, Availability::Cordoned));
    let moved = Member { cluster_address: "elsewhere:7400".to_owned(), ..member("n2") };
    scenario.apply(Change::UpdateMember { node: N2, member: moved });
    assert_eq!(scenario.fleet.members[&N2].availability, Availability::Cordoned);
    assert_eq!(scenario.fleet.members[&N2].cluster_address, "elsewhere:7400");
}

#[test]
fn a_shift_leaves_the_old_generation_warm_until_the_rollout_completes() {
    let mut scenario = Scenario::new();
    let old = scenario.roll_out(&[80], &[N1, N2]);
    let new = scenario.apply_app(APP, &[80, 81], &[N1, N2]);
    assert_eq!(scenario.assignments(N1), "5 serve [80], 8 prepare [80, 81]");
    scenario.shift(new, N1);
    assert_eq!(scenario.assignments(N1), "5 serve [80], 8 serve [80, 81]");
    assert_eq!((scenario.traffic(N1), scenario.traffic(N2)), (Some(new), Some(old)));
    scenario.set_step(new, &[N1], &Step::Done);
    scenario.shift(new, N2);
    scenario.set_step(new, &[N2], &Step::Done);
    scenario.coordinate(Transition::Complete { app: name(APP), generation: new });
    assert_eq!(scenario.assignments(N2), "5 drain [80], 8 serve [80, 81]");
    assert_eq!(scenario.state(old), (RolloutState::Completed, GenerationState::Draining));
    assert_eq!(scenario.state(new), (RolloutState::Completed, GenerationState::Serving));
}

#[test]
fn the_newest_generation_gets_its_share_of_traffic_and_the_oldest_the_rest() {
    let mut scenario = Scenario::new();
    let old = scenario.roll_out(&[80], &[N1]);
    let share = |scenario: &Scenario| scenario.fleet.traffic(N1, &name(APP));
    let all = |newest| Some(Traffic { newest, percent: 100, rest: None });
    let split = |newest, percent, rest| Some(Traffic { newest, percent, rest: Some(rest) });
    assert_eq!(share(&scenario), all(old));
    let new = scenario.apply_app(APP, &[81], &[N1]);
    let shifting = |percent| Step::Shifting { since: Timestamp(0), percent };
    scenario.set_step(new, &[N1], &Step::Ready);
    scenario.set_step(new, &[N1], &shifting(10));
    assert_eq!(share(&scenario), split(new, 10, old));
    scenario.set_step(new, &[N1], &Step::Monitoring { since: Timestamp(0), percent: 10 });
    let less = vec![(N1, shifting(5))];
    scenario.assert_rejects(
        Change::Coordinate { term: 1, transition: advance(new, less) },
        "stale: the node has already reached that step",
    );
    scenario.set_step(new, &[N1], &shifting(50));
    assert_eq!(share(&scenario), split(new, 50, old));
    // A newer generation takes traffic from both, and the superseded one gets no more.
    let newer = scenario.apply_app(APP, &[82], &[N1]);
    assert_eq!(share(&scenario), split(new, 50, old));
    scenario.set_step(newer, &[N1], &Step::Ready);
    scenario.set_step(newer, &[N1], &shifting(1));
    assert_eq!(share(&scenario), split(newer, 1, old));
    scenario.coordinate(Transition::RollBack { app: name(APP), generation: newer, reason: "bad".into() });
    assert_eq!(share(&scenario), all(old));
}

#[test]
fn a_user_can_pause_resume_promote_and_abort_a_rollout() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[80], &[N1, N2]);
    let steer = |steer| Change::Steer { app: name(APP), if_version: None, steer };
    scenario.assert_rejects(
        steer(RolloutAction::Pause),
        "failed to change the rollout of app `app-1`: its last rollout has completed",
    );
    let new = scenario.apply_app(APP, &[81], &[N1, N2]);
    scenario.shift(new, N1);
    scenario.set_step(new, &[N2], &Step::Failed { reason: "no".to_owned() });
    scenario.apply(steer(RolloutAction::Pause));
    scenario.apply(steer(RolloutAction::Pause));
    assert_eq!(scenario.state(new).0, RolloutState::Paused);
    let ready = advance(new, vec![(N1, Step::Done)]);
    let by_leader = Change::Coordinate { term: 1, transition: ready };
    scenario.assert_rejects(by_leader, "stale: the state of the rollout has changed");
    assert_eq!(scenario.traffic(N1), Some(new), "shifted traffic stays on the new generation");
    let same = app_change(APP, &[81], &[N1, N2]);
    let Reply::Apps { apps } = scenario.apply(same) else { panic!("expected Reply::Apps") };
    assert_eq!(apps[0].outcome, Outcome::Unchanged, "a paused rollout is resumed, not applied again");
    scenario.apply(steer(RolloutAction::Resume));
    let steps = &scenario.fleet.rollouts[&(name(APP), new)].steps;
    assert!(matches!(steps[&N2], Step::Preparing { .. }), "the failed step is retried: {steps:?}");
    scenario.assert_rejects(
        steer(RolloutAction::Promote { full: false }),
        "failed to change the rollout of app `app-1`: it is promoted automatically; a full promotion skips bakes and gates",
    );
    scenario.apply(steer(RolloutAction::Promote { full: true }));
    assert_eq!(scenario.fleet.rollouts[&(name(APP), new)].promotion, Promotion::Full);
    scenario.apply(steer(RolloutAction::Abort));
    scenario.apply(steer(RolloutAction::Abort));
    assert_eq!(scenario.state(new), (RolloutState::RollingBack, GenerationState::Failed));
    scenario.assert_rejects(
        steer(RolloutAction::Pause),
        "failed to change the rollout of app `app-1`: it is already rolling back",
    );
    scenario.coordinate(Transition::Pause { app: name(APP), generation: new, reason: "stuck".to_owned() });
    scenario.apply(steer(RolloutAction::Resume));
    assert_eq!(scenario.state(new).0, RolloutState::RollingBack, "a paused rollback resumes as a rollback");
}

#[test]
fn a_node_that_was_down_is_assigned_to_serve_when_the_rollout_completes() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[80], &[N1, N2]);
    let new = scenario.apply_app(APP, &[81], &[N1, N2]);
    scenario.set_step(new, &[N1], &Step::Done);
    scenario.coordinate(Transition::Complete { app: name(APP), generation: new });
    assert_eq!(scenario.assignments(N2), "5 drain [80], 8 serve [81]");
}

#[test]
fn a_rollback_is_one_commit() {
    let mut scenario = Scenario::new();
    let old = scenario.roll_out(&[80], &[N1, N2]);
    let new = scenario.apply_app(APP, &[80], &[N1, N2, N3]);
    assert_eq!(new, old, "applying the same spec is a no-op");
    let new = scenario.apply_app(APP, &[80, 81], &[N1, N2, N3]);
    scenario.shift(new, N1);
    scenario.coordinate(Transition::RollBack { app: name(APP), generation: new, reason: "no".to_owned() });
    assert_eq!(
        (scenario.traffic(N1), scenario.traffic(N2), scenario.traffic(N3)),
        (Some(old), Some(old), None)
    );
    assert_eq!(scenario.assignments(N1), "5 serve [80], 9 drain [80, 81]");
    assert_eq!(scenario.assignments(N3), "9 remove [80, 81]");
    assert_eq!(scenario.state(new), (RolloutState::RollingBack, GenerationState::Failed));
    scenario.coordinate(Transition::RolledBack { app: name(APP), generation: new, missing: String::new() });
    let outcomes: Vec<_> =
        scenario.fleet.apps[&name(APP)].history.iter().map(|entry| entry.outcome).collect();
    assert_eq!(outcomes, [Some(RolloutState::Completed), Some(RolloutState::RolledBack)]);
}

#[test]
fn a_first_generation_that_fails_is_removed() {
    let mut scenario = Scenario::new();
    let first = scenario.apply_app(APP, &[80], &[N1, N2]);
    scenario.shift(first, N1);
    scenario.coordinate(Transition::RollBack { app: name(APP), generation: first, reason: "no".to_owned() });
    assert_eq!(
        (scenario.assignments(N1), scenario.assignments(N2)),
        ("5 drain [80]".into(), "5 remove [80]".into())
    );
    assert_eq!(scenario.state(first), (RolloutState::Failed, GenerationState::Failed));
}

#[test]
fn without_auto_rollback_a_rollout_pauses_in_place() {
    let mut scenario = Scenario::new();
    let old = scenario.roll_out(&[80], &[N1, N2]);
    let new = scenario.apply_app(APP, &[81], &[N1, N2]);
    scenario.shift(new, N1);
    scenario.coordinate(Transition::Pause { app: name(APP), generation: new, reason: "no".to_owned() });
    assert_eq!((scenario.traffic(N1), scenario.traffic(N2)), (Some(new), Some(old)));
    assert_eq!(
        scenario.apply_app(APP, &[81], &[N1, N2]),
        new,
        "a paused rollout is resumed, not applied again"
    );
    let next = scenario.apply_app(APP, &[82], &[N1, N2]);
    assert_eq!(scenario.fleet.rollouts[&(name(APP), next)].from, Some(old));
}

#[test]
fn a_candidate_with_traffic_is_superseded_only_when_the_next_version_shifts() {
    let mut scenario = Scenario::new();
    let old = scenario.roll_out(&[80], &[N1, N2]);
    let second = scenario.apply_app(APP, &[81], &[N1, N2]);
    scenario.shift(second, N1);
    let third = scenario.apply_app(APP, &[82], &[N1, N2]);
    assert_eq!(scenario.assignments(N1), "5 serve [80], 8 serve [81], 11 prepare [82]");
    assert_eq!(scenario.assignments(N2), "5 serve [80], 8 prepare [81], 11 prepare [82]");
    assert_eq!(scenario.state(second).0, RolloutState::Progressing);
    assert_eq!(scenario.fleet.rollouts[&(name(APP), third)].from, Some(old));
    // The third generation rolls back to the last completed one, not to the superseded one.
    scenario.shift(third, N2);
    assert_eq!(scenario.state(second).0, RolloutState::Superseded);
    scenario.coordinate(Transition::RollBack { app: name(APP), generation: third, reason: "no".to_owned() });
    assert_eq!((scenario.traffic(N1), scenario.traffic(N2)), (Some(old), Some(old)));
}

#[test]
fn an_app_keeps_a_port_until_its_last_generation_has_left_the_node() {
    let mut scenario = Scenario::new();
    let old = scenario.roll_out(&[80], &[N1]);
    scenario.assert_rejects(app_change(2, &[80], &[N1]), "port 80 is taken on node n1 by app `app-1`");
    let new = scenario.roll_out(&[81], &[N1]);
    let assign = |generation, desired| Transition::Assign { node: N1, app: name(APP), generation, desired };
    let forget = |generation| Transition::Forget { node: N1, app: name(APP), generation };
    let owners = |scenario: &Scenario, port| {
        scenario.fleet.ports[&(N1, PortId::tcp(port))].apps.iter().cloned().collect::<Vec<_>>()
    };
    let early = Change::Coordinate { term: 1, transition: forget(old) };
    scenario.assert_rejects(early, "stale: the generation is still assigned to the node");
    scenario.coordinate(assign(old, Desired::Remove));
    assert_eq!(owners(&scenario, 80), [name(APP)]);
    // Meanwhile another app may take a port that the desired generation no longer uses.
    scenario.apply_app(2, &[80], &[N1]);
    assert_eq!(owners(&scenario, 80), [name(APP), name(2)]);
    scenario.coordinate(forget(old));
    assert_eq!(scenario.state(old).1, GenerationState::Retired);
    assert_eq!(owners(&scenario, 80), [name(2)]);
    assert_eq!(scenario.assignments(N1), format!("{new} serve [81]"));
    // A deleted app has no next generation, so its ports stay taken until it is removed from the node.
    scenario.apply(Change::DeleteApp { app: name(APP), if_version: None });
    let taken = "port 81 is taken on node n1 by app `app-1`";
    scenario.assert_rejects(app_change(3, &[81], &[N1]), taken);
    scenario.coordinate(assign(new, Desired::Remove));
    scenario.assert_rejects(app_change(3, &[81], &[N1]), taken);
    scenario.coordinate(forget(new));
    scenario.apply_app(3, &[81], &[N1]);
}

#[test]
fn nodes_and_generations_share_one_record_of_a_port_until_its_owners_differ() {
    let mut scenario = Scenario::new();
    let owners = |scenario: &Scenario, node| Arc::clone(&scenario.fleet.ports[&(node, PortId::tcp(80))]);
    let old = scenario.roll_out(&[80], &[N1, N2]);
    let first = owners(&scenario, N1);
    scenario.roll_out(&[80, 81], &[N1, N2]);
    let (node, app) = (N1, name(APP));
    scenario.coordinate(Transition::Assign {
        node,
        app: app.clone(),
        generation: old,
        desired: Desired::Remove,
    });
    scenario.coordinate(Transition::Forget { node, app, generation: old });
    assert!([N1, N2].iter().all(|node| Arc::ptr_eq(&owners(&scenario, *node), &first)));
    let loaded = codec::decode_fleet(&codec::encode_fleet(&scenario.fleet)).unwrap().ports;
    assert!(Arc::ptr_eq(&loaded[&(N1, PortId::tcp(80))], &loaded[&(N2, PortId::tcp(80))]));

    scenario.apply(Change::ApplyApps { apps: vec![app_for_hosts(2, &["a.test"], &[N3])] });
    assert_eq!(owners(&scenario, N3).apps, [name(2)].into());
    assert_eq!(first.apps, [name(APP)].into());
}

/// Builds an HTTP app that serves the given hosts on port 80.
fn app_for_hosts(app: usize, hosts: &[&str], placed: &[NodeId]) -> ApplyApp {
    let mut spec = spec(&name(app), &[80]);
    spec.listen[0].protocol = flotilla_spec::Protocol::Http;
    spec.listen[0].hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
    ApplyApp { spec, if_version: None, placed: placed.to_vec() }
}

#[test]
fn apps_share_a_port_if_their_hosts_differ() {
    let mut scenario = Scenario::new();
    let change = |apps: &[ApplyApp]| Change::ApplyApps { apps: apps.to_vec() };
    let one = |app, hosts: &[&str]| change(&[app_for_hosts(app, hosts, &[N1, N2])]);
    scenario.apply(one(1, &["a.test", "*.a.test"]));
    let error = "port 80 on node n1: app `app-2` cannot share it with app `app-1`: ";
    scenario.assert_rejects(
        one(2, &["b.test", "A.test."]),
        &format!("{error}that app already has the host `a.test`: remove it from that app first, or in the same apply"),
    );
    scenario.assert_rejects(
        app_change(2, &[80], &[N1]),
        &format!("{error}one uses HTTP and the other TCP; give them the same settings, or use another port"),
    );
    // Apps of the same change are also checked against each other.
    let both = [app_for_hosts(2, &["b.test"], &[N1]), app_for_hosts(3, &["c.test", "b.test"], &[N1])];
    scenario.assert_rejects(
        change(&both),
        "port 80 on node n1: app `app-3` cannot share it with app `app-2`: that app already has the host `b.test`: remove it from that app first, or in the same apply",
    );
    scenario.apply(change(&[app_for_hosts(2, &["b.test"], &[N1]), app_for_hosts(3, &[], &[N1])]));
    scenario.assert_rejects(one(4, &[]), "port 80 is taken on node n1 by app `app-3`");
    // An app does not conflict with its own next generation, and other apps may take the hosts that it drops.
    scenario.assert_rejects(one(4, &["*.a.test"]), "port 80 on node n1: app `app-4` cannot share it with app `app-1`: that app already has the host `*.a.test`: remove it from that app first, or in the same apply");
    scenario.apply(one(1, &["a.test"]));
    scenario.apply(one(4, &["*.a.test"]));
    let owners: Vec<String> =
        scenario.fleet.ports[&(N1, PortId::tcp(80))].apps.iter().map(ToString::to_string).collect();
    assert_eq!(owners, ["app-1", "app-2", "app-3", "app-4"]);
    // One app is deleted, and the others keep the port.
    scenario.apply(Change::DeleteApp { app: name(2), if_version: None });
    let generation = scenario.fleet.assignments_of(N1, &name(2)).next().unwrap().0;
    scenario.coordinate(Transition::Forget { node: N1, app: name(2), generation });
    assert_eq!(scenario.fleet.ports[&(N1, PortId::tcp(80))].hosts.get("b.test"), None);
    scenario.apply(one(5, &["b.test"]));
}

#[test]
fn http3_conflicts_with_the_same_udp_port_of_another_app() {
    let mut scenario = Scenario::new();
    let [udp, https, http3] =
        ["\"udp:443\"", "\"https:443\"", "{\"port\":443,\"protocol\":\"http\",\"tls\":{\"http3\":true}}"];
    let app = |app, listen: &str, placed: &[NodeId]| {
        let spec = format!("{{\"name\":\"{}\",\"listen\":[{listen}],\"targets\":[\"a:1\"]}}", name(app));
        let spec = flotilla_spec::AppSpec::from_json(spec.as_bytes()).unwrap();
        ApplyApp { spec, if_version: None, placed: placed.to_vec() }
    };
    let change = |apps: &[ApplyApp]| Change::ApplyApps { apps: apps.to_vec() };
    let error = |one, other, node| {
        format!(
            "port 443 on node {node}: app `app-{one}` cannot share it with app `app-{other}`: \
             HTTP/3 uses the UDP port of the same number: use another port, or remove `http3`"
        )
    };
    scenario.apply(change(&[app(1, udp, &[N1]), app(2, http3, &[N2]), app(3, https, &[N1])]));
    scenario.assert_rejects(change(&[app(4, udp, &[N2])]), &error(4, 2, "n2"));
    scenario.assert_rejects(change(&[app(3, http3, &[N1])]), &error(3, 1, "n1"));
    // The same applies to apps of one change, in either order.
    scenario.assert_rejects(change(&[app(4, udp, &[N3]), app(5, http3, &[N3])]), &error(5, 4, "n3"));
    scenario.assert_rejects(change(&[app(5, http3, &[N3]), app(4, udp, &[N3])]), &error(4, 5, "n3"));
    // A port that the cluster allocates must be free for both TCP and UDP.
    let zero = |listen: &str| listen.replace("443", "0");
    scenario.apply(change(&[app(6, &format!("{},{}", zero(udp), zero(http3)), &[N3])]));
    scenario.apply(change(&[app(7, &zero(http3), &[N3])]));
    let ports = |app| scenario.fleet.assignments_of(N3, &name(app)).next().unwrap().1.ports.clone();
    assert_eq!((ports(6), ports(7)), (vec![20_000, 20_002], vec![20_003]), "20001 is reserved");
}

#[test]
fn a_host_moves_between_two_apps_of_one_change() {
    let mut scenario = Scenario::new();
    let change = |apps: &[ApplyApp]| Change::ApplyApps { apps: apps.to_vec() };
    let both = [N1, N2];
    let host = |scenario: &Scenario, node, host: &str| {
        scenario.fleet.ports[&(node, PortId::tcp(80))].hosts[host].to_string()
    };
    let moving = |scenario: &Scenario, node| {
        let moving = &scenario.fleet.ports[&(node, PortId::tcp(80))].moving;
        let name = |apps: &std::collections::BTreeSet<AppName>| {
            apps.iter().map(ToString::to_string).collect::<Vec<_>>().join("+")
        };
        moving.iter().map(|(host, apps)| format!("{host} {}", name(apps))).collect::<Vec<_>>().join(", ")
    };
    let complete = |scenario: &mut Scenario, app, nodes: &[NodeId]| {
        let generation = scenario.fleet.apps[&name(app)].wanted;
        let steps = nodes.iter().map(|node| (*node, Step::Done)).collect();
        scenario.coordinate(Transition::Advance { app: name(app), generation, steps, why: String::new() });
        scenario.coordinate(Transition::Complete { app: name(app), generation });
        generation
    };
    let forget = |scenario: &mut Scenario, app, generation| {
        for node in both {
            let (app, desired) = (name(app), Desired::Remove);
            if scenario.fleet.assignment(node, &app, generation).unwrap().desired != desired {
                let app = app.clone();
                scenario.coordinate(Transition::Assign { node, app, generation, desired });
            }
            scenario.coordinate(Transition::Forget { node, app, generation });
        }
    };
    scenario.apply(change(&[
        app_for_hosts(1, &["a.test", "x.test"], &both),
        app_for_hosts(2, &["b.test"], &both),
    ]));
    let old = complete(&mut scenario, 1, &both);
    complete(&mut scenario, 2, &both);

    // The host cannot move while its owner still uses it, and cannot move to two apps.
    let new_owner = app_for_hosts(2, &["b.test", "x.test"], &both);
    let error = "port 80 on node n1: app `app-2` cannot share it with app `app-1`: that app already has the host `x.test`: remove it from that app first, or in the same apply";
    scenario.assert_rejects(change(std::slice::from_ref(&new_owner)), error);
    scenario.assert_rejects(
        change(&[app_for_hosts(1, &["a.test", "x.test", "c.test"], &both), new_owner.clone()]),
        error,
    );
    let third = app_for_hosts(3, &["x.test"], &both);
    scenario.assert_rejects(
        change(&[app_for_hosts(1, &["a.test"], &both), new_owner.clone(), third.clone()]),
        "port 80 on node n1: app `app-3` cannot share it with app `app-2`: that app already has the host `x.test`: remove it from that app first, or in the same apply",
    );
    scenario.apply(change(&[app_for_hosts(1, &["a.test"], &both), new_owner.clone()]));
    assert_eq!(host(&scenario, N1, "x.test"), "app-2", "the newest generation owns the host");
    assert_eq!(moving(&scenario, N1), "x.test app-1+app-2");
    assert_eq!(scenario.fleet.next_host_owners(&name(1)), [(name(2), "x.test".to_owned())].into());
    assert_eq!(scenario.fleet.next_host_owners(&name(2)), [].into());
    scenario.assert_rejects(
        change(std::slice::from_ref(&third)),
        "port 80 on node n1: app `app-3` cannot share it with app `app-2`: that app already has the host `x.test`: remove it from that app first, or in the same apply",
    );
    // The new owner does not conflict with its own next generation.
    scenario.apply(change(std::slice::from_ref(&new_owner)));
    scenario.apply(change(&[app_for_hosts(2, &["b.test", "x.test", "y.test"], &both)]));
    complete(&mut scenario, 2, &both);
    assert_eq!(
        scenario.fleet.next_host_owners(&name(1)),
        [(name(2), "x.test".to_owned())].into(),
        "the old owner serves the host until its rollout completes"
    );

    // The old owner rolls back. The event names the host that it lost, which it regains when the new owner releases it.
    let generation = scenario.fleet.apps[&name(1)].wanted;
    scenario.coordinate(Transition::RollBack { app: name(1), generation, reason: "it fails".into() });
    let message = scenario.fleet.events.back().unwrap().message.clone();
    assert_eq!(
        message,
        format!(
            "{} is rolling back to {}: it fails; host `x.test` now belongs to app app-2",
            scenario.fleet.version_name(&name(1), generation),
            scenario.fleet.version_name(&name(1), old)
        )
    );
    scenario.coordinate(Transition::RolledBack { app: name(1), generation, missing: String::new() });
    assert_eq!(scenario.fleet.next_host_owners(&name(1)), [].into());
    scenario.assert_rejects(change(std::slice::from_ref(&third)), &error.replace("app-2", "app-3"));
    scenario.assert_rejects(
        change(&[app_for_hosts(1, &["a.test", "x.test"], &both)]),
        &error.replace("app-1", "app-0").replace("app-2", "app-1").replace("app-0", "app-2"),
    );
    scenario.apply(change(&[app_for_hosts(2, &["b.test"], &both)]));
    let last = complete(&mut scenario, 2, &both);
    for before in scenario
        .fleet
        .assignments_of(N1, &name(2))
        .map(|(generation, _)| generation)
        .filter(|of| *of != last)
        .collect::<Vec<_>>()
    {
        forget(&mut scenario, 2, before);
    }
    assert_eq!((host(&scenario, N1, "x.test").as_str(), moving(&scenario, N1).as_str()), ("app-1", ""));
}

#[test]
fn hosts_cannot_be_swapped_in_one_change() {
    let mut scenario = Scenario::new();
    let change = |hosts: [&[&str]; 3]| {
        let apps = (1..).zip(hosts).map(|(app, hosts)| app_for_hosts(app, hosts, &[N1]));
        Change::ApplyApps { apps: apps.collect() }
    };
    scenario.apply(change([&["a.test", "x.test"], &["b.test", "y.test"], &["c.test", "z.test"]]));
    (1..=3).for_each(|app| scenario.complete_on_first_node(app));
    let reason = |new_owner, old_owner, host| {
        format!(
            "port 80 on node n1: app `app-{new_owner}` cannot share it with app `app-{old_owner}`: it takes the host `{host}` from \
             there, and hosts go back there in the same apply: move those in another one, before or after"
        )
    };
    scenario.assert_rejects(
        change([&["a.test", "y.test"], &["b.test", "x.test"], &["c.test", "z.test"]]),
        &reason(1, 2, "y.test"),
    );
    scenario.assert_rejects(
        change([&["a.test", "z.test"], &["b.test", "x.test"], &["c.test", "y.test"]]),
        &reason(1, 3, "z.test"),
    );
    // Hosts may move along a chain of apps that has no cycle.
    scenario.apply(change([&["a.test"], &["b.test", "x.test"], &["c.test", "z.test", "y.test"]]));
    assert_eq!(scenario.fleet.next_host_owners(&name(1)), [(name(2), "x.test".to_owned())].into());
    assert_eq!(scenario.fleet.next_host_owners(&name(2)), [(name(3), "y.test".to_owned())].into());
    // The catch-all claim can move between apps too.
    scenario.apply(change([&[], &["b.test", "x.test"], &["c.test", "z.test", "y.test"]]));
    scenario.apply(change([&["a.test"], &[], &["c.test", "z.test", "y.test"]]));
    assert_eq!(scenario.fleet.next_host_owners(&name(1)), [].into(), "the app never served as the catch-all");
}

#[test]
fn ports_cannot_be_swapped_in_one_change() {
    let mut scenario = Scenario::new();
    let change = |ports: [u16; 2]| {
        let apps = (1..).zip(ports).map(|(app, port)| {
            let mut change = app_for_hosts(app, &[], &[N1]);
            change.spec.listen[0].port = port;
            change
        });
        Change::ApplyApps { apps: apps.collect() }
    };
    scenario.apply(change([80, 81]));
    (1..=2).for_each(|app| scenario.complete_on_first_node(app));
    scenario.assert_rejects(
        change([81, 80]),
        "port 81 on node n1: app `app-1` cannot share it with app `app-2`: it takes the port from that app, which takes \
         over another port or host in the same apply: move one of them in another apply",
    );
}

#[test]
fn port_zero_keeps_its_allocated_port_or_gets_the_lowest_free_one() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[0, 0], &[N1]);
    // 20001 is reserved.
    assert_eq!(scenario.assignments(N1), "5 serve [20000, 20002]");
    scenario.apply_app(2, &[0], &[N1, N2]);
    assert!(scenario.fleet.ports[&(N1, PortId::tcp(20_003))].apps.contains(&name(2)));
    assert!(scenario.fleet.ports[&(N2, PortId::tcp(20_000))].apps.contains(&name(2)));
    scenario
        .assert_rejects(app_change(3, &[0], &[N1]), "node n1 has no free port left in its pool 20000-20003");
    let new = scenario.apply_app(APP, &[0, 0, 90], &[N1]);
    let ports = &scenario.fleet.assignment(N1, &name(APP), new).unwrap().ports;
    assert_eq!(ports, &[20_000, 20_002, 90]);
}

#[test]
fn unavailable_ports_are_rejected_with_the_reason() {
    let mut scenario = Scenario::new();
    scenario.apply_app(2, &[80], &[N2]);
    scenario.assert_rejects(app_change(APP, &[80], &[N1, N2]), "port 80 is taken on node n2 by app `app-2`");
    scenario.assert_rejects(app_change(APP, &[22], &[N1]), "port 22 is reserved on node n1");
    scenario.assert_rejects(app_change(APP, &[81, 81], &[N1]), "port 81 is taken on node n1 by app `app-1`");
    scenario.assert_rejects(
        app_change(APP, &[81], &[]),
        "app `app-1` would be placed on no node: no node matches its placement",
    );
    scenario.assert_rejects(app_change(APP, &[81], &[NodeId(9)]), "there is no node 9");
    let both =
        [3, 4].map(|app| ApplyApp { spec: spec(&name(app), &[90]), if_version: None, placed: vec![N3] });
    let change = Change::ApplyApps { apps: both.into() };
    scenario.assert_rejects(change, "port 90 is taken on node n3 by app `app-3`");
}

#[test]
fn port_allocation_skips_a_fixed_port_of_the_same_change() {
    let mut scenario = Scenario::new();
    let apps = [(3, 0), (4, 20_000)].map(|(app, port)| ApplyApp {
        spec: spec(&name(app), &[port]),
        if_version: None,
        placed: vec![N1],
    });
    scenario.apply(Change::ApplyApps { apps: apps.into() });
    assert!(scenario.fleet.ports[&(N1, PortId::tcp(20_002))].apps.contains(&name(3)));
}

#[test]
fn conditional_writes_check_the_version() {
    let mut scenario = Scenario::new();
    scenario.assert_rejects(
        app_change_if_version(1),
        "version conflict: app `app-1` is at version 0, expected 1",
    );
    scenario.apply(app_change_if_version(0));
    scenario.assert_rejects(
        app_change_if_version(0),
        "version conflict: app `app-1` is at version 1, expected 0",
    );
    let delete = |if_version| Change::DeleteApp { app: name(APP), if_version };
    scenario.assert_rejects(delete(Some(7)), "version conflict: app `app-1` is at version 1, expected 7");
    scenario.apply(delete(Some(1)));
    scenario.apply(app_change_if_version(0));
    assert_eq!(
        scenario.fleet.apps[&name(APP)].version,
        3,
        "versions continue until the app is fully removed"
    );
}

#[test]
fn a_deleted_app_is_removed_with_its_last_assignment() {
    let mut scenario = Scenario::new();
    let generation = scenario.roll_out(&[80], &[N1, N2]);
    scenario.apply(Change::DeleteApp { app: name(APP), if_version: None });
    assert_eq!(scenario.assignments(N1), "5 drain [80]");
    for node in [N1, N2] {
        let app = name(APP);
        scenario.coordinate(Transition::Assign {
            node,
            app: app.clone(),
            generation,
            desired: Desired::Remove,
        });
        assert!(scenario.fleet.apps.contains_key(&app));
        scenario.coordinate(Transition::Forget { node, app, generation });
    }
    assert!(
        scenario.fleet.apps.is_empty()
            && scenario.fleet.generations.is_empty()
            && scenario.fleet.ports.is_empty()
    );
    scenario
        .assert_rejects(Change::DeleteApp { app: name(APP), if_version: None }, "there is no app `app-1`");
}

#[test]
fn a_user_can_roll_back_to_any_version_in_the_history() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[80], &[N1]);
    scenario.roll_out(&[81], &[N1]);
    let roll_back = |to| Change::Rollback { app: name(APP), to, if_version: None, placed: vec![N1] };
    scenario.apply(roll_back(None));
    let app = &scenario.fleet.apps[&name(APP)];
    assert_eq!((app.version, app.spec.listen[0].port), (3, 80));
    assert_eq!(app.history[2].cause, Cause::RolledBackTo { version: 1 });
    scenario.assert_rejects(roll_back(Some(9)), "app `app-1` has no version 9 in its history");
    for port in 100..110 {
        scenario.roll_out(&[port], &[N1]);
    }
    assert_eq!(scenario.fleet.apps[&name(APP)].history.len(), HISTORY_MAX);
    scenario.assert_rejects(roll_back(Some(1)), "app `app-1` has no version 1 in its history");
}

#[test]
fn failed_applies_do_not_push_the_target_of_a_rollback_out_of_the_history() {
    for (version, target) in [("0.5.0", Some(1)), ("0.4.0", None)] {
        let mut scenario = Scenario::with_version(version);
        scenario.roll_out(&[80], &[N1]);
        for _ in 0..HISTORY_MAX {
            assert_eq!(scenario.fleet.format_level(), 3);
            let (generation, empty) = (scenario.apply_app(APP, &[81], &[N1]), String::new);
            scenario.coordinate(Transition::RollBack { app: name(APP), generation, reason: empty() });
            scenario.coordinate(Transition::RolledBack { app: name(APP), generation, missing: empty() });
        }
        scenario.roll_out(&[82], &[N1]);
        assert_eq!(scenario.fleet.apps[&name(APP)].last_completed().map(|entry| entry.version), target);
        assert_eq!(scenario.fleet.format_level() == 4, target.is_some());
    }
}

#[test]
fn only_the_leader_of_the_current_term_advances_rollouts() {
    let mut scenario = Scenario::new();
    let generation = scenario.apply_app(APP, &[80], &[N1]);
    scenario.apply(Change::TakeControl { term: 3, node: N2, day_offset: WallClockOffset::default() });
    let ready = advance(generation, vec![(N1, Step::Ready)]);
    let by = |term| Change::Coordinate { term, transition: ready.clone() };
    scenario.assert_rejects(by(1), "term 1 has ended: the current term is 3");
    scenario.assert_rejects(by(4), "term 4 has ended: the current term is 3");
    scenario.apply(by(3));
    scenario.assert_rejects(by(3), "stale: the node has already reached that step");
    scenario.assert_rejects(
        Change::TakeControl { term: 2, node: N1, day_offset: WallClockOffset::default() },
        "term 2 has ended: the current term is 3",
    );
}

#[test]
fn a_new_node_gets_the_serving_generation_between_rollouts() {
    let mut scenario = Scenario::new();
    let generation = scenario.roll_out(&[0], &[N1]);
    let place = |generation| Change::Coordinate {
        term: 1,
        transition: Transition::Place { app: name(APP), generation, node: N3 },
    };
    scenario.apply(place(generation));
    assert_eq!(scenario.assignments(N3), "5 serve [20000]");
    scenario.assert_rejects(place(generation), "stale: the node has that generation already");
    scenario.apply_app(APP, &[80], &[N1]);
    scenario.assert_rejects(place(generation), "stale: the app is rolling out");
}

#[test]
fn a_node_that_is_draining_an_app_can_be_assigned_it_again() {
    let mut scenario = Scenario::new();
    let generation = scenario.roll_out(&[0, 80], &[N1, N2]);
    let assign = |desired| Transition::Assign { node: N2, app: name(APP), generation, desired };
    let coordinate = |transition| Change::Coordinate { term: 1, transition };
    let place = || Transition::Place { app: name(APP), generation, node: N2 };
    for phases in [&[Desired::Drain][..], &[Desired::Drain, Desired::Remove]] {
        phases.iter().for_each(|desired| scenario.coordinate(assign(*desired)));
        scenario.coordinate(place());
        assert_eq!(scenario.assignments(N2), format!("{generation} serve [20000, 80]"));
        assert_eq!(scenario.fleet.assignment(N2, &name(APP), generation).unwrap().index, scenario.index);
        // Transitions that the coordinator proposed before it observed the new placement are stale.
        scenario.assert_rejects(coordinate(assign(Desired::Remove)), "stale: the node has to drain first");
        let forget = Transition::Forget { node: N2, app: name(APP), generation };
        scenario.assert_rejects(coordinate(forget), "stale: the generation is still assigned to the node");
    }
    scenario.coordinate(assign(Desired::Drain));
    scenario.apply(Change::DeleteApp { app: name(APP), if_version: None });
    scenario.assert_rejects(coordinate(place()), "stale: the app does not serve that generation");
}

#[test]
fn a_node_that_has_left_loses_its_assignments_and_ports() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[80], &[N1, N2]);
    let new = scenario.apply_app(APP, &[81], &[N1, N2]);
    scenario.apply(set_availability(N2, Availability::Left));
    assert_eq!(scenario.assignments(N2), "");
    assert_eq!(scenario.fleet.ports.keys().map(|(node, _)| *node).max(), Some(N1));
    assert_eq!(scenario.fleet.rollouts[&(name(APP), new)].steps.keys().copied().collect::<Vec<_>>(), [N1]);
}

fn balancer(kind: BalancerKind, apps: &[usize]) -> Balancer {
    Balancer {
        apps: apps.iter().map(|app| name(*app)).collect(),
        labels: Default::default(),
        hides_clients: false,
        min_interval: std::time::Duration::ZERO,
        kind,
    }
}

#[test]
fn a_balancer_port_cannot_be_used_by_anything_else() {
    let mut scenario = Scenario::new();
    let generation = scenario.apply_app(APP, &[8080, 0], &[N1]);
    let put = |kind, apps: &[usize]| Change::PutBalancer {
        name: "lb".to_owned(),
        balancer: balancer(kind, apps),
        replace: true,
    };
    let agent = |port| put(BalancerKind::AgentCheck { port }, &[]);
    scenario.assert_rejects(agent(8080), "port 8080 is taken on node n1 by app `app-1`");
    scenario.assert_rejects(agent(20_000), "port 20000 is taken on node n1 by app `app-1`");
    scenario.assert_rejects(agent(22), "port 22 is reserved on node n1");
    scenario.assert_rejects(agent(0), "the port of a balancer must not be 0");
    scenario.apply(agent(20_002));
    let taken = vec![20_000, 20_003];
    let other = Transition::ChoosePorts { node: N1, app: name(APP), generation, taken };
    let other = Change::Coordinate { term: 1, transition: other };
    scenario.assert_rejects(other, "node n1 has no free port left in its pool 20000-20003");
    scenario.assert_rejects(app_change(2, &[20_002], &[N2]), "port 20002 is reserved on node n2");
    scenario.apply_app(2, &[0, 0], &[N2]);
    let ports: Vec<u16> = scenario
        .fleet
        .ports
        .iter()
        .filter(|((node, _), _)| *node == N2)
        .map(|((_, port), _)| port.number)
        .collect();
    assert_eq!(ports, [20_000, 20_003], "20001 is reserved, 20002 belongs to the balancer");
    let other = Change::PutBalancer {
        name: "other".to_owned(),
        balancer: balancer(BalancerKind::Envoy { port: 20_002, admin: Vec::new() }, &[]),
        replace: false,
    };
    scenario.assert_rejects(other, "port 20002 is already used by balancer `lb`");
    scenario.apply(agent(7402));
    scenario.apply_app(3, &[20_002], &[N2]);
}

#[test]
fn an_invalid_balancer_is_rejected_and_an_existing_one_is_not_replaced_by_accident() {
    let mut scenario = Scenario::new();
    let haproxy = |address: &str, node, backend: &str| Change::PutBalancer {
        name: "edge".to_owned(),
        balancer: balancer(
            BalancerKind::Haproxy(Haproxy {
                address: address.to_owned(),
                node,
                backend: backend.to_owned(),
                prefix: "flotilla".to_owned(),
                options: "check".to_owned(),
            }),
            &[],
        ),
        replace: false,
    };
    scenario.assert_rejects(
        haproxy("/run/haproxy.sock", None, "{app}"),
        "a Unix socket is reachable from one machine only: name the node that runs there, or give HAProxy a TCP address",
    );
    scenario.assert_rejects(haproxy("/run/haproxy.sock", Some(NodeId(99)), "{app}"), "there is no node 99");
    scenario.assert_rejects(
        haproxy("10.0.0.9:9999", None, "web"),
        "backend \"web\" is the same for every app: say where the name of the app goes, as in \"be_{app}\"",
    );
    scenario.assert_rejects(
        haproxy("10.0.0.9:9999; shutdown", None, "{app}"),
        "the address \"10.0.0.9:9999; shutdown\" is not 1 to 256 printable characters without spaces, quotes, `;`, `#`",
    );
    scenario.apply(haproxy("/run/haproxy.sock", Some(N2), "{app}"));
    scenario.apply(haproxy("/run/haproxy.sock", Some(N2), "{app}"));
    scenario
        .assert_rejects(haproxy("/run/haproxy.sock", Some(N3), "{app}"), "balancer `edge` already exists");
    let check = Change::PutBalancer {
        name: "check".to_owned(),
        balancer: balancer(BalancerKind::TcpCheck { port: 7402, closes_on_drain: true }, &[1, 2]),
        replace: false,
    };
    scenario.assert_rejects(check, "a check port needs exactly one app");
    scenario.assert_rejects(
        Change::RemoveBalancer { name: "nobody".to_owned() },
        "there is no balancer `nobody`",
    );
    scenario.apply(Change::RemoveBalancer { name: "edge".to_owned() });
    assert!(scenario.fleet.balancers.is_empty());
}

#[test]
fn a_duplicate_request_is_applied_once() {
    let mut scenario = Scenario::new();
    let request = |sequence| Some(RequestId { client: "cli".to_owned(), sequence });
    let first = scenario.apply_request(request(5), app_change(APP, &[80], &[N1]));
    assert_eq!(scenario.apply_request(request(5), app_change(APP, &[80], &[N1])), first);
    assert_eq!(
        scenario.apply_request(request(5), Change::DeleteApp { app: name(APP), if_version: None }),
        first
    );
    assert_eq!(scenario.fleet.apps[&name(APP)].version, 1);
    let late = scenario.apply_request(request(4), app_change(APP, &[81], &[N1])).unwrap_err();
    assert_eq!(late.to_string(), "request 4 of client cli is older than its last one");
}

#[test]
fn the_client_that_wrote_least_recently_is_evicted() {
    let mut scenario = Scenario::new();
    let request = |client: usize| Some(RequestId { client: format!("cli-{client}"), sequence: 1 });
    let no_op = || set_availability(N1, Availability::Active);
    for client in 0..CLIENTS_MAX {
        scenario.apply_request(request(client), no_op()).unwrap();
    }
    assert!(scenario.fleet.requests.contains_key("cli-0"));
    scenario.apply_request(request(CLIENTS_MAX), no_op()).unwrap();
    assert!(!scenario.fleet.requests.contains_key("cli-0"));
    assert_eq!(scenario.fleet.requests.len(), CLIENTS_MAX);
}

#[test]
fn a_second_change_of_an_app_in_the_same_log_entry_is_rejected() {
    let mut scenario = Scenario::new();
    scenario.apply_app(APP, &[80], &[N1]);
    let command = Command { request: None, time: Timestamp(9), change: app_change(APP, &[81], &[N1]) };
    let rejection = scenario.fleet.apply(scenario.index, &command).unwrap_err();
    assert_eq!(rejection.to_string(), "stale: app `app-1` was changed in the same log entry");
}

#[test]
fn ten_thousand_apps_are_the_limit() {
    let mut scenario = Scenario::new();
    let app = |number: usize| ApplyApp { spec: spec(&name(number), &[]), if_version: None, placed: vec![N1] };
    scenario.apply(Change::ApplyApps { apps: (0..APPS_MAX).map(app).collect() });
    let one_more = Change::ApplyApps { apps: vec![app(APPS_MAX)] };
    scenario.assert_rejects(one_more, "the region has 10000 apps, which is the limit");
    scenario.apply(app_change(0, &[80], &[N1]));
}

#[test]
fn events_record_the_progress_of_a_rollout() {
    let mut scenario = Scenario::new();
    let old = scenario.roll_out(&[80], &[N1]);
    let new = scenario.apply_app(APP, &[81], &[N1]);
    let reason = "node n1: port 81 is in use".to_owned();
    scenario.set_step(new, &[N1], &Step::Failed { reason: reason.clone() });
    scenario.coordinate(Transition::RollBack { app: name(APP), generation: new, reason });
    scenario.coordinate(Transition::RolledBack { app: name(APP), generation: new, missing: String::new() });
    let about_app = |event: &&std::sync::Arc<Event>| event.app == Some(AppName::parse("app-1").unwrap());
    let events: Vec<_> =
        scenario.fleet.events.iter().filter(about_app).map(|event| event.message.as_str()).collect();
    assert_eq!(old, GenerationId(5));
    let expected = [
        "version 1 accepted; preparing version 1 on n1",
        "version 1 is serving",
        "version 2 accepted; preparing version 2 on n1",
        "node n1: version 2: node n1: port 81 is in use",
        "version 2 is rolling back to version 1: node n1: port 81 is in use",
        "rolled back to version 1",
    ];
    assert_eq!(events, expected);
}

#[test]
fn each_wave_is_an_event_with_the_reason_for_advancing() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[80], &[N1, N2, N3]);
    let new = scenario.apply_app(APP, &[81], &[N1, N2, N3]);
    let share = |percent| Step::Shifting { since: Timestamp(0), percent };
    let advance_wave = |scenario: &mut Scenario, steps: Vec<(NodeId, Step)>, reason: &str| {
        let (app, reason) = (name(APP), reason.to_owned());
        scenario.coordinate(Transition::Advance { app, generation: new, steps, why: reason });
    };
    scenario.set_step(new, &[N1, N2, N3], &Step::Ready);
    advance_wave(&mut scenario, vec![(N1, share(10))], "");
    scenario.set_step(new, &[N1], &Step::Monitoring { since: Timestamp(0), percent: 10 });
    advance_wave(&mut scenario, vec![(N1, share(100))], "n1 at 10 %: 0.0 % of 120 requests failed");
    advance_wave(
        &mut scenario,
        vec![(N1, Step::Done), (N2, share(100)), (N3, share(100))],
        &"é".repeat(EVENT_BYTES_MAX),
    );
    scenario.apply_app(APP, &[82], &[N1]);
    scenario.apply(Change::DeleteApp { app: name(APP), if_version: None });
    let events: Vec<_> = scenario.fleet.events.iter().rev().map(|event| event.message.as_str()).collect();
    assert_eq!(events[0], "app app-1 deleted");
    assert_eq!(events[1..3], [2, 3].map(|version| format!("the rollout of version {version} is superseded")));
    assert!(events[3].starts_with("version 3 accepted"), "{}", events[3]);
    let long = "version 2 receives 100 % of the traffic on n2, n3; fully rolled out on n1 (éé";
    assert!(events[4].starts_with(long) && events[4].ends_with("é…"), "{}", events[4]);
    assert!((EVENT_BYTES_MAX - 1..=EVENT_BYTES_MAX).contains(&events[4].len()), "{}", events[4].len());
    let passed = "version 2 receives 100 % of the traffic on n1 (n1 at 10 %: 0.0 % of 120 requests failed)";
    assert_eq!(events[5..7], [passed, "version 2 receives 10 % of the traffic on n1"]);
}

#[test]
fn unassigning_an_app_is_an_event_unless_the_node_is_draining() {
    let mut scenario = Scenario::new();
    let serving = scenario.roll_out(&[80], &[N1, N2, N3]);
    let unassign = |node| {
        let (app, generation) = (name(APP), serving);
        Transition::Assign { node, app, generation, desired: Desired::Drain }
    };
    scenario.coordinate(unassign(N2));
    assert_eq!(scenario.fleet.events.back().unwrap().message, "node n2 is releasing version 1");
    scenario.apply(drain(N3, 100, false, true));
    let drain_event = scenario.fleet.events.back().unwrap().message.clone();
    scenario.coordinate(unassign(N3));
    assert_eq!(scenario.fleet.events.back().unwrap().message, drain_event);
}

fn advance(generation: GenerationId, steps: Vec<(NodeId, Step)>) -> Transition {
    Transition::Advance { app: name(APP), generation, steps, why: String::new() }
}

fn drain(node: NodeId, deadline: u64, leaves: bool, cut: bool) -> Change {
    let (deadline, quiet) = (Duration::from_millis(deadline), Duration::from_millis(10));
    Change::DrainNode { node, deadline, quiet, leaves, cut }
}

#[test]
fn a_drain_advances_phase_by_phase_until_it_is_cancelled() {
    let mut scenario = Scenario::new();
    let advance = |phase| Transition::AdvanceDrain { node: N2, phase, why: "because".to_owned() };
    let drain_of =
        |scenario: &Scenario| scenario.fleet.members[&N2].drain.map(|drain| (drain.phase, drain.leaves));
    scenario.apply(drain(N2, 100, false, false));
    let started = scenario.fleet.members[&N2].drain.unwrap();
    assert_eq!(started.deadline, Timestamp(started.started.0 + 100));
    assert!(!scenario.fleet.members[&N2].wants_traffic() && !scenario.fleet.members[&N2].is_releasing_apps());

    scenario.coordinate(advance(DrainPhase::Quiet));
    let back = Change::Coordinate { term: 1, transition: advance(DrainPhase::Quiet) };
    scenario.assert_rejects(back, "stale: the drain has already reached that phase");
    // A repeated drain request updates the options and keeps the phase.
    scenario.apply(drain(N2, 900, true, false));
    assert_eq!(drain_of(&scenario), Some((DrainPhase::Quiet, true)));
    scenario.apply(Change::UpdateMember { node: N2, member: member("n2") });
    assert_eq!(drain_of(&scenario), Some((DrainPhase::Quiet, true)));

    scenario.coordinate(advance(DrainPhase::Draining));
    scenario.coordinate(advance(DrainPhase::Empty));
    assert!(scenario.fleet.members[&N2].is_releasing_apps());
    let cut = Change::Coordinate { term: 1, transition: advance(DrainPhase::Cut) };
    scenario.assert_rejects(cut, "stale: the drain has already reached that phase");

    scenario.apply(set_availability(N2, Availability::Active));
    assert_eq!(drain_of(&scenario), None);
    let late = Change::Coordinate { term: 1, transition: advance(DrainPhase::Cut) };
    scenario.assert_rejects(late, "stale: the node is not draining");
    let events: Vec<_> =
        scenario.fleet.events.iter().rev().take(6).map(|event| event.message.as_str()).collect();
    let expected = [
        "node n2 is schedulable again",
        "node n2: empty: because",
        "node n2: draining: because",
        "node n2 started draining to leave the cluster: quiet",
        "node n2: quiet: because",
        "node n2 started draining temporarily: lame duck",
    ];
    assert_eq!(events, expected);
}

#[test]
fn an_outage_is_recorded_once_and_a_planned_stop_not_at_all() {
    use Presence::{Down, Stopped, Up};
    let mut scenario = Scenario::new();
    let report = |presence| {
        let reason = "it has not reported for 3 s".to_owned();
        Change::Coordinate {
            term: 1,
            transition: Transition::RecordPresence { node: N2, presence, why: reason },
        }
    };
    scenario.assert_rejects(report(Up), "stale: the node is not marked as down");
    scenario.apply(report(Down));
    scenario.assert_rejects(report(Down), "stale: the node is already marked as down");
    scenario.assert_rejects(report(Stopped), "stale: the node is already marked as down");
    scenario.apply(report(Up));
    let before = scenario.fleet.events.len();
    let events: Vec<_> =
        scenario.fleet.events.iter().rev().take(2).map(|event| event.message.as_str()).collect();
    assert_eq!(events, ["node n2 is up again after 0 s", "node n2 is down: it has not reported for 3 s"]);
    scenario.apply(report(Stopped));
    scenario.assert_rejects(report(Down), "stale: the node is already marked as down");
    scenario.apply(report(Up));
    assert_eq!(scenario.fleet.events.len(), before);

    scenario.apply(report(Down));
    scenario.apply(set_availability(N2, Availability::Left));
    assert!(scenario.fleet.absences.is_empty());
    scenario.assert_rejects(report(Up), "there is no node 2");
}

#[test]
fn a_dead_node_is_force_drained_immediately_and_the_last_node_cannot_leave() {
    let mut scenario = Scenario::new();
    scenario.apply(drain(N3, 0, true, true));
    assert_eq!(scenario.fleet.members[&N3].drain.unwrap().phase, DrainPhase::Cut);
    for node in [N3, N2] {
        scenario.apply(set_availability(node, Availability::Left));
    }
    scenario.assert_rejects(drain(N1, 100, true, false), "node n1 is the last member of the cluster");
    scenario.apply(drain(N1, 100, false, false));
}

#[test]
fn an_allocated_port_that_is_in_use_is_reallocated_and_a_fixed_one_is_not() {
    let mut scenario = Scenario::new();
    let generation = scenario.apply_app(APP, &[80, 0, 0], &[N1, N2]);
    assert_eq!(scenario.assignments(N1), "5 prepare [80, 20000, 20002]");
    let reallocate = |taken: &[u16]| Transition::ChoosePorts {
        node: N1,
        app: name(APP),
        generation,
        taken: taken.to_vec(),
    };
    scenario.coordinate(reallocate(&[20_000, 80]));
    assert_eq!(scenario.assignments(N1), "5 prepare [80, 20003, 20002]");
    assert_eq!(scenario.assignments(N2), "5 prepare [80, 20000, 20002]");
    assert_eq!(scenario.fleet.assignment(N1, &name(APP), generation).unwrap().index, scenario.index);
    let fixed = Change::Coordinate { term: 1, transition: reallocate(&[80]) };
    scenario.assert_rejects(fixed, "stale: none of the ports was chosen by the cluster");
    let full = Change::Coordinate { term: 1, transition: reallocate(&[20_000, 20_002]) };
    scenario.assert_rejects(full, "node n1 has no free port left in its pool 20000-20003");
}

#[test]
fn manual_scaling_overrides_the_autoscaler_until_it_is_cleared() {
    let mut scenario = Scenario::new();
    let mut scaling = spec(&name(APP), &[80]);
    scaling.placement.autoscale = Some(Autoscale {
        min: 2,
        max: 4,
        target_connections: Some(10),
        target_requests_per_second: None,
        target_cpu_percent: None,
        cooldown: Duration::ZERO,
    });
    let placed = vec![N1, N2];
    scenario.apply(Change::ApplyApps {
        apps: vec![ApplyApp { spec: scaling.clone(), if_version: None, placed }],
    });
    let replicas = |scenario: &Scenario| match scenario.fleet.replicas(&scaling) {
        Replicas::All => 0,
        Replicas::Count(count) => count,
    };
    let scale = |replicas| Transition::Scale { app: name(APP), replicas, short: 0, reason: "busy".into() };
    let manual = |replicas| Change::ScaleApp { app: name(APP), replicas, if_version: None };
    assert_eq!(replicas(&scenario), 2);
    scenario.coordinate(scale(3));
    assert_eq!(replicas(&scenario), 3);
    let again = Change::Coordinate { term: 1, transition: scale(3) };
    scenario.assert_rejects(again, "stale: the app has that many replicas already");
    scenario.coordinate(scale(9));
    assert_eq!(replicas(&scenario), 4, "the current bounds clamp an earlier decision");

    scenario.apply(manual(Some(Replicas::Count(1))));
    assert_eq!(replicas(&scenario), 1);
    let overruled = Change::Coordinate { term: 1, transition: scale(3) };
    scenario.assert_rejects(overruled, "stale: the app was scaled manually");
    scenario.apply(manual(Some(Replicas::All)));
    assert_eq!(replicas(&scenario), 0);
    scenario.apply(manual(Some(Replicas::Count(3))));
    scenario.apply(manual(None));
    assert_eq!(replicas(&scenario), 3, "the autoscaler continues from the current count");

    // A spec without autoscaling ignores the last decision of the autoscaler.
    let plain = spec(&name(APP), &[80]);
    assert_eq!(scenario.fleet.replicas(&plain), Replicas::All);
}

#[test]
fn a_target_stays_drained_until_it_is_undrained() {
    let mut scenario = Scenario::new();
    let first = scenario.roll_out(&[80], &[N1]);
    let target = "10.0.0.1:80";
    let set = |order| Change::SetTarget { app: name(APP), target: target.to_owned(), order };
    let weight = |scenario: &Scenario| {
        scenario.fleet.apps[&name(APP)].targets.get(target).map(|set| set.weight_override())
    };
    scenario.apply(set(TargetOverride::Weigh(Some(7))));
    assert_eq!(weight(&scenario), Some(Some(7)));
    scenario.apply(set(TargetOverride::Drain));
    assert_eq!(weight(&scenario), Some(Some(0)));
    assert_eq!(scenario.fleet.apps[&name(APP)].wanted, first, "draining a target creates no new version");
    let Reply::Apps { apps } = scenario.apply(set(TargetOverride::Drain)) else {
        panic!("expected Reply::Apps")
    };
    assert_eq!(apps[0].outcome, Outcome::Unchanged);

    scenario.apply_app(APP, &[80, 81], &[N1]);
    assert_eq!(weight(&scenario), Some(Some(0)), "the target stays drained in a new version");
    scenario.apply(set(TargetOverride::Undrain));
    assert_eq!(weight(&scenario), Some(Some(7)));
    scenario.apply(set(TargetOverride::Weigh(None)));
    assert_eq!(weight(&scenario), None);
    let events: Vec<_> =
        scenario.fleet.events.iter().filter(|event| event.message.starts_with("target ")).collect();
    assert_eq!(events.len(), 4);

    let other =
        Change::SetTarget { app: name(APP), target: "10.0.0.9:80".to_owned(), order: TargetOverride::Drain };
    scenario.assert_rejects(other, "stale: the app has no such target");
}

#[test]
fn a_target_of_an_auth_service_can_be_drained_once_all_members_support_it() {
    for (version, is_supported) in [("0.4.0", false), ("0.5.0", true)] {
        let (mut scenario, mut change) = (Scenario::with_version(version), app_change(APP, &[80], &[N1]));
        let Change::ApplyApps { apps } = &mut change else { panic!("expected Change::ApplyApps") };
        let text = "[[app]]\nname = 'a'\nlisten = ['http:80']\ntargets = ['a:1']\naccess.forward.targets = ['10.0.0.9:80']";
        apps[0].spec.access =
            flotilla_spec::parse(text, flotilla_spec::Format::Toml).unwrap().remove(0).access;
        scenario.apply(change);
        let drain = Change::SetTarget {
            app: name(APP),
            target: "10.0.0.9:80".to_owned(),
            order: TargetOverride::Drain,
        };
        assert_eq!(scenario.try_apply(drain).is_ok(), is_supported, "{version}");
        assert_eq!(scenario.fleet.format_level() == 4, is_supported, "{version}");
    }
}

#[test]
fn draining_the_last_target_of_a_pool_is_detected() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[80], &[N1]);
    let mut app = App::clone(&scenario.fleet.apps[&name(APP)]);
    let mut spec = (*app.spec).clone();
    let target = |address: &str| flotilla_spec::Target::new(address, 100);
    spec.targets = vec![target("a:1"), target("b:1")];
    spec.pool.insert(
        "blue".to_owned(),
        flotilla_spec::Pool { targets: vec![target("a:1")], ..Default::default() },
    );
    app.spec = std::sync::Arc::new(spec);
    let emptied = |app: &App, target: &str, down: &str| {
        pools_emptied(app, target, |other| other != down).into_iter().map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(emptied(&app, "a:1", ""), ["blue"]);
    assert!(emptied(&app, "b:1", "").is_empty());
    assert_eq!(emptied(&app, "b:1", "a:1"), [""], "a target that is down does not count");
    let drained = TargetSetting { drained: Some(Timestamp(1)), weight: None };
    app.targets.insert("a:1".to_owned(), drained);
    assert_eq!(emptied(&app, "b:1", ""), [""]);
    assert!(emptied(&app, "a:1", "").is_empty(), "the target is already drained");
}

#[test]
fn a_note_only_records_an_event() {
    let mut scenario = Scenario::new();
    scenario.roll_out(&[80], &[N1]);
    let note = |app: usize| {
        let (app, message) = (name(app), "probe `alive`: HTTP 500, expected 200".to_owned());
        Change::Coordinate { term: 1, transition: Transition::Note { app, node: N1, message } }
    };
    let before = scenario.fleet.clone();
    scenario.apply(note(APP));
    let event = scenario.fleet.events.back().unwrap();
    assert_eq!(event.message, "node n1: probe `alive`: HTTP 500, expected 200");
    let without_events =
        |fleet: &Fleet| Fleet { index: 0, time: Timestamp(0), events: Default::default(), ..fleet.clone() };
    assert!(without_events(&scenario.fleet) == without_events(&before), "nothing else changed");
    let rejection = scenario.try_apply(note(APP + 1)).unwrap_err();
    assert!(matches!(rejection, Rejection::NoSuchApp { .. }), "{rejection}");
}

#[test]
fn the_fleet_clock_is_monotonic_and_events_use_wall_clock_time() {
    let mut scenario = Scenario::new();
    let drain = |node| Change::DrainNode {
        node,
        deadline: Duration::from_secs(60),
        quiet: Duration::from_secs(5),
        leaves: false,
        cut: false,
    };
    let last = |scenario: &Scenario| scenario.fleet.events.back().unwrap().time;
    for (node, name) in [(N1, "n1"), (N2, "n2"), (N3, "n3")] {
        let member = Member { binary_version: "0.2.0".to_owned(), ..member(name) };
        scenario.apply(Change::UpdateMember { node, member });
    }
    scenario.apply_at(100_000, drain(N2));
    assert_eq!(last(&scenario), Timestamp(100_000), "no wall-clock offset is set yet");

    // The leader had not yet applied the previous entry when it timestamped this one.
    scenario.apply_at(40_000, drain(N3));
    let drain = scenario.fleet.members[&N3].drain.unwrap();
    assert_eq!((drain.started, drain.deadline), (Timestamp(100_000), Timestamp(160_000)));

    // The cluster was down for an hour. Deadlines are unaffected, but event times include the gap.
    let day_offset = WallClockOffset::between(Timestamp(101_000), Timestamp(3_701_000));
    scenario.apply_at(101_000, Change::TakeControl { term: 2, node: N2, day_offset });
    assert_eq!((scenario.fleet.time, last(&scenario)), (Timestamp(101_000), Timestamp(3_701_000)));
    assert_eq!(scenario.fleet.members[&N3].drain.unwrap(), drain);

    // The leader's clock was wrong and is corrected: no event is recorded, and the term stays the same.
    let events = scenario.fleet.events.len();
    scenario
        .apply_at(102_000, Change::TakeControl { term: 2, node: N2, day_offset: WallClockOffset(-2_000) });
    assert_eq!(scenario.fleet.events.len(), events);
    scenario.apply_at(103_000, app_change(APP, &[80], &[N1]));
    assert_eq!(last(&scenario), Timestamp(101_000));
    let app = &scenario.fleet.apps[&name(APP)];
    assert_eq!(app.history.back().unwrap().time, Timestamp(101_000));
    let rollout = &scenario.fleet.rollouts[&(name(APP), app.wanted)];
    assert_eq!(rollout.started, Timestamp(103_000));
}

#[test]
fn members_have_the_same_clock_once_all_are_upgraded() {
    let mut all = Scenario::with_version("0.1.0");
    // A leader of the first release, whose wall clock was ahead, advanced only the clocks of members that applied its
    // entry.
    all.index += 1;
    let change = Change::RemoveBalancer { name: "none".to_owned() };
    all.fleet.apply(all.index, &Command { request: None, time: Timestamp(9_000_000), change }).unwrap_err();
    let snapshot = codec::encode_fleet(&Fleet { time: Timestamp(0), ..all.fleet.clone() });
    let mut late = Scenario { fleet: codec::decode_fleet(&snapshot).unwrap(), index: all.index };
    assert_ne!(all.fleet, late.fleet);
    for scenario in [&mut all, &mut late] {
        for (node, name) in [(N1, "n1"), (N2, "n2"), (N3, "n3")] {
            let member = Member { binary_version: "0.2.0".to_owned(), ..member(name) };
            scenario.apply(Change::UpdateMember { node, member });
        }
    }
    assert_eq!(all.fleet, late.fleet);
}

#[test]
fn a_restored_app_keeps_its_history_unless_it_already_exists() {
    let restore = |ports: &[u16], past: u64| {
        let spec = spec(&name(APP), ports);
        let (past, version) = (history_of(&spec, past), past + 2);
        let apply = ApplyApp { spec, if_version: None, placed: vec![N1, N2] };
        Change::RestoreApps {
            apps: vec![RestoreApp {
                apply,
                version,
                past,
                sync: None,
                chosen: Default::default(),
                port_trust: Default::default(),
            }],
        }
    };
    let versions = |scenario: &Scenario| {
        let history = &scenario.fleet.apps[&name(APP)].history;
        history.iter().map(|entry| (entry.version, entry.generation.0)).collect::<Vec<_>>()
    };
    let mut scenario = Scenario::new();
    let Reply::Apps { apps } = scenario.apply(restore(&[80], 2)) else { panic!("expected Reply::Apps") };
    assert_eq!((apps[0].outcome, apps[0].version), (Outcome::Created, 4));
    assert_eq!(versions(&scenario), [(1, 0), (2, 0), (4, 5)], "restored versions have no generation");
    assert_eq!(scenario.assignments(N1), "5 prepare [80]");

    // The app can be rolled back to a restored version.
    let back = Change::Rollback { app: name(APP), to: Some(2), if_version: None, placed: vec![N1] };
    scenario.apply(back);
    let app = &scenario.fleet.apps[&name(APP)];
    assert_eq!((app.version, app.spec.description.as_str()), (5, "version 2"));

    // The app exists now, so another restore keeps its current history.
    scenario.apply(restore(&[81], 3));
    assert_eq!(versions(&scenario), [(1, 0), (2, 0), (4, 5), (5, 6), (6, 7)]);
    let mut invalid = restore(&[82], 2);
    if let Change::RestoreApps { apps } = &mut invalid {
        apps[0].past.reverse();
    }
    scenario.assert_rejects(invalid, "stale: the history of an app is inconsistent");
}

/// Test helper that builds a Raft command which applies `change`, such as the upload of a chunk, to a stored
/// WebAssembly module. The module's digest is the byte `digest` repeated 32 times.
fn module(digest: u8, change: ModuleChange) -> Change {
    Change::Module { module: flotilla_spec::ModuleDigest([digest; 32]), change }
}

/// Builds a test Raft command that uploads the data `packed` as one chunk of a WebAssembly module. `size` is the size
/// of the whole module in bytes.
fn part(digest: u8, size: u64, offset: u64, packed: &'static str) -> Change {
    let part = ModulePart { size: packed.len() as u64, packed: packed.into() };
    module(digest, ModuleChange::Add { size, offset, part })
}

fn app_with_filter(digest: u8) -> Change {
    let mut spec = spec(&name(APP), &[80]);
    spec.filter.push(flotilla_spec::Filter {
        name: "guard".to_owned(),
        wasm: flotilla_spec::Wasm::Module(flotilla_spec::ModuleDigest([digest; 32])),
        ..flotilla_spec::Filter::default()
    });
    Change::ApplyApps { apps: vec![ApplyApp { spec, if_version: None, placed: vec![N1] }] }
}

#[test]
fn no_app_is_accepted_without_all_of_its_modules() {
    let mut scenario = Scenario::new();
    let missing =
        format!("app `app-1` has a filter whose module was not uploaded: sha256:{}", "07".repeat(32));
    scenario.assert_rejects(app_with_filter(7), &missing);
    let begun = scenario.index + 1;
    scenario.apply(part(7, 4, 0, "ab"));
    scenario.assert_rejects(part(7, 4, 3, "d"), "stale: the part lies beyond the end of the module");
    scenario.assert_rejects(
        module(7, ModuleChange::Complete { begun }),
        "stale: parts of the module are missing",
    );
    // Two clients upload the module concurrently.
    scenario.apply(part(7, 4, 0, "ab"));
    scenario.apply(part(7, 4, 2, "cd"));
    scenario.apply(part(7, 4, 2, "cd"));
    scenario.assert_rejects(app_with_filter(7), &missing);
    scenario.assert_rejects(
        module(7, ModuleChange::Complete { begun: begun + 1 }),
        "stale: the module has been removed",
    );
    scenario.apply(module(7, ModuleChange::Complete { begun }));
    scenario.apply(app_with_filter(7));
    let packed: Vec<_> = scenario
        .fleet
        .modules
        .values()
        .flat_map(|module| &module.parts)
        .map(|part| &part.packed[..])
        .collect();
    assert_eq!(packed, [b"ab", b"cd"]);
}

#[test]
fn a_corrupt_module_or_one_with_the_wrong_size_can_be_uploaded_again() {
    let mut scenario = Scenario::new();
    scenario.apply(part(7, 9, 0, "ab"));
    let begun = scenario.index + 1;
    scenario.apply(part(7, 2, 0, "xy"));
    scenario.apply(module(7, ModuleChange::Discard { begun }));
    assert!(scenario.fleet.modules.is_empty());
    scenario.apply(part(7, 2, 0, "ab"));
    scenario.apply(module(7, ModuleChange::Complete { begun: scenario.index }));
    let error = "stale: the module is not known to be damaged";
    scenario.assert_rejects(module(7, ModuleChange::Discard { begun: scenario.index - 1 }), error);
}

#[test]
fn a_module_is_deleted_when_no_version_references_it_and_no_client_holds_it() {
    let mut scenario = Scenario::new();
    let hour = u64::try_from(MODULE_KEPT_FOR.as_millis()).unwrap();
    for digest in [7, 8] {
        scenario.apply(part(digest, 2, 0, "ab"));
        scenario.apply(module(digest, ModuleChange::Complete { begun: scenario.index }));
    }
    let generation = {
        let Reply::Apps { apps } = scenario.apply(app_with_filter(7)) else { panic!("expected Reply::Apps") };
        apps[0].generation
    };
    let unused = |scenario: &Scenario, time| {
        let unused = scenario.fleet.expired_modules(Timestamp(time));
        unused
            .into_iter()
            .map(|(digest, change)| Change::Module { module: digest, change })
            .collect::<Vec<_>>()
    };
    assert_eq!(unused(&scenario, hour), []);
    let forget = |begun| ModuleChange::Forget { begun };
    let unreferenced = unused(&scenario, 2 * hour);
    assert_eq!(unreferenced, [module(8, forget(scenario.index - 2))]);
    // A client holds the module just before the leader's deletion is applied.
    scenario.apply_at(2 * hour, module(8, ModuleChange::Hold));
    let rejection = scenario.try_apply(unreferenced[0].clone()).unwrap_err();
    assert_eq!(rejection.to_string(), "stale: the module was requested recently");
    scenario.apply_at(3 * hour, unreferenced[0].clone());
    assert_eq!(scenario.fleet.modules.len(), 1);

    scenario.apply(Change::DeleteApp { app: name(APP), if_version: None });
    assert_eq!(unused(&scenario, 4 * hour), [], "a node still has the app");
    scenario.coordinate(Transition::Forget { node: N1, app: name(APP), generation });
    let last = unused(&scenario, 4 * hour);
    scenario.apply_at(4 * hour, last[0].clone());
    assert!(scenario.fleet.modules.is_empty());
}

#[test]
fn the_total_size_of_modules_is_limited() {
    let mut scenario = Scenario::new();
    let max_size = flotilla_spec::MODULE_BYTES_MAX as u64;
    for digest in 0..u8::try_from(MODULES_BYTES_MAX / max_size).unwrap() {
        scenario.apply(part(digest, max_size, 0, "ab"));
    }
    scenario
        .assert_rejects(part(99, 2, 0, "ab"), "the modules of all filters have 128 MiB, which is the limit");
    let mut planned = scenario.fleet.clone();
    assert!(planned.expect_module(flotilla_spec::ModuleDigest([99; 32]), 2).is_err());
}
