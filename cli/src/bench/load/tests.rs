//! Tests the load generator over real sockets, against well-behaved and misbehaving servers.

use std::{collections::BTreeMap, future::Future, net::SocketAddr};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::*;
use crate::{
    bench::{exchange::Http, report, stats::LoadStats},
    style::Style,
};

/// Starts a server on a free port of `host`. The server ends when the returned `JoinSet` is dropped.
async fn serve<F>(
    host: &str,
    handler: impl Fn(TcpStream, usize) -> F + Send + 'static,
) -> (SocketAddr, JoinSet<()>)
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind((host, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut sessions = JoinSet::new();
        for number in 0..usize::MAX {
            let (stream, _) = listener.accept().await.unwrap();
            sessions.spawn(handler(stream, number));
        }
    });
    (address, server)
}

async fn echo(mut stream: TcpStream, _: usize) {
    let (mut reader, mut writer) = stream.split();
    drop(tokio::io::copy(&mut reader, &mut writer).await);
}

/// Responds to `whoami` with `name` and echoes every other line, as the demo targets do.
async fn named_echo(stream: TcpStream, name: String) {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    while stream.read_line(&mut line).await.is_ok_and(|count| count > 0) {
        let response = if line == "whoami\n" { format!("{name}\n") } else { line.clone() };
        if stream.write_all(response.as_bytes()).await.is_err() {
            return;
        }
        line.clear();
    }
}

fn tcp(address: SocketAddr, payload_bytes: u32) -> Load {
    Load {
        mode: Mode::Measure,
        addresses: vec![address],
        protocol: Protocol::Echo { payload_bytes, is_identifying: false },
        connections: 5,
        exchanges: Some(100),
        duration: None,
        rate: None,
        is_reconnecting: false,
        timeout: Duration::from_secs(20),
    }
}

fn http(address: SocketAddr, body_bytes: u32) -> Load {
    let http =
        Http { host: "shop.example".to_owned(), path: "/x".to_owned(), body_bytes, checks_token: false };
    Load { protocol: Protocol::Http(http), ..tcp(address, 0) }
}

async fn run_load(load: Load) -> LoadStats {
    LoadStats::measure(&load, &CancellationToken::new()).await
}

fn error_counts(stats: &LoadStats) -> Vec<(ErrorClass, u64)> {
    stats.errors.iter().map(|(class, errors)| (*class, errors.count)).collect()
}

#[tokio::test]
async fn a_large_payload_is_echoed_completely_on_reused_connections() {
    for host in ["127.0.0.1", "::1"] {
        let (address, _server) = serve(host, echo).await;
        // Larger than any socket buffer: the echo completes only if sending and receiving run concurrently.
        let stats = run_load(Load { connections: 1, exchanges: Some(2), ..tcp(address, 24_000_000) }).await;
        assert_eq!((stats.succeeded, stats.failed()), (2, 0), "{:?}", stats.errors);
        assert_eq!((stats.connect_latency.count(), stats.exchange_latency.count()), (1, 2));
    }
}

#[tokio::test]
async fn reconnecting_clients_connect_for_each_exchange() {
    let (address, _server) = serve("127.0.0.1", echo).await;
    let stats = run_load(Load { is_reconnecting: true, ..tcp(address, 64) }).await;
    assert_eq!((stats.succeeded, stats.connect_latency.count()), (100, 100));
}

