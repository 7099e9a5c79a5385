//! Tests the handling of failing endpoints: outlier detection, circuit breakers, retries and hedging.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use flotilla_proxy::{App, Proxy, model::Protocol::Http};
use flotilla_spec::{
    Backoff, Breaker, Check, CheckKind, Hedge, Outlier, Policy, Retry, RetryMethods, RetryOn,
    UpstreamProtocol,
};
use tokio::net::TcpStream;

use crate::support::*;

/// Returns an origin that responds with the current `status`, and its request counter. Status 0 resets the connection,
/// and status 1 never responds.
async fn origin(status: &Arc<AtomicUsize>, name: &'static str) -> (Origin, Arc<AtomicUsize>) {
    let (status, requests) = (Arc::clone(status), Arc::<AtomicUsize>::default());
    let count = Arc::clone(&requests);
    let origin = Origin::new(move |mut stream| {
        let (status, count) = (Arc::clone(&status), Arc::clone(&count));
        Box::pin(async move {
            while let Ok(head) = read_head(&mut stream).await {
                let length = header_value(&head, "content-length").map_or(0, |value| value.parse().unwrap());
                receive(&mut stream, length).await;
                count.fetch_add(1, SeqCst);
                match status.load(SeqCst) {
                    // Reset the connection.
                    0 => return reset(stream),
                    // Never respond.
                    1 => return hold(stream).await,
                    status => {
                        let length = name.len();
                        let head = format!("HTTP/1.1 {status} x\r\ncontent-length: {length}\r\n\r\n{name}");
                        send(&mut stream, head).await;
                    }
                }
            }
        })
    })
    .await;
    (origin, requests)
}

async fn serve_and_connect(origins: &[&Origin], change: impl FnOnce(&mut App)) -> (Proxy, TcpStream) {
    // Each worker keeps its own counters, so use only one.
    let proxy = proxy_with(|config| config.workers = 1);
    let addresses: Vec<_> = origins.iter().map(|origin| origin.address).collect();
    let (mut config, listen) = app(Http, &addresses);
    config.pools.get_mut("default").unwrap().balance.policy = Policy::RoundRobin;
    // Ejection would mask the effect of retries and circuit breakers.
    config.pools.get_mut("default").unwrap().outlier.consecutive_failures = 0;
    change(&mut config);
    serve(&proxy, &config).await;
    (proxy, connect(listen).await)
}

fn retry(on: &[RetryOn], change: impl FnOnce(&mut Retry)) -> Retry {
    let delay = Duration::from_millis(1);
    let mut retry = Retry {
        attempts: 3,
        on: on.to_vec(),
        backoff: Backoff { base: delay, max: delay },
        ..Retry::default()
    };
    change(&mut retry);
    retry
}

