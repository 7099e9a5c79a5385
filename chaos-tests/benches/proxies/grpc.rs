//! HTTP/2 on both sides of a proxy: plain requests, unary and streaming gRPC calls, and the memory of idle streams.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- grpc

use std::{
    net::SocketAddr,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use bytes::Bytes;
use h2::{RecvStream, SendStream, client::SendRequest, server::SendResponse};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::{
    proxy::{FLOTILLA, RunningProxy, is_installed},
    ratio::median,
    single_port::{SinglePortSetup, typed_config},
};

/// The 11-byte gRPC message that the benchmark sends, with its length prefix.
const MESSAGE: Bytes = Bytes::from_static(b"\0\0\0\0\x0b\x0a\x09a message");
const CONNECTIONS: usize = 8;
const STREAMS: usize = 32;
const IDLE_CLIENTS: usize = 40;
const IDLE_STREAMS: usize = 100;
const WARM_UP: Duration = Duration::from_millis(300);
/// How long the benchmark waits for a proxy to release unused memory.
const SETTLE_TIME: Duration = Duration::from_secs(4);

struct ProxyUnderTest {
    name: &'static str,
    version_command: &'static [&'static str],
    start: fn(&SinglePortSetup<'_>) -> Command,
}

const PROXIES: [ProxyUnderTest; 4] = [
    ProxyUnderTest {
        name: "flotilla",
        version_command: &[FLOTILLA, "--version"],
        start: |site| site.flotilla("upstream = { protocol = \"http2\" }"),
    },
    ProxyUnderTest {
        name: "nginx",
        version_command: &["nginx", "-v"],
        start: |site| site.nginx("http2", "grpc_pass grpc://app; client_max_body_size 0;"),
    },
    ProxyUnderTest { name: "haproxy", version_command: &["haproxy", "-v"], start: |site| site.haproxy("h2") },
    ProxyUnderTest { name: "envoy", version_command: &["envoy", "--version"], start: envoy },
];

/// The type of gRPC operation that a benchmark client repeats.
#[derive(Clone, Copy)]
enum Workload {
    Get,
    Unary,
    /// A benchmark operation that sends and receives one message on a gRPC stream that stays open.
    Message,
    /// A benchmark operation that makes a server-streaming gRPC call, whose response stream stays open after its first
    /// message.
    Watch,
}

const ROWS: [&str; 4] = [
    "memory of a client that holds 100 streams, KiB",
    "a request from HTTP/2 to HTTP/2, µs",
    "a unary call of gRPC, µs",
    "a message there and back on a stream, µs",
];

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(rounds: usize, seconds: f64) -> ExitCode {
    let proxies: Vec<&ProxyUnderTest> =
        PROXIES.iter().filter(|proxy| is_installed(proxy.version_command)).collect();
    let targets = [start_target().await, start_target().await, start_target().await];
    let mut samples = vec![ROWS.map(|_| Vec::new()); proxies.len()];
    for round in 0..rounds {
        for offset in 0..proxies.len() {
            let proxy = (offset + round) % proxies.len();
            let [memory, costs @ ..] = &mut samples[proxy];
            if round < crate::FRESH_ROUNDS {
                memory.push(idle_kib(&SinglePortSetup::serve(&targets, proxies[proxy].start)).await);
            }
            let running = SinglePortSetup::serve(&targets, proxies[proxy].start);
            for (workload, costs) in
                [Workload::Get, Workload::Unary, Workload::Message].into_iter().zip(costs)
            {
                drive(&running, workload, WARM_UP).await;
                costs.push(drive(&running, workload, Duration::from_secs_f64(seconds)).await);
            }
        }
    }
    let names: Vec<_> = proxies.iter().map(|proxy| proxy.name).collect();
    println!("| work | {} |\n|{}", names.join(" | "), "---|".repeat(proxies.len() + 1));
    for (row, workload) in ROWS.iter().enumerate() {
        let cells: Vec<_> = samples.iter().map(|rows| format!("{:.1}", median(&rows[row]))).collect();
        println!("| {workload} | {} |", cells.join(" | "));
    }
    ExitCode::SUCCESS
}

/// Returns the proxy's CPU time per operation, in microseconds.
async fn drive(running: &RunningProxy, workload: Workload, duration: Duration) -> f64 {
    let (before, deadline) = (running.cpu_seconds(), Instant::now() + duration);
    let mut streams = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let client = connect(running).await;
        for _ in 0..STREAMS {
            streams.spawn(repeat(client.clone(), workload, deadline));
        }
    }
    let operations: u32 = streams.join_all().await.into_iter().sum();
    (running.cpu_seconds() - before) / f64::from(operations) * 1e6
}

