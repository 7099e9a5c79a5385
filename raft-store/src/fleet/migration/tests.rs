use flotilla_spec::{AppName, AppSpec, Format, parse};
use prost::Message as _;

use super::*;
use crate::{
    ApplyApp, Availability, Balancer, BalancerKind, ClusterId, DeferredBalancer, Invitation, Invitee,
    KeyDigest, ListenerHost, NodeId, Outcome, Reservation, Step, StopReason, Timestamp, Transition, Trust,
    TrustChange, codec, fleet::sync::FileDigest, testing::member,
};

const OLD: &str = "0.5.0";
const NEW: &str = "0.6.0";
const NODE: NodeId = NodeId(1);

struct Log(Fleet);

impl Log {
    /// A cluster that the first version has created, with one member for each.
    fn new(versions: &[&str]) -> Self {
        let mut log = Self(Fleet::default());
        for (version, number) in versions.iter().zip(1..) {
            let member = member(&format!("n{number}"), version);
            log.replay(match number {
                1 => Change::InitCluster { id: ClusterId("1".to_owned()), name: String::new(), member },
                _ => Change::AddMember { member },
            });
        }
        log
    }

    fn upgrade(&mut self, number: u64) {
        self.replay(Change::UpdateMember {
            node: NodeId(number),
            member: member(&format!("n{number}"), NEW),
        });
    }

    /// Applies an entry that is in the log already.
    fn replay(&mut self, change: Change) -> Reply {
        let reply = self.0.apply(self.0.index + 1, &command(change)).unwrap();
        assert_eq!(codec::decode_fleet(&codec::encode_fleet(&self.0)).unwrap(), self.0);
        reply
    }

    /// Does what the leader does.
    fn propose(&mut self, change: Change) -> Result<Reply, String> {
        match self.0.admit(&command(change.clone())).map_err(|error| error.to_string())? {
            Admission::Propose => {}
            Admission::ProposeAs(old) => return Ok(self.replay(*old)),
            Admission::ProposeAfter(first) => drop(self.replay(*first)),
            Admission::Reply(result) => return result.map_err(|rejection| rejection.to_string()),
        }
        Ok(self.replay(change))
    }

    fn coordinate(&mut self, transition: impl FnOnce(AppName, crate::GenerationId) -> Transition) {
        let app = AppName::parse("web").unwrap();
        let generation = self.0.apps[&app].wanted;
        self.replay(Change::Coordinate { term: 0, transition: transition(app, generation) });
    }

    fn complete(&mut self) {
        for step in [Step::Shifting { since: Timestamp(1), percent: 100 }, Step::Done] {
            let (steps, why) = (vec![(NODE, step)], String::new());
            self.coordinate(|app, generation| Transition::Advance { app, generation, steps, why });
        }
        self.coordinate(|app, generation| Transition::Complete { app, generation });
    }

    fn roll_back(&mut self) {
        let app = AppName::parse("web").unwrap();
        self.propose(Change::Rollback { app, to: None, if_version: None, placed: vec![NODE] }).unwrap();
        self.complete();
    }
}

fn command(change: Change) -> Command {
    Command { request: None, time: Timestamp(1), change }
}

fn web(fields: &str) -> AppSpec {
    let text = format!("[[app]]\nname = 'web'\nlisten = ['http:80']\ntargets = ['a:80']\n{fields}");
    parse(&text, Format::Toml).unwrap().remove(0)
}

fn apps(spec: AppSpec) -> Vec<ApplyApp> {
    vec![ApplyApp { spec, if_version: None, placed: vec![NODE] }]
}

fn apply(fields: &str) -> Change {
    Change::ApplyApps { apps: apps(web(fields)) }
}

/// The spec with `fields` as 0.5 stores it, after sync has sent that with `sent`.
fn labelled(fields: &str, sent: &str, suffix: &str) -> Change {
    let (mut spec, digest) = (web(fields), FileDigest::of(&web(sent)).0);
    spec.labels.insert(SYNC_STATE_LABEL.to_owned(), format!("{digest:016x}-{suffix}"));
    Change::ApplyApps { apps: apps(spec) }
}

#[test]
fn a_new_cluster_is_finalized_and_refuses_nodes_of_the_previous_release() {
    let join = |version| Change::AddMember { member: member("n9", version) };
    for (founder, newcomer, is_admitted) in
        [(NEW, NEW, true), (NEW, OLD, false), (OLD, OLD, true), (OLD, NEW, true), (OLD, "0.4.0", false)]
    {
        let mut log = Log::new(&[founder]);
        assert_eq!(log.0.is_finalized(), founder == NEW);
        assert_eq!(log.propose(join(newcomer)).is_ok(), is_admitted, "{founder} {newcomer}");
    }
}

