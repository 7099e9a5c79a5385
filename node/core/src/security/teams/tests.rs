use std::collections::BTreeSet;

use flotilla_raft_store::{
    ApplyResult, Change, NodeId, Origin, Rejection, Step, TeamChange, Transition, TrustChange,
};
use serde_json::{Value, json};

use super::{fixture::*, grants::missing_grants, *};
use crate::testing::app;

#[track_caller]
fn check(result: Result<(), Denial>, expected: &str) {
    match result {
        Ok(()) => assert_eq!(expected, "", "the change was allowed"),
        Err(Denial { message, help, .. }) => {
            assert!(
                !expected.is_empty() && format!("{message}; {help}").contains(expected),
                "{message}; {help}"
            );
        }
    }
}

impl TestFleet {
    /// Checks whether a caller is authorized to apply a test spec. `expected` is a substring of the denial message, or
    /// empty if the spec must be allowed.
    #[track_caller]
    fn check(&self, scope: &Scope, fields: Value, expected: &str) {
        let spec = spec("shop-new", fields);
        check(scope.check_apply(&self.0.fleet, &[&spec]), expected);
    }

    /// Gives the team `shop` an app that takes domains, and the grants.
    fn with_domains(grants: &str) -> Self {
        let mut fixture = Self::with_teams();
        fixture.grant("shop", grants);
        let fields = merged(http_listener(80, &["edge.shop.test"]), json!({ "domains": {} }));
        fixture.deploy(Some("shop"), spec("sites", fields));
        fixture
    }

    #[track_caller]
    fn check_domain(&self, host: &str, expected: &str) {
        check(
            team("shop").check_domains(&self.0.fleet, &app("sites"), &[host.to_owned()], &[].into()),
            expected,
        );
    }
}

#[test]
fn a_limited_caller_takes_no_site_of_a_default_app_and_no_domain_that_awaits_a_restore() {
    let (mut fixture, sites) = (TestFleet::with_teams(), app("sites"));
    fixture.deploy(None, spec("sites", http_listener(80, &["edge.example"])));
    let add = |fixture: &TestFleet, scope: &Scope, host: &str| {
        scope.check_domains(&fixture.0.fleet, &sites, &[host.to_owned()], &["site.example".to_owned()].into())
    };
    check(add(&fixture, &limited("sites"), "a.nobody.test"), "");
    fixture.deploy(None, spec("rest", json!({ "listen": ["https:443"] })));
    for host in ["site.example", "a.nobody.test"] {
        check(add(&fixture, &Scope::default(), host), "");
        check(add(&fixture, &limited("sites"), host), "a certificate of another owner");
        check(add(&fixture, &Scope::of_app(&sites), host), "a certificate of another owner");
    }
    for (scope, expected) in
        [(Scope::default(), ""), (team("shop"), "not restored"), (limited("*"), "not restored")]
    {
        check(scope.check_domains_of(&fixture.0.fleet, &app("absent")), expected);
    }
}

#[test]
fn a_team_may_use_its_own_resources_of_every_kind_and_no_others() {
    let fixture = TestFleet::with_teams();
    for (kind, fields) in USES {
        for owner in ["shop", "bank", "nobody"] {
            let result = team("shop").check_specs(&fixture.0.fleet, &[&spec("shop-new", fields(owner))]);
            let expected = if owner == "shop" { Ok(()) } else { Err("E0620") };
            assert_eq!(
                result.clone().map_err(|denial| denial.code),
                expected,
                "{kind} of {owner}: {result:?}"
            );
        }
    }
}

#[test]
fn the_grant_that_a_denial_names_allows_the_spec() {
    for (kind, fields) in USES.iter().filter(|(kind, _)| *kind != "nodes") {
        let (mut fixture, spec) = (TestFleet::with_teams(), spec("shop-new", fields("nobody")));
        let grants =
            missing_grants(&fixture.0.fleet, "shop", &spec).into_iter().filter_map(|missing| missing.grant);
        fixture.update("shop", grants.collect(), BTreeMap::new());
        assert_eq!(team("shop").check_specs(&fixture.0.fleet, &[&spec]), Ok(()), "{kind}");
    }
}

#[test]
fn the_grants_of_a_team_apply_regardless_of_who_applies_its_app() {
    let mut fixture = TestFleet::with_teams();
    fixture.check(&Scope::default(), http_listener(81, &[]), "");
    fixture.deploy(Some("shop"), spec("shop-new", json!({})));
    fixture.check(&Scope::default(), http_listener(81, &[]), "flotilla team grant shop --port 81");
    fixture.check(&team("bank"), json!({}), "does not belong to team bank");
    fixture.check(&limited("shop-*"), json!({}), "belongs to team shop");
}

