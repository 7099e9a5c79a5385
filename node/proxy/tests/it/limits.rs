//! Tests concurrency limits, their wait queues, and rate limits.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App, Proxy,
    model::{AccessSettings, Http2Limits, Protocol, RouteSettings, StickyCookieConfig, StickyKey},
};
use flotilla_spec::{Access, Limits, ProxyMode, Rate, RateKey, Retry};
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    sync::{Semaphore, watch},
    task::JoinSet,
    time::timeout,
};

use crate::{
    frames::{ACK, RawH2Conn, SETTINGS, WINDOW_UPDATE},
    support::*,
};

/// A test origin that holds each response until the test grants a semaphore permit, and counts the requests in flight.
struct GatedOrigin {
    origin: Origin,
    in_flight: Arc<AtomicUsize>,
    peak_in_flight: Arc<AtomicUsize>,
    permits: Arc<Semaphore>,
    received: watch::Receiver<usize>,
}

async fn gated_origin(name: &'static str) -> GatedOrigin {
    let (in_flight, peak_in_flight) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
    let permits = Arc::new(Semaphore::new(0));
    let (sender, received) = watch::channel(0);
    let sender = Arc::new(sender);
    let parts = (Arc::clone(&in_flight), Arc::clone(&peak_in_flight), Arc::clone(&permits));
    let origin = Origin::new(move |mut stream| {
        let ((in_flight, peak_in_flight, permits), sender) = (parts.clone(), Arc::clone(&sender));
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                peak_in_flight.fetch_max(in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
                sender.send_modify(|received| *received += 1);
                let mut byte = [0];
                let is_allowed = tokio::select! {
                    permit = permits.acquire() => { permit.unwrap().forget(); true }
                    // The proxy has closed the connection, so the response is no longer needed.
                    _closed = stream.peek(&mut byte) => false,
                };
                in_flight.fetch_sub(1, SeqCst);
                if !is_allowed {
                    return;
                }
                let path = head.split(' ').nth(1).unwrap();
                let body = format!("{name}{path}");
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                send(&mut stream, response).await;
            }
        })
    })
    .await;
    GatedOrigin { origin, in_flight, peak_in_flight, permits, received }
}

impl GatedOrigin {
    /// Waits until the origin has received `n` requests in total.
    async fn wait_for_requests(&self, n: usize) {
        let mut seen = self.received.clone();
        tokio::time::timeout(TIMEOUT, seen.wait_for(|seen| *seen >= n))
            .await
            .expect("timed out waiting for requests")
            .unwrap();
    }
}

async fn start_with_limits(origins: &[&GatedOrigin], limits: Limits) -> (Proxy, App, SocketAddr) {
    let proxy = proxy();
    let addresses: Vec<_> = origins.iter().map(|gated| gated.origin.address).collect();
    let (mut config, listen) = app(Protocol::Http, &addresses);
    config.limits = limits;
    serve(&proxy, &config).await;
    (proxy, config, listen)
}

async fn start_request(listen: SocketAddr, path: &str) -> TcpStream {
    let mut client = connect(listen).await;
    send(&mut client, format!("GET {path} HTTP/1.1\r\nhost: test\r\n\r\n")).await;
    client
}

/// Waits until the proxy rejects one of the test connections in `clients`, removes it from the list and returns its
/// response head.
async fn take_rejected(clients: &mut Vec<TcpStream>) -> String {
    let refused = {
        let readable = clients.iter().map(|client| Box::pin(client.readable()));
        let (ready, at, _) = tokio::time::timeout(TIMEOUT, futures_util::future::select_all(readable))
            .await
            .expect("timed out waiting for a rejection");
        ready.unwrap();
        at
    };
    read_response(&mut clients.remove(refused)).await.0
}

#[tokio::test]
async fn requests_over_the_limit_are_queued_and_rejected_when_the_queue_is_full() {
    for by_target in [false, true] {
        let origin = gated_origin("o").await;
        let limits = Limits {
            max_in_flight: if by_target { 0 } else { 2 },
            target_hard: if by_target { 2 } else { 0 },
            max_pending: 3,
            pending_timeout: TIMEOUT * 3,
            ..Limits::default()
        };
        let (_proxy, _, listen) = start_with_limits(&[&origin], limits).await;
        let mut clients = vec![start_request(listen, "/1").await, start_request(listen, "/2").await];
        origin.wait_for_requests(2).await;
        let mut waiting = Vec::new();
        for path in ["/3", "/4", "/5", "/6"] {
            waiting.push(start_request(listen, path).await);
        }
        let head = take_rejected(&mut waiting).await;
        assert_eq!((status(&head), header_value(&head, "retry-after")), (503, Some("1")), "{head}");
        assert_eq!(origin.in_flight.load(SeqCst), 2);
        clients.append(&mut waiting);
        origin.permits.add_permits(clients.len());
        for client in &mut clients {
            assert_eq!(status(&read_response(client).await.0), 200, "by target: {by_target}");
        }
        assert_eq!(origin.peak_in_flight.load(SeqCst), 2, "by target: {by_target}");
    }
}

