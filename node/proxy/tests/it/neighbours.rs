//! Tests that the apps of a port or a node are counted, limited and logged each for itself.

use std::{net::SocketAddr, time::Duration};

use flotilla_proxy::{
    App, GroupConfig, Networks, Proxy,
    model::{
        Protocol::{Http, Tcp},
        RouteSettings,
    },
};
use flotilla_spec::Mirror;
use tokio::{net::TcpStream, time::timeout};

use crate::{
    any_client::{Site, VERSIONS},
    shared_ports::{app_for_hosts, get_host, get_host_once},
    support::*,
    tls_support::{TestCa, tls},
};

#[tokio::test]
async fn an_app_under_a_path_prefix_has_its_own_connection_limit_over_tls() {
    let (web, api) = (Origin::http("web").await, Origin::http("api").await);
    for version in VERSIONS {
        let mut site = Site::new(&[web.address], |_| ()).await;
        site.roll_out(|app| {
            app.ports.iter_mut().for_each(|port| port.listen.hosts = vec!["web.test".into()]);
            app.limits.max_connections = 1;
        })
        .await;
        site.proxy.remove("web", 1, None).unwrap();
        let mut app = App { app: "api".into(), ..site.app.clone() };
        app.ports.iter_mut().for_each(|port| port.listen.hosts = vec!["web.test/api".into()]);
        app.pools.insert("default".into(), pool(&[api.address]));
        serve(&site.proxy, &app).await;

        let (first, second) = (site.client(version).await, site.client(version).await);
        for _again in 0..2 {
            assert_eq!(first.get("/api", &[]).await.body, "api", "{version:?}");
        }
        assert_eq!(second.get("/", &[]).await.body, "web", "{version:?}");
        assert_eq!(second.get("/api", &[]).await.status, 503, "{version:?}");
    }
}

