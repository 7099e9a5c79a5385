//! Tests the proxying of HTTP/1.x requests.

use std::time::Duration;

use flotilla_proxy::{
    App,
    model::{EditConfig, PathMatch, Protocol::Http, RouteSettings},
};
use flotilla_spec::Mirror;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::Instant,
};

use crate::{
    dual_stack::{black_hole, dual_stack_listeners},
    support::*,
};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

/// Sends `request` through a new proxy to an origin that replies with `canned_response`. The response is not read.
async fn send_via_proxy(
    canned_response: &str,
    after: AfterResponse,
    request: &str,
) -> (TcpStream, Origin, flotilla_proxy::Proxy) {
    let origin = Origin::respond_once(canned_response, after).await;
    let (proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, request).await;
    (client, origin, proxy)
}

async fn connect_to_new_proxy(
    origin: &Origin,
    change: impl FnOnce(&mut App),
) -> (flotilla_proxy::Proxy, TcpStream) {
    let proxy = proxy();
    let (mut config, listen) = app(Http, &[origin.address]);
    change(&mut config);
    serve(&proxy, &config).await;
    (proxy, connect(listen).await)
}

#[tokio::test]
async fn requests_on_one_connection_reuse_one_upstream_connection() {
    let origin = Origin::http("hello").await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    for _ in 0..50 {
        assert_eq!(get(&mut client, "/").await, (200, "hello".to_owned()));
    }
    assert_eq!(origin.accepted(), 1);
}

#[tokio::test]
async fn pipelined_requests_get_their_responses_in_order() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let path = head.split(' ').nth(1).unwrap().to_owned();
                let reply = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{path}", path.len());
                send(&mut stream, reply).await;
            }
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    let requests: String = (0..20).map(|n| format!("GET /{n} HTTP/1.1\r\nhost: a\r\n\r\n")).collect();
    send(&mut client, requests).await;
    for n in 0..20 {
        assert_eq!(read_response(&mut client).await.1, format!("/{n}"));
    }
}

#[tokio::test]
async fn routes_select_the_pool_and_unmatched_requests_get_404() {
    let (api, web) = (Origin::http("api").await, Origin::http("web").await);
    let (_proxy, mut client) = connect_to_new_proxy(&web, |app| {
        let default = app.pools.remove("default").unwrap();
        app.pools.insert("web".into(), default);
        app.pools.insert("api".into(), pool(&[api.address]));
        let route = |name: &str, path: &str| RouteSettings {
            paths: vec![PathMatch::Prefix(path.into())],
            ..RouteSettings::hosts(name, Vec::<String>::new(), name)
        };
        app.routes = vec![route("api", "/api"), route("web", "/web")];
    })
    .await;
    assert_eq!(get(&mut client, "/api/x").await, (200, "api".into()));
    assert_eq!(get(&mut client, "/web").await, (200, "web".into()));
    assert_eq!(get(&mut client, "/other").await.0, 404);
    assert_eq!(get(&mut client, "/api").await, (200, "api".into()));
}

