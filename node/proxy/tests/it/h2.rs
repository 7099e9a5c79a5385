//! Tests HTTPS and HTTP/2 with real client libraries.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use flotilla_proxy::model::{Protocol, TlsSettings, UpstreamTlsSettings};
use flotilla_spec::{UpstreamProtocol, UpstreamTls};
use h2::{Reason, RecvStream, client::SendRequest};
use http::{HeaderMap, Request, Response};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::Notify,
    task::JoinSet,
    time::timeout,
};

use crate::{
    frames::{self, Outcome, RawH2Conn},
    network::{Network, on_each_network},
    support::*,
    tls_support::*,
};

fn https(authority: &TestCa) -> TlsSettings {
    modified(authority.tls(&["web"]), |it| it.spec.alpn = vec!["h2".to_owned(), "http/1.1".to_owned()])
}

/// An HTTP/2 client connection, driven until it is dropped.
pub(crate) struct Client {
    send: SendRequest<Bytes>,
    connection: JoinSet<Result<(), h2::Error>>,
}

impl Client {
    pub(crate) async fn over<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(io: S) -> Client {
        Client::with(&h2::client::Builder::new(), io).await
    }

    pub(crate) async fn with<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        builder: &h2::client::Builder,
        io: S,
    ) -> Client {
        let (send, connection) = builder.handshake(io).await.unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        Client { send, connection: tasks }
    }

    pub(crate) async fn plain(address: SocketAddr) -> Client {
        Client::over(connect(address).await).await
    }

    /// Sends the head of a request. Unless `is_end` is set, the body is sent on the returned stream.
    pub(crate) async fn start_request(
        &self,
        request: Request<()>,
        is_end: bool,
    ) -> (h2::client::ResponseFuture, h2::SendStream<Bytes>) {
        let mut send = timeout(TIMEOUT, self.send.clone().ready())
            .await
            .expect("timed out waiting for send capacity")
            .unwrap();
        send.send_request(request, is_end).unwrap()
    }

    pub(crate) async fn get(&self, path: &str) -> Result<(u16, String), h2::Error> {
        let (response, _) = self.start_request(request("GET", path), true).await;
        let (response, body, _) = collect_response(response).await?;
        Ok((response.status().as_u16(), body))
    }

    /// Drops the HTTP/2 test client's request sender so that the connection closes, and returns whether it closed
    /// without an error.
    async fn close(mut self) -> Result<(), h2::Error> {
        drop(self.send);
        timeout(TIMEOUT, self.connection.join_next())
            .await
            .expect("timed out waiting for the close")
            .unwrap()
            .unwrap()
    }
}

fn request(method: &str, path: &str) -> Request<()> {
    Request::builder().method(method).uri(format!("http://web.test{path}")).body(()).unwrap()
}

async fn collect_response(
    response: h2::client::ResponseFuture,
) -> Result<(Response<()>, String, Option<HeaderMap>), h2::Error> {
    let response = timeout(TIMEOUT, response).await.expect("timed out waiting for a response")?;
    let (parts, body) = response.into_parts();
    let (body, trailers) = read_body(body).await?;
    Ok((Response::from_parts(parts, ()), String::from_utf8(body).unwrap(), trailers))
}

pub(crate) async fn read_body(mut body: RecvStream) -> Result<(Vec<u8>, Option<HeaderMap>), h2::Error> {
    let mut bytes = Vec::new();
    while let Some(data) = timeout(TIMEOUT, body.data()).await.expect("timed out waiting for data") {
        let data = data?;
        body.flow_control().release_capacity(data.len()).unwrap();
        bytes.extend_from_slice(&data);
    }
    Ok((bytes, body.trailers().await?))
}

async fn write_body(send: &mut h2::SendStream<Bytes>, mut bytes: Bytes) {
    while !bytes.is_empty() {
        send.reserve_capacity(bytes.len());
        let capacity = std::future::poll_fn(|cx| send.poll_capacity(cx));
        let Some(Ok(capacity)) =
            timeout(TIMEOUT, capacity).await.expect("timed out waiting for send capacity")
        else {
            panic!("the stream was reset: {:?}", std::future::poll_fn(|cx| send.poll_reset(cx)).await);
        };
        send.send_data(bytes.split_to(capacity.min(bytes.len())), false).unwrap();
    }
    send.send_data(Bytes::new(), true).unwrap();
}

