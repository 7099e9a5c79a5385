//! Tests of connections on which one side closes before the other: clients that half-close after their request, and
//! origins that abort.

use std::{io, io::Read, time::Duration};

use flotilla_proxy::{
    App, Proxy,
    model::{
        Protocol::{self, Http, Tcp},
        TlsSettings,
    },
};
use flotilla_spec::Compression;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    bulk::{assert_same, random_bytes},
    support::*,
    tls_support::*,
};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
/// How long a test waits for the proxy to notice a closed connection, because the proxy gives no signal when it has.
const SETTLE_TIME: Duration = Duration::from_millis(50);

async fn start_proxy_with(
    protocol: Protocol,
    origin: &Origin,
    change: impl FnOnce(&mut App),
) -> (Proxy, std::net::SocketAddr) {
    let proxy = proxy();
    let (mut config, listen) = app(protocol, &[origin.address]);
    change(&mut config);
    serve(&proxy, &config).await;
    (proxy, listen)
}

/// Reads until EOF or an error, and returns the bytes and how the connection ended.
async fn read_all<R: AsyncRead + Unpin>(from: &mut R) -> (Vec<u8>, io::Result<usize>) {
    let mut bytes = Vec::new();
    let end =
        timeout(TIMEOUT * 3, from.read_to_end(&mut bytes)).await.expect("timed out waiting for the close");
    (bytes, end)
}

fn body_of(response: &[u8]) -> &[u8] {
    let head = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("a complete response head");
    &response[head + 4..]
}

/// An origin that pauses before each response and in the middle of its body.
async fn slow_origin(body: Vec<u8>) -> Origin {
    Origin::new(move |mut stream| {
        let body = body.clone();
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length =
                    header_value(&head, "content-length").map_or(0, |length| length.parse().unwrap());
                receive(&mut stream, length).await;
                sleep(SETTLE_TIME * 2).await;
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
                send(&mut stream, head).await;
                let (one, other) = body.split_at(body.len() / 2);
                send(&mut stream, one).await;
                sleep(SETTLE_TIME).await;
                send(&mut stream, other).await;
            }
        })
    })
    .await
}

#[tokio::test]
async fn a_client_that_half_closes_gets_every_response() {
    let large = random_bytes(4 << 20, 21);
    for (request, body, responses) in [
        (GET.to_owned(), b"ok".to_vec(), 1),
        ("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nhello".to_owned(), b"ok".to_vec(), 1),
        (GET.repeat(3), b"ok".to_vec(), 3),
        ("GET / HTTP/1.0\r\n\r\n".to_owned(), b"ok".to_vec(), 1),
        // Large enough to be spliced.
        (GET.to_owned(), large, 1),
    ] {
        let origin = slow_origin(body.clone()).await;
        let (proxy, listen) = serve_targets(Http, &[origin.address]).await;
        for is_late in [false, true] {
            let mut client = connect(listen).await;
            send(&mut client, &request).await;
            let mut first = Vec::new();
            if is_late {
                // In the middle of the download.
                first = receive(&mut client, 20).await;
            }
            client.shutdown().await.unwrap();
            let (rest, end) = read_all(&mut client).await;
            end.unwrap();
            let got = [first, rest].concat();
            let heads = got.windows(9).filter(|bytes| bytes == b"HTTP/1.1 ").count();
            assert_eq!(heads, responses, "{request:?}");
            assert_same(&got[got.len() - body.len()..], &body, &request);
        }
        eventually("all connections and requests have ended", || {
            proxy.connections() == 0 && proxy.status()[0].pins == 0
        })
        .await;
    }
}