#[tokio::test]
async fn each_upstream_failure_has_its_own_status_code() {
    let silent = Origin::new(|stream| Box::pin(hold(stream))).await;
    let (_proxy, mut client) =
        connect_to_new_proxy(&silent, |app| app.pools.get_mut("default").unwrap().targets.clear()).await;
    assert_eq!(get(&mut client, "/").await.0, 503);
    assert_eq!(get(&mut client, "/").await.0, 503, "the connection stays open");

    let (_proxy, listen) = serve_targets(Http, &[free_addr(), free_addr()]).await;
    let mut client = connect(listen).await;
    assert_eq!(get(&mut client, "/").await.0, 502);
    assert_eq!(get(&mut client, "/").await.0, 502);

    let (_proxy, mut client) =
        connect_to_new_proxy(&silent, |app| app.timeouts.response_header = Some(Duration::from_millis(200)))
            .await;
    assert_eq!(get(&mut client, "/").await.0, 504);
    assert_eq!(get(&mut client, "/").await.0, 504);

    let (mut client, _origin, _proxy) = send_via_proxy("nonsense\r\n\r\n", AfterResponse::Hold, GET).await;
    assert_eq!(status(&read_response(&mut client).await.0), 502);

    let (mut client, _origin, _proxy) =
        send_via_proxy("", AfterResponse::Close, "POST / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(status(&read_response(&mut client).await.0), 502);

    // A listener with a full accept queue does not reply to SYNs.
    let (_, full) = dual_stack_listeners(1).await;
    let _queued = black_hole(&full, 1).await;
    let (_proxy, mut client) = connect_to_new_proxy(&silent, |app| {
        app.pools.get_mut("default").unwrap().targets[0].address = full.local_addr().unwrap().to_string();
        app.timeouts.connect = Duration::from_millis(300);
    })
    .await;
    assert_eq!(get(&mut client, "/").await.0, 504);
}

#[tokio::test]
async fn an_endpoint_that_refuses_connections_is_skipped() {
    let origin = Origin::http("here").await;
    let (_proxy, listen) = serve_targets(Http, &[free_addr(), free_addr(), origin.address]).await;
    for _ in 0..10 {
        assert_eq!(get(&mut connect(listen).await, "/").await, (200, "here".into()));
    }
}

#[tokio::test]
async fn responses_without_a_body_keep_the_connection_open() {
    for (request, reply, want) in [
        ("HEAD / HTTP/1.1", "HTTP/1.1 200 OK\r\ncontent-length: 500\r\n\r\n", Some("500")),
        ("HEAD / HTTP/1.1", "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", Some("0")),
        ("GET / HTTP/1.1", "HTTP/1.1 204 No Content\r\n\r\n", None),
        ("DELETE / HTTP/1.1", "HTTP/1.1 204 No Content\r\ncontent-length: 500\r\n\r\n", None),
        ("GET / HTTP/1.1", "HTTP/1.1 304 Not Modified\r\ntransfer-encoding: chunked\r\n\r\n", None),
        ("GET / HTTP/1.1", "HTTP/1.1 304 Not Modified\r\netag: \"x\"\r\n\r\n", None),
    ] {
        let origin = Origin::new(move |mut stream| {
            Box::pin(async move {
                while read_head(&mut stream).await.is_ok() {
                    send(&mut stream, reply).await;
                }
            })
        })
        .await;
        let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
        let mut client = connect(listen).await;
        for _ in 0..3 {
            send(&mut client, format!("{request}\r\nhost: a\r\n\r\n")).await;
            let head = read_head(&mut client).await.unwrap();
            assert_eq!(header_value(&head, "content-length"), want, "{head}");
        }
        // The target might still send the body that it has announced.
        assert_eq!(
            origin.accepted(),
            if reply.contains(": 500") || reply.contains("chunked") { 3 } else { 1 },
            "{reply}"
        );
    }
}

#[tokio::test]
async fn a_close_delimited_response_is_chunked_for_the_client() {
    let (mut client, _origin, _proxy) =
        send_via_proxy("HTTP/1.0 200 OK\r\n\r\nhello", AfterResponse::Close, GET).await;
    let head = read_head(&mut client).await.unwrap();
    assert_eq!((status(&head), header_value(&head, "transfer-encoding")), (200, Some("chunked")));
    assert_eq!(receive(&mut client, 15).await, b"5\r\nhello\r\n0\r\n\r\n");
}

#[tokio::test]
async fn a_truncated_response_causes_a_reset_and_never_a_clean_close() {
    for after in [AfterResponse::Close, AfterResponse::Reset] {
        for reply in [
            "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhalf",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n",
        ] {
            let (mut client, _origin, _proxy) = send_via_proxy(reply, after, GET).await;
            assert_reset(&mut client).await;
        }
    }
}

#[tokio::test]
async fn an_idempotent_request_is_retried_when_its_pooled_connection_closes() {
    let origin = Origin::close_at_second_request().await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    for n in 1..10 {
        assert_eq!(get(&mut client, "/?a=b").await, (200, "ok".into()));
        assert_eq!(origin.accepted(), n);
    }
    send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n").await;
    assert_eq!(
        status(&read_response(&mut client).await.0),
        502,
        "a non-idempotent request must not be retried"
    );
}

#[tokio::test]
async fn an_idle_pooled_connection_that_was_closed_is_not_used() {
    let origin =
        Origin::respond_once("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", AfterResponse::Close).await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    for _ in 0..5 {
        send(&mut client, "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n").await;
        assert_eq!(status(&read_response(&mut client).await.0), 200);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

const MIB: usize = 1024 * 1024;

#[tokio::test]
async fn large_bodies_stream_both_ways() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let head = read_head(&mut stream).await.unwrap();
            let mut left: usize = header_value(&head, "content-length").unwrap().parse().unwrap();
            send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {left}\r\n\r\n")).await;
            let mut buffer = vec![0; 64 * 1024];
            while left > 0 {
                let n = stream.read(&mut buffer).await.unwrap();
                stream.write_all(&buffer[..n]).await.unwrap();
                left -= n;
            }
            hold(stream).await;
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    let total = 32 * MIB;
    send(&mut client, format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {total}\r\n\r\n")).await;
    assert_eq!(
        status(&read_head(&mut client).await.unwrap()),
        200,
        "the response starts before the request body"
    );
    let (mut read, mut write) = client.split();
    let upload = async {
        let chunk = vec![b'x'; MIB];
        for _ in 0..32 {
            write.write_all(&chunk).await.unwrap();
        }
    };
    let download = async {
        let mut buffer = vec![0; MIB];
        let mut got = 0;
        while got < total {
            let n = read.read(&mut buffer).await.unwrap();
            assert!(n > 0 && buffer[..n].iter().all(|byte| *byte == b'x'));
            got += n;
        }
    };
    tokio::join!(upload, download);
}

/// A test origin that responds with the length of the request body, or with `wrong` if the body is not the expected
/// sequence of 32-bit counters.
async fn verifying_origin() -> Origin {
    Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let mut body = vec![0; header_value(&head, "content-length").unwrap().parse().unwrap()];
                stream.read_exact(&mut body).await.unwrap();
                let is_right = body.iter().zip(counter_bytes()).all(|(byte, want)| *byte == want);
                let reply = if is_right { body.len().to_string() } else { "wrong".to_owned() };
                let length = reply.len();
                send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{reply}"))
                    .await;
            }
        })
    })
    .await
}