#[test]
fn while_versions_are_mixed_applies_and_finalizing_name_the_nodes_to_upgrade() {
    let mut log = Log::new(&[OLD, OLD, OLD]);
    log.upgrade(1);
    let behind = "must wait until all nodes are upgraded: n2 runs 0.5.0, n3 runs 0.5.0";
    assert_eq!(log.propose(apply("")), Err(format!("an apply {behind}")));
    assert_eq!(log.propose(Change::Finalize), Err(format!("finalizing the upgrade {behind}")));
    assert!(log.0.clone().apply(9, &command(Change::Finalize)).is_err());
    log.upgrade(2);
    log.propose(Change::SetAvailability { node: NodeId(3), availability: Availability::Left }).unwrap();
    assert!(!log.0.is_finalized());
    log.propose(Change::Finalize).unwrap();
    assert!(log.0.is_finalized() && !log.0.is_readable_by(OLD));
    assert!(!log.0.is_changed_by(&command(Change::Finalize)));
}

#[test]
fn only_an_apply_that_changes_something_finalizes() {
    let mut log = Log::new(&[OLD]);
    for fields in ["description = 'one'", "description = 'two'"] {
        log.replay(apply(fields));
        log.complete();
    }
    log.upgrade(1);
    log.roll_back();
    let index = log.0.index;
    let Ok(Reply::Apps { apps: unchanged }) = log.propose(apply("description = 'one'")) else { panic!() };
    assert_eq!(unchanged[0].outcome, Outcome::Unchanged);
    let conflict = vec![ApplyApp { if_version: Some(9), ..apps(web("")).remove(0) }];
    assert!(log.propose(Change::ApplyApps { apps: conflict }).unwrap_err().contains("version conflict"));
    let revoke = Change::Trust(TrustChange::RevokeToken { name: "ci".to_owned() });
    assert!(log.propose(revoke).unwrap_err().ends_with("the upgrade is not finalized"));
    assert!(log.0.index == index && log.0.is_readable_by(OLD));

    log.propose(Change::By { who: "ann".to_owned(), change: Box::new(apply("")) }).unwrap();
    assert!(log.0.is_finalized());
    let audit = Vec::from_iter(log.0.audit.iter().map(|entry| (entry.who.as_str(), entry.what.as_str())));
    assert_eq!(audit, [("ann", "finalize the upgrade"), ("ann", "apply web")]);
}

#[test]
fn a_replay_enters_level_4_where_0_5_did() {
    let mut log = Log::new(&[OLD]);
    log.replay(apply(""));
    assert!(log.0.format_level() == 3 && !log.0.follows(Rule::GrantedPortsLast));
    log.replay(Change::By { who: "ann".to_owned(), change: Box::new(apply("cancel_on_half_close = true")) });
    assert!(log.0.format_level() == 4 && log.0.follows(Rule::GrantedPortsLast));
}

#[test]
fn a_running_sync_finalizes_nothing_and_keeps_the_rollbacks_of_0_5() {
    let [good, bad, edit] = ["good", "bad", "edit"].map(|text| format!("description = '{text}'"));
    for (is_rolled_back, is_edited) in [(false, false), (true, false), (true, true)] {
        let mut log = Log::new(&[OLD]);
        for (fields, version) in [(&good, "1"), (&bad, "2")] {
            log.replay(labelled(fields, fields, version));
            log.complete();
        }
        if is_rolled_back {
            log.roll_back();
        }
        if is_edited {
            log.replay(labelled(&edit, &bad, "held"));
            log.complete();
        }
        log.upgrade(1);
        assert_eq!(log.0.finalized().holds(&web(&bad)), is_rolled_back);
        if !is_rolled_back {
            let mut spec = web(&bad);
            log.0.carry_sync_label(&mut spec);
            log.propose(Change::SyncApps { apps: apps(spec) }).unwrap();
        }
        assert!(!log.0.is_finalized());
        log.propose(Change::Finalize).unwrap();
        assert_eq!([log.0.holds(&web(&bad)), log.0.holds(&web(&good))], [is_rolled_back, false]);
        let mut changed = web("description = 'new'");
        log.0.carry_sync_label(&mut changed);
        assert!(changed.labels.is_empty());
    }
}

