//! Tests CONNECT requests, which are rejected unless a route enables them.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD as STANDARD};
use flotilla_proxy::{
    App, Proxy,
    model::{Protocol::Http, RouteSettings},
};
use flotilla_spec::{Basic, UpstreamProtocol};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use crate::support::*;

const CONNECT: &str = "CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\n\r\n";
const HIDDEN: &str = "GET /hidden HTTP/1.1\r\nHost: a\r\n\r\n";

pub(crate) fn connect_route() -> RouteSettings {
    modified(RouteSettings::hosts("tunnel", ["a"], "default"), |it| it.spec.connect = true)
}

async fn start_tunnel_proxy(origin: &Origin, change: impl FnOnce(&mut App)) -> (Proxy, SocketAddr) {
    let proxy = proxy();
    let (mut config, listen) = app(Http, &[origin.address]);
    config.routes = vec![connect_route()];
    change(&mut config);
    serve(&proxy, &config).await;
    (proxy, listen)
}

/// Sends `request` on a new connection and returns everything received until EOF.
async fn exchange(listen: SocketAddr, request: &str) -> String {
    let mut client = connect(listen).await;
    send(&mut client, request).await;
    String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap()
}

/// An origin that accepts every CONNECT and then echoes the tunnel's bytes.
async fn tunnel_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            let Ok(_request) = read_head(&mut stream).await else { return };
            send(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await;
            let (mut read, mut write) = stream.split();
            if tokio::io::copy(&mut read, &mut write).await.is_ok() {
                let _ignored = write.shutdown().await;
            }
        })
    })
    .await
}

/// Returns an origin that rejects CONNECT but serves other requests, and the request lines that it has received.
async fn rejecting_origin() -> (Origin, Arc<Mutex<Vec<String>>>) {
    let received = Arc::new(Mutex::new(Vec::new()));
    let lines = Arc::clone(&received);
    let origin = Origin::new(move |mut stream| {
        let lines = Arc::clone(&lines);
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let line = head.lines().next().unwrap().to_owned();
                let response = match line.starts_with("CONNECT") {
                    true => "HTTP/1.1 403 Forbidden\r\ncontent-length: 3\r\n\r\nno\n",
                    false => "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nyes",
                };
                lines.lock().unwrap().push(line);
                send(&mut stream, response).await;
            }
        })
    })
    .await;
    (origin, received)
}

async fn open_tunnel(listen: SocketAddr) -> TcpStream {
    let mut client = connect(listen).await;
    send(&mut client, format!("{CONNECT}hello")).await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
    assert_eq!(receive(&mut client, 5).await, b"hello");
    client
}

#[tokio::test]
async fn a_connect_that_no_route_enables_is_rejected_with_501() {
    let (origin, received) = rejecting_origin().await;
    let text = "CONNECT is not supported\n";
    let refused = format!(
        "HTTP/1.1 501 Not Implemented\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{text}",
        text.len()
    );
    let (_plain, without) = serve_targets(Http, &[origin.address]).await;
    let (_proxy, with) = start_tunnel_proxy(&origin, |_| ()).await;
    for (listen, request) in [
        (without, CONNECT),
        (without, "CONNECT a:443 HTTP/1.1\r\nHost: b\r\nContent-Length: 1\r\n\r\nx"),
        (without, "CONNECT / HTTP/1.1\r\n\r\n"),
        (without, "CONNECT a:443 HTTP/1.0\r\n\r\n"),
        (with, "CONNECT b:443 HTTP/1.1\r\nHost: b:443\r\n\r\n"),
        (with, "CONNECT a:443 HTTP/1.0\r\nHost: a:443\r\n\r\n"),
    ] {
        assert_eq!(exchange(listen, &format!("{request}{HIDDEN}")).await, refused, "{request}");
    }
    assert_eq!(*received.lock().unwrap(), [""; 0]);
}