async fn request_status(client: &mut TcpStream, method: &str) -> u16 {
    send(client, format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n")).await;
    status(&read_response(client).await.0)
}

#[tokio::test]
async fn an_endpoint_is_ejected_after_consecutive_failures_and_later_restored() {
    let timer = Duration::from_millis(1500);
    let (bad, good) = (Arc::new(AtomicUsize::new(503)), Arc::new(AtomicUsize::new(200)));
    let ((one, requests), (other, _)) = (origin(&bad, "one").await, origin(&good, "other").await);
    let (_proxy, mut client) = serve_and_connect(&[&one, &other], |app| {
        let pool = app.pools.get_mut("default").unwrap();
        pool.check = Check { kind: CheckKind::Tcp, ..Check::default() };
        pool.outlier =
            Outlier { consecutive_failures: 3, ejection: timer, max_ejected: 50, status: vec![(503, 503)] };
    })
    .await;
    // Once both endpoints have received requests, both have passed their first health check.
    let mut before = 0;
    while requests.load(SeqCst) < 3 {
        request_status(&mut client, "GET").await;
        before += 1;
        assert!(before < 1000);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let mut successes = 0;
    while successes < 20 && requests.load(SeqCst) < 10 {
        successes = if request_status(&mut client, "GET").await == 200 { successes + 1 } else { 0 };
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(requests.load(SeqCst) < 10, "the failing endpoint received {} requests", requests.load(SeqCst));
    bad.store(200, SeqCst);
    let before = requests.load(SeqCst);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while requests.load(SeqCst) == before {
        assert_eq!(request_status(&mut client, "GET").await, 200);
        assert!(tokio::time::Instant::now() < deadline, "the endpoint was never restored");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_status_that_is_not_listed_ejects_no_endpoint() {
    let (bad, good) = (Arc::new(AtomicUsize::new(503)), Arc::new(AtomicUsize::new(200)));
    let ((one, requests), (other, _)) = (origin(&bad, "one").await, origin(&good, "other").await);
    let defaults = |app: &mut App| app.pools.get_mut("default").unwrap().outlier = Outlier::default();
    let (_proxy, mut client) = serve_and_connect(&[&one, &other], defaults).await;
    for _ in 0..200 {
        request_status(&mut client, "GET").await;
    }
    assert_eq!(requests.load(SeqCst), 100);
}

#[tokio::test]
async fn a_circuit_opens_on_errors_and_closes_after_successful_trial_requests() {
    let timer = Duration::from_secs(1);
    let status = Arc::new(AtomicUsize::new(500));
    let (one, requests) = origin(&status, "one").await;
    let (_proxy, mut client) = serve_and_connect(&[&one], |app| {
        app.pools.get_mut("default").unwrap().breaker =
            Some(Breaker { error_percent: 50, window: timer * 2, min_requests: 5, open_for: timer });
    })
    .await;
    let deadline = tokio::time::Instant::now() + TIMEOUT + timer * 3;
    let until = async |client: &mut TcpStream, expected: u16| {
        while request_status(client, "GET").await != expected {
            assert!(tokio::time::Instant::now() < deadline, "timed out waiting for status {expected}");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    until(&mut client, 503).await;
    let sent = requests.load(SeqCst);
    assert_eq!(request_status(&mut client, "GET").await, 503, "an open circuit forwards nothing");
    assert_eq!(requests.load(SeqCst), sent);
    // The trial requests fail as well, and the circuit opens again.
    until(&mut client, 500).await;
    until(&mut client, 503).await;
    status.store(200, SeqCst);
    until(&mut client, 200).await;
    for _ in 0..3 {
        until(&mut client, 200).await;
    }
}

#[tokio::test]
async fn a_retryable_status_is_retried_on_another_endpoint() {
    let (bad, good) = (Arc::new(AtomicUsize::new(503)), Arc::new(AtomicUsize::new(200)));
    let ((one, requests), (other, _)) = (origin(&bad, "one").await, origin(&good, "other").await);
    let (_proxy, mut client) = serve_and_connect(&[&one, &other], |app| {
        app.retry = retry(&[RetryOn::GatewayError], |retry| retry.budget = 100);
    })
    .await;
    for _ in 0..20 {
        assert_eq!(request_status(&mut client, "GET").await, 200);
    }
    assert!(requests.load(SeqCst) >= 5, "the failing endpoint gets about half of the first attempts");
    // A non-idempotent request is not retried: the client gets the endpoint's response.
    let statuses: Vec<u16> =
        vec![request_status(&mut client, "POST").await, request_status(&mut client, "POST").await];
    assert!(statuses.contains(&503), "{statuses:?}");
}

#[tokio::test]
async fn resets_and_timeouts_are_retried_only_if_configured() {
    let timer = Duration::from_secs(1);
    for (failure, on) in [(0, RetryOn::Reset), (1, RetryOn::Timeout)] {
        let (bad, good) = (Arc::new(AtomicUsize::new(failure)), Arc::new(AtomicUsize::new(200)));
        let ((one, _), (other, _)) = (origin(&bad, "one").await, origin(&good, "other").await);
        for (on, expected) in [(on, true), (RetryOn::Connect, false)] {
            let case = format!("{failure} {on:?}");
            let (_proxy, mut client) = serve_and_connect(&[&one, &other], |app| {
                app.retry = retry(&[on], |retry| {
                    retry.per_try_timeout = timer;
                    retry.methods = RetryMethods::All;
                });
            })
            .await;
            let statuses =
                [request_status(&mut client, "GET").await, request_status(&mut client, "POST").await];
            assert!((statuses == [200, 200]) == expected, "{case}: {statuses:?}");
        }
    }
}

#[tokio::test]
async fn the_retry_budget_limits_retries_during_an_overload() {
    let bad = Arc::new(AtomicUsize::new(503));
    let (one, requests) = origin(&bad, "one").await;
    let (_proxy, mut client) = serve_and_connect(&[&one], |app| {
        app.retry = retry(&[RetryOn::GatewayError], |retry| retry.budget = 10);
    })
    .await;
    for _ in 0..100 {
        assert_eq!(request_status(&mut client, "GET").await, 503);
    }
    // The budget allows retries for 10% of the requests, plus a fixed allowance of ten.
    assert!((101..=120).contains(&requests.load(SeqCst)), "{}", requests.load(SeqCst));
}

#[tokio::test]
async fn a_body_is_retried_only_if_its_method_is_idempotent() {
    let bad = Arc::new(AtomicUsize::new(503));
    let (one, requests) = origin(&bad, "one").await;
    let (_proxy, mut client) = serve_and_connect(&[&one], |app| {
        app.retry = retry(&[RetryOn::GatewayError], |retry| retry.methods = RetryMethods::All);
    })
    .await;
    for (method, attempts) in [("POST", 1), ("PUT", 3)] {
        send(&mut client, format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc")).await;
        assert_eq!(status(&read_response(&mut client).await.0), 503);
        assert_eq!(requests.swap(0, SeqCst), attempts, "{method}");
    }
}

#[tokio::test]
async fn a_body_that_an_http2_target_has_read_is_retried_only_if_its_method_is_idempotent() {
    let requests = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&requests);
    // It closes the connection once it has a request.
    let origin = Origin::new(move |stream| {
        let count = Arc::clone(&count);
        Box::pin(async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let (request, _respond) = connection.accept().await.unwrap().unwrap();
            let mut body = request.into_body();
            tokio::select! {
                _data = body.data() => count.fetch_add(1, SeqCst),
                _ = connection.accept() => panic!("the request has no end"),
            };
        })
    })
    .await;
    let (_proxy, mut client) = serve_and_connect(&[&origin], |app| {
        app.retry = retry(&[RetryOn::Reset], |retry| retry.methods = RetryMethods::All);
        app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
    })
    .await;
    for (method, body, attempts) in [("POST", "", 3), ("PUT", "abc", 3), ("POST", "abc", 1)] {
        let head = format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", body.len());
        send(&mut client, head + body).await;
        assert_eq!(status(&read_response(&mut client).await.0), 502);
        assert_eq!(requests.swap(0, SeqCst), attempts, "{method} {body:?}");
    }
}

/// Checks that a request that fails on a reused upstream connection is retried only if that is safe. An idle connection
/// may be closed just as it is reused, and the endpoint may or may not have processed the request.
#[tokio::test]
async fn a_request_sent_on_a_reused_connection_is_retried_only_if_that_is_safe() {
    let status = Arc::new(AtomicUsize::new(200));
    let (one, requests) = origin(&status, "one").await;
    let (_proxy, mut client) = serve_and_connect(&[&one], |_| ()).await;
    for (method, body, expected) in [
        ("POST", "", (502, 1)),
        ("PATCH", "body", (502, 1)),
        ("PUT", "body", (502, 2)),
        ("GET", "", (502, 2)),
    ] {
        assert_eq!(
            request_status(&mut client, "GET").await,
            200,
            "this request leaves a connection in the pool"
        );
        let before = requests.load(SeqCst);
        status.store(0, SeqCst);
        let length = body.len();
        send(
            &mut client,
            format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}"),
        )
        .await;
        let response_status = crate::support::status(&read_response(&mut client).await.0);
        assert_eq!((response_status, requests.load(SeqCst) - before), expected, "{method} {body:?}");
        status.store(200, SeqCst);
    }
}

/// Returns an HTTP/2 origin that resets the first `refused` streams with REFUSED_STREAM, and the number of resets
/// remaining.
async fn refusing_origin(refused: usize) -> (Origin, Arc<AtomicUsize>) {
    let left = Arc::new(AtomicUsize::new(refused));
    let state = Arc::clone(&left);
    let origin = Origin::new(move |stream| {
        let left = Arc::clone(&state);
        Box::pin(async move {
            let mut connection = h2::server::handshake(stream).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                if left.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
                    respond.send_reset(h2::Reason::REFUSED_STREAM);
                    continue;
                }
                let response = http::Response::builder().header("content-length", "0").body(()).unwrap();
                let _gone = respond.send_response(response, true);
            }
        })
    })
    .await;
    (origin, left)
}

#[tokio::test]
async fn a_refused_stream_is_retried_regardless_of_the_method() {
    for (on, refused, expected) in [
        (RetryOn::RefusedStream, 2, [200, 200]),
        (RetryOn::RefusedStream, 9, [503, 503]),
        // Retries are not configured for this case, but one transparent retry on another connection is always safe.
        (RetryOn::Connect, 9, [503, 503]),
    ] {
        let (origin, left) = refusing_origin(refused).await;
        let (_proxy, mut client) = serve_and_connect(&[&origin], |app| {
            app.retry = retry(std::slice::from_ref(&on), |_| ());
            app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
        })
        .await;
        let statuses = [request_status(&mut client, "POST").await, request_status(&mut client, "GET").await];
        assert_eq!(statuses, expected, "{on:?} {refused}: {} left", left.load(SeqCst));
    }
}

#[tokio::test]
async fn a_slow_request_is_hedged_and_the_first_response_wins() {
    let timer = Duration::from_secs(2);
    let (silent, good) = (Arc::new(AtomicUsize::new(1)), Arc::new(AtomicUsize::new(200)));
    let ((one, requests), (other, _)) = (origin(&silent, "one").await, origin(&good, "other").await);
    let (_proxy, mut client) = serve_and_connect(&[&one, &other], |app| {
        app.retry = retry(&[], |retry| {
            retry.hedge = Some(Hedge { after: Duration::from_millis(30), max: 1 });
            retry.budget = 100;
        });
        app.timeouts.response_header = Some(timer);
    })
    .await;
    for _ in 0..10 {
        assert_eq!(request_status(&mut client, "GET").await, 200);
    }
    assert!(requests.load(SeqCst) >= 4, "the silent endpoint gets about half of the first attempts");
    // A non-idempotent request is not hedged, and waits for its original endpoint.
    let statuses = [request_status(&mut client, "POST").await, request_status(&mut client, "POST").await];
    assert!(statuses.contains(&504), "{statuses:?}");
    // If no endpoint responds, the number of hedges is still limited.
    good.store(1, SeqCst);
    let before = requests.load(SeqCst);
    assert_eq!(request_status(&mut client, "GET").await, 504);
    assert!(requests.load(SeqCst) > before, "the request was not hedged");
    assert_eq!(requests.load(SeqCst) - before, 1, "each endpoint gets the request once");
}

#[tokio::test]
async fn a_hedge_that_gets_a_server_error_does_not_cancel_the_first_attempt() {
    let (requests, has_failed) = (Arc::new(AtomicUsize::new(0)), Arc::new(tokio::sync::Notify::new()));
    let target = || {
        let shared = (Arc::clone(&requests), Arc::clone(&has_failed));
        Origin::new(move |mut stream| {
            let (requests, has_failed) = shared.clone();
            Box::pin(async move {
                read_head(&mut stream).await.unwrap();
                if requests.fetch_add(1, SeqCst) == 0 {
                    has_failed.notified().await;
                    return send(&mut stream, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
                }
                send(&mut stream, "HTTP/1.1 500 x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await;
                read_head(&mut stream).await.unwrap_err();
                has_failed.notify_one();
            })
        })
    };
    let (one, other) = (target().await, target().await);
    let (_proxy, mut client) = serve_and_connect(&[&one, &other], |app| {
        app.retry = retry(&[], |retry| {
            retry.hedge = Some(Hedge { after: Duration::from_millis(30), max: 1 });
            retry.budget = 100;
        });
    })
    .await;
    assert_eq!(request_status(&mut client, "GET").await, 200);
}

#[tokio::test]
async fn the_retry_budget_also_limits_hedges() {
    let timer = Duration::from_millis(300);
    let silent = Arc::new(AtomicUsize::new(1));
    let ((one, requests), (other, other_requests)) =
        (origin(&silent, "one").await, origin(&silent, "other").await);
    let (_proxy, mut client) = serve_and_connect(&[&one, &other], |app| {
        app.retry = retry(&[], |retry| {
            retry.attempts = 1;
            retry.hedge = Some(Hedge { after: Duration::from_millis(1), max: 1 });
            retry.budget = 0;
        });
        app.timeouts.response_header = Some(timer);
    })
    .await;
    let started = tokio::time::Instant::now();
    for _ in 0..15 {
        assert_eq!(request_status(&mut client, "GET").await, 504);
    }
    let hedges = (requests.load(SeqCst) + other_requests.load(SeqCst)).saturating_sub(15);
    // The budget has a fixed allowance of ten hedges per ten seconds.
    let allowance = 10 * (1 + started.elapsed().as_secs() / 10);
    assert!(hedges > 0, "no request was hedged");
    assert!(hedges as u64 <= allowance, "{hedges} of {allowance}");
}

#[tokio::test]
async fn a_closed_pooled_connection_does_not_use_up_the_last_attempt() {
    let (busy, _) = origin(&Arc::new(AtomicUsize::new(503)), "busy").await;
    let closing = Origin::close_at_second_request().await;
    let (_proxy, mut client) = serve_and_connect(&[&busy, &closing], |app| {
        app.retry = retry(&[RetryOn::GatewayError], |retry| (retry.attempts, retry.budget) = (2, 100));
    })
    .await;
    for _ in 0..8 {
        assert_eq!(request_status(&mut client, "GET").await, 200);
    }
}

#[tokio::test]
async fn each_attempt_is_resent_once_after_a_pooled_http2_connection_fails() {
    #[derive(Clone, Copy, Debug)]
    enum Reply {
        Status(u16),
        CloseConnection,
        ResetStream,
    }
    use Reply::{CloseConnection, ResetStream, Status};

    for (replies, expected) in [
        (&[Status(503), CloseConnection, Status(200)][..], (200, 3)),
        (&[Status(503), ResetStream, ResetStream, Status(200)], (502, 3)),
    ] {
        let requests = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&requests);
        let origin = Origin::new(move |stream| {
            let (count, replies) = (Arc::clone(&count), replies.to_vec());
            Box::pin(async move {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    match replies[count.fetch_add(1, SeqCst)] {
                        Status(status) => {
                            let head = http::Response::builder().status(status).header("content-length", "0");
                            let _gone = respond.send_response(head.body(()).unwrap(), true);
                        }
                        CloseConnection => return,
                        ResetStream => respond.send_reset(h2::Reason::INTERNAL_ERROR),
                    }
                }
            })
        })
        .await;
        let (_proxy, mut client) = serve_and_connect(&[&origin], |app| {
            app.retry = retry(&[RetryOn::GatewayError], |retry| retry.attempts = 2);
            app.pools.get_mut("default").unwrap().upstream.protocol = UpstreamProtocol::Http2;
        })
        .await;
        let status = request_status(&mut client, "GET").await;
        assert_eq!((status, requests.load(SeqCst)), expected, "{replies:?}");
    }
}

#[tokio::test]
async fn hedges_leave_the_queue_to_clients() {
    let (silent, requests) = origin(&Arc::new(AtomicUsize::new(1)), "").await;
    let (_proxy, mut first) = serve_and_connect(&[&silent], |app| {
        (app.limits.target_hard, app.limits.max_pending, app.limits.pending_timeout) = (1, 2, 6 * TIMEOUT);
        app.retry.hedge = Some(Hedge { after: Duration::from_millis(1), max: 1 });
        app.retry.budget = 100;
    })
    .await;
    send(&mut first, "GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the target is busy", || requests.load(SeqCst) == 1).await;
    let listen = first.peer_addr().unwrap();
    for client in &mut [connect(listen).await, connect(listen).await] {
        let response = tokio::time::timeout(Duration::from_millis(200), get(client, "/")).await;
        assert!(response.is_err(), "{response:?}");
    }
}

#[tokio::test]
async fn a_target_that_rejects_grpc_calls_as_unavailable_is_ejected() {
    let target = |code: u16| {
        Origin::new(move |stream| {
            Box::pin(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    let head =
                        http::Response::builder().header("grpc-status", code).header("content-length", 0);
                    respond.send_response(head.body(()).unwrap(), true).unwrap();
                }
            })
        })
    };
    let (not_found, unavailable) = (target(5).await, target(14).await);
    let (proxy, mut client) = serve_and_connect(&[&not_found, &unavailable], |app| {
        let pool = app.pools.get_mut("default").unwrap();
        (pool.upstream.protocol, pool.outlier.consecutive_failures) = (UpstreamProtocol::Http2, 2);
        pool.outlier.status = vec![(503, 503)];
    })
    .await;
    for _ in 0..6 {
        assert_eq!(request_status(&mut client, "POST").await, 200);
    }
    eventually("only the second is ejected", || {
        proxy.status()[0].targets.iter().map(|target| target.endpoints[0].ejected).eq([false, true])
    })
    .await;
}