/// An origin that responds with the request head that it received.
async fn echo_head_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let response =
                    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nX-Up: 1\r\n\r\n{head}", head.len());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        })
    })
    .await
}

#[tokio::test]
async fn https_negotiates_the_http_version_and_forwards_the_scheme() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let origin = echo_head_origin().await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.ports[0].tls = Some(https(&authority));
    serve(&proxy, &app).await;
    for offered in [&[][..], &["http/1.1"]] {
        let mut stream =
            tls(&authority.client().alpn(offered).connector(), listen, "web.test").await.unwrap();
        for _ in 0..2 {
            stream.write_all(b"GET /a HTTP/1.1\r\nHost: web.test\r\n\r\n").await.unwrap();
            let mut got = Vec::new();
            while !String::from_utf8_lossy(&got).ends_with("X-Forwarded-Port: 1\r\n\r\n")
                && !String::from_utf8_lossy(&got).contains("X-Forwarded-Proto: https")
            {
                got.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
            }
            // The rest of the echoed head.
            let mut rest = vec![0; 256];
            let _n = timeout(TIMEOUT, stream.read(&mut rest)).await.unwrap().unwrap();
        }
    }
    let stream =
        tls(&authority.client().alpn(&["h2", "http/1.1"]).connector(), listen, "web.test").await.unwrap();
    assert_eq!(alpn(&stream), "h2");
    let client = Client::over(stream).await;
    let (status, body) = client.get("/b?c=d").await.unwrap();
    assert_eq!(status, 200);
    assert!(body.starts_with("GET /b?c=d HTTP/1.1\r\nHost: web.test\r\n"), "{body}");
    assert!(body.contains("X-Forwarded-Proto: https\r\n"), "{body}");
    assert!(!body.to_lowercase().contains("chunked"), "{body}");
}

#[tokio::test]
async fn a_cleartext_port_accepts_http1_and_http2() {
    let origin = echo_head_origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let client = Client::plain(listen).await;
    let (response, _) = client
        .start_request(
            Request::get("http://web.test/x")
                .header("cookie", "a=1")
                .header("cookie", "b=2")
                .header("te", "trailers")
                .header("x-forwarded-for", "10.0.0.1")
                .body(())
                .unwrap(),
            true,
        )
        .await;
    let (response, body, _) = collect_response(response).await.unwrap();
    assert_eq!(response.headers()["x-up"], "1");
    assert!(response.headers().get("connection").is_none());
    assert!(body.contains("Cookie: a=1; b=2\r\n"), "{body}");
    assert!(body.contains("X-Forwarded-For: 127.0.0.1\r\n") && !body.contains("10.0.0.1"), "{body}");
    assert!(body.contains("TE: trailers\r\n"), "{body}");
    let mut http1 = connect(listen).await;
    assert_eq!(get(&mut http1, "/").await.0, 200);
}

#[tokio::test]
async fn large_bodies_arrive_intact_in_both_directions_on_concurrent_streams() {
    on_each_network(check_large_bodies).await;
}

