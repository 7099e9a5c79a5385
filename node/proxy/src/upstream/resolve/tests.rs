use super::*;

#[path = "../../../tests/it/name_server.rs"]
mod name_server;

pub(in crate::upstream) use name_server::NameServer;

const SECOND: Duration = Duration::from_secs(1);

fn query() -> Query {
    let config = flotilla_spec::Resolve {
        mode: ResolveMode::All,
        family: Family::Any,
        min_ttl: SECOND,
        max_ttl: 60 * SECOND,
        stale: 600 * SECOND,
    };
    Query::new("web.test", QueryKind::Host, &config)
}

fn ips(text: &str) -> Vec<IpAddr> {
    text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
}

fn resolved_addresses(text: &str) -> Vec<ResolvedAddress> {
    ips(text).into_iter().map(ResolvedAddress::from).collect()
}

fn complete_answer(text: &str, ttl: Duration) -> DnsAnswer {
    DnsAnswer { addresses: resolved_addresses(text), ttl, is_partial: false, problem: None }
}

fn state(resolution: Resolution, addresses: &str) -> NameState {
    let answer = Answer { addresses: resolved_addresses(addresses).into(), ..Answer::default() };
    let answer = if resolution == Resolution::Resolved { answer } else { answer.to_stale() };
    NameState { resolution, answer, withdrawn: [].into() }
}

mod cache_entry {
    use super::*;
    use crate::upstream::life_cycle::LifeCycle;

    /// The pure parts of the task that refreshes a name.
    struct CacheEntry(Schedule, LifeCycle);

    impl Default for CacheEntry {
        fn default() -> Self {
            Self(Schedule::default(), LifeCycle::new(Family::Any))
        }
    }

    impl CacheEntry {
        fn update(
            &mut self,
            answer: Result<DnsAnswer, LookupError>,
            now: Instant,
            query: &Query,
        ) -> (NameState, Duration) {
            let (report, wait) = self.0.update(answer, query);
            self.1.apply(report, now);
            (self.1.state(), wait.min(self.1.time_left(now).unwrap_or(wait)))
        }
    }

    struct Fixture {
        cache: CacheEntry,
        now: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self { cache: CacheEntry::default(), now: Instant::now() }
        }