#[test]
fn wide_grants_exclude_local_addresses_and_what_other_teams_own() {
    let mut fixture = TestFleet::with_teams();
    fixture.grant("shop", "target-net=0.0.0.0/0 target-net=::/0 secret=* cert=*");
    for (target, grant) in [
        ("127.0.0.1:7401", "127.0.0.1/32"),
        ("0.0.0.0:7401", "127.0.0.1/32"),
        ("LocalHost.:7401", "127.0.0.1/32"),
        ("[::]:7401", "::1/128"),
        ("169.254.0.9:80", "169.254.0.9/32"),
    ] {
        fixture.check(&team("shop"), json!({ "targets": [target] }), &format!("--target-net {grant}"));
    }
    let passwords = |file| json!({ "access": { "basic": { "file": file } } });
    fixture.check(&team("shop"), passwords("/etc/shop/../bank/users"), "no grant for file");
    fixture.check(&team("shop"), passwords("secret:nobody"), "");
    fixture.check(&team("shop"), passwords("secret:bank"), "no grant for secret bank");
}

#[test]
fn the_narrowest_claim_to_a_host_wins() {
    let mut fixture = TestFleet::with_teams();
    fixture.grant("wide", "host=*.test port=80 target-net=10.1.0.0/16");
    fixture.deploy(None, spec("fallback", http_listener(80, &["*.other.test", "pay.shop.test"])));
    fixture.check(&team("wide"), http_listener(80, &["free.test"]), "");
    fixture.check(&team("wide"), http_listener(80, &["a.shop.test"]), "*.shop.test is granted to team shop");
    fixture.check(&team("wide"), http_listener(80, &["a.other.test"]), "another app serves *.other.test");
    fixture.check(&team("shop"), http_listener(80, &["a.shop.test"]), "");
    fixture.check(&team("shop"), http_listener(8001, &["pay.shop.test"]), "another app serves it");
    fixture.check(&team("shop"), http_listener(80, &[]), "the port is shared");
    fixture.check(&team("shop"), http_listener(8001, &[]), "");
    fixture.check(&team("shop"), json!({ "listen": ["https:8001"] }), "set the app's `hosts`");
    fixture.grant("wide", "host=a.other.test");
    fixture.check(&team("wide"), http_listener(80, &["a.other.test"]), "");
}

#[test]
fn a_path_prefix_of_a_host_can_be_granted_to_another_team() {
    let mut fixture = TestFleet::with_teams();
    let at = |host: &str| http_listener(80, &[host]);
    fixture.grant("site", "host=both.example port=80 target-net=10.1.0.0/16");
    fixture.deploy(Some("site"), spec("home", at("both.example")));
    fixture.check(&team("shop"), at("both.example/api"), "--host both.example/api");
    fixture.grant("shop", "host=both.example/api");
    fixture.check(&team("site"), at("both.example/docs"), "");
    fixture.check(&team("site"), at("both.example/api/v2"), "granted to team shop");
    fixture.check(&team("shop"), at("both.example/api"), "");
    fixture.check(&team("shop"), at("both.example/api/v2"), "");
    fixture.check(&team("shop"), at("both.example/apix"), "--host both.example/apix");
    fixture.check(&team("shop"), at("both.example"), "--host both.example");
}

#[test]
fn a_team_supplies_a_certificate_only_for_hosts_that_it_has_as_a_whole() {
    let mut fixture = TestFleet::with_teams();
    fixture.grant("shop", "host=both.example/api secret=nobody");
    let refusal = "its own certificate for all paths of both.example";
    for (host, certificate, expected) in [
        ("both.example/api", json!("secret:shop"), refusal),
        ("both.example/api", json!({ "cert": "secret:shop", "key": "secret:shop" }), refusal),
        ("both.example/api", json!("secret:nobody"), ""),
        ("a.shop.test/api", json!("secret:shop"), ""),
    ] {
        let listen = json!({ "port": 443, "protocol": "http", "hosts": [host], "tls": { "certificate": [certificate] } });
        fixture.check(&team("shop"), json!({ "listen": [listen] }), expected);
    }
}

#[test]
fn the_grant_of_a_wildcard_certificate_covers_no_other_certificate() {
    let mut fixture = TestFleet::with_teams();
    for name in ["*.corp.test", "pay.corp.test"] {
        fixture.write(None, put_certificate(name, name, Origin::Imported)).unwrap();
    }
    fixture.grant("shop", "cert=*.corp.test");
    fixture.check(&team("shop"), https(&json!({ "certificate": ["*.corp.test"] })), "");
    for tls in [json!({ "certificate": "pay.corp.test" }), json!({ "ca": "pay.corp.test" })] {
        fixture.check(&team("shop"), json!({ "upstream": { "tls": tls } }), "--cert pay.corp.test");
    }
}