/// Opens connections for a host until one is rejected.
async fn open_all(listen: SocketAddr, host: &str) -> Vec<TcpStream> {
    let mut open = Vec::new();
    loop {
        let mut stream = connect(listen).await;
        send(&mut stream, format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n")).await;
        if !read_head(&mut stream).await.is_ok_and(|head| head.starts_with("HTTP/1.1 200")) {
            return open;
        }
        open.push(stream);
    }
}

#[tokio::test]
async fn only_a_lone_app_gets_all_connections_of_the_node() {
    let origin = Origin::http("").await;
    let start = async |names: &[&str]| -> (Proxy, SocketAddr) {
        let (proxy, listen) = (proxy_with(|config| config.max_connections = 50), free_addr());
        for name in names {
            serve(&proxy, &app_for_hosts(name, Http, listen, &[name], origin.address)).await;
        }
        (proxy, listen)
    };
    let (_proxy, listen) = start(&["a"]).await;
    assert_eq!(open_all(listen, "a").await.len(), 50);
    let (_proxy, listen) = start(&["a", "b"]).await;
    let of_a = open_all(listen, "a").await;
    assert_eq!(of_a.len(), 40);
    assert!(open_all(listen, "b").await.len() >= 7);
}

#[tokio::test]
async fn a_hung_shadow_stops_only_the_mirroring_of_its_own_app() {
    let (origin, shadow) = (Origin::http("").await, Origin::http("").await);
    let hung = Origin::new(|stream| Box::pin(hold(stream))).await;
    let (proxy, listen) = (proxy_with(|config| config.workers = 1), free_addr());
    for (name, shadow) in [("a", &hung), ("b", &shadow)] {
        let mut app = app_for_hosts(name, Http, listen, &[name], origin.address);
        app.pools.insert("shadow".into(), pool(&[shadow.address]));
        let mirror = Some(Mirror { pool: "shadow".into(), percent: 100, max_body_size: 100 });
        app.routes = vec![modified(crate::route::route("all", "/"), |it| it.spec.mirror = mirror)];
        serve(&proxy, &app).await;
    }
    let mut client = connect(listen).await;
    for host in ["a"; 80].into_iter().chain(["b"]) {
        assert_eq!(get_host(&mut client, host).await.0, 200);
    }
    eventually("the other app's request is mirrored", || shadow.accepted() == 1).await;
}

#[tokio::test]
async fn a_hung_shadow_leaves_the_queue_to_the_clients() {
    let (origin, hung) = (Origin::http("").await, Origin::new(|stream| Box::pin(hold(stream))).await);
    let (proxy, (mut app, listen)) = (proxy_with(|config| config.workers = 1), app(Http, &[origin.address]));
    (app.limits.target_hard, app.limits.max_pending) = (1, 3);
    app.pools.insert("shadow".into(), pool(&[hung.address]));
    let mirror = Some(Mirror { pool: "shadow".into(), percent: 100, max_body_size: 100 });
    app.routes = vec![modified(crate::route::route("all", "/"), |it| it.spec.mirror = mirror)];
    serve(&proxy, &app).await;
    let (mut one, mut other) = (connect(listen).await, connect(listen).await);
    for _ in 0..20 {
        let (first, second) = tokio::join!(get(&mut one, "/"), get(&mut other, "/"));
        assert_eq!((first.0, second.0), (200, 200));
    }
}

#[tokio::test]
async fn a_rejected_head_is_logged_for_the_app_that_it_names_or_for_none() {
    let (origin, proxy, listen) =
        (Origin::http("").await, proxy_with(|config| config.workers = 1), free_addr());
    for name in ["a", "b"] {
        serve(&proxy, &app_for_hosts(name, Http, listen, &[name], origin.address)).await;
    }
    let logs = ["a", "b"].map(|name| proxy.watch_log(name));
    for (head, expected) in
        [("GET / HTTP/1.1\r\nhost: b\r\nx y: z\r\n\r\n", 400), ("GET /\0 HTTP/1.1\r\n\r\n", 400)]
    {
        let mut client = connect(listen).await;
        send(&mut client, head).await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), expected);
    }
    assert_eq!(get_host_once(listen, "a").await.0, 200);
    let ([mut log, _], mut records) = (logs, Vec::new());
    while !records.contains(&("a".to_owned(), 200)) {
        let (_, batch) = timeout(TIMEOUT, log.next()).await.unwrap().unwrap();
        records.extend(batch.records().map(|record| (record.app().to_owned(), record.status())));
    }
    assert_eq!(records, [("b".to_owned(), 400), ("a".to_owned(), 200)]);
}

#[tokio::test]
async fn the_limit_per_client_counts_the_requests_that_a_trusted_proxy_forwards() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while read_head(&mut stream).await.is_ok_and(|head| !head.starts_with("GET /hang")) {
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
            send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n").await;
            hold(stream).await;
        })
    })
    .await;
    let listeners = [
        "trusted_proxies = ['127.0.0.0/8']",
        "trusted_proxies = ['0.0.0.0/0']\nclient_ip_header = 'x-forwarded-for'",
    ];
    for (version, listener) in VERSIONS.into_iter().flat_map(|version| listeners.map(|it| (version, it))) {
        let site = Site::with_spec(&origin, listener, "limits.max_connections_per_ip = 1").await;
        let (first, second) = (site.client(version).await, site.client(version).await);
        let accepted = origin.accepted();
        let hanging = first.get("/hang", &[("x-forwarded-for", "203.0.113.1")]);
        let others = async {
            // Each proxy opens its first connection to the origin for that request.
            eventually("the first request has arrived", || origin.accepted() > accepted).await;
            let status_of = async |client| second.get("/", &[("x-forwarded-for", client)]).await.status;
            assert_eq!(status_of("203.0.113.2").await, 200, "{version:?}");
            assert_eq!(status_of("203.0.113.2").await, 200, "{version:?}");
            assert_eq!(status_of("203.0.113.1").await, 503, "{version:?}");
        };
        tokio::select! {
            biased;
            _ = hanging => panic!("the response has ended"),
            () = others => {}
        }
    }
}