/// Returns the bytes of consecutive 32-bit counters as a test payload, so that lost or reordered bytes are detected.
fn counter_bytes() -> impl Iterator<Item = u8> {
    (0_u32..).flat_map(u32::to_le_bytes)
}

#[tokio::test]
async fn pipelined_uploads_arrive_intact_whether_spliced_or_copied() {
    let origin = verifying_origin().await;
    let proxy = proxy();
    let (mut app, listen) = app(Http, &[origin.address]);
    serve(&proxy, &app).await;
    // Sizes around the splice threshold and around the sizes of the buffers and pipes on the path.
    let kib = 1024;
    let sizes = [0, 1, 24, 32, 64, 256, 1024, 3000].into_iter().flat_map(|size| [size * kib, size * kib + 1]);
    let sizes: Vec<usize> = sizes.collect();
    // A mirror needs a copy, so mirrored bodies pass through user space.
    for is_mirrored in [false, true] {
        if is_mirrored {
            app.generation += 1;
            let mirror = Mirror { pool: "default".to_owned(), percent: 100, max_body_size: 8 << 20 };
            app.routes = vec![modified(RouteSettings::hosts("all", ["a"], "default"), |it| {
                it.spec.mirror = Some(mirror)
            })];
            serve(&proxy, &app).await;
        }
        let mut client = connect(listen).await;
        let (mut read, mut write) = client.split();
        let upload = async {
            for size in &sizes {
                let mut request =
                    format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {size}\r\n\r\n").into_bytes();
                request.extend(counter_bytes().take(*size));
                write.write_all(&request).await.unwrap();
            }
        };
        let want: Vec<String> = sizes.iter().map(usize::to_string).collect();
        let download = async {
            let mut got = String::new();
            while got.matches("\r\n\r\n").count() < want.len() || !got.ends_with(want.last().unwrap()) {
                let mut buffer = [0; 4096];
                let n = tokio::time::timeout(TIMEOUT, read.read(&mut buffer))
                    .await
                    .expect("timed out waiting for a response");
                let n = n.unwrap();
                assert!(n > 0, "{got}");
                got += std::str::from_utf8(&buffer[..n]).unwrap();
            }
            got
        };
        let ((), got) = tokio::join!(upload, download);
        let bodies: Vec<&str> =
            got.split("\r\n\r\n").skip(1).map(|rest| rest.split("HTTP/").next().unwrap()).collect();
        assert_eq!(bodies, want);
    }
}