#[test]
fn no_app_gets_the_identity_of_another() {
    let mut fixture = TestFleet::with_teams();
    fixture.grant("shop", "host=* cert=*");
    fixture.deploy(None, spec("ledger", json!({})));
    fixture
        .write(None, put_certificate("ledger.app.internal", "ledger.app.internal", Origin::Internal))
        .unwrap();
    for scope in [team("shop"), limited("shop-*")] {
        let presents = |name| json!({ "upstream": { "tls": { "certificate": name } } });
        for name in ["ledger.app.internal", "ledger.app.internal~internal", "later.app.internal"] {
            fixture.check(&scope, presents(name), "the identity of another app");
        }
        fixture.check(&scope, presents("shop-new.app.internal"), "");
        fixture.check(&scope, http_listener(0, &["ledger.app.internal"]), "the identity of another app");
        fixture.check(&scope, http_listener(0, &["*.app.internal"]), "the identity of another app");
    }
    check(
        team("shop").check_import(&fixture.0.fleet, "mine", &["ledger.app.internal".to_owned()]),
        "identity",
    );
}

#[test]
fn a_limited_deployer_may_use_local_resources_but_not_those_of_other_apps() {
    let mut fixture = TestFleet::without_teams();
    for change in [put_secret("users"), put_secret("ca"), put_secret("free")] {
        fixture.write(None, change).unwrap();
    }
    for (name, host) in [("bank", "bank.test"), ("wild", "*.test")] {
        fixture.write(None, put_certificate(name, host, Origin::Imported)).unwrap();
    }
    let serves = |hosts: &[&str], tls: Value| json!({ "listen": [{ "port": 443, "protocol": "http", "hosts": hosts, "tls": tls }] });
    let passwords = |file| json!({ "access": { "basic": { "file": file } } });
    let identity = json!({ "upstream": { "tls": { "certificate": { "cert": "/etc/bank.pem", "key": "/etc/bank.key" } } } });
    let bank = serves(
        &["bank.test", "*.bank.test"],
        json!({ "certificate": ["bank", "wild"], "client_ca": "secret:ca" }),
    );
    fixture.deploy(None, spec("bank", merged(merged(bank, passwords("secret:users")), identity.clone())));
    fixture.deploy(
        None,
        spec("rest", merged(http_listener(80, &[]), route(json!({ "match": { "host": ["routed.test"] } })))),
    );

    let ann = limited("shop-*");
    for allowed in [
        json!({ "listen": [9000], "targets": ["127.0.0.1:9", "unix:/run/a"] }),
        http_listener(80, &["shop.test"]),
        passwords("secret:free"),
        serves(&["shop.test"], json!({})),
        serves(&["shop.test"], json!({ "certificate": ["wild"], "client_ca": "secret:ca" })),
    ] {
        fixture.check(&ann, allowed, "");
    }
    fixture.check(&ann, http_listener(443, &[]), "the port is shared");
    fixture.check(&ann, http_listener(9000, &["bank.test"]), "another app serves it");
    fixture.check(&ann, http_listener(80, &["routed.test"]), "another app serves it");
    fixture.check(&ann, route(json!({ "match": { "host": ["bank.test"] } })), "another app serves it");
    fixture.check(&ann, serves(&["www.bank.test"], json!({})), "another app serves *.bank.test");
    fixture.check(&ann, serves(&["*.test"], json!({ "internal": true })), "another app serves");
    fixture.check(&ann, serves(&["shop.example"], json!({})), "no certificate of the fleet covers");
    fixture.check(&ann, json!({ "listen": ["https:8443"] }), "other apps have certificates");
    fixture.check(&ann, serves(&["shop.test"], json!({ "certificate": ["bank"] })), "in use by others");
    fixture.check(&ann, json!({ "upstream": { "tls": { "certificate": "wild" } } }), "in use by others");
    fixture.check(&ann, identity, "in use by others");
    fixture.check(&ann, passwords("secret:users"), "in use by others");

    // A resource that an admin has configured for one of the deployer's apps stays allowed, but only for the same use.
    fixture.deploy(None, spec("shop-old", passwords("secret:users")));
    fixture.check(&ann, passwords("secret:users"), "");
    fixture.check(
        &ann,
        json!({ "response_headers": { "set": { "a": "secret:users" } } }),
        "in use by others",
    );
}

