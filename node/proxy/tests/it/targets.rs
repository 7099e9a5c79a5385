//! Tests with upstream targets that violate the protocol, respond early, are slow or are unhealthy.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_proxy::model::{Action, Protocol, RouteSettings, SplitConfig, UpstreamTlsSettings};
use flotilla_spec::{Check, CheckKind, HashOn, Policy, UpstreamProtocol, UpstreamTls};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::{any_client::*, support::*, tls_support::TestCa};

const MIB: usize = 1024 * 1024;
/// A body size in bytes that exceeds what the socket buffers of an upstream connection can hold.
const LARGE: usize = 12 * MIB;

/// A body of `length` bytes that is available immediately.
fn body_of(length: usize) -> mpsc::Receiver<Bytes> {
    let (body, chunks) = mpsc::channel(1);
    body.try_send(vec![0; length].into()).unwrap();
    chunks
}

fn tls_with(ca: &std::path::Path) -> Option<UpstreamTlsSettings> {
    Some(UpstreamTlsSettings {
        spec: UpstreamTls { server_name: Some("target.test".into()), ..UpstreamTls::default() },
        ca: ca.to_owned(),
        ..UpstreamTlsSettings::default()
    })
}

async fn skip_head<S: AsyncRead + Unpin>(stream: S) -> BufReader<S> {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
    stream
}

#[tokio::test]
async fn non_conforming_responses_reach_clients_of_every_version() {
    let cookies = "set-cookie: a=b\r\n".repeat(150);
    let response = format!(
        "HTTP/1.2  200  OK\r\nx-a: b \t\r\nx-c: d\x1be\r\n{cookies}content-length: 2\r\nContent-Length: 2, 2\r\nconnection: close\r\n\r\nok"
    );
    let origin = Origin::respond_once(response, AfterResponse::Close).await;
    let site = Site::new(&[origin.address], |_| ()).await;
    for version in VERSIONS {
        let Response { status, headers, body } = site.client(version).await.get("/", &[]).await;
        assert_eq!((status, &*body), (200, "ok"), "{version:?}");
        assert_eq!([&headers["x-a"], &headers["x-c"]], ["b", "d e"]);
        assert_eq!(
            ["set-cookie", "content-length"].map(|name| headers.get_all(name).iter().count()),
            [150, 1]
        );
    }
}

#[tokio::test]
async fn chunk_lines_that_end_in_a_bare_lf_are_re_encoded() {
    let response =
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\nconnection: close\r\n\r\n1\no\n1\r\nk\n0\nt: v\n\n";
    let origin = Origin::respond_once(response, AfterResponse::Hold).await;
    let site = Site::new(&[origin.address], |_| ()).await;
    for version in VERSIONS {
        assert_eq!(site.client(version).await.get("/", &[]).await.body, "ok", "{version:?}");
    }
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    let received = String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap();
    assert!(received.ends_with("\r\n\r\n2\r\nok\r\n0\r\nt: v\r\n\r\n"), "{received:?}");
}

#[tokio::test]
async fn a_204_loses_its_content_length_and_a_304_keeps_it() {
    for (status, expected) in [(204, None), (304, Some("5"))] {
        let response = format!("HTTP/1.1 {status} x\r\ncontent-length: 5\r\nconnection: close\r\n\r\n");
        let origin = Origin::respond_once(response, AfterResponse::Hold).await;
        let site = Site::new(&[origin.address], |_| ()).await;
        for version in VERSIONS {
            let response = site.client(version).await.get("/", &[]).await;
            let length = response.headers.get("content-length").map(|length| length.to_str().unwrap());
            assert_eq!((response.status, length, &*response.body), (status, expected, ""), "{version:?}");
        }
    }
}

