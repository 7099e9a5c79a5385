//! Tests two features of the proxy. A probe listener is a private port that routes to one specific config generation of
//! an app. The drift check compares the configuration that the worker threads actually serve with the desired one.

use std::time::Duration;

use flotilla_proxy::{
    App, DriftKind, ProbeListenerError,
    model::{PathMatch, Protocol, RouteSettings},
};

use crate::support::*;

fn next_generation(app: &App, target: std::net::SocketAddr) -> App {
    let mut next = app.clone();
    next.generation += 1;
    next.pools.insert("default".into(), pool(&[target]));
    next
}

#[tokio::test]
async fn a_probe_listener_uses_the_routes_of_a_generation_that_does_not_serve_yet() {
    let (one, two, api) = (Origin::http("one").await, Origin::http("two").await, Origin::http("api").await);
    let proxy = proxy();
    let (first, listen) = app(Protocol::Http, &[one.address]);
    serve(&proxy, &first).await;
    let mut second = next_generation(&first, two.address);
    second.pools.insert("api".into(), pool(&[api.address]));
    second.routes.push(RouteSettings {
        paths: vec![PathMatch::Prefix("/api".to_owned())],
        ..RouteSettings::hosts("api", Vec::<String>::new(), "api")
    });
    proxy.prepare(second.clone()).await.unwrap();

    let probe = proxy.open_probe_listener("web", 2, None, Some(Protocol::Http)).unwrap();
    let mut probe_client = connect(probe.address()).await;
    assert_eq!(get(&mut probe_client, "/").await, (200, "two".to_owned()));
    assert_eq!(get(&mut probe_client, "/api/x").await, (200, "api".to_owned()));
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/api/x").await, (200, "one".to_owned()));

    // A probe listener stays open when its generation starts serving, and when it stops serving.
    let old = proxy.open_probe_listener("web", 1, Some(listen.port()), None).unwrap();
    proxy.serve("web", 2).unwrap();
    assert_eq!(get(&mut client, "/").await.1, "two");
    assert_eq!(get(&mut connect(old.address()).await, "/").await.1, "one");
    assert_eq!(get(&mut connect(probe.address()).await, "/").await.1, "two");

    let address = probe.address();
    drop(probe);
    eventually("dropping the handle closes the probe listener", || {
        std::net::TcpStream::connect(address).is_err()
    })
    .await;
}

#[tokio::test]
async fn probe_traffic_is_not_counted_in_generation_stats_or_app_load() {
    let http = Origin::http("one").await;
    let echo = Origin::echo().await;
    for (protocol, target) in [(Protocol::Http, http.address), (Protocol::Tcp, echo.address)] {
        let (proxy, listen) = serve_targets(protocol, &[target]).await;
        let round_trip = async |address| {
            let mut stream = connect(address).await;
            if protocol == Protocol::Http {
                assert_eq!(get(&mut stream, "/").await, (200, "one".to_owned()));
            } else {
                send(&mut stream, "ping").await;
                assert_eq!(receive(&mut stream, 4).await, b"ping");
            }
        };
        let probe = proxy.open_probe_listener("web", 1, None, None).unwrap();
        for _ in 0..3 {
            round_trip(probe.address()).await;
        }
        round_trip(listen).await;
        let counted = || {
            let started =
                proxy.loads().into_iter().find(|load| &*load.app == "web").map_or(0, |load| load.begun);
            (proxy.generation_stats("web", 1).unwrap().requests, started)
        };
        eventually("the client is counted", || counted().0 >= 1 && counted().1 >= 1).await;
        eventually("all connections close", || proxy.status()[0].pins == 0 && proxy.connections() == 0).await;
        assert_eq!(counted(), (1, 1), "{protocol:?}");
    }
}

#[tokio::test]
async fn workers_keep_nothing_for_an_app_before_its_first_client() {
    let origin = Origin::greeter("one").await;
    let (proxy, listen) = serve_targets(Protocol::Tcp, &[origin.address]).await;
    // Every worker responds to the drift check, and only after it has started listening.
    assert!(proxy.audit().await.is_empty());
    assert!(proxy.loads().is_empty());
    let _client = connect(listen).await;
    eventually("the app is counted", || proxy.loads().len() == 1).await;
}

#[tokio::test]
async fn a_probe_listener_requires_an_existing_generation_and_port() {
    let origin = Origin::greeter("one").await;
    let (proxy, listen) = serve_targets(Protocol::Tcp, &[origin.address]).await;
    for (generation, port, protocol) in
        [(2, None, None), (1, Some(1), None), (1, Some(listen.port()), Some(Protocol::Http))]
    {
        let error = proxy.open_probe_listener("web", generation, port, protocol).err().expect("must fail");
        match generation {
            2 => assert!(matches!(error, ProbeListenerError::UnknownGeneration(_)), "{error}"),
            _ => assert!(matches!(error, ProbeListenerError::NoSuchPort { .. }), "{error}"),
        }
    }
    let probe = proxy.open_probe_listener("web", 1, None, None).unwrap();
    assert_eq!(read_to_end(&mut connect(probe.address()).await).await.unwrap(), b"one");
}

