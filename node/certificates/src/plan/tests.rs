use std::{collections::BTreeSet, sync::Arc};

use flotilla_node_core::security::teams::fixture::{self, TestFleet};
use flotilla_raft_store::{Blob, OpenOrder};

use super::*;
use crate::{
    desired::tests::{add_app, add_certificate},
    usage::Catalog,
};

const DAY: u64 = 24 * HOUR_MS;

fn valid_for_days(days: u64) -> CertificateValidity {
    CertificateValidity {
        not_before: Timestamp(0),
        not_after: Timestamp(days * DAY),
        covers_name: true,
        needs_reissue: false,
        renewal_window: None,
        early_renewals: 0,
    }
}

fn origin(word: &str) -> Origin {
    match word {
        "acme" => Origin::Ordered,
        "internal" => Origin::Internal,
        "import" => Origin::Imported,
        other => panic!("{other}"),
    }
}

fn open_order() -> Order {
    let open =
        OpenOrder { authority: Authority::First, url: "u".to_owned(), key: Blob::default(), proof: None };
    Order { open: Some(open), ..Order::default() }
}

/// A certificate planning test case: a cluster whose certificates were all stored at time zero of the monotonic cluster
/// clock.
#[derive(Default)]
struct Case {
    fleet: Fleet,
    desired: DesiredCertificates,
    validities: BTreeMap<String, CertificateValidity>,
}

/// Builds a certificate planning test case from space-separated `HOST=KIND` entries, such as `a.test=acme`, that give
/// the desired kind of certificate for each host.
fn with_desired(hosts: &str) -> Case {
    let entries = hosts.split_whitespace().map(|word| word.split_once('=').unwrap());
    Case {
        desired: entries.map(|(host, kind)| ((host.to_owned(), origin(kind)), Demand::default())).collect(),
        ..Case::default()
    }
}

impl Case {
    fn with_certificate(mut self, certificate: &str, validity: CertificateValidity) -> Self {
        let (name, kind) = certificate.split_once('=').unwrap();
        add_certificate(&mut self.fleet, name, origin(kind));
        self.validities.insert(name.to_owned(), validity);
        self
    }

    fn with_order(mut self, host: &str, order: Order) -> Self {
        self.fleet.orders.insert(host.to_owned(), Arc::new(order));
        self
    }

    #[track_caller]
    fn on_day(self, day: u64, expected: &str) -> Self {
        self.at(ClockReadings { fleet: Timestamp(day * DAY), wall: Timestamp(day * DAY) }, expected)
    }

    #[track_caller]
    fn at(self, now: ClockReadings, expected: &str) -> Self {
        let steps = plan(PlanInputs {
            fleet: &self.fleet,
            desired: &self.desired,
            validities: &self.validities,
            now,
        });
        let steps = steps.into_iter().map(|step| match step {
            Step::Order(host) => format!("order {host}"),
            Step::Sign(signing) => format!("sign {}", signing.name),
            Step::Forget(host) => format!("forget {host}"),
            Step::Remove(name) => format!("remove {name}"),
            Step::Release(name) => format!("release {name}"),
        });
        assert_eq!(steps.collect::<Vec<_>>().join(", "), expected);
        self
    }
}

#[test]
fn a_certificate_is_ordered_when_there_is_none_and_renewed_in_time() {
    let a = || with_desired("a.test=acme");
    a().on_day(0, "order a.test");
    a().with_order("a.test", Order { not_before: Timestamp(DAY), ..open_order() })
        .on_day(0, "")
        .on_day(1, "order a.test");
    a().with_certificate("a.test=acme", valid_for_days(90)).on_day(50, "").on_day(60, "order a.test");
    a().with_certificate("a.test=acme", valid_for_days(6)).on_day(3, "").on_day(4, "order a.test");
    for order in [open_order(), Order { is_asked_for: true, ..Order::default() }] {
        a().with_certificate("a.test=acme", valid_for_days(90))
            .with_order("a.test", order)
            .on_day(1, "order a.test");
    }
}

#[test]
fn a_renewal_window_is_used_unless_it_would_let_the_certificate_expire() {
    for (from, to, not_yet, due) in
        [(10, 11, 9, 11), (70, 71, 69, 71), (89, 90, 74, 75), (91, 92, 50, 60), (11, 10, 50, 60)]
    {
        let renewal_window = Some((Timestamp(from * DAY), Timestamp(to * DAY)));
        with_desired("a.test=acme")
            .with_certificate("a.test=acme", CertificateValidity { renewal_window, ..valid_for_days(90) })
            .on_day(not_yet, "")
            .on_day(due, "order a.test");
    }
}