#[tokio::test]
async fn an_upload_continues_while_the_client_does_not_read_the_response() {
    let (got, mut receiver) = tokio::sync::mpsc::channel(1);
    let total = 8 * MIB;
    let origin = Origin::new(move |mut stream| {
        let got = got.clone();
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            let (mut read, mut write) = stream.split();
            // Larger than all buffers on the return path.
            let reply = async {
                write.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 33554432\r\n\r\n").await.unwrap();
                let _stopped = write.write_all(&vec![b'y'; 32 * MIB]).await;
            };
            let upload = async {
                let mut body = vec![0; total];
                read.read_exact(&mut body).await.unwrap();
                got.send(()).await.unwrap();
            };
            tokio::join!(reply, upload);
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {total}\r\n\r\n")).await;
    tokio::time::timeout(TIMEOUT, client.write_all(&vec![b'x'; total]))
        .await
        .expect("the upload stalled")
        .unwrap();
    tokio::time::timeout(TIMEOUT, receiver.recv())
        .await
        .expect("timed out waiting for the whole upload")
        .unwrap();
}

#[tokio::test]
async fn a_slow_reader_causes_backpressure_instead_of_filling_memory() {
    let (sent, receiver) = tokio::sync::watch::channel(0);
    let origin = Origin::new(move |mut stream| {
        let sent = sent.clone();
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await;
            let chunk = [b"10000\r\n".to_vec(), vec![b'x'; 0x10000], b"\r\n".to_vec()].concat();
            for _ in 0..4096 {
                if stream.write_all(&chunk).await.is_err() {
                    return;
                }
                sent.send_modify(|n| *n += 0x10000);
            }
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, GET).await;
    let mut before = usize::MAX;
    while before != *receiver.borrow() {
        before = *receiver.borrow();
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    assert!(before < 64 * MIB, "{before} bytes of 256 MiB were read from the origin");
}

#[tokio::test]
async fn a_chunked_request_body_is_forwarded_for_any_method() {
    for method in ["POST", "GET"] {
        let (got, mut receiver) = tokio::sync::mpsc::channel(1);
        let origin = Origin::new(move |mut stream| {
            let got = got.clone();
            Box::pin(async move {
                let head = read_head(&mut stream).await.unwrap();
                assert_eq!(header_value(&head, "transfer-encoding"), Some("chunked"), "{head}");
                let mut body = Vec::new();
                while !body.ends_with(b"0\r\n\r\n") {
                    body.push(stream.read_u8().await.unwrap());
                }
                got.send(String::from_utf8(body).unwrap()).await.unwrap();
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
                hold(stream).await;
            })
        })
        .await;
        let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
        let mut client = connect(listen).await;
        let head = format!("{method} / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n");
        send(&mut client, format!("{head}5;x=y\r\nhello\r\n0\r\n\r\n")).await;
        assert_eq!(receiver.recv().await.unwrap(), "5\r\nhello\r\n0\r\n\r\n");
        assert_eq!(status(&read_response(&mut client).await.0), 200);
    }
}

const EXPECT: &str = "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\nexpect: 100-continue\r\n\r\n";

#[tokio::test]
async fn a_100_continue_from_the_origin_is_forwarded_to_the_client() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                assert_eq!(header_value(&head, "expect"), Some("100-continue"), "{head}");
                send(&mut stream, "HTTP/1.1 100 Continue\r\n\r\n").await;
                assert_eq!(receive(&mut stream, 5).await, b"hello");
                send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            }
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    for _ in 0..3 {
        send(&mut client, EXPECT).await;
        assert_eq!(status(&read_head(&mut client).await.unwrap()), 100);
        send(&mut client, "hello").await;
        assert_eq!(status(&read_response(&mut client).await.0), 200);
    }
}

#[tokio::test]
async fn a_client_that_expects_100_may_get_a_final_response_instead() {
    let reply = "HTTP/1.1 413 Content Too Large\r\ncontent-length: 0\r\n\r\n";
    let (mut client, _origin, _proxy) = send_via_proxy(reply, AfterResponse::Hold, EXPECT).await;
    let (head, _) = read_response(&mut client).await;
    assert_eq!((status(&head), header_value(&head, "connection")), (413, Some("close")));
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
}

#[tokio::test]
async fn an_origin_that_starts_a_stream_instead_of_sending_100_gets_the_body() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await;
            assert_eq!(receive(&mut stream, 5).await, b"hello");
            send(&mut stream, "0\r\n\r\n").await;
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, EXPECT).await;
    for expected in [100, 200] {
        assert_eq!(status(&read_head(&mut client).await.unwrap()), expected);
    }
    send(&mut client, "hello").await;
    assert_eq!(receive(&mut client, 5).await, b"0\r\n\r\n");
}

