//! Tests HTTP/3 with real clients, including what happens to their connections on a configuration change, hot restart
//! or shutdown.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Buf, Bytes};
use flotilla_proxy::{
    App, Proxy,
    model::{AccessSettings, Protocol, TlsSettings},
};
use flotilla_spec::Access;
use flotilla_test_tls::http3;
use h3::error::StreamError;
use http::{HeaderMap, Request, Response};
use quinn::{Connection, ConnectionError, Endpoint};
use sha2::{Digest as _, Sha256};
use tokio::{io::AsyncWriteExt, task::JoinSet, time::timeout};

use crate::{
    network::on_each_network,
    peers::{program, python_with},
    support::*,
    tls_support::*,
};

/// Enables TLS on the app's TCP port, and adds HTTP/3 on the UDP port with the same number.
pub(crate) fn with_http3(mut app: App, tls: TlsSettings) -> App {
    app.ports[0].tls = Some(modified(tls, |it| it.spec.alpn = vec!["h2".to_owned(), "http/1.1".to_owned()]));
    let http3 = app.ports[0].http3();
    app.ports.push(http3);
    app
}

pub(crate) async fn start_http3_proxy(origin: &Origin) -> (Proxy, SocketAddr, TestCa) {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
    (proxy, listen, ca)
}

/// Opens a QUIC connection without starting HTTP/3 on it.
pub(crate) async fn connect_quic(
    client: crate::tls_support::Client,
    address: SocketAddr,
    name: &str,
) -> Result<(Endpoint, Connection), ConnectionError> {
    connect_quic_with(client, address, name, quinn::TransportConfig::default()).await
}

pub(crate) async fn connect_quic_with(
    client: crate::tls_support::Client,
    address: SocketAddr,
    name: &str,
    transport: quinn::TransportConfig,
) -> Result<(Endpoint, Connection), ConnectionError> {
    let config = http3::config(client.config(), transport);
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    // Browsers also enlarge the receive buffer: the default drops packets of a fast download. The OS may grant less.
    let _limited = socket2::SockRef::from(&socket).set_recv_buffer_size(4 << 20);
    let endpoint = Endpoint::new(Default::default(), None, socket, Arc::new(quinn::TokioRuntime)).unwrap();
    let connecting = endpoint.connect_with(config, address, name).unwrap();
    let connection = timeout(TIMEOUT, connecting).await.expect("timed out waiting for the handshake")?;
    Ok((endpoint, connection))
}

/// An HTTP/3 client connection, driven until it is dropped.
pub(crate) struct Client {
    pub(crate) endpoint: Endpoint,
    pub(crate) quic: Connection,
    send: http3::SendRequest,
    _driver: JoinSet<()>,
}

pub(crate) type Stream = h3::client::RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>;

impl Client {
    pub(crate) async fn new(ca: &TestCa, address: SocketAddr) -> Client {
        Client::over(connect_quic(ca.client(), address, "web.test").await.unwrap()).await
    }

    pub(crate) async fn over((endpoint, quic): (Endpoint, Connection)) -> Client {
        let mut driver = JoinSet::new();
        let send = http3::handshake(quic.clone(), &mut driver).await.unwrap();
        Client { endpoint, quic, send, _driver: driver }
    }

    pub(crate) async fn begin(&self, request: Request<()>) -> Result<Stream, StreamError> {
        timeout(TIMEOUT, self.send.clone().send_request(request))
            .await
            .expect("timed out waiting for a stream")
    }

    pub(crate) async fn send_request(
        &self,
        request: Request<()>,
        body: &[u8],
    ) -> Result<(Response<()>, Vec<u8>, Option<HeaderMap>), StreamError> {
        let mut stream = self.begin(request).await?;
        if !body.is_empty() {
            stream.send_data(Bytes::copy_from_slice(body)).await?;
        }
        stream.finish().await?;
        collect_response(&mut stream).await
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, String) {
        let (response, body, _) = self.send_request(request("GET", path), &[]).await.unwrap();
        (response.status().as_u16(), String::from_utf8(body).unwrap())
    }

