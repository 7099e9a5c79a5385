use flotilla_raft_store::{AppChanged, DayOffset, Haproxy, Member, Step, Transition};
use flotilla_spec::Replicas;

use super::*;
use crate::rollout::plan::testing::{Log, app, member, spec};

const ME: NodeId = NodeId(1);

/// A fleet with one node, which carries everything.
struct Site(Log);

impl Site {
    fn new() -> Self {
        let mut log = Log::new();
        let member = Member { binary_version: env!("CARGO_PKG_VERSION").to_owned(), ..member("n1") };
        log.apply(Change::UpdateMember { node: ME, member }).unwrap();
        log.take_control(ME);
        Self(log)
    }

    fn applies(&mut self, name: &str, port: &str, words: &str) -> GenerationId {
        let spec = spec(name, port, &format!(r#","description":"{words}""#));
        self.0.apply(Change::ApplyApps { apps: vec![apply(spec)] }).unwrap();
        self.0.fleet.apps[&app(name)].wanted
    }

    fn coordinates(&mut self, transition: Transition) {
        let term = self.0.fleet.cluster.controller.term;
        self.0.apply(Change::Coordinate { term, transition }).unwrap();
    }

    fn serves(&mut self, name: &str, port: &str, words: &str) {
        let (generation, name) = (self.applies(name, port, words), app(name));
        let shifting = Step::Shifting { since: self.0.now, percent: 100 };
        for step in [Step::Ready, shifting, Step::Done] {
            let (app, steps) = (name.clone(), vec![(ME, step)]);
            self.coordinates(Transition::Advance { app, generation, steps, why: String::new() });
        }
        self.coordinates(Transition::Complete { app: name, generation });
    }

    fn plan(&self, backup: &Fleet) -> Plan {
        plan(&self.0.fleet, backup, self.0.now, |_| Ok(vec![ME]), |_| false)
    }

    /// Makes a plan and carries it out.
    fn restores(&mut self, backup: &Fleet) -> Plan {
        let plan = self.plan(backup);
        for change in &plan.changes {
            self.0.apply(change.clone()).unwrap();
        }
        plan
    }

    fn words(&self, name: &str) -> String {
        self.0.fleet.apps[&app(name)].spec.description.clone()
    }
}

fn apply(spec: AppSpec) -> ApplyApp {
    ApplyApp { spec, if_version: None, placed: vec![ME] }
}

fn outcomes(plan: &Plan) -> Vec<(&str, Outcome, u64)> {
    let outcome = |app: &AppChanged| (app.outcome, app.version);
    let mut all: Vec<_> = plan.apps.iter().map(|app| (app.app.as_str(), outcome(app))).collect();
    all.sort_by_key(|(name, _)| *name);
    all.into_iter().map(|(name, (outcome, version))| (name, outcome, version)).collect()
}

#[test]
fn into_a_new_cluster_everything_comes_back_with_its_versions() {
    let mut old = Site::new();
    old.serves("web", "80", "one");
    old.serves("web", "80", "two");
    // A version that failed does not come back.
    let bad = old.applies("web", "80", "bad");
    let reason = "it fails".to_owned();
    old.coordinates(Transition::RollBack { app: app("web"), generation: bad, reason });
    let missing = String::new();
    old.coordinates(Transition::RolledBack { app: app("web"), generation: bad, missing });
    old.serves("mail", "25", "mail");
    let replicas = Some(Replicas::Count(1));
    old.0.apply(Change::ScaleApp { app: app("mail"), replicas, if_version: None }).unwrap();
    let target = old.0.fleet.apps[&app("mail")].spec.targets[0].address.clone();
    let order = TargetOrder::Drain;
    old.0.apply(Change::SetTarget { app: app("mail"), target: target.clone(), order }).unwrap();
    let kind = BalancerKind::AgentCheck { port: 7402 };
    let balancer = Balancer { apps: [app("web")].into(), min_interval: std::time::Duration::ZERO, kind };
    old.0.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();

    let mut new = Site::new();
    let plan = new.restores(&old.0.fleet);
    assert_eq!(outcomes(&plan), [("mail", Outcome::Created, 1), ("web", Outcome::Created, 4)]);
    assert_eq!((plan.missing.as_slice(), plan.balancers.as_slice()), (&[][..], &["edge".to_owned()][..]));
    assert_eq!(new.words("web"), "two");
    let history = &new.0.fleet.apps[&app("web")].history;
    let told: Vec<_> = history.iter().map(|entry| (entry.version, entry.outcome)).collect();
    let (done, back) = (Some(RolloutState::Completed), Some(RolloutState::RolledBack));
    assert_eq!(told, [(1, done), (2, done), (3, back), (4, None)]);
    assert_eq!(new.0.fleet.apps[&app("mail")].scale.unwrap().replicas, Replicas::Count(1));

    assert!(new.0.fleet.apps[&app("mail")].is_drained(&target));

    // Restoring again changes nothing.
    let again = new.plan(&old.0.fleet);
    assert!(again.changes.is_empty() || again.apps.iter().all(|app| app.outcome == Outcome::Unchanged));
}

#[test]
fn a_restored_app_waits_for_no_promotion() {
    let mut site = Site::new();
    site.serves("web", "80", "one");
    let backup = site.0.fleet.clone();
    site.serves("web", "80", "two");
    let is_expedited = |fleet: &Fleet| pace::is_expedited(fleet, &app("web"), fleet.apps[&app("web")].wanted);
    // The restore is interrupted after its first change, and repeated.
    let first = site.plan(&backup).changes.remove(0);
    site.0.apply(first).unwrap();
    assert!(!is_expedited(&site.0.fleet));
    assert_eq!(site.restores(&backup).missing, []);
    assert!(is_expedited(&site.0.fleet));
    assert_eq!(site.words("web"), "one");
}

#[test]
fn into_the_same_cluster_only_what_differs_moves_and_what_came_later_stays() {
    let mut site = Site::new();
    site.serves("web", "80", "good");
    site.serves("mail", "25", "mail");
    let backup = site.0.fleet.clone();
    site.serves("web", "80", "broken");
    site.serves("shop", "81", "new");
    let plan = site.restores(&backup);
    assert_eq!(outcomes(&plan), [("mail", Outcome::Unchanged, 1), ("web", Outcome::Changed, 3)]);
    assert_eq!(plan.kept, [app("shop")]);
    assert_eq!((site.words("web").as_str(), site.words("shop").as_str()), ("good", "new"));
}

#[test]
fn a_port_that_another_app_took_meanwhile_comes_free_when_that_goes_back() {
    let mut site = Site::new();
    site.serves("a", "80", "");
    site.serves("b", "81", "");
    let backup = site.0.fleet.clone();
    site.serves("b", "82", "");
    site.serves("c", "81", "");
    // `c` is not in the backup, and stays.
    let plan = site.plan(&backup);
    let [Missing { what, why }] = &plan.missing[..] else { panic!("{:?}", plan.missing) };
    assert_eq!(what, "app b");
    assert!(why.contains("port 81 is taken on node n1 by app `c`"), "{why}");
}

#[test]
fn what_needs_a_node_that_is_not_there_yet_is_named() {
    let mut old = Site::new();
    let node = NodeId(old.0.fleet.index + 1);
    old.0.apply(Change::AddMember { member: member("n2") }).unwrap();
    old.serves("web", "80", "");
    let haproxy = Haproxy {
        address: "/run/haproxy.sock".to_owned(),
        node: Some(node),
        backend: "{app}".to_owned(),
        prefix: "flotilla".to_owned(),
        options: String::new(),
    };
    let kind = BalancerKind::Haproxy(haproxy);
    let balancer = Balancer { apps: BTreeSet::new(), min_interval: std::time::Duration::ZERO, kind };
    old.0.apply(Change::PutBalancer { name: "edge".to_owned(), balancer, replace: false }).unwrap();

    let mut new = Site::new();
    let no_node = |_: &AppSpec| Err("no active node matches its regions and labels".to_owned());
    let plan = plan(&new.0.fleet, &old.0.fleet, new.0.now, no_node, |_| false);
    let missing: Vec<_> = plan.missing.iter().map(|missing| missing.what.as_str()).collect();
    assert_eq!(missing, ["app web", "balancer edge"]);

    // The node with that name has another id in the new cluster.
    new.0.apply(Change::TakeControl { term: 9, node: ME, day_offset: DayOffset::default() }).unwrap();
    new.0.apply(Change::AddMember { member: member("n2") }).unwrap();
    let id = new.0.fleet.members.keys().copied().next_back().unwrap();
    assert_ne!(id, node);
    assert!(new.restores(&old.0.fleet).missing.is_empty());
    let BalancerKind::Haproxy(haproxy) = &new.0.fleet.balancers["edge"].kind else { panic!("it is HAProxy") };
    assert_eq!(haproxy.node, Some(id));
}
