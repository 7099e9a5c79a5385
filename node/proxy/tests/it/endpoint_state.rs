//! Tests what a pool knows about its endpoints: across its changes, and for servers with one address and with two.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use flotilla_proxy::{
    App, Proxy,
    model::{
        PoolSettings,
        Protocol::{self, Http, Tcp},
        StickyCookieConfig, StickyKey, UpstreamTlsSettings,
    },
};
use flotilla_spec::{Breaker, Check, CheckKind, Hedge, Policy, RetryOn, Target, UpstreamHost};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{Instant, timeout},
};

use crate::{dual_stack::dual_stack_listeners, name_server::NameServer, support::*, tls_support::TestCa};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const UNAVAILABLE: &str = "HTTP/1.1 503 x\r\ncontent-length: 0\r\n\r\n";
const ADDRESSES: [&str; 2] = ["127.0.0.1", "127.0.0.1 ::1"];

/// A pool of a scripted server with a host name, and another one that responds with `other`.
struct Scene {
    proxy: Proxy,
    listen: SocketAddr,
    named: [Origin; 2],
    other: Origin,
    _names: NameServer,
}

async fn scene(
    protocol: Protocol,
    addresses: &str,
    script: impl Fn(TcpStream) -> Task + Clone + Send + Sync + 'static,
    change: impl FnOnce(&mut App),
) -> Scene {
    let (v4, v6) = dual_stack_listeners(64).await;
    let named = [Origin::on(v4, script.clone()), Origin::on(v6, script)];
    let (other, names) = (Origin::http("other").await, NameServer::start().await);
    names.set("web.test", addresses);
    let proxy = proxy_with(|config| (config.workers, config.name_server) = (1, Some(names.address)));
    let (mut app, listen) = app(protocol, &[other.address]);
    pool_of(&mut app).targets.push(Target::new(format!("web.test:{}", named[0].address.port()), 100));
    pool_of(&mut app).balance.policy = Policy::RoundRobin;
    change(&mut app);
    serve(&proxy, &app).await;
    let count = addresses.split(' ').count();
    eventually("resolved", || proxy.status()[0].targets[1].endpoints.len() == count).await;
    Scene { proxy, listen, named, other, _names: names }
}

fn pool_of(app: &mut App) -> &mut PoolSettings {
    app.pools.get_mut("default").unwrap()
}

fn reset_after(response: &'static str) -> impl Fn(TcpStream) -> Task + Clone + Send + Sync + 'static {
    move |mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, response).await;
            reset(stream);
        })
    }
}

async fn share_of(name: &str, listen: SocketAddr) -> usize {
    let (mut client, mut percent) = (connect(listen).await, 0);
    for _ in 0..100 {
        percent += usize::from(get(&mut client, "/").await.1 == name);
    }
    percent
}

#[tokio::test]
async fn a_busy_primary_passes_no_load_to_a_backup_or_to_its_own_other_address() {
    for addresses in ADDRESSES {
        for (protocol, is_hedged) in [(Tcp, false), (Http, false), (Http, true)] {
            let gate = Arc::new(Semaphore::new(0));
            let waiting = Arc::clone(&gate);
            let script = move |mut stream: TcpStream| -> Task {
                let gate = Arc::clone(&waiting);
                Box::pin(async move {
                    read_head(&mut stream).await.unwrap();
                    drop(gate.acquire().await);
                    send(&mut stream, "HTTP/1.1 204 x\r\nconnection: close\r\n\r\n").await;
                })
            };
            let scene = scene(protocol, addresses, script, |app| {
                pool_of(app).targets[0].backup = true;
                (app.limits.target_hard, app.limits.pending_timeout) = ((!is_hedged).into(), HOUR);
                app.retry.hedge = is_hedged.then_some(Hedge { after: Duration::from_millis(1), max: 2 });
            })
            .await;
            let accepted = || scene.named.iter().map(Origin::accepted).sum::<usize>();
            let mut clients = Vec::new();
            for _ in 0..if is_hedged { 1 } else { 3 } {
                let mut client = connect(scene.listen).await;
                send(&mut client, GET).await;
                clients.push(client);
                eventually("the primary is busy", || accepted() > 0).await;
            }
            timeout(Duration::from_millis(200), read_head(&mut clients[0])).await.unwrap_err();
            assert_eq!((accepted(), scene.other.accepted()), (1, 0), "{protocol:?}, {addresses}");
            gate.close();
            let finish =
                async |mut client: TcpStream| assert_eq!(status(&read_head(&mut client).await.unwrap()), 204);
            futures_util::future::join_all(clients.into_iter().map(finish)).await;
        }
    }
}