    /// Waits until the test client's QUIC connection is closed, and returns the reason.
    pub(crate) async fn closed(&self) -> ConnectionError {
        timeout(TIMEOUT, self.quic.closed()).await.expect("timed out waiting for the close")
    }
}

pub(crate) fn request(method: &str, path: &str) -> Request<()> {
    Request::builder().method(method).uri(format!("https://web.test{path}")).body(()).unwrap()
}

pub(crate) async fn collect_response(
    stream: &mut Stream,
) -> Result<(Response<()>, Vec<u8>, Option<HeaderMap>), StreamError> {
    let response =
        timeout(TIMEOUT, stream.recv_response()).await.expect("timed out waiting for a response")?;
    let mut body = Vec::new();
    while let Some(mut data) =
        timeout(TIMEOUT, stream.recv_data()).await.expect("timed out waiting for data")?
    {
        while data.has_remaining() {
            let n = data.chunk().len();
            body.extend_from_slice(data.chunk());
            data.advance(n);
        }
    }
    let trailers = stream.recv_trailers().await?;
    Ok((response, body, trailers))
}

/// An origin that responds with the head and body of the request that it received.
async fn echo_request_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length =
                    header_value(&head, "content-length").map_or(0, |length| length.parse().unwrap());
                let body = receive(&mut stream, length).await;
                let length = head.len() + body.len();
                let response =
                    format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nX-Up: 1\r\n\r\n{head}");
                stream.write_all(response.as_bytes()).await.unwrap();
                stream.write_all(&body).await.unwrap();
            }
        })
    })
    .await
}

#[tokio::test]
async fn a_client_behind_a_layer_4_balancer_has_neither_its_trust_nor_its_address() {
    use flotilla_spec::ProxyMode::{Accept, Off, Require};
    let (ca, origin) = (TestCa::new(), echo_request_origin().await);
    ca.issue("web", &["web.test"]);
    for (mode, trusted, allow, expected) in [
        (Off, "127.0.0.0/8", Some("192.0.2.0/24"), 200),
        (Accept, "127.0.0.0/8", None, 200),
        (Accept, "127.0.0.0/8", Some("192.0.2.0/24"), 421),
        (Require, "127.0.0.0/8", Some("127.0.0.0/8"), 421),
        (Accept, "10.0.0.0/8", Some("127.0.0.0/8"), 200),
    ] {
        let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[origin.address]));
        (app.ports[0].listen.proxy_protocol, app.ports[0].listen.trusted_proxies) =
            (mode, vec![trusted.parse().unwrap()]);
        app.access.spec.allow = allow.iter().map(|network| network.parse().unwrap()).collect();
        serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
        let (client, mut request) = (Client::new(&ca, listen).await, request("GET", "/"));
        request.headers_mut().insert("x-forwarded-for", "192.0.2.1".parse().unwrap());
        let mut stream = client.begin(request).await.unwrap();
        let _already_answered = stream.finish().await;
        let (response, body, _) = collect_response(&mut stream).await.unwrap();
        let is_trusted = String::from_utf8(body).unwrap().contains("192.0.2.1");
        assert_eq!(
            (response.status().as_u16(), is_trusted),
            (expected, mode == Off),
            "{mode:?} {trusted} {allow:?}"
        );
    }
}

#[tokio::test]
async fn an_http3_request_is_forwarded_like_any_other() {
    let origin = echo_request_origin().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let client = Client::new(&ca, listen).await;
    let cookies = Request::get("https://web.test/b?c=d").header("cookie", "a=1").header("cookie", "b=2");
    let (response, body, _) = client.send_request(cookies.body(()).unwrap(), &[]).await.unwrap();
    let body = String::from_utf8(body).unwrap();
    assert_eq!((response.status().as_u16(), &response.headers()["x-up"]), (200, &"1".parse().unwrap()));
    assert!(body.starts_with("GET /b?c=d HTTP/1.1\r\nHost: web.test\r\n"), "{body}");
    assert!(body.contains("Cookie: a=1; b=2\r\n") && body.contains("X-Forwarded-Proto: https\r\n"), "{body}");
    assert!(body.contains("X-Forwarded-For: 127.0.0.1\r\n"), "{body}");
    assert!(!body.to_lowercase().contains("transfer-encoding"), "{body}");
    let post = Request::post("https://web.test/").header("content-length", "5").body(()).unwrap();
    let (_, body, _) = client.send_request(post, b"hello").await.unwrap();
    assert!(body.ends_with(b"\r\n\r\nhello"), "{}", String::from_utf8_lossy(&body));
    let (response, body, _) = client.send_request(request("HEAD", "/"), &[]).await.unwrap();
    assert!(body.is_empty() && response.headers()["content-length"] != "0");
}

