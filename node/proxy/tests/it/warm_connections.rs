//! Tests warm connections: upstream connections that are opened before the first request.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{
    App, Proxy,
    model::{
        Protocol::{Http, Tcp},
        UpstreamTlsSettings,
    },
};
use flotilla_spec::{UpstreamProtocol, UpstreamTls};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::watch,
};

use crate::{support::*, tls_support::TestCa};

/// A test origin that responds with the sequence number of the connection that carried the request, and counts its open
/// connections.
struct CountingOrigin {
    origin: Origin,
    open: Arc<AtomicUsize>,
    /// Controls when the test origin responds to requests for `/wait`: they block until this is set to true.
    release: watch::Sender<bool>,
}

impl CountingOrigin {
    async fn start() -> CountingOrigin {
        let (open, numbers) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
        let (release, released) = watch::channel(false);
        let count = Arc::clone(&open);
        let origin = Origin::new(move |mut stream| {
            let (open, number, mut release) =
                (Arc::clone(&count), numbers.fetch_add(1, SeqCst), released.clone());
            open.fetch_add(1, SeqCst);
            Box::pin(async move {
                while let Ok(head) = read_head(&mut stream).await {
                    if head.starts_with("GET /wait ") {
                        release.wait_for(|release| *release).await.unwrap();
                    }
                    let number = number.to_string();
                    let length = number.len();
                    send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{number}"))
                        .await;
                }
                open.fetch_sub(1, SeqCst);
            })
        })
        .await;
        CountingOrigin { origin, open, release }
    }

    fn open(&self) -> usize {
        self.open.load(SeqCst)
    }
}

async fn prepare_warm_app(origin: &Origin, change: impl FnOnce(&mut App)) -> (Proxy, std::net::SocketAddr) {
    // Warm connections are per worker, so use only one.
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut config, listen) = app(Http, &[origin.address]);
    config.pools.get_mut("default").unwrap().upstream.warm = 3;
    change(&mut config);
    proxy.prepare(config.clone()).await.unwrap();
    (proxy, listen)
}

#[tokio::test]
async fn warm_connections_open_before_a_generation_serves_and_carry_the_first_requests() {
    let counting = CountingOrigin::start().await;
    let (proxy, listen) = prepare_warm_app(&counting.origin, |_| ()).await;
    eventually("three connections are open", || counting.origin.accepted() == 3).await;
    proxy.serve("web", 1).unwrap();
    let mut client = connect(listen).await;
    let (status, number) = get(&mut client, "/").await;
    assert_eq!(status, 200);
    assert!(number.parse::<usize>().unwrap() < 3, "served by connection {number}");
    // A connection that is in use is replaced by a new idle one, and no others are opened.
    let mut busy = connect(listen).await;
    send(&mut busy, "GET /wait HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("one more connection is open", || counting.origin.accepted() == 4).await;
    counting.release.send_replace(true);
    assert_eq!(crate::support::status(&read_response(&mut busy).await.0), 200);
    for _ in 0..20 {
        assert_eq!(get(&mut client, "/").await.0, 200);
    }
    assert_eq!((counting.origin.accepted(), counting.open()), (4, 4));
}

#[tokio::test]
async fn each_worker_keeps_warm_connections_to_each_target() {
    let (one, other) = (CountingOrigin::start().await, CountingOrigin::start().await);
    let proxy = proxy();
    let (mut config, _) = app(Http, &[one.origin.address, other.origin.address]);
    config.pools.get_mut("default").unwrap().upstream.warm = 2;
    serve(&proxy, &config).await;
    eventually("each of the two workers has two connections", || one.open() == 4 && other.open() == 4).await;
}

#[tokio::test]
async fn closed_or_expired_warm_connections_are_reopened() {
    // This origin closes idle connections, as real servers do.
    let open = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&open);
    let origin = Origin::new(move |mut stream| {
        let open = Arc::clone(&count);
        open.fetch_add(1, SeqCst);
        Box::pin(async move {
            let _late = tokio::time::timeout(Duration::from_millis(300), read_head(&mut stream)).await;
            drop(stream);
            open.fetch_sub(1, SeqCst);
        })
    })
    .await;
    let (_proxy, _) = prepare_warm_app(&origin, |_| ()).await;
    eventually("the connections are reopened twice", || origin.accepted() >= 9).await;
    eventually("three connections are open", || open.load(SeqCst) == 3).await;

    let counting = CountingOrigin::start().await;
    let (_proxy, _) = prepare_warm_app(&counting.origin, |app| {
        app.pools.get_mut("default").unwrap().upstream.idle_timeout = Duration::from_millis(1_500);
    })
    .await;
    eventually("the connections are reopened twice", || counting.origin.accepted() >= 9).await;
    eventually("the expired connections are closed", || counting.open() <= 6).await;
}