#[tokio::test]
async fn a_body_after_the_response_to_a_head_request_reaches_no_client() {
    const HEAD: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    const BODY: &str = "5\r\nstray\r\n0\r\n\r\n";
    for is_late in [false, true] {
        let origin = Origin::new(move |mut stream| {
            Box::pin(async move {
                if read_head(&mut stream).await.unwrap().starts_with("GET") {
                    return send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
                }
                send(&mut stream, [HEAD, if is_late { "" } else { BODY }].concat()).await;
                if read_head(&mut stream).await.is_ok() {
                    send(&mut stream, BODY).await;
                }
            })
        })
        .await;
        let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
        let mut client = connect(listen).await;
        send(&mut client, "HEAD / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), 200);
        let (status, body) = get(&mut client, "/").await;
        assert!(status == 200 && !body.contains("stray"), "{status} {body}");
    }
}

#[tokio::test]
async fn the_connection_of_a_declined_upgrade_is_not_reused() {
    let origin = Origin::http("no").await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n").await;
    assert_eq!(read_response(&mut client).await.1, "no");
    let before = origin.accepted();
    assert_eq!(get(&mut client, "/").await.0, 200);
    assert_eq!(origin.accepted(), before + 1);
}

#[tokio::test]
async fn a_502_for_too_many_headers_names_the_limit() {
    let origin = Origin::respond_once(
        format!("HTTP/1.1 200 OK\r\n{}\r\n", "a: b\r\n".repeat(1001)),
        AfterResponse::Hold,
    )
    .await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let (status, body) = get(&mut connect(listen).await, "/").await;
    assert!(status == 502 && body.contains("1000 headers"), "{status} {body}");
}

#[tokio::test]
async fn many_interim_responses_and_many_trailers_are_forwarded() {
    let (interim, trailers) = ("HTTP/1.1 102 Processing\r\n\r\n".repeat(50), "t: v\r\n".repeat(50));
    let response =
        format!("{interim}HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n{trailers}\r\n");
    let origin = Origin::respond_once(response, AfterResponse::Hold).await;
    let (_proxy, listen) = serve_targets(Protocol::Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    let received = String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap();
    assert!(
        received.starts_with(&interim) && received.ends_with(&format!("0\r\n{trailers}\r\n")),
        "{received}"
    );
}

#[tokio::test]
async fn a_426_keeps_its_upgrade_header_for_http1_clients() {
    let response =
        "HTTP/1.1 426 x\r\nupgrade: websocket\r\nconnection: upgrade, close\r\ncontent-length: 0\r\n\r\n";
    let origin = Origin::respond_once(response, AfterResponse::Close).await;
    let site = Site::new(&[origin.address], |_| ()).await;
    for version in VERSIONS {
        let Response { status, headers, .. } = site
            .client(version)
            .await
            .get("/", &[("connection", "close")][..usize::from(version == Version::Http1)])
            .await;
        let got =
            ["upgrade", "connection"].map(|name| headers.get(name).map(|value| value.to_str().unwrap()));
        let expected =
            if version == Version::Http1 { [Some("websocket"), Some("upgrade, close")] } else { [None; 2] };
        assert_eq!((status, got), (426, expected), "{version:?}");
    }
}

#[tokio::test]
async fn a_target_may_close_tls_without_close_notify_unless_its_body_is_incomplete() {
    let ca = TestCa::new();
    ca.issue("target", &["target.test"]);
    let (_directory, root) = ca.root_file();
    for (request, response, ending) in [
        ("connection: upgrade\r\nupgrade: x", "101 x\r\nconnection: upgrade\r\nupgrade: x", Some("bye")),
        ("connection: close", "200 x", Some("bye\r\n0\r\n\r\n")),
        ("connection: close", "200 x\r\ncontent-length: 4", None),
    ] {
        let acceptor = ca.acceptor("target");
        let origin = Origin::new(move |stream| {
            let acceptor = acceptor.clone();
            Box::pin(async move {
                let mut stream = skip_head(acceptor.accept(stream).await.unwrap()).await;
                stream.write_all(format!("HTTP/1.1 {response}\r\n\r\nbye").as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
            })
        })
        .await;
        let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[origin.address]));
        app.pools.get_mut("default").unwrap().tls = tls_with(&root);
        serve(&proxy, &app).await;
        let mut client = connect(listen).await;
        send(&mut client, format!("GET / HTTP/1.1\r\nhost: a\r\n{request}\r\n\r\n")).await;
        match ending {
            Some(ending) => {
                assert!(read_to_end(&mut client).await.unwrap().ends_with(ending.as_bytes()), "{response}")
            }
            None => assert_reset(&mut client).await,
        }
    }
}

/// Acts as a test origin that responds with 202 before reading the request body, and then sends the number of body
/// bytes received to the `report` channel.
async fn accept_early(stream: impl AsyncRead + AsyncWrite + Unpin, length: usize, report: mpsc::Sender<u64>) {
    let mut stream = skip_head(stream).await;
    stream.write_all(b"HTTP/1.1 202 x\r\nconnection: close\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
    stream.flush().await.unwrap();
    let received = tokio::io::copy(&mut stream.take(length as u64), &mut tokio::io::sink()).await;
    report.try_send(received.unwrap_or(0)).unwrap();
}

#[tokio::test]
async fn an_upload_continues_after_an_early_success() {
    let ca = TestCa::new();
    ca.issue("target", &["target.test"]);
    let (_directory, root) = ca.root_file();
    let (report, mut reports) = mpsc::channel(1);
    for acceptor in [None, Some(ca.acceptor("target"))] {
        let (tls, report) = (acceptor.as_ref().and(tls_with(&root)), report.clone());
        let origin = Origin::new(move |stream| {
            let (acceptor, report) = (acceptor.clone(), report.clone());
            Box::pin(async move {
                match acceptor {
                    Some(acceptor) => accept_early(acceptor.accept(stream).await.unwrap(), MIB, report).await,
                    None => accept_early(stream, MIB, report).await,
                }
            })
        })
        .await;
        let site = Site::new(&[origin.address], |app| app.pools.get_mut("default").unwrap().tls = tls).await;
        for version in VERSIONS {
            let (client, (body, chunks)) = (site.client(version).await, mpsc::channel(1));
            assert_eq!(client.post(&[], MIB, chunks).await.body, "ok");
            body.try_send(vec![0; MIB].into()).unwrap();
            drop(body);
            assert_eq!(timeout(TIMEOUT, reports.recv()).await, Ok(Some(MIB as u64)), "{version:?}");
        }
    }
}

#[tokio::test]
async fn a_client_that_stalls_after_an_early_success_is_closed_without_a_reset() {
    let timer = Duration::from_millis(1500);
    let (report, mut reports) = mpsc::channel(1);
    let origin = Origin::new(move |stream| Box::pin(accept_early(stream, 9, report.clone()))).await;
    let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[origin.address]));
    app.timeouts.request_body = timer;
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nabc").await;
    let response = read_to_end(&mut client).await.unwrap();
    assert!(!response.starts_with(b"HTTP/1.1 408"), "the target did not respond in time");
    assert!(response.ends_with(b"ok"));
    assert_eq!(timeout(TIMEOUT, reports.recv()).await, Ok(Some(3)));
}