async fn check_large_bodies(network: Network) {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    // Echoes the chunked request body.
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                assert!(header_value(&head, "transfer-encoding").is_some(), "{head}");
                stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
                loop {
                    let mut line = Vec::new();
                    while !line.ends_with(b"\r\n") {
                        line.push(stream.read_u8().await.unwrap());
                    }
                    let size = std::str::from_utf8(&line).unwrap().trim();
                    let size = usize::from_str_radix(size, 16).unwrap();
                    let mut data = vec![0; size + 2];
                    stream.read_exact(&mut data).await.unwrap();
                    line.extend_from_slice(&data);
                    stream.write_all(&line).await.unwrap();
                    if size == 0 {
                        break;
                    }
                }
            }
        })
    })
    .await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.ports[0].tls = Some(https(&authority));
    serve(&proxy, &app).await;
    let link = network.tcp(listen);
    let stream = tls(&authority.client().alpn(&["h2"]).connector(), link.address, "web.test").await.unwrap();
    let client =
        Client::with(h2::client::Builder::new().initial_connection_window_size(1 << 20), stream).await;
    let mut tasks = JoinSet::new();
    for number in 0..8u32 {
        let (response, mut send) = client.start_request(request("POST", "/"), false).await;
        tasks.spawn(async move {
            let sent: Vec<u8> = (0..200_000u32).flat_map(|n| (n ^ number << 24).to_le_bytes()).collect();
            let (echoed, ()) = tokio::join!(
                async { read_body(timeout(TIMEOUT, response).await.expect("a response")?.into_body()).await },
                write_body(&mut send, sent.clone().into()),
            );
            assert!(echoed.unwrap().0 == sent, "stream {number}");
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
}

#[tokio::test]
async fn trailers_are_forwarded_and_a_truncated_response_resets_its_stream() {
    let raw_response =
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nGrpc-Status: 7\r\n\r\n";
    let origin = Origin::respond_once(raw_response, AfterResponse::Hold).await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let client = Client::plain(listen).await;
    let (response, _) = client.start_request(request("GET", "/"), true).await;
    let (_, body, trailers) = collect_response(response).await.unwrap();
    assert_eq!((body.as_str(), &trailers.unwrap()["grpc-status"]), ("hi", &"7".parse().unwrap()));
    // A truncated response must not look complete.
    for after in [AfterResponse::Close, AfterResponse::Reset] {
        let origin = Origin::respond_once("HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhi", after).await;
        let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
        let client = Client::plain(listen).await;
        let (response, _) = client.start_request(request("GET", "/"), true).await;
        let error = collect_response(response).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::INTERNAL_ERROR), "{error}");
        // The reset of one stream does not affect the connection.
        client.send.clone().ready().await.unwrap();
    }
}

/// An HTTP/2 origin that aborts its first response midway once it is notified: with RST_STREAM if `reset` is set,
/// otherwise by closing the connection.
async fn aborting_origin(reset: Option<Reason>) -> (Origin, Arc<Notify>) {
    let trigger = Arc::new(Notify::new());
    let abort = Arc::clone(&trigger);
    let origin = Origin::new(move |stream| {
        let abort = Arc::clone(&abort);
        Box::pin(async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let Some(Ok((_, mut respond))) = connection.accept().await else { return };
            let mut send = respond.send_response(Response::new(()), false).unwrap();
            send.send_data(Bytes::from_static(b"hi"), false).unwrap();
            tokio::select! {
                () = abort.notified() => {}
                _ = connection.accept() => panic!("unexpected second request"),
            }
            if let Some(reason) = reset {
                send.send_reset(reason);
                let _ended = connection.accept().await;
            }
        })
    })
    .await;
    (origin, trigger)
}