#[tokio::test]
async fn a_tls_client_may_half_close_with_and_without_close_notify() {
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    let body = random_bytes(1 << 20, 22);
    let origin = slow_origin(body.clone()).await;
    for protocol in [Http, Tcp] {
        let config: TlsSettings = ca.tls(&["web"]);
        let (_proxy, listen) =
            start_proxy_with(protocol, &origin, |app| app.ports[0].tls = Some(config)).await;
        for sends_close_notify in [true, false] {
            let mut client = tls(&ca.client().connector(), listen, "web.test").await.unwrap();
            client.write_all(GET.as_bytes()).await.unwrap();
            client.flush().await.unwrap();
            if sends_close_notify {
                client.shutdown().await.unwrap();
            } else {
                client.get_mut().0.shutdown().await.unwrap();
            }
            let (got, end) = read_all(&mut client).await;
            end.unwrap();
            assert_same(body_of(&got), &body, &format!("{protocol:?}, close_notify: {sends_close_notify}"));
        }
    }
}

#[tokio::test]
async fn a_reset_after_a_half_close_cancels_the_request() {
    for has_response in [false, true] {
        let (ended, mut receiver) = tokio::sync::mpsc::channel(1);
        let origin = Origin::new(move |mut stream| {
            let ended = ended.clone();
            Box::pin(async move {
                read_head(&mut stream).await.unwrap();
                if has_response {
                    send(&mut stream, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n")
                        .await;
                }
                hold(stream).await;
                ended.send(()).await.unwrap();
            })
        })
        .await;
        let (proxy, listen) = serve_targets(Http, &[origin.address]).await;
        let mut client = connect(listen).await;
        send(&mut client, GET).await;
        if has_response {
            read_head(&mut client).await.unwrap();
        }
        client.shutdown().await.unwrap();
        eventually("the request reaches the origin", || origin.accepted() == 1).await;
        sleep(SETTLE_TIME).await;
        assert_eq!(proxy.status()[0].pins, 1, "the request is still waiting for its response");
        reset(client);
        timeout(TIMEOUT, receiver.recv())
            .await
            .expect("timed out waiting for the upstream connection to close")
            .unwrap();
        eventually("nothing is in flight", || proxy.status()[0].pins == 0 && proxy.connections() == 0).await;
    }
}

#[tokio::test]
async fn a_client_that_stops_its_upload_gets_the_whole_error_response() {
    let rejection = "HTTP/1.1 413 Content Too Large\r\ncontent-length: 8\r\n\r\ntoo ";
    let origin = Origin::new(move |mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, rejection).await;
            // The origin waits for EOF and then sends the rest of its response.
            wait_for_eof(&mut stream).await;
            send(&mut stream, "much").await;
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    send(&mut client, "PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 100\r\n\r\nsome").await;
    assert_eq!(status(&read_head(&mut client).await.unwrap()), 413);
    client.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut client).await.unwrap(), b"too much");
}

async fn wait_for_eof(stream: &mut TcpStream) {
    let _some = read_to_end(stream).await.unwrap();
}

/// The encoding in which a response body reaches the test client: identity, chunked, or gzip and chunked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyEncoding {
    Identity,
    Chunked,
    GzipChunked,
}

/// A test payload size that fits in one TCP window, so that the data reaches the peer before a reset by the sender can
/// discard it.
const WINDOW_BYTES: usize = 60_000;

