//! Tests that a client receives either the response to its own request or none, over thousands of requests with
//! injected faults.

use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_proxy::{
    App,
    model::{Protocol, RouteSettings},
};
use flotilla_spec::{Backoff, Hedge, Mirror, Retry, RetryOn, UpstreamHost, UpstreamProtocol};
use h2::{RecvStream, client::SendRequest, server::SendResponse};
use http::{Request, Response};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

use crate::support::*;

/// A record of the requests that the test origins have received, used to detect duplicates.
#[derive(Default)]
struct OriginRequests {
    nonces: Mutex<HashSet<String>>,
    duplicates: AtomicUsize,
}

impl OriginRequests {
    fn record(&self, nonce: &str) {
        let is_new = self.nonces.lock().unwrap().insert(nonce.to_owned());
        self.duplicates.fetch_add(usize::from(!is_new), SeqCst);
    }
}

/// A test origin that injects faults into some responses, and otherwise returns the nonce that identifies each request
/// in the response headers and body.
async fn origin(seed: u64, protocol: UpstreamProtocol, received: &Arc<OriginRequests>) -> Origin {
    let (connections, received) = (AtomicUsize::new(0), Arc::clone(received));
    Origin::new(move |stream| {
        let number = connections.fetch_add(1, SeqCst) as u64;
        let (random, received) = (Random(seed ^ number << 32), Arc::clone(&received));
        match protocol {
            UpstreamProtocol::Http2 => Box::pin(serve_faulty_http2(stream, random, received)),
            UpstreamProtocol::Http1 | UpstreamProtocol::Auto => {
                Box::pin(serve_faulty_http1(stream, random, received))
            }
        }
    })
    .await
}

fn body_of(nonce: &str, random: &mut Random) -> String {
    format!("{nonce}\n").repeat(1 + usize::try_from(random.below(200)).unwrap())
}

fn assert_body_matches(nonce: &str, sent: &[u8]) {
    assert!(sent.chunks(nonce.len()).all(|part| nonce.as_bytes().starts_with(part)), "a body of {nonce}");
}

async fn serve_faulty_http2(stream: TcpStream, mut random: Random, received: Arc<OriginRequests>) {
    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
    let mut streams = JoinSet::new();
    while let Some(Ok((request, respond))) = connection.accept().await {
        let nonce = request.headers()["x-nonce"].to_str().unwrap().to_owned();
        received.record(&nonce);
        // Closes the connection, which aborts all of its open streams.
        if random.below(150) == 0 {
            return;
        }
        streams.spawn(serve_faulty_stream(
            request.into_body(),
            respond,
            nonce,
            Random(random.below(u64::MAX)),
        ));
    }
}

async fn serve_faulty_stream(
    mut sent: RecvStream,
    mut respond: SendResponse<Bytes>,
    nonce: String,
    mut random: Random,
) {
    let fault = random.below(40);
    if fault == 0 {
        return respond.send_reset(h2::Reason::INTERNAL_ERROR);
    }
    // Fault 1 responds before the request body is read.
    let mut read = Vec::new();
    while fault != 1
        && let Some(data) = sent.data().await
    {
        let Ok(data) = data else { return };
        let _ignored = sent.flow_control().release_capacity(data.len());
        read.extend_from_slice(&data);
    }
    assert_body_matches(&nonce, &read);
    if fault == 2 {
        tokio::time::sleep(SLOW).await;
    }
    let response = Response::builder().header("x-nonce", &nonce).body(()).unwrap();
    let Ok(mut send) = respond.send_response(response, false) else { return };
    let body = body_of(&nonce, &mut random);
    let whole = body.len();
    let some = if fault == 3 { usize::try_from(random.below(whole as u64)).unwrap() } else { whole };
    if send.send_data(Bytes::from(body).slice(..some), fault != 3 && fault != 4).is_err() {
        return;
    }
    match fault {
        3 => {
            // A reset discards what is queued, and a retry would hide a failure that comes before the head.
            tokio::time::sleep(SLOW).await;
            send.send_reset(h2::Reason::CANCEL);
        }
        4 => drop(send.send_trailers(http::HeaderMap::new())),
        _ => {}
    }
}

/// An upstream response delay for tests, longer than the proxy waits before it sends a hedged request.
const SLOW: Duration = Duration::from_millis(20);