#[tokio::test]
async fn a_response_that_an_http2_origin_aborts_is_aborted_for_the_client() {
    for reset in [Some(Reason::CANCEL), Some(Reason::INTERNAL_ERROR), Some(Reason::NO_ERROR), None] {
        for is_http1 in [false, true] {
            let (origin, abort) = aborting_origin(reset).await;
            let proxy = proxy();
            let (mut app, listen) = app(Protocol::Http, &[origin.address]);
            app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
            serve(&proxy, &app).await;
            if is_http1 {
                let mut client = connect(listen).await;
                send_text(&mut client, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
                assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
                assert_eq!(receive(&mut client, 7).await, b"2\r\nhi\r\n");
                abort.notify_one();
                assert_reset(&mut client).await;
                continue;
            }
            let client = Client::plain(listen).await;
            let (response, _) = client.start_request(request("GET", "/"), true).await;
            let mut body = timeout(TIMEOUT, response)
                .await
                .expect("timed out waiting for the response head")
                .unwrap()
                .into_body();
            let first_chunk =
                timeout(TIMEOUT, body.data()).await.expect("timed out waiting for data").unwrap().unwrap();
            assert_eq!(first_chunk, "hi");
            abort.notify_one();
            let ended = timeout(TIMEOUT, body.data()).await.expect("timed out waiting for the reset");
            let error = ended
                .unwrap_or_else(|| panic!("{reset:?} was forwarded as a clean end of stream"))
                .unwrap_err();
            assert_eq!(error.reason(), Some(Reason::INTERNAL_ERROR), "{reset:?}: {error}");
            // The reset of one stream does not affect the connection.
            client.send.clone().ready().await.unwrap();
        }
    }
}

/// Checks that an HTTP/2 origin may respond before the request is complete. A server that has sent a complete response
/// and does not need the rest of the request sends RST_STREAM with NO_ERROR (RFC 9113 §8.1).
#[tokio::test]
async fn an_http2_origin_may_respond_before_the_request_is_complete() {
    let body = vec![b'x'; 300_000];
    let response_body = Bytes::from(body.clone());
    let origin = Origin::new(move |stream| {
        let response_body = response_body.clone();
        Box::pin(async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            // The request is dropped with its body unread.
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let mut send = respond.send_response(Response::new(()), false).unwrap();
                send.send_data(response_body.clone(), true).unwrap();
            }
        })
    })
    .await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
    serve(&proxy, &app).await;
    let client = Client::plain(listen).await;
    for _ in 0..20 {
        let (response, mut send) = client.start_request(request("POST", "/"), false).await;
        send.send_data(Bytes::from_static(b"begun"), false).unwrap();
        let response = timeout(TIMEOUT, response).await.expect("timed out waiting for a response").unwrap();
        assert_eq!(response.status(), 200);
        assert!(read_body(response.into_body()).await.unwrap().0 == body);
    }
}

#[tokio::test]
async fn each_stream_selects_its_generation_and_the_connection_stays_open() {
    let (one, two) = (Origin::http("one").await, Origin::http("two").await);
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[one.address]);
    serve(&proxy, &app).await;
    let client = Client::plain(listen).await;
    assert_eq!(client.get("/").await.unwrap().1, "one");
    app.generation = 2;
    app.pools.insert("default".to_owned(), pool(&[two.address]));
    serve(&proxy, &app).await;
    assert_eq!(client.get("/").await.unwrap().1, "two");
}

#[tokio::test]
async fn a_shutdown_sends_goaway_and_completes_in_flight_requests() {
    let (release, released) = tokio::sync::watch::channel(false);
    let origin = Origin::new(move |mut stream| {
        let mut released = released.clone();
        Box::pin(async move {
            let _head = read_head(&mut stream).await;
            released.wait_for(|is_released| *is_released).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone").await.unwrap();
        })
    })
    .await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let client = Client::plain(listen).await;
    let (response, _) = client.start_request(request("GET", "/"), true).await;
    eventually("the request reaches the origin", || origin.accepted() == 1).await;
    let respond = async {
        eventually("the shutdown has begun", || !proxy.is_listening(listen.port())).await;
        release.send_replace(true);
    };
    let (result, (), ()) = tokio::join!(collect_response(response), proxy.clone().shutdown(TIMEOUT), respond);
    assert_eq!(result.unwrap().1, "done");
    client.close().await.unwrap();
}

