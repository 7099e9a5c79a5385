//! Load balancing: strategies, hashing, backup targets, zones, and how failing endpoints affect them.

use std::{collections::BTreeMap, time::Duration};

use flotilla_proxy::{
    App, Proxy,
    model::Protocol::{Http, Tcp},
};
use flotilla_spec::{Check, CheckKind, HashOn, Policy, Target};
use tokio::net::TcpStream;

use crate::support::*;

/// Starts a proxy for an HTTP app with `count` test origins, which respond with `a`, `b` and so on. `change` modifies
/// the app's config before it is served.
async fn serve_lettered_origins(
    count: usize,
    change: impl FnOnce(&mut App),
) -> (Proxy, TcpStream, Vec<Origin>, App) {
    let mut origins = Vec::new();
    for letter in ["a", "b", "c", "d", "e"].into_iter().take(count) {
        origins.push(Origin::http(letter).await);
    }
    let addresses: Vec<_> = origins.iter().map(|origin| origin.address).collect();
    let proxy = proxy_with(|config| config.zone = Some("here".into()));
    let (mut config, listen) = app(Http, &addresses);
    change(&mut config);
    serve(&proxy, &config).await;
    (proxy, connect(listen).await, origins, config)
}

fn strategy(name: &str) -> impl FnOnce(&mut App) {
    move |app| app.pools.get_mut("default").unwrap().balance.policy = Policy::Custom(name.to_owned())
}

fn targets(app: &mut App) -> &mut Vec<Target> {
    &mut app.pools.get_mut("default").unwrap().targets
}

async fn responding_origin(client: &mut TcpStream, path: &str, headers: &str) -> String {
    send(client, format!("GET {path} HTTP/1.1\r\nhost: test\r\n{headers}\r\n")).await;
    let (head, body) = read_response(client).await;
    if status(&head) == 200 { body } else { status(&head).to_string() }
}

async fn shares(client: &mut TcpStream, requests: usize) -> BTreeMap<String, usize> {
    let mut shares = BTreeMap::new();
    for _ in 0..requests {
        *shares.entry(responding_origin(client, "/", "").await).or_default() += 1;
    }
    shares
}

#[tokio::test]
async fn every_strategy_balances_http_requests_and_tcp_sessions() {
    for name in flotilla_proxy::Strategies::default().names() {
        let (_proxy, mut client, _origins, _) = serve_lettered_origins(3, strategy(name)).await;
        let shares = shares(&mut client, 30).await;
        assert_eq!(shares.values().sum::<usize>(), 30, "{name}");
        assert!(shares.keys().all(|key| ["a", "b", "c"].contains(&key.as_str())), "{name}: {shares:?}");

        let origin = Origin::echo().await;
        let proxy = proxy();
        let (mut config, listen) = app(Tcp, &[origin.address]);
        strategy(name)(&mut config);
        serve(&proxy, &config).await;
        let mut session = connect(listen).await;
        send(&mut session, "ping").await;
        assert_eq!(receive(&mut session, 4).await, b"ping", "{name}");
    }
}

#[tokio::test]
async fn requests_with_the_same_hash_key_reach_the_same_target_and_others_are_spread() {
    for (on, header_prefix, is_path) in [
        (HashOn::Header("x-user".into()), "x-user: ", false),
        (HashOn::Cookie("sid".into()), "cookie: a=b; sid=", false),
        (HashOn::Path, "", true),
    ] {
        for name in ["maglev", "ring_hash", "rendezvous"] {
            let (_proxy, mut client, _origins, _) = serve_lettered_origins(5, |app| {
                app.pools.get_mut("default").unwrap().balance.hash_on = on.clone();
                strategy(name)(app);
            })
            .await;
            let mut counts = BTreeMap::<String, usize>::new();
            for user in 0..30 {
                let (path, headers) = match is_path {
                    true => (format!("/{user}?{user}"), String::new()),
                    false => ("/".to_owned(), format!("{header_prefix}{user}\r\n")),
                };
                let first = responding_origin(&mut client, &path, &headers).await;
                for _ in 0..3 {
                    assert_eq!(responding_origin(&mut client, &path, &headers).await, first, "{name} {on:?}");
                }
                *counts.entry(first).or_default() += 1;
            }
            assert!(counts.len() >= 4, "{name} {on:?}: {counts:?}");
        }
    }
}