#[test]
fn a_team_imports_certificates_only_for_its_own_hosts_and_names() {
    let mut fixture = TestFleet::with_teams();
    fixture.deploy(None, spec("pay", json!({ "listen": [{ "port": 443, "protocol": "http", "hosts": ["pay.eu.shop.test"], "tls": { "certificate": ["on-disk"] } }] })));
    let import = |name, host: &str| team("shop").check_import(&fixture.0.fleet, name, &[host.to_owned()]);
    check(import("new", "a.shop.test"), "");
    check(import("shop", "*.shop.test"), "");
    check(import("bank", "a.shop.test"), "does not belong to team shop");
    check(import("on-disk", "a.shop.test"), "does not belong to team shop");
    check(import("new", "a.bank.test"), "no grant for host a.bank.test");
    check(import("a.bank.test", "a.shop.test"), "no grant for host a.bank.test");
    check(import("new", "*.eu.shop.test"), "another app serves pay.eu.shop.test");
    for (name, expected) in
        [("new", ""), ("shop", ""), ("bank", "does not belong"), ("nobody", "does not belong")]
    {
        check(team("shop").check_put_secret(&fixture.0.fleet, name), expected);
    }
}

#[test]
fn an_identity_is_not_shared_between_apps_of_one_team() {
    let mut fixture = TestFleet::with_teams();
    let presents = json!({ "upstream": { "tls": { "certificate": "shop-pay.app.internal" } } });
    fixture
        .write(None, put_certificate("shop-pay.app.internal", "shop-pay.app.internal", Origin::Internal))
        .unwrap();
    fixture.deploy(
        Some("shop"),
        spec("shop-pay", merged(presents.clone(), http_listener(0, &["shop-pay.app.internal"]))),
    );
    fixture.check(&team("shop"), presents, "the identity of another app");
    fixture.check(&team("shop"), http_listener(0, &["shop-pay.app.internal"]), "the identity of another app");
}

#[test]
fn no_team_is_served_with_the_certificate_of_another() {
    let mut fixture = TestFleet::with_teams();
    let chooses =
        |host: &str| json!({ "listen": [{ "port": 443, "protocol": "http", "hosts": [host], "tls": {} }] });
    fixture.check(&team("shop"), chooses("a.shop.test"), "");
    fixture.check(&team("shop"), chooses("a.eu.shop.test"), "no certificate of the fleet covers");
    fixture.grant("shop", "host=moved.bank.test");
    fixture.deploy(Some("shop"), spec("plain", http_listener(80, &["moved.bank.test"])));
    for host in ["moved.bank.test", "moved.bank.test/pay"] {
        fixture.check(&team("shop"), chooses(host), "certificate bank of another team covers it");
    }
}

#[test]
fn team_objects_are_checked_again_when_grants_change() {
    let mut fixture = TestFleet::with_teams();
    fixture.deploy(Some("shop"), spec("web", http_listener(8001, &[])));
    assert_eq!(violations(&fixture.0.fleet), BTreeMap::new());
    fixture.grant("bank", "port=8001");
    let revoke = [Grant::Host("*.shop.test".to_owned())].into();
    let change = TeamChange::Update {
        name: "shop".to_owned(),
        grant: BTreeSet::new(),
        revoke,
        quotas: BTreeMap::new(),
    };
    fixture.write(None, Change::Team(change)).unwrap();
    let found: Vec<_> =
        violations(&fixture.0.fleet).into_iter().map(|(object, denial)| (object, denial.code)).collect();
    assert_eq!(
        found,
        [(Object::App(app("web")), "E0621"), (Object::Certificate("shop".to_owned()), "E0620")]
    );
    check(
        team("shop").check_import(&fixture.0.fleet, "shop", &["*.shop.test".to_owned()]),
        "no grant for host",
    );
}

#[test]
fn a_grant_reports_the_traffic_that_it_takes_from_the_wildcard_of_another_team() {
    let mut fixture = TestFleet::with_teams();
    fixture.deploy(Some("shop"), spec("web", http_listener(80, &["*.shop.test", "own.shop.test"])));
    let mut grant = |team: &str, host: &str| {
        let before = Fleet::clone(&fixture.0.fleet);
        fixture.grant(team, &format!("host={host}"));
        lost_traffic(&before, &fixture.0.fleet)
    };
    let [warning] = &grant("bank", "pay.shop.test")[..] else { panic!() };
    assert!(
        warning.starts_with("app web of team shop no longer gets the requests for pay.shop.test"),
        "{warning}"
    );
    for (team, host) in [
        ("bank", "own.shop.test"),
        ("shop", "both.shop.test"),
        ("bank", "both.shop.test"),
        ("bank", "a.test"),
    ] {
        assert_eq!(grant(team, host), [""; 0], "{host}");
    }
}

