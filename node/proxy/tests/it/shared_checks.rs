//! Tests that identical health checks of one endpoint run only once, even if several apps use them.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App, Proxy,
    model::{PoolSettings, Protocol, UpstreamTlsSettings},
};
use flotilla_spec::{Check, CheckKind, SendProxy, UpstreamTls};
use tokio::{io::AsyncWriteExt as _, net::UdpSocket, task::JoinSet, time::Instant};

use crate::{support::*, tls_support::TestCa};

const INTERVAL: Duration = Duration::from_millis(100);
/// A health check interval longer than any test, so that each pool gets only its first check result.
const NEVER: Duration = Duration::from_secs(3600);

fn http(path: &str) -> Check {
    Check { kind: CheckKind::Http, path: path.to_owned(), expect: vec![(200, 200)], ..Check::default() }
}

fn tcp() -> Check {
    Check { kind: CheckKind::Tcp, ..Check::default() }
}

fn checked(target: SocketAddr, check: Check, interval: Duration) -> PoolSettings {
    let check = Check { interval, timeout: TIMEOUT, ..check };
    PoolSettings { check, ..pool(&[target]) }
}

async fn start(proxy: &Proxy, name: &str, pool: PoolSettings) {
    let (mut config, _) = app(Protocol::Tcp, &[]);
    config.pools.insert("default".to_owned(), pool);
    serve(proxy, &App { app: name.into(), ..config }).await;
}

fn available(proxy: &Proxy, app: &str) -> Option<bool> {
    let status = proxy.status().into_iter().find(|status| &*status.app == app)?;
    status.targets[0].endpoints.first()?.available
}

async fn first_result(proxy: &Proxy, app: &str) -> bool {
    eventually("the first check has finished", || available(proxy, app).is_some()).await;
    available(proxy, app).unwrap()
}

/// Returns an HTTP origin that responds with 200 while the returned flag is set, and with 503 otherwise.
async fn switchable_origin() -> (Origin, Arc<AtomicBool>) {
    let is_healthy = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&is_healthy);
    let origin = Origin::new(move |mut stream| {
        let status = if flag.load(SeqCst) { 200 } else { 503 };
        Box::pin(async move {
            if read_head(&mut stream).await.is_ok() {
                let _closed = stream.write_all(format!("HTTP/1.1 {status} x\r\n\r\n").as_bytes()).await;
            }
        })
    });
    (origin.await, is_healthy)
}

/// Waits for ten more health checks to reach the test target, and asserts that at most one arrived per check interval,
/// although several upstream pools use the target. A slow machine only lowers the rate.
async fn assert_one_check_per_interval(count: impl Fn() -> usize) {
    // The period starts before the target last empties its accept queue, so that a stall adds no earlier checks to it.
    let (earlier, mut started) = (count(), Instant::now());
    eventually("the target has accepted the checks that were queued during the setup", || {
        let has_accepted = count() > earlier;
        if !has_accepted {
            started = Instant::now();
        }
        has_accepted
    })
    .await;
    let before = count();
    eventually("ten more checks", || count() >= before + 10).await;
    let checks = count() - before;
    // The jitter is 10 %. One check may be at each end of the period, and one may have been in transit.
    let allowed = started.elapsed().as_millis() * 10 / (INTERVAL.as_millis() * 9) + 3;
    assert!(checks as u128 <= allowed, "{checks} checks in {:?}", started.elapsed());
}

#[tokio::test]
async fn two_proxies_in_one_process_share_no_check() {
    let ((origin, is_healthy), proxies) = (switchable_origin().await, [proxy(), proxy()]);
    for (proxy, expected) in proxies.iter().zip([true, false]) {
        is_healthy.store(expected, SeqCst);
        start(proxy, "web", checked(origin.address, http("/"), NEVER)).await;
        assert_eq!(first_result(proxy, "web").await, expected);
    }
    assert_eq!(available(&proxies[0], "web"), Some(true));
}