#[tokio::test]
async fn identified_targets_are_counted_and_plain_echo_servers_stay_unknown() {
    let (address, _server) =
        serve("127.0.0.1", |stream, number| named_echo(stream, format!("target-{}", number % 3))).await;
    let identifying = Protocol::Echo { payload_bytes: 64, is_identifying: true };
    let load = Load {
        protocol: identifying.clone(),
        exchanges: Some(300),
        is_reconnecting: true,
        ..tcp(address, 0)
    };
    let counted = run_load(load).await;
    assert_eq!((counted.succeeded, counted.failed()), (300, 0), "{:?}", counted.errors);
    let targets: Vec<_> = counted.targets.iter().map(|(name, count)| (name.as_str(), *count)).collect();
    assert_eq!(targets, [("target-0", 100), ("target-1", 100), ("target-2", 100)]);
    let text = report::render(&counted, true, Style::PLAIN);
    assert!(text.contains("TARGET    EXCHANGES  SHARE\ntarget-0        100  33.3%\n"), "{text}");

    let (address, _server) = serve("127.0.0.1", echo).await;
    let unknown = run_load(Load { protocol: identifying, ..tcp(address, 0) }).await;
    assert_eq!((unknown.succeeded, unknown.targets.len()), (100, 0));
    assert!(report::hint(&unknown).is_some() && report::hint(&counted).is_none());
    assert_eq!(report::document("a:1", &unknown)["targetUnknown"], 100);
}

#[tokio::test]
async fn without_a_payload_the_whoami_request_is_the_exchange() {
    let (address, _server) =
        serve("127.0.0.1", |stream, number| named_echo(stream, format!("target-{number}"))).await;
    let protocol = Protocol::Echo { payload_bytes: 0, is_identifying: true };
    let stats = run_load(Load { connections: 1, exchanges: Some(9), protocol, ..tcp(address, 0) }).await;
    assert_eq!(stats.targets, BTreeMap::from([("target-0".to_owned(), 9)]));
    assert_eq!((stats.connect_latency.count(), stats.exchange_latency.count()), (1, 9));
}

#[tokio::test]
async fn the_load_continues_after_errors_and_classifies_them() {
    // Cycles through: a reset, a truncated echo, a wrong echo, and a correct echo.
    let (address, _server) = serve("127.0.0.1", |mut stream, number| async move {
        let mut request = [0; 64];
        stream.read_exact(&mut request).await.unwrap();
        match number % 4 {
            0 => stream.set_zero_linger().unwrap(),
            1 => stream.write_all(&request[..10]).await.unwrap(),
            2 => stream.write_all(&[b'x'; 64]).await.unwrap(),
            _ => stream.write_all(&request).await.unwrap(),
        }
    })
    .await;
    let stats = run_load(Load { is_reconnecting: true, ..tcp(address, 64) }).await;
    assert_eq!(stats.succeeded, 25);
    assert_eq!(
        error_counts(&stats),
        [(ErrorClass::Reset, 25), (ErrorClass::Truncated, 25), (ErrorClass::Mismatch, 25)]
    );
    assert_eq!(stats.errors[&ErrorClass::Truncated].example, "10 of 64 bytes came back");
    let text = report::render(&stats, true, Style::PLAIN);
    assert!(text.starts_with("✗ 100 exchanges in "), "{text}");
    assert!(text.contains("truncated     25  10 of 64 bytes came back\n"), "{text}");
}

#[tokio::test]
async fn a_closed_port_counts_as_connection_refused() {
    let address = flotilla_panics::free_addr();
    let stats = run_load(Load { exchanges: Some(7), ..tcp(address, 64) }).await;
    assert_eq!(error_counts(&stats), [(ErrorClass::Refused, 7)]);
    assert_eq!(stats.connect_latency.count(), 0);
}

#[tokio::test]
async fn a_server_that_stalls_is_a_timeout_and_the_next_exchange_has_a_new_connection() {
    // On a busy machine, the other exchanges may time out as well. Then a longer timeout is tried.
    for (millis, text) in [(200, "200ms"), (2_000, "2s"), (10_000, "10s")] {
        let (address, _server) = serve("127.0.0.1", |stream, number| async move {
            if number == 0 {
                std::future::pending::<()>().await;
            }
            echo(stream, number).await;
        })
        .await;
        let timeout = Duration::from_millis(millis);
        let stats = run_load(Load { connections: 1, exchanges: Some(3), timeout, ..tcp(address, 64) }).await;
        if stats.succeeded < 2 {
            continue;
        }
        assert_eq!((stats.succeeded, error_counts(&stats)), (2, vec![(ErrorClass::Timeout, 1)]));
        assert_eq!(stats.errors[&ErrorClass::Timeout].example, format!("no response within {text}"));
        return;
    }
    panic!("the exchanges after the timeout did not succeed");
}