#[tokio::test]
async fn an_origin_that_ignores_expect_100_gets_the_body_after_a_timeout() {
    let origin = Origin::http("ok").await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, EXPECT).await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 100);
    send(&mut client, "hello").await;
    assert_eq!(read_response(&mut client).await.1, "ok");
}

#[tokio::test]
async fn a_body_over_the_limit_is_rejected_with_or_without_content_length() {
    let origin = Origin::new(|stream| Box::pin(hold(stream))).await;
    for request in [
        "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 11\r\n\r\n",
        "PUT / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nb\r\n01234567890\r\n0\r\n\r\n",
    ] {
        let (_proxy, mut client) = connect_to_new_proxy(&origin, |app| app.limits.max_body_size = 10).await;
        send(&mut client, request).await;
        assert_eq!(status(&read_response(&mut client).await.0), 413, "{request:?}");
        assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
    }
}

#[tokio::test]
async fn a_client_that_reads_only_after_its_upload_still_gets_the_413() {
    let origin = Origin::new(|stream| Box::pin(hold(stream))).await;
    let (_proxy, mut client) = connect_to_new_proxy(&origin, |app| app.limits.max_body_size = 10).await;
    let body = vec![b'x'; 32 * MIB];
    send(&mut client, format!("PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", body.len())).await;
    send(&mut client, body).await;
    assert_eq!(status(&read_response(&mut client).await.0), 413);
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
}

#[tokio::test]
async fn a_slow_request_head_and_an_idle_connection_time_out() {
    let origin = Origin::http("ok").await;
    let timer = Duration::from_secs(1);
    let (_proxy, mut client) = connect_to_new_proxy(&origin, |app| app.timeouts.request_header = timer).await;
    // The head is never complete, and each byte arrives well within the timeout.
    let (mut sent, mut response) = (0, [0; 12]);
    for byte in b"GET / HTTP/1.1\r\nhost: a\r\nx: 0123456789" {
        // The write may fail, because the proxy closes the connection before everything is sent.
        let _ended = client.write_all(&[*byte]).await;
        sent += 1;
        if tokio::time::timeout(timer / 15, client.peek(&mut response)).await.is_ok() {
            break;
        }
    }
    assert!(
        response == *b"HTTP/1.1 408" && sent > 1,
        "{:?} after {sent} bytes",
        String::from_utf8_lossy(&response)
    );

    let timer = Duration::from_secs(1);
    let (_proxy, mut client) = connect_to_new_proxy(&origin, |app| app.timeouts.idle = timer).await;
    let start = Instant::now();
    assert_eq!(get(&mut client, "/").await.0, 200);
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
    // The proxy's clock lags by up to 100 ms, and by more during a stall.
    assert!(start.elapsed() >= timer * 2 / 3, "closed after {:?}", start.elapsed());
}

/// A test pause longer than the idle time after which the proxy parks a keep-alive connection to save memory.
const IDLE: Duration = Duration::from_millis(2_300);

#[tokio::test]
async fn a_parked_connection_resumes_with_its_state() {
    let origin = Origin::http("ok").await;
    let (proxy, mut client) =
        connect_to_new_proxy(&origin, |app| app.limits.max_requests_per_connection = 3).await;
    for _ in 0..2 {
        assert_eq!(get(&mut client, "/").await.0, 200);
        tokio::time::sleep(IDLE).await;
    }
    // A request head in two parts. This is the last request that the connection's limit allows.
    let (one, other) = GET.split_at(10);
    send(&mut client, one).await;
    tokio::time::sleep(IDLE).await;
    send(&mut client, other).await;
    assert_eq!(header_value(&read_head(&mut client).await.unwrap(), "connection"), Some("close"));
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"ok");
    eventually("the connection is closed", || proxy.connections() == 0).await;
}