#[test]
fn a_certificate_that_is_due_when_issued_is_renewed_with_increasing_backoff() {
    let after = |ms| ClockReadings { fleet: Timestamp(5 + ms), wall: Timestamp(5 * DAY) };
    let passed = Some((Timestamp(0), Timestamp(1)));
    for (renewal_window, early_renewals, pause) in [
        (passed, 0, 10_000),
        (passed, 1, HOUR_MS),
        (None, 0, HOUR_MS),
        (None, 1, 6 * HOUR_MS),
        (None, 9, 36 * HOUR_MS),
    ] {
        let case = with_desired("a.test=acme").with_certificate(
            "a.test=acme",
            CertificateValidity { renewal_window, early_renewals, ..valid_for_days(6) },
        );
        case.at(after(pause - 1), "").at(after(pause), "order a.test");
    }
}

#[test]
fn a_wildcard_covers_a_host_once_it_exists_while_it_is_renewed_and_of_the_same_kind() {
    let both = || with_desired("*.test=acme a.test=acme");
    both().on_day(0, "order *.test, order a.test");
    both()
        .with_certificate("*.test=acme", valid_for_days(90))
        .with_order("a.test", open_order())
        .on_day(1, "forget a.test");
    both()
        .with_certificate("*.test=acme", valid_for_days(90))
        .on_day(82, "order *.test")
        .on_day(83, "order a.test, order *.test");
    both()
        .with_certificate("*.test=acme", valid_for_days(900))
        .with_certificate("a.test=acme", valid_for_days(90))
        .on_day(60, "order a.test");
    with_desired("a.test=acme").with_certificate("*.test=acme", valid_for_days(90)).on_day(1, "order a.test");
    with_desired("*.test=internal a.test=acme")
        .with_certificate("*.test=internal", valid_for_days(30))
        .on_day(1, "order a.test");
    with_desired("*.test=acme a.test=internal")
        .with_certificate("*.test=acme", valid_for_days(90))
        .on_day(1, "sign a.test");
}

#[test]
fn an_import_for_the_name_replaces_orders_until_shortly_before_it_expires() {
    with_desired("a.test=acme")
        .with_certificate("a.test=import", valid_for_days(90))
        .on_day(82, "")
        .on_day(83, "order a.test");
    with_desired("a.test=acme")
        .with_certificate("*.test=import", valid_for_days(365))
        .with_certificate("a.test=acme", valid_for_days(90))
        .on_day(80, "");
    with_desired("a.test=acme")
        .with_certificate("a.test=import", CertificateValidity { covers_name: false, ..valid_for_days(90) })
        .on_day(1, "order a.test");
    with_desired("a.test=internal")
        .with_certificate("*.test=import", valid_for_days(90))
        .on_day(1, "sign a.test");
    with_desired("a.test=internal")
        .with_certificate("a.test=import", valid_for_days(90))
        .on_day(1, "")
        .on_day(83, "sign a.test~internal");
}

#[test]
fn a_host_can_have_an_acme_and_an_internal_certificate() {
    let below_wildcard = with_desired("*.test=internal a.test=acme a.test=internal")
        .with_certificate("*.test=internal", valid_for_days(30));
    below_wildcard.with_certificate("a.test=internal", valid_for_days(30)).on_day(1, "sign a.test~internal");
    let case = with_desired("a.test=acme a.test=internal")
        .with_certificate("a.test=internal", valid_for_days(30))
        .on_day(1, "sign a.test~internal");
    case.with_certificate("a.test~internal=internal", valid_for_days(30))
        .on_day(1, "order a.test")
        .with_certificate("a.test=acme", valid_for_days(90))
        .on_day(1, "");
    with_desired("a.test=acme")
        .with_certificate("a.test=acme", valid_for_days(90))
        .with_certificate("a.test~internal=internal", valid_for_days(30))
        .on_day(1, "remove a.test~internal");
}

#[test]
fn an_internal_certificate_that_is_not_valid_yet_is_reissued() {
    let future = CertificateValidity { not_before: Timestamp(4 * DAY), ..valid_for_days(35) };
    with_desired("a.test=internal")
        .with_certificate("a.test=internal", future)
        .on_day(0, "sign a.test")
        .on_day(4, "");
}