async fn serve_faulty_http1(mut stream: TcpStream, mut random: Random, received: Arc<OriginRequests>) {
    while let Ok(head) = read_head(&mut stream).await {
        let nonce = header_value(&head, "x-nonce").unwrap().to_owned();
        received.record(&nonce);
        let length: usize = header_value(&head, "content-length").map_or(0, |length| length.parse().unwrap());
        let body = body_of(&nonce, &mut random);
        let whole =
            format!("HTTP/1.1 200 OK\r\nx-nonce: {nonce}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let fault = random.below(40);
        if fault == 0 {
            return reset(stream);
        }
        // Responds before the request body is read.
        if fault == 1 {
            let _ignored = stream.write_all(whole.as_bytes()).await;
        }
        let mut sent = vec![0; length];
        if stream.read_exact(&mut sent).await.is_err() {
            return;
        }
        assert_body_matches(&nonce, &sent);
        let written = match fault {
            1 => Ok(()),
            // Closes the connection in the middle of the response.
            2 | 3 => {
                let some = usize::try_from(random.below(whole.len() as u64)).unwrap();
                let _ignored = stream.write_all(&whole.as_bytes()[..some]).await;
                return if fault == 2 { reset(stream) } else { drop(stream) };
            }
            4 => {
                let mut written = Ok(());
                for piece in whole.as_bytes().chunks(300) {
                    written = written.and(stream.write_all(piece).await);
                    tokio::task::yield_now().await;
                }
                written
            }
            5 => {
                let mut chunked =
                    format!("HTTP/1.1 200 OK\r\nx-nonce: {nonce}\r\ntransfer-encoding: chunked\r\n\r\n");
                for piece in body.as_bytes().chunks(777) {
                    chunked += &format!("{:x}\r\n{}\r\n", piece.len(), std::str::from_utf8(piece).unwrap());
                }
                stream.write_all((chunked + "0\r\n\r\n").as_bytes()).await
            }
            // Closes the connection after the response, without `Connection: close`.
            6 => {
                let _ignored = stream.write_all(whole.as_bytes()).await;
                return;
            }
            // An unsolicited second response follows the first. No request may receive it.
            7 => {
                stream
                    .write_all(
                        (whole + "HTTP/1.1 200 OK\r\nx-nonce: stray\r\ncontent-length: 0\r\n\r\n").as_bytes(),
                    )
                    .await
            }
            8 => {
                tokio::time::sleep(SLOW).await;
                stream.write_all(whole.as_bytes()).await
            }
            _ => stream.write_all(whole.as_bytes()).await,
        };
        if written.is_err() {
            return;
        }
    }
}

/// Counts of the complete and the failed responses that all test clients have received.
#[derive(Default)]
struct ResponseCounts {
    complete: AtomicUsize,
    /// Number of responses that were truncated or were proxy errors.
    failed: AtomicUsize,
}

impl ResponseCounts {
    /// Counts one response and checks that it belongs to the test request identified by `nonce`. `body` is `None` if
    /// the response was truncated.
    fn record(&self, nonce: &str, status: u16, echoed_nonce: Option<&str>, body: Option<&[u8]>) {
        if status != 200 {
            assert!(status >= 500, "{nonce}: {status}");
            self.failed.fetch_add(1, SeqCst);
            return;
        }
        assert_eq!(echoed_nonce, Some(nonce), "received the response to another request");
        let Some(body) = body else {
            self.failed.fetch_add(1, SeqCst);
            return;
        };
        let body = std::str::from_utf8(body).unwrap();
        assert!(
            !body.is_empty() && body.lines().all(|line| line == nonce),
            "{nonce}: received the body of another response: {body:.80}"
        );
        self.complete.fetch_add(1, SeqCst);
    }
}

/// An HTTP/1.1 client that pipelines requests and occasionally disconnects midway.
async fn run_http1_client(listen: SocketAddr, client: usize, requests: usize, counts: Arc<ResponseCounts>) {
    let mut random = Random(client as u64);
    let mut number = 0;
    while number < requests {
        let mut stream = connect(listen).await;
        'connection: while number < requests {
            let batch: Vec<String> = (0..=random.below(4))
                .map(|at| format!("a{client}-{}", number + usize::try_from(at).unwrap()))
                .collect();
            number += batch.len();
            let mut text = String::new();
            for nonce in &batch {
                // Idempotent requests may be retried, others may not.
                text += &match random.below(3) {
                    0 => {
                        let body = nonce.repeat(1 + usize::try_from(random.below(2000)).unwrap());
                        format!(
                            "POST / HTTP/1.1\r\nhost: a\r\nx-nonce: {nonce}\r\ncontent-length: {}\r\n\r\n{body}",
                            body.len()
                        )
                    }
                    _ => format!("GET / HTTP/1.1\r\nhost: a\r\nx-nonce: {nonce}\r\n\r\n"),
                };
            }
            let disconnects = random.below(30) == 0;
            if stream.write_all(text.as_bytes()).await.is_err() || disconnects {
                break 'connection;
            }
            for nonce in &batch {
                let Ok(head) = read_head(&mut stream).await else { break 'connection };
                let length = header_value(&head, "content-length").map(|length| length.parse().unwrap());
                let body = match length {
                    Some(length) => {
                        let mut body = vec![0; length];
                        timeout(TIMEOUT, stream.read_exact(&mut body))
                            .await
                            .expect("timed out waiting for the body")
                            .ok()
                            .map(|_| body)
                    }
                    None => read_chunked(&mut stream).await,
                };
                let is_closed = body.is_none() || header_value(&head, "connection") == Some("close");
                counts.record(nonce, status(&head), header_value(&head, "x-nonce"), body.as_deref());
                if is_closed {
                    break 'connection;
                }
            }
        }
    }
}

async fn read_chunked(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            line.push(
                timeout(TIMEOUT, stream.read_u8()).await.expect("timed out waiting for a chunk size").ok()?,
            );
        }
        let size = usize::from_str_radix(std::str::from_utf8(&line).unwrap().trim(), 16).unwrap();
        let mut data = vec![0; size + 2];
        timeout(TIMEOUT, stream.read_exact(&mut data)).await.expect("timed out waiting for a chunk").ok()?;
        body.extend_from_slice(&data[..size]);
        if size == 0 {
            return Some(body);
        }
    }
}