#[tokio::test]
async fn a_stalled_upload_is_a_504_if_the_target_stalls_and_a_408_if_the_client_does() {
    let http1 = Origin::new(|stream| {
        Box::pin(async move {
            let _unread = stream;
            std::future::pending::<()>().await;
        })
    });
    let http2 = Origin::new(|stream| {
        Box::pin(async move {
            let (mut connection, mut unread) = (h2::server::handshake(stream).await.unwrap(), Vec::new());
            while let Some(request) = connection.accept().await {
                unread.push(request);
            }
        })
    });
    for (origin, protocol, length) in
        [(http1.await, UpstreamProtocol::Http1, LARGE), (http2.await, UpstreamProtocol::Http2, MIB)]
    {
        let mut site = Site::new(&[origin.address], |app| {
            app.pools.get_mut("default").unwrap().upstream.protocol = protocol;
            app.timeouts.response_header = Some(Duration::from_millis(300));
        })
        .await;
        for version in VERSIONS {
            let response = site.client(version).await.post(&[], length, body_of(length)).await;
            assert_eq!(response.status, 504, "{version:?} to {protocol:?}");
        }
        site.roll_out(|app| {
            app.timeouts.request_body = Duration::from_millis(100);
            app.timeouts.response_header = Some(TIMEOUT * 3);
        })
        .await;
        for version in VERSIONS {
            let (_stalled, chunks) = mpsc::channel(1);
            assert_eq!(
                site.client(version).await.post(&[], 1, chunks).await.status,
                408,
                "{version:?} to {protocol:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_busy_target_may_pause_for_longer_than_the_request_body_timeout() {
    let timer = Duration::from_millis(1500);
    let origin = Origin::new(move |stream| {
        Box::pin(async move {
            let mut stream = skip_head(stream).await;
            sleep(2 * timer).await;
            stream.read_exact(&mut vec![0; LARGE]).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        })
    })
    .await;
    let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[origin.address]));
    app.timeouts.request_body = timer;
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    let head = format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {LARGE}\r\n\r\n");
    client.write_all(&[head.into_bytes(), vec![0; LARGE]].concat()).await.unwrap();
    let (head, _) = read_response(&mut client).await;
    assert!(status(&head) == 200, "{head}");
}

/// A test upstream server that responds to health checks with the status code `check`. To other requests it responds
/// with its own name and 200, or with 503 while the `is_down` flag is set.
async fn server(name: &'static str, check: u16, is_down: &Arc<AtomicBool>) -> Origin {
    let is_down = Arc::clone(is_down);
    Origin::new(move |mut stream| {
        let is_down = Arc::clone(&is_down);
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let usual = if is_down.load(SeqCst) { 503 } else { 200 };
                let status = if head.starts_with("GET /check ") { check } else { usual };
                let more = "a: b\r\n".repeat(120);
                send(
                    &mut stream,
                    format!("HTTP/1.1 {status} x\r\n{more}content-length: {}\r\n\r\n{name}", name.len()),
                )
                .await;
            }
        })
    })
    .await
}