#[tokio::test]
async fn the_hello_timeout_applies_where_tls_is_terminated() {
    let (origin, ca) = (Origin::http("").await, TestCa::new());
    ca.issue("web", &["web.test"]);
    let proxy = proxy_with(|config| config.hello_timeout = Duration::from_millis(100));
    let (mut app, listen) = app(Http, &[origin.address]);
    (app.ports[0].tls, app.timeouts.tls_handshake) = (Some(ca.tls(&["web"])), HOUR);
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    send(&mut client, b"\x16\x03").await;
    assert!(read_to_end(&mut client).await.unwrap_or_default().is_empty());
}

#[tokio::test]
async fn idle_connections_to_a_host_with_a_prefix_leave_room_for_the_handshakes_of_others() {
    let (origin, ca) = (Origin::http("").await, TestCa::new());
    ca.issue("web", &["a.test", "b.test", "c.test"]);
    let (proxy, listen) = (proxy_with(|config| config.max_connections = 20), free_addr());
    for (name, hosts) in [("a", &["a.test", "a.test/api", "c.test"][..]), ("b", &["b.test", "c.test/b"])] {
        let mut app = app_for_hosts(name, Http, listen, hosts, origin.address);
        app.ports[0].tls = Some(ca.tls(&["web"]));
        serve(&proxy, &app).await;
    }
    let (connector, mut idle) = (ca.client().connector(), Vec::new());
    while let Ok(stream) = tls(&connector, listen, "a.test").await {
        idle.push(stream);
    }
    assert_eq!(idle.len(), 16);
    for host in ["b.test", "c.test"] {
        tls(&connector, listen, host).await.expect(host);
    }
}

#[tokio::test]
async fn a_connection_counts_once_for_a_group() {
    let (origin, proxy, listen) = (Origin::http("").await, proxy(), free_addr());
    let group = GroupConfig {
        apps: ["a".into(), "b".into()].into(),
        networks: Networks(vec!["127.0.0.0/8".parse().unwrap()]),
        max_connections: 1,
        ..GroupConfig::default()
    };
    proxy.set_groups([("shop".to_owned(), group)].into());
    for name in ["a", "b"] {
        serve(&proxy, &app_for_hosts(name, Http, listen, &[name], origin.address)).await;
    }
    let mut client = connect(listen).await;
    for host in ["a", "b"] {
        assert_eq!(get_host(&mut client, host).await.0, 200);
    }
    assert_eq!(get_host_once(listen, "b").await.0, 503);
}

#[tokio::test]
async fn the_only_app_of_a_tcp_port_gets_no_host_of_another_owner_through_its_routes() {
    use flotilla_proxy::{Claim, Claimant};
    let (origin, proxy, listen, ca) = (Origin::echo().await, proxy(), free_addr(), TestCa::new());
    ca.issue("all", &["*.a.test"]);
    let networks = Networks(vec!["127.0.0.0/8".parse().unwrap()]);
    let group = GroupConfig { apps: ["mail".into()].into(), networks, ..GroupConfig::default() };
    proxy.set_groups([("web".to_owned(), group)].into());
    let owners =
        [(Claimant::Group("pay".into()), "pay.a.test"), (Claimant::App("login".into()), "login.a.test")];
    proxy.set_claims(owners.map(|(owner, host)| (owner, [Claim::new(host)].into())).into());
    let mut app = app_for_hosts("mail", Tcp, listen, &[], origin.address);
    app.pools = [("imap".to_owned(), app.pools["default"].clone())].into();
    app.routes = vec![RouteSettings::hosts("all", ["*.a.test"], "imap")];
    app.ports[0].tls = Some(ca.tls(&["all"]));
    serve(&proxy, &app).await;
    for (host, is_served) in [("www.a.test", true), ("pay.a.test", false), ("login.a.test", false)] {
        assert_eq!(tls(&ca.client().connector(), listen, host).await.is_ok(), is_served, "{host}");
    }
}

