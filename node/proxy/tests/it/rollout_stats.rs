//! Tests that the counters which a rollout compares include failures without a 5xx response.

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
    eventually("the reset is counted", || proxy.status()[0].tally.resets == 1).await;
    assert_eq!(proxy.unanswered_requests("web", 1), 0);
}
