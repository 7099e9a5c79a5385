//! Tests that `max_requests_per_connection` is enforced on HTTP/2 and HTTP/3 connections.

use std::net::SocketAddr;

use flotilla_proxy::{
    Proxy,
    model::{Action, Protocol, RespondConfig},
};

use crate::{frames::*, h3, support::*, tls_support::TestCa};

/// The highest possible HTTP/2 stream ID, which the first GOAWAY of a graceful shutdown carries as its last stream ID.
const MAX_STREAM_ID: u32 = u32::MAX >> 1;

/// Starts a test proxy that allows three requests per client connection, and two concurrent HTTP/2 streams.
async fn serve_with_limit(origin: &Origin, ca: Option<&TestCa>) -> (Proxy, SocketAddr) {
    let proxy = proxy_with(|config| config.http2.streams = 2);
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.limits.max_requests_per_connection = 3;
    if let Some(ca) = ca {
        ca.issue("web", &["web.test"]);
        app = h3::with_http3(app, ca.tls(&["web"]));
    }
    serve(&proxy, &app).await;
    (proxy, listen)
}

/// Sends a request and reads its response. Returns the last stream ID of any GOAWAY, and the payload of any PING,
/// received before the response ended.
async fn request(client: &mut RawH2Conn, stream: u32) -> (Option<u32>, Option<Vec<u8>>) {
    client.send(&frame(HEADERS, END_HEADERS | END_STREAM, stream, &get_header_block("/", &[]))).await;
    let (mut last, mut ping) = (None, None);
    loop {
        match client.read_frame().await.expect("a response") {
            (GOAWAY, _, _, payload) => {
                assert_eq!(payload[4..], [0; 4], "NO_ERROR");
                last = Some(u32::from_be_bytes(payload[..4].try_into().unwrap()));
            }
            (PING, _, _, payload) => ping = Some(payload),
            (DATA, END_STREAM, number, _) if number == stream => return (last, ping),
            _ => {}
        }
    }
}

#[tokio::test]
async fn an_http2_connection_drains_at_its_limit_whether_the_client_cooperates_or_not() {
    let origin = Origin::http("ok").await;
    let (proxy, listen) = serve_with_limit(&origin, None).await;
    for cooperates in [true, false] {
        let mut client = RawH2Conn::connect(listen).await;
        for stream in [1, 3] {
            assert_eq!(request(&mut client, stream).await.0, None);
        }
        let (last, ping) = request(&mut client, 5).await;
        assert_eq!(last, Some(MAX_STREAM_ID));
        assert_eq!(request(&mut client, 7).await.0, None, "a request that was in flight is served");
        if cooperates {
            client.send(&frame(PING, ACK, 0, &ping.unwrap())).await;
        } else {
            assert_eq!(request(&mut client, 9).await.0, Some(9));
        }
        assert_eq!(client.outcome(false).await, Outcome::Connection(0));
        while client.read_frame().await.is_some() {}
    }
    eventually("both connections are closed", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn an_http3_connection_drains_at_its_limit() {
    let (origin, ca) = (Origin::http("ok").await, TestCa::new());
    let (_proxy, listen) = serve_with_limit(&origin, Some(&ca)).await;
    let client = h3::Client::new(&ca, listen).await;
    let mut served = 0;
    while served < 10 && client.send_request(h3::request("GET", "/"), &[]).await.is_ok() {
        served += 1;
    }
    assert!((3..=5).contains(&served), "{served}");
    let end = client.closed().await;
    assert!(
        matches!(&end, quinn::ConnectionError::ApplicationClosed(close) if close.error_code == 0x100_u32.into()),
        "{end}"
    );
}

#[tokio::test]
async fn the_default_limit_does_not_apply_to_http2() {
    let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[free_addr()]));
    let respond = RespondConfig { status: 204, headers: Default::default(), body: String::new() };
    app.routes = vec![crate::route::route("all", "/")];
    app.routes[0].action = Action::Respond(respond);
    serve(&proxy, &app).await;
    let client = crate::h2::Client::over(connect(listen).await).await;
    let get = async || {
        let (response, _) =
            client.start_request(http::Request::get("http://a/").body(()).unwrap(), true).await;
        assert_eq!(response.await.unwrap().status(), 204);
    };
    for _ in 0..app.limits.max_requests_per_connection / 50 + 3 {
        futures_util::future::join_all((0..50).map(|_| get())).await;
    }
}
