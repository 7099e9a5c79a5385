use flotilla_raft_store::{
    Balancer, BalancerKind, Deferral, DeferredBalancer, Haproxy, Member, RestoreChange, Step, TeamChange,
    Transition, WallClockOffset, codec,
};

use super::*;
use crate::testing::{TestLog, app, member, spec};

const LOCAL_NODE: NodeId = NodeId(1);

/// A test cluster with one node, on which all apps are placed.
struct TestCluster(TestLog);

impl TestCluster {
    fn new() -> Self {
        let mut log = TestLog::new();
        let member = Member { binary_version: env!("CARGO_PKG_VERSION").to_owned(), ..member("n1") };
        log.apply(Change::UpdateMember { node: LOCAL_NODE, member }).unwrap();
        log.take_control(LOCAL_NODE);
        Self(log)
    }

    fn apply_app(&mut self, name: &str, port: &str, description: &str) -> GenerationId {
        let spec = spec(name, port, &format!(r#","description":"{description}""#));
        self.0.apply(Change::ApplyApps { apps: vec![apply(spec)] }).unwrap();
        self.0.fleet.apps[&app(name)].wanted
    }

    fn coordinate(&mut self, transition: Transition) {
        let term = self.0.fleet.cluster.controller.term;
        self.0.apply(Change::Coordinate { term, transition }).unwrap();
    }

    fn deploy(&mut self, name: &str, port: &str, description: &str) {
        self.apply_app(name, port, description);
        self.complete(name);
    }

    fn complete(&mut self, name: &str) {
        let (generation, name) = (self.0.fleet.apps[&app(name)].wanted, app(name));
        let shifting = Step::Shifting { since: self.0.now, percent: 100 };
        for step in [Step::Ready, shifting, Step::Done] {
            let (app, steps) = (name.clone(), vec![(LOCAL_NODE, step)]);
            self.coordinate(Transition::Advance { app, generation, steps, why: String::new() });
        }
        self.coordinate(Transition::Complete { app: name, generation });
    }

    fn plan(&self, backup: &Fleet) -> Plan {
        plan(&self.0.fleet, None, backup, &Keyring::default(), &SitesByTeam::new(), self.now(), |_, _| {
            Ok(vec![LOCAL_NODE])
        })
    }

    fn now(&self) -> Clocks {
        Clocks { fleet: self.0.now, wall: self.0.now }
    }

    fn join(&mut self, name: &str) -> NodeId {
        let member = Member { binary_version: env!("CARGO_PKG_VERSION").to_owned(), ..member(name) };
        self.0.apply(Change::AddMember { member }).unwrap();
        self.0.fleet.member_named(name).unwrap()
    }

    /// Assigns an app to a node of the test cluster, and returns the app's first listening port on that node.
    fn place(&mut self, name: &str, node: NodeId) -> u16 {
        let generation = self.0.fleet.apps[&app(name)].wanted;
        self.coordinate(Transition::Place { app: app(name), generation, node });
        self.port(name, node)
    }

    fn port(&self, name: &str, node: NodeId) -> u16 {
        self.0.fleet.assignments_of(node, &app(name)).next_back().unwrap().1.ports[0]
    }

    /// Plans the restore of a backup, and applies the planned changes to the test cluster.
    fn restore(&mut self, backup: &Fleet) -> Plan {
        let plan = self.plan(backup);
        for change in &plan.changes {
            self.0.apply(change.clone()).unwrap();
        }
        plan
    }

    fn description(&self, name: &str) -> String {
        self.0.fleet.apps[&app(name)].spec.description.clone()
    }
}

fn apply(spec: AppSpec) -> ApplyApp {
    ApplyApp { spec, if_version: None, placed: vec![LOCAL_NODE] }
}

fn outcomes(plan: &Plan) -> Vec<(&str, Outcome, u64)> {
    let outcome = |app: &AppChanged| (app.outcome, app.version);
    let mut all: Vec<_> = plan.apps.iter().map(|app| (app.app.as_str(), outcome(app))).collect();
    all.sort_by_key(|(name, _)| *name);
    all.into_iter().map(|(name, (outcome, version))| (name, outcome, version)).collect()
}

#[test]
fn a_restore_into_a_new_cluster_restores_everything_with_its_versions() {
    let mut old = TestCluster::new();
    old.deploy("web", "80", "one");
    old.deploy("web", "80", "two");
    // A failed version is not deployed again.
    let bad = old.apply_app("web", "80", "bad");
    let reason = "it fails".to_owned();
    old.coordinate(Transition::RollBack { app: app("web"), generation: bad, reason });
    let missing = String::new();
    old.coordinate(Transition::RolledBack { app: app("web"), generation: bad, missing });
    old.deploy("mail", "25", "mail");
    let replicas = Some(Replicas::Count(1));
    old.0.apply(Change::ScaleApp { app: app("mail"), replicas, if_version: None }).unwrap();
    let target = old.0.fleet.apps[&app("mail")].spec.targets[0].address.clone();
    let order = TargetOverride::Drain;
    old.0.apply(Change::SetTarget { app: app("mail"), target: target.clone(), order }).unwrap();
    let kind = BalancerKind::AgentCheck { port: 7402 };
    let balancer = Balancer { apps: [app("web")].into(), ..Balancer::new(kind) };
    old.0.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();

    let mut new = TestCluster::new();
    let plan = new.restore(&old.0.fleet);
    assert_eq!(outcomes(&plan), [("mail", Outcome::Created, 1), ("web", Outcome::Created, 4)]);
    assert_eq!((plan.missing.as_slice(), plan.balancers.as_slice()), (&[][..], &["edge".to_owned()][..]));
    assert_eq!(new.description("web"), "two");
    let history = &new.0.fleet.apps[&app("web")].history;
    let versions: Vec<_> = history.iter().map(|entry| (entry.version, entry.outcome)).collect();
    let (completed, rolled_back) = (Some(RolloutState::Completed), Some(RolloutState::RolledBack));
    assert_eq!(versions, [(1, completed), (2, completed), (3, rolled_back), (4, None)]);
    assert_eq!(new.0.fleet.apps[&app("mail")].scale.unwrap().replicas, Replicas::Count(1));

    assert!(new.0.fleet.apps[&app("mail")].is_drained(&target));

    // Restoring again changes nothing.
    let again = new.plan(&old.0.fleet);
    assert!(again.changes.is_empty() || again.apps.iter().all(|app| app.outcome == Outcome::Unchanged));
}

#[test]
fn the_largest_history_is_restored_whole_wherever_the_restore_is_interrupted() {
    let mut old = TestCluster::new();
    (0..12).for_each(|version| old.deploy("web", "80", &format!("{version}{}", "x".repeat(400_000))));
    let versions = |cluster: &TestCluster| {
        let history = cluster.0.fleet.apps[&app("web")].history.iter();
        Vec::from_iter(history.map(|entry| (entry.version, entry.spec.clone())))
    };
    let plan = TestCluster::new().plan(&old.0.fleet);
    assert_eq!(plan.missing, []);
    for done in [0, plan.changes.len() / 2, plan.changes.len()] {
        let mut new = TestCluster::new();
        plan.changes[..done].iter().for_each(|change| drop(new.0.apply(change.clone()).unwrap()));
        assert_eq!(new.restore(&old.0.fleet).missing, []);
        assert!(versions(&new) == versions(&old), "after {done} changes");
    }
}

#[test]
fn a_stored_spec_that_an_apply_would_refuse_is_restored() {
    let (mut old, mut new) = (TestCluster::new(), TestCluster::new());
    let refused = spec("web", "80", r#","rollout":{"steps":[50,10]}"#);
    assert!(!flotilla_spec::validate(&refused).is_empty());
    old.0.apply(Change::ApplyApps { apps: vec![apply(refused.clone())] }).unwrap();
    let saved = codec::decode_fleet(&codec::encode_fleet(&old.0.fleet)).unwrap();
    assert_eq!(new.restore(&saved).missing, []);
    assert_eq!(*new.0.fleet.apps[&app("web")].spec, refused);
}

#[test]
fn a_restored_app_does_not_wait_for_promotion() {
    let mut cluster = TestCluster::new();
    cluster.deploy("web", "80", "one");
    let backup = cluster.0.fleet.clone();
    cluster.deploy("web", "80", "two");
    let is_expedited = |fleet: &Fleet| pace::is_expedited(fleet, &app("web"), fleet.apps[&app("web")].wanted);
    // The restore is interrupted after its first change, and repeated.
    let first = cluster.plan(&backup).changes.remove(0);
    cluster.0.apply(first).unwrap();
    assert!(!is_expedited(&cluster.0.fleet));
    assert_eq!(cluster.restore(&backup).missing, []);
    assert!(is_expedited(&cluster.0.fleet));
    assert_eq!(cluster.description("web"), "one");
}

#[test]
fn a_restore_into_the_same_cluster_reverts_changed_apps_and_keeps_new_ones() {
    let mut cluster = TestCluster::new();
    cluster.deploy("web", "80", "good");
    cluster.deploy("mail", "25", "mail");
    let backup = cluster.0.fleet.clone();
    cluster.deploy("web", "80", "broken");
    cluster.deploy("shop", "81", "new");
    let plan = cluster.restore(&backup);
    assert_eq!(outcomes(&plan), [("mail", Outcome::Unchanged, 1), ("web", Outcome::Changed, 3)]);
    assert_eq!(plan.kept, [app("shop")]);
    assert_eq!((cluster.description("web").as_str(), cluster.description("shop").as_str()), ("good", "new"));
}

#[test]
fn an_app_is_not_restored_if_a_newer_app_has_taken_its_port() {
    let mut cluster = TestCluster::new();
    cluster.deploy("a", "80", "");
    cluster.deploy("b", "81", "");
    let backup = cluster.0.fleet.clone();
    cluster.deploy("b", "82", "");
    cluster.deploy("c", "81", "");
    // `c` is not in the backup, so it is kept.
    let plan = cluster.plan(&backup);
    let [RestoreIssue { item, reason }] = &plan.missing[..] else { panic!("{:?}", plan.missing) };
    assert_eq!(item, "app b");
    assert!(reason.contains("port 81 is taken on node n1 by app `c`"), "{reason}");
}

#[test]
fn objects_that_need_a_node_that_has_not_joined_are_reported() {
    let mut old = TestCluster::new();
    let node = NodeId(old.0.fleet.index + 1);
    old.0.apply(Change::AddMember { member: member("n2") }).unwrap();
    old.deploy("web", "80", "");
    let haproxy = Haproxy {
        address: "/run/haproxy.sock".to_owned(),
        node: Some(node),
        backend: "{app}".to_owned(),
        prefix: "flotilla".to_owned(),
        options: String::new(),
    };
    let kind = BalancerKind::Haproxy(haproxy);
    let balancer = Balancer::new(kind);
    old.0.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();

    let mut new = TestCluster::new();
    let no_node = |_: &AppSpec, _| Err("no active node matches its regions and labels".to_owned());
    let plan =
        plan(&new.0.fleet, None, &old.0.fleet, &Keyring::default(), &SitesByTeam::new(), new.now(), no_node);
    let missing: Vec<_> = plan.missing.iter().map(|missing| missing.item.as_str()).collect();
    assert_eq!(missing, ["app web"]);
    new.restore(&old.0.fleet);
    // An earlier version stored the balancer like this, to become active with its node.
    let deferred = DeferredBalancer {
        deferral: Deferral::UntilJoined { node: "n2".to_owned() },
        balancer: Balancer::clone(&old.0.fleet.balancers["edge"]),
    };
    new.0.apply(Change::Restore(RestoreChange::DeferBalancer { name: "edge".to_owned(), deferred })).unwrap();
    assert_eq!(warnings(&new.restore(&old.0.fleet)), [""; 0]);
    assert!(new.0.fleet.balancers.is_empty());
    assert_eq!(codec::decode_fleet(&codec::encode_fleet(&new.0.fleet)).as_ref(), Ok(&new.0.fleet));

    // The node with that name has another id in the new cluster.
    new.0
        .apply(Change::TakeControl { term: 9, node: LOCAL_NODE, day_offset: WallClockOffset::default() })
        .unwrap();
    let id = new.join("n2");
    assert_ne!(id, node);
    let BalancerKind::Haproxy(haproxy) = &new.0.fleet.balancers["edge"].kind else { panic!("not HAProxy") };
    assert_eq!(haproxy.node, Some(id));
}

fn warnings(plan: &Plan) -> Vec<String> {
    plan.warnings.iter().map(|RestoreIssue { item, reason }| format!("{item}: {reason}")).collect()
}

#[test]
fn nodes_that_join_after_the_restore_get_their_own_ports_back() {
    let mut old = TestCluster::new();
    old.deploy("shop", "0", "");
    old.deploy("admin", "0", "");
    let n2 = old.join("n2");
    assert_eq!([old.place("admin", n2), old.place("shop", n2)], [20_000, 20_001], "the reverse of n1");

    let mut new = TestCluster::new();
    assert_eq!(warnings(&new.restore(&old.0.fleet)), [""; 0]);
    assert_eq!([new.port("shop", LOCAL_NODE), new.port("admin", LOCAL_NODE)], [20_000, 20_001]);
    new.complete("shop");
    new.complete("admin");
    new.deploy("later", "0", "");
    new.0.fleet = codec::decode_fleet(&codec::encode_fleet(&new.0.fleet)).unwrap();
    let (n2, renamed) = (new.join("n2"), new.join("renamed"));
    assert_eq!(["later", "shop", "admin"].map(|name| new.place(name, n2)), [20_002, 20_001, 20_000]);
    assert_eq!(["later", "admin", "shop"].map(|name| new.place(name, renamed)), [20_002, 20_001, 20_000]);
    assert!(new.plan(&old.0.fleet).changes.is_empty());
}

#[test]
fn a_port_that_cannot_be_kept_is_reported() {
    let mut old = TestCluster::new();
    old.deploy("shop", "0", "");
    old.deploy("admin", "0", "");

    let mut new = TestCluster::new();
    new.deploy("other", "0", "");
    let moved = "port 20000 of app shop on node n1: it cannot be kept; the app has port 20002 there";
    assert_eq!(warnings(&new.restore(&old.0.fleet)), [moved]);
    assert_eq!(new.port("admin", LOCAL_NODE), 20_001);
}

#[test]
fn an_app_that_was_given_a_fixed_port_returns_to_its_allocated_one() {
    let mut cluster = TestCluster::new();
    cluster.deploy("shop", "0", "");
    let backup = cluster.0.fleet.clone();
    cluster.deploy("shop", "8080", "");
    assert_eq!(warnings(&cluster.restore(&backup)), [""; 0]);
    assert_eq!(cluster.port("shop", LOCAL_NODE), 20_000);
}

#[test]
fn a_restore_that_is_interrupted_after_any_change_is_completed_by_the_next() {
    let mut old = TestCluster::new();
    old.deploy("shop", "0", "");
    old.deploy("admin", "0", "");
    old.deploy("gone", "80", "");
    let target = "10.0.0.1:80".to_owned();
    for order in [TargetOverride::Drain, TargetOverride::Weigh(Some(7))] {
        old.0.apply(Change::SetTarget { app: app("shop"), target: target.clone(), order }).unwrap();
    }
    let chosen = flotilla_raft_store::ChosenTarget { target: target.clone(), address: target.clone() };
    old.coordinate(Transition::ChooseTarget { app: app("shop"), pool: "default".to_owned(), chosen });
    let replicas = Some(Replicas::Count(1));
    old.0.apply(Change::ScaleApp { app: app("admin"), replicas, if_version: None }).unwrap();
    let (apps, kind) = ([app("shop"), app("gone")].into(), BalancerKind::Nginx { node: old.join("n2") });
    let balancer = Balancer { apps, ..Balancer::new(kind) };
    old.0.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();
    old.0.apply(Change::DeleteApp { app: app("gone"), if_version: None }).unwrap();

    let changes = TestCluster::new().plan(&old.0.fleet).changes;
    for done in 0..=changes.len() {
        let mut new = TestCluster::new();
        for change in &changes[..done] {
            new.0.apply(change.clone()).unwrap();
        }
        if let Some(shop) = new.0.fleet.apps.get(&app("shop")) {
            assert_eq!(shop.chosen, old.0.fleet.apps[&app("shop")].chosen);
        }
        assert_eq!(new.restore(&old.0.fleet).missing, []);
        let (fleet, shop) = (&new.0.fleet, &new.0.fleet.apps[&app("shop")]);
        assert_eq!(
            (new.port("shop", LOCAL_NODE), new.port("admin", LOCAL_NODE), shop.version),
            (20_000, 20_001, 1)
        );
        assert_eq!((shop.is_drained(&target), shop.targets[&target].weight), (true, Some(7)));
        assert_eq!(manual_scale(&fleet.apps[&app("admin")]), replicas);
        assert_eq!(fleet.deferred_balancers["edge"].node_name(), Some("n2"));
    }
}

#[test]
fn another_cluster_gets_the_balancers_inactive_until_it_activates_them() {
    let mut old = TestCluster::new();
    old.deploy("web", "80", "");
    let kind = BalancerKind::Nginx { node: LOCAL_NODE };
    let balancer = Balancer::new(kind);
    let put = Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false };
    old.0.apply(put.clone()).unwrap();
    let mut backup = old.0.fleet.clone();
    backup.cluster.id = flotilla_raft_store::ClusterId("other".into());

    let mut new = TestCluster::new();
    for _ in 0..2 {
        let plan = new.restore(&backup);
        assert!(
            warnings(&plan)[0].ends_with("run `flotilla balancer activate edge`"),
            "{:?}",
            warnings(&plan)
        );
    }
    new.join("n2");
    assert!(new.0.fleet.balancers.is_empty());
    assert_eq!(codec::decode_fleet(&codec::encode_fleet(&new.0.fleet)).as_ref(), Ok(&new.0.fleet));

    // A backup of this cluster does not activate it either.
    let mut later = TestCluster::new();
    later.restore(&new.0.fleet);
    assert!(later.0.fleet.balancers.is_empty() && later.0.fleet.deferred_balancers["edge"].is_inactive());

    new.0.apply(put).unwrap();
    assert!(warnings(&new.restore(&backup)).is_empty());
    assert_eq!((new.0.fleet.balancers.len(), new.0.fleet.deferred_balancers.len()), (1, 0));
}

#[test]
fn a_trial_restore_sends_no_access_logs_to_other_machines() {
    let mut old = TestCluster::new();
    for (name, port, output) in [("a", "80", "syslog:udp:10.0.0.5:514"), ("b", "81", "file:b.log")] {
        let spec = spec(name, port, &format!(r#","log":{{"output":"{output}"}}"#));
        old.0.apply(Change::ApplyApps { apps: vec![apply(spec)] }).unwrap();
        old.complete(name);
    }
    let mut new = TestCluster::new();
    new.restore(&crate::api::grpc::restore::trial::without_outside_effects(old.0.fleet.clone()));
    let output = |fleet: &Fleet, name| fleet.apps[&app(name)].spec.log.clone().unwrap().output;
    assert_eq!(output(&new.0.fleet, "a"), flotilla_spec::LogOutput::Stdout);
    assert_eq!(output(&new.0.fleet, "b"), output(&old.0.fleet, "b"));
}

#[test]
fn a_restore_recreates_teams_and_enforces_the_revocations_since_the_backup() {
    use crate::security::teams::fixture::{TestFleet as Teams, USES, spec};
    for (kind, fields) in USES {
        for owner in ["shop", "bank", "nobody"] {
            let mut saved = Teams::with_teams();
            saved.deploy(Some("shop"), spec("web", fields(owner)));
            let mut cluster = TestCluster(Teams::with_teams().0);
            cluster.0.take_control(LOCAL_NODE);
            // It served like this, even if it lacked a grant.
            let plan = cluster.restore(&saved.0.fleet);
            let team = cluster.0.fleet.teams.team_of_app(&app("web"));
            assert_eq!(team, Some("shop"), "{kind} of {owner}: {:?}", plan.missing);
        }
        let mut saved = Teams::with_teams();
        saved.deploy(Some("shop"), spec("web", fields("shop")));
        let mut cluster = TestCluster(Teams::without_teams().0);
        cluster.0.take_control(LOCAL_NODE);
        let (name, (grant, revoke, quotas)) = ("shop".to_owned(), Default::default());
        cluster.0.apply(Change::Team(TeamChange::Update { name, grant, revoke, quotas })).unwrap();
        cluster.restore(&saved.0.fleet);
        assert!(cluster.0.fleet.apps.is_empty(), "{kind}: the grants have been revoked since");
    }
    let (saved, mut cluster) = (Teams::with_teams().0.fleet, TestCluster(Teams::without_teams().0));
    cluster.restore(&saved);
    assert!(cluster.0.fleet.teams.iter().eq(saved.teams.iter()));
}

#[test]
fn a_restored_app_does_not_get_the_secret_that_a_team_has_created_under_its_name() {
    use crate::security::teams::fixture::{TestFleet as Teams, spec};
    let mut saved = Teams::without_teams();
    saved.deploy(None, spec("web", serde_json::json!({ "access": { "basic": { "file": "secret:bank" } } })));
    let plan = TestCluster(Teams::with_teams().0).plan(&saved.0.fleet);
    assert!(plan.missing[0].reason.contains("now belongs to team bank"), "{:?}", plan.missing);
}

#[test]
fn a_restore_reports_the_traffic_that_a_restored_team_takes() {
    use crate::security::teams::fixture::{TestFleet as Teams, http_listener, spec};
    let (mut saved, mut now) = (Teams::with_teams(), Teams::with_teams());
    saved.grant("old", "host=promo.shop.test");
    now.deploy(Some("shop"), spec("web", http_listener(80, &["*.shop.test"])));
    let plan = TestCluster(now.0).plan(&saved.0.fleet);
    assert!(plan.warnings[0].reason.contains("no longer gets the requests for promo.shop.test"));
}

#[test]
fn a_restore_undoes_a_change_of_a_port_that_two_teams_share() {
    use crate::security::teams::fixture::{TestFleet as Teams, http_listener, spec};
    let trusting = |proxy: &str| {
        let mut teams = Teams::with_teams();
        for (team, target) in [("shop", "10.1.0.1:80"), ("bank", "10.2.0.1:80")] {
            let mut fields = http_listener(80, &[&format!("a.{team}.test")]);
            fields["listen"][0]["trusted_proxies"] = serde_json::json!([proxy]);
            fields["targets"] = serde_json::json!([target]);
            fields["placement"] = serde_json::json!({ "require": { "pool": team } });
            teams.deploy(Some(team), spec(team, fields));
        }
        teams.0
    };
    let mut cluster = TestCluster(trusting("10.0.0.2/32"));
    assert_eq!(cluster.restore(&trusting("10.0.0.1/32").fleet).missing, []);
    assert_eq!(cluster.0.fleet.teams.team_of_app(&app("bank")), Some("bank"));
}

#[test]
fn hosts_are_reserved_before_any_app_is_restored_unless_a_running_app_serves_them() {
    let listen = |host: &str| format!(r#"{{"port":80,"protocol":"http","hosts":["{host}"]}}"#);
    let mut old = TestCluster::new();
    old.deploy("admin", &listen("admin.shop.test"), "");
    for (running, is_reserved) in [("*.bank.test", true), ("*.shop.test", false)] {
        let mut new = TestCluster::new();
        new.deploy("web", &listen(running), "");
        let first = new.plan(&old.0.fleet).changes.remove(0);
        new.0.apply(first).unwrap();
        let stored = codec::decode_fleet(&codec::encode_fleet(&new.0.fleet.node_view(LOCAL_NODE))).unwrap();
        assert_eq!(stored.port_reservations.get(&app("admin")).is_some(), is_reserved, "{running}");
    }
}

#[test]
fn the_last_known_good_state_has_the_owners_of_secrets_for_a_stale_backup() {
    let view = crate::security::teams::fixture::TestFleet::with_teams().0.fleet.node_view(LOCAL_NODE);
    assert_eq!(view.teams.team_of(&flotilla_raft_store::Object::Secret("bank".to_owned())), Some("bank"));
}

#[test]
fn a_restore_gives_no_owner_a_spec_of_another() {
    use crate::security::teams::fixture::{TestFleet as Teams, spec};
    let owners = [None, Some("shop"), Some("blog")];
    let fleet = |owner, versions: &[&str]| {
        let mut teams = Teams::with_teams();
        teams.grant("blog", "target-net=10.1.0.0/16");
        for version in versions {
            teams.deploy(owner, spec("web", serde_json::json!({ "description": version })));
        }
        teams.0
    };
    for (old, new) in owners.into_iter().flat_map(|old| owners.map(|new| (old, new))) {
        for versions in [&["new"][..], &["old", "new"]] {
            let plan = TestCluster(fleet(new, versions)).plan(&fleet(old, &["old"]).fleet);
            assert_eq!(
                plan.missing.is_empty(),
                old == new || versions.len() == 2,
                "{old:?} {new:?} {versions:?}"
            );
        }
    }
}

#[test]
fn a_restore_starts_no_aborted_app_and_changes_no_active_balancer() {
    let put = |port| {
        let kind = BalancerKind::AgentCheck { port };
        let balancer = Balancer { apps: [app("shop")].into(), ..Balancer::new(kind) };
        Change::PutBalancer { name: "edge".to_owned(), balancer, replace: true }
    };
    let mut cluster = TestCluster::new();
    let generation = cluster.apply_app("shop", "80", "");
    cluster.0.apply(put(7402)).unwrap();
    cluster.coordinate(Transition::RollBack { app: app("shop"), generation, reason: String::new() });
    let backup = cluster.0.fleet.clone();
    cluster.0.apply(put(7403)).unwrap();
    for mut cluster in [cluster, TestCluster::new()] {
        let (before, plan) = (cluster.0.fleet.clone(), cluster.restore(&backup));
        assert_eq!((plan.warnings.len(), plan.missing.len()), (2, 0), "{plan:?}");
        assert_eq!((cluster.0.fleet.apps, cluster.0.fleet.balancers), (before.apps, before.balancers));
    }
}

#[test]
fn domains_are_restored_before_any_app_and_a_team_gets_only_those_that_it_may_have() {
    use flotilla_raft_store::{DomainChange, Grant, TeamChange};
    let add_team = |cluster: &mut TestCluster, domains: &str| {
        cluster.0.fleet.trust = crate::security::teams::fixture::TestFleet::without_teams().0.fleet.trust;
        let grants =
            [("port", "80"), ("host", "edge.test"), ("target-net", "10.0.0.0/8"), ("domain", domains)];
        let grant = grants.map(|(kind, value)| Grant::parse(kind, value).unwrap()).into();
        let (name, (revoke, quotas)) = ("red".to_owned(), Default::default());
        cluster.0.apply(Change::Team(TeamChange::Update { name, grant, revoke, quotas })).unwrap();
    };
    let create = |cluster: &mut TestCluster| {
        let spec =
            spec("sites", r#"{"port":80,"protocol":"http","hosts":["edge.test"]}"#, r#","domains":{}"#);
        let change = Change::ApplyApps { apps: vec![apply(spec)] };
        cluster.0.apply(change.in_team(Some("red"), cluster.0.fleet.index))
    };
    let (mut old, mut new) = (TestCluster::new(), TestCluster::new());
    add_team(&mut old, "*");
    create(&mut old).unwrap();
    old.complete("sites");
    let (hosts, moved_from) = (vec!["a.test".to_owned(), "b.test".to_owned()], BTreeSet::new());
    old.0
        .apply(DomainChange::Add { app: app("sites"), hosts, moved_from, is_on_demand: false }.into())
        .unwrap();

    add_team(&mut new, "a.test");
    let waiting = plan(
        &new.0.fleet,
        None,
        &old.0.fleet,
        &Keyring::default(),
        &SitesByTeam::new(),
        new.now(),
        |_, _| Err(String::new()),
    );
    waiting.changes.into_iter().for_each(|change| drop(new.0.apply(change).unwrap()));
    assert_eq!(new.0.fleet.domains.len(), 2);
    assert!(create(&mut new).unwrap_err().to_string().contains("must be restored"));
    for change in new.plan(&old.0.fleet).changes {
        new.0.apply(change).unwrap();
        assert!(new.0.fleet.apps.is_empty() || new.0.fleet.domains.get("b.test").is_none());
    }
    assert_eq!((new.0.fleet.apps.len(), new.0.fleet.domains.len()), (1, 1));
}

#[test]
fn a_limited_caller_gets_nothing_of_another_owners_app_that_is_not_restored_yet() {
    use flotilla_raft_store::Domain;

    use crate::security::teams::{
        Scope,
        fixture::{TestFleet as Teams, http_listener, limited, merged, spec, team},
    };
    let site = |name: &str, host: &str| {
        spec(name, merged(http_listener(80, &[host]), serde_json::json!({ "domains": {} })))
    };
    let cluster = || {
        let mut teams = Teams::with_teams();
        teams.grant("shop", "domain=*");
        let mut cluster = TestCluster(teams.0);
        cluster.0.take_control(LOCAL_NODE);
        cluster
    };
    let (mut old, mut new) = (cluster(), cluster());
    for (owner, name, host) in [
        (Some("shop"), "sites", "edge.shop.test"),
        (Some("shop"), "cart", "cart.shop.test"),
        (None, "admin", "admin.plain.test"),
    ] {
        let change = Change::ApplyApps { apps: vec![apply(site(name, host))] };
        old.0.apply(change.in_team(owner, old.0.fleet.index)).unwrap();
        old.complete(name);
    }
    old.0.fleet.domains.insert("a.customer.test", Domain::new(app("sites"), Timestamp(0)));
    let (keyring, sites) = (Keyring::default(), SitesByTeam::new());
    let waiting =
        plan(&new.0.fleet, None, &old.0.fleet, &keyring, &sites, new.now(), |_, _| Err(String::new()));
    waiting.changes.into_iter().for_each(|change| drop(new.0.apply(change).unwrap()));

    for (scope, name, host, expected) in [
        (limited("si*"), "sites", "ci.test", "not restored yet"),
        (limited("cart"), "cart", "ci.test", "not restored yet"),
        (team("bank"), "cart", "a.bank.test", "not restored yet"),
        (team("shop"), "admin", "a.shop.test", "not restored yet"),
        (limited("ci"), "ci", "admin.plain.test", "another app serves"),
        (limited("ci"), "ci", "*.plain.test", "another app serves"),
        (limited("ci"), "ci", "*.customer.test", "customer's domain"),
        (limited("ci"), "ci", "ci.test", ""),
        (limited("admin"), "admin", "admin.plain.test", ""),
        (team("shop"), "cart", "cart.shop.test", ""),
        (Scope::default(), "sites", "admin.plain.test", ""),
    ] {
        let denial = scope.check_apply(&new.0.fleet, &[&site(name, host)]).err();
        let message = denial.map(|denial| denial.message).unwrap_or_default();
        assert!(
            message.contains(expected) && message.is_empty() == expected.is_empty(),
            "{name} {host}: {message}"
        );
    }
    let change = Change::ApplyApps { apps: vec![apply(site("ci", "ci.test"))] };
    new.0.apply(change).unwrap();
    let hosts = ["admin.plain.test".to_owned()];
    assert!(limited("ci").check_domains(&new.0.fleet, &app("ci"), &hosts, &BTreeSet::new()).is_err());
    assert_eq!(new.restore(&old.0.fleet).missing, []);
    assert_eq!((new.0.fleet.apps.len(), new.0.fleet.domains.len()), (4, 1));
}

#[test]
fn a_restore_warns_if_a_domain_takes_requests_from_a_wildcard() {
    use flotilla_raft_store::Domain;
    let listen = |host: &str| format!(r#"{{"port":80,"protocol":"http","hosts":["{host}"]}}"#);
    let mut old = TestCluster::new();
    let sites = spec("sites", &listen("edge.test"), r#","domains":{}"#);
    old.0.apply(Change::ApplyApps { apps: vec![apply(sites)] }).unwrap();
    old.complete("sites");
    old.0.fleet.domains.insert("a.shop.test", Domain::new(app("sites"), Timestamp(0)));
    for (running, warns) in [("*.bank.test", false), ("*.shop.test", true)] {
        let mut new = TestCluster::new();
        new.deploy("web", &listen(running), "");
        let warnings = new.restore(&old.0.fleet).warnings;
        assert_eq!(warnings.iter().any(|it| it.reason.contains("a.shop.test")), warns, "{warnings:?}");
        assert_eq!(new.plan(&old.0.fleet).warnings, []);
    }
}

#[test]
fn a_restored_domain_goes_to_no_other_owner_and_takes_no_site() {
    use flotilla_raft_store::Domain;

    use crate::security::teams::fixture::{TestFleet as Teams, http_listener, merged, spec};
    let fleet = |owner: Option<&str>| {
        let mut teams = Teams::with_teams();
        for team in ["shop", "bank"] {
            teams.grant(team, "domain=*");
        }
        let host = format!("edge.{}.test", owner.unwrap_or("plain"));
        teams.deploy(
            owner,
            spec("sites", merged(http_listener(80, &[&host]), serde_json::json!({ "domains": {} }))),
        );
        teams
    };
    let restores = |old, now: Teams, sites: anyhow::Result<BTreeSet<String>>| {
        let (mut backup, cluster) = (fleet(old).0.fleet, TestCluster(now.0));
        backup.domains.insert("a.example", Domain::new(app("sites"), Timestamp(0)));
        let (keyring, sites) = (Keyring::default(), [("shop".to_owned(), sites)].into());
        let plan = plan(&cluster.0.fleet, None, &backup, &keyring, &sites, cluster.now(), |_, _| {
            Ok(vec![LOCAL_NODE])
        });
        let is_restored = plan.keys.iter().any(|item| item.starts_with("domains of"));
        assert!(is_restored || !plan.missing.is_empty(), "{plan:?}");
        is_restored
    };
    let (shop, none) = (Some("shop"), || Ok(BTreeSet::new()));
    assert!(restores(shop, fleet(shop), none()));
    assert!(!restores(shop, fleet(Some("bank")), none()));
    assert!(!restores(shop, fleet(shop), Ok(["a.example".to_owned()].into())));
    assert!(!restores(shop, fleet(shop), Err(anyhow::anyhow!("no response"))));
    assert!(restores(None, fleet(None), none()));
    let mut granted = fleet(None);
    granted.grant("bank", "host=*.example");
    assert!(!restores(None, granted, none()));
}