#[tokio::test]
async fn unhealthy_targets_get_no_traffic_even_if_the_only_healthy_one_fails_requests() {
    let is_down = Arc::default();
    let mut servers = vec![server("primary", 200, &is_down).await];
    for _ in 0..3 {
        servers.push(server("replica", 503, &is_down).await);
    }
    let addresses: Vec<_> = servers.iter().map(|server| server.address).collect();
    let site = Site::new(&addresses, |app| {
        app.pools.get_mut("default").unwrap().check = Check {
            kind: CheckKind::Http,
            path: "/check".into(),
            expect: vec![(200, 200)],
            timeout: TIMEOUT,
            ..Check::default()
        };
        app.pools.get_mut("default").unwrap().outlier.status = vec![(503, 503)];
    })
    .await;
    let is_checked =
        || site.proxy.status()[0].targets.iter().all(|target| target.endpoints[0].available.is_some());
    eventually("all targets have been checked", is_checked).await;
    let client = site.client(Version::Http1).await;
    for status in [200, 503, 200] {
        is_down.store(status == 503, SeqCst);
        for _ in 0..20 {
            let response = client.get("/", &[]).await;
            assert_eq!((response.status, &*response.body), (status, "primary"));
        }
    }
}

#[tokio::test]
async fn outliers_are_ejected_without_a_health_check() {
    let bad = server("bad", 200, &Arc::new(AtomicBool::new(true))).await;
    let good = server("good", 200, &Arc::default()).await;
    let site = Site::new(&[bad.address, good.address], |app| {
        app.pools.get_mut("default").unwrap().outlier.status = vec![(503, 503)]
    })
    .await;
    let client = site.client(Version::Http1).await;
    for _ in 0..10 {
        client.get("/", &[]).await;
    }
    eventually("the failing endpoint is ejected", || site.proxy.status()[0].targets[0].endpoints[0].ejected)
        .await;
    for _ in 0..4 {
        assert_eq!(client.get("/", &[]).await.body, "good");
    }
}

/// A test upstream server that responds with its own name, and sets a session cookie for clients that have none.
async fn session_origin(name: &'static str) -> Origin {
    static SESSIONS: AtomicUsize = AtomicUsize::new(0);
    Origin::new(move |mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let cookie = match header_value(&head, "cookie") {
                    Some(_) => "set-cookie: other=1".to_owned(),
                    None => format!("set-cookie: sid={}; Path=/; Max-Age=60", SESSIONS.fetch_add(1, SeqCst)),
                };
                send(&mut stream, format!("HTTP/1.1 200 OK\r\n{cookie}\r\ncontent-length: 3\r\n\r\n{name}"))
                    .await;
            }
        })
    })
    .await
}

