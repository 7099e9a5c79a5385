//! Tests route matching and route actions, for HTTP/1.1 and HTTP/2 clients.

use std::{
    io::Read,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use flotilla_proxy::{
    App, Proxy,
    model::{
        Action, EditConfig, FieldMatch, PathMatch, Protocol, RedirectConfig, RespondConfig, RouteSettings,
        SplitConfig,
    },
};
use flotilla_spec::{Compression, HashOn, Mirror, RedirectHttps, Rewrite, ValueMatch};
use tokio::{io::AsyncWriteExt, task::JoinSet, time::timeout};

use crate::support::*;

/// A test request that can be sent over either HTTP/1.1 or HTTP/2.
pub(crate) struct TestRequest<'a> {
    pub(crate) method: &'a str,
    pub(crate) path: &'a str,
    pub(crate) headers: &'a [(&'a str, &'a str)],
    pub(crate) body: &'a [u8],
}

impl<'a> TestRequest<'a> {
    pub(crate) fn get(path: &'a str) -> TestRequest<'a> {
        TestRequest { method: "GET", path, headers: &[], body: b"" }
    }

    pub(crate) fn with_headers(self, headers: &'a [(&'a str, &'a str)]) -> TestRequest<'a> {
        TestRequest { headers, ..self }
    }
}

#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    /// The headers of a response received in a test, as (name, value) pairs with names in lower case.
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl TestResponse {
    pub(crate) fn header_values(&self, name: &str) -> Vec<&str> {
        self.headers.iter().filter(|(found, _)| found == name).map(|(_, value)| value.as_str()).collect()
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
}

pub(crate) const BOTH_VERSIONS: [Version; 2] = [Version::Http1, Version::Http2];

/// Sends one request on a new connection and returns the response.
pub(crate) async fn send_request(version: Version, listen: SocketAddr, ask: TestRequest<'_>) -> TestResponse {
    match version {
        Version::Http1 => send_http1(listen, ask).await,
        Version::Http2 => send_http2(listen, ask).await,
    }
}

async fn send_http1(
    listen: SocketAddr,
    TestRequest { method, path, headers, body }: TestRequest<'_>,
) -> TestResponse {
    let mut stream = connect(listen).await;
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let length = if body.is_empty() { String::new() } else { format!("content-length: {}\r\n", body.len()) };
    send(&mut stream, format!("{method} {path} HTTP/1.1\r\nhost: web.test\r\n{headers}{length}\r\n")).await;
    // The response may arrive before the proxy has read the whole body.
    let _early = stream.write_all(body).await;
    let head = read_head(&mut stream).await.unwrap();
    let header_is = |name, value: &str| header_value(&head, name).is_some_and(|found| found == value);
    let status = status(&head);
    let body = if method == "HEAD" || matches!(status, 204 | 304) {
        Vec::new()
    } else if header_is("transfer-encoding", "chunked") {
        let mut body = Vec::new();
        loop {
            let mut line = Vec::new();
            while !line.ends_with(b"\r\n") {
                line.extend_from_slice(&receive(&mut stream, 1).await);
            }
            let size = usize::from_str_radix(std::str::from_utf8(&line).unwrap().trim(), 16).unwrap();
            let chunk = receive(&mut stream, size + 2).await;
            body.extend_from_slice(&chunk[..size]);
            if size == 0 {
                break body;
            }
        }
    } else {
        receive(&mut stream, header_value(&head, "content-length").unwrap().parse().unwrap()).await
    };
    let headers = head.lines().skip(1).filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect();
    TestResponse { status, headers, body }
}

async fn send_http2(
    listen: SocketAddr,
    TestRequest { method, path, headers, body }: TestRequest<'_>,
) -> TestResponse {
    let (mut client, connection) = ::h2::client::handshake(connect(listen).await).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let mut request = ::http::Request::builder().method(method).uri(format!("http://web.test{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(()).unwrap();
    let (response, mut send_stream) = client.send_request(request, body.is_empty()).unwrap();
    if !body.is_empty() {
        send_stream.send_data(Bytes::copy_from_slice(body), true).unwrap();
    }
    let response = timeout(TIMEOUT, response).await.expect("a response in time").unwrap();
    let headers = response.headers().iter();
    let headers =
        headers.map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect();
    let status = response.status().as_u16();
    let mut incoming = response.into_body();
    let mut body = Vec::new();
    while let Some(data) = timeout(TIMEOUT, incoming.data()).await.expect("data in time") {
        let data = data.unwrap();
        incoming.flow_control().release_capacity(data.len()).unwrap();
        body.extend_from_slice(&data);
    }
    TestResponse { status, headers, body }
}

/// An origin that returns the request head as the response body, and sets the headers `X-Up` and `Server`.
pub(crate) async fn echo_head() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length = head.len();
                let response = format!(
                    "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nX-Up: 1\r\nServer: origin\r\n\r\n{head}"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        })
    })
    .await
}

pub(crate) async fn serve_http_app(origin: &Origin, change: impl FnOnce(&mut App)) -> (Proxy, SocketAddr) {
    let proxy = proxy();
    let (mut config, listen) = app(Protocol::Http, &[origin.address]);
    change(&mut config);
    serve(&proxy, &config).await;
    (proxy, listen)
}

pub(crate) fn route(name: &str, prefix: &str) -> RouteSettings {
    RouteSettings {
        paths: vec![PathMatch::Prefix(prefix.to_owned())],
        ..RouteSettings::hosts(name, Vec::<String>::new(), "default")
    }
}

fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[tokio::test]
async fn routes_match_on_path_regex_headers_and_query_parameters() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        let respond =
            |status| Action::Respond(RespondConfig { status, headers: Vec::new(), body: String::new() });
        let matcher = |name: &str, value| vec![FieldMatch { name: name.to_owned(), value }];
        let any = || RouteSettings::hosts("any", Vec::<String>::new(), "default");
        app.routes = vec![
            modified(
                RouteSettings {
                    paths: vec![PathMatch::Regex("^/v[0-9]+$".into())],
                    action: respond(501),
                    ..any()
                },
                |it| it.spec.name = "pattern".into(),
            ),
            modified(
                RouteSettings {
                    headers: matcher("X-Beta", ValueMatch::Exact("1".into())),
                    action: respond(502),
                    ..any()
                },
                |it| it.spec.name = "field".into(),
            ),
            modified(
                RouteSettings {
                    query: matcher("v", ValueMatch::Regex("^2".into())),
                    action: respond(503),
                    ..any()
                },
                |it| it.spec.name = "query".into(),
            ),
        ];
    })
    .await;
    for version in BOTH_VERSIONS {
        for (path, headers, status) in [
            ("/v12", &[][..], 501),
            ("/v12/x", &[], 200),
            ("/", &[("x-beta", "1")], 502),
            ("/", &[("x-beta", "2")], 200),
            ("/?a&v=21", &[], 503),
            ("/?v=12", &[], 200),
        ] {
            let response = send_request(version, listen, TestRequest::get(path).with_headers(headers)).await;
            assert_eq!(response.status, status, "{version:?} {path} {headers:?}");
        }
    }
}

