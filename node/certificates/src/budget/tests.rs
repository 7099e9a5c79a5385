use super::*;

const FIRST: &str = "https://one.example/dir";
const HOUR: u64 = 3_600_000;

fn ledger(more: &str) -> Ledger {
    let settings = toml::from_str(&format!("directory = '{FIRST}'\nterms_agreed = true\n{more}")).unwrap();
    let mut ledger = Ledger::new(Budgets::new());
    ledger.update(Some(&settings), Timestamp(0));
    ledger
}

fn first(host: &str) -> OrderRequest<'_> {
    OrderRequest { host, failures: 0, is_renewal: false, scheduled_by: None }
}

fn scheduled(host: &str) -> OrderRequest<'_> {
    OrderRequest { is_renewal: true, scheduled_by: Some(FIRST), ..first(host) }
}

fn refuse(ledger: &mut Ledger, host: &str, cause: Cause, detail: &str, seconds: u64) {
    let ticket = ledger.take(first(host), Timestamp(0)).unwrap();
    let message = format!(
        "https://acme.customer.test/new-order returned 429 Too Many Requests: {detail} (rateLimited)"
    );
    let failure = Failure {
        cause,
        message,
        detail: detail.to_owned(),
        retry_after: Some(Duration::from_secs(seconds)),
    };
    ledger.settle(ticket, host, &Attempt::Refused(failure), true, Timestamp(0));
}

#[test]
fn only_lets_encrypt_has_a_limit_by_default() {
    assert_eq!((Acme::default().order_limit(), ledger("").authorities[0].order_limit()), (Some(300), None));
    assert_eq!(Acme { max_orders: Some(0), ..Acme::default() }.order_limit(), None);
}

#[test]
fn the_budget_refills_evenly_and_a_scheduled_renewal_needs_none() {
    let mut ledger = ledger("max_orders = 300");
    assert_eq!(ledger.time_for(400, Timestamp(0)), Duration::from_secs(3600));
    let mut taken = |at| (0..).take_while(|_| ledger.take(first("a.test"), Timestamp(at)).is_ok()).count();
    assert_eq!(
        [taken(0), taken(35_999), taken(36_000), taken(HOUR), taken(100 * HOUR)],
        [300, 0, 1, 99, 300]
    );
    let now = Timestamp(100 * HOUR);
    assert_eq!(
        ledger.take(scheduled("a.test"), now),
        Ok(Ticket { authority: Authority::First, is_counted: false })
    );
    ledger.settle(
        Ticket { authority: Authority::First, is_counted: true },
        "a.test",
        &Attempt::Skipped,
        true,
        now,
    );
    assert_eq!((ledger.time_for(1, now), ledger.time_for(2, now).as_secs()), (Duration::ZERO, 36));
}

#[test]
fn retry_after_pauses_what_the_limit_applies_to() {
    // Which of these wait: the name, a sibling, a sibling's renewal, another customer.
    for (detail, expected) in [
        ("too many new orders (300) from this account in the last 3h0m0s", [true, true, false, true]),
        (
            "too many certificates (50) already issued for \"customer.test\" in the last 168h",
            [true, true, false, false],
        ),
        ("too many failed authorizations (5) for \"a.customer.test\".", [true, false, false, false]),
        (
            "too many certificates (5) already issued for this exact set of identifiers",
            [true, false, false, false],
        ),
    ] {
        let mut ledger = ledger("");
        refuse(&mut ledger, "a.customer.test", Cause::RateLimited, detail, 600);
        let requests = [
            first("a.customer.test"),
            first("b.customer.test"),
            scheduled("b.customer.test"),
            first("xcustomer.test"),
        ];
        assert_eq!(
            requests.map(|request| ledger.take(request, Timestamp(599_000)).is_err()),
            expected,
            "{detail}"
        );
        assert!(ledger.take(requests[0], Timestamp(600_000)).is_ok(), "{detail}");
    }
}

#[test]
fn after_a_pause_orders_start_one_by_one_and_a_week_for_one_name_does_not_stop_the_others() {
    let mut ledger = ledger("");
    refuse(&mut ledger, "a.test", Cause::RateLimited, "quota exceeded", 7 * 24 * 3600);
    assert_eq!(ledger.time_for(1, Timestamp(0)), ACCOUNT_PAUSE_MAX);
    let results =
        [0, 500, 1_000].map(|after| ledger.take(first("b.test"), Timestamp(3 * HOUR + after)).is_ok());
    assert_eq!(results, [true, false, true]);
}

#[test]
fn the_fallback_gets_what_the_first_ca_cannot_take() {
    let with_fallback = || ledger("max_orders = 1\nfallback.directory = 'https://two.example/dir'");
    let chosen = |ledger: &mut Ledger, request| ledger.take(request, Timestamp(0)).unwrap().authority;
    let mut ledger = with_fallback();
    assert_eq!([(); 2].map(|()| chosen(&mut ledger, first("a.test"))), Authority::ALL);
    let by_failures = [0, 1, 2, 3, 4]
        .map(|failures| chosen(&mut with_fallback(), OrderRequest { failures, ..first("a.test") }) as u8);
    assert_eq!(by_failures, [0, 0, 1, 1, 0]);
    let mut ledger = with_fallback();
    refuse(&mut ledger, "a.test", Cause::Temporary, "", 60);
    assert_eq!(chosen(&mut ledger, scheduled("b.test")), Authority::Fallback);
}