#[tokio::test]
async fn fifty_apps_share_one_check_of_each_kind() {
    let grpc = Check { kind: CheckKind::Grpc, ..Check::default() };
    let udp =
        Check { kind: CheckKind::Udp, send: "ping".to_owned(), body: "ping".to_owned(), ..Check::default() };
    for check in [tcp(), http("/"), grpc, udp] {
        let kind = check.kind;
        let (proxy, datagrams, mut tasks) = (proxy(), Arc::new(AtomicUsize::new(0)), JoinSet::new());
        let origin = match kind {
            CheckKind::Http => Origin::http("ok").await,
            _ => Origin::greeter("not HTTP/2").await,
        };
        let (socket, count) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), Arc::clone(&datagrams));
        let is_udp = kind == CheckKind::Udp;
        let target = if is_udp { socket.local_addr().unwrap() } else { origin.address };
        tasks.spawn(async move {
            while let Ok((_, from)) = socket.recv_from(&mut [0; 16]).await {
                count.fetch_add(1, SeqCst);
                socket.send_to(b"ping", from).await.unwrap();
            }
        });
        for number in 0..50 {
            // The origin does not see a TCP check that sends nothing.
            let send_proxy = if kind == CheckKind::Tcp { SendProxy::V1 } else { SendProxy::Off };
            start(
                &proxy,
                &format!("app{number}"),
                modified(checked(target, check.clone(), INTERVAL), |it| it.upstream.send_proxy = send_proxy),
            )
            .await;
        }
        for number in 0..50 {
            let is_available = first_result(&proxy, &format!("app{number}")).await;
            assert_eq!(is_available, kind != CheckKind::Grpc, "{kind:?}");
        }
        assert_one_check_per_interval(|| origin.accepted() + datagrams.load(SeqCst)).await;
    }
}

#[tokio::test]
async fn checks_that_differ_keep_their_own_results() {
    // Only a request for `/ok` on the host `127.0.0.1`, without the header `x-fail`, gets a 200 with the body `fine`.
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let Ok(head) = read_head(&mut stream).await else { return };
            let is_good =
                head.starts_with("GET /ok ") && head.contains("host: 127.0.0.1") && !head.contains("x-fail");
            let response =
                format!("HTTP/1.1 {} x\r\ncontent-length: 4\r\n\r\nfine", if is_good { 200 } else { 500 });
            // Long enough for a short timeout to expire.
            tokio::time::sleep(INTERVAL / 2).await;
            let _closed = stream.write_all(response.as_bytes()).await;
        })
    })
    .await;
    let ca = TestCa::new();
    let (_directory, root) = ca.root_file();
    let good = checked(origin.address, http("/ok"), INTERVAL);
    let with = |change: &dyn Fn(&mut PoolSettings)| {
        let mut pool = good.clone();
        change(&mut pool);
        pool
    };

    let failing = [
        ("path", with(&|pool| pool.check.path = "/other".to_owned())),
        ("host", with(&|pool| pool.check.host = Some("other".to_owned()))),
        ("status", with(&|pool| pool.check.expect = vec![(204, 204)])),
        ("target", with(&|pool| pool.targets[0].address = format!("localhost:{}", origin.address.port()))),
        ("headers", with(&|pool| pool.check_headers = vec![("x-fail".to_owned(), "1".to_owned())])),
        ("body", with(&|pool| pool.check.body = "other".to_owned())),
        ("port", with(&|pool| pool.check.port = Some(free_addr().port()))),
        ("timeout", with(&|pool| pool.check.timeout = Duration::from_millis(1))),
        ("proxy", with(&|pool| pool.upstream.send_proxy = SendProxy::V1)),
        (
            "tls",
            with(&|pool| {
                pool.tls = Some(UpstreamTlsSettings { ca: root.clone(), ..UpstreamTlsSettings::default() });
                pool.check.timeout = INTERVAL;
            }),
        ),
    ];
    let proxy = proxy();
    start(&proxy, "good", good).await;
    for (name, pool) in &failing {
        start(&proxy, name, pool.clone()).await;
    }
    let checks = origin.accepted();
    eventually("several rounds of checks", || origin.accepted() > checks + 60).await;
    assert!(first_result(&proxy, "good").await);
    for (name, _) in &failing {
        assert!(!first_result(&proxy, name).await, "{name}");
    }
}

#[tokio::test]
async fn tls_checks_are_shared_only_with_the_same_name_verification_and_ca() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    ca.issue("target", &["target.test"]);
    let acceptor = ca.acceptor("target");
    let origin = Origin::new(move |stream| {
        let accepting = acceptor.accept(stream);
        Box::pin(async move { drop(accepting.await) })
    })
    .await;
    let ((_directory, root), (_other_directory, other_root)) = (ca.root_file(), other.root_file());
    let with_tls = |name: &str, ca: &std::path::Path, accepts_any_certificate| PoolSettings {
        tls: Some(UpstreamTlsSettings {
            spec: UpstreamTls {
                server_name: Some(name.to_owned()),
                insecure_accept_any_certificate: accepts_any_certificate,
                ..UpstreamTls::default()
            },
            ca: ca.to_owned(),
            ..UpstreamTlsSettings::default()
        }),
        ..checked(origin.address, tcp(), INTERVAL)
    };
    let proxy = proxy();
    for number in 0..20 {
        start(&proxy, &format!("good{number}"), with_tls("target.test", &root, false)).await;
        assert!(first_result(&proxy, &format!("good{number}")).await);
    }
    assert_one_check_per_interval(|| origin.accepted()).await;
    for (app, pool, expected) in [
        ("name", with_tls("other.test", &root, false), false),
        ("ca", with_tls("target.test", &other_root, false), false),
        ("unverified", with_tls("target.test", &other_root, true), true),
    ] {
        start(&proxy, app, pool).await;
        assert_eq!(first_result(&proxy, app).await, expected, "{app}");
    }
    // The running pools reload the file only later.
    std::fs::rename(&other_root, &root).unwrap();
    start(&proxy, "replaced", with_tls("target.test", &root, false)).await;
    assert!(!first_result(&proxy, "replaced").await);
}