#[test]
fn a_revocation_and_an_assignment_report_the_traffic_that_they_end() {
    let mut fixture = TestFleet::with_teams();
    fixture.grant("shop", "host=both.shop.test");
    fixture.grant("bank", "host=both.shop.test");
    fixture.deploy(Some("shop"), spec("web", http_listener(443, &["*.shop.test"])));
    fixture.deploy(Some("shop"), spec("www", http_listener(80, &["www.shop.test"])));
    fixture.deploy(None, spec("all", http_listener(81, &["*.test"])));
    let mut lost = |change: TeamChange| {
        let before = Fleet::clone(&fixture.0.fleet);
        fixture.write(None, Change::Team(change)).unwrap();
        lost_traffic(&before, &fixture.0.fleet).join("\n")
    };
    let assign = |app: &str| TeamChange::Assign {
        name: "bank".to_owned(),
        objects: [Object::App(spec(app, json!({})).name)].into(),
    };
    let revoke = [Grant::Host("both.shop.test".to_owned())].into();
    let revoke = TeamChange::Update {
        name: "shop".to_owned(),
        grant: BTreeSet::new(),
        revoke,
        quotas: BTreeMap::new(),
    };
    let release = TeamChange::Release { name: "shop".to_owned(), objects: [Object::App(app("www"))].into() };
    for (change, expected) in [
        (revoke, "app web of team shop no longer gets the requests for both.shop.test on port 443"),
        (release, "app web of team shop no longer gets the requests for www.shop.test on port 443"),
        (assign("all"), "app all of team bank no longer gets the requests for *.shop.test on port 81"),
    ] {
        let warnings = lost(change);
        assert!(warnings.starts_with(expected), "{warnings}");
    }
}

#[test]
fn a_member_who_is_limited_to_apps_cannot_change_secrets() {
    let scope = Scope { apps: vec!["web".to_owned()], ..team("shop") };
    check(scope.check_put_secret(&TestFleet::with_teams().0.fleet, "shop"), "cannot change secrets");
}

#[test]
fn the_log_enforces_ownership_when_two_teams_race_for_a_name() {
    let mut fixture = TestFleet::with_teams();
    fixture.deploy(Some("bank"), spec("web", json!({})));
    for change in [apply(spec("web", json!({}))), put_secret("bank"), put_secret("nobody")] {
        assert!(matches!(fixture.write(Some("shop"), change), Err(Rejection::Team { .. })));
    }
}

#[test]
fn an_apply_and_a_removal_authorized_concurrently_do_not_both_succeed() {
    let remove = || Change::Trust(TrustChange::RemoveSecret { name: "shop".to_owned() });
    let uses = || apply(spec("web", json!({ "access": { "basic": { "file": "secret:shop" } } })));
    for [first, second] in [[remove(), uses()], [uses(), remove()]] {
        let mut fixture = TestFleet::with_teams();
        let authorized_at = fixture.0.fleet.index;
        fixture.write(None, first.in_team(Some("shop"), authorized_at)).unwrap();
        let result = fixture.write(None, second.in_team(Some("shop"), authorized_at));
        assert!(matches!(result, Err(Rejection::Stale { .. })), "{result:?}");
    }
}

#[test]
fn quotas_reject_only_changes_that_increase_usage() {
    let mut fixture = TestFleet::with_teams();
    let exceeds = |result: ApplyResult, text: &str| {
        assert!(result.clone().is_err_and(|error| error.to_string().contains(text)), "{result:?}")
    };
    fixture
        .deploy(Some("shop"), spec("one", http_listener(80, &["a.shop.test", "b.shop.test", "c.shop.test"])));
    let quotas = [(Quota::Apps, 2), (Quota::Hosts, 2), (Quota::Secrets, 2), (Quota::FilterMemory, 1 << 20)];
    fixture.update("shop", BTreeSet::new(), quotas.into());

    fixture.deploy(Some("shop"), spec("two", json!({})));
    exceeds(
        fixture.write(Some("shop"), apply(spec("three", json!({})))),
        "flotilla team grant shop --max-apps 3",
    );
    assert_eq!(fixture.0.fleet.teams.team_of_app(&app("three")), None);
    exceeds(fixture.write(None, apply(spec("two", http_listener(80, &["d.shop.test"])))), "--max-hosts 4");
    fixture
        .deploy(Some("shop"), spec("one", http_listener(80, &["a.shop.test", "b.shop.test", "e.shop.test"])));
    let filter = json!({ "filter": [{ "name": "f", "wasm": format!("sha256:{}", "0".repeat(64)), "max_memory": "2MiB" }] });
    exceeds(fixture.write(Some("shop"), apply(spec("two", filter))), "--max-filter-memory 2097152B");
    exceeds(fixture.write(Some("shop"), put_secret("more")), "--max-secrets 3");
    fixture.write(Some("shop"), put_secret("shop")).unwrap();
    fixture.deploy(Some("bank"), spec("three", json!({})));
}