#[tokio::test]
async fn alt_svc_is_sent_only_while_http3_is_enabled() {
    let origin = Origin::http("here").await;
    let (proxy, listen, ca) = start_http3_proxy(&origin).await;
    let connector = ca.client().connector();
    let alt_svc = async |host: &str| {
        let mut stream = tls(&connector, listen, "web.test").await.unwrap();
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut response).await.unwrap();
        let response = String::from_utf8(response).unwrap();
        header_value(&response, "alt-svc").map(str::to_owned)
    };
    assert_eq!(alt_svc("web.test").await.as_deref(), Some("h3=\":443\"; ma=86400"));
    // Alt-Svc has the port that the client used, which may be that of a load balancer.
    assert_eq!(alt_svc("web.test:8443").await.as_deref(), Some("h3=\":8443\"; ma=86400"));
    let (mut without, _) = app(Protocol::Http, &[origin.address]);
    without.generation = 2;
    without.ports[0].listen.port = listen.port();
    without.ports[0].tls = Some(ca.tls(&["web"]));
    serve(&proxy, &without).await;
    assert_eq!(alt_svc("web.test").await, None);
}

/// A body of consecutive 32-bit counters, so that lost or reordered bytes are detected.
fn counter_body(bytes: usize) -> Vec<u8> {
    (0..u32::try_from(bytes / 4).unwrap()).flat_map(u32::to_le_bytes).collect()
}

/// An origin that echoes every request body in chunks.
async fn echo_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length: usize = header_value(&head, "content-length").unwrap().parse().unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
                let mut left = length;
                while left > 0 {
                    let piece = receive(&mut stream, left.min(30_000)).await;
                    left -= piece.len();
                    stream.write_all(format!("{:x}\r\n", piece.len()).as_bytes()).await.unwrap();
                    stream.write_all(&[&piece[..], b"\r\n"].concat()).await.unwrap();
                }
                stream.write_all(b"0\r\nX-Sum: 7\r\n\r\n").await.unwrap();
            }
        })
    })
    .await
}

async fn assert_echoed(client: &Client, bytes: usize) {
    let body = counter_body(bytes);
    let post = Request::post("https://web.test/").header("content-length", body.len()).body(()).unwrap();
    let (mut send, mut receive) = client.begin(post).await.unwrap().split();
    let (sent, got) = tokio::join!(
        async {
            for piece in body.chunks(100_000) {
                send.send_data(Bytes::copy_from_slice(piece)).await?;
            }
            send.finish().await
        },
        async {
            receive.recv_response().await?;
            let mut got = Vec::new();
            while let Some(mut data) =
                timeout(TIMEOUT * 3, receive.recv_data()).await.expect("timed out waiting for data")?
            {
                got.extend_from_slice(&data.copy_to_bytes(data.remaining()));
            }
            Ok::<_, StreamError>((got, receive.recv_trailers().await?))
        }
    );
    sent.unwrap();
    let (got, trailers) = got.unwrap();
    assert!(got == body, "{} of {} bytes", got.len(), body.len());
    assert_eq!(trailers.unwrap()["x-sum"], "7");
}

#[tokio::test]
async fn large_bodies_arrive_intact_in_both_directions_on_concurrent_requests() {
    let origin = echo_origin().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    on_each_network(async |network| {
        let link = network.udp(listen);
        let client = Client::new(&ca, link.address).await;
        futures_util::future::join_all(
            [3_000_000, 700_000, 12, 80_000].map(|bytes| assert_echoed(&client, bytes)),
        )
        .await;
    })
    .await;
}