#[tokio::test]
async fn a_parked_connection_closes_like_any_other() {
    let origin = Origin::http("ok").await;
    let parked = async |idle: Duration| {
        let (proxy, mut client) = connect_to_new_proxy(&origin, |app| app.timeouts.idle = idle).await;
        assert_eq!(get(&mut client, "/").await.0, 200);
        tokio::time::sleep(IDLE).await;
        (proxy, client)
    };

    let by_client = async {
        let (proxy, client) = parked(HOUR).await;
        assert_eq!(proxy.connections(), 1);
        drop(client);
        eventually("the connection is closed", || proxy.connections() == 0).await;
    };
    let by_idle_timeout = async {
        let start = Instant::now();
        let (proxy, mut client) = parked(Duration::from_secs(3)).await;
        assert_eq!(read_to_end(&mut client).await.unwrap(), b"");
        assert!(start.elapsed() >= Duration::from_millis(2_900), "{:?}", start.elapsed());
        eventually("the connection is closed", || proxy.connections() == 0).await;
    };
    let by_force = async {
        let (proxy, mut client) = parked(HOUR).await;
        proxy.cut();
        assert!(read_to_end(&mut client).await.is_err(), "expected a reset");
        eventually("the connection is closed", || proxy.connections() == 0).await;
    };
    // A shutdown closes idle connections after half of its deadline, and resets the others at the end.
    let by_shutdown = async {
        let (proxy, mut client) = parked(HOUR).await;
        let (ended, ()) = tokio::join!(read_to_end(&mut client), proxy.shutdown(Duration::from_secs(5)));
        assert_eq!(ended.unwrap(), b"");
    };
    tokio::join!(by_client, by_idle_timeout, by_force, by_shutdown);
}

#[tokio::test]
async fn an_upgrade_becomes_a_tunnel_that_loses_no_byte() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let head = read_head(&mut stream).await.unwrap();
            assert_eq!(header_value(&head, "upgrade"), Some("chat"), "{head}");
            send(
                &mut stream,
                "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\nfirst",
            )
            .await;
            let (mut read, mut write) = stream.split();
            let _ended = tokio::io::copy(&mut read, &mut write).await;
            write.shutdown().await.unwrap();
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    // Bytes that directly follow the request are not HTTP, and must be neither rejected nor lost.
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n\n\0early")
        .await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 101);
    assert_eq!(receive(&mut client, 12).await, b"first\n\0early");
    send(&mut client, "late").await;
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"late");
}

#[tokio::test]
async fn an_upgrade_that_is_declined_is_an_ordinary_request() {
    let origin = Origin::http("no").await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    let upgrade = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n";
    send(&mut client, format!("{upgrade}{GET}{upgrade}{GET}")).await;
    for _ in 0..4 {
        assert_eq!(read_response(&mut client).await.1, "no");
    }
    let (mut client, _origin, _proxy) = send_via_proxy(
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n",
        AfterResponse::Hold,
        GET,
    )
    .await;
    assert_eq!(
        status(&read_response(&mut client).await.0),
        502,
        "a 101 without an upgrade request is an error"
    );
}

#[tokio::test]
async fn an_http_1_0_client_gets_a_response_without_chunking() {
    let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    let (mut client, _origin, _proxy) =
        send_via_proxy(chunked, AfterResponse::Hold, "GET / HTTP/1.0\r\n\r\n").await;
    let reply = String::from_utf8(read_to_end(&mut client).await.unwrap()).unwrap();
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n") && reply.ends_with("\r\n\r\nok"), "{reply}");
}

#[tokio::test]
async fn a_client_disconnect_cancels_its_request_at_the_origin() {
    let (ended, mut receiver) = tokio::sync::mpsc::channel(1);
    let origin = Origin::new(move |stream| {
        let ended = ended.clone();
        Box::pin(async move {
            hold(stream).await;
            ended.send(()).await.unwrap();
        })
    })
    .await;
    let (proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, GET).await;
    eventually("the request reaches the origin", || origin.accepted() == 1).await;
    reset(client);
    tokio::time::timeout(TIMEOUT, receiver.recv())
        .await
        .expect("timed out waiting for the upstream connection to close")
        .unwrap();
    eventually("nothing is in flight", || proxy.status()[0].pins == 0 && proxy.connections() == 0).await;
}