#[test]
fn an_internal_certificate_that_needs_a_reissue_is_signed_immediately() {
    let old = CertificateValidity { needs_reissue: true, ..valid_for_days(30) };
    with_desired("a.test=internal").with_certificate("a.test=internal", old).on_day(0, "sign a.test");
    with_desired("a.test=internal").with_certificate("a.test=import", old).on_day(0, "");
    with_desired("a.test=acme").with_certificate("a.test=acme", old).on_day(1, "");
}

#[test]
fn a_temporary_failure_before_the_order_is_stored_gets_the_full_backoff() {
    let failure = Failure::new(Cause::Temporary, "500");
    for (failures, minutes) in [(0, 1), (1, 5), (2, 15)] {
        let order = Order { failures, ..Order::default() };
        let expected = Retry { after: Duration::from_secs(60 * minutes), ends_order: true };
        assert_eq!(retry(&failure.clone().for_unstored_order(), &order), expected);
    }
    let account = Failure { cause: Cause::Unauthorized, ..failure };
    assert_eq!(account.clone().for_unstored_order(), account);
}

#[test]
fn a_manual_renewal_replaces_an_order_that_keeps_failing() {
    let requested = Order { is_asked_for: true, ..open_order() };
    for (cause, before, expected) in [
        (Cause::Temporary, requested.clone(), true),
        (Cause::RateLimited, requested.clone(), false),
        (Cause::Temporary, Order { problem: Some("500".to_owned()), ..requested.clone() }, false),
        (Cause::Temporary, Order { open: None, ..requested }, false),
        (Cause::Temporary, open_order(), false),
    ] {
        let failure = Failure { cause, message: String::new(), detail: String::new(), retry_after: None };
        assert_eq!(ends_resumed_order(&failure, &before), expected, "{cause:?} {before:?}");
    }
}

#[test]
fn unneeded_entries_are_removed_and_hosts_without_a_certificate_come_first() {
    with_desired("a.test=acme b.test=acme c.test=acme d.test=acme")
        .with_certificate("a.test=acme", valid_for_days(9))
        .with_certificate("b.test=acme", valid_for_days(6))
        .with_certificate("gone.test=acme", valid_for_days(1))
        .with_certificate("bought=import", valid_for_days(1))
        .with_certificate("staging.test=acme", valid_for_days(90))
        .with_order("c.test", Order { failures: 1, ..Order::default() })
        .with_order("old.test", open_order())
        .with_order("staging.test", Order { is_asked_for: true, ..Order::default() })
        .on_day(
            8,
            "order d.test, order c.test, order b.test, order a.test, forget old.test, remove gone.test",
        );
}

#[test]
fn renewals_are_spread_out() {
    let days = |host: String| renewal_time(&host, &valid_for_days(90)).0 / DAY;
    let days: BTreeSet<u64> = (0..1000).map(|number| days(format!("{number}.example"))).collect();
    assert_eq!(days, (51..60).collect());
}

#[test]
fn a_failure_is_retried_after_its_backoff_or_the_retry_after_of_the_ca() {
    for (cause, retry_after, order, seconds, ends_order) in [
        (Cause::Temporary, None, open_order(), 10, false),
        (Cause::Temporary, Some(600), open_order(), 600, false),
        (Cause::RateLimited, Some(7200), open_order(), 7200, false),
        (Cause::RateLimited, Some(u64::MAX), Order::default(), 7 * 24 * 3600, true),
        (Cause::Rejected, Some(1), open_order(), 60, true),
        (Cause::Rejected, None, Order { failures: u32::MAX, ..open_order() }, 6 * 3600, true),
        (Cause::DnsCommand, None, open_order(), 10, true),
        (Cause::DnsCommand, None, Order { failures: 1, ..open_order() }, 300, true),
    ] {
        let failure = Failure {
            cause,
            message: String::new(),
            detail: String::new(),
            retry_after: retry_after.map(Duration::from_secs),
        };
        assert_eq!(
            retry(&failure, &order),
            Retry { after: Duration::from_secs(seconds), ends_order },
            "{failure:?}"
        );
    }
    let five_orders: u64 = (1..=5).map(|failures| backoff(failures).as_secs()).sum();
    assert!(five_orders >= 3600, "a sixth failure within an hour would be rate limited");
}

