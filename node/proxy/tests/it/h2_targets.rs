//! Upstream HTTP/2: how one request or response affects others on its connection, and when requests are retried.
//!
//! The endpoints here use raw frames, so that they can do what no server library would.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_proxy::{
    App, Proxy,
    model::{Protocol::Http, UpstreamTlsSettings},
};
use flotilla_spec::{
    CheckKind, RetryOn, Target,
    UpstreamProtocol::{self, Auto, Http2},
    UpstreamTls,
};
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{behind_haproxy_nginx, frames::*, h2::Client, support::*, tls_support::TestCa};

const OK: &[u8] = b"\x88";
const GET: u8 = 0x82;
const POST: u8 = 0x83;
const INTERNAL_ERROR: &[u8] = &[0, 0, 0, 2];

/// The endpoint's side of an HTTP/2 connection from the proxy.
struct RawServer(RawH2Conn);

impl RawServer {
    /// Performs the server side of the HTTP/2 handshake, and advertises `max_streams` concurrent streams.
    async fn handshake(mut stream: TcpStream, max_streams: u32) -> Option<RawServer> {
        let mut preface = vec![0; PREFACE.len()];
        stream.read_exact(&mut preface).await.ok()?;
        assert_eq!(preface, PREFACE);
        let mut peer = RawServer(RawH2Conn(stream));
        peer.send(&frame(SETTINGS, 0, 0, &[&[0, 3][..], &max_streams.to_be_bytes()].concat())).await;
        Some(peer)
    }

    async fn send(&mut self, frames: &[u8]) {
        self.0.send(frames).await;
    }

    /// Reads the next frame other than SETTINGS, GOAWAY or WINDOW_UPDATE. SETTINGS are acknowledged.
    async fn next_frame(&mut self) -> Option<(u8, u8, u32, Vec<u8>)> {
        loop {
            // There is no time limit here, because a connection may be idle.
            let mut header = [0; 9];
            self.0.0.read_exact(&mut header).await.ok()?;
            let [a, b, c, kind, flags, stream @ ..] = header;
            let mut payload = vec![0; usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c)];
            self.0.0.read_exact(&mut payload).await.ok()?;
            match kind {
                SETTINGS if flags & ACK == 0 => self.send(&frame(SETTINGS, ACK, 0, &[])).await,
                SETTINGS | GOAWAY | WINDOW_UPDATE => {}
                kind => return Some((kind, flags, u32::from_be_bytes(stream), payload)),
            }
        }
    }

    /// Returns the stream ID and the HPACK-encoded method of the next request (RFC 7541, appendix A).
    async fn next_request(&mut self) -> Option<(u32, u8)> {
        loop {
            if let (HEADERS, _, stream, block) = self.next_frame().await? {
                return Some((stream, block[0]));
            }
        }
    }

    async fn respond(&mut self, stream: u32) {
        self.send(&frame(HEADERS, END_HEADERS | END_STREAM, stream, OK)).await;
    }
}

async fn start_proxy_with(origin: SocketAddr, change: impl FnOnce(&mut App)) -> (Proxy, SocketAddr) {
    // One worker, so that there is one connection pool.
    let proxy = proxy_with(|config| config.workers = 1);
    let (mut app, listen) = app(Http, &[origin]);
    app.pools.get_mut("default").unwrap().upstream.protocol = Http2;
    change(&mut app);
    serve(&proxy, &app).await;
    (proxy, listen)
}

async fn request_status(client: &mut TcpStream, method: &str, body: &str) -> u16 {
    let length = body.len();
    send(client, format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}")).await;
    status(&read_response(client).await.0)
}

async fn start_stream(client: &Client, method: &str) -> h2::client::ResponseFuture {
    client
        .start_request(http::Request::builder().method(method).uri("http://a/").body(()).unwrap(), true)
        .await
        .0
}

/// How a test HTTP/2 upstream server aborts a request that it has started to process.
#[derive(Clone, Copy, Debug)]
enum AbortMode {
    Stream,
    Connection,
    /// The test endpoint aborts a request by sending an HTTP/2 GOAWAY with the request's stream as the last stream ID,
    /// and closing the connection without responding.
    GoAway,
}

#[tokio::test]
async fn a_request_that_an_endpoint_has_started_to_process_is_retried_only_if_it_is_idempotent() {
    for abort_mode in [AbortMode::Stream, AbortMode::Connection, AbortMode::GoAway] {
        let (requests, is_bad) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let (count, bad) = (Arc::clone(&requests), Arc::clone(&is_bad));
        let origin = Origin::new(move |stream| {
            let (requests, is_bad) = (Arc::clone(&count), Arc::clone(&bad));
            Box::pin(async move {
                let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
                while let Some((stream, _)) = peer.next_request().await {
                    requests.fetch_add(1, SeqCst);
                    if !is_bad.swap(false, SeqCst) {
                        peer.respond(stream).await;
                        continue;
                    }
                    match abort_mode {
                        AbortMode::Stream => peer.send(&frame(RST_STREAM, 0, stream, INTERNAL_ERROR)).await,
                        AbortMode::Connection => return,
                        AbortMode::GoAway => {
                            let last = [&stream.to_be_bytes()[..], &[0; 4]].concat();
                            return peer.send(&frame(GOAWAY, 0, 0, &last)).await;
                        }
                    }
                }
            })
        })
        .await;
        let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
        let mut client = connect(listen).await;
        for (method, body, expected) in [
            ("POST", "", (502, 1)),
            ("POST", "body", (502, 1)),
            ("PATCH", "", (502, 1)),
            ("GET", "", (200, 2)),
            ("PUT", "body", (200, 2)),
        ] {
            assert_eq!(
                request_status(&mut client, "GET", "").await,
                200,
                "this request leaves a pooled connection"
            );
            let before = requests.load(SeqCst);
            is_bad.store(true, SeqCst);
            let status = request_status(&mut client, method, body).await;
            assert_eq!(
                (status, requests.load(SeqCst) - before),
                expected,
                "{method} {body:?}, {abort_mode:?}"
            );
        }
    }
}

