//! Tests client traffic on an idle fleet, and while app specs are continuously being changed. No client operation may
//! fail.

use std::time::Duration;

use flotilla_chaos_tests::{
    client::{get, whoami},
    load::Load,
    origin::{self, pattern::Pattern},
    process::{Node, TestFleet},
    spec,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::sleep,
};

use crate::PROGRAM;

const MIB: u64 = 1 << 20;

/// How much a node's memory may grow in the test while it proxies a transfer of any size, to allow for buffers and heap
/// fragmentation.
const MEMORY_GROWTH_MAX: u64 = 16 * MIB;

#[tokio::test]
#[ignore = "long scenario"]
async fn a_thousand_concurrent_requests_all_succeed() {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let origin = origin::Http::start("slow");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[origin.address()], "")).await.assert_exit(0);
    let address = fleet.node(0).port(8080);
    // All requests are in flight when the first response arrives.
    let load = Load::http([address], "/slow?ms=2000").clients(1_000).operations(1_000);
    let report = load.timeout(Duration::from_secs(30)).run().await;
    eprintln!("{report}");
    report.assert_clean();
    assert!(report.latency(1_000) < Duration::from_secs(10), "{report}");
}

#[tokio::test]
#[ignore = "long scenario"]
async fn half_a_gibibyte_passes_through_a_node_whose_memory_stays_flat() {
    check_memory_while_streaming(512 * MIB).await;
}

/// Tests that a node's memory stays flat while 5 GiB pass through it. Run it with `cargo test --workspace --test nodes
/// -- five_gibibytes --ignored`.
#[tokio::test]
#[ignore = "moves 15 GiB, which takes half a minute"]
async fn manual_five_gibibytes_pass_through_a_node_whose_memory_stays_flat() {
    check_memory_while_streaming(5 * 1024 * MIB).await;
}

async fn check_memory_while_streaming(bytes: u64) {
    let fleet = TestFleet::start(PROGRAM, 1).await;
    let http = origin::Http::start("bytes");
    let echo = origin::Echo::start("echo");
    fleet.apply(&spec::app("web", "\"http:8080\"", &[http.address()], "")).await.assert_exit(0);
    fleet.apply(&spec::app("raw", "9000", &[echo.address()], "")).await.assert_exit(0);
    let node = fleet.node(0);
    // Warm up with short transfers, so that one-time allocations are not attributed to the stream.
    download(node, 32 * MIB).await;
    upload(node, 32 * MIB).await;
    round_trip(node, 32 * MIB).await;
    let before = node.resident_bytes();
    let peak = [download(node, bytes).await, upload(node, bytes).await, round_trip(node, bytes).await];
    eprintln!("resident bytes: {before} before, {peak:?} at most during download, upload and echo");
    for peak in peak {
        assert!(peak < before + MEMORY_GROWTH_MAX, "resident bytes grew from {before} to {peak}");
    }
}

/// Downloads the given number of bytes from the test origin through a node, over HTTP. Returns the node's peak resident
/// memory.
async fn download(node: &Node, bytes: u64) -> u64 {
    let mut stream = TcpStream::connect(node.port(8080)).await.unwrap();
    let request = format!("GET /bytes/{bytes} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    // Pause before reading: the proxy must apply backpressure instead of buffering the stream.
    sleep(Duration::from_millis(300)).await;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    receive_and_verify(&mut stream, bytes, node).await
}

/// Uploads data over HTTP through a node to the test origin, which verifies the bytes. Returns the node's peak resident
/// memory.
async fn upload(node: &Node, bytes: u64) -> u64 {
    let mut stream = TcpStream::connect(node.port(8080)).await.unwrap();
    let head =
        format!("POST /upload HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {bytes}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let peak = send(&mut stream, bytes, node).await;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains(&format!("\r\n\r\n{bytes} ")),
        "{response}"
    );
    peak
}

/// Sends bytes to a TCP echo origin while reading them back, and ends with a half-close.
async fn round_trip(node: &Node, bytes: u64) -> u64 {
    let mut stream = TcpStream::connect(node.port(9000)).await.unwrap();
    let (mut read, mut write) = stream.split();
    let sending = async {
        let peak = send(&mut write, bytes, node).await;
        write.shutdown().await.unwrap();
        peak
    };
    let (sending, receiving) = tokio::join!(sending, receive_and_verify(&mut read, bytes, node));
    sending.max(receiving)
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: u64, node: &Node) -> u64 {
    let mut pattern = Pattern::default();
    let mut memory = PeakMemory::new(node);
    while pattern.position() < bytes {
        let chunk = pattern.next(bytes - pattern.position());
        stream.write_all(chunk).await.unwrap();
        memory.sample(pattern.position());
    }
    memory.peak
}

/// Reads a stream until EOF, and verifies that its bytes match the generated test data and have the expected length.
async fn receive_and_verify(stream: &mut (impl AsyncRead + Unpin), bytes: u64, node: &Node) -> u64 {
    let mut pattern = Pattern::default();
    let mut memory = PeakMemory::new(node);
    let mut buffer = vec![0; 256 * 1024];
    loop {
        match stream.read(&mut buffer).await.unwrap() {
            0 => break,
            read => pattern.check(&buffer[..read]).unwrap_or_else(|at| panic!("byte {at} is wrong")),
        }
        memory.sample(pattern.position());
    }
    assert_eq!(pattern.position(), bytes);
    memory.peak
}

/// Tracks the peak resident memory of a node while a test sends bulk data through it.
struct PeakMemory<'a> {
    node: &'a Node,
    peak: u64,
    /// The number of transferred bytes at which the test next samples the node's memory usage.
    next_sample_at: u64,
}