#[tokio::test]
async fn a_new_pool_uses_neither_an_earlier_failure_nor_an_old_pass() {
    let ((origin, is_healthy), proxy) = (switchable_origin().await, proxy());
    for (app, expected) in [("first", true), ("second", false), ("third", true)] {
        is_healthy.store(expected, SeqCst);
        start(&proxy, app, checked(origin.address, http("/"), NEVER)).await;
        assert_eq!(first_result(&proxy, app).await, expected, "{app}");
        if expected {
            // A passed check is reused for this long.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    }
    assert_eq!((origin.accepted(), available(&proxy, "second")), (3, Some(false)));
}

#[tokio::test]
async fn apps_keep_their_own_thresholds_and_the_check_ends_with_the_last_app() {
    let ((origin, is_healthy), proxy) = (switchable_origin().await, proxy());
    for (app, fall) in [("first", 1), ("strict", 1), ("tolerant", u32::MAX)] {
        let mut pool = checked(origin.address, http("/"), INTERVAL);
        pool.check.fall = fall;
        start(&proxy, app, pool).await;
        assert!(first_result(&proxy, app).await);
    }
    remove(&proxy, "first").await;
    is_healthy.store(false, SeqCst);
    eventually("the strict app marks the endpoint down", || available(&proxy, "strict") == Some(false)).await;
    assert_one_check_per_interval(|| origin.accepted()).await;
    assert_eq!(available(&proxy, "tolerant"), Some(true));

    remove(&proxy, "strict").await;
    remove(&proxy, "tolerant").await;
    // The checks of another endpoint serve as the clock.
    let clock = Origin::http("ok").await;
    start(&proxy, "clock", checked(clock.address, http("/"), INTERVAL)).await;
    eventually("checks in transit have arrived", || clock.accepted() >= 3).await;
    let checks = origin.accepted();
    eventually("five more intervals", || clock.accepted() >= 8).await;
    assert_eq!(origin.accepted(), checks);
}

#[tokio::test]
async fn all_apps_follow_a_target_that_fails_after_many_passes_whichever_app_is_removed() {
    let ((origin, is_healthy), proxy) = (switchable_origin().await, proxy());
    let mut apps = vec!["a", "b", "c", "d", "e"];
    for app in &apps {
        start(&proxy, app, checked(origin.address, http("/"), INTERVAL)).await;
    }
    while apps.len() > 1 {
        // After a pass, one app runs the check for all others.
        assert_one_check_per_interval(|| origin.accepted()).await;
        remove(&proxy, apps.remove(0)).await;
        apps.reverse();
        for expected in [false, true] {
            is_healthy.store(expected, SeqCst);
            let follows = |app: &&str| available(&proxy, app) == Some(expected);
            eventually("all apps have the new state", || apps.iter().all(follows)).await;
        }
    }
}

#[tokio::test]
async fn an_app_whose_checks_hang_does_not_delay_those_of_another_app() {
    let ((shared, is_healthy), proxy) = (switchable_origin().await, proxy());
    let (hangs, hanging) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let mut others = Vec::new();
    for _ in 0..64 {
        let (hangs, hanging) = (Arc::clone(&hangs), Arc::clone(&hanging));
        let origin = Origin::new(move |mut stream| {
            let hangs = hangs.load(SeqCst);
            hanging.fetch_add(hangs.into(), SeqCst);
            Box::pin(async move {
                if read_head(&mut stream).await.is_ok() && hangs {
                    std::future::pending::<()>().await;
                }
                let _closed = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
            })
        });
        others.push(origin.await);
    }
    let mut small = checked(shared.address, http("/"), INTERVAL);
    small.check.timeout = NEVER;
    let all: Vec<_> = [&shared].into_iter().chain(&others).map(|origin| origin.address).collect();
    start(&proxy, "large", PoolSettings { check: small.check.clone(), ..pool(&all) }).await;
    assert!(first_result(&proxy, "large").await);
    start(&proxy, "small", small).await;
    assert!(first_result(&proxy, "small").await);
    hangs.store(true, SeqCst);
    eventually("the large app can start no further check", || hanging.load(SeqCst) == others.len()).await;
    is_healthy.store(false, SeqCst);
    eventually("the small app marks its target down", || available(&proxy, "small") == Some(false)).await;
}

#[tokio::test]
async fn another_app_takes_over_a_check_whose_app_is_removed_while_it_runs() {
    let is_first = AtomicBool::new(true);
    let origin = Origin::new(move |mut stream| {
        let never_responds = is_first.swap(false, SeqCst);
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            if never_responds {
                std::future::pending::<()>().await;
            }
            let _closed = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
        })
    })
    .await;
    let mut pool = checked(origin.address, http("/"), NEVER);
    pool.check.timeout = NEVER;
    let proxy = proxy();
    start(&proxy, "removed", pool.clone()).await;
    eventually("the check runs", || origin.accepted() == 1).await;
    start(&proxy, "waiting", pool).await;
    remove(&proxy, "removed").await;
    assert!(first_result(&proxy, "waiting").await);
}