#[tokio::test]
async fn a_drain_of_either_address_applies_to_the_server() {
    for family in 0..2 {
        let scene = scene(
            Http,
            ADDRESSES[1],
            |stream| -> Task { Box::pin(hold(stream)) },
            |app| pool_of(app).targets[0].backup = true,
        )
        .await;
        let mut open = connect(scene.listen).await;
        send(&mut open, GET).await;
        eventually("the server has the request", || scene.named[1].accepted() == 1).await;
        let address = scene.named[family].address.to_string();
        scene.proxy.set_weights("web", &[(address.clone(), 0)].into());
        let named = [address].into();
        let drained = async { while scene.proxy.target_usage("web", &named).await.is_in_rotation {} };
        timeout(TIMEOUT, drained).await.unwrap();
        assert_eq!(scene.proxy.target_usage("web", &named).await.in_flight, 1);
        assert_eq!(share_of("other", scene.listen).await, 100);
    }
}

#[tokio::test]
async fn a_server_is_found_under_its_address_in_another_pool() {
    let scene = scene(Http, ADDRESSES[0], reset_after(""), |app| {
        let mut pool = pool_of(app).clone();
        let address = pool.targets[1].address.replace("web.test", ADDRESSES[0]);
        pool.targets = vec![Target::new(address, 100)];
        app.pools.insert("api".to_owned(), pool);
    })
    .await;
    let (server, proxy) = (scene.named[0].address, &scene.proxy);
    let name = [format!("web.test:{}", server.port())].into();
    eventually("it is found", || proxy.shared_addresses("web", &name).contains(&server.to_string())).await;
    assert!(proxy.shared_addresses("web", &[scene.other.address.to_string()].into()).is_empty());
}

#[tokio::test]
async fn a_retry_goes_to_another_server() {
    for addresses in ADDRESSES {
        let scene = scene(Http, addresses, reset_after(""), |app| {
            (app.retry.attempts, app.retry.on, app.retry.budget) = (2, vec![RetryOn::Reset], 100);
        })
        .await;
        assert_eq!(share_of("other", scene.listen).await, 100, "{addresses}");
    }
}

#[tokio::test]
async fn a_server_is_taken_out_at_whatever_stage_it_fails() {
    let truncated = "HTTP/1.1 201 x\r\ncontent-length: 9\r\n\r\nx";
    for (addresses, has_breaker) in ADDRESSES.into_iter().flat_map(|one| [(one, false), (one, true)]) {
        for (protocol, response) in [(Tcp, ""), (Http, ""), (Http, UNAVAILABLE), (Http, truncated)] {
            let scene = scene(protocol, addresses, reset_after(response), |app| {
                pool_of(app).outlier.status = vec![(503, 503)];
                if has_breaker {
                    let window = Duration::from_secs(1);
                    let breaker = Breaker { min_requests: 2, window, open_for: HOUR, ..Breaker::default() };
                    pool_of(app).breaker = Some(breaker);
                    pool_of(app).outlier.consecutive_failures = 0;
                }
            })
            .await;
            let deadline = Instant::now() + TIMEOUT;
            let endpoints = || scene.proxy.status()[0].targets[1].endpoints.clone();
            while !endpoints().iter().all(|one| one.ejected || has_breaker && one.is_failing()) {
                assert!(Instant::now() < deadline, "{protocol:?}, {response:?}: {:?}", endpoints());
                let mut client = connect(scene.listen).await;
                send(&mut client, GET).await;
                if read_head(&mut client).await.is_ok_and(|head| status(&head) == 201) {
                    drop(read_to_end(&mut client).await);
                }
            }
            assert_eq!(get(&mut connect(scene.listen).await, "/").await.1, "other");
        }
    }
}