#[test]
fn a_node_without_its_store_still_confines_the_apps_of_teams() {
    let mut fixture = TestFleet::with_teams();
    fixture.deploy(Some("shop"), spec("web", json!({})));
    fixture.update("shop", BTreeSet::new(), [(Quota::Connections, 7)].into());
    let shop = groups(&fixture.0.fleet.node_view(NodeId(1))).remove("shop").unwrap();
    assert_eq!((shop.apps.len(), shop.max_connections), (1, 7));
    assert!(shop.networks.allows([10, 1, 0, 1].into()) && !shop.networks.allows([10, 2, 0, 1].into()));
}

#[test]
fn a_team_does_not_see_the_history_of_a_deleted_app_of_the_same_name() {
    let mut fixture = TestFleet::with_teams();
    fixture.deploy(Some("bank"), spec("web", json!({})));
    let (old, generation) = (fixture.0.fleet.index, fixture.0.fleet.apps[&app("web")].wanted);
    fixture.write(None, Change::DeleteApp { app: app("web"), if_version: None }).unwrap();
    fixture.0.take_control(NodeId(1));
    let transition = Transition::Forget { node: NodeId(1), app: app("web"), generation };
    fixture.write(None, Change::Coordinate { term: 1, transition }).unwrap();
    fixture.deploy(Some("shop"), spec("web", json!({})));
    let (shop, fleet) = (Visibility(Some("shop".to_owned())), &fixture.0.fleet);
    assert!(shop.shows_entry(fleet, "web", fleet.index) && !shop.shows_entry(fleet, "web", old));
}

#[test]
fn port_0_avoids_granted_ports() {
    let mut fixture = TestFleet::with_teams();
    fixture.grant("bank", "port=20000-20010");
    fixture.grant("wide", "port=1-65535");
    fixture.deploy(Some("shop"), spec("web", json!({})));
    assert_eq!(fixture.0.fleet.assignments_of(NodeId(1), &app("web")).next().unwrap().1.ports, [20_011]);
}

#[test]
fn an_apply_reports_the_traffic_that_it_ends_on_another_port() {
    for (team, port, count) in [(None, 80, 2), (None, 443, 1), (Some("shop"), 80, 0)] {
        let mut fixture = TestFleet::with_teams();
        fixture.deploy(Some("shop"), spec("web", http_listener(443, &["*.shop.test"])));
        fixture.deploy(Some("shop"), spec("all", http_listener(8001, &[])));
        fixture.deploy(Some("shop"), spec("tcp", json!({ "listen": [8002] })));
        let before = Fleet::clone(&fixture.0.fleet);
        fixture.deploy(team, spec("git", http_listener(port, &["git.shop.test"])));
        assert_eq!(lost_traffic(&before, &fixture.0.fleet).len(), count, "{team:?} {port}");
        fixture.grant("shop", "host=git.shop.test");
        assert_eq!(lost_traffic(&before, &fixture.0.fleet), [""; 0]);
    }
}

#[test]
fn no_use_of_a_secret_or_certificate_gets_new_content_without_a_grant() {
    let mut checked = 0;
    for (_, fields) in USES {
        let (mut fixture, spec) = (TestFleet::with_teams(), spec("web", fields("bank")));
        let mut missing =
            missing_grants(&fixture.0.fleet, "shop", &spec).into_iter().filter_map(|it| it.grant);
        let Some(grant) = missing.find(|it| ["--secret bank", "--cert bank"].contains(&&*it.to_string()))
        else {
            continue;
        };
        let write = |fleet: &Fleet, scope: &Scope| {
            scope.check_put_secret(fleet, "bank/bank").and(scope.check_import(fleet, "bank/bank", &[]))
        };
        fixture.deploy(Some("shop"), spec);
        for scope in [Scope::default(), team("bank")] {
            check(write(&fixture.0.fleet, &scope), "app web of team shop uses");
        }
        fixture.update("shop", [grant].into(), BTreeMap::new());
        check(write(&fixture.0.fleet, &team("bank")), "");
        checked += 1;
    }
    assert!(checked >= 10, "{checked}");
}

#[test]
fn a_caller_outside_a_team_must_name_it_to_replace_what_only_it_has_written() {
    let mut fixture = TestFleet::with_teams();
    for (team, name) in [(Some("shop"), "own"), (Some("shop"), "rotated"), (None, "rotated")] {
        for change in [put_secret(name), put_certificate(name, "a.shop.test", Origin::Imported)] {
            let change = Box::new(change.in_team(team, fixture.0.fleet.index));
            fixture.0.apply(Change::By { who: "user".to_owned(), change }).unwrap();
        }
    }
    for (scope, name, expected) in [
        (Scope::default(), "own", "write shop/own"),
        (Scope::default(), "shop/own", ""),
        (Scope::default(), "rotated", ""),
        (Scope::default(), "nobody", ""),
        (Scope::default(), "bank/shop", "does not belong to team bank"),
        (Scope::default(), "shop/new", "does not belong to team shop"),
        (team("bank"), "shop/shop", "does not belong to team bank"),
    ] {
        check(scope.check_put_secret(&fixture.0.fleet, name), expected);
        check(scope.check_import(&fixture.0.fleet, name, &[]), expected);
    }
}