#[tokio::test]
async fn a_route_rewrites_the_path_and_the_request_and_response_headers() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.routes = vec![modified(
            RouteSettings {
                request_headers: EditConfig {
                    set: pairs(&[("x-forwarded-app", "web")]),
                    add: pairs(&[("x-more", "2")]),
                    remove: vec!["X-Internal".into()],
                },
                response_headers: EditConfig {
                    set: pairs(&[("strict-transport-security", "max-age=1")]),
                    add: pairs(&[("x-up", "2")]),
                    remove: vec!["server".into()],
                },
                ..route("v1", "/v1")
            },
            |it| {
                it.spec.rewrite = Rewrite {
                    strip_prefix: Some("/v1".into()),
                    add_prefix: Some("/app".into()),
                    ..Rewrite::default()
                }
            },
        )];
    })
    .await;
    let headers = [("x-internal", "secret"), ("x-more", "1"), ("x-forwarded-app", "forged")];
    for version in BOTH_VERSIONS {
        let response =
            send_request(version, listen, TestRequest::get("/v1/x?a=/v1").with_headers(&headers)).await;
        let received = response.text().to_ascii_lowercase();
        assert!(received.starts_with("get /app/x?a=/v1 http/1.1\r\n"), "{received}");
        assert!(
            received.contains("\r\nx-forwarded-app: web\r\n") && !received.contains("forged"),
            "{received}"
        );
        assert!(
            received.contains("\r\nx-more: 1\r\n") && received.contains("\r\nx-more: 2\r\n"),
            "{received}"
        );
        assert!(!received.contains("x-internal"), "{received}");
        assert_eq!(response.header_values("x-up"), ["1", "2"]);
        assert_eq!(response.header_values("strict-transport-security"), ["max-age=1"]);
        assert!(response.header_values("server").is_empty());

        let response = send_request(version, listen, TestRequest::get("/v10").with_headers(&headers)).await;
        let received = response.text().to_ascii_lowercase();
        assert!(
            received.starts_with("get /v10 http/1.1\r\n") && received.contains("x-internal: secret"),
            "{received}"
        );
        assert_eq!(response.header_values("server"), ["origin"]);
    }
}