        /// Passes a DNS answer with its TTL, or a lookup failure, to the cache entry under test. Asserts the resulting
        /// addresses and resolution status, and the delay until the next lookup in milliseconds.
        #[track_caller]
        fn check(&mut self, answer: Result<(&str, u64), &str>, addresses: &str, wait_ms: u64) {
            let resolution = match answer {
                Ok(_) => Resolution::Resolved,
                Err(reason) => Resolution::Failed(reason.to_owned()),
            };
            let answer = answer
                .map(|(text, ttl)| complete_answer(text, Duration::from_secs(ttl)))
                .map_err(|message| LookupError::Failed(message.to_owned()));
            let (found, wait) = self.cache.update(answer, self.now, &query());
            assert_eq!(found, state(resolution, addresses));
            assert_eq!(wait, Duration::from_millis(wait_ms));
            self.now += wait;
        }
    }

    #[test]
    fn an_answer_is_refreshed_before_it_expires() {
        let mut fixture = Fixture::new();
        fixture.check(Ok(("1.1.1.1 2.2.2.2", 10)), "1.1.1.1 2.2.2.2", 9_000);
        fixture.check(Ok(("::1", 20)), "::1", 18_000);
    }

    #[test]
    fn an_answer_is_cached_for_as_long_as_configured() {
        for setting in [150, 999, 1_000, 1_001, 2_500, 600_001].map(Duration::from_millis) {
            let (now, max_ttl) = (Instant::now(), setting * 2);
            let query = Query { min_ttl: setting, max_ttl, stale: setting, ..query() };
            let mut cache = CacheEntry::default();
            let waits = [Duration::ZERO, setting, setting * 9]
                .map(|ttl| cache.update(Ok(complete_answer("192.0.2.1", ttl)), now, &query).1);
            assert_eq!(waits, [setting, setting, max_ttl * 9 / 10]);
            let kept = [setting - Duration::from_nanos(1), setting].map(|stale| {
                let failure = Err(LookupError::Failed(String::new()));
                cache.update(failure, now + max_ttl + stale, &query).0.answer.addresses.len()
            });
            assert_eq!(kept, [1, 0], "{setting:?}");
        }
    }

    #[test]
    fn ttls_are_clamped() {
        let mut fixture = Fixture::new();
        fixture.check(Ok(("1.1.1.1", 0)), "1.1.1.1", 1_000);
        fixture.check(Ok(("1.1.1.1", 86_400)), "1.1.1.1", 54_000);
    }

    #[test]
    fn zero_ttl_limits_do_not_cause_a_busy_loop() {
        let zero = Query { min_ttl: Duration::ZERO, max_ttl: Duration::ZERO, ..query() };
        let answer = complete_answer("1.1.1.1", 5 * SECOND);
        let (_, wait) = CacheEntry::default().update(Ok(answer), Instant::now(), &zero);
        assert_eq!(wait, Duration::from_millis(90));
    }

    #[test]
    fn failures_are_retried_with_exponential_backoff() {
        let mut fixture = Fixture::new();
        for wait in [1, 2, 4, 8, 16, 30, 30, 30] {
            fixture.check(Err("no such name"), "", wait * 1000);
        }
        fixture.check(Ok(("1.1.1.1", 10)), "1.1.1.1", 9_000);
        fixture.check(Err("no such name"), "1.1.1.1", 1_000);
    }

    #[test]
    fn an_unresponsive_server_is_retried_soon() {
        let (mut cache, now) = (CacheEntry::default(), Instant::now());
        let mut wait_after = |answer| cache.update(answer, now, &query()).1.as_secs();
        let no_response = || Err(LookupError::NoResponse("no answer".to_owned()));
        assert_eq!(
            [
                wait_after(no_response()),
                wait_after(no_response()),
                wait_after(no_response()),
                wait_after(no_response())
            ],
            [1, 2, 2, 2]
        );
        assert_eq!(wait_after(Err(LookupError::NxDomain)), 16);
    }

    #[test]
    fn a_missing_family_is_retried_before_the_other_one_expires() {
        let (mut cache, now) = (CacheEntry::default(), Instant::now());
        let mut wait_after = |is_partial| {
            let answer = DnsAnswer { is_partial, ..complete_answer("1.1.1.1", 40 * SECOND) };
            cache.update(Ok(answer), now, &query()).1.as_secs()
        };
        let waits =
            [wait_after(true), wait_after(true), wait_after(true), wait_after(false), wait_after(true)];
        assert_eq!(waits, [1, 2, 4, 36, 1]);
    }

    #[test]
    fn the_last_good_answer_is_served_until_the_stale_period_ends() {
        let mut fixture = Fixture::new();
        fixture.check(Ok(("1.1.1.1", 10)), "1.1.1.1", 9_000);
        // The answer expires at 10 s and is kept for 600 s more; 9 + 31 + 18 * 30 = 580 s pass.
        for wait in [1, 2, 4, 8, 16].into_iter().chain([30; 18]) {
            fixture.check(Err("timed out"), "1.1.1.1", wait * 1000);
        }
        fixture.check(Err("timed out"), "1.1.1.1", 30_000);
        // The answer is dropped at exactly 610 s.
        fixture.check(Err("timed out"), "", 30_000);
        fixture.check(Ok(("2.2.2.2", 10)), "2.2.2.2", 9_000);
    }

    #[test]
    fn a_name_that_no_longer_exists_keeps_its_addresses_briefly_and_is_queried_within_max_ttl() {
        for absent in [LookupError::NxDomain, LookupError::NoRecords, LookupError::NoHosts(String::new())] {
            let (mut cache, now) = (CacheEntry::default(), Instant::now());
            cache.update(Ok(complete_answer("1.1.1.1", 10 * SECOND)), now, &query());
            for (at, kept, expected) in [(9, 1, 1), (38, 1, 1), (39, 0, 3), (42, 0, 3)] {
                let (state, wait) = cache.update(
                    Err(absent.clone()),
                    now + at * SECOND,
                    &Query { max_ttl: 3 * SECOND, ..query() },
                );
                assert_eq!((state.answer.addresses.len(), wait), (kept, expected * SECOND), "{absent:?}");
            }
        }
    }

    #[test]
    fn backoff_is_cut_short_when_the_stale_answer_expires() {
        let question = Query { stale: SECOND / 2, ..query() };
        let failure = || Err(LookupError::Failed(String::new()));
        let mut cache = CacheEntry::default();
        let now = Instant::now();
        let answer = complete_answer("1.1.1.1", 10 * SECOND);
        let (_, wait) = cache.update(Ok(answer), now, &question);
        let (state, rest) = cache.update(failure(), now + wait, &question);
        assert_eq!((state.answer.addresses.len(), rest), (1, SECOND), "9 s + 1 s backoff");
        let (state, rest) = cache.update(failure(), now + wait + rest, &question);
        assert_eq!((state.answer.addresses.len(), rest), (1, SECOND / 2), "cut short from 2 s");
        let (state, _) = cache.update(failure(), now + wait + SECOND + rest, &question);
        assert_eq!(state.answer.addresses.len(), 0);
    }
}