#[test]
fn no_earlier_violation_hides_that_of_a_revocation() {
    let mut fixture = TestFleet::with_teams();
    fixture.grant("shop", "target-net=10.9.0.0/16");
    fixture.deploy(Some("shop"), spec("web", http_listener(80, &["www.shop.test"])));
    fixture.deploy(None, spec("fallback", http_listener(80, &["*.shop.test"])));
    let name = ResolvedName { name: "db:80".to_owned(), addresses: vec![[10, 9, 0, 1].into()] };
    let names = BTreeMap::from([(app("web"), BTreeSet::from([name]))]);
    let used = [
        ("port", "80"),
        ("host", "*.shop.test"),
        ("target-net", "10.1.0.0/16"),
        ("target-net", "10.9.0.0/16"),
    ];
    let used = used.map(|(kind, value)| Grant::parse(kind, value).unwrap());
    for one in fixture.0.fleet.teams.get("shop").unwrap().grants.clone() {
        let (before, (grant, quotas)) = (fixture.0.fleet.clone(), Default::default());
        let change =
            TeamChange::Update { name: "shop".to_owned(), grant, revoke: [one.clone()].into(), quotas };
        fixture.write(None, Change::Team(change)).unwrap();
        let found = new_violations(&before, &fixture.0.fleet, &names);
        assert_eq!(found.contains_key(&Object::App(app("web"))), used.contains(&one), "{one}");
    }
}

#[test]
fn a_limit_to_apps_protects_the_hosts_of_the_other_apps_of_a_team() {
    let (mut fixture, limited) =
        (TestFleet::with_teams(), Scope { apps: vec!["shop-*".to_owned()], ..team("shop") });
    fixture.deploy(Some("shop"), spec("web", http_listener(80, &["www.shop.test", "*.eu.shop.test"])));
    for host in ["www.shop.test/login", "a.eu.shop.test"] {
        fixture.check(&team("shop"), http_listener(80, &[host]), "");
        fixture.check(&limited, http_listener(80, &[host]), "another app serves");
    }
    for (_, fields) in USES.iter().filter(|(kind, _)| *kind != "wildcard") {
        fixture.check(&limited, fields("shop"), "");
    }
}

#[test]
fn no_rollback_gets_a_secret_or_certificate_that_a_team_has_taken_since() {
    let mut checked = 0;
    for (kind, fields) in USES.iter().filter(|(kind, fields)| {
        fields("bank").to_string().contains("secret:") || kind.ends_with(" certificate")
    }) {
        let mut fixture = TestFleet::with_teams();
        for fields in [fields("nobody"), fields("bank"), json!({})] {
            fixture.deploy(None, spec("web", fields));
        }
        let objects = [Object::Secret("nobody".to_owned()), Object::Certificate("nobody".to_owned())].into();
        fixture.write(None, Change::Team(TeamChange::Assign { name: "bank".to_owned(), objects })).unwrap();
        for entry in &fixture.0.fleet.apps[&app("web")].history {
            let result = Scope::default().check_rollback(&fixture.0.fleet, entry);
            assert_eq!(result.is_err(), entry.version == 1, "{kind}: {result:?}");
            checked += usize::from(result.is_err());
        }
    }
    assert!(checked >= 9, "{checked}");
}

#[test]
fn no_spelling_of_a_certificate_or_a_key_file_passes_a_guard() {
    let presents = |certificate: Value| json!({ "upstream": { "tls": { "certificate": certificate } } });
    for extension in ["", ".pem", ".crt", ".cer"] {
        let mut fixture = TestFleet::with_teams();
        let named = |name: &str| presents(json!(format!("{name}{extension}")));
        fixture.grant("shop", &format!("cert=nobody{extension}"));
        fixture.check(&team("shop"), named("nobody"), "");
        fixture.grant("shop", "cert=*");
        for scope in [team("shop"), limited("shop-*")] {
            fixture.check(&scope, named("ledger.app.internal"), "the identity of another app");
            fixture.check(&scope, named("bank"), "certificate bank");
        }
        fixture.deploy(None, spec("site", named("site")));
        check(team("shop").check_import(&fixture.0.fleet, "site", &[]), "does not belong");
    }
    let paths = ["/etc/a.key", "/etc/./a.key", "//etc//a.key", "/../run/../etc/a.key"];
    let mut files = Vec::from(paths.map(|path| presents(json!({ "cert": path, "key": path }))));
    files.extend(["a", "a.pem"].map(|name| presents(json!(name))));
    for used in &files {
        let mut fixture = TestFleet::without_teams();
        fixture.deploy(None, spec("bank", used.clone()));
        for wanted in &files {
            fixture.check(&limited("shop-*"), wanted.clone(), "in use by others");
        }
    }
}