#[tokio::test]
async fn a_direct_response_keeps_the_connection_open() {
    let origin = echo_head().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.routes = vec![
            RouteSettings {
                action: Action::Respond(RespondConfig {
                    status: 418,
                    headers: pairs(&[("x-pot", "tea")]),
                    body: "short and stout\n".into(),
                }),
                ..route("teapot", "/tea")
            },
            RouteSettings {
                action: Action::Respond(RespondConfig {
                    status: 204,
                    headers: Vec::new(),
                    body: String::new(),
                }),
                ..route("nothing", "/nothing")
            },
            RouteSettings {
                action: Action::Redirect(RedirectConfig {
                    status: 301,
                    path: Some("/new".into()),
                    ..RedirectConfig::default()
                }),
                ..route("moved", "/old")
            },
        ];
    })
    .await;
    for version in BOTH_VERSIONS {
        let tea = send_request(version, listen, TestRequest::get("/tea")).await;
        assert_eq!((tea.status, tea.text()), (418, "short and stout\n"));
        assert_eq!(
            (tea.header_values("x-pot"), tea.header_values("content-type")),
            (vec!["tea"], vec!["text/plain"])
        );
        assert_eq!(tea.header_values("date").len(), 1);
        let head =
            send_request(version, listen, TestRequest { method: "HEAD", ..TestRequest::get("/tea") }).await;
        assert_eq!((head.status, head.text(), head.header_values("content-length")), (418, "", vec!["16"]));
        let body: &[u8] = if version == Version::Http1 { b"milk" } else { b"" };
        let posted =
            send_request(version, listen, TestRequest { method: "POST", body, ..TestRequest::get("/tea") })
                .await;
        assert_eq!((posted.status, posted.text()), (418, "short and stout\n"));
        let nothing = send_request(version, listen, TestRequest::get("/nothing")).await;
        assert_eq!((nothing.status, nothing.header_values("content-length").len()), (204, 0));
        let moved = send_request(version, listen, TestRequest::get("/old?q=1")).await;
        assert_eq!((moved.status, moved.header_values("location")), (301, vec!["http://web.test/new?q=1"]));
    }
    let mut client = connect(listen).await;
    for path in ["/tea", "/old", "/tea"] {
        send(&mut client, format!("GET {path} HTTP/1.1\r\nhost: web.test\r\n\r\n")).await;
        assert!(status(&read_response(&mut client).await.0) > 300);
    }
    send(&mut client, "GET / HTTP/1.1\r\nhost: web.test\r\n\r\n").await;
    assert_eq!(
        status(&read_response(&mut client).await.0),
        200,
        "the same connection still reaches the origin"
    );
    assert_eq!(origin.accepted(), 1);
}