#[test]
fn all_or_the_first_address_of_an_answer_is_used() {
    let answer = resolved_addresses("3.3.3.3 1.1.1.1 2.2.2.2");
    assert_eq!(select_addresses(ResolveMode::All, &answer, &in_use("1.1.1.1")), answer);
    assert_eq!(select_addresses(ResolveMode::First, &answer, &[]), resolved_addresses("3.3.3.3"));
    assert_eq!(
        select_addresses(ResolveMode::First, &answer, &in_use("1.1.1.1")),
        resolved_addresses("1.1.1.1"),
        "address is kept"
    );
    assert_eq!(
        select_addresses(ResolveMode::First, &answer, &in_use("9.9.9.9")),
        resolved_addresses("3.3.3.3"),
        "address changes"
    );
    assert_eq!(select_addresses(ResolveMode::First, &[], &in_use("9.9.9.9")), resolved_addresses(""));
}

#[test]
fn mode_first_uses_one_address_of_each_family_of_the_first_host() {
    let of_host = |host: u16, text: &str| -> Vec<ResolvedAddress> {
        resolved_addresses(text).into_iter().map(|found| ResolvedAddress { host, ..found }).collect()
    };
    let both = resolved_addresses("1.1.1.1 2.2.2.2 fd00::1 fd00::2");
    for (current, first) in [
        ("", "1.1.1.1 fd00::1"),
        ("1.1.1.1 fd00::1", "1.1.1.1 fd00::1"),
        ("2.2.2.2 fd00::2", "2.2.2.2 fd00::2"),
        ("2.2.2.2", "2.2.2.2 fd00::1"),
        ("9.9.9.9 fd00::2", "1.1.1.1 fd00::2"),
    ] {
        assert_eq!(
            select_addresses(ResolveMode::First, &both, &in_use(current)),
            resolved_addresses(first),
            "{current}"
        );
    }
    let service = [of_host(0, "1.1.1.1"), of_host(1, "2.2.2.2 fd00::2"), of_host(2, "fd00::3")].concat();
    for (current, host, first) in [
        ("", 0, "1.1.1.1"),
        ("2.2.2.2 fd00::2", 1, "2.2.2.2 fd00::2"),
        ("fd00::2", 1, "2.2.2.2 fd00::2"),
        ("fd00::3", 2, "fd00::3"),
        ("fd00::9", 0, "1.1.1.1"),
    ] {
        assert_eq!(
            select_addresses(ResolveMode::First, &service, &in_use(current)),
            of_host(host, first),
            "{current}"
        );
    }
}

/// Waits until DNS resolution of the name reaches the expected state. `Err` is the expected reason of a lookup failure.
async fn wait_for_state(
    name: &mut watch::Receiver<NameState>,
    resolution: Result<(), &str>,
    addresses: &str,
) {
    let resolution = match resolution {
        Ok(()) => Resolution::Resolved,
        Err(reason) => Resolution::Failed(reason.to_owned()),
    };
    let expected = state(resolution, addresses);
    let settled = tokio::time::timeout(10 * SECOND, name.wait_for(|state| *state == expected)).await;
    assert!(settled.is_ok(), "timed out waiting for {expected:?}");
}

/// Returns a DNS query for tests whose answers are cached for only 100 ms, so that changes are picked up quickly.
fn short_ttl_query() -> Query {
    Query { min_ttl: Duration::ZERO, max_ttl: Duration::ZERO, stale: SECOND / 2, ..query() }
}

#[tokio::test]
async fn a_changed_answer_is_published_when_the_old_one_expires() {
    let server = NameServer::start().await;
    server.set("web.test", "10.0.0.2 10.0.0.1 fd00::1");
    let resolver = Resolver::with_server(server.address);
    let mut name = resolver.watch(short_ttl_query());
    wait_for_state(&mut name, Ok(()), "10.0.0.2 10.0.0.1 fd00::1").await;
    server.set("web.test", "10.0.0.3");
    wait_for_state(&mut name, Ok(()), "10.0.0.3").await;
}

#[tokio::test]
async fn the_family_setting_restricts_the_query() {
    let server = NameServer::start().await;
    server.set("web.test", "10.0.0.1 fd00::1");
    let resolver = Resolver::with_server(server.address);
    for (family, expected) in
        [(Family::Any, "10.0.0.1 fd00::1"), (Family::V4, "10.0.0.1"), (Family::V6, "fd00::1")]
    {
        wait_for_state(&mut resolver.watch(Query { family, ..query() }), Ok(()), expected).await;
    }
}