#[tokio::test]
async fn data_that_an_origin_sent_before_aborting_arrives_before_the_error() {
    for (after, bytes) in [(AfterResponse::Close, 1_000_000), (AfterResponse::Reset, WINDOW_BYTES)] {
        let (body, text) = (random_bytes(bytes, 23), b"all work and no play ".repeat(bytes / 21));
        let length = "HTTP/1.1 200 OK\r\ncontent-length: 2000000\r\n\r\n".as_bytes();
        let chunk = |body: &[u8], size: usize| {
            let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ncontent-type: text/plain\r\n\r\n";
            [format!("{head}{size:x}\r\n").as_bytes(), body].concat()
        };
        let http10 = "GET / HTTP/1.0\r\n\r\n";
        let gzip = "GET / HTTP/1.1\r\nhost: a\r\naccept-encoding: gzip\r\n\r\n";
        for (response, want, request, encoding) in [
            ([length, &body].concat(), &body, GET, BodyEncoding::Identity),
            // Nothing but the head.
            (length.to_vec(), &Vec::new(), GET, BodyEncoding::Identity),
            (chunk(&body, body.len()), &body, GET, BodyEncoding::Chunked),
            // In the middle of a chunk.
            (chunk(&body, 2_000_000), &body, GET, BodyEncoding::Chunked),
            // For an HTTP/1.0 client, only the close of the connection delimits the body.
            (chunk(&body, body.len()), &body, http10, BodyEncoding::Identity),
            (chunk(&text, text.len()), &text, gzip, BodyEncoding::GzipChunked),
        ] {
            let origin = Origin::respond_once(response, after).await;
            let (_proxy, listen) =
                start_proxy_with(Http, &origin, |app| app.compression = Some(Compression::default())).await;
            let mut client = connect(listen).await;
            send(&mut client, request).await;
            // The client starts reading only after the origin has closed.
            sleep(SETTLE_TIME * 2).await;
            let (got, end) = read_all(&mut client).await;
            assert!(end.is_err(), "expected a reset, not a clean close: {encoding:?}");
            let mut got = body_of(&got).to_vec();
            if encoding != BodyEncoding::Identity {
                got = decode_chunked(&got);
            }
            if encoding == BodyEncoding::GzipChunked {
                let mut plain = Vec::new();
                let end = flate2::read::GzDecoder::new(&got[..]).read_to_end(&mut plain);
                assert!(end.is_err(), "the gzip stream must be truncated");
                got = plain;
            }
            assert_same(&got, want, &format!("{encoding:?} {request:?}"));
        }
    }
}

/// Decodes an HTTP body with chunked transfer coding, which may be truncated.
fn decode_chunked(mut bytes: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(end) = bytes.windows(2).position(|line| line == b"\r\n") {
        let size = usize::from_str_radix(std::str::from_utf8(&bytes[..end]).unwrap(), 16).unwrap();
        assert_ne!(size, 0, "a truncated response must not have a last chunk");
        body.extend_from_slice(&bytes[end + 2..end + 2 + size]);
        bytes = &bytes[end + 2 + size + 2..];
    }
    body
}

#[tokio::test]
async fn a_reset_by_the_origin_reaches_the_client_after_the_data() {
    let sent = random_bytes(WINDOW_BYTES, 24);
    let ca = TestCa::new();
    ca.issue("web", &["web.test"]);
    for is_secure in [false, true] {
        for sends_extra in [false, true] {
            let bytes = sent.clone();
            let origin = Origin::new(move |mut stream| {
                let bytes = bytes.clone();
                Box::pin(async move {
                    receive(&mut stream, 2).await;
                    send(&mut stream, bytes).await;
                    reset(stream);
                })
            })
            .await;
            let config = is_secure.then(|| ca.tls(&["web"]));
            let (proxy, listen) = start_proxy_with(Tcp, &origin, |app| app.ports[0].tls = config).await;
            let (got, end) = if is_secure {
                let mut client = tls(&ca.client().connector(), listen, "web.test").await.unwrap();
                client.write_all(b"go").await.unwrap();
                sleep(SETTLE_TIME * 2).await;
                read_all(&mut client).await
            } else {
                let mut client = connect(listen).await;
                // The origin reads only the first two bytes.
                send(&mut client, if sends_extra { "go on" } else { "go" }).await;
                sleep(SETTLE_TIME * 2).await;
                read_all(&mut client).await
            };
            assert_same(&got, &sent, "the data sent before the reset");
            assert!(end.is_err(), "expected a reset, not a clean close");
            eventually("the reset is counted for the generation", || proxy.status()[0].tally.resets == 1)
                .await;
        }
    }
}