#[tokio::test]
async fn a_route_can_override_the_request_timeout() {
    let silent = Origin::new(|stream| Box::pin(hold(stream))).await;
    let (_proxy, listen) = serve_http_app(&silent, |app| {
        let short = Some(std::time::Duration::from_millis(200));
        app.routes = vec![modified(route("short", "/short"), |it| it.spec.timeout = short)];
        app.timeouts.request = std::time::Duration::from_secs(3600);
        app.timeouts.response_header = Some(std::time::Duration::ZERO);
    })
    .await;
    for version in BOTH_VERSIONS {
        assert_eq!(send_request(version, listen, TestRequest::get("/short")).await.status, 504);
    }
}

#[tokio::test]
async fn a_port_redirects_every_request_to_https_and_preserves_the_method() {
    let origin = echo_head().await;
    for (port, expected) in [(443, "https://web.test/a?b=c"), (8443, "https://web.test:8443/a?b=c")] {
        let (_proxy, listen) =
            serve_http_app(&origin, |app| app.ports[0].listen.redirect_https = RedirectHttps::Port(port))
                .await;
        for version in BOTH_VERSIONS {
            let body: &[u8] = if version == Version::Http1 { b"secret" } else { b"" };
            let posted = TestRequest { method: "POST", body, ..TestRequest::get("/a?b=c") };
            let response = send_request(version, listen, posted).await;
            assert_eq!((response.status, response.header_values("location")), (308, vec![expected]));
        }
        let mut old = connect(listen).await;
        send(&mut old, "GET / HTTP/1.0\r\n\r\n").await;
        assert_eq!(status(&read_head(&mut old).await.unwrap()), 400, "the request has no Host header");
    }
    assert_eq!(origin.accepted(), 0);
}

#[tokio::test]
async fn a_header_value_with_a_line_break_is_rejected_at_prepare() {
    let proxy = proxy();
    let (mut app, _) = app(Protocol::Http, &[free_addr()]);
    app.routes = vec![RouteSettings {
        response_headers: EditConfig { set: pairs(&[("x", "a\r\nset-cookie: b")]), ..EditConfig::default() },
        ..route("split", "/")
    }];
    let error = proxy.prepare(app).await.unwrap_err().to_string();
    assert!(error.contains("route `split`: the value of `x` must be one line"), "{error}");
}

/// An origin that records the head and body of each request, and responds with `ok`.
async fn recording_origin() -> (Origin, Arc<Mutex<Vec<String>>>) {
    let recorded = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&recorded);
    let origin = Origin::new(move |mut stream| {
        let log = Arc::clone(&log);
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length = header_value(&head, "content-length").map_or(0, |value| value.parse().unwrap());
                let body = String::from_utf8(receive(&mut stream, length).await).unwrap();
                log.lock().unwrap().push(head + &body);
                send(&mut stream, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await;
            }
        })
    })
    .await;
    (origin, recorded)
}

#[tokio::test]
async fn a_split_distributes_requests_by_weight_and_sticky_key() {
    let (stable, canary) = (Origin::http("stable").await, Origin::http("canary").await);
    let (_proxy, listen) = serve_http_app(&stable, |app| {
        app.pools.insert("canary".into(), pool(&[canary.address]));
        let split = |weight, sticky| {
            let pools = vec![("default".to_owned(), 50), ("canary".to_owned(), weight)];
            Action::Split(SplitConfig { pools, sticky })
        };
        app.routes = vec![
            RouteSettings {
                action: split(50, Some(HashOn::Header("x-user".into()))),
                ..route("sticky", "/sticky")
            },
            RouteSettings { action: split(50, None), ..route("any", "/any") },
            RouteSettings { action: split(0, None), ..route("none", "/none") },
        ];
    })
    .await;
    let count_canary = async |version, path: &str, user: &dyn Fn(usize) -> String| {
        let mut canary = 0;
        for n in 0..40 {
            let user = user(n);
            let response =
                send_request(version, listen, TestRequest::get(path).with_headers(&[("x-user", &user)]))
                    .await;
            canary += usize::from(response.text() == "canary");
        }
        canary
    };
    for version in BOTH_VERSIONS {
        let same = count_canary(version, "/sticky", &|_| "one".into()).await;
        assert!(same == 0 || same == 40, "one user always reaches the same pool: {same}");
        // One of the two targets misses all of 40 fair draws only once in 2^39 runs.
        for path in ["/sticky", "/any"] {
            let some = count_canary(version, path, &|n| format!("user {n}")).await;
            assert!((1..40).contains(&some), "{path}: {some} of 40");
        }
        assert_eq!(count_canary(version, "/none", &|_| "one".into()).await, 0);
    }
}