#[tokio::test]
async fn a_rapid_reset_flood_closes_the_connection() {
    let origin = Origin::new(|stream| Box::pin(hold(stream))).await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let client = Client::plain(listen).await;
    for _ in 0..300 {
        let Ok(mut send) =
            timeout(TIMEOUT, client.send.clone().ready()).await.expect("timed out waiting for send capacity")
        else {
            break;
        };
        let Ok((_response, mut stream)) = send.send_request(request("GET", "/"), true) else { break };
        stream.send_reset(Reason::CANCEL);
        tokio::task::yield_now().await;
    }
    let mut client = client;
    // The client's side is still open, so it was the proxy that closed the connection.
    let ended = timeout(TIMEOUT, client.connection.join_next())
        .await
        .expect("timed out waiting for the close")
        .unwrap()
        .unwrap();
    assert!(ended.as_ref().err().is_none_or(h2::Error::is_io), "{ended:?}");
    eventually("the connection is closed", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn proxy_errors_are_sent_as_responses_in_http2() {
    let (proxy, listen) = serve_targets(Protocol::Http, &[]).await;
    let client = Client::plain(listen).await;
    assert_eq!(client.get("/").await.unwrap(), (503, "no target available\n".to_owned()));
    assert_eq!(client.get("/").await.unwrap().0, 503);
    // The proxy does not need the rest of this request, but its response still arrives.
    let (response, mut body) = client.start_request(request("POST", "/"), false).await;
    body.send_data(Bytes::from_static(b"some"), false).unwrap();
    assert_eq!(
        timeout(TIMEOUT, response).await.expect("timed out waiting for a response").unwrap().status(),
        503
    );
    drop((client, body));
    eventually("the connection is closed", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn a_malformed_request_fails_only_its_own_stream() {
    let origin = echo_head_origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let client = Client::plain(listen).await;
    for (what, request) in [
        ("two hosts", Request::get("http://web.test/").header("host", "other.test")),
        ("two Host headers", Request::get("/").header("host", "a").header("host", "b")),
        ("no host", Request::get("/")),
    ] {
        let (response, _) = client.start_request(request.body(()).unwrap(), true).await;
        let result = collect_response(response).await;
        let refused = match &result {
            Ok((response, ..)) => response.status().as_u16() == 400,
            Err(error) => error.reason() == Some(Reason::PROTOCOL_ERROR),
        };
        assert!(refused, "{what}: {result:?}");
    }
    let (response, _) = client.start_request(request("CONNECT", "/"), true).await;
    assert!(collect_response(response).await.map_or(true, |(response, ..)| response.status() == 501));
    assert_eq!(client.get("/").await.unwrap().0, 200);
}

/// An HTTP/2-only origin that returns the request URI in `x-about`, streams the request body back, and ends with trailers.
async fn h2_echo_origin() -> Origin {
    Origin::new(|stream| {
        Box::pin(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            let mut streams = JoinSet::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                streams.spawn(async move {
                    let uri = request.uri().to_string();
                    let te = request.headers().get("te").cloned();
                    let mut body = request.into_body();
                    let response = Response::builder().header("x-about", uri).body(()).unwrap();
                    let mut send = respond.send_response(response, false).unwrap();
                    while let Some(Ok(data)) = body.data().await {
                        body.flow_control().release_capacity(data.len()).unwrap();
                        send.reserve_capacity(data.len());
                        send.send_data(data, false).unwrap();
                    }
                    let mut trailers = HeaderMap::new();
                    trailers.insert("grpc-status", "0".parse().unwrap());
                    trailers.extend(te.map(|te| ("x-te".parse::<http::HeaderName>().unwrap(), te)));
                    let _ignored = send.send_trailers(trailers);
                });
            }
        })
    })
    .await
}

#[tokio::test]
async fn a_bidirectional_stream_is_proxied_in_full_duplex_over_http2() {
    let origin = h2_echo_origin().await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
    serve(&proxy, &app).await;
    let client = Client::plain(listen).await;
    let call = Request::post("http://web.test/pkg.Service/Method").header("te", "trailers");
    let (response, mut send) = client.start_request(call.body(()).unwrap(), false).await;
    // The response head arrives before the first byte of the request body is sent.
    let response = timeout(TIMEOUT, response).await.expect("timed out waiting for a response").unwrap();
    assert_eq!(response.headers()["x-about"], "http://web.test/pkg.Service/Method");
    let mut body = response.into_body();
    for word in ["one", "two", "three"] {
        send.send_data(Bytes::from_static(word.as_bytes()), false).unwrap();
        let back =
            timeout(TIMEOUT, body.data()).await.expect("timed out waiting for the echo").unwrap().unwrap();
        body.flow_control().release_capacity(back.len()).unwrap();
        assert_eq!(back, word);
    }
    send.send_data(Bytes::new(), true).unwrap();
    let (rest, trailers) = read_body(body).await.unwrap();
    let trailers = trailers.unwrap();
    assert_eq!(
        (rest.len(), &trailers["grpc-status"], &trailers["x-te"]),
        (0, &"0".parse().unwrap(), &"trailers".parse().unwrap())
    );
    // Large concurrent requests and an HTTP/1.1 request share one upstream connection per worker.
    let mut tasks = JoinSet::new();
    for number in 0..8u8 {
        let (response, mut send) = client.start_request(request("POST", "/"), false).await;
        tasks.spawn(async move {
            let sent = vec![number; 500_000];
            let (reply, ()) = tokio::join!(
                async { read_body(timeout(TIMEOUT, response).await.expect("a response")?.into_body()).await },
                write_body(&mut send, sent.clone().into()),
            );
            assert!(reply.unwrap().0 == sent, "stream {number}");
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    let mut http1 = connect(listen).await;
    send_text(&mut http1, "POST /x HTTP/1.1\r\nHost: old\r\nContent-Length: 5\r\n\r\nhello").await;
    let reply = read_head(&mut http1).await.unwrap();
    assert_eq!((status(&reply), header_value(&reply, "x-about")), (200, Some("http://old/x")));
    assert_eq!(receive(&mut http1, 10).await, b"5\r\nhello\r\n");
    assert!(origin.accepted() <= 4, "{}", origin.accepted());
}

async fn send_text(stream: &mut tokio::net::TcpStream, text: &str) {
    send(stream, text).await;
}

#[tokio::test]
async fn upstream_tls_verifies_the_ca_and_name_and_presents_a_client_certificate() {
    let (authority, untrusted) = (TestCa::new(), TestCa::new());
    authority.issue("web", &["web.test"]);
    authority.issue("me", &["proxy.test"]);
    let (_root, ca) = authority.root_file();
    let (_other_root, other_ca) = untrusted.root_file();
    let origin = echo_head_origin().await;
    // The endpoint is a second proxy that requires client certificates.
    let backend = proxy();
    let (mut inner, address) = app(Protocol::Http, &[origin.address]);
    inner.ports[0].tls = Some(TlsSettings { client_ca: Some(ca.clone()), ..https(&authority) });
    serve(&backend, &inner).await;
    let good = UpstreamTlsSettings {
        spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
        ca: ca.clone(),
        identity: Some(authority.named("me")),
    };
    for (what, protocol, tls, want) in [
        ("negotiated by ALPN", UpstreamProtocol::Auto, good.clone(), 200),
        ("HTTP/1.1", UpstreamProtocol::Http1, good.clone(), 200),
        ("HTTP/2", UpstreamProtocol::Http2, good.clone(), 200),
        (
            "wrong name",
            UpstreamProtocol::Auto,
            modified(good.clone(), |it| it.spec.server_name = Some("b.test".to_owned())),
            502,
        ),
        ("wrong CA", UpstreamProtocol::Auto, UpstreamTlsSettings { ca: other_ca, ..good.clone() }, 502),
        (
            "no client certificate",
            UpstreamProtocol::Http1,
            UpstreamTlsSettings { identity: None, ..good.clone() },
            502,
        ),
    ] {
        let front = proxy();
        let (mut outer, listen) = app(Protocol::Http, &[address]);
        let pool = outer.pools.get_mut("default").unwrap();
        (pool.upstream.protocol, pool.tls) = (protocol, Some(tls));
        serve(&front, &outer).await;
        let mut stream = connect(listen).await;
        for _ in 0..3 {
            let (status, body) = get(&mut stream, "/deep").await;
            assert_eq!(status, want, "{what}: {body}");
            if want == 200 {
                assert!(body.starts_with("GET /deep HTTP/1.1\r\n"), "{what}: {body}");
            }
        }
    }
}

#[tokio::test]
async fn the_upstream_ca_file_is_reloaded_when_it_changes() {
    let (authority, untrusted) = (TestCa::new(), TestCa::new());
    authority.issue("web", &["web.test"]);
    let ((_root, right), (_other, wrong)) = (authority.root_file(), untrusted.root_file());
    let origin = echo_head_origin().await;
    let backend = proxy();
    let (mut inner, address) = app(Protocol::Http, &[origin.address]);
    inner.ports[0].tls = Some(https(&authority));
    serve(&backend, &inner).await;
    let directory = tempfile::TempDir::new().unwrap();
    let ca = directory.path().join("ca.pem");
    std::fs::copy(&wrong, &ca).unwrap();
    let front = proxy();
    let (mut outer, listen) = app(Protocol::Http, &[address]);
    let pool = outer.pools.get_mut("default").unwrap();
    pool.tls = Some(UpstreamTlsSettings {
        spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
        ca: ca.clone(),
        ..UpstreamTlsSettings::default()
    });
    serve(&front, &outer).await;
    let mut stream = connect(listen).await;
    assert_eq!(get(&mut stream, "/").await.0, 502, "the endpoint's certificate is not trusted yet");
    let mut wait_for_status = async |status: u16| {
        let deadline = tokio::time::Instant::now() + 3 * TIMEOUT;
        while get(&mut stream, "/").await.0 != status {
            assert!(tokio::time::Instant::now() < deadline, "timed out waiting for status {status}");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    std::fs::copy(&right, &ca).unwrap();
    wait_for_status(200).await;
    // An invalid CA file is ignored.
    std::fs::write(&ca, "rubbish").unwrap();
    tokio::time::sleep(std::time::Duration::from_millis(2_500)).await;
    wait_for_status(200).await;
}

/// Checks that `<`, `>` and `"` are accepted in a query string. Browsers percent-encode them, but older clients do not.
#[tokio::test]
async fn a_query_with_quotes_and_brackets_is_accepted_in_http1_and_http2() {
    let origin = echo_head_origin().await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let target = "/find?q=<b>&\"a\"";
    let line = format!("GET {target} HTTP/1.1\r\n");
    let (status, forwarded) = get(&mut connect(listen).await, target).await;
    assert!(status == 200 && forwarded.starts_with(&line), "{forwarded}");
    let mut raw = RawH2Conn::connect(listen).await;
    let flags = frames::END_STREAM | frames::END_HEADERS;
    // Stream 3 adds the path to the HPACK dynamic table, and stream 5 refers to it by index.
    let length = u8::try_from(target.len()).unwrap();
    let indexed = [&[0x82, 0x86, 0x44, length][..], target.as_bytes(), b"\x01\x01a"].concat();
    for (stream, block) in
        [(1, frames::get_header_block(target, &[])), (3, indexed), (5, b"\x82\x86\xbe\x01\x01a".to_vec())]
    {
        raw.send(&frames::frame(frames::HEADERS, flags, stream, &block)).await;
        assert_eq!(raw.outcome(false).await, Outcome::Status(200));
        let forwarded = loop {
            let (kind, _, _, payload) = raw.read_frame().await.expect("a body");
            if kind == frames::DATA {
                break String::from_utf8(payload).unwrap();
            }
        };
        assert!(forwarded.starts_with(&line) && !forwarded.contains("target-"), "{forwarded}");
    }
}

#[tokio::test]
async fn the_connections_of_a_drained_app_close_after_their_next_response() {
    let origin = Origin::http("ok").await;
    let (proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    for (app, expected) in [("web", Some("close")), ("other", None), ("web", Some("close"))] {
        proxy.drain_connections_of(&[app].into());
        let mut client = connect(listen).await;
        send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(header_value(&read_response(&mut client).await.0, "connection"), expected);
    }
    // A client that has no other node must still be served.
    let mut client = Client::plain(listen).await;
    assert_eq!(client.get("/").await.unwrap().0, 200);
    timeout(TIMEOUT, client.connection.join_next()).await.expect("no GOAWAY").unwrap().unwrap().unwrap();
}