#[tokio::test]
async fn a_request_leaves_the_queue_on_timeout_and_on_client_disconnect() {
    let origin = gated_origin("o").await;
    let limits = Limits {
        max_in_flight: 1,
        max_pending: 1,
        pending_timeout: Duration::from_millis(300),
        ..Limits::default()
    };
    let (proxy, mut config, listen) = start_with_limits(&[&origin], limits).await;
    let mut first = start_request(listen, "/first").await;
    origin.wait_for_requests(1).await;
    let mut late = start_request(listen, "/late").await;
    let (head, body) = read_response(&mut late).await;
    assert_eq!((status(&head), body.as_str()), (503, "too many concurrent requests\n"));
    drop(late);
    // From now on no queued request times out, but some clients disconnect.
    config.generation = 2;
    config.limits.pending_timeout = TIMEOUT * 3;
    serve(&proxy, &config).await;
    for round in 2..5 {
        let mut clients = vec![start_request(listen, "/a").await, start_request(listen, "/b").await];
        assert_eq!(status(&take_rejected(&mut clients).await), 503);
        // The other client is queued, and disconnects.
        clients.into_iter().for_each(reset);
        eventually("only the first client is connected", || proxy.connections() == 1).await;
        origin.permits.add_permits(1);
        assert_eq!(status(&read_response(&mut first).await.0), 200);
        first = start_request(listen, "/next").await;
        origin.wait_for_requests(round).await;
    }
    origin.permits.add_permits(1);
    assert_eq!(status(&read_response(&mut first).await.0), 200);
}

#[tokio::test]
async fn a_target_over_its_soft_limit_is_skipped_and_never_exceeds_its_hard_limit() {
    let (one, other) = (gated_origin("one").await, gated_origin("other").await);
    let limits = Limits {
        target_soft: 2,
        target_hard: 3,
        max_pending: 100,
        pending_timeout: TIMEOUT * 3,
        ..Limits::default()
    };
    let (_proxy, _, listen) = start_with_limits(&[&one, &other], limits).await;
    let mut clients = JoinSet::new();
    let mut spawn_requests = |count: usize| {
        for _ in 0..count {
            clients.spawn(async move {
                let mut client = start_request(listen, "/").await;
                status(&read_response(&mut client).await.0)
            });
        }
    };
    spawn_requests(4);
    one.wait_for_requests(2).await;
    other.wait_for_requests(2).await;
    spawn_requests(2);
    one.wait_for_requests(3).await;
    other.wait_for_requests(3).await;
    spawn_requests(2);
    // Two more requests are queued. The target that responds first gets the next one.
    one.permits.add_permits(2);
    one.wait_for_requests(5).await;
    one.permits.add_permits(3);
    other.permits.add_permits(3);
    let statuses = clients.join_all().await;
    assert_eq!(statuses, [200; 8]);
    assert_eq!((one.peak_in_flight.load(SeqCst), other.peak_in_flight.load(SeqCst)), (3, 3));
}

#[tokio::test]
async fn tcp_sessions_are_also_queued_for_a_target() {
    let echo = Origin::echo().await;
    let proxy = proxy();
    let (mut config, listen) = app(Protocol::Tcp, &[echo.address]);
    config.limits =
        Limits { target_hard: 1, max_pending: 1, pending_timeout: TIMEOUT * 3, ..Limits::default() };
    serve(&proxy, &config).await;
    let mut first = connect(listen).await;
    send(&mut first, "a").await;
    assert_eq!(receive(&mut first, 1).await, b"a");
    // One of the two clients is queued and the other is rejected, possibly before its `connect` has returned.
    let mut clients = [TcpStream::connect(listen).await, TcpStream::connect(listen).await];
    let ended = async |client: &mut io::Result<TcpStream>| match client {
        Ok(stream) => read_to_end(stream).await.expect_err("expected a reset, not a clean close").kind(),
        Err(error) => error.kind(),
    };
    let [one, other] = &mut clients;
    let (refused, error_kind) = tokio::select! {
        error_kind = ended(one) => (0, error_kind),
        error_kind = ended(other) => (1, error_kind),
    };
    assert_eq!(error_kind, io::ErrorKind::ConnectionReset);
    drop(first);
    let waiting = clients[1 - refused].as_mut().unwrap();
    send(waiting, "b").await;
    assert_eq!(receive(waiting, 1).await, b"b");
}