#[tokio::test]
async fn a_mirror_receives_copies_without_affecting_the_client() {
    let (origin, received) = recording_origin().await;
    let (shadow, copied) = recording_origin().await;
    let (_proxy, listen) = serve_http_app(&origin, |app| {
        app.pools.insert("shadow".into(), pool(&[shadow.address]));
        let mirror = |percent| Some(Mirror { pool: "shadow".into(), percent, max_body_size: 100 });
        let rewrite = Rewrite { strip_prefix: Some("/all".into()), ..Rewrite::default() };
        app.routes = vec![
            modified(route("all", "/all"), |it| {
                it.spec.mirror = mirror(100);
                it.spec.rewrite = rewrite;
            }),
            modified(route("none", "/none"), |it| it.spec.mirror = mirror(0)),
        ];
    })
    .await;
    let long = "x".repeat(101);
    for version in BOTH_VERSIONS {
        for (path, body) in
            [("/all/get", ""), ("/none", ""), ("/all/long", long.as_str()), ("/all/post", "body")]
        {
            let method = if body.is_empty() { "GET" } else { "POST" };
            let length = body.len().to_string();
            let headers = [("content-length", length.as_str())];
            let headers = if version == Version::Http2 && !body.is_empty() { &headers[..] } else { &[] };
            let request =
                TestRequest { method, body: body.as_bytes(), ..TestRequest::get(path) }.with_headers(headers);
            assert_eq!(send_request(version, listen, request).await.text(), "ok");
        }
        eventually("both mirrored requests arrive", || copied.lock().unwrap().len() == 2).await;
        let mut copies = std::mem::take(&mut *copied.lock().unwrap());
        let mut originals = std::mem::take(&mut *received.lock().unwrap());
        assert_eq!(originals.len(), 4, "{version:?}");
        originals.retain(|text| text.starts_with("GET /get ") || text.starts_with("POST /post "));
        copies.sort();
        originals.sort();
        assert_eq!(copies, originals, "mirrored requests are identical to the originals");
    }
}

#[tokio::test]
async fn an_unreachable_or_unresponsive_mirror_does_not_delay_clients() {
    let origin = Origin::http("here").await;
    let silent = Origin::new(|stream| Box::pin(hold(stream))).await;
    for shadow in [silent.address, free_addr()] {
        let (_proxy, listen) = serve_http_app(&origin, |app| {
            app.pools.insert("shadow".into(), pool(&[shadow]));
            let mirror = Some(Mirror { pool: "shadow".into(), percent: 100, max_body_size: 100 });
            app.routes = vec![modified(route("all", "/"), |it| it.spec.mirror = mirror)];
        })
        .await;
        // This exceeds the limit on concurrent mirrored requests, so the rest are not mirrored.
        let mut client = connect(listen).await;
        for _ in 0..200 {
            assert_eq!(get(&mut client, "/").await, (200, "here".into()));
        }
    }
}