#[test]
fn a_team_cannot_name_a_host_that_the_default_app_routes() {
    let mut fixture = TestFleet::with_teams();
    fixture.check(&team("shop"), http_listener(80, &["pay.shop.test"]), "");
    fixture.deploy(None, spec("rest", route(json!({ "match": { "host": ["pay.shop.test"] } }))));
    fixture.check(&team("shop"), http_listener(80, &["pay.shop.test"]), "cannot use");
    fixture.check(&team("shop"), http_listener(80, &["*.shop.test"]), "");
}

#[test]
fn no_app_without_a_team_begins_to_use_a_key_of_a_team_unnoticed() {
    let has_key = |(kind, fields): &&ResourceUse| {
        fields("bank").to_string().contains("secret:")
            || kind.ends_with(" certificate")
            || kind.ends_with(" identity")
    };
    for (kind, fields) in USES.iter().filter(has_key) {
        let mut fixture = TestFleet::with_teams();
        for (owner, count) in [("nobody", 0), ("bank", 1), ("bank", 0)] {
            let before = Fleet::clone(&fixture.0.fleet);
            fixture.deploy(None, spec("web", fields(owner)));
            assert_eq!(new_uses_of_teams(&before, &fixture.0.fleet, &app("web")).len(), count, "{kind}");
        }
    }
    let (mut fixture, serves) =
        (TestFleet::with_teams(), |name: &str| https(&json!({ "certificate": [name] })));
    for (name, expected) in
        [("shop", ""), ("nobody", ""), ("bank", "covers no host"), ("bank.pem", "covers no host")]
    {
        fixture.check(&Scope::default(), serves(name), expected);
    }
    fixture.deploy(None, spec("shop-new", serves("bank")));
    fixture.check(&Scope::default(), serves("bank"), "");
}

#[test]
fn a_default_app_keeps_the_hosts_of_the_version_that_serves() {
    let mut fixture = TestFleet::with_domains("domain=*");
    fixture.deploy(None, spec("rest", route(json!({ "match": { "host": ["pay.test"] } }))));
    let (generation, steps) = (fixture.0.fleet.apps[&app("rest")].wanted, vec![(NodeId(1), Step::Done)]);
    fixture.0.take_control(NodeId(1));
    for transition in [
        Transition::Advance { app: app("rest"), generation, steps, why: String::new() },
        Transition::Complete { app: app("rest"), generation },
    ] {
        fixture.write(None, Change::Coordinate { term: 1, transition }).unwrap();
    }
    fixture.deploy(None, spec("rest", json!({})));
    fixture.check_domain("pay.test", "another app serves it");
}

#[test]
fn a_narrower_grant_of_domains_wins_and_reserves() {
    let mut fixture = TestFleet::with_domains("domain=* domain=*.cust.bank.test domain=a.rest.test");
    fixture.deploy(None, spec("rest", route(json!({ "match": { "host": ["*.rest.test"] } }))));
    fixture.check_domain("a.cust.bank.test", "");
    fixture.check_domain("a.bank.test", "granted to team bank");
    fixture.check_domain("a.rest.test", "");
    fixture.check_domain("b.rest.test", "another app serves");
    fixture.check_domain("a.bank.test", "--domain 'a.bank.test'");
    fixture.grant("bank", "domain=* domain=*.cust.shop.test");
    fixture.check(&team("shop"), http_listener(80, &["a.cust.shop.test"]), "granted to team bank");
    fixture.check(&team("shop"), http_listener(80, &["a.shop.test"]), "");
}

#[test]
fn a_domain_takes_no_routed_host_of_another_teams_app_without_hosts() {
    let mut fixture = TestFleet::with_domains("domain=* domain=given.web.test");
    let hosts = ["wiki.test", "*.web.test", "*.test", "www.*"];
    fixture.deploy(Some("bank"), spec("wiki", route(json!({ "match": { "host": hosts } }))));
    for host in ["wiki.test", "a.web.test"] {
        fixture.check_domain(host, "an app of another team serves");
    }
    for host in ["given.web.test", "other.test", "www.other.test"] {
        fixture.check_domain(host, "");
    }
}