#[tokio::test]
async fn request_headers_may_have_64_kib() {
    let origin = echo_request_origin().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let client = Client::new(&ca, listen).await;
    let cookie = format!("a={}", "x".repeat(3_000));
    let request =
        (0..20).fold(Request::get("https://web.test/"), |request, _| request.header("cookie", &cookie));
    let (response, body, _) = client.send_request(request.body(()).unwrap(), &[]).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(String::from_utf8(body).unwrap().matches(&cookie).count(), 20);
}

#[tokio::test]
async fn a_client_that_reads_the_response_only_after_its_upload_gets_an_early_413() {
    let origin = Origin::http("x").await;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.limits.max_body_size = 10;
    serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
    on_each_network(async |network| {
        let link = network.udp(listen);
        let client = Client::new(&ca, link.address).await;
        let body = vec![0; 3 << 20];
        let post = Request::post("https://web.test/").header("content-length", body.len()).body(()).unwrap();
        assert_eq!(client.send_request(post, &body).await.unwrap().0.status(), 413);
    })
    .await;
}

/// Relays datagrams between a client and the proxy, and drops about one in `one_in`.
async fn lossy_relay(proxy: SocketAddr, one_in: usize) -> (SocketAddr, Arc<AtomicUsize>, JoinSet<()>) {
    let front = Arc::new(tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let back = Arc::new(tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap());
    back.connect(proxy).await.unwrap();
    let (address, lost) = (front.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let client = Arc::new(std::sync::Mutex::new(None));
    let mut tasks = JoinSet::new();
    for (from, to, is_front) in [(Arc::clone(&front), Arc::clone(&back), true), (back, front, false)] {
        let (lost, client) = (Arc::clone(&lost), Arc::clone(&client));
        tasks.spawn(async move {
            let (mut datagram, mut count) = (vec![0; 65_536], 0_usize);
            loop {
                let (n, sender) = from.recv_from(&mut datagram).await.unwrap();
                count += 1;
                // Irregular spacing, so that the losses do not hit the same position in every flight of packets.
                if (count * 7919 / 13).is_multiple_of(one_in) {
                    lost.fetch_add(1, SeqCst);
                    continue;
                }
                if is_front {
                    *client.lock().unwrap() = Some(sender);
                    let _full = to.send(&datagram[..n]).await;
                } else {
                    let client = client.lock().unwrap().expect("the client sends first");
                    let _full = to.send_to(&datagram[..n], client).await;
                }
            }
        });
    }
    (address, lost, tasks)
}

#[tokio::test]
async fn bodies_arrive_intact_with_ten_percent_packet_loss() {
    let origin = echo_origin().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let (address, lost, _relay) = lossy_relay(listen, 10).await;
    let client = Client::new(&ca, address).await;
    tokio::join!(assert_echoed(&client, 400_000), assert_echoed(&client, 50_000));
    assert!(lost.load(SeqCst) > 10, "{} datagrams were lost", lost.load(SeqCst));
}

#[tokio::test]
async fn a_client_that_migrates_to_other_addresses_keeps_its_connection_and_its_download() {
    let origin = echo_origin().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let client = Client::new(&ca, listen).await;
    let body = counter_body(2_000_000);
    let post = Request::post("https://web.test/").header("content-length", body.len()).body(()).unwrap();
    let (mut send, mut receive) = client.begin(post).await.unwrap().split();
    receive.recv_response().await.unwrap();
    let (mut got, mut sent) = (Vec::new(), 0);
    // Datagrams from a new address may reach either of the two workers.
    for piece in body.chunks(body.len() / 16) {
        client.endpoint.rebind(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        send.send_data(Bytes::copy_from_slice(piece)).await.unwrap();
        sent += piece.len();
        while got.len() + 60_000 < sent {
            let mut data = timeout(TIMEOUT, receive.recv_data())
                .await
                .expect("timed out waiting for data")
                .unwrap()
                .unwrap();
            got.extend_from_slice(&data.copy_to_bytes(data.remaining()));
        }
        let other = client.send_request(
            Request::post("https://web.test/").header("content-length", "3").body(()).unwrap(),
            b"abc",
        );
        assert_eq!(other.await.unwrap().1, b"abc");
    }
    send.finish().await.unwrap();
    while let Some(mut data) =
        timeout(TIMEOUT, receive.recv_data()).await.expect("timed out waiting for data").unwrap()
    {
        got.extend_from_slice(&data.copy_to_bytes(data.remaining()));
    }
    assert!(got == body, "{} of {} bytes", got.len(), body.len());
}

#[tokio::test]
async fn a_client_at_another_ip_address_finishes_its_requests_and_reconnects_for_new_ones() {
    let origin = echo_request_origin().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let client = Client::new(&ca, listen).await;
    let post = Request::post("https://web.test/").header("content-length", 3).body(()).unwrap();
    let mut upload = client.begin(post).await.unwrap();
    eventually("the request has reached the target", || origin.accepted() == 1).await;
    // The request after this stream opens it too.
    let (mut skipped, mut response) = client.quic.open_bi().await.unwrap();
    assert_eq!(client.get("/").await.0, 200);
    client.endpoint.rebind(UdpSocket::bind("127.0.0.9:0").unwrap()).unwrap();
    // HEADERS with `GET https://web.test/`, from the static table of QPACK.
    skipped.write_all(b"\x01\x0f\0\0\xd1\xd7\xc1\x50\x08web.test").await.unwrap();
    skipped.finish().unwrap();
    let rejected = quinn::ReadError::Reset(0x10b_u32.into());
    assert_eq!(response.read(&mut [0]).await, Err(rejected));
    assert!(client.send_request(request("GET", "/"), &[]).await.is_err());
    upload.send_data(Bytes::from("abc")).await.unwrap();
    upload.finish().await.unwrap();
    assert!(collect_response(&mut upload).await.unwrap().1.ends_with(b"abc"));
    client.closed().await;
}

#[tokio::test]
async fn a_traffic_shift_and_a_new_certificate_close_no_connection() {
    let (one, two) = (Origin::http("one").await, Origin::http("two").await);
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    ca.issue("new", &["web.test", "new.test"]);
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[one.address]);
    let app = with_http3(app, ca.tls(&["web"]));
    serve(&proxy, &app).await;
    let client = Client::new(&ca, listen).await;
    assert_eq!(client.get("/").await, (200, "one".into()));
    assert!(connect_quic(ca.client(), listen, "new.test").await.is_err(), "new.test has no certificate yet");
    let mut next = App { generation: 2, ..app.clone() };
    next.pools.insert("default".into(), pool(&[two.address]));
    next.ports.truncate(1);
    let next = with_http3(next, ca.tls(&["new"]));
    serve(&proxy, &next).await;
    assert_eq!(client.get("/").await, (200, "two".into()));
    let fresh = connect_quic(ca.client(), listen, "new.test").await.unwrap();
    assert_eq!(Client::over(fresh).await.get("/").await, (200, "two".into()));
    assert_eq!(client.get("/").await, (200, "two".into()));
    assert!(client.quic.close_reason().is_none());
}

#[tokio::test]
async fn a_closing_port_completes_its_requests_and_is_released_afterwards() {
    let (release, held) = tokio::sync::watch::channel(false);
    let origin = Origin::new(move |mut stream| {
        let mut held = held.clone();
        Box::pin(async move {
            let Ok(head) = read_head(&mut stream).await else { return };
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\nsl")
                .await
                .unwrap();
            if head.contains("/slow") {
                held.wait_for(|is_released| *is_released).await.unwrap();
            }
            stream.write_all(b"ow").await.unwrap();
            hold(stream).await;
        })
    })
    .await;
    let (proxy, listen, ca) = start_http3_proxy(&origin).await;
    let (idle, busy) = (Client::new(&ca, listen).await, Client::new(&ca, listen).await);
    assert_eq!(idle.get("/").await, (200, "slow".into()));
    let mut slow = busy.begin(request("GET", "/slow")).await.unwrap();
    slow.finish().await.unwrap();
    assert_eq!(slow.recv_response().await.unwrap().status(), 200);
    proxy.drain("web", 1).unwrap();
    proxy.remove("web", 1, None).unwrap();
    // The idle client receives GOAWAY and sends no more requests. Its connection closes with H3_NO_ERROR.
    assert!(
        matches!(idle.closed().await, ConnectionError::ApplicationClosed(close) if close.error_code.into_inner() == 0x100)
    );
    assert!(UdpSocket::bind(listen).is_err(), "the port is still in use");
    release.send(true).unwrap();
    let mut data =
        timeout(TIMEOUT, slow.recv_data()).await.expect("timed out waiting for data").unwrap().unwrap();
    assert_eq!(data.copy_to_bytes(data.remaining()), "sl");
    let mut data =
        timeout(TIMEOUT, slow.recv_data()).await.expect("timed out waiting for data").unwrap().unwrap();
    assert_eq!(data.copy_to_bytes(data.remaining()), "ow");
    busy.closed().await;
    eventually("the port is free", || UdpSocket::bind(listen).is_ok()).await;
}

#[tokio::test]
async fn a_hot_restart_passes_the_sockets_and_the_old_process_keeps_its_connections() {
    let (one, two) = (echo_origin().await, Origin::http("two").await);
    let (old, listen, ca) = start_http3_proxy(&one).await;
    let client = Client::new(&ca, listen).await;
    assert_echoed(&client, 100).await;
    let body = counter_body(600_000);
    let post = Request::post("https://web.test/").header("content-length", body.len()).body(()).unwrap();
    let mut upload = client.begin(post).await.unwrap();
    upload.send_data(Bytes::copy_from_slice(&body[..50_000])).await.unwrap();
    let next = proxy();
    next.await_sockets();
    let (mut app, _) = app(Protocol::Http, &[two.address]);
    app.ports[0].listen.port = listen.port();
    next.prepare(with_http3(app, ca.tls(&["web"]))).await.unwrap();
    next.inherit(old.hand_off_sockets().unwrap()).unwrap();
    next.serve("web", 1).unwrap();
    next.close_unused_inherited_sockets();
    // While the old process drains, clients of both processes are served, whichever one receives their datagrams.
    let mut ended = JoinSet::new();
    ended.spawn(old.shutdown(Duration::from_secs(20)));
    // The old process may still accept a client just as its shutdown starts.
    let connect_to_next = async {
        loop {
            let new = Client::new(&ca, listen).await;
            let empty = Request::get("https://web.test/").header("content-length", 0).body(()).unwrap();
            if new.send_request(empty, &[]).await.is_ok_and(|(_, body, _)| body == b"two") {
                break new;
            }
        }
    };
    let new = timeout(TIMEOUT, connect_to_next).await.expect("the new process accepts clients");
    for piece in body[50_000..].chunks(50_000) {
        assert_eq!(new.get("/").await, (200, "two".into()));
        client.endpoint.rebind(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        upload.send_data(Bytes::copy_from_slice(piece)).await.unwrap();
    }
    upload.finish().await.unwrap();
    assert!(collect_response(&mut upload).await.unwrap().1 == body);
    client.closed().await;
    timeout(TIMEOUT, ended.join_next()).await.expect("the old process exits after its last client");
    assert_eq!(new.get("/").await, (200, "two".into()));
}

#[tokio::test]
async fn a_shutdown_closes_connections_without_an_error() {
    let origin = Origin::http("x").await;
    let (proxy, listen, ca) = start_http3_proxy(&origin).await;
    let client = Client::new(&ca, listen).await;
    assert_eq!(client.get("/").await.0, 200);
    let mut stopped = JoinSet::new();
    stopped.spawn(proxy.shutdown(Duration::from_secs(8)));
    let end = client.closed().await;
    assert!(
        matches!(&end, ConnectionError::ApplicationClosed(close) if close.error_code.into_inner() == 0x100),
        "{end}"
    );
    timeout(TIMEOUT, stopped.join_next()).await.expect("timed out waiting for the shutdown");
}

#[tokio::test]
async fn a_request_for_an_app_without_http3_does_not_fall_to_the_app_with_the_whole_host() {
    let (origin, ca) = (Origin::http("front").await, TestCa::new());
    ca.issue("a", &["a.test"]);
    let (proxy, listen) = (proxy(), free_addr());
    for (name, host) in [("front", "a.test"), ("api", "a.test/api")] {
        let (mut app, _) = app(Protocol::Http, &[origin.address]);
        app.app = name.into();
        (app.ports[0].listen.port, app.ports[0].listen.hosts) = (listen.port(), vec![host.to_owned()]);
        let mut app = with_http3(app, ca.tls(&["a"]));
        app.ports.retain(|port| name == "front" || port.protocol != Protocol::Http3);
        serve(&proxy, &app).await;
    }
    let client = Client::over(connect_quic(ca.client(), listen, "a.test").await.unwrap()).await;
    for (path, status) in [("/api/secret", 421), ("/api%2Fsecret", 400), ("/", 200)] {
        let request = Request::get(format!("https://a.test{path}")).body(()).unwrap();
        assert_eq!(client.send_request(request, &[]).await.unwrap().0.status().as_u16(), status, "{path}");
    }
}

#[tokio::test]
async fn apps_share_a_port_by_sni() {
    let (a, b) = (Origin::http("a").await, Origin::http("b").await);
    let ca = TestCa::new();
    let (proxy, listen) = (proxy(), free_addr());
    for (name, origin) in [("a", &a), ("b", &b)] {
        let host = format!("{name}.test");
        ca.issue(name, &[&host]);
        let (mut app, _) = app(Protocol::Http, &[origin.address]);
        app.app = name.into();
        (app.ports[0].listen.port, app.ports[0].listen.hosts) = (listen.port(), vec![host]);
        serve(&proxy, &with_http3(app, ca.tls(&[name]))).await;
    }
    for name in ["a", "b"] {
        let host = format!("{name}.test");
        let client = Client::over(connect_quic(ca.client(), listen, &host).await.unwrap()).await;
        let fetch = async |host: &str| {
            let request = Request::get(format!("https://{host}/")).body(()).unwrap();
            let (response, body, _) = client.send_request(request, &[]).await.unwrap();
            (response.status().as_u16(), String::from_utf8(body).unwrap())
        };
        assert_eq!(fetch(&host).await, (200, name.into()));
        assert_eq!(fetch("other.test").await.0, 421, "another host needs its own connection");
    }
    let refused = connect_quic(ca.client(), listen, "other.test").await.unwrap_err();
    assert!(refused.to_string().contains("no app has the name"), "{refused}");
}

#[tokio::test]
async fn an_app_with_mtls_requires_a_client_certificate() {
    let origin = Origin::http("in").await;
    let (ca, staff) = (TestCa::new(), TestCa::new());
    ca.issue("web", &["web.test"]);
    staff.issue("me", &["me.test"]);
    let (_directory, root) = staff.root_file();
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let tls = TlsSettings { client_ca: Some(root), ..ca.tls(&["web"]) };
    serve(&proxy, &with_http3(app, tls)).await;
    let trusted = connect_quic(ca.client().with_client_cert(&staff, "me"), listen, "web.test").await.unwrap();
    assert_eq!(Client::over(trusted).await.get("/").await, (200, "in".into()));
    // In TLS 1.3 a client is rejected only after it has completed its side of the handshake.
    if let Ok((_endpoint, anonymous)) = connect_quic(ca.client(), listen, "web.test").await {
        let end = timeout(TIMEOUT, anonymous.closed()).await.expect("timed out waiting for the close");
        assert!(end.to_string().contains("certificate"), "{end}");
    }
}

#[tokio::test]
async fn limits_and_access_rules_of_an_app_apply_to_http3() {
    let origin = Origin::http("x").await;
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.limits.max_body_size = 10;
    let app = with_http3(app, ca.tls(&["web"]));
    serve(&proxy, &app).await;
    let client = Client::new(&ca, listen).await;
    assert_eq!(client.get("/").await.0, 200);
    let post = Request::post("https://web.test/").header("content-length", "11").body(()).unwrap();
    assert_eq!(client.send_request(post, b"eleven byte").await.unwrap().0.status(), 413);
    let denied = App {
        generation: 2,
        access: AccessSettings {
            spec: Access { deny: vec!["127.0.0.0/8".parse().unwrap()], ..Access::default() },
            ..AccessSettings::default()
        },
        ..app
    };
    serve(&proxy, &denied).await;
    assert!(connect_quic(ca.client(), listen, "web.test").await.is_err(), "the client address is denied");
    // An existing connection is closed, on its next request at the latest.
    let _refused = client.send_request(request("GET", "/"), &[]).await;
    client.closed().await;
}

#[tokio::test]
async fn chromium_loads_a_page_and_gets_an_early_413() {
    let Some(chromium) = program("chromium") else { return };
    /// An HTML test page whose script shows the HTTP version it was loaded with, the response to a request with large
    /// cookies, and the status of a large upload.
    const PAGE: &str = "<body><script>(async () => {
        for (const name of 'abcd') document.cookie = name + '=' + 'x'.repeat(3000);
        let more = await (await fetch('/more')).text();
        let upload = await fetch('/upload', { method: 'POST', body: new Uint8Array(6e6) });
        let came = performance.getEntriesByType('navigation')[0].nextHopProtocol;
        document.body.textContent = `came by ${came}, ${more}, ${upload.status}`;
    })()</script></body>";
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let body = if head.starts_with("GET /more ") { "and more" } else { PAGE };
                let length = body.len();
                let response = format!(
                    "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {length}\r\n\r\n{body}"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        })
    })
    .await;
    let ca = TestCa::new();
    let certificate = ca.issue("web", &["web.test"]);
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.limits.max_body_size = 1 << 20;
    serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
    let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).unwrap();
    let key = STANDARD.encode(Sha256::digest(parsed.public_key().raw));
    let profile = tempfile::tempdir().unwrap();
    let site = format!("web.test:{}", listen.port());
    let mut browser = tokio::process::Command::new(chromium);
    browser.env("HOME", profile.path()).env_remove("XDG_CONFIG_HOME");
    browser.args([
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-first-run",
    ]);
    browser.args(["--disable-background-networking", "--virtual-time-budget=10000", "--dump-dom"]);
    browser.arg("--host-resolver-rules=MAP web.test 127.0.0.1");
    browser.arg(format!("--origin-to-force-quic-on={site}"));
    browser.arg(format!("--ignore-certificate-errors-spki-list={key}"));
    browser.arg(format!("--user-data-dir={}", profile.path().display())).arg(format!("https://{site}/"));
    let output = timeout(TIMEOUT * 6, browser.kill_on_drop(true).output())
        .await
        .expect("timed out waiting for Chromium")
        .unwrap();
    let page = String::from_utf8_lossy(&output.stdout);
    assert!(
        page.contains("came by h3, and more, 413"),
        "{page}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test]
async fn aioquic_completes_its_requests_despite_packet_loss() {
    let Some(python) = python_with("aioquic") else { return };
    let origin = echo_origin().await;
    let (_proxy, listen, ca) = start_http3_proxy(&origin).await;
    let (address, lost, _relay) = lossy_relay(listen, 20).await;
    let (_directory, root) = ca.root_file();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/h3_client.py");
    let mut client = tokio::process::Command::new(python);
    client.arg(script).arg(address.port().to_string()).arg(root).kill_on_drop(true);
    let output = timeout(TIMEOUT * 3, client.output()).await.expect("timed out waiting for aioquic").unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(text.trim(), "20 requests, 4000000 bytes");
    assert!(lost.load(SeqCst) > 20);
}

#[tokio::test]
async fn a_waiting_request_outlasts_the_idle_timeout_of_its_client() {
    const IDLE: Duration = Duration::from_secs(7);
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            tokio::time::sleep(IDLE + Duration::from_secs(1)).await;
            send(&mut stream, "HTTP/1.1 204 No Content\r\n\r\n").await;
        })
    })
    .await;
    let (ca, proxy, (app, listen)) = (TestCa::new(), proxy(), app(Protocol::Http, &[origin.address]));
    ca.issue("web", &["web.test"]);
    serve(&proxy, &with_http3(app, ca.tls(&["web"]))).await;
    let mut transport = quinn::TransportConfig::default();
    transport.max_idle_timeout(Some(IDLE.try_into().unwrap()));
    let client =
        Client::over(connect_quic_with(ca.client(), listen, "web.test", transport).await.unwrap()).await;
    let mut stream = client.begin(request("GET", "/")).await.unwrap();
    stream.finish().await.unwrap();
    assert_eq!(stream.recv_response().await.unwrap().status(), 204);
}