#[tokio::test]
async fn early_hints_are_forwarded_unchanged_and_the_final_response_has_a_date() {
    let reply = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n\
        HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
    let (mut client, _origin, _proxy) = send_via_proxy(reply, AfterResponse::Hold, GET).await;
    let hints = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n";
    assert_eq!(read_head(&mut client).await.unwrap(), hints);
    assert_eq!(read_head(&mut client).await.unwrap(), "HTTP/1.1 102 Processing\r\n\r\n");
    let (head, body) = read_response(&mut client).await;
    assert_eq!((status(&head), body.as_str()), (200, "ok"));
    assert!(header_value(&head, "date").is_some_and(|date| date.ends_with("GMT")), "{head}");
    // HTTP/1.0 has no interim responses.
    let (mut client, _origin, _proxy) =
        send_via_proxy(reply, AfterResponse::Hold, "GET / HTTP/1.0\r\n\r\n").await;
    assert_eq!(status(&read_response(&mut client).await.0), 200);
}

#[tokio::test]
async fn a_default_response_header_yields_to_that_of_the_target() {
    let origin = Origin::respond_once("HTTP/1.1 204 OK\r\nX-A: own\r\n\r\n", AfterResponse::Hold).await;
    let (_proxy, listen) = crate::route::serve_http_app(&origin, |app| {
        app.routes = vec![crate::route::route("all", "/")];
        app.routes[0].response_headers.set =
            ["?x-a", "?x-b"].map(|name| (name.to_owned(), "default".to_owned())).to_vec();
    })
    .await;
    let mut client = connect(listen).await;
    send(&mut client, GET).await;
    let head = read_head(&mut client).await.unwrap();
    assert_eq!(["x-a", "x-b"].map(|name| header_value(&head, name)), [Some("own"), Some("default")]);
    assert_eq!(head.matches("default").count(), 1, "{head}");
}

#[tokio::test]
async fn response_rules_apply_to_interim_responses_and_host_headers_to_errors() {
    let upgrade = "GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: chat\r\n\r\n";
    let set = vec![("x-frame-options".to_owned(), "DENY".to_owned())];
    for (request, response, expected) in [
        (GET, "HTTP/1.1 103 Early Hints\r\nx-internal: 1\r\n\r\n", 103),
        (upgrade, "HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: chat\r\nx-internal: 1\r\n\r\n", 101),
        (GET, "not HTTP\r\n\r\n", 502),
    ] {
        let origin = Origin::respond_once(response, AfterResponse::Hold).await;
        let (_proxy, listen) = crate::route::serve_http_app(&origin, |app| {
            let response_headers =
                EditConfig { set: set.clone(), add: vec![], remove: vec!["x-internal".into()] };
            let all = RouteSettings { response_headers, ..crate::route::route("all", "/") };
            (app.routes, app.host_headers) = (vec![all], set.clone());
        })
        .await;
        let mut client = connect(listen).await;
        send(&mut client, request).await;
        let head = read_head(&mut client).await.unwrap();
        let headers = ["x-frame-options", "x-internal"].map(|name| header_value(&head, name));
        assert_eq!((status(&head), headers), (expected, [Some("DENY"), None]), "{head}");
    }
}

#[tokio::test]
async fn only_an_idempotent_body_is_sent_again_after_the_target_closes_an_idle_connection() {
    // Responds to one request per connection with its body, and closes when the next one has arrived.
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            let (_, body) = read_response(&mut stream).await;
            send(&mut stream, format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
                .await;
            let _closed = read_head(&mut stream).await;
        })
    })
    .await;
    for (method, length, expected) in [("PUT", 1, 200), ("PUT", 65_536, 200), ("POST", 1, 502)] {
        let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
        let (mut client, body) = (connect(listen).await, "x".repeat(length));
        for expected in [200, expected] {
            let head = format!("{method} / HTTP/1.1\r\nHost: a\r\ncontent-length: {length}\r\n\r\n");
            send(&mut client, head + &body).await;
            let (head, echoed) = read_response(&mut client).await;
            assert_eq!((status(&head), echoed == body), (expected, expected == 200), "{method} {length}");
        }
    }
}