/// Acts as a test HTTP server on one connection: replies to each request with the next entry of `responses`.
async fn serve_http(stream: TcpStream, responses: &[String]) {
    let mut stream = BufReader::new(stream);
    for response in responses {
        let (mut line, mut body_bytes) = (String::new(), 0);
        loop {
            line.clear();
            if stream.read_line(&mut line).await.is_ok_and(|count| count == 0) {
                return;
            }
            if let Some(bytes) = line.strip_prefix("content-length: ") {
                body_bytes = bytes.trim().parse().unwrap();
            }
            if line == "\r\n" {
                break;
            }
        }
        stream.read_exact(&mut vec![0; body_bytes]).await.unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn http_targets_are_identified_by_header_and_connection_close_is_not_an_error() {
    let (address, _server) = serve("127.0.0.1", |stream, number| async move {
        let response = |more: &str| {
            format!("HTTP/1.1 200 OK\r\nx-target: t{}\r\n{more}content-length: 5\r\n\r\nhello", number % 2)
        };
        serve_http(stream, &[response(""), response(""), response("connection: close\r\n")]).await;
    })
    .await;
    for body_bytes in [0, 100_000] {
        let stats = run_load(Load { connections: 1, exchanges: Some(12), ..http(address, body_bytes) }).await;
        assert_eq!((stats.succeeded, stats.failed()), (12, 0), "{:?}", stats.errors);
        assert_eq!(stats.connect_latency.count(), 4);
        assert_eq!(stats.targets, BTreeMap::from([("t0".to_owned(), 6), ("t1".to_owned(), 6)]));
    }
}

#[tokio::test]
async fn http_failures_are_classified() {
    let (address, _server) = serve("127.0.0.1", |stream, number| async move {
        let response = match number % 3 {
            0 => "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n",
            1 => "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nhalf",
            _ => "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n",
        };
        serve_http(stream, &[response.to_owned()]).await;
    })
    .await;
    let stats = run_load(Load { is_reconnecting: true, exchanges: Some(90), ..http(address, 0) }).await;
    assert_eq!(
        (stats.succeeded, error_counts(&stats)),
        (30, vec![(ErrorClass::Truncated, 30), (ErrorClass::BadStatus, 30)])
    );
    assert_eq!(stats.errors[&ErrorClass::BadStatus].example, "status 503 Service Unavailable");
}

#[tokio::test]
async fn the_rate_is_limited_and_the_duration_ends_the_load() {
    let (address, _server) = serve("127.0.0.1", echo).await;
    let paced = run_load(Load { rate: Some(200), exchanges: Some(41), ..tcp(address, 64) }).await;
    assert_eq!(paced.succeeded, 41);
    // The last of 41 exchanges is due after 40/200 of a second.
    assert!(paced.elapsed >= Duration::from_millis(200), "{:?}", paced.elapsed);

    // On a busy machine, no exchange may complete within a short duration.
    for duration in [100, 2_000, 10_000].map(Duration::from_millis) {
        let bounded = run_load(Load { exchanges: None, duration: Some(duration), ..tcp(address, 64) }).await;
        assert!(bounded.elapsed >= duration);
        assert_eq!(bounded.failed(), 0);
        if bounded.succeeded > 0 {
            return;
        }
    }
    panic!("no exchange succeeded");
}

#[tokio::test]
async fn a_cancelled_load_returns_its_partial_stats() {
    let (address, _server) = serve("127.0.0.1", |stream, _| async move {
        let _stream = stream;
        std::future::pending().await
    })
    .await;
    let stop = CancellationToken::new();
    stop.cancel();
    let stats = LoadStats::measure(&tcp(address, 64), &stop).await;
    assert_eq!((stats.succeeded, stats.failed()), (0, 0));
}