#[tokio::test]
async fn text_is_compressed_for_clients_that_accept_it() {
    let page = "<p>the same again and again</p>\n".repeat(4000);
    let origin_page = page.clone();
    let origin = Origin::new(move |mut stream| {
        let page = origin_page.clone();
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let path = head.split(' ').nth(1).unwrap().to_owned();
                let (status, headers, body) = match path.as_str() {
                    "/chunked" => {
                        (200, "Content-Type: text/html\r\nTransfer-Encoding: chunked", page.as_str())
                    }
                    "/png" => (200, "Content-Type: image/png", page.as_str()),
                    "/part" => (206, "Content-Type: text/html\r\nContent-Range: bytes 0-3/9", "part"),
                    "/coded" => (200, "Content-Type: text/html\r\nContent-Encoding: br", page.as_str()),
                    "/small" => (200, "Content-Type: text/html", "small"),
                    "/same" => (304, "ETag: \"a\"", ""),
                    _ => {
                        (200, "Content-Type: text/html\r\nETag: \"a\"\r\nAccept-Ranges: bytes", page.as_str())
                    }
                };
                let mut response = format!("HTTP/1.1 {status} OK\r\n{headers}\r\n");
                if path == "/chunked" {
                    response += &format!("\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
                } else {
                    response += &format!("Content-Length: {}\r\n\r\n", body.len());
                    response += if head.starts_with("HEAD") { "" } else { body };
                }
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        })
    })
    .await;
    let (_proxy, listen) =
        serve_http_app(&origin, |app| app.compression = Some(Compression::default())).await;
    let accept_encoding = [("accept-encoding", "deflate, gzip")];
    for version in BOTH_VERSIONS {
        for path in ["/", "/chunked"] {
            let response =
                send_request(version, listen, TestRequest::get(path).with_headers(&accept_encoding)).await;
            assert_eq!(response.header_values("content-encoding"), ["gzip"], "{version:?} {path}");
            assert!(
                response.header_values("content-length").is_empty()
                    && response.header_values("accept-ranges").is_empty()
            );
            assert_eq!(response.header_values("vary"), ["Accept-Encoding"]);
            assert!(response.body.len() < page.len() / 20, "{} bytes", response.body.len());
            let mut text = String::new();
            flate2::read::GzDecoder::new(&response.body[..]).read_to_string(&mut text).unwrap();
            assert_eq!(text, page);
        }
        let response =
            send_request(version, listen, TestRequest::get("/").with_headers(&accept_encoding)).await;
        assert_eq!(response.header_values("etag"), ["W/\"a\""]);
        let plain = send_request(version, listen, TestRequest::get("/")).await;
        assert_eq!(
            (plain.header_values("vary"), plain.header_values("etag")),
            (vec!["Accept-Encoding"], vec!["\"a\""])
        );
        assert_eq!(plain.text(), page);
        for (accept_encoding, coding) in [("gzip, deflate, br, zstd", "zstd"), ("br, gzip;q=0.5", "br")] {
            let accept_encoding = [("accept-encoding", accept_encoding)];
            let response =
                send_request(version, listen, TestRequest::get("/").with_headers(&accept_encoding)).await;
            assert_eq!(response.header_values("content-encoding"), [coding]);
            let mut text = String::new();
            match coding {
                "zstd" => {
                    zstd::stream::read::Decoder::new(&response.body[..]).unwrap().read_to_string(&mut text)
                }
                _ => brotli::Decompressor::new(&response.body[..], 4096).read_to_string(&mut text),
            }
            .unwrap();
            assert_eq!(text, page, "{version:?} {coding}");
        }
        for path in ["/png", "/part", "/coded", "/small"] {
            let response =
                send_request(version, listen, TestRequest::get(path).with_headers(&accept_encoding)).await;
            let coding = if path == "/coded" { vec!["br"] } else { Vec::new() };
            assert_eq!(
                (response.header_values("content-encoding"), response.header_values("vary").len()),
                (coding, 0),
                "{path}"
            );
            assert_eq!(response.header_values("content-length").len(), 1);
        }
        let same =
            send_request(version, listen, TestRequest::get("/same").with_headers(&accept_encoding)).await;
        assert_eq!((same.status, same.header_values("vary")), (304, vec!["Accept-Encoding"]));
        // A response to HEAD must match the response to GET, whose length changes with compression.
        let head = send_request(
            version,
            listen,
            TestRequest { method: "HEAD", ..TestRequest::get("/").with_headers(&accept_encoding) },
        )
        .await;
        assert_eq!(
            (head.header_values("content-encoding"), head.header_values("etag")),
            (vec!["gzip"], vec!["W/\"a\""])
        );
        assert_eq!(head.header_values("vary"), ["Accept-Encoding"]);
        assert!(head.header_values("content-length").is_empty() && head.body.is_empty());
        let head =
            send_request(version, listen, TestRequest { method: "HEAD", ..TestRequest::get("/") }).await;
        assert_eq!(
            (head.header_values("vary"), head.header_values("etag")),
            (vec!["Accept-Encoding"], vec!["\"a\""])
        );
        assert_eq!(head.header_values("content-length"), [page.len().to_string()]);
    }
    let (_proxy, listen) = serve_http_app(&origin, |_| ()).await;
    let response =
        send_request(Version::Http1, listen, TestRequest::get("/").with_headers(&accept_encoding)).await;
    assert!(
        response.header_values("content-encoding").is_empty() && response.header_values("vary").is_empty(),
        "compression is off by default"
    );
}