#[test]
fn a_sync_finalizes_only_with_a_spec_that_it_has_not_sent_before() {
    let [file, edit, commit] = ["file", "edit", "commit"].map(|text| format!("description = '{text}'"));
    let mut log = Log::new(&[OLD]);
    for (fields, suffix) in [(&file, "1"), (&edit, "edited")] {
        log.replay(labelled(fields, &file, suffix));
        log.complete();
    }
    log.upgrade(1);
    let sync = |fields: &str| Change::SyncApps { apps: apps(web(fields)) };
    assert!(log.propose(sync(&file)).unwrap_err().starts_with("a sync that only reverts edits would keep"));
    log.propose(sync(&commit)).unwrap();
    assert!(log.0.is_finalized());
}

#[test]
fn sync_holds_an_unchanged_file_whose_tables_now_inherit() {
    let file = |more: &str| {
        format!(
            "cors = {{ origins = ['https://a.test'], credentials = true }}\n\
             route = [{{ match.path_prefix = '/b', cors = {{ origins = ['https://b.test']{more} }} }}]"
        )
    };
    let (unchanged, as_it_was_meant) = (file(""), file(", credentials = false"));
    for is_edited in [false, true] {
        let mut log = Log::new(&[OLD]);
        log.replay(labelled(&as_it_was_meant, &as_it_was_meant, "1"));
        log.complete();
        if is_edited {
            log.replay(labelled(
                &format!("description = 'a'\n{as_it_was_meant}"),
                &as_it_was_meant,
                "edited",
            ));
            log.complete();
        }
        log.upgrade(1);
        log.propose(Change::Finalize).unwrap();
        let changed = [as_it_was_meant.clone(), file(", max_age = '1h'")];
        assert!(log.0.holds(&web(&unchanged)) && !changed.iter().any(|file| log.0.holds(&web(file))));
        log.propose(apply(&unchanged)).unwrap();
        assert!(!log.0.holds(&web(&unchanged)));
    }
}

#[test]
fn an_inactive_balancer_and_a_reserved_host_are_stored_in_the_form_of_0_5_until_the_cluster_is_finalized() {
    for node in [None, Some("n7")] {
        let mut log = Log::new(&[OLD]);
        log.upgrade(1);
        let balancer = Balancer {
            apps: [].into(),
            labels: Default::default(),
            hides_clients: false,
            min_interval: Default::default(),
            kind: BalancerKind::Nginx { node: NODE },
        };
        log.0.deferred_balancers.insert("edge".to_owned(), DeferredBalancer::inactive(balancer, node));
        let has_prefix =
            |log: &Log| String::from_utf8_lossy(&codec::encode_fleet(&log.0)).contains("inactive:");
        let (spec, ports) = (web("hosts = ['a.test']"), [("n1".to_owned(), vec![20_000])].into());
        let hosts = ListenerHost::all_of(&spec).collect();
        log.0.port_reservations.insert(spec.name, Reservation { ports, hosts });
        let nodes = |log: &Log| {
            let snapshot = codec::fleet::wire::Fleet::decode(&codec::encode_fleet(&log.0)[1..]).unwrap();
            snapshot.port_reservations[0].nodes.len()
        };
        log.upgrade(1);
        assert!(has_prefix(&log) && nodes(&log) == 2);
        log.replay(Change::Finalize);
        assert!(!has_prefix(&log) && nodes(&log) == 1);
    }
}

#[test]
fn only_an_event_of_0_5_takes_its_team_from_its_text() {
    let team = |stored: Option<&str>, message| wire::read_event_team(stored.map(str::to_owned), message);
    assert_eq!(team(None, "sync from team shop/ci: failed").as_deref(), Some("shop"));
    assert_eq!(team(Some("bank"), "sync from team shop/ci: failed").as_deref(), Some("bank"));
    assert_eq!([team(Some(""), "sync from team shop/ci: failed"), team(None, "team shop/ci")], [None, None]);
}