async fn repeat(client: SendRequest<Bytes>, workload: Workload, deadline: Instant) -> u32 {
    let mut operations = 0;
    while Instant::now() < deadline {
        let (mut send, mut response_body) = open_stream(&client, workload).await;
        operations += 1;
        if let Workload::Message = workload {
            while Instant::now() < deadline {
                send.send_data(MESSAGE, false).unwrap();
                receive(&mut response_body).await;
                operations += 1;
            }
            send.send_data(Bytes::new(), true).unwrap();
        }
        while let Some(more) = response_body.data().await {
            assert!(more.unwrap().is_empty());
        }
        if let Workload::Unary | Workload::Message = workload {
            assert_eq!(response_body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
        }
    }
    operations
}

/// Returns the proxy's memory use per idle HTTP/2 client connection in KiB, after each of the connection's gRPC streams
/// has exchanged one message.
async fn idle_kib(running: &RunningProxy) -> f64 {
    let hold = async || {
        let (client, mut streams) = (connect(running).await, Vec::new());
        for workload in [Workload::Message, Workload::Watch].into_iter().cycle().take(IDLE_STREAMS) {
            streams.push(open_stream(&client, workload).await);
        }
        streams
    };
    // One-time allocations caused by the first client are not counted.
    let mut held = vec![hold().await];
    let before = running.memory_kib();
    for _ in 0..IDLE_CLIENTS {
        held.push(hold().await);
    }
    tokio::time::sleep(SETTLE_TIME).await;
    (running.memory_kib() - before) / IDLE_CLIENTS as f64
}

async fn connect(running: &RunningProxy) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(("127.0.0.1", running.ports.http)).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let handshake = h2::client::Builder::new().data_frame_budget(usize::MAX).handshake(stream);
    let (client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    client
}

/// Opens an HTTP/2 stream for a benchmark request or gRPC call, and reads the first message of the response.
async fn open_stream(client: &SendRequest<Bytes>, workload: Workload) -> (SendStream<Bytes>, RecvStream) {
    let call = |name| {
        Request::post(format!("http://bench.test/bench.Echo/{name}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
    };
    let request = match workload {
        Workload::Get => Request::get("http://bench.test/"),
        Workload::Unary | Workload::Message => call("Say"),
        Workload::Watch => call("Watch"),
    };
    let mut client = client.clone().ready().await.unwrap();
    let (response, mut send) =
        client.send_request(request.body(()).unwrap(), matches!(workload, Workload::Get)).unwrap();
    match workload {
        Workload::Get => {}
        Workload::Unary | Workload::Watch => send.send_data(MESSAGE, true).unwrap(),
        Workload::Message => send.send_data(MESSAGE, false).unwrap(),
    }
    let (head, mut response_body) = response.await.unwrap().into_parts();
    assert_eq!(head.status, 200);
    receive(&mut response_body).await;
    (send, response_body)
}

async fn receive(response_body: &mut RecvStream) {
    let mut remaining = &MESSAGE[..];
    while !remaining.is_empty() {
        let chunk = response_body.data().await.expect("the message is complete").unwrap();
        response_body.flow_control().release_capacity(chunk.len()).unwrap();
        remaining = remaining.strip_prefix(&*chunk).expect("the echo matches the message");
    }
}

/// Starts a gRPC backend server that runs until the async runtime shuts down.
async fn start_target() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            tokio::spawn(serve(stream));
        }
    });
    address
}

async fn serve(stream: TcpStream) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new().data_frame_budget(usize::MAX).handshake(stream).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        tokio::spawn(echo(request, respond));
    }
    Ok(())
}

async fn echo(request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
    if request.method() == Method::GET {
        return respond.send_response(Response::new(()), false)?.send_data(MESSAGE, true);
    }
    let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
    let is_watch = request.uri().path().ends_with("/Watch");
    let (mut body, mut send) = (request.into_body(), respond.send_response(head, false)?);
    while let Some(chunk) = body.data().await.transpose()? {
        if !chunk.is_empty() {
            body.flow_control().release_capacity(chunk.len())?;
            send.send_data(chunk, false)?;
        }
    }
    if is_watch {
        return std::future::poll_fn(|cx| send.poll_reset(cx)).await.map(drop);
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    send.send_trailers(trailers)
}

fn envoy(setup: &SinglePortSetup<'_>) -> Command {
    const OPTIONS: &str = "upstreams.http.v3.HttpProtocolOptions";
    let http2 = typed_config(OPTIONS, json!({ "explicit_http_config": { "http2_protocol_options": {} } }));
    let cluster = json!({
        "typed_extension_protocol_options": { format!("envoy.extensions.{OPTIONS}"): http2 },
        "circuit_breakers": { "thresholds": [{ "max_requests": 100_000 }] },
    });
    setup.envoy(None, cluster)
}