impl<'a> PeakMemory<'a> {
    fn new(node: &'a Node) -> Self {
        Self { node, peak: 0, next_sample_at: 0 }
    }

    fn sample(&mut self, position: u64) {
        if position >= self.next_sample_at {
            self.peak = self.peak.max(self.node.resident_bytes());
            self.next_sample_at = position + 4 * MIB;
        }
    }
}

#[tokio::test]
#[ignore = "long scenario"]
async fn thirty_applies_lose_no_connection() {
    // The minimum rate is low because it depends on the machine's load; what matters is that no connection is lost.
    applies_under_load(30, 100).await;
}

/// Tests that no connection is lost while app specs are applied 200 times under load. Run it with `cargo test
/// --workspace --test nodes -- two_hundred --ignored --nocapture`.
#[tokio::test]
#[ignore = "takes minutes"]
async fn manual_two_hundred_applies_lose_no_connection() {
    applies_under_load(200, 2_000).await;
}

/// Updates two apps `applies` times under load. Each update switches both apps between two sets of targets, and removes
/// or re-adds a port. Meanwhile, some clients try to open 2,200 connections per second, and others use keep-alive
/// connections. `per_second_min` is the connection rate that must actually be reached.
async fn applies_under_load(applies: u32, per_second_min: u32) {
    let fleet = TestFleet::start(PROGRAM, 3).await;
    let echoes = ["blue", "green"].map(origin::Echo::start);
    let https = ["blue", "green"].map(origin::Http::start);
    let specs = |round: u32| {
        let variant = usize::try_from(round % 2).unwrap();
        let ports = ["9000", "9000, 9001"][variant];
        // This test does not wait for the removed port to drain.
        spec::app("raw", ports, &[echoes[variant].address()], &format!("description = \"{round}\""))
            + &spec::app(
                "web",
                "\"http:8080\"",
                &[https[variant].address()],
                &format!("description = \"{round}\""),
            )
    };
    fleet.apply(&specs(0)).await.assert_exit(0);

    let connections = Load::tcp(fleet.port(9000)).per_second(1_200).clients(64).start();
    let requests = Load::http(fleet.port(8080), "/").per_second(1_000).clients(64).start();
    let keep_alive = Load::http_keep_alive(fleet.port(8080), "/").clients(6).per_second(300).start();
    for round in 1..=applies {
        fleet.apply(&specs(round)).await.assert_exit(0);
        let expected = ["blue", "green"][usize::try_from(round % 2).unwrap()];
        for address in fleet.port(9000) {
            assert_eq!(whoami(address).await.unwrap(), expected, "after apply {round} at {address}");
        }
        for address in fleet.port(8080) {
            let (_, body) = get(address, "/").await.unwrap();
            assert_eq!(body.trim(), expected, "after apply {round} at {address}");
        }
    }
    let reports = [connections.stop().await, requests.stop().await, keep_alive.stop().await];
    for report in &reports {
        eprintln!("{report}");
        report.assert_clean();
    }
    let opened = reports[0].throughput() + reports[1].throughput();
    assert!(opened >= f64::from(per_second_min), "only {opened:.0} connections per second were opened");
    for report in &reports[1..] {
        assert_eq!(report.responses_by_origin().len(), 2, "traffic has moved: {report}");
    }
}