#[test]
fn the_expiry_and_the_pin_of_an_invitation_are_stored_in_the_form_of_0_5_until_the_cluster_is_finalized() {
    for (pin, note) in [(Some("1f3a"), ", CA 1f3a"), (None, "")] {
        let mut log = Log::new(&[OLD]);
        log.upgrade(1);
        log.replay(Change::Trust(TrustChange::Secure { trust: Box::new(Trust::default()) }));
        let invitation = Invitation {
            expires: Some(Timestamp(6_123)),
            pin: pin.map(str::to_owned),
            ..Invitation::new(Invitee::Secret(KeyDigest([1; 32])), Timestamp(9), 1, "ann".to_owned())
        };
        let invite = TrustChange::Invite { name: "join".to_owned(), invitation: invitation.clone() };
        let invite = Change::By { who: "ann".to_owned(), change: Box::new(Change::Trust(invite)) };
        let old_json = format!(r#""until":9,"uses":1,"by":"ann (until 1970-01-01T00:00:06.123Z{note})"}}"#);
        let is_old = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(&old_json);

        let Ok(Admission::ProposeAs(old)) = log.0.admit(&command(invite.clone())) else { panic!() };
        assert!(is_old(codec::encode_batch(&crate::Batch(vec![command(*old.clone())]))));
        log.propose(invite.clone()).unwrap();
        assert_eq!(log.0.trust.as_ref().unwrap().invitations["join"], invitation);
        assert!(is_old(codec::encode_fleet(&log.0)));

        log.replay(Change::Finalize);
        assert_eq!(log.0.admit(&command(invite)), Ok(Admission::Propose));
        log.replay(*old);
        assert_eq!(log.0.trust.as_ref().unwrap().invitations["join"], invitation);
        assert!(!is_old(codec::encode_fleet(&log.0)));
    }
}

#[test]
fn the_ca_of_a_certificate_and_of_an_order_is_a_mark_only_until_the_cluster_is_finalized() {
    use crate::{Authority, Blob, Certificate, CertificateChange, OpenOrder, OrderChange, Origin};

    let (key, directory) = (Blob::default(), Some("https://two.test/".to_owned()));
    let (chain, origin) = ("PEM\n".to_owned(), Origin::Ordered);
    let certificate = Certificate { chain, key: key.clone(), origin, directory, since: Timestamp(0) };
    let order = OpenOrder { authority: Authority::Fallback, url: "u".to_owned(), key, proof: None };
    let issuer = OrderChange::Issuer { settings: flotilla_spec::Acme::default() };
    for (change, mark) in [
        (CertificateChange::put("a.test".to_owned(), certificate), "# ACME directory: https://two.test/"),
        (CertificateChange::Order(OrderChange::Begin { host: "a.test".to_owned(), order }), "u#fallback"),
    ] {
        let change = Change::By { who: "ann".to_owned(), change: Box::new(Change::Certificate(change)) };
        let is_marked = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(mark);
        let entry = |change: &Change| codec::encode_batch(&crate::Batch(vec![command(change.clone())]));
        let mut log = Log::new(&[OLD]);
        log.upgrade(1);
        log.replay(Change::Trust(TrustChange::Secure { trust: Box::new(Trust::default()) }));
        log.replay(Change::Certificate(CertificateChange::Order(issuer.clone())));
        let mut direct = Log(log.0.clone());
        direct.replay(change.clone());

        let Ok(Admission::ProposeAs(old)) = log.0.admit(&command(change.clone())) else { panic!() };
        assert!(is_marked(entry(&old)) && !is_marked(entry(&change)));
        log.replay(*old);
        assert_eq!(log.0, direct.0);
        assert!(is_marked(codec::encode_fleet(&log.0)));

        log.replay(Change::Finalize);
        assert_eq!(log.0.admit(&command(change)), Ok(Admission::Propose));
        assert!(!is_marked(codec::encode_fleet(&log.0)));
    }
}

#[test]
fn only_a_rollout_of_0_5_takes_the_kind_of_its_reason_from_its_text() {
    let failure = |text: &str| Some(StopReason::Failure(text.to_owned()));
    for (reason, from_text) in [
        (None, None),
        (Some(StopReason::PausedByUser), Some(StopReason::PausedByUser)),
        (Some(StopReason::AbortedByUser), Some(StopReason::AbortedByUser)),
        (failure("no progress"), failure("no progress")),
        (failure("paused by a user"), Some(StopReason::PausedByUser)),
        (failure(""), None),
    ] {
        let rollout = crate::Rollout { reason, ..crate::Rollout::new(None, [].into(), Timestamp(1)) };
        let stored: codec::fleet::wire::Rollout = (&rollout).into();
        let old = codec::fleet::wire::Rollout { reason_kind: 0, ..stored.clone() };
        assert_eq!(crate::Rollout::try_from(stored), Ok(rollout));
        assert_eq!(crate::Rollout::try_from(old).unwrap().reason, from_text);
    }
}