#[tokio::test]
async fn data_that_a_client_sent_before_its_reset_reaches_the_origin() {
    let (got, mut receiver) = tokio::sync::mpsc::channel(1);
    let origin = Origin::new(move |mut stream| {
        let got = got.clone();
        Box::pin(async move {
            sleep(SETTLE_TIME * 4).await;
            got.send(read_all(&mut stream).await).await.unwrap();
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Tcp, &[origin.address]).await;
    let sent = random_bytes(WINDOW_BYTES, 25);
    let mut client = connect(listen).await;
    send(&mut client, &sent).await;
    eventually("the session is open", || origin.accepted() == 1).await;
    sleep(SETTLE_TIME * 2).await;
    reset(client);
    let (got, end) =
        timeout(TIMEOUT, receiver.recv()).await.expect("timed out waiting for the close").unwrap();
    assert_same(&got, &sent, "the data sent before the reset");
    assert!(end.is_err(), "expected a reset, not a clean close");
}

#[tokio::test]
async fn an_idle_stream_outlives_the_keep_alive_timeout_but_not_the_stream_idle_timeout() {
    let timer = Duration::from_millis(600);
    let origin = Origin::new(move |mut stream| {
        Box::pin(async move {
            read_head(&mut stream).await.unwrap();
            send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: 1\n\n").await;
            sleep(timer * 3).await;
            send(&mut stream, "data: 2\n\n").await;
            hold(stream).await;
        })
    })
    .await;
    let (_proxy, listen) = start_proxy_with(Http, &origin, |app| {
        app.timeouts.idle = timer;
        app.timeouts.request_body = timer;
        app.timeouts.stream_idle = timer * 6;
    })
    .await;
    // The second request is still uploading while its response is in progress.
    for request in [GET, "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nsome"] {
        let mut client = connect(listen).await;
        send(&mut client, request).await;
        let (got, end) = read_all(&mut client).await;
        assert!(got.starts_with(b"HTTP/1.1 200 "), "no response to {request:?}");
        assert!(decode_chunked(body_of(&got)) == b"data: 1\n\ndata: 2\n\n", "{request:?}");
        assert!(end.is_err(), "the response must be aborted, not completed");
    }
}

#[tokio::test]
async fn a_forwarding_loop_fails_with_508() {
    // One proxy that forwards to itself, and two that forward to each other.
    let (one, other) = (proxy(), proxy());
    let (mut alone, listen) = app(Protocol::Http, &[free_addr()]);
    alone.pools = [("default".into(), pool(&[listen]))].into();
    serve(&one, &alone).await;
    let (mut there, first) = app(Protocol::Http, &[free_addr()]);
    let (back, second) = app(Protocol::Http, &[first]);
    there.app = "there".into();
    there.pools = [("default".into(), pool(&[second]))].into();
    serve(&one, &there).await;
    serve(&other, &back).await;
    for listen in [listen, first, second] {
        let (status, body) = get(&mut connect(listen).await, "/").await;
        assert!(status == 508 && body.contains("forwarding loop detected"), "{status} {body}");
    }
}

#[tokio::test]
async fn the_last_response_arrives_although_the_client_sent_extra_bytes() {
    let (sender, mut origins) = tokio::sync::mpsc::channel(1);
    let origin = Origin::new(move |mut stream| {
        let sender = sender.clone();
        Box::pin(async move {
            if read_head(&mut stream).await.is_ok() {
                sender.send(stream).await.unwrap();
            }
        })
    })
    .await;
    let (_proxy, listen) = serve_targets(Http, &[origin.address]).await;
    let mut client = connect(listen).await;
    client.set_nodelay(true).unwrap();
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n").await;
    let mut upstream = origins.recv().await.unwrap();
    // Old clients send a CRLF after a request (RFC 9112 §2.2). It is still unread when the proxy closes.
    send(&mut client, "\r\n").await;
    send(&mut upstream, "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nlast").await;
    let (response, end) = read_all(&mut client).await;
    assert_eq!((body_of(&response), end.ok()), (&b"last"[..], Some(response.len())));
}