#[tokio::test]
async fn addresses_are_served_stale_while_the_server_fails_and_then_recover() {
    let server = NameServer::start().await;
    server.set("web.test", "10.0.0.1");
    let resolver = Resolver::with_server(server.address);
    let mut name = resolver.watch(short_ttl_query());
    wait_for_state(&mut name, Ok(()), "10.0.0.1").await;
    server.fail("web.test");
    let failed = |state: &NameState| matches!(state.resolution, Resolution::Failed(_));
    assert_eq!(name.wait_for(failed).await.unwrap().answer.addresses[0].ip, ips("10.0.0.1")[0]);
    name.wait_for(|state| state.answer.addresses.is_empty()).await.unwrap();
    server.set("web.test", "10.0.0.2");
    wait_for_state(&mut name, Ok(()), "10.0.0.2").await;
}

#[tokio::test]
async fn nxdomain_and_nodata_are_reported_as_failures() {
    let server = NameServer::start().await;
    server.set("empty.test", "");
    let resolver = Resolver::with_server(server.address);
    wait_for_state(&mut resolver.watch(query()), Err("no such name"), "").await;
    let empty = Query { host: "empty.test".into(), ..query() };
    wait_for_state(&mut resolver.watch(empty), Err("the name has no addresses"), "").await;
}

#[tokio::test]
async fn an_srv_name_resolves_to_the_addresses_and_ports_of_its_hosts() {
    let server = NameServer::start().await;
    server.set("one.test", "10.0.0.1 fd00::1");
    server.set("two.test", "10.0.0.2");
    server.set_service("_http._tcp.test", &["20 0 82 two.test", "10 5 81 one.test", "10 1 83 gone.test"]);
    let resolver = Resolver::with_server(server.address);
    let service = Query { host: "_http._tcp.test".into(), kind: QueryKind::Srv, ..short_ttl_query() };
    let mut name = resolver.watch(service.clone());
    let state = |state: &NameState| -> Vec<String> {
        let text = |found: &ResolvedAddress| {
            let SrvData { priority, weight, port } = found.service.unwrap();
            format!("{priority} {weight} {} of {}", SocketAddr::new(found.ip, port), found.host)
        };
        state.answer.addresses.iter().map(text).collect()
    };
    // A host that does not exist must not affect the others.
    let expected = ["10 5 10.0.0.1:81 of 1", "10 5 [fd00::1]:81 of 1", "20 0 10.0.0.2:82 of 2"];
    let wait = name.wait_for(|now| state(now) == expected && now.resolution == Resolution::Resolved);
    assert!(tokio::time::timeout(10 * SECOND, wait).await.is_ok(), "{:?}", resolver.watch(service).borrow());
    // A host whose lookup fails keeps its addresses and its priority.
    server.fail("one.test");
    let failed = |now: &NameState| matches!(now.resolution, Resolution::Failed(_));
    let now = tokio::time::timeout(10 * SECOND, name.wait_for(failed)).await.unwrap().unwrap().clone();
    assert_eq!(state(&now), expected);
    assert_eq!(Vec::from_iter(now.answer.addresses.iter().map(|one| one.is_stale)), [true, true, false]);
    server.set_service("_http._tcp.test", &["0 0 84 two.test"]);
    let wait = name.wait_for(|now| state(now) == ["0 0 10.0.0.2:84 of 0"]);
    assert!(tokio::time::timeout(10 * SECOND, wait).await.is_ok());
    // The last good answer stays while there is no new one.
    server.fail("_http._tcp.test");
    let failed =
        |now: &NameState| matches!(now.resolution, Resolution::Failed(_)) && now.answer.addresses.len() == 1;
    let wait = name.wait_for(failed);
    assert!(tokio::time::timeout(10 * SECOND, wait).await.is_ok());
    // The service is decidedly not available (RFC 2782).
    server.set_service("_no._tcp.test", &["0 0 0 ."]);
    let mut none = resolver.watch(Query { host: "_no._tcp.test".into(), kind: QueryKind::Srv, ..query() });
    wait_for_state(&mut none, Err("the service has no SRV targets"), "").await;
}

#[test]
fn refreshes_are_jittered_by_up_to_ten_percent() {
    let waits: Vec<Duration> =
        (0..=16_u64).map(|part| with_jitter(10 * SECOND, (u64::MAX / 16) * part)).collect();
    assert!(waits.iter().all(|wait| (9 * SECOND..=10 * SECOND).contains(wait)), "{waits:?}");
    assert_eq!(waits[0], 10 * SECOND);
    assert!(waits.is_sorted_by(|sooner, later| sooner > later));
}