#[tokio::test]
async fn warm_connections_survive_a_shift_with_the_same_pool_and_close_with_the_app() {
    let counting = CountingOrigin::start().await;
    let (proxy, listen) = prepare_warm_app(&counting.origin, |_| ()).await;
    proxy.serve("web", 1).unwrap();
    eventually("three connections are open", || counting.open() == 3).await;
    let (mut next, _) = app(Http, &[counting.origin.address]);
    (next.generation, next.ports[0].listen.port) = (2, listen.port());
    next.pools.get_mut("default").unwrap().upstream.warm = 3;
    serve(&proxy, &next).await;
    proxy.remove("web", 1, None).unwrap();
    eventually("the first generation is removed", || proxy.status().len() == 1).await;
    let mut client = connect(listen).await;
    assert!(get(&mut client, "/").await.1.parse::<usize>().unwrap() < 3);
    drop(client);
    proxy.remove("web", 2, None).unwrap();
    // The port closes first. After that, idle connections are closed by a sweep that runs every few seconds.
    let deadline = tokio::time::Instant::now() + 4 * TIMEOUT;
    while counting.open() > 0 {
        assert!(tokio::time::Instant::now() < deadline, "{} connections are still open", counting.open());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // There may be a fourth connection if the pool was refilled during the request.
    assert!(counting.origin.accepted() <= 4);
}

#[tokio::test]
async fn warm_connections_open_when_the_origin_starts_late() {
    let address = free_addr();
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut config, _) = app(Http, &[address]);
    config.pools.get_mut("default").unwrap().upstream.warm = 3;
    serve(&proxy, &config).await;
    // This is long enough for a first attempt to fail, but the test also holds if none has been made.
    tokio::time::sleep(Duration::from_millis(700)).await;
    let origin = Origin::on(tokio::net::TcpListener::bind(address).await.unwrap(), |stream| {
        Box::pin(async move { hold(stream).await })
    });
    eventually("three connections are open", || origin.accepted() == 3).await;
}

/// A TLS test origin that counts completed handshakes, and responds with the sequence number of the connection that
/// carried the request.
async fn tls_origin(ca: &TestCa) -> (Origin, Arc<AtomicUsize>) {
    let finished = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&finished);
    let acceptor = ca.acceptor("web");
    let origin = Origin::new(move |stream| {
        let (finished, acceptor) = (Arc::clone(&count), acceptor.clone());
        Box::pin(async move {
            let Ok(mut stream) = acceptor.accept(stream).await else { return };
            let number = finished.fetch_add(1, SeqCst);
            let mut head = Vec::new();
            while let Ok(byte) = stream.read_u8().await {
                head.push(byte);
                if head.ends_with(b"\r\n\r\n") {
                    head.clear();
                    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{number:02}");
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }
        })
    })
    .await;
    (origin, finished)
}

#[tokio::test]
async fn warm_connections_complete_the_tls_handshake_in_advance() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let (_root, ca_file) = ca.root_file();
    let (origin, finished) = tls_origin(&ca).await;
    let (proxy, listen) = prepare_warm_app(&origin, |app| {
        let pool = app.pools.get_mut("default").unwrap();
        let server_name = Some("web.test".to_owned());
        pool.tls = Some(UpstreamTlsSettings {
            spec: UpstreamTls { server_name, ..UpstreamTls::default() },
            ca: ca_file,
            ..UpstreamTlsSettings::default()
        });
    })
    .await;
    eventually("three handshakes are complete", || finished.load(SeqCst) == 3).await;
    proxy.serve("web", 1).unwrap();
    let mut client = connect(listen).await;
    let (status, number) = get(&mut client, "/").await;
    assert_eq!(status, 200);
    assert!(number.parse::<usize>().unwrap() < 3, "served by connection {number}");
    assert!(origin.accepted() <= 4, "at most one more, if the pool was refilled during the request");
}

#[tokio::test]
async fn http2_keeps_warm_connections_past_the_idle_timeout() {
    // The endpoint is a second proxy, which speaks HTTP/2.
    let origin = Origin::http("hello").await;
    let backend = proxy_with(|config| config.workers = 1);
    let (inner, address) = app(Http, &[origin.address]);
    serve(&backend, &inner).await;
    let relay = Origin::new(move |mut stream| {
        Box::pin(async move {
            let mut inner = connect(address).await;
            let _ended = tokio::io::copy_bidirectional(&mut stream, &mut inner).await;
        })
    })
    .await;
    let (proxy, listen) = prepare_warm_app(&relay, |app| {
        let pool = app.pools.get_mut("default").unwrap();
        pool.upstream.protocol = UpstreamProtocol::Http2;
        pool.upstream.idle_timeout = Duration::from_millis(100);
    })
    .await;
    eventually("three connections are open", || relay.accepted() == 3).await;
    proxy.serve("web", 1).unwrap();
    // The same connections are still open several sweeps later.
    tokio::time::sleep(Duration::from_millis(1_600)).await;
    assert_eq!(relay.accepted(), 3);
    let mut client = connect(listen).await;
    for _ in 0..3 {
        assert_eq!(get(&mut client, "/").await, (200, "hello".to_owned()));
    }
}

#[tokio::test]
async fn warm_connections_are_rejected_for_tcp_ports() {
    let proxy = proxy();
    let (mut config, _) = app(Tcp, &[free_addr()]);
    config.pools.get_mut("default").unwrap().upstream.warm = 1;
    let error = proxy.prepare(config).await.unwrap_err().to_string();
    assert!(error.contains("warm connections require an HTTP port"), "{error}");
}
