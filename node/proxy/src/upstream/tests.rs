use std::{net::SocketAddr, time::Duration};

use flotilla_rules::model::PoolSettings;
use flotilla_spec::{Check, CheckKind, Family, ResolveMode, TcpKeepalive};
use tokio::{net::TcpListener, sync::watch};

use super::{resolve::tests::NameServer, *};

const POOL_CONTEXT: PoolContext<'_> =
    PoolContext { app: "app", pool: "default", zone: Some("a"), workers: 1 };

/// A test fixture with a running upstream pool, and a channel to wait for the pool's change notifications.
struct Fixture {
    upstream: Arc<Upstream>,
    changes: watch::Receiver<u32>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Fixture {
    fn start(pool: &PoolSettings, resolver: Option<Arc<Resolver>>) -> Self {
        let (sender, changes) = watch::channel(0);
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let changed = Arc::new(move |_: &[String]| sender.send_modify(|count| *count += 1));
        let upstream = Upstream::start_with(
            PoolServices::new(resolver.unwrap_or_else(Resolver::system)),
            pool,
            super::health_check_transport(pool).unwrap(),
            flotilla_rules::model::TransportProtocol::Tcp,
            super::Exclusions::default(),
            &Arc::default(),
            None,
            POOL_CONTEXT,
            None,
            &tasks,
            stop.clone(),
            changed,
        );
        Self { upstream, changes, tasks, stop }
    }

    /// Waits until `condition` is true for the upstream pool. The condition is re-evaluated only when the pool sends a
    /// change notification, so the test fails if the pool changes without sending one.
    async fn wait_until(&mut self, what: &str, mut condition: impl FnMut(&Upstream) -> bool) {
        let wait = async {
            while !condition(&self.upstream) {
                self.changes.changed().await.unwrap();
            }
        };
        if tokio::time::timeout(Duration::from_secs(10), wait).await.is_err() {
            panic!("timed out waiting for: {what}: {:#?}", self.upstream.status());
        }
    }

    fn available(&self) -> Vec<SocketAddr> {
        available(&self.upstream)
    }
}

fn weights(weights: &[(&str, u32)]) -> Arc<TargetOverrides> {
    let weights = weights.iter().map(|&(target, weight)| (target.to_owned(), weight)).collect();
    Arc::new(TargetOverrides { weights, ..TargetOverrides::default() })
}

fn available(upstream: &Upstream) -> Vec<SocketAddr> {
    let set = upstream.set().load();
    let address = |&i: &u32| set.endpoints[i as usize].address.inet().unwrap();
    set.available.iter().map(address).collect()
}

fn pool(targets: &[String], kind: CheckKind) -> PoolSettings {
    let short = Duration::from_millis(20);
    let mut pool = PoolSettings::new(targets);
    (pool.resolve.min_ttl, pool.resolve.max_ttl) = (Duration::ZERO, short);
    pool.check = Check { kind, interval: short, timeout: 50 * short, ..Check::default() };
    (pool.upstream.max_idle, pool.upstream.idle_timeout) = (1, short);
    pool.upstream.tcp_keepalive = TcpKeepalive { idle: short, interval: short, count: 1 };
    pool
}

async fn origin() -> (TcpListener, SocketAddr) {
    let address = flotilla_panics::free_addr();
    (TcpListener::bind(address).await.unwrap(), address)
}

#[tokio::test]
async fn unchecked_addresses_are_available_immediately_and_need_a_task_only_for_ejection() {
    let targets = ["10.0.0.2:80", "[fd00::1]:81", "10.0.0.1:80", "10.0.0.2:80"].map(str::to_owned);
    let fixture = Fixture::start(&pool(&targets, CheckKind::None), None);
    let set = fixture.upstream.set().load();
    let addresses: Vec<String> = set.endpoints.iter().map(|e| e.address.to_string()).collect();
    assert_eq!(addresses, ["10.0.0.2:80", "[fd00::1]:81", "10.0.0.1:80"], "in order, without duplicates");
    assert_eq!(set.available, [0, 1, 2]);
    let status = fixture.upstream.status();
    assert_eq!(status.len(), 4);
    assert!(status.iter().all(|target| target.dependency.pool() == Some("default")
        && target.resolution == Resolution::Resolved
        && target.endpoints[0].available == Some(true)));
    assert_eq!(fixture.tasks.len(), 1);
    assert!(Fixture::start(&pool(&targets[..1], CheckKind::None), None).tasks.is_empty());
    let mut without_ejection = pool(&targets, CheckKind::None);
    without_ejection.outlier.consecutive_failures = 0;
    assert!(Fixture::start(&without_ejection, None).tasks.is_empty());
}

#[tokio::test]
async fn an_endpoint_of_weight_zero_is_listed_but_gets_no_traffic() {
    let mut pool = pool(&["10.0.0.1:80", "10.0.0.2:80"].map(str::to_owned), CheckKind::None);
    pool.targets[0].weight = 0;
    let fixture = Fixture::start(&pool, None);
    assert_eq!(fixture.upstream.set().load().endpoints.len(), 2);
    assert_eq!(fixture.available(), ["10.0.0.2:80".parse().unwrap()]);
    assert_eq!(fixture.upstream.status()[0].endpoints[0].available, Some(true));
}

#[tokio::test]
async fn an_invalid_target_is_reported() {
    let targets =
        ["web", "web:http", ":80", "::1:80", "[::1:80", "web:99999", "srv:web.test", "unix:web.sock"]
            .map(str::to_owned);
    let fixture = Fixture::start(&pool(&targets, CheckKind::Tcp), None);
    for status in fixture.upstream.status() {
        assert_eq!(
            status.resolution,
            Resolution::Failed(
                "invalid target: expected `host:port`, `unix:/path` or `srv:_service._proto.name`".to_owned()
            ),
            "{}",
            status.target
        );
    }
    assert!(fixture.tasks.is_empty());
}

#[tokio::test]
async fn a_failing_endpoint_is_unavailable_until_it_passes_its_checks_again() {
    let (up, up_address) = origin().await;
    let (down, down_address) = origin().await;
    drop(down);
    let targets = [up_address, down_address].map(|address| address.to_string());
    let mut fixture = Fixture::start(&pool(&targets, CheckKind::Tcp), None);
    assert_eq!(fixture.available(), [], "nothing before the first check");
    fixture.wait_until("one up", |upstream| available(upstream) == [up_address]).await;
    let refused = |upstream: &Upstream| upstream.status()[1].endpoints[0].last_error.clone();
    fixture.wait_until("refused", |upstream| refused(upstream) == Some(EndpointError::Refused)).await;
    assert_eq!(fixture.upstream.status()[1].endpoints[0].available, Some(false));

    let back = TcpListener::bind(down_address).await.unwrap();
    let both = [up_address, down_address];
    fixture.wait_until("both up", |upstream| available(upstream) == both).await;

    drop((up, back));
    fixture.wait_until("all down", |upstream| available(upstream).is_empty()).await;
    assert_eq!(fixture.upstream.set().load().endpoints.len(), 2, "the endpoints are still listed");

    fixture.stop.cancel();
    fixture.tasks.close();
    fixture.tasks.wait().await;
}

#[tokio::test]
async fn an_srv_target_follows_priorities_weights_and_record_changes() {
    let server = NameServer::start().await;
    let ((one, a), (_two, b), (_three, c)) = (origin().await, origin().await, origin().await);
    server.set("host.test", "127.0.0.1");
    let record =
        |priority: u16, weight: u16, at: SocketAddr| format!("{priority} {weight} {} host.test", at.port());
    let set = |records: &[String]| {
        server.set_service("_http._tcp.test", &records.iter().map(String::as_str).collect::<Vec<_>>());
    };
    set(&[record(1, 30, a), record(1, 10, b), record(2, 0, c)]);
    let target = ["srv:_http._tcp.test".to_owned()];
    let mut fixture =
        Fixture::start(&pool(&target, CheckKind::Tcp), Some(Resolver::with_server(server.address)));
    let weights = |upstream: &Upstream| -> Vec<(SocketAddr, u32)> {
        let set = upstream.set().load();
        let mut of: Vec<_> = set
            .eligible()
            .map(|(at, weight)| (set.endpoints[at as usize].address.inet().unwrap(), weight))
            .collect();
        of.sort();
        of
    };
    let sorted = |mut all: Vec<(SocketAddr, u32)>| {
        all.sort();
        all
    };
    let first = sorted(vec![(a, 100), (b, 33)]);
    fixture.wait_until("the first priority by weight", |upstream| weights(upstream) == first).await;
    // When one endpoint goes down, the other one gets all the traffic; when both are gone, the second priority does.
    drop(one);
    fixture.wait_until("the one that is left", |upstream| weights(upstream) == [(b, 33)]).await;
    drop(_two);
    fixture.wait_until("the second priority", |upstream| weights(upstream) == [(c, 100)]).await;
    // One host is removed from the service, and another one is added.
    let (_four, d) = origin().await;
    set(&[record(1, 0, d), record(2, 0, c)]);
    fixture.wait_until("the new one", |upstream| weights(upstream) == [(d, 100)]).await;
    assert_eq!(fixture.upstream.set().load().endpoints.len(), 2, "the old endpoints are removed");
}

#[tokio::test]
async fn a_recovered_endpoint_ramps_up_to_its_full_weight() {
    let (_up, up_address) = origin().await;
    let (down, down_address) = origin().await;
    let targets = [up_address, down_address].map(|address| address.to_string());
    let mut pool = pool(&targets, CheckKind::Tcp);
    pool.balance.slow_start = Duration::from_millis(400);
    let mut fixture = Fixture::start(&pool, None);
    let weights = |upstream: &Upstream| {
        let set = upstream.set().load();
        (0..set.available.len()).map(|entry| set.weighted_index.span(entry).1).collect::<Vec<_>>()
    };
    fixture.wait_until("both at full weight", |upstream| weights(upstream) == [100, 100]).await;
    drop(down);
    fixture.wait_until("one down", |upstream| available(upstream) == [up_address]).await;
    let _back = TcpListener::bind(down_address).await.unwrap();
    let mut initial = None;
    fixture
        .wait_until("both at full weight again", |upstream| match weights(upstream)[..] {
            [stable_weight, recovered_weight] => {
                initial = initial.or(Some((stable_weight, recovered_weight)));
                stable_weight == recovered_weight
            }
            _ => false,
        })
        .await;
    let (stable_weight, recovered_weight) = initial.unwrap();
    assert!(
        recovered_weight * 2 <= stable_weight,
        "slow start began at weight {recovered_weight} against {stable_weight}"
    );
}

#[tokio::test]
async fn a_health_check_can_use_a_different_port() {
    let (_checked, checked_address) = origin().await;
    let mut pool = pool(&["127.0.0.1:1".to_owned()], CheckKind::Tcp);
    pool.check.port = Some(checked_address.port());
    let mut fixture = Fixture::start(&pool, None);
    fixture.wait_until("up", |upstream| available(upstream) == ["127.0.0.1:1".parse().unwrap()]).await;
}

#[tokio::test]
async fn endpoints_follow_dns_changes_and_remain_when_resolution_fails() {
    let server = NameServer::start().await;
    server.set("web.test", "127.0.0.2 127.0.0.1");
    let resolver = Resolver::with_server(server.address);
    let pool = pool(&["web.test:80".to_owned()], CheckKind::None);
    let mut fixture = Fixture::start(&pool, Some(resolver));
    assert_eq!(fixture.upstream.status()[0].resolution, Resolution::Pending);
    let addresses = |of: &[&str]| of.iter().map(|a| a.parse().unwrap()).collect::<Vec<SocketAddr>>();

    let two = addresses(&["127.0.0.1:80", "127.0.0.2:80"]);
    fixture.wait_until("resolved, sorted", |upstream| available(upstream) == two).await;
    assert_eq!(&*fixture.upstream.set().load().endpoints[0].target, "web.test:80");

    server.set("web.test", "127.0.0.3 127.0.0.1");
    let other = addresses(&["127.0.0.1:80", "127.0.0.3:80"]);
    fixture.wait_until("moved", |upstream| available(upstream) == other).await;

    let set = fixture.upstream.set().load_full();
    server.fail("web.test");
    let failed = |upstream: &Upstream| matches!(upstream.status()[0].resolution, Resolution::Failed(_));
    fixture.wait_until("failing", failed).await;
    assert!(Arc::ptr_eq(&set, &fixture.upstream.set().load_full()), "the set did not change");
}

#[tokio::test]
async fn a_dual_stack_name_prefers_ipv6_unless_it_has_fewer_ipv6_addresses() {
    let server = NameServer::start().await;
    let mut fixture = {
        server.set("web.test", "10.0.0.1 fd00::1");
        let pool = pool(&["web.test:80".to_owned()], CheckKind::None);
        Fixture::start(&pool, Some(Resolver::with_server(server.address)))
    };
    for (addresses, first, reserve) in [
        ("10.0.0.1 fd00::1", "fd00::1", "10.0.0.1"),
        ("10.0.0.1 10.0.0.2 fd00::1", "10.0.0.1 10.0.0.2 fd00::1", ""),
        ("10.0.0.1 10.0.0.2 fd00::1 fd00::2", "fd00::1 fd00::2", "10.0.0.1 10.0.0.2"),
        ("fd00::2", "fd00::2", ""),
        ("10.0.0.2", "10.0.0.2", ""),
    ] {
        server.set("web.test", addresses);
        fixture
            .wait_until(addresses, |upstream| {
                let set = upstream.set().load();
                let ips = |of: &[u32]| -> Vec<String> {
                    let ip = |&at: &u32| set.endpoints[at as usize].address.inet().unwrap().ip().to_string();
                    of.iter().map(ip).collect()
                };
                let is_dual = addresses.contains('.') && addresses.contains(':');
                let marked = set.endpoints.iter().all(|endpoint| endpoint.dual_stack.is_some() == is_dual);
                marked
                    && set.has_dual_stack == is_dual
                    && ips(&set.available) == first.split_whitespace().collect::<Vec<_>>()
                    && ips(&set.reserve) == reserve.split_whitespace().collect::<Vec<_>>()
            })
            .await;
    }
}

#[tokio::test]
async fn each_srv_host_has_its_own_family_preference() {
    let server = NameServer::start().await;
    server.set("both.test", "10.0.0.1 fd00::1");
    server.set("old.test", "10.0.0.2");
    server.set("few.test", "10.0.0.3 10.0.0.4 fd00::3");
    let records = ["1 1 81 both.test", "1 1 82 old.test", "1 1 83 few.test", "2 1 84 both.test"];
    server.set_service("_http._tcp.test", &records);
    let pool = pool(&["srv:_http._tcp.test".to_owned()], CheckKind::None);
    let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
    fixture.wait_until("resolved", |upstream| !upstream.set().load().endpoints.is_empty()).await;
    let set = fixture.upstream.set().load();
    let addresses_at = |indexes: &[u32]| -> Vec<String> {
        indexes.iter().map(|&at| set.endpoints[at as usize].address.to_string()).collect()
    };
    let active = ["10.0.0.2:82", "10.0.0.3:83", "10.0.0.4:83", "[fd00::1]:81", "[fd00::3]:83"];
    assert_eq!(addresses_at(&set.available), active);
    assert_eq!(addresses_at(&set.reserve), ["10.0.0.1:81", "10.0.0.1:84", "[fd00::1]:84"]);
    let host = |address: &str| {
        set.endpoints.iter().find(|one| one.address.to_string() == address).unwrap().dual_stack
    };
    assert_eq!(host("10.0.0.2:82"), None);
    assert_eq!((host("10.0.0.1:81"), host("10.0.0.1:84")), (host("[fd00::1]:81"), host("[fd00::1]:84")));
    assert!(host("10.0.0.1:81").is_some() && host("10.0.0.1:81") != host("10.0.0.1:84"));
}

/// Binds two test listeners to the same port, one on IPv4 and one on IPv6.
async fn dual_stack_origin() -> [(TcpListener, SocketAddr); 2] {
    loop {
        let (v4, v4_address) = origin().await;
        // Another process may have the port.
        if let Ok(v6) = TcpListener::bind(("::1", v4_address.port())).await {
            let v6_address = v6.local_addr().unwrap();
            return [(v4, v4_address), (v6, v6_address)];
        }
    }
}

#[tokio::test]
async fn an_srv_host_falls_back_to_its_other_family_while_the_preferred_one_fails() {
    let server = NameServer::start().await;
    let [(_v4, v4), (first, v6)] = dual_stack_origin().await;
    let (_other, other) = origin().await;
    server.set("both.test", "127.0.0.1 ::1");
    server.set("old.test", "127.0.0.1");
    let records = [format!("1 1 {} both.test", v4.port()), format!("1 1 {} old.test", other.port())];
    server.set_service("_http._tcp.test", &records.each_ref().map(String::as_str));
    let pool = pool(&["srv:_http._tcp.test".to_owned()], CheckKind::Tcp);
    let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
    let available_are = |addresses: [SocketAddr; 2]| {
        let mut sorted = addresses;
        sorted.sort();
        move |upstream: &Upstream| available(upstream) == sorted
    };
    fixture.wait_until("by IPv6", available_are([other, v6])).await;
    drop(first);
    fixture.wait_until("by IPv4", available_are([other, v4])).await;
    let _back = TcpListener::bind(v6).await.unwrap();
    fixture.wait_until("by IPv6 again", available_are([other, v6])).await;
}

#[tokio::test]
async fn an_existing_endpoint_keeps_its_health_state_when_another_is_added() {
    let server = NameServer::start().await;
    let (_up, address) = origin().await;
    server.set("web.test", "127.0.0.1");
    let pool = pool(&[format!("web.test:{}", address.port())], CheckKind::Tcp);
    let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
    fixture.wait_until("up", |upstream| available(upstream) == [address]).await;
    server.set("web.test", "127.0.0.1 127.0.0.9");
    // The endpoint that is up must stay available all the time.
    let (mut has_two, mut was_unavailable) = (false, false);
    fixture
        .wait_until("a second endpoint that is down", |upstream| {
            was_unavailable |= available(upstream) != [address];
            has_two |= upstream.set().load().endpoints.len() == 2;
            has_two && upstream.status()[0].endpoints[1].available == Some(false)
        })
        .await;
    assert!(!was_unavailable);
}

#[tokio::test]
async fn mode_first_keeps_the_current_address_when_the_answer_is_reordered() {
    let server = NameServer::start().await;
    server.set("web.test", "127.0.0.1 127.0.0.9");
    let mut pool = pool(&["web.test:80".to_owned()], CheckKind::None);
    pool.resolve.mode = ResolveMode::First;
    let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
    let one: [SocketAddr; 1] = ["127.0.0.1:80".parse().unwrap()];
    fixture.wait_until("resolved", |upstream| available(upstream) == one).await;

    server.set("web.test", "127.0.0.9 127.0.0.1");
    let queries_before = server.questions();
    let refreshed = async {
        // Each refresh sends two queries; after three refreshes the first new answer has been applied.
        while server.questions() < queries_before + 6 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), refreshed).await.unwrap();
    assert_eq!(fixture.available(), one);