#[tokio::test]
async fn a_connect_becomes_a_tunnel_that_loses_no_byte() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let head = read_head(&mut stream).await.unwrap();
            assert!(head.starts_with("CONNECT a:443 HTTP/1.1\r\n"), "{head}");
            assert_eq!(header_value(&head, "host"), Some("a:443"), "{head}");
            assert_eq!(header_value(&head, "x-forwarded-for"), Some("127.0.0.1"), "{head}");
            assert_eq!(header_value(&head, "proxy-connection"), None, "{head}");
            let early = timeout(Duration::from_millis(50), stream.peek(&mut [0])).await;
            assert!(early.is_err(), "no bytes may be forwarded before the tunnel is established");
            let fields = "content-length: 5\r\ntransfer-encoding: chunked\r\nconnection: close\r\nx-far: end";
            send(&mut stream, format!("HTTP/1.1 201 Fine\r\n{fields}\r\n\r\nfirst")).await;
            let (mut read, mut write) = stream.split();
            let _ended = tokio::io::copy(&mut read, &mut write).await;
            write.shutdown().await.unwrap();
        })
    })
    .await;
    let (_proxy, listen) = start_tunnel_proxy(&origin, |_| ()).await;
    let mut client = connect(listen).await;
    let fields = "Host: a\r\nProxy-Connection: keep-alive\r\nConnection: upgrade\r\nUpgrade: chat";
    send(&mut client, format!("CONNECT a:443 HTTP/1.1\r\n{fields}\r\n\r\n{HIDDEN}")).await;
    let head = read_head(&mut client).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 201 Fine\r\n"), "{head}");
    assert_eq!(header_value(&head, "x-far"), Some("end"), "{head}");
    for removed in ["content-length", "transfer-encoding", "connection", "upgrade"] {
        assert_eq!(header_value(&head, removed), None, "{head}");
    }
    let first = format!("first{HIDDEN}");
    assert_eq!(receive(&mut client, first.len()).await, first.as_bytes());
    send(&mut client, "late").await;
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"late");
}

#[tokio::test]
async fn a_declined_connect_keeps_the_connection_open_unless_bytes_followed_it() {
    let (origin, received) = rejecting_origin().await;
    let (_proxy, listen) = start_tunnel_proxy(&origin, |_| ()).await;
    let mut client = connect(listen).await;
    for _again in 0..2 {
        send(&mut client, CONNECT).await;
        let (head, body) = read_response(&mut client).await;
        assert_eq!((status(&head), body.as_str(), header_value(&head, "connection")), (403, "no\n", None));
        send(&mut client, "GET /good HTTP/1.1\r\nHost: a\r\n\r\n").await;
        assert_eq!(read_response(&mut client).await.1, "yes", "a CONNECT route also matches other methods");
    }
    for early in [HIDDEN, "x", "\r\n"] {
        let mut client = connect(listen).await;
        send(&mut client, format!("{CONNECT}{early}")).await;
        let (head, body) = read_response(&mut client).await;
        assert_eq!(
            (status(&head), body.as_str(), header_value(&head, "connection")),
            (403, "no\n", Some("close"))
        );
        assert_eq!(read_to_end(&mut client).await.unwrap(), b"", "{early:?}");
    }
    let (connect, good) = ("CONNECT a:443 HTTP/1.1", "GET /good HTTP/1.1");
    assert_eq!(*received.lock().unwrap(), [connect, good, connect, good, connect, connect, connect]);
}

#[tokio::test]
async fn a_101_response_to_a_connect_is_a_bad_gateway() {
    let response = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n";
    let origin = Origin::respond_once(response, AfterResponse::Hold).await;
    let (_proxy, listen) = start_tunnel_proxy(&origin, |_| ()).await;
    let request = "CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\nConnection: upgrade\r\nUpgrade: chat\r\n\r\n";
    let response = exchange(listen, &format!("{request}{HIDDEN}")).await;
    assert_eq!((status(&response), response.matches("HTTP/1.1").count()), (502, 1), "{response}");
}