#[test]
fn a_ca_that_fails_after_creating_an_order_loses_the_next_to_the_fallback() {
    let (mut ledger, now) = (ledger("fallback.directory = 'https://two.example/dir'"), Timestamp(0));
    let failure = Failure::new(Cause::Temporary, "finalize returned 500");
    let ticket = ledger.take(first("a.test"), now).unwrap();
    ledger.settle(ticket, "a.test", &Attempt::Interrupted(failure.clone()), true, now);
    let ticket = ledger.take(first("b.test"), now).unwrap();
    assert_eq!(ticket.authority, Authority::Fallback);
    ledger.settle(ticket, "b.test", &Attempt::Interrupted(failure), true, now);
    assert_eq!(ledger.take(first("c.test"), now), Err(Wait::Queue));
    ledger.update(
        Some(&Acme { contact: vec!["a@b.test".to_owned()], fallback: None, ..ledger.authorities[0].clone() }),
        now,
    );
    assert_eq!(ledger.budgets, Budgets::new(), "other settings end the pauses");
}

#[test]
fn the_limit_of_a_parent_domain_is_known_for_its_siblings() {
    let mut ledger = ledger("");
    refuse(&mut ledger, "a.customer.test", Cause::RateLimited, "too many certificates for customer.test", 60);
    let paused = |host| paused_name(&ledger.budgets, host, Timestamp(0));
    assert_eq!(
        (paused("b.customer.test"), paused("b.test")),
        (Some(("customer.test", Timestamp(60_000))), None)
    );
}

#[test]
fn the_limit_of_a_name_does_not_pause_its_subdomains() {
    for detail in
        ["too many certificates for this exact set", "too many failed authorizations for \"shop.test\""]
    {
        let mut ledger = ledger("");
        refuse(&mut ledger, "shop.test", Cause::RateLimited, detail, 60);
        let is_paused = |host| ledger.take(first(host), Timestamp(0)).is_err();
        assert_eq!(["shop.test", "api.shop.test", "*.shop.test"].map(is_paused), [true, false, false]);
    }
}

#[test]
fn a_suspended_account_pauses_its_ca() {
    let mut ledger = ledger("");
    refuse(&mut ledger, "a.test", Cause::Unauthorized, "account is suspended", 60);
    assert_eq!(ledger.take(first("b.test"), Timestamp(0)), Err(Wait::Queue));
}

#[test]
fn a_retry_after_keeps_a_host_only_from_the_ca_that_sent_it() {
    use crate::plan::{retry_open, retry_refused};
    let (order, now) = (flotilla_raft_store::Order::default(), Timestamp(0));
    for cause in [Cause::Temporary, Cause::RateLimited, Cause::Rejected] {
        for (failures, is_open) in [(0, false), (0, true), (2, false), (2, true)] {
            let mut ledger = ledger("fallback.directory = 'https://two.example/dir'");
            let request = OrderRequest { failures, ..first("a.test") };
            let ticket = ledger.take(request, now).unwrap();
            let failure = Failure {
                cause,
                message: String::new(),
                detail: String::new(),
                retry_after: Some(Duration::from_secs(86_400)),
            };
            let (retry, attempt) = match is_open {
                true => (retry_open(&failure, &order, Duration::ZERO, true), Attempt::Interrupted(failure)),
                false => (
                    retry_refused(&failure, &order, false, Some(ticket.authority)),
                    Attempt::Refused(failure),
                ),
            };
            ledger.settle(ticket, "a.test", &attempt, false, now);
            let case = format!("{cause:?} {failures} {is_open}: {retry:?}");
            assert!(retry.after.as_secs() <= 60 && (retry.ends_order || !is_open), "{case}");
            assert_ne!(ledger.take(request, Timestamp(HOUR)).unwrap().authority, ticket.authority, "{case}");
        }
    }
}

#[test]
fn an_outage_with_retry_after_pauses_the_only_ca_for_all_hosts() {
    for attempt in [Attempt::Refused, Attempt::Interrupted] {
        let (mut ledger, retry_after) = (ledger(""), Some(Duration::from_secs(3600)));
        let ticket = ledger.take(first("a.test"), Timestamp(0)).unwrap();
        let failure =
            Failure { cause: Cause::Temporary, message: String::new(), detail: String::new(), retry_after };
        ledger.settle(ticket, "a.test", &attempt(failure), false, Timestamp(0));
        assert_eq!(
            [HOUR - 1, HOUR].map(|at| ledger.take(first("b.test"), Timestamp(at)).is_ok()),
            [false, true]
        );
    }
}

#[test]
fn a_requested_renewal_ends_an_outage_and_its_own_delay_but_no_shared_limit() {
    for (cause, detail, is_sent) in [
        (Cause::Temporary, "maintenance", true),
        (Cause::Rejected, "not now", true),
        (Cause::RateLimited, "too many new orders from this account", false),
        (Cause::RateLimited, "too many for shop.test", false),
    ] {
        let (mut ledger, now) = (ledger(""), Timestamp(1_000));
        refuse(&mut ledger, "a.shop.test", cause, detail, 86_400);
        assert!(ledger.take(first("a.shop.test"), now).is_err(), "{detail}");
        assert_eq!(ledger.take_requested(first("a.shop.test"), now).is_ok(), is_sent, "{detail}");
        assert_eq!(ledger.take(first("b.shop.test"), now).is_ok(), is_sent, "{detail}");
    }
}