#[tokio::test]
async fn a_new_session_sticks_to_its_pool_on_every_node_until_the_pool_has_weight_zero() {
    let (old, new) = (session_origin("old").await, session_origin("new").await);
    let node = async |weight| {
        Site::new(&[old.address], |app| {
            app.pools.insert("canary".into(), pool(&[new.address]));
            let pools = vec![("default".to_owned(), 50), ("canary".to_owned(), weight)];
            let to = Action::Split(SplitConfig { pools, sticky: Some(HashOn::Cookie("sid".into())) });
            app.routes = vec![RouteSettings { action: to, ..crate::route::route("all", "/") }];
        })
        .await
    };
    let (even, reweighted, drained) = (node(50).await, node(1).await, node(0).await);
    let even = even.client(Version::Http1).await;
    let (reweighted, drained) =
        (reweighted.client(Version::Http2).await, drained.client(Version::Http3).await);
    let mut in_canary = 0;
    for _ in 0..40 {
        let first = even.get("/", &[]).await;
        let cookies = first.headers.get_all("set-cookie").iter().map(|cookie| cookie.to_str().unwrap());
        let pairs: Vec<_> =
            cookies.map(|cookie| cookie.strip_suffix("; Path=/; Max-Age=60").unwrap()).collect();
        let cookie = [("cookie", &*pairs.join("; "))];
        for client in [&even, &reweighted] {
            let next = client.get("/", &cookie).await;
            assert_eq!((&next.body, next.headers.get_all("set-cookie").iter().count()), (&first.body, 1));
        }
        assert_eq!(drained.get("/", &cookie).await.body, "old");
        in_canary += usize::from(first.body == "new");
    }
    assert!((1..40).contains(&in_canary), "{in_canary}");
}

#[tokio::test]
async fn an_undrained_target_starts_slowly() {
    let (a, b, proxy) = (Origin::http("a").await, Origin::http("b").await, proxy());
    let (mut app, listen) = app(Protocol::Http, &[a.address, b.address]);
    serve(&proxy, &app).await;
    // Both targets inherit their full weight.
    let balance = &mut app.pools.get_mut("default").unwrap().balance;
    (balance.policy, balance.slow_start) = (Policy::RoundRobin, HOUR);
    app.generation += 1;
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    let mut share = async || {
        let mut percent = 0;
        for _ in 0..100 {
            percent += usize::from(get(&mut client, "/").await.1 == "b");
        }
        percent
    };
    let restart = async {
        proxy.set_weights("web", &[(b.address.to_string(), 0)].into());
        while share().await > 0 {}
        proxy.set_weights("web", &[].into());
        while share().await == 0 {}
        share().await
    };
    let share = tokio::time::timeout(TIMEOUT * 3, restart).await.unwrap();
    assert!((1..20).contains(&share), "{share} %");
}

#[tokio::test]
async fn a_tcp_session_negotiates_no_http_version_although_its_app_has_an_http_port() {
    let authority = TestCa::new();
    authority.issue("web", &["web.test"]);
    let (acceptor, (_root, ca)) = (authority.acceptor_with("web", &["h2"]), authority.root_file());
    let origin = Origin::new(move |stream| {
        let accept = acceptor.accept(stream);
        Box::pin(async move {
            let mut stream = accept.await.unwrap();
            let protocol = stream.get_ref().1.alpn_protocol().unwrap_or(b"no").to_vec();
            stream.write_all(&protocol).await.unwrap();
            stream.shutdown().await.unwrap();
        })
    })
    .await;
    let (proxy, (mut both, listen)) = (proxy(), app(Protocol::Tcp, &[origin.address]));
    both.ports.extend(app(Protocol::Http, &[origin.address]).0.ports);
    both.pools.get_mut("default").unwrap().tls = Some(UpstreamTlsSettings {
        spec: UpstreamTls { server_name: Some("web.test".to_owned()), ..UpstreamTls::default() },
        ca,
        ..UpstreamTlsSettings::default()
    });
    serve(&proxy, &both).await;
    assert_eq!(receive(&mut connect(listen).await, 2).await, b"no");
}