#[tokio::test]
async fn a_compressed_event_stream_is_flushed_after_each_event() {
    let (more, wait) = tokio::sync::watch::channel(false);
    let origin = Origin::new(move |mut stream| {
        let mut wait = wait.clone();
        Box::pin(async move {
            let _head = read_head(&mut stream).await;
            let begin = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n";
            stream.write_all(begin.as_bytes()).await.unwrap();
            wait.wait_for(|more| *more).await.unwrap();
            stream.write_all(b"data: 2\n\n").await.unwrap();
        })
    })
    .await;
    let (_proxy, listen) =
        serve_http_app(&origin, |app| app.compression = Some(Compression::default())).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: web.test\r\naccept-encoding: gzip\r\n\r\n").await;
    assert_eq!(header_value(&read_head(&mut client).await.unwrap(), "content-encoding"), Some("gzip"));
    let mut compressed = Vec::new();
    let decompress = |compressed: &[u8]| {
        let mut text = Vec::new();
        let _truncated = flate2::read::GzDecoder::new(compressed).read_to_end(&mut text);
        String::from_utf8(text).unwrap()
    };
    let mut read_until = async |expected: &str| {
        while decompress(&compressed) != expected {
            let mut line = Vec::new();
            while !line.ends_with(b"\r\n") {
                line.extend_from_slice(&receive(&mut client, 1).await);
            }
            let size = usize::from_str_radix(std::str::from_utf8(&line).unwrap().trim(), 16).unwrap();
            assert!(size > 0, "the body ended after {:?}", decompress(&compressed));
            compressed.extend_from_slice(&receive(&mut client, size + 2).await[..size]);
        }
    };
    read_until("data: 1\n\n").await;
    more.send(true).unwrap();
    read_until("data: 1\n\ndata: 2\n\n").await;
}

#[tokio::test]
async fn a_method_with_lower_case_letters_is_rejected() {
    let origin = Origin::http("").await;
    let (_proxy, listen) = serve_http_app(&origin, |_: &mut App| ()).await;
    for (method, expected) in [("DELETE", 200), ("M-SEARCH", 200), ("delete", 400), ("Get", 400)] {
        let mut client = connect(listen).await;
        send(&mut client, format!("{method} / HTTP/1.1\r\nhost: a\r\n\r\n")).await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), expected, "{method}");
    }
}

#[tokio::test]
async fn a_route_matches_the_scheme_that_only_a_trusted_proxy_can_report() {
    for (trusted, expected) in [("127.0.0.0/8", [201, 202, 201]), ("192.0.2.0/24", [201; 3])] {
        let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[free_addr()]));
        app.ports[0].listen.trusted_proxies = vec![trusted.parse().unwrap()];
        let routes = "route = [{ match.scheme = 'https', respond.status = 202 }, { match.scheme = 'http', respond.status = 201 }]";
        serve_with_spec(&proxy, &app, routes).await;
        let mut client = connect(listen).await;
        for (header, expected) in ["", "x-forwarded-proto: https\r\n", ""].into_iter().zip(expected) {
            send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{header}\r\n")).await;
            assert_eq!(status(&read_response(&mut client).await.0), expected, "{trusted} {header}");
        }
    }
}