#[tokio::test]
async fn an_ambiguous_connect_is_rejected_and_not_forwarded() {
    let (origin, received) = rejecting_origin().await;
    let (_proxy, listen) = start_tunnel_proxy(&origin, |_| ()).await;
    for (target, fields) in [
        ("a", "Host: a"),
        ("a:", "Host: a"),
        ("a:0", "Host: a:0"),
        ("a:65536", "Host: a:65536"),
        ("a:x", "Host: a"),
        (":443", "Host: a"),
        ("/", "Host: a"),
        ("*", "Host: a"),
        ("http://a:443/", "Host: a:443"),
        ("u@a:443", "Host: a:443"),
        ("a:443", "X: y"),
        ("a:443", "Host: b:443"),
        ("b:443", "Host: a"),
        ("a:443", "Host: a:443\r\nHost: a:443"),
        ("a:443", "Host: a:443\r\nContent-Length: 0"),
        ("a:443", "Host: a:443\r\nContent-Length: 33"),
        ("a:443", "Host: a:443\r\nTransfer-Encoding: chunked"),
        ("a:443", "Host: a:443\r\nTransfer-Encoding: chunked\r\nContent-Length: 33"),
        ("a:443", "Host: a:443\r\nTransfer-Encoding : chunked"),
    ] {
        let response =
            exchange(listen, &format!("CONNECT {target} HTTP/1.1\r\n{fields}\r\n\r\n{HIDDEN}")).await;
        assert_eq!((status(&response), response.matches("HTTP/1.1").count()), (400, 1), "{target} {fields}");
    }
    assert_eq!(*received.lock().unwrap(), [""; 0]);
}

#[tokio::test]
async fn a_connect_is_subject_to_the_authentication_of_its_app() {
    let origin = tunnel_origin().await;
    let users = [("ann".to_owned(), bcrypt::hash("secret", 4).unwrap())].into();
    let basic = Basic { users, ..Basic::default() };
    let (_proxy, listen) = start_tunnel_proxy(&origin, |app| app.access.spec.basic = Some(basic)).await;
    let request_with = |password: &str| {
        let credentials = STANDARD.encode(format!("ann:{password}"));
        format!("CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\nAuthorization: Basic {credentials}\r\n\r\n")
    };
    for request in [CONNECT.to_owned(), request_with("guess")] {
        let response = exchange(listen, &format!("{request}{}", request_with("secret"))).await;
        assert_eq!((status(&response), response.matches("HTTP/1.1").count()), (401, 1), "{response}");
    }
    assert_eq!(origin.accepted(), 0);
    let mut client = connect(listen).await;
    send(&mut client, request_with("secret") + "hello").await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
    assert_eq!(receive(&mut client, 5).await, b"hello");
}

#[tokio::test]
async fn a_connect_is_not_forwarded_to_an_http2_endpoint() {
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                assert_ne!(request.method(), "CONNECT");
                let _ignored = respond.send_response(http::Response::new(()), true);
            }
        })
    })
    .await;
    let http2 = |app: &mut App| {
        app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
    };
    let (_proxy, listen) = start_tunnel_proxy(&origin, http2).await;
    let response = exchange(listen, &format!("{CONNECT}{HIDDEN}")).await;
    assert_eq!((status(&response), response.matches("HTTP/1.1").count()), (502, 1), "{response}");
    let mut client = connect(listen).await;
    send(&mut client, HIDDEN).await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
}

#[tokio::test]
async fn a_tunnel_survives_a_traffic_shift_and_closes_with_its_generation() {
    let origin = tunnel_origin().await;
    let proxy = proxy();
    let (mut app, listen) = app(Http, &[origin.address]);
    app.routes = vec![connect_route()];
    serve(&proxy, &app).await;
    let mut session = open_tunnel(listen).await;
    app.generation = 2;
    app.routes.clear();
    serve(&proxy, &app).await;
    assert_eq!(status(&exchange(listen, CONNECT).await), 501, "the new generation has no such route");
    send(&mut session, "still").await;
    assert_eq!(receive(&mut session, 5).await, b"still");
    let pins = || proxy.status().iter().find(|status| status.generation == 1).map(|status| status.pins);
    eventually("only the tunnel holds the old generation", || pins() == Some(1)).await;
    proxy.remove("web", 1, Some(Duration::from_millis(200))).unwrap();
    assert_reset(&mut session).await;
}

#[tokio::test]
async fn the_connection_of_a_declined_connect_is_not_reused() {
    let (origin, _) = rejecting_origin().await;
    let (_proxy, listen) = start_tunnel_proxy(&origin, |_| ()).await;
    let mut client = connect(listen).await;
    send(&mut client, CONNECT).await;
    assert_eq!(status(&read_response(&mut client).await.0), 403);
    let before = origin.accepted();
    assert_eq!(get(&mut client, "/").await.0, 200);
    assert_eq!(origin.accepted(), before + 1);
}