#[tokio::test]
async fn localhost_needs_no_dns_query() {
    let server = NameServer::start().await;
    let resolver = Resolver::with_server(server.address);
    let localhost = Query { host: "localhost".into(), family: Family::V4, ..query() };
    wait_for_state(&mut resolver.watch(localhost), Ok(()), "127.0.0.1").await;
    assert_eq!(server.questions(), 0);
}

#[tokio::test]
async fn subscribers_share_one_lookup_and_an_unused_name_is_removed() {
    let server = NameServer::start().await;
    server.set("web.test", "10.0.0.1");
    let resolver = Resolver::with_server(server.address);
    let mut names: Vec<_> = (0..100).map(|_| resolver.watch(query())).collect();
    for name in &mut names {
        wait_for_state(name, Ok(()), "10.0.0.1").await;
    }
    assert_eq!(server.questions(), 2, "one for each family");
    drop(names);
    let removed = async {
        while !resolver.shared.names.lock().unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(10 * SECOND, removed).await.expect("the refresh task exits");
    wait_for_state(&mut resolver.watch(query()), Ok(()), "10.0.0.1").await;
    assert_eq!(server.questions(), 4, "a new subscriber triggers a new lookup");
}

#[tokio::test]
async fn a_resolver_that_starts_during_an_outage_uses_the_stored_answers() {
    let (server, directory) = (NameServer::start().await, tempfile::tempdir().unwrap());
    let start = || {
        let mut sources = Sources::default();
        sources.store_in(directory.path());
        let resolver = Resolver::with_config(Some(server.address), sources);
        let mut servers =
            ResolvConf::parse("search other.test", &flotilla_net::dns::resolv_conf::ResolverEnv::default());
        servers.addresses = vec![server.address];
        resolver.shared.system.send_replace(Arc::new(SystemConfig {
            hosts: flotilla_net::dns::resolv_conf::Hosts::parse(""),
            servers,
        }));
        resolver
    };
    server.set("web.test.other.test", "10.0.0.2");
    server.set("web.test", "10.0.0.1 fd00::1");
    let resolver = start();
    let name = resolver.watch(query());
    let is_stored = |file: std::fs::DirEntry| file.path().extension().is_some_and(|end| end == "json");
    let stored = async {
        while !std::fs::read_dir(directory.path()).unwrap().flatten().any(is_stored) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(10 * SECOND, stored).await.expect("the answer is stored");
    drop((name, resolver));
    server.silence("web.test");
    let resolver = start();
    let mut name = resolver.watch(query());
    assert!(tokio::time::timeout(2 * SECOND, name.changed()).await.is_err(), "the server may only be slow");
    server.answer_code("web.test", 2);
    wait_for_state(
        &mut name,
        Err("DNS server 127.0.0.1: error response: Server Failure"),
        "10.0.0.1 fd00::1",
    )
    .await;
}

#[test]
fn the_first_address_is_one_of_the_lowest_priority() {
    let [terminating, ready] = [(1, 1), (2, 0)].map(|(host, priority): (u8, u16)| ResolvedAddress {
        host: host.into(),
        service: Some(SrvData { priority, weight: 1, port: 80 }),
        ..IpAddr::from([10, 0, 0, host]).into()
    });
    assert_eq!(
        select_addresses(
            ResolveMode::First,
            &[terminating, ready],
            &[(terminating.ip, terminating.service.unwrap().port).into()]
        ),
        [ready]
    );
}

#[test]
fn the_name_of_a_container_is_cached_only_for_min_ttl() {
    for (server, ttl, max_ttl) in
        [("127.0.0.11:53", 600, 1), ("127.0.0.11:53", 300, 60), ("127.0.0.53:53", 600, 60)]
    {
        assert_eq!(query().max_ttl_from(&[server.parse().unwrap()], SECOND * ttl), SECOND * max_ttl);
    }
}

fn in_use(text: &str) -> Vec<SocketAddr> {
    ips(text).into_iter().map(|ip| (ip, 80).into()).collect()
}

#[test]
fn the_first_instance_is_kept_when_its_host_gets_another() {
    let [new, old] = [80, 81].map(|port| ResolvedAddress {
        host: port,
        service: Some(SrvData { priority: 0, weight: 1, port }),
        ..IpAddr::from([10, 0, 0, 1]).into()
    });
    assert_eq!(select_addresses(ResolveMode::First, &[new, old], &[(old.ip, 81).into()]), [old]);
}