#[tokio::test]
async fn a_banned_client_holds_no_permit_of_the_app() {
    let (origin, ca) = (Origin::http("").await, TestCa::new());
    ca.issue("web", &["a.test"]);
    for has_tls in [false, true] {
        let (proxy, listen, connector) = (proxy(), free_addr(), ca.client().connector());
        let mut app = app_for_hosts("a", Http, listen, &["a.test"], origin.address);
        (app.ports[0].tls, app.limits.max_connections) = (has_tls.then(|| ca.tls(&["web"])), 1);
        app.timeouts.request_header = HOUR;
        serve(&proxy, &app).await;
        if has_tls {
            let _idle = tls(&connector, listen, "a.test").await.unwrap();
            assert!(proxy.bans().ban_client(LOCALHOST, &app.app, HOUR));
            eventually("the idle connection is closed", || proxy.connections() == 0).await;
            assert!(tls(&connector, listen, "a.test").await.is_err());
        } else {
            assert!(proxy.bans().ban_client(LOCALHOST, &app.app, HOUR));
            for client in &mut [connect(listen).await, connect(listen).await] {
                assert_eq!(get_host(client, "a.test").await.0, 403);
            }
        }
    }
}

#[tokio::test]
async fn the_pool_of_a_trusted_proxy_counts_for_an_app_only_during_its_requests() {
    let (origin, listen) = (crate::bans::web_origin().await, free_addr());
    let proxy = proxy_with(|config| config.workers = 1);
    for name in ["a", "b"] {
        let mut app = app_for_hosts(name, Http, listen, &[name], origin.address);
        (app.ports[0].listen.trusted_proxies, app.limits.max_connections) =
            (vec!["127.0.0.0/8".parse().unwrap()], 1);
        serve(&proxy, &app).await;
    }
    let mut pool = Vec::new();
    for hosts in [["a", "b", "a"], ["b", "a", "b"], ["a", "a", "b"]] {
        let mut client = connect(listen).await;
        for host in hosts {
            assert_eq!(get_host(&mut client, host).await.0, 200, "{hosts:?}");
        }
        pool.push(client);
    }
    send(
        &mut pool[0],
        "GET /socket HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
    )
    .await;
    assert_eq!(status(&read_head(&mut pool[0]).await.unwrap()), 101);
    assert_eq!(get_host(&mut pool[1], "b").await.0, 200);
    assert_eq!(get_host(&mut pool[1], "a").await.0, 503);
}

#[tokio::test]
async fn the_handshake_timeout_of_an_app_does_not_apply_to_the_clients_of_others() {
    let (origin, ca, listen) = (Origin::http("").await, TestCa::new(), free_addr());
    let proxy = proxy_with(|config| config.workers = 1);
    ca.issue("web", &["a.test", "b.test"]);
    for (name, host, limit) in [("a", "a.test", Duration::from_millis(100)), ("b", "b.test", HOUR)] {
        let mut app = app_for_hosts(name, Http, listen, &[host], origin.address);
        (app.ports[0].tls, app.timeouts.tls_handshake) = (Some(ca.tls(&["web"])), limit);
        serve(&proxy, &app).await;
    }
    let start = async |has_sni| {
        let (mut config, mut hello, mut stream) = (ca.client().config(), Vec::new(), connect(listen).await);
        config.enable_sni = has_sni;
        let mut session = rustls::ClientConnection::new(config.into(), "a.test".try_into().unwrap()).unwrap();
        session.write_tls(&mut hello).unwrap();
        send(&mut stream, hello).await;
        stream.readable().await.unwrap();
        stream
    };
    let without_sni = start(false).await;
    for _ in 0..2 {
        let _timed_out = read_to_end(&mut start(true).await).await;
    }
    while let Ok(length) = without_sni.try_read(&mut [0; 4096]) {
        assert_ne!(length, 0, "the connection is closed");
    }
}