#[tokio::test]
async fn a_client_keeps_its_target_over_connections_and_generations() {
    for protocol in [Tcp, Http] {
        let mut origins = Vec::new();
        for _ in 0..5 {
            origins.push(
                Origin::respond_once("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", AfterResponse::Close)
                    .await,
            );
        }
        let addresses: Vec<_> = origins.iter().map(|origin| origin.address).collect();
        let proxy = proxy();
        let (mut config, listen) = app(protocol, &addresses);
        strategy("maglev")(&mut config);
        for generation in 1..=3 {
            config.generation = generation;
            serve(&proxy, &config).await;
            for _ in 0..4 {
                let mut client = connect(listen).await;
                send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
                assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
            }
        }
        let mut accepted: Vec<usize> = origins.iter().map(Origin::accepted).collect();
        accepted.sort_unstable();
        assert_eq!(accepted, [0, 0, 0, 0, 12], "{protocol:?}");
    }
}

#[tokio::test]
async fn a_custom_strategy_picks_the_endpoint() {
    use flotilla_proxy::upstream::balance::{Balance, Candidates};
    /// A test load balancing strategy that picks the last available endpoint that has not been tried. It requires a
    /// hash key but ignores its value.
    struct Last;
    impl Balance for Last {
        fn pick(&self, candidates: &Candidates<'_>) -> Option<u32> {
            assert!(candidates.key.is_some(), "the strategy requires a hash key");
            candidates.set.available.iter().rev().copied().find(|it| !candidates.tried.contains(it))
        }
        fn wants_key(&self) -> bool {
            true
        }
    }
    let mut strategies = flotilla_proxy::Strategies::default();
    strategies.register("last", || Box::new(Last));
    let (one, other) = (Origin::http("one").await, Origin::http("other").await);
    let config = flotilla_proxy::ProxyConfig { workers: 1, ..flotilla_proxy::ProxyConfig::default() };
    let proxy =
        Proxy::start_with(config, flotilla_proxy::Extensions { strategies, ..Default::default() }).unwrap();
    let (mut config, listen) = app(Http, &[one.address, other.address]);
    strategy("last")(&mut config);
    serve(&proxy, &config).await;
    assert_eq!(shares(&mut connect(listen).await, 10).await, [("other".to_owned(), 10)].into());
}

#[tokio::test]
async fn backups_are_used_immediately_when_no_primary_is_left_to_try() {
    let (_proxy, mut client, mut origins, _) =
        serve_lettered_origins(2, |app| targets(app)[1].backup = true).await;
    assert_eq!(shares(&mut client, 20).await, [("a".to_owned(), 20)].into());
    // The proxy has not detected yet that the origin is down; the request whose connection is refused is retried.
    origins.remove(0);
    assert_eq!(shares(&mut client, 5).await.get("b"), Some(&5));
}

#[tokio::test]
async fn targets_in_the_zone_of_the_proxy_are_preferred() {
    let (_proxy, mut client, mut origins, _) = serve_lettered_origins(3, |app| {
        for (target, zone) in targets(app).iter_mut().zip(["there", "here", "there"]) {
            target.zone = Some(zone.into());
        }
        app.pools.get_mut("default").unwrap().balance.zone_aware = true;
    })
    .await;
    assert_eq!(shares(&mut client, 20).await, [("b".to_owned(), 20)].into());
    origins.remove(1);
    let shares = shares(&mut client, 20).await;
    assert_eq!(shares.get("a").copied().unwrap_or(0) + shares.get("c").copied().unwrap_or(0), 20);
}