    server.set("web.test", "127.0.0.9");
    fixture.wait_until("moved", |upstream| available(upstream) == ["127.0.0.9:80".parse().unwrap()]).await;
}

#[tokio::test]
async fn a_thousand_endpoints_are_checked_by_one_task() {
    let (_up, address) = origin().await;
    let port = address.port();
    // The listener is bound to one address only, so all others in 127/8 refuse connections.
    let targets: Vec<String> =
        (0..1000).map(|i| format!("127.0.{}.{}:{port}", i / 250, i % 250 + 1)).collect();
    let mut pool = pool(&targets, CheckKind::Tcp);
    pool.check.interval = Duration::from_secs(60);
    let mut fixture = Fixture::start(&pool, None);
    let checked =
        |upstream: &Upstream| upstream.status().iter().all(|target| target.endpoints[0].available.is_some());
    fixture.wait_until("all checked", checked).await;
    assert_eq!(fixture.available(), [address]);
    assert_eq!(fixture.tasks.len(), 1);
    assert!(*fixture.changes.borrow() < 1000, "bursts are published together");
}

#[tokio::test]
async fn a_drained_target_gets_no_traffic_and_backups_take_over() {
    let addresses = ["10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"];
    let mut pool = pool(&addresses.map(str::to_owned), CheckKind::None);
    pool.targets[2].backup = true;
    // The pool then has no task, and weights apply at once.
    pool.outlier.consecutive_failures = 0;
    let fixture = Fixture::start(&pool, None);
    let check = |set: &[(&str, u32)], expected: &[&str]| {
        fixture.upstream.set_overrides(&weights(set), &pool, POOL_CONTEXT, None);
        let available: Vec<String> = fixture.available().iter().map(ToString::to_string).collect();
        assert_eq!(available, expected, "{set:?}");
    };
    check(&[], &addresses[..2]);
    check(&[(addresses[0], 0)], &addresses[1..2]);
    check(&[(addresses[0], 0), (addresses[1], 0)], &addresses[2..]);
    check(&[(addresses[0], 7)], &addresses[..2]);
    assert_eq!(fixture.upstream.set().load().endpoints[0].weight, 7);
    check(&[], &addresses[..2]);
    assert_eq!(fixture.upstream.set().load().endpoints[0].weight, 100);
}