#[tokio::test]
async fn a_misrouted_port_changes_the_digest_and_is_repaired() {
    let (one, two) = (Origin::http("one").await, Origin::http("two").await);
    let proxy = proxy();
    let (first, listen) = app(Protocol::Http, &[one.address]);
    let second = next_generation(&first, two.address);
    serve(&proxy, &first).await;
    serve(&proxy, &second).await;
    let digest = |number: u64| {
        let status = proxy.status();
        status.iter().find(|status| status.generation == number).unwrap().digest
    };
    let expected = proxy.compile_app(second.clone()).unwrap().digest();
    assert_eq!(digest(2), expected);
    assert_eq!(proxy.audit().await, []);

    assert!(proxy.inject_wrong_generation(listen.ip(), listen.port(), "web", 1));
    assert_eq!(get(&mut connect(listen).await, "/").await.1, "one", "the tampering works");
    assert_ne!(digest(2), expected, "the digest reflects what is actually served");
    let drift = proxy.audit().await;
    assert_eq!(drift.len(), 1, "{drift:?}");
    assert_eq!((drift[0].generation, &drift[0].kind), (2, &DriftKind::LedElsewhere { to: Some(1) }));
    assert_eq!(get(&mut connect(listen).await, "/").await.1, "two");
    assert_eq!(digest(2), expected);
    assert_eq!(proxy.audit().await, []);
}

#[tokio::test]
async fn the_drift_check_restarts_a_worker_listener_that_stopped_accepting() {
    let origin = Origin::greeter("one").await;
    let (proxy, listen) = serve_targets(Protocol::Tcp, &[origin.address]).await;
    proxy.inject_closed_listener(listen.ip(), listen.port(), 1);
    let mut drift = Vec::new();
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while drift.is_empty() && tokio::time::Instant::now() < deadline {
        drift = proxy.audit().await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(drift.len(), 1, "{drift:?}");
    assert_eq!(drift[0].kind, DriftKind::NotAccepting { worker: 1 });
    assert_eq!(proxy.audit().await, []);
    // The kernel distributes these connections over both workers' sockets.
    for _ in 0..32 {
        assert_eq!(read_to_end(&mut connect(listen).await).await.unwrap(), b"one");
    }
}

#[tokio::test]
async fn equal_configurations_have_equal_digests_and_changed_ones_differ() {
    let (base, _) = app(Protocol::Http, &["127.0.0.1:1".parse().unwrap()]);
    let proxy = proxy();
    let digest = |config: &App| proxy.compile_app(config.clone()).unwrap().digest();
    assert_eq!(digest(&base), digest(&base.clone()));
    let mut changed = base.clone();
    changed.limits.max_body_size = 1;
    assert_ne!(digest(&base), digest(&changed));
    let mut huge = base;
    huge.routes = (0..100_000)
        .map(|number| {
            let host = format!("{number}.{}", "x".repeat(200));
            RouteSettings::hosts("all", [host], "default")
        })
        .collect();
    let error = proxy.compile_app(huge).err().expect("too large").to_string();
    assert!(error.contains("configuration is too large"), "{error}");
}

#[tokio::test]
async fn a_stalled_worker_is_detected() {
    let proxy = proxy();
    let timer = Duration::from_secs(2);
    let stall = Duration::from_secs(2) + timer;
    let end = tokio::time::Instant::now() + stall;
    proxy.stall_worker(0, stall);
    while proxy.stalled_for() < Duration::from_secs(2) {
        assert!(tokio::time::Instant::now() < end, "a stall of {stall:?} was not detected");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    eventually("the worker resumes", || proxy.stalled_for() <= Duration::from_secs(1)).await;
}

#[tokio::test]
async fn probes_and_clients_do_not_compete_for_connections() {
    let origin = Origin::http("one").await;
    for (of_app, of_group) in [(1, 0), (0, 1)] {
        let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[origin.address]));
        let mut group = flotilla_proxy::GroupConfig { max_connections: of_group, ..Default::default() };
        group.apps.insert("web".into());
        group.networks.0.push("127.0.0.0/8".parse().unwrap());
        proxy.set_groups([("shop".to_owned(), group)].into());
        app.limits.max_connections = of_app;
        serve(&proxy, &app).await;
        let (probe, mut held) = (proxy.open_probe_listener("web", 1, None, None).unwrap(), Vec::new());
        for address in [probe.address(), listen, probe.address()] {
            let mut stream = connect(address).await;
            assert_eq!(get(&mut stream, "/").await.0, 200);
            held.push(stream);
        }
    }
}