/// An HTTP/2 client with many concurrent streams, some of which it cancels.
async fn run_http2_client(listen: SocketAddr, client: usize, requests: usize, counts: Arc<ResponseCounts>) {
    let (send, connection) = h2::client::handshake(connect(listen).await).await.unwrap();
    let mut tasks = JoinSet::new();
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    for number in 0..requests {
        let send = timeout(TIMEOUT, send.clone().ready())
            .await
            .expect("timed out waiting for send capacity")
            .unwrap();
        // The number of resets stays below the proxy's flood limit.
        let cancels = number % 50 == 7 && number < 2000;
        tasks.spawn(run_stream(send, format!("b{client}-{number}"), cancels, Arc::clone(&counts)));
        while tasks.len() >= 16 {
            tasks.join_next().await.unwrap().unwrap();
        }
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
}

async fn run_stream(mut send: SendRequest<Bytes>, nonce: String, cancels: bool, counts: Arc<ResponseCounts>) {
    let has_body = nonce.ends_with('3');
    let method = if has_body { "POST" } else { "GET" };
    let request = Request::builder().method(method).uri("http://a/").header("x-nonce", &nonce);
    let body = Bytes::from(nonce.repeat(300));
    let request = if has_body { request.header("content-length", body.len()) } else { request };
    let (response, mut stream) = send.send_request(request.body(()).unwrap(), !has_body).unwrap();
    if has_body {
        // The body is buffered until there is send capacity. Sending fails if the proxy has already reset the stream.
        let _unwanted = stream.send_data(body, true);
    }
    if cancels {
        stream.send_reset(h2::Reason::CANCEL);
        return;
    }
    let Ok(response) = timeout(TIMEOUT * 2, response).await.expect("timed out waiting for a response") else {
        counts.failed.fetch_add(1, SeqCst);
        return;
    };
    let status = response.status().as_u16();
    let echoed_nonce =
        response.headers().get("x-nonce").map(|echoed_nonce| echoed_nonce.to_str().unwrap().to_owned());
    let mut body = response.into_body();
    let mut bytes = Some(Vec::new());
    while let Some(data) = timeout(TIMEOUT, body.data()).await.expect("timed out waiting for data") {
        match (&mut bytes, data) {
            (Some(bytes), Ok(data)) => {
                body.flow_control().release_capacity(data.len()).unwrap();
                bytes.extend_from_slice(&data);
            }
            (_, Err(_)) => {
                bytes = None;
                break;
            }
            (None, Ok(_)) => unreachable!("the loop exits at the first error"),
        }
    }
    counts.record(&nonce, status, echoed_nonce.as_deref(), bytes.as_deref());
}

fn enable_retries(app: &mut App) {
    app.retry = Retry {
        attempts: 2,
        on: vec![RetryOn::Connect, RetryOn::Reset],
        backoff: Backoff { base: Duration::from_millis(1), max: Duration::from_millis(1) },
        ..Retry::default()
    };
}

fn enable_hedging(app: &mut App) {
    app.retry = Retry {
        attempts: 1,
        hedge: Some(Hedge { after: SLOW / 4, max: 1 }),
        budget: 100,
        ..Retry::default()
    };
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_never_mixed_up_with_http1_retries() {
    Box::pin(check_response_isolation(UpstreamProtocol::Http1, enable_retries, 600)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_never_mixed_up_with_http2_retries() {
    Box::pin(check_response_isolation(UpstreamProtocol::Http2, enable_retries, 200)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_never_mixed_up_with_http1_hedging() {
    Box::pin(check_response_isolation(UpstreamProtocol::Http1, enable_hedging, 200)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_are_never_mixed_up_with_http2_hedging() {
    Box::pin(check_response_isolation(UpstreamProtocol::Http2, enable_hedging, 200)).await;
}

/// Checks that clients receive only their own responses. The app under test also mirrors every request to a second
/// origin, whose responses must never reach a client.
async fn check_response_isolation(protocol: UpstreamProtocol, configure: fn(&mut App), requests: usize) {
    let (received, copies) = (Arc::new(OriginRequests::default()), Arc::new(OriginRequests::default()));
    let (one, two) = (origin(1, protocol, &received).await, origin(2, protocol, &received).await);
    let shadow = origin(3, protocol, &copies).await;
    let pool = |targets: &[SocketAddr]| modified(pool(targets), |it| it.upstream.protocol = protocol);
    let proxy = proxy();
    let (mut app, listen) = app(Protocol::Http, &[]);
    app.pools.insert("default".to_owned(), pool(&[one.address, two.address]));
    app.pools.insert("shadow".to_owned(), pool(&[shadow.address]));
    let mirror = Mirror { pool: "shadow".to_owned(), percent: 100, max_body_size: 64 << 10 };
    app.routes =
        vec![modified(RouteSettings::hosts("all", ["a"], "default"), |it| it.spec.mirror = Some(mirror))];
    configure(&mut app);
    serve(&proxy, &app).await;
    let (counts, stop) = (Arc::new(ResponseCounts::default()), AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for client in 0..4 {
        clients.spawn(run_http1_client(listen, client, requests, Arc::clone(&counts)));
        clients.spawn(run_http2_client(listen, client, requests, Arc::clone(&counts)));
    }
    let shifts = async {
        let targets = [pool(&[one.address]), pool(&[two.address]), pool(&[one.address, two.address])];
        for generation in 2.. {
            if stop.load(SeqCst) {
                break;
            }
            app.generation = generation;
            app.pools.insert("default".to_owned(), targets[usize::try_from(generation % 3).unwrap()].clone());
            serve(&proxy, &app).await;
            // Every generation serves some requests.
            let before = counts.complete.load(SeqCst);
            eventually("more requests complete", || {
                counts.complete.load(SeqCst) > before + 20 || stop.load(SeqCst)
            })
            .await;
        }
        app.generation
    };
    let (generations, ()) = tokio::join!(shifts, async {
        while let Some(done) = clients.join_next().await {
            done.unwrap();
        }
        stop.store(true, SeqCst);
    });
    let (whole, broken) = (counts.complete.load(SeqCst), counts.failed.load(SeqCst));
    assert!(whole > 3 * requests && broken > 10 && generations > 10, "{whole} {broken} {generations}");
    let (again, copied) = (received.duplicates.load(SeqCst), copies.nonces.lock().unwrap().len());
    assert!(again > 3 && copied > requests, "{again} requests were sent again, and {copied} were mirrored");
}

#[tokio::test]
async fn a_mirror_does_not_get_the_host_of_another_pool() {
    let (main, shadow) =
        (Origin::http("ok").await, tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let (proxy, (mut app, listen)) = (proxy(), app(Protocol::Http, &[main.address]));
    app.pools.get_mut("default").unwrap().upstream.host = UpstreamHost::Literal("main.internal".into());
    app.pools.insert("shadow".to_owned(), pool(&[shadow.local_addr().unwrap()]));
    let mirror = Mirror { pool: "shadow".to_owned(), percent: 100, max_body_size: 1024 };
    app.routes =
        vec![modified(RouteSettings::hosts("all", ["a"], "default"), |it| it.spec.mirror = Some(mirror))];
    serve(&proxy, &app).await;
    let mut client = connect(listen).await;
    send(&mut client, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let (mut copy, _) = timeout(TIMEOUT, shadow.accept()).await.unwrap().unwrap();
    assert_eq!(header_value(&read_head(&mut copy).await.unwrap(), "host"), Some("a"));
}