#[tokio::test]
async fn each_client_has_its_own_rate_limit() {
    let origin = Origin::http("fine").await;
    let proxy = proxy();
    let (mut config, listen) = app(Protocol::Http, &[origin.address]);
    let rate =
        |key| vec![Rate { key, per_second: 1, per: HOUR, burst: 3, max_keys: 1000, ..Rate::default() }];
    config.limits.rate = rate(RateKey::Header("x-key".to_owned()));
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    let mut send_with = async |key: &str| {
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{key}\r\n\r\n")).await;
        read_response(&mut client).await.0
    };
    let heads = [
        send_with("x-key: a").await,
        send_with("X-Key: a").await,
        send_with("x-key: a").await,
        send_with("x-key: a").await,
    ];
    assert_eq!(heads.each_ref().map(|head| status(head)), [200, 200, 200, 429]);
    assert!(header_value(&heads[3], "retry-after").unwrap().parse::<u64>().unwrap() >= 1);
    assert_eq!(status(&send_with("x-key: b").await), 200);
    // A request without the header is limited by its client address.
    let keyless =
        [send_with("y: a").await, send_with("y: b").await, send_with("y: c").await, send_with("y: d").await];
    assert_eq!(keyless.each_ref().map(|head| status(head)), [200, 200, 200, 429]);
    // A new generation with the same rate limit keeps the counters.
    config.generation = 2;
    config.retry = Retry { attempts: 2, ..Retry::default() };
    serve(&proxy, &config).await;
    assert_eq!(status(&send_with("y: e").await), 429);
    // With a per-route rate limit, all clients of a route share one counter.
    config.generation = 3;
    config.routes = vec![RouteSettings::hosts("a", ["a"], "default")];
    config.limits.rate = rate(RateKey::Route);
    serve(&proxy, &config).await;
    let routed = [
        send_with("x-key: 1").await,
        send_with("x-key: 2").await,
        send_with("x-key: 3").await,
        send_with("x-key: 4").await,
    ];
    assert_eq!(routed.each_ref().map(|head| status(head)), [200, 200, 200, 429]);
}

#[tokio::test]
async fn a_new_deny_rule_closes_existing_connections() {
    let origin = Origin::http("fine").await;
    let proxy = proxy();
    let (mut config, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &config).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
    config.generation = 2;
    config.access = AccessSettings {
        spec: Access { deny: vec!["127.0.0.0/8".parse().unwrap()], ..Access::default() },
        ..AccessSettings::default()
    };
    serve(&proxy, &config).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let head = read_response(&mut client).await.0;
    assert_eq!((status(&head), header_value(&head, "connection")), (403, Some("close")));
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
}

#[tokio::test]
async fn the_client_hello_and_proxy_header_timeouts_are_configurable() {
    let origin = Origin::echo().await;
    let (long, short) = (Duration::from_secs(60), Duration::from_millis(100));
    let start = async |proxy_header_timeout, hello_timeout| {
        let proxy = proxy_with(|config| {
            config.proxy_header_timeout = proxy_header_timeout;
            config.hello_timeout = hello_timeout;
        });
        let (mut config, listen) = app(Protocol::Tcp, &[origin.address]);
        config.ports[0].listen.proxy_protocol = ProxyMode::Accept;
        config.ports[0].listen.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
        config.routes = vec![RouteSettings::hosts("a", ["a.test"], "default")];
        serve(&proxy, &config).await;
        (proxy, listen)
    };
    let header = b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n";
    for (what, prefix, short_timeout_proxy) in [
        ("a PROXY header", &b"PROXY TCP4 "[..], start(short, long).await),
        ("a ClientHello", &[&header[..], b"\x16\x03"].concat(), start(long, short).await),
    ] {
        let (_long_timeout_proxy, listen) = start(long, long).await;
        let mut waiting = connect(listen).await;
        send(&mut waiting, prefix).await;
        let mut timed_out = connect(short_timeout_proxy.1).await;
        send(&mut timed_out, prefix).await;
        // The connection is closed, with or without a reset.
        let _ended = read_to_end(&mut timed_out).await;
        // The earlier connection, which has the long timeouts, is still open.
        let open = timeout(Duration::from_millis(50), waiting.read_u8()).await;
        assert!(open.is_err(), "{what}: {open:?}");
    }
}