#[tokio::test]
async fn an_idle_connection_is_closed_as_the_target_announces() {
    let closed = std::sync::Arc::new(tokio::sync::Notify::new());
    let on_close = std::sync::Arc::clone(&closed);
    let origin = Origin::new(move |mut stream| {
        let on_close = std::sync::Arc::clone(&on_close);
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, "HTTP/1.1 200 OK\r\nKeep-Alive: timeout=1\r\ncontent-length: 0\r\n\r\n").await;
            hold(stream).await;
            on_close.notify_one();
        })
    })
    .await;
    let (_proxy, listen) = crate::route::serve_http_app(&origin, |app| {
        app.pools.values_mut().for_each(|pool| pool.upstream.idle_timeout = 100 * TIMEOUT);
    })
    .await;
    assert_eq!(get(&mut connect(listen).await, "/").await.0, 200);
    tokio::time::timeout(TIMEOUT, closed.notified()).await.expect("the proxy closes the connection");
}

#[tokio::test]
async fn a_request_target_is_forwarded_with_its_characters_unchanged() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let target = head.split(' ').nth(1).unwrap();
                send(
                    &mut stream,
                    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{target}", target.len()),
                )
                .await;
            }
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    // Request targets as browsers send them, as scripts send them, and percent-encoded: all are forwarded unchanged.
    for target in ["/?q=`x`|{y}^'", "/<a>\"b\"[c]\\?d=<e>", "/%60%3c%C3%A9?%22"] {
        assert_eq!(get(&mut client, target).await, (200, target.to_owned()));
    }
    for target in ["/a#b", "/?a#b", "/a\x01", "/?a\x7f", "/a b"] {
        assert_eq!(get(&mut connect(listen).await, target).await.0, 400, "{target:?}");
    }
}

#[tokio::test]
async fn idle_connections_are_cheap() {
    if passed_in_own_process().await {
        return;
    }
    let origin = Origin::http("ok").await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let before = resident_bytes();
    let mut clients = Vec::new();
    for _ in 0..500 {
        let mut client = connect(listen).await;
        assert_eq!(get(&mut client, "/").await.0, 200);
        clients.push(client);
    }
    let each = resident_bytes().saturating_sub(before) / clients.len();
    // The clients and the origin run in this process too, so this is a ceiling and not a measurement.
    assert!(each < 128 * 1024, "{each} bytes for one idle connection");
}

/// Returns the resident memory (RSS) of this process, in bytes.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

#[tokio::test]
async fn the_first_request_of_a_client_never_fails_on_a_pooled_connection() {
    use crate::any_client::{Site, VERSIONS};
    let no_body = || tokio::sync::mpsc::channel(1).1;
    for version in VERSIONS {
        let origin = Origin::close_at_second_request().await;
        let site = Site::new(&[origin.address], |_| ()).await;
        for _ in 0..2 {
            assert_eq!(site.client(version).await.get("/", &[]).await.status, 200, "{version:?}");
            assert_eq!(site.client(version).await.post(&[], 0, no_body()).await.status, 200, "{version:?}");
        }
        let origin = Origin::http("").await;
        let site = Site::new(&[origin.address], |_| ()).await;
        let client = site.client(version).await;
        for _ in 0..3 {
            client.post(&[], 0, no_body()).await;
        }
        site.client(version).await.get("/", &[]).await;
        assert_eq!(origin.accepted(), 1, "other requests reuse connections: {version:?}");
    }
}

#[tokio::test]
async fn a_connection_that_is_not_reused_ends_cleanly_and_frees_its_port() {
    for (max_idle, method, header) in [(0, "GET", ""), (8, "POST", ""), (8, "GET", "connection: close\r\n")] {
        let target = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, (mut app, listen)) =
            (proxy_with(|config| config.workers = 1), app(Http, &[target.local_addr().unwrap()]));
        app.pools.get_mut("default").unwrap().upstream.max_idle = max_idle;
        serve(&proxy, &app).await;
        let exchange = async || {
            let mut client = connect(listen).await;
            send(&mut client, format!("{method} / HTTP/1.1\r\nhost: a\r\n\r\n")).await;
            let mut upstream = target.accept().await.unwrap().0;
            read_head(&mut upstream).await.unwrap();
            send(&mut upstream, format!("HTTP/1.1 200 OK\r\n{header}content-length: 0\r\n\r\n")).await;
            read_response(&mut client).await;
            upstream
        };
        let (mut first, _second) = (exchange().await, exchange().await);
        let reset = tokio::time::timeout(TIMEOUT, first.ready(tokio::io::Interest::ERROR)).await;
        assert!(reset.is_ok(), "{max_idle} {method} {header}");
        assert_eq!(first.read(&mut [0]).await.unwrap(), 0);
    }
}