#[test]
fn an_open_order_is_continued_for_an_hour_whatever_earlier_orders_have_left() {
    let (failure, problem) = (Failure::new(Cause::Temporary, "502"), Some("the first CA is busy".to_owned()));
    let after_others = Order { failures: 3, problem, first_failed_at: Some(Timestamp(0)), ..open_order() };
    for (order, has_other) in
        [open_order(), after_others].iter().flat_map(|order| [(order, false), (order, true)])
    {
        let ends = |minutes: u64| {
            retry_open(&failure, order, Duration::from_secs(60 * minutes), has_other).ends_order
        };
        assert_eq!([0, 59, 60].map(ends), [false, false, true]);
    }
}

#[test]
fn failures_rotate_through_the_challenge_types_that_apply_to_the_host() {
    use ChallengeKind::{Dns, Http, Tls};
    for (available, host, failures, expected) in [
        (&[Http, Tls][..], "a.example", 0, Some(Http)),
        (&[Http, Tls], "a.example", 1, Some(Tls)),
        (&[Http, Tls, Dns], "a.example", 5, Some(Dns)),
        (&[Http, Tls, Dns], "*.example", 1, Some(Dns)),
        (&[Http, Tls], "*.example", 0, None),
        (&[Dns, Tls, Http], "192.0.2.1", 1, Some(Http)),
        (&[Dns, Tls, Http], "2001:db8::1", 0, Some(Http)),
    ] {
        assert_eq!(challenge_type(available, host, failures), expected, "{host} {failures}");
    }
}

#[test]
fn a_certificate_that_an_app_names_is_renewed_even_below_an_imported_wildcard() {
    let mut case = Case::default()
        .with_certificate("a.test=acme", valid_for_days(90))
        .with_certificate("*.test=import", valid_for_days(900));
    add_app(
        &mut case.fleet,
        "[[app]]\nname = 'mail'\nlisten = ['tls:993']\ntls.certificate = 'a.test'\ntargets = ['a:1']",
    );
    case.desired = desired::for_fleet(&case.fleet);
    case.on_day(1, "").on_day(60, "order a.test").on_day(91, "order a.test");
}

#[test]
fn the_import_of_a_team_replaces_an_order_only_for_its_apps_and_those_of_grantees() {
    const HOST: &str = "a.example.test";
    let owners = [(Some("shop"), true), (Some("grantee"), true), (Some("bank"), false), (None, false)];
    for (import, prefix) in [("*.example.test", ""), ("*.example.test", "/pay"), (HOST, "/pay")] {
        for (team, gets_import) in owners {
            let mut teams = TestFleet::with_teams();
            teams.write(Some("shop"), fixture::put_certificate(import, import, Origin::Imported)).unwrap();
            teams.grant("grantee", &format!("cert={import}"));
            let mut fields = fixture::http_listener(443, &[&format!("{HOST}{prefix}")]);
            fields["listen"][0]["tls"] = serde_json::json!({ "acme": true });
            let spec = fixture::spec("web", fields);
            teams.deploy(team, spec.clone());
            let served = |fleet: &Fleet| Catalog::new(fleet, 1 << 31).hosts()[0].ranked[0].1.name.clone();

            let fleet = teams.0.fleet.clone();
            assert_eq!(served(&fleet), import, "a host keeps its certificate until it has another");
            assert_eq!(desired::first_missing(&fleet, &spec).is_none(), gets_import);
            let name = desired::name_for_order(&fleet, HOST);
            let validities = [(import.to_owned(), valid_for_days(90))].into();
            Case { desired: desired::for_fleet(&fleet), fleet, validities }
                .on_day(1, if gets_import { "" } else { "order a.example.test" });
            teams.write(None, fixture::put_certificate(&name, HOST, Origin::Ordered)).unwrap();
            assert_eq!(served(&teams.0.fleet) == import, gets_import, "{import} for {team:?}");
        }
    }
}

#[test]
fn a_team_owns_no_certificate_that_has_replaced_its_import() {
    let (mut teams, host) = (TestFleet::with_teams(), "a.shop.test");
    for (team, origin, expected) in
        [(Some("shop"), Origin::Imported, ""), (None, Origin::Ordered, "release a.shop.test")]
    {
        teams.write(team, fixture::put_certificate(host, host, origin)).unwrap();
        Case { fleet: teams.0.fleet.clone(), ..Case::default() }.on_day(1, expected);
    }
}