#[tokio::test]
async fn weight_overrides_apply_to_a_pool_with_health_checks() {
    let servers =
        [TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap()];
    let addresses = servers.each_ref().map(|server| server.local_addr().unwrap().to_string());
    let pool = pool(&addresses, CheckKind::Tcp);
    let mut fixture = Fixture::start(&pool, None);
    fixture.wait_until("available", |upstream| available(upstream).len() == 2).await;
    fixture.upstream.set_overrides(&weights(&[(&addresses[0], 0)]), &pool, POOL_CONTEXT, None);
    fixture.wait_until("drained", |upstream| available(upstream).len() == 1).await;
    assert_eq!(fixture.available()[0].to_string(), addresses[1]);
    fixture.upstream.set_overrides(&Arc::default(), &pool, POOL_CONTEXT, None);
    fixture.wait_until("back", |upstream| available(upstream).len() == 2).await;
}

#[tokio::test]
async fn an_address_that_has_left_dns_keeps_its_sessions_until_it_fails_its_check() {
    let (server, (old, address)) = (NameServer::start().await, origin().await);
    server.set("db.test", "127.0.0.1");
    let mut pool = pool(&[format!("db.test:{}", address.port())], CheckKind::Tcp);
    pool.check.close_sessions = Some(true);
    let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
    fixture.wait_until("up", |upstream| available(upstream) == [address]).await;
    let session = fixture.upstream.set().load().endpoints[0].down_token.clone().unwrap();
    server.set("db.test", "127.0.0.9");
    fixture.wait_until("moved", |upstream| available(upstream).is_empty()).await;
    assert!(!session.is_cancelled());
    drop(old);
    tokio::time::timeout(Duration::from_secs(10), session.cancelled()).await.unwrap();
}