#[tokio::test]
async fn a_pool_without_healthy_endpoints_is_still_used_in_panic_mode() {
    // The health check path returns 404, but other requests succeed.
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let status = if head.starts_with("GET /check ") { "404 Not Found" } else { "200 OK" };
                send(&mut stream, format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nok")).await;
            }
        })
    })
    .await;
    for (panic_threshold, expected) in [(30, "ok"), (0, "503")] {
        let proxy = proxy();
        let (mut config, listen) = app(Http, &[origin.address]);
        let pool = config.pools.get_mut("default").unwrap();
        pool.balance.panic_threshold = Some(panic_threshold);
        pool.check = Check {
            kind: CheckKind::Http,
            path: "/check".into(),
            expect: vec![(200, 299)],
            interval: Duration::from_millis(20),
            ..Check::default()
        };
        serve(&proxy, &config).await;
        eventually("the health check fails", || {
            proxy.status()[0].targets[0].endpoints.iter().any(|endpoint| endpoint.available == Some(false))
        })
        .await;
        assert_eq!(responding_origin(&mut connect(listen).await, "/", "").await, expected);
    }
}

#[tokio::test]
async fn targets_added_together_get_equal_shares_during_slow_start() {
    let (proxy, mut client, origins, mut config) = serve_lettered_origins(2, |app| {
        strategy("round_robin")(app);
        let pool = app.pools.get_mut("default").unwrap();
        pool.balance.slow_start = Duration::from_secs(3600);
        pool.check = Check { kind: CheckKind::Tcp, interval: Duration::from_millis(20), ..Check::default() };
    })
    .await;
    let both_up = |proxy: &Proxy| {
        let endpoints: Vec<_> =
            proxy.status()[0].targets.iter().flat_map(|target| target.endpoints.clone()).collect();
        endpoints.len() == 2 && endpoints.iter().all(|endpoint| endpoint.available == Some(true))
    };
    eventually("both are up", || both_up(&proxy)).await;
    // Both are in slow start, so their weights are equal.
    let before = shares(&mut client, 100).await;
    assert!((45..=55).contains(&before["a"]), "{before:?}");
    // The second generation reuses the first one's pool, including the state of its endpoints.
    config.generation = 2;
    serve(&proxy, &config).await;
    let after = shares(&mut client, 100).await;
    assert!((45..=55).contains(&after["a"]), "{after:?}");
    drop(origins);
}

#[tokio::test]
async fn requests_to_an_only_target_count_once_another_is_added() {
    for name in ["least_conn", "p2c"] {
        let (busy, added) = (Origin::new(|stream| Box::pin(hold(stream))).await, Origin::http("added").await);
        let proxy = proxy_with(|config| config.workers = 4);
        let (mut config, listen) = app(Http, &[busy.address, added.address]);
        strategy(name)(&mut config);
        let later = targets(&mut config).split_off(1);
        serve(&proxy, &config).await;
        let mut waiting = Vec::new();
        for _ in 0..3 {
            let mut client = connect(listen).await;
            send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            waiting.push(client);
        }
        eventually("the target has the requests", || busy.accepted() == waiting.len()).await;
        targets(&mut config).extend(later);
        config.generation += 1;
        serve(&proxy, &config).await;
        for _ in 0..40 {
            assert_eq!(responding_origin(&mut connect(listen).await, "/", "").await, "added", "{name}");
            eventually("the request ends", || proxy.connections() == 3).await;
        }
    }
}

#[tokio::test]
async fn peak_ewma_avoids_a_target_whose_clients_give_up() {
    let (hung, good) = (Origin::new(|stream| Box::pin(hold(stream))).await, Origin::http("good").await);
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut config, listen) = app(Http, &[hung.address, good.address]);
    strategy("peak_ewma")(&mut config);
    serve(&proxy, &config).await;
    for _ in 0..10 {
        let mut client = connect(listen).await;
        send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let _response =
            tokio::time::timeout(std::time::Duration::from_secs(2), read_response(&mut client)).await;
        reset(client);
        eventually("the request ends", || proxy.connections() == 0).await;
    }
    assert!((1..=2).contains(&hung.accepted()), "{}", hung.accepted());
}