/// Checks that a request ignored because of a GOAWAY is retried with its body on a new connection. nginx and other
/// servers send GOAWAY after a number of requests, and ignore those that are already in flight.
#[tokio::test]
async fn a_request_excluded_by_goaway_is_retried_with_its_body_on_a_new_connection() {
    let body = "body ".repeat(5_000);
    let (expected, connections) = (body.clone(), Arc::<AtomicUsize>::default());
    let origin = Origin::new(move |stream| {
        let (expected, is_first) = (expected.clone(), connections.fetch_add(1, SeqCst) == 0);
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            let mut last = 0;
            let mut body = Vec::new();
            while let Some((kind, flags, stream, payload)) = peer.next_frame().await {
                if kind == DATA {
                    body.extend_from_slice(&payload);
                }
                if flags & END_STREAM == 0 {
                    continue;
                }
                if is_first && last > 0 {
                    // The endpoint has received the whole request by then.
                    let last = [&u32::to_be_bytes(last)[..], &[0; 4]].concat();
                    peer.send(&frame(GOAWAY, 0, 0, &last)).await;
                    continue;
                }
                assert!(is_first || body == expected.as_bytes());
                peer.respond(stream).await;
                last = stream;
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    assert_eq!(request_status(&mut client, "GET", "").await, 200);
    assert_eq!(request_status(&mut client, "POST", &body).await, 200);
    assert_eq!(origin.accepted(), 2);
}

/// Checks that a request whose HTTP/2 stream is refused is retried on another connection. gRPC servers refuse streams
/// below their advertised limit while they clean up earlier ones.
#[tokio::test]
async fn a_refused_stream_is_retried_on_another_connection() {
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            while let Some((stream, _)) = peer.next_request().await {
                match stream {
                    1 => peer.respond(stream).await,
                    _ => peer.send(&frame(RST_STREAM, 0, stream, &[0, 0, 0, 7])).await,
                }
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    for _ in 0..3 {
        assert_eq!(request_status(&mut client, "POST", "body").await, 200);
    }
    assert_eq!(origin.accepted(), 3);
}

#[tokio::test]
async fn more_connections_are_opened_when_long_responses_reach_the_stream_limit() {
    const STREAMS: usize = 5;
    let max_open = Arc::<AtomicUsize>::default();
    let shared = Arc::clone(&max_open);
    let origin = Origin::new(move |stream| {
        let max_open = Arc::clone(&shared);
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, u32::try_from(STREAMS).unwrap()).await else {
                return;
            };
            let mut open = 0;
            loop {
                match peer.next_frame().await {
                    Some((HEADERS, _, stream, _)) => {
                        open += 1;
                        max_open.fetch_max(open, SeqCst);
                        let frames =
                            [frame(HEADERS, END_HEADERS, stream, OK), frame(DATA, 0, stream, b"begun")];
                        peer.send(&frames.concat()).await;
                    }
                    Some((RST_STREAM, ..)) => open -= 1,
                    Some(_) => {}
                    None => return,
                }
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let (client, mut responses, mut open) = (Client::plain(listen).await, Vec::new(), Vec::new());
    for _ in 0..4 * STREAMS {
        responses.push(start_stream(&client, "GET").await);
    }
    for response in responses {
        open.push(timeout(TIMEOUT, response).await.unwrap().unwrap());
    }
    assert!(open.iter().all(|response| response.status() == 200));
    assert_eq!(max_open.load(SeqCst), STREAMS);
    assert!(origin.accepted() <= 5, "{} connections for four times the stream limit", origin.accepted());
}

#[tokio::test]
async fn clients_that_do_not_read_block_no_other_client() {
    const LONG: usize = 30_000_000;
    let sent = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&sent);
    let origin = Origin::new(move |stream| {
        let sent = Arc::clone(&count);
        Box::pin(async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let mut responses = JoinSet::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let sent = Arc::clone(&sent);
                let mut left = if request.uri().path() == "/long" { LONG } else { 2 };
                responses.spawn(async move {
                    let response = http::Response::builder().header("content-length", left).body(()).unwrap();
                    let mut send = respond.send_response(response, false).unwrap();
                    while left > 0 {
                        send.reserve_capacity(left.min(16_384));
                        let Some(Ok(n)) = std::future::poll_fn(|cx| send.poll_capacity(cx)).await else {
                            return;
                        };
                        left -= n;
                        sent.fetch_add(n, SeqCst);
                        send.send_data(vec![b'x'; n].into(), left == 0).unwrap();
                    }
                });
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.1, "xx");
    let mut slow = Vec::new();
    for _ in 0..24 {
        let socket = TcpSocket::new_v4().unwrap();
        SockRef::from(&socket).set_recv_buffer_size(4096).unwrap();
        let mut one = socket.connect(listen).await.unwrap();
        send(&mut one, "GET /long HTTP/1.1\r\nhost: a\r\n\r\n").await;
        slow.push(one);
    }
    // Wait until all buffers are full.
    let (mut before, deadline) = (0, Instant::now() + 6 * TIMEOUT);
    while before == 0 || sent.load(SeqCst) != before {
        assert!(Instant::now() < deadline, "the origin was never blocked by flow control");
        before = sent.load(SeqCst);
        sleep(Duration::from_millis(150)).await;
    }
    assert!(before < 24 * LONG);
    for _ in 0..5 {
        assert_eq!(get(&mut client, "/").await, (200, "xx".to_owned()));
    }
}

/// Checks that an upload which the upstream endpoint does not read cannot block other uploads on the same HTTP/2
/// connection. By default the connection's flow-control window is no larger than one stream's, so a single stalled
/// upload could use all of it.
#[tokio::test]
async fn an_upload_that_an_endpoint_does_not_read_blocks_no_other_upload() {
    let received = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&received);
    let origin = Origin::new(move |stream| {
        let count = Arc::clone(&count);
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            while let Some((kind, flags, stream, payload)) = peer.next_frame().await {
                if kind == DATA {
                    count.fetch_add(payload.len(), SeqCst);
                }
                // The endpoint sends no WINDOW_UPDATE for data that it has not read.
                if kind == DATA && flags & END_STREAM != 0 {
                    peer.respond(stream).await;
                }
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let client = Client::plain(listen).await;
    let upload = async |body: String| {
        let (response, mut stream) = client
            .start_request(
                http::Request::post("http://a/").header("content-length", body.len()).body(()).unwrap(),
                false,
            )
            .await;
        stream.send_data(body.into(), true).unwrap();
        (response, stream)
    };
    let _large = upload("x".repeat(100_000)).await;
    eventually("the upload has used its window", || received.load(SeqCst) == 65_535).await;
    // Long enough for the proxy to detect that the upload is stalled.
    sleep(Duration::from_millis(600)).await;
    for _ in 0..3 {
        assert_eq!(timeout(TIMEOUT, upload("small".into()).await.0).await.unwrap().unwrap().status(), 200);
    }
    assert_eq!(origin.accepted(), 2);
}

#[tokio::test]
async fn connections_that_received_goaway_do_not_accumulate() {
    const STREAMS: usize = 12;
    let (open, max_open) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
    let (count, peak) = (Arc::clone(&open), Arc::clone(&max_open));
    let origin = Origin::new(move |stream| {
        let (open, max_open) = (Arc::clone(&count), Arc::clone(&peak));
        Box::pin(async move {
            max_open.fetch_max(open.fetch_add(1, SeqCst) + 1, SeqCst);
            if let Some(mut peer) = RawServer::handshake(stream, 100).await {
                for requests in 1.. {
                    let Some((stream, _)) = peer.next_request().await else { break };
                    if requests <= 20 {
                        peer.respond(stream).await;
                    }
                    if requests == 20 {
                        let last = [&stream.to_be_bytes()[..], &[0; 4]].concat();
                        peer.send(&frame(GOAWAY, 0, 0, &last)).await;
                    }
                }
            }
            open.fetch_sub(1, SeqCst);
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let (client, mut clients) = (Arc::new(Client::plain(listen).await), JoinSet::new());
    for number in 0..STREAMS {
        let client = Arc::clone(&client);
        clients.spawn(async move {
            for _ in 0..100 {
                let response = start_stream(&client, if number % 2 == 0 { "GET" } else { "POST" }).await;
                assert_eq!(timeout(TIMEOUT, response).await.unwrap().unwrap().status(), 200);
            }
        });
    }
    while let Some(client) = clients.join_next().await {
        client.unwrap();
    }
    let max_open = max_open.load(SeqCst);
    assert!(
        max_open <= STREAMS,
        "{max_open} concurrent connections for {STREAMS} streams, {} in total",
        origin.accepted()
    );
    eventually("the connections that received GOAWAY are closed", || open.load(SeqCst) <= 2).await;
}

#[tokio::test]
async fn a_malformed_response_fails_only_its_own_stream() {
    let upper = [OK, b"\x00\x07X-Upper\x01v"].concat();
    let long = [&[OK, b"\x00\x01A\x7f\xc1\xb7\x02"].concat()[..], &vec![b'v'; 40_000]].concat();
    let headers_only = |block: &[u8]| vec![(HEADERS, END_HEADERS | END_STREAM, block.to_vec())];
    let cases = [
        ("a name in upper case", headers_only(&upper)),
        (
            "an upper case name with incremental indexing",
            headers_only(&[OK, b"\x40\x07X-Upper\x01v"].concat()),
        ),
        ("an upper case name from the dynamic table", headers_only(&[OK, b"\xbe"].concat())),
        ("a name with a space", headers_only(&[OK, b"\x00\x03a b\x01v"].concat())),
        ("a value with CR and LF", headers_only(&[OK, b"\x00\x01a\x03b\r\n"].concat())),
        ("no status", headers_only(b"\x00\x01a\x01b")),
        ("an invalid status", headers_only(b"\x08\x0299")),
        ("a request pseudo-header", headers_only(&[OK, b"\x84"].concat())),
        ("a connection-specific header", headers_only(&[OK, b"\x00\x0aconnection\x05close"].concat())),
        ("a wrong content-length", headers_only(&[OK, b"\x0f\x0d\x015"].concat())),
        ("DATA before HEADERS", vec![(DATA, END_STREAM, b"hi".to_vec())]),
        ("a window increment of zero", vec![(WINDOW_UPDATE, 0, vec![0; 4])]),
        (
            "a long head in three frames",
            vec![
                (HEADERS, END_STREAM, long[..16_000].to_vec()),
                (CONTINUATION, 0, long[16_000..32_000].to_vec()),
                (CONTINUATION, END_HEADERS, long[32_000..].to_vec()),
            ],
        ),
    ];
    let left = Arc::new(std::sync::Mutex::new(cases.clone().into_iter().map(|(_, frames)| frames)));
    let pending = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&pending);
    let origin = Origin::new(move |stream| {
        let (left, pending) = (Arc::clone(&left), Arc::clone(&count));
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            let mut waiting = Vec::new();
            while let Some((stream, method)) = peer.next_request().await {
                match method {
                    // A POST gets its response only after the next GET.
                    POST => {
                        waiting.push(stream);
                        pending.fetch_add(1, SeqCst);
                    }
                    GET => {
                        let next = left.lock().unwrap().next();
                        for (kind, flags, payload) in next.into_iter().flatten() {
                            peer.send(&frame(kind, flags, stream, &payload)).await;
                        }
                        for stream in waiting.drain(..) {
                            peer.respond(stream).await;
                        }
                    }
                    other => panic!("{other:x}"),
                }
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let client = Client::plain(listen).await;
    for (number, (what, _)) in (1..).zip(cases) {
        let post = start_stream(&client, "POST").await;
        eventually("the POST is pending at the origin", || pending.load(SeqCst) == number).await;
        assert_eq!(client.get("/").await.unwrap().0, 502, "{what}");
        assert_eq!(
            timeout(TIMEOUT, post).await.unwrap().unwrap().status(),
            200,
            "the request concurrent with {what}"
        );
    }
    assert_eq!(origin.accepted(), 1);
}

/// Checks that no request to an nginx upstream is lost. By default, nginx closes an HTTP/2 connection after a fixed
/// number of requests, and ignores further requests that are already in flight.
#[tokio::test]
async fn nginx_as_a_target_loses_no_request_however_often_it_closes_a_connection() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (_root, ca) = authority.root_file();
    let certificate = authority.directory.path().join("web");
    let config = format!(
        "daemon off; master_process off; pid DIR/pid; error_log DIR/log; events {{}}\n\
         http {{ access_log off; client_body_temp_path DIR/a; proxy_temp_path DIR/b; fastcgi_temp_path DIR/c;\n\
         uwsgi_temp_path DIR/d; scgi_temp_path DIR/e; keepalive_requests 20;\n\
         server {{ listen LISTEN ssl http2; ssl_certificate {0}.pem; ssl_certificate_key {0}.key;\n\
         location / {{ return 200 ok; }} }} }}",
        certificate.display()
    );
    let Some(nginx) = behind_haproxy_nginx::start("nginx", &["-c"], &config).await else { return };
    let (_proxy, listen) = start_proxy_with(nginx.address, |app| {
        let pool = app.pools.get_mut("default").unwrap();
        pool.upstream.protocol = Auto;
        pool.tls = Some(UpstreamTlsSettings {
            spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
            ca,
            ..UpstreamTlsSettings::default()
        });
    })
    .await;
    let mut clients = JoinSet::new();
    for number in 0..10 {
        clients.spawn(async move {
            let mut client = connect(listen).await;
            for length in 0..60 {
                let body = "x".repeat(100 * length * (number % 2));
                assert_eq!(request_status(&mut client, "POST", &body).await, 200);
            }
        });
    }
    while let Some(client) = clients.join_next().await {
        client.unwrap();
    }
}

/// Returns a TLS endpoint that supports HTTP/1.1 and HTTP/2, and its count of HTTP/2 requests.
async fn dual_protocol_origin(authority: &TestCa) -> (Origin, Arc<AtomicUsize>) {
    let http2_requests = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&http2_requests);
    let acceptor = authority.acceptor_with("web", &["h2", "http/1.1"]);
    let origin = Origin::new(move |stream| {
        let (http2_requests, acceptor) = (Arc::clone(&count), acceptor.clone());
        Box::pin(async move {
            let mut stream = acceptor.accept(stream).await.unwrap();
            if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    http2_requests.fetch_add(1, SeqCst);
                    let response = http::Response::builder().header("content-length", "0").body(()).unwrap();
                    respond.send_response(response, true).unwrap();
                }
                return;
            }
            loop {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    let Ok(byte) = stream.read_u8().await else { return };
                    head.push(byte);
                }
                let head = String::from_utf8(head).unwrap();
                let reply = match header_value(&head, "upgrade") {
                    Some("refused") => "HTTP/1.1 401 No\r\ncontent-length: 0\r\n\r\n".to_owned(),
                    Some(protocol) => {
                        format!("HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n\r\n")
                    }
                    None => panic!("a request without an upgrade must use HTTP/2: {head}"),
                };
                stream.write_all(reply.as_bytes()).await.unwrap();
                if status(&reply) == 101 {
                    break;
                }
            }
            let (mut read, mut write) = tokio::io::split(stream);
            let _ended = tokio::io::copy(&mut read, &mut write).await;
        })
    })
    .await;
    (origin, http2_requests)
}

#[tokio::test]
async fn an_upgrade_reaches_an_endpoint_that_prefers_http2() {
    for protocol in [Auto, Http2] {
        check_upgrades(protocol).await;
    }
}

async fn check_upgrades(configured: UpstreamProtocol) {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (_root, ca) = authority.root_file();
    let (origin, http2_requests) = dual_protocol_origin(&authority).await;
    let (_proxy, listen) = start_proxy_with(origin.address, |app| {
        let pool = app.pools.get_mut("default").unwrap();
        pool.upstream.protocol = configured;
        pool.tls = Some(UpstreamTlsSettings {
            spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
            ca,
            ..UpstreamTlsSettings::default()
        });
    })
    .await;
    let mut plain_client = connect(listen).await;
    // HTTP/2 is not offered on this connection, which must not affect ordinary requests.
    let mut refused = connect(listen).await;
    send(&mut refused, "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: refused\r\n\r\n").await;
    assert_eq!(status(&read_response(&mut refused).await.0), 401);
    assert_eq!(get(&mut plain_client, "/").await.0, 200);
    for protocol in ["websocket", "tcp", "SPDY/3.1"] {
        let mut client = connect(listen).await;
        let upgrade =
            format!("GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: {protocol}\r\n\r\n");
        send(&mut client, upgrade).await;
        let response = read_head(&mut client).await.unwrap();
        assert_eq!((status(&response), header_value(&response, "upgrade")), (101, Some(protocol)));
        send(&mut client, "hello").await;
        assert_eq!(receive(&mut client, 5).await, b"hello");
        assert_eq!(get(&mut plain_client, "/").await.0, 200, "ordinary requests still succeed");
    }
    assert_eq!(http2_requests.load(SeqCst), 4);
    assert_eq!(origin.accepted(), 5, "one connection for ordinary requests, and one per upgrade request");
}

/// Starts a cleartext test origin, and returns it with a counter of its HTTP/2 requests. If `supported` is HTTP/1.1, it
/// responds to the HTTP/2 preface with 400, as real servers do.
async fn cleartext_origin(supported: UpstreamProtocol) -> (Origin, Arc<AtomicUsize>) {
    let http2_requests = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&http2_requests);
    let origin = Origin::new(move |mut stream| {
        let http2_requests = Arc::clone(&count);
        Box::pin(async move {
            let mut first = [0; 3];
            while stream.peek(&mut first).await.is_ok_and(|n| n < 3 && n > 0) {}
            let is_http2 = first == *b"PRI";
            if is_http2 && supported == UpstreamProtocol::Http1 {
                let _preface = read_head(&mut stream).await;
                return send(&mut stream, "HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
            }
            if is_http2 {
                let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
                while let Some((stream, _)) = peer.next_request().await {
                    http2_requests.fetch_add(1, SeqCst);
                    peer.respond(stream).await;
                }
                return;
            }
            while let Ok(head) = read_head(&mut stream).await {
                let length =
                    header_value(&head, "content-length").map_or(0, |length| length.parse().unwrap());
                receive(&mut stream, length).await;
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await;
    (origin, http2_requests)
}

#[tokio::test]
async fn only_grpc_requests_use_cleartext_http2_automatically() {
    for (supported, configured, expected) in [
        (Auto, Auto, 3),
        (UpstreamProtocol::Http1, Auto, 0),
        // A configured protocol takes precedence.
        (Auto, UpstreamProtocol::Http1, 0),
        (Auto, Http2, 9),
    ] {
        let (origin, http2_requests) = cleartext_origin(supported).await;
        let (_proxy, listen) = start_proxy_with(origin.address, |app| {
            app.pools.get_mut("default").unwrap().upstream.protocol = configured;
        })
        .await;
        let mut client = connect(listen).await;
        for _ in 0..3 {
            for kind in ["application/grpc", "application/grpc-web+proto", "application/json"] {
                let request = format!(
                    "POST / HTTP/1.1\r\nhost: a\r\ncontent-type: {kind}\r\ncontent-length: 2\r\n\r\nhi"
                );
                send(&mut client, request).await;
                assert_eq!(
                    status(&read_response(&mut client).await.0),
                    200,
                    "{supported:?} {configured:?} {kind}"
                );
            }
        }
        assert_eq!(http2_requests.load(SeqCst), expected, "{supported:?} {configured:?}");
    }
}

#[tokio::test]
async fn interim_responses_from_an_http2_endpoint_are_forwarded() {
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            while let Some((stream, _)) = peer.next_request().await {
                let hints =
                    header_block(&[(":status", "103"), ("link", "</a.css>"), ("content-length", "0")]);
                peer.send(&frame(HEADERS, END_HEADERS, stream, &hints)).await;
                peer.respond(stream).await;
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    for _ in 0..3 {
        send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let hints = read_head(&mut client).await.unwrap();
        assert_eq!((status(&hints), header_value(&hints, "link")), (103, Some("</a.css>")));
        assert_eq!(header_value(&hints, "content-length"), None);
        assert_eq!(status(&read_response(&mut client).await.0), 200);
    }
}

#[tokio::test]
async fn response_trailers_are_forwarded_after_a_body_with_a_content_length() {
    for body in ["", "hello"] {
        let origin = Origin::new(move |stream| {
            Box::pin(async move {
                let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
                while let Some((stream, _)) = peer.next_request().await {
                    let head =
                        header_block(&[(":status", "200"), ("content-length", &body.len().to_string())]);
                    peer.send(&frame(HEADERS, END_HEADERS, stream, &head)).await;
                    peer.send(&frame(DATA, 0, stream, body.as_bytes())).await;
                    peer.send(&frame(
                        HEADERS,
                        END_HEADERS | END_STREAM,
                        stream,
                        &header_block(&[("grpc-status", "5")]),
                    ))
                    .await;
                }
            })
        })
        .await;
        let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
        let (mut client, connection) = h2::client::handshake(connect(listen).await).await.unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        let (response, _) =
            client.send_request(http::Request::get("http://a/").body(()).unwrap(), true).unwrap();
        let (mut response, mut got) =
            (timeout(TIMEOUT, response).await.unwrap().unwrap().into_body(), Vec::new());
        while let Some(piece) = response.data().await {
            got.extend(piece.unwrap());
        }
        assert_eq!(got, body.as_bytes());
        assert_eq!(response.trailers().await.unwrap().unwrap()["grpc-status"], "5");
    }
}

#[tokio::test]
async fn request_trailers_are_forwarded_after_a_body_with_a_content_length() {
    // Returns the request trailers as response headers.
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            let mut calls = JoinSet::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                calls.spawn(async move {
                    let (mut body, mut response) = (request.into_body(), http::Response::new(()));
                    while body.data().await.is_some() {}
                    *response.headers_mut() = body.trailers().await.unwrap().unwrap_or_default();
                    respond.send_response(response, true).unwrap();
                });
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let (mut client, connection) = h2::client::handshake(connect(listen).await).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    // The body of a PUT is buffered for a retry.
    for (method, length) in [("POST", 5), ("PUT", 5), ("POST", 50_000)] {
        let request =
            http::Request::builder().method(method).uri("http://a/").header("content-length", length);
        let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
        body.send_data(vec![b'x'; length].into(), false).unwrap();
        let mut trailers = http::HeaderMap::new();
        trailers.insert("checksum", 7.into());
        body.send_trailers(trailers).unwrap();
        let response = timeout(TIMEOUT, response).await.unwrap().unwrap();
        assert_eq!(response.headers().get("checksum"), Some(&7.into()), "{method} of {length}");
    }
}

#[tokio::test]
async fn a_grpc_call_may_be_idle_for_longer_than_an_upload() {
    // Responds once the request body has ended.
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            while let Some((_, flags, stream, _)) = peer.next_frame().await {
                if flags & END_STREAM != 0 {
                    peer.respond(stream).await;
                }
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |app| {
        app.timeouts.request_body = Duration::from_millis(200);
        app.timeouts.idle = Duration::from_millis(200);
    })
    .await;
    for (kind, expected) in [("application/grpc", 200), ("text/plain", 408)] {
        let mut client = connect(listen).await;
        send(
            &mut client,
            format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-type: {kind}\r\ncontent-length: 4\r\n\r\nhe"),
        )
        .await;
        if expected == 200 {
            let early = timeout(Duration::from_millis(700), client.readable()).await;
            assert!(early.is_err(), "the call timed out");
            send(&mut client, "re").await;
        }
        assert_eq!(status(&read_response(&mut client).await.0), expected, "{kind}");
    }
}

/// Serves a connection as an HTTP/2-only server that echoes WebSocket data.
async fn serve_http2_only(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    supports_websockets: bool,
) {
    let mut builder = h2::server::Builder::new();
    if supports_websockets {
        builder.enable_connect_protocol();
    }
    let Ok(mut connection) = builder.handshake::<_, Bytes>(stream).await else { return };
    let mut sessions = JoinSet::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        let protocol = request.extensions().get::<h2::ext::Protocol>().map(|protocol| protocol.as_str());
        let is_websocket = protocol == Some("websocket");
        let status = if is_websocket { 200 } else { 418 };
        let response = http::Response::builder().status(status).header("sec-websocket-protocol", "chat");
        let mut send = respond.send_response(response.body(()).unwrap(), !is_websocket).unwrap();
        if !is_websocket {
            continue;
        }
        assert_eq!((request.method().as_str(), request.uri().path()), ("CONNECT", "/chat"));
        assert_eq!(request.headers().get("sec-websocket-key"), None);
        let mut body = request.into_body();
        sessions.spawn(async move {
            while let Some(Ok(mut data)) = body.data().await {
                body.flow_control().release_capacity(data.len()).unwrap();
                while !data.is_empty() {
                    send.reserve_capacity(data.len());
                    while send.capacity() == 0 {
                        let capacity = std::future::poll_fn(|cx| send.poll_capacity(cx)).await;
                        assert!(matches!(capacity, Some(Ok(_))), "{capacity:?}");
                    }
                    send.send_data(data.split_to(send.capacity().min(data.len())), false).unwrap();
                }
            }
            send.send_data(Bytes::new(), true).unwrap();
        });
    }
}

/// An HTTP/1.1 WebSocket handshake request, with the sample key from RFC 6455 §1.3.
const WEBSOCKET: &str = "GET /chat HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                         sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

#[tokio::test]
async fn a_websocket_reaches_an_http2_only_endpoint() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (_root, ca) = authority.root_file();
    for (has_tls, configured) in [(false, Http2), (true, Auto), (true, Http2)] {
        let acceptor = has_tls.then(|| authority.acceptor_with("web", &["h2"]));
        let origin = Origin::new(move |stream| {
            let acceptor = acceptor.clone();
            Box::pin(async move {
                let Some(acceptor) = acceptor else { return serve_http2_only(stream, true).await };
                // The first connection offers only HTTP/1.1, so its handshake fails.
                if let Ok(stream) = acceptor.accept(stream).await {
                    serve_http2_only(stream, true).await;
                }
            })
        })
        .await;
        let (_proxy, listen) = start_proxy_with(origin.address, |app| {
            let pool = app.pools.get_mut("default").unwrap();
            pool.upstream.protocol = configured;
            let server_name = Some("web.test".to_owned());
            pool.tls = has_tls.then(|| UpstreamTlsSettings {
                spec: UpstreamTls { server_name, ..UpstreamTls::default() },
                ca: ca.clone(),
                ..UpstreamTlsSettings::default()
            });
        })
        .await;
        for _ in 0..2 {
            let mut client = connect(listen).await;
            send(&mut client, WEBSOCKET).await;
            let response = read_head(&mut client).await.unwrap();
            assert_eq!(
                (status(&response), header_value(&response, "upgrade")),
                (101, Some("websocket")),
                "{response}"
            );
            assert_eq!(header_value(&response, "sec-websocket-accept"), Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="));
            assert_eq!(header_value(&response, "sec-websocket-protocol"), Some("chat"));
            send(&mut client, "hello").await;
            assert_eq!(receive(&mut client, 5).await, b"hello");
            // More data than all windows on the path, followed by EOF, which is echoed as well.
            let long = vec![b'x'; 1_000_000];
            let (mut read, mut write) = client.split();
            let (mut back, upload) = (Vec::new(), async {
                write.write_all(&long).await.unwrap();
                write.shutdown().await.unwrap();
            });
            let (received, ()) =
                timeout(TIMEOUT, async { tokio::join!(read.read_to_end(&mut back), upload) })
                    .await
                    .expect("timed out waiting for the echo");
            assert!(received.unwrap() == long.len() && back == long);
        }
        let connections = if has_tls { 2 } else { 1 };
        assert_eq!(
            origin.accepted(),
            connections,
            "{configured:?}: the second WebSocket reuses the connection"
        );
        assert_eq!(
            get(&mut connect(listen).await, "/").await.0,
            418,
            "ordinary requests still reach the endpoint"
        );
    }
}

/// Checks that a proxy shutdown waits for a target that half-closes immediately and reads late, after the client has
/// sent its data and disconnected.
async fn check_shutdown_waits_for_target(request: &str, expected_status: u16) {
    const DATA_BYTES: usize = 50_000;
    let (sender, mut accepted) = tokio::sync::mpsc::channel(1);
    let origin = Origin::new(move |stream| {
        let sender = sender.clone();
        Box::pin(async move { sender.send(stream).await.unwrap() })
    })
    .await;
    let (proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    // The settings of the target, which allow WebSockets, arrive before the response to this request.
    send(&mut client, "HEAD / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut peer = RawServer::handshake(accepted.recv().await.unwrap(), 100).await.unwrap();
    peer.send(&frame(SETTINGS, 0, 0, &[0, 8, 0, 0, 0, 1])).await;
    for (next, expected) in [(request, 200), ("", expected_status)] {
        let (stream, _) = peer.next_request().await.unwrap();
        peer.respond(stream).await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), expected);
        send(&mut client, next).await;
    }
    let mut shutdown = JoinSet::new();
    shutdown.spawn(proxy.clone().shutdown(6 * TIMEOUT));
    eventually("the shutdown has begun", || !proxy.is_listening(listen.port())).await;
    send(&mut client, vec![b'x'; DATA_BYTES]).await;
    drop(client);
    let waited = timeout(Duration::from_secs(1), shutdown.join_next()).await;
    assert!(waited.is_err(), "exited before the target had read its data: {request}");
    let mut received = 0;
    while let Some((kind, _, _, payload)) = peer.next_frame().await {
        match kind {
            DATA => received += payload.len(),
            PING => peer.send(&frame(PING, ACK, 0, &payload)).await,
            _ => {}
        }
    }
    assert_eq!(received, DATA_BYTES);
    timeout(TIMEOUT, shutdown.join_all()).await.expect("the shutdown ends once the data is delivered");
}

#[tokio::test]
async fn a_shutdown_waits_until_the_target_has_read_a_websocket_or_an_upload() {
    tokio::join!(
        check_shutdown_waits_for_target(WEBSOCKET, 101),
        check_shutdown_waits_for_target("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 50000\r\n\r\n", 200),
    );
}

#[tokio::test]
async fn only_websockets_use_http1_if_a_cleartext_endpoint_lacks_support_for_them() {
    let (origin, http2_requests) = cleartext_origin(Auto).await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    for round in 0..2 {
        send(&mut client, WEBSOCKET).await;
        assert_eq!((status(&read_response(&mut client).await.0), http2_requests.load(SeqCst)), (200, round));
        assert_eq!((get(&mut client, "/").await.0, http2_requests.load(SeqCst)), (200, round + 1));
    }
}

#[tokio::test]
async fn unusual_but_unambiguous_response_headers_are_accepted() {
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            let mut headers = vec![(":status", "200"), ("x-padded", "\t a b "), ("x-blank", " ")];
            headers.extend([("content-length", "2"), ("content-length", "2 "), ("content-length", "2, 2")]);
            headers.extend([("set-cookie", "a=b"); 300]);
            let trailers = header_block(&[("grpc-status", "5"), ("grpc-message", "no such user: ")]);
            while let Some((stream, _)) = peer.next_request().await {
                peer.send(&frame(HEADERS, END_HEADERS, stream, &header_block(&headers))).await;
                peer.send(&frame(DATA, 0, stream, b"hi")).await;
                peer.send(&frame(HEADERS, END_HEADERS | END_STREAM, stream, &trailers)).await;
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let client = Client::over(connect(listen).await).await;
    let (response, _) = client.start_request(http::Request::get("http://a/").body(()).unwrap(), true).await;
    let (head, body) = response.await.unwrap().into_parts();
    let values =
        |name| head.headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect::<Vec<_>>();
    assert_eq!(head.status, 200);
    assert_eq!(["x-padded", "x-blank", "content-length"].map(values), [["a b"], [""], ["2"]]);
    assert_eq!(values("set-cookie").len(), 300);
    let (body, trailers) = crate::h2::read_body(body).await.unwrap();
    assert_eq!(
        (&body[..], trailers.unwrap()["grpc-message"].as_bytes()),
        (&b"hi"[..], &b"no such user:"[..])
    );
}

#[tokio::test]
async fn a_target_that_requires_http_1_1_gets_the_request_again_with_its_body() {
    const REQUIRED: h2::Reason = h2::Reason::HTTP_1_1_REQUIRED;
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    // A GOAWAY that covers the request leaves open whether the target has acted on it.
    for (is_goaway, method, expected) in [(false, "POST", 200), (true, "PUT", 200), (true, "POST", 502)] {
        let acceptor = authority.acceptor_with("web", &["h2", "http/1.1"]);
        let origin = Origin::new(move |stream| {
            let acceptor = acceptor.clone();
            Box::pin(async move {
                let mut stream = acceptor.accept(stream).await.unwrap();
                if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
                    let mut connection = h2::server::handshake(stream).await.unwrap();
                    while let Some(Ok((_request, mut respond))) = connection.accept().await {
                        if is_goaway {
                            connection.abrupt_shutdown(REQUIRED)
                        } else {
                            respond.send_reset(REQUIRED)
                        }
                    }
                    return;
                }
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\nbody") {
                    request.push(stream.read_u8().await.unwrap());
                }
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                stream.write_all(response).await.unwrap();
            })
        })
        .await;
        let (_root, ca) = authority.root_file();
        let (_proxy, listen) = start_proxy_with(origin.address, |app| {
            let pool = app.pools.get_mut("default").unwrap();
            pool.upstream.protocol = Auto;
            pool.tls = Some(UpstreamTlsSettings {
                spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
                ca,
                ..UpstreamTlsSettings::default()
            });
        })
        .await;
        assert_eq!(
            request_status(&mut connect(listen).await, method, "body").await,
            expected,
            "{method} {is_goaway}"
        );
        let before = origin.accepted();
        assert_eq!(request_status(&mut connect(listen).await, "POST", "body").await, 200);
        assert_eq!(origin.accepted(), before + 1, "the next request starts in HTTP/1.1");
    }
}

#[tokio::test]
async fn a_closed_connection_is_no_evidence_of_http1() {
    let (target, call) = (
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\ncontent-length: 2\r\n\r\nhi",
    );
    let change = |app: &mut App| app.pools.get_mut("default").unwrap().upstream.protocol = Auto;
    let (_proxy, listen) = start_proxy_with(target.local_addr().unwrap(), change).await;
    // A port forwarder while its server restarts, an HTTP/1 server, and the forwarder again.
    let http1 = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    for (connections, expected) in [
        (&[("PRI", ""), ("POST", "")][..], 502),
        (&[("PRI", ""), ("POST", http1)], 200),
        (&[("POST", "")], 502),
        (&[("PRI", ""), ("POST", "")], 502),
    ] {
        let mut client = connect(listen).await;
        send(&mut client, call).await;
        for (method, response) in connections {
            let (mut upstream, _) = target.accept().await.unwrap();
            assert!(read_head(&mut upstream).await.unwrap().starts_with(method), "{connections:?}");
            receive(&mut upstream, 2).await;
            send(&mut upstream, response).await;
        }
        assert_eq!(status(&read_response(&mut client).await.0), expected, "{connections:?}");
    }
}

#[tokio::test]
async fn a_connection_whose_window_is_used_up_is_retired() {
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            while let Some((kind, flags, stream, _)) = peer.next_frame().await {
                if kind == DATA && flags & END_STREAM != 0 {
                    peer.respond(stream).await;
                }
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let mut client = connect(listen).await;
    for _ in 0..6 {
        assert_eq!(request_status(&mut client, "POST", &"a".repeat(65_535 / 3)).await, 200);
    }
    assert_eq!(origin.accepted(), 2);
}

#[tokio::test]
async fn a_connection_that_does_not_reply_to_a_ping_gets_no_more_requests() {
    let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let change = |app: &mut App| app.timeouts.response_header = Some(Duration::from_millis(500));
    let (_proxy, listen) = start_proxy_with(target.local_addr().unwrap(), change).await;
    let requests = async {
        loop {
            assert_eq!(request_status(&mut connect(listen).await, "GET", "").await, 504);
        }
    };
    let frozen = async {
        let mut peer = RawServer::handshake(target.accept().await.unwrap().0, 100).await.unwrap();
        while peer.next_frame().await.unwrap().0 != PING {}
        target.accept().await.unwrap();
    };
    tokio::select! { () = requests => {}, ended = timeout(TIMEOUT * 3, frozen) => ended.unwrap() }
}

#[tokio::test]
async fn a_call_that_times_out_during_the_handshake_is_not_sent() {
    let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_proxy, listen) = start_proxy_with(target.local_addr().unwrap(), |app| {
        app.pools.get_mut("default").unwrap().upstream.protocol = Auto;
        app.timeouts.request = Duration::from_millis(300);
    })
    .await;
    let mut client = connect(listen).await;
    send(
        &mut client,
        "POST / HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\ncontent-length: 2\r\n\r\nhi",
    )
    .await;
    assert_eq!(status(&read_response(&mut client).await.0), 504);
    let mut peer = RawServer::handshake(target.accept().await.unwrap().0, 100).await.unwrap();
    assert_eq!(peer.next_request().await, None);
}

#[tokio::test]
async fn a_connection_carries_the_requests_of_one_client_at_a_time() {
    // Each response names its connection, and never ends.
    let (connections, resets) = (AtomicUsize::new(0), Arc::<AtomicUsize>::default());
    let count = Arc::clone(&resets);
    let origin = Origin::new(move |stream| {
        let head =
            header_block(&[(":status", "200"), ("conn", &connections.fetch_add(1, SeqCst).to_string())]);
        let resets = Arc::clone(&count);
        Box::pin(async move {
            let Some(mut peer) = RawServer::handshake(stream, 100).await else { return };
            while let Some((kind, _, stream, payload)) = peer.next_frame().await {
                resets.fetch_add(usize::from(kind == RST_STREAM), SeqCst);
                match kind {
                    HEADERS => peer.send(&frame(HEADERS, END_HEADERS, stream, &head)).await,
                    PING => peer.send(&frame(PING, ACK, 0, &payload)).await,
                    _ => {}
                }
            }
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(origin.address, |_| ()).await;
    let multiplexed = [Client::plain(listen).await, Client::plain(listen).await];
    let (mut random, mut cancelled, mut peak) = (Random(1), 0, 0);
    let mut open: Vec<(usize, String, Box<dyn std::any::Any>)> = Vec::new();
    for step in 2..50 {
        // Each HTTP/1 request is a client of its own.
        let client = random.pick(&[0, 1, step]);
        let (conn, handle): (_, Box<dyn std::any::Any>) = if let Some(client) = multiplexed.get(client) {
            let response = timeout(TIMEOUT, start_stream(client, "GET").await).await.unwrap().unwrap();
            (response.headers()["conn"].to_str().unwrap().to_owned(), Box::new(response))
        } else {
            let mut stream = connect(listen).await;
            stream.set_zero_linger().unwrap();
            send(&mut stream, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            let head = read_head(&mut stream).await.unwrap();
            (header_value(&head, "conn").unwrap().to_owned(), Box::new(stream))
        };
        assert!(open.iter().all(|other| (other.0 == client) == (other.1 == conn)), "step {step}");
        open.push((client, conn, handle));
        peak = peak.max(std::collections::BTreeSet::from_iter(open.iter().map(|one| one.0)).len());
        let before = open.len();
        open.retain(|_| random.below(4) > 0);
        cancelled += before - open.len();
        eventually("the streams are cancelled", || resets.load(SeqCst) == cancelled).await;
    }
    assert_eq!(origin.accepted(), peak, "idle connections pass to other clients");
}

#[tokio::test]
async fn max_idle_applies_to_http2() {
    let (origin, _) = cleartext_origin(Auto).await;
    let (_proxy, listen) =
        start_proxy_with(origin.address, |app| app.pools.get_mut("default").unwrap().upstream.max_idle = 0)
            .await;
    let mut client = connect(listen).await;
    for requests in 1..3 {
        assert_eq!((get(&mut client, "/").await.0, origin.accepted()), (200, requests));
    }
}

#[tokio::test]
async fn a_broken_response_ends_with_unavailable_for_grpc_and_otherwise_with_a_reset() {
    let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_proxy, listen) = start_proxy_with(target.local_addr().unwrap(), |_| ()).await;
    let client = Client::plain(listen).await;
    for (kind, expected) in [("application/grpc", Some(14.into())), ("text/plain", None)] {
        let response = start_stream(&client, "POST").await;
        let mut peer = RawServer::handshake(target.accept().await.unwrap().0, 100).await.unwrap();
        let (stream, _) = peer.next_request().await.unwrap();
        let head = header_block(&[(":status", "200"), ("content-type", kind)]);
        peer.send(&frame(HEADERS, END_HEADERS, stream, &head)).await;
        let body = timeout(TIMEOUT, response).await.unwrap().unwrap().into_body();
        drop(peer);
        let ended = crate::h2::read_body(body).await.ok();
        assert_eq!(ended.map(|(_, trailers)| trailers.unwrap()["grpc-status"].clone()), expected);
    }
}

#[tokio::test]
async fn a_grpc_health_check_over_tls_has_the_https_scheme() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (_root, ca) = authority.root_file();
    let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_proxy, _) = start_proxy_with(target.local_addr().unwrap(), |app| {
        let pool = app.pools.get_mut("default").unwrap();
        pool.tls = Some(UpstreamTlsSettings {
            spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
            ca,
            ..UpstreamTlsSettings::default()
        });
        pool.check.kind = CheckKind::Grpc;
        pool.check.timeout = TIMEOUT;
    })
    .await;
    let (stream, _) = timeout(TIMEOUT, target.accept()).await.unwrap().unwrap();
    let stream = authority.acceptor_with("web", &["h2"]).accept(stream).await.unwrap();
    let mut connection = h2::server::handshake(stream).await.unwrap();
    let (request, _) = connection.accept().await.unwrap().unwrap();
    assert_eq!(request.uri().scheme_str(), Some("https"));
}

#[tokio::test]
async fn a_body_of_any_framing_ends_after_a_retry_from_http1_to_http2() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (_root, ca) = authority.root_file();
    let target = |alpn: &'static str| {
        let acceptor = authority.acceptor_with("web", &[alpn]);
        Origin::new(move |stream| {
            let accept = acceptor.accept(stream);
            Box::pin(async move {
                let mut stream = accept.await.unwrap();
                if alpn != "h2" {
                    stream.read_u8().await.unwrap();
                    stream.write_all(b"HTTP/1.1 503 x\r\ncontent-length: 0\r\n\r\n").await.unwrap();
                    return drop(stream.read_to_end(&mut Vec::new()).await);
                }
                let (mut connection, mut requests) =
                    (h2::server::handshake(stream).await.unwrap(), JoinSet::new());
                while let Some(Ok((mut request, mut respond))) = connection.accept().await {
                    requests.spawn(async move {
                        while let Some(Ok(_)) = request.body_mut().data().await {}
                        respond.send_response(http::Response::new(()), true).unwrap();
                    });
                }
            })
        })
    };
    let (first, second) = (target("http/1.1").await, target("h2").await);
    for (length, body) in [(Some("0"), ""), (Some("1"), "a"), (None, ""), (None, "a")] {
        let (_proxy, listen) = start_proxy_with(first.address, |app| {
            (app.retry.attempts, app.retry.on) = (2, [RetryOn::GatewayError].into());
            let pool = app.pools.get_mut("default").unwrap();
            pool.targets.push(Target { backup: true, ..Target::new(second.address.to_string(), 1) });
            pool.upstream.protocol = Auto;
            pool.tls = Some(UpstreamTlsSettings {
                spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
                ca: ca.clone(),
                ..UpstreamTlsSettings::default()
            });
        })
        .await;
        let mut fields = vec![(":method", "PUT"), (":scheme", "http"), (":path", "/"), (":authority", "a")];
        fields.extend(length.map(|length| ("content-length", length)));
        let mut raw = RawH2Conn::connect(listen).await;
        raw.send(
            &[
                frame(HEADERS, END_HEADERS, 1, &header_block(&fields)),
                frame(DATA, END_STREAM, 1, body.as_bytes()),
            ]
            .concat(),
        )
        .await;
        assert_eq!(raw.outcome(false).await, Outcome::Status(200), "{length:?} {body:?}");
    }
}

#[tokio::test]
async fn a_rejected_request_affects_neither_the_next_nor_the_health_of_its_target() {
    use h2::Reason;
    let reasons = [Reason::PROTOCOL_ERROR, Reason::COMPRESSION_ERROR, Reason::ENHANCE_YOUR_CALM];
    for (reason, closes) in reasons.into_iter().flat_map(|reason| [(reason, false), (reason, true)]) {
        let origin = Origin::new(move |stream| {
            Box::pin(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                let mut is_broken = false;
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    is_broken |= request.uri().path() == "/bad";
                    match (is_broken, closes) {
                        (true, true) => connection.abrupt_shutdown(reason),
                        (true, false) => respond.send_reset(reason),
                        (false, _) => drop(respond.send_response(http::Response::new(()), true)),
                    }
                }
            })
        })
        .await;
        let (_proxy, listen) = start_proxy_with(origin.address, |app| {
            app.pools.get_mut("default").unwrap().breaker = Some(Default::default());
        })
        .await;
        for _ in 0..40 {
            assert_eq!(get(&mut connect(listen).await, "/bad").await.0, 502, "{reason} {closes}");
        }
        assert_eq!(get(&mut connect(listen).await, "/").await.0, 200, "{reason} {closes}");
    }
}
