//! Tests that no timeout is early. That they are on time is tested with the clock, where time can be paused.

use std::time::Duration;

use flotilla_proxy::{
    AppConfig,
    config::{ForwardAuthConfig, Protocol, Timeouts},
};
use futures_util::future::join_all;
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpSocket, TcpStream, UdpSocket},
    time::{Instant, sleep},
};

use crate::{
    dual_stack::{black_hole, dual_stack_listeners},
    support::*,
    tls_support::TestCa,
};

const SETTING: Duration = Duration::from_millis(150);
const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

/// Starts an origin that responds only as far as the path says, and then stays silent.
async fn stalling_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let response = match head.split(' ').nth(1) {
                    Some("/whole") => "HTTP/1.1 204 No Content\r\n\r\n",
                    Some("/part") => "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\na",
                    Some("/tunnel") => {
                        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: a\r\n\r\n"
                    }
                    _ => "",
                };
                send(&mut stream, response).await;
            }
        })
    })
    .await
}

/// Sends `request` at several points between two ticks of the worker, and waits until the proxy ends the connection.
async fn check(name: &str, request: &str, change: impl FnOnce(&mut AppConfig)) {
    let (origin, proxy) = (stalling_origin().await, proxy_with(|config| config.workers = 1));
    let (mut app, listen) =
        app(if name == "tcp_idle" { Protocol::Tcp } else { Protocol::Http }, &[origin.address]);
    change(&mut app);
    serve(&proxy, &app).await;
    let mut occupant = None;
    if app.limits.max_in_flight > 0 {
        send(occupant.insert(connect(listen).await), GET).await;
        eventually("the limit is reached", || origin.accepted() == 1).await;
    }
    let attempt = async |phase: u32| {
        sleep(Duration::from_millis(23) * phase).await;
        let (start, mut client) = (Instant::now(), connect(listen).await);
        send(&mut client, request).await;
        let _closed_or_reset = read_to_end(&mut client).await;
        assert!((SETTING..TIMEOUT).contains(&start.elapsed()), "{name}: {:?}", start.elapsed());
    };
    join_all((0..5).map(attempt)).await;
}

#[tokio::test]
async fn no_timeout_of_a_connection_is_early() {
    // A new timeout needs a check below.
    let Timeouts {
        connect: _,
        request_header: _,
        response_header: _,
        tls_handshake: _,
        request_body: _,
        request: _,
        idle: _,
        stream_idle: _,
        tcp_idle: _,
        udp_idle: _,
        tunnel: _,
    } = Timeouts::default();
    let (_, full) = dual_stack_listeners(1).await;
    let (_queued, ca) = (black_hole(&full, 1).await, TestCa::new());
    ca.issue("web", &["a"]);
    check("connect", GET, |app| {
        app.pools.insert("default".to_owned(), pool(&[full.local_addr().unwrap()]));
        app.timeouts.connect = SETTING;
    })
    .await;
    check("tls_handshake", "\x16\x03", |app| {
        (app.ports[0].tls, app.timeouts.tls_handshake) = (Some(ca.tls(&["web"])), SETTING);
    })
    .await;
    check("request_header", "GET / HTTP/1.1\r\n", |app| app.timeouts.request_header = SETTING).await;
    let upload = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\na";
    check("request_body", upload, |app| app.timeouts.request_body = SETTING).await;
    check("response_header", GET, |app| app.timeouts.response_header = SETTING).await;
    check("per_try_timeout", GET, |app| app.retry.per_try_timeout = SETTING).await;
    check("request", GET, |app| app.timeouts.request = SETTING).await;
    check("idle", "GET /whole HTTP/1.1\r\nhost: a\r\n\r\n", |app| app.timeouts.idle = SETTING).await;
    check("stream_idle", "GET /part HTTP/1.1\r\nhost: a\r\n\r\n", |app| app.timeouts.stream_idle = SETTING)
        .await;
    let upgrade = "GET /tunnel HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: a\r\n\r\n";
    check("tunnel", upgrade, |app| app.timeouts.tunnel = SETTING).await;
    check("tcp_idle", "a", |app| app.timeouts.tcp_idle = SETTING).await;
    check("pending_timeout", GET, |app| {
        (app.limits.max_in_flight, app.limits.pending_timeout) = (1, SETTING)
    })
    .await;
    check("forward.timeout", GET, |app| {
        let (pool, path) = ("default".to_owned(), "/".to_owned());
        app.access.forward = Some(ForwardAuthConfig { pool, path, copy: Vec::new(), timeout: SETTING });
    })
    .await;
}

#[tokio::test]
async fn the_idle_timeout_of_a_udp_session_is_not_early() {
    let (target, proxy) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), proxy());
    let (mut app, listen) = app(Protocol::Udp, &[target.local_addr().unwrap()]);
    app.timeouts.udp_idle = SETTING;
    serve(&proxy, &app).await;
    for phase in 0..5 {
        sleep(Duration::from_millis(23) * phase).await;
        let start = Instant::now();
        UdpSocket::bind("127.0.0.1:0").await.unwrap().send_to(b"a", listen).await.unwrap();
        target.recv(&mut [0]).await.unwrap();
        eventually("the session ends", || proxy.connections() == 0).await;
        assert!(start.elapsed() >= SETTING, "{:?}", start.elapsed());
    }
}

#[tokio::test]
async fn an_upload_that_is_read_slowly_is_making_progress() {
    const LENGTH: usize = 16 << 20;
    const LIMIT: Duration = Duration::from_secs(3);
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let origin = Origin::on(socket.listen(1).unwrap(), |mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            read_slowly(&mut stream, LENGTH, LIMIT * 3 / 2).await;
            send(&mut stream, "HTTP/1.1 204 No Content\r\n\r\n").await;
        })
    });
    let (_proxy, listen) =
        crate::route::serve_http_app(&origin, |app| app.timeouts.response_header = LIMIT).await;
    let mut client = connect(listen).await;
    send(&mut client, format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {LENGTH}\r\n\r\n")).await;
    send(&mut client, vec![0; LENGTH]).await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 204);
}

#[tokio::test]
async fn a_download_that_is_read_slowly_is_making_progress() {
    const LENGTH: usize = 16 << 20;
    const LIMIT: Duration = Duration::from_secs(2);
    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {LENGTH}\r\n\r\n{}", "a".repeat(LENGTH));
    let origin = Origin::respond_once(response, AfterResponse::Close).await;
    let (_proxy, listen) =
        crate::route::serve_http_app(&origin, |app| app.timeouts.stream_idle = LIMIT).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    let mut client = socket.connect(listen).await.unwrap();
    send(&mut client, GET).await;
    read_head(&mut client).await.unwrap();
    read_slowly(&mut client, LENGTH, LIMIT * 5 / 2).await;
}

/// Reads `length` bytes, at 200 kB/s for the first `period`.
async fn read_slowly(stream: &mut TcpStream, length: usize, period: Duration) {
    let (start, mut chunk) = (Instant::now(), vec![0; 16 << 10]);
    for _ in 0..length / chunk.len() {
        stream.read_exact(&mut chunk).await.unwrap();
        if start.elapsed() < period {
            sleep(Duration::from_millis(80)).await;
        }
    }
}