async fn remove(proxy: &Proxy, app: &str) {
    let generation = proxy.status().iter().find(|status| &*status.app == app).unwrap().generation;
    proxy.remove(app, generation, None).unwrap();
    eventually("the app is gone", || proxy.status().iter().all(|status| &*status.app != app)).await;
}

#[tokio::test]
async fn a_check_on_demand_needs_each_of_its_targets() {
    let (origin, closed, proxy) = (Origin::echo().await, free_addr(), proxy());
    let targets = pool(&[origin.address, closed]).targets;
    start(&proxy, "mail", PoolSettings { targets, ..checked(closed, tcp(), NEVER) }).await;
    assert!(first_result(&proxy, "mail").await);
    assert_eq!(proxy.check_targets("mail", &[origin.address.to_string()].into()).await, Ok(()));
    let both = [origin.address.to_string(), closed.to_string()].into();
    assert!(proxy.check_targets("mail", &both).await.is_err());
}

#[tokio::test]
async fn one_failed_check_marks_a_healthy_target_down_only_if_the_check_is_new() {
    for (is_reload, path) in [(false, "/"), (true, "/"), (false, "/new"), (true, "/new")] {
        let ((origin, is_healthy), old, other) = (switchable_origin().await, proxy(), proxy());
        let (mut config, _) = app(Protocol::Tcp, &[]);
        config.pools.insert("default".to_owned(), checked(origin.address, http("/"), NEVER));
        serve(&old, &config).await;
        assert!(first_result(&old, "web").await);
        let _presumed = other.presume_healthy(&old.healthy_endpoints());
        let new = if is_reload { &other } else { &old };
        is_healthy.store(false, SeqCst);
        let mut changed = checked(origin.address, http(path), INTERVAL);
        (changed.check.rise, changed.check.fall) = (1_000, 1_000);
        config.pools.insert("default".to_owned(), changed);
        config.generation += 1;
        config.ports = app(Protocol::Tcp, &[]).0.ports;
        new.prepare(config).await.unwrap();
        eventually("a check has failed", || origin.accepted() > 2).await;
        let target = || new.status().pop().unwrap().targets.remove(0);
        assert_eq!(target().has_unchecked_endpoint(), path == "/");
        is_healthy.store(true, SeqCst);
        eventually("decided", || target().endpoints[0].available == Some(path == "/")).await;
    }
}

#[tokio::test]
async fn a_failed_check_on_demand_marks_a_target_down_if_it_was_drained_or_paused() {
    for state in ["in use", "drained", "paused"] {
        let ((origin, is_healthy), (other, _)) = (switchable_origin().await, switchable_origin().await);
        let ((mut config, _), proxy) = (app(Protocol::Tcp, &[]), proxy());
        for (name, check) in [("default", http("/")), ("ws", tcp())] {
            let targets = pool(&[origin.address, other.address]).targets;
            config
                .pools
                .insert(name.to_owned(), PoolSettings { targets, ..checked(origin.address, check, NEVER) });
        }
        serve(&proxy, &config).await;
        let is_checked = || proxy.status()[0].targets.iter().all(|one| !one.has_unchecked_endpoint());
        eventually("all are checked", is_checked).await;
        is_healthy.store(false, SeqCst);
        let (named, since) = ([origin.address.to_string()].into(), Instant::now());
        if state == "paused" {
            let may_resume = || proxy.recheck_pools("web", config.generation, since).is_empty();
            eventually("the app may resume", may_resume).await;
        } else if state == "drained" {
            proxy.set_weights("web", &[(origin.address.to_string(), 0)].into());
            while proxy.target_usage("web", &named).await.is_in_rotation {}
        }
        assert_eq!(proxy.check_targets("web", &named).await, Ok(()));
        assert!(proxy.check_targets_in("web", Some("default"), &named).await.is_err());
        assert_eq!(available(&proxy, "web"), Some(state == "in use"), "{state}");
    }
}
