//! Tests that the counters which a rollout compares have every failure, and nothing that the spec orders.

use flotilla_proxy::model::{LogSettings, LogTo, Protocol};
use flotilla_spec::{Log, UpstreamProtocol};
use http::{HeaderMap, HeaderName, Response};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use crate::{h2::Client, support::*};

#[tokio::test]
async fn a_grpc_server_error_counts_in_the_head_and_in_the_trailers() {
    let origin = Origin::new(|stream| {
        Box::pin(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                let (place, code) = request.uri().path().rsplit_once('/').unwrap();
                let status: HeaderMap =
                    HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), code.parse().unwrap())]);
                let mut response = Response::new(());
                if place == "/head" {
                    *response.headers_mut() = status;
                    respond.send_response(response, true).unwrap();
                } else {
                    respond.send_response(response, false).unwrap().send_trailers(status).unwrap();
                }
            }
        })
    })
    .await;
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[origin.address]);
    app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
    let log = tempfile::NamedTempFile::new().unwrap();
    app.log = Some(
        LogSettings {
            spec: Log { sample: 0.0, ..Log::default() },
            to: LogTo::File(log.path().into()),
            ..LogSettings::default()
        }
        .into(),
    );
    serve(&proxy, &app).await;
    let client = Client::plain(listen).await;
    let calls = [("/trailers/0", 0), ("/head/5", 0), ("/head/13", 1), ("/trailers/14", 2), ("/head/0", 2)];
    for (requests, (path, errors)) in (1..).zip(calls) {
        assert_eq!(client.get(path).await.unwrap().0, 200);
        eventually("the call is counted", || proxy.status()[0].tally.requests == requests).await;
        assert_eq!(proxy.status()[0].tally.errors, errors, "{path}");
    }
    eventually("the log has the same failures", || {
        let text = std::fs::read_to_string(log.path()).unwrap();
        text.lines()
            .map(|line| line.rsplit_once(r#""grpc_status":"#).unzip().1)
            .eq([Some("13}"), Some("14}")])
    })
    .await;
}

#[tokio::test]
async fn a_request_that_hangs_is_unanswered_until_its_client_resets_it() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = proxy();
    let (app, listen) = app(Protocol::Http, &[silent.local_addr().unwrap()]);
    serve(&proxy, &app).await;
    let mut client = TcpStream::connect(listen).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nhost: web\r\n\r\n").await.unwrap();
    tokio::time::sleep(flotilla_proxy::GenerationStats::UNANSWERED_AFTER).await;
    eventually("the request is unanswered", || proxy.unanswered_requests("web", 1) == 1).await;
    reset(client);
    eventually("the request is abandoned", || proxy.status()[0].tally.abandoned == 1).await;
    assert_eq!(proxy.status()[0].tally.resets, 0);
    assert_eq!(proxy.unanswered_requests("web", 1), 0);
}

#[tokio::test]
async fn only_a_response_that_nobody_ordered_is_an_error() {
    let unavailable = "HTTP/1.1 503 Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let forbidden = "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let good = Origin::http("ok").await;
    let failing = Origin::respond_once(unavailable, AfterResponse::Close).await;
    let denying = Origin::respond_once(forbidden, AfterResponse::Close).await;
    let notice = "route = [{ match.path_prefix = '/', respond = { status = 503, body = 'soon' } }]";
    let page = "error_page = [{ body = 'sorry', targets = true }]";
    let auth = |service: &Origin| format!("access.forward.targets = ['{}']", service.address);
    for (target, settings, expected_status, errors) in [
        (good.address, String::new(), 200, 0),
        (good.address, notice.to_owned(), 503, 0),
        (good.address, auth(&denying), 403, 0),
        (good.address, auth(&failing), 503, 1),
        (denying.address, page.to_owned(), 403, 0),
        (failing.address, String::new(), 503, 1),
        (failing.address, page.to_owned(), 503, 1),
        (free_addr(), String::new(), 502, 1),
        (free_addr(), page.to_owned(), 502, 1),
    ] {
        let proxy = proxy();
        let (app, listen) = app(Protocol::Http, &[target]);
        serve_with_spec(&proxy, &app, &settings).await;
        assert_eq!(get(&mut connect(listen).await, "/").await.0, expected_status, "{settings}");
        eventually("the request is counted", || proxy.status()[0].tally.requests == 1).await;
        assert_eq!(proxy.status()[0].tally.errors, errors, "{expected_status} with `{settings}`");
    }
}

#[tokio::test]
async fn only_a_client_that_speaks_another_protocol_is_rejected() {
    let origin = Origin::http("ok").await;
    let request = "GET / HTTP/1.1\r\nhost: web\r\nconnection: close\r\n\r\n";
    let oversized = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(2_000));
    for (settings, sent, requests_and_rejected) in [
        ("access.deny = ['127.0.0.0/8']", request, (1, 0)),
        ("access.allow = ['192.0.2.0/24']", request, (1, 0)),
        ("", oversized.as_str(), (1, 0)),
        ("", "PROXY TCP4 192.0.2.7 192.0.2.8 1234 80\r\n\r\n", (0, 1)),
    ] {
        let proxy = proxy();
        let (app, listen) = app(Protocol::Http, &[origin.address]);
        serve_with_spec(&proxy, &app, settings).await;
        // A refusal may come before either has ended.
        let mut client = TcpStream::connect(listen).await;
        if let Ok(client) = &mut client {
            let _refused = client.write_all(sent.as_bytes()).await;
        }
        let counts = || proxy.generation_stats("web", 1).map(|stats| (stats.requests, stats.rejected));
        eventually("the connection is counted", || counts() != Some((0, 0))).await;
        assert_eq!(counts(), Some(requests_and_rejected), "{settings}");
        assert_eq!(proxy.status()[0].tally.errors, 0, "{settings}");
    }
}