#[tokio::test]
async fn http2_limits_are_configurable_and_advertised() {
    let origin = Origin::http("").await;
    let http2 = Http2Limits {
        streams: 7,
        stream_window_bytes: 70_000,
        connection_window_bytes: 200_000,
        header_list_bytes: 9_000,
        header_table_bytes: 1_000,
        ..Http2Limits::default()
    };
    let proxy = proxy_with(|config| config.http2 = http2);
    let (config, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &config).await;
    let mut raw = RawH2Conn::connect(listen).await;
    let mut settings = BTreeMap::new();
    let mut window = 65_535;
    while settings.is_empty() || window == 65_535 {
        let (kind, flags, stream, payload) = raw.read_frame().await.expect("the connection stays open");
        match (kind, flags & ACK, stream) {
            (SETTINGS, 0, 0) => settings.extend(payload.chunks(6).map(|one| {
                let (id, value) = one.split_at(2);
                (u16::from_be_bytes(id.try_into().unwrap()), u32::from_be_bytes(value.try_into().unwrap()))
            })),
            (WINDOW_UPDATE, _, 0) => window += u32::from_be_bytes(payload.try_into().unwrap()),
            _ => {}
        }
    }
    // RFC 9113 §6.5.2.
    let advertised = [1, 3, 4, 6].map(|id| settings.get(&id).copied());
    assert_eq!(advertised, [Some(1_000), Some(7), Some(70_000), Some(9_000)], "{settings:?}");
    assert_eq!(window, 200_000);
}

#[tokio::test]
async fn each_worker_releases_memory_while_idle() {
    static WORKERS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let _proxy = proxy_with(|config| {
        config.give_back = || {
            let name = std::thread::current().name().unwrap_or_default().to_owned();
            WORKERS.lock().unwrap().insert(name);
        }
    });
    eventually("both workers release memory", || WORKERS.lock().unwrap().len() == 2).await;
}

fn make_sticky(config: &mut App) {
    config.pools.get_mut("default").unwrap().sticky_cookie = Some(StickyCookieConfig {
        cookie: flotilla_spec::StickyCookie::new("srv"),
        key: StickyKey::default(),
    });
}

#[tokio::test]
async fn a_request_that_waits_for_a_sticky_target_holds_no_place_of_the_app() {
    let (slow, quick, proxy) = (gated_origin("slow").await, Origin::http("quick").await, proxy());
    let (mut config, listen) = app(Protocol::Http, &[slow.origin.address]);
    config.limits = Limits { max_in_flight: 2, target_hard: 1, pending_timeout: HOUR, ..Limits::default() };
    make_sticky(&mut config);
    config.pools.insert("quick".to_owned(), pool(&[quick.address]));
    config.routes = vec![RouteSettings::hosts("quick", ["test"], "quick")];
    serve(&proxy, &config).await;
    let mut clients = [connect(listen).await, connect(listen).await];
    for (client, requests) in clients.iter_mut().zip(1..) {
        send(client, "GET / HTTP/1.1\r\nhost: slow\r\n\r\n").await;
        crate::suspension::wait_for(&proxy, requests, 0, 0).await;
    }
    assert_eq!(get(&mut connect(listen).await, "/").await, (200, "quick".to_owned()));
    slow.permits.add_permits(2);
    for client in &mut clients {
        assert_eq!(status(&read_response(client).await.0), 200);
    }
}

#[tokio::test]
async fn a_request_that_has_waited_for_a_sticky_target_gets_the_next_place_of_the_app() {
    let (sticky, other) = (gated_origin("sticky").await, gated_origin("other").await);
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut config, listen) = app(Protocol::Http, &[sticky.origin.address]);
    config.limits = Limits { max_in_flight: 2, pending_timeout: HOUR, ..Limits::default() };
    make_sticky(&mut config);
    config.pools.get_mut("default").unwrap().limits.target_hard = Some(1);
    config.pools.insert("other".to_owned(), pool(&[other.origin.address]));
    config.routes = vec![RouteSettings::hosts("other", ["other"], "other")];
    serve(&proxy, &config).await;
    let mut clients = Vec::new();
    // The second request waits for its target, and the last two for the app.
    for (host, requests) in ["sticky", "sticky", "other", "other", "other"].into_iter().zip(1..) {
        let mut client = connect(listen).await;
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n")).await;
        crate::suspension::wait_for(&proxy, requests, 0, 0).await;
        clients.push(client);
    }
    for (origin, client) in [(&sticky, 0), (&other, 2)] {
        origin.permits.add_permits(1);
        assert_eq!(status(&read_response(&mut clients[client]).await.0), 200);
    }
    sticky.wait_for_requests(2).await;
}

#[tokio::test]
async fn a_plain_connection_above_the_limit_of_the_node_gets_a_503() {
    let (origin, proxy) = (Origin::http("").await, proxy_with(|config| config.max_connections = 1));
    let (config, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &config).await;
    let mut first = connect(listen).await;
    assert_eq!(get(&mut first, "/").await.0, 200);
    let response = String::from_utf8(read_to_end(&mut connect(listen).await).await.unwrap()).unwrap();
    assert!(response.starts_with("HTTP/1.1 503 "), "{response:?}");
}
