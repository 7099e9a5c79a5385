//! Tests several apps that share one port.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App, PortState, PrepareError, Proxy,
    model::{
        AccessSettings, NamesPolicy,
        Protocol::{self, Http, Tcp},
        RouteSettings,
    },
};
use flotilla_spec::{Access, ProxyMode};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
};

use crate::{support::*, tls_support::*};

/// Returns a test app that listens on the address `listen` for the host names `hosts`. Without hosts it is the
/// catch-all app of the port.
pub(crate) fn app_for_hosts(
    name: &str,
    protocol: Protocol,
    listen: SocketAddr,
    hosts: &[&str],
    target: SocketAddr,
) -> App {
    let (mut app, _) = app(protocol, &[target]);
    app.app = name.into();
    app.ports[0].listen.address = listen.ip();
    app.ports[0].listen.port = listen.port();
    app.ports[0].listen.hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
    app
}

fn next_generation(app: &App, target: SocketAddr) -> App {
    let mut next = app.clone();
    next.generation += 1;
    next.pools.insert("default".into(), pool(&[target]));
    next
}

pub(crate) async fn get_host(stream: &mut TcpStream, host: &str) -> (u16, String) {
    send(stream, format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n")).await;
    let (head, body) = read_response(stream).await;
    (status(&head), body)
}

/// Sends one GET request for `host` on a new connection, and returns the response status and body.
pub(crate) async fn get_host_once(listen: SocketAddr, host: &str) -> (u16, String) {
    get_host(&mut connect(listen).await, host).await
}

#[tokio::test]
async fn each_request_goes_to_the_app_of_its_host_and_unknown_hosts_get_a_404() {
    let (a, b, c) = (Origin::http("a").await, Origin::http("b").await, Origin::http("c").await);
    let (proxy, listen) = (proxy(), free_addr());
    serve(&proxy, &app_for_hosts("a", Http, listen, &["a.test", "*.a.test"], a.address)).await;
    assert_eq!(get_host_once(listen, "other.test").await.0, 404, "the app serves only its listed hosts");
    let mut early = connect(listen).await;
    assert_eq!(get_host(&mut early, "a.test").await, (200, "a".into()));
    // If a port lists no hosts, the app claims the hosts of its routes, provided that every route has some.
    let mut routed = app_for_hosts("b", Http, listen, &[], b.address);
    let pool = routed.pools.remove("default").unwrap();
    routed.pools.insert("b".into(), pool);
    routed.routes =
        vec![RouteSettings::hosts("one", ["b.test"], "b"), RouteSettings::hosts("two", ["b2.test"], "b")];
    serve(&proxy, &routed).await;
    // An existing connection reaches the new app too.
    for (host, app) in [("a.test", "a"), ("b.test", "b"), ("X.A.test:80", "a"), ("b2.test", "b")] {
        assert_eq!(get_host(&mut early, host).await, (200, app.into()), "{host}");
    }
    assert_eq!(get_host(&mut early, "c.test").await, (404, "no such host\n".into()));
    serve(&proxy, &app_for_hosts("c", Http, listen, &[], c.address)).await;
    let mut all = connect(listen).await;
    for (host, app) in [("c.test", "c"), ("a.test", "a"), ("b.test", "b")] {
        assert_eq!(get_host(&mut all, host).await, (200, app.into()), "{host}");
    }
    // Once the catch-all app is removed, no app serves other hosts.
    proxy.remove("c", 1, None).unwrap();
    eventually("the catch-all app is removed", || !has_app(&proxy, "c")).await;
    assert_eq!(get_host(&mut all, "a.test").await, (200, "a".into()));
    assert_eq!(get_host(&mut all, "c.test").await.0, 404);
}

fn has_app(proxy: &Proxy, app: &str) -> bool {
    proxy.status().iter().any(|status| &*status.app == app)
}

async fn conflict_error(proxy: &Proxy, app: App) -> String {
    match proxy.prepare(app).await {
        Err(PrepareError::Taken(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_conflict_between_two_apps_is_rejected_with_its_reason() {
    let origin = Origin::http("x").await;
    let (proxy, listen) = (proxy(), free_addr());
    let port = listen.port();
    let new_app = |name: &str, hosts: &[&str]| app_for_hosts(name, Http, listen, hosts, origin.address);
    serve(&proxy, &new_app("a", &["a.test", "*.a.test"])).await;
    assert_eq!(
        conflict_error(&proxy, new_app("b", &["b.test", "A.test."])).await,
        format!("port {port} belongs to app `a` for host `a.test`")
    );
    let mut tcp = new_app("b", &["b.test"]);
    tcp.ports[0].protocol = Tcp;
    assert!(conflict_error(&proxy, tcp).await.ends_with("one uses HTTP and the other TCP"));
    let ca = TestCa::new();
    ca.issue("b", &["b.test"]);
    let mut secure = new_app("b", &["b.test"]);
    secure.ports[0].tls = Some(ca.tls(&["b"]));
    assert!(
        conflict_error(&proxy, secure).await.ends_with("one terminates TLS there and the other does not")
    );
    let mut proxied = new_app("b", &["b.test"]);
    proxied.ports[0].listen.proxy_protocol = ProxyMode::Accept;
    proxied.ports[0].listen.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()];
    assert!(conflict_error(&proxy, proxied).await.contains("they differ in `proxy_protocol`"));
    serve(&proxy, &new_app("rest", &[])).await;
    let reason = conflict_error(&proxy, new_app("b", &[])).await;
    assert_eq!(
        reason,
        format!("port {port} belongs to app `rest` for any host; one of the two must name its hosts")
    );
    // The rejected apps left no state behind.
    assert!(!has_app(&proxy, "b"));
    // The next generation of an app may have the same hosts. A host that it drops becomes free once the old generation
    // is removed.
    serve(&proxy, &App { generation: 2, ..new_app("a", &["a.test"]) }).await;
    proxy.remove("a", 1, None).unwrap();
    serve(&proxy, &new_app("b", &["*.a.test"])).await;
}

/// Starts clients that send requests for `host` until `stop` is set, alternating between a keep-alive connection and
/// new connections.
fn start_load(
    listen: SocketAddr,
    host: &'static str,
    bodies: &'static [&'static str],
    stop: &Arc<AtomicBool>,
) -> Load {
    let (requests, failed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        let (stop, requests, failed) = (Arc::clone(stop), Arc::clone(&requests), Arc::clone(&failed));
        tasks.spawn(async move {
            let mut keep_alive = connect(listen).await;
            while !stop.load(SeqCst) {
                let (mut status, mut body) = get_host(&mut keep_alive, host).await;
                let is_expected = |status: u16, body: &str| status == 200 && bodies.contains(&body);
                requests.fetch_add(1, SeqCst);
                failed.fetch_add(usize::from(!is_expected(status, &body)), SeqCst);
                (status, body) = get_host_once(listen, host).await;
                requests.fetch_add(1, SeqCst);
                failed.fetch_add(usize::from(!is_expected(status, &body)), SeqCst);
            }
        });
    }
    Load { requests, failed, tasks }
}

struct Load {
    requests: Arc<AtomicUsize>,
    failed: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
}

impl Load {
    async fn wait_for_progress(&self) {
        let before = self.requests.load(SeqCst);
        eventually("the clients make progress", || self.requests.load(SeqCst) > before + 50).await;
    }

    async fn assert_no_failures(mut self) -> usize {
        while let Some(task) = self.tasks.join_next().await {
            task.unwrap();
        }
        assert_eq!(self.failed.load(SeqCst), 0);
        self.requests.load(SeqCst)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_app_shifts_rolls_back_and_is_removed_while_another_serves_on_the_same_port() {
    let (a, a2, b) = (Origin::http("a").await, Origin::http("a2").await, Origin::http("b").await);
    let (proxy, listen) = (proxy(), free_addr());
    let first = app_for_hosts("a", Http, listen, &["a.test"], a.address);
    serve(&proxy, &first).await;
    serve(&proxy, &app_for_hosts("b", Http, listen, &["b.test"], b.address)).await;
    let (stop, stop_b) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let on_a = start_load(listen, "a.test", &["a", "a2"], &stop);
    let on_b = start_load(listen, "b.test", &["b"], &stop_b);
    for generation in 2..12 {
        let second = App { generation, ..next_generation(&first, a2.address) };
        proxy.prepare(second).await.unwrap();
        proxy.share("a", generation, 50, 1).unwrap();
        on_a.wait_for_progress().await;
        proxy.serve("a", generation).unwrap();
        on_a.wait_for_progress().await;
        proxy.serve("a", 1).unwrap();
        proxy.remove("a", generation, None).unwrap();
        on_a.wait_for_progress().await;
    }
    stop.store(true, SeqCst);
    let requests = on_a.assert_no_failures().await;
    // An app without clients is removed, and the other app keeps the port.
    proxy.remove("a", 1, None).unwrap();
    on_b.wait_for_progress().await;
    eventually("the app is removed", || !has_app(&proxy, "a")).await;
    on_b.wait_for_progress().await;
    assert_eq!(get_host_once(listen, "a.test").await.0, 404);
    assert!(proxy.status().iter().all(|status| status.ports[0].state == PortState::Listening));
    // The app is added again.
    serve(&proxy, &App { generation: 20, ..first }).await;
    assert_eq!(get_host_once(listen, "a.test").await, (200, "a".into()));
    stop_b.store(true, SeqCst);
    assert!(requests + on_b.assert_no_failures().await > 1_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_moves_from_one_app_to_another_without_a_failed_request() {
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    let (proxy, listen) = (proxy(), free_addr());
    let new_app = |name: &str, generation: u64, hosts: &[&str], origin: &Origin| App {
        generation,
        ..app_for_hosts(name, Http, listen, hosts, origin.address)
    };
    serve(&proxy, &new_app("a", 1, &["a.test", "x.test"], &a)).await;
    serve(&proxy, &new_app("b", 1, &["b.test"], &b)).await;
    let stop = Arc::new(AtomicBool::new(false));
    let loads = [("x.test", &["a", "b"][..]), ("a.test", &["a"]), ("b.test", &["b"])]
        .map(|(host, bodies)| start_load(listen, host, bodies, &stop));
    // The host moves to the other app and back. Each move skips a generation that is prepared but never served.
    let mut serving = [("a", 1), ("b", 1)];
    for round in 0..10 {
        let (generation, moves_to_b) = (2 + 2 * round, round % 2 == 0);
        let hosts: [&[&str]; 2] = if moves_to_b {
            [&["a.test"], &["b.test", "x.test"]]
        } else {
            [&["a.test", "x.test"], &["b.test"]]
        };
        let [next_a, next_b] =
            [new_app("a", generation, hosts[0], &a), new_app("b", generation, hosts[1], &b)];
        let (old_owner, new_owner) = if moves_to_b { (next_a, next_b) } else { (next_b, next_a) };
        assert!(conflict_error(&proxy, new_owner.clone()).await.contains("for host `x.test`"));
        proxy.prepare(old_owner.clone()).await.unwrap();
        proxy.prepare(new_owner.clone()).await.unwrap();
        let third = new_app("c", 1, &["x.test"], &a);
        assert!(
            conflict_error(&proxy, third).await.contains("for host `x.test`"),
            "one of the two apps owns the host"
        );
        proxy.remove(&new_owner.app, generation, None).unwrap();
        proxy.prepare(App { generation: generation + 1, ..new_owner.clone() }).await.unwrap();
        proxy.serve(&new_owner.app, generation + 1).unwrap();
        let owner = if moves_to_b { "b" } else { "a" };
        assert_eq!(get_host_once(listen, "x.test").await, (200, owner.into()));
        proxy.serve(&old_owner.app, generation).unwrap();
        assert_eq!(get_host_once(listen, "x.test").await, (200, owner.into()));
        for (app, generation) in serving {
            proxy.remove(app, generation, None).unwrap();
        }
        serving = if moves_to_b {
            [("a", generation), ("b", generation + 1)]
        } else {
            [("a", generation + 1), ("b", generation)]
        };
        for load in &loads {
            load.wait_for_progress().await;
        }
        assert_eq!(get_host_once(listen, "x.test").await, (200, owner.into()));
    }
    stop.store(true, SeqCst);
    for load in loads {
        load.assert_no_failures().await;
    }
    // An app that does not own the host does not block others from claiming it.
    proxy.remove("a", 21, None).unwrap();
    eventually("the app is removed", || !has_app(&proxy, "a")).await;
    serve(&proxy, &new_app("c", 1, &["x.test"], &b)).await;
}

#[tokio::test]
async fn a_host_claimed_by_two_apps_goes_to_the_newest_serving_generation() {
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    let proxy = proxy_with(|config| config.names = NamesPolicy::NewestGeneration);
    let listen = free_addr();
    let new_app = |name: &str, generation: u64, hosts: &[&str], origin: &Origin| App {
        generation,
        ..app_for_hosts(name, Http, listen, hosts, origin.address)
    };
    let owner = async || match get_host_once(listen, "x.test").await {
        (200, owner) => owner,
        (status, body) => panic!("{status} {body}"),
    };
    // The order in which they are served does not matter.
    serve(&proxy, &new_app("b", 3, &["b.test", "x.test"], &b)).await;
    serve(&proxy, &new_app("a", 1, &["a.test", "x.test"], &a)).await;
    assert_eq!(owner().await, "b");
    // An app that rolls back to a generation without the host releases it.
    serve(&proxy, &new_app("b", 2, &["b.test"], &b)).await;
    assert_eq!(owner().await, "a");
    // During a traffic split, an app owns a host only if both of its generations have it.
    proxy.share("b", 3, 50, 2).unwrap();
    assert_eq!(owner().await, "a");
    proxy.serve("b", 3).unwrap();
    assert_eq!(owner().await, "b");
    // App `b` keeps the host when the other app releases it, or claims it again with an older generation.
    serve(&proxy, &new_app("a", 4, &["a.test"], &a)).await;
    assert_eq!(owner().await, "b");
    proxy.serve("a", 1).unwrap();
    assert_eq!(owner().await, "b");
    proxy.share("a", 4, 50, 1).unwrap();
    assert_eq!(owner().await, "b");
    proxy.serve("a", 1).unwrap();
    for generation in [2, 3] {
        proxy.remove("b", generation, None).unwrap();
    }
    eventually("the app is removed", || !has_app(&proxy, "b")).await;
    assert_eq!(owner().await, "a");
    assert_eq!(get_host_once(listen, "b.test").await.0, 404);
}

#[tokio::test]
async fn a_removed_app_serves_its_hosts_with_connection_close_until_the_close_horizon() {
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    let proxy = proxy_with(|config| config.close_horizon = Some(Duration::from_secs(3600)));
    let listen = free_addr();
    serve(&proxy, &app_for_hosts("a", Http, listen, &["a.test"], a.address)).await;
    serve(&proxy, &app_for_hosts("b", Http, listen, &["b.test"], b.address)).await;
    proxy.remove("a", 1, None).unwrap();
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a.test\r\n\r\n").await;
    let (head, body) = read_response(&mut client).await;
    assert_eq!((status(&head), body.as_str(), header_value(&head, "connection")), (200, "a", Some("close")));
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: b.test\r\n\r\n").await;
    assert_eq!(header_value(&read_response(&mut client).await.0, "connection"), None);
    // Another app can claim the host immediately.
    let c = Origin::http("c").await;
    serve(&proxy, &app_for_hosts("c", Http, listen, &["a.test"], c.address)).await;
    assert_eq!(get_host_once(listen, "a.test").await, (200, "c".into()));
    eventually("the old app is removed", || !has_app(&proxy, "a")).await;
}

#[tokio::test]
async fn a_connection_that_has_outlived_its_app_is_closed_instead_of_getting_a_404() {
    let (origin, proxy, listen) = (Origin::http("a").await, proxy(), free_addr());
    for (name, host) in [("a", "a.test"), ("b", "b.test")] {
        serve(&proxy, &app_for_hosts(name, Http, listen, &[host], origin.address)).await;
    }
    let mut client = connect(listen).await;
    assert_eq!(get_host(&mut client, "b.test").await.0, 200);
    proxy.remove("b", 1, None).unwrap();
    eventually("the app is removed", || !has_app(&proxy, "b")).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: b.test\r\n\r\n").await;
    assert_eq!(client.read(&mut [0; 64]).await.unwrap(), 0);
    assert_eq!(get_host_once(listen, "b.test").await.0, 404);
}

#[tokio::test]
async fn removing_the_last_app_closes_the_port() {
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    let (proxy, listen) = (proxy(), free_addr());
    serve(&proxy, &app_for_hosts("a", Http, listen, &["a.test"], a.address)).await;
    serve(&proxy, &app_for_hosts("b", Http, listen, &["b.test"], b.address)).await;
    proxy.remove("b", 1, None).unwrap();
    proxy.remove("a", 1, None).unwrap();
    eventually("both apps are removed", || proxy.status().is_empty()).await;
    assert!(TcpStream::connect(listen).await.is_err());
    // The port can now be used with another protocol, and by another app.
    let greeter = Origin::greeter("hi").await;
    serve(&proxy, &app_for_hosts("a", Tcp, listen, &[], greeter.address)).await;
    assert_eq!(receive(&mut connect(listen).await, 2).await, b"hi");
}

#[tokio::test]
async fn access_lists_are_per_app() {
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    let (proxy, listen) = (proxy(), free_addr());
    let mut restricted = app_for_hosts("a", Http, listen, &["a.test"], a.address);
    restricted.access = AccessSettings {
        spec: Access { deny: vec!["127.0.0.0/8".parse().unwrap()], ..Access::default() },
        ..AccessSettings::default()
    };
    serve(&proxy, &restricted).await;
    serve(&proxy, &app_for_hosts("b", Http, listen, &["b.test"], b.address)).await;
    assert_eq!(get_host_once(listen, "a.test").await.0, 403);
    let mut client = connect(listen).await;
    assert_eq!(get_host(&mut client, "b.test").await, (200, "b".into()));
    assert_eq!(get_host(&mut client, "a.test").await.0, 403, "on a connection of the other app as well");
}

#[tokio::test]
async fn sni_selects_the_app_and_its_certificates() {
    let ca = TestCa::new();
    let [a_cert, b_cert] = [("a", "a.test"), ("b", "b.test")].map(|(file, name)| ca.issue(file, &[name]));
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    let (proxy, listen) = (proxy(), free_addr());
    let tls_of = |name| Some(modified(ca.tls(&[name]), |it| it.spec.alpn = vec!["http/1.1".into()]));
    let mut first = app_for_hosts("a", Http, listen, &["a.test"], a.address);
    first.ports[0].tls = tls_of("a");
    let mut second = app_for_hosts("b", Http, listen, &["b.test"], b.address);
    second.ports[0].tls = tls_of("b");
    serve(&proxy, &first).await;
    serve(&proxy, &second).await;
    let connector = ca.client().alpn(&["http/1.1"]).connector();
    for (name, cert, body) in [("a.test", &a_cert, "a"), ("b.test", &b_cert, "b")] {
        let mut stream = tls(&connector, listen, name).await.unwrap();
        assert_eq!(certificate(&stream), cert);
        assert!(request_over(&mut stream, name).await.ends_with(&format!("\r\n\r\n{body}")));
    }
    // A request for an unknown host, on a connection to a known host.
    let mut stream = tls(&connector, listen, "a.test").await.unwrap();
    assert!(request_over(&mut stream, "c.test").await.starts_with("HTTP/1.1 421 "));
    let unknown = tls(&connector, listen, "c.test").await.unwrap_err();
    assert!(unknown.to_string().contains("UnrecognisedName"), "{unknown}");
    let plain = app_for_hosts("c", Http, listen, &["c.test"], a.address);
    assert!(conflict_error(&proxy, plain).await.ends_with("one terminates TLS there and the other does not"));
    // A catch-all app serves all other hosts.
    let other = Origin::http("rest").await;
    let mut rest = app_for_hosts("rest", Http, listen, &[], other.address);
    rest.ports[0].tls = tls_of("b");
    serve(&proxy, &rest).await;
    let mut stream = tls(&connector, listen, "b.test").await.unwrap();
    assert!(request_over(&mut stream, "c.test").await.ends_with("rest"));
}

/// Sends one HTTP/1.1 GET request for `host` over a test connection, and returns the complete response.
async fn request_over<S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin>(
    stream: &mut S,
    host: &str,
) -> String {
    let request = format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response)).await;
    read.expect("a response in time").unwrap();
    String::from_utf8(response).unwrap()
}

/// Starts a test origin that terminates TLS with the certificate named `file`, and sends that certificate name to each
/// client.
async fn tls_origin(ca: &TestCa, file: &'static str) -> (SocketAddr, Proxy, Origin) {
    let greeter = Origin::greeter(file).await;
    let proxy = proxy();
    let (mut app, listen) = app(Tcp, &[greeter.address]);
    app.ports[0].tls = Some(ca.tls(&[file]));
    serve(&proxy, &app).await;
    (listen, proxy, greeter)
}

#[tokio::test]
async fn tls_passthrough_routes_sessions_by_sni() {
    let ca = TestCa::new();
    for (file, name) in [("a", "a.test"), ("b", "b.test")] {
        ca.issue(file, &[name]);
    }
    let (a, b) = (tls_origin(&ca, "a").await, tls_origin(&ca, "b").await);
    let (proxy, listen) = (proxy(), free_addr());
    serve(&proxy, &app_for_hosts("a", Tcp, listen, &["a.test"], a.0)).await;
    serve(&proxy, &app_for_hosts("b", Tcp, listen, &["b.test"], b.0)).await;
    let connector = ca.client().connector();
    for name in ["a", "b"] {
        let mut stream = tls(&connector, listen, &format!("{name}.test")).await.unwrap();
        let mut received = String::new();
        let _end = stream.read_to_string(&mut received).await;
        assert_eq!(received, name);
    }
    let unknown = tls(&connector, listen, "c.test").await.unwrap_err();
    assert!(unknown.to_string().contains("UnrecognisedName"), "{unknown}");
    // The catch-all app also receives connections without TLS.
    let echo = Origin::echo().await;
    serve(&proxy, &app_for_hosts("rest", Tcp, listen, &[], echo.address)).await;
    let mut plain = connect(listen).await;
    send(&mut plain, "hello").await;
    assert_eq!(receive(&mut plain, 5).await, b"hello");
    // Removing an app closes no session, not even one of its own.
    let mut stream = tls(&connector, listen, "a.test").await.unwrap();
    proxy.remove("rest", 1, None).unwrap();
    proxy.remove("b", 1, None).unwrap();
    eventually("both apps are removed", || !has_app(&proxy, "rest") && !has_app(&proxy, "b")).await;
    send(&mut plain, "again").await;
    assert_eq!(receive(&mut plain, 5).await, b"again");
    let mut received = String::new();
    let _end = stream.read_to_string(&mut received).await;
    assert_eq!(received, "a");
}

#[tokio::test]
async fn the_newest_generation_has_the_settings_of_the_port_whichever_rollouts_fail() {
    let origin = Origin::http("").await;
    let apps = [("a", &["a"][..]), ("b", &["b"]), ("c", &[])];
    for failed in 0..8 {
        let (proxy, listen) =
            (proxy_with(|config| config.names = NamesPolicy::NewestGeneration), free_addr());
        for (generation, balancer) in [(1, "127.0.0.0/8"), (2, "10.0.0.0/8")] {
            for (name, hosts) in apps {
                let mut app = App { generation, ..app_for_hosts(name, Http, listen, hosts, origin.address) };
                app.ports[0].listen.proxy_protocol = ProxyMode::Accept;
                app.ports[0].listen.trusted_proxies = vec![balancer.parse().unwrap()];
                app.access.spec.allow = vec!["192.0.2.0/24".parse().unwrap()];
                serve(&proxy, &app).await;
            }
        }
        for (_, (name, _)) in apps.iter().enumerate().filter(|(bit, _)| failed & (1 << bit) != 0) {
            proxy.serve(name, 1).unwrap();
        }
        for (host, _) in apps {
            let mut client = connect(listen).await;
            let request =
                format!("PROXY TCP4 192.0.2.7 192.0.2.1 5 80\r\nGET / HTTP/1.0\r\nhost: {host}\r\n\r\n");
            send(&mut client, request).await;
            let mut response = String::new();
            let _end = client.read_to_string(&mut response).await;
            assert_eq!(
                response.split(' ').nth(1),
                (failed == 0b111).then_some("200"),
                "{host}, failed: {failed:b}"
            );
        }
    }
}

#[tokio::test]
async fn a_removed_app_keeps_only_the_hosts_that_a_waiting_app_takes_over() {
    let (old, new, listen) = (Origin::http("old").await, Origin::http("new").await, free_addr());
    let proxy = proxy_with(|config| config.names = NamesPolicy::NewestGeneration);
    serve(&proxy, &app_for_hosts("old", Http, listen, &["ends", "moves"], old.address)).await;
    proxy.prepare(app_for_hosts("new", Http, listen, &["moves"], new.address)).await.unwrap();
    proxy.remove("old", 1, None).unwrap();
    let ended = async { while get_host_once(listen, "ends").await.0 != 404 {} };
    tokio::time::timeout(TIMEOUT, ended).await.expect("the host is no longer served");
    assert_eq!(get_host_once(listen, "moves").await, (200, "old".into()));
    proxy.serve("new", 1).unwrap();
    assert_eq!(get_host_once(listen, "moves").await, (200, "new".into()));
}