#[tokio::test]
async fn failing_requests_do_not_hide_a_failed_check() {
    let checked = Origin::on(TcpListener::bind(free_addr()).await.unwrap(), |_| Box::pin(async {}));
    let (proxy, (mut app, listen)) = (proxy(), app(Http, &[free_addr()]));
    let (port, interval) = (Some(checked.address.port()), Duration::from_millis(20));
    pool_of(&mut app).check =
        Check { kind: CheckKind::Tcp, port, interval, fall: u32::MAX, ..Check::default() };
    serve(&proxy, &app).await;
    let (endpoint, deadline) =
        (|| proxy.status()[0].targets[0].endpoints[0].clone(), Instant::now() + TIMEOUT);
    while !endpoint().is_failing() {
        assert!(Instant::now() < deadline, "{:?}", endpoint());
        get(&mut connect(listen).await, "/").await;
    }
    assert!(!endpoint().has_failed_check());
    drop(checked);
    eventually("a check fails", || endpoint().has_failed_check()).await;
    assert!(endpoint().is_failing());
}

#[tokio::test]
async fn a_failed_check_closes_sessions_that_are_older_than_the_pool() {
    let (origin, proxy) = (Origin::echo().await, proxy());
    let checked = Origin::on(TcpListener::bind(free_addr()).await.unwrap(), |_| Box::pin(async {}));
    let (mut app, listen) = app(Tcp, &[origin.address]);
    let (port, interval) = (Some(checked.address.port()), Duration::from_millis(20));
    pool_of(&mut app).check = Check { kind: CheckKind::Tcp, port, interval, ..Check::default() };
    pool_of(&mut app).check.close_sessions = Some(true);
    serve(&proxy, &app).await;
    eventually("checked", || !proxy.status()[0].targets[0].has_unchecked_endpoint()).await;
    let mut client = connect(listen).await;
    send(&mut client, "a").await;
    receive(&mut client, 1).await;
    app.generation += 1;
    pool_of(&mut app).upstream.max_idle += 1;
    serve(&proxy, &app).await;
    proxy.remove("web", app.generation - 1, None).unwrap();
    send(&mut client, "b").await;
    receive(&mut client, 1).await;
    drop(checked);
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn an_added_target_starts_slowly_through_further_changes() {
    for check in [pool(&[]).check, PoolSettings::default().check] {
        let (old, new, proxy) = (Origin::http("old").await, Origin::http("new").await, proxy());
        let (mut app, listen) = app(Http, &[old.address]);
        pool_of(&mut app).check = check;
        pool_of(&mut app).balance.policy = Policy::RoundRobin;
        for expected in [0..1, 1..20, 1..20] {
            serve(&proxy, &app).await;
            let targets = || proxy.status().into_iter().flat_map(|status| status.targets);
            eventually("checked", || !targets().any(|target| target.has_unchecked_endpoint())).await;
            let share = share_of("new", listen).await;
            assert!(expected.contains(&share), "{share} % in generation {}", app.generation);
            app.generation += 1;
            pool_of(&mut app).targets = pool(&[old.address, new.address]).targets;
            pool_of(&mut app).balance.slow_start += HOUR;
        }
    }
}

#[tokio::test]
async fn the_order_of_targets_that_share_an_endpoint_does_not_matter() {
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    for (backup, weight, expected) in [(true, 1, 45..56), (false, 0, 45..56), (false, 1, 0..5)] {
        for position in [0, 2] {
            let ((mut app, listen), proxy) = (app(Http, &[a.address, b.address]), proxy());
            let again = Target { backup, ..Target::new(a.address.to_string(), weight) };
            pool_of(&mut app).targets.insert(position, again);
            pool_of(&mut app).balance.policy = Policy::RoundRobin;
            serve(&proxy, &app).await;
            let share = share_of("a", listen).await;
            assert!(expected.contains(&share), "{share} % with weight {weight} at {position}");
        }
    }
}

/// Responds with the first letter of the `Host`, unless that is also the path.
fn virtual_hosts(mut stream: TcpStream) -> Task {
    Box::pin(async move {
        while let Ok(head) = read_head(&mut stream).await {
            let name = &header_value(&head, "host").unwrap()[..1];
            if head.starts_with(&format!("GET /{name} ")) {
                return reset(stream);
            }
            send(&mut stream, &format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{name}")).await;
        }
    })
}

#[tokio::test]
async fn names_that_are_sent_are_separate_servers_wherever_they_resolve_to() {
    for addresses in ["::1", ADDRESSES[0], ADDRESSES[1]] {
        let ((v4, v6), names) = (dual_stack_listeners(64).await, NameServer::start().await);
        let origins = [v4, v6].map(|listener| Origin::on(listener, virtual_hosts));
        names.set("a.test", ADDRESSES[0]);
        names.set("b.test", addresses);
        let proxy = proxy_with(|config| (config.workers, config.name_server) = (1, Some(names.address)));
        let (mut app, listen) = app(Http, &[]);
        (app.retry.attempts, app.retry.on, app.retry.budget) = (2, vec![RetryOn::Reset], 100);
        let [a, b] = ["a", "b"].map(|name| format!("{name}.test:{}", origins[0].address.port()));
        let pool = pool_of(&mut app);
        pool.targets = vec![Target::new(&a, 3), Target::new(&b, 1)];
        (pool.upstream.host, pool.outlier.consecutive_failures) = (UpstreamHost::Target, 0);
        pool.balance.policy = Policy::RoundRobin;
        let cookie = flotilla_spec::StickyCookie::new("srv");
        pool.sticky_cookie = Some(StickyCookieConfig { cookie, key: StickyKey::default() });
        serve(&proxy, &app).await;
        eventually("resolved", || proxy.status()[0].targets.iter().all(|one| !one.endpoints.is_empty()))
            .await;
        assert!((20..30).contains(&share_of("b", listen).await), "{addresses}");
        let mut client = connect(listen).await;
        for _ in 0..8 {
            send(&mut client, GET).await;
            let (head, server) = read_response(&mut client).await;
            let cookie = header_value(&head, "set-cookie").unwrap();
            send(&mut client, &format!("GET / HTTP/1.1\r\nhost: a\r\ncookie: {cookie}\r\n\r\n")).await;
            assert_eq!(read_response(&mut client).await.1, server, "{addresses}");
        }
        for _ in 0..4 {
            assert_eq!(get(&mut client, "/a").await.1, "b", "{addresses}");
        }
        proxy.set_weights("web", &[(b.clone(), 0)].into());
        let named = [b].into();
        let drained = async { while proxy.target_usage("web", &named).await.is_in_rotation {} };
        timeout(TIMEOUT, drained).await.unwrap();
        assert_eq!(share_of("a", listen).await, 100, "{addresses}");
    }
}

#[tokio::test]
async fn an_srv_target_is_verified_against_its_domain() {
    let (ca, names) = (TestCa::new(), NameServer::start().await);
    ca.issue("auth", &["auth.test"]);
    let (target, (_directory, root)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), ca.root_file());
    names.set("host.test", ADDRESSES[0]);
    names.set_service(
        "_a._tcp.auth.test",
        &[&format!("0 1 {} host.test", target.local_addr().unwrap().port())],
    );
    let proxy = proxy_with(|config| config.name_server = Some(names.address));
    let (mut app, listen) = app(Tcp, &[]);
    pool_of(&mut app).targets = vec![Target::new("srv:_a._tcp.auth.test", 1)];
    pool_of(&mut app).tls = Some(UpstreamTlsSettings { ca: root, ..UpstreamTlsSettings::default() });
    serve(&proxy, &app).await;
    eventually("resolved", || !proxy.status()[0].targets[0].endpoints.is_empty()).await;
    let _client = connect(listen).await;
    let (stream, _) = timeout(TIMEOUT, target.accept()).await.unwrap().unwrap();
    assert!(ca.acceptor("auth").accept(stream).await.is_ok());
}