#[tokio::test]
async fn mode_first_gives_up_an_address_that_is_down() {
    let (server, (_up, address)) = (NameServer::start().await, origin().await);
    server.set("web.test", "127.0.0.9 127.0.0.1");
    let mut pool = pool(&[format!("web.test:{}", address.port())], CheckKind::Tcp);
    pool.resolve.mode = ResolveMode::First;
    let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
    fixture.wait_until("resolved", |upstream| !upstream.status()[0].endpoints.is_empty()).await;
    server.set("web.test", "127.0.0.1 127.0.0.9");
    fixture.wait_until("moved", |upstream| available(upstream) == [address]).await;
}

#[tokio::test]
async fn a_held_address_without_a_server_is_dropped_before_its_next_regular_check() {
    let (server, (old, address)) = (NameServer::start().await, origin().await);
    server.set("db.test", "127.0.0.1");
    let mut pool = pool(&[format!("db.test:{}", address.port())], CheckKind::Tcp);
    pool.check.interval = Duration::from_secs(3600);
    let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
    fixture.wait_until("up", |upstream| available(upstream) == [address]).await;
    drop(old);
    server.set("db.test", "");
    fixture.wait_until("dropped", |upstream| available(upstream).is_empty()).await;
}

#[tokio::test]
async fn a_failed_check_or_connect_ends_the_ttl_of_a_name() {
    for (kind, is_refused) in
        [(CheckKind::Tcp, None), (CheckKind::None, Some(true)), (CheckKind::None, Some(false))]
    {
        let (server, (_up, new)) = (NameServer::start().await, origin().await);
        let old = SocketAddr::from(([127, 0, 0, 9], new.port()));
        server.set_alias("web.test", "host.test", 200, "127.0.0.9");
        let mut pool = pool(&[format!("web.test:{}", new.port())], kind);
        (pool.resolve.family, pool.resolve.max_ttl) = (Family::V4, Duration::from_secs(200));
        let mut fixture = Fixture::start(&pool, Some(Resolver::with_server(server.address)));
        fixture.wait_until("resolved", |upstream| !upstream.status()[0].endpoints.is_empty()).await;
        server.set("web.test", "127.0.0.1");
        if let Some(is_refused) = is_refused {
            fixture.upstream.failures.record(is_refused.then_some(old));
        }
        fixture.wait_until("moved", |upstream| available(upstream) == [new]).await;
    }
}
