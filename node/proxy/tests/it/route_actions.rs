//! Tests response rules, error pages of routes, requests without a body or headers, and `respond.close`.

use bytes::Bytes;
use flotilla_proxy::model::Protocol;
use tokio::sync::mpsc;

use crate::{
    any_client::{Site, VERSIONS},
    h3,
    support::*,
};

#[tokio::test]
async fn every_response_rule_that_matches_applies_and_those_of_the_route_come_last() {
    let origin = Origin::mirror().await;
    let settings = "response_rule = [
      { status = [404], set.x-kind = 'missing {method}' },
      { status = ['200-399'], type = ['image/*'], set.x-kind = 'image {path}' },
      { type = ['text/html'], add.x-page = '1' },
    ]
    route = [
      { match.path_prefix = '/own', response_rule = [{ status = [404], remove = ['x-kind'] }] },
      { match.path_prefix = '/private', response_headers.set.x-kind = 'private {method}' },
    ]";
    let site = Site::with_spec(&origin, "", settings).await;
    for version in VERSIONS {
        let client = site.client(version).await;
        for (path, status, kind, expected) in [
            ("/a", "200", "image/png", (Some("image /a"), None)),
            ("/a", "500", "image/png", (None, None)),
            ("/a", "404", "Text/HTML; charset=utf-8", (Some("missing GET"), Some("1"))),
            ("/private", "200", "image/png", (Some("private GET"), None)),
            ("/own", "404", "text/html", (None, Some("1"))),
        ] {
            let response = client.get(path, &[("x-status", status), ("x-type", kind)]).await;
            assert_eq!((response.header("x-kind"), response.header("x-page")), expected, "{path} {status}");
        }
    }
}

#[tokio::test]
async fn the_error_pages_of_a_route_replace_those_of_the_app() {
    let origin = Origin::mirror().await;
    let settings = "error_page = [{ body = 'app', targets = true }]
    route = [
      { match.path_prefix = '/api', error_page = [{ status = [500], body = 'api', targets = true }] },
      { match.path_prefix = '/none', error_page = [] },
      { match.path_prefix = '/staff', access.allow = ['10.0.0.0/8'], error_page = [{ body = 'staff' }] },
    ]";
    let site = Site::with_spec(&origin, "", settings).await;
    for version in VERSIONS {
        let client = site.client(version).await;
        for (path, status, start) in [
            ("/", "500", "app"),
            ("/api", "500", "api"),
            ("/api", "404", "GET"),
            ("/none", "500", "GET"),
            ("/staff", "200", "staff"),
        ] {
            let response = client.get(path, &[("x-status", status)]).await;
            assert!(response.body.starts_with(start), "{path}: {response:?}");
        }
    }
}

#[tokio::test]
async fn a_request_can_be_forwarded_without_its_body_and_the_headers_of_the_client() {
    let origin = Origin::mirror().await;
    let settings =
        "route = [{ forward_body = false, request_headers = { remove = ['*'], set.x-user = '{cookie.u}' } }]";
    let site = Site::with_spec(&origin, "", settings).await;
    for version in VERSIONS {
        let client = site.client(version).await;
        // The target would take a body for a request, and the connection must remain usable.
        for _ in 0..2 {
            let (body, chunks) = mpsc::channel(1);
            let smuggled = Bytes::from("GET /smuggled HTTP/1.1\r\n\r\n".repeat(10_000));
            let length = smuggled.len();
            body.send(smuggled).await.unwrap();
            drop(body);
            let head = client.post(&[("cookie", "u=ann"), ("x-private", "1")], length, chunks).await.body;
            assert!(head.starts_with("POST / "), "{head}");
            let values = ["content-length", "x-user", "host", "cookie", "x-private"]
                .map(|name| header_value(&head, name));
            assert_eq!(values, [Some("0"), Some("ann"), Some("web.test"), None, None], "{version:?}");
        }
    }
}

#[tokio::test]
async fn a_dropped_body_takes_its_coding_along() {
    let origin = Origin::mirror().await;
    let site = Site::with_spec(&origin, "", "route = [{ forward_body = false }]").await;
    let (body, chunks) = mpsc::channel(1);
    body.send(Bytes::from("zip")).await.unwrap();
    drop(body);
    let head = site.client(VERSIONS[0]).await.post(&[("content-encoding", "gzip")], 3, chunks).await.body;
    let values = ["content-length", "content-encoding"].map(|name| header_value(&head, name));
    assert_eq!(values, [Some("0"), None]);
}

#[tokio::test]
async fn close_resets_only_its_stream_in_http3() {
    let origin = Origin::http("ok").await;
    let settings = "route = [{ match.path_prefix = '/wp', respond = { status = 444, close = true } }]";
    let site = Site::with_spec(&origin, "", settings).await;
    let client = h3::Client::new(&site.ca, site.listen).await;
    assert!(client.send_request(h3::request("GET", "/wp"), &[]).await.is_err());
    assert_eq!(client.get("/").await.0, 200);
}

#[tokio::test]
async fn close_sends_nothing_and_spares_the_other_streams() {
    let (origin, proxy) = (Origin::http("ok").await, proxy());
    let (app, listen) = app(Protocol::Http, &[origin.address]);
    let settings = "error_page = [{ body = 'page' }]
        route = [{ match.path_prefix = '/wp', respond = { status = 444, close = true } }]";
    serve_with_spec(&proxy, &app, settings).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 200);
    send(&mut client, "GET /wp HTTP/1.1\r\nhost: a\r\n\r\nGET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(read_to_end(&mut client).await.unwrap_or_default(), b"");

    let (sender, connection) = h2::client::handshake(connect(listen).await).await.unwrap();
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(connection);
    let get = async |path: &str| {
        let request = http::Request::get(format!("http://a{path}")).body(()).unwrap();
        sender.clone().ready().await.unwrap().send_request(request, true).unwrap().0.await
    };
    let error = get("/wp").await.unwrap_err();
    assert!(error.is_reset() && error.reason() != Some(h2::Reason::REFUSED_STREAM), "{error}");
    assert_eq!(get("/").await.unwrap().status(), 200);
}
